//! Serves code to pods and receives their outputs.
//!
//! An attempt's token allows two things: reading its own code until it ends, and writing the one tree that each of
//! its ranks has announced on the line, until that rank is done. It is void once the attempt is superseded or forgotten.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use hyper::body::Incoming;
use hyper::header::AUTHORIZATION;
use hyper::{Request, Response};
use starling_backend::files::{optional, read_json, sync, write_json};
use starling_backend::hold::open;
use starling_backend::job_files::channel::{self, CONNECT_TIME, OutputsReport, ServerKey, Transfers};
use starling_backend::job_files::{SentOutputs, Trees};
use starling_backend::line::Hears;
use starling_base::text::words;
use starling_base::{Span, TreeId};
use starling_data::{Body, Error, ErrorKind, Hold, Route};
use starling_host::clock;
use starling_model::JobSpec;
use starling_model::files::NOTE_BYTES_MAX;
use starling_protocol::api::{AttemptKey, StopReason};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use super::keeper::{Begun, Keeper};
use super::run::Watch;

/// More connections are closed at once, and their guards try again.
const CONNECTIONS_MAX: usize = 256;
/// Outputs are given up after this time, even if their pod still seems to run.
const WAIT_MAX: Span = Span::secs(6 * 3_600);
const LOOK_EVERY: Span = Span::millis(200);

/// A rank's report, and its tree if that has arrived. A rank may finish hours before its gang, so the tree is held.
type Reported = (OutputsReport, Option<Hold>);

/// The peer's end of the channel.
pub(super) struct Server {
    pub trees: OnceLock<Arc<dyn Trees>>,
    certificate: String,
    acceptor: TlsAcceptor,
    connections: Arc<Semaphore>,
    /// By attempt and rank. A report is also on disk, unless the disk was full.
    reports: Mutex<BTreeMap<(AttemptKey, u32), Reported>>,
}

impl Server {
    pub fn open(key_file: &std::path::Path) -> io::Result<Self> {
        let key = ServerKey::open(key_file)?;
        Ok(Self {
            trees: OnceLock::new(),
            acceptor: key.acceptor()?,
            certificate: key.certificate,
            connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
            reports: Mutex::default(),
        })
    }

    /// What the guards of a job must move. None if it has no files, or if the peer serves no trees.
    pub fn transfers(&self, spec: &JobSpec) -> Option<Transfers> {
        let files = spec.files.as_ref()?;
        Some(Transfers {
            code: files.code.map(|code| code.id),
            outputs: files.outputs.iter().map(PathBuf::from).collect(),
            limits: self.trees.get()?.output_limits(),
            certificate: self.certificate.clone(),
        })
    }

    pub fn forget(&self, key: AttemptKey) {
        open(&self.reports).retain(|(of, _), _| *of != key);
    }

    fn hold(&self, tree: Option<TreeId>) -> Option<Hold> {
        self.trees.get()?.store().hold(tree?)
    }
}

impl Keeper {
    /// Serves one connection on the runtime for bulk work.
    pub(super) fn serve_files(self: Arc<Self>, stream: std::net::TcpStream) {
        let Some(trees) = self.server.trees.get().cloned() else { return };
        let Ok(permit) = self.server.connections.clone().try_acquire_owned() else { return };
        trees.runtime().clone().spawn(async move {
            let _permit = permit;
            let Ok(stream) = tokio::net::TcpStream::from_std(stream) else { return };
            let Ok(Ok(stream)) =
                tokio::time::timeout(CONNECT_TIME, self.server.acceptor.accept(stream)).await
            else {
                return;
            };
            let answer = |request| self.clone().answer_files(trees.clone(), request);
            if let Err(error) = starling_data::serve(stream, answer).await {
                tracing::debug!(%error, "a pod's transfer was interrupted");
            }
        });
    }

    async fn answer_files(
        self: Arc<Self>,
        trees: Arc<dyn Trees>,
        request: Request<Incoming>,
    ) -> Response<Body> {
        let route = match Route::parse(request.method(), request.uri().path()) {
            Ok(route) => route,
            Err(error) => return error.response(),
        };
        let header = request.headers().get(AUTHORIZATION).and_then(|value| value.to_str().ok());
        let token = header.and_then(|value| value.strip_prefix("Bearer ")).unwrap_or_default().to_owned();
        let allowed = tokio::task::spawn_blocking(move || self.allows(&token, route.tree, route.writes()));
        if !allowed.await.unwrap_or(false) {
            let message = "the credential does not allow this tree, or its attempt is over";
            return Error::new(ErrorKind::Denied, message).response();
        }
        starling_data::handle(trees.store(), route, trees.output_limits(), request.into_body()).await
    }

    fn allows(&self, token: &str, tree: TreeId, writes: bool) -> bool {
        let Some(key) = channel::verify(token, |key| self.secret(key)) else { return false };
        let Some(kept) = self.kept(key) else { return false };
        let stop = self.dir(key).stop().ok().flatten();
        if stop.is_some_and(|stop| stop.reason == StopReason::Superseded) {
            return false;
        }
        if writes {
            let mut reports = (0..kept.parts).filter_map(|rank| self.report(key, rank));
            reports.any(|report| report.tree == Some(tree) && !report.done)
        } else {
            let code = kept.transfers.and_then(|transfers| transfers.code);
            code == Some(tree) && open(&self.live).contains_key(&key)
        }
    }

    fn report_file(&self, key: AttemptKey, rank: u32) -> PathBuf {
        self.dir(key).file(&format!("outputs-{rank}.json"))
    }

    fn report(&self, key: AttemptKey, rank: u32) -> Option<OutputsReport> {
        let known = open(&self.server.reports).get(&(key, rank)).map(|(report, _)| report.clone());
        known.or_else(|| read_json(&self.report_file(key, rank)).ok())
    }

    /// The pods that ran the attempt, by rank.
    fn ran(&self, key: AttemptKey) -> BTreeMap<u32, String> {
        optional(read_json::<Begun>(&self.dir(key).file("begun.json")))
            .ok()
            .flatten()
            .unwrap_or_default()
            .pods
    }

    /// Takes a guard's report, and returns whether all ranks are done. A rank cannot change the tree that it announced.
    pub(super) fn outputs_reported(
        &self,
        key: AttemptKey,
        rank: u32,
        guard: &str,
        new: OutputsReport,
    ) -> bool {
        let pods = self.ran(key);
        let wanted = self.kept(key).is_some_and(|kept| kept.transfers.is_some());
        if !wanted || pods.get(&rank).is_none_or(|uid| uid != guard) {
            return true;
        }
        let report = match self.report(key, rank) {
            None => Some(new),
            Some(old) if old.done || !new.done => None,
            Some(old) => {
                let notes: Vec<String> = new.note.into_iter().chain(old.note).collect();
                Some(OutputsReport { note: (!notes.is_empty()).then(|| notes.join("; ")), done: true, ..old })
            }
        };
        if let Some(mut report) = report {
            report.note = report.note.map(|note| words(&note, NOTE_BYTES_MAX));
            let written = write_json(&self.report_file(key, rank), &report);
            if let Err(error) = written.and_then(|()| sync(self.dir(key).path())) {
                tracing::warn!(%key, trace = self.dir(key).trace(), %error, "cannot save a pod's report on its outputs");
            }
            let tree = self.server.hold(report.tree);
            open(&self.server.reports).insert((key, rank), (report, tree));
        }
        pods.keys().all(|rank| self.report(key, *rank).is_some_and(|report| report.done))
    }

    /// What a rank has sent. None while it may still send something.
    fn sent(&self, key: AttemptKey, rank: u32, pod_is_over: bool) -> Option<SentOutputs> {
        let report = self.report(key, rank).unwrap_or_default();
        let tree = self.server.hold(report.tree);
        if tree.is_some() || (report.done && report.tree.is_none()) {
            return Some(SentOutputs { tree, note: report.note });
        }
        let lost = "the pod ended before its outputs were stored at the peer";
        let note = report.note.filter(|_| report.done).unwrap_or_else(|| lost.into());
        (report.done || pod_is_over).then_some(SentOutputs { tree: None, note: Some(note) })
    }
}

impl Watch {
    /// Waits until every rank's outputs have arrived, or never will.
    pub(super) async fn sent_outputs(&self, key: AttemptKey) -> Vec<SentOutputs> {
        let until = clock::now() + WAIT_MAX;
        loop {
            let this = self.clone();
            let look = tokio::task::spawn_blocking(move || {
                let given_up = clock::now() >= until || this.keeper.kept(key).is_none();
                // The pod is looked at first: whatever it sent before it ended is then already here.
                let sent = |(rank, uid): (u32, String)| {
                    this.keeper.sent(key, rank, given_up || this.pod_is_over(&uid))
                };
                this.keeper.ran(key).into_iter().map(sent).collect::<Option<Vec<_>>>()
            });
            if let Ok(Some(all)) = look.await {
                return all;
            }
            tokio::time::sleep(LOOK_EVERY.to_std()).await;
        }
    }
}

#[cfg(test)]
#[path = "transfers_tests.rs"]
mod tests;
