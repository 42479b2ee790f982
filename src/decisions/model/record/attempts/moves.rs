//! A move that waits for room at its target, while the job's attempt stays where it is.

use starling_base::{Epoch, PeerName, WallTime};

use crate::cause::Remark;
use crate::mesh::feature::Feature;
use crate::record::{MoveIntent, Refused};
use crate::report::View;
use crate::{JobRecord, JobState};

/// The remark in a move's `by` that shows that no user asked for it: the attempt's cluster cannot reach the attempt.
const FOR_SILENT_NODE: Remark = Remark::MovedForSilentNode;

impl JobRecord {
    /// The move with which the successor of an unreachable attempt waits for room. Its target may be the same cluster.
    #[doc(hidden)]
    pub fn queued_successor(&self) -> Option<&MoveIntent> {
        self.moving.as_ref().filter(|intent| FOR_SILENT_NODE.is_in(&intent.by))
    }

    pub(crate) fn queue_successor(
        &mut self,
        epoch: Epoch,
        to: Option<(PeerName, WallTime)>,
    ) -> Result<(), Refused> {
        let is_users = self.moving.is_some() && self.queued_successor().is_none();
        if self.epoch != epoch || self.placement.is_none() || self.group_of.is_some() || is_users {
            return Err(Refused::Stale(epoch));
        }
        self.moving = to.map(|(to, at)| MoveIntent { to, by: FOR_SILENT_NODE.words().into(), at });
        Ok(())
    }

    /// The target of the job's move, unless an older peer takes part. Beside one, the attempt is stopped at once.
    #[doc(hidden)]
    pub fn queues_to_move(&self, view: &View) -> Option<&PeerName> {
        let to = &self.moving.as_ref()?.to;
        let source = self.placement.as_ref().map(|placement| &placement.cluster);
        let mut peers = self.homes().iter().map(|home| &home.peer).chain(source).chain([to]);
        (self.cancel.is_none() && !peers.any(|peer| view.supports(peer, Feature::QueueAhead).is_no()))
            .then_some(to)
    }

    /// The waiting job that this will be once its attempt has left for this cluster. What it will restore is not known yet.
    #[doc(hidden)]
    pub fn as_if_moved_to(&self, cluster: &PeerName, view: &View) -> Option<Self> {
        if self.placement.is_none() || self.queues_to_move(view) != Some(cluster) {
            return None;
        }
        Some(self.as_if_stopped())
    }

    pub(super) fn as_if_stopped(&self) -> Self {
        let mut waiting = Self { placement: None, state: JobState::Pending, ..self.clone() };
        waiting.files.trees.retain(|stored| stored.role == crate::files::Role::Code);
        waiting.files.checkpointing = Default::default();
        waiting
    }
}
