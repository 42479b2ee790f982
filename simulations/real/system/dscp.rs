//! The DSCP marks on real packets, captured in a network namespace of the test. It needs root.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use nix::sys::socket::{self, AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, sockopt};

use super::harness::*;
use super::mesh::{Mesh, Plan};
use super::round_trip::train;
use super::service_calls::{self, SERVE};

const CLASSES: &str = "dscp_control = 'EF'\ndscp_services = 'AF41'\ndscp_transfers = 8\n";
const UDP: u8 = 17;

struct Packet {
    version: u8,
    protocol: u8,
    dscp: u8,
    ecn: u8,
    ports: (u16, u16),
    payload: Vec<u8>,
}

impl Packet {
    /// None unless it is TCP or UDP.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let version = bytes[0] >> 4;
        let (class, protocol, rest) = match version {
            4 => (bytes[1], bytes[9], &bytes[4 * usize::from(bytes[0] & 15)..]),
            _ => ((bytes[0] << 4) | (bytes[1] >> 4), bytes[6], bytes.get(40..)?),
        };
        let header = match protocol {
            6 => 4 * usize::from(rest[12] >> 4),
            UDP => 8,
            _ => return None,
        };
        let port = |at: usize| u16::from_be_bytes([rest[at], rest[at + 1]]);
        let (ports, payload) = ((port(0), port(2)), rest[header..].to_vec());
        Some(Self { version, protocol, dscp: class >> 2, ecn: class & 3, ports, payload })
    }
}

/// Moves this thread and its later children into a new namespace, and returns a socket that gets all packets there.
fn capture() -> OwnedFd {
    unshare(CloneFlags::CLONE_NEWNET).expect("it needs root");
    assert!(Command::new("ip").args(["link", "set", "lo", "up"]).status().expect("iproute2").success());
    let all = socket::socket(
        AddressFamily::Packet,
        SockType::Datagram,
        SockFlag::SOCK_CLOEXEC,
        SockProtocol::EthAll,
    );
    let all = all.expect("a packet socket");
    socket::setsockopt(&all, sockopt::RcvBufForce, &(128 << 20)).expect("room for all packets");
    all
}

/// The packets with a payload since the last call.
fn drain(capture: &OwnedFd) -> Vec<Packet> {
    let (mut packets, mut buffer) = (Vec::new(), [0; 2_048]);
    while let Ok(length) = socket::recv(capture.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
        packets.extend(Packet::parse(&buffer[..length]).filter(|packet| !packet.payload.is_empty()));
    }
    packets
}

/// Runs a job and a service at beta through alpha. Returns each kind of sender, with the classes that its packets had
/// one after the other. TCP connections between peers are known by the protocol that their TLS greeting names.
fn marks(version: u8, alpha: Plan, beta: Plan) -> BTreeSet<(String, Vec<u8>)> {
    let capture = capture();
    let mesh = Mesh::start([alpha, beta]);
    mesh.agree();
    let mut packets = drain(&capture);
    // The request to join is not marked.
    packets.retain(|packet| packet.protocol != UDP);
    let (state, project) = (mesh.state("alpha"), tempfile::tempdir().expect("a folder"));
    service_calls::apply(
        state,
        project.path(),
        SERVE,
        "placement: {clusters: [beta]}\nservice: {ready: /health}",
    )
    .ok();
    train(mesh.folder.path(), state, &["--cluster", "beta"]);
    service_calls::serves(state, 1, 1);
    let (url, key) = service_calls::address_and_key(state);
    until("the service answers", || service_calls::call(&url, &key, 1));
    packets.extend(drain(&capture));

    let mut senders: BTreeMap<_, (String, Vec<u8>)> = BTreeMap::new();
    for packet in &packets {
        let (from, to) = packet.ports;
        let names = |name: &&str| packet.payload.windows(name.len()).any(|part| part == name.as_bytes());
        let greeting = ["starling-data", "starling-services", "starling-packets"].into_iter().find(names);
        let kind = match greeting.filter(|_| packet.payload.starts_with(&[22, 3])) {
            _ if packet.protocol == UDP => "udp".to_owned(),
            _ if url.contains(&format!(":{from}/")) => "ingress".to_owned(),
            Some(name) => {
                senders
                    .entry((packet.protocol, (to, from)))
                    .or_insert((format!("{name} accepted"), Vec::new()));
                format!("{name} dialled")
            }
            None => "other".to_owned(),
        };
        let (kind, classes) = senders.entry((packet.protocol, packet.ports)).or_insert((kind, Vec::new()));
        assert!(kind == "other" || packet.version == version, "{kind} uses IPv{}", packet.version);
        classes.push(packet.dscp);
        classes.dedup();
    }
    let mut datagrams = packets.iter().filter(|packet| packet.protocol == UDP).peekable();
    assert!(datagrams.peek().is_none() || datagrams.any(|packet| packet.ecn != 0), "QUIC keeps its ECN bits");
    senders.into_values().collect()
}

fn plan(name: &'static str, listen: &str, ingress: &str, network: &str) -> Plan {
    let tables = format!("[ingress]\nlisten = '{ingress}:0'\n[network]\n{network}");
    Plan { listen: format!("{listen}:0"), tables, ..Plan::new(name) }
}

fn check(mut found: BTreeSet<(String, Vec<u8>)>, expected: &[(&str, &[u8])]) {
    for (kind, classes) in expected {
        assert!(
            found.remove(&(kind.to_string(), classes.to_vec())),
            "no {kind} with {classes:?} in {found:?}"
        );
    }
    // A connection can end before its handshake does.
    found.retain(|(kind, classes)| !(kind.ends_with("accepted") && classes.iter().all(|class| *class == 0)));
    assert!(found.is_empty(), "{found:?}");
}

const ALL_MARKED: [(&str, &[u8]); 7] = [
    ("udp", &[46]),
    ("ingress", &[34]),
    ("starling-services dialled", &[34]),
    ("starling-services accepted", &[0, 34]),
    ("starling-data dialled", &[8]),
    ("starling-data accepted", &[0, 8]),
    ("other", &[0]),
];

#[test]
fn each_kind_of_traffic_has_its_class_over_ipv4_also_from_a_dual_stack_socket() {
    let beta =
        Plan { keys: "advertise = '127.0.0.1'\n".into(), ..plan("beta", "[::]", "127.0.0.1", CLASSES) };
    check(marks(4, plan("alpha", "127.0.0.1", "127.0.0.1", CLASSES), beta), &ALL_MARKED);
}

#[test]
fn each_kind_of_traffic_has_its_class_over_ipv6() {
    let [alpha, beta] = ["alpha", "beta"].map(|name| plan(name, "[::1]", "[::1]", CLASSES));
    check(marks(6, alpha, beta), &ALL_MARKED);
}

#[test]
fn a_link_over_tcp_is_control_traffic_and_the_rest_is_unmarked_by_default() {
    let [alpha, beta] = [("alpha", true), ("beta", false)].map(|(name, udp)| {
        plan(name, "127.0.0.1", "127.0.0.1", &format!("dscp_control = 'CS6'\nudp = {udp}\n"))
    });
    let mut found = marks(4, alpha, beta);
    // Alpha may try UDP before beta's link arrives.
    found.remove(&("udp".into(), vec![48]));
    let unmarked = ["ingress", "starling-services dialled", "starling-data dialled", "other"];
    let mut expected = unmarked.map(|kind| (kind, &[0u8][..])).to_vec();
    // The unmarked one is the request to join.
    expected.extend([("starling-packets dialled", &[48u8][..]), ("starling-packets dialled", &[0][..])]);
    expected.push(("starling-packets accepted", &[0, 48]));
    check(found, &expected);
}
