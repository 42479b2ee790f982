//! An inference service whose replicas are pods.

use super::files::peer_and_laptop;
use super::ground::Ground;
use super::harness::until;
use super::peers::Peer;
use super::service_calls::{INGRESS, lives_at};

pub fn a_service_is_updated_under_load_and_outlives_its_peer() {
    let (_runtime, ground) = Ground::with_runtime();
    let (mut kube, laptop) = peer_and_laptop(&ground);
    let entry = Peer::start(&ground.folder("peers"), "entry", INGRESS, Some(&kube));
    until("the entry peer knows the cluster's GPUs", || {
        let cluster = entry.cluster("kube")?;
        if cluster["gpus"]["H100"].is_object() { Ok(()) } else { Err(cluster.to_string()) }
    });
    lives_at("kube", &entry.state, &laptop, || {
        kube.kill();
        kube.again();
    });
}
