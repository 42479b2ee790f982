//! Checks the invariants of `starling_model::invariants` in production. It counts each violation and carries on.
//!
//! The monitor keeps a summary ("mark") of the value last chosen in each register. Marks live only in memory and are
//! limited in number. They reflect only this peer's operations, in order within each register.

use std::collections::{BTreeMap, BTreeSet};

use starling_model::invariants::{
    ContactMark, Invariant, JobMark, LedgerMark, ObjectMark, contact_follows, gpus_are_not_overbooked,
    job_follows, ledger_follows, object_follows, one_ballot_one_value, spends_its_share, start_is_newest,
};
use starling_protocol::api::{AttemptKey, NodeShare};
use starling_protocol::message::{RecordKey, RegisterBody, RegisterRequest};

use super::peer::Peer;
use crate::register::acceptor::Value;

/// Registers of which a mark is kept; beyond it the lowest keys are forgotten first.
const MARKS_MAX: usize = 65_536;

#[derive(Debug, Clone)]
enum Mark {
    Job(JobMark),
    Contact(ContactMark),
    Ledger(LedgerMark),
    Object(ObjectMark),
}

impl Mark {
    fn recoveries(&self) -> u32 {
        match self {
            Mark::Job(mark) => starling_model::recovery::recoveries(mark.generation),
            Mark::Ledger(mark) => starling_model::recovery::recoveries(mark.generation),
            Mark::Object(mark) => starling_model::recovery::recoveries(mark.generation),
            Mark::Contact(_) => 0,
        }
    }
}

/// The marks.
#[derive(Debug, Clone, Default)]
pub(super) struct Watch {
    marks: BTreeMap<RecordKey, Mark>,
}

impl Peer {
    fn broken(&mut self, invariants: impl IntoIterator<Item = Invariant>, what: &dyn std::fmt::Display) {
        for invariant in invariants {
            self.count(invariant.counter());
            self.event(starling_model::invariants::EVENT, None, format!("{invariant:?}: {what}"));
        }
    }

    /// An operation of this peer learned that this value is chosen.
    pub(super) fn watch_chosen(&mut self, key: &RecordKey, value: &Value) {
        let mark = match value {
            Value::Job(record) => Mark::Job(JobMark::of(record)),
            Value::Contact(record) => Mark::Contact(ContactMark::of(record)),
            Value::Ledger(record) => Mark::Ledger(LedgerMark::of(record)),
            Value::Object(record) => Mark::Object(ObjectMark::of(record)),
        };
        // A recovery starts from a copy that may be out of date.
        let before = self.watch.marks.get(key).filter(|old| old.recoveries() == mark.recoveries());
        let broken = match (before, &mark) {
            (Some(Mark::Job(old)), Mark::Job(new)) => job_follows(old, new),
            (Some(Mark::Contact(old)), Mark::Contact(new)) => contact_follows(old, new),
            (Some(Mark::Ledger(old)), Mark::Ledger(new)) => ledger_follows(old, new),
            (Some(Mark::Object(old)), Mark::Object(new)) => object_follows(old, new),
            _ => Default::default(),
        };
        if !broken.is_empty() {
            let what = format!("{key:?}: {mark:?} was chosen after {:?}", self.watch.marks.get(key));
            self.broken(broken, &what);
        }
        if self.watch.marks.len() >= MARKS_MAX && !self.watch.marks.contains_key(key) {
            self.watch.marks.pop_first();
        }
        self.watch.marks.insert(*key, mark);
    }

    /// An acceptor is asked to accept.
    pub(super) fn watch_accept(&mut self, request: &RegisterRequest) {
        let RegisterBody::Accept { ballot, value, .. } = &request.body else { return };
        let slot = self.acceptor.slot(&request.key).filter(|slot| slot.generation == request.generation);
        let taken = slot.and_then(|slot| slot.accepted.as_ref());
        let Some((_, old)) = taken.filter(|(b, _)| b == ballot && request.store == self.cfg.store) else {
            return;
        };
        let broken = one_ballot_one_value(old, value);
        self.broken(broken, &format!("{:?}: two values under {ballot:?}", request.key));
    }

    /// An attempt is admitted here.
    pub(super) fn watch_admit(&mut self, key: AttemptKey, shares: &[NodeShare]) {
        let known: Vec<u64> = self.exec.epochs_of(&key.job).filter(|e| *e != key.epoch.0).collect();
        let broken = start_is_newest(key.epoch.0, known.iter().copied());
        self.broken(broken, &format!("{key} is admitted beside {known:?}"));
        fn gpus((share, milli): (&NodeShare, u64)) -> impl Iterator<Item = ((u32, u32), u64)> {
            share.gpus.iter().map(move |gpu| ((share.node, *gpu), milli))
        }
        // Only what others hold of the same nodes is gathered: a cluster runs thousands of attempts.
        let nodes: BTreeSet<u32> = shares.iter().map(|s| s.node).collect();
        let beside = self.exec.shares_but(key).filter(|(_, s)| nodes.contains(&s.node));
        let mut held: Vec<_> = beside.flat_map(|(other, s)| gpus((s, self.exec.milli_held(other)))).collect();
        #[cfg(test)]
        starling_base::work::add("gpus gathered", held.len() as u64);
        held.retain(|((node, gpu), _)| shares.iter().any(|s| s.node == *node && s.gpus.contains(gpu)));
        held.extend(shares.iter().flat_map(|s| gpus((s, self.exec.milli_held(&key)))));
        let broken = gpus_are_not_overbooked(held);
        self.broken(broken, &format!("{key} gets GPUs that others hold"));
        if let Some((used, share)) = self.spending_of(key) {
            let broken = spends_its_share(&used, &share);
            self.broken(broken, &format!("{key} is admitted: its tenant uses {used:?} of {share:?}"));
        }
    }
}

#[cfg(test)]
mod tests;
