//! Gives a job with `every: auto` its checkpoint interval, from what the mesh has measured.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_client::documents::{JobDocument, UsageQuery};
use starling_model::JobSpec;
use starling_model::checkpoint_interval::{COST_ASSUMED, Failures};
use starling_protocol::api::JobFilter;
use tokio::sync::{Mutex, OnceCell};
use tokio::time::timeout;

use super::{Api, listing, usage};

/// A submission does not wait longer for each of the two look-ups. The assumed figures then apply.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// How many of a tenant's latest jobs are searched for measured checkpoints.
const JOBS_SEARCHED: usize = 200;

/// What one request has looked up, so that a batch of jobs asks the mesh only once.
#[derive(Default)]
pub(super) struct Lookups {
    failures: OnceCell<Failures>,
    jobs: Mutex<BTreeMap<String, Vec<JobDocument>>>,
}

impl Lookups {
    /// Sets `checkpoint.every`. The cost is that of the tenant's jobs with the same name, or else of all its jobs.
    pub(super) async fn resolve(&self, api: &Api, spec: &mut JobSpec) {
        let read_failures = || async {
            let query = UsageQuery { since: "90d".into(), by: "model".into(), ..UsageQuery::default() };
            let report = timeout(ANSWER_WITHIN, usage::report(api, &query)).await.ok().and_then(Result::ok);
            report.map(|report| report.node_failures()).unwrap_or_default()
        };
        let failures = self.failures.get_or_init(read_failures).await;
        let mut known = self.jobs.lock().await;
        if !known.contains_key(&spec.tenant) {
            let filter =
                JobFilter { tenant: Some(spec.tenant.clone()), limit: JOBS_SEARCHED, ..JobFilter::default() };
            let list = timeout(ANSWER_WITHIN, listing::list(api, &filter)).await.ok().and_then(Result::ok);
            known.insert(spec.tenant.clone(), list.map(|list| list.jobs).unwrap_or_default());
        }
        let jobs = known.get(&spec.tenant).map_or(&[][..], Vec::as_slice);
        let cost = JobDocument::checkpoint_cost(jobs.iter().filter(|job| job.name == spec.name));
        let cost = cost.or_else(|| JobDocument::checkpoint_cost(jobs)).unwrap_or(COST_ASSUMED);
        let every = failures.interval(spec.gpus_total(), cost);
        spec.checkpoint.iter_mut().for_each(|checkpoint| checkpoint.every = Some(every));
    }
}
