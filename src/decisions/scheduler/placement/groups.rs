//! Assigns a job's task groups to clusters. The planner is a pure, deterministic function from a problem to a plan.
//!
//! Each group stays whole in one cluster, and all groups of a `sync` job share one cluster. Otherwise groups go where they
//! fit and their communication costs least. For each pair in different clusters, the cost counts the fraction of the link
//! that their traffic takes and the round-trip time in seconds. Overloading a link is allowed but costs a hundred times as
//! much, so it is chosen only when nothing else fits, and the plan reports it.

mod solver;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use starling_base::{Instant, PeerName, Span};
use starling_model::mesh::regions::{RegionLink, RegionLinks};
use starling_model::report::Liveness;
use starling_model::spec::{Communication, JobSpec, group_program};

pub use self::solver::{EXACT_MAX, Link, Plan, Problem};
use super::estimate;
use super::filter::{self, AcceptedModels};
use super::index::Index;
use super::site::{NodeShape, Site};
use crate::books;

/// The cost of a busy cluster, which is taken to mean an hour of waiting.
const BUSY: f64 = 10.0;

/// What counts as room at a cluster.
#[derive(Clone, Copy)]
enum CountedCapacity<'a> {
    /// The cluster's whole capacity, as if it were empty.
    Empty,
    /// The capacity that is free now.
    Free,
    /// The free capacity, plus what the job could preempt at clusters that are not in this set.
    Preemptible(&'a BTreeSet<PeerName>),
}

/// A plan for a job's groups, in names and figures.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct GroupPlan {
    /// Each group and its cluster; empty where the groups do not fit.
    pub groups: Vec<(String, PeerName)>,
    /// The traffic between groups in different clusters. Each entry has the two groups, the bytes per second, the
    /// fraction of the link that this takes (above 1, the link is overloaded), and the round-trip time.
    pub apart: Vec<(String, String, u64, f64, Span)>,
    /// Whether the plan is known to be optimal.
    pub exact: bool,
    /// The explanation, if there is no plan.
    pub why_not: Option<String>,
}

impl GroupPlan {
    /// Describes the plan, or why there is none, in one sentence.
    pub fn summary(&self) -> String {
        if let Some(why) = &self.why_not {
            return why.clone();
        }
        let mut by_cluster: std::collections::BTreeMap<&PeerName, Vec<&str>> =
            std::collections::BTreeMap::new();
        for (group, cluster) in &self.groups {
            by_cluster.entry(cluster).or_default().push(group);
        }
        let parts: Vec<String> = by_cluster.iter().map(|(c, g)| format!("{} at {c}", g.join(", "))).collect();
        let over = self.apart.iter().filter(|a| a.3 > 1.0).count();
        let over =
            if over > 0 { format!("; {over} links cannot carry their traffic") } else { String::new() };
        format!("would put {}{over}", parts.join("; "))
    }
}

/// Whether the ranks of these groups fit on nodes of these shapes, by best-fit-decreasing bin packing.
fn packs(needs: &[(&JobSpec, Vec<bool>)], groups: &[usize], shapes: &[NodeShape]) -> bool {
    let mut left: Vec<NodeShape> = Vec::new();
    for shape in shapes {
        for _ in 0..shape.count.min(4_096) {
            left.push(NodeShape { count: 1, ..shape.clone() });
        }
    }
    let mut order: Vec<usize> = groups.to_vec();
    order.sort_by_key(|g| std::cmp::Reverse((needs[*g].0.resources.gpus, needs[*g].0.resources.cpus)));
    for g in order {
        let (spec, accepted) = &needs[g];
        let need = &spec.resources;
        for _ in 0..spec.nodes {
            let good = |s: &&mut NodeShape| {
                let model = need.gpus == 0
                    || s.model.is_some_and(|m| accepted.get(usize::from(m)).copied().unwrap_or(false));
                model && s.gpus >= need.gpus && s.cpus >= need.cpus && s.memory >= need.memory
            };
            let Some(node) = left.iter_mut().filter(good).min_by_key(|s| s.gpus) else { return false };
            node.gpus -= need.gpus;
            node.cpus.0 -= need.cpus.0;
            node.memory.0 -= need.memory.0;
        }
    }
    true
}

/// Whether the cluster accepts placement requests, as far as this peer knows.
fn is_open(site: &Site, now: Instant) -> bool {
    let fresh = site.report().is_some_and(|r| {
        now.since(r.heard_at) <= filter::REPORT_AGE_MAX
            && r.queue.as_ref().is_some_and(|queue| queue.closed.is_none())
    });
    fresh && !site.member.draining && site.member.liveness == Liveness::Alive
}

/// The GPUs that the job's priority could preempt at a cluster.
fn preemptible(site: &Site, spec: &JobSpec) -> u64 {
    let queue = site.report().and_then(|report| report.queue.as_ref());
    let lower = queue.into_iter().flat_map(|queue| queue.gpus_reclaimable.range(..spec.priority));
    lower.map(|(_, gpus)| u64::from(*gpus)).sum()
}

impl Index {
    /// Plans a job's groups by the clusters' total capacity, and prefers clusters that have free GPUs.
    pub fn plan_groups(&self, spec: &JobSpec) -> GroupPlan {
        self.plan_among(spec, &|_| true, CountedCapacity::Empty)
    }

    /// Plans a job's groups among the clusters that accept placement requests now and that `may` allows. It tries the
    /// free capacity first, and then the total capacity. The flag is true if the plan fits in the free capacity.
    pub fn plan_groups_now(
        &self,
        spec: &JobSpec,
        may: &dyn Fn(&PeerName) -> bool,
        now: Instant,
    ) -> (GroupPlan, bool) {
        let open = |site: &Site| is_open(site, now) && may(&site.member.peer);
        let tight = self.plan_among(spec, &open, CountedCapacity::Free);
        match tight.why_not {
            None => (tight, true),
            Some(_) => (self.plan_among(spec, &open, CountedCapacity::Empty), false),
        }
    }

    /// A plan that also counts the GPUs of preemptible attempts of a lower priority as room, except at the `stalled` clusters.
    /// Reports do not say which models and nodes those are, so only the clusters can confirm the plan.
    pub fn plan_groups_preempting(
        &self,
        spec: &JobSpec,
        may: &dyn Fn(&PeerName) -> bool,
        stalled: &BTreeSet<PeerName>,
        now: Instant,
    ) -> Option<GroupPlan> {
        let open = |site: &Site| is_open(site, now) && may(&site.member.peer);
        // A plan is costly, and most jobs can preempt nothing.
        self.sites().iter().find(|site| preemptible(site, spec) > 0)?;
        Some(self.plan_among(spec, &open, CountedCapacity::Preemptible(stalled)))
            .filter(|plan| plan.why_not.is_none())
    }

    fn plan_among(&self, spec: &JobSpec, open: &dyn Fn(&Site) -> bool, counts: CountedCapacity) -> GroupPlan {
        let tight = !matches!(counts, CountedCapacity::Empty);
        let groups = &spec.groups.list;
        let specs: Vec<JobSpec> = groups.iter().map(|group| group_program::spec_of(spec, group)).collect();
        let names = self.model_names();
        let needs: Vec<(&JobSpec, Vec<bool>)> = specs
            .iter()
            .map(|s| (s, names.iter().map(|m| books::model_does(Some(m), &s.resources)).collect()))
            .collect();
        let runs = |site: &Site, (group, accepted): &(&JobSpec, Vec<bool>)| {
            let mut good = site.report().is_some_and(|r| r.capacity.is_some());
            filter::hard(group, site, &AcceptedModels(accepted), names, &mut |_| {
                good = false;
                false
            });
            good
        };
        // The clusters that could run at least one group, and for each of them which groups those are.
        let (sites, allowed): (Vec<&Site>, Vec<Vec<bool>>) = self
            .sites()
            .iter()
            .filter(|site| open(site))
            .map(|site| (site, needs.iter().map(|need| runs(site, need)).collect::<Vec<_>>()))
            .filter(|(_, groups)| groups.contains(&true))
            .unzip();
        let transfers = self.transfer_hours(spec, &sites);
        let number = |name: &str| groups.iter().position(|g| g.name == name);
        let traffic: Vec<(usize, usize, f64)> = spec
            .groups
            .traffic
            .iter()
            .filter_map(|t| Some((number(&t.from)?, number(&t.to)?, t.rate.0 as f64)))
            .filter(|(a, b, _)| a != b && spec.communication != Communication::None)
            .collect();
        let busy = |g: usize, s: usize| {
            let (spec, accepted) = &needs[g];
            let free = AcceptedModels(accepted).sum(&sites[s].gpus_free);
            let price = sites[s].report().and_then(|r| r.capacity.as_ref()).map_or(0, |c| c.price_milli);
            // The weights rank free capacity above a short network distance, and that above a low price.
            let price = price as f64 / 1e3 * spec.gpus_total() as f64 * 1e-6;
            price + BUSY * transfers[g][s] + if free >= spec.gpus_total() { 0.0 } else { BUSY }
        };
        let by_region = RegionLinks::of(self.sites().iter().map(|site| &site.member));
        let link = |a: usize, b: usize| {
            self.link(sites[a], sites[b], by_region.between(&sites[a].member, &sites[b].member))
        };
        // Each group must fit in the free GPUs of its models, and all groups together in the cluster's free GPUs.
        let free = |s: usize, there: &[usize]| {
            let sum = |of: &[(u16, u32)]| of.iter().map(|(_, n)| u64::from(*n)).sum::<u64>();
            let more = match counts {
                CountedCapacity::Preemptible(stalled) if !stalled.contains(&sites[s].member.peer) => {
                    preemptible(sites[s], spec)
                }
                _ => 0,
            };
            let each = |g: &usize| {
                AcceptedModels(&needs[*g].1).sum(&sites[s].gpus_free) + more >= needs[*g].0.gpus_total()
            };
            let all: u64 = there.iter().map(|g| needs[*g].0.gpus_total()).sum();
            all <= sum(&sites[s].gpus_free).saturating_sub(sites[s].taken) + more && there.iter().all(each)
        };
        // The solver asks about the same cluster and groups many times, so the answers are cached.
        let known = std::cell::RefCell::new(std::collections::BTreeMap::<(usize, u64), bool>::new());
        let room = |s: usize, there: &[usize]| {
            let set = there.iter().fold(0u64, |set, g| set | 1 << g);
            if let Some(fits) = known.borrow().get(&(s, set)) {
                return *fits;
            }
            // Free GPUs are no gain if the data takes longer to reach them than others take to become free.
            let most = if tight { 1.0 } else { f64::MAX };
            let reached = there.iter().all(|g| allowed[s][*g] && transfers[*g][s] <= most);
            let fits = reached
                && (!tight || free(s, there))
                && packs(&needs, there, &sites[s].shapes)
                && super::caps::admit_together(
                    sites[s],
                    &Vec::from_iter(there.iter().map(|g| &needs[*g])),
                    names,
                );
            known.borrow_mut().insert((s, set), fits);
            fits
        };
        let problem = Problem {
            groups: groups.len(),
            sites: sites.len(),
            traffic: &traffic,
            together: spec.communication == Communication::Sync,
            cost: &busy,
            link: &link,
            room: &room,
        };
        let Some(plan) = problem.solve() else {
            let one =
                if problem.together { "into one cluster, as communication: sync wants" } else { "anywhere" };
            let mut why = format!("the {} groups do not fit {one}", groups.len());
            let homeless = (0..groups.len()).find(|g| allowed.iter().all(|at_site| !at_site[*g]));
            let all = Vec::from_iter(&needs);
            if let Some(site) = sites.iter().find(|site| !super::caps::admit_together(site, &all, names)) {
                why += &format!("; together they exceed the tenant's cap at {}", site.member.peer);
            }
            if let Some((g, site)) = homeless.zip(sites.first()) {
                filter::hard(needs[g].0, site, &AcceptedModels(&needs[g].1), names, &mut |reason| {
                    why += &format!(
                        "; no cluster can run group {} ({}: {reason})",
                        groups[g].name, site.member.peer
                    );
                    false
                });
            }
            return GroupPlan { why_not: Some(why), ..GroupPlan::default() };
        };
        let apart =
            traffic.iter().filter(|(a, b, _)| plan.sites[*a] != plan.sites[*b]).map(|(a, b, rate)| {
                let link = link(plan.sites[*a], plan.sites[*b]);
                let share = rate * 8.0 / link.bps.max(1.0);
                let from = groups[*a].name.clone();
                let to = groups[*b].name.clone();
                (from, to, *rate as u64, share, estimate::span(link.rtt_s))
            });
        GroupPlan {
            groups: groups
                .iter()
                .zip(&plan.sites)
                .map(|(g, s)| (g.name.clone(), sites[*s].member.peer.clone()))
                .collect(),
            apart: apart.collect(),
            exact: plan.exact,
            why_not: None,
        }
    }

    /// For each group and site, the hours until the group's stored datasets would be there. It is infinite where they
    /// do not fit in the cache.
    ///
    /// Shards are dealt out only once the plan is made. Here, each group stands for an equal run of the shards, sorted by
    /// their holders, which draws the groups to the clusters in proportion to the bytes that these keep.
    fn transfer_hours(&self, spec: &JobSpec, sites: &[&Site]) -> Vec<Vec<f64>> {
        let groups = spec.groups.list.len();
        if spec.datasets().is_empty() {
            return vec![vec![0.0; sites.len()]; groups];
        }
        let mut shards: Vec<_> = spec.shards().collect();
        shards.sort_by_key(|shard| &shard.holders);
        let total: f64 = shards.iter().map(|shard| shard.tree.bytes.0 as f64).sum();
        let mut before = 0.0;
        let mut readers = std::collections::BTreeMap::new();
        for shard in shards {
            let bytes = shard.tree.bytes.0 as f64;
            readers.insert(&shard.entry, ((before + bytes / 2.0) / total.max(1.0) * groups as f64) as usize);
            before += bytes;
        }
        let wanted = estimate::wanted(spec, self.sites(), |name| self.place(name));
        let hours = |group: usize, site: &Site| {
            let own = |want: &&estimate::NeededData| {
                want.stored.is_some() && readers.get(&want.name).is_none_or(|g| *g == group)
            };
            let at = self.place(&site.member.peer).unwrap_or(usize::MAX);
            let transfers = estimate::transfers(wanted.iter().filter(own), self.sites(), at);
            if transfers.absent.is_some() { f64::INFINITY } else { transfers.awaited.as_secs_f64() / 3_600.0 }
        };
        (0..groups).map(|group| sites.iter().map(|site| hours(group, site)).collect()).collect()
    }

    /// The link between two clusters as either end measured it, or else the typical one between their regions. An
    /// unknown one is slow and far.
    fn link(&self, a: &Site, b: &Site, typical: Option<RegionLink>) -> Link {
        let seen = |x: &Site, y: &Site| {
            x.report()
                .and_then(|r| r.links.iter().find(|l| l.to == y.member.peer && l.is_measured()).cloned())
        };
        let samples = [seen(a, b), seen(b, a)];
        let known = || samples.iter().flatten();
        let bps = known().filter_map(|l| l.bandwidth_bps).min().or(typical.and_then(|l| l.bandwidth_bps));
        let bps = bps.unwrap_or(estimate::BANDWIDTH_ASSUMED);
        let rtt = known().map(|l| l.rtt_us).max().or(typical.map(|l| l.rtt_us)).unwrap_or(200_000);
        Link { bps: bps as f64, rtt_s: rtt as f64 / 1e6 }
    }
}
