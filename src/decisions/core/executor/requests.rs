//! The placement requests and capacity offers that a cluster holds, and their indexes.

pub(crate) mod lines;

use starling_base::{Epoch, Instant, JobId, PeerName, Span, work};
use starling_model::files::staging::{Part, PartKind};
use starling_model::quotas::tenant::Amount;
use starling_model::resources::gpu_share;
use starling_protocol::api::{AttemptKey, Output};
use starling_protocol::message::{Claim, Prospects, Terms};
use starling_scheduler::schedule::Request;

use super::Executor;
use crate::step_cost::REQUEST;

/// A placement request that this cluster holds.
#[derive(Debug, Clone)]
pub(super) struct QueuedRequest {
    pub(super) claim: Claim,
    pub(super) terms: Terms,
    pub(super) coordinator: PeerName,
    pub(super) arrived: Instant,
    pub(super) heard: Instant,
    /// The outlook that was last reported to the coordinator.
    pub(super) prospects: Prospects,
    pub(super) place: Option<u32>,
    /// How many of its tenant's attempts must be preempted before the quota admits it.
    pub(super) own_victims: u32,
    /// Whether the request waits for datasets or an image. It then stays outside the scheduler, and holds up no other
    /// job.
    pub(super) blocked: bool,
}

impl QueuedRequest {
    pub(super) fn key(&self, job: JobId) -> AttemptKey {
        AttemptKey { job, epoch: self.claim.epoch }
    }

    /// The job's submitter, if its tenant's submitters take turns.
    pub(super) fn submitter(&self) -> Option<&str> {
        submitter_in(&self.terms)
    }

    pub(super) fn line(&self) -> Option<lines::LineKey> {
        self.terms.line.map(|line| (self.coordinator.clone(), line.id))
    }
}

/// Capacity that is held for one attempt until its coordinator takes it, or the offer expires.
#[derive(Debug, Clone)]
pub(super) struct HeldOffer {
    pub(super) epoch: Epoch,
    pub(super) since: Instant,
    pub(super) until: Instant,
}

impl Executor {
    /// Whether a request must not be offered capacity yet, because of what it or the rest of its job needs.
    pub(super) fn is_blocked(&self, job: &JobId, terms: &Terms) -> bool {
        // A queued allocation pulls its image itself, and must not lose its turn to a pull that began later.
        let blocks = |part: &Part| part.kind != PartKind::Image || !self.queues(job);
        terms
            .needs
            .as_ref()
            .is_some_and(|needs| needs.only || self.prefetches.missing(job).iter().any(blocks))
    }

    /// Enters a request in the tables that find requests without a scan.
    pub(super) fn put_request(&mut self, job: JobId, waiting: QueuedRequest) {
        self.queued_gpus += milli_of(&waiting.claim);
        self.heard.insert((waiting.heard, job));
        self.arrived.insert((waiting.arrived, job));
        self.blocked.extend(waiting.blocked.then_some(job));
        *self.tenants.entry(waiting.claim.birth.tenant.clone()).or_default() += 1;
        self.bundles.join(job, &waiting);
        self.requests.insert(job, waiting);
    }

    /// Undoes `put_request`.
    pub(super) fn take_request(&mut self, job: &JobId) -> Option<QueuedRequest> {
        let waiting = self.requests.remove(job)?;
        self.queued_gpus -= milli_of(&waiting.claim);
        self.heard.remove(&(waiting.heard, *job));
        self.arrived.remove(&(waiting.arrived, *job));
        self.blocked.remove(job);
        self.bundles.leave(*job, &waiting);
        let tenant = &waiting.claim.birth.tenant;
        match self.tenants.get_mut(tenant) {
            Some(requests) if *requests > 1 => *requests -= 1,
            _ => drop(self.tenants.remove(tenant)),
        }
        Some(waiting)
    }

    pub(super) fn drop_request(&mut self, job: &JobId) -> Option<QueuedRequest> {
        work::count(REQUEST);
        let waiting = self.take_request(job)?;
        self.held_back.remove(job);
        self.over_quota.remove(&(waiting.claim.birth.tenant.clone(), *job));
        if let Some(line) = waiting.line() {
            self.lines.leave(&line, job);
        }
        self.sched.leave(&waiting.key(*job));
        self.prefetches.mark_unused(*job);
        self.report_dirty = true;
        Some(waiting)
    }

    /// Releases what was prefetched for jobs that no longer have a request or an attempt here.
    pub fn release_prefetches(&mut self, out: &mut Vec<Output>) {
        for job in self.prefetches.take_unused() {
            if !self.requests.contains_key(&job) && !self.runs(&job) {
                self.prefetches.release(job, out);
            }
        }
    }

    /// Forgets a request's position and start estimate.
    pub(super) fn unplace(&mut self, job: &JobId) {
        if let Some(waiting) = self.requests.get_mut(job) {
            waiting.place = None;
            waiting.prospects.starts_in = None;
            waiting.prospects.victims = None;
            waiting.prospects.front.clear();
        }
    }

    /// Ends an offer. Its request, if there still is one, is queued again.
    pub(super) fn release_offer(&mut self, job: &JobId, now: Instant) {
        let Some(offer) = self.offers.remove(job) else { return };
        let key = AttemptKey { job: *job, epoch: offer.epoch };
        if self.requests.get(job).is_some_and(|w| w.claim.epoch == offer.epoch) {
            self.sched.take_back(&key, now)
        } else {
            drop(self.sched.end(&key, now))
        }
        self.report_dirty = true;
    }
}

pub(super) fn submitter_in(terms: &Terms) -> Option<&str> {
    terms.needs.as_ref()?.submitter.as_deref()
}

pub(super) fn gpus_of(claim: &Claim) -> u64 {
    u64::from(claim.resources.gpus) * u64::from(claim.nodes)
}

fn milli_of(claim: &Claim) -> u64 {
    gpu_share::milli(gpus_of(claim), claim.gpu_share)
}

/// What a request counts against a quota. GPU time is included only with `hours`.
pub(super) fn amount_of(r: &Request, hours: bool) -> Amount {
    let n = u64::from(r.ranks);
    let need = &r.need;
    let gpus = r.gpus();
    let run = if hours { r.max_runtime.map_or(0, Span::as_millis) } else { 0 };
    Amount {
        gpus,
        cpus: need.cpus.saturating_mul(n),
        memory: need.memory.saturating_mul(n),
        gpu_ms: gpus.saturating_mul(run),
        ..Amount::ZERO
    }
    .shared(need.share)
}
