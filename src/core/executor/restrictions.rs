//! Applies the cordoned and degraded nodes of the allocation table to what jobs ask for.

use starling_model::gpu_share::GpuShare;
use starling_model::{NodeCapacity, Resources};
use starling_protocol::message::{Claim, Terms};
use starling_scheduler::books::{Need, fits_empty};

use super::Executor;

impl Executor {
    /// What one rank needs. While no node is degraded, gangs and single ranks share the scheduler's memory of what does
    /// not fit.
    pub(super) fn need_of(&self, resources: &Resources, share: Option<GpuShare>, is_sync_gang: bool) -> Need {
        let avoids_degraded = is_sync_gang && self.sched.books().has_degraded();
        Need { avoids_degraded, ..self.sched.need_of(resources, share) }
    }

    /// Refuses a job that could only wait for a repair, so that it goes to another cluster and holds up nobody here.
    pub(super) fn too_few_nodes(
        &self,
        groups: &[NodeCapacity],
        claim: &Claim,
        terms: &Terms,
    ) -> Option<String> {
        let usable = self.sched.books().usable(groups, claim.nodes > 1 && !terms.loose)?;
        (!fits_empty(&usable, claim.nodes, &claim.resources))
            .then(|| "does not fit without the nodes that are cordoned or degraded".into())
    }
}
