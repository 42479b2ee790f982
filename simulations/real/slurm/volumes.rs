//! Jobs on Slurm's nodes get the site's folders at the nodes' own paths.

use serde_json::json;
use starling_harness::volumes::{Folders, add_user};

use super::ground::Ground;
use super::harness::{cli, until};
use super::peers::{Peer, slurm};

pub fn each_node_checks_them_and_other_tenants_are_hidden(ground: &mut Ground) {
    let folders = Folders::create(ground.folder("volumes"));
    let peer = Peer::start(
        &ground.folder("with-volumes"),
        "gamma",
        &slurm(&ground.a.conf(), &folders.settings()),
        None,
    );
    until("the cluster has reported", || {
        let cluster = peer.cluster("gamma")?;
        cluster["gpus"].as_object().filter(|gpus| !gpus.is_empty()).map(drop).ok_or(cluster.to_string())
    });
    let (state, gang) = (&peer.state, json!({ "nodes": 2 }));
    add_user(state);
    let log = folders.tour(state, &gang, "sets at /sets read keep control");
    assert!(log.contains("and not at /site-volumes/sets"), "{log}");
    folders.refuses(state, "gone", &gang, "the folder does not exist");
    folders.refuses(state, "bucket", &json!({}), "it lacks its marker file .mounted");
    let doctor = cli(state, &["doctor"]).out;
    assert!(doctor.contains("the peer's user can in these volumes: clinic, our-team, sets"), "{doctor}");
}
