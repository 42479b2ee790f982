//! `simulate busy`: the waits of jobs on sites that other users keep full, through Starling and through the sites' own queues.

use std::collections::BTreeMap;
use std::process::ExitCode;

use starling_base::{Instant, Rng, Span, WallTime};
use starling_model::Outcome;
use starling_protocol::BackendEvent;
use starling_protocol::allocation::is_queued;
use starling_protocol::api::{AttemptKey, ClusterState, StartCommand};

use super::load::{Job, Site, Trace};
use super::mesh::{self, Setting};
use super::{Net, shapes};
use starling_world::RttMatrix;
use starling_world::native::{NativeJob, NativeScheduler};

pub const USAGE: &str = "simulate busy [--days 14] [--seed 1]";
/// The time between two rounds of a site's scheduler.
pub const ROUND: Span = Span::secs(2);
const GPUS: u32 = 32;
/// The part of each site that other users ask for, and the part that Starling's users do.
const LOADS: [f64; 2] = [0.8, 0.1];

/// One site with its other users.
pub struct BusySite {
    site: Site,
    scheduler: NativeScheduler,
    /// In the order of their arrival.
    foreign: Vec<Job>,
    /// When each of those that have arrived started.
    foreign_starts: Vec<Option<Instant>>,
    /// Starling's batch jobs whose programs have not started, with the time of their submission.
    batches: BTreeMap<AttemptKey, (StartCommand, WallTime)>,
    reported: Option<ClusterState>,
    /// GPU-seconds of allocations that had nodes and were withdrawn.
    wasted: f64,
    idle_since: BTreeMap<AttemptKey, Instant>,
}

impl BusySite {
    fn new(site: &Site, mut foreign: Vec<Job>) -> Self {
        foreign.sort_by_key(|job| job.at);
        let (scheduler, foreign_starts, batches, reported, idle_since) = Default::default();
        Self {
            site: site.clone(),
            scheduler,
            foreign,
            foreign_starts,
            batches,
            reported,
            wasted: 0.0,
            idle_since,
        }
    }

    pub fn submit(&mut self, start: StartCommand, now: WallTime) -> BackendEvent {
        let key = start.key;
        if !self.batches.contains_key(&key) && !self.scheduler.running.contains_key(&NativeJob::Own(key)) {
            self.scheduler.queue.push_back((NativeJob::Own(key), start.spec.gpus_milli() as u32));
        }
        let submitted = self.batches.get(&key).map_or(now, |(_, at)| *at);
        self.batches.insert(key, (start, submitted));
        self.scheduler.news(key, submitted)
    }

    pub fn cancel(&mut self, key: AttemptKey, now: Instant) -> BackendEvent {
        if let (Some((start, _)), Some(since)) = (self.batches.remove(&key), self.idle_since.remove(&key)) {
            self.wasted += start.spec.gpus_total() as f64 * (now.since(since) + ROUND).as_secs_f64();
        }
        self.end(key);
        BackendEvent::Ended {
            key,
            outcome: Outcome::Stopped("withdrawn".into()),
            started_at: None,
            at: WallTime(now.0 / 1_000),
        }
    }

    pub fn end(&mut self, key: AttemptKey) {
        self.scheduler.remove(NativeJob::Own(key));
    }

    /// Takes the admitted batch jobs that have their nodes.
    pub fn take_ready(&mut self) -> Vec<StartCommand> {
        let admitted = self.batches.iter().filter(|(_, (start, _))| !is_queued(start)).map(|(key, _)| *key);
        let ready: Vec<_> =
            admitted.filter(|key| self.scheduler.running.contains_key(&NativeJob::Own(*key))).collect();
        ready.iter().filter_map(|key| Some(self.batches.remove(key)?.0)).collect()
    }

    /// One round of the scheduler. Returns what the backend reports.
    pub fn round(&mut self, now: Instant) -> Vec<BackendEvent> {
        while let Some(job) = self.foreign.get(self.foreign_starts.len()).filter(|job| job.at <= now) {
            self.scheduler.queue.push_back((NativeJob::Foreign(self.foreign_starts.len()), job.gpus * 1_000));
            self.foreign_starts.push(None);
        }
        self.scheduler.running.retain(|job, _| match job {
            NativeJob::Foreign(n) => {
                self.foreign_starts[*n].is_none_or(|at| now < at + self.foreign[*n].runs)
            }
            NativeJob::Own(_) => true,
        });
        let mut events = Vec::new();
        for job in self.scheduler.schedule(self.site.gpus * 1_000, u32::MAX) {
            match job {
                NativeJob::Foreign(n) => self.foreign_starts[n] = Some(now),
                NativeJob::Own(key) => {
                    self.idle_since.insert(key, now);
                    events.push(self.scheduler.news(key, WallTime(now.0 / 1_000)));
                }
            }
        }
        let state = self.scheduler.report(shapes::nodes(&self.site));
        if self.reported.as_ref() != Some(&state) {
            events.push(BackendEvent::Cluster(Box::new(self.reported.insert(state).clone())));
        }
        events
    }
}

/// Jobs of 1, 2, 4 or 8 GPUs with exponential run times and gaps.
fn arrivals(rng: &mut Rng, home: usize, load: f64, mean_run: Span, until: Span) -> Vec<Job> {
    let around = |rng: &mut Rng, mean: f64| Span((-mean * (1.0 - rng.unit()).ln()) as u64);
    let (gap, mut at) = (3.75 * mean_run.0 as f64 / (load * f64::from(GPUS)), Instant(0) + Span::secs(60));
    let job = || {
        at = at + around(rng, gap);
        let runs = around(rng, mean_run.0 as f64) + ROUND;
        Job { at, runs, nodes: 1, gpus: 1 << rng.below(4), limit: None, home }
    };
    std::iter::repeat_with(job).take_while(|job| job.at.0 < until.0).collect()
}

/// The total wait in seconds of jobs that are submitted straight to one site.
fn plain_wait(site: &Site, foreign: &[Job], own: &[Job]) -> f64 {
    let mut site = BusySite::new(site, [foreign, own].concat());
    let mut now = Instant(0);
    while site.foreign_starts.len() < site.foreign.len() || !site.scheduler.queue.is_empty() {
        now = now + ROUND;
        site.round(now);
    }
    let is_own = |job: &Job| own.binary_search_by_key(&job.at, |own| own.at).is_ok();
    let starts = site.foreign.iter().zip(site.foreign_starts.iter().flatten()).filter(|(job, _)| is_own(job));
    starts.map(|(job, at)| at.since(job.at).as_secs_f64()).sum()
}

#[derive(Debug, serde::Serialize)]
pub struct Comparison {
    pub sites: usize,
    pub jobs: usize,
    pub plain_wait_s: f64,
    pub starling_wait_s: f64,
    /// The GPU time of lost races, as a part of what the jobs ran.
    pub wasted: f64,
}

pub fn compare(count: usize, seed: u64, mean_run: Span, until: Span) -> Result<Comparison, String> {
    let mut rng = Rng::new(seed);
    let (mut trace, mut busy, mut plain) = (Trace::default(), Vec::new(), 0.0);
    for home in 0..count {
        let site = Site { name: format!("site{home}"), nodes: 1, gpus: GPUS };
        let [foreign, own] = LOADS.map(|load| arrivals(&mut rng, home, load, mean_run, until));
        plain += plain_wait(&site, &foreign, &own);
        busy.push(BusySite::new(&site, foreign));
        trace.sites.push(site);
        trace.jobs.extend(own);
    }
    trace.jobs.sort_by_key(|job| job.at);
    let net = Net::new(RttMatrix::generated(&mut rng, count), count);
    let (times, _) = mesh::run_beside(
        &trace,
        &net,
        Setting { replicas: 3, claims: 3, checkpoints: 0, seed, trace: false },
        &mut busy,
    )?;
    let waits =
        trace.jobs.iter().zip(times.started.iter().flatten()).map(|(job, at)| at.since(job.at).as_secs_f64());
    let ran: f64 = trace.jobs.iter().map(|job| f64::from(job.gpus) * job.runs.as_secs_f64()).sum();
    let jobs = trace.jobs.len();
    Ok(Comparison {
        sites: count,
        jobs,
        plain_wait_s: plain / jobs as f64,
        starling_wait_s: waits.sum::<f64>() / jobs as f64,
        wasted: busy.iter().map(|site| site.wasted).sum::<f64>() / ran,
    })
}

pub fn command(args: &[String]) -> Result<ExitCode, String> {
    let (mut days, mut seed) = (14, 1);
    for pair in args.chunks(2) {
        match (pair[0].as_str(), pair.get(1).and_then(|value| value.parse().ok())) {
            ("--days", Some(value @ 1..=365)) => days = value,
            ("--seed", Some(value)) => seed = value,
            _ => return Err(format!("cannot read {:?}", pair.join(" "))),
        }
    }
    for sites in [1, 3] {
        println!(
            "{}",
            serde_json::json!(compare(sites, seed, Span::secs(3_600), Span::secs(days * 86_400))?)
        );
    }
    Ok(ExitCode::SUCCESS)
}

#[test]
fn jobs_wait_as_long_as_others_at_one_busy_site_and_less_at_three() {
    let [one, three] =
        [1, 3].map(|sites| compare(sites, 1, Span::secs(600), Span::secs(4 * 3_600)).expect("all jobs run"));
    assert!(one.plain_wait_s > 60.0 && one.starling_wait_s < 1.1 * one.plain_wait_s, "{one:?}");
    assert!(three.starling_wait_s < 0.7 * three.plain_wait_s && three.wasted < 0.005, "{three:?}");
}
