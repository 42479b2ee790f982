//! Content-addressed trees of files: their manifest, their store, and their transfer over HTTP.
//!
//! A tree is an immutable folder, named by the hash of its [`Manifest`]. A [`Scan`] describes a
//! folder as a tree. A [`Store`] keeps complete trees on disk. A [`Remote`] moves trees to and from
//! a store that is served by [`handle`]. Only missing chunks travel, every chunk is verified
//! whenever it is received or read from a store, and an interrupted transfer resumes.
//!
//! The crate knows nothing of jobs or peers. Its `async` functions need a tokio runtime and do
//! their file I/O on blocking threads; dropping one cancels it.
//!
//! `scan/upload.rs` decides what is uploaded, `store/collect.rs` what a full disk deletes, and `store/scrub.rs` finds
//! corrupt copies. `times.rs` keeps modification times.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod assembly;
mod buffers;
mod checkout;
mod chunker;
mod encryption;
mod error;
mod folder;
mod freshness;
mod holes;
mod http;
mod limits;
mod manifest;
mod progress;
mod reader;
mod scan;
mod seal;
mod stamp;
mod store;
#[cfg(test)]
mod tests;
mod times;
mod write_behind;

pub use encryption::Key;
pub use error::{Error, ErrorKind, Result};
pub use holes::{copy_with_holes, data_bytes, is_sparse, next_data};
pub use http::{
    Body, Download, EXTRA_HEADER, FetchError, Proofs, Prover, Remote, Route, blocks, fetch, fetch_ahead,
    handle, handle_ahead, handle_arriving, handle_manifest, handle_message, handle_small_files, serve,
    tree_ahead,
};
pub use limits::Limits;
pub use manifest::{Entries, Entry, Kind, Manifest, path_text};
pub use progress::{Progress, Transfer};
pub use reader::FileStream;
pub use scan::{
    ListedOutput, OutputListing, Outputs, Permit, Scan, SkipReason, Skipped, UploadOptions, git_excluded,
    git_head, has_new_files, holds_tree, is_environment, scan_files, scan_folder, scan_outputs,
    scan_outputs_except, scan_parts, scan_permitted_outputs, scan_upload,
};
pub use seal::{SEALED_BYTES_MIN, seal};
pub use store::merge::{Layer, Rewrites, UNCHANGED_LIST};
pub use store::{
    CacheReservation, Capture, CaptureHistory, Collected, Garbage, HashedFiles, Hold, Stillness, Store,
    StoreConfig, StoredTree, View,
};
pub use times::{
    TIME_LIST_BYTES_MAX, TIME_LIST_PREFIX, listed_times, order_change_times, redate_upload, set_times,
};
pub use write_behind::copy_flushing;
