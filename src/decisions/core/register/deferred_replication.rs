//! Deferred replication to the replicas outside the write quorum. A change goes at once to a bare majority. The other
//! replicas get it a moment later, batched, and only the newest change of each record. The protocol tolerates late
//! messages anyway, and if a replica of the majority is silent, the deferred message serves as the retry.
//!
//! Why, and what it saves: docs/development/decisions/10-deferred-replication.md.

use std::collections::BTreeMap;

use starling_base::{Home, PeerName, Span};
use starling_model::JobRecord;
use starling_model::record::Change;
use starling_model::record::extension::Amendment;
use starling_model::record::measured::Carrier;
use starling_protocol::message::{Message, RecordKey, RegisterBody, RegisterRequest};
use starling_protocol::value::Value;

use super::operation::{Fresh, Op, Phase, Task};
use super::{Handler, Requester};
use crate::context::Timer;
use crate::members::Members;

/// The longest delay of a deferred accept. A job that starts at once is placed and running by then, so one message
/// replaces three.
pub(crate) const WAITS: Span = Span::millis(50);
/// The most accepts that are deferred. When there are this many, all are sent early.
const DEFERRED_MAX: usize = 4_096;
/// The operation number of a request that wants no answer. Real numbers start at a random place far above it.
pub(crate) const NO_ANSWER: u64 = 0;

/// The newest accept of each record that each replica outside the write quorum has yet to get.
#[derive(Default)]
pub(crate) struct DeferredAccepts(BTreeMap<(PeerName, RecordKey), RegisterRequest>);

/// Whether a job's coordinator has nothing to do: the job is held, and depends on no job whose failure would end it.
pub(crate) fn rests(record: &JobRecord) -> bool {
    record.held.is_some() && record.spec.after.is_empty()
}

/// The replicas that need not get this operation's accept at once. There are none if a replica is down or full, or if
/// the operation waits for all of them.
pub(crate) fn spare_homes<P>(members: Members, op: &Op<P>) -> Vec<PeerName> {
    let plain = match op.task {
        // A seal begins a move to other replicas, which the old replicas must know of.
        Task::Job(Change::Seal { .. }) => false,
        Task::Job(_) | Task::Create(_, Fresh::Yes | Fresh::Keyed) => true,
        Task::Amend(Amendment::Measured(ref measured)) => matches!(measured.carrier, Carrier::Change(_)),
        _ => false,
    };
    let first = op.phase == Phase::Accepting && op.resends == 0 && op.conflicts == 0 && !op.installs;
    let ready = |home: &Home| members.home_alive(home) && !members.home_full(home);
    if !(plain && first && op.homes.len() >= 3 && op.homes.iter().all(ready)) {
        return Vec::new();
    }
    // The peers that act on the change get it at once: the job's coordinator, and the cluster that runs it.
    let placed = match &op.proposed {
        Some((Value::Job(record), _)) => record.placement.as_ref().map(|placement| &placement.cluster),
        _ => None,
    };
    let urgent = match &op.task {
        // Nobody acts on a checkpoint before the next attempt, which reads the record,
        Task::Job(Change::Publish { .. }) => false,
        // nor on a held job before its release.
        Task::Create(value, _) => !matches!(&**value, Value::Job(record) if rests(record)),
        _ => true,
    };
    let owner = op.homes.first().map(|home| &home.peer);
    let acts = |peer: &PeerName| *peer == members.cfg.name || urgent && [placed, owner].contains(&Some(peer));
    let me = members.view.members.get(&members.cfg.name).and_then(|me| me.report.as_ref());
    let rtt = |peer: &PeerName| {
        let link = me.and_then(|me| me.links.iter().find(|link| link.to == *peer && link.is_measured()));
        link.map_or(u64::MAX, |link| link.rtt_us)
    };
    let (told, mut spare): (Vec<_>, Vec<_>) = op.homes.iter().map(|h| &h.peer).partition(|peer| acts(peer));
    // The nearest of the others complete the majority.
    spare.sort_by_key(|peer| rtt(peer));
    spare.into_iter().skip(op.majority().saturating_sub(told.len())).cloned().collect()
}

impl<P: Requester> Handler<'_, P> {
    /// Defers an accept. It replaces an older one for the same replica and record.
    pub fn defer(&mut self, to: PeerName, request: RegisterRequest) {
        if self.deferred.0.is_empty() {
            self.cx.timer_in(WAITS, Timer::Later);
        }
        if self.deferred.0.insert((to, request.key), request).is_some() {
            self.cx.count("spare_homes_spared");
        }
        if self.deferred.0.len() >= DEFERRED_MAX {
            self.flush_deferred();
        }
    }

    /// Call this before sending a request at once. The deferred accept goes first, unless the request supersedes it.
    pub fn overtake(&mut self, to: &PeerName, request: &RegisterRequest) {
        if self.deferred.0.is_empty() {
            return;
        }
        let deferred = self.deferred.0.remove(&(to.clone(), request.key));
        if let Some(deferred) = deferred
            && !matches!(request.body, RegisterBody::Accept { .. })
        {
            self.send_deferred(to.clone(), deferred);
        }
    }

    /// Sends everything that was deferred.
    pub fn flush_deferred(&mut self) {
        for ((to, _), request) in std::mem::take(&mut self.deferred.0) {
            self.send_deferred(to, request);
        }
    }

    fn send_deferred(&mut self, to: PeerName, mut request: RegisterRequest) {
        if !self.proposer.active.contains_key(&request.op) {
            request.op = NO_ANSWER;
        }
        // The message waits for this disk's writes, because some changes must be stored here before others hear of
        // them.
        self.cx.send(to, Message::Register(request), true);
    }
}
