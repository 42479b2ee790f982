//! Works out how many machines the waiting jobs need from the cluster's pools, and tells the backend.
//!
//! The pools stay out of the allocation table, so nothing is offered before a machine has joined. A plan lays the queue
//! over copies of the free nodes and of the pools. Nothing is on disk, because requests are repeated with their permits.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Bytes, MilliCpu};
use starling_model::feature::Feature;
use starling_model::on_demand::pool_of;
use starling_model::report::labels;
use starling_model::staging::Part;
use starling_model::tenant::{Amount, shortfall};
use starling_model::{NodeCapacity, Resources};
use starling_protocol::api::NodeShare;
use starling_protocol::data::DataCommand;
use starling_protocol::message::Terms;
use starling_protocol::on_demand::{Demand, PoolDemand, PoolTrouble, rental_part};
use starling_scheduler::books::{Books, block_of};
use starling_scheduler::schedule::Request;

use super::requests::QueuedRequest;
use super::*;

/// Requests that arrive within this time share a plan.
const PLAN_AFTER: Span = Span::millis(50);
/// A plan looks at this many requests, and places this many ranks.
const REQUESTS_MAX: usize = 512;
const RANKS_MAX: u64 = 8_192;

#[derive(Debug, Default)]
pub(crate) struct Rentals {
    /// How many machines each pool could add.
    spare: BTreeMap<String, u32>,
    troubles: BTreeMap<String, PoolTrouble>,
    due: Option<Instant>,
    /// What the backend and the coordinators were told last.
    demand: Demand,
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

    /// The same groups as if the pools had added all of their machines.
    pub(super) fn with_spare(&self, mut groups: Vec<NodeCapacity>) -> Vec<NodeCapacity> {
        for group in &mut groups {
            group.count += pool_of(group).and_then(|pool| self.spare.get(pool)).copied().unwrap_or(0);
        }
        groups
    }

    pub(super) fn part(&self, job: &JobId) -> Option<&Part> {
        self.parts.get(job)
    }
}

/// The room that a plan has left.
struct Plan {
    existing: Books,
    new: Books,
}

impl Plan {
    /// Takes the job's shares of existing and of new machines, or nothing unless all of its ranks fit.
    fn place(&mut self, request: &Request) -> Option<[Vec<NodeShare>; 2]> {
        let (need, mut old) = (&request.need, Vec::new());
        // Nobody knows in which racks new machines will be.
        if block_of(need).is_some() {
            return None;
        }
        while old.len() < request.ranks as usize
            && let Some(share) = self.existing.fit(1, need)
        {
            self.existing.take(&share, need);
            old.extend(share);
        }
        let rest = request.ranks - old.len() as u32;
        let Some(new) = (if rest == 0 { Some(Vec::new()) } else { self.new.fit(rest, need) }) else {
            self.existing.give(&old, need);
            return None;
        };
        self.new.take(&new, need);
        Some([old, new])
    }

    fn undo(&mut self, [old, new]: &[Vec<NodeShare>; 2], request: &Request) {
        self.existing.give(old, &request.need);
        self.new.give(new, &request.need);
    }
}

/// A group is asked of one cluster at a time. An older coordinator gives no permits, but has one primary request.
fn is_permitted(cx: &Context, QueuedRequest { terms, coordinator, .. }: &QueuedRequest) -> bool {
    let is_older = cx.view.supports(coordinator, Feature::OnDemand).is_no();
    terms.gathers || terms.needs.as_ref().is_some_and(|needs| needs.may_rent) || is_older && !terms.lean
}

/// Refuses a job that has not opted in, before anything is fetched for it. Its coordinator may not know that it must.
pub(super) fn lacks_opt_in(cx: &Context, terms: &Terms) -> Option<String> {
    let own = cx.view.members.get(&cx.cfg.name)?.report.as_ref()?.capacity.as_ref()?;
    let has_opted_in = terms.needs.as_ref().is_some_and(|needs| needs.opts_in);
    labels::opt_in(own).filter(|_| !has_opted_in).map(|_| "takes only jobs that opt in".into())
}

impl Executor {
    pub fn on_pool_troubles(&mut self, cx: &mut Context, troubles: BTreeMap<String, PoolTrouble>) {
        self.rentals.troubles = troubles;
        self.plan_rentals_soon(cx);
    }

    pub(super) fn plan_rentals_soon(&mut self, cx: &mut Context) {
        if self.rentals.has_pools() && self.rentals.due.is_none() {
            self.rentals.due = Some(cx.now.mono + PLAN_AFTER);
            cx.timer_in(PLAN_AFTER, Timer::Offers);
        }
    }

    /// The pools' machines as an empty table. A pool in trouble has only those that it is starting, unless `all`.
    fn new_machines(&self, cx: &Context, all: bool) -> Books {
        let spare = |group: &NodeCapacity| {
            let pool = pool_of(group)?;
            let trouble = self.rentals.troubles.get(pool).filter(|_| !all);
            Some(trouble.map_or(u32::MAX, |trouble| trouble.starting).min(*self.rentals.spare.get(pool)?))
        };
        let group = |group: &NodeCapacity| NodeCapacity { count: spare(group).unwrap_or(0), ..group.clone() };
        self.sched.books().renewed(&Vec::from_iter(cx.cfg.nodes.iter().map(group)))
    }

    /// Whether new machines alone could run this request.
    pub(super) fn could_rent_for(&self, cx: &Context, request: &Request) -> bool {
        self.rentals.has_pools()
            && Plan { existing: Books::default(), new: self.new_machines(cx, false) }.place(request).is_some()
    }

    /// Makes a plan if one is due, and says what has changed.
    pub(super) fn plan_rentals(&mut self, cx: &mut Context, gates: &mut Gates) {
        if self.rentals.due.take_if(|due| *due <= cx.now.mono).is_none() {
            return;
        }
        let (mut kept, mut new) = (BTreeSet::new(), BTreeSet::new());
        // A closure may last only a moment, so the permits stay where they are.
        if self.closed_for(cx.disk_full, gates.quota).is_none() {
            let parts = self.plan(cx, &mut kept, &mut new);
            let old = std::mem::replace(&mut self.rentals.parts, parts);
            let jobs: BTreeSet<JobId> = old.keys().chain(self.rentals.parts.keys()).copied().collect();
            for job in jobs {
                if old.get(&job) != self.rentals.part(&job) && !self.offers.contains_key(&job) {
                    self.tell_place(cx, gates.keeping, job, false);
                }
            }
        }
        let key = |(job, offer): (&JobId, &requests::HeldOffer)| AttemptKey { job: *job, epoch: offer.epoch };
        let offered = self.offers.iter().filter_map(|offer| self.sched.running().get(&key(offer)));
        let promised = self.sched.promises().iter().map(|promise| &promise.shares);
        kept.extend(offered.map(|held| &held.shares).chain(promised).flatten().map(|share| share.node));
        let of_pool = |(pool, spare): (&String, &u32)| {
            let wanted = new.iter().filter(|(own, _)| own == pool).count() as u32;
            (pool.clone(), PoolDemand { spare: *spare, wanted })
        };
        let demand = Demand { pools: self.rentals.spare.iter().map(of_pool).collect(), kept };
        if demand != self.rentals.demand {
            self.rentals.demand.clone_from(&demand);
            cx.out.push(Output::Data(DataCommand::Rent(demand)));
        }
    }

    /// Finds the existing and the new machines that jobs with a permit would get, and what each coordinator is told.
    fn plan(
        &self,
        cx: &Context,
        kept: &mut BTreeSet<u32>,
        new: &mut BTreeSet<(String, u32)>,
    ) -> BTreeMap<JobId, Part> {
        let mut parts = BTreeMap::new();
        if self.requests.is_empty() {
            return parts;
        }
        let mut plan = Plan { existing: self.sched.books().clone(), new: self.new_machines(cx, false) };
        // Most jobs cannot have the buffer's GPUs.
        let spare_gpu =
            self.sched.need(&Resources { gpus: 1, gpu: Vec::new(), cpus: MilliCpu(0), memory: Bytes(0) });
        for _ in 0..self.sched.buffer().0 {
            let Some(share) = plan.existing.fit(1, &spare_gpu) else { break };
            plan.existing.take(&share, &spare_gpu);
            kept.extend(share.iter().map(|share| share.node));
        }
        let pool_at = |books: &Books, share: &NodeShare| {
            let group = cx.cfg.nodes.get(usize::from(books.nodes().get(share.node as usize)?.group))?;
            pool_of(group).map(str::to_owned)
        };
        let mut untroubled = (!self.rentals.troubles.is_empty())
            .then(|| Plan { existing: plan.existing.clone(), new: self.new_machines(cx, true) });
        let (mut planned, mut seen_of_line, mut ranks) =
            (BTreeMap::<&str, Amount>::new(), BTreeMap::new(), 0);
        let queue = self.sched.in_order(cx.now.mono).map(|key| key.job).chain(self.blocked.iter().copied());
        for (job, waiting) in queue.take(REQUESTS_MAX).filter_map(|job| Some((job, self.requests.get(&job)?)))
        {
            let QueuedRequest { claim, terms, .. } = waiting;
            // One seeks room for a job that still runs, and the other is making room by preemption.
            if terms.lean && terms.earmark || self.sched.pinned().any(|key| key.job == job) {
                continue;
            }
            let (request, has_permit) = (self.queue_entry(cx, claim, terms), is_permitted(cx, waiting));
            // The dormant jobs of a line go where the last of its requests goes.
            let dormant = waiting.line().map_or(0, |line| {
                let seen: &mut usize = seen_of_line.entry(line.clone()).or_default();
                *seen += 1;
                self.lines.dormant_behind(&line, *seen)
            });
            for nth in 0..=dormant {
                let of_tenant = planned.entry(&claim.birth.tenant).or_insert(Amount::ZERO);
                let quota = self.room.limiting(claim).map(|room| (room, room.amount(claim)));
                let exceeds = |(room, amount): (&crate::quota::TenantRoom, Amount)| {
                    shortfall(room.ceiling, room.used.plus(room.elsewhere).plus(*of_tenant), amount).is_some()
                };
                if ranks >= RANKS_MAX || quota.is_some_and(exceeds) {
                    break;
                }
                let Some(shares) = plan.place(&request) else {
                    let trouble = untroubled.as_mut().filter(|_| nth == 0).and_then(|all| {
                        let shares = all.place(&request)?;
                        all.undo(&shares, &request);
                        shares[1]
                            .iter()
                            .find_map(|share| self.rentals.troubles.get(&pool_at(&all.new, share)?))
                    });
                    parts.extend(trouble.map(|trouble| (job, part(PartState::Fails, &trouble.why))));
                    break;
                };
                if !has_permit || waiting.blocked {
                    plan.undo(&shares, &request);
                    parts.extend((!shares[1].is_empty()).then(|| (job, part(PartState::Waits, ""))));
                    break;
                }
                ranks += u64::from(request.ranks);
                quota.into_iter().for_each(|(_, amount)| *of_tenant = of_tenant.plus(amount));
                kept.extend(shares[0].iter().map(|share| share.node));
                new.extend(
                    shares[1].iter().filter_map(|share| Some((pool_at(&plan.new, share)?, share.node))),
                );
                // The part also stays while the machine that has joined is being offered, so that no other cluster rents.
                let state = if shares[1].is_empty() { PartState::There } else { PartState::Comes };
                parts.entry(job).or_insert_with(|| part(state, ""));
            }
        }
        parts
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
