//! The settings, nodes and reports of made-up peers. Each simulation changes the fields that it is about.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_base::{Bytes, Instant, MilliCpu, PeerName, Span, StoreId};
use starling_model::report::{BuildReport, CapacityReport, HealthReport, Liveness, MemberView};
use starling_model::{NodeCapacity, Report};
use starling_protocol::CoreConfig;
use starling_protocol::message::SPEAKS;

/// `count` nodes alike.
pub fn node(model: &str, gpus: u32, count: u32, cpus: u64) -> NodeCapacity {
    NodeCapacity {
        name: "n".into(),
        count,
        gpu_model: Some(model.into()),
        gpus,
        gpu_memory: Bytes::gib(80),
        cpus: MilliCpu(cpus * 1_000),
        memory: Bytes::gib(512),
        declared: true,
    }
}

/// A peer at its first start.
pub fn config(name: PeerName, store: StoreId, nodes: Vec<NodeCapacity>) -> CoreConfig {
    CoreConfig {
        name,
        store,
        boot: 1,
        first_boot: true,
        replicas: 3,
        renew_every: Span::secs(5),
        rho_milli: 10,
        margin: Span::secs(3),
        grant_for: Span::secs(5),
        claims_max: 3,
        jobs_max: 10_000,
        rehome_after: Span::secs(600),
        retain: Span::secs(86_400),
        retain_jobs: 10_000,
        nodes,
        schedule: Default::default(),
        runs_images: false,
        allowed_tenants: Default::default(),
        policies: Default::default(),
        pace: Default::default(),
        seed: 1,
    }
}

/// A cluster that runs no images, at 2 USD per GPU hour.
pub fn capacity(region: String, nodes: Vec<NodeCapacity>) -> CapacityReport {
    CapacityReport {
        backend: "fake".into(),
        region,
        zone: String::new(),
        labels: BTreeMap::new(),
        price_milli: 2_000,
        pue_milli: 1_200,
        nodes,
        container_runtime: None,
        terms: Default::default(),
        nodes_out: Default::default(),
        slurm: None,
    }
}

/// What a healthy peer of this version reports before it has told of its queue.
pub fn report(peer: PeerName, store: StoreId, capacity: CapacityReport, heard_at: Instant) -> Report {
    Report {
        peer,
        store,
        capacity: Some(capacity),
        queue: None,
        contact: None,
        health: Some(HealthReport { boot: 1, ..HealthReport::default() }),
        build: Some(BuildReport::speaking(SPEAKS)),
        links: Vec::new(),
        data: None,
        images: None,
        alerts: None,
        heard_at,
    }
}

/// The living member that reported this.
pub fn alive(report: Report) -> MemberView {
    MemberView {
        peer: report.peer.clone(),
        store: report.store,
        witness: false,
        liveness: Liveness::Alive,
        draining: false,
        report: Some(Arc::new(report)),
    }
}
