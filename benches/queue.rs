//! Measures what a long queue costs three real peers: while nothing happens, while one of them dies, and when it restarts.
//!
//! Running jobs hold all GPUs, so the submitted jobs really wait. The benchmark fails if a job on a surviving cluster loses
//! its lease, or if a job of the killed cluster is not failed over.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use common::fleet::{Fleet, FleetPeer, post, text};
use common::{Args, Sample};
use futures::{StreamExt, TryStreamExt};
use rustix::process::Signal;
use serde_json::{Value, json};
use starling::surface::client::Client;
use starling_harness::bench as common;
use starling_harness::starling_exe;

const HELP: &str = "cargo bench --bench queue -- [OPTIONS]
  --waiting 0,3000,30000,100000  waiting jobs, each number on a fresh mesh; 1000000 takes about 10 minutes more
  --sweep         the waiting jobs all differ in memory and time limit
  --binary PATH   the peers; else those built with the bench
  --settle 30     seconds between the last submit and the idle measurement
  --seconds 20    length of the idle measurement
  --json          one JSON document";

const PEERS: usize = 3;
const CONFIG: &str = "[[nodes]]\nname = \"n\"\ngpu = \"A100-80G\"\ngpus = 8\ncpus = 64\nmemory = \"256GiB\"\n\
    [limits]\njobs = 2000000\n[shutdown]\njobs = \"move\"\ndeadline = \"5s\"\nnotice = \"1s\"\n";
/// Running jobs per cluster. Each has two GPUs.
const RUNNING: usize = 4;
/// Nearly the shortest grace that the default timing allows. Leases must hold with it, where the default is two minutes.
const GRACE: Duration = Duration::from_secs(20);
/// Requests are timed for this long after the kill, which covers the failure's detection and the failover.
const WATCH: Duration = Duration::from_secs(35);
const BATCH: usize = 64;
const BATCHES_AT_ONCE: usize = 3;
const PATIENCE: Duration = Duration::from_secs(300);

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--waiting", "--sweep", "--binary", "--settle", "--seconds", "--json"]);
    common::run(Duration::from_secs(7_200), bench(args))
}

async fn bench(args: Args) -> Result<()> {
    let mut results = Vec::new();
    for waiting in args.numbers("--waiting", &[0, 3_000, 30_000, 100_000]) {
        results.push(measure(&args, waiting).await.with_context(|| format!("with {waiting} waiting"))?);
    }
    let columns = [
        ("waiting", "jobs waiting", 0),
        ("idle_cpu_percent", "idle CPU per peer, %", 1),
        ("memory_mb", "memory per peer, MB", 0),
        ("longest_request_ms", "longest request, ms", 0),
        ("leases_lost", "leases lost", 0),
        ("restart_s", "restart, s", 1),
        ("reloaded_s", "queue reloaded, s", 1),
    ];
    let cell = |result: &Value, (key, _, digits): (&str, &str, usize)| {
        format!("{:.digits$}", result[key].as_f64().unwrap_or(f64::NAN))
    };
    let rows: Vec<Vec<String>> = results.iter().map(|r| columns.map(|c| cell(r, c)).into()).collect();
    let table = common::table(&columns.map(|(_, head, _)| head), &rows);
    let (cores, load) = (common::cores(), common::load());
    let document = json!({ "results": results, "cores": cores, "load": load });
    common::print(&args, &document, &format!("{table}\n{cores} cores, load {load}"));
    ensure!(results.iter().all(|r| r["leases_lost"] == 0), "a job on a surviving cluster lost its lease");
    ensure!(
        results.iter().all(|r| r["failed_over"] == RUNNING),
        "a job of the killed cluster was not failed over"
    );
    Ok(())
}

async fn measure(args: &Args, waiting: usize) -> Result<Value> {
    let mut fleet = Fleet::of(args.text("--binary").unwrap_or(starling_exe()), PEERS, CONFIG).await?;
    let clients: Vec<Client> = fleet.peers.iter().map(|peer| peer.client.clone()).collect();
    let mut running = Vec::new();
    for peer in &fleet.peers {
        running.push(occupy(peer).await?);
    }
    let submit_s = fill(&clients, waiting, if args.has("--sweep") { sweep_job } else { waiting_job }).await?;

    pause(args.number("--settle", 30), "settling").await;
    let queued = inspect(&clients[0]).await?["queue_total"].as_u64().context("no length of the queue")?;
    let (before, begun) = (cpu_seconds(&fleet)?, Instant::now());
    pause(args.number("--seconds", 20).max(1), "idle").await;
    let idle = (cpu_seconds(&fleet)? - before) / begun.elapsed().as_secs_f64() / PEERS as f64;
    let memory = megabytes(&fleet, "VmRSS:")?;

    fleet.peers[2].process()?.signal(Signal::KILL);
    let (first, second, ()) = tokio::join!(
        probe(&clients[0], &running[0][0]),
        probe(&clients[1], &running[1][0]),
        pause(WATCH.as_secs(), "a peer is dead")
    );
    let mut requests = first?;
    requests.extend(&second?);
    let (mut leases_lost, mut failed_over) = (0, 0);
    for (cluster, jobs) in running.iter().enumerate() {
        for id in jobs {
            let job: Value = clients[0].get(&format!("/v1/jobs/{id}")).await?;
            let runs_on =
                job["state"] == "running" && job["attempts"].as_array().is_some_and(|a| a.len() == 1);
            if cluster != 2 && !runs_on {
                eprintln!("a job on a surviving cluster was stopped: {}", job["attempts"]);
            }
            *(if cluster == 2 { &mut failed_over } else { &mut leases_lost }) += usize::from(!runs_on);
        }
    }

    let begun = Instant::now();
    fleet.peers[2].process()?.restart()?;
    let path = format!("/v1/jobs/{}", running[0][0]);
    until("the restarted peer answers", async || clients[2].get::<Value>(&path).await.is_ok()).await?;
    let restart = begun.elapsed();
    // A version that loads the queue before it answers has no such counter.
    let loaded = async || inspect(&clients[2]).await.is_ok_and(|core| core["counters"]["jobs_loading"] != 1);
    until("the restarted peer has loaded its queue", loaded).await?;
    Ok(json!({
        "waiting": waiting,
        "queue_length_reported": queued,
        "submit_s": submit_s,
        "idle_cpu_percent": idle * 100.0,
        "memory_mb": memory,
        "peak_memory_mb": megabytes(&fleet, "VmHWM:")?,
        "requests": requests.len(),
        "median_request_ms": requests.median(),
        "longest_request_ms": requests.max(),
        "leases_lost": leases_lost,
        "failed_over": failed_over,
        "restart_s": restart.as_secs_f64(),
        "reloaded_s": begun.elapsed().as_secs_f64(),
    }))
}

/// Fills a cluster's GPUs with running jobs, and returns their ids.
async fn occupy(peer: &FleetPeer) -> Result<Vec<String>> {
    let mut spec = job("runs", 2);
    spec["placement"] = json!({ "clusters": [peer.name] });
    let mut ids = Vec::new();
    for _ in 0..RUNNING {
        let id = text(&post(&peer.client, "/v1/jobs", Some(&spec.to_string())).await?, "id")?.to_owned();
        let path = format!("/v1/jobs/{id}");
        let runs = async || peer.client.get::<Value>(&path).await.is_ok_and(|job| job["state"] == "running");
        until("a job runs", runs).await?;
        ids.push(id);
    }
    Ok(ids)
}

/// A job that ends with its cluster's lease at the latest.
fn job(name: &str, gpus: usize) -> Value {
    let grace = format!("{}s", GRACE.as_secs());
    json!({ "name": name, "run": "sleep 7200", "resources": { "gpus": gpus }, "on_lost_contact": { "grace": grace } })
}

/// One of 32 kinds of request: four tenants, four sizes and two priorities. Its name and environment are its own.
fn waiting_job(n: usize) -> Value {
    let mut spec = job(&format!("sweep-{n}"), 1 << (n % 4));
    spec["tenant"] = json!(format!("team-{}", n / 4 % 4));
    spec["priority"] = json!(if (n / 16).is_multiple_of(5) { 75 } else { 50 });
    spec["env"] = json!({ "SEED": n.to_string() });
    spec
}

/// The same with a random amount of memory and a random time limit.
fn sweep_job(n: usize) -> Value {
    let (mut spec, mut rng) = (waiting_job(n), starling_base::Rng::new(n as u64));
    spec["resources"]["memory"] = json!(format!("{}MiB", 1_024 + rng.below(64_000)));
    spec["max_runtime"] = json!(format!("{}s", 7_200 + rng.below(80_000)));
    spec
}

/// Submits the waiting jobs through all peers, and returns how many seconds that took.
async fn fill(clients: &[Client], waiting: usize, spec: fn(usize) -> Value) -> Result<f64> {
    let (progress, begun) = (common::bar(waiting as u64, "submitting"), Instant::now());
    let batches = futures::stream::iter((0..waiting).step_by(BATCH)).map(|first| {
        let (client, progress) = (&clients[first / BATCH % PEERS], &progress);
        async move {
            let jobs: Vec<Value> = (first..waiting.min(first + BATCH)).map(spec).collect();
            let answer = post(client, "/v1/submissions", Some(&json!({ "jobs": jobs }).to_string())).await?;
            for taken in answer["jobs"].as_array().context("no list of jobs")? {
                text(taken, "id")?;
                progress.inc(1);
            }
            anyhow::Ok(())
        }
    });
    batches.buffer_unordered(BATCHES_AT_ONCE).try_collect::<()>().await?;
    progress.finish_and_clear();
    Ok(begun.elapsed().as_secs_f64())
}

/// Submits and reads in turn, and returns the milliseconds that each request took.
async fn probe(client: &Client, running: &str) -> Result<Sample> {
    let (mut sample, begun) = (Sample::default(), Instant::now());
    while begun.elapsed() < WATCH {
        let at = Instant::now();
        if sample.len().is_multiple_of(2) {
            post(client, "/v1/jobs", Some(&waiting_job(sample.len() / 2).to_string())).await?;
        } else {
            client.get::<Value>(&format!("/v1/jobs/{running}")).await?;
        }
        sample.add(at.elapsed().as_secs_f64() * 1e3);
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    Ok(sample)
}

async fn inspect(client: &Client) -> Result<Value> {
    Ok(client.get::<Value>("/v1/local/inspect").await?["core"].take())
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) -> Result<()> {
    let begun = Instant::now();
    while !holds().await {
        ensure!(begun.elapsed() < PATIENCE, "not within {} s: {what}", PATIENCE.as_secs());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

async fn pause(seconds: u64, what: &str) {
    let progress = common::bar(seconds, what);
    for _ in 0..seconds {
        tokio::time::sleep(Duration::from_secs(1)).await;
        progress.inc(1);
    }
    progress.finish_and_clear();
}

fn proc_files(fleet: &Fleet, name: &str) -> Result<Vec<String>> {
    let ids = fleet.peers.iter().filter_map(FleetPeer::process_id);
    ids.map(|id| Ok(std::fs::read_to_string(format!("/proc/{id}/{name}"))?)).collect()
}

/// The CPU time of all peers together.
fn cpu_seconds(fleet: &Fleet) -> Result<f64> {
    let mut ticks = 0;
    for stat in proc_files(fleet, "stat")? {
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        ticks += fields.skip(11).take(2).map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    }
    Ok(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// The largest value of this field of `/proc/PID/status` among the peers.
fn megabytes(fleet: &Fleet, field: &str) -> Result<f64> {
    let mut most = 0.0_f64;
    for status in proc_files(fleet, "status")? {
        let line = status.lines().find_map(|line| line.strip_prefix(field)).context("no memory figure")?;
        most = most.max(line.trim().trim_end_matches(" kB").parse::<f64>()? * 1_024.0 / 1e6);
    }
    Ok(most)
}
