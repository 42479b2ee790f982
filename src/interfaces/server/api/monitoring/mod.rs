//! The handlers that report on the mesh and its jobs: `doctor`, metrics, events and their history, incidents, traces
//! and samples of resource use.

mod attempt_samples;
pub mod curves;
pub(crate) mod doctor;
pub(crate) mod events;
pub mod history;
pub(crate) mod incidents;
pub(crate) mod metrics;
pub(crate) mod metrics_encoder;
pub(crate) mod metrics_health;
pub mod samples;
pub mod trace;
