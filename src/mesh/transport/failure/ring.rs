//! The ring on which peers monitor each other.

use ring::digest;
use starling_base::PeerName;

/// The `each_side` peers that follow `me` on the ring and as many that precede it, without repetition.
///
/// The ring is in the order of the names' hashes. Peers of one site have similar names and fail together, so an order
/// by name would leave most of them without a living neighbour.
pub(crate) fn neighbours<'a>(
    me: &PeerName,
    peers: impl IntoIterator<Item = &'a PeerName>,
    each_side: usize,
) -> Vec<PeerName> {
    let own = position(me);
    let others = peers.into_iter().filter(|peer| *peer != me);
    let mut ring: Vec<_> = others.map(|peer| (position(peer).wrapping_sub(own), peer)).collect();
    ring.sort_unstable();
    if ring.len() > 2 * each_side {
        ring.drain(each_side..ring.len() - each_side);
    }
    ring.into_iter().map(|(_, peer)| peer.clone()).collect()
}

fn position(peer: &PeerName) -> u64 {
    let hash = digest::digest(&digest::SHA256, peer.as_str().as_bytes());
    hash.as_ref().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}
