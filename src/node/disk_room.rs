//! Tells the core how much room is left for files, from which it derives the tenants' shares of this disk.

use std::sync::Arc;
use std::time::Duration;

use starling_data::Store;
use starling_driver::CoreHandle;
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

/// Runs until it is dropped. `changed` says that a tree has come or gone.
pub async fn measure(store: Store, core: CoreHandle, changed: Arc<Notify>) {
    loop {
        let store = store.clone();
        let timed = move || {
            let begun = Instant::now();
            store.room(LEFT_FREE_MAX.0).map(|room| (room, begun.elapsed()))
        };
        let mut pause = BUSY_PAUSE;
        // A disk that cannot be measured keeps its last figure.
        if let Ok(Ok((room, took))) = tokio::task::spawn_blocking(timed).await {
            core.input(Input::Data(DataEvent::DiskRoom(room))).await;
            pause = (took * PAUSE_PER_WORK).clamp(BUSY_PAUSE, IDLE_PAUSE);
        }
        sleep(pause).await;
        let _ = timeout(IDLE_PAUSE, changed.notified()).await;
    }
}
