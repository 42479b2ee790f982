//! What imports and exports share: a bound on buffered bytes, and progress reports.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use starling_data::{Progress, Result};
use starling_os::task;
use tokio::sync::{Semaphore, SemaphorePermit};

/// How many objects one transfer moves at once.
pub(crate) const OBJECTS_AT_ONCE: usize = 16;
/// How many ranges or parts of one object it moves at once.
pub(crate) const PARTS_AT_ONCE: usize = 8;
const BUFFERED_MIB: u32 = 32;

/// The state that the requests of one import or export share.
pub(crate) struct Transfer<'a> {
    buffers: Semaphore,
    done: AtomicU64,
    total: u64,
    report: &'a (dyn Fn(Progress) + Send + Sync),
}

impl<'a> Transfer<'a> {
    pub fn new(total: u64, report: &'a (dyn Fn(Progress) + Send + Sync)) -> Self {
        report(Progress { done: 0, total });
        Self { buffers: Semaphore::new(BUFFERED_MIB as usize), done: 0.into(), total, report }
    }

    /// Waits until this many bytes may be buffered. A buffer larger than the bound waits until it is the only one.
    pub async fn room(&self, bytes: u64) -> Option<SemaphorePermit<'_>> {
        self.buffers.acquire_many(bytes.div_ceil(1 << 20).min(BUFFERED_MIB.into()) as u32).await.ok()
    }

    pub fn advance(&self, bytes: u64) {
        (self.report)(Progress { done: self.done.fetch_add(bytes, Relaxed) + bytes, total: self.total });
    }
}

/// Runs file I/O off the async threads.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    task::spawn_blocking(work).await?
}
