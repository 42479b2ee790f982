//! The clock by which finished records age. It follows jumps of the wall clock slowly (docs/development/decisions/08-retention.md).

use std::collections::BTreeMap;

use starling_base::{Instant, Span, WallTime};
use starling_protocol::api::{Now, Table, Write};

const KEY: &[u8] = b"aged";
const DOUBTED_KEY: &[u8] = b"aged-doubted";
/// How often the clock is saved. A restart sets it back by at most this much, which only keeps records longer.
const NOTE_EVERY: Span = Span::secs(3_600);
/// A wall clock that is far ahead is believed once the peer has run with it for this long.
const DOUBTED_FOR: Span = Span::secs(86_400);

/// A wall clock that is slow to believe forward jumps, so that a wrong time of day cannot expire every record at once.
#[derive(Debug)]
pub(crate) struct RetentionClock {
    /// The believed time of day at the monotonic time `at`.
    believed: WallTime,
    at: Instant,
    /// The believed time that was last saved.
    noted: Option<WallTime>,
    /// For how long the wall clock has been further ahead than the lag that is allowed.
    doubted: Option<Span>,
}

impl RetentionClock {
    /// Reads the clock from its rows. Without a readable row, the wall clock is believed.
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>, now: Now) -> Self {
        let read = |key: &[u8]| meta.get(key).and_then(|row| row[..].try_into().ok()).map(u64::from_be_bytes);
        let noted = read(KEY).map(WallTime);
        let doubted = read(DOUBTED_KEY).map(Span);
        Self { believed: noted.unwrap_or(now.wall), at: now.mono, noted, doubted }
    }

    /// The believed time. It catches up at twice the speed of the monotonic clock, and is never ahead of the wall
    /// clock.
    pub fn time(&self, now: Now) -> WallTime {
        WallTime(self.believed.0.saturating_add(2 * now.mono.since(self.at).as_millis())).min(now.wall)
    }

    /// Advances the clock. Call this often, or unused time for catching up would accumulate and allow a jump. A clock
    /// that has long been more than `lag` behind jumps to that distance.
    pub fn advance(&mut self, now: Now, lag: Span) {
        let reach = self.time(now);
        let floor = WallTime(now.wall.0.saturating_sub(lag.as_millis()));
        let so_far = self.doubted.map_or(Span::ZERO, |before| before + now.mono.since(self.at));
        self.doubted = (reach < floor && so_far < DOUBTED_FOR.min(lag)).then_some(so_far);
        self.believed = if self.doubted.is_some() { reach } else { reach.max(floor) };
        self.at = now.mono;
    }

    /// The writes that save the clock, if they are due.
    pub fn note(&mut self) -> Vec<Write> {
        if self.noted.is_some_and(|noted| noted.0.abs_diff(self.believed.0) < NOTE_EVERY.as_millis()) {
            return Vec::new();
        }
        self.noted = Some(self.believed);
        let row = |key: &[u8], number: Option<u64>| Write {
            table: Table::Meta,
            key: key.to_vec(),
            value: number.map(|number| number.to_be_bytes().to_vec()),
        };
        vec![row(KEY, Some(self.believed.0)), row(DOUBTED_KEY, self.doubted.map(|span| span.0))]
    }
}
