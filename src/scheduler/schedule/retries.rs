//! Steers a job's retry away from the nodes on which it has failed, without ever making it wait for that.

use super::nodes::{Choice, Fit, fit};
use super::{Request, Scheduler};

impl<K: Copy + Ord> Scheduler<K> {
    /// Notes the nodes of each failed attempt of a waiting request's job, the latest first.
    #[doc(hidden)]
    pub fn avoid(&mut self, key: K, failed: Vec<Vec<u32>>) {
        if self.waiting.contains_key(&key) && !failed.is_empty() {
            self.avoided.insert(key, failed);
        }
    }

    /// Exchanges a fit for one that avoids as many of the latest failures' nodes as it can.
    pub(super) fn away_from_failures(&self, key: &K, request: &Request, choice: &Choice, found: Fit) -> Fit {
        let failed = self.avoided.get(key).map_or(&[][..], Vec::as_slice);
        for attempts in (1..=failed.len()).rev() {
            let nodes = failed[..attempts].concat();
            if !found.shares.iter().any(|share| nodes.contains(&share.node)) {
                break;
            }
            if let Some(other) = fit(&self.books.without(&nodes), request.ranks, &request.need, choice) {
                return other;
            }
        }
        found
    }
}
