//! Exports of outputs and checkpoints to object storage: their addresses, their results, and who may write them.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::PeerName;

use super::{FilesSpec, Role, StoredTree, holders};
use crate::JobRecord;
use crate::access::ALL_TENANTS;
use crate::input::words;
use crate::report::MemberView;
use crate::spec::PlacementSpec;

/// The longest description of why an export failed, in bytes.
pub const EXPORT_PROBLEM_BYTES_MAX: usize = 300;
/// The name of a checkpoint's folder, before its sequence number.
pub const CHECKPOINT_FOLDER: &str = "checkpoint-";
/// S3 allows keys of 1,024 bytes, and the files below an address need some of them.
const KEY_BYTES_MAX: usize = 768;

/// An object or a prefix in a bucket: `s3://BUCKET/KEY`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Address {
    /// The bucket.
    pub bucket: String,
    /// The key, without a slash at either end. It is empty for the whole bucket.
    pub key: String,
}

impl S3Address {
    /// The address of something below this one.
    pub fn join(&self, name: impl fmt::Display) -> Self {
        Self { bucket: self.bucket.clone(), key: format!("{}{name}", self.prefix()) }
    }

    /// What the keys below this address start with.
    pub fn prefix(&self) -> String {
        if self.key.is_empty() { String::new() } else { format!("{}/", self.key) }
    }
}

impl FromStr for S3Address {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let rest = text.strip_prefix("s3://").ok_or("must be an address such as s3://bucket/prefix")?;
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        if !words::place(bucket) {
            return Err("must name a bucket after s3://; hosts and keys belong in the peer's configuration");
        }
        if key.len() > KEY_BYTES_MAX || key.chars().any(char::is_control) {
            return Err("must have at most 768 bytes after the bucket, and no control characters");
        }
        if key.contains(['*', '?']) {
            return Err("must not be a pattern or have a query: name a prefix, such as s3://bucket/prefix");
        }
        if key.split_terminator('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err("must not contain //, /./ or /../");
        }
        Ok(Self { bucket: bucket.into(), key: key.trim_end_matches('/').into() })
    }
}

impl fmt::Display for S3Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "s3://{}{}{}", self.bucket, if self.key.is_empty() { "" } else { "/" }, self.key)
    }
}

/// What a peer tells the others about one of its object stores. It has no endpoint and no credentials.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreScope {
    /// The names of its buckets. One that ends in `*` matches every name that starts the same.
    pub buckets: Vec<String>,
    /// Whether nothing may be exported to it.
    pub read_only: bool,
    /// The mesh's regions in which it keeps data. If empty, that is unknown.
    pub regions: Vec<String>,
    /// The compliance domains that it is in.
    pub compliance: Vec<String>,
    /// The tenants that may use it, or `*` for all. If empty, all may, but in a mesh with users only through administrators.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tenants: Vec<String>,
}

impl StoreScope {
    /// Whether its list of tenants, if it has one, includes this tenant.
    pub fn allows(&self, tenant: &str) -> bool {
        self.tenants.is_empty() || self.tenants.iter().any(|name| name == tenant || name == ALL_TENANTS)
    }

    /// Whether the bucket is in this store. A peer uses the first of its stores for which this holds.
    pub fn has(&self, bucket: &str) -> bool {
        let matches =
            |name: &String| name.strip_suffix('*').map_or(name == bucket, |start| bucket.starts_with(start));
        self.buckets.iter().any(matches)
    }

    /// Why files that must stay within these regions and compliance domains cannot be written to it, if so.
    pub fn refusal(&self, regions: &[String], compliance: &[String]) -> Option<&'static str> {
        let inside = !self.regions.is_empty() && self.regions.iter().all(|region| regions.contains(region));
        if self.read_only {
            Some("is read-only (s3.read_only)")
        } else if !regions.is_empty() && !inside {
            Some("is not declared to lie within the job's regions (s3.mesh_regions)")
        } else if !compliance.iter().all(|domain| self.compliance.contains(domain)) {
            Some("is not declared to be in the job's compliance domains (s3.compliance)")
        } else {
            None
        }
    }
}

/// How the export of a tree ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Export {
    /// The cluster that wrote it, or gave it up.
    pub by: PeerName,
    /// Why it failed. None means that the files and their marker are in the bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

impl Export {
    pub(super) fn replaces(&self, earlier: Option<&Self>) -> bool {
        earlier.is_none_or(|earlier| earlier.problem.is_some() && self.problem.is_none())
    }
}

impl MemberView {
    /// Its store for a bucket.
    pub fn store_for(&self, bucket: &str) -> Option<&StoreScope> {
        self.report.as_ref()?.capacity.as_ref()?.terms.stores.iter().find(|store| store.has(bucket))
    }

    /// Whether it may write a job's files to a bucket. None means that it has not been heard from yet.
    pub fn may_export(&self, bucket: &str, tenant: &str, placement: &PlacementSpec) -> Option<bool> {
        let takes = |store: &StoreScope| {
            store.allows(tenant) && store.refusal(&placement.regions, &placement.compliance).is_none()
        };
        Some(holders::may_store(self, placement)? && self.store_for(bucket).is_some_and(takes))
    }
}

impl FilesSpec {
    /// Where outputs are exported to.
    pub fn outputs_target(&self) -> Option<S3Address> {
        self.outputs_to.as_ref()?.parse().ok()
    }

    /// Where checkpoints are exported to.
    pub fn checkpoints_target(&self) -> Option<S3Address> {
        self.checkpoints.as_ref()?.to.as_ref()?.parse().ok()
    }

    /// Whether an output could get the key of a checkpoint's file. Trainers often write folders like `checkpoint-500`.
    fn exports_could_collide(&self) -> bool {
        let risky = |path: &String| path == "." || path.starts_with(CHECKPOINT_FOLDER);
        self.outputs_target() == self.checkpoints_target()
            && (self.outputs.is_empty() || self.outputs.iter().any(risky))
    }
}

impl JobRecord {
    /// The folder that a tree is exported to, if it is exported. Each attempt has its own, so a late writer can never
    /// overwrite the files of a newer one. Of the outputs, only the final result is exported.
    pub fn export_address(&self, role: Role) -> Option<S3Address> {
        let files = self.spec.files.as_ref()?;
        match role {
            Role::Outputs(epoch) => {
                let folder = files.outputs_target()?.join(self.id()).join(epoch.0);
                let superseded = self.files.collecting > Some(epoch)
                    || self.files.outputs().is_some_and(|newest| newest.role > role);
                if superseded || !self.has_run_its_course() {
                    return None;
                }
                Some(if files.exports_could_collide() { folder.join("outputs") } else { folder })
            }
            Role::Checkpoint(id) => {
                let attempt = files.checkpoints_target()?.join(self.id()).join(id.epoch.0);
                Some(attempt.join(format_args!("{CHECKPOINT_FOLDER}{}", id.sequence)))
            }
            Role::Code | Role::Logs(_) | Role::Version { .. } => None,
        }
    }

    /// The next tree to export: the outputs, or else the newest checkpoint. A tree waits until it is durable, so that
    /// its export does not compete with its copies.
    pub fn next_export(&self) -> Option<(&StoredTree, S3Address)> {
        let due = self.files.trees.iter().filter(|stored| stored.durable && stored.export.is_none());
        due.filter_map(|stored| Some((stored, self.export_address(stored.role)?)))
            .max_by_key(|(stored, _)| (matches!(stored.role, Role::Outputs(_)), stored.role))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_plain_form_and_bad_ones_are_explained() {
        for (text, plain) in [("s3://b", "s3://b"), ("s3://b/", "s3://b"), ("s3://b/a b/é/", "s3://b/a b/é")]
        {
            assert_eq!(text.parse::<S3Address>().expect(text).to_string(), plain);
        }
        for (text, part) in [
            ("gs://b", "such as s3://"),
            ("s3:///x", "name a bucket"),
            ("s3://key:secret@b/x", "name a bucket"),
            ("s3://b/x/../y", "/../"),
            ("s3://b//", "//"),
            ("s3://b/*.pt", "pattern"),
            ("s3://b/a\nb", "control"),
        ] {
            let said = text.parse::<S3Address>().expect_err(text);
            assert!(said.contains(part), "{text}: {said}");
        }
    }

    #[test]
    fn a_restricted_job_needs_a_store_that_is_declared_to_be_inside() {
        let list = |items: &[&str]| items.iter().map(|item| (*item).to_owned()).collect::<Vec<_>>();
        let unknown = StoreScope { buckets: list(&["a", "team-*"]), ..StoreScope::default() };
        assert_eq!(["a", "ab", "team-x"].map(|bucket| unknown.has(bucket)), [true, false, true]);
        assert_eq!(unknown.refusal(&[], &[]), None);
        assert!(unknown.refusal(&list(&["eu"]), &[]).is_some());
        let spread = StoreScope { regions: list(&["eu", "us"]), compliance: list(&["gdpr"]), ..unknown };
        assert!(spread.refusal(&list(&["eu"]), &[]).is_some());
        assert!(spread.refusal(&[], &list(&["gdpr", "hipaa"])).is_some());
        assert_eq!(spread.refusal(&list(&["eu", "us", "asia"]), &list(&["gdpr"])), None);
    }

    #[test]
    fn outputs_that_could_be_taken_for_checkpoints_are_noticed() {
        let collide = |paths: &[&str], to: &str| {
            let checkpoints = super::super::Checkpointing { to: Some(to.into()), ..Default::default() };
            FilesSpec {
                outputs: paths.iter().map(|path| (*path).into()).collect(),
                outputs_to: Some("s3://b/x".into()),
                checkpoints: Some(checkpoints),
                ..FilesSpec::default()
            }
            .exports_could_collide()
        };
        assert!(collide(&[], "s3://b/x/") && collide(&["checkpoint-5"], "s3://b/x"));
        assert!(!collide(&["out"], "s3://b/x") && !collide(&[], "s3://b/y"));
    }
}
