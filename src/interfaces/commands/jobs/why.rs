//! `starling why`, and the output of a dry run: the deciding cause, and each cluster's reasons for and against a job.

use starling_base::Bytes;
use starling_client::client::escape;
use starling_client::documents::*;
use starling_model::JobState;
use starling_model::cause::{Cause, Explanation};
use starling_model::resources::gpu_share;

use super::list::staging_lines;
use crate::output::{Table, brief, count, hanging, naming_people, plain, terminal_width};
use crate::{CommandContext, CommandResult, Reply, names};

/// Scores that differ by less than the table shows count as equal.
const TIE: f64 = 0.005;
/// Equally good clusters that a summary names.
const TIES_NAMED: usize = 8;
/// `starling job` waits no longer than this for the reason.
const LINE_WITHIN: std::time::Duration = std::time::Duration::from_secs(3);

/// `starling why ID`
pub async fn why(ctx: &CommandContext, id: &str) -> CommandResult {
    let mut why: WhyDetails = ctx.client.get(&format!("/v1/jobs/{}/why", escape(id))).await?;
    let mut hint = None;
    if why.state.is_some_and(|state| state.is_final()) {
        let latest = names::latest(ctx, id).await?;
        if latest.replaces.or(latest.resumes).is_some() {
            why = ctx.client.get(&format!("/v1/jobs/{}/why", latest.id)).await?;
        }
        hint = Box::pin(super::resume::dependents::hint(ctx, &latest)).await;
    }
    let mut text = why_text(ctx, &why, 0);
    text.extend(hint.map(|hint| hanging("", &hint)));
    Ok(Reply::new(&why, text))
}

/// The explanation, if it comes soon.
pub async fn ask(ctx: &CommandContext, job: &JobDocument) -> Option<WhyDetails> {
    let path = format!("/v1/jobs/{}/why", job.id);
    tokio::time::timeout(LINE_WITHIN, ctx.client.get(&path)).await.ok()?.ok()
}

/// The explanation of a job that waits, is to move or has a silent cluster, if that can be found out.
pub async fn if_held_up(ctx: &CommandContext, job: &JobDetails) -> Option<WhyDetails> {
    if job.state == JobState::Pending {
        return ask(ctx, job).await;
    }
    if job.done || job.cluster.is_none() {
        return None;
    }
    let why = ask(ctx, job).await?;
    if why.cause.is_some() {
        return Some(why);
    }
    // An older peer gives no cause.
    let list: ClusterList =
        tokio::time::timeout(LINE_WITHIN, ctx.client.get("/v1/clusters")).await.ok()?.ok()?;
    list.clusters
        .iter()
        .find(|cluster| Some(&cluster.name) == job.cluster.as_ref() && cluster.liveness != "alive")?;
    Some(why)
}

/// Each cause with its remedy as the rows of a table of facts. A remedy that two causes share is said once.
pub fn cause_rows<'a>(
    ctx: &CommandContext,
    causes: impl IntoIterator<Item = &'a Explanation>,
) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    for cause in causes {
        rows.push((if rows.is_empty() { "why" } else { "also" }, naming_people(ctx, &cause.text)));
        let remedy = ("next", plain(&cause.remedy));
        if !rows.contains(&remedy) {
            rows.push(remedy);
        }
    }
    rows
}

/// Makes the summary of a dry run name all of the best clusters if there are several, because the job's id decides
/// among those.
pub fn mention_ties(why: &mut WhyDocument) {
    let best =
        why.clusters.first().filter(|best| best.fits_ever && why.refused.is_none() && why.groups.is_none());
    let Some((best, score)) = best.and_then(|best| Some((best, best.score?))) else { return };
    let as_good = |other: &&CandidateDocument| {
        other.fits_ever
            && other.fits_now == best.fits_now
            && other.score.is_some_and(|s| (s - score).abs() < TIE)
    };
    let names: Vec<&str> = why.clusters.iter().filter(as_good).map(|other| other.cluster.as_str()).collect();
    if names.len() > 1 {
        let verb = if best.fits_now { "could start now" } else { "would have to wait, and could then start" };
        let more = if names.len() > TIES_NAMED { ", …" } else { "" };
        let named = names[..names.len().min(TIES_NAMED)].join(", ");
        why.summary =
            format!("the job {verb} on any of {} equally good clusters: {named}{more}", names.len());
    }
}

/// The state, the causes and their remedies, which is all that a terminal shows without `--wide`.
fn causes_text(ctx: &CommandContext, why: &WhyDetails, state: JobState) -> String {
    let word = if why.is(Cause::Paused) { "paused" } else { state.as_str() };
    let mut lead = format!("{}: ", ctx.style.state(word));
    let indent = " ".repeat(console::measure_text_width(&lead));
    let mut text = String::new();
    for (_, line) in cause_rows(ctx, why.causes()) {
        text += &hanging(&std::mem::replace(&mut lead, indent.clone()), &line);
    }
    if !state.is_final() {
        text += &ctx.style.dim("--wide shows each cluster's details");
        text.push('\n');
    }
    text
}

/// The explanation for people. A pipe, `--wide` and a dry run get each cluster with its reasons, and so does the answer
/// of an older peer. `margin` is the number of columns that the caller puts before each line.
pub fn why_text(ctx: &CommandContext, why: &WhyDetails, margin: usize) -> String {
    if let Some(state) = why.state
        && why.cause.is_some()
        && terminal_width().is_some()
    {
        return causes_text(ctx, why, state);
    }
    let style = ctx.style;
    // Any other summary begins with its state.
    let runs = why.state == Some(JobState::Running) && !why.is(Cause::Paused);
    let state = if runs { format!("{}: ", style.state("running")) } else { String::new() };
    let mut text = format!("{state}{}\n", naming_people(ctx, &why.summary));
    for (title, line) in cause_rows(ctx, why.causes()) {
        text += &format!("{} {line}\n", style.dim(&format!("{title}:")));
    }
    // An ended job starts nowhere.
    if why.state.is_some_and(|state| state.is_final()) {
        return text;
    }
    if let Some(owner) = why.owner.as_ref()
        && terminal_width().is_none()
    {
        text.push_str(&style.dim(&format!("coordinated by {owner}")));
        text.push('\n');
    }
    for line in staging_lines(why.staging.as_ref(), wall_now().0) {
        text.push_str(&format!("{line}\n"));
    }
    let head = &[
        "CLUSTER", "FITS", "WAIT", "DATA", "IMAGE", "START", "USD", "KWH", "SCORE", "QUEUE", "SEEN", "REASON",
    ];
    let mut table =
        Table::new(style, head).optional(&["SEEN", "KWH", "IMAGE", "DATA", "SCORE", "WAIT", "USD", "QUEUE"]);
    let dash = || "-".to_owned();
    for c in &why.clusters {
        let terms: Vec<String> = c
            .terms
            .iter()
            .filter(|(_, v)| v.abs() >= 0.005)
            .map(|(k, v)| format!("{} {v:.2}", plain(k)))
            .collect();
        let words = if c.reasons.is_empty() { terms.join(", ") } else { plain(&c.reasons.join("; ")) };
        let e = c.estimate.as_ref();
        let about = |ms: u64| if ms == 0 { "0".to_owned() } else { format!("~{}", brief(ms)) };
        let moved = |bytes: u64, ms: u64| {
            if bytes == 0 { dash() } else { format!("{} ~{}", Bytes(bytes), brief(ms)) }
        };
        table.row([
            c.cluster.to_string(),
            if c.fits_now {
                "now"
            } else if c.fits_ever {
                "later"
            } else {
                "never"
            }
            .to_owned(),
            e.map_or_else(dash, |e| about(e.wait_ms)),
            e.map_or_else(dash, |e| moved(e.data_bytes, e.data_ms)),
            e.map_or_else(dash, |e| moved(e.image_bytes, e.image_ms)),
            e.map_or_else(dash, |e| about(e.start_ms)),
            e.map_or_else(dash, |e| format!("{:.2}", e.usd)),
            e.map_or_else(dash, |e| format!("{:.2}", e.kwh)),
            c.score.map_or_else(dash, |s| format!("{s:.2}")),
            c.queue_place.map_or_else(dash, |place| format!("{place} ahead")),
            c.report_age_ms.map_or_else(dash, brief),
            words,
        ]);
    }
    text += &table.render_beside(margin);
    for c in why.clusters.iter().filter(|c| !c.ahead.is_empty()) {
        let line = |a: &AheadDocument| {
            let gpus = count(gpu_share::amount(a.gpus, a.gpu_share), "GPU");
            format!("{} (priority {}, {gpus}, {})", a.job.short(), a.priority, brief(a.age_ms))
        };
        let ahead: Vec<String> = c.ahead.iter().map(line).collect();
        text.push_str(&format!("queued ahead of it at {}: {}\n", c.cluster, ahead.join(", ")));
    }
    text + &groups_text(style, why.groups.as_ref())
}

/// Where a job's groups would go.
fn groups_text(style: crate::output::Style, groups: Option<&GroupsDocument>) -> String {
    let Some(plan) = groups.filter(|g| g.why_not.is_none()) else { return String::new() };
    let mut table = Table::new(style, &["GROUP", "CLUSTER"]);
    for g in &plan.groups {
        table.row([plain(&g.name), g.cluster.to_string()]);
    }
    let mut text = format!("\n{}", table.render());
    for a in &plan.apart {
        text.push_str(&format!(
            "{} and {}: {}/s between clusters, {:.0} % of the link, {:.0} ms\n",
            plain(&a.from),
            plain(&a.to),
            Bytes(a.rate),
            a.link_share * 100.0,
            a.rtt_ms
        ));
    }
    text.push_str(if plan.exact {
        "this is the cheapest possible placement\n"
    } else {
        "this is the cheapest placement found; the search was not exhaustive\n"
    });
    text
}
