//! A cluster of plain servers on this machine: one peer, and agents with a folder each.

use std::path::Path;

use serde_json::Value;

use crate::peers::Peer;
use crate::process::{LOG_FILTER, Process};
use crate::{cli, command, get, until};

/// What makes a peer take agents.
pub const MACHINES: &str = "backend = \"machines\"\n[machines]\nlisten = \"127.0.0.1:0\"\n";

/// The value of `--join`, for these flags of `node token`.
pub fn token(peer: &Path, flags: &[&str]) -> String {
    let line = cli(peer, &[&["node", "token"], flags].concat()).ok().out;
    line.trim().strip_prefix("starling agent --join ").expect(&line).to_owned()
}

/// Starts an agent with four GPUs.
pub fn launch(agent: &mut Process, flags: &[&str]) {
    let mut command = command();
    command.arg("--state").arg(&agent.state).args(["agent", "--virtual-gpus", "H100:4"]).args(flags);
    agent.launch(command.env("RUST_LOG", LOG_FILTER));
}

/// Waits until a node is in this state, or is `gone`.
pub fn node_is(peer: &Path, name: &str, state: &str) -> Value {
    until(&format!("node {name} is {state}"), || {
        let list = get(peer, "/v1/nodes")?;
        let node = list["nodes"].as_array().into_iter().flatten().find(|node| node["name"] == name);
        let node = node.cloned().unwrap_or_default();
        if node["state"].as_str().unwrap_or("gone") == state { Ok(node) } else { Err(list.to_string()) }
    })
}

/// The cluster `lab`, whose machines are `m0`, `m1` and so on.
pub struct Servers {
    pub agents: Vec<Process>,
    pub peer: Peer,
    pub folder: tempfile::TempDir,
}

impl Servers {
    pub fn start(machines: usize, settings: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let peer = Peer::start(folder.path(), "lab", &format!("{MACHINES}{settings}"), None);
        let mut this = Self { agents: Vec::new(), peer, folder };
        (0..machines).for_each(|_| this.add());
        this
    }

    /// Adds a machine, and waits until jobs can have it.
    pub fn add(&mut self) {
        self.add_with(&[]);
    }

    /// The same with further flags for its agent.
    pub fn add_with(&mut self, flags: &[&str]) {
        let (name, peer) = (format!("m{}", self.agents.len()), &self.peer.state);
        let mut agent = Process::at(self.folder.path().join(&name));
        launch(&mut agent, &[&["--name", &name, "--join", &token(peer, &[])], flags].concat());
        self.agents.push(agent);
        node_is(peer, &name, "ready");
        until("the cluster's report has it", || {
            let (report, nodes) = (get(peer, "/v1/clusters/lab?report=true")?, get(peer, "/v1/local/nodes")?);
            let count = nodes["nodes"].as_array().map_or(0, Vec::len);
            let has_all = report["gpu_nodes"] == count;
            if has_all { Ok(()) } else { Err(report.to_string()) }
        });
    }
}
