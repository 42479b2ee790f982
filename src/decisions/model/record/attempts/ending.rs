//! Records the end of an attempt, and decides what follows: the job ends, is held, or runs again after a back-off.

use starling_base::text::{node_list, words};
use starling_base::{Epoch, PeerName, Span, WallTime};

use super::stop_cause::StopCause;
use super::summary::{ATTEMPTS_KEPT, AttemptSummary, NOTE_MAX, Outcome};
use crate::record::{JobRecord, JobState};
use crate::spec::{Then, origin};

/// A job is given up when so many starts in a row have failed, over about half a minute and at every cluster that fits
/// it, unless the fault is known to be the site's.
pub const NOT_STARTED_MAX: usize = 8;
/// A job is held when so many of its attempts in a row were lost with no checkpoint in between, because it may be what
/// takes the clusters down.
pub const LOSSES_MAX: u32 = 8;

/// The back-off after so many lost attempts in a row.
pub fn hold_after(losses: u32) -> Span {
    match losses {
        0 | 1 => Span::ZERO,
        n => Span::secs(1 << n.min(6)),
    }
}

impl JobRecord {
    /// Records the end of an attempt. What follows is settled at once, unless the record is a task group's or must wait
    /// for the attempt's last snapshot.
    pub(in crate::record) fn close(
        &mut self,
        epoch: Epoch,
        outcome: Outcome,
        started_at: Option<WallTime>,
        at: WallTime,
    ) {
        // A backend is told only to drain the attempt; the record knows why.
        let is_move = self.moving.is_some() && outcome.stop_cause() == Some(StopCause::Drain);
        let outcome = if is_move { StopCause::Move.outcome() } else { outcome };
        self.placement = None;
        self.end_pause();
        self.end_extension();
        let cluster = self.cluster_of(epoch).map(PeerName::to_string).unwrap_or_default();
        if let Some(last) = self.attempts.as_mut_slice().iter_mut().rfind(|a| a.epoch == epoch) {
            last.started_at = last.started_at.or(started_at);
            last.ended_at = Some(at);
            last.outcome = Some(outcome.clone());
        }
        self.untie_if_unstarted(epoch);
        if is_move && super::queuing::is_changing_over(self) {
            self.spend_runtime();
        }
        if let Some(of) = &mut self.group_of {
            of.halt = None;
            self.losses = self.losses.saturating_add(u32::from(outcome == Outcome::Lost));
            self.state = JobState::Pending;
            self.reason =
                format!("its attempt at {cluster} has ended; it waits for the other groups of its job");
            return;
        }
        if !self.awaits_last_snapshot() {
            self.settle(outcome, &cluster, at);
        }
    }

    /// Records an attempt's nodes. The first report counts.
    pub(in crate::record) fn record_nodes(&mut self, epoch: Epoch, nodes: Option<&str>) {
        let Some(last) = self.attempts.as_mut_slice().iter_mut().rfind(|a| a.epoch == epoch) else { return };
        if last.nodes.is_none() {
            last.nodes = nodes.map(node_list);
        }
    }

    /// Adds a remark on an attempt's end to the attempt and to the job's reason.
    pub(in crate::record) fn add_note(&mut self, epoch: Epoch, note: &str) {
        let note = words(note, NOTE_MAX);
        self.reason = format!("{} ({note})", self.reason);
        if let Some(last) = self.attempts.as_mut_slice().iter_mut().rfind(|a| a.epoch == epoch) {
            last.note = Some(note);
        }
    }

    /// Whether the job may run again because its time limit was raised during its last attempt.
    fn outlasts_last_attempt(&self) -> bool {
        self.attempts.last().is_some_and(|attempt| self.has_more_time_than(attempt))
            && !self.has_had_its_only_run()
    }

    /// Decides from an attempt's outcome whether the job ends, is held, or runs again.
    pub(crate) fn settle(&mut self, outcome: Outcome, cluster: &str, at: WallTime) {
        let lost_contact = matches!(outcome, Outcome::Lost);
        self.losses = self.losses.saturating_add(u32::from(lost_contact));
        self.losses_in_a_row = if lost_contact { self.losses_in_a_row.saturating_add(1) } else { 0 };
        self.state = JobState::Pending;
        self.hold = Span::ZERO;
        if let Some(cancel) = &self.cancel
            && outcome != Outcome::Exited(0)
        {
            let by = cancel.by.clone();
            return self.finish(JobState::Cancelled, format!("cancelled by {by}"), at);
        }
        match outcome {
            Outcome::Exited(0) => self.finish(JobState::Succeeded, format!("exited with 0 at {cluster}"), at),
            Outcome::Cancelled => self.finish(JobState::Cancelled, format!("stopped at {cluster}"), at),
            Outcome::TimedOut if self.outlasts_last_attempt() => {
                self.reason = format!(
                    "reached the earlier time limit at {cluster}; runs again from {}",
                    self.restart_point()
                );
            }
            Outcome::TimedOut => {
                let limit =
                    if self.spec.max_runtime.is_some() { "max_runtime" } else { "the cluster's time limit" };
                self.finish(JobState::Failed, format!("reached {limit} at {cluster}"), at)
            }
            Outcome::Exited(code) => self.fail(format!("exited with {code} at {cluster}"), at),
            Outcome::Signaled(signal) => self.fail(format!("ended by signal {signal} at {cluster}"), at),
            Outcome::Lost if self.spec.on_lost_contact.then == Then::Fail => {
                self.finish(JobState::Failed, format!("lost contact with {cluster}"), at);
            }
            Outcome::Lost if self.losses_in_a_row >= LOSSES_MAX => {
                let n = self.losses_in_a_row;
                self.hold_for(format!(
                    "{n} clusters in a row were lost while they ran it, the last was {cluster}"
                ));
            }
            Outcome::Lost => {
                // A job that takes its machines down with it must not go round the mesh at full speed.
                self.hold = hold_after(self.losses_in_a_row);
                self.reason =
                    format!("lost contact with {cluster}; runs again from {}", self.restart_point());
            }
            Outcome::Stopped(_) if self.moving.is_some() && self.queued_successor().is_none() => {
                let to = self.moving.as_ref().map(|m| m.to.to_string()).unwrap_or_default();
                self.reason = format!("stopped at {cluster} to go on at {to} from {}", self.restart_point());
            }
            Outcome::Stopped(why) if self.has_had_its_only_run() => {
                self.finish(
                    JobState::Failed,
                    format!("stopped at {cluster} ({why}), and its script has --no-requeue"),
                    at,
                );
            }
            Outcome::Stopped(why) => {
                self.reason =
                    format!("stopped at {cluster} ({why}); runs again from {}", self.restart_point());
                self.limit_stops(cluster, &why);
            }
            Outcome::Refused(why) | Outcome::NotStarted(why) if self.has_met_own_fault() => {
                // The job's coordinator knows whether another cluster is left to try.
                self.reason = format!("{cluster} could not start it: {why}");
                if self.own_faults().count() >= ATTEMPTS_KEPT {
                    self.finish(JobState::Failed, self.reason.clone(), at);
                }
            }
            Outcome::Refused(why) => {
                // Refusals are not limited, because a quota or a submit limit lifts without anybody touching the job.
                self.reason = format!("{cluster} withdrew its offer: {why}");
                self.delay_restart(Span::secs(1), 0);
            }
            Outcome::NotStarted(why) => {
                let misses = self.failed_starts().count();
                if self.starts_nowhere(cluster) {
                    let text = format!("could not be started {misses} times, last at {cluster}: {why}");
                    return self.finish(JobState::Failed, text, at);
                }
                self.reason = format!("{cluster} could not start it: {why}");
                self.delay_restart(Span::secs(1 << (misses / 2).min(3)), misses);
            }
        }
    }

    /// Counts a failure, and ends the job or backs off for a retry.
    fn fail(&mut self, what: String, at: WallTime) {
        self.failures = self.failures.saturating_add(1);
        if self.failures > self.spec.retries {
            return self.finish(JobState::Failed, what, at);
        }
        self.hold = Span::secs(1 << u64::from(self.failures.min(8)));
        self.reason = format!("{what}; retry {} of {} in {}", self.failures, self.spec.retries, self.hold);
    }

    /// Whether the job has published a checkpoint, or its spec has a place for them.
    fn uses_checkpoints(&self) -> bool {
        self.checkpoint.is_some() || self.spec.checkpoint.is_some()
    }

    /// Whether an attempt had started, and was lost or stopped with nothing saved. This is never claimed of a job with
    /// checkpoints, because the record does not know how much work they hold.
    pub fn lost_its_work(&self, attempt: &AttemptSummary) -> bool {
        let interrupted = matches!(attempt.outcome, Some(Outcome::Lost | Outcome::Stopped(_)));
        interrupted
            && attempt.started_at.is_some()
            && !self.uses_checkpoints()
            && !origin::is_tied(&self.spec)
    }

    /// Says in words what the next attempt starts from.
    fn restart_point(&self) -> &'static str {
        // Starling does not see into a job's own storage, and a stopped attempt may still hand over a snapshot.
        let knows_all = self.spec.checkpointing().is_some()
            && self.spec.workdir.is_none()
            && !self.files.checkpoints_lost()
            && self.attempts.last().is_some_and(|last| last.outcome == Some(Outcome::Lost));
        if self.checkpoint.is_some() || self.files.checkpoints().next().is_some() {
            "its checkpoint"
        } else if origin::is_tied_to_folder(&self.spec) {
            "what it has left in its folder there"
        } else if origin::is_tied(&self.spec) {
            "what it has left in its volumes there"
        } else if !self.uses_checkpoints() || knows_all {
            "the beginning, since it has no checkpoint"
        } else {
            "its checkpoint, if it has one"
        }
    }

    /// Puts the job into a final state.
    pub(crate) fn finish(&mut self, state: JobState, reason: String, at: WallTime) {
        self.state = state;
        self.reason = reason;
        self.placement = None;
        self.end_pause();
        self.end_extension();
        self.files.job_ended();
        // With a clock that is behind, the job would seem to have ended long ago, and be garbage-collected.
        self.finished_at = Some(at.max(self.submitted_at));
    }
}
