//! Renders `GET /secrets`: the names of the caller's secrets. Their values are never shown.

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use serde_json::json;
use starling_client::documents::{SecretList, wall_now};
use starling_server::api::{Api, escape, views};

use super::html::{self, cut, panel};
use super::layout::{Page, answer};
use super::notices::{fetched_now, isolated};

const ROWS_MAX: usize = 500;

/// The view. It does not refresh by itself, because the audit log records that the list was read.
pub async fn secrets(State(api): State<Api>) -> Response {
    let page = views::secrets(&api).await.map(|list| {
        let body =
            html! { div.head { h1 { "Secrets" } span.acts { (add(&api)) } } (isolated(&api)) (table(&list)) };
        Page { title: "Secrets".into(), live: "", body }
    });
    answer(&api, "/secrets", page)
}

fn add(api: &Api) -> Markup {
    let who = api.principal();
    let tenant = views::some_tenant(api);
    let fields = json!([
        { "name": "name", "label": "Name, which is that of its environment variable", "hint": "HF_TOKEN", "required": true },
        { "name": "tenant", "label": "Tenant", "value": tenant, "required": true, "choices": (!who.sees_all()).then_some(&who.tenants) },
        { "name": "value", "label": "Value", "required": true, "secret": true },
    ]);
    html! {
        @if api.require_control(tenant).is_ok() {
            button.main type="button" data-act="PUT /v1/secrets/{name}?tenant={tenant}" data-fields=(html::json(&fields))
                data-ask="Add a secret" data-verb="Store" data-done="The secret is stored."
                data-risk="It replaces a secret of the same name. Its value is never shown again." { "Add a secret…" }
        }
    }
}

pub(super) fn table(list: &SecretList) -> Markup {
    let rows = html! {
        @for secret in list.secrets.iter().take(ROWS_MAX) {
            tr data-key={ (secret.tenant) "/" (secret.name) } {
                th scope="row" { code { (cut(&secret.name, 128)) } }
                td { (html::tenant_link(&secret.tenant)) }
                td.soft.opt { (html::ago(wall_now().0.saturating_sub(secret.set_at_ms))) " by " (html::user(&secret.set_by, 64)) }
                td.acts {
                    button.danger type="button" data-ask={ "Remove " (cut(&secret.name, 64)) "?" }
                        data-act={ "DELETE /v1/secrets/" (escape(&secret.name)) "?if_unused=true&tenant=" (escape(&secret.tenant)) }
                        data-risk="This cannot be undone. A secret that a service or an unfinished job uses is not removed."
                        { "Remove…" }
                }
            }
        }
    };
    let body = html! {
        @if !list.secrets.is_empty() { (html::table(&[("Name", ""), ("Tenant", ""), ("Set", "opt"), ("Actions", "n")], rows)) }
        (html::and_more(list.secrets.len().saturating_sub(ROWS_MAX) as u64))
        @if !list.complete { p.late { "Some secrets may be missing, because the peers that store them did not respond." } }
        p.soft { "A job with " code { "secrets: [NAME]" } " gets the value as an environment variable." }
    };
    panel(&html::count(list.secrets.len() as u64, "secret"), fetched_now(), body)
}
