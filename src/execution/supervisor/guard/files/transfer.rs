//! A guard (an attempt's supervisor) in a pod moves the job's files itself: code, checkpoint and datasets before it
//! asks to begin, snapshots and newer data while the program runs, and the last snapshots and the outputs after it has
//! reported the end.
//!
//! The bytes always move in a child process ([`courier`](super::courier)), which is this binary run once more, so no
//! transfer can delay a deadline. This file is the guard's side: it starts those children and waits for them.

use std::fs::File;
use std::io;
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;
use starling_base::text::words;
use starling_base::{Instant, Span};
use starling_model::Outcome;
use starling_model::record::files::NOTE_BYTES_MAX;
use starling_model::spec::files::StageMode;
use starling_os::clock;

use super::courier::{self, FAILURE, PAUSE, SEND_PATIENCE, STEP_VARIABLE, Step};
use crate::attempts::folder::{Ended, read_json, write_json};
use crate::files::channel::{OutputsReport, TRANSFERS, TransferReport, Transfers};
use crate::files::workspace::new_files;
use crate::guard::remote::What;
use crate::guard::{Guard, code_of, own_log};
use crate::queues::revision::Revision;

const LOOK_EVERY: Span = Span::millis(20);
/// The least time between two starts of the child that runs beside the program.
const RESTART_AFTER: Span = Span::secs(5);

/// The transfers that go on while the program runs.
#[derive(Default)]
pub(crate) struct BackgroundTransfer {
    /// The child that runs beside the program, and when it was started.
    courier: Option<(Child, Instant)>,
    /// Locks that keep the node's cache from evicting the job's datasets.
    _locks: Vec<File>,
}

impl Guard {
    /// Fetches what the program needs at its start. The error is how the attempt ends instead.
    pub(crate) fn fetch_files(&mut self) -> Result<(), Outcome> {
        let Some(transfers) = &mut self.transfers else { return Ok(()) };
        if transfers.code.or(transfers.earlier_outputs).is_none()
            && transfers.checkpoints.is_none()
            && transfers.datasets.is_empty()
        {
            return Ok(());
        }
        self.background_transfer._locks = courier::choose_mounts(&mut transfers.datasets, &mut self.spec);
        let saved = write_json(&self.dir.file(TRANSFERS), transfers)
            .and_then(|()| write_json(&self.dir.file("spec.json"), &self.spec));
        let fetched =
            saved.map_err(|e| e.to_string()).and_then(|()| self.run_child(Step::Fetch, Self::told_to_end));
        fetched.map_err(|why| Outcome::Refused(format!("its pod could not fetch the job's files: {why}")))
    }

    /// Fetches the checkpoint and outputs that the job has produced elsewhere while this pod waited to be admitted.
    pub(crate) fn revise(&mut self, revision: &Revision) -> Result<(), String> {
        let unwritable = |e| format!("the supervisor cannot write to the attempt's folder: {e}");
        self.spec.max_runtime = revision.max_runtime;
        if let Some(path) = &revision.checkpoint_path {
            for rank in &mut self.spec.ranks {
                crate::environment::set(&mut rank.env, "CHECKPOINT_PATH", path);
            }
        }
        write_json(&self.dir.file("spec.json"), &self.spec).map_err(unwritable)?;
        let revised = self.transfers.as_ref().map(|files| revision.applied_to(files));
        if let Some(files) = revised.filter(|files| Some(files) != self.transfers.as_ref()) {
            let missing = Transfers { datasets: Vec::new(), ..files.clone() };
            write_json(&self.dir.file(TRANSFERS), &missing).map_err(unwritable)?;
            self.run_child(Step::Fetch, Self::told_to_end)
                .map_err(|why| format!("its pod could not fetch the job's files: {why}"))?;
            write_json(&self.dir.file(TRANSFERS), &files).map_err(unwritable)?;
            self.transfers = Some(files);
        }
        let report = TransferReport { is_revised: true, ..TransferReport::default() };
        if let Some(asker) = &mut self.asker {
            asker.tell(What::Files(report.clone()));
        }
        Ok(())
    }

    /// Starts the child that runs beside the program, and again if it has died. It ends with the job's processes.
    pub(crate) fn ensure_courier(&mut self, now: Instant) {
        let needed = self.transfers.as_ref().is_some_and(|transfers| {
            let moves = |stage| matches!(stage, StageMode::Stream | StageMode::Follow);
            transfers.checkpoints.is_some() || transfers.datasets.iter().any(|data| moves(data.stage))
        });
        // An error means that the guard's loop has reaped it.
        let needs_no_start = |(child, since): &mut (Child, Instant)| {
            matches!(child.try_wait(), Ok(None)) || now.since(*since) < RESTART_AFTER
        };
        if !needed || self.background_transfer.courier.as_mut().is_some_and(needs_no_start) {
            return;
        }
        match self.spawn(Step::Run) {
            Ok(child) => self.background_transfer.courier = Some((child, now)),
            Err(error) => {
                own_log::note(&format!("the process that moves the job's files cannot start: {error}"))
            }
        }
    }

    /// Tells the peer, before the end, if a job that asks for no outputs has left files in a folder that was made for
    /// it. Returns whether the peer now expects them.
    pub(crate) fn announce_new_files(&mut self, outcome: &Outcome) -> bool {
        let Some(transfers) = &self.transfers else { return false };
        // A job that was stopped runs again, and only the files of its last attempt are kept.
        let has_files = transfers.keeps_new_files
            && !matches!(outcome, Outcome::Stopped(_))
            && self.spec.workdir == self.dir.run()
            && new_files::are_in(&self.spec.workdir, &transfers.except);
        let report = TransferReport { has_new_files: true, ..TransferReport::default() };
        has_files && self.asker.as_mut().is_some_and(|asker| asker.confirm(What::Files(report)).is_some())
    }

    /// Sends the last snapshots, and then the outputs.
    pub(crate) fn send_files(&mut self, ended: &Ended, has_new_files: bool) {
        if ended.started_at.is_none() {
            return;
        }
        let Some(transfers) = &self.transfers else { return };
        let has_outputs = transfers.code.is_some() || !transfers.outputs.is_empty();
        let has_checkpoints = transfers.checkpoints.is_some();
        let lost_lease = self.has_lost_lease(&ended.outcome);
        // SIGTERM does not cut this short: the pod's termination grace period has room for the hand-over, and SIGKILL
        // enforces its end.
        let step = if lost_lease { Step::HandOverBriefly } else { Step::HandOver };
        if has_checkpoints && let Err(why) = self.run_child(step, |_| false) {
            own_log::note(&format!("the job's last checkpoints could not be handed to the peer: {why}"));
        }
        // A pod without a lease must not keep its GPUs for a peer that does not answer.
        let is_heard = !lost_lease
            || self.asker.as_mut().is_some_and(|asker| asker.confirm(What::Ended(ended.clone())).is_some());
        if is_heard && (has_outputs || has_checkpoints) {
            self.send_outputs(ended, has_outputs || has_new_files);
        } else if has_new_files {
            self.send_new_files(ended);
        }
    }

    /// Sends files that nobody asked for. The pod waits neither for an absent peer nor for its gang.
    fn send_new_files(&mut self, ended: &Ended) {
        if self.asker.as_mut().and_then(|asker| asker.confirm(What::Ended(ended.clone()))).is_none() {
            return;
        }
        let report = self.run_sender();
        if let Some(asker) = &mut self.asker {
            asker.confirm(What::Outputs(report));
        }
    }

    /// Runs the child that sends the outputs, and returns the last report on them.
    fn run_sender(&mut self) -> OutputsReport {
        // A pod that is being deleted uses its remaining seconds, unless the peer has forgotten the attempt.
        let unwanted = |guard: &mut Self| {
            guard.told_to_end() && guard.asker.as_mut().and_then(|asker| asker.confirm(What::Ask)).is_none()
        };
        let failure = self.run_child(Step::Send, unwanted).err();
        let note =
            failure.map(|why| words(&format!("the pod could not send the outputs: {why}"), NOTE_BYTES_MAX));
        OutputsReport { note, done: true, ..OutputsReport::default() }
    }

    /// Sends the outputs, but only once the peer has confirmed the end: then a failed transfer cannot make the
    /// job run again. A rank without outputs still reports that it is done, and waits for its gang.
    fn send_outputs(&mut self, ended: &Ended, has_outputs: bool) {
        if !self.report_end(ended, None) {
            return;
        }
        let report = if has_outputs {
            self.run_sender()
        } else {
            OutputsReport { done: true, ..OutputsReport::default() }
        };
        self.report_end(ended, Some(report));
    }

    /// Whether the scheduler has sent SIGTERM at any time.
    fn told_to_end(&mut self) -> bool {
        self.terminated |= self.signals.take().contains(&Signal::TERM);
        self.terminated
    }

    /// Sends the end, and then the report, until the peer answers. Returns whether it has. The end is sent each time,
    /// because a peer that has restarted does not know it while the pod still runs.
    fn report_end(&mut self, ended: &Ended, report: Option<OutputsReport>) -> bool {
        // When one pod of a Job fails, Kubernetes deletes the others, so this one waits until they have sent theirs.
        let for_others = report.is_some() && code_of(&ended.outcome) != 0;
        let until = clock::now() + courier::outlasting(SEND_PATIENCE, &self.spec);
        loop {
            let told = self.asker.as_mut().and_then(|asker| {
                let told = asker.confirm(What::Ended(ended.clone()))?;
                report.clone().map_or(Some(told), |report| asker.confirm(What::Outputs(report)))
            });
            if told.is_some_and(|told| !for_others || told.may == Some(true)) {
                return true;
            }
            if self.told_to_end() || clock::now() >= until {
                return false;
            }
            std::thread::sleep(PAUSE.to_std());
        }
    }

    fn spawn(&self, step: Step) -> io::Result<Child> {
        let mut command = Command::new("/proc/self/exe");
        if step == Step::Run {
            command.env(courier::GUARD_VARIABLE, std::process::id().to_string());
        }
        command.arg("guard").arg(self.dir.path()).env(STEP_VARIABLE, step.name()).stdin(Stdio::null()).spawn()
    }

    /// Runs the courier for one step and waits for it, unless `give_up` says otherwise.
    fn run_child(&mut self, step: Step, give_up: impl Fn(&mut Self) -> bool) -> Result<(), String> {
        // An earlier child may have left its own reason.
        let _ = std::fs::remove_file(self.dir.file(FAILURE));
        let mut child = self.spawn(step).map_err(|e| format!("cannot start a process: {e}"))?;
        loop {
            match child.try_wait().map_err(|e| e.to_string())? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => {
                    return Err(read_json(&self.dir.file(FAILURE))
                        .unwrap_or_else(|_| format!("the transfer ended with {status}")));
                }
                None if give_up(self) => {
                    let _ = child.kill().and_then(|()| child.wait());
                    return Err("the pod was deleted".into());
                }
                None => std::thread::sleep(LOOK_EVERY.to_std()),
            }
        }
    }
}
