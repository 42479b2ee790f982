//! The state machine of a job: what each [`Change`] requires of the record, and what it does to it.
//!
//! A proposer calls [`JobRecord::apply`] inside its compare-and-swap. If it never learns whether the write was chosen,
//! it asks [`JobRecord::reflects`] before it tries again, so that no change is made twice.

use starling_base::{BoundedVec, ContactId, Epoch, Span, WallTime};

use super::attempts::stop_cause::StopCause;
use super::attempts::summary::{AttemptSummary, Outcome, Placement};
use super::change::{Change, Refused};
use super::leases::{grace, pause};
use super::{CancelIntent, Checkpoint, JobRecord, JobState, MoveIntent, home_set};
use crate::cause::remarks::MAY_STILL_RUN;

impl JobRecord {
    /// Returns the record after a change, with a higher version, or the reason why the change is refused.
    pub fn apply(&self, change: &Change) -> Result<JobRecord, Refused> {
        if self.sealed.is_some() {
            return Err(Refused::Sealed(self.generation));
        }
        // An ended job's record still lists files, and still moves between replicas.
        if self.state.is_final() && !matches!(change, Change::Files(_) | Change::Seal { .. }) {
            return Err(Refused::Final(self.state));
        }
        let mut next = self.clone();
        match change {
            Change::Place { placement, epoch } => {
                self.require_placeable(*epoch, placement)?;
                next.place(*epoch, placement)?;
            }
            Change::Started { epoch, at, nodes } => {
                let placement = self.placement_of(*epoch)?;
                next.state = JobState::Running;
                if !pause::is_paused(self) {
                    next.reason = format!("runs at {}", placement.cluster);
                }
                if let Some(last) = next.attempts.as_mut_slice().last_mut() {
                    last.started_at = Some(*at);
                }
                next.record_nodes(*epoch, nodes.as_deref());
            }
            Change::Close { epoch, outcome, started_at, at, note, nodes } => {
                if *outcome == Outcome::Exited(0) && self.lost_is_newest(*epoch) {
                    next.revoke_loss(*epoch);
                } else {
                    self.placement_of(*epoch)?;
                }
                next.record_nodes(*epoch, nodes.as_deref());
                next.close(*epoch, outcome.clone(), *started_at, *at);
                next.expect_outputs(*epoch, outcome);
                next.expect_checkpoints(*epoch);
                if let Some(note) = note {
                    next.add_note(*epoch, note);
                }
            }
            Change::Free { epoch, contact, incarnation, at } => {
                next.free(*epoch, (*contact, *incarnation), *at)?;
            }
            Change::Rebind { epoch, from, to, series, homes } => {
                let placement = self.placement_of(*epoch)?;
                if (placement.contact, placement.incarnation) != *from {
                    return Err(Refused::Unbound);
                }
                if let Some(rebound) = &mut next.placement
                    && let Ok(homes) = BoundedVec::try_from(homes.clone())
                {
                    (rebound.contact, rebound.incarnation) = *to;
                    rebound.series = *series;
                    rebound.contact_homes = homes;
                }
                if pause::is_paused(self) {
                    next.outlive_pause();
                    let verb = if self.state == JobState::Running { "runs" } else { "placed" };
                    next.reason = format!("{verb} at {}", placement.cluster);
                }
            }
            Change::Cancel { intent } => next.request_cancel(intent)?,
            Change::Publish { checkpoint } => next.publish(checkpoint)?,
            Change::ConfirmLost { epoch, cluster, by, at } => {
                let placement = self.placement_of(*epoch)?;
                if cluster.as_ref().is_some_and(|named| *named != placement.cluster) {
                    return Err(Refused::Placed(placement.cluster.clone(), self.epoch));
                }
                next.close(*epoch, Outcome::Lost, None, *at);
                next.reason = format!("{} (confirmed by {by})", next.reason);
            }
            Change::Move { intent } => next.request_move(intent)?,
            Change::MoveOver { intent } => next.abandon_move(intent),
            Change::Release { by } => next.release(by),
            Change::Array(change) => next.array_apply(change)?,
            Change::Groups(change) => next.groups_apply(change)?,
            Change::Reserve(change) => next.reserve_apply(change)?,
            Change::Files(change) => {
                next.files_apply(change)?;
                next.decide_continuation();
            }
            Change::Recover { epoch, at } => {
                self.placement_of(*epoch)?;
                next.hold_recovered(*at);
            }
            Change::Seal { generation, next: homes } => {
                if *generation != self.generation {
                    return Err(Refused::Sealed(*generation));
                }
                next.sealed = Some(home_set(homes).ok_or(Refused::BadHomes)?);
            }
        }
        next.version = self.version.saturating_add(1);
        Ok(next)
    }

    /// Checks that the job may get its next attempt now, under this number.
    fn require_placeable(&self, epoch: Epoch, placement: &Placement) -> Result<(), Refused> {
        if let Some(current) = &self.placement {
            return Err(Refused::Placed(current.cluster.clone(), self.epoch));
        }
        if self.cancel.is_some() {
            return Err(Refused::Cancelled);
        }
        if let Some(why) = &self.held {
            return Err(Refused::Held(why.clone()));
        }
        if self.files.awaits_code() {
            return Err(Refused::Held("its code is still being copied".into()));
        }
        if self.files.checkpointing.saving.is_some() {
            return Err(Refused::Held("its last checkpoint is still being stored".into()));
        }
        if self.array.is_some() {
            return Err(Refused::Held("it is an array: its jobs are placed".into()));
        }
        if self.is_reservation() {
            return Err(Refused::Held("it is a reservation, which runs nothing".into()));
        }
        if self.groups.is_some() || self.group_of.is_some() {
            return Err(Refused::Held("all groups of a job are placed together".into()));
        }
        if self.waits_for().next().is_some() {
            return Err(Refused::Held("it waits for other jobs".into()));
        }
        self.require_start_time(placement.at)?;
        // `next` saturates, and even the highest number must not be given out twice.
        if epoch != self.epoch.next() || epoch == self.epoch {
            return Err(Refused::Stale(epoch));
        }
        Ok(())
    }

    /// Undoes the loss of an attempt that turns out to have succeeded, so that a finished job does not run again only
    /// because its cluster was unreachable.
    fn revoke_loss(&mut self, epoch: Epoch) {
        self.losses = self.losses.saturating_sub(1);
        self.held = None;
        // A job's result and logs are those of its last listed attempt.
        self.attempts.retain(|attempt| attempt.epoch <= epoch);
    }

    /// Ends an attempt as lost, if it is still bound to the lease term that was revoked.
    fn free(&mut self, epoch: Epoch, revoked: (ContactId, u64), at: WallTime) -> Result<(), Refused> {
        let placement = self.placement_of(epoch)?;
        if (placement.contact, placement.incarnation) != revoked || grace::awaited(self).is_some() {
            return Err(Refused::Unbound);
        }
        // Read this first, because closing the attempt ends any extension of its grace period.
        let was_extended = crate::spec::grace::extension(&self.spec).is_some();
        self.close(epoch, Outcome::Lost, None, at);
        if was_extended {
            self.add_note(epoch, MAY_STILL_RUN);
        }
        Ok(())
    }

    /// Notes a cancellation, and ends the job at once if nothing of it can be running.
    fn request_cancel(&mut self, intent: &CancelIntent) -> Result<(), Refused> {
        self.require_no_group()?;
        if self.cancel.is_none() {
            self.cancel = Some(intent.clone());
        }
        if self.array.as_ref().is_some_and(|array| array.opened > 0) {
            self.reason = format!("cancel asked by {}; waits for its jobs to stop", intent.by);
            self.array_over(intent.at);
        } else if self.groups_cancel(&intent.by) {
            // The records of the job's groups must end first.
        } else if self.placement.is_none() {
            self.finish(JobState::Cancelled, format!("cancelled by {}", intent.by), intent.at);
        } else {
            self.reason = format!("cancel asked by {}; waits for the attempt to stop", intent.by);
        }
        Ok(())
    }

    /// Refuses a user's request to a task group, which only the job that it belongs to controls.
    fn require_no_group(&self) -> Result<(), Refused> {
        if self.group_of.is_some() {
            return Err(Refused::Held("it is a group: cancel the job that it belongs to".into()));
        }
        Ok(())
    }

    fn publish(&mut self, checkpoint: &Checkpoint) -> Result<(), Refused> {
        if let Some(published) = &self.checkpoint
            && published.epoch > checkpoint.epoch
        {
            return Err(Refused::OldCheckpoint(published.epoch));
        }
        self.placement_of(checkpoint.epoch)?;
        self.checkpoint = Some(checkpoint.clone());
        self.losses_in_a_row = 0;
        Ok(())
    }

    /// Notes a move. A move to the cluster at which the job is placed calls off an earlier one.
    fn request_move(&mut self, intent: &MoveIntent) -> Result<(), Refused> {
        self.require_no_group()?;
        if self.is_reservation() {
            return Err(Refused::Held("it is a reservation, which runs nothing".into()));
        }
        if self.array.is_some() {
            return Err(Refused::Held("it is an array: move its jobs".into()));
        }
        if self.groups.is_some() {
            return Err(Refused::Held("it has groups, and a move names one cluster".into()));
        }
        if self.cancel.is_some() {
            return Err(Refused::Cancelled);
        }
        if self.placement.as_ref().is_some_and(|placement| placement.cluster == intent.to) {
            let earlier = self.moving.take().ok_or_else(|| Refused::Here(intent.to.clone()))?;
            self.reason = format!("its move from {} to {} was called off", intent.to, earlier.to);
        } else {
            self.moving = Some(intent.clone());
            self.untie();
            self.reason = format!("moves to {} at the request of {}", intent.to, intent.by);
        }
        Ok(())
    }

    /// Drops a move whose target has not taken the job, unless another move has replaced it.
    fn abandon_move(&mut self, intent: &MoveIntent) {
        if self.moving.as_ref() != Some(intent) {
            return;
        }
        match &self.placement {
            // No user has asked for this move, so the reason does not mention it.
            Some(_) if self.queued_successor().is_some() => {}
            Some(placement) => {
                self.reason = format!(
                    "it could not be moved to {} in time, and stays at {}",
                    intent.to, placement.cluster
                );
            }
            None => self.reason = format!("{} did not take it in time; it may now run anywhere", intent.to),
        }
        self.moving = None;
    }

    fn release(&mut self, by: &str) {
        self.losses_in_a_row = 0;
        let was_held = self.held.take().is_some();
        if was_held && self.cancel.is_none() {
            self.reason = match self.waits_for().count() {
                0 => format!("released by {by}"),
                n => format!("released by {by}; waits for {} to end", starling_base::text::count(n, "job")),
            };
        }
    }

    /// Whether the record already shows a change, so that a proposer that does not know its fate need not repeat it.
    pub fn reflects(&self, change: &Change) -> bool {
        let attempt = |epoch: &Epoch| self.attempts.iter().rfind(|a| a.epoch == *epoch);
        match change {
            Change::Place { placement, epoch } => {
                self.epoch == *epoch
                    && self.placement.as_ref().is_some_and(|p| {
                        (&p.cluster, p.contact, p.incarnation)
                            == (&placement.cluster, placement.contact, placement.incarnation)
                    })
            }
            Change::Started { epoch, .. } => attempt(epoch).is_some_and(|a| a.started_at.is_some()),
            Change::Close { epoch, outcome, .. } => {
                let recorded = attempt(epoch).and_then(|a| a.outcome.as_ref());
                // `close` records a drain as a move if the job was moving.
                let became_move = recorded.and_then(Outcome::stop_cause) == Some(StopCause::Move)
                    && outcome.stop_cause() == Some(StopCause::Drain);
                recorded == Some(outcome) || became_move
            }
            Change::Free { epoch, .. } | Change::Recover { epoch, .. } => {
                attempt(epoch).is_some_and(|a| a.outcome.is_some())
            }
            Change::Rebind { epoch, to, .. } => {
                self.epoch == *epoch
                    && self.placement.as_ref().is_some_and(|p| (p.contact, p.incarnation) == *to)
            }
            Change::Cancel { .. } => self.cancel.is_some(),
            Change::Publish { checkpoint } => self.checkpoint.as_ref() == Some(checkpoint),
            Change::ConfirmLost { epoch, .. } => attempt(epoch).is_some_and(|a| a.outcome.is_some()),
            Change::Move { intent } => self.moving.as_ref() == Some(intent),
            Change::MoveOver { intent } => self.moving.as_ref() != Some(intent),
            Change::Release { .. } => self.held.is_none() && self.losses_in_a_row == 0,
            Change::Array(change) => self.array_reflects(change),
            Change::Groups(change) => self.groups_reflects(change),
            Change::Reserve(change) => self.reserve_reflects(change),
            Change::Files(change) => self.files_reflects(change),
            Change::Seal { generation, next } => {
                self.generation > *generation || self.sealed.as_deref() == Some(next.as_slice())
            }
        }
    }

    /// Whether this attempt was given up as lost, and no later one has run or may still start.
    pub(crate) fn lost_is_newest(&self, epoch: Epoch) -> bool {
        // If this record is a task group's, the job's other groups may have run in an epoch that this group never
        // began.
        self.placement.is_none()
            && (self.group_of.is_none() || self.epoch == epoch && self.held.is_none())
            && (self.attempts.last().is_some_and(|a| a.epoch == self.epoch) || self.held_by_recovery())
            && self
                .attempts
                .iter()
                .rfind(|a| !a.never_ran())
                .is_some_and(|a| a.epoch == epoch && a.outcome == Some(Outcome::Lost))
    }

    /// Begins an attempt. The caller has checked that the job may be placed.
    pub(crate) fn place(&mut self, epoch: Epoch, placement: &Placement) -> Result<(), Refused> {
        self.spend_clearance(placement)?;
        self.epoch = epoch;
        self.moving = None;
        self.state = JobState::Placed;
        self.hold = Span::ZERO;
        self.reason = format!("placed at {}", placement.cluster);
        self.keep_unlisted_run();
        self.attempts.push_rolling(AttemptSummary::placed(epoch, placement));
        self.placement = Some(placement.clone());
        Ok(())
    }

    /// The placement of this attempt. This is the fencing check: it fails unless the attempt is the current one.
    fn placement_of(&self, epoch: Epoch) -> Result<&Placement, Refused> {
        match &self.placement {
            Some(placement) if self.epoch == epoch => Ok(placement),
            _ => Err(Refused::Stale(epoch)),
        }
    }
}
