//! Converts an sbatch file into a job document and passes the script on unchanged. Its `#SBATCH` lines are parsed here for
//! the options that every cluster needs, and again at a Slurm cluster for those that only Slurm understands. Options that
//! cannot be converted are reported line by line.

mod spread;

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::{Map, Value, json};
use starling_model::array::ArraySpec;
use starling_model::sbatch::{self, Directive, Script};
use starling_model::spec::WarnSignal;

pub use self::spread::spread;

/// A job document, and what is to be said about it.
#[derive(Debug, Clone, PartialEq)]
pub struct Converted {
    /// The job.
    pub document: Value,
    /// One line each, with the line of the file where it has one.
    pub notes: Vec<String>,
}

/// True if this text is a script and no job document.
pub fn is_script(text: &[u8]) -> bool {
    text.starts_with(b"#!")
}

/// Options that would change what is run, and that Starling has no word for.
const REFUSED: &[(&str, &str)] = &[
    ("begin", "submit it at that time"),
    ("clusters", "set placement.clusters in a job file"),
    ("cluster", "set placement.clusters in a job file"),
    ("nodefile", "list the nodes with --nodelist"),
    ("test-only", "use starling submit --dry-run"),
];

/// Options that only Slurm understands, and that a job cannot do without.
const NEEDS_SLURM: &[&str] = &[
    "constraint",
    "nodelist",
    "exclude",
    "reservation",
    "licenses",
    "gpus-per-socket",
    "bb",
    "bbf",
    "switches",
];

/// Options that are handled by Starling in its own way, with what it does.
const OWN_WAY: &[(&str, &str)] = &[
    ("output", "Starling stores the job's output; read it with starling logs ID"),
    ("error", "Starling stores the job's output; read it with starling logs ID"),
    ("open-mode", "Starling stores the job's output; read it with starling logs ID"),
    ("input", "jobs have no standard input"),
    ("comment", "Starling uses the comment to identify its jobs"),
    ("requeue", "Starling restarts the job itself if its cluster is lost"),
    (
        "no-requeue",
        "Starling restarts the job if its cluster is lost; to prevent that, set on_lost_contact: {grace: never}",
    ),
    ("wait", "use starling submit --wait"),
    ("parsable", "use --json"),
    ("no-upload", "give it on the command line"),
    ("quiet", "it has no effect in Starling"),
    ("verbose", "it has no effect in Starling"),
    ("get-user-env", "for the user's login environment, begin the script with #!/bin/bash -l"),
    ("propagate", "jobs start with the limits of their node; change them with ulimit in the script"),
    ("export-file", "give variables with --export=NAME=VALUE"),
    ("kill-on-invalid-dep", "it has no effect in Starling"),
    ("nice", "it only orders jobs within one Slurm cluster; set priority in a job file instead"),
    ("uid", "jobs run as the user that runs the peer"),
    ("gid", "jobs run as the user that runs the peer"),
];

/// Options that are read here.
const READ: &[&str] = &[
    "job-name",
    "nodes",
    "ntasks",
    "ntasks-per-node",
    "cpus-per-task",
    "gres",
    "gpus",
    "gpus-per-node",
    "gpus-per-task",
    "mem",
    "mem-per-cpu",
    "mem-per-gpu",
    "time",
    "chdir",
    "signal",
    "export",
    "array",
    "dependency",
    "hold",
];

struct Asked<'a> {
    by_name: BTreeMap<&'a str, &'a Directive>,
}

impl<'a> Asked<'a> {
    fn of(directives: &'a [Directive]) -> Self {
        Self { by_name: directives.iter().map(|d| (d.name.as_str(), d)).collect() }
    }
    fn text(&self, name: &str) -> Option<&'a str> {
        self.by_name.get(name).map(|d| d.value.as_str())
    }
    fn number(&self, name: &str, wrong: &mut Vec<String>) -> Option<u64> {
        let directive = self.by_name.get(name)?;
        // `2-4` nodes: the least will do.
        let text = directive.value.split(['-', ':']).next().unwrap_or_default();
        match text.parse() {
            Ok(n) if n > 0 => Some(n),
            _ => {
                wrong.push(format!("line {}: --{name}={}: not a number", directive.line, directive.value));
                None
            }
        }
    }
}

/// Reads an sbatch file that is submitted from `folder`. The error names every line that cannot be carried over
/// and would change what is run.
pub fn convert(text: &str, folder: &Path) -> Result<Converted, Vec<String>> {
    let (directives, unread) = sbatch::directives(text);
    let mut wrong: Vec<String> =
        unread.into_iter().map(|(line, what)| format!("line {line}: cannot be read: {what}")).collect();
    let mut notes = ignored_lines(text);
    for d in &directives {
        let shown = if d.value.is_empty() { d.name.clone() } else { format!("{}={}", d.name, d.value) };
        let of = |list: &[(&str, &'static str)]| list.iter().find(|(n, _)| *n == d.name).map(|(_, why)| *why);
        if let Some(why) = of(REFUSED) {
            wrong.push(format!("line {}: --{shown} is not supported: {why}", d.line));
        } else if let Some(why) = of(OWN_WAY) {
            notes.push(format!("line {}: --{shown} is ignored: {why}", d.line));
        } else if ["container", "container-image"].contains(&d.name.as_str()) {
            notes.push(format!(
                "line {}: --{shown} applies on Slurm clusters only, where the job cannot start unless the container \
                 mounts the cluster's shared Starling folder; give the option to srun instead",
                d.line
            ));
        } else if NEEDS_SLURM.contains(&d.name.as_str()) {
            notes.push(format!(
                "line {}: --{shown} needs Slurm, so the job runs on Slurm clusters only",
                d.line
            ));
        } else if !READ.contains(&d.name.as_str()) {
            notes.push(format!(
                "line {}: --{shown} applies on Slurm clusters and is ignored elsewhere",
                d.line
            ));
        }
    }
    let document = document(text, folder, &Asked::of(&directives), &mut notes, &mut wrong);
    if wrong.is_empty() { Ok(Converted { document, notes }) } else { Err(wrong) }
}

/// Names the lines that look like directives and have no effect.
fn ignored_lines(text: &str) -> Vec<String> {
    let note = |(at, line): (usize, &str)| {
        let why = if line.starts_with("#PBS ") || line.starts_with("#BSUB ") {
            "Starling reads only #SBATCH lines"
        } else if line.starts_with([' ', '\t']) && line.trim_start().starts_with("#SBATCH ") {
            "as with sbatch, #SBATCH must not be indented"
        } else {
            return None;
        };
        Some(format!("line {}: the line is ignored: {why}", at + 1))
    };
    text.lines().enumerate().filter_map(note).collect()
}

/// [`convert`], with the rest of what sbatch takes from its caller: the file's name and the umask.
pub fn convert_file(text: &str, folder: &Path, file: &Path) -> Result<Converted, Vec<String>> {
    let mut made = convert(text, folder)?;
    let name = file.file_name().and_then(|name| name.to_str()).filter(|name| *name != "-");
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let umask = status.lines().find_map(|line| line.strip_prefix("Umask:")).map(str::trim);
    if let Some(env) = made.document.get_mut("env").and_then(Value::as_object_mut) {
        for (variable, value) in [("SLURM_JOB_NAME", name), ("SLURM_UMASK", umask)] {
            if let Some(value) = value {
                env.entry(variable).or_insert_with(|| json!(value));
            }
        }
    }
    Ok(made)
}

/// The fewest nodes that a script allows.
fn least_nodes(asked: &Asked<'_>, wrong: &mut Vec<String>) -> u64 {
    let (tasks, per_node) = (asked.number("ntasks", wrong), asked.number("ntasks-per-node", wrong));
    let needed = tasks.zip(per_node).map_or(1, |(tasks, each)| tasks.div_ceil(each));
    asked.number("nodes", wrong).unwrap_or(needed)
}

/// What each of so many nodes needs.
fn resources(asked: &Asked<'_>, nodes: u64, wrong: &mut Vec<String>) -> Value {
    // `least_nodes` has reported mistakes in these.
    let count = |name: &str| asked.number(name, &mut Vec::new());
    let tasks_per_node = count("ntasks-per-node").unwrap_or(count("ntasks").unwrap_or(nodes).div_ceil(nodes));
    let cpus = tasks_per_node.saturating_mul(asked.number("cpus-per-task", wrong).unwrap_or(1));
    let mut resources = Map::new();
    resources.insert("cpus".into(), json!(cpus));
    let gpus = gpus(asked, nodes, tasks_per_node, wrong);
    if let Some((kind, n)) = &gpus {
        resources.insert("gpus".into(), json!(n));
        if let Some(kind) = kind {
            resources.insert("gpu".into(), json!([kind]));
        }
    }
    let gpu_count = gpus.map_or(0, |(_, n)| n);
    let memory = |name: &str, times: u64, wrong: &mut Vec<String>| {
        let d = asked.by_name.get(name)?;
        match starling_model::gres::megabytes(&d.value) {
            Some(mb) => Some(mb.saturating_mul(times)),
            None => {
                wrong.push(format!("line {}: --{name}={}: not a size", d.line, d.value));
                None
            }
        }
    };
    let mb = memory("mem", 1, wrong)
        .or_else(|| memory("mem-per-cpu", cpus, wrong))
        .or_else(|| memory("mem-per-gpu", gpu_count, wrong));
    if let Some(mb) = mb.filter(|mb| *mb > 0) {
        resources.insert("memory".into(), json!(format!("{mb}MiB")));
    }
    Value::Object(resources)
}

fn on_several_nodes(job: &mut Map<String, Value>, notes: &mut Vec<String>) {
    job.insert("placement".into(), json!({ "labels": { "scheduler": "slurm" } }));
    job.insert("on_lost_contact".into(), json!({ "grace": "never" }));
    notes.push(
            "the job's steps on other nodes have no supervisor, so it keeps running if its cluster is cut off, and \
             restarts elsewhere only after you confirm that it has stopped (on_lost_contact: {grace: never}; starling job ID confirm-lost)"
                .into(),
        );
}

fn document(
    text: &str,
    folder: &Path,
    asked: &Asked<'_>,
    notes: &mut Vec<String>,
    wrong: &mut Vec<String>,
) -> Value {
    let mut job = Map::new();
    let name: String = asked
        .text("job-name")
        .unwrap_or("sbatch")
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' })
        .take(64)
        .collect();
    let name = if name.starts_with(|c: char| c.is_ascii_alphanumeric()) { name } else { format!("j{name}") };
    job.insert("name".into(), json!(name));

    let nodes = least_nodes(asked, wrong);
    job.insert("nodes".into(), json!(nodes));
    job.insert("resources".into(), resources(asked, nodes, wrong));

    if let Some(d) = asked.by_name.get("time") {
        match sbatch::seconds(&d.value) {
            Some(seconds) => {
                job.insert("max_runtime".into(), json!(format!("{seconds}s")));
            }
            None if ["UNLIMITED", "INFINITE", "0"].contains(&d.value.to_ascii_uppercase().as_str()) => {}
            None => wrong.push(format!("line {}: --time={}: not a time", d.line, d.value)),
        }
    }
    let workdir = asked.text("chdir").map_or_else(|| folder.to_owned(), |d| folder.join(d));
    if asked.text("chdir").is_none() {
        notes.push(format!(
            "the job starts in {} at a cluster that has this folder (--chdir), and elsewhere only if the folder is uploaded",
            workdir.display()
        ));
    }
    job.insert("workdir".into(), json!(workdir.display().to_string()));
    let mut env = exported(asked, notes);
    env.insert("SLURM_SUBMIT_DIR".into(), json!(folder.display().to_string()));
    if let Some(name) = asked.text("job-name") {
        env.insert("SLURM_JOB_NAME".into(), json!(name));
    }
    job.insert("env".into(), Value::Object(env));
    if let Some(d) = asked.by_name.get("signal") {
        if sbatch::signal(&d.value).is_none() {
            let names: Vec<&str> = WarnSignal::ALL.iter().map(|(name, _)| *name).collect();
            let names = names.join(", ");
            wrong.push(format!(
                "line {}: --signal={}: expected [B:]NAME[@SECONDS], where NAME is one of {names}",
                d.line, d.value
            ));
        } else if !job.contains_key("max_runtime") {
            notes.push(format!(
                "line {}: --signal={} without --time: only Slurm clusters send it before their own time limit; \
                 every cluster sends it before it stops the job gracefully",
                d.line, d.value
            ));
        }
    }
    if let Some(d) = asked.by_name.get("array") {
        match array(&d.value) {
            Ok(list) => {
                job.insert("array".into(), json!(list));
                notes.push(format!(
                    "line {}: --array={}: its jobs may run at different clusters; SLURM_ARRAY_TASK_ID is the index, \
                     SLURM_ARRAY_JOB_ID the array's id here, a text",
                    d.line, d.value
                ));
            }
            Err(why) => wrong.push(format!("line {}: --array={}: {why}", d.line, d.value)),
        }
    }
    if let Some(d) = asked.by_name.get("dependency") {
        match after(&d.value) {
            Ok(list) => {
                job.insert("after".into(), json!(list));
            }
            Err(why) => wrong.push(format!("line {}: --dependency={}: {why}", d.line, d.value)),
        }
    }
    if let Some(d) = asked.by_name.get("hold") {
        job.insert("hold".into(), json!(true));
        notes.push(format!("line {}: --hold: the job waits for `starling job ID release`", d.line));
    }
    let steps =
        text.lines().any(|l| !l.trim_start().starts_with('#') && l.split_whitespace().any(|w| w == "srun"));
    let needs = asked.by_name.keys().any(|name| NEEDS_SLURM.contains(name));
    if steps || needs || nodes > 1 {
        job.insert("placement".into(), json!({ "labels": { "scheduler": "slurm" } }));
        if !needs {
            notes.push("the job uses srun or several nodes, so it runs on Slurm clusters only".into());
        }
    }
    if nodes > 1 {
        on_several_nodes(&mut job, notes);
    }
    match Script::read(text) {
        Ok(script) => drop(job.insert("run".into(), json!(script.command(&name)))),
        Err(why) => wrong.insert(0, format!("line 1: {why}")),
    }
    Value::Object(job)
}

/// Slurm's list of indices as ours: a number alone is that index there, and how many jobs here.
fn array(text: &str) -> Result<String, String> {
    let (list, most) = text.split_once('%').map_or((text, None), |(list, most)| (list, Some(most)));
    let single = list.parse::<u32>().is_ok();
    let mut ours = if single { format!("{list}-{list}") } else { list.to_owned() };
    // %0 is no limit.
    if let Some(most) = most.filter(|m| m.parse() != Ok(0_u32)) {
        ours = format!("{ours}%{most}");
    }
    ArraySpec::parse(&ours).map(|_| ours)
}

/// `afterok:ID[:ID…][,afterany:ID…]` as the entries of `after`.
fn after(text: &str) -> Result<Vec<Value>, String> {
    if text.contains('?') {
        return Err(
            "? (any one of several) is not supported; separate the jobs with commas to wait for all of them"
                .into(),
        );
    }
    let mut list = Vec::new();
    for part in text.split(',').filter(|p| !p.is_empty()) {
        let (kind, ids) = part.split_once(':').unwrap_or((part, ""));
        let on = match kind.to_ascii_lowercase().as_str() {
            "afterok" => "ok",
            "afternotok" => "fail",
            "afterany" => "any",
            _ => return Err(format!("{kind}: only afterok, afternotok and afterany are supported")),
        };
        for id in ids.split(':') {
            if id.is_empty() || id.contains('+') {
                return Err(format!("{part:?}: use the job ids that `starling slurm sbatch` printed"));
            }
            if id.bytes().all(|b| b.is_ascii_digit() || b == b'_') {
                return Err(format!("{id} is a Slurm job number; a job can depend only on Starling jobs"));
            }
            list.push(json!({ "job": id.replace('_', "."), "on": on }));
        }
    }
    if list.is_empty() { Err("names no job".into()) } else { Ok(list) }
}

/// GPUs of one node, and their type.
fn gpus(asked: &Asked<'_>, nodes: u64, tasks: u64, wrong: &mut Vec<String>) -> Option<(Option<String>, u64)> {
    let read = |name: &str, wrong: &mut Vec<String>| {
        let d = asked.by_name.get(name)?;
        let text = if name == "gres" { d.value.clone() } else { format!("gpu:{}", d.value) };
        let found = starling_model::gres::gpus_of(&text);
        if found.is_none() && name != "gres" {
            wrong.push(format!("line {}: --{name}={}: not a number of GPUs", d.line, d.value));
        }
        found.map(|(kind, n)| (Some(kind).filter(|k| !k.is_empty()), u64::from(n)))
    };
    read("gres", wrong)
        .or_else(|| read("gpus-per-node", wrong))
        .or_else(|| read("gpus", wrong).map(|(kind, n)| (kind, n.div_ceil(nodes))))
        .or_else(|| read("gpus-per-task", wrong).map(|(kind, n)| (kind, n.saturating_mul(tasks))))
        .filter(|(_, n)| *n > 0)
}

/// `--export=NAME=VALUE,NAME`: the rest of this shell's environment stays here.
fn exported(asked: &Asked<'_>, notes: &mut Vec<String>) -> Map<String, Value> {
    let mut env = Map::new();
    let Some(d) = asked.by_name.get("export") else {
        notes.push(
            "the job does not inherit this shell's environment; pass a variable with --export=NAME".into(),
        );
        return env;
    };
    for item in d.value.split(',') {
        match item.split_once('=') {
            Some((name, value)) => {
                env.insert(name.to_owned(), json!(value));
            }
            None if ["ALL", "NONE", "NIL"].contains(&item) => {
                if item == "ALL" {
                    notes.push(format!(
                        "line {}: --export=ALL: only variables that you name are passed on",
                        d.line
                    ));
                }
            }
            None => match std::env::var(item) {
                Ok(value) => {
                    env.insert(item.to_owned(), json!(value));
                }
                Err(_) => notes
                    .push(format!("line {}: --export={item}: the variable is not set in this shell", d.line)),
            },
        }
    }
    env
}

#[cfg(test)]
mod tests;
