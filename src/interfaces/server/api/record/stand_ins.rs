//! Shows an array with its stand-ins: the jobs that have resumed its own jobs, or run them again.

use std::time::Duration;

use futures::future::try_join_all;
use starling_base::JobId;
use starling_client::documents::JobDetails;
use starling_model::JobRecord;
use starling_model::record::array::{array_behind, index_behind};
use starling_model::record::extension::Amendment;
use starling_model::record::resume::is_false_start;
use starling_model::record::stand_in::{Replacement, has_stand_ins, replaced_by, with_stand_ins};
use starling_protocol::api::JobFilter;

use super::resolve;
use crate::api::{Api, ApiResult};

/// The longest chain of successors that is followed.
const CHAIN_MAX: usize = 1_000;
const READ_AT_ONCE: usize = 32;
/// How long a list waits for the records of stand-ins.
const LISTED_WITHIN: Duration = Duration::from_secs(5);

/// The job that stands for one of an array's own.
pub(crate) struct StandIn {
    /// The index, and the states of both jobs.
    pub replacement: Replacement,
    /// The stand-in's record.
    pub record: JobRecord,
}

/// The jobs of an array, with stand-ins in place of those that they replace.
pub(crate) struct ArrayJobs {
    pub jobs: Vec<JobDetails>,
    pub stand_ins: Vec<StandIn>,
}

impl ArrayJobs {
    pub async fn read(api: &Api, array: JobId) -> ApiResult<Self> {
        let filter = JobFilter { array: Some(array), limit: resolve::LIST_MAX, ..JobFilter::default() };
        let mut jobs = resolve::list_details(api, &filter).await?.jobs;
        let stand_ins = substitute(api, &mut jobs).await?;
        Ok(Self { jobs, stand_ins })
    }

    /// A copy of the array's record in which the stand-ins count.
    pub fn counted_in(&self, array: &JobRecord) -> JobRecord {
        let replacements: Vec<_> = self.stand_ins.iter().map(|stand_in| stand_in.replacement).collect();
        with_stand_ins(array, &replacements)
    }
}

/// Whether the job is an array whose record may not tell how it stands. An older peer resumes a job without marking its
/// array, so an array with failures is looked into once it has ended.
pub(crate) fn may_have_some(job: &JobRecord) -> bool {
    has_stand_ins(job)
        || job.state.is_final() && job.array.as_ref().is_some_and(|array| array.ok < array.opened)
}

/// The record to show for a job, which differs from its own only for an array with stand-ins.
pub(crate) async fn counted(api: &Api, job: &JobRecord) -> ApiResult<JobRecord> {
    if !may_have_some(job) {
        return Ok(job.clone());
    }
    Ok(Box::pin(ArrayJobs::read(api, job.id())).await?.counted_in(job))
}

/// Gives an array's document the state and the counts of one in which its stand-ins count.
pub(crate) fn take_state(job: &mut JobDetails, counted: &JobDetails) {
    job.state = counted.state;
    job.done = counted.done;
    job.reason.clone_from(&counted.reason);
    job.cause.clone_from(&counted.cause);
    job.array.clone_from(&counted.array);
    job.cancelled_by.clone_from(&counted.cancelled_by);
    job.finished_at_ms = counted.finished_at_ms;
    job.result = counted.result;
}

/// Shows the arrays and the arrays' jobs in a list with their stand-ins. What cannot be read in time stays as it is, so
/// that a list needs no majority.
pub(crate) async fn apply_to_list(api: &Api, filter: &JobFilter, jobs: &mut [JobDetails]) {
    let update = async {
        if filter.array.is_some() {
            return substitute(api, jobs).await.map(drop);
        }
        for job in jobs {
            if job.has_stand_ins {
                let record = counted(api, &resolve::get(api, job.id).await?).await?;
                take_state(job, &api.job_document(&record, false));
            }
        }
        Ok(())
    };
    let _ = tokio::time::timeout(LISTED_WITHIN, Box::pin(update)).await;
}

/// Puts the stand-ins into a list of an array's jobs, each with the index of the job that it replaces.
async fn substitute(api: &Api, jobs: &mut [JobDetails]) -> ApiResult<Vec<StandIn>> {
    let mut replaced = Vec::new();
    for (position, job) in jobs.iter().enumerate() {
        if let Some(of) = &job.array_of
            && let Some(next) = job.resumed_as
        {
            replaced.push((position, of.index, next));
        }
    }
    let mut stand_ins = Vec::new();
    for batch in replaced.chunks(READ_AT_ONCE) {
        let mut reads = Vec::new();
        for (_, _, next) in batch {
            reads.push(last_of_chain(api, *next));
        }
        let records = try_join_all(reads).await?;
        for (&(position, index, _), record) in batch.iter().zip(records) {
            let Some(record) = record else { continue };
            let job = &mut jobs[position];
            let replacement = Replacement { index, was: job.state, now: record.state };
            let mut shown = api.job_document(&record, false);
            shown.array_of = job.array_of.take();
            shown.replaces = Some(job.id);
            *job = shown;
            stand_ins.push(StandIn { replacement, record });
        }
    }
    Ok(stand_ins)
}

/// The last job of a chain of successors, leaving out one that was deleted or that never took over.
async fn last_of_chain(api: &Api, first: JobId) -> ApiResult<Option<JobRecord>> {
    Ok(chain(api, first).await?.pop())
}

/// Every job that has stood in for one of an array's own, including those that were replaced in turn.
pub(crate) async fn all_of(api: &Api, array: &JobRecord) -> ApiResult<Vec<JobRecord>> {
    let mut all = Vec::new();
    if may_have_some(array) {
        let filter = JobFilter { array: Some(array.id()), limit: resolve::LIST_MAX, ..JobFilter::default() };
        for first in resolve::list_details(api, &filter).await?.jobs.iter().filter_map(|job| job.resumed_as) {
            all.extend(chain(api, first).await?);
        }
    }
    Ok(all)
}

/// Makes the job before this one name the job after it, so that deleting this one does not cut their chain.
pub(crate) async fn bypass(api: &Api, job: &JobRecord) -> ApiResult<()> {
    let (Some(before), Some(after)) = (replaced_by(job), job.resumed_as()) else { return Ok(()) };
    let Some(after) = resolve::existing(api, after).await? else { return Ok(()) };
    let mut earlier = Vec::from_iter(resolve::existing(api, before).await?);
    // The job that this one replaced may have been bypassed itself. An array's own job then still leads here.
    if earlier.is_empty()
        && let Some(array) = array_behind(&job.spec)
        && let Some(index) = index_behind(&job.spec)
        && let Some(array) = resolve::existing(api, array).await?
        && let Some(own) = array.spec.array.as_ref().and_then(|all| array.child_birth(all.rank(index)?))
    {
        earlier = chain(api, own.id()).await?;
    }
    if let Some(before) = earlier.into_iter().find(|before| before.resumed_as() == Some(job.id())) {
        api.amend(before.birth, Amendment::Successor(Box::new(after.birth))).await?;
    }
    Ok(())
}

/// A job and its successors, up to one that was deleted or that never took over.
async fn chain(api: &Api, first: JobId) -> ApiResult<Vec<JobRecord>> {
    let mut all = Vec::new();
    let mut next = Some(first);
    for _ in 0..CHAIN_MAX {
        let Some(id) = next else { break };
        let Some(record) = resolve::existing(api, id).await?.filter(|job| !is_false_start(job)) else {
            break;
        };
        next = record.resumed_as();
        all.push(record);
    }
    Ok(all)
}
