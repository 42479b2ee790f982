//! Periodic snapshots of a gang whose ranks have a spool each, and cannot talk to each other.
//!
//! Round k is at k intervals after 1970. A rank gives its part only if its saves stand still around that instant, so the
//! parts of a complete round show one moment, as long as the clocks differ by less than that time. Only jobs with kept
//! folders have rounds, because older supervisors, which refuse those jobs, leave no numbers free for them.

use std::io;

use starling_base::Span;
use starling_host::clock;

use crate::automatic::Look;
use crate::copy::{self, Method, PARTIAL};
use crate::source::Source;
use crate::survey::Survey;
use crate::unfinished::{Doubts, Unfinished};
use crate::writers::Writers;
use crate::{SPOOL, Schedule, Spool, commits, not_taken, queue, settings};

/// Above the number of every round.
const COMMITS_FROM: u64 = 10_000_000_000;
/// A snapshot is overdue when a rank has missed so many rounds in a row.
const MISSED_MAX: u32 = 2;

impl Source {
    /// With `lockstep`, the number of the snapshot of the n-th call of `commit`.
    pub fn commit_number(&self, calls: u64) -> u64 {
        calls.saturating_mul(2).saturating_add(if self.kept.is_empty() { 0 } else { COMMITS_FROM })
    }
}

impl Spool {
    pub(crate) fn has_rounds(&self) -> bool {
        self.open(SPOOL).and_then(|spool| settings(&spool)).is_ok_and(|settings| settings.lockstep)
            && self.source().is_ok_and(|source| !source.kept.is_empty())
    }

    pub(crate) fn run_rounds(&self, schedule: Schedule, writers: Writers) -> ! {
        let (every, quiet) = (schedule.every.as_millis().max(1_000), schedule.quiet().as_millis());
        let wait_until =
            |at: u64| std::thread::sleep(Span::millis(at.saturating_sub(clock::wall().0)).to_std());
        let (mut round, mut missed) = (0, 0);
        loop {
            round = ((clock::wall().0 + quiet) / every).max(round) + 1;
            let at = round * every;
            wait_until(at - quiet);
            let cause = match self.give_part(round, writers, || {
                let is_in_time = clock::wall().0 <= at;
                wait_until(at + quiet);
                is_in_time
            }) {
                Ok(Look::HeldBack(cause)) => Some(cause),
                Ok(_) => self
                    .progress()
                    .ok()
                    .and_then(|told| told.problem.filter(|p| p.sequence > told.listed))
                    .map(|p| p.why),
                Err(error) => Some(not_taken(error).message),
            };
            missed = if cause.is_some() { missed + 1 } else { 0 };
            // The next round tries again.
            let _ = self.set_overdue(cause.as_deref().filter(|_| missed >= MISSED_MAX));
        }
    }

    /// `wait` returns after the round's instant, and says whether it was called before it.
    pub(crate) fn give_part(
        &self,
        round: u64,
        writers: Writers,
        wait: impl FnOnce() -> bool,
    ) -> io::Result<Look> {
        let (spool, source) = (self.open(SPOOL)?, self.source()?);
        if commits(&spool) {
            return Ok(Look::NothingNew);
        }
        let look = || -> io::Result<Survey> {
            let mut survey = source.survey(settings(&spool)?.limits)?;
            survey.compare(&spool);
            Ok(survey)
        };
        let before = look()?.fingerprint_of_saves();
        if !wait() {
            return Ok(Look::HeldBack("listing the checkpoint folder takes too long".into()));
        }
        let mut survey = look()?;
        let has_changed = survey.fingerprint_of_saves() != before || survey.has_lost_its_saves(&spool);
        writers.mark(&source, &mut survey);
        // A restored save has every rank's files, so a new one always has fewer.
        let doubts = Doubts { file: &|_, _| false, missing_files: false, first_save: &|_| false };
        if let Some(cause) = Unfinished::find(&source, &survey, &doubts).of_one_rank(&survey).cause() {
            return Ok(Look::HeldBack(cause));
        } else if has_changed {
            return Ok(Look::HeldBack(
                "the job was saving whenever its pods were to take a snapshot together".into(),
            ));
        }
        let (_lock, began) = (spool.lock()?, clock::now());
        if commits(&spool) {
            return Ok(Look::NothingNew);
        }
        copy::copy(&source, &survey, &spool, Method::Copy)?;
        spool.set(&queue::round_saves(round), &survey.progress_stamp())?;
        queue::push(&spool, &spool.at(PARTIAL), round, false, began)?;
        // The round may or may not become complete. So these files stay new, but a torn save must not displace them.
        survey.0.values_mut().filter(|item| item.is_changed()).for_each(|item| item.stamp = 0);
        survey.note_as_saved(&spool).map(|()| Look::Taken)
    }
}
