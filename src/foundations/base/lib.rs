//! Types that every crate shares: identifiers, time, units, seeded randomness and bounded collections.
//!
//! `ids.rs` has the identifiers, `decode.rs` reads text files as people save them, and `share.rs` gives each tenant its
//! share of a limit.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

pub mod address;
pub mod bounded;
mod compact;
pub mod decode;
pub mod ids;
pub mod rng;
pub mod secrets;
pub mod share;
pub mod text;
pub mod time;
mod tree_id;
pub mod units;
#[doc(hidden)]
pub mod work;

pub use bounded::{BoundedVec, Full};
pub use compact::{CompactCollect, CompactSort};
pub use ids::{
    ContactId, Epoch, Home, IdError, IncidentId, JobId, KeyId, LedgerId, MeshId, ObjectId, PeerName, SpanId,
    StoreId, TraceId,
};
pub use rng::Rng;
pub use time::{Instant, Leeway, Now, Span, WallTime};
pub use tree_id::TreeId;
pub use units::{Bytes, MilliCpu};

/// Locks a mutex even after a panic. Use it where every change leaves the data whole.
pub fn lock<T: ?Sized>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
