//! Keeps the new files of a job that has no uploaded folder and names no outputs.
//!
//! Nobody has asked for those files, so the job's spec does not mention them, and nothing that decides whether, where
//! or when a job runs can depend on them. Only if the attempt that ends the job has left files does the write of its
//! exit say that outputs follow. They are then stored like any others, but what is missing of them is only a warning.

use starling_base::Epoch;

use super::outputs::OutputsHistory;
use super::{AttemptOutputs, ResultLayer, ResultStatus, Shortfall};
use crate::files::Role;
use crate::record::{Change, Refused};
use crate::spec::files::FilesSpec;
use crate::{JobRecord, JobSpec, Outcome};

/// Ends every warning about new files that were not kept.
pub const REMEDY: &str = "name the files that matter with --output, or with outputs: in the job file";

/// Whether a job with this spec keeps its new files without having asked for outputs.
pub fn are_kept(spec: &JobSpec) -> bool {
    !spec.files.as_ref().is_some_and(FilesSpec::has_outputs)
        && spec.workdir.is_none()
        && spec.requirements.replica.is_none()
        && spec.groups.list.is_empty()
}

/// Whether the job has left such files, whether or not they could be stored.
pub fn were_left(record: &JobRecord) -> bool {
    let files = &record.files;
    let is_own = files.outputs().is_some_and(|stored| stored.role != Role::Outputs(Epoch(0)));
    !record.has_outputs() && (is_own || files.collecting.is_some() || files.outputs_note.is_some())
}

/// Why only a part of the job's new files is stored, or none of them.
pub fn loss(record: &JobRecord) -> Option<String> {
    if !were_left(record) {
        return None;
    }
    let history = record.part::<OutputsHistory>();
    let has_loss = history.lost.is_some() || history.gaps.iter().any(|gap| gap.kind == Shortfall::Dropped);
    if has_loss { record.files.outputs_note.clone() } else { None }
}

/// A job's result for one that reads its outputs. For anyone else, new files are no part of the result.
pub fn status_for_reader(record: &JobRecord) -> ResultStatus {
    match loss(record) {
        Some(why) => ResultStatus::Incomplete(why),
        None if record.files.copying_outputs() => ResultStatus::Pending,
        None => record.result_status(),
    }
}

/// The report of new files of which none is stored.
pub fn not_stored(why: &str) -> AttemptOutputs {
    let mut outputs = AttemptOutputs::default();
    outputs.lacks(Shortfall::Dropped, &format!("its new files were not kept, because {why}; {REMEDY}"));
    outputs
}

impl JobRecord {
    /// Applies the [`Change::Close`] of an attempt that has left new files. The record may have the exit already, if
    /// the attempt began and ended while its peer was away.
    pub(crate) fn close_with_new_files(&self, close: &Change) -> Result<JobRecord, Refused> {
        let Change::Close { epoch, .. } = close else { return self.apply(close) };
        let is_late = self.reflects(close) && self.lacks_new_files(*epoch);
        let mut next = if is_late {
            JobRecord { version: self.version.saturating_add(1), ..self.clone() }
        } else {
            self.apply(close)?
        };
        if next.lacks_new_files(*epoch) {
            next.files.collecting = Some(*epoch);
        }
        Ok(next)
    }

    pub(crate) fn is_closed_with_new_files(&self, close: &Change) -> bool {
        self.reflects(close) && !matches!(close, Change::Close { epoch, .. } if self.lacks_new_files(*epoch))
    }

    /// Only the attempt that ends the job counts, because a further attempt would have to wait for the files.
    fn lacks_new_files(&self, epoch: Epoch) -> bool {
        let last = self.started_attempts().next_back();
        self.state.is_final()
            && self.group_of.is_none()
            && !self.is_removed()
            && are_kept(&self.spec)
            && !were_left(self)
            && last.is_some_and(|last| last.epoch == epoch && last.outcome != Some(Outcome::Lost))
    }

    /// The kept folders as the last checkpoint has them. The tree of new files leaves them out.
    pub(super) fn kept_beside_new_files(&self) -> Option<ResultLayer> {
        if !were_left(self) || self.files.outputs().is_none() {
            return None;
        }
        let only = self.spec.options().checkpoint_paths;
        let (_, stored) = self.trusted_checkpoints().next()?;
        (!only.is_empty()).then(|| ResultLayer { stored: stored.clone(), only, except: Vec::new() })
    }
}

#[cfg(test)]
mod tests {
    use starling_base::{TraceId, WallTime};

    use super::super::tests::{TREE, home, place, plan, record};
    use super::*;
    use crate::consistency::linear::job::one_change;
    use crate::record::dependency::DependencyStatus;
    use crate::record::extension::Amendment;
    use crate::record::files::OutputsChange;
    use crate::record::resume::spec_to_resume;
    use crate::spec::after::{After, On};

    const FIRST: Epoch = Epoch(1);

    fn job(text: &str) -> JobRecord {
        let spec = crate::spec_input::parse_spec(text.as_bytes()).unwrap().spec;
        JobRecord::new(record().birth, spec, TraceId([1; 16]), WallTime(1))
    }

    fn exit(code: i32) -> Change {
        let at = WallTime(3);
        let outcome = Outcome::Exited(code);
        Change::Close { epoch: FIRST, outcome, started_at: Some(at), at, note: None, nodes: None }
    }

    fn ended(text: &str, code: i32) -> JobRecord {
        let placed = job(text).apply(&place(1)).unwrap();
        let close = Amendment::CloseWithNewFiles(Box::new(exit(code)));
        let ended = placed.amend(&close).unwrap();
        assert!(!placed.is_amended(&close) && ended.is_amended(&close) && one_change(&placed, &ended));
        ended
    }

    fn hand_over(job: &JobRecord, outputs: AttemptOutputs) -> JobRecord {
        let outputs = Box::new(outputs);
        let change =
            OutputsChange::HandOver { epoch: FIRST, outputs, from: home("c"), plan: plan(&["c", "a"]) };
        job.amend(&Amendment::Outputs(change)).unwrap()
    }

    #[test]
    fn only_the_end_of_a_job_in_a_folder_of_its_own_announces_new_files() {
        assert_eq!(ended("run: x", 0).files.collecting, Some(FIRST));
        assert_eq!(ended("{run: x, retries: 0}", 1).files.collecting, Some(FIRST));
        assert!(ended("{run: x, retries: 1}", 1).files.is_empty());
        assert!(ended("{run: x, workdir: /home/ada}", 0).files.is_empty());
        let closed = job("run: x").apply(&place(1)).unwrap().apply(&exit(0)).unwrap();
        assert!(closed.files.is_empty());
        let late = closed.close_with_new_files(&exit(0)).unwrap();
        assert_eq!((late.files.collecting, late.version), (Some(FIRST), closed.version + 1));
    }

    #[test]
    fn only_a_job_that_reads_new_files_waits_for_them_or_misses_them() {
        let source = ended("run: x", 0);
        let after = After { birth: source.birth.clone(), on: On::Ok };
        let reader = job(&format!("{{run: x, data: ['job:{}']}}", source.id()));
        let copying = hand_over(&source, AttemptOutputs::whole(Some(TREE)));
        let lost = hand_over(&source, not_stored("the disk is full"));
        for other in [&source, &copying, &lost] {
            assert_eq!(other.result_status(), ResultStatus::Complete);
            assert_eq!(job("run: x").dependency_status(&after, Some(other)), DependencyStatus::Met);
        }
        for other in [&source, &copying] {
            assert_eq!(reader.dependency_status(&after, Some(other)), DependencyStatus::Waiting);
        }
        let status = reader.dependency_status(&after, Some(&lost));
        assert!(
            matches!(&status, DependencyStatus::Unmet(why) if why.contains("disk is full")),
            "{status:?}"
        );
        assert!(lost.result_remarks()[0].contains("disk is full") && copying.result_remarks().is_empty());
    }

    #[test]
    fn a_job_that_resumes_from_new_files_names_them_as_its_outputs() {
        let old = hand_over(&ended("{run: x, retries: 0}", 1), AttemptOutputs::whole(Some(TREE)));
        assert_eq!(spec_to_resume(&old, false).unwrap().files.unwrap().outputs, ["."]);
    }
}
