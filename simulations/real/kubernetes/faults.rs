//! Honest absence: whatever the way to the API server does, no attempt is lost or started twice. Starts are counted
//! from what the jobs wrote.

use std::fs;
use std::sync::atomic::Ordering;
use std::time::Duration;

use starling::backends::Backend;
use starling::backends::conformance::{self, Ear, key, script};
use starling::model::Outcome;

use super::backend::{Desk, jobs, lines, wait_until_async};
use super::ground::{Ground, PODS, block_on, has_condition, job_path};
use super::proxy::{Fault, Proxy};

pub fn a_bad_network_loses_nothing_and_starts_nothing_twice() {
    block_on(async {
        let ground = Ground::make().await;
        let proxy = Proxy::start().await;
        let desk = Desk::new(&ground, &proxy.url(), "network", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let (starts, go) = (ground.shared().join("starts"), ground.shared().join("go"));
        let text = format!(
            "echo $STARLING_JOB_ID >> {}; while [ ! -f {} ]; do sleep 0.05; done; exit 3",
            starts.display(),
            go.display()
        );
        let faults = [
            Fault::Slow(Duration::from_secs(2)),
            Fault::Reset,
            Fault::Truncate,
            Fault::Error,
            Fault::EmptyLists,
            Fault::Twice,
            Fault::Skew,
        ];
        // Each begins under a fault, and lives through all that follow.
        for (n, fault) in (1..).zip(faults) {
            tracing::info!(n, ?fault, "a fault");
            proxy.set(fault);
            desk.go(key(n), script(&text)).await;
            let from = proxy.requests.load(Ordering::SeqCst);
            conformance::wait_until("the peer has asked under it", || {
                proxy.requests.load(Ordering::SeqCst) > from + 5
            })
            .await;
            proxy.set(Fault::None);
            tracing::info!(n, "healed");
            ear.started(key(n)).await;
        }
        // Every watch is too old now, and the server asks for patience.
        proxy.set(Fault::CompactedAndEmpty);
        proxy.cut();
        let from = proxy.requests.load(Ordering::SeqCst);
        conformance::wait_until("lists were asked for", || proxy.requests.load(Ordering::SeqCst) > from + 10)
            .await;
        proxy.throttle(5);
        conformance::wait_until("it was told to wait", || proxy.throttled.load(Ordering::SeqCst) >= 5).await;
        proxy.set(Fault::None);
        fs::write(&go, "").expect("go");
        for n in 1..=7 {
            assert_eq!(ear.ended(key(n)).await, Outcome::Exited(3), "{n}");
        }
        let mut all = lines(&starts);
        all.sort();
        all.dedup();
        assert_eq!((lines(&starts).len(), all.len()), (7, 7), "each once");
    });
}

pub fn a_server_that_is_away_ends_nothing() {
    block_on(async {
        let ground = Ground::make().await;
        let proxy = Proxy::start().await;
        let desk = Desk::new(&ground, &proxy.url(), "away", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let (starts, go) = (ground.shared().join("starts"), ground.shared().join("go"));
        let text =
            format!("echo x >> {}; while [ ! -f {} ]; do sleep 0.05; done", starts.display(), go.display());
        desk.go(key(1), script(&text)).await;
        ear.started(key(1)).await;
        proxy.set_away(true);
        let why = ear.closed().await;
        assert!(why.starts_with("unknown: Kubernetes does not answer"), "{why}");
        // It ends while the server is away: its guard says so.
        fs::write(&go, "").expect("go");
        proxy.set_away(false);
        assert_eq!(ear.ended(key(1)).await, Outcome::Exited(0));
        assert_eq!(lines(&starts).len(), 1);
    });
}

/// Deleted while the peer is away: its Job stays until the result is kept.
pub fn a_ttl_that_deletes_what_finished_runs_nothing_again() {
    block_on(async {
        let ground = Ground::make().await;
        let mut desk = Desk::new(&ground, &ground.url, "ttl", |_| {}).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let (starts, go) = (ground.shared().join("starts"), ground.shared().join("go"));
        let text = format!(
            "echo x >> {}; while [ ! -f {} ]; do sleep 0.05; done; exit 4",
            starts.display(),
            go.display()
        );
        desk.go(key(1), script(&text)).await;
        ear.started(key(1)).await;
        drop(ear);
        desk.backend.shutdown().await;
        fs::write(&go, "").expect("go");
        let path = job_path(key(1));
        wait_until_async("its Job has failed", async || {
            has_condition(&ground.call("GET", &path, None).await.expect("its Job"), "Failed")
        })
        .await;
        // As the TTL controller does: dependents first, then the Job, which our finalizer keeps.
        ground.call("DELETE", PODS, None).await.expect("deleted");
        wait_until_async("its pod is gone", async || ground.list(PODS).await.is_empty()).await;
        ground.call("DELETE", &path, None).await.expect("deleted");
        conformance::Subject::restart(&mut desk).await;
        let (mut ear, running) = Ear::adopt(&*desk.backend).await;
        assert_eq!(running, [key(1)]);
        assert_eq!(ear.ended(key(1)).await, Outcome::Exited(4), "the Job still says how it ended");
        assert_eq!(lines(&starts).len(), 1);
        desk.backend.command(starling::core::BackendCommand::Forget { key: key(1) }).await;
        super::backend::none_left(&ground).await;
        assert!(jobs(&ground).await.is_empty());
    });
}
