//! Reconciles the attempts on agents' machines with what the core (the peer's scheduling logic) requests and what
//! agents and guards (supervisor processes) report.
//!
//! [`AttemptReconciler`] holds a [`TrackedAttempt`] for each attempt in its [`ReconcilerState`], and queues events for
//! the core. This file has the core's commands, and `reconciler/ends.rs` closes attempts. Every call may block briefly
//! on the disk.
//!
//! Invariants:
//! - An attempt is on disk before any agent hears of it.
//! - A rank ends only when somebody has seen that, or when the peer has given it up by the rules of `attempt.rs`.
//! - An attempt that has begun ends only after all its ranks have.

mod ends;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use starling_backend::hold::{Outbox, Renewals};
use starling_backend::job_files::Trees;
use starling_backend::line::{self, Offers};
use starling_backend::remote;
use starling_backend::remote::{FileServer, RemoteAttempts};
use starling_base::{CompactCollect, Instant, Span, WallTime, lock};
use starling_model::Outcome;
use starling_model::report::labels;
use starling_os::{clock, private};
use starling_protocol::api::{AttemptKey, StartCommand, StopReason};
use starling_protocol::data::Restore;
use starling_protocol::{BackendCommand, BackendEvent};
use starling_supervisor::attempts::folder::{
    AttemptDir, Binding, Started, Stop, ended_now, optional, read_json, sync, write_json,
};
use starling_supervisor::attempts::keys::attempts_to_adopt;
use starling_supervisor::guard::logs::{self, RotatingFile};
use starling_supervisor::guard::stopped_by;

use super::MachinesConfig;
use super::attempt::{RankEnd, RankPlace, StoredAttempt, TrackedAttempt};
use super::fleet::MachineId;
use super::nodes::Nodes;
use super::protocol::{Work, random_secret};
use super::provider::Provider;

pub const ATTEMPTS: &str = "attempts";
pub const FLEET: &str = "fleet.json";
const KEPT: &str = "machines.json";
pub const BEGUN: &str = "begun.json";
/// The range of a gang's `MASTER_PORT`. It lies above the ports of service replicas, and below torchrun's default and
/// those that the kernel hands out.
const MASTER_PORTS: Range<u16> = 20_000..29_400;
/// How many threads serve guards at once, and how many serve agents. Nearly all their work needs the lock on the state,
/// so more would only wait for it, which costs memory and wake-ups.
pub const THREADS_AT_LOCK: usize = 4;
/// A longer time between two rounds of reconciliation means that the whole peer was paused.
const PAUSE_MIN: Span = Span::secs(10);

/// The machines and the attempts, which one lock covers.
pub struct ReconcilerState {
    pub nodes: Nodes,
    pub attempts: BTreeMap<AttemptKey, TrackedAttempt>,
    /// The keys of `attempts` by machine, so that an agent's messages cost nothing for the other machines' attempts.
    by_machine: BTreeMap<MachineId, BTreeSet<AttemptKey>>,
    /// The forgotten attempts (ended, and cleaned up except for their logs) whose folders are still kept, oldest first.
    forgotten: VecDeque<AttemptKey>,
    /// The time of the last check for a pause of the peer.
    looked_at: Instant,
}

impl ReconcilerState {
    fn track(&mut self, key: AttemptKey, attempt: TrackedAttempt) {
        for place in &attempt.stored.places {
            self.by_machine.entry(place.machine.clone()).or_default().insert(key);
        }
        self.nodes.ranks.tracked += attempt.stored.places.len();
        self.attempts.insert(key, attempt);
    }

    fn untrack(&mut self, key: AttemptKey) {
        let Some(attempt) = self.attempts.remove(&key) else { return };
        for place in &attempt.stored.places {
            if self
                .by_machine
                .get_mut(&place.machine)
                .is_some_and(|keys| keys.remove(&key) && keys.is_empty())
            {
                self.by_machine.remove(&place.machine);
            }
        }
        self.nodes.ranks.tracked -= attempt.stored.places.len();
        self.nodes.notify(&attempt.stored.places);
    }

    /// The attempts that have a rank on this machine.
    pub fn attempts_on(&self, id: &MachineId) -> impl Iterator<Item = (AttemptKey, &TrackedAttempt)> {
        let keys = self.by_machine.get(id).into_iter().flatten();
        keys.filter_map(|key| Some((*key, self.attempts.get(key)?)))
    }

    /// A peer that was suspended has heard nobody. As after a restart, it gives agents time to say how their ranks
    /// ended.
    pub fn allow_for_pause(&mut self) {
        let now = clock::now();
        if now.since(std::mem::replace(&mut self.looked_at, now)) > PAUSE_MIN {
            for attempt in self.attempts.values_mut() {
                attempt.answered.fill(now);
            }
            self.nodes.began = now;
            self.nodes.heard = BTreeMap::new();
        }
    }
}

/// Tracks this peer's attempts on its agents' machines, and decides what to tell the core.
pub struct AttemptReconciler {
    pub config: MachinesConfig,
    pub state: Mutex<ReconcilerState>,
    /// The events for the core. There are no actions, because each session derives its orders from the state.
    pub out: Outbox<()>,
    pub renewals: Renewals,
    pub files: FileServer,
    pub offers: Offers,
    /// The turns of the agents' sessions at the lock.
    pub session_turns: tokio::sync::Semaphore,
    pub provider: Provider,
    pub shutdown: tokio_util::sync::CancellationToken,
}

/// The attempt in a folder, if agents may have heard of it.
pub fn load(dir: &AttemptDir) -> io::Result<Option<TrackedAttempt>> {
    let Some(stored) = optional(read_json(&dir.file(KEPT)))? else { return Ok(None) };
    let mut attempt = TrackedAttempt::new(stored, clock::now());
    attempt.begun = optional(read_json(&dir.file(BEGUN)))?;
    attempt.is_closed = dir.ended()?.is_some();
    if let Some(stop) = dir.stop()? {
        attempt.lease.stop(stop, clock::now());
    }
    Ok(Some(attempt))
}

/// Logs the failure of a write that the caller survives. Returns whether the write has succeeded.
pub fn log_failure(key: AttemptKey, what: &str, result: io::Result<()>) -> bool {
    result.inspect_err(|error| tracing::warn!(%key, %error, "cannot {what}")).is_ok()
}

impl AttemptReconciler {
    pub fn new(config: MachinesConfig) -> io::Result<Self> {
        private::make(&config.folder.join(ATTEMPTS))?;
        line::raise_file_limit();
        let nodes = Nodes::open(config.folder.join(FLEET), config.pools.clone())?;
        Ok(Self {
            files: FileServer::open(&config.folder.join("transfer-key.json"), "rank")?,
            state: Mutex::new(ReconcilerState {
                nodes,
                attempts: BTreeMap::new(),
                by_machine: BTreeMap::new(),
                forgotten: VecDeque::new(),
                looked_at: clock::now(),
            }),
            out: Outbox::default(),
            renewals: Renewals::default(),
            offers: Offers::default(),
            session_turns: tokio::sync::Semaphore::new(THREADS_AT_LOCK),
            provider: Provider::default(),
            shutdown: Default::default(),
            config,
        })
    }

    pub fn attempts(&self) -> PathBuf {
        self.config.folder.join(ATTEMPTS)
    }

    /// The reconciler as a server of files. The trait's methods take the lock on the state.
    pub fn remote(&self) -> &dyn RemoteAttempts {
        self
    }

    pub fn log_file(&self, key: AttemptKey, rank: u32, stream: &str) -> RotatingFile {
        let path = self.dir(key).logs().join(format!("rank-{rank}.{stream}"));
        let limits = self.config.logs;
        RotatingFile::new(path, limits.file_bytes.0, limits.files)
    }

    fn save(&self, key: AttemptKey, stored: &StoredAttempt) -> io::Result<()> {
        write_json(&self.dir(key).file(KEPT), stored)
    }

    /// Recovers the attempts that an earlier run of the peer has left, and reports them to the core.
    pub fn adopt(&self) -> io::Result<()> {
        let mut state = lock(&self.state);
        let mut running = Vec::new();
        let mut over = Vec::new();
        let mut forgotten = BTreeSet::new();
        for (key, dir) in attempts_to_adopt(&self.attempts())? {
            if let Some(when) = dir.forgotten() {
                forgotten.insert((when, key));
                continue;
            }
            let ended = dir.ended()?;
            if ended.is_none() {
                // The agents send again whatever these logs lack.
                for log in logs::list(&dir.logs()).unwrap_or_default() {
                    logs::trim_unwritten(&log);
                }
            }
            if let Some(attempt) = load(&dir)? {
                if ended.is_none() {
                    running.push(key);
                }
                state.track(key, attempt);
            } else if ended.is_none() {
                // No agent has heard of this attempt.
                fs::remove_dir_all(dir.path())?;
            }
            over.extend(ended.map(|ended| (key, ended)));
        }
        state.forgotten = forgotten.into_iter().map(|(_, key)| key).collect();
        self.out.say(BackendEvent::Adopted { running: running.clone() });
        for (key, attempt) in state.attempts.iter_mut().filter(|(_, attempt)| !attempt.is_closed) {
            if let Some(started) = self.dir(*key).started()? {
                self.announce_start(*key, attempt, started.at);
            }
        }
        for (key, ended) in over {
            self.report_end(key, ended);
        }
        state.nodes.publish(&self.out);
        drop(state);
        for key in running {
            self.remote().hold_snapshots(key);
        }
        Ok(())
    }

    pub fn command(&self, command: BackendCommand) {
        match command {
            BackendCommand::Start(start) => self.unless_ended(start.key, |state| self.start(state, &start)),
            BackendCommand::Stop { key, notice, reason } => {
                self.unless_ended(key, |state| self.stop(state, key, Stop { reason, notice }));
            }
            BackendCommand::Rebind { key, to, and } => {
                if let Some(attempt) = lock(&self.state).attempts.get_mut(&key) {
                    attempt.stored.binding = Binding { and, ..Binding::to(to) };
                    attempt.lease.binding = attempt.stored.binding;
                    log_failure(key, "save an attempt's new lease", self.save(key, &attempt.stored));
                }
                self.out.wake(key);
            }
            BackendCommand::Forget { key } => {
                log_failure(key, "clean up an attempt", self.forget(key));
            }
        }
    }

    /// Runs `act` under the lock, or reports the attempt's end again if it has one.
    fn unless_ended(&self, key: AttemptKey, act: impl FnOnce(&mut ReconcilerState)) {
        let mut state = lock(&self.state);
        match self.dir(key).ended() {
            Ok(Some(ended)) => self.report_end(key, ended),
            Ok(None) => act(&mut state),
            Err(error) => tracing::error!(%key, %error, "cannot read an attempt's outcome"),
        }
    }

    fn start(&self, state: &mut ReconcilerState, start: &StartCommand) {
        let key = start.key;
        let dir = self.dir(start.key);
        if state.attempts.contains_key(&key) {
            if let Ok(Some(started)) = dir.started() {
                self.out.say(BackendEvent::Started { key, at: started.at });
            }
            return;
        }
        if let Err(outcome) = state.nodes.ranks.admit(start.shares.len()) {
            return self.close_unstarted(state, key, outcome);
        }
        let stored = match self.describe(state, start) {
            Ok(stored) => stored,
            Err(why) => return self.close_unstarted(state, key, Outcome::Refused(why)),
        };
        let made = private::make(&dir.logs())
            .and_then(|()| self.save(key, &stored))
            .and_then(|()| sync(&self.attempts()));
        if let Err(error) = made {
            return self.close_unstarted(
                state,
                key,
                Outcome::NotStarted(format!("its folder could not be made: {error}")),
            );
        }
        self.renewals.first(start.binding, start.renewed_at);
        state.nodes.notify(&stored.places);
        for place in &stored.places {
            state.nodes.note_use(&place.node, clock::now());
        }
        state.track(key, TrackedAttempt::new(stored, clock::now()));
    }

    /// Places the ranks and chooses the gang's address and port. The error says why the attempt is refused.
    fn describe(&self, state: &ReconcilerState, start: &StartCommand) -> Result<StoredAttempt, String> {
        if self
            .config
            .opt_in
            .as_ref()
            .is_some_and(|how| !labels::opts_in(&start.spec, &self.config.peer, how))
        {
            return Err("this cluster takes only jobs that opt in".into());
        }
        let places: Vec<RankPlace> =
            start.shares.iter().map(|share| state.nodes.place(share)).collect::<Result<_, _>>()?;
        super::racks::check(&state.nodes.fleet, &places, &start.spec)?;
        let first =
            super::addresses::of_first(&state.nodes.fleet, &places, &start.spec, self.config.listen.ip())
                .ok_or("it was given no node")?;
        let is_free = |port: &u16| {
            let others =
                state.attempts.values().map(|other| (&other.stored.work.master, &other.stored.places));
            // Only the ranks of a gang meet at that port.
            places.len() == 1
                || others.filter(|(_, at)| at.len() > 1).all(|((address, taken), at)| {
                    taken != port || *address != first && at[0].machine != places[0].machine
                })
        };
        let port = (rand::random_range(MASTER_PORTS)..MASTER_PORTS.end).chain(MASTER_PORTS).find(is_free);
        // Each agent chooses its own folders, and waits for the peer for as long as it takes.
        let plan = |trees: &Arc<dyn Trees>| {
            remote::plan(start, &**trees, &self.files.certificate, Path::new(""), Span::ZERO)
        };
        let work = Work {
            spec: start.spec.clone(),
            trace: start.trace,
            checkpoint: start.checkpoint.clone(),
            restore: match start.restore {
                Restore::From { checkpoint, tree, .. } => Some((checkpoint, tree)),
                _ => None,
            },
            earlier_outputs: start
                .restore
                .outputs()
                .map(|all| all.iter().map(|outputs| outputs.tree).collect()),
            transfers: self.files.trees.get().and_then(plan),
            master: (first, port.ok_or("no port is free for MASTER_PORT")?),
        };
        Ok(StoredAttempt {
            work,
            secret: random_secret(),
            places,
            binding: Binding::to(start.binding),
            ends: Vec::new(),
        })
    }

    fn stop(&self, state: &mut ReconcilerState, key: AttemptKey, stop: Stop) {
        let Some(attempt) = state.attempts.get_mut(&key).filter(|attempt| attempt.begun.is_some()) else {
            return self.close_unstarted(state, key, stopped_by(stop.reason));
        };
        attempt.lease.stop(stop, clock::now());
        log_failure(key, "record that an attempt must stop", self.dir(key).write_stop(stop));
        self.out.wake(key);
        // The job's record replaces an unreachable attempt only after an operator's confirmation, so for such an
        // attempt `Superseded` counts as that confirmation.
        self.reconcile_attempt(state, key, stop.reason == StopReason::Superseded);
    }

    fn forget(&self, key: AttemptKey) -> io::Result<()> {
        let mut state = lock(&self.state);
        let dir = self.dir(key);
        if state.attempts.get(&key).is_some_and(|attempt| !attempt.is_closed) {
            return Ok(());
        }
        self.files.forget(key);
        state.untrack(key);
        if dir.is_absent() || dir.forgotten().is_some() {
            return Ok(());
        }
        dir.forget()?;
        optional(fs::remove_file(dir.file(KEPT)))?;
        state.forgotten.push_back(key);
        let excess = state.forgotten.len().saturating_sub(self.config.attempts_kept);
        let oldest: Vec<AttemptKey> = state.forgotten.drain(..excess).collect();
        drop(state);
        oldest.into_iter().try_for_each(|old| fs::remove_dir_all(self.dir(old).path()))
    }

    /// Ends an attempt of which no guard was allowed to start.
    pub fn close_unstarted(&self, state: &mut ReconcilerState, key: AttemptKey, outcome: Outcome) {
        let dir = self.dir(key);
        let ended = ended_now(outcome);
        if !log_failure(key, "record that an attempt did not start", dir.close_unstarted(&ended)) {
            // A restarted peer must not start the attempt. Removing a file works on a full disk too.
            log_failure(key, "withdraw an attempt", optional(fs::remove_file(dir.file(KEPT))).map(drop));
        }
        if let Some(attempt) = state.attempts.get_mut(&key) {
            attempt.is_closed = true;
            state.nodes.notify(&attempt.stored.places);
        }
        self.report_end(key, ended);
    }

    /// Records and reports an attempt's start, once.
    pub fn report_start(&self, key: AttemptKey, attempt: &mut TrackedAttempt, at: WallTime) {
        if !attempt.is_closed && !attempt.is_start_reported {
            log_failure(
                key,
                "record that an attempt started",
                self.dir(key).write_started(&Started { at, nodes: None }),
            );
            self.announce_start(key, attempt, at);
        }
    }

    fn announce_start(&self, key: AttemptKey, attempt: &mut TrackedAttempt, at: WallTime) {
        attempt.is_start_reported = true;
        let nodes: BTreeSet<&str> = attempt.places().map(|(_, place)| place.node.as_str()).compact_collect();
        self.out.say(BackendEvent::Where { key, nodes: Vec::from_iter(nodes).join(",") });
        self.out.say(BackendEvent::Started { key, at });
    }

    /// Reports a note on an open attempt, unless it repeats the last one.
    pub fn note(&self, key: AttemptKey, attempt: &mut TrackedAttempt, note: Option<&String>) {
        if let Some(text) = note
            && !attempt.is_closed
            && attempt.note.as_ref() != note
        {
            attempt.note = Some(text.clone());
            self.out.say(BackendEvent::Note { key, text: text.clone() });
        }
    }

    /// Records a rank's end, unless it has one already.
    pub fn rank_ended(&self, nodes: &Nodes, key: AttemptKey, attempt: &mut TrackedAttempt, end: RankEnd) {
        if attempt.end(end.rank).is_none() {
            if let Some(at) = end.ended.started_at {
                self.report_start(key, attempt, at);
            }
            attempt.stored.ends.push(end);
            log_failure(key, "record how a rank ended", self.save(key, &attempt.stored));
            nodes.notify(&attempt.stored.places);
            self.out.wake(key);
        }
    }
}
