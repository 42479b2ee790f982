//! Resolves the entries of a job's `data` that name another job's outputs, and adds the jobs that it waits for.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_client::documents::OutputsState;
use starling_model::mesh::feature::Feature;
use starling_model::record::files::new_files;
use starling_model::spec::after::{After, On};
use starling_model::spec::files::Restriction;
use starling_model::spec::job_input::{JOB_PREFIX, source_of};
use starling_model::{JobRecord, JobSpec, JobState};

use super::lookups::SubmitLookups;
use crate::api::{Api, ApiError, ApiResult};

/// The longest chain of resumed jobs that is followed.
pub(crate) const RESUMES_MAX: usize = 1_000;

/// Replaces the job that each such entry names with that job's full id.
pub(crate) async fn resolve(api: &Api, lookups: &SubmitLookups, spec: &mut JobSpec) -> ApiResult<()> {
    for index in 0..spec.data.len() {
        let Some(text) = source_of(&spec.data[index]).map(str::to_owned) else { continue };
        let source = latest(api, lookups, &text).await?;
        let resolved = format!("{JOB_PREFIX}{}", source.id());
        let refused =
            |why: String| ApiError::InvalidSpec(vec![format!("data: job {} {why}", source.id().short())]);
        if spec.data[..index].contains(&resolved) {
            return Err(refused("is named twice; remove one of the entries".into()));
        }
        check(api, &source).and_then(|()| narrow(spec, &source.spec)).map_err(refused)?;
        let written = std::mem::replace(&mut spec.data[index], resolved.clone());
        rename(&mut spec.data_sizes, &written, &resolved);
        for mount in spec.requirements.mounts.iter_mut().filter(|mount| mount.data.as_ref() == Some(&written))
        {
            mount.data = Some(resolved.clone());
        }
        if let Some(files) = &mut spec.files {
            rename(&mut files.stage, &written, &resolved);
        }
    }
    Ok(())
}

/// The job that a text names or, if that has been resumed, the last one that continues it.
pub(crate) async fn latest(api: &Api, lookups: &SubmitLookups, text: &str) -> ApiResult<Arc<JobRecord>> {
    let mut job = lookups.parent(api, text).await?;
    let first = job.id();
    for _ in 0..RESUMES_MAX {
        let Some(next) = job.resumed_as() else { break };
        job = lookups.parent(api, &next.to_string()).await?;
    }
    if job.id() != first {
        let note = format!(
            "job {} was resumed as {}, so this job waits for that one",
            first.short(),
            job.id().short()
        );
        lookups.followed.lock().await.insert(note);
    }
    Ok(job)
}

/// Makes a job wait for another.
pub(crate) fn wait_for(api: &Api, spec: &mut JobSpec, parent: &JobRecord, on: On) {
    // An older peer cannot read the record of a job with files, so it would never see that job end. Giving this job an
    // empty list of files keeps such peers from becoming its coordinator.
    if parent.spec.files.is_some() && api.handle.view().members.values().any(|member| member.predates_files())
    {
        spec.files.get_or_insert_default();
    }
    let is_hidden_by = |needed: Feature| {
        parent.spec.features().any(|feature| feature == needed)
            && api.handle.view().members.values().any(|member| member.supports(needed).is_no())
    };
    let mut options = spec.options();
    options.after_options |= is_hidden_by(Feature::JobOptions);
    options.after_fork |= is_hidden_by(Feature::Forks);
    options.after_sweep |= is_hidden_by(Feature::Sweeps);
    options.after_later_start |= is_hidden_by(Feature::LaterStarts) || is_hidden_by(Feature::KeepQueuing);
    spec.set_options(&options);
    spec.after.push(After { birth: parent.birth.clone(), on });
}

/// Refuses entries that have not been through [`resolve`], as those of a service have not.
pub(crate) fn require_resolved(spec: &JobSpec) -> ApiResult<()> {
    let is_awaited = |id: &str| spec.after.iter().any(|after| after.birth.id().to_string() == id);
    let Some(job) = spec.data.iter().filter_map(|entry| source_of(entry)).find(|job| !is_awaited(job)) else {
        return Ok(());
    };
    Err(ApiError::InvalidSpec(vec![format!(
        "data: only a job can read another job's outputs; run `starling get {job} outputs` and \
         `starling data put model outputs`, and write `data: [model]`"
    )]))
}

fn rename<T>(map: &mut BTreeMap<String, T>, from: &str, to: &str) {
    if let Some(value) = map.remove(from) {
        map.insert(to.to_owned(), value);
    }
}

/// Says why a job will never have outputs to read, if that is known already.
fn check(api: &Api, source: &JobRecord) -> Result<(), String> {
    let job = api.job_document(source, false);
    let id = source.id().short();
    if job.array.is_some() {
        return Err(format!("is an array; name one of its jobs, as job:{id}.INDEX"));
    }
    if !job.groups.is_empty() {
        return Err(format!("has groups; name one of them, as job:{id}.GROUP"));
    }
    if let Some(why) = new_files::loss(source) {
        return Err(format!("has incomplete outputs: {why}"));
    }
    let mut state = job.outputs_state();
    if new_files::are_kept(&source.spec) && !source.spec.options().checkpoint_paths.is_empty() {
        // Its new files would lack the folders that its checkpoint has.
        state = OutputsState::NotKept;
    } else if new_files::are_kept(&source.spec) && !job.done {
        state = OutputsState::Pending;
    }
    Err(match state {
        OutputsState::NotKept => {
            "keeps no outputs; submit it with --output PATH, or with outputs: in its job file".into()
        }
        _ if job.done && job.state != JobState::Succeeded => {
            format!("has ended as {}; resume or rerun it first", job.state.as_str())
        }
        _ if job.is_incomplete() => {
            format!(
                "has an incomplete result; `starling job show {id}` says what is missing. To use it as it is, download it with \
             `starling get {id}` and store it with `starling data put`"
            )
        }
        OutputsState::Empty if job.is_settled() => {
            format!("has ended without outputs; see `starling job show {id}`")
        }
        _ => return Ok(()),
    })
}

/// Restricts the reading job to the regions and compliance domains in which the source's files may be stored.
fn narrow(spec: &mut JobSpec, source: &JobSpec) -> Result<(), String> {
    let of_datasets = |job: &JobSpec| job.restriction().cloned().unwrap_or_default();
    let allowed = Restriction::of(&source.placement);
    let so_far = Restriction::of(&spec.placement);
    let conflict = || format!("keeps its outputs within {allowed}, but this job is limited to {so_far}");
    let to = of_datasets(spec).and(&of_datasets(source)).ok_or_else(conflict)?;
    if !spec.restrict(&allowed) {
        return Err(conflict());
    }
    // As for the source, only restricted datasets also keep peers elsewhere from passing its files on to a client.
    if let Some(restricted) = spec.files.as_mut().and_then(|files| files.restricted.as_mut()) {
        restricted.to = to;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::Fake;

    #[test]
    fn a_reader_stays_where_the_files_of_its_source_may_be() {
        let gdpr = Restriction { regions: Vec::new(), compliance: vec!["gdpr".into()] };
        let mut source = Fake::spec("run: x\nplacement: {regions: [eu]}");
        assert!(source.restrict(&gdpr));
        let mut reader = Fake::spec("run: x");
        narrow(&mut reader, &source).expect("it may run anywhere");
        assert_eq!(Restriction::of(&reader.placement), Restriction::of(&source.placement));
        assert_eq!(reader.restriction(), Some(&gdpr));
        assert!(narrow(&mut Fake::spec("run: x\nplacement: {regions: [us]}"), &source).is_err());
    }
}
