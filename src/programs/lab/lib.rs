//! Tools that exercise a real mesh on one machine: `starling demo`, `replay` and `chaos` (`fleet`), the sample
//! workloads that they run (`work`), and the execution log by which they judge a run (`ledger`).
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod fleet;
pub mod ledger;
pub mod work;
