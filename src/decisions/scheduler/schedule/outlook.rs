//! Estimates when waiting requests will start.
//!
//! For each GPU model, a timeline says how many GPUs become free and when, and requests take from it in queue order. The
//! estimate uses counts and not nodes. An attempt without a `max_runtime` has no known end, so a request that needs its
//! GPUs has no known start.

use std::collections::BTreeMap;

use starling_base::{Instant, Span};

use super::{Running, Scheduler};
use crate::books::{Need, NodeShare, WHOLE, block_of, is_excluded, models_of};

/// The most requests whose start is estimated. The rest only get a queue position.
const ESTIMATED_MAX: usize = 256;
/// The weight of each new runtime in the moving average.
const MEAN_WEIGHT: f64 = 0.05;
/// The mean runtime that is assumed until an attempt has ended, in seconds.
const INITIAL_MEAN_SECS: f64 = 600.0;

/// A waiting request's queue position and estimated start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prospect<K> {
    /// The request.
    pub key: K,
    /// The number of requests ahead of it.
    pub ahead: u32,
    /// How long until it starts, if that can be known.
    pub starts_in: Option<Span>,
}

/// The most requests ahead of a waiting one that are named to its user.
pub const FRONT: usize = 3;

/// A moving average of the runtimes of ended attempts.
#[derive(Debug, Clone, Copy)]
pub struct MeanRuntime(f64);

impl Default for MeanRuntime {
    fn default() -> Self {
        Self(INITIAL_MEAN_SECS)
    }
}

impl MeanRuntime {
    /// Adds the runtime of an attempt that has ended.
    pub fn note(&mut self, ran: Span) {
        self.0 += (ran.as_secs_f64().min(30.0 * 86_400.0) - self.0) * MEAN_WEIGHT;
    }
    /// The current average.
    pub fn get(self) -> Span {
        Span((self.0 * 1e6) as u64)
    }
}

/// The free capacity of a set of pools over time.
struct Timeline {
    /// The changes in free capacity by time, in thousandths of a GPU, or of a core for requests without GPUs.
    free: BTreeMap<Instant, i128>,
}

impl Timeline {
    fn change(&mut self, at: Instant, by: i128) {
        *self.free.entry(at).or_default() += by;
    }
    /// The earliest time from which at least `want` is free and stays free.
    fn first(&self, want: i128) -> Option<Instant> {
        let mut sum = 0;
        let mut since = None;
        for (at, change) in &self.free {
            sum += change;
            if sum < want {
                since = None;
            } else if since.is_none() {
                since = Some(*at);
            }
        }
        since
    }
}

fn amount(need: &Need, ranks: usize) -> i128 {
    let one = if need.gpus > 0 { u64::from(need.gpus) * u64::from(need.milli) } else { need.cpus };
    i128::from(one) * ranks as i128
}

impl<K: Copy + Ord> Scheduler<K> {
    /// The positions and estimated starts of the first `most` requests in the queue.
    pub fn prospects(&self, now: Instant, most: usize) -> Vec<Prospect<K>> {
        let mut timelines: BTreeMap<Vec<u16>, Timeline> = BTreeMap::new();
        let mut out = Vec::new();
        for (ahead, key) in self.in_order(now).take(most).enumerate() {
            let Some(waiting) = self.waiting.get(&key) else { continue };
            let reserved = self.reservations.iter().find(|r| r.key == key).map(|r| r.at);
            let starts_in = if ahead < ESTIMATED_MAX && !self.is_capped(&key) {
                let pools = if waiting.request.need.gpus > 0 {
                    waiting.request.need.pools.clone()
                } else {
                    Vec::new()
                };
                let timeline = timelines.entry(pools).or_insert_with_key(|pools| self.timeline(pools, now));
                let want = amount(&waiting.request.need, waiting.request.ranks as usize);
                // A count of GPUs cannot show whether they are in one rack.
                let counted =
                    if block_of(&waiting.request.need).is_none() { timeline.first(want) } else { None };
                // A backfill reservation is computed on actual nodes, so it overrides the estimate from counts.
                let start = reserved.unwrap_or(counted);
                if let Some(start) = start {
                    timeline.change(start, -want);
                    let end = waiting.request.max_runtime.map(|run| start + run);
                    if let Some(end) = end {
                        timeline.change(end, want);
                    }
                }
                start.map(|at| at.since(now))
            } else {
                None
            };
            let ahead = u32::try_from(ahead).unwrap_or(u32::MAX);
            out.push(Prospect { key, ahead, starts_in });
        }
        out
    }

    /// Builds the timeline of these pools from what is free, the known ends of attempts, and the advance reservations.
    /// An empty list of pools stands for CPUs.
    fn timeline(&self, pools: &[u16], now: Instant) -> Timeline {
        let mut timeline = Timeline { free: BTreeMap::new() };
        let free: u64 = match pools {
            [] => self.books.nodes().iter().map(|n| n.cpus).fold(0, u64::saturating_add),
            _ => {
                let of =
                    self.books.nodes().iter().filter(|n| pools.contains(&n.pool) && !is_excluded(pools, n));
                of.map(|n| u64::from(n.whole()) * u64::from(WHOLE)).sum()
            }
        };
        timeline.change(now, i128::from(free));
        for r in self.running.values() {
            let Some(end) = r.ends else { continue };
            timeline.change(end.max(now), self.part_of(r, pools));
        }
        for p in self.promises().iter().filter(|p| p.until > now && !pools.is_empty()) {
            let here = |s: &&NodeShare| {
                self.books.nodes().get(s.node as usize).is_some_and(|n| pools.contains(&n.pool))
            };
            // Reserved GPUs that the tenant already uses were counted above, with their attempts.
            let (used, _) = self.use_of(p);
            let pinned: usize = p.shares.iter().filter(here).map(|s| s.gpus.len()).sum();
            let kept = i128::from((pinned as u64).saturating_sub(u64::from(used)) * u64::from(WHOLE));
            timeline.change(p.from.max(now), -kept);
            timeline.change(p.until, kept);
        }
        timeline
    }

    /// What an attempt holds of these pools.
    fn part_of(&self, r: &Running, pools: &[u16]) -> i128 {
        let here = |node: u32| {
            self.books
                .nodes()
                .get(node as usize)
                .is_some_and(|n| pools.is_empty() || pools.contains(&n.pool) && !is_excluded(pools, n))
        };
        let ranks = r.shares.iter().filter(|s| here(s.node)).count();
        match pools {
            [] => i128::from(r.request.need.cpus) * ranks as i128,
            _ => i128::from(r.request.need.gpus) * i128::from(r.request.need.milli) * ranks as i128,
        }
    }

    /// Estimates how long a small request that arrives now would wait, by GPU model ("" for no GPUs). The estimate is
    /// the queued demand times the mean runtime, divided by the capacity. It is zero if something is free and nothing
    /// is queued. `below` is the number of GPUs, of any model, that jobs wait for in the queue of the cluster's own
    /// scheduler.
    pub fn waits(&self, now: Instant, below: u64) -> BTreeMap<String, Span> {
        self.waits_with(now, below, std::iter::empty())
    }

    /// Like [`Self::waits`], but also counts `more` ranks that wait and have not joined the queue.
    pub fn waits_with<'a>(
        &'a self,
        now: Instant,
        below: u64,
        more: impl Iterator<Item = (&'a Need, u64)>,
    ) -> BTreeMap<String, Span> {
        let mut queued: Vec<f64> = vec![0.0; self.books.pools().len()];
        for (need, ranks) in self.queued_needs.iter().map(|(need, ranks)| (need, *ranks)).chain(more) {
            let pools = if need.gpus > 0 { models_of(need) } else { &[0] };
            for pool in pools {
                if let Some(sum) = queued.get_mut(*pool as usize) {
                    *sum += amount(need, 1) as f64 * ranks as f64 / pools.len() as f64;
                }
            }
        }
        let mut total: Vec<f64> = vec![0.0; queued.len()];
        let mut free = total.clone();
        for node in self.books.nodes() {
            total[node.pool as usize] += node.gpus.len() as f64 * f64::from(WHOLE);
            free[node.pool as usize] += f64::from(node.whole()) * f64::from(WHOLE);
            free[0] += node.cpus as f64;
        }
        for share in self.promises().iter().filter(|p| p.runs(now)).flat_map(|p| self.use_of(p).1) {
            if let Some(node) = self.books.nodes().get(share.node as usize) {
                free[node.pool as usize] -= share.gpus.len() as f64 * f64::from(WHOLE);
            }
        }
        let gpus: f64 = total.iter().sum();
        for (sum, part) in queued.iter_mut().zip(&total).filter(|(_, part)| **part > 0.0) {
            *sum += below as f64 * f64::from(WHOLE) * part / gpus;
        }
        total[0] = self.books.totals().cpus as f64;
        let mean = self.mean.get().as_secs_f64();
        let wait = |pool: usize| {
            let full = free[pool] < f64::from(WHOLE);
            if total[pool] > 0.0 && (full || queued[pool] > 0.0) {
                // The request adds one unit, so even with an empty queue it waits for the next attempt to end.
                Span((mean * (queued[pool] + f64::from(WHOLE)) / total[pool] * 1e6) as u64)
            } else {
                Span::ZERO
            }
        };
        let names = self.books.pools().iter().map(|m| m.clone().unwrap_or_default()).enumerate();
        names.map(|(pool, name)| (name, wait(pool))).collect()
    }
}
