//! A guard's part in `ends_with`: it stops the other ranks when the leader has succeeded, and holds back their failures.
//!
//! A rank often dies because the leader has closed its connections on its way out. Reporting that at once would stop the
//! leader, whose exit could then no longer be a success.

use starling_base::{Instant, Span};
use starling_model::Outcome;
use starling_model::reserved::Environment;
use starling_os::clock;

use super::Guard;
use super::notice::NoticeAllowance;
use crate::files::{AttemptDir, GuardSpec};

/// How long the failure of another rank waits for the leader's exit.
const PATIENCE: Span = Span::secs(10);

/// What a guard knows of its job's leader.
#[derive(Default)]
pub(super) struct Leader {
    rank: Option<u32>,
    is_another_group: bool,
    /// The leader's folder on a Slurm cluster, and when to look into it next. That needs no peer.
    folder: Option<(AttemptDir, Instant)>,
    /// The first failure of another rank, and when it counts.
    failure: Option<(Outcome, Instant)>,
    /// It has, so the ends of this guard's ranks no longer count.
    pub has_succeeded: bool,
}

impl Leader {
    pub fn of(spec: &GuardSpec, dir: &AttemptDir) -> Self {
        if spec.is_launcher() {
            return Self::default();
        }
        let options = spec.options();
        let shares_folder = spec.guards() > 1 && spec.remote.as_ref().is_some_and(|remote| !remote.begin);
        let other = options.leader_rank.filter(|rank| shares_folder && *rank != spec.first_rank);
        let folder = |rank| AttemptDir::new(dir.path().with_file_name(format!("node-{rank}")));
        Self {
            rank: options.leader_rank,
            is_another_group: options
                .leader_group
                .is_some_and(|name| spec.variable("STARLING_GROUP") != Some(name.as_str())),
            folder: other.map(|rank| (folder(rank), Instant(0))),
            ..Self::default()
        }
    }

    pub fn holds_failure(&self) -> bool {
        self.failure.is_some()
    }

    pub fn next_look(&self) -> Option<Instant> {
        self.folder.iter().map(|(_, at)| *at).chain(self.failure.iter().map(|(_, at)| *at)).min()
    }

    /// Makes a failure that is held back count at the next look.
    pub fn stop_waiting(&mut self) {
        self.failure.iter_mut().for_each(|(_, at)| *at = Instant(0));
    }
}

impl Guard {
    /// Takes the end of the rank at this index, and returns false if it is to be treated as in any job.
    pub(super) fn weigh_against_leader(&mut self, index: usize, outcome: &Outcome) -> bool {
        let rank = self.spec.first_rank + index as u32;
        let is_by_itself = !self.notice.told_to_end && !self.terminated;
        if self.leader.rank == Some(rank) {
            // The signal of a stop may still be waiting for the end of a save.
            let is_in_time = self.stopping.as_ref().is_none_or(|stopping| {
                self.notice.is_pending() && !self.notice.warned && stopping.outcome != Outcome::Cancelled
            });
            if *outcome == Outcome::Exited(0) && is_by_itself && is_in_time && self.ranks.len() > 1 {
                self.leader_succeeded(clock::now());
            } else if *outcome != Outcome::Exited(0) {
                self.blame_follower();
            }
            return false;
        }
        let follows = self.leader.rank.is_some() || self.leader.is_another_group;
        let is_held = follows && is_by_itself && *outcome != Outcome::Exited(0) && self.stopping.is_none();
        if is_held {
            self.ranks[index].streams[1]
                .warn(&format!("rank {rank} has failed before its leader had ended ({outcome})"));
            self.leader.failure.get_or_insert((outcome.clone(), clock::now() + PATIENCE));
        }
        is_held || self.leader.has_succeeded
    }

    /// Finds out whether a leader on another node has succeeded, and ends the wait for that when its time is over.
    pub(super) fn look_for_leader(&mut self, now: Instant) {
        let mut has_succeeded = self.asker.as_ref().is_some_and(|asker| asker.has_leader_succeeded);
        if let Some((folder, due)) = self.leader.folder.as_mut().filter(|(_, due)| now >= *due) {
            // All nodes ask one file server.
            let every = Span::millis(10 * u64::from(self.spec.guards()));
            *due = now + every.clamp(Span::millis(500), PATIENCE.scale(1, 2));
            has_succeeded |= matches!(folder.ended(), Ok(Some(end)) if end.outcome == Outcome::Exited(0));
        }
        if has_succeeded && !self.leader.has_succeeded {
            self.leader_succeeded(now);
        }
        if self.stopping.is_some() || self.leader.failure.as_ref().is_some_and(|(_, at)| now >= *at) {
            self.blame_follower();
        }
    }

    /// Lets a failure that was held back count, unless something else is stopping the attempt.
    pub(super) fn blame_follower(&mut self) {
        if let Some((outcome, _)) = self.leader.failure.take().filter(|_| self.stopping.is_none()) {
            self.stop(outcome, NoticeAllowance::at_once(self.spec.notice), clock::now());
        }
    }

    fn leader_succeeded(&mut self, now: Instant) {
        (self.leader.has_succeeded, self.leader.folder) = (true, None);
        // After a failure, nothing watches for the end of a save any more.
        let time = match self.leader.failure.take() {
            Some(_) => NoticeAllowance::at_once(self.spec.notice),
            None => NoticeAllowance::planned(self.spec.notice),
        };
        if self.notice.told_to_end || self.terminated {
            // The leader may have exited only because these ranks were stopped, so their outcome stands.
            return self.stop(Outcome::TimedOut, time, now);
        }
        self.stop(Outcome::Exited(0), time, now);
        self.stopping.iter_mut().for_each(|stopping| stopping.outcome = Outcome::Exited(0));
    }
}
