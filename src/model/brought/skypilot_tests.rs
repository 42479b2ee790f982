//! What SkyPilot tasks become.

use super::*;
use crate::spec::{JobSpec, Run};

fn made(text: &str) -> (JobSpec, Vec<String>) {
    match bring(text.as_bytes(), "/home/u") {
        Some(Ok(brought)) => {
            let spec = parse_spec(brought.document.to_string().as_bytes()).expect("a job").spec;
            (spec, brought.notes.iter().map(ToString::to_string).collect())
        }
        other => panic!("{text}\n{other:#?}"),
    }
}

fn refused(text: &str) -> Vec<String> {
    match bring(text.as_bytes(), "/home/u") {
        Some(Err(refused)) => refused.lines.iter().map(ToString::to_string).collect(),
        other => panic!("{text}\n{other:#?}"),
    }
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|w| (*w).to_owned()).collect()
}

#[test]
fn a_task_of_skypilot() {
    let (spec, notes) = made(include_str!("../../../docs/examples/bring/skypilot.yaml"));
    assert_eq!((spec.name.as_str(), spec.nodes, spec.resources.gpus), ("pretrain", 2, 2));
    assert_eq!(spec.resources.gpu, ["A100-80G", "H100"]);
    assert_eq!((spec.resources.cpus.0, spec.resources.memory), (8_000, starling_base::Bytes::gib(64)));
    assert_eq!((spec.preemptible, spec.env["STEPS"].as_str()), (Some(true), "1000"));
    for (line, key) in [(8, "resources.use_spot"), (12, "setup"), (14, "run")] {
        assert!(
            notes.iter().any(|n| n.starts_with(&format!("line {line}: {key}"))),
            "{line} {key}: {notes:#?}"
        );
    }
    assert_eq!(notes.len(), 3, "{notes:#?}");
}

#[test]
fn a_tasks_scripts_find_their_variables() {
    let text = "name: t\nnum_nodes: 2\nresources: {accelerators: A100:4, cpus: 1}\nenvs: {WHO: me}\nsetup: echo setup $SKYPILOT_SETUP_NODE_RANK\nrun: |\n  \
                echo \"$WHO $SKYPILOT_NODE_RANK/$SKYPILOT_NUM_NODES $SKYPILOT_NUM_GPUS_PER_NODE\"\n  echo \"$SKYPILOT_NODE_IPS\" | wc -l\n  exit 3\n";
    let (spec, _) = made(text);
    let Run::Argv(run) = &spec.run else { panic!("{:?}", spec.run) };
    let ran = |run: &[String]| {
        let mut command = std::process::Command::new(&run[0]);
        command.args(&run[1..]).envs(&spec.env).env_remove("SLURM_JOB_NODELIST");
        let out = command
            .env("RANK", "1")
            .env("WORLD_SIZE", "2")
            .env("MASTER_ADDR", "10.0.0.1")
            .env("STARLING_JOB_ID", "j")
            .output()
            .expect("there is bash");
        (out.status.code(), String::from_utf8_lossy(&out.stdout).into_owned())
    };
    assert_eq!(ran(run), (Some(3), "setup 1\nme 1/2 4\n2\n".to_owned()));
    let (spec, _) = made("setup: \"false\"\nresources: {cpus: 1}\nrun: echo no\n");
    let Run::Argv(run) = &spec.run else { panic!("{:?}", spec.run) };
    assert_eq!(ran(run), (Some(100), String::new()), "a setup that fails ends it");
}

#[test]
fn what_a_task_wishes_of_machines() {
    let of = |resources: &str| made(&format!("resources: {resources}\nrun: x\nenvs: {{A: b}}\n")).0;
    let refuse = |resources: &str| refused(&format!("resources: {resources}\nrun: x\nenvs: {{A: b}}\n"));
    for (text, models, n) in [
        ("{accelerators: A100:8}", vec!["A100"], 8),
        ("{accelerators: A100}", vec!["A100"], 1),
        ("{accelerators: {A100: 8}}", vec!["A100"], 8),
        ("{accelerators: {\"A100:8\", \"H100:8\"}}", vec!["A100", "H100"], 8),
        ("{accelerators: [H100:2, L4:2]}", vec!["H100", "L4"], 2),
        ("{any_of: [{accelerators: H100:2}, {accelerators: A100-80GB:2}]}", vec!["H100", "A100-80G"], 2),
    ] {
        let spec = of(text);
        assert_eq!(
            (spec.resources.gpu, spec.resources.gpus),
            (models.into_iter().map(String::from).collect(), n),
            "{text}"
        );
    }
    let spec = of("{infra: aws/us-east-1, cpus: 4, memory: 16GB, image_id: \"docker:repo/x:1\"}");
    assert_eq!(
        (spec.placement.regions, spec.image.as_deref()),
        (vec!["us-east-1".to_owned()], Some("repo/x:1"))
    );
    assert_eq!(
        (spec.placement.labels["cloud"].as_str(), spec.resources.memory),
        ("aws", starling_base::Bytes::gib(16))
    );
    for (infra, regions, zones) in [
        ("aws/us-east-1/us-east-1a", vec!["us-east-1"], vec!["us-east-1a"]),
        ("aws/*/us-east-1a", vec![], vec!["us-east-1a"]),
        ("aws//us-east-1a", vec![], vec!["us-east-1a"]),
        ("'*/us-east-1'", vec!["us-east-1"], vec![]),
        ("/us-east-1/", vec!["us-east-1"], vec![]),
        ("AWS/*/*", vec![], vec![]),
    ] {
        let placement = of(&format!("{{infra: {infra}}}")).placement;
        assert_eq!((placement.regions, placement.zones), (owned(&regions), owned(&zones)), "{infra}");
    }
    assert_eq!(of("{cloud: kubernetes}").placement.labels["scheduler"], "kubernetes");
    assert_eq!(of("{any_of: [{region: a}, {region: b}]}").placement.regions, ["a", "b"]);
    assert_eq!(of("{any_of: [{use_spot: false}, {use_spot: true}]}").preemptible, Some(true));
    assert_eq!(of("{job_recovery: {strategy: FAILOVER, max_restarts_on_errors: 3}}").retries, 3);
    for (text, named) in [
        ("{accelerators: tpu-v5e-8}", "TPUs"),
        ("{accelerators: T4:0.5}", "whole number"),
        ("{accelerators: [A100:8, H100:4]}", "one count"),
        ("{any_of: [{accelerators: A100:8}, {accelerators: H100:4}]}", "differ in one thing"),
        ("{any_of: [{region: a, use_spot: true}, {region: b}]}", "differ in one thing"),
        ("{instance_type: p4d.24xlarge}", "no instance types"),
        ("{image_id: ami-1}", "docker:IMAGE"),
        ("{memory: 4x}", "multiples"),
        ("{infra: k8s/mine}", "context"),
        ("{cloud: aws, zzz: 1}", "resources.zzz"),
        ("{infra: aws/eu/a/b}", "CLOUD/REGION/ZONE"),
        ("{infra: aws, zone: a}", "resources.zone: \"a\": cannot be carried over: `infra` sets this too"),
    ] {
        let wrong = refuse(text);
        assert!(wrong.len() == 1 && wrong[0].contains(named), "{text}: {wrong:?}");
    }
}

#[test]
fn what_a_task_cannot_have_is_refused() {
    let text = "workdir: {url: git}\nnum_nodes: 1\nresources: {cpus: 1}\nfile_mounts:\n  /data: s3://b/x\n  /code: ./src\nsecrets:\n  KEY: hush\n\
                envs:\n  TOKEN: null\nservice: {replicas: 2}\nrun: echo $SKYPILOT_CLUSTER_INFO\n";
    let wrong = refused(text);
    for named in [
        "line 1: workdir",
        "line 5: file_mounts./data",
        "line 6: file_mounts./code",
        "line 8: secrets.KEY: cannot",
        "line 10: envs.TOKEN",
        "line 11: service",
        "line 12: run",
    ] {
        assert!(wrong.iter().any(|w| w.starts_with(named)), "{named}: {wrong:#?}");
    }
    assert!(wrong.len() == 7 && !wrong.iter().any(|w| w.contains("hush")), "{wrong:#?}");
    assert_eq!(made("num_nodes: 1\nsecrets: {KEY: null}\nrun: x\n").0.secrets, ["KEY"]);
    assert_eq!(bring(b"setup: a\nsecrets: [KEY]\nrun: x\n", "/w"), None, "it is a job file");
    let (spec, notes) = made("workdir: .\nresources: {cpus: 2+}\nrun: x\n");
    assert_eq!(spec.workdir.as_deref(), Some("/home/u"));
    assert!(notes.is_empty(), "{notes:?}");
    let two = refused("name: p\n---\nname: a\nresources: {cpus: 2+}\nrun: x\n");
    assert!(two[0].contains("pipeline"), "{two:?}");
    assert!(refused("setup: x\n")[0].contains("run: is missing"));
}

#[test]
fn a_task_uploads_a_relative_workdir_and_may_keep_outputs() {
    assert!(uploads_workdir(b"---\nworkdir: src\nsetup: a\nrun: b\n---\n"));
    assert!(!uploads_workdir(b"workdir: /src\nsetup: a\nrun: b\n"));
    let (spec, _) = made("num_nodes: 1\noutputs: [out]\nrun: b\n");
    assert_eq!(spec.files.expect("outputs").outputs, ["out"]);
    let (spec, notes) = made("setup: a\noutputs: {'s3://b': 10}\nrun: b\n");
    assert!(spec.files.is_none() && notes.iter().any(|note| note.contains("outputs")), "{notes:?}");
    assert_eq!(bring(b"setup: a\noutputs: [out]\nrun: b\n", "/w"), None, "it is a job file");
}
