//! Advance reservations ("promises") as the queue sees them: capacity that is set aside for a tenant for a period.
//!
//! A promise pins GPUs, each with its part of the node's CPU and memory. A request *conflicts* with another tenant's
//! promise if it might still be running when the promise begins; the pinned capacity then counts as taken. A preemptible
//! request does not conflict until its preemption notice is due, and from then on conflicting attempts are told to stop.
//! The tenant's own requests draw on its active promises first, ahead of everything that waits.
//!
//! Promises that overlap in time never pin the same capacity. When capacity disappears, a promise is pinned elsewhere as
//! far as there is room. `planning` chooses the GPUs.

mod planning;

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Instant, JobId, Span};
use starling_model::report::NodeCapacity;

use super::nodes::{Choice, Fit, fit};
use super::{Pass, Request, Running, SLACK, Scheduler, Why};
use crate::books::{Books, Need, NodeShare, WHOLE};

/// The most promises at one cluster, so that a set of them fits in a 64-bit mask.
pub const PROMISES_MAX: usize = 64;

/// An advance reservation of GPUs for one tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promise {
    /// The reservation's id.
    pub id: JobId,
    /// The tenant that may use the GPUs.
    pub tenant: String,
    /// The number of GPUs.
    pub gpus: u32,
    /// The need that describes one of the GPUs.
    pub need: Need,
    /// The start of the period.
    pub from: Instant,
    /// The end of the period.
    pub until: Instant,
    /// The pinned GPUs, with one entry for each node.
    pub shares: Vec<NodeShare>,
}

impl Promise {
    /// The number of pinned GPUs. It is less than `gpus` if nodes have gone.
    pub fn pinned(&self) -> u32 {
        count(&self.shares)
    }
    /// Whether the period has begun and is not over.
    pub fn runs(&self, now: Instant) -> bool {
        self.from <= now && now < self.until
    }
    /// Whether the period overlaps another.
    fn overlaps(&self, from: Instant, until: Instant) -> bool {
        self.from < until && from < self.until
    }
    /// The number of an allocation's GPUs that this promise pins.
    fn has(&self, share: &NodeShare) -> usize {
        let here = self.shares.iter().filter(|s| s.node == share.node);
        here.map(|s| share.gpus.iter().filter(|g| s.gpus.contains(g)).count()).sum()
    }
}

/// Why a promise cannot be kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Short {
    /// The number of GPUs that could be promised.
    pub can: u32,
    /// The suitable GPUs that are promised to others during the period.
    pub promised: u32,
    /// The suitable GPUs held by attempts that cannot be preempted and do not end in time.
    pub held: u32,
    /// The earliest start at which the promise could be kept.
    pub next: Option<Instant>,
}

/// All promises of a cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct PromiseTable {
    list: Vec<Promise>,
    /// The allocation table with everything free. It exists only while there are promises.
    whole: Option<Books>,
    /// The thousandths of a GPU that are promised now and unused.
    pub idle: u64,
}

fn count(shares: &[NodeShare]) -> u32 {
    shares.iter().map(|s| s.gpus.len() as u32).sum()
}

/// Whether an attempt will be gone by `at`. One that has outlasted its time limit, as after a pause, has no known end.
fn ends_by(attempt: &Running, at: Instant, now: Instant) -> bool {
    attempt.ends.is_some_and(|end| end <= at.max(now) && now <= end + SLACK)
}

fn bit(at: usize) -> u64 {
    1u64.checked_shl(at as u32).unwrap_or(0)
}

impl<K: Copy + Ord> Scheduler<K> {
    /// Replaces the promises, up to `PROMISES_MAX`. Call it before a pass, with times on the same clock.
    pub fn set_promises(&mut self, nodes: &[NodeCapacity], mut list: Vec<Promise>) {
        list.truncate(PROMISES_MAX);
        self.changes += u64::from(self.promised.list != list);
        if list.is_empty() {
            self.promised = PromiseTable::default();
            return;
        }
        if self.promised.whole.is_none() {
            self.promised.whole = Some(self.books.renewed(nodes));
        }
        self.promised.list = list;
    }

    /// Rebuilds the empty table after the nodes have changed.
    pub(super) fn promises_on(&mut self, nodes: &[NodeCapacity]) {
        if self.promised.whole.is_some() {
            self.promised.whole = Some(self.books.renewed(nodes));
        }
    }

    /// The cluster's promises.
    pub fn promises(&self) -> &[Promise] {
        &self.promised.list
    }

    /// The number of a promise's GPUs that its tenant uses, and the GPUs that are idle.
    pub fn use_of(&self, promise: &Promise) -> (u32, Vec<NodeShare>) {
        let own = self.running.values().filter(|r| r.request.tenant == promise.tenant);
        // Several attempts may have a part of the same GPU.
        let held: BTreeSet<(u32, &[u32])> =
            own.flat_map(|r| &r.shares).map(|s| (s.node, &s.gpus[..])).collect();
        let used: usize =
            held.into_iter().map(|(node, gpus)| promise.has(&NodeShare { node, gpus: gpus.into() })).sum();
        let free = |s: &NodeShare| {
            let node = self.books.nodes().get(s.node as usize);
            let free = |g: &&u32| node.is_some_and(|n| n.gpus.get(**g as usize) == Some(&WHOLE));
            NodeShare { node: s.node, gpus: s.gpus.iter().filter(free).copied().collect() }
        };
        let idle = promise.shares.iter().map(free).filter(|s| !s.gpus.is_empty()).collect();
        (used as u32, idle)
    }

    /// Recounts the GPUs that are promised now and unused.
    pub(super) fn note_idle(&mut self, now: Instant) {
        let running = self.promised.list.iter().filter(|p| p.runs(now));
        let idle: u32 = running.map(|p| count(&self.use_of(p).1)).sum();
        self.promised.idle = u64::from(idle) * u64::from(WHOLE);
    }

    /// The mask of the other tenants' promises that a request would run into if it started now.
    pub(super) fn conflicts(&self, request: &Request, now: Instant) -> u64 {
        let end = request.max_runtime.map(|run| now + SLACK + run);
        let hits = |p: &Promise| {
            let ends = end.is_some_and(|end| end <= p.from);
            let goes = self.is_preemptible(request) && now + self.config.notice + SLACK <= p.from;
            p.tenant != request.tenant && p.until > now && !ends && !goes
        };
        self.mask_where(hits)
    }

    /// Whether an attempt may have this time limit. It may not if it would then hold another tenant's promised GPUs, and
    /// cannot be preempted.
    #[doc(hidden)]
    pub fn may_run_for(&self, key: &K, limit: Span, now: Instant) -> bool {
        let Some(attempt) = self.running.get(key) else { return false };
        let end = attempt.started + limit + SLACK;
        let met = self.mask_where(|p| p.tenant != attempt.request.tenant && p.until > now && p.from < end);
        self.is_preemptible(&attempt.request) || !self.pinned_by(met, attempt)
    }

    fn mask_where(&self, hits: impl Fn(&Promise) -> bool) -> u64 {
        let all = self.promised.list.iter().enumerate();
        all.filter(|(_, p)| hits(p)).fold(0, |bits, (at, _)| bits | bit(at))
    }

    fn is_preemptible(&self, request: &Request) -> bool {
        request.preemptible && self.config.preemption
    }

    fn promises_in(&self, bits: u64) -> impl Iterator<Item = &Promise> {
        self.promised.list.iter().enumerate().filter(move |(at, _)| bits & bit(*at) != 0).map(|(_, p)| p)
    }

    /// Deducts the unused part of the promises in the mask `bits`. Attempts that are `gone` count as ended.
    pub(super) fn withhold(&self, books: &mut Books, bits: u64, gone: &dyn Fn(&K) -> bool) {
        if bits == 0 {
            return;
        }
        let Some(whole) = &self.promised.whole else { return };
        for share in self.promises_in(bits).flat_map(|p| &p.shares) {
            let Some(node) = whole.nodes().get(share.node as usize).filter(|n| !n.gpus.is_empty()) else {
                continue;
            };
            let all = node.gpus.len() as u64;
            let kept = share.gpus.len() as u64;
            let mut cpus = node.cpus / all * kept;
            let mut memory = node.memory / all * kept;
            for r in self.running.iter().filter(|(key, _)| !gone(key)).map(|(_, r)| r) {
                for held in r.shares.iter().filter(|s| s.node == share.node && !s.gpus.is_empty()) {
                    let n = held.gpus.len() as u64;
                    let here = held.gpus.iter().filter(|g| share.gpus.contains(g));
                    let here = here.count() as u64;
                    cpus = cpus.saturating_sub(r.request.need.cpus / n * here);
                    memory = memory.saturating_sub(r.request.need.memory / n * here);
                }
            }
            let need = Need { gpus: share.gpus.len() as u32, milli: WHOLE, cpus, memory, ..Need::default() };
            books.take(std::slice::from_ref(share), &need);
        }
    }

    /// The capacity that is free outside these promises, cached in `masks`. `None` for an empty mask.
    pub(super) fn beside<'p>(&self, bits: u64, masks: &'p mut BTreeMap<u64, Books>) -> Option<&'p Books> {
        if bits == 0 {
            return None;
        }
        let made = || {
            #[cfg(test)]
            starling_base::work::count("books beside promises");
            let mut books = self.books.clone();
            self.withhold(&mut books, bits, &|_| false);
            books
        };
        Some(masks.entry(bits).or_insert_with(made))
    }

    /// Updates the cache of [`Self::beside`] after a grant.
    pub(super) fn note_grant(&self, shares: &[NodeShare], need: &Need, masks: &mut BTreeMap<u64, Books>) {
        let on_pins = |bits: u64| self.promises_in(bits).any(|p| shares.iter().any(|s| p.has(s) > 0));
        masks.retain(|bits, _| !on_pins(*bits));
        for books in masks.values_mut() {
            books.take(shares, need);
        }
    }

    /// Whether the attempt holds a GPU that one of these promises pins.
    pub(super) fn pinned_by(&self, bits: u64, r: &Running) -> bool {
        bits != 0 && self.promises_in(bits).any(|p| r.shares.iter().any(|s| p.has(s) > 0))
    }

    /// The mask of the other tenants' promises that are not over by then. A request that starts then must avoid them.
    pub(super) fn others_at(&self, tenant: &str, at: Instant) -> u64 {
        self.mask_where(|p| p.tenant != tenant && p.until > at)
    }

    /// The future times at which a promise ends.
    pub(super) fn promise_ends(&self, now: Instant) -> Vec<Instant> {
        self.promised.list.iter().map(|p| p.until).filter(|at| *at > now).collect()
    }

    /// Another tenant's advance reservation, if such reservations are the only reason why a waiting request does not
    /// fit.
    pub fn held_back_by(&self, key: &K, now: Instant) -> Option<JobId> {
        let request = &self.waiting.get(key)?.request;
        let bits = self.conflicts(request, now);
        let first = self.first_of(bits)?;
        let fits = |also: &[&Books]| {
            fit(&self.books, request.ranks, &request.need, &Choice { also, ..Choice::default() }).is_some()
        };
        let mut masks = BTreeMap::new();
        let beside = self.beside(bits, &mut masks)?;
        (fits(&[]) && !fits(&[beside])).then_some(first)
    }

    /// The id of the earliest of these promises.
    pub(super) fn first_of(&self, bits: u64) -> Option<JobId> {
        self.promises_in(bits).min_by_key(|p| (p.from, p.id)).map(|p| p.id)
    }

    // A tenant's use of its own promises.

    /// Finds an allocation within the active promises of the request's own tenant.
    pub(super) fn fit_inside(&self, key: Option<&K>, request: &Request, now: Instant) -> Option<Fit> {
        if self.promised.list.is_empty() || request.need.gpus == 0 {
            return None;
        }
        let own = |p: &&Promise| p.tenant == request.tenant && p.runs(now);
        let mut inside: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
        let mut idle = 0;
        for share in self.promised.list.iter().filter(own).flat_map(|p| self.use_of(p).1) {
            idle += u64::from(count(std::slice::from_ref(&share)));
            inside.entry(share.node).or_default().extend(share.gpus);
        }
        if idle == 0 || idle < u64::from(request.need.gpus) * u64::from(request.ranks) {
            return None;
        }
        let inside = self.books.only(&inside);
        let mut masks = BTreeMap::new();
        let beside = self.beside(self.conflicts(request, now), &mut masks);
        let also: Vec<&Books> = std::iter::once(&inside).chain(beside).collect();
        let choice = Choice { mix: Some(&self.mix), topologies: &self.topologies, also: &also };
        let found = fit(&self.books, request.ranks, &request.need, &choice)?;
        Some(match key {
            Some(key) => self.away_from_failures(key, request, &choice, found),
            None => found,
        })
    }

    /// The waiting requests of the tenants that have idle promised GPUs, each tenant's in queue order.
    pub(super) fn entitled(&self, now: Instant, may: &dyn Fn(&K) -> bool) -> Vec<K> {
        let idle = self.promised.list.iter().filter(|p| p.runs(now) && !self.use_of(p).1.is_empty());
        let tenants: BTreeSet<&str> = idle.map(|p| p.tenant.as_str()).collect();
        let may = |key: &K| !self.is_capped(key) && may(key);
        tenants
            .into_iter()
            .flat_map(|tenant| self.in_turns(tenant).filter(may).take(self.config.depth))
            .collect()
    }

    /// Grants a request within its tenant's promises, and returns whether it fitted.
    pub(super) fn grant_inside(&mut self, key: K, pass: &mut Pass<K>) -> bool {
        if self.promised.list.is_empty() {
            return false;
        }
        let Some(request) = self.waiting.get(&key).and_then(|w| self.caps.narrow(&key, &w.request)) else {
            return false;
        };
        let Some(Fit { shares, fragments, .. }) = self.fit_inside(Some(&key), &request, pass.now) else {
            return false;
        };
        self.grant(key, request, shares, fragments, Why::Reserved, pass);
        self.note_idle(pass.now);
        true
    }

    /// Preempts the attempts on GPUs whose promise is about to begin. Returns each reservation with its victims, which
    /// are already marked as stopping.
    pub fn clear_promised(&mut self, now: Instant) -> Vec<(JobId, Vec<K>)> {
        let mut due: Vec<(JobId, Vec<K>)> = Vec::new();
        for p in self.promised.list.iter().filter(|p| p.from <= now + self.config.notice && p.until > now) {
            let stays = |r: &Running| {
                r.request.tenant != p.tenant
                    && !r.stopping
                    && self.is_preemptible(&r.request)
                    && !ends_by(r, p.from, now)
                    && r.shares.iter().any(|s| p.has(s) > 0)
            };
            let victims = self.running.iter().filter(|(_, r)| stays(r)).map(|(key, _)| *key).collect();
            due.push((p.id, victims));
        }
        for (_, victims) in &mut due {
            // An attempt may be on the GPUs of two promises.
            victims.retain(|key| self.running.get(key).is_some_and(|r| !r.stopping));
            for victim in victims.iter() {
                self.stops(victim, now + self.config.notice);
            }
        }
        due.retain(|(_, victims)| !victims.is_empty());
        due
    }
}

#[cfg(test)]
#[path = "promised_tests.rs"]
mod tests;
