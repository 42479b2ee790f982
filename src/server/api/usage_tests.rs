//! Tests the usage of several clusters through the API and the web UI.

use std::sync::Arc;

use axum::Router;
use serde_json::{Value, json};
use starling_base::{Epoch, JobId, Now, WallTime};
use starling_model::Outcome;
use starling_model::access::{Principal, Role};
use starling_protocol::api::AttemptKey;
use starling_protocol::usage::AttemptUsage;
use starling_runtime::PeerHandle;
use starling_runtime::eventlog::archive::Archive;
use starling_runtime::usage::UsageLog;
use tower::ServiceExt;

use super::*;
use crate::api::tests::json_of;
use crate::api::{Caller, router};
use crate::fake::Fake;

/// A cluster that ran attempts of these tenants and GPUs, each for an hour that ended so many hours ago.
fn cluster(name: &str, now_ms: u64, attempts: &[(&str, u64, u64)]) -> (Arc<Fake>, tempfile::TempDir) {
    let (fake, folder) = (Fake::new(name), tempfile::tempdir().expect("a folder"));
    let (log, starter) = UsageLog::new(Arc::new(Archive::new(folder.path())));
    for (n, (tenant, gpus, hours_ago)) in attempts.iter().enumerate() {
        let end_ms = now_ms - hours_ago * HOUR_MS;
        log.note(AttemptUsage {
            key: AttemptKey { job: JobId([n as u8; 20]), epoch: Epoch(1) },
            tenant: (*tenant).into(),
            user: Some("<i>ada</i>".into()),
            model: Some("H100".into()),
            gpus_milli: gpus * 1_000,
            inference: false,
            priority: 50,
            first: true,
            queued_at: Some(WallTime(end_ms - HOUR_MS - 5_000)),
            placed_at: None,
            started_at: Some(WallTime(end_ms - HOUR_MS)),
            end: Some((Outcome::Exited(0), WallTime(end_ms))),
        });
    }
    let report = fake.view().members[&fake.me].report.clone().expect("a report");
    let mut site = report.capacity.clone().expect("a capacity");
    site.price_milli = 2_000;
    let clock = move || Now { mono: starling_base::Instant(0), wall: WallTime(now_ms) };
    starter.start(site, Vec::new(), Box::new(|_| None), clock).expect("starts");
    fake.state.lock().expect("state").usage = Some(log);
    (fake, folder)
}

fn mesh() -> (Router, [tempfile::TempDir; 2]) {
    let now_ms = wall_now().0;
    let (a, at_a) = cluster("a", now_ms, &[("vision", 4, 1), ("speech", 1, 3)]);
    let (b, at_b) = cluster("b", now_ms, &[("vision", 2, 1), ("vision", 5, 5)]);
    b.knows("a", None);
    a.knows("b", Some(router(b)));
    a.knows("c", None);
    (router(a), [at_a, at_b])
}

async fn rows(app: &Router, query: &str, fields: &[&str]) -> Value {
    let (status, usage) = json_of(app, "GET", &format!("/v1/usage?{query}"), "").await;
    assert_eq!((status, &usage["unanswered"]), (200, &json!(["c"])), "{usage}");
    let all = usage["rows"].as_array().expect("rows").iter().chain([&usage["total"]]);
    all.map(|row| fields.iter().map(|field| row[field].clone()).collect::<Value>()).collect()
}

#[tokio::test]
async fn clusters_add_up_and_a_peak_counts_only_what_ran_together() {
    let (app, _folders) = mesh();
    let wanted = json!([
        [{"tenant": "vision"}, 3, 11.0, 6.0],
        [{"tenant": "speech"}, 1, 1.0, 1.0],
        [{}, 4, 12.0, 6.0],
    ]);
    assert_eq!(rows(&app, "", &["group", "jobs", "gpu_hours", "peak_gpus"]).await, wanted);
    let wanted =
        json!([[{"cluster": "b", "kind": "training"}], [{"cluster": "a", "kind": "training"}], [{}]]);
    assert_eq!(rows(&app, "by=cluster,kind,cluster", &["group"]).await, wanted);
    let series = rows(&app, "since=8h&step=2h&tenant=vision", &["gpu_hours_series", "cost_usd"]).await;
    let hours: Vec<f64> = serde_json::from_value(series[0][0].clone()).expect("numbers");
    assert!(hours.len() >= 4 && (hours.iter().sum::<f64>() - 11.0).abs() < 1e-4, "{series}");
    assert!((series[0][1].as_f64().expect("a cost") - 22.0).abs() < 1e-4, "{series}");
}

#[tokio::test]
async fn a_member_sees_only_its_tenants_and_names_stay_text() {
    let (app, _folders) = mesh();
    let who = Principal {
        role: Role::Viewer,
        tenants: ["speech".to_owned()].into(),
        ..Principal::administrator("bo")
    };
    let own = app.clone().layer(axum::Extension(Caller::User(Arc::new(who))));
    assert_eq!(rows(&own, "by=cluster", &["gpu_hours", "peak_gpus"]).await, json!([[1.0, 1.0], [1.0, 1.0]]));
    assert_eq!(rows(&own, "tenant=vision", &["jobs"]).await, json!([[0]]));
    let request = axum::http::Request::get("/usage?by=user&since=24h").body(axum::body::Body::empty());
    let page = app.oneshot(request.expect("a request")).await.expect("an answer").into_body();
    let page = axum::body::to_bytes(page, 1 << 20).await.expect("a body");
    let page = String::from_utf8_lossy(&page);
    assert!(
        page.contains("&lt;i&gt;ada") && !page.contains("<i>") && page.contains("<rect class=\"b0\""),
        "{page}"
    );
    assert!(page.contains("did not answer: c."), "{page}");
}

#[test]
fn periods_are_read_in_any_time_zone_and_adjacent_ones_do_not_overlap() {
    let now_ms = timestamp::parse("2026-07-10T12:34:56Z").expect("a time").0;
    let period = |since: &str, until: &str| {
        let query = UsageQuery { since: since.into(), until: until.into(), ..UsageQuery::default() };
        let period = Asked::of(&query, now_ms).expect("valid").rounded(now_ms).period;
        [period.start, period.end].map(|ms| timestamp::to_rfc3339(WallTime(ms))[5..19].to_owned())
    };
    assert_eq!(period("", ""), ["06-10T12:00:00", "07-10T12:34:56"]);
    assert_eq!(period("90m", "30m"), ["07-10T11:04:56", "07-10T12:04:56"]);
    assert_eq!(period("2026-06-01", "2026-07-01T00:00:00+05:30"), ["06-01T00:00:00", "06-30T18:00:00"]);
    assert_eq!(period("2026-07-01T00:00:00+05:30", "2027-01-01"), ["06-30T18:00:00", "07-10T12:34:56"]);
    assert_eq!(period("3d", "90m"), ["07-07T12:00:00", "07-10T11:04:56"]);
    assert_eq!(period("1h", "2h"), ["07-10T11:34:56", "07-10T11:34:56"]);
    for (query, named) in [
        (UsageQuery { since: "last week".into(), ..UsageQuery::default() }, "2026-06-01"),
        (UsageQuery { by: "team".into(), ..UsageQuery::default() }, "tenant, user"),
        (UsageQuery { step: "90m".into(), ..UsageQuery::default() }, "whole hours"),
    ] {
        let error = Asked::of(&query, now_ms).err().expect("refused").to_string();
        assert!(error.contains(named), "{error}");
    }
}
