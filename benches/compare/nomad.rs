//! Three Nomad servers and their clients, each an agent of its own on loopback.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::common::fleet::{Proc, folder};
use crate::common::http::Connection;
use crate::common::{Sample, fixed_port};
use crate::workload::{Api, Endpoint, SLOTS_PER_NODE};

const SERVERS: usize = 3;
const MHZ_PER_SLOT: usize = 1_000;
const PATIENCE: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(100);
/// Faults are spread over about one interval between a client's heartbeats.
const FAULTS_OVER: Duration = Duration::from_secs(15);

/// The version, or how to install it.
pub fn version(program: &str) -> anyhow::Result<String> {
    let out =
        Command::new(program).arg("version").env("CHECKPOINT_DISABLE", "1").output().with_context(|| {
            format!(
                "cannot run {program}: install it with `micromamba create -p FOLDER -c conda-forge nomad`, \
             and pass `--nomad FOLDER/bin/nomad`"
            )
        })?;
    Ok(String::from_utf8_lossy(&out.stdout).lines().next().unwrap_or("Nomad").to_owned())
}

pub struct Nomad {
    clients: Vec<Proc>,
    servers: Vec<Proc>,
    /// The leader's, which spares each request the forwarding.
    endpoint: Endpoint,
    _dir: tempfile::TempDir,
}

/// An agent's addresses.
struct Ports {
    http: String,
    rpc: String,
    serf: String,
}

impl Ports {
    fn new() -> anyhow::Result<Self> {
        Ok(Self { http: fixed_port()?, rpc: fixed_port()?, serf: fixed_port()? })
    }
}

fn server(servers: &[Ports], schedulers: u64) -> String {
    let others: Vec<&String> = servers.iter().map(|ports| &ports.serf).collect();
    format!(
        r#"server {{
  enabled = true
  bootstrap_expect = {SERVERS}
  num_schedulers = {schedulers}
  raft_boltdb {{ no_freelist_sync = true }}
  server_join {{
    retry_join = {others:?}
    retry_interval = "1s"
  }}
}}"#
    )
}

/// The list of fingerprinters leaves out those that ask a cloud's metadata service, Consul or Vault.
fn client(servers: &[Ports]) -> String {
    let servers: Vec<&String> = servers.iter().map(|ports| &ports.rpc).collect();
    let mhz = SLOTS_PER_NODE * MHZ_PER_SLOT;
    format!(
        r#"client {{
  enabled = true
  servers = {servers:?}
  network_interface = "lo"
  cpu_total_compute = {mhz}
  memory_total_mb = 8192
  gc_max_allocs = 10000
  gc_disk_usage_threshold = 99
  options {{
    "fingerprint.allowlist" = "arch,cpu,host,memory,network,nomad,signal,storage"
    "driver.allowlist" = "raw_exec"
  }}
}}
plugin "raw_exec" {{
  config {{ enabled = true }}
}}"#
    )
}

fn agent(program: &str, root: &Path, name: &str, ports: &Ports, role: &str) -> anyhow::Result<Proc> {
    let Ports { http, rpc, serf } = ports;
    let [http_port, rpc_port, serf_port] = [http, rpc, serf].map(|address| address.replace("127.0.0.1:", ""));
    let data = root.join(name).display().to_string();
    // An agent always looks for Consul, so it is given a socket that does not exist.
    let config = format!(
        r#"name = "{name}"
data_dir = "{data}"
log_level = "WARN"
bind_addr = "127.0.0.1"
disable_update_check = true
disable_anonymous_signature = true
ports {{
  http = {http_port}
  rpc = {rpc_port}
  serf = {serf_port}
}}
advertise {{
  http = "{http}"
  rpc = "{rpc}"
  serf = "{serf}"
}}
limits {{ http_max_conns_per_client = 0 }}
consul {{
  address = "unix://{data}/no-consul"
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}}
vault {{ enabled = false }}
{role}
"#
    );
    let file = root.join(format!("{name}.hcl"));
    std::fs::write(&file, config)?;
    // As root, the clients would all manage the same cgroups of this machine.
    let mut command = Command::new("unshare");
    command.args(["--map-user=65534", "--map-group=65534", program, "agent", "-config"]).arg(file);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    Proc::start(command, &root.join(format!("{name}.log")))
}

/// Repeats a GET until `find` accepts the answer. The error quotes the end of `log`.
async fn until<T>(
    address: &str,
    path: &str,
    log: &Path,
    find: impl Fn(&Value) -> Option<T>,
) -> anyhow::Result<T> {
    let begun = Instant::now();
    loop {
        let answer = async { Connection::tcp(address, Vec::new()).await?.get(path).await }.await;
        if let Some(found) = answer.as_ref().ok().and_then(&find) {
            return Ok(found);
        }
        if begun.elapsed() > PATIENCE {
            let said = std::fs::read_to_string(log)?;
            bail!("Nomad is not ready: {path} gave {answer:?}; it said: {:?}", said.lines().last());
        }
        sleep(POLL).await;
    }
}

impl Drop for Nomad {
    /// An orderly shutdown would only cost time, and a frozen client would not begin one.
    fn drop(&mut self) {
        self.clients.iter().chain(&self.servers).for_each(|agent| agent.signal(Signal::KILL));
    }
}

impl Nomad {
    /// `schedulers` is the number of scheduler threads of each server.
    pub async fn start(program: &str, clients: usize, schedulers: u64) -> anyhow::Result<Self> {
        let dir = folder()?;
        let root = dir.path();
        let ports = (0..SERVERS).map(|_| Ports::new()).collect::<anyhow::Result<Vec<_>>>()?;
        let servers = (0..SERVERS)
            .map(|n| agent(program, root, &format!("server{n}"), &ports[n], &server(&ports, schedulers)))
            .collect::<anyhow::Result<_>>()?;
        let leader = |answer: &Value| ports.iter().find(|ports| *answer == ports.rpc);
        let leader = until(&ports[0].http, "/v1/status/leader", &root.join("server0.log"), leader).await?;
        let clients: Vec<Proc> = (0..clients)
            .map(|n| agent(program, root, &format!("client{n}"), &Ports::new()?, &client(&ports)))
            .collect::<anyhow::Result<_>>()?;
        let all_ready = |nodes: &Value| {
            let ready = nodes.as_array()?.iter().filter(|node| node["Status"] == "ready");
            (ready.count() == clients.len()).then_some(())
        };
        until(&leader.http, "/v1/nodes", &root.join("client0.log"), all_ready).await?;
        let all_vote = |peers: &Value| (peers.as_array()?.len() == SERVERS).then_some(());
        until(&leader.http, "/v1/status/peers", &root.join("server0.log"), all_vote).await?;
        let endpoint = Endpoint { address: leader.http.clone(), headers: Vec::new() };
        Ok(Self { clients, servers, endpoint, _dir: dir })
    }

    /// A job's id is its idempotency key: with `EnforceIndex`, it is registered only if it does not exist.
    pub fn api(&self) -> Api {
        Api {
            endpoints: vec![self.endpoint.clone()],
            path: "/v1/jobs".into(),
            job: Arc::new(|name, command| {
                let task = json!({
                    "Name": "task", "Driver": "raw_exec", "Config": { "command": "/bin/sh", "args": ["-c", command] },
                    "Resources": { "CPU": MHZ_PER_SLOT, "MemoryMB": 64 },
                    // This saves a process for each job.
                    "LogConfig": { "Disabled": true, "MaxFiles": 1, "MaxFileSizeMB": 1 },
                });
                let group = json!({ "Name": "group", "EphemeralDisk": { "SizeMB": 10 }, "Tasks": [task] });
                let job = json!({ "ID": name, "Type": "batch", "TaskGroups": [group] });
                json!({ "Job": job, "EnforceIndex": true, "JobModifyIndex": 0 })
            }),
            created: |answer| answer["EvalID"].as_str().is_some_and(|id| !id.is_empty()),
        }
    }

    /// Kills every other client and freezes the rest. Returns the seconds until each killed and each frozen one is down.
    pub async fn detection(self) -> anyhow::Result<[Sample; 2]> {
        let count = u32::try_from(self.clients.len())?;
        let faults = self.clients.iter().zip(0..).map(|(client, n)| {
            let endpoint = &self.endpoint;
            async move {
                sleep(FAULTS_OVER * n / count).await;
                let mut connection = endpoint.connect().await?;
                client.signal(if n % 2 == 0 { Signal::KILL } else { Signal::STOP });
                let (begun, name) = (Instant::now(), format!("client{n}"));
                let down = |node: &Value| node["Name"] == name && node["Status"] == "down";
                while !connection.get("/v1/nodes").await?.as_array().into_iter().flatten().any(down) {
                    ensure!(begun.elapsed() < PATIENCE, "Nomad did not notice that {name} failed");
                    sleep(POLL * 2).await;
                }
                Ok(begun.elapsed().as_secs_f64())
            }
        });
        let mut samples = [Sample::default(), Sample::default()];
        for (n, seconds) in futures::future::try_join_all(faults).await?.into_iter().enumerate() {
            samples[n % 2].add(seconds);
        }
        Ok(samples)
    }
}
