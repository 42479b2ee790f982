//! Renders `GET /overview`: capacity, job counts, utilization over time, and the tree of regions and clusters.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use starling_client::documents::{ClusterDocument, ClusterList, wall_now};
use starling_model::JobState;
use starling_server::api::Api;
use starling_server::memory::listing::{self, Listing};
use starling_server::memory::{Gpus, SAMPLE_EVERY, Sample};

use crate::html::{self, UNKNOWN, cell, number, panel, percent};
use crate::layout::{Page, answer};
use crate::monitoring::incidents;
use crate::notices::{reachability, reported};
use crate::{OVERVIEW, clusters};

/// With more clusters than this, node groups are on the clusters' own pages only.
const NODES_SHOWN_UP_TO: usize = 12;

/// The view.
pub async fn overview(State(api): State<Api>) -> Response {
    let jobs = listing::unfinished(&api).await;
    let list = clusters(&api).await;
    let reachable = |s: &Sample| Some((s.gpus.used, s.gpus.total() - s.gpus.down));
    let body = html! {
        h1.hidden { "Overview" }
        (reachability(&list))
        (incidents::banner(&api))
        (tiles(&list, jobs.as_deref(), api.principal().sees_all()))
        div.pair { (models(&list)) (utilization(&api.memory.samples(), reachable)) }
        (tree(&list))
    };
    answer(&api, OVERVIEW, Ok(Page { title: "Overview".into(), live: "view tick", body }))
}

/// The GPUs and the running attempts of some clusters.
fn sums<'a>(clusters: impl IntoIterator<Item = &'a ClusterDocument>) -> (Gpus, u64) {
    let mut gpus = Gpus::default();
    let mut running = 0;
    for c in clusters {
        gpus.plus(Gpus::of(c));
        if c.liveness == "alive" {
            running += u64::from(c.running);
        }
    }
    (gpus, running)
}

fn tiles(list: &ClusterList, jobs: Option<&Listing>, sees_all: bool) -> Markup {
    let (gpus, _) = sums(&list.clusters);
    let alive = list.clusters.iter().filter(|c| c.liveness == "alive").count();
    let in_use = (100 * gpus.used).checked_div(gpus.total() - gpus.down);
    let count = |state: JobState| {
        let Some(list) = jobs else { return UNKNOWN.to_owned() };
        let n = list.jobs.iter().filter(|job| job.state == state && !job.no_majority).count();
        number(n as u64) + if list.capped.contains(&state) { "+" } else { "" }
    };
    let unknown = jobs.map_or(0, |list| list.jobs.iter().filter(|job| job.no_majority).count());
    let tiles = [
        ("/clusters", number(gpus.free), Some(gpus.total()), "GPUs free"),
        (
            "/clusters",
            in_use.map_or_else(|| UNKNOWN.into(), |n| format!("{n} %")),
            None,
            "of reachable GPUs in use",
        ),
        ("/jobs?state=running", count(JobState::Running), None, "jobs running"),
        ("/jobs?state=pending", count(JobState::Pending), None, "jobs pending"),
        ("/clusters", number(alive as u64), Some(list.clusters.len() as u64), "peers alive"),
    ];
    html! {
        div.tiles {
            @for (href, value, total, label) in tiles {
                a.tile href=(href) {
                    b { (value) @if let Some(total) = total { " " small { "of " (number(total)) } } }
                    span { (label) }
                }
            }
        }
        @for (count, what) in [(gpus.unavailable, "Cordoned, failed or switched off: "), (gpus.degraded, "Idle on nodes with a degraded network: ")] {
            @if count > 0 { p.told { a href="/clusters" { (what) (html::count(count, "GPU")) "." } } }
        }
        p.soft.told {
            "Capacity: " (reported(&list.clusters)) @if sees_all { ". Jobs: " } @else { ". Jobs of your tenants: " }
            @if let Some(jobs) = jobs { "counted " (html::ago(jobs.age_ms())) "." } @else { "not counted yet." }
            @if unknown > 0 {
                " " a href="/jobs" { "Not counted: " (html::count(unknown as u64, "job")) " without a majority of record holders." }
            }
        }
    }
}

pub(crate) fn models(list: &ClusterList) -> Markup {
    let mut models: BTreeMap<&str, Gpus> = BTreeMap::new();
    for c in &list.clusters {
        for model in c.gpus.keys() {
            models.entry(model).or_default().add(c, model);
        }
    }
    if models.is_empty() {
        return panel("GPUs by model", "", html::remark("No cluster has reported any GPUs."));
    }
    let columns = [
        ("Model", ""),
        ("Allocation", ""),
        ("Used", "n"),
        ("Reserved", "n"),
        ("Free", "n"),
        ("Unavailable", "n"),
        ("Total", "n"),
    ];
    let rows = html! {
        @for (model, gpus) in &models {
            tr data-key={ "m-" (model) } {
                th.tight scope="row" { (model) }
                td { (html::gpu_bar(*gpus)) }
                @for n in [gpus.used, gpus.reserved, gpus.free, gpus.degraded + gpus.unavailable + gpus.down, gpus.total()] { (cell(n)) }
            }
        }
    };
    let declared = list.clusters.iter().any(|c| c.declared);
    let note = html! { (reported(&list.clusters)) @if declared { "; includes virtual GPUs" } };
    panel("GPUs by model", note, html! { (html::table(&columns, rows)) (html::gpu_key()) })
}

/// A panel that plots GPU use over time. `of` gives a sample's used and total GPUs.
pub(crate) fn utilization(samples: &[Sample], of: impl Fn(&Sample) -> Option<(u64, u64)>) -> Markup {
    let title = "GPUs in use over time";
    let note = format!("sampled by this peer every {} s", SAMPLE_EVERY.as_secs());
    let now = wall_now().0;
    let points: Vec<(u64, f64)> = samples
        .iter()
        .filter_map(|s| {
            of(s).filter(|(_, all)| *all > 0).map(|(used, all)| (s.at_ms, used as f64 / all as f64))
        })
        .collect();
    let (Some(first), Some(last)) = (points.first(), points.last()) else {
        return panel(title, note, html::remark("There are no samples with GPUs yet."));
    };
    let span = now.saturating_sub(first.0).max(60_000);
    let x = |at: u64| 1_000.0 - 1_000.0 * now.saturating_sub(at) as f64 / span as f64;
    let line: String =
        points.iter().map(|(at, share)| format!("{:.0},{:.1} ", x(*at), 100.0 - 100.0 * share)).collect();
    let area = format!("{:.0},100 {line}{:.0},100", x(first.0), x(last.0));
    let latest = match now.saturating_sub(last.0) {
        ..15_000 => format!("{} now", percent(last.1)),
        age => format!("{} at the last sample, {} ago", percent(last.1), html::brief(age)),
    };
    let peak = percent(points.iter().map(|p| p.1).fold(0.0, f64::max));
    let plot = html! {
        div.plot {
            div.y aria-hidden="true" { span { "100 %" } span { "50" } span { "0" } }
            svg viewBox="0 0 1000 100" preserveAspectRatio="none" role="img"
                aria-label={ (title) ": " (latest) ", with a peak of " (peak) } {
                @for y in ["0.5", "50"] { line x1="0" y1=(y) x2="1000" y2=(y) {} }
                polygon.area points=(area) {}
                polyline.stroke points=(line) {}
            }
            div.x { span { (html::brief(span)) " ago" } span { (latest) } }
        }
    };
    panel(title, note, plot)
}

pub(crate) fn tree(list: &ClusterList) -> Markup {
    let mut regions: BTreeMap<&str, Vec<&ClusterDocument>> = BTreeMap::new();
    for c in &list.clusters {
        regions.entry(html::region(c)).or_default().push(c);
    }
    let columns = [
        ("Name", ""),
        ("State", "opt"),
        ("GPUs", ""),
        ("Free", "n"),
        ("Total", "n"),
        ("Running", "n"),
        ("Queued", "n"),
        ("Last report", "n opt"),
    ];
    let all: Vec<&ClusterDocument> = list.clusters.iter().collect();
    let rows = html! {
        (branch(0, "mesh", &html::count(regions.len() as u64, "region"), &all))
        @for (region, clusters) in &regions {
            (branch(1, region, &html::count(clusters.len() as u64, "cluster"), clusters))
            @for c in clusters { (leaf(c, all.len() <= NODES_SHOWN_UP_TO)) }
        }
    };
    panel(
        "Regions and clusters",
        reported(&list.clusters),
        html! { (html::table(&columns, rows)) (html::gpu_key()) },
    )
}

fn branch(level: u8, name: &str, contents: &str, clusters: &[&ClusterDocument]) -> Markup {
    let (gpus, running) = sums(clusters.iter().copied());
    html! {
        tr class={ "l" (level) } data-key={ "t" (level) "-" (name) } {
            th scope="row" { (name) }
            td.opt { (contents) }
            td { (html::gpu_bar(gpus)) }
            (cell(gpus.free)) (cell(gpus.total())) (cell(running))
            // A job queues at several clusters at once, so a sum would count it several times.
            td {}
            td.n.opt { (html::ago_or_never(clusters.iter().filter_map(|c| c.age_ms).max())) }
        }
    }
}

fn leaf(c: &ClusterDocument, with_nodes: bool) -> Markup {
    let gpus = Gpus::of(c);
    let name = c.name.as_str();
    html! {
        tr.l2.gone[c.liveness != "alive"] data-key={ "c-" (name) } data-href={ "/clusters/" (name) } {
            th scope="row" { (html::cluster_link(&c.name)) }
            td.opt { (html::state(html::standing(c))) @if c.witness { " " span.soft { "witness" } } }
            td { (html::reported_bar(c)) }
            @for n in [gpus.free, gpus.total(), c.running.into(), c.queued.into()] { (html::reported_cell(c, n)) }
            td.n.opt { (html::ago_or_never(c.age_ms)) }
        }
        @let nodes = if with_nodes { c.nodes.as_slice() } else { &[] };
        @for node in nodes {
            tr.l3 data-key={ "n-" (name) "-" (node.name) } {
                th scope="row" { (node.name) }
                td.opt { @if node.declared { "virtual" } }
                td {
                    (html::count(node.count.into(), "node"))
                    @if let Some(model) = &node.gpu_model { " with " (node.gpus) " × " (model) } @else { " without GPUs" }
                }
                td {}
                (cell(u64::from(node.gpus) * u64::from(node.count)))
                td {} td {} td.opt {}
            }
        }
    }
}
