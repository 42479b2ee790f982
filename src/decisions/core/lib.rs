//! The peer as one state machine: `step(now, input)` returns outputs, with no I/O, async code or clock of its own.
//!
//! The real peer (`starling-daemon`) and the simulator drive this same code. Its inputs and outputs are defined in
//! `starling-protocol`. Start reading at [`peer`].
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod announced_ends;
mod completion;
mod context;
mod dependents;
mod executor;
mod files;
mod idempotency;
mod invariant_monitor;
pub mod jobs;
mod lease;
mod members;
mod moves;
mod objects;
pub mod peer;
pub mod quota;
pub mod register;
mod relocation;
pub mod reservations;
mod step_cost;
mod subsystems;
#[doc(hidden)]
pub mod testing;
#[cfg(test)]
mod tests;
mod wiring;

pub use peer::Peer;
pub use register::rollback_detection::outlives_quarantine;
pub use step_cost::{STEP_WORK_MAX, work_done};
