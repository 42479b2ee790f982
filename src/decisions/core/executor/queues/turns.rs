//! Keeps a tenant's queued allocations in the order of its submitters' turns.
//!
//! The cluster's own scheduler starts allocations in an order of its own, so turns are kept by limiting what waits
//! there. Where other users compete, a place in that queue may have taken hours to earn. A submitter then keeps a few
//! of them, and gives one up only if a teammate could not queue otherwise.

use std::collections::BTreeMap;

use starling_base::Instant;
use starling_protocol::api::AttemptKey;

use super::allocation::Stage;
use super::contention::ContentionLevel;
use super::slots::{CANDIDATES_MAX, PER_KIND, is_same_kind};
use crate::executor::{Context, Executor};

impl Executor {
    /// Withdraws the allocations that would take a teammate's turn. Returns the position of each request within its
    /// tenant, where several submitters wait.
    pub(super) fn keep_turns(&mut self, cx: &mut Context) -> BTreeMap<AttemptKey, usize> {
        self.turns.awaits_slot.clear();
        let mut positions = BTreeMap::new();
        if !self.allocations.is_enabled() {
            return positions;
        }
        let tenants = self.tenants.keys().filter(|tenant| self.sched.has_teammates(tenant));
        for tenant in Vec::from_iter(tenants.cloned()) {
            let order = Vec::from_iter(
                self.sched.in_turns(&tenant).take(CANDIDATES_MAX + self.allocations.all.len()),
            );
            let mut leaving = self.out_of_turn(&order, cx.now.mono);
            if leaving.is_empty()
                && let Some((submitter, displaced)) = self.displaced(cx, &order)
            {
                let mut all = self.allocations.all.values();
                let is_freeing = all.any(|a| a.stage == Stage::Withdrawing && a.row.birth.tenant == tenant);
                if displaced.is_some() || is_freeing {
                    self.turns.awaits_slot.insert(tenant, submitter);
                }
                if !is_freeing {
                    leaving.extend(displaced);
                }
            }
            for key in leaving {
                cx.count("allocations_out_of_turn");
                self.withdraw_allocation(cx, key);
            }
            positions.extend(order.into_iter().zip(0..));
        }
        positions
    }

    /// Whether two requests have the same submitter and wait for the same nodes.
    pub(super) fn are_alike(&self, a: &AttemptKey, b: &AttemptKey) -> bool {
        self.sched.submitter(a) == self.sched.submitter(b)
            && self.sched.request(a).zip(self.sched.request(b)).is_some_and(|(a, b)| is_same_kind(a, b))
    }

    fn is_busy_for(&self, key: &AttemptKey, now: Instant) -> bool {
        let level =
            self.sched.request(key).map(|request| self.allocations.contention.level(&request.need, now));
        level == Some(ContentionLevel::Busy)
    }

    /// The allocations beyond a submitter's few, and those that would overtake a teammate where Starling alone decides
    /// what runs next. `order` has one tenant's waiting requests.
    fn out_of_turn(&self, order: &[AttemptKey], now: Instant) -> Vec<AttemptKey> {
        let Some(first) = order.first() else { return Vec::new() };
        let mut kinds: Vec<(&AttemptKey, usize)> = Vec::new();
        let mut leaving = Vec::new();
        for key in order.iter().filter(|key| self.allocations.is_pending(key)) {
            let requests = self.sched.request(first).zip(self.sched.request(key));
            let overtakes = !self.is_busy_for(key, now)
                && self.sched.submitter(key) != self.sched.submitter(first)
                && requests.is_some_and(|(first, request)| first.competes_with(request));
            if overtakes {
                leaving.push(*key);
            } else if let Some((_, count)) = kinds.iter_mut().find(|(other, _)| self.are_alike(key, other)) {
                *count += 1;
                leaving.extend((*count > PER_KIND).then_some(*key));
            } else {
                kinds.push((key, 1));
            }
        }
        leaving
    }

    /// The first submitter who has no allocation, because those of teammates fill a limit. With it comes the last of
    /// these that is behind it in turn.
    fn displaced(&self, cx: &Context, order: &[AttemptKey]) -> Option<(String, Option<AttemptKey>)> {
        let now = cx.now.mono;
        let queued = Vec::from_iter(
            order.iter().filter(|key| self.queues(&key.job)).map(|key| self.sched.submitter(key)),
        );
        let at = order.iter().position(|key| !queued.contains(&self.sched.submitter(key)))?;
        let key = &order[at];
        let waiting = self.requests.get(&key.job)?;
        let request = self.sched.request(key)?;
        let could_queue = self.allocations.stage(key).is_none()
            && !waiting.terms.gathers
            && self.is_busy_for(key, now)
            && self.sched.may_delegate(key, now)
            && self.room.lacks(&waiting.claim).is_none()
            && self.sched.caps().fits_without_queued(request);
        let lacks_gpus = self.sched.is_capped(key) || !self.quota_covers_another(key);
        if !could_queue || !lacks_gpus && self.limit_for(cx, key).is_none() {
            return None;
        }
        // By default, only jobs of one kind share a limit.
        let any_helps = lacks_gpus || self.allocations.queue?.limits.per_tenant.is_some();
        let helps = |other: &&AttemptKey| {
            self.allocations.is_pending(other)
                && (any_helps || self.sched.request(other).is_some_and(|other| is_same_kind(request, other)))
        };
        Some((waiting.submitter()?.into(), order[at..].iter().rev().find(helps).copied()))
    }

    /// Whether a waiting request must leave the next place in the queue, or the quota, to a teammate.
    pub(super) fn gives_way(&self, key: &AttemptKey) -> bool {
        let Some(waiting) = self.requests.get(&key.job) else { return false };
        let next = self.turns.awaits_slot.get(&waiting.claim.birth.tenant);
        self.sched.waits_for(key)
            && (next.is_some_and(|next| Some(next.as_str()) != waiting.submitter())
                || self.turns.kept_from(&self.room, waiting).is_some())
    }
}
