//! Keeps one request off node groups that it cannot use.
//!
//! [`Need`] is a released type, so the groups follow its pools in the same list, marked by the highest bit. Whatever the
//! scheduler remembers by need thus keeps such requests apart from others.

use std::collections::BTreeSet;

use super::{Need, NodeState};

const MARK: u16 = 1 << 15;

/// The same need, which no node of these groups meets.
pub fn excluding(mut need: Need, groups: &BTreeSet<u16>) -> Need {
    need.pools.extend(groups.range(..MARK).map(|group| group | MARK));
    need
}

/// `pools` are those of a need.
pub(crate) fn is_excluded(pools: &[u16], node: &NodeState) -> bool {
    pools.last().is_some_and(|last| *last >= MARK) && pools.binary_search(&(node.group | MARK)).is_ok()
}

/// The pools that a need accepts.
pub(crate) fn models_of(need: &Need) -> &[u16] {
    &need.pools[..need.pools.partition_point(|pool| *pool < MARK)]
}
