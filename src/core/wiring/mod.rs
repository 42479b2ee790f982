//! Connects the subsystems: lends each its context, and carries out what it asks of the others.
//!
//! Subsystems never call each other. Work that involves several of them is a short method of the peer in this folder.

mod quota;
mod register;
mod reservations;

use crate::context::{Context, Effect};
use crate::executor::Executor;
use crate::lease::Contacts;
use crate::members::Members;
use crate::peer::Peer;
use crate::register::proposer::PATIENCE;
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
        self.with_cluster(|parts, cx, _, _| call(parts, cx))
    }

    /// Like `with`, for a call that also needs this cluster's books or leases.
    fn with_cluster<T>(
        &mut self,
        call: impl FnOnce(&mut Subsystems, &mut Context, &mut Executor, &mut Contacts) -> T,
    ) -> T {
        let mut cx = scope!(self, &self.acceptor);
        let result = call(&mut self.parts, &mut cx, &mut self.exec, &mut self.contacts);
        for effect in cx.effects {
            self.carry_out(effect);
        }
        result
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Propose(origin, task, purpose) => self.propose(origin, task, purpose, PATIENCE),
            Effect::Learn(key, generation, homes) => self.learn(key, generation, homes),
            Effect::DriveAt(job, at) => self.drive_at(job, at),
            Effect::WakeTenant(tenant) => self.wake_tenant(&tenant),
            Effect::ClusterOpened => self.cluster_opened(),
            Effect::ReportChanged => self.exec.report_dirty = true,
            Effect::Rebind => self.rebind_attempts(),
            Effect::QueueChanged => self.queue_changed(),
        }
    }
}
