//! Limits of the API that both the server and its clients need to know.

/// The largest request body in bytes: a job spec of 48 KiB and its envelope.
pub const BODY_BYTES_MAX: usize = 64 * 1024;
/// The most claims in one answer, which keeps it below what a peer reads from another peer.
pub const CLAIMS_MAX: usize = 10_000;
