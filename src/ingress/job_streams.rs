//! Carries streams into jobs between peers, each as a CONNECT request on a connection of `hop`.
//!
//! The ingress only moves their bytes. The API decides who may open one, and answers inside the stream.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::HeaderName;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use starling_base::PeerName;
use starling_model::flow::Flow;
use tokio_util::sync::CancellationToken;

use crate::hop::{self, Lane};
use crate::reply::Reply;
use crate::{Ingress, Route, Shared, Stream};

/// The API request that the stream stands for.
const REQUEST: HeaderName = HeaderName::from_static("starling-request");
/// Enough for TCP to time out, and for the link to take its place.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// Serves a member's stream for a request's URI. It must end soon after the token is cancelled.
pub type JobStreamHandler = Box<
    dyn Fn(PeerName, String, Stream, CancellationToken) -> Pin<Box<dyn Future<Output = ()> + Send>>
        + Send
        + Sync,
>;

impl Ingress {
    /// Takes other peers' streams into jobs until the returned future is dropped.
    #[doc(hidden)]
    pub fn serve_job_streams(&self, handler: JobStreamHandler) -> impl Future<Output = ()> + use<> {
        // The handler holds the API, which holds this ingress.
        let handler = Arc::new(handler);
        let _ = self.shared.job_streams.set(Arc::downgrade(&handler));
        async move {
            let _kept = handler;
            std::future::pending().await
        }
    }

    /// Opens a stream to a peer, through no relay that the flow may not pass. None if the peer cannot be reached.
    #[doc(hidden)]
    pub async fn open_job_stream(&self, peer: &PeerName, uri: &str, flow: &Flow) -> Option<(Stream, Route)> {
        let lane = Lane::JobStreams { regions: flow.regions.clone(), compliance: flow.compliance.clone() };
        let (shared, key) = (self.shared.clone(), (peer.clone(), lane));
        let request = Request::connect("peer:0").header(REQUEST, uri).body(Full::default()).ok()?;
        let open = async move {
            let (mut sender, route) = hop::sender(&shared, key, CONNECT_WITHIN).await?;
            let upgraded = hyper::upgrade::on(sender.send_request(request).await.ok()?).await.ok()?;
            Some((Box::new(TokioIo::new(upgraded)) as Stream, route))
        };
        self.runtime().spawn(open).await.ok()?
    }
}

/// Returns none to refuse the stream.
pub(crate) fn accept(
    shared: &Shared,
    peer: &PeerName,
    request: Request<Incoming>,
) -> Option<Response<Reply>> {
    let handler = shared.job_streams.get()?.upgrade().filter(|_| shared.mesh.is_member(peer))?;
    let uri = request.headers().get(REQUEST)?.to_str().ok()?.to_owned();
    let (peer, stopping) = (peer.clone(), shared.stopping.clone());
    shared.tasks.spawn(async move {
        if let Ok(upgraded) = hyper::upgrade::on(request).await {
            handler(peer, uri, Box::new(TokioIo::new(upgraded)), stopping).await;
        }
    });
    Some(Response::new(Reply::Text(None)))
}
