//! `central-whole`: one queue that sees all clusters without delay, and keeps each gang within one cluster.
//!
//! It follows the rules of `central`, with production's node selection and backfill. A job takes the best nodes of any
//! cluster. The first job that fits nowhere gets a reservation at the cluster with the earliest known start, or else
//! the lowest drain cost. That choice is made anew at every arrival and every end.

use std::collections::BTreeSet;

use starling_base::{Instant, Span};
use starling_scheduler::books::{Books, NodeShare};
use starling_scheduler::schedule::backfill::{Reservation, reserve_by_cost};
use starling_scheduler::schedule::drain::{self, Costs, Hold};
use starling_scheduler::schedule::nodes::{Choice, Mix, fit};
use starling_scheduler::schedule::{Config, Request, Scheduler};

use super::load::Trace;
use super::result::Times;
use super::shapes;
use starling_world::agenda::Agenda;

/// What production allows between a grant and its start.
const SLACK: Span = Span::secs(10);

enum Event {
    Arrives(usize),
    Ends(usize),
}

struct Whole<'a> {
    trace: &'a Trace,
    now: Instant,
    agenda: Agenda<Event>,
    /// Each cluster's books and running jobs. Their queues stay empty.
    sites: Vec<Scheduler<usize>>,
    /// Jobs are numbered in the order of their arrival.
    waiting: BTreeSet<usize>,
    mix: Mix,
    /// The job for which nodes are held, their cluster, and the nodes.
    hold: Option<(usize, usize, Hold)>,
    /// The last reservation at each cluster, with its job and the cluster's count of changes.
    known: Vec<Option<(usize, u64, Reservation<usize>)>>,
    times: Times,
}

pub fn run(trace: &Trace) -> Times {
    let sites = trace.sites.iter().map(|site| Scheduler::new(&shapes::nodes(site), Config::default()));
    let mut sim = Whole {
        trace,
        now: Instant(0),
        agenda: Agenda::new(),
        sites: sites.collect(),
        waiting: BTreeSet::new(),
        mix: Mix::default(),
        hold: None,
        known: vec![None; trace.sites.len()],
        times: Times::new(trace.jobs.len()),
    };
    for (n, job) in trace.jobs.iter().enumerate() {
        sim.agenda.put(job.at, Event::Arrives(n));
    }
    while let Some((at, event)) = sim.agenda.pop() {
        sim.now = at;
        match event {
            Event::Arrives(job) => {
                let request = sim.request(job, 0);
                sim.mix.note(&request.need, request.ranks);
                sim.waiting.insert(job);
            }
            Event::Ends(job) => {
                sim.times.ended[job] = Some(at);
                sim.sites[sim.times.site[job]].end(&job, at);
            }
        }
        sim.pass();
    }
    sim.times.events = sim.agenda.count();
    sim.times
}

impl Whole<'_> {
    fn request(&self, job: usize, site: usize) -> Request {
        shapes::request(&self.trace.jobs[job], &self.sites[site])
    }

    fn pass(&mut self) {
        let config = self.sites[0].config();
        let starve_after = config.starve_after;
        let mut held: Option<(usize, Reservation<usize>)> = None;
        let (mut first, mut failed) = (true, BTreeSet::new());
        for n in self.waiting.iter().copied().take(config.depth).collect::<Vec<_>>() {
            let job = self.trace.jobs[n];
            let known_start = held.as_ref().and_then(|(_, r)| r.at);
            let in_time = job.limit.zip(known_start).is_some_and(|(run, at)| self.now + SLACK + run <= at);
            let kind = (job.nodes, job.gpus, in_time);
            if failed.contains(&kind) {
                continue;
            }
            let barring = held.as_mut().filter(|_| !in_time);
            let Some((site, shares)) = self.place(n, barring.as_ref().map(|(site, r)| (*site, r.future())))
            else {
                failed.insert(kind);
                if std::mem::take(&mut first) {
                    held = self.reserve(n, self.now.since(job.at) >= starve_after);
                }
                continue;
            };
            let request = self.request(n, site);
            if let Some((_, reservation)) = barring.filter(|(at, _)| *at == site) {
                reservation.take(&shares, &request.need);
            }
            self.waiting.remove(&n);
            self.sites[site].start(n, request, shares, self.now);
            self.sites[site].begins(&n, self.now);
            (self.times.started[n], self.times.site[n]) = (Some(self.now), site);
            self.agenda.put(self.now + job.runs, Event::Ends(n));
        }
    }

    /// The nodes with the least fragmentation, then the fullest, then those of the smallest cluster.
    fn place(&self, job: usize, held: Option<(usize, &Books)>) -> Option<(usize, Vec<NodeShare>)> {
        let wanted = self.trace.jobs[job].gpus_total() * 1_000;
        let at = |site: usize| {
            let books = Some(self.sites[site].books()).filter(|books| books.free_milli() >= wanted)?;
            let request = self.request(job, site);
            let also: Vec<&Books> =
                held.filter(|(at, _)| *at == site).map(|(_, books)| books).into_iter().collect();
            let choice = Choice { mix: Some(&self.mix), topologies: &[], also: &also };
            let found = fit(books, request.ranks, &request.need, &choice)?;
            let free = books.nodes()[found.shares[0].node as usize].whole();
            // As within a cluster, fragmentation counts in steps of 0.04 GPUs.
            Some((((found.fragments + 20).div_euclid(40), free, books.totals().milli), site, found.shares))
        };
        (0..self.sites.len())
            .filter_map(at)
            .min_by_key(|(rank, ..)| *rank)
            .map(|(_, site, shares)| (site, shares))
    }

    /// Chooses the cluster at which the job waits. Nodes with no known end are held only once the job `starves`.
    fn reserve(&mut self, job: usize, starves: bool) -> Option<(usize, Reservation<usize>)> {
        let (now, before) = (self.now, self.hold.take().filter(|(of, ..)| *of == job));
        let hold_at = |site: usize| before.as_ref().filter(|(_, at, _)| *at == site).map(|(.., hold)| hold);
        let mut options = Vec::new();
        for site in (0..self.sites.len()).filter(|&site| self.trace.sites[site].fits(&self.trace.jobs[job])) {
            let scheduler = &self.sites[site];
            let costs = Costs::new(scheduler.running().values(), hold_at(site), now);
            if self.known[site]
                .as_ref()
                .is_none_or(|(of, changes, _)| (*of, *changes) != (job, scheduler.changes()))
            {
                let request = self.request(job, site);
                let asked = (job, request.priority, request.ranks, &request.need);
                let (books, running) = (scheduler.books(), scheduler.running().iter());
                let found =
                    reserve_by_cost(books, running, asked, None, &Choice::default(), Some(&costs), now);
                self.known[site] = found.map(|found| (job, scheduler.changes(), found));
            }
            let Some((.., found)) = &self.known[site] else { continue };
            options.push((found.at.unwrap_or(Instant(u64::MAX)), costs.total(found), site));
        }
        let best = *options.iter().min()?;
        let stays = |(at, cost, site): &&(Instant, Span, usize)| {
            hold_at(*site).is_some() && *at == best.0 && !drain::is_worth_moving(*cost, best.1)
        };
        let (.., site) = *options.iter().find(stays).unwrap_or(&best);
        let (.., found) = self.known[site].clone().filter(|(.., found)| found.binding || starves)?;
        self.hold = Some((job, site, Hold::new(&found, hold_at(site), now)));
        Some((site, found))
    }
}
