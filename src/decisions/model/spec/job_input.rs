//! Entries of a job's `data` that name another job's files: its outputs, a checkpoint, or the trials of an array.

use std::fmt;

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, JobId};

use super::after::On;
use super::files::CheckpointId;
use crate::JobSpec;
use crate::input::words;

/// Begins an entry of `data` that names a job. If the entry reads the outputs of a single job, the peer that accepts the
/// reading job replaces what follows with the full id. All other entries stay as written, and get a [`JobInput`].
pub const JOB_PREFIX: &str = "job:";
/// The most jobs whose outputs one job reads. Its record lists the copies of each.
pub const SOURCES_MAX: usize = 16;
/// The room that a new record leaves for each job whose outputs it reads.
pub const SOURCE_BYTES: usize = 1_500;
/// The size of the largest array whose trials can be read. The record of each trial is read to choose among them.
pub const TRIALS_MAX: u32 = 1_000;

/// The job that an entry of `data` names, as it is written there.
pub fn source_of(entry: &str) -> Option<&str> {
    let rest = entry.strip_prefix(JOB_PREFIX).filter(|job| !job.starts_with("//"))?;
    rest.split('@').next()
}

/// What an entry reads of the job that it names. None means that the entry is malformed, or names no job.
pub fn selection_of(entry: &str) -> Option<Selection> {
    source_of(entry).filter(|job| words::name(job))?;
    match entry.split_once('@') {
        None => Some(Selection::Outputs),
        Some((_, "latest")) => Some(Selection::Latest),
        Some((_, "ok")) => Some(Selection::Succeeded),
        Some((_, text)) => match text.split_once(':') {
            Some(("min", metric)) if is_metric(metric) => Some(Selection::Min(metric.into())),
            Some(("max", metric)) if is_metric(metric) => Some(Selection::Max(metric.into())),
            _ => {
                let (epoch, sequence) = text.split_once('.')?;
                let id = CheckpointId { epoch: Epoch(epoch.parse().ok()?), sequence: sequence.parse().ok()? };
                Some(Selection::Checkpoint(id))
            }
        },
    }
}

fn is_metric(name: &str) -> bool {
    (1..=64).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_./-".contains(&byte))
}

/// What follows the job in an entry of `data`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Selection {
    /// Nothing: the job's outputs, or those of all trials of an array.
    Outputs,
    /// `@latest`: the newest checkpoint.
    Latest,
    /// `@1.3`: this checkpoint.
    Checkpoint(CheckpointId),
    /// `@ok`: the outputs of the trials that have succeeded.
    Succeeded,
    /// `@min:loss`: the outputs of the trial with the lowest last value of this metric.
    Min(String),
    /// `@max:accuracy`: those of the trial with the highest.
    Max(String),
}

impl Selection {
    /// How the named job must end. A checkpoint is read without waiting.
    pub fn awaits(&self) -> Option<On> {
        match self {
            Self::Outputs => Some(On::Ok),
            Self::Latest | Self::Checkpoint(_) => None,
            Self::Succeeded | Self::Min(_) | Self::Max(_) => Some(On::Any),
        }
    }
}

/// What an entry of `data` has been resolved to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobInput {
    /// The job or array that the entry names.
    pub job: JobId,
    /// The tenant of that job, which still guards the files when the job is gone.
    pub tenant: String,
    /// The files that are read. It is absent while the reader waits for an array.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chosen: Option<Chosen>,
}

impl JobInput {
    /// An input from this job.
    pub fn new(job: JobId, tenant: &str, chosen: Option<Chosen>) -> Self {
        Self { job, tenant: tenant.into(), chosen }
    }

    /// The name of the dataset as which the files are staged.
    pub fn dataset_name(&self) -> String {
        format!("job-{}", self.job)
    }
}

/// The files of a job or an array that are read. This never changes once it is known.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Chosen {
    /// The job's outputs.
    Outputs,
    /// This checkpoint.
    Checkpoint(CheckpointId),
    /// The outputs of trials, each in the folder of its index.
    Trials {
        /// How many trials are read.
        read: u32,
        /// How many the array has.
        of: u32,
    },
    /// The outputs of the best trial.
    Best {
        /// The trial's index.
        index: u32,
        /// The trial's job, or the last one that has resumed it.
        job: JobId,
        /// The metric by which it is the best.
        metric: String,
        /// The metric's last value, unless that must stay within the trial's regions. A record can be anywhere.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        value: Option<serde_json::Number>,
    },
}

impl fmt::Display for JobInput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.job.short();
        match &self.chosen {
            None => write!(f, "chosen when array {id} has ended"),
            Some(Chosen::Outputs) => write!(f, "the outputs of job {id}"),
            Some(Chosen::Checkpoint(checkpoint)) => write!(f, "checkpoint {checkpoint} of job {id}"),
            Some(Chosen::Trials { read, of }) => {
                write!(f, "the outputs of {read} of the {of} jobs of array {id}")
            }
            Some(Chosen::Best { index, job, metric, value: None }) => {
                write!(f, "the outputs of job {id}.{index} ({}), whose {metric} is the best", job.short())
            }
            Some(Chosen::Best { index, job, metric, value: Some(value) }) => {
                write!(f, "the outputs of job {id}.{index} ({}), whose {metric} is {value}", job.short())
            }
        }
    }
}

/// The entries that still wait for an array, each with the array's id and the way in which that must end.
pub fn awaited_arrays(spec: &JobSpec) -> Vec<(String, JobId, On)> {
    if spec.data.iter().all(|entry| source_of(entry).is_none()) {
        return Vec::new();
    }
    let open = spec.options().inputs.into_iter().filter(|(_, input)| input.chosen.is_none());
    open.filter_map(|(entry, input)| Some((selection_of(&entry)?.awaits()?, entry, input.job)))
        .map(|(on, entry, array)| (entry, array, on))
        .collect()
}

/// An entry that selects files of a job, but does not say which. No job may be created with one.
pub fn unresolved(spec: &JobSpec) -> Option<&String> {
    let selects = |entry: &&String| selection_of(entry).is_some_and(|found| found != Selection::Outputs);
    spec.data.iter().filter(selects).find(|entry| !spec.options().inputs.contains_key(*entry))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mesh::feature::Feature;
    use crate::spec::options::JobOptions;
    use crate::spec_input::{parse_spec, render_spec};

    #[test]
    fn entries_are_read_and_only_outputs_are_awaited_by_the_file() {
        let text = "run: x\ndata: ['job:a', {uri: 'job:b.2@latest', stage: stream}, 'job:c@0.12', 'job:d@min:val/loss']";
        let parsed = parse_spec(text.as_bytes()).unwrap();
        let checkpoint = CheckpointId { epoch: Epoch(0), sequence: 12 };
        let wanted = [
            ("a", Selection::Outputs),
            ("b.2", Selection::Latest),
            ("c", Selection::Checkpoint(checkpoint)),
            ("d", Selection::Min("val/loss".into())),
        ];
        let read =
            parsed.spec.data.iter().map(|entry| (source_of(entry).unwrap(), selection_of(entry).unwrap()));
        assert_eq!(Vec::from_iter(read), wanted);
        assert_eq!(parsed.after, [("a".to_owned(), On::Ok)]);
        assert_eq!(unresolved(&parsed.spec).unwrap(), "job:b.2@latest");
        assert_eq!(parse_spec(render_spec(&parsed.spec).as_bytes()).unwrap().spec, parsed.spec);

        for (data, part) in [
            ("'job:a@3'", "@latest"),
            ("'job:a@'", "@latest"),
            ("'job:@latest'", "@latest"),
            ("'job:a@min:'", "@min:METRIC"),
            ("'job:a@best:loss'", "@min:METRIC"),
            ("{uri: 'job:a@latest', stage: follow}", "cannot follow"),
        ] {
            let said = parse_spec(format!("run: x\ndata: {data}").as_bytes()).unwrap_err().to_string();
            assert!(said.contains(part), "{data}: {said}");
        }
    }

    #[test]
    fn stored_inputs_stay_readable_and_are_no_part_of_what_was_submitted() {
        let id = JobId([7; 20]);
        let stored = format!(
            r#"{{"reads_outputs":true,"inputs":{{
                "job:a@latest":{{"job":"{id}","tenant":"t","chosen":{{"checkpoint":{{"epoch":1,"sequence":3}}}}}},
                "job:b":{{"job":"{id}","tenant":"t","chosen":"outputs"}},
                "job:c@max:f1":{{"job":"{id}","tenant":"t"}},
                "job:c@min:loss":{{"job":"{id}","tenant":"t",
                    "chosen":{{"best":{{"index":2,"job":"{id}","metric":"loss","value":0.25}}}}}},
                "job:c@ok":{{"job":"{id}","tenant":"t","chosen":{{"trials":{{"read":2,"of":3}}}}}}}}}}"#
        );
        let options: JobOptions = serde_json::from_str(&stored).unwrap();
        let said = options.inputs.values().map(|input| input.to_string().replace(id.short().as_str(), "ID"));
        let wanted = [
            "checkpoint 1.3 of job ID",
            "the outputs of job ID",
            "chosen when array ID has ended",
            "the outputs of job ID.2 (ID), whose loss is 0.25",
            "the outputs of 2 of the 3 jobs of array ID",
        ];
        assert_eq!(Vec::from_iter(said), wanted);

        let submitted = parse_spec(b"run: x\ndata: 'job:a@latest'").unwrap().spec;
        let mut spec = submitted.clone();
        spec.set_options(&options);
        assert!(spec.features().any(|feature| feature == Feature::Inputs));
        assert_eq!(spec.as_submitted(), submitted.as_submitted());
        assert_eq!(awaited_arrays(&spec), [("job:c@max:f1".to_owned(), id, On::Any)]);
    }
}
