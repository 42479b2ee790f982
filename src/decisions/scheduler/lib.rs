//! Scheduling decisions as pure functions: which cluster a job should run on (`placement`), which waiting job starts
//! next at a cluster (`schedule`), and which nodes and GPUs are free there (`books`).
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod books;
pub mod placement;
pub mod schedule;
