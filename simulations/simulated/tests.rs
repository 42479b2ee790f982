//! The core in a simulated world: what must hold for every seed, and proof that the judge would see it.

mod claims;
mod contact;
mod fixtures;
mod linear_tests;
mod regressions;
mod scenarios;
mod small_logs;
mod trace;
mod upgrades;

use starling_base::{Rng, Span};
use starling_world::Form::*;
use starling_world::{Bug, FAULTS, Faults, Fixed, Form, Mix, Outcomes, RELEASES, RttMatrix, Scenario, World};

/// Planted bugs, and within how many seeds each must be found; `simulate bugs` says which seed is the first.
const PLANTED: [(Bug, u64); 34] = [
    (Bug::NoGuard, 10),
    (Bug::GuardLate, 20),
    (Bug::SuspendWithoutBoottime, 10),
    (Bug::LeaseFromReply, 40),
    (Bug::AnyRenewal, 10),
    (Bug::Drift, 80),
    (Bug::LyingDisk, 10),
    (Bug::AnswersUnsynced, 10),
    (Bug::NewDiskAsOld, 40),
    (Bug::BootForgotten, 10),
    (Bug::ClosedLost, 10),
    (Bug::ForgedAccept, 10),
    (Bug::StaleRead, 30),
    (Bug::NoQuarantine, 60),
    (Bug::ConfirmedAlive, 10),
    (Bug::PinsForgotten, 10),
    (Bug::ConfirmsUnfetched, 40),
    (Bug::GrantsUnfetched, 10),
    (Bug::UnpinsOnSilence, 20),
    (Bug::NeverUnpins, 10),
    (Bug::RemovesAtOnce, 10),
    (Bug::LostKeepRunning, 10),
    (Bug::StartsOver, 10),
    (Bug::TrustsItsDisk, 40),
    (Bug::IgnoresCache, 80),
    (Bug::KeepExpires, 40),
    (Bug::KeepsNames, 10),
    (Bug::EndlessDisk, 10),
    (Bug::OpenGate, 10),
    (Bug::GraceUnrecorded, 20),
    (Bug::ResumesUnchosen, 20),
    (Bug::ResumesOldTerm, 20),
    (Bug::ResumesOnSignal, 20),
    (Bug::AnnouncesTooMuch, 10),
];

fn run(seed: u64, fixed: &Fixed) -> Outcomes {
    World::new(Scenario::draw(seed, fixed)).run()
}

/// Idempotency keys and these features, and no others.
fn with<const N: usize>(forms: [Form; N]) -> Fixed {
    Fixed::only(forms.into_iter().chain([Keys]))
}

/// One feature, and each of some others in turn.
fn in_turn(seed: u64, form: Form, others: &[Form]) -> Fixed {
    with([form, others[seed as usize % others.len()]])
}

/// The mix that a seed drew before there were busy sites and extended grace periods, which would change its run.
fn first_mix(seed: u64, forced: impl IntoIterator<Item = Form>) -> Fixed {
    with_first_releases(Mix::draw_up_to(seed, Services).forms().chain(forced))
}

/// These features, as they were when seeds drew from only two releases. A seed that once failed needs that to keep its run.
fn with_first_releases(forms: impl IntoIterator<Item = Form>) -> Fixed {
    Fixed { releases: Some(&RELEASES[..2]), ..Fixed::only(forms) }
}

/// The run of a seed when `newest` was the newest feature.
fn run_up_to(seed: u64, newest: Form) -> Outcomes {
    run(seed, &with_first_releases(Mix::draw_up_to(seed, newest).forms()))
}

/// The run of a seed before there were gangs.
fn run_without_gangs(seed: u64) -> Outcomes {
    run_up_to(seed, Grace)
}

fn holds(outcome: &Outcomes) {
    assert_eq!(outcome.violations, Vec::<String>::new(), "seed {}", outcome.seed);
    assert_eq!(outcome.undecided, 0, "seed {}: a history too long to decide", outcome.seed);
    let ended = outcome.succeeded + outcome.cancelled;
    assert_eq!(ended, outcome.submitted, "seed {}: {outcome:?}", outcome.seed);
    assert!(outcome.settled.is_some_and(|s| s <= outcome.settle_bound), "{outcome:?}");
}

#[test]
fn seeds_hold_under_every_fault() {
    let mut kinds = std::collections::BTreeSet::new();
    let (mut faults, mut moved, mut cancelled, mut ops) = (0, 0, 0, 0);
    for seed in 1..=60 {
        let outcome = run(seed, &with([]));
        holds(&outcome);
        kinds.extend(outcome.faults.keys().copied());
        faults += outcome.faults.values().sum::<u64>();
        (moved, cancelled) = (moved + outcome.moved, cancelled + outcome.cancelled);
        ops += outcome.linear_ops;
    }
    // What was tried: every kind of fault, jobs that moved, cancels, and enough operations to compare.
    let all = "churn confirm-lost crash crash-at-write cut-one-way cut-pair cut-ring cut-sides drain flap full-disk lost-disk \
               quarantine roll-back slow-disk stall suspend torn-write";
    for kind in all.split(' ') {
        assert!(kinds.contains(kind), "{kind} never came: {kinds:?}");
    }
    assert!(faults > 300 && moved > 30 && cancelled > 5 && ops > 2_000, "{faults} {moved} {cancelled} {ops}");
}

#[test]
fn start_times_and_chains_of_arrays_hold_under_every_fault() {
    let mut chained = 0;
    for seed in 1..=12 {
        let outcome =
            run(seed, &in_turn(seed, Later, &[Dependencies, Groups, Busy, Members, Upgrade, Files]));
        holds(&outcome);
        chained += usize::from(outcome.used.has(Later));
    }
    assert!(chained >= 3, "{chained}");
}

#[test]
fn jobs_that_keep_queuing_hold_under_every_fault() {
    let mut continued = 0;
    for seed in 1..=6 {
        let outcome = run(seed, &with([Queuing, Busy, Limited]));
        holds(&outcome);
        continued += usize::from(outcome.used.has(Queuing));
    }
    assert!(continued >= 3, "{continued}");
}

#[test]
fn turns_and_caps_hold_under_every_fault() {
    let mut met = 0;
    for (seed, other) in (1..).zip([Limited, Busy, Groups, Shares, Arrays, Services]) {
        let outcome = run(seed, &with([Turns, Caps, other]));
        holds(&outcome);
        met += usize::from(outcome.used.has(Turns) && outcome.used.has(Caps));
    }
    assert!(met >= 3, "{met}");
}

/// A limited tenant: what runs of it anywhere, as the machines saw it, never passes the limit.
#[test]
fn a_tenants_limit_holds_under_every_fault() {
    let (mut moved, mut faults) = (0, 0);
    for seed in 200..=240 {
        let outcome = run(seed, &with([Limited]));
        holds(&outcome);
        (moved, faults) = (moved + outcome.moved, faults + outcome.faults.values().sum::<u64>());
    }
    assert!(moved > 10 && faults > 200, "{moved} {faults}");
}

/// Jobs with groups: all of one epoch or none, in any weather, and all of them end.
#[test]
fn groups_hold_under_every_fault() {
    let (mut grouped, mut spread, mut moved, mut faults, mut preempted) = (0, 0, 0, 0, 0);
    for seed in 400..=440 {
        let outcome = run(seed, &with([Groups]));
        holds(&outcome);
        preempted += outcome.preempted_for_groups;
        (grouped, spread) = (grouped + outcome.grouped, spread + outcome.spread);
        (moved, faults) = (moved + outcome.moved, faults + outcome.faults.values().sum::<u64>());
    }
    assert!(
        grouped > 100 && spread > 40 && moved > 30 && faults > 200,
        "{grouped} {spread} {moved} {faults}"
    );
    assert!(preempted > 0, "{preempted}");
}

/// Two clusters are too few for these jobs, so the urgent ones preempt. Without faults, the judge requires them to start.
#[test]
fn groups_preempt_with_and_without_faults() {
    let (mut stormy, mut calm) = (0, 0);
    for seed in 400..=411 {
        let fixed = Fixed { peers: Some(2), jobs: Some(16), ..with([Groups]) };
        let drawn = Scenario::draw(seed, &fixed);
        for (faults, preempted) in [(drawn.faults, &mut stormy), (Faults::NONE, &mut calm)] {
            let outcome = World::new(Scenario { faults, ..drawn.clone() }).run();
            holds(&outcome);
            *preempted += outcome.preempted_for_groups;
        }
    }
    assert!(stormy > 2 && calm > 2, "{stormy} {calm}");
}

/// Files: confirmed copies exist, lost ones are replaced, and nothing is kept that no record lists.
#[test]
fn files_hold_under_every_fault() {
    let (mut made, mut deleted) = (0, 0);
    for seed in 800..=830 {
        let outcome = run(seed, &in_turn(seed, Files, &[Groups, Keys, Keys]));
        holds(&outcome);
        (made, deleted) = (made + outcome.copies_made, deleted + outcome.copies_deleted);
    }
    assert!(made > 400 && deleted > 40, "{made} {deleted}");
}

/// Checkpoints: no attempt starts from less than what was durable, and a corrupt one gives way to the one before it.
#[test]
fn checkpoints_hold_under_every_fault() {
    let (mut resumed, mut fell_back) = (0, 0);
    for seed in 900..=930 {
        let outcome = run(seed, &in_turn(seed, Checkpoints, &[Groups, Keys, Keys]));
        holds(&outcome);
        (resumed, fell_back) = (resumed + outcome.resumed, fell_back + outcome.fell_back);
    }
    assert!(resumed > 30 && fell_back > 0, "{resumed} {fell_back}");
}

/// Datasets: no capacity is offered before the data is there, and every job still ends.
#[test]
fn datasets_hold_under_every_fault() {
    let mut fetched = 0;
    for seed in 900..=919 {
        let outcome = run(seed, &in_turn(seed, Datasets, &[Groups, Reserved, Limited, Keys]));
        holds(&outcome);
        fetched += outcome.datasets_fetched;
    }
    assert!(fetched > 25, "{fetched}");
}

/// Reservations: no cluster promises more than it has, nobody else runs on what is reserved past his notice, and in the end
/// records and clusters agree.
#[test]
fn reservations_hold_under_every_fault() {
    let (mut kept, mut inside, mut faults) = (0, 0, 0);
    for seed in 600..=625 {
        let outcome = run(seed, &with([Reserved]));
        holds(&outcome);
        (kept, inside) = (kept + outcome.reserved, inside + outcome.inside);
        faults += outcome.faults.values().sum::<u64>();
    }
    assert!(kept > 40 && inside > 20 && faults > 200, "{kept} {inside} {faults}");
}

/// Objects: one per name, no acknowledged write lost, no listed tree deleted and no pin leaked, also while members change.
#[test]
fn objects_hold_under_every_fault() {
    let (mut writes, mut conflicts, mut deleted) = (0, 0, 0);
    for seed in 1..=16 {
        let outcome = run(
            seed,
            &Fixed { jobs: Some(2), ..in_turn(seed, Objects, &[Keys, Members, Recover, Keys, Upgrade]) },
        );
        holds(&outcome);
        (writes, conflicts) = (writes + outcome.object_writes, conflicts + outcome.object_conflicts);
        deleted += outcome.copies_deleted;
    }
    assert!(writes > 300 && conflicts > 100 && deleted > 30, "{writes} {conflicts} {deleted}");
}

#[test]
fn names_are_reclaimed_and_used_again_under_every_fault() {
    let mut reused = 0;
    for seed in 1..=16 {
        let fixed = Fixed { jobs: Some(1), ..in_turn(seed, Objects, &[Keys, Members, Upgrade, Recover]) };
        let outcome =
            World::new(Scenario { retain: Some(Span::secs(2)), ..Scenario::draw(seed, &fixed) }).run();
        holds(&outcome);
        reused += outcome.names_reused;
    }
    assert!(reused > 30, "{reused}");
}

#[test]
fn the_judge_sees_lost_writes_deleted_trees_and_leaked_pins_of_objects() {
    for (bug, check) in [(Bug::LyingDisk, "O2"), (Bug::PinsForgotten, "O3"), (Bug::NeverUnpins, "O4")] {
        let fixed = Fixed { bug: Some(bug), jobs: Some(1), ..with([Objects]) };
        let found = |seed| run(seed, &fixed).violations.iter().any(|v| v.starts_with(check));
        assert!((1..=60).any(found), "{bug:?}");
    }
}

/// Busy sites: jobs start through queued allocations, each runs once, and no allocation is left.
#[test]
fn queued_allocations_hold_under_every_fault() {
    let outcomes: Vec<_> =
        (1..=20).map(|seed| run(seed, &in_turn(seed, Busy, &[Keys, Limited, Checkpoints, Groups]))).collect();
    outcomes.iter().for_each(holds);
    // An allocation was offered although its dataset was gone.
    holds(&run_without_gangs(4_200_000_999));
    assert!(outcomes.iter().filter(|outcome| outcome.used.has(Busy)).count() > 10);
}

/// Jobs that only one site may run start without an admission, run once, and are recorded afterwards.
#[test]
fn cleared_allocations_hold_under_every_fault() {
    let others = [Dependencies, Members, Arrays, Upgrade, Later];
    let mut unadmitted = 0;
    for seed in 1..=8 {
        let outcome = run(seed, &with([Busy, Grace, Pause, others[seed as usize % others.len()]]));
        holds(&outcome);
        unadmitted += outcome.unadmitted;
    }
    assert!(unadmitted > 0);
}

/// Pools: every job runs once although machines come and go, and no machine is left.
#[test]
fn machines_on_demand_hold_under_every_fault() {
    let others = [Keys, Limited, Checkpoints, Groups, Datasets, Arrays];
    let outcomes: Vec<_> = (1..=18).map(|seed| run(seed, &in_turn(seed, Rented, &others))).collect();
    outcomes.iter().for_each(holds);
    assert!(outcomes.iter().filter(|outcome| outcome.used.has(Rented)).count() > 9);
}

/// Five homes: from the beginning, and raised from three while things go wrong.
#[test]
fn five_homes_hold_under_every_fault() {
    let mut five = [0, 0];
    for seed in 800..820 {
        let outcome = run(seed, &with([Five]));
        holds(&outcome);
        five[seed as usize % 2] += outcome.at_five_homes;
    }
    assert!(five[0] > 50 && five[1] > 20, "{five:?}");
}

/// Runs 48 seeds of a form, some of them with a quota, groups or files, and counts the faults of the given kinds.
fn count_faults<const N: usize>(form: Form, kinds: [&str; N]) -> [u64; N] {
    let mut counts = [0; N];
    for seed in 1..=48 {
        let outcome = run(seed, &in_turn(seed, form, &[Keys, Limited, Groups, Files]));
        holds(&outcome);
        for (count, kind) in counts.iter_mut().zip(kinds) {
            *count += outcome.faults.get(kind).copied().unwrap_or(0);
        }
    }
    counts
}

#[test]
fn a_mesh_shrinks_without_losing_a_job() {
    let [joins, live, dead] = count_faults(Members, ["join", "remove-live", "remove-dead"]);
    assert!(joins == 48 && live > 48 && dead > 2, "{joins} {live} {dead}");
}

#[test]
fn a_mesh_recovers_from_the_loss_of_a_majority() {
    let [lost, released] = count_faults(Recover, ["remove-lost", "release-recovered"]);
    assert!(lost >= 96 && released > 20, "{lost} {released}");
}

#[test]
fn the_judge_sees_a_recovered_job_overlap_its_lost_attempt() {
    let fixed = Fixed { bug: Some(Bug::LostKeepRunning), ..with([]) };
    assert!((1..=10).any(|seed| run(seed, &fixed).violations.iter().any(|v| v.starts_with("I3"))));
}

/// The same runs, judged as if a cluster had fewer GPUs than it has.
#[test]
fn the_judge_sees_what_is_promised_and_used_beyond_what_there_is() {
    let seen = |what: &str| {
        (600..=612).any(|seed| {
            let drawn = Scenario::draw(seed, &with([Reserved]));
            let outcome = World::new(Scenario { judged_less: 4, ..drawn }).run();
            outcome.violations.iter().any(|v| v.starts_with(what))
        })
    };
    assert!(seen("R1") && seen("R2"), "half of each cluster was not there, and nobody saw it");
}

#[test]
fn the_judge_sees_a_limit_that_is_passed() {
    let told_wrong = |seed| {
        let drawn = Scenario::draw(seed, &Fixed { peers: Some(5), ..with([Limited]) });
        World::new(Scenario { limit: Some(8), limit_told_wrong: 4, jobs: 15, ..drawn }).run()
    };
    let seen = (1..=5).any(|seed| told_wrong(seed).violations.iter().any(|v| v.starts_with("I5")));
    assert!(seen, "12 GPUs of 8 ran and nobody saw it");
}

/// Seeds that failed once, and of what.
#[test]
fn seeds_that_failed_hold() {
    // 442: a record that one home had forgotten, another lost with its disk, and the third moved for ever.
    holds(&run(442, &with([])));
    // Two dead members were removed in turn, and had the only two copies of a record.
    let members = Fixed::only([Members]);
    holds(&run(36, &members));
    // A search for a job counted a removed member's answer in place of a silent member's.
    holds(&run(1, &Fixed::only([Members, Groups, Files, Limited])));
    // Of a pair of replicas, one had a tombstone and the other an old copy.
    holds(&run(1703, &members));
    // A tombstone left the mesh with its only replica, while others kept the job's files or waited for it.
    holds(&run(50, &Fixed::only([Members, Files])));
    holds(&run(66, &Fixed::only([Members, Checkpoints])));
    // A job waited for one that was lost with all of its replicas.
    holds(&run(332, &with([Objects, Dependencies, Recover])));
    let with_short_queue = |seed| {
        let fixed = first_mix(seed, []);
        Fixed { jobs: Some(Scenario::draw(seed, &fixed).jobs / 4), ..fixed }
    };
    // An array waited for outputs that were lost with their cluster.
    holds(&run(62, &with_short_queue(62)));
    // A name was decided only after the recovery, for replicas that were lost.
    holds(&run(171, &with_short_queue(171)));
}

#[test]
fn mixed_seeds_that_failed_hold() {
    for (seed, forced) in [
        // A reservation kept its part at a removed member.
        (1_009, None),
        // A recovered job with groups could not be cancelled before its code was durable.
        (1_175, None),
        // A job waited for outputs that were left on a lost disk.
        (3_781, None),
        // A leaving cluster kept changing its quota share, and its removal never ended.
        (6_240, None),
        // A recovered job lacked a checkpoint that had survived.
        (10_101, Some(Recover)),
        // A dropped copy was deleted although it had become the last one.
        (10_106, Some(Recover)),
        // Groups began under a lease that had lost its majority.
        (11_360, Some(Recover)),
        // One replica's stale copy held up a removal.
        (12_070, Some(Members)),
        // A service could not be deleted, because the job of a replica had expired unseen.
        (11_489, Some(Members)),
        (20_202, Some(Services)),
        // The GPU of a draining replica was reserved.
        (20_541, Some(Services)),
        // A recovered service took the job of an old replica for one of its new revision.
        (2_515_202_507, None),
        // A job was being placed at a member just as its removal finished.
        (3_200_000_734, None),
        // A holder that read a record while it was isolated never dropped a surplus copy.
        (4_100_002_806, None),
        // A replica whose record had no surviving copy could not be cancelled.
        (4_100_009_032, None),
    ] {
        holds(&run(seed, &first_mix(seed, forced)));
    }
}

#[test]
fn holders_bring_a_stale_recovered_record_up_to_date() {
    // The record listed a copy of which its holder had not heard, and one that it had deleted.
    for seed in [10_142, 10_205] {
        holds(&run(seed, &first_mix(seed, [Files, Checkpoints, Recover])));
    }
}

#[test]
fn small_meshes_hold() {
    for peers in [1, 2] {
        for seed in 100..110 {
            holds(&run(seed, &Fixed { peers: Some(peers), ..with([]) }));
        }
    }
}

#[test]
fn fifty_peers_hold() {
    let fixed = Fixed { peers: Some(50), jobs: Some(40), ..with([]) };
    // Who is not answered until the healing gives up, and a single draw may have many of them.
    let mut submitted = Vec::new();
    for seed in [8, 9, 13] {
        let scenario = Scenario { chaos_for: Span::secs(25), ..Scenario::draw(seed, &fixed) };
        let outcome = World::new(scenario).run();
        holds(&outcome);
        submitted.push(outcome.submitted);
    }
    assert!(submitted.iter().all(|n| *n >= 20), "{submitted:?}");
    assert!(submitted.iter().sum::<usize>() >= 3 * 30, "{submitted:?}");
}

#[test]
fn one_seed_is_one_trace() {
    for seed in [11, 12, 13] {
        let (a, b) = (run(seed, &Fixed::default()), run(seed, &Fixed::default()));
        assert_eq!((a.trace_hash, a.messages, a.executions), (b.trace_hash, b.messages, b.executions));
        assert_ne!(a.trace_hash, run(seed + 100, &Fixed::default()).trace_hash);
    }
}

#[test]
fn faults_can_be_left_out_one_by_one() {
    let (mut rng, mut more) = (Rng::new(5), Rng::new(6));
    for name in FAULTS {
        let mut faults = (0..).map(|_| Faults::draw(&mut rng, &mut more)).find(|f| {
            let mut without = *f;
            assert!(without.without(name));
            without != *f
        });
        let drawn = faults.as_mut().expect("every fault is drawn at some time");
        assert!(drawn.without(name));
    }
    let mut all = Faults::draw(&mut rng, &mut more);
    assert!(FAULTS.iter().all(|name| all.without(name)));
    assert_eq!(all, Faults::NONE);
    assert!(!all.without("nonsense"));
}

#[test]
fn a_quiet_world_is_quick() {
    let fixed = Fixed { peers: Some(5), ..with([]) };
    let quiet = Scenario { faults: Faults::NONE, drift_milli: 0, ..Scenario::draw(3, &fixed) };
    let outcome = World::new(quiet).run();
    holds(&outcome);
    // Operators move jobs; nothing else runs one twice.
    assert_eq!(outcome.lost, 0, "{outcome:?}");
    assert!(outcome.moved <= 1 && outcome.executions <= outcome.submitted + outcome.moved, "{outcome:?}");
    assert!(outcome.faults.is_empty());
}

#[test]
fn round_trips_are_read_from_a_table() {
    let matrix = RttMatrix::read("region,a,b\na,0,20.5\nb,,0\n").expect("a table");
    assert_eq!(
        (matrix.regions(), matrix.one_way(0, 1), matrix.one_way(1, 0)),
        (2, Span(10_250), Span(10_250))
    );
    for wrong in
        ["", "region,a\n", "region,a,b\na,0,1\n", "region,a,b\na,0,x\nb,1,0\n", "region,a,b\na,0,\nb,,0\n"]
    {
        assert!(RttMatrix::read(wrong).is_err(), "{wrong:?}");
    }
    let made = RttMatrix::generated(&mut Rng::new(1), 6);
    assert!(made.worst() > Span::millis(20) && made.worst() < Span::millis(500), "{:?}", made.worst());
}

#[test]
fn planted_bugs_are_found() {
    for (bug, within) in PLANTED {
        let fixed = Fixed { bug: Some(bug), ..with([]) };
        let found = (1..=within).find(|&seed| !run(seed, &fixed).violations.is_empty());
        assert!(found.is_some(), "{} was not found within {within} seeds", bug.name());
    }
    assert_eq!(PLANTED.map(|(bug, _)| bug), Bug::ALL);
}

#[test]
fn extended_grace_periods_hold_under_every_fault() {
    let outcomes: Vec<_> =
        (1..=8).map(|seed| run(seed, &in_turn(seed, Grace, &[Limited, Groups, Upgrade, Arrays]))).collect();
    outcomes.iter().for_each(holds);
    assert!(outcomes.iter().filter(|outcome| outcome.used.has(Grace)).count() >= 4);
}

#[test]
fn contact_costs_the_same_with_any_number_of_jobs() {
    let (few, many) = (contact::cost(12, 12, 60, 40), contact::cost(12, 600, 60, 40));
    let (few, many) = (few.expect("they run"), many.expect("they run"));
    assert!(few.contact.messages > 0.1 && few.contact.syncs > 0.1, "{few:?}");
    let near = |a: f64, b: f64| (0.9..1.1).contains(&(a / b));
    for (a, b) in [
        (many.contact.messages, few.contact.messages),
        (many.contact.bytes, few.contact.bytes),
        (many.contact.syncs, few.contact.syncs),
    ] {
        assert!(near(a, b), "{few:?} {many:?}");
    }
}
