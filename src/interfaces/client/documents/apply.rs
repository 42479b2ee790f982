//! The documents that `starling apply` and `starling export` need besides those of each kind of object.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ServiceChange;

/// How long the lock of an apply lasts unless it is renewed.
pub const APPLY_LOCK_MS: u64 = 30_000;

/// A request to take or renew the lock of an apply.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ApplyLockBody {
    /// True to renew the lock, which is refused if it has been lost.
    pub renew: bool,
}

/// The state of an apply's lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ApplyLockDocument {
    /// How much longer the caller holds it; 0 once it is released.
    pub valid_for_ms: u64,
}

/// The current revision of a service, as a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceFileDocument {
    /// The file, without what looks like a credential.
    pub file: String,
    /// True if something was left out. The file then has the key `redacted`.
    pub redacted: bool,
    /// The version in use of each dataset that the file names without a version.
    pub datasets: BTreeMap<String, u64>,
    /// Why the update to this revision was halted, if it was.
    pub halted: Option<String>,
}

/// A service file to check, and what the caller will change before applying it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceCheckBody {
    /// The service file.
    pub file: String,
    /// True if the file's `code` has yet to be uploaded.
    #[serde(default)]
    pub new_code: bool,
    /// The datasets that will get a new version.
    #[serde(default)]
    pub new_datasets: Vec<String>,
    /// Present if the tenant's quota will change. The service is then not checked against the present quota.
    pub new_quota: Option<NewQuota>,
}

/// What a service's defaults take from a quota that is not set yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewQuota {
    /// The longest grace period that it allows; null allows any.
    pub grace_ms: Option<u64>,
}

/// How a file differs from a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ServiceComparison {
    /// What applying the file would do. It is `unchanged` for the same file even if its image or datasets have newer versions.
    pub change: ServiceChange,
    /// The service as it is; null if there is none.
    pub current: Option<ServiceFileDocument>,
    /// The checked file, written in the same way.
    pub proposed: String,
}
