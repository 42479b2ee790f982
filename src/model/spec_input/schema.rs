//! A job file as a JSON Schema, for the API's document. What `keys` names is here, and nothing else; a test holds it to that.

use serde_json::{Map, Value, json};

use crate::policy::POLICIES;
use crate::spec::limits;

fn text(what: &str) -> Value {
    json!({ "type": "string", "description": what })
}
/// A number, or one with a unit; what is only read with a unit is a text.
fn amount(what: &str) -> Value {
    json!({ "type": ["string", "number"], "description": what })
}
fn count(what: &str, least: u32, most: u32) -> Value {
    json!({ "type": "integer", "minimum": least, "maximum": most, "description": what })
}
fn list(what: &str) -> Value {
    json!({ "type": ["string", "array"], "items": { "type": "string" }, "maxItems": limits::LIST_MAX, "description": what })
}
fn words(what: &str, words: &[&str]) -> Value {
    json!({ "type": "string", "enum": words, "description": what })
}
fn texts(what: &str) -> Value {
    json!({ "type": "object", "additionalProperties": { "type": ["string", "number", "boolean"] }, "description": what })
}
fn mapping(properties: Value) -> Value {
    json!({ "type": "object", "additionalProperties": false, "properties": properties })
}
/// A list of mappings, or of what is short for one.
fn entries(what: &str, properties: Value) -> Value {
    json!({ "type": "array", "items": mapping(properties), "description": what })
}
/// The mapping, or a text that is short for it.
fn or_text(what: &str, properties: Value) -> Value {
    json!({ "type": ["string", "object"], "additionalProperties": false, "properties": properties, "description": what })
}

fn outputs() -> Value {
    let mut schema = list("paths to keep, relative to the working folder, or a mapping");
    schema["type"] = json!(["string", "array", "object"]);
    schema["additionalProperties"] = json!(false);
    schema["properties"] = json!({ "paths": list("paths to keep"), "to": text("an s3:// address that they are also written to") });
    schema
}

fn mounts() -> Value {
    let properties = json!({
        "at": text("where the files appear: an absolute path, one that starts with ~/, or one in the working folder"),
        "upload": text("a file or folder that `starling submit` uploads with the code"),
        "data": text("a stored dataset, or an s3:// address that `starling submit` imports"),
        "file": text("the dataset's only file, which appears in place of its folder"),
        "folder": text("a folder in the working folder"),
        "copy": { "type": "boolean", "description": "whether each node gets a writable copy of the dataset" },
    });
    entries("files that appear in the attempt's private view of the machine", properties)
}

fn resources() -> Value {
    mapping(json!({
        "gpus": amount("GPUs of each node, a share of one GPU from 0.01 to 0.999, or MODEL:COUNT"),
        "gpu": list("acceptable GPU models, in order of preference"),
        "cpus": amount("cores of each node: 4, 0.5, 500m"),
        "memory": text("memory of each node: 64G"),
    }))
}

fn data(what: &str) -> Value {
    let stage = json!({
        "description": "when the job may start, relative to the arrival of a stored dataset",
        "anyOf": [{ "type": "string", "enum": ["wait", "stream", "follow", "split"] }, { "type": "boolean", "const": false }],
    });
    let entry = or_text(
        "a dataset's name, NAME@VERSION, job:ID, a URI or an absolute path, or a mapping",
        json!({ "uri": text("what to read"), "size": text("how large it is: 2T"), "stage": stage }),
    );
    json!({ "type": ["string", "array", "object"], "items": entry, "maxItems": limits::LIST_MAX, "description": what,
        "additionalProperties": false, "properties": entry["properties"] })
}

fn checkpoint(what: &str) -> Value {
    let mut schema = or_text(
        what,
        json!({
            "path": list("relative folders that Starling keeps, or an absolute path or URI that the job manages itself"),
            "every": text("how often the job writes a checkpoint, or auto"),
            "copies": { "type": "integer", "minimum": 1, "maximum": crate::files::CHECKPOINT_COPIES_MAX, "description": "how many clusters store each checkpoint" },
            "keep": { "type": "integer", "minimum": 1, "maximum": crate::files::CHECKPOINTS_KEPT_MAX, "description": "how many durable checkpoints are kept" },
            "to": text("an s3:// address to which checkpoints are also written"),
        }),
    );
    schema["type"] = json!(["string", "array", "object"]);
    schema["items"] = json!({ "type": "string" });
    schema
}

/// The schema. Keys that are refused so far are left out.
pub fn schema() -> Value {
    let modes = ["sync", "async", "none"];
    let mut properties: Map<String, Value> = [
        ("kind", words("marks the document as a job", &["TrainingJob"])),
        ("name", text("name for people")),
        ("tenant", text("the tenant that the job is charged to")),
        ("priority", json!({ "type": ["integer", "string"], "description": "0 to 100, or low, normal, high" })),
        ("resources", resources()),
        ("nodes", count("nodes (ranks)", 1, limits::NODES_MAX)),
        ("run", json!({ "type": ["string", "array"], "items": { "type": ["string", "number", "boolean"] }, "description": "a script, or a program and its arguments; needed unless image is given" })),
        ("env", texts("variables")),
        ("secrets", json!({ "type": ["string", "array"], "items": { "type": "string" }, "maxItems": crate::secret::PER_JOB_MAX, "description": "names of the tenant's secrets, which the job gets as variables" })),
        ("workdir", text("an absolute path at the cluster, or the relative path of the folder that was uploaded as code")),
        ("volumes", list("names of volumes that the cluster must offer")),
        ("mounts", mounts()),
        ("shm_size", text("the size of /dev/shm in a container: 16G")),
        ("min_driver", json!({ "type": ["string", "number"], "description": "the oldest GPU driver that the job accepts" })),
        ("min_cuda", json!({ "type": ["string", "number"], "description": "the CUDA version that the driver must support" })),
        ("entry_point", json!({ "type": "object", "description": "args and launcher for the image's own entry point" })),
        ("kubernetes", json!({ "type": "object", "description": "what the job adds to its pods: pod, hosts, ssh and success" })),
        ("setup", text("a script that runs before run")),
        ("outputs", outputs()),
        ("code", mapping(json!({
            "tree": text("the id of the uploaded tree"),
            "files": count("its number of files", 0, u32::MAX),
            "bytes": { "type": "integer", "minimum": 0, "description": "its size" },
        }))),
        ("image", text("container image")),
        ("data", data("what it reads")),
        ("checkpoint", checkpoint("auto, or where the job writes its checkpoints")),
        ("communication", words("how the job's nodes communicate", &modes)),
        ("max_runtime", text("longest run of one attempt: 2h")),
        ("on_time_limit", words("whether the job continues from its checkpoint at its time limit", &["fail", "continue"])),
        ("stall_timeout", text("restarts an attempt that writes no log line or checkpoint for this long: 30m")),
        ("start_by", text("how long the job may wait for cheaper or cleaner electricity: 12h, or a time with its offset")),
        ("retries", count("how often a failed attempt is tried again", 0, limits::RETRIES_MAX)),
        ("on_lost_contact", mapping(json!({
            "grace": text("how long an attempt may run after its cluster last renewed its lease, or never"),
            "then": words("what follows", &["restart", "fail"]),
        }))),
        ("warn", mapping(json!({
            "signal": text("TERM, USR1, USR2, HUP, INT, QUIT"),
            "command": text("a script to run at the time of the warning"),
            "before": text("how long before max_runtime the warning is sent"),
            "to": words("which processes get the signal", &["program", "all"]),
        }))),
        ("placement", mapping(json!({
            "policy": words("the policy that ranks the clusters", &POLICIES.map(|(name, _)| name)),
            "regions": list("allowed regions"),
            "clusters": list("allowed clusters"),
            "labels": { "type": "object", "additionalProperties": { "type": "string" }, "description": "labels that a cluster must carry" },
            "zones": list("allowed zones"),
            "price_max": { "type": "number", "description": "USD per GPU hour" },
            "compliance": list("compliance domains"),
        }))),
        ("preemptible", json!({ "type": "boolean", "description": "whether a job of higher priority may preempt this one" })),
        ("hold", json!({ "type": "boolean", "description": "waits until it is released" })),
        ("groups", entries("task groups", json!({
            "name": text("its name"), "nodes": count("nodes", 1, limits::NODES_MAX), "resources": resources(),
        }))),
        ("traffic", entries("what the groups send each other", json!({
            "from": text("one group"), "to": text("the other"), "rate": text("bytes per second"),
        }))),
        ("array", json!({ "type": ["integer", "string"], "description": "many jobs from one: 100, 0-499%50" })),
        ("job_id", text("name and idempotency key")),
        ("task_type", text("given to the job as TASK_TYPE")),
        ("communication_mode", words("as communication", &modes)),
        ("gpu", mapping(json!({ "count": { "type": ["integer", "number"], "minimum": 0, "maximum": limits::GPUS_PER_NODE_MAX, "description": "GPUs of each node, or a share of one GPU" }, "model": list("acceptable GPU models") }))),
        ("dataset", data("as data")),
        ("checkpoint_path", checkpoint("as checkpoint")),
        ("max_runtime_seconds", json!({ "type": "integer", "minimum": 1, "description": "as max_runtime" })),
    ]
    .map(|(key, value)| (key.to_owned(), value))
    .into_iter()
    .collect();
    let after = or_text(
        "ID, or any:ID and the like, or a mapping",
        json!({ "job": text("the job"), "on": words("the outcome that the other job must have", &super::array::WORDS.map(|(word, _)| word)) }),
    );
    let afters = json!({
        "type": ["string", "array", "object"], "items": after, "additionalProperties": false,
        "properties": after["properties"], "description": "jobs that must end before this one starts",
    });
    properties.insert("after".into(), afters);
    let mut document = mapping(properties.into());
    document["description"] = "a job file; docs/reference/spec.md describes each key".into();
    document
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::super::keys::SECTIONS;
    use super::*;

    /// Every key that is read stands in it and no other, section by section.
    #[test]
    fn it_has_every_key() {
        let schema = schema();
        for (section, keys) in SECTIONS {
            let of = match *section {
                "" => &schema,
                "groups" | "traffic" | "mounts" => &schema["properties"][section]["items"],
                section => &schema["properties"][section],
            };
            let named: BTreeSet<&str> =
                of["properties"].as_object().expect(section).keys().map(String::as_str).collect();
            // `stage: false` is taken, so it is there.
            let read = keys.iter().filter(|k| k.ready || k.name == "stage").map(|k| k.name).collect();
            assert_eq!(named, read, "{section:?}");
        }
    }
    /// The types below a key; a constant is of its own type.
    fn types(of: &Value) -> Vec<String> {
        let name = |v: &Value| v.as_str().map(str::to_owned);
        match &of["type"] {
            Value::String(one) => vec![one.clone()],
            Value::Array(all) => all.iter().filter_map(name).collect(),
            _ => Vec::new(),
        }
    }

    /// A number or a yes is taken exactly where the schema says so.
    #[test]
    fn it_is_as_true_of_numbers_and_flags_as_the_parser() {
        let schema = schema();
        for (path, rest) in [
            (&["max_runtime"][..], json!({})),
            (&["priority"], json!({})),
            (&["retries"], json!({})),
            (&["nodes"], json!({})),
            (&["name"], json!({})),
            (&["preemptible"], json!({})),
            (&["hold"], json!({})),
            (&["env", "A"], json!({})),
            (&["resources", "gpus"], json!({})),
            (&["resources", "cpus"], json!({})),
            (&["resources", "memory"], json!({})),
            (&["checkpoint", "every"], json!({"checkpoint": {"path": "/tmp"}})),
            (&["on_lost_contact", "grace"], json!({})),
            (&["warn", "before"], json!({"max_runtime": "1h", "warn": {"signal": "USR1"}})),
            (&["placement", "labels", "a"], json!({})),
            (&["placement", "price_max"], json!({})),
            (&["data", "size"], json!({"data": {"uri": "s3://a/b"}})),
        ] {
            let mut of = &schema;
            for key in path {
                let named = &of["properties"][key];
                of = if named.is_null() { &of["additionalProperties"] } else { named };
            }
            let types = types(of);
            assert!(!types.is_empty(), "{path:?}");
            for (value, kinds) in [(json!(3), &["integer", "number"][..]), (json!(true), &["boolean"])] {
                let mut spec = rest.clone();
                spec["run"] = "true".into();
                let mut at = &mut spec;
                for key in path {
                    at = &mut at[key];
                }
                *at = value.clone();
                let taken = crate::spec_input::parse_spec(spec.to_string().as_bytes()).is_ok();
                let said = kinds.iter().any(|kind| types.iter().any(|t| t == kind));
                assert_eq!(taken, said, "{path:?}: {value}");
            }
        }
        let with =
            |stage: bool| json!({"run": "true", "data": {"uri": "s3://a/b", "stage": stage}}).to_string();
        let taken = |stage| crate::spec_input::parse_spec(with(stage).as_bytes()).is_ok();
        assert_eq!((taken(false), taken(true)), (true, false));
        assert_eq!(schema["properties"]["data"]["properties"]["stage"]["anyOf"][1]["const"], false);
    }
}
