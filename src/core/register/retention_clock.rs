//! The clock by which finished records age. It follows jumps of the wall clock slowly (docs/decisions/08-retention.md).

use std::collections::BTreeMap;

use starling_base::{Instant, Span, WallTime};
use starling_protocol::api::{Now, Table, Write};

const KEY: &[u8] = b"aged";
/// A restart sets it back by at most this, which only keeps records longer.
const NOTE_EVERY: Span = Span::secs(3_600);

/// The latest time of day that is believed.
#[derive(Debug)]
pub(crate) struct Ageing {
    believed: WallTime,
    at: Instant,
    noted: Option<WallTime>,
}

impl Ageing {
    /// From its row; without one that reads, the wall clock is believed.
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>, now: Now) -> Self {
        let row = meta.get(KEY).and_then(|row| row[..].try_into().ok());
        let noted = row.map(|bytes| WallTime(u64::from_be_bytes(bytes)));
        Self { believed: noted.unwrap_or(now.wall), at: now.mono, noted }
    }

    /// Catches up at twice the speed of the boot clock; never ahead of the wall clock, nor more than `lag` behind.
    pub fn time(&self, now: Now, lag: Span) -> WallTime {
        let reach = self.believed.0.saturating_add(2 * now.mono.since(self.at).as_millis());
        WallTime(reach.clamp(now.wall.0.saturating_sub(lag.as_millis()), now.wall.0))
    }

    /// Called often, so that no catching up is saved for later.
    pub fn advance(&mut self, now: Now, lag: Span) {
        (self.believed, self.at) = (self.time(now, lag), now.mono);
    }

    /// Its row, where that is due.
    pub fn note(&mut self) -> Option<Write> {
        let due = self.noted.is_none_or(|noted| noted.0.abs_diff(self.believed.0) >= NOTE_EVERY.as_millis());
        due.then(|| {
            self.noted = Some(self.believed);
            Write {
                table: Table::Meta,
                key: KEY.to_vec(),
                value: Some(self.believed.0.to_be_bytes().to_vec()),
            }
        })
    }
}
