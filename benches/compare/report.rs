//! The comparison as a table and as JSON.

use serde_json::{Value, json};

use crate::common::http::Load;
use crate::common::{Args, Sample, cores, load, table};
use crate::workload::{ARRAY_JOBS, SLOTS};

#[derive(Clone, Copy)]
pub enum Row {
    Start,
    /// With the number of jobs.
    ShortJobs(usize),
    Array,
    /// With the number of clients.
    Submits(usize),
    Killed,
    Silent,
}

impl Row {
    /// Its key in JSON, and its title.
    fn names(self) -> (String, String) {
        match self {
            Self::Start => ("start_ms".into(), "Submit to start, ms".into()),
            Self::ShortJobs(jobs) => {
                (format!("short_jobs_{jobs}_s"), format!("{jobs} short jobs on {SLOTS} slots, s"))
            }
            Self::Array => ("array_s".into(), format!("An array of {ARRAY_JOBS} short jobs, s")),
            Self::Submits(clients) => {
                (format!("submits_{clients}_per_s"), format!("Submits per second, {clients} clients"))
            }
            Self::Killed => ("killed_s".into(), "Killed member noticed, s".into()),
            Self::Silent => ("silent_s".into(), "Silent member noticed, s".into()),
        }
    }
}

pub enum Cell {
    Value(f64),
    Median(Sample),
    Rate(Load),
    /// With the reason.
    NotApplicable(&'static str),
}

fn number(value: f64) -> String {
    let decimals = if value < 1.0 { 2 } else { usize::from(value < 30.0) };
    format!("{value:.decimals$}")
}

impl Cell {
    fn text(&self) -> String {
        match self {
            Self::Value(value) => number(*value),
            Self::Median(sample) => {
                let [median, least, most] = [0.5, 0.0, 1.0].map(|share| number(sample.quantile(share)));
                format!("{median} ({least} to {most})")
            }
            Self::Rate(load) => number(load.rate()),
            Self::NotApplicable(why) => format!("n/a: {why}"),
        }
    }

    fn json(&self) -> Value {
        match self {
            Self::Value(value) => json!({ "value": value }),
            Self::Median(sample) => {
                json!({ "value": sample.median(), "min": sample.quantile(0.0), "max": sample.max(), "count": sample.len() })
            }
            Self::Rate(load) => {
                let latency = &load.latency_ms;
                json!({ "value": load.rate(), "count": latency.len(), "p50_ms": latency.median(), "p99_ms": latency.quantile(0.99) })
            }
            Self::NotApplicable(why) => json!({ "value": null, "not_applicable": why }),
        }
    }
}

/// One system's results, with a cell for each row.
pub struct Column {
    pub name: &'static str,
    pub version: String,
    pub cells: Vec<Cell>,
}

pub fn print(args: &Args, rows: &[Row], columns: &[Column]) {
    let head: Vec<&str> = [""].into_iter().chain(columns.iter().map(|column| column.name)).collect();
    let line = |(n, row): (usize, &Row)| {
        [row.names().1].into_iter().chain(columns.iter().map(|column| column.cells[n].text())).collect()
    };
    let lines: Vec<Vec<String>> = rows.iter().enumerate().map(line).collect();
    let mut versions: Vec<&str> = columns.iter().map(|column| column.version.as_str()).collect();
    versions.dedup();
    let text = format!(
        "{}\nA figure with a range is a median.\n{}\nload average {} on {} cores",
        table(&head, &lines),
        versions.join("; "),
        load(),
        cores()
    );
    let system = |column: &Column| {
        let results: Value =
            rows.iter().zip(&column.cells).map(|(row, cell)| (row.names().0, cell.json())).collect();
        json!({ "name": column.name, "version": column.version, "results": results })
    };
    let systems: Vec<Value> = columns.iter().map(system).collect();
    let document =
        json!({ "bench": "compare", "slots": SLOTS, "systems": systems, "load": load(), "cores": cores() });
    crate::common::print(args, &document, &text);
}
