//! Has a cluster that stores the chosen files of other jobs build the one tree that their reader gets.
//!
//! The tree waits in that cluster's cache, as uploaded code does, until the reader's record or service lists it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{CompactSort, JobId, PeerName};
use starling_controllers::datasets::compose::{self, Build, Parts};
use starling_model::JobRecord;
use starling_model::files::flow::{Class, Flow};
use starling_model::files::holders::may_store;
use starling_model::mesh::feature::Feature;
use starling_model::report::View;
use starling_model::spec::files::{COPIES, DatasetUse, Tree};
use starling_model::spec::job_input::{Chosen, JobInput, Selection};
use starling_peering::CallError;

use super::input_choice::{Choice, choose};
use crate::api::peers::forward;
use crate::api::record::resolve;
use crate::api::request::input::BoundedBody;
use crate::api::{Api, ApiError, ApiResult};

/// How long a cluster may take to say how far its build has come.
const ANSWERS_WITHIN: Duration = Duration::from_secs(20);

/// The files of which this cluster is asked to build a tree.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LocalInput {
    /// The job or array whose files are read.
    job: JobId,
    /// The files of it that are read.
    #[schemars(with = "serde_json::Value")]
    selection: Selection,
    /// The number from an earlier answer, to ask how far that build has come.
    #[serde(default)]
    task: Option<u64>,
}

/// A cluster's answer: how far its build has come, or why there are no such files, in words that follow "job ID".
type Answer = Result<Build, String>;

/// `POST /v1/local/inputs`
pub async fn local(State(api): State<Api>, body: BoundedBody) -> ApiResult<Json<Answer>> {
    // The administrator of a peer without the CA key sees no tenant here, but that peer coordinates jobs like any other.
    // The answer holds no file.
    let api = if api.own_cluster().is_some() { api.as_peer() } else { api };
    Box::pin(build_here(&api, &body.json()?)).await.map(Json)
}

async fn build_here(api: &Api, wanted: &LocalInput) -> ApiResult<Answer> {
    let source = resolve::get(api, wanted.job).await?;
    let key = (wanted.job, wanted.selection.clone());
    if let Some(task) = wanted.task {
        return Ok(Ok(compose::progress(&api.datasets, &key, task).await?));
    }
    let id = wanted.job.short();
    let allowed =
        api.handle.view().members.get(&api.name).and_then(|me| may_store(me, &source.spec.placement));
    let outside = || ApiError::Conflict(format!("{} may not store the files of job {id}", api.name));
    if allowed != Some(true) {
        return Err(outside());
    }
    match choose(api, &source, &wanted.selection).await? {
        Choice::Ready(chosen, parts) => {
            let flow = Flow::of_job(Class::Start, &source.spec, "files");
            Ok(Ok(compose::start(api, &api.datasets, key, chosen, parts, flow).await?))
        }
        Choice::Elsewhere(_) => Err(outside()),
        Choice::Later(why) => Err(ApiError::Conflict(format!("job {id} {why}"))),
        Choice::Never(why) => Ok(Err(why)),
    }
}

async fn ask(api: &Api, cluster: &PeerName, wanted: &LocalInput) -> ApiResult<Answer> {
    if *cluster == api.name {
        return Box::pin(build_here(api, wanted)).await;
    }
    let body = serde_json::json!(wanted).to_string().into_bytes();
    let answer = async {
        forward::read_answer(api.forward(cluster, "POST", "/v1/local/inputs".into(), body).await?).await
    };
    let late = |_| CallError::Unreachable(cluster.clone(), api.name.clone());
    let bytes = tokio::time::timeout(ANSWERS_WITHIN, answer).await.map_err(late)??;
    serde_json::from_slice(&bytes).map_err(|_| ApiError::Internal("input"))
}

/// The live clusters that can build the tree, beginning with the one that has the most of its bytes.
fn builders(view: &View, parts: &Parts) -> Vec<PeerName> {
    let mut bytes = BTreeMap::<&PeerName, u64>::new();
    for stored in parts.trees() {
        for home in stored.holders().filter(|home| view.is_live(home)) {
            *bytes.entry(&home.peer).or_default() += stored.tree.bytes.0;
        }
    }
    let mut all =
        Vec::from_iter(bytes.into_iter().filter(|(peer, _)| view.supports(peer, Feature::Inputs).is_yes()));
    all.compact_sort_by_key(|(_, bytes)| Reverse(*bytes));
    all.into_iter().take(COPIES.into()).map(|(peer, _)| peer.clone()).collect()
}

/// Has the tree for this entry built. The first of the dataset's holders has it on its disk. The inner error says why
/// there are no such files.
pub(super) async fn build(
    api: &Api,
    entry: &str,
    source: &JobRecord,
    selection: Selection,
    parts: &Parts,
) -> ApiResult<Result<(JobInput, DatasetUse), String>> {
    let mut holders = builders(&api.handle.view(), parts);
    let places = parts.trees().first().map(|stored| stored.places()).unwrap_or_default();
    let mut failure = ApiError::Conflict(format!(
        "no upgraded cluster that has the files of {entry} can be reached (they were stored at {places}); try again \
         when one is back"
    ));
    while let Some(builder) = holders.first() {
        match build_at(api, builder, source.id(), selection.clone()).await {
            Ok(Err(why)) => return Ok(Err(why)),
            Ok(Ok((tree, chosen))) => {
                let input = JobInput::new(source.id(), &source.spec.tenant, Some(chosen));
                let name = input.dataset_name();
                return Ok(Ok((input, DatasetUse { entry: entry.into(), name, version: 1, tree, holders })));
            }
            Err(error) => failure = error,
        }
        holders.remove(0);
    }
    Err(failure)
}

async fn build_at(
    api: &Api,
    cluster: &PeerName,
    job: JobId,
    selection: Selection,
) -> ApiResult<Result<(Tree, Chosen), String>> {
    let mut wanted = LocalInput { job, selection, task: None };
    loop {
        match ask(api, cluster, &wanted).await? {
            Ok(Build { built: Some(built), .. }) => return Ok(Ok(built)),
            Ok(Build { task, built: None }) => wanted.task = Some(task),
            Err(why) => return Ok(Err(why)),
        }
    }
}
