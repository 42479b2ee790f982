//! Gives a job its default grace period, and explains one that was extended.

use starling_base::Span;
use starling_model::feature::Feature;
use starling_model::report::Liveness;
use starling_model::spec_input::SpecDefaults;
use starling_model::{JobRecord, JobSpec, grace};

use super::Api;

/// No job file can state this grace period, so it shows that the file states none.
pub(super) const UNSET: SpecDefaults = SpecDefaults { grace: Some(Span::ZERO) };

/// Completes a spec that was read with [`UNSET`].
pub(super) fn fill_in(api: &Api, spec: &mut JobSpec) {
    if spec.on_lost_contact.grace != UNSET.grace {
        return;
    }
    // An older peer would take a repeated submission for another job with the same key.
    let has_older =
        || api.handle.view().members.values().any(|member| member.supports(Feature::Grace).is_no());
    match api.handle.spec_defaults().grace {
        Some(default) if api.handle.extends_grace() && !has_older() => grace::set_default(spec, default),
        fixed => spec.on_lost_contact.grace = fixed,
    }
}

/// Says why a job stays at a cluster whose peer is absent.
pub(super) fn explain(api: &Api, record: &JobRecord) -> Option<String> {
    let (extension, placement) = (grace::awaited(record)?, record.placement.as_ref()?);
    let view = api.handle.view();
    let is_replaced = |store| {
        placement.contact_homes.iter().any(|home| home.peer == placement.cluster && home.store != store)
    };
    let peer = match view.members.get(&placement.cluster) {
        Some(member) if is_replaced(member.store) => "has lost its state",
        Some(member) if member.liveness == Liveness::Alive => return None,
        _ => "is absent",
    };
    let why = match extension {
        Span::FOREVER => "because no other cluster could run it".to_owned(),
        grace => format!("for up to {grace}"),
    };
    Some(format!(
        "that peer {peer}. The job may keep running there {why}; if you are sure that it has stopped, run \
         `starling job confirm-lost {}`",
        record.id().short()
    ))
}
