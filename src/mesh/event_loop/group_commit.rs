//! Group commit for users' changes. Clients that each wait for an answer before their next request drift out of step, until
//! every request pays for a round of its own: two syncs, two packets and a dozen wake-ups. So a change waits briefly until
//! its batch ("cohort") has as many changes as were recently in flight at once. A lone client never waits.
//!
//! See docs/development/decisions/11-batching.md for the reasons and the cost.

use std::collections::BTreeSet;

use starling_base::{Instant, Span};
use starling_protocol::{ClientRequest, Input};

/// The longest that a change is held back, apart from the wait for the timer's next tick.
const WAIT_MAX: Span = Span::millis(2);
/// A batch of this size leaves at once. A larger one saves little, and leaves the replicas idle while it gathers.
const SIZE_MAX: usize = 64;

/// Changes that will go to the core (the peer's state machine) together.
#[derive(Default)]
pub(super) struct GroupCommit {
    waiting: Vec<(u64, ClientRequest)>,
    due: Option<Instant>,
    /// The unanswered requests of the last cohort, by token. Older ones are not waited for, because the replicas of
    /// their records may be gone.
    under_way: BTreeSet<u64>,
    /// The most clients seen at once since the last cohort left.
    expected: usize,
}

impl GroupCommit {
    /// Holds back a job submission or a publication, the two kinds of request that come in floods. Returns any other
    /// input at once.
    pub fn join(&mut self, now: Instant, input: Input) -> Option<Input> {
        use ClientRequest::{Publish, Submit, SubmitUnder};
        let Input::Client { token, request: request @ (Submit { .. } | SubmitUnder { .. } | Publish { .. }) } =
            input
        else {
            return Some(input);
        };
        self.waiting.push((token, request));
        self.due.get_or_insert(now + WAIT_MAX);
        self.expected = self.expected.max(self.waiting.len() + self.under_way.len());
        None
    }

    /// Notes that the core has answered this request.
    pub fn answered(&mut self, token: u64) {
        self.under_way.remove(&token);
    }

    /// The latest time at which the waiting changes leave.
    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Takes all waiting changes in their order, once the batch is complete or due. Until then it returns none.
    pub fn leave(&mut self, now: Instant) -> Vec<Input> {
        let complete = self.waiting.len() >= self.expected.min(SIZE_MAX);
        if self.due.take_if(|due| complete || *due <= now).is_none() {
            return Vec::new();
        }
        self.expected = self.waiting.len() + self.under_way.len();
        self.under_way = self.waiting.iter().map(|(token, _)| *token).collect();
        self.waiting.drain(..).map(|(token, request)| Input::Client { token, request }).collect()
    }
}

#[cfg(test)]
mod tests {
    use starling_base::{Epoch, JobId};

    use super::*;

    const NOW: Instant = Instant(1_000);

    /// These clients ask; who leaves at once.
    fn ask(cohort: &mut GroupCommit, tokens: impl IntoIterator<Item = u64>) -> Vec<u64> {
        for token in tokens {
            let request = ClientRequest::Publish { job: JobId([1; 20]), epoch: Epoch(1), uri: "u".into() };
            assert!(cohort.join(NOW, Input::Client { token, request }).is_none());
        }
        leave(cohort, NOW)
    }

    fn leave(cohort: &mut GroupCommit, now: Instant) -> Vec<u64> {
        let token = |input| match input {
            Input::Client { token, .. } => token,
            other => panic!("{other:?}"),
        };
        cohort.leave(now).into_iter().map(token).collect()
    }

    #[test]
    fn a_client_that_is_alone_never_waits() {
        let mut cohort = GroupCommit::default();
        for token in 0..5 {
            assert_eq!(ask(&mut cohort, [token]), [token]);
            assert_eq!(cohort.due(), None);
            cohort.answered(token);
        }
    }

    #[test]
    fn clients_that_are_out_of_step_fall_into_step() {
        let mut cohort = GroupCommit::default();
        assert_eq!(ask(&mut cohort, [1]), [1]);
        assert!(ask(&mut cohort, [2, 3]).is_empty());
        cohort.answered(1);
        assert_eq!(ask(&mut cohort, [4]), [2, 3, 4]);
        for token in 2..=4 {
            cohort.answered(token);
        }
        assert!(ask(&mut cohort, [5, 6]).is_empty());
        assert_eq!(ask(&mut cohort, [7]), [5, 6, 7]);
    }

    #[test]
    fn who_has_left_or_is_never_answered_is_soon_not_waited_for() {
        for (answered, waits) in [(3, 1), (0, 2)] {
            let mut cohort = GroupCommit::default();
            ask(&mut cohort, 0..3);
            for token in 0..answered {
                cohort.answered(token);
            }
            for token in 10..10 + waits {
                assert!(ask(&mut cohort, [token]).is_empty());
                assert_eq!(cohort.due(), Some(NOW + WAIT_MAX));
                assert_eq!(leave(&mut cohort, NOW + WAIT_MAX), [token]);
                cohort.answered(token);
            }
            assert_eq!(ask(&mut cohort, [20]), [20]);
        }
    }

    #[test]
    fn a_full_cohort_leaves_and_other_inputs_pass() {
        let mut cohort = GroupCommit::default();
        ask(&mut cohort, 0..200);
        assert!(ask(&mut cohort, (200..).take(SIZE_MAX - 1)).is_empty());
        let request = ClientRequest::Cancel { job: JobId([1; 20]), by: "test".into() };
        assert!(cohort.join(NOW, Input::Client { token: 900, request }).is_some());
        assert!(cohort.join(NOW, Input::Tick).is_some());
        assert_eq!(ask(&mut cohort, [901]).len(), SIZE_MAX);
    }
}
