//! `PATCH /v1/jobs/{id}`, which changes a job's priority, time limit or start time, or holds it.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use serde_json::json;
use starling_client::documents::{EditRequest, EditedJob, wall_now};
use starling_model::mesh::feature::Feature;
use starling_model::record::Birth;
use starling_model::record::edit::{Edit, owed_limit, raises_running_limits};
use starling_model::record::extension::Amendment;
use starling_model::spec::sbatch;
use starling_model::spec::start_after::StartAfter;
use starling_model::{JobRecord, JobSpec};
use starling_protocol::{ClientRequest, ClientResponse};

use crate::api::record::resolve;
use crate::api::request::input::{self, BoundedBody, PathSegment};
use crate::api::request::limits::{Caller, caller_name};
use crate::api::{Api, ApiError, ApiResult};

/// How many jobs of an array are changed at once.
const PARTS_AT_ONCE: usize = 32;
/// How long a request waits for a running attempt to get its longer time limit.
const RAISED_WITHIN: Duration = Duration::from_secs(8);

/// `PATCH /v1/jobs/{id}`
pub async fn edit(
    State(api): State<Api>,
    caller: Option<Extension<Caller>>,
    id: PathSegment,
    body: BoundedBody,
) -> ApiResult<Json<EditedJob>> {
    let record = resolve::get(&api, resolve::resolve(&api, &id.0).await?).await?;
    crate::api::request::audit::concerns_job(&record);
    api.require_control_of(&record)?;
    let edit = read(&api, &body.json()?, caller_name(caller))?;
    if let Some(older) = api.handle.view().members.values().find(|m| m.supports(Feature::Edits).is_no()) {
        let peer = &older.peer;
        return Err(ApiError::Conflict(format!(
            "{peer} runs a version that cannot change jobs; upgrade it first"
        )));
    }
    let view = api.handle.view();
    // The version check is skipped for a job that has a start time already, because older peers leave such a job alone.
    if edit.start_after.is_some()
        && record.start_time().is_none()
        && let Some(older) = view.members.values().find(|m| m.supports(Feature::LaterStarts).is_no())
    {
        let peer = &older.peer;
        return Err(ApiError::Conflict(format!(
            "{peer} runs a version without start times; upgrade it first"
        )));
    }
    let script = sbatch::directives(sbatch::batch_script(&record.spec.run).unwrap_or_default()).0;
    if edit.max_runtime.is_some()
        && record.spec.max_runtime.is_some()
        && sbatch::last(&script, "time").is_some()
        && let Some(older) = view.members.values().find(|m| m.supports(Feature::ScriptLimits).is_no())
    {
        let peer = &older.peer;
        return Err(ApiError::Conflict(format!(
            "{peer} runs a version that keeps a script's --time; upgrade it first"
        )));
    }
    Box::pin(check(&api, &record.spec, &edit)).await?;
    let changed = api.amend(record.birth.clone(), Amendment::Edit(edit.clone())).await?;
    let mut warnings = Box::pin(edit_parts(&api, &changed, &edit)).await;
    if edit.max_runtime.is_some() {
        warnings.extend(Box::pin(await_raised_limit(&api, &changed, &edit)).await);
    }
    let before = record.spec.priority;
    let spec = &changed.spec;
    if changed.placement.is_some()
        && spec.priority < before
        && spec.may_be_preempted()
        && spec.checkpoint.is_none()
    {
        warnings.push(format!(
            "job {} has no checkpoint, so it loses its work if a job of a higher priority preempts it, which can \
             happen at once; its priority was {before}",
            changed.id().short()
        ));
    }
    Ok(Json(EditedJob::new(&changed, warnings)))
}

/// Waits for the running attempt to get the job's time limit. Returns a warning if it has not.
async fn await_raised_limit(api: &Api, record: &JobRecord, edit: &Edit) -> Option<String> {
    let cluster = &record.placement.as_ref()?.cluster;
    owed_limit(record)?;
    let then = if record.spec.outlasts_site_limits() {
        "continues from its checkpoint"
    } else {
        "runs again from the beginning"
    };
    if edit.fixed_limits.contains(cluster) {
        return Some(format!("the running attempt stops at its earlier time limit, and the job then {then}"));
    }
    let has_ended = |now: &JobRecord| now.placement.is_none() || now.epoch != record.epoch;
    let is_settled = |now: &JobRecord| has_ended(now) || owed_limit(now).is_none();
    // The job has been changed, so a failed read is no error.
    if let Ok(Some(now)) = super::resume::read_when(api, record.id(), RAISED_WITHIN, is_settled).await {
        return has_ended(&now)
            .then(|| "the running attempt has ended before it got the new time limit".into());
    }
    Some(format!(
        "the running attempt does not have the new time limit yet. It gets none while {cluster} is unreachable, the \
         tenant's GPU-hours or another tenant's reservation leave no room, or its supervisor is too old. If it stops \
         at the earlier limit, the job {then}; `starling job show {}` gives the time left",
        record.id().short()
    ))
}

/// Reads the values as a job file's, so that they have the same forms and bounds.
fn read(api: &Api, request: &EditRequest, caller: String) -> ApiResult<Edit> {
    if *request == EditRequest::default() {
        return Err(ApiError::BadRequest(
            "nothing to change: give start_after, priority, max_runtime or hold".into(),
        ));
    }
    let mut file = json!({ "run": "true" });
    if let Some(priority) = &request.priority {
        file["priority"] = priority.clone();
    }
    if let Some(limit) = &request.max_runtime {
        file["max_runtime"] = json!(limit);
    }
    if let Some(start) = &request.start_after {
        file["start_after"] = json!(start);
    }
    let spec =
        input::submission(&HeaderMap::new(), file.to_string().as_bytes(), &api.handle.spec_defaults())?.spec;
    let priority = request.priority.as_ref().map(|_| spec.priority);
    let from_now = spec.options().start_after.map(|start| StartAfter::at(start.time(wall_now())));
    let start_after = request.start_after.as_ref().map(|_| from_now.unwrap_or(StartAfter::NOW));
    let view = api.handle.view();
    let fixed = view.members.values().filter(|member| !raises_running_limits(member));
    Ok(Edit {
        priority,
        max_runtime: spec.max_runtime,
        held_by: request.hold.then_some(caller),
        start_after,
        fixed_limits: fixed.map(|member| member.peer.clone()).collect(),
    })
}

/// Makes the checks of a submit that the edit bears on.
async fn check(api: &Api, old: &JobSpec, edit: &Edit) -> ApiResult<()> {
    let new = edit.applied_to(old);
    if let Some(priority) = edit.priority.filter(|priority| *priority > old.priority) {
        api.require_priority(priority, &format!("not {priority}"))?;
    }
    let Some(limit) = edit.max_runtime else { return Ok(()) };
    if let Some(before) = old.warn.as_ref().and_then(|warn| warn.before).filter(|before| limit <= *before) {
        let mistake = format!("max_runtime: must be longer than the job's warn.before, which is {before}");
        return Err(ApiError::InvalidSpec(vec![mistake]));
    }
    let Some(why) = refusal(api, new).await? else { return Ok(()) };
    // A refusal that the unchanged spec gets too, such as a full disk, has nothing to do with the edit.
    if refusal(api, old.clone()).await?.as_ref() == Some(&why) {
        return Ok(());
    }
    Err(ApiError::Conflict(format!(
        "the job was not changed, because it could not run with that time limit: {why}"
    )))
}

async fn refusal(api: &Api, spec: JobSpec) -> ApiResult<Option<String>> {
    match api.call(ClientRequest::WhySpec { spec: Box::new(spec) }).await? {
        ClientResponse::Why(report) => Ok(report.refused),
        _ => Err(ApiError::Internal("why")),
    }
}

/// Edits the jobs that an array has already created, and says which were left as they were. Jobs that are created later
/// take the edit from the array's record.
async fn edit_parts(api: &Api, record: &JobRecord, edit: &Edit) -> Vec<String> {
    let ranks = record.array.iter().flat_map(|array| array.living());
    let parts: Vec<Birth> = ranks.filter_map(|rank| record.child_birth(rank)).collect();
    let amend = |birth| Box::pin(api.amend(birth, Amendment::Edit(edit.clone())));
    let mut results = stream::iter(parts).map(amend).buffer_unordered(PARTS_AT_ONCE);
    let mut left = BTreeMap::<String, u32>::new();
    while let Some(result) = results.next().await {
        use starling_model::record::Refused::Final;
        use starling_protocol::api::ClientError::{NoSuchJob, Refused};
        let why = match result {
            Ok(_) | Err(ApiError::Core(Refused(Final(_)))) => continue,
            Err(ApiError::Core(NoSuchJob(_))) => {
                "the job is still being created, so repeat the command".into()
            }
            Err(error) => error.to_string(),
        };
        *left.entry(why).or_default() += 1;
    }
    left.into_iter().map(|(why, count)| format!("for {count} of the array's jobs, {why}")).collect()
}
