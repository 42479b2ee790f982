//! The headers that the ingress reads, adds and removes.

use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, CONNECTION, HeaderName, LOCATION};

/// The code of an error that the ingress made, as opposed to a replica.
pub const ERROR: HeaderName = HeaderName::from_static("starling-error");
/// The cluster that answered.
pub const CLUSTER: HeaderName = HeaderName::from_static("starling-cluster");
/// The number of the replica that answered.
pub const REPLICA: HeaderName = HeaderName::from_static("starling-replica");
/// Between peers: the hash that keeps a conversation on one replica.
pub const AFFINITY: HeaderName = HeaderName::from_static("starling-affinity");
/// Between peers: the free slots of the cluster that answers.
pub const FREE: HeaderName = HeaderName::from_static("starling-free");
/// Between peers: no replica has seen the request.
pub const REFUSED: HeaderName = HeaderName::from_static("starling-refused");
/// The caller's name for a conversation.
pub const SESSION: HeaderName = HeaderName::from_static("x-session-id");
pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
/// Where Anthropic's clients put their key.
const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// The key that a caller presents.
pub fn key(headers: &HeaderMap) -> Option<&str> {
    let bearer = headers.get(AUTHORIZATION).and_then(|value| value.to_str().ok()?.split_once(' '));
    match bearer {
        Some((scheme, key)) if scheme.eq_ignore_ascii_case("bearer") => Some(key.trim()),
        _ => headers.get(API_KEY)?.to_str().ok(),
    }
}

/// Removes keys, the headers that describe one connection, and those that only peers may set.
/// A replica that could set the latter could have a request sent twice.
pub fn strip(headers: &mut HeaderMap) {
    let is_private = |name: &&HeaderName| {
        matches!(
            name.as_str(),
            "authorization"
                | "x-api-key"
                | "connection"
                | "expect"
                | "keep-alive"
                | "proxy-authenticate"
                | "proxy-authorization"
                | "proxy-connection"
                | "te"
                | "trailer"
                | "transfer-encoding"
                | "upgrade"
        ) || name.as_str().starts_with("starling-")
    };
    let listed = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed = listed.flat_map(|list| list.split(',')).filter_map(|name| name.trim().parse().ok());
    let names: Vec<HeaderName> = headers.keys().filter(is_private).cloned().chain(listed).collect();
    for name in names {
        headers.remove(name);
    }
}

/// Points a replica's redirect to one of its own paths at the service. The replica knows neither its prefix nor its host.
pub fn relocate(headers: &mut HeaderMap, service: &str) {
    let Some(target) = headers.get(LOCATION).and_then(|value| value.to_str().ok()) else { return };
    let path = target.strip_prefix("http://localhost").unwrap_or(target);
    if path.starts_with('/')
        && !path.starts_with("//")
        && let Ok(value) = format!("/{service}{path}").parse()
    {
        headers.insert(LOCATION, value);
    }
}
