//! Gets a job's code ready before its attempt starts.
//!
//! Staging can outlast a lease, so it never starts the attempt itself. When the code is ready, it asks the core to
//! repeat `Start`. The core does so only under a current lease, and in order with `Stop` and `Rebind`. Nothing here
//! needs to survive a restart: the core repeats `Start`, and staging begins again unless the backend has the attempt.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use starling_base::{Bytes, Span};
use starling_data::{Error, ErrorKind, Hold, Kind, Manifest};
use starling_host::clock;
use starling_model::flow::{Class, Flow};
use starling_model::staging::{Part, PartKind, PartState, Staging};
use starling_model::{JobSpec, Outcome};
use starling_protocol::api::{AttemptKey, StartCommand};
use starling_protocol::{BackendCommand, BackendEvent};
use tokio_util::sync::DropGuard;

use super::{JobFiles, Workspace, blocking};
use crate::hold::open;

/// How often progress is reported, and how often a ready attempt asks to be started.
const TICK: Duration = Duration::from_secs(1);
/// The longest pause between two tries to get the code.
const PAUSE_MAX: Span = Span::secs(8);
/// The folder from which Slurm says that a script was submitted.
const SUBMIT_DIR: &str = "SLURM_SUBMIT_DIR";

/// An attempt with files, from its first `Start` until it is stopped or forgotten.
pub(super) struct Stage {
    state: State,
    /// Ends the staging task when it is dropped. None once the backend has the attempt.
    task: Option<DropGuard>,
}

#[derive(Clone)]
enum State {
    Preparing,
    Ready(Place),
    Failed(Outcome),
}

/// Where an attempt runs.
#[derive(Clone)]
enum Place {
    /// In the job's own `workdir`.
    Workdir,
    /// In a working folder made for it.
    Folder(PathBuf),
    /// Where the backend decides. Its guards fetch the code, which must stay in the store until then.
    Backend { _code: Option<Hold> },
}

impl Stage {
    /// Whether the backend has yet to hear of the attempt.
    pub(super) fn is_early(&self) -> bool {
        self.task.is_some()
    }
}

impl JobFiles {
    pub(super) async fn start(self: &Arc<Self>, mut start: Box<StartCommand>) {
        let key = start.key;
        let Some(workspace) = self.workspace.clone() else {
            return self
                .end(key, Outcome::NotStarted("this cluster's backend cannot run jobs with files".into()))
                .await;
        };
        let known = open(&self.stages).get(&key).map(|stage| stage.state.clone());
        let place = match known {
            Some(State::Preparing) => return,
            Some(State::Failed(outcome)) => return self.end(key, outcome).await,
            Some(State::Ready(place)) => place,
            None => {
                let code = start.spec.code().map(|code| code.id);
                let needed = code.is_some() || (workspace.shared && start.spec.workdir.is_none());
                let dir = workspace.attempt(key);
                if needed && blocking(move || Ok(dir.is_absent())).await.unwrap_or(true) {
                    return self.begin(workspace, *start);
                }
                // There is nothing to stage, or the backend has the attempt and ignores this command's spec.
                let fetched_later = code.filter(|_| !workspace.shared);
                Place::Backend { _code: fetched_later.and_then(|code| self.trees.store().hold(code)) }
            }
        };
        match &place {
            Place::Workdir => name_submit_dir(&mut start.spec),
            Place::Folder(folder) => run_in(&mut start.spec, folder),
            Place::Backend { .. } => {}
        }
        open(&self.stages).insert(key, Stage { state: State::Ready(place), task: None });
        self.backend.command(BackendCommand::Start(start)).await;
    }

    fn begin(self: &Arc<Self>, workspace: Workspace, start: StartCommand) {
        let (key, task, this) = (start.key, self.cancel.child_token(), self.clone());
        let stage = Stage { state: State::Preparing, task: Some(task.clone().drop_guard()) };
        open(&self.stages).insert(key, stage);
        self.spawn(&task, async move {
            let state = match this.prepare_and_report(&workspace, &start).await {
                Ok(place) => State::Ready(place),
                Err(error) => {
                    workspace.remove(key).await;
                    let why = format!("this cluster could not prepare the job's files: {error}");
                    // A holder may come back at any time. Other causes count towards the limit on failed starts.
                    State::Failed(match error.kind {
                        ErrorKind::Network | ErrorKind::NotFound | ErrorKind::Busy => Outcome::Refused(why),
                        _ => Outcome::NotStarted(why),
                    })
                }
            };
            match open(&this.stages).get_mut(&key).filter(|stage| stage.is_early()) {
                Some(stage) => stage.state = state.clone(),
                None => return,
            }
            if let State::Failed(outcome) = state {
                return this.end(key, outcome).await;
            }
            loop {
                this.core.start_again(key.job).await;
                tokio::time::sleep(TICK).await;
            }
        });
    }

    async fn end(&self, key: AttemptKey, outcome: Outcome) {
        let at = clock::wall();
        self.core.report(BackendEvent::Ended { key, outcome, started_at: None, at }).await;
    }

    async fn prepare_and_report(&self, workspace: &Workspace, start: &StartCommand) -> Result<Place, Error> {
        let mut part = Part::needed(PartKind::Data, "uploaded code");
        (part.state, part.from) = (PartState::Comes, Some(clock::wall()));
        part.total = start.spec.code().map(|code| code.bytes);
        let part = Mutex::new(part);
        let report = || async {
            if let Some(code) = start.spec.code() {
                let mut part = open(&part).clone();
                part.done = part.done.or_else(|| Some(Bytes(self.trees.progress(code.id)?.done)));
                let staging = Box::new(Staging { parts: vec![part], at: clock::wall() });
                self.core.report(BackendEvent::Staging { key: start.key, staging }).await;
            }
        };
        let mut prepared = std::pin::pin!(self.prepare_patiently(workspace, start, &part));
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let place = loop {
            tokio::select! { biased;
                place = &mut prepared => break place?,
                _ = ticks.tick() => report().await,
            }
        };
        {
            let mut part = open(&part);
            (part.state, part.done, part.note) = (PartState::There, part.total, String::new());
            match place {
                Place::Workdir => (part.from, part.note) = (None, "it runs in its own folder".into()),
                _ => part.to = Some(clock::wall()),
            }
        }
        report().await;
        Ok(place)
    }

    /// Tries again while the trouble may pass: a holder that restarts, or a damaged copy that a fetch repairs.
    async fn prepare_patiently(
        &self,
        workspace: &Workspace,
        start: &StartCommand,
        part: &Mutex<Part>,
    ) -> Result<Place, Error> {
        let (mut pause, mut failing_since) = (Span::millis(250), None);
        loop {
            let error = match self.prepare(workspace, start).await {
                Ok(place) => return Ok(place),
                Err(error) => error,
            };
            let now = clock::now();
            if now.since(*failing_since.get_or_insert(now)) >= self.patience
                || error.kind == ErrorKind::TooLarge
            {
                return Err(error);
            }
            open(part).note = format!("trying again: {error}");
            tokio::time::sleep(pause.to_std()).await;
            pause = pause.scale(2, 1).min(PAUSE_MAX);
        }
    }

    async fn prepare(&self, workspace: &Workspace, start: &StartCommand) -> Result<Place, Error> {
        let (key, spec) = (start.key, &start.spec);
        let mut code = None;
        if let Some(tree) = spec.code() {
            if workspace.shared && self.shares_workdir(start).await? {
                workspace.remove(key).await;
                return Ok(Place::Workdir);
            }
            let flow = Flow::of_job(Class::Start, spec, "code");
            code = Some(self.trees.fetch(tree.id, &start.code_from, &flow).await?);
        }
        if !workspace.shared {
            return Ok(Place::Backend { _code: code });
        }
        let _permit = self.checkouts.acquire().await;
        workspace.create(key, code.as_ref(), spec.image.clone()).await?;
        Ok(Place::Folder(workspace.files(key)))
    }

    /// Whether the job's `workdir` at this cluster is the folder that was uploaded.
    async fn shares_workdir(&self, start: &StartCommand) -> Result<bool, Error> {
        let (Some(workdir), Some(code)) = (&start.spec.workdir, start.spec.code()) else { return Ok(false) };
        let (workdir, probe) = (PathBuf::from(workdir), PathBuf::from(workdir));
        if !blocking(move || Ok(probe.is_absolute() && probe.is_dir())).await? {
            return Ok(false);
        }
        let manifest = self.trees.manifest(code.id, &start.code_from).await?;
        blocking(move || Ok(resembles(&workdir, &manifest))).await
    }
}

/// Whether a folder has most of a tree's top-level entries. Asking for all of them would move a job out of its folder
/// just because somebody deleted an old log file while it was queued. Blocks.
fn resembles(folder: &Path, tree: &Manifest) -> bool {
    let (mut all, mut found) = (0, 0);
    for entry in tree.entries().iter().filter(|entry| entry.path.iter().count() == 1) {
        let meta = folder.join(&entry.path).symlink_metadata();
        all += 1;
        found += usize::from(meta.is_ok_and(|meta| meta.is_dir() == (entry.kind == Kind::Folder)));
    }
    all == 0 || found * 2 > all
}

fn name_submit_dir(spec: &mut JobSpec) {
    if let Some(workdir) = &spec.workdir {
        spec.env.entry(SUBMIT_DIR.into()).or_insert_with(|| workdir.clone());
    }
}

/// Makes a job run in `folder`. If that replaces its `workdir`, variables that name the uploaded folder follow it.
pub fn run_in(spec: &mut JobSpec, folder: &Path) {
    name_submit_dir(spec);
    let Some(original) = spec.workdir.replace(folder.display().to_string()) else { return };
    for (name, value) in &mut spec.env {
        // Other paths below the folder may name things that were not uploaded, or must outlive the attempt.
        if name == SUBMIT_DIR || Path::new(value) == Path::new(&original) {
            *value = folder.display().to_string();
        }
    }
}
