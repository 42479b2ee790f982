//! The HTTP API as its callers see it: the JSON documents, the limits, and a client.
//!
//! Start at `documents.rs`. `expected.rs` decides which peer may answer, and `failover.rs` tries the next one.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod backup_key;
pub mod client;
pub mod documents;
pub mod expected;
mod failover;
pub mod limits;
pub mod logs;
pub mod oidc;
pub mod spans;
pub mod stream;
mod tls;
