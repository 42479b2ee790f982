//! Urgent jobs with groups, and the check that they preempt nobody in vain.

use starling_base::{Instant, JobId, Rng, Span};
use starling_model::JobSpec;

use super::scenario::Faults;
use super::{Form, World};

/// The victims' notice, and time for the placement that follows.
const STARTS_WITHIN: Span = Span::secs(30 + 10);

/// An attempt was preempted for one of these groups.
pub struct Preemption {
    at: Instant,
    job: JobId,
    groups: Vec<JobId>,
}

impl World {
    /// In a world with groups, makes some jobs with groups urgent and most other jobs preemptible.
    pub(super) fn urgency(&self, spec: &mut JobSpec, n: usize) {
        let mut rng = Rng::new(self.scenario.seed ^ 0x7572_6765_6e74 ^ (n as u64) << 48);
        if !spec.groups.list.is_empty() && rng.chance(0.35) {
            spec.priority = 80;
        } else if self.has(Form::Groups) && rng.chance(0.7) {
            spec.preemptible = Some(true);
        }
    }

    /// Notes the event `attempt.preempted`, whose text names the beneficiary.
    pub(super) fn note_preemption(&mut self, text: &str) {
        let of = |job: JobId| {
            let record = self.newest(&job).filter(|record| record.groups.is_some())?;
            let groups: Vec<JobId> =
                (0..record.children()).filter_map(|g| Some(record.child_birth(g)?.id())).collect();
            groups.iter().any(|group| text.contains(&group.to_string())).then_some(Preemption {
                at: self.t,
                job,
                groups,
            })
        };
        let found = self.users.jobs.iter().filter_map(|job| job.id).find_map(of);
        self.preemptions.extend(found);
    }

    /// A fault can strike after the victims were told, so only a run without faults is judged.
    pub(super) fn judge_preemptions(&mut self) {
        if self.scenario.faults != Faults::NONE || self.scenario.plan.is_some() {
            return;
        }
        for Preemption { at, job, groups } in std::mem::take(&mut self.preemptions) {
            // An edited job is no longer the most urgent, so another may preempt it in turn.
            let is_excused = (self.users.jobs.iter().enumerate())
                .any(|(n, j)| j.id == Some(job) && (j.cancelled || self.is_edited(n)));
            let started = |group: &JobId| {
                self.ledger.iter().any(|e| e.job == *group && e.from >= at && e.from <= at + STARTS_WITHIN)
            };
            if !is_excused && !groups.iter().all(started) {
                self.violation(format!("G: {job} preempted an attempt at {at:?} and did not start"));
            }
        }
    }
}
