//! Takes bad nodes out of the pool, moves their jobs, and watches the samples (measurements of resource use) of running
//! attempts.
//!
//! `tracker` decides which nodes are restricted, and the backend keeps new attempts off them. This file feeds the tracker
//! from the backend, the health command and the attempts' outcomes, and carries out its decisions.

mod attempts;
mod check;
mod idle;
mod tickets;
mod tracker;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures::StreamExt;
use starling_backend::Backend;
use starling_base::{CompactCollect, PeerName, Span, lock};
use starling_controllers::decisions::DecisionFile;
use starling_event_loop::{BackendWork, CoreHandle};
use starling_model::config::{HealthConfig, SamplingConfig};
use starling_model::monitoring::alert::Alert;
use starling_model::monitoring::samples::{SampledAttempt, Samples, Series};
use starling_model::resources::node_health::{
    NODE_FAILURE, NodeChange, NodeHealth, NodeRefusal, NodeReport, Restrictions,
};
use starling_model::{JobSpec, JobState, Outcome};
use starling_os::retries::{self, Retry};
use starling_os::{clock, task};
use starling_protocol::api::{AttemptKey, ClientError, Event, NodeShare};
use starling_protocol::{BackendCommand, BackendEvent, ClientRequest, ClientResponse, Input};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use self::attempts::{Attempt, Attempts};
use self::tracker::{Decisions, MARKS_MAX, NodeTransition, Tracker};
use crate::Settings;

const REVIEW_EVERY: Span = Span::secs(2);
const CHECKS_AT_ONCE: usize = 16;
/// The backend's later events, and other attempts' samples, wait at most this long for an attempt's samples.
const SAMPLES_WITHIN: Span = Span::secs(2);
/// The most reads of samples that may hang at once, because each one keeps a thread.
const HANGING_MAX: usize = 16;
/// How often the records of jobs that failed on a suspicious node are read, and how many at most.
const RECORDS_EVERY: Span = Span::secs(30);
const RECORDS_MAX: usize = 64;

struct MonitorState {
    tracker: Tracker,
    attempts: Attempts,
    /// What the backend was told last.
    applied: Restrictions,
    node_alerts: Vec<Alert>,
}

/// The monitor of this cluster's nodes and running attempts.
pub struct Monitor {
    cluster: PeerName,
    config: HealthConfig,
    sampling: SamplingConfig,
    backend: Arc<dyn Backend>,
    file: DecisionFile<Decisions>,
    state: Mutex<MonitorState>,
    /// The decisions as `file` holds them. Whoever changes the decisions holds this lock.
    saved: Arc<tokio::sync::Mutex<Decisions>>,
    saving: Retry,
    /// There is news that should not wait for the next review.
    woken: Notify,
}

impl Monitor {
    /// Loads the earlier decisions and tells the backend. Call it before `discover`.
    pub fn load(
        settings: &Settings,
        cluster: &PeerName,
        backend: Arc<dyn Backend>,
    ) -> std::io::Result<Arc<Self>> {
        let file = DecisionFile::<Decisions>::new(&settings.state, "cordons");
        let saved = file.load()?;
        let tracker = Tracker::new(settings.health.clone(), saved.clone());
        let applied = tracker.restrictions();
        backend.restrict(&applied);
        Ok(Arc::new(Self {
            cluster: cluster.clone(),
            config: settings.health.clone(),
            sampling: settings.sampling,
            backend,
            file,
            state: Mutex::new(MonitorState {
                tracker,
                attempts: Attempts::new(),
                applied,
                node_alerts: Vec::new(),
            }),
            saved: Arc::new(saved.into()),
            saving: Retry::new("save its cordoned nodes"),
            woken: Notify::new(),
        }))
    }

    /// Notes an attempt before the backend starts or adopts it.
    pub fn note(&self, key: AttemptKey, spec: &JobSpec, shares: &[NodeShare]) {
        lock(&self.state).attempts.entry(key).or_insert_with(|| Attempt::new(spec, shares));
    }

    /// Follows what the core (the scheduling state machine) asks of the backend.
    pub fn see(&self, work: &BackendWork) {
        match work {
            BackendWork::Command(BackendCommand::Start(start))
                if !starling_protocol::allocation::is_queued(start) =>
            {
                self.note(start.key, &start.spec, &start.shares)
            }
            BackendWork::Command(BackendCommand::Forget { key }) => {
                drop(lock(&self.state).attempts.remove(key))
            }
            _ => {}
        }
    }

    /// Follows the backend's events. A failure that a bad node has caused becomes a stop, which costs no retry.
    /// `samples` are the last ones of an attempt that has ended.
    pub fn hear(&self, event: &mut BackendEvent, samples: Option<&Samples>) {
        match event {
            BackendEvent::Started { key, .. } => {
                lock(&self.state).attempts.entry(*key).and_modify(|attempt| attempt.has_started = true);
            }
            BackendEvent::Where { key, nodes } => {
                let names = starling_slurm::client::parse::hosts(nodes);
                lock(&self.state).attempts.entry(*key).and_modify(|attempt| attempt.nodes.extend(names));
            }
            BackendEvent::Ended { key, outcome, .. } => self.ended(*key, outcome, samples),
            BackendEvent::Nodes(_) | BackendEvent::GpusWithheld(_) => self.woken.notify_one(),
            _ => {}
        }
    }

    fn ended(&self, key: AttemptKey, outcome: &mut Outcome, samples: Option<&Samples>) {
        let Some(mut attempt) = lock(&self.state).attempts.remove(&key) else { return };
        let samples = if attempt.has_gpus { samples } else { None };
        let tracker = &mut lock(&self.state).tracker;
        let assigned: Vec<String> =
            attempt.assigned(&tracker.nodes).map(|(_, node)| node.name.clone()).collect();
        attempt.nodes.extend(assigned);
        let fault = samples.and_then(|samples| self.count_fault(tracker, key, &mut attempt, samples));
        if *outcome == Outcome::Exited(0) {
            tracker.succeeded(&attempt.nodes, attempt.workload);
        } else if matches!(outcome, Outcome::Exited(_) | Outcome::Signaled(_)) {
            match fault.or_else(|| attempt.failed_gpu(&tracker.nodes)).or(attempt.evicted) {
                Some(why) => *outcome = Outcome::Stopped(why),
                // Which node of a gang is to blame cannot be told.
                None if attempt.is_gang => {}
                None => {
                    for node in &attempt.nodes {
                        tracker.failed(node, key.job, attempt.workload, clock::wall());
                    }
                }
            }
        }
    }

    /// Counts the GPU fault in an attempt's samples against its node, and returns the text for its outcome.
    fn count_fault(
        &self,
        tracker: &mut Tracker,
        key: AttemptKey,
        attempt: &mut Attempt,
        samples: &Samples,
    ) -> Option<String> {
        let fault = samples.gpu_fault.as_ref()?;
        // A job may be able to forge its samples, so they count only against its own nodes. On a bare machine, where
        // Starling assigns the GPUs itself, it watches them directly, and takes out only the one that has failed.
        let is_bare = attempt.assigned(&tracker.nodes).next().is_some();
        if let Some(node) = fault.node.as_ref().filter(|node| attempt.nodes.contains(*node) && !is_bare)
            && !std::mem::replace(&mut attempt.has_fault, true)
        {
            tracker.gpu_fault(node, key.job, &fault.why);
            self.woken.notify_one();
        }
        Some(format!("{NODE_FAILURE}: {}", fault.why))
    }

    /// Reads an attempt's samples. The error is a read that has not ended in time, as on a shared file system that
    /// hangs.
    pub async fn samples(&self, key: AttemptKey) -> Result<Option<Samples>, JoinHandle<Option<Samples>>> {
        let backend = self.backend.clone();
        let mut read = tokio::task::spawn_blocking(move || backend.samples(key));
        match tokio::time::timeout(SAMPLES_WITHIN.to_std(), &mut read).await {
            Ok(found) => Ok(found.ok().flatten()),
            Err(_) => Err(read),
        }
    }

    /// Runs until it is dropped. Call it after `adopt` and a first review.
    pub async fn run(self: Arc<Self>, core: CoreHandle) {
        let reviews = async {
            loop {
                let _ = tokio::time::timeout(REVIEW_EVERY.to_std(), self.woken.notified()).await;
                self.review(&core).await;
            }
        };
        tokio::join!(reviews, self.run_checks(), self.watch_samples(&core), self.read_records(&core));
    }

    /// Looks at the backend's nodes, and carries out what follows.
    pub async fn review(&self, core: &CoreHandle) {
        let mut saved = self.saved.lock().await;
        let backend = self.backend.clone();
        let Ok(mut nodes) = task::spawn_blocking(move || backend.nodes()).await else { return };
        let (turns, evictions, decisions) = {
            let MonitorState { tracker, attempts, .. } = &mut *lock(&self.state);
            attempts::locate(attempts, &mut nodes);
            let turns = tracker.review(nodes, clock::wall());
            (
                turns,
                attempts::evictions(attempts, &tracker.nodes, &tracker.decisions),
                tracker.decisions.clone(),
            )
        };
        // A bad node is taken out even if the disk is full, and the next review tries to save that again.
        self.apply();
        if decisions == *saved {
            self.saving.clear();
        } else {
            match self.file.commit(|| decisions.clone(), async {}).await {
                Ok(()) => *saved = decisions,
                Err(error) => {
                    tracing::warn!("cannot save the cordoned nodes to {error}");
                    self.saving.failed(&error);
                }
            }
        }
        drop(saved);
        for turn in turns {
            match turn {
                NodeTransition::Cordoned(node, why) => self.tell(core, &node, &NodeChange::Cordon(why)),
                NodeTransition::Returned(node) => self.tell(core, &node, &NodeChange::Uncordon),
                NodeTransition::GpusRepaired(node) => self.repaired(node),
            }
        }
        for event in self.backend.machine_pools().iter().flat_map(|pools| pools.take_events()) {
            core.note(event);
        }
        for (key, why) in evictions {
            core.input(Input::Backend(BackendEvent::Evict { key, why })).await;
        }
    }

    /// Brings the backend and the alerts up to date with the tracker.
    fn apply(&self) {
        let mut state = lock(&self.state);
        let restrictions = state.tracker.restrictions();
        if restrictions != state.applied {
            self.backend.restrict(&restrictions);
            state.applied = restrictions;
            self.woken.notify_one();
        }
        state.node_alerts = tickets::of_nodes(&self.cluster, &state.tracker.reports(), clock::wall());
        let hung = self.backend.agent_disks().map(|disks| disks.hung()).unwrap_or_default();
        for ticket in tickets::of_hung_disks(&self.cluster, &hung) {
            state.node_alerts.retain(|other| other.id() != ticket.id());
            state.node_alerts.push(ticket);
        }
        let problems = self.backend.machine_pools().map(|pools| pools.problems()).unwrap_or_default();
        state.node_alerts.extend(tickets::of_rentals(&self.cluster, &problems));
        let full = self.backend.agent_disks().map(|disks| disks.full()).unwrap_or_default();
        state.node_alerts.extend(tickets::of_full_disks(&self.cluster, &full));
    }

    fn repaired(&self, node: String) {
        let backend = self.backend.clone();
        // A driver that hangs must not hold up the caller.
        drop(task::spawn_blocking(move || backend.repaired(&node)));
    }

    fn tell(&self, core: &CoreHandle, node: &str, change: &NodeChange) {
        let (kind, what) = match change {
            NodeChange::Cordon(why) => ("node.cordoned", format!("is cordoned: {why}")),
            NodeChange::Degrade(why) => ("node.degraded", format!("takes no sync gangs: {why}")),
            NodeChange::Uncordon => ("node.returned", "takes jobs again".into()),
        };
        tracing::info!("node {node} {what}");
        core.note(Event::new(kind, None, format!("node {node} at {} {what}", self.cluster)));
    }

    async fn run_checks(&self) {
        let Some(command) = &self.config.command else { return };
        loop {
            let began = clock::now();
            let nodes = lock(&self.state).tracker.nodes_to_check();
            let every =
                if nodes.is_empty() { self.config.every.min(REVIEW_EVERY) } else { self.config.every };
            let check = |node: String| async move {
                let began = clock::wall();
                let verdict = check::run(command, &self.cluster, &node, self.config.timeout).await;
                lock(&self.state).tracker.checked(&node, began, verdict);
            };
            futures::stream::iter(nodes).for_each_concurrent(CHECKS_AT_ONCE, check).await;
            self.woken.notify_one();
            tokio::time::sleep((began + every).since(clock::now()).to_std()).await;
        }
    }

    async fn watch_samples(&self, core: &CoreHandle) {
        let Some(every) = self.sampling.every else { return };
        let mut hanging: BTreeMap<AttemptKey, JoinHandle<_>> = BTreeMap::new();
        let mut pause = every;
        loop {
            tokio::time::sleep(pause.to_std()).await;
            let running: Vec<AttemptKey> = lock(&self.state)
                .attempts
                .iter()
                .filter(|(_, attempt)| attempt.has_started)
                .map(|(key, _)| *key)
                .collect();
            pause = every.max(starling_backend::line::SAMPLES_SPACING.scale(running.len() as u64, 1));
            hanging.retain(|_, read| !read.is_finished());
            for key in running {
                let may_read = hanging.len() < HANGING_MAX && !hanging.contains_key(&key);
                let found = if may_read { self.samples(key).await } else { Ok(None) };
                match found.map_err(|read| hanging.insert(key, read)) {
                    Ok(Some(samples)) => self.take_samples(core, key, &samples),
                    // Old values must not pass for present ones.
                    _ => {
                        if let Some(attempt) = lock(&self.state).attempts.get_mut(&key) {
                            attempt.sampled = None;
                        }
                    }
                }
            }
        }
    }

    fn take_samples(&self, core: &CoreHandle, key: AttemptKey, samples: &Samples) {
        let MonitorState { tracker, attempts, .. } = &mut *lock(&self.state);
        let Some(attempt) = attempts.get_mut(&key) else { return };
        self.count_fault(tracker, key, attempt, samples);
        if let Some(idleness) = &mut attempt.idleness {
            idleness.update(samples);
        }
        let idle = match self.sampling.idle_after {
            Some(after) if !attempt.is_replica => samples.idle_notice(after),
            _ => None,
        };
        let idle = idle.map(|notice| format!("job {} ({}) {notice}", key.job.short(), attempt.title));
        let was_idle = attempt.sampled.as_ref().is_some_and(|sampled| sampled.idle.is_some());
        if let Some(text) = idle.as_ref()
            && !was_idle
        {
            core.note(Event {
                tenant: Some(attempt.tenant.clone()),
                ..Event::new("job.idle", Some(key.job), text)
            });
        }
        let newest = |all: &BTreeMap<String, Series>| {
            all.iter().filter_map(|(name, series)| Some((name.clone(), series.newest()?))).compact_collect()
        };
        let resources = newest(&samples.resources);
        let metrics = newest(&samples.metrics);
        attempt.sampled =
            Some(SampledAttempt { job: key.job, tenant: attempt.tenant.clone(), resources, metrics, idle });
    }

    /// Finds out whether jobs that failed here have succeeded at other clusters.
    async fn read_records(&self, core: &CoreHandle) {
        loop {
            tokio::time::sleep(RECORDS_EVERY.min(self.config.every).to_std()).await;
            let jobs = lock(&self.state).tracker.awaited_jobs();
            for job in jobs.into_iter().take(RECORDS_MAX) {
                let succeeded_elsewhere = match core.call(ClientRequest::Get { job }).await {
                    Ok(ClientResponse::Job(record)) if record.state.is_final() => {
                        record.state == JobState::Succeeded
                            && record.attempts.last().is_some_and(|last| last.cluster != self.cluster)
                    }
                    Ok(ClientResponse::Error(ClientError::NoSuchJob(_))) => false,
                    _ => continue,
                };
                lock(&self.state).tracker.job_ended(job, succeeded_elsewhere);
            }
            let Some(pools) = self.backend.machine_pools() else { continue };
            for job in pools.jobs_with_kept_files().into_iter().take(RECORDS_MAX) {
                match core.call(ClientRequest::Get { job }).await {
                    Ok(ClientResponse::Job(record)) if record.is_removed() => pools.note_deleted(job),
                    Ok(ClientResponse::Error(ClientError::NoSuchJob(_))) => pools.note_deleted(job),
                    _ => {}
                }
            }
        }
    }

    /// Saves an operator's decision, and then applies it.
    pub async fn change(
        self: &Arc<Self>,
        core: &CoreHandle,
        node: &str,
        change: NodeChange,
    ) -> Result<NodeReport, NodeRefusal> {
        let mut saved = self.saved.clone().lock_owned().await;
        let report = || self.nodes().into_iter().find(|report| report.name == node);
        let before = report().ok_or(NodeRefusal::Unknown)?;
        let mut decisions = lock(&self.state).tracker.decisions.clone();
        decisions.change(node, &change, clock::wall());
        if decisions.count() > MARKS_MAX {
            return Err(NodeRefusal::NotSaved(format!(
                "at most {MARKS_MAX} nodes can be restricted; drain the cluster instead"
            )));
        }
        let this = self.clone();
        let core = core.clone();
        let name = node.to_owned();
        let decided = decisions.clone();
        let apply = async move {
            saved.clone_from(&decided);
            lock(&this.state).tracker.decisions = decided;
            if change == NodeChange::Uncordon {
                lock(&this.state).tracker.forget(&name);
                this.repaired(name.clone());
            }
            this.apply();
            this.tell(&core, &name, &change);
        };
        self.file
            .commit(|| decisions, apply)
            .await
            .map_err(|error| NodeRefusal::NotSaved(format!("it could not be saved to {error}")))?;
        // A node that has left the cluster is no longer listed once its cordon is gone.
        let gone = NodeReport {
            state: NodeHealth::Unavailable,
            cause: None,
            reason: None,
            since_ms: None,
            ..before
        };
        Ok(report().unwrap_or(gone))
    }

    pub fn nodes(&self) -> Vec<NodeReport> {
        lock(&self.state).tracker.reports()
    }

    pub fn alerts(&self) -> Vec<Alert> {
        let state = lock(&self.state);
        let idle =
            tickets::of_idle_jobs(state.attempts.values().filter_map(|attempt| attempt.sampled.as_ref()));
        let retries = tickets::of_retries(&self.cluster, &retries::failing());
        state.node_alerts.iter().cloned().chain(retries).chain(idle).collect()
    }

    pub fn sampled_attempts(&self) -> Vec<SampledAttempt> {
        lock(&self.state).attempts.values().filter_map(|attempt| attempt.sampled.clone()).collect()
    }
}
