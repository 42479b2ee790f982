//! Peers in front of any backend, whose settings a test gives as text.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::cluster::GATEWAY;
use crate::process::{LOG_FILTER, Process};
use crate::{cli, command, command_of};

/// Makes the command that gets the arguments of `starling`.
pub type Program = Box<dyn Fn() -> Command + Send + Sync>;

/// A program with its first arguments.
pub fn wrapper(words: &[&str]) -> Program {
    let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
    Box::new(move || {
        let mut command = command_of(Path::new(&words[0]));
        command.args(&words[1..]);
        command
    })
}

/// One peer; dropping it kills it.
pub struct Peer {
    pub name: &'static str,
    /// Its `listen` setting. With port 0, a restart takes the last port again if that is still free.
    bind: String,
    /// Where it listens now.
    listen: String,
    settings: String,
    program: Program,
    process: Process,
}
crate::wraps_process!(Peer);

impl Peer {
    /// Starts a peer whose configuration goes on with `settings`, in which `[timing]` must come last.
    pub fn start(folder: &Path, name: &'static str, settings: &str, join: Option<&Peer>) -> Self {
        Self::start_by(Box::new(command), folder, name, settings, join)
    }

    /// The same through a program that becomes the peer.
    pub fn start_by(
        program: Program,
        folder: &Path,
        name: &'static str,
        settings: &str,
        join: Option<&Peer>,
    ) -> Self {
        Self::start_at("127.0.0.1:0", program, folder, name, settings, join.map(|at| at.token_at(&at.listen)))
    }

    /// The value of `--join` for a peer that reaches this one at `address`.
    pub fn token_at(&self, address: &str) -> String {
        let token = cli(&self.state, &["token", "create", "--json"]).ok().json();
        format!("{}@{address}", token["token"].as_str().expect("a token"))
    }

    pub(crate) fn start_at(
        listen: &str,
        program: Program,
        folder: &Path,
        name: &'static str,
        settings: &str,
        join: Option<String>,
    ) -> Self {
        let process = Process::at(folder.join(name));
        let mut peer = Self {
            name,
            bind: listen.into(),
            listen: String::new(),
            settings: settings.into(),
            program,
            process,
        };
        peer.spawn(join.as_deref());
        peer
    }

    fn spawn(&mut self, join: Option<&str>) {
        let region = if self.name == "loc" { "eu-central" } else { self.name };
        let (settings, timing) = self.settings.split_once("[timing]\n").unwrap_or((&self.settings, ""));
        let renew = if timing.contains("renew_every") { "" } else { "renew_every = \"500ms\"\n" };
        let text = format!(
            "name = \"{}\"\nregion = \"{region}\"\nlisten = \"{}\"\n{settings}\n[api]\nlisten = \"off\"\n\
             [timing]\n{renew}margin = \"1s\"\nprobe_every = \"never\"\n{timing}",
            self.name, self.bind
        );
        let config = self.state.with_extension("toml");
        fs::write(&config, text).expect("a configuration");
        let mut up = (self.program)();
        up.arg("up").arg("--config").arg(config).arg("--state").arg(&self.state);
        if let Some(join) = join {
            up.args(["--join", join]);
        }
        // Every command has a dead proxy, which requests to Kubernetes' API server must bypass.
        self.launch(up.env("no_proxy", GATEWAY).env("RUST_LOG", LOG_FILTER));
        self.wait_up();
        self.listen = self.get("/v1/peer")["listen"].as_str().expect("an address").to_owned();
    }

    /// Starts a killed one again.
    pub fn again(&mut self) {
        self.spawn(None);
    }
}

/// What makes a peer drive this cluster.
pub fn slurm(conf: &Path, more: &str) -> String {
    format!(
        "backend = \"slurm\"\n[slurm]\nconf = \"{}\"\ninterval = \"500ms\"\nguard_host = \"127.0.0.1\"\n{more}",
        conf.display()
    )
}
