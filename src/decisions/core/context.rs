//! The small part of a peer that its subsystems may use.
//!
//! A subsystem is a struct with its own state, whose methods take `cx: &mut Context`. It reaches only what it is lent.
//! It asks for register operations and other [`Effect`]s, which the peer carries out once the method has returned. Each
//! result is routed back by its [`Purpose`]. `jobs::array_cancel` is a small example.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use starling_base::{Home, Instant, JobId, KeyId, ObjectId, PeerName, Rng, Span};
use starling_model::JobRecord;
use starling_model::record::{Birth, Renewal};
use starling_model::report::View;
use starling_protocol::api::{
    AttemptKey, BackendCommand, ClientResponse, CoreConfig, Event, Now, Output, Table, Write,
};
use starling_protocol::message::{Message, Origin, RecordKey};
use starling_protocol::ring::Ring;

use crate::completion::Purpose;
use crate::members::Members;
use crate::register::acceptor::Acceptor;
use crate::register::proposer::{PATIENCE, Task};

/// A deadline of the peer, named by what happens when it passes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// An operation's requests go out again.
    OpResend(u64),
    /// An operation prepares anew after a conflict.
    OpRetry(u64),
    /// An operation gives up.
    OpDeadline(u64),
    /// The lease is renewed.
    Renew,
    /// The queue's periodic pass, which drops what has expired and offers what fits.
    Queue,
    /// A single extra pass, because an offer expires or a report is due.
    Offers,
    /// A search for a job's replicas widens, repeats or gives up.
    Locate(u64),
    /// The cancel of an array, named by its request's token, reads the elements that were starting.
    ArrayCancel(u64),
    /// An inquiry about an idempotency key is repeated, or ends.
    Key(KeyId),
    /// The executor retries writing an attempt's start or end, or reads its record again.
    Attempt(AttemptKey),
    /// Records are re-replicated and garbage-collected.
    Sweep,
    /// Peers exchange the commit counters that detect a restored backup.
    Past,
    /// Deferred writes go to the replicas outside the write quorum.
    Later,
    /// A search for an object's name repeats its round, starts over or ends.
    Objects,
    /// A drained cluster stops the service replicas that have not been replaced elsewhere.
    Handover,
    /// A long listing of jobs goes on.
    Listings,
}

/// What a subsystem asks of the rest of the peer.
#[allow(clippy::large_enum_variant, reason = "a call has few effects, and most are proposals")]
pub(crate) enum Effect {
    /// Start a register operation, which times out after this long.
    Propose(Origin, Task, Purpose, Span),
    /// A record has moved to this generation (configuration number) and these replicas.
    Learn(RecordKey, u32, Vec<Home>),
    /// An object's register is retired. Its tombstone stays until the name is reclaimed.
    DeleteObject { id: ObjectId, tombstone: bool },
    /// The coordinator must reconcile this job no later than this.
    DriveAt(JobId, Instant),
    /// The coordinator must reconcile its waiting jobs, because a tenant's limits have changed.
    LimitsChanged,
    /// The catalog may have news of the tenants whose submitters take turns.
    TurnsChanged,
    /// This cluster may begin to offer capacity.
    ClusterOpened,
    /// This cluster's report is out of date.
    ReportChanged,
    /// Attempts may be able to move to the newest lease.
    Rebind,
    /// The queue may have room for more.
    QueueChanged,
    /// Revoke another cluster's lease, if this is still its last renewal.
    RevokeLease(Origin, Renewal, Purpose),
    /// This record has the attempt's end, so its files can be collected.
    AttemptClosed(AttemptKey, Arc<JobRecord>),
    /// The executor no longer needs the attempt's folder.
    ForgetAttempt(AttemptKey),
    /// An ordering barrier: the call's outputs from this index on are held in the list until the earlier effects have
    /// been carried out.
    Barrier(usize, Vec<Output>),
}

/// What a subsystem above the register borrows for the time of one call.
pub(crate) type Context<'a> = Scope<'a, &'a Acceptor, Effect>;

/// A context, with access `A` to the records on this disk and with effects of type `E`. The register uses other types
/// for both than the subsystems above it.
pub(crate) struct Scope<'a, A, E> {
    pub cfg: &'a CoreConfig,
    pub now: Now,
    pub view: &'a Arc<View>,
    /// The view without the members that are being removed.
    pub staying: &'a View,
    pub ring: &'a Ring,
    pub disk_full: bool,
    pub crowding: &'a crate::files::crowding::CrowdedDisks,
    /// Whether this disk was known not to be an old backup when the call began.
    pub disk_confirmed: bool,
    pub acceptor: A,
    pub rng: &'a mut Rng,
    pub out: &'a mut Vec<Output>,
    pub timers: &'a mut BTreeSet<(Instant, Timer)>,
    pub counters: &'a mut BTreeMap<&'static str, u64>,
    /// The peer carries these out in order after the call.
    pub effects: Vec<E>,
}

impl Context<'_> {
    /// Asks for an operation on a job's record.
    pub fn propose(&mut self, birth: &Birth, task: Task, purpose: Purpose) {
        self.propose_on(Origin::Job(birth.clone()), task, purpose);
    }

    /// Asks for an operation on any record.
    pub fn propose_on(&mut self, origin: Origin, task: Task, purpose: Purpose) {
        self.effects.push(Effect::Propose(origin, task, purpose, PATIENCE));
    }

    /// Orders the outputs of the effects so far before whatever this call emits from now on. Without a barrier, they
    /// follow all of the call's own outputs.
    pub fn barrier(&mut self) {
        self.effects.push(Effect::Barrier(self.out.len(), Vec::new()));
    }

    /// Asks for an effect, followed by a barrier.
    pub fn in_order(&mut self, effect: Effect) {
        self.effects.push(effect);
        self.barrier();
    }

    /// Asks for an operation on a job's record, followed by a barrier.
    pub fn propose_in_order(&mut self, birth: &Birth, task: Task, purpose: Purpose) {
        self.propose(birth, task, purpose);
        self.barrier();
    }

    /// Prompts a peer to read a job's record.
    pub fn prompt(&mut self, to: PeerName, record: &JobRecord) {
        self.send(to, Message::Look { birth: record.birth.clone() }, false);
    }

    /// Prompts the job's coordinator, if that is another peer. It may not have accepted this value yet.
    pub fn prompt_coordinator(&mut self, record: &JobRecord) {
        if let Some(to) = self.members().coordinator_of(record).filter(|to| *to != self.cfg.name) {
            self.prompt(to, record);
        }
    }

    pub fn backend(&mut self, command: BackendCommand) {
        self.out.push(Output::Backend(command));
    }

    pub fn drive_at(&mut self, job: JobId, at: Instant) {
        self.effects.push(Effect::DriveAt(job, at));
    }
}

impl<'a, A: Deref<Target = Acceptor>, E> Scope<'a, A, E> {
    pub fn members(&self) -> Members<'a> {
        let Self { cfg, now, view, staying, ring, disk_full, .. } = *self;
        Members { cfg, now, view, staying, ring, disk_full }
    }

    pub fn life(&self) -> u64 {
        life(self.cfg)
    }

    pub fn write(&mut self, write: Write) {
        self.out.push(Output::Write(write));
    }

    /// Answers a user's request.
    pub fn reply(&mut self, token: u64, response: ClientResponse) {
        self.out.push(Output::Reply { token, response });
    }

    /// Emits an event, with the job's tenant and trace if this disk has its record.
    pub fn event(&mut self, kind: &str, job: Option<JobId>, text: String) {
        self.emit(Event::new(kind, job, text));
    }

    /// Like `event`, for an event with more details.
    pub fn emit(&mut self, mut event: Event) {
        if let Some(record) = event.job.and_then(|job| self.acceptor.job(&job)) {
            event.tenant = Some(record.spec.tenant.clone());
            event.trace = Some(record.trace);
        }
        self.out.push(Output::Event(event));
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
        self.members().is_me(home)
    }
}

/// The number that identifies this boot in ballots and nonces. It is made of the disk's id and the boot count.
pub(crate) fn life(cfg: &CoreConfig) -> u64 {
    let store = cfg.store.0.first_chunk::<4>().copied().unwrap_or_default();
    u64::from(u32::from_be_bytes(store)) << 32 | (cfg.boot & u64::from(u32::MAX))
}
