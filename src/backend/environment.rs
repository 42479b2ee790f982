//! Builds the command line and environment variables for each rank of a job. The functions are pure, except that they
//! inspect paths and create what a container mounts.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use starling_base::{PeerName, Span};
use starling_host::clock;
use starling_host::processes::COOKIE_VARIABLE;
use starling_model::gpu::Vendor;
use starling_model::spec::{Run, WarnSignal};
use starling_model::staging::{Part, PartKind, Staging};
use starling_model::trace::traceparent;
use starling_model::{JobSpec, sbatch};
use starling_protocol::api::StartCommand;
use starling_spool::{RANKS_VARIABLE, SPOOL_VARIABLE, Spool};

use super::container::{self, ContainerRun};
use super::files::{GuardSpec, NoticeTo, RankSpec};
use crate::batch_script;
use crate::checkpoints::binary;
use crate::gpus::Device;
use crate::gpus::access::Assignment;
use crate::isolation::{ContainerMounts, Isolation, view};
use crate::job_files::datasets::node_cache::PLAN_VARIABLE;
use crate::local::LocalConfig;
use crate::sampling::Sampling;

/// What of the peer's own environment a job may see.
const INHERITED: [&str; 7] = ["PATH", "HOME", "LANG", "USER", "TMPDIR", "TZ", "LD_LIBRARY_PATH"];

/// What runs a script.
pub const SHELL: &str = "/bin/sh";

/// What the client of a container runtime needs beside them.
const CLIENT: [&str; 4] = ["XDG_RUNTIME_DIR", "DOCKER_HOST", "CONTAINER_HOST", "DBUS_SESSION_BUS_ADDRESS"];

/// The guard's own environment. A test clock is the peer's and its guards', and not the jobs'.
pub fn guard_env() -> Env {
    inherit(Env::new(), INHERITED.iter().chain(&CLIENT).chain(&[starling_host::clock::TEST_CLOCK]))
}

/// What this machine adds to a command.
pub struct Host<'a> {
    /// The peer's configuration.
    pub config: &'a LocalConfig,
    /// The attempt's folder.
    pub dir: &'a Path,
    /// Its container runtime.
    pub runtime: Option<&'a Path>,
    /// Physical index of each GPU that was offered; none where GPUs are declared.
    pub gpus: Option<&'a [u32]>,
}

/// What the guard is told; the error says why this cluster cannot run it.
pub fn guard_spec(command: &StartCommand, host: &Host<'_>) -> Result<GuardSpec, String> {
    let numbered = |index: &u32| Device::numbered(Vendor::Nvidia, *index);
    let devices: Option<Vec<Device>> = host.gpus.map(|gpus| gpus.iter().map(numbered).collect());
    isolated_guard_spec(command, host, devices.as_deref(), None)
}

/// The same, with `devices` in place of `host.gpus`, and only those mounts for containers that `isolation` allows.
pub(crate) fn isolated_guard_spec(
    command: &StartCommand,
    host: &Host<'_>,
    devices: Option<&[Device]>,
    isolation: Option<&Isolation>,
) -> Result<GuardSpec, String> {
    let spec = &command.spec;
    let workdir = spec.workdir.as_ref().map_or_else(|| host.dir.join("run"), PathBuf::from);
    if !workdir.is_absolute() {
        return Err(format!("workdir {} is not an absolute path", workdir.display()));
    }
    if command.shares.is_empty() {
        return Err("it was given no node".into());
    }
    let warning = Warning::of(spec);
    let cookie = data_encoding::HEXLOWER.encode(&rand::random::<[u8; 16]>());
    let master_port = free_port().map_err(|e| format!("no free port for MASTER_PORT: {e}"))?;
    let own = if spec.image.is_some() { Path::new(binary::IN_CONTAINER) } else { &host.config.self_exe };
    let first = [
        ("MASTER_ADDR", "127.0.0.1".to_owned()),
        ("MASTER_PORT", master_port.to_string()),
        ("STARLING_BIN", own.display().to_string()),
    ];
    let mut common = common_env(command, &host.config.peer, &host.config.datasets, &cookie, &first);
    batch_script::add_slurm_variables(&mut common, command, &host.config.peer, &host.dir.join("run"));
    let ranks = (0..command.shares.len())
        .map(|rank| rank_spec(command, host, devices, isolation, &common, rank, &workdir))
        .collect::<Result<Vec<_>, String>>()?;
    Ok(GuardSpec {
        version: Default::default(),
        key: command.key,
        containers: spec.image.as_ref().and(host.runtime).map(Path::to_owned),
        image: spec.image.clone(),
        staging: staging(command, host.config),
        ranks,
        workdir,
        grace: spec.on_lost_contact.grace,
        renewed_at: command.renewed_at,
        max_runtime: spec.max_runtime,
        notice: host.config.notice,
        log_bytes: host.config.logs.file_bytes.0,
        log_files: host.config.logs.files,
        cookie,
        boot: clock::boot_id().map_err(|e| format!("the boot id cannot be read: {e}"))?,
        contacts: host.config.contacts(),
        news: host.config.news(),
        cgroup: host.config.cgroups,
        inherit: false,
        first_rank: 0,
        notice_signal: warning.signal,
        notice_to: warning.to,
        warn_before: warning.before,
        warn_command: warning.command,
        echo: false,
        remote: None,
        secrets: spec.secrets.clone(),
        replica: spec.requirements.replica.is_some(),
        sampling: sampling(command, host.config, devices.unwrap_or_default()),
    })
}

/// One guard samples the GPUs of all ranks. Declared GPUs have nothing to sample.
fn sampling(command: &StartCommand, config: &LocalConfig, real: &[Device]) -> Option<Sampling> {
    let slots = command.shares.iter().flat_map(|share| &share.gpus);
    let devices: Vec<String> =
        slots.filter_map(|slot| Some(real.get(*slot as usize)?.identity()?.to_owned())).collect();
    Some(Sampling {
        gpus: devices.len() as u32,
        devices,
        ..Sampling::of(config.sample_every, &command.spec)?
    })
}

/// How its programs are told to save their progress: by what the job file says, or its `#SBATCH --signal`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Warning {
    /// The signal to send, if not SIGTERM.
    pub signal: Option<i32>,
    /// Which processes get it.
    pub to: NoticeTo,
    /// How long before the time limit it is sent.
    pub before: Option<Span>,
    /// A command to run as the notice.
    pub command: Option<String>,
}

impl Warning {
    /// The notice that a job asks for.
    pub fn of(spec: &JobSpec) -> Self {
        let said = spec.warn.clone().unwrap_or_default();
        let number = |s: WarnSignal| match s {
            WarnSignal::Term => Signal::TERM.as_raw(),
            WarnSignal::Usr1 => Signal::USR1.as_raw(),
            WarnSignal::Usr2 => Signal::USR2.as_raw(),
            WarnSignal::Hup => Signal::HUP.as_raw(),
            WarnSignal::Int => Signal::INT.as_raw(),
            WarnSignal::Quit => Signal::QUIT.as_raw(),
        };
        let own = Self {
            signal: said.signal.map(number),
            to: NoticeTo::All,
            before: said.before,
            command: said.command,
        };
        match sbatch::batch_script(&spec.run).and_then(sbatch::wanted_signal) {
            None => own,
            Some(wish) => Self {
                signal: Some(number(wish.signal)),
                to: if wish.shell { NoticeTo::First } else { NoticeTo::Others },
                before: Some(wish.before),
                ..own
            },
        }
    }
}

/// What it needs: datasets lie where they are declared, so they are there; its image is seen to by the guard.
fn staging(command: &StartCommand, config: &LocalConfig) -> Staging {
    let here = |name: &&String| config.datasets.contains_key(name.as_str());
    let data = command
        .spec
        .data
        .iter()
        .filter(here)
        .map(|name| Part::needed(PartKind::Data, name).there(config.dataset_bytes.get(name).copied()));
    let image = command.spec.image.iter().map(|image| Part::needed(PartKind::Image, image));
    Staging { parts: data.chain(image).collect(), at: clock::wall() }.bounded()
}

/// A port that was free a moment ago.
fn free_port() -> std::io::Result<u16> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port())
}

/// Variables in order, each once.
pub type Env = Vec<(String, String)>;

/// The user's variables, then ours, which win where they carry a promise.
pub fn common_env(
    command: &StartCommand,
    peer: &PeerName,
    datasets: &BTreeMap<String, PathBuf>,
    cookie: &str,
    first: &[(&str, String)],
) -> Env {
    let (spec, key) = (&command.spec, command.key);
    // Python buffers output that goes to a pipe, and would show nothing until the job ends.
    let mut env: Env = vec![("PYTHONUNBUFFERED".into(), "1".into())];
    for (name, value) in first {
        set(&mut env, name, value);
    }
    for (name, value) in &spec.env {
        set(&mut env, name, value);
    }
    // The guard fills in the values, which must not be written anywhere.
    for name in &spec.secrets {
        set(&mut env, name, "");
    }
    let checkpoint = command.checkpoint.as_ref().or(spec.checkpoint.as_ref().map(|c| &c.path));
    if let Some(path) = checkpoint.filter(|path| !path.is_empty()) {
        set(&mut env, "CHECKPOINT_PATH", path);
    }
    if let Some(spool) = spool_of(command) {
        set(&mut env, SPOOL_VARIABLE, spool.root().display());
        set(&mut env, RANKS_VARIABLE, command.shares.len());
    }
    if let Some(every) = spec.checkpoint.as_ref().and_then(|c| c.every) {
        set(&mut env, "STARLING_CHECKPOINT_EVERY", every.0.div_ceil(1_000_000));
    }
    if let Some(replica) = &spec.requirements.replica {
        // The guard picks it, on the job's own machine.
        set(&mut env, crate::replica::PORT_VARIABLE, "");
        set(&mut env, "STARLING_SERVICE", &replica.service);
        set(&mut env, "STARLING_REVISION", replica.revision);
        set(&mut env, "STARLING_REPLICA", replica.number);
    }
    set(&mut env, "STARLING_JOB_ID", key.job);
    set(&mut env, "STARLING_JOB_NAME", &spec.name);
    set(&mut env, "STARLING_EPOCH", key.epoch);
    set(&mut env, "STARLING_CLUSTER", peer);
    if let Some(share) = spec.requirements.gpu_share {
        set(&mut env, starling_model::gpu_share::VARIABLE, share);
    }
    let place = |name: &String| {
        let path = command.data.paths.get(name).or_else(|| datasets.get(name));
        path.map_or_else(|| name.clone(), |path| path.display().to_string())
    };
    // The supervisor acts on this outside any container, so a job must not set it.
    env.retain(|(name, _)| name != PLAN_VARIABLE);
    env.extend(command.data.node_cache.clone().map(|plan| (PLAN_VARIABLE.to_owned(), plan)));
    set(&mut env, "STARLING_DATA", spec.data.iter().map(place).collect::<Vec<_>>().join("\n"));
    set(&mut env, "TRACEPARENT", traceparent(&command.trace, &key.job, key.epoch));
    set(&mut env, "STARLING_NODES", command.shares.len());
    set(&mut env, "WORLD_SIZE", command.shares.len());
    set(&mut env, "LOCAL_RANK", 0);
    set(&mut env, COOKIE_VARIABLE, cookie);
    // Scripts written for Slurm read an array's index under Slurm's names, wherever they run now.
    for (theirs, ours) in [
        ("SLURM_ARRAY_TASK_ID", "STARLING_ARRAY_INDEX"),
        ("SLURM_ARRAY_TASK_COUNT", "STARLING_ARRAY_COUNT"),
        ("SLURM_ARRAY_TASK_MIN", "STARLING_ARRAY_MIN"),
        ("SLURM_ARRAY_TASK_MAX", "STARLING_ARRAY_MAX"),
        ("SLURM_ARRAY_JOB_ID", "STARLING_ARRAY_JOB_ID"),
    ] {
        if let (Some(value), false) = (spec.env.get(ours), spec.env.contains_key(theirs)) {
            let is_id = theirs == "SLURM_ARRAY_JOB_ID";
            set(&mut env, theirs, if is_id { batch_script::array_number(value) } else { value.clone() });
        }
    }
    batch_script::add_common_variables(&mut env, command);
    env
}

/// The attempt's spool, if the mesh keeps the job's checkpoints.
fn spool_of(command: &StartCommand) -> Option<Spool> {
    command.spec.checkpointing()?;
    Spool::of_folder(Path::new(command.checkpoint.as_ref()?))
}

/// Sets the number of ranks that commit a checkpoint together, where it is not the number of nodes. With none, the
/// program has nothing to do with checkpoints.
pub fn set_checkpoint_ranks(env: &mut Env, ranks: u32) {
    if ranks == 0 {
        env.retain(|(name, _)| ![SPOOL_VARIABLE, RANKS_VARIABLE, "CHECKPOINT_PATH"].contains(&name.as_str()));
    } else if env.iter().any(|(name, _)| name == RANKS_VARIABLE) {
        set(env, RANKS_VARIABLE, ranks);
    }
}

/// Sets a variable, once.
pub fn set(env: &mut Env, name: &str, value: impl ToString) {
    env.retain(|(n, _)| n != name);
    env.push((name.to_owned(), value.to_string()));
}

fn rank_spec(
    command: &StartCommand,
    host: &Host<'_>,
    devices: Option<&[Device]>,
    isolation: Option<&Isolation>,
    common: &Env,
    rank: usize,
    workdir: &Path,
) -> Result<RankSpec, String> {
    let spec = &command.spec;
    let share = command.shares.get(rank).ok_or("it was given too few nodes")?;
    let mut env = common.clone();
    for name in ["STARLING_RANK", "RANK", "NODE_RANK"] {
        set(&mut env, name, rank);
    }
    let gpus = Assignment::of(share, devices, &host.config.declared)?;
    for (name, value) in gpus.variables(spec.image.is_some()) {
        set(&mut env, name, value);
    }
    if devices.is_none() {
        set(&mut env, "STARLING_GPUS_VIRTUAL", 1);
    }
    let mut argv = match &spec.run {
        Run::Script(script) => vec![SHELL.into(), "-c".into(), script.clone()],
        Run::Argv(argv) => batch_script::command(spec).unwrap_or_else(|| argv.clone()),
        Run::Image if spec.image.is_none() => return Err("it has neither a command nor an image".into()),
        Run::Image => Vec::new(),
    };
    let helper = if spec.image.is_some() { binary::IN_CONTAINER } else { view::OWN_BINARY };
    view::wrap(spec, helper, spec.image.is_some(), &mut argv, &mut env);
    let Some(image) = &spec.image else {
        return Ok(RankSpec { argv, env: inherit(env, &INHERITED), container: None });
    };
    let runtime = host
        .runtime
        .ok_or_else(|| format!("image {image} needs podman or docker, and this cluster has neither"))?;
    if let Some(name) = spec.secrets.iter().find(|name| container::steers_the_client(name)) {
        return Err(format!(
            "the container runtime itself would obey the variable {name}, so rename that secret"
        ));
    }
    let name = format!("starling-{}-{rank}", command.key);
    let checkpoint = checkpoints_to_share(command, isolation)?;
    let declared = spec.data.iter().filter(|name| !command.data.paths.contains_key(*name));
    let declared = declared.filter_map(|name| host.config.datasets.get(name));
    // A runtime refuses to mount twice at one path, and two entries may name the same files.
    let stored: std::collections::BTreeSet<&PathBuf> = command.data.mounts.iter().collect();
    let mut mounts = ContainerMounts {
        writable: std::iter::once(workdir.to_owned()).chain(checkpoint).collect(),
        read_only: declared.chain(stored).cloned().collect(),
        options: Vec::new(),
    };
    if let Some(isolation) = isolation {
        mounts = isolation.container_mounts(command, mounts, container::is_podman(runtime))?;
    }
    let binary = match binary::mounts(&host.config.self_exe, &host.config.state_dir) {
        Ok(mounts) => mounts,
        Err(error) if spec.files.is_some() || !spec.requirements.mounts.is_empty() => {
            return Err(format!("cannot mount the starling binary: {error}"));
        }
        // Such a job is unlikely to call it.
        Err(_) => Vec::new(),
    };
    let mut options = container::memory_options(runtime, spec.requirements.shm_size);
    options.extend(gpus.container_options(container::is_podman(runtime)));
    let run = ContainerRun {
        name: &name,
        image,
        argv: &argv,
        env: &env,
        workdir,
        mounts: &mounts,
        read_only: &binary,
        options: &options,
    };
    let mut argv = container::command(runtime, &run);
    argv.extend_from_slice(spec.entry_point_args());
    if !spec.secrets.is_empty() {
        // The runtime's own copy of the output would not be masked.
        argv.insert(2, "--log-driver=none".into());
    }
    env.retain(|(name, _)| !container::steers_the_client(name));
    Ok(RankSpec { argv, env: inherit(env, INHERITED.iter().chain(&CLIENT)), container: Some(name) })
}

/// What a container must see of this machine to read and write checkpoints: else they would go with it. The job's own place is
/// made a folder where there is nothing yet; a checkpoint that was published outside of it is shared instead, where it is there.
fn checkpoints_to_share(
    command: &StartCommand,
    isolation: Option<&Isolation>,
) -> Result<Option<PathBuf>, String> {
    if let Some(spool) = spool_of(command) {
        return Ok(Some(spool.shared()));
    }
    let own = command.spec.checkpoint.as_ref().map(|c| Path::new(&c.path)).filter(|path| path.is_absolute());
    let outside = |path: &&Path| path.is_absolute() && own.is_none_or(|own| !path.starts_with(own));
    let published = command.checkpoint.as_deref().map(Path::new).filter(outside).filter(|path| path.exists());
    let may_create = |own: &Path| isolation.is_none_or(|isolation| isolation.may_create(&command.spec, own));
    if let Some(own) = own.filter(|own| published.is_none() && !own.exists() && may_create(own)) {
        std::fs::create_dir_all(own)
            .map_err(|e| format!("its folder for checkpoints, {}: {e}", own.display()))?;
    }
    Ok(published.or(own).map(Path::to_owned))
}

/// Adds what is inherited, where the job does not say otherwise.
fn inherit<'a>(mut env: Env, names: impl IntoIterator<Item = &'a &'static str>) -> Env {
    for name in names {
        if let Ok(value) = std::env::var(name)
            && !env.iter().any(|(n, _)| n == *name)
        {
            env.push(((*name).to_owned(), value));
        }
    }
    env
}

#[cfg(test)]
mod tests {
    use starling_model::spec::CheckpointSpec;

    use super::*;
    use crate::conformance::{key, script, start};

    #[test]
    fn a_container_gets_its_folder_for_checkpoints_and_its_client_none_of_the_jobs_daemon() {
        let folder = tempfile::tempdir().expect("a folder");
        let saved = folder.path().join("not/yet").display().to_string();
        let mut spec = script("true");
        spec.image = Some("image".into());
        spec.checkpoint = Some(CheckpointSpec { path: saved.clone(), every: None });
        spec.env.insert("DOCKER_HOST".into(), "tcp://other".into());
        let config =
            LocalConfig::new(folder.path().into(), "/bin/true".into(), PeerName::new("a").expect("a name"));
        let host =
            Host { config: &config, dir: folder.path(), runtime: Some(Path::new("docker")), gpus: None };
        let command = StartCommand { checkpoint: Some(format!("{saved}/step-7")), ..start(key(1), spec) };
        let rank = guard_spec(&command, &host).expect("it can run").ranks.remove(0);
        assert!(rank.argv.contains(&format!("{saved}:{saved}")) && Path::new(&saved).is_dir(), "{rank:?}");
        assert!(rank.argv.contains(&"DOCKER_HOST=tcp://other".into()), "{rank:?}");
        assert!(rank.env.iter().all(|(_, value)| value != "tcp://other"), "{rank:?}");

        let with_args = starling_model::spec_input::parse_spec(b"image: tool\nentry_point: {args: [-n, 3]}");
        let command = start(key(1), with_args.expect("a job").spec);
        let argv = guard_spec(&command, &host).expect("it can run").ranks.remove(0).argv.join(" ");
        assert!(argv.ends_with(" tool -n 3") && !argv.contains("--entrypoint"), "{argv}");
    }
}
