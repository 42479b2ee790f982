//! The frame around every view: the document, the menu, the dialogs, and the pages for signing in and for errors.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use maud::{DOCTYPE, Markup, PreEscaped, html};
use starling_client::documents::wall_now;
use starling_server::api::request::permission::Permission;
use starling_server::api::{Api, ApiError};

use super::html::{clock, cut, is_deceptive, sentence};
use super::{ADMIN_VIEWS, ICON, MY_JOBS, VIEWS};

/// A rendered view.
pub struct Page {
    /// The window's title.
    pub title: String,
    /// The topics of `/page/live` that make the browser fetch the view again.
    pub live: &'static str,
    /// The content of `main`.
    pub body: Markup,
}

/// Responds with the page, or with a page that explains the error. `menu` is the path of the menu entry to highlight.
pub fn answer(api: &Api, menu: &str, page: Result<Page, ApiError>) -> Response {
    let (status, page) = page.map_or_else(|error| error_page(api, error), |page| (StatusCode::OK, page));
    let about = api.handle.about();
    let peer = about.name.as_str();
    let mesh: String = about.mesh.chars().take(8).collect();
    let administers = api.allows(Permission::AdministerCluster);
    let in_admin = ADMIN_VIEWS.iter().any(|(path, _)| *path == menu);
    let body = html! {
        a.skip href="#main" { "Skip to content" }
        header.top {
            a.brand href="/" aria-label="Starling home" { (PreEscaped(ICON)) span { "Starling" } }
            nav aria-label="Views" {
                (links(api, &VIEWS, menu))
                @if administers { a href=(ADMIN_VIEWS[0].0) aria-current=[in_admin.then_some("true")] { "Admin" } }
            }
            div.who {
                span { "peer " (peer) span.mesh { " · mesh " (mesh) } }
                span.live id="live" role="status" { "connecting" }
                (signed_in(api))
                button id="signout" type="button" hidden { "Sign out" }
                button id="theme" type="button" title="Change the colour theme" { "Theme: auto" }
            }
        }
        main id="main" tabindex="-1" data-view=(page.title) data-live=(page.live) {
            @if administers && in_admin { nav.tabs aria-label="Administration" { (links(api, &ADMIN_VIEWS, menu)) } }
            (page.body)
            p.foot {
                "As seen by peer " (peer) " at " (clock(wall_now().0)) ". Every peer serves this web UI. Press "
                kbd { "?" } " for keyboard shortcuts."
            }
        }
        (dialogs(administers))
        div id="toast" role="status" {}
        div id="tip" hidden { span {} }
    };
    (status, document(&format!("{} · Starling {peer}", page.title), false, body)).into_response()
}

fn links(api: &Api, views: &[(&str, &str)], current: &str) -> Markup {
    let is_offered = |path: &str| match path {
        // In a mesh without user accounts, a job's submitter says only how the caller connected, so "My jobs" is not
        // offered.
        MY_JOBS => path == current || api.handle.has_users(),
        "/secrets" => api.allows(Permission::Use),
        "/users" => api.allows(Permission::Administer),
        _ => true,
    };
    html! {
        @for (path, name) in views.iter().filter(|(path, _)| is_offered(path)) {
            a href=(path) aria-current=[(*path == current).then_some("page")] { (name) }
        }
    }
}

fn signed_in(api: &Api) -> Markup {
    let who = api.principal();
    let tenants = who.tenants.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    let rights = match api.own_cluster() {
        Some(cluster) => format!("administers the cluster {cluster}"),
        None if who.sees_all() => format!("{} of all tenants", who.role),
        None if tenants.is_empty() => format!("{} of no tenant", who.role),
        None => format!("{} of {}", who.role, cut(&tenants, 200)),
    };
    html! {
        span id="me" title={ (who.name) ": " (rights) } {
            @if api.handle.has_users() || !who.sees_all() {
                b { (cut(&who.name, 32)) }
                @if api.own_cluster().is_none() { " (" (who.role.as_str()) ")" }
            }
        }
    }
}

fn error_page(api: &Api, error: ApiError) -> (StatusCode, Page) {
    let title = "This page cannot be shown";
    let message = sentence(&error.to_string());
    let details: Vec<String> = match &error {
        ApiError::Ambiguous { matches, .. } => {
            matches.iter().map(|(id, name)| format!("{id} {name}")).collect()
        }
        ApiError::Passed(_, body) => body.details.clone(),
        _ => Vec::new(),
    };
    let status = error.into_response().status();
    let body = html! {
        section.panel {
            h1 { (title) }
            p.says { (message) }
            @if !details.is_empty() { ul { @for line in &details { li { (line) } } } }
            @if status == StatusCode::NOT_FOUND && !api.principal().sees_all() && api.own_cluster().is_none() {
                p { "You can see only your own tenants' jobs and data. If this is another tenant's, ask an administrator for access." }
            }
            p.soft { "The page retries automatically." }
        }
    };
    (status, Page { title: title.into(), live: "tick", body })
}

/// The page for a browser that has not sent a token. It reveals nothing about the mesh.
pub fn sign_in() -> Response {
    let body = html! {
        main id="main" {
            section.panel.signin {
                h1 { "Starling" }
                p.soft id="wait" { "Loading…" }
                noscript {
                    p { "Signing in needs JavaScript. Without it, use the command line, or forward the peer's Unix socket." }
                }
                p.late id="why" role="alert" {}
                div id="sso" hidden { button.main type="button" { "Sign in with single sign-on" } }
                form id="signin" hidden {
                    p { label for="token" { "Token" } }
                    p { input id="token" type="password" autocomplete="off" required size="40"; }
                    p { label { input id="remember" type="checkbox"; " Remember in this browser" } }
                    p { button { "Sign in with the token" } }
                    p.soft {
                        "An administrator creates your token with " code { "starling token add NAME" } ". "
                        "On the peer's own machine, " code { "starling page" } " prints a link that signs in its administrator."
                    }
                }
            }
        }
    };
    document("Starling", true, body)
}

fn document(title: &str, sign_in: bool, body: Markup) -> Response {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                title { (title) }
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="referrer" content="no-referrer";
                link rel="icon" href="/page/icon.svg" type="image/svg+xml";
                link rel="stylesheet" href="/page/style.css";
                script src="/page/script.js" defer {}
            }
            body data-shell[sign_in] { (body) }
        }
    };
    let text = page.0.replace(is_deceptive, "\u{fffd}");
    ([(header::CONTENT_TYPE, "text/html; charset=utf-8")], text).into_response()
}

fn dialogs(administers: bool) -> Markup {
    let shortcuts = [
        ("g o", "Go to the overview"),
        ("g j", "Go to jobs"),
        ("g m", "Go to my jobs"),
        ("g s", "Go to services"),
        ("g n", "Go to tenants"),
        ("g u", "Go to usage"),
        ("g d", "Go to datasets"),
        ("g c", "Go to clusters"),
        ("g e", "Go to events"),
        ("/", "Search"),
        ("j k", "Select the next or previous row"),
        ("Enter", "Open the selected row"),
        ("n p", "Show the next or previous page"),
    ];
    let internals = [("g l", "Go to links"), ("g t", "Go to transfers"), ("g r", "Go to the ring")];
    let mut shortcuts = shortcuts.to_vec();
    if administers {
        shortcuts.extend(internals);
    }
    html! {
        dialog id="ask" aria-labelledby="ask-title" {
            form method="dialog" {
                h2 id="ask-title" {}
                p id="ask-text" {}
                div id="ask-fields" {}
                p.late id="ask-error" role="alert" {}
                div.acts { button type="button" value="no" { "Go back" } button.main id="ask-go" value="go" { "Confirm" } }
            }
        }
        dialog id="issued" aria-labelledby="issued-title" {
            form method="dialog" {
                h2 id="issued-title" {}
                p { code {} }
                p.soft { "No peer keeps its text, so it cannot be shown again." }
                div.acts { button.main { "Close" } }
            }
        }
        dialog id="several" aria-labelledby="several-title" {
            form method="dialog" {
                h2 id="several-title" {}
                p {}
                ul aria-live="polite" {}
                div.acts { button value="no" { "Go back" } button.main.danger type="button" value="go" { "Confirm" } }
            }
        }
        dialog id="keys" aria-labelledby="keys-title" {
            form method="dialog" {
                h2 id="keys-title" { "Keyboard shortcuts" }
                table {
                    @for (keys, action) in shortcuts {
                        tr { td { @for key in keys.split(' ') { kbd { (key) } " " } } td { (action) } }
                    }
                }
                div.acts { button.main { "Close" } }
            }
        }
    }
}
