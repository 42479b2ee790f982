//! Answers the commits that wait for the guard (the attempt's supervisor) to read the job's output, so that the
//! metrics which were printed before a commit go with its snapshot.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

use starling_base::lock;
use starling_spool::FlushRequests;

use super::SampleRecorder;
use crate::guard::checkpoints::SpoolShare;

/// The guard's side of a commit's wait.
pub(crate) struct Flusher {
    share: SpoolShare,
    shared: Arc<SampleRecorder>,
    is_enabled: bool,
    /// None while it is disabled, or if the spool's file system has no FIFOs. Commits then do not wait.
    requests: Option<FlushRequests>,
}

impl Flusher {
    pub(super) fn new(share: SpoolShare, shared: Arc<SampleRecorder>) -> Self {
        let mut flusher = Self { share, shared, is_enabled: false, requests: None };
        flusher.set_enabled(true);
        flusher
    }

    /// Sets whether commits wait for the guard.
    pub fn set_enabled(&mut self, is_enabled: bool) {
        if std::mem::replace(&mut self.is_enabled, is_enabled) == is_enabled {
            return;
        }
        self.requests =
            if is_enabled { self.share.spool.flush_requests(self.share.first).ok() } else { None };
    }

    /// A descriptor that is readable while a commit waits.
    pub fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.requests.as_ref().map(AsFd::as_fd)
    }

    /// The number of commits that wait.
    pub fn waiting(&self) -> u64 {
        self.requests.as_ref().map_or(0, FlushRequests::count)
    }

    /// Publishes new reports, and lets so many commits go on. Count them first, then read the output, then call this.
    pub fn flush(&self, count: u64) {
        let Some(requests) = &self.requests else { return };
        // No commit waits for the network. The sampling thread sends the samples once it sees the snapshot.
        if self.shared.line.is_none() {
            let has_new_reports = lock(&self.shared.recording).has_new_reports;
            if has_new_reports {
                self.shared.publish(false);
            } else {
                // The sampling thread may be in the middle of publishing them.
                drop(lock(&self.shared.is_closed));
            }
        }
        requests.answer(count);
    }
}
