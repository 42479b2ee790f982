//! Gives a job its default grace period, and explains what happens while its peer is absent.

use starling_base::Span;
use starling_model::feature::Feature;
use starling_model::report::Liveness;
use starling_model::spec::Then;
use starling_model::spec_input::SpecDefaults;
use starling_model::{JobRecord, JobSpec, grace, pause};

use super::Api;

/// No job file can state this grace period, so it shows that the file states none.
pub(super) const UNSET: SpecDefaults = SpecDefaults { grace: Some(Span::ZERO) };

/// Completes a spec that was read with [`UNSET`].
pub(super) fn fill_in(api: &Api, spec: &mut JobSpec) {
    if spec.on_lost_contact.grace != UNSET.grace {
        return;
    }
    // An older peer would take a repeated submission for another job with the same key.
    let all_have =
        |feature| !api.handle.view().members.values().any(|member| member.supports(feature).is_no());
    let mut default = api.handle.spec_defaults().grace;
    if let Some((sooner, limit)) = api.handle.pause_defaults().filter(|_| all_have(Feature::Pause)) {
        let pauses = spec.on_lost_contact.then == Then::Restart && limit > Span::ZERO;
        pause::set_limit(spec, if pauses { limit } else { Span::ZERO });
        default = if pauses { Some(sooner) } else { default };
    }
    match default {
        Some(default) if api.handle.extends_grace() && all_have(Feature::Grace) => {
            grace::set_default(spec, default)
        }
        fixed => spec.on_lost_contact.grace = fixed,
    }
}

/// Says why a job stays at a cluster whose peer is absent.
pub(super) fn explain(api: &Api, record: &JobRecord) -> Option<String> {
    let placement = record.placement.as_ref()?;
    let view = api.handle.view();
    if pause::is_reason(&record.reason) {
        let is_back = view.members.get(&placement.cluster)?.liveness == Liveness::Alive;
        return is_back
            .then(|| "although that peer answers, it still needs its lease and room in any quota".into());
    }
    let is_replaced = |store| {
        placement.contact_homes.iter().any(|home| home.peer == placement.cluster && home.store != store)
    };
    let cluster = &placement.cluster;
    let peer = match view.members.get(&placement.cluster) {
        Some(member) if is_replaced(member.store) => "has lost its state",
        Some(member) if member.liveness == Liveness::Alive => return None,
        _ => "is absent",
    };
    let pauses = pause::limit(&record.spec).is_some() && record.cancel.is_none();
    let Some(extension) = grace::awaited(record) else {
        let grace = record.spec.on_lost_contact.grace.filter(|_| pauses)?;
        return Some(format!(
            "the peer of {cluster} {peer}. If its lease is not renewed for {grace}, the job is paused there"
        ));
    };
    let why = match extension {
        Span::FOREVER => "because no other cluster could run it".to_owned(),
        grace => format!("for up to {grace}"),
    };
    let or_pause = if pauses { ", or be paused," } else { "" };
    Some(format!(
        "the peer of {cluster} {peer}. The job may keep running there{or_pause} {why}; if you are sure that it has \
         stopped, run `starling job confirm-lost {}`",
        record.id().short()
    ))
}
