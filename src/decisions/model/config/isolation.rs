//! The `[isolation]` section: how local jobs are kept away from the peer and from other tenants.

use std::collections::BTreeMap;
use std::path::{Component, PathBuf};

use super::keys::ISOLATION;
use super::read::{path, set};
use crate::input::{Field, Fields, Mistakes, words};

const PATHS_MAX: usize = 64;
const USERS_MAX: usize = 4_096;
/// Many programs treat a user id as a signed number.
const UID_MAX: u32 = i32::MAX as u32;

/// Whether jobs are confined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IsolationMode {
    /// As far as the machine allows, with a warning about the rest.
    #[default]
    Auto,
    /// Fully, or they do not run.
    Required,
    /// Not at all.
    Off,
}

/// The kernel feature that confines jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum IsolationMethod {
    /// Namespaces if the peer may create them, and otherwise Landlock.
    #[default]
    Auto,
    /// Only namespaces.
    Namespaces,
    /// Only Landlock.
    Landlock,
}

pub(super) const MODES: [(&str, IsolationMode); 3] =
    [("auto", IsolationMode::Auto), ("required", IsolationMode::Required), ("off", IsolationMode::Off)];
pub(super) const METHODS: [(&str, IsolationMethod); 3] = [
    ("auto", IsolationMethod::Auto),
    ("namespaces", IsolationMethod::Namespaces),
    ("landlock", IsolationMethod::Landlock),
];

/// How the local backend confines jobs. docs/reference/config.md describes the keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IsolationConfig {
    /// Whether jobs are confined.
    pub mode: IsolationMode,
    /// By which kernel feature.
    pub method: IsolationMethod,
    /// Further files and folders that no job may open.
    pub hide: Vec<PathBuf>,
    /// With users: the host paths that jobs may write to and mount.
    pub paths: Vec<PathBuf>,
    /// With users: the host paths that jobs may read and mount read-only.
    pub read_only_paths: Vec<PathBuf>,
    /// The account that runs each tenant's jobs, if the peer is root.
    pub users: BTreeMap<String, String>,
    /// The first user id for other tenants.
    pub first_uid: u32,
    /// How many such ids there are.
    pub uid_count: u32,
}

impl IsolationConfig {
    /// As the last component of an allowed path, this stands for the job's tenant.
    pub const TENANT: &str = "{tenant}";
}

impl Default for IsolationConfig {
    fn default() -> Self {
        Self {
            mode: IsolationMode::Auto,
            method: IsolationMethod::Auto,
            hide: Vec::new(),
            paths: Vec::new(),
            read_only_paths: Vec::new(),
            users: BTreeMap::new(),
            // Above the ranges that systemd and /etc/subuid hand out.
            first_uid: 1_900_000_000,
            uid_count: 10_000_000,
        }
    }
}

pub(super) fn allowed(field: Field, m: &mut Mistakes) -> Option<PathBuf> {
    let want =
        "must be an absolute path other than /, without .., : or a comma; {tenant} may be its last component";
    field.read(m, want, |text| {
        let fixed = text.strip_suffix("/{tenant}").unwrap_or(text);
        let parts: Vec<_> = std::path::Path::new(fixed).components().collect();
        let is_plain = !fixed.contains([':', ',', '{']) && !parts.contains(&Component::ParentDir);
        (words::absolute(fixed) && is_plain && parts.len() > 1).then(|| PathBuf::from(text))
    })
}

pub(super) fn read(config: &mut IsolationConfig, mut t: Fields, m: &mut Mistakes) {
    set(&mut config.mode, t.take("mode", m).and_then(|f| f.word(m, &MODES)));
    set(&mut config.method, t.take("method", m).and_then(|f| f.word(m, &METHODS)));
    let mut list = |key: &str, one: fn(Field, &mut Mistakes) -> Option<PathBuf>| -> Vec<PathBuf> {
        let items = t.take(key, m).map(|f| f.one_or_many(m, PATHS_MAX)).unwrap_or_default();
        items.into_iter().filter_map(|f| one(f, m)).collect()
    };
    config.hide = list("hide", path);
    config.paths = list("paths", allowed);
    config.read_only_paths = list("read_only_paths", allowed);
    for (tenant, field) in t.take("users", m).and_then(|f| f.pairs(m, USERS_MAX)).unwrap_or_default() {
        let name = |text: &str| (!text.is_empty() && words::printable(text)).then(|| text.to_owned());
        let account = field.read(m, "must be the name of an account on this machine", name);
        config.users.extend(account.map(|account| (tenant, account)));
    }
    set(&mut config.first_uid, t.take("first_uid", m).and_then(|f| f.whole32(m, 1_000..=UID_MAX)));
    set(&mut config.uid_count, t.take("uid_count", m).and_then(|f| f.whole32(m, 1..=UID_MAX)));
    t.finish(m, ISOLATION, &[]);
}

#[cfg(test)]
mod tests {
    use super::super::Config;

    #[test]
    fn it_reads_back_and_refuses_paths_that_would_allow_too_much() {
        let text = "[isolation]\nmode = 'required'\nmethod = 'landlock'\nhide = '/k'\npaths = ['/s/{tenant}']\n\
                    read_only_paths = ['/d']\nusers = { vision = 'ada' }\nfirst_uid = 5000\nuid_count = 9";
        let config = Config::check(text).expect("valid");
        assert_eq!((config.isolation.users["vision"].as_str(), config.isolation.first_uid), ("ada", 5000));
        assert_eq!(Config::check(&config.to_toml()).as_ref(), Ok(&config));
        for path in ["/", "/{tenant}", "/a/{tenant}/b", "/a/../b", "a", "/a:/b"] {
            assert!(Config::check(&format!("[isolation]\npaths = ['{path}']")).is_err(), "{path}");
        }
    }
}
