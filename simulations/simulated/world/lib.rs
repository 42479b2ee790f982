//! A simulated world around the production core: network, disks, clocks, guards and users from one seed.
//!
//! Nothing here decides anything for a peer. The world delivers what the core sends (or loses it),
//! applies what it writes (or loses it in a crash), and runs attempts as a machine with guards would.
//! It keeps a ledger of its own of every execution, which is judged without asking Starling. First faults,
//! then everything heals, then all jobs must end within a stated bound.

pub mod agenda;
mod batches;
mod bugs;
mod busy;
mod checkpoints;
mod continuation;
mod datasets;
mod files;
mod gangs;
mod gossip;
mod grace;
mod greedy;
mod guards;
mod hangs;
mod judge;
mod keep_queuing;
mod keepers;
mod last_copies;
mod machine;
mod membership;
mod mix;
pub mod native;
mod nemesis;
mod network;
mod objects;
mod outputs;
mod pauses;
mod preemption;
mod releases;
mod rented;
mod reserved;
mod retention;
mod scenario;
mod services;
mod shapes;
mod small_logs;
mod teams;
mod upgrade;
mod users;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use guards::{Execution, GAP};
pub use judge::Outcomes;
use machine::Machine;
pub use mix::{Form, Mix};
use nemesis::Fault;
use network::Network;
pub use network::RttMatrix;
pub use releases::{RELEASES, Release};
pub use scenario::Faults;
pub use scenario::{Bug, FAULTS, Fixed, Scenario};
pub use shapes::with_groups;
use starling_base::{Instant, JobId, PeerName, Rng, Span, StoreId};
use starling_model::Outcome;
use starling_model::record::Birth;
use starling_protocol::api::{AttemptKey, Flash};
use starling_protocol::message::DiskWord;
use starling_protocol::{BackendEvent, Input, Message};
use users::{Act, Users};

use crate::agenda::Agenda;

/// The same allocator as the binary has, because simulations also measure the speed of the core.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// What happens at one time.
#[derive(Debug, Clone)]
pub enum Event {
    Deliver { to: usize, from: usize, message: Box<Message> },
    Flash { to: usize, from: usize, flash: Box<Flash> },
    Wake(usize, u64),
    Synced(usize, u64),
    View(usize),
    Backend(usize, Box<BackendEvent>),
    Data(usize, u64, Box<files::DataWork>),
    WorkDone(usize, AttemptKey),
    GuardLooks(usize, AttemptKey),
    Killed(usize, AttemptKey, Outcome),
    PublishDue(usize, AttemptKey),
    Fault(Fault),
    CrashAtWrite(usize, u64),
    Restart(usize),
    Upgrade(usize),
    Site(usize),
    RollBack(usize),
    Quarantine(usize, u64),
    DrainOver(usize),
    Resume(usize, u64),
    GapOver(usize),
    DiskEasy(usize),
    DiskFree(usize),
    DiskHangs(usize, u64),
    DiskLook(usize, u64),
    HealOne(u64),
    Isolate(usize),
    Flap { a: usize, b: usize, left: u32 },
    HealAll,
    User(Act),
    Membership(membership::Step),
    Check,
}

impl Event {
    /// Whose CPU it needs: a machine, and whether the peer's own process.
    fn needs(&self) -> Option<(usize, bool)> {
        match self {
            Event::Deliver { to, .. } | Event::Flash { to, .. } => Some((*to, true)),
            Event::Wake(i, _) | Event::Synced(i, _) | Event::Backend(i, _) | Event::Data(i, ..) => {
                Some((*i, true))
            }
            Event::WorkDone(i, _)
            | Event::GuardLooks(i, _)
            | Event::Killed(i, ..)
            | Event::PublishDue(i, _) => Some((*i, false)),
            _ => None,
        }
    }

    /// For the trace's hash: kind and machine.
    fn tag(&self) -> [u8; 3] {
        let (kind, i) = match self {
            Event::Deliver { to, from, .. } => return [1, *to as u8, *from as u8],
            Event::Flash { to, from, .. } => return [2, *to as u8, *from as u8],
            Event::Wake(i, _) => (3, *i),
            Event::Synced(i, _) => (4, *i),
            Event::View(i) => (5, *i),
            Event::Backend(i, _) => (6, *i),
            Event::WorkDone(i, _) => (7, *i),
            Event::GuardLooks(i, _) => (8, *i),
            Event::Killed(i, ..) => (9, *i),
            Event::PublishDue(i, _) => (10, *i),
            Event::Fault(_) => (11, 0),
            Event::CrashAtWrite(i, _) => (12, *i),
            Event::Restart(i) => (13, *i),
            Event::Resume(i, _) => (14, *i),
            Event::GapOver(i) => (15, *i),
            Event::DiskEasy(i) => (16, *i),
            Event::DiskFree(i) => (17, *i),
            Event::HealOne(_) => (18, 0),
            Event::Flap { a, .. } => (19, *a),
            Event::HealAll => (20, 0),
            Event::User(_) => (21, 0),
            Event::Check => (22, 0),
            Event::Isolate(i) => (23, *i),
            Event::RollBack(i) => (24, *i),
            Event::Quarantine(i, _) => (25, *i),
            Event::DrainOver(i) => (26, *i),
            Event::Data(i, ..) => (27, *i),
            Event::Membership(_) => (28, 0),
            Event::Upgrade(i) => (29, *i),
            Event::Site(i) => (30, *i),
            Event::DiskHangs(i, _) => (31, *i),
            Event::DiskLook(i, _) => (32, *i),
        };
        [kind, i as u8, (i >> 8) as u8]
    }
}

/// The world.
pub struct World {
    scenario: Scenario,
    rng: Rng,
    /// For faults that came later, so that the others of a seed come when they came before.
    more: Rng,
    t: Instant,
    events: Agenda<Event>,
    machines: Vec<Machine>,
    index: BTreeMap<PeerName, usize>,
    net: Network,
    users: Users,
    reserved: reserved::Reservations,
    caches: datasets::Caches,
    files: files::FilesSeen,
    checkpoints: checkpoints::CheckpointsSeen,
    continuations: continuation::Continuations,
    membership: membership::Membership,
    objects: objects::Objects,
    greedy: greedy::GreedyTenant,
    services: services::Services,
    sites: BTreeMap<usize, busy::Site>,
    pools: BTreeMap<usize, rented::Pool>,
    preemptions: Vec<preemption::Preemption>,
    /// Every job that a disk has held, whether or not a user was told of it.
    births: BTreeMap<JobId, Birth>,
    versions: versions::Versions,
    /// The features that have had an effect.
    used: Mix,
    /// The releases from which a running peer has been upgraded.
    upgraded_from: BTreeSet<&'static str>,
    ledger: Vec<Execution>,
    violations: Vec<String>,
    faults: BTreeMap<&'static str, u64>,
    healed: bool,
    healed_at: Instant,
    caps_raised: bool,
    settled: Option<Span>,
    reading_since: Option<Instant>,
    /// The most work that one step of a core has done.
    step_work: u64,
    hash: u64,
}

/// Events of one machine or job in a second that no sane core needs; beyond it something spins.
const EVENTS_PER_SECOND: u64 = 500;

/// FNV-1a over words where it can: every byte written goes through it.
fn fnv(hash: u64, bytes: &[u8]) -> u64 {
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    let (words, rest) = bytes.as_chunks();
    let word = |h: u64, w: &[u8; 8]| (h ^ u64::from_le_bytes(*w)).wrapping_mul(PRIME).rotate_left(5);
    let hash = words.iter().fold(hash, word);
    rest.iter().fold(hash, |h, b| (h ^ u64::from(*b)).wrapping_mul(PRIME))
}

impl World {
    pub fn new(scenario: Scenario) -> Self {
        let mut rng = Rng::new(scenario.seed);
        let names: Vec<PeerName> =
            (0..scenario.peers).map(|i| PeerName::new(&format!("p{i:03}")).expect("a short name")).collect();
        let index = names.iter().cloned().enumerate().map(|(i, n)| (n, i)).collect();
        let drift = scenario.drift_milli * 1000;
        let rate = |rng: &mut Rng| rng.below(2 * drift + 1) as i64 - drift as i64;
        let machines: Vec<Machine> = names
            .into_iter()
            .map(|name| Machine::new(name, StoreId(rng.bytes16()), rate(&mut rng), rng.below(1 << 40)))
            .collect();
        let rtt = scenario.rtt.clone().unwrap_or_else(|| {
            let regions = 1 + rng.below(6) as usize;
            Arc::new(RttMatrix::generated(&mut rng, regions))
        });
        let regions = rtt.regions() as u64;
        let net = Network {
            region: (0..scenario.peers).map(|_| rng.below(regions) as usize).collect(),
            relays: rng.chance(0.5) && scenario.only_cut.is_none(),
            rtt,
            cuts: BTreeMap::new(),
            next_cut: 0,
            late: None,
            messages: 0,
            lost: 0,
            repeated: 0,
        };
        World {
            rng,
            more: Rng::new(scenario.seed ^ 0x6472_6169),
            t: Instant(0),
            events: Agenda::new(),
            machines,
            index,
            net,
            users: Users::default(),
            reserved: reserved::Reservations::default(),
            caches: Default::default(),
            files: files::FilesSeen::default(),
            checkpoints: checkpoints::CheckpointsSeen::default(),
            continuations: continuation::Continuations::default(),
            membership: membership::Membership::default(),
            objects: objects::Objects::default(),
            greedy: Default::default(),
            services: services::Services::default(),
            sites: BTreeMap::new(),
            pools: BTreeMap::new(),
            preemptions: Vec::new(),
            births: BTreeMap::new(),
            versions: versions::Versions::default(),
            used: Mix::default(),
            upgraded_from: BTreeSet::new(),
            ledger: Vec::new(),
            violations: Vec::new(),
            faults: BTreeMap::new(),
            healed: false,
            healed_at: Instant(0),
            caps_raised: false,
            settled: None,
            reading_since: None,
            step_work: 0,
            hash: 0xcbf2_9ce4_8422_2325,
            scenario,
        }
    }

    fn has(&self, form: Form) -> bool {
        self.scenario.mix.has(form)
    }

    fn note_use(&mut self, form: Form, used: bool) {
        if used && self.has(form) {
            self.used.add(form);
        }
    }

    fn at(&mut self, span: Span, event: Event) {
        self.events.put(self.t + span, event);
    }

    /// A line of the trace, where one is wanted.
    fn note(&self, what: impl FnOnce(&World) -> String) {
        if self.scenario.trace {
            eprintln!("{:>10.4} {}", self.t.0 as f64 / 1e6, what(self));
        }
    }

    /// Runs from start to the end of the settle phase and judges.
    pub fn run(mut self) -> Outcomes {
        self.note(|w| format!("{:?}", w.scenario));
        self.plan_membership();
        self.plan_upgrade();
        for i in 0..self.machines.len() {
            self.boot(i);
            let first = Span(self.rng.below(500_000));
            self.at(first, Event::View(i));
        }
        self.employ_users();
        self.employ_reservers();
        self.employ_team();
        self.unleash();
        self.plan_hangs();
        self.at(self.scenario.chaos_for, Event::HealAll);
        let per_second = EVENTS_PER_SECOND * (self.machines.len() as u64 + self.scenario.jobs as u64);
        let mut budget =
            per_second * ((self.scenario.chaos_for + self.scenario.settle_bound()).0 / 1_000_000 + 60);
        // A spin that lets no time pass would take hours to use up the whole budget.
        let mut at_this_instant = 0;
        while let Some((at, event)) = self.events.pop() {
            budget -= 1;
            at_this_instant = if at == self.t { at_this_instant + 1 } else { 0 };
            if budget == 0 || at_this_instant > per_second {
                self.violation(format!("S4: the peers spin: too many events by {at:?}"));
                break;
            }
            self.t = at;
            self.hash = fnv(self.hash, &at.0.to_be_bytes());
            self.hash = fnv(self.hash, &event.tag());
            if !self.handle(event) {
                break;
            }
        }
        self.judge()
    }

    /// Carries out one event; false when the run is over.
    fn handle(&mut self, event: Event) -> bool {
        if let Some((i, process)) = event.needs()
            && (self.machines[i].asleep.is_some() || (process && self.machines[i].stalled))
        {
            // A socket keeps some of what comes for a process that does not read.
            let dropped =
                matches!(event, Event::Deliver { .. } | Event::Flash { .. }) && self.rng.chance(0.6);
            if !dropped {
                self.machines[i].parked.push(event);
            }
            return true;
        }
        let Some(event) = self.hold_for_disk(event) else { return true };
        match event {
            Event::Deliver { to, from, message } => {
                if let Some(message) = self.arrives(from, to, message) {
                    self.note(|w| format!("{from} to {to}: {}", w.sketch(&message)));
                    if from != to {
                        self.check_not_older(to, &message);
                    }
                    self.note_awaited_move(to, &message);
                    // Whoever is down hears nothing.
                    if let Message::Disk(DiskWord::Mark { mark, .. }) = &*message
                        && self.machines[to].core.is_some()
                    {
                        self.machines[from].grown(to, *mark);
                    }
                    let from = self.machines[from].name.clone();
                    self.input(to, Input::Message { from, message: *message });
                }
            }
            Event::Flash { to, from, flash } => {
                if !self.cut(from, to) {
                    self.input(to, Input::Flash(*flash));
                }
            }
            Event::Wake(i, life) => {
                // One that an earlier deadline has overtaken sets no other: each would go on beside the rest until the end.
                if self.machines[i].life == life && self.machines[i].wake_at.is_some_and(|at| at <= self.t) {
                    self.machines[i].wake_at = None;
                    self.input(i, Input::Tick);
                    self.wake_later(i);
                }
            }
            Event::Synced(i, life) => {
                if self.machines[i].life == life {
                    self.synced(i);
                }
            }
            Event::View(i) => {
                self.check_reserved(i);
                self.gossip(i);
                self.unpin_on_silence(i);
            }
            Event::Backend(i, event) => self.input(i, Input::Backend(*event)),
            Event::Data(i, life, work) => {
                if self.machines[i].life == life {
                    self.data_done(i, *work);
                }
            }
            Event::WorkDone(i, key) => self.work_done(i, key),
            Event::GuardLooks(i, key) => self.guard_looks(i, key),
            Event::Killed(i, key, outcome) => self.end_attempt(i, key, outcome),
            Event::PublishDue(i, key) => self.publish_due(i, key),
            Event::Fault(fault) => self.strike(fault),
            Event::CrashAtWrite(i, life) => {
                if self.machines[i].life == life && !self.healed {
                    self.crash_at_write(i);
                }
            }
            Event::Restart(i) => {
                if self.machines[i].core.is_none() {
                    self.boot(i);
                }
            }
            Event::Upgrade(i) => self.upgrade(i),
            Event::Site(i) if self.pools.contains_key(&i) => self.tend_pool(i),
            Event::Site(i) => self.tend_site(i),
            Event::RollBack(i) => self.roll_back(i),
            Event::Quarantine(i, life) => {
                if self.machines[i].life == life {
                    self.quarantine(i);
                }
            }
            Event::DrainOver(i) => self.set_drain(i, false),
            Event::Resume(i, pause) => self.resume(i, Some(pause)),
            Event::GapOver(i) => self.gap_over(i),
            Event::DiskEasy(i) => self.machines[i].slow = Span::ZERO,
            Event::DiskFree(i) => {
                if self.runs(i) || self.machines[i].core.is_none() {
                    self.set_full(i, false);
                } else {
                    self.at(Span::secs(1), Event::DiskFree(i));
                }
            }
            Event::DiskHangs(i, looks) => self.hang_disk(i, looks),
            Event::DiskLook(i, life) => self.look_at_disk(i, life),
            Event::HealOne(cut) => {
                self.net.cuts.remove(&cut);
            }
            Event::Isolate(i) => self.isolate(i),
            Event::Flap { a, b, left } => self.flap(a, b, left),
            Event::HealAll => self.heal_all(),
            Event::User(act) => self.user(act),
            Event::Membership(step) => self.membership_step(step),
            Event::Check => return self.look_over(),
        }
        true
    }
}
