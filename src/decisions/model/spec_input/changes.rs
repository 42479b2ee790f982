//! Changes keys of a stored job, as `starling resume` does. The result is read as a job file, so it has the same checks.

use serde_json::{Map, Value, json};

use super::{SpecErrors, parse_spec, render};
use crate::JobSpec;
use crate::input::{Mistake, show};
use crate::spec::files::{Checkpointing, Restriction};
use crate::spec::job_input::source_of;
use crate::spec::variables::is_set_by_peer;
use crate::spec::{origin, reserved, sbatch, sweep};

/// The keys that may be changed. The others decide whose job it is or what it consists of, or need checks that only a
/// submission makes.
const CHANGEABLE: &str = "name priority resources nodes image setup run env secrets data checkpoint outputs \
    max_runtime on_time_limit retries start_after start_by stall_timeout stop_when_idle ends_with placement preemptible \
    keep_queuing shm_size slurm warn notify";

/// The job with these keys merged in as RFC 7396 describes: mappings merge, null removes, and all else replaces. What
/// the accepting peer has filled in stays, except for a tie (the restriction to the cluster in whose folder or volume
/// the job has run). The error lists the mistakes.
pub fn with_changes(spec: &JobSpec, changes: &Map<String, Value>) -> Result<JobSpec, Vec<String>> {
    let old = origin::untied(spec.clone());
    if changes.is_empty() {
        return Ok(old);
    }
    if let Some(key) = changes.keys().find(|key| !CHANGEABLE.split(' ').any(|known| known == *key)) {
        return Err(vec![format!("{} cannot be changed; these keys can: {CHANGEABLE}", show(key))]);
    }
    let mut changes = Value::Object(changes.clone());
    let mut document = base_document(&old, &changes);
    expand_short_forms(&mut document);
    expand_short_forms(&mut changes);
    merge(&mut document, changes);
    let mut new = match parse_spec(document.to_string().as_bytes()) {
        Ok(parsed) => parsed.spec,
        Err(SpecErrors::Mistakes(all)) => {
            return Err(all.into_iter().map(|one| Mistake { line: None, ..one }.to_string()).collect());
        }
        Err(other) => return Err(vec![other.to_string()]),
    };
    check(&old, &new).map_err(|mistake| vec![mistake])?;
    sweep::fill::carry_over(&old, &mut new).map_err(|mistake| vec![mistake])?;
    keep_filled_in(old, &mut new);
    Ok(new)
}

/// The job's own file, without what a peer has added and what would contradict the changes.
fn base_document(spec: &JobSpec, changes: &Value) -> Value {
    let mut document = Value::Object(render::document(spec).into_iter().collect());
    let mut remove = |within: &str, key: &str| {
        document.pointer_mut(within).and_then(Value::as_object_mut).map(|map| map.remove(key));
    };
    remove("", "after");
    for name in spec.env.keys().filter(|name| is_set_by_peer(name)) {
        remove("/env", name);
    }
    if !changes["run"].is_null() {
        remove("", "entry_point");
    }
    let gpus = &changes["resources"]["gpus"];
    if gpus.as_u64() == Some(0) || gpus.as_str().is_some_and(|text| text.contains(char::is_alphabetic)) {
        remove("/resources", "gpu");
    }
    // The defaults are left out, because a change to a path of the job's own would allow neither key.
    let usual = Checkpointing::default();
    if spec.checkpointing().is_some_and(|kept| (kept.copies, kept.keep) == (usual.copies, usual.keep)) {
        for key in ["copies", "keep"] {
            remove("/checkpoint", key);
        }
    }
    document
}

/// Makes `outputs: [a]` merge with `outputs: {to: b}`.
fn expand_short_forms(document: &mut Value) {
    for (key, inner) in [("outputs", "paths"), ("checkpoint", "path")] {
        if let Some(value) = document.get_mut(key).filter(|value| value.is_string() || value.is_array()) {
            *value = json!({ inner: value.take() });
        }
    }
}

fn merge(target: &mut Value, changes: Value) {
    let Value::Object(changes) = changes else {
        *target = changes;
        return;
    };
    let mut map = if let Value::Object(map) = target.take() { map } else { Map::new() };
    for (key, value) in changes {
        match value {
            Value::Null => drop(map.remove(&key)),
            value => merge(map.entry(key).or_insert(Value::Null), value),
        }
    }
    *target = Value::Object(map);
}

/// Fails if the new job's files would have to be in other regions or compliance domains. Those that it takes over may
/// neither leave theirs, nor be fetched from outside.
pub fn require_same_regions(old: &JobSpec, new: &JobSpec) -> Result<(), String> {
    if Restriction::of(&old.placement) == Restriction::of(&new.placement) {
        return Ok(());
    }
    Err("placement: the regions and compliance domains cannot change, also not through a restricted dataset, \
         because they decide where the job's files are stored; name clusters instead"
        .into())
}

fn check(old: &JobSpec, new: &JobSpec) -> Result<(), String> {
    require_same_regions(old, new)?;
    let size = |job: &JobSpec| (job.resources.clone(), job.nodes, job.requirements.gpu_share);
    let (lines, _) = sbatch::directives(sbatch::batch_script(&new.run).unwrap_or_default());
    if size(old) != size(new) && !lines.is_empty() {
        return Err("resources: the job's #SBATCH lines decide its GPUs, CPUs, memory and nodes".into());
    }
    // The record identifies other jobs' outputs by their positions in `data`.
    let reads_jobs = old.data.iter().chain(&new.data).any(|entry| source_of(entry).is_some());
    if old.data != new.data && (reads_jobs || !old.requirements.mounts.is_empty()) {
        return Err("data: cannot be changed for a job that has mounts or reads another job's outputs".into());
    }
    let warning = new.warn.as_ref().and_then(|warn| warn.before);
    match warning.filter(|before| new.max_runtime.is_some_and(|limit| limit <= *before)) {
        Some(before) if (old.max_runtime, &old.warn) != (new.max_runtime, &new.warn) => {
            Err(format!("max_runtime: must be longer than the job's warn.before, which is {before}"))
        }
        _ => Ok(()),
    }
}

/// Carries over what a peer has added to the old spec, and what its job file cannot express.
fn keep_filled_in(old: JobSpec, new: &mut JobSpec) {
    let before = old.options();
    let mut options = new.options();
    options.resumes = before.resumes;
    options.reruns = before.reruns;
    options.replaced_jobs = before.replaced_jobs;
    options.after_fork = before.after_fork;
    options.inputs = before.inputs;
    options.after_options = before.after_options;
    options.after_each = before.after_each;
    options.after_later_start = before.after_later_start;
    options.after_sweep = before.after_sweep;
    // The JSON of the job file has lost the order of the parameters.
    options.sweep = before.sweep;
    new.env.extend(old.env.into_iter().filter(|(name, _)| is_set_by_peer(name)));
    new.set_options(&options);
    if new.image == old.image {
        new.image_digest = old.image_digest;
    } else {
        reserved::IMAGE_ARCHITECTURES.remove(&mut new.env);
    }
    if let Some(checkpoint) = &mut new.checkpoint
        && new.requirements.checkpoint_auto
        && old.requirements.checkpoint_auto
    {
        checkpoint.every = old.checkpoint.and_then(|checkpoint| checkpoint.every);
    }
    if let Some(mut before) = old.files {
        before.datasets.retain(|used| new.data.contains(&used.entry));
        let files = new.files.get_or_insert_default();
        files.datasets = before.datasets;
        files.restricted = before.restricted;
    }
    new.after = old.after;
    new.on_lost_contact = old.on_lost_contact;
    new.submitted_by = old.submitted_by;
    new.reserve = old.reserve;
    new.requirements.replica = old.requirements.replica;
}

#[cfg(test)]
mod tests {
    use starling_base::Span;

    use super::*;

    fn job(keys: &str) -> JobSpec {
        parse_spec(format!("{{{keys}}}").as_bytes()).expect(keys).spec
    }

    fn changed(spec: &JobSpec, changes: &str) -> Result<JobSpec, String> {
        with_changes(spec, &serde_json::from_str(changes).expect(changes)).map_err(|all| all.join("; "))
    }

    #[test]
    fn only_what_is_named_changes() {
        for (before, changes, after) in [
            (
                "run: x, env: {A: 1.10, B: b, C: c}",
                r#"{"env": {"B": "2", "C": null}}"#,
                "run: x, env: {A: 1.10, B: 2}",
            ),
            ("run: x, setup: s", r#"{"run": ["y", "1"]}"#, "run: [y, 1], setup: s"),
            (
                "run: x, resources: {gpus: 'H100:0.5', cpus: 4}",
                r#"{"resources": {"gpus": 2}}"#,
                "run: x, resources: {gpus: 'H100:2', cpus: 4}",
            ),
            ("run: x, resources: {gpus: 'H100:1'}", r#"{"resources": {"gpus": 0}}"#, "run: x"),
            (
                "run: x, resources: {gpus: 'H100:1'}",
                r#"{"resources": {"gpus": "L4:2"}}"#,
                "run: x, resources: {gpus: 'L4:2'}",
            ),
            (
                "run: x, outputs: a",
                r#"{"outputs": {"to": "s3://b"}}"#,
                "run: x, outputs: {paths: a, to: 's3://b'}",
            ),
            (
                "run: x, checkpoint: {path: a, every: 1m}",
                r#"{"checkpoint": "b"}"#,
                "run: x, checkpoint: {path: b, every: 1m}",
            ),
            ("run: x, checkpoint: auto", r#"{"retries": 1}"#, "run: x, checkpoint: auto, retries: 1"),
            (
                "run: x, placement: {regions: [a, b]}",
                r#"{"placement": {"clusters": "c"}}"#,
                "run: x, placement: {regions: [a, b], clusters: c}",
            ),
        ] {
            assert_eq!(changed(&job(before), changes), Ok(job(after)), "{changes}");
        }
    }

    #[test]
    fn what_the_peer_filled_in_stays() {
        let mut old = job("run: x, image: a, checkpoint: {every: auto}, env: {LOCAL_RANK: 0}");
        old.image_digest = Some("sha256:0".into());
        old.submitted_by = Some("ada".into());
        old.checkpoint.as_mut().expect("it has one").every = Some(Span::secs(77));
        reserved::IMAGE_ARCHITECTURES.set(&mut old.env, &"arm64".into());
        crate::spec::grace::set_default(&mut old, Span::secs(9));
        assert!(old.restrict(&Restriction { regions: vec!["eu".into()], compliance: Vec::new() }));
        assert_eq!(changed(&old, r#"{"retries": 2}"#), Ok(JobSpec { retries: 2, ..old.clone() }));
        let other = changed(&old, r#"{"image": "b"}"#).expect("allowed");
        assert!(other.image_digest.is_none() && !reserved::IMAGE_ARCHITECTURES.is_set(&other.env));
    }

    #[test]
    fn a_change_is_checked_like_a_job_file() {
        for (before, changes, part) in [
            ("run: x", r#"{"tenant": "b"}"#, "cannot be changed"),
            ("run: x", r#"{"env": {"STARLING_OPTIONS": "{}"}}"#, "set by the peer"),
            ("run: x, resources: {gpus: 0.5}", r#"{"nodes": 2}"#, "one node"),
            (
                "run: x, placement: {regions: eu}",
                r#"{"placement": {"regions": ["eu", "us"]}}"#,
                "cannot change",
            ),
            ("run: x, placement: {compliance: gdpr}", r#"{"placement": null}"#, "cannot change"),
            ("run: \"#SBATCH -N 1\\nx\"", r#"{"nodes": 2}"#, "#SBATCH"),
            ("run: x", r#"{"data": "job:abcd"}"#, "another job's outputs"),
            ("run: x, warn: {before: 1m}", r#"{"max_runtime": "1m"}"#, "warn.before"),
        ] {
            let said = changed(&job(before), changes).expect_err(changes);
            assert!(said.contains(part) && !said.contains("line 1"), "{changes}: {said}");
        }
    }
}
