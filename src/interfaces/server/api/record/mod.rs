//! Reads jobs' records for the handlers: finds a job by id or name, lists the jobs of the whole mesh, and turns a
//! record into a document.

pub(crate) mod document;
pub(crate) mod grace;
pub(crate) mod job_names;
pub(crate) mod last_known;
pub(crate) mod listing;
pub(crate) mod query;
pub mod resolve;
pub(crate) mod stand_ins;
pub(crate) mod submitter;
