//! Reads one attempt's samples from the cluster that keeps them.

use std::time::Duration;

use starling_base::Epoch;
use starling_client::documents::{SamplesDocument, SamplesWithNotices};
use starling_model::report::Liveness;
use starling_model::{AttemptSummary, JobRecord};
use starling_os::task;
use starling_protocol::api::AttemptKey;

use crate::api::peers::forward;
use crate::api::{Api, ApiError, ApiResult, files};

/// A job's page does not wait longer for its charts.
pub(super) const SHOWN_WITHIN: Duration = Duration::from_secs(1);

pub(super) fn is_alive(api: &Api, attempt: &AttemptSummary) -> bool {
    api.handle.view().members.get(&attempt.cluster).is_some_and(|member| member.liveness == Liveness::Alive)
}

/// The samples of one attempt, if its cluster is alive and answers at once.
pub(super) async fn promptly(
    api: &Api,
    record: &JobRecord,
    attempt: &AttemptSummary,
) -> Option<SamplesWithNotices> {
    if !is_alive(api, attempt) {
        return None;
    }
    tokio::time::timeout(SHOWN_WITHIN, of(api, record, Some(attempt.epoch))).await.ok()?.ok()
}

pub(super) async fn of(api: &Api, record: &JobRecord, epoch: Option<Epoch>) -> ApiResult<SamplesWithNotices> {
    // Reported metrics are a part of the job's output.
    starling_controllers::datasets::inside::require_inside_for(api, record).await?;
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
                serde_json::from_slice(&forward::read_answer(answer).await?)
                    .map_err(|_| ApiError::Internal("samples"))?;
            document.sampled.idle.take_if(|_| attempt.outcome.is_some());
            Ok(document)
        }
    }
}

pub(super) async fn here(api: &Api, key: AttemptKey, may_run: bool) -> ApiResult<SamplesWithNotices> {
    let handle = api.handle.clone();
    // The samples may lie on a shared file system that hangs.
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
