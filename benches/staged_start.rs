//! Compares the start of a job whose dataset was prefetched with that of one at the cluster that keeps the dataset.
//!
//! Each round stores a new dataset, so every job is the first to read its copy.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use common::fleet::{Fleet, post, text};
use common::{Args, Sample, bar, cores, load, print, table};
use serde_json::{Value, json};
use starling_harness::bench as common;

const HELP: &str =
    "staged_start: time from POST to the job's first instruction, with resident and with prefetched data
  --rounds 20   datasets, one after the other
  --files 1000  in each dataset
  --kib 64      in each file
  --json        one JSON document";

/// The most that a start with prefetched data may take, as a multiple of one with resident data.
const TARGET: f64 = 1.2;

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--rounds", "--files", "--kib", "--json"]);
    common::run(Duration::from_secs(1_200), bench(args))
}

async fn bench(args: Args) -> anyhow::Result<()> {
    let fleet = Fleet::start(3, "").await?;
    let (rounds, files, kib) =
        (args.number("--rounds", 20), args.number("--files", 1_000), args.number("--kib", 64));
    // The jobs are submitted at a third peer, so that neither cluster is nearer.
    let mut kinds = [("resident", "p01", Sample::default()), ("prefetched", "p02", Sample::default())];
    let (progress, source) = (bar(rounds, "datasets"), fleet.dir.path().join("source"));
    std::fs::create_dir(&source)?;
    for round in 0..rounds {
        for file in 0..files {
            let content = format!("{round:08}{file:08}").repeat(kib as usize * 64);
            std::fs::write(source.join(file.to_string()), content)?;
        }
        let (name, keeper) = (format!("set-{round}"), fleet.dir.path().join("p01"));
        starling(&keeper, &["data", "put", &name, &source.display().to_string(), "--copies", "1"]).await?;
        starling(&keeper, &["data", "prefetch", &name, "p02"]).await?;
        for (_, cluster, started_ms) in &mut kinds {
            started_ms.add(start(&fleet, &name, cluster, files).await?);
        }
        kinds.reverse();
        progress.inc(1);
    }
    progress.finish_and_clear();
    kinds.sort_by_key(|(_, cluster, _)| *cluster);
    let [resident, prefetched] = [0, 1].map(|kind| kinds[kind].2.median());
    let row = |(name, _, s): &(&str, &str, Sample)| {
        vec![name.to_string(), s.len().to_string(), format!("{:.1}", s.median()), format!("{:.1}", s.max())]
    };
    let table =
        table(&["data", "jobs", "started p50 ms", "max ms"], &kinds.iter().map(row).collect::<Vec<_>>());
    let ratio = prefetched / resident;
    let text = format!(
        "{table}\nratio {ratio:.2} (target: at most {TARGET}); load average {} on {} cores",
        load(),
        cores()
    );
    let document = json!({
        "bench": "staged_start", "files": files, "kib": kib, "resident_ms_p50": resident, "prefetched_ms_p50": prefetched,
        "ratio": ratio, "load": load(), "cores": cores(),
    });
    print(&args, &document, &text);
    Ok(())
}

async fn starling(state: &Path, args: &[&str]) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_starling"));
    let done = command.env_remove("STARLING_PEER").arg("--state").arg(state).args(args).output().await?;
    ensure!(done.status.success(), "{args:?}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(())
}

/// Runs one job, and returns the milliseconds until its first instruction.
async fn start(fleet: &Fleet, dataset: &str, cluster: &str, files: u64) -> anyhow::Result<f64> {
    let ledger = fleet.dir.path().join(format!("started-{dataset}-{cluster}"));
    let run = format!("date +%s%N > {}; [ $(ls \"$STARLING_DATA\" | wc -l) = {files} ]", ledger.display());
    let spec = json!({ "run": run, "data": [dataset], "placement": { "clusters": [cluster] } }).to_string();
    let client = &fleet.peers[0].client;
    let begun = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs_f64() * 1e3;
    let job = post(client, "/v1/jobs", Some(&spec)).await?;
    let ended: Value = client.get(&format!("/v1/jobs/{}/wait?timeout=60s", text(&job, "id")?)).await?;
    ensure!(ended["job"]["state"] == "succeeded", "the job did not find its files: {ended}");
    let nanos: f64 = std::fs::read_to_string(&ledger)?.trim().parse().context("the job wrote no time")?;
    Ok(nanos / 1e6 - begun)
}
