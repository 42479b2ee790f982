//! What follows for a job from the end of one that it waits for, and the files that it takes over from that one.

use std::sync::Arc;

use super::array::ArrayChange;
use super::files::{ResultStatus, new_files};
use super::job_input::{awaits_trials, reads_trials};
use super::{Birth, Refused, fork, stand_in};
use crate::files::holders::Plan;
use crate::files::{Role, StoredTree};
use crate::spec::after::{After, On};
use crate::{JobRecord, JobState};

/// Marks a job in [`ParsedSpec::after`](crate::spec_input::ParsedSpec::after) that is awaited index by index, for which
/// [`On`] has no variant. No id or name has a colon.
pub const EACH: &str = "each:";

/// How the job with the same index stands in an array that is awaited index by index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Counterpart {
    /// The array has created that job's record, for which this job now waits like for any other.
    Opened(Birth),
    /// The array's record says enough.
    Known(DependencyStatus),
}

/// How one entry of a job's `after` stands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DependencyStatus {
    /// The other job has not ended, or its result is still being stored.
    Waiting,
    /// The job may start, as far as this entry goes.
    Met,
    /// The job never starts, for this reason.
    Unmet(String),
}

impl JobRecord {
    /// Whether this job resumes the other one, takes over its inputs, or reads its outputs.
    pub fn inherits_from(&self, after: &After) -> bool {
        self.resumes(after) || self.takes_inputs_of(after) || self.input_from(after).is_some()
    }

    /// `other` is the record of the job that `after` names, or none if that job has ended and its record was
    /// garbage-collected.
    pub fn dependency_status(&self, after: &After, other: Option<&JobRecord>) -> DependencyStatus {
        let id = after.birth.id().short();
        let unmet = |why: String| DependencyStatus::Unmet(format!("never started: {why}"));
        let ended =
            |how: &str| unmet(format!("it wants job {id} to end as {}, and that {how}", after.on.as_str()));
        // The trials decide, and not the array, because a resumed job stands for the trial that it continues.
        if reads_trials(&self.spec, after) {
            return match (awaits_trials(&self.spec, after), other) {
                (false, _) => DependencyStatus::Met,
                (true, Some(_)) => DependencyStatus::Waiting,
                (true, None) => unmet(format!("the files of job {id} are no longer kept")),
            };
        }
        if let Some(status) = other.and_then(|other| self.status_whatever_its_end(after, other)) {
            return status;
        }
        let other = match other {
            None if self.inherits_from(after) => {
                return unmet(format!("the files of job {id} are no longer kept"));
            }
            None if after.on == On::Any => return DependencyStatus::Met,
            None => return ended("is no longer kept"),
            Some(other) if !other.state.is_final() => return DependencyStatus::Waiting,
            Some(other) if !after.on.met_by(other.state) => {
                return ended(&format!("ended as {}", other.state.as_str()));
            }
            Some(other) => other,
        };
        if self.resumes(after) {
            let outputs = if self.takes_outputs_of(other) { other.files.collecting } else { None };
            return match outputs.or(other.files.checkpointing.saving) {
                Some(_) => DependencyStatus::Waiting,
                None if super::resume::is_from_outputs(&self.spec) => DependencyStatus::Met,
                None => other.lacks_checkpoint().map_or(DependencyStatus::Met, unmet),
            };
        }
        if after.on != On::Ok {
            return DependencyStatus::Met;
        }
        let is_read = self.input_from(after).is_some();
        match if is_read { new_files::status_for_reader(other) } else { other.result_status() } {
            ResultStatus::Pending => DependencyStatus::Waiting,
            ResultStatus::Incomplete(_) if other.result_may_complete() => DependencyStatus::Waiting,
            ResultStatus::Incomplete(why) => unmet(format!("the result of job {id} is incomplete: {why}")),
            ResultStatus::Complete if self.input_from(after).is_some() && other.files.outputs().is_none() => {
                unmet(format!("job {id} left no outputs to read"))
            }
            ResultStatus::Complete => DependencyStatus::Met,
        }
    }

    /// The status of an entry for which the other job's own state does not decide.
    fn status_whatever_its_end(&self, after: &After, other: &JobRecord) -> Option<DependencyStatus> {
        if self.takes_inputs_of(after) {
            return Some(DependencyStatus::Met);
        }
        if let Some((_, point)) = fork::parent_of(&self.spec)
            && self.resumes(after)
        {
            return Some(fork::status(point, other));
        }
        self.repaired_array_status(after, other)
    }

    /// Whether this entry still names the array, and not yet the job of it that this one waits for.
    pub fn seeks_counterpart_in(&self, after: &After) -> bool {
        self.array_of.is_some() && self.spec.options().after_each.contains(&after.birth)
    }

    /// Finds this job's counterpart in `array`. If that lacks the index, the job waits for all of it, as in Slurm.
    pub fn counterpart(&self, after: &After, array: &JobRecord) -> Option<Counterpart> {
        if !self.seeks_counterpart_in(after) {
            return self.stand_in_for_counterpart(array).map(Counterpart::Opened);
        }
        let index = self.array_of?.index;
        let rank = array.spec.array.as_ref()?.rank(index)?;
        let state = array.array.as_ref()?;
        // This also holds when the job's own record has expired.
        if state.has_ended(rank) && state.done() == state.ok && array.cancel.is_none() {
            return Some(Counterpart::Known(DependencyStatus::Met));
        }
        if rank < state.opened {
            return array.child_birth(rank).map(Counterpart::Opened);
        }
        if array.cancel.is_none() && !array.state.is_final() {
            return Some(Counterpart::Known(DependencyStatus::Waiting));
        }
        let id = array.id().short();
        let why = format!("never started: it wants job {id}.{index} to end as ok, and that never started");
        Some(Counterpart::Known(DependencyStatus::Unmet(why)))
    }

    /// The job that has replaced this one's counterpart, if that did not succeed.
    fn stand_in_for_counterpart(&self, counterpart: &JobRecord) -> Option<Birth> {
        if self.array_of.is_none() || counterpart.state == JobState::Succeeded {
            return None;
        }
        stand_in::successor(counterpart)
    }

    pub(crate) fn wait_for_counterpart(&mut self, which: u32, birth: &Birth) -> Result<(), Refused> {
        if self.state.is_final() {
            return Err(Refused::Final(self.state));
        }
        // The jobs of an array wait for nothing but their counterparts.
        if self.array_of.is_none() || self.waits_for().all(|(i, _)| i != which) {
            return Err(Refused::Stale(self.epoch));
        }
        Arc::make_mut(&mut self.spec).after[which as usize].birth = birth.clone();
        Ok(())
    }

    /// The result of a job with groups lies in the groups' records, which are read in turn. This is the first of them, or
    /// the one after this group.
    pub fn next_group_with_files(&self) -> Option<Birth> {
        self.spec.files.as_ref()?;
        match &self.group_of {
            Some(of) if of.index as usize + 1 >= of.clusters.len() => None,
            Some(_) => Some(Birth { sequence: self.birth.sequence.checked_add(1)?, ..self.birth.clone() }),
            None => self.groups.as_ref().and_then(|_| self.child_birth(0)),
        }
    }

    pub(crate) fn inherit(&mut self, which: u32, from: &JobRecord) -> Result<(), Refused> {
        if self.state.is_final() {
            return Err(Refused::Final(self.state));
        }
        let (_, after) = self
            .waits_for()
            .find(|(i, after)| *i == which && after.birth == from.birth)
            .ok_or(Refused::NoArray)?;
        match self.input_from(after) {
            Some(position) => self.take_input(position, from)?,
            None => self.take_progress(from),
        }
        self.array_apply(&ArrayChange::Met { which })
    }

    /// Lists another record's tree at the same holders, so that it outlives that record. The other record's pins keep
    /// the tree durable until the holders have confirmed their copies in this record.
    pub(crate) fn share_tree(&mut self, role: Role, stored: &StoredTree) {
        let add = stored.copies.iter().map(|copy| copy.holder.clone()).collect();
        self.files.add_with_target(
            role,
            stored.tree,
            &Plan { add, drop: Vec::new(), wanted: stored.wanted },
            stored.target,
        );
        if let Some(added) = self.files.trees.iter_mut().find(|added| added.role == role) {
            added.taken = stored.taken;
            added.durable = stored.durable;
        }
    }
}
