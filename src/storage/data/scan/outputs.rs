//! Scans what a job has written. A bad path is reported and never costs the other outputs.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use super::report::SkipReport;
use super::rules::is_state_folder;
use super::walk::{Filter, Walk};
use super::{HashedEntry, Hasher, Scan, ScanOrigin, SkipReason, open_root};
use crate::error::{Error, ErrorKind, Result};
use crate::folder::Folder;
use crate::holes::{HOLE_BYTES, holes_of, is_hole};
use crate::limits::{Limits, Size};
use crate::manifest::{Kind, Manifest, check_path};
use crate::progress::Progress;
use crate::reader::open_listed;
use crate::stamp::{changed_at, modified_at};

/// Holds the private files of a job with mounts. It is `PRIVATE_FOLDER` of the model's `mounts`.
const MOUNTS_FOLDER: &str = ".starling-mounts";

/// The most entries that [`has_new_files`] looks at.
const LOOKED_AT_MAX: usize = 1_000;

/// Selects the files of a working folder that are outputs.
#[derive(Debug, Clone, Copy)]
pub enum Outputs<'a> {
    /// The listed files and folders, relative to the working folder.
    Paths(&'a [PathBuf]),
    /// The files that are new or differ from this tree, except `.git`, Python caches and virtual
    /// environments.
    ChangedSince(&'a Manifest),
    /// Like `ChangedSince`, with a lower limit on the files outside these folders.
    ChangedSinceWithin(&'a Manifest, Limits, &'a [PathBuf]),
    /// Like `ChangedSince`, in a folder that began empty.
    New,
}

/// Lists and hashes a job's outputs. Blocks.
///
/// Ignore files do not apply, because they usually list the outputs. What does not fit in the limits
/// is left out, the deepest paths first. [`Scan::skipped`] says what is missing and why.
pub fn scan_outputs(
    workdir: &Path,
    outputs: Outputs<'_>,
    limits: Limits,
    progress: impl Fn(Progress),
) -> Result<Scan> {
    scan_permitted_outputs(workdir, outputs, limits, None, progress)
}

/// Says whether the file with this real path may be read.
pub type Permit<'a> = &'a (dyn Fn(&Path, &Metadata) -> bool + Send + Sync);

/// Like [`scan_outputs`], for a reader with more rights than the job had. What `permit` refuses counts as unreadable.
pub fn scan_permitted_outputs(
    workdir: &Path,
    outputs: Outputs<'_>,
    limits: Limits,
    permit: Option<Permit<'_>>,
    progress: impl Fn(Progress),
) -> Result<Scan> {
    scan_outputs_except(workdir, outputs, &[], limits, permit, progress)
}

/// Like [`scan_permitted_outputs`], without the files and folders in `except`.
pub fn scan_outputs_except(
    workdir: &Path,
    outputs: Outputs<'_>,
    except: &[PathBuf],
    limits: Limits,
    permit: Option<Permit<'_>>,
    progress: impl Fn(Progress),
) -> Result<Scan> {
    let root = open_root(workdir)?;
    // Only the root is checked: a job's own folder normally lies inside a state folder.
    if is_state_folder(root.path()) {
        let message =
            format!("{workdir:?} is a peer's state folder, which is never copied. Use another folder");
        return Err(Error::new(ErrorKind::Refused, message));
    }
    let (mut walk, base) = match outputs {
        Outputs::Paths(paths) => {
            let mut walk = Walk::new(root, limits);
            paths.iter().try_for_each(|path| add_named(&mut walk, path))?;
            (walk, None)
        }
        Outputs::ChangedSince(base) | Outputs::ChangedSinceWithin(base, ..) => {
            let files = limits.files.saturating_add(base.entries().len() as u64);
            let mut walk = Walk::new(root, Limits { files, ..limits });
            walk.descend(Path::new(""), &mut OutputFilter { named: false })?;
            walk.found.retain(|(_, kind)| *kind != Kind::Folder);
            (walk, Some(base))
        }
        Outputs::New => {
            let mut walk = Walk::new(root, limits);
            walk.descend(Path::new(""), &mut OutputFilter { named: false })?;
            walk.found.retain(|(_, kind)| *kind != Kind::Folder);
            (walk, None)
        }
    };
    walk.found.retain(|(path, _)| !lies_in(except, path));
    walk.found.sort_by_cached_key(|(path, kind)| (path.iter().count(), kind.size().bytes, path.clone()));
    walk.found.dedup_by(|a, b| a.0 == b.0);
    let total = walk.found.iter().fold(Size::default(), |sum, (_, kind)| sum.plus(kind.size())).bytes;
    let mut hasher = Hasher::new(total, &progress);
    let mut kept =
        AcceptedOutputs { entries: BTreeMap::new(), size: Size::default(), limits, report: walk.report };
    let (lower, exempt) = match outputs {
        Outputs::ChangedSinceWithin(_, lower, exempt) => (lower, exempt),
        _ => (Limits::NONE, &[][..]),
    };
    let mut outside = Size::default();
    for (path, kind) in walk.found {
        let old = base.and_then(|base| Some((base, base.entry(&path).filter(|old| old.kind == kind)?)));
        let mut size = kind.size();
        if size.bytes >= HOLE_BYTES.into()
            && let Ok(Some(stat)) = walk.root.stat(&path)
        {
            size = size.with_holes(holes_of(&stat));
        }
        let grown = if lies_in(exempt, &path) { outside } else { outside.plus(size) };
        let fits = lower.check(grown).is_ok();
        if old.is_none() && (!fits || kept.size_with(&path, size).is_none()) {
            kept.report.add(&path, SkipReason::OverLimit);
            continue;
        }
        let hashed = match permit {
            Some(permit) => hash_permitted(&mut hasher, &mut walk.root, &path, kind, permit),
            None => hasher.entry(&mut walk.root, &path, kind),
        };
        let unchanged = matches!((&hashed, old), (Ok(Some((_, chunks))), Some((base, old)))
            if base.content(&old).eq(chunks.iter().copied()));
        if !unchanged && fits {
            outside = grown;
            kept.add(path, hashed);
        } else if !unchanged {
            kept.report.add(&path, SkipReason::OverLimit);
        }
    }
    progress(Progress { done: total, total });
    Scan::new(kept.entries, ScanOrigin::Folder(walk.root.path().to_owned()), kept.report)
}

fn lies_in(folders: &[PathBuf], path: &Path) -> bool {
    folders.iter().any(|folder| path.starts_with(folder))
}

/// Whether [`Outputs::New`] would find a regular file outside `except`. It stops at the first one, and says yes if the
/// folder is too large or unreadable to tell quickly. Blocks.
pub fn has_new_files(workdir: &Path, except: &[PathBuf]) -> bool {
    let filter = OutputFilter { named: false };
    let mut folders = vec![PathBuf::new()];
    let mut seen = 0;
    while let Some(folder) = folders.pop() {
        let absolute = workdir.join(&folder);
        starling_os::nfs::refresh(&absolute);
        let entries = match std::fs::read_dir(&absolute) {
            Ok(entries) => entries,
            Err(error) if reason(&error) == SkipReason::Missing => continue,
            Err(_) => return true,
        };
        for entry in entries.flatten() {
            let Ok(kind) = entry.file_type() else { continue };
            let name = entry.file_name();
            let path = folder.join(&name);
            seen += 1;
            if seen > LOOKED_AT_MAX {
                return true;
            }
            if lies_in(except, &path) || filter.skip(&absolute, &name, kind.is_dir()).is_some() {
                continue;
            }
            if kind.is_file() {
                return true;
            }
            if kind.is_dir() {
                folders.push(path);
            }
        }
    }
    false
}

/// An output that is a file or a link.
pub struct ListedOutput {
    /// Relative to the working folder.
    pub path: PathBuf,
    /// In bytes.
    pub size: u64,
    /// The modification time, in nanoseconds.
    pub modified: i128,
    /// The status change time, in nanoseconds.
    pub changed: i128,
}

/// A working folder whose outputs have been listed without reading them.
pub struct OutputListing {
    root: Folder,
    is_partial: bool,
}

impl OutputListing {
    /// Lists the outputs outside `except`, the shallowest first. Without `paths`, every file counts. Blocks.
    pub fn of(workdir: &Path, paths: &[PathBuf], except: &[PathBuf]) -> Result<(Self, Vec<ListedOutput>)> {
        let mut walk = Walk::new(open_root(workdir)?, Limits::default());
        if paths.is_empty() {
            walk.descend(Path::new(""), &mut OutputFilter { named: false })?;
        }
        paths.iter().filter(|path| !lies_in(except, path)).try_for_each(|path| add_named(&mut walk, path))?;
        walk.found.retain(|(path, kind)| *kind != Kind::Folder && !lies_in(except, path));
        walk.found.sort_by_cached_key(|(path, _)| (path.iter().count(), path.clone()));
        walk.found.dedup_by(|a, b| a.0 == b.0);
        let describe = |(path, kind): (PathBuf, Kind)| {
            let stat = walk.root.stat(&path).ok()??;
            Some(ListedOutput {
                path,
                size: kind.size().bytes,
                modified: modified_at(&stat),
                changed: changed_at(&stat),
            })
        };
        let files = walk.found.into_iter().filter_map(describe).collect();
        let is_unreadable = |skipped: &super::Skipped| skipped.reason == SkipReason::Unreadable;
        let is_partial = walk.truncated || walk.report.items().iter().any(is_unreadable);
        Ok((Self { root: walk.root, is_partial }, files))
    }

    /// Whether the folder may have more outputs, because some of it is unreadable or it has too many files.
    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Opens a listed output, without following links.
    pub fn open(&mut self, path: &Path) -> io::Result<std::fs::File> {
        self.root.read(path)
    }
}

fn hash_permitted(
    hasher: &mut Hasher<'_>,
    root: &mut Folder,
    path: &Path,
    kind: Kind,
    permit: Permit<'_>,
) -> io::Result<Option<HashedEntry>> {
    let require = |permitted: bool| permitted.then_some(()).ok_or(io::ErrorKind::PermissionDenied);
    if !matches!(kind, Kind::File { .. }) {
        let real = root.path().join(path);
        require(permit(&real, &real.symlink_metadata()?))?;
        return Ok(Some((kind, Vec::new())));
    }
    // The open file is judged, because a path can be redirected between a check and its use.
    let file = root.read(path)?;
    require(permit(&std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?, &file.metadata()?))?;
    hasher.file(file)
}

/// Makes a tree from pairs of a name in the tree and a file on disk. Blocks.
///
/// Files that are missing, are links, or do not fit are listed in [`Scan::skipped`].
pub fn scan_files(files: &[(PathBuf, PathBuf)], limits: Limits) -> Result<Scan> {
    let mut hasher = Hasher::new(0, &|_| {});
    let mut kept = AcceptedOutputs {
        entries: BTreeMap::new(),
        size: Size::default(),
        limits,
        report: SkipReport::default(),
    };
    for (name, path) in files {
        check_path(name)?;
        if kept.entries.contains_key(name) {
            return Err(Error::invalid(format!("{name:?} is named twice")));
        }
        let size = path.symlink_metadata().map_or(0, |meta| meta.len());
        if kept.size_with(name, Kind::File { size, executable: false }.size()).is_none() {
            kept.report.add(name, SkipReason::OverLimit);
        } else {
            kept.add(name.clone(), open_listed(path).and_then(|file| hasher.file(file)));
        }
    }
    Scan::new(kept.entries, ScanOrigin::Listed(Arc::new(files.iter().cloned().collect())), kept.report)
}

/// The entries that fit so far.
struct AcceptedOutputs {
    entries: BTreeMap<PathBuf, HashedEntry>,
    size: Size,
    limits: Limits,
    report: SkipReport,
}

impl AcceptedOutputs {
    fn new_parents<'a>(&self, path: &'a Path) -> Vec<&'a Path> {
        let is_new = |above: &&Path| !above.as_os_str().is_empty() && !self.entries.contains_key(*above);
        path.ancestors().skip(1).take_while(is_new).collect()
    }

    /// The size with one more entry and its folders, if that is within the limits.
    fn size_with(&self, path: &Path, entry: Size) -> Option<Size> {
        let parents = Size { folders: self.new_parents(path).len() as u64, ..Size::default() };
        Some(self.size.plus(parents).plus(entry)).filter(|size| self.limits.check(*size).is_ok())
    }

    fn add(&mut self, path: PathBuf, hashed: io::Result<Option<HashedEntry>>) {
        let hashed = match hashed {
            Ok(Some(hashed)) => hashed,
            Ok(None) => return self.report.add(&path, SkipReason::Changing),
            Err(error) => return self.report.add(&path, reason(&error)),
        };
        let holes = hashed.1.iter().filter(|(len, hash)| is_hole(*len, hash)).map(|(len, _)| u64::from(*len));
        let Some(size) = self.size_with(&path, hashed.0.size().with_holes(holes.sum())) else {
            return self.report.add(&path, SkipReason::OverLimit);
        };
        self.size = size;
        for parent in self.new_parents(&path) {
            self.entries.insert(parent.to_owned(), (Kind::Folder, Vec::new()));
        }
        self.entries.insert(path, hashed);
    }
}

fn reason(error: &io::Error) -> SkipReason {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => SkipReason::Missing,
        _ => SkipReason::Unreadable,
    }
}

/// Adds a path that the user named. If it goes through a link that stays inside the folder, as in
/// `latest/model.pt`, both the link and the real file are kept.
fn add_named(walk: &mut Walk, named: &Path) -> Result<()> {
    let mut filter = OutputFilter { named: true };
    let real = match resolve(walk.root.path(), named) {
        Ok(real) => real,
        Err(reason) => {
            walk.report.add(named, reason);
            return Ok(());
        }
    };
    let plain: PathBuf = named.components().filter(|part| *part != Component::CurDir).collect();
    let is_link = |path: &&Path| !path.as_os_str().is_empty() && walk.root.path().join(path).is_symlink();
    let link = plain.ancestors().filter(is_link).last().map(Path::to_owned);
    for path in link.into_iter().chain([real]) {
        let is_folder = path.as_os_str().is_empty()
            || match walk.root.stat(&path) {
                Ok(Some(stat)) => walk.add(&path, &stat, &filter)?,
                other => {
                    walk.report.add(named, other.err().as_ref().map_or(SkipReason::Missing, reason));
                    false
                }
            };
        if is_folder {
            walk.descend(&path, &mut filter)?;
        }
    }
    Ok(())
}

/// The path below `root` that a named path really has.
fn resolve(root: &Path, named: &Path) -> std::result::Result<PathBuf, SkipReason> {
    if !named.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        return Err(SkipReason::Outside);
    }
    starling_os::nfs::refresh_below(root, named);
    let real = super::portable::as_the_job_saw(root, named).canonicalize().map_err(|error| reason(&error))?;
    let inside = real.strip_prefix(root).map_err(|_| SkipReason::Outside)?;
    if inside.ancestors().any(|above| is_state_folder(&root.join(above))) {
        return Err(SkipReason::StateFolder);
    }
    Ok(inside.to_owned())
}

struct OutputFilter {
    /// The user named the folder, and gets all of it.
    named: bool,
}

impl Filter for OutputFilter {
    fn skip(&self, folder: &Path, name: &OsStr, is_folder: bool) -> Option<SkipReason> {
        if name == MOUNTS_FOLDER {
            Some(SkipReason::Generated)
        } else if self.named {
            None
        } else if name == ".git" {
            Some(SkipReason::Git)
        } else {
            let generated =
                is_folder && (name == "__pycache__" || folder.join(name).join("pyvenv.cfg").exists());
            generated.then_some(SkipReason::Generated)
        }
    }
}
