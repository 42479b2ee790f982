//! The flags of `starling agent`.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;
use starling_base::{Bytes, MilliCpu, PeerName};
use starling_model::input::words;

/// Run this machine as a node of a cluster of plain servers
#[derive(Debug, Clone, Args)]
pub struct AgentArgs {
    /// What `starling node token` printed. Later starts do not need it
    #[arg(long, value_name = "TOKEN@HOST:PORT", env = "STARLING_AGENT_JOIN", hide_env_values = true)]
    pub join: Option<String>,
    /// Name of this machine, unique in the cluster (default: its host name)
    #[arg(long)]
    pub name: Option<PeerName>,
    /// Address at which the other machines of a job reach this one (default: the one from which it reaches the peer)
    #[arg(long, value_name = "IP")]
    pub address: Option<IpAddr>,
    /// Rack, NVLink domain or switch of this machine, for jobs with placement.within or placement.block
    #[arg(long, value_name = "NAME", env = "STARLING_AGENT_RACK", value_parser = rack)]
    pub rack: Option<String>,
    /// Offer GPUs that do not exist, such as H100:8, to try GPU jobs on a machine without any
    #[arg(long, value_name = "MODEL:COUNT")]
    pub virtual_gpus: Option<String>,
    /// Offer only this many CPUs, such as 8 or 0.5 (default: all)
    #[arg(long, value_name = "CORES", value_parser = cpus)]
    pub cpus: Option<MilliCpu>,
    /// Offer only this much memory, such as 64GiB (default: all)
    #[arg(long, value_name = "SIZE", value_parser = memory)]
    pub memory: Option<Bytes>,
    /// On SIGTERM, leave the cluster as with --leave. Use it on a machine that can be taken away
    #[arg(long)]
    pub leave_on_signal: bool,
    /// Move this machine's jobs, wait until they have handed over their files, and leave the cluster
    #[arg(long)]
    pub leave: bool,
    /// The global `--state`.
    #[arg(skip)]
    pub state: Option<PathBuf>,
    /// The global `--json`.
    #[arg(skip)]
    pub json: bool,
}

fn rack(text: &str) -> Result<String, &'static str> {
    words::place(text).then(|| text.to_owned()).ok_or(words::PLACE)
}

fn cpus(text: &str) -> Result<MilliCpu, &'static str> {
    let cpus = text.parse().ok().filter(|cpus: &MilliCpu| (1..=10_000_000).contains(&cpus.0));
    cpus.ok_or("give a number of cores from 0.001 to 10000")
}

fn memory(text: &str) -> Result<Bytes, &'static str> {
    let memory = text.parse().ok().filter(|memory: &Bytes| (1 << 20..=1 << 50).contains(&memory.0));
    memory.ok_or("give a size from 1MiB to 1PiB, with its unit")
}
