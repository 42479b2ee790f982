//! Watches for local attempts that have changed and forwards their events.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use starling_base::CompactSort;
use starling_os::task;
use starling_protocol::BackendEvent;
use starling_supervisor::attempts::keys::parse_key;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::reconciler::AttemptReconciler;

/// Attempts are checked this often, in case a notification is lost or a guard (supervisor process) is killed.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// About the most running attempts that one such round checks, so that the rounds of a full machine stay short.
const CHECKS_MAX: usize = 256;
/// Input that runs this long without a line break did not come from a guard.
const LINE_BYTES_MAX: usize = 4_096;

/// Opens the FIFO into which guards write the names of attempts that changed.
pub fn open_news(path: &Path) -> std::io::Result<pipe::Receiver> {
    // Open for writing too, so that it does not end when no guard holds it.
    pipe::OpenOptions::new().read_write(true).open_receiver(path)
}

/// Runs until it is stopped or nobody listens any more.
pub async fn watch(
    reconciler: Arc<AttemptReconciler>,
    news: pipe::Receiver,
    events: mpsc::Sender<BackendEvent>,
    stop: CancellationToken,
) {
    let mut ticks = tokio::time::interval(LOOK_EVERY);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut lines = Vec::new();
    let mut round = 0;
    loop {
        while let Some(event) = reconciler.next_event() {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                sent = events.send(event) => if sent.is_err() { return },
            }
        }
        let mut is_round = false;
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            () = reconciler.changed.notified() => continue,
            _ = ticks.tick() => is_round = true,
            _ = news.readable() => {}
        }
        read(&news, &mut lines);
        round += usize::from(is_round);
        let mut keys: Vec<_> = complete_lines(&mut lines).iter().filter_map(|l| parse_key(l)).collect();
        let reconciler = reconciler.clone();
        let looked = task::spawn_blocking(move || {
            if is_round {
                keys.extend(reconciler.keys_to_check(round, CHECKS_MAX));
            }
            for key in keys {
                reconciler.check(key);
            }
            reconciler.reap();
            reconciler.start_waiting();
        });
        if let Err(error) = looked.await {
            tracing::error!(%error, "looking at attempts failed");
        }
    }
}

fn read(news: &pipe::Receiver, lines: &mut Vec<u8>) {
    let mut buffer = [0; LINE_BYTES_MAX];
    while let Ok(n) = news.try_read(&mut buffer) {
        if n == 0 || lines.len() > 64 * LINE_BYTES_MAX {
            return;
        }
        lines.extend_from_slice(&buffer[..n]);
    }
}

/// Removes the complete lines from `bytes`, and returns them without duplicates.
fn complete_lines(bytes: &mut Vec<u8>) -> Vec<String> {
    let end = bytes.iter().rposition(|b| *b == b'\n').map_or(0, |i| i + 1);
    let whole: Vec<u8> = bytes.drain(..end).collect();
    if bytes.len() > LINE_BYTES_MAX {
        bytes.clear();
    }
    let mut lines: Vec<String> =
        whole.split(|b| *b == b'\n').filter_map(|l| String::from_utf8(l.to_vec()).ok()).collect();
    lines.retain(|l| !l.is_empty());
    lines.compact_sort();
    lines.dedup();
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_come_whole_and_once() {
        let mut bytes = b"a\nb\na\nhal".to_vec();
        assert_eq!(complete_lines(&mut bytes), ["a", "b"]);
        assert_eq!(bytes, b"hal");
        bytes.extend(vec![b'x'; LINE_BYTES_MAX]);
        assert!(complete_lines(&mut bytes).is_empty());
        assert!(bytes.is_empty(), "what never ends is dropped");
    }
}
