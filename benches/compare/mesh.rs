//! Three Starling peers with their API on TCP, and a chosen round trip between them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::common::fixed_port;
use crate::common::fleet::Fleet;
use crate::wan::Mirror;
use crate::workload::{Api, Endpoint, NODES, SLOTS_PER_NODE};

pub struct Mesh {
    pub fleet: Fleet,
    addresses: Vec<String>,
    _mirror: Option<Mirror>,
}

impl Drop for Mesh {
    /// An orderly shutdown would only cost time.
    fn drop(&mut self) {
        for process in self.fleet.peers.iter_mut().filter_map(|peer| peer.process().ok()) {
            process.signal(Signal::KILL);
        }
    }
}

impl Mesh {
    /// Everything but the addresses and the slots has its default.
    pub async fn start(binary: &str, round_trip_ms: u64) -> anyhow::Result<Self> {
        let mirror = (round_trip_ms > 0).then(|| Mirror::new(round_trip_ms)).transpose()?;
        let (mut configs, mut addresses) = (Vec::new(), Vec::new());
        for _ in 0..NODES {
            let (listen, api) = (fixed_port()?, fixed_port()?);
            let at = |host: &str| listen.replace("127.0.0.1", host);
            let place = mirror.as_ref().map_or_else(String::new, |Mirror { near, far, .. }| {
                format!("listen = \"{}\"\nadvertise = \"{}\"\n", at(near), at(far))
            });
            configs.push(format!(
                "{place}[api]\nlisten = \"{api}\"\n[[nodes]]\nname = \"n\"\ncpus = {SLOTS_PER_NODE}\nmemory = \"8GiB\"\n"
            ));
            addresses.push(api);
        }
        let mesh = Self { fleet: Fleet::each(binary, &configs).await?, addresses, _mirror: mirror };
        if round_trip_ms > 0 {
            mesh.check_links(round_trip_ms).await?;
        }
        Ok(mesh)
    }

    /// Fails if two peers have found a way around the delay.
    async fn check_links(&self, round_trip_ms: u64) -> anyhow::Result<()> {
        let begun = Instant::now();
        loop {
            let document: Value = self.fleet.peers[0].client.get("/v1/links").await?;
            let links = document["links"].as_array().into_iter().flatten();
            let slow = links.filter(|link| link["rtt_ms"].as_f64() >= Some(0.9 * round_trip_ms as f64));
            if slow.count() == NODES * (NODES - 1) {
                return Ok(());
            }
            ensure!(
                begun.elapsed() < Duration::from_secs(30),
                "not every link takes {round_trip_ms} ms: {document}"
            );
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    pub fn api(&self) -> anyhow::Result<Api> {
        let mut endpoints = Vec::new();
        for (peer, address) in self.fleet.peers.iter().zip(&self.addresses) {
            let token = std::fs::read_to_string(peer.socket.with_file_name("api.token"))?;
            let headers = vec![("authorization", format!("Bearer {}", token.trim()))];
            endpoints.push(Endpoint { address: address.clone(), headers });
        }
        Ok(Api {
            endpoints,
            path: "/v1/jobs".into(),
            job: Arc::new(|name, command| {
                let resources = json!({ "gpus": 0, "cpus": 1, "memory": "64MiB" });
                json!({ "key": name, "spec": { "name": name, "run": command, "resources": resources } })
            }),
            created: |answer| answer["id"].is_string() && answer["existed"] != true,
        })
    }
}
