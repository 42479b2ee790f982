//! Completes and checks a submitted job's spec: resolves the jobs, datasets and volumes that it names, and checks that
//! the caller may read them.

pub mod awaited_trials;
pub(crate) mod checkpoint_interval;
pub(crate) mod copy_cost;
mod input_choice;
pub(crate) mod input_rights;
pub(crate) mod input_trees;
pub(crate) mod job_inputs;
pub(crate) mod local_volumes;
pub(crate) mod lookups;
pub(crate) mod repaired_arrays;
