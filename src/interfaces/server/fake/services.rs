//! Inference services for tests.

use serde_json::json;
use starling_base::{JobId, WallTime};
use starling_client::documents::ServiceDocument;
use starling_serving::file::GRACE_DEFAULT;
use starling_serving::{Service, ServiceFile};

/// A new service with a minimum of two replicas, as it is stored.
pub fn stored(name: &str, tenant: &str) -> Service {
    let text = format!("name: {name}\ntenant: {tenant}\nrun: x\nservice: {{ready: /health, replicas: 2}}\n");
    let file = ServiceFile::parse(text.as_bytes(), GRACE_DEFAULT).expect("a service file");
    Service::new(file.job, file.settings, WallTime(0)).expect("a service")
}

/// The service `chat`, whose requests enter at `alpha` and `beta`, and whose two replicas run at `beta`.
pub fn document() -> ServiceDocument {
    let replica = |number: u8| {
        json!({ "number": number, "revision": 1, "state": "ready", "class": "protected",
            "job": JobId([number; 20]), "cluster": "beta" })
    };
    let cluster = |name: &str, ready: u32, rate: f64, p99: f64| {
        json!({ "cluster": name, "ready": ready, "slots": 8 * ready, "busy": 7 * ready, "queued": 3,
            "requests_per_second": rate, "errors_per_second": 0.2, "rejected_per_second": 0.1,
            "first_byte_p50_ms": 40.0, "first_byte_p99_ms": p99 })
    };
    let document = json!({
        "name": "chat", "tenant": "lab", "state": "ready", "revision": 1, "min": 2, "max": 4, "ready": 2,
        "plan": { "controller": "alpha", "wanted": 3, "reasons": ["Demand needs 3 replicas."],
            "replicas": [replica(1), replica(2)] },
        "clusters": [cluster("alpha", 0, 10.0, 950.0), cluster("beta", 2, 2.5, 120.0)],
        "revisions": [{ "number": 1, "created_at_ms": 0 }], "keys": ["web"],
    });
    serde_json::from_value(document).expect("a service's document")
}
