//! The thread that pauses the job when its cluster's lease is about to expire, and resumes it when a renewal has moved
//! that deadline.
//!
//! The thread needs neither the main loop of the guard (the attempt's supervisor) nor the attempt's folder. It
//! postpones the watchdog, which kills the job at the deadline, only once a pause is complete, so a pause that fails or
//! hangs becomes a kill.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::sync::Mutex;

use rustix::time::{TimerfdClockId, TimerfdFlags, timerfd_create};
use starling_base::{Instant, Span, lock};
use starling_os::clock;

use super::freezer::Freezer;
use crate::guard::checkpoints::pauses::Pauses;
use crate::guard::leases::deadline::Deadline;
use crate::guard::leases::watchdog::{WatchdogHandle, set_timer};

const RETRY_AFTER: Span = Span::millis(20);
/// The bounds of the time between two checks that the job can be paused. That time grows with the job's age.
const CHECK_MIN: Span = Span::secs(1);
const CHECK_MAX: Span = Span::secs(60);

/// The state of the pauses for the lease.
pub(super) struct LeasePauseState {
    pub deadline: Deadline,
    /// The start of the present pause.
    pub since: Option<Instant>,
    /// The total length of the earlier pauses.
    pub total: Span,
    /// The end of the last pause.
    pub resumed_at: Option<Instant>,
    /// Why the job could not be paused at present.
    pub obstacle: Option<String>,
    /// Why the present pause is not complete.
    pub failure: Option<String>,
    /// Lines that the job's log has yet to get.
    pub unlogged: Vec<String>,
    /// Whether the attempt is ending.
    pub is_over: bool,
}

/// All that the guard's loop and the thread share.
pub(super) struct PauseControl {
    pub state: Mutex<LeasePauseState>,
    /// Held while the thread may call the container runtime, whose status the loop must not reap.
    pub calls: Mutex<()>,
    pub watchdog: WatchdogHandle,
    /// The longest pause.
    pub limit: Span,
    /// The timer on which the thread sleeps. It is set only under the state's lock.
    timer: OwnedFd,
    wake: File,
}

impl PauseControl {
    pub fn new(deadline: Deadline, limit: Span, watchdog: WatchdogHandle, wake: File) -> io::Result<Self> {
        let state = LeasePauseState {
            deadline,
            since: None,
            total: Span::ZERO,
            resumed_at: None,
            obstacle: None,
            failure: None,
            unlogged: Vec::new(),
            is_over: false,
        };
        let timer = timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?;
        Ok(Self { state: Mutex::new(state), calls: Mutex::default(), watchdog, limit, timer, wake })
    }

    /// Wakes the thread. The caller must hold the state's lock.
    pub fn nudge(&self) {
        // The watchdog makes up for a timer that fails.
        let _ = set_timer(&self.timer, Instant(0));
    }

    fn wake_loop(&self) {
        // The write does not block, and a full pipe wakes the guard too.
        let _ = (&self.wake).write(&1_u64.to_ne_bytes());
    }

    /// Sleeps until this time or a nudge. Returns false if the attempt is ending.
    fn sleep(&self, until: impl FnOnce(&LeasePauseState) -> Instant) -> bool {
        let state = lock(&self.state);
        let is_set = !state.is_over && set_timer(&self.timer, until(&state)).is_ok();
        drop(state);
        is_set
            && rustix::io::retry_on_intr(|| rustix::io::read(&self.timer, &mut [0; 8])).is_ok()
            && !lock(&self.state).is_over
            && !self.watchdog.fired()
    }

    pub fn run(&self, mut freezer: Freezer, pauses: &Pauses) {
        let began = clock::now();
        let mut checked_at = began;
        loop {
            let usual = checked_at + checked_at.since(began).clamp(CHECK_MIN, CHECK_MAX);
            // The last check comes early enough that a job which cannot be paused still gets its notice.
            let check_at = move |deadline: Deadline| match deadline.notice_at() - deadline.poll_interval() {
                at if at > checked_at => at.min(usual),
                _ => usual,
            };
            if !self.sleep(|state| check_at(state.deadline).min(state.deadline.pause_at())) {
                return;
            }
            let mut state = lock(&self.state);
            let now = clock::now();
            if now >= state.deadline.pause_at() && state.obstacle.is_none() {
                state.since = Some(now);
                state.failure = Some("the pause took too long".into());
                drop(state);
                pauses.stop_clock();
                match self.pause(&mut freezer, now) {
                    Ok(true) => pauses.start_clock(),
                    Ok(false) => return self.wake_loop(),
                    Err(why) => {
                        lock(&self.state).failure = Some(why);
                        self.watchdog.fire();
                        return self.wake_loop();
                    }
                }
                self.wake_loop();
            } else if now >= check_at(state.deadline) {
                let is_last_look = now >= state.deadline.notice_at() - state.deadline.poll_interval();
                drop(state);
                let obstacle = freezer.obstacle();
                if is_last_look && obstacle.is_none() {
                    freezer.prepare();
                }
                checked_at = now;
                if std::mem::replace(&mut lock(&self.state).obstacle, obstacle.clone()) != obstacle {
                    self.wake_loop();
                }
            } else if now >= state.deadline.pause_at() {
                drop(state);
                self.sleep(|_| now + RETRY_AFTER);
            }
        }
    }

    /// Pauses the job until the deadline has moved. Returns whether the job runs again.
    fn pause(&self, freezer: &mut Freezer, since: Instant) -> Result<bool, String> {
        let mut is_complete = false;
        loop {
            let calls = (!is_complete).then(|| lock(&self.calls));
            let failure =
                if is_complete { freezer.keep_paused().map(|()| None)? } else { freezer.pause().err() };
            drop(calls);
            let mut state = lock(&self.state);
            if !is_complete && failure.is_none() {
                if !self.watchdog.kill_at(since + self.limit) {
                    return Ok(false);
                }
                is_complete = true;
                state.unlogged.push(format!(
                    "the job is paused, for at most {}, because its cluster's lease has run out",
                    self.limit
                ));
                self.wake_loop();
            }
            state.failure = failure;
            drop(state);
            let may_run = |state: &LeasePauseState| clock::now() < state.deadline.pause_at();
            let wait = if is_complete { freezer.search_every() } else { RETRY_AFTER };
            if !self.sleep(|state| if may_run(state) { Instant(0) } else { clock::now() + wait }) {
                return Ok(false);
            }
            let state = lock(&self.state);
            if may_run(&state) && self.watchdog.kill_at(state.deadline.paused_by()) {
                break;
            }
        }
        let _calls = lock(&self.calls);
        freezer.resume()?;
        let mut state = lock(&self.state);
        let now = clock::now();
        let length = now.since(since);
        state.since = None;
        state.failure = None;
        state.resumed_at = Some(now);
        state.total += length;
        let seconds = Span::secs(length.as_millis().div_ceil(1_000));
        if is_complete {
            state.unlogged.push(format!("the job goes on after a pause of {seconds}"));
        }
        Ok(true)
    }
}
