//! Summarises what a waiting job asks for, so that it can be queued beside similar jobs without decoding its record.

use std::borrow::Cow;
use std::num::NonZeroU64;

use ring::digest;
use serde::Serialize;
use starling_base::{Bytes, Epoch, WallTime};
use starling_model::files::Role;
use starling_model::mesh::feature::Feature;
use starling_model::record::job_input::reads_trials;
use starling_model::report::partition_limits::placement_script;
use starling_model::report::{architecture, racks};
use starling_model::spec::{JobSpec, Resources, Run};
use starling_model::{JobRecord, JobState};

/// The amounts that may differ between similar jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Size {
    pub memory: u64,
    pub runtime: u64,
}

impl Size {
    pub fn of(spec: &JobSpec) -> Self {
        Self { memory: spec.resources.memory.0, runtime: spec.max_runtime.map_or(0, |limit| limit.0) }
    }
}

/// The parts of a record that decide which queue ("line") of equal waiting jobs its coordinator puts it in, and where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Likeness {
    /// A hash that alike jobs share. In any one view of the mesh, the jobs of a cohort have the same coordinator and
    /// wait for the same thing.
    pub cohort: NonZeroU64,
    pub size: Size,
    pub submitted_at: WallTime,
}

impl Likeness {
    /// None for a job that must be decided by itself.
    pub fn of(record: &JobRecord) -> Option<Self> {
        let spec = &record.spec;
        let is_special = spec.requirements.start_by.is_some() || !spec.groups.list.is_empty();
        if is_special || record.sealed.is_some() || !is_plain(record) {
            return None;
        }
        if record.start_time().is_some() || waits_alone(record) || record.clearance().is_some() {
            return None;
        }
        let after: Vec<_> = record.waits_for().map(|(_, after)| after).collect();
        let code = spec.code().map(|_| (record.files.tree(Role::Code), record.parent()));
        let cohort =
            hash(&(request(spec), record.homes(), after, record.held.is_some(), code, &spec.submitted_by))?;
        Some(Self {
            cohort: NonZeroU64::new(cohort)?,
            size: Size::of(spec),
            submitted_at: record.submitted_at,
        })
    }
}

pub(crate) fn hash(value: &impl Serialize) -> Option<u64> {
    let mut bytes = Vec::with_capacity(1_024);
    serde_json::to_writer(&mut bytes, value).ok()?;
    // The hash is cryptographic, so that no tenant can put its jobs in front of another's.
    digest::digest(&digest::SHA256, &bytes).as_ref().first_chunk().map(|head| u64::from_be_bytes(*head))
}

/// Whether a job waits for its first attempt, and is not in the middle of anything.
pub(crate) fn is_plain(record: &JobRecord) -> bool {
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

/// Whether a job's `after` names an array, but other jobs that name it may be ready sooner or later. This one waits for
/// its own job of that array, or for the files of its trials.
pub(crate) fn waits_alone(record: &JobRecord) -> bool {
    record
        .waits_for()
        .any(|(_, after)| record.seeks_counterpart_in(after) || reads_trials(&record.spec, after))
}

/// The parts of a spec that decide where and when it starts, apart from its [`Size`].
/// Every field is named, so that a new one must be sorted in.
pub(crate) fn request(spec: &JobSpec) -> impl Serialize + '_ {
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
        // These two count only through `features`, `placement_script`, the image's architectures and the racks.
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
        // The caller adds this one, which counts only where submitters take turns.
        submitted_by: _,
    } = spec;
    let program = (*run == Run::Image, placement_script(spec), image, image_digest);
    let files = files.as_ref().map(|f| (&f.datasets, &f.stage, &f.restricted));
    // A job that states no memory or time limit gets a default, so it cannot be compared with one that does.
    let resources = Resources { memory: Bytes(resources.memory.0.min(1)), ..resources.clone() };
    let max_runtime = max_runtime.is_some();
    let size = (resources, nodes, groups, communication, max_runtime, spec.outlasts_site_limits());
    let mut features: Vec<Cow<str>> = spec.features().map(Feature::name).map(Cow::from).collect();
    features.extend(architecture::of_image(spec).map(Cow::from));
    features.extend(racks::block_of(spec).map(|block| Cow::from(block.to_string())));
    let inputs = (data, data_sizes, files, features, requirements);
    (tenant, priority, spec.may_be_preempted(), on_lost_contact.grace, placement, size, program, inputs)
}
