//! A cluster keeps its signals and its memory from the rest of the machine.

use super::ground::Ground;
use super::harness::rig;
use super::peers::Peer;

/// The limit that `cluster.sh` sets.
const MEMORY_MIB: u64 = 6_144;

pub fn daemons_peers_and_pods_stay_in_the_rig() {
    let (_runtime, ground) = Ground::with_runtime();
    let kube = Peer::start(&ground.folder("confinement"), "kube", &ground.peer_settings(), None);
    rig::holds_a_job(&kube.state, "kube", MEMORY_MIB);
}
