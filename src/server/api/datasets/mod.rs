//! Stored datasets in the API: listing, showing, uploading and downloading them.
//!
//! `put` adds versions and `remove` takes them away, `copies` brings them to clusters, `quota` limits tenants, and `submit`
//! resolves a job's `data`. `as_code` keeps restricted datasets out of jobs' code.
//! Work that may outlast a request runs as one of the peer's `tasks`, which clients poll.

pub(super) mod as_code;
pub(crate) mod copies;
mod in_place;
pub(super) mod put;
pub(super) mod quota;
pub(super) mod remove;
pub(super) mod submit;
mod tasks;

use axum::Json;
use axum::extract::{self, Request, State};
use axum::http::StatusCode;
use axum::response::Response;
use starling_base::TreeId;
use starling_client::documents::{DatasetDocument, DatasetList, PutDocument, PutRequest};
use starling_data::{ErrorKind, Limits, Route};
use starling_model::dataset::{BYTES_MAX, Dataset, FILES_MAX};
use starling_model::files::{DatasetUse, Restriction};
use starling_model::flow::Class;
use starling_model::input::words;
use starling_model::object::Object;
use starling_runtime::data::DataService;

use self::tasks::Tasks;
use super::files::entitled::Destination;
use super::files::inside::require_inside;
use super::files::{Bulk, Location, error, upload};
use super::input::Segment;
use super::{Api, ApiError, ApiResult};
use crate::objects;

const LIMITS: Limits = Limits { bytes: BYTES_MAX, files: FILES_MAX };

/// The work on datasets that this peer does in the background.
#[derive(Default)]
pub(crate) struct Work {
    puts: Tasks<(String, PutRequest), PutDocument>,
    prefetches: Tasks<TreeId, ()>,
    pub(super) restrictions: as_code::Restrictions,
    /// What members have proved to have by uploading it, as code or as data.
    pub(super) proofs: starling_data::Proofs,
}

fn check_name(name: &str) -> ApiResult<()> {
    words::name(name)
        .then_some(())
        .ok_or_else(|| ApiError::BadRequest(format!("a dataset's name {}", words::NAME)))
}

/// Reads a dataset. Another tenant's is as good as absent.
async fn visible(api: &Api, name: &str) -> ApiResult<Option<Object<Dataset>>> {
    let found = objects::get::<Dataset>(&*api.handle, name).await?.filter(|dataset| !dataset.body.removed);
    if let Some(dataset) = found.as_ref().filter(|dataset| !api.sees_shared(&dataset.tenant)) {
        super::audit::withheld(&dataset.tenant, name);
        return Ok(None);
    }
    Ok(found)
}

/// Reads a dataset that must exist.
async fn existing(api: &Api, name: &str) -> ApiResult<Object<Dataset>> {
    check_name(name)?;
    let dataset = visible(api, name).await?.ok_or_else(|| no_dataset(name))?;
    super::audit::concerns(&dataset.tenant);
    Ok(dataset)
}

/// Fails unless the caller may change this dataset.
fn require_control(api: &Api, dataset: &Object<Dataset>) -> ApiResult<()> {
    if !api.sees_shared(&dataset.tenant) {
        super::audit::withheld(&dataset.tenant, &dataset.name);
        return Err(no_dataset(&dataset.name));
    }
    super::audit::concerns(&dataset.tenant);
    api.require_control(&dataset.tenant)
}

fn no_dataset(name: &str) -> ApiError {
    let hint = "list the datasets with `starling data list`, or store one with `starling data put`";
    error(StatusCode::NOT_FOUND, "no_such_dataset", format!("no dataset {name} is stored"), hint)
}

fn no_version(dataset: &Object<Dataset>, version: Option<u64>) -> ApiError {
    let name = &dataset.name;
    let message = match version {
        None => format!("dataset {name} has no durable version"),
        Some(number) if dataset.tree(number).is_some() => format!("{name}@{number} is still being copied"),
        Some(number) if (1..=dataset.body.last).contains(&number) => format!("{name}@{number} was removed"),
        Some(number) => format!("dataset {name} has no version {number}"),
    };
    let hint = format!("list its versions with `starling data show {name}`");
    error(StatusCode::NOT_FOUND, "no_such_dataset", message, &hint)
}

/// This version, or the newest one. It must be durable.
fn usable(dataset: &Object<Dataset>, version: Option<u64>) -> ApiResult<DatasetUse> {
    dataset.resolve(version).ok_or_else(|| no_version(dataset, version))
}

fn refused(message: String, hint: &str) -> ApiError {
    error(StatusCode::CONFLICT, "refused", message, hint)
}

/// A failure to read or store files. Its message already says what to do next.
fn failed(cause: starling_data::Error) -> ApiError {
    let (status, code) = match cause.kind {
        ErrorKind::NotFound => (StatusCode::NOT_FOUND, "not_found"),
        ErrorKind::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "too_large"),
        ErrorKind::Invalid => (StatusCode::BAD_REQUEST, "bad_request"),
        ErrorKind::DiskFull => (StatusCode::SERVICE_UNAVAILABLE, "disk_full"),
        ErrorKind::Network | ErrorKind::Busy => (StatusCode::SERVICE_UNAVAILABLE, "unreachable"),
        _ => (StatusCode::CONFLICT, "refused"),
    };
    error(status, code, cause.message, "")
}

/// `GET /v1/datasets`
pub async fn list(State(api): State<Api>) -> ApiResult<Json<DatasetList>> {
    let (listing, view) = (objects::list::<Dataset>(&*api.handle).await?, api.handle.view());
    let present =
        listing.objects.iter().filter(|dataset| !dataset.body.removed && api.sees_shared(&dataset.tenant));
    let mut datasets: Vec<_> = present.map(|dataset| DatasetDocument::new(dataset, &view)).collect();
    datasets.sort_by(|a, b| a.name.cmp(&b.name));
    let mut list = DatasetList { datasets, unreadable: listing.unreadable, complete: listing.complete };
    if !api.principal().sees_all() {
        // Nobody knows whose they are.
        list.complete &= std::mem::take(&mut list.unreadable).is_empty();
    }
    Ok(Json(list))
}

/// `GET /v1/datasets/{name}`
pub async fn show(State(api): State<Api>, name: Segment) -> ApiResult<Json<DatasetDocument>> {
    Ok(Json(DatasetDocument::new(&existing(&api, &name.0).await?, &api.handle.view())))
}

/// `POST /v1/datasets/{name}/trees/{tree}/{action}`
pub async fn transfer(
    State(api): State<Api>,
    parts: Result<extract::Path<(String, String, String)>, extract::rejection::PathRejection>,
    bulk: Bulk,
    request: Request,
) -> ApiResult<Response> {
    let (Ok(extract::Path((name, ..))), Ok(route)) =
        (parts, Route::parse(request.method(), request.uri().path()))
    else {
        let wanted = "path: give a dataset, a tree id of 64 hexadecimal digits, and then offer, upload, pages or chunks";
        return Err(ApiError::BadRequest(wanted.into()));
    };
    let permit = api.limits.stream()?;
    if route.writes() {
        let Restriction { regions, compliance } = Restriction::of(&upload::placement(request.headers())?);
        let tenant = upload::named_tenant(request.headers())?.map(str::to_owned);
        let put = PutRequest { tenant, regions, compliance, ..PutRequest::default() };
        let (current, _) = put::admit(&api, &name, &put).await?;
        let newest = current.and_then(|dataset| Some(dataset.versions().next_back()?.1.tree.id));
        let own = api.clone();
        let work = move |data: DataService| async move {
            let (to, known) =
                (Destination::Here(data.store().clone()), newest.and_then(|tree| data.store().hold(tree)));
            Ok(own.receive(to, route, LIMITS, known, request.into_body()).await)
        };
        return bulk.answer(&api, permit, work).await;
    }
    let dataset = existing(&api, &name).await?;
    require_inside(&api, &dataset.restriction, &format!("dataset {name}")).await?;
    let found = dataset.versions().rfind(|(_, stored)| stored.tree.id == route.tree);
    let (version, stored) =
        found.ok_or_else(|| ApiError::NotFound(format!("tree {} in dataset {name}", route.tree)))?;
    let (own, stored) = (api.clone(), stored.clone());
    let flow = dataset.transfer(Class::Result, version.number);
    let work = move |data: DataService| async move {
        Ok(Location::of(&own, &data, &stored, &flow).await?.answer(&data, route, request.into_body()).await)
    };
    bulk.answer(&api, permit, work).await
}
