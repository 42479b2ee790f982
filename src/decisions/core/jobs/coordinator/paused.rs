//! Decides when to give up an attempt that has paused because its cluster's lease expired.
//!
//! A paused attempt resumes if its cluster returns, so giving it up loses its unsaved work. The coordinator therefore
//! waits for a time that grows with that work, and then normally gives it up only once a successor (the job's next
//! attempt) has capacity.

use starling_base::{Now, WallTime};
use starling_model::record::extension::Amendment;
use starling_model::record::leases::pause;
use starling_model::report::Liveness;

use super::*;

/// The expiry of the lease term to which an attempt is bound.
#[derive(Debug)]
pub(super) struct ExpiredLease {
    attempt: (Epoch, Placement),
    /// When the job's grace period was known to be over. Time without a quorum does not count as waiting, because no
    /// cluster could have renewed its lease then.
    since: Instant,
    /// Since when the attempt's cluster has been answering again.
    back_since: Option<Instant>,
    /// Since when another cluster reports room.
    room_since: Option<Instant>,
    /// When this peer last proposed to note the pause in the record.
    noted_at: Option<Instant>,
    /// How long after `since` the coordinator waits before it seeks a successor.
    patience: Span,
    /// The record for which a successor is sought, while that search is on.
    seeks_for: Option<JobRecord>,
}

/// Tracks when an attempt last saved its work, to estimate how much a restart would lose.
#[derive(Debug, Default)]
pub(super) struct UnsavedWork {
    saved_until: Option<WallTime>,
    /// When this peer first saw the current value of `saved_until`, and when it first saw the previous one.
    seen: [Option<Instant>; 2],
}

impl UnsavedWork {
    pub(super) fn note(&mut self, saved_until: Option<WallTime>, now: Instant) {
        if self.seen[0].is_none() || self.saved_until != saved_until {
            *self = Self { saved_until, seen: [Some(now), self.seen[0]] };
        }
    }

    /// Estimates the time since the last save. The other cluster's clock may be off by any amount, so this peer's own
    /// observations bound the result.
    fn age(&self, now: Now) -> Span {
        let [least, most] = self.seen.map(|at| at.map(|at| now.mono.since(at)));
        self.saved_until.map_or(Span::ZERO, |at| {
            Span::millis(now.wall.0.saturating_sub(at.0))
                .clamp(least.unwrap_or_default(), most.unwrap_or(Span::FOREVER))
        })
    }
}

/// What the coordinator does next for a job whose lease it watches.
pub(super) enum ExpiryStep {
    LookAt(Instant),
    /// Request capacity for this record, which shows the job as if its attempt had been given up.
    SeekSuccessor(Box<JobRecord>),
}

impl Coordinator {
    /// Records that the attempt's grace period is over. `silent` is the time since its lease was last renewed.
    pub(super) fn note_expired_lease(
        &mut self,
        cx: &Context,
        job: JobId,
        record: &JobRecord,
        grace: Span,
        silent: Span,
    ) {
        let (Some(awake), Some(placement)) = (self.jobs.get_mut(&job), record.placement.clone()) else {
            return;
        };
        let attempt = (record.epoch, placement);
        if awake.expired_lease.as_ref().is_none_or(|expired_lease| expired_lease.attempt != attempt) {
            let mut patience = pause::patience(awake.progress.age(cx.now) - silent);
            if record.spec.checkpointing().is_none()
                && (record.spec.checkpoint.is_some() || record.checkpoint.is_some())
            {
                // Starling does not see when a job saves to storage of its own.
                patience = patience.min(pause::GRACE_WITHOUT_PAUSE);
            }
            let patience = patience - grace;
            let since = cx.now.mono;
            awake.expired_lease = Some(Box::new(ExpiredLease {
                attempt,
                since,
                back_since: None,
                room_since: None,
                noted_at: None,
                patience,
                seeks_for: None,
            }));
        }
    }

    /// Decides what to do about an attempt whose lease has expired. `None` means that keeping it paused would gain
    /// nothing.
    pub(super) fn keep_paused(
        &mut self,
        cx: &mut Context,
        job: JobId,
        record: &JobRecord,
        grace: Span,
    ) -> Option<ExpiryStep> {
        let now = cx.now.mono;
        let limit = pause::limit(&record.spec)?;
        let placement = record.placement.as_ref()?;
        let member = cx.staying.members.get(&placement.cluster);
        let has_new_disk =
            |m: &MemberView| placement.contact_homes.iter().any(|h| h.peer == m.peer && h.store != m.store);
        let is_gone = !cx.view.members.is_empty() && member.is_none_or(has_new_disk);
        let leaves_now = record.moving.is_some() && record.queues_to_move(cx.view).is_none();
        if is_gone || record.cancel.is_some() || leaves_now || record.halted() {
            return None;
        }
        let lease = member.and_then(|member| member.report.as_ref()?.contact.as_ref());
        let renews_again = self.lease_age(placement, now) < grace
            && lease.is_some_and(|l| l.contact == placement.contact && l.incarnation > placement.incarnation);
        // Each look may prompt the cluster.
        let later = now + cx.cfg.renew_every.max(self.longest_prompt_interval());
        let expired_lease = self.jobs.get_mut(&job)?.expired_lease.as_mut()?;
        let note = Amendment::NotePause(record.epoch, (placement.contact, placement.incarnation));
        if record.is_amended(&note) {
            // A move overwrites the pause's reason text, which is all that older peers read, so it is rewritten at
            // once.
            expired_lease.noted_at = None;
        } else {
            let is_due = expired_lease.noted_at.is_none_or(|at| now.since(at) >= READ_EVERY);
            if is_due && self.expiry_writes.begin(cx, record) {
                expired_lease.noted_at = Some(now);
                cx.propose_in_order(&record.birth, Task::Amend(note), Purpose::NotePause(job));
            }
            self.agenda.look_at(job, now + cx.cfg.renew_every);
        }
        let is_back = member.is_some_and(|member| member.liveness == Liveness::Alive);
        expired_lease.back_since = is_back.then(|| expired_lease.back_since.unwrap_or(now));
        if is_back {
            // The cluster may never have heard of this placement.
            cx.prompt(placement.cluster.clone(), record);
        }
        // A cluster that is back gets time to rebind the attempt. With a new lease, it may still wait for quota.
        let to_rebind = if renews_again { limit } else { grace.min(pause::GRACE_DEFAULT) };
        let patience = if record.moving.is_some() { Span::ZERO } else { expired_lease.patience };
        let due =
            expired_lease.back_since.map_or(now, |at| at + to_rebind).max(expired_lease.since + patience);
        expired_lease.seeks_for = None;
        if now < due {
            return Some(ExpiryStep::LookAt(due.min(later)));
        }
        let has_ended = now.since(expired_lease.since) >= limit;
        if has_ended && is_back {
            // The cluster is back but has not resumed the attempt, perhaps because it lost its disk. The attempt is
            // given up without a successor, since the job may never get an offer.
            return None;
        }
        let waiting = record.as_if_given_up(cx.view, cx.now.wall)?;
        let is_suspect = member.is_some_and(|member| member.liveness == Liveness::Suspect);
        let is_only_source = waiting.checkpoint_to_restore().is_some_and(|(_, stored)| {
            stored.copies.iter().all(|copy| !copy.confirmed || copy.holder.peer == placement.cluster)
        });
        if is_suspect && is_only_source && !has_ended {
            // A short grace period ends before the cluster counts as lost. Wait, or the job would restart without its
            // checkpoint.
            return Some(ExpiryStep::LookAt(later));
        }
        if record.group_of.is_some() || waiting.held.is_some() {
            // No offer is possible before the other groups stop or the job is released, so the clusters' reports
            // decide.
            let has_room =
                self.picks(cx, job, record, 16).iter().any(|p| p.fits_now && p.cluster != placement.cluster);
            let expired_lease = self.jobs.get_mut(&job)?.expired_lease.as_mut()?;
            expired_lease.room_since = has_room.then(|| expired_lease.room_since.unwrap_or(now));
            // The free capacity must last, because the cluster's other paused jobs are quicker to take it.
            let has_room =
                expired_lease.room_since.is_some_and(|at| now.since(at) >= grace.min(pause::GRACE_DEFAULT));
            return (!has_ended && !has_room).then_some(ExpiryStep::LookAt(later));
        }
        expired_lease.seeks_for = Some(record.clone());
        Some(ExpiryStep::SeekSuccessor(Box::new(waiting)))
    }

    pub(super) fn why_paused(&self, cx: &Context, record: &JobRecord) -> String {
        let expired_lease = self.jobs.get(&record.id()).and_then(|awake| awake.expired_lease.as_ref());
        match expired_lease
            .map(|expired_lease| (expired_lease.since + expired_lease.patience).since(cx.now.mono))
            .filter(|left| *left > Span::ZERO && record.moving.is_none())
        {
            Some(left) => {
                format!("{}; for the sake of its unsaved work, no other is asked for {left}", record.reason)
            }
            None => record.reason.clone(),
        }
    }

    /// This disk's copy of the record, if a successor is sought for its attempt.
    pub(super) fn superseded(&self, cx: &Context, job: &JobId) -> Option<&JobRecord> {
        self.jobs
            .get(job)?
            .expired_lease
            .as_ref()?
            .seeks_for
            .as_ref()
            .filter(|record| cx.acceptor.job(job) == Some(record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_changes_the_unsaved_work_by_one_interval_at_most() {
        let mut progress = UnsavedWork::default();
        let at = |secs| Instant(0) + Span::secs(secs);
        progress.note(Some(WallTime(1_000_000)), at(0));
        progress.note(Some(WallTime(1_060_000)), at(60));
        progress.note(Some(WallTime(1_060_000)), at(70));
        let age = |wall| progress.age(Now { mono: at(90), wall: WallTime(wall) });
        assert_eq!([0, 1_095_000, 9_000_000].map(age), [30, 35, 90].map(Span::secs));
    }
}
