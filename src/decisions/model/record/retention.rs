//! What users have decided about how long a job stays, and when it expires otherwise.

use serde::{Deserialize, Serialize};
use starling_base::{JobId, Span, WallTime};

use super::Refused;
use super::extension::RecordPart;
use super::restore::retained_since;
use crate::JobRecord;
use crate::files::Role;

/// How long a job's record and files stay after its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Retention {
    /// The record and files stay for `limits.retain`.
    #[default]
    Expires,
    /// The record and files stay until a user says otherwise.
    Kept,
    /// The job is deleted, and its record only waits for its tombstone. This is never taken back.
    Removed,
}

impl RecordPart for Retention {
    const KEY: &'static str = "retention";
}

impl JobRecord {
    /// What users have decided about this very record.
    pub fn retention(&self) -> Retention {
        self.part()
    }

    /// Whether a user has deleted the job.
    pub fn is_removed(&self) -> bool {
        self.retention() == Retention::Removed
    }

    /// The array or the job with groups that this job is a part of.
    pub fn parent(&self) -> Option<JobId> {
        self.array_of.map(|of| of.parent).or(self.group_of.as_ref().map(|of| of.parent))
    }

    /// Whether outputs or checkpoints would be deleted with the record, or could no longer be found. New files that
    /// nobody asked to keep do not count, because such records must not take the room of new jobs.
    pub fn has_results(&self) -> bool {
        (self.files.outputs().is_some() && !super::files::new_files::were_left(self))
            || self.files.trees.iter().any(|stored| matches!(stored.role, Role::Checkpoint(_)))
            || (self.children() > 0 && self.spec.files.is_some())
            || self.result_is_unsettled()
    }

    /// When the job expires, or none if it is kept or has not ended. The parts of a job stay for as long as the whole.
    pub fn expiry(&self, parent: Option<&JobRecord>, retain: Span) -> Option<WallTime> {
        let since = retained_since(self)?;
        if !self.state.is_final() || self.retention() == Retention::Kept {
            return None;
        }
        let own = WallTime(since.0.saturating_add(retain.as_millis()));
        parent.map_or(Some(own), |parent| Some(parent.expiry(None, retain)?.max(own)))
    }

    pub(crate) fn retain_as(&mut self, wanted: Retention) -> Result<(), Refused> {
        match (self.retention(), wanted) {
            (Retention::Removed, _) => Err(Refused::Final(self.state)),
            (Retention::Kept, Retention::Removed) => Err(Refused::Held("it is kept".into())),
            (_, Retention::Removed) if !self.state.is_final() => {
                Err(Refused::Held("it has not ended".into()))
            }
            _ => {
                self.set_part(&wanted);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn its_stored_form_stays_readable() {
        for (text, retention) in [("\"kept\"", Retention::Kept), ("\"removed\"", Retention::Removed)] {
            assert_eq!(serde_json::from_str::<Retention>(text).ok(), Some(retention));
        }
    }
}
