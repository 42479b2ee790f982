//! Scheduling decisions as pure functions: which cluster a job should run on (`placement`), which waiting job starts
//! next at a cluster (`schedule`), and which nodes and GPUs are free there (`books`).
//!
//! - In `placement/`, a filter is in `filter.rs` with its `reason.rs`, a score term in `score.rs`, and the caches in
//!   `index/`.
//! - In `schedule/`, `pass.rs` decides who starts and who is preempted. `promised.rs` keeps reservations, `earmark.rs`
//!   preempts for groups, and `obstacles.rs` moves jobs out of a gang's way.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod books;
pub mod placement;
pub mod schedule;
