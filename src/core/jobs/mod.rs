//! The life of a job outside the cluster that runs it: users' requests, and the coordinator that places it.

pub(crate) mod array_cancel;
pub(crate) mod coordinator;
pub(crate) mod inquests;
pub mod requests;
pub(crate) mod search;
