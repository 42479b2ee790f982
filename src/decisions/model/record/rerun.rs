//! Runs a job again from the beginning, with the same code and inputs.
//!
//! The new job takes other jobs' files from the old job's record, because those jobs may have gone on or expired since.
//! It waits for the dependencies that the old job never saw met.

use std::collections::BTreeMap;

use starling_base::JobId;

use crate::files::Role;
use crate::spec::after::{After, On};
use crate::spec::job_input::{JOB_PREFIX, source_of};
use crate::spec::options::Rerun;
use crate::{JobRecord, JobSpec};

/// Whether the job has ended before any part of it ran, and has taken over no progress either.
pub fn never_started(job: &JobRecord) -> bool {
    job.state.is_final()
        && job.epoch.0 == 0
        && job.array.as_ref().is_none_or(|array| array.opened == 0)
        && job.spec.options().resumes.is_none()
}

/// The spec that runs `old` again, or why there can be none. `array` is the one that `old` belongs to, whose record has
/// the inputs of its jobs.
pub fn spec_to_rerun(old: &JobRecord, array: Option<&JobRecord>, replaces: bool) -> Result<JobSpec, String> {
    old.require_submitted_job()?;
    if let Some(of) = &old.group_of {
        let whole = of.parent.short();
        return Err(format!("job {} is a group, which cannot run alone; name job {whole}", old.id().short()));
    }
    let reads_jobs = old.spec.data.iter().any(|entry| source_of(entry).is_some());
    let mut after = Vec::new();
    let mut keepers = Vec::new();
    for (_, entry) in old.waits_for() {
        if !old.resumes(entry) && !old.takes_inputs_of(entry) {
            after.push(entry.clone());
        } else if reads_jobs {
            keepers.push(entry.birth.clone());
        }
    }
    for record in std::iter::once(old).chain(array) {
        if record.files.trees.iter().any(|stored| matches!(stored.role, Role::Version { .. })) {
            keepers.push(record.birth.clone());
        }
    }
    let inputs_from = keepers.iter().map(|birth| birth.id()).collect();
    after.extend(keepers.into_iter().map(|birth| After { birth, on: On::Any }));
    let mut spec = old.spec_without_past(after);
    let mut options = spec.options();
    if old.array.is_some() {
        options.after_each = old.spec.options().after_each;
    }
    options.reruns = Some(Rerun { job: old.id(), replaces, inputs_from, source_tenants: BTreeMap::new() });
    spec.set_options(&options);
    Ok(spec)
}

/// Makes the entries of `data` that still wait for one job's files name its successor.
pub fn rename_source(spec: &mut JobSpec, old: JobId, new: JobId) {
    let mut options = spec.options();
    for input in options.inputs.values_mut().filter(|input| input.job == old && input.chosen.is_none()) {
        input.job = new;
    }
    spec.set_options(&options);
    let prefix = format!("{JOB_PREFIX}{old}");
    for position in 0..spec.data.len() {
        let entry = spec.data[position].clone();
        let Some(rest) = entry.strip_prefix(&prefix) else { continue };
        if options.inputs.contains_key(&entry) || spec.datasets().iter().any(|dataset| dataset.entry == entry)
        {
            continue;
        }
        let renamed = format!("{JOB_PREFIX}{new}{rest}");
        if let Some(size) = spec.data_sizes.remove(&entry) {
            spec.data_sizes.insert(renamed.clone(), size);
        }
        if let Some(files) = &mut spec.files
            && let Some(stage) = files.stage.remove(&entry)
        {
            files.stage.insert(renamed.clone(), stage);
        }
        for mount in &mut spec.requirements.mounts {
            if mount.data.as_ref() == Some(&entry) {
                mount.data = Some(renamed.clone());
            }
        }
        spec.data[position] = renamed;
    }
}

impl JobRecord {
    /// Whether this entry of `after` names a job whose inputs this rerun takes over.
    pub(crate) fn takes_inputs_of(&self, after: &After) -> bool {
        after.on == On::Any
            && self.spec.options().reruns.is_some_and(|rerun| rerun.inputs_from.contains(&after.birth.id()))
    }
}

#[cfg(test)]
#[path = "rerun_tests.rs"]
mod tests;
