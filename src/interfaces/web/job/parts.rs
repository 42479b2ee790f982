//! Lists the jobs of an array or the groups of a job, and overlays their curves.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use maud::{Markup, html};
use starling_base::{CompactCollect, CompactSort, JobId};
use starling_client::documents::{ArrayDocument, JobDetails, JobDocument, wall_now};
use starling_model::monitoring::samples::{METRICS_MAX, Samples, number};
use starling_model::{JobRecord, JobState};
use starling_protocol::api::JobFilter;
use starling_server::api::monitoring::samples;
use starling_server::api::record::resolve;
use starling_server::api::views::address;
use starling_server::api::{Api, ApiError};
use starling_server::memory::listing::{self, STATES};

use super::order::{self, SORTED_MAX};
use super::sweep::Sweep;
use super::{JobQuery, actions};
use crate::chart::{self, CURVES_MAX};
use crate::html::{self, UNKNOWN, cut, panel};
use crate::job::charts::{Run, curves};
use crate::notices::missing_jobs;

/// Parameters that have a column.
const PARAMETERS_MAX: usize = 12;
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
    sweep: &Sweep,
    query: &JobQuery,
) -> Result<(Markup, bool), ApiError> {
    let id = record.id();
    let list = listing::jobs(api, JobFilter { array: Some(id), ..JobFilter::default() }).await?;
    let mut all: Vec<(u32, &JobDetails)> =
        list.jobs.iter().filter_map(|job| Some((job.array_of.as_ref()?.index, job))).collect();
    all.compact_sort_by_key(|(index, _)| *index);
    let mut found: Vec<_> =
        all.iter().copied().filter(|(_, job)| query.state.is_none_or(|state| job.state == state)).collect();
    let unsorted = order::sort(api, &mut found, sweep, &query.sort).await;
    let is_costly = query.sort.contains("metric:") && found.len() > REFRESHED_MAX;
    let shown = found.iter().skip(query.page.saturating_mul(CURVES_MAX)).take(CURVES_MAX);
    let shown: Vec<_> = shown.map(|(index, job)| (index.to_string(), *job)).collect();
    let link = |state: Option<JobState>, sort: &str, page: &str| {
        address(
            &format!("/jobs/{id}"),
            &[("state", state.map_or("", |state| state.as_str())), ("sort", sort), ("page", page)],
        )
    };
    let sorted = |sort: &str| link(query.state, sort, "");
    let sorting: Sorting = (if query.sort.is_empty() { "index" } else { &query.sort }, &sorted);
    let (table, charts, has_all) = compared(api, "Index", &shown, sweep, Some(sorting)).await;
    let in_state =
        |state: JobState| all.iter().filter(move |(_, job)| job.state == state).map(|(index, _)| *index);
    let unlisted = u64::from(array.size).saturating_sub(all.len() as u64);
    let body = html! {
        nav.tabs aria-label="Filter by state" {
            a href=(link(None, &query.sort, "")) aria-current=[query.state.is_none().then_some("true")] { "all " b { (all.len()) } }
            @for state in STATES.into_iter().filter(|state| in_state(*state).next().is_some()) {
                a href=(link(Some(state), &query.sort, "")) aria-current=[(query.state == Some(state)).then_some("true")] {
                    (html::state(state.as_str())) " " b { (in_state(state).count()) }
                }
            }
            @if array.failed > 0 { (actions::rerun_failed(api, record)) }
        }
        (table)
        (html::pages(query.page, CURVES_MAX, found.len(), |page| link(query.state, &query.sort, &page.to_string())))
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
    let note = html! { "indices " (cut(indices, 80)) "; updated " (html::ago(list.age_ms())) };
    let is_final = has_all
        && all.iter().all(|(_, job)| job.is_settled())
        && all.len() >= array.succeeded.saturating_add(array.failed) as usize;
    Ok((
        html! { div.slot { (missing_jobs(&list.unanswered)) (charts) } (panel("Jobs", note, body)) },
        is_final && unsorted == 0,
    ))
}

/// Renders the panels of a job's groups, and says whether they are final.
pub(super) async fn of_groups(api: &Api, job: &JobDetails) -> (Markup, bool) {
    let records = join_all(job.groups.iter().map(|group| read(api, group.id))).await;
    let describe = |record: &JobRecord| JobDetails::new(JobDocument::new(record, false), record);
    let groups: Vec<_> = job
        .groups
        .iter()
        .zip(&records)
        .map(|(group, record)| (group, record.as_ref().map(describe)))
        .collect();
    let shown: Vec<_> =
        groups.iter().filter_map(|(group, job)| Some((group.name.clone(), job.as_ref()?))).collect();
    let (table, charts, has_all) = compared(api, "Group", &shown, &Sweep::default(), None).await;
    let body = html! {
        (table)
        @for (group, _) in groups.iter().filter(|(_, job)| job.is_none()) {
            p.soft {
                "The group " (cut(&group.name, 64))
                @if group.cluster.is_some() { " cannot be read at the moment." } @else { " has not been placed." }
            }
        }
    };
    let is_final = has_all && shown.iter().all(|(_, job)| job.done);
    (html! { div.slot { (charts) } (panel("Groups", "each has its own logs and outputs", body)) }, is_final)
}

/// A job's metrics over all of its attempts, or none if they cannot be fetched.
pub(super) async fn sampled(api: &Api, job: &JobDetails) -> Option<Samples> {
    if job.attempts.iter().all(|attempt| attempt.started_at_ms.is_none()) {
        return Some(Samples::default());
    }
    samples::whole(api, &read(api, job.id).await?).await
}

/// The key by which a table is sorted, and the address for another.
type Sorting<'a> = (&'a str, &'a (dyn Fn(&str) -> String + Sync));

/// A table of named jobs, their curves, and whether all samples could be fetched.
async fn compared(
    api: &Api,
    heading: &str,
    jobs: &[(String, &JobDetails)],
    sweep: &Sweep,
    sorting: Option<Sorting<'_>>,
) -> (Markup, Markup, bool) {
    let fetched = join_all(jobs.iter().map(|(_, job)| sampled(api, job))).await;
    let missing = fetched.iter().filter(|samples| samples.is_none()).count() as u64;
    let parameters = &sweep.names[..sweep.names.len().min(PARAMETERS_MAX)];
    let value = |job: &JobDetails, position: usize| {
        cut(job.array_of.as_ref().and_then(|of| sweep.value(of.index, position)).unwrap_or(UNKNOWN), 32)
    };
    let runs: Vec<Run> = std::iter::zip(jobs, fetched)
        .map(|((name, job), samples)| {
            let values = parameters
                .iter()
                .enumerate()
                .map(|(n, name)| format!(" {}={}", cut(name, 32), value(job, n)));
            let name = format!(
                "{name}{}{}",
                if parameters.is_empty() { "" } else { ":" },
                values.collect::<String>()
            );
            Run { name, samples: samples.unwrap_or_default() }
        })
        .collect();
    let metrics: BTreeSet<&str> =
        runs.iter().flat_map(|run| run.samples.metrics.keys()).map(String::as_str).compact_collect();
    let metrics: Vec<&str> = metrics.into_iter().take(METRICS_MAX).collect();
    let column = |title: &str, class: &str, key: &str| match sorting {
        Some((sorted_by, link)) if !key.is_empty() => {
            html::sorting_heading((title, class), key, sorted_by, link)
        }
        _ => html! { th scope="col" class=(class) { (title) } },
    };
    let headings = html! {
        (column(heading, "", "index")) (column("Job", "", "")) (column("State", "", ""))
        @for (n, name) in parameters.iter().enumerate() { (column(&cut(name, 32), "", &format!("parameter:{n}"))) }
        @for name in &metrics { (column(name, "n", &format!("metric:{name}"))) }
        (column("Cluster", "opt", "")) (column("Ran", "n opt", "")) (column("Reason", "opt", ""))
    };
    let rows = html! {
        @for (n, ((name, job), run)) in jobs.iter().zip(&runs).enumerate() {
            tr data-key=(job.id) data-href={ "/jobs/" (job.id) } {
                th.tight scope="row" { (cut(name, 32)) @if !run.samples.metrics.is_empty() { " " (chart::swatch(n)) } }
                td.tight { (html::job_link(job.id)) }
                td.tight { (html::job_state(job)) }
                @for position in 0..parameters.len() { td.tight { (value(job, position)) } }
                @for metric in &metrics {
                    @let last = run.samples.metrics.get(*metric).map(|series| series.newest().unwrap_or(f64::NAN));
                    td.n.fit { (last.map_or_else(|| UNKNOWN.into(), number)) }
                }
                td.tight.opt { (job.listed().cluster.map_or(UNKNOWN, |cluster| cluster.as_str())) }
                td.n.fit.opt { (html::run_time(job, wall_now().0).map_or_else(|| UNKNOWN.into(), html::brief)) }
                td.why.opt { (cut(&job.summary(), 140)) }
            }
        }
    };
    let table = html! {
        @if jobs.is_empty() { (html::remark("There are none to show.")) } @else { div.scroll { table { thead { tr { (headings) } } tbody { (rows) } } } }
        @if missing > 0 { p.late { "The metrics of " (html::count(missing, "job")) " cannot be fetched at the moment." } }
    };
    (table, curves(&runs, false, "one for each row below"), missing == 0)
}
