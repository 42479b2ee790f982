//! Periodic snapshots of a gang whose ranks have a spool each, and cannot talk to each other.
//!
//! Round k is at k intervals after 1970. A rank gives its part only if its saves stand still around that instant, so the
//! parts of a complete round show one moment, as long as the clocks differ by less than that time.

use std::io;

use starling_base::Span;
use starling_host::clock;

use crate::automatic::Look;
use crate::copy::{self, Method, PARTIAL};
use crate::rhythm::Rhythm;
use crate::survey::Survey;
use crate::unfinished::{Doubts, Unfinished};
use crate::writers::Writers;
use crate::{SPOOL, Schedule, Spool, commits, not_taken, queue, settings};

/// Above the number of every round.
const COMMITS_FROM: u64 = 10_000_000_000;
/// A snapshot is overdue when a rank has missed so many rounds in a row.
const MISSED_MAX: u32 = 2;
pub(crate) const MARGINS_PER_PAUSE: u64 = 8;
/// Allows for the difference between synchronised clocks.
const MARGIN_MIN: Span = Span::millis(100);

/// With `lockstep`, the number of the snapshot of the n-th call of `commit`.
pub(crate) fn commit_number(calls: u64) -> u64 {
    calls.saturating_mul(2).saturating_add(COMMITS_FROM)
}

/// For how long saves must stand still on each side of a round's instant. A job that saves all the time gets a part of
/// its usual pause, or it would miss every round.
pub(crate) fn margin(rhythm: &Rhythm, quiet: Span) -> Span {
    rhythm.usual_pause().map_or(quiet, |pause| pause.scale(1, MARGINS_PER_PAUSE).clamp(MARGIN_MIN, quiet))
}

impl Spool {
    pub(crate) fn has_rounds(&self) -> bool {
        self.open(SPOOL).and_then(|spool| settings(&spool)).is_ok_and(|settings| settings.lockstep)
    }

    pub(crate) fn run_rounds(&self, schedule: Schedule, writers: Writers) -> ! {
        let (every, quiet) = (schedule.every.as_millis().max(1_000), schedule.quiet().as_millis());
        let wait_until =
            |at: u64| std::thread::sleep(Span::millis(at.saturating_sub(clock::wall().0)).to_std());
        let (mut round, mut missed) = (0, 0);
        let mut rhythm = Rhythm::new(schedule.quiet().scale(MARGINS_PER_PAUSE, 1));
        loop {
            round = ((clock::wall().0 + quiet) / every).max(round) + 1;
            let at = round * every;
            self.observe_until(at - quiet, schedule.quiet(), &mut rhythm);
            let margin = margin(&rhythm, schedule.quiet()).as_millis();
            wait_until(at - margin);
            let cause = match self.give_part(round, writers, || {
                let is_in_time = clock::wall().0 <= at;
                wait_until(at + margin);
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

    /// Learns how often the job saves, until shortly before the wall clock shows `until`.
    fn observe_until(&self, until: u64, quiet: Span, rhythm: &mut Rhythm) {
        let mut pause = Span::ZERO;
        while clock::wall().0 + 2 * pause.as_millis() < until {
            std::thread::sleep(pause.to_std());
            let now = clock::now();
            // The round reports a folder that cannot be read.
            if let Ok(survey) = self.compared_survey() {
                rhythm.observe(&survey, now);
            }
            // A large folder is looked at less often.
            pause = quiet.scale(1, 20).max(clock::now().since(now).scale(50, 1));
        }
    }

    fn compared_survey(&self) -> io::Result<Survey> {
        let spool = self.open(SPOOL)?;
        let mut survey = self.source()?.survey(settings(&spool)?.limits)?;
        survey.compare(&spool);
        Ok(survey)
    }

    /// `wait` returns after the round's instant, and says whether it was called before it.
    pub(crate) fn give_part(
        &self,
        round: u64,
        writers: Writers,
        wait: impl FnOnce() -> bool,
    ) -> io::Result<Look> {
        let spool = self.open(SPOOL)?;
        if commits(&spool) {
            return Ok(Look::NothingNew);
        }
        let source = self.source()?;
        let before = self.compared_survey()?.fingerprint_of_saves();
        if !wait() {
            return Ok(Look::HeldBack("listing the checkpoint folder takes too long".into()));
        }
        let mut survey = self.compared_survey()?;
        let has_changed = survey.fingerprint_of_saves() != before || survey.has_lost_its_saves(&spool);
        writers.mark(&source, &mut survey);
        // A restored save has every rank's files, so a new one always has fewer.
        let doubts = Doubts { file: &|_, _| false, missing_files: false, first_save: &|_| false };
        if let Some(cause) = Unfinished::find(&source, &survey, &doubts).of_one_rank(&survey).cause() {
            return Ok(Look::HeldBack(cause));
        } else if has_changed {
            return Ok(Look::HeldBack(
                "the job was saving whenever its nodes were to take a snapshot together".into(),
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
