//! Tests that text from users and from other peers stays text in every view.

use std::sync::Arc;

use serde_json::json;
use starling_base::{Bytes, Epoch, JobId, Span, TreeId, WallTime};
use starling_client::documents::{ClusterList, GpuCount, IncidentList, OutputList, ServiceList};
use starling_model::datasets::{Dataset, Version};
use starling_model::files::staging::{Part, PartKind, Staging};
use starling_model::monitoring::alert::{AlertKind, Severity};
use starling_model::object::{Draft, TreeEdit};
use starling_model::record::{CancelIntent, MoveIntent};
use starling_model::spec::files::Tree;
use starling_model::{Checkpoint, Outcome};
use starling_peering::eventlog::EventLog;
use starling_protocol::api::{AttemptView, Candidate, ClaimView, Event};
use starling_scheduler::placement::Reason;
use starling_server::api::escape;
use starling_server::api::files::code::{CodeDifferences, FileVersion};
use starling_server::fake::{Fake, name};

use super::tests::get;
use super::*;

/// A text that would end an attribute and open an element. It names its field, and is too short to be cut.
fn hostile(field: &str) -> String {
    format!("\"><x-{field}>")
}

/// Every listed field is shown, and no hostile text appears anywhere without all of it being escaped.
#[track_caller]
fn stays_text(page: &str, fields: &str) {
    assert!(!page.contains("<x-"), "an element was injected: {page}");
    assert_eq!(
        page.matches("&lt;x-").count(),
        page.matches("&quot;&gt;&lt;x-").count(),
        "a bare quote: {page}"
    );
    for field in fields.split_whitespace() {
        assert!(page.contains(&format!("&quot;&gt;&lt;x-{field}&gt;")), "{field} is not shown: {page}");
    }
}

/// A job that validation would refuse, as a faulty peer could still store it.
fn hostile_job(fake: &Fake) -> JobId {
    let mut spec = Fake::spec(&json!({ "run": ["echo", hostile("command")] }).to_string());
    spec.name = hostile("name");
    spec.tenant = hostile("tenant");
    spec.resources.gpu = vec![hostile("gpu")];
    fake.put(spec)
}

async fn page(fake: &Arc<Fake>, path: &str) -> String {
    get(fake, path).await.2
}

#[tokio::test]
async fn in_jobs_queues_and_events() {
    let a = Fake::new("a");
    let open = hostile_job(&a);
    let done = hostile_job(&a);
    a.place(open, "a");
    a.end(open, Outcome::Stopped(hostile("outcome")));
    a.place(done, "a");
    a.close(done, 0);
    let folder = tempfile::tempdir().expect("a folder");
    let log = EventLog::open(folder.path()).expect("a log");
    for kind in [hostile("kind"), "job.homes_moved".into()] {
        let event = Event { tenant: Some(hostile("of")), ..Event::new(&kind, Some(open), hostile("event")) };
        log.event(event, starling_client::documents::wall_now());
    }
    log.flushed().await;
    {
        let mut state = a.state.lock().expect("state");
        let record = state.records.get_mut(&open).expect("the job");
        record.reason = hostile("reason");
        record.held = Some(hostile("held"));
        record.checkpoint = Some(Checkpoint { epoch: Epoch(1), uri: hostile("uri") });
        record.moving = Some(MoveIntent { to: name("b"), by: hostile("mover"), at: WallTime(9) });
        let record = state.records.get_mut(&done).expect("the job");
        record.cancel = Some(CancelIntent { by: hostile("canceller"), at: WallTime(9) });
        record.reason = hostile("ended");
        state.log = Some(log.clone());
        state.regions.insert(name("a"), hostile("region"));
        state.candidates.push(Candidate {
            cluster: name("b"),
            fits_ever: true,
            fits_now: false,
            reasons: vec![Reason::Closed { why: hostile("closed") }],
            score: None,
            terms: [(hostile("term"), 1.0)].into(),
            estimate: None,
            claim: None,
            report_age: None,
        });
        state.attempts.push(AttemptView {
            job: open,
            epoch: Epoch(1),
            name: hostile("name"),
            tenant: hostile("tenant"),
            gpus: 1,
            gpu_share: None,
            phase: hostile("phase"),
            age: Span::secs(1),
            staging: None,
            unreachable: None,
        });
        state.queue.push(ClaimView {
            job: open,
            owner: name("a"),
            priority: 50,
            gpus: 1,
            gpu_share: None,
            granted: false,
            age: Span::secs(1),
            why: hostile("why"),
            starts_in: None,
            tenant: None,
            place: None,
        });
    }
    for (path, fields) in [
        ("/".to_owned(), "region"),
        ("/jobs".into(), "name tenant reason"),
        (format!("/jobs/{open}"), "name tenant gpu command outcome held uri mover closed term kind event"),
        (format!("/jobs/{done}"), "name canceller ended"),
        (format!("/compare?jobs={open},{done}"), "name reason ended"),
        ("/clusters".into(), "region"),
        ("/clusters/a".into(), "region name tenant phase why kind of event"),
        ("/links".into(), "region"),
        (format!("/ring?region={}", escape(&hostile("region"))), "region event"),
        ("/events".into(), "kind of event"),
    ] {
        stays_text(&page(&a, &path).await, fields);
    }
    // A large mesh is shown by region.
    for n in 0..50 {
        a.knows(&format!("p{n}"), None);
    }
    for path in ["/links", "/ring"] {
        stays_text(&page(&a, path).await, "region");
    }
}

#[tokio::test]
async fn in_what_differs_between_jobs() {
    let a = Fake::new("a");
    let mut spec = Fake::spec("run: x");
    spec.env.insert(hostile("variable"), hostile("value"));
    spec.image = Some(hostile("image"));
    let ids = [hostile_job(&a), a.put(spec)];
    let compared = page(&a, &format!("/compare?jobs={},{}", ids[0], ids[1])).await;
    stays_text(&compared, "name tenant gpu command variable value image");
    let link = FileVersion { number: 1, bytes: 0, is_executable: false, link: Some(hostile("target")) };
    let found = CodeDifferences { files: [(hostile("path"), vec![Some(link)])].into(), total: 1 };
    let record = a.state.lock().expect("state").records[&ids[0]].clone();
    stays_text(&job::differences::files(&[record], &[hostile("label")], &found).0, "path target label");
}

#[tokio::test]
async fn in_datasets() {
    let a = Fake::new("a");
    let version = Version { number: 1, created_at: WallTime(9), source: Some(hostile("source")) };
    let mut draft =
        Draft::new("team", Dataset { copies: 1, last: 1, versions: vec![version], removed: false });
    let tree = Tree { id: TreeId::from_bytes([1; 32]), files: 1, bytes: Bytes(1) };
    draft.trees.push(TreeEdit::Add { version: 1, tree, source: name("a"), copies: 1, in_place: true });
    starling_controllers::objects::create(&*a, "set", draft).await.expect("created");
    assert!(page(&a, "/datasets").await.contains("href=\"/datasets/set\""));
    stays_text(&page(&a, "/datasets/set").await, "source");
}

#[test]
fn in_nodes_users_storage_and_secrets() {
    fn of<T: serde::de::DeserializeOwned>(value: serde_json::Value) -> T {
        serde_json::from_value(value).expect("a document")
    }
    let node = of(
        json!({ "cluster": "a", "name": hostile("name"), "state": "degraded", "reason": hostile("reason"),
        "gpus": 1, "attempts": 0, "failed_gpus": [hostile("gpu")], "check_problem": hostile("check") }),
    );
    stays_text(&admin::nodes::row(&node, true).0, "name reason gpu check");
    assert!(!admin::nodes::row(&node, false).0.contains("data-act"));
    let user = json!({ "name": hostile("name"), "role": "member", "tenants": [hostile("tenant")], "priority_max": 1,
        "created_at_ms": 0 });
    stays_text(&admin::users::row(&of(user)).0, "name tenant");
    let disk = json!({ "name": "a", "total_bytes": 0, "free_bytes": 9, "partial": false, "unverified": 0, "boot": 1,
        "corrupt_found": 0, "uses": [{ "tenant": hostile("tenant"), "kind": hostile("kind"), "bytes": 1 }] });
    let tree = json!({ "fault": "lost", "what": hostile("what"), "tenant": hostile("owner"), "cause": hostile("cause") });
    let report = json!({ "clusters": [disk], "faults": { "counts": { "lost": 1 }, "named": [tree] }, "unanswered": [] });
    stays_text(&admin::storage::render(&of(report)).0, "tenant kind what owner cause");
    let secret = json!({ "name": hostile("name"), "tenant": hostile("tenant"), "set_at_ms": 0, "set_by": hostile("user"), "key": "" });
    stays_text(&secrets::table(&of(json!({ "secrets": [secret], "complete": true }))).0, "name tenant user");
}

#[test]
fn in_services() {
    let mut s = starling_server::fake::services::document();
    s.name = hostile("name");
    s.tenant = hostile("tenant");
    s.url = Some(hostile("url"));
    s.keys = vec![hostile("key")];
    s.halted = Some(hostile("halted"));
    s.revisions[0].applied_by = Some(hostile("user"));
    let plan = s.plan.as_mut().expect("a plan");
    plan.reasons = vec![hostile("reason")];
    let replica = &mut plan.replicas[0];
    replica.state = hostile("state");
    replica.class = hostile("class");
    replica.note = Some(hostile("note"));
    stays_text(
        &services::render(&s.clone().into(), &[], true).0,
        "name tenant url key user reason state class note",
    );
    s.plan = None;
    stays_text(&services::render(&s.clone().into(), &[], true).0, "halted");
    stays_text(&services::table(&ServiceList { services: vec![s], complete: true }).0, "name tenant");
}

#[tokio::test]
async fn in_addresses() {
    let a = Fake::new("a");
    let id = hostile_job(&a);
    a.place(id, "a");
    let text = escape(&hostile("asked"));
    for start in [
        "/jobs?q=",
        "/jobs?state=",
        "/jobs?tenant=",
        "/jobs?cluster=",
        "/jobs?sort=",
        "/events?q=",
        "/jobs?user=",
        "/nodes?q=",
        "/users?q=",
        "/audit?object=",
        "/audit?until=",
        &format!("/jobs/{id}?q="),
        "/compare?jobs=",
        "/compare?add=",
        "/compare?log=",
        &format!("/jobs/{id}?log="),
        "/ring?region=",
    ] {
        stays_text(&page(&a, &format!("{start}{text}")).await, "asked");
    }
    // These need not repeat the text at all.
    for start in [
        "/jobs/",
        "/services/",
        "/clusters/",
        "/datasets/",
        "/jobs?",
        "/jobs?page=",
        "/events?kind=",
        "/links?show=",
    ] {
        stays_text(&page(&a, &format!("{start}{text}")).await, "");
    }
}

#[tokio::test]
async fn in_a_clusters_report() {
    let api = Api::new(Fake::new("a"), Default::default());
    let mut c = clusters(&api).await.clusters.remove(0);
    c.backend = hostile("backend");
    c.zone = hostile("zone");
    c.closed = Some(hostile("closed"));
    c.version = Some(hostile("version"));
    c.container_runtime = Some(hostile("runtime"));
    c.labels.insert(hostile("key"), hostile("value"));
    c.gpus.insert(hostile("model"), GpuCount { total: 1, free: 1, reserved: 0 });
    c.nodes[0].name = hostile("node");
    c.nodes[0].gpu_model = Some(hostile("gpu"));
    c.nodes_out.nodes.push(starling_model::report::NodeOut { name: hostile("out"), why: hostile("why") });
    let slurm = c.slurm.as_mut().expect("partitions");
    slurm.partitions[0].name = hostile("partition");
    slurm.features[0].name = hostile("feature");
    let reservation = json!({ "id": JobId([1; 20]), "tenant": hostile("tenant"), "gpus": 1, "short": 0, "used": 0,
        "idle": 1, "from_ms": 0, "until_ms": 1, "confirmed": true });
    c.reservations.push(serde_json::from_value(reservation).expect("a reservation"));
    let fields = "backend zone closed version runtime key value node gpu out why partition feature tenant";
    stays_text(&crate::mesh::cluster::as_reported(&c, &[], true).0, fields);
    stays_text(&crate::mesh::cluster::row(&c).0, "backend version");
    let list = ClusterList { clusters: vec![c], isolated: false };
    stays_text(&crate::mesh::overview::models(&list).0, "model");
    stays_text(&crate::mesh::overview::tree(&list).0, "node gpu");
}

#[test]
fn in_incidents_outputs_and_staging() {
    let kind = AlertKind::Cluster;
    let severity = Severity::Critical;
    let job = json!({ "id": JobId([1; 20]), "name": hostile("name"), "tenant": hostile("tenant"), "state": "running",
        "version": 1, "doing": "held", "text": hostile("doing"), "epoch": 1 });
    let incident = |text: &str| {
        json!({ "id": starling_model::monitoring::alert::incident_id(kind, "a"), "kind": kind, "severity": severity,
            "subject": hostile("subject"), "text": hostile(text), "todo": hostile("todo"),
            "opened_at_ms": 0, "updated_at_ms": 0,
            "also": [{ "kind": kind, "subject": "a", "severity": severity, "text": hostile("also") }],
            "notices": [{ "via": hostile("via"), "status": hostile("status"), "at_ms": 0 }],
            "jobs": { "jobs": [job], "total": 1, "unanswered": [] } })
    };
    let list = json!({ "open": [incident("open")], "past": [incident("past")] });
    let list: IncidentList = serde_json::from_value(list).expect("incidents");
    stays_text(
        &crate::monitoring::incidents::render(&list).0,
        "subject open past todo also via status name tenant doing",
    );

    let files = json!([{ "path": hostile("path"), "bytes": 1, "url": hostile("url") },
        { "path": hostile("link"), "bytes": 0, "link": hostile("target") }]);
    let files = serde_json::from_value(files).expect("files");
    stays_text(
        &crate::job::files::table(&OutputList {
            tree: starling_base::TreeId::from_bytes([0; 32]),
            total: 2,
            files,
        })
        .0,
        "path url link target",
    );

    let parts = vec![Part::needed(PartKind::Data, &hostile("dataset"))];
    stays_text(&job::preparation(&Staging { parts, at: WallTime(0) }).0, "dataset");
}

#[tokio::test]
async fn control_characters_are_replaced() {
    let a = Fake::new("a");
    let mut spec = Fake::spec(r#"run: [echo, "x\u202ey"]"#);
    spec.name = "a\u{202e}b\u{1b}c".into();
    let id = a.put(spec);
    a.place(id, "a");
    a.close(id, 0);
    let text = page(&a, &format!("/jobs/{id}")).await;
    assert!(
        text.contains("<h1>a\u{fffd}b\u{fffd}c</h1>") && !text.contains(['\u{202e}', '\u{1b}']),
        "{text}"
    );
}

#[tokio::test]
async fn names_in_the_usage_history_stay_text() {
    let [a, b] = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    let app = router(starling_server::fake::usage::mesh(a.path(), b.path()));
    let request = axum::http::Request::get("/usage?by=user&since=24h").body(axum::body::Body::empty());
    let page =
        tower::ServiceExt::oneshot(app, request.expect("a request")).await.expect("an answer").into_body();
    let page = axum::body::to_bytes(page, 1 << 20).await.expect("a body");
    let page = String::from_utf8_lossy(&page);
    assert!(
        page.contains("&lt;i&gt;ada") && !page.contains("<i>") && page.contains("<rect class=\"b0\""),
        "{page}"
    );
    assert!(page.contains("did not answer: c."), "{page}");
}
