//! The peer's services around the core: gossip, membership, join tokens, liveness and files.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod data;
pub mod directory;
pub mod gossip;
pub mod handle;
pub mod keyring;
pub mod liveness;
pub mod members;
pub mod mesh;
pub mod reactor;
pub mod tokens;
pub mod trust;
pub mod users;

pub use handle::{
    CallError, ImagePull, MemberInfo, PeerHandle, PeerSettings, ProxyRequest, ProxyResponse, SelfInfo,
};
pub use starling_history::{eventlog, time_zone, usage};
pub use starling_s3::{S3, list_page as list_s3_page};
