//! Jobs and services that read the checkpoints of other jobs, and the outputs of arrays.

use serde_json::json;

use super::harness::*;
use super::mesh::Plan;
use super::resuming::{durable, said, stored};
use super::service_calls::{INGRESS, SERVE, apply, serves};
use super::training_commands::Project;

/// Commits the next checkpoint whenever the file of that number appears in the folder `$1`.
const TRAIN: &str = r#"for step in 1 2 3; do
    until [ -e "$1/$step" ]; do sleep 0.1; done
    mkdir -p out; echo "step $step" >out/model; "$STARLING_BIN" checkpoint commit --wait
done; exec sleep 600"#;

/// Prints every file of the job's input, also the hidden ones.
const SHOW: &str = r#"cd "$STARLING_DATA"; echo "has:" $(find . -type f | sort | xargs grep -H .) "."
"#;

/// Lets the training job save this step, and waits until it has no other checkpoint.
fn save(project: &Project, job: &str, step: u32) {
    std::fs::write(project.mesh.folder.path().join(step.to_string()), "").expect("written");
    durable(project.state(), job, &format!("1.{step}"));
    until("the older checkpoint is pruned", || match stored(project.state(), job)? {
        kept if kept.len() == 1 => Ok(()),
        kept => Err(format!("{kept:?}")),
    });
}

#[test]
fn a_checkpoint_is_read_and_served_after_its_job_has_pruned_it_and_is_gone() {
    let plan = |name| Plan { tables: INGRESS.into(), ..Plan::new(name) };
    let project = Project::on(["alpha", "beta", "gamma"].map(plan));
    project.write("train.sh", TRAIN);
    project.write("show.sh", SHOW);
    let signals = project.mesh.folder.path().display();
    let file =
        format!("name: train\nworkdir: .\nrun: sh train.sh {signals}\ncheckpoint: {{path: ./out, keep: 1}}");
    project.write("train.yaml", format!("{file}\nplacement: {{clusters: [alpha]}}"));
    let train = project.submit("submit train.yaml");
    project.expect("run --data job:train@latest -- true", 2, "has no stored checkpoint yet");

    save(&project, &train, 1);
    let reader = "run --hold --key once --cluster gamma --data job:train@latest --workdir . -- sh show.sh";
    let first = project.submit(reader);
    let service = tempfile::tempdir().expect("a folder");
    let keys = "data: ['job:train@latest']\nservice: {ready: /health, slots: 1}";
    let script = format!("({SHOW}); {SERVE}");
    let deploy = || apply(project.state(), service.path(), &script, keys).ok().json()["change"].take();
    let serves_step = |revision: u32, step: u32| {
        let shown = serves(project.state(), revision, 1);
        let replica = shown["plan"]["replicas"][0]["job"].as_str().expect("a job");
        said(project.state(), replica, &format!("has: ./out/model:step {step} ."));
    };
    assert_eq!([deploy(), deploy()], ["created", "unchanged"]);
    serves_step(1, 1);

    save(&project, &train, 2);
    project.expect("run --data job:train@1.1 -- true", 2, "has no stored checkpoint 1.1; it has 1.2");
    project.expect(reader, 0, "job:train@latest is checkpoint 1.1");
    assert_eq!(deploy(), "updating");
    serves_step(2, 2);

    project.run("cancel train").ok();
    until("the source is removed", || match project.run(&format!("job rm {train}")) {
        out if out.code == 0 => Ok(()),
        out => Err(out.err),
    });
    assert_eq!(project.submit(reader), first);
    assert_eq!(deploy(), "unchanged");
    // The store would still have the trees in its cache, so only the records show that they are kept.
    let record = get(project.state(), &format!("/v1/jobs/{first}/record")).expect("a record");
    let input =
        record["files"]["trees"].as_array().expect("trees").iter().find(|tree| tree["role"]["version"] == 0);
    assert_eq!(input.expect("the input is listed")["durable"], true, "{record}");
    project.expect(&format!("job show {first}"), 0, "job:train@latest is checkpoint 1.1");
    project.run(&format!("job release {first}")).ok();
    said(project.state(), &first, "has: ./out/model:step 1 .");
    let again = project.submit(&format!("rerun {first}"));
    said(project.state(), &again, "has: ./out/model:step 1 .");
    project.run("service rollback chat").ok();
    serves_step(1, 1);
    project.run("service restart chat").ok();
    serves_step(3, 1);
    project.run("service delete chat --wait").ok();
}

#[test]
fn a_job_reads_all_trials_of_an_array_or_the_best_one() {
    let project = Project::on(["alpha", "beta"].map(Plan::new));
    // Trial 1 has the lowest loss but fails at first, and trials 2 and 3 are equal.
    let trial = r#"n=$STARLING_ARRAY_INDEX; mkdir -p out; echo $n >out/n
        echo "starling-metrics: loss=$(echo 0.9 0.1 0.5 0.5 | cut -d' ' -f$((n + 1)))"; [ $n != 1 ] || [ -n "$FIXED" ]"#;
    project.write("trial.sh", trial);
    project.write("show.sh", SHOW);
    let sweep = project.submit("run --name sweep --hold --array 0-3 --output out --workdir . -- sh trial.sh");
    let read = |selection: &str| {
        project.submit(&format!("run --data job:{sweep}{selection} --workdir . -- sh show.sh"))
    };
    let [all, succeeded, lowest, highest, typo] = ["", "@ok", "@min:loss", "@max:loss", "@min:los"].map(read);
    project.expect(&format!("run --data job:{sweep}@latest -- true"), 2, "name one of its jobs");
    project.run(&format!("job release {sweep}")).ok();

    said(project.state(), &succeeded, "has: ./0/out/n:0 ./2/out/n:2 ./3/out/n:3 .");
    said(project.state(), &lowest, "has: ./out/n:2 .");
    said(project.state(), &highest, "has: ./out/n:0 .");
    project.expect(&format!("job show {lowest}"), 0, "whose loss is 0.5");
    for (job, why) in [(all, "for only 3 of its 4 jobs"), (typo, "a finite last value of los")] {
        let reason = in_state(project.state(), &job, &["cancelled"])["reason"].to_string();
        assert!(reason.contains(why), "{reason}");
    }

    project.submit(&format!("resume {sweep}.1 -e FIXED=1"));
    let [all, lowest] = ["", "@min:loss"].map(read);
    said(project.state(), &all, "has: ./0/out/n:0 ./1/out/n:1 ./2/out/n:2 ./3/out/n:3 .");
    said(project.state(), &lowest, "has: ./out/n:1 .");
}

#[test]
fn a_reader_stays_in_the_regions_of_its_array_whose_metrics_no_record_has() {
    let project = Project::on(
        [("alpha", "us"), ("beta", "eu")].map(|(name, region)| Plan { region, ..Plan::new(name) }),
    );
    let run = "echo $STARLING_ARRAY_INDEX >n; echo starling-metrics: score=$((STARLING_ARRAY_INDEX % 2))";
    let sweep = json!({"run": run, "array": 3, "outputs": "n", "placement": {"regions": ["eu"]}});
    let best = format!("job:{}@max:score", submit(project.state(), &sweep.to_string()));
    let reader = json!({"run": "test $(cat best/n) = 1", "mounts": [{"at": "best", "data": best}]});
    let reader = submit(project.state(), &reader.to_string());
    let shown = in_state(project.state(), &reader, &["succeeded"]);
    assert_eq!(shown["attempts"][0]["cluster"], "beta");
    assert!(cli(project.state(), &["job", "show", &reader]).ok().out.contains("whose score is the best"));
    let record = get(project.state(), &format!("/v1/jobs/{reader}/record")).expect("a record");
    assert!(!record["files"].to_string().contains("alpha"), "{record}");
}
