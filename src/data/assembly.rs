//! Builds a tree in a staging folder from chunks that arrive in any order.
//!
//! There is no journal. To resume, the files that an earlier try left are hashed again.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rustix::fs::{AtFlags, FileType};

use crate::chunker::Hash;
use crate::error::{Error, Result};
use crate::folder::{Folder, file_type, is_executable};
use crate::manifest::{Entry, Kind, Manifest};
use crate::reader::{Files, Reader, holds, sized, unpack};

/// Up to this many entries are synced one by one. For more, one `syncfs` is much cheaper, although
/// it also waits for other programs' writes.
const SYNC_SINGLY_MAX: usize = 128;
/// A large file is flushed at this interval, so that other programs' fsyncs never wait behind all of it.
const FLUSH_BYTES: u64 = 32 << 20;

/// A tree under construction.
pub(crate) struct Assembly {
    pub manifest: Arc<Manifest>,
    pub folder: Folder,
    /// For each chunk, whether it is in place.
    have: Vec<bool>,
    /// The chunks sorted by content, to find those that occur more than once.
    by_content: Vec<u32>,
    durable: bool,
}

impl Assembly {
    /// Makes everything that needs no chunks, and with `resume` checks what is already there.
    /// Files for which `skip` is true are left out. Without `durable`, nothing is synced.
    pub fn begin(
        manifest: Arc<Manifest>,
        folder: Folder,
        resume: bool,
        durable: bool,
        skip: impl Fn(usize) -> bool,
    ) -> Result<Self> {
        let mut by_content: Vec<u32> = (0..manifest.chunks().len() as u32).collect();
        by_content.sort_unstable_by_key(|index| (content(&manifest, *index), *index));
        let have = vec![false; by_content.len()];
        let mut assembly = Self { manifest: manifest.clone(), folder, have, by_content, durable };
        let mut buffer = Vec::new();
        for (index, entry) in manifest.entries().iter().enumerate() {
            let folder = &mut assembly.folder;
            let made = match &entry.kind {
                Kind::Folder => folder.make_folder(&entry.path).map(drop),
                _ if skip(index) => {
                    assembly.have[span(entry)].fill(true);
                    Ok(())
                }
                Kind::Symlink { target } => {
                    folder.remove(&entry.path).and_then(|()| folder.make_link(&entry.path, target))
                }
                Kind::File { size: 0, executable } => {
                    folder.remove(&entry.path).and_then(|()| folder.write(&entry.path, *executable).map(drop))
                }
                Kind::File { .. } if resume => assembly.resume(entry, &mut buffer),
                Kind::File { .. } => Ok(()),
            };
            made.map_err(|e| assembly.folder.error("create", &entry.path, e))?;
        }
        Ok(assembly)
    }

    /// Keeps the good chunks of a staged file, or removes a file that cannot be completed in place.
    fn resume(&mut self, entry: &Entry, buffer: &mut Vec<u8>) -> io::Result<()> {
        let Some(stat) = self.folder.stat(&entry.path)? else { return Ok(()) };
        if file_type(&stat) == FileType::RegularFile
            && stat.st_size as u64 <= entry.kind.size().bytes
            && is_executable(&stat) == entry.kind.is_executable()
        {
            let file = self.folder.read(&entry.path)?;
            for index in entry.chunks.clone() {
                self.have[index as usize] = holds(&file, self.manifest.chunk(index), buffer);
            }
            // Writing to a file with a second hard link would change another tree.
            if stat.st_nlink == 1 || !self.have[span(entry)].contains(&false) {
                return Ok(());
            }
        }
        self.have[span(entry)].fill(false);
        self.folder.remove(&entry.path)
    }

    /// The chunks to ask for. One that occurs several times is listed once.
    pub fn missing(&self) -> Vec<u32> {
        let mut missing: Vec<u32> =
            self.by_content.iter().copied().filter(|at| !self.have[*at as usize]).collect();
        missing.dedup_by_key(|index| content(&self.manifest, *index));
        missing.sort_unstable();
        missing
    }

    /// The bytes that are still to be written.
    pub fn unwritten(&self) -> u64 {
        let chunks = self.manifest.chunks().iter().zip(&self.have);
        chunks.filter(|(_, have)| !**have).map(|(chunk, _)| u64::from(chunk.len)).sum()
    }

    /// Verifies and writes a batch, and returns the size of its chunks.
    pub fn write(&mut self, batch: Bytes) -> Result<u64> {
        let (mut open, mut bytes) = (None, 0);
        for (index, chunk) in unpack(&self.manifest, batch)? {
            self.put(index, &chunk, &mut open)?;
            bytes += chunk.len() as u64;
        }
        Ok(bytes)
    }

    /// Writes a verified chunk to every place that lacks it. `open` keeps a file open between calls.
    fn put(&mut self, index: u32, bytes: &[u8], open: &mut Option<(u32, File)>) -> Result<()> {
        if self.have[index as usize] {
            return Ok(());
        }
        let (manifest, wanted) = (&*self.manifest, content(&self.manifest, index));
        let first = self.by_content.partition_point(|other| content(manifest, *other) < wanted);
        for &place in self.by_content[first..].iter().take_while(|other| content(manifest, **other) == wanted)
        {
            if self.have[place as usize] {
                continue;
            }
            let chunk = manifest.chunk(place);
            let entry = manifest.file_of(chunk);
            let mut write = || {
                let file = match open.take() {
                    Some((at, file)) if at == chunk.entry => file,
                    _ => self.folder.write(&entry.path, entry.kind.is_executable())?,
                };
                file.write_all_at(bytes, chunk.offset)?;
                if self.durable && chunk.offset % FLUSH_BYTES + u64::from(chunk.len) >= FLUSH_BYTES {
                    file.sync_data()?;
                }
                *open = Some((chunk.entry, file));
                io::Result::Ok(())
            };
            write().map_err(|e| self.folder.error("write", &entry.path, e))?;
            self.have[place as usize] = true;
        }
        Ok(())
    }

    /// Hard-links the files that a stored tree has whole. What fails is simply left missing.
    pub fn link_from(&mut self, source: &mut Reader) {
        let (ours, theirs) = (self.manifest.clone(), source.manifest.clone());
        let firsts = theirs.chunks().iter().filter(|chunk| chunk.offset == 0);
        let by_first_chunk: HashMap<&Hash, &Entry> = firsts.map(|c| (&c.hash, theirs.file_of(c))).collect();
        let mut buffer = Vec::new();
        for entry in ours.entries() {
            if !self.have[span(entry)].contains(&false) {
                continue;
            }
            let renamed = by_first_chunk.get(&ours.chunk(entry.chunks.start).hash).copied();
            let same =
                |other: &&Entry| other.kind == entry.kind && theirs.content(other).eq(ours.content(entry));
            let Some(other) = theirs.entry(&entry.path).filter(same).or(renamed.filter(same)) else {
                continue;
            };
            let mut chunks = other.chunks.clone().map(|index| theirs.chunk(index));
            if !chunks.all(|chunk| source.read(chunk, sized(&mut buffer, chunk)).is_ok()) {
                continue;
            }
            if let Files::Folder(from) = &mut source.files {
                let linked = self.link(from, &other.path, entry).is_ok();
                self.have[span(entry)].fill(linked);
            }
        }
    }

    fn link(&mut self, from: &mut Folder, path: &Path, entry: &Entry) -> io::Result<()> {
        self.folder.remove(&entry.path)?;
        // Chunks prove only the start of a file: bytes may have been appended.
        if from.stat(path)?.is_none_or(|stat| stat.st_size as u64 != entry.kind.size().bytes) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let (old, new) = (from.locate(path)?, self.folder.locate(&entry.path)?);
        Ok(rustix::fs::linkat(old.0, old.1, new.0, new.1, AtFlags::empty())?)
    }

    /// Copies the missing chunks that a stored tree has. One that cannot be read is left missing.
    pub fn copy_from(&mut self, source: &mut Reader) -> Result<()> {
        let theirs = source.manifest.clone();
        let by_content: HashMap<_, _> = theirs.chunks().iter().map(|c| ((&c.hash, c.len), c)).collect();
        let (ours, mut buffer, mut open) = (self.manifest.clone(), Vec::new(), None);
        for index in self.missing() {
            let Some(chunk) = by_content.get(&content(&ours, index)) else { continue };
            let bytes = sized(&mut buffer, chunk);
            if source.read(chunk, bytes).is_ok() {
                self.put(index, bytes, &mut open)?;
            }
        }
        Ok(())
    }

    /// Makes everything that was staged durable.
    pub fn sync(&mut self) -> Result<()> {
        if !self.durable {
            return Ok(());
        }
        let folder = &mut self.folder;
        if self.manifest.entries().len() > SYNC_SINGLY_MAX {
            return rustix::fs::syncfs(&*folder).map_err(|e| Error::io("sync", folder.path(), e));
        }
        for entry in self.manifest.entries().iter().filter(|e| !matches!(e.kind, Kind::Symlink { .. })) {
            match folder.read(&entry.path).and_then(|file| file.sync_all()) {
                // A skipped file was never staged.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                synced => synced.map_err(|e| folder.error("sync", &entry.path, e))?,
            }
        }
        rustix::fs::fsync(&*folder).map_err(|e| Error::io("sync", folder.path(), e))
    }
}

/// Includes the length, because a hostile manifest may state one hash with two lengths.
fn content(manifest: &Manifest, index: u32) -> (&Hash, u32) {
    let chunk = manifest.chunk(index);
    (&chunk.hash, chunk.len)
}

fn span(entry: &Entry) -> Range<usize> {
    entry.chunks.start as usize..entry.chunks.end as usize
}
