//! `simulate decide` and `simulate money`: the production placement, measured on made-up and on real figures.

mod decide;
mod money;
mod picture;
mod tables;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;

use starling_base::units::{Bytes, MilliCpu};
use starling_base::{Instant, PeerName, StoreId};
use starling_model::report::{CapacityReport, Inventory, MemberView, NodeCapacity, QueueReport, Report};
use starling_model::spec_input::parse_spec;
use starling_model::{JobSpec, Resources};

use crate::fixtures::{self, node};

pub const USAGE: &str =
    "simulate decide [--clusters N] [--nodes N] [--decisions N] [--classes N] [--seed S] [--json]
simulate money  [--egress FILE --throughput FILE] [--clusters N] [--windows N] [--seed S] [--svg FILE] [--json]";

/// Runs one of them; none where the name is another.
pub fn command(name: &str, args: &[String]) -> Option<Result<ExitCode, String>> {
    match name {
        "decide" => Some(decide::decide(args)),
        "money" => Some(money::money(args)),
        _ => None,
    }
}

/// `--name value` pairs and flags.
struct Args {
    values: BTreeMap<String, String>,
    json: bool,
}

impl Args {
    fn read(args: &[String], known: &[&str]) -> Result<Self, String> {
        let mut out = Self { values: BTreeMap::new(), json: false };
        let mut args = args.iter();
        while let Some(name) = args.next() {
            if name == "--json" {
                out.json = true;
            } else if known.contains(&name.as_str()) {
                let value = args.next().ok_or(format!("{name} wants a value"))?;
                out.values.insert(name.clone(), value.clone());
            } else {
                return Err(format!("what is {name:?}? known: {}, --json", known.join(", ")));
            }
        }
        Ok(out)
    }

    fn number(&self, name: &str, default: u64, low: u64, high: u64) -> Result<u64, String> {
        let Some(text) = self.values.get(name) else { return Ok(default) };
        let read = text.parse::<u64>().ok().filter(|n| (low..=high).contains(n));
        read.ok_or(format!("{name} wants a whole number from {low} to {high}, not {text:?}"))
    }

    fn text(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }
}

fn member(name: &str, nodes: Vec<NodeCapacity>, now: Instant) -> MemberView {
    let peer = PeerName::new(name).expect("a plain name");
    let mut total: BTreeMap<String, u32> = BTreeMap::new();
    for n in &nodes {
        *total.entry(n.gpu_model.clone().unwrap_or_default()).or_default() += n.gpus * n.count;
    }
    let cpus = nodes.iter().map(|n| n.cpus.0 * u64::from(n.count)).sum();
    let memory = nodes.iter().map(|n| n.memory.0 * u64::from(n.count)).sum();
    let capacity = CapacityReport {
        container_runtime: Some("podman".into()),
        ..fixtures::capacity(format!("r-{name}"), nodes)
    };
    let queue = QueueReport {
        gpus_free: total.clone(),
        gpus_total: total,
        cpus_free: MilliCpu(cpus),
        memory_free: Bytes(memory),
        ..QueueReport::default()
    };
    fixtures::alive(Report {
        queue: Some(queue),
        health: None,
        build: None,
        data: Some(Inventory::default()),
        images: Some(Inventory::default()),
        ..fixtures::report(peer, StoreId([0; 16]), capacity, now)
    })
}

fn edit(member: &mut MemberView, change: impl FnOnce(&mut Report)) {
    change(Arc::make_mut(member.report.as_mut().expect("made with one")));
}

fn job(gpus: u32, nodes: u32, models: &[&str], text: &str) -> JobSpec {
    let spec = parse_spec(format!("run: x\n{text}").as_bytes()).expect("a job").spec;
    let gpu = models.iter().map(|m| (*m).to_owned()).collect();
    JobSpec { nodes, resources: Resources { gpus, gpu, ..spec.resources.clone() }, ..spec }
}
