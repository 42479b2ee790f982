//! Stops an attempt in order. `notice` warns the job and gives it time to save. `site_stops` and `leader` handle the
//! stops that the site or the job's leading rank causes, and `steps` reaches the job's Slurm steps.

pub(super) mod leader;
pub mod notice;
pub(super) mod site_stops;
pub(super) mod steps;
mod time_limit;
