//! A *clearance* lets a job that only one cluster may run start straight from that site's own queue (Slurm or
//! Kubernetes), without waiting for the cluster's peer to admit the attempt.
//!
//! The job stays pending, but its record names the disk (a peer with its store) that may start the next attempt at any
//! time. Nobody else can get that attempt until this disk has taken the clearance back. See
//! docs/development/decisions/27-queued-allocations.md.

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, Home, PeerName, WallTime};

use crate::cause::remarks::MAY_STILL_RUN;
use crate::record::Refused;
use crate::record::extension::RecordPart;
use crate::spec::{grace, job_input, reserved, sbatch};
use crate::{AttemptSummary, JobRecord, JobSpec, Outcome, Placement};

/// A cluster's right to start an attempt that is not placed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clearance {
    /// The attempt's number.
    pub epoch: Epoch,
    /// The cluster, and one of its leases.
    pub placement: Placement,
}

impl Clearance {
    /// The peer and disk that hold the clearance.
    pub fn holder(&self) -> Option<&Home> {
        self.placement.contact_homes.iter().find(|home| home.peer == self.placement.cluster)
    }
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct StoredClearance(Option<Clearance>);

impl RecordPart for StoredClearance {
    const KEY: &'static str = "clearance";
}

/// A change to a job's clearance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClearanceChange {
    /// A cluster gets the clearance.
    Give(Clearance),
    /// This disk's allocation has ended without running anything.
    TakeBack(Home),
    /// The attempt has started, or nobody can tell any more. The record lists it, whatever has happened to the job.
    Use(Clearance, KnownRun),
}

/// What a cluster knows of an attempt that has started by itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownRun {
    /// When its program started.
    pub started_at: Option<WallTime>,
    /// How and when that ended, if nobody stopped it.
    pub end: Option<(Outcome, WallTime)>,
}

/// The last attempt was listed after the job had ended.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ListedLate(pub bool);

impl RecordPart for ListedLate {
    const KEY: &'static str = "listed_late";
}

/// What can be told from the end of a job's attempt without the job's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finality {
    /// A success is complete without anything being stored.
    pub success_is_whole: bool,
    /// No attempt follows a failure.
    pub failure_is_final: bool,
}

impl Finality {
    /// None if the job could go on elsewhere or from a snapshot, or if several supervisors decide how it ends.
    pub fn of(spec: &JobSpec, cluster: &PeerName) -> Option<Self> {
        let is_gang = spec.nodes > 1 && sbatch::batch_script(&spec.run).is_none();
        if !needs_no_lease(spec, cluster) || is_gang || spec.checkpointing().is_some() {
            return None;
        }
        Some(Self { success_is_whole: !stores_outputs(spec), failure_is_final: spec.retries == 0 })
    }
}

/// Whether the job has other outputs than a script's log files, which stay where they are anyway.
fn stores_outputs(spec: &JobSpec) -> bool {
    let Some(files) = &spec.files else { return false };
    let logs = sbatch::OutputFiles::kept(spec);
    files.code.is_some()
        || files.outputs_to.is_some()
        || files.outputs.iter().any(|path| !logs.contains(path))
}

/// Whether the job names only this cluster, and has set no limit on how long it may outlive a lease.
pub fn needs_no_lease(spec: &JobSpec, cluster: &PeerName) -> bool {
    spec.placement.clusters == std::slice::from_ref(cluster)
        && (spec.on_lost_contact.grace.is_none() || grace::default_of(spec).is_some())
        && spec.groups.list.is_empty()
        && !reserved::GROUPS.is_set(&spec.env)
        && spec.requirements.replica.is_none()
}

impl JobRecord {
    /// The clearance of the job's next attempt.
    #[doc(hidden)]
    pub fn clearance(&self) -> Option<Clearance> {
        self.part::<StoredClearance>().0.filter(|clearance| clearance.epoch == self.epoch.next())
    }

    /// Whether the job's owner still wants it to start at this cluster as soon as it can.
    #[doc(hidden)]
    pub fn awaits_only(&self, cluster: &PeerName, now: WallTime) -> bool {
        needs_no_lease(&self.spec, cluster)
            && self.placement.is_none()
            && !self.state.is_final()
            && self.held.is_none()
            && self.moving.is_none()
            && self.starts_later(now).is_none()
    }

    /// Whether the job may get a clearance: its next attempt can run just as it was queued, and needs nothing that the
    /// peer supplies at admission, such as code, secrets or a checkpoint.
    #[doc(hidden)]
    pub fn may_be_cleared(&self, cluster: &PeerName, now: WallTime) -> bool {
        let spec = &self.spec;
        let has_outputs = spec.files.as_ref().is_some_and(|files| files.has_outputs());
        // Earlier attempts add to a folder that Starling makes, and parents may change one that was uploaded.
        let is_first = self.epoch == Epoch(0) && (spec.after.is_empty() || spec.workdir.is_none());
        let needs_no_folder = spec.code().is_none() && (spec.workdir.is_some() || !has_outputs);
        // The allocation may have been staged before another job's files were listed, even if they are listed by now.
        let takes_files = spec.options().resumes.is_some()
            || spec.data.iter().any(|entry| job_input::source_of(entry).is_some());
        self.awaits_only(cluster, now)
            && (is_first || needs_no_folder)
            && self.array.is_none()
            && !self.is_reservation()
            && !self.files.awaits_code()
            && !takes_files
            && spec.secrets.is_empty()
            && spec.checkpointing().is_none()
            && spec.requirements.start_by.is_none()
    }

    pub(crate) fn change_clearance(&mut self, change: &ClearanceChange) -> Result<(), Refused> {
        match change {
            ClearanceChange::Give(new) => {
                let may_have = self.may_be_cleared(&new.placement.cluster, new.placement.at);
                if !may_have || new.epoch != self.epoch.next() || new.holder().is_none() {
                    return Err(Refused::Stale(new.epoch));
                }
                self.require_holder(&new.placement)?;
                self.set_part(&StoredClearance(Some(new.clone())));
            }
            ClearanceChange::TakeBack(home) => {
                if !self.is_cleared_for(home) {
                    return Err(Refused::Unbound);
                }
                self.set_part(&StoredClearance(None));
            }
            ClearanceChange::Use(used, run) => {
                if self.clearance().is_none_or(|given| given.epoch != used.epoch) {
                    return Err(Refused::Stale(used.epoch));
                }
                self.require_holder(&used.placement)?;
                if self.state.is_final() {
                    self.list_late_attempt(used, run);
                } else {
                    // The attempt has started, so a hold comes too late, and its supervisor has checked the job's
                    // dependencies. A move still applies.
                    let moving = self.moving.take();
                    self.held = None;
                    self.after_met = (0..self.spec.after.len()).fold(0, |met, which| met | 1 << which);
                    self.place(used.epoch, &used.placement)?;
                    self.moving = moving.filter(|intent| intent.to != used.placement.cluster);
                }
            }
        }
        Ok(())
    }

    pub(crate) fn has_clearance_change(&self, change: &ClearanceChange) -> bool {
        match change {
            ClearanceChange::Give(new) => self.clearance().as_ref() == Some(new),
            ClearanceChange::TakeBack(home) => !self.is_cleared_for(home),
            ClearanceChange::Use(used, _) => self.epoch >= used.epoch,
        }
    }

    /// Whether this disk may start the job's next attempt.
    #[doc(hidden)]
    pub fn is_cleared_for(&self, home: &Home) -> bool {
        self.clearance().is_some_and(|clearance| clearance.holder() == Some(home))
    }

    /// Ends the clearance, because this placement is about to be made. Its attempt may rely on having no lease already.
    pub(crate) fn spend_clearance(&mut self, placement: &Placement) -> Result<(), Refused> {
        self.require_holder(placement)?;
        if self.clearance().is_some() {
            grace::unlimit(std::sync::Arc::make_mut(&mut self.spec));
        }
        self.set_part(&StoredClearance(None));
        Ok(())
    }

    fn require_holder(&self, placement: &Placement) -> Result<(), Refused> {
        let Some(given) = self.clearance() else { return Ok(()) };
        let is_holder = given.placement.cluster == placement.cluster
            && given.holder().is_some_and(|home| placement.contact_homes.contains(home));
        if is_holder {
            return Ok(());
        }
        Err(Refused::Held(format!("it may have started at {}", given.placement.cluster)))
    }

    /// Lists an attempt whose cluster had not heard that the job had ended. The job keeps its final state, and gets the
    /// attempt's outputs.
    fn list_late_attempt(&mut self, used: &Clearance, run: &KnownRun) {
        let cluster = &used.placement.cluster;
        if self.cancel.is_none() {
            self.reason = "the mesh gave it up".into();
        }
        let (outcome, ended_at) = run.end.clone().unwrap_or((Outcome::Lost, used.placement.at));
        let note = if run.end.is_some() {
            format!("it ran at {cluster} all the same, because its peer had not heard of that")
        } else {
            MAY_STILL_RUN.into()
        };
        self.reason = format!("{} ({note})", self.reason);
        self.epoch = used.epoch;
        self.attempts.push_rolling(AttemptSummary {
            started_at: run.started_at,
            ended_at: Some(ended_at),
            outcome: Some(outcome.clone()),
            note: Some(note),
            ..AttemptSummary::placed(used.epoch, &used.placement)
        });
        if run.end.is_some() {
            self.expect_outputs(used.epoch, &outcome);
        }
        self.set_part(&StoredClearance(None));
        self.set_part(&ListedLate(true));
    }

    /// The changes that could have led from this record to `new`.
    pub(crate) fn clearance_changes_to(&self, new: &Self) -> Vec<ClearanceChange> {
        let mut changes = Vec::from_iter(new.clearance().map(ClearanceChange::Give));
        let Some(old) = self.clearance() else { return changes };
        changes.extend(old.holder().cloned().map(ClearanceChange::TakeBack));
        if let Some(attempt) = new.attempts.last() {
            let placement =
                new.placement.clone().unwrap_or(Placement { at: attempt.placed_at, ..old.placement });
            let end =
                attempt.outcome.clone().filter(|outcome| *outcome != Outcome::Lost).zip(attempt.ended_at);
            let run = KnownRun { started_at: attempt.started_at, end };
            changes.push(ClearanceChange::Use(Clearance { epoch: old.epoch, placement }, run));
        }
        changes
    }
}

#[cfg(test)]
#[path = "clearance_tests.rs"]
mod tests;
