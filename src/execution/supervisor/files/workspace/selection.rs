//! Decides which files of a working folder are outputs, and names those that are left out. Both the peer and the
//! supervisors in pods use this module.

use std::path::{Path, PathBuf};

use starling_base::Bytes;
use starling_base::text::words;
use starling_data::{
    Error, ErrorKind, Kind, Limits, Manifest, Outputs, Scan, SkipReason, path_text, scan_outputs_except,
};
use starling_model::spec::mounts::input_paths;
use starling_model::spec::sbatch::OutputFiles;
use starling_model::{JobSpec, Outcome};
use starling_protocol::api::AttemptKey;

use crate::attempts::folder::AttemptDir;
use crate::attempts::{output_names, synced};
use crate::files::workspace::Workspace;
use crate::isolation::OutputPermit;
use crate::paths::real;

/// How many lost paths a note names, and in how many bytes each.
const LOSSES_NAMED: usize = 3;
const PATH_BYTES_MAX: usize = 60;

/// The outputs that a job names.
pub fn declared(spec: &JobSpec) -> Vec<PathBuf> {
    spec.files.iter().flat_map(|files| &files.outputs).map(PathBuf::from).collect()
}

/// The folders that a job keeps as its checkpoint.
pub fn kept(spec: &JobSpec) -> Vec<PathBuf> {
    spec.options().checkpoint_paths.into_iter().map(PathBuf::from).collect()
}

/// What to scan.
pub struct OutputSelection {
    /// The working folder.
    pub folder: PathBuf,
    /// If there are none, the files that differ from `code` are the outputs.
    pub paths: Vec<PathBuf>,
    /// The code as it was checked out there.
    pub code: Option<Manifest>,
    /// The files that the job wrote. This list replaces the comparison with `code` if a restart of the machine may have
    /// emptied the code's files, which are not synced.
    pub written: Option<Vec<PathBuf>>,
    /// The folder began empty and the job names no outputs, so every file counts.
    pub takes_all: bool,
    /// The paths that are never outputs, such as those of mounted inputs.
    pub except: Vec<PathBuf>,
    /// The folders that are kept as the checkpoint.
    pub kept: Vec<PathBuf>,
    /// The limit on all outputs.
    pub limits: Limits,
    /// The limit on the outputs that are neither named nor kept.
    pub unnamed_limits: Limits,
    /// Present if the folder may hold more than the job could read.
    pub readable: Option<OutputPermit>,
    /// The tree gets the modification times.
    pub with_times: bool,
}

/// The outputs that fit, and the paths that were left out.
pub struct SelectedOutputs {
    /// The files that were chosen.
    pub scan: Scan,
    /// A note that names the files which exist in the folder but were left out.
    pub note: Option<String>,
    /// Whether a limit has left some out.
    pub is_over_limit: bool,
    /// The named paths that do not exist in the folder.
    pub absent: Vec<(PathBuf, SkipReason)>,
}

impl OutputSelection {
    /// Whether nothing tells this job's files from those of others, because the folder is the user's own.
    pub fn is_undecidable(&self) -> bool {
        self.paths.is_empty() && self.code.is_none() && self.written.is_none()
    }

    fn base(&self) -> Option<&Manifest> {
        if self.paths.is_empty() { self.code.as_ref() } else { None }
    }

    /// If a program succeeded without writing a named path, the name is probably wrong. Its new files are then selected
    /// too, within `limits`, so that the real result does not go with the folder. Blocks.
    pub fn add_new_files_if_misnamed(&mut self, attempt: &AttemptDir, limits: Limits) {
        let succeeded = attempt.ended().ok().flatten().is_some_and(|end| end.outcome == Outcome::Exited(0));
        for path in &self.paths {
            starling_os::nfs::refresh_below(&self.folder, path);
        }
        if !succeeded || self.paths.iter().all(|path| self.folder.join(path).exists()) {
            return;
        }
        if let Some(written) = &self.written {
            return self.paths.extend_from_slice(written);
        }
        let everything = [PathBuf::from(".")];
        let new = self.code.as_ref().map_or(Outputs::Paths(&everything), Outputs::ChangedSince);
        if let Ok(scan) = scan_outputs_except(&self.folder, new, &self.except, limits, None, |_| {}) {
            let files =
                scan.manifest().entries().iter().filter(|entry| matches!(entry.kind, Kind::File { .. }));
            self.paths.extend(files.map(|entry| entry.path));
        }
    }

    /// Scans the outputs within other limits. Blocks.
    pub fn scan_within(&self, limits: Limits, unnamed: Limits) -> Result<Scan, Error> {
        let changed = |code| Outputs::ChangedSinceWithin(code, unnamed, &self.kept);
        let outputs = match &self.written {
            Some(written) if self.paths.is_empty() => Outputs::Paths(written),
            _ => self.base().map_or(Outputs::Paths(&self.paths), changed),
        };
        scan_outputs_except(
            &self.folder,
            if self.takes_all { Outputs::New } else { outputs },
            &self.except,
            limits,
            self.readable.as_deref().map(|permit| permit as _),
            |_| {},
        )?
        .portable(&self.folder, self.code.as_ref(), self.with_times)
    }

    /// Blocks.
    pub fn scan(&self) -> Result<SelectedOutputs, Error> {
        let scan = self.scan_within(self.limits, self.unnamed_limits)?;
        let mut lost = Vec::new();
        let mut absent = Vec::new();
        for skipped in scan.skipped().iter().filter(|skipped| skipped.reason.is_loss()) {
            let is_absent = matches!(skipped.reason, SkipReason::Missing | SkipReason::Outside);
            let list = if is_absent { &mut absent } else { &mut lost };
            let item = (self.shown(&skipped.path), skipped.reason);
            if !list.contains(&item) {
                list.push(item);
            }
        }
        let over = lost.iter().find(|(_, reason)| *reason == SkipReason::OverLimit);
        let limit = over.map(|(path, _)| self.limit_words(path)).unwrap_or_default();
        Ok(SelectedOutputs {
            note: note_of(&lost).map(|note| note + &limit),
            is_over_limit: over.is_some(),
            scan,
            absent,
        })
    }

    /// Not even the names of files that the job could not read are its to see, so the declared path stands for them.
    fn shown(&self, path: &Path) -> PathBuf {
        let root = real(&self.folder);
        let file = root.join(path);
        let may_see =
            |readable: &OutputPermit| file.symlink_metadata().is_ok_and(|meta| readable(&real(&file), &meta));
        if self.readable.as_ref().is_none_or(may_see) {
            return path.to_owned();
        }
        let declared = self.paths.iter().filter(|path| file.starts_with(root.join(path)));
        declared.max_by_key(|path| path.iter().count()).cloned().unwrap_or_else(|| ".".into())
    }

    fn limit_words(&self, path: &Path) -> String {
        let is_unnamed =
            self.takes_all || self.base().is_some() && !self.kept.iter().any(|kept| path.starts_with(kept));
        let (limits, which, key) = if is_unnamed {
            (self.unnamed_limits, " for outputs that are not named", "output")
        } else {
            (self.limits, "", "checkpoint")
        };
        format!(
            "; the limit{which} is {} and {} files (data.{key}_bytes, data.{key}_files)",
            Bytes(limits.bytes),
            limits.files
        )
    }
}

/// A note for the user that names the files that are left out.
pub fn note_of(lost: &[(PathBuf, SkipReason)]) -> Option<String> {
    let name = |(path, reason): &(PathBuf, SkipReason)| {
        format!("\"{}\" ({reason})", words(&path_text(path), PATH_BYTES_MAX))
    };
    let named: Vec<String> = lost.iter().take(LOSSES_NAMED).map(name).collect();
    let more = if lost.len() > LOSSES_NAMED { " and more" } else { "" };
    (!lost.is_empty()).then(|| format!("not kept: {}{more}", named.join(", ")))
}

/// What the peer may read of an attempt's folder. None if the attempt has none, or never ran. Blocks.
pub fn select(
    runs_as_other_user: &dyn Fn() -> bool,
    workspace: &Workspace,
    key: AttemptKey,
    spec: &JobSpec,
    mut paths: Vec<PathBuf>,
    (limits, unnamed_limits): (Limits, Limits),
) -> Result<Option<OutputSelection>, Error> {
    let dir = workspace.attempt(key);
    let own = workspace.has(key);
    let folder = if own { Some(workspace.files(key)) } else { spec.workdir.as_ref().map(PathBuf::from) };
    let Some(folder) = folder else { return Ok(None) };
    if !dir.token_taken() {
        return Ok(None);
    }
    if own && folder.is_symlink() {
        return Err(Error::new(ErrorKind::Refused, "the job replaced its working folder with a link"));
    }
    if !own && runs_as_other_user() {
        // The peer would read another user's files with its own rights.
        paths.clear();
    } else if !own && paths.is_empty() {
        paths.extend(OutputFiles::kept(spec).into_iter().map(PathBuf::from).chain(kept(spec)));
    }
    // A folder that was made for the attempt holds only what the job could read. Any other may hold more.
    let readable = if own || paths.is_empty() { Ok(None) } else { workspace.output_permit(spec) };
    let code = workspace.code(key);
    // The code and its manifest are not synced.
    let is_code_doubtful = own && (!matches!(code, Ok(Some(_))) || synced::is_of_earlier_boot(&dir));
    let written = if is_code_doubtful { synced::written(&dir) } else { None };
    let needs_code = paths.is_empty() && written.is_none();
    Ok(Some(OutputSelection {
        folder,
        code: code.or_else(|error| if needs_code { Err(error) } else { Ok(None) })?,
        written,
        paths: output_names::fill_in(&dir, &paths),
        takes_all: false,
        except: input_paths(spec),
        kept: kept(spec),
        limits,
        unnamed_limits,
        with_times: true,
        readable: readable.map_err(|why| Error::new(ErrorKind::Denied, why))?,
    }))
}
