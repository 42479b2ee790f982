//! The doctor's check that each cap on a tenant names a GPU model that its cluster has.

use starling_client::documents::{Finding, Weight};
use starling_model::report::{MemberView, caps};

use super::{few, finding};

pub(super) fn check(member: &MemberView) -> Option<Finding> {
    let report = member.report.as_ref()?;
    let models: Vec<&str> = report.queue.as_ref()?.gpus_total.keys().map(String::as_str).collect();
    let idle = caps::without_effect(&report.capacity.as_ref()?.labels, &models);
    // A cluster that rents its machines may have no GPUs at present.
    if idle.is_empty() || models.is_empty() {
        return None;
    }
    let idle = few(idle.iter().map(|(tenant, model)| format!("{model} for {tenant}")));
    Some(finding(
        Weight::Warn,
        "caps",
        format!("{} has only {}, so these caps limit nothing: {idle}", member.peer, few(&models)),
        "Correct the models under `tenant_caps` in that peer's configuration, and restart it.",
    ))
}
