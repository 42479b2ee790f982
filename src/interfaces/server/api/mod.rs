//! The HTTP API under `/v1`.
//!
//! One table, `ROUTES` in `routes.rs`, names every route with its permission and its handler. Every handler gets an
//! [`Api`], which is this peer together with the rights of the request's caller. Handlers reach the peer only through
//! [`PeerHandle`]. [`Api::call`] passes a request to the core, and confines it to the caller's tenants.
//!
//! Each layer imports only the layers before it:
//!
//! 1. `error.rs` has the errors, and `request/` a request's input, caller, permits and audit entry.
//! 2. `peers/` asks other peers, and `record/` finds, lists and describes jobs' records.
//! 3. The handlers are grouped by subject, such as `users.rs`, `quotas/`, `files/`, `jobs.rs` and `services.rs`.
//!    `spec/` completes and checks a submitted job for them.
//! 4. `routes.rs` and `routes/` have the table, the middleware and the OpenAPI document.
//! 5. `views.rs` and `control.rs` offer the API to the web UI and to `starling_controllers`.

mod apply_lock;
mod backup;
mod control;
pub mod datasets;
mod error;
pub mod files;
pub(crate) mod images;
pub mod jobs;
mod logs;
pub mod mesh;
pub mod monitoring;
mod nodes;
pub mod peers;
pub mod quotas;
pub mod record;
pub mod request;
mod reservations;
mod routes;
mod secrets;
pub mod services;
mod spec;
pub(crate) mod streams;
pub(crate) mod users;
pub mod views;

#[cfg(test)]
#[path = "../../../../simulations/real/system/conforms.rs"]
mod conforms;
#[cfg(test)]
mod control_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_mesh;

use std::sync::{Arc, Mutex};

pub use error::{ApiError, ApiResult};
pub use record::resolve::escape;
pub use request::limits::{Address, Caller};
pub use routes::enforcement::Routes;
pub use routes::proxy::{serve_proxy, serve_proxy_from, serve_stream_from};
pub use routes::{router, router_with};
pub use spec::awaited_trials;
use starling_base::PeerName;
use starling_controllers::services::Board;
use starling_peering::PeerHandle;
pub use streams::connect::JobConnections;

use self::request::access::Access;
use self::request::limits::Limits;
use crate::incidents::Desk;
use crate::measure::Measures;
use crate::memory::Memory;
use crate::otlp;

/// What every handler gets: the peer, and the rights of the request's caller. It is cheap to clone.
#[derive(Clone)]
pub struct Api {
    state: Arc<ApiState>,
    access: Access,
}

impl std::ops::Deref for Api {
    type Target = ApiState;
    fn deref(&self) -> &ApiState {
        &self.state
    }
}

/// The state that all requests to one router share.
pub struct ApiState {
    // The peer.
    /// This peer's name.
    pub name: PeerName,
    /// The handle to the peer's core, members and files.
    pub handle: Arc<dyn PeerHandle>,

    // What the peer's background tasks collect, as in `Watched`.
    /// The histories and caches that the web UI shows.
    pub memory: Arc<Memory>,
    pub(crate) measures: Arc<Mutex<Measures>>,
    pub(crate) desk: Arc<Desk>,
    pub(crate) exported: Arc<otlp::Counters>,
    pub(crate) services: Arc<Board>,

    // What the middleware and the handlers keep between requests.
    /// The limits on concurrent requests.
    pub limits: Arc<Limits>,
    /// The recent entries of the audit log, by which repetitions are left out.
    pub(crate) audit: routes::audit::Throttle,
    /// The puts and prefetches of datasets that run at this peer.
    pub(crate) datasets: starling_controllers::datasets::Work,
    /// The copies of running jobs' files that are offered for download.
    pub(crate) live_trees: files::live::LiveTrees,
    /// The members that receive the trees of a running restore.
    pub(crate) restore_spread: Mutex<backup::spread::RestorePlacement>,
    /// The mesh's cached rate of failures, from which `every: auto` is computed.
    pub(crate) failure_rate: spec::checkpoint_interval::FailureRate,
}

/// The state that the peer's background tasks collect and the API reads. `memory::watch`, `measure::watch` and
/// `incidents::watch` are such tasks.
#[derive(Clone, Default)]
pub struct Watched {
    /// The histories and caches that the web UI shows.
    pub memory: Arc<Memory>,
    /// The state of the inference services.
    pub services: Arc<Board>,
    /// The counters and histograms for `/metrics`.
    pub measures: Arc<Mutex<Measures>>,
    /// The incidents and silences.
    pub desk: Arc<Desk>,
    /// The counters of the export of spans to a trace collector.
    pub exported: Arc<otlp::Counters>,
}

impl Api {
    /// Creates the API of a peer, with an administrator's rights. The router replaces them with each caller's.
    pub fn new(handle: Arc<dyn PeerHandle>, watched: Watched) -> Self {
        let Watched { memory, measures, desk, exported, services } = watched;
        let state = Arc::new(ApiState {
            name: handle.about().name,
            handle,
            memory,
            measures,
            desk,
            exported,
            services,
            limits: Arc::default(),
            audit: Default::default(),
            datasets: Default::default(),
            live_trees: Default::default(),
            restore_spread: Default::default(),
            failure_rate: Default::default(),
        });
        Self { state, access: Access::unlimited() }
    }
}
