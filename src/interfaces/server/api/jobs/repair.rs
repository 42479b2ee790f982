//! `POST /v1/jobs/{id}/repair`: resumes or reruns the failed jobs of an array, as many as one request has time for.

use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::{Extension, Json};
use futures::future::{join_all, try_join_all};
use serde::Deserialize;
use starling_base::{CompactSort, JobId};
use starling_client::documents::{
    JobDetails, RepairDocument, RepairRefusal, RepairedJob, ResumeRequest, SubmitDocument,
};
use starling_model::record::stand_in::has_stand_ins;
use starling_model::{JobRecord, JobState};
use starling_protocol::ClientRequest;
use tokio::time::Instant;

use super::resume::{self, Request, Start};
use crate::api::record::resolve;
use crate::api::record::stand_ins::{self, ArrayJobs};
use crate::api::request::audit;
use crate::api::request::input::{BoundedBody, PathSegment, Q};
use crate::api::request::limits::MoreTime;
use crate::api::spec::input_rights;
use crate::api::{Api, ApiError, ApiResult};

const AT_ONCE: usize = 16;
/// After this long, a request begins no further jobs.
const BEGUN_WITHIN: Duration = Duration::from_secs(5);
const WARNINGS_MAX: usize = 4;

/// The query of a repair.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepairQuery {
    /// Reruns the jobs, instead of resuming them.
    #[serde(default)]
    afresh: bool,
    /// The first index to look at.
    #[serde(default)]
    from: u32,
}

/// The handler.
pub async fn repair(
    State(api): State<Api>,
    id: PathSegment,
    Q(query): Q<RepairQuery>,
    headers: HeaderMap,
    more_time: Option<Extension<MoreTime>>,
    body: BoundedBody,
) -> ApiResult<Json<RepairDocument>> {
    let changes: ResumeRequest = body.json()?;
    let array = resume::controlled(&api, &id.0).await?;
    input_rights::require_of_job(&api, &array).await?;
    if array.array.is_none() {
        return Err(resume::refusal(&array, format!("job {} is not an array", array.id().short())));
    }
    let mut failed = Vec::new();
    for job in Box::pin(ArrayJobs::read(&api, array.id())).await?.jobs {
        if let Some(of) = &job.array_of
            && of.index >= query.from
            && needs_repair(&array, &job)
        {
            failed.push((of.index, job.id));
        }
    }
    failed.compact_sort();
    let mut document = RepairDocument::default();
    document.id = array.id();
    document.warnings = warnings(&array, failed.len());
    let request =
        Request { api: &api, headers: &headers, changes: &changes, more_time: more_time.as_deref() };
    let start = if query.afresh { Start::Beginning } else { Start::Progress };
    let deadline = Instant::now() + BEGUN_WITHIN;
    for batch in failed.chunks(AT_ONCE) {
        if Instant::now() >= deadline {
            document.next = document.next.or(batch.first().map(|(index, _)| *index));
            document.remaining += batch.len() as u32;
            continue;
        }
        let mut replacements = Vec::new();
        for (_, job) in batch {
            replacements.push(replace(request, *job, start));
        }
        let answers = join_all(replacements).await;
        for (&(index, _), answer) in batch.iter().zip(answers) {
            note(&mut document, index, answer)?;
        }
    }
    audit::outcome(&format!("{} jobs of array {} are replaced", document.jobs.len(), array.id()));
    Ok(Json(document))
}

async fn replace(request: Request<'_>, job: JobId, start: Start) -> ApiResult<SubmitDocument> {
    let old = resolve::get(request.api, job).await?;
    Box::pin(resume::replace(request, &old, start)).await
}

/// A job that a person has picked out and cancelled stays cancelled.
fn needs_repair(array: &JobRecord, job: &JobDetails) -> bool {
    job.state == JobState::Failed
        || job.state == JobState::Cancelled && (job.cancelled_by.is_none() || array.cancel.is_some())
}

fn warnings(array: &JobRecord, failed: usize) -> Vec<String> {
    let (Some(spec), Some(state)) = (&array.spec.array, &array.array) else { return Vec::new() };
    let mut warnings = Vec::new();
    if array.state.is_final() && state.opened < spec.len() {
        let id = array.id().short();
        let missing = spec.len() - state.opened;
        warnings.push(format!(
            "the array ended before it created {missing} of its jobs; `starling rerun {id}` runs the whole array again"
        ));
    }
    if failed > spec.at_once as usize {
        warnings
            .push(format!("the array's limit of {} at a time does not hold for the new jobs", spec.at_once));
    }
    warnings
}

/// Adds one job's outcome. Only a conflict concerns that job alone, so any other error ends the request.
fn note(document: &mut RepairDocument, index: u32, answer: ApiResult<SubmitDocument>) -> ApiResult<()> {
    match answer {
        Ok(taken) => {
            document.jobs.push(RepairedJob { index, id: taken.id });
            for warning in taken.warnings {
                if document.warnings.len() < WARNINGS_MAX && !document.warnings.contains(&warning) {
                    document.warnings.push(warning);
                }
            }
        }
        Err(error) => {
            let (status, body) = error.into_body();
            if status != StatusCode::CONFLICT {
                return Err(ApiError::Passed(status, body));
            }
            document.refused.push(RepairRefusal { index, message: body.message });
        }
    }
    Ok(())
}

/// Cancels the unfinished stand-ins of an array that has just been cancelled, and returns its state with them. Any
/// other job gives `None`.
pub(super) async fn cancel_stand_ins(api: &Api, job: JobId, by: &str) -> ApiResult<Option<JobState>> {
    // The job's own cancel has succeeded, which a failed read must not hide.
    let Some(array) = resolve::get(api, job).await.ok().filter(has_stand_ins) else { return Ok(None) };
    let mut unfinished = Vec::new();
    for stand_in in ArrayJobs::read(api, job).await?.stand_ins {
        if !stand_in.record.state.is_final() {
            unfinished.push(stand_in.record.id());
        }
    }
    for batch in unfinished.chunks(AT_ONCE) {
        let mut cancels = Vec::new();
        for job in batch {
            cancels.push(api.call(ClientRequest::Cancel { job: *job, by: by.to_owned() }));
        }
        try_join_all(cancels).await?;
    }
    let state = stand_ins::counted(api, &array).await?.state;
    Ok(Some(if state.is_final() && !unfinished.is_empty() { JobState::Cancelled } else { state }))
}
