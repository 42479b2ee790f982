//! Real `starling` processes on loopback: what a user gets, what bad input gets, and what is left after
//! peers are killed. Folders are temporary, ports are free ones, waits are on conditions.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

mod absent_peer;
mod addresses;
mod alerts;
mod apply;
mod as_user;
mod audit;
mod backup;
mod bad_input;
mod bandwidth;
mod batches;
mod bring;
mod checkpoints;
mod conforms;
mod connect;
mod container_runtime;
mod dataset_staging;
mod datasets;
mod disk;
mod documented;
mod enter;
mod faults;
mod first_job;
mod flower;
mod gpus;
mod groups;
mod honest;
mod image_files;
mod images;
mod inside;
mod isolation;
mod keys;
mod laptop;
mod login;
mod logs;
mod long_queue;
mod nodes;
mod object_storage;
mod one_peer;
mod operations;
mod peer_image;
mod planning;
mod podman;
mod preempt;
mod proxied;
mod relay;
mod remote;
mod removal;
mod replica_container;
mod requests;
mod reserve;
mod retention;
mod roles;
mod sbatch_scripts;
mod scraped;
mod secrets;
mod seeing;
mod services;
mod shares;
mod situations;
mod skypilot;
mod slurm_shims;
mod sso;
mod staging;
mod stored_copies;
mod strangers;
mod three_peers;
mod trace;
mod training_commands;
mod training_outputs;
mod training_paths;
mod training_saves;
mod trust;
mod truthful;
mod tutorials;
mod upgrade;
mod usage;
mod user_files;
mod users;

use starling_harness::{
    self as harness, cordoned, mesh, project, provider, registry, resuming, round_trip, secret_jobs,
    service_calls,
};
