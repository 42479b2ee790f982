//! A usage history for tests.

use std::path::Path;
use std::sync::Arc;

use starling_base::{Epoch, JobId, Now, WallTime};
use starling_client::documents::wall_now;
use starling_model::Outcome;
use starling_peering::PeerHandle;
use starling_peering::eventlog::archive::Archive;
use starling_peering::usage::{HOUR_MS, UsageLog};
use starling_protocol::api::AttemptKey;
use starling_protocol::usage::AttemptUsage;

use super::Fake;

/// A cluster that ran attempts of these tenants and GPUs, each for an hour that ended so many hours ago.
fn cluster(name: &str, folder: &Path, now_ms: u64, attempts: &[(&str, u64, u64)]) -> Arc<Fake> {
    let fake = Fake::new(name);
    let (log, starter) = UsageLog::new(Arc::new(Archive::new(folder)));
    for (n, (tenant, gpus, hours_ago)) in attempts.iter().enumerate() {
        let end_ms = now_ms - hours_ago * HOUR_MS;
        log.note(AttemptUsage {
            key: AttemptKey { job: JobId([n as u8; 20]), epoch: Epoch(1) },
            tenant: (*tenant).into(),
            user: Some("<i>ada</i>".into()),
            model: Some("H100".into()),
            gpus_milli: gpus * 1_000,
            inference: false,
            priority: 50,
            first: true,
            queued_at: Some(WallTime(end_ms - HOUR_MS - 5_000)),
            placed_at: None,
            held_at: None,
            started_at: Some(WallTime(end_ms - HOUR_MS)),
            end: Some((Outcome::Exited(0), WallTime(end_ms))),
        });
    }
    let report = fake.view().members[&fake.me].report.clone().expect("a report");
    let mut site = report.capacity.clone().expect("a capacity");
    site.price_milli = 2_000;
    let clock = move || Now { mono: starling_base::Instant(0), wall: WallTime(now_ms) };
    starter.start(site, Vec::new(), Box::new(|_| None), clock).expect("starts");
    fake.state.lock().expect("state").usage = Some(log);
    fake
}

/// Peer `a` of a mesh in which `a` and `b` have a history in these folders, and `c` does not answer.
pub fn mesh(at_a: &Path, at_b: &Path) -> Arc<Fake> {
    let now_ms = wall_now().0;
    let a = cluster("a", at_a, now_ms, &[("vision", 4, 1), ("speech", 1, 3)]);
    let b = cluster("b", at_b, now_ms, &[("vision", 2, 1), ("vision", 5, 5)]);
    b.knows("a", None);
    a.knows("b", Some(crate::router(b)));
    a.knows("c", None);
    a
}
