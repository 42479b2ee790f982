//! The periodic work on queued allocations (batch jobs in the cluster's own scheduler): withdraws those that are
//! overdue or misplaced, rereads their jobs' records, and gives up attempts that the cluster's own scheduler does not
//! start.

use starling_base::{Instant, PeerName, Span, WallTime};
use starling_model::files::staging::{Part, PartKind, PartState};
use starling_model::spec::{JobSpec, reserved};
use starling_protocol::allocation::NativeQueue;
use starling_protocol::api::AttemptKey;

use super::allocation::{PROMPT_START, Stage};
use crate::executor::attempts::attempt::Phase;
use crate::executor::{Context, Executor, Gates};

/// How long an allocation waits for its coordinator's permit to be submitted. The coordinator may first give another
/// cluster its `PROMPT_START`.
const PERMIT_WAIT: Span = Span::secs(20);
/// How long started nodes stay idle while the quota or the coordinator does not answer.
const STARTED_WAIT: Span = Span::secs(40);
/// The record of an allocation is read at least this often.
const READ_EVERY: Span = Span::secs(60);

impl Executor {
    /// The periodic work, after a scheduling pass.
    pub(crate) fn tend_allocations(&mut self, cx: &mut Context, gates: &mut Gates) {
        let now = cx.now.mono;
        self.allocations.end_rests(now, |job| self.requests.contains_key(job));
        for key in self.allocations.open().map(|(key, _)| *key).collect::<Vec<_>>() {
            self.tend_allocation(cx, key);
        }
        self.tend_clearances(cx, gates.quota);
        self.tend_site_cancels(cx);
        self.allocations.invited.retain(|job| self.requests.contains_key(job));
        for key in self.overtaking_scripts(now) {
            self.withdraw_allocation(cx, key);
        }
        for key in self.count_caps(None) {
            self.withdraw_allocation(cx, key);
        }
        let turns = self.keep_turns(cx);
        self.leave_taken_racks(cx);
        let mut stalled = self.pending_attempts(PROMPT_START, cx.now.wall);
        stalled.extend(self.allocations.open().filter(|(_, a)| a.is_stalled(now)).map(|(key, _)| *key));
        for key in stalled {
            self.sched
                .request(&key)
                .inspect(|request| self.allocations.contention.stalled(&request.need, now));
        }
        if self.allocations.is_enabled() && self.closed_for(cx.disk_full, gates.quota).is_none() {
            self.fill_slots(cx);
        }
        // The oldest job, or the one whose turn it is, hears first, so that it is also submitted first.
        let mut keys: Vec<AttemptKey> = self.allocations.all.keys().copied().collect();
        keys.sort_by_key(|key| {
            self.sched.request(key).map(|r| (std::cmp::Reverse(r.priority), turns.get(key), r.since))
        });
        for key in keys {
            let news = self.allocation_news(&key, now);
            let Some(allocation) = self.allocations.all.get_mut(&key) else { continue };
            if news != allocation.told || allocation.stage == Stage::Asking {
                allocation.told = news;
                self.tell_position(cx, gates.reservations, key.job, false);
            }
        }
    }

    fn tend_allocation(&mut self, cx: &mut Context, key: AttemptKey) {
        let now = cx.now.mono;
        let is_off = self.is_draining() || self.allocations.queue.is_some() && !self.allocations.is_enabled();
        let is_requested =
            self.requests.get(&key.job).is_some_and(|waiting| waiting.claim.epoch == key.epoch)
                || self.dependents.follows(&key.job);
        let is_misplaced = self.waits_for_wrong_rack(&key, now);
        let Some(allocation) = self.allocations.all.get_mut(&key) else { return };
        if is_requested {
            allocation.requested_at = now;
            if let Some(offer) = self.offers.get_mut(&key.job)
                && allocation.is_staging()
            {
                offer.until = now + PROMPT_START;
                allocation.held_at = Some(now);
            }
        }
        let age = now.since(allocation.since);
        let unrequested = now.since(allocation.requested_at);
        let is_over = match allocation.stage {
            Stage::Queued => false,
            Stage::Started => age >= STARTED_WAIT,
            _ => age >= PERMIT_WAIT || !is_requested,
        };
        if is_off || is_over || is_misplaced {
            return self.withdraw_allocation(cx, key);
        }
        // Without a request, the job has most likely just been placed or cancelled.
        let quiet = if is_requested { age } else { age.min(unrequested) };
        let next = now + quiet.scale(1, 2).min(READ_EVERY);
        if allocation.stage != Stage::Asking && allocation.read_at <= now {
            allocation.read_at = next;
            self.look_again(cx, key.job);
        } else {
            allocation.read_at = allocation.read_at.min(next);
        }
    }

    pub(crate) fn allocation_news(&self, key: &AttemptKey, now: Instant) -> Option<Part> {
        self.allocations.all.get(key)?.news(self.offers.contains_key(&key.job), now)
    }

    /// The admitted attempts that have waited so long in the cluster's own queue.
    pub(crate) fn pending_attempts(&self, least: Span, now: WallTime) -> Vec<AttemptKey> {
        if !self.allocations.is_enabled() {
            return Vec::new();
        }
        let is_late = |part: &Part| {
            (part.kind, part.state) == (PartKind::Room, PartState::Waits)
                && part.from.is_some_and(|from| Span::millis(now.0.saturating_sub(from.0)) >= least)
        };
        self.attempts_where(|a| {
            a.phase == Phase::Starting && a.staging.iter().flat_map(|s| &s.parts).any(is_late)
        })
    }

    /// Stops the attempts that have been pending for longer than `pending_max`, if another cluster has room for them.
    pub fn give_up_pending(
        &mut self,
        cx: &mut Context,
        mut room_at: impl FnMut(&Context, &JobSpec) -> Option<PeerName>,
    ) {
        let Some(NativeQueue { pending_max, .. }) = self.allocations.queue else { return };
        for key in self.pending_attempts(pending_max, cx.now.wall) {
            let Some(spec) = self.attempts.get(&key).map(|attempt| &attempt.row.spec) else { continue };
            let because = if reserved::GROUPS.is_set(&spec.env) {
                Some("the job's other groups wait for it".to_owned())
            } else {
                room_at(cx, spec).map(|cluster| format!("{cluster} has room"))
            };
            if let Some(because) = because {
                self.evict(
                    cx,
                    key,
                    &format!("the cluster did not start it within {pending_max}, and {because}"),
                );
            }
        }
    }
}
