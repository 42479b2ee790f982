//! The files of jobs that a service serves. They are chosen when its file is applied, and its own object keeps them for
//! each revision, so they outlast both its replicas and the jobs that made them.

use starling_base::PeerName;
use starling_model::JobSpec;
use starling_model::mesh::feature::Feature;
use starling_model::object::{Object, TreeEdit};
use starling_model::report::View;
use starling_model::spec::files::{COPIES, DatasetUse, Restriction};
use starling_model::spec::job_input::{JobInput, selection_of, source_of};
use starling_protocol::api::ClientError;
use starling_serving::{Revision, Service};

use super::refused;
use crate::api::spec::job_inputs::{self, Effort};
use crate::api::spec::lookups::SubmitLookups;
use crate::api::{Api, ApiError, ApiResult};

/// The most entries of a service's `data` that name jobs. Its object lists their copies for every revision.
const INPUTS_MAX: usize = 3;

/// The revision whose code or input an object's tree is. Code has the revision's number, and inputs count above that.
pub(super) fn revision_of(version: u64) -> u32 {
    version as u32
}

/// The inputs of a revision, each with the number of its tree.
fn trees_of(revision: &Revision) -> Vec<(u64, &DatasetUse)> {
    let inputs = revision.job.datasets().iter().filter(|dataset| source_of(&dataset.entry).is_some());
    (1u64..)
        .zip(inputs)
        .map(|(position, input)| (position << 32 | u64::from(revision.number), input))
        .collect()
}

/// What a revision has for this entry, the newest first.
fn earlier<'s>(service: Option<&'s Service>, entry: &str) -> Vec<(JobInput, &'s DatasetUse, &'s JobSpec)> {
    let revisions = service.into_iter().flat_map(|service| service.revisions.iter().rev());
    let of = |revision: &'s Revision| {
        let dataset = revision.job.datasets().iter().find(|dataset| dataset.entry == entry)?;
        Some((revision.job.options().inputs.remove(entry)?, dataset, &revision.job))
    };
    revisions.filter_map(of).collect()
}

/// Resolves the entries that name jobs, and returns a note on each. `service` is what the file will replace.
pub(super) async fn resolve(
    api: &Api,
    lookups: &SubmitLookups,
    job: &mut JobSpec,
    service: Option<&Service>,
    effort: Effort,
) -> ApiResult<Vec<String>> {
    let entries: Vec<String> = job.data.iter().filter(|entry| source_of(entry).is_some()).cloned().collect();
    if entries.is_empty() {
        return Ok(Vec::new());
    }
    if entries.len() > INPUTS_MAX {
        return Err(ApiError::InvalidSpec(vec![format!(
            "data: a service may name at most {INPUTS_MAX} jobs"
        )]));
    }
    // An older peer would drop the inputs' trees when it changes the service.
    super::require_feature(api, Feature::Inputs, "the files of jobs in a service's `data`")?;
    job_inputs::require_distinct(job)?;
    let mut notes = Vec::new();
    for entry in entries {
        let Some(selection) = selection_of(&entry) else { continue };
        let earlier = earlier(service, &entry);
        let source = match (job_inputs::source(api, lookups, &entry).await, earlier.first()) {
            (
                Err(ApiError::NoJob(_) | ApiError::Core(ClientError::NoSuchJob(_))),
                Some((input, dataset, before)),
            ) => {
                job_inputs::narrow(job, before).map_err(|why| job_inputs::refusal(input.job, &why))?;
                job_inputs::add(job, &entry, input.clone(), Some((*dataset).clone()));
                notes.push(format!("{entry} is still {input}, although that job is gone"));
                continue;
            }
            (source, _) => source?,
        };
        job_inputs::narrow(job, &source.spec).map_err(|why| job_inputs::refusal(source.id(), &why))?;
        let (input, mut dataset) = job_inputs::take(api, &entry, &source, &selection, effort).await?;
        // The holders are only a hint, which must not make a new revision of the same files.
        let is_same = |(known, before, _): &&(JobInput, &DatasetUse, &JobSpec)| {
            *known == input && dataset.as_ref().is_none_or(|dataset| dataset.tree == before.tree)
        };
        if let Some((_, before, _)) = earlier.iter().find(is_same) {
            dataset = Some((*before).clone());
        }
        notes.push(format!("{entry} is {input}"));
        job_inputs::add(job, &entry, input, dataset);
    }
    Ok(notes)
}

/// The edits that make the object keep the inputs of the service's current revision.
pub(super) fn additions(
    view: &View,
    current: Option<&Object<Service>>,
    service: &Service,
) -> ApiResult<Vec<TreeEdit>> {
    let mut edits = Vec::new();
    for (version, dataset) in trees_of(service.current()) {
        if current.is_some_and(|object| object.tree(version).is_some()) {
            continue;
        }
        let listed = current.iter().flat_map(|object| &object.files.trees);
        let mut copies =
            listed.filter(|stored| stored.tree == dataset.tree).flat_map(|stored| stored.holders());
        let holder: Option<&PeerName> = copies.find(|home| view.is_live(home)).map(|home| &home.peer);
        let Some(source) = holder.or(dataset.holders.first()) else {
            return Err(ApiError::Internal("the holders of an input"));
        };
        let source = source.clone();
        edits.push(TreeEdit::Add { version, tree: dataset.tree, source, copies: COPIES, in_place: false });
    }
    Ok(edits)
}

/// Where the object's trees may be stored. The inputs of every revision must stay within their own regions.
pub(super) fn restriction(service: &Service) -> ApiResult<Restriction> {
    let mut all = Restriction::of(&service.current().job.upload_placement());
    for revision in service.revisions.iter().filter(|revision| !trees_of(revision).is_empty()) {
        let own = Restriction::of(&revision.job.placement);
        let Some(both) = all.and(&own) else {
            let number = revision.number;
            return Err(refused(format!(
                "revision {number} keeps a job's files within {own}, and the service's other files stay within {all}: \
                 delete the service first, or use another name"
            )));
        };
        all = both;
    }
    Ok(all)
}
