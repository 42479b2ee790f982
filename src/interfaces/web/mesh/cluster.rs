//! Renders `GET /clusters` and `GET /clusters/{name}`: a cluster's capacity, its running and waiting jobs, and who uses
//! what.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use starling_base::{Bytes, CompactSort};
use starling_client::documents::{ClusterDocument, HistoryEntry};
use starling_model::report::labels;
use starling_model::report::partition_limits::memory_words;
use starling_model::resources::{drivers, gpu_share, on_demand};
use starling_protocol::api::{InspectReport, Look};
use starling_server::api::monitoring::history;
use starling_server::api::peers::inspect;
use starling_server::api::request::input::PathSegment;
use starling_server::api::{Api, ApiError};
use starling_server::memory::{Gpus, Sample};

use super::overview::utilization;
use crate::html::{self, UNKNOWN, ago, and_more, brief, cell, cut, panel, percent, remark};
use crate::layout::{Page, answer};
use crate::notices::{fetched_now, isolated, own_tenants_only, reachability, reported};

/// Rows of a queue that are shown.
const ROWS_MAX: usize = 200;
/// The most characters that are shown of the reason why a queued job waits.
const WHY_MAX: usize = 200;
/// Events that are shown.
const EVENTS_SHOWN: usize = 20;

/// The list.
pub async fn clusters(State(api): State<Api>) -> Response {
    let list = crate::clusters(&api).await;
    let columns = [
        ("Cluster", ""),
        ("State", ""),
        ("Region", "opt"),
        ("GPUs", ""),
        ("Free", "n"),
        ("Total", "n"),
        ("Running", "n"),
        ("Queued", "n"),
        ("GPU load", "n opt"),
        ("CPU load", "n opt"),
        ("USD per GPU hour", "n opt"),
        ("Backend", "opt"),
        ("Last report", "n"),
    ];
    let table = html::table(&columns, html! { @for c in &list.clusters { (row(c)) } });
    let body = html! {
        h1.hidden { "Clusters" }
        (reachability(&list))
        (panel("Clusters", reported(&list.clusters), html! { (table) (html::gpu_key()) }))
    };
    answer(&api, "/clusters", Ok(Page { title: "Clusters".into(), live: "view tick", body }))
}

pub(crate) fn row(c: &ClusterDocument) -> Markup {
    let gpus = Gpus::of(c);
    let name = c.name.as_str();
    html! {
        tr.gone[c.liveness != "alive"] data-key=(name) data-href={ "/clusters/" (name) } {
            th.tight scope="row" { (html::cluster_link(&c.name)) }
            td.tight { (html::state(html::standing(c))) }
            td.tight.opt { (c.region) }
            td { (html::reported_bar(c)) }
            @for n in [gpus.free, gpus.total(), c.running.into(), c.queued.into()] { (html::reported_cell(c, n)) }
            @for load in [c.gpu_use, c.cpu_use] { td.n.opt { (load.map_or_else(|| UNKNOWN.into(), percent)) } }
            td.n.opt { @if c.age_ms.is_some() { (format!("{:.2}", c.price_usd)) } @else { (UNKNOWN) } }
            td.tight.opt { @if c.witness { "witness" } @else { (c.backend) } " " (c.version.as_deref().unwrap_or_default()) }
            td.n { (html::ago_or_never(c.age_ms)) }
        }
    }
}

/// One cluster.
pub async fn cluster(State(api): State<Api>, name: Result<PathSegment, ApiError>) -> Response {
    let page = async {
        let name = name?.peer()?;
        let list = crate::clusters(&api).await;
        let found = list.clusters.iter().find(|c| c.name == name);
        let c = found.ok_or_else(|| ApiError::NotFound(format!("cluster {name} in this mesh")))?;
        let look = Look { claims: ROWS_MAX, reasons: true };
        let (inside, past) = tokio::join!(
            inspect::report_of(&api, &name, look, inspect::ANSWERS_WITHIN),
            history::of_peer(&api, &name, EVENTS_SHOWN)
        );
        let body = html! {
            (isolated(&api))
            (as_reported(c, &api.memory.samples(), api.governs(&name)))
            @match &inside {
                Ok(report) => { @if !api.governs(&name) { (own_tenants_only(&api)) } (attempts(report)) div.pair.wide { (queue(report)) (tenants(report)) } }
                Err(error) => {
                    div.notice.bad { "This cluster's running and queued jobs cannot be fetched: " (error.to_string()) "." }
                }
            }
            (events(past))
        };
        Ok(Page { title: format!("Cluster {name}"), live: "events view tick", body })
    };
    answer(&api, "/clusters", page.await)
}

/// The panels that come from gossip, and so are shown even when the cluster is unreachable.
pub(crate) fn as_reported(c: &ClusterDocument, samples: &[Sample], may_drain: bool) -> Markup {
    let of = |s: &Sample| s.clusters.get(&c.name).map(|(used, all)| (u64::from(*used), u64::from(*all)));
    html! {
        (heading(c, may_drain))
        div.pair { (details(c)) (utilization(samples, of)) }
        @if !(c.nodes.is_empty() && c.nodes_out.is_empty()) { (nodes(c)) }
        @if !c.reservations.is_empty() { (reservations(c)) }
    }
}

fn events(past: Result<Vec<HistoryEntry>, ApiError>) -> Markup {
    let list = match past {
        Ok(list) if list.is_empty() => remark("There are no events yet."),
        Ok(list) => crate::monitoring::events::table(&list, true),
        Err(error) => remark(&format!("The events cannot be fetched: {error}.")),
    };
    panel("Events", html! { "newest first, by this cluster's clock; " (fetched_now()) }, list)
}

fn heading(c: &ClusterDocument, may_drain: bool) -> Markup {
    let name = c.name.as_str();
    let standing = html::standing(c);
    html! {
        section.panel {
            div.head {
                h1 { (name) }
                span.state.big.(standing) { (standing) }
                span.soft { (c.region) " " (c.zone) }
                span.acts {
                    @if may_drain && !c.witness && c.draining {
                        button type="button" data-act={ "POST /v1/undrain?cluster=" (name) }
                            data-ask={ "Let " (name) " accept jobs again?" } { "Undrain…" }
                    } @else if may_drain && !c.witness {
                        button.danger type="button" data-act={ "POST /v1/drain?cluster=" (name) }
                            data-ask={ "Drain " (name) "?" }
                            data-risk="The cluster stops accepting jobs. Its running jobs are stopped and rescheduled on other clusters."
                            { "Drain…" }
                    }
                }
            }
            p.says {
                @match standing {
                    "alive" => { "This cluster is reachable." }
                    "draining" => { "This cluster accepts no new jobs, and its jobs are rescheduled elsewhere." }
                    _ => { "This cluster is not responding, so the figures below may be out of date." }
                }
                @if let Some(age) = c.age_ms { " Its report last changed " (ago(age)) "." } @else { " It has not reported yet." }
                @if let Some(why) = &c.closed { " " span.late { "It is closed to new jobs: " (why) "." } }
                @if c.isolated { " " span.late { "It reports that it cannot reach any other peer." } }
            }
        }
    }
}

fn details(c: &ClusterDocument) -> Markup {
    if c.age_ms.is_none() {
        return panel(
            "Details",
            "",
            remark("There are no figures because this cluster has not reported yet."),
        );
    }
    let gpus = Gpus::of(c);
    let body = html! {
        (html::gpu_bar(gpus))
        dl.facts {
            dt { "GPUs" }
            dd {
                @if gpus.down > 0 { (gpus.down) " down" } @else {
                    (gpus.used) " used, " (gpus.reserved) " reserved, "
                    @if gpus.unavailable > 0 { (gpus.unavailable) " unavailable, " }
                    @if gpus.degraded > 0 { (gpus.degraded) " degraded, " }
                    (gpus.free) " free of " (gpus.total())
                }
            }
            dt { "Free" } dd { (html::tenths(c.cpus_free_milli as f64 / 1e3)) " CPUs, " (memory_words(Bytes(c.memory_free_bytes), &c.nodes)) " of memory" }
            dt { "Jobs" }
            dd { (c.running) " running, " (c.queued) " queued (requesting " (html::count(c.queued_gpus, "GPU")) ")" }
            dt { "Backend" }
            dd {
                @if c.witness { "none: a witness only stores copies of records" } @else { (c.backend) }
                @if c.declared { ", with virtual nodes" }
            }
            dt { "Container runtime" } dd { (c.container_runtime.as_deref().unwrap_or("none")) }
            @if let Some(text) = c.gpu_sharing_text() { dt { "GPU sharing" } dd { (text) } }
            @if !c.drivers.is_empty() { dt { "Drivers" } dd { (drivers::describe(&c.drivers)) } }
            @if let Some(caps) = starling_model::report::caps::describe(&c.labels) { dt { "Tenant caps" } dd { (caps) } }
            @if !c.volumes.is_empty() { dt { "Volumes" } dd { (c.volumes.join(", ")) } }
            dt { "Price" } dd { (format!("{:.2} USD per GPU hour, PUE {:.2}", c.price_usd, c.pue)) }
            dt { "Version" } dd { (c.version.as_deref().unwrap_or("unknown")) }
            @for (label, load) in [("CPU load", c.cpu_use), ("GPU load", c.gpu_use)] {
                dt { (label) } dd { (load.map_or_else(|| "not measured".into(), percent)) }
            }
            @if !c.labels.is_empty() { dt { "Labels" } dd { @for (key, value) in c.labels.iter().filter(|(key, _)| labels::is_shown(key)) { (key) "=" (value) " " } } }
        }
    };
    panel("Details", reported([c]), body)
}

fn reservations(c: &ClusterDocument) -> Markup {
    let columns = [
        ("Reservation", ""),
        ("Tenant", ""),
        ("GPUs", "n"),
        ("Used", "n"),
        ("Idle", "n"),
        ("Start", ""),
        ("End", ""),
    ];
    let rows = html! {
        @for r in &c.reservations {
            tr data-key=(r.id.short()) {
                th.tight scope="row" { (r.id.short()) @if !r.confirmed { " (unconfirmed)" } }
                td { (r.tenant) }
                td.n { (r.gpus) @if r.short > 0 { " " span.late { "(" (r.short) " unavailable)" } } }
                (cell(r.used.into())) (cell(r.idle.into()))
                td.tight { (html::clock(r.from_ms)) }
                td.tight { (html::clock(r.until_ms)) }
            }
        }
    };
    panel(
        "Reservations",
        reported([c]),
        html! { (html::table(&columns, rows)) (and_more(c.reservations_more.into())) },
    )
}

fn nodes(c: &ClusterDocument) -> Markup {
    let columns = [
        ("Group", ""),
        ("Nodes", "n"),
        ("GPU model", ""),
        ("GPUs per node", "n"),
        ("GPU memory", "n"),
        ("CPUs", "n"),
        ("Memory", "n"),
        ("Source", "opt"),
    ];
    let rows = html! {
        @for n in &c.nodes {
            tr {
                th.tight scope="row" { (n.name) }
                (cell(n.count.into()))
                td.tight { (n.gpu_model.as_deref().unwrap_or("none")) }
                (cell(n.gpus.into()))
                td.n { @if n.gpus > 0 { (n.gpu_memory) } }
                td.n { (format!("{:.0}", n.cpus.0 as f64 / 1e3)) }
                td.n { (memory_words(n.memory, [n])) }
                td.soft.opt { @if on_demand::pool_of(n).is_some() { "started on demand" } @else if n.declared { "declared (virtual)" } @else { "detected" } }
            }
        }
    };
    let out = &c.nodes_out;
    let sets = c.slurm.iter().flat_map(|s| {
        [("Partitions", &s.partitions, s.partitions_more), ("Features", &s.features, s.features_more)]
    });
    let body = html! {
        (html::table(&columns, rows))
        @if !out.nodes.is_empty() {
            p { "These nodes are unavailable:" }
            ul.out { @for node in &out.nodes { li { (node.name) ": " (node.why) } } }
            (and_more(out.more.into()))
        } @else if out.more > 0 {
            p { "Unavailable nodes: " (out.more) }
        }
        @for (title, sets, more) in sets {
            @let named = sets.iter().map(|s| format!("{} ({} of {} up)", s.name, s.up, s.nodes));
            @let named = named.chain((more > 0).then(|| format!("and {more} more"))).collect::<Vec<_>>();
            @if !named.is_empty() { p.soft { (title) ": " (named.join(", ")) } }
        }
    };
    panel(
        "Nodes",
        html! { "identical nodes are grouped (" a href={ "/nodes?cluster=" (c.name.as_str()) } { "list each" } "); " (reported([c])) },
        body,
    )
}

/// A panel with these rows and the number of those that are left out, or with a remark if there are none.
fn listed(title: &str, empty: &str, columns: &[html::Column], rows: Markup, unlisted: u64) -> Markup {
    let body = html! {
        @if rows.0.is_empty() { (remark(empty)) } @else {
            (html::table(columns, rows))
            (and_more(unlisted))
        }
    };
    panel(title, fetched_now(), body)
}

fn attempts(report: &InspectReport) -> Markup {
    let columns = [
        ("Job", ""),
        ("Name", ""),
        ("Tenant", ""),
        ("Phase", ""),
        ("GPUs", "n"),
        ("Attempt", "n"),
        ("Age", "n"),
    ];
    let rows = html! {
        @for a in report.attempts.iter().take(ROWS_MAX) {
            @let class = if a.phase == "running" { "running" } else { "placed" };
            tr data-key={ (a.job) "-" (a.epoch.0) } data-href={ "/jobs/" (a.job) } {
                td.tight { (html::job_link(a.job)) }
                td { (cut(&a.name, 48)) }
                td.tight { (cut(&a.tenant, 24)) }
                td.tight { span.state.(class) { (a.phase) } }
                (html::gpus_cell(gpu_share::milli(a.gpus, a.gpu_share)))
                td.n { (a.epoch.0) }
                td.n { (brief(a.age.as_millis())) }
            }
        }
    };
    listed(
        "Running jobs",
        "No jobs are running here.",
        &columns,
        rows,
        report.attempts.len().saturating_sub(ROWS_MAX) as u64,
    )
}

fn queue(report: &InspectReport) -> Markup {
    let columns = [
        ("#", "n"),
        ("Job", ""),
        ("GPUs", "n"),
        ("Priority", "n"),
        ("Coordinator", "opt"),
        ("Waited", "n"),
        ("Starts in", "n"),
        ("Reason", ""),
    ];
    let rows = html! {
        @for (place, c) in report.queue.iter().enumerate().take(ROWS_MAX) {
            tr data-key={ "q-" (c.job) } data-href={ "/jobs/" (c.job) } {
                td.n { (c.place.unwrap_or(place as u64 + 1)) }
                td.tight { (html::job_link(c.job)) }
                (html::gpus_cell(gpu_share::milli(c.gpus, c.gpu_share)))
                td.n { (c.priority) }
                td.tight.opt { (c.owner.as_str()) }
                td.n { (brief(c.age.as_millis())) }
                td.n { (c.starts_in.map_or_else(|| UNKNOWN.into(), |wait| brief(wait.as_millis()))) }
                td.why {
                    // There is no reason for jobs far back in the queue, or from a peer of an older version.
                    @if !c.why.is_empty() { (cut(&html::sentence(&c.why), WHY_MAX)) }
                    @else if c.granted { "The cluster has offered capacity." }
                    @else { "Not evaluated yet." }
                }
            }
        }
    };
    let total = report.queue_total.unwrap_or(report.queue.len() as u64);
    let unlisted = total.saturating_sub(report.queue.len().min(ROWS_MAX) as u64);
    let empty = match total {
        0 => "No jobs are queued here.".into(),
        _ => format!(
            "The queue holds {}. None of those at its front is of your tenants.",
            html::count(total, "job")
        ),
    };
    listed("Queue", &empty, &columns, rows, unlisted)
}

fn tenants(report: &InspectReport) -> Markup {
    let mut tenants: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for a in &report.attempts {
        let sum = tenants.entry(&a.tenant).or_default();
        sum.0 += 1;
        sum.1 += gpu_share::milli(a.gpus, a.gpu_share);
    }
    let mut order: Vec<_> = tenants.into_iter().collect();
    order.compact_sort_by(|a, b| b.1.1.cmp(&a.1.1).then(a.0.cmp(b.0)));
    let rows = html! {
        @for (tenant, (jobs, gpus)) in order.iter().take(ROWS_MAX) {
            tr { th scope="row" { (html::tenant_link(tenant)) } (cell(*jobs)) (html::gpus_cell(*gpus)) }
        }
    };
    let columns = [("Tenant", ""), ("Jobs", "n"), ("GPUs", "n")];
    listed(
        "Usage by tenant",
        "No tenant is using this cluster.",
        &columns,
        rows,
        order.len().saturating_sub(ROWS_MAX) as u64,
    )
}
