//! The resource pool: its routes, and the controller that keeps the teams' quotas at their percentages of the mesh.
//!
//! The stored object has the pool's size too, so every peer derives the same quotas from it. One live peer measures the size
//! and corrects quotas that differ. Clusters enforce them like any other quota.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use starling_base::PeerName;
use starling_client::documents::{PoolDocument, PoolSize, ResourcePool, TeamQuota};
use starling_model::object::{Draft, Edit, Kind, Object};
use starling_model::report::{CapacityReport, Liveness, MemberView, NodeTotals, View};
use starling_model::tenant::{LIMIT_MAX, Limits};
use starling_protocol::api::Event;
use starling_runtime::PeerHandle;
use tokio::time::Instant;

use crate::api::files::error;
use crate::api::input::Bounded;
use crate::api::{Api, ApiError, ApiResult, Watched, audit, tenants};
use crate::objects;
use crate::services::controller_of;

/// The name of the one object of this kind.
const NAME: &str = "mesh";
const STEP_EVERY: Duration = Duration::from_secs(2);
/// The size stays as it is while a cluster has been missing for less than this, so that a peer's restart changes no quota.
const MISSING_FOR: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Stored {
    pool: ResourcePool,
    size: PoolSize,
}

impl Kind for Stored {
    const KIND: &'static str = "resource-pool";

    fn validate(&self) -> Result<(), String> {
        self.pool.check()
    }
}

/// The members that are meant to run jobs, each with its capacity unless it is missing. A drained cluster counts as
/// missing, because a peer may drain only to restart.
fn clusters(view: &View) -> impl Iterator<Item = (&PeerName, Option<&CapacityReport>)> {
    fn capacity(member: &MemberView) -> Option<&CapacityReport> {
        member
            .report
            .as_ref()
            .filter(|_| member.liveness != Liveness::Lost && !member.draining)?
            .capacity
            .as_ref()
    }
    view.members.values().filter(|m| !m.witness).map(|m| (&m.peer, capacity(m)))
}

fn measure(view: &View) -> PoolSize {
    let mut size = PoolSize::default();
    let add = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more).min(LIMIT_MAX);
    for capacity in clusters(view).filter_map(|(_, capacity)| capacity) {
        let totals = NodeTotals::of(&capacity.nodes, capacity.terms.repeated);
        add(&mut size.gpus, totals.gpus);
        add(&mut size.cpus_milli, totals.cpus.0);
        add(&mut size.memory_bytes, totals.memory.0);
    }
    size
}

fn document(api: &Api, stored: Option<Object<Stored>>) -> Json<PoolDocument> {
    let Some(Stored { mut pool, size }) = stored.map(|object| object.body) else {
        return Json(PoolDocument { pool: None, size: measure(&api.handle.view()) });
    };
    pool.quotas.retain(|quota| api.sees_shared(&quota.team));
    Json(PoolDocument { pool: Some(pool), size })
}

/// `GET /v1/pool`
pub(crate) async fn show(State(api): State<Api>) -> ApiResult<Json<PoolDocument>> {
    Ok(document(&api, objects::get(&*api.handle, NAME).await?))
}

/// `PUT /v1/pool`
pub(crate) async fn set(State(api): State<Api>, body: Bounded) -> ApiResult<Json<PoolDocument>> {
    let pool: ResourcePool = body.json()?;
    pool.check().map_err(ApiError::BadRequest)?;
    audit::object(&pool.name);
    audit::outcome(&serde_json::to_string(&pool).unwrap_or_default());
    let edit = |current: Option<&Object<Stored>>| {
        let size = current.map_or_else(|| measure(&api.handle.view()), |object| object.body.size);
        Ok(match pool.quotas.is_empty() {
            true => Edit::Delete,
            false => Edit::Put(Draft::new("default", Stored { pool: pool.clone(), size })),
        })
    };
    let stored = objects::update(&*api.handle, NAME, edit).await?;
    if let Some(object) = &stored {
        set_quotas(&api, &object.body, &limits(&api).await?).await?;
    }
    Ok(document(&api, stored))
}

/// Refuses a change to limits that the controller would undo. `changes` says whether the limit with this name changes.
pub(crate) async fn require_unmanaged(
    api: &Api,
    tenant: &str,
    changes: impl Fn(&str) -> bool + Send,
) -> ApiResult<()> {
    // Quotas must stay changeable in a mesh that has no pool, or cannot read it.
    if !is_known(api).await {
        return Ok(());
    }
    let Ok(Some(stored)) = objects::get::<Stored>(&*api.handle, NAME).await else { return Ok(()) };
    let mut names = stored.body.pool.quota(tenant).map(TeamQuota::limit_names).unwrap_or_default();
    names.retain(|name| changes(name));
    if names.is_empty() {
        return Ok(());
    }
    let message = format!("the resource pool sets these limits of tenant {tenant}: {}", names.join(", "));
    let hint =
        "change or remove the team in `resource_pool`, and apply that file; `starling export` prints it";
    Err(error(StatusCode::CONFLICT, "refused", message, hint))
}

async fn is_known(api: &Api) -> bool {
    objects::known::<Stored>(&*api.handle).await.is_ok_and(|names| names.contains_key(NAME))
}

/// Every tenant's quota, as this peer knows it.
async fn limits(api: &Api) -> ApiResult<BTreeMap<String, Limits>> {
    let cards = tenants::known(api).await?.into_iter().map(|report| report.card);
    Ok(cards.filter(|card| !card.removed).map(|card| (card.tenant, card.limits)).collect())
}

/// Corrects the quotas that differ. A failure for one team does not hold up the others.
async fn set_quotas(api: &Api, stored: &Stored, known: &BTreeMap<String, Limits>) -> ApiResult<()> {
    let (mut result, unlimited) = (Ok(()), Limits::default());
    for quota in &stored.pool.quotas {
        let current = known.get(&quota.team);
        let patch = stored.pool.patch(quota, stored.size, current.unwrap_or(&unlimited));
        if current.is_none_or(|current| patch.apply(current) != *current)
            && let Err(cause) = tenants::change(api, quota.team.clone(), Some(Box::new(patch))).await
        {
            let message =
                format!("the pool is stored, but the quota of {} is not set yet: {cause}", quota.team);
            let hint = "the mesh keeps trying; `starling tenant list` shows the quotas";
            result = Err(error(StatusCode::GATEWAY_TIMEOUT, "outcome_unknown", message, hint));
        }
    }
    result
}

#[derive(Default)]
struct Controller {
    missing_since: BTreeMap<PeerName, Instant>,
    /// The version of the object in the last step.
    version: u64,
}

impl Controller {
    /// The pool's size, unless a cluster went missing only a short time ago.
    fn settled_size(&mut self, view: &View, now: Instant) -> Option<PoolSize> {
        let missing = clusters(view).filter(|(_, capacity)| capacity.is_none());
        let since = |peer: &PeerName| self.missing_since.get(peer).copied().unwrap_or(now);
        self.missing_since = missing.map(|(peer, _)| (peer.clone(), since(peer))).collect();
        self.missing_since.values().all(|since| now - *since >= MISSING_FOR).then(|| measure(view))
    }

    async fn step(&mut self, api: &Api) -> ApiResult<()> {
        if !is_known(api).await {
            self.missing_since.clear();
            return Ok(());
        }
        let view = api.handle.view();
        let size = self.settled_size(&view, Instant::now());
        if controller_of(&view, Stored::KIND) != Some(&api.name) {
            return Ok(());
        }
        // The quotas are read first. The other way round, an old pool could be used to undo the quotas of a new one.
        let known = limits(api).await?;
        let Some(mut object) = objects::get::<Stored>(&*api.handle, NAME).await? else { return Ok(()) };
        // The request that wrote a new version may still be setting its quotas.
        if std::mem::replace(&mut self.version, object.version) != object.version {
            return Ok(());
        }
        // With quotas of no GPUs at all, jobs would be refused instead of waiting for a cluster to return.
        let old = object.body.size;
        if let Some(size) = size.filter(|size| *size != old && (size.gpus > 0 || old.gpus == 0)) {
            let mut draft = object.edit();
            draft.body.size = size;
            object = objects::replace(&*api.handle, &object, draft).await?;
            self.version = object.version;
            let text = format!("resource pool {} now has {size}", object.body.pool.name);
            api.handle.note(Event::new("pool.resized", None, text));
        }
        set_quotas(api, &object.body, &known).await
    }
}

/// Keeps the pool's quotas at their percentages whenever it is this peer's turn, until the future is dropped.
pub async fn control(handle: Arc<dyn PeerHandle>) {
    let (api, mut controller) = (Api::new(handle, Watched::default()), Controller::default());
    let mut last_problem: Option<String> = None;
    loop {
        tokio::time::sleep(STEP_EVERY).await;
        let problem = controller.step(&api).await.err().map(|cause| cause.to_string());
        if let Some(problem) = problem.as_ref().filter(|_| problem != last_problem) {
            tracing::warn!("cannot adjust the quotas of the resource pool: {problem}");
        }
        last_problem = problem;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{Fake, name};

    const STORED: &str = r#"{"pool":{"name":"p","quotas":[{"team":"a","accelerator":29.0,"cpu":null,"memory":55.0}],"buffer_ratio":0.15},"size":{"gpus":100,"cpus_milli":8000,"memory_bytes":1000}}"#;

    #[test]
    fn the_limit_is_the_percentage_and_the_guarantee_leaves_the_buffer_out() {
        let stored: Stored = serde_json::from_str(STORED).expect("a stored pool reads");
        assert_eq!(serde_json::to_string(&stored).expect("JSON"), STORED);
        let Stored { pool, size } = stored;
        let quota =
            |gpus, rest: Limits| pool.patch(&pool.quotas[0], PoolSize { gpus, ..size }, &rest).apply(&rest);
        let rest = Limits { cpus: Some(7), weight: 3, ..Limits::default() };
        let expected = Limits { gpus: Some(29), guaranteed: 24, memory: Some(550), ..rest.clone() };
        assert_eq!(quota(100, rest.clone()), expected);
        assert_eq!([0, 2].map(|gpus| quota(gpus, rest.clone()).gpus), [Some(0), Some(1)]);
        let keeping = quota(10, Limits { keep: [(name("a"), 5)].into(), borrow: Some(1), ..rest });
        assert_eq!((keeping.gpus, keeping.guaranteed, keeping.mistake()), (Some(5), 4, None));
    }

    #[tokio::test]
    async fn a_lost_cluster_leaves_the_pool_after_a_minute_and_returns_at_once() {
        let (fake, mut controller, start) = (Fake::new("a"), Controller::default(), Instant::now());
        fake.knows("b", None);
        let mut gpus = |seconds: u64, liveness: Liveness| {
            fake.state.lock().expect("state").away.insert(name("b"), liveness);
            controller.settled_size(&fake.view(), start + Duration::from_secs(seconds)).map(|size| size.gpus)
        };
        assert_eq!(gpus(0, Liveness::Suspect), Some(16));
        assert_eq!([10, 69, 70].map(|at| gpus(at, Liveness::Lost)), [None, None, Some(8)]);
        assert_eq!((gpus(71, Liveness::Alive), gpus(72, Liveness::Lost)), (Some(16), None));
    }
}
