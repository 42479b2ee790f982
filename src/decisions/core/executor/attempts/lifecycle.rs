//! Follows an attempt through the backend's events, and writes its start and its end to the job's record.
//!
//! An end is saved on this disk first. The attempt's row is deleted only once the record has the end too, so a restart
//! in between loses nothing.

use starling_base::text::{WORDS_MAX, node_list, words};
use starling_base::{Instant, Span, WallTime};
use starling_model::Outcome;
use starling_model::cause::{Cause, Remark};
use starling_model::record::attempts::disturbance::Disturbance;
use starling_model::record::attempts::stop_cause::StopCause;
use starling_model::record::files::new_files;
use starling_model::record::trace::{self, SpanNote};
use starling_model::record::{Change, NOTE_MAX};
use starling_protocol::api::{AttemptKey, BackendEvent, Event, Table, Unreachable, Write};

use super::attempt::{Attempt, Closed, Phase, row_key};
use super::{measured, nodes};
use crate::executor::{Context, Effect, Executor, Gates, Leases, Purpose, Timer};
use crate::register::acceptor::Value;
use crate::register::proposer::OpResult;

impl Executor {
    /// After a restart, goes on recording the attempts that had ended. The others wait for `BackendEvent::Adopted`.
    pub fn restart_attempts(&mut self, cx: &mut Context) {
        // Rows of an earlier release have only the nodes' positions, which the next edit of the nodes would invalidate.
        for key in self.attempts_where(|a| a.row.node_names.len() < a.row.shares.len()) {
            self.save(cx, key);
        }
        for key in self.attempts_where(|a| a.phase == Phase::Closed) {
            cx.timer_in(Span::ZERO, Timer::Attempt(key));
        }
    }

    /// The shortest time until an attempt's lease expires, if any can.
    pub fn lease_left(&self, now: Instant, leases: &Leases) -> Option<Span> {
        let left = |attempt: &Attempt| {
            let grace = attempt.extension.recorded.or(attempt.row.spec.on_lost_contact.grace);
            let grace = grace.filter(|grace| *grace < Span::FOREVER)?;
            let renewed = leases.get(&attempt.row.binding.0).and_then(|c| c.renewed.max(c.vouched))?;
            Some((renewed + grace).since(now))
        };
        let open = self.attempts.values().filter(|a| a.phase != Phase::Closed);
        open.filter_map(left).min()
    }

    /// Writes an attempt's row to disk.
    pub(crate) fn save(&mut self, cx: &mut Context, key: AttemptKey) {
        let Some(attempt) = self.attempts.get_mut(&key) else { return };
        if let Some(names) = nodes::names(self.sched.books(), &attempt.row.shares) {
            attempt.row.node_names = names;
        }
        let row = serde_json::to_vec(&attempt.row).expect("a row has only plain fields");
        cx.write(Write { table: Table::Attempts, key: row_key(&key), value: Some(row) });
    }

    pub fn on_backend(&mut self, cx: &mut Context, gates: &mut Gates, event: BackendEvent) {
        if self.hear_of_passing(cx, &event) || self.on_allocation_event(cx, gates, &event) {
            return;
        }
        match event {
            BackendEvent::Cluster(state) => self.cluster_changed(cx, gates, *state),
            BackendEvent::GpusWithheld(gpus) => {
                self.sched.withhold_gpus(&gpus);
                self.capacity_changed(cx, gates);
            }
            BackendEvent::NodesRestricted { cordoned, degraded } => {
                self.restrict_nodes(cx, &cordoned, &degraded);
                self.queue_changed(cx, gates);
            }
            BackendEvent::Evict { key, why } => self.evict(cx, key, &why),
            // This event reaches other peers in the capacity report, which is built outside this crate.
            BackendEvent::Nodes(_) => {}
            BackendEvent::Adopted { running } => {
                self.has_adopted = true;
                for key in &running {
                    match self.attempts.get_mut(key) {
                        Some(attempt) if attempt.phase == Phase::Starting => attempt.phase = Phase::Running,
                        Some(_) => {}
                        None => {
                            if !self.note_begun(cx, *key, Default::default()) {
                                self.stop_stray(cx, *key);
                            }
                        }
                    }
                }
                self.stop_refused(cx);
                for &key in self.attempts.keys() {
                    cx.timer_in(Span::ZERO, Timer::Attempt(key));
                }
            }
            BackendEvent::Staging { key, staging } => self.on_staging(cx, key, *staging),
            BackendEvent::Started { key, at } => {
                let Some(attempt) = self.attempts.get_mut(&key) else { return };
                if attempt.started_at.replace(at) == Some(at) {
                    // This is the backend's answer to a repeated command, which crossed the backend's first report.
                    return;
                }
                attempt.staging = attempt.staging.take().map(|s| s.over(at));
                attempt.extension.tell_backend(cx, key);
                if attempt.phase == Phase::Starting {
                    attempt.phase = Phase::Running;
                }
                // After a restart of this peer, the attempt has already run for a while.
                let ran = Span::millis(cx.now.wall.0.saturating_sub(at.0));
                self.sched.begins(&key, cx.now.mono - ran);
                self.prestaged.release(cx, Some(key.job));
                self.watch_if_queuing(key);
                let spans = self.started_spans(cx, &key, at);
                let event =
                    self.job_event("attempt.started", key.job, format!("attempt {} runs", key.epoch), spans);
                cx.emit(Event { took: self.age_of(&key.job, cx.now.mono), usage: self.usage(key), ..event });
                self.sync_record(cx, key);
            }
            BackendEvent::Where { key, nodes } => {
                if let Some(attempt) = self.attempts.get_mut(&key) {
                    attempt.nodes = Some(node_list(&nodes));
                }
            }
            BackendEvent::Unreachable { key, state } => {
                if let Some(attempt) = self.attempts.get_mut(&key).filter(|a| a.phase != Phase::Closed) {
                    self.report_dirty |= attempt.unreachable.is_some() != state.is_some();
                    if state.is_none() {
                        attempt.silence = None;
                    }
                    attempt.unreachable = state.map(|s| Unreachable { why: words(&s.why, NOTE_MAX), ..s });
                    self.look_again(cx, key.job);
                }
            }
            BackendEvent::Note { key, text } if Remark::Unpausable.is_in(&text) => {
                self.attempts.entry(key).and_modify(|attempt| attempt.extension.forgo_pause());
            }
            BackendEvent::Note { key, text } => {
                if let Some(attempt) = self.attempts.get_mut(&key) {
                    attempt.note = Some(Disturbance::update_note(attempt.note.as_deref(), &text));
                }
            }
            BackendEvent::Ended { key, outcome, started_at, at } => {
                if self.attempts.get(&key).is_some_and(|a| a.phase != Phase::Closed) {
                    self.ended(cx, gates, key, outcome, started_at, at);
                } else if !self.attempts.contains_key(&key) {
                    self.ended_unknown.note(key);
                    self.report_dirty |= self.strays.remove(&key);
                    cx.in_order(Effect::ForgetAttempt(key));
                }
            }
        }
    }

    pub fn on_new_files(&mut self, key: AttemptKey) {
        if let Some(attempt) = self.attempts.get_mut(&key) {
            attempt.has_new_files = true;
        }
    }

    /// Closes an attempt whose processes are all gone, first on this disk and then in its record.
    pub(crate) fn ended(
        &mut self,
        cx: &mut Context,
        gates: &mut Gates,
        key: AttemptKey,
        outcome: Outcome,
        started_at: Option<WallTime>,
        at: WallTime,
    ) {
        let taken = self.shares_with_port_of(key);
        let totals = self.totals(cx, key, started_at, at);
        let Some(attempt) = self.attempts.get_mut(&key) else { return };
        attempt.phase = Phase::Closed;
        attempt.unreachable = None;
        attempt.busy = false;
        let outcome = match (&attempt.row.preempted, outcome) {
            (Some(why), Outcome::Stopped(own))
                if Cause::of_stop(why) != Cause::GroupHalted || StopCause::of(&own) == StopCause::Drain =>
            {
                Outcome::Stopped(why.clone())
            }
            // A backend's text may be of any length.
            (_, Outcome::Stopped(why)) => Outcome::Stopped(words(&why, WORDS_MAX)),
            (_, Outcome::NotStarted(why)) => Outcome::NotStarted(words(&why, WORDS_MAX)),
            (_, Outcome::Refused(why)) => Outcome::Refused(words(&why, WORDS_MAX)),
            (_, other) => other,
        };
        let by_itself = matches!(outcome, Outcome::Exited(_) | Outcome::Signaled(_));
        let has_failed = match &outcome {
            Outcome::Stopped(why) => StopCause::of(why) == StopCause::Stalled,
            Outcome::NotStarted(_) => true,
            other => by_itself && *other != Outcome::Exited(0),
        };
        if has_failed {
            self.failures.note(key.job, taken.as_ref().unwrap_or(&attempt.row.shares));
        }
        // A cause that the job waits out is recorded as a refusal, so that no version counts it against the job.
        let outcome = match outcome {
            Outcome::NotStarted(why) if Cause::of_start(&why).is_some_and(Cause::is_waited_out) => {
                Outcome::Refused(why)
            }
            other => other,
        };
        let note = attempt.note.clone();
        let words = note.as_ref().map_or_else(String::new, |note| format!(" ({note})"));
        let text = format!("attempt {} ended: {outcome}{words}", key.epoch);
        let started_at = started_at.or(attempt.started_at);
        let nodes = attempt.nodes.clone();
        // A peer from before stored files does not expect an ended record to change.
        let has_new_files = attempt.has_new_files
            && new_files::are_kept(&attempt.row.spec)
            && !cx.view.members.values().any(|member| member.predates_files());
        attempt.row.closed = Some(Closed { outcome, started_at, at, note, nodes, totals, has_new_files });
        self.sched.end(&key, cx.now.mono);
        self.allocations.contention.active_at = Some(cx.now.mono);
        self.prefetches.mark_unused(key.job);
        if let Some(began) = started_at
            && by_itself
        {
            self.sched.ran(Span::millis(at.0.saturating_sub(began.0)));
        }
        self.report_dirty = true;
        self.charge_gpu_time(cx, gates.quota, &key);
        let spans = self.ended_spans(cx, &key);
        cx.emit(Event { usage: self.usage(key), ..self.job_event("attempt.ended", key.job, text, spans) });
        self.save(cx, key);
        self.sync_record(cx, key);
        self.leave_quota_to_next(cx, key);
        self.queue_changed(cx, gates);
    }

    /// Writes an attempt's start or end to its record, or else reads the record. A timer retries a failed write.
    pub fn sync_record(&mut self, cx: &mut Context, key: AttemptKey) {
        let cost = self.hourly_cost(cx, key);
        let Some(attempt) = self.attempts.get_mut(&key) else { return };
        if attempt.busy {
            return;
        }
        attempt.propose_tie(cx, key);
        match (attempt.phase, &attempt.row.closed) {
            (Phase::Closed, Some(closed)) => {
                attempt.busy = true;
                attempt.end_proposed_at = cx.now.wall;
                let change = Change::Close {
                    epoch: key.epoch,
                    outcome: closed.outcome.clone(),
                    started_at: closed.started_at,
                    at: closed.at,
                    note: closed.note.clone(),
                    nodes: closed.nodes.clone(),
                };
                let task = closed.totals.with(key.epoch, change, closed.has_new_files);
                cx.propose_in_order(&attempt.row.birth, task, Purpose::Close(key));
            }
            (Phase::Running, _) if !attempt.recorded => {
                attempt.busy = true;
                let at = attempt.started_at.unwrap_or(cx.now.wall);
                let change = Change::Started { epoch: key.epoch, at, nodes: attempt.nodes.clone() };
                let task = measured::start(key.epoch, change, cost);
                cx.propose_in_order(&attempt.row.birth, task, Purpose::Started(key));
            }
            (Phase::Starting | Phase::Running, _) => {
                let birth = attempt.row.birth.clone();
                self.on_look(cx, birth);
            }
            _ => {}
        }
    }

    pub fn on_start_recorded(&mut self, cx: &mut Context, key: AttemptKey, result: OpResult) {
        let Some(attempt) = self.attempts.get_mut(&key) else { return };
        // Once the attempt has ended, `busy` belongs to the write of its end. Clearing it would start a second one.
        if attempt.phase != Phase::Closed {
            attempt.busy = false;
        }
        match result {
            OpResult::Value { refused: None, .. } => attempt.recorded = true,
            OpResult::Value { refused: Some(_), .. } | OpResult::Forgotten => {
                // The record has moved on without this attempt.
                attempt.recorded = true;
                self.look_again(cx, key.job);
            }
            _ => cx.timer_in(Span::secs(1), Timer::Attempt(key)),
        }
    }

    pub fn on_end_recorded(&mut self, cx: &mut Context, key: AttemptKey, result: OpResult) {
        match result {
            OpResult::Value { value: Value::Job(record), refused } => {
                if self.report_survivor(cx, key, &record) {
                    return;
                }
                if let Some(why) = refused {
                    cx.count("closes_refused");
                    let text = format!("attempt {}: {why}", key.epoch);
                    cx.emit(self.job_event("attempt.superseded", key.job, text, Vec::new()));
                } else {
                    let end_proposed_at = self.attempts.get(&key).map_or(cx.now.wall, |a| a.end_proposed_at);
                    let commit = SpanNote::new(trace::COMMIT, key.epoch, end_proposed_at, cx.now.wall);
                    let mut spans = vec![commit.under(trace::ATTEMPT).note("end")];
                    spans.extend(trace::whole(&record));
                    cx.emit(self.job_event("job.closed", key.job, record.reason.clone(), spans));
                }
                self.parent_left(cx, key, Some(&record));
                cx.in_order(Effect::AttemptClosed(key, record.clone()));
                self.drop_attempt(cx, key);
                cx.prompt_coordinator(&record);
            }
            // The record has expired, so there is nothing to update.
            OpResult::Forgotten => self.drop_attempt(cx, key),
            _ => {
                if let Some(attempt) = self.attempts.get_mut(&key) {
                    attempt.busy = false;
                }
                cx.timer_in(Span::secs(1), Timer::Attempt(key));
            }
        }
    }

    /// Deletes an attempt whose end has been recorded.
    fn drop_attempt(&mut self, cx: &mut Context, key: AttemptKey) {
        self.attempts.remove(&key);
        self.done.note(key);
        cx.write(Write { table: Table::Attempts, key: row_key(&key), value: None });
        cx.in_order(Effect::ForgetAttempt(key));
    }
}
