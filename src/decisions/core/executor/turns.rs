//! Lets a tenant's submitters take turns at its quota. The scheduler orders their requests, but without this file the
//! quota would go to whichever job fits what has just been freed.
//!
//! The quota keeps room for the job whose turn it is: a teammate's job does not start if it would leave too little.
//! A submitter may also wait here while a teammate holds the quota at other clusters. This cluster then announces the
//! turn to those, which keep room in the same way. A lost message costs only time.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_base::{Instant, PeerName, Span};
use starling_model::cause::Cause;
use starling_model::mesh::feature::Feature;
use starling_model::quotas::tenant::{Amount, shortfall};
use starling_protocol::api::AttemptKey;
use starling_protocol::message::Message;
use starling_protocol::objects::ObjectMessage;

use super::requests::{QueuedRequest, amount_of};
use super::{Context, Executor};
use crate::quotas::{Quota, Room, TenantRoom};

/// The wire name of the announcement.
pub(crate) const SUBMITTER_TURN: &str = "submitter-turn";
const REPEAT_AFTER: Span = Span::secs(2);
const BELIEVED_FOR: Span = Span::secs(5);

/// The job whose turn it is, and what it needs of its tenant's quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NextTurn {
    tenant: String,
    submitter: String,
    priority: u8,
    needs: Amount,
}

/// The turns that this cluster knows of, by tenant.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// The turns for which the current pass keeps quota.
    kept: BTreeMap<String, Vec<NextTurn>>,
    /// What each other cluster has announced, and when.
    heard: BTreeMap<String, BTreeMap<PeerName, (NextTurn, Instant)>>,
    /// The submitter whose turn this cluster announces, and when it last did.
    announced: BTreeMap<String, (String, Instant)>,
    /// The submitter for whom a place in the cluster's own queue is being freed.
    pub awaits_slot: BTreeMap<String, String>,
}

impl Turns {
    /// The teammate for whom the quota that this request would take is kept.
    pub fn kept_from(&self, room: &Room, waiting: &QueuedRequest) -> Option<&str> {
        let QueuedRequest { claim, terms, .. } = waiting;
        let kept = self.kept.get(&claim.birth.tenant)?;
        // Others may already be stopping for a job with the token, and jobs with groups have their own order at quotas.
        if terms.token || terms.gathers {
            return None;
        }
        let of = room.limiting(claim)?;
        let lacks_then = |turn: &NextTurn| {
            let needs = turn.needs.parts();
            let contested = std::array::from_fn(|at| if needs[at] > 0 { of.ceiling[at] } else { None });
            shortfall(contested, of.used.plus(of.elsewhere).plus(turn.needs), of.amount(claim)).is_some()
        };
        let comes_first = |turn: &&NextTurn| {
            Some(turn.submitter.as_str()) != waiting.submitter()
                && turn.priority >= claim.priority
                && lacks_then(turn)
        };
        kept.iter().find(comes_first).map(|turn| turn.submitter.as_str())
    }
}

impl Executor {
    /// Counts an attempt for its submitter, if its tenant's submitters take turns.
    pub(crate) fn name_submitter(&mut self, quota: &Quota, key: &AttemptKey) {
        if let Some(attempt) = self.attempts.get(key) {
            self.sched.set_submitter(key, quota.submitter_of(&attempt.row.spec));
        }
    }

    /// Follows a change in the tenants that take turns. Waiting requests follow when they are repeated.
    pub fn name_submitters(&mut self, quota: &Quota) {
        for key in Vec::from_iter(self.attempts.keys().copied()) {
            self.name_submitter(quota, &key);
        }
    }

    /// A tenant's first request that could use its quota here.
    fn next_turn(&self, tenant: &str, room: &Room) -> Option<(&QueuedRequest, NextTurn)> {
        let key = self.sched.in_turns(tenant).next().filter(|key| !self.sched.is_capped(key))?;
        let waiting = self.requests.get(&key.job)?;
        let turn = NextTurn {
            tenant: tenant.into(),
            submitter: waiting.submitter()?.into(),
            priority: waiting.claim.priority,
            needs: room.limiting(&waiting.claim)?.amount(&waiting.claim),
        };
        Some((waiting, turn))
    }

    /// Whether the job would fit the quota once the teammates who wait here run nothing here. Otherwise, holding their
    /// jobs back would only leave the quota unused.
    fn is_within_reach(&self, turn: &NextTurn, of: &TenantRoom) -> bool {
        let mut staying = of.used;
        for (key, held) in self.sched.running().iter().filter(|(_, held)| held.request.tenant == turn.tenant)
        {
            let is_replica =
                self.attempts.get(key).is_some_and(|a| a.row.spec.requirements.replica.is_some());
            let is_rival =
                |name: &str| name != turn.submitter && self.sched.requests_of(&turn.tenant, name).0 > 0;
            if !is_replica && self.sched.submitter(key).is_some_and(is_rival) {
                staying = staying.minus(amount_of(&held.request, of.hours));
            }
        }
        shortfall(of.ceiling, staying.plus(of.elsewhere), turn.needs).is_none()
    }

    /// Works out for whom the next pass keeps quota.
    pub(crate) fn note_turns(&mut self, quota: &Quota, room: &Room, now: Instant) {
        self.turns.kept.clear();
        for tenant in quota.taking_turns() {
            let Some(of) = room.0.get(tenant) else { continue };
            let mut kept = Vec::new();
            if self.sched.has_teammates(tenant) {
                kept.extend(self.next_turn(tenant, room).map(|(_, turn)| turn));
            }
            // Two clusters that gave way to each other would both wait.
            if !self.turns.announced.contains_key(tenant) {
                let heard = self.turns.heard.get(tenant).into_iter().flat_map(BTreeMap::values);
                let fresh = heard.filter(|(_, at)| now.since(*at) < BELIEVED_FOR).map(|(turn, _)| turn);
                // A submitter who has jobs here is in this cluster's own order.
                kept.extend(
                    fresh.filter(|turn| self.sched.requests_of(tenant, &turn.submitter) == (0, 0)).cloned(),
                );
            }
            kept.retain(|turn| self.is_within_reach(turn, of));
            if !kept.is_empty() {
                self.turns.kept.insert(tenant.clone(), kept);
            }
        }
    }

    /// The turn to announce: that of a submitter who runs nothing here and lacks the quota, until this cluster has it.
    fn turn_to_announce(&self, quota: &Quota, tenant: &str) -> Option<NextTurn> {
        let (waiting, turn) = self.next_turn(tenant, &self.room)?;
        let QueuedRequest { claim, terms, .. } = waiting;
        let lacks = self.room.lacks(claim).is_some();
        let is_due = if self.turns.announced.get(tenant).is_some_and(|(name, _)| *name == turn.submitter) {
            !self.room.lets(claim) && (lacks || quota.was_refused(tenant) || self.queues(&claim.birth.id()))
        } else {
            lacks && self.turns.kept_from(&self.room, waiting).is_none()
        };
        // A job has one primary request, so only one cluster speaks for it.
        (is_due && !terms.lean && self.sched.requests_of(tenant, &turn.submitter).1 == 0).then_some(turn)
    }

    /// Tells the clusters that hold a tenant's quota whose turn it is here, and forgets their old announcements.
    pub(crate) fn announce_turns(&mut self, cx: &mut Context, quota: &Quota) {
        let now = cx.now.mono;
        self.turns.heard.retain(|_, by_cluster| {
            by_cluster.retain(|_, (_, at)| now.since(*at) < BELIEVED_FOR);
            !by_cluster.is_empty()
        });
        let is_open = self.closed_for(cx.disk_full, quota).is_none();
        let mut announced = BTreeMap::new();
        for tenant in
            quota.taking_turns().iter().filter(|tenant| is_open && self.room.0.contains_key(*tenant))
        {
            let Some(turn) = self.turn_to_announce(quota, tenant) else { continue };
            let last = self
                .turns
                .announced
                .get(tenant)
                .map(|(_, at)| *at)
                .filter(|at| now.since(*at) < REPEAT_AFTER);
            if last.is_none() {
                for cluster in quota.share_holders(tenant) {
                    if *cluster != cx.cfg.name && cx.view.supports(cluster, Feature::Turns).is_yes() {
                        let message = ObjectMessage::Named {
                            name: SUBMITTER_TURN.into(),
                            body: serde_json::json!(turn),
                        };
                        cx.send(cluster.clone(), Message::Object(Box::new(message)), false);
                    }
                }
            }
            announced.insert(tenant.clone(), (turn.submitter, last.unwrap_or(now)));
        }
        self.turns.announced = announced;
    }

    /// Takes another cluster's announcement.
    pub fn on_turn(&mut self, quota: &Quota, from: PeerName, body: serde_json::Value, now: Instant) {
        if let Ok(turn) = serde_json::from_value::<NextTurn>(body)
            && quota.taking_turns().contains(&turn.tenant)
        {
            self.turns.heard.entry(turn.tenant.clone()).or_default().insert(from, (turn, now));
        }
    }

    /// Says whose turn it is, if a request waits behind a teammate of the same priority or for quota that is kept.
    pub(crate) fn turn_text(&self, key: &AttemptKey) -> Option<String> {
        let waiting = self.requests.get(&key.job)?;
        let own = waiting.submitter()?;
        let tenant = &waiting.claim.birth.tenant;
        let words = Cause::Turn.words();
        if !self.sched.waits_for(key) || self.queues(&key.job) {
            return None;
        }
        if let Some(teammate) = self.turns.kept_from(&self.room, waiting) {
            return Some(format!("{words}: the quota is kept for {teammate}, who is next"));
        }
        let first = self.sched.in_turns(tenant).next()?;
        let next = self.sched.submitter(&first).filter(|next| *next != own)?;
        (self.sched.request(&first)?.priority == waiting.claim.priority)
            .then(|| format!("{words}: {next} is next"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_announcement_and_the_submitter_of_a_request_keep_their_format() {
        let text = r#"{"tenant":"t","submitter":"ada","priority":50,"needs":{"gpus":2,"cpus":0,"memory":0,"gpu_ms":0}}"#;
        let turn: NextTurn = serde_json::from_str(text).expect("it is read");
        assert_eq!(serde_json::to_string(&turn).expect("it is written"), text);
        let needs: starling_protocol::prefetch::Needs =
            serde_json::from_str(r#"{"submitter":"ada"}"#).expect("read");
        assert_eq!(needs.submitter, Some(turn.submitter));
    }
}
