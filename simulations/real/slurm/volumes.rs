//! Jobs on Slurm's nodes get the site's folders at the nodes' own paths.

use serde_json::json;
use starling_harness::volumes::{Folders, add_user};

use super::ground::Ground;
use super::harness::{cli, until, write_program};
use super::peers::{Peer, slurm};
use super::sandbox::Cluster;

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

pub fn no_rank_runs_if_one_node_lacks_a_volume(ground: &mut Ground) {
    let folder = ground.folder("lacking-volume");
    let (folders, prolog) = (Folders::create(folder.join("volumes")), folder.join("prolog"));
    // The node without the volume is slow, so that the others would have time to start.
    write_program(&prolog, "#!/bin/sh\n[ $SLURMD_NODENAME != lack-n3 ] || sleep 2\n");
    let settings = format!("TaskProlog={}", prolog.display());
    let mut cluster = Cluster::start_edited(&folder, &ground.munge, "lack", 3, &settings, |_| {});
    cluster.unmount_on_node(3, &folders.0.join("teams"));
    cluster.wait_nodes(3);
    let peer = Peer::start(&folder, "lack", &slurm(&cluster.conf(), &folders.settings()), None);
    until("the cluster has reported", || {
        let cluster = peer.cluster("lack")?;
        (cluster["gpus"]["H100"]["free"] == 12).then_some(()).ok_or(cluster.to_string())
    });
    let gang = json!({ "nodes": 3, "run": "touch $STARLING_VOLUME_OUR_TEAM/ran-$RANK" });
    folders.refuses(&peer.state, "our-team", &gang, "it lacks its marker file .mounted");
    assert_eq!(folders.0.join("teams/a").read_dir().expect("the other nodes have made it").count(), 0);
}
