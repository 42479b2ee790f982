//! Garbage-collects ("forgets") records that have ended and outlived their retention, oldest first.
//!
//! The final value is first written to *all* replicas, and then a tombstone. The job's acting owner starts that, a few
//! records at a time. Other replicas step in if it never does.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use starling_base::{Instant, JobId, Span, WallTime};
use starling_model::JobRecord;
use starling_protocol::message::{Origin, RecordKey, RegisterBody, RegisterRequest};
use starling_protocol::value::Value;

use super::proposer::{OpResult, PATIENCE, Task};
use super::retention_clock::Ageing;
use super::{Handler, Requester, SLICE, Upkeep};
use crate::members::cannot_read;

/// The most records that are being forgotten at once.
const FORGETS_MAX: usize = 16;
/// The pause between two rounds over the forward pointers.
const POINTERS_EVERY: Span = Span::secs(3600);

#[derive(Debug)]
pub(super) struct Retention {
    clock: Ageing,
    /// The last ended record that this round has looked at, and at most how many older ones are still here.
    cursor: Option<((WallTime, JobId), usize)>,
    forgetting: BTreeSet<JobId>,
    /// Records that another home would not forget yet, and when it is asked again.
    refused: BTreeMap<JobId, Instant>,
    /// When the round over the forward pointers is due, and how far it has come.
    pointers_due: Option<Instant>,
    pointers_cursor: Option<JobId>,
}

impl Retention {
    pub fn new(clock: Ageing) -> Self {
        let (forgetting, refused) = Default::default();
        Self { clock, cursor: None, forgetting, refused, pointers_due: None, pointers_cursor: None }
    }
}

impl<P: Requester> Handler<'_, P> {
    /// Starts to forget the next records that are due. It costs nothing while none is.
    pub(super) fn collect_garbage(&mut self) {
        self.sweep_pointers();
        self.retention.clock.advance(self.cx.now, self.cx.cfg.retain);
        // Also where nothing has ended yet: without the row the next start believes any time of day.
        if let Some(write) = self.retention.clock.note() {
            self.cx.write(write);
        }
        for _ in 0..SLICE / 2 {
            if self.retention.forgetting.len() >= FORGETS_MAX {
                return;
            }
            let (ended, (last, older)) = (&self.cx.acceptor.index().ended, self.retention.cursor.unzip());
            let older = older.unwrap_or_default();
            let crowds = ended.len() > older.saturating_add(self.cx.cfg.retain_jobs);
            let next = ended.range((last.map_or(Unbounded, Excluded), Unbounded)).next().copied();
            let Some((at, job)) = next.filter(|(at, _)| crowds || self.age(*at) >= self.cx.cfg.retain) else {
                self.retention.cursor = None;
                return self.retention.refused.retain(|_, again| *again > self.cx.now.mono);
            };
            self.retention.cursor = Some(((at, job), older + 1));
            // One that goes for the number of them does not wait: its room is needed.
            if (crowds || !self.retention.refused.contains_key(&job))
                && let Some(record) = self.cx.acceptor.job_shared(&job)
            {
                self.forget_job(job, &record);
            }
        }
    }

    /// Nobody tells an old home that a record was forgotten, and one that drains gets a pointer for every job of its keys.
    /// So it reads them: a read that finds the record forgotten leaves a tombstone, and those are bounded.
    fn sweep_pointers(&mut self) {
        let now = self.cx.now.mono;
        if now < *self.retention.pointers_due.get_or_insert(now + POINTERS_EVERY) {
            return;
        }
        let from = self.retention.pointers_cursor.map_or(Unbounded, Excluded);
        let jobs: Vec<JobId> =
            self.cx.acceptor.index().pointers.range((from, Unbounded)).take(FORGETS_MAX).copied().collect();
        self.retention.pointers_cursor = jobs.last().copied();
        if jobs.is_empty() {
            self.retention.pointers_due = None;
        }
        for job in jobs {
            if let Some(origin) = self.cx.acceptor.slot(&RecordKey::Job(job)).map(|slot| slot.origin.clone())
            {
                self.propose(origin, Task::Read, Upkeep::Background.into(), PATIENCE);
            }
        }
    }

    fn age(&self, ended: WallTime) -> Span {
        Span::millis(self.retention.clock.time(self.cx.now, self.cx.cfg.retain).0.saturating_sub(ended.0))
    }

    /// Asked to forget what ended a short while ago by the clock here: one peer whose clock is wrong would make the ends of
    /// jobs vanish that people still look for. Where many are kept, they are forgotten for their number.
    pub(super) fn too_young(&self, request: &RegisterRequest) -> bool {
        let (RegisterBody::Forget, RecordKey::Job(job)) = (&request.body, &request.key) else { return false };
        let Some(at) = self.cx.acceptor.job(job).and_then(starling_model::restore::retained_since) else {
            return false;
        };
        let few = self.cx.acceptor.index().ended.len() < self.cx.cfg.retain_jobs / 2;
        // Clocks differ a little.
        few && self.age(at) < self.cx.cfg.retain.scale(9, 10)
    }

    fn forget_job(&mut self, job: JobId, record: &JobRecord) {
        // Forgetting needs every replica, so a record that must move does that first. An older replica cannot take this
        // record at all, and trying would only hold up others.
        let older = record.homes().iter().any(|home| cannot_read(self.cx.view, &home.peer, &record.spec));
        if older || self.needs_move(&job, record) {
            return;
        }
        // The home whose turn it is may have forgotten the record already. So the others try too, seldom enough not to race.
        if (self.members.acts_for(record) || self.cx.rng.below(4) == 0)
            && self.retention.forgetting.insert(job)
        {
            self.propose(
                Origin::Job(record.birth.clone()),
                Task::SettleAll,
                Upkeep::Settle(job).into(),
                PATIENCE,
            );
        }
    }

    /// The final value is at all homes: now, and only now, all of them may forget it.
    pub(super) fn forget_settled(&mut self, job: JobId, result: OpResult) {
        if let OpResult::Value { value: Value::Job(record), .. } = result
            && record.state.is_final()
        {
            let origin = Origin::Job(record.birth.clone());
            return self.propose(origin, Task::Forget, Upkeep::Forget(job).into(), PATIENCE);
        }
        self.retention.forgetting.remove(&job);
    }

    pub(super) fn job_forgotten(&mut self, job: JobId, result: &OpResult) {
        self.retention.forgetting.remove(&job);
        match result {
            OpResult::Forgotten => self.cx.count("records_forgotten"),
            // A home that was stopped for days lags for days, and each try is a synced write at every home.
            OpResult::Rejected(_) => {
                self.retention.refused.insert(job, self.cx.now.mono + self.cx.cfg.retain.scale(1, 30));
            }
            _ => {}
        }
    }
}
