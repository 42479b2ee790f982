//! Charts the metrics that jobs report, and what an attempt uses.

use std::collections::BTreeSet;

use maud::{Markup, html};
use starling_base::{CompactCollect, CompactSort};
use starling_client::documents::SamplesWithNotices;
use starling_model::monitoring::samples::{
    self, CPU, GPU_POWER, GPU_UTILIZATION, METRICS_MAX, RESOURCES, STEP, Samples,
};

use super::query::JobQuery;
use crate::chart::{self, CurveStyle, HorizontalAxis, Series};
use crate::html::{and_more, count, cut, panel, sentence};

/// The weights of earlier values that are offered for smoothing, as in TensorBoard.
const SMOOTHING: [&str; 4] = ["", "0.6", "0.9", "0.97"];

/// The samples of one attempt, and its name in a legend.
pub(crate) struct Run {
    pub name: String,
    pub samples: Samples,
}

/// A metric by step, unless some value has no step or the steps do not grow.
fn by_step(all: &Samples, metric: &str) -> Option<Vec<(u64, f64)>> {
    let Some(series) = all.metrics.get(metric) else { return Some(Vec::new()) };
    let reports = samples::reports(series).map(|report| Some((report.step?, f64::from(report.value))));
    let mut reported: Vec<_> = reports.collect::<Option<_>>()?;
    if let Some(&(first, _)) = reported.first() {
        let mut highest = first;
        let mut lag = 0;
        for &(step, _) in &reported {
            highest = highest.max(step);
            lag = lag.max(highest - step);
        }
        reported.compact_sort_by_key(|(step, _)| *step);
        // Ranks report a little out of order, but a step that starts again with each epoch is no axis.
        return (lag <= (highest - first) / 10).then_some(reported);
    }
    // The supervisors of earlier releases kept only the mean of each interval.
    let steps = &all.metrics.get(STEP)?.points;
    let values = series.points.iter().enumerate().filter_map(|(n, value)| Some((n, f64::from((*value)?))));
    let step = |n: usize| steps.get(n).copied().flatten().filter(|step| *step >= 0.0);
    let points: Vec<_> =
        values.map(|(n, value)| Some((step(n)?.round() as u64, value))).collect::<Option<_>>()?;
    points.is_sorted_by_key(|(step, _)| *step).then_some(points)
}

fn curve(runs: &[Run], metric: &str, in_sequence: bool, query: &JobQuery) -> Markup {
    let by_time = |Run { samples, .. }: &Run| -> Vec<(u64, f64)> {
        let start = if in_sequence { 0 } else { samples.started_at_ms };
        let Some(series) = samples.metrics.get(metric) else { return Vec::new() };
        let mut points: Vec<_> = samples::reports(series)
            .map(|report| (samples.started_at_ms.saturating_add(report.after_ms), f64::from(report.value)))
            .collect();
        if points.is_empty() {
            points.extend(samples.timed(series));
        }
        points.into_iter().map(|(at, value)| (at.saturating_sub(start), value)).collect()
    };
    let stepped: Option<Vec<_>> = runs.iter().map(|run| by_step(&run.samples, metric)).collect();
    let (across, points) = match stepped {
        Some(points) if metric != STEP => (HorizontalAxis::Steps, points),
        _ => (
            if in_sequence { HorizontalAxis::Clock } else { HorizontalAxis::Elapsed },
            runs.iter().map(by_time).collect(),
        ),
    };
    let series: Vec<_> =
        runs.iter().zip(points).map(|(run, points)| Series { name: run.name.clone(), points }).collect();
    let newest =
        if in_sequence { runs.iter().rev().find_map(|run| run.samples.metrics.get(metric)) } else { None };
    let last = newest.map(|series| format!("last {}", samples::number(series.newest().unwrap_or(f64::NAN))));
    let title = cut(metric, samples::NAME_MAX);
    let style = CurveStyle { smoothing: query.smooth, is_logarithmic: query.is_logarithmic(metric) };
    let has_diverged =
        |run: &&Run| run.samples.metrics.get(metric).is_some_and(|series| series.newest().is_none());
    let diverged: Vec<String> = runs.iter().filter(has_diverged).map(|run| cut(&run.name, 48)).collect();
    html! {
        div data-key={ "chart " (title) } {
            div.head {
                h3 { (title) " " span.note { (last.unwrap_or_default()) } }
                span.acts.tabs {
                    a href=(query.with_other_axis(metric)) data-stay aria-current=[style.is_logarithmic.then_some("true")]
                        aria-label={ "Log scale for " (title) } { "Log scale" }
                }
            }
            (chart::curves(&title, across, &series, style))
            @if !diverged.is_empty() { p.key.late { "Ends in a value that is not finite, which is not drawn: " (diverged.join("; ")) "." } }
        }
    }
}

fn smoothing(query: &JobQuery) -> Markup {
    html! {
        nav.tabs.smoothing aria-label="Smoothing" {
            span.soft { "Smoothing" }
            @for weight in SMOOTHING {
                @let is_chosen = weight.parse::<f64>().unwrap_or(0.0) == query.smooth;
                a href=(query.with(&[("smooth", weight)])) data-stay aria-current=[is_chosen.then_some("true")] {
                    @if weight.is_empty() { "off" } @else { (weight) }
                }
            }
        }
    }
}

/// A chart for each reported metric, with a line for each run. Runs `in_sequence` are the attempts of one job.
pub(crate) fn curves(runs: &[Run], in_sequence: bool, note: &str, query: &JobQuery) -> Markup {
    let mut metrics: BTreeSet<&str> =
        runs.iter().flat_map(|run| run.samples.metrics.keys()).map(String::as_str).compact_collect();
    let is_by_step =
        |metric: &&str| *metric != STEP && runs.iter().all(|run| by_step(&run.samples, metric).is_some());
    if metrics.iter().any(is_by_step) {
        metrics.remove(STEP);
    }
    let mut drawn = runs.iter().flat_map(|run| &run.samples.metrics).filter(|(name, _)| *name != STEP);
    let has_means =
        drawn.any(|(_, series)| series.points.len() > 1 && samples::reports(series).next().is_none());
    // A job's own page has a notice for its ignored values.
    let with_gaps = runs.iter().filter(|run| !in_sequence && run.samples.ignored > 0).count() as u64;
    let body = html! {
        (smoothing(query))
        div.charts { @for metric in metrics.iter().take(METRICS_MAX) { (curve(runs, metric, in_sequence, query)) } }
        (and_more(metrics.len().saturating_sub(METRICS_MAX) as u64))
        @if with_gaps > 0 {
            p.key { "Some values of " (count(with_gaps, "job")) " were not finite or not valid, and are not drawn. Each job's page says why." }
        }
        @if has_means { p.key { "An earlier release kept only the mean of each interval, so a curve may not end on the last value." } }
        @if runs.len() > 1 {
            p.key {
                @for (n, run) in runs.iter().enumerate().filter(|(_, run)| !run.samples.metrics.is_empty()) {
                    span { (chart::swatch(n)) (cut(&run.name, 48)) }
                }
            }
        }
    };
    html! { @if !metrics.is_empty() { (panel("Curves", note, body)) } }
}

/// The notices for an attempt's submitter, such as idle GPUs or metric values that were ignored.
pub(crate) fn notices(document: &SamplesWithNotices) -> Markup {
    let ignored = document.samples.as_ref().and_then(|all| Some((all.ignored, all.ignored_why.as_ref()?)));
    html! {
        @for notice in document.idle.iter().chain(&document.notices) { div.notice.warn { (sentence(notice)) } }
        @if let Some((n, why)) = ignored {
            div.notice.warn { "Ignored: " (count(n, "value")) " among the reported metrics. The last: " (why) "." }
        }
    }
}

/// What an attempt uses.
pub(crate) fn resources(document: &SamplesWithNotices) -> Markup {
    let Some(all) = document.samples.as_ref().filter(|all| !all.resources.is_empty()) else {
        return Markup::default();
    };
    let charts = RESOURCES.iter().filter_map(|&(resource, title)| {
        let series = all.resources.get(resource)?;
        let (unit, scale) = match resource {
            GPU_UTILIZATION => ("%", 100.0),
            GPU_POWER => ("W", 1.0),
            CPU => ("cores", 1.0),
            _ if series.peak < f64::from(1 << 30) => ("MiB", 1.0 / f64::from(1 << 20)),
            _ => ("GiB", 1.0 / f64::from(1 << 30)),
        };
        let mut note = samples::summary(resource, series);
        if resource == GPU_POWER
            && let Some(joules) = all.energy_joules
        {
            note += &format!(", {} in all", samples::energy(joules));
        }
        let points = all.timed(series).map(|(at, value)| (at, value * scale)).collect();
        Some(chart::titled(title, &note, chart::lines(title, unit, &[Series { name: title.into(), points }])))
    });
    panel(
        "Resource use",
        format!("attempt {}", document.epoch),
        html! { div.charts { @for chart in charts { (chart) } } },
    )
}

#[cfg(test)]
mod tests {
    use starling_base::Span;

    use super::*;

    fn run(started_at_ms: u64, lines: [&str; 2]) -> Run {
        let mut samples = Samples::new(started_at_ms, Span::secs(10));
        samples.report(Span::secs(1), lines[0]);
        samples.report(Span::secs(11), lines[1]);
        Run { name: "<b>".into(), samples }
    }

    #[test]
    fn runs_are_overlaid_by_step_or_else_from_their_own_starts() {
        let first = || run(0, ["step=100 loss=2.4", "step=200 loss=2.2"]);
        let stepped = curves(
            &[first(), run(9_000_000, ["step=200 loss=2.2", "step=300 loss=2.1"])],
            false,
            "",
            &JobQuery::default(),
        )
        .0;
        assert_eq!(stepped.matches("<polyline").count(), 2, "{stepped}");
        assert!(stepped.contains(">step 100<") && stepped.contains(">step 300<"), "{stepped}");
        assert!(stepped.contains("on a scale from 2") && !stepped.contains("<b>"), "{stepped}");
        assert!(
            stepped.contains("data-values=\"100:2.4 200:2.2\"") && !stepped.contains("the mean"),
            "{stepped}"
        );
        for lines in [["loss=1", "loss=2"], ["step=9 loss=1", "step=1 loss=2"]] {
            let timed = curves(&[first(), run(9_000_000, lines)], false, "", &JobQuery::default()).0;
            assert!(timed.contains(">after 11.0 s<") && !timed.contains(">step 100<"), "{timed}");
        }
    }

    #[test]
    fn a_divergence_is_named_and_each_metric_has_its_own_axis() {
        let query = JobQuery { log: "loss".into(), smooth: 0.9, ..JobQuery::default() };
        let drawn = curves(&[run(0, ["step=1 loss=2 acc=0", "step=2 loss=nan acc=1"])], false, "", &query).0;
        for part in [
            "which is not drawn: &lt;b&gt;.",
            "loss, on a logarithmic",
            "acc, on a scale",
            "?smooth=0.9&amp;log=loss,acc",
        ] {
            assert!(drawn.contains(part), "{part}: {drawn}");
        }
    }

    #[test]
    fn ranks_may_report_out_of_order_and_the_means_of_an_earlier_release_are_drawn() {
        let mut ranks = run(0, ["step=1 loss=3", "step=50 loss=1"]);
        ranks.samples.report(Span::secs(11), "loss=2 step=49");
        assert_eq!(by_step(&ranks.samples, "loss"), Some(vec![(1, 3.0), (49, 2.0), (50, 1.0)]));
        let series =
            |points: [u32; 2]| serde_json::json!({ "points": points, "last": 1, "mean": 1, "peak": 1 });
        let old = serde_json::json!({ "metrics": { "step": series([5, 15]), "loss": series([3, 2]) } });
        let samples = serde_json::from_value(old).expect("samples");
        let drawn = curves(&[Run { name: "old".into(), samples }], true, "", &JobQuery::default()).0;
        assert!(drawn.contains("\"5:3 15:2\"") && drawn.contains("only the mean"), "{drawn}");
    }
}
