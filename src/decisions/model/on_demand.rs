//! Pools of machines that a cluster starts when jobs need them.
//!
//! A list of nodes has one group for each pool, under a reserved name. It counts the machines that the pool could add.

use crate::NodeCapacity;

/// No machine can have a dot in its name.
const PREFIX: &str = "on-demand.";

/// The name of a pool's group.
pub fn group_name(pool: &str) -> String {
    format!("{PREFIX}{pool}")
}

/// The pool, if this group's machines do not exist yet.
pub fn pool_of(group: &NodeCapacity) -> Option<&str> {
    group.name.strip_prefix(PREFIX)
}
