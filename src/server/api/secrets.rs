//! The routes that set, list and remove secrets, and the check of a submitted job's secrets. None returns a value.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use starling_client::documents::{SecretBody, SecretDocument, SecretKeyDocument, SecretList};
use starling_control::{objects, secrets};
use starling_model::JobSpec;
use starling_model::input::words;
use starling_model::object::{Edit, Object};
use starling_model::secret::{Secret, SecretRef, check_name, check_value};
use tokio::sync::Mutex;

use super::files::error;
use super::input::{Bounded, NoBody, Q, Segment};
use super::{Api, ApiError, ApiResult, audit};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TenantQuery {
    tenant: Option<String>,
}

fn invalid(message: impl Into<String>) -> ApiError {
    error(StatusCode::BAD_REQUEST, "bad_request", message.into(), "see `starling secret set --help`")
}

/// The secret that a request names, if the caller controls its tenant.
fn named(api: &Api, name: &Segment, query: &TenantQuery) -> ApiResult<SecretRef> {
    if query.tenant.as_deref().is_some_and(|tenant| !words::name(tenant)) {
        return Err(invalid(format!("tenant: {}", words::NAME)));
    }
    let tenant = api.tenant_for(query.tenant.as_deref())?;
    audit::concerns(&tenant);
    check_name(&name.0).map_err(invalid)?;
    Ok(SecretRef::new(&tenant, &name.0))
}

fn document(tenant: &str, secret: &Secret) -> SecretDocument {
    SecretDocument {
        name: secret.name.clone(),
        tenant: tenant.into(),
        set_at_ms: secret.set_at.0,
        set_by: secret.set_by.clone(),
        key: secret.value.key.clone(),
    }
}

/// `GET /v1/secrets`
pub async fn list(State(api): State<Api>, Q(query): Q<TenantQuery>) -> ApiResult<Json<SecretList>> {
    if let Some(tenant) = query.tenant.as_deref().or(api.only_tenant()) {
        api.require_control(tenant)?;
        audit::concerns(tenant);
    }
    let listing = objects::list::<Secret>(&*api.handle).await?;
    let shown = |stored: &&Object<Secret>| {
        api.principal().controls(&stored.tenant) && query.tenant.as_ref().is_none_or(|t| *t == stored.tenant)
    };
    let mut secrets: Vec<_> =
        listing.objects.iter().filter(shown).map(|s| document(&s.tenant, &s.body)).collect();
    secrets.sort_by(|a, b| (&a.tenant, &a.name).cmp(&(&b.tenant, &b.name)));
    Ok(Json(SecretList { secrets, complete: listing.complete && listing.unreadable.is_empty() }))
}

/// `PUT /v1/secrets/{name}`
pub async fn set(
    State(api): State<Api>,
    name: Segment,
    Q(query): Q<TenantQuery>,
    body: Bounded,
) -> ApiResult<Json<SecretDocument>> {
    let secret = named(&api, &name, &query)?;
    // The parser's message could quote the value.
    let body: SecretBody = body.json().map_err(|_| invalid(r#"the body must be {"value": "TEXT"}"#))?;
    check_value(&body.value).map_err(invalid)?;
    let stored = secrets::set(&*api.handle, &secret, &body.value, &api.principal().name).await?;
    Ok(Json(document(&secret.tenant, &stored)))
}

/// `DELETE /v1/secrets/{name}`
pub async fn remove(
    State(api): State<Api>,
    name: Segment,
    Q(query): Q<TenantQuery>,
    _: NoBody,
) -> ApiResult<Json<SecretDocument>> {
    let (secret, mut removed) = (named(&api, &name, &query)?, None);
    let delete = |stored: Option<&Object<Secret>>| {
        removed = stored.map(|stored| document(&secret.tenant, &stored.body));
        Ok(Edit::Delete)
    };
    objects::update::<_, ApiError>(&*api.handle, &secret.object_name(), delete).await?;
    removed.map(Json).ok_or_else(|| {
        let message = format!("tenant {} has no secret {}", secret.tenant, secret.name);
        error(StatusCode::NOT_FOUND, "not_found", message, "list the secrets with `starling secret list`")
    })
}

/// `POST /v1/secret-key`
pub async fn rotate_key(State(api): State<Api>, _: NoBody) -> ApiResult<Json<SecretKeyDocument>> {
    Ok(Json(secrets::rotate_key(&*api.handle).await?))
}

/// A tenant and the names of some of its secrets.
type Wanted = (String, Vec<String>);

/// The checks of the jobs of one request. Jobs that name the same secrets share one.
#[derive(Default)]
pub(super) struct Checks(Mutex<BTreeMap<Wanted, ApiResult<()>>>);

impl Checks {
    /// Refuses a job whose secrets could not be delivered now.
    pub(super) async fn check(&self, api: &Api, spec: &JobSpec) -> ApiResult<()> {
        // This comes first, so that nobody learns which secrets another tenant has.
        api.require_control(&spec.tenant)?;
        secrets::require_upgraded(&*api.handle)?;
        let (mut done, wanted) = (self.0.lock().await, (spec.tenant.clone(), spec.secrets.clone()));
        if let Some(result) = done.get(&wanted) {
            return result.clone();
        }
        let hint = "`starling secret list` shows the secrets that you can use";
        let refused = |why: String| error(StatusCode::UNPROCESSABLE_ENTITY, "invalid_spec", why, hint);
        let read = secrets::read_all(&*api.handle, &spec.tenant, &spec.secrets).await;
        let result = read.map_err(ApiError::from).and_then(|values| values.map(drop).map_err(refused));
        done.insert(wanted, result.clone());
        result
    }
}
