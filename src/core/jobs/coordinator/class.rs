//! Decides which waiting jobs are interchangeable, so that only the first of them needs attention.

use ring::digest;
use serde::Serialize;
use starling_base::{Bytes, Epoch, Home, PeerName, WallTime};
use starling_model::feature::Feature;
use starling_model::partition_limits::placement_script;
use starling_model::spec::{JobSpec, Resources, Run};
use starling_model::{JobRecord, JobState, architecture};
use starling_scheduler::placement::{Deferral, START_MARGIN};

use super::similar::{Kind, Size};

/// What the jobs of one line have in common.
#[derive(Serialize)]
enum Class<'a, R> {
    /// They wait for a majority of these replicas to return, and have this tenant and priority.
    Stranded(&'a [Home], &'a str, u8),
    /// They wait for these jobs to end. A line wakes in order of age, so each tenant and priority has its own.
    After(Vec<&'a starling_model::array::After>, &'a str, u8),
    /// They wait to be released.
    Held,
    /// They cannot get their code, for this reason, and have this tenant and priority.
    Code(&'a str, &'a str, u8),
    /// They wait for capacity, and every cluster treats them alike.
    Capacity(R),
    /// They wait until this time for these rates of this cluster, which has room for jobs of this size and tenant.
    ///
    /// The last field is their `start_by` in units of `START_MARGIN`. Only the head is decided again when the cluster fills
    /// up, so it must not be due much later than the jobs behind it.
    Deferred(WallTime, u64, &'a PeerName, &'a Resources, u32, &'a str, Option<u64>),
}

/// Names the line of a waiting job. It is `stranded` if a majority of its replicas is lost. `lacks_code` says why its code
/// cannot be had, if so.
///
/// A job that has run before, or that is in the middle of something, has state of its own and stands in no line.
///
/// The name covers the replicas up to the coordinator. A change of liveness therefore changes the coordinator of all jobs
/// of a line or of none, and it is enough to look at the first of them. A dormant job that is stranded changes its line
/// when it wakes.
pub(super) fn line_of(
    record: &JobRecord,
    coordinator: Option<&PeerName>,
    stranded: bool,
    lacks_code: Option<&str>,
    deferral: Option<&Deferral>,
) -> Option<Kind> {
    if !is_plain(record) {
        return None;
    }
    let after: Vec<_> = record.waits_for().map(|(_, after)| after).collect();
    let spec = &record.spec;
    let class = match (deferral, lacks_code) {
        _ if stranded => Class::Stranded(record.homes(), &spec.tenant, spec.priority),
        _ if !after.is_empty() => Class::After(after, &spec.tenant, spec.priority),
        _ if record.held.is_some() => Class::Held,
        (Some(d), _) => {
            let start_by = spec.requirements.start_by.map(|by| by.time(record.submitted_at));
            let due = start_by.map(|at| at.0 / START_MARGIN.as_millis());
            Class::Deferred(d.until, d.rates, &d.cluster, &spec.resources, spec.nodes, &spec.tenant, due)
        }
        (None, Some(why)) => Class::Code(why, &spec.tenant, spec.priority),
        (None, None) => Class::Capacity(request(spec)),
    };
    let homes = record.homes();
    let passed_over =
        homes.iter().position(|replica| Some(&replica.peer) == coordinator).unwrap_or(homes.len());
    let family = hash(&(&class, &homes[..passed_over], coordinator))?;
    let size = Size { memory: spec.resources.memory.0, runtime: spec.max_runtime.map_or(0, |limit| limit.0) };
    Some(match class {
        Class::Capacity(_) => Kind {
            line: hash(&(family, size.memory, size.runtime))?,
            family: spec.groups.list.is_empty().then_some((family, size, record.submitted_at)),
        },
        _ => Kind { line: family, family: None },
    })
}

fn hash(value: &impl Serialize) -> Option<u64> {
    let bytes = serde_json::to_vec(value).ok()?;
    // Cryptographic, so that no tenant can put its jobs in front of another's.
    digest::digest(&digest::SHA256, &bytes).as_ref().first_chunk().map(|head| u64::from_be_bytes(*head))
}

/// Whether a job waits for its first attempt, and is not in the middle of anything.
pub(super) fn is_plain(record: &JobRecord) -> bool {
    record.state == JobState::Pending
        && record.epoch == Epoch(0)
        && record.cancel.is_none()
        && record.moving.is_none()
        && record.array.is_none()
        && record.group_of.is_none()
        && record.groups.as_ref().is_none_or(|groups| groups.placed.is_empty() && groups.ending.is_none())
        && !record.is_reservation()
        && !record.files.awaits_code()
}

/// The parts of a spec that decide where and when it starts, apart from its [`Size`].
/// Every field is named, so that a new one must be sorted in.
fn request(spec: &JobSpec) -> impl Serialize + '_ {
    let JobSpec {
        tenant,
        priority,
        resources,
        nodes,
        run,
        image,
        image_digest,
        data,
        data_sizes,
        communication,
        max_runtime,
        on_lost_contact,
        placement,
        groups,
        files,
        requirements,
        // These two count only through `features` and the image's architectures.
        secrets: _,
        env: _,
        // These two count only through `may_be_preempted`.
        checkpoint: _,
        preemptible: _,
        name: _,
        workdir: _,
        retries: _,
        array: _,
        after: _,
        reserve: _,
        warn: _,
        hold: _,
        submitted_by: _,
    } = spec;
    let program = (*run == Run::Image, placement_script(run), image, image_digest);
    let files = files.as_ref().map(|f| (&f.datasets, &f.stage, &f.restricted));
    // A job that states no memory or time limit gets a default, so it cannot be compared with one that does.
    let resources = Resources { memory: Bytes(resources.memory.0.min(1)), ..resources.clone() };
    let max_runtime = max_runtime.is_some();
    let size = (resources, nodes, groups, communication, max_runtime, spec.outlasts_site_limits());
    let mut features: Vec<&str> = spec.features().map(Feature::name).collect();
    features.extend(architecture::of_image(spec));
    let inputs = (data, data_sizes, files, features, requirements);
    (tenant, priority, spec.may_be_preempted(), on_lost_contact.grace, placement, size, program, inputs)
}
