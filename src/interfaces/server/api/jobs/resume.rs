//! `POST /v1/jobs/{id}/resume`: submits the job that continues an ended one. Forks and reruns are submitted
//! through the same steps.
//!
//! A job is continued by at most one successor, which the old job's record names. Until the record does, an idempotency
//! key prevents a second successor.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use serde_json::json;
use starling_base::JobId;
use starling_client::documents::{ResumeRequest, SubmitDocument, wall_now};
use starling_model::files::{Role, StoredTree};
use starling_model::record::array::array_behind;
use starling_model::record::extension::Amendment;
use starling_model::record::rerun::never_started;
use starling_model::record::resume::{is_false_start, is_from_outputs, spec_to_resume};
use starling_model::record::stand_in;
use starling_model::report::Liveness;
use starling_model::spec::origin::{self, GitState};
use starling_model::spec::reserved;
use starling_model::spec::sbatch::{ENVIRONMENT_MARKER, batch_script};
use starling_model::spec::sweep::change::with_values;
use starling_model::spec_input::{require_same_regions, with_changes};
use starling_model::{JobRecord, JobSpec, JobState};
use starling_protocol::api::ClientError;
use tokio::time::Instant;

use super::rerun;
use crate::api::error::explained;
use crate::api::files::upload;
use crate::api::record::document::parent_of;
use crate::api::record::resolve;
use crate::api::request::audit;
use crate::api::request::input::{BoundedBody, PathSegment};
use crate::api::request::limits::MoreTime;
use crate::api::spec::checkpoint_interval;
use crate::api::spec::input_rights::{self, Origin};
use crate::api::spec::lookups::SubmitLookups;
use crate::api::{Api, ApiError, ApiResult, images, jobs, secrets};

/// How long one request waits for the old job's files.
pub(super) const STORED_WITHIN: Duration = Duration::from_secs(3);
const FALSE_STARTS_MAX: usize = 100;

/// A request for a job that is made from another.
#[derive(Clone, Copy)]
pub(super) struct Request<'a> {
    pub api: &'a Api,
    pub headers: &'a HeaderMap,
    pub changes: &'a ResumeRequest,
    pub more_time: Option<&'a MoreTime>,
}

/// Where the job that replaces an ended one starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// At the old job's checkpoint, or else with its outputs.
    Progress,
    Beginning,
}

/// The handler.
pub async fn resume(
    State(api): State<Api>,
    id: PathSegment,
    headers: HeaderMap,
    more_time: Option<Extension<MoreTime>>,
    body: BoundedBody,
) -> ApiResult<Response> {
    let changes: ResumeRequest = body.json()?;
    let old = controlled(&api, &id.0).await?;
    let request =
        Request { api: &api, headers: &headers, changes: &changes, more_time: more_time.as_deref() };
    Ok(created(Box::pin(replace(request, &old, Start::Progress)).await?))
}

/// The record of the job that a request names, if the caller may control it.
pub(super) async fn controlled(api: &Api, text: &str) -> ApiResult<JobRecord> {
    let old = resolve::get(api, resolve::resolve(api, text).await?).await?;
    audit::concerns_job(&old);
    api.require_control_of(&old)?;
    Ok(old)
}

pub(super) fn created(taken: SubmitDocument) -> Response {
    (StatusCode::CREATED, [("location", format!("/v1/jobs/{}", taken.id))], Json(taken)).into_response()
}

/// Finds or submits the job that stands for `old`, and makes the record of `old` name it.
pub(super) async fn replace(
    request: Request<'_>,
    old: &JobRecord,
    start: Start,
) -> ApiResult<SubmitDocument> {
    let id = old.id();
    let taken = Box::pin(successor(request, old, start)).await?;
    audit::outcome(&format!("job {id} is resumed as {}", taken.id));
    // The caller's next command may use the old id, and must then reach the new job.
    if link(request.api, old, taken.id).await.is_err() {
        let message =
            format!("job {} is resumed as {}, but its record does not say so yet", id.short(), taken.id);
        return Err(explained(
            StatusCode::GATEWAY_TIMEOUT,
            "outcome_unknown",
            message,
            "use the new id, or repeat the request",
        ));
    }
    await_code(request, old, taken.id).await?;
    Ok(taken)
}

async fn link(api: &Api, old: &JobRecord, new: JobId) -> ApiResult<()> {
    // The array is marked first, so that it never has a stand-in which its readers do not look for.
    if let Some(array) = parent_of(api, old).await?
        && !stand_in::has_stand_ins(&array)
    {
        api.amend(array.birth, Amendment::HasStandIns).await?;
    }
    let link = Amendment::Successor(Box::new(resolve::get(api, new).await?.birth));
    if !old.is_amended(&link) {
        api.amend(old.birth.clone(), link).await?;
    }
    Ok(())
}

/// Waits until the code of the job that was made from `old` is durable.
pub(super) async fn await_code(request: Request<'_>, old: &JobRecord, new: JobId) -> ApiResult<()> {
    match request.changes.code.as_ref().or(old.spec.code()) {
        Some(code) => Box::pin(upload::await_code(request.api, new, code, request.more_time)).await,
        None => Ok(()),
    }
}

/// Finds or submits the job that stands for `old`. A successor does not count if it was deleted, or if it ended
/// before it took over the checkpoints.
async fn successor(request: Request<'_>, old: &JobRecord, start: Start) -> ApiResult<SubmitDocument> {
    let mut known = old.resumed_as();
    for _ in 0..FALSE_STARTS_MAX {
        if let Some(id) = known
            && let Some(next) = resolve::existing(request.api, id).await?
            && !is_false_start(&next)
        {
            return existing(old.id(), &next, request.changes, start);
        }
        let key = format!("resume-{}", known.unwrap_or(old.id()));
        let submitted = if start == Start::Beginning || never_started(old) {
            Box::pin(rerun::submit(request, old, true, Some(key))).await
        } else {
            Box::pin(continue_job(request, old.id(), key)).await
        };
        known = match submitted {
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

/// The job's record once nothing more can come from an attempt that is ending. The client repeats a request that fails
/// here.
pub(super) async fn when_stored(api: &Api, id: JobId) -> ApiResult<JobRecord> {
    read_when(api, id, STORED_WITHIN, |old| !is_storing(api, old)).await?.ok_or_else(|| {
        let message = format!("job {} is still storing its last checkpoint or its outputs", id.short());
        explained(StatusCode::CONFLICT, "outputs_not_ready", message, "try again in a moment")
    })
}

/// The error for a job from which the new one cannot be made.
pub(super) fn refusal(old: &JobRecord, why: String) -> ApiError {
    let hint = format!("`starling job show {}` shows its state and its checkpoints", old.id().short());
    explained(StatusCode::CONFLICT, "refused", why, &hint)
}

async fn continue_job(request: Request<'_>, id: JobId, key: String) -> ApiResult<SubmitDocument> {
    let old = when_stored(request.api, id).await?;
    let may_end_otherwise = *request.changes != ResumeRequest::default() || old.state != JobState::Succeeded;
    let before = spec_to_resume(&old, may_end_otherwise).map_err(|why| refusal(&old, why))?;
    Box::pin(submit(request, &old, &before, Some(key))).await
}

/// Applies the request's changes to a spec that was made from `old`, checks it like any submission, and creates the job.
pub(super) async fn submit(
    request: Request<'_>,
    old: &JobRecord,
    before: &JobSpec,
    key: Option<String>,
) -> ApiResult<SubmitDocument> {
    let Request { api, headers, changes, .. } = request;
    let received = wall_now();
    let short = old.id().short();
    let mut spec = apply(changes, &with_parameters(api, changes, before).await?)?;
    let names = |key: &str| changes.changes.contains_key(key);
    let mut warnings = Vec::from_iter(starting_point(old, &spec)?);
    if before.env.contains_key(ENVIRONMENT_MARKER) {
        warnings.push(format!(
            "the new job lacks the variables that job {short} inherited from its submitter's shell, because those are \
             removed when a job ends. If the script needs them, cancel it and use sbatch again"
        ));
    }
    jobs::admit(api, &mut spec, true, names("priority"))?;
    let mut options = spec.options();
    if let Some(resumed) = &mut options.resumes {
        resumed.source_tenants = input_rights::source_tenants(api, old).await;
    }
    if let Some(rerun) = &mut options.reruns {
        rerun.source_tenants = input_rights::source_tenants(api, old).await;
    }
    spec.set_options(&options);
    let lookups = SubmitLookups::default();
    if names("data") {
        Box::pin(lookups.datasets.resolve(api, &mut spec)).await?;
        require_same_regions(before, &spec).map_err(|why| ApiError::InvalidSpec(vec![why]))?;
    }
    input_rights::require(api, &lookups, &spec, Origin::Job(old)).await?;
    starling_controllers::datasets::submit::require_stored(api, &spec).await?;
    if !spec.secrets.is_empty() {
        secrets::SecretChecks::default().check(api, &spec).await?;
    }
    if spec.requirements.checkpoint_auto && !before.requirements.checkpoint_auto {
        Box::pin(checkpoint_interval::IntervalLookups::default().resolve(api, &mut spec)).await;
    }
    // The old job's holders have its code, and its image stays pinned unless one is named.
    if changes.code.is_some() {
        upload::check_code(api, &spec).await?;
    }
    if names("image") {
        spec.image_digest = None;
        reserved::IMAGE_ARCHITECTURES.remove(&mut spec.env);
        warnings.extend(Box::pin(images::pin(api, &mut spec)).await);
        warnings.extend(Box::pin(images::settle_entry_point(api, &mut spec)).await?);
    }
    if names("env") {
        warnings.extend(spec.credential_warning());
    }
    if names("notify") {
        warnings.extend(crate::incidents::submitters::warning(api, &spec));
    }
    let view = api.handle.view();
    if names("checkpoint") && view.members.len() > 1 {
        warnings.extend(spec.checkpoint_warning());
    }
    warnings.extend(origin::inherit_tie(&mut spec, &old.spec, |cluster| view.members.contains_key(cluster)));
    Ok(SubmitDocument { warnings, ..jobs::create(api, headers, Box::new(spec), key, received).await? })
}

/// The spec with the request's values for the parameters of its sweep.
async fn with_parameters(api: &Api, changes: &ResumeRequest, spec: &JobSpec) -> ApiResult<JobSpec> {
    if changes.parameters.is_empty() {
        return Ok(spec.clone());
    }
    let invalid = |mistake: &str| ApiError::InvalidSpec(vec![format!("parameters: {mistake}")]);
    let array = if spec.options().parameters.is_empty() { None } else { array_behind(spec) };
    let Some(array) = array else {
        return Err(invalid(
            "the job is not a trial of a sweep; name one as ID.INDEX, or give a new command",
        ));
    };
    let Some(array) = resolve::existing(api, array).await? else {
        return Err(invalid("the job's sweep is no longer kept; give a new command instead"));
    };
    let gets_new_command = changes.changes.contains_key("run");
    with_values(spec, &array.spec, &changes.parameters, gets_new_command).map_err(|why| invalid(&why))
}

/// Says what the new job starts from, unless that is a checkpoint. It fails if the job would not find its checkpoint.
fn starting_point(old: &JobRecord, new: &JobSpec) -> ApiResult<Option<String>> {
    let id = old.id().short();
    if new.options().resumes.is_none() {
        let keeps_own_files =
            new.workdir.is_some() || new.checkpoint.is_some() && new.checkpointing().is_none();
        return Ok((keeps_own_files && !never_started(old)).then(|| {
            format!("Starling does not empty the job's own folder or checkpoint path, so it may find the files of job {id}")
        }));
    }
    if is_from_outputs(new) {
        let start = match old.files.outputs() {
            Some(_) => "so the new job starts with its outputs in the working folder",
            None => "and no outputs, so nothing is restored for the new job",
        };
        return Ok(Some(format!("job {id} has no checkpoint, {start}")));
    }
    let place = |spec: &JobSpec| {
        let folders = BTreeSet::from_iter(spec.options().checkpoint_paths);
        (spec.checkpoint.as_ref().map(|checkpoint| checkpoint.path.clone()), folders)
    };
    if place(&old.spec) == place(new) {
        return Ok(None);
    }
    Err(ApiError::InvalidSpec(vec![format!(
        "checkpoint: its path cannot change, because the new job continues from the checkpoint of job {id}; leave \
         the path out, and the job still gets all other outputs back"
    )]))
}

/// The answer to a repeated request, unless it asks for something that the first did not.
fn existing(
    old: JobId,
    next: &JobRecord,
    changes: &ResumeRequest,
    start: Start,
) -> ApiResult<SubmitDocument> {
    let id = next.id();
    if stand_in::replaced_by(next) != Some(old) {
        return Err(ClientError::KeyReused(id).into());
    }
    let starts_elsewhere = start == Start::Beginning && next.spec.options().resumes.is_some();
    if starts_elsewhere || !has_changes(next, changes)? {
        let old = old.short();
        let id = id.short();
        let message = format!("job {old} has already been resumed as {id}, with other code or settings");
        let hint = format!("resume {id} when it has ended; `starling cancel {id}` ends it now");
        return Err(explained(StatusCode::CONFLICT, "conflict", message, &hint));
    }
    Ok(repeated(next))
}

/// Whether the job already has the code and settings that a request asks for.
pub(super) fn has_changes(job: &JobRecord, changes: &ResumeRequest) -> ApiResult<bool> {
    let has = |spec: &JobSpec| apply(changes, spec).map(|asked| asked == origin::untied(spec.clone()));
    let own = job.spec.options().parameters;
    if changes.parameters.iter().any(|(name, value)| own.get(name) != Some(value)) {
        return Ok(false);
    }
    // `job set` may have changed the job since.
    Ok(has(&job.spec)? || has(&starling_model::record::edit::unedited(job))?)
}

/// The answer to a request that has already made this job.
pub(super) fn repeated(job: &JobRecord) -> SubmitDocument {
    let id = job.id();
    let homes = job.homes().iter().map(|home| home.peer.clone()).collect();
    SubmitDocument { id, homes, existed: true, hints: jobs::hints(id), warnings: Vec::new() }
}

/// The spec with the request's keys and code, and without a tie to a cluster.
pub(super) fn apply(changes: &ResumeRequest, spec: &JobSpec) -> ApiResult<JobSpec> {
    let mut keys = changes.changes.clone();
    keys.extend(changes.max_runtime.as_ref().map(|limit| ("max_runtime".to_owned(), json!(limit))));
    keys.extend(changes.retries.map(|retries| ("retries".to_owned(), json!(retries))));
    if let Some(memory) = &changes.memory
        && let Some(resources) = keys.entry("resources").or_insert(json!({})).as_object_mut()
    {
        resources.insert("memory".into(), json!(memory));
    }
    let mut spec = with_changes(spec, &keys).map_err(ApiError::InvalidSpec)?;
    replace_code(changes, &mut spec)?;
    spec.env.remove(ENVIRONMENT_MARKER);
    Ok(spec)
}

fn replace_code(changes: &ResumeRequest, spec: &mut JobSpec) -> ApiResult<()> {
    let invalid = |mistake: String| Err(ApiError::InvalidSpec(vec![mistake]));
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
        for git in git.iter().flatten() {
            git.write(&mut spec.env);
        }
        // The new code may come from any folder, so the recorded inode is cleared. A batch script then runs in its
        // original folder only if that folder has the same contents.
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
    // A job that goes on from a checkpoint does not get the new files that nobody asked to keep.
    if newest.is_some() && starling_model::record::files::new_files::were_left(job) {
        return job.files.checkpointing.saving.is_some() || newest.is_some_and(is_on_its_way);
    }
    job.files.checkpointing.saving.or(job.files.collecting).is_some()
        || outputs.chain(newest).any(is_on_its_way)
}

/// The job's record once it is `ready`, or none if that takes too long.
pub(super) async fn read_when(
    api: &Api,
    id: JobId,
    within: Duration,
    ready: impl Fn(&JobRecord) -> bool,
) -> ApiResult<Option<JobRecord>> {
    let deadline = Instant::now() + within;
    let mut pause = Duration::from_millis(10);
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
