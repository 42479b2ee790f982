//! The lease of an attempt whose guard (supervisor process) runs on another machine, and the queue between a backend's
//! reconciler and its event loop. The Slurm, Kubernetes and machines backends share both.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;

use starling_base::{CompactCollect, ContactId, Instant, Leeway, Span, lock};
use starling_protocol::BackendEvent;
use starling_protocol::api::{AttemptKey, StopReason};
use starling_supervisor::attempts::folder::{Binding, Stop};
use starling_supervisor::guard::remote::Answer;
use starling_supervisor::guard::stops::notice::NoticeAllowance;
use starling_supervisor::leases::unpausable::Unpausable;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

/// How long to believe the core (the peer's scheduling logic) when it says that an unreachable attempt could be
/// replaced. The core is asked again every 10 s.
pub const REPLACEABLE_FOR: Span = Span::secs(10);

/// When the latest successful renewal of each cluster lease was sent, by lease id (`ContactId`) and term.
#[derive(Debug, Default)]
pub struct Renewals(Mutex<BTreeMap<(ContactId, u64), Instant>>);

impl Renewals {
    /// Records the renewal that came with a start command, unless one is known already.
    pub fn first(&self, contact: (ContactId, u64), sent_at: Instant) {
        lock(&self.0).entry(contact).or_insert(sent_at);
    }
    /// Records a successful renewal, and forgets the cluster leases that none of `holds` is bound to.
    pub fn renewed<'h>(
        &self,
        (contact, incarnation): (ContactId, u64),
        sent_at: Instant,
        holds: impl Iterator<Item = &'h RemoteLease>,
    ) {
        let each = |hold: &RemoteLease| hold.binding.each().map(|b| (b.contact, b.incarnation));
        let used: BTreeSet<(ContactId, u64)> = holds.flat_map(each).compact_collect();
        let mut renewals = lock(&self.0);
        renewals.retain(|binding, _| used.contains(binding));
        renewals.insert((contact, incarnation), sent_at);
    }
    /// The oldest renewal among the cluster leases of a binding. None if any of them has no renewal.
    fn oldest(&self, binding: Binding) -> Option<Instant> {
        let renewals = lock(&self.0);
        binding.each().map(|b| renewals.get(&(b.contact, b.incarnation)).copied()).min().flatten()
    }
}

/// The lease that the peer gives to an attempt's guards. Each answer to a guard extends it, until it is fenced.
#[derive(Debug, Clone)]
pub struct RemoteLease {
    /// The cluster lease that keeps the attempt alive.
    pub binding: Binding,
    /// When the lease was last extended. The guard's grace period counts from no later than this.
    pub leased_at: Instant,
    /// When and why the attempt was fenced, after which its lease is not extended.
    pub fenced: Option<(Instant, String)>,
    /// The request to stop, and the time by which the guard kills the attempt.
    pub stop: Option<(Stop, Instant)>,
}

impl RemoteLease {
    /// Counts the lease as extended `now`, because an earlier run of the peer may just have answered the guard.
    pub fn new(binding: Binding, now: Instant) -> Self {
        Self { binding, leased_at: now, fenced: None, stop: None }
    }

    /// Records a request to stop. A later request can only bring the deadline forward, or turn the stop into a cancel.
    pub fn stop(&mut self, stop: Stop, now: Instant) {
        let kill_at = now + NoticeAllowance::of(stop).total;
        let at = self.stop.map_or(kill_at, |(_, at)| at.min(kill_at));
        let reason = match self.stop {
            Some((old, _)) if stop.reason != StopReason::Cancel => old.reason,
            _ => stop.reason,
        };
        self.stop = Some((Stop { reason, ..stop }, at));
    }

    /// Answers a guard with the age of the cluster lease and with `stop`. Extends the lease, unless it is fenced.
    pub fn answer(&mut self, nonce: String, stop: Option<Stop>, renewals: &Renewals, now: Instant) -> Answer {
        if self.fenced.is_some() {
            return Answer { nonce, stop, ..Answer::default() };
        }
        let oldest = renewals.oldest(self.binding);
        if oldest.is_some() {
            self.leased_at = now;
        }
        Answer { nonce, age_us: oldest.map(|at| now.since(at).0), stop, ..Answer::default() }
    }

    /// The answer to the guard of an unknown attempt, which tells it to stop at once.
    pub fn unknown(nonce: String) -> Answer {
        let stop = Stop { reason: StopReason::Superseded, notice: Span::ZERO };
        Answer { nonce, stop: Some(stop), ..Answer::default() }
    }

    /// Stops extending the lease. Returns whether the attempt was not fenced before.
    pub fn fence(&mut self, why: &str, now: Instant) -> bool {
        let first = self.fenced.is_none();
        self.fenced.get_or_insert_with(|| (now, why.to_owned()));
        first
    }

    /// Whether a stop for `reason` ends a fenced attempt that has no grace period, and so would never be proven to have
    /// ended.
    ///
    /// A cancel ends it, since no other attempt follows. So does `Superseded`, which takes an operator's confirmation.
    /// Any other reason would place the job elsewhere while it may still run here.
    pub fn for_ever(&self, grace: Option<Span>, reason: StopReason) -> bool {
        let last = matches!(reason, StopReason::Superseded | StopReason::Cancel);
        self.fenced.is_some() && grace.is_none() && last
    }

    /// Whether the lease has certainly expired at the guard. Without a grace period it never does.
    pub fn is_over(&self, grace: Option<Span>, leeway: Leeway, now: Instant) -> bool {
        // The guard counts from when it asked, which was before we answered.
        grace.is_some_and(|grace| now >= self.leased_at + leeway.outlast(grace))
    }
}

/// The events, actions and wake-ups that a reconciler has queued for its backend's event loop.
#[derive(Debug)]
pub struct Outbox<A> {
    /// Notified whenever something is queued.
    pub changed: Notify,
    /// What guards have said about attempts that they cannot pause, for `doctor`.
    pub unpausable: Unpausable,
    events: Mutex<VecDeque<BackendEvent>>,
    acts: Mutex<VecDeque<A>>,
    wakes: Mutex<Vec<AttemptKey>>,
}

impl<A> Default for Outbox<A> {
    fn default() -> Self {
        Self {
            changed: Notify::new(),
            unpausable: Default::default(),
            events: Mutex::default(),
            acts: Mutex::default(),
            wakes: Mutex::default(),
        }
    }
}

impl<A> Outbox<A> {
    /// Queues an event for the core.
    pub fn say(&self, event: BackendEvent) {
        lock(&self.events).push_back(event);
        self.changed.notify_one();
    }
    /// Queues an action for the loop.
    pub fn act(&self, act: A) {
        lock(&self.acts).push_back(act);
        self.changed.notify_one();
    }
    /// Queues a wake-up, which makes the attempt's guards ask for their lease at once.
    pub fn wake(&self, key: AttemptKey) {
        lock(&self.wakes).push(key);
        self.changed.notify_one();
    }
    /// Takes the oldest queued event.
    pub fn next_event(&self) -> Option<BackendEvent> {
        lock(&self.events).pop_front()
    }
    /// Takes all queued actions.
    pub fn take_acts(&self) -> Vec<A> {
        lock(&self.acts).drain(..).collect()
    }
    /// Takes the attempts whose guards must be woken.
    pub fn take_wakes(&self) -> Vec<AttemptKey> {
        std::mem::take(&mut *lock(&self.wakes))
    }
    /// Passes on all that is queued, and waits for more. False once the loop must end.
    pub async fn pass_on(
        &self,
        wake: &crate::wakes::Wakes,
        mut carry_out: impl FnMut(A),
        events: &mpsc::Sender<BackendEvent>,
        stop: &CancellationToken,
    ) -> bool {
        for key in self.take_wakes() {
            wake.wake(key);
        }
        for act in self.take_acts() {
            carry_out(act);
        }
        while let Some(event) = self.next_event() {
            tokio::select! { biased;
                () = stop.cancelled() => return false,
                sent = events.send(event) => if sent.is_err() { return false },
            }
        }
        tokio::select! { biased;
            () = stop.cancelled() => false,
            () = self.changed.notified() => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: (ContactId, u64) = (ContactId([1; 20]), 1);
    const TWO: (ContactId, u64) = (ContactId([2; 20]), 7);

    fn at(secs: u64) -> Instant {
        Instant(secs * 1_000_000)
    }

    #[test]
    fn two_contacts_let_it_live_by_the_older_renewal_and_by_none_without_both() {
        let mut hold = RemoteLease::new(Binding { and: Some(TWO), ..Binding::to(ONE) }, at(0));
        let renewals = Renewals::default();
        renewals.first(ONE, at(10));
        assert_eq!(hold.answer("n".into(), None, &renewals, at(20)).age_us, None);
        assert_eq!(hold.leased_at, at(0), "no time was given");
        renewals.renewed(TWO, at(14), [&hold].into_iter());
        let answer = hold.answer("n".into(), None, &renewals, at(20));
        assert_eq!((answer.age_us, hold.leased_at), (Some(10_000_000), at(20)));
        // What nobody is bound to is forgotten.
        let other = RemoteLease::new(Binding::to(TWO), at(0));
        renewals.renewed(TWO, at(15), [&other].into_iter());
        assert_eq!(renewals.oldest(Binding::to(ONE)), None);
    }

    #[test]
    fn a_fenced_one_gets_no_time_and_is_over_when_its_grace_is() {
        let mut hold = RemoteLease::new(Binding::to(ONE), at(100));
        let renewals = Renewals::default();
        renewals.first(ONE, at(100));
        assert!(hold.fence("its node is gone", at(101)) && !hold.fence("again", at(102)));
        assert_eq!(
            hold.fenced.as_ref().map(|(at, why)| (*at, why.as_str())),
            Some((at(101), "its node is gone"))
        );
        assert_eq!(hold.answer("n".into(), None, &renewals, at(110)).age_us, None);
        assert_eq!(hold.leased_at, at(100));
        let over = |leeway, second| hold.is_over(Some(Span::secs(100)), leeway, at(second));
        assert!(!over(Leeway::DEFAULT, 205) && over(Leeway::DEFAULT, 206));
        let wide = Leeway { rho_milli: 100, margin: Span::secs(60) };
        assert!(!over(wide, 282) && over(wide, 283));
        assert!(!hold.is_over(None, wide, at(1_000_000)), "never without an operator's word");
    }

    #[test]
    fn what_nobody_can_prove_to_have_ended_ends_by_the_record_alone() {
        let mut hold = RemoteLease::new(Binding::to(ONE), at(0));
        let all = [StopReason::Cancel, StopReason::Superseded, StopReason::Drain, StopReason::Timeout];
        assert!(all.iter().all(|r| !hold.for_ever(None, *r)), "it may say itself how it ends");
        hold.fence("its node is gone", at(1));
        assert_eq!(all.map(|r| hold.for_ever(None, r)), [true, true, false, false]);
        assert!(!hold.for_ever(Some(Span::secs(9)), StopReason::Cancel), "its grace ends it");
    }

    #[test]
    fn a_later_stop_only_hastens_and_a_cancel_stays_one() {
        let mut hold = RemoteLease::new(Binding::to(ONE), at(0));
        let stop = |reason, notice| Stop { reason, notice: Span::secs(notice) };
        // A cancel may wait six times its notice for a save.
        hold.stop(stop(StopReason::Cancel, 10), at(0));
        hold.stop(stop(StopReason::Superseded, 90), at(5));
        assert_eq!(hold.stop.map(|(s, at)| (s.reason, at)), Some((StopReason::Cancel, at(70))));
        let mut hold = RemoteLease::new(Binding::to(ONE), at(0));
        hold.stop(stop(StopReason::Superseded, 60), at(0));
        hold.stop(stop(StopReason::Cancel, 1), at(5));
        assert_eq!(hold.stop.map(|(s, at)| (s.reason, at)), Some((StopReason::Cancel, at(12))));
    }
}
