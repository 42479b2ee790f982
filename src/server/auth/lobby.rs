//! Keeps connections that have not authenticated from taking all of the API's seats.
//!
//! Failed logins lock nothing: tokens cannot be guessed, and a lock would let anybody shut a user out. What a flood can use
//! up is connections, so the oldest unauthenticated one is closed when too many wait.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio_util::sync::CancellationToken;

/// The connections that have not yet shown valid credentials, in the order of their arrival.
pub(crate) struct Lobby {
    room: usize,
    waiting: Mutex<(u64, BTreeMap<u64, CancellationToken>)>,
}

impl Lobby {
    pub fn new(room: usize) -> Arc<Self> {
        Arc::new(Self { room, waiting: Mutex::default() })
    }

    fn waiting(&self) -> MutexGuard<'_, (u64, BTreeMap<u64, CancellationToken>)> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn enter(self: &Arc<Self>) -> Arc<Ticket> {
        let (evicted, mut waiting) = (CancellationToken::new(), self.waiting());
        if waiting.1.len() >= self.room
            && let Some((_, oldest)) = waiting.1.pop_first()
        {
            oldest.cancel();
        }
        waiting.0 += 1;
        let number = waiting.0;
        waiting.1.insert(number, evicted.clone());
        Arc::new(Ticket { lobby: self.clone(), number, left: AtomicBool::new(false), evicted })
    }
}

/// One connection's place in the lobby.
pub(crate) struct Ticket {
    lobby: Arc<Lobby>,
    number: u64,
    left: AtomicBool,
    /// Cancelled when the connection must make room.
    pub evicted: CancellationToken,
}

impl Ticket {
    /// The connection has authenticated or ended.
    pub fn leave(&self) {
        if !self.left.swap(true, Ordering::Relaxed) {
            self.lobby.waiting().1.remove(&self.number);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.leave();
    }
}
