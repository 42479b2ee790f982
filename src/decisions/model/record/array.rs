//! Arrays and dependencies: one record that stands for many jobs, and jobs that wait for others.
//!
//! An array's record is never placed. Its coordinator *opens* its jobs in order, which creates an ordinary job record
//! for each, with at most `at_once` unfinished at a time. A job's *rank* is its position in that order. A child's id,
//! spec and trace follow from the parent alone, so two coordinators that open the same index create the same record.

use std::collections::BTreeMap;

use ring::digest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{JobId, TraceId, WallTime};

use super::array_homes::BornAt;
use super::{Birth, JobRecord, JobState, Refused};
use crate::spec::after::{After, On};
use crate::spec::array::ArraySpec;
use crate::spec::{JobSpec, limits};

/// The variable in which an array's jobs find its id.
const ARRAY_ID: &str = "STARLING_ARRAY_JOB_ID";
const ARRAY_INDEX: &str = "STARLING_ARRAY_INDEX";

/// The array that made this spec, or the spec of the job that this one comes from.
pub fn array_behind(spec: &JobSpec) -> Option<JobId> {
    spec.env.get(ARRAY_ID)?.parse().ok()
}

/// The index in that array.
pub fn index_behind(spec: &JobSpec) -> Option<u32> {
    spec.env.get(ARRAY_INDEX)?.parse().ok()
}

impl On {
    /// Whether a job that ended in this state satisfies the dependency.
    pub fn met_by(self, state: JobState) -> bool {
        match self {
            On::Any => true,
            On::Ok => state == JobState::Succeeded,
            On::Fail => state != JobState::Succeeded,
        }
    }
}

/// How one job of an array ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum End {
    /// As succeeded.
    Ok,
    /// As failed, or its record is gone.
    Failed,
    /// As cancelled.
    Cancelled,
}

impl From<JobState> for End {
    fn from(state: JobState) -> Self {
        match state {
            JobState::Succeeded => End::Ok,
            JobState::Cancelled => End::Cancelled,
            _ => End::Failed,
        }
    }
}

/// How far an array has come.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
pub struct ArrayState {
    /// Jobs of a rank below this have records, or get them now.
    pub opened: u32,
    /// The number of jobs that have succeeded.
    pub ok: u32,
    /// The number of jobs that have failed.
    pub failed: u32,
    /// The number of jobs that were cancelled.
    pub cancelled: u32,
    /// A bit for each rank that has ended.
    pub ended: Vec<u32>,
    /// Where later jobs are created, once a replica of the array's own birth has left the mesh.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub born_at: Vec<BornAt>,
}

impl ArrayState {
    /// Jobs that have ended.
    pub fn done(&self) -> u32 {
        self.ok + self.failed + self.cancelled
    }
    /// The job of this rank has ended.
    pub fn has_ended(&self, rank: u32) -> bool {
        self.ended.get(rank as usize / 32).is_some_and(|word| word & (1 << (rank % 32)) != 0)
    }
    /// Ranks that were opened and have not ended.
    pub fn living(&self) -> impl Iterator<Item = u32> {
        (0..self.opened).filter(|rank| !self.has_ended(*rank))
    }
    fn end(&mut self, rank: u32, end: End) {
        let word = rank as usize / 32;
        if self.ended.len() <= word {
            self.ended.resize(word + 1, 0);
        }
        self.ended[word] |= 1 << (rank % 32);
        match end {
            End::Ok => self.ok += 1,
            End::Failed => self.failed += 1,
            End::Cancelled => self.cancelled += 1,
        }
    }
}

/// Of which array a job is part.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ArrayOf {
    /// The array's id.
    pub parent: JobId,
    /// The job's index in the array.
    pub index: u32,
}

/// A change to an array's record, or to a job that waits for others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArrayChange {
    /// Allows the records of the jobs with a rank below `to` to be created.
    Open {
        /// The new number of opened jobs.
        to: u32,
    },
    /// Some jobs of the array have ended, as their own records say.
    Ended {
        /// The rank of each job, and how it ended.
        ranks: Vec<(u32, End)>,
        /// When that was seen.
        at: WallTime,
    },
    /// A job that this one waits for has ended as it should.
    Met {
        /// The dependency's position in `after`.
        which: u32,
    },
    /// A job that this one waits for has ended in the wrong state, so this job never starts.
    Unmet {
        /// The reason, in words.
        why: String,
        /// When that was seen.
        at: WallTime,
    },
    /// The jobs that are not opened yet will be created at the array's present replicas.
    Rehome,
}

impl JobRecord {
    /// The birth (immutable record header) of an array's job or of a job's group, or none if there is no such rank.
    ///
    /// The sequence number combines the parent's with the rank, under a top bit that no submission gets. Replicas
    /// refuse garbage-collected jobs by one low-water mark for each upper half of the number. That half differs from
    /// array to array, so the marks of other arrays never refuse a job of this array that is created late.
    pub fn child_birth(&self, rank: u32) -> Option<Birth> {
        if rank >= self.children() {
            return None;
        }
        let life = self.birth.sequence >> 32;
        let count = self.birth.sequence & u64::from(u32::MAX);
        if life >= 1 << 20 || count >= 1 << 29 || rank >= 1 << 14 {
            return None;
        }
        let upper = 1 << 31 | count << 2 | life >> 18;
        let lower = (life & 0x3_ffff) << 14 | u64::from(rank);
        let homes = if self.groups.is_some() { self.group_homes() } else { self.element_homes(rank).clone() };
        Some(Birth { sequence: upper << 32 | lower, homes, ..self.birth.clone() })
    }

    /// The first value of an array's job: the same, whoever makes it.
    pub fn child(&self, rank: u32) -> Option<JobRecord> {
        let array = self.spec.array.as_ref()?;
        let birth = self.child_birth(rank)?;
        let index = array.index(rank)?;
        let suffix = format!("-{index}");
        let most = limits::NAME_BYTES_MAX - suffix.len();
        let name: String = self.spec.name.chars().take(most).collect();
        let mut env: BTreeMap<String, String> = self.spec.env.clone();
        let ends = array.ranges.iter().map(|r| (r.from, r.from + (r.len() - 1) * r.step));
        let (least, most) = ends.fold((u32::MAX, 0), |(a, b), (from, to)| (a.min(from), b.max(to)));
        for (name, value) in [
            (ARRAY_INDEX, index.to_string()),
            ("STARLING_ARRAY_COUNT", array.len().to_string()),
            ("STARLING_ARRAY_MIN", least.to_string()),
            ("STARLING_ARRAY_MAX", most.to_string()),
            (ARRAY_ID, self.id().to_string()),
        ] {
            env.insert(name.into(), value);
        }
        // In an array that is awaited index by index, the id of the job with the same index is known only once that job
        // is opened, so the child names the whole array at first. See `dependency.rs`.
        let after = self.spec.options().after_each.into_iter().map(|birth| After { birth, on: On::Ok });
        let mut spec = JobSpec {
            name: name + &suffix,
            env,
            array: None,
            after: after.collect(),
            hold: false,
            ..JobSpec::clone(&self.spec)
        };
        crate::spec::sweep::fill::make_trial(&mut spec, index);
        let mut child = JobRecord::new(birth, spec, self.child_trace(rank), self.submitted_at);
        child.array_of = Some(ArrayOf { parent: self.id(), index });
        Some(child)
    }

    pub(crate) fn child_trace(&self, rank: u32) -> TraceId {
        let mut ctx = digest::Context::new(&digest::SHA256);
        ctx.update(&self.trace.0);
        ctx.update(&rank.to_be_bytes());
        TraceId(ctx.finish().as_ref()[..16].try_into().expect("16 of 32"))
    }

    /// Jobs that this one still waits for, by their place in `after`.
    pub fn waits_for(&self) -> impl Iterator<Item = (u32, &After)> {
        let met = self.after_met;
        (0u32..).zip(&self.spec.after).filter(move |(i, _)| met & (1 << i) == 0)
    }

    pub(crate) fn array_apply(&mut self, change: &ArrayChange) -> Result<(), Refused> {
        let size = self.spec.array.as_ref().map_or(0, ArraySpec::len);
        let at_once = self.spec.array.as_ref().map_or(0, |a| a.at_once);
        match change {
            ArrayChange::Open { to } => {
                if self.cancel.is_some() {
                    return Err(Refused::Cancelled);
                }
                if let Some(why) = &self.held {
                    return Err(Refused::Held(why.clone()));
                }
                if self.waits_for().next().is_some() {
                    return Err(Refused::Held("it waits for other jobs".into()));
                }
                let state = self.array.as_mut().ok_or(Refused::NoArray)?;
                if *to > size || to.saturating_sub(state.done()) > at_once {
                    return Err(Refused::NoArray);
                }
                state.opened = state.opened.max(*to);
                self.state = JobState::Running;
            }
            ArrayChange::Ended { ranks, at } => {
                let state = self.array.as_mut().ok_or(Refused::NoArray)?;
                for (rank, end) in ranks {
                    if *rank < state.opened && !state.has_ended(*rank) {
                        state.end(*rank, *end);
                    }
                }
                self.array_over(*at);
            }
            ArrayChange::Rehome => return self.rehome_elements(),
            ArrayChange::Met { which } => {
                if *which as usize >= self.spec.after.len() {
                    return Err(Refused::NoArray);
                }
                self.after_met |= 1 << which;
                if self.held.is_some() {
                    // The hold remains the job's `reason`.
                    return Ok(());
                }
                let left = self.waits_for().count();
                self.reason = match left {
                    0 => "waits for a cluster".into(),
                    n => format!("waits for {} to end", starling_base::text::count(n, "job")),
                };
            }
            ArrayChange::Unmet { why, at } => {
                if !self.attempts.is_empty() || self.array.as_ref().is_some_and(|a| a.opened > 0) {
                    return Err(Refused::Stale(self.epoch));
                }
                self.finish(JobState::Cancelled, why.clone(), *at);
            }
        }
        if let Some(state) = &self.array
            && !self.state.is_final()
        {
            let done = state.done();
            let opened = state.opened;
            self.reason = format!("{done} of {size} jobs have ended, {} are under way", opened - done);
            if let Some(cancel) = &self.cancel {
                self.reason = format!("cancel asked by {}; {}", cancel.by, self.reason);
            }
        }
        Ok(())
    }

    /// Ends an array whose jobs have all ended, or that is cancelled and has none under way.
    pub(crate) fn array_over(&mut self, at: WallTime) {
        let Some(state) = &self.array else { return };
        let size = self.spec.array.as_ref().map_or(0, ArraySpec::len);
        let ok = state.ok;
        let failed = state.failed;
        let cancelled = state.cancelled;
        if state.done() < size && !(self.cancel.is_some() && state.done() == state.opened) {
            return;
        }
        let mut reason = format!("{ok} of {size} jobs succeeded");
        for (n, word) in [(failed, "failed"), (cancelled, "were cancelled")] {
            if n > 0 {
                reason.push_str(&format!(", {n} {word}"));
            }
        }
        let ends = match &self.cancel {
            Some(cancel) => {
                reason = format!("cancelled by {}: {reason}", cancel.by);
                if ok == size { JobState::Succeeded } else { JobState::Cancelled }
            }
            None if ok == size => JobState::Succeeded,
            None => JobState::Failed,
        };
        self.finish(ends, reason, at);
    }

    pub(crate) fn array_reflects(&self, change: &ArrayChange) -> bool {
        match change {
            ArrayChange::Open { to } => self.array.as_ref().is_some_and(|a| a.opened >= *to),
            ArrayChange::Ended { ranks, .. } => {
                self.array.as_ref().is_some_and(|a| ranks.iter().all(|(rank, _)| a.has_ended(*rank)))
            }
            ArrayChange::Met { which } => self.after_met & (1u64.checked_shl(*which).unwrap_or(0)) != 0,
            ArrayChange::Unmet { .. } => false,
            ArrayChange::Rehome => self.next_children_homes().is_none_or(|homes| homes == self.homes()),
        }
    }
}

#[cfg(test)]
#[path = "array_tests.rs"]
mod tests;
