//! Works out how many machines the waiting jobs need from the cluster's cloud pools, and tells the backend.
//!
//! The pools stay out of the allocation table, so nothing is offered before a machine has joined. A plan packs the
//! queue onto copies of the free nodes and of the pools. Machines are started only for a request with a permit, which a
//! job's coordinator gives to one cluster at a time. Nothing is on disk, because requests are repeated with their
//! permits.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::text::{WORDS_MAX, words};
use starling_base::{Bytes, Instant, JobId, MilliCpu, Span};
use starling_model::files::staging::{Part, PartState};
use starling_model::mesh::feature::Feature;
use starling_model::quotas::tenant::{Amount, shortfall};
use starling_model::report::labels;
use starling_model::resources::on_demand::pool_of;
use starling_model::{NodeCapacity, Resources};
use starling_protocol::api::{AttemptKey, Output};
use starling_protocol::data::DataCommand;
use starling_protocol::message::Terms;
use starling_protocol::on_demand::{Demand, PoolDemand, PoolTrouble, rental_part};
use starling_scheduler::books::{Need, models_of};
use starling_scheduler::schedule::Request;
use starling_scheduler::schedule::caps::charge_of;

use super::rental_plan::{Budget, Plan, Supply, Unplaced};
use crate::executor::requests::QueuedRequest;
use crate::executor::{Context, Executor, Gates, Timer, requests};

/// Requests that arrive within this time share a plan.
const PLAN_AFTER: Span = Span::millis(50);
/// A plan looks at this many requests, and places this many ranks.
const REQUESTS_MAX: usize = 512;
const RANKS_MAX: u64 = 8_192;

/// The state of the pools, and the outcome of the last plan.
#[derive(Debug, Default)]
pub(crate) struct Rentals {
    /// How many machines each pool could add.
    spare: BTreeMap<String, u32>,
    troubles: BTreeMap<String, PoolTrouble>,
    due: Option<Instant>,
    /// The demand that was last sent to the backend.
    demand: Demand,
    /// The status of each job's machines, as reported to its coordinator.
    parts: BTreeMap<JobId, Part>,
}

impl Rentals {
    /// Takes the pools' machines out of a list of nodes. Their groups stay, so that requests know their GPU models.
    pub fn take_pools(&mut self, nodes: &mut [NodeCapacity]) {
        let take =
            |group: &mut NodeCapacity| Some((pool_of(group)?.to_owned(), std::mem::take(&mut group.count)));
        self.spare = nodes.iter_mut().filter_map(take).collect();
    }

    pub fn has_pools(&self) -> bool {
        !self.spare.is_empty()
    }

    /// Enlarges these node groups as if the pools had added all of their machines.
    pub(crate) fn with_spare(&self, mut groups: Vec<NodeCapacity>) -> Vec<NodeCapacity> {
        for group in &mut groups {
            group.count += pool_of(group).and_then(|pool| self.spare.get(pool)).copied().unwrap_or(0);
        }
        groups
    }

    pub(crate) fn part(&self, job: &JobId) -> Option<&Part> {
        self.parts.get(job)
    }
}

/// Whether machines may be started for a request. A group's request always may, because it goes to only one cluster. An
/// older coordinator gives no permits, so its primary request counts as having one.
fn is_permitted(cx: &Context, QueuedRequest { terms, coordinator, .. }: &QueuedRequest) -> bool {
    let is_older = cx.view.supports(coordinator, Feature::OnDemand).is_no();
    terms.gathers || terms.needs.as_ref().is_some_and(|needs| needs.may_rent) || is_older && !terms.lean
}

/// Refuses a job that has not opted in, before anything is fetched for it. Its coordinator may not know that it must.
pub(crate) fn lacks_opt_in(cx: &Context, terms: &Terms) -> Option<String> {
    let own = cx.view.members.get(&cx.cfg.name)?.report.as_ref()?.capacity.as_ref()?;
    let has_opted_in = terms.needs.as_ref().is_some_and(|needs| needs.opts_in);
    (labels::opt_in(own).is_some() && !has_opted_in).then(|| "takes only jobs that opt in".into())
}

impl Executor {
    pub fn on_pool_troubles(&mut self, cx: &mut Context, troubles: BTreeMap<String, PoolTrouble>) {
        self.rentals.troubles = troubles;
        self.plan_rentals_soon(cx);
    }

    pub(crate) fn plan_rentals_soon(&mut self, cx: &mut Context) {
        if self.rentals.has_pools() && self.rentals.due.is_none() {
            self.rentals.due = Some(cx.now.mono + PLAN_AFTER);
            cx.timer_in(PLAN_AFTER, Timer::Offers);
        }
    }

    /// Lists what the pools could add. A failing pool has only the machines that it is starting, unless `all` is set.
    fn supplies(&self, cx: &Context, all: bool) -> Vec<Supply> {
        let pools = self.pools(cx);
        let one_of_each =
            |group: &NodeCapacity| NodeCapacity { count: pool_of(group).is_some().into(), ..group.clone() };
        let samples = self.sched.books().renewed(&Vec::from_iter(cx.cfg.nodes.iter().map(one_of_each)));
        let mut supplies = Vec::new();
        for machine in samples.nodes() {
            let group = &cx.cfg.nodes[usize::from(machine.group)];
            let Some((pool, &spare)) = pool_of(group).and_then(|pool| self.rentals.spare.get_key_value(pool))
            else {
                continue;
            };
            let asked = self.rentals.demand.pools.get(pool);
            // Machines that have joined since the last plan are no longer spare.
            let starting =
                asked.map_or(0, |asked| asked.wanted.saturating_sub(asked.spare.saturating_sub(spare)));
            let count = match self.rentals.troubles.get(pool) {
                Some(trouble) if !all => trouble.starting.min(spare),
                _ => spare,
            };
            let price_milli = pools.of_group(group).map_or(0, |terms| terms.price_milli);
            supplies.push(Supply {
                pool: pool.clone(),
                machine: machine.clone(),
                count,
                starting,
                price_milli,
            });
        }
        supplies
    }

    /// Whether new machines could replace the nodes that a running attempt has lost.
    pub(crate) fn could_rent_for(&self, cx: &Context, key: &AttemptKey) -> bool {
        if !self.rentals.has_pools() {
            return false;
        }
        let Some(held) = self.sched.running().get(key) else { return false };
        let mut existing = self.sched.books().clone();
        existing.give(&held.shares, &held.request.need);
        let placed = Plan::new(existing, self.supplies(cx, false)).place(&held.request, Budget::default());
        placed.is_ok_and(|placed| !placed.new.is_empty())
    }

    /// Makes a plan if one is due, and reports changes to the coordinators and the backend.
    pub(crate) fn plan_rentals(&mut self, cx: &mut Context, gates: &mut Gates) {
        if self.rentals.due.take_if(|due| *due <= cx.now.mono).is_none() {
            return;
        }
        let mut kept = BTreeSet::new();
        let mut plan = Plan::new(self.sched.books().clone(), self.supplies(cx, false));
        // The cluster may be closed only for a moment, so the coordinators are not told to move their permits.
        if self.closed_for(cx.disk_full, gates.quota).is_none() {
            let parts = self.plan(cx, &mut plan, &mut kept);
            let old = std::mem::replace(&mut self.rentals.parts, parts);
            let jobs: BTreeSet<JobId> = old.keys().chain(self.rentals.parts.keys()).copied().collect();
            for job in jobs {
                if old.get(&job) != self.rentals.part(&job) && !self.offers.contains_key(&job) {
                    self.tell_position(cx, gates.reservations, job, false);
                }
            }
        }
        let key = |(job, offer): (&JobId, &requests::HeldOffer)| AttemptKey { job: *job, epoch: offer.epoch };
        let offered = self.offers.iter().filter_map(|offer| self.sched.running().get(&key(offer)));
        let promised = self.sched.promises().iter().map(|promise| &promise.shares);
        kept.extend(offered.map(|held| &held.shares).chain(promised).flatten().map(|share| share.node));
        let of_pool = |(pool, spare): (&String, &u32)| {
            (pool.clone(), PoolDemand { spare: *spare, wanted: plan.wanted_of(pool) })
        };
        let demand = Demand { pools: self.rentals.spare.iter().map(of_pool).collect(), kept };
        if demand != self.rentals.demand {
            self.rentals.demand.clone_from(&demand);
            cx.out.push(Output::Data(DataCommand::Rent(demand)));
        }
    }

    /// The waiting jobs that a plan looks at, in their order. Each has the number of jobs that it stands for.
    fn plannable(&self, cx: &Context) -> Vec<(JobId, &QueuedRequest, Request, u64)> {
        let mut all = Vec::new();
        let mut seen_of_line = BTreeMap::new();
        let queue = self.sched.in_order(cx.now.mono).map(|key| key.job).chain(self.blocked.iter().copied());
        for job in queue.take(REQUESTS_MAX) {
            let Some(waiting @ QueuedRequest { claim, terms, .. }) = self.requests.get(&job) else {
                continue;
            };
            // Skip a relocation's request, whose job still runs, and a request that is making room by preemption.
            if terms.lean && terms.earmark || self.sched.pinned().any(|key| key.job == job) {
                continue;
            }
            // Dormant jobs, which wait behind equal jobs without requests of their own, are planned together with the
            // last request in front of them.
            let dormant = waiting.line().map_or(0, |line| {
                let seen: &mut usize = seen_of_line.entry(line.clone()).or_default();
                *seen += 1;
                self.lines.dormant_behind(&line, *seen)
            });
            all.push((job, waiting, self.queue_entry(cx, claim, terms), 1 + dormant));
        }
        all
    }

    /// Finds the existing and the new machines that jobs with a permit would get, and what each coordinator is told.
    fn plan(&self, cx: &Context, plan: &mut Plan, kept: &mut BTreeSet<u32>) -> BTreeMap<JobId, Part> {
        let mut parts = BTreeMap::new();
        if self.requests.is_empty() {
            return parts;
        }
        // The buffer of idle GPUs is set aside first, because most jobs may not use it.
        let spare_gpu =
            self.sched.need(&Resources { gpus: 1, gpu: Vec::new(), cpus: MilliCpu(0), memory: Bytes(0) });
        for _ in 0..self.sched.buffer().0 {
            let Some(share) = plan.existing.fit(1, &spare_gpu) else { break };
            plan.existing.take(&share, &spare_gpu);
            kept.extend(share.iter().map(|share| share.node));
        }
        let mut untroubled = (!self.rentals.troubles.is_empty())
            .then(|| Plan::new(plan.existing.clone(), self.supplies(cx, true)));
        let queue = self.plannable(cx);
        let mut alike = BTreeMap::<&Need, u64>::new();
        for (_, _, request, jobs) in &queue {
            *alike.entry(&request.need).or_default() += jobs * u64::from(request.ranks);
        }
        let mut planned = BTreeMap::<&str, Amount>::new();
        let mut caps = self.sched.caps().clone();
        let mut ranks = 0;
        for (job, waiting, request, jobs) in &queue {
            let QueuedRequest { claim, terms, .. } = waiting;
            let price_max_milli = terms.needs.as_ref().and_then(|needs| needs.price_max_milli);
            for nth in 0..*jobs {
                let of_tenant = planned.entry(&claim.birth.tenant).or_insert(Amount::ZERO);
                let quota = self.room.limiting(claim).map(|room| (room, room.amount(claim)));
                let exceeds = |(room, amount): (&crate::quotas::TenantRoom, Amount)| {
                    shortfall(room.ceiling, room.used.plus(room.elsewhere).plus(*of_tenant), amount).is_some()
                };
                if ranks >= RANKS_MAX || quota.is_some_and(exceeds) {
                    break;
                }
                let unplaced = alike.entry(&request.need).or_default();
                let Some(request) = &caps.narrow(&waiting.key(*job), request) else { break };
                // Only as many ranks share a machine as the tenant's quota lets run at once.
                let allowed = quota.and_then(|(room, _)| {
                    let left =
                        room.ceiling[0]?.saturating_sub(room.used.plus(room.elsewhere).plus(*of_tenant).gpus);
                    left.saturating_mul(1_000)
                        .checked_div(u64::from(request.need.gpus) * u64::from(request.need.milli))
                });
                let budget = Budget { alike: allowed.unwrap_or(u64::MAX).min(*unplaced), price_max_milli };
                let placed = match plan.place(request, budget) {
                    Ok(placed) => placed,
                    Err(_) if nth > 0 => break,
                    Err(why) => {
                        let text = self.why_unplanned(why, untroubled.as_mut(), request, budget);
                        parts.extend(text.map(|text| (*job, part(PartState::Fails, &text))));
                        break;
                    }
                };
                if !is_permitted(cx, waiting) || waiting.blocked {
                    plan.undo(&placed, request);
                    parts.extend((!placed.new.is_empty()).then(|| (*job, part(PartState::Waits, ""))));
                    break;
                }
                ranks += u64::from(request.ranks);
                *unplaced -= u64::from(request.ranks);
                caps.charge(&request.tenant, models_of(&request.need), charge_of(request));
                if let Some((_, amount)) = quota {
                    *of_tenant = of_tenant.plus(amount);
                }
                kept.extend(placed.existing.iter().map(|share| share.node));
                // A status is also reported while a new machine is being offered, so that no other cluster rents one.
                let state = if placed.new.is_empty() { PartState::There } else { PartState::Comes };
                parts.entry(*job).or_insert_with(|| part(state, ""));
            }
        }
        parts
    }

    /// Why no machine is started for a request, unless the pools are simply full. `untroubled` has all their machines.
    fn why_unplanned(
        &self,
        why: Unplaced,
        untroubled: Option<&mut Plan>,
        request: &Request,
        budget: Budget,
    ) -> Option<String> {
        if let Some(all) = untroubled
            && let Ok(placed) = all.place(request, budget)
        {
            let trouble = placed.new.iter().find_map(|share| self.rentals.troubles.get(all.pool_of(share)));
            all.undo(&placed, request);
            return trouble.map(|trouble| trouble.why.clone());
        }
        let Unplaced::TooExpensive(milli) = why else { return None };
        let usd = milli as f64 / 1e3;
        Some(format!(
            "too few jobs would share it: at {usd:.2} USD per GPU hour, it would exceed the job's price_max"
        ))
    }
}

fn part(state: PartState, why: &str) -> Part {
    let note = match state {
        PartState::Comes => "it waits for machines that are being started; see `starling node list`".into(),
        PartState::Fails => words(&format!("no machine is started for it now, because {why}"), WORDS_MAX),
        PartState::Waits => {
            "it could start machines for the job, once no cluster has room and the job's data is there".into()
        }
        _ => String::new(),
    };
    Part { state, note, ..rental_part() }
}
