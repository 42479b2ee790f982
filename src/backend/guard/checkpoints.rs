//! What a guard does for checkpoints: it runs the watcher for `every`, notes whether the job exited after a notice,
//! and warns when an explicit checkpoint path is empty.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode, Stdio};

use rustix::process::{Pid, Signal, WaitStatus, kill_process, test_kill_process_group};
use starling_base::{Instant, Span};
use starling_host::{clock, say};
use starling_model::Outcome;
use starling_spool::{RANKS_VARIABLE, SPOOL_VARIABLE, Spool, Watcher};

use super::watchdog::Watchdog;
use super::{Guard, Rank, logs, outcome_of};
use crate::files::{AttemptDir, GuardSpec, NoticeTo};

/// Tells this binary, run once more, to be the watcher. Its value is the guard's process id.
pub const WATCHER_VARIABLE: &str = "STARLING_GUARD_WATCHER";
/// How often the guard looks whether others have finished saving.
pub const SAVING_POLL: Span = Span::millis(50);
/// The signals of a crash or a kill. A shell reports them as 128 plus their number.
const FATAL: [Signal; 6] = [Signal::ILL, Signal::ABORT, Signal::BUS, Signal::FPE, Signal::KILL, Signal::SEGV];

/// This guard's place among the ranks that share a spool.
struct Share {
    spool: Spool,
    first: u32,
    ranks: u32,
}

fn variable<'a>(spec: &'a GuardSpec, name: &str) -> Option<&'a str> {
    spec.ranks.first()?.env.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
}

fn share(spec: &GuardSpec) -> Option<Share> {
    let ranks = variable(spec, RANKS_VARIABLE)?.parse().ok()?;
    let first = if ranks == 1 { 0 } else { spec.first_rank };
    Some(Share { spool: Spool::at(variable(spec, SPOOL_VARIABLE)?), first, ranks })
}

fn every(spec: &GuardSpec) -> Option<Span> {
    variable(spec, "STARLING_CHECKPOINT_EVERY")?.parse().ok().map(Span::secs)
}

impl Guard {
    /// The warning for a later attempt that finds nothing at the job's own checkpoint path. It is noted for the peer too.
    pub(super) fn missing_checkpoint(&self) -> Option<String> {
        let applies = self.spec.key.epoch.0 > 1 && self.spec.first_rank == 0 && share(&self.spec).is_none();
        let path = variable(&self.spec, "CHECKPOINT_PATH").filter(|path| applies && !path.contains("://"))?;
        let is_empty = match fs::read_dir(self.spec.workdir.join(path)) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        };
        let note = is_empty.then(|| format!("no checkpoint was found at {path:.300}"))?;
        // The log has the warning in any case.
        let _ = self.dir.write_note(&note);
        Some(format!(
            "starling: warning: {note}, so this attempt may start from the beginning. With `checkpoint: auto`, \
             checkpoints follow the job.\n"
        ))
    }

    /// `stderr` is the first rank's. The watcher ends with the job's other processes.
    pub(super) fn start_watcher(&mut self, stderr: OwnedFd) {
        if share(&self.spec).is_none() || every(&self.spec).is_none() {
            return;
        }
        let mut command = Command::new("/proc/self/exe");
        command.arg("guard").arg(self.dir.path()).env(WATCHER_VARIABLE, std::process::id().to_string());
        match command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr).process_group(0).spawn() {
            Ok(child) => self.watcher = Some(Pid::from_child(&child)),
            Err(error) => logs::note(&format!("{} gets no periodic snapshots: {error}", self.spec.key)),
        }
    }

    /// Ends periodic snapshots as soon as one of the `reaped` children is a rank that failed. A file that the rank was
    /// writing is now closed and quiet, so the watcher would take it for a finished one.
    pub(super) fn stop_watcher_after_failure(&mut self, reaped: &[(Pid, WaitStatus)]) {
        self.watcher.take_if(|watcher| reaped.iter().any(|(pid, _)| pid == watcher));
        let failed = reaped.iter().any(|(pid, status)| {
            self.ranks.iter().any(|rank| rank.pid == *pid) && outcome_of(*status) != Outcome::Exited(0)
        });
        if let Some(watcher) = self.watcher.take_if(|_| failed) {
            // An error means that it has ended already.
            let _ = kill_process(watcher, Signal::KILL);
        }
    }

    fn had_notice(&self) -> bool {
        let asked = |outcome: &Outcome| {
            matches!(outcome, Outcome::Stopped(_) | Outcome::TimedOut | Outcome::Cancelled)
        };
        self.warned || self.stopping.as_ref().is_some_and(|stopping| asked(&stopping.outcome))
    }

    /// Whether the notice has ended a rank's shell, while the program that it started is still saving.
    pub(super) fn is_saving(&self) -> bool {
        let outlived = |rank: &Rank| {
            rank.status.is_some_and(|status| status.signaled()) && test_kill_process_group(rank.pid).is_ok()
        };
        self.spec.notice_to == NoticeTo::All
            && self.had_notice()
            && share(&self.spec).is_some()
            && self.ranks.iter().any(outlived)
    }

    /// Whether every rank has exited after a notice, without a kill or a crash. Ask before the rest is killed.
    pub(super) fn exited_after_notice(&self) -> bool {
        let is_orderly = |rank: &Rank| match rank.status.map(outcome_of) {
            Some(Outcome::Exited(code)) => FATAL.iter().all(|signal| code != 128 + signal.as_raw()),
            Some(Outcome::Signaled(signal)) => {
                [self.notice_signal(), Signal::TERM].iter().any(|notice| notice.as_raw() == signal)
            }
            _ => false,
        };
        self.had_notice()
            && !self.ranks.is_empty()
            && self.ranks.iter().all(is_orderly)
            && !self.is_saving()
            && !self.watchdog.as_ref().is_some_and(Watchdog::fired)
    }

    /// Whether every rank has exited with 0. Scripts often save their final model where they save checkpoints.
    pub(super) fn succeeded(&self) -> bool {
        !self.ranks.is_empty()
            && self.ranks.iter().all(|rank| rank.status.map(outcome_of) == Some(Outcome::Exited(0)))
            && !self.had_notice()
    }

    /// Notes in the spool how the ranks ended. This decides whether the folder becomes a checkpoint.
    pub(super) fn note_exit(&self, orderly: bool) {
        let Some(Share { spool, first, ranks }) = share(&self.spec) else { return };
        let mut own = (first..).take(self.spec.ranks.len());
        if let Err(error) = own.try_for_each(|rank| spool.note_exit(rank, ranks, orderly)) {
            logs::note(&format!("{} gets no last snapshot: {error}", self.spec.key));
        }
    }

    /// When one guard of a gang exits, Slurm kills the others. So it stays until their ranks have saved too.
    pub(super) fn wait_for_other_nodes(&self, until: Instant) {
        let Some(share) = share(&self.spec).filter(|share| share.ranks as usize > self.spec.ranks.len())
        else {
            return;
        };
        while share.spool.exited_after_notice().is_none() && clock::now() < until {
            std::thread::sleep(SAVING_POLL.to_std());
        }
    }
}

/// Writes a warning to a rank's standard error.
pub fn warn(stderr: &OwnedFd, text: &str) {
    // The guard is the pipe's only reader, so it must not wait for room.
    if logs::has_room(std::os::fd::AsFd::as_fd(stderr), 0) {
        let _ = stderr.try_clone().and_then(|pipe| File::from(pipe).write_all(text.as_bytes()));
    }
}

/// The watcher's process. It is apart from the guard, so that a long copy cannot delay a deadline.
pub fn watch(dir: &Path, guard: &str) -> ExitCode {
    let tied = super::rank::tie_to(guard).is_ok();
    let Some(spec) = AttemptDir::new(dir.to_owned()).spec().ok().filter(|_| tied) else {
        return ExitCode::FAILURE;
    };
    let (Some(share), Some(every)) = (share(&spec), every(&spec)) else { return ExitCode::FAILURE };
    let nodes = if share.ranks as usize > spec.ranks.len() { share.ranks } else { 1 };
    Watcher::new(share.spool, share.first, nodes).run(every, |error| say!("starling: warning: {error}"))
}
