//! Notes which files a stop leaves unfinished, so that a later attempt's success can be checked against them.

use rustix::process::Signal;
use starling_model::Outcome;
use starling_model::record::files::{Flaw, UnfinishedFile};
use starling_os::processes;
use starling_spool::{OpenFiles, SignalEffect};

use super::share;
use crate::attempts::folder::{AttemptDir, read_json, write_json};
use crate::guard::processes::recipients;
use crate::guard::{Guard, outcome_of, own_log};

/// The file in the attempt's folder that lists the unfinished files of its working folder.
const LIST: &str = "unfinished.json";

/// The files in an ended attempt's working folder that its stop has left unfinished. Blocks.
pub fn unfinished(attempt: &AttemptDir) -> Vec<UnfinishedFile> {
    let lists = attempt.with_nodes().into_iter().map(|dir| read_json::<Vec<UnfinishedFile>>(&dir.file(LIST)));
    UnfinishedFile::gravest(lists.flatten().flatten().collect(), UnfinishedFile::LISTED_MAX)
}

impl Guard {
    /// Records which files the job has open. Call this just before the job gets the signal.
    pub(crate) fn record_open_files(&mut self, signal: Signal) {
        // The files of processes that a job leaves running at its own end are not checked.
        let is_own_end = signal == Signal::KILL && self.stopping.is_none();
        if is_own_end || self.running_since.is_none() || self.spec.is_launcher() {
            return;
        }
        let Ok(guard) = processes::own() else { return };
        // A container daemon's processes and Slurm's steps do not descend from the guard (this supervisor process), so
        // all younger processes are checked then. Those of other jobs write to other files.
        let has_others = self.spec.containers.is_some() || self.spec.is_scheduled();
        let mut all = if has_others { processes::all() } else { processes::own_descendants() };
        all.retain(|process| process.id.start >= guard.start && process.id != guard);
        let mut found = OpenFiles::default();
        for process in &all {
            let fate = || {
                if signal == Signal::KILL {
                    SignalEffect::Ends
                } else {
                    recipients::fate(process, &all, signal)
                }
            };
            found.add(process.id, fate);
        }
        self.open_files.update(found);
    }

    /// Writes down which of the open files the stop has left unfinished. Call this when no process is left.
    pub(crate) fn note_unfinished_files(&self) {
        let Some(stopping) = &self.stopping else { return };
        if self.running_since.is_none() {
            return;
        }
        let Ok(guard) = processes::own() else { return };
        let mut outcomes = self.ranks.iter().filter_map(|rank| rank.status.map(outcome_of));
        let has_died = outcomes.any(|outcome| outcome != Outcome::Exited(0));
        if self.leader.has_succeeded {
            return;
        }
        let worst = match stopping.outcome {
            Outcome::Stopped(_) | Outcome::TimedOut | Outcome::Cancelled => Flaw::Cut,
            _ => Flaw::Open,
        };
        let in_workdir = self.open_files.unfinished_in(&self.spec.workdir, guard.start, worst);
        let mut noted =
            if in_workdir.is_empty() { Ok(()) } else { write_json(&self.dir.file(LIST), &in_workdir) };
        if let Some(share) = share(&self.spec) {
            // The programs may have died before the guard could list their open files.
            let was_late = self.site.signalled_all && has_died;
            noted =
                noted.and(share.spool.note_stop(share.first, &self.open_files, guard.start, worst, was_late));
        }
        if let Err(error) = noted {
            own_log::note(&format!("{} cannot note which files were open: {error}", self.spec.key));
        }
    }
}
