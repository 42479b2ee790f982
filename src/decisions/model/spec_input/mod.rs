//! Reads a job file, in YAML or JSON, into a valid [`JobSpec`], or reports every mistake in it at once.
//!
//! [`parse_spec`] parses the text into a tree. `job.rs` then takes the top-level keys out of that tree one by one, and
//! hands each to the reader in the file of its name. A reader notes what is wrong in a [`Mistakes`] list (always `m`) and
//! goes on. A key that is left over is unknown, and so a mistake too: none is ever ignored.
//!
//! `render.rs` is the inverse: what it writes reads back as the same job. `keys.rs` declares the keys, from which
//! docs/reference/spec.md and the schema are generated. The keys of a plain job request, such as `job_id`, `dataset` and
//! `gpu: {count, model}`, are accepted as aliases.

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
mod quoting;
mod render;
mod requirements;
mod schema;
mod secrets;
mod setup;
mod slurm;
mod sweep;
#[cfg(test)]
mod tests;

use std::fmt;

use serde::{Deserialize, Serialize};
use starling_base::Span;
use starling_base::decode::{DecodeError, decode, encoded_bytes_max};

use super::input::{Field, Mistake, Mistakes, Node, SyntaxError, from_json, from_yaml};
use super::spec::{JobSpec, OnLostContact, limits};
use crate::spec::after::On;
pub use changes::{require_same_regions, with_changes};
pub use document::{Document, job_before_upload};
pub use files::{folder_to_upload, is_relative, parse_before_upload, with_code, with_env, with_keys};
pub use keys::{
    AFTER, CHECKPOINT, DATA, Familiar, GROUPS, JOB, LOST_CONTACT, PLACEMENT, RESOURCES, SECTIONS, SEED_GPU,
    TRAFFIC,
};
pub use preview::{Preview, without_credentials};
pub use quoting::quoted;
pub use render::render_spec;
pub use schema::schema;
pub use setup::split_setup;
pub use sweep::{sweep_lines, with_sweep};

/// A valid job file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ParsedSpec {
    /// The job.
    pub spec: JobSpec,
    /// The idempotency key, if the document has one (`job_id`).
    pub key: Option<String>,
    /// The jobs that it waits for, as the document names them. They are resolved when the job is submitted.
    pub after: Vec<(String, On)>,
    /// Whether the document names a tenant. If not, the accepting peer may choose the submitter's.
    pub names_tenant: bool,
    /// Whether it names a priority. If not, the accepting peer may lower it to the submitter's ceiling.
    pub names_priority: bool,
}

/// A peer's defaults for keys that a job file leaves out.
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
    /// The document is longer than any job may be, and was not parsed.
    #[error("the job file has {bytes} bytes; at most {max} are read: keep large inputs in files and name them in data", max = limits::DOCUMENT_BYTES_MAX)]
    TooLarge {
        /// The document's length.
        bytes: usize,
    },
    /// The document is empty.
    #[error("the job file is empty: it needs at least run (what to run)")]
    Empty,
    /// The document is not text.
    #[error("the job file is not UTF-8 text (byte {at}); save it as UTF-8")]
    NotText {
        /// The offset of the first invalid byte.
        at: usize,
    },
    /// The document is a batch script, not a job file.
    #[error(
        "this is a {kind}, not a job file: begin it with a line such as #!/bin/bash, and send it with `starling submit`, which converts it"
    )]
    Foreign {
        /// The kind of script that it seems to be.
        kind: String,
    },
    /// The document is not well-formed YAML or JSON.
    #[error("not well-formed{}: {message}", line.map_or(String::new(), |n| format!(" (line {n})")))]
    Syntax {
        /// Line, where it is known.
        line: Option<u32>,
        /// The parser's message.
        message: String,
    },
    /// The document is well-formed, and has these mistakes.
    #[error("{}", MistakeList(.0))]
    Mistakes(Vec<Mistake>),
}

/// Displays mistakes, one on each line.
struct MistakeList<'a>(&'a [Mistake]);

impl fmt::Display for MistakeList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.0.len() == 1 { "mistake" } else { "mistakes" };
        write!(f, "{} {plural} in the job file", self.0.len())?;
        self.0.iter().try_for_each(|mistake| write!(f, "\n  {mistake}"))
    }
}

impl SpecErrors {
    /// The mistakes, for an answer that lists them. There are none if the document could not be parsed at all.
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
