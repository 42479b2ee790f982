//! Tells coordinators where their placement requests stand in the queue, when they may start, and what they wait for.

use starling_base::{JobId, Span, work};
use starling_model::mesh::feature::Feature;
use starling_protocol::message::Message;
use starling_scheduler::schedule::outlook::FRONT;

use super::rounding::count32;
use crate::executor::requests::lines;
use crate::executor::{Context, Executor, LocalReservations};
use crate::step_cost::REQUEST;

/// Queue positions are computed for at most this many requests.
const POSITIONS_MAX: usize = 1_000;
/// Positions in an unchanged queue are recomputed after this long, because usage decays.
const POSITIONS_VALID_FOR: Span = Span::secs(30);
/// The victims (attempts to preempt) that a new request would need are counted at most this often.
const COUNT_VICTIMS_EVERY: Span = Span::millis(20);
/// Victims are also counted for this many requests at the front of the queue.
const COUNT_VICTIMS_MAX: usize = 8;

impl Executor {
    /// Tells a coordinator where its request stands.
    pub(crate) fn tell_position(
        &mut self,
        cx: &mut Context,
        reservations: &LocalReservations,
        job: JobId,
        fresh: bool,
    ) {
        work::count(REQUEST);
        self.compute_positions(cx);
        self.count_victims(cx, job, fresh);
        let Some(waiting) = self.requests.get(&job) else { return };
        let to = waiting.coordinator.clone();
        let epoch = waiting.claim.epoch;
        let key = waiting.key(job);
        let bound = self.sched.place_at_most(waiting.claim.priority);
        let line = waiting.line();
        let of = (waiting.claim.birth.tenant.as_str(), waiting.submitter(), waiting.claim.priority);
        let since = lines::since(waiting.heard, waiting.terms.waited);
        // Dormant jobs have no request of their own and wait behind an equal job's, so the first request is ahead of
        // them all.
        let dormant = match waiting.place {
            Some(0) => 0,
            _ => self.lines.ahead(line.as_ref(), of, since, 0),
        };
        let ahead = waiting.place.unwrap_or_else(|| count32(bound)).saturating_add(count32(dormant));
        let mut prospects = waiting.prospects.clone();
        let made = self.positions_computed.map_or(cx.now.mono, |(at, _)| at);
        // The estimate does not know of dormant jobs.
        let starts_in = if dormant == 0 { prospects.starts_in } else { None };
        prospects.starts_in = starts_in.map(|wait| wait - cx.now.mono.since(made));
        let last = line.and_then(|line| self.lines.ahead_of_last(&line));
        prospects.line_end = last.map(|dormant| count32(dormant + bound as u64 + 1));
        if waiting.own_victims > 0 {
            prospects.victims = Some(waiting.own_victims);
        }
        if let Some(lack) = self.room.lacks(&waiting.claim) {
            let tenant = &waiting.claim.birth.tenant;
            self.over_quota.insert((tenant.clone(), job));
            // A job with groups would take this text to mean that only the quota is in its way.
            if !waiting.terms.gathers {
                prospects.waits = format!("tenant {tenant}: {lack}");
            }
        }
        let cap = self.cap_text(&key);
        if let Some(cap) = &cap {
            prospects.starts_in = None;
            if !waiting.terms.gathers && self.room.lacks(&waiting.claim).is_none() {
                prospects.waits.clone_from(cap);
            }
        }
        if prospects.waits.is_empty() && self.sched.buffered(&key) {
            prospects.waits = self.buffer_words();
        }
        prospects.staging = self.prefetches.missing(&job);
        if let Some(news) = self.allocation_news(&key, cx.now.mono)
            && cx.members().has(&to, Feature::NativeQueues)
        {
            prospects.staging.push(news);
        }
        if !waiting.terms.gathers && cx.members().has(&to, Feature::OnDemand) {
            prospects.staging.extend(self.rentals.part(&job).cloned());
        }
        prospects.yields = self.sched.yields(&key);
        prospects.earmarked = self.sched.is_earmarked(&key, cx.now.mono);
        prospects.drain_cost = self.sched.drain_cost(&key, cx.now.mono);
        prospects.reserved = reservations.reserved_against(cx.now.mono, &self.sched, &key);
        if prospects.reserved.is_empty() {
            prospects.reserved = cap
                .filter(|cap| *cap != prospects.waits)
                .or_else(|| self.turn_text(&key))
                .or_else(|| self.limit_text(cx, &key))
                .or_else(|| self.unsuitable_text(cx, &job))
                .or_else(|| self.racks_text(&key))
                .unwrap_or_default();
        }
        let message = if cx.members().has(&to, Feature::Terms) {
            Message::ClaimStateWith { job, epoch, ahead, refused: None, prospects }
        } else {
            Message::ClaimState { job, epoch, ahead, refused: None }
        };
        cx.send(to, message, false);
    }

    /// Counts a new request's victims at once, so that an urgent job need not wait for `compute_positions`.
    fn count_victims(&mut self, cx: &Context, job: JobId, fresh: bool) {
        let now = cx.now.mono;
        let due = self.victims_counted_at.is_none_or(|at| now.since(at) >= COUNT_VICTIMS_EVERY);
        if !fresh || !due {
            return;
        }
        let Some(waiting) = self.requests.get_mut(&job) else { return };
        self.victims_counted_at = Some(now);
        waiting.prospects.victims = self.sched.victims_of(&waiting.key(job), now).map(count32);
    }

    /// Recomputes positions and start estimates if they may be outdated. This scans the whole queue and requests are
    /// repeated constantly, so it must happen rarely while the queue does not change.
    fn compute_positions(&mut self, cx: &mut Context) {
        let now = cx.now.mono;
        let changes = self.sched.changes();
        let every = cx.cfg.pace.places_every;
        let hold =
            |(at, of)| now.since(at) < if of == changes { POSITIONS_VALID_FOR.max(every) } else { every };
        if self.positions_computed.is_some_and(hold) {
            return;
        }
        self.positions_computed = Some((now, changes));
        cx.count("places_made");
        let found = self.sched.prospects(now, POSITIONS_MAX);
        // Requests that are no longer near the front must not keep their old positions.
        for job in std::mem::replace(&mut self.placed, found.iter().map(|p| p.key.job).collect()) {
            self.unplace(&job);
        }
        let front: Vec<JobId> = found.iter().take(FRONT).map(|p| p.key.job).collect();
        for (n, prospect) in found.into_iter().enumerate() {
            let victims = if n < COUNT_VICTIMS_MAX {
                self.sched.victims_of(&prospect.key, now).map(count32)
            } else {
                None
            };
            let Some(waiting) = self.requests.get_mut(&prospect.key.job) else { continue };
            waiting.place = Some(prospect.ahead);
            let said = &mut waiting.prospects;
            said.starts_in = prospect.starts_in;
            said.victims = victims;
            said.reserved.clear();
            let before = &front[..n.min(front.len())];
            if said.front != before {
                said.front = before.to_vec();
            }
        }
    }

    /// Tells a request's coordinator that it has become first in line. No nodes are kept free for it until the
    /// coordinator makes it the primary one among the job's requests.
    pub(crate) fn tell_first(&mut self, cx: &mut Context, reservations: &LocalReservations) {
        let first = self.sched.in_order(cx.now.mono).next();
        if std::mem::replace(&mut self.told_first, first) != first
            && let Some(key) = first
            && let Some(waiting) = self.requests.get_mut(&key.job)
        {
            waiting.place = Some(0);
            waiting.prospects.front.clear();
            self.placed.push(key.job);
            self.tell_position(cx, reservations, key.job, false);
        }
    }
}
