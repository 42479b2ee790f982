//! Renders `GET /jobs/{id}`. A job's state, logs, curves and results come first, and how it was scheduled is folded away.

mod actions;
pub(crate) mod charts;
pub(crate) mod compare;
pub(crate) mod differences;
pub(crate) mod file;
pub(crate) mod files;
mod logs;
mod order;
mod parts;
pub(crate) mod progress;
mod query;
pub(crate) mod row;
pub(crate) mod submit;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod waterfall;

use axum::extract::State;
use axum::response::Response;
use maud::{Markup, html};
use starling_client::documents::{
    AttemptDocument, CandidateDocument, JobDetails, SamplesWithNotices, TraceDocument, WhyDetails, wall_now,
};
use starling_model::cause::Cause;
use starling_model::files::staging::{PartState, Staging};
use starling_model::record::recovery;
use starling_model::spec::sweep::script::GeneratedScript;
use starling_model::{JobRecord, JobState, Outcome};
use starling_server::api::monitoring::curves::Source as SamplesSource;
use starling_server::api::monitoring::{samples, trace};
use starling_server::api::record::resolve;
use starling_server::api::request::input::{PathSegment, Q};
use starling_server::api::{Api, ApiError, jobs};

use self::charts::{Run, curves, notices, resources};
use self::file::JobFile;
use self::query::JobQuery;
use self::waterfall::waterfall;
use super::html::{self, UNKNOWN, ago, clock, count, cut, exact, folded, panel, sentence};
use super::layout::{Page, answer};
use super::notices::{fetched_now, isolated};

/// The most events that the page shows and builds its trace from.
const EVENTS_MAX: usize = 200;
/// The newest attempts whose curves are drawn.
const ATTEMPTS_CHARTED: usize = 8;
/// Clusters whose obstacles a waiting job's page names outside the folded table.
const OBSTACLES_MAX: usize = 5;
/// The most characters of the command in the heading. The folded job file has the rest.
const COMMAND_CHARS_MAX: usize = 2_000;

/// The view.
pub async fn job(
    State(api): State<Api>,
    id: Result<PathSegment, ApiError>,
    query: Result<Q<JobQuery>, ApiError>,
) -> Response {
    let page = async {
        let Q(mut query) = query?;
        query.check()?;
        let (job, found) = resolve::resolve_details(&api, &id?.0).await?;
        let record = resolve::get(&api, job).await?;
        query.path = format!("/jobs/{job}");
        Box::pin(render(&api, &record, &query, found.warning())).await
    };
    answer(&api, "/jobs", page.await)
}

async fn render(
    api: &Api,
    record: &JobRecord,
    query: &JobQuery,
    whose: Option<String>,
) -> Result<Page, ApiError> {
    let staging = jobs::staging(api, record).await;
    let job = starling_server::api::files::whole::shown(api, record).await;
    let is_unmet = job.cause.as_ref().is_some_and(|cause| cause.is(Cause::DependencyUnmet));
    // Once some jobs of an array have ended, its others are simply waiting their turn, so the page does not explain the
    // wait.
    let takes_turns = job.array.as_ref().is_some_and(|array| array.succeeded + array.failed > 0);
    let why = if (job.done && !is_unmet) || takes_turns {
        None
    } else {
        jobs::why(State(api.clone()), PathSegment(job.id.to_string())).await.ok().map(|why| why.0)
    };
    let array = match &job.array_of {
        Some(of) if job.done => resolve::get(api, of.id).await.ok(),
        _ => None,
    };
    let file = JobFile::of(&record.spec);
    let sweep = file.command.as_deref().and_then(GeneratedScript::read);
    let index = job.array_of.as_ref().map(|of| of.index);
    let command = sweep.as_ref().map(|sweep| sweep.command(index, 4 * COMMAND_CHARS_MAX)).or(file.command);
    let buttons = actions::actions(api, record, &job, why.as_ref(), array.as_ref());
    let mut sampled = None;
    let (lead, is_final) = match &job.array {
        Some(array) => parts::of_array(api, record, array, sweep.as_ref(), query).await?,
        None if !job.groups.is_empty() => parts::of_groups(api, &job, query).await,
        None => {
            let (charts, has_all);
            (charts, sampled, has_all) = attempts_compared(api, record, query).await;
            (html! { (logs::logs(&job, query)) div.slot { (charts) } }, has_all)
        }
    };
    let files = files::files(api, record, &job).await;
    let trace = trace::of(api, record, EVENTS_MAX).await;
    // Panels that come and go sit in a `div.slot` that is always present, so that a refresh leaves the logs and the
    // open folds as they are.
    let body = html! {
        div.slot {
            (isolated(api))
            @if let Some(whose) = whose { div.notice.warn role="status" { "The name " (whose) "." } }
        }
        (heading(record, &job, why.as_ref(), command.as_deref(), buttons))
        div.slot {
            (files::warnings(&job))
            @if let Some(sampled) = &sampled { (notices(sampled)) }
            @if let Some(staging) = &staging { (preparation(staging)) }
        }
        (lead)
        div.slot { (files) }
        @if job.array.is_some() { (details(record, &job)) } @else { div.pair.wide { (timeline(&job)) (details(record, &job)) } }
        div.slot { @if let Some(sampled) = &sampled { (resources(sampled)) } (super::datasets::of_job(&job)) }
        (folded("Job file", if file.lacks_credentials { "without what looks like a credential" } else { "" }, html! { pre.spec { (file.text) } }))
        div.slot { @if !job.done && job.array.is_none() && let Some(why) = &why { (candidates(why)) } }
        (waterfall(&trace))
        div.slot { (events(trace)) }
        (stored(record, &job))
    };
    let live = if job.is_settled() && is_final { "" } else { "jobs tick" };
    Ok(Page { title: format!("Job {} ({})", cut(&job.name, 40), job.id.short()), live, body })
}

/// The curves of a job's attempts, the samples of the newest that has run, and whether all could be fetched.
async fn attempts_compared(
    api: &Api,
    record: &JobRecord,
    query: &JobQuery,
) -> (Markup, Option<SamplesWithNotices>, bool) {
    let samples::JobSamples { newest, stretches } = samples::of_job(api, record).await;
    let skipped = stretches.len().saturating_sub(ATTEMPTS_CHARTED);
    let mut runs = Vec::new();
    let mut missing = Vec::new();
    for stretch in stretches.into_iter().skip(skipped) {
        let mut name = format!("attempt {}", stretch.epoch);
        if stretch.job != record.id() {
            name += &format!(" of {}", stretch.job.short());
        }
        if let Some(cluster) = &stretch.cluster {
            name += &format!(" on {cluster}");
        }
        missing.extend((stretch.source == SamplesSource::Nowhere).then(|| name.clone()));
        runs.push(Run { name, samples: stretch.samples.unwrap_or_default() });
    }
    let note = if skipped > 0 { format!("the last {ATTEMPTS_CHARTED} attempts") } else { String::new() };
    let charts = html! {
        (curves(&runs, true, &note, query))
        @if !missing.is_empty() { p.soft { "The metrics of " (missing.join(", ")) " cannot be fetched at the moment." } }
    };
    (charts, newest, missing.is_empty())
}

fn heading(
    record: &JobRecord,
    job: &JobDetails,
    why: Option<&WhyDetails>,
    command: Option<&str>,
    actions: Markup,
) -> Markup {
    let causes: Vec<_> = why.map_or_else(|| job.cause.iter().collect(), |why| why.causes().collect());
    // An older coordinator gives no cause, but each cluster's reasons.
    let asked = why
        .iter()
        .filter(|why| why.cause.is_none() && job.state == JobState::Pending)
        .flat_map(|why| &why.clusters);
    let obstacles = asked.filter(|c| !c.reasons.is_empty()).take(OBSTACLES_MAX);
    let summary = match (causes.first(), why) {
        (Some(cause), _) => cause.text.clone(),
        (None, Some(why)) if job.array.is_none() => sentence(&why.summary),
        (None, _) => sentence(&job.summary()),
    };
    html! {
        section.panel {
            div.head {
                h1 { (cut(&job.name, 80)) }
                span.state.big.(job.state_word()) { (job.state_word()) }
                span.id.soft { (job.id) }
                span.acts { (actions) }
            }
            p.says {
                (html::with_commands(&summary))
                @if let Some(ms) = html::run_time(job, wall_now().0) { " " span.soft { "Run time: " (exact(ms)) "." } }
            }
            @for (n, cause) in causes.iter().enumerate().take(OBSTACLES_MAX) {
                p.soft data-cause=(cause.code) {
                    @if n > 0 { (html::with_commands(&cause.text)) " " }
                    (html::with_commands(&cause.remedy))
                }
            }
            @for c in obstacles { p.soft { (html::cluster_link(&c.cluster)) ": " (cut(&c.reasons.join("; "), 300)) } }
            @if let Some(of) = &job.array_of { p { "This job has the index " (of.index) " in the array " (html::job_link(of.id)) "." } }
            @if let Some(of) = &record.spec.requirements.replica {
                p { "This job is replica " (of.number) " of the service " (super::services::link(&of.service)) ", at revision " (of.revision) "." }
            }
            @if let Some(why) = &job.result_problem { p.late { "The result is incomplete: " (why) } }
            @for (words, other) in [("This is a group of the job ", job.group_of), ("This job continues ", job.resumes), ("This job was resumed as ", job.resumed_as), ("This job is a rerun of ", job.rerun_of)] {
                @if let Some(other) = other { p { (words) a.id href={ "/jobs/" (other) } { (other.short()) } "." } }
            }
            @if let Some((parent, checkpoint)) = job.forked_from.zip(job.forked_at.as_ref()) {
                p { "This job was forked from " (html::job_link(parent)) " at its checkpoint " (checkpoint) "." }
            }
            @if !job.forks.is_empty() {
                p { "Forks of this job: " @for (n, fork) in job.forks.iter().enumerate() { @if n > 0 { ", " } (html::job_link(*fork)) } "." }
            }
            @if let Some(command) = command {
                pre.command data-key="command" role="group" aria-label="Command" { (cut(command.trim(), COMMAND_CHARS_MAX)) }
            }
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

/// How an attempt ended, and the CSS class of its bar.
fn outcome(attempt: &AttemptDocument, is_paused: bool) -> (String, &'static str) {
    let (text, class): (String, _) = match &attempt.outcome {
        None if is_paused => ("paused or lost".into(), "grey"),
        None if attempt.started_at_ms.is_some() => ("running".into(), "run"),
        None => ("starting".into(), "run"),
        Some(Outcome::Exited(code)) => {
            (format!("exit code {code}"), if *code == 0 { "ok" } else { "badend" })
        }
        Some(Outcome::Signaled(signal)) => (format!("killed by signal {signal}"), "badend"),
        Some(Outcome::TimedOut) => ("reached its time limit".into(), "badend"),
        Some(Outcome::Cancelled) => ("cancelled".into(), "grey"),
        Some(Outcome::Stopped(why)) if Cause::of_stop(why) == Cause::Moved => (why.clone(), "grey"),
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
        @for attempt in &job.attempts { (attempt_row(attempt, job.is_paused(), (begin, end))) }
    };
    // A recovery raises the epoch (the attempt number) by `JUMP` without starting an attempt, so those jumps are taken
    // out.
    let number = |epoch: u64| epoch % u64::from(recovery::JUMP);
    let omitted = number(job.epoch) > job.attempts.last().map_or(0, |a| number(a.epoch))
        || job.attempts.first().is_some_and(|a| number(a.epoch) > 1);
    let body = html! {
        (html::table(&columns, rows))
        @if omitted { (html::remark("Details of older attempts are no longer stored.")) }
    };
    let note = html! { (exact(end - begin)) @if !job.done { " so far" } ", submitted " (clock(begin)) };
    panel("Attempts", note, body)
}

fn attempt_row(attempt: &AttemptDocument, is_paused: bool, axis: (u64, u64)) -> Markup {
    let stop = attempt.ended_at_ms.unwrap_or(axis.1);
    let start = attempt.started_at_ms.unwrap_or(stop);
    let (how, class) = outcome(attempt, is_paused);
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
            @if let Some(user) = &job.submitted_by { dt { "Submitted by" } dd { (html::user(user, 200)) } }
            dt { "Priority" } dd { (job.priority) }
            dt { "Resources" }
            dd {
                (count(job.nodes.into(), "node")) ", " (job.gpu_share.map_or_else(|| count(job.gpus, "GPU"), |share| format!("{share} of a GPU")))
                @if !job.gpu.is_empty() { " (" (job.gpu.join(" or ")) ")" }
            }
            dt { "Submitted" } dd { (time(job.submitted_at_ms)) }
            @if let Some(limit) = job.time_limit_words(wall_now().0, html::brief) { dt { "Time limit" } dd { (limit) } }
            @if let Some(at) = job.finished_at_ms { dt { "Finished" } dd { (time(at)) } }
            @if let Some(expiry) = job.expires_at_ms.map(clock).or_else(|| job.expiry_words().map(|words| html! { (words) })) { dt { "Expires" } dd { (expiry) } }
            @if let Some(milli) = job.cost_milli { dt { "Cost" } dd { (starling_client::documents::usd(milli)) " USD" @if !job.done { " so far" } } }
            @if let Some(bytes) = job.stored_bytes.filter(|bytes| *bytes > 0 && job.array.is_none()) { dt { "Stored files" } dd { (starling_base::Bytes(bytes).to_string()) } }
            @if let Some(cancel) = &record.cancel { dt { "Cancelled by" } dd { (html::user(&cancel.by, 200)) } }
            @if let Some(words) = job.queuing_words() { dt { "Keeps queuing" } dd { (words) } }
            @if let Some(moving) = &record.moving {
                dt { "Moving to" } dd { (moving.to.as_str()) ", requested by " (moving.by) }
            }
            @for (entry, input) in record.spec.options().inputs { dt { "Input" } dd { (entry) " is " (input.to_string()) } }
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
            @if job.losses > 0 { dt { "Lost attempts" } dd { (job.losses) } }
            @for after in job.after.iter().filter(|after| Some(after.id) != job.forked_from) {
                dt { "After" } dd { (html::job_link(after.id)) " (" (after.on) @if !after.met { ", not met" } ")" }
            }
        }
    };
    panel("Details", fetched_now(), list)
}

fn stored(record: &JobRecord, job: &JobDetails) -> Markup {
    let list = html! {
        dl.facts {
            dt { "Stored at" } dd { (html::names(&job.homes)) }
            dt { "Version" } dd { (job.version) ", generation of record holders " (record.generation) }
        }
    };
    folded("Record", "", list)
}

fn candidates(why: &WhyDetails) -> Markup {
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
    folded(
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
    folded("Events", note, crate::monitoring::events::table(&trace.events, false))
}
