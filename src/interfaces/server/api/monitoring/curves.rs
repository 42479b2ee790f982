//! Gathers the metrics of all of a job's attempts, and of the jobs that it continues, into one curve for each metric.
//!
//! An attempt's cluster has its reports in full. If that cluster does not send them, the record's copy stands in.

use futures::future::join_all;
use starling_base::{Epoch, JobId, PeerName};
use starling_client::documents::SamplesWithNotices;
use starling_model::monitoring::samples::Samples;
use starling_model::monitoring::samples::curves::Curves;
use starling_model::record::measured::metrics::{self, CopiedAttempt};
use starling_model::{AttemptSummary, JobRecord};

use super::attempt_samples::{SHOWN_WITHIN, promptly};
use crate::api::Api;
use crate::api::record::resolve;

/// How many earlier attempts are asked for their metrics.
const EARLIER_MAX: usize = 32;

/// One attempt's part of a job's curves.
pub struct Stretch {
    /// The attempt's job, which may be an earlier one that this job continues.
    pub job: JobId,
    /// The attempt's number.
    pub epoch: Epoch,
    /// The attempt's cluster, unless its job's record is gone.
    pub cluster: Option<PeerName>,
    /// The attempt's samples, if it has any that are known.
    pub samples: Option<Samples>,
    /// Where `samples` come from.
    pub source: Source,
}

/// Where an attempt's samples come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The attempt's cluster has answered.
    Cluster,
    /// The record's copy stands in, which has only metrics.
    Record,
    /// The attempt's cluster has not answered, and the record has no copy.
    Nowhere,
}

impl Stretch {
    /// The stretch of an attempt whose cluster has given this answer, or none. Reports after `until_ms` are left out.
    pub(super) fn new(
        job: JobId,
        attempt: &AttemptSummary,
        answer: Option<&SamplesWithNotices>,
        copies: &[CopiedAttempt],
        until_ms: Option<u64>,
    ) -> Self {
        let cut = |mut curves: Curves| {
            if let Some(until_ms) = until_ms {
                curves.cut(until_ms);
            }
            curves.to_samples()
        };
        let copy = copies.iter().find(|copy| copy.job == job && copy.epoch == attempt.epoch);
        let (samples, source) = match (answer.and_then(|answer| answer.samples.as_ref()), copy) {
            (Some(sent), _) => {
                let part = until_ms.map(|_| Samples { ignored: sent.ignored, ..cut(Curves::of(sent)) });
                (Some(part.unwrap_or_else(|| sent.clone())), Source::Cluster)
            }
            (None, Some(copy)) => (Some(cut(copy.curves.clone())), Source::Record),
            (None, None) => (None, if answer.is_some() { Source::Cluster } else { Source::Nowhere }),
        };
        Self { job, epoch: attempt.epoch, cluster: Some(attempt.cluster.clone()), samples, source }
    }
}

/// The jobs that this one continues, newest first, each with the time up to which its reports count.
async fn ancestors(api: &Api, record: &JobRecord) -> Vec<(JobRecord, Option<u64>)> {
    let mut jobs: Vec<(JobRecord, Option<u64>)> = Vec::new();
    while jobs.len() < EARLIER_MAX {
        let (child, until) = jobs.last().map_or((record, None), |(job, until)| (job, *until));
        let Some(resumed) = child.spec.options().resumes else { break };
        let until = until.into_iter().chain(metrics::branched_at(child).map(|at| at.0)).min();
        match tokio::time::timeout(SHOWN_WITHIN, resolve::get(api, resumed.birth.id())).await {
            Ok(Ok(job)) => jobs.push((job, until)),
            // The copies that the child has inherited stand in for an expired job.
            _ => break,
        }
    }
    jobs
}

/// The stretches before the job's newest attempt that has run, newest first.
pub(super) async fn earlier(api: &Api, record: &JobRecord) -> Vec<Stretch> {
    if record.attempts.iter().all(|attempt| attempt.started_at.is_none()) {
        return Vec::new();
    }
    let ancestors = ancestors(api, record).await;
    let mut jobs = vec![(record, None)];
    jobs.extend(ancestors.iter().map(|(job, until)| (job, *until)));
    // An earlier job's own copies are finer than those that were inherited from it.
    let copies: Vec<CopiedAttempt> = jobs.iter().rev().flat_map(|(job, _)| metrics::copies(job)).collect();
    let mut reads = Vec::new();
    for &(job, until) in &jobs {
        for attempt in job.attempts.iter().rev().filter(|attempt| attempt.started_at.is_some()) {
            let is_after = until.is_some_and(|until| attempt.placed_at.0 > until);
            let copies = &copies;
            reads.extend((!is_after).then_some(async move {
                let answer = promptly(api, job, attempt).await;
                Stretch::new(job.id(), attempt, answer.as_ref(), copies, until)
            }));
        }
    }
    let mut stretches = join_all(reads.into_iter().skip(1).take(EARLIER_MAX)).await;
    for copy in metrics::copies(record).into_iter().rev() {
        if jobs.iter().all(|(job, _)| job.id() != copy.job) {
            let samples = Some(copy.curves.to_samples());
            let source = Source::Record;
            stretches.push(Stretch { job: copy.job, epoch: copy.epoch, cluster: None, samples, source });
        }
    }
    stretches
}

/// The metrics of stretches, which are given oldest first, as those of one run.
pub fn joined<'a>(stretches: impl IntoIterator<Item = &'a Stretch>) -> Samples {
    let mut whole = Curves::default();
    for samples in stretches.into_iter().filter_map(|stretch| stretch.samples.as_ref()) {
        whole.append(Curves::of(samples));
    }
    whole.to_samples()
}
