//! The tables `node_pools.NAME`: Kubernetes nodes that an autoscaler can add, or that the peer may not read.

use std::collections::BTreeMap;

use starling_base::{Bytes, MilliCpu};

use super::keys::NODE_POOLS;
use super::read::node_gpu;
use crate::input::fill::{cpus, memory};
use crate::input::{Field, Fields, Mistakes, words};
use crate::spec::limits::{GPUS_PER_NODE_MAX, NODES_MAX};

const POOLS_MAX: usize = 32;

/// Nodes that are alike, and that one label selects.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodePool {
    /// The key and the value of that label.
    pub label: (String, String),
    /// The most nodes that the pool can have.
    pub count: u32,
    /// The canonical model of their GPUs, if they have any.
    pub gpu: Option<String>,
    /// GPUs per node.
    pub gpus: u32,
    /// The extended resource by which a pod asks for them.
    pub gpu_resource: String,
    /// Allocatable CPU per node.
    pub cpus: MilliCpu,
    /// Allocatable memory per node.
    pub memory: Bytes,
    /// Allocatable ephemeral storage per node, if it is known.
    pub disk: Option<Bytes>,
}

pub(super) fn read(field: Field, m: &mut Mistakes) -> BTreeMap<String, NodePool> {
    let mut all = BTreeMap::new();
    for (name, field) in field.pairs(m, POOLS_MAX).unwrap_or_default() {
        if !words::place(&name) {
            field.wrong(m, format!("the key {}", words::PLACE));
        } else if let Some(pool) = Fields::of(field, m).and_then(|table| pool(table, &all, m)) {
            all.insert(name, pool);
        }
    }
    all
}

fn pool(mut t: Fields, others: &BTreeMap<String, NodePool>, m: &mut Mistakes) -> Option<NodePool> {
    let has_gpus = t.has("gpu") || t.has("gpus");
    for (key, is_required, meaning) in [
        ("label", true, "is required: the node label that selects the pool, as key=value"),
        ("count", true, "is required: the most nodes that the pool can have"),
        ("cpus", true, "is required: the allocatable CPUs of each node"),
        ("memory", true, "is required: the allocatable memory of each node"),
        ("gpu", has_gpus, "is missing: which model the GPUs are"),
        ("gpus", has_gpus, "is missing: how many GPUs each node has"),
    ] {
        if is_required && !t.has(key) {
            t.missing(m, key, meaning);
        }
    }
    let label = |text: &str| {
        let (key, value) =
            text.split_once('=').filter(|(k, v)| words::label_key(k) && words::label_value(v))?;
        Some((key.to_owned(), value.to_owned())).filter(|own| others.values().all(|pool| pool.label != *own))
    };
    let want = "must be a node label that no other pool has, as key=value";
    let label = t.take("label", m).and_then(|f| f.read(m, want, label));
    let count = t.take("count", m).and_then(|f| f.whole32(m, 1..=NODES_MAX));
    if others.values().map(|pool| pool.count).chain(count).sum::<u32>() > NODES_MAX {
        t.missing(m, "count", &format!("all pools together may have at most {NODES_MAX} nodes"));
    }
    let gpu = t.take("gpu", m).and_then(|f| node_gpu(f, Bytes(0), m));
    let gpus = t.take("gpus", m).and_then(|f| f.whole32(m, 1..=GPUS_PER_NODE_MAX)).unwrap_or(0);
    let resource = |text: &str| (words::label_key(text) && text.contains('/')).then(|| text.to_owned());
    let want = "must be an extended resource, such as amd.com/gpu";
    let gpu_resource = t.take("gpu_resource", m).and_then(|f| f.read(m, want, resource));
    let gpu_resource = gpu_resource.unwrap_or_else(|| "nvidia.com/gpu".into());
    let cpus = t.take("cpus", m).and_then(|f| cpus(f, m));
    let [memory, disk] = ["memory", "disk"].map(|key| t.take(key, m).and_then(|f| memory(f, m)));
    t.finish(m, NODE_POOLS, &[("labels", "write label"), ("max", "write count")]);
    Some(NodePool {
        label: label?,
        count: count?,
        gpu,
        gpus,
        gpu_resource,
        cpus: cpus?,
        memory: memory?,
        disk,
    })
}
