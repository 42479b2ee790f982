//! `starling why`, and the output of a dry run: each cluster with the reasons for and against running a job there.

use starling_base::Bytes;
use starling_client::client::escape;
use starling_client::documents::*;
use starling_model::energy::WOULD_WAIT;

use super::jobs::staging_lines;
use super::output::{Table, brief, count, hanging, naming_people, plain, terminal_width};
use super::{Asking, CommandResult, Reply};

/// Scores that differ by less than the table shows count as equal.
const TIE: f64 = 0.005;
/// Equally good clusters that a summary names.
const TIES_NAMED: usize = 8;
/// `starling job` waits no longer than this for the reason.
const LINE_WITHIN: std::time::Duration = std::time::Duration::from_secs(3);
/// Part of the supervisor's note on an attempt that found no checkpoint.
pub const FRESH_START: &str = "this attempt starts from the beginning";

/// `starling why ID`
pub async fn why(asking: &Asking, id: &str) -> CommandResult {
    let mut why: WhyDocument = asking.client.get(&format!("/v1/jobs/{}/why", escape(id))).await?;
    if why.state.is_some_and(|state| state.is_final()) {
        let latest = super::resume::latest(asking, id).await?;
        if latest.resumes.is_some() {
            why = asking.client.get(&format!("/v1/jobs/{}/why", latest.id)).await?;
        }
    }
    Ok(Reply::new(&why, why_text(asking, &why, 0)))
}

/// The explanation, if it comes soon.
pub async fn ask(asking: &Asking, job: &JobDocument) -> Option<WhyDocument> {
    let path = format!("/v1/jobs/{}/why", job.id);
    tokio::time::timeout(LINE_WITHIN, asking.client.get(&path)).await.ok()?.ok()
}

/// A line that says why a pending job waits, or that a placed job's cluster is silent, if that can be found out.
pub async fn line(asking: &Asking, job: &JobDocument) -> Option<String> {
    if job.state != starling_model::JobState::Pending {
        let name = job.cluster.as_ref().filter(|_| !job.done)?;
        let list: ClusterList =
            tokio::time::timeout(LINE_WITHIN, asking.client.get("/v1/clusters")).await.ok()?.ok()?;
        list.clusters.iter().find(|cluster| cluster.name == *name && cluster.liveness != "alive")?;
    }
    let why = ask(asking, job).await?;
    if starling_model::pause::is_reason(&job.reason) {
        // The state's line has the reason already.
        return Some(plain(why.summary.strip_prefix(&job.reason)?.strip_prefix("; ")?));
    }
    let Some(rest) = why.summary.strip_prefix("pending") else { return Some(plain(&why.summary)) };
    Some(plain(rest.strip_prefix(&format!(" ({})", job.reason)).unwrap_or(rest).strip_prefix(": ")?))
}

/// Makes the summary of a dry run name all of the best clusters if there are several, because the job's id decides
/// among those. A summary that announces a wait for better electricity stays.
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
    if names.len() > 1 && !why.summary.starts_with(WOULD_WAIT) {
        let verb = if best.fits_now { "could start now" } else { "would have to wait, and could then start" };
        let more = if names.len() > TIES_NAMED { ", …" } else { "" };
        let named = names[..names.len().min(TIES_NAMED)].join(", ");
        why.summary =
            format!("the job {verb} on any of {} equally good clusters: {named}{more}", names.len());
    }
}

/// A pending job's reason for people: with short ids, and without the note on how its last attempt began.
pub fn short_reason(reason: &str) -> String {
    let note = reason.rsplit_once(" (").filter(|(_, note)| note.contains(FRESH_START) && note.ends_with(')'));
    let short =
        |word: &str| word.parse::<starling_base::JobId>().map_or_else(|_| word.to_owned(), |id| id.short());
    note.map_or(reason, |(before, _)| before).split(' ').map(short).collect::<Vec<_>>().join(" ")
}

/// The two parts of `(REASON): EXPLANATION`. Each may have brackets of its own.
fn split_reason(summary: &str) -> Option<(&str, &str)> {
    let inner = summary.strip_prefix('(')?;
    let is_balanced = |text: &str| text.matches('(').count() == text.matches(')').count();
    let (end, _) = inner.match_indices("): ").find(|(at, _)| is_balanced(&inner[..*at]))?;
    Some((&inner[..end], &inner[end + "): ".len()..]))
}

/// Each cluster with its reasons. `margin` is the number of columns that the caller puts before each line.
pub fn why_text(asking: &Asking, why: &WhyDocument, margin: usize) -> String {
    let style = asking.style;
    let state = why.state.filter(|_| !starling_model::pause::is_reason(&why.summary));
    let state = state.map_or_else(String::new, |s| format!("{}: ", style.state(s.as_str())));
    // The summary of an ended or pending job begins with its state.
    let rest = why.state.and_then(|s| why.summary.strip_prefix(s.as_str()));
    let summary = rest.and_then(|rest| {
        rest.strip_prefix(": ").or(rest.strip_prefix(" (waits for a cluster): ")).or(rest.strip_prefix(' '))
    });
    let summary = naming_people(asking, summary.unwrap_or(&why.summary));
    let mut text = match split_reason(&summary).filter(|_| terminal_width().is_some()) {
        Some((reason, rest)) => {
            let indent = " ".repeat(console::measure_text_width(&state));
            hanging(&state, &short_reason(reason)) + &hanging(&indent, rest)
        }
        None => format!("{state}{summary}\n"),
    };
    // An ended job starts nowhere.
    if why.state.is_some_and(|state| state.is_final()) {
        return text;
    }
    if let Some(owner) = why.owner.as_ref().filter(|_| terminal_width().is_none()) {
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
            let gpus = count(starling_model::gpu_share::amount(a.gpus, a.gpu_share), "GPU");
            format!("{} (priority {}, {gpus}, {})", a.job.short(), a.priority, brief(a.age_ms))
        };
        let ahead: Vec<String> = c.ahead.iter().map(line).collect();
        text.push_str(&format!("queued ahead of it at {}: {}\n", c.cluster, ahead.join(", ")));
    }
    text + &groups_text(style, why.groups.as_ref())
}

/// Where a job's groups would go.
fn groups_text(style: super::output::Style, groups: Option<&GroupsDocument>) -> String {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_preempted_job_says_what_happened_apart_from_why_it_waits() {
        let stopped = "stopped at a (preempted); runs again from the beginning";
        let summary = format!("({stopped} (no checkpoint was restored, so {FRESH_START})): it waits (a): b");
        let (reason, rest) = split_reason(&summary).expect("two parts");
        assert_eq!((short_reason(reason).as_str(), rest), (stopped, "it waits (a): b"));
        assert_eq!(short_reason("stopped at a (preempted)"), "stopped at a (preempted)");
    }
}
