//! Brings the ranks on this machine in line with what the peer wants, and reports on them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use starling_backend::{Backend, full_disk};
use starling_base::{CompactCollect, Instant, JobId, Span, lock};
use starling_local::{Neighbour, is_inferred};
use starling_model::Outcome;
use starling_model::files::flow::{Class, Flow};
use starling_model::record::attempts::disturbance::Disturbance;
use starling_model::record::attempts::stop_cause::StopCause;
use starling_os::clock;
use starling_protocol::api::{AttemptKey, StopReason};
use starling_protocol::prefetch::Prefetch;
use starling_protocol::{BackendCommand, BackendEvent};
use starling_supervisor::attempts::account::Account;
use starling_supervisor::attempts::folder::{Ended, ended_now};
use starling_supervisor::guard::files::courier::delivery::FileDelivery;
use starling_supervisor::guard::files::courier::{Milestones, delivery};
use starling_supervisor::guard::remote::given_name;
use tokio::sync::mpsc;

use super::logs::LogUpload;
use super::machine::Machine;
use super::rank::local_key;
use crate::protocol::{Fetch, Order, Phase, RankId, RankReport, Report, ToPeer, Wanted};

/// How long a new rank waits for the GPUs of one that is being killed.
const FREED_WITHIN: Span = Span::secs(60);

#[derive(Default)]
struct Rank {
    /// None until the peer has sent it, and for a rank that the peer no longer knows.
    order: Option<Order>,
    report: RankReport,
    was_started: bool,
    stopped_at: Option<Instant>,
    logs: [LogUpload; 2],
    courier: Option<JoinHandle<()>>,
    milestones: Milestones,
}

/// A rank that the peer has given up, and whose GPUs it counts as free. It may have been paused all the while.
struct AbandonedRank {
    /// The rank's GPUs, or None if they are unknown.
    gpus: Option<Vec<u32>>,
    stopped_at: Option<Instant>,
}

pub struct Ranks {
    pub machine: Machine,
    /// The name under which the guards (supervisor processes) that this agent process starts identify themselves to the
    /// peer.
    instance: String,
    address: IpAddr,
    /// The ranks, by their keys in the local backend.
    all: BTreeMap<AttemptKey, Rank>,
    /// Orders that have arrived before the `Wanted` message that lists their ranks.
    orders: Vec<Order>,
    /// What the peer wants of this machine. None until it has said so.
    wanted: Option<Wanted>,
    pub report: Report,
    /// The connection, and the report that it has carried last.
    peer: Option<(mpsc::Sender<ToPeer>, Option<Report>)>,
}

impl Ranks {
    pub fn new(machine: Machine, instance: String, address: IpAddr) -> Self {
        let mut report = Report::default();
        machine.describe(&mut report);
        Self {
            machine,
            instance,
            address,
            all: BTreeMap::new(),
            orders: Vec::new(),
            wanted: None,
            report,
            peer: None,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub fn connected(&mut self, address: IpAddr, outbox: mpsc::Sender<ToPeer>) {
        self.address = address;
        self.peer = Some((outbox, None));
        if let Some(wanted) = &mut self.wanted {
            wanted.repairs = 0;
        }
        for (key, rank) in &mut self.all {
            // A peer that has crashed may have less of the logs than it confirmed.
            (rank.logs, rank.report.has_sent_logs) = Default::default();
            self.machine.workspace.attempt(*key).wake();
        }
    }

    pub fn ordered(&mut self, order: Order) {
        self.orders.push(order);
    }

    pub fn want(&mut self, wanted: Wanted) {
        let old = self.wanted.take().unwrap_or_default();
        let machine = &self.machine;
        machine.disk.want(&wanted.disk_requests);
        machine.disk.unsynced.want(&wanted.unsynced_requests);
        for order in self.orders.drain(..) {
            machine.files.set_tenant(local_key(order.id), &order.work.spec.tenant);
            let rank = self.all.entry(local_key(order.id)).or_default();
            rank.order = Some(order);
        }
        lock(&machine.login.0).clone_from(&wanted.registry_login);
        machine.backend.set_multi_user(wanted.has_users);
        machine.set_cordoned(wanted.is_cordoned);
        if wanted.repairs != old.repairs {
            machine.backend.repaired("");
        }
        lock(&machine.cache.versions).clone_from(&wanted.datasets);
        for ticket in old.prefetches.keys().filter(|ticket| !wanted.prefetches.contains_key(ticket)) {
            machine.files.release(*ticket);
        }
        for (ticket, what) in
            wanted.prefetches.iter().filter(|(ticket, _)| !old.prefetches.contains_key(ticket))
        {
            let what = match what.clone() {
                Fetch::Image(image) => Prefetch::Image(image),
                Fetch::Dataset { dataset, tenant } => Prefetch::Dataset {
                    flow: Flow::new(Class::Start, &tenant, dataset.label()),
                    dataset: *dataset,
                    fetch: true,
                },
            };
            machine.files.prefetch(*ticket, what);
        }
        self.wanted = Some(wanted);
    }

    pub fn stored(&mut self, id: RankId, stream: usize, offset: u64) {
        if let Some(upload) = self.all.get_mut(&local_key(id)).and_then(|rank| rank.logs.get_mut(stream)) {
            *upload = LogUpload::at(offset);
        }
    }

    /// Has a job's ranks started again once their files are staged, because staging starts nothing itself.
    pub fn staged(&mut self, job: JobId) {
        for (_, rank) in self.all.iter_mut().filter(|(key, _)| key.job == job) {
            rank.was_started = false;
        }
    }

    fn report_of(&mut self, key: AttemptKey) -> &mut RankReport {
        let report = &mut self.all.entry(key).or_default().report;
        report.guard = given_name(&self.machine.workspace.attempt(key)).unwrap_or_default();
        report
    }

    pub fn hear(&mut self, event: BackendEvent) {
        match event {
            BackendEvent::Adopted { running } => {
                for key in running {
                    self.report_of(key);
                }
            }
            BackendEvent::Staging { key, staging } => self.report_of(key).staging = Some(*staging),
            // The peer makes this note from what the guards of all ranks report of their pauses and stops.
            BackendEvent::Note { text, .. } if Disturbance::is_note(&text) => {}
            BackendEvent::Note { key, text } => self.report_of(key).note = Some(text),
            BackendEvent::Started { key, at } => self.report_of(key).started_at = Some(at),
            BackendEvent::Ended { key, mut outcome, started_at, at } => {
                let instance = self.instance.clone();
                let lacked_room = full_disk::give_back(&self.machine.workspace, &mut outcome)
                    || self.machine.files.lacked_room(key)
                    || outcome.stop_cause() == Some(StopCause::DiskFull);
                let account = Account::read(self.machine.workspace.attempt(key).path());
                let has_new_files = self.machine.workspace.has_new_files(key);
                let report = self.report_of(key);
                report.has_new_files = has_new_files;
                report.account = account;
                report.lacked_room = lacked_room;
                // An end that was only inferred from files is uncertain: this disk may be a clone, and the guard may
                // still run on the original machine.
                report.is_certain =
                    report.guard == instance || started_at.is_some() && !is_inferred(&outcome);
                report.started_at = started_at;
                report.ended = Some(Ended { outcome, started_at, at, output_lost: 0 });
            }
            BackendEvent::GpusWithheld(shares) => {
                self.report.withheld_gpus = shares.into_iter().flat_map(|share| share.gpus).compact_collect();
            }
            BackendEvent::Cluster(state) => {
                for node in state.nodes {
                    self.machine.capacity = node;
                }
            }
            _ => {}
        }
    }

    /// Takes the next step for every rank, and tells the peer what has changed. Blocks briefly.
    pub async fn reconcile(&mut self) {
        let is_absent = self.peer.as_ref().is_none_or(|(outbox, _)| outbox.is_closed());
        self.machine.cache.is_peer_absent.store(is_absent, Ordering::Relaxed);
        let Some(wanted) = &self.wanted else { return };
        let phases: BTreeMap<AttemptKey, Phase> =
            wanted.ranks.iter().map(|(id, phase)| (local_key(*id), *phase)).compact_collect();
        self.report.prefetches.retain(|ticket, _| wanted.prefetches.contains_key(ticket));
        self.report.ranks.clear();
        let is_left = |(key, rank): &(&AttemptKey, &Rank)| {
            rank.report.ended.is_none() && matches!(phases.get(key), None | Some(Phase::GivenUp))
        };
        let leftover = |(_, rank): (_, &Rank)| AbandonedRank {
            gpus: rank.order.as_ref().map(|order| order.gpus.clone()),
            stopped_at: rank.stopped_at,
        };
        let left: Vec<AbandonedRank> = self.all.iter().filter(is_left).map(leftover).collect();
        // The peer sends the orders of all ranks before the list that starts any of them.
        let here: Vec<Neighbour> =
            self.all.values().flat_map(|rank| &rank.order).map(Order::neighbour).collect();
        for (key, mut rank) in std::mem::take(&mut self.all) {
            let phase = phases.get(&key).copied();
            match (phase, &rank.report.ended) {
                (None, Some(_)) if rank.courier.as_ref().is_some_and(|thread| !thread.is_finished()) => {
                    rank.milestones.forgotten.cancel();
                }
                (None, Some(ended)) => {
                    rank.milestones.forgotten.cancel();
                    delivery::keep_unsent(&self.machine.workspace, key, &ended.outcome);
                    self.machine.files.command(BackendCommand::Forget { key }).await;
                    continue;
                }
                (None | Some(Phase::GivenUp), None) if rank.stopped_at.is_none() => {
                    rank.stopped_at = Some(clock::now());
                    let stop =
                        BackendCommand::Stop { key, notice: Span::ZERO, reason: StopReason::Superseded };
                    self.machine.files.command(stop).await;
                }
                (Some(Phase::Starting), None) if !rank.was_started => {
                    self.start(key, &mut rank, &left, &here).await
                }
                _ => {}
            }
            if let Some(phase) = phase {
                self.send(key, &mut rank, phase);
                self.report.ranks.extend(rank.order.as_ref().map(|order| (order.id, rank.report.clone())));
            }
            self.all.insert(key, rank);
        }
        let is_sending = self.all.values().any(|rank| !rank.report.has_sent_files);
        if std::mem::replace(&mut self.report.is_sending, is_sending) && !is_sending {
            self.report.set_kept_jobs(self.machine.workspace.jobs_with_kept_folders());
        }
        if let Some((outbox, sent)) =
            self.peer.as_mut().filter(|(_, sent)| sent.as_ref() != Some(&self.report))
        {
            let queued = outbox.try_send(ToPeer::Report(Box::new(self.report.clone())));
            self.report.counters = None;
            *sent = queued.is_ok().then(|| self.report.clone());
        }
    }

    async fn start(&self, key: AttemptKey, rank: &mut Rank, left: &[AbandonedRank], here: &[Neighbour]) {
        let Some(order) = &rank.order else { return };
        let is_new = self.machine.workspace.attempt(key).is_absent();
        let is_in_the_way = |old: &&AbandonedRank| {
            order.gpus.iter().any(|gpu| old.gpus.as_ref().is_none_or(|held| held.contains(gpu)))
        };
        let refusal = if is_new {
            match left.iter().find(is_in_the_way) {
                Some(old) if old.stopped_at.is_none_or(|at| clock::now().since(at) < FREED_WITHIN) => return,
                Some(_) => Some("an earlier job that cannot be killed still holds its GPUs".into()),
                None => order
                    .is_port_taken()
                    .then(|| format!("another program uses port {}", order.work.master.1)),
            }
        } else {
            None
        };
        rank.was_started = true;
        if let Some(outcome) = refusal.map(Outcome::Refused) {
            rank.report.ended = Some(ended_now(outcome));
            return;
        }
        self.machine.backend.run_as(key, order.remote_rank(&self.machine.state, &self.instance, here));
        let start = order.start(self.address, &self.machine.backend.provider().variables);
        self.machine.files.command(BackendCommand::Start(Box::new(start))).await;
    }

    /// Sends a rank's logs and files.
    fn send(
        &self,
        key: AttemptKey,
        Rank { order, report, logs, courier, milestones, .. }: &mut Rank,
        phase: Phase,
    ) {
        let (Some(order), workspace) = (order, &self.machine.workspace) else { return };
        // An end counts only once it is certain or the peer has given the rank up. Until then, this machine may be a
        // clone, whose files are stale.
        let has_ended = report.ended.is_some() && (report.is_certain || phase == Phase::GivenUp);
        if let Some((outbox, _)) = self.peer.as_ref()
            && !report.has_sent_logs
        {
            for (stream, upload) in logs.iter_mut().enumerate() {
                if let Some(chunk) = upload.next(&workspace.attempt(key).logs(), order.id, stream) {
                    // A chunk that gets no answer is sent again.
                    let _ = outbox.try_send(ToPeer::Log(chunk));
                }
            }
            report.has_sent_logs = has_ended && logs.iter().all(|upload| upload.is_complete);
        }
        if has_ended {
            // Cancelling the token is how the tasks that wait for the rank's end are told.
            milestones.ended.cancel();
        }
        let has_files = order.work.spec.files.is_some() || report.has_new_files;
        let transfers = match &order.work.transfers {
            Some(transfers) if has_files && report.started_at.is_some() => transfers,
            _ => {
                report.has_sent_files = has_ended;
                return;
            }
        };
        if courier.is_none() && (has_ended || report.ended.is_none() && transfers.checkpoints.is_some()) {
            let delivery = FileDelivery {
                workspace: workspace.clone(),
                key,
                job: order.work.spec.clone(),
                transfers: transfers.clone(),
                milestones: milestones.clone(),
            };
            *courier = delivery
                .start()
                .inspect_err(|error| tracing::warn!(%key, "cannot send a rank's files yet: {error}"))
                .ok();
        }
        report.has_sent_files = courier.as_ref().is_some_and(JoinHandle::is_finished);
    }
}
