//! Lists and hashes files on disk, to describe them as a content-addressed tree: a folder to upload, a whole folder, a
//! job's outputs, or a list of files.

mod git;
mod outputs;
mod parts;
mod portable;
mod report;
mod rules;
mod upload;
mod walk;
mod whole;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use starling_base::TreeId;

pub use self::git::{git_excluded, git_head};
pub use self::outputs::{
    ListedOutput, OutputListing, Outputs, Permit, has_new_files, scan_files, scan_outputs,
    scan_outputs_except, scan_permitted_outputs,
};
pub use self::parts::scan_parts;
use self::report::SkipReport;
pub use self::report::{SkipReason, Skipped};
pub use self::rules::is_environment;
pub use self::upload::{UploadOptions, holds_tree, scan_upload};
pub use self::whole::scan_folder;
pub(crate) use self::whole::{is_left_out, scan_folder_with};
use crate::chunker::{Chunker, Hash};
use crate::error::{Error, ErrorKind, Result};
use crate::folder::Folder;
use crate::manifest::{Kind, Manifest, write_entry};
use crate::progress::Progress;
use crate::reader::{Files, Reader};
use crate::stamp::VerifiedAt;

/// A file that changes while it is hashed is read this many times before it is given up.
const HASH_TRIES: u32 = 3;

/// A tree whose content is still in the files that were scanned.
///
/// Those files are read again when they are sent. One that was overwritten, truncated or
/// removed by then fails the upload. One that only grew, like a log, is sent as it was scanned.
#[derive(Debug, Clone)]
pub struct Scan {
    manifest: Arc<Manifest>,
    origin: ScanOrigin,
    report: Arc<SkipReport>,
}

#[derive(Debug, Clone)]
enum ScanOrigin {
    Folder(PathBuf),
    /// Everything below a folder, as it was at that time.
    Whole(PathBuf, VerifiedAt),
    Listed(Arc<BTreeMap<PathBuf, PathBuf>>),
}

/// An entry with the lengths and hashes of its chunks.
type HashedEntry = (Kind, Vec<(u32, Hash)>);

impl Scan {
    /// The tree's name.
    pub fn id(&self) -> TreeId {
        self.manifest.id()
    }

    /// What the tree holds.
    pub fn manifest(&self) -> &Arc<Manifest> {
        &self.manifest
    }

    /// Up to 1,000 paths that were left out. Those that the user wanted come before those that a rule excludes. A
    /// skipped folder is one item.
    pub fn skipped(&self) -> &[Skipped] {
        self.report.items()
    }

    /// How many paths were left out, including those that [`Self::skipped`] does not list.
    pub fn skipped_count(&self) -> u64 {
        self.report.count()
    }

    /// Blocks.
    pub(crate) fn reader(&self) -> Result<Reader> {
        let files = match &self.origin {
            ScanOrigin::Listed(files) => Files::Listed(files.clone()),
            ScanOrigin::Folder(path) | ScanOrigin::Whole(path, _) => {
                Files::Folder(Folder::open(path).map_err(|e| Error::io("open", path, e))?)
            }
        };
        let changed =
            if matches!(self.origin, ScanOrigin::Whole(..)) { whole::changed } else { Error::changed };
        Ok(Reader::new(self.manifest.clone(), files, Box::new(changed)))
    }

    /// The real path of the folder that [`scan_folder`] scanned.
    pub fn folder(&self) -> Option<&Path> {
        Some(self.whole_folder().ok()?.0)
    }

    /// The folder that [`scan_folder`] scanned, and when.
    pub(crate) fn whole_folder(&self) -> Result<(&Path, VerifiedAt)> {
        match &self.origin {
            ScanOrigin::Whole(path, stamp) => Ok((path, *stamp)),
            _ => Err(Error::invalid("only a scan of a whole folder can be stored without a copy")),
        }
    }

    /// The folder below which all of its files lie, and when they were known to be right.
    pub(crate) fn source(&self) -> Result<(&Path, VerifiedAt)> {
        match &self.origin {
            ScanOrigin::Folder(path) => Ok((path, VerifiedAt::Changed(0))),
            _ => self.whole_folder(),
        }
    }

    fn new(entries: BTreeMap<PathBuf, HashedEntry>, origin: ScanOrigin, report: SkipReport) -> Result<Self> {
        let mut records = Vec::new();
        for (path, (kind, chunks)) in entries {
            write_entry(&mut records, &path, &kind, &chunks);
        }
        Self::of_records(records, origin, report)
    }

    fn of_records(records: Vec<u8>, origin: ScanOrigin, report: SkipReport) -> Result<Self> {
        Ok(Self {
            manifest: Arc::new(Manifest::from_records(records.into())?),
            origin,
            report: Arc::new(report),
        })
    }
}

/// Opens the folder to scan under its real path.
fn open_root(path: &Path) -> Result<Folder> {
    path.canonicalize().and_then(|real| Folder::open(&real)).map_err(|error| match error.kind() {
        io::ErrorKind::NotADirectory if path.is_file() => {
            Error::new(ErrorKind::NotFound, format!("{path:?} is a file. Name the folder that holds it"))
        }
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => {
            Error::new(ErrorKind::NotFound, format!("there is no folder {path:?}. Check the path"))
        }
        _ => Error::io("open", path, error),
    })
}

/// Hashes files and reports the progress.
struct Hasher<'a> {
    chunker: Chunker,
    progress: Progress,
    report: &'a dyn Fn(Progress),
}

impl<'a> Hasher<'a> {
    fn new(total: u64, report: &'a dyn Fn(Progress)) -> Self {
        Self { chunker: Chunker::new(), progress: Progress { done: 0, total }, report }
    }

    /// Hashes an entry that a walk found. `None` means that it keeps changing.
    fn entry(&mut self, folder: &mut Folder, path: &Path, kind: Kind) -> io::Result<Option<HashedEntry>> {
        match kind {
            Kind::File { .. } => self.file(folder.read(path)?),
            other => Ok(Some((other, Vec::new()))),
        }
    }

    fn file(&mut self, file: File) -> io::Result<Option<HashedEntry>> {
        let version = |meta: &std::fs::Metadata| (meta.len(), meta.mtime(), meta.mtime_nsec());
        let done = self.progress.done;
        for _ in 0..HASH_TRIES {
            let before = file.metadata()?;
            if !before.is_file() {
                break;
            }
            let mut chunks = Vec::new();
            let read = self.chunker.cut_file(&file, before.len(), |len, hash| {
                chunks.push((len, hash));
                self.progress.done = self.progress.total.min(self.progress.done + u64::from(len));
                (self.report)(self.progress);
            });
            match read {
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
                Ok(()) if version(&file.metadata()?) == version(&before) => {
                    let kind = Kind::File { size: before.len(), executable: before.mode() & 0o100 != 0 };
                    return Ok(Some((kind, chunks)));
                }
                _ => {}
            }
            self.progress.done = done;
        }
        Ok(None)
    }
}
