//! Resolves the entries of a job's `data` that name another job's files, and adds the jobs that it waits for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use starling_base::JobId;
use starling_client::documents::OutputsState;
use starling_model::files::Role;
use starling_model::mesh::feature::Feature;
use starling_model::record::files::new_files;
use starling_model::spec::after::{AFTER_MAX, After, On};
use starling_model::spec::files::{DatasetUse, Restriction};
use starling_model::spec::job_input::{
    Chosen, JOB_PREFIX, JobInput, Selection, awaited_arrays, selection_of, source_of,
};
use starling_model::{JobRecord, JobSpec, JobState};
use tokio::time::Instant;

use super::input_choice::{Choice, choose};
use super::input_trees;
use super::lookups::SubmitLookups;
use crate::api::record::resolve;
use crate::api::request::limits::MoreTime;
use crate::api::{Api, ApiError, ApiResult};

/// The longest chain of resumed jobs that is followed.
pub(crate) const RESUMES_MAX: usize = 1_000;
/// How long a request may wait for the tree of an input. Its builder reads every byte once.
const BUILT_WITHIN: Duration = Duration::from_secs(600);
/// How long a submit waits for the copies of its inputs.
const COPIES_WITHIN: Duration = Duration::from_secs(15);

/// How far an entry is resolved.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effort {
    /// The files are only chosen, as for a dry run.
    Choose,
    /// A cluster also builds their tree.
    Build,
}

/// Gives a request the time to build its inputs, if its file may name a job.
pub(crate) fn allow_time(more_time: Option<&MoreTime>, file: &[u8]) {
    if let Some(more_time) = more_time
        && file.windows(JOB_PREFIX.len()).any(|window| window == JOB_PREFIX.as_bytes())
    {
        more_time.allow(BUILT_WITHIN);
    }
}

/// Resolves each entry that names a job. With `is_keyed`, a checkpoint that is gone is left unresolved, because the job
/// may exist already and have it.
pub(crate) async fn resolve(
    api: &Api,
    lookups: &SubmitLookups,
    spec: &mut JobSpec,
    effort: Effort,
    is_keyed: bool,
) -> ApiResult<()> {
    for index in 0..spec.data.len() {
        let entry = spec.data[index].clone();
        let Some(selection) = selection_of(&entry) else { continue };
        let may_exist = is_keyed && effort == Effort::Build && selection.awaits().is_none();
        match resolve_entry(api, lookups, spec, index, &selection, effort).await {
            Err(error) if may_exist => drop(lookups.unresolved.lock().await.insert(entry, error)),
            resolved => resolved?,
        }
    }
    require_distinct(spec)
}

async fn resolve_entry(
    api: &Api,
    lookups: &SubmitLookups,
    spec: &mut JobSpec,
    index: usize,
    selection: &Selection,
    effort: Effort,
) -> ApiResult<()> {
    let entry = spec.data[index].clone();
    let source = source(api, lookups, &entry).await?;
    let refused = |why: String| refusal(source.id(), &why);
    narrow(spec, &source.spec).map_err(refused)?;
    if *selection == Selection::Outputs && source.array.is_none() {
        check(api, &source).map_err(refused)?;
        let resolved = format!("{JOB_PREFIX}{}", source.id());
        rename(&mut spec.data_sizes, &entry, &resolved);
        if let Some(files) = &mut spec.files {
            rename(&mut files.stage, &entry, &resolved);
        }
        for mount in spec.requirements.mounts.iter_mut().filter(|mount| mount.data.as_ref() == Some(&entry)) {
            mount.data = Some(resolved.clone());
        }
        spec.data[index] = resolved;
    } else if selection.awaits().is_none() {
        let (input, dataset) = take(api, &entry, &source, selection, effort).await?;
        add(spec, &entry, input, dataset);
    } else if let Choice::Never(why) = choose(api, &source, selection).await? {
        return Err(refused(why));
    } else {
        // The trials are chosen once the job exists, so that a submit never waits for their files.
        add(spec, &entry, JobInput::new(source.id(), &source.spec.tenant, None), None);
    }
    Ok(())
}

/// The job that an entry names. A checkpoint's number belongs to the very job that is named, and not to its successor.
pub(crate) async fn source(api: &Api, lookups: &SubmitLookups, entry: &str) -> ApiResult<Arc<JobRecord>> {
    let text = source_of(entry).unwrap_or(entry);
    match selection_of(entry) {
        Some(Selection::Checkpoint(_)) => lookups.parent(api, text).await,
        Some(Selection::Latest) => {
            let (before, last) = follow(api, lookups, text).await?;
            // A successor has no checkpoint until it has taken over those of the job before it.
            let has_taken_over = last.waits_for().next().is_none();
            Ok(if has_taken_over { last } else { before.unwrap_or(last) })
        }
        _ => latest(api, lookups, text).await,
    }
}

/// Chooses the files of an entry now, and has their tree built if `effort` asks for that.
pub(crate) async fn take(
    api: &Api,
    entry: &str,
    source: &JobRecord,
    selection: &Selection,
    effort: Effort,
) -> ApiResult<(JobInput, Option<DatasetUse>)> {
    let (wanted, parts) = match choose(api, source, selection).await? {
        Choice::Ready(chosen, _) if effort == Effort::Choose => {
            return Ok((JobInput::new(source.id(), &source.spec.tenant, Some(chosen)), None));
        }
        // With its number, all jobs of one request get the same checkpoint.
        Choice::Ready(Chosen::Checkpoint(id), parts) => (Selection::Checkpoint(id), parts),
        Choice::Ready(_, parts) | Choice::Elsewhere(parts) => (selection.clone(), parts),
        Choice::Never(why) => return Err(refusal(source.id(), &why)),
        Choice::Later(why) => {
            let advice =
                "a service cannot wait for that, so try again later, or serve a checkpoint with @latest";
            return Err(refusal(source.id(), &format!("{why}; {advice}")));
        }
    };
    let mut built = input_trees::build(api, entry, source, wanted, &parts).await?;
    // The job may just have replaced that checkpoint.
    if built.is_err() && *selection == Selection::Latest {
        built = input_trees::build(api, entry, source, Selection::Latest, &parts).await?;
    }
    let (input, dataset) = built.map_err(|why| refusal(source.id(), &why))?;
    Ok((input, Some(dataset)))
}

/// Notes in a spec what an entry stands for.
pub(crate) fn add(spec: &mut JobSpec, entry: &str, input: JobInput, dataset: Option<DatasetUse>) {
    let mut options = spec.options();
    options.inputs.insert(entry.into(), input);
    spec.set_options(&options);
    spec.files.get_or_insert_default().datasets.extend(dataset);
}

/// The error for an entry that names this job. `why` completes the words "job ID".
pub(crate) fn refusal(job: JobId, why: &str) -> ApiError {
    ApiError::InvalidSpec(vec![format!("data: job {} {why}", job.short())])
}

/// A record lists one tree for each entry, so none may be there twice.
pub(crate) fn require_distinct(spec: &JobSpec) -> ApiResult<()> {
    for (index, entry) in spec.data.iter().enumerate() {
        if source_of(entry).is_some() && spec.data[..index].contains(entry) {
            let mistake = format!("data: {entry} is named twice; remove one of the entries");
            return Err(ApiError::InvalidSpec(vec![mistake]));
        }
    }
    Ok(())
}

/// Makes a job wait for the arrays whose trials it reads, unless its `after` has them already.
pub(crate) async fn await_arrays(api: &Api, lookups: &SubmitLookups, spec: &mut JobSpec) -> ApiResult<()> {
    for (entry, array, on) in awaited_arrays(spec) {
        if !spec.after.iter().any(|after| after.birth.id() == array && after.on == on) {
            let array = source(api, lookups, &entry).await?;
            wait_for(api, spec, &array, on);
        }
    }
    if spec.after.len() > AFTER_MAX {
        let mistake =
            format!("data: a job can wait for at most {AFTER_MAX} jobs, together with those in after");
        return Err(ApiError::InvalidSpec(vec![mistake]));
    }
    Ok(())
}

/// Waits for a while until a new job has durable copies of its chosen inputs. Returns a note on each for the submitter.
pub(crate) async fn await_copies(api: &Api, job: JobId) -> Vec<String> {
    let deadline = Instant::now() + COPIES_WITHIN;
    let mut pause = Duration::from_millis(10);
    let mut notes = Vec::new();
    while Instant::now() < deadline {
        if let Ok(record) = resolve::get(api, job).await {
            let chosen = record.spec.options().inputs.into_iter().filter(|(_, input)| input.chosen.is_some());
            notes = chosen.map(|(entry, input)| format!("{entry} is {input}")).collect();
            let mut inputs =
                record.files.trees.iter().filter(|stored| matches!(stored.role, Role::Version { .. }));
            if inputs.all(|stored| stored.durable) {
                return notes;
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_millis(500));
    }
    notes.push("the job's inputs are still being copied, and are lost if their first cluster is".into());
    notes
}

/// The last job that continues the one that a text names, and the job before that, if it was resumed.
async fn follow(
    api: &Api,
    lookups: &SubmitLookups,
    text: &str,
) -> ApiResult<(Option<Arc<JobRecord>>, Arc<JobRecord>)> {
    let mut before = None;
    let mut job = lookups.parent(api, text).await?;
    for _ in 0..RESUMES_MAX {
        let Some(next) = job.resumed_as() else { break };
        let next = lookups.parent(api, &next.to_string()).await?;
        before = Some(std::mem::replace(&mut job, next));
    }
    Ok((before, job))
}

/// The job that a text names or, if that has been resumed, the last one that continues it.
pub(crate) async fn latest(api: &Api, lookups: &SubmitLookups, text: &str) -> ApiResult<Arc<JobRecord>> {
    let first = lookups.parent(api, text).await?.id();
    let (_, job) = follow(api, lookups, text).await?;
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

fn rename<T>(map: &mut BTreeMap<String, T>, from: &str, to: &str) {
    if let Some(value) = map.remove(from) {
        map.insert(to.to_owned(), value);
    }
}

/// Says why a job will never have outputs to read, if that is known already.
fn check(api: &Api, source: &JobRecord) -> Result<(), String> {
    let job = api.job_document(source, false);
    let id = source.id().short();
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
pub(crate) fn narrow(spec: &mut JobSpec, source: &JobSpec) -> Result<(), String> {
    let of_datasets = |job: &JobSpec| job.restriction().cloned().unwrap_or_default();
    let allowed = Restriction::of(&source.placement);
    let so_far = Restriction::of(&spec.placement);
    let conflict = || format!("keeps its files within {allowed}, but this job is limited to {so_far}");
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
