//! Schedules the job coordinator's reconciliation passes ("looks") over its jobs.
//!
//! The caller takes one due job at a time, so it can bound the work of a step. Running jobs come before waiting ones.
//! In a long queue of equal jobs only the first few are "awake". The others ("dormant") have no entry here.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use starling_base::{Instant, JobId};

use crate::register::acceptor::Acceptor;

/// A walk over jobs in the order of their ids. It holds the last one visited, and is `None` when no walk is under way.
type Walk = Option<Option<JobId>>;

/// The schedule of either the running or the waiting jobs.
#[derive(Debug, Default)]
struct Tier {
    /// The time of each job's next look, if one is scheduled.
    jobs: BTreeMap<JobId, Option<Instant>>,
    due: BTreeSet<(Instant, JobId)>,
    walk: Walk,
}

impl Tier {
    fn set(&mut self, job: JobId, at: Option<Instant>) {
        if let Some(Some(old)) = self.jobs.insert(job, at) {
            self.due.remove(&(old, job));
        }
        self.due.extend(at.map(|at| (at, job)));
    }

    fn remove(&mut self, job: &JobId) -> Option<Option<Instant>> {
        let at = self.jobs.remove(job)?;
        if let Some(at) = at {
            self.due.remove(&(at, *job));
        }
        Some(at)
    }

    fn next(&mut self, now: Instant) -> Option<JobId> {
        if let Some(last) = self.walk {
            let from = last.map_or(Unbounded, Excluded);
            self.walk = self.jobs.range((from, Unbounded)).next().map(|(job, _)| Some(*job));
        }
        let due = || self.due.first().filter(|(at, _)| *at <= now).map(|(_, job)| *job);
        let job = self.walk.flatten().or_else(due)?;
        self.set(job, None);
        Some(job)
    }
}

/// When each job that is awake is looked at next.
#[derive(Debug, Default)]
pub(crate) struct Agenda {
    running: Tier,
    waiting: Tier,
    /// The walk over the waiting jobs on the disk, after a start.
    loading: Walk,
}

impl Agenda {
    /// Schedules a look, unless an earlier one is scheduled.
    pub fn look_at(&mut self, job: JobId, at: Instant) {
        let tier = if self.running.jobs.contains_key(&job) { &mut self.running } else { &mut self.waiting };
        if tier.jobs.get(&job).copied().flatten().is_none_or(|old| at < old) {
            tier.set(job, Some(at));
        }
    }

    /// Moves a job to the running or the waiting tier, without changing the time of its next look.
    pub fn set_running(&mut self, job: JobId, running: bool) {
        let (from, to) = if running {
            (&mut self.waiting, &mut self.running)
        } else {
            (&mut self.running, &mut self.waiting)
        };
        match from.remove(&job) {
            Some(at) => to.set(job, at),
            None => _ = to.jobs.entry(job).or_default(),
        }
    }

    pub fn remove(&mut self, job: &JobId) {
        self.running.remove(job);
        self.waiting.remove(job);
    }

    pub fn running_count(&self) -> u64 {
        self.running.jobs.len() as u64
    }

    /// Schedules a look at every running job.
    pub fn look_at_running(&mut self) {
        self.running.walk = Some(None);
    }

    /// Schedules a look at every waiting job that is awake.
    pub fn look_at_waiting(&mut self) {
        self.waiting.walk = Some(None);
    }

    /// Schedules a look at every waiting job on the disk, for whenever nothing else is due.
    pub fn load(&mut self) {
        self.loading = Some(None);
    }

    pub fn is_loading(&self) -> bool {
        self.loading.is_some()
    }

    /// Takes the most urgent look that is due.
    pub fn next(&mut self, now: Instant, acceptor: &Acceptor) -> Option<JobId> {
        self.running.next(now).or_else(|| self.waiting.next(now)).or_else(|| {
            self.loading = acceptor.waiting_after(self.loading?).next().map(Some);
            self.loading.flatten()
        })
    }

    /// When the next look is due.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        let walks = self.running.walk.or(self.waiting.walk).or(self.loading).map(|_| now);
        let due = [&self.running, &self.waiting].map(|tier| tier.due.first().map(|(at, _)| *at));
        due.into_iter().chain([walks]).flatten().min()
    }

    /// The number of scheduled looks.
    #[cfg(test)]
    pub fn scheduled(&self) -> usize {
        self.running.due.len() + self.waiting.due.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn running_jobs_come_first_and_a_look_is_never_put_off() {
        let mut agenda = Agenda::default();
        let acceptor = Acceptor::default();
        let job = |n| JobId([n; 20]);
        for n in 1..=4 {
            agenda.look_at(job(n), Instant(n.into()));
        }
        agenda.look_at(job(1), Instant(50));
        agenda.set_running(job(4), true);
        assert_eq!(agenda.deadline(Instant(0)), Some(Instant(1)));
        let all = |agenda: &mut Agenda, now| -> Vec<JobId> {
            std::iter::from_fn(|| agenda.next(Instant(now), &acceptor)).collect()
        };
        assert_eq!(all(&mut agenda, 1), [job(1)]);
        agenda.remove(&job(2));
        agenda.look_at_waiting();
        agenda.look_at_running();
        assert_eq!(agenda.deadline(Instant(2)), Some(Instant(2)));
        assert_eq!(all(&mut agenda, 2), [job(4), job(1), job(3)]);
        assert_eq!(agenda.deadline(Instant(2)), None);
    }
}
