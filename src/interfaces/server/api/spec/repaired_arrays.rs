//! Makes a job that waits for an array also wait for the stand-ins of that array's jobs.

use starling_client::documents::JobDetails;
use starling_model::record::stand_in::Replacement;
use starling_model::spec::after::{AFTER_MAX, On};
use starling_model::{JobRecord, JobSpec, JobState};

use super::job_inputs;
use crate::api::record::stand_ins::{self, ArrayJobs, StandIn};
use crate::api::{Api, ApiError, ApiResult};

/// Follows [`job_inputs::wait_for`]. It does nothing unless `parent` is an array with stand-ins.
pub(crate) async fn wait_for_stand_ins(
    api: &Api,
    spec: &mut JobSpec,
    parent: &JobRecord,
    on: On,
) -> ApiResult<()> {
    if !stand_ins::may_have_some(parent) {
        return Ok(());
    }
    let mut replaced = 0;
    for StandIn { replacement, record } in ArrayJobs::read(api, parent.id()).await?.stand_ins {
        let Replacement { was, now, .. } = replacement;
        // A job that waits for a failure needs only one, so it cannot wait for several stand-ins.
        if was != JobState::Succeeded && (on != On::Fail || now == JobState::Succeeded) {
            replaced += 1;
        }
        if on != On::Fail && !is_met(&api.job_document(&record, false), on) {
            job_inputs::wait_for(api, spec, &record, on);
        }
    }
    if spec.after.len() > AFTER_MAX {
        let id = parent.id().short();
        return Err(ApiError::Conflict(format!(
            "too many jobs of array {id} are being run again, because a job can wait for at most {AFTER_MAX} others; \
             run `starling wait {id}` first"
        )));
    }
    if replaced > 0 {
        let mut options = spec.options();
        options.replaced_jobs.insert(parent.id(), replaced);
        spec.set_options(&options);
    }
    Ok(())
}

fn is_met(job: &JobDetails, on: On) -> bool {
    job.is_settled() && (on == On::Any || job.state == JobState::Succeeded && !job.is_incomplete())
}
