//! The stand-in, a small process that tells guards (supervisor processes) that their peer is not running, so that they
//! can use an extended grace period.
//!
//! Without any answer, a guard cannot tell an absent peer from a cut network, behind which its job is about to start
//! again. The stand-in answers only while the peer's lock is free, and a peer counts all leases from after it has taken
//! that lock.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rustix::fs::{FlockOperation, flock};
use starling_base::Span;
use starling_os::{FileLock, clock};
use starling_protocol::api::AttemptKey;
use starling_supervisor::attempts::keys::attempts_to_adopt;
use starling_supervisor::guard;
use starling_supervisor::guard::Entry;
use starling_supervisor::guard::remote::{
    Answer, From, FullAnswer, LINE_BYTES_MAX, Question, What, claimed, open, seal,
};
use starling_supervisor::leases::extension;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::attempt::TrackedAttempt;
use super::guards::rank_of;
use super::nodes::Nodes;
use crate::reconciler::{ATTEMPTS, FLEET, load};

/// Tells this binary, run as `starling guard`, to be the stand-in. Its value is the peer's address.
pub const VARIABLE: &str = "STARLING_GUARD_STAND_IN";
const LOOK_EVERY: Duration = Duration::from_millis(50);
const QUESTION_TIME: Duration = Duration::from_secs(2);
const CONNECTIONS_MAX: usize = 512;

fn lock(folder: &Path, how: FlockOperation) -> io::Result<FileLock> {
    let file = File::open(folder)?;
    rustix::io::retry_on_intr(|| flock(&file, how))?;
    Ok(FileLock(file))
}

/// In the peer: takes its lock, and waits until an earlier stand-in has let go of the port. Blocks.
pub fn relieve(folder: &Path) -> io::Result<FileLock> {
    let present = lock(folder, FlockOperation::LockExclusive)?;
    lock(&folder.join(ATTEMPTS), FlockOperation::LockExclusive).map(|_| present)
}

/// In the peer: starts the stand-in, which sleeps until that lock is released.
pub fn start(binary: &Path, folder: &Path, address: SocketAddr) -> io::Result<()> {
    let mut command = tokio::process::Command::new(binary);
    command.arg("guard").arg(folder).env_clear().env(VARIABLE, address.to_string());
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
}

/// `starling guard`: runs one attempt to its end, unless it is started as a helper such as the stand-in.
pub fn guard_main(dir: &Path, entry: Entry) -> ExitCode {
    guard::run(dir, entry, |folder| Some(main(folder, &std::env::var(VARIABLE).ok()?)))
}

/// The process. After a failure, jobs merely stop at the end of their own grace periods.
fn main(folder: &Path, address: &str) -> ExitCode {
    let run = || -> io::Result<()> {
        rustix::process::setsid()?;
        let inode = lock(folder, FlockOperation::LockShared)?.0.metadata()?.ino();
        let _serving = lock(&folder.join(ATTEMPTS), FlockOperation::NonBlockingLockExclusive)?;
        let mut attempts = BTreeMap::new();
        for (key, dir) in attempts_to_adopt(&folder.join(ATTEMPTS))? {
            if let Some(extended) = extension::read(&dir)? {
                attempts.extend(
                    load(&dir)?
                        .filter(|attempt| !attempt.is_closed)
                        .map(|attempt| (key, (attempt, extended))),
                );
            }
        }
        let stand_in =
            StandIn { folder, inode, nodes: Nodes::open(folder.join(FLEET), BTreeMap::new())?, attempts };
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(stand_in.serve(address));
        Ok(())
    };
    if run().is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

struct StandIn<'a> {
    folder: &'a Path,
    inode: u64,
    nodes: Nodes,
    /// The attempts, with their extended grace periods.
    attempts: BTreeMap<AttemptKey, (TrackedAttempt, Span)>,
}

impl StandIn<'_> {
    fn is_peer_absent(&self) -> bool {
        let free =
            lock(self.folder, FlockOperation::NonBlockingLockShared).and_then(|lock| lock.0.metadata());
        free.is_ok_and(|folder| folder.ino() == self.inode)
    }

    /// Returns when the peer is back, or when no guard can be left.
    async fn serve(&self, address: &str) {
        let graces =
            self.attempts.values().filter_map(|(attempt, _)| attempt.stored.work.spec.on_lost_contact.grace);
        let patience = graces.max().unwrap_or(Span::ZERO);
        let mut asked_at = clock::now();
        let mut listener = None::<TcpListener>;
        let mut calls = FuturesUnordered::new();
        while self.is_peer_absent() && clock::now().since(asked_at) < patience {
            let Some(listener) = &listener else {
                // The peer's own socket may outlast its lock by a moment.
                sleep(LOOK_EVERY).await;
                listener =
                    address.parse().ok().and_then(|address| starling_backend::line::bind(address).ok());
                continue;
            };
            tokio::select! {
                biased;
                Some(answered) = calls.next() => if answered == Ok(Some(())) { asked_at = clock::now() },
                Ok((stream, _)) = listener.accept(), if calls.len() < CONNECTIONS_MAX => {
                    calls.push(timeout(QUESTION_TIME, self.answer(stream)));
                }
                () = sleep(LOOK_EVERY) => {}
            }
        }
    }

    /// Anything but a question about the lease gets no answer, so that it is repeated to the peer.
    async fn answer(&self, mut stream: TcpStream) -> Option<()> {
        let mut line = vec![stream.read_u8().await.ok().filter(|first| *first == b'{')?];
        BufReader::new((&mut stream).take(LINE_BYTES_MAX as u64)).read_until(b'\n', &mut line).await.ok()?;
        let Question { key, part, .. } = claimed(&line)?;
        let rank = rank_of(&part);
        let (attempt, extended) = self.attempts.get(&key)?;
        self.nodes.member(&attempt.stored.places.get(rank as usize)?.machine)?;
        let Question { guard, nonce, what, .. } = open(&attempt.secret(rank), From::Guard, &line)?;
        let may_go_on = what == What::Ask && attempt.has_right(rank, &guard) && attempt.end(rank).is_none();
        (may_go_on && self.is_peer_absent()).then_some(())?;
        let answer = Answer { nonce, stop: attempt.lease.stop.map(|(stop, _)| stop), ..Answer::default() };
        let answer = FullAnswer {
            answer,
            extended_grace: Some(*extended),
            time_limit: None,
            is_visited: false,
            has_leader_succeeded: attempt.has_leader_succeeded(),
            has_pods_on_one_node: false,
            samples_pause: None,
        };
        stream.write_all(&seal(&attempt.secret(rank), From::Peer, &answer)?).await.ok()
    }
}
