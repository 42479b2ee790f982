//! A *stand-in* is the job that has replaced an ended one, by resuming it or by running it again.
//!
//! An array's record never takes back the end of one of its jobs, because a final state is final. Readers apply the
//! stand-ins to a copy of it, and a job that waits for the array also waits for the stand-ins.

use serde::{Deserialize, Serialize};
use starling_base::JobId;

use super::Birth;
use super::array::{ArrayState, End};
use super::dependency::DependencyStatus;
use super::extension::{Amendment, RecordPart};
use crate::spec::after::{After, On};
use crate::{JobRecord, JobState};

/// The header of the job that `resumed_as` names, with which a coordinator can read that job.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Successor(Option<Birth>);

impl RecordPart for Successor {
    const KEY: &'static str = "successor";
}

/// Some job of this array has a stand-in. Readers of other arrays need not list the jobs to find that out.
#[derive(Default, PartialEq, Serialize, Deserialize)]
struct HasStandIns(bool);

impl RecordPart for HasStandIns {
    const KEY: &'static str = "has_stand_ins";
}

/// A job of an array, and the state of its stand-in.
#[derive(Debug, Clone, Copy)]
pub struct Replacement {
    /// The job's index in the array.
    pub index: u32,
    /// How the array's own job ended.
    pub was: JobState,
    /// The state of the stand-in.
    pub now: JobState,
}

/// The ended job for which this one stands. The parts of a job share its spec, but stand for nothing.
pub fn replaced_by(job: &JobRecord) -> Option<JobId> {
    if job.parent().is_some() {
        return None;
    }
    let options = job.spec.options();
    match options.resumes {
        Some(resumed) => resumed.fork.is_none().then(|| resumed.birth.id()),
        None => options.reruns.filter(|rerun| rerun.replaces).map(|rerun| rerun.job),
    }
}

/// Whether the record of this array says that one of its jobs has a stand-in.
pub fn has_stand_ins(array: &JobRecord) -> bool {
    array.part::<HasStandIns>().0
}

pub(super) fn note_stand_ins(array: &mut JobRecord) {
    array.set_part(&HasStandIns(true));
}

/// The header of the job that has replaced this one, unless an older peer has linked the two.
pub fn successor(job: &JobRecord) -> Option<Birth> {
    job.part::<Successor>().0.filter(|birth| Some(birth.id()) == job.resumed_as())
}

pub(super) fn note_successor(job: &mut JobRecord, successor: &Birth) {
    job.note_resumed_as(successor.id());
    job.set_part(&Successor(Some(successor.clone())));
}

/// The newest amendments by which other jobs may have entered themselves into this record.
pub(crate) fn links(job: &JobRecord) -> impl Iterator<Item = Amendment> {
    let links = [
        job.resumed_as().map(Amendment::ResumedAs),
        successor(job).map(|birth| Amendment::Successor(Box::new(birth))),
        has_stand_ins(job).then_some(Amendment::HasStandIns),
        super::fork::forks(job).pop().map(Amendment::Forked),
    ];
    links.into_iter().flatten()
}

fn count_of(state: &mut ArrayState, ended: JobState) -> &mut u32 {
    match End::from(ended) {
        End::Ok => &mut state.ok,
        End::Failed => &mut state.failed,
        End::Cancelled => &mut state.cancelled,
    }
}

/// A copy of an array's record in which the stand-ins count in place of its own jobs. It is only for showing.
pub fn with_stand_ins(array: &JobRecord, replacements: &[Replacement]) -> JobRecord {
    let mut shown = array.clone();
    let (Some(spec), Some(state)) = (&array.spec.array, &mut shown.array) else { return shown };
    for Replacement { index, was, now } in replacements {
        // The array still counts a job as under way until it has seen its end.
        if spec.rank(*index).is_some_and(|rank| state.has_ended(rank)) && *count_of(state, *was) > 0 {
            *count_of(state, *was) -= 1;
            if now.is_final() {
                *count_of(state, *now) += 1;
            }
        }
    }
    if array.array.as_ref() == Some(&*state) {
        return shown;
    }
    let size = spec.len();
    let done = state.done();
    let under_way = state.opened.saturating_sub(done);
    if array.state.is_final() && (under_way > 0 || state.ok == size) {
        shown.cancel = None;
    }
    shown.state = JobState::Running;
    shown.finished_at = None;
    shown.reason = format!("{done} of {size} jobs have ended, {under_way} are under way");
    if let Some(at) = array.finished_at {
        shown.array_over(at);
    }
    shown
}

impl JobRecord {
    /// How a dependency on an ended array stands, if each of its unsuccessful jobs had a stand-in at this job's
    /// submission.
    pub(super) fn repaired_array_status(&self, after: &After, array: &JobRecord) -> Option<DependencyStatus> {
        let succeeded = array.array.as_ref()?.ok;
        let replaced = *self.spec.options().replaced_jobs.get(&array.id())?;
        if !array.state.is_final() || succeeded + replaced < array.children() || self.inherits_from(after) {
            return None;
        }
        if after.on != On::Fail {
            return Some(DependencyStatus::Met);
        }
        let id = array.id().short();
        Some(DependencyStatus::Unmet(format!(
            "never started: it wants job {id} to end as fail, and all of its jobs have succeeded since"
        )))
    }
}
