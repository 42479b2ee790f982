//! Lets a guard (an attempt's supervisor) on another machine ask its peer how long the attempt's lease remains valid.
//!
//! The two machines share no clock, so times of day are never compared. The guard notes its own time and sends a
//! question with a fresh nonce. The peer answers with the age of the last confirmed ("counted") renewal. The guard
//! counts that age back from when it *asked*, so it never takes a renewal for more recent than it is.
//!
//! The exchange uses a TCP connection ("line") if there is one, and otherwise two files in the attempt's folder.
//! Messages on the connection carry a MAC keyed with the attempt's secret, which only this user can read. A message
//! without a valid MAC does not count as an answer.

mod asker;

use data_encoding::HEXLOWER;
use ring::hmac;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_base::{Instant, Span};
use starling_protocol::api::AttemptKey;

pub use self::asker::{Asker, NAME_FILE, given_name};
use crate::attempts::account::Account;
use crate::attempts::folder::{Ended, Started, Stop};
use crate::attempts::status::GuardStatus;
pub use crate::attempts::status::LINE_BYTES_MAX;
use crate::files::channel::{OutputsReport, TransferNews, TransferReport};
use crate::secrets::NoSecrets;
use crate::secrets::exchange::Envelope;

/// The content of a guard's message to its peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum What {
    /// Asks for permission to start the rank. A scheduler may start several guards for a rank, and only one ever gets
    /// it.
    Begin,
    /// Asks for the age of the lease, and for any stop request.
    Ask,
    /// Reports that the program runs.
    Started(Started),
    /// Reports that no process of the attempt is left.
    Ended(Ended),
    /// Reports that the guard is about to send its outputs, or has done so. The answer's `may` says whether all ranks
    /// are done.
    Outputs(OutputsReport),
    /// Reports the progress of checkpoints and datasets. The answer has `files`.
    Files(TransferReport),
    /// Asks for the job's secrets, encrypted for this public key. The answer has `secrets`.
    Secrets(String),
    /// Asks for the addresses of the job's groups, and names the first node of the guard's own. The answer has
    /// `addresses`.
    Addresses(Option<String>),
    /// This connection is to become a [tunnel](crate::streams::replica::tunnel). The answer has `certificate`.
    Tunnel,
    /// Reports the samples so far, as JSON. Only a guard that shares no folder with its peer sends them.
    Samples(String),
}

impl GuardStatus {
    /// The message that carries this status to the peer.
    pub(crate) fn message(&self) -> What {
        What::Samples(self.to_message_text())
    }
}

/// A message from a guard to its peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    /// The attempt.
    pub key: AttemptKey,
    /// The guard's part of the attempt: empty, or `node-N`.
    pub part: String,
    /// The guard's name, because a scheduler may start several for one part. It is empty if the guards compete for a
    /// token file in a shared folder instead of asking the peer.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub guard: String,
    /// A random value that ties the answer to this question.
    pub nonce: String,
    /// The content.
    pub what: What,
}

/// A peer's answer to a [`Question`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Answer {
    /// The nonce of the question.
    pub nonce: String,
    /// The age of the last confirmed renewal of the attempt's lease, in microseconds, if one is known.
    #[serde(default)]
    pub age_us: Option<u64>,
    /// The peer's request to stop the attempt.
    #[serde(default)]
    pub stop: Option<Stop>,
    /// Whether this guard may run its part; none while not all parts of a gang are there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub may: Option<bool>,
    /// Address of the first node of a gang.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub master: Option<String>,
    /// The address of each rank, if the job has host names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// The answer to [`What::Files`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<TransferNews>,
    /// The answer to [`What::Secrets`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<Result<Envelope, NoSecrets>>,
    /// The answer to [`What::Addresses`], once every group is there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<Result<String, String>>,
    /// The answer to [`What::Tunnel`], as DER in base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<String>,
}

/// An answer as it is sent. Older guards ignore the rest.
#[derive(Serialize, Deserialize)]
pub struct FullAnswer {
    /// The part that every version knows.
    #[serde(flatten)]
    pub answer: Answer,
    /// The attempt's extended grace period, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub extended_grace: Option<Span>,
    /// The attempt's time limit, if it was raised while the attempt ran.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_limit: Option<Span>,
    /// Whether a user wants a session, such as a shell, inside this guard's rank.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_visited: bool,
    /// The rank that `ends_with` names has exited with 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_leader_succeeded: bool,
    /// Several of the attempt's pods have GPUs of one node.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_pods_on_one_node: bool,
    /// The least time until the guard's next regular samples, if the peer has very many guards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub samples_pause: Option<Span>,
}

/// A question as it is sent. Older peers ignore the rest.
#[derive(Serialize, Deserialize)]
pub struct FullQuestion {
    /// The part that every version knows.
    #[serde(flatten)]
    pub question: Question,
    /// The guard understands `is_visited`.
    #[serde(default)]
    pub takes_visits: bool,
    /// The tunnel leads into the rank, not to the program of a service's replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub for_visit: bool,
    /// Why the guard cannot pause its attempt.
    #[serde(default = "too_old")]
    pub pause_obstacle: Option<String>,
    /// The guard's report of pauses and early exits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub account: Option<Account>,
}

fn too_old() -> Option<String> {
    Some("its supervisor is of an older release".into())
}

/// The content of the shared file that says where a peer listens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LineFile {
    /// `host:port`, tried in order.
    pub addresses: Vec<String>,
    /// The boot id of the peer's machine. A guard with the same one tries the loopback address first.
    pub boot: String,
    /// The peer's port on the loopback address.
    pub port: u16,
}

/// A message with its MAC.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Sealed {
    body: String,
    mac: String,
}

/// The sender of a message. The MAC covers it, so a message cannot be sent back as one of the other side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum From {
    /// Guard to peer.
    Guard,
    /// Peer to guard.
    Peer,
}

fn proof(from: From, body: &str) -> String {
    let who = if from == From::Guard { "guard" } else { "peer" };
    format!("starling line 1 {who}\n{body}")
}

/// Encodes a message with its MAC and a newline. None if it is longer than [`LINE_BYTES_MAX`].
pub fn seal(secret: &[u8], from: From, value: &impl Serialize) -> Option<Vec<u8>> {
    let body = serde_json::to_string(value).ok()?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    let mac = HEXLOWER.encode(hmac::sign(&key, proof(from, &body).as_bytes()).as_ref());
    let mut line = serde_json::to_vec(&Sealed { body, mac }).ok()?;
    line.push(b'\n');
    (line.len() <= LINE_BYTES_MAX).then_some(line)
}

/// Decodes a message, if its MAC is valid for this secret.
pub fn open<T: DeserializeOwned>(secret: &[u8], from: From, line: &[u8]) -> Option<T> {
    let sealed: Sealed = serde_json::from_slice(line).ok()?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    let mac = HEXLOWER.decode(sealed.mac.as_bytes()).ok()?;
    hmac::verify(&key, proof(from, &sealed.body).as_bytes(), &mac).ok()?;
    serde_json::from_str(&sealed.body).ok()
}

/// Decodes a question without checking its MAC, so that the peer can look up the attempt's secret.
pub fn claimed(line: &[u8]) -> Option<Question> {
    let sealed: Sealed = serde_json::from_slice(line).ok()?;
    serde_json::from_str(&sealed.body).ok()
}

/// Like [`claimed`], but decodes only the attempt and the part, and skips a long content.
pub fn claimed_sender(line: &[u8]) -> Option<(AttemptKey, String)> {
    #[derive(Deserialize)]
    struct Sender {
        key: AttemptKey,
        part: String,
    }
    let sealed: Sealed = serde_json::from_slice(line).ok()?;
    serde_json::from_str(&sealed.body).ok().map(|Sender { key, part }| (key, part))
}

/// A peer's answer, with its time converted to this machine's clock.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Told {
    /// A time no later than that at which the last confirmed renewal was sent.
    pub renewed_at: Option<Instant>,
    /// The peer's request to stop the attempt.
    pub stop: Option<Stop>,
    /// Whether this guard may run.
    pub may: Option<bool>,
    /// Address of the first node of a gang.
    pub master: Option<String>,
    /// The address of each rank, if the job has host names.
    pub nodes: Vec<String>,
    /// The answer to [`What::Files`].
    pub files: Option<TransferNews>,
    /// The answer to [`What::Secrets`].
    pub secrets: Option<Result<Envelope, NoSecrets>>,
    /// The answer to [`What::Addresses`].
    pub addresses: Option<Result<String, String>>,
}

#[cfg(test)]
#[path = "remote_tests.rs"]
mod tests;
