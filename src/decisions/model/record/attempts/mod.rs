//! One attempt of a job as its record sees it, and the rules for what follows its end.
//!
//! `summary.rs` has the stored types, and `ending.rs` settles an end. `restarts.rs` limits restarts, and `continuation.rs`
//! decides whether a job goes on from a checkpoint.

#[doc(hidden)]
pub mod clearance;
pub(super) mod continuation;
pub mod disturbance;
pub(super) mod ending;
mod moves;
#[doc(hidden)]
pub mod queuing;
pub mod restarts;
pub mod stop_cause;
pub(super) mod summary;
#[cfg(test)]
mod tests;
