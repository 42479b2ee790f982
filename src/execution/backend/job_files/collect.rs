//! Stores the outputs and logs of an ended attempt as trees. Outputs that cannot be stored are served from where they
//! are.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use starling_base::{Bytes, lock};
use starling_data::{
    Error, ErrorKind, Hold, Kind, Layer, Limits, Scan, SkipReason, Store, path_text, scan_files,
};
use starling_model::JobSpec;
use starling_model::record::files::{
    AttemptOutputs, FilesNote, Shortfall, SmallLogs, UnfinishedFile, new_files,
};
use starling_model::spec::files::Tree;
use starling_model::spec::sbatch::OutputFiles;
use starling_model::spec::shards::Shards;
use starling_os::{log_files, log_times, shared_folder};
use starling_protocol::api::AttemptKey;
use starling_protocol::data::{CollectedLogs, DataEvent, EarlierOutputs};
use starling_supervisor::files::workspace::selection::{
    OutputSelection, SelectedOutputs, declared, kept, note_of, select,
};
use starling_supervisor::files::workspace::{RestoredTrees, Workspace, blocking};
use starling_supervisor::guard::checkpoints::open_files;
use starling_supervisor::guard::logs;

use super::{JobFiles, unfinished, unsynced};
use crate::Backend;

/// Outputs that could not be stored are hashed again at the try with this number, and then each time that the number of
/// tries has doubled.
const FIRST_RESCAN: u32 = 4;

/// The outputs of an attempt while they are being put together.
#[derive(Default)]
pub(super) struct CollectedOutputs {
    pub tree: Option<Hold>,
    pub report: AttemptOutputs,
    /// The named paths that are missing, unless another rank or an earlier attempt wrote them.
    absent: Vec<(PathBuf, SkipReason)>,
    left: LeftBehind,
}

/// What is remembered between the tries to store an attempt's outputs.
#[derive(Default)]
pub(super) struct LeftBehind {
    tries: u32,
    selected: Option<Arc<SelectedOutputs>>,
    /// All of the files, for users to fetch.
    served: Option<Hold>,
}

impl CollectedOutputs {
    pub fn not_stored(&mut self, error: &Error) {
        let why = match error.kind {
            // The store's own message says to try again, which is not up to the user.
            ErrorKind::DiskFull => "the outputs could not be stored, because the peer's disk is full".into(),
            _ => format!("the outputs could not be stored: {error}"),
        };
        let is_final = matches!(error.kind, ErrorKind::NotFound | ErrorKind::Denied | ErrorKind::Refused);
        self.report.lacks(if is_final { Shortfall::Dropped } else { Shortfall::LeftBehind }, &why);
    }

    fn folder_is_gone(&mut self, key: AttemptKey) {
        self.report.lacks(
            Shortfall::Lost,
            &format!("the cluster no longer has the folder of attempt {}", key.epoch),
        );
    }
}

impl JobFiles {
    /// Stores an attempt's logs, and its outputs if `outputs` has the job's spec. The call always returns an event, and
    /// may be repeated. With `small_logs`, logs that fit in a record are returned instead. Run it on the runtime for
    /// bulk work.
    pub async fn collect(
        &self,
        key: AttemptKey,
        outputs: Option<&JobSpec>,
        earlier: &[EarlierOutputs],
        unfinished: Vec<UnfinishedFile>,
        logs: bool,
        small_logs: bool,
    ) -> DataEvent {
        let outputs = match (outputs, &self.workspace) {
            (Some(spec), Some(workspace)) if new_files::are_kept(spec) => {
                self.store_new_files(workspace, key, spec).await
            }
            (Some(spec), Some(workspace)) => {
                self.store_outputs(workspace, key, spec, earlier, unfinished).await
            }
            _ => AttemptOutputs::default(),
        };
        let logs = if logs { self.store_logs(key, small_logs).await } else { Ok(None) };
        let logs_left = logs.as_ref().is_err_and(|error| error.kind == ErrorKind::DiskFull);
        let logs = logs.unwrap_or_else(|error| {
            tracing::warn!(%key, "an attempt's logs stay at this cluster only: {error}");
            None
        });
        DataEvent::Collected { key, outputs: Box::new(outputs), logs, logs_left }
    }

    async fn store_outputs(
        &self,
        workspace: &Workspace,
        key: AttemptKey,
        spec: &JobSpec,
        earlier: &[EarlierOutputs],
        inherited: Vec<UnfinishedFile>,
    ) -> AttemptOutputs {
        let mut found = CollectedOutputs {
            left: lock(&self.left).remove(&key).unwrap_or_default(),
            ..CollectedOutputs::default()
        };
        let restored = workspace.restored(key).await;
        let stored = if workspace.shared {
            self.outputs_here(workspace, key, spec, &mut found).await
        } else {
            self.outputs_sent(key, spec, restored.as_ref(), &mut found).await
        };
        if let Err(error) = stored {
            found.not_stored(&error);
        }
        if let Some(tree) = &found.tree
            && let Some(restored) = &restored
            && spec.checkpointing().is_some()
        {
            // If this list of rewritten files cannot be made, the outputs that an earlier attempt has lost still count
            // as lost.
            found.report.written =
                self.written(workspace, key, tree, spec, earlier, restored).await.unwrap_or_default();
        }
        self.add_earlier(&mut found, spec, earlier, restored.as_ref()).await;
        let CollectedOutputs { tree, mut report, mut absent, left } = found;
        if let Some(tree) = &tree
            && let Ok(manifest) = tree.manifest().await
        {
            absent.retain(|(path, reason)| *reason != SkipReason::Missing || !manifest.leads_to(path));
            let kept = kept(spec);
            let mut files = manifest.entries().iter().filter(|entry| entry.kind != Kind::Folder);
            report.only_kept = files.all(|file| kept.iter().any(|folder| file.path.starts_with(folder)));
            let own = std::mem::take(&mut report.unfinished);
            report.unfinished = unfinished::among_outputs(&manifest, own, inherited, &kept);
        }
        if let Some(note) = note_of(&absent) {
            report.lacks(Shortfall::Absent, &note);
        }
        report.tree = tree.as_ref().and_then(describe);
        if report.shortfall == Some(Shortfall::LeftBehind) {
            report.left = left.served.as_ref().and_then(describe);
            lock(&self.left).insert(key, LeftBehind { tries: left.tries.saturating_add(1), ..left });
            self.datasets.forget(key);
        }
        report
    }

    async fn outputs_here(
        &self,
        workspace: &Workspace,
        key: AttemptKey,
        spec: &JobSpec,
        found: &mut CollectedOutputs,
    ) -> Result<(), Error> {
        let backend = self.backend.clone();
        let here = workspace.clone();
        let job = spec.clone();
        let limits = (self.trees.named_output_limits(), self.trees.output_limits());
        let (selection, loss, unfinished) = blocking(move || {
            let selection =
                select(&|| backend.job_user(&job).is_some(), &here, key, &job, declared(&job), limits);
            let loss = unsynced::loss(&here, key, &job, &selection);
            Ok((selection, loss, open_files::unfinished(&here.attempt(key))))
        })
        .await?;
        found.report.unfinished = unfinished;
        if let Some((shortfall, why)) = loss {
            found.report.lacks(shortfall, &why);
            return Ok(());
        }
        let Some(mut selection) = selection? else {
            found.folder_is_gone(key);
            return Ok(());
        };
        selection.with_times = self.trees.keeps_times();
        let folder = selection.folder.display().to_string();
        if selection.is_undecidable() {
            found.report.note = Some(FilesNote::RanInPlace(&folder).sentence());
            return Ok(());
        }
        let _turn = self.outputs.take(&spec.tenant).await;
        let is_stale = found.left.tries >= FIRST_RESCAN && found.left.tries.is_power_of_two();
        if is_stale {
            found.left.selected = None;
        }
        let (selection, selected) = match found.left.selected.take() {
            Some(selected) => (selection, selected),
            None => {
                workspace.reclaim(key).await;
                found.left.served = None;
                // Files that the job did not name must not reach a bucket.
                let here = workspace.clone();
                let exports = spec.files.as_ref().is_some_and(|files| files.outputs_to.is_some());
                let scan = move || {
                    if !exports && here.has(key) {
                        selection.add_new_files_if_misnamed(&here.attempt(key), limits.0);
                    }
                    let selected = Arc::new(selection.scan()?);
                    Ok((selection, selected))
                };
                blocking(scan).await?
            }
        };
        found.absent.clone_from(&selected.absent);
        if let Some(note) = &selected.note {
            found.report.lacks(Shortfall::LeftBehind, note);
        }
        // The user's own folder lives on, and its files may change.
        let is_disposable = selection.folder == workspace.files(key);
        match import(self.trees.store(), &selected.scan, is_disposable).await {
            Ok(tree) => found.tree = tree,
            Err(error) => found.not_stored(&error),
        }
        if found.report.shortfall == Some(Shortfall::LeftBehind) {
            let kept = kept(spec);
            let mut files =
                selected.scan.manifest().entries().iter().filter(|entry| entry.kind != Kind::Folder);
            found.report.left_only_kept = selected.note.is_none()
                && files.all(|file| kept.iter().any(|folder| file.path.starts_with(folder)));
            found
                .report
                .lacks(Shortfall::LeftBehind, &format!("the files remain at the cluster in {folder}"));
            if found.left.served.is_none() {
                let served = self.serve_in_place(selection, &selected).await;
                found.left.served = served
                    .inspect_err(|error| tracing::warn!(%key, "cannot serve outputs from {folder}: {error}"))
                    .ok();
            }
        }
        found.left.selected = Some(selected);
        Ok(())
    }

    async fn serve_in_place(
        &self,
        selection: OutputSelection,
        selected: &SelectedOutputs,
    ) -> Result<Hold, Error> {
        let all = if selected.is_over_limit {
            blocking(move || selection.scan_within(Limits::NONE, Limits::NONE)).await?
        } else {
            selected.scan.clone()
        };
        self.trees.store().register(&all).await
    }

    /// Takes over the outputs that the ranks' supervisors have sent, and merges the trees of a gang.
    async fn outputs_sent(
        &self,
        key: AttemptKey,
        spec: &JobSpec,
        restored: Option<&RestoredTrees>,
        found: &mut CollectedOutputs,
    ) -> Result<(), Error> {
        let mut ranks = self.backend.sent_outputs(key).await;
        if ranks.iter().any(|sent| sent.awaits_room) {
            found.not_stored(&Error::new(ErrorKind::DiskFull, ""));
            found.report.lacks(Shortfall::LeftBehind, "the files remain on the node that wrote them");
            return Ok(());
        }
        if ranks.is_empty() {
            found.folder_is_gone(key);
        }
        let is_gang = ranks.len() > 1;
        let unnamed = self.trees.output_limits();
        for (rank, sent) in ranks.iter_mut().enumerate() {
            found.report.unfinished.append(&mut sent.unfinished);
            // The limit has been raised since the pod started.
            if let Some(all) =
                sent.all.take_if(|all| all.bytes() <= unnamed.bytes && all.files() <= unnamed.files)
            {
                sent.tree = Some(all);
                sent.note = None;
            }
            let Some(note) = &sent.note else { continue };
            let note = if is_gang { format!("rank {rank}: {note}") } else { note.clone() };
            match (&sent.all, sent.is_lost) {
                (Some(_), _) => found
                    .report
                    .lacks(Shortfall::LeftBehind, &format!("{note}; the files remain at the cluster's peer")),
                (None, true) => found.report.lacks(Shortfall::Lost, &note),
                (None, false) => found.report.lacks(Shortfall::Dropped, &note),
            }
        }
        if ranks.iter().any(|sent| sent.lacks_paths) {
            // Only the pod knows the names that the patterns of an sbatch script stand for.
            let patterns = OutputFiles::kept(spec);
            let named = declared(spec)
                .into_iter()
                .filter(|path| patterns.iter().all(|pattern| path != Path::new(pattern)));
            found.absent = named.map(|path| (path, SkipReason::Missing)).collect();
        }
        let _turn = self.outputs.take(&spec.tenant).await;
        if ranks.iter().any(|sent| sent.all.is_some()) {
            let all = ranks.iter().map(|sent| sent.all.clone().or_else(|| sent.tree.clone()));
            found.left.served = self.merge_ranks(all.collect(), spec, restored).await?.0;
        }
        let (tree, renamed) =
            self.merge_ranks(ranks.into_iter().map(|sent| sent.tree).collect(), spec, restored).await?;
        found.tree = tree;
        remark_on_renamed(&mut found.report, &renamed);
        Ok(())
    }

    /// Merges the ranks' trees. Each rank began with the restored files of all ranks, so only its changes count. Also
    /// returns the files that had to be renamed.
    pub(super) async fn merge_ranks(
        &self,
        trees: Vec<Option<Hold>>,
        spec: &JobSpec,
        restored: Option<&RestoredTrees>,
    ) -> Result<(Option<Hold>, Vec<PathBuf>), Error> {
        let mut trees: Vec<_> =
            trees.into_iter().enumerate().filter_map(|(rank, tree)| Some((rank, tree?))).collect();
        if trees.len() < 2 {
            return Ok((trees.pop().map(|(_, tree)| tree), Vec::new()));
        }
        let store = self.trees.store();
        let base = restored.iter().flat_map(|restored| &restored.base).filter_map(|tree| store.hold(*tree));
        let base: Vec<Layer> = base.map(Layer::whole).collect();
        let base = if base.is_empty() { None } else { Some(store.overlay(base).await?) };
        let shards = Shards::of(spec);
        let kept = kept(spec);
        let is_shard = move |path: &Path| {
            shards.owner(path).is_some() && kept.iter().any(|folder| path.starts_with(folder))
        };
        store.unite(base, trees, is_shard).await.map(|(tree, renamed)| (Some(tree), renamed))
    }

    async fn store_logs(&self, key: AttemptKey, may_be_small: bool) -> Result<Option<CollectedLogs>, Error> {
        let _permit = self.logs.acquire().await;
        let backend = self.backend.clone();
        let scan = blocking(move || {
            let named = |(name, path): (PathBuf, PathBuf)| Some((PathBuf::from(name.file_name()?), path));
            let logs = backend.logs(key).unwrap_or_default();
            let positions = logs::position_files(&logs);
            let streams = logs.iter().filter(|file| log_files::age(file) == 0);
            let times = streams.flat_map(|log| log_times::stored_files(log));
            let plain = logs.iter().chain(&positions).map(|path| (path.clone(), path.clone()));
            let files: Vec<_> = plain.chain(times).filter_map(named).collect();
            // The backend has bounded the logs' sizes already.
            let scan = scan_files(&files, Limits::NONE)?;
            let small = if may_be_small { read_small_logs(key, &scan, &files) } else { None };
            Ok((scan, small))
        });
        let (scan, small) = scan.await?;
        if scan.manifest().bytes() == 0 {
            return Ok(None);
        }
        if let Some(small) = small {
            return Ok(Some(CollectedLogs::Small(Box::new(small))));
        }
        Ok(import(self.trees.store(), &scan, false)
            .await?
            .as_ref()
            .and_then(describe)
            .map(CollectedLogs::Tree))
    }
}

pub(super) fn remark_on_renamed(report: &mut AttemptOutputs, renamed: &[PathBuf]) {
    if let [first, rest @ ..] = renamed {
        let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
        report.remark(&format!(
            "ranks wrote different files under one name, so some were renamed: {:.120}{more}",
            path_text(first)
        ));
    }
}

/// Returns none if the scanned files are too large for a record, or cannot be read as they were scanned. Blocks.
fn read_small_logs(key: AttemptKey, scan: &Scan, files: &[(PathBuf, PathBuf)]) -> Option<SmallLogs> {
    let tree = Tree { id: scan.id(), files: scan.manifest().files(), bytes: Bytes(scan.manifest().bytes()) };
    if tree.bytes.0 > SmallLogs::BYTES_MAX {
        return None;
    }
    let mut contents = Vec::new();
    for (name, path) in files {
        let mut content = Vec::new();
        shared_folder::open_file(path).ok()?.take(SmallLogs::BYTES_MAX + 1).read_to_end(&mut content).ok()?;
        contents.push((name.to_str()?, content));
    }
    SmallLogs::new(key.epoch, tree, &contents)
}

/// Copies these paths of a running attempt's working folder into the store's cache, skipping those that do not exist.
/// Run it on the runtime for bulk work.
pub async fn store_live_paths(
    backend: Arc<dyn Backend>,
    store: &Store,
    limits: Limits,
    key: AttemptKey,
    spec: &JobSpec,
    paths: Vec<PathBuf>,
) -> Result<Tree, Error> {
    let spec = spec.clone();
    let selected = blocking(move || {
        let workspace = backend.workspace().filter(|workspace| workspace.shared);
        let selection = workspace.map(|here| {
            select(&|| backend.job_user(&spec).is_some(), &here, key, &spec, paths, (limits, limits))
        });
        let unseen = "the peer cannot see the working folder of this attempt. Fetch the path from a checkpoint, or wait for the job's end";
        let selection = selection.transpose()?.flatten().filter(|selection| !selection.paths.is_empty());
        selection.ok_or_else(|| Error::new(ErrorKind::NotFound, unseen))?.scan()
    });
    let SelectedOutputs { scan, note, is_over_limit, .. } = selected.await?;
    if is_over_limit {
        let bytes = Bytes(limits.bytes);
        let files = limits.files;
        let why =
            format!("at most {bytes} and {files} files can be fetched from a running job. Name fewer paths");
        return Err(Error::new(ErrorKind::TooLarge, why));
    }
    if let Some(note) = note {
        return Err(Error::new(ErrorKind::NotFound, note.replacen("not kept:", "cannot fetch", 1)));
    }
    let tree = store.import(&scan).await?;
    Ok(Tree { id: tree.id(), files: tree.files(), bytes: Bytes(tree.bytes()) })
}

pub(super) async fn import(store: &Store, scan: &Scan, by_links: bool) -> Result<Option<Hold>, Error> {
    if scan.manifest().files() == 0 {
        return Ok(None);
    }
    let tree = if by_links { store.import_by_links(scan).await? } else { store.import(scan).await? };
    Ok(Some(tree))
}

/// A tree without files counts as none.
pub(super) fn describe(tree: &Hold) -> Option<Tree> {
    (tree.files() > 0).then(|| Tree { id: tree.id(), files: tree.files(), bytes: Bytes(tree.data_bytes()) })
}
