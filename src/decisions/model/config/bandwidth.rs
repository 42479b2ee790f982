//! The `[bandwidth]` section: quotas on the files that a peer exchanges with other peers.

use std::collections::BTreeMap;

use starling_base::{Bytes, PeerName};

use super::keys::BANDWIDTH;
use crate::input::{Field, Fields, Mistakes, words};

/// Below this, a transfer could not keep its connection from timing out.
const RATE_MIN: Bytes = Bytes(64 << 10);
const RATE_MAX: Bytes = Bytes(1 << 40);
const ENTRIES_MAX: usize = 1_024;
pub(super) const UNLIMITED: &str = "unlimited";
const RATE: &str =
    "must be a rate from 64KiB to 1TiB per second, such as 100MiB or 800Mbit, or \"unlimited\"";

/// Quotas in bytes per second, where none means unlimited. Each applies to sending and to receiving separately.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BandwidthConfig {
    /// For all of this peer's transfers together.
    pub total: Option<Bytes>,
    /// For the link to each peer that is not in `links`.
    pub link: Option<Bytes>,
    /// For each tenant that is not in `tenants`, over all links.
    pub tenant: Option<Bytes>,
    /// For the links to certain peers.
    pub links: BTreeMap<PeerName, Option<Bytes>>,
    /// For certain tenants.
    pub tenants: BTreeMap<String, Option<Bytes>>,
}

impl BandwidthConfig {
    /// The quota of the link to a peer.
    pub fn of_link(&self, peer: &PeerName) -> Option<Bytes> {
        self.links.get(peer).copied().unwrap_or(self.link)
    }

    /// The quota of a tenant.
    pub fn of_tenant(&self, tenant: &str) -> Option<Bytes> {
        self.tenants.get(tenant).copied().unwrap_or(self.tenant)
    }
}

/// Reads `100MiB` or `800Mbit`, with or without `/s`, and `800Mbps`.
fn parse_rate(text: &str) -> Option<Bytes> {
    let text = text.strip_suffix("/s").unwrap_or(text);
    let rate = match text.strip_suffix("bit").or_else(|| text.strip_suffix("bps")) {
        Some(bits) => Bytes(format!("{}B", bits.to_ascii_uppercase()).parse::<Bytes>().ok()?.0 / 8),
        None => text.parse().ok()?,
    };
    (RATE_MIN..=RATE_MAX).contains(&rate).then_some(rate)
}

fn quota(field: Field, m: &mut Mistakes) -> Option<Bytes> {
    field.read(m, RATE, |text| if text == UNLIMITED { Some(None) } else { parse_rate(text).map(Some) })?
}

pub(super) fn read(config: &mut BandwidthConfig, mut t: Fields, m: &mut Mistakes) {
    config.total = t.take("total", m).and_then(|f| quota(f, m));
    config.link = t.take("link", m).and_then(|f| quota(f, m));
    config.tenant = t.take("tenant", m).and_then(|f| quota(f, m));
    for (name, field) in t.take("links", m).and_then(|f| f.pairs(m, ENTRIES_MAX)).unwrap_or_default() {
        if let Ok(peer) = PeerName::new(&name) {
            config.links.insert(peer, quota(field, m));
        } else {
            field.wrong(m, format!("the peer's name {}", words::PEER));
        }
    }
    for (name, field) in t.take("tenants", m).and_then(|f| f.pairs(m, ENTRIES_MAX)).unwrap_or_default() {
        if words::name(&name) {
            config.tenants.insert(name, quota(field, m));
        } else {
            field.wrong(m, format!("the tenant's name {}", words::NAME));
        }
    }
    t.finish(m, BANDWIDTH, &[]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_bytes_or_bits_per_second() {
        for text in ["100MB", "100 MB/s", "800Mbit", "800mbit/s", "800 Mbps"] {
            assert_eq!(parse_rate(text), Some(Bytes(100_000_000)), "{text}");
        }
        for text in ["", "0", "100", "100kbit", "100Mb", "2TiB", "-1MiB", "80%"] {
            assert_eq!(parse_rate(text), None, "{text}");
        }
    }

    #[test]
    fn a_named_quota_replaces_the_general_one() {
        let tenants = [("free".to_owned(), None), ("slow".to_owned(), Some(Bytes::mib(1)))].into();
        let config = BandwidthConfig { tenant: Some(Bytes::mib(5)), tenants, ..BandwidthConfig::default() };
        let quotas = ["free", "slow", "other"].map(|tenant| config.of_tenant(tenant));
        assert_eq!(quotas, [None, Some(Bytes::mib(1)), Some(Bytes::mib(5))]);
    }
}
