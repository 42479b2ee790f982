//! The manifest: a validated list of a tree's folders, symlinks, files and chunks.
//!
//! Format version 1 is a sequence of records. Numbers are big-endian, and a name is a `u16` length
//! followed by its bytes.
//!
//! | tag | record | fields |
//! |---|---|---|
//! | 0 | folder | path |
//! | 1, 2 | file, executable file | path |
//! | 3 | symlink | path, target |
//! | 4 | next chunk of the preceding file | `u32` length, BLAKE3 hash |
//!
//! Paths are sorted by component, and each follows the record of its parent folder. On disk the
//! records follow a header. On the wire they travel as [`pages`], whose root hash is the tree's id.

pub(crate) mod pages;

use std::ffi::OsStr;
use std::fmt;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use starling_base::TreeId;

use self::pages::{Pager, Pages};
use crate::chunker::{CHUNK_MAX, Hash, hash};
use crate::error::{Error, ErrorKind, Result};
use crate::limits::{MANIFEST_BYTES_MAX, Size};

const VERSION: u8 = 1;
const MAGIC: &[u8; 8] = b"STRLTREE";
/// The magic, the version, and the numbers of files and bytes, which a store reads when it opens.
pub(crate) const HEADER_BYTES: usize = 25;
pub(crate) const PATH_BYTES_MAX: usize = 4095;
const NAME_BYTES_MAX: usize = 255;

const FOLDER: u8 = 0;
const FILE: u8 = 1;
const EXECUTABLE: u8 = 2;
const SYMLINK: u8 = 3;
const CHUNK: u8 = 4;

/// The content of a tree. Every value of this type has passed validation.
pub struct Manifest {
    records: Bytes,
    entries: Vec<Entry>,
    chunks: Vec<Chunk>,
    pages: Pages,
    size: Size,
}

/// A folder, file or symlink in a tree.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Relative to the tree's root. It may hold any byte but NUL.
    pub path: PathBuf,
    /// What it is.
    pub kind: Kind,
    /// Positions in the manifest's list of chunks.
    pub(crate) chunks: Range<u32>,
}

/// What an [`Entry`] is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Kind {
    /// A folder, which may be empty.
    Folder,
    /// A regular file.
    File {
        /// In bytes.
        size: u64,
        /// Whether its owner may run it.
        executable: bool,
    },
    /// A symlink. It is never followed, so it may point anywhere.
    Symlink {
        /// The link's text.
        target: PathBuf,
    },
}

/// A piece of a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Chunk {
    pub hash: Hash,
    pub len: u32,
    /// The file's position in the list of entries.
    pub entry: u32,
    pub offset: u64,
}

impl Kind {
    pub(crate) fn size(&self) -> Size {
        match self {
            Self::Folder => Size { folders: 1, ..Size::default() },
            Self::File { size, .. } => Size { files: 1, bytes: *size, folders: 0 },
            Self::Symlink { .. } => Size { files: 1, ..Size::default() },
        }
    }

    pub(crate) fn is_executable(&self) -> bool {
        matches!(self, Self::File { executable: true, .. })
    }
}

impl Manifest {
    /// The tree's name.
    pub fn id(&self) -> TreeId {
        self.pages.root()
    }

    /// All entries, sorted, with each folder before its content.
    pub fn entries(&self) -> &[Entry] {
        &self.entries
    }

    /// The entry at a path.
    pub fn entry(&self, path: &Path) -> Option<&Entry> {
        self.entries.binary_search_by(|entry| entry.path.as_path().cmp(path)).ok().map(|at| &self.entries[at])
    }

    /// The number of files and symlinks.
    pub fn files(&self) -> u64 {
        self.size.files
    }

    /// The sum of the file sizes.
    pub fn bytes(&self) -> u64 {
        self.size.bytes
    }

    /// The form that is kept in a file.
    pub fn encode(&self) -> Vec<u8> {
        let (files, bytes) = (self.files().to_be_bytes(), self.bytes().to_be_bytes());
        [MAGIC, &[VERSION][..], &files, &bytes, &self.records].concat()
    }

    /// Reads and validates what [`Self::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let stated = read_header(bytes)?;
        let manifest = Self::from_records(Bytes::copy_from_slice(&bytes[HEADER_BYTES..]))?;
        if stated != (manifest.files(), manifest.bytes()) {
            return Err(malformed("its header does not match its entries"));
        }
        Ok(manifest)
    }

    pub(crate) fn size(&self) -> Size {
        self.size
    }

    pub(crate) fn pages(&self) -> &Pages {
        &self.pages
    }

    pub(crate) fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    pub(crate) fn chunk(&self, index: u32) -> &Chunk {
        &self.chunks[index as usize]
    }

    pub(crate) fn file_of(&self, chunk: &Chunk) -> &Entry {
        &self.entries[chunk.entry as usize]
    }

    /// The lengths and hashes of a file's chunks.
    pub(crate) fn content(&self, entry: &Entry) -> impl Iterator<Item = (u32, Hash)> {
        entry.chunks.clone().map(|index| self.chunk(index)).map(|chunk| (chunk.len, chunk.hash))
    }

    pub(crate) fn bytes_of(&self, chunks: &[u32]) -> u64 {
        chunks.iter().map(|index| u64::from(self.chunk(*index).len)).sum()
    }

    /// The only constructor, so local scans and remote senders pass the same checks.
    pub(crate) fn from_records(records: Bytes) -> Result<Self> {
        if records.len() as u64 > MANIFEST_BYTES_MAX {
            return Err(Error::new(ErrorKind::TooLarge, "the tree has too many entries for one manifest"));
        }
        let (mut entries, mut chunks) = (Vec::<Entry>::new(), Vec::new());
        let mut pager = Pager::new(records.clone());
        let mut rest = &records[..];
        while let Ok(tag) = rest.try_get_u8() {
            let position = records.len() - rest.len() - 1;
            if tag == CHUNK {
                let chunk = read_chunk(&mut rest, &mut entries)?;
                // Editing a small file must not move a page boundary, so its chunk never makes one.
                if chunk.offset > 0 {
                    pager.record(position, &chunk.hash);
                }
                chunks.push(chunk);
                continue;
            }
            let path = read_name(&mut rest)?;
            check_path(path)?;
            check_position(path, entries.last())?;
            pager.record(position, &hash(path.as_os_str().as_bytes()));
            let kind = match tag {
                FOLDER => Kind::Folder,
                FILE | EXECUTABLE => Kind::File { size: 0, executable: tag == EXECUTABLE },
                SYMLINK => Kind::Symlink { target: read_name(&mut rest)?.to_owned() },
                _ => return Err(malformed(format!("record type {tag} is unknown"))),
            };
            let next = chunks.len() as u32;
            entries.push(Entry { path: path.to_owned(), kind, chunks: next..next });
        }
        let size = entries.iter().fold(Size::default(), |sum, entry| sum.plus(entry.kind.size()));
        Ok(Self { pages: pager.finish(), records, entries, chunks, size })
    }
}

impl fmt::Debug for Manifest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Manifest({}, {:?})", self.id(), self.size)
    }
}

/// Appends an entry and its chunks to a list of records.
pub(crate) fn write_entry(records: &mut Vec<u8>, path: &Path, kind: &Kind, chunks: &[(u32, Hash)]) {
    let put_name = |records: &mut Vec<u8>, name: &Path| {
        // A longer name stays too long for the decoder, which refuses it.
        records.put_u16(u16::try_from(name.as_os_str().len()).unwrap_or(u16::MAX));
        records.put_slice(name.as_os_str().as_bytes());
    };
    records.put_u8(match kind {
        Kind::Folder => FOLDER,
        Kind::File { executable: false, .. } => FILE,
        Kind::File { executable: true, .. } => EXECUTABLE,
        Kind::Symlink { .. } => SYMLINK,
    });
    put_name(records, path);
    if let Kind::Symlink { target } = kind {
        put_name(records, target);
    }
    for (len, hash) in chunks {
        records.put_u8(CHUNK);
        records.put_u32(*len);
        records.put_slice(hash);
    }
}

/// The numbers of files and bytes that an encoded manifest states.
pub(crate) fn read_header(bytes: &[u8]) -> Result<(u64, u64)> {
    let header = bytes.get(..HEADER_BYTES).and_then(|header| header.strip_prefix(MAGIC));
    let mut header = header.ok_or_else(|| malformed("it has no header"))?;
    check_version(header.get_u8())?;
    Ok((header.get_u64(), header.get_u64()))
}

fn check_version(version: u8) -> Result<()> {
    if version == VERSION {
        return Ok(());
    }
    let reads = format!("this version of Starling reads format {VERSION}");
    Err(Error::invalid(format!("the manifest has format {version}, but {reads}. Upgrade Starling")))
}

fn malformed(why: impl fmt::Display) -> Error {
    Error::invalid(format!("the manifest is not valid: {why}"))
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Result<&'a [u8]> {
    rest.split_off(..len).ok_or_else(|| malformed("it ends inside a record"))
}

fn read_name<'a>(rest: &mut &'a [u8]) -> Result<&'a Path> {
    let len = usize::from(take(rest, 2)?.get_u16());
    let name = take(rest, len)?;
    if len == 0 || len > PATH_BYTES_MAX || name.contains(&0) {
        return Err(malformed(format!("a path is empty, has a NUL, or has over {PATH_BYTES_MAX} bytes")));
    }
    Ok(Path::new(OsStr::from_bytes(name)))
}

/// Reads a chunk record and adds it to the last entry.
fn read_chunk(rest: &mut &[u8], entries: &mut [Entry]) -> Result<Chunk> {
    let len = take(rest, 4)?.get_u32();
    let mut hash = Hash::default();
    hash.copy_from_slice(take(rest, 32)?);
    if len == 0 || len as usize > CHUNK_MAX {
        return Err(malformed(format!("a chunk has {len} bytes")));
    }
    let count = entries.len() as u32;
    let Some(Entry { kind: Kind::File { size, .. }, chunks, .. }) = entries.last_mut() else {
        return Err(malformed("a chunk belongs to no file"));
    };
    let chunk = Chunk { hash, len, entry: count - 1, offset: *size };
    *size += u64::from(len);
    chunks.end += 1;
    Ok(chunk)
}

/// Works on bytes, because `Path::components` hides `.` and repeated slashes.
pub(crate) fn check_path(path: &Path) -> Result<()> {
    let plain = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && name.len() <= NAME_BYTES_MAX;
    if path.as_os_str().as_bytes().split(|byte| *byte == b'/').all(plain) {
        return Ok(());
    }
    Err(malformed(format!("{path:?} is not a plain relative path inside the tree")))
}

/// In sorted order, an entry's parent is the previous entry or one of that entry's folders.
fn check_position(path: &Path, previous: Option<&Entry>) -> Result<()> {
    if previous.is_some_and(|previous| previous.path.as_path() >= path) {
        return Err(malformed(format!("{path:?} is listed twice or out of order")));
    }
    let parent = path.parent().unwrap_or(Path::new(""));
    let listed = previous.is_some_and(|previous| {
        previous.path.starts_with(parent) && (previous.kind == Kind::Folder || previous.path != parent)
    });
    if listed || parent.as_os_str().is_empty() {
        return Ok(());
    }
    Err(malformed(format!("{path:?} is not inside a folder of the tree")))
}
