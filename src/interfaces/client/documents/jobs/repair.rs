//! The answer to a request that resumes or reruns the failed jobs of an array.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::JobId;

/// The response to `POST /v1/jobs/{id}/repair`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RepairDocument {
    /// The array.
    pub id: JobId,
    /// The new jobs, by index.
    pub jobs: Vec<RepairedJob>,
    /// The failed jobs that could not be replaced.
    pub refused: Vec<RepairRefusal>,
    /// The first few warnings about the new jobs.
    pub warnings: Vec<String>,
    /// How many failed jobs this request had no time for.
    pub remaining: u32,
    /// Present if some remain. Repeat the request with this value as `from`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<u32>,
}

/// A new job that stands for a failed job of an array.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct RepairedJob {
    /// The index in the array.
    pub index: u32,
    /// The new job.
    pub id: JobId,
}

/// A failed job of an array that could not be replaced.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct RepairRefusal {
    /// The index in the array.
    pub index: u32,
    /// Why not.
    pub message: String,
}
