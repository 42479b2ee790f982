//! Renders `GET /tenants` and `GET /tenants/{name}`: each tenant's quota and what it uses of it.

use std::collections::BTreeSet;

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use starling_base::{Bytes, CompactCollect, PeerName};
use starling_client::documents::{AmountDocument, TenantDocument};
use starling_model::JobState;
use starling_model::input::words;
use starling_model::users::ALL_TENANTS;
use starling_server::api::request::input::PathSegment;
use starling_server::api::{self, Api, ApiError, escape};
use starling_server::memory::listing::{self, Listing};
use starling_server::memory::usage::{self, TenantUsage, Usage};

use super::usage_history::week_of;
use crate::html::{self, UNKNOWN, ago, cell, cut, gauge, number, panel, remark, tenths};
use crate::layout::{Page, answer};
use crate::notices::isolated;

const ROWS_MAX: usize = 500;
const NO_LIMIT: &str = "no limit";

/// The list.
pub async fn tenants(State(api): State<Api>) -> Response {
    let page = async {
        let (quotas, usage, jobs) = tokio::join!(
            api::quotas::tenants::list(State(api.clone())),
            usage::of_caller(&api),
            listing::unfinished(&api)
        );
        let quotas = quotas?.0.tenants;
        let with_jobs = jobs.iter().flat_map(|list| &list.jobs).map(|job| &job.tenant);
        let limited = quotas.iter().filter(|quota| quota.limits.is_some() || quota.storage.is_some());
        let own = api.principal().tenants.iter().filter(|tenant| *tenant != ALL_TENANTS);
        let names =
            limited.map(|quota| &quota.tenant).chain(usage.tenants.keys()).chain(with_jobs).chain(own);
        let names: BTreeSet<&String> = names.compact_collect();
        let columns = [
            ("Tenant", ""),
            ("Use of the GPU quota", "opt"),
            ("GPUs", "n"),
            ("Quota", "n"),
            ("Jobs running", "n opt"),
            ("Jobs pending", "n opt"),
            ("Use of the storage quota", "opt"),
            ("Storage", "n"),
            ("Quota", "n"),
        ];
        let rows = html! {
            @for name in names.iter().take(ROWS_MAX) {
                @let quota = quotas.iter().find(|quota| quota.tenant == **name);
                (row(name, quota, &usage.tenants.get(*name).cloned().unwrap_or_default(), jobs.as_deref()))
            }
        };
        let table = html! {
            @if names.is_empty() && !api.sees_shared(ALL_TENANTS) { (remark("You do not belong to any tenant.")) }
            @else if names.is_empty() { (remark("No tenant has a quota, an unfinished job or a dataset.")) }
            @else { (html::table(&columns, rows)) (html::and_more(names.len().saturating_sub(ROWS_MAX) as u64)) }
        };
        let body = html! {
            div.head { h1 { "Tenants" } }
            (isolated(&api))
            (gaps(&usage))
            (panel("Quota and usage", html! { "counted " (ago(usage.age_ms)) }, table))
        };
        Ok(Page { title: "Tenants".into(), live: "tick", body })
    };
    answer(&api, "/tenants", page.await)
}

fn row(name: &str, quota: Option<&TenantDocument>, usage: &TenantUsage, jobs: Option<&Listing>) -> Markup {
    let (gpus, storage) = limits(quota);
    let running = usage.running();
    html! {
        tr data-key={ "t-" (name) } data-href={ "/tenants/" (escape(name)) } {
            th.tight scope="row" { (html::tenant_link(name)) }
            td.opt { (gauge(usage.held_milli() as f64 / 1e3, gpus.map(|n| n as f64), "quota")) }
            (html::gpus_cell(usage.held_milli()))
            td.n.zero[gpus.is_none()] { (gpus.map_or_else(|| NO_LIMIT.into(), number)) }
            td.n.opt { (number(running.attempts)) }
            td.n.opt { (pending(name, jobs)) }
            td.opt { (gauge(usage.storage.0 as f64, storage.map(|n| n as f64), "quota")) }
            td.n { (usage.storage) }
            td.n.zero[storage.is_none()] { (storage.map_or_else(|| NO_LIMIT.into(), |n| Bytes(n).to_string())) }
        }
    }
}

/// The limits of GPUs and of bytes of storage.
fn limits(quota: Option<&TenantDocument>) -> (Option<u64>, Option<u64>) {
    (quota.and_then(|q| q.limits.as_ref()?.gpus), quota.and_then(|q| Some(q.storage.as_ref()?.limit_bytes)))
}

fn pending(tenant: &str, jobs: Option<&Listing>) -> String {
    let Some(list) = jobs else { return UNKNOWN.into() };
    let waiting = list.jobs.iter().filter(|job| job.tenant == tenant && job.state == JobState::Pending);
    number(waiting.count() as u64) + if list.capped.contains(&JobState::Pending) { "+" } else { "" }
}

fn gaps(usage: &Usage) -> Markup {
    html! {
        @if !usage.unanswered.is_empty() {
            div.notice.warn { "GPUs in use are not counted for " (html::names(&usage.unanswered)) ", which did not respond." }
        }
        @if !usage.has_all_datasets {
            div.notice.warn { "Some datasets cannot be read at the moment, so more may be stored than is shown." }
        }
    }
}

/// One tenant.
pub async fn tenant(State(api): State<Api>, name: Result<PathSegment, ApiError>) -> Response {
    let page = async {
        let name = name?.0;
        if !words::name(&name) || !api.sees_shared(&name) {
            return Err(ApiError::NotFound("tenant of this name among yours".into()));
        }
        let (quota, all, jobs, week) = tokio::join!(
            quota_of(&api, &name),
            usage::of_caller(&api),
            listing::unfinished(&api),
            week_of(&api, &name)
        );
        let quota = quota?;
        let usage = all.tenants.get(&name).cloned().unwrap_or_default();
        let takes_turns = api::quotas::tenants::takes_turns(&api, &name).await?;
        let counted = html! { "counted " (ago(all.age_ms)) };
        let body = html! {
            div.head { h1 { "Tenant " (cut(&name, 80)) } }
            (isolated(&api))
            (gaps(&all))
            (oversized(&name, quota.as_ref(), jobs.as_deref()))
            (tiles(&name, quota.as_ref(), &usage, jobs.as_deref(), week))
            div.pair {
                (panel("Quota", &counted, resources(quota.as_ref(), &usage, takes_turns)))
                (panel("Clusters", &counted, clusters(quota.as_ref(), &usage)))
            }
        };
        Ok(Page { title: format!("Tenant {name}"), live: "tick", body })
    };
    answer(&api, "/tenants", page.await)
}

/// The quota with each cluster's report. Without a majority of its replicas, it is the quota as this peer last saw it.
async fn quota_of(api: &Api, name: &str) -> Result<Option<TenantDocument>, ApiError> {
    let known = api::quotas::tenants::list(State(api.clone())).await?.0.tenants;
    let Some(known) = known.into_iter().find(|quota| quota.tenant == name) else { return Ok(None) };
    let fresh = api::quotas::tenants::show(State(api.clone()), PathSegment(name.to_owned()));
    let fresh = tokio::time::timeout(std::time::Duration::from_secs(5), fresh).await;
    Ok(Some(fresh.ok().and_then(Result::ok).map_or(known, |fresh| fresh.0)))
}

/// Warns of pending jobs that need more GPUs than a lowered quota allows. Such jobs are queued nowhere, so no cluster
/// reports them as waiting.
fn oversized(name: &str, quota: Option<&TenantDocument>, jobs: Option<&Listing>) -> Markup {
    let limits = quota.and_then(|quota| quota.limits.as_ref());
    let lent = limits.and_then(|limits| Some(limits.guaranteed.saturating_add(limits.borrow?)));
    let most = limits.and_then(|limits| limits.gpus).into_iter().chain(lent).min().unwrap_or(u64::MAX);
    let waiting = jobs
        .iter()
        .flat_map(|list| &list.jobs)
        .filter(|job| job.tenant == name && job.state == JobState::Pending);
    let count = waiting.filter(|job| job.gpus > most).count() as u64;
    html! {
        @if count > 0 {
            div.notice.warn { (html::count(count, "pending job")) " cannot start until the quota is raised above " (html::count(most, "GPU")) "." }
        }
    }
}

fn tiles(
    name: &str,
    quota: Option<&TenantDocument>,
    usage: &TenantUsage,
    jobs: Option<&Listing>,
    week: String,
) -> Markup {
    let (gpus, storage) = limits(quota);
    let jobs_in = |state: &str| format!("/jobs?tenant={}&state={state}", escape(name));
    let tiles = [
        (
            jobs_in("running"),
            html::gpus(usage.held_milli()),
            gpus.map(number),
            match usage.reserved_gpus {
                0 => "GPUs in use".to_owned(),
                idle => format!("GPUs held, {idle} of them reserved and idle"),
            },
        ),
        (jobs_in("running"), number(usage.running().attempts), None, "jobs running".into()),
        (jobs_in("pending"), pending(name, jobs), None, "jobs pending".into()),
        ("/usage".into(), week, None, "GPU-hours in the last 7 days".into()),
        (
            "/datasets".into(),
            usage.storage.to_string(),
            storage.map(|bytes| Bytes(bytes).to_string()),
            format!("stored in {}", html::count(usage.datasets, "dataset")),
        ),
    ];
    html! {
        div.tiles {
            @for (href, value, limit, label) in tiles {
                a.tile href=(href) { b { (value) @if let Some(limit) = limit { " " small { "of " (limit) } } } span { (label) } }
            }
        }
    }
}

fn resources(quota: Option<&TenantDocument>, usage: &TenantUsage, takes_turns: bool) -> Markup {
    let (gpus, storage) = limits(quota);
    let limits = quota.and_then(|quota| quota.limits.as_ref());
    // Clusters count these only for tenants with a quota.
    let reported = |part: fn(&AmountDocument) -> f64| {
        let clusters = quota.map(|quota| &quota.clusters).filter(|clusters| !clusters.is_empty());
        clusters.map(|clusters| clusters.iter().map(|cluster| part(&cluster.used)).sum::<f64>())
    };
    let line = |label: &str, used: Option<f64>, limit: Option<f64>, text: fn(f64) -> String| {
        html! {
            tr data-key=(label) {
                th.tight scope="row" { (label) }
                td { @if let Some(used) = used { (gauge(used, limit, "quota")) } }
                td.n { (used.map_or_else(|| UNKNOWN.into(), text)) }
                td.n.zero[limit.is_none()] { (limit.map_or_else(|| NO_LIMIT.into(), text)) }
            }
        }
    };
    let set_aside = reported(|used| used.gpu_hours).unwrap_or_default();
    let bytes = |n: f64| Bytes(n as u64).to_string();
    let rows = html! {
        (line("GPUs", Some(usage.held_milli() as f64 / 1e3), gpus.map(|n| n as f64), |n| html::gpus((n * 1e3).round() as u64)))
        @if let Some((quota, limits)) = quota.zip(limits) {
            @if limits.gpu_hours.is_some() {
                (line("GPU-hour budget", Some(quota.spent_gpu_hours + set_aside), limits.gpu_hours, tenths))
            }
            (line("CPUs", reported(|used| used.cpus), limits.cpus, tenths))
            (line("Memory", reported(|used| used.memory_bytes as f64), limits.memory_bytes.map(|n| n as f64), bytes))
        }
        (line("Storage", Some(usage.storage.0 as f64), storage.map(|n| n as f64), bytes))
    };
    html! {
        (html::table(&[("Resource", ""), ("Use of the quota", ""), ("Used", "n"), ("Limit", "n")], rows))
        @if let Some(limits) = limits {
            p.soft {
                "The tenant is guaranteed " (html::count(limits.guaranteed, "GPU"))
                @if let Some(borrow) = limits.borrow { ", may borrow " (number(borrow)) " more," }
                " and has a fair-share weight of " (limits.weight) "."
                @if limits.gpu_hours.is_some() {
                    " The budget counts ended attempts since its last reset, and " (tenths(set_aside))
                    " GPU-hours that are set aside for the time limits of running jobs."
                }
            }
        } @else if storage.is_none() {
            p.soft { "This tenant has no quota. An administrator sets one with " code { "starling tenant set" } "." }
        }
        @if takes_turns { p.soft { "The tenant's submitters take turns: whoever holds the least at a cluster goes first there." } }
    }
}

fn clusters(quota: Option<&TenantDocument>, usage: &TenantUsage) -> Markup {
    let reports = quota.map_or(&[][..], |quota| &quota.clusters);
    let involved = reports.iter().filter(|report| report.share.gpus > 0 || report.waits.is_some());
    let names: BTreeSet<&PeerName> =
        involved.map(|report| &report.cluster).chain(usage.clusters.keys()).compact_collect();
    if names.is_empty() {
        return remark("This tenant runs nothing at the moment.");
    }
    let rows = html! {
        @for name in names {
            @let running = usage.clusters.get(name).copied().unwrap_or_default();
            @let waits = reports.iter().find(|report| report.cluster == *name).and_then(|report| report.waits.as_ref());
            tr data-key={ "c-" (name.as_str()) } {
                th.tight scope="row" { (html::cluster_link(name)) }
                (cell(running.attempts)) (html::gpus_cell(running.gpus_milli))
                td.soft { @if let Some(why) = waits { (cut(&html::sentence(why), 200)) } @else { "no" } }
            }
        }
    };
    html::table(&[("Cluster", ""), ("Jobs", "n"), ("GPUs", "n"), ("Waiting for quota", "")], rows)
}
