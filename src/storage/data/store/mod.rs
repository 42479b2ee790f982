//! The store: a folder of complete, verified and synced trees, which are immutable, content-addressed sets of files.
//!
//! ```text
//! complete/ID/manifest    the encoded manifest, encrypted if the store has a key
//! complete/ID/files/      the tree as plain files; equal files of different trees are hard links
//! complete/ID/encrypted   or the tree's chunks in one encrypted file; `files` is then a temporary copy
//! complete/ID/source      or the path of a folder outside the store that holds the tree
//! complete/ID/viewed      present once `files` has been made read-only for jobs
//! complete/ID/verified    touched whenever the whole tree has been read back
//! complete/ID/damaged     present once a read has found corruption
//! complete/ID/replaced/   files that a repair has replaced, while jobs may still have them mounted
//! incoming/ID/            the same for a tree that is being received
//! scratch/                work that cannot be resumed
//! trash/                  trees on their way out
//! ```
//!
//! A tree enters and leaves `complete` by one rename, so a crash never leaves half of one there. A tree is kept while
//! the caller has "pinned" it or has a `Hold` on it. All other trees are a cache.

mod adopt;
mod arriving;
mod capture;
mod collect;
mod compose;
mod encrypt;
mod hold;
mod in_place;
mod index;
mod install;
mod manifests;
pub(crate) mod merge;
mod mirror;
mod provisional;
mod receive;
mod scrub;
mod shares;
mod space;
mod view;

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use starling_base::TreeId;
use starling_os::FileLock;

pub use self::capture::{Capture, CaptureHistory, Stillness};
pub use self::collect::Collected;
pub use self::hold::Hold;
use self::in_place::InPlaceFolder;
use self::index::HashSample;
use self::manifests::Manifests;
pub use self::provisional::HashedFiles;
use self::provisional::ProvisionalTrees;
use self::receive::ReceiveSession;
pub(crate) use self::receive::{MissingParts, Receiver};
pub use self::space::{CacheReservation, Garbage};
pub use self::view::View;
use crate::encryption::Key;
use crate::error::{Error, ErrorKind, Result, lock};
use crate::folder::{sync_path, try_lock};

const COMPLETE: &str = "complete";
const INCOMING: &str = "incoming";
const SCRATCH: &str = "scratch";
const TRASH: &str = "trash";
const MANIFEST: &str = "manifest";
const FILES: &str = "files";
const ENCRYPTED: &str = "encrypted";
const SOURCE: &str = "source";
const VIEWED: &str = "viewed";
const VERIFIED: &str = "verified";
const DAMAGED: &str = "damaged";
const REPLACED: &str = "replaced";

/// How much a store keeps besides the trees that are pinned or held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreConfig {
    /// Beyond this sum of tree sizes, the least recently used trees are deleted.
    pub cache_bytes: u64,
    /// A tree that was not used for this long is deleted.
    pub cache_time: Duration,
    /// A tree that was used this recently is not deleted while a pin may be on its way, as after a push.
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
    /// The tree's id.
    pub id: TreeId,
    /// The number of files and symlinks.
    pub files: u64,
    /// The sum of its file sizes.
    pub bytes: u64,
    /// Whether it is in the set given to [`Store::set_pinned`].
    pub pinned: bool,
    /// Whether a read found corruption. Fetching or pushing the tree again repairs it.
    pub damaged: bool,
    /// Whether its files lie outside the store; see [`Store::register`].
    pub in_place: bool,
    /// Whether it is kept encrypted. It has a plain copy as well while a [`View`] exists.
    pub encrypted: bool,
    /// Whether a [`Hold`] on it exists.
    pub held: bool,
}

/// A handle to a store. It is cheap to clone.
#[derive(Clone)]
pub struct Store(Arc<OpenStore>);

/// The state that all handles of a store share. Locks are taken in the order of these fields, after the lock of a
/// single session.
struct OpenStore {
    folder: PathBuf,
    config: StoreConfig,
    key: Option<Key>,
    _lock: FileLock,
    /// Held while trees are sampled or a large manifest is read, so that neither is done twice at once.
    sampling: Mutex<()>,
    loading: Mutex<()>,
    sessions: Mutex<HashMap<TreeId, ReceiveSession>>,
    /// Held across renames of trees. It counts them, which gives unique names in the trash.
    renames: Mutex<u64>,
    /// Never held across I/O, so that any thread may take a hold.
    state: Mutex<TreeCatalog>,
    manifests: Mutex<Manifests>,
    provisional: Mutex<ProvisionalTrees>,
    corruptions: AtomicU64,
    garbage: OnceLock<Arc<dyn Garbage>>,
}

/// The stored trees, and what keeps them from being deleted.
struct TreeCatalog {
    trees: HashMap<TreeId, TreeSlot>,
    pinned: BTreeSet<TreeId>,
    /// The caller has given the whole set, so a tree outside it may be deleted.
    pins_known: bool,
    /// The bytes that each running transfer has yet to write.
    claims: Vec<Weak<AtomicU64>>,
    /// The sizes of the trees for which the cache keeps room.
    reserved: HashMap<TreeId, Weak<u64>>,
    /// For whom each dataset is cached.
    demands: HashMap<TreeId, shares::RoomRequest>,
}

/// Where the content of a tree is.
#[derive(Clone)]
enum TreeForm {
    Plain,
    Encrypted,
    InPlace(Arc<InPlaceFolder>),
}

/// The store's record of one tree.
struct TreeSlot {
    files: u64,
    bytes: u64,
    /// The bytes that take no room. They are known only for a tree that this process has stored.
    holes: u64,
    used: SystemTime,
    /// The time of use on disk, which is the modification time of the tree's folder.
    saved: SystemTime,
    /// Every [`Hold`] has a clone.
    holds: Arc<()>,
    /// Every [`View`] has a clone. It is locked, before all other locks, to add or remove the plain files.
    views: Arc<Mutex<()>>,
    /// When a view was last known to exist.
    viewed: SystemTime,
    form: TreeForm,
    /// When it was written or last read back whole.
    verified: SystemTime,
    /// See [`Hold::is_doubted`].
    is_doubted: bool,
    /// How many pushes of the tree have not been followed by a pin. At zero no pin is on its way, so the tree may be
    /// evicted without waiting for `StoreConfig::grace`.
    pins_awaited: u32,
    /// Whether the job or object that the tree belonged to is deleted, and nobody has asked for the tree since.
    discarded: bool,
    sample: Option<Arc<HashSample>>,
    /// The first path that was found corrupt or changed. It is empty if that is not known.
    damage: Option<PathBuf>,
    /// A damaged tree in place is not checked again before this time.
    recheck: SystemTime,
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
        Self::open_with_key(folder, config, None)
    }

    /// Like [`Self::open`]. With a key, trees are encrypted as they arrive, and [`Self::collect`] encrypts
    /// older ones. It fails, and changes nothing, if a tree is encrypted and this is not its key.
    pub fn open_with_key(folder: &Path, config: StoreConfig, key: Option<Key>) -> Result<Self> {
        starling_os::jumps::watch();
        for part in ["", COMPLETE, INCOMING, SCRATCH, TRASH].map(|part| folder.join(part)) {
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
        let mut trees = HashMap::new();
        for (id, path) in trees_in(&folder.join(COMPLETE))? {
            trees.insert(id, read_slot(&path, key.as_ref())?);
        }
        let (pinned, claims, reserved, demands) = Default::default();
        let store = Self(Arc::new(OpenStore {
            state: Mutex::new(TreeCatalog { trees, pinned, pins_known: false, claims, reserved, demands }),
            folder,
            config,
            key,
            _lock: FileLock(guard),
            sampling: Mutex::default(),
            loading: Mutex::default(),
            sessions: Mutex::default(),
            renames: Mutex::default(),
            manifests: Mutex::default(),
            provisional: Mutex::default(),
            corruptions: AtomicU64::new(0),
            garbage: OnceLock::new(),
        }));
        store.clear_scratch()?;
        store.finish_adoptions()?;
        Ok(store)
    }

    /// Protects a tree from collection, if it is complete and not known to be damaged. Does no I/O.
    pub fn hold(&self, tree: TreeId) -> Option<Hold> {
        self.hold_if(tree, |slot| {
            slot.used = now();
            slot.discarded = false;
            slot.damage.is_none()
        })
    }

    /// Like [`Self::hold`], but only if the store has the bytes itself. A folder that is registered in place is no
    /// durable copy, because its owner may delete it.
    pub fn hold_own(&self, tree: TreeId) -> Option<Hold> {
        self.hold(tree).filter(|hold| !matches!(hold.copy().1, TreeForm::InPlace(_)))
    }

    /// Replaces the set of trees that must be kept; it may name absent ones. No tree is collected
    /// before the first call. Does no I/O.
    pub fn set_pinned(&self, trees: BTreeSet<TreeId>) {
        let mut state = lock(&self.0.state);
        for tree in &trees {
            state.trees.entry(*tree).and_modify(TreeSlot::note_pin);
        }
        state.pinned = trees;
        state.pins_known = true;
    }

    /// Adds one tree to the pinned set. Pins are not counted, and this does not enable collection.
    pub fn pin(&self, tree: TreeId) {
        let mut state = lock(&self.0.state);
        let is_new = state.pinned.insert(tree);
        if let Some(slot) = state.trees.get_mut(&tree) {
            slot.is_doubted |= is_new && scrub::is_older(slot.verified, self.0.config.grace);
            slot.note_pin();
        }
    }

    /// Removes one tree from the pinned set.
    pub fn unpin(&self, tree: TreeId) {
        lock(&self.0.state).pinned.remove(&tree);
    }

    /// Has a tree deleted soon instead of being cached, unless it is pinned or somebody asks for it first. Does no I/O.
    pub fn discard(&self, tree: TreeId) {
        let mut state = lock(&self.0.state);
        if state.is_unpinned(&tree) {
            state.trees.entry(tree).and_modify(|slot| slot.discarded = true);
        }
    }

    /// All complete trees, sorted by id. Does no I/O.
    pub fn list(&self) -> Vec<StoredTree> {
        let state = lock(&self.0.state);
        let describe = |(id, slot): (&TreeId, &TreeSlot)| StoredTree {
            id: *id,
            files: slot.files,
            bytes: slot.bytes,
            pinned: state.pinned.contains(id),
            damaged: slot.damage.is_some(),
            in_place: matches!(slot.form, TreeForm::InPlace(_)),
            encrypted: matches!(slot.form, TreeForm::Encrypted),
            held: Arc::strong_count(&slot.holds) > 1,
        };
        let mut trees: Vec<StoredTree> = state.trees.iter().map(describe).collect();
        drop(state);
        trees.sort_unstable_by_key(|tree| tree.id);
        trees
    }

    /// Why a tree that is listed cannot be held. Does no I/O.
    pub fn problem(&self, tree: TreeId) -> Option<Error> {
        let state = lock(&self.0.state);
        let slot = state.trees.get(&tree)?;
        Some(slot.form.mismatch(tree, slot.damage.as_ref()?))
    }

    /// Also holds a damaged tree, whose intact files are still worth reading. Not counted as a use.
    fn peek(&self, tree: TreeId) -> Option<Hold> {
        self.hold_if(tree, |_| true)
    }

    /// Holds a tree for a remote reader, who verifies each chunk and may get the rest elsewhere.
    pub(crate) fn hold_for_reading(&self, tree: TreeId) -> Result<Hold> {
        self.hold(tree).or_else(|| self.peek(tree)).ok_or_else(|| Error::no_tree(tree))
    }

    fn hold_if(&self, tree: TreeId, accept: impl FnOnce(&mut TreeSlot) -> bool) -> Option<Hold> {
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

impl TreeForm {
    /// The error for a file that does not match the manifest.
    fn mismatch(&self, tree: TreeId, path: &Path) -> Error {
        if let Self::InPlace(source) = self {
            return source.changed(path);
        }
        let file = if path.as_os_str().is_empty() { "a file".to_owned() } else { format!("{path:?}") };
        let next = "Fetch or upload the tree again to repair it";
        Error::new(ErrorKind::Corrupt, format!("the stored copy of {file} in tree {tree} is corrupt. {next}"))
    }
}

impl TreeSlot {
    fn note_pin(&mut self) {
        self.pins_awaited = self.pins_awaited.saturating_sub(1);
        self.discarded = false;
    }

    fn new((files, bytes): (u64, u64), form: TreeForm) -> Self {
        let (holds, views) = Default::default();
        let used = now();
        let saved = SystemTime::UNIX_EPOCH;
        let viewed = SystemTime::UNIX_EPOCH;
        let sample = None;
        let damage = None;
        let generation = 0;
        Self {
            files,
            bytes,
            holes: 0,
            used,
            saved,
            holds,
            views,
            viewed,
            form,
            verified: used,
            is_doubted: false,
            pins_awaited: 1,
            discarded: false,
            sample,
            damage,
            recheck: used,
            generation,
        }
    }
}

/// Fails only for a tree that is intact but needs another key or a newer version.
fn read_slot(path: &Path, key: Option<&Key>) -> Result<TreeSlot> {
    let size = match manifests::read_size(&path.join(MANIFEST), key) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            return Err(Error::invalid(format!(
                "cannot read the stored tree {path:?}: {error}. Nothing was deleted"
            )));
        }
        other => other.ok(),
    };
    let form = match InPlaceFolder::read(&path.join(SOURCE)) {
        Some(source) => TreeForm::InPlace(Arc::new(source)),
        None if path.join(ENCRYPTED).exists() => TreeForm::Encrypted,
        None => TreeForm::Plain,
    };
    let marked = in_place::read_path(&path.join(DAMAGED));
    let damage = marked.or_else(|| size.is_none().then(|| MANIFEST.into()));
    // Jobs outlive a restart of the peer, and may be reading the files that they were given before it.
    let given = path.join(VIEWED).exists() || path.join(REPLACED).exists();
    let viewed = if given { now() } else { SystemTime::UNIX_EPOCH };
    let used = modified(path);
    let verified = modified(&path.join(if path.join(VERIFIED).exists() { VERIFIED } else { MANIFEST }));
    Ok(TreeSlot {
        used,
        saved: used,
        viewed,
        verified,
        damage,
        ..TreeSlot::new(size.unwrap_or_default(), form)
    })
}
