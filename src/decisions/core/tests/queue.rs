//! Tests the queues of several clusters in a small mesh of real cores. Messages arrive at once. Programs run until they are
//! told to stop, and then take as long to exit as the test specifies.
// tidy: long because the small mesh serves all of these tests

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use starling_base::{Bytes, Instant, JobId, MilliCpu, PeerName, Span, StoreId, WallTime};
use starling_model::report::{
    CapacityReport, ContactReport, HealthReport, Liveness, MemberView, NodeCapacity, QueueReport, Report,
    View,
};
use starling_model::resources::energy::EnergyReport;
use starling_model::spec::JobSpec;
use starling_model::spec::files::StoreScope;
use starling_model::spec::replica::ReplicaOf;
use starling_model::{JobRecord, JobState, Outcome};
use starling_protocol::api::*;
use starling_protocol::message::*;
use starling_protocol::{Input, Message};

use super::mesh::claim;
use crate::Peer;
use crate::testing::{config, name, spec};

mod allocations;
mod arrays;
mod caps;
mod deferral;
mod dormant;
mod exports;
mod failed_starts;
mod files;
mod grants;
mod groups;
mod limits;
mod membership;
mod names;
mod node_disks;
mod nodes_out;
mod objects;
mod owner_terms;
mod places;
mod prestaging;
mod quota_turns;
mod relocation;
mod rent;
mod rentals;
mod reserve;
mod round_trips;
mod shares;
mod turns;
mod why;

struct Site {
    core: Peer,
    nodes: Vec<NodeCapacity>,
    told: (Option<QueueReport>, Option<ContactReport>),
    /// What runs here; with a time: when it will have ended.
    runs: BTreeMap<AttemptKey, (WallTime, Option<(Instant, Outcome)>)>,
    /// Queued allocations, which start only when a test says so.
    queued: BTreeSet<AttemptKey>,
    last_queued: Option<Box<starling_protocol::api::StartCommand>>,
    /// Admitted attempts stay queued too.
    stalls: bool,
    /// Why no attempt starts here.
    start_error: Option<String>,
    is_slurm: bool,
    draining: bool,
    /// The most GPUs that ever ran at once.
    peak: u64,
}

struct Mesh {
    sites: BTreeMap<PeerName, Site>,
    now: Instant,
    lines: VecDeque<(PeerName, PeerName, Message)>,
    replies: BTreeMap<u64, ClientResponse>,
    tokens: u64,
    /// From notice to the end of a program.
    exit: Span,
    stops: BTreeSet<AttemptKey>,
    /// The notice of each job's last stop.
    notices: BTreeMap<JobId, Span>,
    gpus: BTreeMap<AttemptKey, u64>,
    nodes: BTreeMap<AttemptKey, Vec<u32>>,
    labels: BTreeMap<PeerName, BTreeMap<String, String>>,
    /// What every cluster offers.
    volumes: Vec<String>,
    wire: u16,
    /// What the views say of every member but the first. Their messages arrive all the same.
    others_seem: Liveness,
    /// True loses the message.
    drop: fn(&Message) -> bool,
    /// True brings it twice.
    twice: fn(&Message) -> bool,
    /// Nobody has heard yet what these clusters have.
    unheard: BTreeSet<PeerName>,
    /// These peers do nothing, and the others know it.
    dead: BTreeSet<PeerName>,
    /// The most work that one step has done.
    step_work: u64,
    /// Claims sent so far.
    claims: u64,
    /// What a GPU hour costs, of those that ask for something.
    prices: BTreeMap<PeerName, u64>,
    /// The electricity rates of every cluster.
    energy: EnergyReport,
    /// The object stores of those that have some.
    stores: BTreeMap<PeerName, Vec<StoreScope>>,
    /// Commands for the data services that no test has answered yet.
    data: Vec<(PeerName, starling_protocol::data::DataCommand)>,
}

fn nodes(gpus: u32) -> Vec<NodeCapacity> {
    vec![super::mesh::node(gpus)]
}

fn job(gpus: u32, priority: u8) -> JobSpec {
    let mut spec = spec();
    spec.resources.gpus = gpus;
    spec.resources.cpus = MilliCpu(100);
    spec.priority = priority;
    spec
}

impl Mesh {
    fn new(sizes: &[(&str, u32)]) -> Self {
        let mut mesh = Mesh {
            sites: BTreeMap::new(),
            now: Instant(1_000_000),
            lines: VecDeque::new(),
            replies: BTreeMap::new(),
            tokens: 0,
            exit: Span::secs(1),
            stops: BTreeSet::new(),
            notices: BTreeMap::new(),
            gpus: BTreeMap::new(),
            nodes: BTreeMap::new(),
            labels: BTreeMap::new(),
            volumes: Vec::new(),
            wire: SPEAKS,
            others_seem: Liveness::Alive,
            drop: |_| false,
            twice: |_| false,
            unheard: BTreeSet::new(),
            dead: BTreeSet::new(),
            step_work: 0,
            claims: 0,
            prices: BTreeMap::new(),
            energy: Default::default(),
            stores: BTreeMap::new(),
            data: Vec::new(),
        };
        let mut first = Vec::new();
        for (n, (peer, gpus)) in sizes.iter().enumerate() {
            let cfg = CoreConfig {
                nodes: nodes(*gpus),
                seed: n as u64,
                ..config(peer, StoreId([n as u8 + 1; 16]))
            };
            let (core, out) = Peer::recover(cfg, &DiskImage::default(), mesh.time()).expect("an empty disk");
            let site = Site {
                core,
                nodes: nodes(*gpus),
                told: (None, None),
                runs: BTreeMap::new(),
                queued: BTreeSet::new(),
                last_queued: None,
                stalls: false,
                start_error: None,
                is_slurm: false,
                draining: false,
                peak: 0,
            };
            mesh.sites.insert(name(peer), site);
            first.push((name(peer), out));
        }
        for (peer, out) in first {
            mesh.take(&peer, out);
            mesh.input(&peer, Input::Backend(BackendEvent::Adopted { running: vec![] }));
        }
        mesh.run(Span::secs(5));
        mesh
    }

    fn time(&self) -> Now {
        Now { mono: self.now, wall: WallTime(self.now.0 / 1000) }
    }

    fn view(&self) -> Arc<View> {
        let member = |(n, (peer, site)): (usize, (&PeerName, &Site))| {
            let store = StoreId([n as u8 + 1; 16]);
            let report = Report {
                store,
                capacity: (!self.unheard.contains(peer)).then(|| CapacityReport {
                    backend: if site.is_slurm { "slurm" } else { "fake" }.into(),
                    region: "r".into(),
                    zone: String::new(),
                    labels: self.labels.get(peer).cloned().unwrap_or_default(),
                    price_milli: self.prices.get(peer).copied().unwrap_or(0),
                    pue_milli: 1_000,
                    nodes: site.nodes.clone(),
                    container_runtime: None,
                    terms: starling_model::report::Terms {
                        energy: self.energy.clone(),
                        volumes: self.volumes.clone(),
                        stores: self.stores.get(peer).cloned().unwrap_or_default(),
                        ..Default::default()
                    },
                    nodes_out: Default::default(),
                    slurm: None,
                }),
                queue: site.told.0.clone(),
                contact: site.told.1.clone(),
                health: Some(HealthReport::default()),
                heard_at: self.now,
                ..super::mesh::report(peer.as_str(), "", self.wire)
            };
            let member = MemberView {
                peer: peer.clone(),
                store,
                witness: false,
                liveness: match n {
                    _ if self.dead.contains(peer) => Liveness::Lost,
                    0 => Liveness::Alive,
                    _ => self.others_seem,
                },
                draining: site.draining,
                report: Some(Arc::new(report)),
            };
            (peer.clone(), member)
        };
        Arc::new(View { members: self.sites.iter().enumerate().map(member).collect(), isolated: false })
    }

    /// What has changed is known everywhere now.
    fn tell_views(&mut self) {
        let view = self.view();
        let peers = self.sites.keys().cloned().collect::<Vec<_>>();
        for peer in peers {
            self.input(&peer, Input::View(view.clone()));
        }
    }

    fn input(&mut self, peer: &PeerName, input: Input) {
        let now = self.time();
        if self.dead.contains(peer) {
            return;
        }
        let Some(site) = self.sites.get_mut(peer) else { return };
        let before = crate::work_done();
        let out = site.core.step(now, input);
        self.step_work = self.step_work.max(crate::work_done() - before);
        self.take(peer, out);
    }

    fn take(&mut self, peer: &PeerName, out: Vec<Output>) {
        let mut events = Vec::new();
        let wall = self.time().wall;
        for output in out {
            let Some(site) = self.sites.get_mut(peer) else { return };
            match output {
                Output::Send { to, message, .. } => {
                    self.claims += u64::from(matches!(message, Message::ClaimWith { .. }));
                    self.lines.push_back((peer.clone(), to, message));
                }
                Output::Reply { token, response } => drop(self.replies.insert(token, response)),
                Output::Data(command) => self.data.push((peer.clone(), command)),
                Output::Report { queue, contact } => site.told = (Some(queue), contact),
                Output::Backend(BackendCommand::Start(start)) if site.start_error.is_some() => {
                    let outcome = Outcome::NotStarted(site.start_error.clone().unwrap_or_default());
                    events.push(BackendEvent::Ended { key: start.key, outcome, started_at: None, at: wall });
                }
                Output::Backend(BackendCommand::Start(start))
                    if site.stalls || starling_protocol::allocation::is_queued(&start) =>
                {
                    site.queued.insert(start.key);
                    site.last_queued = Some(start);
                }
                Output::Backend(BackendCommand::Start(start)) if !self.gpus.contains_key(&start.key) => {
                    site.queued.remove(&start.key);
                    site.runs.insert(start.key, (wall, None));
                    self.gpus.insert(start.key, start.spec.gpus_total());
                    self.nodes.insert(start.key, start.shares.iter().map(|share| share.node).collect());
                    let held: u64 = site.runs.keys().filter_map(|k| self.gpus.get(k)).sum();
                    site.peak = site.peak.max(held);
                    events.push(BackendEvent::Started { key: start.key, at: wall });
                }
                Output::Backend(BackendCommand::Stop { key, notice, .. }) => {
                    self.notices.insert(key.job, notice);
                    self.stops.insert(key);
                    if site.queued.remove(&key) {
                        events.push(BackendEvent::Ended {
                            key,
                            outcome: Outcome::Stopped("drain".into()),
                            started_at: None,
                            at: wall,
                        });
                    }
                    if let Some((_, end @ None)) = site.runs.get_mut(&key) {
                        *end = Some((self.now + self.exit, Outcome::Stopped("drain".into())));
                    }
                }
                _ => {}
            }
        }
        for event in events {
            self.input(peer, Input::Backend(event));
        }
    }

    fn settle(&mut self) {
        while let Some((from, to, message)) = self.lines.pop_front() {
            if (self.twice)(&message) {
                self.input(&to, Input::Message { from: from.clone(), message: message.clone() });
            }
            if from == to || !(self.drop)(&message) {
                self.input(&to, Input::Message { from, message });
            }
        }
    }

    fn run(&mut self, span: Span) {
        let end = self.now + span;
        while self.now < end {
            self.now = self.now + Span::millis(100);
            let now = self.now;
            let wall = self.time().wall;
            let names: Vec<PeerName> = self.sites.keys().cloned().collect();
            let view = self.view();
            for peer in names {
                let site = self.sites.get_mut(&peer).expect("a site");
                let over = site.runs.iter().filter(|(_, (_, end))| end.as_ref().is_some_and(|e| e.0 <= now));
                let over: Vec<AttemptKey> = over.map(|(k, _)| *k).collect();
                for key in over {
                    let site = self.sites.get_mut(&peer).expect("a site");
                    let Some((began, Some((_, outcome)))) = site.runs.remove(&key) else { continue };
                    let event = BackendEvent::Ended { key, outcome, started_at: Some(began), at: wall };
                    self.input(&peer, Input::Backend(event));
                }
                if now.0.is_multiple_of(500_000) {
                    self.input(&peer, Input::View(view.clone()));
                } else {
                    self.input(&peer, Input::Tick);
                }
            }
            self.settle();
        }
    }

    fn ask(&mut self, peer: &str, request: ClientRequest) -> ClientResponse {
        self.tokens += 1;
        let token = self.tokens;
        self.input(&name(peer), Input::Client { token, request });
        self.settle();
        for _ in 0..120 {
            if let Some(answer) = self.replies.remove(&token) {
                return answer;
            }
            self.run(Span::millis(100));
        }
        panic!("no answer at {peer}")
    }

    fn submit(&mut self, peer: &str, spec: JobSpec) -> JobId {
        match self.ask(peer, ClientRequest::Submit { spec: Box::new(spec), key: None }) {
            ClientResponse::Submitted { job, .. } => job,
            other => panic!("{other:?}"),
        }
    }

    fn get(&mut self, peer: &str, job: JobId) -> JobRecord {
        match self.ask(peer, ClientRequest::Get { job }) {
            ClientResponse::Job(record) => *record,
            other => panic!("{other:?}"),
        }
    }

    fn finish(&mut self, job: JobId) {
        let now = self.now;
        for site in self.sites.values_mut() {
            for (_, (_, end)) in site.runs.iter_mut().filter(|(k, _)| k.job == job) {
                *end = Some((now, Outcome::Exited(0)));
            }
        }
    }

    fn running(&self, peer: &str) -> usize {
        self.sites[&name(peer)].runs.len()
    }

    fn reserved(&self, peer: &str) -> u32 {
        self.sites[&name(peer)].told.0.as_ref().map_or(0, |q| q.gpus_reserved.values().sum())
    }

    fn place(&mut self, peer: &str, mut spec: JobSpec) -> JobId {
        spec.placement.clusters = vec![name(peer)];
        let job = self.submit(peer, spec);
        self.run(Span::secs(2));
        assert_eq!(self.get(peer, job).state, JobState::Running);
        job
    }
}

/// It was answered with "submit at another peer", and then both ran.
#[test]
fn a_job_that_most_homes_refuse_is_not_called_refused_for_it_may_yet_run() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8), ("c", 8)]);
    let fill = |mesh: &mut Mesh, full| {
        for peer in ["b", "c"] {
            mesh.input(&name(peer), Input::DiskFull(full));
        }
    };
    fill(&mut mesh, true);
    let submit = |_| match mesh.ask("a", ClientRequest::Submit { spec: Box::new(job(1, 50)), key: None }) {
        ClientResponse::Error(ClientError::Undecided { of, .. }) => of.parse().expect("an id"),
        told => panic!("{told:?}"),
    };
    // Some of them have the one home that took them for their owner.
    let jobs: Vec<JobId> = (0..12).map(submit).collect();
    fill(&mut mesh, false);
    mesh.run(Span::secs(60));
    let mut read = jobs.into_iter().map(|job| mesh.ask("b", ClientRequest::Get { job }));
    assert!(
        read.any(|told| matches!(told, ClientResponse::Job(record) if record.state == JobState::Running))
    );
}

/// Three full clusters and one urgent job: one cluster loses one attempt, and the job it was comes back as pending.
#[test]
fn an_urgent_job_takes_victims_in_one_of_three_full_clusters() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8), ("c", 8)]);
    let mut low = Vec::new();
    for peer in ["a", "b", "c"] {
        for _ in 0..2 {
            low.push(mesh.place(peer, job(4, 20)));
        }
    }
    assert_eq!(["a", "b", "c"].map(|p| mesh.running(p)), [2, 2, 2]);
    let urgent = mesh.submit("a", job(4, 90));
    mesh.run(Span::secs(12));
    let record = mesh.get("b", urgent);
    assert_eq!(record.state, JobState::Running, "{record:?}");
    assert_eq!(mesh.stops.len(), 1, "one attempt in all had to go: {:?}", mesh.stops);
    let victim = mesh.stops.first().expect("one").job;
    let victim = mesh.get("a", victim);
    assert_eq!((victim.state, victim.failures, victim.losses), (JobState::Pending, 0, 0), "{victim:?}");
    assert!(victim.reason.contains("preempted for"), "{}", victim.reason);
    // It goes on when there is room again.
    mesh.finish(urgent);
    mesh.run(Span::secs(25));
    assert_eq!(mesh.get("a", victim.id()).state, JobState::Running);
    assert!(mesh.sites.values().all(|s| s.peak <= 8));
}

/// A job that must not be sent away is not, however urgent the other is; nor is anybody for one of the same priority.
#[test]
fn who_is_not_preemptible_stays() {
    let mut mesh = Mesh::new(&[("a", 4)]);
    let firm = JobSpec { preemptible: Some(false), ..job(4, 20) };
    mesh.place("a", firm);
    mesh.submit("a", job(4, 100));
    mesh.run(Span::secs(30));
    assert!(mesh.stops.is_empty());
}

/// Gossip says that both have room for all; 15 jobs come at once and land 10 and 5.
#[test]
fn fifteen_evicted_land_ten_and_five() {
    let mut mesh = Mesh::new(&[("a", 10), ("b", 5), ("c", 15)]);
    let drain = |mesh: &mut Mesh, peer: &str, on: bool| {
        mesh.sites.get_mut(&name(peer)).expect("a site").draining = on;
        mesh.input(&name(peer), Input::Drain(on));
    };
    drain(&mut mesh, "a", true);
    drain(&mut mesh, "b", true);
    let jobs: Vec<JobId> = (0..15).map(|_| mesh.submit("c", job(1, 50))).collect();
    mesh.run(Span::secs(20));
    assert_eq!(["a", "b", "c"].map(|p| mesh.running(p)), [0, 0, 15]);
    drain(&mut mesh, "a", false);
    drain(&mut mesh, "b", false);
    drain(&mut mesh, "c", true);
    mesh.run(Span::secs(40));
    assert_eq!(["a", "b", "c"].map(|p| mesh.running(p)), [10, 5, 0]);
    assert_eq!(["a", "b"].map(|p| mesh.sites[&name(p)].peak), [10, 5]);
    let reserved = ["a", "b"].map(|p| mesh.reserved(p));
    assert_eq!(reserved, [0, 0], "no grant is left over");
    for job in jobs {
        assert_eq!(mesh.get("a", job).state, JobState::Running);
    }
}

fn replica() -> JobSpec {
    let mut replica = job(1, 50);
    let mark = ReplicaOf { service: "chat".into(), revision: 1, number: 1, drain: Span::secs(120) };
    replica.requirements.replica = Some(mark);
    replica
}

#[test]
fn a_job_that_needs_the_gpu_of_a_replica_does_not_keep_the_others_idle() {
    let mut mesh = Mesh::new(&[("a", 4)]);
    mesh.place("a", replica());
    let large = mesh.submit("a", job(4, 50));
    mesh.run(Span::secs(60));
    let small = mesh.submit("a", job(1, 50));
    mesh.run(Span::secs(5));
    assert_eq!([large, small].map(|job| mesh.get("a", job).state), [JobState::Pending, JobState::Running]);
}

#[test]
fn a_drain_waits_for_replicas_to_be_replaced_and_their_stops_leave_time_for_requests() {
    let mut mesh = Mesh::new(&[("a", 4)]);
    let [plain, replaced, left] = [job(1, 50), replica(), replica()].map(|spec| mesh.place("a", spec));
    let drain = |mesh: &mut Mesh, on: bool, minutes: u64| {
        mesh.sites.get_mut(&name("a")).expect("a site").draining = on;
        mesh.input(&name("a"), Input::Drain(on));
        mesh.run(Span::secs(minutes * 60));
    };
    drain(&mut mesh, true, 2);
    assert_eq!(mesh.notices, [(plain, Span::secs(10))].into());
    mesh.ask("a", ClientRequest::Cancel { job: replaced, by: "chat".into() });
    // The first drain is called off, so its time does not count.
    drain(&mut mesh, false, 0);
    drain(&mut mesh, true, 14);
    assert_eq!((mesh.notices.get(&replaced), mesh.notices.get(&left)), (Some(&Span::secs(130)), None));
    mesh.run(Span::secs(61));
    assert_eq!(mesh.notices.get(&left), Some(&Span::secs(130)));
}

/// Two clusters grant at once: the record takes one, the other's capacity is free again at once.
#[test]
fn of_two_grants_one_is_taken_and_the_other_given_back() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8), ("c", 8)]);
    for _ in 0..6 {
        mesh.submit("a", job(4, 50));
    }
    mesh.run(Span::secs(6));
    let all: usize = ["a", "b", "c"].iter().map(|p| mesh.running(p)).sum();
    assert_eq!(all, 6);
    assert_eq!(["a", "b", "c"].map(|p| mesh.reserved(p)), [0, 0, 0]);
    assert!(mesh.sites.values().all(|s| s.peak <= 8));
}

/// A gang waits at three clusters, each half free: one of them is kept free for it, and small jobs have the others.
#[test]
fn a_gang_is_kept_capacity_for_at_one_of_the_clusters_where_it_waits() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8), ("c", 8)]);
    let half: Vec<JobId> = ["a", "b", "c"].into_iter().map(|peer| mesh.place(peer, job(4, 50))).collect();
    let gang = mesh.submit("a", job(8, 50));
    mesh.run(Span::secs(45));
    let small: Vec<JobId> = (0..3).map(|_| mesh.submit("b", job(4, 50))).collect();
    mesh.run(Span::secs(45));
    let mut running = ["a", "b", "c"].map(|p| mesh.running(p));
    let kept = running.iter().position(|n| *n == 1).expect("one is kept half free");
    running.sort_unstable();
    assert_eq!(running, [1, 2, 2]);
    // There it starts as soon as it fits, and so does whoever waited behind it, elsewhere.
    mesh.finish(half[kept]);
    mesh.run(Span::secs(25));
    let placed = mesh.get("c", gang).placement.map(|p| p.cluster);
    assert_eq!(placed, Some(name(["a", "b", "c"][kept])));
    mesh.finish(half[(kept + 1) % 3]);
    mesh.run(Span::secs(25));
    for job in small {
        assert_eq!(mesh.get("b", job).state, JobState::Running);
    }
}

/// Two clusters, each first in its own queue with a job whose start nobody knows: nodes are held for the one that waits longer, and
/// small jobs have what is free at the other, until it is its turn.
#[test]
fn of_two_first_in_line_at_two_clusters_nodes_are_held_for_the_older() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 6)]);
    let old = mesh.place("a", job(4, 50));
    mesh.place("b", job(4, 50));
    let first = mesh.submit("b", job(8, 50));
    mesh.run(Span::secs(45));
    let second = mesh.submit("a", job(6, 50));
    mesh.run(Span::secs(45));
    let told = |mesh: &Mesh, peer: &str| {
        let queue = mesh.sites[&name(peer)].told.0.clone().expect("it tells");
        queue.keeps.iter().map(|k| (k.job, k.gpus, k.models.clone())).collect::<Vec<_>>()
    };
    let models = vec!["H100-80G".to_owned()];
    assert_eq!(told(&mesh, "a"), [(first, 8, models.clone())]);
    assert!(told(&mesh, "b").is_empty());
    let small = mesh.submit("a", job(2, 50));
    mesh.run(Span::secs(25));
    assert_eq!(mesh.get("a", small).placement.map(|p| p.cluster), Some(name("b")), "nothing is held there");
    let why = mesh.ask("a", ClientRequest::Why { job: second });
    assert!(format!("{why:?}").contains("OlderFirst"), "{why:?}");
    // Its turn comes when the older one has started.
    mesh.finish(old);
    mesh.run(Span::secs(25));
    assert_eq!(mesh.get("b", first).state, JobState::Running);
    mesh.finish(small);
    mesh.run(Span::secs(25));
    // The attempt at a is the younger one, so its node is the cheaper one to drain.
    assert_eq!((told(&mesh, "a"), told(&mesh, "b")), (vec![(second, 6, models)], vec![]));
    let late = mesh.submit("a", job(2, 50));
    mesh.run(Span::secs(25));
    assert_eq!(mesh.get("a", late).placement.map(|p| p.cluster), Some(name("b")), "nothing is held there");
}

/// Peers of the version before read the plain claim only: everything works, without tokens.
#[test]
fn beside_peers_of_the_version_before_plain_claims_are_sent() {
    let mut mesh = Mesh::new(&[("a", 4), ("b", 4)]);
    mesh.wire = 0x5301;
    mesh.run(Span::secs(1));
    for peer in ["a", "b"] {
        mesh.place(peer, job(4, 20));
    }
    let urgent = mesh.submit("a", job(4, 90));
    // Its own cluster still speaks to itself.
    mesh.run(Span::secs(12));
    assert!(mesh.stops.len() <= 1);
    let at = mesh.get("a", urgent).placement.map(|p| p.cluster);
    assert!(at.is_none() || mesh.stops.len() == 1, "{at:?}");
}

/// A claim for an epoch that is over, from an owner that has not heard, changes nothing.
#[test]
fn a_claim_of_a_stale_owner_is_passed_over() {
    let mut mesh = Mesh::new(&[("a", 4), ("b", 4)]);
    let held = JobSpec { preemptible: Some(false), ..job(4, 50) };
    for peer in ["a", "b"] {
        mesh.place(peer, held.clone());
    }
    let waits = mesh.submit("a", job(2, 50));
    mesh.run(Span::secs(3));
    let record = mesh.get("a", waits);
    let first = claim(record.birth.clone(), record.spec.resources.clone());
    let claim = Claim { epoch: record.epoch.next().next(), ..first };
    let newer = Message::Claim(Box::new(claim.clone()));
    mesh.input(&name("b"), Input::Message { from: name("a"), message: newer });
    let stale = Claim { epoch: record.epoch.next(), priority: 99, ..claim };
    let terms = Terms { waited: Span(u64::MAX), token: true, preemptible: true, ..Terms::default() };
    let stale = Message::ClaimWith { claim: Box::new(stale), terms };
    mesh.input(&name("b"), Input::Message { from: name("a"), message: stale });
    let queue = mesh.sites[&name("b")].core.inspect(Look { claims: 10, reasons: false }).queue;
    assert_eq!(queue.iter().map(|c| (c.job, c.priority)).collect::<Vec<_>>(), [(waits, 50)]);
    assert!(mesh.stops.is_empty());
}
