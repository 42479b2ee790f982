//! Serves the logs of an ended attempt from their stored copy, without writing them to this peer's disk.

use std::collections::VecDeque;
use std::path::PathBuf;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use futures::{StreamExt, stream};
use starling_data::{FileStream, Kind};

use super::LogQuery;
use super::follow::{LineBuffer, sources};
use crate::api::files::OpenTree;
use crate::api::{ApiError, ApiResult};

/// How much of a file is read at a time while the start of its last lines is searched.
const WINDOW: u64 = 1 << 20;

/// The part of one file that is to be shown.
struct Piece {
    path: PathBuf,
    offset: u64,
    /// What precedes each line.
    prefix: String,
    /// No later file continues this stream.
    last: bool,
}

/// The lines that the query asks for, in the same form as from the attempt's own cluster.
pub(super) async fn body(tree: OpenTree, query: &LogQuery) -> ApiResult<Body> {
    let mut files: Vec<PathBuf> = tree.manifest.entries().iter().map(|entry| entry.path.clone()).collect();
    // Rotation numbers the older parts of a stream: `rank-0.out.2`, `rank-0.out.1`, `rank-0.out`.
    files.sort_by_key(|path| {
        std::cmp::Reverse(path.extension().and_then(|age| age.to_str()?.parse::<u32>().ok()))
    });
    let mut streams = sources(&files);
    streams.retain(|&(rank, source), _| query.wants(rank, source));
    let several_ranks = streams.keys().next().map(|key| key.0) != streams.keys().last().map(|key| key.0);
    let mut pieces = VecDeque::new();
    for ((rank, _), parts) in streams {
        let (first, offset) = match query.tail {
            Some(lines) => tail_start(&tree, &parts, lines).await?,
            None => (0, 0),
        };
        let prefix = if several_ranks { format!("[{rank}] ") } else { String::new() };
        let count = parts.len();
        pieces.extend(parts.into_iter().enumerate().skip(first).map(|(index, path)| Piece {
            path,
            offset: if index == first { offset } else { 0 },
            prefix: prefix.clone(),
            last: index + 1 == count,
        }));
    }
    let reader = Reader { tree, pieces, open: None, line: LineBuffer::default() };
    Ok(Body::from_stream(stream::try_unfold(reader, |mut reader| async move {
        Ok::<_, ApiError>(reader.next().await?.map(|bytes| (bytes, reader)))
    })))
}

struct Reader {
    tree: OpenTree,
    pieces: VecDeque<Piece>,
    /// The rest of the first piece.
    open: Option<FileStream>,
    line: LineBuffer,
}

impl Reader {
    async fn next(&mut self) -> ApiResult<Option<Bytes>> {
        let mut out = BytesMut::new();
        while out.is_empty() {
            let Some(piece) = self.pieces.front() else { return Ok(None) };
            let mut file = match self.open.take() {
                Some(file) => file,
                None => self.tree.read(&piece.path, piece.offset).await?,
            };
            if let Some(bytes) = next_block(&mut file).await? {
                self.line.push(&bytes, piece.prefix.as_bytes(), &mut out);
                self.open = Some(file);
            } else {
                if piece.last {
                    self.line.flush(piece.prefix.as_bytes(), &mut out);
                }
                self.pieces.pop_front();
            }
        }
        Ok(Some(out.freeze()))
    }
}

async fn next_block(file: &mut FileStream) -> ApiResult<Option<Bytes>> {
    file.next().await.transpose().map_err(crate::api::files::unreadable)
}

/// The part and the offset at which the last `lines` lines of a stream begin.
async fn tail_start(tree: &OpenTree, parts: &[PathBuf], lines: u64) -> ApiResult<(usize, u64)> {
    if lines == 0 {
        return Ok((parts.len(), 0));
    }
    let (mut missing, mut at_end) = (lines, true);
    for (index, path) in parts.iter().enumerate().rev() {
        let Some(&Kind::File { size: mut end, .. }) = tree.manifest.entry(path).map(|entry| &entry.kind)
        else {
            continue;
        };
        while end > 0 {
            let begin = end.saturating_sub(WINDOW);
            let (mut file, mut window) = (tree.read(path, begin).await?, Vec::new());
            while (window.len() as u64) < end - begin
                && let Some(block) = next_block(&mut file).await?
            {
                window.extend_from_slice(&block);
            }
            // A newline at the very end closes the last line and starts none.
            window.truncate((end - begin) as usize - usize::from(std::mem::take(&mut at_end)));
            for at in (0..window.len()).rev().filter(|at| window[*at] == b'\n') {
                missing -= 1;
                if missing == 0 {
                    return Ok((index, begin + at as u64 + 1));
                }
            }
            end = begin;
        }
    }
    Ok((0, 0))
}

#[cfg(test)]
mod tests {
    use starling_data::{Store, StoreConfig, UploadOptions, scan_upload};

    use super::super::follow::Source;
    use super::*;
    use crate::api::files::Location;

    #[tokio::test]
    async fn rotated_parts_ranks_and_tails_are_shown_as_at_the_cluster() {
        let (logs, state) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
        let long = "line\n".repeat(300_000);
        for (name, text) in [
            ("rank-0.out.2", "1\n2"),
            ("rank-0.out.1", "2\n3\n"),
            ("rank-0.out", "4\n"),
            ("rank-1.out", &long),
            ("rank-2.err", "unfinished"),
        ] {
            std::fs::write(logs.path().join(name), text).expect("written");
        }
        let scan = scan_upload(logs.path(), &UploadOptions::default(), |_| {}).expect("scanned");
        let store =
            Store::open(state.path(), StoreConfig { keep_free: 0, ..StoreConfig::default() }).expect("opens");
        let hold = store.import(&scan).await.expect("stored");
        for (rank, stream, tail, wanted) in [
            (Some(0), None, None, "1\n22\n3\n4\n"),
            (Some(0), None, Some(3), "22\n3\n4\n"),
            (Some(0), None, Some(9), "1\n22\n3\n4\n"),
            (Some(1), None, Some(250_000), &long[..5 * 250_000]),
            (None, Some(Source::Stderr), None, "unfinished\n"),
            (None, None, Some(1), "[0] 4\n[1] line\n[2] unfinished\n"),
            (None, None, Some(0), ""),
        ] {
            let tree = OpenTree::at(Location::Here(hold.clone()), scan.id()).await.expect("opens");
            let body =
                body(tree, &LogQuery { rank, stream, tail, ..LogQuery::default() }).await.expect("a body");
            let shown = axum::body::to_bytes(body, usize::MAX).await.expect("read");
            assert!(shown == wanted.as_bytes(), "rank {rank:?}, tail {tail:?}: {} bytes", shown.len());
        }
    }
}
