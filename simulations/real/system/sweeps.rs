//! Sweeps from the command line, and the comparison of their trials.

use serde_json::{Value, json};

use super::mesh::Plan;
use super::training_commands::Project;

#[test]
fn a_sweep_is_sorted_and_a_repeated_trial_stands_for_the_old_one() {
    let project = Project::on([Plan::new("alpha")]);
    project.write(
        "train.sh",
        "echo $1 $SEED >ran; echo starling-metrics: loss=0; [ $1$SEED$FIX != 3e-42 ] && echo starling-metrics: loss=$SEED$1",
    );
    let sweep = "run --name tune --key tune --sweep lr=0.10,3e-4 --sweep seed=1..2 --array %2 -e SEED={seed}";
    let id = project.submit(&format!("{sweep} -- sh train.sh {{lr}}"));
    project.expect(&format!("{sweep} --wait -- sh train.sh {{lr}}"), 1, &id);
    project.expect("job show tune", 0, "lr: [0.10, 3e-4]");
    project.expect("jobs --array tune --sort lose", 2, "loss, lr, seed");

    let sorted = |flags: &str| -> Vec<Value> {
        let list = project.run(&format!("--json jobs --array tune --sort {flags}")).ok().json();
        list["jobs"].as_array().expect("a list").clone()
    };
    let indices =
        |flags: &str| Value::from_iter(sorted(flags).iter().map(|job| job["array_of"]["index"].clone()));
    assert_eq!(indices("loss"), json!([2, 0, 1, 3]));
    assert_eq!(indices("-loss"), json!([1, 0, 2, 3]));
    assert_eq!(indices("lr --limit 2"), json!([2, 3]));

    project.expect(&format!("rerun {id} --failed -e FIX=1 --wait"), 0, "succeeded");
    let repeated = sorted("loss").remove(1);
    assert_eq!(repeated["parameters"], json!({ "lr": "3e-4", "seed": "2" }));
    assert_eq!((&repeated["state"], &repeated["metrics"]["loss"]), (&json!("succeeded"), &json!(23e-4)));
    let table = project.run("jobs --array tune").ok().out;
    assert!(table.matches("3e-4").count() == 2 && !table.contains("failed"), "{table}");
    project.run("get tune ../out").ok();
    assert_eq!([0, 3].map(|index| project.read(&format!("../out/{index}/ran"))), ["0.10 1", "3e-4 2"]);
}
