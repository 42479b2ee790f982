//! Keeps tenants within the operator's caps on their GPUs at this cluster.
//!
//! Whatever could run without a further decision holds a part of its tenant's caps: attempts, grants, requests for which
//! others are being preempted, and what the caller has put into the queue of the cluster's own scheduler. Each counts in
//! full against every cap on a model that it may get.
//!
//! A request for which no acceptable model has room is left out of a pass, so it reserves and preempts nothing. The
//! first such request keeps the cap from its tenant's later ones, because small jobs would otherwise starve a large one.

use std::collections::{BTreeMap, BTreeSet};

use starling_model::cause::Cause;
use starling_model::report::caps::{Cap, TenantCaps};
use starling_model::resources::gpu_share;

use super::{Request, Scheduler};
use crate::books::{NodeShare, models_of};

/// GPUs that a job could get without a grant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holding<K> {
    /// The request.
    pub key: K,
    /// The request's tenant.
    pub tenant: String,
    /// The thousandths of a GPU. An unknown amount fills the caps.
    pub milli: Option<u64>,
    /// The pools from which they may come. An empty list stands for any.
    pub pools: Vec<u16>,
}

/// What a request counts against caps: the thousandths of a GPU that its job has asked for.
pub fn charge_of(request: &Request) -> u64 {
    gpu_share::milli(request.gpus(), request.need.share)
}

/// One cap and its use, in thousandths of a GPU.
#[derive(Debug, Clone)]
struct Use<K> {
    cap: Cap,
    /// The pools that the cap covers.
    pools: Vec<u16>,
    used: u64,
    /// The part of `used` that is only queued at the cluster's own scheduler.
    queued: u64,
    /// The part of `used` that never ends by itself.
    endless: u64,
    /// The first request that waits for the cap, and its priority.
    kept_for: Option<(K, u8)>,
    /// The requests that come before that one.
    ahead: BTreeSet<K>,
}

impl<K: Copy + Ord> Use<K> {
    fn covers_any(&self, pools: &[u16]) -> bool {
        self.cap.model.is_none() || pools.is_empty() || pools.iter().any(|pool| self.pools.contains(pool))
    }

    fn has_room(&self, milli: u64) -> bool {
        milli == 0 || self.used.saturating_add(milli) <= self.cap.milli()
    }

    fn admits(&self, key: &K, request: &Request) -> bool {
        let is_kept = self.kept_for.is_some_and(|(first, priority)| {
            first != *key && priority >= request.priority && !self.ahead.contains(key)
        });
        self.has_room(charge_of(request)) && !is_kept
    }
}

/// The caps of all tenants with their use, as of the last [`Scheduler::count_caps`] and the decisions since.
#[derive(Debug, Clone)]
pub struct CapTable<K> {
    uses: BTreeMap<String, Vec<Use<K>>>,
    /// The pools for which each holder is counted.
    holders: BTreeMap<K, Vec<u16>>,
}

impl<K> Default for CapTable<K> {
    fn default() -> Self {
        Self { uses: BTreeMap::new(), holders: BTreeMap::new() }
    }
}

impl<K: Copy + Ord> CapTable<K> {
    fn covering<'a>(
        &'a self,
        tenant: &str,
        pools: &'a [u16],
    ) -> impl Iterator<Item = &'a Use<K>> + use<'a, K> {
        self.uses.get(tenant).into_iter().flatten().filter(move |one| one.covers_any(pools))
    }

    /// The pools that a request may use, or `None` if no cap applies. A holder may use those that add no further cap.
    pub fn open_pools(&self, key: &K, request: &Request) -> Option<Vec<u16>> {
        if request.need.gpus == 0 || !self.uses.contains_key(&request.tenant) {
            return None;
        }
        let held = self.holders.get(key);
        let admits =
            |one: &Use<K>| held.map_or_else(|| one.admits(key, request), |held| one.covers_any(held));
        let is_open = |pool: &u16| self.covering(&request.tenant, std::slice::from_ref(pool)).all(admits);
        Some(models_of(&request.need).iter().copied().filter(is_open).collect())
    }

    fn blocking<'a>(&'a self, key: &K, request: &'a Request) -> Option<&'a Use<K>> {
        if !self.open_pools(key, request)?.is_empty() || self.holders.contains_key(key) {
            return None;
        }
        self.covering(&request.tenant, models_of(&request.need)).find(|one| !one.admits(key, request))
    }

    /// Says which cap keeps a request waiting, if one does.
    pub fn why_waits(&self, key: &K, request: &Request) -> Option<String> {
        let Use { cap, used, .. } = self.blocking(key, request)?;
        let needed = charge_of(request);
        let left = cap.milli().saturating_sub(*used);
        Some(Cause::Cap.sentence(if left >= needed {
            format!("of {cap} is kept for an earlier job")
        } else {
            format!("of {cap} has {} left, and the job needs {}", left as f64 / 1e3, needed as f64 / 1e3)
        }))
    }

    /// The request without the models that its caps leave no room on, or `None` if it must wait for a cap.
    pub fn narrow(&self, key: &K, request: &Request) -> Option<Request> {
        if self.blocking(key, request).is_some() {
            return None;
        }
        let mut narrowed = request.clone();
        if let Some(open) = self.open_pools(key, request) {
            let models = models_of(&request.need);
            narrowed.need.pools.retain(|pool| open.contains(pool) || !models.contains(pool));
        }
        Some(narrowed)
    }

    /// The cap that so many thousandths of a GPU from these pools would exceed, if any.
    pub fn exceeded<'a>(&'a self, tenant: &str, pools: &'a [u16], milli: u64) -> Option<&'a Cap> {
        self.covering(tenant, pools).find(|one| !one.has_room(milli)).map(|one| &one.cap)
    }

    /// Whether a request would be within its caps if nothing were queued at the cluster's own scheduler.
    pub fn fits_without_queued(&self, request: &Request) -> bool {
        let fits = |one: &Use<K>| {
            one.used.saturating_sub(one.queued).saturating_add(charge_of(request)) <= one.cap.milli()
        };
        let is_open = |pool: &u16| self.covering(&request.tenant, std::slice::from_ref(pool)).all(fits);
        request.need.gpus == 0 || models_of(&request.need).iter().any(is_open)
    }

    /// Counts so many thousandths of a GPU against the caps on these pools.
    pub fn charge(&mut self, tenant: &str, pools: &[u16], milli: u64) {
        self.change(tenant, pools, |one| one.used = one.used.saturating_add(milli));
    }

    fn change(&mut self, tenant: &str, pools: &[u16], change: impl Fn(&mut Use<K>)) {
        for one in self.uses.get_mut(tenant).into_iter().flatten().filter(|one| one.covers_any(pools)) {
            change(one);
        }
    }

    /// Makes a request a holder, unless it is one already.
    pub(super) fn hold(&mut self, key: K, request: &Request, pools: Vec<u16>) {
        if self.uses.contains_key(&request.tenant) && !self.holders.contains_key(&key) {
            self.charge(&request.tenant, &pools, charge_of(request));
            self.holders.insert(key, pools);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.uses.is_empty()
    }

    pub(super) fn is_kept_for(&self, key: &K) -> bool {
        self.uses.values().flatten().any(|one| one.kept_for.is_some_and(|(first, _)| first == *key))
    }

    /// Forgets for whom the caps are kept, before a pass calls [`Self::line_up`] for the requests in their order.
    pub(super) fn begin_pass(&mut self) {
        for one in self.uses.values_mut().flatten() {
            one.kept_for = None;
            one.ahead.clear();
        }
    }

    /// Returns whether the caps let a pass consider this request.
    pub(super) fn line_up(&mut self, key: K, request: &Request) -> bool {
        let passes = self.blocking(&key, request).is_none();
        let milli = charge_of(request);
        self.change(&request.tenant, models_of(&request.need), |one| {
            if one.kept_for.is_some() {
                return;
            }
            if passes {
                one.ahead.insert(key);
            } else if !request.lean && !one.has_room(milli) && one.endless + milli <= one.cap.milli() {
                one.kept_for = Some((key, request.priority));
            }
        });
        passes
    }
}

impl<K: Copy + Ord> Scheduler<K> {
    /// The caps with their use.
    #[doc(hidden)]
    pub fn caps(&self) -> &CapTable<K> {
        &self.caps
    }

    /// Whether a request waits for a cap.
    #[doc(hidden)]
    pub fn is_capped(&self, key: &K) -> bool {
        !self.caps.is_empty()
            && self
                .waiting
                .get(key)
                .is_some_and(|waiting| self.caps.blocking(key, &waiting.request).is_some())
    }

    /// The pools of an allocation. If one of its nodes is unknown, they are all that its request accepts.
    #[doc(hidden)]
    pub fn pools_of(&self, request: &Request, shares: &[NodeShare]) -> Vec<u16> {
        let pool = |share: &NodeShare| Some(self.books.nodes().get(share.node as usize)?.pool);
        let known: Option<BTreeSet<u16>> = shares.iter().map(pool).collect();
        known.map_or_else(|| models_of(&request.need).to_vec(), Vec::from_iter)
    }

    /// Counts what every request except `but` holds of the caps, which is due before each pass. An entry of `queued`
    /// replaces what its key holds otherwise. Returns the entries that do not fit beside those before them.
    #[doc(hidden)]
    pub fn count_caps(&mut self, caps: &TenantCaps, queued: Vec<Holding<K>>, but: Option<&K>) -> Vec<K> {
        let mut old = std::mem::take(&mut self.caps);
        let mut table = CapTable::default();
        for (tenant, own) in caps {
            let mut before = old.uses.remove(tenant).unwrap_or_default().into_iter();
            let unused = |cap: &Cap| {
                let is_covered =
                    |model: &Option<String>| model.as_deref().is_some_and(|model| cap.covers(model));
                let pools =
                    (0..).zip(self.books.pools()).filter(|(_, model)| is_covered(model)).map(|(at, _)| at);
                let (kept_for, ahead) =
                    before.next().map(|one| (one.kept_for, one.ahead)).unwrap_or_default();
                let kept_for = kept_for.filter(|(key, _)| self.waiting.contains_key(key));
                Use {
                    cap: cap.clone(),
                    pools: pools.collect(),
                    used: 0,
                    queued: 0,
                    endless: 0,
                    kept_for,
                    ahead,
                }
            };
            table.uses.insert(tenant.clone(), own.iter().map(unused).collect());
        }
        let replaced: BTreeSet<K> = queued.iter().map(|holding| holding.key).chain(but.copied()).collect();
        for (key, held) in &self.running {
            let request = &held.request;
            if caps.contains_key(&request.tenant) && !replaced.contains(key) {
                let pools = self.pools_of(request, &held.shares);
                if held.endless {
                    table.change(&request.tenant, &pools, |one| one.endless += charge_of(request));
                }
                table.hold(*key, request, pools);
            }
        }
        for key in self.pinned().filter(|key| !replaced.contains(*key)) {
            if let Some(waiting) = self.waiting.get(key) {
                table.hold(*key, &waiting.request, old.holders.remove(key).unwrap_or_default());
            }
        }
        let mut excess = Vec::new();
        for Holding { key, tenant, milli, pools } in
            queued.into_iter().filter(|holding| Some(&holding.key) != but)
        {
            if milli.is_some_and(|milli| table.exceeded(&tenant, &pools, milli).is_some()) {
                excess.push(key);
            }
            table.change(&tenant, &pools, |one| {
                let milli = milli.unwrap_or(one.cap.milli());
                one.used = one.used.saturating_add(milli);
                one.queued = one.queued.saturating_add(milli);
            });
            table.holders.insert(key, pools);
        }
        self.caps = table;
        excess
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{ask, at, nodes};
    use super::super::{Config, Decision};
    use super::*;

    /// A node with 8 A100, then one with 8 H100.
    fn cluster() -> Scheduler<u32> {
        let mut all = [nodes(1, 8), nodes(1, 8)].concat();
        all[1].name = "h".into();
        all[1].gpu_model = Some("H100-80G".into());
        Scheduler::new(&all, Config::default())
    }

    fn caps(all: &[(Option<&str>, u64)]) -> TenantCaps {
        let cap = |(model, gpus): &(Option<&str>, u64)| Cap { model: model.map(Into::into), gpus: *gpus };
        [("t".into(), all.iter().map(cap).collect())].into()
    }

    fn join(s: &mut Scheduler<u32>, key: u32, gpus: u32) {
        s.join(key, Request { since: key.into(), ..ask(s, 1, gpus, None) }, at(0));
    }

    /// The granted requests, each with its node.
    fn pass(s: &mut Scheduler<u32>, caps: &TenantCaps) -> Vec<(u32, u32)> {
        s.count_caps(caps, Vec::new(), None);
        let granted = |decision| match decision {
            Decision::Grant { key, shares, .. } => (key, shares[0].node),
            other => panic!("{other:?}"),
        };
        s.decide(at(1_000), &|_| true).into_iter().map(granted).collect()
    }

    #[test]
    fn one_pass_keeps_to_the_cap_on_a_model_and_to_that_on_all() {
        let caps = caps(&[(None, 10), (Some("A100"), 2)]);
        let mut s = cluster();
        for key in 0..9 {
            join(&mut s, key, 2);
        }
        let granted = pass(&mut s, &caps);
        assert_eq!((granted.len(), granted.iter().filter(|(_, node)| *node == 0).count()), (5, 1));
        let why = s.caps().why_waits(&5, &ask(&s, 1, 2, None));
        assert_eq!(why.as_deref(), Some("the tenant's cap of 10 GPUs has 0 left, and the job needs 2"));
    }

    #[test]
    fn a_capped_request_reserves_and_preempts_nothing_and_is_not_starved() {
        let caps = caps(&[(None, 8)]);
        let mut s = cluster();
        let other = |s: &Scheduler<u32>, gpus| Request {
            tenant: "other".into(),
            preemptible: true,
            ..ask(s, 1, gpus, None)
        };
        join(&mut s, 0, 2);
        s.join(100, other(&s, 8), at(0));
        assert_eq!(pass(&mut s, &caps).len(), 2);
        s.join(1, Request { priority: 90, token: true, ..ask(&s, 1, 8, None) }, at(0));
        join(&mut s, 2, 1);
        s.join(101, other(&s, 6), at(0));
        assert_eq!(Vec::from_iter(pass(&mut s, &caps).iter().map(|(key, _)| *key)), [101]);
        assert_eq!((s.reservations().len(), s.victims_of(&1, at(0)), s.is_capped(&2)), (0, None, true));
        // No end will make room beside a service's replica, so nothing is kept for the large job.
        s.end(&101, at(0));
        s.runs_until_stopped(&0);
        assert_eq!(Vec::from_iter(pass(&mut s, &caps).iter().map(|(key, _)| *key)), [2]);
    }

    #[test]
    fn what_is_queued_below_counts_and_the_excess_is_named() {
        let caps = caps(&[(None, 4)]);
        let mut s = cluster();
        join(&mut s, 0, 1);
        let holding = |key, milli| Holding { key, tenant: "t".into(), milli, pools: Vec::new() };
        assert_eq!(s.count_caps(&caps, vec![holding(1, Some(3_000))], None), [0; 0]);
        assert!(!s.is_capped(&0));
        assert_eq!(s.count_caps(&caps, vec![holding(1, Some(3_000)), holding(2, Some(2_000))], None), [2]);
        s.count_caps(&caps, vec![holding(1, None)], None);
        assert!(s.is_capped(&0));
    }
}
