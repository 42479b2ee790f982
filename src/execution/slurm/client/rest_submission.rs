//! Writes a submission in the form that slurmrestd takes.

use serde_json::{Map, Value, json};
use starling_model::spec::sbatch;

use super::driver::Submission;
use super::parse;

/// From this API version on, numbers are objects and the environment is a list.
const OBJECTS_FROM: u32 = 40;
/// From this API version on, fields have the names of Slurm's structures instead of sbatch's options, and unknown ones
/// are ignored.
const FIELDS_FROM: u32 = 39;
/// From this API version on, a job can have segments.
const SEGMENTS_FROM: u32 = 41;

/// The body of a submission. None where an option has no place in the API.
pub(crate) fn body(version: u32, job: &Submission) -> Option<Value> {
    let objects = version >= OBJECTS_FROM;
    let number =
        |n: u64| if objects { json!({ "set": true, "infinite": false, "number": n }) } else { json!(n) };
    let mut fields = Map::new();
    for (key, value) in [("name", &job.name), ("comment", &job.comment)] {
        fields.insert(key.into(), json!(value));
    }
    let folder = job.folder.display().to_string();
    fields.insert("current_working_directory".into(), json!(folder));
    fields.insert("standard_output".into(), json!(job.output.display().to_string()));
    fields.insert("requeue".into(), json!(false));
    for (name, value) in &job.options {
        let whole = value.parse::<u64>().ok();
        let (key, value) = match name.as_str() {
            "partition" | "account" | "qos" | "reservation" | "dependency" => (name.as_str(), json!(value)),
            // Older versions refuse the field, and Starling's own preference must not keep a job from them.
            "switches" if version < FIELDS_FROM && value.starts_with(super::switches::OWN) => continue,
            "switches" if version >= FIELDS_FROM => {
                let (count, wait) = super::switches::read(value)?;
                fields.extend(wait.map(|seconds| ("wait_for_switch".to_owned(), json!(seconds))));
                ("required_switches", json!(count))
            }
            "segment" if version >= SEGMENTS_FROM => ("segment_size", number(whole?)),
            "requeue" => ("requeue", json!(true)),
            "constraint" => ("constraints", json!(value)),
            "nodes" if objects => ("nodes", json!(whole.map(|n| format!("{n}-{n}"))?)),
            "nodes" => ("nodes", json!([whole?, whole?])),
            "ntasks" => ("tasks", json!(whole?)),
            "ntasks-per-node" => ("tasks_per_node", json!(whole?)),
            "cpus-per-task" => ("cpus_per_task", json!(whole?)),
            "mem" => ("memory_per_node", number(parse::megabytes(value)?)),
            "gres" if objects => ("tres_per_node", json!(gres_list(value, '/'))),
            "gres" if version >= FIELDS_FROM => ("tres_per_node", json!(gres_list(value, ':'))),
            "nodelist" if version >= FIELDS_FROM => ("required_nodes", json!(parse::hosts(value))),
            "nodelist" => ("nodelist", json!(value)),
            "exclude" if version >= FIELDS_FROM => ("excluded_nodes", json!(parse::hosts(value))),
            "exclude" => ("exclude_nodes", json!(value)),
            "clusters" if version >= FIELDS_FROM => ("clusters", json!(value)),
            "gres" => ("gres", json!(value)),
            "time" => ("time_limit", number(sbatch::seconds(value)?.div_ceil(60))),
            "time-min" => ("time_minimum", number(sbatch::seconds(value)?.div_ceil(60))),
            _ => return None,
        };
        fields.insert(key.into(), value);
    }
    let inherited = ["PATH", "HOME", "LANG", "USER", "LOGNAME", "SHELL"];
    let value = |name: &str| match (name, &job.user) {
        ("HOME", Some(user)) => Some(user.home.clone()),
        ("USER" | "LOGNAME", Some(user)) => Some(user.name.clone()),
        ("SHELL", Some(user)) => Some(user.shell.clone()),
        ("PATH", _) => super::shims::hidden(&std::env::var_os(name)?).into_string().ok(),
        _ => std::env::var(name).ok(),
    };
    let env: Vec<(&str, String)> = inherited.iter().filter_map(|n| Some((*n, value(n)?))).collect();
    let env = if objects {
        json!(env.iter().map(|(n, v)| format!("{n}={v}")).collect::<Vec<_>>())
    } else {
        Value::Object(env.into_iter().map(|(n, v)| (n.to_owned(), json!(v))).collect())
    };
    fields.insert("environment".into(), env);
    Some(json!({ "script": job.script, "job": fields }))
}

/// Says which options keep a job from having a [`body`].
pub(crate) fn unsupported(version: u32, job: &Submission) -> String {
    let alone = |option: &(String, String)| {
        body(version, &Submission { options: vec![option.clone()], ..job.clone() })
    };
    let names: Vec<&str> =
        job.options.iter().filter(|o| alone(o).is_none()).map(|(name, _)| name.as_str()).collect();
    format!(
        "this cluster submits through slurmrestd, to which Starling cannot pass --{}. Remove it from the script",
        names.join(", --")
    )
}

/// Slurm writes `gres:gpu` up to 23.02, and `gres/gpu` since then.
fn gres_list(text: &str, separator: char) -> String {
    let item = |i: &str| if i.starts_with("gres") { i.to_owned() } else { format!("gres{separator}{i}") };
    text.split(',').map(item).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn submission(options: &[(&str, &str)]) -> Submission {
        Submission {
            name: "n".into(),
            comment: "c".into(),
            script: "#!/bin/sh\n".into(),
            folder: "/f".into(),
            output: "/f/o".into(),
            options: options.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect(),
            user: None,
        }
    }

    #[test]
    fn only_a_scripts_own_switches_keep_a_job_from_an_old_slurmrestd() {
        let own = submission(&[("switches", "1@0-0:1:00")]);
        let new = body(40, &own).expect("can be said");
        assert_eq!(
            (&new["job"]["required_switches"], &new["job"]["wait_for_switch"]),
            (&json!(1), &json!(60))
        );
        assert_eq!(body(38, &own), body(38, &submission(&[])));
        assert_eq!(body(38, &submission(&[("switches", "1@10")])), None);
    }

    #[test]
    fn a_segment_is_never_dropped() {
        let job = submission(&[("segment", "4")]);
        assert_eq!(body(41, &job).expect("can be said")["job"]["segment_size"]["number"], 4);
        assert_eq!(body(40, &job), None);
    }

    #[test]
    fn a_submission_in_both_forms() {
        let job = submission(&[("nodes", "2"), ("mem", "1G"), ("gres", "gpu:h100:2"), ("time", "1:30")]);
        let old = body(38, &job).expect("can be said");
        assert_eq!(old["job"]["nodes"], json!([2, 2]));
        assert_eq!(
            (&old["job"]["memory_per_node"], &old["job"]["gres"]),
            (&json!(1024), &json!("gpu:h100:2"))
        );
        assert!(old["job"]["environment"].is_object() && old["job"]["time_limit"] == 2);
        let of_23_02 = body(39, &job).expect("can be said");
        assert!(of_23_02["job"]["tres_per_node"] == "gres:gpu:h100:2" && of_23_02["job"]["gres"].is_null());
        let new = body(42, &job).expect("can be said");
        assert_eq!(
            (&new["job"]["nodes"], &new["job"]["tres_per_node"]),
            (&json!("2-2"), &json!("gres/gpu:h100:2"))
        );
        assert!(new["job"]["environment"].is_array() && new["job"]["time_limit"]["number"] == 2);
        assert_eq!(body(42, &submission(&[("exclusive", "")])), None, "the commands can say it");
        let why = unsupported(42, &submission(&[("nodes", "1"), ("exclusive", "")]));
        assert!(why.contains("cannot pass --exclusive. "), "{why}");
    }
}
