//! Where a job's datasets are: which clusters to fetch them from, and which group of a job reads which shard.

use starling_base::{CompactSort, PeerName, TreeId};

use super::{DatasetUse, StageMode, holders};
use crate::feature::Feature;
use crate::report::{Liveness, MemberView, View};
use crate::spec::{JobSpec, PlacementSpec};

/// How many clusters are asked for a dataset although nothing says that they have it.
const GUESSES_MAX: usize = 8;

impl MemberView {
    /// Whether it is known to run a version that keeps checkpoints and datasets.
    pub fn serves_data(&self) -> bool {
        self.supports(Feature::Data).is_yes()
    }

    /// Whether it is known to run an older version.
    pub fn predates_data(&self) -> bool {
        self.supports(Feature::Data).is_no()
    }

    /// Whether its gossiped inventory lists this tree. An inventory is bounded, so it may have others too.
    pub fn caches(&self, tree: &TreeId) -> bool {
        self.report.as_ref().and_then(|report| report.data.as_ref()).is_some_and(|data| data.lists(tree))
    }

    /// Whether it probably has this version: it lists it, or it kept it when the job was submitted.
    pub fn has_dataset(&self, dataset: &DatasetUse) -> bool {
        dataset.holders.contains(&self.peer) || self.caches(&dataset.tree.id)
    }
}

/// The peers that `me` asks for a dataset, nearest first. All are within the regions and compliance domains of `within`.
///
/// A few guesses come last. They are the peers that repair would have moved a copy to.
pub fn dataset_sources(
    view: &View,
    me: &PeerName,
    dataset: &DatasetUse,
    within: &PlacementSpec,
) -> Vec<PeerName> {
    let own = view.members.get(me).and_then(|member| member.report.as_deref());
    let region = |member: &MemberView| Some(member.report.as_ref()?.capacity.as_ref()?.region.clone());
    let here = view.members.get(me).and_then(region);
    let by_region = crate::regions::RegionLinks::of(view.members.values());
    let distance = |member: &&MemberView| {
        let link = own.and_then(|report| report.links.iter().find(|link| link.to == member.peer));
        let typical = || Some(by_region.between(view.members.get(me)?, member)?.rtt_us);
        let rtt = link.filter(|link| link.is_measured()).map(|link| link.rtt_us).or_else(typical);
        (member.liveness, region(member) != here, rtt.unwrap_or(u64::MAX))
    };
    let allowed = |member: &&MemberView| holders::may_store(member, within) != Some(false);
    let mut known: Vec<&MemberView> =
        view.members.values().filter(|member| member.has_dataset(dataset)).filter(allowed).collect();
    known.sort_by_cached_key(distance);
    let (lost, known): (Vec<_>, Vec<_>) = known.into_iter().partition(|m| m.liveness == Liveness::Lost);
    let guesses = holders::candidates(view, within, &dataset.tree.id, me);
    let guesses = guesses.into_iter().filter(|m| m.peer != *me && !m.has_dataset(dataset)).take(GUESSES_MAX);
    let all = known.into_iter().chain(guesses).chain(lost);
    all.filter(|member| member.peer != *me).map(|member| member.peer.clone()).collect()
}

impl JobSpec {
    /// How one of the job's datasets is staged.
    pub fn stage_of(&self, dataset: &DatasetUse) -> StageMode {
        self.files.as_ref().map(|files| files.stage_of(dataset)).unwrap_or_default()
    }

    /// The datasets that are divided among the job's groups.
    pub fn shards(&self) -> impl Iterator<Item = &DatasetUse> {
        self.datasets().iter().filter(|dataset| self.stage_of(dataset) == StageMode::Split)
    }

    /// Removes the shards of the other groups from one group's spec, and tells the group its share of the bytes.
    /// `clusters` names the cluster of each group.
    ///
    /// Shards are dealt out largest first. Each goes to the group with the fewest bytes so far among those whose cluster
    /// keeps it, or among all groups if none does. Only the job's record is consulted, so all clusters agree.
    pub fn keep_shards_of(&mut self, group: usize, clusters: &[PeerName]) {
        let mut shards: Vec<&DatasetUse> = self.shards().collect();
        if shards.is_empty() || group >= clusters.len() {
            return;
        }
        shards.compact_sort_by_key(|shard| (std::cmp::Reverse(shard.tree.bytes), &shard.entry));
        let (mut bytes, mut foreign) = (vec![0u64; clusters.len()], Vec::new());
        for shard in shards {
            let cost = |at: &usize| (!shard.holders.contains(&clusters[*at]), bytes[*at]);
            let reader = (0..clusters.len()).min_by_key(cost).unwrap_or(group);
            bytes[reader] = bytes[reader].saturating_add(shard.tree.bytes.0.max(1));
            if reader != group {
                foreign.push(shard.entry.clone());
            }
        }
        let share = bytes[group] as f64 / bytes.iter().map(|bytes| *bytes as f64).sum::<f64>();
        self.env.insert("STARLING_DATA_SHARE".into(), format!("{share:.6}"));
        self.data.retain(|entry| !foreign.contains(entry));
        if let Some(files) = &mut self.files {
            files.datasets.retain(|dataset| !foreign.contains(&dataset.entry));
        }
    }
}
