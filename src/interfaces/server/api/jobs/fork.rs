//! `POST /v1/jobs/{id}/fork`: submits a job that starts from a checkpoint of another, which is left as it is.

use std::time::Duration;

use axum::Extension;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use serde::Deserialize;
use starling_base::JobId;
use starling_client::documents::{ResumeRequest, SubmitDocument};
use starling_model::record::fork::{is_stored, parent_of, spec_to_fork};
use starling_model::record::resume::is_false_start;
use starling_model::{JobRecord, JobSpec};
use starling_protocol::api::ClientError;

use super::resume::{self, Request, STORED_WITHIN, read_when};
use crate::api::record::resolve;
use crate::api::request::audit;
use crate::api::request::input::{self, BoundedBody, PathSegment, Q};
use crate::api::request::limits::MoreTime;
use crate::api::spec::input_rights;
use crate::api::{Api, ApiError, ApiResult};

/// How long a request waits until the fork's own record holds the checkpoint.
const TAKEN_WITHIN: Duration = Duration::from_secs(15);

/// The query of a fork.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ForkQuery {
    /// A name such as `1.3`, or `latest`.
    checkpoint: Option<String>,
}

/// The handler.
pub async fn fork(
    State(api): State<Api>,
    id: PathSegment,
    Q(query): Q<ForkQuery>,
    headers: HeaderMap,
    more_time: Option<Extension<MoreTime>>,
    body: BoundedBody,
) -> ApiResult<Response> {
    let changes: ResumeRequest = body.json()?;
    let key = input::key(&headers)?;
    let parent = resume::controlled(&api, &id.0).await?;
    input_rights::require_of_job(&api, &parent).await?;
    let name = query.checkpoint.filter(|name| name != "latest");
    let request =
        Request { api: &api, headers: &headers, changes: &changes, more_time: more_time.as_deref() };
    let mut taken = match Box::pin(submit(request, parent.id(), name.as_deref(), key)).await {
        Err(ApiError::Core(ClientError::KeyReused(first))) => {
            repeated(request, parent.id(), name.as_deref(), first).await?
        }
        taken => taken?,
    };
    audit::outcome(&format!("job {} is forked as {}", parent.id(), taken.id));
    resume::await_code(request, &parent, taken.id).await?;
    // From then on, it does not matter what becomes of the parent.
    let has_checkpoint = |fork: &JobRecord| fork.files.checkpoints().any(|(_, tree)| is_stored(tree));
    let short = taken.id.short();
    match read_when(&api, taken.id, TAKEN_WITHIN, |fork| fork.state.is_final() || has_checkpoint(fork)).await
    {
        Ok(Some(fork)) if is_false_start(&fork) => {
            return Err(resume::refusal(&parent, format!("the fork {short} has ended: {}", fork.reason)));
        }
        Ok(Some(_)) => {}
        _ => taken.warnings.push(format!(
            "the fork has not taken over its checkpoint yet; `starling job show {short}` shows when it has"
        )),
    }
    Ok(resume::created(taken))
}

async fn submit(
    request: Request<'_>,
    id: JobId,
    name: Option<&str>,
    key: Option<String>,
) -> ApiResult<SubmitDocument> {
    let api = request.api;
    // A checkpoint that has just been listed is stored within moments.
    let is_ready = |parent: &JobRecord| {
        let mut newest_first = parent.files.checkpoints().rev();
        let wanted =
            newest_first.find(|(checkpoint, _)| name.is_none_or(|name| checkpoint.to_string() == name));
        wanted.is_none_or(|(_, tree)| is_stored(tree))
    };
    read_when(api, id, STORED_WITHIN, is_ready).await?;
    let parent = resume::when_stored(api, id).await?;
    let before = spec_to_fork(&parent, name).map_err(|why| resume::refusal(&parent, why))?;
    require_apart(&parent, &resume::apply(request.changes, &before)?)?;
    let mut taken = Box::pin(resume::submit(request, &parent, &before, key)).await?;
    if !before.requirements.volumes.is_empty() {
        let warning =
            format!("the fork has the same volumes as job {}, so both may write the same files", id.short());
        taken.warnings.push(warning);
    }
    Ok(taken)
}

/// Fails if the fork would take its parent's name, or write into its parent's folder.
fn require_apart(parent: &JobRecord, fork: &JobSpec) -> ApiResult<()> {
    if fork.name == parent.spec.name {
        let mistake = "name: a fork needs another name than its parent, because a name means the newest job";
        return Err(ApiError::InvalidSpec(vec![mistake.into()]));
    }
    if fork.workdir.is_some() {
        let id = parent.id().short();
        return Err(resume::refusal(
            parent,
            format!("job {id} may run in a folder of its own, in which a fork would overwrite its files"),
        ));
    }
    Ok(())
}

/// The fork that an idempotency key stands for. `latest` may mean a newer checkpoint than it did at the first request.
async fn repeated(
    request: Request<'_>,
    parent: JobId,
    name: Option<&str>,
    first: JobId,
) -> ApiResult<SubmitDocument> {
    let fork = resolve::get(request.api, first).await?;
    let has_same_start = parent_of(&fork.spec).is_some_and(|(from, point)| {
        from == parent && name.is_none_or(|name| point.checkpoint().to_string() == name)
    });
    if has_same_start && resume::has_changes(&fork, request.changes)? {
        return Ok(resume::repeated(&fork));
    }
    Err(ClientError::KeyReused(first).into())
}
