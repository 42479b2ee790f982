//! The data service's metrics.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use starling_data::{Store, StoredTree};

#[derive(Clone, Default)]
pub(super) struct Metrics {
    pub fetches: Counter,
    pub failed_fetches: Counter,
    pub fetched_bytes: Counter,
    pub tcp_connections: Counter,
    pub udp_connections: Counter,
    pub collected: Counter,
}

impl Metrics {
    pub fn register(&self, store: &Store, registry: &mut Registry) {
        let registry = registry.sub_registry_with_prefix("starling_data");
        for (name, help, counter) in [
            ("fetches", "Trees fetched from other peers", &self.fetches),
            ("failed_fetches", "Fetches that no holder could serve", &self.failed_fetches),
            ("fetched_bytes", "File content received in completed fetches", &self.fetched_bytes),
            ("tcp_connections", "Connections made to other peers' stores over TCP", &self.tcp_connections),
            ("udp_connections", "Connections made to other peers' stores over QUIC", &self.udp_connections),
            ("collected_trees", "Unused trees deleted by periodic collection", &self.collected),
        ] {
            registry.register(name, help, counter.clone());
        }
        let trees = store.list();
        let sum = |of: fn(&StoredTree) -> u64| trees.iter().map(of).fold(0, u64::saturating_add);
        for (name, help, value) in [
            ("trees", "Trees in the store", sum(|_| 1)),
            ("damaged_trees", "Stored trees in which a read found corruption", sum(|t| t.damaged.into())),
            ("stored_bytes", "Sum of the sizes of stored trees, which may share files", sum(|t| t.bytes)),
            (
                "pinned_bytes",
                "Sum of the sizes of trees that records refer to",
                sum(|t| t.bytes * u64::from(t.pinned)),
            ),
        ] {
            registry.register(name, help, ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)));
        }
    }
}
