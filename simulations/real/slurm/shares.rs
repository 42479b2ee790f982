//! Shares of GPUs as Slurm's shards.

use serde_json::json;

use super::ground::Ground;
use super::harness::{cli, in_state, submit, succeeded, until};
use super::peers::{Peer, slurm};
use super::sandbox::{Cluster, WITH_SHARDS};

pub fn shares_run_as_shards_beside_those_of_other_users(ground: &mut Ground) {
    let folder = ground.folder("shares");
    let cluster = Cluster::start(&folder, &ground.munge, "cut", 1, WITH_SHARDS);
    let peer = Peer::start(&folder, "cut", &slurm(&cluster.conf(), "rest = \"off\"\n"), None);
    let state = &peer.state;
    let free = |whole: u32, shared: f64| {
        until("the free GPUs are reported", || {
            let seen = peer.cluster("cut")?;
            let is_right = seen["gpu_sharing"] == json!({ "H100": { "parts": 4 } })
                && seen["gpus"]["H100"]["free"] == whole
                && seen["gpu_shares_free"]["H100"].as_f64().unwrap_or(0.0) == shared;
            if is_right { Ok(()) } else { Err(seen.to_string()) }
        });
    };
    free(4, 0.0);
    cluster.text("sbatch", &["--gres=gpu:3", "--output=/dev/null", "--wrap=sleep 600"]);
    cluster.text("sbatch", &["--gres=shard:1", "--output=/dev/null", "--wrap=sleep 600"]);
    free(0, 0.75);

    // The share is rounded up to two of the three shards that are left.
    let first = submit(state, "run: exec sleep 600\nresources: {gpus: 0.3}\n");
    in_state(state, &first, &["running"]);
    let native = cluster.native(&first).expect("Slurm has it");
    let shown = cluster.text("scontrol", &["show", "job", &native]);
    assert!(shown.lines().any(|line| line.contains("shard") && line.trim_end().ends_with(":2")), "{shown}");
    free(0, 0.25);

    let script = folder.join("shard.sh");
    let text = format!(
        "#!/bin/sh\n#SBATCH --gres=shard:1 --chdir={}\necho share $STARLING_GPU_SHARE of GPU $CUDA_VISIBLE_DEVICES\n",
        folder.display()
    );
    std::fs::write(&script, text).expect("written");
    let taken = cli(state, &["submit", "--json", &script.display().to_string()]).ok().json();
    let id = taken["id"].as_str().expect("an id").to_owned();
    assert_eq!(succeeded(state, &id)["gpu_share"], 0.25);
    let logs = cli(state, &["logs", &id]).ok().out;
    assert!(logs.contains("share 0.25 of GPU 3"), "{logs}");
    cli(state, &["cancel", &first]).ok();
    free(0, 0.75);
}
