//! Draws charts over time as inline SVG. The labels are HTML, so they keep their size when the chart is stretched.

use maud::{Markup, html};

use super::html::{clock, count, cut, exact, number, remark, tenths};

/// The stylesheet has this many colours, and later series share the last one.
pub const COLOURS: usize = 9;
/// Curves that can be told apart: eight colours, each solid, dashed and dotted.
pub(crate) const CURVES_MAX: usize = 24;
const WIDTH: f64 = 1_000.0;
const HEIGHT: f64 = 100.0;

/// One named sequence of values.
#[derive(Debug, Clone, Default)]
pub struct Series {
    /// The series' name in the legend, which is shown if there are several series.
    pub name: String,
    /// Milliseconds since 1970 and the value then, oldest first. Values that are not finite are left out.
    pub points: Vec<(u64, f64)>,
}

impl Series {
    fn finite(&self) -> impl Iterator<Item = (u64, f64)> + '_ {
        self.points.iter().copied().filter(|(_, value)| value.is_finite())
    }

    /// What `pointer.js` shows for each point. Samples have single precision, whose text has no stray digits.
    fn values(&self) -> String {
        self.finite().map(|(at, value)| format!("{at}:{}", single(value))).collect::<Vec<_>>().join(" ")
    }
}

fn single(value: f64) -> f32 {
    value.clamp(f32::MIN.into(), f32::MAX.into()) as f32
}

/// What the first number of a point is.
#[derive(Clone, Copy)]
pub(crate) enum HorizontalAxis {
    /// Milliseconds since 1970.
    Clock,
    /// Milliseconds since an attempt's start.
    Elapsed,
    /// A training step.
    Steps,
}

impl HorizontalAxis {
    fn label(self, at: u64) -> Markup {
        match self {
            Self::Clock => clock(at),
            Self::Elapsed if at == 0 => html! { "start" },
            Self::Elapsed => html! { "after " (exact(at)) },
            Self::Steps => html! { "step " (number(at)) },
        }
    }

    /// The name of this kind of axis in `pointer.js`.
    fn as_str(self) -> &'static str {
        match self {
            Self::Clock => "clock",
            Self::Elapsed => "elapsed",
            Self::Steps => "steps",
        }
    }
}

struct Axes {
    across: HorizontalAxis,
    time: (u64, u64),
    value: (f64, f64),
    is_logarithmic: bool,
}

impl Axes {
    /// Axes that hold zero and all points, or none if there are no points. Each point lasts `width_ms`.
    fn around(points: impl Iterator<Item = (u64, f64)>, width_ms: u64) -> Option<Self> {
        let mut time = None::<(u64, u64)>;
        let mut low = 0.0_f64;
        let mut high = 0.0_f64;
        for (at, value) in points {
            time = Some(time.map_or((at, at), |(first, last)| (first.min(at), last.max(at))));
            low = low.min(value);
            high = high.max(value);
        }
        let (first, last) = time?;
        let high = if low == high { 1.0 } else { round_up(high) };
        Some(Self {
            across: HorizontalAxis::Clock,
            time: (first, last.saturating_add(width_ms)),
            value: (0.0 - round_up(-low), high),
            is_logarithmic: false,
        })
    }

    /// The points of a line. The first is repeated, so that a single one shows as a dot.
    fn line(&self, points: impl Iterator<Item = (u64, f64)>) -> Option<String> {
        let points: Vec<String> =
            points.map(|(at, value)| format!("{:.1},{:.1}", self.x(at), self.y(value))).collect();
        Some(format!("{} {}", points.first()?, points.join(" ")))
    }

    fn x(&self, at: u64) -> f64 {
        WIDTH * at.saturating_sub(self.time.0) as f64 / (self.time.1 - self.time.0).max(1) as f64
    }

    fn y(&self, value: f64) -> f64 {
        if self.is_logarithmic {
            return HEIGHT * (self.value.1.ln() - value.ln()) / (self.value.1.ln() - self.value.0.ln());
        }
        // Halved first, so that the difference of two huge values is still finite.
        HEIGHT * ((self.value.1 / 2.0 - value / 2.0) / (self.value.1 / 2.0 - self.value.0 / 2.0))
    }
}

/// The next round number, whose half is round too.
fn round_up(value: f64) -> f64 {
    if value <= 0.0 {
        return 0.0;
    }
    let unit = 10_f64.powf(value.log10().floor());
    let round = [1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0].map(|factor| factor * unit);
    round.into_iter().find(|round| *round >= value && round.is_finite()).unwrap_or(value)
}

/// A value with about three significant digits and `more`, and its unit.
fn label(value: f64, more: usize, unit: &str) -> String {
    let number = match value.abs() {
        0.0 => "0".into(),
        size if !(1e-3..1e9).contains(&size) => format!("{value:.*e}", 1 + more),
        size => match (2.0 - size.log10().floor() + more as f64) as usize {
            0 => format!("{value:.0}"),
            decimals => format!("{value:.decimals$}").trim_end_matches('0').trim_end_matches('.').to_owned(),
        },
    };
    format!("{number} {unit}").trim_end().to_owned()
}

/// The labels of an axis from the top, with as many digits as it takes to be right to a hundredth of its height.
fn labels((low, high): (f64, f64), unit: &str) -> [String; 3] {
    let values = [high, high / 2.0 + low / 2.0, low];
    let is_right = |value: f64, more: usize| {
        label(value, more, "")
            .parse::<f64>()
            .is_ok_and(|shown| (shown - value).abs() <= high / 100.0 - low / 100.0)
    };
    let more = (0..12).find(|more| values.iter().all(|value| is_right(*value, *more))).unwrap_or(12);
    values.map(|value| label(value, more, unit))
}

/// A line for each series. `title` is read out by screen readers, and `unit` follows the values, as in `250 W`.
pub fn lines(title: &str, unit: &str, series: &[Series]) -> Markup {
    let Some(axes) = Axes::around(series.iter().flat_map(Series::finite), 0) else { return empty() };
    let marks = html! {
        @for (n, one) in series.iter().enumerate() {
            @if let Some(points) = axes.line(one.finite()) {
                polyline class={ "a" (n.min(COLOURS - 1)) } points=(points) fill="none"
                    data-values=(one.values()) data-name=[(series.len() > 1).then(|| cut(&one.name, 120))]
                    stroke-width="2" stroke-linejoin="round" stroke-linecap="round" vector-effect="non-scaling-stroke" {}
            }
        }
    };
    frame(title, unit, &axes, series, marks)
}

fn curve_class(n: usize) -> String {
    format!("curve a{} dash{}", n % (COLOURS - 1), n / (COLOURS - 1))
}

/// A piece of the `n`th of the [`curves`], for a legend.
pub(crate) fn swatch(n: usize) -> Markup {
    html! { svg.swatch viewBox="0 0 24 10" aria-hidden="true" { path class=(curve_class(n)) d="M1 5H23" {} } }
}

/// How [`curves`] are drawn.
#[derive(Clone, Copy)]
pub(crate) struct CurveStyle {
    /// The weight of earlier values in an exponential moving average, from 0 to below 1.
    pub smoothing: f64,
    pub is_logarithmic: bool,
}

/// A point of a curve, as it was reported and as it is drawn.
struct Smoothed {
    at: u64,
    reported: f64,
    value: f64,
}

/// The moving average is divided by the sum of its weights, so that its start is not drawn towards zero.
fn smoothed(series: &Series, weight: f64) -> Vec<Smoothed> {
    let mut points = Vec::new();
    let mut value = 0.0;
    let mut weights = 0.0;
    for (at, reported) in series.finite() {
        weights = weights * weight + 1.0;
        value = value * (1.0 - 1.0 / weights) + reported / weights;
        points.push(Smoothed { at, reported, value });
    }
    points
}

/// Round bounds that are close around some values: a loss may move only in its second decimal.
fn fitted(low: f64, high: f64, is_logarithmic: bool) -> Option<(f64, f64)> {
    if is_logarithmic && (low == high || high > 2.0 * low) {
        let unit = 10_f64.powf(low.log10().floor());
        let bottom = ((low / unit).floor() * unit).min(low);
        return Some(if low == high { (low / 2.0, high * 2.0) } else { (bottom, round_up(high)) });
    }
    // A finer unit would need long labels.
    let unit = 2.0 * 10_f64.powf(((high - low) / 4.0).max(low.abs().max(high.abs()) / 100.0).log10().floor());
    let bounds = ((low / unit).floor() * unit, (high / unit).ceil() * unit + 0.0);
    (low < high && bounds.0 < bounds.1).then_some(bounds)
}

/// Like [`lines`], without a legend, and on a scale that fits the values. A logarithmic axis has no place for a value
/// of zero or less, so the line has a gap there.
pub(crate) fn curves(title: &str, across: HorizontalAxis, series: &[Series], style: CurveStyle) -> Markup {
    let points = || series.iter().flat_map(Series::finite);
    let Some(mut axes) = Axes::around(points(), 0) else { return empty() };
    let has_place = |value: f64| !style.is_logarithmic || value > 0.0;
    let curves: Vec<Vec<Smoothed>> = series.iter().map(|one| smoothed(one, style.smoothing)).collect();
    let values = || {
        curves
            .iter()
            .flatten()
            .flat_map(|point| [point.reported, point.value])
            .filter(|value| has_place(*value))
    };
    let (Some(low), Some(high)) = (values().reduce(f64::min), values().reduce(f64::max)) else {
        return remark("No value is above zero, so a logarithmic axis shows none.");
    };
    axes.across = across;
    if let Some(bounds) = fitted(low, high, style.is_logarithmic) {
        axes.value = bounds;
        axes.is_logarithmic = style.is_logarithmic;
    }
    let is_smoothed = style.smoothing > 0.0;
    let values = |piece: &[Smoothed]| {
        let text = |point: &Smoothed| {
            let smoothed = if is_smoothed { format!(":{}", single(point.value)) } else { String::new() };
            format!("{}:{}{smoothed}", point.at, single(point.reported))
        };
        piece.iter().map(text).collect::<Vec<_>>().join(" ")
    };
    let marks = html! {
        @if is_smoothed {
            @for (n, curve) in curves.iter().enumerate() {
                @for piece in curve.split(|point| !has_place(point.reported)) {
                    @if let Some(points) = axes.line(piece.iter().map(|point| (point.at, point.reported))) {
                        polyline class={ "reported a" (n % (COLOURS - 1)) } points=(points) {}
                    }
                }
            }
        }
        @for (n, curve) in curves.iter().enumerate() {
            @for piece in curve.split(|point| !has_place(point.value)) {
                @if let Some(points) = axes.line(piece.iter().map(|point| (point.at, point.value))) {
                    polyline class={ (curve_class(n)) @if piece.len() == 1 { " single" } } points=(points)
                        data-values=(values(piece)) data-name=[(series.len() > 1).then(|| cut(&series[n].name, 120))] {}
                }
            }
        }
    };
    let left_out = points().filter(|(_, value)| !has_place(*value)).count() as u64;
    html! {
        (frame(title, "", &axes, &[], marks))
        @if left_out > 0 { p.key.late { "The logarithmic axis leaves out " (count(left_out, "value")) " of zero or less." } }
    }
}

/// One of several charts in a panel.
pub(crate) fn titled(title: &str, note: &str, chart: Markup) -> Markup {
    html! { div { h3 { (title) " " span.note { (note) } } (chart) } }
}

/// A bar from each point's time to `step_ms` later, with the series stacked. Negative values count as zero.
pub fn stacked_bars(title: &str, unit: &str, step_ms: u64, series: &[Series]) -> Markup {
    let mut tops = std::collections::BTreeMap::<u64, f64>::new();
    let mut bars = Vec::new();
    for (n, one) in series.iter().enumerate() {
        for (at, value) in one.finite() {
            let top = tops.entry(at).or_default();
            if value > 0.0 {
                *top += value;
                bars.push((n, at, value, *top));
            }
        }
    }
    let Some(axes) = Axes::around(tops.into_iter(), step_ms) else { return empty() };
    let width = 0.9 * axes.x(axes.time.0.saturating_add(step_ms));
    let marks = html! {
        @for (n, at, value, top) in bars {
            rect class={ "b" (n.min(COLOURS - 1)) } x=(tenths(axes.x(at))) y=(tenths(axes.y(top)))
                width=(tenths(width)) height=(tenths(axes.y(top - value) - axes.y(top))) {
                title { (cut(&series[n].name, 48)) ": " (label(value, 0, unit)) " from " (clock(at)) }
            }
        }
    };
    frame(title, unit, &axes, series, marks)
}

fn empty() -> Markup {
    remark("There is nothing to show yet.")
}

fn frame(title: &str, unit: &str, axes: &Axes, series: &[Series], marks: Markup) -> Markup {
    let (first, last) = axes.time;
    let (low, high) = axes.value;
    let labels = if axes.is_logarithmic {
        [high, low.sqrt() * high.sqrt(), low].map(|value| label(value, usize::from(high < 2.0 * low), unit))
    } else {
        labels(axes.value, unit)
    };
    html! {
        div.plot {
            div.y aria-hidden="true" {
                @for label in &labels { span { (label) } }
            }
            svg viewBox="0 0 1000 100" preserveAspectRatio="none" overflow="visible" role="img"
                data-across=(axes.across.as_str()) data-unit=(unit)
                aria-label={ (title) ", on a " @if axes.is_logarithmic { "logarithmic " } "scale from " (labels[2]) " to " (labels[0]) } {
                @for y in ["0", "50"] { line x1="0" y1=(y) x2="1000" y2=(y) {} }
                (marks)
            }
            div.x { span { (axes.across.label(first)) } @if last > first { span { (axes.across.label(last)) } } }
        }
        @if series.len() > 1 {
            p.key {
                @for (n, one) in series.iter().enumerate() {
                    span {
                        svg viewBox="0 0 10 10" aria-hidden="true" {
                            rect class={ "b" (n.min(COLOURS - 1)) } width="10" height="10" rx="2" {}
                        }
                        (cut(&one.name, 48))
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(name: &str, points: &[(u64, f64)]) -> Series {
        Series { name: name.into(), points: points.to_vec() }
    }

    #[test]
    fn lines_are_scaled_to_round_values_and_names_stay_text() {
        let both = [series("<b>", &[(0, 0.0), (5, f64::NAN), (10, 150.0)]), series("b", &[(5, 75.0)])];
        let chart = lines("Power", "W", &both).0;
        assert!(chart.contains(r#"points="0.0,100.0 0.0,100.0 1000.0,25.0""#), "{chart}");
        assert!(chart.contains("from 0 W to 200 W") && chart.contains("&lt;b&gt;"), "{chart}");
        let extreme = lines("Loss", "", &[series("a", &[(0, f64::MIN), (1, f64::MAX)])]).0;
        assert!(!extreme.contains("NaN") && !extreme.contains("inf"), "{extreme}");
        assert_eq!(labels((2.88e-5, 3e-5), ""), ["3.00e-5", "2.94e-5", "2.88e-5"]);
        assert_eq!(labels((0.0, 1.0), "W"), ["1 W", "0.5 W", "0 W"]);
        assert_eq!(lines("Loss", "", &[]).0, empty().0);
        assert_eq!(
            [0.025, 2.5, 10.0, 1e-5].map(|value| label(value, 0, "")),
            ["0.025", "2.5", "10", "1.0e-5"]
        );
    }

    fn drawn(values: &[f64], smoothing: f64, is_logarithmic: bool) -> String {
        let points: Vec<(u64, f64)> = (0..).zip(values.iter().copied()).collect();
        curves(
            "loss",
            HorizontalAxis::Steps,
            &[series("a", &points)],
            CurveStyle { smoothing, is_logarithmic },
        )
        .0
    }

    #[test]
    fn a_logarithmic_axis_has_gaps_for_what_it_cannot_show_and_counts_them() {
        let chart = drawn(&[100.0, 10.0, 0.0, -3.0, 1.0, f64::NAN], 0.0, true);
        for part in [
            r#"points="0.0,0.0 0.0,0.0 250.0,50.0""#,
            r#"points="1000.0,100.0 1000.0,100.0""#,
            "<span>10</span>",
            "out 2 values",
        ] {
            assert!(chart.contains(part), "{part}: {chart}");
        }
        assert!(drawn(&[0.0, -1.0], 0.6, true).contains("No value is above zero"));
        for values in [[5.0, 5.0], [1e-45, 1e30], [2.2, 2.21], [1.0, 2.0], [1.0, -9.0], [0.001, 0.3]] {
            let chart = drawn(&values, 0.9, true);
            assert!(
                chart.contains("logarithmic scale") && !chart.contains("NaN") && !chart.contains("inf"),
                "{chart}"
            );
        }
    }

    #[test]
    fn smoothing_starts_at_the_first_value_and_keeps_what_was_reported() {
        let chart = drawn(&[4.0, 1.0, f64::INFINITY, 2.0], 0.5, false);
        assert!(
            chart.contains(r#"data-values="0:4:4 1:1:2 3:2:2""#) && chart.contains("reported a0"),
            "{chart}"
        );
    }

    #[test]
    fn bars_are_stacked() {
        let both = [series("a", &[(0, 1.0), (10, 0.0)]), series("b", &[(0, 3.0)])];
        let chart = stacked_bars("GPUs", "", 10, &both).0;
        assert!(chart.contains(r#"class="b0" x="0.0" y="75.0" width="450.0" height="25.0""#), "{chart}");
        assert!(chart.contains(r#"class="b1" x="0.0" y="0.0" width="450.0" height="75.0""#), "{chart}");
    }
}
