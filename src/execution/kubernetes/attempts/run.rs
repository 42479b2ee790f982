//! Runs the background loops that connect the [`AttemptReconciler`] to the API server.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use starling_backend::wakes::Wakes;
use starling_base::{CompactCollect, Instant, Span};
use starling_os::clock;
use starling_os::supervisor::essential;
use starling_os::task::{self, SpawnBoxed};
use starling_protocol::BackendEvent;
use starling_protocol::api::{AttemptKey, ClusterState, NodesNews};
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::devices::Devices;
use super::ends::ClusterView;
use super::jobs::CreateResult;
use super::reconciler::{Action, AttemptReconciler, WatchEvent};
use crate::client::api::{Api, ApiError};
use crate::client::feed::{Feed, Mirror, jittered};
use crate::client::names;
use crate::client::objects::{Event, Job, Node, Pod};
use crate::client::pods::{PodView, Trouble};
use crate::logs::{LogFollower, LogSource};
use crate::resources::nodes::Load;

/// After this long without an answer from the API server, the cluster takes no new jobs.
const UNKNOWN_AFTER: Span = Span::secs(10);
/// How long a watch may be broken before its mirror counts as stale.
const FRESH: Span = Span::secs(20);
/// Longest pause between two questions while there is no answer.
const PAUSE_MAX: Span = Span::secs(30);
/// The most pods whose output is followed at once. The output of others is read later.
const FOLLOWED_AT_ONCE: usize = 256;
/// The most attempts whose objects are made at once. Each takes several calls, which are paced. Without this limit, no
/// job of a burst would start before all had made their first call, and a stop would wait behind all of them.
const MADE_AT_ONCE: usize = 8;

pub(crate) type PodRow = (Load, Option<PodView>);

/// What the background loops between the reconciler and the API server share.
#[derive(Clone)]
pub(crate) struct BackgroundLoops {
    pub(crate) reconciler: Arc<AttemptReconciler>,
    pub(crate) api: Arc<Api>,
    tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    wake: Wakes,
    pub(crate) devices: Arc<Devices>,
    pub(crate) nodes: Arc<Mirror<Node>>,
    pub(crate) pods: Arc<Mirror<PodRow>>,
    pub(crate) scope: Arc<super::scope::Scope>,
    jobs: Arc<Mirror<Job>>,
    follows: Arc<Semaphore>,
    makes: Arc<Semaphore>,
    /// The attempts whose objects are being removed, and whether that was requested again during the current try.
    pub(crate) removing: Arc<Mutex<BTreeMap<AttemptKey, bool>>>,
}

impl BackgroundLoops {
    pub(crate) fn new(
        reconciler: Arc<AttemptReconciler>,
        api: Arc<Api>,
        tasks: TaskTracker,
        stop: CancellationToken,
        wake: Wakes,
    ) -> Self {
        Self {
            reconciler,
            api,
            tasks,
            stop,
            wake,
            devices: Arc::default(),
            nodes: Arc::default(),
            pods: Arc::default(),
            scope: Arc::default(),
            jobs: Arc::default(),
            follows: Arc::new(Semaphore::new(FOLLOWED_AT_ONCE)),
            makes: Arc::new(Semaphore::new(MADE_AT_ONCE)),
            removing: Arc::default(),
        }
    }

    /// Starts one watch for each kind of object.
    pub(crate) fn feed(&self) {
        let api = self.api.clone();
        let stop = self.stop.clone();
        let selector = self.reconciler.config.selector();
        let namespaces = self.namespaces();
        // One namespace needs only a Role. For several, one watch over the cluster serves them all.
        let watched = |group: &str, kind: &str| match namespaces.len() {
            1 => api.place(group, kind),
            _ => format!("/{group}/{kind}"),
        };
        let jobs_folder = watched("apis/batch/v1", "jobs");
        let events_folder = watched("api/v1", "events");
        let owns: BTreeMap<String, names::Own> = namespaces
            .iter()
            .map(|namespace| (namespace.clone(), self.own(namespace.clone())))
            .compact_collect();
        let nodes = Feed::<super::image_volume::FullNode, Node> {
            folder: "/api/v1/nodes".into(),
            query: String::new(),
            keep: Box::new(|node| Some(node.to_node())),
            mirror: self.nodes.clone(),
            seen: Box::new(|_, _| {}),
        };
        self.tasks.spawn_boxed(essential("node watch", nodes.run(api.clone(), stop.clone())));
        let reconciler = self.reconciler.clone();
        let jobs = Feed::<Job, Job> {
            folder: jobs_folder,
            query: format!("labelSelector={selector}"),
            keep: Box::new(move |job| namespaces.contains(&job.metadata.namespace).then(|| job.clone())),
            mirror: self.jobs.clone(),
            seen: Box::new(move |job, there| {
                reconciler.queue_watch_event(WatchEvent::Job(Box::new(job.clone()), there))
            }),
        };
        self.tasks.spawn_boxed(essential("job watch", jobs.run(api.clone(), stop.clone())));
        let reconciler = self.reconciler.clone();
        let pods = Feed::<Pod, PodRow> {
            // The pods of all namespaces, since they all take capacity.
            folder: "/api/v1/pods".into(),
            query: String::new(),
            keep: Box::new(move |pod| {
                let view = owns.get(&pod.metadata.namespace).and_then(|own| PodView::of(pod, own));
                Some((Load::of(pod, view.as_ref()), view))
            }),
            mirror: self.pods.clone(),
            seen: Box::new(move |(_, view), there| {
                if let Some(view) = view {
                    reconciler.queue_watch_event(WatchEvent::Pod(Box::new(view.clone()), there));
                }
            }),
        };
        self.tasks.spawn_boxed(essential("pod watch", self.clone().watch_pods(pods)));
        self.tasks.spawn_boxed(essential("policy watch", self.clone().watch_host_paths()));
        self.tasks.spawn_boxed(essential("image volume trials", self.clone().watch_image_volumes()));
        if !self.reconciler.config.pod_template.volumes.is_empty() {
            let failures =
                super::files::mount_failures::failures(self.reconciler.clone(), events_folder.clone());
            self.tasks.spawn_boxed(essential("mount watch", failures.run(api.clone(), stop.clone())));
        }
        let reconciler = self.reconciler.clone();
        let watch = self.clone();
        let events = Feed::<Event, (AttemptKey, String)> {
            folder: events_folder,
            query: "fieldSelector=involvedObject.kind%3DJob,reason%3DFailedCreate".into(),
            keep: Box::new(move |event| {
                let key = names::read_name(&event.involved_object.name)?;
                // Another tenant can write events about any name in its own namespace.
                let there = watch.namespace(key).ok()? == event.metadata.namespace;
                there.then(|| (key, event.message.chars().take(300).collect()))
            }),
            mirror: Arc::default(),
            seen: Box::new(move |(key, why), there| {
                if there {
                    reconciler.queue_watch_event(WatchEvent::Event(*key, why.clone()));
                }
            }),
        };
        self.tasks.spawn_boxed(essential("event watch", events.run(api, stop)));
        self.tasks.spawn_boxed(essential("device watch", self.clone().watch_devices()));
    }

    /// Applies the watches' events, passes the reconciler's events on to the core (the peer's state machine), and
    /// starts a task for each of the reconciler's actions.
    pub(crate) async fn pass_on(self, events: mpsc::Sender<BackendEvent>) {
        let carry_out = |act: Action| {
            self.tasks.spawn_boxed(essential("Kubernetes command", self.clone().carry_out(act)));
        };
        loop {
            if self.reconciler.has_watch_events() {
                let reconciler = self.reconciler.clone();
                let _ = task::spawn_blocking(move || reconciler.apply_watch_events()).await;
            }
            if !self.reconciler.out.pass_on(&self.wake, &carry_out, &events, &self.stop).await {
                return;
            }
        }
    }

    async fn carry_out(self, act: Action) {
        let reconciler = self.reconciler.clone();
        match act {
            Action::Make(key, release) => {
                let _turn = self.makes.acquire().await;
                let made = match self.make(key, release).await {
                    Ok(made) => made,
                    Err(ApiError::Refused(code, why)) => CreateResult::Refused(code, why),
                    Err(other) => CreateResult::Unknown(other.to_string()),
                };
                let _ = task::spawn_blocking(move || reconciler.handle_created(key, made)).await;
            }
            Action::GiveBack(key) => self.give_back(key).await,
            Action::Hold(key) => {
                let done = self.suspend(key, None, true).await;
                if let Err(error) = &done {
                    tracing::info!(%key, trace = self.reconciler.dir(key).trace(), %error, "cannot withdraw a multi-node attempt that has not started");
                }
                reconciler.handle_suspended(key, done.is_ok());
            }
            Action::Look(key) => {
                let answer =
                    async { self.api.get::<Job>(&self.jobs_folder(key)?, &names::native_name(key)).await }
                        .await;
                let _ = task::spawn_blocking(move || reconciler.handle_lookup(key, answer)).await;
            }
            Action::End(key, uid) => {
                let pause = Span::secs(1);
                while let Err(error) = self.end(key, uid.as_deref()).await {
                    tracing::info!(%key, trace = self.reconciler.dir(key).trace(), %error, "an attempt's pods could not be ended");
                    let pause = if matches!(error, ApiError::Refused(..)) { PAUSE_MAX } else { pause };
                    if error == ApiError::Absent || self.pause(pause).await {
                        return;
                    }
                }
            }
            Action::Withdraw(key) => self.withdraw(key).await,
            Action::Remove(key) => self.remove(key).await,
            Action::Follow(key, pod) => self.follow(key, pod).await,
        }
    }

    /// Sleeps, and returns true if the peer stops meanwhile.
    pub(crate) async fn pause(&self, pause: Span) -> bool {
        tokio::select! { biased;
            () = self.stop.cancelled() => true,
            () = tokio::time::sleep(jittered(pause)) => false,
        }
    }

    async fn follow(&self, key: AttemptKey, pod: LogSource) {
        let Ok(namespace) = self.namespace(key) else { return self.reconciler.output_read(key, &pod.uid) };
        let follower = LogFollower {
            api: self.api.clone(),
            namespace,
            pod: pod.name.clone(),
            uid: pod.uid.clone(),
            folder: self.reconciler.dir(key).logs(),
            trace: self.reconciler.dir(key).trace(),
            index: pod.index,
            limits: self.reconciler.config.logs,
        };
        let reconciler = self.reconciler.clone();
        let uid = pod.uid.clone();
        let over = move || reconciler.output_is_over(key, &uid);
        tokio::select! { biased;
            () = self.stop.cancelled() => return,
            permit = self.follows.acquire() => {
                let _permit = permit;
                tokio::select! { biased;
                    () = self.stop.cancelled() => return,
                    () = follower.run(over) => {}
                }
            }
        }
        self.reconciler.output_read(key, &pod.uid);
    }

    /// Reconciles all attempts once per interval, and reports the cluster's state. Backs off while the server is
    /// silent.
    pub(crate) async fn look(self) {
        let interval = self.reconciler.config.interval;
        let mut failures = 0_u32;
        let mut answered = clock::now();
        let mut said: Option<ClusterState> = None;
        let mut nodes = None;
        let jobs = self.api.place("apis/batch/v1", "jobs");
        let selector = self.reconciler.config.selector();
        loop {
            let pulse = tokio::select! { biased;
                () = self.stop.cancelled() => return,
                pulse = self.api.pulse(&jobs, &selector) => pulse,
            };
            let state = match pulse {
                Ok(()) => {
                    failures = 0;
                    for news in super::features::ask(&self.reconciler, &self.api).await {
                        tracing::info!("{news}");
                    }
                    if self.fresh() {
                        answered = clock::now();
                        let (state, news) = self.state();
                        let racks = starling_base::lock(&self.reconciler.map).racks();
                        if nodes.replace((news.clone(), self.reconciler.pod_terms(), racks)) != nodes {
                            self.reconciler.out.say(BackendEvent::Nodes(Box::new(news)));
                        }
                        Some(state)
                    } else {
                        self.unknown(&said, answered, self.why_old())
                    }
                }
                Err(error) => {
                    failures = failures.saturating_add(1);
                    tracing::info!(%error, "the API server does not answer");
                    self.unknown(&said, answered, error.to_string())
                }
            };
            let reconciler = self.reconciler.clone();
            let jobs = self.jobs.clone();
            let pods = self.pods.clone();
            let fresh = failures == 0 && self.fresh();
            let up = self.nodes_unsuspected();
            let mut reporting = up.clone();
            reporting.extend(
                self.nodes
                    .read()
                    .values()
                    .filter(|node| super::extension::reports_trouble(node))
                    .map(|node| node.metadata.name.clone()),
            );
            let looked = task::spawn_blocking(move || {
                reconciler.apply_watch_events();
                reconciler.start_parked();
                reconciler.leave_reclaimed_nodes();
                reconciler.review_caches(&up);
                reconciler.forget_silent_downloads();
                reconciler.note_reporting(fresh.then_some(&reporting));
                reconciler.reconcile(&ClusterView { jobs: &jobs, pods: &pods, up: &up, fresh });
            });
            let _ = looked.await;
            if let Some(state) = state
                && said.as_ref() != Some(&state)
            {
                said = Some(state.clone());
                self.reconciler.out.say(BackendEvent::Cluster(Box::new(state)));
            }
            let pause = interval.scale(1 << failures.min(5), 1).min(PAUSE_MAX.max(interval));
            tokio::select! { biased;
                () = self.stop.cancelled() => return,
                () = tokio::time::sleep(jittered(pause)) => {}
            }
        }
    }

    fn fresh(&self) -> bool {
        let nodes = self.nodes.fresh(FRESH) || self.nodes_forbidden();
        nodes
            && self.scope.settled()
            && self.pods.fresh(FRESH)
            && self.jobs.fresh(FRESH)
            && self.devices.settled()
    }

    /// Whether a pod is known to have ended, to be gone, or to have lost its node.
    pub(crate) fn pod_is_over(&self, uid: &str) -> bool {
        let runs = |pod: &PodView| pod.ended.is_none() && !pod.over && pod.trouble != Some(Trouble::NodeLost);
        let known = self.pods.lists() > 0 && self.pods.fresh(FRESH);
        known
            && !self.pods.read().values().filter_map(|(_, pod)| pod.as_ref()).any(|p| p.uid == uid && runs(p))
    }

    fn why_old(&self) -> String {
        let refused = [self.pods.refused(), self.jobs.refused(), self.nodes.refused()];
        let first = refused.into_iter().flatten().next();
        first.unwrap_or_else(|| "its watches are not up".into())
    }

    fn state(&self) -> (ClusterState, NodesNews) {
        starling_base::lock(&self.reconciler.health).nodes_forbidden = self.nodes_forbidden();
        let (map, news) = {
            let rules = &self.reconciler.config.rules;
            let devices = self.devices.offers(rules);
            let nodes = self.nodes.read();
            let map = self.reconciler.map_nodes(nodes.values(), devices);
            let news = NodesNews {
                images: crate::resources::nodes::images(nodes.values(), &map),
                out: map.out(),
                slurm: None,
                drivers: map.drivers(nodes.values()),
            };
            (map, news)
        };
        if map != self.reconciler.map() {
            let path = self.reconciler.config.nodes_file();
            if let Err(error) = starling_supervisor::attempts::folder::write_json_unsynced(&path, &map.groups)
            {
                tracing::warn!(%error, "the nodes could not be written down");
            }
            self.reconciler.set_map(map.clone());
        }
        let quota = self.quota();
        let pods = self.pods.read();
        let ours = |key: AttemptKey, mark: &str| self.reconciler.is_ours(key, mark);
        let mut state = map.state_within(pods.values().map(|(load, _)| load), ours, &quota);
        if state.nodes.is_empty() && self.nodes_forbidden() {
            state.closed = Some(super::scope::NO_NODES.into());
        }
        (state, news)
    }

    /// The report while the server does not answer: everything is as before, but nothing new is taken.
    fn unknown(&self, said: &Option<ClusterState>, answered: Instant, error: String) -> Option<ClusterState> {
        let silent = clock::now().since(answered) > UNKNOWN_AFTER;
        let why = format!("unknown: Kubernetes does not answer ({error})");
        let old = said.clone().unwrap_or_default();
        // The first reason stays: a report must not change with every try.
        let already = old.closed.as_ref().is_some_and(|c| c.starts_with("unknown:"));
        (silent && !already).then(|| ClusterState { nodes: Vec::new(), closed: Some(why), ..old })
    }
}
