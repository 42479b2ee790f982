//! One operation of the proposer: what it is asked to do, what the homes have answered so far, and how it ended.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Home, Instant, PeerName, Span};
use starling_model::extension::Amendment;
use starling_model::object::ObjectChange;
use starling_model::record::{Change, ContactChange, Refused};
use starling_model::tenant::LedgerChange;
use starling_protocol::message::{Ballot, Origin, RecordKey};
use starling_protocol::value::{Encoded, Value};

/// What an operation does to its register.
#[derive(Debug, Clone)]
pub enum Task {
    /// Begin it with this value.
    Create(Box<Value>, Fresh),
    /// Change a job's record.
    Job(Change),
    /// Change it in a way that `Change` has no variant for.
    Amend(Amendment),
    /// Change a contact record.
    Contact(ContactChange),
    /// Change a tenant's ledger.
    Ledger(LedgerChange),
    /// Change it together with the charges of a share.
    Charge(Box<starling_model::charges::ChargeChange>),
    /// Change an object.
    Object(ObjectChange),
    /// Read it.
    Read,
    /// Get the promises for this peer's next change ahead of it.
    Prepare,
    /// Write the newest value back to all homes, so that one which missed it learns it.
    Settle,
    /// The same, and done only when every home holds it.
    SettleAll,
    /// All homes hold the final value: all of them forget it.
    Forget,
}

/// Whether a create may skip prepare: only while no other value was ever proposed for this id by this
/// boot of its minter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fresh {
    /// The id was minted in this very step.
    Yes,
    /// The same, and the row of its idempotency key must be on disk before any home hears of it: after a
    /// crash in between, the same key would make a second job.
    Keyed,
    /// It may have been tried before.
    No,
}

/// How it ended.
#[derive(Debug, Clone)]
pub enum OpResult {
    /// A majority holds this value.
    Value {
        /// The value.
        value: Value,
        /// Set when the change was refused; the value is as it was.
        refused: Option<Refused>,
    },
    /// A majority does not know the record.
    Missing,
    /// No majority answered in time: unknown.
    Timeout {
        /// Homes that answered.
        answered: usize,
        /// Homes needed.
        needed: usize,
    },
    /// Homes refuse it: why.
    Rejected(String),
    /// The record ended and was forgotten.
    Forgotten,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Reading,
    Preparing,
    Accepting,
    Forgetting,
    BackOff,
}

type Accepted = Option<(Ballot, Encoded)>;

/// One operation under way. It is large, and changes hands with every answer.
pub(crate) type Op<P> = Box<Operation<P>>;

/// What is known of it.
pub(crate) struct Operation<P> {
    pub(crate) id: u64,
    /// What its origin certifies, worked out once: that takes several digests.
    pub(crate) key: RecordKey,
    pub(crate) origin: Origin,
    /// The home set that is asked.
    pub(crate) generation: u32,
    pub(crate) homes: Vec<Home>,
    pub(crate) task: Task,
    pub(crate) purpose: P,
    pub(crate) phase: Phase,
    pub(crate) ballot: Ballot,
    pub(crate) promises: BTreeMap<PeerName, Accepted>,
    pub(crate) accepts: BTreeSet<PeerName>,
    pub(crate) states: BTreeMap<PeerName, Accepted>,
    /// Homes whose disk has never held the record: as good as an empty answer.
    pub(crate) unknown: BTreeSet<PeerName>,
    /// Homes that came back with another disk: no answer at all.
    pub(crate) gone: BTreeSet<PeerName>,
    /// Homes that were given the record since they were last asked.
    pub(crate) repaired: BTreeSet<PeerName>,
    /// Prepare begins the register at homes that missed its creation.
    pub(crate) begins: bool,
    pub(crate) forgotten: BTreeSet<PeerName>,
    /// Some home was sent the origin. Only then may "forgotten" be the word of a floor, and not of this record's tombstone.
    pub(crate) sent_origin: bool,
    pub(crate) refusals: BTreeMap<PeerName, String>,
    pub(crate) proposed: Option<(Value, Encoded)>,
    pub(crate) refused: Option<Refused>,
    pub(crate) next: Option<Ballot>,
    pub(crate) begun: Instant,
    pub(crate) deadline: Instant,
    pub(crate) resend_every: Span,
    /// When its timers go off: they end with it.
    pub(crate) resend_at: Option<Instant>,
    pub(crate) conflicts: u32,
    pub(crate) resends: u32,
    pub(crate) fast: bool,
    /// Known by the fast right, and used for the first sending alone.
    pub(crate) holders: Holders,
    /// What is being accepted is the first value of its generation: the task itself comes after it.
    pub(crate) installs: bool,
    /// Who held the generation before that one.
    pub(crate) before: Vec<Home>,
}

/// For each home, in their order: it has accepted a value of this generation, so it needs no origin to begin with.
pub(crate) type Holders = [bool; 5];

impl<P> Operation<P> {
    pub(crate) fn majority(&self) -> usize {
        self.homes.len() / 2 + 1
    }
    /// Whether it may use the ballot that this proposer holds from its last write.
    pub(crate) fn may_skip_prepare(&self) -> bool {
        matches!(
            self.task,
            Task::Job(_) | Task::Amend(_) | Task::Contact(_) | Task::Ledger(_) | Task::Charge(_)
        )
    }
    pub(crate) fn clear_answers(&mut self) {
        self.promises.clear();
        self.accepts.clear();
        self.states.clear();
        self.unknown.clear();
        self.forgotten.clear();
        self.gone.clear();
        self.repaired.clear();
        self.refusals.clear();
    }
    /// Every owner of a job at a lost cluster tries this at about the same moment, and it is enough that one gets
    /// through. So who is overtaken gives way for longer, and then reads, which overtakes nobody.
    pub(crate) fn gives_way(&self) -> bool {
        matches!(self.task, Task::Contact(ContactChange::TakeOver { .. }))
    }
    pub(crate) fn answered(&self) -> usize {
        self.promises.len().max(self.accepts.len()).max(self.states.len())
    }
}

/// The changed value, a refusal, or none where the task changes nothing.
pub(super) fn apply(task: &Task, value: &Value) -> Option<Result<Value, Refused>> {
    match (task, value) {
        (Task::Job(change), Value::Job(record)) => Some(record.apply(change).map(Value::job)),
        (Task::Amend(change), Value::Job(record)) => Some(record.amend(change).map(Value::job)),
        (Task::Contact(change), Value::Contact(record)) => {
            Some(record.apply(change).map(|r| Value::Contact(Box::new(r))))
        }
        (Task::Ledger(change), Value::Ledger(record)) => {
            Some(record.apply(change).map(|r| Value::Ledger(Box::new(r))))
        }
        (Task::Charge(change), Value::Ledger(record)) => {
            Some(change.apply(record).map(|r| Value::Ledger(Box::new(r))))
        }
        (Task::Object(change), Value::Object(record)) => {
            Some(record.apply(change).map(|r| Value::Object(Box::new(r))))
        }
        _ => None,
    }
}

pub(super) fn reflected(task: &Task, value: &Value) -> bool {
    match (task, value) {
        (Task::Job(change), Value::Job(record)) => record.reflects(change),
        (Task::Amend(change), Value::Job(record)) => record.is_amended(change),
        (Task::Contact(change), Value::Contact(record)) => record.reflects(change),
        // A reclaim leaves no nonce behind, but a retry after a conflict must not report that it failed.
        (Task::Ledger(LedgerChange::Reclaim { home, .. }), Value::Ledger(record)) => {
            record.share(home).is_none()
        }
        (Task::Ledger(change), Value::Ledger(record)) => record.reflects(change),
        (Task::Charge(change), Value::Ledger(record)) => change.is_in(record),
        (Task::Object(change), Value::Object(record)) => record.reflects(change),
        _ => true,
    }
}
