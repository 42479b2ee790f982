//! Prompts the guards (supervisor processes) of one attempt to ask their peer at once, without waking the connections
//! of any other attempt.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use starling_base::lock;
use starling_protocol::api::AttemptKey;
use tokio::sync::watch;

/// The attempts that have a connected guard. Its clones are handles on the same set.
#[derive(Clone, Default)]
pub struct Wakes(Arc<Mutex<BTreeMap<AttemptKey, watch::Sender<()>>>>);

/// One connection's interest in an attempt.
pub(crate) struct Sleeper {
    pub key: AttemptKey,
    wakes: Wakes,
    woken: watch::Receiver<()>,
}

impl Wakes {
    /// Wakes the attempt's connected guards. A guard that is not connected asks by itself.
    pub fn wake(&self, key: AttemptKey) {
        if let Some(sleepers) = lock(&self.0).get(&key) {
            sleepers.send_replace(());
        }
    }

    pub(crate) fn listen(&self, key: AttemptKey) -> Sleeper {
        let woken = lock(&self.0).entry(key).or_default().subscribe();
        Sleeper { key, wakes: self.clone(), woken }
    }
}

impl Sleeper {
    /// Waits for a wake-up since the last call. Without a sleeper, it waits for ever.
    pub async fn woken(sleeper: &mut Option<Self>) {
        if let Some(sleeper) = sleeper
            && sleeper.woken.changed().await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}

impl Drop for Sleeper {
    fn drop(&mut self) {
        let mut all = lock(&self.wakes.0);
        // The receiver goes under the lock, so that the last of two sleepers knows that it is the last.
        self.woken = watch::channel(()).1;
        if all.get(&self.key).is_some_and(watch::Sender::is_closed) {
            all.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::conformance::key;

    #[test]
    fn only_the_attempts_own_connections_are_woken_and_none_is_kept() {
        let wakes = Wakes::default();
        let mut sleepers = [1, 1, 2].map(|number| Some(wakes.listen(key(number))));
        wakes.wake(key(1));
        let mut woken = || sleepers.each_mut().map(|one| Sleeper::woken(one).now_or_never().is_some());
        assert_eq!([woken(), woken()], [[true, true, false], [false; 3]]);
        drop(sleepers);
        assert!(lock(&wakes.0).is_empty());
    }
}
