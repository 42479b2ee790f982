//! What peers observe for people: alerts and incidents, the checks of `starling doctor`, and jobs' resource samples.
//!
//! A job's record has a copy of its reported metrics. [`crate::record::measured::metrics::last`] reads their last values.

pub mod alert;
pub mod check;
pub mod files_alert;
pub mod samples;
