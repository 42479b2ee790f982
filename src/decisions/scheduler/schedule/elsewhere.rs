//! Tracks the nodes that other clusters hold for jobs with no known start time, and decides whether this cluster may do so
//! too.
//!
//! Holding nodes for such a job drains them for hours while other jobs wait. A single queue would do this only for the job
//! at its head, but every cluster would do it for its own head at the same time. So each cluster reports what it holds, and
//! holds nodes only for the few oldest jobs in the mesh. docs/development/decisions/13-backfill-reservations.md has the reasons and the measurement.

use starling_base::{Instant, Span};

use super::drain::Hold;
use super::{Request, Scheduler};

/// A hold that is older than this no longer blocks other clusters, because its job may never start.
const HOLD_AGE_MAX: Span = Span::secs(72 * 3_600);

/// A request for which another cluster holds nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keep<K> {
    /// The request.
    pub key: K,
    /// The request's priority.
    pub priority: u8,
    /// The start of its wait, on this cluster's clock.
    pub since: i64,
    /// The number of GPUs that the request asks for.
    pub gpus: u64,
    /// The pools of this cluster whose models it accepts.
    pub pools: Vec<u16>,
}

/// The holds of the other clusters, and the size of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Elsewhere<K> {
    /// The requests for which other clusters hold nodes.
    pub keeps: Vec<Keep<K>>,
    /// For each of this cluster's pools, the number of GPUs of that model in the whole mesh, this cluster included.
    pub gpus: Vec<u64>,
}

impl<K> Default for Elsewhere<K> {
    fn default() -> Self {
        Self { keeps: Vec::new(), gpus: Vec::new() }
    }
}

impl<K: Copy + Ord> Scheduler<K> {
    /// Replaces the other clusters' holds, and returns whether they changed. They affect no queue position and no known
    /// start.
    pub fn set_elsewhere(&mut self, elsewhere: Elsewhere<K>) -> bool {
        let news = self.elsewhere != elsewhere;
        self.elsewhere = elsewhere;
        news
    }

    /// Whether nodes may be held for this request: no older or more urgent one has nodes of its models held elsewhere,
    /// or together they are a small part of the mesh.
    pub(super) fn may_hold_nodes(&self, key: &K, request: &Request) -> bool {
        let need = &request.need;
        let before = |k: &&Keep<K>| {
            k.key != *key
                && k.pools.iter().any(|p| need.pools.contains(p))
                && (k.priority > request.priority
                    || (k.priority == request.priority && k.since < request.since))
        };
        let kept: u64 =
            self.elsewhere.keeps.iter().filter(before).map(|k| k.gpus).fold(0, u64::saturating_add);
        if kept == 0 || need.gpus == 0 {
            return true;
        }
        let all = need.pools.iter().filter_map(|p| self.elsewhere.gpus.get(*p as usize));
        let all = all.fold(0, |sum: u64, n| sum.saturating_add(*n));
        let together = kept.saturating_add(request.gpus());
        together.saturating_mul(1_000) <= all.saturating_mul(self.config.drain_milli.into())
    }

    /// Records for which requests nodes are held, and since when.
    pub(super) fn record_holds(&mut self, now: Instant) {
        let held = self.reservations.iter().filter(|r| r.binding && r.at.is_none());
        self.kept = held.map(|r| (r.key, Hold::new(r, self.kept.get(&r.key), now))).collect();
    }

    /// The requests with no known start for which nodes are held here, apart from holds that are too old to count.
    pub fn keeps(&self, now: Instant) -> impl Iterator<Item = (&K, &Request)> {
        let counts = self.kept.iter().filter(move |(_, hold)| now.since(hold.since) < HOLD_AGE_MAX);
        counts.filter_map(|(key, _)| Some((key, &self.waiting.get(key)?.request)))
    }

    /// Whether the request is first in line, but has no nodes held because requests at other clusters come first.
    pub fn yields(&self, key: &K) -> bool {
        self.yielding.contains(key)
    }
}
