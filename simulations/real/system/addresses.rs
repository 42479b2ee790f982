//! Joining a mesh, finding it again after addresses change, and the addresses of the API.

use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Command;

use starling::base::address::Address;
use starling_harness::process::Process;

use super::harness::*;
use super::mesh::{Mesh, PeerProcess, Plan};

/// A peer that was started with flags alone. Dropping it kills it.
struct Peer {
    process: Process,
}
starling_harness::wraps_process!(Peer);

impl Peer {
    fn start(folder: &Path, name: &str, flags: &[&str]) -> Self {
        let (state, mut up) = (folder.join(name), command());
        up.args(["up", "--name", name, "--state"]).arg(&state).args(flags);
        Self::run(up, folder, state)
    }

    fn run(mut up: Command, folder: &Path, state: PathBuf) -> Self {
        let log = folder.join(state.file_name().expect("a name")).with_extension("log");
        let mut process = Process::at(state);
        process.log = log;
        process.launch(&mut up);
        process.wait_up();
        Self { process }
    }

    fn about(&self, field: &str) -> String {
        get(&self.state, "/v1/peer").expect("it answers")[field].as_str().expect(field).to_owned()
    }

    fn token(&self, field: &str) -> String {
        cli(&self.state, &["--json", "token", "create"]).ok().json()[field].as_str().expect(field).to_owned()
    }
}

/// Waits until the peer has direct connections to this many others.
fn linked(state: &Path, others: usize) {
    until("the peers are connected", || {
        let (me, links) = (get(state, "/v1/peer")?["name"].clone(), get(state, "/v1/links")?);
        let direct = links["links"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|l| l["from"] == me && l["direct"] == true);
        if direct.count() == others { Ok(()) } else { Err(links.to_string()) }
    });
}

#[test]
fn a_mesh_whose_peers_all_moved_heals_and_stays_healed() {
    let mut mesh = Mesh::three();
    for peer in &mut mesh.peers {
        peer.kill();
        peer.replan(|plan| plan.listen = "127.0.0.2:0".into());
    }
    mesh.peer_mut("alpha").restart();
    let alpha = mesh.peer("alpha").get("/v1/peer")["listen"].as_str().expect("an address").to_owned();
    mesh.peer_mut("beta").spawn(Some(&alpha));
    mesh.peer_mut("beta").wait_up();
    linked(mesh.state("beta"), 1);
    mesh.peer_mut("gamma").restart();
    let gamma = mesh.state("gamma");
    assert_eq!(cli(gamma, &["--json", "join", &alpha]).ok().json()["peer"], "alpha");
    until("the audit log names the address", || {
        let audit = get(gamma, "/v1/audit")?.to_string();
        if audit.contains("POST /v1/join/") && audit.contains(&alpha) { Ok(()) } else { Err(audit) }
    });
    let own = cli(mesh.state("alpha"), &["join", &alpha]);
    assert!(own.code == 4 && own.err.contains("own address"), "{own:?}");
    mesh.peers.iter().for_each(|peer| linked(&peer.state, 2));

    mesh.peers.iter_mut().for_each(|peer| peer.kill());
    mesh.peers.iter_mut().for_each(PeerProcess::restart);
    mesh.peers.iter().for_each(|peer| linked(&peer.state, 2));
    succeeded(mesh.state("beta"), &submit(mesh.state("beta"), "run: [\"true\"]\n"));
}

#[test]
fn a_failed_join_changes_nothing_and_says_what_to_fix() {
    let folder = tempfile::tempdir().expect("a folder");
    let [alpha, other] = ["alpha", "other"].map(|name| Peer::start(folder.path(), name, &[]));
    let (token, at) = (alpha.token("token"), alpha.about("listen"));
    let (udp, tcp) = (UdpSocket::bind("127.0.0.1:0"), std::net::TcpListener::bind("127.0.0.1:0"));
    let (udp, tcp) = (udp.expect("a port"), tcp.expect("a port"));
    let [taken_udp, taken_tcp] =
        [udp.local_addr(), tcp.local_addr()].map(|at| at.expect("bound").to_string());
    let good = format!("{token}@{at}");
    for (flags, advice) in [
        (["--name", "beta", "--join", &format!("{token}@[::1]:7420")], "--listen '[::]'"),
        (["--name", "beta", "--join", &format!("{token}@{}", other.about("listen"))], "different mesh"),
        (["--name", "beta", "--join", &at], "starling peer token"),
        (["--name", "alpha", "--join", &good], "--name"),
        (["--listen", &taken_udp, "--join", &good], "--listen"),
        (["--api", &taken_tcp, "--join", &good], "--api"),
    ] {
        let out = cli(&folder.path().join("new/state"), &[&["up"], &flags[..]].concat());
        assert!(out.code != 0 && out.err.contains(advice), "{out:?}");
        assert!(!folder.path().join("new").exists(), "{out:?}");
    }
    let members = get(&alpha.state, "/v1/members").expect("it answers");
    assert_eq!(members["members"].as_array().map(Vec::len), Some(1), "{members}");

    let state = other.state.clone();
    drop(other);
    let out = cli(&state, &["up", "--join", &good]);
    assert!(out.code == 5 && out.err.contains("another mesh"), "{out:?}");

    let port = at.parse::<Address>().ok().and_then(|at| at.port()).expect("a port");
    let beta = Peer::start(folder.path(), "beta", &["--join", &format!("{token}@localhost:{port}")]);
    linked(&beta.state, 1);
}

/// As behind NAT: no advertised address works, only the one in `--join`.
#[test]
fn a_peer_that_can_only_dial_out_joins_and_comes_back() {
    let folder = tempfile::tempdir().expect("a folder");
    let silent = UdpSocket::bind("127.0.0.1:0").expect("a port");
    let nowhere = silent.local_addr().expect("an address").to_string();
    let alpha = Peer::start(folder.path(), "alpha", &["--advertise", &nowhere]);
    let join = format!("{}@{}", alpha.token("token"), alpha.about("listen"));
    let beta = Peer::start(folder.path(), "beta", &["--advertise", &nowhere, "--join", &join]);
    linked(&beta.state, 1);
    drop(beta);
    linked(&Peer::start(folder.path(), "beta", &["--advertise", &nowhere]).state, 1);
}

#[test]
fn the_printed_join_command_works_and_virtual_gpus_run_a_job() {
    let folder = tempfile::tempdir().expect("a folder");
    let alpha = Peer::start(folder.path(), "alpha", &["--listen", "localhost:0", "--virtual-gpus", "H100:8"]);
    let made = cli(&alpha.state, &["token", "create"]).ok();
    let line = made.err.lines().find_map(|line| line.trim().strip_prefix("starling up ")).expect("a command");
    let mut shell = command_of(Path::new("sh"));
    shell.args(["-c", &format!("exec \"$0\" up {line}"), starling_exe()]).env("HOME", folder.path());
    let second = Peer::run(shell, folder.path(), folder.path().join(".local/state/starling-peer2"));
    linked(&second.state, 1);
    let id = submit(
        &second.state,
        "resources: {gpus: \"H100:8\"}\nplacement: {clusters: [alpha]}\nrun: [\"true\"]\n",
    );
    succeeded(&second.state, &id);
}

#[test]
fn a_peer_that_listens_everywhere_advertises_an_ip_address() {
    let folder = tempfile::tempdir().expect("a folder");
    let join = Peer::start(folder.path(), "alpha", &["--listen", "0.0.0.0:0"]).token("join");
    let address = join.split_once('@').and_then(|(_, at)| at.parse::<std::net::SocketAddr>().ok());
    assert!(address.is_some_and(|at| !at.ip().is_unspecified() && at.port() != 0), "{join}");
}

#[test]
fn api_tls_serves_tls_on_loopback_alone_or_beside_api() {
    let folder = tempfile::tempdir().expect("a folder");
    let asks = |peer: &Peer, scheme: &str, field: &str| {
        cli(&peer.state, &["--peer", &format!("{scheme}://{}", peer.about(field)), "peer"]).code == 0
    };
    let both = Peer::start(folder.path(), "both", &["--api", "127.0.0.1:0", "--api-tls", "127.0.0.1:0"]);
    assert!(asks(&both, "http", "api") && asks(&both, "https", "api_tls") && !asks(&both, "http", "api_tls"));
    let alone = Peer::start(folder.path(), "alone", &["--api-tls", "127.0.0.1:0"]);
    assert!(asks(&alone, "https", "api") && !asks(&alone, "http", "api"));
    assert!(cli(&alone.state, &["page"]).ok().out.starts_with("https://"));
}

#[test]
fn this_build_and_the_release_join_each_other_during_an_upgrade() {
    let Some(release) = super::upgrade::last_release() else { return };
    join_each_other(&release);
}

#[test]
#[ignore = "it runs in deploy/test long"]
fn this_build_and_the_second_release_join_each_other() {
    join_each_other(&super::upgrade::second_release());
}

fn join_each_other(release: &Path) {
    let old = |name| Plan { binary: release.into(), ..Plan::new(name) };
    for plans in [[old("alpha"), Plan::new("beta")], [Plan::new("alpha"), old("beta")]] {
        let mesh = Mesh::start(plans);
        succeeded(mesh.state("beta"), &submit(mesh.state("beta"), "run: [\"true\"]\n"));
    }
}
