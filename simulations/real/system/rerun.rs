//! Forks, reruns, and the repair of arrays and pipelines.

use serde_json::{Value, json};

use super::harness::*;
use super::mesh::Plan;
use super::resuming::{durable, said, stored};
use super::training_commands::Project;

/// Saves one more step than it finds.
const STEP: &str =
    "mkdir -p results; n=$(($(cat results/step 2>/dev/null || echo 0) + 1)); echo $n >results/step";

fn show(project: &Project, id: &str) -> Value {
    project.run(&format!("--json job show {id}")).ok().json()
}

#[test]
fn a_fork_leaves_its_parent_running_and_outlives_it() {
    let project = Project::on(["alpha", "beta"].map(Plan::new));
    let save = format!("{STEP}; \"$STARLING_BIN\" checkpoint commit --wait");
    project.write("train.sh", format!("{save}; {save}; echo ready $n; exec sleep 600"));
    project.write("peek.sh", "echo found $(cat results/step) $LR");
    let id = project.submit("run --name train --cluster alpha --checkpoint results -- sh train.sh");
    said(project.state(), &id, "ready 2");
    durable(project.state(), &id, "1.2");
    project.expect("resume train@1.9 --fork", 5, "it keeps 1.2, 1.1");
    project.expect("resume train --fork --name train", 2, "another name");
    project.expect("resume train@1.1 --fork --cluster beta -e LR=3 -f -- sh peek.sh", 0, "found 1 3");
    let later = project.submit("resume train@latest --fork --name later --start-after 1h -- sh peek.sh");

    let parent = show(&project, "train");
    assert_eq!(
        (&parent["id"], &parent["state"], &parent["resumed_as"]),
        (&json!(id), &json!("running"), &json!(null))
    );
    assert_eq!(parent["forks"], json!([show(&project, "train-fork")["id"], later]));
    project.expect("job show later", 0, &format!("job {} at its checkpoint 1.2", &id[..8]));

    project.run("cancel train").ok();
    project.expect("wait train", 1, "cancelled");
    until("the parent is deleted", || {
        let removed = project.run(&format!("job rm {id}"));
        if removed.code == 0 { Ok(()) } else { Err(removed.err) }
    });
    assert_eq!(stored(project.state(), &later).expect("the fork").len(), 1);
    project.expect("resume later --fork -f", 0, "found 2");
}

#[test]
fn a_rerun_starts_afresh_with_the_inputs_that_the_job_read() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("prepare.sh", "echo tokens >tokens");
    let report = "echo step $n of $(cat \"$STARLING_DATA/tokens\") and $(ls | xargs); echo x >old";
    project.write("train.sh", format!("{STEP}; {report}; [ -n \"$FIXED\" ]"));
    let source = project.submit("run -- sh prepare.sh");
    let first = project.submit(&format!("run --checkpoint results --data job:{source} -- sh train.sh"));
    project.expect(&format!("wait {first}"), 1, "failed");
    project.run(&format!("job rm {source}")).ok();
    project.expect(
        &format!("rerun {first} -e FIXED=1 -f"),
        0,
        "step 1 of tokens and prepare.sh results train.sh",
    );
    let second =
        show(&project, &first)["resumed_as"].as_str().expect("it stands for the failed job").to_owned();

    let third = project.submit(&format!("rerun {first}"));
    said(project.state(), &third, "step 1 of tokens");
    assert_eq!(show(&project, &third)["rerun_of"], second);
    assert_eq!(show(&project, &second)["resumed_as"], json!(null), "a success keeps its id");
}

#[test]
fn a_repaired_pipeline_goes_on_without_the_step_that_a_person_cancelled() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("prepare.sh", "[ -n \"$FIXED\" ] && echo a >text");
    project.write("next.sh", "echo $(cat \"$STARLING_DATA/text\")b >text");
    project.submit("run --name prepare --hold -- sh prepare.sh");
    project.submit("run --name train --data job:prepare -- sh next.sh");
    let last = project.submit("run --name report --data job:train -- sh next.sh");
    project.submit("run --name unwanted --after prepare -- true");
    project.run("cancel unwanted").ok();
    project.run("job release prepare").ok();
    project.expect("wait report", 1, "cancelled");
    project.expect("resume report", 5, "needs train");
    for line in ["why prepare", "job show prepare", "resume prepare -e FIXED=1"] {
        project.expect(line, 0, "--dependents` brings back train and 1 other job");
    }
    project.expect("resume prepare --dependents", 0, "report is back");
    project.expect("resume prepare --dependents", 0, "none of your jobs is cancelled");
    project.expect(&format!("wait {last}"), 0, "succeeded");
    project.run(&format!("get {last} ../out")).ok();
    assert_eq!(project.read("../out/text"), "abb");
    assert_eq!(show(&project, "unwanted")["state"], "cancelled");
}

#[test]
fn the_failed_jobs_of_an_array_are_replaced_at_once() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("train.sh", format!("{STEP}; [ $((STARLING_ARRAY_INDEX - ${{SLACK:-0}})) -le 0 ]"));
    let id = project.submit("run --array 3 --checkpoint results -- sh train.sh");
    let each = project.submit(&format!("run --array 3 --after each:{id} -- true"));
    let all = project.submit(&format!("run --after {id} -- true"));
    project.expect(&format!("wait {id}"), 1, "2 failed");
    project.expect(&format!("wait {each} {all}"), 1, "cancelled");
    project.expect(&format!("resume {id} -e SLACK=1 --wait"), 1, "2 of 3 jobs succeeded, 1 failed");
    project.expect(&format!("rerun {id} --failed -e SLACK=2 --dependents"), 0, "reran 1 job");
    let later = project.submit(&format!("run --after {id} -- true"));
    let each_later = project.submit(&format!("run --array 3 --after each:{id} -- true"));
    project.expect(&format!("wait {id} {each} {all} {later} {each_later}"), 0, "3 of 3 jobs succeeded");
    project.expect(&format!("resume {id}"), 0, "no failed job");

    let listed = |filter: &str| {
        project.run(&format!("--json jobs {filter}")).ok().json()["jobs"].as_array().expect("jobs").len()
    };
    assert_eq!(listed(&format!("--array {id} --state succeeded")), 3);
    assert_eq!(listed(&format!("--array {id} --state failed")), 0);
    project.expect(&format!("get {id} ../out --path results"), 0, "3 of 3");
    assert_eq!([1, 2].map(|index| project.read(&format!("../out/{index}/results/step"))), ["2", "1"]);
}

#[test]
fn deleting_the_failed_stand_ins_leaves_an_array_its_last_one() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("train.sh", "test $FIX && echo 1 >out");
    let id = project.submit("run --array 1 -- sh train.sh");
    project.expect(&format!("wait {id}"), 1, "1 failed");
    let mut failed = Vec::new();
    for _ in 0..2 {
        project.expect(&format!("rerun {id} --failed --wait"), 1, "1 failed");
        let jobs = project.run(&format!("--json jobs --array {id}")).ok().json();
        failed.push(jobs["jobs"][0]["id"].as_str().expect("an id").to_owned());
    }
    project.expect(&format!("rerun {id} --failed -e FIX=1 --wait"), 0, "1 of 1 jobs succeeded");
    project.expect("job rm --state failed", 2, "--yes");
    project.run(&format!("job rm {}", failed.join(" "))).ok();
    project.expect(&format!("wait {id}"), 0, "1 of 1 jobs succeeded");
    project.run(&format!("job keep {id}")).ok();
    assert_eq!(project.run(&format!("--json jobs --array {id}")).ok().json()["jobs"][0]["kept"], true);
}

#[test]
fn cancelling_an_array_cancels_its_stand_ins() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("unused", "");
    let id = project.submit("run --array 1 -- false");
    project.expect(&format!("wait {id}"), 1, "1 failed");
    project.run(&format!("rerun {id} --failed -- sleep 600")).ok();
    assert_eq!(show(&project, &id)["state"], "running");
    project.run(&format!("cancel {id}")).ok();
    project.expect(&format!("wait {id}"), 1, "1 were cancelled");
}

#[test]
fn a_trial_is_forked_with_another_value_and_keeps_its_place() {
    let project = Project::on([Plan::new("alpha")]);
    project.write("train.sh", format!("{STEP}; echo step $n with $1 and $2"));
    let id =
        project.submit("run --sweep lr=1 --sweep seed=1 --checkpoint results -- sh train.sh {lr} {seed}");
    project.expect(&format!("wait {id}"), 0, "succeeded");
    project.expect(&format!("resume {id}.0 --fork --sweep lr=5 --name low -f"), 0, "step 2 with 5 and 1");
    assert_eq!(show(&project, "low")["parameters"], json!({ "lr": "5", "seed": "1" }));
    project.expect("rerun low --sweep seed=7 -f", 0, "step 1 with 5 and 7");
    let trials = project.run(&format!("--json jobs --array {id}")).ok().json();
    assert_eq!(trials["jobs"][0]["parameters"]["lr"], "1");
}
