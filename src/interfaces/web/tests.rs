//! Tests the web UI against a fake peer.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use starling_server::fake::Fake;
use tower::ServiceExt;

use super::*;

pub(super) async fn get(fake: &Arc<Fake>, path: &str) -> (StatusCode, HeaderMap, String) {
    let router = crate::router(fake.clone());
    let request = Request::get(path).body(Body::empty()).expect("a request");
    let response = router.oneshot(request).await.expect("infallible");
    let (parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, 1 << 22).await.expect("a body");
    (parts.status, parts.headers, String::from_utf8(bytes.to_vec()).expect("UTF-8"))
}

#[tokio::test]
async fn every_view_is_whole_and_sealed() {
    let fake = Fake::new("a");
    fake.knows("b", None);
    // No such name is taken by a submit; a record of a hostile peer may hold one.
    let mut spec = Fake::spec("run: [\"true\"]\n");
    spec.name = "<script>alert(1)</script>".into();
    let job = fake.put(spec);
    let id = job.to_string();
    fake.place(job, "a");
    for path in VIEWS.iter().chain(&ADMIN_VIEWS).map(|(path, _)| (*path).to_owned()).chain([
        format!("/jobs/{id}"),
        format!("/jobs/{}", &id[..6]),
        "/".into(),
        "/compare".into(),
        format!("/compare?jobs={id},zzzzzz&smooth=0.9&log=loss&sort=-index"),
        "/submit".into(),
        format!("/submit?from={id}"),
        "/clusters/a".into(),
        "/clusters/b".into(),
        "/jobs?q=script&state=running&sort=-gpus&page=7".into(),
        "/links?show=loss".into(),
        "/events?kind=job.&q=x".into(),
    ]) {
        let (status, headers, text) = get(&fake, &path).await;
        assert_eq!(status, StatusCode::OK, "{path}: {text}");
        assert_eq!(headers["content-security-policy"], POLICY, "{path}");
        assert!(text.contains("</main>") && text.contains("aria-current=\"page\""), "{path}");
        assert!(!text.contains("<script>"), "{path}: markup from a job's name");
        assert!(
            !text.contains("style=") && !text.contains("onclick"),
            "{path}: inline things are forbidden by the policy"
        );
        let own = text.replace("http://www.w3.org/2000/svg", "");
        assert!(!own.contains("http://") && !own.contains("https://"), "{path}: something from elsewhere");
        assert!(text.len() < 300_000, "{path}: {} bytes", text.len());
    }
}

#[tokio::test]
async fn what_is_not_there_is_a_page_with_its_status() {
    let fake = Fake::new("a");
    for (path, want) in [
        ("/jobs/zzzzzz", StatusCode::NOT_FOUND),
        ("/jobs/!!", StatusCode::BAD_REQUEST),
        ("/clusters/nowhere", StatusCode::NOT_FOUND),
        ("/links?show=colour", StatusCode::BAD_REQUEST),
        ("/compare?smooth=NaN", StatusCode::BAD_REQUEST),
        ("/compare?smooth=1", StatusCode::BAD_REQUEST),
        ("/compare/files?jobs=zzzzzz", StatusCode::NOT_FOUND),
        ("/jobs?nothing=1", StatusCode::BAD_REQUEST),
    ] {
        let (status, headers, text) = get(&fake, path).await;
        assert_eq!(status, want, "{path}");
        assert!(headers["content-type"].to_str().expect("text").starts_with("text/html"), "{path}");
        assert!(text.contains("This page cannot be shown"), "{path}: {text}");
    }
    let (status, headers, _) = get(&fake, "/nothing").await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    assert!(headers["content-type"].to_str().expect("text").starts_with("application/json"));
}

#[tokio::test]
async fn ten_thousand_jobs_are_a_light_page() {
    let fake = Fake::new("a");
    for n in 0..10_000 {
        fake.put(Fake::spec(&format!("name: job-{n}\ntenant: t{}\nrun: [\"true\"]\n", n % 40)));
    }
    let (status, _, text) = get(&fake, "/jobs").await;
    assert_eq!(status, StatusCode::OK);
    assert!(text.len() < 100_000, "{} bytes", text.len());
    assert_eq!(text.matches("<tr data-key=").count(), 50);
    assert!(text.contains("10\u{202f}000"), "the count of all");
    let (_, _, text) = get(&fake, "/jobs?q=job-9999").await;
    assert_eq!(text.matches("<tr data-key=").count(), 1);
    let (_, _, text) = get(&fake, "/jobs?page=199").await;
    assert_eq!(text.matches("<tr data-key=").count(), 50);
    assert!(!text.contains("rel=\"next\"") && text.contains("rel=\"prev\""));
}

#[tokio::test]
async fn the_overview_counts_jobs() {
    // The cluster's own report says that five attempts are running and that nothing is queued.
    let fake = Fake::new("a");
    let ids = [(); 4].map(|()| fake.put(Fake::spec("run: x\n")));
    fake.place(ids[0], "a");
    fake.place(ids[1], "a");
    fake.close(ids[1], 0);
    let (_, _, text) = get(&fake, "/").await;
    for tile in ["<b>1</b><span>jobs running", "<b>2</b><span>jobs pending"] {
        assert!(text.contains(tile), "{tile}: {text}");
    }
}

#[tokio::test]
async fn a_dead_or_unmeasured_peer_has_no_link_figures() {
    let fake = Fake::new("a");
    for peer in ["b", "c"] {
        fake.knows(peer, None);
    }
    {
        let mut state = fake.state.lock().expect("state");
        state.measures = true;
        state.away.insert(starling_server::fake::name("c"), starling_model::report::Liveness::Lost);
        state.unheard.insert(starling_server::fake::name("b"));
    }
    let list: serde_json::Value = serde_json::from_str(&get(&fake, "/v1/links").await.2).expect("JSON");
    assert_eq!(list["links"].as_array().map(Vec::len), Some(1), "{list}");
    assert_eq!((&list["links"][0]["from"], &list["links"][0]["to"]), (&"a".into(), &"b".into()));
    for show in ["rtt", "bandwidth", "loss"] {
        let (_, _, text) = get(&fake, &format!("/links?show={show}")).await;
        assert_eq!(
            (text.matches(">unreachable<").count(), text.matches(">no data<").count()),
            (4, 1),
            "{text}"
        );
    }
}

#[tokio::test]
async fn a_long_queue_hides_no_older_job_from_filters_or_counts() {
    let fake = Fake::new("a");
    let running = fake.put(Fake::spec("name: runs\nrun: x\n"));
    fake.place(running, "b");
    let oldest = fake.put(Fake::spec("name: needle\ntenant: rare\nrun: x\n"));
    let spec = Fake::spec("name: waits\nrun: x\n");
    for _ in 0..=starling_server::api::record::resolve::LIST_MAX {
        fake.put(spec.clone());
    }
    for (query, id) in
        [("state=running", running), ("cluster=b", running), ("tenant=rare", oldest), ("q=needle", oldest)]
    {
        let (_, _, text) = get(&fake, &format!("/jobs?{query}")).await;
        assert_eq!(text.matches("<tr data-key=").count(), 1, "{query}");
        assert!(text.contains(&id.to_string()) && !text.contains("Only the newest"), "{query}");
    }
    let (_, _, text) = get(&fake, "/jobs").await;
    assert!(
        text.contains("pending</span> <b>10\u{202f}000+</b>") && text.contains("running</span> <b>1</b>")
    );
    assert!(text.contains("Only the newest"));
}

#[tokio::test]
async fn a_job_without_a_majority_is_not_shown_as_running() {
    let fake = Fake::new("a");
    let id = fake.put(Fake::spec("run: x\n"));
    fake.place(id, "a");
    // Its only replica is on this peer; then a second one is on a peer that is lost.
    assert!(!get(&fake, "/jobs").await.2.contains("running?"));
    fake.knows("b", None);
    {
        let mut state = fake.state.lock().expect("state");
        let b = starling_server::fake::name("b");
        state.away.insert(b.clone(), starling_model::report::Liveness::Lost);
        let record = state.records.get_mut(&id).expect("the job");
        let mut homes = record.homes().to_vec();
        homes.push(starling_base::Home { peer: b, store: homes[0].store });
        record.birth.homes = homes.try_into().expect("two replicas");
    }
    let (_, _, text) = get(&fake, "/jobs").await;
    assert!(text.contains(">running?<") && text.contains("no majority"), "{text}");
    let (_, _, text) = get(&fake, "/").await;
    assert!(text.contains("<b>0</b><span>jobs running") && text.contains("Not counted: 1 job"), "{text}");
}

#[test]
fn a_service_shows_its_totals_its_clusters_and_its_reasons() {
    let mut service = starling_server::fake::services::document();
    let page = services::render(&service.clone().into(), &[], true).0;
    let job = service.plan.as_ref().and_then(|plan| plan.replicas[0].job);
    let last = starling_client::documents::FailedStartDocument {
        replica: 11,
        revision: 1,
        job,
        why: "it exited".into(),
        in_a_row: 9,
    };
    service.plan.as_mut().expect("a plan").last_failure = Some(last);
    let failing = services::render(&service.into(), &[], true).0;
    assert!(
        failing.contains(">failing<")
            && failing.contains("Read the log of replica 11")
            && !page.contains("failing")
    );
    for part in [
        "<b>2 <small>of 3</small></b><span>replicas ready",
        "<b>12.5</b><span>requests per second",
        "<b>6</b><span>requests queued",
        "<b>950 ms</b>",
        "<b>0.4</b><span>errors per second",
        "<b>0.2</b><span>rejected per second",
        "14 of 16",
        "Demand needs 3 replicas.",
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
}

#[tokio::test]
async fn strangers_get_only_assets_and_the_sign_in_page_and_viewers_what_the_api_gives_them() {
    use starling_model::users::{Principal, Role};
    use starling_server::api::Caller;
    use starling_server::auth::Refusal;

    let app = router(Fake::new("a")).layer(axum::middleware::from_fn(crate::serve::sign_in));
    let viewer = Caller::User(Arc::new(Principal { role: Role::Viewer, ..Principal::administrator("vic") }));
    for (method, path) in routes().list() {
        let ask = async |caller: &Caller, accept: &str| {
            let request =
                Request::builder().method(method).uri(path.replace(['{', '}'], "")).header("accept", accept);
            let request = request.extension(caller.clone()).extension(Refusal::Missing);
            app.clone().oneshot(request.body(axum::body::Body::empty()).unwrap()).await.unwrap()
        };
        let public = ["/page/style.css", "/page/script.js", "/page/icon.svg", "/favicon.ico"].contains(&path);
        assert_eq!(ask(&Caller::Anonymous, "*/*").await.status(), if public { 200 } else { 401 }, "{path}");
        let is_refused = matches!(ask(&viewer, "*/*").await.status().as_u16(), 401 | 403);
        assert_eq!(
            is_refused,
            method == "POST" || ["/secrets", "/submit", "/users", "/audit"].contains(&path),
            "{path}"
        );
        if !path.starts_with("/page/") && !public {
            let page = ask(&Caller::Anonymous, "text/html").await.into_body();
            let page = axum::body::to_bytes(page, usize::MAX).await.unwrap();
            assert!(String::from_utf8_lossy(&page).contains("id=\"signin\""), "{path}");
        }
    }
}
