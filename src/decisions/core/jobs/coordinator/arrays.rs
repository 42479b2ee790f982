//! The job coordinator's handling of job arrays, and of jobs that depend on other jobs.
//!
//! An array is expanded a part at a time. Its record first stores how far it is expanded, and then the jobs up to that
//! index are created; each is identical whichever peer creates it. A job counts as ended once a quorum of its replicas
//! says so. A job's dependencies are read through their registers periodically, and at once when this peer holds one of
//! them and sees it end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use starling_base::{Instant, JobId, Span};
use starling_model::record::array::{ArrayChange, End};
use starling_model::record::dependency::{Counterpart, DependencyStatus};
use starling_model::record::extension::Amendment;
use starling_model::record::files::ResultStatus;
use starling_model::record::job_input::awaits_trials;
use starling_model::record::local_volumes::{self, VolumeAffinity};
use starling_model::record::{CancelIntent, Change, fork, trace};
use starling_model::spec::after::On;
use starling_model::spec::origin;
use starling_model::{JobRecord, JobState};
use starling_protocol::api::Event;

use super::{Context, Coordinator};
use crate::completion::Purpose;
use crate::files::result_is_lost;
use crate::register::acceptor::Value;
use crate::register::proposer::{Fresh, OpResult, Task};

/// The coordinator reconciles ("looks at") a busy array this often.
const LOOK_EVERY: Span = Span::secs(1);
/// An operation on an element is repeated after this long.
const ASK_EVERY: Span = Span::secs(10);
/// The most operations on one array's elements at a time.
const IN_FLIGHT_MAX: usize = 64;
/// The most elements that one change adds.
const OPEN_MAX: u32 = 64;
/// The first and the longest interval between reads of a dependency.
const AFTER_FIRST: Span = Span::secs(2);
const AFTER_MAX: Span = Span::secs(30);
/// The most ended dependencies that are remembered.
const UNSETTLED_MAX: usize = 1_024;

/// The soft state of one array.
#[derive(Debug, Default)]
struct ArrayProgress {
    ids: Vec<JobId>,
    /// When the last operation on each element began, by the element's position in the array ("rank").
    asked: BTreeMap<u32, Instant>,
    in_flight: usize,
    ended: BTreeMap<u32, End>,
    changing: bool,
    /// The newest value of its record that is known to be chosen.
    chosen: Option<Arc<JobRecord>>,
}

/// Soft state of the arrays and waiting jobs that this peer drives.
#[derive(Debug, Default)]
pub(crate) struct Arrays {
    open: BTreeMap<JobId, ArrayProgress>,
    /// When each job's dependencies are read next, and the interval after that.
    after: BTreeMap<JobId, (Instant, Span)>,
    /// The dependencies that have ended and are still waited for, and what their results lack.
    unsettled: BTreeMap<JobId, Option<String>>,
    /// The jobs that wait for the files of an array that has ended, and have not been listed since that was last read.
    awaiting_trials: BTreeSet<JobId>,
}

impl Arrays {
    /// Explains why a dependency that has ended is still waited for. Returns `None` for any other job.
    pub fn awaited_result(&self, other: JobId) -> Option<String> {
        let id = other.short();
        Some(match self.unsettled.get(&other)? {
            None => format!("job {id} has ended, and its result is being stored"),
            Some(why) => format!(
                "job {id} has ended with an incomplete result, and this job waits until the rest is stored: {why}"
            ),
        })
    }

    /// Remembers an ended dependency that is waited for.
    fn await_result(&mut self, id: JobId, other: &JobRecord) {
        let problem = match other.result_status() {
            ResultStatus::Incomplete(why) => Some(why),
            _ => None,
        };
        if self.unsettled.len() >= UNSETTLED_MAX {
            // The dependencies that are still waited for come back with their next read.
            self.unsettled.clear();
        }
        self.unsettled.insert(id, problem);
    }
}

impl Coordinator {
    /// Whether the job's dependencies are met. If not, it reads them when that is due.
    pub fn after_met(&mut self, cx: &mut Context, job: JobId, record: &JobRecord) -> bool {
        let now = cx.now.mono;
        if record.waits_for().next().is_none() {
            self.arrays.after.remove(&job);
            return true;
        }
        let (due, every) = *self.arrays.after.entry(job).or_insert((now, AFTER_FIRST));
        let ends_here = |id: &JobId| cx.acceptor.job(id).is_some_and(|r| r.state.is_final());
        let here = record.waits_for().any(|(_, after)| ends_here(&after.birth.id()));
        if now < due && !here {
            self.drive_at(job, due);
            return false;
        }
        let next = now + every;
        let every = every.scale(3, 2).min(AFTER_MAX);
        self.arrays.after.insert(job, (next, every));
        for (which, after) in record.waits_for() {
            let purpose = Purpose::After { job, which };
            let task = if record.resumes(after) { Task::Amend(fork::link(record)) } else { Task::Read };
            cx.propose_in_order(&after.birth, task, purpose);
        }
        self.drive_at(job, next);
        false
    }

    /// Schedules an immediate read of the job's dependencies.
    pub fn on_parents_ended(&mut self, cx: &Context, job: JobId) {
        if self.arrays.after.remove(&job).is_some() {
            self.drive_soon(cx, job);
        }
    }

    pub fn after_read(&mut self, cx: &mut Context, job: JobId, which: u32, result: OpResult) {
        let Some(record) = cx.acceptor.job_shared(&job) else { return };
        let Some((_, after)) = record.waits_for().find(|(i, _)| *i == which) else { return };
        let other = match result {
            OpResult::Value { value: Value::Job(other), refused: None } => Some(other),
            OpResult::Forgotten => None,
            _ => return,
        };
        if other.as_ref().is_some_and(|other| other.group_of.is_none() && other.birth != after.birth) {
            // Since this read began, the job has come to wait for one job of that array, or for a stand-in.
            return;
        }
        if other.as_ref().is_some_and(|array| array.state.is_final()) && awaits_trials(&record.spec, after) {
            self.arrays.awaiting_trials.insert(job);
            return;
        }
        let mut status = match other.as_ref().and_then(|array| record.counterpart(after, array)) {
            None => record.dependency_status(after, other.as_deref()),
            Some(Counterpart::Known(DependencyStatus::Waiting)) => return,
            Some(Counterpart::Known(status)) => status,
            Some(Counterpart::Opened(birth)) => {
                let next = cx.now.mono + AFTER_FIRST;
                self.arrays.after.insert(job, (next, AFTER_FIRST));
                self.drive_at(job, next);
                let task = Task::Amend(Amendment::Counterpart(which, Box::new(birth)));
                return cx.propose_in_order(&record.birth, task, Purpose::ArrayChanged(job));
            }
        };
        if status == DependencyStatus::Waiting
            && other.as_ref().is_some_and(|other| result_is_lost(cx.members(), other))
        {
            let id = after.birth.id().short();
            status = DependencyStatus::Unmet(format!(
                "never started: the outputs of job {id} were lost with their cluster"
            ));
        }
        self.arrays.unsettled.remove(&after.birth.id());
        if let Some(other) =
            other.as_ref().filter(|other| status == DependencyStatus::Waiting && other.state.is_final())
        {
            self.arrays.await_result(after.birth.id(), other);
        }
        if (&status, after.on) == (&DependencyStatus::Met, On::Ok)
            && let Some(group) = other.as_ref().and_then(|other| other.next_group_with_files())
        {
            return cx.propose_in_order(&group, Task::Read, Purpose::After { job, which });
        }
        if status == DependencyStatus::Met
            && let Some(writer) = other.as_ref().filter(|other| {
                !record.resumes(after) && (other.array.is_some() || origin::is_tied(&other.spec))
            })
            && let Some(cluster) = local_volumes::place_of(&record.spec, &writer.spec, cx.view)
        {
            match local_volumes::following(&record.spec, cluster) {
                VolumeAffinity::There | VolumeAffinity::Excluded => {}
                VolumeAffinity::Torn(tied_to) => {
                    status = DependencyStatus::Unmet(format!(
                        "never started: {}",
                        local_volumes::torn(tied_to, cluster)
                    ));
                }
                VolumeAffinity::Tie => {
                    // The dependency counts as met only at a later read, once the record ties the job to the volume's
                    // cluster.
                    let next = cx.now.mono + Span::millis(100);
                    self.arrays.after.insert(job, (next, AFTER_FIRST));
                    self.drive_at(job, next);
                    let task = Task::Amend(Amendment::FollowVolume(cluster.clone()));
                    return cx.propose_in_order(&record.birth, task, Purpose::ArrayChanged(job));
                }
            }
        }
        let task = match (status, other) {
            (DependencyStatus::Waiting, other) => {
                if let Some(parent) = &other {
                    self.queue_behind(cx, &record, parent);
                }
                // Storing a result is usually quick, so the polling interval that has built up is reset.
                let is_storing = |other: &JobRecord| {
                    other.result_status() == ResultStatus::Pending || other.files.copying_outputs()
                };
                if let Some(other) = other.filter(|other| other.state.is_final() && is_storing(other)) {
                    // If the job is already in a cluster's own queue, its nodes may be idle by now, so it polls sooner.
                    let ended = if self.was_queued(&job) { other.finished_at } else { None };
                    let age = ended.map_or(AFTER_FIRST, |at| Span::millis(cx.now.wall.0.abs_diff(at.0) / 2));
                    let next = cx.now.mono + age.clamp(Span::millis(100), AFTER_FIRST);
                    self.arrays.after.insert(job, (next, AFTER_FIRST));
                    self.drive_at(job, next);
                }
                return;
            }
            (DependencyStatus::Met, Some(from)) if record.inherits_from(after) => {
                Task::Amend(Amendment::Inherit { which, from })
            }

            (DependencyStatus::Met, _) => Task::Job(Change::Array(ArrayChange::Met { which })),
            (DependencyStatus::Unmet(why), _) => {
                Task::Amend(Amendment::Unmet { which, why, at: cx.now.wall })
            }
        };
        cx.propose_in_order(&record.birth, task, Purpose::ArrayChanged(job));
    }

    /// Takes the next step for an array, whose own record is never placed.
    pub fn drive_array(&mut self, cx: &mut Context, job: JobId, record: &JobRecord) {
        let now = cx.now.mono;
        if record.cancel.is_none() {
            if !self.after_met(cx, job, record) {
                return;
            }
            // Once the array has begun, its jobs wait by themselves.
            if record.state == JobState::Pending && self.awaits_start_time(cx, job, record) {
                return;
            }
            if record.held.is_some() {
                let from = self.waits_since(&job, record, now);
                return self.drive_at(job, now + cx.cfg.pace.idle(now.since(from)));
            }
        }
        let Some(record) = &self.chosen_array(cx, job, record) else {
            return self.drive_at(job, now + LOOK_EVERY);
        };
        let (Some(spec), Some(state)) = (&record.spec.array, &record.array) else { return };
        let unchanged = now.since(self.waits_since(&job, record, now));
        let progress = self.arrays.open.entry(job).or_default();
        // A look at an array costs as much as many looks at plain jobs.
        let elements = state.living().count() + (state.opened as usize).saturating_sub(progress.ids.len());
        self.budget = self.budget.saturating_sub(elements / 4);
        let mut busy = progress.changing || progress.in_flight > 0 || !progress.ended.is_empty();
        for rank in progress.ids.len() as u32..state.opened {
            progress.ids.extend(record.child_birth(rank).map(|birth| birth.id()));
        }
        let mut reads = Vec::new();
        let mut creates = Vec::new();
        let mut cancels = Vec::new();
        let room = IN_FLIGHT_MAX.saturating_sub(progress.in_flight);
        let (_, share) = cx.acceptor.share_of(&record.spec.tenant, cx.cfg.jobs_max);
        for rank in state.living().filter(|rank| !progress.ended.contains_key(rank)) {
            if reads.len() + creates.len() + cancels.len() >= room {
                break;
            }
            if progress.asked.get(&rank).is_some_and(|at| now.since(*at) < ASK_EVERY) {
                busy = true;
                continue;
            }
            let id = progress.ids.get(rank as usize);
            if record.cancel.is_none() && id.is_some_and(|id| self.lines.of(id).is_some()) {
                // The element is waiting, which is known without reading its record.
                continue;
            }
            match id.and_then(|id| cx.acceptor.job(id)) {
                // Arrays that each fitted when they were submitted must not exceed their tenant's share together.
                None if creates.len() >= share
                    && record.cancel.is_none()
                    && !progress.asked.contains_key(&rank) =>
                {
                    busy = true;
                }
                // If another peer has created the element first, the creation only reads it.
                None => creates.push(rank),
                Some(child) if child.state.is_final() => reads.push(rank),
                Some(child) if record.cancel.is_some() && child.cancel.is_none() => cancels.push(rank),
                Some(_) => {}
            }
        }
        progress.in_flight += reads.len() + creates.len() + cancels.len();
        for rank in reads.iter().chain(&creates).chain(&cancels) {
            progress.asked.insert(*rank, now);
        }
        busy |= progress.in_flight > 0 || record.cancel.is_some() || record.state != JobState::Running;
        let ended: Vec<(u32, End)> = progress.ended.iter().map(|(rank, end)| (*rank, *end)).collect();
        for rank in reads {
            propose_on_element(cx, job, record, rank, Task::Read);
        }
        for rank in creates {
            let Some(child) = record.child(rank) else { continue };
            propose_on_element(cx, job, record, rank, Task::Create(Box::new(Value::job(child)), Fresh::No));
        }
        for rank in cancels {
            let by = record.cancel.as_ref().map(|c| c.by.clone()).unwrap_or_default();
            let intent = CancelIntent { by, at: cx.now.wall };
            propose_on_element(cx, job, record, rank, Task::Job(Change::Cancel { intent }));
        }
        let most = state.done().saturating_add(spec.at_once).min(spec.len());
        let to = most.min(state.opened.saturating_add(OPEN_MAX));
        let change = if !ended.is_empty() {
            Some(ArrayChange::Ended { ranks: ended, at: cx.now.wall })
        } else if to > state.opened
            && record.cancel.is_none()
            && crate::files::waits(cx.view, record).is_none()
        {
            Some(ArrayChange::Open { to })
        } else {
            None
        };
        // An element that ends wakes its array, so one whose elements only wait or run is seldom looked at.
        let every = if busy || to > state.opened { LOOK_EVERY } else { cx.cfg.pace.idle(unchanged) };
        if let Some(change) = change
            && !progress.changing
        {
            progress.changing = true;
            cx.propose_in_order(&record.birth, Task::Job(Change::Array(change)), Purpose::ArrayChanged(job));
        }
        self.drive_at(job, now + every);
    }

    /// Returns the array's chosen record if it needs work, and starts to read it if it is not known. Creating or
    /// cancelling an element cannot be undone, so a value that was merely accepted is not enough.
    fn chosen_array(&mut self, cx: &mut Context, job: JobId, held: &JobRecord) -> Option<Arc<JobRecord>> {
        let progress = self.arrays.open.entry(job).or_default();
        if let Some(chosen) = progress.chosen.clone().filter(|chosen| chosen.version >= held.version) {
            // If the chosen record needs no work, this disk's copy is about to catch up with it.
            let waits = chosen.held.is_some() && chosen.cancel.is_none();
            return (!chosen.state.is_final() && chosen.sealed.is_none() && !waits).then_some(chosen);
        }
        if !std::mem::replace(&mut progress.changing, true) {
            cx.propose_in_order(&held.birth, Task::Settle, Purpose::ArraySettled(job));
        }
        None
    }

    pub fn array_settled(&mut self, cx: &Context, job: JobId, result: &OpResult) {
        let Some(progress) = self.arrays.open.get_mut(&job) else { return };
        progress.changing = false;
        if let OpResult::Value { value: Value::Job(record), .. } = result {
            let state = record.array.as_ref();
            progress.ended.retain(|rank, _| state.is_some_and(|s| !s.has_ended(*rank)));
            progress.asked.retain(|rank, _| state.is_some_and(|s| !s.has_ended(*rank)));
            if progress.chosen.as_ref().is_none_or(|known| known.version < record.version) {
                progress.chosen = Some(record.clone());
                self.drive_soon(cx, job);
            }
        }
    }

    pub fn child_asked(&mut self, cx: &mut Context, job: JobId, rank: u32, result: OpResult) {
        let lost = matches!(&result, OpResult::Value { value: Value::Job(child), .. } if result_is_lost(cx.members(), child));
        let Some(progress) = self.arrays.open.get_mut(&job) else { return };
        progress.in_flight = progress.in_flight.saturating_sub(1);
        let end = match result {
            OpResult::Value { value: Value::Job(child), .. } => {
                if !child.state.is_final() {
                    return cx.prompt_coordinator(&child);
                }
                // Jobs that wait for the array rely on every result.
                let cancelled = progress.chosen.as_ref().is_some_and(|array| array.cancel.is_some());
                match (End::from(child.state), child.result_status()) {
                    (End::Ok, ResultStatus::Pending) if lost => End::Failed,
                    (End::Ok, ResultStatus::Pending) if !cancelled => return,
                    // Outputs that were left behind are tried again for weeks, so the array does not wait for them.
                    (End::Ok, ResultStatus::Incomplete(_)) => End::Failed,
                    (end, _) => end,
                }
            }
            // The element's record has expired, so its outcome is unknown.
            OpResult::Forgotten => End::Failed,
            _ => return,
        };
        progress.ended.insert(rank, end);
        self.drive_soon(cx, job);
    }

    pub fn array_changed(&mut self, cx: &mut Context, job: JobId, result: OpResult) {
        self.array_settled(cx, job, &result);
        if let OpResult::Value { value: Value::Job(record), .. } = &result
            && !record.spec.after.is_empty()
        {
            crate::files::hint_holders(cx, record, false);
        }
        if let OpResult::Value { value: Value::Job(record), refused: None } = &result
            && record.state.is_final()
        {
            let whole = trace::whole(record).into_iter().collect();
            cx.emit(Event { spans: whole, ..Event::new("job.closed", Some(job), record.reason.clone()) });
        }
        self.drive_soon(cx, job);
    }

    /// Drops the state of a job that this replica no longer coordinates.
    pub fn drop_array(&mut self, job: &JobId) {
        self.arrays.open.remove(job);
        self.arrays.after.remove(job);
        self.arrays.awaiting_trials.remove(job);
    }

    /// Wakes the array of an element that has ended according to this disk.
    pub fn child_ended(&mut self, cx: &Context, record: &JobRecord) {
        if let Some(of) = record.array_of
            && record.state.is_final()
            && cx.acceptor.job(&of.parent).is_some_and(|parent| parent.state == JobState::Running)
        {
            if let Some(progress) = self.arrays.open.get_mut(&of.parent) {
                let rank = progress.ids.iter().position(|id| *id == record.id());
                rank.and_then(|rank| u32::try_from(rank).ok()).map(|rank| progress.asked.remove(&rank));
            }
            self.drive_soon(cx, of.parent);
        }
    }
}

fn propose_on_element(cx: &mut Context, job: JobId, record: &JobRecord, rank: u32, task: Task) {
    let Some(birth) = record.child_birth(rank) else { return };
    cx.propose_in_order(&birth, task, Purpose::ArrayChild { job, rank });
}

#[cfg(test)]
mod tests;
mod trials;
