//! Runs scheduling passes, and turns the scheduler's decisions into capacity offers and preemptions.
//!
//! An offer (`Grant` on the wire) holds capacity for one request for a limited time. It names the cluster's lease, so
//! no offer is made without a fresh one. The scheduler chooses the order; this file tells it which requests are
//! eligible.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Epoch, JobId, PeerName, Span};
use starling_model::record::attempts::stop_cause::StopCause;
use starling_model::report::Liveness;
use starling_protocol::api::{AttemptKey, StopReason};
use starling_protocol::message::{Claim, Message};
use starling_scheduler::schedule::Decision;

use crate::executor::quotas::{PreemptingRequests, keeps_its_turn};
use crate::executor::requests::{HeldOffer, QueuedRequest, lines};
use crate::executor::{Context, Executor, Gates, Leases, Timer};
use crate::register::proposer::PATIENCE;

impl Executor {
    /// Offers capacity to the requests that may start now, in order.
    pub fn queue_changed(&mut self, cx: &mut Context, gates: &mut Gates) {
        self.decide(cx, gates, None);
    }

    /// Resumes making offers once the requests of the dormant jobs that are next have arrived, or the wait is over. A
    /// dormant job waits behind equal jobs in its coordinator's queue ("line"), and has no request yet.
    pub fn resume_queue(&mut self, cx: &mut Context, gates: &mut Gates) {
        if self.lines.resume(cx.now.mono) {
            self.queue_changed(cx, gates);
        }
    }

    /// Runs one scheduling pass and carries out its decisions. With `one`, only that request is new and nothing was
    /// freed.
    pub(crate) fn decide(&mut self, cx: &mut Context, gates: &mut Gates, one: Option<AttemptKey>) {
        if self.closed_for(cx.disk_full, gates.quota).is_some() {
            // Nothing can start here, so the quota that was wanted for waiting requests is left to other clusters.
            return gates.quota.forget_wants();
        }
        if gates.leases.fresh(cx.cfg, cx.now.mono).is_none() {
            return;
        }
        self.fund_arrivals(cx, gates);
        self.offer_allocations(cx, gates);
        // A new request must not take the capacity of one that awaits its quota share, so it waits for a full pass.
        if self.lines.is_paused()
            || one.is_some() && self.awaiting_share.iter().any(|key| self.sched.waits_for(key))
        {
            return;
        }
        let now = cx.now.mono;
        self.note_standings(cx, gates.quota);
        self.note_elsewhere(cx);
        gates.reservations.ready_promises(cx, &mut self.sched);
        let limits = self.quota_room(gates.leases, gates.quota);
        self.count_caps(None);
        self.note_turns(gates.quota, &limits, now);
        let follows = |key: &AttemptKey| {
            self.requests.get(&key.job).is_some_and(|waiting| self.follows_own_attempt(&waiting.claim))
        };
        let following = BTreeSet::from_iter(self.unfunded().filter(follows));
        let held = RefCell::new(Vec::new());
        let unfunded = RefCell::new(BTreeSet::new());
        let quota = &*gates.quota;
        let sched = &mut self.sched;
        let requests = &self.requests;
        let allocations = &self.allocations;
        let view = cx.view;
        let me = &cx.cfg.name;
        // An offer to an unreachable coordinator would only waste capacity.
        let reached = |coordinator: &PeerName| {
            coordinator == me || view.members.get(coordinator).is_none_or(|m| m.liveness != Liveness::Lost)
        };
        // A tenant's requests may preempt only as far as its share covers all of them.
        let promises = RefCell::new(PreemptingRequests::of_pinned(&limits, sched, requests));
        // Requests of tenants that are over their disk share get no offer, and are refused when next repeated.
        let mut crowded = cx.crowding.tenants();
        crowded.retain(|tenant| cx.crowding.refusal_at(view, me, tenant).is_some());
        crowded.extend(cx.crowding.outgrowing.iter().map(String::as_str));
        let crowding = cx.crowding;
        let has_room = |claim: &Claim| {
            !crowded.contains(claim.birth.tenant.as_str()) || !crowding.delays(claim.birth.id(), claim.epoch)
        };
        let stalled = allocations.stalled_lines(now);
        // Holding capacity for a pending allocation would also take quota that a started one may need elsewhere.
        let may_hold = |key: &AttemptKey, waiting: &QueuedRequest| {
            let takes_quota = limits.0.contains_key(&waiting.claim.birth.tenant) && !waiting.terms.token;
            let line = waiting.terms.line.map(|line| line.id).or_else(|| allocations.all.get(key)?.line);
            let mut earlier = self.attempts.range(AttemptKey { epoch: Epoch(0), ..*key }..*key);
            let awaits_earlier = if self.moves.is_ahead(key) {
                following.contains(key)
            } else {
                earlier.any(|(_, attempt)| attempt.precedes_offers(gates.leases))
            };
            allocations.may_hold(key, now)
                && !awaits_earlier
                && (waiting.terms.token || line.is_none_or(|line| !stalled.contains(&line)))
                && !self.moves.passes_quota_on(&waiting.claim.birth.tenant, key)
                && self.turns.kept_from(&limits, waiting).is_none()
                && !(takes_quota && allocations.stage(key).is_some_and(|stage| stage.is_submitted()))
        };
        let may = |key: &AttemptKey| {
            let Some(waiting) = requests
                .get(&key.job)
                .filter(|w| reached(&w.coordinator) && has_room(&w.claim) && may_hold(key, w))
            else {
                return false;
            };
            let mut promises = promises.borrow_mut();
            let lets = promises.lets(&limits, key, &waiting.claim);
            if !lets {
                held.borrow_mut().push(*key);
                if allocations.stage(key).is_none() && keeps_its_turn(waiting, &limits, quota, now) {
                    unfunded.borrow_mut().insert(*key);
                    return true;
                }
            } else if waiting.terms.token {
                promises.add(&limits, *key, &waiting.claim);
            }
            lets
        };
        // A pass stops after the last request of a line with dormant jobs, because it is their turn next.
        let lines = &self.lines;
        let offers = &self.offers;
        let left = RefCell::new(BTreeMap::new());
        let exhausted = RefCell::new(None);
        let last = |key: &AttemptKey| {
            let answers = |(coordinator, _): &lines::LineKey| {
                coordinator == me
                    || view.members.get(coordinator).is_some_and(|m| m.liveness == Liveness::Alive)
            };
            let Some(line) = requests.get(&key.job).and_then(QueuedRequest::line).filter(answers) else {
                return false;
            };
            let Some(head) = lines.head(&line) else { return false };
            if unfunded.borrow().contains(key) {
                return false;
            }
            let mut left = left.borrow_mut();
            let waiting = || head.iter().filter(|job| !offers.contains_key(*job)).count();
            let left: &mut usize = left.entry(line.clone()).or_insert_with(waiting);
            *left = left.saturating_sub(1);
            exhausted.replace((*left == 0).then_some(line));
            *left == 0
        };
        let mut decisions = match one {
            Some(key) => sched.decide_one_until(key, now, &may, &last),
            None => sched.decide_until(now, &may, &last),
        };
        if let Some(line) = exhausted.into_inner() {
            cx.count("queue_pauses");
            let until = self.lines.pause(line, now);
            cx.timers.insert((until, Timer::Offers));
        }
        let held = held.into_inner();
        self.take_back_unfunded(&unfunded.into_inner(), &mut decisions, now);
        self.note_reservations(cx);
        self.handle_over_share(cx, gates, &limits, &held, one.is_none());
        let mut decisions =
            if limits.0.is_empty() { decisions } else { self.quota_trim(cx, &limits, decisions) };
        self.room = limits;
        self.request_quota_for_allocations(gates.quota);
        let (revoked, again) = self.trim_bundles(&mut decisions, now);
        for job in revoked {
            self.tell_position(cx, gates.reservations, job, false);
        }
        if again {
            self.released = true;
            cx.timer_in(Span::ZERO, Timer::Offers);
        }
        for decision in decisions {
            match decision {
                Decision::Grant { key, .. } => {
                    let until = now + self.hold_for_allocation(cx, key).unwrap_or(cx.cfg.grant_for);
                    cx.timers.insert((until, Timer::Offers));
                    self.offers.insert(key.job, HeldOffer { epoch: key.epoch, since: now, until });
                    self.report_dirty = true;
                    // If the offer is not taken, the position is computed again.
                    self.unplace(&key.job);
                    self.announce_room(cx, gates, key);
                }
                Decision::Preempt { key, victims } => self.preempt(cx, key, victims),
            }
        }
        // The pass has reset the wanted quota shares, and may have found capacity for more arriving jobs.
        self.fund_arrivals(cx, gates);
        if one.is_none() {
            self.tell_drain_cost(cx, gates.reservations);
        }
    }

    /// Preempts attempts for a more important job. They get time to save a checkpoint, and their jobs are queued again.
    pub(crate) fn preempt(&mut self, cx: &mut Context, key: AttemptKey, victims: Vec<AttemptKey>) {
        let priority = self.requests.get(&key.job).map_or(0, |w| w.claim.priority);
        self.preempt_attempts(
            cx,
            victims,
            &StopCause::Preempted.sentence(format_args!("for {} of priority {priority}", key.job)),
        );
    }

    pub fn preempt_attempts(&mut self, cx: &mut Context, victims: Vec<AttemptKey>, why: &str) {
        for victim in victims {
            cx.count("preemptions");
            let text = format!("attempt {} is {why}", victim.epoch);
            cx.emit(self.job_event("attempt.preempted", victim.job, text, Vec::new()));
            let Some(attempt) = self.attempts.get_mut(&victim) else {
                // The victim is only an offer. Its coordinator is not told, and admission checks a late placement.
                self.release_offer(&victim.job, cx.now.mono);
                self.released = true;
                cx.timer_in(Span::ZERO, Timer::Offers);
                continue;
            };
            attempt.row.preempted = Some(why.to_owned());
            self.save(cx, victim);
            self.stop_within(cx, victim, StopReason::Drain, self.sched.config().notice);
        }
    }

    /// Offers the capacity that is held for a request, unless the cluster's own scheduler must start its allocation
    /// first.
    pub(crate) fn announce_room(&mut self, cx: &mut Context, gates: &mut Gates, key: AttemptKey) {
        if self.allocations.is_pending(&key) {
            self.tell_position(cx, gates.reservations, key.job, false)
        } else {
            self.send_offer(cx, gates.leases, &key.job)
        }
    }

    pub(crate) fn send_offer(&mut self, cx: &mut Context, leases: &mut Leases, job: &JobId) {
        if self.announce_unfunded(cx, job) {
            return;
        }
        let now = cx.now.mono;
        let (Some(offer), Some(waiting)) = (self.offers.get(job), self.requests.get(job)) else {
            return;
        };
        // The coordinator may take the offer at the last moment, and the placement then takes time.
        let Some(lease) = leases.offer(offer.until + PATIENCE) else { return };
        let message = Message::Grant {
            job: *job,
            epoch: offer.epoch,
            held: offer.until.since(now),
            contact: lease.id,
            series: lease.series,
            homes: lease.homes.clone(),
            incarnation: lease.incarnation,
        };
        let to = waiting.coordinator.clone();
        cx.send(to, message, false);
    }
}
