//! Serves the TCP connections ("lines") on which guards (the attempts' supervisor processes) ask how long their
//! attempts may run and report what became of them.
//!
//! Each guard keeps one connection open. The guard asks a few times per grace period, and the peer can prompt it to ask
//! at any time, such as after a stop request or a new binding to a lease. A caller that does not know the attempt's
//! secret gets no answer.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use starling_base::Span;
use starling_base::address::Address;
use starling_os::clock;
use starling_os::task::{self, SpawnBoxed};
use starling_protocol::api::AttemptKey;
use starling_supervisor::attempts::account::Account;
use starling_supervisor::attempts::folder::{read_json, write_json};
use starling_supervisor::environment::group_addresses::AddressSource;
use starling_supervisor::files::channel::TLS_FIRST_BYTE;
use starling_supervisor::guard::remote::{
    Answer, From, FullAnswer, FullQuestion, LINE_BYTES_MAX, LineFile, Question, What, claimed_sender, open,
    seal,
};
use starling_supervisor::secrets::{SecretSource, exchange};
use starling_supervisor::streams::replica::tunnel::Tunnels;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::wakes::{Sleeper, Wakes};

/// The most connections at once. Further guards must ask through files in their folders, if they share those.
const CONNECTIONS_MAX: u64 = 32_768;
/// After the peer's restart, all guards connect within seconds.
const BACKLOG: u32 = 4_096;
const READ_BYTES: usize = 2_048;
/// Samples carry an attempt's whole history, and cost several times as much as a question about the lease. So a peer
/// asks its guards to send, and reads, about one set of samples in this time at most.
pub const SAMPLES_SPACING: Span = Span::millis(5);
/// A connection that is silent for this long is closed. No guard is silent that long, so only callers without a secret
/// are cut off.
const SILENCE: std::time::Duration = std::time::Duration::from_secs(120);

/// What the peer offers to guards besides their leases.
#[derive(Default)]
pub struct Offers {
    /// The peer's secrets, if it has any to deliver.
    pub secrets: OnceLock<Arc<dyn SecretSource>>,
    /// The source of the addresses of a job's groups.
    pub addresses: OnceLock<Arc<dyn AddressSource>>,
    /// The tunnels to the replicas of services.
    pub tunnels: Tunnels,
}

/// The part of a backend that answers its guards' questions.
pub trait GuardListener: Send + Sync + 'static {
    /// The secret of an attempt's guards. None if the attempt is unknown.
    fn secret(&self, key: AttemptKey) -> Option<Vec<u8>>;
    /// The secret of one of those guards, where each has its own.
    fn secret_of_part(&self, key: AttemptKey, _part: &str) -> Option<Vec<u8>> {
        self.secret(key)
    }
    /// Handles a message from an authenticated guard, and answers it.
    fn heard(&self, question: Question) -> Answer;
    /// The extended grace period for a guard that shares no folder with the peer. Blocks.
    fn extension(&self, _key: AttemptKey) -> Option<Span> {
        None
    }
    /// The raised time limit, for a guard that shares no folder with the peer. Blocks.
    fn time_limit(&self, _key: AttemptKey) -> Option<Span> {
        None
    }
    /// Whether the attempt's leading rank has exited with 0, for a guard that cannot see that itself. Blocks.
    fn has_leader_succeeded(&self, _key: AttemptKey) -> bool {
        false
    }
    /// Whether several of the attempt's pods have GPUs of one node. Blocks.
    fn has_pods_on_one_node(&self, _key: AttemptKey) -> bool {
        false
    }
    /// Notes that a guard cannot pause its attempt, and would have to stop it when the lease runs out.
    fn cannot_pause(&self, _key: AttemptKey, _why: &str) {}
    /// Stores the account (the report of pauses and early stops) of a guard that shares no folder with the peer.
    /// Blocks.
    fn keep_account(&self, _key: AttemptKey, _rank: u32, _account: &Account) {}
    /// How many questions may block at once, each in a thread of its own.
    fn answers_at_once(&self) -> usize {
        512
    }
    /// What guards get besides their leases.
    fn offers(&self) -> &Offers;
    /// Takes a connection on which a guard wants to move files. By default it is closed.
    fn transfer(self: Arc<Self>, _stream: std::net::TcpStream) {}
}

/// Listens where the last run of the peer did, if that is free: guards know that address.
pub async fn listen(wanted: SocketAddr, file: &Path) -> io::Result<TcpListener> {
    let before: Option<LineFile> = read_json(file).ok();
    if wanted.port() == 0
        && let Some(before) = before
        && let Ok(listener) = bind(SocketAddr::new(wanted.ip(), before.port))
    {
        return Ok(listener);
    }
    bind(wanted)
}

/// Listens with room for many callers that are not accepted yet.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Raises the soft limit on open files as far as the connections need. Child processes inherit it, so this is not for a
/// peer whose jobs would.
pub fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = (2 * CONNECTIONS_MAX).min(limit.maximum.unwrap_or(u64::MAX));
    if limit.current.is_some_and(|current| current < raised)
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(raised), ..limit })
    {
        tracing::warn!("cannot raise the limit on open files: {error}");
    }
}

/// How many connections this process takes at once. They leave it files for its other work.
pub fn connections_max() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (files / 8 * 7).min(CONNECTIONS_MAX) as usize
}

/// Writes down where guards find the peer.
pub fn announce(local: SocketAddr, host: &str, file: &Path) -> io::Result<()> {
    write_json(file, &line_file(local, host)?)
}

/// Where guards find the peer.
pub fn line_file(local: SocketAddr, host: &str) -> io::Result<LineFile> {
    let address = if local.ip().is_unspecified() {
        let wrong =
            |e| io::Error::other(format!("jobs cannot find this peer at {host:?}, so set guard_host: {e}"));
        host.parse::<Address>().map_err(wrong)?.or_port(local.port())
    } else {
        local.into()
    };
    Ok(LineFile { addresses: vec![address.to_string()], boot: clock::boot_id()?, port: local.port() })
}

/// What all connections share.
struct Load {
    /// The most connections, and the room for further ones.
    most: usize,
    room: Arc<Semaphore>,
    /// The turns for questions that may block.
    turns: Semaphore,
}

/// How long each of so many guards should wait between its samples. None if that is too short to matter.
fn samples_pause(guards: usize) -> Option<Span> {
    Some(SAMPLES_SPACING.scale(guards as u64, 1)).filter(|pause| *pause >= Span::secs(5))
}

/// Serves guards until it is stopped.
pub async fn serve(
    listener: TcpListener,
    reconciler: Arc<impl GuardListener>,
    wakes: Wakes,
    stop: CancellationToken,
) {
    let tasks = TaskTracker::new();
    let most = connections_max();
    let room = Arc::new(Semaphore::new(most));
    let load =
        Arc::new(Load { most, room: room.clone(), turns: Semaphore::new(reconciler.answers_at_once()) });
    loop {
        let accepted = tokio::select! { biased;
            () = stop.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, _)) => {
                let Ok(permit) = room.clone().try_acquire_owned() else { continue };
                let reconciler = reconciler.clone();
                let wakes = wakes.clone();
                let load = load.clone();
                let stop = stop.clone();
                tasks.spawn_boxed(async move {
                    let _permit = permit;
                    tokio::select! { biased;
                        () = stop.cancelled() => {}
                        _ = converse(stream, reconciler, wakes, &load) => {}
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read from an attempt's supervisor");
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        }
    }
    tasks.close();
    tasks.wait().await;
}

async fn converse(
    stream: TcpStream,
    reconciler: Arc<impl GuardListener>,
    wakes: Wakes,
    load: &Load,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut first = [0];
    tokio::time::timeout(SILENCE, stream.peek(&mut first)).await??;
    if first == [TLS_FIRST_BYTE] {
        reconciler.transfer(stream.into_std()?);
        return Ok(());
    }
    let (reader, mut writer) = stream.into_split();
    // Thousands of these stay open, and most lines are short.
    let mut reader = BufReader::with_capacity(READ_BYTES, reader);
    let mut sleeper = None;
    let mut line = Vec::new();
    loop {
        let has_line = tokio::select! {
            () = Sleeper::woken(&mut sleeper) => {
                writer.write_all(b"{}\n").await?;
                continue;
            }
            read = tokio::time::timeout(SILENCE, next(&mut reader, &mut line)) => read??,
        };
        if !has_line {
            return Ok(());
        }
        let Some((key, part)) = claimed_sender(&line) else { return Ok(()) };
        // This comes before the answer is made, so that no later change goes unnoticed.
        if sleeper.as_ref().is_none_or(|sleeper: &Sleeper| sleeper.key != key) {
            sleeper = Some(wakes.listen(key));
        }
        let text = std::mem::take(&mut line);
        let hears = reconciler.clone();
        let turn = load.turns.acquire().await.map_err(io::Error::other)?;
        let heard = task::spawn_blocking(move || hear(&*hears, key, &part, &text)).await;
        drop(turn);
        let Some(Heard { secret, what, mut full, visited_rank }) = heard.map_err(io::Error::other)? else {
            return Ok(());
        };
        if matches!(what, What::Samples(_)) {
            full.samples_pause = samples_pause(load.most - load.room.available_permits());
        }
        let offers = reconciler.offers();
        let answer = &mut full.answer;
        let tunnels = (what == What::Tunnel).then_some(&offers.tunnels);
        answer.certificate = tunnels.map(Tunnels::certificate).transpose()?;
        if answer.stop.is_none() {
            match (what, offers.addresses.get()) {
                (What::Secrets(public), _) => {
                    let source = offers.secrets.get().cloned();
                    answer.secrets = Some(Box::pin(exchange::answer(source, key, &public)).await)
                }
                (What::Addresses(node), Some(groups)) => answer.addresses = groups.addresses(key, node).await,
                _ => {}
            }
        }
        let Some(answer) = seal(&secret, From::Peer, &full) else { return Ok(()) };
        writer.write_all(&answer).await?;
        if let Some(tunnels) = tunnels {
            let socket = reader.into_inner().reunite(writer).map_err(io::Error::other)?;
            // Boxed, because every connection would otherwise carry the state of a TLS handshake.
            return Box::pin(tunnels.accept(key, visited_rank, &secret, socket)).await;
        }
    }
}

/// A guard's authentic question, with the backend's part of the answer.
struct Heard {
    secret: Vec<u8>,
    what: What,
    full: FullAnswer,
    /// The rank into which a requested tunnel leads, unless it leads to a service's replica.
    visited_rank: Option<u32>,
}

/// Passes a line that claims to be from this guard on to the backend. None if the claim is false. Blocks.
fn hear(backend: &dyn GuardListener, key: AttemptKey, part: &str, line: &[u8]) -> Option<Heard> {
    let secret = backend.secret_of_part(key, part)?;
    let FullQuestion { question, takes_visits, for_visit, pause_obstacle, account } =
        open(&secret, From::Guard, line)?;
    // This is reported at every question, because the scheduling logic of a restarted peer may not know the attempt
    // yet.
    if let Some(why) = pause_obstacle
        && question.what == What::Ask
    {
        backend.cannot_pause(question.key, &why);
    }
    let rank = question.part.strip_prefix("node-").and_then(|n| n.parse().ok()).unwrap_or(0);
    if let Some(account) = account {
        backend.keep_account(question.key, rank, &account);
    }
    let is_visited = backend.offers().tunnels.is_visited(question.key, rank, takes_visits);
    let key = question.key;
    let what = question.what.clone();
    let answer = match what {
        // A request for a tunnel says nothing about whether the guard is alive, so it does not extend the lease.
        What::Tunnel => Answer { nonce: question.nonce, ..Answer::default() },
        _ => backend.heard(question),
    };
    let has_begun = what == What::Begin && answer.may == Some(true);
    let full = FullAnswer {
        extended_grace: backend.extension(key),
        time_limit: backend.time_limit(key),
        is_visited,
        has_leader_succeeded: backend.has_leader_succeeded(key),
        has_pods_on_one_node: has_begun && backend.has_pods_on_one_node(key),
        samples_pause: None,
        answer,
    };
    Some(Heard { secret, what, full, visited_rank: for_visit.then_some(rank) })
}

/// Reads one line of text, and returns false at the end of the stream. What was read before a wake-up stays in `line`.
async fn next(
    reader: &mut BufReader<tokio::net::tcp::OwnedReadHalf>,
    line: &mut Vec<u8>,
) -> io::Result<bool> {
    let left = LINE_BYTES_MAX.saturating_sub(line.len()) as u64;
    if left == 0 {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let n = reader.take(left).read_until(b'\n', line).await?;
    if n == 0 {
        return Ok(false);
    }
    if line.last() == Some(&b'\n') { Ok(true) } else { Err(io::ErrorKind::InvalidData.into()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_crowd_of_guards_is_asked_for_fewer_samples_and_older_peers_ask_for_none() {
        let pauses = [1, 999, 1_000, 10_000].map(samples_pause);
        assert_eq!(pauses, [None, None, Some(Span::secs(5)), Some(Span::secs(50))]);
        let pause = |text| serde_json::from_str::<FullAnswer>(text).expect("an answer").samples_pause;
        assert_eq!(pause(r#"{"nonce":"n","samples_pause":50000000}"#), pauses[3]);
        assert_eq!(pause(r#"{"nonce":"n"}"#), None);
    }
}
