//! Knows which machines are connected and which of them take jobs, and tells the core (the peer's scheduling logic).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use starling_backend::hold::Outbox;
use starling_base::{CompactCollect, CompactSort, Instant, Span};
use starling_model::NodeCapacity;
use starling_model::monitoring::check::{Check, Verdict};
use starling_model::record::leases::pause;
use starling_model::report::NodesOut;
use starling_model::report::racks::Racks;
use starling_model::resources::node_health::{NodeStatus, Restrictions};
use starling_model::resources::{drivers, gpu_share};
use starling_os::clock;
use starling_protocol::BackendEvent;
use starling_protocol::api::{ClusterState, Event, NodeShare, NodesNews};
use starling_protocol::on_demand::MACHINES_CHANGED;
use starling_supervisor::attempts::folder::{optional, read_json, write_json};
use starling_supervisor::isolation::exposure;
use tokio::sync::{Notify, watch};

use super::attempt::{RankPlace, TrackedAttempt};
use super::fleet::{Fleet, Machine, MachineId};
use super::pools::Pool;
use super::protocol::{Fetch, Hello, PING_EVERY, Report, VERSION};
use super::rank_limit::RankLimit;
use super::rentals::{RentalProgress, RentalStage};

/// A machine is down when its agent has not been heard for this long. That leaves time for a restart.
const DOWN_AFTER: Span = Span::secs(20);
const CHECKS_MAX: usize = 20;
/// The status of a machine that may get jobs, although its agent has yet to find the peer.
pub const EXPECTED: &str = "its agent has not connected since the peer started";
const DISK_HANGS: &str = "its disk hangs";

/// An agent's connection.
pub struct Link {
    pub hello: Hello,
    /// Wakes the connection's session to send what has changed. Its identity also tells one session from the next.
    pub changed: Arc<Notify>,
    pub report: Report,
    /// Why the hardware in its report was not accepted.
    pub problem: Option<String>,
    pub repairs: u64,
    /// The machine's latest counters, with the time of their arrival.
    pub counters: Option<(Instant, Arc<starling_backend::machine_counters::MachineCounters>)>,
    /// Whether the agent's last ping has said that its disk finishes no write.
    pub disk_hangs: bool,
}

pub struct Nodes {
    file: PathBuf,
    pub fleet: Fleet,
    pub links: BTreeMap<MachineId, Link>,
    /// When each agent was last heard, if this run of the peer has heard it.
    pub heard: BTreeMap<MachineId, Instant>,
    pub began: Instant,
    pub restrictions: Restrictions,
    pub power_cap: Option<super::power::PowerCap>,
    pub has_users: bool,
    pub ranks: RankLimit,
    /// What machines prefetch for queued jobs, by ticket (request id).
    pub prefetches: BTreeMap<u64, (Fetch, BTreeSet<MachineId>)>,
    pub disks: super::disks::Disks,
    pub pools: BTreeMap<String, Pool>,
    /// The progress of each rented machine, by its name in `fleet.rentals`.
    pub tracked: BTreeMap<String, RentalProgress>,
    /// What has happened to rented machines, and is not in the event log yet.
    pub events: Vec<Event>,
    pub container_runtime: watch::Sender<Option<String>>,
    /// The nodes and the events that the core was last told, so that only changes are sent.
    told: (Vec<NodeCapacity>, Vec<BackendEvent>),
    told_racks: Racks,
    told_rentals: Vec<String>,
    told_at: Instant,
}

impl Nodes {
    pub fn open(file: PathBuf, pools: BTreeMap<String, Pool>) -> io::Result<Self> {
        let fleet: Fleet = optional(read_json(&file))?.unwrap_or_default();
        Ok(Self {
            file,
            links: BTreeMap::new(),
            heard: BTreeMap::new(),
            began: clock::now(),
            restrictions: Restrictions::default(),
            power_cap: None,
            has_users: false,
            ranks: RankLimit::new(starling_backend::line::connections_max()),
            prefetches: BTreeMap::new(),
            disks: Default::default(),
            container_runtime: watch::Sender::new(common_runtime(&fleet, &pools)),
            pools,
            tracked: BTreeMap::new(),
            events: Vec::new(),
            told: (fleet.nodes(), Vec::new()),
            told_racks: super::racks::of(&fleet),
            told_rentals: Vec::new(),
            told_at: Instant(0),
            fleet,
        })
    }

    /// Makes a change once it is on disk. The inner error is the change's own refusal.
    pub fn change(
        &mut self,
        change: impl FnOnce(&mut Fleet) -> Result<(), String>,
    ) -> io::Result<Result<(), String>> {
        let mut fleet = self.fleet.clone();
        let done = change(&mut fleet);
        if done.is_ok() && fleet != self.fleet {
            write_json(&self.file, &fleet)?;
            self.fleet = fleet;
        }
        Ok(done)
    }

    /// Has a machine drained and removed. With `force`, it gets no more answers.
    pub fn dismiss(&mut self, id: &MachineId, force: bool) -> io::Result<()> {
        let mark = |machine: &mut Machine| {
            machine.is_leaving = true;
            machine.is_revoked = machine.is_revoked || force;
        };
        self.change(|fleet| fleet.machines.get_mut(id).map(mark).ok_or_else(String::new))
            .map(|_| self.notify_all())
    }

    /// Removes a machine. After a failure it stays, and the next round of reconciliation tries again.
    pub fn remove(&mut self, id: &MachineId) {
        if let Err(error) = self.change(|fleet| fleet.machines.remove(id).map(drop).ok_or_else(String::new)) {
            return tracing::warn!(%error, "cannot remove a machine that has left");
        }
        self.heard.remove(id);
        if let Some(link) = self.links.remove(id) {
            link.changed.notify_one();
        }
    }

    /// The machine with this id, unless it was removed by force and so gets no answers.
    pub fn member(&self, id: &MachineId) -> Option<&Machine> {
        self.fleet.machines.get(id).filter(|machine| !machine.is_revoked)
    }

    pub fn named(&self, name: &str) -> Option<MachineId> {
        self.fleet.machines.iter().find(|(_, machine)| machine.name == name).map(|(id, _)| id.clone())
    }

    pub fn notify(&self, places: &[RankPlace]) {
        for link in places.iter().filter_map(|place| self.links.get(&place.machine)) {
            link.changed.notify_one();
        }
    }

    pub fn notify_all(&self) {
        for link in self.links.values() {
            link.changed.notify_one();
        }
    }

    pub fn silence(&self, id: &MachineId) -> Span {
        clock::now().since(*self.heard.get(id).unwrap_or(&self.began))
    }

    pub fn is_silent(&self, id: &MachineId) -> bool {
        self.member(id).is_none() || self.silence(id) >= DOWN_AFTER
    }

    pub fn disk_hangs(&self, id: &MachineId) -> bool {
        self.links.get(id).is_some_and(|link| link.disk_hangs)
    }

    /// A machine whose disk hangs can start and send nothing, just like a silent one.
    pub fn is_down(&self, id: &MachineId) -> bool {
        self.is_silent(id) || self.disk_hangs(id)
    }

    /// What is wrong with a machine that is down, or from which no answer can be expected.
    pub fn why_no_answer(&self, id: &MachineId) -> &'static str {
        if self.disk_hangs(id) { DISK_HANGS } else { "its agent does not answer" }
    }

    /// Stores which machines are down. After a failure, the next round of reconciliation tries again.
    pub fn remember_down(&mut self) {
        let has_changed = |(id, machine): &(&MachineId, &Machine)| {
            machine.was_down != (self.is_down(id) || machine.was_down && !self.heard.contains_key(*id))
        };
        let changed: Vec<MachineId> =
            self.fleet.machines.iter().filter(has_changed).map(|(id, _)| id.clone()).collect();
        if changed.is_empty() {
            return;
        }
        let saved = self.change(|fleet| {
            for id in changed {
                fleet.machines.entry(id).and_modify(|machine| machine.was_down = !machine.was_down);
            }
            Ok(())
        });
        if let Err(error) = saved {
            tracing::debug!(%error, "cannot record which machines are down");
        }
    }

    /// Whether a machine of the attempt has yet to find a peer that has just started. After a power cut, GPU servers
    /// boot more slowly than the peer's. By default they get five minutes.
    pub fn may_be_booting(&self, attempt: &TrackedAttempt) -> bool {
        let within = pause::grace_of_nodes(&attempt.stored.work.spec).unwrap_or_default();
        clock::now().since(self.began) < within.min(pause::GRACE_WITHOUT_PAUSE).scale(5, 2)
            && attempt
                .running()
                .any(|rank| !self.heard.contains_key(&attempt.stored.places[rank as usize].machine))
    }

    pub fn is_answering(&self, id: &MachineId) -> bool {
        self.links.contains_key(id) && !self.disk_hangs(id) && self.silence(id).to_std() < PING_EVERY * 2
    }

    /// Whether to wait for an ended rank's agent. A result is worth a long wait, but a job that must run again is not.
    pub fn may_send(&self, attempt: &TrackedAttempt, rank: u32) -> bool {
        let Some((end, RankPlace { machine, .. })) =
            attempt.end(rank).zip(attempt.stored.places.get(rank as usize))
        else {
            return false;
        };
        if self.member(machine).is_none() {
            return false;
        }
        if end.is_lost { self.is_answering(machine) } else { !self.is_down(machine) || attempt.is_last() }
    }

    pub fn may_send_files(&self, attempt: &TrackedAttempt, rank: u32) -> bool {
        self.may_send(attempt, rank) && !attempt.reports[rank as usize].has_sent_files
    }

    /// Why a machine takes no jobs, apart from a cordon.
    fn unavailable(&self, id: &MachineId, machine: &Machine) -> Option<String> {
        let link = self.links.get(id);
        // Just after the peer's start, its agents have yet to find it.
        let is_expected = !self.heard.contains_key(id) && !self.is_down(id) && !machine.was_down;
        if self.fleet.rentals.get(&machine.name).is_some_and(|own| own.stage == RentalStage::Vanished) {
            return Some("it no longer exists, and the leases of its jobs are running out".into());
        }
        if machine.is_revoked {
            return Some("it was removed, and the leases of its jobs are running out".into());
        }
        if machine.is_leaving && self.files_on(id).1 {
            return Some("it keeps running, because it has files of jobs that the peer did not get".into());
        }
        if machine.is_leaving {
            return Some("it is leaving, once its jobs have handed over their files".into());
        }
        if !is_expected && !self.is_answering(id) {
            return Some(self.why_no_answer(id).into());
        }
        if let Some(link) = link {
            if link.hello.version != VERSION {
                return Some(format!(
                    "its agent has version {}. Install {VERSION} there, and restart the agent",
                    link.hello.version
                ));
            }
            if let Some(why) = &link.problem {
                return Some(why.clone());
            }
            if link.report.is_disk_full {
                return link.report.full_disk().map(Into::into);
            }
        }
        machine.hardware.is_none().then(|| "its agent has not reported its hardware yet".into())
    }

    pub fn obstacle(&self, id: &MachineId, machine: &Machine) -> Option<String> {
        let cordon = self.restrictions.cordoned.get(&machine.name).map(|why| format!("cordoned: {why}"));
        self.unavailable(id, machine).or(cordon)
    }

    /// The machine that a placement's `share` names. It may have dropped out since the core chose it.
    pub fn place(&self, share: &NodeShare) -> Result<RankPlace, String> {
        let found = self.fleet.machines.iter().find(|(_, machine)| machine.position == share.node);
        let (id, machine) = found.ok_or("its node has left the cluster")?;
        let is_gone = |gpu: &u32| {
            machine.hardware.as_ref().is_none_or(|hardware| *gpu >= hardware.capacity.gpus)
                || self.links.get(id).is_some_and(|link| link.report.withheld_gpus.contains(gpu))
        };
        match self.obstacle(id, machine) {
            Some(why) => Err(format!("node {} takes no jobs: {why}", machine.name)),
            None if share.gpus.iter().any(is_gone) => {
                Err(format!("a GPU of node {} takes no jobs", machine.name))
            }
            None => {
                Ok(RankPlace { machine: id.clone(), node: machine.name.clone(), gpus: share.gpus.clone() })
            }
        }
    }

    /// The machines' statuses, in the order of their positions.
    pub fn statuses(&self) -> Vec<NodeStatus> {
        let status = |(id, machine): (&MachineId, &Machine)| NodeStatus {
            name: machine.name.clone(),
            gpus: machine.hardware.as_ref().map_or(0, |hardware| hardware.capacity.gpus),
            unavailable: self
                .unavailable(id, machine)
                .or_else(|| (!self.links.contains_key(id)).then(|| EXPECTED.into())),
            is_down: self.is_down(id) && !machine.is_leaving,
            is_cordoned: self.restrictions.cordoned.contains_key(&machine.name),
            position: Some(machine.position),
            failed_gpus: self.links.get(id).map(|link| link.report.failed_gpus.clone()).unwrap_or_default(),
            ..NodeStatus::default()
        };
        let mut all: Vec<NodeStatus> =
            self.fleet.machines.iter().map(status).chain(self.rental_statuses()).collect();
        all.compact_sort_by_key(|node| node.position);
        all
    }

    /// Whether the core has been told anything, which it must not be before the attempts of an earlier run are adopted.
    pub fn is_published(&self) -> bool {
        !self.told.1.is_empty()
    }

    /// One node for each position, and then one group for each pool.
    pub fn with_pools(&self) -> Vec<NodeCapacity> {
        let pools = self.pools.iter().map(|(name, pool)| pool.group(self.spare(name, pool)));
        self.fleet.nodes().into_iter().chain(pools).collect()
    }

    /// Publishes one machine's change. That describes all machines anew, so a large cluster does it at most once a
    /// second for 1,000 machines, and leaves the rest to the next round of reconciliation.
    pub fn publish_soon(&mut self, out: &Outbox<()>) {
        let pause = Span::millis(self.fleet.machines.len() as u64 / 50 * 50);
        if clock::now().since(self.told_at) >= pause {
            self.publish(out);
        }
    }

    /// Tells the core and the cluster's report what has changed.
    pub fn publish(&mut self, out: &Outbox<()>) {
        self.told_at = clock::now();
        self.note_arrivals();
        self.publish_disks();
        let runtime = common_runtime(&self.fleet, &self.pools);
        self.container_runtime.send_if_modified(|old| std::mem::replace(old, runtime) != *old);
        let nodes = self.with_pools();
        let machines = &self.fleet.machines;
        let positions = nodes.len() - self.pools.len();
        let mut closed: BTreeSet<u32> = (0..positions as u32).compact_collect();
        let mut degraded = Vec::new();
        let mut withheld = Vec::new();
        let mut reasons = BTreeMap::new();
        for (id, machine @ Machine { name, position, .. }) in machines {
            if let Some(why) = self.obstacle(id, machine) {
                reasons.insert(name.as_str(), why);
            } else {
                closed.remove(position);
            }
            degraded.extend(self.restrictions.degraded.contains(name).then_some(*position));
            let gpus =
                self.links.get(id).map(|link| &link.report.withheld_gpus).filter(|gpus| !gpus.is_empty());
            withheld
                .extend(gpus.map(|gpus| NodeShare { node: *position, gpus: gpus.iter().copied().collect() }));
        }
        let hardware = machines.values().filter_map(|machine| machine.hardware.as_ref());
        let news = NodesNews {
            out: NodesOut::of(reasons.iter().map(|(name, why)| (*name, why.as_str()))),
            drivers: drivers::by_model(
                hardware.filter_map(|h| Some((h.capacity.gpu_model.as_deref()?, h.versions.clone()))),
            ),
            images: self.common_images(),
            ..NodesNews::default()
        };
        let hung = self.hung_disks().into_iter().map(|name| (name, DISK_HANGS));
        let disk_trouble = hung.chain(self.full_disks()).next();
        let why = if machines.is_empty() {
            "it has no machines; `starling node token` adds one".to_owned()
        } else if let Some((name, cause)) = disk_trouble {
            format!("none of its machines takes jobs ({name}: {cause}); see `starling node list`")
        } else {
            "none of its machines takes jobs; see `starling node list`".to_owned()
        };
        let has_none = closed.len() == positions && self.pools.is_empty();
        let why = if has_none { Some(why) } else { self.ranks.why_full() };
        let state = ClusterState { closed: why, ..ClusterState::default() };
        let events = vec![
            BackendEvent::NodesRestricted { cordoned: closed.into_iter().collect(), degraded },
            BackendEvent::GpusWithheld(withheld),
            BackendEvent::Nodes(Box::new(news)),
            BackendEvent::Cluster(Box::new(state.clone())),
        ];
        if nodes != self.told.0 {
            // The core's new table of nodes knows no restrictions, so the cluster stays closed until the events with
            // them have followed.
            let is_restricted = positions > machines.len()
                || !reasons.is_empty()
                || events[1] != BackendEvent::GpusWithheld(Vec::new());
            let closed = state.closed.clone().or_else(|| is_restricted.then(|| MACHINES_CHANGED.into()));
            let state =
                ClusterState { gpu_sharing: gpu_share::local(&nodes), nodes: nodes.clone(), closed, ..state };
            out.say(BackendEvent::Cluster(Box::new(state)));
            self.told.1.clear();
        }
        let has_other_racks =
            std::mem::replace(&mut self.told_racks, super::racks::of(&self.fleet)) != self.told_racks;
        if has_other_racks || self.fleet.rentals.keys().ne(&self.told_rentals) {
            self.told_rentals = self.fleet.rentals.keys().cloned().collect();
            // The peer asks for the racks and the rented machines after this event.
            self.told.1.retain(|event| !matches!(event, BackendEvent::Nodes(_)));
        }
        for event in events.iter().filter(|event| !self.told.1.contains(event)) {
            out.say(event.clone());
        }
        self.told = (nodes, events);
    }

    pub fn checks(&self) -> Vec<Check> {
        let warning = |text, advice: &str| Check {
            verdict: Verdict::Warning,
            about: "machines",
            text,
            advice: advice.into(),
        };
        if self.fleet.machines.is_empty() && self.pools.is_empty() {
            return vec![warning("no machine has joined this cluster".into(), "Run `starling node token`.")];
        }
        let has_runtime =
            |machine: &Machine| machine.hardware.as_ref().map(|h| h.container_runtime.is_some());
        let others_run_images =
            self.fleet.machines.values().any(|machine| has_runtime(machine) == Some(true));
        let remarks = self.pools.iter().flat_map(|(name, pool)| pool.remarks(name));
        let mut checks: Vec<Check> =
            remarks.map(|text| warning(text, "See docs/how-to/on-demand.md.")).collect();
        for (id, machine @ Machine { name, .. }) in &self.fleet.machines {
            if others_run_images && has_runtime(machine) == Some(false) {
                let text =
                    format!("this cluster runs no images, because neither podman nor Docker works on {name}");
                checks.push(warning(
                    text,
                    "Make one of them work for the agent's user, or remove that machine.",
                ));
            }
            let own = self.links.get(id).into_iter().flat_map(|link| link.report.warnings.clone());
            let all = self.unavailable(id, machine).into_iter().chain(self.disk_warnings(id)).chain(own);
            checks.extend(all.map(|text| {
                if text.starts_with(exposure::WITHHELD) {
                    Check { verdict: Verdict::Passed, ..warning(format!("{name}: {text}"), "") }
                } else {
                    warning(format!("{name}: {text}"), "See docs/how-to/servers.md.")
                }
            }));
        }
        checks.compact_sort_by_key(|check| check.verdict == Verdict::Passed);
        checks.truncate(CHECKS_MAX);
        checks
    }

    pub fn broken_gpus(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (id, Machine { name, .. }) in &self.fleet.machines {
            let Some(link) = self.links.get(id) else { continue };
            lines.extend(link.report.broken_gpus.iter().map(|text| format!("on {name}, {text}")));
        }
        lines.truncate(CHECKS_MAX);
        lines
    }
}

/// A job may get any machine, so the cluster runs images only if all machines do. A pool's machines are expected to,
/// until one of them has joined.
fn common_runtime(fleet: &Fleet, pools: &BTreeMap<String, Pool>) -> Option<String> {
    let hardware = fleet
        .machines
        .values()
        .filter(|machine| !machine.is_leaving)
        .filter_map(|machine| machine.hardware.as_ref());
    let expected =
        |pool: &Pool| pool.seen.as_ref().map_or(Some("expected".into()), |own| own.container_runtime.clone());
    let of_machines = hardware.map(|hardware| hardware.container_runtime.clone()).min();
    of_machines.or_else(|| pools.values().map(expected).min())?
}
