//! `starling doctor --run` on Kubernetes.

use super::files::peer_and_laptop;
use super::ground::Ground;
use super::harness::doctor::Checked;

pub fn its_checks_run_here() {
    let (_runtime, ground) = Ground::with_runtime();
    let (kube, _) = peer_and_laptop(&ground);
    Checked::run(&kube.state, &[])
        .has("kube", "home tmpdir checkpoint", "passed", "")
        .has("kube", "connection", "passed", "across nodes")
        // This cluster's GPUs are made up.
        .has("kube", "gpus", "failed", "/dev/nvidiactl")
        .exits(5);
}
