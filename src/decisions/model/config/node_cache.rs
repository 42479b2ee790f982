//! The `[node_cache]` section: a folder on each node's own disk into which datasets are copied.

use std::path::PathBuf;

use starling_base::Bytes;

use super::keys::NODE_CACHE;
use super::read::{path, set};
use crate::input::fill::memory;
use crate::input::{Fields, Mistakes};

/// The fast tier of a cluster's dataset cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeCacheConfig {
    /// The folder, which has the same name on every node. Without one, jobs read the cluster's copy.
    pub path: Option<PathBuf>,
    /// How much it may hold on each node.
    pub bytes: Bytes,
}

impl Default for NodeCacheConfig {
    fn default() -> Self {
        Self { path: None, bytes: Bytes::gib(100) }
    }
}

pub(super) fn read(cache: &mut NodeCacheConfig, mut t: Fields, m: &mut Mistakes) {
    cache.path = t.take("path", m).and_then(|f| path(f, m));
    set(&mut cache.bytes, t.take("bytes", m).and_then(|f| memory(f, m)));
    t.finish(m, NODE_CACHE, &[]);
}
