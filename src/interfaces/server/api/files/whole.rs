//! Makes the result of an array or a job with groups out of those of its parts.

use starling_base::CompactSort;
use starling_client::documents::{JobDetails, OutputsState, ResultState};
use starling_model::{JobRecord, JobState};
use starling_protocol::api::ClientError;

use crate::api::record::resolve;
use crate::api::record::stand_ins::{ArrayJobs, take_state};
use crate::api::{Api, ApiError, ApiResult};

/// How many parts have their warnings repeated. `NAMED_MAX` further parts with warnings are only named.
const REPEATED_MAX: usize = 8;
const NAMED_MAX: usize = 32;
const UNREAD: &str = "the records of its parts could not be read, and may have warnings; look again later";

/// The document of a job that is shown alone. The result of an array or a job with groups is that of its jobs.
pub async fn shown(api: &Api, record: &JobRecord) -> JobDetails {
    let mut job = api.job_document(record, true);
    if (job.done || job.has_stand_ins) && record.children() > 0 {
        match Box::pin(awaited(api, record)).await {
            Ok(whole) => {
                take_state(&mut job, &whole);
                job.result = whole.result;
                job.result_problem = whole.result_problem;
                job.result_remarks = whole.result_remarks;
            }
            Err(_) => {
                job.result = None;
                job.result_problem = None;
                job.result_remarks.push(UNREAD.into());
            }
        }
    }
    if job.done && record.parent().is_some() {
        Box::pin(crate::api::record::document::add_expiry_of_part(api, record, &mut job)).await;
    }
    job
}

/// The document that `wait` answers with. An ended array or job with groups is copying for as long as one of its jobs is.
pub async fn awaited(api: &Api, record: &JobRecord) -> ApiResult<JobDetails> {
    let mut job = api.job_document(record, true);
    if !(job.done || job.has_stand_ins) || record.children() == 0 {
        return Ok(job);
    }
    let has_files = record.spec.files.is_some();
    let needs_parts = has_files || job.has_stand_ins;
    let named = match parts(api, record, &mut job).await {
        Ok(named) => named,
        Err(error) if needs_parts => return Err(error),
        // The job's outcome is certain even without its parts, so only a remark is added.
        Err(_) => {
            job.result_remarks.push(UNREAD.into());
            return Ok(job);
        }
    };
    if !job.done {
        return Ok(job);
    }
    job.result_remarks.extend(remarks_of(&named));
    if !has_files {
        return Ok(job);
    }
    let parts: Vec<JobDetails> = named.into_iter().map(|(_, part)| part).collect();
    if let Some(files) = &mut job.files
        && let Some(part) = parts.iter().find(|part| part.export_failed())
    {
        files.exports = part.files.iter().filter_map(|files| files.outputs_export().cloned()).collect();
    }
    let has_failed = |part: &JobDetails| matches!(part.state, JobState::Failed | JobState::Cancelled);
    if parts.iter().any(|part| part.done && !part.is_settled()) {
        job.result = Some(ResultState::Pending);
        job.result_problem = None;
    } else if let Some(part) = parts.iter().find(|part| part.is_incomplete() && !has_failed(part)) {
        job.result = Some(ResultState::Incomplete);
        job.result_problem =
            part.result_problem.as_ref().map(|why| format!("for its job {}, {why}", part.id.short()));
    }
    let problem = |part: &JobDetails| part.files.as_ref()?.outputs_problem.clone();
    let unsettled =
        |part: &&JobDetails| matches!(part.outputs_state(), OutputsState::Copying | OutputsState::Lost);
    let rank = |part: &&JobDetails| (part.outputs_state() == OutputsState::Copying, problem(part).is_some());
    if let Some(files) = &mut job.files
        && let Some(part) = parts.iter().filter(unsettled).max_by_key(rank)
    {
        files.outputs_state = part.outputs_state();
        files.outputs_problem =
            problem(part).map(|problem| format!("for its job {}, {problem}", part.id.short()));
    }
    Ok(job)
}

/// The jobs of an array in the order of their indices, or the groups, each with the name that a warning gives it.
/// The array's stand-ins are among them, and are counted in `job`.
async fn parts(api: &Api, record: &JobRecord, job: &mut JobDetails) -> ApiResult<Vec<(String, JobDetails)>> {
    let mut parts = Vec::new();
    if job.array.is_some() {
        let listed = ArrayJobs::read(api, job.id).await?;
        if !listed.stand_ins.is_empty() {
            take_state(job, &api.job_document(&listed.counted_in(record), false));
        }
        let mut jobs = listed.jobs;
        let index = |part: &JobDetails| part.array_of.as_ref().map_or(0, |of| of.index);
        jobs.compact_sort_by_key(index);
        for part in jobs {
            parts.push((format!("job {}.{}", job.id.short(), index(&part)), part));
        }
    }
    for group in &job.groups {
        match resolve::get(api, group.id).await {
            Ok(record) => parts.push((format!("group {}", group.name), api.job_document(&record, false))),
            // The job ended before this group was placed.
            Err(ApiError::Core(ClientError::NoSuchJob(_))) => {}
            Err(other) => return Err(other),
        }
    }
    Ok(parts)
}

fn remarks_of(parts: &[(String, JobDetails)]) -> Vec<String> {
    let mut warned = parts.iter().filter(|(_, part)| !part.result_remarks.is_empty());
    let mut remarks = Vec::new();
    for (name, part) in warned.by_ref().take(REPEATED_MAX) {
        remarks.extend(part.result_remarks.iter().map(|remark| format!("{name}: {remark}")));
    }
    let names: Vec<&str> = warned.by_ref().take(NAMED_MAX).map(|(name, _)| name.as_str()).collect();
    if !names.is_empty() {
        let rest = match warned.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        remarks.push(format!("`starling job show` has further warnings for {}{rest}", names.join(", ")));
    }
    remarks
}
