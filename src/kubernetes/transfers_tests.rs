//! Tests what an attempt's transfer token allows, using a real guard connection, TLS and store.

use std::fs;

use async_trait::async_trait;
use starling_backend::conformance::{key, script, start, stop};
use starling_backend::files::Ended;
use starling_backend::guard::remote::{Question, What};
use starling_backend::line;
use starling_base::{Bytes, PeerName};
use starling_data::{Limits, Manifest, Remote, Scan, Store, StoreConfig, UploadOptions, scan_upload};
use starling_model::Outcome;
use starling_model::files::{FilesSpec, Tree};
use starling_model::flow::Flow;
use starling_protocol::BackendCommand;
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
    keeper: Arc<Keeper>,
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
        (config.image, config.guard_image) = (Some("plain".into()), Some("starling".into()));
        let keeper = Arc::new(Keeper::new(config).expect("a keeper"));
        let config = StoreConfig { keep_free: 0, ..StoreConfig::default() };
        let store = Store::open(&folder.path().join("trees"), config).expect("a store");
        keeper
            .server
            .trees
            .get_or_init(|| Arc::new(Service(store.clone(), tokio::runtime::Handle::current())));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        keeper.set_line(line::line_file(address, "").expect("a line"));
        let stop = CancellationToken::new();
        tokio::spawn(line::serve(
            listener,
            keeper.clone(),
            tokio::sync::broadcast::channel(1).0,
            stop.clone(),
        ));
        Self { keeper, store, address: address.to_string(), folder, _line: stop.drop_guard() }
    }

    fn scan(&self, content: &str) -> Scan {
        let folder = tempfile::tempdir_in(self.folder.path()).expect("a folder").keep();
        fs::write(folder.join("file"), content).expect("written");
        scan_upload(&folder, &UploadOptions::default(), |_| {}).expect("scanned")
    }

    fn connect(&self, token: &str) -> Remote {
        channel::connect(vec![self.address.clone()], &self.keeper.server.certificate, token)
            .expect("a client")
    }

    async fn begin(&self, n: u8) -> Pod {
        let code = self.store.import(&self.scan(&format!("code {n}"))).await.expect("stored").id();
        let files =
            FilesSpec { code: Some(Tree { id: code, files: 1, bytes: Bytes(6) }), ..FilesSpec::default() };
        let spec = JobSpec { files: Some(files), ..script("true") };
        self.keeper.command(BackendCommand::Start(Box::new(start(key(n), spec))));
        assert_eq!(self.say(key(n), "pod", What::Begin), Some(true));
        let secret = self.keeper.secret(key(n)).expect("a secret");
        Pod { key: key(n), code, peer: self.connect(&channel::token(key(n), &secret)) }
    }

    fn say(&self, key: AttemptKey, guard: &str, what: What) -> Option<bool> {
        self.keeper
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
        let ended =
            Ended { outcome: Outcome::Exited(0), started_at: None, at: clock::wall(), output_lost: 0 };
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
    let (one, two) = (desk.begin(1).await, desk.begin(2).await);
    assert_eq!(read(&one.peer, one.code).await, Ok(()));
    assert_eq!(read(&one.peer, two.code).await, DENIED);
    let secret = desk.keeper.secret(one.key).expect("a secret");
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
    let (one, two) = (desk.begin(1).await, desk.begin(2).await);
    let (outputs, other) = (desk.scan("outputs"), desk.scan("other"));
    desk.end(&one);
    let report = OutputsReport { tree: Some(outputs.id()), ..Default::default() };
    desk.say(one.key, "a pod without the right to run", What::Outputs(report));
    assert_eq!(write(&one.peer, &outputs).await, DENIED);
    desk.announce(&one, &outputs);
    desk.announce(&one, &other);
    assert_eq!(write(&one.peer, &other).await, DENIED);
    assert_eq!(write(&two.peer, &outputs).await, DENIED);
    assert!(desk.keeper.sent(one.key, 0, false).is_none(), "they are still awaited");

    // What a restart of the peer loses.
    desk.keeper.server.forget(one.key);
    assert_eq!(write(&one.peer, &outputs).await, Ok(()));
    assert_eq!(read(&one.peer, outputs.id()).await, DENIED);
    let done = OutputsReport { done: true, ..Default::default() };
    assert_eq!(desk.say(one.key, "pod", What::Outputs(done)), Some(true));
    assert_eq!(write(&one.peer, &outputs).await, DENIED);
    let sent = desk.keeper.sent(one.key, 0, false).expect("they have arrived");
    assert_eq!((sent.tree.map(|tree| tree.id()), sent.note), (Some(outputs.id()), None));

    let large = desk.scan(&"x".repeat(101));
    desk.announce(&two, &large);
    assert_eq!(write(&two.peer, &large).await, Err(ErrorKind::TooLarge));
    let lost = desk.keeper.sent(two.key, 0, true).expect("its pod is over");
    assert!(lost.tree.is_none() && lost.note.is_some_and(|note| note.contains("the pod ended before")));
}

#[tokio::test]
async fn a_token_dies_with_its_epoch() {
    let desk = Desk::new().await;
    let (superseded, forgotten, outputs) = (desk.begin(1).await, desk.begin(2).await, desk.scan("outputs"));
    desk.announce(&superseded, &outputs);
    desk.announce(&forgotten, &outputs);
    desk.keeper.command(stop(superseded.key, Span::ZERO, StopReason::Superseded));
    desk.end(&forgotten);
    desk.keeper.command(BackendCommand::Forget { key: forgotten.key });
    for pod in [superseded, forgotten] {
        assert_eq!((read(&pod.peer, pod.code).await, write(&pod.peer, &outputs).await), (DENIED, DENIED));
    }
}

#[tokio::test]
async fn a_guard_trusts_only_its_own_peer() {
    let desk = Desk::new().await;
    let pod = desk.begin(1).await;
    let token = channel::token(pod.key, &desk.keeper.secret(pod.key).expect("a secret"));
    let certificate =
        |file: &str| ServerKey::open(&desk.folder.path().join(file)).expect("a key").certificate;
    for (file, wanted) in [("k/transfer-key.json", Ok(())), ("other.json", Err(ErrorKind::Network))] {
        let peer =
            channel::connect(vec![desk.address.clone()], &certificate(file), &token).expect("a client");
        assert_eq!(read(&peer, pod.code).await, wanted);
    }
}
