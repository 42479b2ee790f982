//! Caches what the jobs of one request refer to: other jobs, datasets, secrets and checkpoint intervals.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use starling_base::JobId;
use starling_model::{JobRecord, JobSpec};
use tokio::sync::{Mutex, OnceCell};

use super::checkpoint_interval;
use super::input_rights::{self, Origin};
use crate::api::record::{job_names, resolve};
use crate::api::{Api, ApiError, ApiResult, secrets};

/// The record of a job that another one waits for.
type ParentLookup = ApiResult<Arc<JobRecord>>;

/// The look-ups of one request. Each object is read only once, because reads of the same record queue up.
#[derive(Default)]
pub(crate) struct SubmitLookups {
    parents: Mutex<BTreeMap<String, Arc<OnceCell<ParentLookup>>>>,
    /// A warning for each named job that stands for a later one, or whose volume cannot be followed.
    pub(crate) followed: Mutex<BTreeSet<String>>,
    pub(crate) datasets: starling_controllers::datasets::submit::Lookups,
    /// The jobs to which a name has led, with a warning for each that is a colleague's.
    pub(crate) by_name: Mutex<BTreeMap<JobId, Option<String>>>,
    /// Why each of these entries of `data` names no checkpoint any more. Only a repeated submit gets past that.
    pub(crate) unresolved: Mutex<BTreeMap<String, ApiError>>,
    secrets: secrets::SecretChecks,
    intervals: checkpoint_interval::IntervalLookups,
}

impl SubmitLookups {
    /// Looks up a job's datasets and its checkpoint interval, and checks its inputs.
    pub(crate) async fn resolve(&self, api: &Api, spec: &mut JobSpec, origin: Origin<'_>) -> ApiResult<()> {
        if !spec.data.is_empty() {
            Box::pin(self.datasets.resolve(api, spec)).await?;
        }
        Box::pin(input_rights::require(api, self, spec, origin)).await?;
        if !spec.secrets.is_empty() {
            Box::pin(self.secrets.check(api, spec)).await?;
        }
        if spec.requirements.checkpoint_auto {
            Box::pin(self.intervals.resolve(api, spec)).await;
        }
        Ok(())
    }

    /// The record of the job that this id or name refers to.
    pub(crate) async fn parent(&self, api: &Api, id: &str) -> ParentLookup {
        let known = self.parents.lock().await.entry(id.to_owned()).or_default().clone();
        let read = || async {
            let (job, mut found) = resolve::resolve_details(api, id).await?;
            let record = resolve::get(api, job).await?;
            let mut by_name = self.by_name.lock().await;
            // A colleague may have resumed the caller's job.
            if found.job.name.is_none() && by_name.contains_key(&job) {
                found = job_names::of_record(api, &record);
            }
            if found.job.name.is_some() {
                by_name.insert(job, found.warning());
                if let Some(next) = record.resumed_as() {
                    by_name.entry(next).or_default();
                }
            }
            Ok(Arc::new(record))
        };
        known.get_or_init(read).await.clone()
    }
}
