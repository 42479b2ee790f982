//! A guard in a pod fetches the job's code before it asks to begin, and sends the outputs after it has reported the end.
//!
//! The bytes move in a child process, which is this binary run once more. No program of the job is alive at either
//! time, so no transfer can delay a deadline.

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use data_encoding::HEXLOWER;
use rustix::process::Signal;
use starling_base::Span;
use starling_base::text::words;
use starling_data::{Error, ErrorKind, Manifest};
use starling_host::clock;
use starling_model::Outcome;
use starling_model::files::NOTE_BYTES_MAX;

use super::remote::{Asker, LineFile, What};
use super::{Guard, LOST_CONTACT, code_of};
use crate::files::{AttemptDir, Ended, GuardSpec, Remote, read_json, write_json_unsynced};
use crate::job_files::channel::{self, OutputsReport, Transfers};
use crate::job_files::{losses, scan_working_folder};

/// Tells the child what to do.
pub const STEP_VARIABLE: &str = "STARLING_GUARD_TRANSFER";
/// The file in the attempt's folder that holds its [`Transfers`].
pub const TRANSFERS: &str = "transfers.json";
const FETCH: &str = "fetch";
const SEND: &str = "send";
/// The code as it was fetched.
const MANIFEST: &str = "code.manifest";
/// Why the child failed.
const FAILURE: &str = "transfer-failure.json";
/// How long the peer may be unreachable before the code is given up, so that the job can run elsewhere.
const FETCH_PATIENCE: Span = Span::secs(120);
/// The same for the outputs. It is long, because they exist nowhere else.
const SEND_PATIENCE: Span = Span::secs(3_600);
const PAUSE: Span = Span::secs(1);
const LOOK_EVERY: Span = Span::millis(20);

impl Guard {
    /// Fetches the code, if the attempt has some. The error is how the attempt ends instead.
    pub(super) fn fetch_code(&mut self) -> Result<(), Outcome> {
        if self.transfers.as_ref().is_none_or(|transfers| transfers.code.is_none()) {
            return Ok(());
        }
        let fetched = self.run_child(FETCH, Self::told_to_end);
        fetched.map_err(|why| Outcome::Refused(format!("its pod could not fetch the job's code: {why}")))
    }

    /// Sends the outputs, but only once the peer has confirmed the end: then the job cannot run again, whatever
    /// happens to the transfer.
    pub(super) fn send_outputs(&mut self, ended: &Ended) {
        let ran = ended.started_at.is_some() && ended.outcome != Outcome::Stopped(LOST_CONTACT.into());
        if self.transfers.is_none() || !ran || !self.repeat(ended, None) {
            return;
        }
        // A pod that is being deleted uses its remaining seconds, unless the peer has forgotten the attempt.
        let unwanted = |guard: &mut Self| {
            guard.told_to_end() && guard.asker.as_mut().and_then(|asker| asker.confirm(What::Ask)).is_none()
        };
        let failure = self.run_child(SEND, unwanted).err();
        let note =
            failure.map(|why| words(&format!("the pod could not send the outputs: {why}"), NOTE_BYTES_MAX));
        self.repeat(ended, Some(OutputsReport { tree: None, note, done: true }));
    }

    /// Whether the scheduler has sent SIGTERM at any time.
    fn told_to_end(&mut self) -> bool {
        self.terminated |=
            self.signals.as_mut().is_some_and(|signals| signals.take().contains(&Signal::TERM));
        self.terminated
    }

    /// Tells the end, and then the report, until the peer answers. The end is told each time, because a peer that has
    /// restarted does not know it while the pod still runs.
    fn repeat(&mut self, ended: &Ended, report: Option<OutputsReport>) -> bool {
        // When one pod of a Job fails, Kubernetes deletes the others, so this one waits until they have sent theirs.
        let for_others = report.is_some() && code_of(&ended.outcome) != 0;
        let until = clock::now() + SEND_PATIENCE;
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

    fn run_child(&mut self, step: &str, give_up: impl Fn(&mut Self) -> bool) -> Result<(), String> {
        let mut command = Command::new("/proc/self/exe");
        command.arg("guard").arg(self.dir.path()).env(STEP_VARIABLE, step).stdin(Stdio::null());
        let mut child = command.spawn().map_err(|e| format!("cannot start a process: {e}"))?;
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

/// The child process.
pub fn main(dir: &Path, step: &str) -> ExitCode {
    let dir = AttemptDir::new(dir.to_owned());
    let work = || -> anyhow::Result<()> {
        let child = Child::new(dir.clone())?;
        if step == FETCH { child.fetch() } else { child.send() }
    };
    let Err(error) = work() else { return ExitCode::SUCCESS };
    // If this fails too, the guard reports the exit code.
    let _ = write_json_unsynced(&dir.file(FAILURE), &words(&error.to_string(), NOTE_BYTES_MAX));
    ExitCode::FAILURE
}

struct Child {
    dir: AttemptDir,
    spec: GuardSpec,
    line: Remote,
    transfers: Transfers,
    peer: starling_data::Remote,
    runtime: tokio::runtime::Runtime,
}

impl Child {
    fn new(dir: AttemptDir) -> anyhow::Result<Self> {
        let (spec, transfers): (_, Transfers) = (dir.spec()?, read_json(&dir.file(TRANSFERS))?);
        let line = spec.remote.clone().ok_or_else(|| io::Error::other("the spec names no peer"))?;
        let addresses = read_json::<LineFile>(&line.line)?.addresses;
        let token = channel::token(spec.key, &HEXLOWER.decode(line.secret.as_bytes())?);
        let peer = channel::connect(addresses, &transfers.certificate, &token)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { dir, spec, line, transfers, peer, runtime })
    }

    fn fetch(&self) -> anyhow::Result<()> {
        let Some(code) = self.transfers.code else { return Ok(()) };
        let download = || self.runtime.block_on(self.peer.download(code, &self.spec.workdir, |_| {}));
        let (manifest, _) = patiently(FETCH_PATIENCE, download)?;
        Ok(fs::write(self.dir.file(MANIFEST), manifest.encode())?)
    }

    fn send(&self) -> anyhow::Result<()> {
        let Transfers { code, outputs, limits, .. } = &self.transfers;
        let code = match code.filter(|_| outputs.is_empty()) {
            Some(_) => Some(Manifest::decode(&fs::read(self.dir.file(MANIFEST))?)?),
            None => None,
        };
        let scan = scan_working_folder(&self.spec.workdir, outputs, code.as_ref(), *limits)?;
        let tree = (scan.manifest().files() > 0).then(|| scan.id());
        let report =
            OutputsReport { tree, note: losses(&scan, *limits, self.line.part.is_empty()), done: false };
        let mut asker = Asker::new(self.spec.key, self.line.clone(), self.dir.clone());
        patiently(SEND_PATIENCE, || {
            if asker.confirm(What::Outputs(report.clone())).is_none() {
                return Err(Error::new(ErrorKind::Network, asker.trouble()));
            }
            tree.map_or(Ok(()), |_| self.runtime.block_on(self.peer.push(&scan, |_| {})).map(drop))
        })?;
        Ok(())
    }
}

/// Repeats a transfer while the peer is unreachable or busy. Each try resumes the one before.
fn patiently<T>(patience: Span, mut transfer: impl FnMut() -> Result<T, Error>) -> Result<T, Error> {
    let mut failing_since = None;
    loop {
        match transfer() {
            Err(error) if matches!(error.kind, ErrorKind::Network | ErrorKind::Busy) => {
                let now = clock::now();
                if now.since(*failing_since.get_or_insert(now)) >= patience {
                    return Err(error);
                }
                std::thread::sleep(PAUSE.to_std());
            }
            result => return result,
        }
    }
}
