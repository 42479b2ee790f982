//! Read-only queries on the executor, which runs jobs at this cluster: its attempts, and its queued placement requests.
//!
//! An attempt is one run of a job, and is numbered by its epoch. It is "open" until it has ended.

use std::collections::BTreeSet;

use starling_base::{ContactId, Epoch, Instant, JobId, Span};
use starling_model::record::Birth;
use starling_model::resources::gpu_share;
use starling_model::spec::JobSpec;
use starling_protocol::api::{AttemptKey, AttemptView, NodeShare};

use super::attempt::{Attempt, Phase, Row};
use crate::executor::Executor;
use crate::files::checkpoints::SnapshotReporter;

impl Executor {
    pub fn is_draining(&self) -> bool {
        self.handover_until.is_some()
    }
    pub(crate) fn attempts_where(&self, test: impl Fn(&Attempt) -> bool) -> Vec<AttemptKey> {
        self.attempts.iter().filter(|(_, attempt)| test(attempt)).map(|(key, _)| *key).collect()
    }
    pub fn attempts_count(&self) -> u64 {
        let allocations =
            self.allocations.all.values().filter(|a| a.stage.is_submitted() || a.stage.is_closing());
        (self.attempts.len() + self.strays.len() + allocations.count()) as u64
    }
    pub fn requests_count(&self) -> u64 {
        self.requests.len() as u64
    }
    /// The number of dormant jobs: those that wait behind an equal job's request, and have no request of their own.
    pub fn dormant_count(&self) -> u64 {
        self.lines.totals().0
    }
    /// How long the oldest of all requests has waited.
    pub fn oldest_request(&self, now: Instant) -> Option<Span> {
        self.arrived.first().map(|(arrived, _)| now.since(*arrived))
    }

    /// The attempts that have not ended, each with its job's spec.
    pub fn open_attempts(&self) -> impl Iterator<Item = (AttemptKey, &JobSpec)> {
        let open = self.attempts.iter().filter(|(_, attempt)| attempt.phase != Phase::Closed);
        open.map(|(key, attempt)| (*key, &attempt.row.spec))
    }

    pub fn explain(&self, job: &JobId) -> String {
        let attempts: Vec<_> =
            self.of_job(job).map(|(k, a)| (k.epoch, a.phase, a.busy, a.recorded)).collect();
        let claim = self.requests.contains_key(job);
        let offer = self.offers.contains_key(job);
        format!("attempts {attempts:?} claim {claim} grant {offer} looking {}", self.reading.contains(job))
    }

    /// Returns what is needed to list an attempt's snapshots in its job's record. `None` means that the attempt is not
    /// here, or that Starling stores no checkpoints for the job.
    pub fn reporter(&self, key: &AttemptKey) -> Option<SnapshotReporter> {
        let attempt = self.attempts.get(key)?;
        let Row { birth, spec, .. } = &attempt.row;
        Some(SnapshotReporter {
            birth: birth.clone(),
            placement: spec.placement.clone(),
            copies: spec.checkpointing()?.copies,
            metrics: attempt.measurement.as_ref().and_then(|measurement| measurement.metrics.clone()),
        })
    }

    /// Whether the job has an open attempt here.
    pub fn runs(&self, job: &JobId) -> bool {
        self.of_job(job).any(|(_, a)| a.phase != Phase::Closed)
    }
    /// Returns the immutable header ("birth") of the job's record, if the job has an open attempt here.
    pub fn running_birth(&self, job: &JobId) -> Option<Birth> {
        self.of_job(job).find(|(_, a)| a.phase != Phase::Closed).map(|(_, a)| a.row.birth.clone())
    }
    /// Counts the attempts of these jobs that have ended, but whose end is not in their job's replicated record yet.
    pub fn ended_count(&self, jobs: &BTreeSet<JobId>) -> u64 {
        jobs.iter().flat_map(|job| self.of_job(job)).filter(|(_, a)| a.phase == Phase::Closed).count() as u64
    }
    pub(crate) fn of_job(&self, job: &JobId) -> impl Iterator<Item = (&AttemptKey, &Attempt)> {
        let low = AttemptKey { job: *job, epoch: Epoch(0) };
        let high = AttemptKey { job: *job, epoch: Epoch(u64::MAX) };
        self.attempts.range(low..=high)
    }
    /// The numbers of the job's attempts at this cluster.
    pub fn epochs_of(&self, job: &JobId) -> impl Iterator<Item = u64> {
        self.of_job(job).map(|(k, _)| k.epoch.0)
    }
    /// The nodes and GPUs that the open attempts other than `key` hold.
    pub fn shares_but(&self, key: AttemptKey) -> impl Iterator<Item = (&AttemptKey, &NodeShare)> {
        let held = self.attempts.iter().filter(move |(k, a)| **k != key && a.phase != Phase::Closed);
        held.flat_map(|(key, a)| a.row.shares.iter().map(move |share| (key, share)))
    }
    /// How much of each of its GPUs an attempt occupies, in thousandths of a GPU.
    pub fn milli_held(&self, key: &AttemptKey) -> u64 {
        self.sched.running().get(key).map_or(gpu_share::WHOLE, |r| r.request.need.milli).into()
    }
    /// Whether the tenant has placement requests here.
    pub fn waits_for(&self, tenant: &str) -> bool {
        self.tenants.contains_key(tenant)
    }

    pub fn bound_to(&self, lease: &ContactId) -> bool {
        let follows = |row: &Row| {
            row.binding.0 == *lease || row.moving_to.as_ref().is_some_and(|next| next.to.0 == *lease)
        };
        self.attempts.values().any(|a| a.phase != Phase::Closed && follows(&a.row))
    }

    /// How long ago a job's attempt was admitted here.
    pub fn age_of(&self, job: &JobId, now: Instant) -> Option<Span> {
        self.of_job(job).next().map(|(_, a)| now.since(a.admitted))
    }

    pub fn attempts_view(&self, now: Instant) -> Vec<AttemptView> {
        #[cfg(test)]
        starling_base::work::count("attempts_view");
        let view = |(key, a): (&AttemptKey, &Attempt)| AttemptView {
            job: key.job,
            epoch: key.epoch,
            name: a.row.spec.name.clone(),
            tenant: a.row.spec.tenant.clone(),
            gpus: a.row.spec.gpus_total(),
            gpu_share: a.row.spec.requirements.gpu_share,
            phase: match a.phase {
                Phase::Starting => "starting",
                Phase::Running => "running",
                Phase::Stopping => "stopping",
                Phase::Closed => "closing",
            }
            .into(),
            age: now.since(a.admitted),
            staging: if a.phase == Phase::Starting { a.staging.clone() } else { None },
            unreachable: a.unreachable.clone(),
        };
        self.attempts.iter().map(view).collect()
    }

    /// Counts the attempts of which the backend cannot tell whether they still run. It also returns the first one's
    /// job, and why that attempt is unreachable.
    pub fn unreachable(&self) -> Option<(u64, JobId, String)> {
        let mut all = self.attempts.iter().filter_map(|(key, a)| Some((key.job, a.unreachable.as_ref()?)));
        let (job, first) = all.next()?;
        Some((1 + all.count() as u64, job, first.why.clone()))
    }

    /// The number of scheduling passes over the whole queue so far.
    pub fn queue_passes(&self) -> u64 {
        self.sched.passes()
    }
}
