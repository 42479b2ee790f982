//! Puts trees into the two situations in which one copy decides: the other one is corrupt (M4), or this one is only cached (F8).

use starling_base::{Span, TreeId};
use starling_model::files::Role;
use starling_protocol::data::DataEvent;

use super::World;
use super::files::Trees;
use super::scenario::Bug;

impl Trees {
    pub(super) fn hides_rot(&self, tree: &TreeId) -> bool {
        self.rotten.contains(tree) && !self.found_rotten.contains(tree)
    }

    /// The corrupt bytes are replaced or deleted.
    pub(super) fn heal(&mut self, tree: &TreeId) {
        if self.rotten.remove(tree) {
            self.made.remove(tree);
            self.found_rotten.remove(tree);
        }
    }
}

impl World {
    pub(super) fn verify(&mut self, i: usize, tree: TreeId) -> DataEvent {
        let trees = &mut self.machines[i].trees;
        let intact = match self.scenario.bug {
            Some(Bug::TrustsItsDisk) => trees.kept.contains(&tree) || trees.has(&tree),
            Some(Bug::IgnoresCache) => trees.kept.contains(&tree) && trees.has(&tree),
            _ => trees.has(&tree),
        };
        if !intact && trees.rotten.contains(&tree) {
            trees.found_rotten.insert(tree);
        }
        DataEvent::Verified { tree, intact }
    }

    /// Corrupts the other copy of an ended job's outputs that the leaving member holds. Runs that can lose a disk as well
    /// are spared, because no tree outlives the loss of both copies.
    pub(super) fn rot_beside(&mut self, leaving: usize) {
        let faults = &self.scenario.faults;
        if self.recovers() || (!self.healed && faults.lost_disk.max(faults.roll_back) > Span::ZERO) {
            return;
        }
        let ended =
            self.births.keys().filter_map(|job| self.chosen(job)).filter(|record| record.state.is_final());
        let mut outputs =
            ended.flat_map(|record| &record.files.trees).filter(|s| matches!(s.role, Role::Outputs(_)));
        let has = |i: usize, tree| self.machines[i].trees.has(tree);
        let found = outputs.find_map(|stored| {
            let holders: Vec<usize> = stored.holders().map(|home| self.index[&home.peer]).collect();
            let is_whole = holders.len() == 2 && holders.iter().all(|i| has(*i, &stored.tree.id));
            let other =
                holders.iter().find(|i| **i != leaving).filter(|_| is_whole && holders.contains(&leaving))?;
            Some((*other, stored.tree.id))
        });
        if let Some((i, tree)) = found {
            self.fault("rot");
            self.note(|w| format!("{} ROTS at {}", tree, w.machines[i].name));
            self.machines[i].trees.rotten.insert(tree);
        }
    }

    /// The first machine, which never dies, has half of the outputs of a dying one in its cache.
    pub(super) fn cache_outputs_of(&mut self, dying: usize) {
        let outputs =
            self.machines[dying].trees.kept.iter().filter(|tree| self.files.contents.contains_key(tree));
        let cached: Vec<TreeId> = outputs.filter(|tree| tree.as_bytes()[1] % 2 == 0).copied().collect();
        self.machines[0].trees.made.extend(cached);
    }

    /// M4, at the moment of a removal.
    pub(super) fn check_last_intact_copy(&mut self, leaving: usize) {
        let others =
            || self.machines.iter().enumerate().filter(|(i, _)| *i != leaving).map(|(_, m)| &m.trees);
        let mut rotten = others().flat_map(|trees| &trees.rotten);
        let own = &self.machines[leaving].trees;
        // A later attempt's outputs replace those that they include.
        let contents = &self.files.contents;
        let is_elsewhere = |tree: &TreeId| {
            let wider =
                contents.iter().filter(|(_, all)| contents.get(tree).is_some_and(|own| own.is_subset(all)));
            wider.map(|(id, _)| id).chain([tree]).any(|id| others().any(|trees| trees.has(id)))
        };
        let is_last = |tree: &&TreeId| own.has(tree) && !own.discarded.contains(tree) && !is_elsewhere(tree);
        if let Some(tree) = rotten.find(is_last).copied() {
            self.violation(format!("M4: peer {leaving} is removed with the last intact copy of {tree}"));
        }
    }
}
