//! Long jobs with checkpoints, gangs that they obstruct, and the checks on the moves that follow.

use starling_base::{JobId, Span};
use starling_model::JobSpec;
use starling_model::spec::CheckpointSpec;
use starling_protocol::api::StartCommand;

use super::{Form, World, shapes};

/// How long the first two attempts of an obstacle work, which is enough for a move to pay.
pub const OBSTACLE_WORKS: Span = Span::secs(70);
/// The first jobs are obstacles, and as many after them are gangs.
const OBSTACLES: usize = 2;
const MARK: &str = "OBSTACLE";

pub(super) fn works_long(start: &StartCommand) -> bool {
    start.key.epoch.0 <= 2 && start.spec.env.contains_key(MARK)
}

impl World {
    /// When job `n` is submitted, if it is an obstacle or a gang. One pair comes among the faults, which mostly end an
    /// attempt before it is worth moving, and one after them.
    pub(super) fn gang_arrival(&self, n: usize) -> Option<Span> {
        let n =
            n.checked_sub(self.scenario.backlog).filter(|n| self.has(Form::Gangs) && *n < 2 * OBSTACLES)?;
        let from = if n % OBSTACLES == 0 { Span::ZERO } else { self.scenario.chaos_for + Span::secs(10) };
        Some(from + Span::secs(if n < OBSTACLES { 3 } else { 9 }))
    }

    /// Whether the run must go on for this long after the faults, because of the second pair.
    pub(super) fn gangs_due(&self, seconds: u64) -> bool {
        self.has(Form::Gangs) && self.t.since(self.healed_at) < Span::secs(seconds)
    }

    /// Whether job `n` is still submitted although the faults are over.
    pub(super) fn comes_late(&self, n: usize) -> bool {
        self.gang_arrival(n).is_some() && self.gangs_due(25)
    }

    /// An obstacle, or a gang that needs the whole of an obstacle's cluster.
    pub(super) fn gang_spec(&self, n: usize) -> Option<Box<JobSpec>> {
        self.gang_arrival(n).filter(|_| n < self.scenario.jobs)?;
        let mut spec = Box::new(shapes::spec(&format!("job-{n}"), 1, Some(self.scenario.grace)));
        if n < self.scenario.backlog + OBSTACLES {
            spec.env.insert(MARK.into(), String::new());
            spec.files.get_or_insert_default().checkpoints = Some(Default::default());
            spec.checkpoint = Some(CheckpointSpec { path: String::new(), every: None });
            return Some(spec);
        }
        (spec.nodes, spec.resources.gpus) = (2, shapes::GPUS / 2);
        let obstacle = self.users.jobs[n - OBSTACLES].id.and_then(|job| self.newest(&job));
        let cluster = obstacle.and_then(|record| record.placement.as_ref()).map(|placed| &placed.cluster);
        // Of a mesh that loses members, only the first is sure to stay.
        let cluster = cluster.filter(|_| self.scenario.plan.is_none()).unwrap_or(&self.machines[0].name);
        spec.placement.clusters = vec![cluster.clone()];
        Some(spec)
    }

    /// Notes the event `attempt.evicted`. C6: only a job that has committed is moved.
    pub(super) fn note_relocation(&mut self, i: usize, job: JobId) {
        self.fault("relocation");
        let spools = &self.machines[i].trees.spools;
        if !spools.iter().any(|(key, spool)| key.job == job && spool.committed > 0) {
            self.violation(format!("C6: {job} is moved without a commit"));
        }
    }
}
