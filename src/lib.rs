//! Starling: a job scheduler over many GPU clusters with no hub.
//!
//! This crate holds the binary and the public Rust API. An exported item keeps its shape from the next release on, so
//! `src/facade/` lists the items one by one. Everything else in the workspace's crates is internal.
//! `docs/development/architecture.md` says what each crate does.

#[cfg(feature = "peer")]
#[path = "facade/app.rs"]
pub mod app;
#[cfg(feature = "peer")]
#[path = "facade/backends.rs"]
pub mod backends;
#[path = "facade/base.rs"]
pub mod base;
#[path = "facade/core.rs"]
pub mod core;
#[path = "facade/model.rs"]
pub mod model;
#[path = "facade/runtime.rs"]
pub mod runtime;
#[cfg(feature = "peer")]
#[path = "facade/surface.rs"]
pub mod surface;
#[path = "facade/transport.rs"]
pub mod transport;
