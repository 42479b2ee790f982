//! Orders the waiting requests: by priority, then by the tenant with the least weighted usage, then by age.
//!
//! Tenants take turns within a priority. Each request that a pass visits is charged as if it had started, so the next turn
//! goes to another tenant if that tenant now has less usage. Decaying usage needs no re-sorting: each tenant's requests are
//! kept in order of age, and a pass merges these lists only as far as it looks. If a tenant's submitters take turns, each
//! has a list of its own, and these are merged in the same way.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, btree_set};

use starling_base::Instant;

use super::fair::{Accounts, Tenant};
use super::turns::{NO_SUBMITTERS, NOBODY, Submitter, Submitters, Turn};

/// The start of a request's wait, and its key.
type Entry<K> = (i64, K);
/// One tenant's requests of one priority, by submitter and age.
type TenantQueue<K> = BTreeMap<Submitter, BTreeSet<Entry<K>>>;

/// All waiting requests.
#[derive(Debug, Clone)]
pub struct Queue<K> {
    classes: BTreeMap<Reverse<u8>, BTreeMap<Tenant, TenantQueue<K>>>,
    counts: BTreeMap<u8, usize>,
}

impl<K> Default for Queue<K> {
    fn default() -> Self {
        Self { classes: BTreeMap::new(), counts: BTreeMap::new() }
    }
}

impl<K: Copy + Ord> Queue<K> {
    /// Adds a request.
    pub fn insert(&mut self, priority: u8, tenant: Tenant, since: i64, key: K) {
        self.insert_for(priority, tenant, NOBODY, (since, key));
    }

    pub(super) fn insert_for(&mut self, priority: u8, tenant: Tenant, submitter: Submitter, entry: Entry<K>) {
        let lines = self.classes.entry(Reverse(priority)).or_default().entry(tenant).or_default();
        if lines.entry(submitter).or_default().insert(entry) {
            *self.counts.entry(priority).or_default() += 1;
        }
    }

    /// Removes a request.
    pub fn remove(&mut self, priority: u8, tenant: Tenant, since: i64, key: K) {
        self.remove_for(priority, tenant, NOBODY, (since, key));
    }

    pub(super) fn remove_for(&mut self, priority: u8, tenant: Tenant, submitter: Submitter, entry: Entry<K>) {
        let Some(class) = self.classes.get_mut(&Reverse(priority)) else { return };
        let Some(lines) = class.get_mut(&tenant) else { return };
        let Some(line) = lines.get_mut(&submitter) else { return };
        if line.remove(&entry)
            && let Some(n) = self.counts.get_mut(&priority)
        {
            *n -= 1;
            if *n == 0 {
                self.counts.remove(&priority);
            }
        }
        if line.is_empty() {
            lines.remove(&submitter);
        }
        if lines.is_empty() {
            class.remove(&tenant);
        }
        if class.is_empty() {
            self.classes.remove(&Reverse(priority));
        }
    }

    /// One tenant's requests, by priority and age.
    pub fn of(&self, tenant: Tenant) -> impl Iterator<Item = K> + '_ {
        self.in_turns(tenant, &NO_SUBMITTERS, |_| 0.0)
    }

    /// One tenant's requests, by priority, turn and age.
    pub(super) fn in_turns<'a>(
        &'a self,
        tenant: Tenant,
        submitters: &'a Submitters,
        share: impl Fn(&K) -> f64 + Copy + 'a,
    ) -> impl Iterator<Item = K> + 'a {
        self.classes.values().filter_map(move |class| class.get(&tenant)).flat_map(move |lines| {
            let mut requests = TenantRequests::new(lines, submitters);
            std::iter::from_fn(move || Some(requests.next(&share)?.1))
        })
    }

    /// The number of waiting requests with at least this priority.
    pub fn at_least(&self, priority: u8) -> usize {
        self.counts.range(priority..).map(|(_, n)| n).sum()
    }

    /// All requests in order, computed lazily. `share` gives the part of the cluster that a request would hold.
    pub fn in_order<'a>(
        &'a self,
        accounts: &'a Accounts,
        now: Instant,
        share: impl Fn(&K) -> f64 + 'a,
    ) -> impl Iterator<Item = K> + 'a {
        self.in_order_with(accounts, &NO_SUBMITTERS, now, share)
    }

    /// Like [`Self::in_order`], for a queue whose requests may have submitters.
    pub(super) fn in_order_with<'a>(
        &'a self,
        accounts: &'a Accounts,
        submitters: &'a Submitters,
        now: Instant,
        share: impl Fn(&K) -> f64 + 'a,
    ) -> impl Iterator<Item = K> + 'a {
        let mut classes = self.classes.values();
        let mut extra: BTreeMap<Tenant, f64> = BTreeMap::new();
        let mut heap: BinaryHeap<TenantTurn<'a, K>> = BinaryHeap::new();
        std::iter::from_fn(move || {
            while heap.is_empty() {
                for (tenant, lines) in classes.next()? {
                    let level = accounts.level(*tenant, now) + extra.get(tenant).copied().unwrap_or_default();
                    let mut rest = TenantRequests::new(lines, submitters);
                    let Some(first) = rest.next(&share) else { continue };
                    heap.push(TenantTurn { level, first, tenant: *tenant, rest });
                }
            }
            let mut turn = heap.pop()?;
            let key = turn.first.1;
            // The last remaining tenant competes with nobody, so its charge need not be computed.
            let alone = heap.is_empty() && classes.len() == 0;
            let step = if alone { 0.0 } else { accounts.step(turn.tenant, share(&key)) };
            *extra.entry(turn.tenant).or_default() += step;
            if let Some(next) = turn.rest.next(&share) {
                turn.first = next;
                turn.level += step;
                heap.push(turn);
            }
            Some(key)
        })
    }
}

/// The requests of a [`TenantQueue`] that a pass has not visited yet.
enum TenantRequests<'a, K> {
    ByAge(btree_set::Iter<'a, Entry<K>>),
    InTurns {
        /// Each submitter's standing and next request, and the position of its further requests in `rests`.
        heap: BinaryHeap<Reverse<(Turn, Entry<K>, usize)>>,
        rests: Vec<btree_set::Iter<'a, Entry<K>>>,
        visited: u64,
    },
}

impl<'a, K: Copy + Ord> TenantRequests<'a, K> {
    fn new(lines: &'a TenantQueue<K>, submitters: &Submitters) -> Self {
        if lines.len() == 1
            && let Some(only) = lines.values().next()
        {
            return Self::ByAge(only.iter());
        }
        let mut heap = BinaryHeap::new();
        let mut rests = Vec::new();
        for (submitter, line) in lines {
            let mut rest = line.iter();
            heap.extend(rest.next().map(|first| Reverse((submitters.turn(*submitter), *first, rests.len()))));
            rests.push(rest);
        }
        Self::InTurns { heap, rests, visited: 0 }
    }

    fn next(&mut self, share: &impl Fn(&K) -> f64) -> Option<Entry<K>> {
        match self {
            Self::ByAge(rest) => rest.next().copied(),
            Self::InTurns { heap, rests, visited } => {
                let Reverse((turn, first, at)) = heap.pop()?;
                *visited += 1;
                if let Some(next) = rests.get_mut(at).and_then(Iterator::next) {
                    heap.push(Reverse((turn.after(share(&first.1), *visited), *next, at)));
                }
                Some(first)
            }
        }
    }
}

/// A tenant's next request, as a heap entry. The lowest usage level, and then the oldest request, is popped first.
struct TenantTurn<'a, K> {
    level: f64,
    first: (i64, K),
    tenant: Tenant,
    rest: TenantRequests<'a, K>,
}

impl<K: Copy + Ord> Ord for TenantTurn<'_, K> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        other.level.total_cmp(&self.level).then_with(|| other.first.cmp(&self.first))
    }
}
impl<K: Copy + Ord> PartialOrd for TenantTurn<'_, K> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl<K: Copy + Ord> PartialEq for TenantTurn<'_, K> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}
impl<K: Copy + Ord> Eq for TenantTurn<'_, K> {}

#[cfg(test)]
mod tests {
    use starling_base::Span;

    use super::*;

    #[test]
    fn priority_then_turns_then_age() {
        let mut accounts = Accounts::new(Span::secs(86_400), [("b".to_owned(), 2_000)].into());
        let a = accounts.name("a", Instant(0));
        let b = accounts.name("b", Instant(0));
        let mut queue = Queue::default();
        for key in 0..4 {
            queue.insert(50, a, i64::from(key), key);
            queue.insert(50, b, 10 + i64::from(key), 10 + key);
        }
        queue.insert(75, a, 99, 99);
        queue.insert(25, b, -5, 25);
        let order: Vec<i32> = queue.in_order(&accounts, Instant(0), |_| 0.1).collect();
        // The urgent one of a counts: b goes first below it, and gets two turns for one of a.
        assert_eq!(order, [99, 10, 11, 0, 12, 13, 1, 2, 3, 25]);
        assert_eq!((queue.at_least(75), queue.at_least(50), queue.at_least(0)), (1, 9, 10));
        // Who has used much waits behind.
        accounts.hold(b, 1.0, Instant(0));
        let order: Vec<i32> = queue.in_order(&accounts, Instant(0), |_| 0.1).collect();
        assert_eq!(order[..5], [99, 0, 1, 2, 3]);
        for key in 0..4 {
            queue.remove(50, a, i64::from(key), key);
            queue.remove(50, b, 10 + i64::from(key), 10 + key);
        }
        queue.remove(50, b, 3, 3);
        assert_eq!(queue.in_order(&accounts, Instant(0), |_| 0.1).collect::<Vec<i32>>(), [99, 25]);
    }
}
