//! Attempts that crash or run out of time, and jobs that resume others or read their outputs.

use std::collections::BTreeSet;

use starling_base::{JobId, Rng};
use starling_model::record::attempts::stop_cause::StopCause;
use starling_model::record::files::ResultStatus;
use starling_model::spec::after::{After, On};
use starling_model::{JobRecord, JobSpec, JobState, Outcome};
use starling_protocol::api::{AttemptKey, StartCommand};
use starling_protocol::data::Restore;

use super::World;

/// Only so many attempts of a job end badly, and it has as many retries.
const BAD_ATTEMPTS: u32 = 3;

/// What users and the judge remember.
#[derive(Debug, Default)]
pub struct Continuations {
    /// The jobs that continue at their time limit, and so may be given one.
    unsteady: BTreeSet<JobId>,
    pub timed_out: BTreeSet<JobId>,
    /// The jobs of which a user has given checkpoints up.
    pub rejected: BTreeSet<JobId>,
}

impl World {
    /// Makes some jobs unsteady, and has others resume an ended job or read another's outputs.
    pub(super) fn continue_others(&self, spec: &mut JobSpec, shape: &mut Rng) {
        if spec.checkpointing().is_none() || spec.array.is_some() || !spec.groups.list.is_empty() {
            return;
        }
        let answered = self.users.jobs.iter().filter(|job| job.answered);
        let others: Vec<&JobRecord> = answered.filter_map(|job| self.newest(&job.id?)).collect();
        let resumed =
            others.iter().find_map(|other| other.spec.checkpointing().and(other.resumed_spec().ok()));
        let source = others.iter().find(|other| other.spec.code().is_some() && other.children() == 0);
        let mut options = spec.options();
        match (shape.below(4), resumed, source) {
            (0 | 1, Some(resumed), _) => {
                (options.resumes, spec.after) = (resumed.options().resumes, resumed.after)
            }
            (2, _, Some(source)) => {
                spec.data.push(format!("job:{}", source.id()));
                spec.after.push(After { birth: source.birth.clone(), on: On::Ok });
                options.reads_outputs = true;
            }
            _ => {}
        }
        if let Some(other) =
            others.iter().find(|other| spec.after.iter().any(|after| after.birth == other.birth))
        {
            // Files stay within their regions, as the API sees to.
            spec.placement = other.spec.placement.clone();
        }
        if shape.chance(0.5) {
            (options.continue_at_limit, spec.retries) = (true, BAD_ATTEMPTS);
        }
        spec.set_options(&options);
    }

    /// How an attempt ends instead of succeeding, if it does.
    pub(super) fn bad_end(&mut self, key: AttemptKey) -> Option<Outcome> {
        if !self.continuations.unsteady.contains(&key.job) || key.epoch.0 > BAD_ATTEMPTS.into() || self.healed
        {
            return None;
        }
        if self.rng.chance(0.3) {
            self.fault("time-limit");
            self.continuations.timed_out.insert(key.job);
            return Some(Outcome::TimedOut);
        }
        self.fault("job-crash");
        Some(Outcome::Exited(1))
    }

    /// The second and third attempts of an unsteady job save nothing, so that their crashes make the job fall back.
    pub(super) fn saves_nothing(&self, key: AttemptKey) -> bool {
        (2..=3).contains(&key.epoch.0) && self.continuations.unsteady.contains(&key.job)
    }

    /// C2: a resumed job never starts from nothing. C3: a job reads only the complete result of one that succeeded.
    pub(super) fn check_continuation(&mut self, start: &StartCommand) {
        let (key, options) = (start.key, start.spec.options());
        self.continuations.unsteady.extend(options.continue_at_limit.then_some(key.job));
        if options.resumes.is_some() {
            self.fault("resumed-job");
            if start.restore == Restore::Nothing && !self.continuations.rejected.contains(&key.job) {
                self.violation(format!("C2: {key} resumes another job, and starts from nothing"));
            }
        }
        if let Some(after) = start.spec.after.first().filter(|_| options.reads_outputs) {
            self.fault("reading-job");
            let read = start.spec.datasets().last().map(|dataset| dataset.tree);
            // The replicas that are up may be behind.
            let source =
                self.newest(&after.birth.id()).filter(|other| other.result_status() != ResultStatus::Pending);
            let is_right = |other: &JobRecord| {
                (other.state, other.files.outputs().map(|stored| stored.tree)) == (JobState::Succeeded, read)
                    && self.has_all_outputs(other)
            };
            if read.is_none() || !source.is_none_or(is_right) {
                self.violation(format!(
                    "C3: {key} starts without the complete result of the job that it reads"
                ));
            }
        }
    }

    /// Whether a job may end without having finished. It has no record if it was forgotten.
    pub(super) fn may_end_early(&self, spec: &JobSpec, job: JobId, record: Option<&JobRecord>) -> bool {
        let unmet = |after: &After| {
            let (other, options) = (after.birth.id(), spec.options());
            let failed = self
                .newest(&other)
                .is_none_or(|other| other.state != JobState::Succeeded || other.is_removed());
            options.resumes.is_some()
                || options.reads_outputs
                || (after.on == On::Ok && (failed || self.recovers() || self.result_in_doubt(other)))
        };
        let arrays = spec.options().after_each;
        let depends = spec.after.iter().any(unmet)
            || arrays.into_iter().any(|birth| unmet(&After { birth, on: On::Ok }))
            || (spec.array.is_some() && self.array_finished(job) && self.result_in_doubt(job))
            || (spec.array.is_some() && self.runs_of(job).any(|run| self.has_failed_at_limit(run.job)));
        let Some(record) = record else { return depends || self.continuations.timed_out.contains(&job) };
        if record.attempts.is_empty() { depends } else { saved_nothing_before_limit(record) }
    }

    /// Whether a job, which may be forgotten by now, has failed for lack of a new checkpoint at a time limit.
    fn has_failed_at_limit(&self, job: JobId) -> bool {
        let has_failed =
            |record: &JobRecord| record.state == JobState::Failed && saved_nothing_before_limit(record);
        self.continuations.timed_out.contains(&job) && self.newest(&job).is_none_or(has_failed)
    }
}

fn saved_nothing_before_limit(record: &JobRecord) -> bool {
    let is_limit =
        |end: &Outcome| *end == Outcome::TimedOut || end.stop_cause() == Some(StopCause::SiteLimit);
    record.attempts.last().is_some_and(|last| {
        last.outcome.as_ref().is_some_and(is_limit) && record.last_to_save() < Some(last.epoch)
    })
}
