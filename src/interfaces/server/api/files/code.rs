//! Finds the files in which the code of several jobs differs. It reads the manifests, and no file's content.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use starling_controllers::datasets::inside::require_inside_for;
use starling_data::{Kind, Manifest, path_text};
use starling_model::JobRecord;
use starling_model::files::Role;
use starling_os::task::SpawnBoxed;
use tokio_util::task::AbortOnDropHandle;

use super::OpenTree;
use crate::api::record::resolve;
use crate::api::request::audit;
use crate::api::{Api, ApiError, ApiResult};

/// One job's version of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileVersion {
    /// Counts the different contents of this path from 1, so equal files have equal numbers.
    pub number: usize,
    /// The file's size.
    pub bytes: u64,
    /// Whether its owner may run it.
    pub is_executable: bool,
    /// The target, if it is a symlink.
    pub link: Option<String>,
}

/// The files that are not the same in all jobs.
#[derive(Debug, Default)]
pub struct CodeDifferences {
    /// The first paths, each with every job's version of it. A job that lacks the file has none.
    pub files: BTreeMap<String, Vec<Option<FileVersion>>>,
    /// How many files differ in all.
    pub total: u64,
}

/// Compares the code of these jobs, and names at most `most` files.
pub async fn differences(api: &Api, records: &[JobRecord], most: usize) -> ApiResult<CodeDifferences> {
    audit::action("code.read");
    let mut trees = Vec::new();
    for record in records {
        audit::concerns_job(record);
        require_inside_for(api, record).await?;
        let mut stored = record.files.tree(Role::Code).cloned();
        // An array or a job with groups keeps the code of its parts.
        if stored.is_none()
            && let Some(parent) = record.parent()
        {
            stored = resolve::get(api, parent).await?.files.tree(Role::Code).cloned();
        }
        let missing = || ApiError::NotFound(format!("code is stored for job {}", record.id().short()));
        trees.push((stored.ok_or_else(missing)?, super::download_of(record, "code")));
    }
    // A manifest may have to come from another peer, which is bulk work.
    let data = api.data()?;
    let _permit = api.stream_permit()?;
    let runtime = data.runtime().clone();
    let api = api.clone();
    let work = runtime.spawn_boxed(async move {
        let mut manifests = Vec::new();
        for (stored, flow) in &trees {
            manifests.push(OpenTree::open(&api, &data, stored, flow).await?.manifest);
        }
        ApiResult::Ok(compare(&manifests, most))
    });
    AbortOnDropHandle::new(work).await.map_err(|_| starling_peering::CallError::Stopping)?
}

fn compare(manifests: &[Arc<Manifest>], most: usize) -> CodeDifferences {
    let mut found = CodeDifferences::default();
    for (n, manifest) in manifests.iter().enumerate() {
        for entry in manifest.entries().filter(|entry| entry.kind != Kind::Folder) {
            let has_file =
                |other: &Arc<Manifest>| other.entry(&entry.path).is_some_and(|own| own.kind != Kind::Folder);
            if manifests[..n].iter().any(has_file)
                || manifests.iter().all(|other| other.has_same(manifest, &entry))
            {
                continue;
            }
            found.total += 1;
            found.files.insert(path_text(&entry.path), versions(manifests, &entry.path));
            if found.files.len() > most {
                found.files.pop_last();
            }
        }
    }
    found
}

fn versions(manifests: &[Arc<Manifest>], path: &Path) -> Vec<Option<FileVersion>> {
    let mut contents = Vec::new();
    let mut version = |manifest: &Manifest| {
        let entry = manifest.entry(path)?;
        let (bytes, is_executable, link) = match &entry.kind {
            Kind::Folder => return None,
            Kind::File { size, executable } => (*size, *executable, None),
            Kind::Symlink { target } => (0, false, Some(path_text(target))),
        };
        let content = (manifest.content_hash(&entry), entry.kind);
        if !contents.contains(&content) {
            contents.push(content.clone());
        }
        let number = 1 + contents.iter().position(|known| *known == content)?;
        Some(FileVersion { number, bytes, is_executable, link })
    };
    manifests.iter().map(|manifest| version(manifest)).collect()
}
