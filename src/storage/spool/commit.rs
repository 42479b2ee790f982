//! Implements `starling checkpoint commit`, which a job runs to snapshot its checkpoint folder, or another folder that
//! it names. Rank 0 puts the snapshot into the spool's queue, and the job can then wait until it is durable.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use starling_base::Span;
use starling_data::{Error, ErrorKind, Limits};
use starling_model::record::files::UnfinishedFile;
use starling_os::clock;

use crate::barrier::{CommitRound, TOUCH_EVERY};
use crate::copy::{self, CopyMode, PARTIAL};
use crate::dir::{self, Dir};
use crate::source::SnapshotSource;
use crate::survey::Survey;
use crate::{
    AWAITED, BYPASSED, Commit, Committed, Progress, SPOOL, Spool, not_taken, queue, settings, unfinished,
    writers,
};

/// The most tries of a copy, since a background writer may change the folder. A retry copies only what changed.
const TRIES: u32 = 4;
/// The name of the spool value that holds the number of the last commit of another folder, if the job can no longer
/// write to that commit's files.
const STILL: &str = "still";
const POLL: Duration = Duration::from_millis(50);

fn invalid(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

impl Spool {
    /// Takes a snapshot, once all ranks have asked for it. On return the job may change its files again.
    pub fn commit(&self, commit: &Commit<'_>) -> Result<Committed, Error> {
        if commit.rank > 0 {
            self.await_flush(commit);
            return CommitRound::join(self, commit).map_err(not_taken)?.follow(commit.rank);
        }
        let spool = self.open(SPOOL).map_err(not_taken)?;
        let _lock = spool.lock().map_err(not_taken)?;
        let round = CommitRound::join(self, commit).map_err(not_taken)?;
        let mut renamed = false;
        let mut other = None;
        let mut began = clock::now();
        let prepared = round.gather().and_then(|()| {
            // This comes after the other ranks have arrived, because they may have the same supervisor.
            self.await_flush(commit);
            let mut prepare = || {
                let settings = settings(&spool)?;
                if settings.lockstep {
                    queue::wait_for_room(&spool, commit.patience)?;
                }
                began = clock::now();
                other = self.other_folder(&spool, commit.folder)?;
                if other.is_none() && commit.ranks > 1 {
                    // This is only an optimisation, so an error is ignored.
                    let _ = self.copy_together(&spool, round.number);
                }
                let mut survey = match &other {
                    Some(folder) => take(folder, &spool, settings.limits, &mut renamed)?,
                    None => self.copy_with_retries(&spool, settings.limits)?,
                };
                if survey.files() == 0 && !settings.lockstep {
                    let kept = || self.source_in_job(&spool).ok()?.kept.into_iter().next();
                    let path = other.clone().or_else(kept).unwrap_or_else(|| self.folder());
                    return Err(invalid(format!("there are no files in {}", path.display())));
                }
                let sequence = if settings.lockstep {
                    queue::commit_number(round.number)
                } else {
                    queue::next_sequence(&spool)
                };
                if other.is_some() {
                    // Writers on other nodes cannot be seen.
                    let is_still = !renamed || commit.ranks == 1 && has_no_writers(&mut survey);
                    spool.set(STILL, &is_still.then_some(sequence))?;
                }
                Ok((Committed { sequence, files: survey.files(), bytes: survey.bytes() }, survey))
            };
            prepare().map_err(not_taken)
        });
        let outcome = round
            .decide(prepared.as_ref().map(|(committed, _)| *committed).map_err(Error::clone))
            .and_then(|committed| {
                let publish = || {
                    if other.is_some() {
                        spool.set(BYPASSED, &true)?;
                        if settings(&spool)?.lockstep {
                            spool.set(&queue::other_folder(committed.sequence), &true)?;
                        }
                    }
                    queue::push(&spool, &spool.at(PARTIAL), committed.sequence, true, began)
                };
                let queued = publish().map(|()| committed).map_err(not_taken);
                round.confirm(&queued);
                queued
            });
        // None of these steps decides whether the snapshot counts.
        let _ = match (&outcome, other, prepared) {
            (Ok(Committed { sequence, .. }), None, Ok((_, survey))) => self
                .source_in_job(&spool)
                .and_then(|source| survey.note_as_saved(&spool, survey.saved(&source, &spool, *sequence))),
            (Ok(_), Some(folder), _) if !renamed => dir::remove(&folder),
            (Err(_), Some(folder), _) if renamed => fs::rename(spool.at(PARTIAL), folder),
            _ => dir::remove(&spool.at(PARTIAL)),
        };
        outcome
    }

    /// The real path of the folder that the job named, unless that is the checkpoint folder.
    fn other_folder(&self, spool: &Dir, named: Option<&Path>) -> io::Result<Option<PathBuf>> {
        let Some(named) = named else { return Ok(None) };
        starling_os::nfs::refresh_below(Path::new("."), named);
        let real = named.canonicalize().ok().filter(|real| real.is_dir());
        let real = real.ok_or_else(|| invalid(format!("there is no folder {}", named.display())))?;
        match self.source_in_job(spool) {
            Ok(source) if source.is_at(&real) => return Ok(None),
            Ok(source) if !source.kept.is_empty() => {
                return Err(invalid(
                    "this job's `checkpoint` names its folders, so commit without a folder".into(),
                ));
            }
            _ => {}
        }
        let needed = [self.shared().join(SPOOL).canonicalize(), std::env::current_dir()];
        if needed.iter().flatten().any(|path| path.starts_with(&real)) {
            let named = named.display();
            return Err(invalid(format!(
                "{named} would be moved away, but it holds the current folder or the spool"
            )));
        }
        Ok(Some(real))
    }

    fn copy_with_retries(&self, spool: &Dir, limits: Limits) -> io::Result<Survey> {
        let path = self.folder();
        let folder =
            self.source_in_job(spool).map_err(|_| invalid(format!("{} is not a folder", path.display())))?;
        let mut tries = 1;
        loop {
            match copy_unchanged(&folder, spool, limits, unfinished::inherited) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy && tries < TRIES => tries += 1,
                result => return result,
            }
        }
    }

    /// Whether a snapshot's files can no longer change. That holds for copies, but not for every folder that was moved.
    pub fn is_still(&self, sequence: u64) -> bool {
        self.open(SPOOL)
            .is_ok_and(|spool| spool.get::<bool>(BYPASSED).is_none() || spool.get(STILL) == Some(sequence))
    }

    /// The number of the last snapshot that the job has waited for, or 0.
    pub fn awaited(&self) -> io::Result<u64> {
        Ok(self.open(SPOOL)?.get(AWAITED).unwrap_or(0))
    }

    /// Waits until this snapshot, or a later commit, is durable. Returns false if the time runs out first.
    pub fn wait(&self, sequence: u64, limit: Option<Span>) -> Result<bool, Error> {
        let until = limit.map(|limit| clock::now() + limit);
        let mut asked = false;
        let mut looks = 0;
        loop {
            looks += 1;
            if looks % TOUCH_EVERY == 0
                && let Ok(spool) = self.open(SPOOL)
            {
                spool.touch();
            }
            // On a full disk this may work only later.
            asked = asked || self.open(SPOOL).and_then(|spool| spool.set(AWAITED, &sequence)).is_ok();
            let unreadable = |error| Error::new(ErrorKind::Io, format!("cannot read the spool: {error}"));
            let Progress { listed, durable, fenced, problem, stuck, .. } =
                self.progress().map_err(unreadable)?;
            if durable >= sequence {
                return Ok(true);
            } else if fenced {
                let message =
                    "this attempt was superseded, so the job's record takes no more of its checkpoints";
                return Err(Error::new(ErrorKind::Denied, message));
            }
            let stuck = stuck.filter(|stuck| stuck.sequence < sequence && sequence <= listed);
            // A snapshot that is not listed yet may have been replaced by the later one that failed.
            if let Some(problem) = problem
                .filter(|p| p.sequence == sequence || p.sequence > sequence && listed < sequence)
                .or(stuck)
            {
                let message = format!("the checkpoint is not durable: {}", problem.why);
                return Err(Error::new(ErrorKind::Io, message));
            } else if until.is_some_and(|until| clock::now() >= until) {
                return Ok(false);
            }
            std::thread::sleep(POLL);
        }
    }
}

fn has_no_writers(survey: &mut Survey) -> bool {
    writers::find(0, true, survey);
    survey.0.values().all(|item| !item.meta.is_file() || item.open.is_none() && item.meta.nlink() == 1)
}

/// Copies a folder, and fails if anything but its logs changes meanwhile.
fn copy_unchanged(
    source: &SnapshotSource,
    spool: &Dir,
    limits: Limits,
    unfinished: fn(&Dir, &Survey) -> Vec<UnfinishedFile>,
) -> io::Result<Survey> {
    let mut survey = source.survey(limits)?;
    writers::find_mapped(&mut survey);
    copy::copy(source, &survey, &unfinished(spool, &survey), spool, CopyMode::Committed)?;
    let fingerprint = |survey: &Survey| survey.fingerprint_of(|item| !item.is_log());
    let is_same = fingerprint(&source.survey(limits)?) == fingerprint(&survey);
    if is_same { Ok(survey) } else { Err(dir::changed()) }
}

/// Brings another folder to [`PARTIAL`]: by rename, or by a copy if it is on another file system.
fn take(path: &Path, spool: &Dir, limits: Limits, renamed: &mut bool) -> io::Result<Survey> {
    let folder = SnapshotSource::whole(path)?;
    let survey = folder.survey(limits)?;
    dir::remove(&spool.at(PARTIAL))?;
    match fs::rename(path, spool.at(PARTIAL)) {
        Ok(()) => {
            *renamed = true;
            copy::prepare_in_place(&folder, &survey, &[]).map(|()| survey)
        }
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            copy_unchanged(&folder, spool, limits, |_, _| Vec::new())
        }
        Err(error) => Err(io::Error::other(format!("{} cannot be moved: {error}", path.display()))),
    }
}
