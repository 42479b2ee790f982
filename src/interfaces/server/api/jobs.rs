//! The handlers for jobs. This file submits, shows, explains and cancels a job, and publishes its checkpoints.
//!
//! A submission takes these steps:
//!
//! 1. `read_submission` parses the spec, checks the caller's rights, and resolves the jobs and datasets that it names.
//! 2. `check_code_and_image` checks the uploaded code, and pins the image to a digest.
//! 3. `create` has the core create the job's record, and returns once a majority of its replicas has it on disk.
//! 4. If the job has code, [`submit`] waits until that is stored durably too.
//!
//! The right to submit is checked before anything is looked up, and no record exists before the third step. A
//! submission that is repeated with the same idempotency key returns the job that exists.

pub(crate) mod causes;
pub(crate) mod edit;
pub(crate) mod fork;
pub(crate) mod list;
pub(crate) mod list_reasons;
pub(crate) mod missing_inputs;
pub(crate) mod operator;
pub(crate) mod repair;
pub(crate) mod rerun;
pub(crate) mod resume;
pub(crate) mod retention;
pub(crate) mod unreachable;
pub(crate) mod wait;
pub(crate) mod why;

use std::time::Duration;

use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use schemars::JsonSchema;
use serde::Deserialize;
use starling_base::{Epoch, JobId, WallTime};
use starling_client::documents::*;
use starling_model::cause::Explanation;
use starling_model::files::staging::Staging;
use starling_model::mesh::feature::Feature;
use starling_model::record::dependency::EACH;
use starling_model::record::files::SmallLogs;
use starling_model::record::stand_in::has_stand_ins;
use starling_model::report::gpu_memory;
use starling_model::spec::job_input;
use starling_model::{JobRecord, JobSpec, JobState};
use starling_protocol::api::{AttemptView, ClientError, Look};
use starling_protocol::prefetch::Needs;
use starling_protocol::{ClientRequest, ClientResponse};

use self::why::{QUEUE_ANSWERS_WITHIN, of_job};
use super::files::{upload, whole};
use super::peers::inspect::report_of;
use super::record::{grace, last_known, listing, resolve, stand_ins};
use super::request::input::{self, BoundedBody, NoBody, PathSegment, Q};
use super::request::limits::{Caller, MoreTime, caller_name};
use super::spec::input_rights::{self, Origin};
use super::spec::job_inputs::{self, Effort};
use super::spec::lookups::SubmitLookups;
use super::spec::{copy_cost, local_volumes, repaired_arrays};
use super::streams::connect;
use super::users::entitled;
use super::{Api, ApiError, ApiResult, images};

/// The longest address of a published checkpoint.
const URI_BYTES_MAX: usize = 2_048;

/// The query of a submission. A dry run only explains where the job could run.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubmitQuery {
    #[serde(default)]
    dry_run: bool,
}

/// `POST /v1/jobs`
pub async fn submit(
    State(api): State<Api>,
    Q(query): Q<SubmitQuery>,
    headers: HeaderMap,
    more_time: Option<Extension<MoreTime>>,
    body: BoundedBody,
) -> ApiResult<Response> {
    let received = wall_now();
    let lookups = SubmitLookups::default();
    let origin = if query.dry_run { Origin::DryRun } else { Origin::File };
    job_inputs::allow_time(more_time.as_deref(), &body.0);
    let (mut spec, key) = read_submission(&api, &headers, &body.0, &lookups, origin).await?;
    if query.dry_run {
        images::pin_for_dry_run(&api, &mut spec).await;
        return Ok(Json(Box::pin(why::of_spec(&api, &spec)).await?).into_response());
    }
    let code = spec.code().copied();
    let mut document = check_and_create(&api, &headers, &lookups, spec, key, received).await?;
    document.warnings.extend(lookups.followed.into_inner());
    if let Some(code) = code {
        // Boxed, so that jobs without files do not carry this state around.
        Box::pin(upload::await_code(&api, document.id, &code, more_time.as_deref())).await?;
    }
    let location = [("location", format!("/v1/jobs/{}", document.id))];
    Ok((StatusCode::CREATED, location, Json(document)).into_response())
}

/// Parses a submission, and resolves what its spec refers to. Returns the spec and the idempotency key.
pub(super) async fn read_submission(
    api: &Api,
    headers: &HeaderMap,
    body: &[u8],
    lookups: &SubmitLookups,
    origin: Origin<'_>,
) -> ApiResult<(Box<JobSpec>, Option<String>)> {
    let submission = input::submission(headers, body, &grace::UNSET)?;
    let mut spec = Box::new(submission.spec);
    grace::fill_in(api, &mut spec);
    admit(api, &mut spec, submission.names_tenant, submission.names_priority)?;
    require_sweeps(api, &spec)?;
    let effort = if matches!(origin, Origin::DryRun) { Effort::Choose } else { Effort::Build };
    Box::pin(job_inputs::resolve(api, lookups, &mut spec, effort, submission.key.is_some())).await?;
    for (text, on) in submission.after {
        // The other job must exist already, so dependencies cannot form a cycle.
        let each = text.strip_prefix(EACH);
        let parent = job_inputs::latest(api, lookups, each.unwrap_or(&text)).await?;
        // As in Slurm, a job waits for all of the other one unless both are arrays.
        if each.is_some() && spec.array.is_some() && parent.array.is_some() {
            let mut options = spec.options();
            options.after_each.push(parent.birth.clone());
            spec.set_options(&options);
        } else {
            job_inputs::wait_for(api, &mut spec, &parent, on);
            Box::pin(repaired_arrays::wait_for_stand_ins(api, &mut spec, &parent, on)).await?;
        }
    }
    if !spec.data.is_empty() {
        Box::pin(job_inputs::await_arrays(api, lookups, &mut spec)).await?;
    }
    lookups.resolve(api, &mut spec, origin).await?;
    if !spec.requirements.volumes.is_empty() {
        let warnings = Box::pin(local_volumes::settle(api, lookups, &mut spec)).await?;
        lookups.followed.lock().await.extend(warnings);
    }
    Box::pin(connect::resolve_targets(api, lookups, &mut spec)).await?;
    let view = api.handle.view();
    if view.members.values().all(|member| member.supports(Feature::ShardWeights).is_yes()) {
        spec.weigh_groups();
    }
    Ok((spec, submission.key))
}

/// Refuses a sweep that an older member could neither store nor run. The Python package then submits a plain array.
fn require_sweeps(api: &Api, spec: &JobSpec) -> ApiResult<()> {
    if spec.array.is_some()
        && spec.options().sweep.is_some()
        && let Some(older) = api.handle.view().members.values().find(|m| m.supports(Feature::Sweeps).is_no())
    {
        let peer = &older.peer;
        return Err(ApiError::Conflict(format!(
            "{peer} runs a version that has no sweeps; upgrade it first, or submit an array"
        )));
    }
    Ok(())
}

/// Gives a job its caller's defaults, and fails unless the caller may submit it. This comes before any look-up for it.
pub(super) fn admit(
    api: &Api,
    spec: &mut JobSpec,
    names_tenant: bool,
    names_priority: bool,
) -> ApiResult<()> {
    if let Some(tenant) = api.only_tenant()
        && !names_tenant
    {
        tenant.clone_into(&mut spec.tenant);
    }
    if !names_priority {
        spec.priority = spec.priority.min(api.principal().priority_max);
    }
    gpu_memory::add_models(spec, &api.handle.view());
    api.accept(spec)?;
    entitled::require_exports(api, spec)
}

/// Checks a job's code and pins its image. Returns the warnings for its submitter.
pub(super) async fn check_code_and_image(api: &Api, spec: &mut JobSpec) -> ApiResult<Vec<String>> {
    upload::check_code(api, spec).await?;
    let mut warnings = Vec::new();
    if let Some(warning) = spec.checkpoint_warning()
        && api.handle.view().members.len() > 1
    {
        warnings.push(warning);
    }
    warnings.extend(spec.credential_warning());
    warnings.extend(crate::incidents::submitters::warning(api, spec));
    warnings.extend(images::pin(api, spec).await);
    warnings.extend(images::settle_entry_point(api, spec).await?);
    warnings.extend(copy_cost::warnings(spec, &api.handle.view()));
    Ok(warnings)
}

/// Makes the last checks and creates the job. The response has the warnings about its spec and its dependencies.
pub(super) async fn check_and_create(
    api: &Api,
    headers: &HeaderMap,
    lookups: &SubmitLookups,
    mut spec: Box<JobSpec>,
    key: Option<String>,
    received: WallTime,
) -> ApiResult<SubmitDocument> {
    let mut warnings = check_code_and_image(api, &mut spec).await?;
    let arrays = spec.options().after_each;
    for birth in spec.after.iter().map(|after| &after.birth).chain(&arrays) {
        warnings.extend(lookups.by_name.lock().await.get(&birth.id()).cloned().flatten());
    }
    let unresolved = job_input::unresolved(&spec).cloned();
    let has_inputs = unresolved.is_some() || !spec.options().inputs.is_empty();
    let created = match (create(api, headers, spec, key, received).await, unresolved) {
        (Err(refusal @ ApiError::Core(ClientError::NoStorage(_))), Some(entry)) => {
            return Err(lookups.unresolved.lock().await.get(&entry).cloned().unwrap_or(refusal));
        }
        (created, _) => created?,
    };
    if has_inputs {
        warnings.extend(Box::pin(job_inputs::await_copies(api, created.id)).await);
    }
    Ok(SubmitDocument { warnings, ..created })
}

/// How long a job that seems to fit nowhere waits for a second try. Gossip may not have brought the news of a node that
/// has just joined.
pub(super) const GOSSIP_LAG: Duration = Duration::from_secs(1);

/// Creates the record of a job that has passed every check, and waits until a majority of its replicas has it on disk.
pub(super) async fn create(
    api: &Api,
    headers: &HeaderMap,
    spec: Box<JobSpec>,
    key: Option<String>,
    received: WallTime,
) -> ApiResult<SubmitDocument> {
    // A malformed `traceparent` is ignored, as W3C Trace Context requires.
    let parent = headers.get("traceparent").and_then(|v| v.to_str().ok()?.parse().ok());
    let clusters = spec.placement.clusters.clone();
    let request = ClientRequest::SubmitUnder { spec, key, parent, received };
    let mut answer = api.call(request.clone()).await;
    if let Err(ApiError::Core(ClientError::FitsNowhere { .. } | ClientError::GroupsFitNowhere(_))) = answer {
        tokio::time::sleep(GOSSIP_LAG).await;
        answer = api.call(request).await;
    }
    match answer.map_err(|error| resolve::name_unknown_cluster(api, &clusters, error))? {
        ClientResponse::Submitted { job, homes, existed } => Ok(SubmitDocument {
            id: job,
            homes: homes.into_iter().map(|home| home.peer).collect(),
            existed,
            hints: hints(job),
            warnings: Vec::new(),
        }),
        _ => Err(ApiError::Internal("submit")),
    }
}

/// The commands that are useful after a submission.
pub(super) fn hints(job: JobId) -> Vec<String> {
    let id = job.short();
    [("logs ", " -f"), ("wait ", ""), ("why ", "")]
        .map(|(verb, flag)| ["starling ", verb, &id, flag].concat())
        .into()
}

/// The query of a read. Unknown parameters are ignored, as earlier releases ignored all.
#[derive(Deserialize)]
pub struct GetQuery {
    /// Accepts this peer's own copy of the record if no majority of its replicas answers.
    #[serde(default)]
    last_known: bool,
}

/// `GET /v1/jobs/{id}`
pub async fn get(
    State(api): State<Api>,
    id: PathSegment,
    Q(query): Q<GetQuery>,
) -> ApiResult<Json<JobDetails>> {
    let job = resolve::resolve(&api, &id.0).await?;
    let record = if query.last_known {
        match last_known::read(&api, job, &|_| true).await {
            Ok(known) if known.no_majority => {
                let mut document = api.job_document(&known.record, true);
                document.no_majority = true;
                return Ok(Json(document));
            }
            Ok(known) => known.record,
            Err(error) => return Err(listing::explain_timeout(&api, error).await),
        }
    } else {
        read_record(&api, job).await?
    };
    let mut document = whole::shown(&api, &record).await;
    let (staging, ()) =
        tokio::join!(staging(&api, &record), Box::pin(causes::complete(&api, &record, &mut document)));
    document.staging = staging;
    // A majority has just answered, whatever gossip says about the replicas.
    document.no_majority = false;
    if let Some(text) = unreachable::explain(&api, &record).await.or_else(|| grace::explain(&api, &record)) {
        document.reason = format!("{}, but {text}", document.reason);
    }
    if record.state.is_final() {
        document.result_remarks.extend(grace::explain_clearance(&api, &record));
    }
    Ok(Json(document))
}

/// Reads a record from a majority of its replicas. After a timeout, the error explains what is missing.
async fn read_record(api: &Api, job: JobId) -> ApiResult<JobRecord> {
    match resolve::get(api, job).await {
        Err(error) => Err(listing::explain_timeout(api, error).await),
        record => record,
    }
}

/// The progress of staging a job's code, data and image, as its coordinator or its attempt's cluster reports it.
/// Returns `None` if the job already runs, or if that peer does not answer in time.
pub async fn staging(api: &Api, record: &JobRecord) -> Option<Staging> {
    // A service's replica may wait for a machine to boot, which the service counts as a part of its start.
    let may_await_parts = Needs::of(&record.spec).is_some() || record.spec.requirements.replica.is_some();
    if record.state == JobState::Pending && may_await_parts {
        let why = tokio::time::timeout(QUEUE_ANSWERS_WITHIN.to_std(), of_job(api, record)).await;
        return Some(why.ok()?.ok()?.why.staging?.bounded());
    }
    attempt_staging(api, record).await
}

/// The staging progress of an attempt that is placed but does not run yet.
async fn attempt_staging(api: &Api, record: &JobRecord) -> Option<Staging> {
    if record.state != JobState::Placed {
        return None;
    }
    let placement = record.placement.as_ref()?;
    let core = report_of(api, &placement.cluster, Look::default(), QUEUE_ANSWERS_WITHIN).await.ok()?;
    let is_current = |a: &&AttemptView| a.job == record.id() && a.epoch == record.epoch;
    // The report may come from a peer of another version, so its size is bounded here.
    Some(core.attempts.iter().find(is_current)?.staging.clone()?.bounded())
}

/// `GET /v1/jobs/{id}/record`
pub async fn record(State(api): State<Api>, id: PathSegment) -> ApiResult<Json<JobRecord>> {
    let job = resolve::resolve(&api, &id.0).await?;
    let mut record = resolve::get(&api, job).await?;
    SmallLogs::withhold(&mut record);
    Ok(Json(record))
}

/// `GET /v1/jobs/{id}/why`
pub async fn why(State(api): State<Api>, id: PathSegment) -> ApiResult<Json<WhyDetails>> {
    let job = resolve::resolve(&api, &id.0).await?;
    let record = read_record(&api, job).await?;
    let mut document = of_job(&api, &record).await?;
    if record.state.is_final() && has_stand_ins(&record) {
        let counted = stand_ins::counted(&api, &record).await?;
        document.state = Some(counted.state);
        document.summary = format!("{}: {}", counted.state.as_str(), counted.reason);
        document.cause = Explanation::of_record(&counted);
    }
    if let Some(staging) = attempt_staging(&api, &record).await {
        causes::note_staging(&record, &staging, &mut document);
        document.staging = Some(staging);
    }
    Ok(Json(document))
}

/// `POST /v1/jobs/{id}/cancel`
pub async fn cancel(
    State(api): State<Api>,
    caller: Option<Extension<Caller>>,
    id: PathSegment,
    _: NoBody,
) -> ApiResult<Json<CancelDocument>> {
    let job = resolve::resolve_for_cancel(&api, &id.0).await?;
    let by = caller_name(caller);
    let ClientResponse::Cancelled { state } = api.call(ClientRequest::Cancel { job, by: by.clone() }).await?
    else {
        return Err(ApiError::Internal("cancel"));
    };
    let state = Box::pin(repair::cancel_stand_ins(&api, job, &by)).await?.unwrap_or(state);
    Ok(Json(CancelDocument { id: job, state }))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CheckpointBody {
    epoch: u64,
    uri: String,
}

/// `POST /v1/jobs/{id}/checkpoint`
pub async fn checkpoint(
    State(api): State<Api>,
    id: PathSegment,
    body: BoundedBody,
) -> ApiResult<Json<PublishedDocument>> {
    let CheckpointBody { epoch, uri } = body.json()?;
    if uri.is_empty() || uri.len() > URI_BYTES_MAX || uri.chars().any(char::is_control) {
        return Err(ApiError::BadRequest(format!(
            "uri: not 1 to {URI_BYTES_MAX} bytes without control characters"
        )));
    }
    let job = resolve::resolve(&api, &id.0).await?;
    // The next attempt loads this checkpoint, so publishing it gives control of the job. A cluster's administrator
    // is exempt, because it publishes for the jobs that run there.
    if api.own_cluster().is_none() && !api.principal().sees_all() {
        input_rights::require_of_job(&api, &resolve::get(&api, job).await?).await?;
    }
    let request = ClientRequest::Publish { job, epoch: Epoch(epoch), uri: uri.clone() };
    match api.call(request).await? {
        ClientResponse::Published => Ok(Json(PublishedDocument { id: job, epoch, uri })),
        _ => Err(ApiError::Internal("publish")),
    }
}
