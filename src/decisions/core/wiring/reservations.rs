//! Connects the reservations to this cluster's queue and to the quotas.

use starling_base::PeerName;
use starling_model::JobRecord;
use starling_model::record::attempts::stop_cause::StopCause;
use starling_protocol::value::Value;

use crate::context::Context;
use crate::jobs::coordinator::repair_copy;
use crate::peer::Peer;
use crate::register::proposer::OpResult;
use crate::reservations::{Admission, LocalReservations, Queue, ReservePurpose, ReserveWord};

impl Peer {
    /// Calls this cluster's side of the reservations with its queue.
    pub(crate) fn with_keeping<T>(
        &mut self,
        call: impl FnOnce(&mut LocalReservations, &mut Context, &mut Queue) -> T,
    ) -> T {
        self.with(|parts, cx| call(&mut parts.reservations, cx, parts.executor.scheduler_mut()))
    }

    fn admission(&self, tenant: &str) -> Admission {
        let executor = &self.parts.executor;
        let quota = &self.parts.quota;
        Admission {
            closed: executor.closed_for(self.disk_full, quota).is_some(),
            refusal: executor.closed_to(self.members(), quota, tenant),
            gpus_max: quota.gpus_at_once(tenant).into_iter().chain(executor.gpus_cap(tenant)).min(),
        }
    }

    pub(crate) fn on_reserve_word(&mut self, from: PeerName, word: ReserveWord) {
        match word {
            ReserveWord::Hold { birth, asked, round } => {
                let admission = self.admission(&birth.tenant);
                self.with_keeping(|reservations, cx, queue| {
                    reservations.on_hold(cx, queue, &admission, from, (birth, asked, round));
                });
            }
            ReserveWord::Held { id, round } => {
                self.with(|parts, cx| parts.gatherings.on_held(cx, &from, id, round));
            }
            ReserveWord::Not { id, round, why, next, later } => {
                self.with(|parts, cx| parts.gatherings.on_not(cx, &from, id, round, (why, next, later)));
            }
            ReserveWord::Drop { id } => self.with(|parts, cx| parts.reservations.on_drop(cx, &id)),
        }
    }

    pub(crate) fn reserve_done(&mut self, purpose: ReservePurpose, result: OpResult) {
        match purpose {
            ReservePurpose::Changed(job) => {
                if let OpResult::Value { value: Value::Job(record), .. } = &result {
                    // This replica may have missed other peers' changes.
                    self.with(|_, cx| repair_copy(cx, record));
                }
                self.with(|parts, cx| parts.gatherings.on_result(cx, job, result));
            }
            ReservePurpose::Seen(job) => {
                if let Some(record) = self.with(|parts, cx| parts.reservations.on_result(cx, job, result)) {
                    self.reservation_seen(&record);
                }
            }
        }
    }

    /// Acts on a reservation's chosen record.
    pub(crate) fn reservation_seen(&mut self, record: &JobRecord) {
        let admission = self.admission(&record.birth.tenant);
        self.with_keeping(|reservations, cx, queue| reservations.on_record(cx, queue, &admission, record));
    }

    /// Does the reservations' periodic work, about every second.
    pub(crate) fn tend_reservations(&mut self) {
        if self.parts.reservations.is_empty() {
            return;
        }
        let due = self.with(|parts, cx| parts.reservations.due(cx));
        for (id, why) in &due.over {
            self.with(|parts, cx| parts.reservations.let_go(cx, id, why));
        }
        self.with(|parts, cx| parts.reservations.ask_records(cx, due));
        self.with_keeping(LocalReservations::repin);
        // Attempts on reserved GPUs are preempted even while nothing new may start here.
        for (id, victims) in self.parts.executor.scheduler_mut().clear_promised(self.now.mono) {
            self.with(|parts, cx| {
                parts.executor.preempt_attempts(cx, victims, &StopCause::Reservation.sentence(id))
            });
        }
    }
}
