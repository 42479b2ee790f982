//! Calls every route as every kind of caller, and checks that a tenant's jobs stay hidden through forwarded calls.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use serde_json::{Value, json};
use starling_base::{Epoch, JobId, Span, WallTime};
use starling_model::record::trace::{self, SpanNote};
use starling_model::users::{Principal, Role};
use starling_peering::eventlog::EventLog;
use starling_protocol::api::{ClaimView, Event};
use starling_scheduler::placement::{Candidate, Reason, reserved_words};
use tower::ServiceExt;

use crate::api::request::permission::Permission;
use crate::api::{Api, Caller, Routes, Watched, router};
use crate::fake::{Fake, name};

/// Who may call what. This is the policy, written without the table of routes: do not generate one from the other.
const POLICY: [(Least, &str); 5] = [
    (
        Least::Stranger,
        "GET /healthz /v1/ca /v1/sso
         POST /v1/sso/start /v1/sso/token",
    ),
    (
        Least::Viewer,
        "GET /v1/jobs /v1/jobs/{id} /v1/jobs/{id}/trace /v1/jobs/{id}/resolve /v1/jobs/{id}/why /v1/jobs/{id}/record
         /v1/jobs/{id}/logs /v1/jobs/{id}/wait /v1/jobs/{id}/outputs /v1/jobs/{id}/output /v1/jobs/{id}/result /v1/uploads
         /v1/datasets /v1/datasets/{name} /v1/puts/{id} /v1/clusters/{name}/trees/{tree} /v1/local/trees/{tree}
         /v1/clusters /v1/clusters/{name} /v1/clusters/{name}/queue /v1/links /v1/transfers /v1/view /v1/peer
         /v1/members /v1/tenants /v1/tenants/{name} /v1/reservations /v1/reservations/{id} /v1/whoami /v1/endpoints
         /v1/events /v1/history /v1/incidents /v1/incidents/{id} /v1/silences /v1/openapi.json /metrics
         /v1/local/history /v1/local/touched /v1/local/jobs /v1/local/jobs/{id}/why /v1/local/jobs/{id}/logs
         /v1/local/tenants /v1/local/transfers /v1/local/inspect
         /v1/services /v1/services/{name} /v1/local/services/{name} /v1/services/{name}/file /v1/pool
         /v1/nodes /v1/local/nodes /v1/jobs/{id}/samples /v1/local/jobs/{id}/samples
         /v1/usage /v1/local/usage /v1/storage /v1/local/storage /v1/users/{name}/tokens
         DELETE /v1/users/{name}/tokens /v1/users/{name}/tokens/{id}
         POST /v1/local/inputs /v1/whoami/renew /v1/local/notifications/{id} /v1/jobs/{id}/trees/{tree}/{action} /v1/datasets/{name}/trees/{tree}/{action}",
    ),
    (
        Least::Member,
        "POST /v1/jobs /v1/submissions /v1/uploads/{tree}/{action} /v1/jobs/{id}/cancel /v1/jobs/{id}/move
         /v1/jobs/{id}/fork /v1/jobs/{id}/rerun /v1/jobs/{id}/repair
         /v1/jobs/{id}/resume /v1/jobs/{id}/live-files /v1/local/jobs/{id}/live-files /v1/sso/names
         /v1/jobs/{id}/unsynced-files /v1/local/jobs/{id}/unsynced-files
         /v1/jobs/{id}/release /v1/jobs/{id}/checkpoints/reject /v1/jobs/{id}/checkpoint /v1/reservations
         /v1/images/prefetch /v1/local/images/prefetch /v1/local/prefetch /v1/datasets/{name}/check
         /v1/datasets/{name}/versions /v1/datasets/{name}/prefetch /v1/datasets/{name}/pin /v1/datasets/{name}/unpin
         /v1/services /v1/services/{name}/rollback /v1/services/{name}/restart /v1/services/{name}/keys /v1/services/{name}/check
         DELETE /v1/datasets/{name} /v1/reservations/{id} /v1/secrets/{name} /v1/services/{name}
         /v1/services/{name}/keys/{key} /v1/apply-locks/{id} /v1/jobs/{id} /v1/jobs/{id}/keep
         PATCH /v1/jobs/{id}
         PUT /v1/jobs/{id}/keep /v1/secrets/{name} /v1/apply-locks/{id}
         GET /v1/jobs/{id}/stream /v1/secrets /v1/audit/search /v1/local/audit",
    ),
    (
        Least::ClusterAdministrator,
        "POST /v1/drain /v1/undrain /v1/cordon /v1/uncordon /v1/nodes/tokens /v1/nodes/remove /v1/join/{address} /v1/api-token/rotate /v1/trust/accept
         /v1/nodes/tokens/remove /v1/storage/clean
         GET /v1/nodes/tokens /v1/audit /v1/audit/verify /v1/local/config /v1/doctor /v1/trust",
    ),
    (
        Least::Administrator,
        "POST /v1/jobs/{id}/confirm-lost /v1/recovery /v1/local/census /v1/tokens /v1/silences /v1/secret-key
         /v1/tenants/{name}/reclaim /v1/users /v1/users/{name}/tokens /v1/trust/rotate
         /v1/storage/verify /v1/local/storage/verify
         /v1/backup/list /v1/backup/read /v1/backup/{kind}/{name}/trees/{tree}/{action}
         /v1/restore/check /v1/restore/items /v1/restore/trees/{tree}/{action}
         GET /v1/backup/exposure /v1/backup/objects /v1/backup/object /v1/local/backup/usage
         PUT /v1/backup/object
         GET /v1/tokens /v1/recovery /v1/members/{name}/removal /v1/users /v1/users/{name} /v1/sso/settings
         PUT /v1/pool /v1/tenants/{name} /v1/sso/settings /v1/sso/suspended/{name}
         PATCH /v1/users/{name}
         DELETE /v1/members/{name} /v1/tenants/{name} /v1/users/{name} /v1/sso/settings /v1/sso/suspended/{name}
         /v1/sso/names/{name} /v1/tokens/{id}",
    ),
];

/// The least caller that may use a route.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd)]
enum Least {
    Stranger,
    Viewer,
    Member,
    ClusterAdministrator,
    Administrator,
}

fn policy() -> Vec<(Least, &'static str, &'static str)> {
    let mut all = Vec::new();
    for (least, text) in POLICY {
        let mut method = "";
        for word in text.split_whitespace() {
            if word.starts_with('/') {
                all.push((least, method, word))
            } else {
                method = word;
            }
        }
    }
    all
}

fn principal(name: &str, role: Role, tenant: &str) -> Arc<Principal> {
    Arc::new(Principal { name: name.into(), role, tenants: [tenant.to_owned()].into(), priority_max: 60 })
}

fn user(name: &str, role: Role, tenant: &str) -> Caller {
    Caller::User(principal(name, role, tenant))
}

async fn respond(
    app: &Router,
    who: &Caller,
    method: &str,
    uri: &str,
    body: &str,
) -> axum::response::Response {
    let request = Request::builder().method(method).uri(uri).extension(who.clone());
    app.clone()
        .oneshot(request.body(Body::from(body.to_owned())).expect("a request"))
        .await
        .expect("an answer")
}

async fn text_of(response: axum::response::Response) -> String {
    let bytes = axum::body::to_bytes(response.into_body(), 1 << 24).await.expect("a body");
    String::from_utf8_lossy(&bytes).into_owned()
}

async fn call(app: &Router, who: &Caller, method: &str, uri: &str, body: &str) -> (u16, Value) {
    let response = respond(app, who, method, uri, body).await;
    (response.status().as_u16(), serde_json::from_str(&text_of(response).await).unwrap_or_default())
}

/// Peer `me` of a mesh in which `edge` and `far` joined without the CA key.
fn peer(me: &str) -> Arc<Fake> {
    let fake = Fake::new(me);
    for other in ["hub", "edge", "far"].into_iter().filter(|other| *other != me) {
        fake.knows(other, None);
    }
    fake.state.lock().expect("state").keyless = [name("edge"), name("far")].into();
    fake
}

#[tokio::test]
async fn every_route_admits_exactly_the_callers_of_the_policy() {
    let named: BTreeSet<_> = policy().into_iter().map(|(_, method, path)| (method, path)).collect();
    let served: BTreeSet<_> = Routes::default().with_api().list().into_iter().collect();
    let mut wrong: Vec<String> =
        named.symmetric_difference(&served).map(|route| format!("{route:?} is in only one list")).collect();

    let forwarded =
        |by: &str, role| Caller::Forwarded { by: name(by), user: principal("ada", role, "vision") };
    let callers = [
        ("hub", Caller::Anonymous, Least::Stranger),
        ("hub", user("vic", Role::Viewer, "vision"), Least::Viewer),
        ("hub", user("ada", Role::Member, "vision"), Least::Member),
        ("hub", user("root", Role::Admin, "vision"), Least::Administrator),
        ("hub", Caller::Local(Some(0)), Least::Administrator),
        ("hub", Caller::Token, Least::Administrator),
        ("hub", Caller::Member(name("edge")), Least::Member),
        ("hub", forwarded("edge", Role::Viewer), Least::Viewer),
        ("hub", forwarded("edge", Role::Admin), Least::Member),
        ("edge", forwarded("hub", Role::Member), Least::Member),
        ("edge", forwarded("hub", Role::Admin), Least::Administrator),
        ("edge", Caller::Local(Some(0)), Least::ClusterAdministrator),
        ("edge", Caller::Token, Least::ClusterAdministrator),
        ("edge", Caller::Member(name("edge")), Least::ClusterAdministrator),
        ("edge", Caller::Member(name("far")), Least::Member),
        ("edge", Caller::Member(name("hub")), Least::Administrator),
    ];
    // Some handlers wait for seconds, so the callers go side by side.
    let each = callers.iter().map(|(at, who, rank)| async move {
        let app = router(peer(at));
        let mut wrong = Vec::new();
        for (least, method, path) in policy() {
            let parts = path.split('/').map(|part| if part.starts_with('{') { "no%20such" } else { part });
            let uri = parts.collect::<Vec<_>>().join("/");
            // No handler can read this body, so none changes anything.
            let response = respond(&app, who, method, &uri, "!").await;
            let status = response.status().as_u16();
            // A handler may refuse for a reason of its own, such as the tenant.
            let text = if status == 403 { text_of(response).await } else { String::new() };
            let refused = status == 401
                || text.contains("cannot change anything")
                || text.contains("does not administer");
            if refused != (*rank < least) || (status == 401) != (refused && *rank == Least::Stranger) {
                wrong.push(format!("{who:?} at {at}: {method} {path} gives {status} {text}"));
            }
            if method == "GET" && respond(&app, who, "HEAD", &uri, "").await.status() != status {
                wrong.push(format!("{who:?} at {at}: HEAD {path} differs from GET"));
            }
        }
        wrong
    });
    wrong.extend(futures::future::join_all(each).await.concat());
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test]
async fn a_route_or_method_without_a_permission_is_refused_even_to_an_administrator() {
    use axum::routing::{get, post};
    let routes = Routes::default()
        .get("/declared", Permission::View, || async {})
        .map(|router| router.route("/forgotten", get(|| async {})).route("/declared", post(|| async {})));
    let app = routes.guarded(&Api::new(Fake::new("a"), Watched::default()));
    for (method, path, status) in
        [("GET", "/declared", 200), ("GET", "/forgotten", 403), ("POST", "/declared", 405)]
    {
        assert_eq!(call(&app, &Caller::Token, method, path, "").await.0, status, "{method} {path}");
    }
    assert_eq!(call(&app, &Caller::Anonymous, "GET", "/nowhere", "").await.0, 401);
}

fn put(fake: &Fake, tenant: &str) -> JobId {
    fake.put(Fake::spec(&format!("name: train\ntenant: {tenant}\nrun: x")))
}

fn claim((job, tenant): (JobId, &str)) -> ClaimView {
    ClaimView {
        job,
        owner: name("b"),
        priority: 50,
        gpus: 1,
        gpu_share: None,
        granted: false,
        age: Span::secs(1),
        why: String::new(),
        starts_in: None,
        tenant: Some(tenant.into()),
        place: None,
    }
}

fn each<'a>(list: &'a Value, field: &str) -> Vec<&'a Value> {
    list.as_array().expect("a list").iter().map(|item| &item[field]).collect()
}

#[tokio::test]
async fn lists_pages_and_queues_of_another_peer_hold_only_the_callers_tenant() {
    let a = Fake::new("a");
    let b = Fake::new("b");
    a.knows("b", Some(router(b.clone())));
    let jobs: Vec<JobId> =
        ["vision", "speech", "vision", "speech", "speech"].map(|tenant| put(&b, tenant)).into();
    b.state.lock().expect("state").queue = [(jobs[1], "speech"), (jobs[0], "vision")].map(claim).into();
    let app = router(a);
    let ada = user("ada", Role::Viewer, "vision");

    let first = call(&app, &ada, "GET", "/v1/jobs?limit=1", "").await.1;
    assert_eq!(each(&first["jobs"], "id"), [&json!(jobs[2])]);
    let rest = format!("/v1/jobs?before={}", first["next"].as_str().expect("a next page"));
    assert_eq!(each(&call(&app, &ada, "GET", &rest, "").await.1["jobs"], "id"), [&json!(jobs[0])]);
    assert_eq!(call(&app, &ada, "GET", "/v1/jobs?tenant=speech", "").await.1["jobs"], json!([]));
    assert_eq!(call(&app, &ada, "GET", "/v1/jobs/train/resolve", "").await.1["id"], json!(jobs[2]));
    assert_eq!(call(&app, &ada, "GET", &format!("/v1/jobs/{}/resolve", jobs[4].short()), "").await.0, 404);
    let queue = call(&app, &ada, "GET", "/v1/clusters/b/queue", "").await.1;
    assert_eq!(
        (each(&queue["claims"], "job"), &queue["claims"][0]["place"]),
        (vec![&json!(jobs[0])], &json!(2))
    );
}

#[tokio::test]
async fn every_route_about_a_job_answers_for_another_tenants_as_for_none() {
    let fake = Fake::new("a");
    let theirs = put(&fake, "speech");
    let app = router(fake.clone());
    fake.place(theirs, "a");
    let before = fake.state.lock().expect("state").records.clone();
    let ada = user("ada", Role::Member, "vision");
    let absent = JobId([9; 20]).to_string();
    let about_a_job = |(least, _, path): &(Least, &str, &str)| {
        *least <= Least::Member
            && path.contains("/jobs/{id}")
            && path.starts_with("/v1")
            && !path.ends_with("/resolve")
    };
    for (_, method, path) in policy().into_iter().filter(about_a_job) {
        let (query, body) = match path.rsplit('/').next().expect("a last part") {
            "move" => ("", r#"{"to": "a"}"#),
            "checkpoint" => ("", r#"{"epoch": 1, "uri": "x"}"#),
            "logs" | "samples" => ("?epoch=1", ""),
            "output" => ("?path=x", ""),
            _ => ("", ""),
        };
        let uri = path.replace("{tree}", &"0".repeat(64)).replace("{action}", "pages") + query;
        let (status, answer) =
            call(&app, &ada, method, &uri.replace("{id}", &theirs.to_string()), body).await;
        let none = call(&app, &ada, method, &uri.replace("{id}", &absent), body).await.1;
        assert_eq!(
            (status, answer.to_string().replace(&theirs.to_string(), &absent)),
            (404, none.to_string()),
            "{path}"
        );
    }
    assert_eq!(fake.state.lock().expect("state").records, before);
}

#[tokio::test]
async fn the_event_stream_leaves_out_what_may_be_another_tenants() {
    use futures::StreamExt;
    let fake = Fake::new("a");
    let response =
        respond(&router(fake.clone()), &user("ada", Role::Viewer, "vision"), "GET", "/v1/events", "").await;
    let job = Some(JobId([1; 20]));
    for (kind, job, tenant) in [
        ("job.placed", job, Some("speech")),
        ("attempt.started", job, None),
        ("tenant.conflict", None, None),
        ("peer.lost", None, None),
        ("job.closed", job, Some("vision")),
    ] {
        let event = Event { tenant: tenant.map(str::to_owned), ..Event::new(kind, job, "text") };
        fake.events.send(event.into()).expect("it listens");
    }
    let mut body = response.into_body().into_data_stream();
    for kind in ["peer.lost", "job.closed"] {
        let sent = body.next().await.expect("an event").expect("its bytes");
        assert!(String::from_utf8_lossy(&sent).contains(kind), "{sent:?}");
    }
}

#[tokio::test]
async fn only_the_highest_ceiling_allows_a_reservation() {
    let app = router(Fake::new("a"));
    for (priority_max, wanted) in [(99, 403), (100, 201)] {
        let ada = Principal { priority_max, ..Principal::clone(&principal("ada", Role::Member, "vision")) };
        let ada = Caller::User(ada.into());
        let body = r#"{"gpus": 1, "for": "1h"}"#;
        let (status, answer) = call(&app, &ada, "POST", "/v1/reservations", body).await;
        assert_eq!(status, wanted, "{answer}");
    }
}

/// Gives a peer an event log, which lasts as long as the returned folder.
fn keep_log(fake: &Fake) -> (EventLog, tempfile::TempDir) {
    let folder = tempfile::tempdir().expect("a folder");
    let log = EventLog::open(folder.path()).expect("a log");
    fake.state.lock().expect("state").log = Some(log.clone());
    (log, folder)
}

#[tokio::test]
async fn a_cause_does_not_reveal_the_tenant_of_a_reservation() {
    use starling_model::cause::{Cause, Explanation};
    use starling_protocol::{ClientRequest, ClientResponse};
    let fake = Fake::new("a");
    let job = put(&fake, "vision");
    let record = fake.state.lock().expect("state").records[&job].clone();
    let api = Api::new(fake, Watched::default());
    let Ok(ClientResponse::Why(mut why)) = api.handle.call(ClientRequest::Why { job }).await else {
        panic!()
    };
    let text = reserved_words(8, "speech", WallTime(0), WallTime(9_000));
    why.set_causes(&[Explanation::new(Cause::Reserved, &record, text)]);
    let mut request = axum::http::Extensions::new();
    request.insert(user("ada", Role::Viewer, "vision"));
    let viewer = api.with_access(crate::api::request::access::Access::of_request(&api, &request));
    let Ok(ClientResponse::Why(mut why)) = viewer.visible_part(ClientResponse::Why(why)) else { panic!() };
    assert!(why.take_causes()[0].text.starts_with("8 GPUs are reserved for another tenant from"));
}

#[tokio::test]
async fn a_job_that_waits_for_a_reservation_does_not_reveal_its_tenant() {
    use futures::StreamExt;
    let fake = Fake::new("a");
    let job = put(&fake, "vision");
    let app = router(fake.clone());
    let (log, _folder) = keep_log(&fake);
    let text = reserved_words(8, "speech", WallTime(0), WallTime(9_000));
    {
        let mut state = fake.state.lock().expect("state");
        state.records.get_mut(&job).expect("its record").reason = text.clone();
        state.queue.push(ClaimView { why: text.clone(), ..claim((job, "vision")) });
        state.candidates.push(Candidate {
            cluster: name("b"),
            fits_ever: true,
            fits_now: false,
            reasons: vec![Reason::Reserved { text: text.clone() }],
            score: None,
            terms: Default::default(),
            estimate: None,
            claim: None,
            report_age: None,
        });
    }
    let spans = vec![SpanNote::new(trace::QUEUE, Epoch(1), WallTime(0), WallTime(1)).note(&text)];
    let event = Event { tenant: Some("vision".into()), spans, ..Event::new("job.placed", Some(job), &text) };
    let event = Arc::new(event);
    log.event(event.clone(), WallTime(2_000));

    let parts = ["", "/record", "/why", "/trace"].map(|part| format!("/v1/jobs/{job}{part}"));
    let lists = ["/v1/jobs", "/v1/clusters/a/queue", "/v1/history", "/v1/events"];
    for path in parts.iter().map(String::as_str).chain(lists) {
        for (role, wanted) in [(Role::Viewer, "another tenant from"), (Role::Admin, "tenant speech from")] {
            let response = respond(&app, &user("ada", role, "vision"), "GET", path, "").await;
            // Only the stream listens.
            let _ = fake.events.send(event.clone());
            let bytes = response.into_body().into_data_stream().next().await.expect("a body").expect("bytes");
            let answer = String::from_utf8_lossy(&bytes);
            assert!(answer.contains(wanted), "{path}: {answer}");
            assert_eq!(answer.contains("speech"), role == Role::Admin, "{path}: {answer}");
        }
    }
}

#[tokio::test]
async fn a_keyless_peers_administrator_keeps_its_limits_at_a_peer_of_unknown_version() {
    let hub = peer("hub");
    let edge = peer("edge");
    edge.knows("hub", Some(router(hub.clone())));
    edge.state.lock().expect("state").unheard = [name("hub")].into();
    let [(log, _hub), (_, _edge)] = [&hub, &edge].map(|fake| keep_log(fake));
    let placed = Event::new("job.placed", Some(put(&hub, "vision")), "");
    log.event(Event { tenant: Some("vision".into()), ..placed }, WallTime(1));
    log.event(Event::new("peer.joined", None, ""), WallTime(2));
    let history = call(&router(edge), &Caller::Local(Some(0)), "GET", "/v1/history", "").await.1;
    assert_eq!(each(&history["events"], "kind"), ["peer.joined"]);
}

#[tokio::test]
async fn a_keyless_peers_administrator_governs_its_own_cluster_only() {
    let hub = peer("hub");
    let edge = peer("edge");
    let at_hub = router(hub.clone());
    let at_edge = router(edge.clone());
    hub.knows("edge", Some(at_edge.clone()));
    edge.knows("hub", Some(at_hub.clone()));
    let [here, elsewhere] = ["edge", "hub"].map(|cluster| {
        let job = put(&edge, "vision");
        edge.place(job, cluster);
        job
    });
    let local = Caller::Local(Some(0));
    let status =
        async |method: &str, uri: &str, body: &str| call(&at_edge, &local, method, uri, body).await.0;

    assert_eq!(each(&call(&at_edge, &local, "GET", "/v1/jobs", "").await.1["jobs"], "id"), [&json!(here)]);
    assert_eq!(status("POST", &format!("/v1/jobs/{elsewhere}/cancel"), "").await, 404);
    assert_eq!(status("POST", &format!("/v1/jobs/{here}/move"), r#"{"to": "edge"}"#).await, 403);
    assert_eq!(status("POST", &format!("/v1/jobs/{here}/cancel"), "").await, 200);
    assert_eq!(status("POST", "/v1/jobs", "run: x\nplacement: {clusters: [hub]}").await, 403);
    assert_eq!(status("POST", "/v1/jobs", "name: own\nrun: x").await, 201);
    let own = call(&at_edge, &local, "GET", "/v1/jobs/own", "").await.1;
    assert_eq!(own["spec"]["placement"]["clusters"], json!(["edge"]));

    // Neither its own check nor a claim that the caller is an administrator lets it drain another cluster.
    assert_eq!(status("POST", "/v1/drain?cluster=hub", "").await, 403);
    assert_eq!(
        call(&at_edge, &user("root", Role::Admin, "x"), "POST", "/v1/drain?cluster=hub", "").await.0,
        403
    );
    assert_eq!(
        call(&at_hub, &Caller::Member(name("far")), "POST", "/v1/drain?cluster=edge", "").await.0,
        403
    );
    assert_eq!(
        call(&at_hub, &Caller::Member(name("edge")), "POST", "/v1/drain?cluster=edge", "").await.0,
        200
    );
    assert_eq!([hub, edge].map(|fake| fake.state.lock().expect("state").draining), [false, true]);
}

#[tokio::test]
async fn a_job_is_not_deleted_while_another_tenants_job_waits_for_it() {
    use starling_model::record::array::ArrayChange;
    use starling_model::spec::after::{After, On};
    let fake = Fake::new("a");
    let first = put(&fake, "vision");
    let app = router(fake.clone());
    let ada = user("ada", Role::Member, "vision");
    let uri = format!("/v1/jobs/{first}");
    let refusal = async || call(&app, &ada, "DELETE", &uri, "").await.1["error"]["message"].to_string();
    fake.place(first, "a");
    assert!(refusal().await.contains("has not ended"));
    fake.close(first, 0);
    let mut spec = Fake::spec("{name: hidden, tenant: speech, run: x}");
    spec.after
        .push(After { birth: fake.state.lock().expect("state").records[&first].birth.clone(), on: On::Ok });
    let second = fake.put(spec);
    assert!(refusal().await.contains("a job of another tenant still depends"));
    fake.change(second, starling_model::record::Change::Array(ArrayChange::Met { which: 0 }));
    assert_eq!(call(&app, &ada, "DELETE", &uri, "").await.1["deleted"], 1);
    assert_eq!(call(&app, &ada, "GET", &uri, "").await.0, 404);
}
