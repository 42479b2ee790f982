//! Reads Slurm's topology, and checks a gang's allocation against it before anything of the job runs.
//!
//! A rack is a leaf switch of `topology/tree`, or a base block of `topology/block`. `request/racks.rs` asks for the nodes.

use std::collections::BTreeMap;
use std::fmt::Write;

use starling_base::text::shell_quoted;
use starling_model::racks::{RackRules, RackedNode, Racks, block_of};
use starling_model::{JobSpec, sbatch};

use super::SlurmConfig;
use super::commands::Commands;
use super::nodes::NodeMap;
use super::parse::hosts;
use super::site::Fields;

/// Reads lines of a node and its rack, and then the allocation's nodes. It fails unless each rack has whole blocks, and
/// prints the nodes rack by rack. The first is the batch script's, whose address the others are given.
const ORDER: &str = r#"NF == 2 { rack[$1] = $2; next }
!($1 in rack) { bad = 1 }
{ at = rack[$1]; total++; if (!size[at]++) racks[++count] = at; if ($1 != first) rest[at] = rest[at] "," $1 }
END {
    for (at in size) if (size[at] % block) bad = 1
    if (bad || total != nodes) exit 1
    printf "%s%s", first, rest[rack[first]]
    for (n = 1; n <= count; n++) if (racks[n] != rack[first]) printf "%s", rest[racks[n]]
}"#;

/// What `scontrol show topology` says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Topology {
    /// By node. One that has several leaf switches counts for the first.
    pub racks: BTreeMap<String, String>,
    /// With `topology/block`, the size of a base block. It is 0 where Slurm is too old to show it, and to have `--segment`.
    block_size: Option<u32>,
}

impl Topology {
    pub fn of_scontrol(text: &str) -> Self {
        let mut found = Self::default();
        for fields in text.lines().map(|line| Fields::of(line.split(' '))) {
            let name = match (fields.get("SwitchName"), fields.get("BlockName")) {
                (switch, "") if fields.get("Level") == "0" => switch,
                (_, "") => continue,
                (_, block) => {
                    let size = fields.get("BlockSize").parse().unwrap_or(0);
                    found.block_size = Some(found.block_size.map_or(size, |least| least.min(size)));
                    block
                }
            };
            for node in hosts(fields.get("Nodes")) {
                found.racks.entry(node).or_insert_with(|| name.to_owned());
            }
        }
        found
    }

    /// Whether `--segment` keeps so many nodes in one rack. A larger segment may span base blocks.
    pub fn has_segments_of(&self, nodes: u32) -> bool {
        self.block_size.is_some_and(|size| nodes <= size)
    }
}

/// Asks Slurm for its topology, if its `config` has one. None if it does not answer.
pub(super) async fn read(commands: &Commands, config: &str) -> Option<Topology> {
    if matches!(Fields::of(config.lines()).get("TopologyPlugin"), "" | "topology/none" | "topology/default") {
        return Some(Topology::default());
    }
    let text = commands.text("scontrol", &["show", "topology"]).await;
    let text = text.inspect_err(|error| tracing::info!(%error, "Slurm's topology cannot be read")).ok()?;
    Some(Topology::of_scontrol(&text))
}

/// Without `--segment`, `topology/block` does not spread a job that one block could hold.
fn rules(map: &NodeMap) -> RackRules {
    let has_no_segments = map.site.topology.as_ref().is_some_and(|topology| topology.block_size == Some(0));
    RackRules { one_rank_per_node: true, one_rack_per_gang: has_no_segments }
}

/// What the core and the cluster's report are told.
pub(super) fn of(map: &NodeMap) -> Racks {
    let Some(topology) = &map.site.topology else { return Racks { rules: rules(map), ..Racks::default() } };
    let mut nodes = Vec::new();
    for (name, positions) in &map.index {
        let Some(rack) = topology.racks.get(name) else { continue };
        let node =
            |position: &u32| RackedNode { position: *position, name: name.clone(), rack: rack.clone() };
        nodes.extend(positions.iter().map(node));
    }
    Racks { groups: map.groups.clone(), nodes, rules: rules(map) }
}

/// How many of a job's nodes must share a rack here. A batch script numbers its own tasks, so it is never cut.
pub(super) fn piece(spec: &JobSpec, map: &NodeMap) -> Option<u32> {
    let block = block_of(spec)?;
    Some(if sbatch::batch_script(&spec.run).is_some() {
        spec.nodes
    } else {
        rules(map).piece(block, spec.nodes)
    })
}

/// The lines of the batch script that end it if Slurm, or somebody who changed the job there, has parted a block.
pub(super) fn check(spec: &JobSpec, map: &NodeMap, config: &SlurmConfig) -> String {
    let Some(piece) = piece(spec, map) else { return String::new() };
    let mut table = String::new();
    for (node, rack) in map.site.topology.iter().flat_map(|topology| &topology.racks) {
        let _ = writeln!(table, "{node} {rack}");
    }
    let bin = config.bin.as_ref().map(|bin| format!(":{}", shell_quoted(&bin.display().to_string())));
    format!(
        "STARLING_NODE_ORDER=$({{ printf %s {table}; PATH=$PATH{bin} scontrol show hostnames \"$SLURM_JOB_NODELIST\"; }} |\n\
         awk -v block={piece} -v nodes={nodes} -v first=\"$SLURMD_NODENAME\" '{ORDER}') ||\n\
         {{ echo \"Slurm gave it the nodes $SLURM_JOB_NODELIST, which are not in racks of {piece}\"; exit 1; }}\n\
         export STARLING_NODE_ORDER\n",
        table = shell_quoted(&table),
        bin = bin.unwrap_or_default(),
        nodes = spec.nodes,
    )
}

/// Tells `srun` a gang's nodes. Blocks are numbered rack by rack, because its own order is that of the nodes' names.
pub(super) fn layout(spec: &JobSpec) -> String {
    match block_of(spec).is_some_and(|block| block < spec.nodes) {
        true => "--distribution=arbitrary --nodelist=\"${STARLING_NODE_ORDER:?}\"".into(),
        false => format!("--nodes={}", spec.nodes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaf_switches_and_base_blocks_are_racks() {
        let racks = |topology: &Topology| topology.racks.values().cloned().collect::<Vec<_>>();
        let tree = Topology::of_scontrol(
            "SwitchName=top Level=1 LinkSpeed=1 Nodes=n[1-3] Switches=s[1-2]\n\
             SwitchName=s1 Level=0 LinkSpeed=1 Nodes=n[1,3]\nSwitchName=s2 Level=0 LinkSpeed=1 Nodes=n2\n",
        );
        assert_eq!(racks(&tree), ["s1", "s2", "s1"]);
        assert!(!tree.has_segments_of(2));
        let blocks = Topology::of_scontrol(
            "BlockName=b1 BlockIndex=0 Nodes=n[1-2] BlockSize=2\nBlockName=b2 BlockIndex=1 Nodes=n[3-4] BlockSize=2\n\
             AggregatedBlock=b[1-2] BlockIndex=2 Nodes=n[1-4] BlockSize=4\n",
        );
        assert_eq!(racks(&blocks), ["b1", "b1", "b2", "b2"]);
        assert_eq!([2, 4].map(|nodes| blocks.has_segments_of(nodes)), [true, false]);
        assert!(!Topology::of_scontrol("BlockName=b1 BlockIndex=0 Nodes=n[1-2]\n").has_segments_of(2));
    }
}
