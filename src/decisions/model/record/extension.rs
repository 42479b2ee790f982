//! Adds state (`RecordPart`) and changes (`Amendment`) to a job's record. [`JobRecord`] and [`Change`] are released
//! types, so they cannot gain fields or variants.
//!
//! See docs/development/decisions/26-growing-released-types.md.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_base::{Epoch, JobId, Span, WallTime};

use super::array::ArrayChange;
use super::files::{AssessedSnapshot, OutputsChange, Salvage, SmallLogs};
use super::notification::{self, Notified};
use super::retention::Retention;
use super::{Change, Refused, fork, stand_in};
use crate::spec::{grace, origin};
use crate::{AttemptSummary, JobRecord};

/// State that a record keeps under a key of its own. Peers that do not know the key keep it as they found it.
pub trait RecordPart: Default + PartialEq + Serialize + DeserializeOwned {
    /// The part's key in the record's JSON.
    const KEY: &'static str;
}

/// A change to a job's record. Most also apply after the job has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Amendment {
    /// What is known of the job's outputs changes.
    Outputs(OutputsChange),
    /// The record takes an attempt's logs, in the same write as its outputs if it has some.
    #[doc(hidden)]
    SmallLogs(Box<SmallLogs>, Option<OutputsChange>),
    /// As this [`Change::Close`], for an attempt that has left [new files](super::files::new_files).
    #[doc(hidden)]
    CloseWithNewFiles(Box<Change>),
    /// An automatic snapshot is listed.
    Snapshot(Box<AssessedSnapshot>),
    /// An attempt's metrics or cost are noted, in the same write as its start, a checkpoint or its end.
    #[doc(hidden)]
    Measured(Box<super::measured::Measured>),
    /// A recovered record gets checkpoints or outputs back.
    Salvage(Box<Salvage>),
    /// An attempt that was given up has ended at a surviving cluster, which will hand over its work.
    Survivor(Box<AttemptSummary>),
    /// A user keeps the job, lets it expire again, or deletes it.
    Retain(Retention),
    /// A user changes the job's settings.
    #[doc(hidden)]
    Edit(crate::record::edit::Edit),
    /// The supervisors of this running attempt have taken a longer time limit.
    #[doc(hidden)]
    LimitRaised(Epoch, Span),
    /// This [occasion](crate::record::notification::due) for a message to the submitter has been dealt with.
    #[doc(hidden)]
    Notified(String),
    /// This new job continues the ended one.
    ResumedAs(JobId),
    /// As [`Self::ResumedAs`], for any job that stands for the ended one, and with its header.
    #[doc(hidden)]
    Successor(Box<crate::record::Birth>),
    /// One of this array's jobs has a successor.
    #[doc(hidden)]
    HasStandIns,
    /// This new job is a fork.
    #[doc(hidden)]
    Forked(JobId),
    /// A running attempt gets a longer grace period.
    ExtendGrace {
        /// The attempt's number.
        epoch: Epoch,
        /// At least so long. [`Span::FOREVER`] means `never`.
        grace: Span,
    },
    /// This attempt of a script runs in the user's own folder, so the job stays at its cluster.
    TieToFolder(Epoch),
    /// This attempt can write to a volume that only its cluster has, so the job stays there.
    TieToVolume(Epoch),
    /// A job that this one waits for has written to such a volume at this cluster, so it runs there too.
    #[doc(hidden)]
    FollowVolume(starling_base::PeerName),
    /// A coordinator has waited out an extended grace period.
    FreeAfter {
        /// The extended grace period that has passed.
        waited: Span,
        /// The [`Change::Free`].
        free: Box<Change>,
    },
    /// The job's reason says that this attempt is paused, until it leaves this lease term.
    #[doc(hidden)]
    NotePause(Epoch, (starling_base::ContactId, u64)),
    /// The job fails, because this attempt was the last of those that showed its fault at every suitable cluster.
    #[doc(hidden)]
    GiveUp(Epoch, WallTime),
    /// The successor of this unreachable attempt waits for room at a cluster from this time on, or nowhere.
    #[doc(hidden)]
    QueueSuccessor(Epoch, Option<(starling_base::PeerName, WallTime)>),
    /// As [`Self::FreeAfter`], but only if the job's next attempt is placed in the same step.
    #[doc(hidden)]
    Supersede {
        /// The extended grace period that has passed, or zero.
        waited: Span,
        /// The [`Change::Free`].
        free: Box<Change>,
        /// The further changes, which end with the placement.
        then: Vec<Change>,
    },
    /// A job that this one waits for has ended as it should, and this one takes over the trees that it needs from that
    /// job.
    Inherit {
        /// The dependency's position in `after`.
        which: u32,
        /// The ended job's record.
        from: Arc<JobRecord>,
    },
    /// The job takes its files from an array that has ended.
    #[doc(hidden)]
    TakeTrials(Box<super::job_input::TakenInput>),
    /// The job waits for this job of an array, in place of the array at this position in `after`.
    #[doc(hidden)]
    Counterpart(u32, Box<crate::record::Birth>),
    /// The right of a queued allocation to start by itself changes.
    #[doc(hidden)]
    Clearance(Box<super::attempts::clearance::ClearanceChange>),
    /// The wait for the attempt after this one changes.
    #[doc(hidden)]
    Queuing(Epoch, super::attempts::queuing::QueuingChange),
    /// A dependency can never be met, so the job is cancelled. It is refused if the record says that it was met.
    Unmet {
        /// The dependency's position in `after`.
        which: u32,
        /// The reason, in words.
        why: String,
        /// When that was seen.
        at: WallTime,
    },
}

impl JobRecord {
    /// One part of the record, or its default.
    pub fn part<T: RecordPart>(&self) -> T {
        self.ext.get(T::KEY).and_then(|value| T::deserialize(value).ok()).unwrap_or_default()
    }

    /// Replaces a part. The default takes no room.
    pub fn set_part<T: RecordPart>(&mut self, part: &T) {
        if *part == T::default() {
            self.ext.remove(T::KEY);
        } else {
            self.ext.insert(T::KEY.into(), serde_json::to_value(part).expect("a part has only plain fields"));
        }
    }

    /// As [`Self::apply`], for an amendment.
    pub fn amend(&self, amendment: &Amendment) -> Result<JobRecord, Refused> {
        if self.sealed.is_some() {
            return Err(Refused::Sealed(self.generation));
        }
        let mut next = self.clone();
        match amendment {
            Amendment::Outputs(change) => next.outputs_apply(change)?,
            Amendment::SmallLogs(logs, None) => next.add_small_logs(logs)?,
            Amendment::SmallLogs(logs, Some(change)) => {
                next.outputs_apply(change)?;
                // Outputs count even if they come too late for their logs.
                let _ = next.add_small_logs(logs);
            }
            Amendment::CloseWithNewFiles(close) => return self.close_with_new_files(close),
            Amendment::Snapshot(added) => next.add_assessed(added)?,
            Amendment::Measured(measured) => return measured.apply(self),
            Amendment::Salvage(salvage) => next.salvage(salvage)?,
            Amendment::Survivor(attempt) => next.take_survivor(attempt)?,
            Amendment::Retain(wanted) => next.retain_as(*wanted)?,
            Amendment::Edit(edit) => super::edit::apply(&mut next, edit)?,
            Amendment::LimitRaised(epoch, limit) => super::edit::note_raised(&mut next, *epoch, *limit)?,
            Amendment::Notified(occasion) => {
                // A late note of a hold must not make the end due again.
                notification::due(self).filter(|due| due == occasion).ok_or(Refused::Stale(self.epoch))?;
                next.set_part(&Notified(occasion.clone()));
            }
            Amendment::ResumedAs(job) => next.note_resumed_as(*job),
            Amendment::Successor(birth) => stand_in::note_successor(&mut next, birth),
            Amendment::HasStandIns => stand_in::note_stand_ins(&mut next),
            Amendment::Forked(job) => fork::note_fork(&mut next, *job),
            Amendment::ExtendGrace { epoch, grace } => next.extend_grace(*epoch, *grace)?,
            Amendment::NotePause(epoch, term) => next.note_pause(*epoch, *term)?,
            Amendment::GiveUp(epoch, at) => next.give_up(*epoch, *at)?,
            Amendment::QueueSuccessor(epoch, to) => next.queue_successor(*epoch, to.clone())?,
            Amendment::TieToFolder(epoch) => next.tie(*epoch, false)?,
            Amendment::TieToVolume(epoch) => next.tie(*epoch, true)?,
            Amendment::FollowVolume(cluster) => next.follow_volume(cluster)?,
            Amendment::FreeAfter { waited, free } => return self.free_after(*waited, free),
            Amendment::Supersede { waited, free, then } => return self.supersede(*waited, free, then),
            Amendment::Inherit { which, from } => next.inherit(*which, from)?,
            Amendment::TakeTrials(taken) => next.take_trials(taken)?,
            Amendment::Counterpart(which, birth) => next.wait_for_counterpart(*which, birth)?,
            Amendment::Clearance(change) => next.change_clearance(change)?,
            Amendment::Queuing(epoch, change) => next.change_queuing(*epoch, change)?,
            Amendment::Unmet { which, why, at } => {
                self.waits_for().find(|(waiting, _)| waiting == which).ok_or(Refused::Stale(self.epoch))?;
                return self.apply(&Change::Array(ArrayChange::Unmet { why: why.clone(), at: *at }));
            }
        }
        next.version = self.version.saturating_add(1);
        Ok(next)
    }

    /// As [`Self::reflects`], for an amendment.
    pub fn is_amended(&self, amendment: &Amendment) -> bool {
        match amendment {
            Amendment::Outputs(change) | Amendment::SmallLogs(_, Some(change)) => {
                self.outputs_reflects(change)
            }
            Amendment::SmallLogs(logs, None) => self.attempts_with_logs().contains(&logs.epoch),
            Amendment::CloseWithNewFiles(close) => self.is_closed_with_new_files(close),
            Amendment::Snapshot(added) => self.files.checkpointing.newest == Some(added.id()),
            Amendment::Measured(measured) => measured.is_in(self),
            Amendment::Salvage(salvage) => salvage.trees(self).is_empty(),
            Amendment::Survivor(attempt) => !self.takes_survivor(attempt.epoch),
            Amendment::Retain(wanted) => self.retention() == *wanted,
            Amendment::Edit(edit) => edit.is_in(self),
            Amendment::LimitRaised(epoch, limit) => {
                super::edit::raised(self).is_some_and(|raised| raised.0 == *epoch && raised.1 >= *limit)
            }
            Amendment::Notified(occasion) => self.part::<Notified>().0 == *occasion,
            Amendment::ResumedAs(job) => self.resumed_as() == Some(*job),
            Amendment::Successor(birth) => stand_in::successor(self).as_ref() == Some(&**birth),
            Amendment::HasStandIns => stand_in::has_stand_ins(self),
            Amendment::Forked(job) => fork::forks(self).contains(job),
            Amendment::ExtendGrace { epoch, grace } => {
                self.epoch == *epoch && grace::extension(&self.spec) >= Some(*grace)
            }
            Amendment::NotePause(..) => super::leases::pause::is_reason(&self.reason),
            Amendment::GiveUp(..) => {
                self.state.is_final() || self.groups.as_ref().is_some_and(|groups| groups.ending.is_some())
            }
            Amendment::QueueSuccessor(_, to) => {
                self.queued_successor().map(|intent| &intent.to) == to.as_ref().map(|to| &to.0)
            }
            Amendment::TieToFolder(_) => origin::is_tied_to_folder(&self.spec),
            Amendment::TieToVolume(_) => origin::is_tied(&self.spec),
            Amendment::FollowVolume(cluster) => self.spec.placement.clusters == std::slice::from_ref(cluster),
            Amendment::FreeAfter { free, .. } => self.reflects(free),
            Amendment::Supersede { free, then, .. } => self.reflects(then.last().unwrap_or(free)),
            Amendment::Inherit { which, .. } => self.waits_for().all(|(waiting, _)| waiting != *which),
            Amendment::TakeTrials(taken) => self.spec.datasets().contains(&taken.dataset),
            Amendment::Counterpart(which, birth) => {
                self.spec.after.get(*which as usize).is_some_and(|after| after.birth == **birth)
            }
            Amendment::Clearance(change) => self.has_clearance_change(change),
            Amendment::Queuing(epoch, change) => self.has_queuing_change(*epoch, change),
            Amendment::Unmet { .. } => false,
        }
    }
}
