//! Long links between the peers of one machine. They need root, iproute2 and python3.
//!
//! `Wan` joins two sites in network namespaces of their own. Each site reaches the link through a router, where `tbf` sets
//! the rate. A queue at the sending host itself would push back on TCP, and hide the delay that a real router's queue adds.
//! `Mirror` only adds delay, between any number of peers in one namespace.
#![allow(dead_code, reason = "each bench uses its part")]

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};

use anyhow::{Context, ensure};

/// Large packets keep the script that delays them from being the bottleneck.
const MTU: u32 = 9_000;
const PLACES: [&str; 4] = ["site0", "site1", "router0", "router1"];

/// What the link is like.
pub struct Link<'a> {
    pub mbit: u64,
    /// The round trip when idle.
    pub delay_ms: u64,
    /// The longest that a router queues a packet.
    pub queue_ms: u64,
    /// TCP's congestion control; none leaves the machine's.
    pub tcp: Option<&'a str>,
}

/// Dropping it deletes the namespaces. Site N has the addresses 10.78.N.2 and 10.78.N.3.
pub struct Wan {
    delay: Option<Delay>,
}

fn namespace(place: &str) -> String {
    format!("starling-bench-{}-{place}", std::process::id())
}

pub fn run(line: &str) -> anyhow::Result<()> {
    let mut words = line.split_whitespace();
    let done =
        Command::new(words.next().unwrap_or_default()).args(words).output().context(line.to_owned())?;
    ensure!(done.status.success(), "{line}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(())
}

fn inside(place: &str, program: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", &namespace(place), program]);
    command
}

/// The script that delays packets.
pub(crate) struct Delay(Child);

impl Delay {
    /// Returns once the devices exist.
    pub(crate) fn start(mut python: Command, round_trip_ms: u64, devices: &[&str]) -> anyhow::Result<Self> {
        python
            .args(["-c", include_str!("delay.py"), &(round_trip_ms as f64 / 2.0).to_string()])
            .args(devices);
        let script = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut delay = Self(script.context("the link's delay needs python3")?);
        let said = BufReader::new(delay.0.stdout.take().context("no output")?).lines().next();
        ensure!(said.is_some(), "the link's delay needs python3 and /dev/net/tun");
        Ok(delay)
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        // Waiting closes the script's input, which ends it.
        let _ended = self.0.wait();
    }
}

/// What is sent to a port of `far` arrives at that port of `near` half a round trip later, and seems to come from `far`.
/// Peers that listen on `near` and advertise `far` therefore all have the same round trip to each other.
///
/// It adds a device and a route, so the caller must have a network namespace of its own.
pub struct Mirror {
    pub near: String,
    pub far: String,
    _delay: Delay,
}

impl Mirror {
    pub fn new(round_trip_ms: u64) -> anyhow::Result<Self> {
        static NEXT: AtomicU8 = AtomicU8::new(0);
        let n = NEXT.fetch_add(1, Ordering::Relaxed);
        let (device, near, far) = (format!("mirror{n}"), format!("10.79.{n}.1"), format!("10.79.{n}.2"));
        let delay = Delay::start(Command::new("python3"), round_trip_ms, &[&device])?;
        run(&format!("ip address add {near} peer {far} dev {device}"))?;
        run(&format!("ip link set {device} txqueuelen 10000 up"))?;
        Ok(Self { near, far, _delay: delay })
    }
}

impl Wan {
    pub fn new(link: &Link) -> anyhow::Result<Self> {
        let mut wan = Self { delay: None };
        for place in PLACES {
            run(&format!("ip netns add {}", namespace(place))).context("this needs root and iproute2")?;
        }
        wan.delay = Some(Delay::start(inside("router0", "python3"), link.delay_ms, &["wan0", "wan1"])?);
        run(&format!("ip -n {} link set wan1 netns {}", namespace("router0"), namespace("router1")))?;
        let tcp = link.tcp.map(|name| format!("congctl {name}")).unwrap_or_default();
        // Two milliseconds of the rate, or a few packets.
        let burst = (link.mbit * 250).max(3 * u64::from(MTU));
        for n in 0..2 {
            let (site, router) = (namespace(&format!("site{n}")), namespace(&format!("router{n}")));
            for line in [
                format!(
                    "ip link add eth0 mtu {MTU} netns {site} type veth peer name lan mtu {MTU} netns {router}"
                ),
                format!("ip -n {site} address add 10.78.{n}.2/24 dev eth0"),
                format!("ip -n {site} address add 10.78.{n}.3/24 dev eth0"),
                format!("ip -n {router} address add 10.78.{n}.1/24 dev lan"),
                format!("ip -n {site} link set lo up"),
                format!("ip -n {site} link set eth0 up"),
                format!("ip -n {router} link set lan up"),
                format!("ip -n {router} link set wan{n} mtu {MTU} txqueuelen 10000 up"),
                format!("ip -n {site} route add 10.78.0.0/16 via 10.78.{n}.1 {tcp}"),
                format!("ip -n {router} route add 10.78.0.0/16 dev wan{n}"),
                format!(
                    "tc -n {router} qdisc add dev wan{n} root tbf rate {}mbit burst {burst} latency {}ms",
                    link.mbit, link.queue_ms
                ),
            ] {
                run(&line)?;
            }
            let mut forward = inside(&format!("router{n}"), "sh");
            ensure!(
                forward.args(["-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"]).status()?.success(),
                "no routing"
            );
        }
        Ok(wan)
    }

    /// A command that runs at site 0 or 1.
    pub fn command(&self, site: usize, program: &str) -> Command {
        inside(PLACES[site], program)
    }
}

impl Drop for Wan {
    fn drop(&mut self) {
        self.delay = None;
        for place in PLACES {
            let _never_made = run(&format!("ip netns delete {}", namespace(place)));
        }
    }
}
