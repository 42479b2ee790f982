//! The queueing policy of one cluster. It turns requests and running attempts into decisions, and knows nothing of peers.
//!
//! The caller tells `Scheduler` what waits, what runs and what has ended. `decide` then says what starts where, which
//! attempts are preempted for which request, and why. The caller supplies the time and the keys: a cluster uses attempts as
//! keys, and a simulation uses numbers.
//!
//! A key is either waiting or running, never both. A grant allocates all of its ranks at once, and takes effect in the
//! allocation table before the caller hears of it, so no capacity is granted twice.
//!
//! | file | what |
//! |---|---|
//! | `config` | the settings |
//! | `request` | what waits and what runs, and the steps between the two |
//! | `pass` | one pass over the queue, and its decisions |
//! | `buffer` | GPUs that are kept free for urgent and returning jobs |
//! | `order` | priority, then the turn of tenants, then that of submitters, then age |
//! | `fair` | what tenants used, decaying, by weight |
//! | `turns` | what each submitter of a tenant holds |
//! | `caps` | the operator's limits on what a tenant holds |
//! | `nodes` | which nodes and GPUs: least fragmentation, tightest set |
//! | `racks` | the same for gangs that must stay within racks |
//! | `backfill` | the reservation of what does not fit, and what may run before it |
//! | `drain` | which nodes are emptied when no end is known, and what that costs |
//! | `obstacles` | which attempts are worth moving out of a gang's way |
//! | `preempt` | victims |
//! | `earmark` | preemption in two phases, for jobs that need several clusters |
//! | `promised` | capacity that is promised to a tenant for a time |
//! | `outlook` | places and start estimates |
//! | `elsewhere` | what other clusters keep for whom |
//! | `native` | which requests may wait in the queue of a scheduler below |
//! | `stand` | what a request lacks now |
//!
//! **Bounds.** One pass examines `depth` requests, and tries each kind of request that does not fit only once. Adding a
//! request costs one try, and a try examines the nodes that have enough whole GPUs. At most `RESERVATIONS_MAX` requests,
//! with disjoint GPU models, have a backfill reservation. Finding one copies the allocation table ("books") a logarithmic
//! number of times.

pub mod backfill;
mod buffer;
pub mod caps;
mod config;
pub mod drain;
mod earmark;
pub mod elsewhere;
#[cfg(test)]
mod elsewhere_tests;
pub mod fair;
mod native;
pub mod nodes;
pub mod obstacles;
pub mod order;
pub mod outlook;
mod pass;
pub mod preempt;
pub mod promised;
pub mod racks;
mod request;
mod retries;
pub mod stand;
#[cfg(test)]
mod tests;
mod turns;

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Instant, Span};
use starling_model::Resources;
use starling_model::report::NodeCapacity;
use starling_model::resources::gpu_share::{GpuShare, SharingByModel};
use starling_model::resources::topology::Topology;

use self::backfill::Reservation;
use self::caps::CapTable;
pub use self::config::Config;
use self::drain::Hold;
use self::earmark::Earmark;
use self::elsewhere::Elsewhere;
use self::fair::Accounts;
use self::nodes::Mix;
use self::order::Queue;
use self::outlook::MeanRuntime;
use self::pass::Pass;
pub use self::pass::{Decision, Why};
use self::promised::PromiseTable;
use self::request::Waiting;
pub use self::request::{Request, Running};
use self::turns::Submitters;
use crate::books::{Books, Held, Need, NodeShare};

/// The most requests that have a backfill reservation at once. Their GPU models are disjoint.
pub const RESERVATIONS_MAX: usize = 4;
/// The time allowed between a grant and the start of its attempt, when a job must end by a deadline.
const SLACK: Span = Span::secs(10);

/// The state of the tenants' guaranteed shares, which decides who may reclaim GPUs from whom.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standings<K> {
    /// The unused part of each tenant's guarantee, in GPUs. Every tenant with a guarantee is listed.
    pub owns: BTreeMap<String, u64>,
    /// GPUs that a tenant holds beyond its guaranteed ones.
    pub borrowed: BTreeMap<String, u64>,
    /// The attempts that run on borrowed GPUs, and may be preempted to reclaim them.
    pub loans: BTreeSet<K>,
}

impl<K> Default for Standings<K> {
    fn default() -> Self {
        Self { owns: BTreeMap::new(), borrowed: BTreeMap::new(), loans: BTreeSet::new() }
    }
}

/// A preemption that is under way.
#[derive(Debug, Clone)]
struct PendingPreemption<K> {
    until: Instant,
    victims: Vec<K>,
}

/// One cluster's queue and allocation table. `K` identifies a request, and later its attempt.
#[derive(Debug, Clone)]
pub struct Scheduler<K> {
    config: Config,

    // The cluster's capacity, and who holds it.
    books: Books,
    /// The GPU topology of each node group.
    topologies: Vec<Topology>,
    running: BTreeMap<K, Running>,
    /// The tenants' advance reservations.
    promised: PromiseTable,

    // The queue.
    waiting: BTreeMap<K, Waiting>,
    /// The order of the keys in `waiting`.
    queue: Queue<K>,
    /// The number of waiting ranks with each need.
    queued_needs: BTreeMap<Need, u64>,
    /// The requests that go first within their priority, because another part of their job has had its turn.
    first: BTreeSet<K>,
    /// The waiting requests of jobs that ran before, here or elsewhere.
    returning: BTreeSet<K>,
    /// The nodes on which the jobs of waiting requests have failed.
    avoided: BTreeMap<K, Vec<Vec<u32>>>,

    // Fair share and preemption.
    accounts: Accounts,
    submitters: Submitters,
    caps: CapTable<K>,
    standings: Standings<K>,
    /// The requests whose victims are stopping. They go first within their priority until the pin expires.
    pinned: BTreeMap<K, PendingPreemption<K>>,
    /// The capacity that is set aside for jobs that need several clusters, the oldest first.
    earmarks: Vec<Earmark<K>>,

    // Backfill, as of the last pass.
    reservations: Vec<Reservation<K>>,
    /// The nodes that are held for requests with no known start.
    kept: BTreeMap<K, Hold>,
    /// The nodes that other clusters hold for such requests.
    elsewhere: Elsewhere<K>,
    /// The requests that have no nodes held here, because requests at other clusters come first.
    yielding: BTreeSet<K>,
    /// The requests that count as first in line, but have no reservation.
    heads: Vec<K>,
    /// The request that waits for enough free GPUs outside the buffer, with its priority.
    buffer_waits: Option<(K, u8)>,

    // Statistics and caches.
    mix: Mix,
    mean: MeanRuntime,
    /// The needs that have not fitted since capacity last grew, each with the fewest ranks that failed.
    misses: BTreeMap<Need, u32>,
    /// The counter behind [`Self::changes`].
    changes: u64,
    /// The number of full passes so far.
    passes: u64,
}

impl<K: Copy + Ord> Default for Scheduler<K> {
    fn default() -> Self {
        Self::new(&[], Config::default())
    }
}

impl<K: Copy + Ord> Scheduler<K> {
    /// A scheduler with all nodes free and an empty queue.
    pub fn new(nodes: &[NodeCapacity], config: Config) -> Self {
        let books = Books::new(nodes);
        let of = |group: &String| config.topologies.get(group).cloned().unwrap_or_default();
        Self {
            topologies: books.groups().iter().map(of).collect(),
            accounts: Accounts::new(config.half_life, config.weights.clone()),
            books,
            config,
            queue: Queue::default(),
            submitters: Submitters::default(),
            caps: CapTable::default(),
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            reservations: Vec::new(),
            pinned: BTreeMap::new(),
            first: BTreeSet::new(),
            earmarks: Vec::new(),
            mix: Mix::default(),
            mean: MeanRuntime::default(),
            standings: Standings::default(),
            returning: BTreeSet::new(),
            avoided: BTreeMap::new(),
            misses: BTreeMap::new(),
            queued_needs: BTreeMap::new(),
            promised: PromiseTable::default(),
            elsewhere: Elsewhere::default(),
            kept: BTreeMap::new(),
            yielding: BTreeSet::new(),
            heads: Vec::new(),
            buffer_waits: None,
            changes: 0,
            passes: 0,
        }
    }

    /// Replaces the nodes. `others` is the capacity that is used outside Starling. Running attempts keep their
    /// allocations, on the nodes that `placed` gives for them.
    pub fn renew(&mut self, nodes: &[NodeCapacity], others: &[Held], placed: &BTreeMap<K, Vec<u32>>) {
        self.empty_earmarks();
        let mut books = self.books.renewed(nodes);
        let of = |group: &String| self.config.topologies.get(group).cloned().unwrap_or_default();
        self.topologies = books.groups().iter().map(of).collect();
        for held in others {
            books.hold(held);
        }
        // If not all fit, those that really have nodes must get the GPUs. Otherwise these would seem free once an offer lapses.
        let mut holders: Vec<_> = self.running.iter_mut().collect();
        holders.sort_by_cached_key(|(key, r)| {
            let is_short = r.shares.iter().any(|share| share.gpus.len() < r.request.need.gpus as usize);
            (!placed.contains_key(key), is_short)
        });
        for (key, r) in holders {
            if let Some(at) = placed.get(key).filter(|at| at.len() == r.shares.len()) {
                for (share, node) in r.shares.iter_mut().zip(at) {
                    share.node = *node;
                }
            }
            // After a restart, the cluster's units were not known when the attempt was recovered.
            let share = r.request.need.share.zip(r.shares.first());
            if let Some(milli) = share.and_then(|(share, at)| books.occupied_by(share, at.node)) {
                r.request.need.milli = milli;
            }
            books.retake(&mut r.shares, &r.request.need);
        }
        self.books = books;
        self.refill_earmarks();
        self.misses.clear();
        self.reservations.clear();
        self.changes += 1;
        self.promises_on(nodes);
    }

    /// Frees the GPUs of an attempt that has not started, if it lacks some on a node where another never ends by itself.
    /// No node is drained to wait for such an end.
    #[doc(hidden)]
    pub fn free_behind_endless(&mut self, key: &K) {
        let Some(Running { shares, request, .. }) = self.running.get(key) else { return };
        let endless = || self.running.iter().filter(|(other, r)| r.endless && *other != key);
        let is_stuck = |share: &NodeShare| {
            share.gpus.len() < request.need.gpus as usize
                && endless().flat_map(|(_, r)| &r.shares).any(|theirs| theirs.node == share.node)
        };
        if !shares.iter().any(is_stuck) {
            return;
        }
        let held = shares.clone();
        let need = request.need.clone();
        let mut without = held.clone();
        for share in &mut without {
            share.gpus.clear();
        }
        self.change_books(|books| {
            books.give(&held, &need);
            books.take(&without, &need);
        });
        self.running.entry(*key).and_modify(|r| r.shares = without);
    }

    /// Keeps exactly these GPUs from new requests. An attempt that holds one of them keeps it.
    pub fn withhold_gpus(&mut self, gpus: &[NodeShare]) {
        self.change_books(|books| books.withhold(gpus));
    }

    /// See [`Books::restrict`].
    pub fn restrict(&mut self, cordoned: &[u32], degraded: &[u32]) {
        self.change_books(|books| books.restrict(cordoned, degraded));
    }

    fn change_books(&mut self, change: impl FnOnce(&mut Books)) {
        self.empty_earmarks();
        change(&mut self.books);
        self.refill_earmarks();
        self.misses.clear();
        self.reservations.clear();
        self.changes += 1;
    }

    /// See [`Books::need`].
    pub fn need(&self, resources: &Resources) -> Need {
        self.books.need(resources)
    }
    /// See [`Books::need_of`].
    pub fn need_of(&self, resources: &Resources, share: Option<GpuShare>) -> Need {
        self.books.need_of(resources, share)
    }
    /// See [`Books::describe`].
    pub fn describe(&mut self, sharing: SharingByModel, repeats: &[u32]) {
        self.books.describe(sharing, repeats);
    }
    /// The allocation table.
    pub fn books(&self) -> &Books {
        &self.books
    }
    /// The queue's settings.
    pub fn config(&self) -> &Config {
        &self.config
    }
    /// The grants and attempts that hold capacity.
    pub fn running(&self) -> &BTreeMap<K, Running> {
        &self.running
    }
    /// A counter that rises whenever a waiting request's position or expected start may have changed. Otherwise they
    /// change only as usage decays.
    pub fn changes(&self) -> u64 {
        self.changes
    }
    /// The number of full passes over the queue so far.
    pub fn passes(&self) -> u64 {
        self.passes
    }
    /// The number of waiting requests.
    pub fn waiting_count(&self) -> usize {
        self.waiting.len()
    }
    /// Whether this request is waiting.
    pub fn waits_for(&self, key: &K) -> bool {
        self.waiting.contains_key(key)
    }
    /// The backfill reservations, as of the last pass.
    pub fn reservations(&self) -> &[Reservation<K>] {
        &self.reservations
    }
    /// Whether this request blocks others, so that one of them may start or get a reservation once it is gone.
    pub fn in_front(&self, key: &K) -> bool {
        self.reservations.iter().any(|r| r.key == *key)
            || self.pinned.contains_key(key)
            || self.has_earmark(key)
            || self.heads.contains(key)
            || self.caps.is_kept_for(key)
            || self.buffer_waits.is_some_and(|(k, _)| k == *key)
    }
    /// Whether this request could get a backfill reservation if it were first in line, because no other request for its
    /// models has one.
    pub fn may_be_kept_for(&self, key: &K) -> bool {
        let need = self.waiting.get(key).map(|w| &w.request.need);
        need.is_some_and(|need| self.may_reserve(need, &Pass::default()))
    }
    /// The waiting requests for which attempts are being preempted, or are earmarked to be.
    pub fn pinned(&self) -> impl Iterator<Item = &K> {
        self.pinned.keys().chain(self.earmarks.iter().map(|e| &e.key))
    }
    /// Tenants' usage.
    pub fn accounts(&self) -> &Accounts {
        &self.accounts
    }
    /// The mix of requests that nodes are chosen for. A simulation may set one that it knows beforehand.
    pub fn mix_mut(&mut self) -> &mut Mix {
        &mut self.mix
    }
    /// All waiting requests, in the order in which a pass considers them.
    pub fn in_order(&self, now: Instant) -> impl Iterator<Item = K> + '_ {
        let share = |key: &K| self.waiting.get(key).map_or(0.0, |w| w.share);
        let pinned = self.pinned.keys().chain(&self.first).filter(|k| self.waiting.contains_key(k)).copied();
        let mut pinned: Vec<(u8, K)> =
            pinned.map(|k| (self.waiting.get(&k).map_or(0, |w| w.request.priority), k)).collect();
        pinned.sort_unstable_by(|a, b| a.cmp(b).reverse());
        pinned.dedup();
        let mut rest = self.queue.in_order_with(&self.accounts, &self.submitters, now, share).peekable();
        let mut first = pinned.into_iter().peekable();
        std::iter::from_fn(move || {
            while rest.peek().is_some_and(|k| self.pinned.contains_key(k) || self.first.contains(k)) {
                rest.next();
            }
            let mut of_rest = || rest.peek().and_then(|k| self.waiting.get(k)).map(|w| w.request.priority);
            match first.peek() {
                Some((p, _)) if of_rest().is_none_or(|r| *p >= r) => first.next().map(|(_, k)| k),
                _ => rest.next(),
            }
        })
    }
    /// An upper bound on the queue position of a request with this priority, which needs no scan of the queue.
    pub fn place_at_most(&self, priority: u8) -> usize {
        self.queue.at_least(priority).saturating_sub(1)
    }

    /// Puts exactly these requests first of their priority. Returns whether one of them is new there.
    #[doc(hidden)]
    pub fn put_first(&mut self, keys: BTreeSet<K>) -> bool {
        let new = !keys.is_subset(&self.first);
        self.changes += u64::from(keys != self.first);
        self.first = keys;
        new
    }
    /// Replaces the state of the guaranteed shares.
    pub fn set_standings(&mut self, standings: Standings<K>) {
        self.changes += u64::from(self.standings != standings);
        self.standings = standings;
    }
    /// Sets a tenant's fair-share weight in thousandths, unless the configuration gives one.
    pub fn set_weight(&mut self, tenant: &str, milli: u32) {
        if !self.config.weights.contains_key(tenant) {
            self.changes += u64::from(self.accounts.set_weight(tenant, milli));
        }
    }
    /// Restores the usage that a tenant had before a restart.
    pub fn restore_usage(&mut self, tenant: &str, used: f64, now: Instant) {
        self.accounts.restore(tenant, used, now);
    }
}
