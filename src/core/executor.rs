//! The executor is the cluster's side of a job: it admits attempts, follows them while they run, and records their end. Its
//! submodules hold its data (`state`, `attempt`, `claims`) and the queue (`queue`), and move attempts between leases
//! (`rebind`). `starling_scheduler::schedule` decides which job starts when, and on which nodes.
//!
//! A message never starts an attempt; it only prompts the executor to read the job's record through its register. The
//! record says whether this cluster may start this attempt number ("epoch"). An admission is on disk before the backend
//! hears of it, and an attempt's end is on disk before its capacity is freed.
// tidy: long because admission, attempts and their ends change the same rows in one step

mod attempt;
mod bundles;
mod claims;
mod cluster;
mod elsewhere;
mod lines;
mod prefetch;
mod queries;
mod queue;
mod quota;
mod rebind;
mod restrictions;
mod state;
mod usage;
mod why;

use starling_base::text::{WORDS_MAX, node_list, words};
use starling_base::{Instant, JobId, Span, WallTime};
use starling_model::record::{Birth, Change, NOTE_MAX};
use starling_model::spec::JobSpec;
use starling_model::staging::{PartState, Staging};
use starling_model::trace::{self, SpanNote};
use starling_model::{AttemptSummary, JobRecord, Outcome, Placement};
use starling_protocol::api::{
    AttemptKey, BackendCommand, BackendEvent, Flash, Output, StartCommand, StopReason, Table, Unreachable,
    Write,
};
use starling_protocol::message::{Message, Origin};

use self::attempt::{Attempt, Closed, Phase, Row, Trail, row_key};
pub(super) use self::state::Executor;
use super::peer::{Peer, Timer};
use crate::completion::Purpose;
use crate::files::checkpoints;
use crate::register::acceptor::Value;
use crate::register::proposer::{OpResult, PATIENCE, Task};

/// Time between notice and kill of a drain, a cancel.
const NOTICE: Span = Span::secs(10);
/// How long a drained cluster waits for services to replace their replicas, which may have large models to load.
const REPLICA_HANDOVER: Span = Span::secs(15 * 60);

impl Peer {
    // Admission.

    /// Somebody says that a record concerns this cluster: read it.
    pub(super) fn on_look(&mut self, birth: Birth) {
        let job = birth.id();
        if self.exec.looking.insert(job) {
            self.propose(Origin::Job(birth), Task::Read, Purpose::Look(job), PATIENCE);
        }
    }

    pub(super) fn look_again(&mut self, job: JobId) {
        let birth = self.exec.of_job(&job).map(|(_, a)| a.row.birth.clone()).next();
        if let Some(birth) = birth {
            self.on_look(birth);
        }
    }

    /// Stops every attempt of this job here.
    pub(super) fn supersede(&mut self, job: JobId) {
        let all: Vec<AttemptKey> = self.exec.of_job(&job).map(|(k, _)| *k).collect();
        for key in all {
            self.stop(key, StopReason::Superseded);
        }
    }

    /// The record as a quorum holds it.
    pub(super) fn looked(&mut self, job: JobId, result: OpResult) {
        self.exec.looking.remove(&job);
        if matches!(result, OpResult::Forgotten) {
            // It ended long ago: whatever is here of it was superseded.
            self.supersede(job);
        }
        let OpResult::Value { value: Value::Job(record), .. } = result else { return };
        self.heal_hint(&record);
        if record.is_reservation() {
            return self.reservation_seen(&record);
        }
        let awaited = record
            .files
            .collecting
            .or(record.files.checkpointing.saving)
            .map(|epoch| AttemptKey { job, epoch });
        if let Some(key) = awaited.filter(|key| !self.exec.attempts.contains_key(key)) {
            self.with(|parts, cx| parts.files.outputs_awaited(cx, key, &record));
        }
        let mine = record.placement.clone().filter(|p| p.cluster == self.cfg.name);
        let current = mine.as_ref().map(|_| AttemptKey { job, epoch: record.epoch });
        let others: Vec<AttemptKey> =
            self.exec.of_job(&job).map(|(k, _)| *k).filter(|k| Some(*k) != current).collect();
        for key in others {
            self.stop(key, StopReason::Superseded);
        }
        let (Some(placement), Some(key)) = (mine, current) else { return };
        if self.exec.strays.contains(&key) {
            return;
        }
        if !self.exec.attempts.contains_key(&key) {
            // What an earlier disk began may run where this one cannot see it: to refuse it would free the job at once. Its
            // takeover does that, or an operator.
            let known = self.answers_for(&placement.contact) || self.exec.ended_unknown.contains(&key);
            if known && !self.exec.done.contains(&key) && self.may_begin_under(&placement, &record.spec) {
                self.admit(key, &record, &placement);
            }
            return;
        }
        if record.cancel.is_some() {
            return self.stop(key, StopReason::Cancel);
        }
        if record.halted() {
            return self.stop(key, StopReason::Drain);
        }
        if record.moving.as_ref().is_some_and(|m| m.to != self.cfg.name) {
            return self.stop(key, StopReason::Drain);
        }
        let unstarted = self.exec.attempts.get(&key).is_some_and(|a| a.phase == Phase::Starting);
        if unstarted {
            self.start(key, &record);
        }
    }

    /// The least time that any attempt here has left until its lease ends, none where no lease runs.
    pub(super) fn lease_left(&self) -> Option<Span> {
        let left = |attempt: &Attempt| {
            let grace = attempt.row.spec.on_lost_contact.grace?;
            let renewed = self.contacts.get(&attempt.row.binding.0).and_then(|c| c.renewed)?;
            Some((renewed + grace).since(self.now.mono))
        };
        let open = self.exec.attempts.values().filter(|a| a.phase != Phase::Closed);
        open.filter_map(left).min()
    }

    /// False while the contact that the placement names is ours and was not renewed for half a grace: an attempt
    /// begun now might be past its end already, as after a suspend. The owner says "look" again in a second.
    fn may_begin_under(&self, placement: &Placement, spec: &JobSpec) -> bool {
        let renewed = self.contacts.get(&placement.contact).and_then(|c| c.renewed);
        renewed.is_none_or(|at| self.young_enough(at, spec))
    }
    fn young_enough(&self, renewed: Instant, spec: &JobSpec) -> bool {
        spec.on_lost_contact.grace.is_none_or(|grace| self.now.mono.since(renewed) < grace.scale(1, 2))
    }

    fn admit(&mut self, key: AttemptKey, record: &JobRecord, placement: &Placement) {
        let spec = &record.spec;
        let held = self.exec.grants.get(&key.job).is_some_and(|g| g.epoch == key.epoch);
        self.exec.drop_claim(&key.job);
        self.with_keeping(crate::reservations::Keeping::note_promises);
        let request = self.exec.request_of(spec, &record.birth, self.now.mono);
        let shares = match held {
            true => self.exec.sched.running().get(&key).map(|r| r.shares.clone()),
            // It expired, or this peer was started anew. The cluster's own books decide.
            false => self.exec.sched.fit_now(&request, self.now.mono),
        };
        if held {
            // It is the attempt's from here on.
            self.exec.grants.remove(&key.job);
        } else {
            self.exec.release_grant(&key.job, self.now.mono);
        }
        let binding = (placement.contact, placement.incarnation);
        let current =
            self.contacts.get(&binding.0).is_some_and(|c| c.incarnation == binding.1 && c.renewed.is_some());
        let refusal = if let Some(why) = self.closed_to(&record.birth.tenant) {
            Some(why)
        } else if record.cancel.is_some() {
            Some("cancelled before it started".into())
        } else if record.halted() {
            Some("another group of its job has ended".into())
        } else if !current {
            // An attempt that never started is not started under an old binding.
            Some("the cluster's lease was revoked before the attempt could start".into())
        } else if shares.is_none() {
            Some("its capacity was given to other jobs".into())
        } else {
            self.parts.quota.refuses(&self.exec, &key, spec, binding)
        };
        let shares = shares.filter(|_| held || refusal.is_none()).unwrap_or_default();
        let row = Row {
            birth: record.birth.clone(),
            epoch: key.epoch,
            spec: (**spec).clone(),
            shares,
            binding,
            moving_to: None,
            preempted: None,
            closed: None,
            trail: Some(Trail::of(record, placement)),
        };
        if refusal.is_none() {
            self.exec.sched.start(key, request, row.shares.clone(), self.now.mono);
        }
        let attempt = Attempt {
            row,
            phase: Phase::Starting,
            admitted: self.now.mono,
            started_at: None,
            recorded: false,
            rebinding: false,
            busy: false,
            handed: None,
            telling: self.now.wall,
            staging: None,
            note: None,
            nodes: None,
            unreachable: None,
        };
        self.exec.attempts.insert(key, attempt);
        self.exec.report_dirty = true;
        if let Some(why) = refusal {
            return self.ended(key, Outcome::Refused(why), None, self.now.wall);
        }
        let shares = self.exec.attempts.get(&key).map(|a| a.row.shares.clone()).unwrap_or_default();
        self.watch_admit(key, &shares);
        self.save(key);
        self.start(key, record);
    }

    /// Hands an admitted attempt to the backend, under a binding that is current.
    fn start(&mut self, key: AttemptKey, record: &JobRecord) {
        // Between two bindings it is not known under which it would start.
        let Some(attempt) = self.exec.attempts.get(&key).filter(|a| a.row.moving_to.is_none()) else {
            return;
        };
        let binding = attempt.row.binding;
        let renewed_at =
            self.contacts.get(&binding.0).filter(|c| c.incarnation == binding.1).and_then(|c| c.renewed);
        let Some(renewed_at) = renewed_at.filter(|at| self.young_enough(*at, &record.spec)) else { return };
        let Some(restore) = checkpoints::restore(&self.view, record) else { return };
        let mut spec = attempt.row.spec.clone();
        (spec.image, spec.image_digest) = (spec.pinned_image(), None);
        if let Some(of) = &record.group_of {
            // Where the others are: known only now.
            let names = spec.env.get("STARLING_GROUPS").cloned().unwrap_or_default();
            let at = names.split(',').zip(&of.clusters).map(|(name, cluster)| format!("{name}={cluster}"));
            spec.env.insert("STARLING_GROUP_CLUSTERS".into(), at.collect::<Vec<_>>().join(","));
            if of.expects_addresses(&self.view) {
                spec.env.insert(starling_model::group_address::VARIABLE.into(), String::new());
            }
            spec.keep_shards_of(of.index as usize, &of.clusters);
        }
        if record.follows_only_failed_starts() {
            spec.env.insert(starling_model::options::FIRST_RUN_VARIABLE.into(), "1".into());
        }
        let start = StartCommand {
            key,
            data: Default::default(),
            secrets: Default::default(),
            shares: attempt.row.shares.clone(),
            binding,
            renewed_at,
            checkpoint: record
                .checkpoint
                .as_ref()
                .map(|c| c.uri.clone())
                .or_else(|| spec.checkpoint.as_ref().map(|c| c.path.clone())),
            trace: record.trace,
            restore,
            code_from: crate::files::code_sources(&self.view, record),
            spec,
        };
        let now = self.now.wall;
        if let Some(attempt) = self.exec.attempts.get_mut(&key) {
            attempt.handed.get_or_insert(now);
        }
        self.backend(BackendCommand::Start(Box::new(start)));
    }

    fn save(&mut self, key: AttemptKey) {
        let Some(attempt) = self.exec.attempts.get(&key) else { return };
        let row = serde_json::to_vec(&attempt.row).expect("a row has only plain fields");
        self.write(Write { table: Table::Attempts, key: row_key(&key), value: Some(row) });
    }

    fn stop(&mut self, key: AttemptKey, reason: StopReason) {
        // A replica first finishes its open requests, unless the attempt is no longer this cluster's.
        let replica = self.exec.attempts.get(&key).and_then(|a| a.row.spec.requirements.replica.as_ref());
        let drain = replica.filter(|_| reason != StopReason::Superseded).map_or(Span::ZERO, |r| r.drain);
        self.stop_within(key, reason, NOTICE + drain);
    }

    fn stop_within(&mut self, key: AttemptKey, reason: StopReason, notice: Span) {
        let Some(attempt) = self.exec.attempts.get_mut(&key) else { return };
        match attempt.phase {
            Phase::Closed => {}
            // Not started yet as far as is known: the backend makes the stop win or reports the end.
            Phase::Starting | Phase::Running | Phase::Stopping => {
                attempt.phase = Phase::Stopping;
                self.exec.sched.stops(&key, self.now.mono + notice);
                self.backend(BackendCommand::Stop { key, notice, reason });
            }
        }
    }

    // Attempts.

    /// After a restart the backend says first what it still has; the rest is looked up in the records.
    pub(super) fn restart_attempts(&mut self) {
        let closed: Vec<AttemptKey> =
            self.exec.attempts.iter().filter(|(_, a)| a.phase == Phase::Closed).map(|(k, _)| *k).collect();
        for key in closed {
            self.timer_in(Span::ZERO, Timer::Attempt(key));
        }
    }

    pub(super) fn on_backend(&mut self, event: BackendEvent) {
        match event {
            BackendEvent::Cluster(state) => self.cluster_changed(*state),
            BackendEvent::GpusWithheld(gpus) => {
                self.exec.sched.withhold_gpus(&gpus);
                self.exec.report_dirty = true;
                self.queue_changed();
            }
            BackendEvent::NodesRestricted { cordoned, degraded } => {
                self.restrict_nodes(&cordoned, &degraded);
                self.queue_changed();
            }
            BackendEvent::Evict { key, why } => self.evict(key, &why),
            // It is in the report, which is not made here.
            BackendEvent::Nodes(_) => {}
            BackendEvent::Adopted { running } => {
                for key in &running {
                    match self.exec.attempts.get_mut(key) {
                        Some(attempt) if attempt.phase == Phase::Starting => attempt.phase = Phase::Running,
                        Some(_) => {}
                        // It runs, and this peer holds no row of it: it cannot be accounted for.
                        None => {
                            self.exec.strays.insert(*key);
                            self.exec.report_dirty = true;
                            let reason = StopReason::Superseded;
                            self.backend(BackendCommand::Stop { key: *key, notice: NOTICE, reason });
                        }
                    }
                }
                let all: Vec<AttemptKey> = self.exec.attempts.keys().copied().collect();
                for key in all {
                    self.timer_in(Span::ZERO, Timer::Attempt(key));
                }
            }
            BackendEvent::Staging { key, staging } => {
                if let Some(attempt) = self.exec.attempts.get_mut(&key)
                    && attempt.phase == Phase::Starting
                {
                    attempt.staging = Some(staging.bounded());
                }
            }
            BackendEvent::Started { key, at } => {
                let Some(attempt) = self.exec.attempts.get_mut(&key) else { return };
                attempt.started_at = Some(at);
                attempt.staging = attempt.staging.take().map(|s| s.over(at));
                if attempt.phase == Phase::Starting {
                    attempt.phase = Phase::Running;
                }
                // After a restart of this peer it has run for a while already.
                let ran = Span::millis(self.now.wall.0.saturating_sub(at.0));
                self.exec.sched.begins(&key, self.now.mono - ran);
                let spans = self.started_spans(&key, at);
                self.event_with("attempt.started", Some(key.job), format!("epoch {} runs", key.epoch), spans);
                self.exec.attach_usage(key, &mut self.out);
                self.attempt_again(key);
            }
            BackendEvent::Where { key, nodes } => {
                if let Some(attempt) = self.exec.attempts.get_mut(&key) {
                    attempt.nodes = Some(node_list(&nodes));
                }
            }
            BackendEvent::Unreachable { key, state } => {
                if let Some(attempt) = self.exec.attempts.get_mut(&key).filter(|a| a.phase != Phase::Closed) {
                    attempt.unreachable = state.map(|s| Unreachable { why: words(&s.why, NOTE_MAX), ..s });
                    self.look_again(key.job);
                }
            }
            BackendEvent::Note { key, text } => {
                if let Some(attempt) = self.exec.attempts.get_mut(&key) {
                    attempt.note = Some(words(&text, NOTE_MAX));
                }
            }
            BackendEvent::Ended { key, outcome, started_at, at } => {
                if self.exec.attempts.get(&key).is_some_and(|a| a.phase != Phase::Closed) {
                    self.ended(key, outcome, started_at, at);
                } else if !self.exec.attempts.contains_key(&key) {
                    self.exec.ended_unknown.note(key);
                    if self.exec.strays.remove(&key) {
                        self.exec.report_dirty = true;
                    }
                    self.forget_attempt(key);
                }
            }
        }
    }

    /// No process of it is left. "Closed" is on disk before the record hears of it.
    fn ended(&mut self, key: AttemptKey, outcome: Outcome, started_at: Option<WallTime>, at: WallTime) {
        let Some(attempt) = self.exec.attempts.get_mut(&key) else { return };
        attempt.phase = Phase::Closed;
        attempt.unreachable = None;
        attempt.busy = false;
        let outcome = match (&attempt.row.preempted, outcome) {
            (Some(why), Outcome::Stopped(_)) => Outcome::Stopped(why.clone()),
            // A scheduler's words may be of any length.
            (_, Outcome::Stopped(why)) => Outcome::Stopped(words(&why, WORDS_MAX)),
            (_, Outcome::NotStarted(why)) => Outcome::NotStarted(words(&why, WORDS_MAX)),
            (_, Outcome::Refused(why)) => Outcome::Refused(words(&why, WORDS_MAX)),
            (_, other) => other,
        };
        let by_itself = matches!(outcome, Outcome::Exited(_) | Outcome::Signaled(_));
        let note = attempt.note.clone();
        let words = note.as_ref().map_or_else(String::new, |note| format!(" ({note})"));
        let text = format!("epoch {} ended: {outcome:?}{words}", key.epoch);
        let started_at = started_at.or(attempt.started_at);
        let nodes = attempt.nodes.clone();
        attempt.row.closed = Some(Closed { outcome, started_at, at, note, nodes });
        self.exec.sched.end(&key, self.now.mono);
        self.exec.prefetches.unclaim(key.job);
        if let Some(began) = started_at.filter(|_| by_itself) {
            self.exec.sched.ran(Span::millis(at.0.saturating_sub(began.0)));
        }
        self.exec.report_dirty = true;
        self.quota_counts(&key);
        let spans = self.ended_spans(&key);
        self.event_with("attempt.ended", Some(key.job), text, spans);
        self.exec.attach_usage(key, &mut self.out);
        self.save(key);
        self.attempt_again(key);
        self.queue_changed();
    }

    /// What came before a program's start; nothing where this run of the peer did not start it.
    fn started_spans(&self, key: &AttemptKey, at: WallTime) -> Vec<SpanNote> {
        let Some(attempt) = self.exec.attempts.get(key) else { return Vec::new() };
        let (Some(trail), Some(handed)) = (&attempt.row.trail, attempt.handed) else { return Vec::new() };
        let me = &self.cfg.name;
        let span = |name, from, to| SpanNote::new(name, key.epoch, from, to).at(me);
        let staging = attempt.staging.as_ref();
        let start = span(trace::START, handed, at).bytes(staging.and_then(Staging::moved));
        let mut spans = vec![span(trace::STAGE, trail.placed_at, handed), start];
        for part in staging.iter().flat_map(|s| &s.parts) {
            if let (Some(from), Some(to)) = (part.from, part.to) {
                let bring = span(trace::BRING, from, to).under(trace::START).bytes(part.moved());
                spans.push(bring.failed(part.state == PartState::Fails).note(part.words(to)));
            }
        }
        if let Some((from, ended)) = &trail.from {
            let note = if from == me { format!("again at {me}") } else { format!("{from} to {me}") };
            spans.push(span(trace::MOVE, *ended, at).note(note));
        }
        spans
    }

    /// The attempt and its run, once they are over.
    fn ended_spans(&self, key: &AttemptKey) -> Vec<SpanNote> {
        let Some(row) = self.exec.attempts.get(key).map(|a| &a.row) else { return Vec::new() };
        let (Some(trail), Some(closed)) = (&row.trail, &row.closed) else { return Vec::new() };
        let summary = AttemptSummary {
            epoch: key.epoch,
            cluster: self.cfg.name.clone(),
            placed_at: trail.placed_at,
            started_at: closed.started_at,
            ended_at: Some(closed.at),
            outcome: Some(closed.outcome.clone()),
            note: closed.note.clone(),
            nodes: closed.nodes.clone(),
        };
        let whole = SpanNote::of_attempt(&summary);
        let run = closed.started_at.map(|at| SpanNote {
            name: trace::RUN.into(),
            from: at.min(closed.at),
            ..whole.clone()
        });
        std::iter::once(whole).chain(run).collect()
    }

    /// Tells the record what it does not know yet, again and again until it does.
    pub(super) fn attempt_again(&mut self, key: AttemptKey) {
        let Some(attempt) = self.exec.attempts.get_mut(&key) else { return };
        if attempt.busy {
            return;
        }
        let origin = Origin::Job(attempt.row.birth.clone());
        match (attempt.phase, &attempt.row.closed) {
            (Phase::Closed, Some(closed)) => {
                attempt.busy = true;
                attempt.telling = self.now.wall;
                let change = Change::Close {
                    epoch: key.epoch,
                    outcome: closed.outcome.clone(),
                    started_at: closed.started_at,
                    at: closed.at,
                    note: closed.note.clone(),
                    nodes: closed.nodes.clone(),
                };
                self.propose(origin, Task::Job(change), Purpose::Close(key), PATIENCE);
            }
            (Phase::Running, _) if !attempt.recorded => {
                attempt.busy = true;
                let at = attempt.started_at.unwrap_or(self.now.wall);
                let change = Change::Started { epoch: key.epoch, at, nodes: attempt.nodes.clone() };
                self.propose(origin, Task::Job(change), Purpose::Started(key), PATIENCE);
            }
            (Phase::Starting | Phase::Running, _) => {
                let birth = attempt.row.birth.clone();
                self.on_look(birth);
            }
            _ => {}
        }
    }

    pub(super) fn started_recorded(&mut self, key: AttemptKey, result: OpResult) {
        let Some(attempt) = self.exec.attempts.get_mut(&key) else { return };
        attempt.busy = false;
        match result {
            OpResult::Value { refused: None, .. } => attempt.recorded = true,
            OpResult::Value { refused: Some(_), .. } | OpResult::Forgotten => {
                // The record has moved on without this attempt.
                attempt.recorded = true;
                self.look_again(key.job);
            }
            _ => self.timer_in(Span::secs(1), Timer::Attempt(key)),
        }
        if self.exec.attempts.get(&key).is_some_and(|a| a.phase == Phase::Closed) {
            self.attempt_again(key);
        }
    }

    pub(super) fn closed_recorded(&mut self, key: AttemptKey, result: OpResult) {
        match result {
            OpResult::Value { value: Value::Job(record), refused } => {
                if let Some(why) = refused {
                    self.count("closes_refused");
                    self.event("attempt.superseded", Some(key.job), format!("epoch {}: {why}", key.epoch));
                } else {
                    let telling = self.exec.attempts.get(&key).map_or(self.now.wall, |a| a.telling);
                    let commit = SpanNote::new(trace::COMMIT, key.epoch, telling, self.now.wall);
                    let mut spans = vec![commit.under(trace::ATTEMPT).note("end")];
                    spans.extend(trace::whole(&record));
                    self.event_with("job.closed", Some(key.job), record.reason.clone(), spans);
                }
                self.with(|parts, cx| parts.files.attempt_closed(cx, key, &record));
                self.drop_attempt(key);
                if let Some(owner) = self.owner_of(&record).filter(|o| *o != self.cfg.name) {
                    // A hint: the owner may be a home that has not accepted this value yet.
                    self.send(owner, Message::Look { birth: record.birth.clone() }, false);
                }
            }
            // Kept for longer than the record was: nobody is left to be told.
            OpResult::Forgotten => self.drop_attempt(key),
            _ => {
                if let Some(attempt) = self.exec.attempts.get_mut(&key) {
                    attempt.busy = false;
                }
                self.timer_in(Span::secs(1), Timer::Attempt(key));
            }
        }
    }

    /// The record knows its end: nothing of it is needed here.
    fn drop_attempt(&mut self, key: AttemptKey) {
        self.exec.attempts.remove(&key);
        self.exec.done.note(key);
        self.write(Write { table: Table::Attempts, key: row_key(&key), value: None });
        self.forget_attempt(key);
    }

    /// Lets the backend remove the attempt's folder. If outputs are still to be collected from it, the collector does that later.
    fn forget_attempt(&mut self, key: AttemptKey) {
        if !self.parts.files.needs_folder(&key) {
            self.parts.files.attempt_forgotten(&key);
            self.backend(BackendCommand::Forget { key });
        }
    }

    pub(super) fn on_drain(&mut self, draining: bool) {
        if self.draining == draining {
            return;
        }
        self.draining = draining;
        self.exec.handover_until = draining.then_some(self.now.mono + REPLICA_HANDOVER);
        self.exec.report_dirty = true;
        self.out.push(Output::Flash(Flash::Drain { cluster: self.cfg.name.clone(), draining }));
        if !draining {
            return;
        }
        self.work_off_claims();
        self.stop_for_drain(false);
        // A service cancels each replica once its successor is ready, so that no request fails.
        if self.exec.open_attempts().any(|(_, spec)| spec.requirements.replica.is_some()) {
            self.timer_in(REPLICA_HANDOVER, Timer::Handover);
        }
    }

    pub(super) fn on_handover_timer(&mut self) {
        if self.exec.handover_until.is_some_and(|until| until <= self.now.mono) {
            self.stop_for_drain(true);
        }
    }

    /// Stops either the replicas of services or all other attempts.
    fn stop_for_drain(&mut self, replicas: bool) {
        let chosen =
            self.exec.open_attempts().filter(|(_, spec)| spec.requirements.replica.is_some() == replicas);
        for key in chosen.map(|(key, _)| key).collect::<Vec<_>>() {
            self.stop(key, StopReason::Drain);
        }
    }
}

#[cfg(test)]
mod tests;
