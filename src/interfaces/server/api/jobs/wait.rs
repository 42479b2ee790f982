//! The long poll that waits until a job has ended and its outputs are durable.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use starling_base::{JobId, Span};
use starling_client::documents::{JobDetails, OutputsState, WaitDetails};
use starling_protocol::api::{ClientError, Event};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use super::causes;
use crate::api::files::whole;
use crate::api::record::resolve;
use crate::api::request::input::{self, PathSegment, Q};
use crate::api::{Api, ApiError, ApiResult};

const WAIT_MAX: Span = Span::secs(600);
const WAIT_DEFAULT: Span = Span::secs(60);
/// How long the answer waits for new files that nobody asked to keep, so that it can usually say what became of them.
const NEW_FILES_WITHIN: Duration = Duration::from_secs(5);

/// The query of a wait, whose `timeout` is a duration such as `30s`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WaitQuery {
    timeout: Option<String>,
}

/// `GET /v1/jobs/{id}/wait`: answers when the job is final and its outputs are durable, or the time is up.
pub async fn wait(
    State(api): State<Api>,
    id: PathSegment,
    Q(query): Q<WaitQuery>,
) -> ApiResult<Json<WaitDetails>> {
    let timeout = match &query.timeout {
        Some(text) => input::span("timeout", text, WAIT_MAX)?,
        None => WAIT_DEFAULT,
    };
    let _permit = api.stream_permit()?;
    let deadline = Instant::now() + timeout.to_std();
    let mut events = api.handle.events();
    let job = resolve::resolve(&api, &id.0).await?;
    // The record is polled with a growing pause, because events may be lost. An event only ends a pause early.
    let mut pause = Duration::from_millis(250);
    let mut has_seen_end = false;
    let mut settled_at = None;
    loop {
        let document = match current_document(&api, job).await {
            Ok(document) => document,
            // Too few replicas answer at the moment, which may change before the deadline.
            Err(error @ ApiError::Core(ClientError::Unknown { .. })) => {
                if Instant::now() + pause >= deadline {
                    return Err(error);
                }
                tokio::time::sleep(pause).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        let is_over = document.is_settled()
            && (!is_storing_new_files(&document)
                || settled_at.get_or_insert_with(Instant::now).elapsed() >= NEW_FILES_WITHIN);
        if is_over || Instant::now() >= deadline {
            return Ok(Json(document.into()));
        }
        if document.done && !has_seen_end {
            has_seen_end = true;
            // Only the outputs are still being copied, and small ones are durable within moments.
            pause = Duration::from_millis(20);
        }
        let until = deadline.min(Instant::now() + pause);
        let _ = tokio::time::timeout_at(until, next_event_of(&mut events, job)).await;
        pause = (pause * 2).min(Duration::from_secs(2));
    }
}

fn is_storing_new_files(settled: &JobDetails) -> bool {
    let files = settled.files.as_ref();
    files.is_some_and(|files| files.outputs_state == OutputsState::Copying && files.outputs_problem.is_none())
}

async fn current_document(api: &Api, job: JobId) -> ApiResult<JobDetails> {
    let record = resolve::get(api, job).await?;
    let mut document = whole::awaited(api, &record).await?;
    if document.done {
        Box::pin(causes::complete(api, &record, &mut document)).await;
    }
    Ok(document)
}

/// Returns after an event about this job, or after events were lost, since one of those may have been about it.
async fn next_event_of(events: &mut Receiver<Arc<Event>>, job: JobId) {
    loop {
        match events.recv().await {
            Ok(event) if event.job == Some(job) => return,
            Ok(_) => {}
            Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
