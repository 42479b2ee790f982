//! The owner's soft state: the jobs that are awake, and the lines in which the others are dormant.

use std::collections::BTreeMap;

use starling_base::{ContactId, Epoch, Instant, JobId, Now, PeerName, Span, WallTime};
use starling_model::JobRecord;
use starling_model::feature::Feature;
use starling_model::report::{Liveness, View};
use starling_model::trace::SpanNote;
use starling_protocol::message::Line;
use starling_scheduler::placement::Deferrals;

use super::agenda::Agenda;
use super::agreement::Agreed;
use super::claims::{Laid, Offer, Strikes};
use super::lease_expiry::Observed;
use super::lines::{HEAD, HEAD_BESIDE_OLDER, Lines};

/// Clusters hear within this time that a line has grown or shrunk.
const LENGTH_TOLD_AFTER: Span = Span::millis(500);

/// What is kept of a job that is awake.
#[derive(Debug, Default)]
pub(crate) struct Driven {
    pub(super) claims: BTreeMap<PeerName, Laid>,
    /// Grants that wait for a better one.
    pub(super) offers: BTreeMap<PeerName, Offer>,
    /// The one cluster that may send others away for this job, and since when it may.
    pub(super) token: Option<(PeerName, Instant)>,
    /// The grant that is being taken.
    pub(super) placing: Option<(PeerName, Epoch)>,
    /// Spans of the wait that the placement under way ends.
    pub(super) waited: Vec<SpanNote>,
    pub(super) freeing: bool,
    /// The line in whose head it was last seen.
    line: Option<u64>,
    pub(super) looked_at: Option<Instant>,
    /// When the wait for its checkpoint was last looked into.
    pub(super) chased_at: Option<Instant>,
    pub(crate) read_at: Option<Instant>,
    pub(crate) agreed: Agreed,
    pub(super) held_from: Option<(u64, Instant)>,
    pub(crate) idle: Option<Idle>,
}

/// A home that does not act asks now and then whether the one that acts knows the record.
#[derive(Debug, Clone)]
pub(crate) struct Idle {
    pub(super) version: u64,
    /// Since when it is this version.
    pub(super) since: Instant,
    /// Whom it counts on, and when it asks next.
    pub(crate) owner: Option<PeerName>,
    pub(super) due: Instant,
    /// It has asked, and nobody said yet that they differ.
    pub(crate) asked: bool,
}

impl Driven {
    /// Since when the record is as it is, as far as was seen here.
    pub(super) fn since(&mut self, record: &JobRecord, now: Instant) -> Instant {
        let from = match self.held_from {
            Some((version, at)) if version == record.version => at,
            _ => now,
        };
        self.held_from = Some((record.version, from));
        from
    }
}

/// Soft state of all jobs that this peer drives or might.
#[derive(Default)]
pub(crate) struct Owner {
    pub(crate) jobs: BTreeMap<JobId, Box<Driven>>,
    pub(crate) agenda: Agenda,
    pub(crate) lines: Lines,
    /// The jobs that wait for cheaper or cleaner electricity.
    pub(crate) deferrals: Deferrals,
    /// When this peer started.
    pub(crate) started: Now,
    /// How many more looks at jobs this step may take.
    pub(crate) budget: usize,
    /// Some cluster runs a version that does not know of dormant jobs.
    beside_older: bool,
    pub(super) observed: BTreeMap<ContactId, Observed>,
    /// Clusters that refuse or lose what they are given.
    pub(super) strikes: BTreeMap<PeerName, Strikes>,
}

impl Owner {
    pub fn explain(&self, job: &JobId) -> String {
        format!("driven {:?} dormant {:?}", self.jobs.get(job), self.lines.behind(job))
    }

    /// Notes which versions the clusters run. True if the heads of lines change their length.
    pub fn note_versions(&mut self, view: &View) -> bool {
        let mut clusters = view.members.values().filter(|m| !m.witness && m.liveness != Liveness::Lost);
        let older = clusters.any(|m| m.supports(Feature::DormantJobs).is_no());
        std::mem::replace(&mut self.beside_older, older) != older
    }

    /// Puts a job in this line, or in none. True if it is awake, in which case it has an entry in `jobs`.
    pub(super) fn line_up(
        &mut self,
        job: JobId,
        record: &JobRecord,
        id: Option<u64>,
        acts: bool,
        now: Now,
    ) -> bool {
        let before = self.lines.of(&job);
        if before != id {
            self.leave_line(&job, now.mono);
        }
        let Some(id) = id else {
            self.jobs.entry(job).or_default().line = None;
            return true;
        };
        let driven = self.jobs.get(&job);
        let starts =
            before == Some(id) && driven.is_some_and(|d| d.placing.is_some() || !d.offers.is_empty());
        let head = if acts && self.beside_older { HEAD_BESIDE_OLDER } else { HEAD };
        if !starts {
            self.lines.enter(id, (record.submitted_at, job), head, now.mono);
        }
        // If the head has grown, this wakes the job again that was just put behind it.
        self.refill(id, now.mono);
        if self.lines.behind(&job).is_some() {
            return false;
        }
        let driven = self.jobs.entry(job).or_default();
        if driven.line.replace(id) != Some(id) && acts {
            // Nothing has refreshed this copy of the record, so an old one is read at once.
            let submitted = now.mono - Span::millis(now.wall.0.saturating_sub(record.submitted_at.0));
            driven.read_at = Some(submitted);
            if before == Some(id) {
                // It has woken, and asks as widely as if it had been asking all the time.
                driven.held_from = Some((record.version, submitted));
            }
        }
        true
    }

    pub(super) fn leave_line(&mut self, job: &JobId, now: Instant) {
        if let Some(id) = self.lines.leave(job) {
            self.refill(id, now);
        }
    }

    /// A cluster has room for this job, so it may have room for more like it.
    pub(super) fn offered(&mut self, job: &JobId, now: Instant) {
        if let Some(id) = self.lines.of(job) {
            self.lines.offered(id, now);
            self.refill(id, now);
        }
    }

    /// Wakes the jobs that have moved up into a line's head, and sees to it that the clusters hear of the line's length.
    fn refill(&mut self, id: u64, now: Instant) {
        // Looks that are due at the same time go by id, so each gets an earlier time than the job behind it.
        for (n, (_, job)) in (0..).zip(self.lines.refill(id, now).into_iter().rev()) {
            self.agenda.look_at(job, now - Span(n));
        }
        let dormant = self.lines.rest(id).map_or(0, |(dormant, ..)| dormant);
        let outdated = |laid: &Laid| laid.refused.is_none() && laid.dormant != dormant;
        let tells = |tail: &JobId| self.claims(tail).is_some_and(|claims| claims.values().any(outdated));
        if let Some(tail) = self.lines.tail(id).filter(tells) {
            self.agenda.look_at(tail, now + LENGTH_TOLD_AFTER);
        }
    }

    /// What a job's claims say of its line.
    pub(super) fn line(&self, job: &JobId, now: WallTime) -> Option<Line> {
        let id = self.lines.of(job)?;
        let (dormant, first, last) = self.lines.rest(id).unwrap_or((0, now, now));
        let [first_waited, last_waited] = [first, last].map(|at| Span::millis(now.0.saturating_sub(at.0)));
        Some(Line { id, dormant: u32::try_from(dormant).unwrap_or(u32::MAX), first_waited, last_waited })
    }

    /// The job whose claims speak for this one: itself, or the last of the head if it is dormant.
    pub(super) fn spokesman(&self, job: &JobId) -> JobId {
        self.lines.behind(job).map_or(*job, |behind| behind.tail)
    }

    /// Since when a job's record is as it is.
    pub fn waits_since(&mut self, job: &JobId, record: &JobRecord, now: Instant) -> Instant {
        self.jobs.get_mut(job).map_or(now, |driven| driven.since(record, now))
    }

    pub(super) fn claims(&self, job: &JobId) -> Option<&BTreeMap<PeerName, Laid>> {
        self.jobs.get(job).map(|d| &d.claims)
    }
}

#[cfg(test)]
mod tests {
    use starling_base::{BoundedVec, Home, StoreId, TraceId};
    use starling_model::record::Birth;

    use super::*;
    use crate::testing::{name, spec};

    /// It once counted as awake in its line and as dormant for the owner, so that nobody ever looked at it.
    #[test]
    fn a_job_that_comes_while_the_head_grows_is_awake() {
        let mut owner = Owner::default();
        let mut line_up = |sequence, beside_older| {
            let homes =
                BoundedVec::try_from(vec![Home { peer: name("a"), store: StoreId([1; 16]) }]).expect("one");
            let birth = Birth { tenant: "t".into(), minter: name("a"), sequence, homes };
            let record = JobRecord::new(birth, spec(), TraceId::default(), WallTime(sequence));
            owner.beside_older = beside_older;
            owner.line_up(record.id(), &record, Some(1), true, Now::default())
        };
        assert_eq!((0..10).filter(|n| line_up(*n, false)).count(), HEAD);
        assert!(line_up(10, true));
    }
}
