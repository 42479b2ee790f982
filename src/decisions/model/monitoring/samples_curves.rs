//! Cuts and joins the curves of reported metrics, and packs them so that a job's record can keep a copy.

use std::collections::BTreeMap;

use data_encoding::BASE64_NOPAD;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::{CompactCollect, Span};

use super::reported::{REPORTS_MAX, REPORTS_MIN, Reports};
use super::{Report, STEP, Samples, Series};

/// The most bytes of JSON that a record spends on curves.
pub const PACKED_BYTES_MAX: usize = 4_096;
/// The most reports of one metric over all of a job's attempts.
const JOINED_MAX: usize = 1_024;
/// A job can forge the times of its reports, so later ones count as this late. It is about 35 years.
const AFTER_MS_MAX: u64 = 1 << 40;

/// The last value of each metric. All are finite.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct LastMetrics(pub BTreeMap<String, f64>);

impl Eq for LastMetrics {}

impl LastMetrics {
    /// Whether no metric has a value.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl std::ops::Deref for LastMetrics {
    type Target = BTreeMap<String, f64>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

/// The reports of one metric.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Curve {
    /// The reports, oldest first.
    pub reports: Vec<Report>,
    /// The newest value in full precision, unless that was not finite.
    pub last: Option<f64>,
}

/// The metrics of one attempt, or of several in a row.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Curves {
    /// The time from which the reports count.
    pub started_at_ms: u64,
    /// The curve of each metric.
    pub metrics: BTreeMap<String, Curve>,
}

impl Curves {
    /// The metrics among an attempt's samples. A series without reports, such as `step`, gives its means.
    pub fn of(samples: &Samples) -> Self {
        let steps = samples.metrics.get(STEP).map_or(&[][..], |series| &series.points[..]);
        let mut metrics = BTreeMap::new();
        for (name, series) in &samples.metrics {
            let mut reports: Vec<Report> = series.reports.iter().collect();
            if reports.is_empty() {
                for (n, point) in series.points.iter().enumerate() {
                    let Some(value) = *point else { continue };
                    let step = steps.get(n).copied().flatten().map(|step| step.round() as u64);
                    reports.push(Report { after_ms: samples.step_ms.saturating_mul(n as u64), step, value });
                }
            }
            for report in &mut reports {
                report.after_ms = report.after_ms.min(AFTER_MS_MAX);
            }
            metrics.insert(name.clone(), Curve { reports, last: series.newest() });
        }
        Self { started_at_ms: samples.started_at_ms, metrics }
    }

    /// Forgets what was reported after this time, in milliseconds since 1970.
    pub fn cut(&mut self, until_ms: u64) {
        let started_at_ms = self.started_at_ms;
        let mut is_cut = false;
        for curve in self.metrics.values_mut() {
            let before = curve.reports.len();
            curve.reports.retain(|report| started_at_ms.saturating_add(report.after_ms) <= until_ms);
            // Without its reports, nothing says when a last value came.
            if curve.reports.len() < before || before == 0 {
                is_cut = true;
                curve.last = curve.reports.last().and_then(|report| report.value.to_string().parse().ok());
            }
        }
        let others = self.metrics.iter().filter(|(name, _)| *name != STEP);
        let newest =
            others.filter_map(|(_, curve)| curve.reports.last()).max_by_key(|report| report.after_ms);
        let step = newest.and_then(|report| report.step);
        if is_cut
            && self.metrics.len() > 1
            && let Some(curve) = self.metrics.get_mut(STEP)
        {
            curve.last = step.map(|step| step as f64);
        }
        self.metrics.retain(|_, curve| curve.last.is_some() || !curve.reports.is_empty());
    }

    /// Continues the curves with those of a later attempt. Steps that it has run again count as it has reported them.
    pub fn append(&mut self, later: Self) {
        if self.metrics.is_empty() {
            self.started_at_ms = later.started_at_ms;
        }
        let shift = later.started_at_ms.saturating_sub(self.started_at_ms);
        for (name, next) in later.metrics {
            let curve = self.metrics.entry(name).or_default();
            if let Some(first) = next.reports.first().and_then(|report| report.step) {
                let is_repeated = |report: &&Report| report.step.is_some_and(|step| step >= first);
                let repeated = curve.reports.iter().rev().take_while(is_repeated).count();
                curve.reports.truncate(curve.reports.len() - repeated);
            }
            // The clocks of two clusters may differ.
            let earliest = curve.reports.last().map_or(0, |report| report.after_ms);
            for report in next.reports {
                let after_ms = report.after_ms.saturating_add(shift).min(AFTER_MS_MAX).max(earliest);
                curve.reports.push(Report { after_ms, ..report });
            }
            curve.last = next.last;
        }
    }

    /// Samples that have these metrics, and no resources.
    pub fn to_samples(&self) -> Samples {
        let mut samples = Samples::new(self.started_at_ms, Span::secs(1));
        let times = self.metrics.values().flat_map(|curve| &curve.reports).map(|report| report.after_ms);
        let newest = samples.point(Span::millis(times.max().unwrap_or(0).min(AFTER_MS_MAX)));
        for (name, curve) in &self.metrics {
            let mut series = Series::default();
            for report in &curve.reports {
                let point = (report.after_ms / samples.step_ms).min(newest as u64);
                series.record(point as usize, f64::from(report.value));
            }
            if curve.reports.is_empty() {
                series.record(newest, curve.last.unwrap_or(0.0));
            }
            match curve.last {
                Some(last) => series.last = last,
                None => series.diverge(),
            }
            if name != STEP {
                series.reports = Reports::thinned(&curve.reports, JOINED_MAX);
            }
            samples.metrics.insert(name.clone(), series);
        }
        samples
    }

    /// The packed form, with at most so many reports of each metric.
    pub(crate) fn pack(&self, most: usize) -> PackedCurves {
        let mut metrics = BTreeMap::new();
        for (name, curve) in &self.metrics {
            // The reports of the other metrics have their steps.
            let most = if name == STEP && self.metrics.len() > 1 { 0 } else { most };
            let last = curve.last.map(|last| format!("{last:e}"));
            let reports = encode(&Reports::thinned(&curve.reports, most));
            metrics.insert(name.clone(), PackedCurve { last, reports });
        }
        PackedCurves { started_at_ms: self.started_at_ms, metrics }
    }
}

/// [`Curves`] in few bytes. No number is a JSON float, because reading and writing one again may change it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PackedCurves {
    started_at_ms: u64,
    metrics: BTreeMap<String, PackedCurve>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PackedCurve {
    last: Option<String>,
    /// In Base64, for each report: how its time and its step differ from those before, and its value.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    reports: String,
}

impl PackedCurve {
    fn last(&self) -> Option<f64> {
        self.last.as_ref()?.parse::<f64>().ok().filter(|last| last.is_finite())
    }
}

impl PackedCurves {
    /// The metrics among an attempt's samples, within [`PACKED_BYTES_MAX`].
    pub fn of(samples: &Samples) -> Self {
        let mut packed = Curves::of(samples).pack(REPORTS_MAX);
        thin_to(&mut [&mut packed], PACKED_BYTES_MAX);
        packed
    }

    /// Only the last values among an attempt's samples.
    pub fn last_of(samples: &Samples) -> Self {
        Curves::of(samples).pack(0)
    }

    /// Whether there is no metric.
    pub fn is_empty(&self) -> bool {
        self.metrics.is_empty()
    }

    /// Each metric with its last value, unless that was not finite.
    pub(crate) fn last(&self) -> impl Iterator<Item = (&String, Option<f64>)> {
        self.metrics.iter().map(|(name, curve)| (name, curve.last()))
    }

    /// The curves.
    pub fn unpack(&self) -> Curves {
        let curve = |packed: &PackedCurve| Curve { reports: decode(&packed.reports), last: packed.last() };
        let metrics = self.metrics.iter().map(|(name, packed)| (name.clone(), curve(packed)));
        Curves { started_at_ms: self.started_at_ms, metrics: metrics.compact_collect() }
    }

    /// Forgets what was reported after this time.
    pub(crate) fn cut(&mut self, until_ms: u64) {
        let mut curves = self.unpack();
        curves.cut(until_ms);
        *self = curves.pack(REPORTS_MAX);
    }
}

/// Thins the longest curves until all fit so many bytes of JSON, and returns whether they do. Each keeps a few reports.
pub(crate) fn thin_to(all: &mut [&mut PackedCurves], bytes: usize) -> bool {
    let whole: Vec<Curves> = all.iter().map(|packed| packed.unpack()).collect();
    let mut most = REPORTS_MAX;
    while serde_json::to_vec(&*all).is_ok_and(|json| json.len() > bytes) {
        most = most * 3 / 4;
        if most < REPORTS_MIN {
            return false;
        }
        for (packed, curves) in all.iter_mut().zip(&whole) {
            **packed = curves.pack(most);
        }
    }
    true
}

fn encode(reports: &Reports) -> String {
    let mut bytes = Vec::new();
    let mut before = [0_u64; 2];
    for report in reports.iter() {
        let numbers = [report.after_ms, report.step.map_or(0, |step| step.saturating_add(1))];
        for (number, earlier) in numbers.into_iter().zip(before) {
            // Seven bits to a byte, lowest first. A number that falls wraps around, which only takes more bytes.
            let mut rest = number.wrapping_sub(earlier);
            while rest >= 0x80 {
                bytes.push(rest as u8 | 0x80);
                rest >>= 7;
            }
            bytes.push(rest as u8);
        }
        bytes.extend(report.value.to_le_bytes());
        before = numbers;
    }
    BASE64_NOPAD.encode(&bytes)
}

/// The reports up to the first that cannot be read.
fn decode(text: &str) -> Vec<Report> {
    let mut bytes = BASE64_NOPAD.decode(text.as_bytes()).unwrap_or_default().into_iter();
    let mut numbers = [0_u64; 2];
    let next = || {
        for number in &mut numbers {
            let mut difference = 0;
            for shift in (0..64).step_by(7) {
                let byte = bytes.next()?;
                difference |= u64::from(byte & 0x7f) << shift;
                if byte < 0x80 {
                    break;
                }
            }
            *number = number.wrapping_add(difference);
        }
        let value = f32::from_le_bytes([bytes.next()?, bytes.next()?, bytes.next()?, bytes.next()?]);
        let report =
            Report { after_ms: numbers[0].min(AFTER_MS_MAX), step: numbers[1].checked_sub(1), value };
        value.is_finite().then_some(report)
    };
    std::iter::from_fn(next).collect()
}
