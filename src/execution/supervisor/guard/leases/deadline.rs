//! Computes from the lease when an attempt must be warned and when it must be killed. The code is pure: the caller
//! passes in the time.

use starling_base::{Instant, Span};

/// The least time for a pause, unless the grace period is very short.
const PAUSE_TAKES: Span = Span::secs(2);

/// The end of an attempt's lease, and the times of the notice, the pause and the kill before it. Renewals only ever
/// move it forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadline {
    /// The time for which a renewal is valid.
    grace: Span,
    /// The time to save that the job has asked for.
    notice: Span,
    /// The time when the last confirmed renewal was sent.
    renewed_at: Instant,
    /// The time from which the grace period counts instead, while the attempt has an extension (a longer grace period,
    /// for times when its peer is absent).
    extended_from: Instant,
    /// The time that a pause may need.
    pause_takes: Span,
}

impl Deadline {
    /// Starts from a confirmed renewal. Before its kill, the job gets `notice` or a quarter of the grace period,
    /// whichever is more, but at most half of the grace period.
    pub fn new(grace: Span, notice: Span, renewed_at: Instant) -> Self {
        Self { grace, notice, renewed_at, extended_from: renewed_at, pause_takes: PAUSE_TAKES }
    }

    /// Notes a confirmed renewal. One from the future must come from another clock, and is ignored.
    pub fn renewed(&mut self, sent_at: Instant, now: Instant) {
        if sent_at <= now {
            self.renewed_at = self.renewed_at.max(sent_at);
        }
    }

    /// Whether renewals have been missing for long enough to look for an extension.
    pub fn is_overdue(&self, now: Instant) -> bool {
        now.since(self.renewed_at) >= self.grace.scale(1, 5)
    }

    /// Notes that an extended grace period held at this time. That counts as a renewal, as long as the extension lasts.
    pub fn extend(&mut self, extended: Span, at: Instant) {
        self.extended_from = self.extended_from.max(at.min(self.renewed_at + (extended - self.grace)));
    }

    /// The time from which others may assume that the attempt has stopped.
    pub fn end(&self) -> Instant {
        self.renewed_at.max(self.extended_from) + self.grace
    }

    /// The time of the kill, which must be over by the end. The margin is a tenth of the grace period, from 100 ms to 5
    /// s.
    pub fn kill_at(&self) -> Instant {
        let margin = self.grace.scale(1, 10).clamp(Span::millis(100), Span::secs(5));
        self.end() - margin.min(self.grace)
    }

    /// The time by which a pause must be complete. Otherwise the attempt is killed.
    pub fn paused_by(&self) -> Instant {
        let margin = self.end().since(self.kill_at());
        self.end() - margin.scale(1, 4).max(Span::millis(100)).min(margin)
    }

    /// Leaves a pause this much time, up to a quarter of the grace period.
    pub fn allow_for_pause(&mut self, takes: Span) {
        self.pause_takes = takes.max(PAUSE_TAKES);
    }

    /// The time when a pause begins. That is the time of the kill, or earlier if the pause needs more time.
    pub fn pause_at(&self) -> Instant {
        self.kill_at().min(self.paused_by() - self.grace.scale(1, 4).min(self.pause_takes))
    }

    /// Whether there is enough time before a pause to learn of another renewal.
    pub fn is_fresh(&self, now: Instant) -> bool {
        now + self.poll_interval().scale(2, 1) <= self.pause_at()
    }

    /// Whether a guard (supervisor process) without an extension, which has missed the latest renewals, may have
    /// paused.
    pub fn is_nearly_over(&self, now: Instant) -> bool {
        now.since(self.renewed_at) >= self.grace.scale(2, 3)
    }

    /// Counts from the last renewal again.
    pub fn forget_extension(&mut self) {
        self.extended_from = self.renewed_at;
    }

    /// The time when the job gets its notice.
    pub fn notice_at(&self) -> Instant {
        let before = self.notice.max(self.grace.scale(1, 4)).min(self.grace.scale(1, 2));
        (self.end() - before).min(self.kill_at())
    }

    /// How often to check for a renewal. Checking only when the deadline is near would miss the renewals of the old
    /// lease if the attempt is bound to another lease meanwhile.
    pub fn poll_interval(&self) -> Span {
        self.grace.scale(1, 10).clamp(Span::millis(20), Span::secs(10))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: fn(u64) -> Instant = |s| Instant(s * 1_000_000);

    #[test]
    fn an_extension_lasts_one_grace_period_beyond_its_evidence_and_never_beyond_itself() {
        let mut deadline = Deadline::new(Span::secs(120), Span::secs(10), T(1_000));
        for (extended, at, end) in
            [(600, 1_100, 1_220), (600, 1_050, 1_220), (600, 1_550, 1_600), (Span::FOREVER.0, 1_560, 1_680)]
        {
            deadline.extend(Span::secs(extended), T(at));
            assert_eq!(deadline.end(), T(end));
        }
    }

    #[test]
    fn notice_then_kill_then_end() {
        let d = Deadline::new(Span::secs(120), Span::secs(10), T(1_000));
        assert_eq!((d.notice_at(), d.kill_at(), d.end()), (T(1_090), T(1_115), T(1_120)));
        for grace in [0, 1, 50_000, 100_000, 150_000, 1_000_000, 3_600_000_000] {
            for notice in [0, 1_000_000, 86_400_000_000] {
                let d = Deadline::new(Span(grace), Span(notice), T(1_000));
                assert!(d.notice_at() <= d.kill_at() && d.kill_at() <= d.end(), "{grace} {notice}");
                assert!(d.pause_at() <= d.kill_at() && (grace == 0 || d.paused_by() < d.end()), "{grace}");
                assert!(grace == 0 || d.kill_at() < d.end(), "strictly before: {grace}");
                assert!(d.end().since(d.notice_at()).0 <= (grace / 2).max(100_000), "{grace} {notice}");
            }
        }
    }

    #[test]
    fn a_slow_pause_begins_earlier_and_has_the_same_end() {
        let mut d = Deadline::new(Span::secs(45), Span::ZERO, T(0));
        for (takes, begins) in [(0, 40_500), (3, 40_500), (9, 34_875), (900, 32_625), (1, 40_500)] {
            d.allow_for_pause(Span::secs(takes));
            assert_eq!([d.pause_at(), d.paused_by()], [begins, 43_875].map(|ms| T(0) + Span::millis(ms)));
            assert!(d.is_nearly_over(d.pause_at()));
        }
    }

    #[test]
    fn it_never_moves_back_nor_beyond_now() {
        let mut d = Deadline::new(Span::secs(10), Span::ZERO, T(100));
        d.renewed(T(105), T(106));
        assert_eq!(d.end(), T(115));
        d.renewed(T(101), T(107));
        assert_eq!(d.end(), T(115));
        d.renewed(T(999), T(108));
        assert_eq!(d.end(), T(115));
    }
}
