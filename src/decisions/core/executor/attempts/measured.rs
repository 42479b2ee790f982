//! Adds an attempt's metrics and cost to the writes of its start and its end.

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, WallTime};
use starling_model::record::Change;
use starling_model::record::extension::Amendment;
use starling_model::record::measured::cost::{self, Cost};
use starling_model::record::measured::metrics::Reported;
use starling_model::record::measured::{Carrier, Measured};
use starling_model::resources::gpu;
use starling_protocol::api::AttemptKey;
use starling_protocol::data::Measurement;

use crate::executor::{Context, Executor};
use crate::register::proposer::Task;

const HOUR_MS: u64 = 3_600_000;

/// What was measured of an attempt by its end. The default says that it has reported nothing and has no price.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Totals {
    metrics: Reported,
    /// The attempt's samples could not be read.
    is_unread: bool,
    cost: Option<Cost>,
}

impl Totals {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The write of the attempt's end.
    pub(crate) fn with(&self, epoch: Epoch, close: Change, has_new_files: bool) -> Task {
        let metrics = (!self.is_unread).then(|| self.metrics.clone());
        let carrier = if has_new_files {
            Carrier::Amendment(Amendment::CloseWithNewFiles(Box::new(close)))
        } else {
            Carrier::Change(close)
        };
        task(Measured { epoch, carrier, metrics, cost: self.cost })
    }
}

/// The write of an attempt's start.
pub(super) fn start(epoch: Epoch, started: Change, cost: Option<Cost>) -> Task {
    if cost.is_none() {
        return Task::Job(started);
    }
    task(Measured { epoch, carrier: Carrier::Change(started), metrics: None, cost })
}

fn task(measured: Measured) -> Task {
    Task::Amend(Amendment::Measured(Box::new(measured)))
}

/// Adds a measurement to the known one. That of a checkpoint may come before that of the attempt's start, or after that
/// of its end.
fn merge(known: &mut Measurement, new: Measurement) {
    if known.is_final {
        return;
    }
    if new.is_final {
        *known = new;
        return;
    }
    if new.metrics.as_ref().is_some_and(|metrics| !metrics.is_empty()) {
        known.metrics = new.metrics;
    }
    known.rent_usd_micro = new.rent_usd_micro.or(known.rent_usd_micro);
}

impl Executor {
    /// Keeps a measurement for the attempt's next write to its record.
    pub fn on_measured(&mut self, key: AttemptKey, measurement: Box<Measurement>) {
        let Some(attempt) = self.attempts.get_mut(&key) else { return };
        match &mut attempt.measurement {
            Some(known) => merge(known, *measurement),
            None => attempt.measurement = Some(measurement),
        }
    }

    /// What an attempt that starts now is expected to cost.
    pub(super) fn hourly_cost(&self, cx: &Context, key: AttemptKey) -> Option<Cost> {
        let now = cx.now.wall;
        self.usd_micro(cx, key, now, WallTime(now.0.saturating_add(HOUR_MS))).map(Cost::PerHour)
    }

    /// The metrics and the cost of an attempt that has just ended.
    pub(super) fn totals(
        &self,
        cx: &Context,
        key: AttemptKey,
        from: Option<WallTime>,
        to: WallTime,
    ) -> Totals {
        let measurement = self.attempts.get(&key).and_then(|attempt| attempt.measurement.as_ref());
        let Some(measurement) = measurement.filter(|measurement| measurement.is_final) else {
            return Totals::default();
        };
        // As in the usage history, times by a node's clock are kept within those that this peer knows.
        let cost = self.usage(key).and_then(|usage| {
            let from = usage.held_at.or(from).or(usage.started_at)?.max(usage.placed_at.unwrap_or_default());
            self.usd_micro(cx, key, from, to.min(cx.now.wall).max(from))
        });
        Totals {
            metrics: measurement.metrics.clone().unwrap_or_default(),
            is_unread: measurement.metrics.is_none(),
            cost: cost.map(Cost::Total),
        }
    }

    fn usd_micro(&self, cx: &Context, key: AttemptKey, from: WallTime, to: WallTime) -> Option<u64> {
        let measurement = self.attempts.get(&key)?.measurement.as_ref()?;
        let site = cx.view.members.get(&cx.cfg.name)?.report.as_ref()?.capacity.as_ref()?;
        let usage = self.usage(key)?;
        let gpus = usage.gpus_milli as f64 / 1e3;
        let rated_watts = gpus * f64::from(gpu::watts(usage.model.as_deref().unwrap_or_default()));
        let ms = to.0.saturating_sub(from.0) as f64;
        let watts = match measurement.gpu_joules.map(|joules| joules as f64) {
            Some(joules) if ms > 0.0 && cost::is_possible(joules, rated_watts, ms) => joules / ms * 1e3,
            _ => rated_watts,
        };
        let rent = measurement.rent_usd_micro.map(|micro| micro as f64 / 1e6);
        let usd = cost::usd(site, gpus, watts, rent, from, to);
        (usd > 0.0).then(|| (usd * 1e6).round() as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_an_attempts_measurements_does_not_matter() {
        let metrics = r#"{"curves":{"started_at_ms":7,"metrics":{"loss":{"last":"1"}}},"has_ignored":false}"#;
        let checkpoint =
            Measurement { metrics: serde_json::from_str(metrics).unwrap(), ..Default::default() };
        let start =
            Measurement { metrics: Some(Reported::default()), rent_usd_micro: Some(5), ..Default::default() };
        let end = Measurement { is_final: true, ..Default::default() };
        let both = Measurement { rent_usd_micro: Some(5), ..checkpoint.clone() };
        for (other, expected) in [(&start, &both), (&end, &end)] {
            for (first, second) in [(other, &checkpoint), (&checkpoint, other)] {
                let mut known = first.clone();
                merge(&mut known, second.clone());
                assert_eq!(&known, expected);
            }
        }
    }

    #[test]
    fn the_stored_form_of_totals_stays_readable() {
        let loss = r#"{"started_at_ms":7,"metrics":{"loss":{"last":"2.5e-1"}}}"#;
        let text = format!(
            r#"{{"metrics":{{"curves":{loss},"has_ignored":false}},"is_unread":false,"cost":{{"total":9}}}}"#
        );
        let totals: Totals = serde_json::from_str(&text).unwrap();
        assert_eq!((totals.cost, totals.metrics.is_empty()), (Some(Cost::Total(9)), false));
        assert_eq!(serde_json::to_string(&totals).unwrap(), text);
    }
}
