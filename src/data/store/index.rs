//! Finds a stored tree that has a given chunk or manifest page.
//!
//! The index is only a hint: it lives in memory, covers the most recently used trees, and what it
//! points to is verified. A miss costs a transfer and nothing else.

use std::cmp::Reverse;
use std::collections::HashMap;

use starling_base::TreeId;

use super::{Hold, Store};
use crate::chunker::Hash;
use crate::error::lock;
use crate::manifest::Manifest;

/// Building stops at this many hashes or trees, and an index twice as large is built anew.
const KEYS_MAX: usize = 500_000;
const TREES_MAX: usize = 2_000;
/// The most trees that one lookup returns, since each must be loaded.
const SOURCES_MAX: usize = 8;

#[derive(Default)]
pub(super) struct Index {
    /// From the start of a hash to a position in `trees`.
    keys: HashMap<[u8; 8], u32>,
    trees: Vec<TreeId>,
}

fn key(hash: &Hash) -> [u8; 8] {
    hash.as_chunks().0[0]
}

impl Index {
    fn add(&mut self, manifest: &Manifest, replace: bool) {
        let position = self.trees.len() as u32;
        self.trees.push(manifest.id());
        for hash in manifest.chunks().iter().map(|chunk| &chunk.hash).chain(manifest.pages().hashes()) {
            let known = self.keys.entry(key(hash)).or_insert(position);
            if replace {
                *known = position;
            }
        }
    }
}

impl Store {
    /// Stored trees that have some of these hashes, the most useful first. Blocks.
    pub(super) fn sources(&self, hashes: &[Hash]) -> Vec<Hold> {
        let mut index = lock(&self.0.index);
        let index = index.get_or_insert_with(|| self.build_index());
        let mut hits: HashMap<u32, usize> = HashMap::new();
        for position in hashes.iter().filter_map(|hash| index.keys.get(&key(hash))) {
            *hits.entry(*position).or_default() += 1;
        }
        let mut hits: Vec<(u32, usize)> = hits.into_iter().collect();
        hits.sort_unstable_by_key(|(position, count)| (Reverse(*count), *position));
        hits.iter()
            .filter_map(|(position, _)| self.peek(index.trees[*position as usize]))
            .take(SOURCES_MAX)
            .collect()
    }

    pub(super) fn index_added(&self, manifest: &Manifest) {
        let mut index = lock(&self.0.index);
        index.take_if(|index| index.keys.len() > 2 * KEYS_MAX || index.trees.len() > 2 * TREES_MAX);
        if let Some(index) = index.as_mut() {
            index.add(manifest, true);
        }
    }

    /// Drops the index once half of its trees are gone; they may hide older trees with the same chunks.
    pub(super) fn index_collected(&self) {
        lock(&self.0.index).take_if(|index| {
            let state = lock(&self.0.state);
            2 * index.trees.iter().filter(|tree| !state.trees.contains_key(tree)).count() >= index.trees.len()
        });
    }

    fn build_index(&self) -> Index {
        let mut trees: Vec<_> = lock(&self.0.state).trees.iter().map(|(id, slot)| (slot.used, *id)).collect();
        trees.sort_unstable();
        let mut index = Index::default();
        for (_, tree) in trees.into_iter().rev().take(TREES_MAX) {
            if index.keys.len() >= KEYS_MAX {
                break;
            } else if let Some(Ok(manifest)) = self.peek(tree).map(|hold| hold.load_manifest()) {
                index.add(&manifest, false);
            }
        }
        index
    }
}
