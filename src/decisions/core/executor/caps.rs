//! Applies the operator's caps on tenants to this cluster's attempts and queued allocations.
//!
//! The caps come from the peer's own configuration and count only what is here, so no other peer has a say in them. The
//! scheduler keeps its grants within them. This file tells it of queued allocations, checks each admission again, and
//! keeps a backend from choosing a GPU model for which the job was not counted.

use std::cmp::Reverse;

use starling_model::JobSpec;
use starling_model::cause::Cause;
use starling_model::report::caps::{self, TenantCaps};
use starling_model::resources::gpu_share;
use starling_model::spec::{reserved, sbatch};
use starling_protocol::api::{AttemptKey, NodeShare, StartCommand};
use starling_protocol::message::Claim;
use starling_scheduler::books::{fits_empty, models_of};
use starling_scheduler::schedule::Request;
use starling_scheduler::schedule::caps::{Holding, charge_of};

use super::queues::allocation::{CountedGpus, Stage};
use super::queues::clearance::is_slurm;
use super::requests::gpus_of;
use super::{Context, Executor};

impl Executor {
    pub fn on_caps(&mut self, caps: TenantCaps) {
        self.caps = caps;
        self.sched.count_caps(&self.caps, self.queued_holdings(), None);
    }

    pub(crate) fn has_cap(&self, tenant: &str) -> bool {
        self.caps.contains_key(tenant)
    }

    /// The most GPUs that a tenant may hold here, whatever their model.
    pub fn gpus_cap(&self, tenant: &str) -> Option<u64> {
        Some(self.caps.get(tenant)?.iter().find(|cap| cap.model.is_none())?.gpus)
    }

    /// Brings the scheduler's count up to date. Returns the queued allocations that exceed a cap, as after it was lowered.
    pub(crate) fn count_caps(&mut self, but: Option<&AttemptKey>) -> Vec<AttemptKey> {
        if self.caps.is_empty() {
            return Vec::new();
        }
        self.sched.count_caps(&self.caps, self.queued_holdings(), but)
    }

    /// What the capped tenants' allocations hold, the most deserving first.
    fn queued_holdings(&self) -> Vec<Holding<AttemptKey>> {
        let mut all = Vec::new();
        // A job's next attempt takes the place of the one that runs here, so it needs no more of the caps, unless it
        // waits for other models.
        for (key, held) in self.sched.running().iter().filter(|(_, held)| self.has_cap(&held.request.tenant))
        {
            let next = AttemptKey { epoch: key.epoch.next(), ..*key };
            let pools = self.sched.pools_of(&held.request, &held.shares);
            let wants_others = |request: &Request| pools.iter().any(|pool| !request.need.takes(*pool));
            let is_alike = !self.sched.request(&next).is_some_and(wants_others);
            if is_alike && self.attempts.contains_key(key) && !self.attempts.contains_key(&next) {
                all.push(Holding { key: next, tenant: held.request.tenant.clone(), milli: Some(0), pools });
            }
        }
        let successors = all.len();
        for (key, allocation) in &self.allocations.all {
            let tenant = &allocation.row.birth.tenant;
            // An allocation with a clearance can start by itself until the backend has withdrawn it.
            let may_start = allocation.stage.is_open()
                || allocation.stage == Stage::Withdrawing && allocation.row.is_cleared;
            if !may_start
                || !self.has_cap(tenant)
                || all[..successors].binary_search_by_key(key, |one| one.key).is_ok()
            {
                continue;
            }
            let (milli, pools) = match (&allocation.row.counted, self.sched.request(key)) {
                (Some(counted), _) => (Some(counted.milli), self.pools_named(&counted.models)),
                // The allocation is older than the cap.
                (None, Some(request)) => (Some(charge_of(request)), models_of(&request.need).to_vec()),
                (None, None) => (None, Vec::new()),
            };
            all.push(Holding { key: *key, tenant: tenant.clone(), milli, pools });
        }
        all[successors..].sort_by_cached_key(|one| {
            let allocation = self.allocations.all.get(&one.key);
            let is_leaving = allocation.is_some_and(|a| !a.stage.is_open());
            let has_begun = allocation.is_some_and(|a| a.clearing.has_begun);
            let place =
                self.sched.request(&one.key).map(|request| (Reverse(request.priority), request.since));
            (one.milli.is_none() || is_leaving, !has_begun, place)
        });
        all
    }

    fn pools_named(&self, models: &[String]) -> Vec<u16> {
        let is_named = |model: &Option<String>| model.as_ref().is_some_and(|model| models.contains(model));
        (0..).zip(self.sched.books().pools()).filter(|(_, model)| is_named(model)).map(|(at, _)| at).collect()
    }

    fn models_in(&self, pools: &[u16]) -> Vec<String> {
        pools.iter().filter_map(|at| self.sched.books().pools().get(usize::from(*at))?.clone()).collect()
    }

    /// Why a request could never run under its tenant's caps. An older coordinator does not know them.
    pub(crate) fn cap_refuses(
        &self,
        cx: &Context,
        claim: &Claim,
        resources: &starling_model::Resources,
    ) -> Option<String> {
        let caps = self.caps.get(&claim.birth.tenant)?;
        let milli = gpu_share::milli(gpus_of(claim), claim.gpu_share);
        let mut nodes = self.rentals.with_spare(cx.cfg.nodes.clone());
        for cap in caps.iter().filter(|cap| cap.milli() < milli) {
            nodes.retain(|group| group.gpu_model.as_deref().is_some_and(|model| !cap.covers(model)));
            if !fits_empty(&nodes, claim.nodes, resources) {
                return Some(cap.too_small_for(milli));
            }
        }
        None
    }

    /// What a new allocation of a capped tenant would count, or `None` if the caps have no room for it.
    pub(crate) fn count_allocation(&mut self, cx: &Context, key: &AttemptKey) -> Option<CountedGpus> {
        self.count_caps(None);
        let request = self.sched.caps().narrow(key, self.sched.request(key)?)?;
        let counted =
            CountedGpus { milli: charge_of(&request), models: self.models_in(models_of(&request.need)) };
        let mut resources = self.requests.get(&key.job)?.claim.resources.clone();
        resources.gpu.clone_from(&counted.models);
        fits_empty(&self.rentals.with_spare(cx.cfg.nodes.clone()), request.ranks, &resources)
            .then_some(counted)
    }

    /// A request without the models that its caps leave no room on, or `None` if it must wait for a cap.
    pub(crate) fn within_caps(&mut self, key: &AttemptKey, request: &Request) -> Option<Request> {
        self.count_caps(None);
        self.sched.caps().narrow(key, request)
    }

    /// Why an attempt may not begin on these nodes. Its own offer no longer counts.
    pub(crate) fn exceeds_cap(
        &mut self,
        cx: &Context,
        key: &AttemptKey,
        spec: &JobSpec,
        request: &Request,
        shares: &[NodeShare],
    ) -> Option<String> {
        if !self.has_cap(&request.tenant) {
            return None;
        }
        if is_slurm(cx) == Some(true) && sbatch::may_take_unstated_gpus(spec) {
            return Some(caps::UNCOUNTED.into());
        }
        self.count_caps(Some(key));
        let pools = self.sched.pools_of(request, shares);
        let cap = self.sched.caps().exceeded(&request.tenant, &pools, charge_of(request));
        let why = cap.map(|cap| Cause::Cap.sentence(format_args!("of {cap} was taken by other jobs")));
        self.count_caps(None);
        why
    }

    /// Lets the backend give a capped tenant's job only the GPUs for which it is counted.
    pub(crate) fn confine_to_caps(&mut self, start: &mut StartCommand) {
        if !self.has_cap(&start.spec.tenant) {
            return;
        }
        reserved::HAS_GPU_QUOTA.set(&mut start.spec.env, &());
        self.count_caps(None);
        let counted = self.allocations.all.get(&start.key).and_then(|a| a.row.counted.as_ref());
        let open = self
            .sched
            .request(&start.key)
            .and_then(|request| self.sched.caps().open_pools(&start.key, request));
        let models = counted.map(|counted| counted.models.clone()).or_else(|| Some(self.models_in(&open?)));
        let accepted = self.sched.need_of(&start.spec.resources, start.spec.requirements.gpu_share).pools;
        if let Some(models) = models.filter(|models| (1..accepted.len()).contains(&models.len())) {
            start.spec.resources.gpu = models;
        }
    }

    /// Says which cap a request waits for, if any.
    pub(crate) fn cap_text(&self, key: &AttemptKey) -> Option<String> {
        if !self.sched.is_capped(key) {
            return None;
        }
        self.sched.caps().why_waits(key, self.sched.request(key)?)
    }
}
