//! Sends a rank's snapshots and outputs from a plain server to the peer. The courier, the code that moves those files,
//! runs here in a thread of the server's agent.
//!
//! The guard (the rank's supervisor) cannot run the courier on a shared machine: its children live in the job's
//! namespaces, and end with them. The agent also outlasts a killed guard or a reboot, and knows which files the job may
//! have sent.

use std::sync::Arc;
use std::{fs, thread};

use starling_base::lock;
use starling_base::text::words;
use starling_data::{Error, ErrorKind};
use starling_model::record::files::NOTE_BYTES_MAX;
use starling_model::{JobSpec, Outcome};
use starling_protocol::api::AttemptKey;

use super::{Courier, Milestones, SEND_PATIENCE, patiently};
use crate::files::channel::{OutputsReport, Transfers};
use crate::files::workspace::Workspace;
use crate::files::workspace::selection::{OutputSelection, select};
use crate::guard::remote::What;

/// Marks an attempt's folder once the peer has all that the rank wrote.
const SENT: &str = "sent";

/// The files of one rank that has started.
pub struct FileDelivery {
    /// The workspace that has the rank's folders.
    pub workspace: Workspace,
    /// The rank's name at the agent's local backend.
    pub key: AttemptKey,
    /// The job that it belongs to.
    pub job: JobSpec,
    /// What is sent, and where to.
    pub transfers: Transfers,
    /// Tells the thread when the rank has ended, or the peer no longer knows the attempt.
    pub milestones: Milestones,
}

/// Keeps a rank's folders for as long as its logs, if they may have the only copy of a result. Blocks.
pub fn keep_unsent(workspace: &Workspace, key: AttemptKey, outcome: &Outcome) {
    let dir = workspace.attempt(key);
    let runs_again = matches!(outcome, Outcome::Stopped(_) | Outcome::NotStarted(_) | Outcome::Refused(_));
    if !runs_again
        && matches!(dir.started(), Ok(Some(_)))
        && !dir.file(SENT).exists()
        && !dir.spec().is_ok_and(|spec| spec.replica)
    {
        keep(workspace, key);
    }
}

fn keep(workspace: &Workspace, key: AttemptKey) {
    if workspace.keep(key) | workspace.keep_spool(key) {
        tracing::warn!(
            "not all files of a job have reached the peer, so they stay in {}",
            workspace.files(key).display()
        );
    }
}

/// Repeats `work` for as long as the network fails. The machine holds nothing but files for an ended rank, so it can
/// wait until the peer is back.
fn persistently<T>(work: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    loop {
        match work() {
            Err(error)
                if error.downcast_ref::<Error>().is_some_and(|error| error.kind == ErrorKind::Network) => {}
            result => return result,
        }
    }
}

impl FileDelivery {
    /// Starts the thread, which ends when everything is sent or the peer has forgotten the attempt. Blocks briefly.
    pub fn start(mut self) -> anyhow::Result<thread::JoinHandle<()>> {
        let dir = self.workspace.attempt(self.key);
        let spec = dir.spec()?;
        if let Some(plan) = &mut self.transfers.checkpoints {
            plan.spool = self.workspace.spool(self.key).root().into();
        }
        let run = move || {
            let courier = Courier::with(dir, spec, Some(self.transfers.clone()), self.milestones.clone());
            if let Err(error) = courier.and_then(|courier| self.run(&Arc::new(courier)))
                && !self.milestones.forgotten.is_cancelled()
            {
                tracing::warn!(key = %self.key, "cannot send a rank's files: {error}");
                keep(&self.workspace, self.key);
            }
        };
        Ok(thread::Builder::new().spawn(run)?)
    }

    /// Sends the snapshots as they come, and then the outputs. Unsynced files are not sent, so the peer takes them for
    /// lost when the thread has ended.
    fn run(&self, courier: &Arc<Courier>) -> anyhow::Result<()> {
        let Self { workspace, key, milestones, .. } = self;
        let mut is_whole = true;
        if workspace.is_unsynced(*key) {
            return Ok(());
        }
        if let Some(spool) = courier.spool() {
            let reporter = courier.clone();
            thread::Builder::new().spawn(move || reporter.report_regularly())?;
            while !milestones.ended.is_cancelled() && !milestones.forgotten.is_cancelled() {
                courier.send_snapshots_as_they_come(&spool);
            }
            if workspace.is_unsynced(*key) {
                return Ok(());
            }
            courier
                .runtime
                .block_on(futures::future::join(workspace.reclaim(*key), workspace.reclaim_spool(*key)));
            let before = lock(&courier.state).problem.clone();
            is_whole =
                persistently(|| courier.hand_over(false)).is_ok() && lock(&courier.state).problem == before;
        }
        courier.runtime.block_on(workspace.reclaim(*key));
        let sent = loop {
            match persistently(|| self.send_outputs(courier)) {
                // The peer is busy or its disk is full, so try again.
                Err(error)
                    if error.downcast_ref::<Error>().is_some_and(|error| error.kind == ErrorKind::Busy) => {}
                sent => break sent,
            }
        };
        let has_all = matches!(sent, Ok(true));
        if is_whole && has_all {
            // Without the mark, the folders merely stay longer.
            let _ = fs::write(courier.dir.file(SENT), "")
                .and_then(|()| crate::attempts::folder::sync(courier.dir.path()));
        } else if !milestones.forgotten.is_cancelled() {
            keep(workspace, *key);
        }
        let cause =
            sent.err().map(|why| format!("the outputs could not be sent: {why}; ")).unwrap_or_default();
        let note = format!("{cause}the files remain on its node in {}", courier.spec.workdir.display());
        let report = OutputsReport {
            note: (!has_all).then(|| words(&note, NOTE_BYTES_MAX)),
            done: true,
            ..Default::default()
        };
        persistently(|| Ok(patiently(SEND_PATIENCE, |_| courier.say(What::Outputs(report.clone())))?))
            .map(drop)
    }

    /// Sends the files of a job that asks for no outputs. What is missing of them keeps no folder on this machine.
    fn send_new_files(&self, courier: &Courier) -> anyhow::Result<()> {
        if courier.dir.file(SENT).exists() || !self.workspace.has_new_files(self.key) {
            return Ok(());
        }
        let send = || -> anyhow::Result<()> {
            let Transfers { limits, with_times, .. } = &self.transfers;
            for selection in self.workspace.select_new_files(self.key, &self.job, *limits, *with_times)? {
                courier.send_selection(selection)?;
            }
            Ok(())
        };
        let Err(error) = send() else { return Ok(()) };
        if error.downcast_ref::<Error>().is_some_and(|error| error.kind == ErrorKind::Network) {
            return Err(error);
        }
        let note = Some(words(&format!("its new files could not be sent: {error}"), NOTE_BYTES_MAX));
        // If this fails, the peer has forgotten the attempt or finds that the files have not come.
        let _ = courier.say(What::Outputs(OutputsReport { note, done: true, ..Default::default() }));
        Ok(())
    }

    /// Sends the outputs, and returns whether nothing was left out.
    fn send_outputs(&self, courier: &Courier) -> anyhow::Result<bool> {
        if self.transfers.keeps_new_files {
            return self.send_new_files(courier).map(|()| true);
        }
        let Transfers { outputs, limits, unnamed_limits, .. } = &self.transfers;
        if !self.job.files.as_ref().is_some_and(|files| files.has_outputs())
            || courier.dir.file(SENT).exists()
        {
            return Ok(true);
        }
        let limits = (*limits, unnamed_limits.unwrap_or(*limits));
        match select(&|| false, &self.workspace, self.key, &self.job, outputs.clone(), limits)? {
            Some(selection) if selection.is_undecidable() => Ok(true),
            Some(selection) => {
                courier.send_selection(OutputSelection { with_times: self.transfers.with_times, ..selection })
            }
            None => Err(anyhow::anyhow!("its working folder is gone")),
        }
    }
}
