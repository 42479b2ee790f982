//! Queued allocations: attempts that wait in Slurm's or Kubernetes' own queue before any record names them.
//!
//! A backend gets one as a `Start` that [`is_queued`], and runs nothing of the user's until a second `Start` without that
//! mark. It reports the wait as a staging part of the kind `Room`, which is `There` once the allocation has its nodes.
//! See docs/development/decisions/27-queued-allocations.md.

use starling_base::{Span, WallTime};
use starling_model::config::NativeQueueConfig;

use crate::attempt::AttemptKey;
use crate::backend::StartCommand;

/// The name of the message with which a job's coordinator lets a cluster queue an attempt. Its body is the attempt's
/// key. If the allocation has failed, the message means that no other cluster is left to try. If there is no
/// allocation, it means that the job need not wait for room.
pub const PERMIT: &str = "queue-permit";
/// The ending of a backend's refusal when it could run the job, but could not hold it back until the mesh admits it.
pub const NEEDS_ROOM: &str = starling_model::cause::Cause::NeedsRoom.words();
/// The node index in an allocation that leaves the choice of node to the cluster's own scheduler.
pub const ANY_NODE: u32 = u32::MAX;
/// The released `StartCommand` cannot gain a field, so the mark is an entry of its spec's `env`.
const QUEUED_VARIABLE: &str = "STARLING_GUARD_QUEUED";
const BEGIN_VARIABLE: &str = "STARLING_GUARD_BEGIN";

/// What the core needs to know of a backend that has a queue of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NativeQueue {
    /// How many allocations may wait in it.
    pub limits: NativeQueueConfig,
    /// A placed attempt that has waited this long gives up its place if another cluster has room.
    pub pending_max: Span,
}

/// Whether the command is marked as a queued allocation, whose program must not run yet.
pub fn is_queued(start: &StartCommand) -> bool {
    start.spec.env.contains_key(QUEUED_VARIABLE)
}

/// Marks the command as a queued allocation, or clears the mark.
pub fn set_queued(start: &mut StartCommand, queued: bool) {
    if queued {
        start.spec.env.insert(QUEUED_VARIABLE.into(), "1".into())
    } else {
        start.spec.env.remove(QUEUED_VARIABLE)
    };
}

/// Marks a queued allocation that should get no nodes before these attempts at the same cluster have ended.
pub fn set_queued_behind(start: &mut StartCommand, parents: &[AttemptKey]) {
    start.spec.env.insert(QUEUED_VARIABLE.into(), serde_json::json!(parents).to_string());
}

/// Marks a queued allocation that must get no nodes before this time, or clears that mark.
pub fn set_begin(start: &mut StartCommand, begin: Option<WallTime>) {
    match begin {
        Some(at) => start.spec.env.insert(BEGIN_VARIABLE.into(), at.0.to_string()),
        None => start.spec.env.remove(BEGIN_VARIABLE),
    };
}

/// The time before which a queued allocation must get no nodes.
pub fn begin(start: &StartCommand) -> Option<WallTime> {
    start.spec.env.get(BEGIN_VARIABLE)?.parse().ok().map(WallTime)
}

/// The attempts that a queued allocation waits for.
pub fn parents(start: &StartCommand) -> Vec<AttemptKey> {
    start.spec.env.get(QUEUED_VARIABLE).and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}
