//! `POST /v1/jobs/{id}/resume`: submits the job that continues an ended one.
//!
//! A job is continued by at most one other. Its record names that one, and until it does, an idempotency key stands in.

use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::json;
use starling_base::JobId;
use starling_client::documents::{ResumeRequest, SubmitDocument, wall_now};
use starling_model::files::{Role, StoredTree};
use starling_model::origin::{self, GitState};
use starling_model::report::Liveness;
use starling_model::sbatch::{self, batch_script};
use starling_model::{JobRecord, JobSpec, reserved};
use starling_protocol::api::ClientError;
use tokio::time::Instant;

use super::files::{error, upload};
use super::input::{self, Bounded, Segment};
use super::input_rights::{self, Origin};
use super::limits::MoreTime;
use super::{Api, ApiError, ApiResult, audit, jobs, resolve, secrets};

/// How long one request waits for the old job's files, and then for its record to name the new job.
const STORED_WITHIN: Duration = Duration::from_secs(3);
const LINKED_WITHIN: Duration = Duration::from_secs(15);
const FALSE_STARTS_MAX: usize = 100;

/// The handler.
pub async fn resume(
    State(api): State<Api>,
    id: Segment,
    headers: HeaderMap,
    more_time: Option<Extension<MoreTime>>,
    body: Bounded,
) -> ApiResult<Response> {
    let changes: ResumeRequest = body.json()?;
    let id = resolve::resolve(&api, &id.0).await?;
    let old = resolve::get(&api, id).await?;
    audit::concerns_job(&old);
    api.require_control_of(&old)?;
    let taken = Box::pin(successor(&api, &headers, &old, &changes)).await?;
    audit::outcome(&format!("job {id} is resumed as {}", taken.id));
    if let Some(code) = changes.code.as_ref().or(old.spec.code()) {
        Box::pin(upload::await_code(&api, taken.id, code, more_time.as_deref())).await?;
    }
    // The caller's next command may use the old id, and must then reach the new job.
    if !matches!(
        read_when(&api, id, LINKED_WITHIN, |old| old.resumed_as() == Some(taken.id)).await,
        Ok(Some(_))
    ) {
        let message =
            format!("job {} is resumed as {}, but its record does not say so yet", id.short(), taken.id);
        return Err(error(
            StatusCode::GATEWAY_TIMEOUT,
            "outcome_unknown",
            message,
            "use the new id, or resume it again",
        ));
    }
    Ok((StatusCode::CREATED, [("location", format!("/v1/jobs/{}", taken.id))], Json(taken)).into_response())
}

/// Finds or submits the job that continues `old`. One that ended before it took over the checkpoints does not count.
async fn successor(
    api: &Api,
    headers: &HeaderMap,
    old: &JobRecord,
    changes: &ResumeRequest,
) -> ApiResult<SubmitDocument> {
    let mut known = old.resumed_as();
    for _ in 0..FALSE_STARTS_MAX {
        if let Some(id) = known {
            let next = resolve::get(api, id).await?;
            if !next.state.is_final() || next.waits_for().next().is_none() {
                return existing(api, old.id(), &next, changes);
            }
        }
        let key = format!("resume-{}", known.unwrap_or(old.id()));
        known = match submit(api, headers, old.id(), key, changes).await {
            Ok(SubmitDocument { id, existed: true, .. })
            | Err(ApiError::Core(ClientError::KeyReused(id))) => Some(id),
            taken => return taken,
        };
    }
    let id = old.id().short();
    Err(ApiError::Conflict(format!(
        "{FALSE_STARTS_MAX} jobs in a row could not take over from job {id}; `starling jobs` says why"
    )))
}

async fn submit(
    api: &Api,
    headers: &HeaderMap,
    id: JobId,
    key: String,
    changes: &ResumeRequest,
) -> ApiResult<SubmitDocument> {
    let (received, short) = (wall_now(), id.short());
    let Some(old) = read_when(api, id, STORED_WITHIN, |old| !is_storing(api, old)).await? else {
        let message = format!("job {short} is still storing its last checkpoint or its outputs");
        return Err(error(StatusCode::CONFLICT, "outputs_not_ready", message, "try again in a moment"));
    };
    let mut spec = old.resumed_spec().map_err(|why| {
        let hint = format!("`starling job show {short}` shows its state and its checkpoints");
        error(StatusCode::CONFLICT, "refused", why, &hint)
    })?;
    apply(api, changes, &mut spec)?;
    jobs::admit(api, &mut spec, true, false)?;
    let mut options = spec.options();
    if let Some(resumed) = &mut options.resumes {
        resumed.source_tenants = input_rights::source_tenants(api, &old).await;
    }
    spec.set_options(&options);
    input_rights::require(api, &jobs::Named::default(), &spec, Origin::Job(&old)).await?;
    starling_controllers::datasets::submit::require_stored(api, &spec).await?;
    if !spec.secrets.is_empty() {
        secrets::Checks::default().check(api, &spec).await?;
    }
    // The image stays pinned as it was, and the old job's holders have its code.
    if changes.code.is_some() {
        upload::check_code(api, &spec).await?;
    }
    let view = api.handle.view();
    starling_model::origin::inherit_tie(&mut spec, &old.spec, |cluster| view.members.contains_key(cluster));
    jobs::create(api, headers, Box::new(spec), Some(key), received).await
}

/// The answer to a repeated request, unless it asks for something that the first did not.
fn existing(api: &Api, old: JobId, next: &JobRecord, changes: &ResumeRequest) -> ApiResult<SubmitDocument> {
    let id = next.id();
    if next.spec.options().resumes.is_none_or(|resumed| resumed.birth.id() != old) {
        return Err(ClientError::KeyReused(id).into());
    }
    let mut wanted = JobSpec::clone(&next.spec);
    apply(api, changes, &mut wanted)?;
    if wanted != *next.spec {
        let (old, id) = (old.short(), id.short());
        let message = format!("job {old} has already been resumed as {id}, with other code or limits");
        let hint = format!("resume {id} when it has ended; `starling cancel {id}` ends it now");
        return Err(error(StatusCode::CONFLICT, "conflict", message, &hint));
    }
    let homes = next.homes().iter().map(|home| home.peer.clone()).collect();
    Ok(SubmitDocument { id, homes, existed: true, hints: jobs::hints(id), warnings: Vec::new() })
}

fn apply(api: &Api, changes: &ResumeRequest, spec: &mut JobSpec) -> ApiResult<()> {
    // The limits are read as a job file's, so that they have the same bounds.
    let mut file = json!({ "run": "true", "retries": changes.retries.unwrap_or(spec.retries) });
    if let Some(limit) = &changes.max_runtime {
        file["max_runtime"] = json!(limit);
    }
    if let Some(memory) = &changes.memory {
        file["resources"] = json!({ "memory": memory });
    }
    let read =
        input::submission(&HeaderMap::new(), file.to_string().as_bytes(), &api.handle.spec_defaults())?.spec;
    let invalid = |mistake: String| Err(ApiError::InvalidSpec(vec![mistake]));
    let warning = spec.warn.as_ref().and_then(|warn| warn.before);
    if let Some(before) = warning.filter(|before| read.max_runtime.is_some_and(|limit| limit <= *before)) {
        return invalid(format!("max_runtime: must be longer than the job's warn.before, which is {before}"));
    }
    (spec.retries, spec.max_runtime) = (read.retries, read.max_runtime.or(spec.max_runtime));
    if changes.memory.is_some() {
        let (lines, _) = sbatch::directives(batch_script(&spec.run).unwrap_or_default());
        if !spec.groups.list.is_empty() || !lines.is_empty() {
            return invalid("memory: the job's groups or #SBATCH lines decide it; resume without it".into());
        }
        spec.resources.memory = read.resources.memory;
    }
    let Some(code) = changes.code else { return Ok(()) };
    if spec.requirements.mounts.iter().any(|mount| mount.upload.is_some()) {
        return invalid(
            "code: cannot be replaced, because it also holds the job's mounts; resume without new code"
                .into(),
        );
    }
    let git =
        changes.git_commit.as_ref().map(|commit| GitState::new(commit, changes.git_dirty == Some(true)));
    if git == Some(None) {
        return invalid("git_commit: must be a full hash, as `git rev-parse HEAD` prints it".into());
    }
    if spec.code() != Some(&code) {
        origin::forget_folder(spec);
        git.iter().flatten().for_each(|git| git.write(&mut spec.env));
        // The new code may come from any folder, so a script runs in its own only if that has the same contents.
        if batch_script(&spec.run).is_some() {
            reserved::SUBMIT_INODE.set(&mut spec.env, &0);
        }
    }
    spec.files.get_or_insert_default().code = Some(code);
    // Only an sbatch script runs in a folder that it has also uploaded.
    if batch_script(&spec.run).is_none() {
        spec.workdir = None;
    }
    Ok(())
}

/// Whether the job is ending, and a newer checkpoint or more outputs can still come from its last attempt.
fn is_storing(api: &Api, job: &JobRecord) -> bool {
    let view = api.handle.view();
    let cluster = job.attempts.last().and_then(|attempt| view.members.get(&attempt.cluster));
    if cluster.is_none_or(|member| member.liveness == Liveness::Lost) {
        return false;
    }
    if !job.state.is_final() {
        return job.cancel.is_some();
    }
    let is_on_its_way =
        |stored: &StoredTree| !stored.copies.iter().any(|copy| copy.confirmed || copy.problem.is_some());
    let outputs = job.files.trees.iter().filter(|stored| matches!(stored.role, Role::Outputs(_)));
    let newest = job.files.checkpoints().next_back().map(|(_, stored)| stored);
    job.files.checkpointing.saving.or(job.files.collecting).is_some()
        || outputs.chain(newest).any(is_on_its_way)
}

/// The job's record once it is `ready`, or none if that takes too long.
async fn read_when(
    api: &Api,
    id: JobId,
    within: Duration,
    ready: impl Fn(&JobRecord) -> bool,
) -> ApiResult<Option<JobRecord>> {
    let (deadline, mut pause) = (Instant::now() + within, Duration::from_millis(10));
    while Instant::now() < deadline {
        let record = resolve::get(api, id).await?;
        if ready(&record) {
            return Ok(Some(record));
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(500));
    }
    Ok(None)
}
