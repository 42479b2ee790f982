//! Serves what an attempt has used and the metrics that it has reported. They are kept at the attempt's cluster.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use starling_base::{Epoch, JobId};
use starling_client::documents::{SamplesDocument, SamplesWithNotices};
use starling_host::task;
use starling_model::report::Liveness;
use starling_model::{AttemptSummary, JobRecord};
use starling_protocol::api::AttemptKey;

use super::input::{Q, Segment};
use super::{Api, ApiError, ApiResult, files, resolve};

/// A job's page does not wait longer for its charts.
const SHOWN_WITHIN: Duration = Duration::from_secs(1);

/// The query of a request for samples.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SamplesQuery {
    epoch: Option<u64>,
}

/// `GET /v1/jobs/{id}/samples`
pub async fn get(
    State(api): State<Api>,
    id: Segment,
    Q(query): Q<SamplesQuery>,
) -> ApiResult<Json<SamplesWithNotices>> {
    let record = resolve::get(&api, resolve::resolve(&api, &id.0).await?).await?;
    of(&api, &record, query.epoch.map(Epoch)).await.map(Json)
}

/// Those of the job's newest attempt that has run, if its cluster is alive and answers at once.
pub async fn newest(api: &Api, record: &JobRecord) -> Option<SamplesWithNotices> {
    let attempt = record.attempts.iter().rfind(|attempt| attempt.started_at.is_some())?;
    promptly(api, record, attempt).await
}

/// Those of one attempt, if its cluster is alive and answers at once.
pub async fn promptly(api: &Api, record: &JobRecord, attempt: &AttemptSummary) -> Option<SamplesWithNotices> {
    api.handle.view().members.get(&attempt.cluster).filter(|member| member.liveness == Liveness::Alive)?;
    tokio::time::timeout(SHOWN_WITHIN, of(api, record, Some(attempt.epoch))).await.ok()?.ok()
}

async fn of(api: &Api, record: &JobRecord, epoch: Option<Epoch>) -> ApiResult<SamplesWithNotices> {
    // Reported metrics are a part of the job's output.
    starling_control::datasets::inside::require_inside_for(api, record).await?;
    let job = record.id();
    let attempt =
        record.attempts.iter().rfind(|a| epoch.map_or(a.started_at.is_some(), |epoch| a.epoch == epoch));
    match (attempt, epoch) {
        (None, None) => {
            Ok(SamplesWithNotices::new(SamplesDocument { epoch: 0, samples: None, idle: None }, Vec::new()))
        }
        (None, Some(epoch)) => Err(ApiError::NotFound(format!("attempt {epoch} in the record of job {job}"))),
        (Some(attempt), _) if attempt.cluster == api.name => {
            here(api, AttemptKey { job, epoch: attempt.epoch }, attempt.outcome.is_none()).await
        }
        (Some(attempt), _) => {
            let uri = format!("/v1/local/jobs/{job}/samples?epoch={}", attempt.epoch);
            let request = api.request_to(&attempt.cluster, "GET", uri, Vec::new());
            let answer = api
                .handle
                .proxy_within(&attempt.cluster, request, &files::download_of(record, "samples"))
                .await?;
            let mut document: SamplesWithNotices =
                serde_json::from_slice(&resolve::read_answer(answer).await?)
                    .map_err(|_| ApiError::Internal("samples"))?;
            document.sampled.idle.take_if(|_| attempt.outcome.is_some());
            Ok(document)
        }
    }
}

/// `GET /v1/local/jobs/{id}/samples`
pub async fn local(
    State(api): State<Api>,
    id: Segment,
    Q(query): Q<SamplesQuery>,
) -> ApiResult<Json<SamplesWithNotices>> {
    let job: JobId = id.0.parse().map_err(|e: starling_base::IdError| ApiError::BadRequest(e.to_string()))?;
    let epoch = query
        .epoch
        .map(Epoch)
        .ok_or_else(|| ApiError::BadRequest("the parameter epoch is required".into()))?;
    if !api.sees_all_here() {
        // Another tenant's job is not found.
        resolve::get(&api, job).await?;
    }
    here(&api, AttemptKey { job, epoch }, true).await.map(Json)
}

async fn here(api: &Api, key: AttemptKey, may_run: bool) -> ApiResult<SamplesWithNotices> {
    let handle = api.handle.clone();
    // They may lie on a shared file system that hangs.
    let read = task::spawn_blocking(move || {
        let running = handle.sampled_attempts().into_iter().find(|attempt| may_run && attempt.job == key.job);
        let sampled = SamplesDocument {
            epoch: key.epoch.0,
            samples: handle.samples(key),
            idle: running.and_then(|attempt| attempt.idle),
        };
        SamplesWithNotices::new(sampled, handle.notices(key))
    });
    read.await.map_err(|_| ApiError::Internal("samples"))
}
