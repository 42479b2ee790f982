//! Tracks which members are away or being removed, and chooses the replicas that replace them.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Home, Instant, PeerName, Span};
use starling_model::report::{Liveness, MemberView, View};

use super::acceptor::ValueError;
use super::leaving::Leaving;
use crate::members::Members;

/// A member that drains for this long is leaving, and is no home any more where others can be.
const LEAVES_AFTER: Span = Span::secs(30);

#[derive(Debug)]
pub(crate) struct Absences {
    /// Whether a member is lost (or else draining), and since when.
    away: BTreeMap<PeerName, (bool, Instant)>,
    pub leaving: Leaving,
}

impl Absences {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>, now: Instant) -> Result<Self, ValueError> {
        Ok(Self { away: BTreeMap::new(), leaving: Leaving::recover(meta, now)? })
    }

    /// The members that are being removed, or have been lost or draining long enough to be replaced.
    pub fn departing(&self, members: Members) -> BTreeSet<PeerName> {
        let leaves =
            |peer: &&PeerName| members.view.members.get(*peer).is_some_and(|m| self.leaves(members, m));
        self.away.keys().filter(leaves).chain(self.leaving.members()).cloned().collect()
    }

    /// Follows who is away; called with every view.
    pub(crate) fn note_away(&mut self, members: Members) {
        let now = members.now.mono;
        let mut away = BTreeMap::new();
        for member in members.view.members.values() {
            let lost = member.liveness == Liveness::Lost;
            if lost || member.draining {
                let since = self.away.get(&member.peer).filter(|(was, _)| *was == lost);
                away.insert(member.peer.clone(), (lost, since.map_or(now, |(_, at)| *at)));
            }
        }
        self.away = away;
    }

    /// One of these replicas is being removed, and the record's owner has had its chance to move it.
    pub(crate) fn overdue(&self, members: Members, homes: &[Home]) -> bool {
        homes.iter().any(|home| self.leaving.overdue(&home.peer, members.now.mono))
    }

    fn good_home(&self, members: Members, view: &View, home: &Home) -> bool {
        view.members.get(&home.peer).is_some_and(|m| m.store == home.store && !self.leaves(members, m))
    }

    /// It has been draining, or lost, long enough to be replaced as a home.
    fn leaves(&self, members: Members, member: &MemberView) -> bool {
        self.away.get(&member.peer).is_some_and(|(lost, since)| {
            let patience = if *lost { members.cfg.rehome_after } else { LEAVES_AFTER };
            members.now.mono.since(*since) >= patience
        })
    }

    /// Where a record should move that these homes hold; none where it should not.
    pub(crate) fn better_homes(&self, members: Members, homes: &[Home], ring_key: u64) -> Option<Vec<Home>> {
        self.better_homes_in(members, members.staying, homes, ring_key)
    }

    /// The same among the members of this view.
    pub(crate) fn better_homes_in(
        &self,
        members: Members,
        view: &View,
        homes: &[Home],
        ring_key: u64,
    ) -> Option<Vec<Home>> {
        if view.members.is_empty() || view.isolated {
            return None;
        }
        let few = homes.len() < members.ring.set_size(view.members.len(), members.cfg.replicas);
        let due = few || !homes.iter().all(|h| self.good_home(members, view, h));
        if due { self.next_homes(members, view, homes, ring_key) } else { None }
    }

    /// This cluster has been lost for long, was removed, or came back with another disk.
    pub(crate) fn gone_for_long(&self, members: Members, home: &Home) -> bool {
        let Some(member) = members.view.members.get(&home.peer) else { return true };
        let lost = self.away.get(&home.peer).filter(|(lost, _)| *lost);
        member.store != home.store
            || lost.is_some_and(|(_, since)| members.now.mono.since(*since) >= members.cfg.rehome_after)
    }

    /// The present homes that may stay, filled up by the ring; none where that is no better.
    pub(crate) fn next_homes(
        &self,
        members: Members,
        view: &View,
        homes: &[Home],
        ring_key: u64,
    ) -> Option<Vec<Home>> {
        let keep: Vec<Home> = homes.iter().filter(|h| self.good_home(members, view, h)).cloned().collect();
        let fits = |m: &MemberView| {
            m.liveness == Liveness::Alive && !m.draining && !self.leaves(members, m) && !m.disk_full()
        };
        let size = members.ring.set_size(view.members.len(), members.cfg.replicas).max(keep.len());
        let mut next = members.ring.fill(view, ring_key, keep.clone(), size, fits);
        // A set stays odd, or a pair: four homes need three of them, as five do.
        if next.len() == 4 {
            next.pop();
        }
        // Members that are merely away stay where too few others are there. Never fewer than three where the mesh has them:
        // this view may be old and name a disk that is lost, and a pair with such a disk decides nothing ever again.
        let gone = |h: &&Home| view.members.get(&h.peer).is_none_or(|m| m.store != h.store);
        let least = size.min(3);
        let away: Vec<Home> = homes.iter().filter(|h| !gone(h) && !next.contains(h)).cloned().collect();
        next.extend(away.into_iter().take(least.saturating_sub(next.len())));
        let smaller = next.len() < homes.len() && homes.iter().filter(gone).count() == 0;
        let alive = next.iter().filter(|h| members.home_alive(h)).count();
        let same = next.len() == homes.len() && next.iter().all(|h| homes.contains(h));
        (next.len() >= least && !same && !smaller && alive > next.len() / 2).then_some(next)
    }
}
