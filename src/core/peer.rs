//! The peer's state machine. Each step takes one input and returns outputs, and the peer keeps its own timer deadlines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use crate::context::Timer;
use crate::jobs::groups::turns::QUOTA_TURN;
use starling_base::{Home, Instant, JobId, PeerName, Rng, Span, TreeId};
use starling_model::policy::Policies;
use starling_model::report::View;
use starling_model::trace::SpanNote;
use starling_protocol::api::{
    BackendCommand, CoreConfig, DiskImage, Event, Flash, Input, InspectReport, Look, Now, Output, Table,
    Write,
};
use starling_protocol::data::DataEvent;
use starling_protocol::message::{Message, Prospects, RecordKey, Terms};
use starling_protocol::objects::ObjectMessage;
use starling_protocol::ring::Ring;
use starling_scheduler::placement::Index;

use super::executor::Executor;
use crate::jobs::arrays::Arrays;
use crate::jobs::groups::Gangs;
use crate::jobs::owner::Owner;
use crate::jobs::owner::agreement::Agreeing;
use crate::jobs::requests::Clients;
use crate::lease::Contacts;
use crate::objects::Objects;
use crate::register::acceptor::{Acceptor, ValueError};
use crate::step_cost::{LOOKS_PER_INPUT, LOOKS_PER_STEP};
use crate::subsystems::Subsystems;

/// One peer.
pub struct Peer {
    pub(super) cfg: CoreConfig,
    pub(super) now: Now,
    pub(super) rng: Rng,
    pub(super) out: Vec<Output>,
    pub(super) timers: BTreeSet<(Instant, Timer)>,
    pub(super) acceptor: Acceptor,
    pub(super) parts: Subsystems,
    pub(super) owner: Owner,
    pub(super) agreeing: Agreeing,
    pub(super) exec: Executor,
    pub(super) contacts: Contacts,
    pub(super) clients: Clients,
    pub(super) arrays: Arrays,
    pub(super) gangs: Gangs,
    pub(super) view: Arc<View>,
    /// The view without the members that are being removed. Replica sets are formed from it.
    pub(super) staying: Arc<View>,
    pub(super) ring: Ring,
    pub(super) disk_full: bool,
    pub(super) draining: bool,
    pub(super) placer: Index,
    pub(super) counters: BTreeMap<&'static str, u64>,
}

impl Peer {
    /// A peer as its disk left it. Attempts that were admitted are taken up again when the backend has
    /// said which it still has (`BackendEvent::Adopted`).
    pub fn recover(cfg: CoreConfig, disk: &DiskImage, now: Now) -> Result<(Peer, Vec<Output>), ValueError> {
        let records = disk.tables.get(&Table::Acceptors).map(Acceptor::recover).transpose()?;
        Self::recover_with(cfg, disk, records.unwrap_or_default(), now)
    }

    /// Like `recover`, with the records loaded already. The image's acceptor table is not read.
    pub fn recover_with(
        cfg: CoreConfig,
        disk: &DiskImage,
        acceptor: Acceptor,
        now: Now,
    ) -> Result<(Peer, Vec<Output>), ValueError> {
        let none = BTreeMap::new();
        let rows = |table| disk.tables.get(&table).unwrap_or(&none);
        let mut rng = Rng::new(cfg.seed);
        let nonce = rng.u64();
        let mut peer = Peer {
            rng,
            now,
            out: Vec::new(),
            timers: BTreeSet::new(),
            acceptor,
            parts: Subsystems::recover(&cfg, rows(Table::Meta), now, nonce)?,
            owner: Owner::default(),
            agreeing: Agreeing::default(),
            exec: Executor::recover(&cfg, rows(Table::Attempts), rows(Table::Meta), now)?,
            contacts: Contacts::recover(rows(Table::Meta))?,
            clients: Clients::default(),
            arrays: Arrays::default(),
            gangs: Gangs::default(),
            view: Arc::default(),
            staying: Arc::default(),
            ring: Ring::default(),
            disk_full: false,
            draining: false,
            placer: Index::new(cfg.policies.clone()),
            counters: BTreeMap::new(),
            cfg,
        };
        peer.begin_life();
        peer.acceptor.placed().for_each(|job| peer.owner.agenda.set_running(job, true));
        peer.owner.agenda.look_at_running();
        peer.owner.agenda.load();
        peer.owner.started = now;
        // A quota's first replicas may all have left the mesh, so only its summary says where it is.
        for card in peer.parts.quota.cards().clone().into_values() {
            peer.learn(RecordKey::Ledger(card.id()), card.generation, card.held_by);
        }
        for card in peer.parts.objects.cards().cloned().collect::<Vec<_>>() {
            peer.learn(RecordKey::Object(card.origin.id()), card.generation, card.homes);
        }
        (peer.contacts.due, peer.contacts.begun) = (now.mono, now.mono);
        peer.timers.insert((now.mono, Timer::Renew));
        peer.timers.insert((now.mono, Timer::Queue));
        peer.timers.insert((now.mono + peer.cfg.pace.sweep_every, Timer::Sweep));
        peer.timers.insert((now.mono, Timer::Past));
        peer.restart_attempts();
        peer.with(|parts, cx| parts.quota.note_untold(cx));
        peer.out.extend(peer.parts.register.past.found_out());
        peer.parts.register.past.count_commit(&mut peer.out);
        let out = std::mem::take(&mut peer.out);
        Ok((peer, out))
    }

    /// Numbers of this life begin at a random place. The boot number alone does not tell two lives apart: a peer
    /// that comes back with an empty disk counts its boots from 1 again, and would mint the ids, series and
    /// nonces of its first life once more.
    fn begin_life(&mut self) {
        // Below 2^52, so that every JSON reader keeps them exact.
        let mut base = || self.rng.u64() >> 12;
        (self.parts.register.proposer.counter, self.contacts.counter) = (base(), base());
        // Sequences of one life share their upper half: what an acceptor has forgotten is kept as a floor per life.
        self.clients.counter = base() >> 32 << 32;
    }

    /// One step. What is to be done comes in order; what is `durable` only after the writes before it.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Output> {
        self.steps([(now, input)])
    }

    /// Several steps whose writes go to the disk together, as one commit.
    pub fn steps(&mut self, inputs: impl IntoIterator<Item = (Now, Input)>) -> Vec<Output> {
        let inputs = inputs.into_iter();
        // Outputs are large, and copied whenever their list grows. A change has three: its row, its accept, the own answer.
        self.out.reserve(3 * inputs.size_hint().0 + 1);
        self.owner.budget = LOOKS_PER_STEP;
        for (now, input) in inputs {
            self.owner.budget += LOOKS_PER_INPUT;
            self.take(now, input);
        }
        self.parts.register.past.count_commit(&mut self.out);
        std::mem::take(&mut self.out)
    }

    fn take(&mut self, now: Now, input: Input) {
        // The clock is the runtime's; it never runs backwards here.
        self.now = Now { mono: now.mono.max(self.now.mono), wall: now.wall };
        self.placer.tell_time(self.now);
        match input {
            Input::Tick => {}
            Input::Message { from, message } => self.on_message(from, message),
            Input::View(view) => self.on_view(view),
            Input::Flash(flash) => self.on_flash(&flash),
            Input::Client { token, request } => self.on_client(token, request),
            Input::Backend(event) => self.on_backend(event),
            Input::DiskFull(full) => {
                if std::mem::replace(&mut self.disk_full, full) != full {
                    // It acts for others' jobs no more, or again.
                    self.drive_all();
                }
                self.queue_changed();
            }
            Input::Drain(draining) => self.on_drain(draining),
            Input::Policies(policies) => self.on_policies(*policies),
            Input::Data(DataEvent::Prefetched { ticket, part }) => self.on_prefetched(ticket, *part),
            Input::Data(event) => {
                let running = event.checkpoints_of().and_then(|key| self.exec.reporter(&key));
                self.with(|parts, cx| parts.files.on_event(cx, event, running));
            }
        }
        self.run_timers();
        while self.drive_next() {
            self.run_timers();
        }
        self.resume_queue();
        self.flush_asked();
        self.flush_quota();
        self.exec.release_prefetches(&mut self.out);
        self.flush_report();
        self.acceptor.trim();
    }

    /// When `step` wants to be called at the latest, with any input. An earlier call does no harm.
    pub fn next_deadline(&self) -> Option<Instant> {
        self.timers
            .first()
            .map(|(at, _)| *at)
            .into_iter()
            .chain(self.owner.agenda.deadline(self.now.mono))
            .min()
    }

    /// The soft view it holds.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The last accepted values of the objects of which this disk is a replica. They are hints too.
    pub fn object_hints(&self) -> impl Iterator<Item = &starling_model::object::ObjectRecord> {
        self.acceptor.objects()
    }

    /// A home's last accepted record: a hint.
    pub fn hint(&self, job: &JobId) -> Option<&starling_model::JobRecord> {
        self.acceptor.job(job)
    }

    /// All that this peer holds of one job beside its record, for a person who looks for a cause.
    pub fn explain(&self, job: &JobId) -> String {
        format!(
            "{} {} {}",
            self.owner.explain(job),
            self.exec.explain(job),
            self.parts.register.proposer.explain(job)
        )
    }

    /// The trees that the data service must keep. It reads this once after a start, and follows `DataCommand`s from then on.
    pub fn pinned_trees(&self) -> BTreeSet<TreeId> {
        self.parts.files.pinned()
    }

    /// The attempts at this cluster that have not ended, with their jobs. After a restart, a running one gets no `Start`.
    pub fn open_attempts(
        &self,
    ) -> impl Iterator<Item = (starling_protocol::api::AttemptKey, &starling_model::JobSpec)> {
        self.exec.open_attempts()
    }

    /// The nodes and GPUs that an attempt at this cluster holds.
    pub fn shares_of(
        &self,
        key: &starling_protocol::api::AttemptKey,
    ) -> &[starling_protocol::api::NodeShare] {
        self.exec.scheduler().running().get(key).map_or(&[], |running| &running.shares)
    }

    /// Every attempt at this cluster, for the usage history. It reads this once after a start, and follows events from then on.
    pub fn attempts_usage(&self) -> Vec<starling_protocol::usage::AttemptUsage> {
        self.exec.usage_of_all()
    }

    /// Named counters since this start, for the surface and the simulator.
    pub fn counters(&self) -> &BTreeMap<&'static str, u64> {
        &self.counters
    }

    fn run_timers(&mut self) {
        while let Some((at, _)) = self.timers.first() {
            if *at > self.now.mono {
                break;
            }
            let Some((at, timer)) = self.timers.pop_first() else { break };
            match timer {
                Timer::OpResend(_) | Timer::OpRetry(_) | Timer::OpDeadline(_) => {
                    self.with_register(|register| register.on_op_timer(timer))
                }
                // An older timer of a renewal that was since put elsewhere.
                Timer::Renew if at != self.contacts.due => {}
                Timer::Renew => self.renew(),
                Timer::Queue => self.on_queue_timer(),
                Timer::Grants => self.on_grants_timer(),
                Timer::Locate(id) => self.on_locate_timer(id),
                Timer::ArrayCancel(token) => self.with(|parts, cx| parts.array_cancels.on_timer(cx, token)),
                Timer::Key(key) => {
                    let decided = self.with_keys(|keys, cx| keys.on_key_timer(cx, key));
                    self.resume_submits(decided);
                }
                Timer::Attempt(key) => self.attempt_again(key),
                Timer::Handover => self.on_handover_timer(),
                Timer::Sweep => self.sweep(),
                Timer::Past => self.on_past_timer(),
                Timer::Objects => self.with_objects(Objects::on_timer),
                Timer::Listings => self.with_register(|register| register.on_listings_timer()),
                Timer::Later => self.with_register(|register| register.flush_deferred()),
            }
        }
    }

    fn on_message(&mut self, from: PeerName, message: Message) {
        match message {
            Message::Register(request) => self.on_register(from, request),
            Message::Answer(answer) => self.on_answer(from, answer),
            Message::Locate { job } => {
                let answer = self.with_register(|register| register.locate_answer(job));
                self.send(from, answer, false);
            }
            Message::Held { birth, generation, homes } => {
                let job = birth.id();
                self.with_register(|register| {
                    register.on_held(RecordKey::Job(job), generation, homes.clone())
                });
                self.on_located(from, job, Some((birth, generation, homes)));
            }
            Message::Located { job, birth } => {
                self.on_located(from, job, birth.map(|b| (b, 0, Vec::new())));
            }
            Message::Claim(claim) => self.on_claim(from, *claim, Terms::default()),
            Message::ClaimWith { claim, terms } => self.on_claim(from, *claim, terms),
            Message::Withdraw { job, epoch } => self.on_withdraw(&from, job, epoch),
            Message::Grant { job, epoch, held, contact, series, homes, incarnation } => {
                self.on_grant(from, job, epoch, held, (contact, series, homes, incarnation));
            }
            Message::ClaimState { job, epoch, ahead, refused } => {
                self.on_claim_state(&from, job, epoch, ahead, refused, Prospects::default());
            }
            Message::ClaimStateWith { job, epoch, ahead, refused, prospects } => {
                self.on_claim_state(&from, job, epoch, ahead, refused, prospects);
            }
            Message::Look { birth } => self.on_look(birth),
            Message::Disk(word) => self.with_register(|register| register.on_disk_word(from, word)),
            Message::Tenants(cards) => self.with(|parts, cx| parts.quota.on_tenants(cx, &from, &cards)),
            Message::TenantsWord(word) => self.with(|parts, cx| parts.quota.on_tenants_word(cx, from, word)),
            Message::Reserve(word) => self.on_reserve_word(from, word),
            Message::Key(word) => {
                let decided = self.with_keys(|keys, cx| keys.on_key_word(cx, from, word));
                self.resume_submits(decided);
            }
            Message::Homes(word) => self.on_replica_word(&from, word),
            Message::Files(hint) => self.with(|parts, cx| parts.files.on_hint(cx, hint)),
            // A disk that may be an old backup must not vote, nor vouch for its catalog.
            Message::Object(_) if !self.disk_confirmed() => {}
            Message::Object(message) => match *message {
                ObjectMessage::Hold(origin) => self.with(|parts, cx| parts.files.on_object_hint(cx, origin)),
                ObjectMessage::Named { name, body } if name == QUOTA_TURN => {
                    self.parts.turns.on_message(&self.parts.quota, body, self.now.mono);
                }
                message => self.with_objects(|objects, cx| objects.on_message(cx, from, message)),
            },
        }
    }

    fn on_view(&mut self, view: Arc<View>) {
        self.ring.update(&view);
        let before = std::mem::replace(&mut self.view, view);
        self.staying = self.parts.register.absences.leaving.staying(&self.view);
        self.exec.elsewhere_due = true;
        self.with_register(|register| register.note_away());
        self.with_keys(|keys, cx| keys.disks.note_disks(cx, &before));
        self.with_register(|register| register.confirm_disk());
        self.with(|parts, cx| parts.quota.ask_members(cx));
        for member in self.view.members.values() {
            if let Some(contact) = member.report.as_ref().and_then(|r| r.contact.as_ref()) {
                self.owner.observe(contact.contact, (contact.incarnation, contact.nonce), self.now.mono);
            }
        }
        let pairs = || before.members.iter().zip(&self.view.members);
        let same = before.members.len() == self.view.members.len()
            && pairs().all(|(a, b)| a.0 == b.0 && a.1.liveness == b.1.liveness);
        let upgraded = self.owner.note_versions(&self.view);
        if !same || upgraded || pairs().any(|(a, b)| a.1.disk_full() != b.1.disk_full()) {
            // Who acts as a job's owner may have changed.
            self.drive_all();
        }
        if self.owner.deferrals.are_outdated(&self.view) {
            self.owner.agenda.look_at_waiting();
        }
        if !same {
            self.contacts_follow_members();
            self.with_register(|register| register.forget_disks_of_removed());
        }
        self.clients_retry_locates();
    }

    /// Other weights: the record of it says what they changed.
    fn on_policies(&mut self, policies: Policies) {
        let changes = policies.changes(self.placer.policies());
        self.placer.set_policies(policies);
        self.count("policies_set");
        let what = if changes.is_empty() { "nothing".into() } else { changes.join(", ") };
        self.event("placement.weights", None, format!("changed: {what}"));
        self.drive_all();
    }

    fn on_flash(&mut self, flash: &Flash) {
        if let Flash::Look { job } = flash {
            if self.exec.runs(job) {
                self.look_again(*job);
            }
            if self.acceptor.job(job).is_some() {
                self.drive_soon(*job);
            }
        }
    }

    // Small helpers of all parts.

    pub(super) fn send(&mut self, to: PeerName, message: Message, durable: bool) {
        self.out.push(Output::Send { to, message, durable });
    }
    pub(super) fn write(&mut self, write: Write) {
        self.out.push(Output::Write(write));
    }
    pub(super) fn backend(&mut self, command: BackendCommand) {
        self.out.push(Output::Backend(command));
    }
    pub(super) fn count(&mut self, counter: &'static str) {
        *self.counters.entry(counter).or_default() += 1;
    }
    pub(super) fn event(&mut self, kind: &str, job: Option<JobId>, text: String) {
        self.event_with(kind, job, text, Vec::new());
    }
    /// An event with the spans of the job's trace that ended with it.
    pub(super) fn event_with(&mut self, kind: &str, job: Option<JobId>, text: String, spans: Vec<SpanNote>) {
        let record = job.and_then(|job| self.acceptor.job(&job));
        let known = record.map(|r| (r.spec.tenant.clone(), r.trace));
        // Not a home of it, but it runs here.
        let (tenant, trace) = known.or_else(|| self.exec.of_trace(&job?)).unzip();
        let took = match (kind, record) {
            ("job.placed", Some(record)) => {
                // Of a job that ran before: since that ended. A wait that `start_by` allows is no delay.
                let submitted = record.submitted_at;
                let due = record
                    .spec
                    .requirements
                    .start_by
                    .map_or(submitted, |by| by.time(submitted).max(submitted));
                let from = record.attempts.iter().rev().find_map(|a| a.ended_at).unwrap_or(due);
                Some(Span::millis(self.now.wall.0.saturating_sub(from.0)))
            }
            ("attempt.started", _) => job.and_then(|job| self.exec.age_of(&job, self.now.mono)),
            _ => None,
        };
        self.out.push(Output::Event(Event { tenant, trace, took, spans, ..Event::new(kind, job, text) }));
    }
    pub(super) fn timer_in(&mut self, span: Span, timer: Timer) {
        self.timers.insert((self.now.mono + span, timer));
    }

    /// This home is there: its peer looks alive, and has the disk that the record was born on.
    pub(super) fn home_alive(&self, home: &Home) -> bool {
        self.members().home_alive(home)
    }

    pub(super) fn inspect(&self, look: Look) -> InspectReport {
        let (records, records_live) = self.acceptor.counts();
        let mut counters: BTreeMap<String, u64> =
            self.counters.iter().map(|(name, n)| ((*name).to_owned(), *n)).collect();
        counters.insert("disk_confirmed".into(), u64::from(self.disk_confirmed()));
        counters.insert("files_only_here".into(), self.parts.files.only_here() as u64);
        counters.insert("files_orphaned".into(), self.parts.files.orphans() as u64);
        counters.insert("jobs_dormant".into(), self.owner.lines.dormant() as u64);
        counters.insert("jobs_loading".into(), u64::from(self.owner.agenda.is_loading()));
        counters.insert("queue_passes".into(), self.exec.queue_passes());
        counters.insert("records_unsettled".into(), self.parts.register.keeper.unsettled() as u64);
        counters.insert("register_in_flight".into(), self.parts.register.proposer.in_flight() as u64);
        InspectReport {
            attempts: self.exec.attempts_view(self.now.mono),
            queue: self.queue_view(look),
            queue_total: Some(self.exec.claims_count() + self.exec.dormant_count()),
            queue_oldest: self.exec.oldest_claim(self.now.mono),
            contacts: self.contacts.ages(self.now.mono),
            records,
            records_live,
            counters,
            commits: self.parts.register.commits,
            lease_left: self.lease_left(),
        }
    }
}
