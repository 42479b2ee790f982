//! Starts the event log, the audit log, metrics and alerts.

use std::path::PathBuf;
use std::sync::Arc;

use starling_model::config::AlertsConfig;
use starling_os::supervisor::essential;
use starling_os::task::SpawnBoxed;
use starling_peering::eventlog::EventLog;
use starling_server::api::{Watched, awaited_trials};
use starling_server::incidents::{self, Setup};
use starling_server::{measure, memory};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::peer_events;
use crate::DaemonHandle;

/// The monitoring tasks, which can be switched off and on, and the state that they fill.
pub(crate) struct Observability {
    pub node: Arc<DaemonHandle>,
    pub log: EventLog,
    pub watched: Watched,
    pub alerts: AlertsConfig,
    pub state: PathBuf,
    pub tracker: TaskTracker,
    /// The name of the notifier that takes messages about jobs in place of incidents.
    pub job_notifier: Option<String>,
    /// Ends the tasks; cancelled while there are none.
    stop: CancellationToken,
}

impl Observability {
    pub fn new(
        node: Arc<DaemonHandle>,
        log: EventLog,
        alerts: AlertsConfig,
        state: PathBuf,
        tracker: TaskTracker,
    ) -> Self {
        let stop = CancellationToken::new();
        stop.cancel();
        let watched = Watched::default();
        watched.desk.keep_in(&state);
        Self { node, log, watched, alerts, state, tracker, job_notifier: None, stop }
    }

    /// Starts the tasks, unless they run already. They stop when `peer` is cancelled or `end` is called.
    pub fn begin(&mut self, peer: &CancellationToken) {
        if !self.stop.is_cancelled() {
            return;
        }
        self.stop = peer.child_token();
        self.node.set_recording(true);
        let node = &self.node;
        let stop = &self.stop;
        let watched = &self.watched;
        self.tracker.spawn_boxed(essential(
            "peer events",
            peer_events::run(node.core().clone(), node.mesh().view(), stop.clone()),
        ));
        self.tracker.spawn_boxed(essential(
            "event journal",
            super::journal::journal(node.core().journal(), self.log.clone(), stop.clone()),
        ));
        self.tracker.spawn_boxed(essential(
            "web UI history",
            memory::watch(node.clone(), watched.memory.clone(), stop.clone()),
        ));
        self.tracker.spawn_boxed(essential(
            "measurements",
            measure::watch(node.clone(), watched.measures.clone(), stop.clone()),
        ));
        let mut rules = self.alerts.clone();
        let position = rules.notifiers.iter().position(|n| Some(&n.name) == self.job_notifier.as_ref());
        let for_jobs = position.map(|position| rules.notifiers.remove(position));
        let telling = incidents::submitters::run(node.clone(), watched.clone(), for_jobs);
        self.tracker
            .spawn_boxed(essential("messages about jobs", stop.clone().run_until_cancelled_owned(telling)));
        let handing = awaited_trials::run(node.clone(), watched.clone());
        self.tracker
            .spawn_boxed(essential("inputs from arrays", stop.clone().run_until_cancelled_owned(handing)));
        let setup = Setup { rules, folder: Some(self.state.clone()) };
        self.tracker.spawn_boxed(essential(
            "incidents",
            incidents::watch(node.clone(), watched.clone(), setup, stop.clone()),
        ));
    }

    /// Stops the tasks.
    pub fn end(&self) {
        self.node.set_recording(false);
        self.stop.cancel();
    }
}
