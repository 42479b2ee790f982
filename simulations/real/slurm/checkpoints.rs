//! Checkpoints follow jobs between Slurm clusters and a local one.

use serde_json::Value;

use super::ground::Ground;
use super::harness::{cli, ended, submit, succeeded};
use super::resuming::{COUNTER, GANG, durable, said};
use super::round_trip::{cli_at, is_cleaned, settled, submit_file, text};

/// The working folder and the checkpoint folder, as a job sees them.
pub const STABLE: &str = "/starling/attempt/run /starling/checkpoints/job/checkpoint";

pub fn progress_follows_a_job_to_and_from_slurm(ground: &mut Ground) {
    let (mesh, ..) = ground.mesh();
    let loc = &mesh.loc.state;
    let run = format!("[ \"$(pwd -P) $(realpath $CHECKPOINT_PATH)\" = '{STABLE}' ] || exit 9; {COUNTER}");
    let id = submit(loc, &format!("checkpoint: auto\nrun: {}\n", Value::from(run)));
    let first = said(loc, &id, "saved 1");
    let others =
        ["alpha", "loc", "beta"].into_iter().cycle().skip_while(|name| !first.ends_with(name)).skip(1);
    for (step, cluster) in (2..=4).zip(others) {
        cli(loc, &["move", &id, cluster]).ok();
        said(loc, &id, &format!("saved {step} at {cluster}"));
    }
    cli(loc, &["cancel", &id]).ok();
    ended(loc, &id);

    // A step finds the job's folders, whether or not the command shows that it calls srun.
    let jobs = [("srun", "because it calls srun"), ("s''run", "the tasks of srun")].map(|(srun, warning)| {
let run = format!("[ $SLURM_JOB_NAME = interactive ] && touch a && {srun} sh -c 'cp a $CHECKPOINT_PATH && cp a $0' $PWD/b && cat b $CHECKPOINT_PATH/a");
let head = "checkpoint: auto\nplacement: {clusters: [alpha]}";
(submit(loc, &format!("{head}\nrun: {}\n", Value::from(run))), warning)
});
    for (id, warning) in jobs {
        said(loc, &id, warning);
        succeeded(loc, &id);
    }
    is_cleaned(&mesh.alpha.state.join("slurm/checkpoints"));
}

pub fn the_nodes_of_a_gang_save_together(ground: &mut Ground) {
    let (mesh, ..) = ground.mesh();
    let loc = &mesh.loc.state;
    let gang = |checkpoint: &str, script: &str| {
        let head = "nodes: 2\nretries: 1\nplacement: {clusters: [alpha, beta]}";
        submit(loc, &format!("{head}\ncheckpoint: {checkpoint}\nrun: {}\n", Value::from(script)))
    };
    let id = gang("auto", GANG);
    succeeded(loc, &id);
    said(loc, &id, "rank 1 found 0 1");

    // Rank 1 takes longer to save, and Slurm must not kill it when rank 0 exits. The open files need a pause.
    let script = r#"cd "$CHECKPOINT_PATH"
        if [ $STARLING_EPOCH != 1 ]; then echo "found" $(cat 0 1); exit; fi
        trap 'sleep $((RANK * 2)); echo late >$RANK; exit 1' TERM
        echo early >$RANK; echo "rank $RANK runs"; while :; do echo row; sleep 0.1; done >rows-$RANK.db"#;
    let id = gang("{every: 1s}", script);
    said(loc, &id, "rank 0 runs");
    said(loc, &id, "rank 1 runs");
    let periodic = durable(loc, &id, "1.1");
    let other = if periodic["stored"]["copies"][0]["cluster"] == "alpha" { "beta" } else { "alpha" };
    cli(loc, &["move", &id, other]).ok();
    succeeded(loc, &id);
    said(loc, &id, "found late late");
}

pub fn a_group_keeps_its_last_save_although_a_rank_crashed_before_the_leader_ended(ground: &mut Ground) {
    let folder = ground.folder("crashed-follower");
    let (mesh, ..) = ground.mesh();
    let loc = &mesh.loc.state;
    let spec = format!(
        "workdir: .\nends_with: learner\ncheckpoint: ./results\nplacement: {{clusters: [alpha]}}\ngroups:
- name: actors
  nodes: 2
  run: |
    mkdir -p results
    case $RANK in
    0) trap 'sleep 3; echo late >results/worker; exit 5' TERM; touch {0}/ready; while :; do sleep 0.05; done;;
    1) until [ -e {0}/ready -a -e {0}/leads ]; do sleep 0.05; done; exec 9>{0}/lock; flock 9; touch {0}/locked; kill -SEGV $$;;
    esac
- name: learner
  run: touch {0}/leads; until [ -e {0}/locked ]; do sleep 0.05; done; exec flock {0}/lock true\n",
        folder.display()
    );
    let id = submit_file(&folder.join("project"), loc, "job.yaml", &spec);
    let (job, actors) = (settled(loc, &id), format!("{id}.actors"));
    assert!(job["state"] == "succeeded" && job["epoch"] == 1, "{job:#}");
    settled(loc, &actors);
    cli_at(&folder, loc, &["get", &actors, "got"]).ok();
    assert_eq!(text(&folder.join("got/results/worker")), "late");
}
