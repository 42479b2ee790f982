//! Lets only as many guards (supervisor processes) start at once as this machine can serve. The others wait their turn.
//!
//! A start takes far more processor time than a running job's supervision. Without turns, a burst of starts would
//! starve the peer, and with it the leases of the jobs that already run.

use std::collections::{BTreeMap, VecDeque};

use starling_base::{Instant, Span};
use starling_protocol::api::{AttemptKey, StartCommand};

const STARTS_PER_CORE: usize = 4;
const STARTS_MIN: usize = 8;
/// A start that takes longer is waiting for something, such as an image or a file server, so it gives up its turn.
const TURN_MAX: Span = Span::secs(2);

/// The starts that are under way, and those that wait.
pub(super) struct Turns<T = Box<StartCommand>> {
    at_once: usize,
    /// When each start that is under way began.
    taken: BTreeMap<AttemptKey, Instant>,
    waiting: VecDeque<(AttemptKey, T)>,
}

impl<T> Turns<T> {
    pub fn new(cores: usize) -> Self {
        let at_once = (cores * STARTS_PER_CORE).max(STARTS_MIN);
        Self { at_once, taken: BTreeMap::new(), waiting: VecDeque::new() }
    }

    pub fn wait(&mut self, key: AttemptKey, start: T) {
        self.waiting.push_back((key, start));
    }

    /// Gives a turn to the start that has waited longest, if one is free.
    pub fn next(&mut self, now: Instant) -> Option<T> {
        self.taken.retain(|_, since| now.since(*since) < TURN_MAX);
        if self.taken.len() >= self.at_once {
            return None;
        }
        let (key, start) = self.waiting.pop_front()?;
        self.taken.insert(key, now);
        Some(start)
    }

    /// How many starts have a turn.
    pub fn under_way(&self) -> usize {
        self.taken.len()
    }

    /// Ends an attempt's turn, if it has one.
    pub fn end(&mut self, key: AttemptKey) {
        self.taken.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use starling_backend::conformance::key;

    use super::*;

    #[test]
    fn starts_follow_in_order_when_others_end_or_take_long() {
        let mut turns = Turns::new(2);
        for number in 0..20 {
            turns.wait(key(number), number);
        }
        let all = |turns: &mut Turns<_>, now| Vec::from_iter(std::iter::from_fn(|| turns.next(now)));
        assert_eq!(all(&mut turns, Instant(0)), Vec::from_iter(0..8));
        turns.end(key(3));
        turns.end(key(19));
        assert_eq!(all(&mut turns, Instant(1)), [8]);
        assert_eq!(all(&mut turns, Instant(0) + TURN_MAX), Vec::from_iter(9..16));
    }
}
