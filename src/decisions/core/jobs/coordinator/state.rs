//! The job coordinator's soft state: the jobs that are awake, and the queues in which the others are dormant.
//!
//! Equal waiting jobs share a queue, called a "line". Only the few at its head are awake: they have an [`AwakeJob`],
//! timers and placement requests, so a long queue costs little. A "look" is one reconciliation pass over a job. Nothing
//! here is on disk: a restart rebuilds it from the records.

use std::collections::BTreeMap;
use std::num::NonZeroU64;

use starling_base::{ContactId, Epoch, Instant, JobId, Now, PeerName, Span, WallTime};
use starling_model::JobRecord;
use starling_model::files::staging::Part;
use starling_model::mesh::feature::Feature;
use starling_model::record::trace::SpanNote;
use starling_model::report::{Liveness, View};
use starling_protocol::api::CoreConfig;
use starling_protocol::message::Line;
use starling_scheduler::placement::{Deferrals, Index};

use super::agenda::Agenda;
use super::agreement::DigestAgreement;
use super::arrays::Arrays;
use super::groups::{Gangs, turns::Turns};
use super::lease_expiry::{ExpiryWrites, ObservedLease};
use super::lines::{DormantPosition, HEAD, HEAD_WITH_OLDER_CLUSTER, WaitingLines};
use super::requests::{Offer, SentRequest};
use super::similar::{Families, LineChoice};
use super::strikes::Strikes;
use crate::register::acceptor::Acceptor;

/// A change in a line's length is reported to the clusters within this time.
const LENGTH_REPORT_DELAY: Span = Span::millis(500);

/// The coordinator's state for a job that is awake.
#[derive(Debug, Default)]
pub(crate) struct AwakeJob {
    // Finding capacity.
    /// The placement request at each cluster.
    pub(super) requests: BTreeMap<PeerName, SentRequest>,
    /// The priority and the time limit that those requests state.
    pub(super) requested_with: (u8, Option<Span>),
    /// The capacity offers that are kept while a better one may still arrive.
    pub(super) offers: BTreeMap<PeerName, Offer>,
    /// The only cluster that may preempt for this job, and since when.
    pub(super) token: Option<(PeerName, Instant)>,
    /// The only cluster that may start machines for this job.
    pub(super) renter: Option<PeerName>,
    /// The offer that is being taken.
    pub(super) placing: Option<(PeerName, Epoch)>,
    /// Whether taking that offer gives up a paused attempt.
    pub(super) is_superseding: bool,
    /// The trace spans of the wait, which are emitted once the placement succeeds.
    pub(super) waited: Vec<SpanNote>,

    // Failing over.
    /// Whether the change that frees the job from an expired lease is under way.
    pub(super) freeing: bool,
    pub(super) progress: super::paused::UnsavedWork,
    pub(super) expired_lease: Option<Box<super::paused::ExpiredLease>>,
    pub(super) restart_turn: super::restarts::RestartTurn,

    // Moving between clusters, and queueing behind other jobs.
    /// The last attempt that its cluster has told to stop.
    pub(super) under_notice: Option<Epoch>,
    pub(super) relocation: Option<Box<super::relocation::Relocation>>,
    pub(super) queued_move: Option<Box<super::moves::QueuedMove>>,
    pub(super) next_attempt: Option<Box<super::moves::keep_queuing::NextAttempt>>,
    /// Whether the requests say that the job's present attempt still runs.
    pub(super) asks_ahead: bool,
    /// The job's entry in each cluster's own queue, made before its dependencies ended, and when that report expires.
    pub(super) early_places: BTreeMap<PeerName, (Box<Part>, Instant)>,
    pub(super) successor: Option<super::prestaging::Successor>,

    // Pacing the looks, prompts and reads.
    /// The line in whose head the job was last seen.
    line: Option<u64>,
    /// When the job's cluster was last prompted to read the record.
    pub(super) prompted_at: Option<Instant>,
    /// When this peer last checked on a checkpoint that the job waits for.
    pub(super) chased_at: Option<Instant>,
    /// When the record was last read from its replicas, or was known to be current.
    pub(crate) read_at: Option<Instant>,
    pub(crate) agreed: DigestAgreement,
    /// The record's version, and when this peer first saw it.
    pub(super) version_seen_at: Option<(u64, Instant)>,
    pub(crate) idle: Option<Idle>,
}

/// A standby replica's periodic check that the coordinator has the record.
#[derive(Debug, Clone)]
pub(crate) struct Idle {
    pub(super) version: u64,
    /// When this version was first seen.
    pub(super) since: Instant,
    /// The peer that this replica takes to be the coordinator.
    pub(crate) coordinator: Option<PeerName>,
    pub(super) due: Instant,
    /// Whether a digest was sent, and no difference has been reported yet.
    pub(crate) asked: bool,
}

impl AwakeJob {
    /// Whether the job has an offer, or a place in a cluster's own queue, which it would lose by becoming dormant.
    fn is_starting(&self) -> bool {
        self.placing.is_some()
            || !self.offers.is_empty()
            || self.requests.values().any(|sent| sent.is_queued() || sent.wants_permit())
    }

    /// When this peer first saw this version of the record.
    pub(super) fn since(&mut self, record: &JobRecord, now: Instant) -> Instant {
        let from = match self.version_seen_at {
            Some((version, at)) if version == record.version => at,
            _ => now,
        };
        self.version_seen_at = Some((record.version, from));
        from
    }
}

/// The soft state of all jobs that this peer coordinates or stands by for.
pub(crate) struct Coordinator {
    /// The index that ranks the clusters for a job.
    pub(crate) placer: Index,
    pub(super) arrays: Arrays,
    pub(crate) gangs: Gangs,
    pub(crate) turns: Turns,
    /// The digests that this step sends, by the coordinator that gets them.
    pub(super) digests: BTreeMap<PeerName, Vec<(JobId, u64)>>,
    pub(crate) jobs: BTreeMap<JobId, Box<AwakeJob>>,
    pub(crate) agenda: Agenda,
    pub(crate) lines: WaitingLines,
    /// The turns in which jobs that have run before ask for capacity.
    pub(super) restarts: WaitingLines,
    pub(super) families: Families,
    /// The choice of lines for each cohort (a set of alike jobs). The cache is cleared whenever one of its inputs
    /// changes.
    pub(super) cohorts: BTreeMap<NonZeroU64, LineChoice>,
    /// The jobs that wait for cheaper or cleaner electricity.
    pub(crate) deferrals: Deferrals,
    /// When this peer started.
    pub(crate) started: Now,
    /// How many more looks at jobs this step may take.
    pub(crate) budget: usize,
    /// How many more jobs this step may queue from the cohort cache, which does not count against `budget`.
    pub(crate) followers: usize,
    /// Whether some cluster runs a version that does not know of dormant jobs.
    has_older_cluster: bool,
    /// The renewals that were seen of each cluster's lease.
    pub(super) observed: BTreeMap<ContactId, ObservedLease>,
    pub(super) expiry_writes: ExpiryWrites,
    /// Clusters that refuse or lose what they are given.
    pub(super) strikes: BTreeMap<PeerName, Strikes>,
}

impl Coordinator {
    /// Schedules a look at every unfinished job on this disk.
    pub fn recover(cfg: &CoreConfig, acceptor: &Acceptor, started: Now) -> Self {
        let mut agenda = Agenda::default();
        for job in acceptor.placed() {
            agenda.set_running(job, true);
        }
        agenda.look_at_running();
        agenda.load();
        Self {
            placer: Index::new(cfg.policies.clone()),
            arrays: Arrays::default(),
            gangs: Gangs::default(),
            turns: Turns::default(),
            digests: BTreeMap::new(),
            jobs: BTreeMap::new(),
            agenda,
            lines: WaitingLines::default(),
            restarts: WaitingLines::default(),
            families: Families::default(),
            cohorts: BTreeMap::new(),
            deferrals: Deferrals::default(),
            started,
            budget: 0,
            followers: 0,
            has_older_cluster: false,
            observed: BTreeMap::new(),
            expiry_writes: ExpiryWrites::default(),
            strikes: BTreeMap::new(),
        }
    }

    pub fn explain(&self, job: &JobId) -> String {
        format!("driven {:?} dormant {:?}", self.jobs.get(job), self.lines.behind(job))
    }

    /// Notes whether any cluster predates dormant jobs. Returns true if that changed, which resizes the heads of lines.
    pub fn note_versions(&mut self, view: &View) -> bool {
        let mut clusters = view.members.values().filter(|m| !m.witness && m.liveness != Liveness::Lost);
        let older = clusters.any(|m| m.supports(Feature::DormantJobs).is_no());
        std::mem::replace(&mut self.has_older_cluster, older) != older
    }

    /// Chooses a job's line among those that `kind` names. Without `kind`, the job is in no line.
    pub(super) fn choose_line(&mut self, job: JobId, kind: Option<LineChoice>, now: Instant) -> Option<u64> {
        for uncovered in self.families.leave_unless(&job, kind.as_ref()) {
            self.agenda.look_at(uncovered, now);
        }
        let kind = kind?;
        let current = self.lines.of(&job);
        let is_starting = self.jobs.get(&job).is_some_and(|awake| awake.is_starting());
        match current {
            Some(line) if is_starting && line == kind.line => current,
            _ => Some(self.families.line_for(job, &kind, || self.lines.dormant_range(kind.line).is_some())),
        }
    }

    /// Puts a job in this line, or in none. True if it is awake, in which case it has an entry in `jobs`.
    pub(super) fn line_up(
        &mut self,
        job: JobId,
        record: &JobRecord,
        id: Option<u64>,
        (is_coordinator, acts): (bool, bool),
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
        let awake = self.jobs.get(&job);
        let starts = before == Some(id) && awake.is_some_and(|job| job.is_starting());
        // All jobs of a line must agree on the size of its head, or they wake each other for ever. The size therefore
        // does not depend on whether this peer can act for the job now, in which they may differ.
        let head = if is_coordinator && self.has_older_cluster { HEAD_WITH_OLDER_CLUSTER } else { HEAD };
        if !starts {
            self.lines.enter(id, (record.submitted_at, job), head, now.mono);
        }
        // If the head has grown, this may wake the job that was just entered as dormant.
        self.refill(id, now.mono);
        if self.lines.behind(&job).is_some() {
            return false;
        }
        let awake = self.jobs.entry(job).or_default();
        if awake.line.replace(id) != Some(id) && acts {
            // Nothing has refreshed this copy of the record, so an old one is read at once.
            let submitted = now.mono - Span::millis(now.wall.0.saturating_sub(record.submitted_at.0));
            awake.read_at = Some(submitted);
            if before == Some(id) {
                // The job was dormant. Its wait counts from submission, so it asks as many clusters as if it had not
                // been.
                awake.version_seen_at = Some((record.version, submitted));
            }
        }
        true
    }

    pub(super) fn leave_line(&mut self, job: &JobId, now: Instant) {
        if let Some(id) = self.lines.leave(job) {
            if self.lines.tail(id).is_none() && self.lines.dormant_range(id).is_none() {
                self.families.line_ended(id);
            }
            self.refill(id, now);
        }
    }

    /// Wakes more of a job's line after an offer, because the cluster may have room for more like it.
    pub(super) fn offered(&mut self, job: &JobId, now: Instant) {
        if let Some(id) = self.lines.of(job) {
            self.lines.offered(id, now);
            self.refill(id, now);
        }
    }

    /// Wakes the jobs that have moved up into a line's head, and schedules a report of its length to the clusters.
    pub(super) fn refill(&mut self, id: u64, now: Instant) {
        // Looks that are due at the same time run in order of id, so each gets an earlier time than the job behind it.
        for (n, (_, job)) in (0..).zip(self.lines.refill(id, now).into_iter().rev()) {
            self.agenda.look_at(job, now - Span(n));
        }
        let dormant = self.lines.dormant_range(id).map_or(0, |(dormant, ..)| dormant);
        let outdated = |sent: &SentRequest| sent.refused.is_none() && sent.dormant != dormant;
        let tells =
            |tail: &JobId| self.requests(tail).is_some_and(|requests| requests.values().any(outdated));
        if let Some(tail) = self.lines.tail(id).filter(tells) {
            self.agenda.look_at(tail, now + LENGTH_REPORT_DELAY);
        }
    }

    /// Summarizes the dormant jobs of a job's line for its placement requests.
    pub(super) fn line(&self, job: &JobId, now: WallTime) -> Option<Line> {
        let id = self.lines.of(job)?;
        let (dormant, first, last) = self.lines.dormant_range(id).unwrap_or((0, now, now));
        let [first_waited, last_waited] = [first, last].map(|at| Span::millis(now.0.saturating_sub(at.0)));
        Some(Line { id, dormant: u32::try_from(dormant).unwrap_or(u32::MAX), first_waited, last_waited })
    }

    /// Returns the job whose requests represent this one: itself, or the last awake job of its line if it is dormant.
    pub(super) fn representative(&self, job: &JobId) -> JobId {
        self.behind(job).map_or(*job, |behind| behind.tail)
    }

    /// A job's position, if it leaves the asking to equal jobs in front of it.
    pub(super) fn behind(&self, job: &JobId) -> Option<DormantPosition> {
        self.lines.behind(job).or_else(|| self.restarts.behind(job))
    }

    /// When this peer first saw this version of a job's record.
    pub fn waits_since(&mut self, job: &JobId, record: &JobRecord, now: Instant) -> Instant {
        self.jobs.get_mut(job).map_or(now, |awake| awake.since(record, now))
    }

    pub(super) fn requests(&self, job: &JobId) -> Option<&BTreeMap<PeerName, SentRequest>> {
        self.jobs.get(job).map(|d| &d.requests)
    }
}

#[cfg(test)]
mod tests {
    use starling_base::{BoundedVec, Home, StoreId, TraceId};
    use starling_model::record::Birth;

    use super::*;
    use crate::testing::{config, name, spec};

    /// A job that is awake in its line but dormant for the coordinator would never be looked at.
    #[test]
    fn a_job_that_comes_while_the_head_grows_is_awake() {
        let cfg = config("a", StoreId([1; 16]));
        let mut coordinator = Coordinator::recover(&cfg, &Acceptor::default(), Now::default());
        let mut line_up = |sequence, has_older_cluster| {
            let homes =
                BoundedVec::try_from(vec![Home { peer: name("a"), store: StoreId([1; 16]) }]).expect("one");
            let birth = Birth { tenant: "t".into(), minter: name("a"), sequence, homes };
            let record = JobRecord::new(birth, spec(), TraceId::default(), WallTime(sequence));
            coordinator.has_older_cluster = has_older_cluster;
            coordinator.line_up(record.id(), &record, Some(1), (true, true), Now::default())
        };
        assert_eq!((0..10).filter(|n| line_up(*n, false)).count(), HEAD);
        assert!(line_up(10, true));
    }
}
