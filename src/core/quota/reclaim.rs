//! The duties of a quota record's replicas: announcing it, repairing it, and reclaiming a lost cluster's share.
//!
//! A lost cluster's share is reclaimed in the same way as its jobs, never by a timeout alone. First, every lease term
//! ("contact incarnation") under which the share may be spent is revoked. This happens after the longest grace period of
//! the jobs that spend it, and only if the term was not renewed meanwhile. Then the share is removed, provided that the
//! cluster has not changed it.

use starling_model::Placement;
use starling_model::tenant::{Binding, Share};

use super::*;

/// The acting home of a ledger says where it is this often.
const ANNOUNCE_EVERY: Span = Span::secs(20);
/// The other homes this often: the acting one may have missed all of it.
const ANNOUNCE_BESIDE: Span = Span::secs(60);

impl Peer {
    pub(crate) fn tend_ledgers(&mut self) {
        let ledgers: Vec<LedgerRecord> = self.acceptor.ledgers().map(|(_, l)| l.clone()).collect();
        let acting: Vec<&LedgerRecord> = ledgers.iter().filter(|l| self.acts_for_homes(l.homes())).collect();
        let now = self.now.mono;
        let acting: BTreeSet<LedgerId> = acting.iter().map(|l| l.id()).collect();
        let past = |at: Option<Instant>, every| at.is_none_or(|at| now.since(at) >= every);
        let beside = past(self.tenants.announced_beside, ANNOUNCE_BESIDE);
        if beside || past(self.tenants.announced, ANNOUNCE_EVERY) {
            self.tenants.announced = Some(now);
            let all: BTreeSet<LedgerId> = ledgers.iter().map(LedgerRecord::id).collect();
            let whose = if beside { &all } else { &acting };
            let cards = self.tenants.cards.values().filter(|card| whose.contains(&card.id()));
            let cards: Vec<Card> = cards.cloned().collect();
            if beside {
                self.tenants.announced_beside = Some(now);
            }
            self.announce(cards);
        }
        for ledger in &ledgers {
            let id = ledger.id();
            // A home may know the ledger from its register alone.
            let card = Card::of(ledger);
            if !self.tenants.cards.contains_key(&ledger.tenant) {
                self.learn_card(&card);
            }
            let known = self.tenants.cards.get(&ledger.tenant);
            let news = known.is_some_and(|known| known.id() == id && card.is_newer(known));
            if news && !self.tenants.busy.contains(&id) {
                // What its disk took may not be chosen: the register says what is.
                self.tend_by(ledger, card.origin(), Task::Read, TenantPurpose::Tend(id));
                continue;
            }
            let others_turn =
                (ledger.sealed.is_some() || self.overdue(ledger.homes())) && self.rng.below(4) == 0;
            if self.tenants.busy.contains(&id) || !(acting.contains(&id) || others_turn) {
                continue;
            }
            if !self.move_ledger(ledger) {
                self.reclaim_shares(ledger);
            }
        }
    }

    fn move_ledger(&mut self, ledger: &LedgerRecord) -> bool {
        let task = if ledger.sealed.is_some() {
            Task::Settle
        } else {
            match self.better_homes(ledger.homes(), ring_key(&ledger.tenant)) {
                Some(next) => Task::Ledger(LedgerChange::Seal { generation: ledger.generation, next }),
                None => return false,
            }
        };
        self.tend_by(ledger, Card::of(ledger).origin(), task, TenantPurpose::Tend(ledger.id()));
        true
    }

    fn tend_by(&mut self, ledger: &LedgerRecord, origin: Origin, task: Task, purpose: TenantPurpose) {
        self.tenants.busy.insert(ledger.id());
        self.propose(origin, task, Purpose::Tenant(purpose), PATIENCE);
    }

    /// Takes the next step towards taking back what lost clusters hold.
    fn reclaim_shares(&mut self, ledger: &LedgerRecord) {
        if self.view.members.is_empty() || self.view.isolated {
            return;
        }
        let lost = |share: &&Share| !share.held.is_zero() && self.gone_for_long(&share.home);
        let lost: Vec<Share> = ledger.shares.iter().filter(lost).cloned().collect();
        for share in lost {
            // Where some of it never ends by itself, an operator says when it has.
            let Some(grace) = share.grace else { continue };
            let over = share.bindings.iter().all(|binding| self.binding_ended(&share, binding, grace));
            if over {
                self.count("shares_reclaimed");
                let text = format!("{} holds no share of tenant {} any more", share.home.peer, ledger.tenant);
                self.event("tenant.reclaimed", None, text);
                let change = LedgerChange::Reclaim { home: share.home.clone(), nonce: share.nonce };
                let origin = Card::of(ledger).origin();
                self.tend_by(ledger, origin, Task::Ledger(change), TenantPurpose::Tend(ledger.id()));
            }
            if self.tenants.busy.contains(&ledger.id()) {
                return;
            }
        }
    }

    /// True once everything bound to this incarnation has stopped; takes it over when that is due.
    fn binding_ended(&mut self, share: &Share, binding: &Binding, grace: Span) -> bool {
        let placement = Placement {
            cluster: share.home.peer.clone(),
            contact: binding.contact,
            incarnation: binding.incarnation,
            series: binding.series,
            contact_homes: binding.homes.clone(),
            at: self.now.wall,
        };
        self.follow_lapse(&placement, grace, None).is_none()
    }
}
