//! Requests for capacity, and how they join the queue, start and end.

use std::collections::BTreeMap;

use starling_base::{Instant, Span};

use super::fair::Tenant;
use super::nodes::{Choice, fit};
use super::turns::{NOBODY, Submitter};
use super::{SLACK, Scheduler};
use crate::books::{Books, Need, NodeShare};

/// A job's request for capacity at this cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The tenant that is charged for it.
    pub tenant: String,
    /// The priority, from 0 to 100.
    pub priority: u8,
    /// The number of ranks, which all start together.
    pub ranks: u32,
    /// The resources of each rank, from [`Scheduler::need`].
    pub need: Need,
    /// The time limit. Without one, the end is unknown.
    pub max_runtime: Option<Span>,
    /// Whether a higher priority may preempt it.
    pub preemptible: bool,
    /// Whether it may preempt here. The job's coordinator gives this token to only one cluster.
    pub token: bool,
    /// Whether it is one part of a job that needs several clusters. Capacity that it can preempt is earmarked before it
    /// has the token.
    pub earmark: bool,
    /// Whether it is opportunistic: it is granted when it fits, but gets no reservation, because it may have one at
    /// another cluster. While it is the first that does not fit, no request behind it gets one here either.
    pub lean: bool,
    /// The start of its wait, in microseconds on this cluster's clock. It is negative if that was before the clock's
    /// start.
    pub since: i64,
}

impl Request {
    /// The GPUs of all ranks. A fraction counts as one.
    pub fn gpus(&self) -> u64 {
        u64::from(self.need.gpus).saturating_mul(self.ranks.into())
    }
    /// Whether this is a standby request: it seeks room for a job that is still running, so it must delay nobody while
    /// it does not fit. It is encoded as `lean` plus `earmark`, which never occur together otherwise.
    pub(super) fn is_standby(&self) -> bool {
        self.lean && self.earmark
    }
    /// The GPU demand of all ranks, in thousandths of a GPU.
    pub(super) fn milli(&self) -> u64 {
        let each = u64::from(self.need.gpus) * u64::from(self.need.milli);
        each.saturating_mul(u64::from(self.ranks))
    }
}

/// A request in the queue, with its tenant's account and the dominant share of the cluster that it would hold.
#[derive(Debug, Clone)]
pub(super) struct Waiting {
    pub(super) request: Request,
    pub(super) tenant: Tenant,
    pub(super) submitter: Submitter,
    pub(super) share: f64,
}

/// A grant or an attempt that holds capacity.
#[derive(Debug, Clone)]
pub struct Running {
    /// The request that was granted.
    pub request: Request,
    /// The allocation of each rank.
    pub shares: Vec<NodeShare>,
    /// The time of the grant, and later that of the attempt's start.
    pub started: Instant,
    /// The latest time at which it ends, if that is known.
    pub ends: Option<Instant>,
    /// Whether it was told to stop.
    pub stopping: bool,
    /// Whether it runs until it is stopped.
    pub(super) endless: bool,
    pub(super) tenant: Tenant,
    pub(super) submitter: Submitter,
    pub(super) share: f64,
}

impl<K: Copy + Ord> Scheduler<K> {
    /// The dominant share of the cluster that a request would hold.
    pub(super) fn share_of(&self, request: &Request) -> f64 {
        let need = &request.need;
        let all = self.books.totals();
        let part = |one: u64, all: u64| if all == 0 { 0.0 } else { one as f64 / all as f64 };
        let gpus = u64::from(need.gpus).saturating_mul(u64::from(need.milli));
        let one = part(gpus, all.milli).max(part(need.cpus, all.cpus)).max(part(need.memory, all.memory));
        (one * f64::from(request.ranks)).min(1.0)
    }

    /// Queues a request, or updates a queued one without resetting its age. Does nothing if the key already holds
    /// capacity.
    pub fn join(&mut self, key: K, mut request: Request, now: Instant) {
        if self.running.contains_key(&key) {
            return;
        }
        if let Some(old) = self.waiting.get_mut(&key) {
            request.since = request.since.min(old.request.since);
            if request == old.request {
                return;
            }
        } else {
            self.mix.note(&request.need, request.ranks);
        }
        let returns = self.returning.contains(&key);
        let submitter = self.unqueue(&key).map_or(NOBODY, |old| old.submitter);
        self.enqueue(key, request, submitter, now);
        if returns {
            self.returning.insert(key);
        }
    }

    fn enqueue(&mut self, key: K, request: Request, submitter: Submitter, now: Instant) {
        let tenant = self.accounts.name(&request.tenant, now);
        let share = self.share_of(&request);
        self.queue.insert_for(request.priority, tenant, submitter, (request.since, key));
        self.submitters.count_waiting(submitter, 1);
        *self.queued_needs.entry(request.need.clone()).or_default() += u64::from(request.ranks);
        self.waiting.insert(key, Waiting { request, tenant, submitter, share });
        self.changes += 1;
    }

    pub(super) fn unqueue(&mut self, key: &K) -> Option<Waiting> {
        let waiting = self.waiting.remove(key)?;
        self.changes += 1;
        self.returning.remove(key);
        let entry = (waiting.request.since, *key);
        self.queue.remove_for(waiting.request.priority, waiting.tenant, waiting.submitter, entry);
        self.submitters.count_waiting(waiting.submitter, -1);
        self.accounts.leave(waiting.tenant);
        if let Some(ranks) = self.queued_needs.get_mut(&waiting.request.need) {
            *ranks = ranks.saturating_sub(u64::from(waiting.request.ranks));
            if *ranks == 0 {
                self.queued_needs.remove(&waiting.request.need);
            }
        }
        Some(waiting)
    }

    /// Removes a request from the queue. Returns whether it was waiting.
    pub fn leave(&mut self, key: &K) -> bool {
        self.pinned.remove(key);
        self.avoided.remove(key);
        self.drop_earmark(key);
        self.refill_earmarks();
        let left = self.unqueue(key).is_some();
        if left && self.reservations.iter().any(|r| r.key == *key) {
            self.reservations.clear();
        }
        left
    }

    /// Finds an allocation regardless of the queue, but outside other tenants' advance reservations. This is for an
    /// attempt that the job's replicated record already assigns to this cluster.
    pub fn fit_now(&self, request: &Request, now: Instant) -> Option<Vec<NodeShare>> {
        if let Some(inside) = self.fit_inside(None, request, now) {
            return Some(inside.shares);
        }
        let mut masks = BTreeMap::new();
        let also: Vec<&Books> = self.beside(self.conflicts(request, now), &mut masks).into_iter().collect();
        let choice = Choice { mix: Some(&self.mix), topologies: &self.topologies, also: &also };
        fit(&self.books, request.ranks, &request.need, &choice).map(|f| f.shares)
    }

    /// Records that a request holds this allocation from now on.
    pub fn start(&mut self, key: K, request: Request, shares: Vec<NodeShare>, now: Instant) {
        let submitter = self.submitter_number(&key);
        self.leave(&key);
        self.end(&key, now);
        self.empty_earmarks();
        self.books.take(&shares, &request.need);
        self.refill_earmarks();
        let tenant = self.accounts.name(&request.tenant, now);
        let share = self.share_of(&request);
        self.accounts.hold(tenant, share, now);
        self.submitters.hold(submitter, share);
        for r in &mut self.reservations {
            r.future.take(&shares, &request.need);
        }
        let ends = request.max_runtime.map(|run| now + SLACK + run);
        self.changes += 1;
        self.running.insert(
            key,
            Running {
                request,
                shares,
                started: now,
                ends,
                stopping: false,
                endless: false,
                tenant,
                submitter,
                share,
            },
        );
    }

    /// Notes that the attempt has started, so that its time limit counts from now.
    pub fn begins(&mut self, key: &K, now: Instant) {
        if let Some(r) = self.running.get_mut(key) {
            r.started = now;
            self.submitters.started(r.submitter);
            r.ends = r.request.max_runtime.map(|run| now + run);
            self.changes += 1;
        }
    }

    /// Gives an attempt that holds capacity another time limit.
    #[doc(hidden)]
    pub fn run_for(&mut self, key: &K, limit: Span) {
        if let Some(r) = self.running.get_mut(key) {
            r.request.max_runtime = Some(limit);
            r.ends = Some(r.started + limit);
            self.changes += 1;
        }
    }

    /// Changes the priority of an attempt that holds capacity.
    pub fn reprioritise(&mut self, key: &K, priority: u8, preemptible: bool) {
        if let Some(r) = self.running.get_mut(key) {
            r.request.priority = priority;
            r.request.preemptible = preemptible;
            self.changes += 1;
        }
    }

    /// Notes that an attempt never ends by itself, like a service's replica, so that no node is drained to wait for it.
    pub fn runs_until_stopped(&mut self, key: &K) {
        if let Some(r) = self.running.get_mut(key) {
            r.endless = true;
            self.changes += 1;
        }
    }

    /// Notes that an attempt was told to stop, and will have ended `by` then.
    pub fn stops(&mut self, key: &K, by: Instant) {
        if let Some(r) = self.running.get_mut(key) {
            r.stopping = true;
            r.ends = Some(r.ends.map_or(by, |end| end.min(by)));
            self.changes += 1;
        }
    }

    /// Releases the capacity of a grant or an attempt, and returns its entry.
    pub fn end(&mut self, key: &K, now: Instant) -> Option<Running> {
        let r = self.running.remove(key)?;
        self.changes += 1;
        self.books.give(&r.shares, &r.request.need);
        self.refill_earmarks();
        self.misses.clear();
        self.accounts.hold(r.tenant, -r.share, now);
        self.accounts.leave(r.tenant);
        self.submitters.release(r.submitter, r.share);
        Some(r)
    }

    /// Adds the runtime of an attempt that ended by itself to the mean.
    pub fn ran(&mut self, span: Span) {
        self.mean.note(span);
    }

    /// Undoes an unused grant or an earmark. The request waits again, and keeps its age.
    pub fn take_back(&mut self, key: &K, now: Instant) {
        self.drop_earmark(key);
        if let Some(r) = self.end(key, now) {
            self.enqueue(*key, r.request, r.submitter, now);
        }
    }
}
