//! Branches a job: the fork starts from one of its checkpoints, and the job itself is left as it is.
//!
//! A fork is a resumed job with a [`ForkPoint`]. It does not wait for its parent's end, and the parent's record only
//! lists it.

use serde::{Deserialize, Serialize};
use starling_base::JobId;

use super::dependency::DependencyStatus;
use super::extension::{Amendment, RecordPart};
use crate::files::{CheckpointId, Role, StoredTree};
use crate::spec::limits;
use crate::spec::options::ForkPoint;
use crate::{JobRecord, JobSpec};

/// How many forks a record lists, because a running job needs the room in it. A job may have more.
pub const LISTED_MAX: usize = 32;
const NAME_SUFFIX: &str = "-fork";

/// The newest forks of a job, the oldest of them first.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Forks(Vec<JobId>);

impl RecordPart for Forks {
    const KEY: &'static str = "forks";
}

impl ForkPoint {
    /// The parent's name for the checkpoint.
    pub fn checkpoint(self) -> CheckpointId {
        CheckpointId { epoch: self.epoch, sequence: self.sequence }
    }
}

/// The newest [`LISTED_MAX`] forks of a job, the oldest of them first.
pub fn forks(job: &JobRecord) -> Vec<JobId> {
    job.part::<Forks>().0
}

pub(super) fn note_fork(parent: &mut JobRecord, fork: JobId) {
    let mut listed = forks(parent);
    if listed.contains(&fork) {
        return;
    }
    if listed.len() >= LISTED_MAX {
        listed.remove(0);
    }
    listed.push(fork);
    parent.set_part(&Forks(listed));
}

/// The parent of a fork, and where the fork branches off.
pub fn parent_of(spec: &JobSpec) -> Option<(JobId, ForkPoint)> {
    let resumed = spec.options().resumes?;
    Some((resumed.birth.id(), resumed.fork?))
}

/// What a job that continues another, or was forked from it, writes into that job's record.
pub fn link(job: &JobRecord) -> Amendment {
    match parent_of(&job.spec) {
        Some(_) => Amendment::Forked(job.id()),
        None => Amendment::ResumedAs(job.id()),
    }
}

/// Whether some cluster is known to have the checkpoint.
pub fn is_stored(checkpoint: &StoredTree) -> bool {
    checkpoint.copies.iter().any(|copy| copy.confirmed)
}

/// The spec of a fork from the checkpoint with this name, or else from the newest, or why there can be none.
pub fn spec_to_fork(parent: &JobRecord, name: Option<&str>) -> Result<JobSpec, String> {
    parent.require_single()?;
    let id = parent.id().short();
    if parent.spec.checkpointing().is_none() {
        return Err(format!(
            "Starling stores no checkpoints of job {id}, so it cannot be forked; that needs `--checkpoint FOLDER`"
        ));
    }
    let stored = || parent.files.checkpoints().rev().filter(|(_, tree)| is_stored(tree));
    let found = match name {
        Some(name) => stored().find(|(checkpoint, _)| checkpoint.to_string() == name),
        None => parent.trusted_checkpoints().find(|(_, tree)| is_stored(tree)).or_else(|| stored().next()),
    };
    let Some((checkpoint, tree)) = found else {
        let names: Vec<String> = stored().map(|(checkpoint, _)| checkpoint.to_string()).collect();
        if names.is_empty() {
            return Err(format!("job {id} has no stored checkpoint to fork from"));
        }
        let name = name.unwrap_or_default();
        return Err(format!("job {id} has no checkpoint {name:.40}; it keeps {}", names.join(", ")));
    };
    let CheckpointId { epoch, sequence } = checkpoint;
    let point = ForkPoint { epoch, sequence, taken_at: tree.taken.map(|taken| taken.at) };
    let mut spec = parent.continuing_spec(false, Some(point));
    // A name means the newest job that has it, and must go on meaning the parent.
    spec.name = parent.spec.name.chars().take(limits::NAME_BYTES_MAX - NAME_SUFFIX.len()).collect();
    spec.name += NAME_SUFFIX;
    Ok(spec)
}

/// Whether a fork can take its checkpoint from the parent, which need not have ended.
pub(super) fn status(point: ForkPoint, parent: &JobRecord) -> DependencyStatus {
    if parent.files.tree(Role::Checkpoint(point.checkpoint())).is_some() {
        return DependencyStatus::Met;
    }
    let id = parent.id().short();
    DependencyStatus::Unmet(format!(
        "never started: job {id} no longer keeps its checkpoint {}",
        point.checkpoint()
    ))
}
