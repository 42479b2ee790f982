//! The API handlers that write a service as a file, and compare a file with a service without changing it.

use axum::Json;
use axum::extract::State;
use starling_base::CompactCollect;
use starling_client::documents::*;
use starling_controllers::objects;
use starling_model::JobSpec;
use starling_model::spec::files::split_entry;
use starling_model::spec_input::Preview;
use starling_serving::{Applied, Service, ServiceFile, Settings, file};

use super::{inputs, refused, visible};
use crate::api::files::upload;
use crate::api::request::input::{BoundedBody, PathSegment};
use crate::api::spec::input_rights::Origin;
use crate::api::spec::job_inputs::Effort;
use crate::api::spec::lookups::SubmitLookups;
use crate::api::{Api, ApiError, ApiResult, images, services};

/// A service file without credentials, and whether it had any.
fn written(job: &JobSpec, settings: &Settings) -> ApiResult<(String, bool)> {
    let preview =
        |text: &str| Preview::new(text.as_bytes(), None).map_err(|_| ApiError::Internal("a service's file"));
    let text = file::render(job, settings);
    let mut shown = preview(&text)?;
    if !shown.hidden.is_empty() {
        shown = preview(&format!(
            "{text}redacted: credentials were left out; move them to secrets, and remove this key\n"
        ))?;
    }
    let redacted = shown.json.get("redacted").is_some();
    Ok((shown.yaml, redacted))
}

fn document(service: &Service) -> ApiResult<ServiceFileDocument> {
    let revision = service.current();
    let (file, redacted) = written(&revision.job, &revision.settings)?;
    let unversioned = revision.job.datasets().iter().filter(|used| used.entry == used.name);
    let datasets = unversioned.map(|used| (used.name.clone(), used.version)).compact_collect();
    Ok(ServiceFileDocument { file, redacted, datasets, halted: service.halted.clone() })
}

/// `GET /v1/services/{name}/file`
pub async fn show(State(api): State<Api>, name: PathSegment) -> ApiResult<Json<ServiceFileDocument>> {
    let found = objects::get(&*api.handle, &name.0).await?;
    document(&visible(&api, &name.0, found.as_ref())?.body).map(Json)
}

/// `POST /v1/services/{name}/check`
pub async fn check(
    State(api): State<Api>,
    name: PathSegment,
    body: BoundedBody,
) -> ApiResult<Json<ServiceComparison>> {
    Box::pin(compare(&api, &name.0, body.json()?)).await.map(Json).map_err(services::about_a_service)
}

async fn compare(api: &Api, name: &str, body: ServiceCheckBody) -> ApiResult<ServiceComparison> {
    let ServiceFile { mut job, settings, .. } =
        services::admit(api, body.file.as_bytes(), body.new_quota).await?;
    if job.name != name {
        return Err(ApiError::BadRequest(format!("the file is that of service {}", job.name)));
    }
    let found = objects::get::<Service>(&*api.handle, name).await?;
    let service = found.as_ref().map(|object| services::own(api, object)).transpose()?;
    images::pin(api, &mut job).await;
    images::settle_entry_point(api, &mut job).await?;
    let current = service.map(document).transpose()?;
    let proposed = written(&job, &settings)?.0;
    let revision = service.filter(|service| !service.deleting).map(Service::current);
    let lookups = SubmitLookups::default();
    Box::pin(inputs::resolve(api, &lookups, &mut job, service, Effort::Choose)).await?;
    let is_same = |now: &JobSpec| {
        now.as_submitted() == job.as_submitted() && now.options().inputs == job.options().inputs
    };
    if revision.is_some_and(|now| is_same(&now.job) && now.settings == settings) {
        return Ok(ServiceComparison { change: ServiceChange::Unchanged, current, proposed });
    }

    // The checks of an apply, as far as they can be made before the caller's other changes.
    let is_new = |name: &str| body.new_datasets.iter().any(|new| new == name);
    job.data.retain(|entry| !split_entry(entry).is_some_and(|(name, _)| is_new(name)));
    let origin = if body.new_code { Origin::DryRun } else { Origin::File };
    lookups.resolve(api, &mut job, origin).await?;
    if !body.new_code {
        upload::check_code(api, &job).await?;
    }
    services::require_a_cluster(api, &job, body.new_quota.is_some()).await?;
    let change = match service.cloned() {
        None => Service::new(job, settings, wall_now()).map(|_| ServiceChange::Created),
        Some(mut service) => service.apply(job, settings, wall_now()).map(|applied| match applied {
            Applied::Updating => ServiceChange::Updating,
            Applied::Reconfigured | Applied::Unchanged => ServiceChange::Reconfigured,
        }),
    };
    Ok(ServiceComparison { change: change.map_err(refused)?, current, proposed })
}
