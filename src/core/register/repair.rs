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

use crate::files;
use crate::objects::{self, Objects};
use starling_base::{Home, Instant, JobId, PeerName, Span, WallTime};
use starling_model::JobRecord;
use starling_model::array::ArrayChange;
use starling_model::record::Change;
use starling_model::recovery::WIRE_OPERATIONS;
use starling_model::report::{Liveness, MemberView, View};
use starling_protocol::message::{Origin, RecordKey, RegisterBody, RegisterRequest};

use super::census::on_member;
use super::proposer::{OpResult, PATIENCE, Task};
use crate::completion::Purpose;
use crate::peer::{Peer, Timer};

/// At most so many records are looked over in one sweep,
const SWEEP_MAX: usize = 4_096;
/// and so many moves and forgettings run at once.
const MOVES_MAX: usize = 16;
const FORGETS_MAX: usize = 16;
/// A member that drains for this long is leaving, and is no home any more where others can be.
const LEAVES_AFTER: Span = Span::secs(30);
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
    /// Since when a member has been draining or lost.
    away: BTreeMap<PeerName, (bool, Instant)>,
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

impl Peer {
    /// Follows who is away; called with every view.
    pub(crate) fn note_away(&mut self) {
        let now = self.now.mono;
        let mut away = BTreeMap::new();
        for member in self.view.members.values() {
            let lost = member.liveness == Liveness::Lost;
            if lost || member.draining {
                let since = self.keeper.away.get(&member.peer).filter(|(was, _)| *was == lost);
                away.insert(member.peer.clone(), (lost, since.map_or(now, |(_, at)| *at)));
            }
        }
        self.keeper.away = away;
    }

    pub(crate) fn sweep(&mut self) {
        self.timer_in(self.cfg.pace.sweep_every, Timer::Sweep);
        if self.with(|parts, cx| parts.leaving.expire(cx)) {
            self.staying = self.parts.leaving.staying(&self.view);
        }
        self.with(|parts, cx| parts.recovery.tick(cx));
        self.keeper.backlog.clear();
        self.tend_ledgers();
        self.tend_objects();
        let away = self
            .keeper
            .away
            .keys()
            .filter(|peer| self.view.members.get(*peer).is_some_and(|m| self.leaves(m)));
        let leaving = away.chain(self.parts.leaving.members()).cloned().collect();
        self.with(|parts, cx| parts.files.tick(cx, leaving));
        self.sweep_pointers();
        self.ageing.advance(self.now, self.cfg.retain);
        let (mut due, mut ended, mut collecting) = (Vec::new(), Vec::new(), Vec::new());
        let (mut count, mut last) = (0, None);
        for (job, record) in self.acceptor.jobs_after(self.keeper.cursor).take(SWEEP_MAX) {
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
            self.write(write);
        }
        self.keeper.cursor = last;
        self.keeper.ended.extend(ended);
        for job in due {
            if let Some(record) = self.acceptor.job_shared(&job) {
                self.sweep_one(job, &record);
            }
        }
        for job in collecting {
            // Any replica may, because the owner may have missed the exit. It is seldom needed, so it is seldom done.
            if let Some(record) = self.acceptor.job_shared(&job).filter(|_| self.rng.below(CHASE_ONE_IN) == 0)
            {
                self.with(|_, cx| files::chase_outputs(cx, &record));
            }
        }
        if count < SWEEP_MAX {
            // The round is over.
            self.keeper.cursor = None;
            self.keeper.refused.retain(|_, again| *again > self.now.mono);
            self.keeper.unsettled = std::mem::take(&mut self.keeper.counting);
            let (mut ended, keep) = (std::mem::take(&mut self.keeper.ended), self.cfg.retain_jobs);
            self.keeper.kept = ended.len();
            let over = ended.len().checked_sub(keep).filter(|over| *over > 0);
            self.keeper.cutoff = over.map_or(0, |over| *ended.select_nth_unstable(over).1);
        }
    }

    /// Does the objects' periodic work, and moves those whose replicas should change.
    fn tend_objects(&mut self) {
        self.with_objects(Objects::tick);
        let mut due = Vec::new();
        for record in self.acceptor.objects() {
            let (homes, sealed) = (record.homes(), record.sealed.is_some());
            let view = objects::replica_view(&self.staying, homes);
            let next = self.better_homes_in(&view, homes, objects::ring_key(&record.origin.name));
            if sealed || next.is_some() {
                due.push((record.clone(), next.filter(|_| !sealed), sealed || self.overdue(homes)));
            }
        }
        self.keeper.counting += if self.keeper.cursor.is_none() { due.len() } else { 0 };
        for (record, next, urgent) in due {
            self.with_objects(|objects, cx| objects.relocate(cx, &record, next, urgent));
        }
    }

    /// Nobody tells an old home that a record was forgotten, and one that drains gets a pointer for every job of its keys.
    /// So it reads them: a read that finds the record forgotten leaves a tombstone, and those are bounded.
    fn sweep_pointers(&mut self) {
        let now = self.now.mono;
        if now < *self.keeper.pointers_due.get_or_insert(now + POINTERS_EVERY) {
            return;
        }
        let (mut origins, mut last) = (Vec::new(), None);
        for (job, origin) in self.acceptor.pointers_after(self.keeper.pointers_cursor).take(SWEEP_MAX) {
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
            self.propose(origin, Task::Read, Purpose::Nothing, PATIENCE);
        }
    }

    fn sweep_one(&mut self, job: JobId, record: &JobRecord) {
        let moves = self.needs_move(&job, record);
        let forgets = !moves && record.state.is_final() && self.kept_long_enough(record);
        if !moves && !forgets {
            if self.needs_rehome(record) && self.acts_for(record) {
                let task = Task::Job(Change::Array(ArrayChange::Rehome));
                self.propose(Origin::Job(record.birth.clone()), task, Purpose::ArrayChanged(job), PATIENCE);
            }
            return;
        }
        self.keeper.counting += usize::from(moves);
        // The home whose turn it is may not know a sealed record at all, and may have forgotten one that has ended: so the
        // others do it too, seldom enough not to race.
        let acts = self.acts_for(record);
        let may_wait_for_ever =
            record.sealed.is_some() || (record.state.is_final() && !acts) || self.overdue(record.homes());
        let others_turn = may_wait_for_ever && self.rng.below(4) == 0;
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
        let reads = |peer: &PeerName| self.wire_of(peer).is_some_and(|wire| wire >= WIRE_OPERATIONS);
        homes != record.homes()
            && homes.iter().any(|home| !on_member(&self.staying, home))
            && self.staying.members.keys().all(reads)
    }

    /// One of these replicas is being removed, and the record's owner has had its chance to move it.
    pub(crate) fn overdue(&self, homes: &[Home]) -> bool {
        homes.iter().any(|home| self.parts.leaving.overdue(&home.peer, self.now.mono))
    }

    fn good_home(&self, view: &View, home: &Home) -> bool {
        view.members.get(&home.peer).is_some_and(|m| m.store == home.store && !self.leaves(m))
    }

    /// It has been draining, or lost, long enough to be replaced as a home.
    fn leaves(&self, member: &MemberView) -> bool {
        self.keeper.away.get(&member.peer).is_some_and(|(lost, since)| {
            let patience = if *lost { self.cfg.rehome_after } else { LEAVES_AFTER };
            self.now.mono.since(*since) >= patience
        })
    }

    /// Asked of thousands of records a second: the id is at hand, and is not worked out from the record again.
    fn needs_move(&self, job: &JobId, record: &JobRecord) -> bool {
        if record.sealed.is_some() {
            return true;
        }
        self.better_homes(record.homes(), job.ring_key()).is_some()
    }

    /// Where a record should move that these homes hold; none where it should not.
    pub(crate) fn better_homes(&self, homes: &[Home], ring_key: u64) -> Option<Vec<Home>> {
        self.better_homes_in(&self.staying, homes, ring_key)
    }

    /// The same among the members of this view.
    fn better_homes_in(&self, view: &View, homes: &[Home], ring_key: u64) -> Option<Vec<Home>> {
        if view.members.is_empty() || view.isolated {
            return None;
        }
        let few = homes.len() < self.ring.set_size(view.members.len(), self.cfg.replicas);
        let due = few || !homes.iter().all(|h| self.good_home(view, h));
        if due { self.next_homes(view, homes, ring_key) } else { None }
    }

    /// This cluster has been lost for long, was removed, or came back with another disk.
    pub(crate) fn gone_for_long(&self, home: &Home) -> bool {
        let Some(member) = self.view.members.get(&home.peer) else { return true };
        let lost = self.keeper.away.get(&home.peer).filter(|(lost, _)| *lost);
        member.store != home.store
            || lost.is_some_and(|(_, since)| self.now.mono.since(*since) >= self.cfg.rehome_after)
    }

    /// The present homes that may stay, filled up by the ring; none where that is no better.
    pub(crate) fn next_homes(&self, view: &View, homes: &[Home], ring_key: u64) -> Option<Vec<Home>> {
        let keep: Vec<Home> = homes.iter().filter(|h| self.good_home(view, h)).cloned().collect();
        let fits = |m: &MemberView| {
            m.liveness == Liveness::Alive && !m.draining && !self.leaves(m) && !m.disk_full()
        };
        let size = self.ring.set_size(view.members.len(), self.cfg.replicas).max(keep.len());
        let mut next = self.ring.fill(view, ring_key, keep.clone(), size, fits);
        // A set stays odd, or a pair: four homes need three of them, as five do.
        if next.len() == 4 {
            next.pop();
        }
        // Members that are merely away stay where too few others are there. Never fewer than three where the mesh has them:
        // this view may be old and name a disk that is lost, and a pair with such a disk decides nothing ever again.
        let gone = |h: &&Home| view.members.get(&h.peer).is_none_or(|m| m.store != h.store);
        let least = size.min(3);
        let away: Vec<Home> = homes.iter().filter(|h| !gone(h) && !next.contains(h)).cloned().collect();
        next.extend(away.into_iter().take(least.saturating_sub(next.len())));
        let smaller = next.len() < homes.len() && homes.iter().filter(gone).count() == 0;
        let alive = next.iter().filter(|h| self.home_alive(h)).count();
        let same = next.len() == homes.len() && next.iter().all(|h| homes.contains(h));
        (next.len() >= least && !same && !smaller && alive > next.len() / 2).then_some(next)
    }

    /// A job with a key begins at the key's homes, also at one that is leaving. Many of them would outrun the sweep.
    pub(crate) fn move_on(&mut self, job: JobId, record: &JobRecord) {
        if record.key.is_some() && self.needs_move(&job, record) {
            self.move_homes(job, record);
        }
    }

    #[cfg(test)]
    pub(crate) fn moves_under_way(&self) -> usize {
        self.keeper.moving.len()
    }

    fn move_homes(&mut self, job: JobId, record: &JobRecord) {
        if self.keeper.moving.len() >= MOVES_MAX || !self.keeper.moving.insert(job) {
            return;
        }
        // A record of a newer format would be stuck on replicas that cannot read it.
        let readable = |next: &Vec<Home>| {
            let rehomed = record.array.as_ref().is_some_and(|array| !array.born_at.is_empty());
            let older = |home: &Home| self.wire_of(&home.peer).is_some_and(|wire| wire < WIRE_OPERATIONS);
            !(rehomed && next.iter().any(older))
                && files::older_majority(&self.view, next, &record.spec).is_none()
        };
        let next = self.next_homes(&self.staying, record.homes(), job.ring_key()).filter(readable);
        let task = match (&record.sealed, next) {
            // Somebody sealed it and did not get to the end. A majority does: one of these homes may be gone for good.
            (Some(_), _) => Task::Settle,
            (None, Some(next)) => Task::Job(Change::Seal { generation: record.generation, next }),
            (None, None) => {
                self.keeper.moving.remove(&job);
                return;
            }
        };
        self.propose(Origin::Job(record.birth.clone()), task, Purpose::MoveHomes(job), PATIENCE);
    }

    pub(crate) fn homes_moved(&mut self, job: JobId, result: OpResult) {
        self.keeper.moving.remove(&job);
        match result {
            OpResult::Value { value: super::acceptor::Value::Job(record), .. } => {
                let names: Vec<&str> = record.homes().iter().map(|h| h.peer.as_str()).collect();
                let text =
                    format!("replicated on {} from generation {} on", names.join(", "), record.generation);
                self.event("job.homes_moved", Some(job), text);
                self.drive_soon(job);
                while self.keeper.moving.len() < MOVES_MAX
                    && let Some(next) = self.keeper.backlog.pop_front()
                {
                    if let Some(record) = self.acceptor.job_shared(&next) {
                        self.move_homes(next, &record);
                    }
                }
            }
            // Only this disk heard of a submit whose outcome was unknown. The job must exist before it can move.
            OpResult::Missing
                if self.acceptor.job(&job).is_some_and(|record| self.overdue(record.homes())) =>
            {
                self.unsettled_read(job, result);
            }
            _ => self.count("home_moves_failed"),
        }
    }

    // Forgetting.

    fn age(&self, ended: WallTime) -> Span {
        Span::millis(self.ageing.time(self.now, self.cfg.retain).0.saturating_sub(ended.0))
    }

    fn kept_long_enough(&self, record: &JobRecord) -> bool {
        let Some(at) = record.finished_at else { return false };
        self.age(at) >= self.cfg.retain || at.0 < self.keeper.cutoff
    }

    /// Asked to forget what ended a short while ago by the clock here: one peer whose clock is wrong would make the ends of
    /// jobs vanish that people still look for. Where many are kept, they are forgotten for their number.
    pub(crate) fn too_young(&self, request: &RegisterRequest) -> bool {
        let (RegisterBody::Forget, RecordKey::Job(job)) = (&request.body, &request.key) else { return false };
        let Some(at) = self.acceptor.job(job).and_then(|record| record.finished_at) else { return false };
        // Clocks differ a little.
        let few = self.keeper.kept < self.cfg.retain_jobs / 2;
        few && self.age(at) < self.cfg.retain.scale(9, 10)
    }

    fn forget_job(&mut self, job: JobId, record: &JobRecord) {
        // Forgetting needs every replica, and an older one cannot take this record. Trying would only hold up others.
        if record.homes().iter().any(|home| files::cannot_read(&self.view, &home.peer, &record.spec)) {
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
        self.propose(origin, Task::SettleAll, Purpose::ForgetSettled(job), PATIENCE);
    }

    /// The final value is at all homes: now, and only now, all of them may forget it.
    pub(crate) fn forget_settled(&mut self, job: JobId, result: OpResult) {
        if let OpResult::Value { value: super::acceptor::Value::Job(record), .. } = result
            && record.state.is_final()
        {
            self.with(|_, cx| files::hint_holders(cx, &record, true));
            let origin = Origin::Job(record.birth.clone());
            return self.propose(origin, Task::Forget, Purpose::Forgotten(job), PATIENCE);
        }
        self.keeper.forgetting.remove(&job);
    }

    pub(crate) fn job_forgotten(&mut self, job: JobId, result: &OpResult) {
        self.keeper.forgetting.remove(&job);
        match result {
            OpResult::Forgotten => self.count("records_forgotten"),
            // A home that was stopped for days lags for days, and each try is a synced write at every home.
            OpResult::Rejected(_) => {
                self.keeper.refused.insert(job, self.now.mono + self.cfg.retain.scale(1, 30));
            }
            _ => {}
        }
    }

    /// Records here whose home set should change and has not.
    pub(crate) fn unsettled(&self) -> usize {
        self.keeper.unsettled.max(self.keeper.counting)
    }
}
