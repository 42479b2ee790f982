//! Moves running attempts to the cluster's newest lease record or lease term ("incarnation").

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{ContactId, Span};
use starling_model::record::Change;
use starling_protocol::api::{AttemptKey, BackendCommand};

use super::attempt::{Attempt, NextBinding, Phase};
use crate::executor::{Context, Effect, Executor, Gates, Purpose};
use crate::register::proposer::{OpResult, Task};

/// How many attempts begin to move at once. The next ones follow when these have moved, or with the next renewal.
const BATCH: usize = 512;

impl Executor {
    /// Moves open attempts to the newest lease and term, each by a compare-and-swap on its job's record. That ends
    /// their pauses.
    ///
    /// Until the outcome is known, an attempt follows the older of the two leases' renewals, because the record may
    /// name either lease and its coordinator watches only that one.
    pub fn rebind_attempts(&mut self, cx: &mut Context, gates: &Gates) {
        let pending = |a: &Attempt| a.phase != Phase::Closed && a.row.moving_to.is_some() && !a.rebinding;
        for key in self.attempts_where(pending) {
            // This peer may have restarted before the supervisor was told.
            self.propose_rebind(cx, key);
        }
        let Some(newest) = gates.leases.fresh(cx.cfg, cx.now.mono) else { return };
        let to = (newest.id, newest.incarnation);
        let renewed = newest.renewed;
        let series = newest.series;
        let homes = newest.homes.clone();
        // The new lease must have been renewed no earlier than the old one, or the attempt's deadline would move back.
        let due = |a: &Attempt| {
            a.phase != Phase::Closed
                && a.row.binding != to
                && a.row.moving_to.is_none()
                && gates.leases.deadline_base(a.row.binding) <= renewed
        };
        let mut fits = BTreeMap::new();
        let mut batch = BTreeSet::new();
        for key in self.attempts_where(due) {
            if batch.len() == BATCH {
                self.rebind_batch = batch;
                return;
            }
            let Some(attempt) = self.attempts.get(&key) else { continue };
            let tenant = &attempt.row.spec.tenant;
            let quota = &*gates.quota;
            // During a pause, the attempt's share of its tenant's quota may have gone to other jobs.
            let has_share = !attempt.pauses()
                || attempt.row.grace == Some(Span::FOREVER) && quota.covers(tenant, &key, Span::FOREVER)
                || *fits.entry(tenant.clone()).or_insert_with(|| quota.covers_all(self, tenant));
            if !has_share || !quota.may_follow(tenant, to) {
                if attempt.pauses() {
                    // The attempt's own successor may hold that share, which a read of the record would show.
                    self.look_again(cx, key.job);
                }
                continue;
            }
            let Some(attempt) = self.attempts.get_mut(&key) else { continue };
            attempt.row.moving_to = Some(NextBinding { to, series, homes: homes.clone() });
            self.save(cx, key);
            self.propose_rebind(cx, key);
            batch.insert(key);
        }
    }

    /// Has the supervisor follow both leases, and then changes the record.
    pub(crate) fn propose_rebind(&mut self, cx: &mut Context, key: AttemptKey) {
        let Some(attempt) = self.attempts.get_mut(&key) else { return };
        let Some(NextBinding { to, series, homes }) = attempt.row.moving_to.clone() else { return };
        attempt.rebinding = true;
        let from = attempt.row.binding;
        cx.backend(BackendCommand::Rebind { key, to, and: Some(from) });
        let change = Change::Rebind { epoch: key.epoch, from, to, series, homes };
        cx.propose_in_order(&attempt.row.birth, Task::Job(change), Purpose::Rebind(key, to));
    }

    pub fn rebound(&mut self, cx: &mut Context, key: AttemptKey, to: (ContactId, u64), result: OpResult) {
        if self.rebind_batch.remove(&key) && self.rebind_batch.is_empty() {
            cx.effects.push(Effect::Rebind);
        }
        let Some(attempt) = self.attempts.get_mut(&key) else { return };
        attempt.rebinding = false;
        match result {
            OpResult::Value { refused: None, .. } => {
                attempt.row.binding = to;
                attempt.row.moving_to = None;
                if attempt.phase != Phase::Closed {
                    self.save(cx, key);
                    cx.backend(BackendCommand::Rebind { key, to, and: None });
                }
            }
            OpResult::Value { refused: Some(_), .. } | OpResult::Forgotten => self.look_again(cx, key.job),
            // The outcome is unknown, so the next renewal retries.
            _ => {}
        }
    }
}
