//! Tells the core how much room is left for files and what the attempts' folders take, from which it derives the tenants'
//! shares of this disk.

use std::sync::Arc;
use std::time::Duration;

use starling_backend::job_files::{FolderUse, JobFiles, measure_folders};
use starling_core::LOW_DISK_ROOM;
use starling_data::Store;
use starling_driver::CoreHandle;
use starling_host::task::spawn_blocking;
use starling_model::files::disk_share::LEFT_FREE_MAX;
use starling_protocol::Input;
use starling_protocol::data::DataEvent;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

/// The pause between two measurements while trees come and go, and the further pause while none do.
const BUSY_PAUSE: Duration = Duration::from_millis(100);
const IDLE_PAUSE: Duration = Duration::from_secs(2);
/// Adding up a large cache takes a while, so the pause is at least this many times as long.
const PAUSE_PER_WORK: u32 = 50;
/// The folders are measured again when the room has changed by one part in this many.
const NOTABLE_CHANGE: u64 = 16;
/// While little room is left, they are also measured this often.
const WALK_EVERY: Duration = Duration::from_secs(10);
/// The further pause ends before jobs could fill the disk at this rate.
const BYTES_PER_MILLISECOND: u64 = 4 << 20;

/// The last measurement of the attempts' folders, which can hold millions of files.
#[derive(Default)]
struct Folders {
    found: FolderUse,
    /// The room at that time, and when the next one is due if that is little.
    last: Option<(u64, Instant)>,
}

impl Folders {
    async fn update(&mut self, files: &Arc<JobFiles>, room: u64) {
        let (begun, lacking) = (Instant::now(), LOW_DISK_ROOM.0.saturating_sub(room));
        let is_stale = self.last.is_none_or(|(then, due)| {
            room.abs_diff(then) > then / NOTABLE_CHANGE || (lacking > 0 && begun >= due)
        });
        // With this much room, no tenant is near the end of its share.
        if room >= 2 * LEFT_FREE_MAX.0 {
            *self = Self::default();
        } else if is_stale {
            let files = files.clone();
            self.found = spawn_blocking(move || measure_folders(&files, lacking)).await.unwrap_or_default();
            self.last = Some((room, begun + WALK_EVERY.max(begun.elapsed() * PAUSE_PER_WORK)));
        }
    }
}

/// Runs until it is dropped. `changed` says that a tree has come or gone.
pub async fn measure(store: Store, files: Arc<JobFiles>, core: CoreHandle, changed: Arc<Notify>) {
    let mut folders = Folders::default();
    loop {
        let store = store.clone();
        let timed = move || {
            let begun = Instant::now();
            store.room(LEFT_FREE_MAX.0).map(|room| (room, begun.elapsed()))
        };
        let (mut pause, mut idle) = (BUSY_PAUSE, IDLE_PAUSE);
        // A disk that cannot be measured keeps its last figure.
        if let Ok(Ok((room, took))) = spawn_blocking(timed).await {
            folders.update(&files, room).await;
            let FolderUse { attempts, expendable } = &folders.found;
            let room = room.saturating_add(*expendable);
            core.input(Input::Data(DataEvent::DiskRoom(room))).await;
            core.input(Input::Data(DataEvent::FolderSizes(attempts.clone()))).await;
            pause = (took * PAUSE_PER_WORK).clamp(BUSY_PAUSE, IDLE_PAUSE);
            idle = idle.min(Duration::from_millis(room / BYTES_PER_MILLISECOND));
        }
        sleep(pause).await;
        let _ = timeout(idle, changed.notified()).await;
    }
}
