//! Cordons and samples on a real Kubernetes cluster.

use super::cordoned::{self, SAMPLING};
use super::ground::{Ground, runtime};
use super::peers::Peer;

pub fn jobs_leave_cordoned_nodes_and_their_pods_send_samples() {
    let runtime = runtime();
    let ground = runtime.block_on(Ground::make());
    let peer =
        Peer::start(&ground.folder("nodes"), "kube", &format!("{}{SAMPLING}", ground.peer_settings()), None);
    cordoned::a_job_leaves_a_cordoned_node_and_a_gang_avoids_a_degraded_one(&peer.state);
}
