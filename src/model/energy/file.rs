//! Reads the CSV file of prices and carbon intensities that another program keeps up to date.

use starling_base::WallTime;

use super::hours::{DAY_MINUTES, day_and_minute};
use super::{CARBON_MAX, Hours, PRICE_MILLI_MAX};
use crate::input::show;
use crate::input::table::{Row, Table};
use crate::timestamp::{self, OffsetAt};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const TIME: &[&str] = &["time", "timestamp", "datetime", "start", "from"];
const PER_KWH: &[&str] = &["price_per_kwh", "tariff_per_kwh"];
const PER_MWH: &[&str] = &["price_per_mwh"];
const CARBON: &[&str] = &["carbon_per_kwh", "carbon_intensity"];

/// A price in thousandths of a USD and grams of CO2, each per kWh, as far as the file has these columns.
type Values = (Option<i32>, Option<u32>);

/// The content of a valid file. Each row holds until the next one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RateFile {
    /// Whether the rows have times of day, and so repeat every day.
    daily: bool,
    /// Sorted by the minute of the day if `daily`, and otherwise by the milliseconds since 1970. Never empty.
    rows: Vec<(u64, Values)>,
}

impl RateFile {
    /// Reads a file, of which every row must be valid. Times without an offset are local.
    pub fn parse(text: &str, offset_at: OffsetAt<'_>) -> Result<Self, String> {
        let table = Table::find(text, &[TIME, PER_KWH, PER_MWH, CARBON].concat());
        let price = table.column(PER_KWH).map(|at| (at, 1e3)).or(table.column(PER_MWH).map(|at| (at, 1.0)));
        let carbon = table.column(CARBON).map(|at| (at, 1.0));
        let time = table.column(TIME).filter(|_| price.or(carbon).is_some()).ok_or(
            "it needs a header with the column time, and with price_per_kwh, price_per_mwh or carbon_per_kwh",
        )?;
        let numbers = table.numbers(&price.iter().chain(&carbon).map(|(at, _)| *at).collect::<Vec<_>>());
        let number = |row: &Row, column: Option<(usize, f64)>, low: f64, high: f64| {
            let Some((at, scale)) = column else { return Ok(None) };
            let cell = row.get(at).unwrap_or_default();
            let value = numbers.read(cell)?.map(|n| (n * scale).round()).filter(|n| (low..=high).contains(n));
            let (name, low, high) = (&table.names[at], low / scale, high / scale);
            value.map(Some).ok_or(format!("{name} {} must be a number from {low} to {high}", show(cell)))
        };
        let (mut daily, mut rows) = (None, Vec::<(u64, Values, u64)>::new());
        for row in table.rows() {
            let row = row?;
            let mut read = || {
                if row.overflows {
                    return Err("it has more cells than the header".to_owned());
                }
                let previous = rows.last().map(|(at, ..)| *at);
                let (is_daily, at) = time_of(row.get(time).unwrap_or_default(), previous, offset_at)?;
                if *daily.get_or_insert(is_daily) != is_daily {
                    return Err("either all rows have a date, or none has".to_owned());
                }
                let most = f64::from(PRICE_MILLI_MAX);
                let price = number(&row, price, -most, most)?.map(|n| n as i32);
                let carbon = number(&row, carbon, 0.0, CARBON_MAX.into())?.map(|n| n as u32);
                Ok((at, (price, carbon), row.line))
            };
            let read = read().map_err(|why| format!("line {}: {why}", row.line))?;
            rows.push(read);
        }
        rows.sort_by_key(|(at, ..)| *at);
        rows.dedup_by_key(|(at, values, _)| (*at, *values));
        if let Some(pair) = rows.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(format!("lines {} and {} give different rates for one time", pair[0].2, pair[1].2));
        }
        let rows = rows.into_iter().map(|(at, values, _)| (at, values)).collect();
        Ok(Self { daily: daily.ok_or("it has no rows")?, rows })
    }

    /// When the last row runs out: it holds as long as the one before it, or for an hour. None if the rows repeat daily.
    pub fn end(&self) -> Option<WallTime> {
        match self.rows[..] {
            _ if self.daily => None,
            [.., (before, _), (last, _)] => Some(WallTime(last + (last - before))),
            [(only, _)] => Some(WallTime(only + HOUR_MS)),
            [] => None,
        }
    }

    /// The times of the rows that have dates.
    pub(super) fn times(&self) -> impl Iterator<Item = WallTime> {
        self.rows.iter().filter(|_| !self.daily).map(|(at, _)| WallTime(*at))
    }

    /// The rates at a time. After the file's end, its last 24 hours repeat, and before its start, its first 24 hours:
    /// a file with tomorrow's prices often replaces today's at noon.
    pub(super) fn at(&self, at: WallTime, offset: i32) -> Values {
        let row = |key: u64| self.rows[..self.rows.partition_point(|(from, _)| *from <= key)].last();
        let found = match self.end() {
            None => row(day_and_minute(at, offset).1.into()).or(self.rows.last()),
            Some(end) if at < end => row(at.0).or_else(|| {
                let days = (self.rows.first()?.0 - at.0).div_ceil(DAY_MS);
                row(at.0 + days * DAY_MS)
            }),
            Some(end) => row((end.0 + (at.0 - end.0) % DAY_MS).saturating_sub(DAY_MS)).or(self.rows.last()),
        };
        found.map_or((None, None), |(_, values)| *values)
    }
}

/// Whether a cell holds a time of day, and its sort key.
fn time_of(cell: &str, previous: Option<u64>, offset_at: OffsetAt<'_>) -> Result<(bool, u64), String> {
    if let Some(minute) = Hours::parse_minute(cell).filter(|minute| *minute < DAY_MINUTES) {
        return Ok((true, minute.into()));
    }
    let [first, second] = timestamp::parse_local(cell, offset_at).ok_or_else(|| {
        format!("the time {} must look like 08:00, 2030-06-01 08:00 or 2030-06-01T06:00:00Z", show(cell))
    })?;
    // When clocks go back, a local time occurs twice. The order of the rows says which one is meant.
    let repeats = previous.is_some_and(|previous| (first.0..second.0).contains(&previous));
    Ok((false, if repeats { second.0 } else { first.0 } / 1_000 * 1_000))
}
