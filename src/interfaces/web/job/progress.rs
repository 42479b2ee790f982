//! The cells that say how a job is doing: its last metrics, its time left, its cost and its size.

use maud::{Markup, html};
use starling_base::{Bytes, CompactSort};
use starling_client::documents::{JobDetails, usd};
use starling_model::JobState;
use starling_model::monitoring::samples::{STEP, number};
use starling_server::api::Api;

use super::parts::sampled;
use crate::html::{self, UNKNOWN, cut};

/// The metrics that fit a cell. Its tooltip has all.
const METRICS_SHOWN: usize = 2;

/// A job's last metrics. A record has them only as of the newest checkpoint, so a running job's cluster is asked.
pub(crate) async fn metrics(api: &Api, job: &JobDetails) -> Markup {
    let is_running = job.state == JobState::Running;
    let current = if is_running { sampled(api, job).await } else { None };
    let mut all: Vec<(&str, f64)> = match &current {
        Some(samples) => samples
            .metrics
            .iter()
            .map(|(name, series)| (name.as_str(), series.newest().unwrap_or(f64::NAN)))
            .collect(),
        None => job.metrics.iter().map(|(name, value)| (name.as_str(), *value)).collect(),
    };
    // Most trainings are judged by a loss, and a step alone says least.
    all.compact_sort_by_key(|(name, _)| (!name.contains("loss"), *name == STEP, *name));
    let whole: Vec<String> = all.iter().map(|(name, value)| format!("{name} {}", number(*value))).collect();
    html! {
        td.metrics.unknown[all.is_empty()] title=[(!all.is_empty()).then(|| whole.join(", "))] {
            @for (name, value) in all.iter().take(METRICS_SHOWN) {
                span { span.soft { (cut(name, 20)) } " " span.late[value.is_nan()] { (brief(*value)) } } " "
            }
            @if all.is_empty() { (UNKNOWN) } @else if is_running && current.is_none() { span.soft { "(earlier)" } }
        }
    }
}

/// A value with four significant digits, unless it is whole.
fn brief(value: f64) -> String {
    if value.fract() == 0.0 { number(value) } else { number(format!("{value:.3e}").parse().unwrap_or(value)) }
}

/// How long a running attempt has until its time limit.
pub(crate) fn time_left(job: &JobDetails, now_ms: u64) -> Markup {
    html! {
        @if let Some(at) = job.deadline_at_ms {
            td.n.fit.late[at <= now_ms] data-after=" left" { (html::brief(at.saturating_sub(now_ms))) }
        } @else {
            td.n.fit.unknown { @if let Some(limit) = job.time_limit_ms && !job.done { (html::brief(limit)) " limit" } @else { (UNKNOWN) } }
        }
    }
}

/// The size of a job's files. An array's own record counts only its code.
pub(crate) fn stored(job: &JobDetails) -> Markup {
    let bytes = if job.array.is_some() || !job.groups.is_empty() { None } else { job.stored_bytes };
    html! { td.n.fit.opt.unknown[bytes.is_none()] { @if let Some(bytes) = bytes { (Bytes(bytes)) } @else { (UNKNOWN) } } }
}

/// A cost in thousandths of a US dollar.
pub(super) fn dollars(milli: u64) -> String {
    format!("${}", usd(milli))
}

/// What a job has cost so far.
pub(crate) fn cost(job: &JobDetails) -> Markup {
    html! { td.n.fit.unknown[job.cost_milli.is_none()] { (job.cost_milli.map_or_else(|| UNKNOWN.into(), dollars)) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_short_unless_it_is_whole() {
        assert_eq!([0.123_456, 123_456.0, f64::NAN].map(brief), ["0.1235", "123456", "NaN"]);
    }
}
