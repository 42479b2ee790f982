//! Queued allocations: batch jobs that wait in the cluster's own scheduler, such as Slurm, for placement requests.
//!
//! `allocation` has their table, `native_queue` submits and offers them, and `upkeep` withdraws stale
//! ones. `slots` and `contention` limit their number, and `turns` divides it among a tenant's submitters.

pub(super) mod allocation;
pub(super) mod clearance;
pub(super) mod contention;
pub(super) mod dependents;
pub(super) mod native_queue;
pub(super) mod site_cancels;
pub(super) mod slots;
mod turns;
mod upkeep;
