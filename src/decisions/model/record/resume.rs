//! Continues an ended job as a new one, which starts from its checkpoints and outputs.
//!
//! The old job is not revived, because replicas rely on a final state being final when they garbage-collect a record.
//! The new job waits for the old one like any dependent job, and then takes over its trees (stored folders).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_base::text::words;
use starling_base::{Epoch, JobId};

use super::extension::RecordPart;
use super::files::assessment::Saves;
use super::files::new_files;
use super::{Checkpoint, NOTE_MAX};
use crate::files::{CheckpointId, Role};
use crate::spec::after::{After, On};
use crate::spec::options::{ForkPoint, Resumed};
use crate::spec::origin;
use crate::{JobRecord, JobSpec};

/// How many warnings a job takes over from those that it continues.
const REMARKS_MAX: usize = 4;

/// Whether the job continues one that had no checkpoint.
pub fn is_from_outputs(spec: &JobSpec) -> bool {
    spec.options().resumes.is_some_and(|resumed| resumed.from_outputs)
}

/// Whether the job was resumed from outputs and has no checkpoint yet, so that the outputs are all of its progress,
/// even in its checkpoint folders.
pub fn relies_on_outputs(job: &JobRecord) -> bool {
    job.files.checkpointing.newest.is_none() && is_from_outputs(&job.spec)
}

/// As [`JobRecord::resumed_spec`], but a job that has never had a checkpoint goes on from its outputs. If it has none
/// either, only a job that `is_changed` is worth running again.
pub fn spec_to_resume(old: &JobRecord, is_changed: bool) -> Result<JobSpec, String> {
    // If the job has ever had a checkpoint, its outputs would bring back one that was given up. A job that still waited
    // has not got its inputs.
    let may_use_outputs = old.files.checkpointing.newest.is_none() && old.waits_for().next().is_none();
    old.successor_spec(may_use_outputs && (is_changed || old.files.outputs().is_some()))
}

/// Whether the job has ended before it took over the files of the job that it was to continue.
pub fn is_false_start(job: &JobRecord) -> bool {
    job.state.is_final() && job.waits_for().any(|(_, after)| job.resumes(after))
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct ResumedAs(Option<JobId>);

impl RecordPart for ResumedAs {
    const KEY: &'static str = "resumed_as";
}

/// The warnings of the jobs that this one continues, the oldest first.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct InheritedRemarks(pub Vec<String>);

impl RecordPart for InheritedRemarks {
    const KEY: &'static str = "inherited_remarks";
}

impl JobRecord {
    /// The spec of a job that continues this one, or why there can be none.
    pub fn resumed_spec(&self) -> Result<JobSpec, String> {
        self.successor_spec(false)
    }

    fn successor_spec(&self, may_use_outputs: bool) -> Result<JobSpec, String> {
        self.require_single()?;
        if !self.state.is_final() {
            let id = self.id().short();
            return Err(format!(
                "job {id} has not ended; wait for it, cancel it first, or branch it with `starling resume {id} --fork`"
            ));
        }
        match self.lacks_checkpoint() {
            Some(why) if !may_use_outputs => Err(why),
            lack => Ok(self.continuing_spec(lack.is_some(), None)),
        }
    }

    /// Fails unless the job has checkpoints of its own, and was submitted to run once.
    pub(super) fn require_single(&self) -> Result<(), String> {
        let id = self.id().short();
        if self.array.is_some() {
            return Err(format!("job {id} is an array; name one of its jobs, as {id}.INDEX"));
        }
        if self.groups.is_some() || self.group_of.is_some() {
            return Err(format!(
                "job {id} has groups, whose checkpoints cannot be resumed together; fetch them with `starling get --checkpoint`"
            ));
        }
        self.require_submitted_job()
    }

    /// Fails for a record that only looks like a job.
    pub(super) fn require_submitted_job(&self) -> Result<(), String> {
        let id = self.id().short();
        if self.is_reservation() {
            return Err(format!("{id} is a reservation; make a new one with `starling reservation`"));
        }
        if self.spec.requirements.replica.is_some() {
            return Err(format!(
                "job {id} is a replica of a service; change the service's file and apply it"
            ));
        }
        Ok(())
    }

    pub(super) fn continuing_spec(&self, from_outputs: bool, fork: Option<ForkPoint>) -> JobSpec {
        let mut spec = self.spec_without_past(vec![After { birth: self.birth.clone(), on: On::Any }]);
        // Only a job that has outputs gets earlier ones back.
        if from_outputs && new_files::were_left(self) && self.files.outputs().is_some() {
            spec.files.get_or_insert_default().outputs = vec![".".into()];
        }
        let mut options = spec.options();
        options.resumes =
            Some(Resumed { birth: self.birth.clone(), source_tenants: BTreeMap::new(), from_outputs, fork });
        spec.set_options(&options);
        spec
    }

    /// The job's spec with other dependencies, and without what concerns only this run of it.
    pub(super) fn spec_without_past(&self, after: Vec<After>) -> JobSpec {
        let mut spec = JobSpec { after, hold: false, ..origin::untied(JobSpec::clone(&self.spec)) };
        spec.requirements.start_by = None;
        let mut options = spec.options();
        // The old job has already waited for its start time and its dependencies.
        options.start_after = None;
        options.after_each.clear();
        options.replaced_jobs.clear();
        options.resumes = None;
        options.reruns = None;
        spec.set_options(&options);
        spec
    }

    /// Why a job that resumed this one would start from the beginning, if it would.
    pub(crate) fn lacks_checkpoint(&self) -> Option<String> {
        let has_one = match self.spec.checkpointing() {
            Some(_) => self.files.checkpointing.saving.is_some() || self.files.checkpoints().next().is_some(),
            None => {
                self.checkpoint.is_some()
                    || self.spec.checkpoint.is_some() && self.waits_for().next().is_none()
            }
        };
        (!has_one).then(|| {
            format!(
                "job {0} has no checkpoint to resume from; `starling rerun {0}` starts from the beginning",
                self.id().short()
            )
        })
    }

    /// Whether this entry of `after` names the job that this one continues.
    pub fn resumes(&self, after: &After) -> bool {
        self.spec.options().resumes.is_some_and(|resumed| resumed.birth == after.birth)
    }

    /// Keeps the outputs that the other job read, and lists its checkpoints and outputs as those of an attempt 0. A fork
    /// takes only one checkpoint, because the outputs may be newer than that. A rerun takes neither.
    pub(crate) fn take_progress(&mut self, from: &JobRecord) {
        for input in from.files.trees.iter().filter(|stored| matches!(stored.role, Role::Version { .. })) {
            // The old record knows best where the copies of an input are by now.
            self.files.trees.retain(|own| own.role != input.role);
            self.share_tree(input.role, input);
        }
        let options = self.spec.options();
        if options.reruns.is_some() {
            return;
        }
        let fork = options.resumes.and_then(|resumed| resumed.fork);
        let mut checkpoints: Vec<_> = from.trusted_checkpoints().collect();
        if let Some(fork) = fork {
            checkpoints = from.files.checkpoints().filter(|(id, _)| *id == fork.checkpoint()).collect();
        } else if checkpoints.is_empty() {
            checkpoints.extend(from.files.checkpoints().next_back());
        }
        for (sequence, (old, stored)) in (1..).zip(checkpoints.into_iter().rev()) {
            let id = CheckpointId { epoch: Epoch(0), sequence };
            self.share_tree(Role::Checkpoint(id), stored);
            self.note_saves(id, Saves { origin: id, ..from.saves_in(old) });
            self.files.checkpointing.newest = Some(id);
            self.files.checkpointing.ever_durable = true;
        }
        if fork.is_none() {
            self.checkpoint =
                from.checkpoint.clone().map(|published| Checkpoint { epoch: Epoch(0), ..published });
            if let Some(outputs) = from.files.outputs()
                && self.takes_outputs_of(from)
            {
                self.share_tree(Role::Outputs(Epoch(0)), outputs);
            }
            self.inherit_outputs_history(from);
        }
        self.inherit_remarks(from);
        super::measured::metrics::inherit(self, from, fork.and_then(|fork| fork.taken_at));
    }

    /// A job that goes on from a checkpoint has no use for new files that nobody asked to keep.
    pub(crate) fn takes_outputs_of(&self, old: &JobRecord) -> bool {
        self.has_outputs() || !new_files::were_left(old)
    }

    fn inherit_remarks(&mut self, from: &JobRecord) {
        let id = from.id().short();
        let mut remarks = from.part::<InheritedRemarks>().0;
        for remark in from.lasting_remarks() {
            remarks.push(words(&format!("in job {id}, {remark}"), NOTE_MAX));
        }
        if remarks.len() > REMARKS_MAX {
            remarks.truncate(REMARKS_MAX - 1);
            remarks.push(format!(
                "job {id} and those before it have more warnings; see `starling job show {id}`"
            ));
        }
        self.set_part(&InheritedRemarks(remarks));
    }

    /// The job that continues this one.
    pub fn resumed_as(&self) -> Option<JobId> {
        self.part::<ResumedAs>().0
    }

    pub(crate) fn note_resumed_as(&mut self, job: JobId) {
        self.set_part(&ResumedAs(Some(job)));
    }
}
