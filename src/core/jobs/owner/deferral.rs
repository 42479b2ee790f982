//! Keeps jobs with `start_by` out of the queues until the hour that they wait for.
//!
//! Every replica decides this by itself, from the record and its view, so nothing is written and no message is sent. Jobs
//! that wait for the same time stand in one line (`class`), and only its head has timers.

use starling_base::{Instant, Now, Span};
use starling_model::JobRecord;
use starling_model::report::{MemberView, View};
use starling_model::timestamp::to_rfc3339;
use starling_scheduler::placement::{Deferrable, Deferral, Index, START_MARGIN};

use super::{Owner, class};

/// Timers count on the monotonic clock. So that a jump of the time of day is noticed within the margin, they are this short.
const RECHECK_EVERY: Span = Span(START_MARGIN.0 / 3);
/// After a restart, the clusters' reports take a moment to arrive. Without them, no job would go on waiting.
const REPORTS_ARRIVE_WITHIN: Span = Span::secs(30);

impl Owner {
    /// Decides whether a job waits. `members` is the size of the mesh.
    ///
    /// A job under a quota never waits: its tenant's later jobs could use the quota up, and a replica would not notice.
    pub(super) fn defer(
        &mut self,
        placer: &mut Index,
        record: &JobRecord,
        members: usize,
        has_quota: bool,
    ) -> Option<Deferral> {
        let id = record.id();
        let starts = self.jobs.get(&id).is_some_and(|d| d.placing.is_some() || !d.offers.is_empty());
        let is_blocked = record.held.is_some() || record.waits_for().next().is_some();
        if starts
            || is_blocked
            || has_quota
            || !class::is_plain(record)
            || record.spec.requirements.replica.is_some()
        {
            self.deferrals.remove(&id);
            return None;
        }
        // The ring spreads records evenly, so this peer knows that share of all jobs.
        let scale = (members as f64 / record.homes().len() as f64).max(1.0);
        let job = Deferrable { id, spec: &record.spec, submitted_at: record.submitted_at, scale };
        self.deferrals.decide(placer, &job)
    }

    /// Whether a job may have been deferred before this peer's restart, and it is too early to tell.
    pub(super) fn awaits_reports(&self, record: &JobRecord, view: &View, now: Now) -> bool {
        let is_ready = |member: &MemberView| {
            let queue =
                member.report.as_ref().and_then(|report| report.capacity.as_ref().and(report.queue.as_ref()));
            member.witness || queue.is_some_and(|queue| queue.closed.is_none())
        };
        record.spec.requirements.start_by.is_some_and(|start_by| {
            now.mono.since(self.started.mono) < REPORTS_ARRIVE_WITHIN
                && record.submitted_at < self.started.wall
                && class::is_plain(record)
                && (view.members.is_empty() || !view.members.values().all(is_ready))
                && now.wall.0.saturating_add(START_MARGIN.as_millis()) < start_by.time(record.submitted_at).0
        })
    }

    /// What `why` says of a deferred job.
    pub(crate) fn deferral_text(&self, record: &JobRecord) -> Option<String> {
        let (deferral, start_by) = (self.deferrals.of(&record.id())?, record.spec.requirements.start_by?);
        Some(format!(
            "it waits until {} for cheaper or cleaner electricity at {}; its start_by is {}",
            to_rfc3339(deferral.until),
            deferral.cluster,
            to_rfc3339(start_by.time(record.submitted_at))
        ))
    }
}

/// When a deferred job at the head of its line is decided again.
pub(super) fn next_look(deferral: &Deferral, now: Now) -> Instant {
    now.mono + Span::millis(deferral.until.0.saturating_sub(now.wall.0).max(1)).min(RECHECK_EVERY)
}
