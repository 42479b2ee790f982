//! Brings versions of datasets to chosen clusters: into their caches (prefetch), or for good (pin).

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::{self, State};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{PeerName, TreeId};
use starling_client::documents::{
    ArrivalDocument, ArrivalState, CopiesRequest, DatasetDocument, PrefetchDocument,
};
use starling_model::dataset::Dataset;
use starling_model::flow::Class;
use starling_model::object::{Edit, Object, TreeEdit};
use starling_model::spec::limits::LIST_MAX;
use starling_runtime::CallError;

use super::{existing, failed, no_dataset, refused, require_control, usable};
use crate::api::files::inside::{outside, require_storage};
use crate::api::input::{self, Bounded, Segment};
use crate::api::{Api, ApiError, ApiResult, resolve};
use crate::objects;

/// How long another cluster has to answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(10);

fn request(body: &Bounded) -> ApiResult<(Option<u64>, BTreeSet<PeerName>)> {
    let CopiesRequest { version, clusters } = body.json()?;
    if !(1..=LIST_MAX).contains(&clusters.len()) {
        return Err(ApiError::BadRequest(format!("clusters: give 1 to {LIST_MAX} names")));
    }
    Ok((version, clusters.into_iter().collect()))
}

/// Refuses the whole request if one of its clusters cannot have a copy.
fn check_clusters(api: &Api, dataset: &Object<Dataset>, clusters: &BTreeSet<PeerName>) -> ApiResult<()> {
    let view = api.handle.view();
    for cluster in clusters {
        api.require_use_of(cluster)?;
        let member = view.members.get(cluster).ok_or_else(|| CallError::NoSuchPeer(cluster.clone()))?;
        let why = match dataset.restriction.allows(member) {
            Some(false) => {
                return Err(outside(
                    &view,
                    cluster,
                    &dataset.restriction,
                    &format!("dataset {}", dataset.name),
                ));
            }
            _ if member.witness => "is a witness, which stores no files",
            Some(true) if member.keeps_objects() == Some(true) => continue,
            Some(true) if member.keeps_objects() == Some(false) => "runs a version without datasets",
            _ => "has not reported yet",
        };
        return Err(refused(format!("{cluster} {why}"), "see `starling clusters`, and name another one"));
    }
    Ok(())
}

/// `POST /v1/datasets/{name}/prefetch`
pub async fn prefetch(
    State(api): State<Api>,
    name: Segment,
    body: Bounded,
) -> ApiResult<Json<PrefetchDocument>> {
    let (version, clusters) = request(&body)?;
    let dataset = existing(&api, &name.0).await?;
    let used = usable(&dataset, version)?;
    check_clusters(&api, &dataset, &clusters)?;
    let start = async |cluster: PeerName| {
        let started = prefetch_at(&api, &cluster, &name.0, used.version).await;
        started.unwrap_or_else(|cause| ArrivalDocument {
            cluster,
            state: ArrivalState::Failed,
            done_bytes: 0,
            problem: Some(cause.to_string()),
        })
    };
    let clusters = futures::future::join_all(clusters.into_iter().map(start)).await;
    Ok(Json(PrefetchDocument { name: used.name, version: used.version, tree: used.tree, clusters }))
}

/// Has a cluster begin to copy a version into its cache.
pub(crate) async fn prefetch_at(
    api: &Api,
    cluster: &PeerName,
    name: &str,
    version: u64,
) -> ApiResult<ArrivalDocument> {
    let wanted = LocalPrefetch { name: name.into(), version };
    match *cluster == api.name {
        true => prefetch_here(api, &wanted).await,
        false => {
            ask(api, cluster, "POST", "/v1/local/prefetch".into(), serde_json::json!(wanted).to_string())
                .await
        }
    }
}

/// A version that this cluster is asked to prefetch.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LocalPrefetch {
    /// The dataset's name.
    name: String,
    /// The version.
    version: u64,
}

/// `POST /v1/local/prefetch`
pub async fn local_prefetch(State(api): State<Api>, body: Bounded) -> ApiResult<Json<ArrivalDocument>> {
    prefetch_here(&api, &body.json()?).await.map(Json)
}

/// This peer reads the dataset itself, because the asking peer's view of its region may be out of date.
async fn prefetch_here(
    api: &Api,
    LocalPrefetch { name, version }: &LocalPrefetch,
) -> ApiResult<ArrivalDocument> {
    crate::api::audit::object(name);
    api.require_use_of(&api.name)?;
    let dataset = existing(api, name).await?;
    require_storage(api, &dataset.restriction, &format!("dataset {name}")).await?;
    let (used, flow) = (usable(&dataset, Some(*version))?, dataset.transfer(Class::Prefetch, *version));
    let (tree, peer) = (used.tree.id, api.handle.clone());
    let work = |_| async move { peer.prefetch(used, flow).await.map_err(failed) };
    api.datasets.prefetches.start(api.data()?.runtime(), tree, work)?;
    arrival_here(api, tree).await
}

fn tree_id(text: &str) -> ApiResult<TreeId> {
    text.parse().map_err(|_| ApiError::BadRequest("path: give a tree id of 64 hexadecimal digits".into()))
}

/// `GET /v1/clusters/{name}/trees/{tree}`
pub async fn arrival(
    State(api): State<Api>,
    parts: Result<extract::Path<(String, String)>, extract::rejection::PathRejection>,
) -> ApiResult<Json<ArrivalDocument>> {
    let extract::Path((cluster, tree)) =
        parts.map_err(|e| ApiError::BadRequest(format!("path: {}", e.body_text())))?;
    arrival_at(&api, &input::peer(&cluster)?, tree_id(&tree)?).await.map(Json)
}

/// `GET /v1/local/trees/{tree}`
pub async fn local_arrival(State(api): State<Api>, tree: Segment) -> ApiResult<Json<ArrivalDocument>> {
    arrival_here(&api, tree_id(&tree.0)?).await.map(Json)
}

pub(super) async fn arrival_at(api: &Api, cluster: &PeerName, tree: TreeId) -> ApiResult<ArrivalDocument> {
    match *cluster == api.handle.about().name {
        true => arrival_here(api, tree).await,
        false => ask(api, cluster, "GET", format!("/v1/local/trees/{tree}"), String::new()).await,
    }
}

async fn arrival_here(api: &Api, tree: TreeId) -> ApiResult<ArrivalDocument> {
    let data = api.data()?;
    let prefetch = match api.datasets.prefetches.newest(&tree) {
        Some(task) => Some(task.status(Duration::ZERO).await.outcome),
        None => None,
    };
    let (stored, fetched) = (data.store().hold(tree).map(|hold| hold.bytes()), data.progress(tree));
    let (state, problem) = match prefetch {
        Some(None) => (ArrivalState::Fetching, None),
        Some(Some(Err(cause))) => (ArrivalState::Failed, Some(cause.to_string())),
        _ if stored.is_some() => (ArrivalState::Ready, None),
        _ if fetched.is_some() => (ArrivalState::Fetching, None),
        _ => (ArrivalState::Absent, None),
    };
    let done_bytes = stored.or(fetched.map(|progress| progress.done)).unwrap_or_default();
    Ok(ArrivalDocument { cluster: api.handle.about().name, state, done_bytes, problem })
}

async fn ask(
    api: &Api,
    cluster: &PeerName,
    method: &str,
    uri: String,
    body: String,
) -> ApiResult<ArrivalDocument> {
    let answer =
        async { resolve::read_answer(api.forward(cluster, method, uri, body.into_bytes()).await?).await };
    let late = |_| CallError::Unreachable(cluster.clone(), api.handle.about().name);
    let bytes = tokio::time::timeout(ANSWERS_WITHIN, answer).await.map_err(late)??;
    serde_json::from_slice(&bytes).map_err(|_| ApiError::Internal("arrival"))
}

/// `POST /v1/datasets/{name}/pin`
pub async fn pin(State(api): State<Api>, name: Segment, body: Bounded) -> ApiResult<Json<DatasetDocument>> {
    let (version, clusters) = request(&body)?;
    let edits = |dataset: &Object<Dataset>| {
        let version = usable(dataset, version)?.version;
        check_clusters(&api, dataset, &clusters)?;
        Ok(clusters.iter().map(|cluster| TreeEdit::Pin { version, cluster: cluster.clone() }).collect())
    };
    change_pins(&api, &name.0, edits).await
}

/// `POST /v1/datasets/{name}/unpin`
pub async fn unpin(State(api): State<Api>, name: Segment, body: Bounded) -> ApiResult<Json<DatasetDocument>> {
    let (version, clusters) = request(&body)?;
    let edits = |dataset: &Object<Dataset>| {
        let mut edits = Vec::new();
        for cluster in &clusters {
            let pinned = dataset.keeping.iter().filter(|(_, keeping)| keeping.pinned.contains(cluster));
            let numbers: Vec<u64> =
                pinned.map(|(n, _)| *n).filter(|n| version.is_none_or(|v| v == *n)).collect();
            if numbers.is_empty() {
                let (name, at) = (&dataset.name, version.map(|n| format!("@{n}")).unwrap_or_default());
                let hint = format!("`starling data show {name}` lists the pins");
                return Err(refused(format!("{name}{at} is not pinned at {cluster}"), &hint));
            }
            edits.extend(
                numbers.into_iter().map(|version| TreeEdit::Unpin { version, cluster: cluster.clone() }),
            );
        }
        Ok(edits)
    };
    change_pins(&api, &name.0, edits).await
}

async fn change_pins(
    api: &Api,
    name: &str,
    edits: impl Fn(&Object<Dataset>) -> ApiResult<Vec<TreeEdit>> + Send + Sync,
) -> ApiResult<Json<DatasetDocument>> {
    let edit = |current: Option<&Object<Dataset>>| {
        let dataset = current.filter(|dataset| !dataset.body.removed).ok_or_else(|| no_dataset(name))?;
        require_control(api, dataset)?;
        let mut draft = dataset.edit();
        draft.trees = edits(dataset)?;
        Ok(Edit::Put(draft))
    };
    let changed = objects::update::<Dataset, _>(&*api.handle, name, edit).await?;
    Ok(Json(DatasetDocument::new(&changed.ok_or_else(|| no_dataset(name))?, &api.handle.view())))
}
