//! Renders `GET /jobs/{id}`: a job's state and the reason for it, a timeline of its attempts, the clusters that could
//! run it, and its logs.

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use serde_json::json;
use starling_client::documents::{
    AttemptDocument, CandidateDocument, JobDetails, TraceDocument, WhyDocument, wall_now,
};
use starling_model::spec_input::render_spec;
use starling_model::staging::{PartState, Staging};
use starling_model::stop_cause::StopCause;
use starling_model::{JobRecord, Outcome};
use starling_server::api::input::Segment;
use starling_server::api::{Api, ApiError, jobs, resolve, samples, trace};

use super::html::{self, UNKNOWN, ago, clock, count, cut, exact, panel, sentence};
use super::layout::{Page, answer, is_deceptive};
use super::notices::{fetched_now, isolated};
use super::waterfall::waterfall;

/// Events that the page shows and makes its trace of.
const EVENTS_MAX: usize = 200;

/// The view.
pub async fn job(State(api): State<Api>, id: Result<Segment, ApiError>) -> Response {
    let page = async {
        let id = resolve::resolve(&api, &id?.0).await?;
        let record = resolve::get(&api, id).await?;
        let staging = jobs::staging(&api, &record).await;
        let mut job = starling_server::api::files::download::shown(&api, &record).await;
        job.staging = staging;
        let why = if job.done {
            None
        } else {
            jobs::why(State(api.clone()), Segment(id.to_string())).await.ok().map(|w| w.0)
        };
        let files = super::files::files(&api, &record, &job).await;
        let trace = trace::of(&api, &record, EVENTS_MAX).await;
        let sampled = samples::newest(&api, &record).await;
        let body = html! {
            (isolated(&api))
            (heading(&api, &record, &job, why.as_ref()))
            @if let Some(staging) = &job.staging { (preparation(staging)) }
            (timeline(&job))
            @if let Some(sampled) = &sampled { (super::samples::charts(sampled)) }
            (super::datasets::of_job(&job))
            (files)
            div.pair.wide { (logs(&job)) (details(&record, &job)) }
            @if let Some(why) = &why { (candidates(why)) }
            (waterfall(&trace))
            (events(trace))
            section.panel { details { summary { "Job file" } pre.spec { (render_spec(&record.spec)) } } }
        };
        let live = if job.is_settled() { "" } else { "jobs tick" };
        Ok(Page { title: format!("Job {}", id.short()), live, body })
    };
    answer(&api, "/jobs", page.await)
}

fn heading(api: &Api, record: &JobRecord, job: &JobDetails, why: Option<&WhyDocument>) -> Markup {
    let summary = why.map_or_else(|| job.summary(), |w| w.summary.clone());
    html! {
        section.panel {
            div.head {
                h1 { (cut(&job.name, 80)) }
                span.state.big.(job.state_word()) { (job.state_word()) }
                span.id.soft { (job.id) }
                span.acts { (actions(api, record, job, why)) }
            }
            p.says { (sentence(&summary)) }
            @if let Some(of) = &record.spec.requirements.replica {
                p { "This job is replica " (of.number) " of the service " (super::services::link(&of.service)) ", at revision " (of.revision) "." }
            }
            @if let Some(why) = &job.result_problem { p.late { "The result is incomplete: " (why) } }
            @for (words, other) in [("This job continues ", job.resumes), ("This job was resumed as ", job.resumed_as)] {
                @if let Some(other) = other { p { (words) a.id href={ "/jobs/" (other) } { (other.short()) } "." } }
            }
            @if let Some(reason) = &record.held { p.late { "Held: " (reason) } }
        }
    }
}

/// The progress of everything that an attempt needs before it starts.
pub(super) fn preparation(staging: &Staging) -> Markup {
    let now = wall_now();
    let list = html! {
        ul.staging {
            @for (n, part) in staging.parts.iter().enumerate() {
                li.late[part.state == PartState::Fails] data-key={ "p" (n) } {
                    @if let Some((done, total)) = part.done.zip(part.total.filter(|total| total.0 > 0)) {
                        progress max=(total.0) value=(done.0.min(total.0)) {} " "
                    }
                    (cut(&part.words(now), 300))
                }
            }
        }
    };
    panel("Preparing to start", html! { "updated " (ago(now.0.saturating_sub(staging.at.0))) }, list)
}

/// The request that submits the job again. The page replaces deceptive characters, so JSON escapes carry them.
fn resubmission(record: &JobRecord) -> String {
    let body = json!({ "spec": render_spec(&record.spec.as_submitted()) }).to_string();
    body.chars()
        .map(|c| if is_deceptive(c) { format!("\\u{:04x}", u32::from(c)) } else { c.into() })
        .collect()
}

fn actions(api: &Api, record: &JobRecord, job: &JobDetails, why: Option<&WhyDocument>) -> Markup {
    let name = cut(&job.name, 40);
    let post = |action: &str| format!("POST /v1/jobs/{}/{action}", job.id);
    let elsewhere: Vec<&str> = why
        .iter()
        .flat_map(|w| &w.clusters)
        .filter(|c| c.fits_ever && Some(&c.cluster) != job.cluster.as_ref())
        .map(|c| c.cluster.as_str())
        .collect();
    let controls = api.require_control_of(record).is_ok();
    html! {
        @if job.done && controls {
            @if job.suggests_resume() {
                button type="button" data-act=(post("resume")) data-goto="/jobs/" data-ask={ "Resume " (name) "?" }
                    data-risk="This submits a new job with the same code, which starts from this job's last checkpoint."
                    { "Resume…" }
            }
            button type="button" data-act="POST /v1/jobs" data-goto="/jobs/" data-body=(resubmission(record))
                data-ask={ "Run " (name) " again?" }
                data-risk="This submits a new job with the same job file. The finished job is not changed."
                { "Run again…" }
        // A cluster's administrator may cancel every job that it sees.
        } @else if !job.done && (controls || api.own_cluster().is_some()) {
            @if let Some(reason) = record.held.as_ref().filter(|_| controls) {
                button type="button" data-act=(post("release")) data-ask={ "Release " (name) "?" }
                    data-risk={ "The job can be scheduled once it is released. It is held because: " (reason) "." }
                    { "Release…" }
            }
            @if controls && job.cluster.is_some() && !elsewhere.is_empty() {
                button type="button" data-act=(post("move")) data-choices=(elsewhere.join(" "))
                    data-ask={ "Move " (name) " to another cluster?" }
                    data-risk="The job is stopped and resumes there from its last checkpoint. Without one, it starts over."
                    { "Move…" }
            }
            button.danger type="button" data-act=(post("cancel")) data-verb="Cancel the job"
                data-ask={ "Cancel " (name) "?" }
                data-risk="This cannot be undone. A running program gets SIGTERM, and SIGKILL after its notice period."
                { "Cancel…" }
        }
    }
}

/// How an attempt ended, and the CSS class of its bar.
fn outcome(attempt: &AttemptDocument) -> (String, &'static str) {
    let (text, class): (String, _) = match &attempt.outcome {
        None if attempt.started_at_ms.is_some() => ("running".into(), "run"),
        None => ("starting".into(), "run"),
        Some(Outcome::Exited(code)) => {
            (format!("exit code {code}"), if *code == 0 { "ok" } else { "badend" })
        }
        Some(Outcome::Signaled(signal)) => (format!("killed by signal {signal}"), "badend"),
        Some(Outcome::TimedOut) => ("reached its time limit".into(), "badend"),
        Some(Outcome::Cancelled) => ("cancelled".into(), "grey"),
        Some(Outcome::Stopped(why)) if StopCause::of(why) == StopCause::Move => (why.clone(), "grey"),
        Some(Outcome::Stopped(why)) => (format!("stopped: {why}"), "grey"),
        Some(Outcome::Lost) => ("lost: its cluster's lease expired".into(), "badend"),
        Some(Outcome::NotStarted(why)) => (format!("failed to start: {why}"), "badend"),
        Some(Outcome::Refused(why)) => (format!("refused by the cluster: {why}"), "grey"),
    };
    (text + &attempt.remarks(), class)
}

/// One row per attempt on a common time axis, after a row for the time before the first placement.
fn timeline(job: &JobDetails) -> Markup {
    let begin = job.submitted_at_ms;
    let end = job.finished_at_ms.unwrap_or(wall_now().0).max(begin + 1);
    let placed = job.attempts.first().map_or(end, |a| a.placed_at_ms);
    let waited = exact(placed.saturating_sub(begin));
    let columns =
        [("Step", ""), ("Cluster", ""), ("Timeline", ""), ("Waited", "n opt"), ("Ran", "n"), ("Outcome", "")];
    let rows = html! {
        tr data-key="wait" {
            th.tight scope="row" { "queued" }
            td.tight {}
            td { (html::time_bar(&format!("queued for {waited}"), (begin, end), &[("wait", begin, placed)])) }
            td.n.opt { (waited) }
            td {} td {}
        }
        @for attempt in &job.attempts { (attempt_row(attempt, (begin, end))) }
    };
    // A recovery raises the epoch without an attempt.
    let number = |epoch: u64| epoch % u64::from(starling_model::recovery::JUMP);
    let omitted = number(job.epoch) > job.attempts.last().map_or(0, |a| number(a.epoch))
        || job.attempts.first().is_some_and(|a| number(a.epoch) > 1);
    let body = html! {
        (html::table(&columns, rows))
        @if omitted { (html::remark("Details of older attempts are no longer stored.")) }
    };
    let note = html! { (exact(end - begin)) @if !job.done { " so far" } ", submitted " (clock(begin)) };
    panel("Attempts", note, body)
}

fn attempt_row(attempt: &AttemptDocument, axis: (u64, u64)) -> Markup {
    let stop = attempt.ended_at_ms.unwrap_or(axis.1);
    let start = attempt.started_at_ms.unwrap_or(stop);
    let (how, class) = outcome(attempt);
    let mut parts = vec![("wait", attempt.placed_at_ms, start)];
    parts.extend(attempt.started_at_ms.map(|at| (class, at, stop)));
    let label = format!("attempt {} on {}: {how}", attempt.epoch, attempt.cluster);
    html! {
        tr data-key={ "e" (attempt.epoch) } {
            th.tight scope="row" { "attempt " (attempt.epoch) }
            td.tight { (html::cluster_link(&attempt.cluster)) }
            td { (html::time_bar(&label, axis, &parts)) }
            td.n.opt { (exact(start.saturating_sub(attempt.placed_at_ms))) }
            td.n { @if attempt.started_at_ms.is_some() { (exact(stop.saturating_sub(start))) } }
            td.why { (cut(&how, 120)) }
        }
    }
}

fn details(record: &JobRecord, job: &JobDetails) -> Markup {
    let time = |at: u64| html! { (ago(wall_now().0.saturating_sub(at))) ", " (clock(at)) };
    let list = html! {
        dl.facts {
            dt { "Tenant" } dd { (html::tenant_link(&job.tenant)) }
            @if let Some(user) = &job.submitted_by { dt { "Submitted by" } dd { (cut(user, 200)) } }
            dt { "Priority" } dd { (job.priority) }
            dt { "Resources" }
            dd {
                (count(job.nodes.into(), "node")) ", " (job.gpu_share.map_or_else(|| count(job.gpus, "GPU"), |share| format!("{share} of a GPU")))
                @if !job.gpu.is_empty() { " (" (job.gpu.join(" or ")) ")" }
            }
            dt { "Submitted" } dd { (time(job.submitted_at_ms)) }
            @if let Some(at) = job.finished_at_ms { dt { "Finished" } dd { (time(at)) } }
            @if let Some(expiry) = job.expiry_words() { dt { "Expires" } dd { (expiry) } }
            @if let Some(cancel) = &record.cancel { dt { "Cancelled by" } dd { (cancel.by) } }
            @if let Some(moving) = &record.moving {
                dt { "Moving to" } dd { (moving.to.as_str()) ", requested by " (moving.by) }
            }
            @for export in job.files.iter().flat_map(|files| files.notable_exports()) { dt { "Export" } dd { (export.words()) } }
            @if let Some(checkpoints) = job.files.as_ref().and_then(|files| files.checkpoints.as_ref()) {
                dt { "Checkpoint" }
                dd {
                    @for line in checkpoints.lines(|at| format!("{} ago", html::brief(wall_now().0.saturating_sub(at)))) { div { (line) } }
                    @for remark in checkpoints.remarks() { div.late { (remark) } }
                }
            }
            @if let Some(checkpoint) = &job.checkpoint {
                dt { "Checkpoint" } dd { (checkpoint.uri) " (attempt " (checkpoint.epoch) ")" }
            }
            @if job.failures > 0 { dt { "Failed attempts" } dd { (job.failures) } }
            @if job.losses > 0 { dt { "Attempts lost with a cluster" } dd { (job.losses) } }
            dt { "Replicas" } dd { (html::names(&job.homes)) }
            dt { "Record" } dd { "version " (job.version) ", replica set generation " (record.generation) }
        }
    };
    panel("Details", fetched_now(), list)
}

fn logs(job: &JobDetails) -> Markup {
    let Some(last) = job.attempts.last() else {
        return panel("Logs", "", html::remark("There are no logs because the job has not started."));
    };
    let src = format!("/v1/jobs/{}/logs?follow=true&tail=500&epoch={}", job.id, last.epoch);
    let note = format!("attempt {} on {}, starting with the last 500 lines", last.epoch, last.cluster);
    let viewer = html! {
        pre.logs data-keep data-src=(src) tabindex="0" role="log" aria-label={ "Logs of attempt " (last.epoch) } {}
    };
    panel("Logs", note, viewer)
}

fn candidates(why: &WhyDocument) -> Markup {
    let columns = [
        ("Cluster", ""),
        ("Can run it", ""),
        ("Score", "n"),
        ("Queue position", "n"),
        ("Obstacles", ""),
        ("Score terms", "opt"),
        ("Last report", "n opt"),
    ];
    let note = html! {
        @if let Some(owner) = &why.owner { "scored by the job's coordinator, " (owner.as_str()) "; " }
        "a lower score is better; " (fetched_now())
    };
    panel(
        "Candidate clusters",
        note,
        html::table(&columns, html! { @for c in &why.clusters { (candidate(c)) } }),
    )
}

fn candidate(c: &CandidateDocument) -> Markup {
    let (word, class) = match (c.fits_ever, c.fits_now) {
        (_, true) => ("now", "alive"),
        (true, false) => ("later", "suspect"),
        (false, false) => ("never", "lost"),
    };
    let reasons: Vec<String> = c.reasons.iter().map(|reason| cut(reason, 200)).collect();
    let terms = c.terms.iter().filter(|(_, value)| **value != 0.0);
    let terms: Vec<String> =
        terms.map(|(name, value)| format!("{}\u{a0}{value:.2}", name.replace('_', " "))).collect();
    html! {
        tr data-key={ "y-" (c.cluster.as_str()) } {
            th.tight scope="row" { (html::cluster_link(&c.cluster)) }
            td.tight { span.state.(class) { (word) } }
            td.n { @if let Some(score) = c.score { (format!("{score:.3}")) } @else { (UNKNOWN) } }
            td.n { @if let Some(place) = c.queue_place { (u64::from(place) + 1) } @else { (UNKNOWN) } }
            td.why { @if reasons.is_empty() { "none" } @else { (reasons.join("; ")) } }
            td.soft.opt { (terms.join(", ")) }
            td.n.opt { @if let Some(ms) = c.report_age_ms { (ago(ms)) } @else { (UNKNOWN) } }
        }
    }
}

fn events(mut trace: TraceDocument) -> Markup {
    if trace.events.is_empty() {
        return Markup::default();
    }
    trace.events.reverse();
    let note = html! {
        "newest first"
        @if !trace.unanswered.is_empty() { "; no response from " (html::names(&trace.unanswered)) }
    };
    panel("Events", note, super::events::table(&trace.events, false))
}
