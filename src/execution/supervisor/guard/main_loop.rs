//! The main loop of the guard (the attempt's supervisor process), which runs until the ranks have ended or must be
//! killed.
//!
//! Each round reads signals, the lease and stop requests and acts on them (`tick`), blocks in `poll` until something
//! happens or is due (`wait`), and collects the children that have ended (`reap`).

use std::os::fd::{AsFd, OwnedFd};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::Signal;
use rustix::time::Timespec;
use starling_base::{Instant, Span};
use starling_model::Outcome;
use starling_model::record::attempts::stop_cause::StopCause;
use starling_os::clock;
use starling_protocol::api::StopReason;
use starling_spool::Ending;

use super::leases::deadline::Deadline;
use super::leases::watchdog::set_timer;
use super::logs::Stream;
use super::monitoring::monitor::Monitor;
use super::monitoring::sampler::Flusher;
use super::remote::Asker;
use super::stops::notice::NoticeAllowance;
use super::{Guard, LOST_CONTACT, Rank, Stopping, checkpoints, outcome_of, own_log, reaped, stopped_by};
use crate::attempts::folder::{NoticeTo, Stop, lease_path};
use crate::isolation::short_tmp;
use crate::leases::lease::Lease;
use crate::resources::limits::{Limits, MemoryAlarm};

impl Guard {
    /// Starts the ranks, runs the loop and returns the attempt's outcome. No process of the attempt is left afterwards.
    pub(super) fn run(&mut self) -> Outcome {
        self.watch_allocation();
        let short_tmp = short_tmp::create(self.dir.path(), &self.spec);
        let started = self.start_ranks();
        if started.is_ok() {
            self.watch_ranks();
        }
        self.flusher = None;
        self.end_monitor();
        let ending = self.ending();
        if self.notice.told_to_end && self.stopping.is_none() {
            // The job has ended on the early warning of its time limit. The other nodes have until the limit.
            let kill_at = self.limit().unwrap_or_else(clock::now);
            self.stopping = Some(Stopping { outcome: Outcome::TimedOut, kill_at });
        } else if ending == Ending::Succeeded && self.spec.guards() == 1 && self.monitor.is_some() {
            // The job has finished while the notice's signal waited for its last save.
            self.stopping.take_if(|stopping| stopping.outcome != Outcome::Cancelled);
        }
        let after_notice = matches!(ending, Ending::Stopped | Ending::Interrupted);
        if after_notice && let Some(stopping) = &self.stopping {
            self.others_save_until = Some(stopping.kill_at);
        }
        self.record_open_files(Signal::KILL);
        self.end_tree();
        Limits::remove(&self.spec);
        if short_tmp.is_some() {
            short_tmp::remove(self.dir.path());
        }
        self.log_notices();
        self.allow_for_full_disk(ending);
        self.note_unfinished_files();
        self.note_exit(ending);
        self.warn_of_outside_signal();
        self.warn_of_unfinished_streams();
        crate::attempts::other_user::hand_back(&self.dir);
        if let Some(stopping) = self.stopping.take() {
            return self.excuse(stopping.outcome);
        }
        match started {
            Ok(()) => Outcome::Exited(0),
            Err(reason) => Outcome::NotStarted(reason),
        }
    }

    /// Loops until the ranks have ended and saved, or until it is time to kill them.
    fn watch_ranks(&mut self) {
        while self.ranks.iter().any(|r| r.status.is_none()) || self.is_saving() || self.leader.holds_failure()
        {
            let was_holding = self.leader.holds_failure();
            self.tick();
            if was_holding && !self.leader.holds_failure() {
                // All ranks may have ended already, and nothing would then interrupt the wait below.
                continue;
            }
            if self.kill_at().is_some_and(|at| clock::now() >= at) {
                // Ranks may have exited during the tick. Only those that still run are killed for the lease.
                self.reap();
                if self.ranks.iter().any(|r| r.status.is_none()) {
                    self.kill_for_expired_lease();
                }
                break;
            }
            self.ensure_courier(clock::now());
            if !self.is_frozen() {
                self.ensure_watcher(clock::now());
                self.ensure_forwarders(clock::now());
            }
            self.wait();
            self.kill_for_memory_if(MemoryAlarm::has_rung);
            self.reap();
        }
        self.blame_follower();
        // Ranks that still run must be killed without delay.
        if self.ranks.iter().all(Rank::has_ended) {
            self.kill_for_memory_if(MemoryAlarm::has_rung_at_last);
        }
        self.find_site_stop();
    }

    /// Reads signals, renewals and stop requests, checks the job's limits, and gives notice if a stop is due.
    pub(super) fn tick(&mut self) {
        let now = clock::now();
        self.read_signals(now);
        self.read_lease(now);
        self.apply_extension(now);
        self.put_off_deadline();
        self.read_stop(now);
        self.decide_pause();
        if self.running_since.is_none() {
            return;
        }
        if let Some(deadline) = self.stop_deadline()
            && now >= deadline.notice_at()
        {
            // A later renewal does not undo this, because the job has had its notice.
            self.interrupt(
                Outcome::Stopped(LOST_CONTACT.into()),
                NoticeAllowance::within(deadline.kill_at().since(now)),
                now,
            );
        }
        self.check_disk(now);
        self.check_leader(now);
        self.follow_time_limit();
        self.check_site_stops(now);
        self.give_up_late_start(now);
        if self.warn_at().is_some_and(|at| now >= at) {
            self.expects_duplicate_warning =
                self.spec.remote.is_some() && self.spec.notice_to != NoticeTo::All;
            self.warn(now);
        }
        if self.enforced_limit().is_some_and(|limit| now >= limit) {
            self.interrupt(Outcome::TimedOut, NoticeAllowance::planned(self.spec.notice), now);
        }
        if self.stopping.is_none() && self.monitor.as_ref().is_some_and(Monitor::has_stalled) {
            self.interrupt(StopCause::Stalled.outcome(), NoticeAllowance::at_once(self.spec.notice), now);
        }
        self.deliver(clock::now());
        self.log_notices();
        if let Some(heartbeat) = &mut self.heartbeat {
            heartbeat.beat(now);
        }
    }

    /// Handles the signals that the guard has received. SIGTERM stops the attempt, and the others go to the job.
    fn read_signals(&mut self, now: Instant) {
        for signal in self.signals.take() {
            if signal == Signal::TERM {
                self.terminate(now);
            } else if self.spec.notice_signal == Some(signal.as_raw()) {
                if !std::mem::take(&mut self.expects_duplicate_warning) {
                    self.warn(now);
                }
            } else if self.spec.notice_to == NoticeTo::All {
                self.signal_ranks(signal, NoticeTo::All);
            } else {
                // The signal was meant for the batch script's shell, whose place the guard has taken.
                self.signal_ranks(signal, NoticeTo::First);
            }
        }
    }

    /// Waits briefly for the guard's own SIGTERM after a rank has ended. A scheduler signals a job's processes one
    /// after another, so a rank may die of that before the guard gets it, and must not count as having ended by itself.
    fn await_scheduler_signal(&mut self, outcome: &Outcome) {
        let patience = if self.spec.is_scheduled() {
            match outcome {
                Outcome::Signaled(9 | 15) | Outcome::Exited(137 | 143) => Span::millis(300),
                // The program may have caught the signal and saved its progress, so every success waits this long.
                Outcome::Exited(0) => Span::millis(30),
                _ => Span::ZERO,
            }
        } else {
            match outcome {
                Outcome::Signaled(15) | Outcome::Exited(143) => Span::millis(100),
                // A shutdown signals the guard before its programs, which are younger.
                _ => Span::ZERO,
            }
        };
        let until = clock::now() + patience;
        loop {
            let now = clock::now();
            self.read_signals(now);
            if self.terminated || now >= until {
                return;
            }
            std::thread::sleep(Span::millis(10).to_std());
        }
    }

    /// Asks a remote peer for the lease if a question is due, and obeys a stop in its answer.
    fn ask_peer(&mut self, now: Instant) {
        let every = self.poll_interval().unwrap_or(Span::secs(10));
        let Some(asker) = &mut self.asker else { return };
        if self.lease_pause.is_paused() {
            asker.line_again = now;
        }
        let Some(answer) = asker.ask_if_due(now, every) else { return };
        self.lease_pause.granted = asker.extension.or(self.lease_pause.granted);
        if let Some(deadline) = &mut self.deadline
            && let Some(renewed_at) = answer.renewed_at
        {
            deadline.renewed(renewed_at, clock::now());
        }
        if let Some(stop) = answer.stop {
            if self.running_since.is_some() {
                // If the same answer reports that the leading rank has succeeded, that came before the stop.
                self.check_leader(now);
            }
            self.obey(stop, clock::now());
        }
    }

    /// Moves the deadline to the last renewal, which a remote guard gets from its peer and a local one from a file.
    fn read_lease(&mut self, now: Instant) {
        if self.asker.is_some() {
            return self.ask_peer(now);
        }
        let Some(deadline) = &mut self.deadline else { return };
        // If a file cannot be read, the deadline stays where it is.
        let Ok(binding) = self.dir.binding() else { return };
        let renewed_at = |binding| {
            let lease = Lease::read(&lease_path(&self.spec.contacts, binding)).ok()?;
            (lease.boot == self.spec.boot).then_some(lease.sent_at)
        };
        // An attempt that is bound to two leases needs both. `None` sorts first, so if either lease has no renewal, the
        // deadline stays where it is.
        let oldest = binding.each().map(renewed_at).min().flatten();
        if let Some(sent_at) = oldest {
            deadline.renewed(sent_at, now);
        }
    }

    /// Obeys a stop request in the attempt's folder.
    fn read_stop(&mut self, now: Instant) {
        if let Ok(Some(stop)) = self.dir.stop() {
            self.obey(stop, now);
        }
        // A Slurm peer that has given the attempt up has written the attempt's end itself, and will soon stop
        // answering.
        if self.lease_pause.is_paused() && matches!(self.dir.ended(), Ok(Some(_))) {
            self.obey(Stop { reason: StopReason::Superseded, notice: Span::ZERO }, now);
        }
    }

    fn obey(&mut self, stop: Stop, now: Instant) {
        let outcome = stopped_by(stop.reason);
        self.lease_pause.is_unwanted |= matches!(stop.reason, StopReason::Cancel | StopReason::Superseded);
        // A cancel overrides a drain, because the job must not run again elsewhere.
        if stop.reason == StopReason::Cancel
            && let Some(stopping) = &mut self.stopping
            && matches!(stopping.outcome, Outcome::Stopped(_))
        {
            stopping.outcome = outcome.clone();
        }
        self.interrupt(outcome, NoticeAllowance::of(stop), now);
    }

    /// The lease's deadline, if the attempt is to be stopped at it instead of paused.
    fn stop_deadline(&self) -> Option<Deadline> {
        if self.lease_pause.is_armed() { None } else { self.deadline }
    }

    /// The time when the attempt must be killed: at the end of its notice or its lease, or now if the watchdog has
    /// fired.
    fn kill_at(&self) -> Option<Instant> {
        let stop = self.stopping.as_ref().map(|s| s.kill_at);
        let lease = self.stop_deadline().map(|deadline| deadline.kill_at());
        let watchdog = self.has_watchdog_fired().then_some(Instant(0));
        stop.into_iter().chain(lease).chain(watchdog).min()
    }

    /// The earliest time at which the loop has something to do.
    fn next_tick(&self) -> Option<Instant> {
        let now = clock::now();
        let is_running = self.stopping.is_none();
        let limit = if is_running && !self.lease_pause.is_paused() { self.enforced_limit() } else { None };
        let notice =
            if is_running { self.stop_deadline().map(|deadline| deadline.notice_at()) } else { None };
        let renewal = self.poll_interval().map(|every| now + every);
        let saving =
            (self.notice.needs_polling() || self.is_saving()).then(|| now + checkpoints::SAVING_POLL);
        let flush = self.ranks.iter().flat_map(|r| &r.streams).filter_map(|s| s.flush_at).min();
        [self.kill_at(), limit, notice, renewal, saving, flush, self.warn_at(), self.limit_stop_at()]
            .into_iter()
            .flatten()
            .chain(self.leader.next_tick())
            .min()
    }

    /// Blocks until there is output, a rank exits, a signal or a message comes, or something is due. Then copies the
    /// output.
    fn wait(&mut self) {
        // A timer that has expired stays readable until it is set again, so it is set even if nothing is due.
        let at = self.next_tick().unwrap_or_else(|| clock::now() + Span::secs(10));
        if let Err(error) = set_timer(&self.timer, at) {
            own_log::note(&format!("the timer cannot be set: {error}"));
        }
        let pidfds: Vec<OwnedFd> = self.ranks.iter().filter_map(Rank::pidfd).collect();
        let streams = self.ranks.iter().flat_map(|r| &r.streams).filter_map(Stream::awaited);
        let own = [self.timer.as_fd(), self.wake.as_fd()].into_iter().chain(pidfds.iter().map(AsFd::as_fd));
        let own = own.chain(self.signals.fds());
        let own = own.chain(self.asker.iter().filter_map(Asker::fd));
        let own = own.chain(self.memory_alarm.iter().filter_map(MemoryAlarm::fd));
        let own = own.chain(self.flusher.iter().filter_map(Flusher::fd));
        let mut fds: Vec<PollFd<'_>> =
            own.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).chain(streams).collect();
        // The timeout makes up for a lost wake-up, and lets orphans be reaped.
        let timeout = Timespec { tv_sec: 10, tv_nsec: 0 };
        let result = poll(&mut fds, Some(&timeout));
        let woken = result.is_ok() && fds.get(1).is_some_and(|fd| !fd.revents().is_empty());
        drop(fds);
        if woken {
            self.read_wake();
        }
        if let Some(asker) = &mut self.asker {
            asker.listen(woken);
        }
        let commits = self.flusher.as_ref().map_or(0, Flusher::waiting);
        self.copy_output();
        if let Some(flusher) = &mut self.flusher {
            if commits > 0 {
                flusher.flush(commits);
            }
            // Each question to a silent peer blocks this loop for seconds, and the job must not wait with it.
            flusher.set_enabled(self.asker.as_ref().is_none_or(|asker| asker.fd().is_some()));
        }
    }

    pub(super) fn copy_output(&mut self) {
        for stream in self.ranks.iter_mut().flat_map(|r| &mut r.streams) {
            stream.copy();
            if stream.take_activity()
                && let Some(monitor) = &self.monitor
            {
                monitor.note_activity();
            }
        }
    }

    /// Writes the news of the guard's threads to the job's log, and updates the account (the report of pauses and early
    /// exits).
    fn log_notices(&mut self) {
        self.log_pauses();
        self.update_account();
        if let Some(monitor) = &self.monitor
            && let Some(Rank { streams: [_, stderr], .. }) = self.ranks.first_mut()
        {
            for notice in &monitor.take_unlogged() {
                stderr.warn(notice);
            }
        }
    }

    /// Collects the children that have ended. The first rank that fails stops the others, and decides the outcome.
    fn reap(&mut self) {
        let from = clock::wall();
        let mut ended = self.lease_pause.between_calls(reaped).0;
        let seen = from..clock::wall();
        self.put_leaders_success_last(&mut ended);
        self.stop_watcher_after_failure(&ended);
        for (pid, status) in ended {
            if !self.ranks.iter().any(|r| r.pid == pid && r.status.is_none()) {
                continue;
            }
            let outcome = outcome_of(status);
            if outcome != Outcome::Exited(0) && self.has_watchdog_fired() {
                self.kill_for_expired_lease();
            }
            if self.stopping.is_none() || self.notice.is_pending() {
                self.await_scheduler_signal(&outcome);
                self.detect_container_stop();
            }
            let Some(index) = self.ranks.iter().position(|r| r.pid == pid) else { continue };
            self.ranks[index].status = Some(status);
            if self.weigh_against_leader(index, &outcome, &seen) {
                continue;
            }
            // After SIGTERM as an early warning, the programs that are still saving keep their time.
            let is_expected = self.notice.told_to_end && self.is_orderly(&outcome);
            if outcome != Outcome::Exited(0)
                && !is_expected
                && (self.stopping.is_none() || self.notice.is_pending())
            {
                let outcome = if self.notice.told_to_end { Outcome::TimedOut } else { outcome };
                self.stop(outcome, NoticeAllowance::at_once(self.spec.notice), clock::now());
            }
        }
    }
}
