//! What the core and a backend tell each other about machines that are started on demand.
//!
//! See docs/development/decisions/30-machines-on-demand.md.

use std::collections::{BTreeMap, BTreeSet};

use starling_model::files::staging::{Part, PartKind};

/// The machines that waiting jobs need. Each value replaces the previous one.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Demand {
    /// The demand on each pool, by the pool's name.
    pub pools: BTreeMap<String, PoolDemand>,
    /// The positions of the machines that are meant for waiting jobs or reservations, and so are not idle.
    pub kept: BTreeSet<u32>,
}

/// The demand on one pool of machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolDemand {
    /// How many machines the pool could add, as the core knew it. If that has changed since, `wanted` is outdated.
    pub spare: u32,
    /// How many of those are needed, including those that are being started already.
    pub wanted: u32,
}

/// Why a pool starts no further machines for now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolTrouble {
    /// The cause, as a clause for a message to users.
    pub why: String,
    /// The machines that may still join.
    pub starting: u32,
}

/// The reason for which a cluster is briefly closed after its list of machines has changed, until their restrictions
/// arrive.
pub const MACHINES_CHANGED: &str = starling_model::cause::Cause::MachinesChanged.words();
const PART_NAME: &str = "new machines";

/// What a cluster adds to its answer if it could start machines for the job. The state is `Waits` without a permit,
/// `Comes` with one, and `Fails` while its pools are in trouble.
pub fn rental_part() -> Part {
    Part::needed(PartKind::Other, PART_NAME)
}

/// Whether a staging part was made by [`rental_part`].
pub fn is_rental(part: &Part) -> bool {
    part.kind == PartKind::Other && part.name == PART_NAME
}
