//! Job files: YAML or JSON in, a valid `JobSpec` out, or every mistake at once.
//!
//! `keys` declares the keys, from which docs/reference/spec.md and the schema are generated. The keys of
//! the plain job request (`job_id`, `gpu: {count, model}`, `dataset`…) are taken beside them.

mod array;
mod changes;
mod checkpoint;
mod connect;
mod data;
mod document;
mod files;
mod groups;
mod job;
pub(crate) mod keys;
mod later;
mod mounts;
mod options;
mod parts;
mod preview;
#[cfg(test)]
mod property_tests;
mod render;
mod requirements;
mod schema;
mod secrets;
mod setup;
mod slurm;
#[cfg(test)]
mod tests;

use std::fmt;

pub use changes::{require_same_regions, with_changes};
pub use document::{Document, job_before_upload};
pub use files::is_relative;
pub use files::{folder_to_upload, output_path, parse_before_upload, with_code, with_env, with_keys};
pub use keys::{
    AFTER, CHECKPOINT, DATA, Familiar, GROUPS, JOB, LOST_CONTACT, PLACEMENT, RESOURCES, SECTIONS, SEED_GPU,
    TRAFFIC,
};
pub use parts::is_set_by_peer;
pub use preview::{Preview, without_credentials};
pub use render::{quoted, render_spec};
pub use schema::schema;
use serde::{Deserialize, Serialize};
pub use setup::split_setup;
use starling_base::Span;
use starling_base::decode::{DecodeError, decode, encoded_bytes_max};

use super::array::On;
use super::input::{Field, Mistake, Mistakes, Node, SyntaxError, from_json, from_yaml};
use super::spec::{JobSpec, OnLostContact, limits};

/// A job file that was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedSpec {
    /// The job.
    pub spec: JobSpec,
    /// Its idempotency key, where the document carries one (`job_id`).
    pub key: Option<String>,
    /// Jobs that it waits for, by their ids or the start of them; whoever submits it finds out which they are.
    pub after: Vec<(String, On)>,
    /// Whether the document names a tenant. If not, the accepting peer may choose the submitter's.
    pub names_tenant: bool,
    /// Whether it names a priority. If not, the accepting peer may lower it to the submitter's ceiling.
    pub names_priority: bool,
}

/// What a job gets that does not say.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SpecDefaults {
    /// `on_lost_contact.grace`; the peer's `timing.grace`. None is `never`.
    pub grace: Option<Span>,
}

impl Default for SpecDefaults {
    fn default() -> Self {
        Self { grace: OnLostContact::default().grace }
    }
}

/// Why a document is not a job. Nothing was stored or changed; correct the document and send it again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpecErrors {
    /// It is longer than any job may be; it was not parsed.
    #[error("the job file has {bytes} bytes; at most {max} are read: keep large inputs in files and name them in data", max = limits::DOCUMENT_BYTES_MAX)]
    TooLarge {
        /// Its length.
        bytes: usize,
    },
    /// There is nothing in it.
    #[error("the job file is empty: it needs at least run (what to run)")]
    Empty,
    /// It is not text.
    #[error("the job file is not UTF-8 text (byte {at}); save it as UTF-8")]
    NotText {
        /// Offset of the first byte that is not.
        at: usize,
    },
    /// It is a batch script, not a job file.
    #[error(
        "this is a {kind}, not a job file: begin it with a line such as #!/bin/bash, and send it with `starling submit`, which converts it"
    )]
    Foreign {
        /// What it looks like.
        kind: String,
    },
    /// It is not well-formed YAML or JSON.
    #[error("not well-formed{}: {message}", line.map_or(String::new(), |n| format!(" (line {n})")))]
    Syntax {
        /// Line, where it is known.
        line: Option<u32>,
        /// The parser's words.
        message: String,
    },
    /// It is well-formed, and these things are wrong in it.
    #[error("{}", Lines(.0))]
    Mistakes(Vec<Mistake>),
}

/// One mistake a line.
struct Lines<'a>(&'a [Mistake]);

impl fmt::Display for Lines<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.0.len() == 1 { "mistake" } else { "mistakes" };
        write!(f, "{} {plural} in the job file", self.0.len())?;
        self.0.iter().try_for_each(|mistake| write!(f, "\n  {mistake}"))
    }
}

impl SpecErrors {
    /// The mistakes, for an answer that lists them; empty where there was no reading it at all.
    pub fn mistakes(&self) -> &[Mistake] {
        if let Self::Mistakes(list) = self { list } else { &[] }
    }
}

/// Reads a job from YAML or JSON. Every mistake is named at once, with its key, line and what would be right.
pub fn parse_spec(bytes: &[u8]) -> Result<ParsedSpec, SpecErrors> {
    parse_spec_with(bytes, &SpecDefaults::default())
}

/// As `parse_spec`, with a peer's own defaults.
pub fn parse_spec_with(bytes: &[u8], defaults: &SpecDefaults) -> Result<ParsedSpec, SpecErrors> {
    read_job(read_tree(bytes)?, defaults)
}

fn read_job(node: Node, defaults: &SpecDefaults) -> Result<ParsedSpec, SpecErrors> {
    let mut mistakes = Mistakes::default();
    let parsed = job::read(Field { path: String::new(), node }, defaults, &mut mistakes);
    match parsed {
        Some(parsed) if mistakes.is_empty() => Ok(parsed),
        _ => Err(SpecErrors::Mistakes(mistakes.into_vec())),
    }
}

fn read_tree(bytes: &[u8]) -> Result<Node, SpecErrors> {
    let too_large = SpecErrors::TooLarge { bytes: bytes.len() };
    if bytes.len() > encoded_bytes_max(limits::DOCUMENT_BYTES_MAX) {
        return Err(too_large);
    }
    let text = &*decode(bytes).map_err(|error| match error {
        DecodeError::Nul { at, .. } | DecodeError::Legacy { at, .. } => SpecErrors::NotText { at },
        DecodeError::Container(_) | DecodeError::Damaged => SpecErrors::NotText { at: 0 },
    })?;
    if text.len() > limits::DOCUMENT_BYTES_MAX {
        return Err(too_large);
    }
    if text.trim().is_empty() {
        return Err(SpecErrors::Empty);
    }
    if text.starts_with("#!") || text.lines().any(|l| l.starts_with("#SBATCH")) {
        let kind = if text.contains("#SBATCH") { "Slurm batch script" } else { "script" };
        return Err(SpecErrors::Foreign { kind: kind.into() });
    }
    let syntax = |e: SyntaxError| SpecErrors::Syntax { line: e.line, message: e.message };
    if text.trim_start().starts_with('{') {
        // What is no JSON may still be YAML in braces.
        return from_json(text).or_else(|json| from_yaml(text).map_err(|_| syntax(json)));
    }
    from_yaml(text).map_err(syntax)
}
