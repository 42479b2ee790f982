//! `POST /v1/jobs/{id}/rerun`: runs a job again from the beginning, with the same code and inputs.
//!
//! The rerun of a job that did not succeed stands for it, as a resumed job does. Any other rerun is a job of its own.

use axum::Extension;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use starling_client::documents::{ResumeRequest, SubmitDocument};
use starling_model::record::rerun::{rename_source, spec_to_rerun};
use starling_model::spec::after::On;
use starling_model::{JobRecord, JobSpec, JobState};

use super::resume::{self, Request, Start};
use crate::api::error::explained;
use crate::api::record::document::parent_of;
use crate::api::record::stand_ins;
use crate::api::request::audit;
use crate::api::request::input::{self, BoundedBody, PathSegment};
use crate::api::request::limits::MoreTime;
use crate::api::spec::lookups::SubmitLookups;
use crate::api::spec::{job_inputs, repaired_arrays};
use crate::api::{Api, ApiError, ApiResult};

/// The handler.
pub async fn rerun(
    State(api): State<Api>,
    id: PathSegment,
    headers: HeaderMap,
    more_time: Option<Extension<MoreTime>>,
    body: BoundedBody,
) -> ApiResult<Response> {
    let changes: ResumeRequest = body.json()?;
    let key = input::key(&headers)?;
    let mut old = resume::controlled(&api, &id.0).await?;
    if old.cancel.is_some() && !old.state.is_final() {
        // The new job is to stand for one that has just been cancelled.
        old = resume::when_stored(&api, old.id()).await?;
    }
    let request =
        Request { api: &api, headers: &headers, changes: &changes, more_time: more_time.as_deref() };
    if matches!(stand_ins::counted(&api, &old).await?.state, JobState::Failed | JobState::Cancelled) {
        return Ok(resume::created(Box::pin(resume::replace(request, &old, Start::Beginning)).await?));
    }
    let taken = Box::pin(submit(request, &old, false, key)).await?;
    audit::outcome(&format!("job {} is run again as {}", old.id(), taken.id));
    resume::await_code(request, &old, taken.id).await?;
    Ok(resume::created(taken))
}

/// Submits the job that runs `old` again.
pub(super) async fn submit(
    request: Request<'_>,
    old: &JobRecord,
    replaces: bool,
    key: Option<String>,
) -> ApiResult<SubmitDocument> {
    let array = parent_of(request.api, old).await?;
    let mut spec = spec_to_rerun(old, array.as_ref(), replaces).map_err(|why| resume::refusal(old, why))?;
    Box::pin(follow_dependencies(request.api, old, &mut spec)).await?;
    Box::pin(resume::submit(request, old, &spec, key)).await
}

/// Makes the new job wait for the jobs that now stand for the unmet dependencies of `old`.
async fn follow_dependencies(api: &Api, old: &JobRecord, spec: &mut JobSpec) -> ApiResult<()> {
    let lookups = SubmitLookups::default();
    let mut options = spec.options();
    for array in &mut options.after_each {
        *array = job_inputs::latest(api, &lookups, &array.id().to_string()).await?.birth.clone();
    }
    spec.set_options(&options);
    let inputs_from = options.reruns.map(|rerun| rerun.inputs_from).unwrap_or_default();
    for after in std::mem::take(&mut spec.after) {
        let id = after.birth.id();
        if after.on == On::Any && inputs_from.contains(&id) {
            spec.after.push(after);
            continue;
        }
        let parent = job_inputs::latest(api, &lookups, &id.to_string()).await?;
        let state = stand_ins::counted(api, &parent).await?.state;
        if state.is_final() && !after.on.met_by(state) {
            return Err(still_unmet(old, &parent, state));
        }
        rename_source(spec, id, parent.id());
        job_inputs::wait_for(api, spec, &parent, after.on);
        repaired_arrays::wait_for_stand_ins(api, spec, &parent, after.on).await?;
    }
    Ok(())
}

fn still_unmet(old: &JobRecord, parent: &JobRecord, state: JobState) -> ApiError {
    let id = parent.id().short();
    let needs = format!("job {} needs {} ({id})", old.id().short(), parent.spec.name);
    if state == JobState::Succeeded {
        let message = format!("{needs} to fail, but that has succeeded");
        return explained(StatusCode::CONFLICT, "refused", message, "submit it without that dependency");
    }
    let ended = if state == JobState::Failed { "has failed" } else { "was cancelled" };
    let hint = format!("`starling resume {id} --dependents` goes on with that job, and brings this one back");
    explained(StatusCode::CONFLICT, "refused", format!("{needs} to succeed, but that {ended}"), &hint)
}
