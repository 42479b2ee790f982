//! A hold on a stored tree, through which it is read.

use std::fmt;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use starling_base::TreeId;

use super::{COMPLETE, DAMAGED, FILES, MANIFEST, Slot, Store};
use crate::checkout::Checkout;
use crate::error::{Error, ErrorKind, Result, blocking, lock};
use crate::folder::Folder;
use crate::limits::MANIFEST_BYTES_MAX;
use crate::manifest::{HEADER_BYTES, Manifest};
use crate::progress::Meter;
use crate::reader::{FileStream, Files, Reader, chunks_from, file_stream, is_mismatch};

const MANIFESTS_CACHED: usize = 4;

/// Keeps a tree from being collected while it exists.
///
/// Every read is verified. One that finds corruption marks the tree as damaged: [`Store::hold`]
/// then returns `None`, and the next fetch or push replaces the bad chunks.
#[derive(Clone)]
pub struct Hold {
    store: Store,
    id: TreeId,
    files: u64,
    bytes: u64,
    _count: Arc<()>,
}

impl fmt::Debug for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Hold({})", self.id)
    }
}

impl Hold {
    pub(super) fn new(store: Store, id: TreeId, slot: &Slot) -> Self {
        Self { store, id, files: slot.files, bytes: slot.bytes, _count: slot.holds.clone() }
    }

    /// The tree's name.
    pub fn id(&self) -> TreeId {
        self.id
    }

    /// The number of files and symlinks.
    pub fn files(&self) -> u64 {
        self.files
    }

    /// The sum of the file sizes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// What the tree holds.
    pub async fn manifest(&self) -> Result<Arc<Manifest>> {
        let hold = self.clone();
        blocking(move || hold.load_manifest()).await
    }

    /// Copies the tree into a folder, which is created if needed. Files of the same name are
    /// replaced and others are kept. The copy is not synced.
    pub async fn checkout(&self, folder: &Path) -> Result<()> {
        let reader = self.reader().await?;
        let checkout = Checkout::begin(reader.manifest.clone(), folder, false).await?;
        let batches = reader.stream(checkout.missing().await?).map_ok(|batch| batch.bytes);
        checkout.write(batches, &Meter::new(|_| {})).await?;
        checkout.finish().await
    }

    /// Streams one file from `offset` on.
    pub async fn read_file(&self, path: &Path, offset: u64) -> Result<FileStream> {
        let reader = self.reader().await?;
        let manifest = reader.manifest.clone();
        let chunks = chunks_from(&manifest, path, offset)?;
        let batches = reader.stream(chunks.clone()).map_ok(|batch| batch.bytes);
        Ok(file_stream(manifest, chunks, offset, batches.boxed()))
    }

    /// Reads the whole tree from disk and checks it against its hashes.
    pub async fn verify(&self) -> Result<()> {
        lock(&self.store.0.manifests).retain(|manifest| manifest.id() != self.id);
        let reader = self.reader().await?;
        let all = (0..reader.manifest.chunks().len() as u32).collect();
        reader.stream(all).try_for_each(|_| std::future::ready(Ok(()))).await
    }

    pub(crate) async fn reader(&self) -> Result<Reader> {
        let hold = self.clone();
        blocking(move || hold.open_reader()).await
    }

    /// Blocks. The reader keeps the hold.
    pub(super) fn open_reader(&self) -> Result<Reader> {
        let (hold, generation) = (self.clone(), self.generation());
        let manifest = self.load_manifest()?;
        let path = self.store.path(COMPLETE, self.id).join(FILES);
        let folder = Folder::open(&path).map_err(|error| self.failed(generation, &path, error))?;
        Ok(Reader::new(manifest, Files::Folder(folder), Box::new(move |path| hold.damaged(generation, path))))
    }

    /// Blocks.
    pub(super) fn load_manifest(&self) -> Result<Arc<Manifest>> {
        let cache = &self.store.0.manifests;
        if let Some(cached) = lock(cache).iter().find(|manifest| manifest.id() == self.id) {
            return Ok(cached.clone());
        }
        let (generation, path) = (self.generation(), self.store.path(COMPLETE, self.id).join(MANIFEST));
        let mut bytes = Vec::new();
        std::fs::File::open(&path)
            .and_then(|file| file.take(MANIFEST_BYTES_MAX + HEADER_BYTES as u64).read_to_end(&mut bytes))
            .map_err(|error| self.failed(generation, &path, error))?;
        let manifest = Manifest::decode(&bytes).ok().filter(|manifest| manifest.id() == self.id);
        let manifest = Arc::new(manifest.ok_or_else(|| self.damaged(generation, &path))?);
        let mut cache = lock(cache);
        cache.push_front(manifest.clone());
        cache.truncate(MANIFESTS_CACHED);
        Ok(manifest)
    }

    fn generation(&self) -> u64 {
        lock(&self.store.0.state).trees.get(&self.id).map_or(0, |slot| slot.generation)
    }

    fn failed(&self, generation: u64, path: &Path, error: io::Error) -> Error {
        if is_mismatch(&error) { self.damaged(generation, path) } else { Error::io("read", path, error) }
    }

    /// Marks the tree as damaged, unless it has been repaired since `generation`.
    fn damaged(&self, generation: u64, path: &Path) -> Error {
        let _renames = lock(&self.store.0.renames);
        let mut state = lock(&self.store.0.state);
        let slot = state.trees.get_mut(&self.id).filter(|slot| slot.generation == generation);
        let news = slot.is_some_and(|slot| !std::mem::replace(&mut slot.damaged, true));
        drop(state);
        if news {
            tracing::warn!(tree = %self.id, ?path, "a stored tree is corrupt and must be fetched again");
            // Without the marker, the damage is found again by the first read after a restart.
            let _ = std::fs::write(self.store.path(COMPLETE, self.id).join(DAMAGED), b"");
        }
        let next = "Fetch or upload the tree again to repair it";
        Error::new(
            ErrorKind::Corrupt,
            format!("the stored copy of {path:?} in tree {} is corrupt. {next}", self.id),
        )
    }
}
