//! The supervisor.
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod allocation;
pub mod attempt_keys;
pub mod batch_script;
pub mod cgroup;
pub mod channel;
pub mod connections;
pub mod container;
pub mod dataset_stream;
pub mod environment;
pub mod extension;
pub mod files;
pub mod gpus;
pub mod group_addresses;
pub mod guard;
pub mod heartbeat;
pub mod inside;
pub mod isolation;
pub mod job_cache;
pub mod lease;
pub mod limits;
pub mod node_cache;
pub mod other_user;
mod program;
pub mod queued;
pub mod read_only;
pub mod replica;
pub mod revision;
pub mod route;
pub mod sampling;
mod scripts;
pub mod secrets;
pub mod site_variables;
pub mod status;
pub mod unpausable;
pub mod workspace;
