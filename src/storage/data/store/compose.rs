//! Builds the trees that a job reads from other jobs: a checkpoint without Starling's own files, or the outputs of many
//! jobs side by side. Their files are links to those of the source trees where possible.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::TryStreamExt;

use super::{Hold, Store};
use crate::error::{Result, blocking};
use crate::limits::Limits;
use crate::manifest::{Content, Kind, Manifest};
use crate::times::{TIME_LIST_BYTES_MAX, TIME_LIST_PREFIX, listed_times};

/// Whether this is one of the lists that a snapshot keeps beside the job's files.
fn is_bookkeeping(path: &Path) -> bool {
    path.as_os_str().as_encoded_bytes().starts_with(TIME_LIST_PREFIX)
}

impl Store {
    /// Stores the files of a checkpoint as its job saved them, with their modification times.
    pub async fn as_saved(&self, checkpoint: Hold) -> Result<Hold> {
        let manifest = checkpoint.manifest().await?;
        let fits =
            |kind: &Kind| matches!(kind, Kind::File { size, .. } if *size <= 2 * TIME_LIST_BYTES_MAX as u64);
        let lists: Vec<_> =
            manifest.entries().filter(|entry| is_bookkeeping(&entry.path) && fits(&entry.kind)).collect();
        let mut times = BTreeMap::<PathBuf, i64>::new();
        for entry in lists {
            let blocks: Vec<_> = checkpoint.read_file(&entry.path, 0).await?.try_collect().await?;
            let list: Vec<u8> = blocks.concat();
            for (time, path) in listed_times(&list).filter(|(_, path)| manifest.entry(path).is_some()) {
                // A rank also lists its stale copies of the other ranks' files.
                let known = times.entry(path.to_owned()).or_insert(time);
                *known = time.max(*known);
            }
        }
        let without_lists = move || {
            let mut entries = BTreeMap::<PathBuf, Content>::new();
            for entry in manifest.entries().filter(|entry| !is_bookkeeping(&entry.path)) {
                entries.insert(entry.path.clone(), (entry.kind.clone(), manifest.content(&entry).collect()));
            }
            Manifest::with_times(&entries, &mut |path| times.get(path).copied())
        };
        self.assemble(Arc::new(blocking(without_lists).await?), &[checkpoint]).await
    }

    /// Stores the tree that has each of these trees in the folder of its number. A folder without a tree stays empty.
    pub async fn side_by_side(&self, folders: Vec<(u32, Option<Hold>)>, limits: Limits) -> Result<Hold> {
        let sources: Vec<Hold> = folders.iter().filter_map(|(_, tree)| tree.clone()).collect();
        let nested = move || {
            let mut entries = BTreeMap::<PathBuf, Content>::new();
            let mut times = BTreeMap::new();
            for (number, tree) in folders {
                let folder = PathBuf::from(number.to_string());
                entries.insert(folder.clone(), (Kind::Folder, Vec::new()));
                let Some(tree) = tree else { continue };
                let manifest = tree.load_manifest()?;
                for entry in manifest.entries() {
                    let path = folder.join(&entry.path);
                    times.extend(manifest.modified(&entry.path).map(|time| (path.clone(), time)));
                    entries.insert(path, (entry.kind.clone(), manifest.content(&entry).collect()));
                }
            }
            Manifest::with_times(&entries, &mut |path| times.get(path).copied())
        };
        let manifest = Arc::new(blocking(nested).await?);
        limits.check(manifest.size())?;
        self.assemble(manifest, &sources).await
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{StoreConfig, scan_folder};

    async fn tree(store: &Store, files: &[(&str, &str)]) -> Hold {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(folder.path().join(name), text).unwrap();
        }
        store.import(&scan_folder(folder.path(), Limits::NONE, |_| {}).unwrap()).await.unwrap()
    }

    #[tokio::test]
    async fn a_reader_gets_only_the_jobs_files_with_their_times() {
        let folder = tempfile::tempdir().unwrap();
        let store =
            Store::open(folder.path(), StoreConfig { keep_free: 0, ..StoreConfig::default() }).unwrap();
        let lists = [(".starling-times-0", "7 5 model\0"), (".starling-times-1", "6 0 model\0")];
        let checkpoint = tree(&store, &[("model", "weights"), lists[0], lists[1]]).await;
        let saved = store.as_saved(checkpoint).await.unwrap();
        assert_eq!(saved.files(), 1);

        let other = tree(&store, &[("model", "other")]).await;
        let folders = vec![(2, Some(saved)), (5, None), (10, Some(other))];
        let all = store.side_by_side(folders, Limits::NONE).await.unwrap();
        all.verify().await.unwrap();
        let manifest = all.manifest().await.unwrap();
        let paths = Vec::from_iter(manifest.entries().map(|entry| entry.path));
        assert_eq!(paths, ["10", "10/model", "2", "2/model", "5"].map(PathBuf::from));
        assert_eq!(manifest.modified(Path::new("2/model")), Some(7_000_000_005));
    }
}
