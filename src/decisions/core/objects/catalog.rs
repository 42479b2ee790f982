//! This disk's catalog of object names. A name's "origin" gives the first replicas of its register. The catalog has a
//! "card" (the origin and a summary of the object) for each name whose origin is chosen, and a Paxos vote for each
//! other.
//!
//! The card of a deleted ("retired") register is a tombstone. Tombstones are dropped when an "epoch" of the catalog
//! ends.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use starling_base::{Instant, Span};
use starling_model::object::{Kind, NAMES_MAX, ObjectName, ObjectOrigin};
use starling_model::quotas::turns::TakesTurns;
use starling_protocol::api::{Event, Output};
use starling_protocol::message::RecordKey;
use starling_protocol::objects::{Entry, NameStep, ObjectCard, Tag, Vote};
use starling_protocol::value::ValueError;

use super::epoch::CatalogEpoch;
use super::index::Index;
use crate::context::{Context, Effect};
use crate::files::rows;

const ROW_PREFIX: &[u8] = b"object/";
/// The key of the catalog's epoch. It lies among the entries, so that an older build refuses the catalog instead of
/// overlooking the newer names.
const EPOCH_KEY: &[u8] = b"object/~epoch";
/// A page's entries leave room for the rest of a message within its limit of 16 KiB.
pub(super) const PAGE_BYTES_MAX: usize = 14_000;

#[derive(Debug, Default)]
pub(super) struct Catalog {
    entries: BTreeMap<ObjectName, Entry>,
    index: Index,
    epoch: CatalogEpoch,
}

pub(super) fn json(entry: &Entry) -> Vec<u8> {
    serde_json::to_vec(entry).expect("an entry has only plain fields")
}

fn row_key(ObjectName { kind, name }: &ObjectName) -> Vec<u8> {
    [ROW_PREFIX, kind.as_bytes(), b"/", name.as_bytes()].concat()
}

/// Tells the rest of the core of the one kind of object that it follows.
fn note_change(cx: &mut Context, name: &ObjectName) {
    if name.kind == TakesTurns::KIND {
        cx.effects.push(Effect::TurnsChanged);
    }
}

fn first_of(kind: &str) -> ObjectName {
    ObjectName { kind: kind.into(), name: String::new() }
}

impl Catalog {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Self, ValueError> {
        let epoch = rows(meta, EPOCH_KEY).next().transpose()?.unwrap_or_default();
        let mut catalog = Self { epoch, ..Self::default() };
        let entries = meta.range(ROW_PREFIX.to_vec()..EPOCH_KEY.to_vec()).count();
        for entry in rows(meta, ROW_PREFIX).take(entries) {
            catalog.insert(entry?);
        }
        Ok(catalog)
    }

    fn insert(&mut self, entry: Entry) {
        if let Some(Entry::Card(old)) = self.entries.get(&entry.name()) {
            self.index.change(old, false);
        }
        if let Entry::Card(card) = &entry {
            self.index.change(card, true);
        }
        self.entries.insert(entry.name(), entry);
    }

    fn store(&mut self, cx: &mut Context, entry: Entry) {
        cx.write_meta(row_key(&entry.name()), Some(json(&entry)));
        note_change(cx, &entry.name());
        self.insert(entry);
    }

    fn remove(&mut self, cx: &mut Context, name: &ObjectName) {
        cx.write_meta(row_key(name), None);
        note_change(cx, name);
        if let Some(Entry::Card(card)) = self.entries.remove(name) {
            self.index.change(&card, false);
            cx.effects.extend(
                card.retired.map(|_| Effect::DeleteObject { id: card.origin.id(), tombstone: false }),
            );
        }
    }

    pub fn epoch(&self) -> CatalogEpoch {
        self.epoch
    }

    /// Enters a later epoch, and drops the tombstones that every member has dropped with that.
    pub fn enter(&mut self, cx: &mut Context, epoch: CatalogEpoch) {
        self.epoch = epoch;
        cx.write_meta(EPOCH_KEY.to_vec(), Some(serde_json::to_vec(&epoch).expect("two numbers")));
        for name in self.retired_before(epoch.previous).map(|card| card.origin.object()).collect::<Vec<_>>() {
            cx.count("names_reclaimed");
            self.remove(cx, &name);
        }
    }

    /// Drops everything but the tombstones.
    pub fn clear(&mut self, cx: &mut Context) {
        let names = self.entries.keys().filter(|name| !self.index.retired.contains(name));
        for name in names.cloned().collect::<Vec<_>>() {
            self.remove(cx, &name);
        }
    }

    /// The tombstones from the epochs before this one.
    pub fn retired_before(&self, epoch: u64) -> impl Iterator<Item = &ObjectCard> {
        self.index
            .retired
            .iter()
            .filter_map(|name| self.card(name))
            .filter(move |card| card.retired < Some(epoch))
    }

    /// The removed names after one, each with the time since this method first returned it.
    pub fn removed_after(
        &mut self,
        name: Option<ObjectName>,
        now: Instant,
    ) -> impl Iterator<Item = (ObjectName, Span)> {
        let removed = self.index.removed.range_mut((name.map_or(Unbounded, Excluded), Unbounded));
        removed.map(move |(name, seen)| (name.clone(), now.since(*seen.get_or_insert(now))))
    }

    /// Whether this origin is old enough to have been reclaimed, and has no card.
    pub fn may_be_reclaimed(&self, origin: &ObjectOrigin) -> bool {
        origin.epoch() < self.epoch.previous
            && self.card(&origin.object()).is_none_or(|card| card.origin != *origin)
    }

    /// Equal on two members exactly when they have the same cards, and 0 without any.
    pub fn digest(&self) -> u64 {
        self.index.digest
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    /// The cards of one kind, in order.
    pub fn of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a ObjectCard> {
        let entries = self.entries.range(first_of(kind)..).take_while(move |(name, _)| name.kind == kind);
        entries.filter_map(|(_, entry)| if let Entry::Card(card) = entry { Some(card) } else { None })
    }

    /// The cards of one kind that may have one of these tags. A card comes once for each.
    pub fn tagged<'a>(&'a self, kind: &'a str, tags: Vec<Tag>) -> impl Iterator<Item = &'a ObjectCard> {
        let sets = tags.into_iter().map(Some).chain([None]).filter_map(|tag| self.index.tagged.get(&tag));
        let names = sets
            .flat_map(move |names| names.range(first_of(kind)..).take_while(move |name| name.kind == kind));
        names.filter_map(|name| self.card(name))
    }

    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// The entries after a name, in order.
    pub fn entries_after(&self, name: Option<&ObjectName>) -> impl Iterator<Item = &Entry> + use<'_> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.entries.range((name.map_or(Unbounded, Excluded), Unbounded)).map(|(_, entry)| entry)
    }

    pub fn cards(&self) -> impl Iterator<Item = &ObjectCard> {
        self.entries().filter_map(|entry| if let Entry::Card(card) = entry { Some(card) } else { None })
    }

    pub fn card(&self, name: &ObjectName) -> Option<&ObjectCard> {
        if let Entry::Card(card) = self.entries.get(name)? { Some(card) } else { None }
    }

    fn vote(&self, name: &ObjectName) -> Vote {
        match self.entries.get(name) {
            Some(Entry::Vote(_, vote)) => vote.clone(),
            _ => Vote::default(),
        }
    }

    /// Others' entries may exceed the limit on new names, because racing creations can pass it together.
    fn takes(&self, name: &ObjectName) -> bool {
        name.check().is_ok() && (self.entries.contains_key(name) || self.entries.len() < 2 * NAMES_MAX)
    }

    /// Stores a card if it is news, and returns whether it was.
    pub fn merge_card(&mut self, cx: &mut Context, card: &ObjectCard) -> bool {
        let name = &card.origin.object();
        let news = match self.card(name) {
            None => self.takes(name),
            Some(known) if known.origin == card.origin => {
                let rank = |card: &ObjectCard| {
                    (
                        card.retired.map(Reverse),
                        card.generation,
                        card.revision,
                        card.traits.is_some(),
                        card.tenant.is_some(),
                    )
                };
                rank(card) > rank(known)
            }
            // Only the loss of a majority of the catalogs can give one name two origins. Every member makes the same
            // choice.
            Some(known) => {
                let rank = |origin: &ObjectOrigin| (origin.epoch(), Reverse(origin.id()));
                let wins = rank(&card.origin) > rank(&known.origin);
                if wins {
                    let text =
                        format!("{name} was created twice, and the one that this peer knew is given up");
                    cx.out.push(Output::Event(Event::new("object.conflict", None, text)));
                }
                wins
            }
        };
        if news {
            let id = card.origin.id();
            cx.effects.push(match card.retired {
                Some(_) => Effect::DeleteObject { id, tombstone: true },
                None => Effect::Learn(RecordKey::Object(id), card.generation, card.homes.clone()),
            });
            // Neither a deleted record nor an older peer names the tenant.
            let tenant = card.tenant.clone().or_else(|| self.card(name)?.tenant.clone());
            self.store(cx, Entry::Card(ObjectCard { tenant, ..card.clone() }));
        }
        news
    }

    /// A new disk takes over the highest promise and proposal of the members that it loads from.
    pub fn merge_vote(&mut self, cx: &mut Context, name: ObjectName, other: Vote) {
        if self.card(&name).is_none() && self.takes(&name) {
            let own = self.vote(&name);
            let accepted = own.accepted.into_iter().chain(other.accepted).max_by(|a, b| a.0.cmp(&b.0));
            self.store(cx, Entry::Vote(name, Vote { promised: own.promised.max(other.promised), accepted }));
        }
    }

    /// The Paxos acceptor for a name without a card. Returns the vote after the step, or none if there is no room.
    pub fn answer(&mut self, cx: &mut Context, name: ObjectName, step: NameStep) -> Option<Vote> {
        let vote = self.vote(&name);
        let next = match step {
            NameStep::Prepare(ballot) if ballot > vote.promised => Vote { promised: ballot, ..vote },
            NameStep::Accept(ballot, origin) if ballot >= vote.promised && origin.object() == name => {
                Vote { promised: ballot.clone(), accepted: Some((ballot, origin)) }
            }
            _ => return Some(vote),
        };
        if !self.entries.contains_key(&name) && self.entries.len() >= NAMES_MAX {
            return None;
        }
        self.store(cx, Entry::Vote(name, next.clone()));
        Some(next)
    }

    /// The entries after a name that fit in one message, and whether more follow.
    pub fn page(&self, after: Option<&ObjectName>) -> (Vec<Entry>, bool) {
        let mut page = Vec::new();
        let mut bytes = 0;
        for (_, entry) in self.entries.range((after.map_or(Unbounded, Excluded), Unbounded)) {
            bytes += json(entry).len() + 1;
            if bytes > PAGE_BYTES_MAX {
                return (page, true);
            }
            page.push(entry.clone());
        }
        (page, false)
    }
}

impl super::Objects {
    /// The tenants whose submitters take turns, as far as this disk knows.
    pub fn taking_turns(&self) -> impl Iterator<Item = String> {
        self.catalog
            .of_kind(TakesTurns::KIND)
            .filter(|card| card.exists)
            .map(|card| card.origin.object().name)
    }
}
