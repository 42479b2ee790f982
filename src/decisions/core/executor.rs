//! The executor is the cluster's side of a job: it queues placement requests, offers capacity, starts the attempts that
//! are placed here, and records their ends. `starling_scheduler::schedule` decides which job starts when, and on which
//! nodes.
//!
//! It keeps three invariants:
//!
//! - No message starts an attempt. The executor must learn the job's chosen record from a majority of its replicas, and
//!   that record must name this cluster for the attempt number ("epoch"), which serves as a fencing token.
//! - An admission is on disk before the backend hears of it.
//! - An attempt's end is on disk before its capacity is freed.
//!
//! This file holds the state, [`Executor`], and recovers it after a restart. The submodules add its methods by subject,
//! and each imports only those before it: `requests`, `files`, `attempts`, `quotas`, `turns`, `queues`, `caps`,
//! `resources`, `moves`, `queuing`, `relocation` and `scheduling`. A job arrives in `scheduling/queue.rs` and starts in
//! `attempts/admission.rs`.

mod attempts;
mod caps;
mod files;
mod moves;
mod queues;
mod queuing;
mod quotas;
mod relocation;
mod requests;
mod resources;
mod scheduling;
mod turns;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_base::{Instant, JobId, Span, WallTime};
use starling_model::cause::Cause;
use starling_model::record::Birth;
use starling_model::report::racks;
use starling_model::spec::JobSpec;
use starling_protocol::api::{AttemptKey, CoreConfig, Now};
use starling_scheduler::schedule::{Request, Scheduler};

use self::attempts::attempt::{Attempt, ClosedAttempts, Row};
use self::attempts::nodes::Failures;
use self::files::prefetch::Prefetches;
use self::files::prestaging::Prestaged;
use self::moves::Moves;
use self::queues::allocation::Allocations;
use self::queues::dependents::Dependents;
use self::requests::lines::DormantLines;
use self::requests::{HeldOffer, QueuedRequest};
pub(super) use self::resources::rentals::Rentals;
use self::scheduling::bundles::Bundles;
pub(crate) use self::turns::SUBMITTER_TURN;
use crate::completion::Purpose;
use crate::context::{Context, Effect, Timer};
use crate::files::code_sources;
use crate::lease::Leases;
use crate::quotas::Quota;
use crate::register::acceptor::ValueError;
use crate::reservations::LocalReservations;

/// Why a cluster refuses a job whose last attempt has just ended there. Peers compare this text, so it must not change.
pub(crate) const STILL_RECORDING: &str = Cause::StillRecording.words();

/// The subsystems that decide, besides free capacity, whether an attempt may start: the lease, the tenants' quotas and
/// the reservations. A method that needs only one of them takes that one.
pub(crate) struct Gates<'a> {
    pub leases: &'a mut Leases,
    pub quota: &'a mut Quota,
    pub reservations: &'a mut LocalReservations,
}

/// This cluster's placement requests, offers and attempts. The scheduler has an entry for each that waits or holds
/// capacity.
#[derive(Default)]
pub(crate) struct Executor {
    /// The queue order and the node allocation table.
    sched: Scheduler<AttemptKey>,

    // Placement requests, and their indexes.
    requests: BTreeMap<JobId, QueuedRequest>,
    /// The requests by when they were last repeated, the oldest first.
    heard: BTreeSet<(Instant, JobId)>,
    /// The requests by when they first arrived.
    arrived: BTreeSet<(Instant, JobId)>,
    /// The number of requests of each tenant.
    tenants: BTreeMap<String, usize>,
    /// The thousandths of a GPU that all requests ask for.
    queued_gpus: u64,
    /// The dormant jobs: those that wait behind an equal job's request, and have no request of their own.
    lines: DormantLines,

    // Datasets and images for jobs that have not started.
    /// The requests that wait for datasets or an image.
    blocked: BTreeSet<JobId>,
    /// Blocked requests whose transfer has ended, with the reason if it failed. They are handled in slices.
    fetched: VecDeque<(JobId, Option<Arc<str>>)>,
    prefetches: Prefetches,
    prestaged: Prestaged,

    // Quotas.
    /// The requests that were told that their tenant's limits hold them back.
    held_back: BTreeSet<JobId>,
    /// Whether any request may have been told that its tenant's limits hold it back.
    has_reported_limits: bool,
    /// The requests that lacked only a larger share of the quota in the last scheduling pass.
    awaiting_share: BTreeSet<AttemptKey>,
    /// The requests that were told that they exceed what is left of their tenant's quota.
    over_quota: BTreeSet<(String, JobId)>,
    /// The amounts that limited tenants could take in the last pass.
    room: crate::quotas::Room,
    /// When the tenants' usage was last saved.
    usage_at: Instant,
    turns: turns::Turns,
    /// The operator's caps on tenants.
    caps: starling_model::report::caps::TenantCaps,

    // Queue positions.
    /// When queue positions were last computed, and the scheduler's change count then.
    positions_computed: Option<(Instant, u64)>,
    /// The jobs that have a computed position.
    placed: Vec<JobId>,
    /// When the attempts that a new request would preempt were last counted.
    victims_counted_at: Option<Instant>,
    /// The request that was last told that it is first in line.
    told_first: Option<AttemptKey>,
    /// The cost of emptying nodes for the first multi-node job in the queue, as last sent to its coordinator.
    told_cost: Option<(AttemptKey, Span)>,

    // Offers, and other capacity that is held or sought for waiting jobs.
    offers: BTreeMap<JobId, HeldOffer>,
    /// Whether offers were taken back, so that another scheduling pass is due.
    released: bool,
    bundles: Bundles,
    allocations: Allocations,
    dependents: Dependents,
    moves: Moves,
    pub rentals: Rentals,
    /// The jobs for which this cluster last reported keeping nodes free.
    kept: Vec<AttemptKey>,
    /// Whether the view has changed since the scheduler was last told for which jobs other clusters keep nodes free.
    pub elsewhere_due: bool,

    // Attempts.
    attempts: BTreeMap<AttemptKey, Attempt>,
    /// The running attempts whose jobs have a longer time limit than they do.
    owed_limits: BTreeMap<AttemptKey, attempts::time_limits::OwedLimit>,
    /// The jobs whose records are being read.
    reading: BTreeSet<JobId>,
    /// The attempts that are moving to a new lease, while others wait for them to finish.
    rebind_batch: BTreeSet<AttemptKey>,
    /// Whether the backend has said which attempts run. Until then, all of them seem to be starting.
    has_adopted: bool,
    /// Running attempts that this disk has no row for. Until they stop, the free capacity is unknown and their records
    /// are left alone.
    strays: BTreeSet<AttemptKey>,
    /// Attempts without a row whose end the backend has reported.
    ended_unknown: ClosedAttempts,
    /// Recently closed attempts, which a late read must not start again.
    done: ClosedAttempts,
    failures: Failures,
    queuing: queuing::QueuingAttempts,

    // The cluster's condition, and the report of it to other peers.
    node_disks: Vec<starling_protocol::disks::NodeDisk>,
    /// The time at which a drain also stops the replicas of services. It is set while the cluster drains.
    handover_until: Option<Instant>,
    /// The reason why the backend's scheduler accepts no new jobs.
    pub(crate) closed_below: Option<String>,
    /// Other users' demand in the backend's own queue.
    waiting_below: starling_protocol::api::Waiting,
    /// The capacity that was free when this peer started. It caps the report until the backend has listed the nodes.
    free_at_start: Option<starling_model::QueueReport>,
    /// Whether the report has changed since it was published.
    pub report_dirty: bool,
    /// When the report was last published.
    reported: Option<Instant>,
    /// The time and the free GPUs of the last urgent broadcast.
    last_broadcast: Option<(Instant, BTreeMap<String, u32>)>,
}

/// The key of the row with the tenants' usage.
const USAGE_KEY: &[u8] = b"usage";
/// The usage is saved this often.
const USAGE_EVERY: Span = Span::secs(60);
/// Only this many of the heaviest users are saved.
const USAGE_MAX: usize = 1_024;

/// The tenants' usage as it was saved.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Usage {
    /// Wall-clock milliseconds.
    at: u64,
    used: Vec<(String, f64)>,
}

impl Executor {
    /// Rebuilds the executor from its rows on disk after a restart.
    pub fn recover(
        cfg: &CoreConfig,
        rows: &BTreeMap<Vec<u8>, Vec<u8>>,
        meta: &BTreeMap<Vec<u8>, Vec<u8>>,
        Now { mono: now, wall }: Now,
    ) -> Result<Self, ValueError> {
        let sched = Scheduler::new(&cfg.nodes, cfg.schedule.clone());
        let mut exec = Executor { sched, report_dirty: true, usage_at: now, ..Executor::default() };
        exec.allocations =
            Allocations::recover(meta, now).map_err(|e| ValueError::Malformed(e.to_string()))?;
        // Usage is only advisory, so an unreadable row is ignored. The wall clock may have jumped back.
        let usage = meta.get(USAGE_KEY).and_then(|row| serde_json::from_slice::<Usage>(row).ok());
        let Usage { at, used } = usage.unwrap_or_default();
        let halves = Span::millis(wall.0.saturating_sub(at)).as_secs_f64()
            / cfg.schedule.half_life.as_secs_f64().max(1.0);
        for (tenant, used) in used.iter().take(USAGE_MAX) {
            exec.sched.restore_usage(tenant, used * (-halves).exp2(), now);
        }
        let mut located = Vec::new();
        for bytes in rows.values() {
            let mut row: Row =
                serde_json::from_slice(bytes).map_err(|e| ValueError::Malformed(e.to_string()))?;
            let request = exec.request_of(&row.spec, &row.birth, now);
            let is_found =
                attempts::nodes::locate(exec.sched.books(), &mut row.shares, &row.node_names, &request.need);
            located.push((is_found, row, request));
        }
        // Attempts whose nodes are gone come last, so that they are assigned only capacity that the others do not hold.
        located.sort_by_key(|(is_found, ..)| !is_found);
        for (is_found, mut row, request) in located {
            let key = AttemptKey { job: row.birth.id(), epoch: row.epoch };
            if row.closed.is_none() {
                if !is_found {
                    attempts::nodes::adopt(exec.sched.books(), &mut row.shares, &request.need);
                }
                exec.book(key, request, &row, now);
            }
            exec.attempts.insert(key, Attempt::new(row, Now::default()));
        }
        Ok(exec)
    }

    /// Tells the scheduler what an attempt holds.
    fn book(&mut self, key: AttemptKey, request: Request, row: &Row, now: Instant) {
        self.sched.start(key, request, row.shares.clone(), now);
        if row.spec.requirements.replica.is_some() {
            self.sched.runs_until_stopped(&key);
        }
    }

    /// What an attempt of this job asks of the scheduler.
    fn request_of(&self, spec: &JobSpec, birth: &Birth, now: Instant) -> Request {
        Request {
            tenant: birth.tenant.clone(),
            priority: spec.priority,
            ranks: spec.nodes,
            need: starling_scheduler::books::in_blocks(
                self.need_of(&spec.resources, spec.requirements.gpu_share, spec.is_sync_gang()),
                racks::block_of(spec),
            ),
            max_runtime: spec.max_runtime,
            preemptible: spec.may_be_preempted(),
            token: false,
            earmark: false,
            lean: false,
            since: i64::try_from(now.0).unwrap_or(i64::MAX),
        }
    }

    /// The usage row, if it is due to be saved and is not empty.
    fn usage_row(&mut self, now: Instant, wall: WallTime) -> Option<Vec<u8>> {
        if now.since(self.usage_at) < USAGE_EVERY {
            return None;
        }
        self.usage_at = now;
        let mut used = self.sched.accounts().top(now, USAGE_MAX);
        used.retain(|(_, used)| *used >= 1e-3);
        if used.is_empty() {
            return None;
        }
        serde_json::to_vec(&Usage { at: wall.0, used }).ok()
    }

    /// The queue and the allocation table.
    pub fn scheduler(&self) -> &Scheduler<AttemptKey> {
        &self.sched
    }

    pub fn scheduler_mut(&mut self) -> &mut Scheduler<AttemptKey> {
        &mut self.sched
    }
}

#[cfg(test)]
mod tests;
