//! Keeps the datasets of attempts in the peer's store while pods read them, and knows the versions that they follow.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use starling_backend::hold::open;
use starling_backend::job_files::channel::Transfers;
use starling_base::TreeId;
use starling_data::{Hold, View};
use starling_model::files::{DatasetUse, StageMode};
use starling_protocol::api::AttemptKey;

use super::keeper::Keeper;

/// A pod may still be fetching one version when the next arrives.
const VERSIONS_KEPT: usize = 2;

/// The datasets of one attempt.
#[derive(Default)]
pub(super) struct Served {
    /// The newest versions of each dataset, by name and then by number.
    versions: BTreeMap<String, BTreeMap<u64, Hold>>,
    /// The folders that its pods mount from the shared volume.
    views: BTreeMap<TreeId, View>,
}

impl Keeper {
    /// Notes that a version is whole in the store: before the attempt starts, or later if the job follows the dataset.
    pub(super) async fn dataset_arrived(&self, key: AttemptKey, dataset: &DatasetUse, hold: Hold) {
        if !open(&self.live).contains_key(&key) {
            self.view(key, hold.clone()).await;
        }
        let mut all = open(&self.server.datasets);
        let versions = all.entry(key).or_default().versions.entry(dataset.name.clone()).or_default();
        versions.insert(dataset.version, hold);
        while versions.len() > VERSIONS_KEPT {
            versions.pop_first();
        }
    }

    /// Makes a tree's files available in the shared volume, if there is one. Otherwise pods fetch them.
    async fn view(&self, key: AttemptKey, hold: Hold) {
        let Some((_, root)) = &self.config.shared_volume else { return };
        let problem = match hold.view().await {
            Ok(view) if view.path().starts_with(root) => {
                open(&self.server.datasets).entry(key).or_default().views.insert(hold.id(), view);
                return;
            }
            Ok(view) => format!("{} is outside kubernetes.shared_path", view.path().display()),
            Err(error) => error.to_string(),
        };
        tracing::warn!(%key, trace = self.dir(key).trace(), "a dataset cannot be mounted from the shared volume: {problem}");
    }

    /// The folders that an attempt's pods may mount.
    pub(super) fn views(&self, key: AttemptKey) -> BTreeMap<TreeId, PathBuf> {
        let all = open(&self.server.datasets);
        let views = all.get(&key).into_iter().flat_map(|served| &served.views);
        views.map(|(tree, view)| (*tree, view.path().to_owned())).collect()
    }

    /// After a restart, takes the views again that running pods have mounted, so that the store keeps those folders.
    pub(super) fn keep_mounted(self: &Arc<Self>, key: AttemptKey, transfers: &Transfers) {
        let Some(trees) = self.server.trees.get() else { return };
        let mounted = transfers.datasets.iter().filter(|dataset| dataset.shared.is_some());
        for hold in mounted.filter_map(|dataset| trees.store().hold(dataset.tree)) {
            let this = self.clone();
            trees.runtime().spawn(async move {
                this.view(key, hold).await;
                if this.kept(key).is_none() {
                    this.server.forget(key);
                }
            });
        }
    }

    /// The versions of followed datasets that the attempt's pods may fetch, oldest first.
    pub(super) fn followed(&self, key: AttemptKey, transfers: &Transfers) -> Vec<(String, (u64, TreeId))> {
        let all = open(&self.server.datasets);
        let follows =
            |name: &str| transfers.datasets.iter().any(|d| d.name == name && d.stage == StageMode::Follow);
        let datasets =
            all.get(&key).into_iter().flat_map(|served| &served.versions).filter(|(name, _)| follows(name));
        datasets
            .flat_map(|(name, all)| all.iter().map(|(number, hold)| (name.clone(), (*number, hold.id()))))
            .collect()
    }
}
