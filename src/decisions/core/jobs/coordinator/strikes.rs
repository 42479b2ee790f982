//! Avoids clusters that keep refusing or losing jobs.
//!
//! Each refusal or loss is a "strike". A cluster with too many in a row is asked last, for a time that doubles with
//! each further strike.

use starling_base::{Instant, PeerName, Span};
use starling_model::cause::Cause;

use super::Coordinator;
use crate::context::Context;

/// A cluster is avoided after this many refusals in a row, counted over all jobs.
const STRIKES_TO_AVOID: u32 = 3;
/// How long a cluster is avoided at first. The time doubles with each further strike.
const AVOID_FOR: Span = Span::secs(10);
/// The longest time for which a cluster is avoided.
const AVOID_MAX: Span = Span::secs(300);
/// Expired strikes are dropped once this many clusters have any.
const STRIKES_KEPT: usize = 4_096;

/// Refusals and losses of one cluster in a row.
#[derive(Debug, Clone, Default)]
pub(super) struct Strikes {
    count: u32,
    /// Whether a lost attempt was counted, so that `count` is not a number of refusals.
    lost: bool,
    until: Instant,
}

impl Coordinator {
    /// Counts a refusal or a lost attempt against a cluster.
    pub fn strike(&mut self, cx: &mut Context, cluster: &PeerName, lost: bool) {
        let now = cx.now.mono;
        if self.strikes.len() >= STRIKES_KEPT && !self.strikes.contains_key(cluster) {
            self.strikes.retain(|_, s| s.until > now);
        }
        let strikes = self.strikes.entry(cluster.clone()).or_default();
        // One outage loses all of a cluster's jobs, and counts once.
        if lost && strikes.lost && strikes.until > now {
            return;
        }
        strikes.count = strikes.count.saturating_add(if lost { STRIKES_TO_AVOID } else { 1 });
        strikes.lost |= lost;
        if strikes.count >= STRIKES_TO_AVOID {
            let doubled = 1 << (strikes.count - STRIKES_TO_AVOID).min(10);
            strikes.until = now + AVOID_FOR.scale(doubled, 1).min(AVOID_MAX);
            cx.count("clusters_rested");
        }
    }

    /// Counts a refusal against a cluster, unless it is one that a healthy cluster gives: it is still recording the
    /// job's last attempt, its nodes are cordoned, the tenant's share is used up, or its cap is too small.
    pub fn strike_for_refusal(&mut self, cx: &mut Context, cluster: &PeerName, why: &str) {
        if !matches!(
            Cause::of_start(why),
            Some(Cause::StillRecording | Cause::NodesCordoned | Cause::ShareUsed | Cause::CapTooSmall)
        ) {
            self.strike(cx, cluster, false);
        }
    }

    /// Returns an avoided cluster's refusals in a row (0 if it lost a job), and for how long it is still avoided.
    pub(super) fn avoided_for(&self, cx: &Context, cluster: &PeerName) -> Option<(u32, Span)> {
        let s = self.strikes.get(cluster)?;
        (s.until > cx.now.mono).then(|| (if s.lost { 0 } else { s.count }, s.until.since(cx.now.mono)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;
    use crate::tests::members::among;

    #[test]
    fn a_cluster_rests_longer_for_each_outage_and_not_for_each_lost_job() {
        let mut peer = among(3);
        let cluster = name("b");
        for rest in [AVOID_FOR, AVOID_FOR.scale(8, 1)] {
            peer.with(|parts, cx| {
                for _ in 0..5 {
                    parts.coordinator.strike(cx, &cluster, true);
                }
                assert_eq!(parts.coordinator.avoided_for(cx, &cluster), Some((0, rest)));
            });
            peer.now.mono = peer.now.mono + rest;
        }
    }
}
