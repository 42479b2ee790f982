//! Attempts at this cluster, from their admission to the record of their end.
//!
//! `attempt` has the types. `admission` starts an attempt, `lifecycle` follows it and `stopping` stops it. `grace` and
//! `rebind` keep it under a valid lease, and the other files handle special cases or describe it to people.

pub(super) mod admission;
pub(super) mod attempt;
pub(super) mod grace;
pub(super) mod in_place;
pub(super) mod lifecycle;
pub(super) mod measured;
pub(super) mod nodes;
pub(super) mod queries;
pub(super) mod rebind;
pub(super) mod silent_nodes;
pub(super) mod spans;
pub(super) mod stopping;
pub(super) mod survivors;
pub(super) mod time_limits;
pub(super) mod usage;
