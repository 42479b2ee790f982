//! What `starling job set` does to a job that has not ended.
//!
//! A running attempt gets a longer time limit only from its cluster, whose reservations and quotas have planned with the
//! earlier one, and the record notes when it has. An attempt that stops at the earlier limit is followed by another.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, PeerName, Span, WallTime};

use super::extension::RecordPart;
use super::{ASKED_FOR_THAT, Refused};
use crate::mesh::feature::Feature;
use crate::report::MemberView;
use crate::spec::sbatch;
use crate::spec::start_after::StartAfter;
use crate::{JobRecord, JobSpec, JobState};

/// The settings to change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Edit {
    /// The new priority.
    pub priority: Option<u8>,
    /// The new time limit.
    pub max_runtime: Option<Span>,
    /// The user who puts the job on hold.
    pub held_by: Option<String>,
    /// The new earliest start.
    pub start_after: Option<StartAfter>,
    /// The clusters that cannot raise the time limit of a running attempt.
    pub fixed_limits: Vec<PeerName>,
}

/// What a record remembers of its edits.
#[derive(Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Edits {
    /// The priority and time limit of the submission, with which a repeated submission is compared.
    submitted: Option<(u8, Option<Span>)>,
    /// The earliest start of the submission, once that has been changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    submitted_start: Option<StartAfter>,
    /// How often the time limit has changed.
    pub time_limits: u32,
    /// The attempt that was running when the limit was last raised.
    pub(crate) outlived: Option<Epoch>,
    /// The limit that this attempt's supervisors enforce.
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt_limit: Option<Span>,
}

impl RecordPart for Edits {
    const KEY: &'static str = "edits";
}

impl Edit {
    /// The spec with these settings.
    pub fn applied_to(&self, spec: &JobSpec) -> JobSpec {
        let priority = self.priority.unwrap_or(spec.priority);
        let edited = JobSpec { priority, max_runtime: self.max_runtime.or(spec.max_runtime), ..spec.clone() };
        with_start(edited, self.start_after)
    }

    /// The edit after which a job has the settings of this spec.
    pub(crate) fn leading_to(spec: &JobSpec) -> Self {
        Self {
            priority: Some(spec.priority),
            max_runtime: spec.max_runtime,
            start_after: Some(start_of(spec)),
            ..Self::default()
        }
    }

    pub(crate) fn is_in(&self, record: &JobRecord) -> bool {
        !record.state.is_final()
            && self.applied_to(&record.spec) == *record.spec
            && (self.held_by.is_none() || record.held.is_some())
    }
}

/// The job's spec before any edit.
pub fn unedited(record: &JobRecord) -> JobSpec {
    let spec = &record.spec;
    let (priority, max_runtime) =
        record.part::<Edits>().submitted.unwrap_or((spec.priority, spec.max_runtime));
    with_start(
        JobSpec { priority, max_runtime, ..JobSpec::clone(spec) },
        record.part::<Edits>().submitted_start,
    )
}

/// Whether a cluster can raise the time limit of a running attempt. Slurm lets only its operators do that.
pub fn raises_running_limits(member: &MemberView) -> bool {
    let capacity = member.report.as_ref().and_then(|report| report.capacity.as_ref());
    member.supports(Feature::RaisedLimits).is_yes() && capacity.is_some_and(|own| own.backend != "slurm")
}

/// The time limit of the job's latest attempt. None if it has none, or if an older peer has dropped the figure.
fn attempt_limit(record: &JobRecord) -> Option<Span> {
    let edits: Edits = record.part();
    if edits.outlived == Some(record.epoch) { edits.attempt_limit } else { record.runtime_left() }
}

/// The time limit that the job's latest attempt should have, if it still has a shorter one.
pub fn owed_limit(record: &JobRecord) -> Option<Span> {
    record.runtime_left().filter(|limit| attempt_limit(record) < Some(*limit))
}

/// When the running attempt reaches its time limit. A pause puts that off.
pub fn deadline(record: &JobRecord) -> Option<WallTime> {
    let attempt = record.attempts.last().filter(|attempt| attempt.outcome.is_none())?;
    Some(WallTime(attempt.started_at?.0.saturating_add(attempt_limit(record)?.as_millis())))
}

/// Notes that the supervisors of the running attempt have taken a longer limit.
pub(crate) fn note_raised(record: &mut JobRecord, epoch: Epoch, limit: Span) -> Result<(), Refused> {
    let mut edits: Edits = record.part();
    if record.placement.is_none() || record.epoch != epoch || edits.outlived != Some(epoch) {
        return Err(Refused::Stale(record.epoch));
    }
    edits.attempt_limit = edits.attempt_limit.max(Some(limit));
    record.set_part(&edits);
    Ok(())
}

/// The attempt whose limit was raised while it ran, and the limit that it has.
pub(crate) fn raised(record: &JobRecord) -> Option<(Epoch, Span)> {
    let edits: Edits = record.part();
    edits.outlived.zip(edits.attempt_limit)
}

fn start_of(spec: &JobSpec) -> StartAfter {
    spec.options().start_after.unwrap_or(StartAfter::NOW)
}

fn with_start(mut spec: JobSpec, start: Option<StartAfter>) -> JobSpec {
    if let Some(start) = start.filter(|start| *start != start_of(&spec)) {
        let mut options = spec.options();
        options.start_after = start.stored();
        spec.set_options(&options);
    }
    spec
}

/// Why this edit cannot take effect, if so.
fn obstacle(record: &JobRecord, edit: &Edit) -> Option<&'static str> {
    let spec = &record.spec;
    if record.is_reservation() {
        return Some("it is a reservation");
    } else if spec.requirements.replica.is_some() {
        return Some("it is a replica of a service, so change the service's file and apply it");
    } else if record.group_of.is_some() || record.groups.is_some() && record.epoch > Epoch(0) {
        return Some("a job with groups can be changed only as a whole, and before its first start");
    } else if edit.held_by.is_some() && record.state != JobState::Pending {
        return Some("it has started, and only a waiting job can be held");
    }
    // An array that has begun passes the time on to its jobs.
    let is_waiting = record.state == JobState::Pending || record.array.is_some();
    if !is_waiting && edit.start_after.is_some_and(|start| start != start_of(spec)) {
        return Some("it has started, and only a waiting job can get another start time");
    }
    let limit = edit.max_runtime.filter(|limit| spec.max_runtime != Some(*limit))?;
    // In a job file's `run`, a script's `--time` holds beside `max_runtime`.
    let is_embedded = sbatch::batch_script(&spec.run).is_some() && sbatch::Script::of(&spec.run).is_none();
    let is_fixed = record.placement.as_ref().is_some_and(|at| edit.fixed_limits.contains(&at.cluster));
    if is_embedded && unedited(record).max_runtime.is_some() {
        Some("its script's #SBATCH lines decide its time limit, so change the script and submit it again")
    } else if record.placement.is_none() {
        None
    } else if record.state == JobState::Placed {
        Some("it is starting under its present time limit; try again once it runs")
    } else if spec.max_runtime.is_none_or(|old| limit < old) {
        Some("the time limit of a running job cannot be shortened; `starling cancel` stops it")
    } else if is_fixed && !spec.outlasts_site_limits() {
        Some(
            "its cluster cannot raise a running attempt's time limit, and the job has no stored checkpoint to continue from",
        )
    } else {
        None
    }
}

/// Makes the edit, or says why not.
pub(crate) fn apply(record: &mut JobRecord, edit: &Edit) -> Result<(), Refused> {
    if record.state.is_final() {
        return Err(Refused::Final(record.state));
    } else if record.cancel.is_some() {
        return Err(Refused::Cancelled);
    } else if let Some(why) = obstacle(record, edit) {
        return Err(Refused::Object(format!("the job was not changed: {why}")));
    }
    let old = record.spec.clone();
    let new = edit.applied_to(&record.spec);
    let mut edits: Edits = record.part();
    edits.submitted.get_or_insert((old.priority, old.max_runtime));
    if start_of(&new) != start_of(&old) {
        edits.submitted_start.get_or_insert(start_of(&old));
    }
    if new.max_runtime != old.max_runtime {
        edits.time_limits = edits.time_limits.saturating_add(1);
        if record.placement.is_some() {
            edits.outlived = Some(record.epoch);
            edits.attempt_limit = attempt_limit(record);
        }
    }
    record.set_part(&edits);
    record.spec = Arc::new(new);
    if record.runtime_left() == Some(Span::ZERO) {
        return Err(Refused::Object("the job was not changed: it has already run for that long".into()));
    }
    if let Some(by) = edit.held_by.as_ref()
        && record.held.is_none()
    {
        record.reason = format!("held: {by} {ASKED_FOR_THAT}");
        record.held = Some(format!("{by} {ASKED_FOR_THAT}"));
    }
    Ok(())
}
