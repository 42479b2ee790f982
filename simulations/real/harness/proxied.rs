//! A site whose only way out is tinyproxy, which wants a password and allows only port 443. It needs root.
//!
//! There are three network namespaces: the site, the gateway with the proxy, and the outside. The gateway routes nothing,
//! and the site cannot resolve the outside peers' names, which are `NAME.test`.

use std::fs::{self, File};
use std::io::Write;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::bench::wan::{Delay, run};
use crate::peers::{Peer, Program, wrapper};
use crate::{starling_exe, until};

/// Where the site finds its proxy.
pub const PROXY: &str = "10.80.1.1:3128";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Site,
    Gateway,
    Outside,
}
const PLACES: [Place; 3] = [Place::Site, Place::Gateway, Place::Outside];

/// Dropping it ends the proxy and deletes the namespaces.
pub struct ProxiedSite {
    folder: PathBuf,
    number: u32,
    outside_peers: u8,
    proxy: Option<Child>,
    delay: Option<Delay>,
}

impl ProxiedSite {
    /// The delay and the loss in each direction lie between the proxy and the outside. The error says what this machine lacks.
    pub fn new(folder: &Path, round_trip_ms: u64, loss_percent: u32) -> Result<Self, String> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        run("tinyproxy -v").map_err(|_| "it needs tinyproxy")?;
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let mut this = Self { folder: folder.into(), number, outside_peers: 0, proxy: None, delay: None };
        let [site, gateway, outside] = PLACES.map(|place| this.namespace(place));
        for name in [&site, &gateway, &outside] {
            run(&format!("ip netns add {name}")).map_err(|_| "it needs root and network namespaces")?;
            ip(&format!("-n {name} link set lo up"));
        }
        fs::write(folder.join("hosts"), "127.0.0.1 localhost\n").expect("a file");
        if (round_trip_ms, loss_percent) == (0, 0) {
            ip(&format!("-n {gateway} link add wan0 type veth peer name wan1"));
        } else {
            let mut python = this.command(Place::Gateway, "python3");
            python.env("LOSS_PERCENT", loss_percent.to_string());
            this.delay =
                Some(Delay::start(python, round_trip_ms, &["wan0", "wan1"]).map_err(|e| e.to_string())?);
        }
        ip(&format!("-n {gateway} link set wan1 netns {outside}"));
        ip(&format!("link add lan netns {gateway} type veth peer name lan netns {site}"));
        for (name, device, net, host) in [
            (&gateway, "wan0", 0, 1),
            (&outside, "wan1", 0, 2),
            (&gateway, "lan", 1, 1),
            (&site, "lan", 1, 2),
        ] {
            ip(&format!("-n {name} address add 10.80.{net}.{host} dev {device}"));
            ip(&format!("-n {name} link set {device} up"));
            // Every kernel has Reno, and it suffers most from loss.
            ip(&format!("-n {name} route add 10.80.{net}.0/24 dev {device} congctl reno"));
        }
        this.start_proxy();
        Ok(this)
    }

    fn namespace(&self, place: Place) -> String {
        format!("starling-proxied-{}-{}-{place:?}", std::process::id(), self.number)
    }

    fn program(&self, place: Place, program: &str) -> Program {
        let (net, hosts) = (format!("--net=/run/netns/{}", self.namespace(place)), self.folder.join("hosts"));
        if place == Place::Site {
            return wrapper(&[
                "nsenter",
                &net,
                "env",
                &format!("https_proxy=http://lab:sesame@{PROXY}"),
                program,
            ]);
        }
        let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
        wrapper(&[
            "nsenter",
            &net,
            "unshare",
            "--mount",
            "sh",
            "-c",
            script,
            &hosts.to_string_lossy(),
            program,
        ])
    }

    /// A command that runs at a place.
    pub fn command(&self, place: Place, program: &str) -> Command {
        self.program(place, program)()
    }

    /// Runs `work` on a thread whose sockets and children are at a place.
    pub fn at<T: Send>(&self, place: Place, work: impl FnOnce() -> T + Send) -> T {
        let namespace = File::open(Path::new("/run/netns").join(self.namespace(place))).expect("a namespace");
        let there = || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).expect("entered");
            work()
        };
        std::thread::scope(|scope| scope.spawn(there).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    pub fn start_proxy(&mut self) {
        let (config, log) = (self.folder.join("tinyproxy.conf"), self.folder.join("tinyproxy.log"));
        let (host, port) = PROXY.split_once(':').expect("a port");
        let rules = "ConnectPort 443\nBasicAuth lab sesame\nTimeout 600\nMaxClients 200\nLogLevel Connect\n";
        fs::write(&config, format!("Listen {host}\nPort {port}\n{rules}")).expect("a file");
        let log = File::options().create(true).append(true).open(log).expect("a log");
        let mut command = self.command(Place::Gateway, "tinyproxy");
        self.proxy =
            Some(command.args(["-d", "-c"]).arg(config).stdout(log).spawn().expect("tinyproxy starts"));
        self.at(Place::Site, || {
            until("the proxy listens", || TcpStream::connect(PROXY).map_err(|e| e.to_string()))
        });
    }

    pub fn kill_proxy(&mut self) {
        if let Some(mut proxy) = self.proxy.take() {
            let _ended = (proxy.kill(), proxy.wait());
        }
    }

    /// Starts an ordinary peer at `NAME.test:443`. The settings are those of [`Peer::start`].
    pub fn outside(&mut self, name: &'static str, settings: &str, join: Option<&Peer>) -> Peer {
        self.outside_peers += 1;
        let host = format!("10.80.0.{}", 10 + self.outside_peers);
        ip(&format!("-n {} address add {host} dev wan1", self.namespace(Place::Outside)));
        let mut hosts = File::options().append(true).open(self.folder.join("hosts")).expect("a file");
        writeln!(hosts, "{host} {name}.test").expect("written");
        let settings = format!("advertise = '{name}.test'\n{settings}");
        let program = self.program(Place::Outside, starling_exe());
        Peer::start_at(&format!("{host}:443"), program, &self.folder, name, &settings, join.map(token))
    }

    /// Starts a peer behind the proxy, which joins at an outside peer.
    pub fn inside(&self, name: &'static str, settings: &str, join: &Peer) -> Peer {
        self.inside_with(name, settings, token(join))
    }

    /// The same with a value for `--join`.
    pub fn inside_with(&self, name: &'static str, settings: &str, join: String) -> Peer {
        let (program, settings) =
            (self.program(Place::Site, starling_exe()), format!("network.udp = false\n{settings}"));
        Peer::start_at("10.80.1.2:0", program, &self.folder, name, &settings, Some(join))
    }
}

fn token(at: &Peer) -> String {
    at.token_at(&format!("{}.test:443", at.name))
}

fn ip(arguments: &str) {
    run(&format!("ip {arguments}")).expect("the network is set up");
}

impl Drop for ProxiedSite {
    fn drop(&mut self) {
        self.kill_proxy();
        self.delay = None;
        for place in PLACES {
            let _never_made = run(&format!("ip netns delete {}", self.namespace(place)));
        }
    }
}
