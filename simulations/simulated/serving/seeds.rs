//! Random runs: faults and changes for ten minutes, after which the service must recover by itself.

use starling_base::{Instant, Rng, Span};
use starling_serving::planner::Phase;

use crate::workload::{CLUSTERS, Request, generate};
use crate::world::{Fault, Outcome, Setup, Step, run};

const FAULTS_END: u64 = 600;
const END: u64 = 1_300;

pub fn scenario(seed: u64) -> (Setup, Vec<Request>) {
    let mut rng = Rng::new(seed);
    let min = rng.below(3);
    let settings = format!("slots: 4, start_timeout: 1m, replicas: {{min: {min}, max: 8, shrink_after: 1m}}");
    let mut setup = Setup {
        seed,
        gpus: [4; CLUSTERS],
        patience: Span::secs([10, 30, 100][(seed % 3) as usize]),
        load: Span::secs(5 + rng.below(30)),
        ..Setup::new(&settings, END)
    };
    setup.unreliable = rng.chance(0.5);
    if rng.chance(0.5) {
        setup.guaranteed = Some(10);
        setup.script.push((rng.below(100), Step::Train(2)));
    }
    for index in 0..12 {
        let (from, site) = (60 + rng.below(FAULTS_END - 60), rng.below(CLUSTERS as u64) as usize);
        let to = FAULTS_END.min(from + 1 + rng.below(200));
        let program = ["good", "good", "crash", "flaky", "never", "liar"][rng.below(6) as usize];
        setup.script.extend(match rng.below(8) {
            0 | 1 => vec![(from, Step::Apply(format!("{program}{index}")))],
            2 => vec![(from, Step::Rollback)],
            // One cluster of each region is never killed, so a cut leaves somebody to control the service.
            3 => vec![(from, Step::Kill(site & !1)), (to, Step::Revive(site & !1))],
            4 => vec![(from, Step::Cut(site / 2)), (to, Step::Heal)],
            5 => vec![(from, Step::Drain(site, true)), (to, Step::Drain(site, false))],
            6 => {
                let fault = [Fault::Frozen, Fault::Hung, Fault::Blocking, Fault::Refusing][index % 4];
                vec![(from, Step::Afflict(site, Some(fault)))]
            }
            _ => vec![(from, Step::NewController)],
        });
    }
    setup.script.push((FAULTS_END, Step::Apply("last".into())));
    if rng.chance(0.25) {
        setup.script.push((END - 200, Step::Delete));
    }
    setup.script.sort_by_key(|(second, _)| *second);
    let levels: Vec<f64> = (0..18).map(|_| rng.unit() * 6.0).collect();
    let slots = |second: u64, region: usize| levels[3 * (second / 120).min(5) as usize + region].max(0.3);
    let requests = generate(&mut rng, 0, END - 260, |second, region| {
        slots(second, region) * if second < FAULTS_END { 1.0 } else { 0.6 }
    });
    (setup, requests)
}

/// Says what is wrong at the end of a run. The world itself checks the invariants that hold at every moment.
pub fn verdict(setup: &Setup, outcome: &Outcome) -> Result<(), String> {
    let late = |times: &[Instant]| times.iter().filter(|at| at.0 > (FAULTS_END + 300) * 1_000_000).count();
    // The autoscaler does not predict, so a burst may fill every slot while another replica is still loading.
    let ready = |at: Instant| outcome.ready.get((at.0 / 1_000_000) as usize).map(|n| n.iter().sum::<u32>());
    let bursts: Vec<Instant> =
        outcome.overloaded.iter().copied().filter(|at| ready(*at + setup.load) > ready(*at)).collect();
    let (rejected, broken) = (late(&outcome.rejected) - late(&bursts), late(&outcome.broken));
    if rejected + broken > 0 {
        return Err(format!(
            "five minutes after the last fault, {rejected} requests were turned away and {broken} broke"
        ));
    }
    if setup.script.iter().any(|(_, step)| *step == Step::Delete) {
        let gone = outcome.service.is_none() && outcome.jobs_left == 0;
        return gone.then_some(()).ok_or("the service or one of its jobs outlived the deletion".into());
    }
    let service = outcome.service.as_ref().ok_or("the service has vanished")?;
    let status = &outcome.status;
    let good =
        status.replicas.iter().all(|r| r.phase == Phase::Ready && r.revision == service.current().number);
    let count = service.current().settings.replicas.min as usize;
    let settled =
        good && status.replicas.len() == status.wanted as usize && outcome.jobs_left == status.replicas.len();
    // A new controller keeps what it finds for a while, so an unreliable run may not have shrunk yet.
    (settled && (setup.unreliable || outcome.jobs_left == count))
        .then_some(())
        .ok_or(format!("it has not settled: {status:#?}"))
}

pub fn check(seed: u64) -> Result<(), String> {
    let (setup, requests) = scenario(seed);
    verdict(&setup, &run(&setup, &requests))
}
