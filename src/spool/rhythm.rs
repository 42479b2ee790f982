//! Tells from the times at which a job's saves change whether it is between two of them.

use std::collections::HashMap;

use starling_base::{Instant, Span};

use crate::names;
use crate::source::Source;
use crate::survey::Survey;
use crate::unfinished::{Doubts, PAUSE_MAX, Unfinished};

/// A job has to be busy for this many quiet periods before a shorter pause will do.
const BUSY_PERIODS: u64 = 2;
const SERIES_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Rhythm {
    /// A pause of this length ends a save.
    quiet: Span,
    fingerprint: String,
    changed_at: Instant,
    looked_at: Instant,
    is_unchanged: bool,
    /// The rest is about the time since the last such pause.
    busy_since: Instant,
    longest_pause: Span,
    /// The stamp of each file that was closed and the newest, by its series.
    written: HashMap<u64, u64>,
    /// The job has written such a file again, so this is not one long save.
    repeats: bool,
}

impl Rhythm {
    pub fn new(quiet: Span) -> Self {
        Self { quiet, ..Self::default() }
    }

    pub fn observe(&mut self, survey: &Survey, now: Instant) {
        let fingerprint = survey.fingerprint_of_saves();
        self.is_unchanged = fingerprint == self.fingerprint;
        if !self.is_unchanged {
            if self.fingerprint.is_empty() || self.pause() >= self.quiet {
                *self = Self { busy_since: now, ..Self::new(self.quiet) };
            }
            // One unusual pause is forgotten over time.
            self.longest_pause = self.longest_pause.scale(15, 16).max(self.pause());
            (self.fingerprint, self.changed_at) = (fingerprint, now);
        }
        self.looked_at = now;
        if let Some((path, item)) = survey.newest_save().filter(|(_, item)| !item.is_open) {
            self.repeats = self.repeats
                || self.written.len() >= SERIES_MAX
                || self.written.insert(names::series(path), item.stamp).is_some_and(|old| old != item.stamp);
        }
    }

    /// For how long the saves were seen unchanged.
    pub fn pause(&self) -> Span {
        self.looked_at.since(self.changed_at)
    }

    fn is_quiet(&self) -> bool {
        self.is_unchanged && self.pause() >= self.quiet
    }

    /// Whether the job is quiet, or never is and has reached one of its longer pauses.
    pub fn is_between_saves(&self, survey: &Survey) -> bool {
        let is_restless = (self.repeats || survey.newest_save().is_none()) && self.is_busy();
        self.is_quiet() || is_restless && self.pause() >= self.longest_pause.scale(1, 2)
    }

    /// The pause between the saves of a job that is never quiet.
    pub fn usual_pause(&self) -> Option<Span> {
        (self.repeats && self.is_busy() && !self.is_quiet()).then_some(self.longest_pause)
    }

    fn is_busy(&self) -> bool {
        self.looked_at.since(self.busy_since) > self.quiet.scale(BUSY_PERIODS, 1)
    }

    /// What a running job has yet to finish.
    pub fn unfinished(&self, source: &Source, survey: &Survey) -> Unfinished {
        let doubts = Doubts {
            file: &|_, item| {
                item.meta.len() == 0 && !self.is_quiet() && item.saved.is_some_and(|(_, size)| size > 0)
            },
            missing_files: self.pause() < PAUSE_MAX,
            first_save: &|_| self.pause() < self.quiet.scale(2, 1),
        };
        Unfinished::find(source, survey, &doubts)
    }
}
