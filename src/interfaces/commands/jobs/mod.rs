//! The commands that submit, list, control, wait for and enter jobs, and that download their results.
//!
//! `submit.rs` sends one job and `batch.rs` several, after `spec/` has prepared them.

pub(crate) mod batch;
pub(crate) mod cancel;
pub(crate) mod cost;
pub(crate) mod dry_run;
#[cfg(test)]
mod dry_run_tests;
pub(crate) mod enter;
pub(crate) mod get;
pub(crate) mod interrupt;
pub(crate) mod list;
pub(crate) mod operator;
mod removal;
pub(crate) mod resume;
pub(crate) mod resume_hint;
pub(crate) mod retention;
pub(crate) mod samples;
pub(crate) mod submit;
pub(crate) mod sweep;
pub(crate) mod trace;
pub(crate) mod wait;
pub(crate) mod waiting;
pub(crate) mod watch;
pub(crate) mod why;
