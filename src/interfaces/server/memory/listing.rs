//! Lists the mesh's jobs for the web UI, and caches the lists so that many viewers cause one query.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use starling_base::{PeerName, lock};
use starling_client::documents::JobDetails;
use starling_model::JobState;
use starling_os::task;
use starling_protocol::api::JobFilter;
use tokio::time::Instant;

use crate::api::record::resolve::{self, LIST_MAX};
use crate::api::{Api, ApiError};

/// Every state, the unfinished ones first.
pub const STATES: [JobState; 6] = [
    JobState::Pending,
    JobState::Placed,
    JobState::Running,
    JobState::Succeeded,
    JobState::Failed,
    JobState::Cancelled,
];
/// A list is reused for at least this long.
const FRESH_MIN: Duration = Duration::from_secs(1);
/// Lists that are cached, each for a different filter or a different set of tenants.
const LISTS_MAX: usize = 32;
/// How long the overview waits for a new list before it uses the previous one.
const OVERVIEW_WAITS: Duration = Duration::from_secs(1);

/// The jobs that match a filter.
pub struct Listing {
    /// At most [`LIST_MAX`] jobs in each state.
    pub jobs: Vec<JobDetails>,
    /// The states that have more jobs than that.
    pub capped: BTreeSet<JobState>,
    /// The peers that did not respond.
    pub unanswered: Vec<PeerName>,
    filter: JobFilter,
    asked_at: Instant,
    fresh_for: Duration,
}

impl Listing {
    /// The time since the peers were asked.
    pub fn age_ms(&self) -> u64 {
        u64::try_from(self.asked_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// Recent lists.
#[derive(Default)]
pub struct Cache {
    /// Locked while the mesh is queried, so that only one query runs at a time.
    lists: tokio::sync::Mutex<VecDeque<Arc<Listing>>>,
    /// The last result of [`unfinished`] for each set of tenants, readable while a query runs.
    unfinished: Mutex<VecDeque<Arc<Listing>>>,
}

/// The jobs that match `filter`, from the cache if it has a fresh list.
pub async fn jobs(api: &Api, filter: JobFilter) -> Result<Arc<Listing>, ApiError> {
    let filter = api.scoped(JobFilter { limit: LIST_MAX, ..filter });
    let mut lists = api.memory.jobs.lists.lock().await;
    lists.retain(|list| list.asked_at.elapsed() < list.fresh_for);
    if let Some(list) = lists.iter().find(|list| list.filter == filter) {
        return Ok(list.clone());
    }
    let list = Arc::new(query(api, filter).await?);
    lists.push_front(list.clone());
    lists.truncate(LISTS_MAX);
    Ok(list)
}

/// Selects the jobs that have not finished.
pub fn unfinished_filter() -> JobFilter {
    JobFilter {
        states: STATES.into_iter().filter(|state| !state.is_final()).collect(),
        ..JobFilter::default()
    }
}

/// The unfinished jobs. A peer that has just died holds a query up for seconds, which is when the overview matters
/// most, so a slow query finishes in the background and the previous list, if there is one, is returned.
pub async fn unfinished(api: &Api) -> Option<Arc<Listing>> {
    let filter = api.scoped(JobFilter { limit: LIST_MAX, ..unfinished_filter() });
    let owned = api.clone();
    let wanted = filter.clone();
    let refresh = task::spawn(async move {
        let list = jobs(&owned, wanted.clone()).await.ok();
        let mut last = lock(&owned.memory.jobs.unfinished);
        last.retain(|other| other.filter != wanted);
        last.extend(list);
        if last.len() > LISTS_MAX {
            last.pop_front();
        }
    });
    let _ = tokio::time::timeout(OVERVIEW_WAITS, refresh).await;
    let last = lock(&api.memory.jobs.unfinished);
    last.iter().find(|list| list.filter == filter).cloned()
}

async fn query(api: &Api, filter: JobFilter) -> Result<Listing, ApiError> {
    let asked_at = Instant::now();
    let first = resolve::list_details(api, &filter).await?;
    let mut jobs = first.jobs;
    let mut unanswered = first.unanswered;
    let mut capped = BTreeSet::new();
    if first.truncated {
        // Ask for each state separately, so that a long queue cannot hide the few jobs that are running.
        jobs.clear();
        for state in STATES.into_iter().filter(|s| filter.states.is_empty() || filter.states.contains(s)) {
            let part =
                resolve::list_details(api, &JobFilter { states: [state].into(), ..filter.clone() }).await?;
            capped.extend(part.truncated.then_some(state));
            unanswered.extend(part.unanswered);
            jobs.extend(part.jobs);
        }
        // A job that changed state between two queries is in both answers.
        jobs.sort_by_key(|job| (job.id, std::cmp::Reverse(job.version)));
        jobs.dedup_by_key(|job| job.id);
        unanswered.sort();
        unanswered.dedup();
    }
    crate::api::record::stand_ins::apply_to_list(api, &filter, &mut jobs).await;
    let took = asked_at.elapsed();
    crate::api::jobs::list_reasons::explain(api, &mut jobs).await;
    // Listing gets a tenth of the peer's time at most. Time spent waiting for a silent peer costs little.
    let fresh_for = FRESH_MIN.max(took * if unanswered.is_empty() { 10 } else { 3 });
    Ok(Listing { jobs, capped, unanswered, filter, asked_at, fresh_for })
}
