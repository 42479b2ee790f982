//! `starling storage show`: shows what takes the disks' space and which files lack copies, and verifies all copies.

use std::time::Duration;

use axum::http::Method;
use clap::{Args, Subcommand};
use serde_json::json;
use starling_base::text::names;
use starling_base::{Bytes, CompactSort};
use starling_client::documents::StorageReport;
use starling_host::say;
use starling_model::files::CopyFault;

use super::output::{Style, Table, count, incomplete, plain};
use super::{Asking, CommandResult, Reply, exit};

const POLL_EVERY: Duration = Duration::from_millis(500);
/// Progress is shown at one poll in this many.
const POLLS_PER_LINE: u64 = 6;

/// Show what takes the space on the peers' disks, and which files lack copies
#[derive(Debug, Args)]
pub struct StorageArgs {
    #[command(subcommand)]
    command: Option<StorageCommand>,
}

#[derive(Debug, Subcommand)]
enum StorageCommand {
    /// Read every stored copy now, and repair the corrupt ones
    Verify,
}

/// `starling storage [verify]`
pub async fn storage(asking: &Asking, args: StorageArgs) -> CommandResult {
    if let Some(StorageCommand::Verify) = args.command {
        return verify(asking).await;
    }
    let report: StorageReport = asking.client.get("/v1/storage").await?;
    let mut text = space_text(asking.style, &report) + &faults_text(asking.style, &report);
    if !report.unanswered.is_empty() {
        text += &format!("{}\n", incomplete(&report.unanswered));
    }
    Ok(Reply::new(&report, text))
}

fn space_text(style: Style, report: &StorageReport) -> String {
    let mut disks = Table::new(style, &["CLUSTER", "DISK", "FREE", "LISTED BELOW"]);
    let mut uses = Table::new(style, &["CLUSTER", "TENANT", "KIND", "SIZE"]);
    for cluster in &report.clusters {
        let sum = Bytes(cluster.uses.iter().map(|used| used.bytes).fold(0, u64::saturating_add));
        let sum = if cluster.partial { format!("at least {sum}") } else { sum.to_string() };
        let (total, free) = (Bytes(cluster.total_bytes), Bytes(cluster.free_bytes));
        disks.row([cluster.name.to_string(), total.to_string(), free.to_string(), sum]);
        for used in &cluster.uses {
            let tenant = plain(used.tenant.as_deref().unwrap_or("-"));
            uses.row([cluster.name.to_string(), tenant, plain(&used.kind), Bytes(used.bytes).to_string()]);
        }
    }
    format!("{}\n{}", disks.render(), uses.render())
}

fn faults_text(style: Style, report: &StorageReport) -> String {
    let faults = &report.faults;
    if faults.counts.is_empty() {
        return String::new();
    }
    let mut table = Table::new(style, &["PROBLEM", "WHAT", "TENANT", "CAUSE"]);
    for tree in &faults.named {
        table.row([tree.fault.as_str().into(), plain(&tree.what), plain(&tree.tenant), plain(&tree.cause)]);
    }
    let total = faults.counts.values().copied().fold(0, u64::saturating_add);
    match total.saturating_sub(faults.named.len() as u64) {
        0 => format!("\n{}", table.render()),
        more => format!("\n{}and {more} more\n", table.render()),
    }
}

/// Moves to `unanswered` the peers that missed the start or restarted since, and so did not read all their copies.
fn set_aside_unverified(report: &mut StorageReport, before: &StorageReport) {
    let (finished, interrupted): (Vec<_>, Vec<_>) = std::mem::take(&mut report.clusters)
        .into_iter()
        .partition(|now| before.clusters.iter().any(|then| then.name == now.name && then.boot == now.boot));
    report.clusters = finished;
    report.unanswered.extend(interrupted.into_iter().map(|cluster| cluster.name));
    report.unanswered.extend(before.unanswered.iter().cloned());
    report.unanswered.compact_sort();
    report.unanswered.dedup();
}

async fn verify(asking: &Asking) -> CommandResult {
    let before: StorageReport = asking.client.send(Method::POST, "/v1/storage/verify", None).await?;
    let mut polls = 0;
    let mut report = loop {
        let report: StorageReport = asking.client.get("/v1/storage?space=false").await?;
        let left = report.clusters.iter().map(|cluster| cluster.unverified).fold(0, u64::saturating_add);
        if left == 0 {
            break report;
        }
        if polls % POLLS_PER_LINE == 0 {
            say!("Verifying: {} left", count(left, "tree"));
        }
        polls += 1;
        tokio::time::sleep(POLL_EVERY).await;
    };
    set_aside_unverified(&mut report, &before);
    let found_at =
        |name| before.clusters.iter().find(|cluster| cluster.name == name).map_or(0, |c| c.corrupt_found);
    let corrupt: u64 = report
        .clusters
        .iter()
        .map(|cluster| cluster.corrupt_found.saturating_sub(found_at(cluster.name.clone())))
        .sum();
    let verified: Vec<_> = report.clusters.iter().map(|cluster| &cluster.name).collect();
    let left = report.clusters.iter().map(|cluster| cluster.corrupt_left).fold(0, u64::saturating_add);
    let is_lost = left > 0 || report.faults.counts.keys().any(|fault| *fault != CopyFault::Short);
    let outcome = match (corrupt, report.faults.counts.is_empty()) {
        _ if left > 0 => format!(
            "Corrupt copies that could not be repaired: {left}. Those of logs and of ended jobs' code are not listed; \
             `starling job show ID` shows a job's copies."
        ),
        (0, _) => "No further copy was found to be corrupt.".to_owned(),
        (_, true) => format!("Corrupt copies found and repaired: {corrupt}."),
        (_, false) => {
            format!("Corrupt copies found: {corrupt}. They were repaired, apart from those listed below.")
        }
    };
    let mut text = format!("Verified the copies at {}. {outcome}\n", names(verified.iter().copied()));
    text += &faults_text(asking.style, &report);
    if !report.unanswered.is_empty() {
        text += &format!(
            "Not verified, because they were down, restarted or run an older version: {}\n",
            names(&report.unanswered)
        );
    }
    let code = match (is_lost, report.unanswered.is_empty()) {
        (true, _) => exit::REFUSED,
        (false, false) => exit::PARTIAL,
        (false, true) => exit::OK,
    };
    let document = json!({ "verified": verified, "corrupt": corrupt, "unrepaired": left, "faults": report.faults, "unanswered": report.unanswered });
    Ok(Reply::new(&document, text).with_code(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(boots: &[(&str, u64)]) -> StorageReport {
        let cluster = |(name, boot): &(&str, u64)| {
            let fields = json!({
                "name": name, "boot": boot, "total_bytes": 0, "free_bytes": 0, "uses": [],
                "partial": false, "unverified": 0, "corrupt_found": 0,
            });
            serde_json::from_value(fields).expect("a cluster")
        };
        StorageReport { clusters: boots.iter().map(cluster).collect(), ..StorageReport::default() }
    }

    #[test]
    fn a_peer_that_restarted_or_missed_the_start_is_not_verified() {
        let mut after = report(&[("alpha", 1), ("beta", 2), ("gamma", 1)]);
        set_aside_unverified(&mut after, &report(&[("alpha", 1), ("beta", 1)]));
        assert_eq!(after.clusters, report(&[("alpha", 1)]).clusters);
        assert_eq!(json!(after.unanswered), json!(["beta", "gamma"]));
    }
}
