//! A lock on a file that ends when it is dropped.

use std::fs::File;

use rustix::fs::{FlockOperation, flock};

/// A file whose `flock` this process holds.
///
/// Closing the file would not be enough to release the lock. A child that another thread has forked shares the open file
/// until it executes its program, and would keep the lock for that long.
#[derive(Debug)]
pub struct FileLock(pub File);

impl Drop for FileLock {
    fn drop(&mut self) {
        // If this fails, closing the file still releases the lock.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lock_ends_although_another_descriptor_shares_it() {
        let folder = tempfile::tempdir().expect("a folder");
        let lock = || {
            let file = File::open(folder.path()).expect("opens");
            flock(&file, FlockOperation::NonBlockingLockExclusive).map(|()| FileLock(file))
        };
        let held = lock().expect("it is free");
        let _as_in_a_forked_child = held.0.try_clone().expect("a copy");
        assert!(lock().is_err());
        drop(held);
        lock().expect("it is free again");
    }
}
