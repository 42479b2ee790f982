//! Chooses the files that an entry such as `job:train@latest` or `job:sweep@min:loss` stands for.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use starling_client::documents::SamplesDocument;
use starling_controllers::datasets::compose::Parts;
use starling_model::datasets::{BYTES_MAX, FILES_MAX};
use starling_model::files::flow::{Class, Flow};
use starling_model::files::holders::may_store;
use starling_model::files::{CheckpointId, Role};
use starling_model::record::files::ResultStatus;
use starling_model::record::files::new_files::status_for_reader;
use starling_model::record::job_input::latest_checkpoint;
use starling_model::record::measured::metrics;
use starling_model::record::resume::is_false_start;
use starling_model::report::View;
use starling_model::spec::job_input::{Chosen, Selection, TRIALS_MAX};
use starling_model::{AttemptSummary, JobRecord, JobState};
use starling_os::task;
use starling_peering::CallError;
use starling_protocol::api::AttemptKey;

use super::job_inputs::RESUMES_MAX;
use crate::api::peers::forward;
use crate::api::record::resolve;
use crate::api::{Api, ApiError, ApiResult};

/// How many trials' records are read at once.
const READS_MAX: usize = 16;
/// How long a cluster may take to send a trial's metrics.
const METRICS_WITHIN: Duration = Duration::from_secs(10);
const NO_OUTPUTS: &str = "has no job that has succeeded and left outputs";

/// What an entry stands for at present. Each reason completes the words "job ID".
#[derive(Debug)]
pub(super) enum Choice {
    Ready(Chosen, Parts),
    /// Only a cluster that may store these candidates may also read the metrics that decide among them.
    Elsewhere(Parts),
    /// The files are still to come.
    Later(String),
    /// There are no such files.
    Never(String),
}

/// Reads what it takes to choose among the files of `source`.
pub(super) async fn choose(api: &Api, source: &JobRecord, selection: &Selection) -> ApiResult<Choice> {
    let id = source.id().short();
    let Some(array) = &source.spec.array else { return Ok(of_job(source, selection)) };
    if selection.awaits().is_none() {
        let why = format!("is an array; name one of its jobs, as job:{id}.INDEX@latest");
        return Ok(Choice::Never(why));
    }
    if array.len() > TRIALS_MAX {
        let why =
            format!("has {} jobs, and at most {TRIALS_MAX} can be read; submit smaller arrays", array.len());
        return Ok(Choice::Never(why));
    }
    if !source.state.is_final() {
        return Ok(Choice::Later("has not ended".into()));
    }
    let reads: Vec<_> = (0..array.len()).map(|rank| trial(api, source, rank)).collect();
    let records: Vec<Option<JobRecord>> =
        futures::stream::iter(reads).buffered(READS_MAX).try_collect().await?;
    let indices = (0..array.len()).filter_map(|rank| array.index(rank));
    of_trials(api, source, indices.zip(records).collect(), selection).await
}

/// The job that stands for a trial: the trial itself, or the last job that has resumed it or run it again.
async fn trial(api: &Api, array: &JobRecord, rank: u32) -> ApiResult<Option<JobRecord>> {
    let is_created = array.array.as_ref().is_some_and(|state| rank < state.opened);
    let (true, Some(birth)) = (is_created, array.child_birth(rank)) else { return Ok(None) };
    let mut job = resolve::existing(api, birth.id()).await?;
    for _ in 0..RESUMES_MAX {
        let Some(next) = job.as_ref().and_then(JobRecord::resumed_as) else { break };
        // A successor that was removed, or that ended before it took anything over, stands for nothing.
        match resolve::existing(api, next).await? {
            Some(next) if !is_false_start(&next) => job = Some(next),
            _ => break,
        }
    }
    Ok(job)
}

fn of_job(job: &JobRecord, selection: &Selection) -> Choice {
    let id = job.id().short();
    if job.groups.is_some() {
        return Choice::Never(format!("has groups; name one of them, as job:{id}.GROUP"));
    }
    match selection {
        Selection::Latest => checkpoint(job, latest_checkpoint(job).map(|(id, _)| id)),
        Selection::Checkpoint(wanted) => checkpoint(job, Some(*wanted)),
        Selection::Outputs => match (job.state, status_for_reader(job), job.files.outputs()) {
            (JobState::Succeeded, ResultStatus::Complete, Some(outputs)) => {
                Choice::Ready(Chosen::Outputs, Parts::Outputs(outputs.clone()))
            }
            (_, ResultStatus::Pending, _) => Choice::Later("has no result yet".into()),
            _ => Choice::Never(format!("has no complete outputs; see `starling job show {id}`")),
        },
        Selection::Succeeded | Selection::Min(_) | Selection::Max(_) => {
            Choice::Never(format!("is not an array, so there is nothing to choose from; write job:{id}"))
        }
    }
}

fn checkpoint(job: &JobRecord, wanted: Option<CheckpointId>) -> Choice {
    let found = wanted.and_then(|id| Some((id, job.files.tree(Role::Checkpoint(id))?)));
    if let Some((id, stored)) = found.filter(|(_, stored)| stored.holders().next().is_some()) {
        return Choice::Ready(Chosen::Checkpoint(id), Parts::Checkpoint(stored.clone()));
    }
    let stored = job.files.checkpoints().filter(|(_, stored)| stored.holders().next().is_some());
    let others: Vec<String> = stored.map(|(id, _)| id.to_string()).collect();
    Choice::Never(
        if let Some(id) = wanted
            && !others.is_empty()
        {
            format!(
                "has no stored checkpoint {id}; it has {}, and @latest names the newest",
                others.join(", ")
            )
        } else if job.spec.checkpointing().is_none() {
            "has no checkpoints that Starling stores; submit it with --checkpoint auto or --checkpoint ./FOLDER".into()
        } else if job.state.is_final() && job.files.checkpointing.saving.is_none() {
            "has ended without a stored checkpoint".into()
        } else {
            format!(
                "has no stored checkpoint yet; try again when `starling job show {}` lists one",
                job.id().short()
            )
        },
    )
}

/// Whether a trial may yet succeed, or store the rest of its result. A cluster that has left the mesh stores nothing.
fn is_unfinished(view: &View, job: &JobRecord) -> bool {
    let may_store = job.attempts.last().is_some_and(|attempt| view.members.contains_key(&attempt.cluster));
    !job.state.is_final()
        || job.state == JobState::Succeeded && status_for_reader(job) == ResultStatus::Pending && may_store
}

async fn of_trials(
    api: &Api,
    array: &JobRecord,
    mut trials: Vec<(u32, Option<JobRecord>)>,
    selection: &Selection,
) -> ApiResult<Choice> {
    let view = api.handle.view();
    let id = array.id().short();
    trials.sort_unstable_by_key(|(index, _)| *index);
    let of = trials.len() as u32;
    let mut succeeded = Vec::new();
    let mut first_failure = None;
    for (index, job) in trials {
        match job {
            Some(job) if is_unfinished(&view, &job) => {
                return Ok(Choice::Later(format!("has no result yet for its index {index}")));
            }
            Some(job)
                if job.state == JobState::Succeeded && status_for_reader(&job) == ResultStatus::Complete =>
            {
                succeeded.push((index, job));
            }
            _ => first_failure = first_failure.or(Some(index)),
        }
    }
    let (metric, sign) = match (selection, first_failure) {
        (Selection::Min(metric), _) => (metric, 1.0),
        (Selection::Max(metric), _) => (metric, -1.0),
        (Selection::Outputs, Some(index)) => {
            return Ok(Choice::Never(format!(
                "has a complete result for only {} of its {of} jobs, and none for {id}.{index}; resume those that \
                 have failed, or read the others with job:{id}@ok",
                succeeded.len()
            )));
        }
        _ => return Ok(all(&succeeded, of)),
    };
    let is_inside =
        view.members.get(&api.name).and_then(|me| may_store(me, &array.spec.placement)) == Some(true);
    let candidates = outputs_of(&succeeded);
    if !is_inside && !metrics::may_hold(array) {
        let has_none = candidates.trees().is_empty();
        return Ok(if has_none { Choice::Never(NO_OUTPUTS.into()) } else { Choice::Elsewhere(candidates) });
    }
    let reads: Vec<_> = succeeded.iter().map(|(_, job)| last_value(api, job, metric)).collect();
    let values: Vec<Option<f64>> = futures::stream::iter(reads).buffered(READS_MAX).try_collect().await?;
    Ok(best(&id, &succeeded, &values, metric, sign))
}

fn outputs_of(trials: &[(u32, JobRecord)]) -> Parts {
    Parts::Trials(trials.iter().map(|(index, job)| (*index, job.files.outputs().cloned())).collect())
}

fn all(succeeded: &[(u32, JobRecord)], of: u32) -> Choice {
    let parts = outputs_of(succeeded);
    let trees = parts.trees();
    let files: u64 = trees.iter().map(|stored| stored.tree.files).sum();
    let bytes: u64 = trees.iter().map(|stored| stored.tree.bytes.0).sum();
    if trees.is_empty() {
        Choice::Never(NO_OUTPUTS.into())
    } else if files > FILES_MAX || bytes > BYTES_MAX {
        Choice::Never(format!(
            "has {files} files and {bytes} bytes of outputs, which is more than a dataset may have"
        ))
    } else {
        Choice::Ready(Chosen::Trials { read: succeeded.len() as u32, of }, parts)
    }
}

/// The trial for which the metric, multiplied by `sign`, is the lowest. The trials are in the order of their indices.
fn best(id: &str, succeeded: &[(u32, JobRecord)], values: &[Option<f64>], metric: &str, sign: f64) -> Choice {
    let mut best: Option<(u32, &JobRecord, f64)> = None;
    for ((index, job), value) in succeeded.iter().zip(values) {
        let Some(value) = *value else { continue };
        if best.is_none_or(|(_, _, known)| sign * value < sign * known) {
            best = Some((*index, job, value));
        }
    }
    let Some((index, job, value)) = best else {
        return Choice::Never(format!(
            "has no job that has succeeded with a finite last value of {metric}; `starling jobs --array {id}` shows \
             their states and metrics"
        ));
    };
    match job.files.outputs() {
        Some(outputs) => {
            let value = if metrics::may_hold(job) { serde_json::Number::from_f64(value) } else { None };
            let chosen = Chosen::Best { index, job: job.id(), metric: metric.into(), value };
            Choice::Ready(chosen, Parts::Outputs(outputs.clone()))
        }
        None => Choice::Never(format!("is best at its index {index}, but job {id}.{index} left no outputs")),
    }
}

/// A trial's last value of a metric, if that is finite. The metrics of a job that is bound to regions are not in its
/// record, so its cluster is asked. If that does not answer, no trial can be called the best.
async fn last_value(api: &Api, job: &JobRecord, metric: &str) -> ApiResult<Option<f64>> {
    if metrics::may_hold(job) {
        return Ok(metrics::last(job).get(metric).copied());
    }
    let is_member = |attempt: &&AttemptSummary| api.handle.view().members.contains_key(&attempt.cluster);
    let Some(attempt) = job.attempts.last().filter(is_member) else { return Ok(None) };
    let key = AttemptKey { job: job.id(), epoch: attempt.epoch };
    let samples = if attempt.cluster == api.name {
        let handle = api.handle.clone();
        task::spawn_blocking(move || handle.samples(key)).await.map_err(|_| ApiError::Internal("samples"))?
    } else {
        let uri = format!("/v1/local/jobs/{}/samples?epoch={}", key.job, key.epoch);
        let request = api.request_to(&attempt.cluster, "GET", uri, Vec::new());
        let flow = Flow::of_job(Class::Start, &job.spec, "samples");
        let answer = async {
            forward::read_answer(api.handle.proxy_within(&attempt.cluster, request, &flow).await?).await
        };
        let late = |_| CallError::Unreachable(attempt.cluster.clone(), api.name.clone());
        let bytes = tokio::time::timeout(METRICS_WITHIN, answer).await.map_err(late)??;
        serde_json::from_slice::<SamplesDocument>(&bytes).map_err(|_| ApiError::Internal("samples"))?.samples
    };
    Ok(samples.and_then(|samples| samples.metrics.get(metric)?.newest()))
}
