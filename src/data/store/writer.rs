//! Builds a new tree in the store from files that arrive as streams.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use futures::{Stream, TryStreamExt};

use super::install::Scratch;
use super::space::{Claim, ENTRY_BYTES};
use super::{ENCRYPTED, FILES, Form, Hold, Store};
use crate::assembly::{ends_interval, sync_tree};
use crate::chunker::{CHUNK_MAX, Hash, first_chunk, hash};
use crate::encryption::EncryptedFile;
use crate::error::{Error, Result, blocking};
use crate::folder::Folder;
use crate::manifest::{Kind, Manifest, PATH_BYTES_MAX, check_length, check_path, write_entry};

/// A tree that is written entry by entry, in ascending order of [`Path`]. Parent folders are implied.
///
/// After an error or a cancelled call it cannot be used further. Dropping it discards what was written.
pub struct TreeWriter(Option<Box<Draft>>);

struct Draft {
    store: Store,
    scratch: Scratch,
    claim: Claim,
    /// The tree's files, or the folder of the encrypted file.
    folder: Folder,
    encrypted: Option<EncryptedFile>,
    records: Vec<u8>,
    /// The path written last, and whether it is a folder.
    last: (PathBuf, bool),
    /// The number of chunks written, and their size.
    written: (u32, u64),
    /// Of the file that is being written: its plain copy, its chunks, and the bytes not yet cut.
    file: Option<File>,
    chunks: Vec<(u32, Hash)>,
    pending: Vec<u8>,
}

impl Store {
    /// Begins a tree, after reserving disk space for about this many bytes and files.
    pub async fn writer(&self, bytes: u64, files: u64) -> Result<TreeWriter> {
        let store = self.clone();
        blocking(move || {
            let claim = store.claim_space(bytes.saturating_add(files.saturating_mul(ENTRY_BYTES)))?;
            let scratch = store.scratch()?;
            let files = scratch.path.join(FILES);
            let opened = match &store.0.key {
                None => fs::create_dir(&files).and_then(|()| Ok((Folder::open(&files)?, None))),
                Some(key) => EncryptedFile::create(&scratch.path.join(ENCRYPTED), key)
                    .and_then(|file| Ok((Folder::open(&scratch.path)?, Some(file)))),
            };
            let (folder, encrypted) = opened.map_err(|e| Error::io("create", &scratch.path, e))?;
            let (records, written, file, chunks, pending) = Default::default();
            let last = (PathBuf::new(), true);
            let draft = Draft {
                store,
                scratch,
                claim,
                folder,
                encrypted,
                records,
                last,
                written,
                file,
                chunks,
                pending,
            };
            Ok(TreeWriter(Some(Box::new(draft))))
        })
        .await
    }
}

impl TreeWriter {
    /// Adds a file, and returns its size. An error in `content` is returned as it is.
    pub async fn add_file(
        &mut self,
        path: &Path,
        content: impl Stream<Item = Result<Bytes>> + Send,
    ) -> Result<u64> {
        let (mut draft, mut content, mut size) = (self.take()?, std::pin::pin!(content), 0);
        // A small file takes a single trip to a blocking thread.
        let mut unopened = Some(path.to_owned());
        loop {
            let part = content.try_next().await?;
            let (ends, part) = (part.is_none(), part.unwrap_or_default());
            size += part.len() as u64;
            draft.pending.extend_from_slice(&part);
            if ends || draft.pending.len() >= 3 * CHUNK_MAX {
                let path = unopened.take();
                draft = blocking(move || {
                    path.map_or(Ok(()), |path| draft.begin(&path, false))?;
                    draft.flush(ends).map(|()| draft)
                })
                .await?;
            }
            if ends {
                self.0 = Some(draft);
                return Ok(size);
            }
        }
    }

    /// Adds a folder, which may stay empty.
    pub async fn add_folder(&mut self, path: &Path) -> Result<()> {
        let (mut draft, path) = (self.take()?, path.to_owned());
        self.0 = Some(blocking(move || draft.begin(&path, true).map(|()| draft)).await?);
        Ok(())
    }

    /// Syncs the tree and enters it in the store.
    pub async fn finish(mut self) -> Result<Hold> {
        let draft = self.take()?;
        blocking(move || draft.finish()).await
    }

    fn take(&mut self) -> Result<Box<Draft>> {
        self.0
            .take()
            .ok_or_else(|| Error::invalid("an earlier file of this tree failed. Write the tree again"))
    }
}

impl Draft {
    /// Adds the folders above a path, and creates the folder or file itself.
    fn begin(&mut self, path: &Path, is_folder: bool) -> Result<()> {
        check_path(path)?;
        check_length(&self.records)?;
        let (last, last_is_folder) = std::mem::replace(&mut self.last, (path.to_owned(), is_folder));
        if path.as_os_str().len() > PATH_BYTES_MAX {
            return Err(Error::invalid(format!("{path:?} is longer than {PATH_BYTES_MAX} bytes. Rename it")));
        } else if path <= last.as_path() {
            return Err(Error::invalid(format!("{path:?} is listed twice or out of order")));
        } else if !last_is_folder && path.starts_with(&last) {
            let next = "Rename one of them";
            return Err(Error::invalid(format!(
                "{last:?} is a file, so it cannot also hold {path:?}. {next}"
            )));
        }
        let new = path.ancestors().skip(usize::from(!is_folder)).take_while(|above| !last.starts_with(above));
        for folder in new.collect::<Vec<_>>().into_iter().rev() {
            write_entry(&mut self.records, folder, &Kind::Folder, &[]);
            if self.encrypted.is_none() {
                self.folder.make_folder(folder).map_err(|e| self.folder.error("create", folder, e))?;
            }
        }
        if !is_folder && self.encrypted.is_none() {
            self.file =
                Some(self.folder.write(path, false).map_err(|e| self.folder.error("create", path, e))?);
        }
        Ok(())
    }

    /// Writes the chunks whose ends are certain, and with `ends` the rest of the file.
    fn flush(&mut self, ends: bool) -> Result<()> {
        self.store.require_space(&self.folder, self.pending.len() as u64)?;
        let mut rest = &self.pending[..];
        while rest.len() >= CHUNK_MAX || ends && !rest.is_empty() {
            let (chunk, after) = rest.split_at(first_chunk(rest));
            let (index, start) = self.written;
            let written = match (&self.encrypted, &mut self.file) {
                (Some(file), _) => file.write(index, start, chunk),
                (None, Some(file)) if ends_interval(start, chunk) => {
                    file.write_all(chunk).and_then(|()| file.sync_data())
                }
                (None, file) => file.iter_mut().try_for_each(|file| file.write_all(chunk)),
            };
            written.map_err(|e| self.folder.error("write", &self.last.0, e))?;
            self.chunks.push((chunk.len() as u32, hash(chunk)));
            self.claim.spend(chunk.len() as u64);
            (self.written, rest) = ((index + 1, start + chunk.len() as u64), after);
        }
        let cut = self.pending.len() - rest.len();
        self.pending.drain(..cut);
        if ends {
            let (chunks, kind) =
                (std::mem::take(&mut self.chunks), Kind::File { size: 0, executable: false });
            write_entry(&mut self.records, &self.last.0, &kind, &chunks);
            self.claim.spend(ENTRY_BYTES);
            self.file = None;
        }
        Ok(())
    }

    fn finish(mut self) -> Result<Hold> {
        let manifest = Manifest::from_records(std::mem::take(&mut self.records).into())?;
        if let Some(hold) = self.store.hold(manifest.id()) {
            return Ok(hold);
        }
        self.store.write_manifest(&self.scratch.path, &manifest)?;
        let form = match &self.encrypted {
            Some(file) => {
                file.sync().map(|()| Form::Encrypted).map_err(|e| Error::io("sync", self.folder.path(), e))?
            }
            None => sync_tree(&manifest, &mut self.folder).map(|()| Form::Plain)?,
        };
        self.store.install(&self.scratch.path, &manifest, form)
    }
}
