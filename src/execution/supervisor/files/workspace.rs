//! The folders of attempts that have code, outputs or checkpoints.
//!
//! ```text
//! work/ATTEMPT/files/          where the program runs; all ranks share it
//! work/ATTEMPT/code.manifest   the code as it was checked out, to tell new files from old ones
//! work/ATTEMPT/image           the image that ran there, if any
//! work/ATTEMPT/disposable      renamed to `keep` if its last snapshot could not be taken, or to `unsynced`
//! work/ATTEMPT/restored.json   what an attempt that resumes was given
//! checkpoints/ATTEMPT/         its checkpoint folder and [`Spool`], with the same `image` and markers
//! ```
//!
//! An attempt that runs in its own `workdir` has no working folder.

pub mod folder;
mod kept;
pub mod new_files;
mod removal;
pub mod selection;
pub mod unsaved;
mod unsynced;

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_base::{CompactCollect, CompactSort, TreeId};
use starling_data::{Error, ErrorKind, Hold, Kind, Manifest};
use starling_model::JobSpec;
use starling_os::shared_folder::{self, ENTER};
use starling_os::task;
use starling_protocol::api::AttemptKey;
use starling_spool::{Settings, Spool};

use crate::attempts::folder::{AttemptDir, optional, read_json, write_json};
use crate::attempts::keys::parse_key_of;
use crate::attempts::layout::{self, FILES};
use crate::container::probe::ContainerRuntime;
use crate::isolation::{Isolation, OutputPermit};
use crate::paths::real;

pub(crate) const MANIFEST: &str = "code.manifest";
pub(crate) const RESTORED: &str = "restored.json";
const IMAGE: &str = "image";
const DISPOSABLE: &str = "disposable";
const KEEP: &str = "keep";

/// Where a backend's attempts have their working folders.
#[derive(Debug, Clone)]
pub struct Workspace {
    attempts: PathBuf,
    root: PathBuf,
    /// Whether the nodes see these folders.
    pub shared: bool,
    /// Makes the files that containers wrote accessible.
    pub container_runtime: Option<Arc<ContainerRuntime>>,
    /// The other Unix user to whom new folders are opened.
    pub user: Option<u32>,
    /// Whether jobs see only the folders that were there, and named to them, at their start.
    pub confined: bool,
    /// Present if jobs have fewer rights than the peer.
    pub isolation: Option<Arc<Isolation>>,
    /// Real paths that the peer never reads for a job, where the backend has no `isolation`.
    hidden: Arc<[PathBuf]>,
}

impl Workspace {
    /// For a backend whose nodes see its folder of attempts. Working folders lie beside that folder.
    pub fn shared(attempts: PathBuf, container_runtime: Option<PathBuf>) -> Self {
        Self {
            root: layout::homes(&attempts),
            attempts,
            shared: true,
            container_runtime: container_runtime.map(|path| ContainerRuntime::new(Some(path), Vec::new())),
            user: None,
            confined: false,
            isolation: None,
            hidden: Arc::default(),
        }
    }

    /// Says whether the backend hides the peer's folders from jobs by itself.
    pub fn confined(self, confined: bool) -> Self {
        Self { confined, ..self }
    }

    /// Keeps a job from naming these paths as its `workdir` or its outputs, which the peer reads with its own rights. Blocks.
    pub fn hiding(self, paths: &[PathBuf]) -> Self {
        Self { hidden: paths.iter().map(|path| real(path)).collect(), ..self }
    }

    /// Whether a job may run in a folder that it names. Blocks.
    pub fn allows(&self, spec: &JobSpec, folder: &Path) -> bool {
        match &self.isolation {
            Some(isolation) => isolation.allows(spec, folder),
            None => !lies_in(&self.hidden, &real(folder)),
        }
    }

    /// What the peer may collect from a job's own `workdir`. None means everything. Blocks.
    pub(crate) fn output_permit(&self, spec: &JobSpec) -> Result<Option<OutputPermit>, String> {
        let hidden = self.hidden.clone();
        match &self.isolation {
            Some(isolation) => isolation.output_permit(spec),
            None if hidden.is_empty() => Ok(None),
            None => Ok(Some(Box::new(move |real, _| !lies_in(&hidden, real)))),
        }
    }

    /// Applies these rules to what the peer reads and writes for a job.
    pub fn with_isolation(self, isolation: Arc<Isolation>) -> Self {
        Self { isolation: Some(isolation).filter(|isolation| !isolation.is_off()), ..self }
    }

    /// For a backend whose guards (the attempts' supervisors) fetch code and send outputs themselves.
    pub fn remote(attempts: PathBuf) -> Self {
        Self { shared: false, ..Self::shared(attempts, None) }
    }

    /// A copy of this workspace that makes the folders of a job that runs as this user.
    pub fn for_user(&self, user: Option<u32>) -> Self {
        Self { user, ..self.clone() }
    }

    /// The folder that holds the attempts' own folders.
    pub fn attempts(&self) -> &Path {
        &self.attempts
    }

    /// The attempt's own folder.
    pub fn attempt(&self, key: AttemptKey) -> AttemptDir {
        layout::attempt(&self.attempts, key)
    }

    fn home(&self, key: AttemptKey) -> PathBuf {
        layout::home(&self.attempts, key)
    }

    /// The folder in which the program runs.
    pub fn files(&self, key: AttemptKey) -> PathBuf {
        layout::working_folder(&self.attempts, key)
    }

    /// Whether the attempt was given a working folder. Blocks.
    pub fn has(&self, key: AttemptKey) -> bool {
        self.home(key).exists()
    }

    /// The code that was checked out, if any. Blocks.
    pub fn code(&self, key: AttemptKey) -> Result<Option<Manifest>, Error> {
        let path = self.home(key).join(MANIFEST);
        let bytes = optional(fs::read(&path)).map_err(|e| failed("read", &path, &e))?;
        bytes.map(|bytes| Manifest::decode(&bytes)).transpose()
    }

    /// Makes a fresh working folder that holds this code.
    pub async fn create(
        &self,
        key: AttemptKey,
        code: Option<&Hold>,
        image: Option<String>,
    ) -> Result<(), Error> {
        let home = self.home(key);
        let files = self.files(key);
        let at = home.clone();
        let user = self.user;
        blocking(move || {
            let make = || {
                // An earlier run of the peer may have left a half-made folder.
                optional(fs::remove_dir_all(&at))?;
                fs::DirBuilder::new().recursive(true).mode(0o700).create(&at)?;
                fs::write(at.join(DISPOSABLE), "")?;
                fs::create_dir(at.join(FILES))?;
                user.map_or(Ok(()), |user| open_to(user, &at, &at.join(FILES)))
            };
            make().map_err(|e| failed("create", &at, &e))
        })
        .await?;
        let mut manifest = None;
        if let Some(code) = code {
            code.checkout(&files).await?;
            manifest = Some(code.manifest().await?);
        }
        blocking(move || {
            let finish = || {
                if let Some(manifest) = &manifest {
                    fs::write(home.join(MANIFEST), manifest.encode())?;
                }
                let Some(image) = image else { return Ok(()) };
                fs::write(home.join(IMAGE), image)?;
                open_to_any_user(&files, manifest.as_deref())
            };
            finish().map_err(|e| failed("write to", &home, &e))
        })
        .await
    }

    /// Records what the attempt's folder was given.
    pub async fn note_restored(&self, key: AttemptKey, restored: RestoredTrees) -> Result<(), Error> {
        let home = self.home(key);
        blocking(move || {
            let written =
                fs::create_dir_all(&home).and_then(|()| write_json(&home.join(RESTORED), &restored));
            written.map_err(|e| failed("write to", &home, &e))
        })
        .await
    }

    /// What the attempt's folder was given from earlier attempts. None if the attempt started from the beginning, or in
    /// the user's folder.
    pub async fn restored(&self, key: AttemptKey) -> Option<RestoredTrees> {
        let file = self.home(key).join(RESTORED);
        blocking(move || Ok(read_json(&file).ok())).await.ok()?
    }

    /// The folder for datasets that jobs read outside the store.
    pub fn datasets(&self) -> PathBuf {
        self.root.with_file_name("data")
    }

    fn spools(&self) -> PathBuf {
        layout::spools(&self.attempts)
    }

    /// The attempt's spool: its checkpoint folder and snapshots. With a remote workspace the spool stays empty, and
    /// only marks the attempt as one with checkpoints.
    pub fn spool(&self, key: AttemptKey) -> Spool {
        layout::spool(&self.attempts, key)
    }

    /// Makes a fresh spool whose folder holds this checkpoint. A remote workspace only verifies the checkpoint.
    pub async fn create_spool(
        &self,
        key: AttemptKey,
        settings: Settings,
        checkpoint: Option<&Hold>,
        image: Option<String>,
    ) -> Result<(), Error> {
        let spool = self.spool(key);
        let made = self.spool(key);
        let user = self.user;
        blocking(move || {
            let make = || {
                made.create(&settings)?;
                fs::write(made.root().join(DISPOSABLE), "")?;
                user.map_or(Ok(()), |user| open_to(user, made.root(), &made.shared()))
            };
            make().map_err(|e| failed("create", made.root(), &e))
        })
        .await?;
        match checkpoint {
            Some(checkpoint) if self.shared => checkpoint.checkout(&spool.folder()).await?,
            Some(checkpoint) => checkpoint.verify().await?,
            None => {}
        }
        blocking(move || {
            let finish = || {
                if let Some(image) = image {
                    fs::write(spool.root().join(IMAGE), image)?;
                    spool.open_to_any_user()?;
                }
                io::Result::Ok(())
            };
            finish().map_err(|e| failed("write to", spool.root(), &e))
        })
        .await
    }

    /// The attempts with checkpoints that the backend has started and not yet forgotten (cleaned up once their results
    /// were stored elsewhere).
    pub async fn started_with_spools(&self) -> Vec<AttemptKey> {
        let this = self.clone();
        let is_started = move |attempt: AttemptDir| !attempt.is_absent() && attempt.forgotten().is_none();
        let found =
            move || Ok(keys_in(&this.spools()).filter(|key| is_started(this.attempt(*key))).collect());
        blocking(found).await.unwrap_or_default()
    }

    /// The folders of the attempts that the backend has forgotten, oldest first. Blocks.
    pub fn forgotten_attempts(&self) -> Vec<AttemptDir> {
        let mut all: Vec<_> =
            keys_in(&self.attempts).filter_map(|key| Some((self.attempt(key).forgotten()?, key))).collect();
        all.compact_sort();
        all.into_iter().map(|(_, key)| self.attempt(key)).collect()
    }

    /// The bytes that each attempt's folders take on one device, for the attempts that the backend has not forgotten.
    /// Blocks.
    pub fn sizes_on(&self, device: u64) -> BTreeMap<AttemptKey, u64> {
        let size = |key: AttemptKey| {
            let folders = [self.attempt(key).path().into(), self.home(key), self.spool(key).root().into()];
            let mut bytes = 0_u64;
            for folder in folders.iter().filter(|at| at.metadata().is_ok_and(|meta| meta.dev() == device)) {
                shared_folder::walk(folder, &mut |_, meta| {
                    // A file with several names counts once in all.
                    bytes = bytes.saturating_add(meta.blocks().saturating_mul(512) / meta.nlink().max(1));
                });
            }
            (key, bytes)
        };
        self.remembered().map(size).compact_collect()
    }

    /// The attempts that the backend has not forgotten. Blocks.
    pub fn remembered(&self) -> impl Iterator<Item = AttemptKey> {
        keys_in(&self.attempts).filter(|key| self.attempt(*key).forgotten().is_none())
    }
}

fn lies_in(folders: &[PathBuf], real: &Path) -> bool {
    folders.iter().any(|folder| real.starts_with(folder))
}

/// The attempts that have a folder in `root`. Blocks.
fn keys_in(root: &Path) -> impl Iterator<Item = AttemptKey> + use<> {
    fs::read_dir(root).into_iter().flatten().flatten().filter_map(|entry| parse_key_of(&entry.path()))
}

/// Lets a user pass through `home`, and change `files` in it.
fn open_to(user: u32, home: &Path, files: &Path) -> io::Result<()> {
    let mut opened = Ok(());
    shared_folder::walk(files, &mut |folder, meta| {
        // Only a folder can have a default ACL. The job replaces the files that it must change.
        if opened.is_ok() && meta.is_dir() {
            opened = shared_folder::open_tree(folder, user);
        }
    });
    opened.and_then(|()| shared_folder::allow(home, user, ENTER))
}

/// An image may run as any user. The folder above this one is private, so the host's other users gain nothing.
pub(crate) fn open_to_any_user(files: &Path, code: Option<&Manifest>) -> io::Result<()> {
    for entry in code.iter().flat_map(|code| code.entries()) {
        let mode = match entry.kind {
            Kind::Folder | Kind::File { executable: true, .. } => 0o777,
            Kind::File { .. } => 0o666,
            Kind::Symlink { .. } => continue,
        };
        fs::set_permissions(files.join(&entry.path), Permissions::from_mode(mode))?;
    }
    fs::set_permissions(files, Permissions::from_mode(0o777))
}

/// Makes the peer's own read-only folders below `root` writable. Returns whether anything belongs to another user.
pub fn unlock(root: &Path) -> bool {
    let own = rustix::process::geteuid().as_raw();
    let mut foreign = false;
    shared_folder::walk(root, &mut |path, meta| {
        foreign |= meta.uid() != own;
        if meta.is_dir() && meta.mode() & 0o700 != 0o700 {
            // If this fails, so does the removal, which reports it.
            let _ = fs::set_permissions(path, Permissions::from_mode(meta.mode() | 0o700));
        }
    });
    foreign
}

/// The error for a file operation that has failed.
pub fn failed(verb: &str, path: &Path, error: &io::Error) -> Error {
    let full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    let kind = if full { ErrorKind::DiskFull } else { ErrorKind::Io };
    Error::new(kind, format!("cannot {verb} {}: {error}", path.display()))
}

/// What the working folder of an attempt that resumes was given.
#[derive(Default, Serialize, Deserialize)]
pub struct RestoredTrees {
    /// The earlier outputs. What the attempt deletes of them is gone from its result.
    pub outputs: Vec<TreeId>,
    /// The trees that were written into the folder, of which the outputs of a gang's pods are edits.
    pub base: Vec<TreeId>,
}

/// Runs file I/O on a blocking thread.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    task::spawn_blocking(work).await.map_err(|e| Error::new(ErrorKind::Io, e.to_string()))?
}
