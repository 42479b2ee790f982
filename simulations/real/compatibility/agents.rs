//! The folders of a released peer and its agent open, and their cluster runs jobs again.

use std::fs;

use serde::Deserialize;
use serde_json::Value;

use super::harness::agents::{node_is, token};
use super::harness::{cli, until};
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

/// `expected.json` of the archive `pools`.
#[derive(Deserialize)]
struct Rented {
    written_at_ms: i64,
    /// A job that saved its folders at the machine.
    job: String,
    /// The machine that the peer has started. The provider keeps it as a file of this name.
    machine: String,
}

/// The peer may have another port now. The agent gets that address, which this returns, but no new token.
fn redirect_the_agent(peer: &Peer) -> String {
    let join = token(&peer.state, &[]);
    let (_, address) = join.split_once('@').expect("an address");
    let file = peer.state.with_file_name("agent").join("agent.json");
    let mut membership: Value = serde_json::from_slice(&fs::read(&file).expect("the file")).expect("JSON");
    membership["peer"] = address.into();
    fs::write(file, membership.to_string()).expect("a written file");
    address.to_owned()
}

#[test]
fn a_cluster_of_agents_opens_whole() {
    for release in ["194f8097", "73c0dac1"] {
        opens_whole(release);
    }
}

fn opens_whole(release: &str) {
    let (folder, expected) = unpack::<Expected>(release, "agents");
    let peer = Peer::restored(folder, expected.written_at_ms);
    let address = redirect_the_agent(&peer);

    let _first = peer.agent("agent", &[]);
    node_is(&peer.state, "first", "ready");
    resumes_with_its_folders(&peer.state, &expected.job);

    let _second =
        peer.agent("second", &["--name", "second", "--join", &format!("{}@{address}", expected.token)]);
    node_is(&peer.state, "second", "ready");
}

#[test]
fn a_rented_machine_stays_in_its_pool_until_it_is_removed() {
    let (folder, expected) = unpack::<Rented>("73c0dac1", "pools");
    let peer = Peer::restored(folder, expected.written_at_ms);
    let provider = peer.state.with_file_name("provider");
    let machines = || fs::read_dir(&provider).expect("the provider's folder").count();
    redirect_the_agent(&peer);

    let _agent = peer.agent("agent", &[]);
    node_is(&peer.state, &expected.machine, "ready");
    resumes_with_its_folders(&peer.state, &expected.job);
    // A peer that had forgotten the rental would have stopped the machine as an unknown one.
    assert!(provider.join(&expected.machine).exists());
    assert_eq!(machines(), 1);

    cli(&peer.state, &["node", "rm", &expected.machine]).ok();
    until("the peer stops the machine", || if machines() == 0 { Ok(()) } else { Err("it exists".into()) });
}
