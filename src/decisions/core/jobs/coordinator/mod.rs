//! The job coordinator: requests capacity, places the job, and fails it over when its cluster's lease expires.
//!
//! [`Coordinator`] is a reconciler. `agenda` says which job is due, and `drive` makes one reconciliation pass over it,
//! called a "look": it reads this disk's copy of the record and takes the next step. A waiting job goes through
//! `requests` and `offers`, and a placed one is watched by `lease_expiry`. Equal waiting jobs share a queue, called a
//! "line". Only the first few of a line are awake, with timers and requests; the rest are dormant.
//!
//! Any replica of a job may do this work. The order on the hash ring only says which one goes first, so that they do
//! not race. All of the coordinator's state is soft and is rebuilt from the record, and every step is a
//! compare-and-swap.

mod agenda;
mod agreement;
mod arrays;
mod causes;
mod class;
mod clearances;
mod cohorts;
mod copies;
mod deferral;
mod dependents;
mod file_waits;
pub(crate) mod groups;
mod lease_expiry;
mod lines;
mod moves;
mod offers;
mod paused;
mod permits;
mod prestaging;
mod primary_request;
mod relocation;
mod renter;
mod requests;
mod restarts;
mod similar;
mod start_time;
mod state;
mod strikes;
mod why;

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_base::{ContactId, Epoch, Home, Instant, JobId, PeerName, Span, work};
use starling_model::record::Change;
use starling_model::record::attempts::queuing;
use starling_model::record::extension::Amendment;
use starling_model::record::trace::{self, SpanNote};
use starling_model::report::{MemberView, View};
use starling_model::spec::policy::Policies;
use starling_model::{JobRecord, JobState, Placement};
use starling_protocol::api::Event;
use starling_protocol::message::{Message, Origin, RecordKey};

use crate::completion::Purpose;
use crate::context::{Context, Effect};
use crate::files;
use crate::quotas::Quota;
use crate::register::acceptor::Value;
use crate::register::learner;
use crate::register::proposer::{Fresh, OpResult, Task};
use crate::reservations::ReservationCoordinator;
use crate::step_cost::JOB;
use agreement::round_up_for_batching;
use copies::read_with;
pub(crate) use copies::{on_copy_read, on_unsettled_read, repair_copy};
pub(crate) use offers::offered_placement;
use paused::ExpiryStep;
pub(crate) use requests::RequestState;
pub(crate) use state::Coordinator;
use state::{AwakeJob, Idle};
pub(crate) use why::no_room;

/// A placement request is repeated this often until it is answered, and then with a growing interval.
const REQUEST_EVERY: Span = Span::secs(2);
/// A placed job's cluster is prompted this often to read the record, until the record shows that it has acted.
const PROMPT_EVERY: Span = Span::secs(1);
/// About the most prompts that a coordinator sends in that time for jobs that have waited long.
const PROMPTS_MAX: u64 = 200;
/// The coordinator checks its copy of a record this often.
const READ_EVERY: Span = Span::secs(30);
const READ_EVERY_PLACED: Span = Span::secs(5);
/// A job that is being moved waits this long for its target cluster, and may then run anywhere, unless it is in that
/// cluster's own queue.
const MOVE_TIMEOUT: Span = Span::secs(60);

impl Coordinator {
    /// Follows a new view of the mesh. Returns whether the members and their liveness are the same as `before`.
    pub fn on_members(&mut self, cx: &Context, before: &View) -> bool {
        self.cohorts.clear();
        for member in cx.view.members.values() {
            if let Some(lease) = member.report.as_ref().and_then(|r| r.contact.as_ref()) {
                self.observe(lease.contact, (lease.incarnation, lease.nonce), cx.now.mono);
            }
        }
        let pairs = || before.members.iter().zip(&cx.view.members);
        let same = before.members.len() == cx.view.members.len()
            && pairs().all(|(a, b)| a.0 == b.0 && a.1.liveness == b.1.liveness);
        let upgraded = self.note_versions(cx.view);
        if !same || upgraded || pairs().any(|(a, b)| a.1.disk_full() != b.1.disk_full()) {
            // Who acts as a job's coordinator may have changed.
            self.drive_all();
        }
        // The waiting jobs are looked at, or a cluster that takes jobs again would idle until their requests are
        // repeated.
        let has_opened = pairs().any(|(a, b)| !is_open(a.1) && is_open(b.1));
        if self.deferrals.are_outdated(cx.view) || has_opened {
            self.agenda.look_at_waiting();
        }
        same
    }

    /// Applies new placement weights, and reports what changed.
    pub fn on_policies(&mut self, cx: &mut Context, policies: Policies) {
        let changes = policies.changes(self.placer.policies());
        self.placer.set_policies(policies);
        cx.count("policies_set");
        let what = if changes.is_empty() { "nothing".into() } else { changes.join(", ") };
        cx.event("placement.weights", None, format!("changed: {what}"));
        self.drive_all();
    }

    pub fn drive_soon(&mut self, cx: &Context, job: JobId) {
        self.drive_at(job, cx.now.mono);
    }

    pub fn drive_at(&mut self, job: JobId, at: Instant) {
        self.agenda.look_at(job, at);
    }

    /// Schedules a look at every job that is awake. A dormant job is looked at once it reaches the head of its line.
    pub fn drive_all(&mut self) {
        self.cohorts.clear();
        self.agenda.look_at_running();
        self.agenda.look_at_waiting();
    }

    /// Takes the most urgent look that is due. Returns false if there is none, or if this step's budget is used up.
    pub fn drive_next(
        &mut self,
        cx: &mut Context,
        quota: &Quota,
        gatherings: &mut ReservationCoordinator,
    ) -> bool {
        let Some(left) = self.budget.checked_sub(1) else { return false };
        let Some(mut job) = self.agenda.next(cx.now.mono, cx.acceptor) else { return false };
        self.budget = left;
        work::count(JOB);
        while self.follow_cohort(cx, job) {
            let Some(left) = self.followers.checked_sub(1) else { return true };
            let Some(next) = self.agenda.next(cx.now.mono, cx.acceptor) else { return true };
            self.followers = left;
            job = next;
        }
        self.drive(cx, quota, gatherings, job);
        self.pass_unwanted_restart_turn(job, cx.now.mono);
        true
    }

    /// Schedules a look at a record whose new value this disk has accepted. The value may not be chosen, so nothing
    /// more follows from it.
    pub fn on_accepted(&mut self, cx: &Context, key: &RecordKey) {
        match (key, cx.acceptor.slot(key).and_then(|slot| slot.value.as_ref())) {
            (RecordKey::Job(job), _) => {
                self.drive_soon(cx, *job);
                if let Some(record) = cx.acceptor.job_shared(job) {
                    if record.array.is_some() {
                        // An array's record says where the code of its jobs is.
                        self.cohorts.clear();
                    }
                    self.child_ended(cx, &record);
                    self.group_changed(cx, &record);
                }
            }
            (RecordKey::Contact(id), Some(Value::Contact(record))) => {
                self.observe(*id, (record.incarnation, record.nonce), cx.now.mono);
            }
            _ => {}
        }
    }

    /// Takes one look at a job: puts it in its line, and takes its next step if it is awake and this peer coordinates
    /// it.
    fn drive(
        &mut self,
        cx: &mut Context,
        quota: &Quota,
        gatherings: &mut ReservationCoordinator,
        job: JobId,
    ) {
        clearances::recall(cx, job);
        // A sealed record is moving to other replicas. The repair sweep finishes that, and the job is driven
        // afterwards.
        let live = cx.acceptor.job_shared(&job).filter(|r| !r.state.is_final() && r.sealed.is_none());
        let Some(record) = live else {
            self.deferrals.remove(&job);
            self.choose_line(job, None, cx.now.mono);
            self.leave_line(&job, cx.now.mono);
            return self.forget_job(cx, gatherings, job);
        };
        // Without a majority of replicas no placement can be written, so requests would only block other jobs.
        let stranded = record.state == JobState::Pending && cx.members().majority_lost(record.homes());
        let acts = !stranded && cx.members().acts_for(&record);
        let deferral = self.defer(cx, quota, &record);
        let coordinator = cx.members().coordinator_of(&record);
        let lacks_code = lacks_code(cx, &record);
        let code = lacks_code.as_deref();
        let submitter = quota.submitter_of(&record.spec);
        let line = class::line_of(
            &record,
            coordinator.as_ref(),
            stranded,
            code,
            deferral.as_ref(),
            submitter,
            cx.now.wall,
        );
        self.note_cohort(cx, &job, line);
        let line = if self.was_queued(&job) { None } else { line };
        let line = self.choose_line(job, line, cx.now.mono);
        let is_coordinator = coordinator.as_ref() == Some(&cx.cfg.name);
        if !self.line_up(job, &record, line, (is_coordinator, acts), cx.now) {
            return self.forget_job(cx, gatherings, job);
        }
        self.jobs.entry(job).and_modify(|awake| awake.progress.note(record.saved_until(), cx.now.mono));
        self.agenda.set_running(job, record.state != JobState::Pending);
        if let Some(deferral) = deferral {
            self.withdraw_all(cx, job, None);
            return self.drive_at(job, deferral::next_look(&deferral, cx.now));
        }
        if !acts {
            self.hand_move_over(&job);
            self.withdraw_all(cx, job, None);
            // Capacity held for a relocation is not released, because the next coordinator may be in time to use it.
            self.jobs.entry(job).and_modify(|awake| awake.relocation = None);
            self.drop_groups(cx, &job);
            gatherings.forget(&job);
            return self.idle(cx, job, &record);
        }
        self.drive_checkpoint(cx, job, &record);
        self.drive_relocation(cx, quota, job, &record);
        self.keep_queuing(cx, quota, job, &record);
        self.drive_move(cx, quota, job, &record);
        self.prestage(cx, job, &record);
        match record.placement.clone() {
            None if record.files.awaits_code() && record.cancel.is_none() => {
                self.drive_upload(cx, job, &record)
            }
            None if record.is_reservation() => {
                gatherings.drive(cx, job, &record);
                cx.barrier();
            }
            None if record.array.is_some() => self.drive_array(cx, job, &record),
            None if record.groups.is_some() => self.drive_groups(cx, quota, job, &record),
            // What happens to a group is decided by its job's coordinator.
            None if record.group_of.is_some() => self.drive_group(cx, job, &record),
            None => self.drive_pending(cx, quota, job, &record),
            Some(placement) => self.drive_placed(cx, quota, job, &record, &placement),
        }
        self.check_copy(cx, job, &record);
    }

    fn forget_job(&mut self, cx: &mut Context, gatherings: &mut ReservationCoordinator, job: JobId) {
        self.withdraw_all(cx, job, None);
        self.end_relocation(cx, &job);
        self.drop_array(&job);
        self.drop_groups(cx, &job);
        gatherings.release(cx, &job);
        self.jobs.remove(&job);
        self.agenda.remove(&job);
    }

    fn withdraw_all(&mut self, cx: &mut Context, job: JobId, but: Option<&PeerName>) {
        let Some(awake) = self.jobs.get_mut(&job) else { return };
        let requests = std::mem::take(&mut awake.requests);
        awake.offers.clear();
        for (cluster, sent) in requests {
            if Some(&cluster) != but && sent.refused.is_none() {
                cx.send(cluster, Message::Withdraw { job, epoch: sent.epoch }, false);
            }
        }
    }

    /// Takes the next step for a job without a placement: waits for what it lacks, takes an offer, or sends requests.
    fn drive_pending(&mut self, cx: &mut Context, quota: &Quota, job: JobId, record: &JobRecord) {
        let now = cx.now.mono;
        if !self.after_met(cx, job, record) || self.awaits_start_time(cx, job, record) {
            return;
        }
        if self.awaits_clearance(cx, job, record) {
            return;
        }
        if self.awaits_reports(record, cx.view, cx.now) {
            return self.drive_at(job, now + REQUEST_EVERY);
        }
        let never = quota.never_fits(&record.spec).is_some();
        let lacks_files = lacks_code(cx, record).or_else(|| record.checkpoint_wait(cx.view)).is_some();
        let Some(awake) = self.jobs.get_mut(&job) else { return };
        if awake.placing.is_some() {
            return self.drive_at(job, now + REQUEST_EVERY);
        }
        let from = awake.since(record, now);
        if record.held.is_some() || lacks_files {
            if awake.queued_move.is_none() && awake.next_attempt.is_none() {
                self.withdraw_all(cx, job, None);
            }
            return self.drive_at(job, now + cx.cfg.pace.idle(now.since(from)));
        }
        let is_changeover = queuing::is_changing_over(record);
        let patience = if is_changeover { moves::CONFIRMED_FOR } else { MOVE_TIMEOUT };
        let is_queued_at = |cluster| {
            awake.queued_move.is_some()
                || !is_changeover && awake.requests.get(cluster).is_some_and(|sent| sent.is_queued())
        };
        if let Some(intent) =
            record.moving.as_ref().filter(|m| now.since(from) >= patience && !is_queued_at(&m.to))
        {
            let change = Change::MoveOver { intent: intent.clone() };
            cx.propose_in_order(&record.birth, Task::Job(change), Purpose::CheckCopy);
            return self.drive_at(job, now + REQUEST_EVERY);
        }
        if permits::is_hopeless(cx, record) {
            let give_up = Amendment::GiveUp(record.epoch, cx.now.wall);
            cx.propose_in_order(&record.birth, Task::Amend(give_up), Purpose::CheckCopy);
            return self.drive_at(job, now + REQUEST_EVERY);
        }
        if never {
            // The job predates a quota that it can never fit. `why` says so, and a change of the limits wakes it.
            self.withdraw_all(cx, job, None);
            return self.drive_at(job, now + cx.cfg.pace.idle(now.since(from)));
        }
        if now.since(from) < record.hold {
            return self.drive_at(job, from + record.hold);
        }
        let epoch = record.epoch.next();
        awake.requests.retain(|_, sent| sent.epoch == epoch);
        let terms = (record.spec.priority, record.spec.max_runtime);
        if std::mem::replace(&mut awake.requested_with, terms) != terms {
            // The job was edited. Its requests are repeated now, and keep their age.
            for sent in awake.requests.values_mut() {
                sent.every = Span::ZERO;
            }
        }
        if self.take_best_offer(cx, job, record) {
            return self.drive_at(job, now + REQUEST_EVERY);
        }
        if self.awaits_restart_turn(cx, quota, job, record) {
            return;
        }
        let wanted = match &record.moving {
            // The target has just refused, and is asked again later.
            Some(intent) if self.refused_lately(cx, &job, &intent.to) => Vec::new(),
            Some(intent) if files::cannot_read(cx.view, &intent.to, &record.spec) => Vec::new(),
            // The target can never fit the job. The move would withdraw a request there, and each answer would restart
            // that cycle.
            Some(intent) if self.queues_to_move(&job) && self.placer.never(&record.spec, &intent.to) => {
                Vec::new()
            }
            Some(intent) => vec![intent.to.clone()],
            None => match self.room_held_at(&job) {
                Some(cluster) => vec![cluster.clone()],
                None => self.choose_clusters(cx, job, record),
            },
        };
        let wanted = self.with_early_places(cx, record, wanted);
        self.send_requests(cx, quota, job, record, epoch, &wanted);
        self.note_early_places(&job);
        self.give_permits(cx, job, record);
        let due = self.requests_due(cx, &job);
        self.drive_at(job, due);
    }

    /// Concludes a placement, and prompts the chosen cluster. Returns the record instead if that is this cluster.
    pub fn on_placed(&mut self, cx: &mut Context, job: JobId, result: OpResult) -> Option<Arc<JobRecord>> {
        let mut spans = Vec::new();
        let mut own = None;
        let mut has_superseded = false;
        if let Some(awake) = self.jobs.get_mut(&job) {
            awake.placing = None;
            has_superseded = std::mem::take(&mut awake.is_superseding);
            spans = std::mem::take(&mut awake.waited);
        }
        if let OpResult::Value { value: Value::Job(record), refused } = result {
            if refused.is_none()
                && let Some(placement) = &record.placement
            {
                if has_superseded {
                    let lost = record.attempts.iter().rfind(|attempt| attempt.epoch < record.epoch);
                    let text = lost.map(|a| {
                        format!("lost contact with {}; runs again at {}", a.cluster, placement.cluster)
                    });
                    self.announce_loss(cx, &record, lost, text.unwrap_or_default());
                }
                let cluster = placement.cluster.clone();
                self.withdraw_all(cx, job, Some(&cluster));
                let commit = SpanNote::new(trace::COMMIT, record.epoch, placement.at, cx.now.wall);
                spans.push(commit.under(trace::ATTEMPT).note("placement"));
                let text = format!("placed at {cluster} as attempt {}", record.epoch);
                emit_placed(cx, job, text, spans);
                if cluster == cx.cfg.name {
                    own = Some(record.clone());
                } else {
                    cx.prompt(cluster, &record);
                }
                if let Some(awake) = self.jobs.get_mut(&job) {
                    awake.prompted_at = Some(cx.now.mono);
                }
            } else {
                cx.count("placements_refused");
                // An outdated copy of the record would block the other jobs in this job's line.
                repair_copy(cx, &record);
            }
        }
        self.drive_soon(cx, job);
        own
    }

    /// Takes the next step for a placed job: prompts its cluster if that has yet to act, and watches its lease.
    fn drive_placed(
        &mut self,
        cx: &mut Context,
        quota: &Quota,
        job: JobId,
        record: &JobRecord,
        placement: &Placement,
    ) {
        let now = cx.now.mono;
        let since = self.waits_since(&job, record, now);
        // The interval grows while the job runs, because its cluster reports the end.
        let mut next = now + cx.cfg.pace.idle(now.since(since));
        let prompt_every = now.since(since).scale(1, 2).clamp(PROMPT_EVERY, self.longest_prompt_interval());
        let Some(awake) = self.jobs.get_mut(&job) else { return };
        // Messages can be lost, so the cluster is prompted until the record shows that it has acted.
        let waits = record.state == JobState::Placed || record.cancel.is_some() || record.halted();
        if waits {
            if awake.placing.is_some() && (placement.cluster == cx.cfg.name || learner::of(record).is_some())
            {
                // The cluster is about to learn of the placement without a read.
                awake.prompted_at.get_or_insert(now);
            }
            if awake.prompted_at.is_none_or(|at| now.since(at) >= prompt_every) {
                awake.prompted_at = Some(now);
                cx.prompt(placement.cluster.clone(), record);
            }
            next = now + prompt_every;
        }
        match record
            .spec
            .on_lost_contact
            .grace
            .map(|grace| self.watch_lease(cx, job, record, placement, grace))
        {
            Some(ExpiryStep::SeekSuccessor(waiting)) => return self.drive_pending(cx, quota, job, &waiting),
            Some(ExpiryStep::LookAt(at)) => next = next.min(at),
            None => {}
        }
        if !self.queues_to_move(&job) {
            self.withdraw_all(cx, job, Some(&placement.cluster));
        }
        self.drive_at(job, next);
    }

    /// Each prompt costs a read. If thousands of jobs await their start, those reads would slow the starts further.
    fn longest_prompt_interval(&self) -> Span {
        PROMPT_EVERY.scale(1 + self.agenda.running_count() / PROMPTS_MAX, 1)
    }
}

/// Whether a cluster says that it takes new jobs.
fn is_open(member: &MemberView) -> bool {
    let queue = member.report.as_ref().and_then(|report| report.queue.as_ref());
    !member.draining && queue.is_some_and(|queue| queue.closed.is_none())
}

/// Emits `job.placed` with the wait since the last attempt or the submission, less any delay that the user asked for.
fn emit_placed(cx: &mut Context, job: JobId, text: String, spans: Vec<SpanNote>) {
    let took = cx.acceptor.job(&job).map(|record| {
        let submitted = record.submitted_at;
        let due = record.spec.requirements.start_by.map_or(submitted, |by| by.time(submitted).max(submitted));
        let from = record.attempts.iter().rev().find_map(|a| a.ended_at).unwrap_or(due);
        Span::millis(cx.now.wall.0.saturating_sub(from.max(record.start_time().unwrap_or(from)).0))
    });
    cx.emit(Event { took, spans, ..Event::new("job.placed", Some(job), text) });
}

/// Returns the reason why a waiting job cannot get its code, or `None` if it can.
fn lacks_code(cx: &Context, record: &JobRecord) -> Option<String> {
    if record.spec.code().is_none() || record.placement.is_some() {
        return None;
    }
    // The code of an array's job is listed in the array's record, which has the same replicas.
    let array = record.array_of.and_then(|of| cx.acceptor.job_shared(&of.parent));
    files::waits(cx.view, array.as_deref().unwrap_or(record))
}
