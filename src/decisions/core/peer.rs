//! The peer's state machine. Each step takes one input and returns outputs, and the peer keeps its own timer deadlines.
//!
//! [`Peer::step`] passes the input to a subsystem, runs the timers and the jobs' reconciliation passes that are due,
//! and returns what to write, send and start. The same inputs always give the same outputs, which is what lets the
//! simulator replay a run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use crate::context::Timer;
use crate::files::crowding::{CrowdedDisks, OVER_DISK_SHARE};
use crate::jobs::coordinator::groups::turns::QUOTA_TURN;
use crate::jobs::coordinator::{RequestState, offered_placement};
use crate::jobs::removal;
use crate::jobs::search::{SEARCH, Search};
use starling_base::{Instant, JobId, PeerName, Rng, Span, TreeId};
use starling_model::report::View;
use starling_protocol::api::{
    AttemptKey, CoreConfig, DiskImage, Flash, Input, NodeShare, Now, Output, Table, Write,
};
use starling_protocol::data::DataEvent;
use starling_protocol::message::{Message, Prospects, RecordKey, Terms};
use starling_protocol::objects::ObjectMessage;
use starling_protocol::ring::Ring;

use crate::announced_ends::AnnouncedEnds;
use crate::executor::Executor;
use crate::files::WANTED;
use crate::jobs::requests::PendingRequests;
use crate::objects::Objects;
use crate::register::acceptor::{Acceptor, ValueError};
use crate::step_cost::{FOLLOWERS_PER_STEP, LOOKS_PER_INPUT, LOOKS_PER_STEP};
use crate::subsystems::Subsystems;

/// The state of one peer: its records, its subsystems and its timers.
pub struct Peer {
    pub(super) cfg: CoreConfig,
    pub(super) now: Now,
    pub(super) rng: Rng,
    pub(super) out: Vec<Output>,
    pub(super) timers: BTreeSet<(Instant, Timer)>,
    pub(super) acceptor: Acceptor,
    pub(super) parts: Subsystems,
    pub(super) clients: PendingRequests,
    pub(super) view: Arc<View>,
    /// The view without the members that are being removed. Replica sets are formed from it.
    pub(super) staying: Arc<View>,
    pub(super) ring: Ring,
    pub(super) disk_full: bool,
    pub(super) crowding: CrowdedDisks,
    pub(super) counters: BTreeMap<&'static str, u64>,
    announced_ends: AnnouncedEnds,
}

impl Peer {
    /// Rebuilds a peer from its disk. Admitted attempts are taken up again once the backend has said which it still has
    /// (`BackendEvent::Adopted`).
    pub fn recover(cfg: CoreConfig, disk: &DiskImage, now: Now) -> Result<(Peer, Vec<Output>), ValueError> {
        let records = disk.tables.get(&Table::Acceptors).map(Acceptor::recover).transpose()?;
        Self::recover_with(cfg, disk, records.unwrap_or_default(), now)
    }

    /// Like `recover`, with the records loaded already. The image's acceptor table is not read.
    pub fn recover_with(
        mut cfg: CoreConfig,
        disk: &DiskImage,
        acceptor: Acceptor,
        now: Now,
    ) -> Result<(Peer, Vec<Output>), ValueError> {
        let none = BTreeMap::new();
        let rows = |table| disk.tables.get(&table).unwrap_or(&none);
        let mut rng = Rng::new(cfg.seed);
        let nonce = rng.u64();
        let mut rentals = crate::executor::Rentals::default();
        rentals.take_pools(&mut cfg.nodes);
        let mut peer = Peer {
            rng,
            now,
            out: Vec::new(),
            timers: BTreeSet::new(),
            parts: Subsystems::recover(
                &cfg,
                rows(Table::Meta),
                rows(Table::Attempts),
                &acceptor,
                now,
                nonce,
            )?,
            acceptor,
            clients: PendingRequests::default(),
            view: Arc::default(),
            staying: Arc::default(),
            ring: Ring::default(),
            disk_full: false,
            crowding: CrowdedDisks::default(),
            counters: BTreeMap::new(),
            announced_ends: AnnouncedEnds::default(),
            cfg,
        };
        peer.parts.executor.rentals = rentals;
        peer.seed_counters();
        // A quota's original replicas may all have left the mesh, so only its summary says where its record is.
        for card in peer.parts.quota.cards().clone().into_values() {
            peer.learn(RecordKey::Ledger(card.id()), card.generation, card.held_by);
        }
        for card in peer.parts.objects.cards().cloned().collect::<Vec<_>>() {
            match card.retired {
                Some(_) => peer.delete_object(card.origin.id(), true),
                None => peer.learn(RecordKey::Object(card.origin.id()), card.generation, card.homes),
            }
        }
        peer.timers.insert((now.mono, Timer::Renew));
        peer.timers.insert((now.mono, Timer::Queue));
        peer.timers.insert((now.mono + peer.cfg.pace.sweep_every, Timer::Sweep));
        peer.timers.insert((now.mono, Timer::Past));
        peer.with(|parts, cx| parts.executor.restart_attempts(cx));
        peer.with(|parts, cx| parts.quota.note_untold(cx));
        peer.out.extend(peer.parts.register.past.found_out());
        peer.parts.register.past.count_commit(&mut peer.out);
        let out = std::mem::take(&mut peer.out);
        Ok((peer, out))
    }

    /// Starts this boot's counters at random values. The boot number alone is not unique: a peer that comes back with
    /// an empty disk counts its boots from 1 again, and would repeat the ids, lease numbers and nonces of its first
    /// boot.
    fn seed_counters(&mut self) {
        // Below 2^52, so that every JSON reader keeps them exact.
        let mut base = || self.rng.u64() >> 12;
        self.parts.register.proposer.counter = base();
        self.parts.leases.counter = base();
        // The sequence numbers of one boot share their upper half, because acceptors keep a low-water mark for each
        // boot.
        self.clients.counter = base() >> 32 << 32;
    }

    /// Handles one input. The outputs must be carried out in order, and a `durable` one only after the writes before it
    /// are synced.
    pub fn step(&mut self, now: Now, input: Input) -> Vec<Output> {
        self.steps([(now, input)])
    }

    /// Handles several inputs, whose writes go to the disk together as one commit.
    pub fn steps(&mut self, inputs: impl IntoIterator<Item = (Now, Input)>) -> Vec<Output> {
        let inputs = inputs.into_iter();
        // Outputs are large and costly to reallocate. A change has three: its row, its accept and this peer's own
        // answer.
        self.out.reserve(3 * inputs.size_hint().0 + 1);
        self.parts.coordinator.budget = LOOKS_PER_STEP;
        self.parts.coordinator.followers = FOLLOWERS_PER_STEP;
        for (now, input) in inputs {
            self.parts.coordinator.budget += LOOKS_PER_INPUT;
            self.take(now, input);
        }
        self.announced_ends.drop_repeats(&mut self.out);
        self.parts.register.past.count_commit(&mut self.out);
        std::mem::take(&mut self.out)
    }

    fn take(&mut self, now: Now, input: Input) {
        // The caller supplies the time, and the monotonic part must never run backwards.
        self.now = Now { mono: now.mono.max(self.now.mono), wall: now.wall };
        self.parts.coordinator.placer.tell_time(self.now);
        match input {
            Input::Tick => {}
            Input::Message { from, message } => self.on_message(from, message),
            Input::View(view) => self.on_view(view),
            Input::Flash(flash) => self.on_flash(&flash),
            Input::Client { token, request } => self.on_client(token, request),
            Input::Backend(event) => self.on_backend(event),
            Input::DiskFull(full) => {
                if std::mem::replace(&mut self.disk_full, full) != full {
                    // A peer with a full disk leaves coordination to other replicas.
                    self.parts.coordinator.drive_all();
                }
                self.with_executor(Executor::queue_changed);
            }
            Input::Drain(on) => self.with_executor(|exec, cx, gates| exec.on_drain(cx, gates, on)),
            Input::Policies(policies) => self.with(|parts, cx| parts.coordinator.on_policies(cx, *policies)),
            Input::Data(DataEvent::Prefetched { ticket, part }) => {
                self.with_executor(|exec, cx, gates| exec.on_prefetched(cx, gates, ticket, *part))
            }
            Input::Data(DataEvent::Amend { token, birth, amendment }) => {
                self.with(|_, cx| removal::begin(cx, token, &birth, *amendment))
            }
            Input::Data(DataEvent::Unnotified { token }) => self.list_unnotified(token),
            Input::Data(DataEvent::AwaitingTrials { token }) => {
                self.with(|parts, cx| parts.coordinator.list_awaiting_trials(cx, token))
            }
            Input::Data(DataEvent::FolderSizes(sizes)) => self.on_folder_sizes(&sizes),
            Input::Data(DataEvent::NodeDisks(disks)) => self.on_node_disks(disks),
            Input::Data(DataEvent::Racks(racks)) => {
                self.with_executor(|exec, cx, gates| exec.on_racks(cx, gates, &racks))
            }
            Input::Data(DataEvent::Measured(key, so_far)) => self.parts.executor.on_measured(key, so_far),
            Input::Data(DataEvent::NativeQueue(queue)) => self.parts.executor.on_native_queue(queue),
            Input::Data(DataEvent::NewFiles(key)) => self.parts.executor.on_new_files(key),
            Input::Data(DataEvent::LimitStop(key, at)) => self.parts.executor.on_limit_stop(key, at),
            Input::Data(DataEvent::TenantCaps(caps)) => self.parts.executor.on_caps(caps),
            Input::Data(DataEvent::UsageAtStart(state)) => self.parts.executor.on_usage_at_start(&state),
            Input::Data(DataEvent::WritesVolume(key)) => {
                self.with(|parts, cx| parts.executor.on_writes_volume(cx, key))
            }
            Input::Data(DataEvent::PoolTroubles(troubles)) => {
                self.with(|parts, cx| parts.executor.on_pool_troubles(cx, troubles))
            }
            Input::Data(DataEvent::LimitRaised(key, limit)) => {
                self.with(|parts, cx| parts.executor.on_limit_raised(cx, key, limit))
            }
            Input::Data(DataEvent::RunsInPlace(key)) => {
                self.with(|parts, cx| parts.executor.on_in_place(cx, key))
            }
            Input::Data(DataEvent::AllocationErased(key)) => {
                self.with(|parts, cx| parts.executor.on_allocation_erased(cx, key))
            }
            Input::Data(event) => {
                let running = event.checkpoints_of().and_then(|key| self.parts.executor.reporter(&key));
                self.with(|parts, cx| parts.files.on_event(cx, event, running));
            }
        }
        self.run_timers();
        while self.with(|parts, cx| parts.coordinator.drive_next(cx, &parts.quota, &mut parts.gatherings)) {
            self.run_timers();
        }
        self.with_executor(Executor::resume_queue);
        self.with(|parts, cx| parts.coordinator.flush_digests(cx));
        self.flush_quota();
        self.parts.executor.release_prefetches(&mut self.out);
        self.with_executor(|exec, cx, gates| exec.flush_report(cx, gates));
        self.acceptor.trim();
    }

    /// When `step` wants to be called at the latest, with any input. An earlier call does no harm.
    pub fn next_deadline(&self) -> Option<Instant> {
        let timer = self.timers.first().map(|(at, _)| *at);
        timer.into_iter().chain(self.parts.coordinator.agenda.deadline(self.now.mono)).min()
    }

    /// Whether this disk holds the lease or once did, and so has a row for every open attempt that began under it.
    pub fn answers_for(&self, contact: &starling_base::ContactId) -> bool {
        self.parts.leases.answers_for(contact)
    }

    /// This peer's view of the mesh, which may be stale.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// The last accepted values of the objects of which this disk is a replica. They may be stale or never chosen.
    pub fn object_hints(&self) -> impl Iterator<Item = &starling_model::object::ObjectRecord> {
        self.acceptor.objects()
    }

    /// This disk's last accepted value of a job's record. It is only a hint, as it may be stale or never chosen.
    pub fn hint(&self, job: &JobId) -> Option<&starling_model::JobRecord> {
        self.acceptor.job(job)
    }

    /// Describes this peer's soft state for one job, for debugging.
    pub fn explain(&self, job: &JobId) -> String {
        let Subsystems { coordinator, executor, register, .. } = &self.parts;
        format!("{} {} {}", coordinator.explain(job), executor.explain(job), register.proposer.explain(job))
    }

    /// The trees that the data service must keep. It reads this once after a start, and follows `DataCommand`s from
    /// then on.
    pub fn pinned_trees(&self) -> BTreeSet<TreeId> {
        self.parts.files.pinned()
    }

    /// The attempts at this cluster that have not ended, with their jobs. After a restart, a running one gets no
    /// `Start`.
    pub fn open_attempts(&self) -> impl Iterator<Item = (AttemptKey, &starling_model::JobSpec)> {
        self.parts.executor.open_attempts()
    }

    /// The nodes and GPUs that an attempt at this cluster holds.
    pub fn shares_of(&self, key: &AttemptKey) -> &[NodeShare] {
        self.parts.executor.scheduler().running().get(key).map_or(&[], |running| &running.shares)
    }

    /// Every attempt at this cluster, for the usage history. It reads this once after a start, and follows events from
    /// then on.
    pub fn attempts_usage(&self) -> Vec<starling_protocol::usage::AttemptUsage> {
        self.parts.executor.usage_of_all()
    }

    /// Whether a commit of this attempt could make it move now. The trace simulator leaves out the other commits.
    #[doc(hidden)]
    pub fn is_worth_moving(&self, key: &AttemptKey, now: Instant) -> bool {
        self.parts.executor.is_worth_moving(key, now)
    }

    /// The named counters since this start, for the metrics and the simulator.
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
                // This timer is outdated, because the renewal has been rescheduled.
                Timer::Renew if at != self.parts.leases.due => {}
                Timer::Renew => {
                    self.with(|parts, cx| parts.leases.renew(cx, |lease| parts.executor.bound_to(lease)))
                }
                Timer::Queue => self.tend_queue(),
                Timer::Offers => self.with_executor(Executor::on_offers_timer),
                Timer::Locate(id) => self.on_locate_timer(id),
                Timer::ArrayCancel(token) => self.with(|parts, cx| parts.array_cancels.on_timer(cx, token)),
                Timer::Key(key) => {
                    let decided = self.with_keys(|keys, cx| keys.on_key_timer(cx, key));
                    self.resume_submits(decided);
                }
                Timer::Attempt(key) => self.with(|parts, cx| parts.executor.sync_record(cx, key)),
                Timer::Handover => self.with(|parts, cx| parts.executor.on_handover_timer(cx)),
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
            Message::Claim(claim) => self.on_placement_request(from, *claim, Terms::default()),
            Message::ClaimWith { claim, terms } => self.on_placement_request(from, *claim, terms),
            Message::Withdraw { job, epoch } => {
                self.with_executor(|exec, cx, gates| exec.on_withdraw(cx, gates, &from, job, epoch))
            }
            Message::Grant { job, epoch, held, contact, series, homes, incarnation } => {
                let placement = offered_placement(&from, (contact, incarnation), series, homes);
                self.with(|parts, cx| parts.coordinator.on_offer(cx, from, job, epoch, held, placement));
            }
            Message::ClaimState { job, epoch, ahead, refused } => {
                let prospects = Prospects::default();
                self.on_message(from, Message::ClaimStateWith { job, epoch, ahead, refused, prospects });
            }
            Message::ClaimStateWith { job, epoch, ahead, refused, prospects } => {
                let state = RequestState { job, epoch, ahead, refused, prospects };
                self.with(|parts, cx| parts.coordinator.on_request_state(cx, &from, state));
            }
            Message::Look { birth } => self.with(|parts, cx| parts.executor.on_look(cx, birth)),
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
            // A disk that may be an old backup must not vote on object names, nor vouch for its catalog of them.
            Message::Object(_) if !self.disk_confirmed() => {}
            Message::Object(message) => match *message {
                ObjectMessage::Hold(origin) => self.with(|parts, cx| parts.files.on_object_hint(cx, origin)),
                ObjectMessage::Named { name, body } if name == QUOTA_TURN => {
                    self.parts.coordinator.turns.on_message(&self.parts.quota, body, self.now.mono);
                }
                ObjectMessage::Named { name, body } if name == starling_protocol::allocation::PERMIT => {
                    let Ok(key) = serde_json::from_value(body) else { return };
                    self.with(|parts, cx| parts.executor.on_permit(cx, &from, key));
                }
                ObjectMessage::Named { name, body } if name == starling_protocol::prefetch::NOTICE => {
                    let Ok(key) = serde_json::from_value(body) else { return };
                    self.with(|parts, cx| parts.coordinator.on_notice(cx, key));
                }
                ObjectMessage::Named { name, body } if name == starling_protocol::prefetch::PRESTAGE => {
                    let Ok(message) = serde_json::from_value(body) else { return };
                    self.with(|parts, cx| parts.executor.on_prestage(cx, &parts.quota, message));
                }
                ObjectMessage::Named { name, body } if name == crate::relocation::RELOCATION => {
                    let Ok(message) = serde_json::from_value(body) else { return };
                    self.on_relocation(&from, message);
                }
                ObjectMessage::Named { name, body } if name == crate::moves::MOVE => {
                    let Ok(message) = serde_json::from_value(body) else { return };
                    self.on_move(&from, message);
                }
                ObjectMessage::Named { name, body } if name == crate::dependents::DEPENDENT => {
                    let Ok(message) = serde_json::from_value(body) else { return };
                    self.on_dependent(&from, message);
                }
                ObjectMessage::Named { name, body } if name == crate::executor::SUBMITTER_TURN => {
                    self.parts.executor.on_turn(&self.parts.quota, from, body, self.now.mono);
                }
                ObjectMessage::Named { name, body } if name == WANTED => {
                    let Ok(wanted) = serde_json::from_value(body) else { return };
                    self.with(|parts, cx| parts.files.on_wanted(cx, wanted));
                }
                ObjectMessage::Named { name, body } if name == removal::ERASE => {
                    let attempts = serde_json::from_value(body).unwrap_or_default();
                    self.with(|parts, cx| parts.files.erase(cx, attempts));
                }
                ObjectMessage::Named { name, body } if name == OVER_DISK_SHARE => {
                    self.crowding.on_message(from, body, self.now.mono);
                }
                ObjectMessage::Named { name, body } if name == SEARCH => {
                    let Ok(search) = serde_json::from_value::<Search>(body) else { return };
                    let answer = self.with_register(|register| register.locate_answer(search.job));
                    if self.with(|_, cx| search.allows(cx, &answer)) {
                        self.send(from, answer, false);
                    }
                }
                message => self.with_objects(|objects, cx| objects.on_message(cx, from, message)),
            },
        }
    }

    fn on_view(&mut self, view: Arc<View>) {
        self.ring.update(&view);
        let before = std::mem::replace(&mut self.view, view);
        self.staying = self.parts.register.absences.leaving.staying(&self.view);
        self.parts.executor.elsewhere_due = true;
        self.with_register(|register| register.note_away());
        self.with_keys(|keys, cx| keys.disks.note_disks(cx, &before));
        self.with_register(|register| register.confirm_disk());
        self.with(|parts, cx| parts.quota.ask_members(cx));
        let same = self.with(|parts, cx| parts.coordinator.on_members(cx, &before));
        if !same {
            self.with(|parts, cx| parts.leases.follow_members(cx));
            self.with_register(|register| register.forget_disks_of_removed());
        }
        self.clients_retry_locates();
    }

    fn on_flash(&mut self, flash: &Flash) {
        if let Flash::Look { job } = flash {
            if self.parts.executor.runs(job) || self.parts.executor.queues(job) {
                self.with(|parts, cx| parts.executor.look_again(cx, *job));
            }
            if self.acceptor.job(job).is_some() {
                self.parts.coordinator.drive_at(*job, self.now.mono);
            }
        }
    }

    // Helpers for the other `impl Peer` blocks.

    pub(super) fn send(&mut self, to: PeerName, message: Message, durable: bool) {
        self.out.push(Output::Send { to, message, durable });
    }
    pub(super) fn write(&mut self, write: Write) {
        self.out.push(Output::Write(write));
    }
    pub(super) fn timer_in(&mut self, span: Span, timer: Timer) {
        self.timers.insert((self.now.mono + span, timer));
    }

    /// Whether these inputs, all taken at `now`, and the timers that are due then, concern only single jobs.
    pub fn is_brief(&self, now: Instant, inputs: &[Input]) -> bool {
        let mut due = self.timers.iter().take_while(|(at, _)| *at <= now);
        let looks = self.parts.coordinator.agenda.deadline(now).is_some_and(|at| at <= now);
        !looks
            && due.all(|(_, timer)| *timer == Timer::Later)
            && inputs.iter().all(crate::step_cost::concerns_one_job)
    }
}
