//! Completes a job's cause with what neither its record nor its coordinator can tell.

use std::time::Duration;

use starling_client::documents::{JobDetails, WhyDetails, wall_now};
use starling_model::cause::{Cause, Explanation};
use starling_model::files::staging::{PartState, Staging};
use starling_model::record::files::ResultStatus;
use starling_model::spec::after::{After, On};
use starling_model::{JobRecord, JobState};

use super::list_reasons;
use crate::api::Api;
use crate::api::record::resolve;

/// A dependency stays unnamed if its record cannot be read within this.
const READ_WITHIN: Duration = Duration::from_secs(1);
/// The dependencies among which an unmet one is sought.
const READ_MAX: usize = 8;

/// Gives the document of one job the cause that `why` would give.
pub(crate) async fn complete(api: &Api, record: &JobRecord, job: &mut JobDetails) {
    if let Some(cause) = &mut job.cause {
        name_dependency(api, record, cause).await;
    } else if list_reasons::is_unexplained(job) {
        job.cause = list_reasons::cause_of(api, job).await;
    }
}

/// Adds why an array's job could not start, since its log is empty.
async fn add_failed_start(api: &Api, array: &JobRecord, cause: &mut Explanation) -> Option<()> {
    for rank in (0..array.children()).take(READ_MAX) {
        let part = resolve::get(api, array.child_birth(rank)?.id()).await.ok()?;
        if Cause::of_record(&part).is_some_and(Cause::is_hopeless) {
            let own = Explanation::of_record(&part)?;
            cause.text += &format!(" For its job {}, {}", part.array_of?.index, own.text);
            cause.remedy = own.remedy;
            break;
        }
    }
    Some(())
}

/// Names the job that `record` waits for, or has waited for in vain. For an array, it adds why one of the array's jobs
/// could not start.
pub(crate) async fn name_dependency(api: &Api, record: &JobRecord, cause: &mut Explanation) {
    if cause.is(Cause::PartFailed) && record.array.is_some() {
        // After a timeout, the explanation keeps only the count of failed jobs, which is still true.
        let _ = tokio::time::timeout(READ_WITHIN, add_failed_start(api, record, cause)).await;
    }
    if !cause.is(Cause::Dependency) && !cause.is(Cause::DependencyUnmet) {
        return;
    }
    let named = async {
        for (_, after) in record.waits_for().take(READ_MAX) {
            let Ok(other) = resolve::get(api, after.birth.id()).await else { continue };
            if let Some(named) = about(record, after, &other) {
                return Some(named);
            }
        }
        None
    };
    if let Ok(Some(named)) = tokio::time::timeout(READ_WITHIN, named).await {
        *cause = named;
    }
}

fn about(record: &JobRecord, after: &After, other: &JobRecord) -> Option<Explanation> {
    let id = other.id().short();
    let name = format!("{} ({id})", other.spec.name);
    if record.state.is_final() {
        let ended = match other.state {
            state if !state.is_final() || after.on.met_by(state) => return None,
            JobState::Succeeded => "succeeded",
            JobState::Failed => "failed",
            _ => "was cancelled",
        };
        let wanted = if after.on == On::Ok { "succeed" } else { "fail" };
        let text = format!("The job needs {name} to {wanted}, but that {ended}");
        let cause = Explanation::new(Cause::DependencyUnmet, record, text);
        if after.on != On::Ok {
            return Some(cause);
        }
        let remedy =
            format!("`starling resume {id} --dependents` goes on with that job, and brings this one back.");
        return Some(cause.with_remedy(remedy));
    }
    let text = if !other.state.is_final() {
        format!("The job waits for {name} to end")
    } else if let ResultStatus::Incomplete(why) = other.result_status() {
        format!("The job waits until the rest of the result of {name} is stored: {why}")
    } else {
        format!("The job waits until the result of {name} is stored")
    };
    let remedy = format!("Wait. `starling why {id}` explains that job.");
    Some(Explanation::new(Cause::Dependency, record, text).with_remedy(remedy))
}

/// Says what a placed job's cluster is still fetching for it.
pub(crate) fn note_staging(record: &JobRecord, staging: &Staging, why: &mut WhyDetails) {
    let Some(placement) = &record.placement else { return };
    if why.is(Cause::Starting)
        && let Some(part) = staging.parts.iter().find(|part| part.state != PartState::There)
    {
        let at = &placement.cluster;
        let text = format!("At {at}, the job is not ready to start: {}", part.words(wall_now()));
        why.decide(Explanation::at(Cause::Staging, record, vec![at.clone()], text));
    }
}
