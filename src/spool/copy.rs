//! Makes a snapshot of a folder: a copy that reuses unchanged files, or the folder itself.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use starling_host::nfs;
use starling_host::shared_folder::Pinned;

use crate::dir::{self, Dir};
use crate::source::Source;
use crate::survey::{Item, Survey, version};
use crate::times;

/// Where a snapshot is built.
pub(crate) const PARTIAL: &str = "partial";
pub(crate) const CACHE: &str = "cache";
/// With more files, one sync of the whole file system is faster than one of each file.
const SYNCED_SINGLY_MAX: u64 = 1_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Method {
    Copy,
    /// A file that does not fit gets a hard link. Nobody may write to the folder any more.
    CopyOrLink,
}

/// Copies what a survey lists to [`PARTIAL`] in the spool, and syncs the copy. It fails if a file has changed since the
/// survey, except that a log may have grown. The caller holds the spool's lock.
pub(crate) fn copy(from: &Source, survey: &Survey, spool: &Dir, method: Method) -> io::Result<()> {
    let versions: HashSet<OsString> = survey.0.values().map(|item| version(&item.meta).into()).collect();
    dir::remove(&spool.at(PARTIAL))?;
    let cache = spool.sub(CACHE).or_else(|_| spool.make(CACHE))?;
    for outdated in cache.names()?.iter().filter(|name| !versions.contains(*name)) {
        dir::remove(&cache.at(outdated))?;
    }
    let copied = fill(from, survey, spool, &cache, method).and_then(|snapshot| {
        times::record(survey, &snapshot)?;
        sync(&snapshot, survey)
    });
    if let Err(error) = &copied {
        // A full disk gets its space back. What cannot be removed now is removed by the next snapshot.
        let _ = dir::remove(&spool.at(PARTIAL));
        if error.kind() != io::ErrorKind::ResourceBusy {
            let _ = dir::remove(&spool.at(CACHE));
        }
    }
    copied
}

fn fill(source: &Source, survey: &Survey, spool: &Dir, cache: &Dir, method: Method) -> io::Result<Dir> {
    let snapshot = spool.make(PARTIAL)?;
    let begun = snapshot.0.metadata()?;
    let mut levels = vec![(source.dir.sub(".")?, snapshot)];
    let mut add = |path: &Path, item: &Item| {
        levels.truncate(path.iter().count());
        let Some(((from, to), name)) = levels.last().zip(path.file_name()) else { return Ok(()) };
        let cached = cache.at(version(&item.meta));
        if item.meta.is_dir() {
            let next = (from.sub(name)?, to.make(name)?);
            levels.push(next);
        } else if item.meta.is_symlink() {
            let target = fs::read_link(from.at(name))?;
            if version(&from.at(name).symlink_metadata()?) != version(&item.meta) {
                return Err(dir::changed());
            }
            symlink(source.link_target(path, target), to.at(name))?;
        } else if fs::hard_link(&cached, to.at(name)).is_err() {
            match copy_file(from, name, item, to) {
                // Without hard links, every snapshot is a full copy.
                Ok(()) if is_settled(&item.meta, &begun) => drop(fs::hard_link(to.at(name), cached)),
                Err(error) if method == Method::CopyOrLink && is_full(&error) => {
                    dir::remove(&to.at(name))?;
                    fs::hard_link(from.at(name), to.at(name)).map_err(|_| error)?;
                }
                copied => copied?,
            }
        }
        Ok(())
    };
    for (path, item) in &survey.0 {
        add(path, item).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::StaleNetworkFileHandle | io::ErrorKind::ResourceBusy => {
                io::Error::new(io::ErrorKind::ResourceBusy, format!("{path:?} changed while it was copied"))
            }
            kind => io::Error::new(kind, format!("{path:?}: {error}")),
        })?;
    }
    Ok(levels.swap_remove(0).1)
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether a later write would certainly give the file another version. Time stamps advance in ticks, and on some
/// file systems in whole seconds.
fn is_settled(file: &Metadata, now: &Metadata) -> bool {
    let millis = |meta: &Metadata| meta.ctime().saturating_mul(1_000) + meta.ctime_nsec() / 1_000_000;
    millis(now) - millis(file) > if file.ctime_nsec() == 0 { 2_000 } else { 20 }
}

fn copy_file(from: &Dir, name: &OsStr, item: &Item, to: &Dir) -> io::Result<()> {
    let source = from.read(name)?;
    let is_same = |file: &File| {
        let has_grown = |now: &Metadata| now.ino() == item.meta.ino() && now.len() >= item.meta.len();
        file.metadata().map(|now| version(&now) == version(&item.meta) || item.is_log() && has_grown(&now))
    };
    if !is_same(&source)? {
        return Err(dir::changed());
    }
    let target = to.create(name, if item.meta.mode() & 0o100 == 0 { 0o644 } else { 0o755 })?;
    if rustix::fs::ioctl_ficlone(&target, &source).is_err() {
        // The peer's records may be on this disk, so a copy that cannot fit must not fill it.
        let disk = rustix::fs::fstatvfs(&target)?;
        if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < item.meta.len() {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        starling_data::copy_flushing(&source, &target, item.meta.len(), |_| {})?;
    } else {
        target.set_len(item.meta.len())?;
    }
    nfs::flush(&target)?;
    nfs::refresh(&from.at(name));
    if is_same(&source)? { Ok(()) } else { Err(dir::changed()) }
}

/// Prepares a folder to be a snapshot itself. Unlike [`copy`], it must not run beside a less privileged job.
pub(crate) fn prepare_in_place(source: &Source, survey: &Survey) -> io::Result<()> {
    let folder = &source.dir;
    grant(folder, 0o044)?;
    times::record(survey, folder)?;
    folder.walk(&mut |entry| {
        if entry.meta.is_symlink() && fs::read_link(entry.location())?.is_absolute() {
            let target = source.link_target(entry.path, fs::read_link(entry.location())?);
            fs::remove_file(entry.location())?;
            symlink(target, entry.location())?;
        }
        Ok(())
    })?;
    sync(folder, survey)
}

/// Opens all folders to every user, and adds these permission bits to all files.
pub(crate) fn grant(folder: &Dir, bits: u32) -> io::Result<()> {
    // What belongs to another user cannot be changed. If it is unreadable too, storing it reports that.
    let _ = folder.0.set_permissions(Permissions::from_mode(0o777));
    folder.walk(&mut |entry| {
        let run = if entry.meta.mode() & 0o100 == 0 { 0 } else { 0o111 };
        let mode = if entry.meta.is_dir() { 0o777 } else { entry.meta.mode() & 0o777 | bits | run };
        // It may have been replaced by a link since the walk looked at it.
        if mode != entry.meta.mode() & 0o777
            && let Ok(pinned) = Pinned::open(&entry.location())
            && pinned.metadata().is_ok_and(|meta| !meta.is_symlink())
        {
            let _ = fs::set_permissions(pinned.path(), Permissions::from_mode(mode));
        }
        Ok(())
    })
}

/// After a power failure, an unsynced snapshot would have its name but not its bytes.
fn sync(snapshot: &Dir, survey: &Survey) -> io::Result<()> {
    if survey.files() > SYNCED_SINGLY_MAX {
        return Ok(rustix::fs::syncfs(&snapshot.0)?);
    }
    snapshot.walk(&mut |entry| match entry.meta.is_symlink() {
        true => Ok(()),
        false => entry.parent.read(entry.name)?.sync_all(),
    })?;
    snapshot.0.sync_all()
}
