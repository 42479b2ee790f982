//! Signs frames that travel through a relay, and verifies them against the origin's key in the member list.
//!
//! ```text
//! MAGIC  signature[64]  kind[1]  run[8]  boot[8]  sequence[8]  clock_ms[8]  payload
//! ```
//!
//! The signature covers both names and everything after it. `run` is random for each start of the origin, because a
//! restored disk repeats boot numbers. A recipient takes each sequence number of a run once. It forgets them when it
//! restarts, which is safe: the protocols above expect messages to be delayed and duplicated.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use ring::digest::{SHA256, digest};
use starling_base::PeerName;
use starling_protocol::codec::Kind;

use super::flash::Heard;
use super::keys::{PublicKey, SIGNATURE_BYTES};
use super::shared::{Shared, lock};

/// An envelope travels as a gossip frame, which older relays pass on and older recipients ignore. No gossip begins so.
const MAGIC: &[u8] = b"\xff\x01";
const CONTEXT: &str = "relayed frame";
const HEADER_BYTES: usize = 33;
/// Runs of one origin that are remembered. The one with the lowest boot number goes first.
const RUNS_MAX: usize = 16;
/// Two clocks may drift apart by one part in so many.
const DRIFT: u64 = 100;

/// The sequence numbers that were sent and received.
#[derive(Debug, Default)]
pub(super) struct Envelopes {
    run: Option<u64>,
    sent: BTreeMap<PeerName, u64>,
    /// By origin, then by boot and run.
    received: BTreeMap<PeerName, BTreeMap<(u64, u64), Run>>,
}

#[derive(Debug, Default)]
struct Run {
    heard: Heard,
    /// The origin's clock less this peer's, judged by the fastest envelope, and when that one came.
    lead: Option<(i64, u64)>,
}

impl Run {
    /// How much longer an envelope has taken than the fastest before it. The two peers share no clock.
    fn delay_ms(&mut self, stamp_ms: u64, now_ms: u64) -> u64 {
        let lead = (stamp_ms as i64).saturating_sub(now_ms as i64);
        let drifted =
            |(best, at): (i64, u64)| best.saturating_sub((now_ms.saturating_sub(at) / DRIFT) as i64);
        let best = self.lead.map_or(lead, drifted);
        if lead >= best {
            self.lead = Some((lead, now_ms));
        }
        u64::try_from(best.saturating_sub(lead)).unwrap_or(0)
    }
}

impl Envelopes {
    /// Forgets origins that are gone.
    pub fn retain(&mut self, keep: impl Fn(&PeerName) -> bool) {
        self.received.retain(|origin, _| keep(origin));
    }
}

/// What an envelope held.
#[derive(Debug)]
pub(super) struct Opened {
    pub kind: Kind,
    pub payload: Bytes,
    /// See [`Run::delay_ms`].
    pub delay_ms: u64,
}

/// Why an envelope was not opened.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Rejected {
    /// The origin did not make it for this peer.
    Forged,
    /// It has arrived before, or is too far behind to tell.
    Repeated,
}

/// Whether the payload of a relayed frame of this kind is an envelope.
pub(super) fn is_one(kind: Kind, payload: &[u8]) -> bool {
    kind == Kind::Gossip && payload.starts_with(MAGIC)
}

/// Ed25519 would hash the whole body twice, and more slowly.
fn statement(origin: &PeerName, to: &PeerName, body: &[u8]) -> Vec<u8> {
    [format!("{origin} {to} ").as_bytes(), digest(&SHA256, body).as_ref()].concat()
}

/// Puts a frame for one peer into an envelope.
pub(super) fn seal(shared: &Shared, to: &PeerName, kind: Kind, payload: &[u8]) -> Vec<u8> {
    let (run, sequence) = {
        let mut envelopes = lock(&shared.envelopes);
        let run = *envelopes.run.get_or_insert_with(|| lock(&shared.rng).below(u64::MAX));
        let sequence = envelopes.sent.entry(to.clone()).or_default();
        *sequence += 1;
        (run, *sequence)
    };
    let numbers = [run, shared.config.boot, sequence, shared.clock_ms()].map(u64::to_be_bytes);
    let mut bytes = [MAGIC, &[0; SIGNATURE_BYTES], &[kind as u8], numbers.as_flattened(), payload].concat();
    let (front, body) = bytes.split_at_mut(MAGIC.len() + SIGNATURE_BYTES);
    front[MAGIC.len()..]
        .copy_from_slice(&shared.identity.sign_bytes(CONTEXT, &statement(shared.me(), to, body)));
    bytes
}

/// The header and the payload, if this key signed them from `origin` to `to`.
fn verified(key: PublicKey, origin: &PeerName, to: &PeerName, bytes: &Bytes) -> Option<Bytes> {
    let (signature, body) = bytes.strip_prefix(MAGIC)?.split_at_checked(SIGNATURE_BYTES)?;
    let good =
        body.len() >= HEADER_BYTES && key.verify_bytes(CONTEXT, &statement(origin, to, body), signature);
    good.then(|| bytes.slice_ref(body))
}

/// Opens an envelope that a relay says is from `origin`.
pub(super) fn open(shared: &Shared, origin: &PeerName, bytes: &Bytes) -> Result<Opened, Rejected> {
    let key = shared.admission.key_of(origin).ok_or(Rejected::Forged)?;
    let mut body = verified(key, origin, shared.me(), bytes).ok_or(Rejected::Forged)?;
    let kind = Kind::try_from(body.get_u8()).map_err(|_| Rejected::Forged)?;
    let [run, boot, sequence, stamp_ms] = [(); 4].map(|()| body.get_u64());
    let mut envelopes = lock(&shared.envelopes);
    let runs = envelopes.received.entry(origin.clone()).or_default();
    if runs.len() >= RUNS_MAX && !runs.contains_key(&(boot, run)) {
        runs.pop_first();
    }
    let run = runs.entry((boot, run)).or_default();
    if !run.heard.first(0, sequence) {
        return Err(Rejected::Repeated);
    }
    Ok(Opened { kind, delay_ms: run.delay_ms(stamp_ms, shared.clock_ms()), payload: body })
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;

    use super::*;

    #[test]
    fn a_delay_shows_without_a_common_clock() {
        let mut run = Run::default();
        assert_eq!(run.delay_ms(500_000, 1_000), 0);
        assert_eq!(run.delay_ms(500_100, 1_050), 0, "this one was faster");
        assert_eq!(run.delay_ms(500_200, 11_050), 9_800, "it was held back for ten seconds");
        assert_eq!(run.delay_ms(4_096_500, 3_601_050), 0, "the origin's clock is a thousandth slower");
    }

    /// Made with another implementation of Ed25519, from the description above.
    #[test]
    fn the_format_is_stable() {
        let hex = |text: &str| HEXLOWER.decode(text.as_bytes()).expect("hexadecimal");
        let key = PublicKey(
            hex("8caebf5a13ef69dfcbbf1b6f8ff81276842c689f8419cb69640bbeff3458fd81")
                .try_into()
                .expect("32 bytes"),
        );
        let bytes = Bytes::from(hex(include_str!("tests/envelope-1.hex").trim()));
        let [a, b] = ["a", "b"].map(|name| PeerName::new(name).expect("a name"));
        let body = verified(key, &a, &b, &bytes).expect("it is from a to b");
        assert_eq!((body[0], &body[HEADER_BYTES..]), (Kind::Core as u8, &b"payload"[..]));
        assert_eq!(verified(key, &b, &a, &bytes), None);
        assert!((0..bytes.len()).all(|cut| verified(key, &a, &b, &bytes.slice(..cut)).is_none()));
    }
}
