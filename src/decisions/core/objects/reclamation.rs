//! Frees the names of deleted objects, by epoch-based reclamation. See docs/development/decisions/18-objects.md.
//!
//! A replica deletes ("retires") the object's register, whose card (its entry in every member's catalog) becomes a
//! tombstone. An epoch ends once every member has reported the same tombstones from earlier epochs, and all drop those
//! as they enter the next.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_base::{ObjectId, PeerName, Rng, Span};
use starling_model::datasets::Dataset;
use starling_model::mesh::feature::Feature;
use starling_model::object::{Kind, ObjectChange, ObjectName, ObjectWrite};
use starling_protocol::message::RecordKey;
use starling_protocol::objects::{ObjectCard, ObjectMessage};
use starling_protocol::value::Value;

use super::catalog::Catalog;
use super::epoch::CatalogEpoch;
use super::index::card_hash;
use super::members_hash;
use super::upkeep::Upkeep;
use crate::context::Context;
use crate::register::proposer::Task;

/// The name of the message.
pub(super) const TOMBSTONES: &str = "catalog-tombstones";
/// Up to this many removed names stay for `limits.retain`, unless names are scarce.
const REMOVED_KEPT: usize = 1_024;
/// Any other removed name stays this long, so that the requests around the deletion have ended.
const KEPT_AT_LEAST: Span = Span::secs(30);
/// The most removed names that one tick looks at.
const SLICE: usize = 256;
/// No more are retired while this many wait for the end of an epoch, because they cannot be used meanwhile.
const TOMBSTONES_MAX: usize = 1_024;

/// A member's report to the first member: the hashes of its member list, and of the tombstones that it is ready to
/// drop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    members: u64,
    tombstones: u64,
}

#[derive(Debug, Default)]
pub(super) struct Reclamation {
    cursor: Option<ObjectName>,
    datasets_cursor: Option<ObjectId>,
    /// The members' last reports in this epoch.
    pub reports: BTreeMap<PeerName, Report>,
}

/// The tombstones that go when this epoch ends. Once all members are in it, nobody can add to them.
fn due(catalog: &Catalog) -> impl Iterator<Item = &ObjectCard> {
    catalog.retired_before(catalog.epoch().number)
}

fn report(cx: &Context, catalog: &Catalog) -> Option<Report> {
    let tombstones = due(catalog).fold(0, |digest, card| digest ^ card_hash(card));
    Some(Report { members: members_hash(cx)?, tombstones })
}

impl Reclamation {
    /// A removed dataset keeps its object for the sake of its version numbers, until its tenant runs short of names.
    pub fn delete_removed_datasets(
        &mut self,
        cx: &mut Context,
        catalog: &Catalog,
        upkeep: &mut Upkeep,
        rng: &mut Rng,
    ) {
        let usage = &catalog.index().usage;
        if !usage.is_scarce() {
            return;
        }
        let slice: Vec<_> = cx.acceptor.objects_after(self.datasets_cursor).take(SLICE).collect();
        self.datasets_cursor = slice.get(SLICE - 1).map(|(id, _)| *id);
        for (_, record) in slice {
            if let Some(content) = &record.content
                && record.origin.name.kind == Dataset::KIND
                && record.files.trees.is_empty()
                && record.homes().first().is_some_and(|home| cx.is_me(home))
                && usage.is_short(&content.tenant)
                && serde_json::from_str::<Dataset>(&content.body).is_ok_and(|dataset| dataset.removed)
                && catalog.card(&record.origin.object()).is_some_and(|card| *card == ObjectCard::of(record))
            {
                let write = ObjectWrite {
                    based_on: record.version,
                    id: super::id(rng),
                    content: None,
                    trees: Vec::new(),
                };
                upkeep.start(cx, &record.origin, Task::Object(ObjectChange::Write(Box::new(write))));
            }
        }
    }

    /// Reports the tombstones, and retires the next names that are due. Nothing on this peer may use a retired record.
    pub fn tick(&mut self, cx: &mut Context, catalog: &mut Catalog, upkeep: &mut Upkeep) {
        let index = catalog.index();
        let members = &cx.view.members;
        if (index.removed.is_empty() && index.retired.is_empty())
            || !members.values().all(|member| member.supports(Feature::NameReclamation).is_yes())
        {
            return;
        }
        if !index.retired.is_empty()
            && let Some((first, report)) = members.keys().next().zip(report(cx, catalog))
        {
            let body = serde_json::to_value(report).expect("a report has only plain fields");
            catalog.epoch().answer(cx, first, ObjectMessage::Named { name: TOMBSTONES.into(), body });
        }
        let can_finish = index.retired.len() < TOMBSTONES_MAX
            && members.values().all(|member| cx.members().home_alive(&member.home()));
        let is_urgent = index.removed.len() > REMOVED_KEPT || index.usage.is_scarce();
        let kept = if is_urgent { KEPT_AT_LEAST.min(cx.cfg.retain) } else { cx.cfg.retain };
        let slice: Vec<_> = catalog.removed_after(self.cursor.take(), cx.now.mono).take(SLICE).collect();
        self.cursor = slice.get(SLICE - 1).map(|(name, _)| name.clone());
        for (name, _) in slice.iter().filter(|(_, age)| can_finish && *age >= kept) {
            if let Some(card) = catalog.card(name)
                && card.homes.first().is_some_and(|home| cx.is_me(home))
                && let Some(slot) = cx.acceptor.slot(&RecordKey::Object(card.origin.id()))
                && let Some(Value::Object(record)) = &slot.value
                && let Some(write) = record.retirement().filter(|write| write.based_on == card.version)
            {
                upkeep.start(cx, &card.origin, Task::Object(ObjectChange::Write(Box::new(write))));
            }
        }
    }

    /// Takes a member's report, and returns the next epoch if all agree.
    pub fn on_report(
        &mut self,
        cx: &Context,
        catalog: &Catalog,
        from: PeerName,
        new: Report,
    ) -> Option<CatalogEpoch> {
        self.reports.insert(from, new);
        if !cx.view.members.keys().all(|peer| self.reports.get(peer) == Some(&new))
            || report(cx, catalog)? != new
        {
            return None;
        }
        let previous = catalog.epoch().number;
        let number = due(catalog).map(|card| card.version).fold(previous.checked_add(1)?, u64::max);
        Some(CatalogEpoch { number, previous })
    }
}
