//! This disk's catalog of names: a card for each name whose origin is chosen, and a Paxos vote for each that is not.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use starling_model::object::{NAMES_MAX, ObjectName};
use starling_protocol::api::{Event, Output};
use starling_protocol::message::RecordKey;
use starling_protocol::objects::{Entry, NameStep, ObjectCard, Vote};
use starling_protocol::value::ValueError;

use super::hash;
use crate::context::{Context, Effect};
use crate::files::rows;

const ROW_PREFIX: &[u8] = b"object/";
/// A page's entries leave room for the rest of a message within its limit of 16 KiB.
const PAGE_BYTES_MAX: usize = 14_000;

#[derive(Debug, Default)]
pub(super) struct Catalog {
    entries: BTreeMap<ObjectName, Entry>,
    /// The XOR of the hashes of all cards.
    digest: u64,
}

fn json(entry: &Entry) -> Vec<u8> {
    serde_json::to_vec(entry).expect("an entry has only plain fields")
}

fn card_hash(entry: &Entry) -> u64 {
    if matches!(entry, Entry::Card(_)) { hash(&json(entry)) } else { 0 }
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
        self.digest ^= card_hash(&entry);
        self.digest ^= self.entries.insert(entry.name().clone(), entry).as_ref().map_or(0, card_hash);
    }

    fn store(&mut self, cx: &mut Context, entry: Entry) {
        let ObjectName { kind, name } = entry.name();
        cx.write_meta([ROW_PREFIX, kind.as_bytes(), b"/", name.as_bytes()].concat(), Some(json(&entry)));
        self.insert(entry);
    }

    /// Equal on two members exactly when they have the same cards, and 0 without any.
    pub fn digest(&self) -> u64 {
        self.digest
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
                (card.generation, card.revision) > (known.generation, known.revision)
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
            self.store(cx, Entry::Card(card.clone()));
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
