//! The request and the response of pulling an image ahead of its jobs.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::PeerName;

/// The body of `POST /v1/images/prefetch`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ImagePrefetchBody {
    /// The image.
    pub image: String,
    /// The clusters that should have it.
    pub clusters: Vec<PeerName>,
}

/// How far the pulls have come. To follow them, repeat the request with `image` and the clusters that are still pulling.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImagePrefetchDocument {
    /// The image, with its digest if its tag could be resolved.
    pub image: String,
    /// One entry for each cluster.
    pub clusters: Vec<ImagePullDocument>,
}

/// One cluster's pull.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImagePullDocument {
    /// The cluster.
    pub cluster: PeerName,
    /// True once the pull has ended, with or without success.
    pub done: bool,
    /// Why it failed.
    pub error: Option<String>,
}
