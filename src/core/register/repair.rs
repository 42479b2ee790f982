//! Re-replicates records whose replicas are gone, and garbage-collects records whose retention has passed.
//!
//! A sweep cycles through the records on this disk. A record moves when one of its replicas ("homes") was removed, came
//! back with a new disk, is draining, or has long been unreachable. Its current configuration ("generation") gets a stop
//! marker ("seal"), and the value is carried over to the next one (`reconfigure`).
//!
//! A record that has ended and outlived its retention is garbage-collected ("forgotten"): first its final value is written
//! to *all* replicas, and then a tombstone. The job's acting owner starts both kinds of work, a few records at a time.
//! Other replicas step in if it never does.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use starling_base::{Home, Instant, JobId, PeerName, Span, WallTime};
use starling_model::JobRecord;
use starling_model::array::ArrayChange;
use starling_model::record::Change;
use starling_model::recovery::WIRE_OPERATIONS;
use starling_protocol::api::{Event, Output};
use starling_protocol::message::{Origin, RecordKey, RegisterBody, RegisterRequest};

use super::census::on_member;
use super::proposer::{OpResult, PATIENCE, Task};
use super::{Handler, Notice, Requester, Upkeep};
use crate::members::{cannot_read, older_majority};

/// At most so many records are looked over in one sweep,
const SWEEP_MAX: usize = 4_096;
/// and so many moves and forgettings run at once.
const MOVES_MAX: usize = 16;
const FORGETS_MAX: usize = 16;
/// A record that waits for outputs is chased in one sweep out of this many.
const CHASE_ONE_IN: u64 = 20;
/// Pause between two rounds over the forward pointers.
const POINTERS_EVERY: Span = Span::secs(3600);

/// What the sweep remembers.
#[derive(Debug, Default)]
pub(crate) struct Keeper {
    cursor: Option<JobId>,
    moving: BTreeSet<JobId>,
    /// Records of the last sweep that found no room among the moves. Each move that succeeds starts the next.
    backlog: VecDeque<JobId>,
    forgetting: BTreeSet<JobId>,
    /// Records that another home would not forget yet, and when it is asked again.
    refused: BTreeMap<JobId, Instant>,
    /// Records of the last whole round that should move and have not: what a leaving member waits for.
    unsettled: usize,
    counting: usize,
    /// When the ended records of this round ended, and since when one must have ended to be among the
    /// `retain_jobs` newest of the last one.
    ended: Vec<u64>,
    cutoff: u64,
    /// Ended records of the last whole round.
    kept: usize,
    /// When the round over the forward pointers is due, and how far it has come.
    pointers_due: Option<Instant>,
    pointers_cursor: Option<JobId>,
}

impl Keeper {
    /// Records here whose home set should change and has not.
    pub fn unsettled(&self) -> usize {
        self.unsettled.max(self.counting)
    }

    /// So many objects should move. They count once in each round.
    pub fn count_objects(&mut self, due: usize) {
        self.counting += if self.cursor.is_none() { due } else { 0 };
    }

    #[cfg(test)]
    pub fn moves_under_way(&self) -> usize {
        self.moving.len()
    }
}

impl<P: Requester> Handler<'_, P> {
    /// Follows who is away. Called with every view.
    pub(crate) fn note_away(&mut self) {
        self.absences.note_away(self.members);
    }

    /// Marks members that an operator is removing. Returns whether a mark is new.
    pub(crate) fn mark_for_removal(&mut self, peers: &BTreeSet<PeerName>) -> bool {
        self.absences.leaving.mark(&mut self.cx, peers)
    }

    /// Drops the marks of removals that are over or abandoned. Returns whether there were any.
    pub(crate) fn expire_removals(&mut self) -> bool {
        self.absences.leaving.expire(&mut self.cx)
    }

    pub(crate) fn on_upkeep_done(&mut self, upkeep: Upkeep, result: OpResult) {
        match upkeep {
            Upkeep::Move(job) => self.homes_moved(job, result),
            Upkeep::Settle(job) => self.forget_settled(job, result),
            Upkeep::Forget(job) => self.job_forgotten(job, &result),
            Upkeep::Background | Upkeep::Refresh | Upkeep::Rehome(_) => {}
        }
    }

    /// Looks over the next records. Returns some of those that wait for outputs, for the caller to chase.
    pub(crate) fn sweep(&mut self) -> Vec<Arc<JobRecord>> {
        self.keeper.backlog.clear();
        self.sweep_pointers();
        self.ageing.advance(self.cx.now, self.cx.cfg.retain);
        let (mut due, mut ended, mut collecting) = (Vec::new(), Vec::new(), Vec::new());
        let (mut count, mut last) = (0, None);
        for (job, record) in self.cx.acceptor.jobs_after(self.keeper.cursor).take(SWEEP_MAX) {
            (count, last) = (count + 1, Some(job));
            ended.extend(record.finished_at.filter(|_| record.state.is_final()).map(|at| at.0));
            if self.needs_move(&job, record)
                || self.needs_rehome(record)
                || (record.state.is_final() && self.kept_long_enough(record))
            {
                due.push(job);
            }
            collecting.extend(record.files.copying_outputs().then_some(job));
        }
        // Also where nothing has ended yet: without the row the next start believes any time of day.
        if let Some(write) = self.ageing.note() {
            self.cx.write(write);
        }
        self.keeper.cursor = last;
        self.keeper.ended.extend(ended);
        for job in due {
            if let Some(record) = self.cx.acceptor.job_shared(&job) {
                self.sweep_one(job, &record);
            }
        }
        // Any replica may, because the owner may have missed the exit. It is seldom needed, so it is seldom done.
        let chased = collecting.iter().filter_map(|job| self.cx.acceptor.job_shared(job));
        let chased = chased.filter(|_| self.cx.rng.below(CHASE_ONE_IN) == 0).collect();
        if count < SWEEP_MAX {
            // The round is over.
            self.keeper.cursor = None;
            self.keeper.refused.retain(|_, again| *again > self.cx.now.mono);
            self.keeper.unsettled = std::mem::take(&mut self.keeper.counting);
            let (mut ended, keep) = (std::mem::take(&mut self.keeper.ended), self.cx.cfg.retain_jobs);
            self.keeper.kept = ended.len();
            let over = ended.len().checked_sub(keep).filter(|over| *over > 0);
            self.keeper.cutoff = over.map_or(0, |over| *ended.select_nth_unstable(over).1);
        }
        chased
    }

    /// Nobody tells an old home that a record was forgotten, and one that drains gets a pointer for every job of its keys.
    /// So it reads them: a read that finds the record forgotten leaves a tombstone, and those are bounded.
    fn sweep_pointers(&mut self) {
        let now = self.cx.now.mono;
        if now < *self.keeper.pointers_due.get_or_insert(now + POINTERS_EVERY) {
            return;
        }
        let (mut origins, mut last) = (Vec::new(), None);
        for (job, origin) in self.cx.acceptor.pointers_after(self.keeper.pointers_cursor).take(SWEEP_MAX) {
            last = Some(job);
            origins.extend(origin.cloned());
            if origins.len() >= FORGETS_MAX {
                break;
            }
        }
        self.keeper.pointers_cursor = last;
        if last.is_none() {
            self.keeper.pointers_due = None;
        }
        for origin in origins {
            self.propose(origin, Task::Read, Upkeep::Background.into(), PATIENCE);
        }
    }

    fn sweep_one(&mut self, job: JobId, record: &JobRecord) {
        let moves = self.needs_move(&job, record);
        let forgets = !moves && record.state.is_final() && self.kept_long_enough(record);
        if !moves && !forgets {
            if self.needs_rehome(record) && self.members.acts_for(record) {
                let task = Task::Job(Change::Array(ArrayChange::Rehome));
                self.propose(Origin::Job(record.birth.clone()), task, Upkeep::Rehome(job).into(), PATIENCE);
            }
            return;
        }
        self.keeper.counting += usize::from(moves);
        // The home whose turn it is may not know a sealed record at all, and may have forgotten one that has ended: so the
        // others do it too, seldom enough not to race.
        let acts = self.members.acts_for(record);
        let may_wait_for_ever = record.sealed.is_some()
            || (record.state.is_final() && !acts)
            || self.absences.overdue(self.members, record.homes());
        let others_turn = may_wait_for_ever && self.cx.rng.below(4) == 0;
        match moves {
            _ if !(acts || others_turn) => {}
            true if acts && self.keeper.moving.len() >= MOVES_MAX => self.keeper.backlog.push_back(job),
            true => self.move_homes(job, record),
            false => self.forget_job(job, record),
        }
    }

    /// An array would create its next jobs on a disk that has left the mesh, or is about to.
    fn needs_rehome(&self, record: &JobRecord) -> bool {
        let Some(homes) = record.next_children_homes() else { return false };
        let reads = |peer: &PeerName| self.members.wire_of(peer).is_some_and(|wire| wire >= WIRE_OPERATIONS);
        homes != record.homes()
            && homes.iter().any(|home| !on_member(self.cx.staying, home))
            && self.cx.staying.members.keys().all(reads)
    }

    /// Asked of thousands of records a second: the id is at hand, and is not worked out from the record again.
    fn needs_move(&self, job: &JobId, record: &JobRecord) -> bool {
        if record.sealed.is_some() {
            return true;
        }
        self.absences.better_homes(self.members, record.homes(), job.ring_key()).is_some()
    }

    /// A job with a key begins at the key's homes, also at one that is leaving. Many of them would outrun the sweep.
    pub(crate) fn move_on(&mut self, job: JobId, record: &JobRecord) {
        if record.key.is_some() && self.needs_move(&job, record) {
            self.move_homes(job, record);
        }
    }

    fn move_homes(&mut self, job: JobId, record: &JobRecord) {
        if self.keeper.moving.len() >= MOVES_MAX || !self.keeper.moving.insert(job) {
            return;
        }
        // A record of a newer format would be stuck on replicas that cannot read it.
        let readable = |next: &Vec<Home>| {
            let rehomed = record.array.as_ref().is_some_and(|array| !array.born_at.is_empty());
            let older =
                |home: &Home| self.members.wire_of(&home.peer).is_some_and(|wire| wire < WIRE_OPERATIONS);
            !(rehomed && next.iter().any(older)) && older_majority(self.cx.view, next, &record.spec).is_none()
        };
        let next = self
            .absences
            .next_homes(self.members, self.cx.staying, record.homes(), job.ring_key())
            .filter(readable);
        let task = match (&record.sealed, next) {
            // Somebody sealed it and did not get to the end. A majority does: one of these homes may be gone for good.
            (Some(_), _) => Task::Settle,
            (None, Some(next)) => Task::Job(Change::Seal { generation: record.generation, next }),
            (None, None) => {
                self.keeper.moving.remove(&job);
                return;
            }
        };
        self.propose(Origin::Job(record.birth.clone()), task, Upkeep::Move(job).into(), PATIENCE);
    }

    fn homes_moved(&mut self, job: JobId, result: OpResult) {
        self.keeper.moving.remove(&job);
        match result {
            OpResult::Value { value: super::acceptor::Value::Job(record), .. } => {
                let names: Vec<&str> = record.homes().iter().map(|h| h.peer.as_str()).collect();
                let text =
                    format!("replicated on {} from generation {} on", names.join(", "), record.generation);
                // This disk may no longer have the record.
                let (tenant, trace) = (Some(record.spec.tenant.clone()), Some(record.trace));
                let event = Event { tenant, trace, ..Event::new("job.homes_moved", Some(job), text) };
                self.cx.out.push(Output::Event(event));
                self.cx.effects.push(Notice::Moved(job));
                while self.keeper.moving.len() < MOVES_MAX
                    && let Some(next) = self.keeper.backlog.pop_front()
                {
                    if let Some(record) = self.cx.acceptor.job_shared(&next) {
                        self.move_homes(next, &record);
                    }
                }
            }
            // Only this disk heard of a submit whose outcome was unknown. The job must exist before it can move.
            OpResult::Missing
                if self
                    .cx
                    .acceptor
                    .job(&job)
                    .is_some_and(|record| self.absences.overdue(self.members, record.homes())) =>
            {
                self.cx.effects.push(Notice::Unborn(job));
            }
            _ => self.cx.count("home_moves_failed"),
        }
    }

    // Forgetting.

    fn age(&self, ended: WallTime) -> Span {
        Span::millis(self.ageing.time(self.cx.now, self.cx.cfg.retain).0.saturating_sub(ended.0))
    }

    fn kept_long_enough(&self, record: &JobRecord) -> bool {
        let Some(at) = record.finished_at else { return false };
        self.age(at) >= self.cx.cfg.retain || at.0 < self.keeper.cutoff
    }

    /// Asked to forget what ended a short while ago by the clock here: one peer whose clock is wrong would make the ends of
    /// jobs vanish that people still look for. Where many are kept, they are forgotten for their number.
    pub(crate) fn too_young(&self, request: &RegisterRequest) -> bool {
        let (RegisterBody::Forget, RecordKey::Job(job)) = (&request.body, &request.key) else { return false };
        let Some(at) = self.cx.acceptor.job(job).and_then(|record| record.finished_at) else { return false };
        // Clocks differ a little.
        let few = self.keeper.kept < self.cx.cfg.retain_jobs / 2;
        few && self.age(at) < self.cx.cfg.retain.scale(9, 10)
    }

    fn forget_job(&mut self, job: JobId, record: &JobRecord) {
        // Forgetting needs every replica, and an older one cannot take this record. Trying would only hold up others.
        if record.homes().iter().any(|home| cannot_read(self.cx.view, &home.peer, &record.spec)) {
            return;
        }
        // One that goes for the number of them does not wait: its room is needed.
        let crowds = record.finished_at.is_some_and(|at| at.0 < self.keeper.cutoff);
        if !crowds && self.keeper.refused.contains_key(&job) {
            return;
        }
        if self.keeper.forgetting.len() >= FORGETS_MAX || !self.keeper.forgetting.insert(job) {
            return;
        }
        let origin = Origin::Job(record.birth.clone());
        self.propose(origin, Task::SettleAll, Upkeep::Settle(job).into(), PATIENCE);
    }

    /// The final value is at all homes: now, and only now, all of them may forget it.
    fn forget_settled(&mut self, job: JobId, result: OpResult) {
        if let OpResult::Value { value: super::acceptor::Value::Job(record), .. } = result
            && record.state.is_final()
        {
            let origin = Origin::Job(record.birth.clone());
            return self.propose(origin, Task::Forget, Upkeep::Forget(job).into(), PATIENCE);
        }
        self.keeper.forgetting.remove(&job);
    }

    fn job_forgotten(&mut self, job: JobId, result: &OpResult) {
        self.keeper.forgetting.remove(&job);
        match result {
            OpResult::Forgotten => self.cx.count("records_forgotten"),
            // A home that was stopped for days lags for days, and each try is a synced write at every home.
            OpResult::Rejected(_) => {
                self.keeper.refused.insert(job, self.cx.now.mono + self.cx.cfg.retain.scale(1, 30));
            }
            _ => {}
        }
    }
}
