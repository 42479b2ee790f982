//! What an agent and its peer say to each other: JSON with a length in front, inside TLS on the port to which the
//! guards (supervisor processes) connect too.
//!
//! Each side sends its whole state whenever that changes, so a lost connection or a restart loses nothing. No message
//! carries a lease, because guards ask the peer themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use data_encoding::HEXLOWER;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_backend::machine_counters::MachineCounters;
use starling_base::{PeerName, Span, TraceId, TreeId, WallTime};
use starling_model::files::CheckpointId;
use starling_model::files::staging::{Part, Staging};
use starling_model::report::Item;
use starling_model::resources::drivers::Versions;
use starling_model::resources::topology::Topology;
use starling_model::spec::files::{DatasetUse, Tree};
use starling_model::{JobSpec, NodeCapacity};
use starling_protocol::api::AttemptKey;
use starling_protocol::disks::{DiskRequest, DiskState, MachineStorage};
use starling_supervisor::attempts::folder::Ended;
use starling_supervisor::files::channel::Transfers;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The protocol's version. Raise it when a message changes in a way that the other side must not ignore.
pub const PROTOCOL: u32 = 1;
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// A join token is this prefix, the start of the hash of the peer's certificate, and a secret.
pub const TOKEN_PREFIX: &str = "stn1-";
pub const PIN_LENGTH: usize = 32;
pub const PING_EVERY: Duration = Duration::from_secs(5);
/// A connection that is silent for this long is closed. That ends no job.
pub const SILENCE: Duration = Duration::from_secs(20);
pub const HELLO_BYTES_MAX: u32 = 4 << 10;
pub const MESSAGE_BYTES_MAX: u32 = 16 << 20;
/// The endings of a rank's log files.
pub const STREAMS: [&str; 2] = ["out", "err"];

/// The trees of unsynced files that an agent has sent, each with its rank, or why it could not.
pub type SentUnsynced = Result<Vec<(u32, TreeId)>, String>;

/// An attempt, and the number of one of its ranks.
pub type RankId = (AttemptKey, u32);

/// The agent's first message.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Hello {
    pub protocol: u32,
    pub version: String,
    pub architecture: String,
    pub name: String,
    /// The machine's credential. The agent makes it, so a join whose answer is lost can be repeated.
    pub credential: String,
    pub token: Option<String>,
    /// An id that differs for each start of the agent's process.
    pub instance: String,
    /// Where other machines reach the agent's machine.
    pub address: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToAgent {
    Welcome(Welcome),
    Refused {
        why: String,
        is_final: bool,
    },
    /// The machine no longer belongs to the cluster.
    Removed,
    /// The order to run a rank. It is sent once on each connection, before the rank is first listed.
    Run(Box<Order>),
    Wanted(Wanted),
    /// The answer to a [`LogChunk`]: how much of the stream the peer has.
    Stored {
        id: RankId,
        stream: usize,
        offset: u64,
    },
    Ping,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ToPeer {
    Report(Box<Report>),
    Log(LogChunk),
    Ping,
    /// Takes the place of every ping while the agent's disk hangs. Only a peer that sets `disk_grace` gets it.
    DiskHangs,
}

/// What all machines of the cluster have in common.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Welcome {
    pub cluster: PeerName,
    pub version: String,
    /// A configuration file with the sections that concern running jobs.
    pub settings: String,
    /// The peer's own files, for an agent on the peer's machine to hide from jobs.
    pub hidden: Vec<PathBuf>,
    /// The agent's disk hangs once a write has taken this long. None from an older peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_grace: Option<Span>,
}

/// What all ranks of an attempt are given.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Work {
    pub spec: JobSpec,
    pub trace: TraceId,
    /// The job's own checkpoint path.
    pub checkpoint: Option<String>,
    pub restore: Option<(CheckpointId, Tree)>,
    pub earlier_outputs: Option<Vec<Tree>>,
    pub transfers: Option<Transfers>,
    /// Where the ranks of a gang meet.
    pub master: (String, u16),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Order {
    pub id: RankId,
    pub gpus: Vec<u32>,
    /// The secret of this rank alone.
    pub secret: String,
    pub work: Work,
}

/// All that the peer wants of a machine. A rank that is not listed is stopped and cleaned up.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Wanted {
    pub ranks: Vec<(RankId, Phase)>,
    /// The newest versions of the datasets that those ranks read.
    pub datasets: Vec<DatasetUse>,
    /// What to fetch for queued jobs, by ticket (request id).
    pub prefetches: BTreeMap<u64, Fetch>,
    /// The logins for the images that the machine is about to pull, or why they cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry_login: Option<Result<String, String>>,
    /// The requests to the machine's disk, by ticket. Each is carried out once.
    #[serde(default)]
    pub disk_requests: BTreeMap<u64, DiskRequest>,
    /// The attempts whose unsynced files the machine is to send, by ticket.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unsynced_requests: BTreeMap<u64, AttemptKey>,
    pub has_users: bool,
    pub is_cordoned: bool,
    /// None if the cluster has no schedule of caps.
    pub power_cap: Option<super::power::PowerCap>,
    /// A counter that grows whenever the faults of the machine's GPUs are to be forgotten.
    pub repairs: u64,
}

/// A rank as the peer sees it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    Starting,
    #[default]
    Running,
    /// Somebody who saw its end has reported it.
    Ended,
    /// The rank's lease has run out, or it was never allowed to start.
    GivenUp,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fetch {
    Image(String),
    Dataset { dataset: Box<DatasetUse>, tenant: String },
}

/// What the peer remembers of a machine while it is away.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Hardware {
    pub capacity: NodeCapacity,
    pub topology: Topology,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rack: Option<String>,
    /// The declared datasets that it has. None if its agent has not said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub datasets: Option<Vec<Item>>,
    pub versions: Versions,
    pub container_runtime: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Report {
    pub hardware: Option<Hardware>,
    /// The GPUs that take no new jobs, and those that their jobs must leave.
    pub withheld_gpus: BTreeSet<u32>,
    pub failed_gpus: BTreeMap<u32, String>,
    /// None from an agent that knows no power caps.
    pub power: Option<super::power::PowerReport>,
    /// The machine's warnings, for `starling doctor`.
    pub warnings: Vec<String>,
    /// Why GPUs can run no job. An older agent has them only among its warnings.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken_gpus: Vec<String>,
    pub is_disk_full: bool,
    /// Whether the disk is full for lack of inodes.
    #[serde(default)]
    pub is_out_of_inodes: bool,
    /// The disk's state. None from an older agent, which answers no requests to its disk either.
    #[serde(default)]
    pub disk: Option<DiskState>,
    #[serde(default)]
    pub disk_answers: BTreeMap<u64, MachineStorage>,
    /// The answers to `unsynced_requests`, by ticket. None from an older agent, which keeps no unsynced files.
    #[serde(default)]
    pub unsynced_answers: Option<BTreeMap<u64, SentUnsynced>>,
    #[serde(default)]
    pub images: Vec<Item>,
    pub is_leaving: bool,
    /// Some rank has yet to send its files. Until then, `has_results` may be outdated.
    #[serde(default)]
    pub is_sending: bool,
    /// Whether the agent keeps files of jobs that the peer did not get.
    #[serde(default)]
    pub has_results: bool,
    /// The jobs whose files the agent keeps, unless they are too many to name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_jobs: Vec<starling_base::JobId>,
    pub ranks: Vec<(RankId, RankReport)>,
    pub prefetches: BTreeMap<u64, Part>,
    /// The machine's counters. They always change, so only one report in several seconds has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counters: Option<MachineCounters>,
}

impl Report {
    /// Says of which jobs the agent keeps files that the peer did not get.
    pub fn set_kept_jobs(&mut self, jobs: Vec<starling_base::JobId>) {
        const NAMED_MAX: usize = 256;
        self.has_results = !jobs.is_empty();
        self.kept_jobs = if jobs.len() <= NAMED_MAX { jobs } else { Vec::new() };
    }

    /// What is wrong with the machine's disk, if it is too full to take jobs.
    pub fn full_disk(&self) -> Option<&'static str> {
        let cause = if self.is_out_of_inodes { "its disk has no free inodes" } else { "its disk is full" };
        self.is_disk_full.then_some(cause)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RankReport {
    /// The name of its guard on this machine, if it has had one.
    pub guard: String,
    pub staging: Option<Staging>,
    pub note: Option<String>,
    pub started_at: Option<WallTime>,
    pub ended: Option<Ended>,
    /// The guard's summary of the rank's pauses and stops, once the rank has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<starling_supervisor::attempts::account::Account>,
    /// Whether the rank was given back or stopped because the disk had no room for it.
    #[serde(default)]
    pub lacked_room: bool,
    /// Whether the rank has left files although its job asks for no outputs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_new_files: bool,
    /// The end was seen, and not merely concluded from files, which could be a clone's.
    pub is_certain: bool,
    /// Whether the rank has ended, and the peer has its whole log.
    pub has_sent_logs: bool,
    /// Whether the rank has ended, and will send no more files.
    pub has_sent_files: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LogChunk {
    pub id: RankId,
    /// An index into [`STREAMS`].
    pub stream: usize,
    pub offset: u64,
    /// Rotation has deleted all that came before.
    pub is_oldest: bool,
    pub base64: String,
    /// The offsets of lines, each with its time in milliseconds since 1970. An older agent sends none.
    #[serde(default)]
    pub times: Vec<(u64, u64)>,
}

pub fn hash(text: &str) -> String {
    HEXLOWER.encode(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref())
}

pub fn random_secret() -> String {
    HEXLOWER.encode(&rand::random::<[u8; 16]>())
}

/// A secret for one purpose, which reveals neither its parent nor those for other purposes.
pub fn derive(parent: &str, purpose: &str) -> Vec<u8> {
    let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, parent.as_bytes());
    ring::hmac::sign(&key, purpose.as_bytes()).as_ref().to_vec()
}

/// What a rank's guard calls itself on its connection to the peer.
pub fn part(rank: u32, ranks: u32) -> String {
    if ranks > 1 { format!("node-{rank}") } else { String::new() }
}

pub async fn send(to: &mut (impl AsyncWrite + Unpin), message: &(impl Serialize + Sync)) -> io::Result<()> {
    let body = serde_json::to_vec(message)?;
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    to.write_all(&[&length.to_be_bytes()[..], &body].concat()).await?;
    to.flush().await
}

/// Fails if no whole message arrives within [`SILENCE`].
pub async fn receive<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
    bytes_max: u32,
) -> io::Result<T> {
    let read = async {
        let length = from.read_u32().await?;
        let mut body = Vec::new();
        if length > bytes_max {
            return Err(io::Error::other(format!("a message is longer than {bytes_max} bytes")));
        }
        from.take(length.into()).read_to_end(&mut body).await?;
        Ok(serde_json::from_slice(&body)?)
    };
    timeout(SILENCE, read).await?
}
