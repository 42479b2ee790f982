//! The phases of a peer's start, which `up` runs in this order as methods of [`Startup`]:
//!
//! 1. `connect` binds the transport and starts gossip, which gives the [`Network`].
//! 2. `discover` builds the backend and asks for its nodes, which gives the [`Cluster`].
//! 3. `recover` rebuilds the core (the state machine that schedules jobs and replicates records) from the store, which
//!    gives the [`RunningCore`].
//! 4. `publish` gossips the cluster's capacity.
//! 5. `assemble` connects the core to the backend, and builds the [`DaemonHandle`].
//! 6. `observe` starts the event log and the alerts.
//! 7. `answer_peers` begins to handle other peers' messages, and `serve_api` finally opens the API to users.
//!
//! Each phase takes the results of earlier ones as arguments. Every task that is spawned here is essential, so its
//! panic stops the peer.

mod assemble;
mod publish;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;

use starling_backend::{Backend, Discovery, declared};
use starling_base::TreeId;
use starling_core::Peer;
use starling_core::register::acceptor::Acceptor;
use starling_event_loop::{BackendWork, CoreHandle, DriverParts};
use starling_ingress::Ingress;
use starling_model::report::{CapacityReport, Item};
use starling_os::supervisor::essential;
use starling_os::task::SpawnBoxed;
use starling_peering::data::{DataService, DataThreads};
use starling_peering::directory::Directory;
use starling_peering::gossip::GossipConfig;
use starling_peering::keyring::Keyring;
use starling_peering::mesh::{Mesh, MeshConfig, MeshParts};
use starling_peering::reactor::Reactor;
use starling_peering::tokens::TokenIssuer;
use starling_peering::trust::Trust;
use starling_protocol::api::Pace;
use starling_protocol::{CoreConfig, DiskImage, Input};
use starling_store::StoreError;
use starling_transport::{Arrivals, Net, NetError, carrier};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::files::data_service;
use crate::mesh::trust;
use crate::monitoring::observability::Observability;
use crate::monitoring::{history, peer_health};
use crate::resources::{backends, health};
use crate::services::{ingress, replicas};
use crate::{DaemonHandle, Opened, ParsedSettings, UpError, api_listeners, now, users};

/// The inputs that every phase shares.
pub(super) struct Startup<'a> {
    pub settings: &'a ParsedSettings,
    /// The store, identity and member list from the state folder.
    pub opened: Opened,
    /// The seed of the random choices of gossip and the core.
    pub seed: u64,
    /// The commit thread, which runs the core and the transport.
    pub reactor: &'a Reactor,
    /// The tasks that a shutdown waits for.
    pub tracker: &'a TaskTracker,
    /// The signal that stops those tasks.
    pub cancel: &'a CancellationToken,
}

/// The services that talk to other peers.
pub(super) struct Network {
    /// The transport.
    pub net: Net,
    /// Gossip, and the view of the mesh that it gives.
    pub mesh: Mesh,
    /// The issuer of join tokens.
    pub issuer: Arc<TokenIssuer>,
    /// The renewal of certificates and the rotation of the trust root.
    pub trust: Arc<Trust>,
    /// The replicated list of users.
    pub directory: Arc<Directory>,
    /// The keys that encrypt secrets.
    pub keyring: Arc<Keyring>,
    /// The storage and transfer of files.
    pub data: DataService,
    /// The router of requests for inference services.
    pub ingress: Ingress,
}

/// The backend, and what it offers.
pub(super) struct Cluster {
    pub backend: Arc<dyn Backend>,
    /// The monitor of node health.
    pub monitor: Arc<health::Monitor>,
    /// The nodes, images and container runtime that the backend found.
    pub found: Discovery,
    /// The datasets that the configuration declares.
    pub datasets: Vec<Item>,
}

/// The running core, and the parts that follow its attempts.
pub(super) struct RunningCore {
    pub handle: CoreHandle,
    /// The attempts here that are replicas of inference services.
    pub replicas: Arc<replicas::Replicas>,
    /// The event log and the usage log.
    pub history: history::History,
}

/// What the recovered core has produced before it is connected to the backend.
pub(super) struct CoreBacklog {
    /// The trees (stored folders of files) that the core had pinned against deletion before its first command.
    pinned: BTreeSet<TreeId>,
    /// The core's commands for the backend.
    work: mpsc::Receiver<BackendWork>,
}

impl Startup<'_> {
    /// Spawns an essential task, which a shutdown waits for.
    fn spawn(&self, name: &'static str, task: impl Future<Output: Send> + Send + 'static) {
        self.tracker.spawn_boxed(essential(name, task));
    }

    /// Spawns an essential task that has no stop signal of its own, and drops it at shutdown.
    pub fn spawn_until_shutdown(&self, name: &'static str, task: impl Future<Output: Send> + Send + 'static) {
        self.spawn(name, self.cancel.clone().run_until_cancelled_owned(task));
    }

    /// Binds the peer's port and joins the gossip.
    pub async fn connect(&self) -> Result<(Network, Arrivals, ingress::IdleIngress, DataThreads), UpError> {
        let Self { settings, ref opened, seed, reactor, tracker, cancel } = *self;
        let Opened { identity, members, .. } = opened;
        let bind = |config| {
            let _in_reactor = reactor.handle().enter();
            carrier::bind(
                settings.outbound(),
                settings.extra.network.dscp,
                config,
                identity.clone(),
                opened.roster.clone(),
                opened.roster.clone(),
            )
        };
        let mut net_config = opened.net_config(settings);
        let (net, incoming) = match bind(net_config.clone()) {
            // Another process has taken the port that was picked before the join. Any other will do, since it is
            // announced below.
            Err(NetError::Bind(_, e)) if settings.listen.port() == 0 && e.kind() == ErrorKind::AddrInUse => {
                net_config.listen.set_port(0);
                bind(net_config)?
            }
            bound => bound?,
        };
        let (issuer, trust) = trust::start(settings, opened, &net).await?;

        let mut gossip = GossipConfig::new(identity.mesh(), identity.name().clone(), opened.boot, seed);
        (gossip.fast, gossip.slow) = settings.gossip;
        let mut mesh_config = MeshConfig::new(gossip);
        mesh_config.rules = settings.liveness;
        let parts = MeshParts {
            link: Arc::new(net.clone()),
            signer: identity.clone(),
            members: members.clone(),
            roster: opened.roster.clone(),
            now: Arc::new(now),
        };
        let mesh = Mesh::start(mesh_config, parts, tracker, cancel.clone());
        self.spawn_until_shutdown("trust", trust.clone().run());
        let directory = users::start(opened, &mesh, &issuer)?;
        net.set_join_handler(Some(issuer.clone()));

        let keyring = Keyring::open(&settings.state, Some(net.clone())).map_err(UpError::Keyring)?;
        let (data, data_threads) = data_service::start(settings, &net, &mesh)?;
        let idle_ingress = ingress::start(settings, &net, &mesh, &data, directory.clone())?;
        let ingress = idle_ingress.ingress.clone();
        let network = Network { net, mesh, issuer, trust, directory, keyring, data, ingress };
        Ok((network, incoming, idle_ingress, data_threads))
    }

    /// Makes the backend, and asks it for its nodes.
    pub async fn discover(&self, network: &Network) -> Result<Cluster, UpError> {
        let settings = self.settings;
        let identity = &self.opened.identity;
        let kind = settings.backend_name();
        let datasets = declared::measure(&settings.datasets, settings.machines().is_some()).await;
        let backend = backends::make(settings, identity, network.mesh.view(), &datasets)
            .map_err(|e| UpError::Backend(kind, e))?;
        users::tell_backend(&network.directory, &backend, self.tracker, self.cancel);
        let monitor =
            health::Monitor::load(settings, identity.name(), backend.clone()).map_err(UpError::Decision)?;
        let mut found = backend.discover().await.map_err(|e| UpError::Backend(kind, e))?;
        for note in &found.notes {
            tracing::info!("{note}");
        }
        if settings.witness {
            // A witness runs no jobs, so warnings about its nodes do not matter.
            found.nodes.clear();
        } else {
            for warning in &found.warnings {
                tracing::warn!("{warning}");
            }
        }
        Ok(Cluster { backend, monitor, found, datasets })
    }

    /// Rebuilds the core from the store, and starts its event loop. The receiver gets the error if the store fails.
    pub fn recover(
        &self,
        Network { net, mesh, ingress, .. }: &Network,
        Cluster { backend, monitor, found, .. }: &Cluster,
        image: DiskImage,
        records: Acceptor,
        draining: bool,
    ) -> Result<(RunningCore, CoreBacklog, oneshot::Receiver<StoreError>), UpError> {
        let Self { settings, ref opened, seed, reactor, tracker, cancel } = *self;
        let name = opened.identity.name();
        let store = &opened.store;
        let mut schedule = settings.schedule.clone();
        for (group, topology) in backend.topologies() {
            schedule.topologies.entry(group).or_insert(topology);
        }
        let core_config = CoreConfig {
            name: name.clone(),
            store: store.id(),
            boot: opened.boot,
            first_boot: store.boot() == 1,
            replicas: settings.replicas,
            renew_every: settings.renew_every,
            rho_milli: settings.rho_milli,
            margin: settings.margin,
            grant_for: settings.grant_for,
            claims_max: settings.claims,
            jobs_max: settings.jobs_max,
            rehome_after: settings.rehome_after,
            retain: settings.retain,
            retain_jobs: settings.retain_jobs,
            nodes: found.nodes.clone(),
            schedule,
            // If a container runtime can come and go, the cluster's report keeps jobs away while there is none.
            runs_images: found.container_runtime.is_some() || backend.container_runtime().is_some(),
            allowed_tenants: settings.terms.tenants.clone(),
            policies: settings.policies.clone(),
            pace: Pace::default(),
            seed,
        };
        let (mut peer, mut outputs) = Peer::recover_with(core_config, &image, records, now())?;
        drop(image);
        let usage = backends::usage_at_start(&**backend);
        let caps = starling_protocol::data::DataEvent::TenantCaps(settings.extra.tenant_caps.clone());
        let first_inputs = [
            Some(Input::Data(caps)),
            usage,
            draining.then_some(Input::Drain(true)),
            backends::nodes_out(&**backend),
        ];
        // These are the core's first inputs, so it offers no capacity before them.
        for input in first_inputs.into_iter().flatten() {
            outputs.extend(peer.step(now(), input));
        }
        if draining {
            tracing::warn!(
                "{name} is still drained and takes no jobs; run `starling cluster undrain` to end that"
            );
        }
        let pinned = peer.pinned_trees();
        let replicas = replicas::Replicas::new(ingress.clone(), backend.clone());
        for (key, job) in peer.open_attempts() {
            replicas.note(key, job);
            monitor.note(key, job, peer.shares_of(&key));
        }
        let (backend_work, work) = mpsc::channel(4_096);
        let history = history::History::open(settings, peer.attempts_usage())?;
        let outlet =
            Arc::new(crate::mesh::outlet::MeshOutlet::new(net.clone(), mesh.clone(), history.usage.clone()));
        let parts = DriverParts {
            core: (peer, outputs),
            name: name.clone(),
            store: store.clone(),
            outlet,
            now: Arc::new(now),
            backend: backend_work,
        };
        let grace = settings.grace_before_pause();
        let (handle, failure) =
            starling_event_loop::start_with_grace(parts, grace, reactor, tracker, cancel.clone());
        mesh.notes_to(handle.event_sender());
        Ok((RunningCore { handle, replicas, history }, CoreBacklog { pinned, work }, failure))
    }

    /// Starts the history, the alerts and the export of traces.
    pub fn observe(
        &self,
        node: &Arc<DaemonHandle>,
        history: history::History,
        capacity: CapacityReport,
        backend: &Arc<dyn Backend>,
    ) -> Result<Observability, UpError> {
        let Self { settings, tracker, cancel, .. } = *self;
        let mut alerts = settings.alerts.clone();
        // A lease with a long renewal interval must not look overdue between two renewals.
        alerts.contact_age = alerts.contact_age.max(settings.renew_every.scale(2, 1));
        let mut observability = Observability::new(
            node.clone(),
            history.events.clone(),
            alerts,
            settings.state.clone(),
            tracker.clone(),
        );
        observability.job_notifier.clone_from(&settings.extra.jobs.notifier);
        self.spawn("history", history.start(node, capacity, backend.clone(), cancel.clone())?);
        if !settings.unwatched {
            observability.begin(cancel);
        }
        if let Some(to) = settings.otlp.clone() {
            let counts = observability.watched.exported.clone();
            self.spawn(
                "trace export",
                starling_server::otlp::export(node.clone(), to, counts, cancel.clone()),
            );
        }
        Ok(observability)
    }

    /// Starts the tasks that handle other peers' messages, exchange the keys of secrets, and report this peer's health.
    pub fn answer_peers(
        &self,
        Network { net, mesh, keyring, data, ingress, .. }: &Network,
        node: &Arc<DaemonHandle>,
        backend: &Arc<dyn Backend>,
        router: axum::Router,
        incoming: Arrivals,
    ) {
        let Self { settings, ref opened, reactor, tracker, cancel, .. } = *self;
        let core = node.core().clone();
        let loader = node.clone();
        self.spawn_until_shutdown("secret keys", async move {
            // If this fails the peer is stopping, and its next start loads the catalog.
            let _ = starling_controllers::objects::load_catalog(&*loader).await;
            starling_controllers::secrets::keep_keys(loader).await;
        });
        self.spawn_until_shutdown("streams into jobs", ingress::serve_job_streams(ingress, router.clone()));
        let api = starling_server::api::JobConnections::new(node.clone(), router.clone(), cancel.clone());
        let connections = crate::attempts::connections::serve(&**backend, api, ingress.runtime().clone());
        self.spawn_until_shutdown("connections between jobs", connections);
        let proxied_api = (router, tokio::runtime::Handle::current());
        let services = (data.clone(), ingress.clone(), keyring.clone(), net.clone());
        let incoming = crate::incoming::route(
            core.clone(),
            mesh.clone(),
            services,
            proxied_api,
            incoming,
            cancel.clone(),
        );
        tracker.spawn_on(essential("incoming messages", incoming), reactor.handle());
        let health = peer_health::HealthReporter {
            core,
            mesh: mesh.clone(),
            store: opened.store.clone(),
            backend: backend.clone(),
            reserve: settings.disk_reserve,
            disk_note: opened.disk_note.clone(),
        };
        self.spawn("peer health", health.run(cancel.clone()));
    }

    /// Opens the API to users. Its tasks are tracked apart, because they end first.
    pub fn serve_api(
        &self,
        node: &Arc<DaemonHandle>,
        tcp: api_listeners::TcpListeners,
        router: axum::Router,
        sso: Option<Arc<starling_server::sso::Sso>>,
    ) -> Result<(TaskTracker, CancellationToken), UpError> {
        let Self { settings, reactor, tracker, cancel, .. } = *self;
        let api_tasks = TaskTracker::new();
        let api_cancel = CancellationToken::new();
        let authenticator = tcp.authenticator(settings, node, sso, (tracker, cancel))?;
        for mut listeners in tcp.with_socket(settings, node.net().identity())? {
            listeners.reactor = Some(reactor.handle().clone());
            api_tasks.spawn_boxed(essential(
                "API",
                api_listeners::run(listeners, router.clone(), authenticator.clone(), api_cancel.clone()),
            ));
        }
        Ok((api_tasks, api_cancel))
    }
}
