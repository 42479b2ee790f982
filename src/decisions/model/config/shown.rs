//! Writes a configuration for people who ask what is in effect, such as the readers of a support bundle.

use super::{BackendKind, Config, ExtraConfig, MachinesConfig, write};

const REDACTED: &str = "REDACTED";
/// The options of a container runtime whose values are variables or logins.
const SECRET_OPTIONS: [&str; 2] = ["--env", "--creds"];

/// The whole configuration as TOML, without secrets. Settings must never be read back from it.
pub fn shown(config: &Config, extra: &ExtraConfig) -> String {
    let mut top = write::sections(&config.without_secrets());
    if extra.machines.is_some() && config.backend == BackendKind::Local {
        top.insert("backend".into(), MachinesConfig::BACKEND.into());
    }
    top.to_string() + &redacted(extra).to_toml()
}

/// The settings without jobs' variables and pools' commands, which may hold a proxy's password or a cloud's keys.
pub fn redacted(extra: &ExtraConfig) -> ExtraConfig {
    let mut extra = extra.clone();
    for value in extra.jobs.env.values_mut() {
        *value = REDACTED.into();
    }
    for option in &mut extra.jobs.container_options {
        if let Some((name, _)) = option.split_once('=')
            && SECRET_OPTIONS.contains(&name)
        {
            *option = format!("{name}={REDACTED}");
        }
    }
    for commands in extra.node_pools.values_mut().filter_map(|pool| pool.commands.as_mut()) {
        commands.start = REDACTED.into();
        commands.stop = REDACTED.into();
        commands.list = REDACTED.into();
    }
    extra
}
