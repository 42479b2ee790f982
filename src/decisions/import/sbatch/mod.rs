//! Turns an sbatch script into a job. `starling_model::sbatch` reads its options, which the backends need too.

mod command_line;
mod convert;
#[cfg(test)]
mod convert_tests;
mod fit;
#[cfg(test)]
mod reference_tests;
mod slurm_commands;

pub use command_line::{convert_with_options, convert_with_overrides};
pub use convert::{Caller, Converted, convert, is_singleton, job_name};
pub use fit::{Flexible, Site};
