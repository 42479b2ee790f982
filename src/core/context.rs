//! The small part of a peer that its subsystems may use.
//!
//! A subsystem is a struct with its own state, whose methods take `cx: &mut Context`. It cannot reach other subsystems.
//! It asks for register operations with [`Context::propose`]; the peer starts them once the method has returned, and
//! routes each result back by its [`Purpose`]. `register::deferred_replication` is the smallest example.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Home, Instant, KeyId, PeerName, Span};
use starling_model::record::Birth;
use starling_model::report::{Liveness, MemberView, View};
use starling_protocol::api::{AttemptKey, CoreConfig, Now, Output, Table, Write};
use starling_protocol::message::{Message, Origin, RecordKey};
use starling_protocol::ring::Ring;

use crate::completion::Purpose;
use crate::register::acceptor::Acceptor;
use crate::register::proposer::{Proposer, Task};

/// What wakes the core.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// An operation's requests go out again.
    OpResend(u64),
    /// An operation prepares anew after a conflict.
    OpRetry(u64),
    /// An operation gives up.
    OpDeadline(u64),
    /// The contact is renewed.
    Renew,
    /// The queue drops what expired and grants what fits; comes again by itself.
    Queue,
    /// The same once: a grant expires, or a report is due.
    Grants,
    /// A search for a job's homes ends.
    Locate(u64),
    /// The cancel of an array, named by its request's token, reads the elements that were starting.
    ArrayCancel(u64),
    /// A key's question goes out again, or ends.
    Key(KeyId),
    /// The executor tries a close or a start report again.
    Attempt(AttemptKey),
    /// Home sets that are not what they should be, and records that were kept long enough.
    Sweep,
    /// What others have seen of this disk, and are told of it.
    Past,
    /// Spare homes are told what was put off.
    Later,
    /// A search for an object's name repeats its round, starts over or ends.
    Objects,
    /// A drained cluster stops the replicas that their services have not replaced.
    Handover,
}

/// What a subsystem borrows for the time of one call.
pub(crate) struct Context<'a> {
    pub cfg: &'a CoreConfig,
    pub now: Now,
    pub view: &'a View,
    /// The view without the members that are being removed.
    pub staying: &'a View,
    pub ring: &'a Ring,
    pub disk_full: bool,
    pub acceptor: &'a Acceptor,
    pub proposer: &'a Proposer,
    pub out: &'a mut Vec<Output>,
    pub timers: &'a mut BTreeSet<(Instant, Timer)>,
    pub counters: &'a mut BTreeMap<&'static str, u64>,
    /// The register operations that the peer starts after the call.
    pub proposals: Vec<(Origin, Task, Purpose)>,
    /// Newer generations of records and their replicas, which the peer notes before it starts those operations.
    pub moves: Vec<(RecordKey, u32, Vec<Home>)>,
}

impl Context<'_> {
    /// Asks for an operation on a job's record.
    pub fn propose(&mut self, birth: &Birth, task: Task, purpose: Purpose) {
        self.proposals.push((Origin::Job(birth.clone()), task, purpose));
    }

    /// Sends a message. A `durable` one leaves only after the writes before it are on disk.
    pub fn send(&mut self, to: PeerName, message: Message, durable: bool) {
        self.out.push(Output::Send { to, message, durable });
    }

    /// Stores a row of the subsystem's own, or removes it. Each subsystem has a key prefix in the meta table.
    pub fn write_meta(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.out.push(Output::Write(Write { table: Table::Meta, key, value }));
    }

    pub fn timer_in(&mut self, span: Span, timer: Timer) {
        self.timers.insert((self.now.mono + span, timer));
    }

    pub fn count(&mut self, counter: &'static str) {
        *self.counters.entry(counter).or_default() += 1;
    }

    /// Whether this is the peer's own name and disk.
    pub fn is_me(&self, home: &Home) -> bool {
        home.peer == self.cfg.name && home.store == self.cfg.store
    }
}

/// Whether the home's peer looks alive and still has that disk.
pub(crate) fn home_alive(cfg: &CoreConfig, view: &View, home: &Home) -> bool {
    if home.peer == cfg.name {
        return home.store == cfg.store;
    }
    view.members.get(&home.peer).is_some_and(|m| m.store == home.store && m.liveness == Liveness::Alive)
}

/// Whether the home has said that its disk has no room for records. `disk_full` is this peer's own state.
pub(crate) fn home_full(cfg: &CoreConfig, view: &View, disk_full: bool, home: &Home) -> bool {
    match home.peer == cfg.name {
        true => disk_full,
        false => view.members.get(&home.peer).is_some_and(MemberView::disk_full),
    }
}
