//! Turns an sbatch script into a job. `starling_model::sbatch` reads its options, which the backends need too.

mod convert;
#[cfg(test)]
mod convert_tests;
mod fit;
mod slurm_commands;

pub use convert::{Caller, Converted, convert, is_singleton, job_name};
pub use fit::{Flexible, Site};
