//! One scheduling pass over the queue: it grants what fits, and reserves or preempts for what does not.
//!
//! [`Scheduler::decide`] considers the requests in order and returns [`Decision`]s, which the scheduler has already
//! applied to its own state. The first request that does not fit gets a backfill reservation. While that is binding, a
//! request of no higher priority starts only if it ends in time or takes other capacity.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Instant, Span};

use super::backfill::{Kept, Reservation, reserve_by_cost};
use super::drain::Costs;
use super::fair::Tenant;
use super::nodes::{Choice, Fit, fit};
use super::turns::NOBODY;
use super::{PendingPreemption, RESERVATIONS_MAX, Request, Running, SLACK, Scheduler, Standings, preempt};
use crate::books::{Books, Need, NodeShare, models_of};

/// The most requests for which one pass seeks victims.
const PREEMPTS_MAX: usize = 4;
/// The most entries in the cache of needs that did not fit.
const MISSES_MAX: usize = 4_096;
/// How long a request stays at the front after its victims have ended.
const PIN_AFTER_VICTIMS_END: Span = Span::secs(60);

/// Why a request starts now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Why {
    /// No reservation is in its way.
    InOrder,
    /// The request is backfilled: it will end before the earliest reserved start, which is this time.
    EndsBefore(Instant),
    /// The request is backfilled: it takes nothing that the reservations of those ahead will need.
    Beside,
    /// The request uses its tenant's advance reservation.
    Reserved,
}

/// An action for the caller to carry out. The scheduler has already recorded it as done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision<K> {
    /// The request gets this allocation and counts as running. `end` or `take_back` undoes that.
    Grant {
        /// The request.
        key: K,
        /// The allocation of each rank.
        shares: Vec<NodeShare>,
        /// Expected growth of fragmentation, thousandths of a GPU.
        fragments: i64,
        /// The reason why it may start now.
        why: Why,
    },
    /// The victims must be told to stop, to make room for a request.
    Preempt {
        /// The request that gets their capacity.
        key: K,
        /// The attempts to stop, the lowest priority and the youngest first.
        victims: Vec<K>,
    },
}

impl<K: Copy + Ord> Scheduler<K> {
    /// Runs one pass over the front of the queue. `may` is false for requests that must not start now, for example
    /// because their coordinator is unreachable.
    pub fn decide(&mut self, now: Instant, may: &dyn Fn(&K) -> bool) -> Vec<Decision<K>> {
        self.decide_until(now, may, &|_| false)
    }

    /// Like [`Self::decide`], but the pass ends after a grant for which `last` is true: the caller knows of requests
    /// that are next and have not joined yet.
    pub fn decide_until(
        &mut self,
        now: Instant,
        may: &dyn Fn(&K) -> bool,
        last: &dyn Fn(&K) -> bool,
    ) -> Vec<Decision<K>> {
        self.passes += 1;
        let running = &self.running;
        let pinned = self.pinned.len();
        self.pinned.retain(|_, pin| {
            // The pin lasts until the last victim has ended, however late that is.
            if pin.victims.iter().any(|victim| running.contains_key(victim)) {
                pin.until = now + PIN_AFTER_VICTIMS_END;
            }
            pin.until > now
        });
        self.changes += u64::from(self.pinned.len() < pinned);
        // Requests that must not start now do not count towards the depth.
        let depth = self.config.depth;
        let looked_at = self.config.depth.saturating_mul(8);
        let mut caps = std::mem::take(&mut self.caps);
        caps.begin_pass();
        let is_considered = |key: &K| {
            (caps.is_empty() || self.waiting.get(key).is_none_or(|w| caps.line_up(*key, &w.request)))
                && may(key)
        };
        let order: Vec<K> = self.in_order(now).take(looked_at).filter(is_considered).take(depth).collect();
        self.caps = caps;
        let mut pass = Pass { now, ..Pass::default() };
        self.reservations.clear();
        self.yielding.clear();
        self.note_idle(now);
        self.advance_earmarks(may, &mut pass);
        for key in self.entitled(now, may) {
            self.grant_inside(key, &mut pass);
        }
        for key in order {
            self.consider(key, &mut pass);
            if self.running.contains_key(&key) && last(&key) {
                // The pass was cut short, so the holds and queue heads of the previous pass stay in place.
                return pass.out;
            }
        }
        self.record_holds(now);
        self.buffer_waits = pass.buffer_waits;
        self.heads = pass.lean.iter().map(|(key, _)| *key).collect();
        pass.out
    }

    /// Considers a request that has just joined, when no capacity was freed. It runs a full pass only if the request
    /// outranks a reservation, may preempt, or could get a reservation itself.
    pub fn decide_one(&mut self, key: K, now: Instant, may: &dyn Fn(&K) -> bool) -> Vec<Decision<K>> {
        self.decide_one_until(key, now, may, &|_| false)
    }

    /// Like [`Self::decide_one`], with `last` as in [`Self::decide_until`].
    pub fn decide_one_until(
        &mut self,
        key: K,
        now: Instant,
        may: &dyn Fn(&K) -> bool,
        last: &dyn Fn(&K) -> bool,
    ) -> Vec<Decision<K>> {
        let Some(request) = self.waiting.get(&key).map(|w| w.request.clone()) else {
            return Vec::new();
        };
        if self.is_capped(&key) || !may(&key) {
            return Vec::new();
        }
        let outranks_reservation = self.reservations.iter().any(|r| r.priority < request.priority);
        let is_first_of_its_kind = !self.missed(&request);
        let mut pass = Pass { now, joined: true, ..Pass::default() };
        let could_reserve = !request.lean && self.may_reserve(&request.need, &pass);
        self.note_idle(now);
        if self.grant_inside(key, &mut pass) {
            return pass.out;
        }
        if !outranks_reservation && !request.token && (!request.earmark || request.is_standby()) {
            self.consider(key, &mut pass);
            let decided = !pass.out.is_empty();
            if decided || !is_first_of_its_kind || !could_reserve {
                return pass.out;
            }
        }
        self.decide_until(now, may, last)
    }

    /// Whether the same need with no more ranks has failed to fit since capacity was last freed.
    fn missed(&self, request: &Request) -> bool {
        self.misses.get(&request.need).is_some_and(|ranks| *ranks <= request.ranks)
    }

    /// Whether another backfill reservation is allowed, and no request at the front competes for the same GPU models.
    pub(super) fn may_reserve(&self, need: &Need, pass: &Pass<K>) -> bool {
        let apart =
            |b: &Need| need.gpus > 0 && b.gpus > 0 && !models_of(need).iter().any(|p| b.pools.contains(p));
        let of = |r: &Reservation<K>| self.waiting.get(&r.key).is_none_or(|w| apart(&w.request.need));
        self.reservations.len() + pass.lean.len() < RESERVATIONS_MAX
            && self.reservations.iter().all(of)
            && pass.lean.iter().all(|(_, need)| apart(need))
    }

    /// Grants a request if it fits and delays no reservation. Otherwise it may reserve or preempt for the request.
    fn consider(&mut self, key: K, pass: &mut Pass<K>) {
        let now = pass.now;
        let Some(waiting) = self.waiting.get(&key) else { return };
        if self.has_earmark(&key) || pass.earmarked == Some(waiting.tenant) {
            return;
        }
        // Most requests are like one that did not fit, so this is checked before the request is cloned.
        if self.missed(&waiting.request) && (pass.joined || !self.may_reserve(&waiting.request.need, pass)) {
            return;
        }
        let Some(request) = self.caps.narrow(&key, &waiting.request) else { return };
        if self.in_buffer(&key, &request) {
            // Others may overtake it until `starve_after`. After that, GPUs freed outside the buffer are kept for it.
            let behind = pass.buffer_waits.is_some_and(|(_, priority)| request.priority <= priority);
            if !behind && !pass.joined && self.is_starving(&request, now) {
                pass.buffer_waits = Some((key, request.priority));
            }
            return;
        }
        if request.need.gpus > 0
            && pass.buffer_waits.is_some_and(|(_, priority)| request.priority <= priority)
            && !self.uses_buffer(&key, &request)
        {
            return;
        }
        let kept = self.conflicts(&request, now);
        let kind = (request.ranks, request.need.clone(), kept);
        let ends = request.max_runtime.map(|run| now + SLACK + run);
        let in_time = |r: &Reservation<K>| ends.is_some_and(|end| r.at.is_some_and(|at| end <= at));
        if !self.missed(&request) {
            let bars = |r: &&Reservation<K>| r.binding && r.key != key && r.priority >= request.priority;
            let barring: Vec<&Reservation<K>> = self.reservations.iter().filter(bars).collect();
            let mut also: Vec<&Books> = barring.iter().filter(|r| !in_time(r)).map(|r| &r.future).collect();
            let barred = !also.is_empty();
            // The allocation must also avoid other tenants' promises.
            let beside = self.beside(kept, &mut pass.beside);
            also.extend(beside);
            let choice = Choice { mix: Some(&self.mix), topologies: &self.topologies, also: &also };
            // With no whole GPU free outside the buffer, a fractional request must go on a partly used GPU.
            let shared_only = self.lacks_spare_gpus(&key, &request);
            let found = if barred && pass.barred.contains(&kind) {
                None
            } else if shared_only {
                let Some(share) = self.books.fit_on_shared_gpu(&request.need, &also) else { return };
                Some(Fit { shares: vec![share], fragments: 0, spread: 0 })
            } else {
                fit(&self.books, request.ranks, &request.need, &choice)
                    .map(|found| self.away_from_failures(&key, &request, &choice, found))
            };
            if let Some(Fit { shares, fragments, .. }) = found {
                let why = if barred {
                    Why::Beside
                } else if let Some(at) = barring.iter().filter_map(|r| r.at).min() {
                    Why::EndsBefore(at)
                } else {
                    Why::InOrder
                };
                return self.grant(key, request, shares, fragments, why, pass);
            }
            let unpromised: Vec<&Books> = beside.into_iter().collect();
            let open = Choice { also: &unpromised, ..choice };
            if barred && fit(&self.books, request.ranks, &request.need, &open).is_some() {
                // The request would fit, but would delay a reservation.
                pass.barred.insert(kind);
                return;
            }
            let all = Choice { also: &[], ..choice };
            let only_promised =
                beside.is_some() && fit(&self.books, request.ranks, &request.need, &all).is_some();
            if !only_promised && self.misses.len() < MISSES_MAX {
                let least = self.misses.entry(kind.1).or_insert(kind.0);
                *least = kind.0.min(*least);
            }
        }
        if pass.joined || request.is_standby() || !self.may_reserve(&request.need, pass) {
            return;
        }
        if request.lean && !request.token {
            // The request counts as first in line, but gets no reservation.
            pass.lean.push((key, request.need));
        } else {
            self.wait_for(key, &request, pass);
            // The victims would stop in vain if the tenant's other jobs took the cap meanwhile.
            if self.pinned().any(|pinned| *pinned == key) {
                self.caps.hold(key, &request, models_of(&request.need).to_vec());
            }
        }
    }

    /// Moves a request from the queue to the running set.
    pub(super) fn grant(
        &mut self,
        key: K,
        request: Request,
        shares: Vec<NodeShare>,
        fragments: i64,
        why: Why,
        pass: &mut Pass<K>,
    ) {
        let ends = request.max_runtime.map(|run| pass.now + SLACK + run);
        // The queue has the request with all of its models, which it needs again if the grant is taken back.
        let (request, submitter) = self.unqueue(&key).map_or((request, NOBODY), |w| (w.request, w.submitter));
        if !self.caps.is_empty() {
            let pools = self.pools_of(&request, &shares);
            self.caps.hold(key, &request, pools);
        }
        self.pinned.remove(&key);
        self.drop_earmark(&key);
        self.reservations.retain(|r| r.key != key);
        self.books.take(&shares, &request.need);
        self.note_grant(&shares, &request.need, &mut pass.beside);
        for r in &mut self.reservations {
            let gone = ends.is_some_and(|end| r.at.is_some_and(|at| end <= at));
            if !gone {
                r.future.take(&shares, &request.need);
            }
        }
        let tenant = self.accounts.name(&request.tenant, pass.now);
        let share = self.share_of(&request);
        self.accounts.hold(tenant, share, pass.now);
        self.submitters.hold(submitter, share);
        let running = Running {
            request,
            shares: shares.clone(),
            started: pass.now,
            ends,
            stopping: false,
            endless: false,
            tenant,
            submitter,
            share,
        };
        self.running.insert(key, running);
        pass.out.push(Decision::Grant { key, shares, fragments, why });
    }

    /// Handles the first request that does not fit: preempts for it if that is allowed, and makes its backfill
    /// reservation.
    fn wait_for(&mut self, key: K, request: &Request, pass: &mut Pass<K>) {
        let now = pass.now;
        let mut found = self.reserve(key, request, now);
        let soon = found.as_ref().and_then(|r| r.at).is_some_and(|at| at <= now + self.config.notice);
        let needed = !soon || request.token || !self.earmarks.is_empty();
        if self.config.preemption && request.earmark && needed && self.earmark(key, request, pass) {
            return;
        }
        let may_preempt =
            self.config.preemption && request.token && !request.earmark && !self.pinned.contains_key(&key);
        if may_preempt && pass.preempts < PREEMPTS_MAX && !soon {
            pass.preempts += 1;
            let victims = self.victims_for(&key, request, now);
            if let Some(victims) = victims.filter(|v| !v.is_empty()) {
                let by = now + self.config.notice;
                for victim in &victims {
                    self.stops(victim, by);
                }
                self.pinned.insert(
                    key,
                    PendingPreemption { until: by + PIN_AFTER_VICTIMS_END, victims: victims.clone() },
                );
                pass.out.push(Decision::Preempt { key, victims });
                found = self.reserve(key, request, now);
            }
        }
        if let Some(mut reservation) = found {
            let starves = self.is_starving(request, now);
            let pinned = self.pinned.contains_key(&key);
            reservation.binding |= starves || pinned;
            if reservation.at.is_none() && starves && !pinned && !self.may_hold_nodes(&key, request) {
                // Like an opportunistic (`lean`) request, it counts as first in line, but gets no reservation.
                self.yielding.insert(key);
                pass.lean.push((key, request.need.clone()));
                return;
            }
            self.reservations.push(reservation);
        }
    }

    /// Whether the request has waited for `starve_after`, so that others may no longer overtake it freely.
    fn is_starving(&self, request: &Request, now: Instant) -> bool {
        let waited = i64::try_from(now.0).unwrap_or(i64::MAX).saturating_sub(request.since);
        waited >= i64::try_from(self.config.starve_after.0).unwrap_or(i64::MAX)
    }

    /// Computes a request's backfill reservation.
    pub(super) fn reserve(&self, key: K, request: &Request, now: Instant) -> Option<Reservation<K>> {
        let choice = Choice { mix: None, topologies: &self.topologies, also: &[] };
        let asked = (key, request.priority, request.ranks, &request.need);
        let withhold = |books: &mut Books, at: Instant, gone: &dyn Fn(&K) -> bool| {
            self.withhold(books, self.others_at(&request.tenant, at), gone);
        };
        let kept = Kept { moments: self.promise_ends(now), withhold: &withhold };
        let kept = (!self.promises().is_empty()).then_some(kept);
        // A request for one GPU takes the first that comes free, wherever that is.
        let costs = (request.gpus() > 1).then(|| Costs::new(self.running.values(), self.kept.get(&key), now));
        let ending = self.running.iter().filter(|(_, r)| !r.endless || r.ends.is_some());
        reserve_by_cost(&self.books, ending, asked, kept.as_ref(), &choice, costs.as_ref(), now)
    }

    /// Chooses the attempts that a request would preempt.
    pub(super) fn victims_for(&self, key: &K, request: &Request, now: Instant) -> Option<Vec<K>> {
        let asked = (request.priority, request.ranks, &request.need);
        let mut loans = self.loans_for(key, request).map(Cow::Borrowed);
        for (_, r) in self.earmarked_victims() {
            if let Some(left) = loans.as_mut().and_then(|l| l.to_mut().borrowed.get_mut(&r.request.tenant)) {
                *left = left.saturating_sub(r.request.gpus());
            }
        }
        let bits = self.conflicts(request, now);
        let withhold = |books: &mut Books, gone: &dyn Fn(&K) -> bool| {
            self.deduct_earmarks(books, request.earmark);
            self.withhold(books, bits, gone);
        };
        // A job that would exceed its own tenant's guarantee may not preempt tenants that are within theirs. They would
        // reclaim the capacity at once, and the two would preempt each other for ever.
        let Standings { owns, borrowed, .. } = &self.standings;
        let would_borrow = owns.get(&request.tenant).is_some_and(|unused| request.gpus() > *unused);
        let is_guaranteed =
            |of: &String| *of != request.tenant && owns.contains_key(of) && !borrowed.contains_key(of);
        let barred =
            |r: &Running| self.pinned_by(bits, r) || would_borrow && is_guaranteed(&r.request.tenant);
        let promised = preempt::Promised { withhold: &withhold, barred: &barred };
        let earmarked: BTreeSet<&K> = self.earmarked_victims().map(|(key, _)| key).collect();
        let running = self.running.iter().filter(|(key, _)| !earmarked.contains(key));
        preempt::victims(&self.books, running, asked, loans.as_deref(), &promised, now)
    }

    /// The number of attempts that this request would have to preempt here, or `None` if preemption would not help. The
    /// job's coordinator uses it to choose the cluster that gets the token.
    pub fn victims_of(&self, key: &K, now: Instant) -> Option<usize> {
        if !self.config.preemption {
            return None;
        }
        let request = self.caps.narrow(key, &self.waiting.get(key)?.request)?;
        self.victims_for(key, &request, now).map(|v| v.len())
    }

    /// The guaranteed shares, if the request is within its tenant's guarantee and so may reclaim borrowed GPUs.
    fn loans_for(&self, key: &K, request: &Request) -> Option<&Standings<K>> {
        let wants = u64::from(request.need.gpus) * u64::from(request.ranks);
        let owns = self.standings.owns.get(&request.tenant).copied()?;
        // Preemptions for the tenant's other requests have already claimed a part of the guarantee.
        let pinned = self.pinned().filter(|other| *other != key).filter_map(|k| self.waiting.get(k));
        let of = pinned.map(|w| &w.request).filter(|r| r.tenant == request.tenant);
        let taken: u64 = of.map(|r| u64::from(r.need.gpus) * u64::from(r.ranks)).sum();
        (wants > 0 && owns >= wants.saturating_add(taken)).then_some(&self.standings)
    }
}

/// State of one pass.
pub(super) struct Pass<K> {
    pub(super) now: Instant,
    /// The decisions so far.
    pub(super) out: Vec<Decision<K>>,
    /// Whether only one new request is considered. It gets no reservation, because those are for the front of the
    /// queue.
    joined: bool,
    /// The kinds of requests (ranks, need, conflicting promises) that would fit, but would delay a reservation.
    barred: BTreeSet<(u32, Need, u64)>,
    /// A cache of the capacity that is free outside each set of advance reservations ("promises"), by its bit mask.
    beside: BTreeMap<u64, Books>,
    /// The number of requests for which victims were sought.
    preempts: usize,
    /// The tenant that got an earmark. Its other requests wait for the next pass, in which its quota counts the earmark.
    pub(super) earmarked: Option<Tenant>,
    /// The request that waits for enough free GPUs outside the buffer, with its priority.
    buffer_waits: Option<(K, u8)>,
    /// The requests at the front that have no reservation here, with their needs.
    lean: Vec<(K, Need)>,
}

impl<K> Default for Pass<K> {
    fn default() -> Self {
        Self {
            now: Instant(0),
            out: Vec::new(),
            joined: false,
            barred: BTreeSet::new(),
            beside: BTreeMap::new(),
            preempts: 0,
            earmarked: None,
            buffer_waits: None,
            lean: Vec::new(),
        }
    }
}
