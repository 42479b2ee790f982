//! Queues a job's allocation (its batch job in Slurm) behind those of its parents, which are the jobs that it depends
//! on. The allocation is withdrawn unless the parents end here as the dependency requires.
//!
//! Slurm starts the allocation after any end of the parents, because only the records know what an end means. A job
//! that waits for its start time queues in the same way, with or without parents.

use std::collections::BTreeMap;

use starling_base::{Epoch, Instant, JobId, PeerName, Span, share};
use starling_model::JobRecord;
use starling_model::files::staging::Part;
use starling_model::quotas::tenant::{Amount, shortfall};
use starling_model::record::Birth;
use starling_model::record::attempts::clearance::Finality;
use starling_model::spec::after::On;
use starling_protocol::api::AttemptKey;
use starling_protocol::clearance::Condition;
use starling_scheduler::schedule::Request;

use super::allocation::{Allocation, AllocationRow, Stage};
use super::contention::ContentionLevel;
use crate::dependents::{ARRAY_PARENTS_MAX, BELIEVED_FOR, DependentMessage, may_follow};
use crate::executor::attempts::attempt::Phase;
use crate::executor::requests::amount_of;
use crate::executor::{Context, Executor};
use crate::quotas::Quota;

/// The most jobs that are remembered until their parents come.
const CANDIDATES_MAX: usize = 4_096;
/// The pause before a job tries again that the cluster has refused, or that somebody has cancelled there.
const REFUSED_FOR: Span = Span::secs(3_600);

/// A job whose coordinator wants it queued.
#[derive(Debug)]
struct Candidate {
    birth: Birth,
    parents: Vec<JobId>,
    /// The array that the job depends on, if `parents` are its unfinished elements.
    array: Option<JobId>,
    coordinator: PeerName,
    until: Instant,
    /// Whether the job's record has been read since the coordinator last asked.
    is_read: bool,
    rests_until: Instant,
    told: Option<Part>,
}

/// A job that has an allocation although it waits for others.
#[derive(Debug)]
struct Follower {
    request: Request,
    /// The parents that have yet to end here.
    parents: Vec<(AttemptKey, On)>,
    /// The conditions by which the job's supervisor can check each entry of `after` itself, as far as it can.
    conditions: BTreeMap<u32, Vec<Condition>>,
    /// Whether every entry had its batch jobs here. After a restart, only the coordinator can name those of an array
    /// again.
    is_complete: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Dependents {
    candidates: BTreeMap<JobId, Candidate>,
    followers: BTreeMap<JobId, Follower>,
}

impl Dependents {
    pub fn follows(&self, job: &JobId) -> bool {
        self.followers.contains_key(job)
    }

    /// The conditions for a job's start, or `None` if its supervisor cannot check all that it waits for.
    pub fn conditions_of(&self, record: &JobRecord) -> Option<Vec<Condition>> {
        let mut all = Vec::new();
        for (which, _) in record.waits_for() {
            all.extend(self.followers.get(&record.id())?.conditions.get(&which)?);
        }
        Some(all)
    }

    /// The jobs whose ends decide whether a job's parent ends as it wants.
    fn stand_ins(&self, job: &JobId, parent: JobId) -> Vec<JobId> {
        match self.candidates.get(job) {
            Some(candidate) if candidate.array == Some(parent) => candidate.parents.clone(),
            _ => vec![parent],
        }
    }

    pub fn parents_of(&self, job: &JobId) -> Vec<AttemptKey> {
        self.followers
            .get(job)
            .into_iter()
            .flat_map(|follower| &follower.parents)
            .map(|(key, _)| *key)
            .collect()
    }
}

fn first_attempt(job: JobId) -> AttemptKey {
    AttemptKey { job, epoch: Epoch(1) }
}

impl Executor {
    pub fn on_follow(
        &mut self,
        cx: &mut Context,
        from: &PeerName,
        birth: Birth,
        array: Option<JobId>,
        parents: Vec<JobId>,
    ) {
        let job = birth.id();
        let now = cx.now.mono;
        let all = &mut self.dependents.candidates;
        let known = all.remove(&job).map(|known| known.rests_until);
        let own = || all.values().filter(|other| other.birth.tenant == birth.tenant).count();
        if parents.len() <= ARRAY_PARENTS_MAX
            && (known.is_some() || share::room_among(CANDIDATES_MAX, all.len(), own()) > 0)
        {
            let coordinator = from.clone();
            let until = now + BELIEVED_FOR;
            let rests_until = known.unwrap_or(now);
            all.insert(
                job,
                Candidate {
                    birth,
                    parents,
                    array,
                    coordinator,
                    until,
                    is_read: false,
                    rests_until,
                    told: None,
                },
            );
            self.tend_candidate(cx, job);
        }
    }

    /// The attempt or allocation of this job that the backend has.
    fn batch_of(&self, job: JobId) -> Option<AttemptKey> {
        let attempts = self.of_job(&job).filter(|(_, a)| a.phase != Phase::Closed).map(|(key, _)| *key);
        let queued = self.allocations.open_of(job).filter(|(_, a)| a.stage.is_submitted());
        attempts.chain(queued.map(|(key, _)| *key)).next()
    }

    fn tend_candidate(&mut self, cx: &mut Context, job: JobId) {
        let (Some(candidate), key, now) =
            (self.dependents.candidates.get(&job), first_attempt(job), cx.now.mono)
        else {
            return;
        };
        let is_due = !candidate.is_read
            && candidate.rests_until <= now
            && self.allocations.is_enabled()
            && self.allocations.stage(&key).is_none()
            && candidate.parents.iter().all(|parent| self.batch_of(*parent).is_some());
        let is_submitted = self.allocations.stage(&key).is_some_and(Stage::is_submitted);
        let news = if is_submitted { self.allocation_news(&key, now) } else { None };
        let Some(candidate) = self.dependents.candidates.get_mut(&job) else { return };
        if news != candidate.told {
            candidate.told.clone_from(&news);
            DependentMessage::Waits(job, news.map(Box::new)).send(cx, &candidate.coordinator);
        }
        if is_due {
            candidate.is_read = true;
            let birth = candidate.birth.clone();
            self.on_look(cx, birth);
        }
    }

    /// Begins the allocation of a job whose chosen record waits only for jobs here, or for its time.
    pub(crate) fn follow_parents(&mut self, cx: &Context, quota: &Quota, record: &JobRecord) {
        let job = record.id();
        let now = cx.now.mono;
        let waits = record.waits_for().next().is_some() || record.starts_later(cx.now.wall).is_some();
        if !waits || record.state.is_final() {
            self.dependents.candidates.remove(&job);
            if self.queues(&job) {
                self.dependents.followers.remove(&job);
            }
            return;
        }
        let knows_array =
            self.dependents.candidates.get(&job).is_some_and(|candidate| candidate.array.is_some());
        if self.dependents.followers.get(&job).is_some_and(|follower| follower.is_complete || !knows_array) {
            return;
        }
        let follower = self.follower_of(cx, quota, record);
        let key = first_attempt(job);
        if self.dependents.candidates.get(&job).is_some_and(|candidate| candidate.is_read)
            && self.allocations.stage(&key).is_none()
            && may_follow(record)
            && follower.is_complete
            && self.closed_to(cx.members(), quota, &record.birth.tenant).is_none()
            && self.has_slot_for(&follower, now)
            && !self.would_overtake(&follower.request, self.first_in_line(now), now)
        {
            let row = AllocationRow::new(record.birth.clone(), key.epoch);
            self.allocations.all.insert(key, Allocation::new(row, Stage::Permitted, now));
        }
        // This also finds the parents of an allocation again after a restart.
        if self.queues(&job) {
            self.dependents.followers.insert(job, follower);
        }
    }

    fn follower_of(&self, cx: &Context, quota: &Quota, record: &JobRecord) -> Follower {
        let request = self.request_of(&record.spec, &record.birth, cx.now.mono);
        let mut follower =
            Follower { request, parents: Vec::new(), conditions: BTreeMap::new(), is_complete: true };
        for (which, after) in record.waits_for() {
            let jobs = self.dependents.stand_ins(&record.id(), after.birth.id());
            let Some(keys) = jobs.into_iter().map(|job| self.batch_of(job)).collect::<Option<Vec<_>>>()
            else {
                follower.is_complete = false;
                continue;
            };
            let condition = |&parent: &AttemptKey| {
                Some(Condition { parent, on: after.on, finality: self.finality_of(cx, quota, &parent)? })
            };
            if let Some(conditions) = keys.iter().map(condition).collect() {
                follower.conditions.insert(which, conditions);
            }
            follower.parents.extend(keys.into_iter().map(|key| (key, after.on)));
        }
        follower
    }

    /// What a parent's end here says about its job. A parent whose attempt the mesh can give up may have run again by
    /// then.
    fn finality_of(&self, cx: &Context, quota: &Quota, parent: &AttemptKey) -> Option<Finality> {
        let (birth, finality) = match self.attempts.get(parent) {
            Some(attempt) => (&attempt.row.birth, Finality::of(&attempt.row.spec, &cx.cfg.name)),
            None => {
                self.allocations.all.get(parent).map(|queued| (&queued.row.birth, queued.row.finality))?
            }
        };
        if quota.limited(&birth.tenant).is_some() {
            return None;
        }
        finality
    }

    /// Whether a further follower may queue. Jobs that will start together must fit their quota, and Slurm would not
    /// leave the buffer free.
    fn has_slot_for(&self, new: &Follower, now: Instant) -> bool {
        let all = &self.dependents.followers;
        let tenant = &new.request.tenant;
        let own = || all.values().filter(|other| other.request.tenant == *tenant);
        let fits_quota = self.room.0.get(tenant).is_none_or(|room| {
            let amount = |follower: &Follower| amount_of(&follower.request, room.hours);
            let siblings = own().filter(|other| other.parents == new.parents).map(amount);
            shortfall(room.ceiling, siblings.fold(Amount::ZERO, Amount::plus), amount(new)).is_none()
        });
        // A job that cannot start yet must not take its tenant's cap from those that can.
        fits_quota && !self.has_cap(tenant) && self.sched.buffer().0 == 0 && self.has_early_slot(tenant, now)
    }

    pub(crate) fn first_in_line(&self, now: Instant) -> Option<&Request> {
        let mut order = self.sched.in_order(now).take(self.sched.config().depth);
        order.find(|key| !self.sched.is_capped(key)).and_then(|key| self.sched.request(&key))
    }

    /// Whether queueing this request would undo Starling's priorities and fair shares, at a cluster where Starling
    /// decides what runs next.
    pub(crate) fn would_overtake(&self, request: &Request, first: Option<&Request>, now: Instant) -> bool {
        self.allocations.contention.level(&request.need, now) != ContentionLevel::Busy
            && first.is_some_and(|first| {
                first.competes_with(request)
                    && (first.priority > request.priority || first.tenant != request.tenant)
            })
    }

    /// Has the jobs that wait for this one queued, because the backend may just have got it.
    pub(crate) fn queue_children(&mut self, cx: &mut Context, parent: JobId) {
        let waiting =
            self.dependents.candidates.iter().filter(|(_, c)| !c.is_read && c.parents.contains(&parent));
        for job in waiting.map(|(job, _)| *job).collect::<Vec<_>>() {
            self.tend_candidate(cx, job);
        }
    }

    /// Updates the followers of a batch job that is over or about to be cancelled. `record` has its end, if it was an
    /// attempt or was cancelled in Slurm.
    pub(crate) fn parent_left(&mut self, cx: &mut Context, key: AttemptKey, record: Option<&JobRecord>) {
        let mut left = vec![(key, record.map(|record| record.state).filter(|state| state.is_final()))];
        let mut unwanted = Vec::new();
        while let Some((key, end)) = left.pop() {
            for (job, follower) in &mut self.dependents.followers {
                let wanted: Vec<_> = follower.parents.extract_if(.., |(parent, _)| *parent == key).collect();
                if wanted.iter().any(|(_, on)| end.is_none_or(|end| !on.met_by(end))) {
                    left.push((first_attempt(*job), None));
                    unwanted.push(*job);
                }
                if let Some(candidate) = self.dependents.candidates.get(job)
                    && !wanted.is_empty()
                    && end.is_some()
                {
                    DependentMessage::Due(*job).send(cx, &candidate.coordinator);
                }
            }
        }
        // The last of a chain goes first, because each cancellation lets Slurm start the next.
        for job in unwanted.into_iter().rev() {
            self.withdraw_allocations(cx, job);
        }
    }

    pub(crate) fn tend_dependents(&mut self, cx: &mut Context) {
        let now = cx.now.mono;
        let jobs = self.dependents.followers.keys().copied().collect::<Vec<_>>();
        let first = jobs.first().and_then(|_| self.first_in_line(now).cloned());
        for job in jobs {
            let (Some(follower), key) = (self.dependents.followers.get(&job), first_attempt(job)) else {
                continue;
            };
            let is_here = |key| {
                self.attempts.contains_key(key)
                    || self
                        .allocations
                        .stage(key)
                        .is_some_and(|stage| stage.is_submitted() || stage == Stage::Cancelled)
            };
            let must_go = !follower.parents.iter().all(|(key, _)| is_here(key))
                || self.has_cap(&follower.request.tenant)
                || self.would_overtake(&follower.request, first.as_ref(), now);
            let has_parents = !follower.parents.is_empty();
            let candidate = self.dependents.candidates.get_mut(&job);
            match self.allocations.stage(&key) {
                // The job has not had its turn, so its first request may queue at once.
                None | Some(Stage::Resting) => {
                    let has_failed = self.allocations.all.remove(&key).is_some_and(|a| a.has_failed());
                    if let Some(candidate) = candidate {
                        candidate.is_read = false;
                        candidate.rests_until = if has_failed { now + REFUSED_FOR } else { now };
                    }
                    self.dependents.followers.remove(&job);
                }
                Some(_) if must_go => self.withdraw_allocations(cx, job),
                // The allocation's nodes are idle while the parents' results are being stored.
                Some(Stage::Started) if !has_parents => {
                    if let Some(c) = candidate {
                        DependentMessage::Due(job).send(cx, &c.coordinator);
                    }
                }
                Some(_) => {}
            }
        }
        self.dependents.candidates.retain(|_, candidate| now < candidate.until);
        for job in self.dependents.candidates.keys().copied().collect::<Vec<_>>() {
            self.tend_candidate(cx, job);
        }
    }
}
