//! Builds, in this cluster's store, the tree that a job or a service reads from other jobs.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use serde::{Deserialize, Serialize};
use starling_base::{Bytes, JobId, PeerName};
use starling_data::{Hold, Limits};
use starling_model::datasets::{BYTES_MAX, FILES_MAX};
use starling_model::files::StoredTree;
use starling_model::files::flow::Flow;
use starling_model::spec::files::Tree;
use starling_model::spec::job_input::{Chosen, Selection};
use starling_peering::data::DataService;

use super::tasks::Task;
use super::{Work, failed};
use crate::{Context, Error, Result};

/// How long one request waits for the tree.
const PATIENCE: Duration = Duration::from_secs(5);
/// How many trees are fetched at once.
const FETCHES_MAX: usize = 8;

/// The stored trees of which an input consists.
#[derive(Debug, Clone)]
pub enum Parts {
    /// One job's outputs, as they are.
    Outputs(StoredTree),
    /// A checkpoint, without Starling's own files.
    Checkpoint(StoredTree),
    /// The outputs of trials, each in the folder of its index.
    Trials(Vec<(u32, Option<StoredTree>)>),
}

impl Parts {
    /// All of the trees.
    pub fn trees(&self) -> Vec<&StoredTree> {
        match self {
            Self::Outputs(stored) | Self::Checkpoint(stored) => vec![stored],
            Self::Trials(trials) => trials.iter().filter_map(|(_, stored)| stored.as_ref()).collect(),
        }
    }
}

/// How far a build has come.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Build {
    /// The number by which to ask again.
    pub task: u64,
    /// The tree and what is in it, once it is on this cluster's disk.
    pub built: Option<(Tree, Chosen)>,
}

/// Begins a build, or joins the same one if that is running, and waits a little for its end.
pub async fn start(
    cx: &dyn Context,
    work: &Work,
    key: (JobId, Selection),
    chosen: Chosen,
    parts: Parts,
    flow: Flow,
) -> Result<Build> {
    let data = cx.data()?;
    let runtime = data.runtime().clone();
    let task = work.builds.start(&runtime, cx.principal().party(), key, |reporter| async move {
        let hold = build(&data, parts, &flow).await.map_err(failed)?;
        let tree = Tree { id: hold.id(), files: hold.files(), bytes: Bytes(hold.bytes()) };
        reporter.update(|built| *built = Some((tree, chosen)));
        Ok(())
    })?;
    status(task).await
}

/// Waits a little for the end of a build that [`start`] has begun.
pub async fn progress(work: &Work, key: &(JobId, Selection), task: u64) -> Result<Build> {
    let forgotten =
        || Error::Conflict("the peer has restarted while it prepared the files; try again".into());
    status(work.builds.numbered(task, |other| other == key).ok_or_else(forgotten)?).await
}

async fn status(task: Task<Option<(Tree, Chosen)>>) -> Result<Build> {
    let number = task.number;
    let status = task.status(PATIENCE).await;
    status.outcome.transpose()?;
    Ok(Build { task: number, built: status.progress })
}

async fn build(data: &DataService, parts: Parts, flow: &Flow) -> starling_data::Result<Hold> {
    match parts {
        Parts::Outputs(stored) => fetch(data, stored, flow).await,
        Parts::Checkpoint(stored) => data.store().as_saved(fetch(data, stored, flow).await?).await,
        Parts::Trials(trials) => {
            let fetches: Vec<_> =
                trials.into_iter().map(|(index, stored)| fetch_trial(data, index, stored, flow)).collect();
            let folders = futures::stream::iter(fetches).buffered(FETCHES_MAX).try_collect().await?;
            data.store().side_by_side(folders, Limits { bytes: BYTES_MAX, files: FILES_MAX }).await
        }
    }
}

async fn fetch_trial(
    data: &DataService,
    index: u32,
    stored: Option<StoredTree>,
    flow: &Flow,
) -> starling_data::Result<(u32, Option<Hold>)> {
    let Some(stored) = stored else { return Ok((index, None)) };
    Ok((index, Some(fetch(data, stored, flow).await?)))
}

async fn fetch(data: &DataService, stored: StoredTree, flow: &Flow) -> starling_data::Result<Hold> {
    let from: Vec<PeerName> = stored.holders().map(|home| home.peer.clone()).collect();
    data.fetch(stored.tree.id, &from, flow).await
}
