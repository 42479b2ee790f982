//! The query of a job's page and of a comparison. Every choice on them is in the address, so it lasts through
//! refreshes and can be shared.

use serde::Deserialize;
use starling_client::logs::Source;
use starling_model::JobState;
use starling_model::monitoring::samples::{METRICS_MAX, NAME_MAX};
use starling_server::api::ApiError;
use starling_server::api::views::address;

const SEARCH_CHARS_MAX: usize = 100;
const JOBS_BYTES_MAX: usize = 4_096;
/// A heavier weight would leave nothing of a curve but its mean.
const SMOOTH_MAX: f64 = 0.999;

/// Chooses the logs to show, filters and sorts a table of jobs, and says how to draw curves.
#[derive(Deserialize, Default)]
#[serde(default)]
pub struct JobQuery {
    /// The page's path.
    #[serde(skip)]
    pub(super) path: String,
    /// The jobs to compare, separated by commas.
    pub(super) jobs: String,
    /// One more job to compare.
    pub(super) add: String,
    pub(super) q: String,
    pub(super) attempt: Option<u64>,
    pub(super) rank: Option<u32>,
    pub(super) stream: Option<Source>,
    /// A longer tail, or the lines around each match.
    pub(super) more: bool,
    pub(super) state: Option<JobState>,
    pub(super) sort: String,
    pub(super) page: usize,
    /// The weight of earlier values in the curves' moving average.
    pub(super) smooth: f64,
    /// The metrics with a logarithmic axis, separated by commas.
    pub(super) log: String,
}

impl JobQuery {
    pub(super) fn check(&self) -> Result<(), ApiError> {
        let problem = if self.q.chars().count() > SEARCH_CHARS_MAX {
            format!("the search is longer than {SEARCH_CHARS_MAX} characters; shorten it")
        } else if !(0.0..=SMOOTH_MAX).contains(&self.smooth) {
            format!("smooth must be a number from 0 to {SMOOTH_MAX}")
        } else if self.jobs.len() > JOBS_BYTES_MAX {
            "the list of jobs is too long; select fewer".to_owned()
        } else if self.log.len() > METRICS_MAX * (NAME_MAX + 1) {
            format!("log is too long; name at most {METRICS_MAX} metrics")
        } else {
            return crate::check_filters(&[&self.sort, &self.add]);
        };
        Err(ApiError::BadRequest(problem))
    }

    /// Every choice that differs from its default.
    pub(super) fn choices(&self) -> Vec<(&'static str, String)> {
        let all = [
            ("jobs", Some(self.jobs.clone())),
            ("q", Some(self.q.clone())),
            ("attempt", self.attempt.map(|attempt| attempt.to_string())),
            ("rank", self.rank.map(|rank| rank.to_string())),
            ("stream", self.stream.map(|stream| stream.as_str().to_owned())),
            ("more", self.more.then(|| "true".to_owned())),
            ("state", self.state.map(|state| state.as_str().to_owned())),
            ("page", (self.page > 0).then(|| self.page.to_string())),
            ("smooth", (self.smooth > 0.0).then(|| self.smooth.to_string())),
            ("log", Some(self.log.clone())),
            ("sort", Some(self.sort.clone())),
        ];
        all.into_iter()
            .filter_map(|(name, value)| Some((name, value.filter(|value| !value.is_empty())?)))
            .collect()
    }

    /// The address of the same page with some choices changed. An empty value is the default.
    pub(super) fn with(&self, changes: &[(&str, &str)]) -> String {
        let choices = self.choices();
        let mut all: Vec<(&str, &str)> =
            choices.iter().map(|(name, value)| (*name, value.as_str())).collect();
        all.retain(|(name, _)| changes.iter().all(|(changed, _)| changed != name));
        all.extend_from_slice(changes);
        // A comma needs no escape in a query, and lists read better without.
        address(&self.path, &all).replace("%2C", ",")
    }

    pub(super) fn is_logarithmic(&self, metric: &str) -> bool {
        self.log.split(',').any(|name| name == metric)
    }

    /// The address of the same page with the other kind of axis for this metric.
    pub(super) fn with_other_axis(&self, metric: &str) -> String {
        let mut names: Vec<&str> =
            self.log.split(',').filter(|name| !name.is_empty() && *name != metric).collect();
        if !self.is_logarithmic(metric) {
            names.push(metric);
        }
        self.with(&[("log", &names.join(","))])
    }
}
