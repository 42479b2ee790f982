//! The job documents with the fields that were added after their release.
//!
//! Programs build a [`JobDocument`] with a struct literal, so it cannot grow. The types here contain the released ones, and
//! have the same JSON with more fields. They keep the released names in the OpenAPI document, for generated clients.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{JobId, PeerName};
use starling_model::files::{ResultStatus, Tree};
use starling_model::options::{JobOptions, OPTIONS_VARIABLE};
use starling_model::{JobRecord, JobState};

use super::{JobDocument, JobList, OutputsState};

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "JobDocument")]
#[non_exhaustive]
pub struct JobDetails {
    /// The fields that peers of every version give.
    #[serde(flatten)]
    pub job: JobDocument,
    /// Whether the job's result can be relied on. It is absent until the job has ended, and from older peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<ResultState>,
    /// Why the result is incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result_problem: Option<String>,
    /// The ended job that this one continues.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumes: Option<JobId>,
    /// The job that continues this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_as: Option<JobId>,
    /// The settings that `spec` has no field for, such as `checkpoint_paths`. Lists omit them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<serde_json::Map<String, serde_json::Value>>")]
    pub options: Option<JobOptions>,
    /// The names of the secrets that it uses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<String>,
}

/// The state of an ended job's result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ResultState {
    /// It is still being stored.
    Pending,
    /// Nothing is missing from it.
    Complete,
    /// Something is missing from it, or it is older than the job's last save.
    Incomplete,
}

impl JobDetails {
    /// Adds the later fields to a record's document.
    pub fn new(mut job: JobDocument, record: &JobRecord) -> Self {
        // The document says that no snapshot will follow if the cluster that has it is lost.
        let checkpoints = job.files.as_ref().and_then(|files| files.checkpoints.as_ref());
        let is_cut_off =
            record.files.checkpointing.saving.is_some() && checkpoints.is_some_and(|all| !all.saving);
        // A group has its result before its record is closed.
        let has_result = job.done || record.result_status() != ResultStatus::Pending;
        let status = has_result.then(|| match job.outputs_state() {
            OutputsState::Lost => ResultStatus::Incomplete("the outputs are lost".into()),
            OutputsState::Copying => ResultStatus::Pending,
            _ if is_cut_off => {
                ResultStatus::Incomplete("the cluster that has its last save cannot be reached".into())
            }
            _ => record.result_status(),
        });
        let (result, result_problem) = match status {
            None => (None, None),
            Some(ResultStatus::Pending) => (Some(ResultState::Pending), None),
            Some(ResultStatus::Complete) => (Some(ResultState::Complete), None),
            Some(ResultStatus::Incomplete(why)) => (Some(ResultState::Incomplete), Some(why)),
        };
        let resumes = record.spec.options().resumes.map(|resumed| resumed.birth.id());
        // The record keeps them in `env`, where they would look like one of the user's variables.
        let options =
            job.spec.as_mut().and_then(|spec| JobOptions::decode(&spec.env.remove(OPTIONS_VARIABLE)?));
        let secrets = record.spec.secrets.clone();
        Self { job, secrets, options, result, result_problem, resumes, resumed_as: record.resumed_as() }
    }

    /// The folders that are kept and restored in place. A job in a list does not name them.
    pub fn kept_folders(&self) -> &[String] {
        self.options.as_ref().map_or(&[], |options| &options.checkpoint_paths)
    }

    /// Whether the job has ended, and nothing of its result is still being stored.
    pub fn is_settled(&self) -> bool {
        self.done
            && self.result != Some(ResultState::Pending)
            && self.outputs_state() != OutputsState::Copying
    }

    /// Whether something is missing from its result.
    pub fn is_incomplete(&self) -> bool {
        self.result == Some(ResultState::Incomplete) || self.outputs_state() == OutputsState::Lost
    }

    /// Its state for people: a success whose result has gaps is `incomplete`.
    pub fn state_word(&self) -> &'static str {
        if self.state == JobState::Succeeded && self.is_incomplete() {
            "incomplete"
        } else {
            self.state.as_str()
        }
    }

    /// As [`JobDocument::summary`], and whether the job was resumed or its result is incomplete.
    pub fn summary(&self) -> String {
        let summary = self.job.summary();
        match self.resumed_as {
            Some(next) => format!("resumed as {}; {summary}", next.short()),
            None if self.is_incomplete() && self.outputs_state() != OutputsState::Lost => {
                format!("part of its result is missing; {summary}")
            }
            None => summary,
        }
    }

    /// Whether `starling resume` is the natural next step: the job ended without success and left a checkpoint.
    pub fn suggests_resume(&self) -> bool {
        let checkpoints = self.files.as_ref().and_then(|files| files.checkpoints.as_ref());
        matches!(self.state, JobState::Failed | JobState::Cancelled)
            && self.resumed_as.or(self.group_of).is_none()
            && checkpoints.is_some_and(|all| !all.kept.is_empty())
    }
}

impl std::ops::Deref for JobDetails {
    type Target = JobDocument;
    fn deref(&self) -> &JobDocument {
        &self.job
    }
}

impl std::ops::DerefMut for JobDetails {
    fn deref_mut(&mut self) -> &mut JobDocument {
        &mut self.job
    }
}

/// One page of jobs, newest first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "JobList")]
#[non_exhaustive]
pub struct JobDetailsList {
    /// The jobs.
    pub jobs: Vec<JobDetails>,
    /// True if more jobs match than this page holds.
    pub truncated: bool,
    /// The members that did not respond, so jobs that only they store are missing.
    pub unanswered: Vec<PeerName>,
    /// The value to pass as `before` to get the next page. It is absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

impl JobDetailsList {
    /// A page, which is the last one unless it has a `next`.
    pub fn new(jobs: Vec<JobDetails>, unanswered: Vec<PeerName>, next: Option<String>) -> Self {
        Self { jobs, truncated: next.is_some(), unanswered, next }
    }
}

impl From<JobDetailsList> for JobList {
    fn from(JobDetailsList { jobs, truncated, unanswered, next }: JobDetailsList) -> Self {
        Self { jobs: jobs.into_iter().map(|details| details.job).collect(), truncated, unanswered, next }
    }
}

/// The response to `GET /v1/jobs/{id}/wait`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "WaitDocument")]
#[non_exhaustive]
pub struct WaitDetails {
    /// True if the job has ended and its result is no longer being stored; false if the timeout came first.
    pub done: bool,
    /// The job.
    pub job: JobDetails,
}

impl From<JobDetails> for WaitDetails {
    fn from(job: JobDetails) -> Self {
        Self { done: job.is_settled(), job }
    }
}

/// What the job that continues an ended one does differently. Everything that is left out stays as it was.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ResumeRequest {
    /// An uploaded folder that replaces the job's code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Tree>,
    /// The time limit for each attempt, such as `2h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_runtime: Option<String>,
    /// How often to retry the job if it fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
}
