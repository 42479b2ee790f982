//! What a record knows about the completeness of a job's result.

use crate::JobRecord;
use crate::record::Refused;

/// A change to what a record knows of the job's outputs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum OutputsChange {}

/// Whether an ended job's result can be relied on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResultStatus {
    /// It is still being stored.
    Pending,
    /// It is stored, and nothing is missing.
    Complete,
    /// Something is missing, for this reason.
    Incomplete(String),
}

impl JobRecord {
    /// Whether the job's result can be relied on.
    pub fn result_status(&self) -> ResultStatus {
        match &self.files.outputs_note {
            _ if self.files.copying_outputs() => ResultStatus::Pending,
            Some(why) => ResultStatus::Incomplete(why.clone()),
            None => ResultStatus::Complete,
        }
    }

    pub(crate) fn outputs_apply(&mut self, change: &OutputsChange) -> Result<(), Refused> {
        match *change {}
    }

    pub(crate) fn outputs_reflects(&self, change: &OutputsChange) -> bool {
        match *change {}
    }
}
