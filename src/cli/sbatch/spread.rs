//! Chooses the number of nodes for a script that leaves it to Slurm, as `--ntasks=12` or `--gpus=6` alone do.
//!
//! A job has a fixed number of equal nodes. So the script gets the fewest on which some cluster can run it.

use serde_json::{Map, Value, json};
use starling_client::documents::ClusterList;
use starling_host::say;
use starling_model::NodeCapacity;
use starling_model::sbatch::{self, Script};
use starling_model::spec::Run;
use starling_model::spec_input::parse_spec;

use super::{Asked, least_nodes, on_several_nodes, resources};
use crate::Asking;
use crate::upload::Draft;

/// The nodes of one cluster, and whether it is a Slurm cluster.
type Site = (Vec<NodeCapacity>, bool);

/// The draft, on more nodes if its script allows that and no cluster has nodes that are large enough.
pub async fn spread(asking: &Asking, draft: Draft) -> Draft {
    let Some(flexible) = Flexible::of(&draft.document) else { return draft };
    // If the peer does not answer, the submission reports it.
    let Ok(list) = asking.client.get::<ClusterList>("/v1/clusters").await else { return draft };
    let sites: Vec<Site> = list.clusters.into_iter().map(|c| (c.nodes, c.backend == "slurm")).collect();
    let Some((job, notes)) = flexible.spread_over(&sites) else { return draft };
    for note in notes {
        say!("starling: {note}");
    }
    Draft { document: Value::Object(job).to_string().into_bytes(), ..draft }
}

/// A converted script that may run on more nodes than its job has.
struct Flexible {
    job: Map<String, Value>,
    directives: Vec<sbatch::Directive>,
    least: u64,
    most: u64,
}

impl Flexible {
    fn of(document: &[u8]) -> Option<Self> {
        let job: Map<String, Value> = serde_json::from_slice(document).ok()?;
        let run = Run::Argv(serde_json::from_value(job.get("run")?.clone()).ok()?);
        let directives = sbatch::directives(Script::of(&run)?.text).0;
        let asked = Asked::of(&directives);
        let wrong = &mut Vec::new();
        let least = least_nodes(&asked, wrong);
        let gpus = || asked.text("gpus")?.rsplit(':').next()?.parse::<u64>().ok();
        // Each node needs a task, or else a GPU.
        let mut most = asked.number("ntasks", wrong).or_else(gpus)?;
        if let Some(range) = asked.text("nodes") {
            most = most.min(range.split_once('-')?.1.parse().ok()?);
        }
        // A job file that gives such a script resources of its own keeps them.
        let is_as_converted = job.get("resources") == Some(&resources(&asked, least, wrong));
        (is_as_converted && least < most).then_some(Self { job, directives, least, most })
    }

    /// The job and what to tell the user. None if it fits as it is, or nowhere.
    fn spread_over(self, sites: &[Site]) -> Option<(Map<String, Value>, Vec<String>)> {
        let Self { mut job, directives, least, most } = self;
        let asked = Asked::of(&directives);
        let needs_slurm = job.contains_key("placement");
        let size = |nodes: &[NodeCapacity]| nodes.iter().map(|group| u64::from(group.count)).sum::<u64>();
        let largest = sites.iter().map(|(nodes, _)| size(nodes)).max()?;
        let share = |nodes: u64| resources(&asked, nodes, &mut Vec::new());
        let nodes = (least..=most.min(largest)).find(|&nodes| {
            let probe = json!({ "run": "true", "resources": share(nodes) }).to_string();
            let Ok(parsed) = parse_spec(probe.as_bytes()) else { return false };
            let need = parsed.spec.resources;
            let fits = |group: &&NodeCapacity| {
                let is_model = |wanted: &String| {
                    group.gpu_model.as_ref().is_some_and(|have| starling_model::gpu::matches(wanted, have))
                };
                (need.gpu.is_empty() || need.gpu.iter().any(is_model))
                    && group.gpus >= need.gpus
                    && group.cpus.0 >= need.cpus.0
                    && group.memory.0 >= need.memory.0
            };
            sites.iter().filter(|(_, is_slurm)| *is_slurm || nodes == 1 && !needs_slurm).any(|(groups, _)| {
                groups.iter().filter(fits).map(|group| u64::from(group.count)).sum::<u64>() >= nodes
            })
        });
        let nodes = nodes.filter(|nodes| *nodes > least)?;
        let mut notes = vec![format!("the script fits on no fewer than {nodes} nodes, so it gets {nodes}")];
        job.insert("nodes".into(), json!(nodes));
        job.insert("resources".into(), share(nodes));
        if least == 1 {
            on_several_nodes(&mut job, &mut notes);
        }
        Some((job, notes))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use starling_base::{Bytes, MilliCpu};

    use super::*;

    fn site(count: u32, cpus: u64, is_slurm: bool) -> Site {
        let group = NodeCapacity {
            name: "n".into(),
            count,
            gpu_model: Some("H100".into()),
            gpus: 4,
            gpu_memory: Bytes::gib(80),
            cpus: MilliCpu(cpus * 1_000),
            memory: Bytes::gib(64),
            declared: false,
        };
        (vec![group], is_slurm)
    }

    #[test]
    fn a_script_gets_the_fewest_nodes_that_hold_it() {
        let sites = [site(4, 8, true), site(1, 16, false)];
        for (options, command, wanted) in [
            ("--ntasks=12", "srun x", Some((2, 6, 0))),
            ("--ntasks=12", "x", None),
            ("--ntasks=20 --nodes=2-4", "x", Some((3, 7, 0))),
            ("--ntasks=20 --nodes=2", "x", None),
            ("--ntasks=99", "x", None),
            ("--ntasks=8 --mem-per-cpu=20G", "x", Some((3, 3, 0))),
            ("--gpus=6", "x", Some((2, 1, 3))),
            ("--gpus=a100:6", "x", None),
            ("--gpus=6 --ntasks=1", "x", None),
        ] {
            let text = format!("#!/bin/sh\n#SBATCH {options}\n{command}\n");
            let document = super::super::convert(&text, Path::new("/w")).expect(options).document.to_string();
            let spread = Flexible::of(document.as_bytes()).and_then(|job| job.spread_over(&sites));
            let found = spread.map(|(job, _)| {
                let spec = parse_spec(Value::Object(job).to_string().as_bytes()).expect(options).spec;
                assert!(spec.on_lost_contact.grace.is_none() && !spec.placement.labels.is_empty());
                (spec.nodes, spec.resources.cpus.0 / 1_000, spec.resources.gpus)
            });
            assert_eq!(found, wanted, "{options}: {command}");
        }
    }
}
