//! Starling itself over a trace: one production core per cluster, messages that take as long as between real regions,
//! views that are renewed every 10 s. Nothing is lost and nobody crashes; the faults are the seeds' part.
//!
//! Two months are two months: what only a fault would need (renewals, sweeps, repeated claims) is set far apart, and a
//! view is built when its reader is about to act, not every 10 s of a quiet night.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use starling_base::{Instant, PeerName, Rng, Span, WallTime};
use starling_core::Peer;
use starling_model::Outcome;
use starling_model::report::{MemberView, View};
use starling_protocol::allocation::NativeQueue;
use starling_protocol::api::{AttemptKey, Pace};
use starling_protocol::data::{DataCommand, DataEvent};
use starling_protocol::{
    BackendCommand, BackendEvent, ClientRequest, ClientResponse, CoreConfig, DiskImage, Input, Message, Now,
    Output,
};

use super::busy::{BusySite, ROUND};
use super::checkpoints::{self, COMMIT_EVERY, RESUME};
use super::load::Trace;
use super::result::Times;
use super::rivals::VIEW_EVERY;
use super::{Net, shapes};
use crate::fixtures;
use starling_world::agenda::Agenda;

/// A batch of writes is on disk after this.
const SYNC: Span = Span::millis(2);
/// From the order to a running program.
const START: Span = Span::millis(10);

/// A moved job has its room already, so the run fails if it waits longer for its next attempt.
const MOVE_MAX: Span = Span::secs(10);

/// A report that has not changed is told again after this.
const RETOLD: Span = Span::secs(60);
/// While no job waits anywhere nothing is decided by a view, and it is renewed this seldom.
const UNUSED: Span = Span::secs(1_800);

/// Of so many jobs it is said how many are left.
const LARGE: usize = 20_000;

/// What of production is set otherwise here.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    pub replicas: usize,
    pub claims: usize,
    /// The percentage of jobs that commit checkpoints.
    pub checkpoints: u64,
    pub seed: u64,
    pub trace: bool,
}

enum Event {
    Submit(usize),
    Deliver {
        to: usize,
        from: usize,
        message: Box<Message>,
    },
    Wake(usize, u64),
    Backend(usize, Box<BackendEvent>),
    Ends(usize, AttemptKey, usize),
    /// An attempt commits a checkpoint, which may be its first.
    Commits(usize, AttemptKey, bool),
    Data(usize, Box<DataEvent>),
    /// A round of a busy site's own scheduler.
    Round(usize),
}

struct Node {
    core: Peer,
    told: VecDeque<(Instant, MemberView)>,
    /// Its view shows what was told by then, as of that count of reports.
    seen: (Instant, u64),
    wake: Option<Instant>,
    wakes: u64,
}

struct Sim<'a> {
    trace: &'a Trace,
    net: &'a Net,
    /// Empty if Starling has the clusters to itself.
    busy: &'a mut [BusySite],
    now: Instant,
    agenda: Agenda<Event>,
    nodes: Vec<Node>,
    index: BTreeMap<PeerName, usize>,
    reports: u64,
    left: usize,
    /// Jobs that have come and not started.
    waiting: usize,
    /// The job and the start of each attempt that has not been told to stop.
    running: BTreeMap<AttemptKey, (usize, WallTime)>,
    /// Each job's last attempt number, the work that it has committed, and when it last stopped.
    progress: Vec<(u64, Span, Option<Instant>)>,
    setting: Setting,
    times: Times,
    error: Option<String>,
}

/// Runs all jobs to their ends. Fails where a job was refused, or where nothing happens any more.
pub fn run(trace: &Trace, net: &Net, setting: Setting) -> Result<(Times, BTreeMap<String, u64>), String> {
    run_beside(trace, net, setting, &mut [])
}

/// The same on sites that have schedulers and users of their own.
pub fn run_beside(
    trace: &Trace,
    net: &Net,
    setting: Setting,
    busy: &mut [BusySite],
) -> Result<(Times, BTreeMap<String, u64>), String> {
    let mut rng = Rng::new(setting.seed);
    let mut sim = Sim {
        trace,
        net,
        busy,
        now: Instant(1_000_000),
        agenda: Agenda::new(),
        nodes: Vec::new(),
        index: (0..trace.sites.len()).map(|i| (shapes::name(i), i)).collect(),
        reports: 0,
        left: trace.jobs.len(),
        waiting: 0,
        running: BTreeMap::new(),
        progress: vec![(0, Span::ZERO, None); trace.jobs.len()],
        setting,
        times: Times::new(trace.jobs.len()),
        error: None,
    };
    let mut first = Vec::new();
    for i in 0..trace.sites.len() {
        let (core, out) = sim.boot(i, rng.u64())?;
        let seen = (Instant(0), 0);
        sim.nodes.push(Node { core, told: VecDeque::new(), seen, wake: None, wakes: 0 });
        first.push(out);
    }
    for (i, out) in first.into_iter().enumerate() {
        sim.outputs(i, out);
    }
    for i in 0..sim.busy.len() {
        let queue = NativeQueue { limits: Default::default(), pending_max: Span::secs(3_600) };
        sim.agenda.put(sim.now, Event::Data(i, Box::new(DataEvent::NativeQueue(queue))));
        sim.agenda.put(sim.now, Event::Round(i));
    }
    for (n, job) in trace.jobs.iter().enumerate() {
        sim.agenda.put(job.at, Event::Submit(n));
    }
    // A job that nobody takes would wait for ever.
    let longest: Span = trace.jobs.iter().map(|j| j.runs).max().unwrap_or_default();
    let last = trace.jobs.last().map_or(Instant(0), |j| j.at);
    let never = last + longest.scale(20, 1) + Span::secs(30 * 86_400);
    while sim.left > 0 && sim.error.is_none() {
        let Some((at, event)) = sim.agenda.pop() else { break };
        sim.now = at;
        sim.times.events += 1;
        if at > never {
            sim.error = Some(format!("{} jobs wait for ever", sim.left));
        }
        sim.handle(event);
    }
    if let Some(error) = sim.error {
        return Err(format!("starling: {error}"));
    }
    let mut counters: BTreeMap<String, u64> = BTreeMap::new();
    for node in &sim.nodes {
        for (name, n) in node.core.counters() {
            *counters.entry((*name).to_owned()).or_default() += n;
        }
    }
    Ok((sim.times, counters))
}

impl Sim<'_> {
    fn time(&self) -> Now {
        Now { mono: self.now, wall: WallTime(self.now.0 / 1000) }
    }

    fn boot(&self, i: usize, seed: u64) -> Result<(Peer, Vec<Output>), String> {
        let cfg = CoreConfig {
            replicas: self.setting.replicas,
            renew_every: Span::secs(3_600),
            claims_max: self.setting.claims,
            jobs_max: 1_000_000,
            rehome_after: Span::secs(86_400),
            retain: Span::secs(3_600),
            retain_jobs: 100_000,
            pace: Pace {
                claim_every_max: Span::secs(3_600),
                claim_for: Span::secs(3 * 3_600),
                queue_every: Span::secs(300),
                places_every: Span::secs(600),
                marks_every: Span::secs(3_600),
                sweep_every: Span::secs(600),
                idle_every: Span::secs(600),
                idle_every_max: Span::secs(6 * 3_600),
            },
            seed,
            ..fixtures::config(shapes::name(i), shapes::store(i), shapes::nodes(&self.trace.sites[i]))
        };
        // Queued allocations depend on the periodic work, so it has its real pace.
        let cfg = if self.busy.is_empty() { cfg } else { CoreConfig { pace: Pace::default(), ..cfg } };
        Peer::recover(cfg, &DiskImage::default(), self.time()).map_err(|e| e.to_string())
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Submit(n) => {
                self.waiting += 1;
                let job = &self.trace.jobs[n];
                let mut spec = Box::new(shapes::spec(job, format!("j{n}")));
                if checkpoints::commits(n, job, self.setting.checkpoints) {
                    checkpoints::enable(&mut spec);
                }
                self.input(
                    job.home,
                    Input::Client { token: n as u64, request: ClientRequest::Submit { spec, key: None } },
                );
            }
            Event::Deliver { to, from, message } => {
                if self.setting.trace {
                    eprintln!("{:>14.3} {from} to {to}: {}", self.now.0 as f64 / 1e6, sketch(&message));
                }
                self.input(to, Input::Message { from: shapes::name(from), message: *message });
            }
            Event::Wake(i, count) => {
                if self.nodes[i].wakes == count {
                    self.nodes[i].wake = None;
                    self.input(i, Input::Tick);
                }
            }
            Event::Backend(i, event) => self.input(i, Input::Backend(*event)),
            Event::Data(i, event) => self.input(i, Input::Data(*event)),
            Event::Round(i) => {
                self.busy[i]
                    .round(self.now)
                    .into_iter()
                    .for_each(|event| self.input(i, Input::Backend(event)));
                self.start_ready(i);
                self.agenda.put(self.now + ROUND, Event::Round(i));
            }
            Event::Commits(i, key, is_first) => {
                let Some(&(n, _)) = self.running.get(&key) else { return };
                self.progress[n].1 += COMMIT_EVERY;
                self.agenda.put(self.now + COMMIT_EVERY, Event::Commits(i, key, false));
                // Storing the other commits would take most of the run, and decide nothing.
                if is_first || self.nodes[i].core.is_worth_moving(&key, self.now) {
                    self.input(i, Input::Data(checkpoints::commit(key, n, self.progress[n].1, self.now)));
                }
            }
            Event::Ends(i, key, n) => {
                let Some((_, started)) = self.running.remove(&key) else { return };
                self.busy.get_mut(i).into_iter().for_each(|site| site.end(key));
                self.times.ended[n] = Some(self.now);
                self.left -= 1;
                self.tell_progress();
                let (outcome, at) = (Outcome::Exited(0), WallTime(self.now.0 / 1000));
                self.input(
                    i,
                    Input::Backend(BackendEvent::Ended { key, outcome, started_at: Some(started), at }),
                );
            }
        }
    }

    fn input(&mut self, i: usize, input: Input) {
        self.look_around(i);
        let now = self.time();
        let out = self.nodes[i].core.step(now, input);
        self.outputs(i, out);
    }

    /// Gossip, told every 10 s at a moment of each peer's own, and read only when its reader acts.
    fn look_around(&mut self, i: usize) {
        let n = self.nodes.len() as u64;
        let phase = VIEW_EVERY.scale(i as u64, n).0;
        let round = (self.now.0.saturating_sub(phase)) / VIEW_EVERY.0 * VIEW_EVERY.0 + phase;
        let (at, reports) = self.nodes[i].seen;
        let fresh = Instant(round) > at;
        // Unchanged reports are told again now and then, so that they do not look old.
        let unchanged = reports == self.reports && self.now.since(at) < RETOLD;
        let unused = self.waiting == 0 && at.0 > RETOLD.0 && self.now.since(at) < UNUSED;
        if !fresh || unchanged || unused {
            return;
        }
        let round = Instant(round);
        let mut members = Vec::with_capacity(self.nodes.len());
        let mut newest = true;
        for (k, node) in self.nodes.iter_mut().enumerate() {
            let by = if k == i { self.now } else { round - self.net.one_way(k, i) };
            newest &= node.told.back().is_none_or(|(at, _)| *at <= by);
            let site = &self.trace.sites[k];
            let member = match node.told.iter_mut().rev().find(|(at, _)| *at <= by) {
                None => shapes::member(k, site, None, None, round),
                Some((_, member)) => {
                    if let Some(report) =
                        member.report.as_mut().filter(|r| round.since(r.heard_at) > VIEW_EVERY)
                    {
                        Arc::make_mut(report).heard_at = round;
                    }
                    member.clone()
                }
            };
            members.push((member.peer.clone(), member));
        }
        let view = View { members: members.into_iter().collect(), isolated: false };
        // What was told too late for this round is news in the next.
        self.nodes[i].seen = (round, if newest { self.reports } else { 0 });
        let now = self.time();
        let out = self.nodes[i].core.step(now, Input::View(Arc::new(view)));
        self.outputs(i, out);
    }

    /// In order; what is durable leaves when the writes before it are on disk.
    fn outputs(&mut self, i: usize, outputs: Vec<Output>) {
        let mut wrote = Span::ZERO;
        for output in outputs {
            match output {
                Output::Write(_) => wrote = SYNC,
                Output::Send { to, message, durable } => {
                    let Some(&to) = self.index.get(&to) else { continue };
                    let way = if to == i { Span(1) } else { self.net.one_way(i, to) };
                    let at = self.now + way + if durable { wrote } else { Span::ZERO };
                    self.times.messages += u64::from(to != i);
                    self.agenda.put(at, Event::Deliver { to, from: i, message: Box::new(message) });
                }
                Output::Reply { token, response: ClientResponse::Error(error) } => {
                    self.error = Some(format!("job {token} was refused: {error}"));
                }
                Output::Backend(BackendCommand::Start(start)) if !self.busy.is_empty() => {
                    let event = self.busy[i].submit(*start, WallTime(self.now.0 / 1000));
                    self.agenda.put(self.now + START, Event::Backend(i, Box::new(event)));
                    self.start_ready(i);
                }
                Output::Backend(BackendCommand::Stop { key, .. }) if !self.busy.is_empty() => {
                    let event = self.busy[i].cancel(key, self.now);
                    self.agenda.put(self.now + START, Event::Backend(i, Box::new(event)));
                }
                Output::Data(DataCommand::EraseAllocation(key)) => {
                    self.agenda
                        .put(self.now + ROUND, Event::Data(i, Box::new(DataEvent::AllocationErased(key))));
                }
                Output::Backend(BackendCommand::Start(start)) => {
                    self.starts(i, start.key, &start.spec.name, wrote)
                }
                Output::Backend(BackendCommand::Stop { key, notice, .. }) => self.stops(i, key, notice),
                Output::Data(command) => {
                    if let Some(event) = checkpoints::answer(&command) {
                        self.agenda.put(self.now + SYNC, Event::Data(i, Box::new(event)));
                    }
                }
                Output::Report { queue, contact } => {
                    self.reports += 1;
                    let now = self.now;
                    let told = &mut self.nodes[i].told;
                    told.push_back((now, shapes::member(i, &self.trace.sites[i], Some(queue), contact, now)));
                    // What no view can show any more.
                    while told.len() > 2 && now.since(told[1].0) > VIEW_EVERY.scale(2, 1) {
                        told.pop_front();
                    }
                }
                Output::Event(event) if self.setting.trace => {
                    eprintln!("{:>14.3} {i}: {} {}", self.now.0 as f64 / 1e6, event.kind, event.text);
                }
                _ => {}
            }
        }
        let node = &mut self.nodes[i];
        let Some(deadline) = node.core.next_deadline().map(|at| at.max(self.now)) else { return };
        if node.wake.is_none_or(|old| old > deadline) {
            node.wake = Some(deadline);
            node.wakes += 1;
            self.agenda.put(deadline, Event::Wake(i, node.wakes));
        }
    }

    /// A run of minutes says how far it is.
    fn tell_progress(&self) {
        let (all, left) = (self.trace.jobs.len(), self.left);
        if all >= LARGE && left > 0 && left % (all / 10) == 0 {
            eprintln!("  starling: {left} of {all} jobs are left, after {}", self.now.since(Instant(0)));
        }
    }

    fn start_ready(&mut self, i: usize) {
        self.busy[i].take_ready().iter().for_each(|start| self.starts(i, start.key, &start.spec.name, SYNC));
    }

    fn starts(&mut self, i: usize, key: AttemptKey, name: &str, wrote: Span) {
        let Some(n) = name.strip_prefix('j').and_then(|n| n.parse::<usize>().ok()) else { return };
        let (job, (epoch, saved, stopped)) = (&self.trace.jobs[n], self.progress[n]);
        if epoch >= key.epoch.0 {
            // The same order twice is one start.
            return;
        }
        let at = self.now + wrote + START;
        if let Some(waited) = stopped.map(|stopped| at.since(stopped)).filter(|waited| *waited > MOVE_MAX) {
            self.error = Some(format!("job {n} was moved, and then waited {waited}"));
        }
        self.progress[n].0 = key.epoch.0;
        self.running.insert(key, (n, WallTime(at.0 / 1000)));
        self.times.started[n].get_or_insert(at);
        self.times.site[n] = i;
        self.waiting -= 1;
        let event = BackendEvent::Started { key, at: WallTime(at.0 / 1000) };
        self.agenda.put(at, Event::Backend(i, Box::new(event)));
        let works = if stopped.is_some() { at + RESUME } else { at };
        self.agenda.put(works + (job.runs - saved), Event::Ends(i, key, n));
        if checkpoints::commits(n, job, self.setting.checkpoints) {
            self.agenda.put(works + COMMIT_EVERY, Event::Commits(i, key, true));
        }
    }

    fn stops(&mut self, i: usize, key: AttemptKey, notice: Span) {
        let Some((n, started)) = self.running.remove(&key) else { return };
        if self.progress[n].1 == Span::ZERO {
            self.error = Some(format!("{key} was stopped without a checkpoint, though nothing fails here"));
        }
        let (end, outcome) = (self.now + notice, Outcome::Stopped("drain".into()));
        self.progress[n].2 = Some(end);
        self.waiting += 1;
        let event =
            BackendEvent::Ended { key, outcome, started_at: Some(started), at: WallTime(end.0 / 1000) };
        self.agenda.put(end, Event::Backend(i, Box::new(event)));
    }
}

fn sketch(message: &Message) -> String {
    let mut text = format!("{message:?}");
    while let Some(at) = text.find("value: [") {
        let end = text[at..].find(']').map_or(text.len(), |n| at + n + 1);
        text.replace_range(at..end, "value");
    }
    text.chars().take(300).collect()
}
