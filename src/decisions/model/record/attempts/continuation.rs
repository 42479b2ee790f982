//! Decides whether a job goes on after an attempt, where that depends on whether the attempt stored a checkpoint.
//!
//! An attempt's last snapshot is listed after its exit, so the job stays pending until then. A job that fails early
//! twice on the same automatic snapshot falls back to an earlier checkpoint, and that snapshot is then the *suspect*. A
//! *save* is what the program wrote to continue from, and it is *torn* if it looks half written.

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, Span, WallTime};

use super::restarts::STABLE_AFTER;
use super::stop_cause::StopCause;
use crate::files::{CheckpointId, Role, StoredTree};
use crate::record::attempts::disturbance::Disturbance;
use crate::record::edit::{Edits, owed_limit};
use crate::record::extension::RecordPart;
use crate::record::files::assessment::Assessments;
use crate::spec::reserved;
use crate::{AttemptSummary, JobRecord, JobSpec, JobState, Outcome};

const NO_PROGRESS: &str = " without storing a new checkpoint, so it does not continue";

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Continuation {
    /// The ended attempt whose last snapshot decides what follows.
    #[serde(skip_serializing_if = "Option::is_none")]
    undecided: Option<Epoch>,
    /// The first snapshot with the saves on which one attempt has failed. One failure may have another cause, so the
    /// job tries these saves once more.
    #[serde(skip_serializing_if = "Option::is_none")]
    failed_once: Option<CheckpointId>,
    /// The last snapshot that the job fell back from. It does so only once for each.
    #[serde(skip_serializing_if = "Option::is_none")]
    suspect: Option<CheckpointId>,
    /// The job failed on the checkpoint before `suspect` too, so that snapshot was not the cause.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    cleared: bool,
    /// `suspect` is torn and the job has no other save, so it starts from the beginning.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    starts_over: bool,
    /// The part of `max_runtime` that attempts have used before a site's limit cut them short.
    #[serde(skip_serializing_if = "Option::is_none")]
    spent: Option<Span>,
}

impl RecordPart for Continuation {
    const KEY: &'static str = "continuation";
}

pub(super) fn run_time(attempt: &AttemptSummary) -> Option<Span> {
    let paused = Disturbance::paused_time(attempt.note.as_deref()).as_millis();
    Some(Span::millis(attempt.ended_at?.0.saturating_sub(attempt.started_at?.0).saturating_sub(paused)))
}

/// Whether the program failed so early that what it restored may be the cause.
fn failed_early(attempt: &AttemptSummary) -> bool {
    matches!(attempt.outcome, Some(Outcome::Exited(..=-1 | 1..) | Outcome::Signaled(_)))
        && run_time(attempt).is_some_and(|ran| ran < STABLE_AFTER)
}

impl JobSpec {
    /// Whether the job continues in a new attempt when it meets a time limit that its cluster has set.
    pub fn outlasts_site_limits(&self) -> bool {
        self.checkpointing().is_some() && self.groups.list.is_empty() && !reserved::GROUPS.is_set(&self.env)
    }
}

impl JobRecord {
    /// The next attempt's time limit. Attempts that a site's limit cuts short share one `max_runtime`.
    pub fn runtime_left(&self) -> Option<Span> {
        let limit = self.spec.max_runtime?;
        Some(limit - self.part::<Continuation>().spent.unwrap_or(Span::ZERO).min(limit))
    }

    /// Counts the last attempt against `max_runtime`, because a changeover has cut it short as a site's limit would.
    pub(super) fn spend_runtime(&mut self) {
        if self.spec.max_runtime.is_some() && !self.spec.options().continue_at_limit {
            let mut state: Continuation = self.part();
            *state.spent.get_or_insert_default() +=
                self.attempts.last().and_then(run_time).unwrap_or_default();
            self.set_part(&state);
        }
    }

    /// Whether this attempt has ended under a shorter time limit than the job has now.
    pub(crate) fn has_more_time_than(&self, attempt: &AttemptSummary) -> bool {
        // The supervisors may have taken the new limit without the record learning of it.
        self.part::<Edits>().outlived == Some(attempt.epoch)
            && owed_limit(self).is_some_and(|limit| run_time(attempt) < Some(limit))
    }

    /// The checkpoint that the placed attempt starts from or, if there is none, the next one.
    pub fn checkpoint_to_restore(&self) -> Option<(CheckpointId, &StoredTree)> {
        let is_earlier = |id: &CheckpointId| self.placement.is_none() || id.epoch < self.epoch;
        // Unless it is torn, a suspect snapshot is still better than starting from nothing.
        let suspect = || {
            self.files
                .checkpoints()
                .rfind(|(id, _)| is_earlier(id) && !self.part::<Continuation>().starts_over)
        };
        self.trusted_checkpoints().find(|(id, _)| is_earlier(id)).or_else(suspect)
    }

    /// The checkpoints from the newest to the oldest, without one that the job has fallen back from.
    pub(crate) fn trusted_checkpoints(&self) -> impl Iterator<Item = (CheckpointId, &StoredTree)> {
        let state: Continuation = self.part();
        let saves: Assessments = self.part();
        let skipped = if state.cleared { None } else { state.suspect.map(|id| saves.of(id).origin) };
        self.files
            .checkpoints()
            .rev()
            .filter(move |(id, stored)| stored.committed() || Some(saves.of(*id).origin) != skipped)
    }

    /// Any change counts, because a job may resume from what looks like a log.
    fn made_progress(&self, epoch: Epoch) -> bool {
        self.files.checkpointing.newest.is_some_and(|id| id.epoch == epoch)
    }

    /// Whether a pause may be why the last attempt has saved nothing. A site's clock runs on during a pause, in which
    /// the job can neither work nor save on a signal. A job that never saves is not excused twice in a row.
    fn pause_excuses(&self, last: &AttemptSummary) -> bool {
        let was_excused = self.attempts.iter().rev().skip(1).any(|earlier| {
            earlier.outcome.as_ref().and_then(Outcome::stop_cause) == Some(StopCause::SiteLimit)
                && self.files.checkpointing.newest.is_none_or(|id| id.epoch < earlier.epoch)
        });
        Disturbance::paused_time(last.note.as_deref()) > Span::ZERO && !was_excused
    }

    /// Whether the last attempt started from what came before a suspect snapshot, and has saved nothing.
    fn is_falling_back(&self, state: &Continuation) -> bool {
        let Some((suspect, newest)) = state.suspect.zip(self.files.checkpointing.newest) else {
            return false;
        };
        // Logs are given up with the fallback, which is harmless only for those of a few short attempts.
        let has_only_logs = self.saves_in(newest).origin < suspect && self.epoch.0 <= suspect.epoch.0 + 3;
        !state.cleared && (suspect == newest || has_only_logs && newest.epoch == self.epoch)
    }

    /// The automatic snapshot that this attempt may have failed on, and the checkpoint before its saves. If there is no
    /// such checkpoint, only a torn snapshot is given up.
    fn fallback(
        &self,
        attempt: &AttemptSummary,
        state: &Continuation,
    ) -> Option<(CheckpointId, Option<CheckpointId>)> {
        let (restored, _) = self.trusted_checkpoints().next()?;
        let saves = self.saves_in(restored);
        let (same, earlier): (Vec<_>, Vec<_>) =
            self.trusted_checkpoints().partition(|(id, _)| *id >= saves.origin);
        // A SIGKILL says nothing against the save, so it is no reason to give up all work.
        let was_killed = matches!(attempt.outcome, Some(Outcome::Signaled(9) | Outcome::Exited(137)));
        // The job that a resumed job continues may have an earlier save, and its user has asked to go on.
        let is_resumed = self.spec.options().resumes.is_some();
        let before = earlier.first().map(|(id, _)| *id);
        let is_untried =
            same.iter().all(|(_, stored)| !stored.committed()) && Some(saves.origin) > state.suspect;
        (is_untried
            && failed_early(attempt)
            && self.last_to_save() != Some(attempt.epoch)
            && !self.ended_during_a_save(attempt.epoch)
            && (before.is_some() || saves.is_torn && !was_killed && !is_resumed))
            .then_some((restored, before))
    }

    /// Called when the last attempt has just been closed. Returns whether its consequences must wait.
    pub(crate) fn awaits_last_snapshot(&mut self) -> bool {
        let stores = self.spec.checkpointing().is_some() && self.cancel.is_none();
        let Some(attempt) = self.attempts.last().filter(|a| stores && a.started_at.is_some()) else {
            return false;
        };
        let mut state: Continuation = self.part();
        let waits = match attempt.outcome {
            Some(Outcome::TimedOut) => {
                self.spec.options().continue_at_limit || self.has_more_time_than(attempt)
            }
            Some(Outcome::Stopped(ref why)) => StopCause::of(why) == StopCause::SiteLimit,
            _ if self.is_falling_back(&state) => failed_early(attempt),
            _ => self.fallback(attempt, &state).is_some(),
        };
        if waits {
            state.undecided = Some(attempt.epoch);
            self.reason = format!(
                "attempt {} has ended; {} is storing its last snapshot",
                attempt.epoch, attempt.cluster
            );
            self.state = JobState::Pending;
            self.losses_in_a_row = 0;
            self.set_part(&state);
        }
        waits
    }

    /// Decides what follows the attempt that awaited its last snapshot, once no more snapshots can come.
    pub(crate) fn decide_continuation(&mut self) {
        let mut state: Continuation = self.part();
        let Some(epoch) = state.undecided.take_if(|_| self.files.checkpointing.saving.is_none()) else {
            return;
        };
        let attempt = self.attempts.last().filter(|a| a.epoch == epoch && !self.state.is_final()).cloned();
        if let Some(attempt @ AttemptSummary { outcome: Some(outcome), cluster, .. }) = &attempt {
            let progress = self.made_progress(epoch);
            let at = attempt.ended_at.unwrap_or(WallTime(0));
            let cut_short = match outcome {
                Outcome::Stopped(limit) => Some(limit.as_str()),
                Outcome::TimedOut if progress && self.has_more_time_than(attempt) => {
                    Some("earlier time limit")
                }
                _ => None,
            };
            if let Some(limit) = cut_short {
                let spent = state.spent.unwrap_or(Span::ZERO) + run_time(attempt).unwrap_or(Span::ZERO);
                let total = if self.spec.options().continue_at_limit { None } else { self.spec.max_runtime };
                state.spent = total.map(|_| spent);
                self.reason = format!("reached the {limit} at {cluster}");
                if !progress && !self.pause_excuses(attempt) {
                    self.finish(JobState::Failed, format!("{}{NO_PROGRESS}", self.reason), at);
                } else if total.is_some_and(|total| spent >= total) {
                    self.settle(Outcome::TimedOut, cluster.as_str(), at);
                } else if progress {
                    self.reason.push_str("; continues from its checkpoint");
                } else {
                    self.reason.push_str("; runs again, because a pause may have kept it from saving");
                }
            } else if *outcome == Outcome::TimedOut && progress {
                self.reason = format!("reached its time limit at {cluster}; continues from its checkpoint");
            } else if let Some((suspect, before)) = self.fallback(attempt, &state) {
                let origin = self.saves_in(suspect).origin;
                self.reason = format!("attempt {epoch} failed straight after restoring snapshot {origin}");
                if state.failed_once.replace(origin) == Some(origin) {
                    self.fall_back(&mut state, suspect, before);
                } else {
                    self.reason.push_str(", so the job tries it once more without spending a retry");
                }
                self.files.checkpointing.note = Some(self.reason.clone());
            } else {
                if self.is_falling_back(&state) && failed_early(attempt) {
                    self.clear_suspect(&mut state);
                }
                self.settle(outcome.clone(), cluster.as_str(), at);
                if *outcome == Outcome::TimedOut && self.state.is_final() {
                    self.reason.push_str(NO_PROGRESS);
                }
                if let Some(note) = &attempt.note {
                    self.reason = format!("{} ({note})", self.reason);
                }
            }
        }
        self.set_part(&state);
    }

    /// Gives up a snapshot on which two attempts have failed, and completes the reason.
    fn fall_back(&mut self, state: &mut Continuation, suspect: CheckpointId, before: Option<CheckpointId>) {
        self.drop_confirmed_suspect(state);
        state.failed_once = None;
        state.suspect = Some(suspect);
        state.cleared = false;
        state.starts_over = before.is_none();
        let next = match before {
            Some(before) => format!(", so the job falls back to checkpoint {before}"),
            None => "; the job has no earlier one, so it starts from the beginning".into(),
        };
        self.reason += &format!(", which may hold an unfinished save{next} without spending a retry");
        if self.spec.workdir.is_some() && !self.spec.options().checkpoint_paths.is_empty() {
            self.reason
                .push_str("; where it runs in place, the newer files stay, so remove that save by hand");
        }
    }

    /// Makes the suspect snapshot the newest again, by dropping those that added logs to an earlier one.
    fn clear_suspect(&mut self, state: &mut Continuation) {
        state.cleared = true;
        state.starts_over = false;
        if let Some(suspect) = state
            .suspect
            .filter(|id| self.files.tree(Role::Checkpoint(*id)).is_some_and(|stored| stored.durable))
        {
            self.files.trees.retain(|stored| {
                stored.committed() || !matches!(stored.role, Role::Checkpoint(id) if id > suspect)
            });
        }
    }

    /// The record remembers one suspect, so an earlier one that the job has overtaken must not become trusted again.
    fn drop_confirmed_suspect(&mut self, state: &Continuation) {
        if let Some(id) = state.suspect
            && !state.cleared
        {
            self.files.trees.retain(|stored| stored.role != Role::Checkpoint(id));
        }
    }
}

#[cfg(test)]
#[path = "continuation_tests.rs"]
mod tests;
