//! The courier: a child process of a pod's guard (supervisor) that moves the job's files to and from the peer.
//!
//! The guard starts it once for each [`Step`]. It keeps no state of its own besides the files in the pod, so it may be
//! killed at any time.

mod datasets;
pub mod delivery;
mod prefill;
mod snapshots;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::{fs, io, thread};

use data_encoding::HEXLOWER;
use starling_base::text::words;
use starling_base::{Span, TreeId, lock};
use starling_data::{Error, ErrorKind, Manifest, Progress, Scan};
use starling_model::record::files::NOTE_BYTES_MAX;
use starling_model::spec::reserved;
use starling_os::clock;
use starling_spool::Spool;
use tokio_util::sync::CancellationToken;

pub(crate) use self::datasets::choose_mounts;
pub use self::prefill::Prefill;
use crate::attempts::folder::{AttemptDir, GuardSpec, read_json, write_json_unsynced};
use crate::attempts::output_names;
use crate::files::channel::{self, OutputsReport, TRANSFERS, TransferNews, TransferReport, Transfers};
use crate::files::gang_restore::GangRestore;
use crate::files::workspace::folder::date_code;
use crate::files::workspace::selection::OutputSelection;
use crate::files::workspace::unsaved::OutputBaseline;
use crate::guard::remote::{Asker, LineFile, What};
use crate::guard::{own_log, pod};
use crate::program::step;

/// Tells the child which [`Step`] to take.
pub const STEP_VARIABLE: &str = "STARLING_GUARD_TRANSFER";
/// The process id of the guard that [`Step::Run`] dies with, because that step never ends by itself.
pub(crate) const GUARD_VARIABLE: &str = "STARLING_GUARD_TRANSFER_FOR";
/// The file in which the child says why it failed.
pub(crate) const FAILURE: &str = "transfer-failure.json";
/// The file that lists the code as it was fetched.
const MANIFEST: &str = "code.manifest";
/// How long the peer may be unreachable before a start is given up, so that the job can run elsewhere.
const FETCH_PATIENCE: Span = Span::secs(120);
/// How long the peer may be unreachable while outputs and snapshots are sent. It is long, because they exist nowhere
/// else.
pub(crate) const SEND_PATIENCE: Span = Span::secs(3_600);
/// The pause before a failed request is repeated.
pub(crate) const PAUSE: Span = Span::secs(1);

/// Lengthens a wait for the peer to the longest absence that the job could survive: its grace period plus its pause
/// limit.
pub(crate) fn outlasting(patience: Span, spec: &GuardSpec) -> Span {
    let limit = reserved::PAUSE_LIMIT.get(spec);
    limit.zip(spec.grace).map_or(patience, |(limit, grace)| patience.max(limit + grace))
}

/// What the child does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// In an init container: fills the node's cache of datasets. Its folder is the pod's Secret.
    Cache,
    /// Fetches what the program needs at its start.
    Fetch,
    /// Runs beside the program until it is killed.
    Run,
    /// Sends the remaining snapshots.
    HandOver,
    /// Sends the remaining snapshots, but soon gives up on a peer that does not answer.
    HandOverBriefly,
    /// Sends the outputs.
    Send,
}

impl Step {
    const ALL: [Self; 6] =
        [Self::Cache, Self::Fetch, Self::Run, Self::HandOver, Self::HandOverBriefly, Self::Send];

    /// The step's value in [`STEP_VARIABLE`].
    pub fn name(self) -> &'static str {
        match self {
            Self::Cache => "cache",
            Self::Fetch => "fetch",
            Self::Run => "run",
            Self::HandOver => "hand-over",
            Self::HandOverBriefly => "hand-over-briefly",
            Self::Send => "send",
        }
    }
}

/// The courier's main function.
pub(crate) fn main(dir: &Path, step: &str) -> ExitCode {
    if step == Prefill::NAME {
        return prefill::main(dir);
    }
    let dir = AttemptDir::new(dir.to_owned());
    let step = Step::ALL.into_iter().find(|known| known.name() == step);
    let work = || -> anyhow::Result<()> {
        let step = step.ok_or_else(|| anyhow::anyhow!("{STEP_VARIABLE} names no known step"))?;
        if let Ok(guard) = std::env::var(GUARD_VARIABLE) {
            step::tie_to(&guard).map_err(io::Error::other)?;
        }
        let courier = Arc::new(Courier::new(dir.clone(), step)?);
        if step != Step::Send {
            let reporter = courier.clone();
            thread::Builder::new().spawn(move || reporter.report_regularly())?;
        }
        match step {
            Step::Cache => courier.fill_cache(),
            Step::Fetch => courier.fetch(),
            Step::Run => courier.run(),
            Step::HandOver | Step::HandOverBriefly => courier.hand_over(step == Step::HandOverBriefly),
            Step::Send => courier.send(),
        }
    };
    let Err(error) = work() else { return ExitCode::SUCCESS };
    if matches!(step, Some(Step::Cache | Step::Run)) {
        // The guard does not wait for these two steps. A failed init container would fail the pod, which can do without
        // the cache.
        own_log::note(&format!("moving the job's files failed: {error}"));
        return ExitCode::SUCCESS;
    }
    // If this fails too, the guard reports the exit code.
    let _ = write_json_unsynced(&dir.file(FAILURE), &words(&error.to_string(), NOTE_BYTES_MAX));
    ExitCode::FAILURE
}

/// What an agent tells a courier that is one of its threads. A pod's courier is killed instead.
#[derive(Clone, Default)]
pub struct Milestones {
    /// The rank has ended.
    pub ended: CancellationToken,
    /// The peer no longer knows the attempt.
    pub forgotten: CancellationToken,
}

/// The state that a courier's threads share. Each has a connection of its own, so that a dataset never delays a
/// snapshot.
struct Courier {
    dir: AttemptDir,
    spec: GuardSpec,
    transfers: Transfers,
    addresses: Vec<String>,
    token: String,
    asker: Mutex<Asker>,
    /// What the next report will say.
    state: Mutex<TransferReport>,
    /// The peer's last answer.
    news: Mutex<TransferNews>,
    runtime: tokio::runtime::Runtime,
    milestones: Milestones,
}

impl Courier {
    fn new(dir: AttemptDir, step: Step) -> anyhow::Result<Self> {
        let (spec, transfers) = match step {
            Step::Cache => pod::parse_spec(read_json(&dir.file("spec.json"))?)?,
            _ => (dir.spec()?, Some(read_json(&dir.file(TRANSFERS))?)),
        };
        Self::with(dir, spec, transfers, Milestones::default())
    }

    fn with(
        dir: AttemptDir,
        spec: GuardSpec,
        transfers: Option<Transfers>,
        milestones: Milestones,
    ) -> anyhow::Result<Self> {
        let (line, transfers) =
            spec.remote.clone().zip(transfers).ok_or_else(|| io::Error::other("the spec names no files"))?;
        Ok(Self {
            addresses: read_json::<LineFile>(&line.line)?.addresses,
            token: channel::token(spec.key, &HEXLOWER.decode(line.secret.as_bytes())?),
            asker: Mutex::new(Asker::new(spec.key, line, dir.clone())),
            milestones,
            state: Mutex::default(),
            news: Mutex::default(),
            runtime: tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?,
            dir,
            spec,
            transfers,
        })
    }

    fn connect(&self) -> Result<starling_data::Remote, Error> {
        channel::connect(self.addresses.clone(), &self.transfers.certificate, &self.token)
    }

    fn spool(&self) -> Option<Spool> {
        self.transfers.checkpoints.as_ref().map(|checkpoints| Spool::at(&checkpoints.spool))
    }

    /// The folders of the job's own that are stored with its checkpoints.
    fn kept(&self) -> Vec<PathBuf> {
        self.transfers
            .checkpoints
            .iter()
            .flat_map(|checkpoints| &checkpoints.kept)
            .map(PathBuf::from)
            .collect()
    }

    /// Sends a message to the peer, and fails unless the peer answers.
    fn say(&self, what: What) -> Result<Option<TransferNews>, Error> {
        if self.milestones.forgotten.is_cancelled() {
            return Err(Error::new(ErrorKind::Denied, "the peer has forgotten the attempt"));
        }
        let mut asker = lock(&self.asker);
        let told = asker.confirm(what);
        told.map(|told| told.files).ok_or_else(|| Error::new(ErrorKind::Network, asker.trouble()))
    }

    fn fetch(self: &Arc<Self>) -> anyhow::Result<()> {
        if let Some(code) = self.transfers.code {
            let manifest = self.download(code, &self.spec.workdir)?;
            date_code(&self.spec.workdir, &manifest, &self.spec);
            fs::write(self.dir.file(MANIFEST), manifest.encode())?;
        }
        // Without uploaded code, the folder may lie on a volume that has newer files.
        let workdir = &self.spec.workdir;
        let is_own = self.transfers.code.is_some();
        let mut earlier = None;
        if let Some(tree) = self.transfers.earlier_outputs {
            let peer = self.connect()?;
            let (manifest, _) = patiently(FETCH_PATIENCE, |moved| {
                let folder = workdir.clone();
                let wanted = move |path: &Path| is_own || folder.join(path).symlink_metadata().is_err();
                self.runtime.block_on(peer.download_selected(
                    tree,
                    workdir,
                    wanted,
                    self.progress_callback(moved),
                ))
            })?;
            earlier = Some(manifest);
        }
        if let Some(checkpoints) = &self.transfers.checkpoints
            && let Some(spool) = self.spool()
        {
            spool.create(&checkpoints.settings)?;
            if let Some(tree) = checkpoints.restore
                && checkpoints.settings.lockstep
            {
                let peer = self.connect()?;
                let rank = (self.spec.key, self.spec.first_rank);
                let restore = GangRestore { peer: &peer, peer_addresses: &self.addresses, rank, cache: None };
                patiently(FETCH_PATIENCE, |moved| {
                    self.runtime.block_on(restore.run(tree, &spool, self.progress_callback(moved)))
                })?;
            } else if let Some(tree) = checkpoints.restore {
                self.download(tree, &spool.folder())?;
            }
            if !checkpoints.kept.is_empty() {
                let workdir = fs::create_dir_all(workdir).and_then(|()| workdir.canonicalize())?;
                if !is_own {
                    spool.restore_into_user_folder(&workdir, &checkpoints.kept)?;
                }
                spool.keep(&workdir, &checkpoints.kept)?;
                if self.transfers.code.is_none() {
                    spool.create_kept_folders()?;
                }
            }
            if checkpoints.job_commits {
                spool.expect_commits()?;
            }
            spool.restored()?;
            if is_own || !self.transfers.outputs.is_empty() {
                OutputBaseline::record(
                    &spool,
                    Some(workdir.clone()),
                    self.transfers.outputs.clone(),
                    self.kept(),
                    &|file| {
                        is_own && !self.transfers.outputs.is_empty()
                            || earlier.as_ref().is_some_and(|earlier| earlier.entry(&file.path).is_some())
                    },
                )?;
            }
        }
        self.fetch_datasets()?;
        // This only completes the progress that users see.
        let _ = self.report(None);
        Ok(())
    }

    fn download(self: &Arc<Self>, tree: TreeId, folder: &Path) -> Result<Arc<Manifest>, Error> {
        let peer = self.connect()?;
        let download = |moved: &TransferProgress| {
            self.runtime.block_on(peer.download(tree, folder, self.progress_callback(moved)))
        };
        Ok(patiently(FETCH_PATIENCE, download)?.0)
    }

    /// A callback that records a transfer's progress, both for the next report and in `moved`.
    fn progress_callback(
        self: &Arc<Self>,
        moved: &TransferProgress,
    ) -> impl Fn(Progress) + Send + Sync + 'static {
        let this = self.clone();
        let note = moved.watch();
        move |progress| {
            lock(&this.state).fetching = Some((progress.done, progress.total));
            note(progress);
        }
    }

    fn run(self: &Arc<Self>) -> anyhow::Result<()> {
        self.bring_datasets()?;
        loop {
            match self.spool() {
                Some(spool) => self.send_snapshots_as_they_come(&spool),
                None => thread::park(),
            }
        }
    }

    fn send(&self) -> anyhow::Result<()> {
        let Transfers { code, outputs, except, limits, unnamed_limits, with_times, .. } = &self.transfers;
        if self.transfers.keeps_new_files {
            let all = OutputSelection::of_new_files(self.spec.workdir.clone(), except, *limits, *with_times);
            return self.send_selection(all).map(drop);
        }
        let read = || anyhow::Ok(Manifest::decode(&fs::read(self.dir.file(MANIFEST))?)?);
        let code = match code {
            Some(_) if outputs.is_empty() => Some(read()?),
            _ => read().ok(),
        };
        let selection = OutputSelection {
            folder: self.spec.workdir.clone(),
            paths: output_names::fill_in(&self.dir, outputs),
            code,
            written: None,
            takes_all: false,
            except: except.clone(),
            kept: self.kept(),
            limits: *limits,
            unnamed_limits: unnamed_limits.unwrap_or(*limits),
            readable: None,
            with_times: *with_times,
        };
        self.send_selection(selection).map(drop)
    }

    /// Returns whether the peer has every selected file.
    fn send_selection(&self, mut selection: OutputSelection) -> anyhow::Result<bool> {
        let Transfers { outputs, limits, unnamed_limits, .. } = &self.transfers;
        // In a gang, another rank may have written the named path.
        let alone = self.spec.remote.as_ref().is_none_or(|line| line.part.is_empty());
        let has_code = selection.code.is_some() || selection.written.is_some();
        if alone
            && has_code
            && let Some(limits) = *unnamed_limits
        {
            selection.add_new_files_if_misnamed(&self.dir, limits);
        }
        let selected = selection.scan()?;
        // A pod's files vanish with it, so those over the lower limit, which is for unnamed outputs, are sent too and
        // stay at the peer.
        let has_more = selected.is_over_limit && outputs.is_empty() && !selection.takes_all;
        let all = if has_more { selection.scan_within(*limits, *limits).ok() } else { None };
        let all = all.filter(|all| !all.skipped().iter().any(|path| path.reason.is_loss()));
        let scan = Some(selected.scan).filter(|scan| scan.manifest().files() > 0);
        let report = OutputsReport {
            tree: scan.as_ref().map(Scan::id),
            all: all.as_ref().map(Scan::id),
            lacks_paths: !selected.absent.is_empty(),
            lacks_room: false,
            unfinished: crate::guard::checkpoints::open_files::unfinished(&self.dir),
            note: selected.note,
            done: false,
        };
        let peer = self.connect()?;
        // A pod must not keep its GPUs for long because of files that nobody asked for.
        let patience =
            if selection.takes_all { FETCH_PATIENCE } else { outlasting(SEND_PATIENCE, &self.spec) };
        patiently(patience, |moved| {
            self.say(What::Outputs(report.clone()))?;
            let push = |scan: &Scan| self.runtime.block_on(peer.push(scan, moved.watch())).map(drop);
            // The pod has the only copy, so it also waits for room on the peer's disk.
            scan.iter().try_for_each(push).map_err(|error| match error.kind {
                ErrorKind::DiskFull => {
                    // If this report is lost, the next try repeats it.
                    let _ = self.say(What::Outputs(OutputsReport { lacks_room: true, ..report.clone() }));
                    Error::new(ErrorKind::Busy, error.message)
                }
                _ => error,
            })?;
            all.iter().try_for_each(push)
        })?;
        Ok(report.note.is_none() || all.is_some())
    }
}

/// The furthest progress, in bytes, of all tries of one transfer.
#[derive(Default)]
struct TransferProgress(Arc<AtomicU64>);

impl TransferProgress {
    fn watch(&self) -> impl Fn(Progress) + Send + Sync + 'static + use<> {
        let most = self.0.clone();
        move |progress| {
            most.fetch_max(progress.done, Ordering::Relaxed);
        }
    }
}

/// Repeats a transfer while the peer is unreachable or busy, until it has made no progress for `patience`. Each try
/// resumes the one before.
fn patiently<T>(
    patience: Span,
    mut transfer: impl FnMut(&TransferProgress) -> Result<T, Error>,
) -> Result<T, Error> {
    let moved = TransferProgress::default();
    let mut stuck = None;
    loop {
        match transfer(&moved) {
            Err(error) if matches!(error.kind, ErrorKind::Network | ErrorKind::Busy) => {
                let now = clock::now();
                let done = moved.0.load(Ordering::Relaxed);
                let since = match stuck {
                    Some((since, done_then)) if done_then == done => since,
                    _ => now,
                };
                stuck = Some((since, done));
                if now.since(since) >= patience {
                    return Err(error);
                }
                thread::sleep(PAUSE.to_std());
            }
            result => return result,
        }
    }
}
