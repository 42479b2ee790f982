//! The settings of a job that [`JobSpec`] has no field for.
//!
//! Programs build a `JobSpec` with a struct literal, so it cannot grow. Later settings are stored in one reserved entry
//! of its `env`, and so reach every place that a spec reaches. See docs/development/decisions/26-growing-released-types.md.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, JobId, Span, WallTime};

use super::birth::Birth;
use super::connect::JobPort;
use super::group_program::GroupProgram;
use super::reserved;
use crate::JobSpec;
use crate::spec::options;
use crate::spec::start_after::StartAfter;

/// The time between periodic snapshots of a job that states none.
pub const SNAPSHOT_EVERY: Span = Span::secs(300);
/// The most folders that `checkpoint` may name.
pub const CHECKPOINT_PATHS_MAX: usize = 16;

/// Further settings of a job. Start from [`JobSpec::options`] or the default, and assign to the fields.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct JobOptions {
    /// The folders that are kept and restored in place, relative to the working folder. None lies in another.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub checkpoint_paths: Vec<String>,
    /// Patterns for the names of a checkpoint's files that only one node needs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub checkpoint_shards: Vec<String>,
    /// An attempt that reaches its time limit is followed by another, if it stored a checkpoint.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub continue_at_limit: bool,
    /// The job queues for its next attempt while it runs, and changes over when that gets room.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keep_queuing: bool,
    /// With `keep_queuing`, the least run before a changeover, and the shortest allocation that Slurm may give.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shortest_run: Option<Span>,
    /// An attempt is restarted when it has written no log line or checkpoint for this long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stall_timeout: Option<Span>,
    /// The job has the usual home folder although it has mounts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub keeps_home: bool,
    /// The stop signal goes to every process, including a program's workers.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub warn_all: bool,
    /// The job's own value for `LOCAL_RANK`. An empty one unsets the variable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_rank: Option<String>,
    /// The job's `data` names other jobs' outputs.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub reads_outputs: bool,
    /// What the entries of `data` that name a checkpoint or an array stand for, by entry. Peers fill this in.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[doc(hidden)]
    pub inputs: BTreeMap<String, super::job_input::JobInput>,
    /// The job waits for one with options, whose record an older peer could not read.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub after_options: bool,
    /// The ended job that this one continues, or the job that it was forked from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resumes: Option<Resumed>,
    /// The job that this one runs again from the beginning.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub reruns: Option<Rerun>,
    /// For an array in `after`: how many of its unsuccessful jobs have successors, which are awaited in their place.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    #[doc(hidden)]
    pub replaced_jobs: BTreeMap<JobId, u32>,
    /// The job waits for a fork or a rerun, whose record an older peer could not read.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[doc(hidden)]
    pub after_fork: bool,
    /// The job is cancelled when all of its GPUs have been idle for this long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_when_idle: Option<Span>,
    /// The ports of other jobs, by the variables that hold their local addresses.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub connect: BTreeMap<String, JobPort>,
    /// The groups that have their own command, image or variables, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub groups: BTreeMap<String, GroupProgram>,
    /// The `account`, `qos` and `partition` that a Slurm cluster is asked for.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub slurm: BTreeMap<String, String>,
    /// The rank whose success ends the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_rank: Option<u32>,
    /// The group whose success ends the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leader_group: Option<String>,
    /// All nodes must be in one rack, or under one switch.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub within_rack: bool,
    /// Each block of this many consecutive ranks must be in one rack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub block: Option<u32>,
    /// When the submitter is told what became of the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notify: Option<options::Notify>,
    /// The job does not start before this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_after: Option<StartAfter>,
    /// Each job of this array waits for the job with the same index in these arrays.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub after_each: Vec<crate::spec::birth::Birth>,
    /// The job waits for one that has `start_after` or `after_each`, whose record an older peer could not read.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub after_later_start: bool,
    /// The parameters of all jobs of this array.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub sweep: Option<super::sweep::Sweep>,
    /// The values that this trial of a sweep has, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// The job waits for a sweep or a trial, whose record an older peer could not read.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub after_sweep: bool,
}

impl JobOptions {
    /// Reads options as a spec stores them.
    pub fn decode(text: &str) -> Option<Self> {
        reserved::OPTIONS.decode(text)
    }
}

impl JobSpec {
    /// The job's further settings. If they cannot be decoded, no peer accepts the job and no supervisor starts it.
    pub fn options(&self) -> JobOptions {
        reserved::OPTIONS.get(&self.env).unwrap_or_default()
    }

    /// Replaces the job's further settings. The defaults leave no trace, so that older peers can run the job.
    pub fn set_options(&mut self, options: &JobOptions) {
        if *options == JobOptions::default() {
            reserved::OPTIONS.remove(&mut self.env);
        } else {
            reserved::OPTIONS.set(&mut self.env, options);
        }
    }

    /// The time between checkpoints: what the job states, or the default if the mesh keeps them.
    pub fn snapshot_every(&self) -> Option<Span> {
        self.checkpoint.as_ref()?.every.or(self.checkpointing().map(|_| SNAPSHOT_EVERY))
    }
}

/// The job that a new one continues.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Resumed {
    /// The old job's immutable header, which proves its id and names its first replicas.
    pub birth: Birth,
    /// The tenants of the jobs whose outputs the old job read, which may expire before the new job. The accepting peer
    /// fills them in.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub source_tenants: BTreeMap<JobId, String>,
    /// The old job had no checkpoint. Until the new job has one, each attempt starts with the outputs so far in its
    /// folder.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_outputs: bool,
    /// The new job is a fork: it starts from one checkpoint, and does not stand for the old job, which may run on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[doc(hidden)]
    pub fork: Option<ForkPoint>,
}

/// Where a fork branches off from its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForkPoint {
    /// The parent's attempt that wrote the checkpoint.
    pub epoch: Epoch,
    /// The checkpoint's number within that attempt.
    pub sequence: u64,
    /// When the checkpoint was taken, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken_at: Option<WallTime>,
}

/// The job that a new one runs again from the beginning.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rerun {
    /// The old job.
    pub job: JobId,
    /// The new job stands for the old one, which did not succeed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces: bool,
    /// The jobs in `after` whose records hold the other jobs' files that this one reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inputs_from: Vec<JobId>,
    /// As [`Resumed::source_tenants`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub source_tenants: BTreeMap<JobId, String>,
}

/// When a submitter is told. Both include a hold that nobody asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Notify {
    /// Only if the job fails, has an incomplete result, or is cancelled by anybody but its submitter.
    Fail,
    /// At any end.
    End,
}
