//! The store: a folder of complete, verified and synced trees.
//!
//! ```text
//! complete/ID/manifest    the encoded manifest
//! complete/ID/files/      the tree as plain files; equal files of different trees are hard links
//! complete/ID/damaged     present once a read has found corruption
//! incoming/ID/            the same for a tree that is being received
//! trash/                  trees on their way out
//! ```
//!
//! A tree enters and leaves `complete` by one rename, so a crash never leaves half of one there.

mod collect;
mod hold;
mod index;
mod receive;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io::Read;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use starling_base::TreeId;

pub use self::collect::Collected;
pub use self::hold::Hold;
use self::index::Index;
use self::receive::Session;
pub(crate) use self::receive::{Need, Receiver};
use crate::error::{Error, ErrorKind, Result, lock};
use crate::folder::{sync_path, try_lock};
use crate::manifest::{HEADER_BYTES, Manifest, read_header};

const COMPLETE: &str = "complete";
const INCOMING: &str = "incoming";
const TRASH: &str = "trash";
const MANIFEST: &str = "manifest";
const FILES: &str = "files";
const DAMAGED: &str = "damaged";

/// How much a store keeps besides the trees that are pinned or held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreConfig {
    /// Beyond this sum of tree sizes, the least recently used trees are deleted.
    pub cache_bytes: u64,
    /// A tree that was not used for this long is deleted.
    pub cache_time: Duration,
    /// A tree that was used this recently is never deleted. This covers the time from a push to its pin.
    pub grace: Duration,
    /// A tree is refused if it would leave less than this free for the disk's other users.
    pub keep_free: u64,
}

impl Default for StoreConfig {
    fn default() -> Self {
        Self {
            cache_bytes: 10 << 30,
            cache_time: Duration::from_secs(24 * 3600),
            grace: Duration::from_secs(600),
            keep_free: 256 << 20,
        }
    }
}

/// A tree in a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredTree {
    /// Its name.
    pub id: TreeId,
    /// Its files and symlinks.
    pub files: u64,
    /// The sum of its file sizes.
    pub bytes: u64,
    /// Whether it is in the set given to [`Store::set_pinned`].
    pub pinned: bool,
    /// Whether a read found corruption. Fetching or pushing the tree again repairs it.
    pub damaged: bool,
}

/// A handle to a store. It is cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<Shared>);

/// Locks are taken in the order of these fields, after the lock of a single session.
struct Shared {
    folder: PathBuf,
    config: StoreConfig,
    _lock: File,
    index: Mutex<Option<Index>>,
    sessions: Mutex<HashMap<TreeId, Session>>,
    /// Held across renames of trees. It counts them, which gives unique names in the trash.
    renames: Mutex<u64>,
    /// Never held across I/O, so that any thread may take a hold.
    state: Mutex<State>,
    /// The manifests read last, because one transfer makes several requests.
    manifests: Mutex<VecDeque<Arc<Manifest>>>,
}

struct State {
    trees: HashMap<TreeId, Slot>,
    pinned: BTreeSet<TreeId>,
    /// The caller has given the whole set, so a tree outside it may be deleted.
    pins_known: bool,
}

struct Slot {
    files: u64,
    bytes: u64,
    used: SystemTime,
    /// The time of use on disk, which is the modification time of the tree's folder.
    saved: SystemTime,
    /// Every [`Hold`] has a clone.
    holds: Arc<()>,
    damaged: bool,
    /// Rises with each repair, so that a reader of the old copy cannot mark the new one as damaged.
    generation: u64,
}

#[allow(clippy::disallowed_methods, reason = "the age of a cached tree must survive a restart")]
fn now() -> SystemTime {
    SystemTime::now()
}

impl Store {
    /// Opens a store, and creates its folder if needed. Only one process may have it open. Blocks.
    pub fn open(folder: &Path, config: StoreConfig) -> Result<Self> {
        for part in ["", COMPLETE, INCOMING, TRASH].map(|part| folder.join(part)) {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&part);
            made.map_err(|e| Error::io("create", &part, e))?;
            // A folder that was copied or restored may be open to others. One that belongs to somebody else, such as a
            // mounted volume, cannot be changed and is used as it is.
            let _ = fs::set_permissions(&part, Permissions::from_mode(0o700));
        }
        let folder = folder.canonicalize().map_err(|e| Error::io("open", folder, e))?;
        // This also makes durable a tree that a killed process had renamed but not yet synced.
        folder.join(COMPLETE).ancestors().take(3).try_for_each(sync_path)?;
        let guard = File::open(&folder).map_err(|e| Error::io("open", &folder, e))?;
        if !try_lock(&guard) {
            return Err(Error::new(ErrorKind::Busy, format!("another process uses the store {folder:?}")));
        }
        let trees = trees_in(&folder.join(COMPLETE))?.into_iter().map(|(id, path)| (id, read_slot(&path)));
        Ok(Self(Arc::new(Shared {
            state: Mutex::new(State { trees: trees.collect(), pinned: BTreeSet::new(), pins_known: false }),
            folder,
            config,
            _lock: guard,
            index: Mutex::default(),
            sessions: Mutex::default(),
            renames: Mutex::default(),
            manifests: Mutex::default(),
        })))
    }

    /// Protects a tree from collection, if it is complete and not known to be damaged. Does no I/O.
    pub fn hold(&self, tree: TreeId) -> Option<Hold> {
        self.hold_if(tree, |slot| {
            slot.used = now();
            !slot.damaged
        })
    }

    /// Replaces the set of trees that must be kept; it may name absent ones. No tree is collected
    /// before the first call. Does no I/O.
    pub fn set_pinned(&self, trees: BTreeSet<TreeId>) {
        let mut state = lock(&self.0.state);
        (state.pinned, state.pins_known) = (trees, true);
    }

    /// Adds one tree to the pinned set. Pins are not counted, and this does not enable collection.
    pub fn pin(&self, tree: TreeId) {
        lock(&self.0.state).pinned.insert(tree);
    }

    /// Removes one tree from the pinned set.
    pub fn unpin(&self, tree: TreeId) {
        lock(&self.0.state).pinned.remove(&tree);
    }

    /// All complete trees, sorted by id. Does no I/O.
    pub fn list(&self) -> Vec<StoredTree> {
        let state = lock(&self.0.state);
        let describe = |(id, slot): (&TreeId, &Slot)| StoredTree {
            id: *id,
            files: slot.files,
            bytes: slot.bytes,
            pinned: state.pinned.contains(id),
            damaged: slot.damaged,
        };
        let mut trees: Vec<StoredTree> = state.trees.iter().map(describe).collect();
        drop(state);
        trees.sort_unstable_by_key(|tree| tree.id);
        trees
    }

    /// Also holds a damaged tree, whose intact files are still worth reading. Not counted as a use.
    fn peek(&self, tree: TreeId) -> Option<Hold> {
        self.hold_if(tree, |_| true)
    }

    /// Holds a tree for a remote reader, who verifies each chunk and may get the rest elsewhere.
    pub(crate) fn hold_for_reading(&self, tree: TreeId) -> Result<Hold> {
        self.hold(tree).or_else(|| self.peek(tree)).ok_or_else(|| Error::no_tree(tree))
    }

    fn hold_if(&self, tree: TreeId, accept: impl FnOnce(&mut Slot) -> bool) -> Option<Hold> {
        let mut state = lock(&self.0.state);
        let slot = state.trees.get_mut(&tree)?;
        accept(slot).then(|| Hold::new(self.clone(), tree, slot))
    }

    fn path(&self, part: &str, tree: TreeId) -> PathBuf {
        self.0.folder.join(part).join(tree.to_string())
    }
}

/// The entries of a folder that are named like trees.
fn trees_in(folder: &Path) -> Result<Vec<(TreeId, PathBuf)>> {
    let mut trees = Vec::new();
    for entry in fs::read_dir(folder).map_err(|e| Error::io("read", folder, e))? {
        let entry = entry.map_err(|e| Error::io("read", folder, e))?;
        let id = entry.file_name().to_str().and_then(|name| name.parse().ok());
        trees.extend(id.map(|id| (id, entry.path())));
    }
    Ok(trees)
}

fn modified(path: &Path) -> SystemTime {
    path.metadata().and_then(|meta| meta.modified()).unwrap_or_else(|_| now())
}

fn read_slot(path: &Path) -> Slot {
    let mut header = [0; HEADER_BYTES];
    let read = File::open(path.join(MANIFEST)).and_then(|mut file| file.read_exact(&mut header));
    let size = read.ok().and_then(|()| read_header(&header).ok());
    let ((files, bytes), used) = (size.unwrap_or_default(), modified(path));
    let damaged = size.is_none() || path.join(DAMAGED).exists();
    Slot { files, bytes, used, saved: used, holds: Arc::default(), damaged, generation: 0 }
}
