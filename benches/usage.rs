//! How long `starling usage` takes over a month of a million jobs, and how much disk their history needs.
//!
//! The peer's own ledger books made-up jobs with a clock that runs ahead. A real peer is then started on those files,
//! and the command is timed from its start to its end. All jobs are at one cluster, so one peer does all the work.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use common::fleet::{Fleet, folder};
use common::{Args, Sample, bar, cores, load, print, table};
use serde_json::{Value, json};
use starling_base::{Epoch, JobId, Now, Rng, WallTime};
use starling_harness::bench as common;
use starling_harness::starling_exe;
use starling_model::Outcome;
use starling_peering::usage::{HOUR_MS, Ledger};
use starling_protocol::api::AttemptKey;
use starling_protocol::usage::AttemptUsage;

const HELP: &str = "usage: the time of `starling usage` over a long history, and that history's size
  --jobs 1000000  spread over 29 days
  --rounds 5      of each query
  --json          one JSON document";

const QUERIES: [&str; 6] =
    ["--by tenant", "--by user", "--by cluster", "--by model", "--by tenant,model --step 1h", "--since 1d"];
const PERIOD_MS: u64 = 29 * 24 * HOUR_MS;

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--jobs", "--rounds", "--json"]);
    common::run(Duration::from_secs(900), bench(args))
}

/// A job of one of 400 users in 40 tenants. Its run lasts from 10 s to 6 h, evenly on a logarithmic scale, which is
/// 47 minutes on average.
fn attempt(number: u64, started_ms: u64, rng: &mut Rng) -> AttemptUsage {
    let (user, mut job) = (rng.below(400), [0; 20]);
    job[..8].copy_from_slice(&number.to_be_bytes());
    let ran_ms = (10_000.0 * 2_160_f64.powf(rng.below(10_000) as f64 / 1e4)) as u64;
    AttemptUsage {
        key: AttemptKey { job: JobId(job), epoch: Epoch(1) },
        tenant: format!("team-{}", user % 40),
        user: Some(format!("user-{user}")),
        model: Some(["H100", "A100-80G", "L4"][rng.below(3) as usize].into()),
        gpus_milli: 1_000 << rng.below(4),
        inference: false,
        priority: [25, 50, 50, 50, 75][rng.below(5) as usize],
        first: true,
        queued_at: Some(WallTime(started_ms - rng.below(600_000))),
        placed_at: Some(WallTime(started_ms)),
        held_at: None,
        started_at: Some(WallTime(started_ms)),
        end: Some((Outcome::Exited((rng.below(10) == 0).into()), WallTime(started_ms + ran_ms))),
    }
}

/// Books the jobs into `dir`, and returns their GPU-hours.
fn book(dir: &Path, jobs: u64) -> anyhow::Result<f64> {
    let first_ms = starling_os::clock::wall().0 - PERIOD_MS - 6 * HOUR_MS;
    let at = |ms: u64| Now { mono: starling_base::Instant((ms - first_ms) * 1_000), wall: WallTime(ms) };
    let site = serde_json::from_value(json!({
        "backend": "local", "region": "", "zone": "", "labels": {}, "price_milli": 2_500, "pue_milli": 1_300,
        "nodes": [], "container_runtime": null, "terms": { "tariff_milli": 120 },
    }))?;
    let mut ledger = Ledger::open(dir, site, Vec::new(), Box::new(|_| None), at(first_ms))?;
    let (mut rng, mut running, mut gpu_hours) = (Rng::new(1), std::collections::BTreeMap::new(), 0.0);
    let progress = bar(jobs, "booking jobs");
    for number in 0..=jobs {
        let now_ms = if number < jobs { first_ms + number * PERIOD_MS / jobs } else { u64::MAX };
        while let Some(next) = running.first_entry().filter(|next| *next.key() < (now_ms, 0)) {
            let ((end_ms, _), ended) = next.remove_entry();
            ledger.note(ended, at(end_ms));
        }
        if number < jobs {
            let job = attempt(number, now_ms, &mut rng);
            let end_ms = job.end.as_ref().map_or(now_ms, |(_, at)| at.0);
            gpu_hours += ((end_ms - now_ms) * job.gpus_milli) as f64 / 1e3 / HOUR_MS as f64;
            ledger.note(AttemptUsage { end: None, ..job.clone() }, at(now_ms));
            running.insert((end_ms, number), job);
            progress.inc(1);
        }
    }
    progress.finish_and_clear();
    ledger.sync()?;
    Ok(gpu_hours)
}

fn bytes_in(dir: &Path) -> std::io::Result<u64> {
    let size = |entry: std::fs::DirEntry| match entry.metadata()? {
        folder if folder.is_dir() => bytes_in(&entry.path()),
        file => Ok(file.len()),
    };
    std::fs::read_dir(dir)?.map(|entry| size(entry?)).sum()
}

fn usage(state: &Path, flags: &str) -> anyhow::Result<Vec<u8>> {
    let done = Command::new(starling_exe())
        .arg("--state")
        .arg(state)
        .arg("usage")
        .args(flags.split(' '))
        .output()?;
    ensure!(done.status.success(), "usage {flags}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(done.stdout)
}

async fn bench(args: Args) -> anyhow::Result<()> {
    let (jobs, made) = (args.number("--jobs", 1_000_000), folder()?);
    let history = made.path().join("events");
    let gpu_hours = book(&history, jobs)?;
    let megabytes = bytes_in(&history)? as f64 / 1e6;
    let mut fleet = Fleet::start(1, "[[nodes]]\nname = \"n\"\ncpus = 4\nmemory = \"8GiB\"\n").await?;
    let state = fleet.peers[0].socket.parent().context("a state folder")?.to_owned();
    std::fs::rename(state.join("events"), made.path().join("replaced"))?;
    std::fs::rename(&history, state.join("events"))?;
    fleet.peers[0].process()?.restart()?;
    while fleet.peers[0].client.get::<Value>("/healthz").await.is_err() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let total = serde_json::from_slice::<Value>(&usage(&state, "--json")?)?["total"].take();
    let is_right = total["gpu_hours"].as_f64().is_some_and(|hours| (hours / gpu_hours - 1.0).abs() < 1e-6);
    ensure!(total["jobs"] == jobs && is_right, "{jobs} jobs with {gpu_hours} GPU-hours became {total}");
    let (mut rows, mut queries) = (Vec::new(), Vec::new());
    for flags in QUERIES {
        let mut seconds = Sample::default();
        for _ in 0..args.number("--rounds", 5) {
            let begun = Instant::now();
            usage(&state, flags)?;
            seconds.add(begun.elapsed().as_secs_f64());
        }
        rows.push(vec![
            flags.to_owned(),
            format!("{:.2}", seconds.median()),
            format!("{:.2}", seconds.max()),
        ]);
        queries.push(json!({ "flags": flags, "p50_s": seconds.median(), "max_s": seconds.max() }));
    }
    let document = json!({
        "bench": "usage", "jobs": jobs, "megabytes": megabytes, "queries": queries, "load": load(), "cores": cores(),
    });
    let foot = format!(
        "{jobs} jobs take {megabytes:.1} MB; the goals for a million are 2 s and 200 MB; load average {} on {} cores",
        load(),
        cores()
    );
    print(
        &args,
        &document,
        &format!("{}\n{foot}", table(&["starling usage", "median s", "slowest s"], &rows)),
    );
    Ok(())
}
