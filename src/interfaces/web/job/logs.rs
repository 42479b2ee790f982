//! The panel of a job's page that chooses among its logs. `logs.js` fills it from the API.

use maud::{Markup, html};
use starling_client::documents::JobDetails;
use starling_server::api::views::address;

use super::query::JobQuery;
use crate::html::{self, panel};

const STREAMS: [(&str, &str); 2] = [("stdout", "Standard output"), ("stderr", "Standard error")];
/// The most ranks in the drop-down list. The page's address can name any other.
const RANKS_LISTED: u32 = 1_024;

pub(super) fn logs(job: &JobDetails, query: &JobQuery) -> Markup {
    let chosen = job.attempts.iter().rfind(|attempt| Some(attempt.epoch) == query.attempt);
    let Some(attempt) = chosen.or(job.attempts.last()) else {
        let why = if job.done { "never started" } else { "has not started" };
        return panel("Logs", "", html::remark(&format!("There are no logs because the job {why}.")));
    };
    let number = attempt.epoch.to_string();
    let rank = query.rank.map(|rank| rank.to_string()).unwrap_or_default();
    let stream = query.stream.map_or("", |stream| stream.as_str());
    let whole = address(
        &format!("/v1/jobs/{}/logs", job.id),
        &[("epoch", &number), ("rank", &rank), ("stream", stream)],
    );
    let tail = match (query.q.is_empty(), query.more) {
        (true, false) => "&tail=500",
        (true, true) => "&tail=10000",
        (false, _) => "",
    };
    let source = format!("{whole}&follow=true{tail}");
    let mut file = format!("{}-attempt-{number}", job.id.short());
    file.extend(query.rank.map(|rank| format!("-rank-{rank}")));
    file.extend(query.stream.map(|_| format!("-{stream}")));
    let has_ranks = job.nodes > 1 && query.rank.is_none();
    let body = html! {
        form.find action={ "/jobs/" (job.id) } role="search" data-enter {
            input type="search" name="q" value=(query.q) aria-label="Search the whole log"
                placeholder="Search the whole log (Enter)" maxlength="100" autocomplete="off";
            (choices(job, query))
            @for (name, value) in query.choices() {
                @if matches!(name, "smooth" | "log") { input type="hidden" data-key=(name) name=(name) value=(value); }
            }
            a.button id="log-download" href=(whole) download={ (file) ".log" } { "Download" }
        }
        div id="logs" data-keep data-key={ (source) " " (query.more) " " (query.q) } data-src=(source)
            data-search=(query.q) data-context[query.more] data-ranks[has_ranks] {
            p.soft role="status" { "Loading…" }
            @for (name, title) in STREAMS {
                div data-stream=(name) hidden {
                    h3 { (title) " " span.note {} }
                    pre.logs tabindex="0" role="log" aria-label={ (title) " of attempt " (number) } {}
                }
            }
        }
    };
    let note = html! {
        "attempt " (number) " on " (attempt.cluster.as_str())
        @if chosen.is_none() && let Some(asked) = query.attempt { ", because the job's record has no attempt " (asked) }
        @if has_ranks { "; lines are in order only within each rank" }
    };
    panel("Logs", note, body)
}

fn choices(job: &JobDetails, query: &JobQuery) -> Markup {
    let amounts = if query.q.is_empty() {
        ["Last 500 lines", "Last 10,000 lines"]
    } else {
        ["Only matching lines", "With 10 lines around"]
    };
    html! {
        select name="attempt" aria-label="Attempt" hidden[job.attempts.len() < 2] {
            option value="" { "Newest attempt" }
            @for attempt in &job.attempts {
                option data-key=(attempt.epoch) value=(attempt.epoch) selected[query.attempt == Some(attempt.epoch)] {
                    "Attempt " (attempt.epoch) " on " (attempt.cluster.as_str())
                }
            }
        }
        select name="rank" aria-label="Rank" hidden[job.nodes < 2] {
            option value="" { "All ranks" }
            @for rank in (0..job.nodes.min(RANKS_LISTED)).chain(query.rank.filter(|rank| *rank >= RANKS_LISTED)) {
                option value=(rank) selected[query.rank == Some(rank)] { "Rank " (rank) }
            }
        }
        select name="stream" aria-label="Stream" {
            option value="" { "Both streams" }
            @for (name, title) in STREAMS {
                option value=(name) selected[query.stream.is_some_and(|stream| stream.as_str() == name)] { (title) }
            }
        }
        select name="more" aria-label="Lines to show" {
            option value="" { (amounts[0]) }
            option value="true" selected[query.more] { (amounts[1]) }
        }
    }
}
