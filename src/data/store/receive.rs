//! Receives a tree into the store: first the manifest's pages, then the missing chunks.
//!
//! All senders of one tree share one session, and each chunk is written by whoever brings it first.
//! So concurrent uploads cooperate, and a stalled sender blocks nobody.

use std::collections::HashMap;
use std::fs;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use starling_base::TreeId;

use super::{COMPLETE, FILES, Hold, INCOMING, MANIFEST, Slot, Store, now};
use crate::assembly::Assembly;
use crate::chunker::Hash;
use crate::error::{Error, ErrorKind, Result, blocking, lock};
use crate::folder::{Folder, sync_path};
use crate::limits::{Limits, Size};
use crate::manifest::Manifest;
use crate::manifest::pages::{Collector, WANTED_MAX};
use crate::progress::Meter;
use crate::scan::Scan;

const SESSIONS_MAX: usize = 256;
/// A session without a sender leaves memory after this long. Its files stay for a later resume.
const SESSION_IDLE: Duration = Duration::from_secs(120);
/// Disk space that is counted for each entry besides its content.
const ENTRY_BYTES: u64 = 4096;

pub(super) struct Session {
    stage: Arc<Mutex<Stage>>,
    used: SystemTime,
}

enum Stage {
    Idle,
    Pages(Collector),
    Chunks(Assembly),
}

/// What a store lacks of a tree.
pub(crate) enum Need {
    Pages(Vec<Hash>),
    Chunks(Arc<Manifest>, Vec<u32>),
    Nothing(Hold),
}

/// One sender's handle to a session.
#[derive(Clone)]
pub(crate) struct Receiver {
    store: Store,
    tree: TreeId,
    limits: Limits,
    stage: Arc<Mutex<Stage>>,
}

impl Store {
    /// Copies a scanned folder into the store. On return the tree is verified and synced.
    pub async fn import(&self, scan: &Scan) -> Result<Hold> {
        let receiver = self.receiver(scan.id(), Limits::NONE).await?;
        let (mut pages, meter) = (Vec::new(), Meter::new(|_| {}));
        loop {
            pages = match receiver.advance(pages).await? {
                Need::Nothing(hold) => return Ok(hold),
                Need::Pages(hashes) => {
                    hashes.iter().filter_map(|hash| scan.manifest().pages().get(hash)).collect()
                }
                Need::Chunks(_, chunks) => {
                    let scan = scan.clone();
                    let reader = blocking(move || scan.reader()).await?;
                    receiver.write(reader.stream(chunks).map_ok(|batch| batch.bytes), &meter).await?;
                    Vec::new()
                }
            };
        }
    }

    /// Joins the session for a tree, or begins one.
    pub(crate) async fn receiver(&self, tree: TreeId, limits: Limits) -> Result<Receiver> {
        let store = self.clone();
        blocking(move || {
            let mut sessions = store.live_sessions();
            if sessions.len() >= SESSIONS_MAX && !sessions.contains_key(&tree) {
                let message = format!("the store is already receiving {SESSIONS_MAX} trees. Try again later");
                return Err(Error::new(ErrorKind::Busy, message));
            }
            let idle = || Session { stage: Arc::new(Mutex::new(Stage::Idle)), used: now() };
            let session = sessions.entry(tree).or_insert_with(idle);
            session.used = now();
            Ok(Receiver { store: store.clone(), tree, limits, stage: session.stage.clone() })
        })
        .await
    }

    /// Locks the sessions, after dropping those that are finished or abandoned.
    pub(super) fn live_sessions(&self) -> MutexGuard<'_, HashMap<TreeId, Session>> {
        let mut sessions = lock(&self.0.sessions);
        sessions.retain(|_, session| {
            if Arc::strong_count(&session.stage) > 1 {
                session.used = now();
                return true;
            }
            // Nobody else can reach this lock, so taking it out of order cannot block.
            let begun = match &*lock(&session.stage) {
                Stage::Idle => false,
                Stage::Pages(collector) => !collector.is_empty(),
                Stage::Chunks(_) => true,
            };
            begun && now().duration_since(session.used).unwrap_or_default() < SESSION_IDLE
        });
        sessions
    }
}

impl Receiver {
    /// Takes manifest pages, does all that can be done locally, and says what is still needed.
    pub async fn advance(&self, pages: Vec<Bytes>) -> Result<Need> {
        let receiver = self.clone();
        blocking(move || receiver.with_stage(|stage| receiver.step(stage, pages))).await
    }

    /// Verifies and writes batches of chunks.
    pub async fn write(
        &self,
        mut batches: impl Stream<Item = Result<Bytes>> + Unpin,
        meter: &Meter,
    ) -> Result<()> {
        while let Some(batch) = batches.try_next().await? {
            let receiver = self.clone();
            meter.add(
                blocking(move || receiver.with_stage(|stage| receiver.write_batch(stage, batch))).await?,
            );
        }
        Ok(())
    }

    /// After a disk error nothing staged is trusted, and a full disk gets its space back at once.
    fn with_stage<T>(&self, work: impl FnOnce(&mut Stage) -> Result<T>) -> Result<T> {
        let mut stage = lock(&self.stage);
        let result = work(&mut stage);
        match result.as_ref().map_err(|error| error.kind) {
            Err(ErrorKind::DiskFull | ErrorKind::Io) => {
                *stage = Stage::Idle;
                // What cannot be removed now is removed by a later collection.
                let _ = fs::remove_dir_all(self.store.path(INCOMING, self.tree));
            }
            Err(_) if matches!(*stage, Stage::Pages(_)) => *stage = Stage::Idle,
            _ => {}
        }
        result
    }

    fn write_batch(&self, stage: &mut Stage, batch: Bytes) -> Result<u64> {
        match stage {
            Stage::Chunks(assembly) => {
                self.require_space(&assembly.folder, batch.len() as u64)?;
                assembly.write(batch)
            }
            // Another sender has completed the tree.
            _ if self.store.hold(self.tree).is_some() => Ok(0),
            _ => Err(Error::new(ErrorKind::Busy, "the store no longer expects these chunks. Try again")),
        }
    }

    fn step(&self, stage: &mut Stage, pages: Vec<Bytes>) -> Result<Need> {
        if let Some(hold) = self.store.hold(self.tree) {
            self.limits.check(Size { bytes: hold.bytes(), files: hold.files(), folders: 0 })?;
            return Ok(Need::Nothing(hold));
        }
        let mut pages = pages.into_iter();
        loop {
            match stage {
                Stage::Idle => *stage = Stage::Pages(Collector::new(self.tree)),
                Stage::Pages(collector) => {
                    pages.try_for_each(|page| collector.add(page, self.limits).map(drop))?;
                    let wanted = self.reuse_pages(collector)?;
                    if !wanted.is_empty() {
                        return Ok(Need::Pages(wanted));
                    }
                    *stage = Stage::Chunks(self.begin(Arc::new(collector.finish(self.limits)?))?);
                }
                Stage::Chunks(assembly) => {
                    self.limits.check(assembly.manifest.size())?;
                    let missing = assembly.missing();
                    if !missing.is_empty() {
                        return Ok(Need::Chunks(assembly.manifest.clone(), missing));
                    }
                    let hold = self.commit(assembly)?;
                    *stage = Stage::Idle;
                    return Ok(Need::Nothing(hold));
                }
            }
        }
    }

    /// Takes the pages that stored trees have, and returns some of those that are still wanted.
    fn reuse_pages(&self, collector: &mut Collector) -> Result<Vec<Hash>> {
        loop {
            let mut wanted: Vec<Hash> = collector.wanted().collect();
            let mut found = false;
            for manifest in self.store.sources(&wanted).iter().filter_map(|hold| hold.load_manifest().ok()) {
                for page in wanted.iter().filter_map(|hash| manifest.pages().get(hash)) {
                    found |= collector.add(page, self.limits)?;
                }
            }
            if !found {
                wanted.truncate(WANTED_MAX);
                return Ok(wanted);
            }
        }
    }

    /// Stages what an earlier try and the stored trees provide.
    fn begin(&self, manifest: Arc<Manifest>) -> Result<Assembly> {
        let path = self.store.path(INCOMING, self.tree).join(FILES);
        let resume = path.exists();
        let folder = fs::create_dir_all(&path).and_then(|()| Folder::open(&path));
        let folder = folder.map_err(|e| Error::io("create", &path, e))?;
        self.require_space(&folder, manifest.entries().len() as u64 * ENTRY_BYTES)?;
        let mut assembly = Assembly::begin(manifest.clone(), folder, resume, true, |_| false)?;
        let hashes: Vec<Hash> = assembly.missing().iter().map(|index| manifest.chunk(*index).hash).collect();
        // A damaged copy of the same tree is the best source.
        let sources: Vec<Hold> =
            self.store.peek(self.tree).into_iter().chain(self.store.sources(&hashes)).collect();
        for mut source in sources.iter().filter_map(|hold| hold.open_reader().ok()) {
            assembly.link_from(&mut source);
        }
        self.require_space(&assembly.folder, assembly.unwritten())?;
        for mut source in sources.iter().filter_map(|hold| hold.open_reader().ok()) {
            assembly.copy_from(&mut source)?;
        }
        Ok(assembly)
    }

    /// Gives up cached trees before it refuses.
    fn require_space(&self, folder: &Folder, bytes: u64) -> Result<()> {
        let needed = bytes.saturating_add(self.store.0.config.keep_free);
        while let short @ 1.. = folder.shortfall(needed) {
            if self.store.evict(short)?.trees == 0 {
                return folder.require_space(needed);
            }
        }
        Ok(())
    }

    fn commit(&self, assembly: &mut Assembly) -> Result<Hold> {
        let (store, manifest) = (&self.store, assembly.manifest.clone());
        let (staged, complete) = (store.path(INCOMING, self.tree), store.path(COMPLETE, self.tree));
        let file = staged.join(MANIFEST);
        fs::write(&file, manifest.encode()).map_err(|e| Error::io("write", &file, e))?;
        assembly.sync()?;
        sync_path(&file)?;
        sync_path(&staged)?;

        let mut renames = lock(&store.0.renames);
        store.move_to_trash(&complete, &mut renames)?;
        fs::rename(&staged, &complete).map_err(|e| Error::io("create", &complete, e))?;
        sync_path(&store.0.folder.join(COMPLETE))?;
        let mut state = lock(&store.0.state);
        // Holds on a damaged copy carry over to the repaired one.
        let (holds, generation) =
            state.trees.remove(&self.tree).map(|s| (s.holds, s.generation + 1)).unwrap_or_default();
        let (files, bytes, used) = (manifest.files(), manifest.bytes(), now());
        let slot =
            Slot { files, bytes, used, saved: SystemTime::UNIX_EPOCH, holds, damaged: false, generation };
        let hold = Hold::new(store.clone(), self.tree, &slot);
        state.trees.insert(self.tree, slot);
        drop((state, renames));
        store.index_added(&manifest);
        Ok(hold)
    }
}
