//! Ballots ("ranks") for an idempotency key: phase 1 of Paxos, used when a job is created while a member does not
//! answer.
//!
//! The silent member may have created a job that no other member has heard of. So a majority of the key's replicas
//! ("homes") first promise to accept no job below a ballot, and the new job carries that ballot. A replica promises
//! only while it knows no job with the key, and writes the promise to disk. From then on the job itself proves that no
//! job with a lower ballot was chosen, so the proof survives the loss of a disk. See
//! docs/development/decisions/09-idempotency-keys.md.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_base::{Home, Instant, KeyId, PeerName, Span};
use starling_model::JobRecord;
use starling_model::mesh::feature::Feature;
use starling_protocol::api::{Table, Write};
use starling_protocol::message::{KeyKnown, KeyWord, Message};

use super::Keys;
use crate::register::Cx;
use crate::register::acceptor::ValueError;
use crate::register::rows::read_named;

const PREFIX: &str = "rank/";
/// The most promises that are kept, the oldest going first. Each is needed until its job arrives or its proposer gives
/// up.
const KEPT_MAX: usize = if cfg!(test) { 64 } else { 16_384 };
/// The time that the replicas have to promise.
const PATIENCE: Span = Span::secs(4);

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Promise {
    rank: u32,
    to: PeerName,
    /// The promise's position among those of this disk, by age.
    nth: u64,
}

/// What this disk has promised.
#[derive(Debug, Default)]
pub(crate) struct Promises {
    by_key: BTreeMap<KeyId, Promise>,
    by_age: BTreeMap<u64, KeyId>,
}

fn row(key: &KeyId, promise: Option<&Promise>) -> Write {
    let value = promise.map(|promise| serde_json::to_vec(promise).expect("a promise has only plain fields"));
    Write { table: Table::Meta, key: format!("{PREFIX}{key}").into_bytes(), value }
}

impl Promises {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Self, ValueError> {
        let by_key: BTreeMap<KeyId, Promise> = read_named(meta, PREFIX)?;
        let by_age = by_key.iter().map(|(key, promise)| (promise.nth, *key)).collect();
        Ok(Self { by_key, by_age })
    }

    /// The ballot below which no job of this key is accepted. It is 0 if nothing was promised.
    pub fn rank(&self, key: &KeyId) -> u32 {
        self.by_key.get(key).map_or(0, |promise| promise.rank)
    }

    /// Whether this job's ballot is below the one promised for its key.
    pub fn bar(&self, record: &JobRecord) -> bool {
        record.key.is_some_and(|key| record.key_rank < self.rank(&key))
    }

    /// Promises a ballot, and returns the rows to write. Returns `None` if another peer has this ballot or any has a
    /// higher one.
    fn give(&mut self, key: KeyId, rank: u32, to: &PeerName) -> Option<Vec<Write>> {
        match self.by_key.get(&key) {
            Some(held) if held.rank == rank && held.to == *to => return Some(Vec::new()),
            Some(held) if held.rank >= rank => return None,
            _ => {}
        }
        let nth = self.by_age.last_key_value().map_or(0, |(nth, _)| nth + 1);
        let promise = Promise { rank, to: to.clone(), nth };
        let mut writes = vec![row(&key, Some(&promise))];
        if let Some(before) = self.by_key.insert(key, promise) {
            self.by_age.remove(&before.nth);
        }
        self.by_age.insert(nth, key);
        if self.by_age.len() > KEPT_MAX
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            self.by_key.remove(&oldest);
            writes.push(row(&oldest, None));
        }
        Some(writes)
    }
}

/// The proposer's state while it obtains a ballot for one key.
#[derive(Debug, Default)]
pub(crate) struct BallotProposer {
    /// The highest rank that is known to be taken.
    taken: u32,
    /// Whether a ballot is needed even if every member answers.
    needed: bool,
    since: Option<Instant>,
    round: Option<Round>,
}

#[derive(Debug)]
struct Round {
    rank: u32,
    homes: Vec<Home>,
    promised: BTreeSet<PeerName>,
    /// The replicas whose disks are new and may lack what the old ones held, according to any member.
    doubted: BTreeSet<PeerName>,
}

/// The progress towards creating a job, under a key for which no member that answers knows one.
pub(crate) enum BallotProgress {
    /// A job with this ballot may be created.
    Mint(u32),
    /// The replicas are being asked.
    Wait,
    /// Too few replicas have promised. These are the ones that have not.
    Undecided(Vec<PeerName>),
}

impl BallotProposer {
    /// Notes that some replica has promised this ballot. With 0, it may hold a job that it has not named.
    pub fn above(&mut self, rank: u32) {
        self.taken = self.taken.max(rank);
        self.needed = true;
    }
}

impl Keys {
    /// Advances the prepare phase for a key. Messages go out at its beginning, and then only when a timer sets `again`,
    /// so that two peers which outbid each other take turns.
    pub(crate) fn rank_key(
        &mut self,
        cx: &mut Cx,
        key: KeyId,
        ranking: &mut BallotProposer,
        silent: &[PeerName],
        again: bool,
    ) -> BallotProgress {
        let me = cx.cfg.name.clone();
        if let Some(own) = self.promises.by_key.get(&key)
            && (own.to != me || ranking.round.is_none())
        {
            ranking.above(own.rank);
        }
        let homes = cx.ring.steady_homes(cx.view, key.ring_key(), cx.cfg.replicas).unwrap_or_default();
        // A lost disk counts as silent: a job that it created, or that it promised a ballot for, may still be under
        // way.
        if silent.is_empty() && !ranking.needed && self.disks.doubted(cx.members(), &homes).is_empty() {
            return BallotProgress::Mint(0);
        }
        let is_older = |peer: &PeerName| *peer != me && cx.view.supports(peer, Feature::KeyBallots).is_no();
        let (older, there): (Vec<PeerName>, Vec<PeerName>) =
            homes.iter().map(|h| h.peer.clone()).filter(|p| !silent.contains(p)).partition(is_older);
        // Replicas of an older version promise nothing, but a ballot that the others have promised must still be
        // exceeded.
        if homes.is_empty() || (!older.is_empty() && ranking.taken == 0 && ranking.round.is_none()) {
            return BallotProgress::Mint(0);
        }
        ranking.needed = true;
        let first = ranking.since.is_none();
        let since = *ranking.since.get_or_insert(cx.now.mono);
        let stale = ranking.round.as_ref().is_none_or(|r| r.rank <= ranking.taken || r.homes != homes);
        if stale && (first || again) {
            let highest = ranking.round.as_ref().map_or(0, |round| round.rank).max(ranking.taken);
            ranking.round = Some(Round {
                rank: highest.saturating_add(1),
                homes: homes.clone(),
                promised: BTreeSet::new(),
                doubted: BTreeSet::new(),
            });
        }
        let Some(round) = &mut ranking.round else { return BallotProgress::Wait };
        if first || again {
            for peer in
                there.iter().filter(|peer| !round.promised.contains(*peer)).cloned().collect::<Vec<_>>()
            {
                if peer != me {
                    let word = KeyWord::Prepare { key, rank: round.rank, homes: homes.clone() };
                    cx.send(peer, Message::Key(word), false);
                } else if cx.disk_confirmed && self.promise_rank(cx, key, round.rank, &me) {
                    // Like the key's row, this promise is on disk before any replica hears of the job.
                    round.promised.insert(peer);
                }
            }
        }
        round.doubted.extend(self.disks.doubted(cx.members(), &homes));
        // A new disk's promise counts only if no replica is left that could have chosen a job with the old disk.
        let all = homes.iter().all(|home| round.promised.contains(&home.peer));
        let sure = round.promised.difference(&round.doubted).count();
        if round.homes == homes && round.rank > ranking.taken && (all || sure > homes.len() / 2) {
            cx.count("keys_ranked");
            return BallotProgress::Mint(round.rank);
        }
        let waits = there.iter().any(|peer| !round.promised.contains(peer)) || round.rank <= ranking.taken;
        if waits && cx.now.mono.since(since) < PATIENCE {
            return BallotProgress::Wait;
        }
        let mut missing: Vec<PeerName> = homes.into_iter().map(|home| home.peer).collect();
        missing.retain(|peer| !round.promised.contains(peer));
        BallotProgress::Undecided(missing)
    }

    fn promise_rank(&mut self, cx: &mut Cx, key: KeyId, rank: u32, to: &PeerName) -> bool {
        let Some(writes) = self.promises.give(key, rank, to) else { return false };
        for write in writes {
            cx.write(write);
        }
        true
    }

    /// The answer to a prepare from a replica that knows no job of the key. It must be sent after the writes.
    pub(crate) fn on_key_prepare(
        &mut self,
        cx: &mut Cx,
        from: &PeerName,
        key: KeyId,
        rank: u32,
        homes: &[Home],
    ) -> KeyWord {
        if self.promise_rank(cx, key, rank, from) {
            return KeyWord::Promise { key, rank, doubted: self.disks.doubted(cx.members(), homes) };
        }
        KeyWord::Told { key, number: 0, knows: KeyKnown::Promised { rank: self.promises.rank(&key) } }
    }
}

impl BallotProposer {
    /// Notes a replica's promise.
    pub fn promised(&mut self, from: PeerName, rank: u32, doubted: Vec<PeerName>) {
        let Some(round) = self.round.as_mut().filter(|round| round.rank == rank) else { return };
        let is_home = |peer: &PeerName| round.homes.iter().any(|home| home.peer == *peer);
        if is_home(&from) {
            round.doubted.extend(doubted.into_iter().filter(is_home));
            round.promised.insert(from);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::name;

    #[test]
    fn a_rank_goes_to_one_asker_and_the_oldest_promises_go_first() {
        let mut promises = Promises::default();
        let mut meta = BTreeMap::new();
        let mut give = |promises: &mut Promises, n: usize, rank, to| {
            let writes = promises.give(KeyId([n as u8; 20]), rank, &name(to));
            for Write { key, value, .. } in writes.iter().flatten().cloned() {
                _ = value.map(|value| meta.insert(key.clone(), value)).or_else(|| Some(meta.remove(&key)));
            }
            *promises = Promises::recover(&meta).expect("its rows");
            writes.is_some()
        };
        assert!(give(&mut promises, 0, 2, "a") && give(&mut promises, 0, 2, "a"));
        assert!(!give(&mut promises, 0, 2, "b") && !give(&mut promises, 0, 1, "a"));
        assert!((1..KEPT_MAX).all(|n| give(&mut promises, n, 1, "a")));
        assert!(give(&mut promises, 0, 3, "b") && give(&mut promises, KEPT_MAX, 1, "a"));
        assert_eq!([0, 1, 2].map(|n| promises.rank(&KeyId([n; 20]))), [3, 0, 1]);
        assert_eq!(meta.len(), KEPT_MAX);
    }
}
