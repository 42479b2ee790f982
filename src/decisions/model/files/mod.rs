//! Stored trees of files: which disks should keep copies of one, whether those copies are healthy, and how they travel.
//!
//! A tree is immutable and content-addressed. Jobs list theirs in [`record::files`](crate::record::files), and datasets in
//! their [objects](crate::object).

pub mod disk_share;
pub mod flow;
mod health;
pub mod holders;
mod locality;
pub mod staging;
mod stored_tree;
pub mod transfer;

pub use self::health::{TreeCustody, loss};
pub use self::locality::dataset_sources;
pub use self::stored_tree::{COPIES_MAX, Export, PROBLEM_BYTES_MAX, Role, StoredTree, Taken, TreeCopy};
pub use crate::spec::files::CheckpointId;
