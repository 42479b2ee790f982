//! A cluster's two roles in `starling move`: as the source it keeps an attempt running until the target has capacity,
//! and as the target it holds that capacity.
//!
//! The departing attempt still counts against its tenant's quota. So the target holds capacity without any quota
//! ("unfunded"), and turns it into an offer only when its own share of the quota covers it. A job that keeps queuing is
//! expected in the same way at every cluster where it waits, and is funded only after its attempt has ended.

use std::collections::BTreeMap;

use starling_base::{Instant, JobId, PeerName, Span};
use starling_model::JobRecord;
use starling_model::record::attempts::queuing;
use starling_model::spec::origin;
use starling_protocol::api::AttemptKey;
use starling_protocol::message::{Claim, Terms};

use super::attempts::attempt::Phase;
use super::queues::allocation::Stage;
use super::{Context, Executor, Gates, Leases, Timer};
use crate::moves::MoveMessage;
use crate::relocation::{HELD_FOR, HELD_MAX};

/// How often the record of an attempt that waits to move is read.
const READ_EVERY: Span = Span::secs(30);
/// The time allowed for a share of a quota to return to the tenant's quota record, and pass on to the target.
const QUOTA_HANDOVER: Span = Span::secs(15);

/// A job that is expected to move to this cluster.
#[derive(Debug)]
struct Arrival {
    until: Instant,
    /// When the offer began that counts against the quota, if one does.
    funded: Option<Instant>,
    /// Whether the job keeps queuing, and has asked for this attempt while the one before it ran.
    keeps_queuing: bool,
    /// Whether that one still runs.
    is_ahead: bool,
}

/// The moves to and from this cluster that are under way.
#[derive(Debug, Default)]
pub(super) struct Moves {
    arrivals: BTreeMap<AttemptKey, Arrival>,
    /// The target that holds capacity for each departing attempt, and when that report expires.
    rooms: BTreeMap<AttemptKey, (PeerName, Instant)>,
    /// The tenants of attempts that are leaving, and until when their quota is left to the target.
    departures: BTreeMap<AttemptKey, (String, Instant)>,
}

impl Moves {
    pub fn keeps_queuing(&self, key: &AttemptKey) -> bool {
        self.arrivals.get(key).is_some_and(|arrival| arrival.keeps_queuing)
    }

    /// Whether this is the next attempt of a job that still runs.
    pub fn is_ahead(&self, key: &AttemptKey) -> bool {
        self.arrivals.get(key).is_some_and(|arrival| arrival.is_ahead)
    }

    /// Whether the tenant's waiting jobs must not take the quota that a moved job has just freed.
    pub fn passes_quota_on(&self, tenant: &str, key: &AttemptKey) -> bool {
        !self.arrivals.contains_key(key) && self.departures.values().any(|(leaving, _)| leaving == tenant)
    }
}

impl Executor {
    // The cluster that the job leaves.

    pub fn on_leave(&mut self, cx: &mut Context, key: AttemptKey, to: PeerName) {
        if self.attempts.get(&key).is_some_and(|a| matches!(a.phase, Phase::Starting | Phase::Running)) {
            self.moves.rooms.insert(key, (to, cx.now.mono + cx.cfg.grant_for));
            self.look_again(cx, key.job);
        }
    }

    /// Whether the attempt must stop now for a move.
    pub(super) fn follow_move(&mut self, cx: &mut Context, key: AttemptKey, record: &JobRecord) -> bool {
        if record
            .moving
            .as_ref()
            .is_none_or(|intent| intent.to == cx.cfg.name && !queuing::is_changing_over(record))
            || record.queued_successor().is_some()
        {
            // A move that was called off has removed the job's tie to this cluster, which has its folder or volumes. So
            // the tie is written again.
            if self.attempts.get(&key).is_some_and(|a| a.is_in_place) && origin::needs_tie(&record.spec) {
                self.on_in_place(cx, key);
            } else if self.attempts.get(&key).is_some_and(|a| a.writes_volume)
                && !origin::is_tied(&record.spec)
                && record.group_of.is_none()
            {
                self.on_writes_volume(cx, key);
            }
            return false;
        }
        self.has_room_at_target(cx, key, record)
    }

    /// Whether the target of the job's move holds capacity for it, or runs a version that cannot hold any.
    pub(super) fn has_room_at_target(
        &mut self,
        cx: &mut Context,
        key: AttemptKey,
        record: &JobRecord,
    ) -> bool {
        let (Some(to), now) = (record.queues_to_move(cx.view), cx.now.mono) else { return true };
        let has_room = self.moves.rooms.get(&key).is_some_and(|(at, until)| at == to && now < *until);
        let tenant = &record.birth.tenant;
        if !has_room {
            // Read again later, as a peer may turn out to run an older version. Rounding lets several reads share a
            // timer.
            cx.timers.insert((Instant((now.0 + 1).next_multiple_of(READ_EVERY.0)), Timer::Attempt(key)));
        } else if self.room.0.contains_key(tenant) {
            self.moves.departures.insert(key, (tenant.clone(), now + QUOTA_HANDOVER));
        }
        has_room
    }

    /// Keeps the quota of an attempt that has ended from other jobs, if its next attempt waits here.
    pub(super) fn leave_quota_to_next(&mut self, cx: &Context, key: AttemptKey) {
        if self.moves.is_ahead(&AttemptKey { epoch: key.epoch.next(), ..key })
            && let Some(tenant) = self.tenant_of(&key).filter(|tenant| self.room.0.contains_key(*tenant))
        {
            self.moves.departures.insert(key, (tenant.to_owned(), cx.now.mono + QUOTA_HANDOVER));
        }
    }

    // The target.

    /// Notes whether a request is for the next attempt of a job that still runs.
    pub(super) fn note_ahead(&mut self, cx: &Context, key: AttemptKey, terms: &Terms) {
        if terms.needs.as_ref().is_some_and(|needs| needs.is_ahead) {
            let until = cx.now.mono + cx.cfg.pace.claim_for;
            self.moves
                .arrivals
                .insert(key, Arrival { until, funded: None, keeps_queuing: true, is_ahead: true });
        } else if let Some(arrival) = self.moves.arrivals.get_mut(&key) {
            arrival.is_ahead = false;
        }
    }

    /// Whether a request only waits for the end of its job's attempt here, and not for a better GPU model.
    pub(super) fn follows_own_attempt(&self, claim: &Claim) -> bool {
        let job = claim.birth.id();
        self.moves.is_ahead(&AttemptKey { job, epoch: claim.epoch })
            && self
                .of_job(&job)
                .any(|(_, a)| a.phase != Phase::Closed && a.row.spec.resources == claim.resources)
    }

    /// Whether the next attempt of a job that keeps queuing must get no offer yet, because of the one before it.
    fn awaits_earlier_attempt(&self, key: &AttemptKey, leases: &Leases) -> bool {
        self.moves.is_ahead(key)
            || self.moves.keeps_queuing(key) && self.of_job(&key.job).any(|(_, a)| a.precedes_offers(leases))
    }

    pub fn on_expect(&mut self, cx: &mut Context, gates: &mut Gates, from: &PeerName, key: AttemptKey) {
        if !self.requests.get(&key.job).is_some_and(|w| w.coordinator == *from && w.claim.epoch == key.epoch)
        {
            return;
        }
        let now = cx.now.mono;
        let is_new = !self.moves.arrivals.contains_key(&key);
        let until = now + HELD_FOR;
        let funded = self.offered_since(&key);
        let new = Arrival { until, funded, keeps_queuing: false, is_ahead: false };
        let arrival = self.moves.arrivals.entry(key).or_insert(new);
        arrival.until = arrival.until.max(until);
        if self.holds_room(&key)
            && let Some(offer) =
                self.offers.get_mut(&key.job).filter(|offer| now.since(offer.since) < HELD_MAX)
        {
            offer.until = until;
            cx.timers.insert((until, Timer::Offers));
            if let Some(allocation) = self.allocations.all.get_mut(&key).filter(|a| a.stage == Stage::Started)
            {
                allocation.since = now;
            }
            self.send_offer(cx, gates.leases, &key.job);
        } else if is_new {
            self.queue_changed(cx, gates);
        }
    }

    fn offered_since(&self, key: &AttemptKey) -> Option<Instant> {
        self.offers.get(&key.job).filter(|offer| offer.epoch == key.epoch).map(|offer| offer.since)
    }

    fn holds_room(&self, key: &AttemptKey) -> bool {
        self.offered_since(key).is_some() && !self.allocations.is_pending(key)
    }

    /// Whether this request, or the room that is held for it, does not count against its tenant's quota yet.
    pub(super) fn is_unfunded(&self, key: &AttemptKey) -> bool {
        self.moves
            .arrivals
            .get(key)
            .is_some_and(|a| a.funded.is_none() || a.funded != self.offered_since(key))
            && !self.attempts.contains_key(key)
    }

    pub(super) fn unfunded(&self) -> impl Iterator<Item = AttemptKey> {
        self.moves.arrivals.keys().copied().filter(|key| self.is_unfunded(key))
    }

    /// Tells the coordinator of capacity that is held but not covered by the quota. Returns false if it is covered.
    pub(super) fn announce_unfunded(&self, cx: &mut Context, job: &JobId) -> bool {
        let Some(waiting) = self.requests.get(job).filter(|w| self.is_unfunded(&w.key(*job))) else {
            return false;
        };
        MoveMessage::Held(waiting.key(*job)).send(cx, &waiting.coordinator);
        true
    }

    /// Offers the held capacity that the quota now covers, and asks for a larger share for the rest.
    pub(super) fn fund_arrivals(&mut self, cx: &mut Context, gates: &mut Gates) {
        for key in self.unfunded().filter(|key| self.holds_room(key)).collect::<Vec<_>>() {
            let Some(claim) = self.requests.get(&key.job).map(|waiting| &waiting.claim) else { continue };
            if self.awaits_earlier_attempt(&key, gates.leases) {
                continue;
            }
            let mut room = self.quota_room(gates.leases, gates.quota);
            let tenant = &claim.birth.tenant;
            room.1.clear();
            if let Some(of) = room.0.get(tenant)
                && !room.lets(claim)
            {
                gates.quota.want_only(tenant, of.used.plus(of.amount(claim)));
                continue;
            }
            let funded = self.offered_since(&key);
            self.moves.arrivals.entry(key).and_modify(|arrival| arrival.funded = funded);
            self.send_offer(cx, gates.leases, &key.job);
        }
    }

    pub(super) fn expire_moves(&mut self, now: Instant) {
        let is_over = |key: &AttemptKey| self.moves.arrivals.get(key).is_some_and(|a| a.until <= now);
        for key in self
            .unfunded()
            .filter(|key| is_over(key) && self.offered_since(key).is_some())
            .collect::<Vec<_>>()
        {
            self.release_offer(&key.job, now);
        }
        self.moves.arrivals.retain(|_, arrival| now < arrival.until);
        self.moves.rooms.retain(|_, (_, until)| now < *until);
        self.moves.departures.retain(|key, (_, until)| {
            if self.attempts.get(key).is_some_and(|attempt| attempt.phase != Phase::Closed) {
                *until = now + QUOTA_HANDOVER;
            }
            now < *until
        });
    }
}
