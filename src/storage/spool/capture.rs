//! Makes one attempt to snapshot a running job's checkpoint folder, with or without pausing the job. The nodes of a
//! gang proceed in step: they vote after each phase, and all give up if one objects.

use std::io;

use starling_base::{Instant, Span};
use starling_data::Limits;
use starling_model::record::files::Assessment;
use starling_os::clock;

use crate::copy::{self, CopyMode, PARTIAL};
use crate::dir::{self, Dir};
use crate::instant::{self, PriorHashes};
use crate::source::SnapshotSource;
use crate::survey::{Survey, version};
use crate::votes::{Vote, Voter};
use crate::writers::{self, Writers};
use crate::{SPOOL, Spool, commits, names, queue, settings, unfinished};

/// The longest pause. Libraries begin to give up on a silent rank after 100 s.
pub const PAUSE_MAX: Span = Span::secs(60);
/// How long a paused node waits for the others to pause.
const OTHER_NODES_WAIT: Span = Span::secs(10);
/// The most pause time that is charged for a refused pause, so that it delays the next try by only a few seconds.
const REFUSAL_MAX: Span = Span::millis(100);
/// A gang that has not voted for so long is reported.
const SILENCE_MAX: Span = Span::secs(600);
const SILENT: &str =
    "not all of the job's nodes answer. One may have ended, or may run an older version of Starling";

/// Pauses the job's processes on this node.
pub trait Pauser: Send {
    /// Returns once they have stopped. The pause may end early, for example after [`PAUSE_MAX`].
    fn pause(&mut self) -> io::Result<()>;
    /// Lets them go on. Returns whether the pause has lasted until now.
    fn resume(&mut self) -> bool;
}

/// The state of the checkpoint folder at one poll.
pub(crate) struct FolderView {
    pub values: Dir,
    pub source: SnapshotSource,
    pub survey: Survey,
    limits: Limits,
    /// The version of the folder itself, which the survey does not list.
    top: String,
    /// The next number in the queue. A commit changes it.
    sequence: u64,
}

impl FolderView {
    /// Copies the files that are not changing into the cache. This is only an optimisation, so errors are ignored.
    pub fn prefill(&self) {
        if let Ok(_lock) = self.values.try_lock() {
            let _ = copy::prefill(&self.source, &self.survey, &self.values);
        }
    }
}

/// A check that returns an objection if this is a bad moment for a snapshot.
pub(crate) type MomentCheck<'a> = &'a dyn Fn(&FolderView) -> Option<String>;

/// Performs one node's part of a snapshot.
pub(crate) struct Capturer {
    pub spool: Spool,
    pub voter: Voter,
    pub writers: Writers,
    pub pauser: Box<dyn Pauser>,
    pub paused_since: Option<Instant>,
    /// For how long the job has been paused in all.
    pub paused: Span,
    /// Why the latest try did not get the pause that it asked for.
    pub refusal: Option<String>,
}

fn busy(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, why.into())
}

impl Capturer {
    pub fn see(&mut self, now: Instant) -> io::Result<FolderView> {
        let values = self.spool.open(SPOOL)?;
        let source = self.spool.source()?;
        let limits = settings(&values)?.limits;
        let sequence = queue::next_sequence(&values);
        let top = version(&source.dir.0.metadata()?);
        let mut survey = source.survey(limits)?;
        survey.compare(&values);
        self.writers.mark(&source, &mut survey, now);
        Ok(FolderView { values, source, survey, limits, top, sequence })
    }

    /// Returns the votes of all nodes. A pause ends if they take longer than `patience`.
    pub fn exchange(&mut self, vote: Vote, patience: Span) -> Vote {
        let Self { spool, voter, pauser, paused_since, paused, .. } = self;
        voter.exchange(spool, vote, &mut |waited| {
            if waited >= patience {
                resume(&mut **pauser, paused_since, paused);
            }
            if waited >= SILENCE_MAX {
                spool.set_overdue(Some(SILENT));
            }
        })
    }

    /// Votes with this node's result. Returns its value and the combined vote if no node objects, or else the
    /// objection.
    fn vote_to_continue<T>(&mut self, own: io::Result<(T, Vote)>, patience: Span) -> Result<(T, Vote), Vote> {
        let (value, mut vote) =
            own.map_or_else(|error| (None, error.into()), |(value, vote)| (Some(value), vote));
        // Only node 0 reports, and it knows only of its own refusal.
        if let Some((why, refusal)) = vote.objection.as_mut().zip(self.refusal.as_ref())
            && vote.wait == Span::ZERO
            && self.voter.node > 0
        {
            *why = format!("the job cannot be paused on node {}, because {refusal}", self.voter.node);
        }
        let all = self.exchange(vote, patience);
        match value {
            Some(value) if all.objection.is_none() => Ok((value, all)),
            _ => Err(all),
        }
    }

    fn barrier<T>(&mut self, own: io::Result<T>) -> Result<T, Vote> {
        Ok(self.vote_to_continue(own.map(|value| (value, Vote::default())), OTHER_NODES_WAIT)?.0)
    }

    /// Tries to take a snapshot. Returns whether a new one was queued, or else the gang's objection.
    pub fn capture(&mut self, now: Instant, with_pause: bool, judge: MomentCheck<'_>) -> Result<bool, Vote> {
        let began = clock::now();
        self.refusal = None;
        match with_pause.then(|| self.pauser.pause()) {
            Some(Ok(())) => self.paused_since = Some(began),
            Some(Err(refusal)) => {
                self.pauser.resume();
                self.paused += clock::now().since(began).min(REFUSAL_MAX);
                self.refusal = Some(refusal.to_string());
            }
            None => {}
        }
        let staged = self.stage(now, with_pause, judge);
        self.resume();
        let (seen, all) = staged.inspect_err(|vote| {
            if self.voter.node == 0
                && vote.wait == Span::ZERO
                && let Ok(seen) = self.see(now)
            {
                seen.prefill();
            }
        })?;
        let queued = if all.has_changed && self.voter.node == 0 {
            self.enqueue(&seen, all.sequence, began)
        } else {
            Ok(())
        };
        self.barrier(queued).map(|()| all.has_changed)
    }

    fn resume(&mut self) -> bool {
        resume(&mut *self.pauser, &mut self.paused_since, &mut self.paused)
    }

    /// Copies the folder into the staging area. Every node takes part in the same sequence of votes, and all leave at
    /// the same one.
    fn stage(
        &mut self,
        now: Instant,
        with_pause: bool,
        judge: MomentCheck<'_>,
    ) -> Result<(FolderView, Vote), Vote> {
        let judged = |seen: FolderView| judge(&seen).map_or(Ok(seen), |why| Err(busy(why)));
        if self.voter.nodes > 1 {
            let flushed = self.see(now).and_then(judged).and_then(|seen| self.flush(&seen).map(|()| seen));
            let seen = self.barrier(flushed)?;
            if self.voter.node > 0 {
                self.vote_to_continue(Ok(((), Vote::default())), PAUSE_MAX)?;
                self.resume();
                return self.vote_to_continue(Ok((seen, Vote::default())), PAUSE_MAX);
            }
        }
        let is_paused = self.paused_since.is_some();
        let mut own = self.see(now).and_then(judged).and_then(|seen| {
            Ok((PriorHashes::read(&seen.source, &seen.survey, &seen.values, is_paused)?, seen))
        });
        // The snapshot's point in time must lie after every rank's first survey, and before every rank's second.
        if self.voter.lockstep && !with_pause {
            own = Ok(self.barrier(own)?);
        }
        let mut own = own.and_then(|(before, mut seen)| {
            Ok((before.choose_instant(&seen.source, &mut seen.survey)?, before, seen))
        });
        if self.voter.lockstep {
            own = Ok(self.barrier(own)?);
        }
        let mut own = own.and_then(|(had_grown, before, seen)| {
            Ok((self.copy(&seen, &before, is_paused)? || had_grown, seen))
        });
        if is_paused && !self.resume() {
            own = Err(busy(format!("the pause, of at most {PAUSE_MAX}, ended before the files were copied")));
        }
        if self.voter.nodes > 1 {
            own = Ok(self.barrier(own)?);
        }
        let own = own.and_then(|(has_grown, mut seen)| {
            // Only its content tells whether a mapped file has changed.
            for (path, item) in seen.survey.0.iter_mut().filter(|(_, item)| item.is_mapped()) {
                item.stamp ^=
                    names::hash(instant::hash(copy::staged(&seen.values, path)?, u64::MAX)?.as_bytes());
            }
            let vote = Vote {
                has_changed: seen.survey.has_changed(&seen.values),
                growing: has_grown.into(),
                sequence: seen.sequence,
                ..Vote::default()
            };
            Ok((seen, vote))
        });
        let (seen, all) = self.vote_to_continue(own, PAUSE_MAX)?;
        // Each rank cuts its growing logs at its own point in time, so logs that grew on several nodes could be
        // inconsistent.
        if all.growing > 1 { Err(busy("logs keep growing on several nodes").into()) } else { Ok((seen, all)) }
    }

    /// Makes what this node has written visible to node 0, which copies a shared folder.
    fn flush(&self, seen: &FolderView) -> io::Result<()> {
        for (path, item) in
            seen.survey.0.iter().filter(|(_, item)| self.voter.node > 0 && item.open.is_some())
        {
            if !item.is_log() && self.paused_since.is_none() {
                return Err(busy(format!("{path:?} is open for writing on node {}", self.voter.node)));
            }
            seen.source
                .read(path)
                .and_then(|file| file.sync_data())
                .map_err(|error| dir::named(path, error))?;
        }
        Ok(())
    }

    /// Copies the surveyed files, and checks that they stayed consistent. Returns whether a log grew after the
    /// snapshot's point in time.
    fn copy(&self, seen: &FolderView, before: &PriorHashes, is_paused: bool) -> io::Result<bool> {
        let FolderView { values, source, survey, limits, top, .. } = seen;
        let mut second = source.survey(*limits)?;
        let has_grown = before.confirm(survey, &second)?;
        if source.kept.is_empty() && version(&source.dir.0.metadata()?) != *top {
            return Err(dir::changed());
        }
        let _lock = values.try_lock()?;
        copy::stage(source, survey, values, CopyMode::Running { before, is_paused })?;
        if is_paused {
            second.0.retain(|path, _| survey.0.get(path).is_some_and(|item| item.is_held()));
            writers::find(self.writers.since, true, &mut second);
            if let Some((path, _)) = second.0.iter().find(|(_, item)| !item.is_held()) {
                return Err(busy(format!("a process that writes {path:?} has not stayed paused")));
            }
        }
        Ok(has_grown)
    }

    fn enqueue(&self, seen: &FolderView, sequence: u64, began: Instant) -> io::Result<()> {
        let FolderView { values, source, survey, .. } = seen;
        let _lock = values.try_lock()?;
        if queue::next_sequence(values) != seen.sequence || self.voter.lockstep && commits(values) {
            return Err(busy("the job is committing"));
        }
        copy::assemble(source, survey, &unfinished::while_running(source, survey, values), values)?;
        // This is only an optimisation, so an error is ignored.
        let _ = copy::seal(survey, values);
        let saved = survey.saved(source, values, sequence);
        values.set(&queue::assessment(sequence), &Assessment::whole(saved.saved_in))?;
        if self.voter.lockstep {
            values.set(&queue::round_saves(sequence), &sequence)?;
        }
        queue::push(values, &values.at(PARTIAL), sequence, false, began)?;
        survey.note_as_saved(values, saved)
    }
}

fn resume(pauser: &mut dyn Pauser, since: &mut Option<Instant>, total: &mut Span) -> bool {
    let Some(since) = since.take() else { return false };
    *total += clock::now().since(since).min(PAUSE_MAX);
    pauser.resume()
}
