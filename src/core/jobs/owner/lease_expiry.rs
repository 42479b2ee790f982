//! Decides when another cluster's lease has expired, and revokes it.
//!
//! A renewal is timed from the moment it was sent, and no peer can see it earlier. An observer may therefore time the lease
//! from when it first saw the renewal, by whatever route, once a *chosen* revocation ("takeover") shows that this was the
//! last renewal of its lease term ("incarnation"). It does not matter which peer revoked the lease: many job owners wait
//! for the same cluster, and only one of them can be first.

use starling_base::Leeway;
use starling_model::ContactRecord;
use starling_model::record::{ContactChange, Renewal};
use starling_model::report::Liveness;
use starling_protocol::api::{Flash, Output};
use starling_protocol::message::{AnswerBody, RegisterAnswer};

use super::*;

/// First sights that are kept of one incarnation, and of all. What is forgotten here or below makes a waiter wait
/// longer, never shorter.
const SIGHTS_EACH: usize = 4;
const SIGHTS_MAX: usize = 3 * SIGHTS_EACH;
/// Ends of incarnations that are kept.
const ENDS_MAX: usize = 16;
/// While a read or a takeover is under way.
const ASK_AGAIN: Span = Span::secs(1);

/// What an observer has seen of one contact record.
#[derive(Debug, Clone)]
pub(super) struct Observed {
    /// The renewal that is timed, and since when it is known.
    newest: Renewal,
    first_seen: Instant,
    /// The same of the latest others, chosen or not: any of them may turn out to be the last.
    sights: BTreeMap<Renewal, Instant>,
    /// No renewal that counted was sent after this moment, of this incarnation or of an older one.
    ends: BTreeMap<u64, Instant>,
    reading: bool,
    /// One takeover serves all that waits here for this contact.
    taking: bool,
    /// When the record itself was last read for its silence.
    read_at: Option<Instant>,
}

impl Observed {
    fn new(newest: Renewal, now: Instant) -> Self {
        let (sights, ends) = (BTreeMap::from([(newest, now)]), BTreeMap::new());
        Self { newest, first_seen: now, sights, ends, reading: false, taking: false, read_at: None }
    }

    /// When this renewal was first seen; now, if never before.
    fn sight(&mut self, renewal: Renewal, now: Instant) -> Instant {
        let first = *self.sights.entry(renewal).or_insert(now);
        let mut alike = self.sights.keys().filter(|(incarnation, _)| *incarnation == renewal.0);
        if let Some(oldest) = alike.next().copied().filter(|_| alike.count() >= SIGHTS_EACH) {
            self.sights.remove(&oldest);
        }
        if self.sights.len() > SIGHTS_MAX {
            self.sights.pop_first();
        }
        first
    }

    fn time(&mut self, renewal: Renewal, now: Instant) {
        if renewal != self.newest {
            (self.newest, self.first_seen) = (renewal, self.sight(renewal, now));
        }
    }

    /// What the record itself says. Only this shows that an incarnation has ended: a takeover that a single home accepted
    /// may never be chosen, and the old incarnation go on being renewed. True if it tells of a takeover not known before.
    fn learn(&mut self, record: &ContactRecord, now: Instant) -> bool {
        let mut news = false;
        if let Some(last) = record.taken_after {
            news = !self.ends.contains_key(&last.0);
            let since = self.sights.get(&last).copied().unwrap_or(now);
            self.ends.entry(last.0).and_modify(|at| *at = since.min(*at)).or_insert(since);
        }
        // All before the present one have ended, also where an older build's takeover does not say after what.
        if let Some(before) = record.incarnation.checked_sub(1) {
            self.ends.entry(before).or_insert(now);
        }
        while self.ends.len() > ENDS_MAX {
            self.ends.pop_first();
        }
        self.time((record.incarnation, record.nonce), now);
        news
    }
}

impl Owner {
    /// A contact's renewal was heard or accepted here. It may never have been chosen: it makes an observer wait
    /// longer, never shorter.
    pub fn observe(&mut self, id: ContactId, renewal: Renewal, now: Instant) {
        let seen = self.observed.entry(id).or_insert_with(|| Observed::new(renewal, now));
        if renewal > seen.newest {
            seen.time(renewal, now);
        }
    }
}

impl Peer {
    /// Frees the job once its cluster's contact has lapsed. Returns when to look again.
    pub(super) fn watch_contact(
        &mut self,
        job: JobId,
        record: &JobRecord,
        placement: &Placement,
        grace: Span,
    ) -> Instant {
        let now = self.now.mono;
        if self.owner.jobs.get(&job).is_none_or(|d| !d.freeing) {
            if let Some(at) = self.follow_lapse(placement, grace, Some(job)) {
                return at.max(now + Span::millis(20));
            }
            self.freeing(job, true);
            self.free(job, record, placement);
        }
        now + Span::secs(1)
    }

    fn freeing(&mut self, job: JobId, on: bool) {
        if let Some(driven) = self.owner.jobs.get_mut(&job) {
            driven.freeing = on;
        }
    }

    fn free(&mut self, job: JobId, record: &JobRecord, placement: &Placement) {
        let change = Change::Free {
            epoch: record.epoch,
            contact: placement.contact,
            incarnation: placement.incarnation,
            at: self.now.wall,
        };
        self.propose(Origin::Job(record.birth.clone()), Task::Job(change), Purpose::Free(job), PATIENCE);
    }

    pub(crate) fn owner_freed(&mut self, job: JobId, result: OpResult) {
        self.freeing(job, false);
        if let OpResult::Value { value: Value::Job(record), refused: None } = result {
            self.count("jobs_freed");
            if let Some(lost) = record.attempts.last().map(|a| a.cluster.clone()) {
                self.strike(&lost, true);
            }
            let mut spans: Vec<SpanNote> =
                record.attempts.last().map(SpanNote::of_attempt).into_iter().collect();
            spans.extend(trace::whole(&record));
            self.event_with("job.lost_contact", Some(job), record.reason.clone(), spans);
        }
        self.drive_soon(job);
    }

    /// Takes the next step towards the end of the incarnation that a placement is bound to. None once all of this grace
    /// that was bound to it has stopped, drift and margin included; else when to ask again.
    pub(crate) fn follow_lapse(
        &mut self,
        placement: &Placement,
        grace: Span,
        job: Option<JobId>,
    ) -> Option<Instant> {
        let now = self.now.mono;
        let wait = Leeway { rho_milli: self.cfg.rho_milli, margin: self.cfg.margin }.outlast(grace);
        let seen = self.owner.observed.get(&placement.contact);
        let ended = seen.and_then(|seen| seen.ends.range(placement.incarnation..).map(|(_, at)| *at).min());
        let timed = seen.filter(|seen| seen.newest.0 == placement.incarnation);
        match (ended, timed.map(|seen| (seen.newest, seen.first_seen))) {
            (Some(ended), _) => return Some(ended + wait).filter(|due| *due > now),
            (None, Some((_, since))) if since + wait > now => {
                return Some(self.read_silent(placement).min(since + wait));
            }
            (None, Some((last, _))) => self.take_over(placement, last, job),
            // Nothing is known of it, or of a takeover only by hearsay.
            (None, None) => self.observe_contact(placement),
        }
        Some(now + ASK_AGAIN)
    }

    fn take_over(&mut self, placement: &Placement, expect: Renewal, job: Option<JobId>) {
        let seen = self.owner.observed.get_mut(&placement.contact);
        if seen.is_some_and(|seen| !std::mem::replace(&mut seen.taking, true)) {
            self.count("takeovers_tried");
            let change =
                ContactChange::TakeOver { expect, nonce: self.fresh_nonce(), by: self.cfg.name.clone() };
            let purpose = Purpose::TakeOver(placement.contact, job);
            self.propose(contact_origin(placement), Task::Contact(change), purpose, PATIENCE);
        }
    }

    /// Reads a contact, unless that is under way.
    fn observe_contact(&mut self, placement: &Placement) {
        if let Some(seen) = self.owner.observed.get_mut(&placement.contact)
            && std::mem::replace(&mut seen.reading, true)
        {
            return;
        }
        let purpose = Purpose::Observe(placement.contact);
        self.propose(contact_origin(placement), Task::Read, purpose, PATIENCE);
    }

    /// Reads a contact once a period while its cluster is missed or a renewal is overdue: what was heard of it may be
    /// older than what its homes hold, and the wait for a renewal begins only with its first sight. Returns when to ask again.
    fn read_silent(&mut self, placement: &Placement) -> Instant {
        let (now, period) = (self.now.mono, self.cfg.renew_every);
        let alive = self.view.members.get(&placement.cluster).is_some_and(|m| m.liveness == Liveness::Alive);
        let seen = self.owner.observed.get_mut(&placement.contact);
        // A large mesh gossips renewals less often than they happen.
        let overdue =
            (period + starling_model::regions::summary_interval(self.view.members.len())).scale(3, 2);
        let Some(seen) = seen.filter(|seen| !alive || now.since(seen.first_seen) >= overdue) else {
            return now + period.scale(2, 1);
        };
        if let Some(due) = seen.read_at.map(|at| at + period).filter(|due| *due > now) {
            return due;
        }
        seen.read_at = Some(now);
        self.observe_contact(placement);
        now + period
    }

    /// A home's answer to a read of a contact, also one that comes after the majority's. A renewal that this home
    /// alone holds is not what the read finds, and yet a takeover may come upon it.
    pub(crate) fn sight_answer(&mut self, from: &PeerName, answer: &RegisterAnswer) {
        if let (RecordKey::Contact(id), AnswerBody::State { accepted: Some((_, bytes)) }) =
            (&answer.key, &answer.body)
            && let Some(seen) = self.owner.observed.get_mut(id)
            && let Ok(Value::Contact(record)) = Value::decode(&answer.key, bytes)
            && record.homes.iter().any(|home| home.peer == *from)
        {
            seen.sight((record.incarnation, record.nonce), self.now.mono);
        }
    }

    pub(crate) fn observe_result(&mut self, contact: ContactId, result: OpResult) {
        if let Some(seen) = self.owner.observed.get_mut(&contact) {
            seen.reading = false;
        }
        if let OpResult::Value { value: Value::Contact(record), .. } = result {
            self.learn_contact(contact, &record);
        }
    }

    /// The outcome of a takeover on behalf of a job, or of a tenant's ledger. One that was refused shows a newer
    /// renewal, or somebody else's takeover.
    pub(crate) fn took_over(&mut self, contact: ContactId, job: Option<JobId>, result: OpResult) {
        if let Some(seen) = self.owner.observed.get_mut(&contact) {
            seen.taking = false;
        }
        let OpResult::Value { value: Value::Contact(record), refused } = result else { return };
        if let Some(job) = job {
            self.drive_soon(job);
        }
        self.learn_contact(contact, &record);
        if refused.is_none() {
            self.count("takeovers");
            let cluster = record.cluster;
            self.event(
                "contact.taken_over",
                job,
                format!("{cluster} did not renew its lease within the job's grace period"),
            );
            self.out.push(Output::Flash(Flash::Suspect { cluster }));
        }
    }

    fn learn_contact(&mut self, id: ContactId, record: &ContactRecord) {
        let (now, renewal) = (self.now.mono, (record.incarnation, record.nonce));
        if self.owner.observed.entry(id).or_insert_with(|| Observed::new(renewal, now)).learn(record, now) {
            // Every job bound there may be due now.
            self.owner.agenda.look_at_running();
        }
    }
}

fn contact_origin(placement: &Placement) -> Origin {
    Origin::Contact(placement.cluster.clone(), placement.series, placement.contact_homes.to_vec())
}
