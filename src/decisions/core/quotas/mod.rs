//! Tenant quotas across the mesh. Each limited tenant has a quota record ("ledger"), of which every peer knows a
//! summary (`Card`).
//!
//! `escrow` is a cluster's side: it spends from the cluster's share of the quota and resizes that share in the ledger.
//! `reclaim` is the side of the ledger's replicas ("homes"): they re-replicate the ledger, announce it, and take back
//! the share of a cluster that is permanently gone.
//!
//! A cluster enforces a limit from the moment it learns of the ledger. It learns at once from a broadcast, again every
//! 20 s from the ledger's coordinator ("acting home"), and from every placement request ("claim") of a job's
//! coordinator that knows the ledger. A cluster with a new disk asks before it offers capacity (`bootstrap`).

mod bootstrap;
mod charges;
mod escrow;
#[cfg(test)]
mod mesh_tests;
mod reclaim;
mod room;
#[cfg(test)]
pub(super) mod tests;
mod turns;
mod wants;

use std::collections::{BTreeMap, BTreeSet};

use bootstrap::QuotaLoading;
pub(super) use charges::ExtendedAttempts;
use escrow::LocalShare;
pub(super) use escrow::{Cluster, Usage};
pub(super) use room::{Room, TenantRoom};
use serde::{Deserialize, Serialize};
use starling_base::{BoundedVec, ContactId, Home, Instant, LedgerId, PeerName, Span};
use starling_model::mesh::feature::Feature;
use starling_model::quotas::tenant::{
    Amount, LEDGERS_MAX, LedgerChange, LedgerRecord, Limits, LimitsPatch, ring_key,
};
use starling_model::record::Refused;
use starling_model::spec::JobSpec;
use starling_protocol::api::{ClientError, ClientResponse, Table, Write};
use starling_protocol::message::{Message, Origin, RecordKey, Terms};
pub use starling_protocol::tenants::{Card, SpendReport, TenantReport};

use crate::completion::Purpose;
use crate::context::{Context, Effect};
use crate::lease::Leases;
use crate::register::acceptor::{Value, ValueError};
use crate::register::proposer::{Fresh, OpResult, Task};

/// The most cards in one message.
const CARDS_MAX: usize = 16;

/// Where a tenant stands at this cluster, for ordering and preemption.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Standing {
    /// The GPUs that the tenant's attempts and offers hold here.
    pub here: u64,
    /// The GPUs that the tenant holds in the mesh: `here`, and the other clusters' shares as last seen, used or not.
    pub held: u64,
    /// The GPUs that are guaranteed to the tenant.
    pub guaranteed: u64,
    /// The tenant's weight in fair-share scheduling.
    pub weight: u32,
}

impl Standing {
    /// The GPUs that the tenant holds beyond its guarantee. They are given back when other tenants claim theirs.
    pub fn borrowed(&self) -> u64 {
        self.held.saturating_sub(self.guaranteed)
    }
}

/// What an operation on a quota record is for.
#[derive(Debug, Clone)]
pub enum TenantPurpose {
    /// The first step of an operator's change: creates the record if there is none, or else reads it.
    Begin {
        /// The token of the request to answer.
        token: u64,
        /// The change to the limits. `None` removes them.
        patch: Option<Box<LimitsPatch>>,
    },
    /// An operator's change or read, whose result is the answer.
    Answer {
        /// The token of the request to answer.
        token: u64,
        /// The tenant's name.
        tenant: String,
    },
    /// This cluster resizes its share.
    Share(String, (u64, u64)),
    /// A replica repairs the record, or reclaims a share.
    Tend(LedgerId),
    /// This cluster reads the record.
    Look,
}

/// The quotas that this peer knows, and this cluster's shares of them.
#[derive(Default)]
pub(crate) struct Quota {
    cards: BTreeMap<String, Card>,
    spenders: BTreeMap<String, LocalShare>,
    /// Ledgers as they were last seen to be chosen.
    seen: BTreeMap<String, LedgerRecord>,
    /// The ledgers on which this peer, as a replica, has an operation under way.
    busy: BTreeSet<LedgerId>,
    announced: Option<Instant>,
    announced_beside: Option<Instant>,
    told: QuotaLoading,
    /// Whether all shares are checked at the end of this step.
    tend: bool,
    /// The tenants whose submitters take turns.
    turns: BTreeSet<String>,
}

const CARD_KEY: &str = "card/";
const SHARE_KEY: &str = "share/";

/// Whether `card` counts instead of `other`, which is of another ledger for the same tenant.
///
/// A ledger is created empty and then given its limits. One whose request got no further must not end a quota.
fn outranks(card: &Card, other: &Card) -> bool {
    let rank = |card: &Card| (card.limits_version == 0, card.id());
    card.id() != other.id() && rank(card) < rank(other)
}

impl Quota {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Self, ValueError> {
        let mut tenants = Self { told: QuotaLoading::recover(meta), ..Self::default() };
        let malformed = |e: serde_json::Error| ValueError::Malformed(e.to_string());
        for (key, row) in meta {
            let Ok(key) = std::str::from_utf8(key) else { continue };
            if let Some(tenant) = key.strip_prefix(CARD_KEY) {
                let card = serde_json::from_slice(row).map_err(malformed)?;
                tenants.cards.insert(tenant.to_owned(), card);
            } else if let Some(tenant) = key.strip_prefix(SHARE_KEY) {
                let row = serde_json::from_slice(row).map_err(malformed)?;
                tenants.spenders.insert(tenant.to_owned(), LocalShare::recovered(row));
            }
        }
        // A tenant that never had a share here has no row for one.
        for tenant in tenants.cards.keys() {
            tenants.spenders.entry(tenant.clone()).or_default();
        }
        Ok(tenants)
    }

    /// The summary of every quota that this peer knows.
    pub fn cards(&self) -> &BTreeMap<String, Card> {
        &self.cards
    }

    /// A tenant's card, if the tenant has limits.
    pub fn limited(&self, tenant: &str) -> Option<&Card> {
        self.cards.get(tenant).filter(|card| !card.removed)
    }

    /// Whether a tenant's GPUs, CPUs, memory or GPU time are limited.
    pub(crate) fn has_ceiling(&self, tenant: &str) -> bool {
        self.limited(tenant).is_some_and(|card| card.limits.ceiling().iter().any(Option::is_some))
    }

    // Cards.

    /// Merges a card into what is known, and returns whether it had news. If two peers have each created a ledger for
    /// one tenant, all peers choose the same one.
    pub(crate) fn learn_card(&mut self, cx: &mut Context, card: &Card) -> bool {
        if !card.sound() {
            cx.count("cards_ignored");
            return false;
        }
        let known = self.cards.get(&card.tenant);
        let mut next = card.clone();
        match known {
            None if self.cards.len() >= LEDGERS_MAX => {
                cx.count("cards_ignored");
                return false;
            }
            None => {}
            Some(known) if known.id() != card.id() => {
                if outranks(known, card) {
                    return false;
                }
                let text = format!(
                    "tenant {} has two quota records; {} is the one in effect",
                    card.tenant,
                    card.id()
                );
                cx.event("tenant.conflict", None, text);
            }
            Some(known) => {
                if known.limits_version > card.limits_version {
                    next.limits = known.limits.clone();
                    next.limits_version = known.limits_version;
                    next.removed = known.removed;
                    next.era = known.era;
                }
                if known.generation > card.generation {
                    next.generation = known.generation;
                    next.held_by = known.held_by.clone();
                }
                if next == *known {
                    return false;
                }
            }
        }
        let key = RecordKey::Ledger(next.id());
        cx.effects.push(Effect::Learn(key, next.generation, next.held_by.clone()));
        let row = serde_json::to_vec(&next).expect("a card has only plain fields");
        let meta = format!("{CARD_KEY}{}", next.tenant).into_bytes();
        cx.write(Write { table: Table::Meta, key: meta, value: Some(row) });
        if !cx.cfg.nodes.is_empty() {
            let spender = self.spenders.entry(next.tenant.clone()).or_default();
            let ceiling = |card: &Card| if card.removed { [None; 4] } else { card.limits.ceiling() };
            let before = self.cards.get(&next.tenant).map_or([None; 4], ceiling);
            let lower =
                |(new, old): (Option<u64>, Option<u64>)| new.unwrap_or(u64::MAX) < old.unwrap_or(u64::MAX);
            if ceiling(&next).into_iter().zip(before).any(lower) {
                spender.lowered();
            }
            self.tend = true;
        }
        let tenant = next.tenant.clone();
        let terms = |card: &Card| (card.limits.clone(), card.removed);
        let before = self.cards.get(&tenant).map(terms);
        let others = before != Some(terms(&next));
        self.cards.insert(tenant.clone(), next);
        if others {
            cx.effects.push(Effect::LimitsChanged);
        }
        true
    }

    /// Learns from a quota record that an operation of this peer has seen to be chosen.
    pub(crate) fn on_chosen(&mut self, cx: &mut Context, ledger: &LedgerRecord) {
        let card = Card::of(ledger);
        self.seen.insert(ledger.tenant.clone(), ledger.clone());
        if self.learn_card(cx, &card) {
            self.announce(cx, vec![card]);
        }
        if let Some(spender) = self.spenders.get_mut(&ledger.tenant) {
            let own = ledger.share(&Home { peer: cx.cfg.name.clone(), store: cx.cfg.store });
            spender.elsewhere = ledger.total().minus(own.map_or(Amount::ZERO, |share| share.held));
        }
    }

    fn announce(&mut self, cx: &mut Context, cards: Vec<Card>) {
        let others = cx
            .view
            .members
            .keys()
            .filter(|name| **name != cx.cfg.name && cx.members().has(name, Feature::Terms));
        let others: Vec<PeerName> = others.cloned().collect();
        for chunk in cards.chunks(CARDS_MAX) {
            for peer in &others {
                cx.send(peer.clone(), Message::Tenants(chunk.to_vec()), false);
            }
        }
    }

    /// Learns a member's cards, and sends back those that are newer here. A replica that missed a change would
    /// otherwise go on announcing the old card.
    pub(crate) fn on_tenants(&mut self, cx: &mut Context, from: &PeerName, cards: &[Card]) {
        let mut newer = Vec::new();
        for card in cards.iter().take(CARDS_MAX) {
            self.learn_card(cx, card);
            let known = self.cards.get(&card.tenant);
            // Releases up to 0.3.0 keep the smaller id even if its ledger is empty, and would answer back for ever.
            let is_news =
                |known: &&Card| known.id() < card.id() || (known.id() == card.id() && known.is_newer(card));
            newer.extend(known.filter(is_news).cloned());
        }
        if !newer.is_empty() && *from != cx.cfg.name {
            cx.send(from.clone(), Message::Tenants(newer), false);
        }
    }

    // For the job coordinator.

    /// The card that a coordinator sends to a cluster with a placement request.
    pub(crate) fn card_of(&self, tenant: &str) -> Option<Box<Card>> {
        self.cards.get(tenant).cloned().map(Box::new)
    }

    /// Why a job can never run under its tenant's limits.
    pub(crate) fn never_fits(&self, spec: &JobSpec) -> Option<String> {
        let card = self.limited(&spec.tenant)?;
        card.limits.never_fits(spec).map(|why| format!("tenant {} {why}", spec.tenant))
    }

    /// GPUs that a tenant may use at once, where that is limited.
    pub(crate) fn gpus_at_once(&self, tenant: &str) -> Option<u64> {
        self.limited(tenant)?.limits.ceiling()[0]
    }

    // Operators' requests.

    /// Sets, or with no patch ends, a tenant's limits.
    pub(crate) fn tenant_set(
        &mut self,
        cx: &mut Context,
        token: u64,
        tenant: String,
        patch: Option<Box<LimitsPatch>>,
    ) {
        let known = self.cards.get(&tenant).map(Card::origin);
        let purpose = |patch| Purpose::Tenant(TenantPurpose::Begin { token, patch });
        if let Some(origin) = known {
            return cx.propose_on(origin, Task::Read, purpose(patch));
        }
        let Some(limits) = patch.as_ref().map(|patch| patch.apply(&Limits::default())) else {
            return refuse(cx, token, ClientError::NoSuchTenant(tenant));
        };
        // A ledger is never deleted, so none is created for limits that it would refuse.
        if let Some(mistake) = limits.mistake() {
            return refuse(cx, token, ClientError::Refused(Refused::Quota(mistake)));
        }
        if cx.disk_full {
            return refuse(cx, token, ClientError::DiskFull);
        }
        // The replicas depend only on the member list, not on who is alive. Two operators who create one tenant's
        // ledger at once therefore meet in one register.
        let order = cx.ring.order(ring_key(&tenant));
        let size = cx.ring.set_size(cx.staying.members.len(), cx.cfg.replicas);
        let members = order.iter().filter_map(|name| cx.staying.members.get(name)).take(size);
        let homes: Vec<Home> = members.map(|m| Home { peer: m.peer.clone(), store: m.store }).collect();
        let alive = homes.iter().filter(|h| cx.members().home_alive(h)).count();
        if homes.is_empty() || alive <= homes.len() / 2 {
            let needed = homes.len() / 2 + 1;
            return refuse(cx, token, ClientError::NoHomes { alive, needed });
        }
        let Ok(set) = BoundedVec::try_from(homes.clone()) else { return };
        let value = Value::Ledger(Box::new(LedgerRecord::new(&tenant, set)));
        let origin = Origin::Ledger(tenant, homes);
        cx.propose_on(origin, Task::Create(Box::new(value), Fresh::No), purpose(patch));
    }

    pub(crate) fn tenant_get(&mut self, cx: &mut Context, token: u64, tenant: String) {
        let Some(card) = self.cards.get(&tenant) else {
            return refuse(cx, token, ClientError::NoSuchTenant(tenant));
        };
        let origin = card.origin();
        let purpose = Purpose::Tenant(TenantPurpose::Answer { token, tenant });
        cx.propose_on(origin, Task::Read, purpose);
    }

    /// Every tenant that has a ledger, as this peer knows it.
    pub(crate) fn reports(&self, usage: &dyn Usage) -> Vec<TenantReport> {
        let report = |card: &Card| TenantReport {
            card: card.clone(),
            ledger: self.seen.get(&card.tenant).cloned(),
            here: self.spend_report(usage, &card.tenant),
        };
        self.cards.values().map(report).collect()
    }

    /// Reclaims a cluster's share on an operator's assurance that the cluster is gone for good and its jobs have
    /// stopped.
    pub(crate) fn tenant_reclaim(
        &mut self,
        cx: &mut Context,
        token: u64,
        tenant: String,
        cluster: &PeerName,
    ) {
        let Some(card) = self.cards.get(&tenant) else {
            return refuse(cx, token, ClientError::NoSuchTenant(tenant));
        };
        let shares = self.seen.get(&tenant).into_iter().flat_map(|ledger| ledger.shares.iter());
        // If the cluster came back with a new disk, the old disk's share is meant. The new disk spends its own.
        let present = cx.view.members.get(cluster).map(|member| member.store);
        let share = shares.filter(|s| s.home.peer == *cluster).min_by_key(|s| Some(s.home.store) == present);
        let Some(share) = share else {
            return refuse(cx, token, ClientError::NoShare(tenant, cluster.clone()));
        };
        let change = LedgerChange::Reclaim { home: share.home.clone(), nonce: share.nonce };
        let origin = card.origin();
        let purpose = Purpose::Tenant(TenantPurpose::Answer { token, tenant });
        cx.propose_on(origin, Task::Ledger(change), purpose);
    }

    fn tenant_begun(
        &mut self,
        cx: &mut Context,
        usage: &dyn Usage,
        leases: &mut Leases,
        token: u64,
        patch: Option<Box<LimitsPatch>>,
        result: OpResult,
    ) {
        let OpResult::Value { value: Value::Ledger(ledger), .. } = result else {
            return self.tenant_answer(cx, usage, token, String::new(), result);
        };
        let patch = patch.as_deref();
        let mut limits = Limits::default();
        if let Some(patch) = patch {
            limits = patch.apply(if ledger.removed { &limits } else { &ledger.limits });
        }
        let change = LedgerChange::Limits {
            limits: Box::new(limits),
            removed: patch.is_none(),
            reset_hours: patch.is_some_and(|p| p.reset_hours),
            expect: ledger.limits_version,
            nonce: leases.nonce(cx.cfg),
        };
        let tenant = ledger.tenant.clone();
        let origin = Card::of(&ledger).origin();
        let purpose = Purpose::Tenant(TenantPurpose::Answer { token, tenant });
        cx.propose_on(origin, Task::Ledger(change), purpose);
    }

    fn tenant_answer(
        &mut self,
        cx: &mut Context,
        usage: &dyn Usage,
        token: u64,
        tenant: String,
        result: OpResult,
    ) {
        let response = match result {
            // The other kinds of refusal are shown with advice about jobs.
            OpResult::Value { refused: Some(why), .. } => {
                ClientResponse::Error(ClientError::Refused(Refused::Quota(why.to_string())))
            }
            OpResult::Value { value: Value::Ledger(ledger), .. }
                if self.cards.get(&tenant).is_some_and(|known| outranks(known, &Card::of(&ledger))) =>
            {
                let why =
                    format!("another peer has made a quota for tenant {tenant} at the same time: try again");
                ClientResponse::Error(ClientError::Refused(Refused::Quota(why)))
            }
            OpResult::Value { value: Value::Ledger(ledger), .. } => {
                let card = Card::of(&ledger);
                let here = self.spend_report(usage, &tenant);
                let report = TenantReport { card, ledger: Some(*ledger), here };
                ClientResponse::Tenant(Box::new(report))
            }
            OpResult::Timeout { answered, needed } => {
                ClientResponse::Error(ClientError::Unknown { answered, needed, job: None })
            }
            OpResult::Rejected(why) => ClientResponse::Error(ClientError::Undecided { of: tenant, why }),
            _ => ClientResponse::Error(ClientError::NoSuchTenant(tenant)),
        };
        cx.reply(token, response);
    }

    pub(crate) fn on_result(
        &mut self,
        cx: &mut Context,
        usage: &dyn Usage,
        leases: &mut Leases,
        purpose: TenantPurpose,
        result: OpResult,
    ) {
        match purpose {
            TenantPurpose::Begin { token, patch } => {
                self.tenant_begun(cx, usage, leases, token, patch, result)
            }
            TenantPurpose::Answer { token, tenant } => self.tenant_answer(cx, usage, token, tenant, result),
            TenantPurpose::Share(tenant, nonce) => self.share_moved(cx, &tenant, nonce, result),
            TenantPurpose::Tend(ledger) => {
                self.busy.remove(&ledger);
            }
            TenantPurpose::Look => {}
        }
    }
}

fn refuse(cx: &mut Context, token: u64, error: ClientError) {
    cx.reply(token, ClientResponse::Error(error));
}
