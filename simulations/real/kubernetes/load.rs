//! What the API server bears: lists in pages, reads that do not grow with the number of jobs, and bursts of starts.

use std::sync::atomic::Ordering;

use starling::backends::Backend;
use starling::backends::conformance::{Ear, key, script, wait_until};
use starling::base::Span;
use starling::model::Outcome;

use super::backend::{Desk, lines, wait_until_async};
use super::ground::{Ground, JOBS, NODES, block_on};
use super::proxy::{Fault, Proxy};

pub fn lists_come_in_pages() {
    block_on(async {
        let ground = Ground::make().await;
        let proxy = Proxy::start().await;
        let desk = Desk::new(&ground, &proxy.url(), "pages", |c| c.access.page = Some(2)).await;
        let found = desk.backend.discover().await.expect("finds Kubernetes");
        assert_eq!(found.nodes.iter().map(|n| n.count).sum::<u32>(), NODES);
        assert!(proxy.pages.load(Ordering::SeqCst) >= 2, "the third node is on a page of its own");
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let go = ground.shared().join("go");
        let wait = format!("while [ ! -f {} ]; do sleep 0.05; done; exit $STARLING_EPOCH", go.display());
        let keys = [1, 2, 3].map(key);
        for key in keys {
            desk.go(key, script(&wait)).await;
            ear.started(key).await;
        }
        // Every list is taken again, and what it began with is gone before its second page: again, from the start.
        let before = proxy.pages.load(Ordering::SeqCst);
        proxy.expire_pages(3);
        proxy.set(Fault::WatchesExpired);
        proxy.cut();
        wait_until("lists went on", || proxy.pages.load(Ordering::SeqCst) >= before + 6).await;
        proxy.set(Fault::None);
        std::fs::write(&go, "").expect("go");
        for key in keys {
            let code = i32::try_from(key.epoch.0).expect("a code");
            assert_eq!(ear.ended(key).await, Outcome::Exited(code));
        }
    });
}

pub fn reads_do_not_grow_with_jobs() {
    block_on(async {
        let ground = Ground::make().await;
        let proxy = Proxy::start().await;
        let desk = Desk::new(&ground, &proxy.url(), "reads", |c| c.interval = Span::millis(200)).await;
        let (mut ear, _) = Ear::adopt(&*desk.backend).await;
        let (starts, go) = (ground.shared().join("starts"), ground.shared().join("go"));
        let text =
            format!("echo x >> {}; while [ ! -f {} ]; do sleep 0.3; done", starts.display(), go.display());
        let mut running = 0;
        for wanted in [1_u8, 6] {
            for n in running..wanted {
                desk.go(key(n + 1), script(&text)).await;
            }
            for n in running..wanted {
                ear.started(key(n + 1)).await;
            }
            running = wanted;
            wait_until("all run", || lines(&starts).len() == usize::from(wanted)).await;
            // A pod's log is opened once its kubelet reports it as running, which can be seconds after it started.
            let followed = || proxy.followed.lock().expect("a lock").len();
            wait_until("all logs are followed", || followed() == usize::from(wanted)).await;
            // What their start asks for is over when looks alone are left.
            let count = || (proxy.calls.load(Ordering::SeqCst), proxy.pulses.load(Ordering::SeqCst));
            let mut last = count();
            wait_until("only looks are left", || {
                let (calls, pulses) = count();
                let quiet = pulses >= last.1 + 5 && calls - last.0 == pulses - last.1;
                if pulses >= last.1 + 5 {
                    last = (calls, pulses);
                }
                quiet
            })
            .await;
            let (calls, pulses) = count();
            wait_until("ten looks", || count().1 >= pulses + 10).await;
            let (more, looks) = (count().0 - calls, count().1 - pulses);
            assert!(more <= looks + 4, "{more} calls in {looks} looks at {wanted} jobs");
        }
        std::fs::write(&go, "").expect("go");
        for n in 0..running {
            assert_eq!(ear.ended(key(n + 1)).await, Outcome::Exited(0));
        }
    });
}

/// A start creates a suspended Job, and releases it with a later call.
pub fn the_first_jobs_of_a_burst_do_not_wait_for_the_last() {
    const BURST: u8 = 40;
    block_on(async {
        let ground = Ground::make().await;
        let desk = Desk::new(&ground, &ground.url, "burst", |_| {}).await;
        let _ear = Ear::adopt(&*desk.backend).await;
        // Each takes a whole node, so that most pods cost the machine nothing.
        let mut spec = script("sleep 600");
        spec.resources.gpus = 4;
        for n in 1..=BURST {
            desk.go(key(n), spec.clone()).await;
        }
        wait_until_async("all Jobs are released", async || {
            let jobs = ground.list(JOBS).await;
            let suspended = jobs.iter().filter(|job| job["spec"]["suspend"] == true).count();
            assert!(suspended <= 8, "{suspended} of {} Jobs are half started", jobs.len());
            jobs.len() == usize::from(BURST) && suspended == 0
        })
        .await;
    });
}
