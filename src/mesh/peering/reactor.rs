//! The commit thread, which runs all that a change to a record passes through: the API's connections, the core (the
//! scheduling state machine) and QUIC. Their tasks wake each other without a system call. Nothing here may block or
//! compute for long, the bodies of streamed answers included: pages, lists, gossip and backends stay in the *pool*, the
//! runtime that the peer was started in.
//!
//! Why, and what it costs: docs/development/decisions/12-commit-thread.md.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

/// Name of its threads.
pub const THREAD: &str = "reactor";

/// The thread. Dropping this ends its tasks, and waits for that.
pub struct Reactor {
    handle: Handle,
    runtime: Option<Runtime>,
}

impl Reactor {
    /// Fails where the system gives no more descriptors.
    pub fn start() -> io::Result<Self> {
        // The runtime is of the multi-thread kind, so that `block_in_place` can pass the other tasks on to a fresh
        // thread.
        let runtime =
            Builder::new_multi_thread().worker_threads(1).thread_name(THREAD).enable_all().build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// The handle with which to start tasks and open sockets on this thread.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for Reactor {
    fn drop(&mut self) {
        // The drop must wait, because a task may hold the last reference to the store, which must be closed before the
        // process ends. It waits on another thread, because tokio lets no thread that runs tasks wait for a runtime.
        let runtime = self.runtime.take();
        std::thread::scope(|scope| drop(scope.spawn(|| drop(runtime))));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn what_its_tasks_held_is_let_go_when_it_is_dropped() {
        let reactor = Reactor::start().expect("starts");
        let held = Arc::new(());
        let theirs = held.clone();
        reactor.handle().spawn(async move {
            std::future::pending::<()>().await;
            drop(theirs);
        });
        drop(reactor);
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
