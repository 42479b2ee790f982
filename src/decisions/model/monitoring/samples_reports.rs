//! Keeps the values of one metric as they were reported, and thins them when there are too many.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::VALUE_MAX;

/// The most reports of one metric.
pub const REPORTS_MAX: usize = 256;
/// The fewest reports worth keeping: the first, the last, the lowest and the highest.
pub const REPORTS_MIN: usize = 4;

/// One value as the program printed it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Report {
    /// The time since the attempt's start.
    pub after_ms: u64,
    /// The newest value of the metric `step` then.
    pub step: Option<u64>,
    /// The value.
    pub value: f32,
}

/// Values as they were reported, oldest first, in three lists of the same length. Of more than 256, the first, the last,
/// and the lowest and highest of each stretch are kept.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SampleReports")]
pub(super) struct Reports {
    /// The time since the attempt's start.
    after_ms: Vec<u64>,
    /// The newest value of the metric `step` then, or null.
    steps: Vec<Option<u64>>,
    /// The values.
    values: Vec<f32>,
    /// How many reports came before each. Only the recorder needs them.
    #[serde(skip)]
    numbers: Vec<u64>,
}

impl Reports {
    /// At most so many of these reports.
    pub fn thinned(reports: &[Report], most: usize) -> Self {
        let mut all = Self::default();
        for (number, report) in (0..).zip(reports) {
            all.push(number, *report);
        }
        all.thin(most);
        all
    }

    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = Report> + '_ {
        let columns = self.after_ms.iter().zip(&self.steps).zip(&self.values);
        columns.map(|((&after_ms, &step), &value)| Report { after_ms, step, value })
    }

    pub fn add(&mut self, report: Report) {
        self.push(self.numbers.last().map_or(0, |last| last + 1), report);
        if self.values.len() > REPORTS_MAX {
            // With room to spare, most reports cost only a push.
            self.thin(REPORTS_MAX * 3 / 4);
        }
    }

    fn push(&mut self, number: u64, report: Report) {
        self.numbers.push(number);
        self.after_ms.push(report.after_ms);
        self.steps.push(report.step);
        self.values.push(report.value);
    }

    /// Keeps at most so many. Stretches only ever double, so their extremes are those of all that was reported.
    pub fn thin(&mut self, most: usize) {
        if self.values.len() <= most {
            return;
        }
        let old = std::mem::take(self);
        if most < REPORTS_MIN {
            return;
        }
        let Some(&newest) = old.numbers.last() else { return };
        let width = (newest + 1).div_ceil((most as u64 - 2) / 2).next_power_of_two();
        let all: Vec<(u64, Report)> = old.numbers.iter().copied().zip(old.iter()).collect();
        for stretch in all.chunk_by(|a, b| a.0 / width == b.0 / width) {
            let lowest = stretch.iter().min_by(|a, b| a.1.value.total_cmp(&b.1.value)).map(|found| found.0);
            let highest = stretch.iter().max_by(|a, b| a.1.value.total_cmp(&b.1.value)).map(|found| found.0);
            for &(number, report) in stretch {
                if [Some(0), Some(newest), lowest, highest].contains(&Some(number)) {
                    self.push(number, report);
                }
            }
        }
    }

    pub fn is_sound(&self) -> bool {
        self.values.len() <= REPORTS_MAX
            && [self.after_ms.len(), self.steps.len()] == [self.values.len(); 2]
            && self.values.iter().all(|value| f64::from(value.abs()) <= 2.0 * VALUE_MAX)
    }
}
