//! Tests of the metrics and the cost in a job's record.

use serde_json::json;
use starling_base::{Span, WallTime};

use super::*;
use crate::Outcome;
use crate::consistency::linear::job::one_change;
use crate::monitoring::samples::curves::{Curves, PACKED_BYTES_MAX};
use crate::monitoring::samples::{self, Samples};
use crate::record::tests::{after, free, place, record};

/// Samples with one line for each second.
fn samples_of(started_at_ms: u64, lines: &[impl AsRef<str>]) -> Samples {
    let mut samples = Samples::new(started_at_ms, Span::secs(10));
    for (second, line) in (0..).zip(lines) {
        samples.report(Span::secs(second), line.as_ref());
    }
    samples
}

fn write(job: &JobRecord, change: Change, samples: Option<&Samples>, cost: Option<Cost>) -> JobRecord {
    let metrics = samples.map(|samples| Reported::of(samples, false));
    let measured = Measured { epoch: job.epoch, carrier: Carrier::Change(change), metrics, cost };
    let amendment = Amendment::Measured(Box::new(measured));
    let next = job.amend(&amendment).unwrap();
    assert!(next.is_amended(&amendment) && one_change(job, &next));
    assert_eq!(next.version, job.version + 1);
    next
}

fn placed(job: &JobRecord) -> JobRecord {
    job.apply(&place(job.epoch.0 + 1)).unwrap()
}

fn start(job: &JobRecord) -> Change {
    Change::Started { epoch: job.epoch, at: WallTime(0), nodes: None }
}

fn end(job: &JobRecord) -> Change {
    let at = WallTime(3);
    let outcome = Outcome::Exited(1);
    Change::Close { epoch: job.epoch, outcome, started_at: Some(at), at, note: None, nodes: None }
}

/// One more attempt. Without samples, its cluster does not say what it has reported.
fn run(job: &JobRecord, samples: Option<&Samples>) -> JobRecord {
    let job = placed(job);
    write(&job, end(&job), samples, None)
}

fn job() -> JobRecord {
    record("{run: x, retries: 30}")
}

#[test]
fn a_last_value_stands_unless_a_later_one_may_have_followed() {
    for (attempts, loss) in [
        (&["loss=0.1234567890123"][..], Some(0.1234567890123)),
        (&["loss=3", "loss=2"], Some(2.0)),
        (&["loss=3", "step=1", ""], Some(3.0)),
        (&["loss=3 loss=nan"], None),
        (&["loss=3", "loss=inf"], None),
        (&["loss=3", "loss=2 loss=nan", ""], None),
        (&["loss=3", "unknown"], None),
        (&["loss=3", "unknown", "step=1"], None),
        (&["loss=3", "unknown", "loss=1"], Some(1.0)),
    ] {
        let mut job = job();
        for line in attempts {
            let samples = if line.is_empty() { Samples::default() } else { samples_of(0, &[line]) };
            job = run(&job, (*line != "unknown").then_some(&samples));
        }
        assert_eq!(metrics::last(&job).get("loss").copied(), loss, "{attempts:?}");
    }
}

#[test]
fn values_from_before_the_end_outlive_a_loss_but_do_not_pass_for_final_ones() {
    let job = placed(&job());
    let running = write(&job, start(&job), Some(&samples_of(0, &["loss=3"])), None);
    assert_eq!(metrics::last(&after(running.clone(), &[free(1)])).get("loss"), Some(&3.0));
    for samples in [None, Some(&Samples::default())] {
        assert!(metrics::last(&write(&running, end(&running), samples, None)).is_empty());
    }
}

#[test]
fn a_record_has_no_metrics_of_a_silent_or_restricted_job_and_few_bytes_of_any() {
    assert!(!run(&job(), Some(&Samples::default())).ext.contains_key("metrics"));
    let line =
        |step| (0..11).map(|n| format!("{n:x<40}={step} ")).collect::<String>() + &format!("step={step}");
    let samples = samples_of(0, &(0..500).map(line).collect::<Vec<_>>());
    let restricted = record("{run: x, placement: {regions: [eu]}}");
    assert!(!run(&restricted, Some(&samples)).ext.contains_key("metrics"));
    let mut job = job();
    for _ in 0..5 {
        job = run(&job, Some(&samples));
        assert!(job.ext["metrics"].to_string().len() <= PACKED_BYTES_MAX);
        assert_eq!(metrics::last(&job).len(), 12);
    }
    let curves = metrics::copies(&job).pop().unwrap().curves;
    let reports = &curves.metrics[&format!("{:x<40}", 0)].reports;
    assert_eq!([reports[0].step, reports[reports.len() - 1].step], [Some(0), Some(499)]);
}

#[test]
fn a_fork_has_the_curve_of_its_parent_up_to_its_checkpoint_and_then_its_own() {
    let lines = ["step=1 loss=0.9", "step=2 loss=0.8", "step=3 loss=0.7", "step=4 loss=0.6"];
    let parent = run(&job(), Some(&samples_of(1_000, &lines)));
    let mut fork = job();
    metrics::inherit(&mut fork, &parent, Some(WallTime(3_500)));
    assert_eq!(json!(metrics::last(&fork)), json!({ "loss": 0.7, "step": 3.0 }));
    let fork = run(&fork, Some(&samples_of(9_000, &["step=3 loss=0.3", "step=4 loss=0.2"])));
    let mut whole = Curves::default();
    for copy in metrics::copies(&fork) {
        whole.append(copy.curves);
    }
    let whole = whole.to_samples();
    let reports = samples::reports(&whole.metrics["loss"]).map(|r| (r.after_ms, r.step.unwrap(), r.value));
    assert_eq!(reports.collect::<Vec<_>>(), [(0, 1, 0.9), (1_000, 2, 0.8), (8_000, 3, 0.3), (9_000, 4, 0.2)]);
    assert_eq!(whole.metrics["loss"].newest(), Some(0.2));
}

#[test]
fn the_cost_counts_every_attempt_and_an_open_one_by_the_hour() {
    let hour = WallTime(3_600_000);
    let job = placed(&job());
    assert_eq!(cost::milli(&job, hour), None);
    let job = write(&job, start(&job), None, Some(Cost::PerHour(2_000_000)));
    assert_eq!(cost::milli(&job, hour), Some(2_000));
    let lost =
        Change::ConfirmLost { epoch: job.epoch, cluster: None, by: "u".into(), at: WallTime(1_800_000) };
    let job = placed(&job.apply(&lost).unwrap());
    let job = write(&job, start(&job), None, Some(Cost::PerHour(4_000_000)));
    assert_eq!(cost::milli(&job, hour), Some(5_000));
    assert_eq!(cost::milli(&write(&job, end(&job), None, Some(Cost::Total(250_000))), hour), Some(1_250));
}

#[test]
fn the_stored_forms_stay_readable() {
    let mut job = job();
    let loss = json!({ "last": "2.5e-1", "reports": "AAIAAAA/6AcBAACAPg" });
    let curves = json!({ "started_at_ms": 7, "metrics": { "loss": loss, "lr": { "last": null } } });
    job.ext.insert("metrics".into(), json!({ "through": 1, "attempts": [{ "epoch": 1, "curves": curves }] }));
    job.ext.insert("cost".into(), json!({ "usd_micro": 1_500_000, "open": [2, 3_000_000] }));
    job.ext.insert("branched_at".into(), json!(9));
    assert_eq!(json!(metrics::last(&job)), json!({ "loss": 0.25 }));
    let reports = &metrics::copies(&job)[0].curves.metrics["loss"].reports;
    let reports: Vec<_> = reports.iter().map(|r| (r.after_ms, r.step, r.value)).collect();
    assert_eq!(reports, [(0, Some(1), 0.5), (1_000, Some(2), 0.25)]);
    assert_eq!(cost::milli(&job, WallTime(0)), Some(1_500));
    assert_eq!(metrics::branched_at(&job), Some(WallTime(9)));
}
