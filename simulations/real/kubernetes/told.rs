//! What the backend tells while an attempt waits, how it ends beside its outcome, and what the nodes have.

use starling::backends::conformance::{self, Ear, key, script};
use starling::base::{Bytes, WallTime};
use starling::core::BackendEvent;
use starling::core::api::{AttemptKey, NodesNews};
use starling::model::Outcome;
use starling::model::staging::{Part, PartKind, PartState};

use super::backend::{Desk, lines, wait_until_async};
use super::cluster::control;
use super::ground::{GATEWAY, Ground, PODS, SHELL_IMAGE, block_on};

/// Only node1 has it.
const RARE_IMAGE: &str = "localhost/rare:1";

/// A script that the kernel kills for its memory. A child goes first, because containerd may drop the reason when it
/// learns of the kill and of the container's end at the same moment.
pub const HUNGRY: &str = "dd if=/dev/zero of=/dev/null bs=500M count=1; sleep 3; kill -9 $$";

/// The next that is told of such a part of an attempt, and of which this is true.
pub async fn part(ear: &mut Ear, of: AttemptKey, kind: PartKind, wanted: impl Fn(&Part) -> bool) -> Part {
    ear.first(|event| match event {
        BackendEvent::Staging { key, staging } if *key == of => {
            staging.parts.iter().find(|p| p.kind == kind && wanted(p)).cloned()
        }
        _ => None,
    })
    .await
}

pub fn what_it_waits_for_and_how_long() {
    block_on(async {
        let ground = Ground::make().await;
        for (n, guard) in [(1, true), (2, false)] {
            let desk = Desk::new(&ground, &ground.url, &format!("waits-{n}"), |c| {
                c.guard_image = c.guard_image.take().filter(|_| guard);
            })
            .await;
            let (mut ear, _) = Ear::adopt(&*desk.backend).await;
            ground.set_full(true).await;
            let mut spec = script("exit 6");
            spec.on_lost_contact.grace = spec.on_lost_contact.grace.filter(|_| guard);
            desk.go(key(n), spec).await;
            let waits = part(&mut ear, key(n), PartKind::Room, |_| true).await;
            assert_eq!((waits.state, waits.to), (PartState::Waits, None), "{waits:?}");
            assert!(waits.note.starts_with("Unschedulable: 0/3 nodes are available"), "{waits:?}");
            ground.set_full(false).await;
            let (started_at, ended) = ear
                .first(|event| match event {
                    BackendEvent::Ended { key: k, outcome, started_at, at } if *k == key(n) => {
                        Some((*started_at, (outcome.clone(), *at)))
                    }
                    _ => None,
                })
                .await;
            assert_eq!(ended.0, Outcome::Exited(6));
            let waited_from = waits.from.expect("since when");
            let started_at: WallTime = started_at.expect("when it started");
            assert!(waited_from <= started_at && started_at <= ended.1, "{started_at:?} {ended:?}");
        }
    });
}

pub fn that_it_was_killed_for_memory() {
    block_on(async {
        let ground = Ground::make().await;
        for (n, guard) in [(1, true), (2, false)] {
            let mut desk = Desk::new(&ground, &ground.url, &format!("memory-{n}"), |c| {
                c.guard_image = c.guard_image.take().filter(|_| guard);
            })
            .await;
            let (mut ear, _) = Ear::adopt(&*desk.backend).await;
            let mut spec = script(HUNGRY);
            spec.resources.memory = Bytes::mib(64);
            spec.on_lost_contact.grace = spec.on_lost_contact.grace.filter(|_| guard);
            desk.go(key(n), spec).await;
            // Again after a restart of the peer: the end may not have been taken yet.
            for again in [false, true] {
                if again {
                    drop(ear);
                    conformance::Subject::restart(&mut desk).await;
                    ear = Ear::adopt(&*desk.backend).await.0;
                }
                let note = ear
                    .first(|event| match event {
                        BackendEvent::Note { key: k, text } if *k == key(n) => Some(text.clone()),
                        BackendEvent::Ended { .. } => panic!("its note comes first"),
                        _ => None,
                    })
                    .await;
                assert_eq!(note, "killed for memory: OOMKilled; it may take 64 MiB");
                assert_eq!(ear.ended(key(n)).await, Outcome::Signaled(9));
            }
        }
    });
}

/// The others' programs wait with it, and its pull is told.
pub fn a_gang_waits_for_an_image_that_is_late_on_one_node() {
    block_on(async {
        let ground = Ground::make().await;
        let desk = Desk::new(&ground, &ground.url, "late", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        // Two nodes have the image. The third asks a registry that never answers.
        let registry = std::net::TcpListener::bind((GATEWAY, 0)).expect("a port");
        let image = format!("{}/late:1", registry.local_addr().expect("an address"));
        let give = |node: &str| control("ctr", &[node, "images", "tag", SHELL_IMAGE, &image]);
        give("node1");
        give("node2");
        let starts = ground.shared().join("starts");
        let mut gang = script(&format!("echo $RANK >> {}", starts.display()));
        (gang.nodes, gang.resources.gpus, gang.image) = (3, 4, Some(image.clone()));
        desk.go(key(1), gang).await;
        let comes = part(&mut ear, key(1), PartKind::Image, |_| true).await;
        assert_eq!((comes.state, &comes.name), (PartState::Comes, &image));
        wait_until_async("the other two run", async || {
            ground.list(PODS).await.iter().filter(|p| p["status"]["phase"] == "Running").count() == 2
        })
        .await;
        // Their guards have asked at least once more by then.
        tokio::time::sleep(std::time::Duration::from_secs(2)).await;
        assert_eq!(lines(&starts), [] as [&str; 0], "none begins before all can");
        give("node3");
        drop(registry);
        assert_eq!(ear.ended(key(1)).await, Outcome::Exited(0));
        assert_eq!(lines(&starts).len(), 3);
    });
}

pub fn nodes_and_images_as_they_change() {
    block_on(async {
        let ground = Ground::make().await;
        let desk = Desk::new(&ground, &ground.url, "nodes", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let news = |event: &BackendEvent| match event {
            BackendEvent::Nodes(news) => Some((**news).clone()),
            _ => None,
        };
        let size = |told: &NodesNews, name: &str| told.images.iter().find(|i| i.name == name).map(|i| i.size);
        let told = ear.first(|e| news(e).filter(|n| size(n, SHELL_IMAGE).is_some())).await;
        assert_eq!((size(&told, RARE_IMAGE), told.out.is_empty()), (None, true), "{told:?}");
        // The nodes that lack the rare image take nothing any more.
        for node in ["node2", "node3"] {
            ground.set_cordoned(node, true).await;
        }
        let told = ear.first(|e| news(e).filter(|n| n.out.nodes.len() == 2)).await;
        let out: Vec<_> = told.out.nodes.iter().map(|n| (n.name.as_str(), n.why.as_str())).collect();
        assert_eq!(out, [("node2", "cordoned"), ("node3", "cordoned")]);
        let node = ground.call("GET", "/api/v1/nodes/node1", None).await.expect("a node");
        let mut images = node["status"]["images"].as_array().into_iter().flatten();
        let rare = images.find(|i| i["names"].to_string().contains(RARE_IMAGE)).expect("the rare image");
        assert_eq!(size(&told, RARE_IMAGE), Some(Bytes(rare["sizeBytes"].as_u64().expect("a size"))));
        for node in ["node2", "node3"] {
            ground.set_cordoned(node, false).await;
        }
        let told = ear.first(|e| news(e).filter(|n| n.out.is_empty() && !n.images.is_empty())).await;
        assert_eq!(size(&told, RARE_IMAGE), None, "not every node has it: {told:?}");
    });
}
