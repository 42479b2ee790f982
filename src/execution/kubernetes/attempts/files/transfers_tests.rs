//! Tests what an attempt's transfer token allows, using a real guard connection, TLS and store.

use std::fs;

use async_trait::async_trait;
use starling_backend::conformance::{key, script, start, stop};
use starling_backend::job_files::Trees;
use starling_backend::line;
use starling_base::{Bytes, PeerName, Span};
use starling_data::{
    Error, ErrorKind, Hold, Limits, Manifest, Remote, Scan, Store, StoreConfig, UploadOptions, scan_upload,
};
use starling_model::files::flow::Flow;
use starling_model::files::{CheckpointId, Taken};
use starling_model::spec::files::{Checkpointing, DatasetUse, FilesSpec, StageMode, Tree};
use starling_model::{JobSpec, Outcome};
use starling_os::clock;
use starling_protocol::BackendCommand;
use starling_protocol::api::StopReason;
use starling_protocol::data::Restore;
use starling_spool::Progress;
use starling_supervisor::attempts::folder::ended_now;
use starling_supervisor::files::channel::{OutputsReport, ServerKey, SnapshotPart, Verdict};
use starling_supervisor::guard::remote::{Question, What};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::*;
use crate::KubernetesConfig;

struct Service(Store, tokio::runtime::Handle);

#[async_trait]
impl Trees for Service {
    fn store(&self) -> &Store {
        &self.0
    }
    fn output_limits(&self) -> Limits {
        Limits { bytes: 100, files: 10 }
    }
    fn runtime(&self) -> &tokio::runtime::Handle {
        &self.1
    }
    async fn fetch(&self, _: TreeId, _: &[PeerName], _: &Flow) -> Result<Hold, Error> {
        unreachable!("pods are served from the store")
    }
    async fn manifest(&self, _: TreeId, _: &[PeerName]) -> Result<Arc<Manifest>, Error> {
        unreachable!("pods are served from the store")
    }
}

struct Desk {
    reconciler: Arc<AttemptReconciler>,
    store: Store,
    address: String,
    folder: tempfile::TempDir,
    _line: DropGuard,
}

/// An attempt whose pod has begun.
struct Pod {
    key: AttemptKey,
    code: TreeId,
    peer: Remote,
}

impl Desk {
    async fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let peer = PeerName::new("here").expect("a name");
        let mut config = KubernetesConfig::new(folder.path().join("k"), peer, "mesh".into());
        config.image = Some("plain".into());
        config.guard_image = Some("starling".into());
        let reconciler = Arc::new(AttemptReconciler::new(config).expect("a keeper"));
        let config = StoreConfig { keep_free: 0, ..StoreConfig::default() };
        let store = Store::open(&folder.path().join("trees"), config).expect("a store");
        reconciler
            .server
            .files
            .trees
            .get_or_init(|| Arc::new(Service(store.clone(), tokio::runtime::Handle::current())));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        reconciler.set_line(line::line_file(address, "").expect("a line"));
        let stop = CancellationToken::new();
        tokio::spawn(line::serve(listener, reconciler.clone(), Default::default(), stop.clone()));
        Self { reconciler, store, address: address.to_string(), folder, _line: stop.drop_guard() }
    }

    fn scan(&self, content: &str) -> Scan {
        let folder = tempfile::tempdir_in(self.folder.path()).expect("a folder").keep();
        fs::write(folder.join("file"), content).expect("written");
        scan_upload(&folder, &UploadOptions::default(), |_| {}).expect("scanned")
    }

    fn connect(&self, token: &str) -> Remote {
        channel::connect(vec![self.address.clone()], &self.reconciler.server.files.certificate, token)
            .expect("a client")
    }

    async fn begin(&self, n: u8) -> Pod {
        let code = self.store.import(&self.scan(&format!("code {n}"))).await.expect("stored").id();
        let files =
            FilesSpec { code: Some(Tree { id: code, files: 1, bytes: Bytes(6) }), ..FilesSpec::default() };
        let spec = JobSpec { files: Some(files), ..script("true") };
        self.run(start(key(n), spec), code)
    }

    fn run(&self, start: StartCommand, code: TreeId) -> Pod {
        let key = start.key;
        self.reconciler.command(BackendCommand::Start(Box::new(start)));
        assert_eq!(self.say(key, "pod", What::Begin), Some(true));
        let secret = self.reconciler.secret(key).expect("a secret");
        Pod { key, code, peer: self.connect(&channel::token(key, &secret)) }
    }

    async fn stored(&self, content: &str) -> (Tree, Hold) {
        let hold = self.store.import(&self.scan(content)).await.expect("stored");
        (Tree { id: hold.id(), files: 1, bytes: Bytes(hold.bytes()) }, hold)
    }

    fn offer(&self, pod: &Pod, guard: &str, sequence: u64, scan: &Scan) -> Verdict {
        let taken = Taken { at: clock::wall(), committed: true, took_ms: 0 };
        let offer = Some(SnapshotPart {
            assessment: None,
            sequence,
            tree: scan.id(),
            taken,
            whole_folder: true,
            round_saves: None,
            unsaved_outputs: None,
        });
        self.reconciler
            .files_reported(pod.key, (0, guard), &TransferReport { offer, ..Default::default() })
            .verdict
    }

    fn say(&self, key: AttemptKey, guard: &str, what: What) -> Option<bool> {
        self.reconciler
            .heard(Question { key, part: String::new(), guard: guard.into(), nonce: "n".into(), what })
            .may
    }

    fn announce(&self, pod: &Pod, scan: &Scan) {
        self.say(
            pod.key,
            "pod",
            What::Outputs(OutputsReport { tree: Some(scan.id()), ..Default::default() }),
        );
    }

    fn end(&self, pod: &Pod) {
        let ended = ended_now(Outcome::Exited(0));
        self.say(pod.key, "pod", What::Ended(ended));
    }
}

async fn read(peer: &Remote, tree: TreeId) -> Result<(), ErrorKind> {
    peer.manifest(tree).await.map(drop).map_err(|error| error.kind)
}

async fn write(peer: &Remote, scan: &Scan) -> Result<(), ErrorKind> {
    peer.push(scan, |_| {}).await.map(drop).map_err(|error| error.kind)
}

const DENIED: Result<(), ErrorKind> = Err(ErrorKind::Denied);

#[tokio::test]
async fn a_token_reads_only_its_own_code_and_only_until_the_end() {
    let desk = Desk::new().await;
    let one = desk.begin(1).await;
    let two = desk.begin(2).await;
    assert_eq!(read(&one.peer, one.code).await, Ok(()));
    assert_eq!(read(&one.peer, two.code).await, DENIED);
    let secret = desk.reconciler.secret(one.key).expect("a secret");
    for token in [channel::token(two.key, &secret), "nonsense".into()] {
        assert_eq!(read(&desk.connect(&token), two.code).await, DENIED);
    }
    desk.end(&one);
    assert_eq!(read(&one.peer, one.code).await, DENIED);
    assert_eq!(read(&two.peer, two.code).await, Ok(()));
}

#[tokio::test]
async fn a_token_writes_only_the_one_tree_that_its_pod_announced() {
    let desk = Desk::new().await;
    let one = desk.begin(1).await;
    let two = desk.begin(2).await;
    let outputs = desk.scan("outputs");
    let other = desk.scan("other");
    desk.end(&one);
    let report = OutputsReport { tree: Some(outputs.id()), ..Default::default() };
    desk.say(one.key, "a pod without the right to run", What::Outputs(report));
    assert_eq!(write(&one.peer, &outputs).await, DENIED);
    desk.announce(&one, &outputs);
    desk.announce(&one, &other);
    assert_eq!(write(&one.peer, &other).await, DENIED);
    assert_eq!(write(&two.peer, &outputs).await, DENIED);
    assert!(desk.reconciler.remote().sent(one.key, 0, false).is_none(), "they are still awaited");

    // What a restart of the peer loses.
    desk.reconciler.server.forget(one.key);
    assert_eq!(write(&one.peer, &outputs).await, Ok(()));
    assert_eq!(read(&one.peer, outputs.id()).await, DENIED);
    let done = OutputsReport { done: true, ..Default::default() };
    assert_eq!(desk.say(one.key, "pod", What::Outputs(done)), Some(true));
    assert_eq!(write(&one.peer, &outputs).await, DENIED);
    let sent = desk.reconciler.remote().sent(one.key, 0, false).expect("they have arrived");
    assert_eq!((sent.tree.map(|tree| tree.id()), sent.note), (Some(outputs.id()), None));

    let large = desk.scan(&"x".repeat(101));
    desk.announce(&two, &large);
    assert_eq!(write(&two.peer, &large).await, Err(ErrorKind::TooLarge));
    let lost = desk.reconciler.remote().sent(two.key, 0, true).expect("its pod is over");
    assert!(lost.tree.is_none() && lost.note.is_some_and(|note| note.contains("the pod ended before")));
}

#[tokio::test]
async fn a_token_dies_with_its_epoch() {
    let desk = Desk::new().await;
    let superseded = desk.begin(1).await;
    let forgotten = desk.begin(2).await;
    let outputs = desk.scan("outputs");
    desk.announce(&superseded, &outputs);
    desk.announce(&forgotten, &outputs);
    desk.reconciler.command(stop(superseded.key, Span::ZERO, StopReason::Superseded));
    desk.end(&forgotten);
    desk.reconciler.command(BackendCommand::Forget { key: forgotten.key });
    for pod in [superseded, forgotten] {
        assert_eq!((read(&pod.peer, pod.code).await, write(&pod.peer, &outputs).await), (DENIED, DENIED));
    }
}

#[tokio::test]
async fn a_guard_trusts_only_its_own_peer() {
    let desk = Desk::new().await;
    let pod = desk.begin(1).await;
    let token = channel::token(pod.key, &desk.reconciler.secret(pod.key).expect("a secret"));
    let certificate =
        |file: &str| ServerKey::open(&desk.folder.path().join(file)).expect("a key").certificate;
    for (file, wanted) in [("k/transfer-key.json", Ok(())), ("other.json", Err(ErrorKind::Network))] {
        let peer =
            channel::connect(vec![desk.address.clone()], &certificate(file), &token).expect("a client");
        assert_eq!(read(&peer, pod.code).await, wanted);
    }
}

#[tokio::test]
async fn a_token_reads_its_checkpoint_and_writes_one_announced_snapshot_at_a_time() {
    let desk = Desk::new().await;
    let (tree, _restored) = desk.stored("restored").await;
    let other = desk.begin(2).await;
    let files = FilesSpec { checkpoints: Some(Checkpointing::default()), ..FilesSpec::default() };
    let checkpoint = CheckpointId { epoch: key(1).epoch, sequence: 1 };
    let restore =
        Restore::From { checkpoint, tree, from: Vec::new(), job_commits: false, outputs: Vec::new() };
    let spec = JobSpec { files: Some(files), ..script("true") };
    let pod = desk.run(StartCommand { restore, ..start(key(1), spec) }, tree.id);
    assert_eq!((read(&pod.peer, tree.id).await, read(&other.peer, tree.id).await), (Ok(()), DENIED));

    let [given_up, sent, late] = ["given up", "sent", "late"].map(|content| desk.scan(content));
    assert_eq!(desk.offer(&pod, "a pod without the right to run", 1, &sent), Verdict::Skip);
    assert_eq!(desk.offer(&other, "pod", 1, &sent), Verdict::Skip, "that job has no checkpoints");
    assert_eq!((write(&pod.peer, &sent).await, write(&other.peer, &sent).await), (DENIED, DENIED));
    assert_eq!(desk.offer(&pod, "pod", 1, &given_up), Verdict::Send);
    desk.end(&pod);
    assert_eq!(desk.offer(&pod, "pod", 2, &sent), Verdict::Send);
    assert_eq!((write(&pod.peer, &given_up).await, write(&pod.peer, &sent).await), (DENIED, Ok(())));
    assert_eq!(read(&pod.peer, sent.id()).await, DENIED);

    // What a restart of the peer loses.
    desk.reconciler.server.forget(pod.key);
    let ready =
        <dyn RemoteAttempts>::sent_snapshots(desk.reconciler.clone(), pod.key, &Progress::default(), None)
            .await
            .ready;
    assert_eq!(
        ready.iter().map(|one| (one.snapshot.sequence, one.snapshot.tree.id)).collect::<Vec<_>>(),
        [(2, sent.id())]
    );
    let listed = Progress { listed: 2, durable: 2, ..Progress::default() };
    assert!(
        <dyn RemoteAttempts>::sent_snapshots(desk.reconciler.clone(), pod.key, &listed, None)
            .await
            .ready
            .is_empty()
    );
    let done = TransferReport { done: true, ..Default::default() };
    assert_eq!(desk.reconciler.files_reported(pod.key, (0, "pod"), &done).progress, listed);
    assert_eq!((desk.offer(&pod, "pod", 3, &late), write(&pod.peer, &late).await), (Verdict::Skip, DENIED));
}

#[tokio::test]
async fn a_token_reads_newer_versions_only_of_the_datasets_that_its_job_follows() {
    let desk = Desk::new().await;
    let mut all = Vec::new();
    for (name, version) in [("news", 1), ("fixed", 1), ("news", 2), ("fixed", 2)] {
        let (tree, hold) = desk.stored(&format!("{name} {version}")).await;
        all.push((
            DatasetUse { entry: name.into(), name: name.into(), version, tree, holders: Vec::new() },
            hold,
        ));
    }
    let datasets = all[..2].iter().map(|(dataset, _)| dataset.clone()).collect();
    let files =
        FilesSpec { datasets, stage: [("news".into(), StageMode::Follow)].into(), ..FilesSpec::default() };
    let pod = desk.run(start(key(1), JobSpec { files: Some(files), ..script("true") }), all[0].1.id());
    assert_eq!(read(&pod.peer, all[2].1.id()).await, DENIED);
    for ((dataset, hold), allowed) in all.iter().zip([Ok(()), Ok(()), Ok(()), DENIED]) {
        desk.reconciler.dataset_arrived(pod.key, dataset, hold.clone()).await;
        assert_eq!(read(&pod.peer, hold.id()).await, allowed, "{dataset:?}");
    }
    let news = desk.reconciler.files_reported(pod.key, (0, "pod"), &TransferReport::default());
    assert_eq!(news.versions, [("news".into(), (2, all[2].1.id()))].into());
}

#[tokio::test]
async fn a_pod_asks_for_room_for_its_copies_and_for_time_to_hand_over() {
    let desk = Desk::new().await;
    let tree = Tree { bytes: Bytes::gib(5), ..desk.stored("large").await.0 };
    let datasets =
        vec![DatasetUse { entry: "d".into(), name: "d".into(), version: 1, tree, holders: Vec::new() }];
    let files = FilesSpec { datasets, checkpoints: Some(Checkpointing::default()), ..FilesSpec::default() };
    let large = desk.run(start(key(1), JobSpec { files: Some(files), ..script("true") }), tree.id);
    let asked = |pod: &Pod| {
        let pod =
            desk.reconciler.stored(pod.key).expect("the attempt").job["spec"]["template"]["spec"].take();
        let room =
            pod["containers"][0]["resources"]["requests"]["ephemeral-storage"].as_str().map(str::to_owned);
        (room, pod["terminationGracePeriodSeconds"].as_u64())
    };
    assert_eq!(asked(&large), (Some(Bytes::gib(5).0.to_string()), Some(340)));
    assert_eq!(asked(&desk.begin(2).await), (None, Some(40)));
}
