//! Makes a snapshot of a folder: a copy that reuses unchanged files, or the folder itself.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use starling_base::Bytes;
use starling_data::Limits;
use starling_host::shared_folder::Pinned;

use crate::dir::{self, Dir, Entry};
use crate::times;

/// Where a snapshot is built.
pub(crate) const PARTIAL: &str = "partial";
const CACHE: &str = "cache";
/// With more files, one sync of the whole file system is faster than one of each file.
const SYNCED_SINGLY_MAX: u64 = 1_000;

/// The state of a folder, judged without reading its files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Survey {
    /// Changes whenever anything in the folder does.
    pub fingerprint: String,
    /// Files and links.
    pub files: u64,
    pub bytes: u64,
}

/// Names one state of one file.
fn version(meta: &Metadata) -> String {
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

/// Looks at everything in a folder, and passes the version of each file to `found`.
pub(crate) fn survey(folder: &Dir, limits: Limits, found: &mut dyn FnMut(String)) -> io::Result<Survey> {
    let (mut hasher, mut files, mut folders, mut bytes) = (blake3::Hasher::new(), 0u64, 0u64, 0u64);
    folder.walk(&mut |entry| {
        hasher.update(entry.path.as_os_str().as_bytes()).update(b"\0");
        if entry.meta.is_dir() {
            folders += 1;
        } else {
            let version = version(entry.meta);
            hasher.update(version.as_bytes());
            found(version);
            files += 1;
            bytes = bytes.saturating_add(if entry.meta.is_file() { entry.meta.len() } else { 0 });
        }
        hasher.update(b"\0");
        let limit = if bytes > limits.bytes {
            format!("{} (data.checkpoint_bytes)", Bytes(limits.bytes))
        } else if files > limits.files || folders > limits.files.max(1_000) {
            format!("{} files (data.checkpoint_files)", limits.files)
        } else {
            return Ok(());
        };
        Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("the folder is over the limit of {limit}")))
    })?;
    Ok(Survey { fingerprint: format!("{:.32}", hasher.finalize().to_hex().as_str()), files, bytes })
}

/// Copies a folder, which the job knows as `known_as`, to [`PARTIAL`] in the spool, and syncs the copy. It fails if
/// the folder changes meanwhile. The caller holds the spool's lock.
pub(crate) fn copy(from: &Dir, known_as: &Path, spool: &Dir, limits: Limits) -> io::Result<Survey> {
    let mut versions = HashSet::new();
    let before = survey(from, limits, &mut |version| versions.extend([OsString::from(version)]))?;
    dir::remove(&spool.at(PARTIAL))?;
    let cache = spool.sub(CACHE).or_else(|_| spool.make(CACHE))?;
    for outdated in cache.names()?.iter().filter(|name| !versions.contains(*name)) {
        dir::remove(&cache.at(outdated))?;
    }
    let copied = fill(from, known_as, spool, &cache, &versions).and_then(|snapshot| {
        times::record(from, &snapshot)?;
        if survey(from, limits, &mut |_| {})? != before {
            return Err(dir::changed());
        }
        sync(&snapshot, &before)
    });
    if let Err(error) = &copied {
        // A full disk gets its space back. What cannot be removed now is removed by the next snapshot.
        let _ = dir::remove(&spool.at(PARTIAL));
        if error.kind() != io::ErrorKind::ResourceBusy {
            let _ = dir::remove(&spool.at(CACHE));
        }
    }
    copied.map(|()| before)
}

fn fill(
    from: &Dir,
    known_as: &Path,
    spool: &Dir,
    cache: &Dir,
    versions: &HashSet<OsString>,
) -> io::Result<Dir> {
    let snapshot = spool.make(PARTIAL)?;
    let begun = snapshot.0.metadata()?;
    let mut targets = vec![snapshot];
    from.walk(&mut |entry| {
        targets.truncate(entry.path.iter().count());
        let Some(to) = targets.last() else { return Ok(()) };
        if entry.meta.is_dir() {
            let made = to.make(entry.name)?;
            targets.push(made);
            return Ok(());
        }
        let version = OsString::from(version(entry.meta));
        if !versions.contains(&version) {
            return Err(dir::changed());
        }
        if entry.meta.is_symlink() {
            return symlink(link_target(entry, known_as)?, to.at(entry.name));
        }
        if fs::hard_link(cache.at(&version), to.at(entry.name)).is_err() {
            copy_file(entry, to)?;
            if is_settled(entry.meta, &begun) {
                // Without hard links, every snapshot is a full copy.
                let _ = fs::hard_link(to.at(entry.name), cache.at(&version));
            }
        }
        Ok(())
    })?;
    Ok(targets.swap_remove(0))
}

/// Whether a later write would certainly give the file another version. Time stamps advance in ticks, and on some
/// file systems in whole seconds.
fn is_settled(file: &Metadata, now: &Metadata) -> bool {
    let millis = |meta: &Metadata| meta.ctime().saturating_mul(1_000) + meta.ctime_nsec() / 1_000_000;
    millis(now) - millis(file) > if file.ctime_nsec() == 0 { 2_000 } else { 20 }
}

fn copy_file(entry: &Entry<'_>, to: &Dir) -> io::Result<()> {
    let source = entry.parent.read(entry.name)?;
    let is_same = |file: &File| Ok::<_, io::Error>(version(&file.metadata()?) == version(entry.meta));
    if !is_same(&source)? {
        return Err(dir::changed());
    }
    let mut target = to.create(entry.name, if entry.meta.mode() & 0o100 == 0 { 0o644 } else { 0o755 })?;
    if rustix::fs::ioctl_ficlone(&target, &source).is_err() {
        // The peer's records may be on this disk, so a copy that cannot fit must not fill it.
        let disk = rustix::fs::fstatvfs(&target)?;
        if disk.f_blocks > 0 && disk.f_bavail.saturating_mul(disk.f_frsize) < entry.meta.len() {
            return Err(rustix::io::Errno::NOSPC.into());
        }
        io::copy(&mut (&source).take(entry.meta.len()), &mut target)?;
    }
    if is_same(&source)? { Ok(()) } else { Err(dir::changed()) }
}

/// The next attempt's folder has another path, so an absolute link into the folder becomes relative.
fn link_target(link: &Entry<'_>, folder: &Path) -> io::Result<PathBuf> {
    let target = fs::read_link(link.location())?;
    let Ok(inside) = target.strip_prefix(folder) else { return Ok(target) };
    let up: PathBuf = link.path.iter().skip(1).map(|_| "..").collect();
    Ok(Some(up.join(inside)).filter(|path| !path.as_os_str().is_empty()).unwrap_or_else(|| ".".into()))
}

/// Prepares a folder to be a snapshot itself. Unlike [`copy`], it must not run beside a less privileged job.
pub(crate) fn prepare_in_place(folder: &Dir, known_as: &Path, survey: &Survey) -> io::Result<()> {
    grant(folder, 0o044)?;
    times::record(folder, folder)?;
    folder.walk(&mut |entry| {
        if entry.meta.is_symlink() && fs::read_link(entry.location())?.starts_with(known_as) {
            let target = link_target(entry, known_as)?;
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
    if survey.files > SYNCED_SINGLY_MAX {
        return Ok(rustix::fs::syncfs(&snapshot.0)?);
    }
    snapshot.walk(&mut |entry| match entry.meta.is_symlink() {
        true => Ok(()),
        false => entry.parent.read(entry.name)?.sync_all(),
    })?;
    snapshot.0.sync_all()
}
