//! Real `starling` processes on loopback: what a user gets, what bad input gets, and what is left after
//! peers are killed. Folders are temporary, ports are free ones, waits are on conditions.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

mod addresses;
mod alerts;
#[allow(dead_code, reason = "temporary")]
mod as_user;
mod audit;
mod bad_input;
mod bandwidth;
mod batches;
mod bring;
mod checkpoints;
mod conforms;
mod dataset_staging;
mod datasets;
mod disk;
mod documented;
mod faults;
mod first_job;
mod groups;
mod harness;
mod honest;
mod image_files;
mod images;
mod isolation;
mod keys;
mod logs;
mod mesh;
mod object_storage;
mod one_peer;
mod operations;
mod peer_image;
mod podman;
mod preempt;
mod project;
mod registry;
mod relay;
mod remote;
mod removal;
mod reserve;
mod resuming;
mod round_trip;
mod scraped;
mod secret_jobs;
mod secrets;
mod seeing;
mod staging;
mod strangers;
mod three_peers;
mod trace;
mod trust;
mod tutorials;
mod upgrade;
mod user_files;
