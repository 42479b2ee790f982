//! Access to the paths below one folder that never follows a symlink.
//!
//! Every path is opened component by component from the folder's descriptor, so neither existing
//! content nor a concurrent change can redirect a read or write to another place.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, FileType, Mode, OFlags, Stat};
use rustix::io::Errno;
use starling_base::Bytes;
use starling_os::disk::DiskSpace;

use crate::error::{Error, ErrorKind, Result};

const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
/// Without NONBLOCK, opening a FIFO that has replaced a file would wait forever.
const FILE: OFlags = OFlags::NOFOLLOW.union(OFlags::NONBLOCK).union(OFlags::CLOEXEC);

/// An open folder. Paths given to it are relative and have no `..`.
pub(crate) struct Folder {
    path: PathBuf,
    root: OwnedFd,
    /// The subfolder used last, because consecutive paths usually share it.
    recent: Option<(PathBuf, OwnedFd)>,
}

pub(crate) fn file_type(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

pub(crate) fn is_executable(stat: &Stat) -> bool {
    stat.st_mode & 0o100 != 0
}

pub(crate) fn read_only(executable: bool) -> Mode {
    Mode::from_raw_mode(if executable { 0o555 } else { 0o444 })
}

impl Folder {
    /// Opens a folder. The path itself is the caller's choice and may go through links.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), root: fs::open(path, DIRECTORY, Mode::empty())?, recent: None })
    }

    pub fn subfolder(&mut self, path: &Path) -> io::Result<Self> {
        let root = self.directory(path)?.try_clone_to_owned()?;
        Ok(Self { path: self.path.join(path), root, recent: None })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn error(&self, verb: &str, path: &Path, error: impl Into<io::Error>) -> Error {
        Error::io(verb, &self.path.join(path), error)
    }

    /// The descriptor of a subfolder, or of the root for an empty path.
    pub fn directory(&mut self, path: &Path) -> io::Result<BorrowedFd<'_>> {
        if path.as_os_str().is_empty() {
            return Ok(self.root.as_fd());
        }
        if self.recent.as_ref().is_none_or(|(recent, _)| recent.as_os_str() != path.as_os_str()) {
            let mut at: Option<OwnedFd> = None;
            for name in path {
                let parent = at.as_ref().unwrap_or(&self.root);
                at = Some(fs::openat(parent, name, DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?);
            }
            self.recent = at.map(|fd| (path.to_owned(), fd));
        }
        Ok(self.recent.as_ref().map_or(&self.root, |(_, fd)| fd).as_fd())
    }

    /// The descriptor of a path's parent, and its last component.
    pub fn locate<'a>(&mut self, path: &'a Path) -> io::Result<(BorrowedFd<'_>, &'a OsStr)> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        Ok((self.directory(parent)?, name))
    }

    /// What is at a path, if anything. A link is described, not followed.
    pub fn stat(&mut self, path: &Path) -> io::Result<Option<Stat>> {
        let stat =
            self.locate(path).and_then(|(at, name)| Ok(fs::statat(at, name, AtFlags::SYMLINK_NOFOLLOW)?));
        match stat {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            other => other.map(Some),
        }
    }

    /// Up to `max` entries of a subfolder.
    pub fn list(&mut self, path: &Path, max: usize) -> io::Result<Vec<(OsString, Stat)>> {
        let at = self.directory(path)?;
        let mut entries = Vec::new();
        for entry in fs::Dir::read_from(at)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if entries.len() >= max {
                break;
            } else if name != "." && name != ".." {
                match fs::statat(at, name, AtFlags::SYMLINK_NOFOLLOW) {
                    Err(Errno::NOENT) => {}
                    stat => entries.push((name.to_owned(), stat?)),
                }
            }
        }
        entries.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        Ok(entries)
    }

    /// The names in a subfolder, sorted. It fails if there are more than `max`.
    pub fn names(&mut self, path: &Path, max: usize) -> io::Result<Vec<OsString>> {
        let mut names = Vec::new();
        for entry in fs::Dir::read_from(self.directory(path)?)? {
            let entry = entry?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name != "." && name != ".." {
                names.push(name.to_owned());
            }
            if names.len() > max {
                return Err(io::Error::other(format!("it has more than {max} entries")));
            }
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Lets everybody who can reach a file or folder read it, and nobody write to it. It must not be a link.
    pub fn make_read_only(&mut self, path: &Path, executable: bool) -> io::Result<()> {
        let (at, name) = self.locate(path)?;
        Ok(fs::chmodat(at, name, read_only(executable), AtFlags::empty())?)
    }

    pub fn read(&mut self, path: &Path) -> io::Result<File> {
        let (at, name) = self.locate(path)?;
        Ok(fs::openat(at, name, FILE | OFlags::RDONLY, Mode::empty())?.into())
    }

    /// Opens a file for writing, and creates it if needed.
    pub fn write(&mut self, path: &Path, executable: bool) -> io::Result<File> {
        let mode = Mode::from_raw_mode(if executable { 0o777 } else { 0o666 });
        let (at, name) = self.locate(path)?;
        Ok(fs::openat(at, name, FILE | OFlags::WRONLY | OFlags::CREATE, mode)?.into())
    }

    pub fn read_link(&mut self, path: &Path) -> io::Result<PathBuf> {
        let (at, name) = self.locate(path)?;
        Ok(OsString::from_vec(fs::readlinkat(at, name, Vec::new())?.into_bytes()).into())
    }

    pub fn make_link(&mut self, path: &Path, target: &Path) -> io::Result<()> {
        let (at, name) = self.locate(path)?;
        Ok(fs::symlinkat(target, at, name)?)
    }

    /// Makes a subfolder, and says whether it is new.
    pub fn make_folder(&mut self, path: &Path) -> io::Result<bool> {
        let (at, name) = self.locate(path)?;
        match fs::mkdirat(at, name, Mode::from_raw_mode(0o777)) {
            Err(Errno::EXIST) => Ok(false),
            made => Ok(made.map(|()| true)?),
        }
    }

    /// Removes a file or link, if there is one.
    pub fn remove(&mut self, path: &Path) -> io::Result<()> {
        let (at, name) = self.locate(path)?;
        match fs::unlinkat(at, name, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            removed => Ok(removed?),
        }
    }

    /// How many bytes must be freed before `bytes` more fit. Zero if the file system does not say.
    pub fn shortfall(&self, bytes: u64) -> u64 {
        let known = DiskSpace::of(&self.root).ok().filter(|disk| disk.total > 0);
        known.map_or(0, |disk| bytes.saturating_sub(disk.free))
    }

    /// Fails unless `bytes` more fit on the disk.
    pub fn require_space(&self, bytes: u64) -> Result<()> {
        match self.shortfall(bytes) {
            0 => Ok(()),
            _ if DiskSpace::of(&self.root).is_ok_and(|disk| disk.is_out_of_inodes) => Err(Error::new(
                ErrorKind::DiskFull,
                format!("the disk of {:?} has no free inodes. Delete some files and try again", self.path),
            )),
            short => Err(Error::new(
                ErrorKind::DiskFull,
                format!("the disk of {:?} is too full. Free {} and try again", self.path, Bytes(short)),
            )),
        }
    }
}

impl AsFd for Folder {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.root.as_fd()
    }
}

/// Takes an exclusive lock, and says false if someone else has it. A file system without locks grants it.
pub(crate) fn try_lock(file: impl AsFd) -> bool {
    fs::flock(file, fs::FlockOperation::NonBlockingLockExclusive) != Err(Errno::WOULDBLOCK)
}

/// Removes a folder with its content, also if that is read-only. A missing folder is no error.
pub(crate) fn remove_all(path: &Path) -> Result<()> {
    let mut removed = std::fs::remove_dir_all(path);
    if removed.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied) {
        let mut folders = vec![path.to_owned()];
        while let Some(folder) = folders.pop() {
            make_writable(&folder);
            let entries = std::fs::read_dir(&folder).into_iter().flatten().flatten();
            folders.extend(entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir())).map(|e| e.path()));
        }
        removed = std::fs::remove_dir_all(path);
    }
    match removed {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io("remove", path, error)),
        _ => Ok(()),
    }
}

/// A read-only folder can be neither emptied nor moved. A failure here shows in that next step.
pub(crate) fn make_writable(folder: &Path) {
    let _ = fs::chmod(folder, Mode::from_raw_mode(0o755));
}

/// Makes a file's content, or a folder's list of names, durable.
pub(crate) fn sync_path(path: &Path) -> Result<()> {
    File::open(path).and_then(|file| file.sync_all()).map_err(|e| Error::io("sync", path, e))
}
