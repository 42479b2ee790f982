//! Real endpoints in a mesh that becomes large and then small again.

use super::*;

/// Peers whose names begin so take a mesh of more than this many for a large one, which keeps the test quick.
pub(super) const PREFIX: &str = "large-";
pub(super) const FULL_MESH_MAX: usize = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mesh_changes_its_gossip_as_it_grows_and_shrinks() {
    const PEERS: usize = FULL_MESH_MAX + 2;
    let mut nodes = vec![Node::first(&format!("{PREFIX}0")).await];
    for n in 1..PEERS {
        let at = &nodes[n - 1];
        nodes.push(Node::join(&format!("{PREFIX}{n}"), at, &at.token()).await.expect("a good token"));
    }
    for node in &nodes {
        node.until("everybody alive, with a report", |view| all_alive(view, PEERS)).await;
    }
    let hear_all = async |nodes: &[Node], origin: usize, running: u32| {
        let queue = QueueReport { running, ..QueueReport::default() };
        nodes[origin].mesh.publish(Facet::Queue(queue)).expect("sane");
        let heard = |view: &View| {
            Some(view.members.get(&nodes[origin].name)?.report.as_ref()?.queue.as_ref()?.running)
        };
        for node in nodes {
            node.until("the new queue", |view| heard(view) == Some(running)).await;
        }
    };
    hear_all(&nodes, 0, 1).await;
    assert!(nodes.iter().all(|node| node.mesh.is_sparse()));
    assert_eq!(nodes[PEERS - 1].mesh.counters().get("gossip_heard_queue"), None, "chitchat is paused");
    let gone = nodes.split_off(FULL_MESH_MAX);
    let names: Vec<PeerName> = gone.iter().map(|node| node.name.clone()).collect();
    futures::future::join_all(gone.into_iter().map(Node::stop)).await;
    for name in names {
        nodes[0].until("it is missed", |view| liveness(view, name.as_str()) == Some(Liveness::Lost)).await;
        nodes[0].mesh.members().remove(&name, &*nodes[0].identity).expect("a member");
    }
    for node in &nodes {
        node.until("a small mesh", |view| all_alive(view, FULL_MESH_MAX)).await;
        assert!(!node.mesh.is_sparse());
    }
    hear_all(&nodes, 1, 2).await;
    futures::future::join_all(nodes.into_iter().map(Node::stop)).await;
}
