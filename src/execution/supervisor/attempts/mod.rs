//! The folder of one attempt, which is all the state that its peer and its guard (supervisor process) share.
//!
//! `folder.rs` defines the files and how they are written. The other modules each read or write one kind of them, such
//! as the guard's heartbeat, its status, its samples, or the note that the job's files were synced.

pub mod account;
pub(crate) mod file_sync;
pub mod folder;
pub mod heartbeat;
pub mod keys;
pub(crate) mod layout;
pub mod other_user;
pub(crate) mod output_names;
pub(crate) mod rank_logs;
pub mod sampling;
pub mod status;
pub mod synced;
pub mod time_limit;
