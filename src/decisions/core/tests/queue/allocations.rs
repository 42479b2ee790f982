//! Tests how jobs wait in the queues of clusters that other users keep full.

mod clearances;
mod dependents;
mod keep_queuing;

use starling_model::config::NativeQueueConfig;
use starling_model::files::staging::{Part, PartKind, Staging};
use starling_model::quotas::tenant::LimitsPatch;
use starling_model::record::extension::Amendment;
use starling_model::spec::reserved;
use starling_protocol::allocation::NativeQueue;
use starling_protocol::data::DataEvent;
use starling_scheduler::books::Held;

use super::*;

impl Mesh {
    /// Gives a cluster a queue of its own, and other users so many of its eight GPUs.
    pub(super) fn share(&mut self, peer: &str, gpus: u32, limits: NativeQueueConfig) {
        let queue = NativeQueue { limits, pending_max: Span::secs(20) };
        self.input(&name(peer), Input::Data(DataEvent::NativeQueue(queue)));
        let others = vec![Held { node: 0, gpus, cpus: MilliCpu(0), memory: Bytes(0), shares: (0, 0) }];
        let state = ClusterState { nodes: nodes(8), others, ..ClusterState::default() };
        self.input(&name(peer), Input::Backend(BackendEvent::Cluster(Box::new(state))));
    }

    pub(super) fn busy(peers: &[&str]) -> Self {
        let mut mesh = Mesh::new(&peers.iter().map(|peer| (*peer, 8)).collect::<Vec<_>>());
        for peer in peers {
            mesh.share(peer, 8, NativeQueueConfig::default());
        }
        mesh.run(Span::secs(2));
        mesh
    }

    fn queued(&self) -> Vec<usize> {
        self.sites.values().map(|site| site.queued.len()).collect()
    }

    fn explain(&mut self, job: JobId) -> String {
        let coordinator = self.get("a", job).homes()[0].peer.clone();
        format!("{:?}", self.ask(coordinator.as_str(), ClientRequest::Why { job }))
    }

    /// Runs while these clusters refuse everything, and returns the number of refusals.
    fn refuse(&mut self, peers: &[&str], seconds: usize) -> usize {
        let mut refusals = 0;
        for peer in peers.iter().cycle().take(seconds) {
            let site = self.sites.get_mut(&name(peer)).expect("a site");
            site.stalls = true;
            for key in std::mem::take(&mut site.queued) {
                let outcome = Outcome::NotStarted("Invalid account".into());
                let at = self.time().wall;
                self.input(
                    &name(peer),
                    Input::Backend(BackendEvent::Ended { key, outcome, started_at: None, at }),
                );
                self.input(&name(peer), Input::Data(DataEvent::AllocationErased(key)));
                refusals += 1;
            }
            self.run(Span::secs(1));
        }
        refusals
    }

    /// The cluster `a` is idle and has a queue, and other users fill `b`.
    fn idle_and_full() -> Self {
        let mut mesh = Mesh::new(&[("a", 8), ("b", 8)]);
        mesh.share("a", 0, NativeQueueConfig::default());
        mesh.share("b", 8, NativeQueueConfig::default());
        mesh.run(Span::secs(2));
        mesh
    }

    fn leave_pending(&mut self, peer: &str) {
        for key in self.sites[&name(peer)].queued.clone() {
            let at = self.time().wall;
            let parts = vec![Part { from: Some(at), ..Part::needed(PartKind::Room, "here") }];
            self.input(
                &name(peer),
                Input::Backend(BackendEvent::Staging { key, staging: Box::new(Staging { parts, at }) }),
            );
        }
    }

    /// The cluster's scheduler gives nodes to all of its allocations.
    pub(super) fn start_allocations(&mut self, peer: &str) {
        for key in self.sites[&name(peer)].queued.clone() {
            let staging = Box::new(Staging {
                parts: vec![Part::needed(PartKind::Room, "here").there(None)],
                at: WallTime(0),
            });
            self.input(&name(peer), Input::Backend(BackendEvent::Staging { key, staging }));
        }
    }
}

fn only_at(cluster: &str, gpus: u32) -> JobSpec {
    let mut spec = job(gpus, 50);
    spec.placement.clusters = vec![name(cluster)];
    spec
}

#[test]
fn a_job_waits_in_three_queues_and_then_in_all_and_runs_once_although_all_start_it() {
    let peers = ["a", "b", "c", "d", "e"];
    let mut mesh = Mesh::busy(&peers);
    let job = mesh.submit("a", job(2, 50));
    mesh.run(Span::secs(90));
    assert_eq!((mesh.queued().iter().sum::<usize>(), mesh.stops.len()), (3, 0));
    mesh.run(Span::secs(90));
    assert_eq!(mesh.queued(), [1; 5]);
    for peer in &peers {
        mesh.start_allocations(peer);
    }
    mesh.run(Span::secs(2));
    assert_eq!((mesh.queued(), peers.map(|peer| mesh.running(peer)).iter().sum()), (vec![0; 5], 1_usize));
    assert_eq!(mesh.get("a", job).attempts.len(), 1);
}

#[test]
fn a_peer_that_has_just_started_calls_only_those_gpus_free_that_were() {
    let mut mesh = Mesh::new(&[("a", 8)]);
    let free = |mesh: &mut Mesh| {
        mesh.input(&name("a"), Input::Backend(BackendEvent::GpusWithheld(Vec::new())));
        mesh.run(Span::secs(2));
        mesh.sites[&name("a")].told.0.as_ref().expect("a report").gpus_free.values().sum::<u32>()
    };
    let others = vec![Held { node: 0, gpus: 6, cpus: MilliCpu(0), memory: Bytes(0), shares: (0, 0) }];
    for (state, wanted) in [
        (ClusterState::default(), 0),
        (ClusterState { nodes: nodes(8), others, ..ClusterState::default() }, 2),
    ] {
        mesh.input(&name("a"), Input::Data(DataEvent::UsageAtStart(Box::new(state))));
        assert_eq!(free(&mut mesh), wanted);
    }
    mesh.share("a", 1, NativeQueueConfig::default());
    assert_eq!(free(&mut mesh), 7);
}

#[test]
fn a_lone_tenant_queues_all_its_jobs_and_several_get_slots_for_each_kind() {
    let mut mesh = Mesh::busy(&["a"]);
    for _ in 0..100 {
        let _ = mesh.submit("a", job(1, 50));
    }
    mesh.run(Span::secs(3));
    assert_eq!(mesh.queued(), [100]);
    let other = |gpus| JobSpec { tenant: "other".into(), ..job(gpus, 50) };
    let jobs = [(); 20].map(|()| mesh.submit("a", other(1)));
    mesh.submit("a", other(2));
    mesh.run(Span::secs(10));
    assert_eq!(mesh.queued(), [117]);
    let limited = jobs.iter().filter(|job| mesh.explain(**job).contains("16 jobs like it wait there"));
    assert_eq!(limited.count(), 4);
    let mut off = NativeQueueConfig::default();
    off.allocations = 0;
    mesh.share("a", 8, off);
    mesh.run(Span::secs(2));
    assert_eq!(mesh.queued(), [0]);
}

#[test]
fn a_moved_job_keeps_its_place_at_a_full_target() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8), ("c", 8)]);
    mesh.share("b", 8, NativeQueueConfig::default());
    mesh.run(Span::secs(2));
    let job = mesh.submit("a", job(2, 50));
    mesh.run(Span::secs(2));
    mesh.ask("a", ClientRequest::Move { job, to: name("b"), by: "ada".into() });
    mesh.run(Span::secs(120));
    assert_eq!((mesh.queued(), mesh.stops.len()), (vec![0, 1, 0], 0), "it runs on");
    // Any other started allocation would be withdrawn in this time.
    mesh.exit = Span::secs(50);
    mesh.start_allocations("b");
    mesh.run(Span::secs(53));
    assert_eq!(["a", "b", "c"].map(|peer| mesh.running(peer)), [0, 1, 0]);
}

#[test]
fn a_pending_allocation_leaves_the_quota_to_one_that_has_started() {
    let mut mesh = Mesh::busy(&["a", "b", "c"]);
    let patch = LimitsPatch { gpus: Some(Some(2)), grace: Some(None), ..LimitsPatch::default() };
    mesh.ask("a", ClientRequest::TenantSet { tenant: spec().tenant, patch: Some(Box::new(patch)) });
    mesh.run(Span::secs(2));
    for spec in [only_at("b", 2), only_at("a", 1), only_at("a", 1), only_at("a", 1)] {
        mesh.submit("a", spec);
    }
    mesh.run(Span::secs(5));
    assert_eq!(mesh.queued(), [2, 1, 0], "no more than the quota at each cluster");
    // These free GPUs are promised to somebody else.
    mesh.share("b", 6, NativeQueueConfig::default());
    mesh.run(Span::secs(2));
    mesh.start_allocations("a");
    mesh.run(Span::secs(3));
    mesh.start_allocations("b");
    mesh.run(Span::secs(3));
    assert_eq!(["a", "b"].map(|peer| mesh.running(peer)), [2, 0]);
}

#[test]
fn a_pending_attempt_gives_up_its_place_only_for_room_elsewhere() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8), ("c", 0)]);
    mesh.share("a", 0, NativeQueueConfig::default());
    mesh.sites.get_mut(&name("a")).expect("a site").stalls = true;
    let other = mesh.submit("a", only_at("b", 8));
    mesh.run(Span::secs(2));
    let key = AttemptKey { job: mesh.submit("a", job(8, 50)), epoch: starling_base::Epoch(1) };
    mesh.run(Span::secs(2));
    mesh.start_allocations("a");
    mesh.run(Span::secs(2));
    mesh.leave_pending("a");
    mesh.run(Span::secs(60));
    assert_eq!((mesh.queued(), mesh.stops.len()), (vec![1, 0, 0], 0));
    mesh.finish(other);
    mesh.run(Span::secs(40));
    assert_eq!(mesh.get("a", key.job).placement.map(|placement| placement.cluster), Some(name("b")));
}

#[test]
fn what_an_ended_attempt_still_holds_does_not_make_a_cluster_busy() {
    for (held_for, queued) in [(5, 0), (35, 1)] {
        let mut mesh = Mesh::new(&[("a", 8)]);
        let [first, _] = [(); 2].map(|()| mesh.submit("a", job(8, 50)));
        mesh.run(Span::secs(2));
        mesh.share("a", 8, NativeQueueConfig::default());
        mesh.finish(first);
        mesh.run(Span::secs(held_for));
        mesh.share("a", 0, NativeQueueConfig::default());
        mesh.run(Span::secs(2));
        assert_eq!((mesh.queued(), mesh.running("a")), (vec![queued], 1 - queued), "after {held_for} s");
    }
}

#[test]
fn a_withdrawn_allocation_keeps_its_slot_until_it_has_ended() {
    let mut mesh = Mesh::busy(&["a"]);
    let mut limits = NativeQueueConfig::default();
    limits.allocations = 2;
    mesh.share("a", 8, limits);
    for _ in 0..3 {
        mesh.submit("a", job(1, 50));
    }
    mesh.run(Span::secs(10));
    // The site answers no stop of an allocation that is not in this set.
    let key = mesh.sites.get_mut(&name("a")).and_then(|site| site.queued.pop_first()).expect("an allocation");
    mesh.ask("a", ClientRequest::Cancel { job: key.job, by: "ada".into() });
    mesh.run(Span::secs(10));
    assert_eq!((mesh.queued(), mesh.stops.contains(&key)), (vec![1], true));
    let outcome = Outcome::Stopped("superseded".into());
    let at = mesh.time().wall;
    mesh.input(&name("a"), Input::Backend(BackendEvent::Ended { key, outcome, started_at: None, at }));
    mesh.run(Span::secs(10));
    assert_eq!(mesh.queued(), [2]);
}

#[test]
fn an_idle_cluster_that_refuses_a_job_costs_it_no_place() {
    let mut mesh = Mesh::idle_and_full();
    let job = mesh.submit("a", job(2, 50));
    mesh.refuse(&["a"], 4);
    assert_eq!(mesh.queued(), [0, 1]);
    assert_eq!((mesh.refuse(&["a"], 600), mesh.stops.len()), (2, 0));
    let why = mesh.explain(job);
    assert!(why.contains("Invalid account") && why.contains("one cluster could run it, b"), "{why}");
    mesh.start_allocations("b");
    mesh.run(Span::secs(2));
    assert_eq!((mesh.running("b"), mesh.get("a", job).attempts.len()), (1, 1));
}

#[test]
fn a_job_that_every_cluster_refuses_fails_with_their_message() {
    let mut mesh = Mesh::idle_and_full();
    mesh.refuse(&["a", "b"], 2);
    let job = mesh.submit("a", job(2, 50));
    mesh.refuse(&["a", "b"], 180);
    let record = mesh.get("a", job);
    assert!(record.state == JobState::Failed && record.reason.ends_with("Invalid account"), "{record:?}");
}

#[test]
fn a_plain_server_that_cannot_start_a_job_leaves_it_to_a_full_cluster() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8)]);
    let other = mesh.submit("a", only_at("b", 8));
    mesh.refuse(&["a"], 2);
    let job = mesh.submit("a", job(2, 50));
    assert_eq!(mesh.refuse(&["a"], 400), 2);
    assert!(mesh.explain(job).contains("Refused { why: \"Invalid account"));
    mesh.finish(other);
    mesh.run(Span::secs(5));
    assert_eq!(mesh.get("a", job).state, JobState::Running);
}

#[test]
fn a_job_that_an_idle_cluster_leaves_pending_keeps_both_places_through_an_outage() {
    let mut mesh = Mesh::idle_and_full();
    let key = AttemptKey { job: mesh.submit("a", job(2, 50)), epoch: starling_base::Epoch(1) };
    mesh.run(Span::secs(2));
    mesh.leave_pending("a");
    mesh.run(Span::secs(20));
    let closed = ClusterState { closed: Some("it does not answer".into()), ..ClusterState::default() };
    mesh.input(&name("b"), Input::Backend(BackendEvent::Cluster(Box::new(closed))));
    mesh.run(Span::secs(700));
    assert_eq!((mesh.queued(), mesh.stops.len()), (vec![1, 1], 0));
    mesh.share("b", 6, NativeQueueConfig::default());
    mesh.start_allocations("b");
    mesh.run(Span::secs(15));
    assert_eq!((mesh.queued(), mesh.running("b"), mesh.get("a", key.job).epoch), (vec![0, 0], 1, key.epoch));
}

#[test]
fn a_started_allocation_takes_its_gpus_from_room_that_was_only_kept() {
    let mut mesh = Mesh::busy(&["a"]);
    let [_, small] = [job(8, 60), job(1, 50)].map(|spec| mesh.submit("a", spec));
    mesh.run(Span::secs(3));
    mesh.share("a", 0, NativeQueueConfig::default());
    mesh.sites.get_mut(&name("a")).expect("a site").queued.retain(|key| key.job == small);
    mesh.start_allocations("a");
    mesh.run(Span::secs(20));
    let report = mesh.sites[&name("a")].told.0.as_ref().expect("a report");
    assert_eq!(report.gpus_free.values().copied().collect::<Vec<_>>(), [7]);
}

#[test]
fn a_sweep_that_cannot_use_the_free_gpus_leaves_them_and_its_quota_to_other_jobs() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8)]);
    mesh.share("a", 4, NativeQueueConfig::default());
    let patch = LimitsPatch { gpus: Some(Some(4)), grace: Some(None), ..LimitsPatch::default() };
    mesh.ask("a", ClientRequest::TenantSet { tenant: spec().tenant, patch: Some(Box::new(patch)) });
    mesh.run(Span::secs(2));
    for _ in 0..40 {
        let _ = mesh.submit("a", only_at("a", 1));
    }
    for _ in 0..10 {
        mesh.run(Span::secs(5));
        mesh.leave_pending("a");
    }
    let [job, _] = ["a", "b"].map(|cluster| mesh.submit("a", only_at(cluster, 2)));
    mesh.run(Span::secs(10));
    let queued = &mesh.sites[&name("a")].queued;
    assert!(queued.len() <= 13 && queued.iter().any(|key| key.job == job), "{queued:?}");
    assert_eq!(mesh.running("b"), 1);
}

#[test]
fn an_edit_keeps_the_allocation_and_its_backend_hears_of_a_new_time_limit() {
    use starling_model::record::edit::Edit;

    let mut mesh = Mesh::busy(&["a"]);
    let job = mesh.submit("a", job(2, 50));
    mesh.run(Span::secs(3));
    let key = *mesh.sites[&name("a")].queued.iter().next().expect("it is queued");
    let edit = |mesh: &mut Mesh, edit| {
        let birth = Box::new(mesh.get("a", job).birth);
        let amendment = Box::new(Amendment::Edit(edit));
        mesh.input(&name("a"), Input::Data(DataEvent::Amend { token: 0, birth, amendment }));
        mesh.run(Span::secs(2));
        mesh.stops.len()
    };
    assert_eq!(edit(&mut mesh, Edit { priority: Some(70), ..Edit::default() }), 0);
    assert_eq!(edit(&mut mesh, Edit { max_runtime: Some(Span::secs(600)), ..Edit::default() }), 0);
    let start = mesh.sites[&name("a")].last_queued.as_ref().expect("it is queued");
    let edits = reserved::TIME_LIMIT_EDITS.get(&start.spec.env);
    assert_eq!((start.key, start.spec.max_runtime, edits), (key, Some(Span::secs(600)), Some(1)));
}
