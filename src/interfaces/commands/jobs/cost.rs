//! Shows what jobs have cost, and the size of their stored files.

use std::time::Duration;

use starling_base::Bytes;
use starling_client::documents::{JobDetails, JobDetailsList, usd};

use crate::CommandContext;

/// A larger array is shown without its cost and size.
const SUMMED_MAX: u32 = 1_000;
const SUMMED_WITHIN: Duration = Duration::from_secs(1);

/// Adds the cost and the size of an array's jobs to the array's own. Both are left out unless all jobs can be listed.
pub async fn sum_array(ctx: &CommandContext, array: &mut JobDetails) {
    let Some(size) = array.array.as_ref().map(|array| array.size) else { return };
    let own = array.stored_bytes.take();
    if size > SUMMED_MAX || own.is_none() {
        return;
    }
    let path = format!("/v1/jobs?limit={SUMMED_MAX}&array={}", array.id);
    let answer = tokio::time::timeout(SUMMED_WITHIN, ctx.client.get::<JobDetailsList>(&path)).await;
    let Ok(Ok(list)) = answer else { return };
    let is_whole = list.jobs.len() == size as usize || (!list.truncated && list.unanswered.is_empty());
    if is_whole {
        array.cost_milli = list.jobs.iter().filter_map(|job| job.cost_milli).reduce(u64::saturating_add);
        let sizes = list.jobs.iter().filter_map(|job| job.stored_bytes);
        array.stored_bytes = sizes.chain(own).reduce(u64::saturating_add);
    }
}

/// The rows of `starling job show`.
pub fn rows(job: &JobDetails) -> Vec<(&'static str, String)> {
    let so_far = if job.done { "" } else { " so far" };
    let cost = job.cost_milli.map(|milli| ("cost", format!("{} USD{so_far}", usd(milli))));
    let stored = job.stored_bytes.filter(|bytes| *bytes > 0);
    cost.into_iter().chain(stored.map(|bytes| ("stored", Bytes(bytes).to_string()))).collect()
}

/// The columns of `starling jobs` in which some job has a value, each with its heading and a cell for each job.
pub fn columns(jobs: &[&JobDetails]) -> Vec<(&'static str, Vec<String>)> {
    let costs: Vec<_> = jobs.iter().map(|job| job.cost_milli.map(usd)).collect();
    // An array's own record has only its code.
    let size = |job: &&JobDetails| job.stored_bytes.filter(|bytes| *bytes > 0 && job.array.is_none());
    let sizes: Vec<_> = jobs.iter().map(|job| size(job).map(|bytes| Bytes(bytes).to_string())).collect();
    let mut columns = Vec::new();
    for (heading, cells) in [("USD", costs), ("STORED", sizes)] {
        if cells.iter().any(Option::is_some) {
            columns
                .push((heading, cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".into())).collect()));
        }
    }
    columns
}
