//! Turns among the submitters of one tenant: the second level of the queue's order.
//!
//! The submitter who holds the least of the cluster goes first. Among equals, it is the one whose last start is longest
//! ago, and then the one with the fewest waiting requests. Past usage does not count, so whoever runs nothing here is
//! never behind a teammate who does. Only the requests and attempts for which the caller names a submitter take part.

use std::collections::BTreeMap;

use super::Scheduler;

/// A submitter's number in the accounts.
pub(super) type Submitter = u32;
/// Stands for the submitter of every request that names none.
pub(super) const NOBODY: Submitter = 0;
/// The number of accounts at which a new one evicts the idle account whose last start is longest ago.
const SUBMITTERS_MAX: usize = 4_096;

/// A submitter's standing. The lowest goes first.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Turn {
    /// The billionths of the cluster that the submitter holds. Integers return to exactly zero.
    held: u64,
    /// The number of the submitter's last start among all starts, or 0.
    last_start: u64,
    waiting: u32,
}

fn billionths(share: f64) -> u64 {
    (share * 1e9) as u64
}

impl Turn {
    /// The standing after a request with this share of the cluster has had the `nth` turn of a pass.
    pub(super) fn after(self, share: f64, nth: u64) -> Self {
        Self { held: self.held.saturating_add(billionths(share)), last_start: u64::MAX / 2 + nth, ..self }
    }
}

#[derive(Debug, Clone)]
struct Account {
    /// The tenant and the submitter.
    name: (String, String),
    turn: Turn,
    running: u32,
}

/// The accounts of all submitters.
#[derive(Debug, Clone, Default)]
pub(super) struct Submitters {
    by_name: BTreeMap<(String, String), Submitter>,
    accounts: BTreeMap<Submitter, Account>,
    last: Submitter,
    starts: u64,
}

/// The accounts of a queue in which nobody takes turns.
pub(super) static NO_SUBMITTERS: Submitters =
    Submitters { by_name: BTreeMap::new(), accounts: BTreeMap::new(), last: NOBODY, starts: 0 };

impl Submitters {
    fn number(&mut self, tenant: &str, name: &str) -> Submitter {
        let name = (tenant.to_owned(), name.to_owned());
        if let Some(known) = self.by_name.get(&name) {
            return *known;
        }
        if self.accounts.len() >= SUBMITTERS_MAX {
            let idle =
                self.accounts.iter().filter(|(_, account)| account.running + account.turn.waiting == 0);
            let oldest = idle.min_by_key(|(_, account)| account.turn.last_start).map(|(number, _)| *number);
            if let Some(account) = oldest.and_then(|number| self.accounts.remove(&number)) {
                self.by_name.remove(&account.name);
            }
        }
        self.last = self.last.wrapping_add(1).max(1);
        self.by_name.insert(name.clone(), self.last);
        self.accounts.insert(self.last, Account { name, turn: Turn::default(), running: 0 });
        self.last
    }

    fn of_tenant<'a>(&'a self, tenant: &'a str) -> impl Iterator<Item = &'a Account> {
        let from_there = self.by_name.range((tenant.to_owned(), String::new())..);
        from_there
            .take_while(move |((of, _), _)| of == tenant)
            .filter_map(|(_, number)| self.accounts.get(number))
    }

    /// Requests without a submitter come last. They exist beside others only while a tenant's choice spreads.
    pub(super) fn turn(&self, submitter: Submitter) -> Turn {
        self.accounts
            .get(&submitter)
            .map_or(Turn { held: u64::MAX, ..Turn::default() }, |account| account.turn)
    }

    /// Counts a request that joins the queue (1) or leaves it (-1).
    pub(super) fn count_waiting(&mut self, submitter: Submitter, change: i32) {
        if let Some(account) = self.accounts.get_mut(&submitter) {
            account.turn.waiting = account.turn.waiting.saturating_add_signed(change);
        }
    }

    pub(super) fn hold(&mut self, submitter: Submitter, share: f64) {
        if let Some(account) = self.accounts.get_mut(&submitter) {
            account.turn.held = account.turn.held.saturating_add(billionths(share));
            account.running += 1;
        }
    }

    pub(super) fn release(&mut self, submitter: Submitter, share: f64) {
        if let Some(account) = self.accounts.get_mut(&submitter) {
            account.turn.held = account.turn.held.saturating_sub(billionths(share));
            account.running = account.running.saturating_sub(1);
        }
    }

    /// Notes a start. A grant does not count, because it may be taken back.
    pub(super) fn started(&mut self, submitter: Submitter) {
        if let Some(account) = self.accounts.get_mut(&submitter) {
            self.starts += 1;
            account.turn.last_start = self.starts;
        }
    }
}

impl<K: Copy + Ord> Scheduler<K> {
    /// Says for whom a waiting request or an attempt counts. With `None`, it takes no turns.
    #[doc(hidden)]
    pub fn set_submitter(&mut self, key: &K, name: Option<&str>) {
        if self.submitter(key) == name {
            return;
        }
        let Some(tenant) = self.request(key).map(|request| request.tenant.clone()) else { return };
        let new = name.map_or(NOBODY, |name| self.submitters.number(&tenant, name));
        self.changes += 1;
        if let Some(waiting) = self.waiting.get_mut(key) {
            let old = std::mem::replace(&mut waiting.submitter, new);
            let entry = (waiting.request.since, *key);
            self.queue.remove_for(waiting.request.priority, waiting.tenant, old, entry);
            self.queue.insert_for(waiting.request.priority, waiting.tenant, new, entry);
            self.submitters.count_waiting(old, -1);
            self.submitters.count_waiting(new, 1);
        } else if let Some(running) = self.running.get_mut(key) {
            self.submitters.release(std::mem::replace(&mut running.submitter, new), running.share);
            self.submitters.hold(new, running.share);
        }
    }

    pub(super) fn submitter_number(&self, key: &K) -> Submitter {
        let waiting = self.waiting.get(key).map(|waiting| waiting.submitter);
        waiting.or_else(|| Some(self.running.get(key)?.submitter)).unwrap_or(NOBODY)
    }

    /// The submitter for whom a request or an attempt counts, if it takes turns.
    #[doc(hidden)]
    pub fn submitter(&self, key: &K) -> Option<&str> {
        if self.submitters.accounts.is_empty() {
            return None;
        }
        Some(&self.submitters.accounts.get(&self.submitter_number(key))?.name.1)
    }

    /// How many requests of a submitter wait, and how many hold capacity.
    #[doc(hidden)]
    pub fn requests_of(&self, tenant: &str, submitter: &str) -> (u32, u32) {
        let number = self.submitters.by_name.get(&(tenant.to_owned(), submitter.to_owned()));
        let account = number.and_then(|number| self.submitters.accounts.get(number));
        account.map_or((0, 0), |account| (account.turn.waiting, account.running))
    }

    /// Whether several submitters of this tenant wait.
    #[doc(hidden)]
    pub fn has_teammates(&self, tenant: &str) -> bool {
        !self.submitters.accounts.is_empty()
            && self.submitters.of_tenant(tenant).filter(|account| account.turn.waiting > 0).nth(1).is_some()
    }

    /// One tenant's waiting requests, in their order.
    #[doc(hidden)]
    pub fn in_turns(&self, tenant: &str) -> impl Iterator<Item = K> + use<'_, K> {
        let share = move |key: &K| self.waiting.get(key).map_or(0.0, |waiting| waiting.share);
        let tenant = self.accounts.known(tenant).into_iter();
        tenant.flat_map(move |tenant| self.queue.in_turns(tenant, &self.submitters, share))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{ask, at, nodes};
    use super::super::{Config, Request};
    use super::*;

    #[test]
    fn the_submitter_who_holds_least_is_next_within_a_priority() {
        let mut s = Scheduler::<u32>::new(&nodes(1, 2), Config::default());
        let join = |s: &mut Scheduler<u32>, key: u32, name, priority| {
            let request = Request { priority, since: key.into(), ..ask(s, 1, 1, None) };
            s.join(key, request, at(0));
            s.set_submitter(&key, Some(name));
        };
        let order = |s: &Scheduler<u32>| Vec::from_iter(s.in_order(at(0)));
        for key in 0..5 {
            join(&mut s, key, "ada", 50);
        }
        join(&mut s, 10, "bob", 50);
        join(&mut s, 11, "bob", 50);
        join(&mut s, 20, "eve", 40);
        assert_eq!(order(&s), [10, 0, 11, 1, 2, 3, 4, 20]);
        assert_eq!(order(&s), Vec::from_iter(s.in_turns("t")));
        assert_eq!(s.decide(at(0), &|_| true).len(), 2);
        s.begins(&10, at(0));
        s.begins(&0, at(0));
        // Whoever frees a GPU gets it again, and if both hold nothing, the earlier start decides.
        s.end(&0, at(0));
        assert_eq!(order(&s)[0], 1);
        s.end(&10, at(0));
        assert_eq!(order(&s)[0], 11);
        // A grant that is taken back costs no turn.
        s.decide(at(0), &|key| *key == 11);
        s.take_back(&11, at(0));
        assert_eq!((order(&s)[0], s.requests_of("t", "bob")), (11, (1, 0)));
        join(&mut s, 5, "ada", 60);
        assert_eq!(order(&s)[0], 5);
        for key in order(&s) {
            s.set_submitter(&key, None);
        }
        assert_eq!((order(&s), s.has_teammates("t")), (vec![5, 1, 2, 3, 4, 11, 20], false));
    }
}
