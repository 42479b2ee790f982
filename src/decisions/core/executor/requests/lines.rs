//! Tracks the dormant jobs that this cluster's placement requests represent.
//!
//! A coordinator keeps equal waiting jobs in a queue ("line"). It sends requests only for the first few, and says how
//! many dormant jobs follow. Those count in this cluster's queue length and positions. They also keep their turn: once
//! all requests of a line have an offer, the cluster offers nothing more until the coordinator has sent the next ones,
//! which takes a round trip.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Instant, JobId, PeerName, Span};
use starling_protocol::message::Line;
use starling_scheduler::books::Need;
use starling_scheduler::schedule::Request;

/// The cluster waits at most this long for the rest of a line.
const PAUSE_MAX: Span = Span::secs(1);
/// The most lines whose dormant jobs are tracked.
const LINES_MAX: usize = 4_096;

/// A line's coordinator, and the id that this coordinator gave it.
pub(crate) type LineKey = (PeerName, u64);

/// The dormant jobs of one line.
#[derive(Debug)]
struct DormantJobs {
    jobs: u64,
    /// When the first and the last of them began to wait.
    since: (i64, i64),
    /// What each of them asks for.
    request: Request,
    /// The jobs' submitter, if it takes turns with others.
    submitter: Option<String>,
}

impl DormantJobs {
    /// Estimates how many of the jobs began to wait before this time, assuming that they arrived evenly.
    fn older_than(&self, since: i64) -> u64 {
        let (first, last) = self.since;
        let part = since.saturating_sub(first) as f64 / last.saturating_sub(first).max(1) as f64;
        (self.jobs as f64 * part.clamp(0.0, 1.0)) as u64
    }
}

/// When a job began to wait, in microseconds on this cluster's clock.
pub(crate) fn since(now: Instant, waited: Span) -> i64 {
    let signed = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
    signed(now.0).saturating_sub(signed(waited.0))
}

/// The lines that have requests here.
#[derive(Debug, Default)]
pub(crate) struct DormantLines {
    requests: BTreeMap<LineKey, BTreeSet<JobId>>,
    dormant_jobs: BTreeMap<LineKey, DormantJobs>,
    /// The line whose next requests are awaited, and until when.
    pause: Option<(LineKey, Instant)>,
}

impl DormantLines {
    /// Records what a request says of its line. Returns whether the number of dormant jobs has changed.
    pub fn join(
        &mut self,
        coordinator: &PeerName,
        job: JobId,
        line: &Line,
        request: &Request,
        submitter: Option<&str>,
        now: Instant,
    ) -> bool {
        let key = (coordinator.clone(), line.id);
        let new = self.requests.entry(key.clone()).or_default().insert(job);
        if let Some((_, until)) = self.pause.as_mut().filter(|(awaited, _)| new && *awaited == key) {
            *until = now;
        }
        let before = self.dormant_jobs.remove(&key).map_or(0, |rest| rest.jobs);
        let jobs = line.dormant.into();
        if jobs > 0 && self.dormant_jobs.len() < LINES_MAX {
            let since = (since(now, line.first_waited), since(now, line.last_waited));
            let submitter = submitter.map(str::to_owned);
            self.dormant_jobs.insert(key, DormantJobs { jobs, since, request: request.clone(), submitter });
        }
        before != jobs
    }

    pub fn leave(&mut self, key: &LineKey, job: &JobId) {
        if self.requests.get_mut(key).is_some_and(|requests| requests.remove(job) && requests.is_empty()) {
            self.requests.remove(key);
            self.dormant_jobs.remove(key);
        }
    }

    /// The requests of a line, if dormant jobs stand behind them.
    pub fn head(&self, key: &LineKey) -> Option<&BTreeSet<JobId>> {
        if self.dormant_jobs.contains_key(key) { self.requests.get(key) } else { None }
    }

    /// The dormant jobs that directly follow the `nth` request of a line, counted from 1.
    pub fn dormant_behind(&self, key: &LineKey, nth: usize) -> u64 {
        if self.head(key).is_none_or(|head| head.len() != nth) {
            return 0;
        }
        self.dormant_jobs.get(key).map_or(0, |rest| rest.jobs)
    }

    /// Begins to wait for a line's next requests, and returns when the wait ends at the latest.
    pub fn pause(&mut self, key: LineKey, now: Instant) -> Instant {
        self.pause.insert((key, now + PAUSE_MAX)).1
    }

    pub fn is_paused(&self) -> bool {
        self.pause.is_some()
    }

    /// Ends the wait for a line's next requests if it is over. Returns whether it did.
    pub fn resume(&mut self, now: Instant) -> bool {
        self.pause.take_if(|(key, until)| *until <= now || !self.dormant_jobs.contains_key(key)).is_some()
    }

    /// All dormant jobs, and the thousandths of GPUs that they ask for.
    pub fn totals(&self) -> (u64, u64) {
        let each = |rest: &DormantJobs| rest.request.gpus().saturating_mul(rest.request.need.milli.into());
        let gpus = self.dormant_jobs.values().map(|rest| each(rest).saturating_mul(rest.jobs));
        let jobs: u64 = self.dormant_jobs.values().map(|rest| rest.jobs).sum();
        (jobs, gpus.fold(0, u64::saturating_add))
    }

    /// The ranks that dormant jobs ask for, by kind.
    pub fn needs(&self) -> impl Iterator<Item = (&Need, u64)> {
        self.dormant_jobs.values().map(|rest| (&rest.request.need, rest.jobs * u64::from(rest.request.ranks)))
    }

    /// Estimates the dormant jobs ahead of a job, of which `rank` are in its own line. They are the jobs of a higher
    /// priority, the older jobs of its tenant, and up to as many again for each other tenant, since tenants take turns.
    /// Submitters who take turns count among themselves as tenants do.
    pub fn ahead(
        &self,
        own: Option<&LineKey>,
        (tenant, submitter, priority): (&str, Option<&str>, u8),
        since: i64,
        rank: u64,
    ) -> u64 {
        let mut higher = 0;
        let mut older = rank;
        let mut others = BTreeMap::<&str, u64>::new();
        let mut teammates = BTreeMap::<Option<&str>, u64>::new();
        for (_, rest) in self.dormant_jobs.iter().filter(|(key, _)| Some(*key) != own) {
            match rest.request.priority.cmp(&priority) {
                std::cmp::Ordering::Greater => higher += rest.jobs,
                std::cmp::Ordering::Equal if rest.request.tenant == tenant => {
                    if rest.submitter.as_deref() == submitter {
                        older += rest.older_than(since);
                    } else {
                        *teammates.entry(rest.submitter.as_deref()).or_default() += rest.jobs;
                    }
                }
                std::cmp::Ordering::Equal => *others.entry(&rest.request.tenant).or_default() += rest.jobs,
                std::cmp::Ordering::Less => {}
            }
        }
        let older = older + teammates.into_values().map(|jobs| jobs.min(older)).sum::<u64>();
        higher + older + others.into_values().map(|jobs| jobs.min(older)).sum::<u64>()
    }

    /// Like `ahead`, for the last job of a line that has dormant jobs.
    pub fn ahead_of_last(&self, key: &LineKey) -> Option<u64> {
        let DormantJobs { jobs, since, request, submitter } = self.dormant_jobs.get(key)?;
        Some(self.ahead(
            Some(key),
            (&request.tenant, submitter.as_deref(), request.priority),
            since.1,
            jobs - 1,
        ))
    }
}
