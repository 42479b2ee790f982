//! Tests when a cluster replaces its lease record.

use starling_base::Span;
use starling_model::report::Liveness;

use super::mesh::Mesh;
use crate::lease::Lease;
use crate::testing::name;

const PEERS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// The lease of `a` after another minute.
fn later_lease(mesh: &mut Mesh) -> Lease {
    mesh.run(Span::secs(60));
    mesh.peer("a").parts.leases.newest().expect("a lease").clone()
}

fn lose(mesh: &mut Mesh, peer: &str) {
    mesh.peers.remove(&name(peer));
    mesh.set(peer, |member| member.liveness = Liveness::Lost);
}

#[test]
fn a_lease_stays_while_no_peer_can_replace_its_lost_replica() {
    for size in [3, 5] {
        let mut mesh = Mesh::new(&PEERS[..size], size);
        let before = later_lease(&mut mesh);
        lose(&mut mesh, "b");
        let after = later_lease(&mut mesh);
        assert_eq!(after.id, before.id, "with {size} peers");
        assert!(after.renewed > before.renewed);
    }
}

#[test]
fn a_lost_replica_is_not_exchanged_for_another_lost_peer() {
    let mut mesh = Mesh::new(&PEERS, 3);
    for peer in ["c", "d", "e"] {
        lose(&mut mesh, peer);
    }
    assert_eq!(later_lease(&mut mesh).id, later_lease(&mut mesh).id);
}

#[test]
fn a_lost_replica_is_replaced_once_another_peer_joins() {
    let mut mesh = Mesh::new(&PEERS[..3], 3);
    lose(&mut mesh, "b");
    let has = |lease: &Lease| ["b", "d"].map(|peer| lease.homes.iter().any(|home| home.peer == name(peer)));
    assert_eq!(has(&later_lease(&mut mesh)), [true, false]);
    mesh.join("d", "d");
    assert_eq!(has(&later_lease(&mut mesh)), [false, true]);
}
