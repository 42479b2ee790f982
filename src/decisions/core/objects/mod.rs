//! Named, versioned objects: users' requests, and the periodic work. See docs/development/decisions/18-objects.md.
//!
//! An object is an ordinary register. `catalog` maps each name to a "card" with its first replicas ("origin") and a
//! summary, `sync` copies that between members, and `naming` has the members agree on the register of a new name.
//! `upkeep` is the work of the register's replicas. `index` and `buckets` keep large catalogs cheap, and `shares`
//! divides the names among the tenants. `reclamation` frees the names of deleted objects, and `epoch` keeps late
//! messages from bringing them back.

mod buckets;
mod catalog;
mod epoch;
mod index;
mod messages;
mod naming;
mod outcome;
mod postponed;
mod reclamation;
mod shares;
mod sync;
mod upkeep;

use std::collections::BTreeMap;

use catalog::Catalog;
use epoch::CatalogEpoch;
use naming::{Found, Search};
use outcome::{not_loaded, outcome};
use reclamation::Reclamation;
use ring::digest;
use starling_base::text::names;
use starling_base::{Home, Instant, ObjectId, PeerName, Rng, Span};
use starling_model::mesh::feature::Feature;
use starling_model::monitoring::files_alert::NoRoom;
use starling_model::object::{
    Content, ObjectChange, ObjectName, ObjectOrigin, ObjectRecord, ObjectWrite, TreeEdit,
};
use starling_model::report::{Liveness, MemberView, View};
use starling_protocol::api::{ClientError, ClientResponse, Output};
use starling_protocol::diagnosis::Diagnosis;
use starling_protocol::message::{Message, Origin, RecordKey, RegisterBody, RegisterRequest};
use starling_protocol::objects::{
    Entry, ObjectCard, ObjectError, ObjectMessage, ObjectRequest, ObjectResponse,
};
use starling_protocol::value::{Value, ValueError};
use sync::CatalogSync;
use upkeep::Upkeep;
pub(crate) use upkeep::replica_view;

use crate::completion::Purpose;
use crate::context::Context;
use crate::register::proposer::{Fresh, OpResult, PATIENCE, Task};

/// The most requests that wait for the members' answer about a name.
const SEARCHES_MAX: usize = 1_024;
/// How often the catalog is compared with one other member's, and with the records on this disk.
const COMPARE_EVERY: Span = Span::secs(5);
/// The most records, and the most entries, in one comparison.
const COMPARED_MAX: usize = 512;
/// Holders that have not confirmed are reminded in one comparison out of this many.
const REMIND_ONE_IN: u64 = 6;

/// A user's request to read an object, or to write it.
#[derive(Debug, Clone)]
pub struct Request {
    token: u64,
    write: Option<Box<ObjectWrite>>,
}

/// What a register operation of this subsystem is for.
#[derive(Debug, Clone)]
pub enum ObjectPurpose {
    /// A user's request.
    Request(Box<ObjectOrigin>, Request),
    /// Creates the register for the first write, which follows.
    Create(Box<ObjectOrigin>, Request),
    /// A replica settles or moves the record.
    Upkeep(Box<ObjectOrigin>),
}

/// The state of objects at this peer, apart from holding their file trees.
pub(crate) struct Objects {
    catalog: Catalog,
    sync: CatalogSync,
    searches: Vec<Search>,
    /// Reads that are repeated once the catalog is loaded, each with its deadline.
    postponed: Vec<(ObjectName, Request, Instant)>,
    upkeep: Upkeep,
    reclamation: Reclamation,
    compare_at: Instant,
    /// The last record and the last entry of the catalog that were compared, unless their round is over.
    compared: (Option<ObjectId>, Option<ObjectName>),
    /// A separate random stream, so that objects do not change the peer's other random choices.
    rng: Rng,
    /// The records whose cards changed during this call. Their holders on this disk must read them.
    pub changed: Vec<RecordKey>,
}

impl Objects {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>, seed: u64) -> Result<Self, ValueError> {
        Ok(Self {
            catalog: Catalog::recover(meta)?,
            sync: CatalogSync::recover(meta),
            searches: Vec::new(),
            postponed: Vec::new(),
            upkeep: Upkeep::default(),
            reclamation: Reclamation::default(),
            compare_at: Instant(0),
            compared: (None, None),
            rng: Rng::new(seed),
            changed: Vec::new(),
        })
    }

    pub fn cards(&self) -> impl Iterator<Item = &ObjectCard> {
        self.catalog.cards()
    }

    /// Adds the objects to a diagnosis. It looks at their cards only if some have lost their majority.
    pub fn diagnose(&self, view: &View, found: &mut Diagnosis) {
        let tenants = self.catalog.index().usage.exhausted().join(", ");
        if !tenants.is_empty() {
            let text = format!("these tenants have their whole share of the mesh's names: {tenants}");
            found.no_room.insert(NoRoom::NameShare, text);
        }
        let sets = &self.catalog.index().replica_sets;
        if sets.keys().all(|homes| view.has_majority(homes)) {
            found.records += sets.values().sum::<u64>()
        } else {
            found.add_objects(view, self.cards())
        }
    }

    /// The first replicas of the names that are being created. Their registers may not be on any disk yet.
    pub fn unborn(&self) -> impl Iterator<Item = &[Home]> {
        let stored = self.catalog.entries().filter_map(|entry| match entry {
            Entry::Card(card) => (card.revision == 0).then_some(&card.origin),
            Entry::Vote(_, vote) => vote.accepted.as_ref().map(|(_, origin)| origin),
        });
        stored.chain(self.searches.iter().flat_map(Search::origins)).map(|origin| &origin.homes[..])
    }

    pub fn on_request(&mut self, cx: &mut Context, token: u64, request: ObjectRequest) {
        self.sync.want(cx, self.catalog.epoch());
        let started = match request {
            ObjectRequest::Known { kind, name: Some(name) } => {
                return self.reply_known(
                    cx,
                    token,
                    self.catalog.card(&ObjectName { kind, name }).into_iter(),
                );
            }
            ObjectRequest::Known { kind, name: None } => {
                return self.reply_known(cx, token, self.catalog.of_kind(&kind));
            }
            ObjectRequest::Tagged { kind, tags } => {
                return self.reply_known(cx, token, self.catalog.tagged(&kind, tags));
            }
            ObjectRequest::RestoreJob(_) => Err(ObjectError::Invalid("a job is not an object".into())),
            ObjectRequest::Get(name) => self.resolve(cx, name, Request { token, write: None }),
            ObjectRequest::Write { name, based_on, content, trees } => {
                if let Some(Content { tenant, restriction, .. }) = &content
                    && trees.iter().any(|edit| matches!(edit, TreeEdit::Add { in_place: false, .. }))
                    && let Some(why) = cx.crowding.refusal(cx.view, tenant, &restriction.placement())
                {
                    let response = ClientResponse::Error(ClientError::OverQuota(why));
                    return cx.out.push(Output::Reply { token, response });
                }
                self.plan(cx, &name, based_on, content, trees)
                    .and_then(|write| self.resolve(cx, name, Request { token, write: Some(Box::new(write)) }))
            }
        };
        if let Err(error) = started {
            reply(cx, token, Err(error));
        }
    }

    fn reply_known<'a>(&self, cx: &mut Context, token: u64, cards: impl Iterator<Item = &'a ObjectCard>) {
        let versions = cards.filter(|card| card.exists).map(|card| (card.origin.object().name, card.version));
        reply(
            cx,
            token,
            Ok(ObjectResponse::Known { versions: versions.collect(), loaded: self.sync.loaded() }),
        );
    }

    /// Checks a write against its tenant's share of the names, and chooses the holders of the trees that it adds.
    fn plan(
        &mut self,
        cx: &Context,
        name: &ObjectName,
        based_on: u64,
        content: Option<Content>,
        trees: Vec<TreeEdit>,
    ) -> Result<ObjectWrite, ObjectError> {
        let restriction = content.as_ref().map(|content| content.restriction.clone()).unwrap_or_default();
        let usage = &self.catalog.index().usage;
        if let Some(why) =
            content.as_ref().and_then(|new| usage.refusal(cx, name, self.catalog.card(name), new))
        {
            return Err(ObjectError::Invalid(why));
        }
        let tenant = content.as_ref().map_or("", |new| &new.tenant);
        let placement = restriction.placement();
        let plan = |edit: TreeEdit| {
            let plan = match &edit {
                TreeEdit::Add { copies, in_place: false, .. } => {
                    edit.plan(&cx.crowding.view_for(cx.view, tenant, &placement, *copies), &restriction)
                }
                _ => edit.plan(cx.view, &restriction),
            };
            plan.map(|plan| (edit, plan))
        };
        let trees = trees.into_iter().map(plan).collect::<Result<_, _>>().map_err(ObjectError::Invalid)?;
        Ok(ObjectWrite { based_on, id: id(&mut self.rng), content, trees })
    }

    /// Passes a request to its object's register, after a search if the catalog does not name one.
    fn resolve(&mut self, cx: &mut Context, name: ObjectName, request: Request) -> Result<(), ObjectError> {
        name.check().map_err(ObjectError::Invalid)?;
        if let Some(card) = self.catalog.card(&name).filter(|card| card.retired.is_none()) {
            propose(cx, &card.origin, request);
            return Ok(());
        }
        let older = cx.view.members.values().filter(|member| member.keeps_objects() == Some(false));
        let older: Vec<&PeerName> = older.map(|member| &member.peer).collect();
        if !older.is_empty() && 2 * older.len() >= cx.view.members.len() {
            let why = format!("{name} needs a majority of upgraded peers: upgrade {}", names(older));
            return Err(ObjectError::Unavailable(why));
        }
        if self.searches.len() >= SEARCHES_MAX {
            return Err(ObjectError::Unavailable("this peer is looking up too many names: try again".into()));
        }
        let creates = request.write.as_ref().is_some_and(|write| write.based_on == 0);
        let proposal = creates.then(|| new_origin(cx, &name)).transpose()?;
        self.searches.push(Search::new(cx, self.catalog.epoch(), name, Some(request), proposal));
        self.on_timer(cx);
        Ok(())
    }

    /// Advances the searches that are due.
    pub fn on_timer(&mut self, cx: &mut Context) {
        self.sync.tick(cx, self.catalog.epoch());
        let loading = self.sync.awaited(cx);
        for mut search in std::mem::take(&mut self.searches) {
            let found = search.tick(cx, &mut self.rng, &loading);
            self.conclude(cx, search, found);
        }
    }

    /// Acts on the end of a search, or keeps it if it has not ended.
    fn conclude(&mut self, cx: &mut Context, search: Search, found: Option<Found>) {
        let Some(found) = found else { return self.searches.push(search) };
        let answer = match found {
            Found::Chosen(origin) => {
                // The name counts for its creator even if the write then fails.
                let content =
                    search.request.as_ref().and_then(|request| request.write.as_ref()?.content.as_ref());
                let tenant = content.map(|content| content.tenant.clone());
                // If the name has a tombstone by now, the search goes on in the next epoch.
                self.searches.push(search);
                return self
                    .spread(cx, ObjectCard { tenant, ..ObjectCard::of(&ObjectRecord::blank(origin)) });
            }
            Found::Nothing if search.request.as_ref().is_some_and(|request| request.write.is_some()) => {
                Err(ObjectError::Conflict(search.name))
            }
            Found::Nothing => Ok(ObjectResponse::Record(None)),
            Found::Failed(_) if self.catalog.index().retired.contains(&search.name) => {
                Err(ObjectError::Unavailable(format!(
                    "{} was removed, and its name is being freed, which needs every peer: start, upgrade or remove \
                     those that `starling peer list` shows as down or older, or use another name",
                    search.name
                )))
            }
            Found::Failed(error) => Err(error),
        };
        if let Some(request) = search.request {
            reply(cx, request.token, answer);
        }
    }

    /// Learns from an object's chosen record, and tells every member if it has news.
    pub fn on_chosen(&mut self, cx: &mut Context, record: &ObjectRecord) {
        let origin = &record.origin;
        if !self.catalog.may_be_reclaimed(origin)
            || cx.acceptor.slot(&RecordKey::Object(origin.id())).is_some()
        {
            let retired = record.is_retired().then_some(self.catalog.epoch().number);
            self.spread(cx, ObjectCard { retired, ..ObjectCard::of(record) });
        }
    }

    fn spread(&mut self, cx: &mut Context, card: ObjectCard) {
        if self.on_card(cx, &card) {
            let card = self.catalog.card(&card.origin.object()).unwrap_or(&card);
            for peer in cx.view.members.keys().filter(|peer| **peer != cx.cfg.name) {
                // A tombstone that its sender has lost in a crash would be missing from that member's report.
                let is_durable = card.retired.is_some() && cx.members().has(peer, Feature::NameReclamation);
                let send = if is_durable { CatalogEpoch::answer } else { CatalogEpoch::send };
                send(self.catalog.epoch(), cx, peer, ObjectMessage::Card(card.clone()));
            }
        }
    }

    /// Takes a card, and returns whether it was news.
    fn on_card(&mut self, cx: &mut Context, card: &ObjectCard) -> bool {
        let news = self.catalog.merge_card(cx, card);
        if news {
            self.changed.push(RecordKey::Object(card.origin.id()));
            let name = card.origin.object();
            if card.retired.is_some() {
                self.upkeep.forget(&card.origin.id());
                self.searches.retain(|search| search.name != name || search.request.is_some());
                return true;
            }
            let ended = self.searches.extract_if(.., |search| search.name == name);
            for request in ended.filter_map(|search| search.request) {
                propose(cx, &card.origin, request);
            }
        }
        news
    }

    /// Whether a request may be a late one that would begin the register of a reclaimed name again.
    pub fn may_revive(&self, request: &RegisterRequest) -> bool {
        let (RegisterBody::Prepare { origin, .. } | RegisterBody::Accept { origin, .. }) = &request.body
        else {
            return false;
        };
        matches!(origin, Some(Origin::Object(origin)) if self.catalog.may_be_reclaimed(origin))
    }

    /// The periodic work on removed names. It must wait while anything on this peer uses a retired record.
    pub fn reclaim(&mut self, cx: &mut Context) {
        if self.sync.loaded() && cx.disk_confirmed {
            self.reclamation.delete_removed_datasets(cx, &self.catalog, &mut self.upkeep, &mut self.rng);
            self.reclamation.tick(cx, &mut self.catalog, &mut self.upkeep);
        }
    }

    pub fn on_result(&mut self, cx: &mut Context, purpose: ObjectPurpose, result: OpResult) {
        let (origin, request) = match (purpose, &result) {
            (ObjectPurpose::Upkeep(origin), _) => return self.upkeep.on_result(cx, &origin, &result),
            (ObjectPurpose::Create(origin, request), OpResult::Value { .. }) => {
                return propose(cx, &origin, request);
            }
            // A new disk may have got the card in a late message, after the name was reclaimed.
            (ObjectPurpose::Request(origin, request), OpResult::Missing)
                if self.catalog.may_be_reclaimed(&origin)
                    || (!self.sync.loaded() && request.write.is_none()) =>
            {
                if request.write.is_none() && self.postponed.len() < SEARCHES_MAX {
                    return self.postponed.push((origin.object(), request, cx.now.mono + PATIENCE));
                }
                return reply(cx, request.token, Err(not_loaded(&origin.object())));
            }
            (ObjectPurpose::Request(origin, request), OpResult::Missing)
                if request.write.as_ref().is_some_and(|write| write.based_on == 0) =>
            {
                return create_blank(
                    cx,
                    &origin,
                    Purpose::Object(ObjectPurpose::Create(origin.clone(), request)),
                );
            }
            (ObjectPurpose::Request(origin, request) | ObjectPurpose::Create(origin, request), _) => {
                (origin, request)
            }
        };
        let answer = outcome(cx, origin.object(), request.write.as_deref(), result);
        reply(cx, request.token, answer);
    }

    /// The periodic work. It does nothing in a mesh that has never used objects.
    pub fn tick(&mut self, cx: &mut Context) {
        self.sync.tick(cx, self.catalog.epoch());
        self.resume_postponed(cx);
        if cx.now.mono < self.compare_at {
            return;
        }
        self.compare_at = cx.now.mono + COMPARE_EVERY;
        // A register is created only after its origin was chosen, so a replica can make up for a lost card.
        let records: Vec<_> = cx.acceptor.objects_after(self.compared.0).take(COMPARED_MAX).collect();
        self.compared.0 = records.get(COMPARED_MAX - 1).map(|(id, _)| *id);
        for (_, record) in records {
            if self.catalog.card(&record.origin.object()).is_none() {
                self.on_chosen(cx, &ObjectRecord::blank(record.origin.clone()));
            }
        }
        let remind = self.rng.below(REMIND_ONE_IN) == 0;
        let entries: Vec<&Entry> =
            self.catalog.entries_after(self.compared.1.as_ref()).take(COMPARED_MAX).collect();
        self.compared.1 = entries.get(COMPARED_MAX - 1).map(|entry| entry.name());
        let mut undecided = None;
        for entry in entries {
            match entry {
                Entry::Card(card) => self.upkeep.compare(cx, card, remind),
                Entry::Vote(name, vote)
                    if undecided.is_none() && self.searches.iter().all(|search| search.name != *name) =>
                {
                    undecided = vote.accepted.clone();
                }
                Entry::Vote(..) => {}
            }
        }
        let other = |m: &&MemberView| m.peer != cx.cfg.name && m.liveness == Liveness::Alive;
        let others: Vec<&MemberView> = cx.view.members.values().filter(other).collect();
        if self.catalog.digest() != 0 && !others.is_empty() {
            let partner = others[self.rng.below(others.len() as u64) as usize];
            self.catalog.epoch().send(cx, &partner.peer, ObjectMessage::Digest(self.catalog.digest()));
        }
        // Decides a name whose creator gave up half way, while the replicas that it proposed still exist.
        if let Some((_, origin)) = undecided {
            self.searches.push(Search::new(cx, self.catalog.epoch(), origin.object(), None, Some(origin)));
            self.on_timer(cx);
        }
    }

    /// Moves a record to the `next` replicas, or finishes its move. The first live replica does that. The others help
    /// now and then with a record that is `urgent`, in case the first has an old copy.
    pub fn relocate(
        &mut self,
        cx: &mut Context,
        record: &ObjectRecord,
        next: Option<Vec<Home>>,
        urgent: bool,
    ) {
        let first = record.homes().iter().find(|home| cx.view.is_live(home));
        if first.is_some_and(|home| cx.is_me(home)) || (urgent && self.rng.below(4) == 0) {
            self.upkeep.relocate(cx, record, next);
        }
    }
}

/// Chooses the first replicas for a new name.
fn new_origin(cx: &Context, name: &ObjectName) -> Result<ObjectOrigin, ObjectError> {
    let homes = cx.ring.homes(&replica_view(cx.staying, &[]), ring_key(name), cx.cfg.replicas, None);
    let mut homes = homes.map_err(|(alive, needed)| {
        let why = format!(
            "cannot create {name}: only {alive} of the {needed} record holders needed can be reached"
        );
        ObjectError::Unavailable(why)
    })?;
    if homes.len() == 2 && cx.cfg.replicas > 2 {
        // Two replicas would not survive a lost disk. They are still a majority if the third's version proves too old.
        homes.extend(cx.staying.members.values().find(|m| m.keeps_objects().is_none()).map(|m| m.home()));
    }
    let homes = homes.try_into().map_err(|_| ObjectError::Invalid("`replicas` must be at most 5".into()))?;
    Ok(ObjectOrigin { name: name.clone(), homes })
}

fn propose(cx: &mut Context, origin: &ObjectOrigin, request: Request) {
    let task = request.write.clone().map_or(Task::Read, |write| Task::Object(ObjectChange::Write(write)));
    let purpose = Purpose::Object(ObjectPurpose::Request(Box::new(origin.clone()), request));
    cx.propose_on(Origin::Object(origin.clone()), task, purpose);
}

/// Creates an object's register unless it exists. Everybody proposes the same first value, so there is no race to lose.
fn create_blank(cx: &mut Context, origin: &ObjectOrigin, purpose: Purpose) {
    let blank = Value::Object(Box::new(ObjectRecord::blank(origin.clone())));
    cx.propose_on(Origin::Object(origin.clone()), Task::Create(Box::new(blank), Fresh::No), purpose);
}

fn reply(cx: &mut Context, token: u64, answer: Result<ObjectResponse, ObjectError>) {
    let response =
        answer.map_or_else(|e| ClientResponse::Error(ClientError::Object(e)), ClientResponse::Object);
    cx.out.push(Output::Reply { token, response });
}

/// Sends a message, unless the member may be of a version that cannot read it.
pub(crate) fn send(cx: &mut Context, to: &PeerName, message: ObjectMessage) {
    if *to == cx.cfg.name || cx.view.members.get(to).and_then(MemberView::keeps_objects) == Some(true) {
        cx.send(to.clone(), Message::Object(Box::new(message)), false);
    }
}

/// The hash of the members and their disks. None until the view includes this disk.
pub(crate) fn members_hash(cx: &Context) -> Option<u64> {
    let mut list = Vec::new();
    for member in cx.view.members.values() {
        list.extend([member.peer.as_str().as_bytes(), b"/", &member.store.0].concat());
    }
    cx.view.members.get(&cx.cfg.name).filter(|me| me.store == cx.cfg.store).map(|_| hash(&list))
}

/// Where a name lies on the ring.
pub(crate) fn ring_key(name: &ObjectName) -> u64 {
    hash(name.to_string().as_bytes())
}

fn hash(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(digest::digest(&digest::SHA256, bytes).as_ref()[..8].try_into().expect("8 of 32"))
}

/// A random id below 2^53, so that every JSON reader keeps it exact.
fn id(rng: &mut Rng) -> u64 {
    rng.u64() >> 11
}
