//! Fetches a tree from the first holder that can give it, once however many callers want it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, Weak};

use starling_base::{PeerName, TreeId};
use starling_data::{Error, ErrorKind, Hold, Limits, Progress, Result, Store};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::lock;
use super::metrics::Metrics;
use super::routes::Routes;

const FETCHES_MAX: usize = 32;

/// What the callers for one tree share.
#[derive(Default)]
struct Fetch {
    /// Callers take turns. It holds the last failure, which also answers those who waited for it.
    turn: tokio::sync::Mutex<Option<Failure>>,
    progress: Mutex<Option<Progress>>,
}

struct Failure {
    at: Instant,
    from: Vec<PeerName>,
    error: Error,
}

pub(super) struct Fetcher {
    store: Store,
    routes: Arc<Routes>,
    metrics: Metrics,
    fetches: Mutex<HashMap<TreeId, Weak<Fetch>>>,
    running: Semaphore,
}

impl Fetcher {
    pub fn new(store: Store, routes: Arc<Routes>, metrics: Metrics) -> Self {
        Self { store, routes, metrics, fetches: Mutex::default(), running: Semaphore::new(FETCHES_MAX) }
    }

    pub async fn fetch(&self, tree: TreeId, from: Vec<PeerName>) -> Result<Hold> {
        let (asked, fetch) = (Instant::now(), self.join(tree));
        let mut last = fetch.turn.lock().await;
        if let Some(hold) = self.store.hold(tree) {
            return Ok(hold);
        }
        if let Some(failure) = &*last
            && failure.at > asked
            && from.iter().all(|peer| failure.from.contains(peer))
        {
            return Err(failure.error.clone());
        }
        let _running = self.running.acquire().await;
        self.try_holders(tree, &from, &fetch).await.inspect_err(|error| {
            self.metrics.failed_fetches.inc();
            *last = Some(Failure { at: Instant::now(), from, error: error.clone() });
        })
    }

    pub fn progress(&self, tree: TreeId) -> Option<Progress> {
        let fetch = lock(&self.fetches).get(&tree)?.upgrade()?;
        *lock(&fetch.progress)
    }

    fn join(&self, tree: TreeId) -> Arc<Fetch> {
        let mut fetches = lock(&self.fetches);
        fetches.retain(|_, fetch| fetch.strong_count() > 0);
        let fetch = fetches.get(&tree).and_then(Weak::upgrade).unwrap_or_default();
        fetches.insert(tree, Arc::downgrade(&fetch));
        fetch
    }

    /// Each holder continues where the one before it failed.
    async fn try_holders(&self, tree: TreeId, from: &[PeerName], fetch: &Arc<Fetch>) -> Result<Hold> {
        let mut failures = Vec::new();
        for peer in from {
            let fetch = fetch.clone();
            let report = move |progress| *lock(&fetch.progress) = Some(progress);
            // The limits were applied where the tree entered the mesh.
            match self.routes.remote(peer).fetch(tree, &self.store, Limits::NONE, report).await {
                Ok((hold, transfer)) => {
                    self.metrics.fetches.inc();
                    self.metrics.fetched_bytes.inc_by(transfer.content_bytes);
                    return Ok(hold);
                }
                Err(error) if error.kind == ErrorKind::DiskFull => return Err(error),
                Err(error) => failures.push((peer.clone(), error)),
            }
        }
        Err(from_nobody(tree, &failures))
    }
}

/// Names every holder's failure. The kind is `NotFound` only if all of them said so.
pub(super) fn from_nobody(tree: TreeId, failures: &[(PeerName, Error)]) -> Error {
    let kind = failures.iter().map(|(_, error)| error.kind).find(|kind| *kind != ErrorKind::NotFound);
    let causes: Vec<String> = failures.iter().map(|(peer, error)| format!("{peer}: {error}")).collect();
    let causes = if causes.is_empty() { "no other peer holds it".to_owned() } else { causes.join("; ") };
    Error::new(kind.unwrap_or(ErrorKind::NotFound), format!("cannot get tree {tree:.12}: {causes}"))
}
