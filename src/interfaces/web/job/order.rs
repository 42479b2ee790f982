//! Sorts the jobs of an array or a comparison by a parameter, or by the last value of a metric.

use std::time::Duration;

use futures::{StreamExt, stream};
use starling_base::CompactSort;
use starling_client::documents::JobDetails;
use starling_model::spec::sweep::Parameters;
use starling_server::api::Api;

use super::parts::sampled;

/// Parameters that have a column.
pub(super) const PARAMETERS_MAX: usize = 12;
/// Each job's metrics are fetched from its cluster, so only so many are compared.
pub(super) const SORTED_MAX: usize = 1_000;
const FETCHED_AT_ONCE: usize = 32;
const FETCHED_WITHIN: Duration = Duration::from_secs(15);

/// A job in a table that compares jobs.
#[derive(Clone)]
pub(super) struct Row<'a> {
    /// What the table and the legend call it.
    pub label: String,
    pub job: &'a JobDetails,
    pub parameters: Parameters,
}

impl Row<'_> {
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters.get(name).map(String::as_str)
    }
}

/// The parameters that have a column, in the order in which they first appear.
pub(super) fn parameter_names(rows: &[Row]) -> Vec<String> {
    let mut names = Vec::new();
    for name in rows.iter().flat_map(|row| row.parameters.keys()) {
        if names.len() < PARAMETERS_MAX && !names.contains(name) {
            names.push(name.clone());
        }
    }
    names
}

/// Sorts by `name`, `metric:NAME` or `parameter:POSITION`, downwards after a `-`. Jobs without a value come last.
/// Returns for how many jobs the metric could not be fetched.
pub(super) async fn sort(api: &Api, jobs: &mut Vec<Row<'_>>, names: &[String], by: &str) -> usize {
    let (key, is_down) = by.strip_prefix('-').map_or((by, false), |key| (key, true));
    if key == "name" {
        jobs.compact_sort_by(|a, b| a.label.cmp(&b.label));
    }
    if is_down && !key.contains(':') {
        jobs.reverse();
    }
    let mut values: Vec<(Option<f64>, Option<&str>)> = vec![(None, None); jobs.len()];
    let mut unknown = 0;
    if let Some(metric) = key.strip_prefix("metric:") {
        let mut fetches = Vec::new();
        for (n, row) in jobs.iter().enumerate().take(SORTED_MAX) {
            fetches.push(last_value(api, n, row.job, metric));
        }
        let fetches = stream::iter(fetches).buffer_unordered(FETCHED_AT_ONCE);
        let mut fetches = Box::pin(fetches.take_until(tokio::time::sleep(FETCHED_WITHIN)));
        unknown = jobs.len();
        while let Some(fetched) = fetches.next().await {
            if let Some((n, value)) = fetched {
                values[n].0 = value;
                unknown -= 1;
            }
        }
    } else if let Some(position) = key.strip_prefix("parameter:").and_then(|n| n.parse::<usize>().ok()) {
        for (value, row) in values.iter_mut().zip(jobs.iter()) {
            let text = names.get(position).and_then(|name| row.parameter(name));
            *value = (text.and_then(|text| text.parse().ok()), text);
        }
    }
    let mut order: Vec<usize> = (0..jobs.len()).collect();
    order.compact_sort_by(|&m, &n| {
        let a = values[m];
        let b = values[n];
        let within = a.0.unwrap_or(0.0).total_cmp(&b.0.unwrap_or(0.0)).then(a.1.cmp(&b.1));
        a.0.is_none()
            .cmp(&b.0.is_none())
            .then(if is_down { within.reverse() } else { within })
            .then(m.cmp(&n))
    });
    *jobs = order.into_iter().map(|n| jobs[n].clone()).collect();
    unknown
}

async fn last_value(api: &Api, n: usize, job: &JobDetails, metric: &str) -> Option<(usize, Option<f64>)> {
    Some((n, sampled(api, job).await?.metrics.get(metric).and_then(|series| series.newest())))
}
