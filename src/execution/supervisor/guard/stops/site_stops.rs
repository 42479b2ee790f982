//! Handles the stops that a site decides: preemption, its time limit, a requeue, and a machine's shutdown.
//!
//! The guard (the attempt's supervisor) asks Slurm itself, so that its report is right even if the peer is away until
//! Slurm has forgotten the job.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use starling_base::{Instant, Span, WallTime};
use starling_model::Outcome;
use starling_model::cause::Cause;
use starling_model::record::attempts::stop_cause::StopCause;
use starling_model::spec::reserved::{self, Environment};
use starling_model::spec::sbatch::REQUEUE_VARIABLE;
use starling_os::clock;

use super::notice::NoticeAllowance;
use crate::attempts::folder::{AttemptDir, write_json_unsynced};
use crate::guard::processes::recipients::is_handled;
use crate::guard::{BY_SCHEDULER, Guard};
use crate::queues::allocation::{
    AllocationRules, AllocationState, LIMIT_STOP_FILE, PREEMPTED, PREEMPTION_NOTICE, REQUEUED, limit_words,
    restarts,
};

/// Why an attempt was stopped whose script has called the shim of `scontrol requeue`.
const SELF_REQUEUED: &str = Cause::SelfRequeued.words();
/// Why an attempt was stopped whose guard got SIGTERM, although no scheduler runs it.
const SHUT_DOWN: &str = "its supervisor was told to end, as at a shutdown";
const SHUTDOWN_SIGNALS_WITHIN: Span = Span::millis(100);
/// A script that does nothing until SIGTERM ends it.
const CANARY: &str = "trap '' USR1 USR2 HUP INT QUIT; read -r line";
/// The longest wait for the canary's death. Slurm signals a job's processes one after another.
const SIGNALS_WITHIN: Timespec = Timespec { tv_sec: 0, tv_nsec: 300_000_000 };
/// How far the guards of a gang may disagree on the time of their stop.
const SKEW: Span = Span::secs(5);

/// The stop before a site's time limit.
struct LimitStop {
    at: Instant,
    /// The time from the stop to the limit.
    margin: Span,
    outcome: Outcome,
}

/// What the guard knows of its site's stops.
#[derive(Default)]
pub(crate) struct SiteStops {
    /// The rules of the Slurm allocation. None on other backends.
    pub rules: Option<AllocationRules>,
    /// An idle child whose death shows that Slurm has signalled all descendants of the guard. Some sites signal only
    /// the guard.
    canary: Option<Child>,
    limit: Option<LimitStop>,
    /// Whether the programs have had SIGTERM from Slurm or from a shutdown.
    pub signalled_all: bool,
    /// Whether Slurm is preempting the gang of this node's guard.
    is_gang_preempted: bool,
    /// How far suspensions and extensions have put off the job's own limit.
    pub delay: Span,
}

/// Whether the peer has given an attempt up and cleaned its folder. A node that lacks the shared folder sees no parent.
pub(crate) fn is_withdrawn(dir: &AttemptDir) -> bool {
    crate::paths::is_gone(&dir.file("spec.json")) && dir.path().parent().is_some_and(Path::is_dir)
}

impl Guard {
    /// Whether Slurm should record no failure for this outcome.
    pub(crate) fn is_planned_stop(&self, outcome: &Outcome) -> bool {
        if self.site.rules.is_none() || self.spec.guards() > 1 {
            // After one node's failure, srun ends the others. That is wanted, unless they are saving for a preemption.
            return self.site.is_gang_preempted;
        }
        if self.has_run_a_script() {
            // Slurm would start the successors that the script has submitted with `afterok`.
            return false;
        }
        let is_planned = |outcome: &Outcome| match outcome {
            Outcome::Cancelled => true,
            Outcome::TimedOut => self.spec.options().continue_at_limit,
            Outcome::NotStarted(_) => matches!(self.dir.stop(), Ok(Some(_))),
            _ => outcome.stop_cause().is_some_and(|cause| {
                !matches!(
                    cause,
                    StopCause::Stalled | StopCause::LeaseExpired | StopCause::DiskFull | StopCause::Other
                )
            }),
        };
        // A launcher (the guard that starts the nodes' guards) knows only srun's exit code, so the node that ended
        // first decides.
        let nodes = (0..self.spec.first_rank).map(|n| AttemptDir::new(self.dir.file(&format!("node-{n}"))));
        let ends = nodes
            .filter_map(|node| node.ended().ok().flatten())
            .filter(|end| end.outcome != Outcome::Exited(0));
        is_planned(outcome) || ends.min_by_key(|end| end.at).is_some_and(|end| is_planned(&end.outcome))
    }

    fn has_run_a_script(&self) -> bool {
        self.running_since.is_some() && reserved::NOTIFY_ALL.is_set(&self.spec)
    }

    /// Makes Slurm record a script's cancel as one. That also removes a requeue which the script has asked for meanwhile.
    pub(crate) fn cancel_batch_job(&self) {
        if let Some(rules) = &self.site.rules
            && self.has_run_a_script()
        {
            rules.cancel();
        }
    }

    /// When the guard itself stops the job for its `max_runtime`.
    pub(crate) fn enforced_limit(&self) -> Option<Instant> {
        let is_enforced_by_slurm = self.site.rules.as_ref().is_some_and(|rules| rules.has_slurms_limit);
        if is_enforced_by_slurm { None } else { self.limit() }
    }

    /// Puts off a warning or a limit that is due, if Slurm has suspended the job or extended its script's time.
    fn follow_slurms_clock(&mut self, now: Instant) {
        let due = self.warn_at().into_iter().chain(self.enforced_limit()).min();
        let Some(due) = due.filter(|at| now >= *at && self.stopping.is_none()) else { return };
        let Some(rules) = &self.site.rules else { return };
        let Some((since, _)) = self.running_since else { return };
        let Some(state) = rules.ask() else { return };
        let elapsed = now.since(since);
        let before = self.spec.warn_before.unwrap_or(Span::ZERO);
        let is_changed = state.limit != self.spec.max_runtime || state.unsuspended.is_some();
        let delay = if rules.has_slurms_limit {
            if !is_changed {
                return;
            }
            let ahead = state.limit.map_or(Span::secs(3_600), |_| state.left.max(before) - before);
            self.site.delay + now.since(due) + ahead
        } else {
            let Some(ran) = state.unsuspended else { return };
            elapsed.max(ran) - ran
        };
        // Slurm counts whole seconds.
        if delay > self.site.delay + Span::secs(1) {
            self.site.delay = delay;
        }
    }

    /// Reads the allocation's rules, starts the canary, and plans the stop before the site's limit. Call this before
    /// the programs start.
    pub(crate) fn watch_allocation(&mut self) {
        self.site.rules = AllocationRules::of(&self.spec);
        if self.spec.is_launcher() {
            return;
        }
        let Some(rules) = &self.site.rules else { return };
        let mut canary = Command::new("/bin/sh");
        canary.args(["-c", CANARY]).env_clear().process_group(0);
        self.site.canary =
            canary.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok();
        if rules.continues {
            self.plan_limit_stop();
        }
        if let Some(stop) = &self.site.limit
            && self.spec.options().keep_queuing
        {
            let at = WallTime(clock::wall().0 + stop.at.since(clock::now()).as_millis());
            // Without the file, the job queues again only after its stop.
            let _ = write_json_unsynced(&self.dir.file(LIMIT_STOP_FILE), &at);
        }
    }

    /// The allocation's time limit, unless it is the job's own.
    fn site_limit(&self, state: &AllocationState) -> Option<Span> {
        let continues_anyway = self.spec.options().continue_at_limit;
        state.limit.filter(|limit| {
            continues_anyway
                || self.spec.max_runtime.is_none_or(|own| own + self.lease_pause.total() > *limit)
        })
    }

    /// Plans the stop before the site's time limit. Without an answer from Slurm, the earlier plan stands.
    fn plan_limit_stop(&mut self) {
        let Some(state) = self.site.rules.as_ref().and_then(AllocationRules::ask) else { return };
        self.site.limit = self.site_limit(&state).map(|limit| {
            let usual = NoticeAllowance::planned(self.spec.notice).total.min(limit.scale(1, 4));
            let margin = usual.max(self.spec.warn_before.unwrap_or(Span::ZERO).min(limit.scale(1, 2)));
            let outcome = Outcome::Stopped(limit_words(Some(limit), &state.partition));
            LimitStop { at: clock::now() + (state.left.max(margin) - margin), margin, outcome }
        });
    }

    /// When the job is stopped for the site's limit. One that has had its warning is saving already.
    pub(crate) fn limit_stop_at(&self) -> Option<Instant> {
        if self.stopping.is_some() || self.notice.warned {
            return None;
        }
        self.site.limit.as_ref().map(|stop| stop.at)
    }

    pub(crate) fn check_site_stops(&mut self, now: Instant) {
        self.follow_slurms_clock(now);
        if self.limit_stop_at().is_some_and(|at| now >= at) {
            // An administrator may have raised the limit.
            self.plan_limit_stop();
            if let Some(stop) = self.site.limit.as_ref().filter(|stop| clock::now() + SKEW >= stop.at) {
                if self.has_nothing_to_save() {
                    self.site.limit = None;
                } else {
                    self.interrupt(stop.outcome.clone(), NoticeAllowance::within(stop.margin), now)
                }
            }
        }
        if self.stopping.is_none() && self.asked_for_requeue() {
            self.interrupt(
                Outcome::Stopped(SELF_REQUEUED.into()),
                NoticeAllowance::at_once(self.spec.notice),
                now,
            );
        }
    }

    /// Whether the job has saved nothing, and a notice would only kill it. Such a job may yet finish before the limit.
    fn has_nothing_to_save(&self) -> bool {
        let files = crate::guard::checkpoints::share(&self.spec)
            .and_then(|share| share.spool.folder().read_dir().ok());
        let listens =
            |rank: &crate::guard::Rank| is_handled(rank.pid.as_raw_nonzero().get(), self.notice_signal());
        self.spec.guards() == 1
            && self.spec.warn_command.is_none()
            && files.is_some_and(|mut files| files.next().is_none())
            && !self.ranks.iter().any(listens)
    }

    fn asked_for_requeue(&self) -> bool {
        self.spec.variable(REQUEUE_VARIABLE).is_some_and(|file| Path::new(file).symlink_metadata().is_ok())
    }

    /// Ends the attempt in order, so that its files are synced and count after the machine's next start.
    fn shut_down(&mut self, now: Instant) {
        // A shutdown signals every process. The guard's parent (the reaper) dies of that, which a signal to this guard
        // alone does not cause.
        std::thread::sleep(SHUTDOWN_SIGNALS_WITHIN.to_std());
        self.site.signalled_all = rustix::process::getppid() != self.parent;
        self.stop(Outcome::Stopped(SHUT_DOWN.into()), NoticeAllowance::at_once(self.spec.notice), now);
    }

    /// Obeys the SIGTERM of the scheduler, or else of the machine.
    pub(crate) fn terminate(&mut self, now: Instant) {
        self.terminated = true;
        if !self.spec.is_scheduled() {
            return self.shut_down(now);
        }
        if let Some(out) = self.site.canary.as_ref().and_then(|canary| canary.stdout.as_ref()) {
            let has_died = || poll(&mut [PollFd::new(out, PollFlags::IN)], Some(&SIGNALS_WITHIN));
            self.site.signalled_all = rustix::io::retry_on_intr(has_died) == Ok(1);
        }
        let wait = self.spec.remote.as_ref().map_or(Span::ZERO, |r| r.kill_wait);
        let notice = wait.scale(3, 4).min(self.spec.notice.max(Span::secs(1)));
        // A job step gets the signal when the grace time of a preemption begins, and the batch step when it ends.
        let may_have_grace = self.spec.guards() > 1 && self.stopping.is_none();
        let state =
            if may_have_grace { self.site.rules.as_ref().and_then(AllocationRules::ask) } else { None };
        let has_grace = state.is_some_and(|state| state.is_preempted && !state.is_completing);
        self.site.is_gang_preempted |= has_grace;
        let (why, notice) = if has_grace { (PREEMPTED, PREEMPTION_NOTICE) } else { (BY_SCHEDULER, notice) };
        self.stop(Outcome::Stopped(why.into()), NoticeAllowance::within(notice), now);
    }

    /// Once the programs have ended, replaces their exit code if the site has caused their end.
    pub(crate) fn find_site_stop(&mut self) {
        let is_open = |outcome: &Outcome| match outcome {
            Outcome::Stopped(why) => Cause::of_stop(why) == Cause::SchedulerStop,
            other => matches!(other, Outcome::Exited(_) | Outcome::Signaled(_) | Outcome::TimedOut),
        };
        if !self.stopping.as_ref().is_none_or(|stopping| is_open(&stopping.outcome)) {
            return;
        }
        let requeued = self.asked_for_requeue().then(|| Outcome::Stopped(SELF_REQUEUED.into()));
        if let Some(outcome) = requeued.or_else(|| self.slurms_verdict()).or_else(|| self.ended_for_limit()) {
            self.terminated = true;
            self.stop(outcome.clone(), NoticeAllowance::at_once(self.spec.notice), clock::now());
            if let Some(stopping) = &mut self.stopping {
                stopping.outcome = outcome.clone();
            }
        }
    }

    /// Whether somebody has cancelled the job, through the mesh or with Slurm's `scancel`.
    pub(crate) fn is_cancelled(&self) -> bool {
        if self.stopping.as_ref().is_some_and(|stopping| stopping.outcome == Outcome::Cancelled) {
            return true;
        }
        self.terminated && self.slurms_verdict().is_some_and(|outcome| Cause::SchedulerStop.stopped(&outcome))
    }

    /// The outcome according to Slurm, if Slurm has ended the job. Only the batch step asks, since its report decides
    /// for a gang.
    fn slurms_verdict(&self) -> Option<Outcome> {
        if self.spec.guards() != 1 {
            return None;
        }
        let rules = self.site.rules.as_ref()?;
        let state = rules.ask()?;
        let has_timed_out = self.stopping.as_ref().is_some_and(|stop| stop.outcome == Outcome::TimedOut);
        let why = if state.is_preempted {
            PREEMPTED
        } else if state.restarts > restarts() {
            REQUEUED
        } else if !state.is_completing || has_timed_out {
            return None;
        } else if state.limit.is_some() && state.left == Span::ZERO {
            let Some(limit) = self.site_limit(&state) else { return Some(Outcome::TimedOut) };
            let words = limit_words(Some(limit), &state.partition);
            if !rules.continues {
                // If the note cannot be written, the outcome is still right.
                let _ = self.dir.write_note(&words);
            }
            return Some(rules.at_limit(&words));
        } else {
            BY_SCHEDULER
        };
        Some(Outcome::Stopped(why.into()))
    }

    /// The outcome of the planned stop, if the program has ended just before it: on Slurm's own warning, or because
    /// another node's ranks have stopped.
    fn ended_for_limit(&self) -> Option<Outcome> {
        let stop = self.site.limit.as_ref()?;
        let now = clock::now();
        if self.limit().is_some_and(|own| own <= stop.at + stop.margin) {
            return None;
        }
        // Slurm sends its warning up to a minute early.
        let warning = self.spec.warn_before.unwrap_or(Span::ZERO) + Span::secs(60);
        let was_warned = self.notice.warned && now + warning >= stop.at;
        let lost_its_gang = self.spec.guards() > 1 && self.stopping.is_some() && now + SKEW >= stop.at;
        (was_warned || lost_its_gang).then(|| stop.outcome.clone())
    }
}
