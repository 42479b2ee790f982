//! Gives a running attempt the longer time limit that `starling job set` has given its job.
//!
//! The longer run is booked first, against other tenants' reservations and the tenant's GPU-hours. The backend then tells
//! the attempt's supervisors, and the record notes the limit only once they all have it.

use starling_base::{Instant, Span};
use starling_model::JobRecord;
use starling_model::record::edit::{owed_limit, raises_running_limits};
use starling_model::record::extension::Amendment;
use starling_model::spec::JobSpec;
use starling_protocol::api::{AttemptKey, Output};
use starling_protocol::data::DataCommand;
use starling_scheduler::schedule::Request;

use super::attempt::Phase;
use crate::executor::requests::amount_of;
use crate::executor::{Context, Executor, Gates, Purpose};
use crate::register::proposer::Task;

/// The longest time between two commands to a backend whose supervisors do not take the limit.
const REPEAT_MAX: Span = Span::secs(60);

/// The limit that a running attempt does not have yet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OwedLimit {
    /// The job's `max_runtime`.
    of_job: Span,
    /// The part of that which earlier attempts have left for this one.
    of_attempt: Span,
    since: Instant,
    due: Instant,
}

impl Executor {
    /// Notes whether the record owes the attempt a longer limit, and takes the first step.
    pub(crate) fn follow_time_limit(
        &mut self,
        cx: &mut Context,
        gates: &mut Gates,
        key: AttemptKey,
        record: &JobRecord,
    ) {
        let Some((of_job, of_attempt)) = record.spec.max_runtime.zip(owed_limit(record)) else {
            self.owed_limits.remove(&key);
            return;
        };
        let is_known = self.owed_limits.get(&key).is_some_and(|owed| owed.of_job == of_job);
        if !is_known && cx.view.members.get(&cx.cfg.name).is_some_and(raises_running_limits) {
            let now = cx.now.mono;
            self.owed_limits.insert(key, OwedLimit { of_job, of_attempt, since: now, due: now });
            self.raise_limits(cx, gates);
        }
    }

    /// Takes the next step for each attempt that is owed a limit. Called about once a second.
    pub fn raise_limits(&mut self, cx: &mut Context, gates: &mut Gates) {
        let now = cx.now.mono;
        for (key, mut owed) in std::mem::take(&mut self.owed_limits) {
            let Some(attempt) = self.attempts.get(&key).filter(|a| a.phase != Phase::Closed) else {
                continue;
            };
            let ranks = attempt.row.spec.nodes;
            if owed.due <= now
                && attempt.phase == Phase::Running
                && self.book_limit(cx, gates, key, owed.of_job)
            {
                cx.out.push(Output::Data(DataCommand::RaiseLimit { key, limit: owed.of_attempt, ranks }));
                owed.due = now + now.since(owed.since).scale(1, 10).min(REPEAT_MAX);
            }
            self.owed_limits.insert(key, owed);
        }
    }

    /// Books the attempt's capacity and GPU-hours until the new limit. False if they are not to be had yet.
    fn book_limit(&mut self, cx: &mut Context, gates: &mut Gates, key: AttemptKey, limit: Span) -> bool {
        let (Some(attempt), Some(held)) = (self.attempts.get(&key), self.sched.running().get(&key)) else {
            return false;
        };
        if attempt.row.spec.max_runtime >= Some(limit) {
            return true;
        }
        let spec = JobSpec { max_runtime: Some(limit), ..attempt.row.spec.clone() };
        let longer = Request { max_runtime: Some(limit), ..held.request.clone() };
        let more = amount_of(&longer, true).minus(amount_of(&held.request, true));
        let binding = attempt.row.binding;
        gates.reservations.note_promises(cx, &mut self.sched);
        if !self.sched.may_run_for(&key, limit, cx.now.mono) {
            return false;
        }
        let has_hours = gates.quota.limited(&spec.tenant).is_some_and(|card| card.limits.gpu_ms.is_some());
        if has_hours && gates.quota.refuses(self, &key, &spec, binding).is_some() {
            gates.quota.want_more(self, &spec.tenant, self.used_by(&spec.tenant, true, None), more);
            return false;
        }
        self.sched.run_for(&key, limit);
        self.attempts.entry(key).and_modify(|attempt| attempt.row.spec = spec);
        self.save(cx, key);
        self.queue_changed(cx, gates);
        true
    }

    /// Writes to the job's record that the attempt's supervisors have this limit.
    pub fn on_limit_raised(&mut self, cx: &mut Context, key: AttemptKey, limit: Span) {
        if let Some(attempt) = self.attempts.get(&key) {
            let task = Task::Amend(Amendment::LimitRaised(key.epoch, limit));
            cx.propose_in_order(&attempt.row.birth, task, Purpose::CheckCopy);
            self.look_again(cx, key.job);
        }
    }
}
