//! The `[network]` section: how this peer's links are carried.

use super::keys::NETWORK;
use super::read::{set, table};
use crate::input::{Fields, Mistakes};

/// How this peer reaches the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// Whether it uses UDP. Otherwise all of its links are carried over TCP.
    pub udp: bool,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        Self { udp: true }
    }
}

impl NetworkConfig {
    pub(super) fn read(&mut self, fields: &mut Fields, m: &mut Mistakes) {
        let Some(mut t) = table(fields, "network", m) else { return };
        set(&mut self.udp, t.take("udp", m).and_then(|f| f.flag(m)));
        t.finish(m, NETWORK, &[("proxy", "set HTTPS_PROXY in the peer's environment")]);
    }
}
