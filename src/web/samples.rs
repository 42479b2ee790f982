//! Charts what a job's newest attempt uses, and the metrics that it reports.

use maud::{Markup, html};
use starling_client::documents::SamplesWithNotices;
use starling_model::samples::{self, CPU, GPU_POWER, GPU_UTILIZATION, RESOURCES, Samples, Series};

use super::chart;
use super::html::{count, cut, panel, remark, sentence};

fn plot(all: &Samples, title: &str, series: &Series, (unit, scale): (&str, f64), note: String) -> Markup {
    let points = all.timed(series).map(|(at, value)| (at, value * scale)).collect();
    panel(title, note, chart::lines(title, unit, &[chart::Series { name: title.into(), points }]))
}

pub(super) fn charts(document: &SamplesWithNotices) -> Markup {
    let notices = html! {
        @for notice in document.idle.iter().chain(&document.notices) { section.panel { p.late { (sentence(notice)) } } }
    };
    let Some(all) = &document.samples else { return notices };
    let unit = |resource: &str| match resource {
        GPU_UTILIZATION => ("%", 100.0),
        GPU_POWER => ("W", 1.0),
        CPU => ("cores", 1.0),
        _ => ("GiB", 1.0 / f64::from(1 << 30)),
    };
    let measured = RESOURCES.iter().filter_map(|(resource, title)| {
        let series = all.resources.get(*resource)?;
        let energy = all
            .energy_joules
            .filter(|_| *resource == GPU_POWER)
            .map(|joules| format!(", {} in all", samples::energy(joules)));
        let note = format!(
            "attempt {}: {}{}",
            document.epoch,
            samples::summary(resource, series),
            energy.unwrap_or_default()
        );
        Some(plot(all, title, series, unit(resource), note))
    });
    let reported = all.metrics.iter().map(|(name, series)| {
        let note = format!(
            "reported by attempt {}, last {}",
            document.epoch,
            samples::number(series.newest().unwrap_or(f64::NAN))
        );
        plot(all, &cut(name, samples::NAME_MAX), series, ("", 1.0), note)
    });
    html! {
        (notices)
        div.pair { @for chart in reported.chain(measured) { (chart) } }
        @if let Some(why) = &all.ignored_why {
            (remark(&format!("Ignored: {} among the reported metrics. The last: {why}.", count(all.ignored, "value"))))
        }
    }
}
