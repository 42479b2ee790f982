//! Tells from the times at which a job's saves change whether it is between two of them.

use std::collections::HashMap;

use starling_base::{Instant, Span};

use crate::names;
use crate::source::Source;
use crate::survey::Survey;
use crate::torn::{Doubts, GAP_MAX, Torn};

/// A job has to be busy for this many quiet periods before a shorter gap will do.
const BUSY_PERIODS: u64 = 2;
const SERIES_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct Rhythm {
    /// A gap of this length ends a save.
    quiet: Span,
    fingerprint: String,
    changed_at: Instant,
    looked_at: Instant,
    is_unchanged: bool,
    /// The rest is about the time since the last such gap.
    busy_since: Instant,
    longest_gap: Span,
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
            if self.fingerprint.is_empty() || self.gap() >= self.quiet {
                *self = Self { busy_since: now, ..Self::new(self.quiet) };
            }
            // One unusual gap is forgotten over time.
            self.longest_gap = self.longest_gap.scale(15, 16).max(self.gap());
            (self.fingerprint, self.changed_at) = (fingerprint, now);
        }
        self.looked_at = now;
        if let Some((path, item)) = survey.newest_save().filter(|(_, item)| item.open.is_none()) {
            self.repeats = self.repeats
                || self.written.len() >= SERIES_MAX
                || self.written.insert(names::series(path), item.stamp).is_some_and(|old| old != item.stamp);
        }
    }

    /// For how long the saves were seen unchanged.
    pub fn gap(&self) -> Span {
        self.looked_at.since(self.changed_at)
    }

    fn is_quiet(&self) -> bool {
        self.is_unchanged && self.gap() >= self.quiet
    }

    /// Whether the job is quiet, or never is and has reached one of its longer gaps.
    pub fn is_between_saves(&self, survey: &Survey) -> bool {
        let is_restless = (self.repeats || survey.newest_save().is_none()) && self.is_busy();
        self.is_quiet() || is_restless && self.gap() >= self.longest_gap.scale(1, 2)
    }

    /// Whether the job was in a gap at the last look, and has begun to save since.
    pub fn has_moved_on(&self, survey: &Survey) -> bool {
        self.is_unchanged && survey.fingerprint_of_saves() != self.fingerprint
    }

    fn is_busy(&self) -> bool {
        self.looked_at.since(self.busy_since) > self.quiet.scale(BUSY_PERIODS, 1)
    }

    /// What a running job has yet to finish.
    pub fn unfinished(&self, source: &Source, survey: &Survey) -> Torn {
        let doubts = Doubts {
            file: &|_, item| {
                item.meta.len() == 0 && !self.is_quiet() && item.saved.is_some_and(|(_, size)| size > 0)
            },
            missing_files: self.gap() < GAP_MAX,
            first_save: &|_| self.gap() < self.quiet.scale(2, 1),
        };
        Torn::find(source, survey, &doubts)
    }
}
