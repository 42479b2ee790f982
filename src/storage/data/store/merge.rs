//! Merges stored trees, which are different edits of one base or layers above each other, into a new tree.
//!
//! Each edit is a "part", such as the files that one rank of a multi-node job has saved.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::{Hold, MissingParts, Store};
use crate::error::{Error, ErrorKind, Result, blocking};
use crate::limits::Limits;
use crate::manifest::{Content, Entry, Kind, Manifest, NAME_BYTES_MAX};
use crate::reader::sized;

/// The file in which a part names the restored files that it leaves out because they are unchanged. Each path ends in
/// NUL. Its name has the prefix that is reserved for lists of modification times, so that no file of a job has it.
pub const UNCHANGED_LIST: &str = ".starling-times-unchanged";

/// What a merge cannot see in the trees: which files each part began with, and which it wrote again with the same bytes.
#[derive(Debug, Default)]
pub struct Rewrites {
    /// The index of the first part that rewrote each path. That counts as a change.
    pub first: BTreeMap<PathBuf, usize>,
    /// Paths that some part may have rewritten. They are not deleted, but any change wins over them.
    pub possible: BTreeSet<PathBuf>,
    /// The tree that the parts' [`UNCHANGED_LIST`]s refer to.
    pub restored: Option<Hold>,
    /// The paths that only one part began with, each with that part's index. No other part can delete them, because a
    /// folder that another part lacks may only have been renamed.
    pub owners: BTreeMap<PathBuf, usize>,
}

/// Reads a part's [`UNCHANGED_LIST`]. Blocks.
fn unchanged(part: &Hold, restored: &Manifest) -> Result<BTreeMap<PathBuf, Entry>> {
    let mut reader = part.open_reader()?;
    let mut list = Vec::new();
    let mut buffer = Vec::new();
    let unknown = || Error::invalid("a rank's part refers to a file that the restored checkpoint lacks");
    for index in reader.manifest.entry(Path::new(UNCHANGED_LIST)).map_or(0..0, |entry| entry.chunks) {
        let chunk = reader.manifest.chunk(index);
        let bytes = sized(&mut buffer, &chunk);
        reader.read(&chunk, bytes)?;
        list.extend_from_slice(bytes);
        if list.len() > restored.records().len() {
            return Err(unknown());
        }
    }
    let paths = list
        .split(|byte| *byte == 0)
        .filter(|path| !path.is_empty())
        .map(|path| Path::new(OsStr::from_bytes(path)));
    paths.map(|path| Ok((path.to_owned(), restored.entry(path).ok_or_else(unknown)?))).collect()
}

/// A tree, without some of its paths.
#[derive(Debug, Clone)]
pub struct Layer {
    /// The tree.
    pub tree: Hold,
    /// The paths that are left out, with everything below them.
    pub except: BTreeSet<PathBuf>,
}

impl Layer {
    /// All of a tree.
    pub fn whole(tree: Hold) -> Self {
        Self { tree, except: BTreeSet::new() }
    }

    fn has(&self, entry: &Entry) -> bool {
        !entry.path.ancestors().any(|path| self.except.contains(path))
    }

    /// The layer's entries at whose paths `above` has something else. Blocks.
    pub fn hidden_by(&self, above: &Hold) -> Result<Vec<Entry>> {
        let own = self.tree.load_manifest()?;
        let above = above.load_manifest()?;
        let differs = |entry: &Entry| {
            above.entry(&entry.path).is_some_and(|other| content(&above, &other) != content(&own, entry))
        };
        Ok(own.entries().filter(|entry| self.has(entry) && differs(entry)).collect())
    }
}

impl Store {
    /// Stores the tree that has the changes of all `parts` to `base`. Its files are links to theirs where possible.
    ///
    /// If several parts changed a path, the first one wins. A path that one part deleted and none changed is deleted.
    pub async fn merge(
        &self,
        base: Option<&Hold>,
        parts: &[Hold],
        rewrites: Rewrites,
        limits: Limits,
    ) -> Result<Hold> {
        let old = base.cloned();
        let edits = parts.to_vec();
        let sources: Vec<Hold> = parts.iter().chain(&rewrites.restored).cloned().collect();
        let manifest = Arc::new(blocking(move || merged(old.as_ref(), &edits, &rewrites)).await?);
        limits.check(manifest.size())?;
        self.assemble(manifest, &sources).await
    }

    /// Merges the outputs of ranks, and loses none. Where ranks differ at a path, the first rank's file keeps the name,
    /// and the others are put beside it under new paths, which are returned too. A shard (a file that only one rank
    /// began with) stays while any rank has it.
    pub async fn unite(
        &self,
        base: Option<Hold>,
        parts: Vec<(usize, Hold)>,
        is_shard: impl Fn(&Path) -> bool + Send + 'static,
    ) -> Result<(Hold, Vec<PathBuf>)> {
        let sources: Vec<Hold> = parts.iter().map(|(_, tree)| tree.clone()).collect();
        let (manifest, renamed) = blocking(move || united(base.as_ref(), &parts, &is_shard)).await?;
        Ok((self.assemble(Arc::new(manifest), &sources).await?, renamed))
    }

    /// The paths at which [`Self::merge`] drops one part's change for another's.
    pub async fn clashes(&self, base: Option<Hold>, parts: &[Hold]) -> Result<Vec<PathBuf>> {
        let parts = parts.to_vec();
        blocking(move || {
            let kept = changes(base.as_ref(), &parts, &Rewrites::default())?;
            let base = base.as_ref().map(Hold::load_manifest).transpose()?;
            let mut paths = BTreeSet::new();
            for part in &parts {
                let part = part.load_manifest()?;
                let is_dropped = |entry: &Entry| {
                    kept.get(&entry.path) != Some(&content(&part, entry))
                        && !base.as_ref().is_some_and(|base| base.has_same(&part, entry))
                };
                paths.extend(part.entries().filter(is_dropped).map(|entry| entry.path));
            }
            paths.remove(Path::new(UNCHANGED_LIST));
            Ok(paths.into_iter().collect())
        })
        .await
    }

    /// Stores the tree that has the entries of all `layers`. Where they disagree about a path, the last one wins.
    pub async fn overlay(&self, layers: Vec<Layer>) -> Result<Hold> {
        let sources: Vec<Hold> = layers.iter().map(|layer| layer.tree.clone()).collect();
        self.assemble(Arc::new(blocking(move || overlaid(&layers)).await?), &sources).await
    }

    pub(super) async fn assemble(&self, manifest: Arc<Manifest>, sources: &[Hold]) -> Result<Hold> {
        let receiver = self.receiver(manifest.id(), Limits::NONE).await?;
        receiver.seed(manifest, sources).await?;
        match receiver.advance(Vec::new()).await? {
            MissingParts::Nothing(hold) => Ok(hold),
            _ => Err(Error::new(ErrorKind::Corrupt, "one of the trees to merge is corrupt")),
        }
    }
}

fn content(manifest: &Manifest, entry: &Entry) -> Content {
    (entry.kind.clone(), manifest.content(entry).collect())
}

/// Loads one part at a time, because there may be thousands. Blocks.
fn changes(base: Option<&Hold>, parts: &[Hold], rewrites: &Rewrites) -> Result<BTreeMap<PathBuf, Content>> {
    let base = base.map(Hold::load_manifest).transpose()?;
    let in_base = |path: &Path| base.as_ref().and_then(|base| Some(content(base, &base.entry(path)?)));
    let mut entries = BTreeMap::<PathBuf, Content>::new();
    let mut deleted = BTreeSet::new();
    let restored = rewrites.restored.as_ref().map(Hold::load_manifest).transpose()?;
    for (index, part) in parts.iter().enumerate() {
        let left_out =
            restored.as_ref().map(|restored| unchanged(part, restored)).transpose()?.unwrap_or_default();
        if base.is_none()
            && let Some(restored) = &restored
        {
            for (path, entry) in &left_out {
                entries.entry(path.clone()).or_insert_with(|| content(restored, entry));
            }
        }
        let part = part.load_manifest()?;
        for entry in part.entries() {
            let own = content(&part, &entry);
            if rewrites.first.get(&entry.path) == Some(&index) || in_base(&entry.path).as_ref() != Some(&own)
            {
                entries.entry(entry.path).or_insert(own);
            }
        }
        let old = base.iter().flat_map(|base| base.entries());
        deleted.extend(old.map(|entry| entry.path).filter(|path| {
            part.entry(path).is_none()
                && !left_out.contains_key(path)
                && rewrites.owners.get(path).is_none_or(|owner| *owner == index)
        }));
    }
    deleted.retain(|path| !rewrites.possible.contains(path));
    if let Some(base) = &base {
        for entry in base.entries().filter(|entry| !deleted.contains(&entry.path)) {
            entries.entry(entry.path.clone()).or_insert_with(|| content(base, &entry));
        }
    }
    Ok(entries)
}

fn folders_above(entries: &BTreeMap<PathBuf, Content>) -> BTreeSet<PathBuf> {
    let above = entries.keys().flat_map(|path| path.ancestors().skip(1));
    above.filter(|path| *path != Path::new("")).map(Path::to_owned).collect()
}

/// Blocks.
fn merged(base: Option<&Hold>, parts: &[Hold], rewrites: &Rewrites) -> Result<Manifest> {
    let mut entries = changes(base, parts, rewrites)?;
    if entries.remove(Path::new(UNCHANGED_LIST)).is_some() && rewrites.restored.is_none() {
        return Err(Error::new(ErrorKind::NotFound, "the restored checkpoint is no longer stored"));
    }
    // One part may have deleted a folder to which another has added.
    for folder in folders_above(&entries) {
        if entries.entry(folder.clone()).or_insert((Kind::Folder, Vec::new())).0 != Kind::Folder {
            return Err(Error::invalid(format!("{folder:?} is a file in one part and a folder in another")));
        }
    }
    Manifest::with_times(&entries, &mut |_| None)
}

/// Blocks.
fn overlaid(layers: &[Layer]) -> Result<Manifest> {
    let mut entries = BTreeMap::<PathBuf, Content>::new();
    let mut times = BTreeMap::new();
    for layer in layers.iter().rev() {
        let manifest = layer.tree.load_manifest()?;
        for entry in manifest.entries().filter(|entry| layer.has(entry)) {
            // A higher layer may have a file where this one has a folder.
            let parent = entry.path.parent().filter(|parent| *parent != Path::new(""));
            if parent.is_none_or(|parent| entries.get(parent).is_some_and(|(kind, _)| *kind == Kind::Folder))
            {
                entries.entry(entry.path.clone()).or_insert_with(|| content(&manifest, &entry));
                times.entry(entry.path).or_insert_with_key(|path| manifest.modified(path));
            }
        }
    }
    Manifest::with_times(&entries, &mut |path| *times.get(path)?)
}

/// Like [`merged`], but a change that loses is kept under another name. Also returns those names. Blocks.
fn united(
    base: Option<&Hold>,
    parts: &[(usize, Hold)],
    is_shard: &dyn Fn(&Path) -> bool,
) -> Result<(Manifest, Vec<PathBuf>)> {
    let trees: Vec<Hold> = parts.iter().map(|(_, tree)| tree.clone()).collect();
    let mut kept = Rewrites::default();
    for tree in &trees {
        kept.possible
            .extend(tree.load_manifest()?.entries().map(|entry| entry.path).filter(|path| is_shard(path)));
    }
    let mut entries = changes(base, &trees, &kept)?;
    // Where one part has a file and another a folder, the file gives way.
    entries.extend(folders_above(&entries).into_iter().map(|folder| (folder, (Kind::Folder, Vec::new()))));
    let base = base.map(Hold::load_manifest).transpose()?;
    let mut times = BTreeMap::<PathBuf, Option<i64>>::new();
    let mut renamed = Vec::new();
    for (rank, part) in parts {
        let part = part.load_manifest()?;
        for entry in part.entries() {
            let own = content(&part, &entry);
            let mut path = entry.path.clone();
            if entries.get(&path) != Some(&own) {
                if entry.kind == Kind::Folder
                    || base.as_ref().is_some_and(|base| base.has_same(&part, &entry))
                {
                    continue;
                }
                let mut names = (1..).map(|number| beside(&entry.path, *rank, number));
                path = names.find(|name| entries.get(name).is_none_or(|taken| *taken == own)).unwrap_or(path);
                entries.insert(path.clone(), own);
                renamed.push(path.clone());
            }
            let time = times.entry(path).or_default();
            *time = part.modified(&entry.path).max(*time);
        }
    }
    Ok((Manifest::with_times(&entries, &mut |path| *times.get(path)?)?, renamed))
}

/// `NAME.rank-N`, and then `NAME.rank-N.2` and so on.
fn beside(path: &Path, rank: usize, number: u64) -> PathBuf {
    let suffix = if number == 1 { format!(".rank-{rank}") } else { format!(".rank-{rank}.{number}") };
    let name = path.file_name().unwrap_or_default().as_bytes();
    let room = NAME_BYTES_MAX - suffix.len();
    let end = str::from_utf8(name).map_or(name.len().min(room), |name| name.floor_char_boundary(room));
    path.with_file_name(OsStr::from_bytes(&[&name[..end], suffix.as_bytes()].concat()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{StoreConfig, scan_folder};

    async fn tree(store: &Store, files: &[(&str, &str)]) -> Hold {
        let folder = tempfile::tempdir().expect("a folder");
        for (name, text) in files {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
            fs::write(path, text).expect("written");
        }
        store
            .import(&scan_folder(folder.path(), Limits::NONE, |_| {}).expect("scanned"))
            .await
            .expect("stored")
    }

    #[tokio::test]
    async fn only_a_part_that_had_a_file_can_delete_it() {
        let folder = tempfile::tempdir().unwrap();
        let store =
            Store::open(folder.path(), StoreConfig { keep_free: 0, ..StoreConfig::default() }).unwrap();
        let base = tree(
            &store,
            &[("frozen", "f"), ("gone", "g"), ("old/1", "o"), ("rank-1/kept", "k"), ("rank-1/gone", "r")],
        )
        .await;
        let parts = [
            tree(&store, &[("new", "n"), (UNCHANGED_LIST, "frozen\0")]).await,
            tree(&store, &[("rank-1/new", "m"), (UNCHANGED_LIST, "frozen\0gone\0old/1\0rank-1/kept\0")])
                .await,
        ];
        let known = || Rewrites {
            restored: Some(base.clone()),
            owners: ["old/1", "rank-1", "rank-1/kept", "rank-1/gone"].map(|path| (path.into(), 1)).into(),
            ..Rewrites::default()
        };
        let merged = store.merge(Some(&base), &parts, known(), Limits::NONE).await.unwrap();
        merged.verify().await.unwrap();
        assert_eq!(
            merged.id(),
            tree(
                &store,
                &[("frozen", "f"), ("new", "n"), ("old/1", "o"), ("rank-1/kept", "k"), ("rank-1/new", "m")]
            )
            .await
            .id()
        );
        assert!(store.clashes(Some(base.clone()), &parts).await.unwrap().is_empty());
        assert_eq!(store.merge(None, &parts, known(), Limits::NONE).await.unwrap().files(), 6);

        let without_base = store.merge(None, &parts, Rewrites::default(), Limits::NONE).await;
        assert_eq!(without_base.unwrap_err().kind, ErrorKind::NotFound);
        let wrong = [tree(&store, &[(UNCHANGED_LIST, "other\0")]).await];
        assert_eq!(
            store.merge(Some(&base), &wrong, known(), Limits::NONE).await.unwrap_err().kind,
            ErrorKind::Invalid
        );
    }

    #[tokio::test]
    async fn a_change_wins_over_another_parts_stale_copy() {
        let folder = tempfile::tempdir().expect("a folder");
        let config = StoreConfig { keep_free: 0, ..StoreConfig::default() };
        let store = Store::open(folder.path(), config).expect("a store");
        let base =
            tree(&store, &[("0", "old"), ("1", "old"), ("same", "s"), ("gone/a", "a"), ("half/a", "a")])
                .await;
        let first = tree(&store, &[("0", "new 0"), ("1", "old"), ("same", "s"), ("both", "first")]).await;
        let second = [("0", "old"), ("1", "new 1"), ("same", "s"), ("both", "second")];
        let second =
            tree(&store, &[&second[..], &[("gone/a", "a"), ("half/a", "a"), ("half/b", "b")]].concat()).await;
        let parts = [first, second];
        let merged =
            store.merge(Some(&base), &parts, Rewrites::default(), Limits::NONE).await.expect("merged");
        merged.verify().await.expect("its files are there");
        let wanted = [("0", "new 0"), ("1", "new 1"), ("same", "s"), ("both", "first"), ("half/b", "b")];
        assert_eq!(merged.id(), tree(&store, &wanted).await.id());

        let kind = |merged: Result<Hold>| merged.expect_err("it is refused").kind;
        assert_eq!(
            kind(store.merge(None, &parts, Rewrites::default(), Limits { files: 6, bytes: 100 }).await),
            ErrorKind::TooLarge
        );
        let clash = [tree(&store, &[("half", "a file")]).await, base];
        assert_eq!(
            kind(store.merge(None, &clash, Rewrites::default(), Limits::NONE).await),
            ErrorKind::Invalid
        );
    }
}
