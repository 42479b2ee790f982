//! Chooses which free nodes a job gets: by the tightest set of GPUs, then least fragmentation, then the fullest node.
//!
//! **Fragmentation** (after "Beware of Fragmentation", FGD, ATC 2023) is the expected amount of a node's free GPU capacity
//! that a request drawn from the recent mix could not use, in thousandths of a GPU. A request without GPUs can use none of
//! it. The node whose fragmentation grows least is chosen.
//!
//! **Scarce models** cost extra, so that a request which can run on several models leaves alone those that others have named.

use std::collections::BTreeMap;

use starling_base::CompactSort;
use starling_model::resources::topology::Topology;

use crate::books::{Books, Need, NodeShare, NodeState, WHOLE, block_of};
use crate::placement::scarcity::{DEMAND_PRIOR, SCARCITY_MAX};

/// The most kinds of requests that a [`Mix`] remembers.
const KINDS_MAX: usize = 64;
/// The most fitting nodes that are compared for one rank. The fullest are compared first.
const COMPARED_MAX: usize = 4_096;
/// The most ranks for which nodes are compared. A larger gang takes whole nodes anyway, so it gets the fullest that
/// fit.
const RANKS_COMPARED_MAX: u32 = 64;
/// The most nodes that are searched for a set of closely connected GPUs.
const TIGHT_MAX: usize = 16;
/// The step to which fragmentation is rounded, in thousandths of a GPU. Among nodes that are then equal, the fullest is
/// taken: the mix is only an estimate, so small differences should not outweigh tight packing.
/// docs/development/evaluations.md#packing has the measurements.
const STEP: i128 = 40;
/// The total weight of requests at which the mix halves all of its counts, so that old requests fade.
const MIX_HALVING_WEIGHT: u64 = 4_096;
/// The penalty for taking a GPU of a model that is about to be used up by requests that name it. It is expressed as the
/// fraction of that GPU that counts as lost to fragmentation.
const SCARCITY_COST: f64 = 0.15;
/// The sizes and models of recent requests, with their frequencies.
#[derive(Debug, Clone, Default)]
pub struct Mix {
    /// The weight of each kind of request. A kind with GPUs and no pools runs on any model.
    kinds: BTreeMap<Need, u64>,
    seen: u64,
    /// The thousandths of a GPU that all requests asked for.
    asked: u64,
    /// The thousandths that requests with named models asked for, by the pools that they accept.
    named: BTreeMap<Vec<u16>, u64>,
}

/// Adds to an entry of a bounded table. A new entry replaces the smallest.
fn count<K: Ord + Clone>(table: &mut BTreeMap<K, u64>, key: K, more: u64) {
    if table.len() >= KINDS_MAX && !table.contains_key(&key) {
        let rarest = table.iter().min_by_key(|(_, n)| **n).map(|(k, _)| k.clone());
        if let Some(rarest) = rarest {
            table.remove(&rarest);
        }
    }
    *table.entry(key).or_default() += more;
}

fn halve<K: Ord>(table: &mut BTreeMap<K, u64>) {
    table.retain(|_, n| {
        *n /= 2;
        *n > 0
    });
}

impl Mix {
    /// Counts a request, once for each of its ranks.
    pub fn note(&mut self, need: &Need, ranks: u32) {
        let weight = u64::from(ranks.clamp(1, 64));
        self.seen += weight;
        // Sizes and models are counted apart: their combinations are too many to remember, and each is too rare to learn.
        let size = Need { pools: Vec::new(), share: None, named: false, avoids_degraded: false, ..*need };
        count(&mut self.kinds, size, weight);
        let milli = u64::from(need.gpus) * u64::from(need.milli) * weight;
        self.asked += milli;
        if need.named {
            count(&mut self.named, need.pools.clone(), milli);
        }
        if self.seen >= MIX_HALVING_WEIGHT {
            self.seen /= 2;
            self.asked /= 2;
            halve(&mut self.kinds);
            halve(&mut self.named);
        }
    }

    /// For each pool, the part of recent demand that has named it, divided by its part of the free GPUs. Above 1, the named
    /// requests alone would use it up before the cluster is full.
    fn scarcity(&self, books: &Books) -> Vec<f64> {
        let uses = books.uses();
        let total = |pool: &u16| uses.get(*pool as usize).map_or(0.0, |used| used.total as f64);
        let mut demand = vec![0.0; uses.len()];
        for (pools, milli) in &self.named {
            let all = pools.iter().map(total).sum::<f64>().max(1.0);
            for pool in pools {
                if let Some(sum) = demand.get_mut(*pool as usize) {
                    *sum += *milli as f64 * total(pool) / all;
                }
            }
        }
        let scale = books.free_milli() as f64 / (self.asked as f64 + DEMAND_PRIOR);
        demand
            .iter()
            .zip(uses)
            .map(|(named, used)| (named * scale / used.free.max(1) as f64).min(SCARCITY_MAX))
            .collect()
    }

    /// The penalty for one rank in each pool, relative to the least scarce pool that it accepts, in thousandths of a
    /// GPU. The list is empty if no request has named a model, or there is only one pool to choose.
    fn scarcity_costs(&self, books: &Books, need: &Need) -> Vec<i128> {
        if self.named.is_empty() || need.pools.len() < 2 {
            return Vec::new();
        }
        let scarcity = self.scarcity(books);
        let least = need
            .pools
            .iter()
            .filter_map(|pool| scarcity.get(*pool as usize))
            .fold(SCARCITY_MAX, |a, b| a.min(*b));
        let milli = f64::from(need.gpus) * f64::from(need.milli);
        scarcity.iter().map(|own| ((own - least) * SCARCITY_COST * milli) as i128).collect()
    }

    /// Builds a mix from kinds of requests and their weights.
    pub fn of(kinds: impl IntoIterator<Item = (Need, u64)>) -> Self {
        let mut mix = Mix::default();
        for (need, n) in kinds {
            *mix.kinds.entry(need).or_default() += n;
            mix.seen += n;
        }
        mix
    }

    /// The node's fragmentation: the free thousandths of a GPU that each kind of request could not use, summed by the
    /// kinds' weights. Divide by [`Self::weight`] for the expected value.
    pub fn fragments(&self, node: &NodeState) -> i128 {
        let free = node.milli();
        if free == 0 {
            return 0;
        }
        let of = |need: &Need| {
            let has_model = need.pools.is_empty() || need.takes(node.pool);
            let usable = need.gpus > 0 && has_model && node.has_room(need);
            if !usable {
                return free;
            }
            node.gpus.iter().filter(|g| **g < need.milli).map(|g| u64::from(*g)).sum()
        };
        self.kinds.iter().map(|(need, n)| i128::from(of(need)) * i128::from(*n)).sum()
    }

    /// The sum of all kinds' weights.
    pub fn weight(&self) -> u64 {
        self.kinds.values().sum()
    }
}

/// The inputs to a choice of nodes, besides the allocation table.
#[derive(Debug, Clone, Copy, Default)]
pub struct Choice<'a> {
    /// The recent requests. Without them, the fullest node is best.
    pub mix: Option<&'a Mix>,
    /// The GPU topology of each node group.
    pub topologies: &'a [Topology],
    /// Further tables in which the allocation must be free too.
    pub also: &'a [&'a Books],
}

/// An allocation for all ranks of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fit {
    /// The allocation of each rank.
    pub shares: Vec<NodeShare>,
    /// The expected growth of fragmentation, in thousandths of a GPU. It may be negative.
    pub fragments: i64,
    /// Sum of the distances between the GPUs of each rank.
    pub spread: u64,
}

/// Finds an allocation for every rank, or `None` if they do not all fit at once. Several ranks may share a node.
pub fn fit(books: &Books, ranks: u32, need: &Need, choice: &Choice) -> Option<Fit> {
    if let Some(block) = block_of(need) {
        return super::racks::fit(books, ranks, block, need, choice);
    }
    let mut changed: BTreeMap<u32, NodeState> = BTreeMap::new();
    let mut found = Fit { shares: Vec::new(), fragments: 0, spread: 0 };
    let compare = ranks <= RANKS_COMPARED_MAX;
    let mut order: Option<Vec<u32>> = (!compare).then(|| books.candidates(need).collect());
    let mut at = 0;
    while found.shares.len() < ranks as usize {
        let (node, rank) = match &mut order {
            None => best(books, &changed, need, choice)?,
            Some(order) => loop {
                let node = *order.get(at)?;
                let state = state_of(books, &changed, node, choice);
                match state.filter(|s| s.fits(need)).and_then(|s| share(&s, need, choice, node)) {
                    Some(rank) => break (node, rank),
                    None => at += 1,
                }
            },
        };
        let state = changed.remove(&node).or_else(|| books.nodes().get(node as usize).cloned());
        let mut state = state?;
        state.set(&rank.share.gpus, need, true);
        changed.insert(node, state);
        found.fragments = found.fragments.saturating_add(rank.fragments);
        found.spread += rank.spread;
        found.shares.push(rank.share);
    }
    Some(found)
}

impl Books {
    /// Finds an allocation for every rank on the fullest suitable nodes, or `None` if they do not all fit at once.
    pub fn fit(&self, ranks: u32, need: &Need) -> Option<Vec<NodeShare>> {
        fit(self, ranks, need, &Choice::default()).map(|found| found.shares)
    }
}

/// One rank's part of a [`Fit`].
pub(super) struct RankFit {
    pub(super) share: NodeShare,
    fragments: i64,
    pub(super) spread: u64,
}

/// What a node has free for the next rank: its state after the earlier ranks (`changed`), limited to what is also free
/// in every table of `choice.also`.
pub(super) fn state_of(
    books: &Books,
    changed: &BTreeMap<u32, NodeState>,
    node: u32,
    choice: &Choice,
) -> Option<NodeState> {
    let own = books.nodes().get(node as usize)?;
    let now = changed.get(&node);
    if choice.also.is_empty() {
        return Some(now.unwrap_or(own).clone());
    }
    let mut state = now.unwrap_or(own).clone();
    for other in choice.also {
        let mut there = other.nodes().get(node as usize)?.clone();
        if let Some(now) = now {
            // What the earlier ranks took must be deducted from the other table too.
            for (free, (was, is)) in there.gpus.iter_mut().zip(own.gpus.iter().zip(&now.gpus)) {
                *free = free.saturating_sub(was.saturating_sub(*is));
            }
            there.cpus = there.cpus.saturating_sub(own.cpus.saturating_sub(now.cpus));
            there.memory = there.memory.saturating_sub(own.memory.saturating_sub(now.memory));
        }
        state = state.and(&there);
    }
    Some(state)
}

/// A node that fits: the growth of its fragmentation in steps, its fullness, its index, and the exact growth.
type WeighedNode = (i128, (u32, u64, u64), u32, i128);

/// Chooses the node and the GPUs for the next rank. `changed` holds the nodes that earlier ranks have used.
fn best(
    books: &Books,
    changed: &BTreeMap<u32, NodeState>,
    need: &Need,
    choice: &Choice,
) -> Option<(u32, RankFit)> {
    let mut ties: Vec<WeighedNode> = Vec::new();
    let weight = choice.mix.map_or(1, |m| i128::from(m.weight().max(1)));
    // Many nodes are in the same state, so the growth is cached by state.
    let mut weighed: BTreeMap<(u16, Vec<u16>, u64, u64), i128> = BTreeMap::new();
    let costs = choice.mix.map(|mix| mix.scarcity_costs(books, need)).unwrap_or_default();
    let mut compared = 0;
    for node in books.candidates(need) {
        let Some(own) = books.nodes().get(node as usize) else { continue };
        // Rejects most unsuitable nodes before their state is cloned.
        if !changed.contains_key(&node) && !own.fits(need) {
            continue;
        }
        let Some(state) = state_of(books, changed, node, choice).filter(|s| s.fits(need)) else { continue };
        let growth = match choice.mix.filter(|m| m.weight() > 0) {
            Some(mix) => {
                let now = changed.get(&node).unwrap_or(own);
                if choice.also.is_empty() {
                    let kind = (now.pool, now.gpus.clone(), now.cpus, now.memory);
                    *weighed.entry(kind).or_insert_with(|| growth(mix, now, &state, need))
                } else {
                    growth(mix, now, &state, need)
                }
            }
            None => 0,
        };
        // Ties go to the node with the fewest free GPUs, which also keeps a request without GPUs off GPU nodes.
        let cost = costs.get(own.pool as usize).map_or(0, |cost| cost * weight);
        let step = (growth + cost + weight * STEP / 2).div_euclid(weight * STEP);
        ties.push((step, (state.whole(), state.milli(), state.cpus), node, growth));
        compared += 1;
        if compared >= COMPARED_MAX || (choice.mix.is_none() && compared >= TIGHT_MAX && need.gpus > 0) {
            break;
        }
    }
    let least = ties.iter().map(|(step, fullness, ..)| (*step, *fullness)).min()?;
    let mut near: Vec<(u32, i128)> = ties
        .iter()
        .filter(|(step, fullness, ..)| (*step, *fullness) == least)
        .map(|(.., node, growth)| (*node, *growth))
        .collect();
    near.truncate(if need.gpus > 1 { TIGHT_MAX } else { 1 });
    let rank_on = |(node, growth): (u32, i128)| {
        let state = state_of(books, changed, node, choice)?;
        let mut rank = share(&state, need, choice, node)?;
        rank.fragments = i64::try_from(growth / weight).unwrap_or(i64::MAX);
        Some((node, rank))
    };
    let packed = near.into_iter().filter_map(rank_on).min_by_key(|(node, rank)| (rank.spread, *node))?;
    if is_tight(books, choice, &packed.1) {
        return Some(packed);
    }
    // Distance slows a job for as long as it runs, so it outweighs fragmentation.
    ties.compact_sort();
    ties.dedup_by_key(|(step, (whole, ..), ..)| (*step, *whole));
    let mut others =
        ties.into_iter().take(TIGHT_MAX).filter_map(|(.., node, growth)| rank_on((node, growth)));
    let tighter = others.find(|(_, rank)| rank.spread < packed.1.spread && is_tight(books, choice, rank));
    Some(tighter.unwrap_or(packed))
}

/// Whether the rank's GPUs are as close together as they could be on an empty node of that kind.
fn is_tight(books: &Books, choice: &Choice, RankFit { share, spread, .. }: &RankFit) -> bool {
    if *spread == 0 {
        return true;
    }
    let least = || {
        let node = books.nodes().get(share.node as usize)?;
        let topology = choice.topologies.get(node.group as usize)?;
        Some(
            topology
                .spread(&topology.tightest(&Vec::from_iter(0..node.gpus.len() as u32), share.gpus.len())?),
        )
    };
    least().is_none_or(|least| *spread <= least)
}

/// The fragmentation that one rank adds to a node. Whole GPUs are interchangeable; for a fraction, the best GPU counts.
fn growth(mix: &Mix, own: &NodeState, usable: &NodeState, need: &Need) -> i128 {
    let before = mix.fragments(own);
    let mut least = i128::MAX;
    for gpus in picks(usable, need) {
        let mut after = own.clone();
        after.set(&gpus, need, true);
        least = least.min(mix.fragments(&after) - before);
    }
    least
}

/// The sets of GPUs that are worth comparing. A fraction of one GPU gets one candidate for each distinct free amount,
/// and any other need gets the first GPUs that fit.
fn picks(state: &NodeState, need: &Need) -> Vec<Vec<u32>> {
    let fitting = |milli: u16| (0..state.gpus.len() as u32).filter(move |g| state.gpus[*g as usize] >= milli);
    if need.gpus != 1 || need.milli == WHOLE {
        return vec![fitting(need.milli.max(1)).take(need.gpus as usize).collect()];
    }
    let mut sizes: BTreeMap<u16, u32> = BTreeMap::new();
    for g in fitting(need.milli) {
        sizes.entry(state.gpus[g as usize]).or_insert(g);
    }
    // A mix without requests for whole GPUs sees no harm in breaking one, but such a request may come at any time.
    if sizes.len() > 1 {
        sizes.remove(&WHOLE);
    }
    sizes.into_values().map(|g| vec![g]).collect()
}

/// Chooses the GPUs for one rank on a node.
pub(super) fn share(state: &NodeState, need: &Need, choice: &Choice, node: u32) -> Option<RankFit> {
    if need.gpus == 0 {
        let share = NodeShare { node, gpus: Vec::new() };
        return Some(RankFit { share, fragments: 0, spread: 0 });
    }
    if need.gpus == 1 && need.milli < WHOLE {
        let picks = picks(state, need);
        let cost = |gpus: &Vec<u32>| {
            let mut after = state.clone();
            after.set(gpus, need, true);
            let free = gpus.first().and_then(|g| state.gpus.get(*g as usize)).copied();
            (choice.mix.map_or(0, |m| m.fragments(&after)), free)
        };
        let gpus = picks.into_iter().min_by_key(cost)?;
        return Some(RankFit { share: NodeShare { node, gpus }, fragments: 0, spread: 0 });
    }
    let free: Vec<u32> =
        (0..state.gpus.len() as u32).filter(|g| state.gpus[*g as usize] >= need.milli.max(1)).collect();
    let flat = Topology::default();
    let topology = choice.topologies.get(state.group as usize).unwrap_or(&flat);
    let gpus = topology.tightest(&free, need.gpus as usize)?;
    let spread = topology.spread(&gpus);
    Some(RankFit { share: NodeShare { node, gpus }, fragments: 0, spread })
}

#[cfg(test)]
mod tests {
    use starling_base::{Bytes, MilliCpu};
    use starling_model::{NodeCapacity, Resources};

    use super::*;

    fn group(model: &str, gpus: u32) -> NodeCapacity {
        NodeCapacity {
            name: model.into(),
            count: 1,
            gpu_model: Some(model.into()),
            gpus,
            gpu_memory: Bytes(0),
            cpus: MilliCpu(0),
            memory: Bytes(0),
            declared: true,
        }
    }

    #[test]
    fn an_empty_node_is_opened_rather_than_a_job_split_over_two_nvlink_sets() {
        let topologies = [Topology::of_sets(8, &[(1, vec![0, 1, 2, 3]), (1, vec![4, 5, 6, 7])])];
        let node_after = |taken: [u32; 4]| {
            let mut books = Books::new(&[NodeCapacity { count: 2, ..group("H100", 8) }]);
            let need = books.need(&Resources { gpus: 4, ..Resources::default() });
            books.take(&[NodeShare { node: 0, gpus: taken.into() }], &need);
            fit(&books, 1, &need, &Choice { topologies: &topologies, ..Choice::default() })
                .expect("room")
                .shares[0]
                .node
        };
        assert_eq!([[0, 1, 4, 5], [0, 1, 2, 3]].map(node_after), [1, 0]);
    }

    #[test]
    fn a_share_joins_another_rather_than_break_a_whole_gpu() {
        let mut books = Books::new(&[group("L4", 2)]);
        let mut mix = Mix::default();
        for share in ["0.5", "0.25"] {
            let need = books.need_of(&Resources { gpus: 1, ..Resources::default() }, share.parse().ok());
            mix.note(&need, 1);
            let found =
                fit(&books, 1, &need, &Choice { mix: Some(&mix), ..Choice::default() }).expect("room");
            books.take(&found.shares, &need);
        }
        assert_eq!(books.nodes()[0].gpus, [250, WHOLE]);
    }

    #[test]
    fn a_request_for_any_model_leaves_the_named_one_until_the_others_are_full() {
        let mut books = Books::new(&[group("T4", 2), group("L4", 8)]);
        let any = books.need(&Resources { gpus: 1, ..Resources::default() });
        let t4 = books.need(&Resources { gpus: 1, gpu: vec!["T4".into()], ..Resources::default() });
        let mut mix = Mix::default();
        let shares = |books: &Books, mix: &Mix| {
            fit(books, 1, &any, &Choice { mix: Some(mix), ..Choice::default() }).expect("room").shares
        };
        for _ in 0..20 {
            mix.note(&any, 1);
        }
        assert_eq!(shares(&books, &mix)[0].node, 0, "the smaller node, while nobody names it");
        for _ in 0..10 {
            mix.note(&t4, 1);
        }
        let mut nodes = Vec::new();
        for _ in 0..10 {
            let got = shares(&books, &mix);
            books.take(&got, &any);
            nodes.push(got[0].node);
        }
        assert_eq!((&nodes[..4], nodes[9]), (&[1; 4][..], 0));
    }
}
