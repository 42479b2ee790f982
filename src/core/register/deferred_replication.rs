//! Deferred replication to the replicas outside the write quorum. A change goes at once to a bare majority. The other
//! replicas get it a moment later, batched, and only the newest change of each record. The protocol tolerates late
//! messages anyway, and if a replica of the majority is silent, the deferred message serves as the retry.
//!
//! Why, and what it saves: docs/decisions/spare-homes.md.

use std::collections::BTreeMap;

use starling_base::{Home, PeerName, Span};
use starling_model::JobRecord;
use starling_model::record::Change;
use starling_protocol::message::{Message, RecordKey, RegisterBody, RegisterRequest};
use starling_protocol::value::Value;

use super::proposer::{Fresh, Op, Phase, Task};
use crate::peer::{Peer, Timer};

/// Others are told so much later at most. A job that starts at once has been placed and begun by then: one word for three.
pub(crate) const WAITS: Span = Span::millis(50);
/// Words that wait; a full house leaves early.
const WORDS_MAX: usize = 4_096;
/// Operations count from a random place far above: an answer that bears this number is nobody's, so none is given.
pub(crate) const NO_ANSWER: u64 = 0;

/// The newest accept that each spare home has yet to hear of each record.
pub(crate) type Later = BTreeMap<(PeerName, RecordKey), RegisterRequest>;

/// Its owner has nothing to do for it: it is held, and there is no other job whose failure would end it.
pub(crate) fn rests(record: &JobRecord) -> bool {
    record.held.is_some() && record.spec.after.is_empty()
}

impl Peer {
    /// Homes of this operation that need not hear of it at once. None where one of its homes is missing or full, or where
    /// somebody waits for all of them.
    pub(crate) fn spare_homes(&self, op: &Op) -> Vec<PeerName> {
        let plain = match op.task {
            // Whoever moves a record wants its old homes to know.
            Task::Job(Change::Seal { .. }) => false,
            Task::Job(_) | Task::Create(_, Fresh::Yes | Fresh::Keyed) => true,
            _ => false,
        };
        let first = op.phase == Phase::Accepting && op.resends == 0 && op.conflicts == 0 && !op.installs;
        let ready = |home: &Home| self.home_alive(home) && !self.home_full(home);
        if !(plain && first && op.homes.len() >= 3 && op.homes.iter().all(ready)) {
            return Vec::new();
        }
        // Who acts on the change hears of it: the job's owner, and the cluster that runs it.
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
        let acts =
            |peer: &PeerName| *peer == self.cfg.name || urgent && [placed, owner].contains(&Some(peer));
        let me = self.view.members.get(&self.cfg.name).and_then(|me| me.report.as_ref());
        let rtt = |peer: &PeerName| {
            let link = me.and_then(|me| me.links.iter().find(|link| link.to == *peer));
            link.map_or(u64::MAX, |link| link.rtt_us)
        };
        let (told, mut spare): (Vec<_>, Vec<_>) =
            op.homes.iter().map(|h| &h.peer).partition(|peer| acts(peer));
        // Then the nearest, until they are a majority.
        spare.sort_by_key(|peer| rtt(peer));
        spare.into_iter().skip(op.majority().saturating_sub(told.len())).cloned().collect()
    }

    /// Puts a word off. An older one about the record is not needed any more.
    pub(crate) fn tell_later(&mut self, to: PeerName, request: RegisterRequest) {
        if self.later.is_empty() {
            self.timer_in(WAITS, Timer::Later);
        }
        if self.later.insert((to, request.key), request).is_some() {
            self.count("spare_homes_spared");
        }
        if self.later.len() >= WORDS_MAX {
            self.tell_now();
        }
    }

    /// A home is asked at once: what it has yet to hear of the record goes first, or not at all where this is newer.
    pub(crate) fn tell_before(&mut self, to: &PeerName, request: &RegisterRequest) {
        if self.later.is_empty() {
            return;
        }
        let word = self.later.remove(&(to.clone(), request.key));
        if let Some(word) = word.filter(|_| !matches!(request.body, RegisterBody::Accept { .. })) {
            self.tell_spare(to.clone(), word);
        }
    }

    /// All that was put off leaves.
    pub(crate) fn tell_now(&mut self) {
        for ((to, _), word) in std::mem::take(&mut self.later) {
            self.tell_spare(to, word);
        }
    }

    fn tell_spare(&mut self, to: PeerName, mut word: RegisterRequest) {
        if !self.proposer.active.contains_key(&word.op) {
            word.op = NO_ANSWER;
        }
        // Behind this disk's writes: whatever had to be on it before others heard of the change is.
        self.send(to, Message::Register(word), true);
    }
}
