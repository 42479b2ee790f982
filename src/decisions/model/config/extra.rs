//! The settings that [`Config`](super::Config) has no field for.
//!
//! Programs build a `Config` with a struct literal, so it cannot grow. Later settings have sections of their own in the
//! same file, and are fields of [`ExtraConfig`].

use std::collections::BTreeMap;
use std::path::PathBuf;

use starling_base::{Bytes, Span};

use super::ConfigMistake;
use super::keys::JOBS;
use super::read::{path, read_with, set};
use super::write::{Setting, table};
use crate::input::fill::{memory, span};
use crate::input::{Field, Fields, Mistakes, Value, words};
use crate::record::leases::pause;
use crate::spec::variables;

/// Further settings of a peer. Start from the default, and assign to the fields.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ExtraConfig {
    /// The `[jobs]` section.
    pub jobs: JobsConfig,
    /// The `[node_pools.NAME]` sections.
    pub node_pools: BTreeMap<String, super::NodePool>,
    /// The `[machines]` section. If it is present, agents run the jobs in place of the local backend.
    pub machines: Option<super::MachinesConfig>,
    /// The `[native_queue]` section.
    pub native_queue: super::NativeQueueConfig,
    /// The `[network]` section.
    pub network: super::NetworkConfig,
    /// The `[services]` section.
    pub services: super::ServicesConfig,
    /// The `[tenant_caps.NAME]` sections.
    #[doc(hidden)]
    pub tenant_caps: crate::report::caps::TenantCaps,
    /// The `[volumes.NAME]` sections.
    pub volumes: super::Volumes,
}

/// What the cluster gives every job, whatever its backend.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobsConfig {
    /// Whether a job with checkpoints sees its folders at the same paths in every attempt.
    pub stable_paths: bool,
    /// The folder of the tenants' download caches. None means the backend's default.
    pub cache_path: Option<PathBuf>,
    /// The limit on each tenant's cache. None means a share of the disk, and zero means no cache.
    pub cache_bytes: Option<Bytes>,
    /// Whether the default grace period of jobs submitted here may be extended. None means unless `timing.grace` is set.
    pub extend_grace: Option<bool>,
    /// How long an attempt here may stay paused. Zero turns pauses off.
    pub pause_limit: Span,
    /// Whether the local backend holds jobs to the CPUs and memory that they ask for.
    pub enforce_requests: bool,
    /// Further options for `podman run` or `docker run` on the local backend.
    pub container_options: Vec<String>,
    /// Whether users may open shells in, and forward ports to, the jobs that run here.
    pub interactive: bool,
    /// Whether jobs may queue at this cluster, and from it, while they run.
    pub keep_queuing: bool,
    /// Variables for every job that does not set them itself.
    pub env: BTreeMap<String, String>,
    /// The name of the notifier that takes the messages about jobs, in place of incidents.
    pub notifier: Option<String>,
    /// The tenants whose jobs at this cluster may be preempted beyond their guarantee, whatever they say.
    pub preemptible_tenants: Vec<String>,
}

impl Default for JobsConfig {
    fn default() -> Self {
        Self {
            stable_paths: true,
            cache_path: None,
            cache_bytes: None,
            extend_grace: None,
            pause_limit: pause::LIMIT_DEFAULT,
            enforce_requests: false,
            container_options: Vec::new(),
            interactive: true,
            keep_queuing: true,
            env: BTreeMap::new(),
            notifier: None,
            preemptible_tenants: Vec::new(),
        }
    }
}

impl ExtraConfig {
    /// Reads these settings from a configuration file. It ignores the other sections.
    pub fn check(text: &str) -> Result<Self, Vec<ConfigMistake>> {
        read_with(text, |extra: &mut Self, mut fields, m| extra.read(&mut fields, m))
    }

    /// The sections as text, which can be appended to that of a `Config`.
    pub fn to_toml(&self) -> String {
        format!(
            "\n{}",
            table([
                ("jobs", self.jobs.written()),
                ("services", self.services.written()),
                ("machines", self.machines.written()),
                ("node_pools", super::write::some(&self.node_pools)),
                ("volumes", super::write::some(&self.volumes)),
                ("tenant_caps", super::tenant_caps::write(&self.tenant_caps)),
                ("network", self.network.written()),
                ("native_queue", self.native_queue.written())
            ])
        )
    }

    pub(super) fn read(&mut self, fields: &mut Fields, m: &mut Mistakes) {
        set(&mut self.node_pools, fields.take("node_pools", m).map(|f| super::node_pools::read(f, m)));
        self.machines = super::MachinesConfig::read(fields, m);
        self.native_queue.read(fields, m);
        self.network.read(fields, m);
        self.services.read(fields, m);
        self.tenant_caps = super::tenant_caps::read(fields, m);
        set(&mut self.volumes, fields.take("volumes", m).map(|f| super::volumes::read(f, m)));
        if let Some(mut t) = fields.take("jobs", m).and_then(|field| Fields::of(field, m)) {
            set(&mut self.jobs.stable_paths, t.take("stable_paths", m).and_then(|f| f.flag(m)));
            self.jobs.cache_path = t.take("cache_path", m).and_then(|f| path(f, m));
            self.jobs.cache_bytes = t.take("cache_bytes", m).and_then(|f| memory(f, m));
            self.jobs.extend_grace = t.take("extend_grace", m).and_then(|f| f.flag(m));
            let limit =
                t.take("pause_limit", m).and_then(|f| span(f, m, Span::ZERO, Span::secs(30 * 86_400)));
            set(&mut self.jobs.pause_limit, limit);
            set(&mut self.jobs.enforce_requests, t.take("enforce_requests", m).and_then(|f| f.flag(m)));
            set(&mut self.jobs.keep_queuing, t.take("keep_queuing", m).and_then(|f| f.flag(m)));
            set(&mut self.jobs.interactive, t.take("interactive", m).and_then(|f| f.flag(m)));
            let options = t.take("container_options", m).map(|f| f.one_or_many(m, 64)).unwrap_or_default();
            self.jobs.container_options =
                options.into_iter().filter_map(|f| container_option(f, m)).collect();
            set(&mut self.jobs.env, t.take("env", m).map(|f| variables(f, m)));
            self.jobs.notifier =
                t.take("notifier", m).and_then(|f| f.read(m, NOTIFIER, |name| Some(name.to_owned())));
            set(
                &mut self.jobs.preemptible_tenants,
                t.take("preemptible_tenants", m).map(|f| super::economy::tenants(f, m)),
            );
            t.finish(m, JOBS, &[]);
        }
    }
}

const NOTIFIER: &str =
    "must be the name of one of `[[alerts.commands]]` or `[[alerts.webhooks]]` that is not for Alertmanager";

/// Checks that `jobs.notifier` names a notifier that can carry a message about a job.
pub(super) fn check_notifier(jobs: &JobsConfig, config: &super::Config, m: &mut Mistakes) {
    let Some(name) = &jobs.notifier else { return };
    let suits = |n: &super::NotifierConfig| n.name == *name && n.format != super::NoticeFormat::Alertmanager;
    if !config.alerts.notifiers.iter().any(suits) {
        m.add(ConfigMistake {
            key: "jobs.notifier".into(),
            line: None,
            value: Some(crate::input::show(name)),
            want: NOTIFIER.into(),
        });
    }
}

fn variables(field: Field, m: &mut Mistakes) -> BTreeMap<String, String> {
    const WANT: &str = "must be one line of at most 4096 bytes";
    let mut all = BTreeMap::new();
    for (name, field) in field.pairs(m, 64).unwrap_or_default() {
        let differs_by_job = ["MASTER_ADDR", "MASTER_PORT", "LOCAL_RANK"].contains(&name.as_str());
        if !words::env_name(&name) {
            field.wrong(m, "the name must be letters, digits and '_', not starting with a digit");
        } else if differs_by_job || variables::is_set_by_peer(&name) {
            field.wrong(m, "is set by the peer for each job, so remove it");
        } else if matches!(&field.node.value, Value::Text(text) if text.len() > 4_096 || text.contains(char::is_control))
        {
            field.wrong(m, WANT);
        } else {
            all.extend(field.spelled(m, WANT).map(|value| (name, value)));
        }
    }
    all
}

fn container_option(field: Field, m: &mut Mistakes) -> Option<String> {
    /// With one of these options, the attempt's supervisor could not find, signal or end the container.
    const RESERVED: &str = "--name, --detach, --rm, --restart, --entrypoint, --sig-proxy, --tty, --root, --runroot, \
                            --remote, --url, --connection";
    let want = format!("must be a long option in one word, such as --ipc=host, and none of {RESERVED}");
    field.read(m, want, |text| {
        let name = text.split('=').next().filter(|name| name.len() > 2 && name.starts_with("--"))?;
        let is_plain = text.len() <= 4_096 && !name.contains(' ') && !text.contains(char::is_control);
        (is_plain && RESERVED.split(", ").all(|reserved| reserved != name)).then(|| text.to_owned())
    })
}

/// Whether a configuration file sets `timing.grace`, if only to its default.
pub fn sets_grace(text: &str) -> bool {
    let found = read_with(text, |found: &mut bool, mut fields, m| {
        *found =
            fields.take("timing", m).and_then(|field| Fields::of(field, m)).is_some_and(|t| t.has("grace"));
    });
    found == Ok(true)
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::*;

    #[test]
    fn a_grace_period_counts_as_set_even_at_its_default() {
        assert_eq!(
            ["", "[timing]\nmargin = '1s'", "[timing]\ngrace = '2m'"].map(sets_grace),
            [false, false, true]
        );
    }

    #[test]
    fn container_options_cannot_take_a_container_away_from_its_guard() {
        let read = |option| ExtraConfig::check(&format!("[jobs]\ncontainer_options = ['{option}']"));
        let extra = read("--env=A=b c").expect("valid");
        assert_eq!(extra.jobs.container_options, ["--env=A=b c"]);
        assert_eq!(ExtraConfig::check(&extra.to_toml()), Ok(extra));
        for wrong in ["-d", "--", "host", "--ipc host", "--name=x", "--detach", "--remote"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_cluster_cannot_set_the_variables_that_differ_by_job() {
        let read = |line| ExtraConfig::check(&format!("[jobs.env]\n{line}"));
        let extra = read("https_proxy = ''\nNCCL_IB_DISABLE = 1").expect("valid");
        assert_eq!(Vec::from_iter(extra.jobs.env.values()), ["1", ""]);
        assert_eq!(ExtraConfig::check(&extra.to_toml()), Ok(extra));
        for wrong in
            ["RANK = 1", "MASTER_PORT = 1", "STARLING_GUARD_X = 1", "a-b = 1", "A = [1]", r#"A = "\n""#]
        {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn both_kinds_of_settings_share_one_file() {
        let extra = ExtraConfig::check("[jobs]\nstable_paths = false\ncache_path = '/c'\ncache_bytes = 0")
            .expect("valid");
        assert_eq!((extra.jobs.stable_paths, extra.jobs.cache_bytes), (false, Some(Bytes(0))));
        let text = Config::default().to_toml() + &extra.to_toml();
        assert_eq!((Config::check(&text), ExtraConfig::check(&text)), (Ok(Config::default()), Ok(extra)));
        assert_eq!(ExtraConfig::check(""), Ok(ExtraConfig::default()));
        assert!(Config::check("[jobs]\ncache_path = 'relative'").is_err());
    }
}
