//! What an attempt really uses, and the metrics that its program reports, as time series of bounded size.
//!
//! A series has one point for each `step_ms` since the attempt's start. When it would outgrow [`POINTS_MAX`], neighbouring
//! points are averaged and the step doubles, so it always covers the whole attempt. A metric also keeps its [`reports`].

#[path = "samples_curves.rs"]
pub mod curves;
#[path = "samples_reports.rs"]
mod reported;

use std::collections::BTreeMap;

use crate::input::limits;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_base::text::words;
use starling_base::{Bytes, CompactCollect, JobId, Span};

pub use self::reported::Report;
use self::reported::{REPORTS_MAX, Reports};

/// The most points of one series.
pub const POINTS_MAX: usize = 200;
/// The most metrics that one attempt may report.
pub const METRICS_MAX: usize = 12;
/// The longest name of a metric, in bytes.
pub const NAME_MAX: usize = 40;
/// The largest magnitude of a value. Sums over all nodes of a job still fit a point.
pub const VALUE_MAX: f64 = 1e30;
/// A GPU whose utilisation is below this is idle.
pub const IDLE_BELOW: f64 = 0.05;
/// The longest text, in bytes.
const TEXT_MAX: usize = 200;
/// The largest size of the samples as JSON, so that they fit one message line of 64 KiB from a supervisor to its peer.
const JSON_BYTES_MAX: usize = 60_000;
/// The metric against which the others are drawn.
pub const STEP: &str = "step";

/// The mean utilisation of the GPUs, from 0 to 1.
pub const GPU_UTILIZATION: &str = "gpu_utilization";
/// The memory in use on all GPUs.
pub const GPU_MEMORY: &str = "gpu_memory_bytes";
/// The power that all GPUs draw.
pub const GPU_POWER: &str = "gpu_power_watts";
/// The cores that all processes keep busy.
pub const CPU: &str = "cpu_cores";
/// The resident memory of all processes.
pub const MEMORY: &str = "memory_bytes";
/// Every resource with its name for people, in the order in which they are shown.
pub const RESOURCES: [(&str, &str); 5] = [
    (GPU_UTILIZATION, "GPU use"),
    (GPU_MEMORY, "GPU memory"),
    (GPU_POWER, "GPU power"),
    (CPU, "CPU"),
    (MEMORY, "Memory"),
];

/// One quantity over time.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SampleSeries")]
pub struct Series {
    /// The mean of each step since the start, or null where there was no value. The last is null after a NaN.
    pub points: Vec<Option<f32>>,
    /// The newest finite value.
    pub last: f64,
    /// The mean of all values.
    pub mean: f64,
    /// The largest value. For a sum over several nodes, it is the sum of their peaks.
    pub peak: f64,
    /// A metric's values as they were reported, by the first node that has any. `step` and the resources have none.
    #[serde(default, skip_serializing_if = "Reports::is_empty")]
    reports: Reports,
    /// How many values there were in all, and in the newest point. Only the recorder needs them.
    #[serde(skip)]
    counts: (u64, u64),
}

impl Series {
    /// The newest value, unless that was not a finite number, as after a training has diverged.
    pub fn newest(&self) -> Option<f64> {
        (self.points.last() != Some(&None)).then_some(self.last)
    }

    fn diverge(&mut self) {
        if let Some(newest) = self.points.last_mut() {
            *newest = None;
            self.counts.1 = 0;
        }
    }

    fn record(&mut self, point: usize, value: f64) {
        if point >= self.points.len() {
            self.points.resize(point + 1, None);
            self.counts.1 = 0;
        }
        self.counts = (self.counts.0 + 1, self.counts.1 + 1);
        if let Some(newest) = self.points.last_mut() {
            let mean = f64::from(newest.unwrap_or(0.0));
            *newest = Some((mean + (value - mean) / self.counts.1 as f64) as f32);
        }
        self.mean += (value - self.mean) / self.counts.0 as f64;
        self.peak = if self.counts.0 == 1 { value } else { self.peak.max(value) };
        self.last = value;
    }

    fn halve(&mut self) {
        let has_diverged = self.newest().is_none();
        let pairs = self.points.chunks(2).map(|pair| mean(pair.iter().flatten().map(|v| f64::from(*v))));
        self.points = pairs.map(|value| value.map(|v| v as f32)).collect();
        if has_diverged {
            self.diverge();
        }
    }

    /// The mean or the sum of several nodes' series. A node without a point counts as the mean of the others.
    fn combined(parts: &[&Self], is_sum: bool) -> Self {
        let scale = if is_sum { parts.len() as f64 } else { 1.0 };
        let over = |of: fn(&Self) -> f64| mean(parts.iter().map(|part| of(part))).unwrap_or(0.0) * scale;
        let point = |at: usize| {
            let values = parts.iter().filter_map(|part| *part.points.get(at)?).map(f64::from);
            mean(values).map(|value| (value * scale) as f32)
        };
        let highest = parts.iter().map(|part| part.peak).fold(f64::MIN, f64::max);
        let reporter = parts.iter().find(|part| !part.reports.is_empty());
        let mut all = Self {
            points: (0..parts.iter().map(|part| part.points.len()).max().unwrap_or(0)).map(point).collect(),
            last: over(|part| part.last),
            mean: over(|part| part.mean),
            peak: if is_sum { over(|part| part.peak) } else { highest },
            reports: reporter.map(|part| part.reports.clone()).unwrap_or_default(),
            counts: (0, 0),
        };
        if parts.iter().any(|part| part.newest().is_none()) {
            all.diverge();
        }
        all
    }

    fn is_sound(&self) -> bool {
        let points = self.points.iter().flatten().map(|value| f64::from(*value));
        // A point may have been rounded up.
        self.points.len() <= POINTS_MAX
            && self.reports.is_sound()
            && points.chain([self.last, self.mean, self.peak]).all(|value| value.abs() <= 2.0 * VALUE_MAX)
    }
}

/// The mean of some values, if there are any.
pub fn mean(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let (sum, count) = values.into_iter().fold((0.0, 0_u32), |(sum, count), value| (sum + value, count + 1));
    (count > 0).then(|| sum / f64::from(count))
}

/// A hardware fault of one of an attempt's GPUs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct GpuFault {
    /// The node, in its scheduler's name. It is absent on a bare machine.
    pub node: Option<String>,
    /// The GPU and what happened to it.
    pub why: String,
}

/// The samples of one attempt, or of its part on one node.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Samples {
    /// When the first point begins.
    pub started_at_ms: u64,
    /// The time that one point covers.
    pub step_ms: u64,
    /// `gpu_utilization` (0 to 1), `gpu_memory_bytes`, `gpu_power_watts`, `cpu_cores` and `memory_bytes`, as far as they
    /// could be measured. Utilisation is a mean over all GPUs, and the others are sums over all nodes.
    pub resources: BTreeMap<String, Series>,
    /// The metrics that the program reported, averaged over its ranks.
    pub metrics: BTreeMap<String, Series>,
    /// The energy that the GPUs have used.
    pub energy_joules: Option<f64>,
    /// For each GPU whose utilisation is measured, how long it has been idle without a break.
    pub idle_ms: Vec<u64>,
    /// How many reported values or lines were ignored.
    pub ignored: u64,
    /// Why the last of them was ignored.
    pub ignored_why: Option<String>,
    /// The first hardware fault that was seen.
    pub gpu_fault: Option<GpuFault>,
}

impl Samples {
    /// No samples yet.
    pub fn new(started_at_ms: u64, step: Span) -> Self {
        Self { started_at_ms, step_ms: step.as_millis().max(1), ..Self::default() }
    }

    /// Whether there is nothing to show.
    pub fn is_empty(&self) -> bool {
        self.resources.is_empty() && self.metrics.is_empty() && self.ignored == 0 && self.gpu_fault.is_none()
    }

    /// Adds a measurement of one of the [`RESOURCES`], taken so long after the start.
    pub fn measure(&mut self, resource: &str, after: Span, value: f64) {
        let point = self.point(after);
        self.resources.entry(resource.to_owned()).or_default().record(point, value);
    }

    /// Adds the pairs `NAME=NUMBER` of a line that the program printed. Those that are wrong are counted.
    pub fn report(&mut self, after: Span, line: &str) {
        let mut pairs = line.split([' ', '\t', ',']).filter(|pair| !pair.is_empty()).peekable();
        if pairs.peek().is_none() {
            self.ignore("a line has no NAME=NUMBER");
        }
        // The step may stand anywhere in the line.
        let own = pairs.clone().find_map(|pair| pair.strip_prefix("step=")?.parse::<f64>().ok());
        let step = own.or_else(|| self.metrics.get(STEP)?.newest());
        let step = step.filter(|step| *step >= 0.0).map(|step| step.round() as u64);
        for pair in pairs {
            if let Err(why) = self.report_pair(after, step, pair) {
                self.ignore(&format!("`{pair:.60}` {why}"));
            }
        }
    }

    fn report_pair(&mut self, after: Span, step: Option<u64>, pair: &str) -> Result<(), String> {
        let (name, value) = pair.split_once('=').ok_or("is not NAME=NUMBER")?;
        if !is_name(name) {
            return Err(format!("needs a name of at most {NAME_MAX} letters, digits and _ . / -"));
        }
        let value = value.parse::<f64>().ok().filter(|value| value.abs() <= VALUE_MAX);
        let Some(value) = value else {
            let point = self.point(after);
            if let Some(series) = self.metrics.get_mut(name) {
                series.points.resize(series.points.len().max(point + 1), None);
                series.diverge();
            }
            return Err("has no finite number of at most 1e30".into());
        };
        if self.metrics.len() >= METRICS_MAX && !self.metrics.contains_key(name) {
            return Err(format!("is beyond the limit of {METRICS_MAX} metrics"));
        }
        let point = self.point(after);
        let series = self.metrics.entry(name.to_owned()).or_default();
        series.record(point, value);
        if name != STEP {
            series.reports.add(Report { after_ms: after.as_millis(), step, value: value as f32 });
        }
        Ok(())
    }

    /// Counts something that the program reported and that cannot be used.
    pub fn ignore(&mut self, why: &str) {
        self.ignored += 1;
        self.ignored_why = Some(words(why, TEXT_MAX));
    }

    /// Notes a fault, unless an earlier one is known.
    pub fn fault(&mut self, node: Option<&str>, why: &str) {
        let node = node.map(|node| words(node, TEXT_MAX));
        let why = words(why, TEXT_MAX);
        self.gpu_fault.get_or_insert(GpuFault { node, why });
    }

    /// The index of the point for this time, after making room for it.
    fn point(&mut self, after: Span) -> usize {
        while after.as_millis() / self.step_ms.max(1) >= POINTS_MAX as u64 {
            self.halve();
        }
        (after.as_millis() / self.step_ms.max(1)) as usize
    }

    fn halve(&mut self) {
        self.step_ms = self.step_ms.max(1).saturating_mul(2);
        for series in self.resources.values_mut().chain(self.metrics.values_mut()) {
            series.halve();
        }
    }

    /// Whether the samples are within all limits. This is checked because a job may be able to forge what its
    /// supervisor sends.
    pub fn is_sound(&self) -> bool {
        let fault = self.gpu_fault.iter().flat_map(|fault| fault.node.iter().chain([&fault.why]));
        let is_plain = |text: &String| text.len() <= TEXT_MAX && !text.contains(char::is_control);
        let is_bounded = |all: &BTreeMap<String, Series>| {
            all.len() <= METRICS_MAX && all.iter().all(|(name, series)| is_name(name) && series.is_sound())
        };
        is_bounded(&self.resources)
            && is_bounded(&self.metrics)
            && self.energy_joules.is_none_or(|joules| (0.0..=VALUE_MAX).contains(&joules))
            && self.idle_ms.len() <= limits::GPUS_PER_NODE_MAX as usize
            && fault.chain(&self.ignored_why).all(is_plain)
    }

    /// The samples of a whole attempt, from those of its nodes.
    pub fn combined(mut parts: Vec<Self>) -> Option<Self> {
        let step_ms = parts.iter().map(|part| part.step_ms).max()?;
        for part in &mut parts {
            while part.step_ms < step_ms {
                part.halve();
            }
        }
        let combine = |of: fn(&Self) -> &BTreeMap<String, Series>, is_sum: fn(&str) -> bool| {
            let mut by_name: BTreeMap<&String, Vec<&Series>> = BTreeMap::new();
            for (name, series) in parts.iter().flat_map(of) {
                by_name.entry(name).or_default().push(series);
            }
            let all = by_name.into_iter().take(METRICS_MAX);
            all.map(|(name, parts)| (name.clone(), Series::combined(&parts, is_sum(name)))).compact_collect()
        };
        Some(Self {
            started_at_ms: parts.first()?.started_at_ms,
            step_ms,
            resources: combine(|part| &part.resources, |name| name != GPU_UTILIZATION),
            metrics: combine(|part| &part.metrics, |_| false),
            energy_joules: parts.iter().filter_map(|part| part.energy_joules).reduce(|a, b| a + b),
            idle_ms: parts.iter().flat_map(|part| part.idle_ms.iter().copied()).collect(),
            ignored: parts.iter().fold(0, |sum, part| part.ignored.saturating_add(sum)),
            ignored_why: parts.iter().find_map(|part| part.ignored_why.clone()),
            gpu_fault: parts.iter().find_map(|part| part.gpu_fault.clone()),
        })
    }

    /// The mean utilisation of the GPUs over the whole attempt, from 0 to 1.
    pub fn gpu_utilization(&self) -> Option<f64> {
        self.resources.get(GPU_UTILIZATION).map(|series| series.mean)
    }

    /// Says which GPUs have been idle for at least `after`, if any have.
    pub fn idle_notice(&self, after: Span) -> Option<String> {
        let idle: Vec<u64> = self.idle_ms.iter().copied().filter(|ms| *ms >= after.as_millis()).collect();
        let seconds = idle.iter().min()? / 1_000;
        let time = Span::secs(if seconds < 60 { seconds } else { seconds.min(1 << 32) / 60 * 60 });
        Some(format!("has left {} of its {} GPUs idle for {time}", idle.len(), self.idle_ms.len()))
    }

    /// A series with the time of each point, in milliseconds since 1970.
    pub fn timed<'a>(&'a self, series: &'a Series) -> impl Iterator<Item = (u64, f64)> + 'a {
        let at = |point: u64| self.started_at_ms.saturating_add(point.saturating_mul(self.step_ms));
        (0..).zip(&series.points).filter_map(move |(point, value)| Some((at(point), f64::from((*value)?))))
    }
}

/// Gives `samples` the last value of each metric that only an earlier attempt has reported, as a series of one point.
pub fn carry_over(samples: &mut Samples, earlier: Samples) {
    for (name, series) in earlier.metrics {
        let points = vec![series.newest().map(|last| last as f32)];
        samples.metrics.entry(name).or_insert(Series { points, reports: Reports::default(), ..series });
    }
}

/// A metric's values as they were reported. The supervisors of earlier releases kept none.
pub fn reports(series: &Series) -> impl Iterator<Item = Report> + '_ {
    series.reports.iter()
}

/// Thins a recorder's reports until its samples fit one line to the peer. Only an attempt with many metrics needs that.
pub fn fit_to_line(samples: &mut Samples) {
    let mut most = REPORTS_MAX;
    while most > 0 && serde_json::to_vec(&*samples).is_ok_and(|json| json.len() >= JSON_BYTES_MAX) {
        most /= 2;
        for series in samples.metrics.values_mut() {
            series.reports.thin(most);
        }
    }
}

fn is_name(name: &str) -> bool {
    (1..=NAME_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_./-".contains(&byte))
}

/// A value of one of the [`RESOURCES`], with its unit.
pub fn amount(resource: &str, value: f64) -> String {
    match resource {
        GPU_UTILIZATION => format!("{:.0} %", value * 100.0),
        GPU_POWER => format!("{value:.0} W"),
        CPU => format!("{value:.2} cores"),
        _ => Bytes(value as u64).to_string(),
    }
}

/// The newest value, the mean and the peak of one of the [`RESOURCES`].
pub fn summary(resource: &str, series: &Series) -> String {
    let [last, mean, peak] = [series.last, series.mean, series.peak].map(|value| amount(resource, value));
    format!("{last} (mean {mean}, peak {peak})")
}

/// An amount of energy, with its unit.
pub fn energy(joules: f64) -> String {
    if joules < 3.6e6 { format!("{:.1} Wh", joules / 3.6e3) } else { format!("{:.2} kWh", joules / 3.6e6) }
}

/// A reported value, with at most six significant digits unless it is whole.
pub fn number(value: f64) -> String {
    match value.abs() {
        size if size < 1e15 && value.fract() == 0.0 => format!("{value}"),
        size if (1e-4..1e15).contains(&size) => format!("{value:.5e}").parse().unwrap_or(value).to_string(),
        _ => format!("{value:.3e}"),
    }
}

/// The newest samples of a running attempt, for its cluster's metrics.
#[derive(Debug, Clone, PartialEq)]
pub struct SampledAttempt {
    /// The attempt's job.
    pub job: JobId,
    /// The job's tenant.
    pub tenant: String,
    /// The newest value of each resource.
    pub resources: BTreeMap<String, f64>,
    /// The newest value of each reported metric.
    pub metrics: BTreeMap<String, f64>,
    /// The notice for its owner, if it holds GPUs idle.
    pub idle: Option<String>,
}

#[cfg(test)]
#[path = "samples_tests.rs"]
mod tests;
