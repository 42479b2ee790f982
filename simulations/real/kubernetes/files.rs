//! Pods fetch uploaded code from their peer and send their outputs back, also when ranks fail or the peer dies.

use std::fs;
use std::path::PathBuf;

use serde_json::Value;

use super::cluster::kubectl;
use super::ground::{Ground, PYTHON_IMAGE};
use super::harness::{cli, exited, in_state, of_attempts, until};
use super::peers::Peer;
use super::project::LAST_LINE;
use super::round_trip::{fetch, logs_are_copied, settled, submit_file, text, train};

/// A peer in front of the cluster.
pub fn kube_peer(ground: &Ground, settings: String) -> Peer {
    let kube = Peer::start(&ground.folder("peers"), "kube", &settings, None);
    until("the peer offers the cluster's GPUs", || {
        let cluster = kube.cluster("kube")?;
        if cluster["gpus"]["H100"].is_object() { Ok(()) } else { Err(cluster.to_string()) }
    });
    kube
}

/// Such a peer, and the user's folder, which pods cannot see.
pub fn peer_and_laptop(ground: &Ground) -> (Peer, PathBuf) {
    (kube_peer(ground, ground.peer_settings()), ground.folder("laptop"))
}

pub fn a_training_script_runs_and_its_results_outlive_the_cluster() {
    let (_runtime, ground) = Ground::with_runtime();
    let (mut kube, laptop) = peer_and_laptop(&ground);
    let others = ["one", "two"].map(|name| Peer::start(&ground.folder("peers"), name, "", Some(&kube)));
    until("all peers know each other", || {
        let known =
            |peer: &Peer| ["kube", "one", "two"].iter().try_for_each(|name| peer.cluster(name).map(drop));
        others.iter().chain([&kube]).try_for_each(known)
    });
    let state = &others[0].state;
    let (id, cluster) = train(&laptop, state, &["--gpus", "1", "--image", PYTHON_IMAGE, "--gpu", "H100"]);
    assert_eq!(cluster, "kube");
    logs_are_copied(state, &id);
    kube.kill();
    assert_eq!(super::project::check_results(&fetch(&ground.folder("later"), state, &id)), "kube");
    assert!(cli(state, &["logs", &id]).ok().out.contains(LAST_LINE));
}

pub fn an_sbatch_script_gets_its_variables_and_returns_its_output_file() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, laptop) = peer_and_laptop(&ground);
    let folder = laptop.join("project");
    // The first script names a file, so its folder is uploaded. The second starts in a folder that the image has.
    let uploaded = format!("-o {}/logs/%x.out\ntest -e job.sbatch", folder.display());
    let ids = [uploaded.as_str(), "-o logs/%x.out -D /tmp"].map(|more| {
        let script = format!("#!/bin/sh\n#SBATCH -J fit -c 1 {more}\necho $SLURM_CPUS_PER_TASK ${{0##*/}}\n");
        submit_file(&folder, &kube.state, "job.sbatch", &script)
    });
    for id in ids {
        let job = settled(&kube.state, &id);
        assert_eq!(job["state"], "succeeded", "{job:#}");
        assert_eq!(text(&fetch(&laptop, &kube.state, &id).join("logs/fit.out")), "1 slurm_script");
    }
}

pub fn a_pod_finds_its_mounts() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, laptop) = peer_and_laptop(&ground);
    let spec = "mounts: [{at: /in/job, upload: job.yaml}, {at: ~/job, upload: job.yaml}, {at: /results, folder: out}]\n\
                run: cmp /in/job ~/job && echo same >/results/answer\n";
    let id = submit_file(&laptop.join("project"), &kube.state, "job.yaml", spec);
    let job = settled(&kube.state, &id);
    assert_eq!(job["state"], "succeeded", "{job:#}");
    assert_eq!(text(&fetch(&laptop, &kube.state, &id).join("out/answer")), "same");
}

pub fn a_pod_sends_new_files_that_nobody_asked_for() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, laptop) = peer_and_laptop(&ground);
    let spec = "nodes: 2\nrun: test $RANK = 0 || echo weights >model\n";
    let id = submit_file(&laptop.join("project"), &kube.state, "job.yaml", spec);
    let job = settled(&kube.state, &id);
    assert_eq!(job["state"], "succeeded", "{job:#}");
    assert_eq!(text(&fetch(&laptop, &kube.state, &id).join("model")), "weights");
}

pub fn the_outputs_of_a_failed_gang_are_merged() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, laptop) = peer_and_laptop(&ground);
    // Rank 1 fails. Rank 0 writes its file only when it is told to stop on that account.
    let spec = format!(
        "workdir: .\nnodes: 2\nretries: 0\noutputs: [out, first, absent]\nrun: |\n  \
         mkdir out; echo $RANK >out/$RANK; echo $RANK >out/both; TZ=UTC touch -t 197001010000 out/$RANK\n  \
         if [ $RANK = 1 ]; then until [ -e {ready} ]; do sleep 0.1; done; exit 3; fi\n  \
         trap 'echo saved >first; exit 0' TERM; touch {ready}\n  while :; do sleep 0.1; done\n",
        ready = ground.shared().join("ready").display()
    );
    let id = submit_file(&laptop.join("project"), &kube.state, "job.yaml", &spec);
    let job = settled(&kube.state, &id);
    assert_eq!(of_attempts(&job, "outcome"), [exited(3)], "{job:#}");
    assert_eq!(
        job["files"]["outputs_note"],
        "ranks wrote different files under one name, so some were renamed: out/both.rank-1; \
         not kept: \"absent\" (it does not exist)"
    );
    let results = fetch(&laptop, &kube.state, &id);
    let content =
        ["out/0", "out/1", "out/both", "out/both.rank-1", "first"].map(|name| text(&results.join(name)));
    assert_eq!(content, ["0", "1", "0", "1", "saved"]);
    let time = results.join("out/1").metadata().and_then(|meta| meta.modified()).expect("a time");
    assert_eq!(time, std::time::UNIX_EPOCH);
}

/// Lets a job write a file and exit while its peer is dead, calls `meanwhile` with the name of its pod, and starts the
/// peer again. Returns the job once it has settled.
fn ends_without_its_peer(ground: &Ground, kube: &mut Peer, meanwhile: impl FnOnce(&str)) -> Value {
    let go = ground.shared().join("go");
    let spec =
        format!("workdir: .\nrun: until [ -e {} ]; do sleep 0.1; done; echo late >new\n", go.display());
    let id = submit_file(&ground.folder("laptop/project"), &kube.state, "job.yaml", &spec);
    in_state(&kube.state, &id, &["running"]);
    kube.kill();
    fs::write(&go, "").expect("written");
    let pod = kubectl(&["get", "pods", "-o", "name"]).expect("its pod");
    let ended = ["exec", pod.trim(), "-c", "main", "--", "/bin/sh", "-c", "[ -s /dev/termination-log ]"];
    until("the guard has seen the exit", || kubectl(&ended));
    meanwhile(pod.trim());
    kube.again();
    let job = settled(&kube.state, &id);
    assert_eq!(of_attempts(&job, "outcome"), [exited(0)], "it ran once: {job:#}");
    job
}

pub fn a_pod_keeps_its_outputs_until_its_peer_is_back() {
    let (_runtime, ground) = Ground::with_runtime();
    let (mut kube, laptop) = peer_and_laptop(&ground);
    let job = ends_without_its_peer(&ground, &mut kube, |_| {});
    let results = fetch(&laptop, &kube.state, job["id"].as_str().expect("an id"));
    assert_eq!(text(&results.join("new")), "late");
    assert!(!results.join("job.yaml").exists(), "it did not change");
}

pub fn outputs_that_went_with_their_pod_are_reported_and_nothing_runs_again() {
    let (_runtime, ground) = Ground::with_runtime();
    let (mut kube, _) = peer_and_laptop(&ground);
    let job =
        ends_without_its_peer(&ground, &mut kube, |pod| drop(kubectl(&["delete", pod]).expect("deleted")));
    assert_eq!(job["files"]["outputs_note"], "the pod ended before its outputs were stored at the peer");
}
