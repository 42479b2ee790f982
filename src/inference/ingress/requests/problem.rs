//! The errors that the ingress itself answers with, with their statuses, codes and messages.

use starling_base::Span;
use starling_serving::Holdup;

/// Why a request was not answered by a replica. docs/how-to/ingress.md lists them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Problem {
    BadBody,
    WrongKey,
    /// A browser without a key, at a service that has no host name to sign in at.
    NoSignIn,
    NoService,
    NoModel,
    WhichService,
    /// With the time until the key may be used again.
    RateLimit(Span),
    Method,
    SlowBody,
    TooLarge,
    Upgrade,
    ReplicaFailed,
    ClusterLost,
    QueueFull(Cause),
    QueueTimeout(Cause),
    NoMemory,
    OverShare,
    ReplicaTimeout,
    OldHttp,
}

/// Why a request found no slot, that is, no ready replica with room for one more request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    Busy,
    NoneReady(Holdup),
    NoReplica,
    OutOfReach,
}

impl Cause {
    /// The texts are fixed, because a caller may not know the service's logs, clusters or quota.
    pub fn describe(self) -> &'static str {
        match self {
            Self::Busy => {
                "All slots of the ready replicas are busy. `service.replicas.max` allows more replicas, and \
                 `service.slots` more requests in each."
            }
            Self::NoneReady(Holdup::Starting) => {
                "A replica is still starting. A higher `service.replicas.min` keeps more of them running."
            }
            Self::NoneReady(Holdup::NoRoom) => {
                "A replica waits for free GPUs or other resources, or for quota. `starling service show NAME` says which."
            }
            Self::NoneReady(Holdup::Failing) => {
                "The service's replicas fail when they start, or are not ready within `service.start_timeout`. \
                 `starling service show NAME` says why."
            }
            Self::NoneReady(Holdup::Unready) => {
                "The service's replicas fail their probes, or a request blocks them. `starling service show NAME` says which."
            }
            Self::NoReplica => {
                "The service has no replica, and none has begun to start. `starling service show NAME` says why."
            }
            Self::OutOfReach => {
                "This peer reaches no ready replica. Try another peer, or see `starling service show NAME`."
            }
        }
    }
}

impl Problem {
    /// The HTTP status, the error code and the message.
    pub fn describe(self) -> (u16, &'static str, &'static str) {
        match self {
            Self::BadBody => (400, "bad_body", "The request's body is malformed or ends early."),
            Self::WrongKey => (
                401,
                "invalid_api_key",
                "Send a key of this service as `Authorization: Bearer KEY`. `starling key add NAME` makes one.",
            ),
            Self::NoSignIn => (
                401,
                "invalid_api_key",
                "A browser can sign in only at the service's own host name. That needs `[services] domain` in the peer's \
                 configuration, and a service name without dots or capital letters.",
            ),
            Self::NoService => (
                404,
                "no_such_service",
                "The path must begin with the name of a service, as in /chat/v1/models.",
            ),
            Self::NoModel => (
                404,
                "model_not_found",
                "No service of this key has that model. /v1/models lists them, and `service.models` adds names.",
            ),
            Self::WhichService => (
                400,
                "model_required",
                "The key has several services. Give a `model` in valid JSON, or in gRPC the metadata `starling-service`.",
            ),
            Self::RateLimit(_) => (
                429,
                "rate_limit_exceeded",
                "The key has reached its limit of requests, which `starling key add --per-minute` sets.",
            ),
            Self::Method => (405, "method_not_allowed", "CONNECT and TRACE are not forwarded."),
            Self::SlowBody => (408, "body_timeout", "The request's body did not arrive in time."),
            Self::TooLarge => (
                413,
                "body_too_large",
                "The request's body is larger than `service.max_body`, or than the peer's `[ingress] buffer_bytes`.",
            ),
            Self::Upgrade => (
                501,
                "upgrade_not_supported",
                "The peer of the replica's cluster must be upgraded to carry WebSockets and gRPC.",
            ),
            Self::ReplicaFailed => (
                502,
                "replica_failed",
                "The replica ended, closed the connection, or sent an invalid response or over 128 KiB of headers. It may \
                 have begun the request. `starling service show NAME` says if it was replaced, as for `dead_after`.",
            ),
            Self::ClusterLost => (
                502,
                "cluster_lost",
                "The connection to the replica's cluster broke. It may have begun the request.",
            ),
            Self::QueueFull(_) => {
                (503, "queue_full", "As many requests are waiting as `service.queue` allows.")
            }
            Self::QueueTimeout(_) => {
                (503, "queue_timeout", "The request has waited for `service.queue_timeout`.")
            }
            Self::NoMemory => (
                503,
                "buffer_full",
                "The bodies of other requests fill this peer's `[ingress] buffer_bytes`.",
            ),
            Self::OverShare => (
                503,
                "over_share",
                "The service or its tenant has its whole share of this peer's `[ingress] connections` or `buffer_bytes`.",
            ),
            Self::ReplicaTimeout => (
                504,
                "replica_timeout",
                "The replica did not begin to respond within `service.first_byte_timeout`.",
            ),
            Self::OldHttp => (
                505,
                "http_version",
                "Use HTTP/1.1, because HTTP/1.0 cannot tell a broken stream from a complete one.",
            ),
        }
    }

    pub fn code(self) -> &'static str {
        self.describe().1
    }
}
