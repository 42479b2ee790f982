//! Moves a running job make-before-break: it queues at the target cluster, and stops only once that holds capacity.
//!
//! The placement request is an ordinary one. Its offer is kept until the attempt has ended and handed over its files.

pub(super) mod keep_queuing;

use starling_protocol::api::{AttemptKey, Candidate};

use super::*;
use crate::moves::MoveMessage;

const EXPECT_EVERY: Span = Span::secs(10);
/// Held capacity that the target does not confirm for this long counts as gone.
pub(super) const CONFIRMED_FOR: Span = Span::secs(20);
/// A move is called off when its target has refused the job, or has not answered, for this long.
const REFUSAL_TIMEOUT: Span = Span::secs(300);
/// How long capacity is held for an attempt that does not stop, as when its cluster cannot be reached.
const STOP_TIMEOUT: Span = Span::secs(300);

/// The progress of a move whose job is queued at the target cluster `to`.
#[derive(Debug)]
pub(super) struct QueuedMove {
    to: PeerName,
    /// The number of the attempt that will run at the target.
    epoch: Epoch,
    /// When the target first and last confirmed that it holds capacity.
    held: Option<(Instant, Instant)>,
    /// When the job last had a place in the target's queue or, in a changeover, when that began.
    queued_at: Instant,
    /// When the target is next told to expect the job.
    expect_at: Instant,
    /// When the old attempt was found to have ended and handed over its files, so that the job can be placed.
    ready_since: Option<Instant>,
}

fn is_handing_over_files(record: &JobRecord) -> bool {
    record.files.checkpointing.saving.or(record.files.collecting).is_some()
}

impl Coordinator {
    /// Whether the job's requests must stay, although the job cannot be placed.
    pub(super) fn queues_to_move(&self, job: &JobId) -> bool {
        self.jobs.get(job).is_some_and(|awake| awake.queued_move.is_some() || awake.next_attempt.is_some())
    }

    pub(super) fn drive_move(&mut self, cx: &mut Context, quota: &Quota, job: JobId, record: &JobRecord) {
        let now = cx.now.mono;
        let epoch = record.epoch.next();
        let known = self.jobs.get_mut(&job).and_then(|awake| awake.queued_move.take());
        let Some(to) = record.queues_to_move(cx.view) else { return };
        if record.held.is_some() {
            return;
        }
        let is_early = record.placement.is_some() || is_handing_over_files(record);
        let mut queued = match known.filter(|known| known.to == *to && known.epoch == epoch) {
            Some(known) => known,
            None if is_early => {
                if self.requests(&job).is_some_and(|all| all.values().any(|sent| sent.epoch != epoch)) {
                    self.withdraw_all(cx, job, record.cluster_of(record.epoch));
                }
                let to = to.clone();
                Box::new(QueuedMove {
                    to,
                    epoch,
                    held: None,
                    queued_at: now,
                    expect_at: now,
                    ready_since: None,
                })
            }
            None => return,
        };
        queued.held.take_if(|(_, confirmed)| now.since(*confirmed) >= CONFIRMED_FOR);
        if is_early {
            self.ask_target(cx, quota, record, &mut queued);
        } else if queued.held.is_none() || queued.ready_since.is_some_and(|at| now.since(at) >= MOVE_TIMEOUT)
        {
            // From now on the job waits like any other that has no attempt.
            return;
        } else if queued.ready_since.is_none() {
            queued.ready_since = Some(now);
            queued.expect_at = now;
        }
        if queued.expect_at <= now {
            queued.expect_at = now + queued.held.map_or(EXPECT_EVERY, |_| REQUEST_EVERY);
            MoveMessage::Expect(AttemptKey { job, epoch }).send(cx, to);
        }
        self.drive_at(job, queued.expect_at);
        self.jobs.entry(job).and_modify(|awake| awake.queued_move = Some(queued));
    }

    /// Repeats the request, and calls the move off if the target does not take it or the attempt does not stop.
    fn ask_target(&mut self, cx: &mut Context, quota: &Quota, record: &JobRecord, queued: &mut QueuedMove) {
        let job = record.id();
        let now = cx.now.mono;
        let to = &queued.to;
        self.placer.update(cx.view);
        let is_in_vain = self.refused_lately(cx, &job, to)
            || files::cannot_read(cx.view, to, &record.spec)
            || self.placer.never(&record.spec, to)
            || quota.never_fits(&record.spec).is_some();
        let sent = self.requests(&job).and_then(|requests| requests.get(to));
        let has_place =
            sent.is_some_and(|sent| sent.refused.is_none() && sent.tries == 0 && !sent.has_failed());
        // A job that keeps queuing has other places, so it does not wait for a target that has lost its room.
        let is_changeover = queuing::is_changing_over(record);
        let patience = if is_changeover { CONFIRMED_FOR } else { REFUSAL_TIMEOUT };
        if has_place && !is_changeover {
            queued.queued_at = now;
        }
        let wanted = Vec::from_iter((!is_in_vain).then(|| to.clone()));
        self.send_requests(cx, quota, job, record, queued.epoch, &wanted);
        self.give_permits(cx, job, record);
        self.drive_at(job, self.requests_due(cx, &job));
        let drain = record.spec.requirements.replica.as_ref().map_or(Span::ZERO, |replica| replica.drain);
        let due = queued.held.map_or(queued.queued_at + patience, |(since, _)| since + STOP_TIMEOUT + drain);
        if let Some(intent) = record.moving.clone()
            && record.placement.is_some()
            && now >= due
        {
            cx.propose_in_order(&record.birth, Task::Job(Change::MoveOver { intent }), Purpose::CheckCopy);
            queued.held = None;
            queued.queued_at = now;
        }
    }

    /// Records that a cluster holds capacity for this attempt, and tells the old attempt's cluster to stop it. Returns
    /// whether the capacity is for a move that cannot use it yet.
    pub fn on_room_for_move(&mut self, cx: &mut Context, from: &PeerName, key: AttemptKey) -> bool {
        if self.on_room_ahead(cx, from, key) {
            return true;
        }
        let now = cx.now.mono;
        let is_paused = self.superseded(cx, &key.job).is_some();
        let record = cx.acceptor.job_shared(&key.job).filter(|record| record.epoch.next() == key.epoch);
        let (Some(record), Some(awake)) = (record, self.jobs.get_mut(&key.job)) else { return false };
        let queued =
            awake.queued_move.as_mut().filter(|queued| queued.to == *from && queued.epoch == key.epoch);
        let sent = awake.requests.get_mut(from).filter(|sent| sent.refused.is_none());
        let (Some(queued), Some(sent)) = (queued, sent) else { return false };
        sent.ahead = Some(0);
        sent.tries = 0;
        let since = queued.held.map(|(since, _)| since);
        queued.held = Some((since.unwrap_or(now), now));
        if since.is_none() {
            queued.expect_at = now;
            self.drive_soon(cx, key.job);
        }
        let Some(placement) = &record.placement else { return is_handing_over_files(&record) };
        MoveMessage::Leave(AttemptKey { epoch: record.epoch, ..key }, from.clone())
            .send(cx, &placement.cluster);
        !is_paused
    }

    /// Leaves a move to another coordinator, without withdrawing its request or releasing its capacity.
    pub(super) fn hand_move_over(&mut self, job: &JobId) {
        self.jobs.entry(*job).and_modify(|awake| awake.next_attempt = None);
        if let Some(awake) = self.jobs.get_mut(job)
            && let Some(queued) = awake.queued_move.take()
        {
            awake.requests.remove(&queued.to);
        }
    }

    /// Describes the waits of the job's next attempt, as a suffix for the summary of `why`.
    pub(super) fn why_next(&self, cx: &Context, record: &JobRecord, rows: &[Candidate]) -> String {
        let waits = self.why_moving(cx, record, rows).unwrap_or_else(|| self.why_early(cx, record));
        waits + &self.why_queuing(cx, record)
    }

    fn why_moving(&self, cx: &Context, record: &JobRecord, rows: &[Candidate]) -> Option<String> {
        let to = record.placement.as_ref().and(record.queues_to_move(cx.view))?;
        let queued = self.jobs.get(&record.id()).and_then(|awake| awake.queued_move.as_ref());
        if queued.is_some_and(|queued| queued.held.is_some()) {
            return Some(format!(
                "; {to} holds room for it, and it moves there once this attempt has stopped"
            ));
        }
        let wait = rows.iter().find(|row| row.cluster == *to).map(|row| format!(": {}", row.words()));
        if record.queued_successor().is_some() {
            return Some(format!(
                "; unless its node returns, it restarts once {to} has room{}",
                wait.unwrap_or_default()
            ));
        }
        Some(format!("; it moves to {to} once that has room{}", wait.unwrap_or_default()))
    }
}
