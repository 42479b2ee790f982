//! The web UI ("the page"). Every peer serves the same UI, renders it from what that peer knows, and shows the age of
//! every figure.
//!
//! It renders all HTML with `maud` templates, which escape every value.
//! One plain script follows links without reloading, fetches the view again when
//! `/page/live` reports a change, and makes ordinary API calls. There is no build step, and the content security policy
//! forbids external resources. The server refuses requests from other sites, and every view shows only what the
//! caller's `Api` sees. `assets/session.js` signs in, `assets/logs.js` shows logs, `assets/pointer.js` reads charts, and
//! `assets/forms.js` submits jobs, acts on several of them and tries services.
//!
//! Each view has a file of its name, here or in `job/`, `mesh/`, `monitoring/`, `quotas/` or `admin/`. They share
//! `layout.rs`, `html.rs`, `notices.rs` and `chart.rs`.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod admin;
pub mod chart;
mod datasets;
mod html;
mod job;
mod jobs;
mod layout;
mod live;
mod mesh;
mod monitoring;
mod notices;
mod quotas;
mod secrets;
mod serve;
mod services;

#[cfg(test)]
mod escaping_tests;
#[cfg(test)]
mod scope_tests;
#[cfg(test)]
mod seen_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
pub use serve::{serve, serve_with};
use starling_model::users::Role;
use starling_peering::PeerHandle;
use starling_server::api::request::input::Q;
use starling_server::api::request::permission::Permission;
use starling_server::api::services::trial;
use starling_server::api::{Api, ApiError, Routes, Watched};

const STYLE: &str = include_str!("assets/style.css");
const SCRIPT: &str = concat!(
    include_str!("assets/session.js"),
    include_str!("assets/terminal.js"),
    include_str!("assets/streams.js"),
    include_str!("assets/logs.js"),
    include_str!("assets/pointer.js"),
    include_str!("assets/forms.js"),
    include_str!("assets/script.js")
);
const ICON: &str = include_str!("assets/icon.svg");

/// The content security policy, which forbids external resources, inline scripts and styles, and framing.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

const OVERVIEW: &str = "/overview";
const MY_JOBS: &str = "/my-jobs";
const COMPARE: &str = "/compare";
const COMPARE_FILES: &str = "/compare/files";

/// Views in the order of the menu: address, name.
const VIEWS: [(&str, &str); 10] = [
    (OVERVIEW, "Overview"),
    (MY_JOBS, "My jobs"),
    ("/jobs", "Jobs"),
    ("/services", "Services"),
    ("/datasets", "Datasets"),
    ("/secrets", "Secrets"),
    ("/tenants", "Tenants"),
    ("/usage", "Usage"),
    ("/clusters", "Clusters"),
    ("/events", "Events"),
];

/// The views behind the menu's entry for administrators. Who may open each is decided by its route, as for the API.
const ADMIN_VIEWS: [(&str, &str); 7] = [
    ("/nodes", "Nodes"),
    ("/users", "Users"),
    ("/storage", "Storage"),
    ("/audit", "Audit log"),
    ("/links", "Links"),
    ("/transfers", "Transfers"),
    ("/ring", "Ring"),
];

/// The API and the web UI of one peer.
pub fn router(handle: Arc<dyn PeerHandle>) -> Router {
    router_with(handle, Watched::default())
}

/// As [`router`], with the state that the peer's background tasks collect.
pub fn router_with(handle: Arc<dyn PeerHandle>, watched: Watched) -> Router {
    routes().with_api().guarded(&Api::new(handle, watched))
}

/// The page's routes, beside the API's.
fn routes() -> Routes {
    Routes::default()
        .get("/", Permission::View, home)
        .get(OVERVIEW, Permission::View, mesh::overview::overview)
        .get("/jobs", Permission::View, jobs::jobs)
        .get("/jobs/{id}", Permission::View, job::job)
        .get(MY_JOBS, Permission::View, jobs::my_jobs)
        .get(COMPARE, Permission::View, job::compare::compare)
        .get(COMPARE_FILES, Permission::View, job::compare::files)
        .get("/submit", Permission::Use, job::submit::submit)
        .get("/services", Permission::View, services::services)
        .get("/services/{name}", Permission::View, services::service)
        .get("/tenants", Permission::View, quotas::tenants::tenants)
        .get("/tenants/{name}", Permission::View, quotas::tenants::tenant)
        .get("/usage", Permission::View, quotas::usage_history::usage)
        .get("/datasets", Permission::View, datasets::datasets)
        .get("/datasets/{name}", Permission::View, datasets::dataset)
        .get("/clusters", Permission::View, mesh::cluster::clusters)
        .get("/clusters/{name}", Permission::View, mesh::cluster::cluster)
        .get("/links", Permission::View, mesh::links::links)
        .get("/transfers", Permission::View, admin::transfers::transfers)
        .get("/ring", Permission::View, mesh::ring::ring)
        .get("/events", Permission::View, monitoring::events::events)
        .get("/secrets", Permission::Use, secrets::secrets)
        .get("/nodes", Permission::View, admin::nodes::nodes)
        .get("/users", Permission::Administer, admin::users::users)
        .get("/storage", Permission::View, admin::storage::storage)
        .get("/audit", Permission::Use, admin::audit::audit)
        .get("/page/live", Permission::View, live::live)
        .post("/page/services/{name}/try", Permission::Use, trial::send)
        .get("/page/style.css", Permission::Public, || async { asset("/page/style.css") })
        .get("/page/script.js", Permission::Public, || async { asset("/page/script.js") })
        .get("/page/icon.svg", Permission::Public, || async { asset("/page/icon.svg") })
        .get("/favicon.ico", Permission::Public, || async { asset("/page/icon.svg") })
        .map(|router| router.layer(axum::middleware::map_response(sealed)))
}

/// A member lands on its own jobs. Everybody else is here to watch the mesh, and lands on the overview.
async fn home(State(api): State<Api>) -> Response {
    if api.handle.has_users() && api.principal().role == Role::Member && api.own_cluster().is_none() {
        jobs::my_jobs(State(api), Ok(Q(jobs::JobsQuery::default()))).await
    } else {
        mesh::overview::overview(State(api)).await
    }
}

fn asset(path: &str) -> Response {
    let (kind, text) = match path {
        "/page/style.css" => ("text/css; charset=utf-8", STYLE),
        "/page/script.js" => ("text/javascript; charset=utf-8", SCRIPT),
        "/page/icon.svg" | "/favicon.ico" => ("image/svg+xml", ICON),
        _ => return StatusCode::NOT_FOUND.into_response(),
    };
    let head = [(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "no-cache")];
    (head, text).into_response()
}

/// Adds the security headers that every answer of the web UI carries.
async fn sealed(mut response: Response) -> Response {
    seal(response.headers_mut());
    response
}

fn seal(headers: &mut HeaderMap) {
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("x-content-type-options", "nosniff"),
        ("referrer-policy", "no-referrer"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
}

/// The answer to a browser that has not shown a token yet: a static asset, or the sign-in page, which reveals nothing
/// of the mesh. Returns `None` for every other request.
fn before_token(request: &Request<axum::body::Body>) -> Option<Response> {
    if request.method() != Method::GET {
        return None;
    }
    let path = request.uri().path();
    let mut response = match path {
        "/page/style.css" | "/page/script.js" | "/page/icon.svg" | "/favicon.ico" => asset(path),
        _ => {
            let wants = request.headers().get(header::ACCEPT).and_then(|v| v.to_str().ok());
            let of_the_page = VIEWS.iter().chain(&ADMIN_VIEWS).any(|(view, _)| *view == path)
                || ["/", "/submit", COMPARE, COMPARE_FILES].contains(&path)
                || ["/jobs/", "/services/", "/tenants/", "/datasets/", "/clusters/"]
                    .iter()
                    .any(|start| path.starts_with(start));
            // A token that is refused gets the API's error, which says why.
            let has_token = request.headers().contains_key(header::AUTHORIZATION);
            if has_token || !of_the_page || !wants.is_some_and(|kinds| kinds.contains("text/html")) {
                return None;
            }
            layout::sign_in()
        }
    };
    seal(response.headers_mut());
    Some(response)
}

/// The clusters as this peer sees them, sorted by name.
async fn clusters(api: &Api) -> starling_client::documents::ClusterList {
    starling_server::api::mesh::clusters(State(api.clone())).await.0
}

/// Refuses filters that are longer than any name or useful search text.
fn check_filters(filters: &[&String]) -> Result<(), ApiError> {
    if filters.iter().any(|text| text.len() > 128) {
        Err(ApiError::BadRequest("a filter is longer than 128 bytes; shorten it".into()))
    } else {
        Ok(())
    }
}
