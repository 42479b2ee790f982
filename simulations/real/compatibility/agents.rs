//! The folders of a released peer and its agent open, and their cluster runs jobs again.

use std::fs;

use serde::Deserialize;
use serde_json::Value;

use super::harness::agents::{node_is, token};
use super::named_features::resumes_with_its_folders;
use super::peer::Peer;
use super::state_folders::unpack;

/// `expected.json` of the archive.
#[derive(Deserialize)]
struct Expected {
    written_at_ms: i64,
    /// A job that saved its folders at the agent.
    job: String,
    /// It can admit one more machine.
    token: String,
}

#[test]
fn a_cluster_of_agents_opens_whole() {
    let (folder, expected) = unpack::<Expected>("194f8097", "agents");
    let peer = Peer::restored(folder, expected.written_at_ms);

    // The peer may have another port now. The agent gets its address, but no new token.
    let join = token(&peer.state, &[]);
    let (_, address) = join.split_once('@').expect("an address");
    let file = peer.state.with_file_name("agent").join("agent.json");
    let mut membership: Value = serde_json::from_slice(&fs::read(&file).expect("the file")).expect("JSON");
    membership["peer"] = address.into();
    fs::write(file, membership.to_string()).expect("a written file");

    let _first = peer.agent("agent", &[]);
    node_is(&peer.state, "first", "ready");
    resumes_with_its_folders(&peer.state, &expected.job);

    let _second =
        peer.agent("second", &["--name", "second", "--join", &format!("{}@{address}", expected.token)]);
    node_is(&peer.state, "second", "ready");
}
