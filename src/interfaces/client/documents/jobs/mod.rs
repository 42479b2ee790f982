//! The documents about jobs. This file has a job with its attempts and parts, and the answers to simple requests.

mod causes;
mod checkpoint_advice;
mod details;
mod edit;
mod names;
mod outputs;
mod queuing;
mod repair;
mod submit;
mod why;

pub use causes::{AttemptCause, WhyDetails};
pub use details::{JobDetails, JobDetailsList, JobRemoval, ResultState, ResumeRequest, WaitDetails, usd};
pub use edit::{EditRequest, EditedJob};
pub use names::ResolvedDetails;
pub use outputs::lost_outputs_remedy;
pub use repair::{RepairDocument, RepairRefusal, RepairedJob};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{Epoch, JobId, PeerName, WallTime};
use starling_model::files::staging::Staging;
use starling_model::record::attempts::disturbance::Disturbance;
use starling_model::resources::gpu_share;
use starling_model::resources::gpu_share::GpuShare;
use starling_model::spec::after::After;
use starling_model::spec::grace;
use starling_model::{JobRecord, JobSpec, JobState, Outcome};
use starling_protocol::api::ListedJob;
pub use submit::*;
pub use why::*;

use super::{FilesDocument, ReservationDocument, ReservePartDocument};

/// One execution of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AttemptDocument {
    /// The attempt number, which is also its fencing token.
    pub epoch: u64,
    /// The cluster that the attempt was placed on.
    pub cluster: PeerName,
    /// When the attempt was placed.
    pub placed_at_ms: u64,
    /// When its program started.
    pub started_at_ms: Option<u64>,
    /// When the attempt ended.
    pub ended_at_ms: Option<u64>,
    /// How the attempt ended; null while it runs.
    pub outcome: Option<Outcome>,
    /// The cluster's remark on the outcome, such as that the job ran out of memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// The nodes that the attempt ran on, as the cluster's scheduler names them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<String>,
    /// True if the attempt was lost or stopped and the job has no checkpoint to resume from.
    #[serde(default)]
    pub work_lost: bool,
}

/// A published checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CheckpointDocument {
    /// The attempt that published the checkpoint.
    pub epoch: u64,
    /// Where the checkpoint is stored.
    pub uri: String,
}

/// An array's progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ArrayDocument {
    /// The indices, written as in a job file.
    pub indices: String,
    /// The total number of jobs.
    pub size: u32,
    /// The most jobs that may be unfinished at the same time.
    pub at_once: u32,
    /// The number of jobs that have been created and have not ended.
    pub under_way: u32,
    /// The number of jobs that succeeded.
    pub succeeded: u32,
    /// The number of jobs that failed.
    pub failed: u32,
    /// The number of jobs that were cancelled.
    pub cancelled: u32,
}

/// The array that a job belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ArrayOfDocument {
    /// The array's id.
    pub id: JobId,
    /// The job's index in the array.
    pub index: u32,
}

/// One task group of a multi-cluster job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobGroupDocument {
    /// The group's name.
    pub name: String,
    /// The id of the group's own job record.
    pub id: JobId,
    /// The number of nodes.
    pub nodes: u32,
    /// The number of GPUs on all nodes together.
    pub gpus: u64,
    /// The group's cluster in the latest attempt.
    pub cluster: Option<PeerName>,
    /// True once the group has been seen running.
    pub started: bool,
    /// How the group ended in the latest attempt, once that is known.
    pub outcome: Option<Outcome>,
}

impl JobGroupDocument {
    fn of(record: &JobRecord) -> Vec<Self> {
        let Some(state) = &record.groups else { return Vec::new() };
        let one = |(i, group): (u32, &starling_model::spec::Group)| {
            let placed = state.placed.get(i as usize);
            Some(Self {
                name: group.name.clone(),
                id: record.child_birth(i)?.id(),
                nodes: group.nodes,
                gpus: u64::from(group.resources.gpus) * u64::from(group.nodes),
                cluster: placed.map(|p| p.placement.cluster.clone()),
                started: placed.is_some_and(|p| p.started),
                outcome: placed.and_then(|p| p.outcome.clone()),
            })
        };
        (0u32..).zip(&record.spec.groups.list).filter_map(one).collect()
    }
}

/// A dependency on another job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AfterDocument {
    /// The job to wait for.
    pub id: JobId,
    /// How that job must end.
    pub on: String,
    /// True once that job has ended in this way.
    pub met: bool,
}

impl ArrayDocument {
    fn of(record: &JobRecord) -> Option<Self> {
        let spec = record.spec.array.as_ref()?;
        let state = record.array.as_ref()?;
        Some(Self {
            indices: spec.to_string(),
            size: spec.len(),
            at_once: spec.at_once,
            under_way: state.opened - state.done().min(state.opened),
            succeeded: state.ok,
            failed: state.failed,
            cancelled: state.cancelled,
        })
    }
}

impl AfterDocument {
    fn of(record: &JobRecord) -> Vec<Self> {
        let waits: Vec<u32> = record.waits_for().map(|(i, _)| i).collect();
        let one = |(i, after): (u32, &After)| Self {
            id: after.birth.id(),
            on: after.on.as_str().into(),
            met: !waits.contains(&i),
        };
        (0u32..).zip(&record.spec.after).map(one).collect()
    }
}

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct JobDocument {
    /// The job's id.
    pub id: JobId,
    /// The job's name.
    pub name: String,
    /// The tenant that the job is accounted to.
    pub tenant: String,
    /// The user who submitted the job. It is absent if a peer of an older version accepted it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub submitted_by: Option<String>,
    /// The priority, from 0 (lowest) to 100.
    pub priority: u8,
    /// The job's state.
    pub state: JobState,
    /// True if the state is final.
    pub done: bool,
    /// The answering peer cannot reach a majority of the record's replicas, so `state` is only the last known state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_majority: bool,
    /// One sentence that explains the state.
    pub reason: String,
    /// The number of nodes.
    pub nodes: u32,
    /// The number of GPUs on all nodes together.
    pub gpus: u64,
    /// The share of its one GPU that the job asks for, such as 0.25. It is left out for whole GPUs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpu_share: Option<GpuShare>,
    /// The acceptable GPU models; empty if any model is.
    pub gpu: Vec<String>,
    /// The cluster that the job is placed on now.
    pub cluster: Option<PeerName>,
    /// The number of the latest attempt; 0 if the job was never placed.
    pub epoch: u64,
    /// A counter that grows with every change to the job's record.
    pub version: u64,
    /// When the job was accepted.
    pub submitted_at_ms: u64,
    /// When the job reached a final state.
    pub finished_at_ms: Option<u64>,
    /// The user who cancelled the job.
    pub cancelled_by: Option<String>,
    /// The latest published checkpoint.
    pub checkpoint: Option<CheckpointDocument>,
    /// The attempts, oldest first.
    pub attempts: Vec<AttemptDocument>,
    /// The number of attempts that failed.
    pub failures: u32,
    /// The number of attempts that ended because their cluster was lost.
    pub losses: u32,
    /// The replicas: the peers that store the job's record.
    pub homes: Vec<PeerName>,
    /// The W3C trace id.
    pub trace: String,
    /// The progress, if the job is an array.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array: Option<ArrayDocument>,
    /// The array that the job belongs to, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array_of: Option<ArrayOfDocument>,
    /// The job's task groups, if it has any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<JobGroupDocument>,
    /// The parent job, if this record is a task group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_of: Option<JobId>,
    /// The time and clusters, if this record is a reservation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserve: Option<ReservePartDocument>,
    /// The job's dependencies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<AfterDocument>,
    /// The progress of fetching what the attempt needs before it starts. Lists omit it, and it is absent if the cluster
    /// does not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staging: Option<Staging>,
    /// The job's code, outputs and stored logs, if it has any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<FilesDocument>,
    /// The job's specification. Lists omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<JobSpec>,
}

impl JobDocument {
    /// The job's GPUs on all nodes together, or its share of one.
    pub fn gpu_amount(&self) -> f64 {
        gpu_share::amount(self.gpus, self.gpu_share)
    }

    /// The document of a record; lists go without the spec.
    pub fn new(record: &JobRecord, with_spec: bool) -> Self {
        Self {
            id: record.id(),
            name: record.spec.name.clone(),
            tenant: record.spec.tenant.clone(),
            submitted_by: record.spec.submitted_by.clone(),
            priority: record.spec.priority,
            state: record.state,
            done: record.state.is_final(),
            no_majority: false,
            reason: record.reason.clone(),
            nodes: record.spec.nodes,
            gpus: record.spec.gpus_total(),
            gpu_share: record.spec.requirements.gpu_share,
            gpu: record.spec.resources.gpu.clone(),
            cluster: record.placement.as_ref().map(|p| p.cluster.clone()),
            epoch: record.epoch.0,
            version: record.version,
            submitted_at_ms: record.submitted_at.0,
            finished_at_ms: record.finished_at.map(|at| at.0),
            cancelled_by: record.cancel.as_ref().map(|c| c.by.clone()),
            checkpoint: record
                .checkpoint
                .as_ref()
                .map(|c| CheckpointDocument { epoch: c.epoch.0, uri: c.uri.clone() }),
            attempts: record.attempts.iter().map(|attempt| AttemptDocument::new(record, attempt)).collect(),
            failures: record.failures,
            losses: record.losses,
            homes: record.homes().iter().map(|home| home.peer.clone()).collect(),
            trace: record.trace.to_string(),
            array: ArrayDocument::of(record),
            array_of: record.array_of.map(|of| ArrayOfDocument { id: of.parent, index: of.index }),
            groups: JobGroupDocument::of(record),
            group_of: record.group_of.as_ref().map(|of| of.parent),
            reserve: ReservePartDocument::of(record),
            after: AfterDocument::of(record),
            staging: None,
            files: FilesDocument::of(record),
            spec: with_spec.then(|| grace::unmarked((*record.spec).clone())),
        }
    }

    /// The fields that a list's filter looks at.
    pub fn listed(&self) -> ListedJob<'_> {
        ListedJob {
            id: self.id,
            submitted_at: WallTime(self.submitted_at_ms),
            name: &self.name,
            tenant: &self.tenant,
            submitted_by: self.submitted_by.as_deref(),
            state: self.state,
            cluster: self.cluster.as_ref().or(self.attempts.last().map(|attempt| &attempt.cluster)),
            reason: &self.reason,
            gpu: &self.gpu,
        }
    }

    /// The attempt of an epoch, or the newest one.
    pub fn attempt(&self, epoch: Option<Epoch>) -> Option<&AttemptDocument> {
        match epoch {
            Some(epoch) => self.attempts.iter().rev().find(|a| a.epoch == epoch.0),
            None => self.attempts.last(),
        }
    }
}

impl AttemptDocument {
    fn new(record: &JobRecord, a: &starling_model::AttemptSummary) -> Self {
        Self {
            epoch: a.epoch.0,
            cluster: a.cluster.clone(),
            placed_at_ms: a.placed_at.0,
            started_at_ms: a.started_at.map(|at| at.0),
            ended_at_ms: a.ended_at.map(|at| at.0),
            outcome: a.outcome.clone(),
            note: a.note.clone(),
            nodes: a.nodes.clone(),
            work_lost: record.lost_its_work(a),
        }
    }

    /// For how many milliseconds it has run, if it has started. Pauses are left out once it has ended.
    #[doc(hidden)]
    pub fn run_time(&self, now_ms: u64) -> Option<u64> {
        let paused = Disturbance::paused_time(self.note.as_deref()).as_millis();
        Some(self.ended_at_ms.unwrap_or(now_ms).saturating_sub(self.started_at_ms?).saturating_sub(paused))
    }

    /// What follows the words for its outcome, in brackets; empty where there is nothing to say.
    pub fn remarks(&self) -> String {
        let lost =
            self.work_lost.then_some("no checkpoint: its work is lost, unless the job saved it itself");
        let all: Vec<&str> = self.note.as_deref().into_iter().chain(lost).collect();
        if all.is_empty() { String::new() } else { format!(" ({})", all.join("; ")) }
    }
}

/// One page of jobs, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct JobList {
    /// The jobs.
    pub jobs: Vec<JobDocument>,
    /// True if more jobs match than this page holds.
    pub truncated: bool,
    /// The members that did not respond, so jobs that only they store are missing.
    pub unanswered: Vec<PeerName>,
    /// The value to pass as `before` to get the next page. It is absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// The response to `GET /v1/jobs/{id}/wait`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct WaitDocument {
    /// True if the job has ended and is not copying outputs; false if the timeout came first.
    pub done: bool,
    /// The job.
    pub job: JobDocument,
}

/// The job that an id, the start of an id, or a job name stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ResolvedDocument {
    /// The job's full id.
    pub id: JobId,
    /// The job's name, if it was found by name.
    pub name: Option<String>,
    /// The array index or group name that followed a dot. It is not checked.
    pub part: Option<String>,
}

/// The response to a cancellation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CancelDocument {
    /// The job's id.
    pub id: JobId,
    /// The job's state now: `cancelled`, its previous state while it is still stopping, or the final state that it had
    /// already reached.
    pub state: JobState,
}

/// The response to publishing a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PublishedDocument {
    /// The job's id.
    pub id: JobId,
    /// The attempt that published the checkpoint.
    pub epoch: u64,
    /// Where the checkpoint is stored.
    pub uri: String,
}

impl ReservationDocument {
    /// Converts the document of a reservation's record. Returns `None` for an ordinary job.
    pub fn of(document: JobDocument) -> Option<Self> {
        Some(Self {
            id: document.id,
            name: document.name,
            tenant: document.tenant,
            state: document.state,
            done: document.done,
            reason: document.reason,
            gpus: document.nodes,
            gpu: document.gpu,
            part: document.reserve?,
            submitted_at_ms: document.submitted_at_ms,
            finished_at_ms: document.finished_at_ms,
            homes: document.homes,
        })
    }
}
