//! Tests every way in which the join tokens of agents and peers end.

use std::path::Path;

use serde_json::json;

use super::harness::agents::{MACHINES, launch, node_is, token};
use super::harness::peers::Peer;
use super::harness::process::Process;
use super::harness::{cli, until};

fn said(agent: &Process, words: &str) {
    until(words, || if agent.words().contains(words) { Ok(()) } else { Err(agent.words()) });
}

fn only_id(peer: &Path, list: &[&str]) -> String {
    let tokens = cli(peer, &[list, &["--json"]].concat()).ok().json()["tokens"].take();
    assert!(tokens[1].is_null(), "{tokens}");
    tokens[0]["id"].as_str().expect("an id").into()
}

#[test]
fn a_join_token_ends_by_command_by_a_forced_removal_and_by_a_rotation_that_its_peer_missed() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut alpha = Peer::start(folder.path(), "alpha", "", None);
    let mut beta = Peer::start(folder.path(), "beta", "", Some(&alpha));
    let mut lab = Peer::start(folder.path(), "lab", MACHINES, Some(&alpha));
    let agent = |name: &str, join: &str| {
        let mut agent = Process::at(folder.path().join(name));
        launch(&mut agent, &["--name", name, "--join", join]);
        agent
    };

    let rented = token(&lab.state, &["--uses", "9"]);
    let _joined =
        ["stays", "stolen"].map(|name| (agent(name, &rented), node_is(&alpha.state, name, "ready")));
    let list = ["node", "token", "list", "--cluster", "lab"];
    let id = only_id(&alpha.state, &list);
    let other = token(&lab.state, &[]);
    assert!(cli(&alpha.state, &["node", "rm", "lab/stolen", "--force"]).ok().out.contains(&id));
    said(&agent("back", &rented), "the token was revoked");

    let id = only_id(&alpha.state, &list);
    let revoke = ["node", "token", "rm", &id, "--cluster", "lab"];
    cli(&alpha.state, &revoke).ok();
    assert!(cli(&alpha.state, &revoke).err.contains("no valid join token"));
    said(&agent("other", &other), "the token was revoked");

    let for_peer = lab.token_at(lab.get("/v1/peer")["listen"].as_str().expect("an address"));
    cli(&lab.state, &["peer", "token", "rm", &only_id(&lab.state, &["peer", "token", "list"])]).ok();
    let up = ["up", "--name", "late", "--listen", "127.0.0.1:0", "--join", &for_peer];
    assert!(cli(&folder.path().join("late"), &up).err.contains("not valid"));

    // The peer comes back while nobody can tell it of the rotation.
    let leaked = token(&lab.state, &[]);
    node_is(&beta.state, "stays", "ready");
    lab.kill();
    let review = cli(&alpha.state, &["--json", "trust", "rotate"]).ok().json();
    cli(
        &alpha.state,
        &["trust", "rotate", "--confirm", review["members_digest"].as_str().expect("a digest")],
    )
    .ok();
    alpha.kill();
    beta.kill();
    lab.again();
    let waiting = agent("waiting", &leaked);
    said(&waiting, "reaches too few other peers");
    alpha.again();
    said(&waiting, "the trust root was rotated");
    assert_eq!(lab.get("/v1/nodes/tokens")["tokens"], json!([]));
    let _new = agent("new", &token(&lab.state, &[]));
    for name in ["stays", "new"] {
        node_is(&lab.state, name, "ready");
    }
}
