//! Checks the executor's invariants in production. It counts each violation and carries on.
//! `register/monitor.rs` does the same for the records.

use std::collections::BTreeSet;

use starling_model::invariants::{Invariant, gpus_are_not_overbooked, spends_its_share, start_is_newest};
use starling_protocol::api::{AttemptKey, NodeShare};

use super::peer::Peer;

impl Peer {
    fn broken(&mut self, invariants: impl IntoIterator<Item = Invariant>, what: &dyn std::fmt::Display) {
        self.with_register(|register| register.broken(invariants, what));
    }

    /// An attempt is admitted here.
    pub(super) fn watch_admit(&mut self, key: AttemptKey, shares: &[NodeShare]) {
        let known: Vec<u64> = self.exec.epochs_of(&key.job).filter(|e| *e != key.epoch.0).collect();
        let broken = start_is_newest(key.epoch.0, known.iter().copied());
        self.broken(broken, &format!("{key} is admitted beside {known:?}"));
        fn gpus((share, milli): (&NodeShare, u64)) -> impl Iterator<Item = ((u32, u32), u64)> {
            share.gpus.iter().map(move |gpu| ((share.node, *gpu), milli))
        }
        // Only what others hold of the same nodes is gathered: a cluster runs thousands of attempts.
        let nodes: BTreeSet<u32> = shares.iter().map(|s| s.node).collect();
        let beside = self.exec.shares_but(key).filter(|(_, s)| nodes.contains(&s.node));
        let mut held: Vec<_> = beside.flat_map(|(other, s)| gpus((s, self.exec.milli_held(other)))).collect();
        #[cfg(test)]
        starling_base::work::add("gpus gathered", held.len() as u64);
        held.retain(|((node, gpu), _)| shares.iter().any(|s| s.node == *node && s.gpus.contains(gpu)));
        held.extend(shares.iter().flat_map(|s| gpus((s, self.exec.milli_held(&key)))));
        let broken = gpus_are_not_overbooked(held);
        self.broken(broken, &format!("{key} gets GPUs that others hold"));
        let tenant = self.exec.tenant_of(&key);
        if let Some((used, share)) =
            tenant.and_then(|tenant| self.parts.quota.spending_of(&self.exec, tenant))
        {
            let broken = spends_its_share(&used, &share);
            self.broken(broken, &format!("{key} is admitted: its tenant uses {used:?} of {share:?}"));
        }
    }
}

#[cfg(test)]
mod tests;
