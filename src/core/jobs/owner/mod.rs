//! The job coordinator ("owner"): requests capacity, places the job, and fails it over when its cluster's lease expires.
//!
//! Any replica ("home") of a job may do this work. The order on the hash ring only says which one goes first, so that they
//! do not race. All of the owner's state is soft and is rebuilt from the record, and every step is a compare-and-swap.

mod agenda;
pub(crate) mod agreement;
mod claims;
mod class;
mod deferral;
mod lease_expiry;
mod lines;
mod offers;
mod primary_claim;
mod state;

use std::collections::BTreeMap;

use crate::files;
use starling_base::{ContactId, Epoch, Home, Instant, JobId, PeerName, Span, work};
use starling_model::record::Change;
use starling_model::trace::{self, SpanNote};
use starling_model::{JobRecord, JobState, Placement};
use starling_protocol::message::{Message, Origin, RecordKey};

use crate::completion::Purpose;
use crate::peer::Peer;
use crate::register::acceptor::Value;
use crate::register::proposer::{Fresh, OpResult, PATIENCE, Task};
use crate::step_cost::JOB;
pub(crate) use state::{Driven, Idle, Owner};

/// A claim is repeated this often until its cluster has answered, then ever more seldom.
const CLAIM_EVERY: Span = Span::secs(2);
/// The executor is told to look this often while the record waits for it.
const LOOK_EVERY: Span = Span::secs(1);
/// An acting one refreshes its hint by a read this often.
const READ_EVERY: Span = Span::secs(30);
const READ_EVERY_PLACED: Span = Span::secs(5);
/// A job that moves waits so long for the cluster it shall move to; then it runs anywhere.
const MOVE_WAITS: Span = Span::secs(60);
/// Why a cluster refuses a job whose last attempt has just ended there. Peers compare this text, so it must not change.
pub(crate) const STILL_RECORDING: &str = "is still recording the end of an earlier attempt";

impl Peer {
    /// The members' order in driving a job; the first alive one acts.
    pub(crate) fn acts_for(&self, record: &JobRecord) -> bool {
        self.members().acts_for(record)
    }

    /// Who acts as the job's owner, seen from here.
    pub(crate) fn owner_of(&self, record: &JobRecord) -> Option<PeerName> {
        self.members().owner_of(record)
    }

    /// Other limits of a tenant may let those of its jobs begin that they had forbidden.
    pub(crate) fn wake_tenant(&mut self, _tenant: &str) {
        self.owner.agenda.look_at_waiting();
    }

    pub(crate) fn drive_soon(&mut self, job: JobId) {
        self.drive_at(job, self.now.mono);
    }

    pub(crate) fn drive_at(&mut self, job: JobId, at: Instant) {
        self.owner.agenda.look_at(job, at);
    }

    /// Has all jobs looked at that are awake, in slices. Dormant jobs follow if the head of their line leaves it.
    pub(crate) fn drive_all(&mut self) {
        self.owner.agenda.look_at_running();
        self.owner.agenda.look_at_waiting();
    }

    /// Takes the most urgent look that is due. False if there is none, or if this step has done its share.
    pub(crate) fn drive_next(&mut self) -> bool {
        let Some(left) = self.owner.budget.checked_sub(1) else { return false };
        let Some(job) = self.owner.agenda.next(self.now.mono, &self.acceptor) else { return false };
        self.owner.budget = left;
        work::count(JOB);
        self.drive(job);
        true
    }

    /// A register of this disk took a new value (perhaps not chosen): a hint to act on.
    pub(crate) fn on_accepted(&mut self, key: &RecordKey) {
        match (key, self.acceptor.slot(key).and_then(|slot| slot.value.as_ref())) {
            (RecordKey::Job(job), _) => {
                self.drive_soon(*job);
                if let Some(record) = self.acceptor.job_shared(job) {
                    self.child_ended(&record);
                    self.group_changed(&record);
                }
            }
            (RecordKey::Contact(id), Some(Value::Contact(record))) => {
                self.owner.observe(*id, (record.incarnation, record.nonce), self.now.mono);
            }
            _ => {}
        }
    }

    /// One look at one job.
    fn drive(&mut self, job: JobId) {
        // The sweep finishes a move; afterwards the new generation's value is driven.
        let live = self.acceptor.job_shared(&job).filter(|r| !r.state.is_final() && r.sealed.is_none());
        let Some(record) = live else {
            self.owner.deferrals.remove(&job);
            self.owner.leave_line(&job, self.now.mono);
            return self.drop_driven(job);
        };
        // No placement could be written, so its requests would only keep capacity from other jobs.
        let stranded = record.state == JobState::Pending && self.members().majority_lost(record.homes());
        let acts = !stranded && self.acts_for(&record);
        let deferral = record.spec.requirements.start_by.and_then(|_| {
            self.placer.update(&self.view);
            let has_quota = self.parts.quota.has_ceiling(&record.spec.tenant);
            self.owner.defer(&mut self.placer, &record, self.view.members.len(), has_quota)
        });
        let (owner, lacks_code) = (self.owner_of(&record), self.lacks_code(&record));
        let line =
            class::line_of(&record, owner.as_ref(), stranded, lacks_code.as_deref(), deferral.as_ref());
        if !self.owner.line_up(job, &record, line, acts, self.now) {
            return self.drop_driven(job);
        }
        self.owner.agenda.set_running(job, record.state != JobState::Pending);
        if let Some(deferral) = deferral {
            self.withdraw_all(job, None);
            return self.drive_at(job, deferral::next_look(&deferral, self.now));
        }
        if !acts {
            self.withdraw_all(job, None);
            self.drop_groups(&job);
            self.parts.gatherings.forget(&job);
            return self.idle(job, &record);
        }
        self.drive_checkpoint(job, &record);
        match record.placement.clone() {
            None if record.files.awaits_code() && record.cancel.is_none() => self.drive_upload(job, &record),
            None if record.is_reservation() => {
                self.with(|parts, cx| parts.gatherings.drive(cx, job, &record))
            }
            None if record.array.is_some() => self.drive_array(job, &record),
            None if record.groups.is_some() => self.drive_groups(job, &record),
            // What happens to a group is decided by its job's owner.
            None if record.group_of.is_some() => self.drive_group(job, &record),
            None => self.drive_pending(job, &record),
            Some(placement) => self.drive_placed(job, &record, &placement),
        }
        self.refresh_hint(job, &record);
    }

    /// A home that does not act makes sure that the acting one knows the record at all: it may have
    /// missed every write so far. The longer nothing changes, the less often it asks; sooner only of another one. What it
    /// accepts meanwhile may be the very repair that its question began: of a home that cannot take the record there would
    /// be no end.
    pub(crate) fn idle(&mut self, job: JobId, record: &JobRecord) {
        let (now, owner) = (self.now.mono, self.owner_of(record));
        let Some(driven) = self.owner.jobs.get_mut(&job) else { return };
        let known = driven.idle.take().filter(|idle| idle.version == record.version);
        let since = known.as_ref().map_or(now, |idle| idle.since);
        let waits = known.filter(|idle| idle.due > now && idle.owner == owner);
        let asks = since != now && waits.is_none();
        let asked = waits.as_ref().is_some_and(|idle| idle.asked);
        let due =
            waits.map_or_else(|| self.together(now + self.cfg.pace.idle(now.since(since))), |idle| idle.due);
        let Some(driven) = self.owner.jobs.get_mut(&job) else { return };
        driven.idle = Some(Idle { version: record.version, since, owner: owner.clone(), due, asked });
        self.drive_at(job, due);
        if !asks {
            return;
        }
        if owner.as_ref().is_some_and(|owner| self.ask_owner(record, owner, begun(record))) {
            if let Some(idle) = self.owner.jobs.get_mut(&job).and_then(|driven| driven.idle.as_mut()) {
                idle.asked = true;
            }
            return;
        }
        self.read_with(record, owner);
    }

    /// Reads a record and has its owner read it.
    pub(crate) fn read_with(&mut self, record: &JobRecord, owner: Option<PeerName>) {
        // Its own hint may be old, too; or the only one, of a try that nobody else heard of.
        let purpose = if begun(record) { Purpose::OwnerRead } else { Purpose::Unsettled(record.id()) };
        self.propose(Origin::Job(record.birth.clone()), Task::Read, purpose, PATIENCE);
        if let Some(owner) = owner.filter(|o| *o != self.cfg.name) {
            self.send(owner, Message::Look { birth: record.birth.clone() }, false);
        }
    }

    /// This disk is a home of the record and has missed its newest write: put it on all homes again. A
    /// change that changes nothing would not reach it. Or it is ahead: it alone took what a proposer that crashed was
    /// about to choose, its end perhaps, so that nobody here drives it any more.
    pub(crate) fn heal_hint(&mut self, record: &JobRecord) {
        let job = record.id();
        let home = record.homes().iter().any(|h| h.peer == self.cfg.name && h.store == self.cfg.store);
        if home && self.acceptor.job(&job).is_none_or(|hint| *hint != *record) {
            self.count("hints_refreshed");
            self.write_back(record);
        }
    }

    fn drop_driven(&mut self, job: JobId) {
        self.withdraw_all(job, None);
        self.drop_array(&job);
        self.drop_groups(&job);
        self.with(|parts, cx| parts.gatherings.release(cx, &job));
        self.owner.jobs.remove(&job);
        self.owner.agenda.remove(&job);
    }

    /// Why a waiting job cannot get its code, if so.
    fn lacks_code(&self, record: &JobRecord) -> Option<String> {
        record.spec.code().filter(|_| record.placement.is_none())?;
        // The code of an array's job is listed in the array's record, which has the same replicas.
        let array = record.array_of.and_then(|of| self.acceptor.job_shared(&of.parent));
        files::waits(&self.view, array.as_deref().unwrap_or(record))
    }

    /// A home that missed a write acts on an old hint: read the register now and then.
    fn refresh_hint(&mut self, job: JobId, record: &JobRecord) {
        let (now, pace) = (self.now.mono, self.cfg.pace);
        let Some(driven) = self.owner.jobs.get_mut(&job) else { return };
        let due = *driven.read_at.get_or_insert(now);
        // A placement that nobody starts may be one that was never chosen: only this disk took it.
        let settled = driven.held_from.filter(|(version, _)| *version == record.version);
        let every = match (record.state, settled) {
            (JobState::Placed, _) => READ_EVERY_PLACED,
            // The longer nothing changed, the less often.
            // A little later than the other homes, whose question stands for a read: by the age at the last one, as they go.
            (_, Some((_, since))) => pace.idle(due.since(since)).scale(5, 4).max(READ_EVERY),
            (_, None) => READ_EVERY,
        };
        if now.since(due) >= every {
            driven.read_at = Some(now);
            self.read_with(record, None);
            // The holders of trees that it took over from another job may have missed the first hint.
            if !record.spec.after.is_empty() {
                self.with(|_, cx| files::hint_holders(cx, record, false));
            }
        }
    }

    fn withdraw_all(&mut self, job: JobId, but: Option<&PeerName>) {
        let Some(driven) = self.owner.jobs.get_mut(&job) else { return };
        let claims = std::mem::take(&mut driven.claims);
        driven.offers.clear();
        for (cluster, laid) in claims {
            if Some(&cluster) != but && laid.refused.is_none() {
                self.send(cluster, Message::Withdraw { job, epoch: laid.epoch }, false);
            }
        }
    }

    fn drive_upload(&mut self, job: JobId, record: &JobRecord) {
        let now = self.now.mono;
        let waited = now.since(self.owner.waits_since(&job, record, now));
        self.with(|_, cx| files::chase_code(cx, record, waited));
        self.drive_at(job, now + waited.max(CLAIM_EVERY).min(READ_EVERY));
    }

    /// Looks into the wait of a job whose next attempt cannot get its checkpoint yet.
    fn drive_checkpoint(&mut self, job: JobId, record: &JobRecord) {
        let next_attempt = record.placement.is_none() || record.files.checkpointing.saving.is_some();
        if !next_attempt || record.checkpoint_wait(&self.view).is_none() {
            return;
        }
        let now = self.now.mono;
        let waited = now.since(self.owner.waits_since(&job, record, now));
        let every = waited.scale(1, 4).max(CLAIM_EVERY).min(READ_EVERY);
        let Some(driven) = self.owner.jobs.get_mut(&job) else { return };
        if driven.chased_at.is_none_or(|at| now.since(at) >= every) {
            driven.chased_at = Some(now);
            self.with(|_, cx| files::checkpoints::chase(cx, record, waited));
        }
        self.drive_at(job, now + every);
    }

    fn drive_pending(&mut self, job: JobId, record: &JobRecord) {
        let now = self.now.mono;
        if !self.after_met(job, record) {
            return;
        }
        if self.owner.awaits_reports(record, &self.view, self.now) {
            return self.drive_at(job, now + CLAIM_EVERY);
        }
        let never = self.parts.quota.never_fits(&record.spec).is_some();
        let lacks_files = self.lacks_code(record).or_else(|| record.checkpoint_wait(&self.view)).is_some();
        let Some(driven) = self.owner.jobs.get_mut(&job) else { return };
        if driven.placing.is_some() {
            return self.drive_at(job, now + CLAIM_EVERY);
        }
        let from = driven.since(record, now);
        if record.held.is_some() || lacks_files {
            self.withdraw_all(job, None);
            return self.drive_at(job, now + self.cfg.pace.idle(now.since(from)));
        }
        if let Some(intent) = record.moving.as_ref().filter(|_| now.since(from) >= MOVE_WAITS) {
            let change = Change::MoveOver { intent: intent.clone() };
            self.propose(Origin::Job(record.birth.clone()), Task::Job(change), Purpose::OwnerRead, PATIENCE);
            return self.drive_at(job, now + CLAIM_EVERY);
        }
        if never {
            // Taken in before the limits were: every cluster would take its grant back. `why` says so, and other limits wake it.
            self.withdraw_all(job, None);
            return self.drive_at(job, now + self.cfg.pace.idle(now.since(from)));
        }
        if now.since(from) < record.hold {
            return self.drive_at(job, from + record.hold);
        }
        let epoch = record.epoch.next();
        driven.claims.retain(|_, laid| laid.epoch == epoch);
        if self.take_best_offer(job, record) {
            return self.drive_at(job, now + CLAIM_EVERY);
        }
        let wanted = match &record.moving {
            // Refused a moment ago: asked again later, not at once.
            Some(intent) if self.rests_for(&job, &intent.to) => Vec::new(),
            Some(intent) if files::cannot_read(&self.view, &intent.to, &record.spec) => Vec::new(),
            Some(intent) => vec![intent.to.clone()],
            None => self.choose_claims(job, record, now.since(from)),
        };
        self.lay_claims(job, record, epoch, &wanted);
        let due = self.claims_due(&job);
        self.drive_at(job, due);
    }

    pub(crate) fn owner_placed(&mut self, job: JobId, result: OpResult) {
        let mut spans = Vec::new();
        if let Some(driven) = self.owner.jobs.get_mut(&job) {
            driven.placing = None;
            spans = std::mem::take(&mut driven.waited);
        }
        if let OpResult::Value { value: Value::Job(record), refused } = result {
            if let (Some(placement), None) = (&record.placement, refused) {
                let cluster = placement.cluster.clone();
                self.withdraw_all(job, Some(&cluster));
                let commit = SpanNote::new(trace::COMMIT, record.epoch, placement.at, self.now.wall);
                spans.push(commit.under(trace::ATTEMPT).note("placement"));
                let text = format!("placed at {cluster} as epoch {}", record.epoch);
                self.event_with("job.placed", Some(job), text, spans);
                self.send(cluster, Message::Look { birth: record.birth.clone() }, false);
                if let Some(driven) = self.owner.jobs.get_mut(&job) {
                    driven.looked_at = Some(self.now.mono);
                }
            } else {
                self.count("placements_refused");
                // An outdated copy would hold up its line.
                self.heal_hint(&record);
            }
        }
        self.drive_soon(job);
    }

    fn drive_placed(&mut self, job: JobId, record: &JobRecord, placement: &Placement) {
        let now = self.now.mono;
        self.withdraw_all(job, Some(&placement.cluster));
        let held = self.owner.jobs.get(&job).and_then(|d| d.held_from);
        // A job that runs on is looked at ever more seldom, as one that waits: its cluster tells of its end.
        let since = held.filter(|(v, _)| *v == record.version).map_or(now, |(_, since)| since);
        let mut next = now + self.cfg.pace.idle(now.since(since));
        let Some(driven) = self.owner.jobs.get_mut(&job) else { return };
        driven.held_from = Some((record.version, since));
        // Its cluster is told until it is seen to have heard: words get lost.
        let waits = record.state == JobState::Placed || record.cancel.is_some() || record.halted();
        if waits {
            if driven.looked_at.is_none_or(|at| now.since(at) >= LOOK_EVERY) {
                driven.looked_at = Some(now);
                self.send(placement.cluster.clone(), Message::Look { birth: record.birth.clone() }, false);
            }
            next = now + LOOK_EVERY;
        }
        if let Some(grace) = record.spec.on_lost_contact.grace {
            next = next.min(self.watch_contact(job, record, placement, grace));
        }
        self.drive_at(job, next);
    }

    /// A hint may also be ahead of the record: a value that only this disk took, since its proposer
    /// crashed. Acting on it for ever would leave the job standing; writing back settles which one holds.
    /// A job with a key that this home alone was given: either it is begun, or the other homes have another job of the key.
    pub(crate) fn unsettled_read(&mut self, job: JobId, result: OpResult) {
        match (self.acceptor.job_shared(&job), &result) {
            (Some(record), OpResult::Missing) => {
                let origin = Origin::Job(record.birth.clone());
                let task = Task::Create(Box::new(Value::Job(record)), Fresh::No);
                self.propose(origin, task, Purpose::OwnerRead, PATIENCE);
            }
            _ => self.owner_read(result),
        }
    }

    pub(crate) fn owner_read(&mut self, result: OpResult) {
        let OpResult::Value { value: Value::Job(record), .. } = result else { return };
        if self.acceptor.job(&record.id()).is_some_and(|hint| *hint != *record) {
            self.count("hints_settled");
            self.write_back(&record);
        }
    }
}

/// A majority of the homes has surely heard of it.
fn begun(record: &JobRecord) -> bool {
    record.version > 1 || record.key.is_none()
}
