//! Hands files of another job to a job whose `data` names them.
//!
//! The reader's own record lists each such tree, under the position of its entry in `data`. The files therefore last as
//! long as the reader does, whatever becomes of their source.

use std::sync::Arc;

use starling_base::Home;

use super::Refused;
use crate::JobRecord;
use crate::files::holders::{self, Plan};
use crate::files::{CheckpointId, Role, StoredTree};
use crate::report::View;
use crate::spec::after::{After, On};
use crate::spec::files::{COPIES, DatasetUse};
use crate::spec::job_input::{JOB_PREFIX, JobInput, awaited_arrays, selection_of, source_of, unresolved};
use crate::spec::{JobSpec, PlacementSpec};

/// The files that a job gets from an array for which it has waited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TakenInput {
    /// The trials that were chosen.
    pub input: JobInput,
    /// The files of those trials.
    pub dataset: DatasetUse,
    /// The holders of the reader's copies.
    pub plan: Plan,
}

/// The newest checkpoint that can be read. One that the job has fallen back from counts only if there is no other.
pub fn latest_checkpoint(job: &JobRecord) -> Option<(CheckpointId, &StoredTree)> {
    let is_stored = |(_, stored): &(CheckpointId, &StoredTree)| stored.holders().next().is_some();
    job.trusted_checkpoints().find(is_stored).or_else(|| job.files.checkpoints().rfind(is_stored))
}

/// The holders of a reader's copies. The clusters that have the source come first, because no bytes must travel to them.
pub fn plan_copies(view: &View, placement: &PlacementSpec, dataset: &DatasetUse) -> Option<Plan> {
    let members = dataset.holders.iter().filter_map(|peer| view.members.get(peer));
    let mut add: Vec<Home> = members.map(|member| member.home()).collect();
    let usual = holders::first_plan(view, placement, &dataset.tree.id, &add.first()?.peer);
    for home in usual.add {
        if !add.contains(&home) {
            add.push(home);
        }
    }
    add.truncate(COPIES.into());
    Some(Plan { add, drop: Vec::new(), wanted: usual.wanted })
}

/// Lists the inputs that were chosen at the submit in a new record.
pub fn list_chosen(view: &View, record: &mut JobRecord) -> Result<(), String> {
    let spec = record.spec.clone();
    if let Some(entry) = unresolved(&spec) {
        return Err(format!("the input {entry} has not been resolved"));
    }
    // A service keeps the inputs of its replicas.
    if spec.datasets().is_empty() || spec.requirements.replica.is_some() {
        return Ok(());
    }
    let options = spec.options();
    for dataset in spec.datasets().iter().filter(|dataset| options.inputs.contains_key(&dataset.entry)) {
        match plan_copies(view, &spec.placement, dataset).zip(role_of(&spec, &dataset.entry)) {
            Some((plan, role)) => record.files.add(role, dataset.tree, &plan),
            // A resumed job or a rerun also takes over the copies of the old job.
            None if options.resumes.is_some() || options.reruns.is_some() => {}
            None => {
                return Err(format!("the clusters that had the input {} have left the mesh", dataset.entry));
            }
        }
    }
    Ok(())
}

/// The role in which a job's record lists the tree of this entry.
fn role_of(spec: &JobSpec, entry: &str) -> Option<Role> {
    let position = spec.data.iter().position(|other| other == entry)?;
    Some(Role::Version { version: position as u64 })
}

/// Whether the job has yet to get its files from the array that `after` names.
pub fn awaits_trials(spec: &JobSpec, after: &After) -> bool {
    awaited_arrays(spec).iter().any(|(_, array, on)| *array == after.birth.id() && *on == after.on)
}

/// Whether the job reads trials of the array that `after` names, and waits for it in order to do so.
pub fn reads_trials(spec: &JobSpec, after: &After) -> bool {
    let awaits = |entry: &str| selection_of(entry).and_then(|selection| selection.awaits()) == Some(after.on);
    spec.data.iter().any(|entry| awaits(entry))
        && spec.options().inputs.iter().any(|(entry, input)| input.job == after.birth.id() && awaits(entry))
}

impl JobRecord {
    /// The position in `data` of the entry that still waits for this job's outputs.
    pub(crate) fn input_from(&self, after: &After) -> Option<usize> {
        let is_open = |entry: &String| self.spec.datasets().iter().all(|dataset| dataset.entry != *entry);
        let names = |entry: &String| {
            !entry.contains('@') && source_of(entry).is_some_and(|id| id == after.birth.id().to_string())
        };
        let position =
            self.spec.data.iter().position(|entry| after.on == On::Ok && names(entry) && is_open(entry))?;
        (!reads_trials(&self.spec, after)).then_some(position)
    }

    /// Adds the ended job's outputs to this job's datasets, so that placement, prefetching and staging treat them like
    /// any stored dataset.
    pub(crate) fn take_input(&mut self, position: usize, from: &JobRecord) -> Result<(), Refused> {
        let outputs = from.files.outputs().ok_or(Refused::NoCopy)?;
        let dataset = DatasetUse {
            entry: format!("{JOB_PREFIX}{}", from.id()),
            name: format!("job-{}", from.id()),
            version: 1,
            tree: outputs.tree,
            holders: outputs.holders().map(|home| home.peer.clone()).collect(),
        };
        Arc::make_mut(&mut self.spec).files.get_or_insert_default().datasets.push(dataset);
        self.share_tree(Role::Version { version: position as u64 }, outputs);
        Ok(())
    }

    /// Takes the files of an array's trials. The first choice for an entry stands.
    pub(crate) fn take_trials(&mut self, taken: &TakenInput) -> Result<(), Refused> {
        if self.state.is_final() {
            return Err(Refused::Final(self.state));
        }
        let entry = &taken.dataset.entry;
        let is_awaited = awaited_arrays(&self.spec).iter().any(|(awaited, ..)| awaited == entry);
        let (true, Some(role)) = (is_awaited, role_of(&self.spec, entry)) else {
            return Err(Refused::Stale(self.epoch));
        };
        let spec = Arc::make_mut(&mut self.spec);
        let mut options = spec.options();
        options.inputs.insert(entry.clone(), taken.input.clone());
        spec.set_options(&options);
        spec.files.get_or_insert_default().datasets.push(taken.dataset.clone());
        self.files.add(role, taken.dataset.tree, &taken.plan);
        Ok(())
    }
}
