//! A handle to an open folder that a hostile job cannot redirect with symbolic links, and small JSON values stored in
//! it.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, Timespec, Timestamps, UTIME_NOW};
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_base::CompactSort;
use starling_os::{FileLock, nfs};

/// The deepest nesting that a walk follows, because it holds a file descriptor for each level.
const DEPTH_MAX: usize = 100;
/// The most entries in one folder, which is twice the largest limit on a checkpoint's files.
const NAMES_MAX: usize = 2_000_000;
/// The size limit of a stored value. It allows a list of as many files as a checkpoint may have.
const STORED_BYTES_MAX: u64 = 128 << 20;
/// The flags for opening untrusted paths. Without `NONBLOCK`, opening a FIFO would block for ever.
pub(crate) const SAFE_OPEN: OFlags = OFlags::NOFOLLOW.union(OFlags::NONBLOCK).union(OFlags::CLOEXEC);

/// An open folder.
pub(crate) struct Dir(pub File);

/// One entry that a walk visits.
pub(crate) struct WalkEntry<'a> {
    pub parent: &'a Dir,
    pub name: &'a OsStr,
    /// The entry's path, relative to where the walk began.
    pub path: &'a Path,
    pub meta: &'a Metadata,
}

impl WalkEntry<'_> {
    pub fn location(&self) -> PathBuf {
        self.parent.at(self.name)
    }
}

impl Dir {
    /// Opens a folder. Fails if the last component of the path is a symbolic link.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self(
            rustix::fs::open(path, SAFE_OPEN | OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())?.into(),
        ))
    }

    /// The path of an entry by way of the descriptor. Use it only with calls that do not follow a final link.
    pub fn at(&self, name: impl AsRef<Path>) -> PathBuf {
        Path::new("/proc/self/fd").join(self.0.as_raw_fd().to_string()).join(name)
    }

    pub fn sub(&self, name: impl AsRef<Path>) -> io::Result<Self> {
        Self::open(&self.at(name))
    }

    /// The folder that holds a path below this one, and the path's last part.
    pub fn parent_of<'a>(&self, path: &'a Path) -> io::Result<(Self, &'a OsStr)> {
        let parent =
            path.parent().into_iter().flatten().try_fold(self.sub(".")?, |dir, part| dir.sub(part))?;
        Ok((parent, path.file_name().ok_or(io::ErrorKind::InvalidInput)?))
    }

    /// Makes a subfolder that every user may change, because an image may run as anybody. The root above is private.
    pub fn make(&self, name: impl AsRef<Path>) -> io::Result<Self> {
        fs::create_dir(self.at(&name))?;
        let made = self.sub(name)?;
        made.0.set_permissions(Permissions::from_mode(0o777))?;
        Ok(made)
    }

    pub fn read(&self, name: impl AsRef<Path>) -> io::Result<File> {
        Ok(rustix::fs::open(self.at(name), SAFE_OPEN | OFlags::RDONLY, Mode::empty())?.into())
    }

    /// Opens a file of this user for writing, unless it has a second name or is sealed.
    pub fn own_file(&self, name: &str) -> Option<File> {
        let file = File::from(rustix::fs::open(self.at(name), SAFE_OPEN | OFlags::RDWR, Mode::empty()).ok()?);
        let meta = file.metadata().ok()?;
        let is_own = meta.uid() == rustix::process::geteuid().as_raw() && meta.mode() & 0o200 != 0;
        (meta.is_file() && meta.nlink() == 1 && is_own).then_some(file)
    }

    pub fn create(&self, name: impl AsRef<Path>, mode: u32) -> io::Result<File> {
        // A default ACL replaces the umask, so a wider mode would let the job open the file for a moment.
        let file = File::options().read(true).write(true).create_new(true).mode(mode).open(self.at(name))?;
        file.set_permissions(Permissions::from_mode(mode))?;
        Ok(file)
    }

    /// Waits for an exclusive lock. A file system without locks grants it.
    pub fn lock(&self) -> io::Result<FileLock> {
        let lock = FileLock::wait(self.lock_file()?);
        nfs::refresh(&self.at("."));
        Ok(lock)
    }

    /// Takes the lock without waiting, because a paused process may hold it.
    pub fn try_lock(&self) -> io::Result<FileLock> {
        let lock = FileLock(self.lock_file()?);
        if lock.try_lock().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "the job is committing"));
        }
        nfs::refresh(&self.at("."));
        Ok(lock)
    }

    fn lock_file(&self) -> io::Result<File> {
        let _ = self.create("lock", 0o666);
        Ok(rustix::fs::open(self.at("lock"), SAFE_OPEN | OFlags::RDWR, Mode::empty())?.into())
    }

    /// The folder's metadata, with the present time on its file system's clock.
    pub fn now(&self) -> io::Result<Metadata> {
        self.touch();
        self.0.metadata()
    }

    /// Updates the folder's timestamps, so that NFS clients reread it. NFS 3 detects a change by its timestamp, so a
    /// client that looked between two changes within one tick of the server's clock would never see the second.
    pub fn touch(&self) {
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        // An error is ignored, because waiting callers repeat this call.
        let _ = rustix::fs::futimens(&self.0, &Timestamps { last_access: now, last_modification: now });
    }

    /// The names of its entries, sorted.
    pub fn names(&self) -> io::Result<Vec<OsString>> {
        nfs::refresh(&self.at("."));
        let entries = fs::read_dir(self.at("."))?.take(NAMES_MAX + 1);
        let mut names = entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        if names.len() > NAMES_MAX {
            let message = format!("a folder has more than {NAMES_MAX} entries");
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }
        names.compact_sort();
        Ok(names)
    }

    /// Visits the files, folders and links below it, each folder before its content. Sockets and FIFOs are left out.
    pub fn walk(&self, visit: &mut dyn FnMut(&WalkEntry<'_>) -> io::Result<()>) -> io::Result<()> {
        self.walk_below(Path::new(""), &|_| true, visit)
    }

    /// Like [`Self::walk`], but visits only the paths that count, each with `here` in front.
    pub fn walk_below(
        &self,
        here: &Path,
        counts: &dyn Fn(&Path) -> bool,
        visit: &mut dyn FnMut(&WalkEntry<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        if here.iter().count() > DEPTH_MAX {
            let message = format!("folders are nested more than {DEPTH_MAX} deep");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        for name in self.names()? {
            let path = here.join(&name);
            if !counts(&path) || nfs::is_deleted(&name) {
                continue;
            }
            let named = |error: io::Error| match error.kind() {
                _ if was_replaced(&error) => changed(),
                io::ErrorKind::FileTooLarge | io::ErrorKind::ResourceBusy => error,
                kind => io::Error::new(kind, format!("{path:?}: {error}")),
            };
            // Another node may have overwritten it, and its old version would pass for unchanged.
            nfs::refresh(&self.at(&name));
            let meta = self.at(&name).symlink_metadata().map_err(named)?;
            if meta.is_file() || meta.is_dir() || meta.is_symlink() {
                visit(&WalkEntry { parent: self, name: &name, path: &path, meta: &meta }).map_err(named)?;
            }
            if meta.is_dir() {
                self.sub(&name).map_err(named)?.walk_below(&path, counts, visit)?;
            }
        }
        Ok(())
    }

    /// Reads a small value. It is the JSON target of a symbolic link: that is written atomically, also on NFS, is
    /// bounded, cannot block its reader, and mostly needs no disk block.
    pub fn get<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        nfs::refresh(&self.at(name));
        serde_json::from_str(fs::read_link(self.at(name)).ok()?.to_str()?).ok()
    }

    pub fn set(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        let aside = self.at(format!("{name}.{:08x}", rand::random::<u32>()));
        symlink(serde_json::to_string(value)?, &aside)?;
        fs::rename(&aside, self.at(name)).inspect_err(|_| drop(fs::remove_file(&aside)))
    }

    /// Reads a value that is too large for a link.
    pub fn load<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_reader(io::BufReader::new(self.read(name).ok()?.take(STORED_BYTES_MAX))).ok()
    }

    /// Atomically replaces a value that [`Self::load`] reads, and returns its file, which is not synced.
    pub fn store(&self, name: &str, value: &impl Serialize) -> io::Result<File> {
        let aside = format!("{name}.{:08x}", rand::random::<u32>());
        let bytes = serde_json::to_vec(value)?;
        let mut file = self.create(&aside, 0o644)?;
        let stored = file.write_all(&bytes).and_then(|()| nfs::flush(&file));
        let stored = stored.and_then(|()| fs::rename(self.at(&aside), self.at(name)));
        stored.map(|()| file).inspect_err(|_| drop(fs::remove_file(self.at(&aside))))
    }

    /// Sets a value unless it is already set, and returns the value that won.
    pub fn set_once<T: Serialize + DeserializeOwned>(&self, name: &str, value: T) -> io::Result<T> {
        match symlink(serde_json::to_string(&value)?, self.at(name)) {
            Ok(()) => Ok(value),
            Err(error) => self.get(name).ok_or(error),
        }
    }
}

pub(crate) fn changed() -> io::Error {
    io::Error::new(io::ErrorKind::ResourceBusy, "files changed while they were copied")
}

/// Whether an entry has vanished since it was listed, or has become another kind of entry.
fn was_replaced(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::STALE | Errno::LOOP | Errno::NOTDIR | Errno::ISDIR)
    )
}

/// Adds the path to an error of a copy.
pub(crate) fn named(path: &Path, error: io::Error) -> io::Error {
    match error.kind() {
        kind if kind == io::ErrorKind::ResourceBusy || was_replaced(&error) => {
            io::Error::new(io::ErrorKind::ResourceBusy, format!("{path:?} changed while it was copied"))
        }
        kind => io::Error::new(kind, format!("{path:?}: {error}")),
    }
}

/// Whether the error means that there is no folder, or something else in its place.
pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Removes whatever is at a path, without following links.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
