//! The most GPUs that a cluster's operator lets a tenant hold there, and how they travel as the cluster's labels.

use std::collections::BTreeMap;
use std::fmt;

use starling_base::text::count;

use crate::cause::Cause;
use crate::resources::gpu;

/// Opens a cap's label. The tenant follows, then a slash, and then the GPU model if the cap has one.
pub(super) const PREFIX: &str = "starling/cap/";
/// The most caps of one cluster, so that they fit into its report.
pub const CAPS_MAX: usize = 64;

/// Why a Slurm cluster refuses a capped tenant's job whose GPUs it cannot count.
pub const UNCOUNTED: &str = "the tenant's cap is only enforced on a job's `resources`, and the #SBATCH lines in its `run` \
                             may take more GPUs; submit the script itself, so that they are counted";

/// The caps of each tenant that has any.
pub type TenantCaps = BTreeMap<String, Vec<Cap>>;

/// One limit on a tenant's GPUs at a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cap {
    /// The GPUs that count, named as a job would name them. None stands for all.
    pub model: Option<String>,
    /// The most of them that the tenant may hold at once.
    pub gpus: u64,
}

impl Cap {
    /// Whether GPUs of this model count against the cap.
    pub fn covers(&self, model: &str) -> bool {
        self.model.as_deref().is_none_or(|capped| gpu::matches(capped, model))
    }

    /// The cap in thousandths of a GPU.
    pub fn milli(&self) -> u64 {
        self.gpus.saturating_mul(1_000)
    }

    /// Why a job of so many thousandths of a GPU can never run under the cap.
    pub fn too_small_for(&self, milli: u64) -> String {
        Cause::CapTooSmall.sentence(format_args!("{self}, and the job needs {}", milli as f64 / 1e3))
    }
}

impl fmt::Display for Cap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.model {
            Some(model) => write!(f, "{} x {model}", self.gpus),
            None => f.write_str(&count(self.gpus, "GPU")),
        }
    }
}

/// Adds the caps to a cluster's labels.
pub fn write(caps: &TenantCaps, labels: &mut BTreeMap<String, String>) {
    for (tenant, own) in caps {
        for cap in own {
            let model = cap.model.as_deref().unwrap_or_default();
            labels.insert(format!("{PREFIX}{tenant}/{model}"), cap.gpus.to_string());
        }
    }
}

fn read(labels: &BTreeMap<String, String>, prefix: String) -> impl Iterator<Item = (&str, Cap)> {
    let found = labels.range(prefix.clone()..).take_while(move |(key, _)| key.starts_with(&prefix));
    found.filter_map(|(key, value)| {
        let (tenant, model) = key.strip_prefix(PREFIX)?.split_once('/')?;
        let model = (!model.is_empty()).then(|| model.to_owned());
        Some((tenant, Cap { model, gpus: value.parse().ok()? }))
    })
}

/// One tenant's caps at the cluster with these labels.
pub fn of_tenant(labels: &BTreeMap<String, String>, tenant: &str) -> Vec<Cap> {
    read(labels, format!("{PREFIX}{tenant}/")).map(|(_, cap)| cap).collect()
}

/// The tenants and models of the caps that cover none of a cluster's GPU models, as after a typing mistake.
pub fn without_effect<'a>(labels: &'a BTreeMap<String, String>, models: &[&str]) -> Vec<(&'a str, String)> {
    let idle = read(labels, PREFIX.into()).filter(|(_, cap)| !models.iter().any(|model| cap.covers(model)));
    idle.filter_map(|(tenant, cap)| Some((tenant, cap.model?))).collect()
}

/// Describes all caps for people, as in `nlp: 4 GPUs; vision: 16 GPUs, 8 x H100`. None if there are none.
pub fn describe(labels: &BTreeMap<String, String>) -> Option<String> {
    let mut by_tenant: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (tenant, cap) in read(labels, PREFIX.into()) {
        by_tenant.entry(tenant).or_default().push(cap.to_string());
    }
    let parts =
        Vec::from_iter(by_tenant.iter().map(|(tenant, caps)| format!("{tenant}: {}", caps.join(", "))));
    (!parts.is_empty()).then(|| parts.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_labels_keep_their_format() {
        let fixture = [("starling/cap/a/", "16"), ("starling/cap/a/H100", "8"), ("starling/cap/ab/", "1")];
        let labels = BTreeMap::from(fixture.map(|(key, value)| (key.to_owned(), value.to_owned())));
        assert_eq!(without_effect(&labels, &["L4"]), [("a", "H100".to_owned())]);
        assert_eq!(without_effect(&labels, &["L4", "H100"]), []);
        let caps = TenantCaps::from(["a", "ab"].map(|tenant| (tenant.into(), of_tenant(&labels, tenant))));
        let mut written = BTreeMap::new();
        write(&caps, &mut written);
        assert_eq!(written, labels);
        assert_eq!(describe(&labels).as_deref(), Some("a: 16 GPUs, 8 x H100; ab: 1 GPU"));
        assert!(caps["a"][1].covers("H100-80G") && !caps["a"][1].covers("A100-80G"));
    }
}
