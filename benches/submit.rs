//! Record commits (one compare-and-swap of a job's record, by the peer that made the last one) and durable submits: 3 peers,
//! every answer after fsync at a majority of the job's homes. Beside them, in turn in the same run: puts into three nodes of
//! Debian's `etcd` (a record's size, fsync at a majority as well), and the raw group commit of one store on the same disk.
//!
//! This isolates the commit path, over Unix sockets; `compare` measures what users get. Submits are measured held, and
//! queued behind a job that holds all GPUs. Every load has servers of its own, so that none pays for what another left
//! behind. Figures are medians over the rounds.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

#[path = "common/etcd.rs"]
mod etcd;
#[path = "common/seen.rs"]
mod seen;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use common::fleet::{Fleet, FleetPeer, folder, post, text};
use common::http::{Connection, Load};
use common::{Args, Sample, bar, cores, load, print, table};
use etcd::Etcd;
use serde_json::{Value, json};
use starling::core::{Table, Write};
use starling::runtime::store::Store;
use starling::surface::documents::{BatchDocument, BatchEntry};
use starling_harness::bench as common;
use starling_harness::starling_exe;

const HELP: &str = "submit: rate and latency of durable submits at 3 peers
  --connections 8,64  kept open, spread over the peers
  --no-etcd         without etcd
  --seeing          instead: with and without events, audit, metrics and alerts, in turn, at peers of this process
  --only commit,etcd  of commit, etcd, held, batch, keyed, queued, raw
  --binary PATH     the peers, such as target/starling of deploy/build; else those built with the bench
  --seconds 4       length of each load
  --rounds 3        of each load, in turn
  --json            one JSON document";

const PEERS: usize = 3;
/// Jobs in one request: 8 connections then have as many under way as 64 that send one each.
const BATCH: usize = 8;
const BATCH_PATH: &str = "/v1/submissions";
/// About a job's record.
const ROW_BYTES: usize = 600;
const CONFIG: &str =
    "[[nodes]]\nname = \"n\"\ngpu = \"A100-80G\"\ngpus = 8\ncpus = 64\nmemory = \"256GiB\"\n";

fn main() -> ExitCode {
    let known =
        ["--binary", "--connections", "--no-etcd", "--only", "--seeing", "--seconds", "--rounds", "--json"];
    let args = Args::read(HELP, &known);
    common::run(Duration::from_secs(1_800), bench(args))
}

/// What is measured.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Commit,
    Etcd,
    Held,
    Batch,
    Keyed,
    Queued,
    Raw,
}

impl Kind {
    const ALL: [Self; 7] =
        [Self::Commit, Self::Etcd, Self::Held, Self::Batch, Self::Keyed, Self::Queued, Self::Raw];

    /// For `--only`, and for people.
    fn names(self) -> (&'static str, &'static str) {
        match self {
            Self::Commit => ("commit", "record commit"),
            Self::Etcd => ("etcd", "etcd put"),
            Self::Held => ("held", "submit, held"),
            Self::Batch => ("batch", "submit, held, 8 a request"),
            Self::Keyed => ("keyed", "submit, held, with a key"),
            Self::Queued => ("queued", "submit, queued"),
            Self::Raw => ("raw", "raw store"),
        }
    }

    /// One round on servers that are made for it. They note their versions.
    async fn measure(
        self,
        binary: &str,
        clients: usize,
        span: Duration,
        versions: &mut BTreeSet<String>,
    ) -> anyhow::Result<Load> {
        let mut load = Load::default();
        match self {
            Self::Commit | Self::Held | Self::Batch | Self::Keyed | Self::Queued => {
                versions.insert(format!("peers: {binary}"));
                let fleet = Fleet::of(binary, PEERS, CONFIG).await?;
                let peers = &fleet.peers;
                let running =
                    if self == Self::Commit { run_idle(peers, clients).await? } else { hold(peers).await? };
                let asked = match self {
                    Self::Commit => {
                        ask_on(peers, clients, span, &mut load, checkpoints(&running, "0".into())).await
                    }
                    Self::Batch => ask_on(peers, clients, span, &mut load, batches()).await,
                    Self::Keyed => ask_on(peers, clients, span, &mut load, keyed()).await,
                    _ => ask_on(peers, clients, span, &mut load, submits(self == Self::Held)).await,
                };
                // Attempts outlive their peer. A drained cluster ends them, and starts none of those that queue.
                for peer in peers {
                    post(&peer.client, "/v1/drain", None).await?;
                }
                for id in &running {
                    post(&peers[0].client, &format!("/v1/jobs/{id}/cancel"), None).await?;
                }
                asked?;
            }
            Self::Etcd => {
                let etcd = Etcd::start(PEERS).await.context("no etcd; --no-etcd goes on without")?;
                versions.insert(etcd.version.clone());
                etcd_puts(&etcd, clients, span, &mut load).await?;
            }
            Self::Raw => {
                let disk = folder()?;
                let (store, _) = tokio::task::block_in_place(|| Store::open(disk.path()))?;
                commits(&store, clients, span, &mut load).await?;
            }
        }
        Ok(load)
    }
}

/// Ours, theirs, and the goal for the ratio of their rates.
const BESIDE: [(Kind, Kind, Option<u32>); 2] =
    [(Kind::Commit, Kind::Etcd, Some(3)), (Kind::Held, Kind::Etcd, None)];

/// One figure of each round.
#[derive(Default)]
struct Rounds {
    rate: Sample,
    p50: Sample,
    p99: Sample,
}

fn kinds(args: &Args) -> anyhow::Result<Vec<Kind>> {
    if let Some(names) = args.text("--only") {
        let kind = |name| Kind::ALL.into_iter().find(|kind| kind.names().0 == name);
        return names
            .split(',')
            .map(|name| kind(name).with_context(|| format!("no load {name}: see --help")))
            .collect();
    }
    let wanted = |kind: &Kind| *kind != Kind::Etcd || !args.has("--no-etcd");
    Ok(Kind::ALL.into_iter().filter(wanted).collect())
}

async fn bench(args: Args) -> anyhow::Result<()> {
    if args.has("--seeing") {
        anyhow::ensure!(!args.has("--binary"), "--seeing runs its peers in this process: leave --binary out");
        return seen::seeing(&args).await;
    }
    let (connections, kinds) = (args.numbers("--connections", &[8, 64]), kinds(&args)?);
    let (rounds, span) = (args.number("--rounds", 3), Duration::from_secs(args.number("--seconds", 4)));
    let binary = args.text("--binary").unwrap_or(starling_exe());
    let progress = bar(rounds * (connections.len() * kinds.len()) as u64, "loads in turn");
    let (mut all, mut versions) = (BTreeMap::<_, Rounds>::new(), BTreeSet::new());
    for &clients in (0..rounds).flat_map(|_| &connections) {
        for &kind in &kinds {
            let load = kind.measure(binary, clients, span, &mut versions).await.context(kind.names().1)?;
            let of = all.entry((kind, clients)).or_default();
            of.rate.add(load.rate());
            of.p50.add(load.latency_ms.median());
            of.p99.add(load.latency_ms.quantile(0.99));
            progress.inc(1);
        }
    }
    progress.finish_and_clear();
    report(&args, &all, &versions);
    Ok(())
}

fn report(args: &Args, all: &BTreeMap<(Kind, usize), Rounds>, versions: &BTreeSet<String>) {
    let (mut rows, mut loads, mut lines, mut ratios) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for ((kind, clients), ours) in all {
        let (name, rate, p50, p99) =
            (kind.names().1, ours.rate.median(), ours.p50.median(), ours.p99.median());
        let (least, most) = (ours.rate.quantile(0.0), ours.rate.max());
        rows.push(vec![
            name.to_owned(),
            clients.to_string(),
            format!("{rate:.0}"),
            format!("{least:.0} to {most:.0}"),
            format!("{p50:.2}"),
            format!("{p99:.2}"),
        ]);
        loads.push(json!({
            "name": name, "clients": clients, "per_second": rate, "range": [least, most], "p50_ms": p50, "p99_ms": p99,
        }));
        for (_, other, goal) in BESIDE.iter().filter(|(ours, ..)| ours == kind) {
            let Some(theirs) = all.get(&(*other, *clients)) else { continue };
            let (other, rate, p99) =
                (other.names().1, rate / theirs.rate.median(), p99 / theirs.p99.median());
            let wanted = goal.map_or_else(String::new, |goal| format!(" (goal {goal})"));
            lines.push(format!(
                "{name}, {clients} clients: {rate:.2} x the rate of {other}{wanted}, {p99:.2} x its p99"
            ));
            ratios.push(json!({ "load": name, "beside": other, "clients": clients, "rate": rate, "p99": p99, "goal": goal }));
        }
    }
    lines.extend(versions.iter().cloned());
    lines.push(format!("load average {} on {} cores", load(), cores()));
    let head = ["load", "clients", "per second", "rounds", "p50 ms", "p99 ms"];
    let document = json!({
        "bench": "submit", "loads": loads, "ratios": ratios, "versions": versions, "load": load(), "cores": cores(),
    });
    print(args, &document, &format!("{}\n{}", table(&head, &rows), lines.join("\n")));
}

/// Path and body of the nth request of a connection.
trait Requests: Fn(usize, usize) -> (String, Bytes) + Clone + Send + Sync + 'static {}
impl<F: Fn(usize, usize) -> (String, Bytes) + Clone + Send + Sync + 'static> Requests for F {}

/// Each connection publishes checkpoints of a running job of its own.
fn checkpoints(running: &[String], tag: String) -> impl Requests + use<> {
    let running = running.to_vec();
    move |connection, count| {
        let body = json!({ "epoch": 1, "uri": format!("file:///checkpoints/{tag}/{count}") });
        (format!("/v1/jobs/{}/checkpoint", running[connection]), Bytes::from(body.to_string()))
    }
}

fn job(held: bool) -> String {
    let resources = json!({ "gpus": 1, "gpu": "A100-80G", "cpus": 1, "memory": "1GiB" });
    json!({ "name": "bench", "run": "true", "hold": held, "resources": resources }).to_string()
}

/// Each under an idempotency key of its own, for which the other peers are asked first.
fn keyed() -> impl Requests {
    let job = job(true);
    move |connection, count| {
        ("/v1/jobs".to_owned(), format!(r#"{{"spec":{job},"key":"{connection}-{count}"}}"#).into())
    }
}

fn submits(held: bool) -> impl Requests {
    let body = Bytes::from(job(held));
    move |_, _| ("/v1/jobs".to_owned(), body.clone())
}

fn batches() -> impl Requests {
    let body = Bytes::from(format!(r#"{{"jobs":[{}]}}"#, vec![job(true); BATCH].join(",")));
    move |_, _| (BATCH_PATH.to_owned(), body.clone())
}

/// How many jobs a batch made. Its status does not say: all must be there, and new.
fn made(answer: &[u8]) -> anyhow::Result<usize> {
    let BatchDocument { jobs } = serde_json::from_slice(answer)?;
    let new = jobs.iter().filter(|job| matches!(job, BatchEntry::Taken(job) if !job.existed)).count();
    anyhow::ensure!(new == BATCH, "answered {jobs:?}");
    Ok(new)
}

/// Fills every cluster with one job; gives their ids once all run.
async fn hold(peers: &[FleetPeer]) -> anyhow::Result<Vec<String>> {
    let mut ids = Vec::new();
    for peer in peers {
        let resources = r#"{"gpus":8,"gpu":"A100-80G","cpus":1,"memory":"1GiB"}"#;
        let placement = format!(r#"{{"clusters":["{}"]}}"#, peer.name);
        // It ends by itself if nobody ends it.
        let spec = format!(
            r#"{{"name":"holder","run":"sleep 390","resources":{resources},"placement":{placement}}}"#
        );
        let job = post(&peer.client, "/v1/jobs", Some(&spec)).await?;
        ids.push(text(&job, "id")?.to_owned());
    }
    for id in &ids {
        until_running(peers, id).await?;
    }
    Ok(ids)
}

async fn until_running(peers: &[FleetPeer], id: &str) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        let job: Value = peers[0].client.get(&format!("/v1/jobs/{id}")).await?;
        if job["state"] == "running" {
            return Ok(());
        }
        if begun.elapsed() > Duration::from_secs(30) {
            let all: Value = peers[0].client.get("/v1/jobs").await.unwrap_or_default();
            bail!("a job of the bench does not run: {job}\nall: {all}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Writers that each commit one row, wait for the disk, and commit the next.
async fn commits(store: &Store, writers: usize, span: Duration, load: &mut Load) -> anyhow::Result<()> {
    let begun = Instant::now();
    let tasks: Vec<_> = (0..writers)
        .map(|writer| {
            let store = store.clone();
            tokio::spawn(async move {
                let (mut sample, mut n) = (Sample::default(), 0_u64);
                while begun.elapsed() < span {
                    let key = format!("{writer}-{n}").into_bytes();
                    let at = Instant::now();
                    store
                        .commit(vec![Write { table: Table::Acceptors, key, value: Some(vec![7; ROW_BYTES]) }])
                        .await?;
                    sample.add(at.elapsed().as_secs_f64() * 1e3);
                    n += 1;
                }
                Ok::<_, anyhow::Error>(sample)
            })
        })
        .collect();
    for task in tasks {
        load.latency_ms.extend(&task.await??);
    }
    load.seconds += begun.elapsed().as_secs_f64();
    Ok(())
}

/// Connections that each put one value of a record's size, wait for the answer, and put the next.
async fn etcd_puts(etcd: &Etcd, connections: usize, span: Duration, load: &mut Load) -> anyhow::Result<()> {
    let mut open = Vec::new();
    for n in 0..connections {
        open.push(etcd.connect(n).await?);
    }
    let begun = Instant::now();
    let tasks: Vec<_> = open
        .into_iter()
        .enumerate()
        .map(|(n, mut connection)| {
            tokio::spawn(async move {
                let (mut sample, mut i) = (Sample::default(), 0_u64);
                while begun.elapsed() < span {
                    let key = format!("record/{n}/{:?}/{i}", begun);
                    let at = Instant::now();
                    connection.put(key.as_bytes(), &[7; ROW_BYTES]).await?;
                    sample.add(at.elapsed().as_secs_f64() * 1e3);
                    i += 1;
                }
                Ok::<_, anyhow::Error>(sample)
            })
        })
        .collect();
    for task in tasks {
        load.latency_ms.extend(&task.await?.context("putting")?);
    }
    load.seconds += begun.elapsed().as_secs_f64();
    Ok(())
}

/// Jobs that run and do nothing, for as long as the bench may take.
async fn run_idle(peers: &[FleetPeer], count: usize) -> anyhow::Result<Vec<String>> {
    let mut ids = Vec::new();
    for n in 0..count {
        let resources = r#"{"gpus":0,"cpus":0.5,"memory":"64MiB"}"#;
        let spec = format!(r#"{{"name":"idle","run":"sleep 570","resources":{resources}}}"#);
        let job = post(&peers[n % PEERS].client, "/v1/jobs", Some(&spec)).await?;
        ids.push(text(&job, "id")?.to_owned());
    }
    for id in &ids {
        until_running(peers, id).await?;
    }
    Ok(ids)
}

/// Connections that each ask one thing, wait for the answer, and ask the next.
async fn ask_on(
    peers: &[FleetPeer],
    connections: usize,
    span: Duration,
    load: &mut Load,
    request: impl Requests,
) -> anyhow::Result<()> {
    let mut open = Vec::new();
    for n in 0..connections {
        open.push(Connection::unix(&peers[n % PEERS].socket).await?);
    }
    let begun = Instant::now();
    let next = move |n, count| (begun.elapsed() < span).then(|| request(n, count));
    load.run(open, next, |path, answer| if path == BATCH_PATH { made(answer) } else { Ok(1) }).await
}
