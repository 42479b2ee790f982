//! Chooses the `sbatch` options of a job's batch job, before `request` narrows them to the nodes that Starling's
//! scheduler has granted.

use starling_model::JobSpec;
use starling_model::resources::gpu;
use starling_model::spec::sbatch::{self, Directive};
use starling_model::spec::{WarnSignal, reserved};

use crate::SlurmConfig;
use crate::resources::nodes::NodeMap;
use crate::users::access;

/// The options for sbatch. The `#SBATCH` lines of the user's script are passed as they are, and the job's spec supplies
/// the rest.
pub(crate) fn options(
    spec: &JobSpec,
    config: &SlurmConfig,
    map: &NodeMap,
    directives: &[Directive],
) -> Vec<(String, String)> {
    let mut all = access::fixed_options(&spec.tenant, config);
    // The resources of a converted script were counted from its own options, which need no additions.
    let is_converted = !directives.is_empty() && sbatch::Script::of(&spec.run).is_some();
    for d in sbatch::of_job(spec).iter().filter(|d| access::passes(d, config)) {
        let value = match all.iter().find(|(name, _)| *name == d.name) {
            // This is the one option whose values add up.
            Some((_, earlier)) if d.name == "mail-type" => format!("{earlier},{}", d.value),
            // Of a range, Slurm would take more nodes than were granted.
            _ if d.name == "nodes" && is_converted => spec.nodes.to_string(),
            // `max_runtime` was derived from this option, and may have been changed since.
            _ if d.name == "time" && is_converted => spec
                .max_runtime
                .map(|limit| limit.as_millis().div_ceil(60_000))
                .filter(|minutes| sbatch::seconds(&d.value).map(|own| own.div_ceil(60)) != Some(*minutes))
                .map_or_else(|| d.value.clone(), |minutes| minutes.to_string()),
            _ => d.value.clone(),
        };
        all.retain(|(name, _)| *name != d.name);
        all.push((d.name.clone(), value));
    }
    let given =
        |all: &[(String, String)], names: &[&str]| all.iter().any(|(n, _)| names.contains(&n.as_str()));
    let put = |all: &mut Vec<(String, String)>, name: &str, value: String| all.push((name.into(), value));
    for (name, value) in
        [("partition", &config.partition), ("account", &config.account), ("qos", &config.qos)]
    {
        if let Some(value) = value
            && !given(&all, &[name])
        {
            put(&mut all, name, value.clone());
        }
    }
    let batch = !directives.is_empty();
    if !given(&all, &["nodes"]) {
        put(&mut all, "nodes", spec.nodes.to_string());
        // Once it has --nodes, sbatch no longer derives the tasks from these two.
        let derives_tasks = ["gpus", "gpus-per-task"].iter().all(|name| given(&all, &[name]));
        if let Some(tasks) = sbatch::task_count(directives, spec.nodes)
            && derives_tasks
            && !given(&all, &["ntasks"])
        {
            put(&mut all, "ntasks", tasks.to_string());
        }
    }
    if !given(&all, &["ntasks", "ntasks-per-node", "ntasks-per-gpu"]) && !batch {
        put(&mut all, "ntasks", spec.nodes.to_string());
        put(&mut all, "ntasks-per-node", "1".into());
    }
    let tasks = ["cpus-per-task", "ntasks", "ntasks-per-node", "ntasks-per-gpu", "cpus-per-gpu", "mincpus"];
    if !(is_converted || given(&all, &["cpus-per-task", "cpus-per-gpu"]) || batch && given(&all, &tasks)) {
        put(&mut all, "cpus-per-task", spec.resources.cpus.0.div_ceil(1_000).max(1).to_string());
    }
    if spec.resources.memory.0 > 0 && !given(&all, &["mem", "mem-per-cpu", "mem-per-gpu"]) {
        put(&mut all, "mem", format!("{}M", spec.resources.memory.0.div_ceil(1 << 20)));
    }
    let gpu_options = ["gres", "gpus", "gpus-per-node", "gpus-per-task", "gpus-per-socket"];
    let has_implied_gpus = is_converted && given(&all, &["ntasks-per-gpu", "tres-per-task"]);
    if spec.resources.gpus > 0 && !given(&all, &gpu_options) && !has_implied_gpus {
        put(&mut all, "gres", gres(spec, map));
    }
    if let Some(limit) = spec.max_runtime
        && !given(&all, &["time"])
    {
        // The supervisor enforces the limit itself. Slurm's limit comes a little later, in case the supervisor is gone.
        let seconds = (limit + config.notice).0.div_ceil(1_000_000).saturating_add(60);
        put(&mut all, "time", sbatch::time_text(seconds));
    }
    let wish = directives.iter().rev().find(|d| d.name == "signal").and_then(|d| sbatch::signal(&d.value));
    // Slurm knows of limits that the job does not, so it says when the signal is sent. The supervisor stands in the
    // batch shell's place, and decides who gets the signal. A SIGTERM from Slurm is an order to end, so the supervisor
    // sends that signal itself.
    if let Some(wish) = wish.filter(|w| w.signal != WarnSignal::Term) {
        let flags = if wish.reservation { "RB" } else { "B" };
        let seconds = wish.before.as_millis() / 1_000;
        put(&mut all, "signal", format!("{flags}:{}@{seconds}", wish.signal.word()));
    }
    let is_script = batch || sbatch::Script::of(&spec.run).is_some() && spec.nodes == 1;
    if is_script && sbatch::allows_requeue(directives).unwrap_or(!map.site.requeues_on_request_only) {
        put(&mut all, "requeue", String::new());
    }
    for (name, value) in &config.options {
        if !given(&all, &[name]) {
            put(&mut all, name, value.clone());
        }
    }
    crate::client::switches::ask(&mut all, spec, config.switch_wait);
    all
}

/// Adds `--time-min` to the options, if the job accepts a shorter allocation than they ask for. The supervisor asks
/// Slurm which limit it has got.
pub(crate) fn with_time_min(
    options: &[(String, String)],
    spec: &JobSpec,
    map: &NodeMap,
) -> Option<Vec<(String, String)>> {
    let get = |name: &str| options.iter().find(|(option, _)| option == name).map(|(_, value)| value.as_str());
    let seconds = reserved::SHORTEST_ALLOCATION.get(&spec.env)?.as_millis().div_ceil(60_000) * 60;
    // Slurm may take a job whose minimum is beyond its partition's limit, and leave it pending for ever.
    let used = map.site.partitions.iter().filter(|(name, partition)| match get("partition") {
        Some(named) => named.split(',').any(|one| one == name.as_str()),
        None => partition.is_default,
    });
    let mut limits =
        used.filter_map(|(_, partition)| partition.max_time).chain(get("time").and_then(sbatch::seconds));
    if options.is_empty() || get("time-min").is_some() || limits.any(|limit| limit <= seconds) {
        return None;
    }
    // A script's last option may lack its value, and would swallow one that came after it.
    Some([&[("time-min".to_owned(), sbatch::time_text(seconds))][..], options].concat())
}

/// `gpu:TYPE:N` for the first of the job's models that is here. The granted type replaces it if the nodes are known.
fn gres(spec: &JobSpec, map: &NodeMap) -> String {
    let n = spec.resources.gpus;
    let here = spec.resources.gpu.iter().find_map(|wanted| {
        map.types.iter().find(|(model, _)| gpu::matches(wanted, model)).map(|(_, kind)| kind)
    });
    match here.filter(|kind| !kind.is_empty()) {
        Some(kind) => format!("gpu:{kind}:{n}"),
        None => format!("gpu:{n}"),
    }
}
