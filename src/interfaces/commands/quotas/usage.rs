//! `starling usage`: shows what the mesh used and cost in a period, as a table, JSON or CSV.

use clap::Args;
use starling_base::{Bytes, WallTime};
use starling_client::documents::{UsageDocument, UsageQuery, UsageRow};
use starling_model::timestamp::to_rfc3339;
use starling_os::say;

use crate::output::{Style, Table, brief, fit, plain};
use crate::users::audit_search::csv_row;
use crate::{CommandContext, CommandResult, Failure, Reply, exit};

/// `starling usage`.
#[derive(Debug, Clone, Args)]
pub struct UsageArgs {
    /// The start of the period: an age (30d), a date (2026-06-01, in UTC) or a time (2026-06-01T00:00:00+02:00)
    #[arg(long, value_name = "WHEN", default_value = "30d")]
    pub since: String,
    /// The end of the period (default: now)
    #[arg(long, value_name = "WHEN")]
    pub until: Option<String>,
    /// Group by these, separated by commas
    #[arg(long, value_name = "WHAT", value_delimiter = ',', default_value = "tenant",
        value_parser = ["tenant", "user", "cluster", "model", "kind", "priority"])]
    pub by: Vec<String>,
    /// Only this tenant's usage
    #[arg(long, value_name = "NAME")]
    pub tenant: Option<String>,
    /// Show GPU-hours and cost for each step of this length, such as 1h or 1d
    #[arg(long, value_name = "TIME")]
    pub step: Option<String>,
    /// Write CSV
    #[arg(long)]
    pub csv: bool,
}

/// A column's name in CSV, and its value.
type Column = (&'static str, fn(&UsageRow) -> f64);

const COLUMNS: &[Column] = &[
    ("jobs", |row| row.jobs as f64),
    ("attempts", |row| row.attempts as f64),
    ("gpu_hours", |row| row.gpu_hours),
    ("average_gpus", |row| row.average_gpus),
    ("peak_gpus", |row| row.peak_gpus),
    ("wait_mean_seconds", |row| row.wait.mean_ms as f64 / 1e3),
    ("wait_p95_seconds", |row| row.wait.p95_ms as f64 / 1e3),
    ("preemptions", |row| row.preemptions as f64),
    ("failures", |row| row.failures as f64),
    ("losses", |row| row.losses as f64),
    ("cost_usd", |row| row.cost_usd),
    ("egress_bytes", |row| row.egress_bytes as f64),
    ("egress_usd", |row| row.egress_usd),
    ("energy_kwh", |row| row.energy_kwh),
    ("measured_kwh", |row| row.measured_kwh),
];

pub async fn usage(ctx: &CommandContext, args: UsageArgs) -> CommandResult {
    if args.csv && ctx.json {
        return Err(Failure::usage("--csv and --json cannot be combined", "give one of them"));
    }
    // The peer would read a small number as milliseconds since 1970.
    let lacks_unit = |text: &&String| text.len() < 12 && text.parse::<u64>().is_ok();
    if let Some(text) = [&args.since].into_iter().chain(&args.until).find(lacks_unit) {
        return Err(Failure::usage(format!("{text} has no unit"), "write an age such as 30d, or a date"));
    }
    let query = UsageQuery {
        since: crate::args::times::absolute(&args.since),
        until: crate::args::times::absolute(&args.until.unwrap_or_default()),
        by: args.by.join(","),
        tenant: args.tenant.unwrap_or_default(),
        step: args.step.unwrap_or_default(),
    };
    let usage = ctx.client.usage(&query).await?;
    if usage.since_ms >= usage.until_ms {
        let hint = "--since must be in the past, and before --until; older periods count in whole hours";
        return Err(Failure::usage("the period is empty", hint));
    }
    if !ctx.json {
        if !usage.unanswered.is_empty() {
            let names: Vec<&str> = usage.unanswered.iter().map(|name| name.as_str()).collect();
            say!("These figures are incomplete: no answer from {}.", names.join(", "));
        }
        for gap in &usage.gaps {
            say!("{}: {}.", gap.cluster, plain(&gap.text));
        }
    }
    let text = if args.csv { csv(&usage) } else { table(ctx.style, &usage) };
    Ok(Reply::new(&usage, text).with_code(if usage.unanswered.is_empty() { exit::OK } else { exit::PARTIAL }))
}

fn date(at_ms: u64) -> String {
    to_rfc3339(WallTime(at_ms))
}

fn names(usage: &UsageDocument, row: &UsageRow) -> Vec<String> {
    usage.by.iter().map(|by| row.group.get(by).cloned().unwrap_or_default()).collect()
}

/// Each step's start, row, GPU-hours and cost, oldest first and without those in which nothing was used.
fn steps(usage: &UsageDocument, step_ms: u64) -> impl Iterator<Item = (String, &UsageRow, f64, f64)> {
    (0..usage.total.gpu_hours_series.len()).flat_map(move |n| {
        usage.rows.iter().filter_map(move |row| {
            let hours = *row.gpu_hours_series.get(n)?;
            let usd = *row.cost_usd_series.get(n)?;
            (hours > 0.0 || usd > 0.0).then(|| (date(usage.since_ms + n as u64 * step_ms), row, hours, usd))
        })
    })
}

fn csv(usage: &UsageDocument) -> String {
    let mut lines: Vec<Vec<String>> = Vec::new();
    if let Some(step_ms) = usage.step_ms {
        lines.push(
            [vec!["time".into()], usage.by.clone(), vec!["gpu_hours".into(), "cost_usd".into()]].concat(),
        );
        for (time, row, hours, usd) in steps(usage, step_ms) {
            lines.push([vec![time], names(usage, row), vec![hours.to_string(), usd.to_string()]].concat());
        }
    } else {
        lines.push(
            usage.by.iter().cloned().chain(COLUMNS.iter().map(|(name, _)| (*name).to_owned())).collect(),
        );
        for row in &usage.rows {
            let figures = COLUMNS.iter().map(|(_, value)| value(row).to_string());
            lines.push(names(usage, row).into_iter().chain(figures).collect());
        }
    }
    lines.iter().map(|cells| csv_row(cells)).collect()
}

/// Two decimals, and more for an amount that would otherwise look like nothing.
fn amount(value: f64) -> String {
    if value > 0.0 && value < 0.1 { format!("{value:.4}") } else { format!("{value:.2}") }
}

fn figures(row: &UsageRow) -> [String; 10] {
    let wait = |ms: u64| if row.wait.count == 0 { "-".to_owned() } else { brief(ms) };
    [
        row.jobs.to_string(),
        amount(row.gpu_hours),
        amount(row.average_gpus),
        row.peak_gpus.to_string(),
        wait(row.wait.mean_ms),
        wait(row.wait.p95_ms),
        row.preemptions.to_string(),
        amount(row.cost_usd),
        Bytes(row.egress_bytes).to_string(),
        amount(row.energy_kwh),
    ]
}

fn table(style: Style, usage: &UsageDocument) -> String {
    let since = date(usage.since_ms);
    let until = date(usage.until_ms);
    if usage.rows.is_empty() {
        return format!("No usage is recorded from {since} to {until}.\n");
    }
    let by: Vec<String> = usage.by.iter().map(|name| name.to_uppercase()).collect();
    let by: Vec<&str> = by.iter().map(String::as_str).collect();
    let shown = |row| {
        names(usage, row)
            .into_iter()
            .map(|name| if name.is_empty() { "-".to_owned() } else { fit(&name, 32) })
    };
    let mut table;
    if let Some(step_ms) = usage.step_ms {
        table = Table::new(style, &[&["FROM"], &by[..], &["GPU-HOURS", "USD"]].concat());
        for (time, row, hours, usd) in steps(usage, step_ms) {
            table.row([time].into_iter().chain(shown(row)).chain([amount(hours), amount(usd)]));
        }
    } else {
        let headings = [
            "JOBS",
            "GPU-HOURS",
            "AVG GPUS",
            "PEAK GPUS",
            "WAIT",
            "WAIT P95",
            "PREEMPTED",
            "USD",
            "EGRESS",
            "KWH",
        ];
        table = Table::new(style, &[&by[..], &headings[..]].concat()).optional(&[
            "EGRESS",
            "WAIT P95",
            "PEAK GPUS",
            "PREEMPTED",
            "KWH",
            "AVG GPUS",
        ]);
        for row in &usage.rows {
            table.row(shown(row).chain(figures(row)));
        }
        let label = (0..by.len()).map(|n| if n == 0 { style.bold("total") } else { String::new() });
        table.row(label.chain(figures(&usage.total)));
    }
    let mut text = format!("{}\nFrom {since} to {until}.", table.render());
    if usage.recorded_from_ms > usage.since_ms {
        text += &format!("\nAverages count from {}, when the history begins.", date(usage.recorded_from_ms));
    }
    let UsageRow { energy_kwh, measured_kwh, .. } = usage.total;
    text + &if measured_kwh > 0.0 {
        format!(
            "\n{:.0} % of the energy was measured, and the rest is estimated.\n",
            100.0 * measured_kwh / energy_kwh
        )
    } else {
        "\nEnergy is estimated from the GPUs' rated power.\n".to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_text_and_empty_steps_are_left_out() {
        let row = UsageRow {
            group: [("user".to_owned(), "=1+1".to_owned())].into(),
            gpu_hours: 1.5,
            gpu_hours_series: vec![0.0, 1.5],
            cost_usd_series: vec![0.0, 3.0],
            ..UsageRow::default()
        };
        let by = vec!["user".to_owned()];
        let rows = vec![row.clone()];
        let mut usage = UsageDocument { by, rows, total: row, ..UsageDocument::default() };
        assert!(csv(&usage).contains("\r\n\"'=1+1\",\"0\",\"0\",\"1.5\","), "{}", csv(&usage));
        assert!(table(Style { colour: false }, &usage).contains("\ntotal  0     1.50 "));
        usage.step_ms = Some(3_600_000);
        let wanted = "\"time\",\"user\",\"gpu_hours\",\"cost_usd\"\r\n\"1970-01-01T01:00:00Z\",\"'=1+1\",\"1.5\",\"3\"\r\n";
        assert_eq!(csv(&usage), wanted);
    }
}
