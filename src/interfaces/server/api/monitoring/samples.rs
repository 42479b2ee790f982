//! Serves what an attempt has used, and the metrics that its job has reported. The attempt's cluster keeps its samples,
//! and the job's record has a copy of the metrics.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use starling_base::{Epoch, JobId, Span};
use starling_client::documents::{MetricHistory, SamplesDocument, SamplesWithNotices};
use starling_model::monitoring::samples::{Samples, carry_over};
use starling_model::record::measured::metrics;
use starling_model::{AttemptSummary, JobRecord, Outcome};
use starling_protocol::api::AttemptKey;

use super::attempt_samples::{here, is_alive, of, promptly};
use super::curves::{Source, Stretch, earlier, joined};
use crate::api::record::resolve;
use crate::api::request::input::{PathSegment, Q};
use crate::api::{Api, ApiError, ApiResult};

/// The query of a request for samples.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SamplesQuery {
    epoch: Option<u64>,
}

/// `GET /v1/jobs/{id}/samples`
pub async fn get(
    State(api): State<Api>,
    id: PathSegment,
    Q(query): Q<SamplesQuery>,
) -> ApiResult<Json<SamplesWithNotices>> {
    let record = resolve::get(&api, resolve::resolve(&api, &id.0).await?).await?;
    let epoch = query.epoch.map(Epoch);
    let is_asked = |a: &&AttemptSummary| epoch.map_or(a.started_at.is_some(), |epoch| a.epoch == epoch);
    let Some(attempt) = record.attempts.iter().rfind(is_asked) else {
        return of(&api, &record, epoch).await.map(Json);
    };
    if epoch.is_some() {
        return patiently(&api, &record, attempt).await.map(|(document, _)| Json(document));
    }
    let (newest, earlier) = tokio::join!(patiently(&api, &record, attempt), earlier(&api, &record));
    let (document, stretch) = newest?;
    Ok(Json(complete(&record, document, &stretch, &earlier)))
}

/// An attempt's samples. Its cluster is waited for, unless it is down or the record has the attempt's final metrics.
async fn patiently(
    api: &Api,
    record: &JobRecord,
    attempt: &AttemptSummary,
) -> ApiResult<(SamplesWithNotices, Stretch)> {
    let has_ended = attempt.outcome.is_some();
    let answer = if has_usable_copy(record, attempt) && (has_ended || !is_alive(api, attempt)) {
        promptly(api, record, attempt).await.ok_or(ApiError::Internal("samples"))
    } else {
        of(api, record, Some(attempt.epoch)).await
    };
    match answer {
        Ok(document) => with_copy(record, attempt, Some(document)).ok_or(ApiError::Internal("samples")),
        Err(error) => with_copy(record, attempt, None).ok_or(error),
    }
}

/// Whether the record has a copy of the attempt's metrics whose values may be shown as its last ones.
fn has_usable_copy(record: &JobRecord, attempt: &AttemptSummary) -> bool {
    let is_cut_short = attempt.outcome.as_ref().is_none_or(|outcome| *outcome == Outcome::Lost);
    let copies = metrics::copies(record);
    let mut own = copies.iter().filter(|copy| copy.job == record.id() && copy.epoch == attempt.epoch);
    own.any(|copy| copy.is_final || is_cut_short)
}

/// The cluster's answer, for which the record's copy stands in if it has no samples. None if there is neither.
fn with_copy(
    record: &JobRecord,
    attempt: &AttemptSummary,
    answer: Option<SamplesWithNotices>,
) -> Option<(SamplesWithNotices, Stretch)> {
    let copies = if has_usable_copy(record, attempt) { metrics::copies(record) } else { Vec::new() };
    let stretch = Stretch::new(record.id(), attempt, answer.as_ref(), &copies, None);
    if stretch.source != Source::Record {
        return Some((answer?, stretch));
    }
    let sampled = SamplesDocument { epoch: attempt.epoch.0, samples: stretch.samples.clone(), idle: None };
    let mut document = SamplesWithNotices::new(sampled, Vec::new());
    if attempt.outcome.as_ref().is_none_or(|outcome| *outcome == Outcome::Lost) {
        document.metrics_problem = Some(format!(
            "the metrics of attempt {} end at its last checkpoint, because {} did not send them",
            attempt.epoch, attempt.cluster
        ));
    }
    Some((document, stretch))
}

/// All that is known of a job's samples without waiting for a cluster.
pub struct JobSamples {
    /// The answer of `GET /v1/jobs/{id}/samples`, unless the samples of the newest attempt that has run are not known.
    pub newest: Option<SamplesWithNotices>,
    /// The attempts that the job's curves consist of, oldest first.
    pub stretches: Vec<Stretch>,
}

/// The samples of all attempts of a job, and of the jobs that it continues.
pub async fn of_job(api: &Api, record: &JobRecord) -> JobSamples {
    let Some(attempt) = record.attempts.iter().rfind(|attempt| attempt.started_at.is_some()) else {
        return JobSamples { newest: None, stretches: Vec::new() };
    };
    let (answer, mut stretches) = tokio::join!(promptly(api, record, attempt), earlier(api, record));
    let (newest, stretch) = match with_copy(record, attempt, answer) {
        Some((document, stretch)) => (Some(complete(record, document, &stretch, &stretches)), stretch),
        None => (None, Stretch::new(record.id(), attempt, None, &[], None)),
    };
    stretches.reverse();
    stretches.push(stretch);
    JobSamples { newest, stretches }
}

/// The job's metrics as those of one run, with the last values of `GET /v1/jobs/{id}/samples`. None if the samples of
/// its newest attempt are not known.
pub async fn whole(api: &Api, record: &JobRecord) -> Option<Samples> {
    let JobSamples { newest, stretches } = of_job(api, record).await;
    let known = newest?.sampled.samples.unwrap_or_default();
    let mut whole = joined(&stretches);
    whole.metrics.retain(|name, _| known.metrics.contains_key(name));
    whole.ignored = known.ignored;
    Some(whole)
}

/// Adds what the earlier attempts, which are given newest first, have reported to the newest one's document.
fn complete(
    record: &JobRecord,
    document: SamplesWithNotices,
    newest: &Stretch,
    earlier: &[Stretch],
) -> SamplesWithNotices {
    let answer = |stretch: &Stretch| match (stretch.source, &stretch.cluster) {
        (Source::Nowhere, Some(cluster)) => {
            Err(format!("{cluster} did not send those of attempt {}", stretch.epoch))
        }
        _ => Ok(stretch.samples.clone()),
    };
    let mut document = with_earlier(document, earlier.iter().map(answer).collect());
    if earlier.iter().chain([newest]).any(|stretch| stretch.source == Source::Record)
        && let Some(samples) = &mut document.sampled.samples
    {
        // A copy does not say whether values were ignored, but the record knows which last values still stand.
        let standing = metrics::last(record);
        let is_own =
            |name: &String| newest.samples.as_ref().is_some_and(|own| own.metrics.contains_key(name));
        samples.metrics.retain(|name, _| is_own(name) || standing.contains_key(name));
    }
    document.history = MetricHistory::all(&joined(earlier.iter().rev().chain([newest])));
    document
}

/// An earlier attempt's samples, or why they are not known.
type EarlierSamples = Result<Option<Samples>, String>;

/// Adds the metrics of earlier attempts that the newest lacks, going back for as long as no later attempt can have had
/// another value for them.
fn with_earlier(mut document: SamplesWithNotices, earlier: Vec<EarlierSamples>) -> SamplesWithNotices {
    let mut ignored = document.samples.as_ref().map_or(0, |samples| samples.ignored);
    for answer in earlier {
        let own = &mut document.sampled.samples;
        let is_new = |name: &String| own.as_ref().is_none_or(|own| !own.metrics.contains_key(name));
        let problem = match answer {
            Ok(None) => continue,
            Ok(Some(samples)) if !samples.metrics.keys().any(is_new) => {
                ignored = ignored.max(samples.ignored);
                continue;
            }
            Ok(Some(samples)) if ignored == 0 => {
                ignored = samples.ignored;
                carry_over(
                    own.get_or_insert_with(|| {
                        Samples::new(samples.started_at_ms, Span::millis(samples.step_ms))
                    }),
                    samples,
                );
                continue;
            }
            // A metric that is NaN from an attempt's start has no series there.
            Ok(Some(_)) => "a later attempt has reported values that were ignored".to_owned(),
            Err(why) => why,
        };
        document.metrics_problem =
            Some(format!("metrics of earlier attempts may be missing, because {problem}"));
        break;
    }
    document
}

/// `GET /v1/local/jobs/{id}/samples`
pub async fn local(
    State(api): State<Api>,
    id: PathSegment,
    Q(query): Q<SamplesQuery>,
) -> ApiResult<Json<SamplesWithNotices>> {
    let job: JobId = id.0.parse().map_err(|e: starling_base::IdError| ApiError::BadRequest(e.to_string()))?;
    let epoch = query
        .epoch
        .map(Epoch)
        .ok_or_else(|| ApiError::BadRequest("the parameter epoch is required".into()))?;
    if !api.sees_all_here() {
        // This read fails with "not found" if the job belongs to a tenant that the caller does not see.
        resolve::get(&api, job).await?;
    }
    here(&api, AttemptKey { job, epoch }, true).await.map(Json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_carried_over_unless_a_later_attempt_may_have_replaced_it() {
        let attempt = |line: &str| {
            let mut samples = Samples::new(0, Span::secs(1));
            samples.report(Span::ZERO, line);
            if line == "down" { Err(line.to_owned()) } else { Ok((!line.is_empty()).then_some(samples)) }
        };
        for (lines, loss, is_doubtful) in [
            (["", "step=2", "loss=3"], Some(3.0), false),
            (["step=3", "loss=2", "loss=3"], Some(2.0), false),
            (["", "loss=2 loss=nan", "loss=3"], None, false),
            (["loss=nan", "", "loss=3"], None, true),
            (["", "down", "loss=3"], None, true),
        ] {
            let [newest, earlier @ ..] = lines.map(attempt);
            let newest = SamplesDocument { epoch: 3, samples: newest.unwrap(), idle: None };
            let all = with_earlier(SamplesWithNotices::new(newest, Vec::new()), earlier.into());
            let found = all.samples.as_ref().and_then(|samples| samples.metrics.get("loss")?.newest());
            assert_eq!((found, all.metrics_problem.is_some()), (loss, is_doubtful), "{lines:?}");
        }
    }
}
