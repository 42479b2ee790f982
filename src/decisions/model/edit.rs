//! What `starling job set` does to a job that has not ended.
//!
//! An attempt keeps the time limit with which it started, because its cluster's backfill, its tenant's GPU-hours and a
//! site's own scheduler have all planned with it. A longer limit lets the job continue from its checkpoint afterwards.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, Span};

use crate::extension::RecordPart;
use crate::record::{ASKED_FOR_THAT, Refused};
use crate::{JobRecord, JobSpec, JobState};

/// The settings to change.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Edit {
    /// The new priority.
    pub priority: Option<u8>,
    /// The new time limit.
    pub max_runtime: Option<Span>,
    /// Who holds the job.
    pub held_by: Option<String>,
}

/// What a record remembers of its edits.
#[derive(Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Edits {
    /// The priority and time limit of the submission, with which a repeated one is compared.
    submitted: Option<(u8, Option<Span>)>,
    /// How often the time limit has changed.
    pub time_limits: u32,
    /// The attempt that runs under an earlier, shorter limit.
    pub(crate) outlived: Option<Epoch>,
}

impl RecordPart for Edits {
    const KEY: &'static str = "edits";
}

impl Edit {
    /// The spec with these settings.
    pub fn applied_to(&self, spec: &JobSpec) -> JobSpec {
        let priority = self.priority.unwrap_or(spec.priority);
        JobSpec { priority, max_runtime: self.max_runtime.or(spec.max_runtime), ..spec.clone() }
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
    JobSpec { priority, max_runtime, ..JobSpec::clone(spec) }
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
    let limit = edit.max_runtime.filter(|limit| spec.max_runtime != Some(*limit))?;
    if crate::sbatch::batch_script(&spec.run).is_some() && unedited(record).max_runtime.is_some() {
        Some("its script's #SBATCH lines decide its time limit, so change the script and submit it again")
    } else if record.placement.is_none() {
        None
    } else if record.state == JobState::Placed {
        Some("it is starting under its present time limit; try again once it runs")
    } else if spec.max_runtime.is_none_or(|old| limit < old) {
        Some("the time limit of a running job cannot be shortened; `starling cancel` stops it")
    } else if !spec.outlasts_site_limits() {
        Some("a running attempt keeps its time limit, and the job has no stored checkpoint to continue from")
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
    let (old, new) = (record.spec.clone(), edit.applied_to(&record.spec));
    let mut edits: Edits = record.part();
    edits.submitted.get_or_insert((old.priority, old.max_runtime));
    if new.max_runtime != old.max_runtime {
        edits.time_limits = edits.time_limits.saturating_add(1);
        edits.outlived = record.placement.as_ref().map(|_| record.epoch);
    }
    record.set_part(&edits);
    record.spec = Arc::new(new);
    if record.runtime_left() == Some(Span::ZERO) {
        return Err(Refused::Object("the job was not changed: it has already run for that long".into()));
    }
    if let Some(by) = edit.held_by.as_ref().filter(|_| record.held.is_none()) {
        record.reason = format!("held: {by} {ASKED_FOR_THAT}");
        record.held = Some(format!("{by} {ASKED_FOR_THAT}"));
    }
    Ok(())
}
