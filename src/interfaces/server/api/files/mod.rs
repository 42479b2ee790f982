//! A job's files in the API: uploading its code, and reading its outputs and stored logs through any peer.
//!
//! A peer stores only what the job's placement allows it to, and streams everything else to or from a peer that may.
//! Transfers run on the data service's threads, together with their connection.

pub mod code;
pub mod download;
pub(crate) mod live;
pub(crate) mod storage;
#[cfg(test)]
mod tests;
pub mod transfers;
pub(super) mod unsynced;
mod untimed;
pub(super) mod upload;
pub mod whole;

use std::path::Path;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::{StatusCode, request};
use axum::response::Response;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http_body_util::BodyExt;
use starling_base::share::Permit;
use starling_base::{PeerName, TreeId};
use starling_data::{ErrorKind, FileStream, Hold, Limits, Manifest, Remote, Route};
use starling_model::JobRecord;
use starling_model::files::flow::{Class, Flow};
use starling_model::files::{StoredTree, TreeCustody};
use starling_model::monitoring::files_alert::CopyFault;
use starling_model::report::Liveness;
use starling_model::spec::PlacementSpec;
use starling_os::task::SpawnBoxed;
use starling_peering::data::DataService;
use tokio_util::task::AbortOnDropHandle;

use super::error::explained;
use super::{Api, ApiError, ApiResult};
use crate::serve::MoveConnection;

impl Api {
    pub(crate) fn data(&self) -> ApiResult<DataService> {
        self.handle.data().ok_or_else(|| no_storage("this peer has no data service".into()))
    }
}

fn no_storage(why: String) -> ApiError {
    starling_protocol::api::ClientError::NoStorage(why).into()
}

pub(super) fn unreadable(cause: starling_data::Error) -> ApiError {
    let hint = "`starling storage show` lists the files that lack copies, and `starling cluster list` shows which clusters are up";
    explained(
        StatusCode::SERVICE_UNAVAILABLE,
        "unreachable",
        format!("the files cannot be read: {cause}"),
        hint,
    )
}

/// The flow in which a client reads a part of a job's files through this peer.
pub(super) fn download_of(record: &JobRecord, part: &str) -> Flow {
    Flow::of_job(Class::Result, &record.spec, &format!("download of {part}"))
}

/// Lets a handler serve bulk bytes on the data service's threads, so that they do not delay the thread that commits
/// records.
pub struct BulkConnection(Option<MoveConnection>);

impl<S: Send + Sync> FromRequestParts<S> for BulkConnection {
    type Rejection = std::convert::Infallible;
    async fn from_request_parts(parts: &mut request::Parts, _: &S) -> Result<Self, Self::Rejection> {
        Ok(Self(parts.extensions.remove()))
    }
}

impl BulkConnection {
    /// Runs `work`, and from now on the request's connection, on the data service's threads. The permit lasts as long
    /// as the answer.
    pub(super) async fn answer<F>(
        self,
        api: &Api,
        permit: Permit,
        work: impl FnOnce(DataService) -> F,
    ) -> ApiResult<Response>
    where
        F: Future<Output = ApiResult<Response>> + Send + 'static,
    {
        let data = api.data()?;
        let runtime = data.runtime().clone();
        if let Some(connection) = self.0 {
            connection.to(runtime.clone());
        }
        let answer = AbortOnDropHandle::new(runtime.spawn_boxed(work(data))).await;
        let response = answer.map_err(|_| starling_peering::CallError::Stopping)??;
        Ok(response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                let _held = &permit;
                frame
            }))
        }))
    }
}

/// A place where a tree can be read.
pub(super) enum Location {
    Here(Hold),
    There(Remote),
}

impl Location {
    /// A copy of a job's or a dataset's tree.
    pub async fn of(api: &Api, data: &DataService, stored: &StoredTree, flow: &Flow) -> ApiResult<Self> {
        let view = api.handle.view();
        let reachable =
            |peer: &PeerName| view.members.get(peer).is_some_and(|m| m.liveness != Liveness::Lost);
        let (peers, away): (Vec<PeerName>, Vec<PeerName>) =
            stored.copies.iter().map(|copy| copy.holder.peer.clone()).partition(reachable);
        Self::among(data, stored.tree.id, &peers, flow).await.map_err(|mut cause| {
            if TreeCustody::of(stored).fault(&view, &PlacementSpec::default()) == Some(CopyFault::Lost) {
                let message = format!("the files are lost: {}", CopyFault::Lost.cause(stored, &view));
                return explained(StatusCode::NOT_FOUND, "files_lost", message, CopyFault::Lost.todo());
            }
            if !away.is_empty() {
                let names: Vec<&str> = away.iter().map(PeerName::as_str).collect();
                cause.message = format!("{} cannot be reached; {cause}", names.join(" and "));
            }
            unreadable(cause)
        })
    }

    /// Answers a request of the tree protocol that reads the tree.
    pub async fn answer(self, data: &DataService, route: Route, body: Body) -> Response {
        let response = match self {
            Self::Here(_held) => starling_data::handle(data.store(), route, Limits::NONE, body).await,
            Self::There(remote) => remote.forward(route, body).await,
        };
        response.map(Body::new)
    }

    /// This peer's copy, or else that of the first peer to answer. All are asked at once, because one may have just died.
    /// A copy that is known to be damaged comes last; its other files can still be read.
    async fn among(
        data: &DataService,
        tree: TreeId,
        peers: &[PeerName],
        flow: &Flow,
    ) -> starling_data::Result<Self> {
        if let Some(hold) = data.store().hold(tree) {
            return Ok(Self::Here(hold));
        }
        let mut answers = FuturesUnordered::new();
        for peer in peers.chunks(1) {
            answers.push(async move {
                let remote = data.locate_for(tree, peer, flow).await?;
                starling_data::Result::Ok((remote.check(tree).await.is_ok(), remote))
            });
        }
        let mut damaged = None;
        let mut failure = starling_data::Error::new(ErrorKind::NotFound, "no reachable cluster has a copy");
        while let Some(answer) = answers.next().await {
            match answer {
                Ok((true, remote)) => return Ok(Self::There(remote)),
                Ok((false, remote)) => damaged = Some(Self::There(remote)),
                Err(cause) if cause.kind != ErrorKind::NotFound => failure = cause,
                Err(_) => {}
            }
        }
        damaged.ok_or(failure)
    }
}

/// A stored tree that is open for reading.
pub(super) struct OpenTree {
    location: Location,
    pub manifest: Arc<Manifest>,
}

impl OpenTree {
    pub async fn open(api: &Api, data: &DataService, stored: &StoredTree, flow: &Flow) -> ApiResult<Self> {
        Self::at(Location::of(api, data, stored, flow).await?, stored.tree.id).await
    }

    pub async fn at(location: Location, tree: TreeId) -> ApiResult<Self> {
        let manifest = match &location {
            Location::Here(hold) => hold.manifest().await,
            Location::There(remote) => remote.manifest(tree).await,
        };
        Ok(Self { location, manifest: manifest.map_err(unreadable)? })
    }

    /// The verified bytes of a file from `offset` on.
    pub async fn read(&self, path: &Path, offset: u64) -> ApiResult<FileStream> {
        let stream = match &self.location {
            Location::Here(hold) => hold.read_file(path, offset).await,
            Location::There(remote) => remote.read_file(&self.manifest, path, offset).await,
        };
        stream.map_err(unreadable)
    }
}
