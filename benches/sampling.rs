//! The CPU time that sampling costs for each attempt, in its guard and in its peer.
//!
//! Three peers run the same jobs at the same time: one without sampling, one with the default interval, and one that
//! samples so often that its series are as long as those of a long job. The GPUs are the tests' stand-in for NVML, so the
//! time that a real driver takes is not included.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use common::fleet::{Fleet, folder, post, text};
use common::{Args, bar, load, print, table};
use serde_json::{Value, json};
use starling_harness::bench as common;
use starling_harness::starling_exe;

const HELP: &str = "sampling: CPU time for each attempt, with and without sampling
  --jobs 16      at each peer, at most 40
  --seconds 60   how long to measure
  --json         one JSON document";

/// Nine processes, of which one reports two metrics every second.
const SCRIPT: &str = "for n in 1 2 3 4 5 6 7 8; do sleep 900 & done; \
                      for step in $(seq 900); do echo starling-metrics: step=$step loss=0.$step; sleep 1; done";
const DEFAULT_EVERY: f64 = 10.0;
const FAST_EVERY: f64 = 0.25;
/// Then the fast series have 100 of their 200 points, and they never have fewer again.
const WARM_UP: u64 = 25;

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--jobs", "--seconds", "--json"]);
    common::run(Duration::from_secs(800), bench(args))
}

/// Builds the stand-in, and returns a program that starts a peer with it.
fn with_gpus(folder: &Path) -> anyhow::Result<String> {
    fs::write(folder.join("nvml.c"), include_str!("../simulations/real/system/nvml.c"))?;
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", "-o", "libnvidia-ml.so.1", "nvml.c"])
        .current_dir(folder)
        .status()?;
    ensure!(built.success(), "the stand-in for NVML was not built");
    let program = folder.join("starling");
    fs::write(
        &program,
        format!("#!/bin/sh\nLD_LIBRARY_PATH={} exec {exe} \"$@\"\n", folder.display(), exe = starling_exe()),
    )?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    Ok(program.display().to_string())
}

/// The CPU seconds of all threads of a guard. They live as long as it does.
fn guard_seconds(attempt: &Path) -> anyhow::Result<f64> {
    let guarded: Value = serde_json::from_slice(&fs::read(attempt.join("guarded"))?)?;
    let mut nanoseconds = 0.0;
    for task in fs::read_dir(format!("/proc/{}/task", guarded["guard"]["pid"]))? {
        let stat = fs::read_to_string(task?.path().join("schedstat"))?;
        nanoseconds += stat.split(' ').next().context("an empty schedstat")?.parse::<f64>()?;
    }
    Ok(nanoseconds / 1e9)
}

/// The CPU seconds of a peer's guards, and of the peer.
fn seconds(fleet: &Fleet) -> anyhow::Result<[f64; 2]> {
    let attempts = fs::read_dir(fleet.dir.path().join("p00/attempts"))?;
    let guards = attempts.map(|attempt| guard_seconds(&attempt?.path())).sum::<anyhow::Result<f64>>()?;
    let stat =
        fs::read_to_string(format!("/proc/{}/stat", fleet.peers[0].process_id().context("no process")?))?;
    let ticks = stat.rsplit(')').next().context("no stat")?.split_whitespace().skip(11).take(2);
    let ticks = ticks.map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    Ok([guards, ticks / rustix::param::clock_ticks_per_second() as f64])
}

async fn pause(seconds: u64, what: &str) {
    let progress = bar(seconds, what);
    for _ in 0..seconds {
        tokio::time::sleep(Duration::from_secs(1)).await;
        progress.inc(1);
    }
    progress.finish_and_clear();
}

/// The percent of a core that each attempt costs at each peer, in its guard and in the peer.
async fn measure(fleets: &[(Fleet, Vec<String>)], duration: u64) -> anyhow::Result<Vec<[f64; 2]>> {
    pause(WARM_UP, "filling the series").await;
    let all = || fleets.iter().map(|(fleet, _)| seconds(fleet)).collect::<anyhow::Result<Vec<_>>>();
    let (before, begun) = (all()?, Instant::now());
    pause(duration, "measuring").await;
    let (after, scale) = (all()?, 100.0 / begun.elapsed().as_secs_f64() / fleets[0].1.len() as f64);
    for (fleet, jobs) in &fleets[1..] {
        let found: Value = fleet.peers[0].client.get(&format!("/v1/jobs/{}/samples", jobs[0])).await?;
        let count = |kind: &str| found["samples"][kind].as_object().map(|all| all.len());
        ensure!(
            (count("resources"), count("metrics")) == (Some(5), Some(2)),
            "not everything was sampled: {found}"
        );
    }
    Ok(before
        .iter()
        .zip(after)
        .map(|(from, to)| [0, 1].map(|part| (to[part] - from[part]) * scale))
        .collect())
}

async fn bench(args: Args) -> anyhow::Result<()> {
    let (jobs, tools) = (args.number("--jobs", 16).clamp(1, 40), folder()?);
    let (program, mut fleets) = (with_gpus(tools.path())?, Vec::new());
    let spec = json!({ "run": SCRIPT, "resources": { "gpus": 0.1, "cpus": "10m" } }).to_string();
    for every in ["never".into(), format!("{DEFAULT_EVERY}s"), format!("{}ms", FAST_EVERY * 1e3)] {
        let fleet = Fleet::of(&program, 1, &format!("[sampling]\nevery = \"{every}\"\n")).await?;
        let mut ids = Vec::new();
        for _ in 0..jobs {
            ids.push(text(&post(&fleet.peers[0].client, "/v1/jobs", Some(&spec)).await?, "id")?.to_owned());
        }
        fleets.push((fleet, ids));
    }
    let measured = measure(&fleets, args.number("--seconds", 60)).await;
    for action in ["cancel", "wait"] {
        for (client, id) in
            fleets.iter().flat_map(|(fleet, ids)| ids.iter().map(|id| (&fleet.peers[0].client, id)))
        {
            let path = format!("/v1/jobs/{id}/{action}");
            let _: Value =
                if action == "cancel" { post(client, &path, None).await? } else { client.get(&path).await? };
        }
    }
    let measured = measured?;
    let added = |at: usize, scale: f64| [0, 1].map(|part| (measured[at][part] - measured[0][part]) * scale);
    let results = [
        ("without sampling, in all", measured[0]),
        ("added by sampling every 10 s", added(1, 1.0)),
        ("added with long series, scaled to 10 s", added(2, FAST_EVERY / DEFAULT_EVERY)),
    ];
    let row = |(name, [guard, peer]): &(&str, [f64; 2])| {
        std::iter::once(name.to_string())
            .chain([*guard, *peer, guard + peer].map(|percent| format!("{percent:.4}")))
            .collect()
    };
    let shown = table(
        &["% of a core for each attempt", "guard", "peer", "both"],
        &results.iter().map(row).collect::<Vec<_>>(),
    );
    let rows = results
        .map(|(name, [guard, peer])| json!({ "name": name, "guard_percent": guard, "peer_percent": peer }));
    print(
        &args,
        &json!({ "jobs": jobs, "results": rows }),
        &format!("{shown}\n{jobs} jobs at each peer; load {}", load()),
    );
    Ok(())
}
