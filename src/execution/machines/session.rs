//! The peer's end of an agent's connection: it admits the machine, sends it orders, and takes its reports and logs.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use data_encoding::{BASE64, HEXLOWER};
use starling_backend::remote::RemoteAttempts;
use starling_base::text::words;
use starling_base::{CompactCollect, lock};
use starling_model::Outcome;
use starling_model::cause::Cause;
use starling_model::resources::node_health::REASON_MAX;
use starling_os::log_times::Mark;
use starling_os::{clock, task};
use starling_protocol::BackendEvent;
use starling_supervisor::streams::replica::tunnel::Tunnel;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};

use super::attempt::{RankEnd, TrackedAttempt};
use super::disks::MissingOnMachine;
use super::fleet::MachineId;
use super::nodes::Link;
use super::protocol::{
    HELLO_BYTES_MAX, Hello, LogChunk, MESSAGE_BYTES_MAX, Order, PROTOCOL, Phase, RankId, RankReport, Report,
    STREAMS, ToAgent, ToPeer, VERSION, Wanted, Welcome, hash, receive, send,
};
use super::registry_login;
use crate::reconciler::{AttemptReconciler, ReconcilerState};

const WARNINGS_MAX: usize = 8;
const WARNING_LENGTH_MAX: usize = 1_500;
const NOTE_BYTES_MAX: usize = 1_000;

#[derive(Clone)]
struct Session {
    reconciler: Arc<AttemptReconciler>,
    id: MachineId,
    changed: Arc<Notify>,
}

/// `permit` bounds the callers that have not shown a credential yet.
pub async fn serve(
    reconciler: &Arc<AttemptReconciler>,
    mut stream: Tunnel,
    permit: OwnedSemaphorePermit,
) -> io::Result<()> {
    let hello: Hello = receive(&mut stream, HELLO_BYTES_MAX).await?;
    let session =
        Session { reconciler: reconciler.clone(), id: hash(&hello.credential), changed: Arc::default() };
    if let Err((why, is_final)) = session.locked(|this, state| this.admit(state, hello)).await? {
        return send(&mut stream, &ToAgent::Refused { why, is_final }).await;
    }
    drop(permit);
    let ended = session.converse(stream).await;
    let leave = |this: &Session, state: &mut ReconcilerState| {
        if this.is_current(state) {
            state.nodes.links.remove(&this.id);
            state.nodes.publish_soon(&this.reconciler.out);
        }
    };
    session.locked(leave).await.and(ended)
}

impl Session {
    async fn locked<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self, &mut ReconcilerState) -> T + Send + 'static,
    ) -> io::Result<T> {
        let this = self.clone();
        let _turn = self.reconciler.session_turns.acquire().await.map_err(io::Error::other)?;
        Ok(task::spawn_blocking(move || work(&this, &mut lock(&this.reconciler.state))).await?)
    }

    fn is_current(&self, state: &ReconcilerState) -> bool {
        state.nodes.links.get(&self.id).is_some_and(|link| Arc::ptr_eq(&link.changed, &self.changed))
    }

    /// Admits the agent's connection. The error says why it is refused, and whether trying again is useless.
    fn admit(
        &self,
        ReconcilerState { nodes, .. }: &mut ReconcilerState,
        mut hello: Hello,
    ) -> Result<(), (String, bool)> {
        hello.version = words(&hello.version, 40);
        if hello.protocol != PROTOCOL {
            let why = format!(
                "the peer has version {VERSION}, and cannot talk to an agent of {}. Install the same on both",
                hello.version
            );
            return Err((why, false));
        }
        if nodes.links.get(&self.id).is_some_and(|link| link.hello.instance != hello.instance) {
            let why = "another agent is connected as this machine. After a crash, that passes within 20 s. If this one is a copy, give it a new token and its own --name";
            return Err((why.into(), false));
        }
        let root = (self.reconciler.config.root)();
        let now = clock::wall();
        if nodes.fleet.must_wait(&hello, root, now) {
            let why = "the peer has restarted, and reaches too few other peers to know that this token is still valid. Wait, or make a new one with `starling node token`";
            return Err((why.into(), false));
        }
        let admitted = nodes.change(|fleet| fleet.admit(&hello, root, now));
        admitted
            .map_err(|error| (format!("the peer cannot write to its disk: {error}"), false))?
            .map_err(|why| (why, true))?;
        let link = Link {
            hello,
            changed: self.changed.clone(),
            report: Report::default(),
            problem: None,
            repairs: 0,
            counters: None,
            disk_hangs: false,
        };
        nodes.links.insert(self.id.clone(), link);
        nodes.heard.insert(self.id.clone(), clock::now());
        self.changed.notify_one();
        Ok(())
    }

    async fn converse(&self, stream: Tunnel) -> io::Result<()> {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let (answer, mut answers) = mpsc::channel(1_024);
        let listen = async {
            loop {
                let message = receive(&mut reader, MESSAGE_BYTES_MAX).await?;
                if let Some(reply) = self.locked(|this, state| this.hear(state, message)).await? {
                    // An agent that does not read repeats its question.
                    let _ = answer.try_send(reply);
                }
            }
        };
        let speak = async {
            let config = &self.reconciler.config;
            let welcome = Welcome {
                cluster: config.peer.clone(),
                version: VERSION.into(),
                settings: config.settings.clone(),
                hidden: config.hidden.clone(),
                disk_grace: Some(config.disk_grace),
            };
            send(&mut writer, &ToAgent::Welcome(welcome)).await?;
            let mut known = BTreeSet::new();
            loop {
                tokio::select! {
                    biased;
                    () = self.changed.notified() => {}
                    Some(reply) = answers.recv() => {
                        send(&mut writer, &reply).await?;
                        continue;
                    }
                }
                let look = move |this: &Self, state: &mut ReconcilerState| {
                    let (orders, wanted) = this.wanted(state, &known)?;
                    Some((orders, registry_login::images_to_pull(state, &wanted), wanted))
                };
                let Some((orders, images, mut wanted)) = self.locked(look).await? else {
                    return send(&mut writer, &ToAgent::Removed).await;
                };
                wanted.registry_login = registry_login::read(&self.reconciler, &images).await;
                known = wanted.ranks.iter().map(|(id, _)| *id).compact_collect();
                for order in orders {
                    send(&mut writer, &ToAgent::Run(Box::new(order))).await?;
                }
                send(&mut writer, &ToAgent::Wanted(wanted)).await?;
            }
        };
        tokio::select! {
            biased;
            ended = speak => ended,
            ended = listen => ended,
        }
    }

    /// The orders for the ranks that are not `known` to the agent, and all that the peer wants of it. None once the
    /// machine has been removed.
    fn wanted(&self, state: &ReconcilerState, known: &BTreeSet<RankId>) -> Option<(Vec<Order>, Wanted)> {
        let nodes = &state.nodes;
        let prefetches = nodes.prefetches.iter().filter(|(_, (_, machines))| machines.contains(&self.id));
        let mut wanted = Wanted {
            prefetches: prefetches.map(|(ticket, (what, _))| (*ticket, what.clone())).compact_collect(),
            disk_requests: nodes.disks.requests_for(&self.id),
            unsynced_requests: nodes.disks.unsynced.of(&self.id),
            has_users: nodes.has_users,
            power_cap: nodes.power_cap,
            is_cordoned: nodes.restrictions.cordoned.contains_key(&nodes.member(&self.id)?.name),
            repairs: nodes.links.get(&self.id).map_or(0, |link| link.repairs),
            ..Wanted::default()
        };
        let mut orders = Vec::new();
        for (key, attempt) in state.attempts_on(&self.id) {
            for rank in attempt.ranks_on(&self.id) {
                let id = (key, rank);
                wanted.ranks.push((id, attempt.phase(rank)));
                wanted.datasets.extend(attempt.datasets.values().cloned());
                if !known.contains(&id) {
                    let gpus = attempt.stored.places[rank as usize].gpus.clone();
                    let work = attempt.stored.work.clone();
                    orders.push(Order { id, gpus, secret: HEXLOWER.encode(&attempt.secret(rank)), work });
                }
            }
        }
        Some((orders, wanted))
    }

    fn hear(&self, state: &mut ReconcilerState, message: ToPeer) -> Option<ToAgent> {
        if state.nodes.member(&self.id).is_none() || !self.is_current(state) {
            return None;
        }
        state.nodes.heard.insert(self.id.clone(), clock::now());
        match message {
            ToPeer::Ping | ToPeer::DiskHangs => {
                let hangs = matches!(message, ToPeer::DiskHangs);
                let link = state.nodes.links.get_mut(&self.id)?;
                if link.disk_hangs != hangs {
                    link.disk_hangs = hangs;
                    state.nodes.publish_soon(&self.reconciler.out);
                }
                Some(ToAgent::Ping)
            }
            ToPeer::Log(chunk) => self.store(state, &chunk),
            ToPeer::Report(mut report) => {
                for (id, rank) in std::mem::take(&mut report.ranks) {
                    self.rank_reported(state, id, rank);
                }
                state.nodes.take_counters(&self.id, &mut report);
                super::disks::bound(state, &self.id, &mut report);
                self.machine_reported(state, *report);
                None
            }
        }
    }

    /// Appends a chunk to a rank's log. Without an answer, as on a full disk, the agent sends the chunk again later.
    fn store(&self, state: &ReconcilerState, chunk: &LogChunk) -> Option<ToAgent> {
        let LogChunk { id: id @ (key, rank), stream, offset, is_oldest, .. } = *chunk;
        let attempt =
            state.attempts.get(&key).filter(|attempt| attempt.ranks_on(&self.id).any(|own| own == rank))?;
        if attempt.is_closed {
            return Some(ToAgent::Stored { id, stream, offset: u64::MAX });
        }
        let mut file = self.reconciler.log_file(key, rank, STREAMS.get(stream)?);
        if is_oldest && offset > file.offset() {
            file.skip_to(offset.min(u64::MAX / 2)).ok()?;
        }
        if offset == file.offset() {
            file.add_times(
                &chunk.times.iter().map(|&(offset, at_ms)| Mark { offset, at_ms }).collect::<Vec<_>>(),
            );
        }
        let is_stored =
            offset != file.offset() || file.write_all(&BASE64.decode(chunk.base64.as_bytes()).ok()?) == 0;
        is_stored.then(|| ToAgent::Stored { id, stream, offset: file.offset() })
    }

    fn machine_reported(&self, ReconcilerState { nodes, .. }: &mut ReconcilerState, mut report: Report) {
        let Some(known) = nodes.member(&self.id).cloned() else { return };
        let mut problem = None;
        if let Some(hardware) = report.hardware.as_ref().filter(|new| Some(*new) != known.hardware.as_ref()) {
            let changed = nodes.change(|fleet| fleet.set_hardware(&self.id, hardware));
            problem = changed
                .unwrap_or_else(|error| Err(format!("the peer cannot save its hardware: {error}")))
                .err();
        }
        if report.is_leaving
            && !known.is_leaving
            && let Err(error) = nodes.dismiss(&self.id, false)
        {
            problem = Some(format!("the peer cannot save that it is leaving: {error}"));
        }
        let gpus = nodes
            .member(&self.id)
            .and_then(|machine| machine.hardware.as_ref())
            .map_or(0, |h| h.capacity.gpus);
        report.withheld_gpus.retain(|gpu| *gpu < gpus);
        report.failed_gpus.retain(|gpu, _| *gpu < gpus);
        report.warnings.truncate(WARNINGS_MAX);
        report.broken_gpus.truncate(WARNINGS_MAX);
        for text in report.warnings.iter_mut().chain(&mut report.broken_gpus) {
            *text = words(text, WARNING_LENGTH_MAX);
        }
        for text in report.failed_gpus.values_mut() {
            *text = words(text, REASON_MAX);
        }
        if let Some(link) =
            nodes.links.get_mut(&self.id).filter(|link| (&link.report, &link.problem) != (&report, &problem))
        {
            link.report = report;
            link.problem = problem;
            nodes.publish_soon(&self.reconciler.out);
        }
    }

    fn rank_reported(&self, state: &mut ReconcilerState, (key, rank): RankId, mut report: RankReport) {
        let reconciler = &self.reconciler;
        let Some(attempt) =
            state.attempts.get_mut(&key).filter(|attempt| attempt.ranks_on(&self.id).any(|own| own == rank))
        else {
            return;
        };
        let phase = attempt.phase(rank);
        let has_right = attempt.has_right(rank, &report.guard);
        // A clone of the machine says nothing about a rank that the original has run.
        if matches!(phase, Phase::Running | Phase::Ended) && !has_right {
            return;
        }
        report.note = report.note.map(|note| words(&note, NOTE_BYTES_MAX));
        let old = std::mem::replace(&mut attempt.reports[rank as usize], report.clone());
        if let Some(staging) =
            report.staging.filter(|new| !attempt.is_start_reported && Some(new) != old.staging.as_ref())
        {
            reconciler.out.say(BackendEvent::Staging { key, staging: Box::new(staging.bounded()) });
        }
        reconciler.note(key, attempt, report.note.as_ref().filter(|new| Some(*new) != old.note.as_ref()));
        // The agent's report counts too, because the supervisor's own report of the start is lost if the peer was away.
        if has_right && let Some(at) = report.started_at {
            reconciler.report_start(key, attempt, at);
        }
        let machines = |attempt: &TrackedAttempt| {
            let all: BTreeSet<&MachineId> =
                attempt.places().map(|(_, place)| &place.machine).compact_collect();
            all.len()
        };
        if report.lacked_room && !old.lacked_room {
            // If no other machine is left, the job tries them all again after its back-off.
            state.nodes.avoid(key.job, &self.id, MissingOnMachine::Room, machines(attempt));
        }
        match (phase, report.ended) {
            (Phase::Starting, Some(ended)) => {
                let node = &attempt.stored.places[rank as usize].node;
                let on_node = |why: &str| words(&format!("node {node}: {why}"), NOTE_BYTES_MAX);
                let outcome = match ended.outcome {
                    Outcome::NotStarted(why) => {
                        let lack = Cause::of_start(&why).and_then(MissingOnMachine::of);
                        // Machines differ, so the cluster gives its verdict only when no other is left to try.
                        if lack
                            .is_some_and(|lack| state.nodes.avoid(key.job, &self.id, lack, machines(attempt)))
                        {
                            Outcome::Refused(on_node(&why))
                        } else {
                            Outcome::NotStarted(on_node(&why))
                        }
                    }
                    Outcome::Refused(why) | Outcome::Stopped(why) => Outcome::Refused(on_node(&why)),
                    _ => Outcome::Refused(on_node("its supervisor ended before the job started")),
                };
                reconciler.close_unstarted(state, key, outcome);
            }
            (Phase::Running, Some(ended)) if report.is_certain => {
                if let Some(account) = report.account {
                    account.store(&reconciler.dir(key), rank);
                }
                reconciler.rank_ended(
                    &state.nodes,
                    key,
                    attempt,
                    RankEnd::seen(&reconciler.dir(key), rank, ended),
                );
            }
            _ => {}
        }
        reconciler.reconcile_attempt(state, key, false);
    }
}
