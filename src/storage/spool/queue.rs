//! The queue of complete snapshots: how they enter it, and how the peer takes them out and reports on them.

pub(crate) mod flush;

use std::path::{Path, PathBuf};
use std::{fs, io};

use starling_base::text::words;
use starling_base::{CompactSort, Instant, Span, WallTime};
use starling_data::{Error, ErrorKind, Limits, Scan, SkipReason, scan_folder};
use starling_model::files::Taken;
use starling_model::record::files::{Assessment, UnfinishedFile};
use starling_os::clock;

use crate::dir::{self, Dir};
use crate::unfinished::UNTOUCHED;
use crate::{CLAIMED, LAST_COMMIT, PROGRESS, Progress, SEQUENCE, SPOOL, Spool};

/// The most committed snapshots that wait in the spool. If the job commits faster than they are stored, the oldest are
/// dropped.
const COMMITS_WAITING_MAX: usize = 2;
/// The name of the value that says whether the last report to the peer failed.
const PEER_IS_ABSENT: &str = "peer-is-absent";
/// The longest error text. The progress is stored as a link's target, and must fit the smallest limit on those.
const PROBLEM_BYTES_MAX: usize = 400;

/// A complete snapshot that is out of the job's reach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spooled {
    /// The snapshot's number within the attempt.
    pub sequence: u64,
    /// When and how it was taken.
    pub taken: Taken,
    /// The snapshot's folder.
    pub path: PathBuf,
    /// Whether this is the checkpoint folder, and not another folder that the job named. Only `lockstep` spools track
    /// this.
    pub whole_folder: bool,
    /// Set for a part of a gang's periodic snapshot. The peer drops a round in which no rank's value is new and above 0.
    pub round_saves: Option<u64>,
    /// The assessment of whether an automatic snapshot is complete.
    pub assessment: Option<Assessment>,
}

impl Spooled {
    /// Lists and hashes its files. It fails rather than leave any out.
    pub fn scan(&self, limits: Limits) -> Result<Scan, Error> {
        self.scan_with(limits, |path, limits| scan_folder(path, limits, |_| {}))
    }

    /// Like [`Self::scan`], with a function in place of [`scan_folder`].
    pub fn scan_with(
        &self,
        limits: Limits,
        scan: impl FnOnce(&Path, Limits) -> Result<Scan, Error>,
    ) -> Result<Scan, Error> {
        if !self.path.symlink_metadata().is_ok_and(|meta| meta.is_dir()) {
            return Err(Error::new(ErrorKind::Invalid, "the snapshot is not a folder"));
        }
        if starling_os::nfs::holds(&self.path) {
            // This machine may have seen the files while they grew. A walk refreshes them, and the scan reports errors.
            let _ = Dir::open(&self.path).and_then(|folder| folder.walk(&mut |_| Ok(())));
        }
        // The limit allows for two hidden files, which list the modification times and the unfinished files.
        let limits = Limits { files: limits.files.saturating_add(2), ..limits };
        let scan = scan(&self.path, limits).map_err(|error| match error.kind {
            ErrorKind::TooLarge => Error::new(
                ErrorKind::TooLarge,
                "the snapshot is over the limit of data.checkpoint_bytes or data.checkpoint_files",
            ),
            ErrorKind::Refused => Error::new(ErrorKind::Invalid, error.message),
            _ => error,
        })?;
        match scan.skipped().iter().find(|path| path.reason != SkipReason::Special) {
            Some(lost) => Err(Error::new(
                ErrorKind::Invalid,
                format!("{:?} cannot be stored: {}", lost.path, lost.reason),
            )),
            None => Ok(scan),
        }
    }
}

fn name(sequence: u64, taken: Taken) -> String {
    let kind = if taken.committed { "committed" } else { "automatic" };
    let took = if taken.took_ms > 0 { format!("-{}", taken.took_ms) } else { String::new() };
    format!("snapshot-{sequence}-{kind}-{}{took}", taken.at.0)
}

/// The value that marks a snapshot as not being of the checkpoint folder.
pub(crate) fn other_folder(sequence: u64) -> String {
    format!("other-folder-{sequence}")
}

/// The value that holds [`Spooled::round_saves`].
pub(crate) fn round_saves(sequence: u64) -> String {
    format!("round-{sequence}")
}

/// The value that holds [`Spooled::assessment`].
pub(crate) fn assessment(sequence: u64) -> String {
    format!("assessment-{sequence}")
}

/// Reads a snapshot's assessment. Its list of files is stored apart, because a small value has no room for it.
fn read_assessment(spool: &Dir, sequence: u64) -> Option<Assessment> {
    let mut found: Assessment = spool.get(&assessment(sequence))?;
    if let Some((_, files)) = spool.load(UNTOUCHED).filter(|(last, _): &(u64, _)| *last == sequence) {
        found.untouched = UnfinishedFile::gravest(files, UnfinishedFile::LISTED_MAX);
    }
    Some(found)
}

/// With `lockstep`, the number of the snapshot of the n-th call of `commit`. It is above those of all periodic ones.
pub(crate) fn commit_number(calls: u64) -> u64 {
    calls.saturating_mul(2).saturating_add(10_000_000_000)
}

fn parse(text: &str) -> Option<(u64, Taken)> {
    let mut parts = text.split('-').skip(1);
    let sequence = parts.next()?.parse().ok()?;
    let committed = parts.next()? == "committed";
    let at = WallTime(parts.next()?.parse().ok()?);
    let taken = Taken { committed, at, took_ms: parts.next().unwrap_or("0").parse().ok()? };
    (name(sequence, taken) == text).then_some((sequence, taken))
}

/// The snapshots in a folder, oldest first.
fn list(folder: &Dir) -> io::Result<Vec<(u64, Taken)>> {
    let mut found: Vec<_> = folder.names()?.iter().filter_map(|name| parse(name.to_str()?)).collect();
    found.compact_sort_by_key(|(sequence, _)| *sequence);
    Ok(found)
}

/// Waits until the queue has room for a commit. With `lockstep`, ranks that dropped different commits might never send
/// the same one, so they wait instead. While the peer is absent, nothing is sent and all ranks keep the same newest
/// commits, so there is no need to wait.
pub(crate) fn wait_for_room(spool: &Dir, patience: Span) -> io::Result<()> {
    let until = clock::now() + patience;
    while list(spool)?.len() >= COMMITS_WAITING_MAX && spool.get(PEER_IS_ABSENT) != Some(true) {
        if clock::now() >= until {
            return Err(io::Error::other(format!("earlier snapshots were not sent within {patience}")));
        }
        std::thread::sleep(Span::millis(50).to_std());
    }
    Ok(())
}

pub(crate) fn next_sequence(spool: &Dir) -> u64 {
    spool.get(SEQUENCE).unwrap_or(0u64).saturating_add(1)
}

/// Moves a synced folder into the queue, and drops the snapshots that it makes needless. The caller holds the lock.
/// `began` is when the work on this snapshot began.
pub(crate) fn push(
    spool: &Dir,
    folder: &Path,
    sequence: u64,
    committed: bool,
    began: Instant,
) -> io::Result<()> {
    let took_ms = u32::try_from(clock::now().since(began).as_millis().max(1)).unwrap_or(u32::MAX);
    spool.set(SEQUENCE, &sequence)?;
    fs::rename(folder, spool.at(name(sequence, Taken { at: clock::wall(), committed, took_ms })))?;
    if committed {
        spool.set(LAST_COMMIT, &sequence)?;
    }
    spool.0.sync_all()?;
    let mut commits = usize::from(committed);
    for (older, taken) in list(spool)?.into_iter().rev().filter(|(older, _)| *older < sequence) {
        commits += usize::from(taken.committed);
        // The rename comes first, so that the peer never claims half of a snapshot.
        if (!taken.committed || commits > COMMITS_WAITING_MAX)
            && dir::remove(&spool.at("dropped")).is_ok()
            && fs::rename(spool.at(name(older, taken)), spool.at("dropped")).is_ok()
        {
            let _ = dir::remove(&spool.at("dropped"));
            let _ = dir::remove(&spool.at(round_saves(older)));
            let _ = dir::remove(&spool.at(assessment(older)));
        }
    }
    Ok(())
}

impl Spool {
    /// The oldest snapshot with a number above `after`. It is returned again, also after a restart, until it is released.
    pub fn next(&self, after: u64) -> io::Result<Option<Spooled>> {
        let claimed = self.0.join(CLAIMED);
        let wanted = |(sequence, _): &(u64, Taken)| *sequence > after;
        let spooled = |(sequence, taken): (u64, Taken)| {
            let other = self.open(SPOOL).ok().and_then(|spool| spool.get::<bool>(&other_folder(sequence)));
            Spooled {
                sequence,
                taken,
                path: claimed.join(name(sequence, taken)),
                whole_folder: other.is_none(),
                round_saves: self.open(SPOOL).ok().and_then(|spool| spool.get(&round_saves(sequence))),
                assessment: match self.open(SPOOL) {
                    Ok(spool) if !taken.committed => read_assessment(&spool, sequence),
                    _ => None,
                },
            }
        };
        if let Some(found) = list(&Dir::open(&claimed)?)?.into_iter().find(wanted) {
            return Ok(Some(spooled(found)));
        }
        let spool = self.open(SPOOL)?;
        for found in list(&spool)?.into_iter().filter(wanted).map(spooled) {
            match fs::rename(spool.at(name(found.sequence, found.taken)), &found.path) {
                Ok(()) => return Ok(Some(found)),
                // A newer one has just replaced it.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Deletes the claimed snapshots up to this number.
    pub fn release(&self, up_to: u64) -> io::Result<()> {
        let claimed = Dir::open(&self.0.join(CLAIMED))?;
        for (sequence, taken) in list(&claimed)?.into_iter().filter(|(sequence, _)| *sequence <= up_to) {
            // After a crash, half of a snapshot must not have a snapshot's name.
            let released = claimed.at(format!("released-{sequence}"));
            fs::rename(claimed.at(name(sequence, taken)), &released)?;
            claimed.0.sync_all()?;
            dir::remove(&released)?;
            // The job may have removed its part of the spool.
            for value in [other_folder(sequence), round_saves(sequence), assessment(sequence)] {
                let _ = self.open(SPOOL).and_then(|spool| dir::remove(&spool.at(value)));
            }
        }
        Ok(())
    }

    /// Tells the job how far its snapshots have come.
    pub fn publish(&self, progress: &Progress) -> io::Result<()> {
        let mut progress = progress.clone();
        if let Some(problem) = &mut progress.problem {
            problem.why = words(&problem.why, PROBLEM_BYTES_MAX);
        }
        if let Some(stuck) = &mut progress.stuck {
            stuck.why = words(&stuck.why, PROBLEM_BYTES_MAX / 2);
        }
        self.open(SPOOL)?.set(PROGRESS, &progress)
    }

    /// Records whether the peer is unreachable, in which case the job's commits do not wait for room in the queue.
    pub fn note_absence(&self, is_absent: bool) -> io::Result<()> {
        self.open(SPOOL)?.set(PEER_IS_ABSENT, &is_absent)
    }

    /// The progress that [`Self::publish`] last wrote.
    pub fn progress(&self) -> io::Result<Progress> {
        Ok(self.open(SPOOL)?.get(PROGRESS).unwrap_or_default())
    }

    /// The number of the last snapshot of any kind, or 0.
    pub fn last_snapshot(&self) -> io::Result<u64> {
        Ok(self.open(SPOOL)?.get(SEQUENCE).unwrap_or(0))
    }

    /// The number of the last committed snapshot, or 0.
    pub fn last_commit(&self) -> io::Result<u64> {
        Ok(self.open(SPOOL)?.get(LAST_COMMIT).unwrap_or(0))
    }
}
