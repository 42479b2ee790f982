//! The control plane above the core: member removal, recovery, objects, datasets, secrets, the resource pool and the
//! controllers of services. It knows no routes or statuses, and reaches the API through [`Context`].
//!
//! - `objects.rs` stores whatever users find by name. A new kind is one type that implements `Kind`, as in `secrets.rs`.
//! - `decisions.rs` makes an operator's decision about one peer, such as a drain, survive restarts.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod context;
pub mod datasets;
pub mod decisions;
mod error;
pub mod idle;
pub mod members;
pub mod objects;
pub mod pool;
pub mod quotas;
pub mod secrets;
pub mod services;
pub mod turns;

pub use context::Context;
pub use error::{Code, Error, Result};
