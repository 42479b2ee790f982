//! Preempts in two phases, for a job that needs capacity at several clusters at once.
//!
//! Such a job must not preempt at one cluster unless all the others can provide their parts. So its request first gets
//! an **earmark**: the scheduler chooses victims and nodes, but stops nobody. Whatever is or becomes free of that
//! allocation is marked as taken in the allocation table ("books"), and no other request may count on the same victims.
//! When the job's coordinator permits preemption, by sending the request with the preemption token, the victims are
//! stopped. The request is granted as soon as its whole allocation is free, with or without the token.

use starling_base::{Instant, Span};

use super::nodes::{Choice, fit};
use super::{Decision, Pass, Request, Running, Scheduler, Why};
use crate::books::{Books, Need, NodeShare};

/// The most earmarks that may exist at once.
const EARMARKS_MAX: usize = 64;
/// A victim that is still running this long after its notice has ended may never stop.
const OVERDUE: Span = Span::secs(180);

/// Capacity that is set aside for one request.
#[derive(Debug, Clone)]
pub(super) struct Earmark<K> {
    pub key: K,
    /// The attempts to stop. The earmark may also wait for attempts that are already stopping, or are victims of an
    /// earlier earmark.
    victims: Vec<K>,
    shares: Vec<NodeShare>,
    need: Need,
    /// The parts of the shares that have been free so far. The books count them as taken.
    taken: Vec<(NodeShare, Need)>,
    /// Whether `taken` covers the whole allocation, so that the request can be granted.
    complete: bool,
}

impl<K> Earmark<K> {
    fn give_back(&self, books: &mut Books) {
        for (share, need) in &self.taken {
            books.give(std::slice::from_ref(share), need);
        }
    }
}

/// Takes as much of each share as is free. Returns those parts, and whether they are all of it.
fn take_free(books: &mut Books, shares: &[NodeShare], need: &Need) -> (Vec<(NodeShare, Need)>, bool) {
    let mut taken = Vec::new();
    let mut complete = true;
    for share in shares {
        let Some(node) = books.nodes().get(share.node as usize) else { return (taken, false) };
        let cpus = need.cpus.min(node.cpus);
        let memory = need.memory.min(node.memory);
        complete &= (cpus, memory) == (need.cpus, need.memory);
        let part = |gpus| NodeShare { node: share.node, gpus };
        let mut parts = vec![(part(Vec::new()), Need { cpus, memory, ..Need::default() })];
        // GPUs are taken one by one, because victims may hold fractions of a GPU.
        for gpu in &share.gpus {
            let milli = node.gpus.get(*gpu as usize).map_or(0, |free| need.milli.min(*free));
            complete &= milli == need.milli;
            parts.push((part(vec![*gpu]), Need { milli, ..Need::default() }));
        }
        for (part, need) in &parts {
            books.take(std::slice::from_ref(part), need);
        }
        taken.extend(parts);
    }
    (taken, complete)
}

impl<K: Copy + Ord> Scheduler<K> {
    /// Whether capacity is earmarked for this request. That is no longer true once an attempt on its nodes is long
    /// overdue, so that the job does not hold its other clusters for ever.
    pub fn is_earmarked(&self, key: &K, now: Instant) -> bool {
        let Some(earmark) = self.earmarks.iter().find(|e| e.key == *key) else { return false };
        let in_the_way =
            |r: &Running| r.shares.iter().any(|a| earmark.shares.iter().any(|b| a.node == b.node));
        let overdue = |r: &Running| r.stopping && r.ends.is_some_and(|end| now > end + OVERDUE);
        !self.running.values().any(|r| overdue(r) && in_the_way(r))
    }

    pub(super) fn has_earmark(&self, key: &K) -> bool {
        self.earmarks.iter().any(|e| e.key == *key)
    }

    /// The victims of all earmarks that have not been told to stop yet.
    pub(super) fn earmarked_victims(&self) -> impl Iterator<Item = (&K, &Running)> {
        let victims = self.earmarks.iter().flat_map(|e| &e.victims);
        victims.filter_map(|key| self.running.get_key_value(key)).filter(|(_, r)| !r.stopping)
    }

    /// Returns to the books what the earmarks have taken. `refill_earmarks` must follow.
    pub(super) fn empty_earmarks(&mut self) {
        for earmark in &mut self.earmarks {
            earmark.give_back(&mut self.books);
            earmark.taken.clear();
        }
    }

    /// Lets each earmark take what is free of its share now, the oldest first.
    pub(super) fn refill_earmarks(&mut self) {
        self.empty_earmarks();
        for earmark in &mut self.earmarks {
            (earmark.taken, earmark.complete) = take_free(&mut self.books, &earmark.shares, &earmark.need);
        }
    }

    pub(super) fn drop_earmark(&mut self, key: &K) {
        if let Some(at) = self.earmarks.iter().position(|e| e.key == *key) {
            self.earmarks.remove(at).give_back(&mut self.books);
            self.misses.clear();
        }
    }

    /// Turns a copy of the books into what is left once the earmarked requests have started. With `surplus`, what their
    /// victims hold beyond the earmarks counts as free. Only another earmarked request may count on that, because those
    /// victims may never be stopped.
    pub(super) fn deduct_earmarks(&self, books: &mut Books, surplus: bool) {
        for e in &self.earmarks {
            e.give_back(books);
        }
        if surplus {
            for (_, r) in self.earmarked_victims() {
                books.give(&r.shares, &r.request.need);
            }
        }
        for e in &self.earmarks {
            books.take(&e.shares, &e.need);
        }
    }

    /// A copy of the books in which the attempts that are stopping have ended.
    fn after_stops(&self) -> Books {
        let mut books = self.books.clone();
        for r in self.running.values().filter(|r| r.stopping) {
            books.give(&r.shares, &r.request.need);
        }
        books
    }

    /// Tries to earmark capacity for a request that does not fit.
    pub(super) fn earmark(&mut self, key: K, request: &Request, pass: &mut Pass<K>) -> bool {
        // A later earmark may rely on an earlier one's victims, so it must have the same right to preempt them.
        let alike = |e: &Earmark<K>| {
            let other = self.waiting.get(&e.key).map(|w| &w.request);
            other.is_some_and(|r| r.tenant == request.tenant && r.priority == request.priority)
        };
        // The caller checked quotas before the pass, so they hold only for its first decision.
        let first = pass.out.is_empty() && pass.earmarked.is_none();
        if !first || self.earmarks.len() >= EARMARKS_MAX || !self.earmarks.iter().all(alike) {
            return false;
        }
        let mut then = self.after_stops();
        self.deduct_earmarks(&mut then, true);
        let stopping = |key: &K| self.running.get(key).is_some_and(|r| r.stopping);
        let place = |victims: &[K]| {
            let mut then = then.clone();
            for r in victims.iter().filter_map(|victim| self.running.get(victim)) {
                then.give(&r.shares, &r.request.need);
            }
            let gone = |key: &K| stopping(key) || victims.contains(key);
            self.withhold(&mut then, self.conflicts(request, pass.now), &gone);
            let choice = Choice { topologies: &self.topologies, ..Choice::default() };
            Some((victims.to_vec(), fit(&then, request.ranks, &request.need, &choice)?.shares))
        };
        let found = place(&[]).or_else(|| place(&self.victims_for(&key, request, pass.now)?));
        let Some((victims, shares)) = found else { return false };
        self.earmarks.push(Earmark {
            key,
            victims,
            shares,
            // A cap may have narrowed `request`, and the earmark lasts while the queued one stays the same.
            need: self.waiting.get(&key).map_or(request, |w| &w.request).need.clone(),
            taken: Vec::new(),
            complete: false,
        });
        self.refill_earmarks();
        self.changes += 1;
        pass.earmarked = self.waiting.get(&key).map(|w| w.tenant);
        self.stop_victims(key, pass);
        true
    }

    /// Runs at the start of a pass: drops the earmarks that can no longer be met, grants the complete ones, and
    /// preempts for those that have the token.
    pub(super) fn advance_earmarks(&mut self, may: &dyn Fn(&K) -> bool, pass: &mut Pass<K>) {
        if self.earmarks.is_empty() {
            return;
        }
        self.empty_earmarks();
        for earmark in &mut self.earmarks {
            earmark.victims.retain(|victim| self.running.contains_key(victim));
        }
        let mut then = self.after_stops();
        // Later earmarks may rely on one that fails. They are made anew when the pass reaches their requests.
        let valid =
            self.earmarks.iter().take_while(|e| may(&e.key) && self.can_be_met(e, &mut then, pass.now));
        let valid = valid.count();
        if valid < self.earmarks.len() {
            self.earmarks.truncate(valid);
            self.misses.clear();
        }
        self.refill_earmarks();
        let complete = |e: &Earmark<K>| (e.key, e.complete.then(|| e.shares.clone()));
        for (key, shares) in self.earmarks.iter().map(complete).collect::<Vec<_>>() {
            match shares.zip(self.waiting.get(&key).map(|w| w.request.clone())) {
                Some((shares, request)) => self.grant(key, request, shares, 0, Why::InOrder, pass),
                None => self.stop_victims(key, pass),
            }
        }
    }

    /// Whether the earmark's share is free in `then` once its victims have gone. Takes the share from `then`.
    fn can_be_met(&self, earmark: &Earmark<K>, then: &mut Books, now: Instant) -> bool {
        let request = self.waiting.get(&earmark.key).map(|w| &w.request);
        let Some(request) = request.filter(|r| r.earmark && r.need == earmark.need) else { return false };
        for r in earmark.victims.iter().filter_map(|victim| self.running.get(victim)).filter(|r| !r.stopping)
        {
            then.give(&r.shares, &r.request.need);
        }
        let mut unpromised = then.clone();
        let promises = self.conflicts(request, now);
        let gone =
            |key: &K| earmark.victims.contains(key) || self.running.get(key).is_some_and(|r| r.stopping);
        self.withhold(&mut unpromised, promises, &gone);
        then.take(&earmark.shares, &earmark.need);
        take_free(&mut unpromised, &earmark.shares, &earmark.need).1
    }

    /// Preempts an earmark's victims if its request has the token.
    fn stop_victims(&mut self, key: K, pass: &mut Pass<K>) {
        let token = self.waiting.get(&key).is_some_and(|w| w.request.token);
        let Some(earmark) = self.earmarks.iter().find(|e| e.key == key && token) else { return };
        let runs = |victim: &K| self.running.get(victim).is_some_and(|r| !r.stopping);
        let victims: Vec<K> = earmark.victims.iter().copied().filter(runs).collect();
        for victim in &victims {
            self.stops(victim, pass.now + self.config.notice);
        }
        if !victims.is_empty() {
            pass.out.push(Decision::Preempt { key, victims });
        }
    }
}

#[cfg(test)]
#[path = "earmark_tests.rs"]
mod tests;
