//! The sequential meaning of a job's record, for `linear::check`: what users may see, one after another.
//!
//! Between two operations of users the mesh itself may change the record as often as it likes (place, start,
//! close, free, rebind), so a read may find a later version than the last one. What it finds must follow
//! from what was known: by the production's own `JobRecord::apply` where nothing lies in between, else by
//! the invariants that every chain of changes keeps.

use starling_base::Epoch;

pub use super::changes::one_change;
use super::{Interval, Sequential, Verdict, check};
use crate::consistency::invariants::{JobMark, job_follows};
use crate::record::Refused;
use crate::{JobRecord, JobState};

/// What a user asked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ask {
    /// Take this job. A repeat under the same idempotency key is a second one of these.
    Submit,
    /// Read its record.
    Get,
    /// Cancel the job.
    Cancel,
    /// Publish a checkpoint of this epoch.
    Publish(Epoch),
}

/// What a user was told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Told {
    /// The job was accepted.
    Submitted,
    /// The job's record.
    Record(Box<JobRecord>),
    /// There is no such job.
    NoSuchJob,
    /// The state after the cancel.
    Cancelled(JobState),
    /// The checkpoint was published.
    Published,
    /// The record refused it.
    Refused(Refused),
}

/// One operation of one user on one job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    /// The time between the request and its answer.
    pub interval: Interval,
    /// What was asked.
    pub ask: Ask,
    /// The answer; none where the outcome is open. Must be there if `interval.ret` is.
    pub told: Option<Told>,
}

/// All operations of all users on one job, in any order. Reads without an answer may be left out.
pub struct JobHistory {
    ops: Vec<Op>,
    forgets: bool,
}

/// What is known of the record at one point of an order.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct Known {
    exists: bool,
    /// The lowest version that the record can have.
    version: u64,
    /// The operation that read the current record, unless that has changed since.
    exact: Option<usize>,
    /// The last record that was read.
    last: Option<usize>,
    epoch: u64,
    cancelled: bool,
    checkpoint: Option<u64>,
    end: Option<JobState>,
    /// The record has been garbage-collected.
    forgotten: bool,
}

impl JobHistory {
    /// The history of these operations.
    pub fn new(ops: Vec<Op>) -> Self {
        Self { ops, forgets: false }
    }

    /// Allows the record to be garbage-collected after the job's end. From then on there is no such job, for good.
    pub fn that_is_forgotten(mut self) -> Self {
        self.forgets = true;
        self
    }

    /// Is there an order of these operations that real time and the record's meaning allow?
    pub fn check(&self) -> Verdict {
        let intervals: Vec<Interval> = self.ops.iter().map(|op| op.interval).collect();
        check(self, &intervals)
    }

    /// For people: the operations that could not be placed.
    pub fn describe(&self, stuck: &[usize]) -> String {
        let one = |&op: &usize| {
            let Op { interval, ask, told } = &self.ops[op];
            let told = match told {
                Some(Told::Record(r)) => format!("version {} {:?} epoch {}", r.version, r.state, r.epoch),
                other => format!("{other:?}"),
            };
            format!("{ask:?} at {} to {:?}: {told}", interval.call, interval.ret)
        };
        stuck.iter().map(one).collect::<Vec<_>>().join("; ")
    }

    fn record(&self, op: usize) -> Option<&JobRecord> {
        match &self.ops[op].told {
            Some(Told::Record(record)) => Some(record),
            _ => None,
        }
    }

    fn read(&self, known: &Known, op: usize, record: &JobRecord) -> Option<Known> {
        if !known.exists || record.version < known.version || record.epoch.0 < known.epoch {
            return None;
        }
        if let Some(exact) = known.exact.and_then(|i| self.record(i)) {
            if record.version == exact.version && record != exact {
                return None;
            }
            if record.version == exact.version + 1 && !one_change(exact, record) {
                return None;
            }
        }
        if let Some(last) = known.last.and_then(|i| self.record(i))
            && !job_follows(&JobMark::of(last), &JobMark::of(record)).is_empty()
        {
            return None;
        }
        let checkpoint = record.checkpoint.as_ref().map(|c| c.epoch.0);
        let ended = known.end.is_none_or(|state| state == record.state);
        // A job that an unmet dependency has cancelled gives a later cancel the same answer, and does not record it.
        let is_unmet = record.state == JobState::Cancelled && record.waits_for().next().is_some();
        let cancelled = !known.cancelled || record.cancel.is_some() || is_unmet;
        if !ended || !cancelled || checkpoint < known.checkpoint {
            return None;
        }
        Some(Known {
            exists: true,
            version: record.version,
            exact: Some(op),
            last: Some(op),
            epoch: record.epoch.0,
            cancelled: record.cancel.is_some(),
            checkpoint,
            end: record.state.is_final().then_some(record.state),
            forgotten: false,
        })
    }

    fn cancel(known: &Known, state: Option<JobState>) -> Option<Known> {
        match (known.end, state) {
            (Some(end), Some(told)) => return (end == told).then(|| known.clone()),
            (Some(_), None) => return Some(known.clone()),
            (None, _) => {}
        }
        let fresh = !known.cancelled;
        let ends = state.filter(|s| s.is_final());
        let mut next = known.clone();
        if fresh || ends.is_some() {
            next.version += 1;
            next.exact = None;
        }
        // Told "succeeded": the end came first, and the cancel was refused.
        next.cancelled = known.cancelled || ends.is_none_or(|s| s == JobState::Cancelled);
        next.end = ends;
        Some(next)
    }

    fn publish(known: &Known, epoch: Epoch) -> Option<Known> {
        if known.end.is_some() || epoch.0 < known.epoch || Some(epoch.0) < known.checkpoint {
            return None;
        }
        let mut next = known.clone();
        next.epoch = epoch.0;
        next.checkpoint = Some(epoch.0);
        next.version += 1;
        next.exact = None;
        Some(next)
    }

    fn refused(known: &Known, why: &Refused) -> Option<Known> {
        let mut next = known.clone();
        match why {
            Refused::Final(state) => {
                if known.end.is_some_and(|end| end != *state) {
                    return None;
                }
                if known.end.is_none() {
                    next.end = Some(*state);
                    next.version += 1;
                    next.exact = None;
                }
            }
            Refused::OldCheckpoint(epoch) => {
                next.checkpoint = next.checkpoint.max(Some(epoch.0));
                next.epoch = next.epoch.max(epoch.0);
            }
            _ => {}
        }
        Some(next)
    }
}

impl Sequential for JobHistory {
    type State = Known;

    fn first(&self) -> Known {
        Known::default()
    }

    fn step(&self, known: &Known, op: usize) -> Option<Known> {
        let Op { ask, told, .. } = &self.ops[op];
        match (ask, told) {
            (Ask::Submit, Some(Told::Submitted)) if known.forgotten => None,
            (Ask::Submit, None | Some(Told::Submitted)) => {
                Some(Known { exists: true, version: known.version.max(1), ..known.clone() })
            }
            (_, Some(Told::NoSuchJob)) if !known.exists => Some(known.clone()),
            // The job must have ended and been garbage-collected.
            (_, Some(Told::NoSuchJob)) => self.forgets.then(|| Known { forgotten: true, ..known.clone() }),
            (_, Some(_)) if known.forgotten => None,
            (Ask::Get, Some(Told::Record(record))) => self.read(known, op, record),
            _ if !known.exists => None,
            (Ask::Cancel, Some(Told::Cancelled(state))) => Self::cancel(known, Some(*state)),
            (Ask::Cancel, None) => Self::cancel(known, None),
            (Ask::Publish(epoch), None | Some(Told::Published)) => Self::publish(known, *epoch),
            (_, Some(Told::Refused(why))) => Self::refused(known, why),
            _ => None,
        }
    }
}
