//! The HTTP API under `/v1`.
//!
//! One table (`routes::ROUTES`) names every route; the router and the OpenAPI document are built
//! from it. Handlers see the peer only through `PeerHandle`.

mod access;
mod apply_lock;
pub(crate) mod audit;
mod batch;
mod checkpoint_interval;
mod control;
pub(crate) mod datasets;
mod doctor;
mod endpoints;
mod error;
mod events;
pub(crate) mod files;
pub(crate) mod history;
pub(crate) mod images;
mod incidents;
pub(crate) mod input;
mod job_inputs;
pub(crate) mod jobs;
mod join;
mod limits;
mod listing;
pub(crate) mod local;
mod logs;
mod membership;
pub(crate) mod mesh;
mod metrics;
mod metrics_encoder;
mod metrics_health;
mod nodes;
mod openapi;
mod operator;
mod parameters;
pub(crate) mod permission;
mod proxy;
mod reservations;
pub(crate) mod resolve;
mod resume;
pub(crate) mod round;
mod routes;
pub(crate) mod samples;
mod scope;
mod secrets;
mod service_files;
pub(crate) mod services;
mod shapes;
mod sso;
pub(crate) mod tenants;
pub(crate) mod trace;
pub(crate) mod transfers;
mod trust;
mod unreachable;
pub(crate) mod usage;
pub(crate) mod users;

#[cfg(test)]
mod access_tests;
#[cfg(test)]
#[path = "../../../simulations/system/conforms.rs"]
mod conforms;
#[cfg(test)]
mod control_tests;
#[cfg(test)]
mod openapi_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_mesh;

use std::sync::Arc;

pub use error::{ApiError, ApiResult};
pub use limits::{Address, Caller};
pub use proxy::{serve_proxy, serve_proxy_from};
pub(crate) use resolve::escape;
pub use routes::{Watched, router, router_with};
use starling_base::PeerName;
use starling_runtime::PeerHandle;

/// What every handler has: the peer, and the rights of the request's caller.
#[derive(Clone)]
pub(crate) struct Api {
    parts: Arc<Parts>,
    access: access::Access,
}

impl std::ops::Deref for Api {
    type Target = Parts;
    fn deref(&self) -> &Parts {
        &self.parts
    }
}

/// What is in it.
pub(crate) struct Parts {
    /// This peer's name.
    pub name: PeerName,
    pub handle: Arc<dyn PeerHandle>,
    pub limits: Arc<limits::Limits>,
    pub memory: Arc<crate::web::Memory>,
    pub measures: Arc<std::sync::Mutex<crate::measure::Measures>>,
    pub desk: Arc<crate::incidents::Desk>,
    pub exported: Arc<crate::otlp::Counters>,
    pub services: Arc<starling_control::services::Board>,
    pub datasets: starling_control::datasets::Work,
    pub live_trees: files::live::LiveTrees,
    pub audit: audit::Throttle,
    pub failure_rate: checkpoint_interval::FailureRate,
}

impl Api {
    /// Of a peer and what is gathered beside its API, with an administrator's rights.
    pub fn new(handle: Arc<dyn PeerHandle>, watched: Watched) -> Self {
        let Watched { memory, measures, desk, exported, services } = watched;
        let parts = Arc::new(Parts {
            name: handle.about().name,
            handle,
            limits: Arc::default(),
            memory,
            measures,
            desk,
            exported,
            services,
            datasets: Default::default(),
            live_trees: Default::default(),
            audit: Default::default(),
            failure_rate: Default::default(),
        });
        Self { parts, access: access::Access::unlimited() }
    }
}
