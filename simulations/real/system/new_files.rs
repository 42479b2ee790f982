//! A job without an upload keeps what it writes, and finds its inputs without a shell.

use std::fs;

use serde_json::json;
use starling_harness::agents::Servers;

use super::harness::*;
use super::mesh::Plan;
use super::round_trip::{cli_at, fetch, settled, text};
use super::training_commands::Project;

/// Submits a job as a program would, with a file and no upload.
fn job_of(project: &Project, spec: serde_json::Value) -> String {
    submit(project.state(), &spec.to_string())
}

#[test]
fn new_files_are_fetched_resumed_and_mounted() {
    let project = Project::on(["alpha", "beta"].map(Plan::new));
    project.write("unrelated", "");
    let run = "echo step >>model; [ $(wc -l <model) = 2 ]";
    let first = job_of(&project, json!({"name": "train", "run": run, "retries": 0}));
    project.expect("wait train", 1, "outputs: 1 file");
    project.run(&format!("get {first} ../first")).ok();
    assert_eq!(project.read("../first/model"), "step");
    project.run("resume train --wait").ok();

    let plain = job_of(&project, json!({"name": "prepare", "run": "echo a >tokens", "hold": true}));
    let reader = project.submit(
        "run --cluster beta --mount in/a=job:prepare --mount b=job:train -- cp in/a/tokens b/model .",
    );
    project.run(&format!("job release {plain}")).ok();
    project.run(&format!("wait {reader}")).ok();
    project.run(&format!("get {reader} ../copy")).ok();
    assert_eq!([project.read("../copy/tokens"), project.read("../copy/model")], ["a", "step\nstep"]);
    assert_eq!(fs::read_dir(project.folder.join("../copy")).expect("a folder").count(), 2);

    project.write("look.sh", "case $HOME in *.starling-mounts*) exit 9;; esac; grep step b/model >seen");
    fs::create_dir(project.folder.join("b")).expect("a folder");
    project.write("b/model", "the mount hides this");
    let uploaded = project.submit("run --mount b=job:train -- sh look.sh");
    let job = settled(project.state(), &uploaded);
    assert_eq!(job["files"]["outputs"]["files"], 1, "the mount's link is no output: {job:#}");

    let array = job_of(&project, json!({"array": 2, "run": "[ $STARLING_ARRAY_INDEX = 0 ] || echo 1 >seed"}));
    project.run(&format!("wait {array}")).ok();
    project.run(&format!("get {array} ../array")).ok();
    assert_eq!(project.read("../array/1/seed"), "1");
    project.expect("run --dry-run -- echo $STARLING_RANK", 0, "no shell expands $STARLING_RANK");
}

#[test]
fn new_files_over_the_limit_only_give_a_warning() {
    let project =
        Project::on([Plan { tables: "[data]\noutput_bytes = \"1KiB\"\n".into(), ..Plan::new("alpha") }]);
    project.write("unrelated", "");
    let id = job_of(&project, json!({"run": "echo 1 >small; head -c 5000 /dev/urandom >large"}));
    project.expect(&format!("wait {id}"), 0, "");
    project.expect(&format!("get {id} ../part"), 0, "warning: not kept: \"large\"");
    assert!(project.has("../part/small") && !project.has("../part/large"));
    project.run(&format!("run --wait --after {id} -- true")).ok();
    project.expect(&format!("run --data job:{id} -- true"), 2, "has incomplete outputs");

    let run = "mkdir -p saves; echo 1 >saves/state; echo 2 >notes";
    let saver = job_of(&project, json!({"run": run, "checkpoint": "saves"}));
    project.run(&format!("wait {saver}")).ok();
    project.run(&format!("get {saver} ../both")).ok();
    assert_eq!([project.read("../both/saves/state"), project.read("../both/notes")], ["1", "2"]);

    let script = job_of(&project, json!({"run": "#!/bin/sh\n#SBATCH -o /dev/null\nmkdir empty"}));
    assert!(settled(project.state(), &script)["files"].is_null());
}

#[test]
fn agents_send_the_new_files_of_the_ranks_that_have_some() {
    let lab = Servers::start(2, "");
    let state = &lab.peer.state;
    let run = ["sh", "-c", "[ $RANK = 0 ] || echo weights >model"];
    let line = [&["--json", "run", "--nodes", "2", "--gpus", "4", "--"][..], &run].concat();
    let id = cli_at(lab.folder.path(), state, &line).ok().json()["id"].as_str().expect("an id").to_owned();
    let job = settled(state, &id);
    assert_eq!((&job["state"], &job["result"]), (&json!("succeeded"), &json!("complete")), "{job:#}");
    assert_eq!(text(&fetch(lab.folder.path(), state, &id).join("model")), "weights");
}
