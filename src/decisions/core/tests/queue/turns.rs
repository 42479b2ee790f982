//! Tests that a tenant's submitters take turns at GPUs, at the quota and in the queues of busy clusters.

use starling_model::config::NativeQueueConfig;
use starling_model::object::{Content, ObjectName};
use starling_model::quotas::tenant::LimitsPatch;
use starling_model::quotas::turns::TakesTurns;
use starling_protocol::data::DataEvent;
use starling_protocol::objects::ObjectRequest;

use super::*;

fn by(submitter: &str, gpus: u32) -> JobSpec {
    JobSpec { submitted_by: Some(submitter.into()), ..job(gpus, 50) }
}

fn at(cluster: &str, mut spec: JobSpec) -> JobSpec {
    spec.placement.clusters = vec![name(cluster)];
    spec
}

impl Mesh {
    fn take_turns(&mut self) {
        let tenant = spec().tenant;
        let name = ObjectName::of::<TakesTurns>(&tenant);
        let content = Some(Content { tenant, restriction: Default::default(), body: "{}".into() });
        let write = ObjectRequest::Write { name, based_on: 0, content, trees: Vec::new() };
        let answer = self.ask("a", ClientRequest::Object(Box::new(write)));
        assert!(matches!(answer, ClientResponse::Object(_)), "{answer:?}");
    }

    fn limit(&mut self, gpus: u64) {
        let patch = LimitsPatch { gpus: Some(Some(gpus)), grace: Some(None), ..LimitsPatch::default() };
        self.ask("a", ClientRequest::TenantSet { tenant: spec().tenant, patch: Some(Box::new(patch)) });
    }

    fn sweep(&mut self, spec: &JobSpec, count: usize) -> Vec<JobId> {
        let jobs = (0..count).map(|_| self.submit("a", spec.clone())).collect();
        self.run(Span::secs(10));
        jobs
    }

    /// Ends the running jobs one by one until this one has started, and returns how many others started before it.
    fn starts_before(&mut self, job: JobId, most: usize) -> usize {
        let before = self.gpus.len();
        let others = |mesh: &Mesh| mesh.gpus.keys().filter(|key| key.job != job).count() - before;
        while self.gpus.len() == others(self) + before && others(self) < most {
            let running = self.sites.values().find_map(|site| site.runs.keys().next());
            self.finish(running.expect("a job runs").job);
            self.run(Span::secs(25));
        }
        others(self)
    }
}

#[test]
fn behind_a_sweep_of_a_thousand_jobs_a_teammates_job_is_next() {
    let mut mesh = Mesh::new(&[("a", 4)]);
    mesh.sites.get_mut(&name("a")).expect("a site").core.cfg.jobs_max = 2_000;
    mesh.take_turns();
    let sweep = mesh.sweep(&by("ada", 1), 1_000);
    let teammate = mesh.submit("a", by("bob", 1));
    mesh.run(Span::secs(40));
    let [first, behind] =
        [teammate, sweep[500]].map(|job| format!("{:?}", mesh.ask("a", ClientRequest::Why { job })));
    assert!(first.contains("first in the queue"), "{first}");
    assert!(behind.contains("teammates take turns: bob is next"), "{behind}");
    assert_eq!(mesh.starts_before(teammate, 3), 0);
}

#[test]
fn an_array_gives_way_only_once_its_tenant_has_chosen_turns_and_never_to_a_lower_priority() {
    let mut mesh = Mesh::new(&[("a", 2), ("b", 0), ("c", 0)]);
    let array =
        starling_model::spec_input::parse_spec(b"{run: x, array: 500%100}").expect("a spec").spec.array;
    mesh.sweep(&JobSpec { array, ..by("ada", 1) }, 1);
    let teammate = mesh.submit("a", by("bob", 1));
    let modest = mesh.submit("a", JobSpec { priority: 40, ..by("eve", 1) });
    assert_eq!(mesh.starts_before(teammate, 3), 3);
    mesh.take_turns();
    mesh.run(Span::secs(60));
    assert_eq!(mesh.starts_before(teammate, 3), 0);
    assert_eq!(mesh.starts_before(modest, 3), 3);
}

#[test]
fn the_quota_is_kept_for_the_teammate_whose_turn_it_is_here_or_at_another_cluster() {
    for (cluster, gpus) in [("a", 1), ("a", 3), ("b", 1), ("b", 3)] {
        let mut mesh = Mesh::new(&[("a", 8), ("b", 8), ("c", 0)]);
        mesh.limit(4);
        mesh.take_turns();
        mesh.sweep(&at("a", by("ada", 1)), 40);
        let teammate = mesh.submit("a", at(cluster, by("bob", gpus)));
        mesh.run(Span::secs(20));
        assert_eq!(mesh.starts_before(teammate, 3), 0, "{gpus} at {cluster}");
        // The sweep goes on afterwards.
        mesh.finish(teammate);
        mesh.run(Span::secs(40));
        assert_eq!(mesh.running("a"), 4, "{gpus} at {cluster}");
    }
}

#[test]
fn nothing_is_kept_for_a_job_that_would_not_fit_the_quota_without_the_sweep() {
    let mut mesh = Mesh::new(&[("a", 8)]);
    mesh.limit(4);
    mesh.take_turns();
    mesh.place("a", by("eve", 2));
    let sweep = mesh.sweep(&by("ada", 1), 10);
    mesh.submit("a", by("bob", 3));
    mesh.run(Span::secs(20));
    mesh.finish(*sweep.iter().find(|job| mesh.gpus.keys().any(|key| key.job == **job)).expect("one runs"));
    mesh.run(Span::secs(20));
    assert_eq!(mesh.running("a"), 3);
}

/// Lets the site confirm that the withdrawn allocations are gone, and lists the jobs that are still queued there.
fn queued_after(mesh: &mut Mesh, seconds: u64) -> Vec<JobId> {
    for _ in 0..seconds {
        mesh.run(Span::secs(1));
        for (peer, command) in std::mem::take(&mut mesh.data) {
            if let starling_protocol::data::DataCommand::EraseAllocation(key) = command {
                mesh.input(&peer, Input::Data(DataEvent::AllocationErased(key)));
            }
        }
    }
    mesh.sites[&name("a")].queued.iter().map(|key| key.job).collect()
}

#[test]
fn a_sweep_keeps_only_its_first_places_at_a_busy_site() {
    for chooses_first in [true, false] {
        let mut mesh = Mesh::busy(&["a"]);
        if chooses_first {
            mesh.take_turns();
        }
        mesh.sweep(&by("ada", 1), 60);
        assert_eq!(queued_after(&mut mesh, 30).len(), if chooses_first { 16 } else { 60 });
        if !chooses_first {
            mesh.take_turns();
        }
        let teammate = mesh.submit("a", by("bob", 1));
        let queued = queued_after(&mut mesh, 120);
        assert_eq!((queued.len(), queued.contains(&teammate)), (17, true), "{chooses_first}");
        assert_eq!(mesh.stops.len(), if chooses_first { 0 } else { 44 });
    }
}

#[test]
fn a_teammate_gets_the_last_place_of_a_sweep_that_fills_a_limit() {
    for (per_tenant, quota, gpus, given_up) in [(Some(4), None, 1, 1), (None, Some(4), 2, 2)] {
        let mut mesh = Mesh::busy(&["a"]);
        let mut limits = NativeQueueConfig::default();
        limits.per_tenant = per_tenant;
        mesh.share("a", 8, limits);
        if let Some(quota) = quota {
            mesh.limit(quota);
        }
        mesh.take_turns();
        mesh.sweep(&by("ada", 1), 20);
        assert_eq!(queued_after(&mut mesh, 10).len(), 4);
        let teammate = mesh.submit("a", by("bob", gpus));
        assert!(queued_after(&mut mesh, 120).contains(&teammate));
        assert_eq!(mesh.stops.len(), given_up);
    }
}
