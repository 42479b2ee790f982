//! A request that has been read to its end, within the peer's memory budget.
//!
//! Bodies are buffered so that a refused request can go elsewhere, and so that a slow caller never holds a slot.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use hyper::http::uri::PathAndQuery;
use hyper::{HeaderMap, Method, Request, Uri};
use starling_base::share::{Permit, Shortage};
use starling_serving::Service;

use crate::Shared;
use crate::problem::Problem;
use crate::service::party;

/// The limit on the first line and the headers of a request.
pub const HEAD_BYTES_MAX: usize = 32 << 10;

/// A request as a replica will see it.
pub struct Call {
    pub method: Method,
    pub path: PathAndQuery,
    pub headers: HeaderMap,
    pub body: Bytes,
    /// Equal for the requests of one conversation.
    pub affinity: Option<u64>,
}

impl Call {
    pub fn to(&self, uri: Uri) -> Request<Full<Bytes>> {
        let mut request = Request::new(Full::new(self.body.clone()));
        (*request.method_mut(), *request.uri_mut()) = (self.method.clone(), uri);
        *request.headers_mut() = self.headers.clone();
        request
    }
}

/// Splits `/chat/v1/models?a=b` into the service's name and the replica's path.
pub fn split(uri: &Uri) -> Option<(&str, PathAndQuery)> {
    let whole = uri.path_and_query()?.as_str().strip_prefix('/')?;
    let (name, rest) = whole.split_at(whole.find(['/', '?']).unwrap_or(whole.len()));
    let path = if rest.starts_with('/') { rest.parse() } else { format!("/{rest}").parse() };
    Some((name, path.ok()?))
}

/// A body that gives its memory back when its last user drops it.
pub struct Buffer {
    bytes: Vec<u8>,
    reserved: u64,
    memory: Permit,
    has_rivals: bool,
}

impl Buffer {
    /// An empty body, which counts against the share of the service's tenant.
    pub fn new(shared: &Shared, service: &Service) -> Self {
        let memory = shared.bodies.permit(Some(party(service)));
        Self { bytes: Vec::new(), reserved: 0, memory, has_rivals: shared.has_several_tenants() }
    }

    /// Reads a body. Memory is counted as it arrives, so announcing a large body reserves nothing.
    pub async fn read(mut self, mut body: Incoming, limit: u64, within: Duration) -> Result<Bytes, Problem> {
        if body.is_end_stream() {
            return Ok(Bytes::new());
        }
        let expected = body.size_hint().exact().unwrap_or(limit);
        if expected > limit {
            return Err(Problem::TooLarge);
        }
        let read = async {
            while let Some(frame) = body.frame().await {
                if let Some(data) = frame.map_err(|_| Problem::BadBody)?.data_ref() {
                    self.push(data, expected)?;
                }
            }
            Ok::<(), Problem>(())
        };
        tokio::time::timeout(within, read).await.map_err(|_| Problem::SlowBody)??;
        Ok(Bytes::from_owner(self))
    }

    fn push(&mut self, data: &[u8], limit: u64) -> Result<(), Problem> {
        let needed = (self.bytes.len() + data.len()) as u64;
        if needed > limit {
            return Err(Problem::TooLarge);
        }
        if needed > self.reserved {
            let size = (2 * self.reserved).clamp(needed, limit);
            self.memory.grow(size - self.reserved, self.has_rivals).map_err(|why| match why {
                Shortage::Full => Problem::NoMemory,
                Shortage::OverShare => Problem::OverShare,
            })?;
            self.reserved = size;
            self.bytes.reserve_exact(size as usize - self.bytes.len());
        }
        self.bytes.extend_from_slice(data);
        Ok(())
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
