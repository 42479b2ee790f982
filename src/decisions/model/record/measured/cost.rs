//! What a job has cost, by the rule of the usage history.

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, WallTime};

use crate::JobRecord;
use crate::record::extension::RecordPart;
use crate::report::CapacityReport;

const HOUR_MS: u64 = 3_600_000;
const JOULES_PER_KWH: f64 = 3.6e6;

/// What an attempt costs, in millionths of a US dollar.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cost {
    /// The attempt has started, and is expected to cost this much in an hour.
    PerHour(u64),
    /// The attempt has ended.
    Total(u64),
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Costs {
    /// The cost of all attempts but the open one.
    usd_micro: u64,
    /// The attempt whose cluster has not said what it has cost in all, and its cost for an hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    open: Option<(Epoch, u64)>,
}

impl RecordPart for Costs {
    const KEY: &'static str = "cost";
}

/// The cost in USD of so many GPUs that draw so many watts together, for a time. `rent` is what the attempt's rented
/// machines cost in an hour, which replaces the cluster's price.
pub fn usd(
    site: &CapacityReport,
    gpus: f64,
    watts: f64,
    rent: Option<f64>,
    from: WallTime,
    to: WallTime,
) -> f64 {
    let seconds = to.0.saturating_sub(from.0) as f64 / 1e3;
    let joules = watts * seconds * f64::from(site.pue_milli) / 1e3;
    rent.unwrap_or(gpus * site.price_milli as f64 / 1e3) * seconds / 3_600.0
        + joules / JOULES_PER_KWH * site.terms.mean_rates(from, to).usd_per_kwh
}

/// Whether GPUs of this rated power can have used so much energy in so many milliseconds. A job can write to the file
/// that its samples are in.
pub fn is_possible(joules: f64, rated_watts: f64, ms: f64) -> bool {
    (0.0..=3.0 * rated_watts * ms / 1e3).contains(&joules)
}

/// What the job's attempts have cost by now, in thousandths of a US dollar, unless none had a price. An attempt that
/// runs or was lost counts at the prices of its start.
pub fn milli(record: &JobRecord, now: WallTime) -> Option<u64> {
    let costs: Costs = record.part();
    let open = costs.open.map_or(0, |open| estimate(record, open, now));
    (costs != Costs::default()).then(|| costs.usd_micro.saturating_add(open).saturating_add(500) / 1_000)
}

fn estimate(record: &JobRecord, (epoch, per_hour): (Epoch, u64), now: WallTime) -> u64 {
    let Some(attempt) = record.attempts.iter().rfind(|attempt| attempt.epoch == epoch) else { return 0 };
    let Some(from) = attempt.started_at else { return 0 };
    let ms = attempt.ended_at.unwrap_or(now).0.saturating_sub(from.0);
    (per_hour as f64 * ms as f64 / HOUR_MS as f64).round() as u64
}

pub(super) fn note(record: &mut JobRecord, epoch: Epoch, cost: Cost) {
    let mut costs: Costs = record.part();
    if let Some(earlier) = costs.open.take().filter(|(open, _)| *open != epoch) {
        costs.usd_micro = costs.usd_micro.saturating_add(estimate(record, earlier, WallTime(0)));
    }
    match cost {
        Cost::PerHour(usd_micro) => costs.open = Some((epoch, usd_micro)),
        Cost::Total(usd_micro) => costs.usd_micro = costs.usd_micro.saturating_add(usd_micro),
    }
    record.set_part(&costs);
}
