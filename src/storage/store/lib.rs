//! The peer's disk: a crash-safe store with group commit.
//!
//! One thread owns the store. It merges all waiting batches into one commit, appends that to a write-ahead log with one
//! sync (`log.rs`), and then acknowledges the batches in order. An acknowledged batch survives kill -9 and power loss, and
//! no batch is ever half applied. A second thread checkpoints the log into a database (`database.rs`), many commits at
//! once, so that startup has little to replay.
//!
//! After a failed commit, durability can no longer be guaranteed: the kernel may have dropped the dirty pages, and a second
//! fsync would falsely report success. The store therefore answers everything with an error until the peer restarts.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod committer;
mod database;
mod error;
mod log;
mod metrics;
mod packs;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::{Read, Seek, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;

pub use error::StoreError;
pub use log::LogImage;
pub use metrics::StoreMetrics;
use starling_base::{Bytes, StoreId};
use starling_os::{FileLock, private};
use starling_protocol::{DiskImage, Write};
use tokio::sync::mpsc;

use self::committer::{Committer, Room};
use self::database::{FILE, sync_dir};
use self::log::Log;

/// The newest format of the state folder that this binary reads.
pub const FORMAT: u32 = 2;
/// Format of a folder whose log may hold commits that its database has not: a binary that knows no log must not read
/// it.
const FORMAT_LOG: u32 = 2;
/// Format of a folder that was closed in order: all of it is in the database.
const FORMAT_PLAIN: u32 = 1;
/// Batches that may wait before `submit` waits.
const QUEUE_MAX: usize = 4_096;
/// A thread that waits for a place among them looks again after this.
const FULL_PAUSE: std::time::Duration = std::time::Duration::from_millis(1);

/// Writes that are applied together or not at all.
pub struct Batch {
    /// In order.
    pub writes: Vec<Write>,
    /// Called once on the store's thread, in the order of submission: it must not block.
    pub done: Box<dyn FnOnce(Result<(), StoreError>) + Send>,
}

impl Batch {
    /// A batch and what to do when it is on disk.
    pub fn new(writes: Vec<Write>, done: impl FnOnce(Result<(), StoreError>) + Send + 'static) -> Self {
        Self { writes, done: Box::new(done) }
    }

    fn bytes(&self) -> usize {
        self.writes.iter().map(|w| w.key.len() + w.value.as_ref().map_or(0, Vec::len)).sum()
    }
}

/// One peer's store. Dropping the last handle commits what waits and closes it.
#[derive(Clone)]
pub struct Store {
    id: StoreId,
    boot: u64,
    dir: PathBuf,
    room: Room,
    metrics: StoreMetrics,
    queue: mpsc::Sender<Batch>,
    // Last, so that the queue is closed by the time the thread is waited for.
    _writer: Arc<Writer>,
}

impl Store {
    /// A store was made in this state folder; true also where that cannot be told.
    pub fn is_at(dir: &Path) -> bool {
        // An empty file is one that somebody emptied: a database has a header from its first moment on.
        let there = |path: PathBuf| match fs::metadata(path) {
            Ok(meta) => meta.len() > 0,
            Err(e) => e.kind() != std::io::ErrorKind::NotFound,
        };
        there(dir.join(FILE)) || there(dir.join(NEXT).join(FILE))
    }

    /// Opens the state folder, makes it where it is not there, and reads all rows. Counts one boot, durably.
    pub fn open(dir: &Path) -> Result<(Self, DiskImage), StoreError> {
        Self::open_with(dir, None)
    }

    /// Like `open`, but passes each row of the acceptor's table to `records` as key and value, once and in no particular
    /// order, instead of keeping it in the image.
    pub fn open_streaming(
        dir: &Path,
        records: &mut (dyn FnMut(Vec<u8>, Vec<u8>) + Send),
    ) -> Result<(Self, DiskImage), StoreError> {
        Self::open_with(dir, Some(records))
    }

    fn open_with(dir: &Path, records: Option<database::Sink>) -> Result<(Self, DiskImage), StoreError> {
        private::make(dir).map_err(|e| StoreError::Folder { dir: dir.into(), text: e.to_string().into() })?;
        let lock = lock(dir)?;
        close_to_others(dir)?;
        let mut format = check_version_file(dir)?;
        if finish_replacing(dir, format)?.is_some() {
            format = FORMAT_PLAIN;
        }
        let (database, found) = database::open_with(dir, format == FORMAT_LOG, records)?;
        sync_dir(dir)?;
        if format == FORMAT_LOG {
            // All of it is in the database now: as long as the log is begun anew, nobody misses it.
            write_version_file(dir, FORMAT_PLAIN)?;
        }
        let log = Log::begin(dir, 0, found.commits + 1)?;
        log::retire(dir, 1)?;
        sync_dir(dir)?;
        // Before the log holds anything that the database does not, and when it would be missed.
        write_version_file(dir, FORMAT_LOG)?;
        let metrics = StoreMetrics::default();
        let (queue, waiting) = mpsc::channel(QUEUE_MAX);
        let committer = Committer::new(dir, database, log, found.commits, metrics.clone());
        let room = committer.room.clone();
        let thread = std::thread::Builder::new()
            .name("store".into())
            .spawn(move || {
                committer.run(waiting);
                drop(lock);
            })
            .map_err(|e| StoreError::io("starting the store's thread", &e))?;
        let writer = Arc::new(Writer { thread: Some(thread) });
        let store = Self {
            id: found.id,
            boot: found.boot,
            dir: dir.to_owned(),
            room,
            metrics,
            queue,
            _writer: writer,
        };
        Ok((store, found.image))
    }

    /// Puts the closed store in this folder aside and begins a new one, a new disk, with some rows made from the old. The old files
    /// are kept: says where. A crash on the way leaves the one or the other.
    pub fn begin_anew(
        dir: &Path,
        rows: impl FnOnce(StoreId, &DiskImage) -> Vec<Write>,
    ) -> Result<PathBuf, StoreError> {
        let failed = |e: std::io::Error| StoreError::io("beginning a new store", &e);
        let old = {
            let _lock = lock(dir)?;
            let format = check_version_file(dir)?;
            let found = database::open(dir, format == FORMAT_LOG)?.1;
            if format == FORMAT_LOG {
                // It was not closed in order. The new one that comes in its place has no log yet.
                write_version_file(dir, FORMAT_PLAIN)?;
            }
            found
        };
        let next = dir.join(NEXT);
        if let Err(e) = fs::remove_dir_all(&next)
            && e.kind() != std::io::ErrorKind::NotFound
        {
            return Err(failed(e));
        }
        let making = dir.join("store.making");
        if let Err(e) = fs::remove_dir_all(&making)
            && e.kind() != std::io::ErrorKind::NotFound
        {
            return Err(failed(e));
        }
        let (store, _) = Self::open(&making)?;
        // The same copy may be put back twice.
        let name = format!("{}-boot-{}-before-{}", old.id, old.boot, store.id);
        store.commit_blocking(rows(old.id, &old.image))?;
        drop(store);
        // Only its database is taken, so all must be in there. Without the member list it would be a mesh of its own.
        if check_version_file(&making)? != FORMAT_PLAIN {
            return Err(failed(std::io::Error::other("it could not be closed cleanly")));
        }
        let note = || -> std::io::Result<()> {
            let mut file =
                private::options().create(true).truncate(true).write(true).open(making.join(ASIDE))?;
            file.write_all(name.as_bytes())?;
            file.sync_all()
        };
        note().map_err(failed)?;
        sync_dir(&making)?;
        fs::rename(&making, &next).map_err(failed)?;
        sync_dir(dir)?;
        let _lock = lock(dir)?;
        let aside = finish_replacing(dir, FORMAT_PLAIN)?;
        aside.ok_or_else(|| StoreError::Corrupt("the new store is not where it was put".into()))
    }

    /// This disk's identity, made once.
    pub fn id(&self) -> StoreId {
        self.id
    }

    /// How often this store was opened; strictly growing.
    pub fn boot(&self) -> u64 {
        self.boot
    }

    /// Work that can wait leaves so much of the disk free.
    pub fn keep_free(&self, reserve: Bytes) {
        self.room.keep_free(reserve);
    }

    /// Its counters.
    pub fn metrics(&self) -> &StoreMetrics {
        &self.metrics
    }

    /// Hands a batch over; waits while the queue is full. `done` is always called, with an error where the
    /// store is closed or poisoned.
    pub async fn submit(&self, batch: Batch) {
        if let Err(mpsc::error::SendError(batch)) = self.queue.send(batch).await {
            (batch.done)(Err(StoreError::Closed));
        }
    }

    /// Commits and waits, blocking the thread: for rare callers. One on an async thread is slow there, and no mistake:
    /// waiting with `blocking_send` would end the process, and only on the day when there is something to write.
    pub fn commit_blocking(&self, writes: Vec<Write>) -> Result<(), StoreError> {
        let (sender, answer) = std::sync::mpsc::sync_channel(1);
        let mut batch = Batch::new(writes, move |result| {
            // The receiver lives until it has an answer.
            let _ = sender.send(result);
        });
        loop {
            match self.queue.try_send(batch) {
                Ok(()) => break,
                Err(mpsc::error::TrySendError::Closed(_)) => return Err(StoreError::Closed),
                Err(mpsc::error::TrySendError::Full(back)) => batch = back,
            }
            std::thread::sleep(FULL_PAUSE);
        }
        answer.recv().unwrap_or(Err(StoreError::Closed))
    }

    /// Commits and waits, without blocking the thread.
    pub async fn commit(&self, writes: Vec<Write>) -> Result<(), StoreError> {
        let (sender, answer) = tokio::sync::oneshot::channel();
        let batch = Batch::new(writes, move |result| {
            // A caller that gave up wants no answer.
            let _ = sender.send(result);
        });
        self.submit(batch).await;
        answer.await.unwrap_or(Err(StoreError::Closed))
    }

    /// Space that an unprivileged process may still use on the store's file system.
    pub fn disk_free(&self) -> Result<Bytes, StoreError> {
        disk_free(&self.dir)
    }
}

fn disk_free(dir: &Path) -> Result<Bytes, StoreError> {
    let disk = starling_os::disk::DiskSpace::at(dir).map_err(|e| StoreError::io("reading free space", &e))?;
    Ok(Bytes(disk.free))
}

/// Joins the thread when the last handle goes.
struct Writer {
    thread: Option<JoinHandle<()>>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(thread) = self.thread.take().filter(|t| t.thread().id() != std::thread::current().id()) {
            // A panic of the thread was reported by its own hook.
            let _ = thread.join();
        }
    }
}

/// A new store that waits to take the place of the old one,
const NEXT: &str = "store.next";
/// and a note in it under which name the old one is kept.
const ASIDE: &str = "aside";

/// Where stores that were put aside are.
pub fn aside_folder(dir: &Path) -> PathBuf {
    dir.join("aside")
}

/// Carries on where a replacement was begun; says where the old store is kept, if there was one.
fn finish_replacing(dir: &Path, format: u32) -> Result<Option<PathBuf>, StoreError> {
    let next = dir.join(NEXT);
    let name = match fs::read_to_string(next.join(ASIDE)) {
        Ok(name) => name,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(StoreError::io("reading the new store's note", &e)),
    };
    let aside = aside_folder(dir).join(name.trim());
    if format == FORMAT_LOG {
        // An older version left this: the new store has no log yet.
        write_version_file(dir, FORMAT_PLAIN)?;
    }
    database::replace(dir, &next, &aside)?;
    Ok(Some(aside))
}

/// Rows hold the environments of jobs. An older version made these files as the umask said.
fn close_to_others(dir: &Path) -> Result<(), StoreError> {
    let names =
        [FILE, "store.0.log", "store.1.log", "format", "format.tmp", "lock", "aside", "incidents.json", NEXT];
    let all = [dir.to_owned()].into_iter().chain(names.map(|name| dir.join(name)));
    for path in all {
        private::tighten(&path).map_err(|e| StoreError::io("closing the state folder to others", &e))?;
    }
    Ok(())
}

/// Locks the state folder. The store's thread holds the lock until it ends.
fn lock(dir: &Path) -> Result<FileLock, StoreError> {
    let path = dir.join("lock");
    let file =
        private::options().create(true).truncate(false).read(true).write(true).open(&path).map_err(|e| {
            match StoreError::io("opening the lock file", &e) {
                full @ StoreError::NoSpace { .. } => full,
                _ => StoreError::Folder { dir: dir.to_owned(), text: format!("its lock file: {e}").into() },
            }
        })?;
    let lock = FileLock(file);
    let mut file = &lock.0;
    if let Err(error) = lock.try_lock() {
        if error.kind() != std::io::ErrorKind::WouldBlock {
            return Err(StoreError::io("locking the state folder", &error));
        }
        let mut pid = String::new();
        let by = match file.take(20).read_to_string(&mut pid) {
            Ok(_) if pid.trim().parse::<u32>().is_ok() => format!(" (pid {})", pid.trim()),
            _ => String::new(),
        };
        return Err(StoreError::Locked { dir: dir.to_owned(), by });
    }
    // The pid is for people only: a disk that is too full for it is not refused here.
    let _ =
        file.set_len(0).and_then(|()| file.rewind()).and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(lock)
}

/// The format number lies in a file of its own, since opening a database may already write to it.
fn check_version_file(dir: &Path) -> Result<u32, StoreError> {
    let path = dir.join("format");
    match fs::read_to_string(&path) {
        Ok(text) => {
            let found = text.trim().parse().map_err(|_| StoreError::NotAStore(path))?;
            if found <= FORMAT {
                return Ok(found);
            }
            Err(StoreError::NewerVersion { dir: dir.to_owned(), found, known: FORMAT })
        }
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            write_version_file(dir, FORMAT_PLAIN).map(|()| FORMAT_PLAIN)
        }
        Err(e) if e.kind() == std::io::ErrorKind::InvalidData => Err(StoreError::NotAStore(path)),
        Err(e) => Err(StoreError::io("reading the format number", &e)),
    }
}

fn write_version_file(dir: &Path, format: u32) -> Result<(), StoreError> {
    let write = || -> std::io::Result<()> {
        let tmp = dir.join("format.tmp");
        let mut file = private::options().create(true).truncate(true).write(true).open(&tmp)?;
        writeln!(file, "{format}")?;
        file.sync_all()?;
        fs::rename(&tmp, dir.join("format"))
    };
    write().map_err(|e| StoreError::io("writing the format number", &e))?;
    sync_dir(dir)
}
