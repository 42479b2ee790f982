//! The settings that [`Config`](super::Config) has no field for.
//!
//! Programs build a `Config` with a struct literal, so it cannot grow. Later settings have sections of their own in the
//! same file, and are fields of [`ExtraConfig`].

use std::path::PathBuf;

use starling_base::Bytes;

use super::ConfigMistake;
use super::keys::JOBS;
use super::read::{path, read_with, set};
use super::write::{Setting, table};
use crate::input::fill::memory;
use crate::input::{Fields, Mistakes};

/// Further settings of a peer. Start from the default, and assign to the fields.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ExtraConfig {
    /// The `[jobs]` section.
    pub jobs: JobsConfig,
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
}

impl Default for JobsConfig {
    fn default() -> Self {
        Self { stable_paths: true, cache_path: None, cache_bytes: None }
    }
}

impl ExtraConfig {
    /// Reads these settings from a configuration file. It ignores the other sections.
    pub fn check(text: &str) -> Result<Self, Vec<ConfigMistake>> {
        read_with(text, |extra: &mut Self, mut fields, m| extra.read(&mut fields, m))
    }

    /// The sections as text, which can be appended to that of a `Config`.
    pub fn to_toml(&self) -> String {
        format!("\n{}", table([("jobs", self.jobs.written())]))
    }

    pub(super) fn read(&mut self, fields: &mut Fields, m: &mut Mistakes) {
        if let Some(mut t) = fields.take("jobs", m).and_then(|field| Fields::of(field, m)) {
            set(&mut self.jobs.stable_paths, t.take("stable_paths", m).and_then(|f| f.flag(m)));
            self.jobs.cache_path = t.take("cache_path", m).and_then(|f| path(f, m));
            self.jobs.cache_bytes = t.take("cache_bytes", m).and_then(|f| memory(f, m));
            t.finish(m, JOBS, &[]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::*;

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
