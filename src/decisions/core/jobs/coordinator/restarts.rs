//! Lets equal jobs that need another attempt take turns to ask for capacity.
//!
//! The loss of a large cluster leaves thousands of such jobs at once. If all of them asked, the answers would come too
//! late, every request would be repeated, and the peers would do nothing else. A job that has run before cannot be
//! dormant like a new one, because its paused attempt and its checkpoints need watching. So only its requests wait.

use starling_base::WallTime;

use super::lines::HEAD_WITH_OLDER_CLUSTER;
use super::*;
use crate::register::acceptor::likeness::{Size, hash, request};

/// How many equal jobs ask at once. Clusters are not told of the others, as older ones are not told of dormant jobs.
const ASKING_MAX: usize = HEAD_WITH_OLDER_CLUSTER;

/// A job's part in the turns.
#[derive(Debug, Default)]
pub(super) struct RestartTurn {
    /// When the job began to wait for this attempt's capacity.
    since: Option<(Epoch, WallTime)>,
    /// Whether the current look has found that the job lacks nothing but capacity.
    is_wanted: bool,
}

impl Coordinator {
    /// Whether the job must leave the asking to equal jobs in front of it. It is looked at when its turn comes.
    pub(super) fn awaits_restart_turn(
        &mut self,
        cx: &mut Context,
        quota: &Quota,
        job: JobId,
        record: &JobRecord,
    ) -> bool {
        let has_place = record.moving.is_some() || self.room_held_at(&job).is_some() || self.was_queued(&job);
        if record.epoch == Epoch(0) || has_place {
            return false;
        }
        let spec = &record.spec;
        let Size { memory, runtime } = Size::of(spec);
        let ruled_out = self.ruled_out(cx, job, record);
        let Some(line) = hash(&(request(spec), memory, runtime, quota.submitter_of(spec), ruled_out)) else {
            return false;
        };
        let is_in_line = self.restarts.of(&job) == Some(line);
        if !is_in_line {
            self.leave_restarts(job, cx.now.mono);
        }
        let Some(awake) = self.jobs.get_mut(&job) else { return false };
        let turn = &mut awake.restart_turn;
        turn.is_wanted = true;
        turn.since.take_if(|(epoch, _)| *epoch != record.epoch);
        let (_, since) = *turn.since.get_or_insert((record.epoch, cx.now.wall));
        if !is_in_line {
            self.restarts.enter(line, (since, job), ASKING_MAX, cx.now.mono);
        }
        let waits = self.restarts.behind(&job).is_some();
        if waits {
            self.withdraw_all(cx, job, None);
            self.drive_at(job, cx.now.mono + cx.cfg.pace.idle_every_max);
        }
        waits
    }

    /// Ends a look. A job that is placed, or waits for something else, passes its turn on. It keeps the turn
    /// while its placement is written, so that offers are not taken faster than that.
    pub(super) fn pass_unwanted_restart_turn(&mut self, job: JobId, now: Instant) {
        let keeps_turn = self.jobs.get_mut(&job).is_some_and(|awake| {
            std::mem::take(&mut awake.restart_turn.is_wanted) || awake.placing.is_some()
        });
        if !keeps_turn {
            self.leave_restarts(job, now);
        }
    }

    fn leave_restarts(&mut self, job: JobId, now: Instant) {
        let Some(line) = self.restarts.leave(&job) else { return };
        for (_, next) in self.restarts.refill(line, now) {
            self.drive_at(next, now);
        }
    }
}
