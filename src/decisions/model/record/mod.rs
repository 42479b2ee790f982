//! A job's replicated state, and every rule that changes it.
//!
//! A [`JobRecord`] is the value of one CASPaxos register, which 1, 3 or 5 replicas (`homes`) keep. It changes only through
//! the pure functions [`JobRecord::apply`] and [`JobRecord::amend`], inside a compare-and-swap. Peers, the simulator and
//! the model checker therefore share one meaning. The rules keep these invariants:
//!
//! - Every change raises `version`.
//! - At most one attempt is placed at a time, and its number (`epoch`) is never given out twice. The number is the
//!   fencing token: a change that names a superseded attempt is refused.
//! - A final state never changes, although the job's files and retention may.
//! - A record that is `sealed` for a move to other replicas takes no change until they have installed it.
//!
//! Begin with `change.rs` and `apply.rs`. `attempts/` says what follows the end of an attempt, `leases/` what keeps one
//! alive, and `files/` lists the job's stored files. `extension.rs` leads to the rules in most other files.

mod apply;
pub mod array;
pub mod array_homes;
pub mod attempts;
mod change;
pub mod dependency;
pub mod edit;
mod explanation;
pub mod extension;
pub mod files;
pub mod fork;
pub mod group_address;
pub mod groups;
pub mod job_input;
pub mod leases;
pub mod local_volumes;
pub mod measured;
pub mod notification;
pub mod origin;
pub mod recovery;
pub mod rerun;
pub mod reserve;
pub mod restore;
pub mod resume;
pub mod retention;
pub mod stand_in;
mod start_after;
pub mod trace;

use std::collections::BTreeMap;
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{BoundedVec, Epoch, Home, JobId, KeyId, PeerName, Span, SpanId, TraceId, WallTime};

use self::array::{ArrayOf, ArrayState};
pub use self::attempts::ending::{LOSSES_MAX, NOT_STARTED_MAX, hold_after};
pub use self::attempts::summary::{ATTEMPTS_KEPT, AttemptSummary, NOTE_MAX, Outcome, Placement};
pub use self::change::{Change, Refused};
use self::files::Files;
use self::groups::{GroupOf, GroupsState};
pub use self::leases::contact::{ContactChange, ContactRecord, Renewal, contact_id};
use self::reserve::ReserveState;
use super::cause::Cause;
use super::spec::JobSpec;
pub use crate::spec::birth::Birth;
use crate::spec::birth::hash;

/// The largest size of an encoded record.
pub const RECORD_BYTES_MAX: usize = 64 * 1024;

/// Hashes an idempotency key with its tenant. A record stores only this hash.
pub fn key_id(tenant: &str, key: &str) -> KeyId {
    let h = hash(&[b"key", tenant.as_bytes(), key.as_bytes()]);
    KeyId(h[..20].try_into().expect("20 of 32"))
}

/// The phase of a job's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobState {
    /// The job waits for a cluster.
    Pending,
    /// A cluster may start the job, and has not yet reported that it did.
    Placed,
    /// An attempt runs.
    Running,
    /// The job ended with exit code 0. Final.
    Succeeded,
    /// The job failed, and has no retry left. Final.
    Failed,
    /// The job was cancelled. Final.
    Cancelled,
}

impl JobState {
    /// Whether the job has ended for good.
    pub fn is_final(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed | Self::Cancelled)
    }
    /// The state's name in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Placed => "placed",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }
}

/// A checkpoint that an attempt has written to the job's own storage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Checkpoint {
    /// The attempt that wrote the checkpoint. An older attempt cannot replace it.
    pub epoch: Epoch,
    /// The checkpoint's location.
    pub uri: String,
}

/// A request to cancel a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CancelIntent {
    /// The user who asked.
    pub by: String,
    /// The time of the request.
    pub at: WallTime,
}

/// A request to continue a job at another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct MoveIntent {
    /// The target cluster.
    pub to: PeerName,
    /// The user who asked.
    pub by: String,
    /// The time of the request.
    pub at: WallTime,
}

/// The replicated state of one job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobRecord {
    // Identity and request. The order of all fields is part of the stored format.
    /// The immutable header, from which the job's id is derived.
    pub birth: Birth,
    /// A counter that every change raises.
    pub version: u64,
    /// The job as it was submitted, with later edits.
    pub spec: Arc<JobSpec>,

    // The current attempt, and requests that affect the next one.
    /// The phase of the job's life.
    pub state: JobState,
    /// The number of the newest attempt, or 0 before the first.
    pub epoch: Epoch,
    /// The cluster and lease of that attempt, until it ends.
    pub placement: Option<Placement>,
    /// The first request to cancel the job.
    pub cancel: Option<CancelIntent>,
    /// A request to move the job, until it is placed again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<MoveIntent>,
    /// The reason why the job is not placed until somebody releases it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,

    // What earlier attempts have left.
    /// The number of consecutive attempts that were lost without a new checkpoint.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub losses_in_a_row: u32,
    /// The newest checkpoint that an attempt has published.
    pub checkpoint: Option<Checkpoint>,
    /// The latest attempts, oldest first.
    pub attempts: BoundedVec<AttemptSummary, ATTEMPTS_KEPT>,
    /// The number of attempts that failed.
    pub failures: u32,
    /// The number of attempts that were lost with their cluster.
    pub losses: u32,
    /// The back-off: how long after the last change the job may be placed again.
    pub hold: Span,

    // Times and explanations for people.
    /// The time at which the submission was accepted.
    pub submitted_at: WallTime,
    /// The time at which the state became final.
    pub finished_at: Option<WallTime>,
    /// The trace that covers the job's whole life.
    pub trace: TraceId,
    /// The submitter's span, if the submission was part of a trace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace_parent: Option<SpanId>,
    /// One sentence that explains the current state to people.
    pub reason: String,

    // Replication.
    /// The number of the replica set: 0 for the one in `birth`, and one more after each reconfiguration.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub generation: u32,
    /// The current replica set, if it is not the one in `birth`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moved_to: Option<BoundedVec<Home, 5>>,
    /// The next replica set. A record that has one is the last value of its generation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<BoundedVec<Home, 5>>,

    // Arrays, dependencies, task groups and reservations.
    /// The progress of the array, if this record stands for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array: Option<ArrayState>,
    /// The array that this job belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array_of: Option<ArrayOf>,
    /// A bit for each dependency in `spec.after` that has been met.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub after_met: u64,
    /// The placements of the job's task groups, if it has some.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups: Option<GroupsState>,
    /// The job that this record is a task group of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_of: Option<GroupOf>,
    /// The progress of the reservation, if this record stands for one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserve: Option<ReserveState>,

    // Idempotent submission.
    /// The hash of the submission's idempotency key, by which every replica finds the job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyId>,
    /// The ballot under which the key was claimed, or 0. A majority of replicas had promised to accept no job with this
    /// key under a lower ballot, before they knew of any.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub key_rank: u32,

    // Stored files, and state that was added after the first release.
    /// The job's stored code, outputs, logs and checkpoints, and who keeps copies of them.
    #[serde(default, skip_serializing_if = "Files::is_empty")]
    pub files: Files,
    /// Further top-level fields: each [`RecordPart`](extension::RecordPart), and those of later versions.
    #[serde(flatten)]
    pub ext: BTreeMap<String, serde_json::Value>,
    /// The fields of later versions that were nested in known fields.
    #[serde(skip)]
    pub later: super::later::Later,
}

/// Checks a replica set: 1 to 5 members, each of them once.
pub(super) fn home_set(homes: &[Home]) -> Option<BoundedVec<Home, 5>> {
    let distinct = homes.iter().enumerate().all(|(i, h)| homes[..i].iter().all(|other| other.peer != h.peer));
    if homes.is_empty() || !distinct {
        return None;
    }
    BoundedVec::try_from(homes.to_vec()).ok()
}

/// How the reason for a hold ends if a user wanted it. Records store it, so it must not change.
pub(crate) const ASKED_FOR_THAT: &str = Cause::Held.words();

impl JobRecord {
    /// Creates the record of a pending job that has never been placed.
    pub fn new(birth: Birth, spec: JobSpec, trace: TraceId, at: WallTime) -> Self {
        let reason = if spec.reserve.is_some() {
            "asks the clusters for it".into()
        } else if spec.hold {
            format!("held: its submitter {ASKED_FOR_THAT}")
        } else if spec.after.is_empty() {
            "waits for a cluster".into()
        } else {
            format!("waits for {} to end", starling_base::text::count(spec.after.len(), "job"))
        };
        let held = spec.hold.then(|| format!("its submitter {ASKED_FOR_THAT}"));
        Self {
            birth,
            version: 1,
            array: spec.array.as_ref().map(|_| ArrayState::default()),
            array_of: None,
            after_met: 0,
            groups: (!spec.groups.list.is_empty()).then(GroupsState::default),
            group_of: None,
            reserve: spec.reserve.as_ref().map(|_| ReserveState::default()),
            spec: Arc::new(spec),
            state: JobState::Pending,
            epoch: Epoch(0),
            placement: None,
            cancel: None,
            moving: None,
            held,
            losses_in_a_row: 0,
            checkpoint: None,
            attempts: BoundedVec::default(),
            failures: 0,
            losses: 0,
            hold: Span::ZERO,
            submitted_at: at,
            finished_at: None,
            trace,
            trace_parent: None,
            reason,
            generation: 0,
            moved_to: None,
            sealed: None,
            key: None,
            key_rank: 0,
            files: Files::default(),
            ext: BTreeMap::new(),
            later: Default::default(),
        }
    }

    /// The job's id, which is derived from `birth`.
    pub fn id(&self) -> JobId {
        self.birth.id()
    }

    /// The current replica set.
    pub fn homes(&self) -> &[Home] {
        self.moved_to.as_ref().unwrap_or(&self.birth.homes)
    }

    /// Whether the loss of a cluster affects the job: it is placed there, or lost an attempt there at or after `since`.
    pub fn touched_by(&self, cluster: &PeerName, since: WallTime) -> bool {
        self.placement.as_ref().is_some_and(|p| p.cluster == *cluster)
            || self.attempts.iter().any(|a| {
                a.cluster == *cluster
                    && a.outcome == Some(Outcome::Lost)
                    && a.ended_at.is_some_and(|at| at >= since)
            })
    }

    /// The first value of the next generation, or none if this one is not sealed.
    ///
    /// Call this only on a *chosen* value. A generation has only one chosen sealed value, so all callers get the same
    /// result.
    pub fn installed(&self) -> Option<JobRecord> {
        let homes = self.sealed.clone()?;
        // Only a forged record can have the last generation number. It stays with its replicas.
        let generation = self.generation.checked_add(1)?;
        let version = self.version.saturating_add(1);
        Some(JobRecord { generation, version, moved_to: Some(homes), sealed: None, ..self.clone() })
    }
}

#[cfg(test)]
mod tests;
