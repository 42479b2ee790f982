//! Assembles a running peer from the other crates, and shuts it down in order.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod advertise;
mod api_listeners;
mod backends;
pub mod command;
mod data_service;
mod data_work;
mod dataset_lookup;
mod datasets;
mod energy;
mod error;
mod export;
mod group_addresses;
mod health;
mod history;
mod images;
mod ingress;
#[cfg(test)]
mod ingress_tests;
mod inventory;
mod joining;
mod node;
mod open;
mod quarantine;
mod replicas;
mod running;
mod secrets;
mod seeing;
mod settings;
mod tasks;
mod trust;
mod users;
mod whereabouts;

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use data_work::DataWork;
use datasets::measure;
pub use error::UpError;
pub use node::Node;
pub use open::{OpenError, Opened, Wish};
use seeing::Seeing;
pub use settings::{OnShutdown, Settings};
use starling_backend::Backend;
use starling_control::decisions::DecisionFile;
use starling_core::Peer;
use starling_driver::DriverParts;
use starling_host::clock;
use starling_host::supervisor::{self, essential};
use starling_model::drivers;
use starling_model::report::{BuildReport, CapacityReport, Inventory, NodesOut, Terms};
use starling_protocol::api::Pace;
use starling_protocol::message::SPEAKS;
use starling_protocol::{CoreConfig, Input, Now, Table};
use starling_runtime::data::DataThreads;
use starling_runtime::gossip::{Facet, GossipConfig};
use starling_runtime::keyring::Keyring;
use starling_runtime::mesh::{Mesh, MeshConfig, MeshParts, reconnect_at_start};
use starling_runtime::reactor::Reactor;
use starling_store::StoreError;
use starling_transport::{Net, NetError};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Reads both clocks.
pub fn now() -> Now {
    Now { mono: clock::now(), wall: clock::wall() }
}

/// A running peer.
pub struct Running {
    /// What the surface sees.
    pub node: Arc<Node>,
    /// Where QUIC listens.
    pub quic: SocketAddr,
    /// Where the HTTP API listens on TCP, if it does.
    pub api: Option<SocketAddr>,
    /// Where callers of inference services connect, if they can.
    pub ingress: Option<SocketAddr>,
    settings: Settings,
    backend: Arc<dyn Backend>,
    data_work: DataWork,
    tracker: TaskTracker,
    api_tasks: TaskTracker,
    cancel: CancellationToken,
    api_cancel: CancellationToken,
    failure: oneshot::Receiver<StoreError>,
    deaths: watch::Receiver<()>,
    seeing: Seeing,
    _ingress_threads: starling_ingress::IngressThreads,
    _data_threads: DataThreads,
    _reactor: Reactor,
}

/// Puts a store that is an older copy of itself aside, and begins a new one. The peer must have ended.
pub async fn begin_new_disk(settings: &Settings, why: &str) -> Result<(), UpError> {
    Ok(quarantine::begin(settings, why, clock::wall()).await?)
}

/// Starts a peer. Returns when it serves.
pub async fn up(settings: Settings) -> Result<Running, UpError> {
    let deaths = supervisor::deaths();
    let (opened, records) = open::open(&settings).await?;
    let has_attempts = opened.image.tables.get(&Table::Attempts).is_some_and(|rows| !rows.is_empty());
    whereabouts::keep(&settings, has_attempts).map_err(OpenError::Whereabouts)?;
    let drain_file = DecisionFile::<node::Drain>::new(&settings.state, "drain");
    let drain = drain_file.load().map_err(UpError::Decision)?;
    let (tracker, cancel) = (TaskTracker::new(), CancellationToken::new());
    let (store, identity, members) = (opened.store.clone(), opened.identity.clone(), opened.members.clone());
    let name = identity.name().clone();
    let clocks: Arc<dyn Fn() -> Now + Send + Sync> = Arc::new(now);

    let reactor = Reactor::start().map_err(UpError::Threads)?;
    // Where the start fails, the core must know before the reactor's timers end under it.
    let failing = cancel.clone().drop_guard();
    let bind = |config| {
        let _there = reactor.handle().enter();
        Net::bind(config, identity.clone(), opened.roster.clone(), opened.roster.clone())
    };
    let mut net_config = settings.net(&opened);
    let (net, incoming) = match bind(net_config.clone()) {
        // The free port that was picked before the join has been taken since: any other, which is announced below.
        Err(NetError::Bind(_, e)) if settings.listen.port() == 0 && e.kind() == ErrorKind::AddrInUse => {
            net_config.listen.set_port(0);
            bind(net_config)?
        }
        bound => bound?,
    };
    let quic = net.local_addr();
    let (issuer, trust) = trust::start(&settings, &opened, &net).await?;

    let seed = open::seed()?;
    let mut gossip = GossipConfig::new(identity.mesh(), name.clone(), opened.boot, seed);
    (gossip.fast, gossip.slow) = settings.gossip;
    let mut mesh_config = MeshConfig::new(gossip);
    mesh_config.rules = settings.liveness;
    let parts = MeshParts {
        link: Arc::new(net.clone()),
        signer: identity.clone(),
        members: members.clone(),
        roster: opened.roster.clone(),
        now: clocks.clone(),
    };
    let mesh = Mesh::start(mesh_config, parts, &tracker, cancel.clone());
    tracker.spawn(essential("trust", cancel.clone().run_until_cancelled_owned(trust.clone().run())));
    let directory = users::start(&opened, &mesh, &issuer)?;
    net.set_join_handler(Some(issuer.clone()));

    let keyring = Keyring::open(&settings.state, Some(net.clone())).map_err(UpError::Keyring)?;
    let (data, data_threads) = data_service::start(&settings, &net, &mesh)?;
    let serving = ingress::start(&settings, &net, &mesh, &data)?;

    let kind = settings.backend.as_str();
    let datasets = measure(&settings.datasets).await;
    let backend = backends::make(&settings, &name, &identity.mesh().to_string(), &datasets)
        .map_err(|e| UpError::Backend(kind, e))?;
    users::tell_backend(&directory, &backend, &tracker, &cancel);
    let monitor = health::Monitor::load(&settings, &name, backend.clone()).map_err(UpError::Decision)?;
    let found = backend.discover().await.map_err(|e| UpError::Backend(kind, e))?;
    for note in &found.notes {
        tracing::info!("{note}");
    }
    // A witness uses nothing of it anyway.
    for warning in found.warnings.iter().filter(|_| !settings.witness) {
        tracing::warn!("{warning}");
    }
    let nodes = if settings.witness { Vec::new() } else { found.nodes.clone() };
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
        nodes: nodes.clone(),
        schedule,
        runs_images: found.container_runtime.is_some(),
        allowed_tenants: settings.terms.tenants.clone(),
        policies: settings.policies.clone(),
        pace: Pace::default(),
        seed,
    };
    let mut core = Peer::recover_with(core_config, &opened.image, records?, now())?;
    drop(opened.image);
    if drain.draining {
        // This is the core's first input, so it offers no capacity before it.
        let outputs = core.0.step(now(), Input::Drain(true));
        core.1.extend(outputs);
        tracing::warn!("{name} is still drained and takes no jobs; run `starling undrain` to end that");
    }
    let pinned = core.0.pinned_trees();
    let replicas = replicas::Replicas::new(serving.ingress.clone(), backend.clone());
    for (key, job) in core.0.open_attempts() {
        replicas.note(key, job);
        monitor.note(key, job, core.0.shares_of(&key));
    }
    let (backend_work, work) = mpsc::channel(4_096);
    let history = history::History::open(&settings, core.0.attempts_usage())?;
    let outlet = Arc::new(tasks::MeshOutlet::new(net.clone(), mesh.clone(), history.usage.clone()));
    let parts = DriverParts {
        core,
        name: name.clone(),
        store: store.clone(),
        outlet,
        now: clocks,
        backend: backend_work,
    };
    let (core, failure) = starling_driver::start(parts, &reactor, &tracker, cancel.clone());
    mesh.notes_to(core.event_sender());

    let secrets = secrets::Secrets::new(settings.registries.auth_secret.clone());
    let pulls = Arc::new(images::Images::new(
        settings.registries.clone(),
        secrets.clone(),
        settings.images.clone(),
        backend.clone(),
        data.clone(),
        cancel.clone(),
    ));
    let (adopted, adoption) = tokio::sync::oneshot::channel();
    let s3 = starling_s3::S3::new(&settings.s3, settings.state.join(starling_s3::FOLDER))
        .with_secrets(secrets.clone());
    let lookup = Arc::new(dataset_lookup::DatasetLookup::new(name.clone(), mesh.view()));
    let addresses = group_addresses::GroupAddresses::new(settings.terms.node_address.clone());
    let staging = (
        backends::dataset_options(&settings, data.cache_bytes()),
        lookup.clone(),
        secrets.clone(),
        addresses.clone(),
    );
    let data_work = DataWork::start(
        backend.clone(),
        data.clone(),
        s3.clone(),
        pulls.clone(),
        core.clone(),
        pinned,
        staging,
        replicas.clone(),
        cancel.clone(),
    );
    let (worker, watcher) = (data_work.clone(), monitor.clone());
    let carry_out = move |work| {
        watcher.see(&work);
        worker.clone().carry_out(work)
    };
    tracker.spawn(essential("backend commands", tasks::backend_work(carry_out, work, adoption)));
    let (events, backend_events) = mpsc::channel(4_096);
    tracker.spawn(essential("mesh view", tasks::views(core.clone(), mesh.view(), cancel.clone())));
    let mut labels = settings.labels.clone();
    // What a job may ask for without anybody's having said it here.
    labels.entry("scheduler".into()).or_insert_with(|| backend.kind().into());
    // The machine's own driver says nothing of declared nodes.
    let own = nodes.iter().filter(|node| !node.declared).filter_map(|node| node.gpu_model.as_deref());
    let versions =
        (drivers::by_model(own.map(|model| (model, backend.versions()))), settings.versions.clone());
    let drivers = drivers::reported(&nodes, &versions.0, &versions.1);
    let gpu_sharing = backends::gpu_sharing(backend.kind(), &nodes);
    let (energy, follow_energy) = energy::start(&settings, &core);
    let capacity = CapacityReport {
        backend: backend.kind().into(),
        region: settings.region.clone(),
        zone: settings.zone.clone(),
        labels,
        price_milli: settings.price_milli,
        pue_milli: settings.pue_milli,
        nodes,
        container_runtime: found.container_runtime,
        terms: Terms {
            stores: settings.s3.iter().map(|store| store.scope.clone()).collect(),
            volumes: backend.volumes(),
            drivers,
            gpu_sharing,
            energy: energy.borrow().clone(),
            ..settings.terms.clone()
        },
        nodes_out: NodesOut::default(),
        slurm: None,
    };
    let build = BuildReport::speaking(SPEAKS);
    let inventory = Inventory::of(datasets);
    let images = Inventory::of(settings.images.iter().cloned().chain(found.images));
    let held = (settings.images.clone(), images.clone());
    let facets = [
        Facet::Capacity(capacity.clone()),
        Facet::Build(build),
        Facet::Data(inventory.clone()),
        Facet::Images(images),
    ];
    for facet in facets {
        if let Err(error) = mesh.publish(facet) {
            tracing::error!("cannot publish this cluster's status: {error}");
        }
    }
    tracker.spawn(essential(
        "inventory",
        cancel.clone().run_until_cancelled_owned(inventory::publish(inventory, data.clone(), mesh.clone())),
    ));
    let events_on = tasks::BackendEvents {
        core: core.clone(),
        mesh: mesh.clone(),
        capacity: capacity.clone(),
        images: held,
        versions,
        replicas,
        monitor: monitor.clone(),
    };
    tracker.spawn(essential("backend events", events_on.run(backend_events, energy, cancel.clone())));

    let tcp = api_listeners::Tcp::bind(&settings).await?;
    let (api, api_tls) = tcp.addresses();
    let node = Arc::new(Node::new(node::NodeParts {
        core: core.clone(),
        net: net.clone(),
        mesh: mesh.clone(),
        members,
        identity,
        issuer,
        trust,
        directory,
        backend: backend.clone(),
        images: pulls,
        keyring: keyring.clone(),
        store: store.clone(),
        data: data.clone(),
        ingress: serving.ingress.clone(),
        s3,
        datasets: data_work.datasets(),
        log: history.events.clone(),
        usage: history.usage.clone(),
        api,
        api_tls,
        roster: opened.roster.clone(),
        started_at: clock::wall(),
        settings: settings.compared(),
        monitor: monitor.clone(),
        drain_file,
        drain,
    }));
    lookup.read_through(&node);
    secrets.read_through(&node);
    addresses.read_through(&node);
    let mut alerts = settings.alerts.clone();
    // A lease that is renewed seldom is not overdue between two renewals.
    alerts.contact_age = alerts.contact_age.max(settings.renew_every.scale(2, 1));
    let people = (alerts, settings.state.clone());
    let mut seeing = Seeing::new(node.clone(), history.events.clone(), people, tracker.clone());
    tracker.spawn(essential("history", history.start(&node, capacity, backend.clone(), cancel.clone())?));
    if !settings.unwatched {
        seeing.begin(&cancel);
    }
    if let Some(task) = follow_energy {
        tokio::spawn(essential("energy", cancel.clone().run_until_cancelled_owned(task)));
    }
    let watched = seeing.watched.clone();
    if let Some(to) = settings.otlp.clone() {
        let export =
            starling_server::otlp::export(node.clone(), to, watched.exported.clone(), cancel.clone());
        tracker.spawn(essential("trace export", export));
    }
    let loader = node.clone();
    tracker.spawn(essential(
        "secret keys",
        cancel.clone().run_until_cancelled_owned(async move {
            // If this fails the peer is stopping, and its next start loads the catalog.
            let _ = starling_control::objects::load_catalog(&*loader).await;
            starling_control::secrets::keep_keys(loader).await;
        }),
    ));
    let router = starling_web::router_with(node.clone(), watched.clone());
    let asked = (router.clone(), tokio::runtime::Handle::current());
    let services = (data.clone(), serving.ingress.clone(), keyring, net.clone());
    let incoming = tasks::incoming(core.clone(), mesh.clone(), services, asked, incoming, cancel.clone());
    tracker.spawn_on(essential("incoming messages", incoming), reactor.handle());
    let health = tasks::Health {
        core,
        mesh,
        store,
        backend: backend.clone(),
        reserve: settings.disk_reserve,
        disk_note: opened.disk_note,
    };
    tracker.spawn(essential("peer health", health.run(cancel.clone())));
    // Adoption ends before users are served: what ran before is accounted for first.
    backend.adopt(events).await.map_err(|e| UpError::Backend(kind, e))?;
    if !settings.witness {
        monitor.review(node.core()).await;
        tracker.spawn(essential(
            "node health",
            cancel.clone().run_until_cancelled_owned(monitor.run(node.core().clone())),
        ));
    }
    let (ingress_threads, ingress) = serving.serve(&settings, &node)?;
    let controllers = ingress::control(&settings, &node, watched, ingress);
    tracker.spawn(essential("controllers", cancel.clone().run_until_cancelled_owned(controllers)));
    // After the API and the backend have their ports: either may be configured with this number.
    data.listen();
    // Nobody waits where the core has ended already.
    let _ = adopted.send(());
    data_work.adopted();
    let (api_tasks, api_cancel) = (TaskTracker::new(), CancellationToken::new());
    let (authenticator, router) = tcp.authenticator(&settings, &node, router, (&tracker, &cancel))?;
    for mut listeners in tcp.with_socket(&settings, net.identity())? {
        listeners.reactor = Some(reactor.handle().clone());
        api_tasks.spawn(essential(
            "API",
            api_listeners::run(listeners, router.clone(), authenticator.clone(), api_cancel.clone()),
        ));
    }
    if let Some(address) = joining::address(&settings)? {
        let reconnecting = reconnect_at_start(net.clone(), opened.roster.clone(), address);
        tracker.spawn(essential("reconnection", cancel.clone().run_until_cancelled_owned(reconnecting)));
    }
    failing.disarm();
    Ok(Running {
        node,
        quic,
        api,
        ingress,
        settings,
        backend,
        data_work,
        tracker,
        api_tasks,
        cancel,
        api_cancel,
        failure,
        deaths,
        seeing,
        _ingress_threads: ingress_threads,
        _data_threads: data_threads,
        _reactor: reactor,
    })
}
