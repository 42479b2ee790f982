//! Entries of a job's `data` that name another job's outputs.

use std::sync::Arc;

use crate::JobRecord;
use crate::array::{After, On};
use crate::files::{DatasetUse, Role};
use crate::record::Refused;

/// Begins such an entry. The peer that accepts the job replaces what follows with the full id.
pub const JOB_PREFIX: &str = "job:";
/// The most jobs whose outputs one job reads. Its record lists the copies of each.
pub const SOURCES_MAX: usize = 16;
/// The room that a new record leaves for each of them.
pub const SOURCE_BYTES: usize = 1_500;

/// The job that an entry of `data` names, as it is written there.
pub fn source_of(entry: &str) -> Option<&str> {
    entry.strip_prefix(JOB_PREFIX).filter(|job| !job.starts_with("//"))
}

impl JobRecord {
    /// The position in `data` of the entry that still waits for this job's outputs.
    pub(crate) fn input_from(&self, after: &After) -> Option<usize> {
        let is_open = |entry: &String| self.spec.datasets().iter().all(|dataset| dataset.entry != *entry);
        let names = |entry: &String| source_of(entry).is_some_and(|id| id == after.birth.id().to_string());
        self.spec.data.iter().position(|entry| after.on == On::Ok && names(entry) && is_open(entry))
    }

    /// From now on the outputs are placed for, prefetched and staged like any stored dataset.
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
}
