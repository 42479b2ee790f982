//! The state of a folder, judged without reading its files, and how it differs from the last snapshot.

use std::collections::{BTreeMap, HashMap};
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use starling_base::Bytes;
use starling_data::Limits;

use crate::SAVED;
use crate::dir::Dir;
use crate::names::{self, Kind};
use crate::source::Source;

/// The stamp and size of each file when the folder was restored or last copied, by the hash of its path.
const SAVED_FILES: &str = "saved-files.json";
/// How many of them were more than logs, or 0 if none was a save.
const SAVED_COUNT: &str = "saved-count";

/// A file, link or folder.
#[derive(Debug, Clone)]
pub(crate) struct Item {
    pub meta: Metadata,
    pub kind: Kind,
    /// Names its path and content. Unlike its [`version`], it outlasts a change of owner or permissions.
    pub stamp: u64,
    /// Its stamp and size in the last snapshot, once [`Survey::compare`] has run.
    pub saved: Option<(u64, u64)>,
    /// A process has it open for writing.
    pub is_open: bool,
}

impl Item {
    pub fn is_changed(&self) -> bool {
        !self.meta.is_dir() && self.saved.is_none_or(|(stamp, _)| stamp != self.stamp)
    }

    /// Whether it may be copied while it grows.
    pub fn is_log(&self) -> bool {
        matches!(self.kind, Kind::Rows | Kind::Diagnostic)
    }

    fn is_progress(&self) -> bool {
        !self.meta.is_dir() && (!self.is_log() || self.kind == Kind::Rows && self.meta.len() > 0)
    }

    pub fn modified(&self) -> (i64, i64) {
        (self.meta.mtime(), self.meta.mtime_nsec())
    }
}

/// Everything in a folder, each subfolder before its content.
#[derive(Debug, Clone, Default)]
pub(crate) struct Survey(pub BTreeMap<PathBuf, Item>);

/// Names one state of one file.
pub(crate) fn version(meta: &Metadata) -> String {
    let (modified, changed) = ((meta.mtime(), meta.mtime_nsec()), (meta.ctime(), meta.ctime_nsec()));
    format!(
        "{:x}-{:x}-{:x}.{:x}-{:x}.{:x}",
        meta.ino(),
        meta.len(),
        modified.0,
        modified.1,
        changed.0,
        changed.1
    )
}

fn key(path: &Path) -> u64 {
    names::hash(path.as_os_str().as_bytes())
}

impl Source {
    pub fn survey(&self, limits: Limits) -> io::Result<Survey> {
        let (mut items, mut files, mut folders, mut bytes) = (BTreeMap::new(), 0u64, 0u64, 0u64);
        self.walk(&mut |entry| {
            let (path, meta) = (entry.path, entry.meta.clone());
            let kind = if meta.is_dir() {
                folders += 1;
                if self.save_folder(path).is_some() { Kind::Save } else { Kind::Diagnostic }
            } else {
                files += 1;
                bytes = bytes.saturating_add(if meta.is_file() { meta.len() } else { 0 });
                names::kind(path, path.parent().and_then(|folder| self.save_folder(folder)).is_some())
            };
            let state = [key(path), meta.ino(), meta.len(), meta.mtime() as u64, meta.mtime_nsec() as u64];
            let stamp = names::hash(state.map(u64::to_le_bytes).as_flattened());
            items.insert(path.to_owned(), Item { meta, kind, stamp, saved: None, is_open: false });
            let limit = if bytes > limits.bytes {
                format!("{} (data.checkpoint_bytes)", Bytes(limits.bytes))
            } else if files > limits.files || folders > limits.files.max(1_000) {
                format!("{} files (data.checkpoint_files)", limits.files)
            } else {
                return Ok(());
            };
            Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                format!("the folder is over the limit of {limit}"),
            ))
        })?;
        Ok(Survey(items))
    }
}

impl Survey {
    /// Files and links.
    pub fn files(&self) -> u64 {
        self.0.values().filter(|item| !item.meta.is_dir()).count() as u64
    }

    pub fn bytes(&self) -> u64 {
        self.0
            .values()
            .filter(|item| item.meta.is_file())
            .fold(0, |sum, item| item.meta.len().saturating_add(sum))
    }

    /// Changes whenever anything in the folder does.
    pub fn fingerprint(&self) -> String {
        self.fingerprint_of(|_| true)
    }

    /// The same for all but the logs.
    pub fn fingerprint_of_saves(&self) -> String {
        self.fingerprint_of(|item| !item.is_log())
    }

    fn fingerprint_of(&self, counts: fn(&Item) -> bool) -> String {
        let mut hasher = blake3::Hasher::new();
        for (path, item) in self.0.iter().filter(|(_, item)| counts(item)) {
            hasher.update(path.as_os_str().as_bytes()).update(b"\0");
            if !item.meta.is_dir() {
                hasher.update(version(&item.meta).as_bytes());
            }
            hasher.update(b"\0");
        }
        format!("{:.32}", hasher.finalize().to_hex().as_str())
    }

    /// The item at a path, and all below it.
    pub fn below<'a>(&'a self, top: &'a Path) -> impl Iterator<Item = (&'a PathBuf, &'a Item)> {
        self.0.range(top.to_owned()..).take_while(move |(path, _)| path.starts_with(top))
    }

    /// The files of saves that the last snapshot lacks.
    pub fn new_saves(&self) -> impl Iterator<Item = (&PathBuf, &Item)> {
        self.0.iter().filter(|(_, item)| item.kind == Kind::Save && item.meta.is_file() && item.is_changed())
    }

    pub fn newest_save(&self) -> Option<(&PathBuf, &Item)> {
        self.new_saves().max_by_key(|(_, item)| item.modified())
    }

    pub fn holds_progress(&self) -> bool {
        self.0.values().any(Item::is_progress)
    }

    /// Names the state of the new saves and results. It is 0 if there are none.
    pub fn progress_stamp(&self) -> u64 {
        self.0
            .values()
            .filter(|item| item.is_changed() && item.is_progress())
            .fold(0, |all, item| all ^ item.stamp)
    }

    /// Whether a snapshot would be progress. A job that writes nothing but logs may resume from those.
    pub fn has_advanced(&self) -> bool {
        let only_logs = !self.holds_progress();
        self.0.values().any(|item| item.is_changed() && (only_logs || item.is_progress()))
    }

    /// Fills in what the last snapshot had. Returns false if that is unknown, as in the spool of an older peer.
    pub fn compare(&mut self, spool: &Dir) -> bool {
        let Some(saved) = spool.load::<HashMap<u64, (u64, u64)>>(SAVED_FILES) else { return false };
        let is_save = |(path, item): (&PathBuf, &Item)| {
            item.kind == Kind::Save && item.meta.is_file() && !names::may_be_log(path)
        };
        let has_saves = self.0.iter().any(is_save);
        for (path, item) in &mut self.0 {
            item.saved = saved.get(&key(path)).copied();
            // Text beside a save is a log, even if each attempt begins it anew. Alone, it is the job's state.
            if has_saves && item.kind == Kind::Save && names::may_be_log(path) {
                item.kind = Kind::Rows;
            } else if !has_saves
                && item.kind == Kind::Rows
                && item.saved.is_some_and(|(_, size)| item.meta.len() < size)
            {
                item.kind = Kind::Save;
            }
        }
        true
    }

    fn holds_saves(&self) -> bool {
        self.0.iter().any(|(path, item)| !item.meta.is_dir() && !item.is_log() && !names::is_temporary(path))
    }

    /// Some jobs delete a save before they write the next one.
    pub fn has_lost_its_saves(&self, spool: &Dir) -> bool {
        let is_stored_data = |item: &Item| item.is_progress() && item.saved.is_some();
        let stored = self.0.values().filter(|item| is_stored_data(item)).count();
        !self.holds_saves() && spool.get::<usize>(SAVED_COUNT).is_some_and(|count| stored < count)
    }

    pub fn note_as_saved(&self, spool: &Dir) -> io::Result<()> {
        spool.set(
            SAVED_COUNT,
            &if self.holds_saves() { self.0.values().filter(|item| item.is_progress()).count() } else { 0 },
        )?;
        spool.set(SAVED, &self.fingerprint())?;
        let files = self.0.iter().map(|(path, item)| (key(path), (item.stamp, item.meta.len())));
        spool.store(SAVED_FILES, &files.collect::<HashMap<_, _>>())?.sync_all()
    }
}
