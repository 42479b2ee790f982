//! Job specs, records, reports and configuration. Values are validated when they are built, and nothing here does I/O.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod access;
pub mod alert;
pub mod architecture;
pub mod array;
pub mod array_homes;
pub mod charges;
pub mod check;
pub mod checkpoint_interval;
pub mod config;
pub mod connect;
mod continuation;
pub mod dataset;
pub mod dependency;
pub mod drivers;
pub mod energy;
pub mod extension;
pub mod feature;
pub mod files;
pub mod files_alert;
pub mod flow;
pub mod gpu;
pub mod gpu_share;
pub mod grace;
pub mod gres;
pub mod group_address;
pub mod group_program;
pub mod groups;
pub mod image;
pub mod input;
pub mod invariants;
pub mod isolation;
pub mod job_input;
pub mod later;
pub mod linear;
pub mod mounts;
mod moves;
pub mod node_health;
pub mod object;
pub mod options;
pub mod origin;
#[cfg(test)]
mod pages_tests;
pub mod partition_limits;
pub mod partitions;
pub mod pause;
pub mod pod;
pub mod policy;
pub mod record;
pub mod recovery;
pub mod regions;
pub mod replica;
pub mod report;
pub mod report_json;
pub mod requirements;
pub mod reserve;
pub mod reserved;
pub mod restarts;
pub mod restore;
pub mod resume;
pub mod retention;
pub mod samples;
pub mod sbatch;
pub mod secret;
pub mod spec;
pub mod spec_input;
pub mod staging;
pub mod stop_cause;
pub mod tenant;
pub mod timestamp;
pub mod topology;
pub mod trace;
pub mod transfer;

pub use policy::{Policies, Term, Weights};
pub use record::{
    AttemptSummary, Birth, CancelIntent, Checkpoint, ContactRecord, JobRecord, JobState, Outcome, Placement,
};
pub use report::{CapacityReport, LinkSample, NodeCapacity, QueueReport, Report};
pub use spec::{JobSpec, Resources};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
