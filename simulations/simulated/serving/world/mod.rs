//! A mesh with one service. The router, slots, meter, probes, autoscaler, planner and each cluster's scheduler are the
//! real ones. The network, the replicas' programs, the records and the choice among allowed clusters are modelled.

mod control;
mod jobs;
mod traffic;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;

use starling_base::{Bytes, Instant, MilliCpu, PeerName, Rng, Span, WallTime};
use starling_model::NodeCapacity;
use starling_scheduler::schedule::{Config, Scheduler};
use starling_serving::planner::{Room, Status};
use starling_serving::{Meter, Planner, Router, Service, ServiceFile, ServiceReport, Settings, Slots};

use self::jobs::{Job, Process, Training};
use self::traffic::{Flight, Hop};
use crate::workload::{CLUSTERS, Request, at};

/// A report is published once a second, and can be read by other peers this much later. They read once a second.
pub const GOSSIP_DELAY: Span = Span::millis(500);
/// A peer that has not been heard for this long no longer looks alive.
const SUSPECT_AFTER: Span = Span::secs(5);
/// How long a cut-off cluster's replicas go on.
pub const GRACE: Span = Span::secs(600);

/// Something that a user, an operator or a fault does.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Applies a file with this program. `Process` lists the programs that misbehave.
    Apply(String),
    Rollback,
    Delete,
    Kill(usize),
    Revive(usize),
    /// Cuts a region off from the other two, which keep the majority.
    Cut(usize),
    Heal,
    Drain(usize, bool),
    /// The oldest replica at this cluster gets a fault, or recovers.
    Afflict(usize, Option<Fault>),
    /// Another controller takes over, without the planner's memory.
    NewController,
    /// From now on, training has more work than GPUs, in jobs of up to this many.
    Train(u32),
}

/// How a running replica misbehaves.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Fault {
    /// It answers neither probes nor requests.
    Frozen,
    /// It passes its probes, and answers no request.
    Hung,
    /// It answers no probe while it has a request, and sends each answer in one piece.
    Blocking,
    /// It passes its probes, and says "busy" to every request.
    Refusing,
}

#[derive(Debug, Clone)]
pub struct Setup {
    pub seed: u64,
    /// The keys of `service:`, apart from `ready`.
    pub settings: String,
    pub priority: u8,
    /// The GPUs of each cluster.
    pub gpus: [u32; CLUSTERS],
    /// The guaranteed GPUs of the service's tenant. Training is guaranteed the rest.
    pub guaranteed: Option<u32>,
    /// How long a replica takes to load.
    pub load: Span,
    /// How long a caller waits for a replica to begin its answer.
    pub patience: Span,
    /// A second controller works from an older copy of the service, and some writes and actions are lost.
    pub unreliable: bool,
    /// In the order of their seconds.
    pub script: Vec<(u64, Step)>,
    /// Requests and GPU time before this second are not measured.
    pub measure_from: u64,
    pub seconds: u64,
}

impl Setup {
    pub fn new(settings: &str, seconds: u64) -> Self {
        Self {
            seed: 1,
            settings: settings.into(),
            priority: 75,
            gpus: [8; CLUSTERS],
            guaranteed: None,
            load: Span::secs(60),
            patience: Span::secs(30),
            unreliable: false,
            script: Vec::new(),
            measure_from: 0,
            seconds,
        }
    }

    fn file(&self, program: &str) -> ServiceFile {
        let Self { priority, settings, .. } = self;
        let text = format!(
            "name: chat\ntenant: serve\npriority: {priority}\nresources: {{gpus: 1}}\nrun: {program}\n\
             service: {{ready: /health, {settings}}}"
        );
        ServiceFile::parse(text.as_bytes(), GRACE).expect("a valid service file")
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub struct Outcome {
    /// The time to the first token of each request that was answered in full.
    pub first_tokens: Vec<Span>,
    /// When each of the other requests was turned away, or broke.
    pub rejected: Vec<Instant>,
    pub broken: Vec<Instant>,
    /// Those of `rejected` at which the service had no free slot anywhere.
    pub overloaded: Vec<Instant>,
    /// Requests that were served outside the region in which they entered.
    pub left_region: usize,
    pub replica_gpu_seconds: u64,
    /// The GPU time in which training made progress.
    pub training_gpu_seconds: u64,
    /// When a training job, and when a replica, was preempted.
    pub training_preempted: Vec<Instant>,
    pub replicas_preempted: Vec<Instant>,
    /// The ready replicas at each cluster, in each second.
    pub ready: Vec<[u32; CLUSTERS]>,
    /// The planner's events, with their seconds, and every reason that it has given apart from the autoscaler's.
    pub events: Vec<(u64, String)>,
    pub reasons: BTreeSet<String>,
    /// The last state. No service means that it was deleted.
    pub status: Status,
    pub service: Option<Service>,
    pub jobs_left: usize,
}

/// What a cluster has published.
#[derive(Debug)]
struct Gossip {
    at: Instant,
    report: ServiceReport,
    room: Room,
}

struct Site {
    name: PeerName,
    up: bool,
    draining: bool,
    /// Since when it is down, or cut off from the majority.
    away_since: Option<Instant>,
    slots: Slots,
    router: Router,
    meter: Meter,
    queue: BTreeSet<usize>,
    wake_at: Option<Instant>,
    published: VecDeque<Rc<Gossip>>,
    heard: [Option<Rc<Gossip>>; CLUSTERS],
    replicas: BTreeMap<u64, Process>,
    training: BTreeMap<u64, Training>,
    scheduler: Scheduler<u64>,
    /// The scheduler's count of changes after its last pass.
    decided: u64,
}

enum Event {
    /// A cluster's work of one second.
    Tick(usize),
    /// The script's and the controller's work of one second.
    Control,
    Hop(Hop),
}

struct World<'a> {
    setup: &'a Setup,
    requests: &'a [Request],
    now: Instant,
    rng: Rng,
    events: BTreeMap<(Instant, u64), Event>,
    scheduled: u64,
    sites: Vec<Site>,
    cut_region: Option<usize>,
    training_gpus_max: Option<u32>,
    training_jobs: u64,
    flights: BTreeMap<usize, Flight>,
    /// No step changes the settings, so every peer has them even without a majority.
    settings: Settings,
    service: Option<Service>,
    /// The cluster at which the controller runs, and its planner.
    controller: (usize, Planner),
    /// The second controller's planner and its copy of the service.
    rival: (Planner, Option<Service>),
    /// The replicas' jobs that have not ended, and why the others have, by the replica's number.
    jobs: BTreeMap<u64, Job>,
    ended: BTreeMap<u64, String>,
    outcome: Outcome,
}

/// Runs the mesh until the setup's end, and until every request has ended. It panics if an invariant is violated.
pub fn run(setup: &Setup, requests: &[Request]) -> Outcome {
    let mut world = World::new(setup, requests);
    let mut arrived = 0;
    while world.now < at(setup.seconds) || arrived < requests.len() || !world.flights.is_empty() {
        let next = world.events.first_entry().expect("ticks never end");
        if let Some(request) = requests.get(arrived).filter(|request| request.at <= next.key().0) {
            world.now = request.at;
            world.arrive(arrived);
            arrived += 1;
            continue;
        }
        let ((now, _), event) = next.remove_entry();
        world.now = now;
        assert!(now < at(setup.seconds + 7_200), "a request never ends");
        match event {
            Event::Tick(site) => world.tick(site),
            Event::Control => world.control(),
            Event::Hop(hop) => world.hop(hop),
        }
    }
    for site in &mut world.sites {
        let load = site.meter.report(world.now);
        assert_eq!(
            (site.slots.free(), load.in_flight, load.queued),
            (site.slots.total(), 0, 0),
            "a count leaks"
        );
    }
    let Outcome { first_tokens, rejected, broken, .. } = &world.outcome;
    let measured = requests.iter().filter(|request| request.at >= at(setup.measure_from)).count();
    assert_eq!(first_tokens.len() + rejected.len() + broken.len(), measured, "every request ends once");
    Outcome { service: world.service, jobs_left: world.jobs.len(), ..world.outcome }
}

impl<'a> World<'a> {
    fn new(setup: &'a Setup, requests: &'a [Request]) -> Self {
        let site = |(index, gpus): (usize, &u32)| {
            let node = NodeCapacity {
                name: "node".into(),
                count: 1,
                gpu_model: Some("H100".into()),
                gpus: *gpus,
                gpu_memory: Bytes::gib(80),
                cpus: MilliCpu(128_000),
                memory: Bytes::gib(1_024),
                declared: true,
            };
            Site {
                name: format!("{}-{}", region(index), index % 2 + 1).parse().expect("a name"),
                up: true,
                draining: false,
                away_since: None,
                slots: Slots::default(),
                router: Router::default(),
                meter: Meter::new(Instant(0)),
                queue: BTreeSet::new(),
                wake_at: None,
                published: VecDeque::new(),
                heard: Default::default(),
                replicas: BTreeMap::new(),
                training: BTreeMap::new(),
                scheduler: Scheduler::new(&[node], Config::default()),
                decided: 0,
            }
        };
        let file = setup.file("v1");
        let mut world = Self {
            setup,
            requests,
            now: Instant(0),
            rng: Rng::new(setup.seed),
            events: BTreeMap::new(),
            scheduled: 0,
            sites: setup.gpus.iter().enumerate().map(site).collect(),
            cut_region: None,
            training_gpus_max: None,
            training_jobs: 0,
            flights: BTreeMap::new(),
            settings: file.settings.clone(),
            service: Some(Service::new(file.job, file.settings, WallTime(0)).expect("a small file")),
            controller: (0, Planner::default()),
            rival: (Planner::default(), None),
            jobs: BTreeMap::new(),
            ended: BTreeMap::new(),
            outcome: Outcome::default(),
        };
        world.after(Span::ZERO, Event::Control);
        for site in 0..CLUSTERS {
            let phase = Span(world.rng.below(1_000_000));
            world.after(phase, Event::Tick(site));
        }
        world
    }

    fn after(&mut self, delay: Span, event: Event) {
        self.scheduled += 1;
        self.events.insert((self.now + delay, self.scheduled), event);
    }

    fn second(&self) -> u64 {
        self.now.0 / 1_000_000
    }

    fn measuring(&self) -> bool {
        (self.setup.measure_from..self.setup.seconds).contains(&self.second())
    }

    fn is_cut_off(&self, site: usize) -> bool {
        self.cut_region == Some(site / 2)
    }

    fn linked(&self, a: usize, b: usize) -> bool {
        self.sites[a].up && self.sites[b].up && self.is_cut_off(a) == self.is_cut_off(b)
    }

    /// Whether a cluster can read and change records.
    fn connected(&self, site: usize) -> bool {
        self.sites[site].up && !self.is_cut_off(site)
    }

    /// What one peer last heard of another, if that looks alive.
    fn heard(&self, by: usize, of: usize) -> Option<&Gossip> {
        self.sites[by].heard[of].as_deref().filter(|gossip| self.now.since(gossip.at) < SUSPECT_AFTER)
    }

    fn tick(&mut self, site: usize) {
        self.after(Span::secs(1), Event::Tick(site));
        if !self.sites[site].up {
            return;
        }
        self.tend_replicas(site);
        self.tend_training(site);
        self.schedule(site);
        let now = self.now;
        let own = Rc::new(Gossip { at: now, report: self.report(site), room: self.room(site) });
        assert_eq!(own.report.check(), Ok(()));
        self.sites[site].published.push_front(own.clone());
        self.sites[site].published.truncate(2);
        self.sites[site].heard[site] = Some(own);
        for other in (0..CLUSTERS).filter(|other| *other != site) {
            let arrived = self.sites[other].published.iter().find(|gossip| gossip.at + GOSSIP_DELAY <= now);
            if let Some(gossip) = arrived.filter(|_| self.linked(site, other)).cloned() {
                self.sites[site].heard[other] = Some(gossip);
            }
        }
        self.update_router(site);
    }
}

fn region(site: usize) -> &'static str {
    ["eu", "us", "asia"][site / 2]
}
