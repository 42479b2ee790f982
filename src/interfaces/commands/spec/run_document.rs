//! Turns the flags of `starling run` into a job document.

use serde_json::{Map, Value, json};
use starling_model::spec::job_input::{selection_of, source_of};

use crate::args::{RunArgs, RunFlags};

/// The job document of an ad hoc command.
pub fn document(args: &RunArgs, flags: &RunFlags) -> Value {
    let mut resources = Map::new();
    let mut job = Map::new();
    fn put(map: &mut Map<String, Value>, key: &str, value: Option<Value>) {
        if let Some(value) = value {
            map.insert(key.to_owned(), value);
        }
    }
    fn list(items: &[String]) -> Option<Value> {
        (!items.is_empty()).then(|| json!(items))
    }
    put(&mut resources, "gpus", args.gpu_share.0.map(|share| json!(share)).or(args.gpus.map(Value::from)));
    put(&mut resources, "gpu", list(&args.gpu));
    put(&mut resources, "cpus", args.cpus.clone().map(Value::from));
    put(&mut resources, "memory", args.memory.clone().map(Value::from));
    put(&mut job, "name", Some(args.name.clone().unwrap_or_else(|| name_of(&args.command)).into()));
    put(&mut job, "tenant", args.tenant.clone().map(Value::from));
    put(&mut job, "nodes", args.nodes.map(Value::from));
    let priority = args.priority.as_ref().map(|p| p.parse::<u8>().map_or_else(|_| json!(p), |n| json!(n)));
    put(&mut job, "priority", priority);
    put(&mut job, "hold", args.hold.then_some(Value::Bool(true)));
    put(&mut job, "image", args.image.clone().map(Value::from));
    put(&mut job, "max_runtime", args.max_runtime.clone().map(Value::from));
    put(&mut job, "start_by", args.start_by.clone().map(Value::from));
    put(&mut job, "start_after", flags.start_after.clone().map(Value::from));
    put(&mut job, "retries", args.retries.map(Value::from));
    put(&mut job, "on_time_limit", flags.on_time_limit.clone().map(Value::from));
    put(&mut job, "keep_queuing", flags.keep_queuing.clone().map(Value::from));
    put(&mut job, "stop_when_idle", flags.stop_when_idle.clone().map(Value::from));
    put(&mut job, "stall_timeout", flags.stall_timeout.clone().map(Value::from));
    put(&mut job, "notify", flags.notify.clone().map(Value::from));
    put(&mut job, "ends_with", flags.ends_with.map(Value::from));
    put(&mut job, "after", list(&flags.after));
    put(&mut job, "setup", flags.setup.clone().map(Value::from));
    let mut slurm = Map::new();
    for (name, value) in flags.slurm_options() {
        put(&mut slurm, name, value.clone().map(Value::from));
    }
    put(&mut job, "slurm", (!slurm.is_empty()).then_some(Value::Object(slurm)));
    let mut checkpoint = Map::new();
    let paths =
        if let [only] = &flags.checkpoints[..] { Some(json!(only)) } else { list(&flags.checkpoints) };
    put(&mut checkpoint, "path", paths);
    put(&mut checkpoint, "every", flags.checkpoint_every.clone().map(Value::from));
    put(&mut checkpoint, "to", args.checkpoint_to.as_ref().map(|to| to.to_string().into()));
    put(&mut job, "checkpoint", (!checkpoint.is_empty()).then_some(Value::Object(checkpoint)));
    let mut placement = Map::new();
    put(&mut placement, "regions", list(&args.region));
    put(&mut placement, "clusters", (!args.cluster.is_empty()).then(|| json!(args.cluster)));
    put(&mut job, "placement", (!placement.is_empty()).then_some(Value::Object(placement)));
    put(&mut job, "array", args.array.clone().map(Value::from));
    put(&mut job, "resources", (!resources.is_empty()).then_some(Value::Object(resources)));
    put(&mut job, "secrets", list(&args.secret));
    let env: Map<String, Value> = args.env.iter().map(|(k, v)| (k.clone(), json!(v))).collect();
    put(&mut job, "env", (!env.is_empty()).then_some(Value::Object(env)));
    put(
        &mut job,
        "data",
        (!args.data.is_empty()).then(|| args.data.iter().map(|text| data_entry(text)).collect()),
    );
    let mounts: Vec<Value> = flags.mount.iter().map(|(at, data)| json!({ "at": at, "data": data })).collect();
    // An empty home would hide the packages and caches that the job finds without the flag.
    let keeps_home = !mounts.is_empty() && flags.mount.iter().all(|(at, _)| !at.starts_with('~'));
    put(&mut job, "keep_home", keeps_home.then_some(Value::Bool(true)));
    put(&mut job, "mounts", (!mounts.is_empty()).then_some(Value::Array(mounts)));
    let outputs = match (list(&args.output), args.output_to.as_ref().map(ToString::to_string)) {
        (Some(paths), Some(to)) => Some(json!({ "paths": paths, "to": to })),
        (None, Some(to)) => Some(json!({ "to": to })),
        (paths, None) => paths,
    };
    put(&mut job, "outputs", outputs);
    put(&mut job, "run", Some(json!(args.command)));
    Value::Object(job)
}

/// One value of `--data`. A name has no colon, so `NAME:STAGE` cannot be mistaken for a URI or a path.
fn data_entry(text: &str) -> Value {
    // `job:stream` is a stored dataset with the name `job`.
    let is_stage = |word: &str| ["wait", "stream", "follow", "split"].contains(&word);
    let is_job = source_of(text).is_some_and(|id| !is_stage(id));
    if is_job && let Some((uri, stage)) = text.rsplit_once(':').filter(|(_, stage)| is_stage(stage)) {
        // A metric may have the name of a stage.
        if selection_of(text).is_none() {
            return json!({ "uri": uri, "stage": stage });
        }
    }
    match text.rsplit_once(':') {
        Some((uri, stage)) if !is_job && !uri.contains('/') && !stage.contains('/') => {
            json!({ "uri": uri, "stage": stage })
        }
        _ => json!(text),
    }
}

/// A name from the program's, in the alphabet of names.
fn name_of(command: &[String]) -> String {
    let program = command.first().map(String::as_str).unwrap_or_default();
    let base = program.rsplit('/').next().unwrap_or_default();
    let name: String =
        base.chars().filter(|c| c.is_ascii_alphanumeric() || "._-".contains(*c)).take(64).collect();
    if name.starts_with(|c: char| c.is_ascii_alphanumeric()) { name } else { "run".into() }
}
