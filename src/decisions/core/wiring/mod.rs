//! Connects the subsystems: lends each its context, and carries out what it asks of the others.
//!
//! A subsystem reaches only what it is lent. Work that involves several is a short method of the peer in this folder.

mod quotas;
mod register;
mod reservations;

use std::collections::BTreeMap;

use starling_base::PeerName;
use starling_model::record::ContactChange;
use starling_protocol::api::{BackendCommand, BackendEvent, InspectReport, Look, Output};
use starling_protocol::disks::{FolderSizes, NodeDisk, Overrun};

use crate::completion::Purpose;
use crate::context::{Context, Effect, Timer};
use crate::dependents::DependentMessage;
use crate::executor::{Executor, Gates};
use crate::members::Members;
use crate::moves::MoveMessage;
use crate::peer::Peer;
use crate::register::proposer::{PATIENCE, Task};
use crate::relocation::RelocationMessage;
use crate::subsystems::Subsystems;

/// Builds a `Scope` from single fields of the peer, so that its other fields can be borrowed beside it.
macro_rules! scope {
    ($peer:ident, $acceptor:expr) => {
        crate::context::Scope {
            cfg: &$peer.cfg,
            now: $peer.now,
            view: &$peer.view,
            staying: &$peer.staying,
            ring: &$peer.ring,
            disk_full: $peer.disk_full,
            crowding: &$peer.crowding,
            disk_confirmed: $peer.parts.register.past.confirmed(),
            acceptor: $acceptor,
            rng: &mut $peer.rng,
            out: &mut $peer.out,
            timers: &mut $peer.timers,
            counters: &mut $peer.counters,
            effects: Vec::new(),
        }
    };
}
use scope;

impl Peer {
    pub(crate) fn members(&self) -> Members<'_> {
        let Self { cfg, view, staying, ring, .. } = self;
        Members { cfg, now: self.now, view, staying, ring, disk_full: self.disk_full }
    }

    /// Lends the context to a subsystem, and then carries out its effects in order.
    pub(crate) fn with<T>(&mut self, call: impl FnOnce(&mut Subsystems, &mut Context) -> T) -> T {
        let mut cx = scope!(self, &self.acceptor);
        let result = call(&mut self.parts, &mut cx);
        let effects = cx.effects;
        self.carry_out_all(effects);
        result
    }

    /// Like `with`, for a call of the executor that needs its `Gates`: the lease, the quotas and the reservations.
    pub(crate) fn with_executor<T>(
        &mut self,
        call: impl FnOnce(&mut Executor, &mut Context, &mut Gates) -> T,
    ) -> T {
        self.with(|Subsystems { executor, leases, quota, reservations, .. }, cx| {
            call(executor, cx, &mut Gates { leases, quota, reservations })
        })
    }

    fn carry_out_all(&mut self, mut effects: Vec<Effect>) {
        for effect in effects.iter_mut().rev() {
            if let Effect::Barrier(from, held) = effect {
                held.extend(self.out.drain(*from..));
            }
        }
        for effect in effects {
            self.carry_out(effect);
        }
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Propose(origin, task, purpose, patience) => self.propose(origin, task, purpose, patience),
            Effect::Learn(key, generation, homes) => self.learn(key, generation, homes),
            Effect::DeleteObject { id, tombstone } => self.delete_object(id, tombstone),
            Effect::DriveAt(job, at) => self.parts.coordinator.drive_at(job, at),
            Effect::LimitsChanged => self.parts.coordinator.agenda.look_at_waiting(),
            Effect::TurnsChanged => self.parts.follow_turns(),
            Effect::ClusterOpened => self.with_executor(Executor::capacity_changed),
            Effect::ReportChanged => self.parts.executor.report_dirty = true,
            Effect::Rebind => self.with_executor(|exec, cx, gates| exec.rebind_attempts(cx, gates)),
            Effect::QueueChanged => self.with_executor(Executor::queue_changed),
            Effect::RevokeLease(_, _, purpose @ Purpose::Revoke(lease, _))
                if self.parts.leases.is_irrevocable(&self.cfg, &lease) =>
            {
                self.op_done(
                    purpose,
                    crate::register::proposer::OpResult::Timeout { answered: 0, needed: 2 },
                );
            }
            Effect::RevokeLease(origin, expect, purpose) => {
                let nonce = self.parts.leases.nonce(&self.cfg);
                let by = self.cfg.name.clone();
                let change = ContactChange::TakeOver { expect, nonce, by };
                self.propose(origin, Task::Contact(change), purpose, PATIENCE);
            }
            Effect::AttemptClosed(key, record) => {
                self.with(|parts, cx| parts.files.attempt_closed(cx, key, &record));
                self.crowding.outgrowing = self.parts.files.outgrowing();
            }
            // The files subsystem removes the attempt's folder once it has the outputs.
            Effect::ForgetAttempt(key) if self.parts.files.needs_folder(&key) => {}
            Effect::ForgetAttempt(key) => {
                self.parts.files.attempt_forgotten(&key);
                self.out.push(Output::Backend(BackendCommand::Forget { key }));
            }
            Effect::Barrier(_, held) => self.out.extend(held),
        }
    }

    pub(crate) fn on_backend(&mut self, mut event: BackendEvent) {
        if let BackendEvent::Cluster(state) = &mut event
            && !state.nodes.is_empty()
        {
            self.parts.executor.rentals.take_pools(&mut state.nodes);
            self.cfg.nodes.clone_from(&state.nodes);
        }
        self.with_executor(|exec, cx, gates| exec.on_backend(cx, gates, event));
    }

    pub(crate) fn on_relocation(&mut self, from: &PeerName, message: RelocationMessage) {
        self.with(|Subsystems { coordinator, executor, .. }, cx| match message {
            RelocationMessage::FindRoom(search) => coordinator.on_find_room(cx, from, search),
            RelocationMessage::Hold(key, source) => executor.on_hold(cx, from, key, &source),
            RelocationMessage::Held(key) => executor.on_held(cx, key),
            RelocationMessage::StillWanted(key) => coordinator.on_room_wanted(cx, from, key),
        });
    }

    pub(crate) fn on_move(&mut self, from: &PeerName, message: MoveMessage) {
        match message {
            MoveMessage::Expect(key) => {
                self.with_executor(|exec, cx, gates| exec.on_expect(cx, gates, from, key))
            }
            MoveMessage::Held(key) => {
                _ = self.with(|parts, cx| parts.coordinator.on_room_for_move(cx, from, key))
            }
            MoveMessage::Leave(key, to) => self.with(|parts, cx| parts.executor.on_leave(cx, key, to)),
        }
    }

    pub(crate) fn on_dependent(&mut self, from: &PeerName, message: DependentMessage) {
        self.with(|Subsystems { coordinator, executor, .. }, cx| match message {
            DependentMessage::Follow(birth, parents) => executor.on_follow(cx, from, birth, None, parents),
            DependentMessage::FollowArray(birth, array, parents) => {
                executor.on_follow(cx, from, birth, Some(array), parents)
            }
            DependentMessage::Waits(job, wait) => coordinator.on_dependent_waits(cx, from, job, wait),
            DependentMessage::Due(job) => coordinator.on_parents_ended(cx, job),
        });
    }

    /// The periodic work on this cluster's capacity.
    pub(crate) fn tend_queue(&mut self) {
        self.timer_in(self.cfg.pace.queue_every, Timer::Queue);
        self.parts.quota.tend_shares();
        self.tend_reservations();
        self.crowding.outgrowing = self.parts.files.outgrowing();
        self.with_executor(Executor::on_queue_timer);
        self.with(|parts, cx| parts.executor.extend_graces(cx, &parts.quota));
        self.with_executor(Executor::raise_limits);
        self.with(|parts, cx| {
            parts.executor.give_up_pending(cx, |cx, spec| parts.coordinator.room_elsewhere(cx, spec))
        });
    }

    /// Collects the subsystems' figures for the commands and pages that inspect a peer.
    pub(crate) fn inspect(&self, look: Look) -> InspectReport {
        let Subsystems { executor, leases, quota, reservations, .. } = &self.parts;
        let (records, records_live) = self.acceptor.counts();
        let mut counters: BTreeMap<String, u64> =
            self.counters.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect();
        counters.insert("disk_confirmed".into(), u64::from(self.disk_confirmed()));
        counters.insert("files_only_here".into(), self.parts.files.only_here() as u64);
        counters.insert("files_orphaned".into(), self.parts.files.orphans() as u64);
        counters.insert("jobs_dormant".into(), self.parts.coordinator.lines.dormant() as u64);
        counters.insert("jobs_loading".into(), u64::from(self.parts.coordinator.agenda.is_loading()));
        counters.insert("queue_passes".into(), executor.queue_passes());
        counters.insert("records_unsettled".into(), self.parts.register.repair_sweep.unsettled() as u64);
        counters.insert("register_in_flight".into(), self.parts.register.proposer.in_flight() as u64);
        InspectReport {
            attempts: executor.attempts_view(self.now.mono),
            queue: executor.queue_view(self.members(), leases, quota, reservations, look),
            queue_total: Some(executor.requests_count() + executor.dormant_count()),
            queue_oldest: executor.oldest_request(self.now.mono),
            contacts: leases.ages(self.now.mono),
            records,
            records_live,
            counters,
            commits: self.parts.register.commits,
            lease_left: executor.lease_left(self.now.mono, leases),
        }
    }

    /// Stops the attempts that are filling this disk beyond their tenant's share.
    pub(crate) fn on_folder_sizes(&mut self, sizes: &FolderSizes) {
        let overruns = self.with(|parts, cx| {
            let running: Vec<_> =
                parts.executor.open_attempts().map(|(key, spec)| (key, spec.tenant.as_str())).collect();
            parts.files.folders_measured(cx, sizes, &running)
        });
        self.stop_overruns(overruns);
    }

    /// Stops the attempts that are filling the nodes' own disks, and lets the queue choose nodes by their free space.
    pub(crate) fn on_node_disks(&mut self, mut disks: Vec<NodeDisk>) {
        self.stop_overruns(
            disks.iter_mut().flat_map(|disk| std::mem::take(&mut disk.state.overruns)).collect(),
        );
        self.with_executor(|exec, cx, gates| exec.on_node_disks(cx, gates, disks));
    }

    fn stop_overruns(&mut self, overruns: Vec<Overrun>) {
        for overrun in overruns {
            self.crowding.note_stopped(overrun.key.job);
            self.with(|parts, cx| {
                parts.executor.stop_overrun(cx, overrun.key, &overrun.why, overrun.is_urgent)
            });
        }
    }
}
