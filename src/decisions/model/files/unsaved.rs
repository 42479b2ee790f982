//! The outputs that exist only in an attempt's folder, and what is still missing of them after that folder is lost.

use serde::{Deserialize, Serialize};
use starling_base::text::words;

use super::NOTE_BYTES_MAX;
use super::outputs::{Gap, Shortfall};

/// How many files a message names.
const NAMED_MAX: usize = 4;
const NAME_BYTES_MAX: usize = 60;

/// The outputs that an attempt had written outside its checkpoint when a snapshot was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Unsaved {
    /// There were none.
    Nothing,
    /// Only logs that the job does not name as outputs.
    Logs,
    /// Files without which the result is incomplete.
    Files,
}

/// One such file, or all of them in one folder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnsavedFile {
    /// Its path, for people.
    pub name: String,
    /// What [`AttemptOutputs::written`](super::AttemptOutputs::written) has if it was written again. None if a new
    /// file would not make up for it.
    pub key: Option<u32>,
}

/// What a snapshot lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsavedOutputs {
    /// How much that matters.
    pub kind: Unsaved,
    /// With [`Unsaved::Files`], the files. An older supervisor names none.
    pub files: Vec<UnsavedFile>,
}

impl From<Unsaved> for UnsavedOutputs {
    fn from(kind: Unsaved) -> Self {
        Self { kind, files: Vec::new() }
    }
}

impl UnsavedFile {
    /// How many of them a record lists for one attempt.
    pub const LISTED_MAX: usize = 16;

    /// Makes a list fit into a record. What is cut off counts as lost for good.
    pub fn bounded(files: &[Self]) -> Vec<Self> {
        let short = |file: &Self| Self { name: words(&file.name, NAME_BYTES_MAX), key: file.key };
        let rest = (files.len() > Self::LISTED_MAX).then(|| Self { name: "further files".into(), key: None });
        files.iter().take(Self::LISTED_MAX).map(short).chain(rest).collect()
    }
}

impl Gap {
    /// Says which files the gap consists of, if that is known.
    pub fn name_files(&mut self, files: Vec<UnsavedFile>) {
        self.files = files;
        self.reword("; name their folder as a checkpoint to keep them");
    }

    /// Takes off the files that a later attempt wrote again. Returns whether that leaves only a remark.
    pub fn make_up(&mut self, written: &[u32]) -> bool {
        let mut missing = self.files.clone();
        missing.retain(|file| file.key.is_none_or(|key| !written.contains(&key)));
        if !missing.is_empty() {
            self.name_files(missing);
        } else if !self.files.is_empty() {
            self.reword("; a later attempt wrote them again, and the result has only its versions");
            (self.kind, self.files) = (Shortfall::Unknown, Vec::new());
            return true;
        }
        false
    }

    fn reword(&mut self, ending: &str) {
        let mut why = self.why.split([':', ';']).next().unwrap_or_default().to_owned();
        for (position, file) in self.files.iter().take(NAMED_MAX).enumerate() {
            why.extend([if position == 0 { ": " } else { ", " }, &file.name]);
        }
        why.extend([if self.files.len() > NAMED_MAX { " and more" } else { "" }, ending]);
        self.why = words(&why, NOTE_BYTES_MAX);
    }
}
