//! The comparisons with rivals: routing, scaling, and pools that are shared with training.

use starling_base::{Instant, Rng, Span};

use crate::rivals::{Knowledge, all_knowing, clairvoyant, one_queue, two_choices};
use crate::workload::{CLUSTERS, Request, at, day_and_night, generate, p99, retimed};
use crate::world::{Outcome, Setup, Step, run};

const SLOTS: usize = 8;
const LOAD_SECONDS: u64 = 60;
/// The rivals turn no request away, so Starling must not either.
const SETTINGS: &str = "slots: 8, queue: 65536, queue_timeout: 1h";
/// The replicas have loaded before the first request.
const WARM_UP: u64 = 120;
const DAY: u64 = 86_400;

/// The p99 times to the first token at 60 % load.
pub struct Routing {
    pub starling: Span,
    pub all_knowing: Span,
    pub two_by_gossip: Span,
    pub two_by_own_counts: Span,
    /// The share of Starling's requests that left their region.
    pub left_region: f64,
}

/// Each cluster has one replica, and the requests' times are scaled so that 60 % of all slots are busy on average.
pub fn routing(trace: &[Request], seed: u64) -> Routing {
    let work: u64 = trace.iter().map(|request| request.hold.0).sum();
    let (length, wanted) = (end_of(trace).0, work * 10 / (6 * (CLUSTERS * SLOTS) as u64));
    let requests = retimed(trace, |time| at(WARM_UP) + Span(time.0).scale(wanted, length));
    let setup = Setup::new(&format!("{SETTINGS}, replicas: {CLUSTERS}"), end_of(&requests).0 / 1_000_000);
    let outcome = run(&Setup { seed, gpus: [1; CLUSTERS], ..setup }, &requests);
    let two = |knowledge| p99(two_choices(&requests, SLOTS, knowledge, &mut Rng::new(seed)));
    Routing {
        starling: latency(&outcome),
        all_knowing: p99(all_knowing(&requests, SLOTS)),
        two_by_gossip: two(Knowledge::Gossip),
        two_by_own_counts: two(Knowledge::OwnCounts),
        left_region: outcome.left_region as f64 / requests.len() as f64,
    }
}

/// GPU-hours at one p99 time to the first token.
pub struct Scaling {
    pub latency: Span,
    pub starling: f64,
    pub clairvoyant: Option<f64>,
}

/// The trace is played twice at its own speed, and the second time is measured. The first stands for the traffic before it.
pub fn scaling(trace: &[Request], seed: u64) -> Scaling {
    let seconds = end_of(trace).0 / 1_000_000 + 1;
    let pass = |from: u64| retimed(trace, |time| at(from) + Span(time.0));
    let setup = Setup { seed, measure_from: WARM_UP + seconds, ..elastic(WARM_UP + 2 * seconds) };
    compare_scaling(&run(&setup, &[pass(WARM_UP), pass(WARM_UP + seconds)].concat()), trace)
}

/// A generated day, after an hour that is not measured.
pub struct Day {
    seed: u64,
    requests: Vec<Request>,
}

/// Training's GPU-hours of progress in a day, at one p99 time to the first token.
pub struct Pools {
    pub latency: Span,
    pub shared: f64,
    pub preemptions: usize,
    pub replicas_preempted: usize,
    /// The GPUs that a fixed split gives to inference, and what that leaves for training.
    pub split: usize,
    pub fixed: f64,
}

impl Day {
    const FROM: u64 = 3_600;

    pub fn new(seed: u64) -> Self {
        Self { seed, requests: generate(&mut Rng::new(seed), WARM_UP, Self::FROM + DAY, day_and_night) }
    }

    fn setup(&self) -> Setup {
        Setup { seed: self.seed, measure_from: Self::FROM, ..elastic(Self::FROM + DAY) }
    }

    fn measured(&self) -> Vec<Request> {
        let first = self.requests.partition_point(|request| request.at < at(Self::FROM));
        retimed(&self.requests[first..], |time| time - Span::secs(Self::FROM))
    }

    pub fn scaling(&self) -> Scaling {
        compare_scaling(&run(&self.setup(), &self.requests), &self.measured())
    }

    /// Inference is guaranteed 36 of the 48 GPUs, which covers its peak. The fixed split gets the fewest GPUs that reach
    /// the same latency behind one queue without a network, and its training never idles or restarts.
    pub fn pools(&self) -> Pools {
        let setup = Setup { guaranteed: Some(36), script: vec![(0, Step::Train(2))], ..self.setup() };
        let (outcome, requests) = (run(&setup, &self.requests), self.measured());
        let (latency, gpus) = (latency(&outcome), setup.gpus.iter().sum::<u32>() as usize);
        let splits: Vec<usize> = (1..gpus).collect();
        let split =
            1 + splits.partition_point(|split| p99(one_queue(&requests, |_| split * SLOTS)) > latency);
        let measured = |times: &[Instant]| times.iter().filter(|time| **time >= at(Self::FROM)).count();
        Pools {
            latency,
            shared: outcome.training_gpu_seconds as f64 / 3_600.0,
            preemptions: measured(&outcome.training_preempted),
            replicas_preempted: measured(&outcome.replicas_preempted),
            split,
            fixed: ((gpus - split) * 24) as f64,
        }
    }
}

fn elastic(seconds: u64) -> Setup {
    let setup = Setup::new(&format!("{SETTINGS}, replicas: {{min: 1, max: 48}}"), seconds);
    Setup { load: Span::secs(LOAD_SECONDS), ..setup }
}

fn compare_scaling(outcome: &Outcome, requests: &[Request]) -> Scaling {
    let latency = latency(outcome);
    Scaling {
        latency,
        starling: outcome.replica_gpu_seconds as f64 / 3_600.0,
        clairvoyant: clairvoyant(requests, SLOTS, LOAD_SECONDS as usize, latency),
    }
}

/// A request that failed counts as infinitely slow.
fn latency(outcome: &Outcome) -> Span {
    let failed = outcome.rejected.iter().chain(&outcome.broken).map(|_| Span::FOREVER);
    p99(outcome.first_tokens.iter().copied().chain(failed).collect())
}

fn end_of(requests: &[Request]) -> Instant {
    requests.last().map_or(Instant(0), |request| request.at)
}
