//! Tells callers apart, and knows which requests have worked, so that a replica is not blamed for a caller's input.

use std::collections::VecDeque;
use std::net::Ipv6Addr;

use hyper::Method;
use hyper::http::uri::PathAndQuery;
use starling_serving::Witness;
use starling_serving::slots::affinity as hash;

use crate::admission::Access;
use crate::listener::Caller;

/// Stands for all callers at the peers of earlier releases, which do not name them.
pub const UNNAMED: u64 = 0;
const KINDS_MAX: usize = 256;

/// A hash of a request's method, path and query.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct RequestKind(u64);

impl RequestKind {
    pub fn of(method: &Method, path: &PathAndQuery) -> Self {
        Self(hash(method.as_str().as_bytes()) ^ hash(path.as_str().as_bytes()))
    }
}

/// The latest kinds of request that have entered at this peer and succeeded, at any replica of any revision.
#[derive(Default)]
pub struct ProvenKinds(VecDeque<RequestKind>);

impl ProvenKinds {
    pub fn add(&mut self, kind: RequestKind) {
        if !self.0.contains(&kind) {
            self.0.truncate(KINDS_MAX - 1);
            self.0.push_front(kind);
        }
    }
}

pub fn of(Access { served, service, key }: &Access, caller: &Caller, kind: RequestKind) -> Witness {
    // The holder of a public service's key could also call without it, and so count twice.
    if let Some(key) = key.filter(|_| !service.is_public()).and_then(|key| service.key(&key)) {
        let suffices = service.keys.len() == 1 && served.state().proven.0.contains(&kind);
        return Witness { caller: hash(key.name.as_bytes()), suffices };
    }
    // One machine has a whole /64.
    let caller = match caller.address.to_str().unwrap_or_default().parse::<Ipv6Addr>() {
        Ok(address) => hash(&address.octets()[..8]),
        Err(_) => hash(caller.address.as_bytes()),
    };
    Witness { caller, suffices: false }
}
