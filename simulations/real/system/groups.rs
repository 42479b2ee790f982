//! A job whose groups need two clusters, with real processes.

use serde_json::json;

use super::harness::*;
use super::mesh::{Mesh, Plan};

/// Both groups start together. One fails: the other is stopped, and both begin again under the next epoch. Everybody
/// knows where the others are, and each group has its own logs.
#[test]
fn groups_run_in_two_clusters_and_begin_again_together() {
    let mesh = Mesh::start([Plan::new("alpha"), Plan::new("beta")]);
    let state = mesh.state("alpha");
    let folder = mesh.folder.path().join("ran");
    std::fs::create_dir(&folder).expect("a folder");
    let spec = format!(
        "name: pair\ncommunication: async\nretries: 1\ngroups:\n- {{name: left, resources: {{gpus: 3}}}}\n- {{name: right, \
         resources: {{gpus: 3}}}}\nrun: |\n  echo $STARLING_GROUP_CLUSTERS >{0}/$STARLING_GROUP-$STARLING_EPOCH\n  echo \
         this is $STARLING_GROUP\n  [ $STARLING_EPOCH = 2 ] && exit 0\n  while [ ! -e {0}/left-1 -o ! -e {0}/right-1 ]; do \
         sleep 0.1; done\n  [ $STARLING_GROUP = right ] && exit 7\n  trap 'exit 143' TERM\n  while :; do sleep 0.1; done\n",
        folder.display()
    );
    let id = submit(state, &spec);
    let job = succeeded(state, &id);
    assert_eq!(
        (&job["failures"], &job["losses"], &job["epoch"]),
        (&json!(1), &json!(0), &json!(2)),
        "{job:#}"
    );
    let groups = job["groups"].as_array().expect("groups");
    let at: Vec<&str> = groups.iter().filter_map(|g| g["cluster"].as_str()).collect();
    assert!(at.len() == 2 && at[0] != at[1], "{job:#}");
    for group in ["left", "right"] {
        let read = |epoch| std::fs::read_to_string(folder.join(format!("{group}-{epoch}"))).expect("it ran");
        assert_eq!(read(2).trim(), format!("left={},right={}", at[0], at[1]));
        assert!(read(1).contains("left=") && read(1).contains("right="));
        let part = cli(state, &["logs", &format!("{id}.{group}")]).ok();
        assert!(part.out.contains(&format!("this is {group}")), "{}", part.out);
        let part = cli(state, &["--json", "job", &format!("{id}.{group}")]).ok().json();
        let outcomes: Vec<_> = of_attempts(&part, "outcome");
        assert_eq!(outcomes.len(), 2, "{part:#}");
        assert_eq!(
            (&part["state"], &part["group_of"], &outcomes[1]),
            (&json!("succeeded"), &json!(id), &exited(0))
        );
    }
    let shown = cli(state, &["job", &id]).ok().out;
    assert!(shown.contains("left (") && shown.contains("3 GPUs at "), "{shown}");
    let whole = cli(state, &["logs", &id]);
    assert!(whole.err.contains(".left") && whole.code == 3, "{} {}", whole.code, whole.err);
    // What can never be together is refused, with words.
    let large = spec.replace("gpus: 3", "gpus: 5");
    let (status, error) = try_submit(state, &large, None).expect_err("it fits nowhere");
    assert_eq!((status, error.code.as_str()), (422, "groups_fit_nowhere"), "{error:?}");
    // A cancel ends both.
    let endless = spec.replace("[ $STARLING_GROUP = right ] && exit 7", "true");
    let id = submit(state, &endless);
    in_state(state, &id, &["running"]);
    cli(state, &["cancel", &id]).ok();
    assert_eq!(ended(state, &id)["state"], json!("cancelled"));
    assert_eq!(ended(state, &format!("{id}.left"))["state"], json!("cancelled"));
}

/// The operators name driver versions and an address. A group at a cluster without an address still learns the other's.
#[test]
fn groups_learn_addresses_and_jobs_get_the_driver_that_they_ask_for() {
    let alpha = "node_address = \"alpha.test\"\ngpu_driver = \"550.54.15\"\ncuda = \"12.4\"\n";
    let mesh = Mesh::start([
        Plan { keys: alpha.into(), ..Plan::new("alpha") },
        Plan { keys: "cuda = 12.2\n".into(), gpu: "L4", ..Plan::new("beta") },
    ]);
    let state = mesh.state("beta");
    let groups = "communication: async\ngroups:\n- {name: learner, resources: {gpu: A100-80G}}\n\
                  - {name: actor, resources: {gpu: L4}}\nrun: echo $STARLING_GROUP_ADDRESSES\n";
    let id = submit(state, groups);
    succeeded(state, &id);
    for group in ["learner", "actor"] {
        assert_eq!(cli(state, &["logs", &format!("{id}.{group}")]).ok().out.trim(), "learner=alpha.test");
    }

    let listed = cli(state, &["clusters"]).ok().out;
    assert!(listed.contains("alpha has A100-80G: driver 550.54.15, CUDA 12.4"), "{listed}");
    let id = submit(state, "run: 'true'\nresources: {gpus: 1}\nmin_cuda: 12.3\n");
    assert_eq!(of_attempts(&succeeded(state, &id), "cluster"), ["alpha"]);
    let id = submit(state, "run: 'true'\nresources: {gpus: 1}\nmin_cuda: 12.3\nhold: true\n");
    let why = cli(state, &["why", &id]).ok().out;
    assert!(why.contains("has CUDA 12.2 on L4 nodes, but the job needs 12.3 or newer"), "{why}");
    let (_, error) = try_submit(state, "run: x\nvolumes: scratch\n", None).expect_err("nobody offers it");
    assert!(format!("{error:?}").contains("does not offer the volume scratch"), "{error:?}");
}
