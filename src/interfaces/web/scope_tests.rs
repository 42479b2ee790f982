//! Tests that every view shows a user only its own tenants, and only the buttons that it may use.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use futures::StreamExt;
use starling_base::{Bytes, Epoch, JobId, Span, TreeId, WallTime};
use starling_client::documents::wall_now;
use starling_model::datasets::{Dataset, StorageQuota, Version};
use starling_model::monitoring::alert::AlertKind;
use starling_model::object::{Draft, TreeEdit};
use starling_model::spec::files::Tree;
use starling_model::users::{Principal, Role};
use starling_peering::eventlog::{AuditNote, EventLog};
use starling_protocol::api::{AttemptView, ClaimView, Event};
use starling_server::api::Caller;
use starling_server::fake::{Fake, name};
use tower::ServiceExt;

use super::*;

/// Two peers, on both of which the tenants `vision` and `speech` have one of everything.
struct Scene {
    fake: Arc<Fake>,
    /// One router for all callers, so that they share its caches.
    app: Router,
    /// The running jobs of `vision`, which ada submitted, and of `speech`.
    jobs: [JobId; 2],
    _folders: [tempfile::TempDir; 2],
}

async fn fill(fake: &Fake, log: &EventLog, tenant: &str, user: &str) -> JobId {
    let put = |job: &str, user: &str| {
        let mut spec = Fake::spec(&format!("name: {tenant}-{job}\ntenant: {tenant}\nrun: x\n"));
        spec.submitted_by = Some(user.into());
        fake.put(spec)
    };
    let job = put("runs", user);
    let waiting = put("waits", "colleague");
    fake.place(job, fake.me.as_str());
    for kind in ["job.placed", "job.homes_moved"] {
        let event = Event::new(kind, Some(job), format!("{tenant}-event"));
        log.event(Event { tenant: Some(tenant.into()), ..event }, wall_now());
    }
    log.audit(AuditNote {
        at_ms: wall_now().0,
        who: user.into(),
        from: "192.0.2.7".into(),
        what: "POST /v1/jobs".into(),
        action: "job.submit".into(),
        tenant: Some(tenant.into()),
        object: "<i>".into(),
        before: "<i>".into(),
        after: "<i>".into(),
        status: 201,
    });
    log.flushed().await;
    let version = Version { number: 1, created_at: WallTime(9), source: None };
    let mut draft =
        Draft::new(tenant, Dataset { copies: 1, last: 1, versions: vec![version], removed: false });
    let tree = Tree { id: TreeId::from_bytes([1; 32]), files: 1, bytes: Bytes::gib(3) };
    draft.trees.push(TreeEdit::Add { version: 1, tree, source: fake.me.clone(), copies: 1, in_place: false });
    starling_controllers::objects::create(fake, &format!("{tenant}-data"), draft).await.expect("created");
    let quota = Draft::new(tenant, StorageQuota { limit: Bytes::gib(4), reservations: Vec::new() });
    starling_controllers::objects::create(fake, tenant, quota).await.expect("created");
    let service = format!("{tenant}-chat");
    let draft = Draft::new(tenant, starling_server::fake::services::stored(&service, tenant));
    starling_controllers::objects::create(fake, &service, draft).await.expect("created");
    let mut state = fake.state.lock().expect("state");
    state.attempts.push(AttemptView {
        job,
        epoch: Epoch(1),
        name: format!("{tenant}-runs"),
        tenant: tenant.into(),
        gpus: 3,
        gpu_share: None,
        phase: "running".into(),
        age: Span::secs(1),
        staging: None,
        unreachable: None,
    });
    state.queue.push(ClaimView {
        job: waiting,
        owner: name("a"),
        priority: 50,
        gpus: 1,
        gpu_share: None,
        granted: false,
        age: Span::secs(1),
        why: format!("tenant {tenant} is at its quota"),
        starts_in: None,
        tenant: Some(tenant.into()),
        place: None,
    });
    job
}

async fn peer(name: &str) -> (Arc<Fake>, [JobId; 2], tempfile::TempDir) {
    let fake = Fake::new(name);
    let folder = tempfile::tempdir().expect("a folder");
    let log = EventLog::open(folder.path()).expect("a log");
    let speech = fill(&fake, &log, "speech", "speech-user").await;
    let vision = fill(&fake, &log, "vision", "ada").await;
    fake.state.lock().expect("state").log = Some(log);
    (fake, [vision, speech], folder)
}

async fn scene() -> Scene {
    let (fake, jobs, here) = peer("a").await;
    let (other, _, there) = peer("b").await;
    other.knows("a", None);
    fake.knows("b", Some(crate::router(other)));
    Scene { app: crate::router(fake.clone()), fake, jobs, _folders: [here, there] }
}

impl Scene {
    /// Asks as ada, who belongs to `vision`.
    async fn ask(&self, role: Role, path: &str) -> Response {
        let ada =
            Principal { role, tenants: ["vision".to_owned()].into(), ..Principal::administrator("ada") };
        let request = Request::get(path).extension(Caller::User(Arc::new(ada))).body(Body::empty());
        self.app.clone().oneshot(request.expect("a request")).await.expect("infallible")
    }

    async fn page(&self, role: Role, path: &str) -> String {
        let response = self.ask(role, path).await;
        assert_eq!(response.status(), StatusCode::OK, "{path}");
        text(response).await
    }
}

async fn text(response: Response) -> String {
    let bytes = axum::body::to_bytes(response.into_body(), 1 << 22).await.expect("a body");
    String::from_utf8(bytes.to_vec()).expect("UTF-8")
}

fn main_of(page: &str) -> &str {
    page.split_once("<main").expect("a view").1
}

#[tokio::test]
async fn the_page_for_a_name_says_if_the_job_is_a_colleagues() {
    let scene = scene().await;
    scene.fake.others.lock().expect("others").clear();
    let directory = &scene.fake.directory;
    directory
        .change(WallTime(1), |edit| starling_peering::users::add(edit, "ada", Default::default()))
        .expect("added");
    for (path, is_named) in [("/jobs/vision-runs", false), ("/jobs/vision-waits", true)] {
        assert_eq!(
            scene.page(Role::Member, path).await.contains("stands for somebody else"),
            is_named,
            "{path}"
        );
    }
}

#[tokio::test]
async fn no_view_shows_another_tenant_even_after_an_administrator_filled_the_caches() {
    let scene = scene().await;
    let [own, other] = scene.jobs;
    let with_tenants = [
        "/jobs",
        "/services",
        "/tenants",
        "/datasets",
        "/clusters/a",
        "/clusters/b",
        "/ring",
        "/events",
        "/audit",
    ];
    let others = [
        format!("/jobs/{own}"),
        format!("/compare?jobs={own}"),
        "/tenants/vision".into(),
        "/datasets/vision-data".into(),
        "/services/vision-chat".into(),
    ];
    let menu = VIEWS.iter().chain(&ADMIN_VIEWS).map(|(path, _)| *path).filter(|path| *path != "/users");
    for path in menu.chain(with_tenants).chain(others.iter().map(String::as_str)) {
        let all = scene.page(Role::Admin, path).await;
        let part = scene.page(Role::Member, path).await;
        assert!(!part.contains("speech") && !part.contains(&other.short()), "{path}: {part}");
        if with_tenants.contains(&path) {
            assert!(all.contains("speech") && main_of(&part).contains("vision"), "{path}: {all}");
        }
    }
    for (role, running) in [(Role::Admin, 4), (Role::Viewer, 2)] {
        let overview = scene.page(role, "/").await;
        assert!(overview.contains(&format!("<b>{running}</b><span>jobs running")), "{overview}");
    }
    for path in [
        &format!("/jobs/{other}"),
        "/jobs/speech-runs",
        "/submit?from=speech-runs",
        "/tenants/speech",
        "/datasets/speech-data",
        "/services/speech-chat",
    ] {
        scene.page(Role::Admin, path).await;
        let refusal = scene.ask(Role::Member, path).await;
        assert_eq!(refusal.status(), StatusCode::NOT_FOUND, "{path}");
        assert!(text(refusal).await.contains("only your own tenants"), "{path}");
    }
}

#[tokio::test]
async fn a_comparison_treats_another_tenants_job_as_one_that_does_not_exist() {
    let scene = scene().await;
    let [own, other] = scene.jobs;
    let path = format!("/compare?jobs={own},{other}");
    assert!(scene.page(Role::Admin, &path).await.contains("speech-runs"));
    let page = scene.page(Role::Viewer, &path).await;
    assert!(
        page.contains("Compare 1 job<") && page.contains("is left out") && !page.contains("speech"),
        "{page}"
    );
    let files = scene.ask(Role::Member, &format!("/compare/files?jobs={own},{other}")).await;
    assert_eq!(files.status(), StatusCode::NOT_FOUND);
    assert!(scene.page(Role::Viewer, "/jobs").await.contains("data-compare"));
}

#[tokio::test]
async fn only_a_member_of_a_mesh_with_users_lands_on_its_own_jobs() {
    let scene = scene().await;
    scene.fake.others.lock().expect("others").clear();
    assert!(scene.page(Role::Member, "/").await.contains("data-view=\"Overview\""));
    let directory = &scene.fake.directory;
    directory
        .change(WallTime(1), |edit| starling_peering::users::add(edit, "ada", Default::default()))
        .expect("added");
    for (role, path, view) in [
        (Role::Member, "/", "My jobs"),
        (Role::Member, "/overview", "Overview"),
        (Role::Viewer, "/", "Overview"),
        (Role::Admin, "/", "Overview"),
    ] {
        assert!(scene.page(role, path).await.contains(&format!("data-view=\"{view}\"")), "{role} at {path}");
    }
    let page = scene.page(Role::Member, "/").await;
    assert!(page.contains(&format!("href=\"/jobs/{}\">vision-runs<", scene.jobs[0])), "{page}");
}

#[tokio::test]
async fn buttons_follow_the_role() {
    let scene = scene().await;
    let job = format!("/jobs/{}", scene.jobs[0]);
    for (role, cancels, drains) in
        [(Role::Viewer, false, false), (Role::Member, true, false), (Role::Admin, true, true)]
    {
        assert_eq!(scene.page(role, &job).await.contains("data-act"), cancels, "{role}");
        assert_eq!(scene.page(role, "/clusters/b").await.contains("data-act"), drains, "{role}");
        assert_eq!(scene.page(role, "/storage").await.contains("data-act"), drains, "{role}");
        assert_eq!(scene.page(role, "/services/vision-chat").await.contains("data-act"), cancels, "{role}");
        assert_eq!(scene.page(role, "/services/vision-chat").await.contains("Try it"), cancels, "{role}");
        for control in ["/submit", "data-each"] {
            assert_eq!(scene.page(role, "/jobs").await.contains(control), cancels, "{role}: {control}");
        }
    }
    scene.fake.close(scene.jobs[0], 0);
    assert!(!scene.page(Role::Viewer, &job).await.contains("data-act"));
    assert!(scene.page(Role::Member, &job).await.contains("Run again"));
    assert!(!scene.page(Role::Viewer, &job).await.contains("/submit"));
}

#[tokio::test]
async fn pages_admit_whom_the_api_admits_and_only_administrators_have_internals_in_the_menu() {
    let scene = scene().await;
    for role in [Role::Viewer, Role::Member, Role::Admin] {
        for (page, rest) in
            [("/nodes", ""), ("/users", ""), ("/storage", ""), ("/secrets", ""), ("/audit", "/search")]
        {
            let api = scene.ask(role, &format!("/v1{page}{rest}")).await.status();
            assert_eq!(scene.ask(role, page).await.status(), api, "{role} at {page}");
        }
        let page = scene.page(role, "/nodes").await;
        for (path, _) in ADMIN_VIEWS {
            assert_eq!(page.contains(&format!("href=\"{path}\"")), role == Role::Admin, "{role}: {path}");
        }
        assert_eq!(page.contains("href=\"/secrets\""), role != Role::Viewer);
    }
}

#[tokio::test]
async fn the_audit_log_has_reads_and_refusals_of_pages_and_shows_addresses_only_to_administrators() {
    let scene = scene().await;
    scene.page(Role::Member, "/secrets").await;
    scene.ask(Role::Member, "/users").await;
    scene.fake.log().expect("a log").flushed().await;
    let all = scene.page(Role::Admin, "/audit?user=ada").await;
    for part in ["<code>secret.list", "GET /users", ">refused<", "192.0.2.7", "&lt;i&gt;"] {
        assert!(all.contains(part), "{part}: {all}");
    }
    assert!(!all.contains("speech") && !all.contains("<i>"), "{all}");
    let own = scene.page(Role::Member, "/audit").await;
    assert!(own.contains("<code>job.submit") && !own.contains("192.0.2.7"), "{own}");
    assert!(scene.page(Role::Admin, "/audit?until=2001-01-01").await.contains("No entries match"));
}

#[tokio::test]
async fn my_jobs_are_those_that_the_caller_submitted() {
    let scene = scene().await;
    let page = scene.page(Role::Member, "/my-jobs").await;
    assert!(page.contains("<b>ada</b> (member)") && page.contains("action=\"/my-jobs\""), "{page}");
    assert!(page.contains("vision-runs") && !page.contains("vision-waits"), "{page}");
    let page = scene.page(Role::Viewer, &format!("/jobs/{}", scene.jobs[0])).await;
    assert!(page.contains("<dt>Submitted by</dt><dd>ada</dd>"), "{page}");
}

#[tokio::test]
async fn a_tenant_shows_its_usage_and_a_queue_its_true_places() {
    let scene = scene().await;
    let page = scene.page(Role::Viewer, "/tenants/vision").await;
    for part in
        ["<b>6</b><span>GPUs in use", "<b>3 GiB <small>of 4 GiB", "75 % of the quota", "data-key=\"c-b\""]
    {
        assert!(page.contains(part), "{part}: {page}");
    }
    let page = scene.page(Role::Viewer, "/clusters/b").await;
    let queue = page.split_once("<h2>Queue").expect("a queue").1;
    assert!(queue.contains("\"><td class=\"n\">2</td>") && queue.contains("and 1 more"), "{queue}");
}

#[tokio::test]
async fn the_live_stream_is_silent_about_other_tenants() {
    let fake = Fake::new("a");
    let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    let scene =
        Scene { app: crate::router(fake.clone()), fake, jobs: [JobId([1; 20]); 2], _folders: folders };
    let mut stream = scene.ask(Role::Viewer, "/page/live").await.into_body().into_data_stream();
    for (tenant, reported) in [("speech", false), ("vision", true)] {
        let event =
            Event { tenant: Some(tenant.into()), ..Event::new("job.placed", Some(scene.jobs[0]), "") };
        scene.fake.events.send(event.into()).expect("the stream listens");
        let line = stream.next().await.expect("a line").expect("bytes");
        assert_eq!(String::from_utf8_lossy(&line).contains("jobs"), reported, "{line:?}");
    }
}

#[tokio::test]
async fn the_web_ui_counts_and_lists_only_the_incidents_that_the_caller_sees() {
    let alerts = [
        (AlertKind::Quota, "vision"),
        (AlertKind::Quota, "speech"),
        (AlertKind::ServiceHalted, "vision/chat"),
        (AlertKind::ServiceErrors, "speech/vision"),
    ];
    let watched = starling_server::incidents::with_warnings(alerts);
    let app = router_with(Fake::new("a"), watched);
    let page = async |role, path: &str| {
        let ada =
            Principal { role, tenants: ["vision".to_owned()].into(), ..Principal::administrator("ada") };
        let request = Request::get(path).extension(Caller::User(Arc::new(ada)));
        let response = app.clone().oneshot(request.body(Body::empty()).expect("a request")).await;
        let bytes = axum::body::to_bytes(response.expect("an answer").into_body(), 1 << 22).await;
        String::from_utf8_lossy(&bytes.expect("a body")).into_owned()
    };
    for (role, count) in [(Role::Admin, "4 open incidents"), (Role::Member, "2 open incidents")] {
        assert!(page(role, "/").await.contains(count), "{role}");
        assert_eq!(page(role, "/events").await.contains("speech"), role == Role::Admin, "{role}");
    }
}
