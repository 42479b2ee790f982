//! Keeps equal waiting jobs in queues ("lines"), of which only the first few jobs (the "head") are awake.
//!
//! A job behind the head is dormant: it is an entry of about 100 bytes here, and has no timer and no placement request.
//! It wakes when a job in front of it leaves the line. Each offer of capacity lengthens the head for a moment, so the
//! head doubles with every round trip while capacity lasts. See docs/development/decisions/25-dormant-jobs.md.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Instant, JobId, Span, WallTime};

/// The number of jobs of a line that are awake while nothing starts.
pub(super) const HEAD: usize = 8;
/// The head's length if some cluster runs an older version. Such a cluster does not wait for the rest of a line, and
/// gives the capacity that the head leaves to other jobs.
pub(super) const HEAD_WITH_OLDER_CLUSTER: usize = 256;
/// Offers lengthen a head by at most this many jobs, which is as far as a cluster looks in one pass.
const OFFERS_MAX: usize = 512;
/// The half-life of an offer's effect on the length of the head.
const OFFERS_HALF_LIFE: Span = Span::secs(1);
/// A run of dormant jobs is split when it grows past this length.
const RUN_MAX: usize = if cfg!(test) { 4 } else { 128 };

/// A job's place in its line: the oldest is first.
type LinePosition = (WallTime, JobId);

/// A sorted list, kept in runs so that an entry's rank is found without counting the entries.
#[derive(Debug, Default)]
struct RankedList {
    runs: Vec<Vec<LinePosition>>,
    len: usize,
}

impl RankedList {
    /// The run in which a place is or would be, and its position there.
    fn find(&self, place: &LinePosition) -> (usize, Result<usize, usize>) {
        let run = self.runs.partition_point(|run| run.first() <= Some(place)).saturating_sub(1);
        (run, self.runs.get(run).map_or(Err(0), |run| run.binary_search(place)))
    }

    fn insert(&mut self, place: LinePosition) {
        let (at, Err(position)) = self.find(&place) else { return };
        self.len += 1;
        let Some(run) = self.runs.get_mut(at) else { return self.runs.push(vec![place]) };
        if run.len() == run.capacity() {
            // Doubling would leave up to half of the memory unused.
            run.reserve_exact(run.len() / 8 + 1);
        }
        run.insert(position, place);
        if run.len() > RUN_MAX {
            let rest = run.split_off(RUN_MAX / 2);
            run.shrink_to_fit();
            self.runs.insert(at + 1, rest);
        }
    }

    fn remove(&mut self, place: &LinePosition) {
        let (at, Ok(position)) = self.find(place) else { return };
        self.len -= 1;
        self.runs[at].remove(position);
        if self.runs[at].is_empty() {
            self.runs.remove(at);
        }
    }

    fn rank(&self, place: &LinePosition) -> Option<usize> {
        let (at, position) = self.find(place);
        Some(position.ok()? + self.runs[..at].iter().map(Vec::len).sum::<usize>())
    }

    fn first(&self) -> Option<LinePosition> {
        self.runs.first()?.first().copied()
    }

    fn last(&self) -> Option<LinePosition> {
        self.runs.last()?.last().copied()
    }
}

#[derive(Debug, Default)]
struct WaitingLine {
    awake: BTreeSet<LinePosition>,
    dormant: RankedList,
    /// The length of the head while nothing starts.
    head: usize,
    /// The decaying count of recent offers, and when it was last decayed.
    offers: (usize, Instant),
}

impl WaitingLine {
    fn recent_offers(&mut self, now: Instant) -> usize {
        let (offers, at) = self.offers;
        let halvings = now.since(at).0 / OFFERS_HALF_LIFE.0;
        if halvings > 0 {
            self.offers = (offers >> halvings.min(16), now);
        }
        self.offers.0
    }

    /// Returns the room that is left in the head behind the awake jobs that precede `place`.
    fn room_at(&mut self, place: &LinePosition, now: Instant) -> usize {
        let head = self.head + self.recent_offers(now);
        head.saturating_sub(self.awake.range(..place).count())
    }
}

/// The position of a dormant job in its line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DormantPosition {
    /// The last job of the head.
    pub tail: JobId,
    /// The length of the head.
    pub awake: usize,
    /// The dormant jobs in front of this one.
    pub rank: usize,
    /// All dormant jobs of the line.
    pub dormant: usize,
}

/// The lines of all waiting jobs of which this peer is a replica.
#[derive(Debug, Default)]
pub(crate) struct WaitingLines {
    lines: BTreeMap<u64, WaitingLine>,
    jobs: BTreeMap<JobId, (u64, WallTime)>,
    dormant: usize,
}

impl WaitingLines {
    /// Returns the id of the line that a job is in.
    pub fn of(&self, job: &JobId) -> Option<u64> {
        self.jobs.get(job).map(|(line, _)| *line)
    }

    /// The number of dormant jobs in all lines.
    pub fn dormant(&self) -> usize {
        self.dormant
    }

    /// Puts a job that is in no other line at its place in this one.
    pub fn enter(&mut self, id: u64, place: LinePosition, head: usize, now: Instant) {
        self.jobs.insert(place.1, (id, place.0));
        let line = self.lines.entry(id).or_default();
        line.head = head;
        self.dormant -= line.dormant.len;
        let awake = line.dormant.first().is_none_or(|first| place <= first) && line.room_at(&place, now) > 0;
        if awake {
            line.dormant.remove(&place);
            line.awake.insert(place);
        } else {
            line.awake.remove(&place);
            line.dormant.insert(place);
        }
        self.dormant += line.dormant.len;
    }

    /// Returns the base length of a line's head, if a dormant job precedes `place`.
    pub fn head_if_dormant(&self, id: u64, place: &LinePosition) -> Option<usize> {
        let line = self.lines.get(&id)?;
        (line.dormant.first()? < *place).then_some(line.head)
    }

    /// Takes a job out of its line, and returns that line.
    pub fn leave(&mut self, job: &JobId) -> Option<u64> {
        let (id, since) = self.jobs.remove(job)?;
        let line = self.lines.get_mut(&id)?;
        if !line.awake.remove(&(since, *job)) {
            line.dormant.remove(&(since, *job));
            self.dormant -= 1;
        }
        if line.awake.is_empty() && line.dormant.len == 0 {
            self.lines.remove(&id);
        }
        Some(id)
    }

    /// Notes that a cluster has offered capacity to a job of this line.
    pub fn offered(&mut self, id: u64, now: Instant) {
        if let Some(line) = self.lines.get_mut(&id) {
            line.offers.0 = OFFERS_MAX.min(line.recent_offers(now) + 1);
        }
    }

    /// Fills up a line's head, and returns the jobs that have woken.
    pub fn refill(&mut self, id: u64, now: Instant) -> Vec<LinePosition> {
        let Some(line) = self.lines.get_mut(&id) else { return Vec::new() };
        let room = line.dormant.first().map_or(0, |first| line.room_at(&first, now));
        let woken: Vec<LinePosition> = line.dormant.runs.iter().flatten().take(room).copied().collect();
        for place in &woken {
            line.dormant.remove(place);
            line.awake.insert(*place);
        }
        self.dormant -= woken.len();
        woken
    }

    /// The last job of a line's head, which tells the clusters when the line's length changes.
    pub fn tail(&self, id: u64) -> Option<JobId> {
        self.lines.get(&id)?.awake.last().map(|(_, job)| *job)
    }

    /// How many jobs of a line are dormant, and when the first and the last of them were submitted.
    pub fn dormant_range(&self, id: u64) -> Option<(usize, WallTime, WallTime)> {
        let dormant = &self.lines.get(&id)?.dormant;
        Some((dormant.len, dormant.first()?.0, dormant.last()?.0))
    }

    /// Returns a job's position, or `None` unless it is dormant.
    pub fn behind(&self, job: &JobId) -> Option<DormantPosition> {
        let (id, since) = self.jobs.get(job)?;
        let line = self.lines.get(id)?;
        let rank = line.dormant.rank(&(*since, *job))?;
        Some(DormantPosition {
            tail: self.tail(*id)?,
            awake: line.awake.len(),
            rank,
            dormant: line.dormant.len,
        })
    }
}

#[cfg(test)]
mod tests {
    use starling_base::Rng;

    use super::*;

    fn place(n: u8) -> LinePosition {
        (WallTime(n.into()), JobId([n; 20]))
    }

    #[test]
    fn ranks_are_those_of_a_sorted_set() {
        let mut ranked = RankedList::default();
        let mut set = BTreeSet::new();
        let mut rng = Rng::new(1);
        for _ in 0..2_000 {
            let one = place(rng.below(60) as u8);
            if rng.chance(0.55) {
                ranked.insert(one);
                set.insert(one);
            } else {
                ranked.remove(&one);
                set.remove(&one);
            }
            let asked = place(rng.below(60) as u8);
            assert_eq!(ranked.rank(&asked), set.iter().position(|p| *p == asked));
            let ends = (set.len(), set.first().copied(), set.last().copied());
            assert_eq!((ranked.len, ranked.first(), ranked.last()), ends);
        }
    }

    #[test]
    fn offers_lengthen_the_head_for_a_moment() {
        let mut lines = WaitingLines::default();
        let now = Instant(0);
        for n in 0..20 {
            lines.enter(7, place(n), 2, now);
        }
        assert_eq!((lines.tail(7), lines.dormant()), (Some(place(1).1), 18));
        lines.offered(7, now);
        lines.leave(&place(0).1);
        assert_eq!(lines.refill(7, now), [place(2), place(3)]);
        let behind = DormantPosition { tail: place(3).1, awake: 3, rank: 6, dormant: 16 };
        assert_eq!(lines.behind(&place(10).1), Some(behind));
        // The offer no longer counts.
        lines.enter(7, place(3), 2, now + Span::secs(1));
        assert_eq!(lines.dormant_range(7), Some((17, WallTime(3), WallTime(19))));
        for n in 0..20 {
            lines.leave(&place(n).1);
        }
        assert_eq!((lines.lines.len(), lines.jobs.len(), lines.dormant()), (0, 0, 0));
    }
}
