//! Tells the record of a running job with `keep_queuing` how far its attempt has come, and whether there is a reason to
//! queue for the next one: a time limit, or a better GPU model.

use std::collections::BTreeMap;

use starling_base::{Instant, Span, WallTime};
use starling_model::JobRecord;
use starling_model::record::attempts::queuing::{self, Outlook, QueuingChange, SHORTEST_RUN, Stage};
use starling_model::record::extension::Amendment;
use starling_protocol::api::AttemptKey;

use super::attempts::attempt::Phase;
use super::queues::contention::ContentionLevel;
use super::{Context, Executor, Purpose};
use crate::register::proposer::Task;

/// The record is read this often while it may lack the attempt's outlook.
const READ_EVERY: Span = Span::secs(2);
/// So many requests at the front of the queue are searched for a rival.
const RIVALS_MAX: usize = 64;

/// A running attempt of a job that keeps queuing.
#[derive(Debug, Default)]
pub(super) struct QueuingAttempt {
    /// When its supervisor will stop it for the site's time limit.
    limit_stop: Option<WallTime>,
    /// The outlook that the record had when it was last read.
    recorded: Option<Outlook>,
    read_at: Instant,
}

pub(super) type QueuingAttempts = BTreeMap<AttemptKey, QueuingAttempt>;

impl Executor {
    /// Begins to follow an attempt if its job keeps queuing.
    pub(super) fn watch_if_queuing(&mut self, key: AttemptKey) -> Option<&mut QueuingAttempt> {
        let keeps_queuing = self.attempts.get(&key)?.row.spec.options().keep_queuing;
        keeps_queuing.then(|| self.queuing.entry(key).or_default())
    }

    pub fn on_limit_stop(&mut self, key: AttemptKey, at: WallTime) {
        if let Some(watched) = self.watch_if_queuing(key) {
            watched.limit_stop = Some(at);
        }
    }

    /// The attempt's outlook now, or `None` if it has no reason to queue.
    fn outlook(&self, cx: &Context, key: &AttemptKey) -> Option<Outlook> {
        let watched = self.queuing.get(key)?;
        let attempt = self.attempts.get(key)?;
        let spec = &attempt.row.spec;
        let options = spec.options();
        let started = attempt.started_at?;
        let since_start = |at: WallTime| Span::millis(at.0.saturating_sub(started.0));
        let own_limit = if options.continue_at_limit { spec.max_runtime } else { None };
        let limit = watched.limit_stop.map(since_start).into_iter().chain(own_limit).min();

        let books = self.sched.books();
        let model = |node: u32| books.pools().get(books.nodes().get(node as usize)?.pool as usize)?.as_ref();
        let choices =
            attempt.row.shares.iter().filter_map(|share| queuing::choice_of(spec, model(share.node)?));
        let choice = if spec.resources.gpus > 0 { choices.max().unwrap_or(0) } else { 0 };
        if limit.is_none() && choice == 0 || !queuing::is_allowed_at(cx.view, &cx.cfg.name) {
            return None;
        }
        let stage =
            Stage::after(since_start(cx.now.wall), limit, options.shortest_run.unwrap_or(SHORTEST_RUN));
        // Rivals come and go, and the job must not lose its places in the queues each time.
        let is_contended = watched.recorded.is_some_and(|recorded| recorded.is_contended)
            || self.has_rivals(key, cx.now.mono);
        Some(Outlook { stage, has_limit: limit.is_some(), choice, is_contended })
    }

    /// Whether other users hold GPUs like the attempt's, or another job waits for them.
    fn has_rivals(&self, key: &AttemptKey, now: Instant) -> bool {
        let Some(own) = self.sched.request(key) else { return false };
        let competes = |other: AttemptKey| {
            other.job != key.job
                && !self.moves.is_ahead(&other)
                && self.sched.request(&other).is_some_and(|request| request.competes_with(own))
        };
        self.allocations.contention.level(&own.need, now) != ContentionLevel::Exclusive
            || self.sched.in_order(now).take(RIVALS_MAX).any(competes)
    }

    /// Reads the records that lack their attempts' outlooks.
    pub(super) fn tend_outlooks(&mut self, cx: &mut Context) {
        self.queuing.retain(|key, _| self.attempts.get(key).is_some_and(|a| a.phase != Phase::Closed));
        let is_due = |(key, watched): &(&AttemptKey, &QueuingAttempt)| {
            watched.read_at <= cx.now.mono && self.outlook(cx, key) != watched.recorded
        };
        for key in Vec::from_iter(self.queuing.iter().filter(is_due).map(|(key, _)| *key)) {
            self.queuing.entry(key).and_modify(|watched| watched.read_at = cx.now.mono + READ_EVERY);
            self.look_again(cx, key.job);
        }
    }

    /// Writes the attempt's outlook, unless the record has it or the job is being moved.
    pub(super) fn record_outlook(&mut self, cx: &mut Context, key: AttemptKey, record: &JobRecord) {
        let Some(watched) = self.queuing.get_mut(&key) else { return };
        if record.moving.is_some() {
            // A move may wait for days.
            watched.read_at = cx.now.mono + READ_EVERY.scale(15, 1);
            return;
        }
        let recorded = queuing::outlook(record);
        watched.recorded = recorded;
        let outlook = self.outlook(cx, &key);
        if outlook != recorded {
            let change = Amendment::Queuing(key.epoch, QueuingChange::Outlook(outlook));
            cx.propose_in_order(&record.birth, Task::Amend(change), Purpose::CheckCopy);
        }
    }
}
