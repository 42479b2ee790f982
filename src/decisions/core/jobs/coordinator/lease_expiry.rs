//! Decides when another cluster's lease has expired, and revokes it.
//!
//! A renewal is timed from the moment it was sent, and no peer can see it earlier. An observer may therefore time the
//! lease from when it first saw the renewal, by whatever route, once a *chosen* revocation shows that this was the last
//! renewal of its lease term ("incarnation"). It does not matter which peer revoked the lease: many job coordinators
//! wait for the same cluster, and only one of them can be first.

use std::collections::{BTreeSet, VecDeque};

use starling_base::Leeway;
use starling_model::mesh::regions;
use starling_model::record::Renewal;
use starling_model::record::extension::Amendment;
use starling_model::record::leases::grace;
use starling_model::report::Liveness;
use starling_model::{AttemptSummary, ContactRecord};
use starling_protocol::api::{Flash, Output};
use starling_protocol::message::{AnswerBody, RegisterAnswer};

use super::*;

/// How many renewals are remembered per lease term, and in all. Forgetting a renewal or the end of a term can only
/// lengthen a wait.
const SIGHTINGS_PER_TERM: usize = 4;
const SIGHTINGS_MAX: usize = 3 * SIGHTINGS_PER_TERM;
/// How many ended terms are remembered.
const ENDS_MAX: usize = 16;
/// The time between reconciliation passes over a job while a read or a revocation is under way.
const ASK_AGAIN: Span = Span::secs(1);

/// The most records in which a coordinator notes an expiry at once.
const WRITES_MAX: usize = 256;

/// Takes the writes that follow an expiry in turns. Thousands at once would time out, and then all be repeated.
#[derive(Debug, Default)]
pub(super) struct ExpiryWrites {
    under_way: BTreeSet<JobId>,
    /// The jobs that wait for a turn, the first to come in front. `listed` has the same jobs.
    waiting: VecDeque<JobId>,
    listed: BTreeSet<JobId>,
}

impl ExpiryWrites {
    /// Whether the record may be written now. Otherwise its job is woken when another write has ended. That is only a
    /// hint, so the caller must schedule a look too.
    pub(super) fn begin(&mut self, cx: &Context, record: &JobRecord) -> bool {
        // Such a write can only time out, so it must not keep the others waiting.
        if cx.members().majority_lost(record.homes()) {
            return true;
        }
        let job = record.id();
        if self.under_way.len() < WRITES_MAX {
            self.under_way.insert(job);
            return true;
        }
        if self.listed.insert(job) {
            self.waiting.push_back(job);
        }
        false
    }

    /// Ends a write, and returns the job whose turn it is.
    fn end(&mut self, job: JobId) -> Option<JobId> {
        self.under_way.remove(&job);
        self.waiting.pop_front().inspect(|next| _ = self.listed.remove(next))
    }
}

/// What an observer has seen of one lease record.
#[derive(Debug, Clone)]
pub(super) struct ObservedLease {
    /// The renewal that is timed, and since when it is known.
    newest: Renewal,
    first_seen: Instant,
    /// When each recent renewal was first seen, chosen or not. Any of them may turn out to be the last.
    sightings: BTreeMap<Renewal, Instant>,
    /// For each ended term, a time after which no successful renewal of it or of an older term was sent.
    ends: BTreeMap<u64, Instant>,
    /// Whether a read of the lease is under way.
    reading: bool,
    /// Whether a revocation is under way, which serves all jobs bound to this lease.
    revoking: bool,
    /// When the record was last read because renewals were missing.
    read_at: Option<Instant>,
}

impl ObservedLease {
    fn new(newest: Renewal, now: Instant) -> Self {
        let sightings = BTreeMap::from([(newest, now)]);
        let ends = BTreeMap::new();
        Self { newest, first_seen: now, sightings, ends, reading: false, revoking: false, read_at: None }
    }

    /// When this renewal was first seen; now, if never before.
    fn note_sighting(&mut self, renewal: Renewal, now: Instant) -> Instant {
        let first = *self.sightings.entry(renewal).or_insert(now);
        let mut alike = self.sightings.keys().filter(|(incarnation, _)| *incarnation == renewal.0);
        if let Some(oldest) = alike.next().copied()
            && alike.count() >= SIGHTINGS_PER_TERM
        {
            self.sightings.remove(&oldest);
        }
        if self.sightings.len() > SIGHTINGS_MAX {
            self.sightings.pop_first();
        }
        first
    }

    /// Makes this the renewal from which the lease's expiry is timed.
    fn time_from(&mut self, renewal: Renewal, now: Instant) {
        if renewal != self.newest {
            self.first_seen = self.note_sighting(renewal, now);
            self.newest = renewal;
        }
    }

    /// Records the chosen lease record, and returns whether it shows a new revocation. Only a chosen value proves that
    /// a term has ended: a revocation that one replica accepted may never be chosen, while renewals go on.
    fn learn(&mut self, record: &ContactRecord, now: Instant) -> bool {
        let mut news = false;
        if let Some(last) = record.taken_after {
            news = !self.ends.contains_key(&last.0);
            let since = self.sightings.get(&last).copied().unwrap_or(now);
            self.ends.entry(last.0).and_modify(|at| *at = since.min(*at)).or_insert(since);
        }
        // All earlier terms have ended, even if an older version revoked them without naming the last renewal.
        if let Some(before) = record.incarnation.checked_sub(1) {
            self.ends.entry(before).or_insert(now);
        }
        while self.ends.len() > ENDS_MAX {
            self.ends.pop_first();
        }
        self.time_from((record.incarnation, record.nonce), now);
        news
    }
}

impl Coordinator {
    /// Notes a renewal that was gossiped or accepted here. It may never have been chosen, so it can only lengthen a
    /// wait.
    pub fn observe(&mut self, id: ContactId, renewal: Renewal, now: Instant) {
        let seen = self.observed.entry(id).or_insert_with(|| ObservedLease::new(renewal, now));
        if renewal > seen.newest {
            seen.time_from(renewal, now);
        }
    }

    /// For how long no new renewal of a placement's lease has been seen.
    pub(super) fn lease_age(&self, placement: &Placement, now: Instant) -> Span {
        self.observed.get(&placement.contact).map_or(Span::ZERO, |seen| now.since(seen.first_seen))
    }

    /// Releases the job from its placement once the cluster's lease has expired, unless its paused attempt is kept.
    pub(super) fn watch_lease(
        &mut self,
        cx: &mut Context,
        job: JobId,
        record: &JobRecord,
        placement: &Placement,
        grace: Span,
    ) -> ExpiryStep {
        let now = cx.now.mono;
        if self.jobs.get(&job).is_none_or(|d| !d.freeing) {
            if let Some(at) = self.await_expiry(cx, placement, grace, Some(job)) {
                return ExpiryStep::LookAt(at.max(now + Span::millis(20)));
            }
            let silent = self.term_ended(placement).map_or(grace, |at| now.since(at));
            self.note_expired_lease(cx, job, record, grace, silent);
            let extension = grace::awaited(record);
            if let Some(at) = extension.and_then(|grace| self.await_expiry(cx, placement, grace, Some(job))) {
                if cx.view.members.get(&placement.cluster).is_some_and(|m| m.liveness == Liveness::Alive) {
                    // A peer that is back with a new disk may have seen the attempt end, but does not know its record.
                    cx.prompt(placement.cluster.clone(), record);
                }
                return ExpiryStep::LookAt(
                    at.min(now + cx.cfg.renew_every.scale(2, 1)).max(now + Span::millis(20)),
                );
            }
            if let Some(next) = self.keep_paused(cx, job, record, grace) {
                return next;
            }
            if !self.expiry_writes.begin(cx, record) {
                return ExpiryStep::LookAt(now + cx.cfg.renew_every);
            }
            self.jobs.entry(job).and_modify(|awake| awake.freeing = true);
            let Placement { contact, incarnation, .. } = *placement;
            let change = Change::Free { epoch: record.epoch, contact, incarnation, at: cx.now.wall };
            let task = match extension {
                Some(waited) => Task::Amend(Amendment::FreeAfter { waited, free: Box::new(change) }),
                None => Task::Job(change),
            };
            cx.propose_in_order(&record.birth, task, Purpose::Free(job));
        }
        ExpiryStep::LookAt(now + Span::secs(1))
    }

    /// Passes the turn of a write that has ended on to a job that waits for one.
    pub fn end_expiry_write(&mut self, cx: &Context, job: JobId) {
        if let Some(next) = self.expiry_writes.end(job) {
            // The look comes before that of the job that has just had its turn.
            self.drive_at(next, cx.now.mono - Span(1));
        }
    }

    pub fn on_freed(&mut self, cx: &mut Context, job: JobId, result: OpResult) {
        self.end_expiry_write(cx, job);
        self.jobs.entry(job).and_modify(|awake| awake.freeing = false);
        if let OpResult::Value { value: Value::Job(record), refused: Some(_) } = &result
            && grace::awaited(record).is_some()
        {
            // This disk's copy of the record may have missed the extension of the grace period.
            repair_copy(cx, record);
        }
        if let OpResult::Value { value: Value::Job(record), refused: None } = result {
            self.announce_loss(cx, &record, record.attempts.last(), record.reason.clone());
        }
        self.drive_soon(cx, job);
    }

    pub(super) fn announce_loss(
        &mut self,
        cx: &mut Context,
        record: &JobRecord,
        lost: Option<&AttemptSummary>,
        text: String,
    ) {
        cx.count("jobs_freed");
        if let Some(attempt) = lost {
            self.strike(cx, &attempt.cluster, true);
        }
        let mut spans: Vec<SpanNote> = lost.map(SpanNote::of_attempt).into_iter().collect();
        spans.extend(trace::whole(record));
        cx.emit(Event { spans, ..Event::new("job.lost_contact", Some(record.id()), text) });
    }

    /// A time after which the placement's lease term was not renewed, if it is known to be revoked.
    fn term_ended(&self, placement: &Placement) -> Option<Instant> {
        self.observed.get(&placement.contact)?.ends.range(placement.incarnation..).map(|(_, at)| *at).min()
    }

    /// Works towards revoking the lease term of a placement, and returns when to call again. `None` means that all
    /// attempts with this grace period have stopped, allowing for clock drift and the margin.
    pub fn await_expiry(
        &mut self,
        cx: &mut Context,
        placement: &Placement,
        grace: Span,
        job: Option<JobId>,
    ) -> Option<Instant> {
        let now = cx.now.mono;
        let wait = Leeway { rho_milli: cx.cfg.rho_milli, margin: cx.cfg.margin }.outlast(grace);
        let seen = self.observed.get(&placement.contact);
        let ended = self.term_ended(placement);
        let timed = seen.filter(|seen| seen.newest.0 == placement.incarnation);
        match (ended, timed.map(|seen| (seen.newest, seen.first_seen))) {
            (Some(ended), _) => return Some(ended + wait).filter(|due| *due > now),
            (None, Some((_, since))) if since + wait > now => {
                return Some(self.poll_silent_lease(cx, placement).min(since + wait));
            }
            (None, Some((last, _))) => self.revoke(cx, placement, last, job),
            // The term is unknown here, or its revocation is not known to be chosen.
            (None, None) => self.read_lease(cx, placement),
        }
        Some(now + ASK_AGAIN)
    }

    fn revoke(&mut self, cx: &mut Context, placement: &Placement, expect: Renewal, job: Option<JobId>) {
        let seen = self.observed.get_mut(&placement.contact);
        if seen.is_some_and(|seen| !std::mem::replace(&mut seen.revoking, true)) {
            cx.count("takeovers_tried");
            let purpose = Purpose::Revoke(placement.contact, job);
            cx.in_order(Effect::RevokeLease(lease_origin(placement), expect, purpose));
        }
    }

    /// Reads a lease, unless that is under way.
    fn read_lease(&mut self, cx: &mut Context, placement: &Placement) {
        if let Some(seen) = self.observed.get_mut(&placement.contact)
            && std::mem::replace(&mut seen.reading, true)
        {
            return;
        }
        let purpose = Purpose::Observe(placement.contact);
        cx.propose_on(lease_origin(placement), Task::Read, purpose);
        cx.barrier();
    }

    /// Reads a lease once per period while its cluster is unreachable or a renewal is overdue. Its replicas may hold a
    /// newer renewal, whose wait begins only once it is seen. Returns when to call again.
    fn poll_silent_lease(&mut self, cx: &mut Context, placement: &Placement) -> Instant {
        let now = cx.now.mono;
        let period = cx.cfg.renew_every;
        let alive = cx.view.members.get(&placement.cluster).is_some_and(|m| m.liveness == Liveness::Alive);
        let seen = self.observed.get_mut(&placement.contact);
        // A large mesh gossips renewals less often than they happen.
        let overdue = (period + regions::summary_interval(cx.view.members.len())).scale(3, 2);
        let Some(seen) = seen.filter(|seen| !alive || now.since(seen.first_seen) >= overdue) else {
            return now + period.scale(2, 1);
        };
        if let Some(due) = seen.read_at.map(|at| at + period).filter(|due| *due > now) {
            return due;
        }
        seen.read_at = Some(now);
        self.read_lease(cx, placement);
        now + period
    }

    /// Notes the renewal in any replica's answer, even a late one. A read misses a renewal that only one replica holds,
    /// but a revocation may find it.
    pub fn sight_answer(&mut self, cx: &Context, from: &PeerName, answer: &RegisterAnswer) {
        if let (RecordKey::Contact(id), AnswerBody::State { accepted: Some((_, bytes)) }) =
            (&answer.key, &answer.body)
            && let Some(seen) = self.observed.get_mut(id)
            && let Ok(Value::Contact(record)) = Value::decode(&answer.key, bytes)
            && record.homes.iter().any(|replica| replica.peer == *from)
        {
            seen.note_sighting((record.incarnation, record.nonce), cx.now.mono);
        }
    }

    pub fn on_lease_read(&mut self, cx: &Context, lease: ContactId, result: OpResult) {
        if let Some(seen) = self.observed.get_mut(&lease) {
            seen.reading = false;
        }
        if let OpResult::Value { value: Value::Contact(record), .. } = result {
            self.learn_lease(cx, lease, &record);
        }
    }

    /// Handles the result of a revocation made for a job or for a tenant's quota record. A refusal reveals a newer
    /// renewal, or another peer's revocation.
    pub fn on_revoked(&mut self, cx: &mut Context, lease: ContactId, job: Option<JobId>, result: OpResult) {
        if let Some(seen) = self.observed.get_mut(&lease) {
            seen.revoking = false;
        }
        let OpResult::Value { value: Value::Contact(record), refused } = result else { return };
        if let Some(job) = job {
            self.drive_soon(cx, job);
        }
        self.learn_lease(cx, lease, &record);
        if refused.is_none() {
            cx.count("takeovers");
            let cluster = record.cluster;
            let text = format!("{cluster} did not renew its lease within the job's grace period");
            cx.event("contact.taken_over", job, text);
            cx.out.push(Output::Flash(Flash::Suspect { cluster }));
        }
    }

    fn learn_lease(&mut self, cx: &Context, id: ContactId, record: &ContactRecord) {
        let now = cx.now.mono;
        let renewal = (record.incarnation, record.nonce);
        if self.observed.entry(id).or_insert_with(|| ObservedLease::new(renewal, now)).learn(record, now) {
            // Every job that is bound to this lease may be due now.
            self.agenda.look_at_running();
        }
    }
}

fn lease_origin(placement: &Placement) -> Origin {
    Origin::Contact(placement.cluster.clone(), placement.series, placement.contact_homes.to_vec())
}
