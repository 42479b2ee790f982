//! Reconciles the attempts on this machine with what the core (the peer's scheduling logic) requests and what their
//! guards (supervisor processes) write into their folders.
//!
//! [`AttemptReconciler`] holds a [`TrackedAttempt`] for each attempt, starts its guard, and queues events for the core.
//! Every call may block briefly on the disk.
//!
//! Invariants:
//! - An attempt runs at most once. Its right to run is a token file, which either one guard takes or the peer revokes.
//! - The folder, and not this state, says what has become of an attempt. A guard is alive while it holds the folder's
//!   lock.
//! - If a guard dies, the attempt's remaining processes are killed before its end is reported (`orphan.rs`).

mod adoption;
mod starts;
mod turns;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::process::Child;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::{fs, io};

use rustix::fs::{Mode, mkfifoat};
use starling_backend::provisions::Provider;
use starling_base::{ContactId, Instant, lock};
use starling_model::Outcome;
use starling_model::config::ExtraConfig;
use starling_model::files::staging::Staging;
use starling_model::resources::topology::Topology;
use starling_os::{clock, private, shared_folder};
use starling_protocol::api::AttemptKey;
use starling_protocol::{BackendCommand, BackendEvent};
use starling_supervisor::attempts::folder;
use starling_supervisor::attempts::folder::{AttemptDir, Binding, Stop, ended_now};
use starling_supervisor::container::probe::ContainerRuntime;
use starling_supervisor::guard;
use starling_supervisor::isolation::Isolation;
use starling_supervisor::isolation::socket_scope::SocketScope;
use starling_supervisor::leases::lease::Lease;
use starling_supervisor::leases::unpausable;
use starling_supervisor::leases::unpausable::Unpausable;
use starling_supervisor::resources::limits;
use tokio::sync::Notify;

use self::turns::Turns;
use super::health::GpuSlots;
use super::nodes::Nodes;
use super::{LocalConfig, orphan};

/// The number of locks that attempts share. Each serialises the commands and checks of its attempts.
const LOCKS: usize = 64;

/// An attempt whose end has not been read from its folder.
#[derive(Default)]
struct TrackedAttempt {
    /// The guard's process, if this run of the peer has started it.
    child: Option<Child>,
    /// Whether the attempt has its folder, and its guard waits for a turn to start.
    is_waiting: bool,
    /// Whether this run of the peer has told the core of the start.
    is_start_reported: bool,
    /// Whether a failure to close the attempt has been logged, which happens only once.
    has_logged_failure: bool,
    /// The progress of staging, as it was last reported.
    staged: Option<Staging>,
}

/// Tracks the attempts on this machine, starts their guards, and queues events for the core.
pub struct AttemptReconciler {
    // Settings.
    pub(super) config: LocalConfig,
    pub(super) isolation: Arc<Isolation>,
    pub(super) provider: Provider,
    /// Whether jobs are limited to the resources that they request.
    pub(super) enforces_requests: bool,
    pub(super) runtime: Arc<ContainerRuntime>,

    // Attempts.
    attempts: Mutex<BTreeMap<AttemptKey, TrackedAttempt>>,
    turns: Mutex<Turns>,
    /// The [`LOCKS`] locks, of which an attempt's key chooses one.
    locks: Vec<Mutex<()>>,
    /// The forgotten attempts (ended, and cleaned up except for their logs and working folders) whose folders are still
    /// kept, oldest first.
    forgotten: Mutex<VecDeque<AttemptKey>>,
    /// The guards of ended attempts, until they are reaped.
    ended: Mutex<Vec<Child>>,
    /// The lease files that this run has written. None once those of earlier runs were removed.
    leases: Mutex<Option<BTreeSet<PathBuf>>>,
    removals: orphan::ContainerRemovals,
    pub(super) unpausable: Unpausable,

    // Events for the core.
    events: Mutex<VecDeque<BackendEvent>>,
    /// Notified when an event is queued.
    pub(super) changed: Notify,

    // The machine.
    /// The real GPUs. Unset if the GPUs are only declared.
    pub(super) slots: OnceLock<GpuSlots>,
    /// The reasons why some GPUs of this machine are not offered.
    pub(super) unused_gpus: Mutex<Vec<String>>,
    pub(super) nodes: Nodes,
    pub(super) topologies: OnceLock<BTreeMap<String, Topology>>,

    // Under an agent.
    /// The rank of a peer's attempt that each local attempt stands for.
    pub(super) remote_ranks: Mutex<BTreeMap<AttemptKey, super::RemoteRank>>,
    /// The socket scopes that let the ranks of one gang on this machine reach each other's abstract Unix sockets.
    pub(super) socket_scopes: Mutex<BTreeMap<AttemptKey, SocketScope>>,
}

impl AttemptReconciler {
    pub(super) fn new(mut config: LocalConfig, extra: &ExtraConfig) -> io::Result<Self> {
        private::make(&config.state_dir)?;
        // Guards start elsewhere: every path they get is absolute.
        config.state_dir = fs::canonicalize(&config.state_dir)?;
        private::folder(&config.attempts())?;
        private::folder(&config.contacts())?;
        match mkfifoat(rustix::fs::CWD, config.news(), Mode::RUSR | Mode::WUSR) {
            Err(rustix::io::Errno::EXIST) => private::tighten(&config.news()).map(drop)?,
            made => made?,
        }
        if extra.jobs.enforce_requests {
            // The peer may have to divide its cgroup, before podman leaves a process there.
            limits::check(config.cgroups);
        }
        let options = extra.jobs.container_options.clone();
        let isolation = Isolation::new(&config.isolation, &config.state_dir, &config.self_exe);
        Ok(Self {
            isolation: Arc::new(isolation.with_volumes(&extra.volumes)),
            provider: Provider::new(&extra.jobs, &config.attempts()),
            enforces_requests: extra.jobs.enforce_requests,
            runtime: ContainerRuntime::new(config.container_runtime.clone(), options),
            config,
            changed: Notify::new(),
            unpausable: Default::default(),
            attempts: Mutex::default(),
            turns: Mutex::new(Turns::new(std::thread::available_parallelism().map_or(1, usize::from))),
            locks: (0..LOCKS).map(|_| Mutex::new(())).collect(),
            events: Mutex::default(),
            forgotten: Mutex::default(),
            ended: Mutex::default(),
            leases: Mutex::new(Some(BTreeSet::new())),
            removals: Default::default(),
            slots: OnceLock::new(),
            unused_gpus: Mutex::default(),
            nodes: Nodes::default(),
            remote_ranks: Mutex::default(),
            socket_scopes: Mutex::default(),
            topologies: OnceLock::new(),
        })
    }

    pub(super) fn dir(&self, key: AttemptKey) -> AttemptDir {
        AttemptDir::new(self.config.attempts().join(key.to_string()))
    }

    /// The folders of the attempts that have not ended.
    pub(super) fn tracked_dirs(&self) -> Vec<AttemptDir> {
        lock(&self.attempts).keys().map(|key| self.dir(*key)).collect()
    }

    /// Takes the lock that serialises the commands and checks of this attempt.
    fn lock_attempt(&self, key: AttemptKey) -> MutexGuard<'_, ()> {
        let spread =
            key.job.0.iter().fold(key.epoch.0, |sum, b| sum.wrapping_mul(31).wrapping_add(u64::from(*b)));
        lock(&self.locks[usize::try_from(spread % LOCKS as u64).unwrap_or(0)])
    }

    pub(super) fn say(&self, event: BackendEvent) {
        lock(&self.events).push_back(event);
        self.changed.notify_one();
    }
    pub(super) fn next_event(&self) -> Option<BackendEvent> {
        lock(&self.events).pop_front()
    }
    pub(super) fn tracked_keys(&self) -> Vec<AttemptKey> {
        lock(&self.attempts).keys().copied().collect()
    }

    /// The attempts to check in this round: all whose guards are starting, and about `running_max` of the others, which
    /// take turns.
    pub(super) fn keys_to_check(&self, round: usize, running_max: usize) -> Vec<AttemptKey> {
        let attempts = lock(&self.attempts);
        let rounds = attempts.len().div_ceil(running_max).next_power_of_two();
        let mut keys = Vec::new();
        for (key, attempt) in attempts.iter().filter(|(_, attempt)| !attempt.is_waiting) {
            if !attempt.is_start_reported || usize::from(key.job.0[0]) % rounds == round % rounds {
                keys.push(*key);
            }
        }
        keys
    }

    pub(super) fn renewed(&self, contact: ContactId, incarnation: u64, sent_at: Instant) -> io::Result<()> {
        let lease = Lease::new(sent_at, clock::boot_id()?);
        let path = folder::lease_path(&self.config.contacts(), Binding::to((contact, incarnation)));
        let mut leases = lock(&self.leases);
        if let Some(written) = leases.as_mut() {
            written.insert(path.clone());
            written.insert(path.with_extension("tmp"));
        }
        lease.write(&path)
    }

    pub(super) fn command(&self, command: BackendCommand) {
        match command {
            BackendCommand::Start(start) => self.start(start),
            BackendCommand::Stop { key, notice, reason } => self.stop(key, Stop { reason, notice }),
            BackendCommand::Rebind { key, to, and } => self.rebind(key, Binding { and, ..Binding::to(to) }),
            BackendCommand::Forget { key } => self.forget(key),
        }
    }

    fn rebind(&self, key: AttemptKey, binding: Binding) {
        let _held = self.lock_attempt(key);
        let dir = self.dir(key);
        match dir.rebind(binding) {
            Ok(()) => dir.wake(),
            Err(error) => {
                tracing::warn!(%key, trace = self.dir(key).trace(), %error, "an attempt could not be bound to a new lease");
                // The job's record may name the new lease soon, so renewals of the old lease must not keep the attempt
                // alive.
                if let Err(error) = dir.unbind() {
                    tracing::error!(%key, trace = self.dir(key).trace(), %error, "an attempt stays bound to its old lease");
                }
            }
        }
    }

    /// Ends an attempt that has never run, and records that so that it never will.
    fn close_unstarted(&self, key: AttemptKey, outcome: Outcome) {
        let ended = ended_now(outcome);
        if let Err(error) = self.dir(key).close_unstarted(&ended) {
            // The end is reported all the same, so that a full disk cannot hide it.
            tracing::warn!(%key, trace = self.dir(key).trace(), %error, "cannot record that an attempt did not start");
        }
        self.report_end(key, ended);
    }

    fn stop(&self, key: AttemptKey, stop: Stop) {
        let _held = self.lock_attempt(key);
        let dir = self.dir(key);
        match dir.ended() {
            Ok(Some(ended)) => return self.report_end(key, ended),
            Ok(None) => {}
            Err(error) => {
                return tracing::error!(%key, trace = self.dir(key).trace(), %error, "cannot read an attempt's outcome");
            }
        }
        let unstarted = dir.is_absent() || dir.revoke_token().unwrap_or(false);
        if unstarted {
            if let Some(child) = lock(&self.attempts).remove(&key).and_then(|l| l.child) {
                lock(&self.ended).push(child);
            }
            lock(&self.turns).end(key);
            return self.close_unstarted(key, guard::stopped_by(stop.reason));
        }
        match dir.write_stop(stop) {
            Ok(()) => dir.wake(),
            Err(error) => {
                tracing::error!(%key, trace = self.dir(key).trace(), %error, "cannot send a stop request to an attempt")
            }
        }
    }

    fn forget(&self, key: AttemptKey) {
        let _held = self.lock_attempt(key);
        let dir = self.dir(key);
        match dir.ended() {
            Ok(Some(_)) if dir.forgotten().is_none() => {}
            Ok(Some(_)) => return,
            Ok(None) => {
                return tracing::debug!(%key, trace = self.dir(key).trace(), "asked to forget an attempt that has not ended");
            }
            Err(error) => {
                return tracing::error!(%key, trace = self.dir(key).trace(), %error, "cannot read an attempt's outcome");
            }
        }
        if let Err(error) = dir.forget() {
            return tracing::warn!(%key, trace = self.dir(key).trace(), %error, "an attempt could not be cleaned up");
        }
        self.provider.release();
        let mut forgotten = lock(&self.forgotten);
        forgotten.push_back(key);
        while forgotten.len() > self.config.attempts_kept {
            let Some(oldest) = forgotten.pop_front() else { break };
            if let Err(error) = shared_folder::remove_all(self.dir(oldest).path()) {
                tracing::warn!(key = %oldest, trace = self.dir(oldest).trace(), %error, "an old attempt's folder could not be removed");
            }
        }
    }

    /// Checks whether an attempt has started, has ended, or has lost its guard.
    pub(super) fn check(&self, key: AttemptKey) {
        let _held = self.lock_attempt(key);
        let dir = self.dir(key);
        let announced = match lock(&self.attempts).get(&key) {
            Some(attempt) if !attempt.is_waiting => attempt.is_start_reported,
            _ => return,
        };
        if !announced {
            self.report_staging(key, &dir);
        }
        if !announced && let Ok(Some(started)) = dir.started() {
            if let Some(attempt) = lock(&self.attempts).get_mut(&key) {
                attempt.is_start_reported = true;
            }
            lock(&self.turns).end(key);
            if let Some(text) = dir.note() {
                self.say(BackendEvent::Note { key, text });
            }
            self.say(BackendEvent::Started { key, at: started.at });
        }
        if let Some(why) = unpausable::reason(&dir) {
            self.say(self.unpausable.note(key, &why));
        }
        // The guard's liveness is checked first, because writing the end is the last thing that it does.
        let ended = match self.is_guard_alive(key, &dir) {
            Ok(true) => dir.ended(),
            Ok(false) => {
                // A full disk may have prevented the folder, or the record that the attempt did not start. Folders are
                // made atomically, so nothing has run in this one.
                if matches!(dir.ended(), Ok(None)) && dir.never_made() {
                    let why = "the disk was full when it was to start".to_owned();
                    return self.close_unstarted(key, Outcome::NotStarted(why));
                }
                dir.ended().and_then(|e| e.map_or_else(|| orphan::close(&dir, &self.removals), Ok)).map(Some)
            }
            Err(error) => Err(error),
        };
        match ended {
            Ok(Some(ended)) => {
                if let Some(child) = lock(&self.attempts).remove(&key).and_then(|l| l.child) {
                    lock(&self.ended).push(child);
                }
                lock(&self.turns).end(key);
                self.report_end(key, ended);
            }
            Ok(None) => {}
            Err(error) => self.log_close_failure(key, &error),
        }
    }

    /// Reports the progress of staging, if that has changed. Starting attempts are checked once a second.
    fn report_staging(&self, key: AttemptKey, dir: &AttemptDir) {
        // An unreadable file counts as no change.
        let Ok(Some(staging)) = dir.staging() else { return };
        let mut all = lock(&self.attempts);
        let Some(attempt) = all.get_mut(&key).filter(|attempt| attempt.staged.as_ref() != Some(&staging))
        else {
            return;
        };
        attempt.staged = Some(staging.clone());
        drop(all);
        self.say(BackendEvent::Staging { key, staging: Box::new(staging) });
    }

    fn log_close_failure(&self, key: AttemptKey, error: &io::Error) {
        if let Some(attempt) = lock(&self.attempts).get_mut(&key)
            && !std::mem::replace(&mut attempt.has_logged_failure, true)
        {
            tracing::error!(%key, trace = self.dir(key).trace(), %error, "cannot close an attempt whose supervisor is gone; retrying");
        }
    }

    /// Whether the attempt's guard is alive.
    fn is_guard_alive(&self, key: AttemptKey, dir: &AttemptDir) -> io::Result<bool> {
        if let Some(attempt) = lock(&self.attempts).get_mut(&key)
            && let Some(child) = &mut attempt.child
        {
            if child.try_wait()?.is_none() {
                return Ok(true);
            }
            // Another guard may have taken the lock before the child process that has just exited.
            attempt.child = None;
        }
        dir.locked()
    }

    /// Reaps the guards that have exited.
    pub(super) fn reap(&self) {
        lock(&self.ended).retain_mut(|child| matches!(child.try_wait(), Ok(None)));
    }
}
