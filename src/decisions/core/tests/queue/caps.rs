//! Tests an operator's caps on a tenant at one cluster.

use starling_model::record::Birth;
use starling_model::report::caps::{self, Cap, TenantCaps};
use starling_model::resources::gpu_share::GpuShare;
use starling_model::spec::{Communication, Group, Groups, reserved};
use starling_protocol::data::DataEvent;

use super::*;

impl Mesh {
    fn cap(&mut self, peer: &str, model: Option<&str>, gpus: u64) {
        let caps = TenantCaps::from([(spec().tenant, vec![Cap { model: model.map(Into::into), gpus }])]);
        caps::write(&caps, self.labels.entry(name(peer)).or_default());
        self.input(&name(peer), Input::Data(DataEvent::TenantCaps(caps)));
        self.run(Span::secs(1));
    }

    fn answer_to(&mut self, spec: JobSpec) -> String {
        format!("{:?}", self.ask("a", ClientRequest::Submit { spec: Box::new(spec), key: None }))
    }
}

#[test]
fn a_tenant_waits_at_its_cap_and_holds_nobody_up_and_a_lower_cap_stops_nothing() {
    let mut mesh = Mesh::new(&[("a", 8)]);
    mesh.cap("a", None, 4);
    let [first, second] = [2, 2].map(|gpus| mesh.place("a", job(gpus, 50)));
    let other = |gpus| JobSpec { tenant: "other".into(), preemptible: Some(true), ..job(gpus, 20) };
    mesh.place("a", other(2));
    let urgent = mesh.submit("a", job(3, 90));
    mesh.run(Span::secs(60));
    mesh.place("a", other(2));
    let why = format!("{:?}", mesh.ask("a", ClientRequest::Why { job: urgent }));
    assert!(why.contains("the tenant's cap of 4 GPUs has 0 left, and the job needs 3"), "{why}");
    mesh.cap("a", None, 3);
    mesh.finish(first);
    mesh.run(Span::secs(30));
    assert_eq!((mesh.running("a"), mesh.stops.len()), (3, 0));
    mesh.finish(second);
    mesh.run(Span::secs(30));
    assert_eq!(mesh.get("a", urgent).state, JobState::Running);
}

#[test]
fn a_job_that_no_cap_admits_is_refused_and_others_go_where_the_caps_have_room() {
    let mut mesh = Mesh::new(&[("a", 8), ("b", 8)]);
    mesh.cap("a", None, 2);
    mesh.cap("b", Some("H100"), 4);
    mesh.prices.insert(name("b"), 50_000);
    mesh.run(Span::secs(1));
    let refusal = mesh.answer_to(job(5, 50));
    assert!(refusal.contains("the tenant's cap is only") && refusal.contains("the job needs 5"), "{refusal}");
    let grouped = |sizes: [u32; 3]| {
        let group = |gpus| Group { name: format!("g{gpus}"), nodes: 1, resources: job(gpus, 50).resources };
        let groups = Groups { list: sizes.map(group).into(), traffic: Vec::new() };
        JobSpec { communication: Communication::Async, groups, ..job(1, 50) }
    };
    let refusal = mesh.answer_to(grouped([2, 3, 4]));
    assert!(refusal.contains("together they exceed the tenant's cap"), "{refusal}");
    let gang = mesh.submit("a", grouped([1, 2, 3]));
    mesh.run(Span::secs(20));
    assert_eq!([mesh.running("a"), mesh.running("b")], [1, 2]);
    mesh.ask("a", ClientRequest::Cancel { job: gang, by: "me".into() });
    mesh.run(Span::secs(20));
    // The cheap cluster has free GPUs, but the second job does not wait for them.
    mesh.prices.insert(name("b"), 400);
    for _ in 0..2 {
        mesh.submit("a", job(2, 50));
        mesh.run(Span::secs(10));
    }
    assert_eq!([mesh.running("a"), mesh.running("b")], [1, 1]);
}

#[test]
fn shares_of_a_gpu_add_up() {
    let mut mesh = Mesh::new(&[("a", 8)]);
    mesh.cap("a", None, 1);
    for sequence in 0..6 {
        let birth = Birth { tenant: spec().tenant, minter: name("a"), sequence, homes: Default::default() };
        let claim = Box::new(claim(birth, job(1, 50).resources));
        let terms = Terms { gpu_share: GpuShare::from_milli(250), ..Terms::default() };
        mesh.input(
            &name("a"),
            Input::Message { from: name("x"), message: Message::ClaimWith { claim, terms } },
        );
    }
    assert_eq!(mesh.lines.iter().filter(|(.., message)| matches!(message, Message::Grant { .. })).count(), 4);
}

#[test]
fn queued_allocations_count_and_a_lower_cap_withdraws_the_youngest() {
    let mut mesh = Mesh::busy(&["a"]);
    mesh.cap("a", None, 6);
    let jobs = [2; 5].map(|gpus| {
        let job = mesh.submit("a", job(gpus, 50));
        mesh.run(Span::secs(2));
        job
    });
    let queued = |mesh: &Mesh| jobs.map(|job| mesh.sites[&name("a")].queued.iter().any(|key| key.job == job));
    mesh.run(Span::secs(20));
    assert_eq!(queued(&mesh), [true, true, true, false, false]);
    mesh.cap("a", None, 4);
    mesh.run(Span::secs(5));
    assert_eq!(queued(&mesh), [true, true, false, false, false]);
    mesh.start_allocations("a");
    mesh.run(Span::secs(60));
    assert_eq!((mesh.running("a"), queued(&mesh)), (2, [false; 5]));
}

#[test]
fn a_sites_scheduler_may_choose_only_among_the_models_that_have_room() {
    let mut mesh = Mesh::busy(&["a"]);
    let other = NodeCapacity { name: "old".into(), gpu_model: Some("A100-80G".into()), ..nodes(8).remove(0) };
    let held = |node| starling_scheduler::books::Held {
        node,
        gpus: 8,
        cpus: MilliCpu(0),
        memory: Bytes(0),
        shares: (0, 0),
    };
    let all = [nodes(8), vec![other]].concat();
    let state = ClusterState { nodes: all, others: vec![held(0), held(1)], ..ClusterState::default() };
    mesh.input(&name("a"), Input::Backend(BackendEvent::Cluster(Box::new(state))));
    mesh.cap("a", Some("H100"), 2);
    for models in [vec![], vec!["A100-80G"]] {
        mesh.submit("a", job(2, 50));
        mesh.run(Span::millis(300));
        let start = mesh.sites[&name("a")].last_queued.as_ref().expect("it is queued");
        assert_eq!(start.spec.resources.gpu, models);
        assert!(reserved::HAS_GPU_QUOTA.is_set(&start.spec.env));
    }
}
