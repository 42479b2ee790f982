//! Renders `GET /datasets` and `GET /datasets/{name}`: the stored datasets, their versions and the clusters that have them.

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use starling_base::Bytes;
use starling_client::documents::{DatasetDocument, DatasetList, JobDocument, VersionDocument, wall_now};
use starling_server::api::request::input::PathSegment;
use starling_server::api::{Api, ApiError, datasets};

use super::html::{self, UNKNOWN, ago, count, cut, panel};
use super::layout::{Page, answer};
use super::notices::{fetched_now, isolated};

/// The list.
pub async fn datasets(State(api): State<Api>) -> Response {
    let page = datasets::list(State(api.clone())).await.map(|list| Page {
        title: "Datasets".into(),
        live: "tick",
        body: html! { div.head { h1 { "Datasets" } } (isolated(&api)) (table(&list.0)) },
    });
    answer(&api, "/datasets", page)
}

/// One dataset.
pub async fn dataset(State(api): State<Api>, name: Result<PathSegment, ApiError>) -> Response {
    let page = async {
        let dataset = datasets::show(State(api.clone()), name?).await?.0;
        let body = html! { (isolated(&api)) (heading(&dataset)) (versions(&dataset)) };
        Ok(Page { title: format!("Dataset {}", dataset.name), live: "tick", body })
    };
    answer(&api, "/datasets", page.await)
}

fn age(version: &VersionDocument) -> Markup {
    ago(wall_now().0.saturating_sub(version.created_at_ms))
}

fn table(list: &DatasetList) -> Markup {
    let columns = [
        ("Dataset", ""),
        ("Tenant", "opt"),
        ("Latest", "n"),
        ("Versions", "n opt"),
        ("Files", "n opt"),
        ("Size", "n"),
        ("Added", "n opt"),
        ("Restricted to", ""),
        ("Clusters", ""),
    ];
    let rows = html! {
        @for dataset in &list.datasets {
            @let newest = dataset.version(None).or(dataset.versions.last());
            @let address = format!("/datasets/{}", dataset.name);
            tr data-key={ "d-" (dataset.name) } data-href=(address) {
                td { a href=(address) { (cut(&dataset.name, 48)) } }
                td.tight.opt { (cut(&dataset.tenant, 24)) }
                td.n { @if let Some(number) = dataset.latest { (number) } @else { (UNKNOWN) } }
                td.n.opt { (dataset.versions.len()) }
                td.n.opt { @if let Some(version) = newest { (html::number(version.files)) } }
                td.n { @if let Some(version) = newest { (Bytes(version.bytes)) } }
                td.n.opt { @if let Some(version) = newest { (age(version)) } }
                td { @if dataset.restriction.is_none() { (UNKNOWN) } @else { (cut(&dataset.restriction.to_string(), 80)) } }
                td.why { @if let Some(version) = newest { (cut(&version.places(), 200)) } }
            }
        }
    };
    let body = html! {
        @if list.datasets.is_empty() {
            p.soft { "No dataset is stored. " code { "starling data put NAME DIR" } " stores one." }
        } @else {
            (html::table(&columns, rows))
        }
        @if !list.unreadable.is_empty() {
            p.late { "The record holders of these datasets did not respond: " (cut(&list.unreadable.join(", "), 500)) "." }
        }
        @if !list.complete { p.late { "This peer is still loading the names of datasets, so some may be missing." } }
    };
    panel("Datasets", html! { (count(list.datasets.len() as u64, "dataset")) "; " (fetched_now()) }, body)
}

fn heading(dataset: &DatasetDocument) -> Markup {
    html! {
        section.panel {
            div.head { h1 { (cut(&dataset.name, 80)) } }
            dl.facts {
                dt { "Tenant" } dd { (dataset.tenant) }
                dt { "Allowed in" } dd { (dataset.restriction.to_string()) }
                dt { "Copies" } dd { (dataset.copies) " of each new version" }
                dt { "In a job file" } dd { code { "data: [" (dataset.name) "]" } }
            }
        }
    }
}

fn versions(dataset: &DatasetDocument) -> Markup {
    let columns = [
        ("Version", "n"),
        ("State", ""),
        ("Files", "n opt"),
        ("Size", "n"),
        ("Added", "n opt"),
        ("Source", "opt"),
        ("Clusters", ""),
    ];
    let rows = html! {
        @for version in dataset.versions.iter().rev() {
            tr data-key={ "v-" (version.version) } {
                td.n { (version.version) }
                td.tight {
                    span.state.succeeded[version.durable].pending[!version.durable] {
                        @if version.durable { "durable" } @else { "copying" }
                    }
                }
                td.n.opt { (html::number(version.files)) }
                td.n { (Bytes(version.bytes)) }
                td.n.opt { (age(version)) }
                td.opt { (cut(version.source.as_deref().unwrap_or("upload"), 80)) }
                td.why { (cut(&version.places(), 400)) }
            }
        }
    };
    let body = if dataset.versions.is_empty() {
        html::remark("All versions have been removed.")
    } else {
        html::table(&columns, rows)
    };
    panel("Versions", fetched_now(), body)
}

/// The page of a dataset, or of the job whose files are staged under this name.
fn address_of(name: &str) -> String {
    match name.strip_prefix("job-").and_then(|id| id.parse::<starling_base::JobId>().ok()) {
        Some(job) => format!("/jobs/{job}"),
        None => format!("/datasets/{name}"),
    }
}

/// The panel of a job's page that names the versions it reads; empty if it reads none.
pub(super) fn of_job(job: &JobDocument) -> Markup {
    let Some(files) = job.files.as_ref().filter(|files| !files.datasets.is_empty()) else {
        return Markup::default();
    };
    let rows = html! {
        @for used in &files.datasets {
            tr {
                td { a href=(address_of(&used.name)) { (cut(&used.name, 48)) } }
                td.n { (used.version) }
                td.n.opt { (html::number(used.files)) }
                td.n { (Bytes(used.bytes)) }
                td { (used.stage.as_str()) }
            }
        }
    };
    let columns = [("Dataset", ""), ("Version", "n"), ("Files", "n opt"), ("Size", "n"), ("Stage", "")];
    panel("Datasets", "the versions that the job was submitted with", html::table(&columns, rows))
}
