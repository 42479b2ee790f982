//! `starling guard` supervises one attempt and enforces its deadline independently of the peer.
//!
//! The guard is a small synchronous process that outlives its peer. `Guard` is its state. It goes through four phases:
//! `entry` makes sure that no other guard runs the attempt, `startup` starts the ranks, `main_loop` watches them, and
//! `cleanup` kills what is left and records the outcome. Each folder adds the methods of one concern. Work that can
//! block, such as moving files or asking a GPU driver, runs in a thread or a child process of its own.
//!
//! It keeps these invariants:
//!
//! - An attempt runs at most once, because only one guard can take its token.
//! - The lease fences the attempt: its processes are paused or dead before anyone may assume that it has ended.
//! - An end is recorded only when no process of the attempt is left, and it is on disk before the guard reports it.
//!
//! Stored and released names call the cluster's lease its "contact".

pub mod checkpoints;
mod cleanup;
mod entry;
pub mod files;
mod gate;
pub mod images;
pub mod leases;
pub mod logs;
mod main_loop;
mod monitoring;
mod own_log;
mod pod;
pub mod processes;
mod ranks;
pub mod remote;
mod startup;
pub mod stops;
mod streams;

use std::fs::File;
use std::os::fd::OwnedFd;

use rustix::event::{EventfdFlags, eventfd};
use rustix::process::{Pid, Signal, WaitStatus};
use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
use starling_base::{Instant, Span, WallTime};
use starling_model::Outcome;
use starling_model::cause::Cause;
pub use starling_os::GuardEntry as Entry;
use starling_os::clock;
use starling_protocol::api::StopReason;

pub use self::entry::run;
pub use self::files::courier::{Prefill, STEP_VARIABLE as TRANSFER_STEP_VARIABLE, Step as TransferStep};
use self::leases::deadline::Deadline;
use self::leases::watchdog::Watchdog;
use self::logs::Stream;
use self::monitoring::monitor::Monitor;
use self::monitoring::sampler::{Flusher, Sampler};
pub use self::pod::{
    HOSTS_FILE, HOSTS_VARIABLE, TRIAL_VARIABLE, WARNINGS_VARIABLE, spec_text as pod_spec_text,
};
use self::processes::tree::AttemptProcesses;
use self::remote::{Asker, What};
use self::stops::notice::Notice;
use crate::attempts::account::Account;
use crate::attempts::folder::{AttemptDir, GuardSpec, optional, poke, read_json};
use crate::attempts::heartbeat::Heartbeat;
use crate::files::channel::Transfers;
use crate::isolation::sandbox::Sandbox;
use crate::program::signals::Signals;
use crate::resources::cgroup::Cgroup;
use crate::resources::limits::{Limits, MemoryAlarm};

/// The reason of an attempt that its guard stopped because the lease had expired. The peer recognises it by its text.
pub const LOST_CONTACT: &str = Cause::LeaseExpired.words();

/// The reason of an attempt that its scheduler told to end with SIGTERM. The peer asks the scheduler why.
pub const BY_SCHEDULER: &str = Cause::SchedulerStop.words();

/// The exit code for the scheduler's own records, as a shell would report this outcome.
fn code_of(outcome: &Outcome) -> u8 {
    match outcome {
        Outcome::Exited(code) => u8::try_from(*code).unwrap_or(1),
        Outcome::Signaled(signal) => u8::try_from(*signal).map_or(1, |s| s.saturating_add(128)),
        _ => 1,
    }
}

/// One rank whose program has started.
struct Rank {
    pid: Pid,
    /// The exit status, once the rank is reaped.
    status: Option<WaitStatus>,
    /// Standard output and standard error.
    streams: [Stream; 2],
}

/// A stop that is under way.
struct Stopping {
    /// The outcome that the attempt will have.
    outcome: Outcome,
    /// The time when whatever still runs is killed.
    kill_at: Instant,
}

/// The state of one guard. Only its main thread has it, and the modules below each add the methods of one concern.
struct Guard {
    // The attempt.
    dir: AttemptDir,
    spec: GuardSpec,

    // What wakes the loop, besides output, signals and the peer's connection.
    /// The FIFO or eventfd that a local peer and the guard's own threads write to.
    wake: File,
    /// The timer for the next thing that is due.
    timer: OwnedFd,

    // The lease.
    /// The end of the lease. None if the attempt needs no lease, or before a remote peer's first answer.
    deadline: Option<Deadline>,
    /// The earliest time for the next check that an extended grace period still holds.
    extension_check_due: Instant,
    watchdog: Option<Watchdog>,
    lease_pause: leases::lease_pause::LeasePause,

    // The job's processes.
    cgroup: Option<Cgroup>,
    memory_alarm: Option<MemoryAlarm>,
    /// Whether the job has exceeded its memory limit.
    is_out_of_memory: bool,
    sandbox: Sandbox,
    ranks: Vec<Rank>,
    /// The time when all ranks had started, on both clocks.
    running_since: Option<(Instant, WallTime)>,
    /// Whether a rank was forked, so that a container may exist.
    has_forked: bool,
    /// Whether containers may still run after the kill. The guard must not report an end then.
    has_left_containers: bool,

    // Checkpoints.
    watcher: checkpoints::SnapshotWatcher,
    disk: checkpoints::full_disk::DiskWatch,
    /// The clock of all pauses, for snapshots and for the lease.
    pauses: checkpoints::pauses::Pauses,
    /// The files that the job had open for writing when it was signalled.
    open_files: starling_spool::OpenFiles,
    /// The end of the notice, until which the guard stays so that the gang's other nodes can finish saving.
    others_save_until: Option<Instant>,
    monitor: Option<Monitor>,

    // Reports to the peer.
    /// The connection to a peer on another machine.
    asker: Option<Asker>,
    heartbeat: Option<Heartbeat>,
    /// The account of pauses and early exits, as it was last written.
    account: Option<Account>,

    // Stops.
    /// The stop that is under way.
    stopping: Option<Stopping>,
    notice: Notice,
    /// The time limit, if the peer has raised it since the start.
    raised_limit: Option<Span>,
    leader: stops::leader::Leader,
    /// Whether the scheduler has yet to send the early warning that the guard has already given by its own clock.
    expects_duplicate_warning: bool,
    signals: Signals,
    /// The process that started the guard. A shutdown kills it too.
    parent: Option<Pid>,
    /// Whether something outside Starling has ended the job: the scheduler, a shutdown or the container runtime.
    terminated: bool,
    site: stops::site_stops::SiteStops,
    containers: images::container_watch::ContainerWatch,

    // Files and connections.
    /// The files that the guard moves itself, because it shares no disk with its peer.
    transfers: Option<Transfers>,
    background_transfer: files::transfer::BackgroundTransfer,
    forwarding: streams::forwarder::Forwarding,
    flusher: Option<Flusher>,

    // Secrets.
    secrets: starling_model::secrets::SecretValues,
    /// The texts to mask in the output of a job with secrets.
    secret_patterns: Option<std::sync::Arc<logs::mask::Patterns>>,

    // Threads that start before the job, and finish after it.
    sampler: Option<Sampler>,
    syncer: Option<files::last_sync::Syncer>,

    /// The attempt's lock, which shows the peer that its guard is alive. As the last field, it is released last.
    _lock: Option<File>,
}

impl Guard {
    fn new(dir: AttemptDir, spec: GuardSpec, lock: Option<File>) -> std::io::Result<Self> {
        // A FIFO carries nothing between machines, so a scheduler's guard is woken only by its own threads.
        let wake = if spec.is_scheduled() {
            eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?.into()
        } else {
            dir.open_wake()?
        };
        // This clock runs during suspend, so that a machine that wakes up past a deadline acts at once.
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK)?;
        // A remote guard gets its deadline from the peer's first answer.
        let local_grace = if spec.remote.is_none() { spec.grace } else { None };
        let deadline = local_grace.map(|grace| Deadline::new(grace, notice_of(&spec), spec.renewed_at));
        let asker = spec.remote.as_ref().map(|r| Asker::new(spec.key, r.clone(), dir.clone()));
        let signals = if spec.is_scheduled() { Signals::new() } else { Signals::of([Signal::TERM]) }?;
        let name = crate::resources::cgroup::name_of(&spec);
        let cgroup = Limits::cgroup(&spec).or_else(|| if spec.cgroup { Cgroup::create(&name) } else { None });
        let transfers = optional(read_json(&dir.file(crate::files::channel::TRANSFERS)))?;
        let guard = Self {
            leader: stops::leader::Leader::of(&spec, &dir),
            account: None,
            dir,
            spec,
            wake,
            timer,
            deadline,
            extension_check_due: Instant(0),
            watchdog: None,
            cgroup,
            memory_alarm: None,
            is_out_of_memory: false,
            sandbox: Sandbox::default(),
            ranks: Vec::new(),
            has_forked: false,
            has_left_containers: false,
            watcher: Default::default(),
            disk: Default::default(),
            pauses: Default::default(),
            lease_pause: Default::default(),
            running_since: None,
            heartbeat: None,
            stopping: None,
            notice: Notice::default(),
            raised_limit: None,
            open_files: Default::default(),
            monitor: None,
            expects_duplicate_warning: false,
            asker,
            signals,
            parent: rustix::process::getppid(),
            terminated: false,
            site: Default::default(),
            containers: Default::default(),
            transfers,
            background_transfer: files::transfer::BackgroundTransfer::default(),
            forwarding: streams::forwarder::Forwarding::default(),
            flusher: None,
            others_save_until: None,
            secrets: Default::default(),
            secret_patterns: None,
            sampler: None,
            syncer: None,
            _lock: lock,
        };
        Ok(guard)
    }

    /// When `max_runtime` is over. Pauses and suspensions do not count.
    fn limit(&self) -> Option<Instant> {
        Some(self.running_since?.0 + self.spec.max_runtime? + self.pauses.total() + self.site.delay)
    }

    /// Has the attempt killed now, without notice, because its lease has run out. An earlier stop is left as it is.
    fn kill_for_expired_lease(&mut self) {
        let outcome = self.lease_pause.outcome();
        self.stopping.get_or_insert(Stopping { outcome, kill_at: clock::now() });
    }

    /// Whether the watchdog has killed the attempt because the loop did not do so in time.
    fn has_watchdog_fired(&self) -> bool {
        self.watchdog.as_ref().is_some_and(|watchdog| watchdog.fired())
    }

    fn end_monitor(&self) {
        if let Some(monitor) = &self.monitor {
            monitor.end();
        }
    }

    fn tree(&self) -> AttemptProcesses {
        AttemptProcesses::of(&self.spec, self.cgroup.clone()).tethered(self.containers.tether.clone())
    }

    /// Tells the peer that something has happened: a local one through its FIFO, and a remote one over the connection.
    fn tell_peer(&mut self, what: What) {
        if let Some(name) = self.dir.path().file_name()
            && !self.spec.is_scheduled()
        {
            poke(&self.spec.news, format!("{}\n", name.display()).as_bytes());
        }
        if let Some(asker) = &mut self.asker {
            asker.tell(what);
        }
    }
}

/// The time to save that the job gets when its lease runs out, as far as the grace period allows.
fn notice_of(spec: &GuardSpec) -> Span {
    spec.notice.max(spec.warn_before.unwrap_or(Span::ZERO))
}

impl Rank {
    /// Whether the rank's process has exited, even if it is not reaped yet.
    fn has_ended(&self) -> bool {
        self.status.is_some()
            || starling_os::processes::read(self.pid.as_raw_nonzero().get()).is_some_and(|p| p.zombie)
    }

    /// A descriptor that becomes readable when the rank exits. None once it is reaped.
    fn pidfd(&self) -> Option<OwnedFd> {
        if self.status.is_some() {
            return None;
        }
        rustix::process::pidfd_open(self.pid, rustix::process::PidfdFlags::empty()).ok()
    }
}

/// Reaps the children that have ended, including adopted orphans. Returns them, and whether no child is left.
fn reaped() -> (Vec<(Pid, WaitStatus)>, bool) {
    let mut found = Vec::new();
    loop {
        match starling_os::pause::reap_child() {
            Ok(Some(child)) => found.push(child),
            Err(rustix::io::Errno::INTR) => {}
            Err(rustix::io::Errno::CHILD) => return (found, true),
            Ok(None) | Err(_) => return (found, false),
        }
    }
}

fn outcome_of(status: WaitStatus) -> Outcome {
    if let Some(code) = status.exit_status() {
        Outcome::Exited(code)
    } else if let Some(signal) = status.terminating_signal() {
        Outcome::Signaled(signal)
    } else {
        Outcome::Stopped(format!("the job ended with an unknown status ({status:?})"))
    }
}

/// The outcome of an attempt that the peer has stopped for this reason.
pub fn stopped_by(reason: StopReason) -> Outcome {
    match reason {
        StopReason::Cancel => Outcome::Cancelled,
        StopReason::Timeout => Outcome::TimedOut,
        StopReason::Drain => Outcome::Stopped("drain".into()),
        StopReason::Superseded => Outcome::Stopped("superseded".into()),
    }
}
