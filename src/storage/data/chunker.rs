//! Cuts files into content-defined chunks, so that an insertion changes only the chunks around it.
//!
//! The cut points are those of FastCDC 2020, and a test compares them with the `fastcdc` crate's. The search is
//! written here because it is the largest cost of a scan, and this one works on data that is still in the CPU's cache.

use std::io::{self, Read};

use fastcdc::v2020::{Normalization, get_gear_with_seed, select_masks};

/// A BLAKE3 hash of a chunk or of a manifest page.
pub(crate) type Hash = [u8; 32];

// These sizes decide the id of every tree with a large file. A test pins the cut points.
const CHUNK_MIN: usize = 256 << 10;
const CHUNK_AVERAGE: usize = 1 << 20;
pub(crate) const CHUNK_MAX: usize = 4 << 20;
/// A file is read in steps of this size, until a cut point turns up.
const READ_BYTES: usize = 128 << 10;
/// The rolling hash depends on only this many of the latest bytes.
const WINDOW: usize = 64;
/// Two runs of this length are searched side by side, so that the CPU need not wait for each hash in turn.
const LANE: usize = 4096;

pub(crate) fn hash(bytes: &[u8]) -> Hash {
    *blake3::hash(bytes).as_bytes()
}

/// A buffer that is reused from file to file.
pub(crate) struct Chunker {
    buffer: Vec<u8>,
    /// The rolling hash's value for each byte.
    gear: [u64; 256],
}

impl Chunker {
    pub fn new() -> Self {
        let (gear, _) = get_gear_with_seed(0);
        Self { buffer: vec![0; CHUNK_MAX], gear: std::array::from_fn(|byte| gear[byte]) }
    }

    /// Reads exactly `size` bytes, and calls `each` with every chunk's length and hash.
    pub fn cut(&mut self, mut file: impl Read, size: u64, mut each: impl FnMut(u32, Hash)) -> io::Result<()> {
        // A cut is less likely before the average length than after it.
        let (strict, loose) = select_masks(CHUNK_AVERAGE, Normalization::Level1);
        let (mut left, mut filled) = (size, 0);
        while left > 0 {
            let most = left.min(CHUNK_MAX as u64) as usize;
            let mut from = 0;
            let len = loop {
                let to = most.min(from + READ_BYTES);
                if filled < to {
                    file.read_exact(&mut self.buffer[filled..to])?;
                    filled = to;
                }
                // FastCDC tests positions in pairs, and so never the last byte of an odd length.
                let mask = if from < CHUNK_AVERAGE { strict } else { loose };
                match (from >= CHUNK_MIN).then(|| self.find(from, to & !1, mask)).flatten() {
                    Some(len) => break len,
                    None if to == most => break most,
                    None => from = to,
                }
            };
            each(len as u32, hash(&self.buffer[..len]));
            self.buffer.copy_within(len..filled, 0);
            (left, filled) = (left - len as u64, filled - len);
        }
        Ok(())
    }

    /// The first position in `from..to` at which the rolling hash has none of the mask's bits.
    fn find(&self, mut from: usize, to: usize, mask: u64) -> Option<usize> {
        while from + 2 * LANE <= to && !self.lanes_have_cut(from, mask) {
            from += 2 * LANE;
        }
        let mut hash = self.hash_before(from);
        (from..to).find(|at| {
            hash = self.roll(hash, self.buffer[*at]);
            hash & mask == 0
        })
    }

    fn lanes_have_cut(&self, from: usize, mask: u64) -> bool {
        let lane = |start: usize| self.buffer[start..start + LANE].as_chunks::<8>().0;
        let (mut first, mut second) = (self.hash_before(from), self.hash_before(from + LANE));
        for (a, b) in lane(from).iter().zip(lane(from + LANE)) {
            for at in 0..8 {
                (first, second) = (self.roll(first, a[at]), self.roll(second, b[at]));
                if first & mask == 0 || second & mask == 0 {
                    return true;
                }
            }
        }
        false
    }

    /// The hash starts at zero at the smallest length of a chunk.
    fn hash_before(&self, at: usize) -> u64 {
        self.buffer[CHUNK_MIN.max(at - WINDOW)..at].iter().fold(0, |hash, byte| self.roll(hash, *byte))
    }

    fn roll(&self, hash: u64, byte: u8) -> u64 {
        (hash << 1).wrapping_add(self.gear[usize::from(byte)])
    }
}
