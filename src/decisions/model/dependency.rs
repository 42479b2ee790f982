//! What follows for a job from the end of one that it waits for, and the files that it takes over from that one.

use crate::JobRecord;
use crate::array::{After, ArrayChange, On};
use crate::files::holders::Plan;
use crate::files::{ResultStatus, Role, StoredTree};
use crate::record::{Birth, Refused};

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
    /// Whether this job resumes the other one or reads its outputs.
    pub fn inherits_from(&self, after: &After) -> bool {
        self.resumes(after) || self.input_from(after).is_some()
    }

    /// `other` is the record of the job that `after` names, or none if that job has ended and was forgotten.
    pub fn dependency_status(&self, after: &After, other: Option<&JobRecord>) -> DependencyStatus {
        let id = after.birth.id().short();
        let unmet = |why: String| DependencyStatus::Unmet(format!("never started: {why}"));
        let ended =
            |how: &str| unmet(format!("it wants job {id} to end as {}, and that {how}", after.on.as_str()));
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
            return match other.files.collecting.or(other.files.checkpointing.saving) {
                Some(_) => DependencyStatus::Waiting,
                None if crate::resume::is_from_outputs(&self.spec) => DependencyStatus::Met,
                None => other.lacks_checkpoint().map_or(DependencyStatus::Met, unmet),
            };
        }
        match other.result_status() {
            _ if after.on != On::Ok => DependencyStatus::Met,
            ResultStatus::Pending => DependencyStatus::Waiting,
            ResultStatus::Incomplete(_) if other.result_may_complete() => DependencyStatus::Waiting,
            ResultStatus::Incomplete(why) => unmet(format!("the result of job {id} is incomplete: {why}")),
            ResultStatus::Complete if self.input_from(after).is_some() && other.files.outputs().is_none() => {
                unmet(format!("job {id} left no outputs to read"))
            }
            ResultStatus::Complete => DependencyStatus::Met,
        }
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

    /// Lists another record's tree at the same holders, so that it outlives that record. The other record's pins keep it
    /// durable until they have confirmed.
    pub(crate) fn share_tree(&mut self, role: Role, stored: &StoredTree) {
        let add = stored.copies.iter().map(|copy| copy.holder.clone()).collect();
        self.files.add_with_target(
            role,
            stored.tree,
            &Plan { add, drop: Vec::new(), wanted: stored.wanted },
            stored.target,
        );
        if let Some(added) = self.files.trees.iter_mut().find(|added| added.role == role) {
            (added.taken, added.durable) = (stored.taken, stored.durable);
        }
    }
}
