//! Writes a spec as a YAML job file that reads back as the same job.

use serde_json::{Map, Value, json};
use starling_base::{Bytes, MilliCpu};

use super::parts::POLICIES;
use super::quoting::quoted;
use crate::input::words::{size_text, span_text};
use crate::spec::after::After;
use crate::spec::group_program::GroupProgram;
use crate::spec::options::JobOptions;
use crate::spec::{
    Communication, Group, JobSpec, PlacementSpec, Resources, Run, Then, Traffic, grace, origin, reserved,
};

/// Writes a job as YAML. `parse_spec` of it gives the same job; defaults are left out.
pub fn render_spec(spec: &JobSpec) -> String {
    let mut out = String::new();
    for (key, value) in document(spec) {
        out.push_str(&key);
        out.push(':');
        if key == "sweep"
            && let Some(sweep) = spec.options().sweep
        {
            // The order of a grid's parameters decides the trials' indices, and `value` has lost it.
            out.push_str(&super::sweep::block(&sweep));
        } else {
            write(&mut out, &value, 1);
        }
    }
    out
}

pub(super) fn document(spec: &JobSpec) -> Vec<(String, Value)> {
    let spec = &origin::untied(spec.clone());
    let mut doc: Vec<(String, Value)> = vec![("name".into(), json!(spec.name))];
    let options = spec.options();
    let mut put = |key: &str, value: Value| doc.push((key.to_owned(), value));
    if spec.tenant != "default" {
        put("tenant", json!(spec.tenant));
    }
    if spec.priority != 50 {
        put("priority", json!(spec.priority));
    }
    if spec.groups.list.is_empty() {
        let mut each = resources(&spec.resources);
        if let Some(share) = spec.requirements.gpu_share {
            each["gpus"] = json!(share);
        }
        put("resources", each);
        if spec.nodes != 1 {
            put("nodes", json!(spec.nodes));
        }
    } else {
        let group = |g: &Group| group(g, options.groups.get(&g.name).cloned().unwrap_or_default());
        let traffic = |t: &Traffic| json!({"from": t.from, "to": t.to, "rate": size_text(t.rate)});
        put("groups", spec.groups.list.iter().map(group).collect());
        if !spec.groups.traffic.is_empty() {
            put("traffic", spec.groups.traffic.iter().map(traffic).collect());
        }
    }
    let mut runs = options.groups.values().flat_map(|own| &own.run).chain([&spec.run]);
    if let Some(setup) = runs.find_map(|run| super::split_setup(run).0) {
        put("setup", json!(setup));
    }
    if let Some(run) = command(&spec.run) {
        put("run", run);
    }
    let mut env = grace::unmarked(spec.clone()).env;
    reserved::OPTIONS.remove(&mut env);
    reserved::IMAGE_ARCHITECTURES.remove(&mut env);
    env.extend(options.local_rank.clone().map(|rank| ("LOCAL_RANK".into(), rank)));
    if !env.is_empty() {
        put("env", json!(env));
    }
    if !spec.secrets.is_empty() {
        put("secrets", json!(spec.secrets));
    }
    for (key, text) in [("workdir", &spec.workdir), ("image", &spec.image)] {
        if let Some(text) = text {
            put(key, json!(text));
        }
    }
    if let Some(code) = spec.code() {
        put("code", super::files::code_value(code));
    }
    match spec.files.as_ref().map(|files| (&files.outputs, &files.outputs_to)) {
        Some((paths, Some(to))) if paths.is_empty() => put("outputs", json!({ "to": to })),
        Some((paths, Some(to))) => put("outputs", json!({ "paths": paths, "to": to })),
        Some((paths, None)) if !paths.is_empty() => put("outputs", json!(paths)),
        _ => {}
    }
    if !spec.data.is_empty() {
        put("data", super::data::render(spec));
    }
    if let Some(checkpoint) = super::checkpoint::value(spec) {
        put("checkpoint", checkpoint);
    }
    match spec.communication {
        Communication::Sync => {}
        Communication::Async => put("communication", json!("async")),
        Communication::None => put("communication", json!("none")),
    }
    if let Some(limit) = spec.max_runtime {
        put("max_runtime", json!(span_text(limit)));
    }
    if spec.retries != 0 {
        put("retries", json!(spec.retries));
    }
    let then = match spec.on_lost_contact.then {
        Then::Restart => "restart",
        Then::Fail => "fail",
    };
    let grace = spec.on_lost_contact.grace.map_or_else(|| "never".to_owned(), span_text);
    if grace::is_unset(spec) {
        put("on_lost_contact", json!({"then": then}))
    } else {
        put("on_lost_contact", json!({"grace": grace, "then": then}))
    }
    if spec.placement != PlacementSpec::default() || options.within_rack || options.block.is_some() {
        put("placement", placement(&spec.placement, &options));
    }
    if let Some(array) = &spec.array
        && let Some(text) = super::sweep::array_text(array, options.sweep.as_ref())
    {
        put("array", json!(text));
    }
    if let Some(sweep) = &options.sweep {
        put("sweep", super::sweep::to_json(sweep));
    }
    let one = |a: &After| json!({"job": a.birth.id().to_string(), "on": a.on.as_str()});
    let mut after: Vec<Value> = spec.after.iter().map(one).collect();
    // Only the array itself lists `after_each`, because its jobs have those dependencies in their own `after`.
    if spec.array.is_some() {
        after.extend(
            options.after_each.iter().map(|array| json!({"job": array.id().to_string(), "on": "each"})),
        );
    }
    if !after.is_empty() {
        put("after", Value::Array(after));
    }
    if let Some(may) = spec.preemptible {
        put("preemptible", json!(may));
    }
    if let Some(w) = &spec.warn {
        let mut map = Map::new();
        let signal = w.signal.map(|s| json!(s.word()));
        let parts = [
            ("signal", signal),
            ("to", options.warn_all.then(|| json!("all"))),
            ("command", w.command.as_ref().map(|c| json!(c))),
            ("before", w.before.map(|b| json!(span_text(b)))),
        ];
        map.extend(parts.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
        put("warn", Value::Object(map));
    }
    if spec.hold {
        put("hold", json!(true));
    }
    doc.extend(super::options::render(&options));
    doc.extend(super::requirements::render(&spec.requirements));
    doc
}

fn command(run: &Run) -> Option<Value> {
    match super::split_setup(run).1 {
        Run::Script(script) => Some(json!(script)),
        Run::Argv(args) => Some(json!(args)),
        Run::Image => None,
    }
}

fn group(group: &Group, mut own: GroupProgram) -> Value {
    own.env.extend(own.local_rank.map(|rank| ("LOCAL_RANK".into(), rank)));
    let keys = [
        ("name", Some(json!(group.name))),
        ("nodes", Some(json!(group.nodes))),
        ("resources", Some(resources(&group.resources))),
        ("run", own.run.as_ref().and_then(command)),
        ("image", own.image.map(Value::from)),
        ("env", (!own.env.is_empty()).then(|| json!(own.env))),
    ];
    keys.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}

fn resources(r: &Resources) -> Value {
    let mut map = Map::new();
    map.insert("gpus".into(), json!(r.gpus));
    if !r.gpu.is_empty() {
        map.insert("gpu".into(), json!(r.gpu));
    }
    map.insert("cpus".into(), cpus(r.cpus));
    if r.memory > Bytes(0) {
        map.insert("memory".into(), json!(size_text(r.memory)));
    }
    Value::Object(map)
}

fn placement(p: &PlacementSpec, options: &JobOptions) -> Value {
    let mut map = Map::new();
    let policy =
        POLICIES.iter().find(|(_, policy)| *policy == p.policy).map_or("balanced", |(name, _)| *name);
    map.insert("policy".into(), json!(policy));
    if !p.regions.is_empty() {
        map.insert("regions".into(), json!(p.regions));
    }
    if !p.clusters.is_empty() {
        map.insert("clusters".into(), json!(p.clusters));
    }
    if !p.zones.is_empty() {
        map.insert("zones".into(), json!(p.zones));
    }
    if !p.compliance.is_empty() {
        map.insert("compliance".into(), json!(p.compliance));
    }
    if let Some(most) = p.price_max_milli {
        map.insert("price_max".into(), json!(most as f64 / 1e3));
    }
    if !p.labels.is_empty() {
        map.insert("labels".into(), json!(p.labels));
    }
    if options.within_rack {
        map.insert("within".into(), json!("rack"));
    }
    if let Some(block) = options.block {
        map.insert("block".into(), json!(block));
    }
    Value::Object(map)
}

fn cpus(c: MilliCpu) -> Value {
    if c.0.is_multiple_of(1_000) { json!(c.0 / 1_000) } else { json!(format!("{}m", c.0)) }
}

/// One value after its key: blocks for mappings and lists, block text for plain scripts, JSON strings
/// (which are YAML too) for everything else.
fn write(out: &mut String, value: &Value, depth: usize) {
    let pad = "  ".repeat(depth);
    match value {
        Value::Object(map) => {
            out.push('\n');
            for (key, value) in map {
                out.push_str(&format!("{pad}{}:", quoted(key)));
                write(out, value, depth + 1);
            }
        }
        Value::Array(items) => {
            out.push('\n');
            for item in items {
                out.push_str(&format!("{pad}- {}\n", scalar(item)));
            }
        }
        Value::String(text) if is_block(text) => {
            out.push_str(if text.ends_with('\n') { " |\n" } else { " |-\n" });
            for line in text.lines() {
                if !line.is_empty() {
                    out.push_str(&format!("{pad}{line}"));
                }
                out.push('\n');
            }
        }
        value => out.push_str(&format!(" {}\n", scalar(value))),
    }
}

fn scalar(value: &Value) -> String {
    match value {
        Value::String(text) => quoted(text),
        other => other.to_string(),
    }
}

/// Several plain lines, which a block keeps as they are.
fn is_block(text: &str) -> bool {
    text.contains('\n')
        && !text.ends_with("\n\n")
        && !text.starts_with([' ', '\n'])
        && text.chars().all(|c| c == '\n' || (' '..='~').contains(&c))
        && text.lines().all(|line| line.is_empty() || !line.trim().is_empty())
}
