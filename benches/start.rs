//! From submit to the job's first instruction, at 3 peers: on the cluster asked, on another one, and
//! wherever the placement says. The end is the job's own word: it writes the time to its log.
//!
//! Local jobs also run in a mesh without isolation and in one with users, in turns, to show what isolation costs.
#![allow(clippy::disallowed_methods, reason = "measures and bounds real time, outside the product")]

use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail};
use common::fleet::{Fleet, post, text};
use common::{Args, Sample, bar, cores, load, print, table};
use serde_json::{Value, json};
use starling_harness::bench as common;
use starling_harness::starling_exe;

const HELP: &str = "start: time from POST to the job's first instruction
  --jobs 40   of each kind, one after the other
  --json      one JSON document";

const CONFIG: &str =
    "[[nodes]]\nname = \"n\"\ngpu = \"A100-80G\"\ngpus = 8\ncpus = 64\nmemory = \"256GiB\"\n";

fn main() -> ExitCode {
    let args = Args::read(HELP, &["--jobs", "--json"]);
    common::run(Duration::from_secs(300), bench(args))
}

/// One kind of job and what it took.
struct Kind {
    name: &'static str,
    placement: &'static str,
    /// Which mesh runs it.
    fleet: usize,
    started_ms: Sample,
    answered_ms: Sample,
}

fn wall_ms() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64() * 1e3
}

async fn bench(args: Args) -> anyhow::Result<()> {
    let unconfined = Fleet::start(3, &format!("{CONFIG}[isolation]\nmode = \"off\"\n")).await?;
    let fleets = [Fleet::start(3, CONFIG).await?, unconfined, Fleet::start(3, CONFIG).await?];
    add_user(&fleets[2]).await?;
    let kind = |name, placement, fleet| Kind {
        name,
        placement,
        fleet,
        started_ms: Sample::default(),
        answered_ms: Sample::default(),
    };
    let local = r#","placement":{"clusters":["p00"]}"#;
    let mut kinds = [
        kind("local", local, 0),
        kind("another cluster", r#","placement":{"clusters":["p01"]}"#, 0),
        kind("wherever", "", 0),
        kind("local, isolation off", local, 1),
        kind("local, with users", local, 2),
    ];
    let jobs = args.number("--jobs", 40);
    let progress = bar(jobs * kinds.len() as u64, "jobs, one after the other");
    for n in 0..jobs {
        for (k, kind) in kinds.iter_mut().enumerate() {
            one(&fleets[kind.fleet], &format!("{k}-{n}"), kind).await?;
            progress.inc(1);
        }
    }
    progress.finish_and_clear();
    let rows: Vec<Vec<String>> = kinds
        .iter()
        .map(|k| {
            let number = |x: f64| format!("{x:.1}");
            let s = &k.started_ms;
            vec![
                k.name.into(),
                s.len().to_string(),
                number(k.answered_ms.median()),
                number(s.median()),
                number(s.quantile(0.99)),
                number(s.max()),
            ]
        })
        .collect();
    let head = ["job runs at", "jobs", "answered p50 ms", "started p50 ms", "p99 ms", "max ms"];
    let mut text = table(&head, &rows).to_string();
    let mut costs = Vec::new();
    for kind in [&kinds[0], &kinds[4]] {
        let (how, added) =
            (isolation(&fleets[kind.fleet]).await?, kind.started_ms.median() - kinds[3].started_ms.median());
        text.push_str(&format!("\nisolation adds {added:.1} ms (target: under 10) where {how}"));
        costs.push(json!({ "kind": kind.name, "isolation": how, "added_ms_p50": added }));
    }
    text.push_str(&format!("\nload average {} on {} cores", load(), cores()));
    let kinds: Vec<Value> = kinds
        .iter()
        .map(|k| json!({ "kind": k.name, "jobs": k.started_ms.len(), "answered_ms_p50": k.answered_ms.median(), "started_ms_p50": k.started_ms.median(), "started_ms_p99": k.started_ms.quantile(0.99) }))
        .collect();
    print(
        &args,
        &json!({ "bench": "start", "kinds": kinds, "isolation": costs, "load": load(), "cores": cores() }),
        &text,
    );
    Ok(())
}

/// What `doctor` says about isolation at the first peer.
async fn isolation(fleet: &Fleet) -> anyhow::Result<String> {
    let doctor: Value = fleet.peers[0].client.get("/v1/doctor").await?;
    let mut findings = doctor["findings"].as_array().into_iter().flatten();
    Ok(text(findings.find(|f| f["about"] == "isolation").context("no finding about isolation")?, "text")?
        .to_owned())
}

/// The first user is refused until the peer has heard every member's version.
async fn add_user(fleet: &Fleet) -> anyhow::Result<()> {
    let mut command = tokio::process::Command::new(starling_exe());
    command.arg("--peer").arg(&fleet.peers[0].socket).args(["user", "add", "ada", "--role", "admin"]);
    loop {
        let added = command.output().await?;
        match String::from_utf8_lossy(&added.stderr) {
            _ if added.status.success() => return Ok(()),
            why if why.contains("do not answer") => tokio::time::sleep(Duration::from_millis(100)).await,
            why => bail!("no user could be added: {why}"),
        }
    }
}

/// Submits one job at the first peer and waits until it has succeeded.
async fn one(fleet: &Fleet, name: &str, kind: &mut Kind) -> anyhow::Result<()> {
    let run = json!("date +%s%N");
    let resources = r#"{"gpus":1,"gpu":"A100-80G","cpus":1,"memory":"1GiB"}"#;
    let spec = format!(r#"{{"name":"start-{name}","run":{run},"resources":{resources}{}}}"#, kind.placement);
    let client = &fleet.peers[0].client;
    let begun = wall_ms();
    let job = post(client, "/v1/jobs", Some(&spec)).await?;
    kind.answered_ms.add(wall_ms() - begun);
    let id = text(&job, "id").or_else(|_| text(&job["job"], "id"))?.to_owned();
    let ended: Value = client.get(&format!("/v1/jobs/{id}/wait?timeout=60s")).await?;
    let mut logs =
        fleet.peers.iter().map(|peer| peer.socket.with_file_name(format!("attempts/{id}-1/logs/rank-0.out")));
    let said = logs
        .find_map(|log| std::fs::read_to_string(log).ok())
        .with_context(|| format!("the job wrote nothing: {ended}"))?;
    let Ok(nanos) = said.trim().parse::<f64>() else {
        bail!("the job wrote {said:?}, not one time: {ended}")
    };
    kind.started_ms.add(nanos / 1e6 - begun);
    Ok(())
}
