//! The handlers that list jobs: those of the whole mesh, and those whose records this peer stores.

use axum::Json;
use axum::extract::State;
use starling_client::documents::JobDetailsList;
use starling_model::record::stand_in::has_stand_ins;
use starling_protocol::api::JobFilter;

use super::list_reasons;
use crate::api::record::query::ListQuery;
use crate::api::record::resolve::{self, place_text};
use crate::api::record::{job_names, last_known, stand_ins};
use crate::api::request::input::Q;
use crate::api::{Api, ApiResult};

/// `GET /v1/jobs`
pub async fn list(State(api): State<Api>, Q(mut query): Q<ListQuery>) -> ApiResult<Json<JobDetailsList>> {
    let array = match &query.array {
        Some(text) => Some(resolve::resolve(&api, text).await?.to_string()),
        None => None,
    };
    let own = query.own.take();
    query.array = array;
    let filter = query.filter()?;
    let mut asked = filter.clone();
    if let Some(array) = filter.array
        && !filter.states.is_empty()
        && last_known::read(&api, array, &|_| true).await.is_ok_and(|known| has_stand_ins(&known.record))
    {
        // The replicas know only the states of the array's own jobs.
        asked.states.clear();
        asked.limit = resolve::LIST_MAX;
    }
    let mut list = match own {
        Some(true) => job_names::list_own(&api, asked).await?,
        _ => list_reasons::list(&api, &asked).await?,
    };
    Box::pin(count_stand_ins(&api, &filter, &mut list)).await;
    Ok(Json(list))
}

/// Applies the stand-ins to a page, and then the filter, because they have states of their own.
async fn count_stand_ins(api: &Api, filter: &JobFilter, list: &mut JobDetailsList) {
    let positions: Vec<String> =
        list.jobs.iter().map(|job| place_text(job.submitted_at_ms, job.id)).collect();
    stand_ins::apply_to_list(api, filter, &mut list.jobs).await;
    let mut matches = Vec::new();
    for (job, position) in std::mem::take(&mut list.jobs).into_iter().zip(positions) {
        if filter.states.is_empty() || filter.states.contains(&job.state) {
            matches.push((job, position));
        }
    }
    if matches.len() > filter.limit {
        matches.truncate(filter.limit);
        list.next = matches.last().map(|(_, position)| position.clone());
        list.truncated = true;
    }
    list.jobs = matches.into_iter().map(|(job, _)| job).collect();
}

/// `GET /v1/local/jobs`
pub async fn local(State(api): State<Api>, Q(query): Q<ListQuery>) -> ApiResult<Json<JobDetailsList>> {
    let filter: JobFilter = query.filter()?;
    let limit = filter.limit;
    let records = resolve::local_jobs(&api, filter).await?;
    let truncated = records.len() >= limit;
    let next =
        if truncated { records.last().map(|last| place_text(last.submitted_at.0, last.id())) } else { None };
    let jobs = records.iter().take(limit).map(|record| api.job_document(record, false)).collect();
    Ok(Json(JobDetailsList::new(jobs, Vec::new(), next)))
}
