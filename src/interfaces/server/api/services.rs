//! The API handlers that apply, show, restart, roll back and delete inference services.

pub(crate) mod files;
mod inputs;
pub(crate) mod keys;
pub mod trial;

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use starling_base::{PeerName, Span};
use starling_client::documents::*;
use starling_controllers::objects;
use starling_controllers::services::{hosting, plans};
use starling_model::JobSpec;
use starling_model::files::{Role, StoredTree};
use starling_model::mesh::feature::Feature;
use starling_model::object::{Draft, Edit, Kind, Object, TreeEdit};
use starling_model::spec_input::SpecErrors;
use starling_protocol::{ClientRequest, ClientResponse};
use starling_serving::file::{GRACE_DEFAULT, hint_for_service};
use starling_serving::{Applied, Service, ServiceFile};
use tokio::time::Instant;

use super::error::explained;
use super::files::upload;
use super::request::audit;
use super::request::input::{BoundedBody, NoBody, PathSegment};
use super::request::limits::MoreTime;
use super::spec::input_rights::{self, Origin};
use super::spec::job_inputs::{self, Effort};
use super::spec::lookups::SubmitLookups;
use super::{Api, ApiError, ApiResult, jobs};
use crate::services::{describe, details, redacted};

/// How many clusters keep the code of a revision.
const CODE_COPIES: u8 = 2;
/// How long an apply waits for those copies.
const COPIES_WITHIN: Duration = Duration::from_secs(15);

fn no_service(name: &str) -> ApiError {
    let hint = "list the services with `starling service list`";
    explained(StatusCode::NOT_FOUND, "not_found", format!("no service {name:.128}"), hint)
}

pub(super) fn refused(why: String) -> ApiError {
    explained(StatusCode::CONFLICT, "refused", why, "see `starling service show NAME`")
}

/// Another tenant's service is answered like one that does not exist.
pub(super) fn visible<'o>(
    api: &Api,
    name: &str,
    found: Option<&'o Object<Service>>,
) -> ApiResult<&'o Object<Service>> {
    let object = found.filter(|object| api.sees_shared(&object.tenant)).ok_or_else(|| no_service(name))?;
    audit::concerns(&object.tenant);
    object.body.validate().map_err(refused)?;
    Ok(object)
}

/// The existing service whose name the caller wants to use. Fails if another tenant has it.
pub(super) fn own<'o>(api: &Api, object: &'o Object<Service>) -> ApiResult<&'o Service> {
    let name = &object.name;
    if !api.sees_shared(&object.tenant) {
        return Err(refused(format!("another tenant has a service named {name}: use another name")));
    }
    Ok(&visible(api, name, Some(object))?.body)
}

/// Rewords an error's hint so that it fits a service file.
pub(super) fn about_a_service(error: ApiError) -> ApiError {
    let (status, mut body) = error.into_body();
    body.hint = hint_for_service(&body.hint);
    ApiError::Passed(status, body)
}

/// Changes a service that the caller controls, and returns it as it is afterwards.
pub(super) async fn change(
    api: &Api,
    name: &str,
    mut edit: impl FnMut(&mut Service) -> ApiResult<()> + Send,
) -> ApiResult<Object<Service>> {
    let edit = |current: Option<&Object<Service>>| {
        let object = visible(api, name, current)?;
        api.require_control(&object.tenant)?;
        let mut draft = object.edit();
        edit(&mut draft.body)?;
        Ok(if draft.body == object.body { Edit::Keep } else { Edit::Put(draft) })
    };
    objects::update::<_, ApiError>(&*api.handle, name, edit).await?.ok_or_else(|| no_service(name))
}

/// `GET /v1/services`
pub async fn list(State(api): State<Api>) -> ApiResult<Json<ServiceList>> {
    crate::services::list(&api).await.map(Json)
}

/// `GET /v1/services/{name}`
pub async fn show(State(api): State<Api>, name: PathSegment) -> ApiResult<Json<ServiceDetails>> {
    let found = objects::get(&*api.handle, &name.0).await?;
    Ok(Json(details(&api, visible(&api, &name.0, found.as_ref())?).await))
}

/// `GET /v1/local/services/{name}`
pub async fn plan(State(api): State<Api>, name: PathSegment) -> ApiResult<Json<ServicePlanDocument>> {
    visible(&api, &name.0, objects::get(&*api.handle, &name.0).await?.as_ref())?;
    let plan = plans(&api.services).get(&name.0).cloned();
    let plan = plan.ok_or_else(|| ApiError::NotFound(format!("plan for service {} at this peer", name.0)))?;
    Ok(Json(redacted(&api, plan)))
}

/// `POST /v1/services`
pub async fn apply(
    State(api): State<Api>,
    more_time: Option<Extension<MoreTime>>,
    body: BoundedBody,
) -> ApiResult<Json<ServiceApplied>> {
    job_inputs::allow_time(more_time.as_deref(), &body.0);
    let (ServiceFile { job, settings, .. }, mut warnings) =
        Box::pin(read(&api, &body.0)).await.map_err(about_a_service)?;
    let source = upload::source_of_code(&api, &job).await?;
    let name = job.name.clone();
    let now = wall_now();
    let mut change = ServiceChange::Created;
    let edit = |current: Option<&Object<Service>>| {
        let Some(object) = current else {
            change = ServiceChange::Created;
            let service = Service::new(job.clone(), settings.clone(), now).map_err(refused)?;
            return Ok(Edit::Put(draft(&api, None, service, source.as_ref())?));
        };
        let mut service = own(&api, object)?.clone();
        change = match service.apply(job.clone(), settings.clone(), now).map_err(refused)? {
            Applied::Unchanged => ServiceChange::Unchanged,
            Applied::Reconfigured => ServiceChange::Reconfigured,
            Applied::Updating => ServiceChange::Updating,
        };
        Ok(match change {
            ServiceChange::Unchanged => Edit::Keep,
            _ => Edit::Put(draft(&api, current, service, source.as_ref())?),
        })
    };
    let object =
        objects::update::<_, ApiError>(&*api.handle, &name, edit).await?.ok_or_else(|| no_service(&name))?;
    if !object.files.trees.is_empty() && !await_copies(&api, &name, object.body.current().number).await {
        warnings.push(
            "the service's files are still being copied, and are lost if their first cluster is".into(),
        );
    }
    if matches!(change, ServiceChange::Unchanged | ServiceChange::Reconfigured) {
        warnings.extend(super::secrets::newer_than(&api, &object.body).await);
    }
    if settings.public && hosting(&api.services).get().is_some_and(|here| !here.allows_public) {
        warnings.push("the service still needs a key at this peer, whose operator has not set `[services] allow_public`".into());
    }
    if settings.port.is_some() && change == ServiceChange::Updating {
        warnings.push(
            "the port is fixed, so if no other machine can take a new replica, an old one stops first".into(),
        );
    }
    Ok(Json(ServiceApplied { change, service: describe(&api, &object).await, warnings }))
}

/// Reads a service file, and checks and resolves its job as a submit would. Also returns warnings.
async fn read(api: &Api, body: &[u8]) -> ApiResult<(ServiceFile, Vec<String>)> {
    let mut file = admit(api, body, None).await?;
    let lookups = SubmitLookups::default();
    let mut warnings = Vec::new();
    if file.job.options().reads_outputs {
        let found = objects::get::<Service>(&*api.handle, &file.job.name).await?;
        let service = found.as_ref().map(|object| own(api, object)).transpose()?;
        warnings = Box::pin(inputs::resolve(api, &lookups, &mut file.job, service, Effort::Build)).await?;
    }
    lookups.resolve(api, &mut file.job, Origin::File).await?;
    warnings.extend(jobs::check_code_and_image(api, &mut file.job).await?);
    require_a_cluster(api, &file.job, false).await?;
    Ok((file, warnings))
}

/// Reads a service file with the defaults of its caller and its tenant, and fails unless the caller may apply it.
pub(super) async fn admit(api: &Api, body: &[u8], new_quota: Option<NewQuota>) -> ApiResult<ServiceFile> {
    let invalid = |errors: SpecErrors| match errors.mistakes() {
        [] => ApiError::InvalidSpec(vec![errors.to_string()]),
        list => ApiError::InvalidSpec(list.iter().map(ToString::to_string).collect()),
    };
    let mut file = ServiceFile::parse(body, GRACE_DEFAULT).map_err(invalid)?;
    let tenant = api.tenant_for(file.names_tenant.then_some(file.job.tenant.as_str()))?;
    audit::object(&file.job.name);
    if file.settings.needs_format_2() {
        require_upgraded(api, "`port`, `models`, `public`, `api_key_secret` and gRPC probes")?;
    }
    let longest = match new_quota {
        Some(quota) => quota.grace_ms.map(Span::millis),
        None => {
            starling_controllers::quotas::limits(api).await?.remove(&tenant).and_then(|limits| limits.grace)
        }
    };
    if let Some(longest) = longest {
        file = ServiceFile::parse(body, longest.min(GRACE_DEFAULT)).map_err(invalid)?;
    }
    jobs::admit(api, &mut file.job, file.names_tenant, file.names_priority)?;
    Ok(file)
}

/// Any member may have to control a service or to check its keys, so all must understand it.
pub(super) fn require_upgraded(api: &Api, what: &str) -> ApiResult<()> {
    require_feature(api, Feature::Services2, what)
}

fn require_feature(api: &Api, feature: Feature, what: &str) -> ApiResult<()> {
    match api.handle.view().members.values().find(|member| member.supports(feature).is_no()) {
        Some(old) => {
            let message = format!("{what} need a newer version of Starling than {} runs", old.peer);
            Err(explained(StatusCode::CONFLICT, "refused", message, "upgrade every peer first"))
        }
        None => Ok(()),
    }
}

/// Refuses a service whose replicas could run nowhere.
pub(super) async fn require_a_cluster(api: &Api, job: &JobSpec, ignore_quota: bool) -> ApiResult<()> {
    if why_nowhere(api, job, ignore_quota).await?.is_none() {
        return Ok(());
    }
    tokio::time::sleep(super::jobs::GOSSIP_LAG).await;
    let Some(message) = why_nowhere(api, job, ignore_quota).await? else { return Ok(()) };
    let hint = "`starling cluster list` shows what each cluster has, and which version it runs";
    Err(explained(StatusCode::UNPROCESSABLE_ENTITY, "fits_nowhere", message, hint))
}

/// Why no cluster in this peer's view could run a replica, if none could.
async fn why_nowhere(api: &Api, job: &JobSpec, ignore_quota: bool) -> ApiResult<Option<String>> {
    let ClientResponse::Why(why) = api.call(ClientRequest::WhySpec { spec: Box::new(job.clone()) }).await?
    else {
        return Err(ApiError::Internal("why"));
    };
    let view = api.handle.view();
    let upgraded = |peer: &PeerName| view.members.get(peer).is_some_and(|m| !m.predates_requirements());
    let fits = why.clusters.iter().any(|c| c.fits_ever && upgraded(&c.cluster));
    if fits && (ignore_quota || why.refused.is_none()) {
        return Ok(None);
    }
    let message = match why.refused {
        Some(refusal) => refusal,
        None if !why.clusters.is_empty() && why.clusters.iter().all(|c| !c.fits_ever) => why.summary,
        None => "every cluster that could run a replica has a version of Starling without services, \
                 or has not reported its version yet"
            .into(),
    };
    Ok(Some(message))
}

/// The object's next value, which keeps the code and the inputs of exactly the revisions that the service lists.
fn draft(
    api: &Api,
    current: Option<&Object<Service>>,
    service: Service,
    source: Option<&PeerName>,
) -> ApiResult<Draft<Service>> {
    let kept = |version: u64| service.revision(inputs::revision_of(version)).is_some();
    let listed = current.iter().flat_map(|object| &object.files.trees);
    let mut trees: Vec<TreeEdit> = listed
        .filter_map(|stored| match stored.role {
            Role::Version { version } if !kept(version) => Some(TreeEdit::Remove { version }),
            _ => None,
        })
        .collect();
    let job = &service.current().job;
    let version = u64::from(service.current().number);
    if let Some((&tree, source)) = job.code().zip(source)
        && current.is_none_or(|object| object.tree(version).is_none())
    {
        trees.push(TreeEdit::Add {
            version,
            tree,
            source: source.clone(),
            copies: CODE_COPIES,
            in_place: false,
        });
    }
    trees.extend(inputs::additions(&api.handle.view(), current, &service)?);
    let tenant = job.tenant.clone();
    let restriction = inputs::restriction(&service)?;
    Ok(Draft { tenant, restriction, body: service, trees })
}

/// Waits for a while until a revision's code and inputs are durable, and says whether they are.
async fn await_copies(api: &Api, name: &str, revision: u32) -> bool {
    let is_missing = |stored: &StoredTree| {
        !stored.durable
            && matches!(stored.role, Role::Version { version } if inputs::revision_of(version) == revision)
    };
    let deadline = Instant::now() + COPIES_WITHIN;
    while Instant::now() < deadline {
        if let Ok(Some(object)) = objects::get::<Service>(&*api.handle, name).await
            && !object.files.trees.iter().any(is_missing)
        {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    false
}

/// `DELETE /v1/services/{name}`
pub async fn delete(
    State(api): State<Api>,
    name: PathSegment,
    _: NoBody,
) -> ApiResult<Json<ServiceDocument>> {
    let mark = |service: &mut Service| {
        service.deleting = true;
        Ok(())
    };
    Ok(Json(describe(&api, &change(&api, &name.0, mark).await?).await))
}

/// The job of the revision that `choose` makes current, with the caller as its submitter. The caller becomes
/// responsible for the replicas, so the caller's own rights and limits must allow them.
async fn take_over(
    api: &Api,
    name: &str,
    choose: impl FnOnce(&mut Service) -> Result<(), String>,
) -> ApiResult<JobSpec> {
    let found = objects::get(&*api.handle, name).await?;
    let object = visible(api, name, found.as_ref())?;
    api.require_control(&object.tenant)?;
    let mut service = object.body.clone();
    choose(&mut service).map_err(refused)?;
    let mut job = service.current().job.clone();
    api.accept(&mut job)?;
    input_rights::require(api, &SubmitLookups::default(), &job, Origin::Revision(service.current())).await?;
    Ok(job)
}

/// Fails if another change has come between [`take_over`] and the write.
fn require_current(service: &Service, checked: &JobSpec) -> ApiResult<()> {
    let current = JobSpec { submitted_by: checked.submitted_by.clone(), ..service.current().job.clone() };
    if current == *checked {
        Ok(())
    } else {
        Err(refused("somebody else has just changed the service: try again".into()))
    }
}

/// `POST /v1/services/{name}/rollback`
pub async fn rollback(
    State(api): State<Api>,
    name: PathSegment,
    body: BoundedBody,
) -> ApiResult<Json<ServiceDocument>> {
    let RollbackBody { revision } = body.json()?;
    let checked = take_over(&api, &name.0, |service| service.rollback(revision).map(drop)).await?;
    let back = |service: &mut Service| {
        service.rollback(revision).map_err(refused)?;
        require_current(service, &checked)
    };
    Ok(Json(describe(&api, &change(&api, &name.0, back).await?).await))
}

/// `POST /v1/services/{name}/restart`
pub async fn restart(
    State(api): State<Api>,
    name: PathSegment,
    _: NoBody,
) -> ApiResult<Json<ServiceDocument>> {
    let job = take_over(&api, &name.0, |_| Ok(())).await?;
    let edit = |current: Option<&Object<Service>>| {
        let object = visible(&api, &name.0, current)?;
        let mut service = object.body.clone();
        require_current(&service, &job)?;
        let source = job.code().map(|_| holder_of_code(&api, object)).transpose()?;
        service.restart(job.submitted_by.clone(), wall_now()).map_err(refused)?;
        Ok(Edit::Put(draft(&api, current, service, source.as_ref())?))
    };
    let object = objects::update::<_, ApiError>(&*api.handle, &name.0, edit)
        .await?
        .ok_or_else(|| no_service(&name.0))?;
    await_copies(&api, &name.0, object.body.current().number).await;
    Ok(Json(describe(&api, &object).await))
}

/// A live cluster that has the code of the service's current revision.
fn holder_of_code(api: &Api, object: &Object<Service>) -> ApiResult<PeerName> {
    let view = api.handle.view();
    let stored = object.tree(object.body.current().number.into());
    let holder = stored.and_then(|stored| stored.holders().find(|home| view.is_live(home)));
    let why = "no cluster that has the service's code can be reached: try again, or apply its file";
    holder.map(|home| home.peer.clone()).ok_or_else(|| refused(why.into()))
}
