//! All of a peer's settings: [`Settings`], which is released API and so cannot gain fields, and the sections of the
//! configuration that were added later (`ExtraConfig`).

use std::ops::Deref;

use starling_base::Span;
use starling_model::config::{self, BackendKind, ConfigMistake, ExtraConfig, MachinesConfig};
use starling_model::record::leases::pause;
use starling_peering::PeerSettings;
use starling_transport::carrier::{Outbound, Proxies};

use crate::Settings;

/// How the text of an `ExtraConfig` begins.
const APPENDED: &str = "\n[jobs]\n";

/// The settings that a running peer reads. Here `shown`, the configuration as text, has no secrets and is only for
/// display.
#[derive(Debug, Clone)]
pub(crate) struct ParsedSettings {
    pub base: Settings,
    pub extra: ExtraConfig,
    /// Whether the file has `timing.grace`. Its value may equal the default.
    pub sets_grace: bool,
}

impl Deref for ParsedSettings {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.base
    }
}

/// Reads the `ExtraConfig` that a program has appended last to `shown`, or else the whole text.
///
/// What precedes it is not read, because with all defaults written out it may exceed the limit on a file.
pub(crate) fn read_appended(shown: &str) -> Result<ExtraConfig, Vec<ConfigMistake>> {
    for (start, _) in shown.rmatch_indices(APPENDED) {
        match ExtraConfig::check(&shown[start..]) {
            // A script may have that line too. What follows it there is no TOML, so no key is to blame.
            Err(mistakes) if mistakes.iter().all(|mistake| mistake.key.is_empty()) => {}
            read => return read,
        }
    }
    ExtraConfig::check(shown)
}

impl ParsedSettings {
    /// Takes the settings of a program that embeds a peer, which has no other place than `shown` for the later
    /// sections.
    pub fn of_program(mut base: Settings) -> anyhow::Result<Self> {
        let extra = read_appended(&base.shown).map_err(|mistakes| {
            let all: Vec<String> = mistakes.iter().map(ToString::to_string).collect();
            anyhow::anyhow!("correct the settings in `Settings::shown`: {}", all.join("; "))
        })?;
        let redacted = config::redacted(&extra);
        if let Some((before, _)) = base.shown.split_once(APPENDED) {
            base.shown = before.to_owned() + &redacted.to_toml();
        } else if redacted != extra {
            base.shown = redacted.to_toml();
        }
        Ok(Self { base, extra, sets_grace: false })
    }

    /// The `[machines]` section, if agents run the jobs. `BackendKind` has no variant for that backend.
    pub fn machines(&self) -> Option<MachinesConfig> {
        if self.backend == BackendKind::Local { self.extra.machines.clone() } else { None }
    }

    pub fn backend_name(&self) -> &'static str {
        self.machines().map_or(self.backend.as_str(), |_| starling_machines::KIND)
    }

    fn has_default_grace(&self) -> bool {
        !self.sets_grace && self.grace == pause::GRACE_WITHOUT_PAUSE
    }

    pub fn extends_grace(&self) -> bool {
        self.extra.jobs.extend_grace.unwrap_or(self.has_default_grace())
    }

    /// The default grace period of jobs that pause. It is shorter than `grace` only if a cluster that cannot pause may
    /// extend it.
    pub fn grace_before_pause(&self) -> Span {
        let sooner = pause::GRACE_DEFAULT.max(self.renew_every.scale(6, 1) + self.margin);
        if self.has_default_grace() && self.extends_grace() { sooner.min(self.grace) } else { self.grace }
    }

    /// The settings that other peers compare with their own.
    pub fn compared(&self) -> PeerSettings {
        PeerSettings {
            rho_milli: self.rho_milli,
            margin: self.margin,
            replicas: self.replicas,
            grace: self.grace,
            notifiers: self.alerts.notifiers.iter().map(|n| n.name.clone()).collect(),
            config: self.shown.clone(),
        }
    }

    pub fn outbound(&self) -> Outbound {
        if self.extra.network.udp { Outbound::Udp } else { Outbound::Tcp(Proxies::from_env()) }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use starling_model::config::Config;

    use super::*;

    /// A pool whose script writes a configuration. Every secret in it has the word `hush`.
    pub const WITH_A_SCRIPT: &str = r#"
backend = "machines"
[jobs]
interactive = false
env = { https_proxy = "http://a:hush@proxy" }
container_options = ["--ipc=host", "--env=KEY=hush"]
[node_pools.cloud]
count = 1
cpus = 4
memory = "8Gi"
start = """
rent --key hush <<END
[jobs]
stable_paths = true
END
"""
stop = "return --key hush"
list = "list --key hush"
"#;

    fn of_program(shown: String) -> anyhow::Result<ParsedSettings> {
        ParsedSettings::of_program(Settings { shown, ..Settings::new("state".into()) })
    }

    #[test]
    fn the_settings_that_a_program_appends_last_count_and_are_shown_without_secrets() {
        let extra = ExtraConfig::check(WITH_A_SCRIPT).expect("valid");
        for before in [String::new(), Config::default().to_toml(), ExtraConfig::default().to_toml()] {
            let parsed = of_program(before + &extra.to_toml()).expect("valid");
            assert_eq!(parsed.extra, extra);
            assert!(
                parsed.shown.contains("--ipc=host") && !parsed.shown.contains("hush"),
                "{}",
                parsed.shown
            );
        }
        assert_eq!(of_program(String::new()).expect("valid").extra, ExtraConfig::default());
    }

    #[tokio::test]
    async fn a_mistake_in_what_a_program_appends_stops_the_start() {
        let folder = tempfile::tempdir().expect("a folder");
        let state = folder.path().join("state");
        for (appended, named) in [("interactive = 3", "jobs.interactive"), ("interactive =", "line 3")] {
            let settings =
                Settings { shown: format!("{APPENDED}{appended}"), ..Settings::new(state.clone()) };
            let why = crate::up(settings).await.err().expect("refused").to_string();
            assert!(why.contains(named) && !state.exists(), "{why}");
        }
    }
}
