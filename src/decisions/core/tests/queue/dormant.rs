//! Tests long queues, in which most jobs are dormant: what they cost, and that they still start in the right order.

use starling_model::record::leases::pause;
use starling_model::spec::after::{After, On};

use super::*;
use crate::STEP_WORK_MAX;

fn three(gpus: u32) -> Mesh {
    Mesh::new(&[("a", gpus), ("b", gpus), ("c", gpus)])
}

/// Jobs that take whole clusters, and are never preempted.
fn occupy(mesh: &mut Mesh, gpus: u32) -> Vec<JobId> {
    let names: Vec<PeerName> = mesh.sites.keys().cloned().collect();
    names.iter().map(|peer| mesh.place(peer.as_str(), job(gpus, 100))).collect()
}

/// Each is a millisecond younger than the one before.
fn submit_many(mesh: &mut Mesh, spec: &JobSpec, count: usize) -> Vec<JobId> {
    let one = |n| {
        mesh.now = mesh.now + Span::millis(1);
        mesh.submit("a", JobSpec { name: format!("j{n}"), ..spec.clone() })
    };
    let jobs = (0..count).map(one).collect();
    // The mesh gossips only at whole half seconds.
    mesh.now = Instant(mesh.now.0.next_multiple_of(100_000));
    jobs
}

fn started(mesh: &Mesh, jobs: &[JobId]) -> usize {
    mesh.gpus.keys().filter(|key| jobs.contains(&key.job)).count()
}

fn awake(mesh: &Mesh) -> usize {
    mesh.sites.values().map(|site| site.core.parts.coordinator.jobs.len()).max().unwrap_or(0)
}

fn queued(mesh: &Mesh, peer: &str) -> (u32, u64) {
    mesh.sites[&name(peer)].told.0.as_ref().map_or((0, 0), |queue| (queue.queued, queue.queued_gpus))
}

fn why(mesh: &mut Mesh, job: JobId) -> WhyReport {
    match mesh.ask("a", ClientRequest::Why { job }) {
        ClientResponse::Why(report) => *report,
        other => panic!("{other:?}"),
    }
}

#[test]
fn ten_times_as_many_waiting_jobs_cause_no_more_claims_and_are_all_counted() {
    let cost = |count| {
        let mut mesh = three(8);
        occupy(&mut mesh, 8);
        submit_many(&mut mesh, &job(2, 50), count);
        mesh.run(Span::secs(60));
        assert_eq!(queued(&mesh, "b"), (count as u32, 2 * count as u64));
        let before = mesh.claims;
        mesh.run(Span::secs(60));
        (mesh.claims - before, awake(&mesh))
    };
    let few = cost(60);
    assert!(few.0 > 0);
    assert_eq!(cost(600), few);
}

#[test]
fn freed_capacity_goes_at_once_to_dormant_jobs_of_a_higher_priority() {
    let mut mesh = three(64);
    let running = occupy(&mut mesh, 64);
    let low = submit_many(&mut mesh, &job(1, 50), 60);
    let high = submit_many(&mut mesh, &job(1, 60), 180);
    mesh.run(Span::secs(20));
    for job in running {
        mesh.finish(job);
    }
    // A pause that ran out would take a second.
    mesh.run(Span::millis(900));
    assert_eq!((started(&mesh, &high), started(&mesh, &low)), (180, 12));
}

#[test]
fn beside_an_older_cluster_the_heads_are_long() {
    let mut mesh = three(32);
    mesh.wire = RANKS_KEYS;
    let running = occupy(&mut mesh, 32);
    let low = submit_many(&mut mesh, &job(1, 50), 30);
    let high = submit_many(&mut mesh, &job(1, 60), 120);
    mesh.run(Span::secs(20));
    for job in running {
        mesh.finish(job);
    }
    mesh.run(Span::secs(2));
    assert_eq!((started(&mesh, &high), started(&mesh, &low)), (96, 0));
    mesh.wire = SPEAKS;
    submit_many(&mut mesh, &job(1, 50), 100);
    mesh.run(Span::secs(30));
    assert!(awake(&mesh) <= 96 + 2 * 3 * 8, "{} are awake after the upgrade", awake(&mesh));
}

#[test]
fn tenants_take_turns_and_each_starts_its_oldest_jobs() {
    let mut mesh = Mesh::new(&[("a", 64)]);
    let running = occupy(&mut mesh, 64);
    let [first, second] = ["x", "y"].map(|tenant| {
        let spec = JobSpec { tenant: tenant.into(), ..job(1, 50) };
        let oldest = submit_many(&mut mesh, &spec, 40);
        mesh.run(Span::secs(3));
        (oldest, submit_many(&mut mesh, &spec, 100))
    });
    mesh.run(Span::secs(3));
    mesh.finish(running[0]);
    mesh.run(Span::secs(1));
    let counts = [first.0, first.1, second.0, second.1].map(|jobs| started(&mesh, &jobs));
    assert_eq!(counts, [32, 0, 32, 0]);
}

#[test]
fn a_short_job_is_backfilled_past_any_number_of_large_ones() {
    let mut mesh = Mesh::new(&[("a", 8)]);
    let limited = |gpus, secs| JobSpec { max_runtime: Some(Span::secs(secs)), ..job(gpus, 50) };
    mesh.place("a", limited(4, 3_600));
    submit_many(&mut mesh, &limited(8, 3_600), 700);
    mesh.run(Span::secs(3));
    let [long, short] = [7_200, 60].map(|secs| mesh.submit("a", limited(4, secs)));
    mesh.run(Span::secs(2));
    assert_eq!((started(&mesh, &[long]), started(&mesh, &[short])), (0, 1));
}

#[test]
fn places_count_the_dormant_jobs_in_front() {
    let mut mesh = Mesh::new(&[("a", 8)]);
    occupy(&mut mesh, 8);
    let jobs = submit_many(&mut mesh, &job(1, 50), 100);
    mesh.run(Span::secs(3));
    let other = mesh.submit("a", job(2, 50));
    mesh.run(Span::secs(25));
    assert_eq!(why(&mut mesh, other).clusters[0].claim, Some(100));
    let report = why(&mut mesh, jobs[50]);
    assert!(report.summary.ends_with("it is behind at least 50 equal jobs"), "{}", report.summary);
    // The head's jobs came within a second, so the cluster may have them in any order.
    let place = report.clusters[0].claim.expect("a place");
    assert!((43..=53).contains(&place), "{place}");
    submit_many(&mut mesh, &job(1, 60), 200);
    mesh.ask("a", ClientRequest::Cancel { job: jobs[20], by: "u".into() });
    mesh.run(Span::secs(25));
    assert_eq!(why(&mut mesh, other).clusters[0].claim, Some(299));
    assert!(why(&mut mesh, jobs[50]).clusters[0].claim > Some(240));
    assert_eq!(queued(&mesh, "a"), (300, 301));
}

#[test]
fn held_and_dependent_jobs_are_dormant_and_wake_when_they_may_start() {
    let mut mesh = three(64);
    let awaited = mesh.place("a", job(1, 50));
    let after = After { birth: mesh.get("a", awaited).birth, on: On::Any };
    let dependent = submit_many(&mut mesh, &JobSpec { after: vec![after], ..job(1, 50) }, 100);
    let held = submit_many(&mut mesh, &JobSpec { hold: true, ..job(1, 50) }, 100);
    mesh.run(Span::secs(15));
    assert!(awake(&mesh) <= 1 + 2 * 3 * 8, "{}", awake(&mesh));
    mesh.ask("a", ClientRequest::Release { job: held[99], by: "u".into() });
    mesh.finish(awaited);
    mesh.run(Span::secs(10));
    assert_eq!((started(&mesh, &dependent), started(&mesh, &held)), (100, 1));
}

#[test]
fn dependent_jobs_do_not_wait_behind_those_of_a_lower_priority_or_another_tenant() {
    for other in [job(1, 60), JobSpec { tenant: "other".into(), ..job(1, 50) }] {
        let mut mesh = Mesh::new(&[("a", 8)]);
        let awaited = occupy(&mut mesh, 8)[0];
        let after = vec![After { birth: mesh.get("a", awaited).birth, on: On::Any }];
        submit_many(&mut mesh, &JobSpec { after: after.clone(), ..job(1, 50) }, 40);
        // By now the older jobs check their dependency only every 10 s, so the younger ones see its end first.
        mesh.run(Span::secs(18));
        let younger = submit_many(&mut mesh, &JobSpec { after, ..other }, 4);
        mesh.finish(awaited);
        mesh.run(Span::secs(5));
        assert_eq!(started(&mesh, &younger), 4);
    }
}

#[test]
fn the_death_of_a_peer_is_worked_off_in_slices_and_its_jobs_keep_their_order() {
    let mut mesh = three(8);
    let mut spec = job(8, 100);
    spec.on_lost_contact.grace = Some(Span::secs(5));
    let running = ["a", "b", "c"].map(|peer| mesh.place(peer, spec.clone()));
    for site in mesh.sites.values_mut() {
        site.core.cfg.jobs_max = 10_000;
    }
    let oldest = submit_many(&mut mesh, &job(1, 50), 8);
    mesh.run(Span::secs(3));
    let count = STEP_WORK_MAX as usize + 100;
    submit_many(&mut mesh, &job(1, 50), count);
    mesh.run(Span::secs(3));
    mesh.dead.insert(name("c"));
    mesh.run(Span::secs(10));
    assert!(mesh.step_work <= STEP_WORK_MAX, "a step did {} units of work", mesh.step_work);
    let states = running.map(|job| mesh.get("a", job).state);
    assert_eq!(states, [JobState::Running, JobState::Running, JobState::Pending]);
    assert_eq!(queued(&mesh, "a").0 as usize, count + 8);
    mesh.finish(running[0]);
    mesh.run(Span::secs(1));
    assert_eq!(started(&mesh, &oldest), 8);
    // It returns with what it knew, and takes its jobs back.
    mesh.dead.clear();
    mesh.run(Span::secs(25));
    assert_eq!(queued(&mesh, "a").0 as usize, count);
    assert!(mesh.step_work <= STEP_WORK_MAX, "a step did {} units of work", mesh.step_work);
}

#[test]
fn the_jobs_of_a_lost_cluster_take_turns_to_ask_and_hide_no_other_job() {
    let mut mesh = three(702);
    let full = ["a", "b"].map(|peer| mesh.place(peer, job(702, 100)));
    let mut jobs = Vec::new();
    for (gpus, count) in [(1, 700), (2, 1)] {
        let mut spec = job(gpus, 50);
        spec.resources.cpus = MilliCpu(10);
        spec.on_lost_contact.grace = Some(Span::secs(5));
        jobs.extend(submit_many(&mut mesh, &spec, count));
    }
    mesh.run(Span::secs(5));
    assert_eq!(mesh.running("c"), 701);
    mesh.dead.insert(name("c"));
    mesh.run(Span::secs(20));
    // Each of two coordinators asks for 256 small jobs, and for a few that came in the same millisecond as the last.
    let (requests, gpus) = queued(&mesh, "a");
    assert!((513..600).contains(&requests), "{requests} jobs ask");
    assert_eq!(gpus, u64::from(requests) + 1, "the larger job asks too");
    mesh.finish(full[0]);
    mesh.run(Span::secs(5));
    assert_eq!(mesh.running("a"), jobs.len());
}

#[test]
fn more_jobs_than_are_written_at_once_are_all_noted_as_paused_and_all_go_on() {
    let mut mesh = three(600);
    for peer in ["a", "b"] {
        mesh.place(peer, job(600, 100));
    }
    let mut spec = job(1, 50);
    spec.on_lost_contact.grace = Some(Span::secs(5));
    pause::set_limit(&mut spec, Span::secs(3_600));
    let jobs = submit_many(&mut mesh, &spec, 600);
    let paused = |mesh: &mut Mesh| jobs.iter().filter(|job| pause::is_paused(&mesh.get("a", **job))).count();
    mesh.run(Span::secs(5));
    mesh.dead.insert(name("c"));
    mesh.run(Span::secs(15));
    assert_eq!(paused(&mut mesh), 600);
    mesh.dead.clear();
    mesh.run(Span::secs(5));
    assert_eq!((paused(&mut mesh), mesh.running("c"), mesh.stops.len()), (0, 600, 0));
}

#[test]
fn jobs_without_a_majority_request_nothing_until_it_returns() {
    let mut mesh = Mesh::new(&["a", "b", "c", "d", "e"].map(|peer| (peer, 64)));
    let running = occupy(&mut mesh, 64);
    let jobs = submit_many(&mut mesh, &job(1, 50), 150);
    mesh.run(Span::secs(3));
    let dead = BTreeSet::from([name("d"), name("e")]);
    let (stranded, healthy): (Vec<JobId>, Vec<JobId>) = jobs.iter().copied().partition(|job| {
        mesh.get("a", *job).homes().iter().filter(|home| dead.contains(&home.peer)).count() == 2
    });
    assert!(!stranded.is_empty());
    mesh.dead = dead;
    mesh.run(Span::secs(20));
    for job in &running[..3] {
        mesh.finish(*job);
    }
    mesh.run(Span::secs(30));
    assert_eq!((started(&mesh, &healthy), started(&mesh, &stranded)), (healthy.len(), 0));
    let before = mesh.claims;
    mesh.run(Span::secs(30));
    assert_eq!((mesh.claims, ["a", "b", "c"].map(|peer| mesh.reserved(peer))), (before, [0; 3]));
    mesh.dead.clear();
    mesh.run(Span::secs(60));
    assert_eq!(started(&mesh, &jobs), jobs.len());
}

/// Jobs of one GPU that all differ. Each needs more than half of a node's memory.
fn submit_sweep(mesh: &mut Mesh, count: usize) -> Vec<JobId> {
    let mut rng = starling_base::Rng::new(1);
    let half = nodes(8)[0].memory.0 / 2;
    let mut one = |_| {
        let mut spec = JobSpec { max_runtime: Some(Span::secs(3_600 + rng.below(3_600))), ..job(1, 50) };
        spec.resources.memory = Bytes(half + 1 + rng.below(half / 2));
        mesh.now = mesh.now + Span::millis(1);
        mesh.submit("a", spec)
    };
    let jobs = (0..count).map(&mut one).collect();
    mesh.now = Instant(mesh.now.0.next_multiple_of(100_000));
    jobs
}

#[test]
fn a_sweep_of_different_jobs_is_mostly_dormant_and_starts_in_order() {
    let mut mesh = Mesh::new(&[("a", 8)]);
    let jobs = submit_sweep(&mut mesh, 600);
    mesh.run(Span::secs(60));
    assert!(awake(&mesh) < 25, "{} are awake", awake(&mesh));
    assert_eq!(queued(&mesh, "a").0, 599);
    assert!(why(&mut mesh, jobs[500]).summary.ends_with("similar jobs"));
    for done in 1..60 {
        assert_eq!((started(&mesh, &jobs[..done]), started(&mesh, &jobs[done..])), (done, 0));
        mesh.finish(jobs[done - 1]);
        mesh.run(Span::secs(2));
    }
}

#[test]
fn a_restart_finds_the_lines_of_most_jobs_without_their_records() {
    let mut mesh = Mesh::new(&[("a", 8)]);
    for site in mesh.sites.values_mut() {
        site.core.cfg.jobs_max = 10_000;
    }
    occupy(&mut mesh, 8);
    let mut jobs = submit_sweep(&mut mesh, 600);
    for spec in [job(2, 50), job(2, 60), JobSpec { hold: true, ..job(2, 50) }] {
        jobs.extend(submit_many(&mut mesh, &spec, 300));
    }
    let now = mesh.time();
    let view = mesh.view();
    let old = &mesh.sites[&name("a")].core;
    let (mut core, _) = Peer::recover_with(old.cfg.clone(), &DiskImage::default(), old.acceptor.clone(), now)
        .expect("its disk");
    let before = starling_base::work::done("record");
    core.step(now, Input::View(view));
    let lines_at_rest = |core: &mut Peer| {
        while core.parts.coordinator.agenda.deadline(now.mono).is_some_and(|at| at <= now.mono) {
            core.step(now, Input::Tick);
        }
        Vec::from_iter(jobs.iter().map(|job| core.parts.coordinator.lines.of(job).expect("a line")))
    };
    let lines = lines_at_rest(&mut core);
    let decoded = starling_base::work::done("record") - before;
    assert!(decoded < jobs.len() as u64 / 3, "{decoded} records were decoded");
    // A full look at each dormant job agrees.
    for (job, line) in jobs.iter().zip(lines) {
        if core.parts.coordinator.lines.behind(job).is_some() {
            core.parts.coordinator.jobs.entry(*job).or_default();
            core.step(now, Input::Flash(Flash::Look { job: *job }));
            assert_eq!(core.parts.coordinator.lines.of(job), Some(line));
        }
    }
    assert!(core.parts.coordinator.lines.dormant() > jobs.len() * 2 / 3);
}

#[test]
fn small_jobs_pass_a_sweep_of_larger_ones_that_do_not_fit() {
    let mut mesh = Mesh::new(&[("a", 8)]);
    submit_sweep(&mut mesh, 100);
    let mut small = JobSpec { max_runtime: Some(Span::secs(60)), ..job(1, 50) };
    small.resources.memory = Bytes(1_000);
    let small = submit_many(&mut mesh, &small, 20);
    mesh.run(Span::secs(5));
    assert_eq!(started(&mesh, &small), 7);
    for job in &small {
        mesh.finish(*job);
    }
    mesh.run(Span::secs(5));
    assert_eq!(started(&mesh, &small), 14);
}

#[test]
fn a_cluster_gets_the_waiting_jobs_as_soon_as_its_drain_ends() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8)]);
    let drain = |mesh: &mut Mesh, draining| {
        mesh.sites.get_mut(&name("b")).unwrap().draining = draining;
        mesh.input(&name("b"), Input::Drain(draining));
    };
    drain(&mut mesh, true);
    mesh.place("a", job(8, 100));
    let mut waiting = submit_many(&mut mesh, &job(1, 50), 4);
    mesh.run(Span::secs(7));
    waiting.extend(submit_many(&mut mesh, &job(1, 50), 4));
    mesh.run(Span::secs(100));
    drain(&mut mesh, false);
    mesh.run(Span::secs(1));
    assert_eq!(started(&mesh, &waiting), 8);
}
