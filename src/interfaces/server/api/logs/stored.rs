//! Serves the logs of an ended attempt from their stored copy, without writing them to this peer's disk.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::path::{Path, PathBuf};

use axum::body::{Body, Bytes};
use futures::{StreamExt, stream};
use starling_base::CompactSort;
use starling_client::logs::{DATA_BYTES_MAX, Frame, StreamId};
use starling_data::{FileStream, Kind};
use starling_os::log_files::{self, Position};

use super::follow::stream_of;
use super::tail::TailSearch;
use super::{Frames, LogQuery};
use crate::api::ApiResult;
use crate::api::files::{OpenTree, unreadable};

/// One file, and the offsets in its stream that it holds.
type Part = (PathBuf, Range<u64>);

/// The log files of one attempt.
pub(super) enum StoredLogs {
    Tree(Box<OpenTree>),
    /// From the job's record.
    Small(Vec<(PathBuf, Vec<u8>)>),
}

impl StoredLogs {
    fn sizes(&self) -> Vec<(PathBuf, u64)> {
        match self {
            Self::Tree(tree) => {
                let files = tree.manifest.entries().filter_map(|entry| match entry.kind {
                    Kind::File { size, .. } => Some((entry.path.clone(), size)),
                    _ => None,
                });
                files.collect()
            }
            Self::Small(files) => {
                files.iter().map(|(name, bytes)| (name.clone(), bytes.len() as u64)).collect()
            }
        }
    }

    async fn read(&self, path: &Path, offset: u64) -> ApiResult<FileStream> {
        match self {
            Self::Tree(tree) => tree.read(path, offset).await,
            Self::Small(files) => {
                let file = files.iter().find(|(name, _)| name.as_path() == path);
                let rest = file.and_then(|(_, bytes)| bytes.get(offset as usize..)).unwrap_or_default();
                let block: Result<Bytes, starling_data::Error> = Ok(Bytes::copy_from_slice(rest));
                Ok(stream::iter([block]).boxed())
            }
        }
    }
}

/// The lines that the query asks for, in the same form as from the attempt's own cluster.
pub(super) async fn body(logs: StoredLogs, query: &LogQuery) -> ApiResult<Body> {
    let mut reader =
        Reader { logs, pieces: VecDeque::new(), open: None, first: Vec::new(), last: Vec::new() };
    for (stream, (position, parts)) in streams(&reader.logs) {
        if !query.wants(stream) {
            continue;
        }
        let (offset, cut) = match query.tail {
            Some(lines) => tail_start(&reader.logs, &parts, lines).await?,
            None => (0, false),
        };
        reader.first.push((Frame::Start { stream, offset, cut }, Vec::new()));
        for (path, range) in parts.into_iter().filter(|(_, range)| range.end > offset) {
            reader.pieces.push_back(Piece { stream, path, start: range.start, at: offset.max(range.start) });
        }
        if position.lost > 0 {
            reader.last.push((Frame::Lost { stream, bytes: position.lost }, Vec::new()));
        }
    }
    reader.last.push((Frame::End, Vec::new()));
    Ok(query.body(stream::try_unfold(reader, |mut reader| async move {
        let frames = reader.next().await?;
        ApiResult::Ok((!frames.is_empty()).then_some((frames, reader)))
    })))
}

/// The files of each stream, oldest first.
fn streams(logs: &StoredLogs) -> BTreeMap<StreamId, (Position, Vec<Part>)> {
    let mut streams: BTreeMap<StreamId, (Position, Vec<Part>)> = BTreeMap::new();
    for (path, size) in logs.sizes() {
        let (position, parts) = streams.entry(stream_of(&path)).or_default();
        match Position::from_stored_name(&path) {
            Some(found) => *position = found,
            None => parts.push((path, 0..size)),
        }
    }
    for (position, parts) in streams.values_mut() {
        parts.compact_sort_by_key(|(path, _)| std::cmp::Reverse(log_files::age(path)));
        let rotated = parts.iter().filter(|(path, _)| log_files::age(path) > 0).map(|(_, range)| range.end);
        let mut start = position.start.saturating_sub(rotated.sum());
        for (_, range) in parts {
            *range = start..start.saturating_add(range.end);
            start = range.end;
        }
    }
    streams
}

/// What is still to be sent of one file.
struct Piece {
    stream: StreamId,
    path: PathBuf,
    /// The offset of the file's first byte in its stream.
    start: u64,
    /// The offset of the next byte to send.
    at: u64,
}

struct Reader {
    logs: StoredLogs,
    pieces: VecDeque<Piece>,
    /// The rest of the first piece.
    open: Option<FileStream>,
    /// The frames before and after the data.
    first: Frames,
    last: Frames,
}

impl Reader {
    /// Returns the next frames, or none at the end.
    async fn next(&mut self) -> ApiResult<Frames> {
        let mut frames = std::mem::take(&mut self.first);
        while frames.is_empty() {
            let Some(piece) = self.pieces.front_mut() else { return Ok(std::mem::take(&mut self.last)) };
            let mut file = match self.open.take() {
                Some(file) => file,
                None => self.logs.read(&piece.path, piece.at - piece.start).await?,
            };
            let Some(block) = file.next().await.transpose().map_err(unreadable)? else {
                self.pieces.pop_front();
                continue;
            };
            for data in block.chunks(DATA_BYTES_MAX) {
                let frame = Frame::Data { stream: piece.stream, offset: piece.at, length: data.len() };
                frames.push((frame, data.to_vec()));
                piece.at = piece.at.saturating_add(data.len() as u64);
            }
            self.open = Some(file);
        }
        Ok(frames)
    }
}

async fn tail_start(logs: &StoredLogs, parts: &[Part], lines: u64) -> ApiResult<(u64, bool)> {
    let kept = parts.first().map_or(0, |part| part.1.start)..parts.last().map_or(0, |part| part.1.end);
    let mut search = TailSearch::new(lines, kept);
    for (path, range) in parts.iter().rev() {
        while let Some(wanted) = search.wanted(range) {
            let length = (wanted.end - wanted.start) as usize;
            let (mut file, mut bytes) = (logs.read(path, wanted.start - range.start).await?, Vec::new());
            while bytes.len() < length
                && let Some(block) = file.next().await.transpose().map_err(unreadable)?
            {
                bytes.extend_from_slice(&block);
            }
            bytes.truncate(length);
            search.feed(wanted.start, &bytes);
        }
    }
    Ok(search.found())
}

#[cfg(test)]
mod tests {
    use starling_client::logs::Source;
    use starling_data::{Store, StoreConfig, UploadOptions, scan_upload};

    use super::*;
    use crate::api::files::Location;

    #[tokio::test]
    async fn rotated_parts_ranks_and_tails_are_shown_as_at_the_cluster() {
        let (logs, state) = (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
        let long = "line\n".repeat(300_000);
        let files = [
            ("rank-0.out.2", "1\n2"),
            ("rank-0.out.1", "2\n3\n"),
            ("rank-0.out", "4\n"),
            ("rank-1.out", &long),
            ("rank-2.err", "unfinished"),
            ("rank-3.out.1", "a\n"),
            ("rank-3.out", "b\n"),
            ("rank-3.out.position-12-7", ""),
        ];
        for (name, text) in files {
            std::fs::write(logs.path().join(name), text).expect("written");
        }
        let scan = scan_upload(logs.path(), &UploadOptions::default(), |_| {}).expect("scanned");
        let store =
            Store::open(state.path(), StoreConfig { keep_free: 0, ..StoreConfig::default() }).expect("opens");
        let hold = store.import(&scan).await.expect("stored");
        let lost =
            "[starling: 7 bytes of stdout are missing: they could not be written to the cluster's disk]\n";
        let rotated = "[starling: 10 bytes of stdout are missing: log rotation deleted them \
                       (see limits.log_bytes and limits.log_files)]\n";
        for (rank, stream, tail, wanted) in [
            (Some(0), None, None, "1\n22\n3\n4\n"),
            (Some(0), None, Some(3), "22\n3\n4\n"),
            (Some(0), None, Some(9), "1\n22\n3\n4\n"),
            (Some(1), None, Some(250_000), &long[..5 * 250_000]),
            (None, Some(Source::Stderr), None, "unfinished\n"),
            (None, None, Some(1), &format!("[0] 4\n[1] line\n[3] b\n[3] {lost}[2] unfinished\n")),
            (Some(0), None, Some(0), ""),
            (Some(3), None, None, &format!("{rotated}a\nb\n{lost}")),
        ] {
            let tree = OpenTree::at(Location::Here(hold.clone()), scan.id()).await.expect("opens");
            let small = files.map(|(name, text)| (PathBuf::from(name), text.as_bytes().to_vec()));
            for logs in [StoredLogs::Tree(Box::new(tree)), StoredLogs::Small(small.into())] {
                let body = body(logs, &LogQuery { rank, stream, tail, ..LogQuery::default() })
                    .await
                    .expect("a body");
                let shown = axum::body::to_bytes(body, usize::MAX).await.expect("read");
                assert!(shown == wanted.as_bytes(), "rank {rank:?}, tail {tail:?}: {} bytes", shown.len());
            }
        }
    }
}
