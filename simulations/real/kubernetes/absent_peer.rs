//! A pod must tell a peer that is absent from a node that is cut off.

use super::cluster::{control, kubectl};
use super::ground::Ground;
use super::harness::absence::{SOON, a_gang_pauses_and_goes_on, beating, beats, extended, goes_on};
use super::harness::{in_state, of_attempts, submit, succeeded, until};
use super::peers::Peer;

pub fn a_gang_is_paused_in_its_pods_and_goes_on() {
    let (_runtime, ground) = Ground::with_runtime();
    let mut peer =
        Peer::start(&ground.folder("paused"), "kube", &format!("{}\n{SOON}", ground.peer_settings()), None);
    a_gang_pauses_and_goes_on(&mut peer, &ground.shared().join("paused"), |_| {});
    nothing_is_left();
}

pub fn a_confined_job_outlasts_its_peer_and_restarts_when_its_node_is_cut_off() {
    let (runtime, ground) = Ground::with_runtime();
    let settings =
        format!("{}\n[jobs]\nextend_grace = true\n[timing]\ngrace = \"15s\"\n", ground.peer_settings());
    let mut peer = Peer::start(&ground.folder("absent"), "kube", &settings, None);
    let cordon_others = |on| ["node1", "node2"].map(|node| runtime.block_on(ground.set_cordoned(node, on)));
    let file = ground.shared().join("confined");
    cordon_others(true);
    let id = submit(&peer.state, &beating(&file, ""));
    extended(&peer.state, 1);
    cordon_others(false);
    goes_on(&file, 6);

    peer.kill();
    goes_on(&file, 80);
    peer.again();
    goes_on(&file, 10);
    assert_eq!(in_state(&peer.state, &id, &["running"])["epoch"], 1);

    control("run", &["ip", "link", "set", "node3", "down"]);
    let node_is =
        |condition| until(condition, || kubectl(&["wait", condition, "--timeout=5s", "node/node3"]));
    node_is("--for=condition=Ready=Unknown");
    assert_eq!(of_attempts(&succeeded(&peer.state, &id), "epoch"), [1, 2]);
    assert!(beats(&file).is_sorted(), "both attempts ran at once");
    control("run", &["ip", "link", "set", "node3", "up"]);
    node_is("--for=condition=Ready");
    nothing_is_left();
}

fn nothing_is_left() {
    until("nothing is left", || {
        let left = kubectl(&["get", "jobs,pods", "-o", "name"])?;
        if left.trim().is_empty() { Ok(()) } else { Err(left) }
    });
}
