//! Lists the jobs of an array or the groups of a job, and overlays their curves.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use maud::{Markup, html};
use starling_base::{CompactCollect, CompactSort, JobId};
use starling_client::documents::{ArrayDocument, JobDetails, JobDocument, wall_now};
use starling_model::monitoring::samples::{METRICS_MAX, Samples, number};
use starling_model::spec::sweep::Parameters;
use starling_model::spec::sweep::script::GeneratedScript;
use starling_model::spec_input::without_credentials;
use starling_model::{JobRecord, JobState};
use starling_protocol::api::JobFilter;
use starling_server::api::monitoring::samples;
use starling_server::api::record::resolve;
use starling_server::api::{Api, ApiError};
use starling_server::memory::listing::{self, STATES};

use super::order::{self, Row, SORTED_MAX};
use super::query::JobQuery;
use super::{actions, progress, row};
use crate::chart::{self, CURVES_MAX};
use crate::html::{self, UNKNOWN, cut, panel};
use crate::job::charts::{Run, curves};
use crate::notices::missing_jobs;

/// A longer list that is sorted by a metric does not refresh by itself, because that asks for every job's samples.
const REFRESHED_MAX: usize = 100;
const READ_WITHIN: Duration = Duration::from_secs(2);

async fn read(api: &Api, id: JobId) -> Option<JobRecord> {
    tokio::time::timeout(READ_WITHIN, resolve::get(api, id)).await.ok()?.ok()
}

/// Renders the panels of an array, and says whether they are final. Job lists are cached, so the list of the array's
/// jobs may lag behind the array's own record.
pub(super) async fn of_array(
    api: &Api,
    record: &JobRecord,
    array: &ArrayDocument,
    script: Option<&GeneratedScript>,
    query: &JobQuery,
) -> Result<(Markup, bool), ApiError> {
    let id = record.id();
    let list = listing::jobs(api, JobFilter { array: Some(id), ..JobFilter::default() }).await?;
    let mut all: Vec<(u32, &JobDetails)> =
        list.jobs.iter().filter_map(|job| Some((job.array_of.as_ref()?.index, job))).collect();
    all.compact_sort_by_key(|(index, _)| *index);
    let mut found = Vec::new();
    for &(index, job) in all.iter().filter(|(_, job)| query.state.is_none_or(|state| job.state == state)) {
        // An older peer lists the jobs of a generated script without their parameters.
        let parameters = script.map_or_else(|| job.parameters.clone(), |script| script.trial(index));
        found.push(Row { label: index.to_string(), job, parameters });
    }
    let names = order::parameter_names(&found);
    let unsorted = order::sort(api, &mut found, &names, &query.sort).await;
    let is_costly = query.sort.contains("metric:") && found.len() > REFRESHED_MAX;
    let shown = found.chunks(CURVES_MAX).nth(query.page).unwrap_or_default();
    let link = |state: &str| query.with(&[("state", state), ("page", "")]);
    let (table, charts, has_all) = compared(api, ("Index", "index"), shown, &names, query).await;
    let in_state =
        |state: JobState| all.iter().filter(move |(_, job)| job.state == state).map(|(index, _)| *index);
    let unlisted = u64::from(array.size).saturating_sub(all.len() as u64);
    let body = html! {
        nav.tabs aria-label="Filter by state" {
            a href=(link("")) aria-current=[query.state.is_none().then_some("true")] { "all " b { (all.len()) } }
            @for state in STATES.into_iter().filter(|state| in_state(*state).next().is_some()) {
                a href=(link(state.as_str())) aria-current=[(query.state == Some(state)).then_some("true")] {
                    (html::state(state.as_str())) " " b { (in_state(state).count()) }
                }
            }
            @if array.failed > 0 { (actions::rerun_failed(api, record)) }
        }
        (table)
        (html::pages(query.page, CURVES_MAX, found.len(), |page| query.with(&[("page", &page.to_string())])))
        @if unsorted > 0 {
            p.late {
                "The order leaves out " (html::count(unsorted as u64, "job")) " whose metrics were not fetched. They come last."
                @if found.len() > SORTED_MAX { " Only the first " (html::number(SORTED_MAX as u64)) " are compared." }
            }
        }
        @if is_costly { p.soft data-still { "Sorted by a metric, this many jobs do not refresh by themselves." } }
        @if unlisted > 0 { p.soft { "Not created, or already deleted: " (html::count(unlisted, "job")) "." } }
    };
    let indices = if array.at_once < array.size {
        &array.indices
    } else {
        array.indices.split('%').next().unwrap_or_default()
    };
    let cost = all.iter().filter_map(|(_, job)| job.cost_milli).reduce(u64::saturating_add);
    let note = html! { "indices " (cut(indices, 80))
    @if let Some(cost) = cost { "; these jobs cost " (progress::dollars(cost)) }
    "; updated " (html::ago(list.age_ms())) };
    let is_final = has_all
        && all.iter().all(|(_, job)| job.is_settled())
        && all.len() >= array.succeeded.saturating_add(array.failed) as usize;
    Ok((
        html! { div.slot { (missing_jobs(&list.unanswered)) (charts) } (panel("Jobs", note, body)) },
        is_final && unsorted == 0,
    ))
}

/// Renders the panels of a job's groups, and says whether they are final.
pub(super) async fn of_groups(api: &Api, job: &JobDetails, query: &JobQuery) -> (Markup, bool) {
    let records = join_all(job.groups.iter().map(|group| read(api, group.id))).await;
    let describe = |record: &JobRecord| JobDetails::new(JobDocument::new(record, false), record);
    let groups: Vec<_> = job
        .groups
        .iter()
        .zip(&records)
        .map(|(group, record)| (group, record.as_ref().map(describe)))
        .collect();
    let mut shown = Vec::new();
    for (group, job) in &groups {
        shown.extend(job.as_ref().map(|job| Row {
            label: cut(&group.name, 32),
            job,
            parameters: Parameters::new(),
        }));
    }
    order::sort(api, &mut shown, &[], &query.sort).await;
    let (table, charts, has_all) = compared(api, ("Group", "index"), &shown, &[], query).await;
    let body = html! {
        (table)
        @for (group, _) in groups.iter().filter(|(_, job)| job.is_none()) {
            p.soft {
                "The group " (cut(&group.name, 64))
                @if group.cluster.is_some() { " cannot be read at the moment." } @else { " has not been placed." }
            }
        }
    };
    let is_final = has_all && shown.iter().all(|row| row.job.done);
    (html! { div.slot { (charts) } (panel("Groups", "each has its own logs and outputs", body)) }, is_final)
}

/// A job's metrics over all of its attempts, or none if they cannot be fetched.
pub(super) async fn sampled(api: &Api, job: &JobDetails) -> Option<Samples> {
    if job.attempts.iter().all(|attempt| attempt.started_at_ms.is_none()) {
        return Some(Samples::default());
    }
    samples::whole(api, &read(api, job.id).await?).await
}

/// A parameter's value, unless it looks like a credential.
fn parameter_text(name: &str, value: &str) -> String {
    let assignment = format!("{name}={value}");
    if without_credentials(&assignment) == assignment { cut(value, 32) } else { "(hidden)".into() }
}

/// A table of jobs with a column for each of the `parameters`, their curves, and whether all samples could be fetched.
/// The first column has the labels, under this heading and sorting key.
pub(super) async fn compared(
    api: &Api,
    (heading, key): (&str, &str),
    jobs: &[Row<'_>],
    parameters: &[String],
    query: &JobQuery,
) -> (Markup, Markup, bool) {
    let fetched = join_all(jobs.iter().map(|row| sampled(api, row.job))).await;
    let missing = fetched.iter().filter(|samples| samples.is_none()).count() as u64;
    let mut runs = Vec::new();
    for (row, samples) in jobs.iter().zip(fetched) {
        let mut name = row.label.clone();
        for (n, (parameter, value)) in row.parameters.iter().take(order::PARAMETERS_MAX).enumerate() {
            name += &format!(
                "{} {}={}",
                if n == 0 { ":" } else { "" },
                cut(parameter, 32),
                parameter_text(parameter, value)
            );
        }
        runs.push(Run { name, samples: samples.unwrap_or_default() });
    }
    let metrics: BTreeSet<&str> =
        runs.iter().flat_map(|run| run.samples.metrics.keys()).map(String::as_str).compact_collect();
    let metrics: Vec<&str> = metrics.into_iter().take(METRICS_MAX).collect();
    let sorted_by = if query.sort.is_empty() { "index" } else { &query.sort };
    let link = |sort: &str| query.with(&[("page", ""), ("sort", sort)]);
    let column = |title: &str, class: &str, key: &str| {
        if key.is_empty() {
            html! { th scope="col" class=(class) { (title) } }
        } else {
            html::sorting_heading((title, class), key, sorted_by, &link)
        }
    };
    let has_costs = jobs.iter().any(|row| row.job.cost_milli.is_some());
    let headings = html! {
        th {} (column(heading, "", key)) (column("ID", "opt", "")) (column("State", "", ""))
        @for (n, name) in parameters.iter().enumerate() { (column(&cut(name, 32), "", &format!("parameter:{n}"))) }
        @for name in &metrics { (column(name, "n", &format!("metric:{name}"))) }
        (column("Cluster", "opt", "")) (column("Ran", "n opt", "")) @if has_costs { (column("Cost", "n", "")) } (column("Reason", "opt", ""))
    };
    let rows = html! {
        @for (n, (own, run)) in jobs.iter().zip(&runs).enumerate() {
            @let job = own.job;
            tr data-key=(job.id) data-href={ "/jobs/" (job.id) } {
                (row::checkbox(api, job))
                th.tight.label scope="row" {
                    a.name href={ "/jobs/" (job.id) } { (own.label) }
                    @if !run.samples.metrics.is_empty() { " " (chart::swatch(n)) }
                }
                td.tight.opt { span.id.soft { (job.id.short()) } }
                td.tight { (html::job_state(job)) }
                @for name in parameters { td.tight { (parameter_text(name, own.parameter(name).unwrap_or(UNKNOWN))) } }
                @for metric in &metrics {
                    @let last = run.samples.metrics.get(*metric).map(|series| series.newest().unwrap_or(f64::NAN));
                    td.n.fit { (last.map_or_else(|| UNKNOWN.into(), number)) }
                }
                td.tight.opt { (job.listed().cluster.map_or(UNKNOWN, |cluster| cluster.as_str())) }
                td.n.fit.opt { (html::run_time(job, wall_now().0).map_or_else(|| UNKNOWN.into(), html::brief)) }
                @if has_costs { (progress::cost(job)) }
                td.why.opt { (row::reason(job)) }
            }
        }
    };
    let table = html! {
        @if jobs.is_empty() { (html::remark("There are none to show.")) } @else {
            (row::selection(api, false))
            div.scroll { table { thead { tr { (headings) } } tbody { (rows) } } }
        }
        @if missing > 0 { p.late { "The metrics of " (html::count(missing, "job")) " cannot be fetched at the moment." } }
    };
    (table, curves(&runs, false, "one for each row below", query), missing == 0)
}
