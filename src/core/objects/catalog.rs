//! This disk's catalog of names: a card for each name whose origin is chosen, and a Paxos vote for each that is not.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use starling_model::object::{NAMES_MAX, ObjectName};
use starling_protocol::api::{Event, Output};
use starling_protocol::message::RecordKey;
use starling_protocol::objects::{Entry, NameStep, ObjectCard, Tag, Vote};
use starling_protocol::value::ValueError;

use super::index::Index;
use crate::context::{Context, Effect};
use crate::files::rows;

const ROW_PREFIX: &[u8] = b"object/";
/// A page's entries leave room for the rest of a message within its limit of 16 KiB.
pub(super) const PAGE_BYTES_MAX: usize = 14_000;

#[derive(Debug, Default)]
pub(super) struct Catalog {
    entries: BTreeMap<ObjectName, Entry>,
    index: Index,
}

pub(super) fn json(entry: &Entry) -> Vec<u8> {
    serde_json::to_vec(entry).expect("an entry has only plain fields")
}

fn first_of(kind: &str) -> ObjectName {
    ObjectName { kind: kind.into(), name: String::new() }
}

impl Catalog {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Self, ValueError> {
        let mut catalog = Self::default();
        for entry in rows(meta, ROW_PREFIX) {
            catalog.insert(entry?);
        }
        Ok(catalog)
    }

    fn insert(&mut self, entry: Entry) {
        if let Some(Entry::Card(old)) = self.entries.get(entry.name()) {
            self.index.change(old, false);
        }
        if let Entry::Card(card) = &entry {
            self.index.change(card, true);
        }
        self.entries.insert(entry.name().clone(), entry);
    }

    fn store(&mut self, cx: &mut Context, entry: Entry) {
        let ObjectName { kind, name } = entry.name();
        cx.write_meta([ROW_PREFIX, kind.as_bytes(), b"/", name.as_bytes()].concat(), Some(json(&entry)));
        self.insert(entry);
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
        let name = &card.origin.name;
        let news = match self.card(name) {
            None => self.takes(name),
            Some(known) if known.origin == card.origin => {
                let rank = |card: &ObjectCard| {
                    (card.generation, card.revision, card.traits.is_some(), card.tenant.is_some())
                };
                rank(card) > rank(known)
            }
            // Only the loss of a majority of the catalogs can lead here. Every member makes the same choice.
            Some(known) => {
                let wins = card.origin.id() < known.origin.id();
                if wins {
                    let text =
                        format!("{name} was created twice, and the one that this peer knew is given up");
                    cx.out.push(Output::Event(Event::new("object.conflict", None, text)));
                }
                wins
            }
        };
        if news {
            cx.effects.push(Effect::Learn(
                RecordKey::Object(card.origin.id()),
                card.generation,
                card.homes.clone(),
            ));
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
            NameStep::Accept(ballot, origin) if ballot >= vote.promised && origin.name == name => {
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
        let (mut page, mut bytes) = (Vec::new(), 0);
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
