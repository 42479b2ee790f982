//! The encrypted channel on which a guard (an attempt's supervisor) without a shared disk fetches and sends a job's
//! files, and the messages about them on the guard's control connection to its peer.
//!
//! The channel is TLS on the port of those control connections, so it needs no further firewall rule. The guard trusts
//! only the certificate in its spec, and shows a token that is derived from its attempt's secret.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use data_encoding::{BASE64, HEXLOWER};
use ring::hmac;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use serde::{Deserialize, Serialize};
use starling_base::{Bytes, Span, TreeId};
use starling_data::{Error, ErrorKind, Limits, Remote};
use starling_http::crypto_provider;
use starling_model::files::Taken;
use starling_model::record::files::{Assessment, UnfinishedFile, Unsaved, UnsavedFile};
use starling_model::spec::files::StageMode;
use starling_model::spec::shards::Shards;
use starling_protocol::api::AttemptKey;
use starling_spool::{LastPart, Problem, Progress, Settings, SnapshotBallot, SnapshotTally};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::attempts::folder::{optional, read_json, write_json};
use crate::attempts::keys::parse_key;

/// The file in an attempt's folder that holds its [`Transfers`].
pub(crate) const TRANSFERS: &str = "transfers.json";

/// The first byte of a TLS handshake. A message on a control connection begins with `{`.
pub const TLS_FIRST_BYTE: u8 = 0x16;
/// The longest time for connecting and for the handshake.
pub const CONNECT_TIME: Duration = Duration::from_secs(10);
/// An agent names this protocol in the handshake of the connection that carries its orders.
pub const AGENT_PROTOCOL: &[u8] = b"starling-agent";
const SERVER_NAME: &str = "starling-peer";

/// What a guard must move. It is the part that version 2 adds to a guard's spec, under the key `files`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfers {
    /// The tree to fetch into the working folder before the program starts.
    pub code: Option<TreeId>,
    /// The paths to send afterwards. If there are none, the new and changed files are sent.
    pub outputs: Vec<PathBuf>,
    /// The job asks for no outputs, and its new files are sent only if it has written some.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_new_files: bool,
    /// The paths that are not sent as outputs, such as those of mounted inputs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<PathBuf>,
    /// The limit on the outputs. The peer enforces it too.
    pub limits: Limits,
    /// A lower limit on the outputs that are neither named nor in a kept folder, if any may be sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unnamed_limits: Option<Limits>,
    /// The outputs of earlier attempts, to fetch into the working folder after the code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_outputs: Option<TreeId>,
    /// The outputs are sent with their modification times.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub with_times: bool,
    /// The peer's certificate, as DER in base64.
    pub certificate: String,
    /// Present if the mesh keeps the job's checkpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoints: Option<CheckpointTransfers>,
    /// The stored datasets that the job reads.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub datasets: Vec<DatasetTransfer>,
    /// Where the init container finds the node's cache of datasets, and how much that may hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_cache: Option<(PathBuf, Bytes)>,
}

/// How a guard restores and sends checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointTransfers {
    /// The root of the pod's spool, which holds the checkpoint folder and its snapshots.
    pub spool: PathBuf,
    /// The spool's settings.
    pub settings: Settings,
    /// The checkpoint to fetch before the program starts.
    pub restore: Option<TreeId>,
    /// How long a guard that has lost its lease keeps trying to reach the peer with its last snapshots.
    pub handover: Span,
    /// The folders in the working folder that are the checkpoint, if the job names any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<String>,
    /// The job is known to commit its checkpoints itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub job_commits: bool,
    /// The files that only one node of a gang restores.
    #[serde(default, skip_serializing_if = "Shards::is_empty")]
    pub shards: Shards,
}

/// How one dataset reaches a pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatasetTransfer {
    /// The dataset's name.
    pub name: String,
    /// The version that the job starts with.
    pub version: u64,
    /// The files of that version.
    pub tree: TreeId,
    /// The size of those files.
    pub bytes: Bytes,
    /// When the job may start.
    pub stage: StageMode,
    /// The dataset's line in `STARLING_DATA`, unless a mount takes its place.
    pub root: PathBuf,
    /// The dataset's entry in the node's cache, which is empty if the init container could not fill it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cached: Option<Mount>,
    /// The dataset's files in the volume that the pod shares with the peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<Mount>,
}

/// One folder of a volume, mounted read-only.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The folder's path within the volume.
    pub from: PathBuf,
    /// Where the job sees it.
    pub at: PathBuf,
}

/// One rank's files in a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotPart {
    /// The snapshot's number, which is the same in every rank.
    pub sequence: u64,
    /// The files.
    pub tree: TreeId,
    /// When and how it was taken.
    pub taken: Taken,
    /// Whether this is the checkpoint folder, which began as the restored checkpoint, and not a folder that the job
    /// named.
    pub whole_folder: bool,
    /// See [`starling_spool::Spooled::round_saves`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_saves: Option<u64>,
    /// How an automatic snapshot looks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub assessment: Option<Assessment>,
    /// Whether the rank had by then written outputs that are not in the snapshot, if that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved_outputs: Option<Unsaved>,
}

/// What a pod's transfer process reports. It always gives its whole state, so a restarted peer catches up.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TransferReport {
    /// Of its latest download: the bytes fetched so far, and the bytes to fetch.
    pub fetching: Option<(u64, u64)>,
    /// The number of this rank's last commit.
    pub last_commit: u64,
    /// The part that it wants to send.
    pub offer: Option<SnapshotPart>,
    /// The outputs that its latest part lacks, if they are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved_files: Option<Vec<UnsavedFile>>,
    /// The last snapshot that it had to give up.
    pub problem: Option<Problem>,
    /// What its part of a gang's last snapshot holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_part: Option<LastPart>,
    /// The rank's latest vote on a step of the gang's periodic snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ballot: Option<Box<SnapshotBallot>>,
    /// Whether this report says only that the guard has applied [`TransferNews::revision`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_revised: bool,
    /// Whether this report says only that the guard will send new files after its end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_new_files: bool,
    /// Whether the guard will send no more snapshots.
    pub done: bool,
}

/// The peer's answer to a [`TransferReport`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TransferNews {
    /// What to do with the offered part.
    pub verdict: Verdict,
    /// How far the attempt's snapshots have come.
    pub progress: Progress,
    /// What the gang has voted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tally: Option<SnapshotTally>,
    /// The newest version of each followed dataset that the peer has, by name.
    pub versions: BTreeMap<String, (u64, TreeId)>,
    /// What a guard that has waited for its queued allocation to be admitted must apply before it may begin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<Box<crate::queues::revision::Revision>>,
}

/// What the peer says to an offered part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The token now allows writing its tree.
    Send,
    /// Other ranks are far behind, so it must be offered again later.
    #[default]
    Wait,
    /// The peer has it already, or does not want it.
    Skip,
}

/// What a guard says about its rank's outputs, before it sends them and again afterwards.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OutputsReport {
    /// The tree that it will write.
    pub tree: Option<TreeId>,
    /// A second tree, which also has the files that are over the limit on outputs that are not named.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all: Option<TreeId>,
    /// Whether a named path is missing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_paths: bool,
    /// The peer has just refused the tree, because its disk is full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_room: bool,
    /// The files that the stop has left unfinished.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unfinished: Vec<UnfinishedFile>,
    /// What is missing, and why.
    pub note: Option<String>,
    /// Whether the guard will send nothing more.
    pub done: bool,
}

/// The peer's key and self-signed certificate, as DER in base64.
#[derive(Serialize, Deserialize)]
pub struct ServerKey {
    key: String,
    /// What guards are told to trust.
    pub certificate: String,
}

impl ServerKey {
    /// Reads the key, or makes it. It must outlive the process, because running guards trust only this one. Blocks.
    pub fn open(file: &Path) -> io::Result<Self> {
        if let Some(key) = optional(read_json(file))? {
            return Ok(key);
        }
        let key = Self::generate()?;
        write_json(file, &key)?;
        Ok(key)
    }

    pub(crate) fn generate() -> io::Result<Self> {
        let made = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()]).map_err(io::Error::other)?;
        let key = BASE64.encode(&made.signing_key.serialize_der());
        Ok(Self { key, certificate: BASE64.encode(made.cert.der()) })
    }

    /// Accepts guards' connections.
    pub fn acceptor(&self) -> io::Result<TlsAcceptor> {
        let chain = vec![decode(&self.certificate)?.into()];
        let key = PrivatePkcs8KeyDer::from(decode(&self.key)?);
        let config = rustls::ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key.into()));
        let mut config = config.map_err(io::Error::other)?;
        config.alpn_protocols = vec![AGENT_PROTOCOL.into()];
        Ok(Arc::new(config).into())
    }
}

fn decode(text: &str) -> io::Result<Vec<u8>> {
    BASE64.decode(text.as_bytes()).map_err(io::Error::other)
}

/// The peer's store, as the holder of this token may use it. The addresses are tried in order.
pub fn connect(addresses: Vec<String>, certificate: &str, token: &str) -> Result<Remote, Error> {
    let connector = connector(certificate)
        .map_err(|e| Error::new(ErrorKind::Invalid, format!("the peer's certificate is unusable: {e}")))?;
    let remote = Remote::new(move || {
        let addresses = addresses.clone();
        let connector = connector.clone();
        async move {
            let mut last = io::Error::other("the peer has no address");
            for address in addresses {
                let handshake = async {
                    let stream = crate::route::connect(address.parse().map_err(io::Error::other)?).await?;
                    stream.set_nodelay(true)?;
                    connector.connect(server_name()?, stream).await
                };
                match tokio::time::timeout(CONNECT_TIME, handshake)
                    .await
                    .unwrap_or_else(|late| Err(late.into()))
                {
                    Ok(stream) => return Ok(stream),
                    Err(error) => last = io::Error::new(error.kind(), format!("{address}: {error}")),
                }
            }
            Err(last)
        }
    });
    remote.token(token)
}

/// The name in the channel's certificate.
pub fn server_name() -> io::Result<ServerName<'static>> {
    ServerName::try_from(SERVER_NAME).map_err(io::Error::other)
}

pub(crate) fn connector(certificate: &str) -> io::Result<TlsConnector> {
    Ok(Arc::new(client_config(certificate)?).into())
}

/// Trusts only this certificate.
pub fn client_config(certificate: &str) -> io::Result<rustls::ClientConfig> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from(decode(certificate)?)).map_err(io::Error::other)?;
    let builder = rustls::ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

fn signed(key: AttemptKey) -> String {
    format!("starling files 1\n{key}")
}

/// The bearer token of an attempt with this secret.
pub fn token(key: AttemptKey, secret: &[u8]) -> String {
    let mac = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), signed(key).as_bytes());
    format!("{key}.{}", HEXLOWER.encode(mac.as_ref()))
}

/// The attempt that a token belongs to, if `secret_of` still knows its secret.
pub fn verify(token: &str, secret_of: impl FnOnce(AttemptKey) -> Option<Vec<u8>>) -> Option<AttemptKey> {
    let (key, mac) = token.rsplit_once('.')?;
    let key = parse_key(key)?;
    let mac = HEXLOWER.decode(mac.as_bytes()).ok()?;
    hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &secret_of(key)?), signed(key).as_bytes(), &mac).ok()?;
    Some(key)
}
