//! Peers as real processes, each with its own folder and configuration.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::process::{LOG_FILTER, Process};
use crate::{cli, command_of, get, starling_exe, until};

/// What a peer is started with.
#[derive(Debug, Clone)]
pub struct Plan {
    pub name: &'static str,
    pub region: &'static str,
    pub compliance: &'static [&'static str],
    /// The declared model. If it is empty, the peer declares nothing and detects its machine.
    pub gpu: &'static str,
    pub gpus: u32,
    pub listen: String,
    /// More top-level keys of the configuration.
    pub keys: String,
    /// More tables of the configuration.
    pub tables: String,
    /// It stores records and runs nothing.
    pub witness: bool,
    /// Replicas of each new record.
    pub replicas: usize,
    /// Between bandwidth probes.
    pub probe_every: &'static str,
    /// Where the HTTP API listens on TCP.
    pub api: &'static str,
    /// More flags of `starling up`.
    pub flags: &'static [&'static str],
    /// Which build.
    pub binary: PathBuf,
    /// In place of this process's `PATH`.
    pub path: Option<&'static str>,
    /// In place of this process's user and group.
    pub user: Option<u32>,
}

impl Plan {
    /// Four virtual GPUs and quick renewals.
    pub fn new(name: &'static str) -> Self {
        let region = match name {
            "alpha" => "eu-central",
            "beta" => "us-east",
            _ => "ap-south",
        };
        let (listen, binary) = ("127.0.0.1:0".into(), starling_exe().into());
        let (gpu, gpus, tables) = ("A100-80G", 4, String::new());
        Self {
            name,
            region,
            compliance: &[],
            gpu,
            gpus,
            listen,
            keys: String::new(),
            tables,
            witness: false,
            replicas: 3,
            probe_every: "never",
            api: "off",
            flags: &[],
            binary,
            path: None,
            user: None,
        }
    }

    fn text(&self) -> String {
        let nodes = format!(
            "[[nodes]]\nname = \"pool\"\ngpu = \"{}\"\ngpus = {}\ncpus = 16\nmemory = \"64G\"\n",
            self.gpu, self.gpus
        );
        format!(
            "name = \"{}\"\nregion = \"{}\"\nlisten = \"{}\"\nprice_per_gpu_hour = 2.5\nwitness = {}\n\
             replicas = {}\ncompliance = {:?}\n{}\
             [api]\nlisten = \"{}\"\n{}\
             [timing]\nrenew_every = \"500ms\"\nmargin = \"1s\"\nprobe_every = \"{}\"\n{}",
            self.name,
            self.region,
            self.listen,
            self.witness,
            self.replicas,
            self.compliance,
            self.keys,
            self.api,
            if self.witness || self.gpu.is_empty() { String::new() } else { nodes },
            self.probe_every,
            self.tables
        )
    }
}

/// One peer; dropping it kills it and all that runs under it.
pub struct PeerProcess {
    pub name: &'static str,
    /// Where QUIC listens.
    pub listen: String,
    plan: Plan,
    process: Process,
}
crate::wraps_process!(PeerProcess);

impl PeerProcess {
    /// Makes it, with a start that must succeed; `join` is `TOKEN@HOST:PORT`.
    pub fn start(folder: &Path, plan: Plan, join: Option<&str>) -> Self {
        let process = Process::at(folder.join(plan.name));
        let mut peer = Self { name: plan.name, listen: plan.listen.clone(), plan, process };
        peer.spawn(join);
        peer.wait_up();
        peer
    }

    /// Waits until it answers, and notes where it listens. With port 0 a peer takes its last port again, unless another
    /// test's process has been given that port while it was down.
    pub fn wait_up(&mut self) {
        self.process.wait_up();
        self.listen = self.get("/v1/peer")["listen"].as_str().expect("an address").to_owned();
    }

    /// Changes what it is started with next time.
    pub fn replan(&mut self, change: impl FnOnce(&mut Plan)) {
        change(&mut self.plan);
    }

    fn config(&self) -> PathBuf {
        self.state.with_extension("toml")
    }

    /// Starts the process.
    pub fn spawn(&mut self, join: Option<&str>) {
        fs::write(self.config(), self.plan.text()).expect("a configuration");
        let mut up = command_of(&self.plan.binary);
        up.arg("up").arg("--config").arg(self.config()).arg("--state").arg(&self.state).args(self.plan.flags);
        if let Some(join) = join {
            up.args(["--join", join]);
        }
        if let Some(path) = self.plan.path {
            up.env("PATH", path);
        }
        if let Some(user) = self.plan.user {
            up.uid(user).gid(user).current_dir("/");
        }
        self.launch(up.env("RUST_LOG", LOG_FILTER));
    }

    /// Starts it again on its folder and waits until it answers.
    pub fn restart(&mut self) {
        self.spawn(None);
        self.wait_up();
    }

    /// Starts it again where it has ended by itself.
    pub fn revive(&mut self) {
        let state = self.state.clone();
        let ended = until(&format!("{} answers or has ended", self.name), || {
            let status = self.exit_status();
            match (status, get(&state, "/v1/jobs")) {
                (Some(_), _) => Ok(true),
                (None, Ok(_)) => Ok(false),
                (None, Err(why)) => Err(why),
            }
        });
        if ended {
            self.restart();
        }
    }

    /// A token and address to join it.
    pub fn token(&self) -> String {
        let made = cli(&self.state, &["--json", "token", "create"]).ok().json();
        format!("{}@{}", made["token"].as_str().expect("a token"), self.listen)
    }

    /// How it sees another one.
    pub fn sees(&self, other: &str) -> Result<String, String> {
        let list = get(&self.state, "/v1/clusters")?;
        let found = list["clusters"].as_array().and_then(|c| c.iter().find(|c| c["name"] == other).cloned());
        Ok(found.map_or_else(|| "unknown".into(), |c| c["liveness"].as_str().unwrap_or("?").to_owned()))
    }
}

/// Several peers that know each other.
pub struct Mesh {
    pub peers: Vec<PeerProcess>,
    pub folder: TempDir,
}

impl Mesh {
    /// Starts these peers, each joining at the first, and waits until all agree that all are alive.
    pub fn start(plans: impl IntoIterator<Item = Plan>) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let mut peers: Vec<PeerProcess> = Vec::new();
        for plan in plans {
            let token = peers.first().map(PeerProcess::token);
            peers.push(PeerProcess::start(folder.path(), plan, token.as_deref()));
        }
        let mesh = Self { peers, folder };
        mesh.agree();
        mesh
    }

    /// alpha, beta, gamma.
    pub fn three() -> Self {
        Self::start(["alpha", "beta", "gamma"].map(Plan::new))
    }

    /// Waits until each sees all alive, with their reports, and past the moment for which a new cluster is closed.
    pub fn agree(&self) {
        for peer in &self.peers {
            until(&format!("{} sees all", peer.name), || {
                let list = get(&peer.state, "/v1/clusters")?;
                let clusters = list["clusters"].as_array().cloned().unwrap_or_default();
                let good = |c: &&Value| {
                    c["liveness"] == "alive"
                        && c["closed"] != "has not loaded the tenants' quotas yet"
                        // The release's words for the same.
                        && c["closed"] != "has not heard yet which tenants are limited"
                        && (c["witness"] == true || !c["gpus"].as_object().is_none_or(|g| g.is_empty()))
                };
                let alive = clusters.iter().filter(good).count();
                if alive == self.peers.len() { Ok(()) } else { Err(format!("{list}")) }
            });
        }
    }

    /// A peer by name.
    pub fn peer(&self, name: &str) -> &PeerProcess {
        self.peers.iter().find(|p| p.name == name).expect("a peer")
    }

    /// A peer by name.
    pub fn peer_mut(&mut self, name: &str) -> &mut PeerProcess {
        self.peers.iter_mut().find(|p| p.name == name).expect("a peer")
    }

    /// A state folder by peer name.
    pub fn state(&self, name: &str) -> &Path {
        &self.peer(name).state
    }
}

/// A small file system of its own, while it lives.
pub struct SmallDisk(pub PathBuf);

impl SmallDisk {
    /// None where this user may not mount.
    pub fn mount(at: &Path, mebibytes: u32) -> Option<Self> {
        fs::create_dir_all(at).expect("a folder");
        let size = format!("size={mebibytes}m");
        let done = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(at).output();
        done.is_ok_and(|d| d.status.success()).then(|| Self(at.to_owned()))
    }

    /// A file system with reflinks, in a sparse image beside `at`.
    pub fn xfs(at: &Path, mebibytes: u32) -> Self {
        let script = r#"mkdir "$0" && truncate -s "$1"M "$0.img" && mkfs.xfs -q "$0.img" && mount -o loop "$0.img" "$0""#;
        let done =
            Command::new("sh").args(["-c", script]).arg(at).arg(mebibytes.to_string()).output().expect("sh");
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        Self(at.to_owned())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily: a process that is being killed may still be in it. Nobody could do more about a failure.
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}
