//! Identifiers, time, units and bounded collections.

pub use starling_base::{
    BoundedVec, Bytes, ContactId, Epoch, Full, Home, IdError, IncidentId, Instant, JobId, KeyId, LedgerId,
    Leeway, MeshId, MilliCpu, Now, ObjectId, PeerName, Rng, Span, SpanId, StoreId, TraceId, TreeId, WallTime,
};

/// The parser for network addresses, shared by every flag and configuration key that takes one.
pub mod address {
    pub use starling_base::address::{Address, AddressError};
}

/// Collections with a stated limit, where being full is an ordinary answer.
pub mod bounded {
    pub use starling_base::bounded::{BoundedVec, Full};
}

/// Decodes the text files that people write.
pub mod decode {
    pub use starling_base::decode::{
        DecodeError, decode, decode_lossy, encoded_bytes_max, normalize, read, transcode,
    };
}

/// Identifiers: validated at the edge, ordered, and cheap to compare.
pub mod ids {
    pub use starling_base::ids::{
        ContactId, Epoch, Home, IdError, IncidentId, JobId, KeyId, LedgerId, MeshId, ObjectId, PeerName,
        SpanId, StoreId, TraceId,
    };
}

/// Seeded randomness: the same seed gives the same stream on every machine and version.
pub mod rng {
    pub use starling_base::rng::Rng;
}

/// Texts without what opens a door: for whatever leaves the places where a job's own words belong, such as events,
/// spans and what is sent to those who help.
pub mod secrets {
    pub use starling_base::secrets::{REDACTED, scrub, scrub_addresses};
}

/// Words from outside, made fit to be kept and told.
pub mod text {
    pub use starling_base::text::{NODE_LIST_MAX, WORDS_MAX, cut, node_list, words};
}

/// Time as the core sees it: a monotonic instant, a span, and a wall-clock stamp for people.
pub mod time {
    pub use starling_base::time::{Instant, Leeway, Now, Span, WallTime};
}

/// Units that carry their meaning: a bare number is neither bytes nor cores.
pub mod units {
    pub use starling_base::units::{Bytes, MilliCpu};
}

/// Counts operations for tests, so that a test can bound an algorithm's cost without measuring time.
#[doc(hidden)]
pub mod work {
    pub use starling_base::work::{add, count, done};
}
