//! Finds every reason against running a job at a cluster, hard reasons first. Hard reasons change only with the cluster's
//! properties (capacity, terms, data). Temporary ("passing") reasons change with its current activity.

use std::borrow::Cow;

use starling_base::{Instant, Span, WallTime};
use starling_model::record::attempts::stop_cause;
use starling_model::record::attempts::stop_cause::ClosureCause;
use starling_model::report::labels::{self, UnmetLabel};
use starling_model::report::partition_limits::{self, PartitionRefusal};
use starling_model::report::partitions::{Needs, NodeSet};
use starling_model::report::pod_terms::{self, DatasetPlaces};
use starling_model::report::{Liveness, architecture};
use starling_model::resources::gpu_share::{self, Sharing, WHOLE};
use starling_model::resources::on_demand::pool_of;
use starling_model::spec::{JobSpec, Run};

use super::reason::Reason;
use super::site::{NodeShape, Site, ranks};
use crate::placement::reserved_words;

/// The age beyond which a report no longer shows that a job fits now.
pub const REPORT_AGE_MAX: Span = Span::secs(120);

/// The explanation for a cluster that could start machines for a job.
pub const ON_DEMAND: &str = "it starts machines if no cluster has room, unless the job's placement policy prefers waiting to their price";

/// Receives each reason, and returns false to end the search.
pub(super) type ReasonSink<'a> = &'a mut dyn FnMut(Reason) -> bool;

/// Flags for the GPU models that a job accepts, by the models' numbers. Names are thus compared once for each class of
/// jobs, and not for each cluster.
pub(super) struct AcceptedModels<'a>(pub &'a [bool]);

/// The acceptable models at one cluster. For a fraction of a GPU, they depend on what the cluster offers.
pub(super) fn models_at<'a>(
    spec: &JobSpec,
    site: &Site,
    accepted: &'a [bool],
    names: &[String],
) -> Cow<'a, [bool]> {
    match offer(spec, site) {
        Some(offer) => names.iter().map(|name| offer.models.contains(&name.as_str())).collect(),
        None => accepted.into(),
    }
}

fn offer<'a>(spec: &JobSpec, site: &'a Site) -> Option<gpu_share::Offer<'a>> {
    let share = spec.requirements.gpu_share?;
    Some(gpu_share::offer(share, &spec.resources.gpu, &site.report()?.capacity.as_ref()?.terms.gpu_sharing))
}

/// How many jobs like this one fit on each GPU that it may get, with that GPU's part of the node's CPUs and memory.
/// It is 1 for a job with whole GPUs.
pub(super) fn jobs_per_gpu(spec: &JobSpec, site: &Site) -> u64 {
    let capacity = site.report().and_then(|report| report.capacity.as_ref());
    let (Some(share), Some(offer), Some(capacity)) =
        (spec.requirements.gpu_share, offer(spec, site), capacity)
    else {
        return 1;
    };
    let on_nodes = capacity.nodes.iter().filter(|node| node.gpus > 0).filter_map(|node| {
        let model = node.gpu_model.as_deref().filter(|model| offer.models.contains(model))?;
        let by_gpu = match capacity.terms.gpu_sharing.get(model)? {
            Sharing::Parts(parts) => u64::from(*parts) / u64::from(share.parts_of(*parts)),
            Sharing::Slice(_) => 1,
        };
        let times =
            |has: u64, needs: u64| (has / u64::from(node.gpus)).checked_div(needs).unwrap_or(u64::MAX);
        let by_cpus = times(node.cpus.0, spec.resources.cpus.0);
        Some(by_gpu.min(by_cpus).min(times(node.memory.0, spec.resources.memory.0)))
    });
    // The cluster allocates the same fraction on every model, so the least count applies.
    on_nodes.min().unwrap_or(1).min(u64::from(WHOLE / offer.milli.max(1))).max(1)
}

/// Whether the job's share fits on a GPU that other shares already use.
pub(super) fn fits_on_shared_gpu(spec: &JobSpec, site: &Site) -> bool {
    let Some((offer, queue)) = offer(spec, site).zip(site.report().and_then(|r| r.queue.as_ref())) else {
        return false;
    };
    let has_room =
        |model: &&str| queue.gpus_shared.get(*model).is_some_and(|free| free.largest >= offer.milli);
    offer.milli < WHOLE && offer.models.iter().any(has_room)
}

impl AcceptedModels<'_> {
    fn shape(&self, spec: &JobSpec, shape: &NodeShape) -> bool {
        spec.resources.gpus == 0
            || shape.model.is_some_and(|m| self.0.get(usize::from(m)).copied().unwrap_or(false))
    }

    /// Counts the `free` GPUs (see [`free_for`]) that come in sets of `each` on one node: on partly used nodes, and in
    /// all. An older report that does not list partly used nodes is taken to have none.
    pub fn room(&self, site: &Site, each: u32, free: u64) -> (u64, u64) {
        let each = u64::from(each.max(1));
        let accepted = |m: u16| self.0.get(usize::from(m)).copied().unwrap_or(false);
        let mut left = 0u64;
        let mut loose = 0u64;
        for (_, gpus, nodes) in site.gpus_left.iter().filter(|(m, ..)| accepted(*m)) {
            let gpus = u64::from(*gpus);
            let nodes = u64::from(*nodes);
            loose = loose.saturating_add(gpus * nodes);
            left = left.saturating_add(gpus / each * each * nodes);
        }
        let left = left.min(free);
        (left, left + free.saturating_sub(loose) / each * each)
    }

    /// Adds up the GPUs of the acceptable models.
    pub fn sum(&self, by_model: &[(u16, u32)]) -> u64 {
        let accepted = |m: u16| self.0.get(usize::from(m)).copied().unwrap_or(false);
        by_model.iter().filter(|(m, _)| accepted(*m)).map(|(_, n)| u64::from(*n)).sum()
    }
}

/// Finds the permanent reasons, which hold whatever the cluster is doing.
pub(super) fn hard(
    spec: &JobSpec,
    site: &Site,
    accepted: &AcceptedModels<'_>,
    names: &[String],
    sink: ReasonSink<'_>,
) {
    let _enough = try_hard(spec, site, accepted, names, sink);
}

/// Whether the job has constraints that only its coordinator checks, and so needs the cluster's capacity report. The
/// cluster itself refuses a job whose node sizes or images it cannot provide.
pub(super) fn needs_capacity(spec: &JobSpec) -> bool {
    let constraints = &spec.placement;
    let any =
        !(constraints.regions.is_empty() && constraints.zones.is_empty() && constraints.labels.is_empty());
    let needs_version = spec.files.is_some() || !spec.secrets.is_empty() || !spec.requirements.is_empty();
    let any = any
        || architecture::of_image(spec).is_some()
        || starling_model::report::racks::block_of(spec).is_some();
    any || !constraints.compliance.is_empty() || constraints.price_max_milli.is_some() || needs_version
}

/// Does the work of [`hard`], and returns `None` as soon as the sink ends the search.
fn try_hard(
    spec: &JobSpec,
    site: &Site,
    accepted: &AcceptedModels<'_>,
    names: &[String],
    sink: ReasonSink<'_>,
) -> Option<()> {
    let mut no = |reason: Reason| if sink(reason) { Some(()) } else { None };
    let member = &site.member;
    if member.witness {
        return no(Reason::Witness);
    }
    let constraints = &spec.placement;
    if !constraints.clusters.is_empty() && !constraints.clusters.contains(&member.peer) {
        no(Reason::NotChosen)?;
    }
    if member.cannot_read(spec) {
        no(Reason::NeedsUpgrade)?;
    }
    let Some(capacity) = member.report.as_ref().and_then(|r| r.capacity.as_ref()) else { return Some(()) };
    if !capacity.terms.tenants.allows(&spec.tenant) {
        no(Reason::TenantNotAllowed { tenant: spec.tenant.clone() })?;
    }
    if let Some(how) = labels::opt_in(capacity).filter(|how| !labels::opts_in(spec, &member.peer, how)) {
        let label = capacity.labels.get(how).map(|value| format!(", or ask for the label {how}={value}"));
        let wanted = format!("name it in placement.clusters{}", label.unwrap_or_default());
        no(Reason::Label { key: UnmetLabel::OptIn.key(), wanted, have: None })?;
    }
    if !constraints.regions.is_empty() && !constraints.regions.contains(&capacity.region) {
        no(Reason::Region { have: capacity.region.clone(), wanted: constraints.regions.clone() })?;
    }
    if !constraints.zones.is_empty() && !constraints.zones.contains(&capacity.zone) {
        no(Reason::Zone { have: capacity.zone.clone(), wanted: constraints.zones.clone() })?;
    }
    for (key, wanted) in &constraints.labels {
        let have = capacity.labels.get(key);
        if have != Some(wanted) {
            no(Reason::Label { key: key.clone(), wanted: wanted.clone(), have: have.cloned() })?;
        }
    }
    if let Some(slurm) = &capacity.slurm
        && let Some(needs) = Needs::of_job(spec)
    {
        let have = |sets: &[NodeSet]| sets.iter().map(|s| s.name.clone()).collect();
        let wanted = needs.partitions_missing(slurm);
        if !wanted.is_empty() {
            no(Reason::Partition { wanted, have: have(&slurm.partitions) })?;
        }
        let wanted = needs.features_missing(slurm);
        if !wanted.is_empty() {
            no(Reason::Feature { wanted, have: have(&slurm.features) })?;
        }
    }
    for wanted in constraints.compliance.iter().filter(|w| !capacity.terms.compliance.contains(*w)) {
        no(Reason::Compliance { wanted: wanted.clone(), have: capacity.terms.compliance.clone() })?;
    }
    if (spec.image.is_some() || spec.run == Run::Image) && capacity.container_runtime.is_none() {
        no(Reason::NoImages)?;
    }
    if spec.image.is_none() && pod_terms::needs_image(capacity) {
        no(Reason::Label {
            key: UnmetLabel::DefaultImage.key(),
            wanted: "false".into(),
            have: Some("true".into()),
        })?;
    }
    let accepts =
        |model: &str| names.iter().zip(accepted.0).any(|(name, accepted)| *accepted && name == model);
    if let Some(PartitionRefusal { partition, wanted, allowed }) =
        partition_limits::refusal(spec, &capacity.labels, accepts)
    {
        no(Reason::Label { key: UnmetLabel::Partition(&partition).key(), wanted, have: Some(allowed) })?;
    }
    if let have @ Some(_) = architecture::mismatch(spec, capacity, accepts) {
        let wanted = architecture::of_image(spec).unwrap_or_default().into();
        no(Reason::Label { key: UnmetLabel::Architecture.key(), wanted, have })?;
    }
    let mut lacks_share = false;
    for unmet in super::requirements::unmet(spec, capacity, accepts) {
        lacks_share |= matches!(unmet, super::Unmet::GpuShare { .. });
        no(Reason::Requirement(unmet))?;
    }
    if let Some(reason) = super::rent::refusal(spec, site) {
        no(reason)?;
    } else if site.pools.all().is_empty()
        && let Some(most) = constraints.price_max_milli.filter(|most| capacity.price_milli > *most)
    {
        no(Reason::Price { most, have: capacity.price_milli })?;
    }
    if let Some(reason) = room(spec, site, accepted, names)
        .or_else(|| disk(spec, site, accepted, names))
        .or_else(|| super::racks::unmet(spec, capacity))
        .or_else(|| {
            let fits = |allowed: &[bool]| room(spec, site, &AcceptedModels(allowed), names).is_none();
            super::caps::unmet(spec, site, accepted.0, names, fits)
        })
        && !lacks_share
    {
        no(reason)?;
    }
    Some(())
}

/// Returns an explanation if the cluster is full now, but could start a machine that fits a rank. `rent` is what the
/// job would then add, in USD an hour.
pub(super) fn on_demand(
    spec: &JobSpec,
    site: &Site,
    reasons: &[Reason],
    rent: Option<f64>,
) -> Option<Reason> {
    let mut pools = site.report()?.capacity.as_ref()?.nodes.iter().filter(|group| pool_of(group).is_some());
    pools.find(|group| crate::books::fits_empty(std::slice::from_ref(group), 1, &spec.resources))?;
    let is_full = |reason: &Reason| {
        use Reason::*;
        matches!(
            reason,
            GpusBusy { .. } | GpusApart { .. } | ShareBusy { .. } | CpusBusy { .. } | MemoryBusy { .. }
        )
    };
    let price = rent.map(|usd| super::rent::describe(spec, usd)).unwrap_or_default();
    reasons.iter().any(is_full).then(|| Reason::Staging { text: format!("{ON_DEMAND}{price}") })
}

/// The reason why the job would not fit even on the empty cluster.
fn room(spec: &JobSpec, site: &Site, accepted: &AcceptedModels<'_>, names: &[String]) -> Option<Reason> {
    let need = &spec.resources;
    let good = || site.shapes.iter().filter(|s| accepted.shape(spec, s));
    let have = good().fold(0u64, |sum, s| sum.saturating_add(ranks(spec, s).saturating_mul(s.count.into())));
    if have >= u64::from(spec.nodes) {
        return None;
    }
    let models = || need.gpu.clone();
    if need.gpus > 0 && good().next().is_none() {
        let mut have: Vec<String> =
            site.shapes.iter().filter_map(|s| names.get(usize::from(s.model?)).cloned()).collect();
        have.sort_unstable();
        have.dedup();
        return Some(Reason::GpuModel { wanted: models(), have });
    }
    let in_all =
        good().fold(0u64, |sum, s| sum.saturating_add(u64::from(s.gpus).saturating_mul(u64::from(s.count))));
    let on_one = good().map(|s| s.gpus).max().unwrap_or(0);
    let cpus = good().map(|s| s.cpus).max().unwrap_or_default();
    let memory = good().map(|s| s.memory).max().unwrap_or_default();
    Some(if need.gpus > on_one {
        Reason::GpusPerNode { models: models(), wanted: need.gpus, have: on_one }
    } else if spec.gpus_total() > in_all {
        Reason::GpusTotal { models: models(), wanted: spec.gpus_total(), have: in_all }
    } else if need.cpus > cpus {
        Reason::Cpus { wanted: need.cpus, have: cpus }
    } else if need.memory > memory {
        Reason::Memory { wanted: need.memory, have: memory }
    } else {
        Reason::Shape { nodes: spec.nodes, gpus: need.gpus, cpus: need.cpus, memory: need.memory, have }
    })
}

/// Why the nodes' disks would not hold the datasets that the job's pods copy.
fn disk(spec: &JobSpec, site: &Site, accepted: &AcceptedModels<'_>, names: &[String]) -> Option<Reason> {
    let capacity = site.report()?.capacity.as_ref()?;
    let needed = DatasetPlaces::of(capacity, &spec.tenant)?.disk(spec);
    let mut room = 0_u64;
    let mut largest = None;
    for shape in site.shapes.iter().filter(|shape| accepted.shape(spec, shape) && ranks(spec, shape) > 0) {
        let model = shape.model.and_then(|model| names.get(usize::from(model)));
        let has = pod_terms::disk(capacity, model.map(String::as_str))?;
        let each = has.0.checked_div(needed.0)?.min(ranks(spec, shape));
        room = room.saturating_add(each.saturating_mul(shape.count.into()));
        largest = largest.max(Some(has));
    }
    (room < u64::from(spec.nodes)).then(|| Reason::Label {
        key: UnmetLabel::PodDisk.key(),
        wanted: format!("{} x {needed}", spec.nodes),
        have: largest.map(|bytes| bytes.to_string()),
    })
}

/// The shortest run before an advance reservation begins for which a preemptible job is worth starting.
const USEFUL_RUN_MIN: Span = Span::secs(60);

/// The free GPUs that this job could get, and the reservation of another tenant that keeps it from more.
pub(super) fn free_for(
    spec: &JobSpec,
    site: &Site,
    accepted: &AcceptedModels<'_>,
    wall: WallTime,
) -> (u64, Option<Reason>) {
    let degraded = if spec.is_sync_gang() { accepted.sum(&site.gpus_degraded) } else { 0 };
    let mut free = accepted.sum(&site.gpus_free).saturating_sub(degraded);
    let mut barred = None;
    let ends = spec.max_runtime.map_or(u64::MAX, |run| wall.0.saturating_add(run.as_millis()));
    for r in site.reserved.iter().filter(|r| r.until > wall) {
        let idle = accepted.sum(&r.idle);
        let begun = r.from <= wall;
        if r.tenant == spec.tenant {
            // The reported free GPUs exclude active reservations, so those of the job's own tenant are added.
            free = free.saturating_add(if begun { idle } else { 0 });
            continue;
        }
        let yields_in_time =
            spec.may_be_preempted() && wall.0.saturating_add(USEFUL_RUN_MIN.as_millis()) < r.from.0;
        if begun || !(ends <= r.from.0 || yields_in_time) {
            free = free.saturating_sub(if begun { 0 } else { idle });
            if idle > 0 && barred.is_none() {
                let text = reserved_words(r.gpus, &r.tenant, r.from, r.until);
                barred = Some(Reason::Reserved { text });
            }
        }
    }
    (free, barred)
}

/// The first temporary reason why the cluster cannot start the job now. `taken` counts the GPUs that were given out
/// there and are not in its report yet.
pub(super) fn passing(
    spec: &JobSpec,
    site: &Site,
    accepted: &AcceptedModels<'_>,
    taken: u64,
    (now, wall): (Instant, WallTime),
) -> Option<Reason> {
    let member = &site.member;
    let part = |part: &str| Some(Reason::NotReported { part: part.into() });
    let Some(report) = &member.report else { return part("it") };
    if report.capacity.is_none() {
        return part("capacity");
    }
    match member.liveness {
        // A peer whose disk hangs counts as lost but still answers, and its report gives the cause.
        Liveness::Lost if stop_cause::disk_hangs(Some(report)) => {
            return Some(Reason::Closed { why: ClosureCause::DiskHangs.sentence() });
        }
        Liveness::Lost => return Some(Reason::Lost),
        Liveness::Suspect => return Some(Reason::Suspect),
        Liveness::Alive => {}
    }
    if member.draining {
        return Some(Reason::Drains);
    }
    let Some(queue) = &report.queue else { return part("queue") };
    if let Some(why) = &queue.closed {
        return Some(Reason::Closed { why: why.clone() });
    }
    let age = now.since(report.heard_at);
    if age > REPORT_AGE_MAX {
        return Some(Reason::Stale { age });
    }
    let (free, reserved) = free_for(spec, site, accepted, wall);
    let room = accepted.room(site, spec.resources.gpus, free).1.saturating_sub(taken);
    let wanted = if fits_on_shared_gpu(spec, site) { 0 } else { spec.gpus_total() };
    let free = free.saturating_sub(taken);
    let kept = if spec.priority < queue.buffer_priority { u64::from(queue.gpus_buffer) } else { 0 };
    if wanted > 0 && wanted <= free && wanted > free.saturating_sub(kept) {
        return Some(Reason::GpusKept { wanted, free, kept, priority: queue.buffer_priority });
    }
    if wanted > free {
        let idle = site.reserved.iter().filter(|r| r.tenant != spec.tenant).map(|r| accepted.sum(&r.idle));
        if let Some(reason) = reserved
            && wanted <= free.saturating_add(idle.sum())
        {
            return Some(reason);
        }
        return Some(match spec.requirements.gpu_share {
            Some(wanted) => Reason::ShareBusy { wanted, queued: queue.queued },
            None => Reason::GpusBusy { wanted, free, queued: queue.queued },
        });
    }
    if wanted > room {
        return Some(Reason::GpusApart { nodes: spec.nodes, each: spec.resources.gpus, free });
    }
    let need = &spec.resources;
    if need.cpus.0.saturating_mul(spec.nodes.into()) > queue.cpus_free.0 {
        return Some(Reason::CpusBusy { nodes: spec.nodes, wanted: need.cpus, free: queue.cpus_free });
    }
    if need.memory.0.saturating_mul(spec.nodes.into()) > queue.memory_free.0 {
        return Some(Reason::MemoryBusy { nodes: spec.nodes, wanted: need.memory, free: queue.memory_free });
    }
    None
}
