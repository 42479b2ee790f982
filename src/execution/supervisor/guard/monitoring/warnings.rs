//! The warnings that an attempt begins or ends with, in its log and in the job's record.

use std::{fs, io};

use starling_model::Outcome;
use starling_model::spec::reserved;
use starling_model::spec::reserved::Environment;

use crate::attempts::status::GuardStatus;
use crate::datasets::streaming;
use crate::guard::checkpoints::share;
use crate::guard::{Guard, Rank, own_log};

impl Guard {
    /// Notes the warnings for the record, and returns them as lines for the log.
    pub(crate) fn opening_warnings(&mut self) -> Vec<String> {
        if self.spec.first_rank > 0 {
            return Vec::new();
        }
        let peers = reserved::WARNINGS.get(&self.spec).unwrap_or_default();
        let peers = peers.lines().map(|line| (line.to_owned(), ""));
        let all: Vec<(String, &str)> = self.missing_checkpoint().into_iter().chain(peers).collect();
        if !all.is_empty() {
            let note = all
                .iter()
                .map(|(note, _)| note.clone())
                .chain(self.dir.note())
                .collect::<Vec<_>>()
                .join("; ");
            // The log has the warnings in any case.
            let _ = self.dir.write_note(&note);
            if self.spec.remote.as_ref().is_some_and(|remote| remote.begin) {
                self.tell_peer(GuardStatus { note: Some(note), ..GuardStatus::default() }.message());
            }
        }
        all.iter().map(|(note, advice)| format!("starling: warning: {note}{advice}\n")).collect()
    }

    /// A warning for the first rank's log, if several of the attempt's pods have GPUs of one node.
    pub(crate) fn warning_of_pods(&self) -> Option<String> {
        let applies = self.spec.first_rank == 0 && self.asker.as_ref()?.has_pods_on_one_node;
        applies.then(|| crate::environment::neighbours::warning("each has a pod of its own"))
    }

    /// Warns if the program has exited by itself while a dataset was still arriving.
    pub(crate) fn warn_of_unfinished_streams(&mut self) {
        let has_exited =
            self.stopping.as_ref().is_none_or(|stopping| matches!(stopping.outcome, Outcome::Exited(_)));
        if !has_exited {
            return;
        }
        let Some(warning) = self.spec.variable("STARLING_DATA").and_then(streaming::early_end) else {
            return;
        };
        let Some(Rank { streams: [_, stderr], .. }) = self.ranks.first_mut() else { return };
        stderr.warn(&warning);
        self.note_at_end(warning);
    }

    /// Puts a warning in front of the attempt's note.
    pub(crate) fn note_at_end(&mut self, warning: String) {
        let note = Vec::from_iter([warning].into_iter().chain(self.dir.note())).join("; ");
        if let Err(error) = self.dir.write_note(&note) {
            own_log::note(&format!("the note cannot be written ({error}): {note}"));
        }
        if self.spec.remote.is_some() {
            self.tell_peer(GuardStatus { note: Some(note), ..GuardStatus::default() }.message());
        }
    }

    /// The warning for a later attempt that has nothing to resume from, and the advice that follows it in the log.
    fn missing_checkpoint(&self) -> Option<(String, &'static str)> {
        let is_first = self.spec.key.epoch.0 <= 1 || reserved::FIRST_RUN.is_set(&self.spec);
        let has_outputs = self.spec.options().resumes.is_some_and(|resumed| resumed.from_outputs);
        if is_first || has_outputs || self.spec.replica {
            return None;
        } else if let Some(share) = share(&self.spec) {
            let note = "no checkpoint was restored, so this attempt starts from the beginning";
            let advice =
                ". None had been stored yet, or the job saves outside the folder that `checkpoint` names.";
            return share.spool.began_empty().then(|| (note.into(), advice));
        }
        let Some(path) = self.spec.variable("CHECKPOINT_PATH") else {
            let note = "the job has no `checkpoint`, so this attempt starts from the beginning, unless it resumes from storage of its own";
            return Some((note.into(), "."));
        };
        let is_empty = match fs::read_dir(self.spec.workdir.join(path)) {
            Ok(mut entries) => entries.next().is_none(),
            Err(error) => error.kind() == io::ErrorKind::NotFound && !path.contains("://"),
        };
        let advice = ", so this attempt may start from the beginning. With `checkpoint: auto`, checkpoints follow the job.";
        is_empty.then(|| (format!("no checkpoint was found at {path:.300}"), advice))
    }
}
