//! The executor's state, and its recovery from disk after a restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_base::{Instant, JobId, Span, WallTime};
use starling_model::record::Birth;
use starling_model::spec::JobSpec;
use starling_protocol::api::{AttemptKey, CoreConfig, Now};
use starling_scheduler::schedule::{Request, Scheduler};

use super::attempt::{Attempt, Done, Phase, Row};
use super::claims::{Granted, Waiting};
use super::{lines, prefetch};
use crate::register::acceptor::ValueError;

/// All that this cluster holds. What waits and what holds capacity, grants and attempts, is also in the scheduler.
pub(crate) struct Executor {
    pub(super) sched: Scheduler<AttemptKey>,
    pub(super) attempts: BTreeMap<AttemptKey, Attempt>,
    pub(super) claims: BTreeMap<JobId, Waiting>,
    /// When each claim was repeated last, the oldest first.
    pub(super) heard: BTreeSet<(Instant, JobId)>,
    /// When each came first.
    pub(super) arrived: BTreeSet<(Instant, JobId)>,
    /// The claims that wait for datasets or an image.
    pub(super) blocked: BTreeSet<JobId>,
    /// The claims that were told that their tenant's limits hold them back.
    pub(super) held_back: BTreeSet<JobId>,
    /// The number of claims of each tenant.
    pub(super) tenants: BTreeMap<String, usize>,
    pub(super) lines: lines::Lines,
    pub(super) bundles: super::bundles::Bundles,
    /// Blocked claims whose transfer has ended, with the reason if it failed. They are worked off in slices.
    pub(super) fetched: VecDeque<(JobId, Option<Arc<str>>)>,
    pub(super) grants: BTreeMap<JobId, Granted>,
    pub(super) prefetches: prefetch::Prefetches,
    /// While the cluster drains: when the replicas of services are stopped too.
    pub(super) handover_until: Option<Instant>,
    /// Some of them were taken back: others may start.
    pub(super) released: bool,
    pub(super) looking: BTreeSet<JobId>,
    /// They run and this peer's disk knows nothing of them (it is a new one): until they have been stopped,
    /// nobody knows what is free here, and their epochs are not to be answered for.
    pub(super) strays: BTreeSet<AttemptKey>,
    /// Without a row here, and the backend has said that they have ended.
    pub(super) ended_unknown: Done,
    /// Closed lately, so that a late read cannot start one again within this run.
    pub(super) done: Done,
    /// The scheduler below takes nothing new; why.
    pub(crate) closed_below: Option<String>,
    pub report_dirty: bool,
    /// A view came since the queue was told what others hold for whom;
    pub elsewhere_due: bool,
    /// and for whom this cluster told last that it holds nodes.
    pub(super) kept: Vec<AttemptKey>,
    pub(super) reported: Option<Instant>,
    /// The thousandths of a GPU that all claims ask for.
    pub(super) queued_gpus: u64,
    /// What others wait for in the queue of the scheduler below.
    pub(super) waiting_below: starling_protocol::api::Waiting,
    pub(super) flashed: Option<(Instant, BTreeMap<String, u32>)>,
    /// When places and estimates were made, and of which state of the queue.
    pub(super) places_of: Option<(Instant, u64)>,
    /// Who was told last that it is first in line.
    pub(super) told_first: Option<AttemptKey>,
    /// Of whom they are.
    pub(super) placed: Vec<JobId>,
    pub(super) priced_at: Option<Instant>,
    /// Some claim may have been told that its tenant's limits hold it back.
    pub(super) limits_said: bool,
    /// When the tenants' usage was put on disk.
    usage_at: Instant,
}

/// Under which the tenants' usage is kept.
pub(super) const USAGE_KEY: &[u8] = b"usage";
/// It is put on disk this often,
const USAGE_EVERY: Span = Span::secs(60);
/// of so many tenants, those who used most.
const USAGE_MAX: usize = 1_024;

/// The tenants' usage as it was saved.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Usage {
    /// By the clock for people, milliseconds.
    at: u64,
    used: Vec<(String, f64)>,
}

impl Executor {
    pub fn recover(
        cfg: &CoreConfig,
        rows: &BTreeMap<Vec<u8>, Vec<u8>>,
        meta: &BTreeMap<Vec<u8>, Vec<u8>>,
        Now { mono: now, wall }: Now,
    ) -> Result<Self, ValueError> {
        let mut exec = Executor {
            sched: Scheduler::new(&cfg.nodes, cfg.schedule.clone()),
            attempts: BTreeMap::new(),
            claims: BTreeMap::new(),
            heard: BTreeSet::new(),
            arrived: BTreeSet::new(),
            blocked: BTreeSet::new(),
            held_back: BTreeSet::new(),
            tenants: BTreeMap::new(),
            lines: Default::default(),
            bundles: Default::default(),
            fetched: VecDeque::new(),
            grants: BTreeMap::new(),
            prefetches: Default::default(),
            handover_until: None,
            released: false,
            looking: BTreeSet::new(),
            strays: BTreeSet::new(),
            ended_unknown: Done::default(),
            done: Done::default(),
            report_dirty: true,
            elsewhere_due: false,
            kept: Vec::new(),
            reported: None,
            queued_gpus: 0,
            waiting_below: starling_protocol::api::Waiting::default(),
            flashed: None,
            places_of: None,
            told_first: None,
            closed_below: None,
            placed: Vec::new(),
            priced_at: None,
            limits_said: false,
            usage_at: now,
        };
        // Soft: an unreadable row is as good as none. The clock for people may have jumped back.
        let usage = meta.get(USAGE_KEY).and_then(|row| serde_json::from_slice::<Usage>(row).ok());
        let Usage { at, used } = usage.unwrap_or_default();
        let halves = Span::millis(wall.0.saturating_sub(at)).as_secs_f64()
            / cfg.schedule.half_life.as_secs_f64().max(1.0);
        for (tenant, used) in used.iter().take(USAGE_MAX) {
            exec.sched.restore_usage(tenant, used * (-halves).exp2(), now);
        }
        for bytes in rows.values() {
            let row: Row = serde_json::from_slice(bytes).map_err(|e| ValueError::Malformed(e.to_string()))?;
            let key = AttemptKey { job: row.birth.id(), epoch: row.epoch };
            let phase = if row.closed.is_some() { Phase::Closed } else { Phase::Starting };
            if phase != Phase::Closed {
                let request = exec.request_of(&row.spec, &row.birth, now);
                exec.sched.start(key, request, row.shares.clone(), now);
            }
            let attempt = Attempt {
                row,
                phase,
                admitted: Instant(0),
                started_at: None,
                recorded: false,
                rebinding: false,
                busy: false,
                handed: None,
                telling: WallTime(0),
                staging: None,
                note: None,
                nodes: None,
                unreachable: None,
            };
            exec.attempts.insert(key, attempt);
        }
        Ok(exec)
    }

    /// What an attempt of this job asks of the scheduler.
    pub(super) fn request_of(&self, spec: &JobSpec, birth: &Birth, now: Instant) -> Request {
        Request {
            tenant: birth.tenant.clone(),
            priority: spec.priority,
            ranks: spec.nodes,
            need: self.need_of(&spec.resources, spec.requirements.gpu_share, spec.is_sync_gang()),
            max_runtime: spec.max_runtime,
            preemptible: spec.may_be_preempted(),
            token: false,
            earmark: false,
            lean: false,
            since: i64::try_from(now.0).unwrap_or(i64::MAX),
        }
    }

    /// What the tenants used, once a minute where somebody used something: to be put on disk.
    pub(super) fn usage_row(&mut self, now: Instant, wall: WallTime) -> Option<Vec<u8>> {
        if now.since(self.usage_at) < USAGE_EVERY {
            return None;
        }
        self.usage_at = now;
        let mut used = self.sched.accounts().top(now, USAGE_MAX);
        used.retain(|(_, used)| *used >= 1e-3);
        (!used.is_empty()).then(|| serde_json::to_vec(&Usage { at: wall.0, used }).ok()).flatten()
    }

    /// Queue and books.
    pub fn scheduler(&self) -> &Scheduler<AttemptKey> {
        &self.sched
    }

    pub fn scheduler_mut(&mut self) -> &mut Scheduler<AttemptKey> {
        &mut self.sched
    }
}
