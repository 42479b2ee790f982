//! Measures how long it takes until every other member has noticed a failed one, in Starling and in Serf.
//!
//! Both are asked for their member lists at the same interval. Serf's event stream is not used, because it holds
//! events back for a second or more to merge them. A benchmark that includes this file also includes `serf.rs`.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::Signal;
use serde_json::Value;
use starling::surface::client::Client;

use super::fleet::{Fleet, alive};
use super::serf::Serf;
use super::{Sample, bar};

const POLL: Duration = Duration::from_millis(20);
const WAIT_MAX: Duration = Duration::from_secs(60);

/// How a member fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// SIGKILL: its machine still answers that the port is closed.
    Killed,
    /// SIGSTOP: nothing answers, as after a power cut or a partition.
    Silent,
}

impl Fault {
    pub fn name(self) -> &'static str {
        match self {
            Self::Killed => "killed",
            Self::Silent => "silent",
        }
    }

    fn signal(self) -> Signal {
        match self {
            Self::Killed => Signal::KILL,
            Self::Silent => Signal::STOP,
        }
    }
}

/// The member that fails in a round. The first is spared, because the others rejoin through it.
fn victim(round: u64, count: usize) -> usize {
    1 + round as usize % (count - 1)
}

/// The quiet time before a round. It varies, so that failures fall at different points between two probes.
fn pause(round: u64) -> Duration {
    Duration::from_millis(3_000 + round * 373 % 1_000)
}

/// Seconds until the last other peer calls the failed one `suspect`, for each round. The fleet is whole afterwards.
pub async fn starling(fleet: &mut Fleet, fault: Fault, rounds: u64) -> anyhow::Result<Sample> {
    let (count, mut sample) = (fleet.peers.len(), Sample::default());
    ensure!(count >= 2, "failure detection needs at least two peers");
    let progress = bar(rounds, &format!("{} peers", fault.name()));
    for round in 0..rounds {
        tokio::time::sleep(pause(round)).await;
        let gone = victim(round, count);
        let name = fleet.peers[gone].name.clone();
        fleet.peers[gone].process()?.signal(fault.signal());
        let begun = Instant::now();
        // The time of the last one is the same whether they are asked in turn or all at once.
        for peer in fleet.peers.iter().filter(|peer| peer.name != name) {
            while sees_alive(&peer.client, &name).await? {
                ensure!(begun.elapsed() < WAIT_MAX, "{} has not noticed that {name} failed", peer.name);
                tokio::time::sleep(POLL).await;
            }
        }
        sample.add(begun.elapsed().as_secs_f64());
        fleet.peers[gone].process()?.restart()?;
        let restarted = Instant::now();
        for peer in &fleet.peers {
            while alive(&peer.client).await.unwrap_or(0) < count {
                ensure!(restarted.elapsed() < WAIT_MAX, "{} misses a peer after {name} restarted", peer.name);
                tokio::time::sleep(POLL).await;
            }
        }
        progress.inc(1);
    }
    progress.finish_and_clear();
    Ok(sample)
}

async fn sees_alive(client: &Client, name: &str) -> anyhow::Result<bool> {
    let document: Value = client.get("/v1/clusters").await?;
    let clusters = document["clusters"].as_array().context("no list of clusters")?;
    let cluster =
        clusters.iter().find(|cluster| cluster["name"] == name).context("the peer is not listed")?;
    Ok(cluster["liveness"] == "alive")
}

/// Seconds until the last other of `count` agents calls the failed one `failed`, for each round.
pub async fn serf(count: usize, fault: Fault, rounds: u64) -> anyhow::Result<Sample> {
    ensure!(count >= 2, "failure detection needs at least two agents");
    tokio::task::spawn_blocking(move || {
        let (mut serf, mut sample) = (Serf::start(count)?, Sample::default());
        for round in 0..rounds {
            std::thread::sleep(pause(round));
            let gone = victim(round, count);
            serf.agents[gone].process.signal(fault.signal());
            let begun = Instant::now();
            wait_for_status(&serf, gone, "failed")?;
            sample.add(begun.elapsed().as_secs_f64());
            serf.agents[gone].process.restart()?;
            wait_for_status(&serf, gone, "alive")?;
        }
        Ok(sample)
    })
    .await?
}

fn wait_for_status(serf: &Serf, of: usize, status: &str) -> anyhow::Result<()> {
    let begun = Instant::now();
    for (n, agent) in serf.agents.iter().enumerate().filter(|(n, _)| *n != of) {
        while !agent.lists(of, status)? {
            ensure!(begun.elapsed() < WAIT_MAX, "serf agent {n} does not list agent {of} as {status}");
            std::thread::sleep(POLL);
        }
    }
    Ok(())
}
