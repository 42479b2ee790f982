//! `starling up`: reads the settings from the configuration file and the flags, then runs a peer until it is told to stop.

use std::net::SocketAddr;
use std::process::ExitCode;

use starling_base::address::Address;
use starling_base::secrets::scrub_addresses;
use starling_base::{Bytes, MilliCpu};
use starling_commands::{PeerHost, UpArgs, api_addresses, exit, state_folder, take_machines};
use starling_model::NodeCapacity;
use starling_model::config::{BackendKind, Config, ConfigMistake, ExtraConfig, IsolationMode, LISTEN_PORT};
use starling_model::resources::gpu;
use starling_model::spec::limits::GPUS_PER_NODE_MAX;
use starling_os::network::listen_address;
use starling_os::{clock, say};
use starling_peering::PeerHandle;
use starling_peering::members::Entry;
use starling_peering::tokens::{JoinError, Token};
use starling_server::otlp::Endpoint;
use starling_store::StoreError;
use starling_transport::{IdentityError, NetError};
use tokio::signal::unix::{SignalKind, signal};

use super::{OpenError, ParsedSettings, Running, Settings, UpError, Wish};

/// Runs a peer until SIGTERM or SIGINT.
pub fn main(args: UpArgs) -> ExitCode {
    super::threads::limit_arenas();
    let settings = match settings(args) {
        Ok(settings) => settings,
        Err(why) => {
            say!("{}", why.trim_end());
            return ExitCode::from(exit::USAGE);
        }
    };
    log();
    if settings.backend == BackendKind::Local
        && settings.isolation.mode != IsolationMode::Off
        && !rustix::process::geteuid().is_root()
    {
        // A job of the same user could otherwise make the peer dump its keys into a core file, and read that.
        let _ = rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable);
    }
    let runtime = match super::threads::runtime() {
        Ok(runtime) => runtime,
        Err(error) => {
            say!("starling: cannot start threads: {error}");
            return ExitCode::from(exit::UP_FAULT);
        }
    };
    let state = settings.state.clone();
    // The store's lock is not enough, because on some shared file systems a lock holds only within one machine.
    if let Some(other) = PeerHost::elsewhere(&state)
        && runtime.block_on(other.answers(&state))
    {
        say!(
            "starling: the state folder {} is in use by a peer on {}, which commands reach from here too. \
             To run the peer here, stop that one first",
            state.display(),
            other.host
        );
        return ExitCode::from(exit::REFUSED);
    }
    match runtime.block_on(serve(settings)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            say!("starling: {error}");
            if matches!(error, UpError::Open(OpenError::Store(StoreError::Locked { .. })))
                && let Some(other) = PeerHost::elsewhere(&state)
            {
                say!("starling: that peer last started on {}", other.host);
            }
            ExitCode::from(code(&error))
        }
    }
}

fn code(error: &UpError) -> u8 {
    use StoreError as S;
    match error {
        UpError::Store(_) | UpError::Log(..) | UpError::Records(_) | UpError::Keyring(_) => exit::UP_DISK,
        UpError::Open(open) => match open {
            OpenError::Store(
                S::NoSpace { .. } | S::Io { .. } | S::Folder { .. } | S::Corrupt(_) | S::Poisoned(_),
            )
            | OpenError::Identity(IdentityError::Io(..))
            | OpenError::Rows(_) => exit::UP_DISK,
            OpenError::Join(JoinError::NotAToken) | OpenError::JoinAddress(_) | OpenError::NoToken(_) => {
                exit::USAGE
            }
            OpenError::Lookup(..)
            | OpenError::NoRoute { .. }
            | OpenError::JoinInterrupted(JoinError::Net(_))
            | OpenError::Join(JoinError::Net(NetError::NoAnswer(..) | NetError::Handshake(..))) => {
                exit::UNREACHABLE
            }
            _ => exit::REFUSED,
        },
        UpError::Net(NetError::Bind(..)) | UpError::Api(..) | UpError::Ingress(..) => exit::REFUSED,
        _ => exit::UP_FAULT,
    }
}

async fn serve(settings: ParsedSettings) -> Result<(), UpError> {
    let fault = |e: std::io::Error| UpError::Backend("signals", e.into());
    let mut term = signal(SignalKind::terminate()).map_err(fault)?;
    let mut int = signal(SignalKind::interrupt()).map_err(fault)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(fault)?;
    loop {
        let mut stopped = false;
        let stop = async |core: starling_event_loop::CoreHandle| {
            loop {
                tokio::select! { biased;
                    _ = term.recv() => break tracing::info!("SIGTERM: stopping"),
                    _ = int.recv() => break tracing::info!("SIGINT: stopping"),
                    _ = hangup.recv() => reload(settings.config_file.as_deref(), &core).await,
                }
            }
            stopped = true;
        };
        match once(&settings, stop).await {
            Err(UpError::RolledBack(why)) => {
                say!("starling: {why}. The old store is moved aside, and this peer starts with an empty one");
                super::begin_new_disk(&settings, &why).await?;
                // The rollback was found during a shutdown. The stop signal will not come again, so do not restart.
                if stopped {
                    return Ok(());
                }
            }
            ended => return ended,
        }
    }
}

async fn once(
    settings: &ParsedSettings,
    stop: impl AsyncFnOnce(starling_event_loop::CoreHandle),
) -> Result<(), UpError> {
    if clock::is_test() {
        say!(
            "starling: warning: {} is set, so this peer uses a test clock. A job may run twice",
            clock::TEST_CLOCK
        );
    }
    if let Some((_, address)) = &settings.wish.join
        && !settings.identity().join("peer.pem").exists()
    {
        say!("starling: joining the mesh at {address}");
    }
    let running = super::start_peer(settings.clone()).await?;
    banner(settings, &running);
    let core = running.node.core().clone();
    running.run(stop(core)).await
}

/// Says where the peer can be reached, and what to do next.
fn banner(settings: &ParsedSettings, running: &Running) {
    let about = running.node.about();
    let tls = running.node.api_tls();
    say!("starling {}: peer {} of mesh {} is up", about.version, about.name, &about.mesh[..8]);
    let own = running.node.members().into_iter().find(|member| member.name == about.name);
    let advertised = own.map(|member| member.addresses.join(", ")).unwrap_or_default();
    if !settings.extra.network.udp {
        say!("  Peers    over TCP only (listening on {})", running.quic);
    } else if running.quic.ip().is_loopback() && settings.advertise.is_empty() {
        say!(
            "  Peers    {advertised}, on this machine only. Use --listen 0.0.0.0 to let other machines join."
        );
    } else {
        say!("  Peers    {advertised} (listening on {}, UDP and TCP)", running.quic);
    }
    let link = |address: &String| starling_commands::page_link(address, "localhost", None);
    let plain = about.api.iter().filter(|api| Some(*api) != tls.as_ref()).map(link);
    let links: Vec<String> =
        plain.chain(tls.iter().map(|at| link(at).replace("http://", "https://"))).collect();
    let socket = settings.socket();
    say!("  API      {}", [&[format!("unix:{}", socket.display())], &links[..]].concat().join(", "));
    if let Some(address) = running.ingress {
        say!("  Services {}/NAME/", crate::services::ingress::url(settings, address));
    }
    let quoted = |path: &std::path::Path| {
        let text = path.display().to_string();
        let plain = text.bytes().all(|b| b.is_ascii_alphanumeric() || b"/._-".contains(&b));
        if plain { text } else { starling_base::text::shell_quoted(&text) }
    };
    let starling = match &settings.unix {
        Some(socket) => format!("starling --peer unix:{}", quoted(socket)),
        None if settings.state == state_folder(None) => "starling".to_owned(),
        None => format!("starling --state-dir {}", quoted(&settings.state)),
    };
    if let Some(link) = links.first() {
        say!("  Web UI   {link} (`{starling} page` prints a link with the access token)");
    }
    if let Some(status) = running.node.isolation() {
        say!("  Jobs     {}{status}", if status.gaps.is_empty() { "" } else { "warning: " });
        if !status.advice.is_empty() {
            say!("           {}", status.advice);
        }
    }
    let needs_image = settings.backend == BackendKind::Kubernetes && settings.kubernetes.image.is_none();
    let image = if needs_image { " --image debian:stable-slim" } else { "" };
    if settings.machines().is_some() {
        say!("To add a node:  {starling} node token");
    }
    say!("To run a job:   {starling} run{image} --wait -- echo hello");
    say!("To add a peer:  {starling} peer token");
}

/// SIGHUP: the placement weights are read again; everything else needs a restart. A file with a mistake changes nothing.
async fn reload(file: Option<&std::path::Path>, core: &starling_event_loop::CoreHandle) {
    let Some(file) = file else {
        return tracing::warn!("SIGHUP: nothing to reload, because the peer was started without --config");
    };
    let text = match starling_os::read_text(file) {
        Ok(text) => text,
        Err(error) => return tracing::error!("SIGHUP: {}: {error}; nothing was changed", file.display()),
    };
    match Config::check(&text) {
        Ok(config) => {
            tracing::warn!("SIGHUP: reloaded the placement weights from {}", file.display());
            core.input(starling_protocol::Input::Policies(Box::new(config.policies))).await;
        }
        Err(mistakes) => {
            for mistake in mistakes {
                tracing::error!("SIGHUP: {}: {mistake}; nothing was changed", file.display());
            }
        }
    }
}

/// Log lines to standard error: `RUST_LOG` as usual, warnings by default.
pub(crate) fn log() {
    use std::io::IsTerminal;
    let filter = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| "warn,chitchat=error".into());
    let subscriber = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // Otherwise a log line that cannot be written would make the thread that logged it panic.
    let subscriber = subscriber.log_internal_errors(false);
    // A subscriber may be set already where this is called from a test.
    let _ = subscriber.with_ansi(std::io::stderr().is_terminal()).try_init();
}

/// Builds the settings. Flags override the file, and the file overrides the defaults. Without a file the peer listens
/// on loopback only, unless a flag says otherwise.
fn settings(mut args: UpArgs) -> Result<ParsedSettings, String> {
    let api = api_addresses(&args);
    let has_machines = take_machines(&mut args);
    let mut extra = ExtraConfig::default();
    let mut sets_grace = false;
    let mut config = match &args.config {
        None => Config { listen: SocketAddr::from(([127, 0, 0, 1], 0)), ..Config::default() },
        Some(file) => {
            let text =
                starling_os::read_text(file).map_err(|e| format!("starling: {}: {e}\n", file.display()))?;
            let describe = |list: Vec<ConfigMistake>| {
                list.iter().map(|m| format!("{}: {m}\n", file.display())).collect::<String>()
            };
            // This check names the mistakes of all sections.
            let config = Config::check(&text).map_err(describe)?;
            extra = ExtraConfig::check(&text).map_err(describe)?;
            sets_grace = starling_model::config::sets_grace(&text);
            if sets_grace {
                extra.jobs.extend_grace.get_or_insert(false);
            }
            config
        }
    };
    resolve_listen_hosts(&mut config, &args)?;
    if let Some(text) = &args.virtual_gpus {
        if args.witness || config.witness || args.backend.unwrap_or(config.backend) != BackendKind::Local {
            return Err(
                "starling: --virtual-gpus needs the local backend, and cannot be used on a witness\n".into(),
            );
        }
        config.nodes = vec![virtual_node(text)?];
        config.gpu_sets.clear();
    }
    let given_state = args.state.clone().or_else(|| config.state.clone());
    let mut settings = Settings::from_config(state_folder(given_state.as_deref()), config.clone());
    if args.config.is_none() {
        settings.api = None;
    }
    settings.time_zone = starling_peering::time_zone::TimeZone::find(&config.energy.time_zone)
        .map_err(|why| format!("starling: energy.time_zone: {why}\n"))?;
    let trace = &config.trace;
    settings.otlp =
        Endpoint::find(trace.otlp.as_deref(), trace.ca.as_deref(), |name| std::env::var(name).ok())
            .map_err(|e| format!("starling: {}\n", scrub_addresses(&e.to_string())))?;
    settings.wish = Wish {
        name: args.name.or_else(|| config.name.clone()),
        join: args.join.as_deref().map(join).transpose()?,
    };
    settings.listen = args.listen.unwrap_or(settings.listen);
    [settings.api, settings.api_tls] = api.unwrap_or([settings.api, settings.api_tls]);
    if args.advertise.len() > Entry::ADDRESSES_MAX {
        return Err(format!("starling: --advertise may be given at most {} times\n", Entry::ADDRESSES_MAX));
    }
    if !args.advertise.is_empty() {
        let check = |text: &String| text.parse::<Address>().map(|address| address.to_string());
        let checked: Result<_, _> = args.advertise.iter().map(check).collect();
        settings.advertise = checked.map_err(|e| format!("starling: --advertise: {e}\n"))?;
    }
    settings.region = args.region.unwrap_or(settings.region);
    settings.zone = args.zone.unwrap_or(settings.zone);
    settings.witness |= args.witness;
    settings.backend = args.backend.unwrap_or(settings.backend);
    let kubernetes = &mut settings.kubernetes;
    kubernetes.kubeconfig = args.kubeconfig.or(kubernetes.kubeconfig.take());
    kubernetes.namespace = args.namespace.or(kubernetes.namespace.take());
    settings.config_file = args.config;
    settings.labels.extend(args.labels);
    if has_machines {
        extra.machines.get_or_insert_default();
    } else if args.backend.is_some() {
        extra.machines = None;
    }
    settings.shown = starling_model::config::shown(&config, &extra);
    Ok(ParsedSettings { base: settings, extra, sets_grace })
}

/// Splits `[TOKEN@]HOST[:PORT]`. The token is empty if there is none.
fn join(text: &str) -> Result<(String, String), String> {
    if Token::from_text(text).is_some() {
        return Err("starling: --join needs an address after the token: TOKEN@HOST:PORT\n".into());
    }
    let (token, address) = text.split_once('@').unwrap_or(("", text));
    if (text.contains('@') || text.starts_with("stl1-")) && Token::from_text(token).is_none() {
        return Err(format!("starling: --join: {}\n", JoinError::NotAToken));
    }
    let address: Address = address.parse().map_err(|e| format!("starling: --join: {e}\n"))?;
    Ok((token.to_owned(), address.or_port(LISTEN_PORT).to_string()))
}

/// Looks up the listen addresses that the file gives as host names, except those that a flag replaces.
fn resolve_listen_hosts(config: &mut Config, args: &UpArgs) -> Result<(), String> {
    for (key, address) in &config.listen_hosts {
        let place = match key.as_str() {
            "listen" if args.listen.is_none() => Some(&mut config.listen),
            "api.listen" if args.api.or(args.api_tls).is_none() => config.api.listen.as_mut(),
            "ingress.listen" => config.ingress.listen.as_mut(),
            "slurm.guard_listen" => Some(&mut config.slurm.guard_listen),
            "kubernetes.guard_listen" => Some(&mut config.kubernetes.guard_listen),
            _ => None,
        };
        if let Some(place) = place {
            *place = listen_address(address).map_err(|why| format!("starling: {key}: {why}\n"))?;
        }
    }
    Ok(())
}

/// One declared node for `MODEL:COUNT` or `COUNTxMODEL`, with the CPUs and memory that `[[nodes]]` gives by default.
pub(crate) fn virtual_node(text: &str) -> Result<NodeCapacity, String> {
    let wrong = |why: String| format!("starling: --virtual-gpus: {why}\n");
    let is_count =
        |count: &&str| !count.trim().is_empty() && count.trim().bytes().all(|b| b.is_ascii_digit());
    let count_first = text.split_once(['x', 'X', '*']).filter(|(count, _)| is_count(count));
    let count_first = count_first.map(|(count, model)| (model.trim(), count.trim()));
    let (model, count) = count_first.or_else(|| text.rsplit_once(':')).unwrap_or((text, "1"));
    let model = gpu::canonical(model)
        .ok()
        .filter(|name| !name.contains(':') && !name.bytes().all(|b| b.is_ascii_digit()));
    let count = count.parse::<u32>().ok().filter(|count| (1..=GPUS_PER_NODE_MAX).contains(count));
    let (Some(model), Some(gpus)) = (model, count) else {
        return Err(wrong(format!(
            "expected MODEL:COUNT with 1 to {GPUS_PER_NODE_MAX} GPUs, such as H100:8"
        )));
    };
    if gpu::vendor(&model).is_some() && gpu::memory(&model).is_none() {
        return Err(wrong(format!("{model} comes in several memory sizes, so name one, as in A100-80G:8")));
    }
    Ok(NodeCapacity {
        name: "virtual".into(),
        count: 1,
        gpu_memory: gpu::memory(&model).unwrap_or_default(),
        gpu_model: Some(model),
        gpus,
        cpus: MilliCpu(8_000 * u64::from(gpus)),
        memory: Bytes::gib(32 * u64::from(gpus)),
        declared: true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It was taken for a stop that somebody had asked for.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_core_that_ends_without_a_word_is_a_fault() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut settings = Settings::new(folder.path().join("state"));
        settings.wish.name = Some(starling_base::PeerName::new("a").expect("a name"));
        settings.witness = true;
        let running = crate::up(settings).await.expect("starts");
        running.cancel.cancel();
        let ended = running.run(std::future::pending()).await;
        assert_eq!(ended.map_err(|error| code(&error)), Err(exit::UP_FAULT));
    }

    #[test]
    fn a_join_text_is_taken_apart() {
        let token = Token { id: [1; 8], secret: [2; 16], ca_fingerprint: [3; 32] }.to_text();
        for (given, full) in [("127.0.0.1:7", "127.0.0.1:7"), ("::1", "[::1]:7420"), ("a.b", "a.b:7420")] {
            assert_eq!(join(&format!("{token}@{given}")), Ok((token.clone(), full.into())));
            assert_eq!(join(given), Ok((String::new(), full.into())));
        }
        for bad in ["", "T", "stl1-x", "stl1-x@a:7", "@a", "T@", "T@:7", "T@127.0.0.1:99999"] {
            let why = join(&bad.replace('T', &token)).expect_err(bad);
            assert!(!why.contains(&token), "{why}");
        }
    }

    #[test]
    fn virtual_gpus_are_one_declared_node() {
        let with = |text: &str, witness| {
            settings(UpArgs { virtual_gpus: Some(text.into()), witness, ..UpArgs::default() })
                .map(|s| s.base.nodes)
        };
        let nodes = with("h100:8", false).expect("settings");
        assert_eq!((nodes.len(), nodes[0].gpu_model.as_deref(), nodes[0].gpus), (1, Some("H100"), 8));
        assert_eq!(with("8xH100", false).as_ref(), Ok(&nodes));
        for bad in ["", "8", "8x", "0xH100", "2xH100:8", "H100:0", "H100:x", "H100:99999", "A100:8"] {
            assert!(with(bad, false).is_err_and(|why| why.contains("--virtual-gpus")), "{bad}");
        }
        assert!(with("H100:8", true).is_err_and(|why| why.contains("witness")));
    }

    fn with_a_script() -> ParsedSettings {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("starling.toml");
        std::fs::write(&file, crate::config::parsed_settings::tests::WITH_A_SCRIPT).expect("written");
        settings(UpArgs { config: Some(file), ..UpArgs::default() }).expect("settings")
    }

    #[test]
    fn a_script_with_the_heading_of_a_section_changes_no_setting() {
        let settings = with_a_script();
        assert_eq!(settings.backend_name(), "machines");
        assert!(!settings.extra.jobs.interactive);
        let commands = settings.extra.node_pools["cloud"].commands.as_ref().expect("commands");
        assert!(commands.start.contains("--key hush <<END\n[jobs]\n"), "{commands:?}");
    }

    #[test]
    fn the_api_gets_a_valid_configuration_without_the_commands_of_pools() {
        let shown = with_a_script().compared().config;
        assert!(!shown.contains("hush") && shown.contains("backend = \"machines\""), "{shown}");
        assert!(Config::check(&shown).is_ok(), "{shown}");
        assert_eq!(ExtraConfig::check(&shown).expect("valid").node_pools["cloud"].count, 1);
    }

    #[test]
    fn a_grace_period_that_is_set_holds_although_it_equals_the_default() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("starling.toml");
        for (timing, seconds) in [("", 45), ("[timing]\ngrace = \"2m\"\n", 120)] {
            std::fs::write(&file, format!("{timing}[jobs]\nextend_grace = true\n")).expect("written");
            let settings =
                settings(UpArgs { config: Some(file.clone()), ..UpArgs::default() }).expect("settings");
            assert_eq!(
                (settings.grace_before_pause(), settings.extends_grace()),
                (starling_base::Span::secs(seconds), true)
            );
        }
    }

    #[test]
    fn flags_come_before_the_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join("starling.toml");
        std::fs::write(&file, "region = \"eu\"\nlisten = \"127.0.0.1:0\"\nwitness = true\n")
            .expect("written");
        let args = UpArgs { config: Some(file.clone()), region: Some("us".into()), ..UpArgs::default() };
        let settings = settings(args).expect("settings");
        assert_eq!((settings.region.as_str(), settings.witness), ("us", true));
        let line = starling_commands::command_line().get_matches_from(["starling", "up", "--api", "off"]);
        let api = line.subcommand_matches("up").and_then(|up| up.get_one("api")).copied();
        let off = super::settings(UpArgs { config: Some(file.clone()), api, ..UpArgs::default() });
        assert_eq!((settings.api.is_some(), off.expect("settings").api), (true, None));
        std::fs::write(&file, "regoin = \"eu\"\n").expect("written");
        let wrong =
            super::settings(UpArgs { config: Some(file), ..UpArgs::default() }).expect_err("a mistake");
        assert!(wrong.contains("regoin"), "{wrong}");
    }
}
