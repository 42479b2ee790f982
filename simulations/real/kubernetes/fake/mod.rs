//! Faults that a real cluster cannot be made to show, against a fake API server whose pods are plain processes.

mod controllers;
mod server;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::json;
use starling::backends::conformance::{Ear, key, wait_until};
use starling::base::Span;
use starling::model::Outcome;
use tokio_util::sync::DropGuard;

use self::controllers::{Controllers, Wishes};
use self::server::Server;
use super::absence::noted;
use super::backend::{Desk, lines};
use super::ground::{Ground, block_on};
use super::speed::Other;

struct Fake {
    server: Arc<Server>,
    wishes: Arc<Wishes>,
    _playing: DropGuard,
    ground: Ground,
    _folder: tempfile::TempDir,
}

impl Fake {
    /// A cluster of one node.
    async fn make() -> Self {
        let folder = tempfile::Builder::new().prefix("starling-fake.").tempdir().expect("a folder");
        let server = Server::start(folder.path().join("logs")).await;
        let ground = Ground::of_fake(server.url()).await;
        let has = json!({ "cpu": "16", "memory": "64Gi", "pods": "110" });
        let ready = json!({ "type": "Ready", "status": "True", "reason": "KubeletReady" });
        let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": controllers::NODE },
            "status": { "allocatable": has, "capacity": has, "conditions": [ready] } });
        ground.call("POST", "/api/v1/nodes", Some(&node)).await.expect("a node");
        let controllers = Controllers::new(ground.admin.clone(), folder.path().to_owned());
        let wishes = controllers.wishes.clone();
        Self { server, wishes, _playing: controllers.play().drop_guard(), ground, _folder: folder }
    }
}

/// Kubernetes documents that its Job controller may start a pod twice, but it cannot be provoked to.
pub fn a_pod_that_is_started_twice_runs_once() {
    block_on(async {
        let Fake { ground, wishes, .. } = &Fake::make().await;
        wishes.twice.store(true, Ordering::SeqCst);
        let desk = Desk::new(ground, &ground.url, "twice", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        desk.go(key(1), noted(ground, 0)).await;
        ear.started(key(1)).await;
        wait_until("both pods were started", || wishes.started.load(Ordering::SeqCst) >= 2).await;
        fs::write(ground.shared().join("go"), "").expect("go");
        let outcome = ear.ended(key(1)).await;
        assert_eq!(lines(&ground.shared().join("starts")).len(), 1, "{outcome:?}");
        assert_eq!(outcome, Outcome::Exited(0));
    });
}

/// A node dies while nobody watches, and the API server loses its pods without any trace of their deletion.
pub fn a_pod_that_went_while_nobody_watched_is_missed() {
    block_on(async {
        let Fake { ground, wishes, server, .. } = &Fake::make().await;
        let desk = Desk::new(ground, &ground.url, "missed", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let mut spec = noted(ground, 0);
        spec.on_lost_contact.grace = Some(Span::secs(60));
        desk.go(key(1), spec).await;
        ear.started(key(1)).await;
        server.set_down(true);
        wishes.power_cut.store(true, Ordering::SeqCst);
        wait_until("the power is cut", || !wishes.power_cut.load(Ordering::SeqCst)).await;
        server.lose("pods");
        server.set_down(false);
        let _fast = Other::rate(11);
        let outcome = ear.ended(key(1)).await;
        assert!(matches!(&outcome, Outcome::Stopped(why) if why.contains("its pod is gone")), "{outcome:?}");
        fs::write(ground.shared().join("go"), "").expect("go");
    });
}
