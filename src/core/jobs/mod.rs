//! The life of a job outside the cluster that runs it: users' requests, and the owner that places it.

pub(crate) mod array_cancel;
pub(crate) mod arrays;
pub(crate) mod groups;
pub(crate) mod inquests;
pub(crate) mod owner;
pub mod requests;
