//! Real PyTorch runs go from a local cluster to Slurm to Kubernetes, and end with the weights that they get on one machine.
//!
//! Slurm runs in the network of the Kubernetes cluster, so all three clusters are in one mesh at once. The stage
//! `pytorch` of `deploy/test` installs PyTorch and names its folder in STARLING_PYTORCH.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::ground::{Ground, NODES, PYTHON_IMAGE, SHELL_IMAGE};
use super::harness::{cli, job, kill_attempts, of_attempts, until};
use super::interrupted::{Route, ends_as_it_does_by_hand};
use super::peers::Peer;
use super::round_trip::{fetch, settled, submit_file};
use super::sandbox::{self, Cluster, Munge};
use super::script::{Script, TRAINER, output_of};

const SCRIPT: &str = include_str!("../../../docs/examples/pytorch/train.py");
const COMPARE: &str = "import sys, torch; a, b = map(torch.load, sys.argv[1:]); \
    assert len(a) == 6 and a.keys() == b.keys() and all(torch.equal(a[k], b[k]) for k in a)";

/// The folder of the PyTorch installation, or what this machine lacks for the scenario.
pub fn installed() -> Result<PathBuf, String> {
    sandbox::installed()?;
    std::env::var_os("STARLING_PYTORCH").map(PathBuf::from).ok_or("deploy/test pytorch runs it".into())
}

/// Puts the installation where pods see it too, which stands in for an image with PyTorch.
fn share_python(ground: &Ground) -> PathBuf {
    let (from, to) = (installed().expect("it was checked"), ground.shared().join("pytorch"));
    let linked = Command::new("cp").arg("-alT").args([&from, &to]).output().expect("cp starts");
    if !linked.status.success() {
        // They are on different file systems.
        output_of(Command::new("cp").arg("-aT").args([&from, &to]));
    }
    to.join("bin/python")
}

/// Waits until an attempt has logged a line such as `saved step 200`, and returns the last such step.
fn step(state: &Path, id: &str, epoch: u32, words: &str) -> u64 {
    until(&format!("attempt {epoch} logs \"{words}\""), || {
        let log = cli(state, &["logs", id, "--epoch", &epoch.to_string()]).out;
        let number = |line: &str| line.strip_prefix(words)?.split(',').next()?.trim().parse().ok();
        let last = log.lines().rev().find_map(number);
        last.ok_or_else(|| format!("{log}\n{:#}", job(state, id).unwrap_or_default()))
    })
}

fn until_free(peer: &Peer, cluster: &str, wanted: bool) {
    until(&format!("{cluster} takes jobs: {wanted}"), || {
        let seen = peer.cluster(cluster)?;
        let free = seen["gpus"]["H100"]["free"].as_u64().unwrap_or(0);
        if (free > 0 && !seen["closed"].is_string()) == wanted { Ok(()) } else { Err(seen.to_string()) }
    });
}

/// Starts the peers `local`, `slurm` and `kube`, and waits until all take jobs.
fn three_peers(ground: &Ground, slurm_cluster: &Cluster, local_tables: &str) -> [Peer; 3] {
    let peers = ground.folder("peers");
    let kube = Peer::start(&peers, "kube", &ground.peer_settings().replace(SHELL_IMAGE, PYTHON_IMAGE), None);
    let settings = format!(
        "backend = \"slurm\"\n[slurm]\nconf = \"{}\"\ninterval = \"500ms\"\nguard_host = \"127.0.0.1\"\n",
        slurm_cluster.conf().display()
    );
    let slurm = Peer::start(&peers, "slurm", &settings, Some(&kube));
    let settings = "[[nodes]]\nname = \"pool\"\ngpu = \"H100\"\ngpus = 2\ncpus = 4\nmemory = \"8G\"\n";
    let local = Peer::start(&peers, "local", &(settings.to_owned() + local_tables), Some(&kube));
    ["kube", "slurm", "local"].iter().for_each(|cluster| until_free(&local, cluster, true));
    [local, slurm, kube]
}

pub fn an_unmodified_trainer_keeps_its_work_over_three_backends() {
    let (_runtime, ground) = Ground::with_runtime();
    // A virtual environment names its Python by path, so the copy needs one of its own.
    let environment = ground.shared().join("environment");
    let venv = ["-m", "venv", "--system-site-packages", "--without-pip"];
    output_of(Command::new(share_python(&ground)).args(venv).arg(&environment));
    fs::remove_dir_all(environment.join("lib")).expect("removed");
    fs::rename(ground.shared().join("pytorch/venvs/transformers-4/lib"), environment.join("lib"))
        .expect("moved");

    let munge = Munge::start(&ground.folder(""));
    let slurm_cluster = Cluster::start(&ground.folder(""), &munge, "slurm", 1, "");
    let [local, _slurm, mut kube] = three_peers(&ground, &slurm_cluster, "[timing]\ngrace = \"20s\"\n");
    let route = Route {
        clusters: ["local", "slurm", "kube"],
        state: &local.state,
        laptop: &ground.folder("laptop"),
        channel: &ground.shared().join("channel"),
    };
    // Nothing leaves the pod without its peer, and its guard stops it when the lease runs out.
    ends_as_it_does_by_hand(&Script::real(TRAINER, &environment), &route, || kube.kill());
}

pub fn a_run_over_three_backends_ends_with_the_weights_of_an_undisturbed_one() {
    let (runtime, ground) = Ground::with_runtime();
    let python = share_python(&ground);
    let (peers, laptop) = (ground.folder("peers"), ground.folder("laptop"));
    let munge = Munge::start(&ground.folder(""));
    let slurm_cluster = Cluster::start(&ground.folder(""), &munge, "slurm", 1, "");

    // Only the cluster that is to run the job next has room.
    let set_slurm =
        |state: &str| slurm_cluster.run("scontrol", &["update", "nodename=slurm-n1", state, "reason=test"]);
    let cordon =
        |on| (1..=NODES).for_each(|n| runtime.block_on(ground.set_cordoned(&format!("node{n}"), on)));
    let [mut local, slurm, _kube] = three_peers(&ground, &slurm_cluster, "");
    set_slurm("state=drain");
    cordon(true);
    ["kube", "slurm"].iter().for_each(|cluster| until_free(&local, cluster, false));

    // The run must not finish before its last hop, however fast this machine is. So the number of steps is chosen
    // only then; nothing else in the training depends on it.
    let (project, steps_file) = (laptop.join("project"), ground.shared().join("steps"));
    fs::create_dir_all(&project).expect("a folder");
    fs::write(project.join("train.py"), SCRIPT).expect("written");
    let spec = format!(
        "workdir: .\ncheckpoint: {{copies: 2}}\noutputs: [out]\nresources: {{gpus: 1, gpu: H100, memory: 2G}}\n\
         on_lost_contact: {{grace: 20s}}\nrun: |\n  steps=1000000\n  \
         if [ $STARLING_CLUSTER = kube ]; then until [ -s {0} ]; do sleep 0.1; done; steps=$(cat {0}); fi\n  \
         exec {1} train.py --steps $steps\n",
        steps_file.display(),
        python.display()
    );
    let (id, state) = (submit_file(&project, &local.state, "job.yaml", &spec), &slurm.state);
    assert_eq!(step(state, &id, 1, "starting after step"), 0);
    let durable = step(state, &id, 1, "saved step");

    // The first hop: the local cluster dies with its program and its disk.
    local.kill();
    kill_attempts(&local.state);
    fs::rename(&local.state, peers.join("lost")).expect("the disk is gone");
    set_slurm("state=resume");
    let resumed = step(state, &id, 2, "starting after step");
    assert!(resumed >= durable, "step {durable} was durable, and Slurm began after step {resumed}");
    step(state, &id, 2, "saved step");

    // The second hop: a move, which loses no step.
    cordon(false);
    until_free(&slurm, "kube", true);
    cli(state, &["move", &id, "kube"]).ok();
    let stopped = step(state, &id, 2, "stopped after step");
    let steps = (stopped + 250).to_string();
    fs::write(&steps_file, &steps).expect("written");
    assert_eq!(step(state, &id, 3, "starting after step"), stopped);
    let done = settled(state, &id);
    assert_eq!(done["state"], "succeeded", "{done:#}");
    assert_eq!(of_attempts(&done, "cluster"), ["local", "slurm", "kube"]);

    output_of(Command::new(&python).args(["train.py", "--steps", &steps]).current_dir(&project));
    let weights = [fetch(&laptop, state, &id), project].map(|folder| folder.join("out/weights.pt"));
    output_of(Command::new(&python).args(["-c", COMPARE]).args(weights));
    println!(
        "the same weights after {steps} steps; Slurm resumed after step {resumed} and Kubernetes after {stopped}"
    );
}
