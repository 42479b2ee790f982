//! The API handlers that list and show tenants, set and remove their quotas, and reclaim a lost cluster's share of a
//! quota.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use starling_base::{Bytes, CompactCollect, CompactSort, MilliCpu, PeerName, Span};
use starling_client::documents::TenantFilesDocument;
use starling_client::documents::*;
use starling_controllers::datasets::quota as storage;
use starling_controllers::quotas::{asked, change, known};
use starling_controllers::{idle, pool, turns};
use starling_model::input::words;
use starling_model::mesh::feature::Feature;
use starling_model::quotas::tenant::LimitsPatch;
use starling_model::report::Liveness;
use starling_protocol::ClientRequest;

use crate::api::peers::{forward, round};
use crate::api::request::input::{BoundedBody, NoBody, PathSegment};
use crate::api::{Api, ApiError, ApiResult};

/// Clusters asked at once, and how long each may take.
const ASKED_AT_ONCE: usize = 16;
const ANSWERS_WITHIN: Duration = Duration::from_secs(3);

fn named(tenant: &PathSegment) -> ApiResult<String> {
    if words::name(&tenant.0) {
        return Ok(tenant.0.clone());
    }
    Err(ApiError::BadRequest(format!("tenant: {}", words::NAME)))
}

/// The quotas, as this peer last saw them.
pub async fn list(State(api): State<Api>) -> ApiResult<Json<TenantList>> {
    let mut tenants = known(&api).await?.into_iter().map(TenantDocument::from).collect();
    storage::add_all(&api, &mut tenants).await?;
    Ok(Json(TenantList { tenants }))
}

/// One cluster's share and usage of every quota that it knows.
#[derive(Debug, Default, serde::Serialize, Deserialize, JsonSchema)]
pub struct LocalTenants {
    /// The reports, by tenant name.
    tenants: std::collections::BTreeMap<String, SpendDocument>,
    /// What each tenant's files take on its disk. Older peers omit it.
    #[serde(default)]
    pub(crate) files: Option<std::collections::BTreeMap<String, TenantFilesDocument>>,
}

/// `GET /v1/local/tenants`
pub async fn local(State(api): State<Api>) -> ApiResult<Json<LocalTenants>> {
    let me = api.handle.about().name;
    let tenants = known(&api).await?.into_iter();
    let tenants = tenants.map(|r| (r.card.tenant, SpendDocument::new(me.clone(), r.here))).compact_collect();
    Ok(Json(LocalTenants { tenants, files: Some(files_here(&api)) }))
}

/// A tenant's quota record as a majority of its replicas holds it, and every cluster's report of its usage.
pub async fn show(State(api): State<Api>, tenant: PathSegment) -> ApiResult<Json<TenantDocument>> {
    let tenant = named(&tenant)?;
    api.require_sight(&tenant)?;
    let document = with_clusters(&api, tenant.clone()).await;
    if storage::is_known(&api, &tenant).await {
        Ok(Json(storage::added(&api, &tenant, document).await?))
    } else {
        Ok(Json(document?))
    }
}

pub(crate) async fn with_clusters(api: &Api, tenant: String) -> starling_controllers::Result<TenantDocument> {
    let mut document = asked(api, ClientRequest::TenantGet { tenant: tenant.clone() }).await?;
    let me = api.handle.about().name;
    let own = known(api).await?.into_iter().find(|r| r.card.tenant == tenant);
    if api.handle.view().members.get(&me).is_none_or(|m| !m.witness) {
        document.clusters.extend(own.map(|r| SpendDocument::new(me, r.here)));
    }
    let (answers, silent) = ask_clusters(api).await;
    document.unanswered.extend(silent);
    for (peer, mut answer) in answers {
        document.clusters.push(answer.tenants.remove(&tenant).unwrap_or(SpendDocument {
            cluster: peer,
            knows: false,
            share: AmountDocument::default(),
            used: AmountDocument::default(),
            waits: None,
        }));
    }
    document.clusters.compact_sort_by(|a, b| a.cluster.cmp(&b.cluster));
    Ok(document)
}

/// The files on this peer's disk of the tenants that the caller sees.
pub(super) fn files_here(api: &Api) -> BTreeMap<String, TenantFilesDocument> {
    let disk = api.data().map(|data| data.disk_use()).unwrap_or_default();
    let seen = disk.tenants.iter().filter(|(tenant, _)| api.sees_shared(tenant));
    seen.map(|(tenant, held)| {
        // A full disk is closed to all tenants, whatever they hold.
        let is_over = disk.room != Some(0) && disk.is_over_share(tenant, 0);
        let over_share_at = Vec::from_iter(is_over.then(|| api.name.clone()));
        (
            tenant.clone(),
            TenantFilesDocument { job_bytes: held.jobs, dataset_bytes: held.datasets, over_share_at },
        )
    })
    .compact_collect()
}

/// What the other clusters say of the tenants, and which clusters did not answer. Both are sorted by name.
pub(super) async fn ask_clusters(api: &Api) -> (Vec<(PeerName, LocalTenants)>, Vec<PeerName>) {
    let view = &api.handle.view();
    let deadline = tokio::time::Instant::now() + round::WITHIN;
    let others = view.members.values().filter(|m| !m.witness && m.peer != api.name).map(|m| m.peer.clone());
    let round = round::ask_all(others, ASKED_AT_ONCE, |peer| async move {
        if view.members.get(&peer)?.liveness == Liveness::Lost {
            return None;
        }
        let request = forward::ask_json(api, &peer, "GET", "/v1/local/tenants".to_owned());
        round::answer_by(api, &peer, deadline, tokio::time::timeout(ANSWERS_WITHIN, request)).await?.ok()?
    });
    let (mut answers, silent) = round.finish().await;
    answers.compact_sort_by(|a, b| a.0.cmp(&b.0));
    (answers, silent)
}

/// `PUT /v1/tenants/{name}`: what is not named stays; null lifts a limit.
pub async fn set(
    State(api): State<Api>,
    tenant: PathSegment,
    body: BoundedBody,
) -> ApiResult<Json<TenantDocument>> {
    let tenant = named(&tenant)?;
    let mut body: Map<String, Value> = body.json()?;
    pool::require_unmanaged(&api, &tenant, |limit| body.contains_key(limit)).await?;
    // The storage quota is an object of its own, which peers without datasets never see.
    let read = |value: Value| lifted(&value, |value| spelled::<Bytes>("storage", value));
    let limit = body.remove("storage").map(read).transpose()?.flatten();
    let read = |value: Value| lifted(&value, |value| idle_limit(&api, value));
    let idle_limit = body.remove("stop_when_idle").map(read).transpose()?.flatten();
    let read = |value: Value| value.as_bool().ok_or_else(|| wrong("take_turns", "true or false"));
    let take_turns = body.remove("take_turns").map(read).transpose()?;
    if take_turns == Some(true) {
        turns::require_support(&*api.handle)?;
    }
    let sets_object = limit.is_some() || idle_limit.is_some() || take_turns.is_some();
    let patch = (!sets_object || !body.is_empty()).then(|| patch(body)).transpose()?;
    let document = match patch {
        Some(patch) => Ok(change(&api, tenant.clone(), Some(Box::new(patch))).await?),
        None => asked(&api, ClientRequest::TenantGet { tenant: tenant.clone() }).await,
    };
    // The storage and idle limits are set last, so that a request whose other limits are refused changes nothing.
    if let Some(limit) = limit {
        storage::set(&api, &tenant, limit).await?;
    }
    if let Some(limit) = idle_limit {
        idle::set(&*api.handle, &tenant, limit).await?;
    }
    if let Some(take_turns) = take_turns {
        turns::set(&*api.handle, &tenant, take_turns).await?;
    }
    if sets_object || storage::is_known(&api, &tenant).await {
        Ok(Json(storage::added(&api, &tenant, document).await?))
    } else {
        Ok(Json(document?))
    }
}

/// Whether a tenant's submitters take turns, as far as this peer knows.
pub async fn takes_turns(api: &Api, tenant: &str) -> ApiResult<bool> {
    Ok(!turns::list(&*api.handle, |name| name == tenant).await?.is_empty())
}

fn idle_limit(api: &Api, value: &Value) -> ApiResult<Span> {
    let view = api.handle.view();
    if let Some(older) = view.members.values().find(|member| member.supports(Feature::IdleStop).is_no()) {
        return Err(ApiError::Conflict(format!(
            "{} would ignore stop_when_idle; upgrade it first",
            older.peer
        )));
    }
    let limit = Some(spelled::<Span>("stop_when_idle", value)?);
    limit.filter(|limit| *limit >= Span::secs(1)).ok_or_else(|| wrong("stop_when_idle", "1 s or more"))
}

/// `DELETE /v1/tenants/{name}`: nothing is limited any more.
pub async fn remove(
    State(api): State<Api>,
    tenant: PathSegment,
    _: NoBody,
) -> ApiResult<Json<TenantDocument>> {
    let tenant = named(&tenant)?;
    pool::require_unmanaged(&api, &tenant, |_| true).await?;
    let takes_turns = takes_turns(&api, &tenant).await?;
    if takes_turns {
        turns::set(&*api.handle, &tenant, false).await?;
    }
    if !idle::list(&*api.handle, |name| name == tenant).await?.is_empty() {
        idle::set(&*api.handle, &tenant, None).await?;
    } else if !takes_turns && !storage::is_known(&api, &tenant).await {
        return Ok(Json(change(&api, tenant, None).await?));
    }
    storage::set(&api, &tenant, None).await?;
    Ok(Json(storage::added(&api, &tenant, change(&api, tenant.clone(), None).await).await?))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReclaimBody {
    cluster: PeerName,
}

/// `POST /v1/tenants/{name}/reclaim`: an operator asserts that a cluster is gone and what ran there has stopped.
pub async fn reclaim(
    State(api): State<Api>,
    tenant: PathSegment,
    body: BoundedBody,
) -> ApiResult<Json<TenantDocument>> {
    let tenant = named(&tenant)?;
    let ReclaimBody { cluster } = body.json()?;
    // The quota record is read from a majority, so that the check below is about the cluster's current share.
    let starling_protocol::ClientResponse::Tenant(report) =
        api.call(ClientRequest::TenantGet { tenant: tenant.clone() }).await?
    else {
        return Err(ApiError::Internal("tenant"));
    };
    let mut homes = report.ledger.iter().flat_map(|ledger| &ledger.shares).map(|share| &share.home);
    let live_disk =
        api.handle.view().members.get(&cluster).filter(|m| m.liveness != Liveness::Lost).map(|m| m.store);
    // A live cluster's share may be reclaimed only if it belongs to an earlier disk, because such a share never comes
    // back by itself.
    if live_disk.is_some_and(|disk| !homes.any(|home| home.peer == cluster && home.store != disk)) {
        return Err(ApiError::Conflict(format!(
            "{cluster} is not lost: what it holds comes back by itself when it is idle there"
        )));
    }
    Ok(Json(asked(&api, ClientRequest::TenantReclaim { tenant, cluster }).await?))
}

fn wrong(field: &str, want: &str) -> ApiError {
    ApiError::BadRequest(format!("{field}: not {want}"))
}

/// Null lifts the limit, everything else is read.
fn lifted<T>(value: &Value, read: impl FnOnce(&Value) -> ApiResult<T>) -> ApiResult<Option<Option<T>>> {
    if value.is_null() { Ok(Some(None)) } else { read(value).map(|v| Some(Some(v))) }
}

fn whole(field: &str, value: &Value) -> ApiResult<u64> {
    value.as_u64().ok_or_else(|| wrong(field, "a whole number"))
}

/// A text such as `16G`, or a number of the unit that it is counted in.
fn spelled<T: std::str::FromStr<Err = String>>(field: &str, value: &Value) -> ApiResult<T> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(n) => n.to_string(),
        _ => return Err(wrong(field, "a number or a text")),
    };
    text.parse().map_err(|e: String| ApiError::BadRequest(format!("{field}: {e}")))
}

/// The OpenAPI schema of the body that `patch` reads.
pub(crate) struct LimitsPatchBody;

impl JsonSchema for LimitsPatchBody {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "LimitsPatchBody".into()
    }
    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let count = json!({ "type": ["integer", "null"], "minimum": 0 });
        let spelled = json!({ "type": ["string", "number", "null"] });
        json_schema!({
            "type": "object",
            "description": "The limits to change. An omitted limit stays as it is, and null removes a limit.",
            "minProperties": 1,
            "additionalProperties": false,
            "properties": {
                "gpus": count,
                "cpus": spelled,
                "memory": spelled,
                "storage": spelled,
                "stop_when_idle": { "type": ["string", "null"], "description": "A duration such as `2h`" },
                "take_turns": { "type": "boolean", "description": "Whether the tenant's submitters take turns" },
                "gpu_hours": { "type": ["number", "null"], "minimum": 0 },
                "guaranteed": { "type": "integer", "minimum": 0 },
                "borrow": count,
                "weight": { "type": "integer", "minimum": 1, "maximum": 1000 },
                "grace": { "type": "string", "description": "`2m`, or `never`" },
                "keep": { "type": "object", "additionalProperties": { "type": "integer", "minimum": 0 } },
                "reset_hours": { "type": "boolean" },
            },
        })
    }
}

fn patch(body: Map<String, Value>) -> ApiResult<LimitsPatch> {
    if body.is_empty() {
        return Err(ApiError::BadRequest("nothing to set: name a limit".into()));
    }
    let mut patch = LimitsPatch::default();
    for (key, value) in &body {
        match key.as_str() {
            "gpus" => patch.gpus = lifted(value, |v| whole("gpus", v))?,
            "cpus" => patch.cpus = lifted(value, |v| spelled::<MilliCpu>("cpus", v).map(|c| c.0))?,
            "memory" => patch.memory = lifted(value, |v| spelled::<Bytes>("memory", v).map(|b| b.0))?,
            "gpu_hours" => {
                patch.gpu_ms = lifted(value, |v| {
                    let hours = v.as_f64().filter(|h| (0.0..=1e9).contains(h));
                    hours
                        .map(|h| (h * 3_600_000.0).round() as u64)
                        .ok_or_else(|| wrong("gpu_hours", "0 to 1e9"))
                })?;
            }
            "guaranteed" => patch.guaranteed = Some(whole("guaranteed", value)?),
            "borrow" => patch.borrow = lifted(value, |v| whole("borrow", v))?,
            "weight" => {
                let weight = u32::try_from(whole("weight", value)?).ok().filter(|w| (1..=1_000).contains(w));
                patch.weight = Some(weight.ok_or_else(|| wrong("weight", "1 to 1000"))?);
            }
            "grace" if *value == "never" => patch.grace = Some(None),
            "grace" => {
                let grace = spelled::<Span>("grace", value)?;
                if grace < Span::secs(1) {
                    // No job asks for a shorter grace period, so no job could ever be submitted.
                    return Err(wrong("grace", "1 s or more, or never"));
                }
                patch.grace = Some(Some(grace));
            }
            "keep" => {
                let Value::Object(keep) = value else {
                    return Err(wrong("keep", "cluster names with numbers"));
                };
                for (cluster, gpus) in keep {
                    patch.keep.insert(crate::api::request::input::peer(cluster)?, whole("keep", gpus)?);
                }
            }
            "reset_hours" => {
                patch.reset_hours = value.as_bool().ok_or_else(|| wrong("reset_hours", "true or false"))?;
            }
            other => {
                let other: String = other.chars().take(40).collect();
                return Err(ApiError::BadRequest(format!(
                    "{other}: not one of gpus, cpus, memory, storage, gpu_hours, guaranteed, borrow, weight, grace, keep, stop_when_idle, take_turns, reset_hours"
                )));
            }
        }
    }
    Ok(patch)
}

/// `GET /v1/pool`
pub async fn show_pool(State(api): State<Api>) -> ApiResult<Json<PoolDocument>> {
    Ok(Json(pool::show(&api).await?))
}

/// `PUT /v1/pool`
pub async fn set_pool(State(api): State<Api>, body: BoundedBody) -> ApiResult<Json<PoolDocument>> {
    let pool: ResourcePool = body.json()?;
    pool.check().map_err(ApiError::BadRequest)?;
    crate::api::request::audit::object(&pool.name);
    crate::api::request::audit::outcome(&serde_json::to_string(&pool).unwrap_or_default());
    Ok(Json(pool::set(&api, pool).await?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(body: Value) -> ApiResult<LimitsPatch> {
        patch(serde_json::from_value(body).expect("a mapping"))
    }

    /// Its document names what is read, and nothing else.
    #[test]
    fn the_document_names_every_limit() {
        let schema = LimitsPatchBody::json_schema(&mut SchemaGenerator::default());
        let named = schema.get("properties").and_then(Value::as_object).expect("properties").keys();
        let refused = read(json!({ "no such": 1 })).expect_err("not a limit").to_string();
        let mut read: Vec<&str> = refused.split("one of ").nth(1).expect("a list").split(", ").collect();
        read.sort_unstable();
        assert_eq!(named.collect::<Vec<_>>(), read);
    }

    #[test]
    fn limits_are_read_lifted_and_refused() {
        let body = json!({
            "gpus": 8, "cpus": "500m", "memory": "16G", "gpu_hours": 1.5, "guaranteed": 4, "borrow": null,
            "weight": 2, "grace": "2m", "keep": {"a": 1}, "reset_hours": true,
        });
        let patch = read(body).expect("good");
        assert_eq!(
            (patch.gpus, patch.cpus, patch.gpu_ms),
            (Some(Some(8)), Some(Some(500)), Some(Some(5_400_000)))
        );
        assert_eq!(
            (patch.borrow, patch.grace, patch.keep.len()),
            (Some(None), Some(Some(Span::secs(120))), 1)
        );
        assert_eq!(read(json!({"grace": "never"})).expect("good").grace, Some(None));
        for bad in [
            json!({"gpus": -1}),
            json!({"gpus": 1.5}),
            json!({"gpus": "8"}),
            json!({"cpus": "x"}),
            json!({"gpu_hours": -1}),
            json!({"gpu_hours": 1e12}),
            json!({"weight": 1u64 << 40}),
            json!({"keep": {"No!": 1}}),
            json!({"keep": 3}),
            json!({"grace": 5}),
            json!({"grace": "0s"}),
            json!({"weight": 0}),
            json!({"weight": 1_001}),
            json!({}),
            json!({"gpu": 1}),
        ] {
            assert!(matches!(read(bad.clone()), Err(ApiError::BadRequest(_))), "{bad}");
        }
    }
}
