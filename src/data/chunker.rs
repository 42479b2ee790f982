//! Cuts files into content-defined chunks, so that an insertion changes only the chunks around it.

use std::io::{self, Read};

use fastcdc::v2020::FastCDC;

/// A BLAKE3 hash of a chunk or of a manifest page.
pub(crate) type Hash = [u8; 32];

// These sizes decide the id of every tree with a large file. A test pins the cut points.
const CHUNK_MIN: usize = 256 << 10;
const CHUNK_AVERAGE: usize = 1 << 20;
pub(crate) const CHUNK_MAX: usize = 4 << 20;

pub(crate) fn hash(bytes: &[u8]) -> Hash {
    *blake3::hash(bytes).as_bytes()
}

/// A buffer that is reused from file to file.
pub(crate) struct Chunker(Vec<u8>);

impl Chunker {
    pub fn new() -> Self {
        Self(vec![0; 4 * CHUNK_MAX])
    }

    /// Reads exactly `size` bytes, and calls `each` with every chunk's length and hash.
    pub fn cut(&mut self, mut file: impl Read, size: u64, mut each: impl FnMut(u32, Hash)) -> io::Result<()> {
        let buffer = &mut self.0;
        let (mut start, mut end, mut unread) = (0, 0, size);
        while unread > 0 || start < end {
            // The cut point must not depend on how much happens to be in the buffer.
            if unread > 0 && end - start < CHUNK_MAX {
                buffer.copy_within(start..end, 0);
                (start, end) = (0, end - start);
                let more = unread.min((buffer.len() - end) as u64) as usize;
                file.read_exact(&mut buffer[end..end + more])?;
                end += more;
                unread -= more as u64;
            }
            let rest = &buffer[start..end];
            let (_, len) = FastCDC::new(rest, CHUNK_MIN, CHUNK_AVERAGE, CHUNK_MAX).cut(0, rest.len());
            each(len as u32, hash(&rest[..len]));
            start += len;
        }
        Ok(())
    }
}
