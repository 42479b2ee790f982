//! Stores the outputs and logs of an ended attempt as trees.

use std::path::{Path, PathBuf};

use starling_base::Bytes;
use starling_base::text::words;
use starling_data::{
    Error, ErrorKind, Hold, Limits, Manifest, Outputs, Scan, SkipReason, scan_files, scan_outputs,
    scan_permitted_outputs,
};
use starling_model::JobSpec;
use starling_model::files::{NOTE_BYTES_MAX, Tree};
use starling_model::sbatch::OutputFiles;
use starling_protocol::api::AttemptKey;
use starling_protocol::data::DataEvent;

use super::{JobFiles, Workspace, blocking};
use crate::guard::output_files;
use crate::isolation::{OutputPermit, real};

/// How many lost paths a note names, and in how many bytes each.
const LOSSES_NAMED: usize = 3;
const PATH_BYTES_MAX: usize = 60;

/// The outputs of an attempt, and what the user must know about them.
#[derive(Default)]
struct Collected {
    tree: Option<Tree>,
    notes: Vec<String>,
}

impl JobFiles {
    /// Stores an attempt's logs, and its outputs if `outputs` has its spec. It always answers, and may be repeated.
    /// Run it on the runtime for bulk work.
    pub async fn collect(&self, key: AttemptKey, outputs: Option<&JobSpec>, logs: bool) -> DataEvent {
        let Collected { tree, notes } = match (outputs, &self.workspace) {
            (Some(spec), Some(workspace)) if workspace.shared => {
                self.outputs_here(workspace, key, spec).await
            }
            (Some(spec), Some(workspace)) => self.outputs_sent(workspace, key, spec).await,
            _ => Collected::default(),
        };
        let logs = if logs { self.store_logs(key).await } else { Ok(None) };
        let logs = logs.unwrap_or_else(|error| {
            tracing::warn!(%key, "an attempt's logs stay at this cluster only: {error}");
            None
        });
        let note = (!notes.is_empty()).then(|| words(&notes.join("; "), NOTE_BYTES_MAX));
        DataEvent::Collected { key, outputs: tree, note, logs }
    }

    async fn outputs_here(&self, workspace: &Workspace, key: AttemptKey, spec: &JobSpec) -> Collected {
        let (here, workdir) = (workspace.clone(), spec.workdir.clone());
        let found = blocking(move || {
            // What lies in the folder of an attempt that never ran is not its outputs.
            Ok(match (here.attempt(key).token_taken(), here.has(key)) {
                (false, _) => None,
                (true, true) => Some((here.files(key), true)),
                (true, false) => workdir.map(|workdir| (PathBuf::from(workdir), false)),
            })
        });
        let Ok(Some((folder, own))) = found.await else { return Collected::default() };
        let (backend, dir, job) = (self.backend.clone(), workspace.attempt(key), spec.clone());
        let paths = blocking(move || {
            let mut paths = declared(&job);
            if !own && backend.job_user(&job).is_some() {
                // The peer would read another user's files with its own rights.
                paths.clear();
            } else if !own && paths.is_empty() {
                paths.extend(OutputFiles::kept(&job).into_iter().map(PathBuf::from));
            }
            Ok(output_files::fill_in(&dir, &paths))
        });
        let paths = paths.await.unwrap_or_default();
        if paths.is_empty() && !own {
            // The folder is the user's own, so nothing tells this job's files from those of others.
            let note = format!(
                "it ran in place, so its files are at the cluster that ran it, in the folder {}",
                folder.display()
            );
            return Collected { tree: None, notes: vec![note] };
        }
        // A folder that was made for the attempt holds only what the job could read. Any other may hold more.
        let (here, spec) = (workspace.clone(), spec.clone());
        let permit = move || {
            let permit = if own { Ok(None) } else { here.output_permit(&spec) };
            permit.map_err(|why| Error::new(ErrorKind::Denied, why))
        };
        let readable = match blocking(permit).await {
            Ok(readable) => readable,
            Err(error) => {
                return Collected {
                    tree: None,
                    notes: vec![format!("the outputs could not be stored: {error}")],
                };
            }
        };
        let _permit = self.outputs.acquire().await;
        workspace.reclaim(key).await;
        self.store_folder(workspace, key, folder, paths, readable).await
    }

    /// Takes over what the guards have sent, and merges the trees of a gang.
    async fn outputs_sent(&self, workspace: &Workspace, key: AttemptKey, spec: &JobSpec) -> Collected {
        let sent = self.backend.sent_outputs(key).await;
        if let [only] = &sent[..] {
            return Collected {
                tree: only.tree.as_ref().and_then(describe),
                notes: Vec::from_iter(only.note.clone()),
            };
        }
        let note = |(rank, sent): (usize, &super::SentOutputs)| {
            Some(format!("rank {rank}: {}", sent.note.as_ref()?))
        };
        let mut notes: Vec<String> = sent.iter().enumerate().filter_map(note).collect();
        if sent.iter().all(|sent| sent.tree.is_none()) {
            return Collected { tree: None, notes };
        }
        let _permit = self.outputs.acquire().await;
        if let Err(error) = workspace.create(key, None, None).await {
            notes.insert(0, format!("only one rank's outputs were kept: {error}"));
            return Collected {
                tree: sent.iter().filter_map(|sent| sent.tree.as_ref()).find_map(describe),
                notes,
            };
        }
        let folder = workspace.files(key);
        // The lowest rank goes last, so that its file wins where two ranks wrote the same name.
        for (rank, sent) in sent.iter().enumerate().rev() {
            if let Some(tree) = &sent.tree
                && let Err(error) = tree.checkout(&folder).await
            {
                notes.push(format!("rank {rank}: its outputs could not be merged: {error}"));
            }
        }
        let paths =
            Some(declared(spec)).filter(|paths| !paths.is_empty()).unwrap_or_else(|| vec![".".into()]);
        let mut merged = self.store_folder(workspace, key, folder, paths, None).await;
        merged.notes.append(&mut notes);
        merged
    }

    async fn store_folder(
        &self,
        workspace: &Workspace,
        key: AttemptKey,
        folder: PathBuf,
        paths: Vec<PathBuf>,
        readable: Option<OutputPermit>,
    ) -> Collected {
        let limits = self.trees.output_limits();
        let (here, scanned) = (workspace.clone(), folder.clone());
        let stored = async {
            let scan = blocking(move || {
                if let Some(readable) = &readable {
                    return scan_permitted(&scanned, &paths, limits, readable);
                }
                let code = if paths.is_empty() { here.code(key)? } else { None };
                let scan = scan_working_folder(&scanned, &paths, code.as_ref(), limits)?;
                Ok((losses(&scan, limits, true), scan))
            });
            let (note, scan) = scan.await?;
            Ok::<_, Error>((self.import(&scan).await?, note, scan))
        };
        let (tree, note, left_behind) = match stored.await {
            Ok((tree, note, scan)) => {
                let exists =
                    |reason: SkipReason| !matches!(reason, SkipReason::Missing | SkipReason::Outside);
                let left = scan.skipped().iter().any(|path| path.reason.is_loss() && exists(path.reason));
                (tree, note, left)
            }
            // The store's own message says to try again, which the user cannot do here.
            Err(error) if error.kind == ErrorKind::DiskFull => {
                (None, Some("the outputs could not be stored, because the peer's disk is full".into()), true)
            }
            Err(error) => (
                None,
                Some(format!("the outputs could not be stored: {error}")),
                error.kind != ErrorKind::NotFound,
            ),
        };
        let mut notes = Vec::from_iter(note);
        let here = workspace.clone();
        if left_behind && blocking(move || Ok(here.keep(key))).await.unwrap_or(false) {
            notes.push(format!("the files remain at the cluster in {}", folder.display()));
        }
        Collected { tree, notes }
    }

    async fn store_logs(&self, key: AttemptKey) -> Result<Option<Tree>, Error> {
        let _permit = self.logs.acquire().await;
        let backend = self.backend.clone();
        let scan = blocking(move || {
            let named = |path: PathBuf| Some((PathBuf::from(path.file_name()?), path));
            let logs = backend.logs(key).unwrap_or_default();
            let positions = crate::guard::logs::position_files(&logs);
            let files: Vec<_> = logs.into_iter().chain(positions).filter_map(named).collect();
            // The backend has bounded them already.
            scan_files(&files, Limits::NONE)
        });
        let scan = scan.await?;
        if scan.manifest().bytes() == 0 { Ok(None) } else { self.import(&scan).await }
    }

    async fn import(&self, scan: &Scan) -> Result<Option<Tree>, Error> {
        if scan.manifest().files() == 0 {
            return Ok(None);
        }
        Ok(describe(&self.trees.store().import(scan).await?))
    }
}

fn declared(spec: &JobSpec) -> Vec<PathBuf> {
    spec.files.iter().flat_map(|files| &files.outputs).map(PathBuf::from).collect()
}

/// A tree without files counts as none.
fn describe(tree: &Hold) -> Option<Tree> {
    (tree.files() > 0).then(|| Tree { id: tree.id(), files: tree.files(), bytes: Bytes(tree.bytes()) })
}

/// Scans the declared paths or, if there are none, what is new since `code` was checked out. Blocks.
pub(crate) fn scan_working_folder(
    folder: &Path,
    paths: &[PathBuf],
    code: Option<&Manifest>,
    limits: Limits,
) -> Result<Scan, Error> {
    let outputs = code.filter(|_| paths.is_empty()).map_or(Outputs::Paths(paths), Outputs::ChangedSince);
    scan_outputs(folder, outputs, limits, |_| {})
}

/// Scans the declared paths of a folder that may hold more than the job could read, and says what was left out. Not even
/// the names of such files are the job's to see, so the declared path stands for them. Blocks.
fn scan_permitted(
    folder: &Path,
    paths: &[PathBuf],
    limits: Limits,
    readable: &OutputPermit,
) -> Result<(Option<String>, Scan), Error> {
    let scan = scan_permitted_outputs(folder, Outputs::Paths(paths), limits, Some(&**readable), |_| {})?;
    let (root, mut lost) = (real(folder), Vec::new());
    for skipped in scan.skipped().iter().filter(|skipped| skipped.reason.is_loss()) {
        let file = root.join(&skipped.path);
        let shown = match file.symlink_metadata().is_ok_and(|meta| readable(&real(&file), &meta)) {
            true => skipped.path.as_path(),
            false => {
                let declared = paths
                    .iter()
                    .filter(|path| file.starts_with(root.join(path)))
                    .max_by_key(|path| path.iter().count());
                declared.map_or(Path::new("."), PathBuf::as_path)
            }
        };
        if !lost.contains(&(shown, skipped.reason)) {
            lost.push((shown, skipped.reason));
        }
    }
    Ok((note_of(&lost, limits), scan))
}

/// Names the outputs that a scan left out. One rank of a gang passes `missing: false`, because another rank may have
/// written them.
pub(crate) fn losses(scan: &Scan, limits: Limits, missing: bool) -> Option<String> {
    let counts = |reason: SkipReason| reason.is_loss() && (missing || reason != SkipReason::Missing);
    let lost = scan.skipped().iter().filter(|skipped| counts(skipped.reason));
    note_of(&lost.map(|skipped| (skipped.path.as_path(), skipped.reason)).collect::<Vec<_>>(), limits)
}

fn note_of(lost: &[(&Path, SkipReason)], limits: Limits) -> Option<String> {
    let named = lost.iter().take(LOSSES_NAMED);
    let named = named
        .map(|(path, reason)| format!("\"{}\" ({reason})", words(&path.to_string_lossy(), PATH_BYTES_MAX)));
    let mut note = format!("not kept: {}", named.collect::<Vec<_>>().join(", "));
    if lost.len() > LOSSES_NAMED {
        note.push_str(" and more");
    }
    if lost.iter().any(|(_, reason)| *reason == SkipReason::OverLimit) {
        let (bytes, files) = (Bytes(limits.bytes), limits.files);
        note.push_str(&format!(
            "; the limit is {bytes} and {files} files (data.output_bytes, data.output_files)"
        ));
    }
    (!lost.is_empty()).then_some(note)
}
