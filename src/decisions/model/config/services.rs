//! The `[services]` section: the host names of inference services, and whether any may be called without a key.

use super::keys::SERVICES;
use super::read::{set, table};
use crate::input::{Fields, Mistakes};

/// How callers reach services at this peer's ingress.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ServicesConfig {
    /// The service NAME is also reached at the host `NAME.DOMAIN`. It is in lower case.
    pub domain: Option<String>,
    /// Whether services that declare themselves public need no key here.
    pub allow_public: bool,
}

impl ServicesConfig {
    pub(super) fn read(&mut self, fields: &mut Fields, m: &mut Mistakes) {
        let Some(mut t) = table(fields, "services", m) else { return };
        let is_label = |label: &str| {
            (1..=63).contains(&label.len()) && label.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-')
        };
        let domain = |text: &str| {
            (text.len() <= 189 && text.split('.').all(is_label)).then(|| text.to_ascii_lowercase())
        };
        let want = "must be a host name without a port or a wildcard, such as models.example.org";
        self.domain = t.take("domain", m).and_then(|f| f.read(m, want, domain));
        set(&mut self.allow_public, t.take("allow_public", m).and_then(|f| f.flag(m)));
        t.finish(m, SERVICES, &[]);
    }
}
