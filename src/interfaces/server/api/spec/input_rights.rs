//! Checks that a caller who gains control of a job may read all of its inputs.
//!
//! Every route that starts a job, changes its code or its submitter, or enters it calls [`require`]. The system test
//! `inputs` has the table of those routes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use starling_base::JobId;
use starling_model::spec::files::{DatasetUse, FilesSpec, Tree};
use starling_model::spec::job_input::{JobInput, source_of};
use starling_model::spec::options::JobOptions;
use starling_model::spec::requirements::Requirements;
use starling_model::{JobRecord, JobSpec};
use starling_serving::Revision;

use super::job_inputs::RESUMES_MAX;
use super::lookups::SubmitLookups;
use crate::api::record::resolve;
use crate::api::users::entitled::require_code;
use crate::api::{Api, ApiResult};

/// How long a job's own submitter waits for the owners of its inputs to be looked up.
const LOOKUP_WITHIN: Duration = Duration::from_secs(2);

/// Where a spec comes from.
#[derive(Clone, Copy)]
pub(crate) enum Origin<'a> {
    /// The caller's file.
    File,
    /// The caller's file in a dry run, which uploads no code.
    DryRun,
    /// This job, perhaps with other code.
    Job(&'a JobRecord),
    /// This revision of a service.
    Revision(&'a Revision),
}

/// Something that a job reads, and that needs more than the right to run jobs as its tenant.
enum GuardedInput<'a> {
    Code(&'a Tree),
    Secrets,
    Dataset(&'a DatasetUse),
    Outputs(&'a str),
    /// Files of a job that were chosen, or will be, for an entry such as `job:train@latest`.
    Chosen(JobInput),
}

/// The guarded inputs of a spec. Every field of the spec is named, so that a new field does not compile until somebody
/// decides who may read it.
#[rustfmt::skip]
fn inputs_of(spec: &JobSpec) -> Vec<GuardedInput<'_>> {
    let JobSpec {
        data, files, secrets, requirements,
        // A cluster opens these to the job's tenant, as it does the paths, URIs and declared datasets in `data`.
        workdir: _, image: _, image_digest: _, checkpoint: _,
        // Of the options in here, `resumes` and `reruns` name a job of the same tenant, and `connect` enters its target.
        env: _,
        // These name nothing to read. Groups and the jobs of an array have the inputs of the whole.
        name: _, tenant: _, priority: _, resources: _, nodes: _, run: _, communication: _, max_runtime: _, retries: _,
        on_lost_contact: _, placement: _, data_sizes: _, groups: _, array: _, after: _, preemptible: _, reserve: _,
        warn: _, hold: _, submitted_by: _,
    } = spec;
    let Requirements {
        // A mount shows a part of the code, or an entry of `data`.
        mounts: _,
        // A cluster opens these to the job's tenant.
        volumes: _, kubernetes: _,
        shm_size: _, min_driver: _, min_cuda: _, replica: _, entry_point: _, gpu_share: _, start_by: _, checkpoint_auto: _,
    } = requirements;
    let mut inputs = Vec::from_iter((!secrets.is_empty()).then_some(GuardedInput::Secrets));
    let chosen = spec.options().inputs;
    // An entry that selects files reads nothing until it is among the chosen ones.
    let outputs = data.iter().filter(|entry| !entry.contains('@') && !chosen.contains_key(*entry));
    inputs.extend(outputs.filter_map(|entry| source_of(entry)).map(GuardedInput::Outputs));
    inputs.extend(chosen.into_values().map(GuardedInput::Chosen));
    if let Some(FilesSpec { code, datasets, checkpoints: _, outputs: _, outputs_to: _, stage: _, restricted: _ }) = files {
        inputs.extend(datasets.iter().filter(|used| source_of(&used.entry).is_none()).map(GuardedInput::Dataset));
        inputs.extend(code.as_ref().map(GuardedInput::Code));
    }
    inputs
}

/// Fails unless the caller may read everything that a job with this resolved spec reads.
pub(crate) async fn require(
    api: &Api,
    lookups: &SubmitLookups,
    spec: &JobSpec,
    origin: Origin<'_>,
) -> ApiResult<()> {
    let (record, tenants_code) = match origin {
        Origin::File => (None, None),
        Origin::DryRun => (None, spec.code()),
        Origin::Job(record) => (Some(record), record.spec.code()),
        Origin::Revision(revision) => (None, revision.job.code()),
    };
    match record {
        Some(record) => api.require_control_of(record)?,
        None => api.require_submitter(&spec.tenant)?,
    }
    let mut shared = Vec::new();
    for input in inputs_of(spec) {
        match input {
            GuardedInput::Code(code) if Some(code) == tenants_code => {}
            GuardedInput::Code(code) => Box::pin(require_code(api, spec, code.id)).await?,
            GuardedInput::Secrets => api.require_control(&spec.tenant)?,
            GuardedInput::Dataset(used) => shared.push((format!("dataset {}", used.label()), input)),
            GuardedInput::Outputs(job) => shared.push((format!("the outputs of job {job:.8}"), input)),
            GuardedInput::Chosen(ref chosen) => {
                shared.push((format!("the files of job {}", chosen.job.short()), input));
            }
        }
    }
    if shared.is_empty() || api.principal().sees_all() || api.shares_all_tenants() {
        return Ok(());
    }
    // The submitter has passed this check before, so it is refused only if an input is known to belong to another
    // tenant. An outage or an expired record must not lock it out.
    let has_passed = match origin {
        Origin::File | Origin::DryRun => false,
        Origin::Job(record) => Box::pin(api.is_submitter_of(record)).await?,
        Origin::Revision(revision) => {
            api.is_submitter(revision.job.submitted_by.as_deref(), revision.created)
        }
    };
    let checks = shared.iter().map(|(what, input)| async move {
        let lookup = owner(api, lookups, spec, record, input);
        let owner = if has_passed { if_prompt(lookup).await } else { lookup.await? };
        let why = match owner {
            Some(tenant) if tenant == spec.tenant || api.sees(&tenant) => return Ok(()),
            None if has_passed => return Ok(()),
            Some(_) => "it belongs to another tenant",
            None => "it has been removed, so only the submitter and administrators may still use it",
        };
        Err(api.denied(format!("may not read {what}, an input of {}: {why}", spec.name)))
    });
    futures::future::try_join_all(checks.collect::<Vec<_>>()).await.map(drop)
}

/// Applies [`require`] to a job that already exists.
pub(crate) async fn require_of_job(api: &Api, job: &JobRecord) -> ApiResult<()> {
    Box::pin(require(api, &SubmitLookups::default(), &job.spec, Origin::Job(job))).await
}

/// The tenants of a job and of its inputs, as far as they can be found now.
pub(crate) async fn tenants_of(api: &Api, job: &JobRecord) -> BTreeSet<String> {
    let lookups = SubmitLookups::default();
    let inputs = inputs_of(&job.spec);
    let lookups: Vec<_> =
        inputs.iter().map(|input| if_prompt(owner(api, &lookups, &job.spec, Some(job), input))).collect();
    let mut tenants = BTreeSet::from([job.spec.tenant.clone()]);
    tenants.extend(futures::future::join_all(lookups).await.into_iter().flatten());
    tenants
}

/// The tenants of the jobs whose outputs a job reads, as far as they can be found now.
pub(crate) async fn source_tenants(api: &Api, job: &JobRecord) -> BTreeMap<JobId, String> {
    let mut tenants = BTreeMap::new();
    for entry in &job.spec.data {
        let Some(source) = source_of(entry).and_then(|id| id.parse().ok()) else { continue };
        let tenant = if_prompt(tenant_of_source(api, &job.spec, Some(job), source)).await;
        tenants.extend(tenant.map(|tenant| (source, tenant)));
    }
    tenants
}

async fn if_prompt(lookup: impl Future<Output = ApiResult<Option<String>>>) -> Option<String> {
    tokio::time::timeout(LOOKUP_WITHIN, lookup).await.ok()?.ok()?
}

/// The tenant that an input belongs to, unless no record says so any more.
async fn owner(
    api: &Api,
    lookups: &SubmitLookups,
    spec: &JobSpec,
    record: Option<&JobRecord>,
    input: &GuardedInput<'_>,
) -> ApiResult<Option<String>> {
    match input {
        GuardedInput::Code(_) | GuardedInput::Secrets => Ok(Some(spec.tenant.clone())),
        GuardedInput::Dataset(used) => Ok(lookups.datasets.tenant_of(api, used).await?),
        GuardedInput::Chosen(chosen) => Ok(Some(chosen.tenant.clone())),
        GuardedInput::Outputs(job) => match job.parse() {
            Ok(source) => tenant_of_source(api, spec, record, source).await,
            Err(_) => Ok(None),
        },
    }
}

/// The tenant of the job `source`, whose outputs a job reads. The reading job keeps the outputs after `source` is gone,
/// so the specs of the reading job and of the jobs that it comes from are searched too.
async fn tenant_of_source(
    api: &Api,
    spec: &JobSpec,
    record: Option<&JobRecord>,
    source: JobId,
) -> ApiResult<Option<String>> {
    let noted = |spec: &JobSpec| match spec.after.iter().find(|after| after.birth.id() == source) {
        Some(after) => Some(after.birth.tenant.clone()),
        None => {
            let JobOptions { resumes, reruns, .. } = spec.options();
            let tenants = resumes.map(|resumed| resumed.source_tenants);
            tenants.or(reruns.map(|rerun| rerun.source_tenants))?.remove(&source)
        }
    };
    if let Some(tenant) = noted(spec).or_else(|| noted(&record?.spec)) {
        return Ok(Some(tenant));
    }
    if let Some(source) = find(api, Some(source)).await? {
        return Ok(Some(source.birth.tenant));
    }
    let before = |job: &JobRecord| job.parent().or_else(|| Some(job.spec.options().resumes?.birth.id()));
    let mut next = record.and_then(before);
    for _ in 0..RESUMES_MAX {
        let Some(earlier) = find(api, next).await? else { break };
        if let Some(tenant) = noted(&earlier.spec) {
            return Ok(Some(tenant));
        }
        next = before(&earlier);
    }
    Ok(None)
}

async fn find(api: &Api, job: Option<JobId>) -> ApiResult<Option<JobRecord>> {
    match job {
        Some(job) => resolve::existing(&api.as_peer(), job).await,
        None => Ok(None),
    }
}
