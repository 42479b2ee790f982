//! Serves a job's files to its pods, and receives their snapshots and outputs.
//!
//! An attempt's token allows reading its own code, checkpoint, earlier outputs and datasets until it ends, and writing
//! the trees that its ranks have announced on the line: one snapshot at a time, and the outputs. It is void once the attempt
//! is superseded or forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use hyper::body::Incoming;
use hyper::header::AUTHORIZATION;
use hyper::{Request, Response};
use starling_backend::files::{optional, read_json, sync, write_json};
use starling_backend::hold::open;
use starling_backend::job_files::channel::{
    self, CONNECT_TIME, OutputsReport, ServerKey, TransferNews, TransferReport, Transfers,
};
use starling_backend::job_files::{SentOutputs, Trees};
use starling_backend::line::Hears;
use starling_base::text::words;
use starling_base::{Span, TreeId};
use starling_data::{Body, Error, ErrorKind, Hold, Limits, Route};
use starling_host::clock;
use starling_model::files::NOTE_BYTES_MAX;
use starling_protocol::BackendEvent;
use starling_protocol::api::{AttemptKey, StartCommand, StopReason};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use super::datasets::Served;
use super::keeper::{Begun, Keeper};
use super::run::Watch;
use super::snapshots::Received;
use super::{pod_files, waits};

/// More connections are closed at once, and their guards try again.
const CONNECTIONS_MAX: usize = 256;
/// Outputs are given up after this time, even if their pod still seems to run.
const WAIT_MAX: Span = Span::secs(6 * 3_600);
const LOOK_EVERY: Span = Span::millis(200);

/// A rank's report, and its trees that have arrived. A rank may finish hours before its gang, so they are held.
type Reported = (OutputsReport, [Option<Hold>; 2]);

/// The peer's end of the channel.
pub(super) struct Server {
    pub trees: OnceLock<Arc<dyn Trees>>,
    pub certificate: String,
    acceptor: TlsAcceptor,
    connections: Arc<Semaphore>,
    /// By attempt and rank. A report is also on disk, unless the disk was full.
    reports: Mutex<BTreeMap<(AttemptKey, u32), Reported>>,
    pub snapshots: Mutex<BTreeMap<AttemptKey, Arc<Mutex<Received>>>>,
    pub datasets: Mutex<BTreeMap<AttemptKey, Served>>,
    pub prefills: super::prefill::Prefills,
    /// By the identity of the pod.
    pub downloads: Mutex<BTreeMap<String, super::downloads::Download>>,
    /// The namespaces whose pods cannot use a node's caches. None stands for the default one.
    pub forbid_host_paths: Mutex<BTreeSet<Option<String>>>,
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
            snapshots: Mutex::default(),
            datasets: Mutex::default(),
            prefills: Default::default(),
            downloads: Mutex::default(),
            forbid_host_paths: Mutex::default(),
        })
    }

    pub fn forget(&self, key: AttemptKey) {
        open(&self.reports).retain(|(of, _), _| *of != key);
        open(&self.snapshots).remove(&key);
        open(&self.datasets).remove(&key);
    }

    pub fn hold(&self, tree: Option<TreeId>) -> Option<Hold> {
        self.trees.get()?.store().hold(tree?)
    }
}

impl Keeper {
    /// What the guards of an attempt must move. None if it has no files, or if the peer serves no trees.
    pub(super) fn transfers(&self, start: &StartCommand) -> Option<Transfers> {
        let trees = self.server.trees.get()?.as_ref();
        // A pod cannot mount a claim of another namespace.
        let shared = self.config.namespace_of(&start.spec.tenant).is_none();
        let views = if shared { self.views(start.key) } else { BTreeMap::new() };
        pod_files::plan(start, &self.config, trees, &self.server.certificate, &views)
    }

    /// After a restart, holds the trees again that the pods of unfinished attempts need. Blocks.
    pub(super) fn hold_files(self: &Arc<Self>) {
        let files =
            |(key, live): (&AttemptKey, &super::keeper::Live)| Some((*key, live.kept.transfers.clone()?));
        let all: Vec<_> = open(&self.live).iter().filter_map(files).collect();
        for (key, transfers) in all {
            self.received(key);
            self.keep_mounted(key, &transfers);
        }
    }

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
        let Ok(Some(limits)) = allowed.await else {
            let message = "the credential does not allow this tree, or its attempt is over";
            return Error::new(ErrorKind::Denied, message).response();
        };
        // A streamed dataset is passed on while the peer is still fetching it.
        starling_data::handle_arriving(trees.store(), route, limits, request.into_body()).await
    }

    fn is_superseded(&self, key: AttemptKey) -> bool {
        self.dir(key).stop().ok().flatten().is_some_and(|stop| stop.reason == StopReason::Superseded)
    }

    /// The limits within which the token allows the request, if it does.
    fn allows(&self, token: &str, tree: TreeId, writes: bool) -> Option<Limits> {
        let key = channel::verify(token, |key| self.secret(key)).filter(|key| !self.is_superseded(*key))?;
        if let Some(copy) = open(&self.server.prefills.running).get(&key) {
            return (copy.tree == tree && !writes).then_some(Limits::NONE);
        }
        let kept = self.kept(key)?;
        let files = kept.transfers?;
        if !writes {
            let restore = files.checkpoints.as_ref().and_then(|checkpoints| checkpoints.restore);
            let followed = self.followed(key, &files).into_iter().map(|(_, (_, tree))| tree);
            let datasets = files.datasets.iter().map(|dataset| dataset.tree).chain(followed);
            let is_own =
                datasets.chain(files.code).chain(restore).chain(files.earlier_outputs).any(|own| own == tree);
            return (is_own && open(&self.live).contains_key(&key)).then_some(files.limits);
        }
        if let Some(checkpoints) = files.checkpoints.filter(|_| self.expects_part(key, tree)) {
            return Some(checkpoints.settings.limits);
        }
        let mut reports = (0..kept.parts).filter_map(|rank| self.report(key, rank));
        reports
            .any(|report| [report.tree, report.all].contains(&Some(tree)) && !report.done)
            .then_some(files.limits)
    }

    /// Takes a report from a pod's transfer process.
    pub(super) fn files_reported(
        &self,
        key: AttemptKey,
        pod: (u32, &str),
        report: &TransferReport,
    ) -> TransferNews {
        if let Some(copy) = open(&self.server.prefills.running).get_mut(&key) {
            copy.done = report.fetching.map_or(copy.done, |(done, _)| done);
            return TransferNews::default();
        }
        if let Some(live) = open(&self.live).get(&key) {
            self.list_download(key, live, pod.1, report.fetching);
        }
        let (staging, versions) = match open(&self.live).get_mut(&key) {
            Some(live) => (
                report.fetching.and_then(|progress| waits::fetching(live, progress)),
                live.kept.transfers.as_ref().map(|files| self.followed(key, files)),
            ),
            None => (None, None),
        };
        if let Some(staging) = staging {
            self.out.say(BackendEvent::Staging { key, staging: Box::new(staging) });
        }
        let (verdict, progress) = self.snapshots_reported(key, pod, report, self.is_superseded(key));
        TransferNews { verdict, progress, versions: versions.into_iter().flatten().collect() }
    }

    fn report_file(&self, key: AttemptKey, rank: u32) -> PathBuf {
        self.dir(key).file(&format!("outputs-{rank}.json"))
    }

    fn report(&self, key: AttemptKey, rank: u32) -> Option<OutputsReport> {
        let known = open(&self.server.reports).get(&(key, rank)).map(|(report, _)| report.clone());
        known.or_else(|| read_json(&self.report_file(key, rank)).ok())
    }

    /// The pods that ran the attempt, by rank.
    pub(super) fn ran(&self, key: AttemptKey) -> BTreeMap<u32, String> {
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
            let trees = [report.tree, report.all].map(|tree| self.server.hold(tree));
            open(&self.server.reports).insert((key, rank), (report, trees));
        }
        pods.keys().all(|rank| self.report(key, *rank).is_some_and(|report| report.done))
    }

    /// What a rank has sent. None while it may still send something.
    fn sent(&self, key: AttemptKey, rank: u32, pod_is_over: bool) -> Option<SentOutputs> {
        let report = self.report(key, rank).unwrap_or_default();
        let [tree, all] = [report.tree, report.all].map(|tree| self.server.hold(tree));
        if tree.is_some() || (report.done && report.tree.is_none()) {
            let is_over = report.done || pod_is_over || all.is_some() == report.all.is_some();
            return is_over.then_some(SentOutputs {
                tree,
                all,
                lacks_paths: report.lacks_paths,
                note: report.note,
                is_lost: false,
            });
        }
        let lost = "the pod ended before its outputs were stored at the peer";
        let note = report.note.filter(|_| report.done).unwrap_or_else(|| lost.into());
        (report.done || pod_is_over).then(|| SentOutputs {
            note: Some(note),
            is_lost: true,
            ..SentOutputs::default()
        })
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
