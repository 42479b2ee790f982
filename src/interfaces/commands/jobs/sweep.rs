//! The part of `starling jobs --array` and `--sort` that compares jobs by their parameters and reported metrics.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use starling_base::{CompactCollect, CompactSort};
use starling_client::client::escape;
use starling_client::documents::{JobDetails, JobDetailsList, SamplesWithNotices};
use starling_model::JobState;
use starling_model::monitoring::samples;
use starling_model::spec::array::INDICES_MAX;
use starling_os::say;
use tokio::task::JoinSet;

use crate::args::JobsArgs;
use crate::output::{Table, count, fit, naming_people, plain};
use crate::{CommandContext, Failure, names};

/// The size of the pages from which `--sort` reads all jobs.
pub const PAGE: usize = 500;
const ASKED_AT_ONCE: usize = 16;
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// A listed job and its results.
struct Row {
    job: JobDetails,
    /// The last value of each metric, if they could be read.
    metrics: Option<BTreeMap<String, f64>>,
    /// Why some may be missing.
    problem: Option<String>,
}

/// A value to sort by. Numbers come before texts.
#[derive(PartialEq, PartialOrd)]
enum SortKey<'a> {
    Number(f64),
    Text(&'a str),
}

impl Row {
    fn index(&self) -> Option<u32> {
        self.job.array_of.as_ref().map(|of| of.index)
    }

    fn metric(&self, name: &str) -> Option<f64> {
        self.metrics.as_ref()?.get(name).copied()
    }

    fn sort_key(&self, name: &str) -> Option<SortKey<'_>> {
        let Some(text) = self.job.parameters.get(name) else {
            return self.metric(name).map(SortKey::Number);
        };
        let number = text.parse().ok().filter(|number: &f64| !number.is_nan());
        Some(number.map_or(SortKey::Text(text), SortKey::Number))
    }
}

/// The jobs of a list, in its order, with what they are compared by.
#[derive(Default)]
pub struct Comparison {
    rows: Vec<Row>,
    is_array: bool,
    is_sorted: bool,
}

/// Reads what `--array` and `--sort` compare. With `--sort`, the first page at `path` becomes the first jobs of all
/// pages in that order.
pub async fn compare(
    ctx: &CommandContext,
    path: &str,
    list: &mut JobDetailsList,
    args: &JobsArgs,
) -> Result<Comparison, Failure> {
    if args.array.is_none() && args.sort.is_none() {
        return Ok(Comparison::default());
    }
    if args.sort.is_some() {
        read_all_pages(ctx, path, list).await?;
    }
    if args.array.is_some() {
        follow_resumed(ctx, &mut list.jobs).await;
    }
    let rows = list.jobs.iter().map(|job| Row { job: job.clone(), metrics: None, problem: None }).collect();
    let mut comparison = Comparison { rows, is_array: args.array.is_some(), is_sorted: false };
    let Some(key) = &args.sort else {
        comparison.read_metrics(ctx).await;
        return Ok(comparison);
    };
    let name = key.strip_prefix('-').unwrap_or(key);
    // A parameter decides which jobs are shown before any cluster is asked.
    let is_parameter = comparison.parameter_names().contains(name);
    if !is_parameter {
        comparison.read_metrics(ctx).await;
    }
    comparison.sort(name, key.starts_with('-'))?;
    list.truncated = comparison.rows.len() > args.limit;
    comparison.rows.truncate(args.limit);
    if is_parameter {
        comparison.read_metrics(ctx).await;
    }
    list.jobs = comparison.rows.iter().map(|row| row.job.clone()).collect();
    Ok(comparison)
}

async fn read_all_pages(ctx: &CommandContext, path: &str, list: &mut JobDetailsList) -> Result<(), Failure> {
    while let Some(cursor) = list.next.take() {
        let page: JobDetailsList = ctx.client.get(&format!("{path}&before={}", escape(&cursor))).await?;
        list.jobs.extend(page.jobs);
        list.next = page.next;
        list.unanswered.extend(page.unanswered);
        if list.jobs.len() > INDICES_MAX {
            let text = format!("more than {INDICES_MAX} jobs match, which are too many to sort");
            return Err(Failure::usage(text, "narrow the list with --array, --name or --since"));
        }
    }
    list.unanswered.compact_sort();
    list.unanswered.dedup();
    Ok(())
}

/// Replaces each resumed job of an array by the one that stands for it. A newer peer has done so already, unless it ran
/// out of time.
async fn follow_resumed(ctx: &CommandContext, jobs: &mut [JobDetails]) {
    let mut resumed: Vec<&mut JobDetails> = jobs.iter_mut().filter(|job| job.resumed_as.is_some()).collect();
    for batch in resumed.chunks_mut(ASKED_AT_ONCE) {
        let mut requests = JoinSet::new();
        for (position, job) in batch.iter().enumerate() {
            let ctx = ctx.clone();
            let job = JobDetails::clone(job);
            requests.spawn(async move { (position, names::follow(&ctx, job).await.ok()) });
        }
        for (position, answer) in requests.join_all().await {
            let job = &mut *batch[position];
            let Some(mut successor) = answer else {
                say!("starling: warning: the job that continues {} could not be read", job.id.short());
                continue;
            };
            if successor.id != job.id {
                successor.array_of = job.array_of.take();
                successor.replaces = Some(job.id);
                *job = successor;
            }
        }
    }
}

impl Comparison {
    async fn read_metrics(&mut self, ctx: &CommandContext) {
        let cluster =
            |row: &Row| Some(row.job.attempts.iter().rfind(|a| a.started_at_ms.is_some())?.cluster.clone());
        let mut started: Vec<&mut Row> = Vec::new();
        for row in &mut self.rows {
            let recorded = &row.job.metrics;
            row.metrics = (!recorded.is_empty()).then(|| recorded.0.clone());
            // The record has an ended job's last values. Only its cluster has the newest of a job that runs.
            let is_final = row.job.done && row.metrics.is_some();
            if !is_final && cluster(row).is_some() {
                started.push(row);
            }
        }
        // A cluster that is down costs one timeout, and not one for each of its jobs.
        let mut silent = BTreeSet::new();
        for batch in started.chunks_mut(ASKED_AT_ONCE) {
            let mut requests = JoinSet::new();
            for (position, row) in batch.iter().enumerate() {
                if silent.contains(&cluster(row)) {
                    continue;
                }
                let ctx = ctx.clone();
                let path = format!("/v1/jobs/{}/samples", row.job.id);
                requests.spawn(async move {
                    let request = ctx.client.get::<SamplesWithNotices>(&path);
                    (position, tokio::time::timeout(ANSWER_WITHIN, request).await)
                });
            }
            for (position, answer) in requests.join_all().await {
                let row = &mut *batch[position];
                match answer {
                    Ok(Ok(document)) => {
                        let all = document.sampled.samples.into_iter().flat_map(|samples| samples.metrics);
                        let last = all.filter_map(|(name, series)| Some((name, series.newest()?)));
                        row.metrics = Some(last.compact_collect());
                        row.problem = document.metrics_problem;
                    }
                    Ok(Err(_)) => {}
                    Err(_) => silent.extend([cluster(row)]),
                }
            }
        }
        let unread = started.iter().filter(|row| row.metrics.is_none()).count();
        if unread > 0 {
            say!("starling: warning: the metrics of {} could not be read", count(unread, "job"));
        }
        self.say_problems();
    }

    /// Says why a job lacks metrics that others have.
    fn say_problems(&self) {
        let expected = self.metric_names().len().max(1);
        for row in &self.rows {
            if let Some(problem) = &row.problem
                && row.metrics.as_ref().is_some_and(|own| own.len() < expected)
            {
                let job = row.index().map_or_else(|| row.job.id.short(), |index| format!("index {index}"));
                say!("starling: warning: {job}: {}", plain(problem));
            }
        }
    }

    fn parameter_names(&self) -> BTreeSet<&str> {
        self.rows.iter().flat_map(|row| row.job.parameters.keys()).map(String::as_str).compact_collect()
    }

    fn metric_names(&self) -> BTreeSet<&str> {
        let all = self.rows.iter().filter_map(|row| row.metrics.as_ref());
        all.flat_map(BTreeMap::keys).map(String::as_str).compact_collect()
    }

    /// Jobs without the value come last, in either direction. By a metric, failed jobs come just before them, because one
    /// that crashed at its first step may have the best value.
    fn sort(&mut self, name: &str, is_descending: bool) -> Result<(), Failure> {
        let known: Vec<&str> = self.parameter_names().union(&self.metric_names()).copied().collect();
        if !known.contains(&name) && !self.rows.is_empty() {
            let hint = if known.is_empty() {
                "none of them has reported a metric so far; --array ID lists the trials of a sweep".into()
            } else {
                format!("sort by one of these: {}", plain(&known.join(", ")))
            };
            let text = format!("none of these jobs has a metric or parameter named {}", plain(name));
            return Err(Failure::usage(text, hint));
        }
        let has_failed =
            |row: &Row| row.job.state == JobState::Failed && !row.job.parameters.contains_key(name);
        self.rows.compact_sort_by(|a, b| {
            let order = match (a.sort_key(name), b.sort_key(name)) {
                (Some(_), Some(_)) if has_failed(a) != has_failed(b) => has_failed(a).cmp(&has_failed(b)),
                (Some(a), Some(b)) if is_descending => b.partial_cmp(&a).unwrap_or(Ordering::Equal),
                (Some(a), Some(b)) => a.partial_cmp(&b).unwrap_or(Ordering::Equal),
                (a, b) => a.is_none().cmp(&b.is_none()),
            };
            order.then(a.index().cmp(&b.index()))
        });
        self.is_sorted = true;
        Ok(())
    }

    /// A row for each job, unless there is nothing to compare. `where_and_how_long` gives a job's cluster and run time.
    pub fn table(
        &self,
        ctx: &CommandContext,
        where_and_how_long: impl Fn(&JobDetails) -> [String; 2],
    ) -> Option<String> {
        let parameters = self.parameter_names();
        let metrics = self.metric_names();
        if parameters.is_empty() && metrics.is_empty() {
            return None;
        }
        let titles: Vec<String> = parameters.iter().chain(&metrics).map(|name| fit(name, 24)).collect();
        let mut headings =
            if self.is_array { vec!["INDEX", "ID", "STATE"] } else { vec!["ID", "NAME", "STATE"] };
        headings.extend(titles.iter().map(String::as_str));
        headings.extend(["CLUSTER", "RUNTIME", "REASON"]);
        let mut table = Table::new(ctx.style, &headings)
            .optional(&["REASON", "RUNTIME", "CLUSTER"])
            .one_line(&["REASON"]);
        let mut rows: Vec<&Row> = self.rows.iter().collect();
        if !self.is_sorted {
            rows.compact_sort_by_key(|row| row.index());
        }
        let dash = || "-".to_owned();
        for row in rows {
            let job = &row.job;
            let mut cells = if self.is_array {
                vec![row.index().map_or_else(dash, |index| index.to_string()), job.id.short()]
            } else {
                vec![job.id.short(), fit(&job.name, 32)]
            };
            cells.push(
                ctx.style.state(job.state_word()) + if job.no_majority && !job.done { "?" } else { "" },
            );
            for name in &parameters {
                cells.push(job.parameters.get(*name).map_or_else(dash, |value| fit(value, 32)));
            }
            cells.extend(metrics.iter().map(|name| row.metric(name).map_or_else(dash, samples::number)));
            cells.extend(where_and_how_long(job));
            cells.push(naming_people(ctx, &job.summary()));
            table.row(cells);
        }
        Some(table.render())
    }

    /// Gives each job of the list's document the metrics that were read.
    pub fn add_to(&self, document: &mut Value) {
        for (position, row) in self.rows.iter().enumerate() {
            if let Some(metrics) = &row.metrics {
                document["jobs"][position]["metrics"] = json!(metrics);
            }
        }
    }
}
