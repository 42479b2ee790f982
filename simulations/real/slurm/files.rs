//! Uploaded code runs on Slurm, and its outputs and logs come back.

use std::fs;

use super::ground::Ground;
use super::harness::{cli, exited, of_attempts};
use super::round_trip::{fetch, is_cleaned, logs_are_copied, settled, submit_file, text, train};

pub fn a_training_script_runs_and_its_results_come_back(ground: &mut Ground) {
    let laptop = ground.folder("training");
    let (mesh, ..) = ground.mesh();
    let (id, cluster) = train(&laptop, &mesh.loc.state, &["--gpus", "1", "--gpu", "H100"]);
    let peer =
        [&mesh.alpha, &mesh.beta].into_iter().find(|peer| peer.name == cluster).expect("it ran on Slurm");
    logs_are_copied(&mesh.loc.state, &id);
    is_cleaned(&peer.state.join("slurm/work"));
}

pub fn the_nodes_of_a_gang_leave_new_files_that_nobody_asked_for(ground: &mut Ground) {
    let laptop = ground.folder("new-files");
    let (mesh, ..) = ground.mesh();
    let loc = &mesh.loc.state;
    let spec = "nodes: 2\nplacement: {clusters: [beta]}\nrun: echo $RANK >rank-$RANK\n";
    let id = submit_file(&laptop.join("project"), loc, "job.yaml", spec);
    let job = settled(loc, &id);
    assert_eq!(job["state"], "succeeded", "{job:#}");
    let results = fetch(&laptop, loc, &id);
    assert_eq!(["rank-0", "rank-1"].map(|name| text(&results.join(name))), ["0", "1"]);
}

pub fn a_skypilot_task_finds_its_mounts_on_every_node(ground: &mut Ground) {
    let laptop = ground.folder("skypilot");
    let (mesh, ..) = ground.mesh();
    let loc = &mesh.loc.state;
    let task = "num_nodes: 2\nresources: {cloud: slurm}\nworkdir: .\n\
                file_mounts: {/starling-test/in: ./task.yaml, /starling-test/out: {name: out}}\n\
                run: cmp /starling-test/in ~/sky_workdir/task.yaml && \
                echo \"$SKYPILOT_NODE_IPS\" | wc -l >/starling-test/out/$SKYPILOT_NODE_RANK\n";
    let id = submit_file(&laptop.join("project"), loc, "task.yaml", task);
    let job = settled(loc, &id);
    assert_eq!(job["state"], "succeeded", "{job:#}");
    let results = fetch(&laptop, loc, &id).join("buckets/out");
    assert_eq!(["0", "1"].map(|name| text(&results.join(name))), ["2", "2"]);
}

pub fn the_ranks_of_a_failed_gang_leave_their_outputs(ground: &mut Ground) {
    let laptop = ground.folder("gang-outputs");
    let (mesh, ..) = ground.mesh();
    let loc = &mesh.loc.state;
    let spec = "workdir: .\nnodes: 2\nretries: 0\nplacement: {clusters: [beta]}\noutputs: [out, absent]\nrun: |\n  \
                mkdir -p out; echo $RANK >out/$RANK\n  \
                [ $RANK = 0 ] && exit 0\n  until [ -s out/0 ]; do sleep 0.1; done; exit 3\n";
    let id = submit_file(&laptop.join("project"), loc, "job.yaml", spec);
    let job = settled(loc, &id);
    assert_eq!(of_attempts(&job, "outcome"), [exited(3)], "{job:#}");
    assert_eq!(job["files"]["outputs_note"], "not kept: \"absent\" (it does not exist)");
    let results = fetch(&laptop, loc, &id);
    assert_eq!(["out/0", "out/1"].map(|name| text(&results.join(name))), ["0", "1"]);
}

pub fn an_sbatch_script_runs_in_place_where_its_folder_is_and_in_a_copy_elsewhere(ground: &mut Ground) {
    let laptop = ground.folder("in-place");
    let folder = laptop.join("project");
    let (mesh, ..) = ground.mesh();
    let loc = &mesh.loc.state;
    fs::create_dir(&folder).expect("a folder");
    fs::write(folder.join("input.txt"), "input\n").expect("written");
    let script = |more: &str| {
        format!(
            "#!/bin/bash\n#SBATCH --gres=gpu:h100:1 {more}\nset -e\npwd -P\n[ . -ef \"$SLURM_SUBMIT_DIR\" ]\n\
             srun cp input.txt output.txt\n"
        )
    };
    let here = submit_file(&folder, loc, "job.sbatch", &script(""));
    let job = settled(loc, &here);
    assert!(job["state"] == "succeeded" && job["files"]["code"].is_object(), "{job:#}");
    assert!(job["files"]["outputs"].is_null(), "it declared none: {job:#}");
    assert_eq!(text(&folder.join("output.txt")), "input");

    fs::remove_file(folder.join("output.txt")).expect("removed");
    let elsewhere = submit_file(&folder, loc, "job.sbatch", &script("--hold"));
    fs::remove_dir_all(&folder).expect("removed");
    cli(loc, &["job", &elsewhere, "release"]).ok();
    let job = settled(loc, &elsewhere);
    assert_eq!(job["state"], "succeeded", "{job:#}");
    assert!(cli(loc, &["logs", &elsewhere]).ok().out.contains("/slurm/work/"));
    assert_eq!(text(&fetch(&laptop, loc, &elsewhere).join("output.txt")), "input");
}
