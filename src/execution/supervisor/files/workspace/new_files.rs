//! Finds the [new files](starling_model::record::files::new_files) of an attempt that names no outputs. Every function
//! blocks.
//!
//! Such an attempt runs in the folder `run` of its own folder, or in a working folder if it has mounts or kept folders.
//! A rank that shares no disk with the peer announces its files before its end, and the peer notes that.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use starling_data::{Error, ErrorKind, Limits, has_new_files};
use starling_model::JobSpec;
use starling_model::spec::mounts::input_paths;
use starling_protocol::api::AttemptKey;

use super::selection::{OutputSelection, kept};
use super::{MANIFEST, Workspace};
use crate::attempts::folder::{AttemptDir, private_file};
use crate::attempts::synced;

/// Opens the name of the peer's note that a rank has announced new files.
const ANNOUNCED: &str = "new-files-";

/// Notes at the peer that a rank is about to send new files.
pub fn note_announced(dir: &AttemptDir, rank: u32) -> io::Result<()> {
    private_file(&dir.file(&format!("{ANNOUNCED}{rank}"))).map(drop)
}

/// Whether a rank has announced new files.
pub fn is_announced(dir: &AttemptDir, rank: usize) -> bool {
    dir.file(&format!("{ANNOUNCED}{rank}")).exists()
}

/// The paths that are stored in another way: the job's inputs, and the folders that its checkpoint has.
pub fn stored_elsewhere(spec: &JobSpec) -> Vec<PathBuf> {
    [input_paths(spec), kept(spec)].concat()
}

fn names_in(folder: &Path) -> impl Iterator<Item = String> + use<> {
    fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
}

/// `except`, and what Starling has put into the folder to run a script.
fn left_out(folder: &Path, except: &[PathBuf]) -> Vec<PathBuf> {
    let is_own = |name: &String| {
        name == ".requeue" || name.starts_with("script.") && folder.join(name).join("slurm_script").exists()
    };
    names_in(folder).filter(is_own).map(PathBuf::from).chain(except.iter().cloned()).collect()
}

/// Whether the job has written a file in this folder, outside `except`.
pub(crate) fn are_in(folder: &Path, except: &[PathBuf]) -> bool {
    has_new_files(folder, &left_out(folder, except))
}

impl OutputSelection {
    /// Selects all that the job has written in this folder, outside `except`.
    pub(crate) fn of_new_files(
        folder: PathBuf,
        except: &[PathBuf],
        limits: Limits,
        with_times: bool,
    ) -> Self {
        Self {
            except: left_out(&folder, except),
            folder,
            paths: Vec::new(),
            code: None,
            written: None,
            takes_all: true,
            kept: Vec::new(),
            limits,
            unnamed_limits: limits,
            readable: None,
            with_times,
        }
    }
}

impl Workspace {
    /// The folders in which the attempt ran, by rank. The peer reads them with its own rights, so a link or a folder
    /// that the job has put in their place does not count.
    fn folders_made(&self, key: AttemptKey) -> Vec<PathBuf> {
        let mut folders = if self.has(key) {
            vec![self.files(key)]
        } else {
            self.attempt(key).with_nodes().iter().map(AttemptDir::run).collect()
        };
        let owner =
            |path: &Path| path.symlink_metadata().ok().filter(|meta| meta.is_dir()).map(|meta| meta.uid());
        let peer = owner(self.attempt(key).path());
        folders.retain(|folder| owner(folder).is_some() && folder.parent().and_then(owner) == peer);
        // The nodes' folders come first, in the order of their numbers.
        let own = self.attempt(key).run();
        folders.sort_by_cached_key(|folder| (*folder == own, folder.as_os_str().len(), folder.clone()));
        folders
    }

    /// Whether an ended attempt without uploaded code has left files.
    pub fn has_new_files(&self, key: AttemptKey) -> bool {
        let dir = self.attempt(key);
        if !self.shared {
            return names_in(dir.path()).any(|name| name.starts_with(ANNOUNCED));
        }
        if self.home(key).join(MANIFEST).exists() {
            return false;
        }
        let mut kept = Vec::new();
        if self.has(key)
            && let Ok(spec) = dir.spec()
        {
            kept.extend(spec.options().checkpoint_paths.into_iter().map(PathBuf::from));
        }
        self.folders_made(key).iter().any(|folder| are_in(folder, &kept))
    }

    /// What to store of each folder in which the attempt ran.
    pub fn select_new_files(
        &self,
        key: AttemptKey,
        spec: &JobSpec,
        limits: Limits,
        with_times: bool,
    ) -> Result<Vec<OutputSelection>, Error> {
        // The supervisor does not sync these files, because that would keep the job's GPUs from the next job.
        if synced::may_have_lost_writes(&self.attempt(key)) {
            return Err(Error::new(ErrorKind::Refused, "its machine failed before they were stored"));
        }
        let except = stored_elsewhere(spec);
        let select = |folder| OutputSelection::of_new_files(folder, &except, limits, with_times);
        Ok(self.folders_made(key).into_iter().map(select).collect())
    }
}
