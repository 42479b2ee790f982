//! The peer's subsystems. Each has its own state and borrows a `Context` for a call. New ones go here.

use std::collections::BTreeMap;

use starling_protocol::api::{CoreConfig, Now};
use starling_protocol::value::ValueError;

use crate::completion::Purpose;
use crate::executor::Executor;
use crate::files::Files;
use crate::idempotency::Keys;
use crate::jobs::array_cancel::ArrayCancels;
use crate::jobs::coordinator::Coordinator;
use crate::jobs::inquests::Inquests;
use crate::lease::Leases;
use crate::objects::Objects;
use crate::quotas::Quota;
use crate::register::Register;
use crate::register::acceptor::Acceptor;
use crate::reservations::{LocalReservations, ReservationCoordinator};

/// The state of all subsystems of one peer.
pub(crate) struct Subsystems {
    pub register: Register<Purpose>,
    pub keys: Keys,
    pub leases: Leases,
    pub executor: Executor,
    pub coordinator: Coordinator,
    pub quota: Quota,
    pub reservations: LocalReservations,
    pub gatherings: ReservationCoordinator,
    pub files: Files,
    pub objects: Objects,
    pub array_cancels: ArrayCancels,
    pub inquests: Inquests,
}

impl Subsystems {
    /// Rebuilds the subsystems from the meta and attempt tables. `seed` differs at each start.
    pub fn recover(
        cfg: &CoreConfig,
        meta: &BTreeMap<Vec<u8>, Vec<u8>>,
        attempts: &BTreeMap<Vec<u8>, Vec<u8>>,
        acceptor: &Acceptor,
        now: Now,
        seed: u64,
    ) -> Result<Self, ValueError> {
        let mut parts = Self {
            register: Register::recover(cfg, meta, now, seed)?,
            keys: Keys::recover(meta, now.mono)?,
            leases: Leases::recover(meta, now.mono)?,
            executor: Executor::recover(cfg, attempts, meta, now)?,
            coordinator: Coordinator::recover(cfg, acceptor, now),
            quota: Quota::recover(meta)?,
            reservations: LocalReservations::recover(meta, now.mono)?,
            gatherings: ReservationCoordinator::default(),
            files: Files::recover(meta)?,
            objects: Objects::recover(meta, seed)?,
            array_cancels: ArrayCancels::default(),
            inquests: Inquests::recover(meta, now.mono)?,
        };
        parts.quota.set_taking_turns(parts.objects.taking_turns().collect());
        parts.executor.name_submitters(&parts.quota);
        Ok(parts)
    }

    /// Follows the catalog's word on the tenants whose submitters take turns.
    pub fn follow_turns(&mut self) {
        if self.quota.set_taking_turns(self.objects.taking_turns().collect()) {
            self.executor.name_submitters(&self.quota);
            // Each job that moves to its new line wakes the next one of its old line.
            self.coordinator.drive_all();
        }
    }
}
