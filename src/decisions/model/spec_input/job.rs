//! Reads the top-level keys of a job file, and assembles the spec.

use starling_base::Span;

use super::keys::{FAMILIAR_JOB, JOB};
use super::parts::{self, SPAN_MAX, either, image};
use super::{ParsedSpec, SpecDefaults, later};
use crate::input::{Field, Fields, Mistakes, Value, fill, words};
use crate::spec::array::ArraySpec;
use crate::spec::options::JobOptions;
use crate::spec::{Communication, JobSpec, OnLostContact, Then, limits};

/// Reads a whole document. The result is valid only if no mistake was added to `m`.
pub fn read(root: Field, defaults: &SpecDefaults, m: &mut Mistakes) -> Option<ParsedSpec> {
    if !matches!(root.node.value, Value::Map(_)) {
        root.wrong(m, "must be a mapping of keys to values, such as `run: python train.py`");
        return None;
    }
    let mut fields = Fields::of(root, m)?;
    later::refuse_all(&mut fields, JOB, m);

    // The `kind` of a Kubernetes manifest is explained together with its `apiVersion`.
    if !fields.has("apiVersion")
        && let Some(kind) = fields.take("kind", m)
    {
        let want = "must be TrainingJob in a job file; other kinds are for `starling apply FILE`";
        kind.read(m, want, |text| (text == "TrainingJob").then_some(()));
    }

    // The job's identity. A `job_id` is both its name and its idempotency key.
    let job_id = fields.has("job_id");
    let name = either(&mut fields, "name", "job_id", m).and_then(|f| named(f, m));
    let tenant = fields.take("tenant", m).and_then(|f| named(f, m));
    let priority = fields.take("priority", m).and_then(|f| priority(f, m));

    // What runs, and on which resources.
    let mut options = JobOptions::default();
    let groups = super::groups::groups(&mut fields, &mut options, m);
    let (resources, share) = resources(&mut fields, m);
    let nodes = fields.take("nodes", m).and_then(|f| f.whole32(m, 1..=limits::NODES_MAX));
    let image = fields.take("image", m).and_then(|f| image(f, m));
    let run = super::groups::commands(&mut fields, &groups, &mut options, m);
    let mut env = fields.take("env", m).map(|f| parts::env(f, &mut options, m)).unwrap_or_default();
    if let Some(kind) = fields.take("task_type", m).and_then(|f| named(f, m)) {
        env.entry("TASK_TYPE".into()).or_insert(kind);
    }
    let is_in_env =
        |name: &str| env.contains_key(name) || options.groups.values().any(|own| own.env.contains_key(name));
    let secrets =
        fields.take("secrets", m).map(|f| super::secrets::read(f, is_in_env, m)).unwrap_or_default();

    // Code, outputs, datasets and checkpoints.
    let (workdir, mut files) = super::files::read(&mut fields, m);
    let mut data =
        either(&mut fields, "data", "dataset", m).map(|f| super::data::read(f, m)).unwrap_or_default();
    let mounts = fields.take("mounts", m).map(|field| {
        let job = super::mounts::MountContext {
            run: run.as_ref(),
            has_code: fields.had("code"),
            has_workdir: workdir.is_some(),
            has_groups: !groups.list.is_empty(),
        };
        super::mounts::read(field, &job, &mut data, m)
    });
    if !data.stage.is_empty() {
        files.get_or_insert_default().stage = data.stage;
    }
    let (checkpoint, auto) = super::checkpoint::read(&mut fields, &mut files, &mut options, m).unzip();
    let stores_checkpoints = files.as_ref().is_some_and(|files| files.checkpoints.is_some());

    // How the job runs and ends.
    super::options::read(&mut fields, stores_checkpoints && groups.list.is_empty(), &mut options, m);
    if let Some(field) = fields.take("ends_with", m) {
        super::options::leader(field, nodes.unwrap_or(1), &groups, run.as_ref(), &mut options, m);
    }
    let communication = either(&mut fields, "communication", "communication_mode", m).and_then(|f| {
        let modes =
            [("sync", Communication::Sync), ("async", Communication::Async), ("none", Communication::None)];
        f.word(m, &modes)
    });
    let max_runtime = max_runtime(&mut fields, m);
    let retries = fields.take("retries", m).and_then(|f| f.whole32(m, 0..=limits::RETRIES_MAX));
    let contact = OnLostContact { grace: defaults.grace, then: Then::default() };
    let on_lost_contact = fields.take("on_lost_contact", m).and_then(|f| parts::lost_contact(f, contact, m));

    // Where and when it runs.
    let mut gangs: Vec<u32> = groups.list.iter().map(|group| group.nodes).collect();
    if gangs.is_empty() {
        gangs.push(nodes.unwrap_or(1));
    }
    let placement =
        fields.take("placement", m).and_then(|f| parts::placement(f, &gangs, run.as_ref(), &mut options, m));
    let sweep = fields.take("sweep", m);
    let array = array(fields.take("array", m), sweep.as_ref(), !groups.list.is_empty(), &mut options, m);
    let mut after = fields.take("after", m).map(|f| super::array::after(f, m)).unwrap_or_default();
    options.reads_outputs = super::data::await_sources(&data.entries, &mut after, m);
    if options.reads_outputs {
        files.get_or_insert_default();
    }
    let preemptible = fields.take("preemptible", m).and_then(|f| f.flag(m));
    let warn = fields.take("warn", m).and_then(|f| parts::warn(f, &mut options, m));
    let hold = fields.take("hold", m).and_then(|f| f.flag(m));

    // What it requires of a cluster besides capacity.
    let gpus = resources.gpus > 0 || groups.list.iter().any(|group| group.resources.gpus > 0);
    let mut requirements = super::requirements::read(&mut fields, gpus, nodes.unwrap_or(1), m);
    requirements.mounts = mounts.unwrap_or_default();
    if let Some(field) = fields.take("keep_home", m) {
        options.keeps_home = super::mounts::keeps_home(field, &requirements.mounts, m);
    }
    requirements.checkpoint_auto = auto.unwrap_or(false);
    requirements.start_by =
        fields.take("start_by", m).and_then(|f| super::requirements::start_by(f, &groups, array.as_ref(), m));
    if let Some((share, field)) = share {
        requirements.gpu_share = Some(share);
        if nodes.is_some_and(|nodes| nodes > 1) {
            field.wrong(
                m,
                "a fraction of a GPU is only for a job with one node: remove nodes, or ask for whole GPUs",
            );
        }
    }
    // `connect` is checked against the finished spec, below.
    let connect = fields.take("connect", m);
    fields.finish(m, JOB, FAMILIAR_JOB);

    let name = name.unwrap_or_else(|| "job".into());
    let (resources, nodes) =
        super::groups::largest(&groups).unwrap_or_else(|| (resources, nodes.unwrap_or(1)));
    let names_tenant = tenant.is_some();
    let names_priority = priority.is_some();
    let mut spec = JobSpec {
        tenant: tenant.unwrap_or_else(|| "default".into()),
        priority: priority.unwrap_or(50),
        resources,
        nodes,
        data_sizes: data.sizes,
        groups,
        run: run?,
        env,
        workdir,
        files,
        image,
        image_digest: None,
        secrets,
        submitted_by: None,
        requirements,
        data: data.entries,
        checkpoint,
        communication: communication.unwrap_or_default(),
        max_runtime,
        retries: retries.unwrap_or(0),
        on_lost_contact: on_lost_contact.unwrap_or(contact),
        placement: placement.unwrap_or_default(),
        array,
        after: Vec::new(),
        preemptible,
        reserve: None,
        warn,
        hold: hold.unwrap_or(false),
        name: name.clone(),
    };
    spec.set_options(&options);
    if let Some(field) = connect {
        options.connect = super::connect::read(field, &spec, m);
        spec.set_options(&options);
    }
    if let Some((field, sweep)) = sweep.zip(options.sweep) {
        super::sweep::check(&field, &sweep, &spec, m);
    }
    Some(ParsedSpec { spec, key: job_id.then_some(name), after, names_tenant, names_priority })
}

/// Reads `array` and `sweep`, each of which makes the job an array.
fn array(
    array: Option<Field>,
    sweep: Option<&Field>,
    has_groups: bool,
    options: &mut JobOptions,
    m: &mut Mistakes,
) -> Option<ArraySpec> {
    if has_groups {
        array.as_ref().or(sweep)?.wrong(m, "a job with groups cannot be an array: submit it several times");
        return None;
    }
    let Some(sweep) = sweep else { return super::array::array(array?, m) };
    options.sweep = super::sweep::read(sweep, m);
    super::sweep::array(array, options.sweep.as_ref()?, m)
}

fn named(field: Field, m: &mut Mistakes) -> Option<String> {
    field.read(m, words::NAME, |t| words::name(t).then(|| t.to_owned()))
}

fn priority(field: Field, m: &mut Mistakes) -> Option<u8> {
    let classes = [("low", 25), ("normal", 50), ("high", 75)];
    match &field.node.value {
        Value::Text(text) => {
            if let Some((_, n)) = classes.iter().find(|(name, _)| name == text) {
                return Some(*n);
            }
        }
        Value::Int(n) if (0..=100).contains(n) => return u8::try_from(*n).ok(),
        _ => {}
    }
    field.wrong(m, "must be a whole number from 0 to 100, or low, normal or high");
    None
}

fn resources(fields: &mut Fields, m: &mut Mistakes) -> (crate::Resources, parts::AskedShare) {
    let ours = fields.take("resources", m);
    let request = fields.take("gpu", m);
    if ours.is_some()
        && let Some(field) = &request
    {
        field.wrong(m, "says the same as resources: keep one of them");
    }
    match (ours, request) {
        (Some(field), _) => parts::resources(field, m),
        (None, Some(field)) => parts::request_gpu(field, m),
        (None, None) => (parts::no_resources(), None),
    }
}

fn max_runtime(fields: &mut Fields, m: &mut Mistakes) -> Option<Span> {
    let seconds = fields.take("max_runtime_seconds", m);
    let ours = fields.take("max_runtime", m);
    if ours.is_some()
        && let Some(field) = &seconds
    {
        field.wrong(m, "says the same as max_runtime: keep one of them");
    }
    match (ours, seconds) {
        (Some(field), _) => fill::span(field, m, Span::secs(1), SPAN_MAX),
        (None, Some(field)) => field.whole(m, 1..=SPAN_MAX.0 / 1_000_000).map(Span::secs),
        (None, None) => None,
    }
}
