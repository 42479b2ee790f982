//! Renders `GET /jobs` and `GET /my-jobs`. The server searches, sorts and paginates the list, so the page stays small for any number of
//! jobs.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use futures::future::join_all;
use maud::{Markup, html};
use serde::Deserialize;
use starling_base::CompactSort;
use starling_client::documents::{JobDetails, wall_now};
use starling_model::JobState;
use starling_model::report::View;
use starling_protocol::api::JobFilter;
use starling_server::api::record::resolve::LIST_MAX;
use starling_server::api::request::input::Q;
use starling_server::api::request::permission::Permission;
use starling_server::api::views::{self, address};
use starling_server::api::{Api, ApiError};
use starling_server::memory::listing::{self, Listing, STATES};

use super::html::{self, cut, number, select};
use super::job::{progress, row};
use super::layout::{Page, answer};
use super::monitoring::incidents;
use super::{MY_JOBS, OVERVIEW, check_filters, notices};

/// Jobs on one page.
const PER_PAGE: usize = 50;
#[derive(Deserialize, Clone, Default)]
#[serde(deny_unknown_fields, default)]
pub struct JobsQuery {
    q: String,
    state: String,
    tenant: String,
    user: String,
    cluster: String,
    sort: String,
    page: usize,
    /// The caller, in the view of its own jobs.
    #[serde(skip)]
    me: Option<String>,
}

impl JobsQuery {
    fn path(&self) -> &'static str {
        if self.me.is_some() { MY_JOBS } else { "/jobs" }
    }

    /// Every filter but the state, because the tabs count all states.
    fn filter(&self) -> JobFilter {
        let given = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        JobFilter {
            tenant: given(&self.tenant),
            user: self.me.clone().or_else(|| given(&self.user)),
            cluster: given(&self.cluster),
            text: given(self.q.trim()),
            ..JobFilter::default()
        }
    }

    /// The address of the same list with one parameter changed. Changing anything but `page` returns to the first page.
    fn with(&self, key: &str, value: &str) -> String {
        let all = [
            ("q", self.q.as_str()),
            ("state", &self.state),
            ("tenant", &self.tenant),
            ("user", &self.user),
            ("cluster", &self.cluster),
            ("sort", &self.sort),
            ("page", ""),
        ];
        address(self.path(), &all.map(|(name, now)| (name, if name == key { value } else { now })))
    }
}

/// The only GPU model that the job can have got at its cluster, or else those that it accepts. A job's record does not
/// name the model that it got.
fn gpu_model(job: &JobDetails, view: &View) -> String {
    let report =
        job.listed().cluster.and_then(|cluster| view.members.get(cluster)?.report.as_ref()?.queue.as_ref());
    let models: Vec<&String> = report.iter().flat_map(|queue| queue.gpus_total.keys()).collect();
    if job.gpus == 0 {
        String::new()
    } else if let [only] = models[..] {
        only.clone()
    } else if job.gpu.is_empty() {
        "any".into()
    } else {
        job.gpu.join(" or ")
    }
}

fn last_cluster(job: &JobDetails) -> &str {
    job.listed().cluster.map_or("", |c| c.as_str())
}

fn sort(jobs: &mut [&JobDetails], by: &str) {
    let (key, down) = by.strip_prefix('-').map_or((by, false), |key| (key, true));
    let now = wall_now().0;
    jobs.compact_sort_by(|a, b| {
        let order = match key {
            "id" => a.id.cmp(&b.id),
            "name" => a.name.cmp(&b.name),
            "state" => a.state.cmp(&b.state),
            "cluster" => last_cluster(a).cmp(last_cluster(b)),
            "tenant" => a.tenant.cmp(&b.tenant),
            "user" => a.submitted_by.cmp(&b.submitted_by),
            "gpus" => a.gpu_amount().total_cmp(&b.gpu_amount()),
            "ran" => html::run_time(a, now).cmp(&html::run_time(b, now)),
            "cost" => a.cost_milli.cmp(&b.cost_milli),
            "stored" => a.stored_bytes.cmp(&b.stored_bytes),
            "tries" => a.epoch.cmp(&b.epoch),
            _ => b.submitted_at_ms.cmp(&a.submitted_at_ms),
        };
        let order = if down { order.reverse() } else { order };
        order.then(b.submitted_at_ms.cmp(&a.submitted_at_ms)).then(a.id.cmp(&b.id))
    });
}

/// How many replicas are left out, by tenant and service.
type FoldedReplicas<'a> = BTreeMap<(&'a str, &'a str), u64>;

/// Keeps one replica of each service: the newest that has not ended, or else the newest. A search lists them all.
fn fold_replicas<'a>(jobs: &mut Vec<&'a JobDetails>) -> FoldedReplicas<'a> {
    let mut folded = FoldedReplicas::new();
    jobs.compact_sort_by_key(|job| (job.state.is_final(), std::cmp::Reverse(job.submitted_at_ms)));
    jobs.retain(|&job| {
        let Some(service) = &job.service else { return true };
        *folded.entry((&job.tenant, service)).and_modify(|more| *more += 1).or_default() == 0
    });
    folded
}

/// The jobs of the caller's tenants.
pub async fn jobs(State(api): State<Api>, query: Result<Q<JobsQuery>, ApiError>) -> Response {
    view(api, query, None).await
}

/// The jobs that the caller submitted.
pub async fn my_jobs(State(api): State<Api>, query: Result<Q<JobsQuery>, ApiError>) -> Response {
    let me = api.principal().name.clone();
    view(api, query, Some(me)).await
}

async fn view(api: Api, query: Result<Q<JobsQuery>, ApiError>, me: Option<String>) -> Response {
    let (menu, title) = if me.is_some() { (MY_JOBS, "My jobs") } else { ("/jobs", "Jobs") };
    let page = async {
        let query = JobsQuery { me, ..query?.0 };
        check_filters(&[&query.q, &query.state, &query.tenant, &query.user, &query.cluster, &query.sort])?;
        let filter = query.filter();
        let all = listing::jobs(&api, JobFilter::default()).await?;
        // A complete list serves every filter. Otherwise a match may be among the jobs that it leaves out.
        let list =
            if all.capped.is_empty() { all.clone() } else { listing::jobs(&api, filter.clone()).await? };
        let found: Vec<&JobDetails> = list.jobs.iter().filter(|j| filter.matches(&j.listed())).collect();
        let in_tab = |state: JobState| query.state.is_empty() || state.as_str() == query.state;
        let mut shown: Vec<&JobDetails> = found.iter().copied().filter(|j| in_tab(j.state)).collect();
        let folded = if query.q.is_empty() { fold_replicas(&mut shown) } else { FoldedReplicas::new() };
        sort(&mut shown, &query.sort);
        let page = shown.chunks(PER_PAGE).nth(query.page).unwrap_or_default();
        let mut fetches = Vec::new();
        if query.me.is_some() {
            for job in page {
                fetches.push(progress::metrics(&api, job));
            }
        }
        let metrics = join_all(fetches).await;
        let unfiltered = filter == JobFilter { user: query.me.clone(), ..JobFilter::default() };
        let body = html! {
            div.head { h1 { (title) } span.soft { "updated " (html::ago(list.age_ms())) } span.acts { (crate::job::submit::link(&api)) } }
            div.slot {
                (notices::isolated(&api))
                @if query.me.is_some() { (incidents::banner(&api)) }
                (notices::missing_jobs(&list.unanswered))
            }
            @if found.is_empty() && unfiltered {
                (first_steps(&api, query.me.is_some(), !all.jobs.is_empty()))
            } @else {
                (tabs(&query, &list, &found))
                section.panel aria-label="Matching jobs" {
                    (search(&query, &all.jobs))
                    @if shown.is_empty() { p { "No jobs match these filters." } } @else { (table(&api, &query, page, &folded, &metrics)) }
                    (html::pages(query.page, PER_PAGE, shown.len(), |page| query.with("page", &page.to_string())))
                }
            }
            @if list.capped.iter().any(|state| in_tab(*state)) {
                p.soft {
                    "Only the newest " (number(LIST_MAX as u64)) " matching jobs in each state are listed and sorted. "
                    "Narrow the filters to find older jobs."
                }
            }
        };
        Ok(Page { title: title.into(), live: "jobs tick", body })
    };
    answer(&api, menu, page.await)
}

/// What stands in place of an empty list.
fn first_steps(api: &Api, is_own: bool, has_others: bool) -> Markup {
    html! {
        section.panel.empty {
            p.says { @if is_own { "You have not submitted any jobs." } @else { "There are no jobs yet." } }
            @if api.allows(Permission::Use) {
                p { "After " code { "starling login" } ", run this in your project's folder, which is uploaded with the job:" }
                pre.command { "starling run --name first --gpus 1 -- python train.py" }
                p { "To get a curve here, let your program print lines like this one:" }
                pre.command { "starling-metrics: step=1 loss=2.31" }
            }
            p.soft {
                @if views::may_submit(api) { "You can also " a href="/submit" { "try an example in the browser" } ". " }
                "See " a href=(OVERVIEW) { "which GPUs are free" }
                @if has_others { ", or " a href="/jobs" { "your colleagues' jobs" } } "."
            }
        }
    }
}

fn tabs(query: &JobsQuery, list: &Listing, found: &[&JobDetails]) -> Markup {
    let tab = |value: &str, label: Markup, n: usize, capped: bool| {
        html! {
            a href=(query.with("state", value)) aria-current=[(query.state == value).then_some("true")] {
                (label) " " b { (number(n as u64)) @if capped { "+" } }
            }
        }
    };
    html! {
        nav.tabs aria-label="Filter by state" {
            (tab("", html! { "all" }, found.len(), !list.capped.is_empty()))
            @for state in STATES {
                @let n = found.iter().filter(|job| job.state == state).count();
                (tab(state.as_str(), html::state(state.as_str()), n, list.capped.contains(&state)))
            }
        }
    }
}

fn search(query: &JobsQuery, jobs: &[JobDetails]) -> Markup {
    html! {
        form.find action=(query.path()) role="search" {
            input type="search" name="q" value=(query.q) aria-label="Search by id, name, tenant, cluster or reason"
                placeholder="Search by id, name, cluster or reason" maxlength="100" autocomplete="off";
            (select("tenant", jobs.iter().map(|job| job.tenant.as_str()), &query.tenant))
            @if query.me.is_none() { (select("user", jobs.iter().filter_map(|job| job.submitted_by.as_deref()), &query.user)) }
            (select("cluster", jobs.iter().map(last_cluster), &query.cluster))
            input type="hidden" name="state" value=(query.state);
            input type="hidden" name="sort" value=(query.sort);
        }
    }
}

/// Whether the caller may act on this job. A cluster's administrator may cancel every job that it sees.
fn may_control(api: &Api, job: &JobDetails) -> bool {
    api.own_cluster().is_some() || api.require_control(&job.tenant).is_ok()
}

/// One page of jobs. Only the caller's own jobs have `metrics`, a cell for each.
fn table(
    api: &Api,
    query: &JobsQuery,
    page: &[&JobDetails],
    folded: &FoldedReplicas,
    metrics: &[Markup],
) -> Markup {
    let now = wall_now().0;
    let view = api.handle.view();
    let sorted_by = if query.sort.is_empty() { "age" } else { &query.sort };
    let link = |sort: &str| query.with("sort", sort);
    let heading =
        |key: &str, title: &str, class: &str| html::sorting_heading((title, class), key, sorted_by, &link);
    // One's own jobs are listed by how they are doing, and everybody's by whose they are.
    let is_own = query.me.is_some();
    html! {
        (row::selection(api, page.iter().any(|job| may_control(api, job))))
        div.scroll { table.rows.jobs {
            thead {
                tr {
                    th {} (heading("name", "Name", "")) (heading("id", "ID", "tight opt")) (heading("state", "State", "tight"))
                    @if is_own {
                        th scope="col" { "Last metrics" } th.n scope="col" { "Time left" }
                        (heading("cost", "Cost", "n")) (heading("stored", "Stored", "n opt"))
                    }
                    (heading("cluster", "Cluster", "tight")) (heading("age", "Age", "n")) (heading("ran", "Ran", "n opt"))
                    @if !is_own {
                        (heading("tenant", "Tenant", "tight opt")) (heading("user", "User", "tight opt"))
                        (heading("gpus", "GPUs", "tight opt")) (heading("tries", "Attempts", "n opt"))
                    }
                    th scope="col" { "Reason" }
                }
            }
            tbody {
                @for (n, job) in page.iter().enumerate() {
                    @let cluster = last_cluster(job);
                    tr data-key=(job.id) data-href={ "/jobs/" (job.id) } {
                        (row::checkbox(api, job))
                        td.title {
                            (row::name(job))
                            @if let Some(service) = job.service.as_deref() {
                                @if let Some(more) = folded.get(&(&job.tenant, service)).filter(|more| **more > 0) {
                                    " " a.soft href=(query.with("q", service)) { "and " (html::count(*more, "more replica")) }
                                }
                            }
                        }
                        td.tight.opt { span.id.soft { (job.id.short()) } }
                        td.tight.status { (html::job_state(job)) }
                        @if let Some(metrics) = metrics.get(n) {
                            (metrics) (progress::time_left(job, now)) (progress::cost(job)) (progress::stored(job))
                        }
                        td.tight.unknown[cluster.is_empty()] { @if cluster.is_empty() { (html::UNKNOWN) } @else { (cluster) } }
                        td.n.fit data-after=" ago" { (html::lasting(now.saturating_sub(job.submitted_at_ms))) }
                        td.n.fit.opt { (html::run_time(job, now).map_or_else(|| html::UNKNOWN.into(), html::brief)) }
                        @if !is_own {
                            td.tight.opt { (cut(&job.tenant, 24)) }
                            td.tight.opt { (html::user(job.submitted_by.as_deref().unwrap_or(html::UNKNOWN), 24)) }
                            td.tight.opt {
                                (job.gpu_share.map_or_else(|| number(job.gpus), |share| share.to_string()))
                                " " span.soft { (cut(&gpu_model(job, &view), 20)) }
                            }
                            td.n.fit.opt { (job.epoch) }
                        }
                        td.why { (row::reason(job)) }
                    }
                }
            }
        } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_thing_changes_and_the_page_begins_again() {
        let query = JobsQuery { q: "a&b".into(), page: 3, sort: "-gpus".into(), ..JobsQuery::default() };
        assert_eq!(query.with("state", "running"), "/jobs?q=a%26b&state=running&sort=-gpus");
        assert_eq!(query.with("page", "4"), "/jobs?q=a%26b&sort=-gpus&page=4");
        assert!(check_filters(&[&"x".repeat(129)]).is_err());
    }
}
