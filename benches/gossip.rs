//! Simulates the gossip of large meshes with the real code, in virtual time on one core.
#![allow(clippy::disallowed_methods, reason = "measures real time, outside the product")]

use std::process::ExitCode;
use std::time::Instant;

use anyhow::Context;
use common::{Args, bar, print, table};
use indicatif::ProgressBar;
use serde_json::{Value, json};
use starling::base::Span;
use starling::runtime::gossip::overlay::simulation::Simulation;
use starling_harness::bench as common;

const HELP: &str = "gossip: what gossip costs a peer in a large mesh, simulated with the real code
  --peers 100,1000   sizes of the mesh; 1,000 peers need several GB of memory
  --regions 10       regions, over which the peers are spread evenly
  --idle 60          simulated seconds in which nothing changes
  --busy 60          simulated seconds in which every cluster's queue changes every second
  --json             one JSON document";

/// Time for the neighbours and the summaries of links to settle.
const SETTLE: u64 = 120;
const LIMIT: Span = Span::secs(120);
const COLUMNS: [(&str, &str); 10] = [
    ("peers", "peers"),
    ("formed_s", "formed s"),
    ("links_per_peer", "links"),
    ("most_hops", "most hops"),
    ("idle_bytes_per_s", "idle bytes/s"),
    ("busy_bytes_per_s", "busy bytes/s"),
    ("busy_messages_per_s", "busy messages/s"),
    ("busy_signatures_per_s", "busy signatures/s"),
    ("busy_cpu_ms_per_s", "busy CPU ms/s"),
    ("failure_known_s", "failure known s"),
];

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--peers", "--regions", "--idle", "--busy", "--json"]);
    let sizes = args.numbers("--peers", &[100, 1_000]).into_iter().map(|count| size(&args, count));
    match sizes.collect::<anyhow::Result<Vec<Value>>>() {
        Ok(sizes) => {
            let cell = |value: &Value| {
                value
                    .as_u64()
                    .map_or_else(|| format!("{:.1}", value.as_f64().unwrap_or(0.0)), |n| n.to_string())
            };
            let row = |size: &Value| COLUMNS.iter().map(|(key, _)| cell(&size[key])).collect();
            let rows: Vec<Vec<String>> = sizes.iter().map(row).collect();
            let text = format!("{}\nRates are per peer.", table(&COLUMNS.map(|(_, head)| head), &rows));
            print(&args, &json!({ "bench": "gossip", "sizes": sizes }), &text);
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("bench failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn size(args: &Args, count: usize) -> anyhow::Result<Value> {
    anyhow::ensure!((2..=1_000).contains(&count), "--peers: a mesh has 2 to 1,000 members, not {count}");
    let (idle, busy) = (args.number("--idle", 60).max(1), args.number("--busy", 60).max(1));
    // Summaries are paced, so the load runs for one of their intervals before it is measured.
    let warm = starling::model::regions::summary_interval(count).as_millis().div_ceil(1_000);
    let (began, progress) = (Instant::now(), bar(SETTLE + idle + warm + busy, &format!("{count} peers")));
    let mut mesh =
        Simulation::new(count, args.number("--regions", 10) as usize, 1).context("no random keys")?;
    let formed = mesh.run_until(LIMIT, Simulation::agrees).context("the mesh did not form")?;
    rates(&mut mesh, SETTLE, false, &progress);
    let [idle_bytes, ..] = rates(&mut mesh, idle, false, &progress);
    let links = mesh.peers.iter().map(|peer| peer.kept()).sum::<usize>() as f64 / count as f64;
    let hops = (0..count).try_fold(0, |most, n| Some(mesh.most_hops(n)?.max(most)));
    mesh.kill(count / 2);
    let known = mesh.run_until(LIMIT, Simulation::agrees).context("a failure went unnoticed")?;
    mesh.start(count / 2);
    mesh.run_until(LIMIT, Simulation::agrees).context("a restart went unnoticed")?;
    rates(&mut mesh, warm, true, &progress);
    let [bytes, messages, signatures, cpu] = rates(&mut mesh, busy, true, &progress);
    anyhow::ensure!(mesh.agrees(), "a healthy peer is suspected");
    progress.finish_and_clear();
    Ok(json!({
        "peers": count, "formed_s": formed.as_secs_f64(), "links_per_peer": links,
        "most_hops": hops.context("a route leads nowhere")?, "idle_bytes_per_s": idle_bytes,
        "busy_bytes_per_s": bytes, "busy_messages_per_s": messages, "busy_signatures_per_s": signatures,
        "busy_cpu_ms_per_s": cpu, "failure_known_s": known.as_secs_f64(), "took_s": began.elapsed().as_secs_f64(),
    }))
}

/// Runs for this long, and returns the bytes and messages sent, the signatures checked and the milliseconds of CPU time,
/// each per peer and second.
fn rates(mesh: &mut Simulation, seconds: u64, busy: bool, progress: &ProgressBar) -> [f64; 4] {
    let (count, before) = (mesh.peers.len(), totals(mesh));
    for _ in 0..seconds {
        for tenth in 0..10 {
            for n in (tenth..count).step_by(10).filter(|_| busy) {
                mesh.set_running(n, (mesh.now.0 / 1_000_000) as u32);
            }
            mesh.run(Span::millis(100));
        }
        progress.inc(1);
    }
    let after = totals(mesh);
    std::array::from_fn(|n| (after[n] - before[n]) / (seconds as f64 * count as f64))
}

fn totals(mesh: &Simulation) -> [f64; 4] {
    let cpu = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    let mut totals = [0.0, 0.0, 0.0, cpu.tv_sec as f64 * 1e3 + cpu.tv_nsec as f64 / 1e6];
    for peer in &mesh.peers {
        for (total, count) in totals.iter_mut().zip([peer.sent.bytes, peer.sent.messages, peer.taken()]) {
            *total += count as f64;
        }
    }
    totals
}
