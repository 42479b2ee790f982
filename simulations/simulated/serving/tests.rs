//! Stories with their expected outcomes, and a few random seeds.

mod rivals;
mod seeds;
#[allow(dead_code, reason = "the long comparisons run only in the example")]
mod targets;
mod workload;
mod world;

use starling_base::{Rng, Span};

use crate::workload::{Request, at, generate, p99, read_trace};
use crate::world::{Fault, Outcome, Setup, Step, run};

/// A service whose replicas load in 20 s.
fn setup(settings: &str, seconds: u64, script: &[(u64, Step)]) -> Setup {
    Setup { load: Span::secs(20), script: script.to_vec(), ..Setup::new(settings, seconds) }
}

/// Requests that keep this many slots busy in each region.
fn steady(from: u64, to: u64, slots: [f64; 3]) -> Vec<Request> {
    generate(&mut Rng::new(from), from, to, |_, region| slots[region])
}

fn apply(program: &str) -> Step {
    Step::Apply(program.into())
}

fn failed(outcome: &Outcome) -> (usize, usize) {
    (outcome.rejected.len(), outcome.broken.len())
}

fn ready(outcome: &Outcome, second: usize) -> u32 {
    outcome.ready[second].iter().sum()
}

fn by_region(outcome: &Outcome, second: usize) -> [u32; 3] {
    std::array::from_fn(|region| outcome.ready[second][2 * region..][..2].iter().sum())
}

fn revisions(outcome: &Outcome) -> Vec<u32> {
    outcome.status.replicas.iter().map(|replica| replica.revision).collect()
}

fn says(outcome: &Outcome, words: &str) -> bool {
    outcome.reasons.iter().any(|reason| reason.contains(words))
}

#[test]
fn random_faults_keep_the_invariants() {
    for seed in 1..=4 {
        assert_eq!(seeds::check(seed), Ok(()), "seed {seed}");
    }
}

#[test]
fn a_late_refusal_is_excused_only_by_a_burst_that_the_service_follows() {
    let (setup, requests) = seeds::scenario(932);
    let mut outcome = run(&setup, &requests);
    (outcome.rejected, outcome.overloaded) = (vec![at(1_000)], vec![at(1_000)]);
    outcome.ready[1_001..].fill([9; 6]);
    assert_eq!(seeds::verdict(&setup, &outcome), Ok(()));
    let overloaded = std::mem::take(&mut outcome.overloaded);
    assert!(seeds::verdict(&setup, &outcome).is_err(), "a slot was free");
    outcome.overloaded = overloaded;
    outcome.ready.fill([1, 1, 0, 0, 0, 0]);
    assert!(seeds::verdict(&setup, &outcome).is_err(), "no replica was coming");
}

#[test]
fn a_seed_gives_one_run() {
    let (setup, requests) = seeds::scenario(9);
    assert!(run(&setup, &requests) == run(&setup, &requests));
}

#[test]
fn an_update_and_a_rollback_fail_no_request() {
    for (replicas, slots) in [(1, 1.0), (8, 12.0)] {
        let script = [(60, apply("v2")), (90, Step::NewController), (300, Step::Rollback)];
        let outcome =
            run(&setup(&format!("replicas: {replicas}"), 540, &script), &steady(30, 540, [slots; 3]));
        assert_eq!(
            (failed(&outcome), revisions(&outcome)),
            ((0, 0), vec![1; replicas]),
            "{:?}",
            outcome.events
        );
        assert!(outcome.events.iter().any(|(_, event)| event == "Revision 2 now serves all requests."));
        assert!((30..540).all(|second| ready(&outcome, second) >= replicas as u32));
    }
}

#[test]
fn an_update_that_does_not_start_halts_and_the_old_revision_follows_the_demand() {
    for program in ["crash", "never"] {
        let setup = setup("start_timeout: 100s, replicas: {min: 2, max: 9}", 500, &[(60, apply(program))]);
        let outcome = run(&setup, &[steady(30, 100, [2.0; 3]), steady(100, 500, [5.0; 3])].concat());
        assert_eq!(failed(&outcome), (0, 0), "{program}");
        assert!(ready(&outcome, 300) >= 3 && revisions(&outcome).iter().all(|revision| *revision == 1));
        assert_eq!(
            outcome.events.iter().filter(|(_, event)| event.contains("of revision 2 starts")).count(),
            3
        );
        assert!(says(&outcome, "is halted, and revision 1 serves"), "{:?}", outcome.reasons);
    }
}

#[test]
fn an_update_that_fails_after_becoming_ready_is_undone() {
    for program in ["flaky", "liar"] {
        let outcome = run(&setup("replicas: 2", 600, &[(60, apply(program))]), &steady(30, 600, [3.0; 3]));
        assert_eq!(revisions(&outcome), [1, 1], "{program}: {:?}", outcome.events);
        assert!(says(&outcome, "is halted") && outcome.broken.iter().all(|time| *time < at(500)));
    }
}

#[test]
fn without_a_spare_gpu_an_update_makes_room_only_above_min() {
    for (min, expected) in [(2, 2), (4, 1)] {
        let setup = setup(&format!("replicas: {{min: {min}, max: 4}}"), 700, &[(200, apply("v2"))]);
        let outcome = run(&Setup { gpus: [2, 2, 0, 0, 0, 0], ..setup }, &steady(30, 700, [19.0, 0.0, 0.0]));
        let serving: Vec<u32> = revisions(&outcome).into_iter().take(4).collect();
        assert_eq!((outcome.broken.len(), serving), (0, vec![expected; 4]), "{:?}", outcome.events);
        assert!(outcome.rejected.iter().all(|time| *time < at(200)));
        assert!(min == 2 || says(&outcome, "paused: there is no spare GPU"));
    }
}

#[test]
fn a_first_revision_that_crashes_is_tried_ever_more_slowly() {
    let outcome = run(&setup("replicas: 4", 900, &[(0, apply("crash"))]), &[]);
    let starts = outcome.events.iter().filter(|(_, event)| event.contains("starts")).count();
    assert!((10..25).contains(&starts) && says(&outcome, "it exited with code 1"), "{:?}", outcome.events);
}

#[test]
fn a_lost_cluster_fails_only_its_own_requests_and_is_replaced_in_seconds() {
    let outcome = run(&setup("replicas: 3", 200, &[(100, Step::Kill(0))]), &steady(30, 200, [3.0; 3]));
    assert_eq!((outcome.ready[99][0], outcome.rejected.len()), (1, 0));
    assert!(outcome.broken.iter().all(|time| *time == at(100)));
    assert_eq!((ready(&outcome, 101), ready(&outcome, 100 + 15 + 20 + 3)), (2, 3), "{:?}", outcome.events);
}

#[test]
fn a_cut_off_region_goes_on_serving_and_the_surplus_is_drained_afterwards() {
    let script = [(100, Step::Cut(2)), (400, Step::Heal)];
    let outcome = run(&setup("replicas: 6", 500, &script), &steady(30, 500, [5.0; 3]));
    assert_eq!((by_region(&outcome, 399)[2], ready(&outcome, 399), ready(&outcome, 499)), (2, 8, 6));
    assert!(outcome.rejected.is_empty() && outcome.broken.iter().all(|time| *time == at(100)));
}

#[test]
fn a_frozen_replica_is_replaced() {
    let script = [(100, Step::Afflict(0, Some(Fault::Frozen)))];
    let outcome =
        run(&setup("replicas: 2, first_byte_timeout: 31s", 220, &script), &steady(30, 220, [1.0; 3]));
    assert_eq!((ready(&outcome, 110), ready(&outcome, 200), outcome.jobs_left), (1, 2, 2));
}

fn replicas_made(outcome: &Outcome) -> u64 {
    outcome.service.as_ref().unwrap().next_replica - 1
}

#[test]
fn one_hung_replica_of_four_fails_few_requests_and_is_replaced() {
    for (gpus, patience) in [([8; 6], 60), ([8, 0, 0, 0, 0, 0], 3)] {
        let setup = setup("slots: 16, replicas: 4", 900, &[(100, Step::Afflict(0, Some(Fault::Hung)))]);
        let requests = steady(30, 900, [10.0; 3]);
        let outcome = run(&Setup { gpus, patience: Span::secs(patience), ..setup }, &requests);
        let sent = requests.iter().filter(|request| (at(100)..at(400)).contains(&request.at)).count();
        let lost = outcome.broken.iter().filter(|time| **time < at(400)).count();
        assert!(
            lost > 0 && lost * 100 < sent && outcome.rejected.is_empty(),
            "{gpus:?} {patience}: {lost} of {sent}"
        );
        let replaced = outcome.events.iter().filter(|(_, event)| event.contains("has answered none")).count();
        assert_eq!((replaced, ready(&outcome, 899)), (1, 4), "{:?}", outcome.events);
    }
}

#[test]
fn a_replica_that_hangs_or_refuses_for_a_while_comes_back() {
    for fault in [Fault::Hung, Fault::Refusing] {
        let script = [(100, Step::Afflict(0, Some(fault))), (160, Step::Afflict(0, None))];
        let outcome = run(&setup("replicas: 2", 300, &script), &steady(30, 300, [4.0, 0.0, 0.0]));
        assert!((100..160).any(|second| ready(&outcome, second) == 1), "{fault:?}");
        assert_eq!((replicas_made(&outcome), ready(&outcome, 299)), (2, 2), "{fault:?}");
    }
}

#[test]
fn a_blocking_replica_finishes_long_requests() {
    let long = |second| Request { at: at(second), hold: Span::secs(400), ..steady(30, 60, [5.0; 3])[0] };
    let setup = setup("", 1_000, &[(40, Step::Afflict(0, Some(Fault::Blocking)))]);
    let outcome = run(&Setup { patience: Span::secs(500), ..setup }, &[long(50), long(460)]);
    assert_eq!((failed(&outcome), replicas_made(&outcome), ready(&outcome, 300)), ((0, 0), 1, 0));
}

#[test]
fn a_drain_and_a_deletion_break_no_request() {
    let script = [(60, Step::Drain(0, true)), (150, Step::Delete)];
    let outcome = run(&setup("", 300, &script), &steady(30, 149, [1.0; 3]));
    assert_eq!((outcome.ready[59][0], outcome.ready[149][0], ready(&outcome, 149)), (1, 0, 1));
    assert_eq!((failed(&outcome), outcome.service, outcome.jobs_left), ((0, 0), None, 0));
}

#[test]
fn a_slow_starter_outlives_the_request_that_woke_it_and_then_scales_to_zero() {
    let setup = Setup { load: Span::secs(600), ..Setup::new("replicas: {min: 0, max: 3}", 1_100) };
    let requests = [steady(100, 110, [5.0, 0.0, 0.0])[0], steady(720, 730, [5.0, 0.0, 0.0])[0]];
    let outcome = run(&setup, &requests);
    assert_eq!((failed(&outcome), outcome.first_tokens.len()), ((1, 0), 1));
    assert_eq!((outcome.jobs_left, outcome.service.map(|service| service.next_replica)), (0, Some(2)));
}

#[test]
fn replicas_follow_the_demand_to_another_region_and_shrink_without_a_failure() {
    let requests = [
        steady(30, 300, [20.0, 0.0, 0.0]),
        steady(300, 900, [0.0, 0.0, 20.0]),
        steady(900, 1_200, [0.0, 0.0, 2.0]),
    ];
    let setup = setup("queue_timeout: 2m, replicas: {max: 4, shrink_after: 2m}", 1_200, &[]);
    let outcome = run(&setup, &requests.concat());
    assert_eq!(
        [299, 899, 1_199].map(|second| by_region(&outcome, second)),
        [[4, 0, 0], [0, 0, 4], [0, 0, 1]]
    );
    assert_eq!(failed(&outcome), (0, 0));
}

#[test]
fn ten_times_the_capacity_is_turned_away_and_the_slots_stay_busy() {
    let outcome = run(&setup("queue: 10, replicas: 2", 130, &[]), &steady(30, 130, [160.0 / 3.0; 3]));
    // Sixteen slots serve about 312 requests in 100 s.
    assert!(outcome.first_tokens.len() > 280 && outcome.rejected.len() > 2_000 && outcome.broken.is_empty());
}

#[test]
fn pools_lend_and_take_back_and_then_leave_each_other_alone() {
    for priority in [50, 75] {
        // Inference borrows while training is idle, gives that back, lends its own at night, and takes it back.
        let setup = setup("replicas: {max: 12, shrink_after: 1m}", 1_500, &[(200, Step::Train(1))]);
        let setup = Setup { priority, gpus: [4, 4, 4, 0, 0, 0], guaranteed: Some(6), ..setup };
        let busy = |from, to| steady(from, to, [45.0, 0.0, 0.0]);
        let outcome =
            run(&setup, &[busy(30, 500), steady(500, 800, [1.0, 0.0, 0.0]), busy(800, 1_500)].concat());
        let counts = [199, 499, 799, 1_499].map(|second| ready(&outcome, second));
        assert!(counts[0] > 7 && counts[1..] == [6, 1, 6], "{priority}: {counts:?} {:?}", outcome.events);
        let (training, replicas) = (&outcome.training_preempted, &outcome.replicas_preempted);
        assert!(
            !replicas.is_empty() && replicas.iter().all(|time| (at(200)..at(400)).contains(time)),
            "{replicas:?}"
        );
        assert!(
            !training.is_empty() && training.iter().all(|time| (at(800)..at(1_100)).contains(time)),
            "{training:?}"
        );
    }
}

#[test]
fn routing_is_near_the_all_knowing_queue_and_far_from_random_choices() {
    let routing = targets::routing(&steady(0, 900, [10.0; 3]), 1);
    assert!(
        routing.starling >= routing.all_knowing.scale(9, 10)
            && routing.starling <= routing.all_knowing.scale(5, 4)
    );
    assert!(routing.starling <= routing.two_by_gossip.min(routing.two_by_own_counts).scale(1, 2));
}

#[test]
fn the_rivals_give_what_can_be_worked_out_by_hand() {
    let request = |second| Request {
        at: at(second),
        entry: 0,
        prefill: Span::ZERO,
        hold: Span::secs(10),
        conversation: None,
    };
    assert_eq!(
        rivals::one_queue(&[request(0), request(1), request(2)], |s| 1 + s / 5),
        [0, 4, 8].map(Span::secs)
    );
    assert_eq!(rivals::all_knowing(&[request(0); 3], 1), [0, 4, 80].map(Span::millis));
    // One replica for 100 s, and a second one for the 10 s of a pair of requests and the 5 s in which it loads.
    let hours = rivals::clairvoyant(&[request(0), request(50), request(50), request(99)], 1, 5, Span::ZERO);
    assert_eq!(hours.map(|hours| (hours * 3_600.0).round()), Some(115.0));
    assert_eq!(p99((1..=200).map(Span).collect()), Span(198));
}

#[test]
fn both_formats_of_traces_are_read() {
    let azure = "TIMESTAMP,ContextTokens,GeneratedTokens\r\n2024-01-01 23:59:59.5000000,800,4\r\n2024-01-02 00:00:01.0,1,1\r\n";
    let mooncake = "{\"timestamp\": 0, \"input_length\": 800, \"output_length\": 4, \"hash_ids\": [0, 7]}\n\
                    {\"timestamp\": 1500, \"input_length\": 1, \"output_length\": 1}";
    for text in [azure, mooncake] {
        let trace = read_trace(text, &mut Rng::new(1)).unwrap();
        assert_eq!(
            (trace[0].prefill, trace[0].hold, trace[1].at.0),
            (Span::millis(100), Span::millis(200), 1_500_000)
        );
    }
    assert!(read_trace("a,b\n", &mut Rng::new(1)).unwrap_err().contains("line 1"));
}
