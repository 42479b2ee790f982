//! The placement requests ("claims") and capacity offers ("grants") that a cluster holds, and their indexes.

use starling_base::{Epoch, Instant, JobId, PeerName, work};
use starling_model::gpu_share;
use starling_protocol::api::{AttemptKey, Output};
use starling_protocol::message::{Claim, Prospects, Terms};

use super::{Executor, lines};
use crate::step_cost::CLAIM;

#[derive(Debug, Clone)]
pub(super) struct Waiting {
    pub(super) claim: Claim,
    pub(super) terms: Terms,
    pub(super) owner: PeerName,
    pub(super) arrived: Instant,
    pub(super) heard: Instant,
    /// As it was told last.
    pub(super) prospects: Prospects,
    pub(super) place: Option<u32>,
    /// So many attempts of its own tenant would have to go, so that the tenant's limit lets it start.
    pub(super) own_victims: u32,
    /// It waits for datasets or an image, outside the scheduler, so that it holds up no other job.
    pub(super) blocked: bool,
}

impl Waiting {
    pub(super) fn key(&self, job: JobId) -> AttemptKey {
        AttemptKey { job, epoch: self.claim.epoch }
    }

    pub(super) fn line(&self) -> Option<lines::LineKey> {
        self.terms.line.map(|line| (self.owner.clone(), line.id))
    }
}

#[derive(Debug, Clone)]
pub(super) struct Granted {
    pub(super) epoch: Epoch,
    pub(super) since: Instant,
    pub(super) until: Instant,
}

impl Executor {
    /// Whether a claim must not be granted yet, because of what it or the rest of its job needs.
    pub(super) fn is_blocked(&self, job: &JobId, terms: &Terms) -> bool {
        terms.needs.as_ref().is_some_and(|needs| needs.only || !self.prefetches.missing(job).is_empty())
    }

    /// Enters a claim in the tables that find claims without a scan.
    pub(super) fn put_claim(&mut self, job: JobId, waiting: Waiting) {
        self.queued_gpus += milli_of(&waiting.claim);
        self.heard.insert((waiting.heard, job));
        self.arrived.insert((waiting.arrived, job));
        self.blocked.extend(waiting.blocked.then_some(job));
        *self.tenants.entry(waiting.claim.birth.tenant.clone()).or_default() += 1;
        self.bundles.join(job, &waiting);
        self.claims.insert(job, waiting);
    }

    /// Undoes `put_claim`.
    pub(super) fn take_claim(&mut self, job: &JobId) -> Option<Waiting> {
        let waiting = self.claims.remove(job)?;
        self.queued_gpus -= milli_of(&waiting.claim);
        self.heard.remove(&(waiting.heard, *job));
        self.arrived.remove(&(waiting.arrived, *job));
        self.blocked.remove(job);
        self.bundles.leave(*job, &waiting);
        let tenant = &waiting.claim.birth.tenant;
        match self.tenants.get_mut(tenant) {
            Some(claims) if *claims > 1 => *claims -= 1,
            _ => drop(self.tenants.remove(tenant)),
        }
        Some(waiting)
    }

    pub(super) fn drop_claim(&mut self, job: &JobId) -> Option<Waiting> {
        work::count(CLAIM);
        let waiting = self.take_claim(job)?;
        self.held_back.remove(job);
        if let Some(line) = waiting.line() {
            self.lines.leave(&line, job);
        }
        self.sched.leave(&waiting.key(*job));
        self.prefetches.unclaim(*job);
        self.report_dirty = true;
        Some(waiting)
    }

    /// Lets go of what was brought for jobs that have neither a claim nor an attempt here any more.
    pub fn release_prefetches(&mut self, out: &mut Vec<Output>) {
        for job in self.prefetches.take_unclaimed() {
            if !self.claims.contains_key(&job) && !self.runs(&job) {
                self.prefetches.release(job, out);
            }
        }
    }

    /// Its place and its start are not known.
    pub(super) fn unplace(&mut self, job: &JobId) {
        if let Some(waiting) = self.claims.get_mut(job) {
            waiting.place = None;
            (waiting.prospects.starts_in, waiting.prospects.victims) = (None, None);
            waiting.prospects.front.clear();
        }
    }

    /// The grant is over. Its claim, if it still stands, waits again.
    pub(super) fn release_grant(&mut self, job: &JobId, now: Instant) {
        let Some(grant) = self.grants.remove(job) else { return };
        let key = AttemptKey { job: *job, epoch: grant.epoch };
        match self.claims.get(job).is_some_and(|w| w.claim.epoch == grant.epoch) {
            true => self.sched.take_back(&key, now),
            false => drop(self.sched.end(&key, now)),
        }
        self.report_dirty = true;
    }
}

pub(super) fn gpus_of(claim: &Claim) -> u64 {
    u64::from(claim.resources.gpus) * u64::from(claim.nodes)
}

fn milli_of(claim: &Claim) -> u64 {
    gpu_share::milli(gpus_of(claim), claim.gpu_share)
}
