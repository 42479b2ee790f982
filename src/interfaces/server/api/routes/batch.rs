//! Submits many jobs in one request, and handles each as if it had been submitted alone. See docs/development/decisions/11-batching.md.

use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequest, Request, State};
use axum::http::{StatusCode, request};
use serde::Deserialize;
use serde_json::value::RawValue;
use starling_client::documents::{BATCH_JOBS_MAX, BatchDocument, BatchEntry, wall_now};
use tokio::time::Instant;

use super::audit::PendingEntry;
use crate::api::files::upload;
use crate::api::request::input::{self, BoundedBody, Q};
use crate::api::request::limits::REQUEST_SECS;
use crate::api::spec::input_rights::Origin;
use crate::api::spec::lookups::SubmitLookups;
use crate::api::{Api, ApiError, ApiResult, jobs};

/// The time limit of each job. It is less than the request's, so that a slow job does not take the others' answers with
/// it.
const JOB_SECS: u64 = REQUEST_SECS - 5;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Batch<'a> {
    #[serde(borrow)]
    jobs: Vec<&'a RawValue>,
}

/// An empty query. Unknown parameters are refused, so that a caller who asks for a dry run gets no real jobs.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NoQuery {}

/// `POST /v1/submissions`
pub async fn submit(
    State(api): State<Api>,
    _: Q<NoQuery>,
    head: request::Parts,
    request: Request,
) -> ApiResult<Json<BatchDocument>> {
    // The clock starts before the body is read, because a slow upload counts against the request's own time limit too.
    let until = Instant::now() + Duration::from_secs(JOB_SECS);
    let body = BoundedBody::from_request(request, &()).await?;
    if input::key(&head.headers)?.is_some() {
        let text = r#"Idempotency-Key: a key is of one job: give each as {"spec": …, "key": …}"#;
        return Err(ApiError::BadRequest(text.into()));
    }
    let text = input::text(&body.0)?;
    let Batch { jobs } =
        serde_json::from_str(&text).map_err(|e| ApiError::BadRequest(format!("body: {e}")))?;
    if !(1..=BATCH_JOBS_MAX).contains(&jobs.len()) {
        return Err(ApiError::BadRequest(format!("jobs: not 1 to {BATCH_JOBS_MAX}")));
    }
    // Each job counts as a request; the first has this request's own permit.
    let _permits = api.request_permits(jobs.len() as u64 - 1)?;
    let lookups = SubmitLookups::default();
    let jobs = futures::future::join_all(jobs.iter().map(|job| one(&api, &head, job, &lookups, until))).await;
    Ok(Json(BatchDocument { jobs }))
}

async fn one(
    api: &Api,
    head: &request::Parts,
    job: &RawValue,
    lookups: &SubmitLookups,
    until: Instant,
) -> BatchEntry {
    let audited = PendingEntry::new(api, &head.method, "/v1/jobs", &head.uri, &head.extensions);
    let received = wall_now();
    let taken = tokio::time::timeout_at(until, async {
        let (spec, key) =
            jobs::read_submission(api, &head.headers, job.get().as_bytes(), lookups, Origin::File).await?;
        let code = spec.code().copied();
        Ok((jobs::check_and_create(api, &head.headers, lookups, spec, key, received).await?, code))
    });
    let durable = async {
        let (job, code) = taken.await.unwrap_or(Err(ApiError::TooSlow(JOB_SECS)))?;
        if let Some(code) = code {
            Box::pin(upload::await_code(api, job.id, &code, head.extensions.get())).await?;
        }
        Ok::<_, ApiError>(job)
    };
    let result = match &audited {
        Some(audited) => audited.during(durable).await,
        None => durable.await,
    };
    let (status, id, entry) = match result {
        Ok(job) => (StatusCode::CREATED, Some(job.id.to_string()), BatchEntry::Taken(job)),
        Err(error) => {
            let (status, error) = error.into_body();
            (status, None, BatchEntry::Failed { status: status.as_u16(), error })
        }
    };
    if let Some(mut audited) = audited {
        audited.answered(status, id.as_deref());
    }
    entry
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::http::Request;
    use serde_json::{Value, json};
    use starling_peering::eventlog::EventLog;
    use tower::ServiceExt;

    use super::*;
    use crate::api::tests::json_of;
    use crate::api::{Watched, router, routes};
    use crate::fake::Fake;

    const PATH: &str = "/v1/submissions";

    fn batch(jobs: usize) -> String {
        json!({ "jobs": vec![json!({ "run": "true" }); jobs] }).to_string()
    }

    async fn stored(app: &axum::Router) -> usize {
        json_of(app, "GET", "/v1/jobs", "").await.1["jobs"].as_array().expect("a list").len()
    }

    #[tokio::test]
    async fn each_job_has_its_own_answer_and_its_own_entry_in_the_audit() {
        let fake = Fake::new("a");
        let folder = tempfile::tempdir().expect("a folder");
        let log = EventLog::open(folder.path()).expect("opens");
        fake.state.lock().expect("state").log = Some(log.clone());
        let app = router(fake);
        let body = r#"{"jobs": [{"run": "a"}, {"spec": "speed: 9"}, {"spec": "run: b", "key": "k"},
            {"spec": "run: c", "key": "k"}, {"run": "d", "run": "e"}]}"#;
        let (status, answer) = json_of(&app, "POST", PATH, body).await;
        let said = |job: &Value| {
            (job["status"].as_u64().unwrap_or(201), job["id"].as_str().unwrap_or_default().to_owned())
        };
        let mut jobs: Vec<_> = answer["jobs"].as_array().expect("a list").iter().map(said).collect();
        assert_eq!(jobs.iter().map(|job| job.0).collect::<Vec<_>>(), [201, 422, 201, 409, 422]);
        assert_eq!((status, stored(&app).await), (200, 2));

        let entries = log.audit_entries(9).await.expect("read").into_iter().map(|entry| entry.note);
        let mut noted: Vec<_> = entries.map(|note| (u64::from(note.status), note.object)).collect();
        jobs.push((200, String::new()));
        jobs.sort();
        noted.sort();
        assert_eq!(noted, jobs);
    }

    #[tokio::test]
    async fn a_request_that_is_refused_stores_nothing() {
        let app = router(Fake::new("a"));
        for (query, body, wanted) in [
            ("", batch(0), 400),
            ("", batch(BATCH_JOBS_MAX + 1), 400),
            ("", batch(9_000), 413),
            ("?dry_run=true", batch(1), 400),
            ("", r#"{"jobs": [{"run": "a"}], "key": "k"}"#.into(), 400),
            ("", r#"{"jobs": [{"run": "a"}], "jobs": [{"run": "b"}]}"#.into(), 400),
            ("", r#"{"jobs": [{"run": "a"}, {"run""#.into(), 400),
        ] {
            assert_eq!(json_of(&app, "POST", &format!("{PATH}{query}"), &body).await.0, wanted, "{body:.80}");
        }
        let keyed = Request::post(PATH).header("idempotency-key", "k").body(Body::from(batch(2)));
        assert_eq!(app.clone().oneshot(keyed.expect("a request")).await.expect("answers").status(), 400);
        assert_eq!(stored(&app).await, 0);
    }

    #[tokio::test]
    async fn each_job_counts_against_the_requests_at_once() {
        let api = Api::new(Fake::new("a"), Watched::default());
        let mut others: Vec<_> = std::iter::from_fn(|| api.request_permits(1).ok()).collect();
        others.truncate(others.len() - 3);
        let app = routes::build(api);
        for (jobs, wanted) in [(4, 503), (3, 200), (3, 200)] {
            assert_eq!(json_of(&app, "POST", PATH, &batch(jobs)).await.0, wanted);
        }
        assert_eq!(stored(&app).await, 6);
    }
}
