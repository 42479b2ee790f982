//! Puts into a list of jobs what the pending ones wait for. Their records do not say: only their coordinators know.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use starling_base::{JobId, lock};
use starling_client::documents::{JobDetails, JobDetailsList, WhyDocument, wall_now};
use starling_model::JobState;
use starling_model::access::Principal;
use starling_protocol::api::JobFilter;
use tokio::time::{Instant, timeout};

use super::{Api, ApiResult, resolve, why};

/// What a new record gives as its reason.
const UNSPECIFIC: &str = "waits for a cluster";
/// Each explanation costs the job's coordinator a ranking of the clusters.
const EXPLAINED_MAX: usize = 20;
/// A younger job is still being offered to the clusters.
const AGE_MIN_MS: u64 = 1_000;
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// Lists that are polled ask about a job only this often.
const FRESH_FOR: Duration = Duration::from_secs(5);
const CACHED_MAX: usize = 1_024;

/// Recent reasons. Each is kept for one caller, because it names only the tenants that this one may see.
#[derive(Default)]
pub struct Cache(Mutex<BTreeMap<JobId, Cached>>);

struct Cached {
    caller: Principal,
    until: Instant,
    reason: Option<String>,
}

/// The matching jobs, with their reasons.
pub async fn list(api: &Api, filter: &JobFilter) -> ApiResult<JobDetailsList> {
    let mut list = resolve::list_details(api, filter).await?;
    explain(api, &mut list.jobs).await;
    Ok(list)
}

/// Replaces the unspecific reason of the first pending jobs. It stays where the coordinator does not answer in time.
pub async fn explain(api: &Api, jobs: &mut [JobDetails]) {
    let now = wall_now().0;
    let waiting = jobs.iter_mut().filter(|job| {
        job.state == JobState::Pending
            && job.reason == UNSPECIFIC
            && !job.no_majority
            && now.abs_diff(job.submitted_at_ms) >= AGE_MIN_MS
    });
    let mut asked = Vec::new();
    for job in waiting.take(EXPLAINED_MAX) {
        asked.push(explain_one(api, job));
    }
    futures::future::join_all(asked).await;
}

async fn explain_one(api: &Api, job: &mut JobDetails) {
    let cache = &api.memory.reasons.0;
    let is_usable = |cached: &&Cached| cached.until > Instant::now() && cached.caller == *api.principal();
    let cached = lock(cache).get(&job.id).filter(is_usable).map(|cached| cached.reason.clone());
    let reason = match cached {
        Some(reason) => reason,
        None => {
            let why = timeout(ANSWER_WITHIN, Box::pin(ask(api, job))).await.ok().flatten();
            let (reason, now) = (why.as_ref().and_then(terse), Instant::now());
            let mut cache = lock(cache);
            cache.retain(|_, cached| cached.until > now);
            if cache.len() < CACHED_MAX {
                let caller = api.principal().clone();
                cache.insert(job.id, Cached { caller, until: now + FRESH_FOR, reason: reason.clone() });
            }
            reason
        }
    };
    if let Some(reason) = reason {
        job.reason = reason;
    }
}

async fn ask(api: &Api, job: &JobDetails) -> Option<WhyDocument> {
    // Only a secret or a dataset that has gone needs the record, and reading that takes a majority.
    if job.secrets.is_empty() && job.files.as_ref().is_none_or(|files| files.datasets.is_empty()) {
        return why::why_at_owner(api, job.id, &job.homes).await.ok();
    }
    why::of_job(api, &resolve::get(api, job.id).await.ok()?).await.ok()
}

/// The cause first, because a narrow table cuts off the rest. None if nothing is in the job's way.
fn terse(why: &WhyDocument) -> Option<String> {
    let rest = why.summary.strip_prefix("pending").filter(|_| why.state == Some(JobState::Pending))?;
    let cause = rest.strip_prefix(&format!(" ({UNSPECIFIC})")).unwrap_or(rest).strip_prefix(": ")?;
    let opening = cause.split([',', ':', ';']).next().unwrap_or(cause);
    match why.clusters.first() {
        _ if opening.ends_with("could start it now") => None,
        Some(first) if opening.ends_with("could run it") => {
            Some(format!("{}: {}", first.cluster, first.reasons.join("; ")))
        }
        _ => Some(cause.strip_prefix("it ").unwrap_or(cause).to_owned()),
    }
}
