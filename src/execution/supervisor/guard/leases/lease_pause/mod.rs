//! Pauses an attempt, instead of stopping it, when its cluster's lease runs out. The job can then resume without losing
//! work if the lease is renewed after all.
//!
//! The module `thread` begins the pause at the deadline, and `freezer` suspends the job's processes. This file is the
//! part that runs in the main loop of the guard (the attempt's supervisor process). Only the loop decides that a pause
//! ends, after it has read the peer's renewals and stop requests, so a superseded attempt never runs again.

mod freezer;
mod thread;

use std::io;
use std::sync::Arc;

use starling_base::{Instant, Span, lock};
use starling_model::Outcome;
use starling_model::record::attempts::stop_cause::StopCause;
use starling_model::spec::reserved;
use starling_os::clock;
use starling_os::processes::ProcessId;

use self::freezer::Freezer;
use self::thread::{LeasePauseState, PauseControl};
use super::crowd;
use super::watchdog::Watchdog;
use crate::attempts::folder::{UNPAUSABLE_FILE, write_json_unsynced};
use crate::guard::remote::What;
use crate::guard::{Guard, LOST_CONTACT, Rank};

/// How often a paused guard checks for a renewal, unless its machine is crowded. The ranks of a gang resume within about
/// this time of each other.
const ASK_EVERY: Span = Span::secs(1);
/// The time after a pause in which a failure is blamed on that pause. A timeout that has passed meanwhile fires at
/// once, but NCCL and torchrun's rendezvous may need ten minutes to find a broken connection, and then some time to
/// exit.
const AFTERMATH: Span = Span::secs(12 * 60);

/// What the guard's main loop knows of the pauses that lease expiry causes.
#[derive(Default)]
pub(crate) struct LeasePause {
    /// The state that is shared with the pausing thread. None if the job is stopped instead of paused.
    shared: Option<Arc<PauseControl>>,
    /// The latest extended grace period that a remote peer has granted in an answer to the main loop, and when the
    /// guard sent the question.
    pub granted: Option<(Span, Instant)>,
    /// Whether the attempt was cancelled or superseded.
    pub is_unwanted: bool,
    /// The last time when the lease was so old that another node of the gang may have been paused.
    nearly_at: Option<Instant>,
    has_reported_obstacle: bool,
    /// The time that all pauses of this machine may need, and when it may be estimated again.
    time_for_pauses: Span,
    estimate_at: Instant,
    /// The number of times that the job has resumed, and the time of the last.
    resumed: (u32, Option<Instant>),
}

impl LeasePause {
    fn read<T>(&self, read: impl FnOnce(&LeasePauseState) -> T) -> Option<T> {
        self.shared.as_ref().map(|shared| read(&lock(&shared.state)))
    }

    /// Whether the job will be paused when the lease runs out, instead of getting its stop signal.
    pub fn is_armed(&self) -> bool {
        self.read(|state| state.obstacle.is_none()) == Some(true)
    }

    /// Whether the job is paused, or a pause is beginning or ending.
    pub fn is_paused(&self) -> bool {
        let is_due =
            |state: &LeasePauseState| state.obstacle.is_none() && clock::now() >= state.deadline.pause_at();
        self.read(|state| state.since.is_some() || is_due(state)) == Some(true)
    }

    /// For how long the job has been paused for its lease.
    pub fn total(&self) -> Span {
        let present =
            |state: &LeasePauseState| state.since.map_or(Span::ZERO, |since| clock::now().since(since));
        self.read(|state| state.total + present(state)).unwrap_or_default()
    }

    /// The total length of the finished pauses, and how often the job has resumed.
    pub fn count(&mut self) -> (Span, u32) {
        let (earlier, resumed_at, is_over) =
            self.read(|state| (state.total, state.resumed_at, state.is_over)).unwrap_or_default();
        if resumed_at != self.resumed.1 {
            self.resumed = (self.resumed.0 + 1, resumed_at);
        }
        (if is_over { self.total() } else { earlier }, self.resumed.0)
    }

    /// Runs `reap` while the pausing thread is not calling the container runtime. Otherwise `reap` could collect an
    /// exit status that the thread is waiting for.
    pub fn between_calls<T>(&self, reap: impl FnOnce() -> T) -> T {
        let _calls = self.shared.as_ref().map(|shared| lock(&shared.calls));
        reap()
    }

    /// Tells the thread that the attempt is ending, so that it never resumes the job.
    pub fn end(&self) {
        if let Some(shared) = &self.shared {
            let mut state = lock(&shared.state);
            state.is_over = true;
            shared.nudge();
        }
    }

    /// The outcome of an attempt that is killed because its lease has expired.
    pub fn outcome(&self) -> Outcome {
        let detail = self.shared.as_ref().and_then(|shared| match &*lock(&shared.state) {
            LeasePauseState { failure: Some(why), .. } => Some(format!("and its pause failed: {why:.200}")),
            LeasePauseState { since: Some(_), .. } => {
                Some(format!("and was paused for {}, which is jobs.pause_limit", shared.limit))
            }
            _ => None,
        });
        Outcome::Stopped(
            detail.map_or(LOST_CONTACT.into(), |detail| StopCause::LeaseExpired.sentence(detail)),
        )
    }
}

impl Guard {
    /// The longest pause. None if the job is not to be paused.
    fn pause_limit(&self) -> Option<Span> {
        if self.spec.replica { None } else { reserved::PAUSE_LIMIT.get(&self.spec) }
    }

    /// Fails if the start must be given up, because of a stop or because the lease has expired. A job that can pause
    /// has a short grace period, so its start may wait for up to three grace periods after the last renewal.
    pub(crate) fn check_start(&self) -> Result<(), String> {
        let more = self.pause_limit().zip(self.spec.grace).map(|(limit, grace)| grace.scale(2, 1).min(limit));
        if self.stopping.is_some() {
            Err("the attempt was stopped before the job started".into())
        } else if self
            .deadline
            .is_some_and(|d| clock::now() >= more.map_or(d.notice_at(), |more| d.end() + more))
        {
            Err("the cluster's lease expired before the job started".into())
        } else {
            Ok(())
        }
    }

    /// Starts the watchdog thread, which kills the job at its deadline, and the pausing thread, once the deadline
    /// leaves time to start the job.
    pub(crate) fn start_deadline_threads(&mut self, own: ProcessId) -> Result<(), String> {
        while self.pause_limit().is_some() && self.deadline.is_some_and(|d| !d.is_fresh(clock::now())) {
            std::thread::sleep(Span::millis(100).to_std());
            self.tick();
            self.check_start()?;
        }
        let Some(deadline) = self.deadline else { return Ok(()) };
        // The steps since the last check may have blocked for any time.
        if clock::now() >= deadline.kill_at() {
            return Err("the cluster's lease expired before the job started".into());
        }
        let mut start = || -> io::Result<()> {
            let limit = self.pause_limit();
            let kill_at = if limit.is_some() { deadline.paused_by() } else { deadline.kill_at() };
            let watchdog = Watchdog::start(kill_at, limit.is_some(), self.tree())?;
            let handle = self.watchdog.insert(watchdog).handle();
            let Some(limit) = limit else { return Ok(()) };
            let shared = Arc::new(PauseControl::new(deadline, limit, handle, self.wake.try_clone()?)?);
            self.lease_pause.shared = Some(shared.clone());
            let spec = self.spec.clone();
            let cgroup = self.cgroup.clone();
            let pauses = self.pauses.clone();
            let run = move || shared.run(Freezer::new(spec, own, cgroup), &pauses);
            std::thread::Builder::new().name("lease-pause".into()).spawn(run).map(drop)
        };
        start().map_err(|e| format!("the supervisor cannot start its watchdog thread: {e}"))
    }

    /// Passes renewals on to the watchdog and the pausing thread. A paused job stays paused until `decide_pause`
    /// resumes it.
    pub(crate) fn put_off_deadline(&mut self) {
        let Some((watchdog, deadline)) = self.watchdog.as_ref().zip(self.deadline.as_mut()) else { return };
        let Some(shared) = &self.lease_pause.shared else {
            watchdog.handle().kill_at(deadline.kill_at());
            return;
        };
        let now = clock::now();
        if deadline.is_overdue(now)
            && now >= self.lease_pause.estimate_at
            && lock(&shared.state).since.is_none()
        {
            self.lease_pause.estimate_at = now + deadline.poll_interval();
            self.lease_pause.time_for_pauses = crowd::time_for_pauses();
            deadline.allow_for_pause(self.lease_pause.time_for_pauses);
        }
        let mut state = lock(&shared.state);
        if state.since.is_some() {
            // During the pause, the peer may have declared this node lost. So an extended grace period now counts only
            // if the peer itself has confirmed it.
            deadline.forget_extension();
            if let Some((extended, at)) = self.lease_pause.granted {
                deadline.extend(extended, at);
            }
        } else {
            if deadline.pause_at() < state.deadline.pause_at() {
                shared.nudge();
            }
            state.deadline = *deadline;
            shared.watchdog.kill_at(deadline.paused_by());
        }
    }

    /// Resumes a paused job if its lease was renewed, or has it killed if it is no longer wanted. Call this after the
    /// peer's renewals and stop requests have been read.
    pub(crate) fn decide_pause(&mut self) {
        self.put_off_deadline();
        let Some((shared, deadline)) = self.lease_pause.shared.clone().zip(self.deadline) else { return };
        let is_doomed = self.lease_pause.is_unwanted || self.terminated;
        let now = clock::now();
        if is_doomed
            && self.is_frozen()
            && let Some(stopping) = &mut self.stopping
        {
            stopping.kill_at = now;
        }
        if self.spec.guards() > 1 && deadline.is_nearly_over(now) {
            self.lease_pause.nearly_at = Some(now);
        }
        let is_late = self.stopping.as_ref().is_some_and(|stopping| now >= stopping.kill_at);
        let mut state = lock(&shared.state);
        if state.since.is_some() && !is_doomed && !is_late && deadline.is_fresh(now) {
            state.deadline = deadline;
            shared.nudge();
        }
        let obstacle = state.obstacle.clone();
        drop(state);
        if let Some(why) = obstacle
            && !self.lease_pause.has_reported_obstacle
        {
            self.report_obstacle(why);
        }
    }

    /// Writes the pausing thread's messages about pauses and resumptions to the job's log.
    pub(crate) fn log_pauses(&mut self) {
        let Some(shared) = self.lease_pause.shared.as_ref() else { return };
        let lines = std::mem::take(&mut lock(&shared.state).unlogged);
        if self.spec.is_launcher() {
            return;
        }
        if let Some(Rank { streams: [_, stderr], .. }) = self.ranks.first_mut() {
            for line in &lines {
                stderr.warn(line);
            }
        }
    }

    /// Tells the peer why the job cannot be paused.
    fn report_obstacle(&mut self, why: String) {
        self.lease_pause.has_reported_obstacle = true;
        if !self.spec.remote.as_ref().is_some_and(|remote| remote.begin) {
            // A peer that shares the attempt's folder reads this file, and lengthens the job's grace period. If the
            // write fails, the job merely keeps its short one.
            let _ = write_json_unsynced(&self.dir.file(UNPAUSABLE_FILE), &why);
        }
        match &mut self.asker {
            Some(asker) => asker.pause_obstacle = Some(why),
            None => self.tell_peer(What::Ask),
        }
    }

    /// Whether this guard's programs are paused. A launcher (the guard that only runs `srun` to start a Slurm gang's
    /// other guards) pauses nothing, and merely tracks how long its gang is paused.
    pub(crate) fn is_frozen(&self) -> bool {
        self.lease_pause.is_paused() && !self.spec.is_launcher()
    }

    /// How often to check for a renewal.
    pub(crate) fn poll_interval(&self) -> Option<Span> {
        let deadline = self.deadline?;
        let usual = deadline.poll_interval();
        if self.lease_pause.is_paused() {
            // On a crowded machine, these checks would take the processors from the pauses that are still under way.
            Some(usual.min(ASK_EVERY.max(self.lease_pause.time_for_pauses.scale(1, 2))))
        } else if self.asker.is_none() && !deadline.is_overdue(clock::now()) {
            // A lease file keeps its renewal until it is read, whereas a remote lease counts from the last question.
            Some(usual.scale(2, 1))
        } else {
            Some(usual)
        }
    }

    /// Turns a failure that a pause may have caused into an interruption, which does not count against the job's
    /// retries.
    pub(crate) fn excuse(&self, outcome: Outcome) -> Outcome {
        if self.is_out_of_memory || self.spec.is_launcher() {
            return outcome;
        }
        let how = match outcome {
            Outcome::Exited(code @ 1..) => format!("exited with code {code}"),
            Outcome::Signaled(signal) => format!("was ended by signal {signal}"),
            _ => return outcome,
        };
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| clock::now() < at + AFTERMATH);
        let detail = if self.lease_pause.read(|state| state.since.is_some() || is_recent(state.resumed_at))
            == Some(true)
        {
            format!("earlier and was paused; it {how} during or soon after the pause, which may be the cause")
        } else if is_recent(self.lease_pause.nearly_at) {
            format!(
                "earlier but ran on; a rank then {how}, which counts as an interruption because another node may have been paused"
            )
        } else {
            return outcome;
        };
        // Peers recognise the cause by the sentence's opening words, so the detail is appended to the standard text.
        Outcome::Stopped(StopCause::LeaseExpired.sentence(detail))
    }

    /// Whether an attempt that has ended like this has lost its lease, so that the guard is unlikely to reach its peer.
    pub(crate) fn has_lost_lease(&self, outcome: &Outcome) -> bool {
        *outcome == StopCause::LeaseExpired.outcome()
            || outcome.stop_cause() == Some(StopCause::LeaseExpired) && self.lease_pause.is_paused()
    }
}
