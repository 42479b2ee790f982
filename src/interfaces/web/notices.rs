//! Tells the reader how old a view's data is and which peers are missing from it.

use maud::{Markup, html};
use starling_base::PeerName;
use starling_client::documents::{ClusterDocument, ClusterList};
use starling_server::api::Api;

use super::html::{self, ago, brief};

/// The age of these clusters' reports, and how many of the clusters have never reported.
pub fn reported<'a>(clusters: impl IntoIterator<Item = &'a ClusterDocument>) -> Markup {
    let ages: Vec<Option<u64>> = clusters.into_iter().map(|c| c.age_ms).collect();
    let known = || ages.iter().flatten().copied();
    let (Some(newest), Some(oldest)) = (known().min(), known().max()) else {
        return html! { "not reported yet" };
    };
    let silent = ages.len() - known().count();
    html! {
        "reported " (ago(newest))
        @if brief(newest) != brief(oldest) { " (oldest: " (ago(oldest)) ")" }
        @if silent > 0 { "; no report yet from " (html::count(silent as u64, "cluster")) }
    }
}

/// The age of data that was fetched for this request.
pub fn fetched_now() -> Markup {
    html! { "updated " (ago(0)) }
}

/// A warning if this peer is cut off from all others.
pub fn isolated(api: &Api) -> Markup {
    html! { @if api.handle.view().isolated { (cut_off()) } }
}

fn cut_off() -> Markup {
    html! {
        div.notice.bad role="alert" {
            b { "This peer cannot reach any other peer." }
            " Its data about them is out of date. Open another peer's web UI for the current state."
        }
    }
}

/// Names the peers that cannot be reached, or says that all can.
pub fn reachability(list: &ClusterList) -> Markup {
    let away: Vec<_> = list.clusters.iter().filter(|c| c.liveness != "alive").collect();
    let all = list.clusters.len();
    let class = if away.iter().any(|c| c.liveness == "lost") { "bad" } else { "warn" };
    html! {
        @if list.isolated {
            (cut_off())
        } @else if !away.is_empty() {
            div.notice.(class) role="alert" {
                b { "Cannot reach " (away.len()) " of " (all) " peers." }
                " An unreachable peer is shown as it last reported, and its GPUs count as down."
                ul {
                    @for c in &away {
                        li {
                            (html::cluster_link(&c.name)) " " (html::state(&c.liveness))
                            @if let Some(ms) = c.age_ms { ", last reported " (ago(ms)) } @else { ", has never reported" }
                        }
                    }
                }
            }
        } @else if all == 1 {
            div.notice { "This peer is the only one in its mesh." }
        } @else {
            div.notice { "All " (all) " peers are reachable." }
        }
    }
}

/// Tells a caller who does not see every tenant that a view's jobs are only a part of the whole.
pub fn own_tenants_only(api: &Api) -> Markup {
    html! { @if !api.principal().sees_all() { p.soft { "Only your tenants' jobs are listed and counted below." } } }
}

/// A warning if a view lacks `what` of some peers.
pub fn missing(what: &str, unanswered: &[PeerName]) -> Markup {
    html! {
        @if !unanswered.is_empty() {
            div.notice.warn { "There was no complete answer from " (html::names(unanswered)) ", so some " (what) " may be missing." }
        }
    }
}

/// A warning if some peers did not contribute to a job list.
pub fn missing_jobs(unanswered: &[PeerName]) -> Markup {
    html! {
        @if !unanswered.is_empty() {
            div.notice.warn {
                "No response from " (html::names(unanswered)) ". A job is listed if at least one of its record holders responds, "
                "so some jobs may be missing or out of date."
            }
        }
    }
}
