//! The table of queued allocations, and its rows on disk. A queued allocation is a batch job that waits in the
//! cluster's own scheduler, such as Slurm, on behalf of a job. `native_queue` has the decisions.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, Instant, JobId, Span, WallTime};
use starling_model::JobRecord;
use starling_model::files::CheckpointId;
use starling_model::files::staging::{Part, PartKind, PartState};
use starling_model::record::Birth;
use starling_model::record::attempts::clearance::Finality;
use starling_protocol::allocation::NativeQueue;
use starling_protocol::api::{AttemptKey, ClusterState};

use super::clearance::ClearanceProgress;
use super::contention::Contention;
use super::slots::TenantMix;
use crate::executor::Context;

/// A cluster that seems to have room gets this long to start an allocation. Until then, the room is kept for it.
pub(crate) const PROMPT_START: Span = Span::secs(15);
/// Room is kept for one allocation at most this often, so that one which never starts holds up no other job.
const HOLD_EVERY: Span = Span::secs(120);
/// The time before a job queues here again. It grows fourfold with each further refusal.
const REST: Span = Span::secs(30);
const REST_MAX: Span = Span::secs(3_600);
const ROW_PREFIX: &str = "allocation/";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The job's coordinator is asked for a permit to submit the allocation.
    Asking,
    /// The job's record is being read, for its spec.
    Permitted,
    /// The backend has submitted the allocation.
    Queued,
    /// The allocation has its nodes, which are offered to the coordinator.
    Started,
    /// The backend was told to stop the allocation.
    Withdrawing,
    /// Somebody has cancelled the allocation in the cluster's own scheduler, which may have to cancel its job.
    Cancelled,
    /// The allocation has ended, and its key is not free yet.
    Erasing,
    /// Nothing is left of the allocation, and the job does not queue here again at once.
    Resting,
}

impl Stage {
    /// Whether the allocation is still wanted.
    pub fn is_open(self) -> bool {
        matches!(self, Self::Asking | Self::Permitted) || self.is_submitted()
    }
    pub fn is_submitted(self) -> bool {
        matches!(self, Self::Queued | Self::Started)
    }
    pub fn is_closing(self) -> bool {
        matches!(self, Self::Withdrawing | Self::Cancelled | Self::Erasing)
    }
}

/// An allocation's row, which is on disk from before the backend hears of it until it is admitted or erased.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AllocationRow {
    pub birth: Birth,
    pub epoch: Epoch,
    /// The checkpoint that was staged for the allocation. Only older releases read this.
    pub checkpoint: Option<CheckpointId>,
    /// Whether the job's record may have a clearance, which lets the allocation start without asking this peer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cleared: bool,
    /// What the jobs that wait for this one can tell from the allocation's end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub finality: Option<Finality>,
    /// The time until which the cluster's own scheduler was told to hold the allocation back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub begin: Option<WallTime>,
    /// What the allocation counts against its tenant's caps, if there were any when it was made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counted: Option<CountedGpus>,
}

/// The GPUs that an allocation may get.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CountedGpus {
    /// Thousandths of a GPU.
    pub milli: u64,
    pub models: Vec<String>,
}

impl AllocationRow {
    pub fn new(birth: Birth, epoch: Epoch) -> Self {
        Self { birth, epoch, checkpoint: None, is_cleared: false, finality: None, begin: None, counted: None }
    }
}

pub(crate) fn row_key(key: AttemptKey) -> Vec<u8> {
    format!("{ROW_PREFIX}{key}").into_bytes()
}

#[derive(Debug)]
pub(crate) struct Allocation {
    pub row: AllocationRow,
    pub stage: Stage,
    pub since: Instant,
    /// When the job last had a placement request here.
    pub requested_at: Instant,
    /// When the record is next read.
    pub read_at: Instant,
    /// When room was last kept for the allocation.
    pub held_at: Option<Instant>,
    /// The backend's last report of the allocation's wait or failure.
    pub wait: Part,
    /// Whether no other cluster is left for the job.
    pub is_confined: bool,
    /// Whether, after the allocation's failure, free room is offered to the job as at a cluster without a queue.
    pub falls_back: bool,
    /// Whether nobody competes for the room. The allocation then only shows that the cluster's scheduler will start the
    /// job.
    pub is_uncontended: bool,
    /// The coordinator's queue ("line") of equal jobs in which the job stood.
    pub line: Option<u64>,
    /// The size of the code and the checkpoint that were copied for the allocation.
    pub staged_bytes: u64,
    /// Whether the cluster's own scheduler refused the allocation.
    pub was_refused: bool,
    /// Whether the allocation asks only for better GPU models than its job's running attempt has.
    pub is_narrowed: bool,
    /// The running attempt of the same job whose batch job must end first.
    pub follows: Option<AttemptKey>,
    /// What the coordinator was last told.
    pub told: Option<Part>,
    pub clearing: ClearanceProgress,
}

impl Allocation {
    pub fn new(row: AllocationRow, stage: Stage, now: Instant) -> Self {
        let wait = Part::needed(PartKind::Room, "in the cluster's own queue");
        Self {
            row,
            stage,
            since: now,
            requested_at: now,
            read_at: now,
            held_at: None,
            is_confined: false,
            falls_back: false,
            is_uncontended: false,
            line: None,
            staged_bytes: 0,
            was_refused: false,
            is_narrowed: false,
            follows: None,
            wait,
            told: None,
            clearing: ClearanceProgress::default(),
        }
    }

    pub fn save(&self, cx: &mut Context, key: AttemptKey) {
        cx.write_meta(
            row_key(key),
            Some(serde_json::to_vec(&self.row).expect("a row has only plain fields")),
        );
    }

    pub fn enter(&mut self, stage: Stage, now: Instant) {
        self.stage = stage;
        self.since = now;
    }

    /// Whether the allocation was queued for another start time than its job has now.
    pub fn has_wrong_begin(&self, record: &JobRecord, now: WallTime) -> bool {
        self.stage.is_submitted() && self.row.begin.filter(|begin| now < *begin) != record.starts_later(now)
    }

    pub fn has_failed(&self) -> bool {
        self.wait.state == PartState::Fails
    }

    /// Whether the cluster's scheduler has yet to see the allocation. Its room is kept however long that takes.
    pub fn is_staging(&self) -> bool {
        self.is_uncontended && self.stage == Stage::Queued && self.wait.from.is_none()
    }

    /// Whether the cluster has left the allocation pending although there seemed to be room.
    pub fn is_stalled(&self, now: Instant) -> bool {
        self.stage == Stage::Queued
            && self.wait.from.is_some()
            && self.held_at.is_some_and(|at| now.since(at) >= PROMPT_START)
    }

    /// The allocation's status for its coordinator. A `Part` without `from` asks for a permit, and one that `Comes`
    /// says that the allocation should start at once.
    pub fn news(&self, has_room: bool, now: Instant) -> Option<Part> {
        if !self.stage.is_open() {
            return self.has_failed().then(|| self.wait.clone());
        }
        let is_prompt = has_room && (self.is_uncontended || now.since(self.since) < PROMPT_START);
        let state = if is_prompt { PartState::Comes } else { PartState::Waits };
        let from = (self.stage != Stage::Asking).then(|| self.wait.from.unwrap_or(WallTime(0)));
        Some(Part { state, from, ..self.wait.clone() })
    }
}

#[derive(Debug, Default)]
pub(crate) struct Allocations {
    /// The settings of the cluster's own queue, once a backend has said that it has one.
    pub queue: Option<NativeQueue>,
    pub all: BTreeMap<AttemptKey, Allocation>,
    /// The scripts that may queue although no other user competes for the cluster.
    pub invited: BTreeSet<JobId>,
    /// The cancelled allocations whose jobs' cancels are being written.
    pub cancelling: BTreeSet<AttemptKey>,
    pub contention: Contention,
    pub tenants: TenantMix,
    /// How often the cluster has refused each waiting job.
    pub refusals: BTreeMap<AttemptKey, u32>,
    /// The backend's last report, which says where started allocations are.
    pub cluster: Option<ClusterState>,
}

impl Allocations {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>, now: Instant) -> serde_json::Result<Self> {
        let mut all = BTreeMap::new();
        let prefix = ROW_PREFIX.as_bytes();
        for (_, bytes) in meta.range(prefix.to_vec()..).take_while(|(key, _)| key.starts_with(prefix)) {
            let row: AllocationRow = serde_json::from_slice(bytes)?;
            let key = AttemptKey { job: row.birth.id(), epoch: row.epoch };
            all.insert(key, Allocation::new(row, Stage::Queued, now));
        }
        Ok(Self { all, ..Self::default() })
    }

    pub fn is_enabled(&self) -> bool {
        self.queue.is_some_and(|queue| queue.limits.allocations > 0)
    }

    pub fn stage(&self, key: &AttemptKey) -> Option<Stage> {
        self.all.get(key).map(|allocation| allocation.stage)
    }

    pub fn open(&self) -> impl Iterator<Item = (&AttemptKey, &Allocation)> {
        self.all.iter().filter(|(_, allocation)| allocation.stage.is_open())
    }

    pub fn of(&self, job: JobId) -> impl Iterator<Item = (&AttemptKey, &Allocation)> {
        let [low, high] = [0, u64::MAX].map(|epoch| AttemptKey { job, epoch: Epoch(epoch) });
        self.all.range(low..=high)
    }

    pub fn open_of(&self, job: JobId) -> impl Iterator<Item = (&AttemptKey, &Allocation)> {
        self.of(job).filter(|(_, allocation)| allocation.stage.is_open())
    }

    /// Lets the jobs whose back-off ("rest") is over queue again.
    pub fn end_rests(&mut self, now: Instant, is_requested: impl Fn(&JobId) -> bool) {
        let Self { all, refusals, .. } = self;
        refusals.retain(|key, _| is_requested(&key.job));
        // The rest grows with the number of refused jobs, so that a parameter sweep does not flood the site with
        // retries.
        let least = REST.scale(refusals.len() as u64, 2);
        let rest = |key: &AttemptKey| {
            refusals.get(key).map_or(REST, |n| REST.scale(4_u64.pow(*n.min(&8)), 4).max(least).min(REST_MAX))
        };
        all.retain(|key, a| a.stage != Stage::Resting || now.since(a.since) < rest(key));
    }

    /// The lines whose jobs cannot use the room that seems free, for example because it is in another partition.
    pub fn stalled_lines(&self, now: Instant) -> BTreeSet<u64> {
        self.all.values().filter(|a| a.is_stalled(now)).filter_map(|a| a.line).collect()
    }

    /// Whether a scheduling pass may set capacity aside for this request.
    pub fn may_hold(&self, key: &AttemptKey, now: Instant) -> bool {
        self.all.get(key).is_none_or(|allocation| match allocation.stage {
            Stage::Asking => true,
            // A placement would cost the job its places at other clusters.
            Stage::Resting => !allocation.has_failed() || allocation.is_confined || allocation.falls_back,
            Stage::Permitted | Stage::Queued => {
                allocation.held_at.is_none_or(|at| now.since(at) >= HOLD_EVERY)
            }
            Stage::Started | Stage::Withdrawing | Stage::Cancelled | Stage::Erasing => false,
        })
    }

    /// Whether capacity must not be offered for this request before its allocation has started.
    pub fn is_pending(&self, key: &AttemptKey) -> bool {
        self.stage(key).is_some_and(|stage| stage.is_open() && stage != Stage::Started)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counted_gpus_keep_their_format() {
        let text = r#"{"milli":2000,"models":["H100-80G"]}"#;
        let counted: CountedGpus = serde_json::from_str(text).expect("it is read");
        assert_eq!(serde_json::to_string(&counted).expect("it is written"), text);
    }
}
