//! Builds the backend that the settings select: local, machines, Slurm or Kubernetes.

use std::net::{Ipv6Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::Arc;

use starling_backend::Backend;
use starling_backend::job_files::datasets::DatasetOptions;
use starling_base::address::Address;
use starling_base::{Bytes, CompactCollect, PeerName};
use starling_kubernetes::{KubernetesBackend, KubernetesConfig, PodTemplate};
use starling_local::{LocalBackend, LocalConfig};
use starling_machines::{MachinesBackend, MachinesConfig};
use starling_model::config::{self, BackendKind, Config, ExtraConfig, S3Credentials};
use starling_model::record::leases::pause;
use starling_model::report::racks::Racks;
use starling_model::report::{Item, Liveness, Terms, View, labels, pool_terms};
use starling_model::resources::gpu;
use starling_model::resources::gpu_share::{self, SharingByModel};
use starling_slurm::{self as slurm, SlurmBackend, SlurmConfig};
use starling_supervisor::isolation::Policy;
use starling_transport::Identity;
use tokio::sync::watch;

use crate::ParsedSettings;

pub(crate) fn make(
    settings: &ParsedSettings,
    identity: &Arc<Identity>,
    view: watch::Receiver<Arc<View>>,
    datasets: &[Item],
) -> anyhow::Result<Arc<dyn Backend>> {
    let name = identity.name();
    let exe = match &settings.self_exe {
        Some(exe) => exe.clone(),
        None => std::env::current_exe()?,
    };
    if let Some((pool, _)) = settings.extra.node_pools.iter().find(|(_, pool)| pool.commands.is_some()) {
        anyhow::ensure!(
            settings.machines().is_some(),
            "[node_pools.{pool}] has commands, which need backend = \"machines\""
        );
    }
    starling_machines::refuse_orphans(
        &settings.state.join(starling_machines::KIND),
        &settings.extra.node_pools,
    )?;
    match settings.backend {
        BackendKind::Local => match settings.machines() {
            Some(section) => machines(settings, identity.clone(), view, exe, section),
            None => local(settings, name, exe, datasets),
        },
        BackendKind::Slurm => slurm(settings, name, exe),
        BackendKind::Kubernetes => kubernetes(settings, name, &identity.mesh().to_string()),
    }
}

pub(crate) fn dataset_options(settings: &ParsedSettings, cache_bytes: Bytes) -> DatasetOptions {
    // Without `slurm.shared`, the state folder itself must be on the shared file system.
    let shared = settings.slurm.shared.as_ref();
    let nodes_see_store = settings.backend != BackendKind::Slurm
        || shared.is_none_or(|shared| settings.state.starts_with(shared));
    DatasetOptions {
        cache_bytes,
        nodes_see_store,
        node_cache: settings.node_cache.clone(),
        ..Default::default()
    }
}

/// The address at which the peer listens for guards (the attempts' supervisor processes). The default is IPv4 only,
/// which guards could not reach at an IPv6 `guard_host`.
fn guard_listen(listen: SocketAddr, host: Option<&str>) -> SocketAddr {
    let ipv6 = host.is_some_and(|host| host.parse::<Address>().is_ok_and(|host| host.is_ipv6()));
    if ipv6 && listen.ip().is_unspecified() { (Ipv6Addr::UNSPECIFIED, listen.port()).into() } else { listen }
}

/// Where the datasets that are declared here lie.
fn places(settings: &ParsedSettings) -> std::collections::BTreeMap<String, PathBuf> {
    settings.datasets.iter().filter_map(|d| Some((d.name.clone(), d.path.clone()?))).compact_collect()
}

/// The files that the configuration names and that no job may open. The configuration itself may hold keys too.
fn credentials(settings: &ParsedSettings) -> Vec<PathBuf> {
    let stores = settings.s3.iter().flat_map(|store| match &store.credentials {
        S3Credentials::File { path, profile } => {
            [Some(path.clone()), starling_s3::web_identity_token_file(path, profile)]
        }
        _ => [None, None],
    });
    let named =
        [&settings.config_file, &settings.unix, &settings.data.key_file, &settings.registries.auth_file];
    named
        .into_iter()
        .cloned()
        .chain(stores)
        .flatten()
        .filter_map(|path| std::path::absolute(path).ok())
        .collect()
}

fn local(
    settings: &ParsedSettings,
    name: &PeerName,
    exe: PathBuf,
    datasets: &[Item],
) -> anyhow::Result<Arc<dyn Backend>> {
    let mut config = LocalConfig::new(settings.state.clone(), exe, name.clone());
    config.declared = settings.nodes.clone();
    config.logs = settings.logs;
    config.cgroups = settings.cgroups;
    if let Some(cache) = &settings.node_cache.path {
        // Only what exists at a job's start can be hidden from it. Jobs report a cache that cannot be made.
        let _ = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(cache);
    }
    let extra = &settings.extra;
    let dataset_folders = settings
        .data
        .in_place_roots
        .iter()
        .chain(&settings.node_cache.path)
        .chain(&extra.jobs.cache_path)
        .cloned()
        .collect();
    config.isolation =
        Policy { config: settings.isolation.clone(), credentials: credentials(settings), dataset_folders };
    config.notice = settings.notice;
    config.attempts_kept = settings.attempts_kept;
    config.container_runtime.clone_from(&settings.container_runtime);
    config.datasets = places(settings);
    config.dataset_bytes = datasets.iter().map(|item| (item.name.clone(), item.size)).compact_collect();
    config.canonical_gpu = |name: &str, memory: Bytes| gpu::canonical_measured(name, memory).ok();
    config.sample_every = settings.sampling.every;
    Ok(Arc::new(LocalBackend::with_extra(config, extra)?))
}

/// The settings with which agents run jobs. They get no others, because those may hold credentials.
fn agent_settings(settings: &ParsedSettings) -> String {
    let isolation = settings.isolation.clone();
    let datasets = settings.datasets.clone();
    let mut config = Config { isolation, datasets, sampling: settings.sampling, ..Config::default() };
    let Config { local, limits, shutdown, data, .. } = &mut config;
    local.container_runtime = settings.container_runtime.clone();
    local.cgroups = settings.cgroups;
    limits.log_bytes = settings.logs.file_bytes;
    limits.log_files = settings.logs.files;
    limits.attempts_kept = settings.attempts_kept;
    limits.disk_reserve = settings.disk_reserve;
    shutdown.notice = settings.notice;
    shutdown.deadline = settings.shutdown_deadline;
    data.checkpoint_bytes = settings.data.checkpoint_bytes;
    data.checkpoint_files = settings.data.checkpoint_files;
    data.cache_time = settings.data.cache_time;
    let mut extra = ExtraConfig::default();
    extra.jobs = settings.extra.jobs.clone();
    extra.volumes = settings.extra.volumes.clone();
    // The pause limit is reset to its default and so left out: it travels with each job, and an older agent would
    // refuse the key.
    extra.jobs.pause_limit = pause::LIMIT_DEFAULT;
    // Without the defaults, an older agent meets no key that it does not know unless the operator has set it.
    config::without_defaults(&(config.to_toml() + &extra.to_toml()))
}

/// This peer's trust root, and whether it may have missed a rotation. A rotation takes a majority, and peers with
/// different roots do not hear each other, so the root may be stale only if most members are unheard.
fn known_root(identity: &Identity, view: &watch::Receiver<Arc<View>>) -> starling_machines::KnownRoot {
    let view = view.borrow().clone();
    let unheard = view.members.values().filter(|member| member.liveness != Liveness::Alive).count();
    starling_machines::KnownRoot {
        number: identity.root().number,
        may_be_stale: 2 * unheard > view.members.len(),
    }
}

fn machines(
    settings: &ParsedSettings,
    identity: Arc<Identity>,
    view: watch::Receiver<Arc<View>>,
    self_exe: PathBuf,
    section: config::MachinesConfig,
) -> anyhow::Result<Arc<dyn Backend>> {
    anyhow::ensure!(!settings.witness, "a witness runs no jobs, so it cannot have agents");
    anyhow::ensure!(
        settings.nodes.is_empty(),
        "agents report their own hardware. Remove [[nodes]], and give --virtual-gpus to an agent"
    );
    if let Some(key) = section.opt_in.as_ref().filter(|key| *key != labels::BY_NAME) {
        anyhow::ensure!(
            settings.labels.contains_key(key),
            "machines.opt_in names the label {key}. Add it to [labels]"
        );
    }
    let owner = (&*identity.mesh().to_string(), identity.name());
    let pools = starling_machines::configure_pools(&settings.extra.node_pools, owner, settings.price_milli);
    Ok(Arc::new(MachinesBackend::new(MachinesConfig {
        pools,
        gpu_hour_milli: settings.price_milli,
        opt_in: section.opt_in,
        folder: settings.state.join(starling_machines::KIND),
        peer: identity.name().clone(),
        root: Arc::new(move || known_root(&identity, &view)),
        listen: guard_listen(section.listen, section.host.as_deref()),
        host: section.host,
        self_exe,
        settings: agent_settings(settings),
        hidden: credentials(settings).into_iter().chain([settings.state.canonicalize()?]).collect(),
        notice: settings.notice,
        disk_grace: settings.grace_before_pause(),
        leeway: settings.leeway_for_nodes(),
        logs: settings.logs,
        attempts_kept: settings.attempts_kept,
    })?))
}

/// The operator's terms, with the volumes that the cluster offers.
pub(crate) fn terms(settings: &ParsedSettings, backend: &dyn Backend) -> Terms {
    let mut terms = Terms { volumes: backend.volumes(), ..settings.terms.clone() };
    for (name, volume) in settings.extra.volumes.clone() {
        terms.volume_tenants.extend(volume.tenants.0.is_some().then(|| (name.clone(), volume.tenants)));
        terms.volumes.push(name);
    }
    terms
}

/// The operator's labels, with those that describe the peer.
pub(crate) fn reported_labels(
    settings: &ParsedSettings,
    kind: &str,
) -> std::collections::BTreeMap<String, String> {
    let mut all = settings.labels.clone();
    labels::describe_peer(&mut all, kind, settings.extra.network.udp);
    if let Some(section) = settings.machines() {
        if let Some(how) = &section.opt_in {
            labels::require_opt_in(&mut all, how);
        }
        for tenant in &section.no_pools_for {
            pool_terms::exclude_tenant(&mut all, tenant);
        }
    }
    for tenant in &settings.extra.jobs.preemptible_tenants {
        labels::make_preemptible(&mut all, tenant);
    }
    // Without queued allocations, a shared cluster cannot hold room for a job that still runs elsewhere.
    if !settings.extra.jobs.keep_queuing || settings.extra.native_queue.allocations == 0 {
        labels::forbid_keep_queuing(&mut all);
    }
    starling_model::report::caps::write(&settings.extra.tenant_caps, &mut all);
    for (name, volume) in &settings.extra.volumes {
        labels::describe_volume(&mut all, name, volume.is_local());
    }
    all
}

/// Brings the labels of the backend's pools up to date.
pub(crate) fn label_pools(backend: &dyn Backend, labels: &mut std::collections::BTreeMap<String, String>) {
    for pool in backend.machine_pools().map(|pools| pools.terms()).unwrap_or_default() {
        pool.write(labels);
    }
}

/// A backend's nodes as the cluster's report has them.
pub(crate) fn reported_nodes(
    kind: &str,
    nodes: &[starling_model::NodeCapacity],
) -> Vec<starling_model::NodeCapacity> {
    if kind == starling_machines::KIND { starling_machines::kinds(nodes) } else { nodes.to_vec() }
}

/// Adds to the first report what the backend knows of its pods, pools and racks, and returns the racks.
pub(crate) fn label_report(
    backend: &dyn Backend,
    capacity: &mut starling_model::report::CapacityReport,
) -> Option<Racks> {
    if let Some(terms) = backend.pod_terms() {
        terms.write(capacity);
    }
    label_pools(backend, &mut capacity.labels);
    backend.racks().inspect(|racks| racks.write(capacity))
}

/// The input that tells the core (the scheduling state machine) which resources the cluster's other users hold at the
/// start. The backend's own report comes only after it has adopted its attempts.
pub(crate) fn usage_at_start(backend: &dyn Backend) -> Option<starling_protocol::Input> {
    let event = starling_protocol::data::DataEvent::UsageAtStart(Box::new(backend.usage_at_start()?));
    Some(starling_protocol::Input::Data(event))
}

/// The nodes that take no jobs at the start. The backend itself names them only after it has adopted its attempts.
pub(crate) fn nodes_out(backend: &dyn Backend) -> Option<starling_protocol::Input> {
    let out = backend.nodes().into_iter().filter(|node| {
        node.is_cordoned || node.unavailable.as_deref().is_some_and(|why| why != starling_machines::EXPECTED)
    });
    let cordoned: Vec<u32> = out.filter_map(|node| node.position).collect();
    (!cordoned.is_empty())
        .then_some(starling_protocol::BackendEvent::NodesRestricted { cordoned, degraded: Vec::new() })
        .map(starling_protocol::Input::Backend)
}

fn slurm(settings: &ParsedSettings, name: &PeerName, exe: PathBuf) -> anyhow::Result<Arc<dyn Backend>> {
    let wish = &settings.slurm;
    for (key, given) in [("account", &wish.account), ("qos", &wish.qos), ("partition", &wish.partition)] {
        let variable = format!("SBATCH_{}", key.to_uppercase());
        if given.is_none() && std::env::var_os(&variable).is_some() {
            tracing::warn!("{variable} does not reach sbatch; set slurm.{key} in the peer's configuration");
        }
    }
    let shared = wish.shared.clone().unwrap_or_else(|| settings.state.join("slurm"));
    let mut config = SlurmConfig::from_section(shared, exe, name.clone(), wish.clone());
    config.isolation = settings.isolation.clone();
    config.state = Some(settings.state.clone());
    config.credentials = credentials(settings).into_iter().chain(wish.token.clone()).collect();
    config.listen = guard_listen(wish.guard_listen, wish.guard_host.as_deref());
    config.datasets = places(settings);
    config.apptainer = slurm::find_apptainer(wish.apptainer.as_deref());
    config.plain_http.clone_from(&settings.registries.plain_http);
    config.notice_signal = slurm::signal_number(&wish.notice_signal);
    config.notice = settings.notice;
    config.leeway = settings.leeway_for_nodes();
    config.logs = settings.logs;
    config.attempts_kept = settings.attempts_kept;
    config.sample_every = settings.sampling.every;
    Ok(Arc::new(SlurmBackend::with_extra(config, &settings.extra)?))
}

fn kubernetes(settings: &ParsedSettings, name: &PeerName, mesh: &str) -> anyhow::Result<Arc<dyn Backend>> {
    let wish = &settings.kubernetes;
    let mesh = mesh.chars().take(16).collect();
    let mut config =
        KubernetesConfig::from_section(settings.state.join("kubernetes"), name.clone(), mesh, wish.clone());
    for (key, file, template) in [
        ("pod_template", &wish.pod_template, &mut config.pod_template),
        ("gpu_pod_template", &wish.gpu_pod_template, &mut config.gpu_pod_template),
    ] {
        let Some(file) = file else { continue };
        let unusable = |why: String| anyhow::anyhow!("kubernetes.{key}, {}: {why}", file.display());
        *template = PodTemplate::read(file).map_err(unusable)?;
    }
    config.pod_template = config.pod_template.with_extra(&settings.extra);
    if let Some((claim, folder)) = &wish.shared_volume {
        // The store names its trees by their real paths.
        let unusable =
            |e| anyhow::anyhow!("kubernetes.shared_path, {}, cannot be opened: {e}", folder.display());
        config.shared_volume = Some((claim.clone(), folder.canonicalize().map_err(unusable)?));
    }
    config.node_cache = settings.node_cache.path.clone().map(|path| (path, settings.node_cache.bytes));
    config.listen = guard_listen(wish.guard_listen, wish.guard_host.as_deref());
    config.datasets = places(settings);
    config.notice = settings.notice;
    config.leeway = settings.leeway_for_nodes();
    config.logs = settings.logs;
    config.attempts_kept = settings.attempts_kept;
    config.sample_every = settings.sampling.every;
    Ok(Arc::new(KubernetesBackend::new(config)?))
}

/// How a backend shares the GPUs that it starts with. Slurm and Kubernetes say so later, together with their nodes.
pub(crate) fn gpu_sharing(kind: &str, nodes: &[starling_model::NodeCapacity]) -> SharingByModel {
    gpu_share::local(if matches!(kind, "slurm" | "kubernetes") { &[] } else { nodes })
}

/// Tells the core whether jobs can wait in the backend's own queue.
pub(crate) async fn announce_native_queue(
    settings: &ParsedSettings,
    backend: &dyn Backend,
    core: &starling_event_loop::CoreHandle,
) {
    use starling_protocol::Input;
    use starling_protocol::allocation::NativeQueue;
    use starling_protocol::data::DataEvent;
    let limits = settings.extra.native_queue;
    if let Some(pending_max) = backend.use_native_queue(limits.allocations > 0) {
        core.input(Input::Data(DataEvent::NativeQueue(NativeQueue { limits, pending_max }))).await;
    }
}
