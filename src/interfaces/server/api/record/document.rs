//! Turns a job's record into the document that the API shows, with what this peer knows beyond the record.

use starling_client::documents::{JobDetails, JobDocument, wall_now};
use starling_model::JobRecord;
use starling_model::record::retention::Retention;

use super::{grace, resolve};
use crate::api::{Api, ApiResult};

impl Api {
    /// The document of a record, with what this peer sees of the clusters that hold its outputs.
    pub fn job_document(&self, record: &JobRecord, with_spec: bool) -> JobDetails {
        let mut job = JobDocument::new(record, with_spec);
        let view = self.handle.view();
        job.no_majority = !view.has_majority(record.homes());
        grace::update_remark(&view, record, &mut job.reason);
        if let Some(note) = job.attempts.last_mut().and_then(|attempt| attempt.note.as_mut()) {
            grace::update_remark(&view, record, note);
        }
        if let Some(files) = job.files.as_mut()
            && (record.spec.files.is_some() || starling_model::record::files::new_files::were_left(record))
        {
            files.observe(record, &view, wall_now());
        }
        let mut job = JobDetails::new(job, record);
        if let Some(cause) = &mut job.cause {
            grace::update_remark(&view, record, &mut cause.text);
        }
        job.observe_last_checkpoint(record, &view);
        let retain = if record.parent().is_none() { self.handle.retains_for() } else { None };
        job.expires_at_ms = retain.and_then(|retain| record.expiry(None, retain)).map(|at| at.0);
        job
    }
}

/// The record of the array or the job with groups that this job is a part of, if that still exists.
pub(crate) async fn parent_of(api: &Api, record: &JobRecord) -> ApiResult<Option<JobRecord>> {
    let Some(parent) = record.parent() else { return Ok(None) };
    resolve::existing(&api.as_peer(), parent).await
}

/// Adds the expiry of a job that is a part of another, which depends on the expiry of that parent.
pub(crate) async fn add_expiry_of_part(api: &Api, record: &JobRecord, job: &mut JobDetails) {
    let (Some(retain), Ok(parent)) = (api.handle.retains_for(), parent_of(api, record).await) else { return };
    job.expires_at_ms = record.expiry(parent.as_ref(), retain).map(|at| at.0);
    if parent.is_some_and(|parent| parent.retention() == Retention::Kept) {
        job.kept = Some(true);
    }
}
