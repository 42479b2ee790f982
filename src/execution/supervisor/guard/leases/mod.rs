//! Enforces the cluster's lease, which fences the attempt: it must stand still before anyone may start the job
//! elsewhere.
//!
//! `deadline` computes when that is. `lease_pause` pauses the job then, if it can, and the `watchdog` thread kills it
//! if nothing else has acted in time. `absence` moves the deadline while an extended grace period holds.

pub(super) mod absence;
mod crowd;
pub(super) mod deadline;
pub(super) mod lease_pause;
pub mod node_probe;
pub(super) mod watchdog;
