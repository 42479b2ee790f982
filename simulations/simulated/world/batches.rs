//! Arrays, and jobs that wait for others.

use std::collections::BTreeSet;

use starling_base::{JobId, Rng, Span, WallTime};
use starling_model::JobSpec;
use starling_model::record::files::ResultStatus;
use starling_model::spec::after::{After, On};
use starling_model::spec::array::ArraySpec;
use starling_model::spec::start_after::StartAfter;

use super::guards::Execution;
use super::membership::was_recovered;
use super::{Form, World};

/// The jobs of every array, and how many of them may be unfinished at once.
pub const ELEMENTS: usize = 3;
const AT_ONCE: usize = 2;
/// The longest wait for a start time.
pub const DELAY_MAX: Span = Span::secs(40);

pub fn array() -> ArraySpec {
    ArraySpec::parse(&format!("{ELEMENTS}%{AT_ONCE}")).expect("a valid array")
}

impl World {
    /// Makes some jobs wait for one that was submitted earlier.
    pub(super) fn depend(&self, spec: &mut JobSpec, shape: &mut Rng) {
        if !self.has(Form::Dependencies) || !spec.after.is_empty() || shape.chance(0.6) {
            return;
        }
        let others: Vec<_> = self
            .users
            .jobs
            .iter()
            .filter(|job| job.answered)
            .filter_map(|job| self.births.get(&job.id?))
            .collect();
        if let Some(birth) = others.get(shape.below(others.len().max(1) as u64) as usize) {
            spec.after.push(After {
                birth: (*birth).clone(),
                on: if shape.chance(0.6) { On::Ok } else { On::Any },
            });
        }
    }

    /// The chance that a job without groups is an array. A chain needs several.
    pub(super) fn part_of_arrays(&self) -> f64 {
        if self.has(Form::Later) { 0.6 } else { 0.3 }
    }

    /// Gives some jobs a start time, and makes most arrays wait for an earlier one index by index.
    pub(super) fn start_later(&self, spec: &mut JobSpec, shape: &mut Rng) {
        if !self.has(Form::Later) {
            return;
        }
        let mut options = spec.options();
        if shape.chance(0.4) {
            let at = WallTime(self.t.0 / 1_000 + shape.below(DELAY_MAX.as_millis()));
            options.start_after = Some(StartAfter::At(at));
        }
        if spec.array.is_some() && shape.chance(0.7) {
            let answered = self.users.jobs.iter().rev().filter(|job| job.answered);
            let mut arrays =
                answered.filter(|job| job.spec.as_ref().is_some_and(|spec| spec.array.is_some()));
            options.after_each.extend(arrays.find_map(|job| self.births.get(&job.id?)).cloned());
        }
        spec.set_options(&options);
    }

    /// A3 and A4, for the execution that has just begun.
    pub(super) fn check_later_start(&mut self) {
        let Some(run) = self.ledger.last() else { return };
        let job = run.submitted();
        let index = run.index;
        let spec = self.users.by_id.get(&job).and_then(|n| self.users.jobs[*n].spec.as_ref());
        let Some(options) = spec.map(|spec| spec.options()) else { return };
        if let Some(StartAfter::At(at)) = options.start_after
            && self.t.0 / 1_000 < at.0
        {
            self.violation(format!("A3: {job} starts before its start time, {} ms", at.0));
        }
        for array in options.after_each.iter().map(|birth| birth.id()) {
            if !self.runs_of(array).any(|other| other.index == index && other.finished) {
                self.violation(format!(
                    "A4: job {index:?} of {job} starts before that of {array} has succeeded"
                ));
            }
        }
        self.note_use(Form::Later, !options.after_each.is_empty());
    }

    pub(super) fn runs_of(&self, job: JobId) -> impl Iterator<Item = &Execution> {
        self.ledger.iter().filter(move |run| run.submitted() == job)
    }

    /// A1 and A2, for the execution that has just begun. A recovery may take a job back to before its end.
    pub(super) fn check_order(&mut self) {
        let Some(run) = self.ledger.last() else { return };
        let job = run.submitted();
        let running = |job| {
            self.runs_of(job)
                .filter(|e| e.until.is_none() && !self.sleeps_past_its_end(e) && !self.recovers())
                .count()
        };
        let crowded = run.array.is_some() && running(job) > AT_ONCE;
        let spec = self.users.by_id.get(&job).and_then(|n| self.users.jobs[*n].spec.as_ref());
        let after = spec.and_then(|spec| spec.after.first()).map(|after| (after.birth.id(), after.on));
        let early = after.filter(|(other, on)| {
            running(*other) > 0 || (*on == On::Ok && !self.runs_of(*other).any(|e| e.finished))
        });
        if crowded {
            self.violation(format!("A1: more than {AT_ONCE} jobs of the array {job} run"));
        }
        if let Some((other, on)) = early {
            self.violation(format!("A2: {job} starts before {other} has ended as {}", on.as_str()));
        }
        self.note_use(Form::Dependencies, after.is_some());
    }

    pub(super) fn array_finished(&self, array: JobId) -> bool {
        let finished: BTreeSet<_> =
            self.runs_of(array).filter(|run| run.finished).map(|run| run.job).collect();
        // A recovered array may not know of jobs that it had created, and creates them anew once it is released.
        finished.len() == ELEMENTS
            || (finished.len() > ELEMENTS && self.newest(&array).is_some_and(was_recovered))
    }

    /// Whether a job, or a part of it, has expired or has an incomplete result. Those that wait for it count that as a failure.
    pub(super) fn result_in_doubt(&self, job: JobId) -> bool {
        let incomplete = |part: &JobId| {
            self.files.lacking.contains(part)
                || self.newest(part).is_none_or(|record| record.result_status() != ResultStatus::Complete)
        };
        self.users.buried.contains(&job)
            || self.runs_of(job).any(|run| self.users.buried.contains(&run.job) || incomplete(&run.job))
    }
}
