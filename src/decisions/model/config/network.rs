//! The `[network]` section: how this peer's links are carried, and how its packets are marked.

use super::keys::NETWORK;
use super::read::{set, table};
use crate::input::{Field, Fields, Mistakes, Value};

/// How this peer reaches the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct NetworkConfig {
    /// Whether it uses UDP. Otherwise all of its links are carried over TCP.
    pub udp: bool,
    /// The marks on the packets that it sends.
    pub dscp: DscpClasses,
}

/// A DSCP value from 0 to 63 for each kind of traffic. None leaves that kind unmarked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct DscpClasses {
    /// The links between peers, with all that travels inside them.
    pub control: Option<u8>,
    /// The TCP connections of the ingress, to callers and to other peers.
    pub services: Option<u8>,
    /// The TCP connections that carry files between peers.
    pub transfers: Option<u8>,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        Self { udp: true, dscp: DscpClasses::default() }
    }
}

impl NetworkConfig {
    pub(super) fn read(&mut self, fields: &mut Fields, m: &mut Mistakes) {
        let Some(mut t) = table(fields, "network", m) else { return };
        set(&mut self.udp, t.take("udp", m).and_then(|f| f.flag(m)));
        self.dscp.control = t.take("dscp_control", m).and_then(|f| dscp(f, m));
        self.dscp.services = t.take("dscp_services", m).and_then(|f| dscp(f, m));
        self.dscp.transfers = t.take("dscp_transfers", m).and_then(|f| dscp(f, m));
        t.finish(m, NETWORK, &[("proxy", "set HTTPS_PROXY in the peer's environment")]);
    }
}

fn dscp(field: Field, m: &mut Mistakes) -> Option<u8> {
    const WANT: &str = "must be a DSCP class (EF, AF11 to AF43, CS0 to CS7, LE or VOICE-ADMIT) or its number from 0 \
                        to 63, which is a quarter of the TOS byte";
    if let Value::Int(number @ 0..=63) = field.node.value {
        return Some(number as u8);
    }
    field.read(m, WANT, |text| match text.to_ascii_uppercase().as_bytes() {
        b"EF" => Some(46),
        b"VOICE-ADMIT" => Some(44),
        b"LE" => Some(1),
        [b'C', b'S', class @ b'0'..=b'7'] => Some(8 * (class - b'0')),
        [b'A', b'F', class @ b'1'..=b'4', drop @ b'1'..=b'3'] => Some(8 * (class - b'0') + 2 * (drop - b'0')),
        _ => text.parse().ok().filter(|number| *number < 64),
    })
}

#[cfg(test)]
mod tests {
    use super::super::ExtraConfig;

    #[test]
    fn a_dscp_class_is_a_name_or_a_number_of_six_bits() {
        let read = |value| ExtraConfig::check(&format!("[network]\ndscp_services = {value}"));
        for (value, number) in
            [("'EF'", 46), ("'af41'", 34), ("'AF13'", 14), ("'CS1'", 8), ("'LE'", 1), ("63", 63), ("'0'", 0)]
        {
            let extra = read(value).expect(value);
            let dscp = extra.network.dscp;
            assert_eq!((dscp.control, dscp.services, dscp.transfers), (None, Some(number), None));
            assert_eq!(ExtraConfig::check(&extra.to_toml()), Ok(extra));
        }
        for wrong in ["64", "184", "-1", "1.5", "true", "''", "'64'", "'AF44'", "'AF51'", "'CS8'"] {
            let said = format!("{:?}", read(wrong).expect_err(wrong));
            assert!(said.contains("dscp_services") && said.contains("from 0 to 63"), "{said}");
        }
    }
}
