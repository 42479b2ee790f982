//! Decides which placement requests enter the queue of the cluster's own scheduler, and how many.
//!
//! A request's entry in that queue is an "allocation", and takes one of a limited number of slots. An "invited" script
//! is a job that only this Slurm cluster may run, and that its coordinator lets queue without waiting for room.

use starling_base::{Instant, Span};
use starling_model::mesh::feature::Feature;
use starling_model::quotas::tenant::{Amount, shortfall};
use starling_protocol::api::AttemptKey;
use starling_scheduler::schedule::Request;

use super::allocation::{Allocation, AllocationRow, PROMPT_START, Stage};
use super::clearance::is_slurm;
use super::contention::ContentionLevel;
use crate::executor::{Context, Executor};

/// By default, a tenant may always queue this many jobs of one kind.
pub(crate) const PER_KIND: usize = 16;
/// Further jobs of that kind queue only while the copies of their files are smaller than this.
const STAGED_BYTES_MAX: u64 = 4 << 30;
/// A tenant has the cluster to itself once no other has asked for this long.
const ALONE_AFTER: Span = Span::secs(86_400);
/// One round considers this many requests without an allocation.
pub(super) const CANDIDATES_MAX: usize = 1_024;

/// Notices whether several tenants use the cluster. Its own scheduler would not share it fairly among them.
#[derive(Debug, Default)]
pub(crate) struct TenantMix {
    last: Option<String>,
    several_until: Instant,
}

/// Whether two jobs are of one kind, which means that they wait for the same nodes.
pub(super) fn is_same_kind(a: &Request, b: &Request) -> bool {
    (&a.tenant, a.priority, a.ranks, a.need.gpus, &a.need.pools)
        == (&b.tenant, b.priority, b.ranks, b.need.gpus, &b.need.pools)
}

impl Executor {
    /// The limit that keeps this request out of the queue, if any.
    pub(super) fn limit_for(&self, cx: &Context, key: &AttemptKey) -> Option<String> {
        let limits = self.allocations.queue?.limits;
        let request = self.sched.request(key)?;
        // A withdrawal frees no slot until it is done, as a crash can undo it.
        let counted =
            self.allocations.all.iter().filter(|(_, a)| a.stage.is_open() || a.stage == Stage::Withdrawing);
        if counted.clone().count() >= limits.allocations as usize {
            return Some(format!("native_queue.allocations is {}", limits.allocations));
        }
        // A teammate may come at any time, and would queue behind all of them.
        if self.sched.submitter(key).is_some()
            && self.sched.waits_for(key)
            && counted.clone().filter(|(other, _)| self.are_alike(key, other)).count() >= PER_KIND
        {
            return Some(format!(
                "{PER_KIND} jobs like it wait there, and its tenant's submitters take turns"
            ));
        }
        if let Some(most) = limits.per_tenant {
            let own = counted.filter(|(_, a)| a.row.birth.tenant == request.tenant).count();
            return (own >= most as usize).then(|| format!("native_queue.per_tenant is {most}"));
        }
        let alike = counted
            .filter(|(key, _)| self.sched.request(key).is_some_and(|other| is_same_kind(request, other)));
        let (count, largest) =
            alike.fold((0, 0), |(count, bytes), (_, a)| (count + 1, a.staged_bytes.max(bytes)));
        let own = cx.view.members.get(&cx.cfg.name).and_then(|own| own.report.as_ref()?.capacity.as_ref());
        // A job for which there is room does not lengthen the queue.
        if count < PER_KIND || !self.sched.waits_for(key) {
            return None;
        }
        let because = if self.tenants.len() > 1 || cx.now.mono < self.allocations.tenants.several_until {
            "other tenants use this cluster"
        } else if own.is_some_and(|capacity| capacity.backend == "kubernetes") {
            "each pending pod may make an autoscaler add a node"
        } else if largest.saturating_mul(count as u64) > STAGED_BYTES_MAX {
            "each has a large copy of its files"
        } else {
            return None;
        };
        Some(format!("{count} jobs like it wait there, and {because} (native_queue.per_tenant allows more)"))
    }

    /// Whether a job that waits for others may queue. Half of each limit stays for jobs that could run now.
    pub(crate) fn has_early_slot(&self, tenant: &str, now: Instant) -> bool {
        let Some(limits) = self.allocations.queue.map(|queue| queue.limits) else { return false };
        let counted =
            self.allocations.all.iter().filter(|(_, a)| a.stage.is_open() || a.stage == Stage::Withdrawing);
        let own = counted.clone().filter(|(_, a)| a.row.birth.tenant == tenant);
        let early = own.clone().filter(|(key, _)| self.dependents.follows(&key.job));
        let (count, bytes) =
            early.fold((0, 0), |(count, bytes), (_, a)| (count + 1, a.staged_bytes.saturating_add(bytes)));
        let is_alone = self.tenants.len() <= 1 && self.allocations.tenants.several_until <= now;
        counted.count() < limits.allocations as usize / 2
            && match limits.per_tenant {
                Some(most) => own.count() < most as usize / 2,
                None => count < PER_KIND || is_alone && bytes <= STAGED_BYTES_MAX,
            }
    }

    /// What `why` says of a request that a limit keeps out of a busy cluster's queue.
    pub(crate) fn limit_text(&self, cx: &Context, key: &AttemptKey) -> Option<String> {
        let request = self.sched.request(key)?;
        if !self.allocations.is_enabled() || self.allocations.stage(key).is_some() {
            return None;
        }
        let is_busy = self.allocations.contention.level(&request.need, cx.now.mono) == ContentionLevel::Busy;
        let quota = || {
            (!self.quota_covers_another(key))
                .then(|| "its tenant's running and queued jobs would fill the quota".into())
        };
        let limit = is_busy.then(|| self.limit_for(cx, key).or_else(quota))??;
        Some(format!("it is not in the cluster's own queue yet, because {limit}"))
    }

    /// Asks the job's coordinator for a permit to submit an allocation for this request, if it may queue.
    fn begin_allocation(&mut self, cx: &Context, key: AttemptKey) {
        let Some(waiting) = self.requests.get(&key.job) else { return };
        let now = cx.now.mono;
        // The groups of a job must start together, which separate queues cannot arrange.
        if !waiting.terms.gathers
            // Only Slurm can hold an allocation back until the job's present one has ended.
            && (is_slurm(cx) == Some(true) || !self.follows_own_attempt(&waiting.claim))
            && self.allocations.is_enabled()
            && self.limit_for(cx, &key).is_none()
            && cx.members().has(&waiting.coordinator, Feature::NativeQueues)
            && self.sched.may_delegate(&key, now)
            && !self.gives_way(&key)
        {
            let mut row = AllocationRow::new(waiting.claim.birth.clone(), key.epoch);
            let line = waiting.terms.line.map(|line| line.id);
            if self.has_cap(&row.birth.tenant) {
                row.counted = self.count_allocation(cx, &key);
                if row.counted.is_none() {
                    return;
                }
            }
            self.allocations.all.insert(key, Allocation { line, ..Allocation::new(row, Stage::Asking, now) });
        }
    }

    /// How long to keep the room that a pass has found for this request, if the cluster must first start an allocation.
    pub(crate) fn hold_for_allocation(&mut self, cx: &Context, key: AttemptKey) -> Option<Span> {
        let now = cx.now.mono;
        let is_free =
            self.allocations.all.get(&key).is_none_or(|a| a.stage == Stage::Resting && !a.has_failed());
        let is_busy =
            self.allocations.contention.level(&self.sched.request(&key)?.need, now) == ContentionLevel::Busy;
        // Even an idle cluster may refuse the job or leave it pending, and by then a placement would have ended its
        // other waits.
        let has_rivals = || {
            self.requests.get(&key.job).is_some_and(|w| cx.members().has(&w.coordinator, Feature::LastResort))
                && cx.view.members.values().any(|member| !member.witness && member.peer != cx.cfg.name)
        };
        if is_free && self.allocations.is_enabled() && (is_busy || has_rivals()) {
            self.begin_allocation(cx, key);
        }
        let allocation = self.allocations.all.get_mut(&key).filter(|a| a.stage.is_open())?;
        allocation.held_at = Some(now);
        allocation.is_uncontended = !is_busy && !allocation.stage.is_submitted();
        Some(PROMPT_START)
    }

    /// Spares a new request the wait for `fill_slots`, if no other request could get its slot.
    pub(crate) fn queue_at_once(&mut self, cx: &Context, key: AttemptKey) {
        if !self.allocations.is_enabled() {
            return;
        }
        let Some(waiting) = self.requests.get(&key.job) else { return };
        let TenantMix { last, several_until } = &mut self.allocations.tenants;
        let tenant = &waiting.claim.birth.tenant;
        if last.replace(tenant.clone()).is_some_and(|last| last != *tenant) {
            *several_until = cx.now.mono + ALONE_AFTER;
        }
        let is_busy = |request: &Request| {
            self.allocations.contention.level(&request.need, cx.now.mono) == ContentionLevel::Busy
        };
        if self.sched.waiting_count() <= self.allocations.open().count() + 1
            && self.sched.waits_for(&key)
            && self.sched.request(&key).is_some_and(is_busy)
            && self.allocations.stage(&key).is_none()
            && self.quota_covers_another(&key)
        {
            self.begin_allocation(cx, key);
        }
    }

    /// The invited scripts that must leave the queue again, because Starling's order puts another job first.
    pub(crate) fn overtaking_scripts(&self, now: Instant) -> Vec<AttemptKey> {
        if self.allocations.invited.is_empty() {
            return Vec::new();
        }
        let first = self.first_in_line(now);
        let overtakes = |key: &AttemptKey| {
            self.allocations.invited.contains(&key.job)
                && self.sched.waits_for(key)
                && self.sched.request(key).is_some_and(|request| self.would_overtake(request, first, now))
        };
        self.allocations.open().map(|(key, _)| *key).filter(overtakes).collect()
    }

    /// Gives the free slots to the first requests that other users keep waiting, and to invited scripts.
    pub(crate) fn fill_slots(&mut self, cx: &Context) {
        let now = cx.now.mono;
        let order: Vec<AttemptKey> =
            self.sched.in_order(now).take(CANDIDATES_MAX + self.allocations.all.len()).collect();
        let mut firsts: Vec<Request> = Vec::new();
        // The requests that wait for room, which no invited script may pass.
        let mut outside: Vec<Request> = Vec::new();
        let first = self.first_in_line(now).cloned();
        for key in order {
            if self.sched.is_capped(&key) {
                continue;
            }
            let Some(request) = self.sched.request(&key) else { continue };
            let level = self.allocations.contention.level(&request.need, now);
            let is_new = !self.allocations.all.contains_key(&key);
            let is_over = self.allocations.stage(&key).is_some_and(|stage| !stage.is_open());
            let is_next = is_new && !outside.iter().any(|other| other.competes_with(request));
            let is_invited = is_next
                && self.allocations.invited.contains(&key.job)
                && self.tenants.len() <= 1
                && !self.sched.has_teammates(&request.tenant)
                && !self.would_overtake(request, first.as_ref(), now);
            if is_next && !is_invited {
                outside.push(request.clone());
            }
            if level == ContentionLevel::Exclusive && !is_invited
                || is_over
                || is_new && !self.quota_covers_another(&key)
            {
                continue;
            }
            // Where other users use little, a longer queue in the cluster's own scheduler would only undo Starling's
            // own order.
            let is_first = !firsts.iter().any(|first| first.competes_with(request));
            firsts.extend(is_first.then(|| request.clone()));
            if is_new && (is_first || is_invited || level == ContentionLevel::Busy) {
                self.begin_allocation(cx, key);
            }
        }
    }

    /// Whether the tenant's quota would let this request run beside all of the tenant's allocations here.
    pub(super) fn quota_covers_another(&self, key: &AttemptKey) -> bool {
        let Some(claim) = self.requests.get(&key.job).map(|waiting| &waiting.claim) else { return false };
        let Some(room) = self.room.limiting(claim) else { return true };
        let queued = (self.allocations.open())
            .filter(|(key, a)| {
                a.row.birth.tenant == claim.birth.tenant
                    && !self.offers.contains_key(&key.job)
                    && !self.moves.is_ahead(key)
            })
            .filter_map(|(key, _)| Some(room.amount(&self.requests.get(&key.job)?.claim)));
        let used = queued.fold(room.used.plus(room.elsewhere), Amount::plus);
        shortfall(room.ceiling, used, room.amount(claim)).is_none()
    }
}
