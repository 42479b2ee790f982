//! Lets placement requests wait in the queue of the cluster's own scheduler, and offers their allocations once they
//! start.
//!
//! An allocation is the batch job that waits there. Only the usual admission lets it run, or a clearance: the job
//! record's permission to start without asking this peer. An allocation outlasts its request, so that a new coordinator
//! or a restart does not cost the job its place. The job's record says when it is no longer needed.

use starling_base::text::{WORDS_MAX, words};
use starling_base::{JobId, PeerName, Span};
use starling_model::cause::Cause;
use starling_model::files::staging::{PartKind, PartState};
use starling_model::mesh::feature::Feature;
use starling_model::record::attempts::clearance::Finality;
use starling_model::record::attempts::queuing;
use starling_model::record::leases::pause;
use starling_model::{JobRecord, Outcome};
use starling_protocol::allocation::{ANY_NODE, NEEDS_ROOM, NativeQueue, set_begin, set_queued_behind};
use starling_protocol::api::{AttemptKey, BackendCommand, BackendEvent, NodeShare, Output, StopReason};
use starling_protocol::data::{DataCommand, Restore};
use starling_scheduler::placement::is_confined;
use starling_scheduler::schedule::Request;

use super::allocation::{self, Allocation, Stage};
use super::slots::PER_KIND;
use crate::executor::attempts::admission::start_command;
use crate::executor::attempts::attempt::{Closed, Phase};
use crate::executor::requests::HeldOffer;
use crate::executor::{Context, Executor, Gates, Leases, LocalReservations, Timer};
use crate::quotas::Quota;

impl Executor {
    pub fn on_native_queue(&mut self, queue: NativeQueue) {
        self.allocations.queue = Some(queue);
    }

    /// Whether the job has an allocation here that is still wanted.
    pub fn queues(&self, job: &JobId) -> bool {
        self.allocations.open_of(*job).next().is_some()
    }

    // Joining the queue.

    pub fn on_permit(&mut self, cx: &mut Context, from: &PeerName, key: AttemptKey) {
        let is_theirs = self.requests.get(&key.job).is_some_and(|waiting| waiting.coordinator == *from);
        if !is_theirs {
            return;
        }
        let Some(allocation) = self.allocations.all.get_mut(&key) else {
            self.allocations.invited.insert(key.job);
            return;
        };
        if allocation.stage == Stage::Asking {
            allocation.enter(Stage::Permitted, cx.now.mono);
            self.look_again(cx, key.job);
        } else if allocation.told.as_ref().is_some_and(|told| told.state == PartState::Fails) {
            allocation.is_confined = true;
        }
    }

    /// Submits, keeps or withdraws the job's allocations, as its chosen record says.
    pub(crate) fn follow_allocations(
        &mut self,
        cx: &mut Context,
        leases: &mut Leases,
        quota: &Quota,
        record: &JobRecord,
    ) {
        let keys: Vec<AttemptKey> = self.allocations.open_of(record.id()).map(|(key, _)| *key).collect();
        let uncleared =
            Vec::from_iter(keys.iter().copied().filter(|key| self.clearance_ends(cx, key, record)));
        let outdated = Vec::from_iter(keys.iter().copied().filter(|key| self.revise_ahead(cx, key, record)));
        let moved = queuing::as_if_waiting_at(record, cx.view, &cx.cfg.name)
            .or_else(|| record.as_if_moved_to(&cx.cfg.name, cx.view));
        let record = moved.as_ref().unwrap_or(record);
        for key in keys {
            // The job's coordinator gives a paused attempt up only once this allocation has started.
            let is_sought = self.requests.contains_key(&key.job) || pause::is_paused(record);
            let freed = (is_sought && record.epoch < key.epoch)
                .then(|| record.as_if_given_up(cx.view, cx.now.wall))
                .flatten();
            let record = freed.as_ref().unwrap_or(record);
            let has_won = record.epoch == key.epoch
                && record.placement.as_ref().is_some_and(|placement| placement.cluster == cx.cfg.name);
            let may_win = record.epoch.next() == key.epoch
                && record.placement.is_none()
                && !record.state.is_final()
                && record.held.is_none()
                && !self.allocations.all.get(&key).is_some_and(|a| a.has_wrong_begin(record, cx.now.wall));
            if !(has_won || may_win) || uncleared.contains(&key) || outdated.contains(&key) {
                self.withdraw_allocation(cx, key);
            } else if may_win && self.allocations.is_enabled() {
                self.submit_allocation(cx, leases, quota, key, record);
            }
        }
    }

    /// Notes how an allocation relates to its job's running attempt. Returns whether it waits for the wrong thing by
    /// now: for fewer GPU models than the job needs, or for the end of an attempt that cannot be reached.
    fn revise_ahead(&mut self, cx: &Context, key: &AttemptKey, record: &JobRecord) -> bool {
        let Some(allocation) = self.allocations.all.get_mut(key) else { return false };
        let is_narrowed = queuing::better_models(record, cx.view, &cx.cfg.name).is_some();
        let is_outdated = allocation.stage == Stage::Queued
            && (allocation.is_narrowed && !is_narrowed
                || allocation.follows.is_some() && record.queued_successor().is_some());
        let runs_here = queuing::is_ahead(record) && record.cluster_of(record.epoch) == Some(&cx.cfg.name);
        allocation.is_narrowed = is_narrowed;
        allocation.follows =
            (runs_here && !is_narrowed).then_some(AttemptKey { epoch: record.epoch, ..*key });
        is_outdated
    }

    /// Hands a permitted allocation to the backend. Staging needs this to be repeated.
    fn submit_allocation(
        &mut self,
        cx: &mut Context,
        leases: &mut Leases,
        quota: &Quota,
        key: AttemptKey,
        record: &JobRecord,
    ) {
        let lease = leases.newest().and_then(|lease| Some(((lease.id, lease.incarnation), lease.renewed?)));
        let is_due = |a: &&mut Allocation| matches!(a.stage, Stage::Permitted | Stage::Queued);
        let (Some(lease), Some(allocation)) = (lease, self.allocations.all.get_mut(&key).filter(is_due))
        else {
            return;
        };
        let anywhere = || vec![NodeShare { node: ANY_NODE, gpus: Vec::new() }; record.spec.nodes as usize];
        let shares = self.sched.running().get(&key).map_or_else(anywhere, |held| held.shares.clone());
        let placed = JobRecord { epoch: key.epoch, ..record.clone() };
        let start = start_command(cx, quota, &placed, (*record.spec).clone(), shares, lease);
        let Some(mut start) = start.filter(|start| !matches!(start.restore, Restore::Lost(_))) else {
            return self.skip_allocation(cx, key.job);
        };
        if allocation.stage == Stage::Permitted {
            allocation.is_confined = record.moving.is_none()
                && !self.moves.is_ahead(&key)
                && is_confined(&record.spec, cx.view, &cx.cfg.name, cx.now.mono);
            if allocation.is_confined && allocation.is_uncontended && self.offers.contains_key(&key.job) {
                // The job has no other queue place to lose.
                self.allocations.all.remove(&key);
                return self.offer_held_room(cx, leases, key);
            }
            allocation.enter(Stage::Queued, cx.now.mono);
            let trees = record
                .spec
                .code()
                .into_iter()
                .chain(record.checkpoint_to_restore().map(|(_, stored)| &stored.tree));
            allocation.staged_bytes = trees.fold(0, |sum, tree| tree.bytes.0.saturating_add(sum));
            allocation.row.checkpoint = record.checkpoint_to_restore().map(|(id, _)| id);
            allocation.row.finality = Finality::of(&record.spec, &cx.cfg.name);
            allocation.row.begin = record.starts_later(cx.now.wall);
            allocation.save(cx, key);
            cx.count("allocations_queued");
        }
        set_begin(&mut start, allocation.row.begin);
        let mut parents = self.dependents.parents_of(&key.job);
        parents.extend(allocation.follows);
        set_queued_behind(&mut start, &parents);
        if allocation.add_clearance(&mut start) {
            self.confine_to_caps(&mut start);
            cx.backend(BackendCommand::Start(start));
        }
    }

    /// Drops an allocation whose job's record does not tell how to start it. Only a placement can settle that, so the
    /// job gets ordinary offers.
    pub(crate) fn skip_allocation(&mut self, cx: &mut Context, job: JobId) {
        let permitted = self.allocations.open_of(job).find(|(_, a)| a.stage == Stage::Permitted);
        let Some(key) = permitted.map(|(key, _)| *key) else { return };
        self.withdraw_allocation(cx, key);
        if let Some(Allocation { wait, falls_back, .. }) = self.allocations.all.get_mut(&key) {
            wait.note = format!("its record or checkpoint is missing, so its attempt {NEEDS_ROOM}");
            wait.state = PartState::Fails;
            *falls_back = true;
        }
    }

    // Starting.

    /// Takes a backend's event if it is about an allocation.
    pub(crate) fn on_allocation_event(
        &mut self,
        cx: &mut Context,
        gates: &mut Gates,
        event: &BackendEvent,
    ) -> bool {
        let (BackendEvent::Staging { key, .. } | BackendEvent::Ended { key, .. }) = event else {
            return false;
        };
        let (Some(allocation), now) = (self.allocations.all.get_mut(key), cx.now.mono) else { return false };
        match event {
            BackendEvent::Staging { staging, .. } if allocation.stage == Stage::Queued => {
                let parts = staging.clone().bounded().parts;
                match parts.iter().find(|part| part.kind == PartKind::Room) {
                    Some(room) if room.state == PartState::There => {
                        allocation.enter(Stage::Started, now);
                        allocation.wait.note = "its allocation has started".into();
                        allocation.read_at = now + Span::secs(1);
                        if allocation.row.is_cleared {
                            // The allocation is about to start by itself, and its job may have been cancelled.
                            self.look_again(cx, key.job);
                        }
                        self.offer_held_room(cx, gates.leases, *key);
                        self.queue_changed(cx, gates);
                    }
                    Some(room) => allocation.wait = room.clone(),
                    None => {
                        let coming = parts.iter().find(|part| part.state != PartState::There);
                        allocation.wait.note = coming.map(|part| part.words(cx.now.wall)).unwrap_or_default();
                    }
                }
            }
            // The allocation was admitted after all, and this disk is an older copy.
            BackendEvent::Ended { started_at: Some(_), .. } => {
                self.forget_allocation(cx, *key);
                return false;
            }
            BackendEvent::Ended { outcome, .. }
                if allocation.stage.is_submitted() || allocation.stage == Stage::Withdrawing =>
            {
                if allocation.stage.is_submitted() {
                    allocation.was_refused = matches!(outcome, Outcome::NotStarted(_));
                    let why = match outcome {
                        Outcome::NotStarted(why) | Outcome::Refused(why) | Outcome::Stopped(why) => why,
                        _ => "it was cancelled there",
                    };
                    allocation.wait.state = PartState::Fails;
                    allocation.wait.note = words(why, WORDS_MAX);
                    let is_older = |to| !cx.members().has(to, Feature::LastResort);
                    allocation.falls_back = Cause::of_start(why) == Some(Cause::NeedsRoom)
                        || self.requests.get(&key.job).is_some_and(|w| is_older(&w.coordinator));
                    if allocation.was_refused {
                        *self.allocations.refusals.entry(*key).or_default() += 1;
                    }
                }
                if *outcome == Outcome::Cancelled {
                    allocation.enter(Stage::Cancelled, now);
                    let birth = allocation.row.birth.clone();
                    self.on_look(cx, birth);
                } else {
                    self.erase_allocation(cx, *key);
                }
                self.release_held_room(cx, *key);
            }
            _ => {}
        }
        true
    }

    /// Offers the room that was kept for an allocation, which has started.
    fn offer_held_room(&mut self, cx: &mut Context, leases: &mut Leases, key: AttemptKey) {
        let Some(offer) = self.offers.get_mut(&key.job).filter(|offer| offer.epoch == key.epoch) else {
            return;
        };
        offer.until = cx.now.mono + cx.cfg.grant_for;
        cx.timers.insert((offer.until, Timer::Offers));
        self.send_offer(cx, leases, &key.job);
    }

    /// The requests without an offer whose allocations have started.
    ///
    /// A job for which no other cluster is left is also offered if its allocation was refused. It has no other place to
    /// lose, and its attempt either waits in the queue or fails with the cluster's message.
    fn unoffered(&self) -> Vec<AttemptKey> {
        let started = self.allocations.all.iter().filter(|(_, a)| a.stage == Stage::Started);
        let has_slot = || {
            let unstarted = self.attempts_where(|a| a.phase == Phase::Starting).len() + self.offers.len();
            self.allocations.queue.is_some_and(|queue| {
                unstarted
                    < queue.limits.per_tenant.unwrap_or(PER_KIND as u32).min(queue.limits.allocations)
                        as usize
            })
        };
        let waits = |(key, _): &(&AttemptKey, &Allocation)| self.sched.waits_for(key);
        let mut refused = self
            .allocations
            .all
            .iter()
            .filter(|(_, a)| a.stage == Stage::Resting && a.was_refused && a.is_confined);
        let mut keys: Vec<AttemptKey> = started.filter(waits).map(|(key, _)| *key).collect();
        if let Some((key, _)) = refused.find(waits)
            && has_slot()
        {
            keys.push(*key);
        }
        keys
    }

    /// Offers started allocations, as far as their tenants' shares of the quotas reach.
    pub(crate) fn offer_allocations(&mut self, cx: &mut Context, gates: &mut Gates) {
        let now = cx.now.mono;
        for key in self.unoffered() {
            let room = self.quota_room(gates.leases, gates.quota);
            let is_allowed = self.requests.get(&key.job).is_some_and(|waiting| room.lets(&waiting.claim));
            if !self.sched.may_delegate(&key, now) {
                self.withdraw_allocation(cx, key);
            } else if is_allowed
                && let Some(request) = self.sched.request(&key).cloned()
                && let Some(request) = self.within_caps(&key, &request)
            {
                self.book_allocation(cx, gates.reservations, key, request);
                self.offer_held_room(cx, gates.leases, key);
            }
        }
    }

    /// Asks for the quota that started allocations lack. Their GPUs are idle, so they come before other requests.
    pub(crate) fn request_quota_for_allocations(&self, quota: &mut Quota) {
        for waiting in self.unoffered().iter().filter_map(|key| self.requests.get(&key.job)) {
            let tenant = &waiting.claim.birth.tenant;
            if let Some(room) = self.room.0.get(tenant) {
                quota.want_only(
                    tenant,
                    self.used_by(tenant, room.hours, None).plus(room.amount(&waiting.claim)),
                );
            }
        }
    }

    /// Books an allocation like an offer, whatever seems to be free. The backend's report corrects its nodes.
    pub(crate) fn book_allocation(
        &mut self,
        cx: &mut Context,
        reservations: &mut LocalReservations,
        key: AttemptKey,
        request: Request,
    ) {
        let now = cx.now.mono;
        let nodes = (0..).zip(self.sched.books().nodes());
        let suitable = nodes.filter(|(_, node)| request.need.takes(node.pool)).map(|(at, _)| at);
        let shares = suitable
            .cycle()
            .chain(std::iter::repeat(ANY_NODE))
            .map(|node| NodeShare { node, gpus: Vec::new() });
        let shares = shares.take(request.ranks as usize).collect();
        self.release_offer(&key.job, now);
        self.sched.start(key, request, shares, now);
        self.offers.insert(key.job, HeldOffer { epoch: key.epoch, since: now, until: now });
        if let Some(mut state) = self.allocations.cluster.take() {
            // The report may be older than the allocation's start. Room that is merely kept for others must give way to
            // it.
            if self.allocations.stage(&key) != Some(Stage::Resting)
                && state.placed.iter().all(|(of, _)| *of != key)
            {
                state.placed.push((key, Vec::new()));
            }
            self.rebuild_books(cx, reservations, state);
        }
        self.report_dirty = true;
    }

    // Leaving the queue.

    /// Withdraws the job's allocations.
    pub(crate) fn withdraw_allocations(&mut self, cx: &mut Context, job: JobId) {
        let keys: Vec<AttemptKey> = self.allocations.open_of(job).map(|(key, _)| *key).collect();
        for key in keys {
            self.withdraw_allocation(cx, key);
        }
    }

    pub(super) fn withdraw_allocation(&mut self, cx: &mut Context, key: AttemptKey) {
        if self.allocations.all.get(&key).is_some_and(|allocation| allocation.clearing.has_begun) {
            return;
        }
        self.parent_left(cx, key, None);
        let Some(allocation) = self.allocations.all.get_mut(&key) else { return };
        if allocation.stage.is_submitted() {
            match allocation.stage {
                Stage::Started => cx.count("allocations_wasted"),
                _ => cx.count("allocations_withdrawn"),
            }
            allocation.enter(Stage::Withdrawing, cx.now.mono);
            cx.backend(BackendCommand::Stop { key, notice: Span::ZERO, reason: StopReason::Superseded });
        } else if allocation.stage.is_open() {
            allocation.enter(Stage::Resting, cx.now.mono);
        }
        self.release_held_room(cx, key);
    }

    /// Repeats the stop of each refused attempt after a restart, since it was closed on disk before its allocation was
    /// stopped.
    pub(crate) fn stop_refused(&self, cx: &mut Context) {
        let is_refusal = |closed: &Closed| matches!(closed.outcome, Outcome::Refused(_));
        for key in self.attempts_where(|a| a.row.closed.as_ref().is_some_and(is_refusal)) {
            cx.backend(BackendCommand::Stop { key, notice: Span::ZERO, reason: StopReason::Superseded });
        }
    }

    pub(crate) fn release_held_room(&mut self, cx: &mut Context, key: AttemptKey) {
        if self.offers.get(&key.job).is_some_and(|offer| offer.epoch == key.epoch) {
            self.release_offer(&key.job, cx.now.mono);
            self.released = true;
            cx.timer_in(Span::ZERO, Timer::Offers);
        }
    }

    pub(crate) fn erase_allocation(&mut self, cx: &mut Context, key: AttemptKey) {
        if let Some(allocation) = self.allocations.all.get_mut(&key) {
            allocation.enter(Stage::Erasing, cx.now.mono);
            cx.out.push(Output::Data(DataCommand::EraseAllocation(key)));
        }
    }

    pub fn on_allocation_erased(&mut self, cx: &mut Context, key: AttemptKey) {
        if let Some(allocation) = self.allocations.all.get_mut(&key).filter(|a| a.stage == Stage::Erasing) {
            if allocation.row.is_cleared {
                return allocation.take_clearance_back(cx, key);
            }
            allocation.enter(Stage::Resting, cx.now.mono);
            cx.write_meta(allocation::row_key(key), None);
        }
    }

    /// Drops an allocation whose key belongs to an attempt from now on. Returns whether the backend has it.
    pub(crate) fn forget_allocation(&mut self, cx: &mut Context, key: AttemptKey) -> bool {
        let Some(allocation) = self.allocations.all.remove(&key) else { return false };
        cx.write_meta(allocation::row_key(key), None);
        allocation.stage.is_submitted()
    }
}
