//! The API handlers that keep and delete jobs, and what a job's document says of its expiry.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use starling_base::{CompactCollect, JobId};
use starling_client::documents::{JobDetails, JobDocument, JobRemoval};
use starling_model::files::{Role, StoredTree};
use starling_model::mesh::feature::Feature;
use starling_model::record::retention::Retention;
use starling_model::{JobRecord, JobState};
use starling_protocol::ClientResponse;
use starling_protocol::api::JobFilter;

use crate::api::error::explained;
use crate::api::record::document::parent_of;
use crate::api::record::resolve::{self, existing};
use crate::api::record::stand_ins;
use crate::api::request::input::{NoBody, PathSegment, Q};
use crate::api::{Api, ApiError, ApiResult};

/// How many jobs of an array one request deletes, and how many at once.
const PARTS_PER_REQUEST: u32 = 256;
const PARTS_AT_ONCE: usize = 32;
/// How many unfinished jobs are listed at once.
const PAGE: usize = 2_000;

fn refused(message: String, hint: &str) -> ApiError {
    explained(StatusCode::CONFLICT, "refused", message, hint)
}

/// The record of a job that the caller may keep or delete.
async fn controlled(api: &Api, id: &str) -> ApiResult<JobRecord> {
    let record = resolve::get(api, resolve::resolve(api, id).await?).await?;
    crate::api::request::audit::concerns_job(&record);
    api.require_control_of(&record)?;
    if record.is_reservation() {
        let message = format!("{} is a reservation", record.id().short());
        return Err(refused(message, "`starling reservation rm` ends it"));
    }
    // An older peer would delete a kept job when the job expires, and would keep a deleted job.
    let view = api.handle.view();
    match view.members.values().find(|member| member.supports(Feature::Retention).is_no()) {
        Some(older) => {
            let message = format!("{} runs a version that cannot keep or delete jobs", older.peer);
            Err(refused(message, "upgrade every peer first"))
        }
        None => Ok(record),
    }
}

async fn retain(api: &Api, record: &JobRecord, wanted: Retention) -> ApiResult<JobRecord> {
    match api.handle.retain(record.birth.clone(), wanted).await? {
        ClientResponse::Job(record) => Ok(*record),
        ClientResponse::Error(error) => Err(error.into()),
        _ => Err(ApiError::Internal("retain")),
    }
}

async fn change(api: &Api, id: &str, wanted: Retention) -> ApiResult<Json<JobDetails>> {
    let record = controlled(api, id).await?;
    // An array's results include those of the jobs that stand in for its own.
    for stand_in in Box::pin(stand_ins::all_of(api, &record)).await? {
        retain(api, &stand_in, wanted).await?;
    }
    let mut record = retain(api, &record, wanted).await?;
    api.redact(&mut record.reason);
    Ok(Json(crate::api::files::whole::shown(api, &record).await))
}

/// `PUT /v1/jobs/{id}/keep`
pub async fn keep(State(api): State<Api>, id: PathSegment, _: NoBody) -> ApiResult<Json<JobDetails>> {
    change(&api, &id.0, Retention::Kept).await
}

/// `DELETE /v1/jobs/{id}/keep`
pub async fn unkeep(State(api): State<Api>, id: PathSegment, _: NoBody) -> ApiResult<Json<JobDetails>> {
    change(&api, &id.0, Retention::Expires).await
}

/// The query of a deletion.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveQuery {
    #[serde(default)]
    from: u32,
}

/// `DELETE /v1/jobs/{id}`: the parts of a job go first, so that a request that fails halfway can be repeated.
pub async fn remove(
    State(api): State<Api>,
    id: PathSegment,
    Q(RemoveQuery { from }): Q<RemoveQuery>,
    _: NoBody,
) -> ApiResult<Json<JobRemoval>> {
    let record = controlled(&api, &id.0).await?;
    require_removable(&record)?;
    if let Some(parent) = parent_of(&api, &record).await? {
        let id = record.id().short();
        let whole = parent.id().short();
        if record.group_of.is_some() {
            let hint = format!("`starling job rm {whole}` deletes all of its groups");
            return Err(refused(format!("job {id} is a group of job {whole}"), &hint));
        }
        // An array that waits for disk space can only get it from the results of its own jobs, so an ended job may be
        // deleted while its array still runs.
        let rank = || parent.spec.array.as_ref()?.rank(record.array_of?.index);
        let has_noted_end =
            parent.array.as_ref().zip(rank()).is_some_and(|(array, rank)| array.has_ended(rank));
        if !has_noted_end || parent.retention() == Retention::Kept {
            require_removable(&parent)?;
        }
    }
    let made = record.array.as_ref().map_or(record.children(), |array| array.opened);
    let parts: Vec<JobId> = (0..made).filter_map(|rank| Some(record.child_birth(rank)?.id())).collect();
    require_no_dependant(&api, &record, &parts).await?;
    let mut removal = JobRemoval::default();
    removal.id = record.id();
    removal.next = from.checked_add(PARTS_PER_REQUEST).filter(|next| *next < made);
    let page = parts.into_iter().skip(from as usize).take(PARTS_PER_REQUEST as usize);
    let mut removals = stream::iter(page).map(|part| remove_part(&api, part)).buffer_unordered(PARTS_AT_ONCE);
    while let Some(now) = removals.try_next().await? {
        removal.deleted += u32::from(now == Some(Retention::Removed));
        removal.kept += u32::from(now == Some(Retention::Kept));
    }
    if removal.next.is_none() {
        Box::pin(stand_ins::bypass(&api, &record)).await?;
        retain(&api, &record, Retention::Removed).await?;
        removal.deleted += 1;
    }
    Ok(Json(removal))
}

/// Deletes a part unless it is kept, and returns what has become of it. None means that it was gone already.
async fn remove_part(api: &Api, part: JobId) -> ApiResult<Option<Retention>> {
    match existing(api, part).await? {
        None => Ok(None),
        Some(record) if record.retention() == Retention::Kept => Ok(Some(Retention::Kept)),
        Some(record) => {
            require_removable(&record)?;
            retain(api, &record, Retention::Removed).await.map(|record| Some(record.retention()))
        }
    }
}

fn require_removable(record: &JobRecord) -> ApiResult<()> {
    let id = record.id().short();
    let what = if record.array.is_some() { "array" } else { "job" };
    if !record.state.is_final() {
        let hint = format!("wait for its end, or run `starling cancel {id}` first");
        return Err(refused(format!("{what} {id} has not ended: it is {}", record.state.as_str()), &hint));
    }
    if record.retention() == Retention::Kept {
        return Err(refused(
            format!("{what} {id} is kept"),
            &format!("run `starling job keep --undo {id}` first"),
        ));
    }
    Ok(())
}

/// Fails while an unfinished job still needs the outcome or the files of this job, or of one of its parts.
async fn require_no_dependant(api: &Api, record: &JobRecord, parts: &[JobId]) -> ApiResult<()> {
    // A job that waits for an array may expect the results of all of its jobs.
    let needed: BTreeSet<JobId> =
        parts.iter().copied().chain([record.id()]).chain(record.parent()).compact_collect();
    let states = [JobState::Pending, JobState::Placed, JobState::Running].into();
    let mut filter = JobFilter { states, limit: PAGE, ..JobFilter::default() };
    // Jobs of other tenants may wait for it too.
    let peer = api.as_peer();
    let id = record.id().short();
    loop {
        let list = resolve::list(&peer, &filter).await?;
        for job in &list.jobs {
            if depends_on(&peer, job, &needed).await? {
                let who = if api.sees(&job.tenant) {
                    format!("job {} ({})", job.id.short(), job.name)
                } else {
                    "a job of another tenant".into()
                };
                let hint = "try again once that job has started, or cancel it";
                return Err(refused(format!("{who} still depends on job {id}"), hint));
            }
        }
        if resolve::may_hide_a_job(api, &list) {
            let silent: Vec<&str> = list.unanswered.iter().map(|peer| peer.as_str()).collect();
            let message = format!(
                "it is unknown whether jobs depend on job {id}: no answer from {}",
                silent.join(", ")
            );
            return Err(refused(message, "try again when they are back"));
        }
        let Some(next) = list.next else { return Ok(()) };
        filter.before = Some(resolve::place(&next)?);
    }
}

/// Whether `job` depends on one of `others`. A job depends on another until it has seen the other job's end, and has
/// its own copies of every tree that it took over.
async fn depends_on(api: &Api, job: &JobDocument, others: &BTreeSet<JobId>) -> ApiResult<bool> {
    if job.array.is_none() && !job.after.iter().any(|after| others.contains(&after.id)) {
        return Ok(false);
    }
    let Some(record) = existing(api, job.id).await?.filter(|record| !record.state.is_final()) else {
        return Ok(false);
    };
    // The jobs that an array has yet to create will need the other array.
    if record.array.is_some()
        && record.spec.options().after_each.iter().any(|array| others.contains(&array.id()))
    {
        return Ok(true);
    }
    if !record.spec.after.iter().any(|after| others.contains(&after.birth.id())) {
        return Ok(false);
    }
    let is_taken_over = |stored: &&StoredTree| stored.durable || matches!(stored.role, Role::Version { .. });
    let mut taken_over = record.files.trees.iter().filter(is_taken_over);
    let lacks_copies = taken_over.any(|stored| stored.holders().count() < usize::from(stored.wanted));
    Ok(lacks_copies || record.waits_for().any(|(_, after)| others.contains(&after.birth.id())))
}
