//! Tests of how a job goes on from its checkpoints: after a failure, at its time limit, and as a new job.

use std::sync::Arc;

use starling_base::{Bytes, Home, PeerName, StoreId, TraceId, TreeId};

use super::*;
use crate::files::Taken;
use crate::files::holders::Plan;
use crate::mesh::feature::Feature;
use crate::record::Change;
use crate::record::attempts::disturbance::Disturbance;
use crate::record::dependency::DependencyStatus;
use crate::record::extension::Amendment;
use crate::record::files::{AssessedSnapshot, Assessment, CheckpointChange, FilesChange, Snapshot};
use crate::spec::after::{After, On};
use crate::spec::files::Tree;
use crate::spec_input::{parse_spec, render_spec};
use crate::{Birth, JobSpec, JobState, Placement};

const CRASH: Outcome = Outcome::Exited(1);
const TORN: u8 = 50;
const LOGS: u8 = 60;

fn home() -> Home {
    Home { peer: PeerName::new("a").unwrap(), store: StoreId(Default::default()) }
}

fn spec(keys: &str) -> JobSpec {
    parse_spec(format!("{{run: x, {keys}}}").as_bytes()).unwrap().spec
}

fn submit(sequence: u64, spec: JobSpec) -> JobRecord {
    let birth = Birth {
        tenant: "default".into(),
        minter: home().peer,
        sequence,
        homes: vec![home()].try_into().unwrap(),
    };
    JobRecord::new(birth, spec, TraceId([1; 16]), WallTime(1))
}

fn tree(number: u8) -> Tree {
    Tree { id: TreeId::from_bytes([number; 32]), files: 1, bytes: Bytes(1) }
}

/// Runs one short attempt whose snapshots are all listed after its exit. A snapshot is committed if its number is odd.
/// One with the number [`LOGS`] only adds logs to what was restored, and [`TORN`] is torn.
fn attempt(record: &JobRecord, outcome: Outcome, snapshots: &[u8]) -> JobRecord {
    attempt_with_note(record, outcome, snapshots, None)
}

fn attempt_with_note(
    record: &JobRecord,
    outcome: Outcome,
    snapshots: &[u8],
    note: Option<String>,
) -> JobRecord {
    let epoch = record.epoch.next();
    let at = WallTime(9);
    let (contact, contact_homes) = Default::default();
    let placement = Placement { cluster: home().peer, contact, incarnation: 1, series: 1, contact_homes, at };
    let ran = if outcome.stop_cause() == Some(StopCause::SiteLimit) { 60_000 } else { 0 };
    let started_at = Some(at);
    let at = WallTime(at.0 + ran);
    let close = Change::Close { epoch, outcome, started_at, at, note: None, nodes: None };
    let mut record = record.apply(&Change::Place { placement, epoch }).unwrap().apply(&close).unwrap();
    let plan = Plan { add: vec![home()], drop: Vec::new(), wanted: 1 };
    let store = |record: &JobRecord, change: Change| {
        let confirm = FilesChange::Report { number: record.files.next, problem: None };
        record.apply(&change).unwrap().apply(&Change::Files(confirm)).unwrap()
    };
    for &number in snapshots {
        let taken = Taken { at, committed: number % 2 == 1, took_ms: 0 };
        let snapshot = Snapshot { sequence: number.into(), tree: tree(number), taken };
        let assessment = Assessment {
            saved_in: if number == LOGS { 0 } else { number.into() },
            is_torn: number == TORN,
            ..Assessment::whole(0)
        };
        let added = AssessedSnapshot { epoch, snapshot, plan: plan.clone(), unsaved: None, assessment };
        let confirm = Change::Files(FilesChange::Report { number: record.files.next, problem: None });
        record = record.amend(&Amendment::Snapshot(added.into())).unwrap().apply(&confirm).unwrap();
    }
    record = record.apply(&CheckpointChange::Saved { epoch, note }.into()).unwrap();
    match record.files.collecting {
        Some(epoch) => store(
            &record,
            Change::Files(FilesChange::AddOutputs { epoch, tree: Some((tree(99), plan)), note: None }),
        ),
        None => record,
    }
}

fn crashed_twice(record: &JobRecord, snapshots: &[u8]) -> JobRecord {
    attempt(&attempt(record, CRASH, snapshots), CRASH, snapshots)
}

fn moved(keys: &str, snapshots: &[u8]) -> JobRecord {
    attempt(&submit(1, spec(keys)), Outcome::Stopped("drain".into()), snapshots)
}

fn next(record: &JobRecord) -> (JobState, u32, Tree) {
    (record.state, record.failures, record.checkpoint_to_restore().unwrap().1.tree)
}

#[test]
fn a_job_falls_back_once_and_returns_to_a_snapshot_that_was_not_the_cause() {
    let record = attempt(&moved("checkpoint: auto, retries: 1", &[2, 4, 6]), CRASH, &[]);
    assert_eq!(next(&record), (JobState::Pending, 0, tree(6)), "one failure may have any cause");
    let stored = serde_json::json!({ "failed_once": { "epoch": 1, "sequence": 6 } });
    assert_eq!(record.ext["continuation"], stored);
    let saved_again = attempt(&record, Outcome::Stopped("drain".into()), &[8]);
    assert_eq!(next(&attempt(&saved_again, CRASH, &[])), (JobState::Pending, 0, tree(8)));
    let record = attempt(&record, CRASH, &[]);
    assert_eq!(next(&record), (JobState::Pending, 0, tree(4)));
    let record = attempt(&record, CRASH, &[]);
    assert_eq!(next(&record), (JobState::Pending, 1, tree(6)));
    assert_eq!(next(&attempt(&record, CRASH, &[])), (JobState::Failed, 2, tree(6)));
}

#[test]
fn new_logs_are_restored_and_let_a_job_continue_but_push_no_save_out() {
    let restored =
        |record: &JobRecord| (record.failures, record.checkpoint_to_restore().unwrap().0.to_string());
    let mut record = moved("checkpoint: {keep: 2}, retries: 1, on_time_limit: continue", &[2, 4]);
    for _ in 0..3 {
        record = attempt(&record, Outcome::Stopped("drain".into()), &[LOGS]);
    }
    assert_eq!(restored(&record), (0, "4.60".into()));
    assert_eq!(attempt(&record, Outcome::TimedOut, &[LOGS]).state, JobState::Pending);
    let record = crashed_twice(&record, &[LOGS]);
    assert_eq!(restored(&record), (0, "1.2".into()));
    assert_eq!(restored(&attempt(&record, CRASH, &[LOGS])), (1, "6.60".into()));
}

#[test]
fn a_job_starts_over_only_after_failing_on_a_torn_save_with_none_before_it() {
    assert_eq!(next(&attempt(&moved("checkpoint: auto", &[2]), CRASH, &[])), (JobState::Failed, 1, tree(2)));
    let after_a_whole_one = crashed_twice(&moved("checkpoint: {keep: 1}", &[2, TORN]), &[LOGS]);
    assert_eq!(next(&after_a_whole_one), (JobState::Pending, 0, tree(2)));
    let record = moved("checkpoint: auto", &[TORN]);
    let stored = r#"[[{"epoch":1,"sequence":50},{"origin":{"epoch":1,"sequence":50},"is_torn":true}]]"#;
    assert_eq!(record.ext["assessments"], serde_json::from_str::<serde_json::Value>(stored).unwrap());
    assert_eq!(next(&record), (JobState::Pending, 0, tree(TORN)));
    assert_eq!(next(&attempt(&record, Outcome::Signaled(9), &[])), (JobState::Failed, 1, tree(TORN)));
    let record = crashed_twice(&record, &[LOGS]);
    assert_eq!((record.state, record.failures, record.checkpoint_to_restore()), (JobState::Pending, 0, None));
    assert_eq!(next(&attempt(&record, CRASH, &[])), (JobState::Failed, 1, tree(LOGS)));
}

#[test]
fn an_attempt_that_came_as_far_as_a_save_did_not_fail_on_its_checkpoint() {
    for (note, restored) in [(Assessment::ENDED_DURING_A_SAVE, 4), ("a rank sent no files", 2)] {
        let failed_once = attempt(&moved("checkpoint: auto", &[2, 4]), CRASH, &[]);
        let record = attempt_with_note(&failed_once, CRASH, &[], Some(note.into()));
        assert_eq!(next(&record).2, tree(restored), "{note}");
    }
}

#[test]
fn a_job_never_falls_back_from_a_commit_or_after_saving() {
    let committed = attempt(&moved("checkpoint: auto", &[2, 3]), CRASH, &[]);
    assert_eq!(next(&committed), (JobState::Failed, 1, tree(3)));
    let saved = attempt(&moved("checkpoint: auto", &[2, 4]), CRASH, &[6]);
    assert_eq!(next(&saved), (JobState::Failed, 1, tree(6)));
}

#[test]
fn a_job_continues_at_its_time_limit_only_if_it_asks_and_makes_progress() {
    let record =
        attempt(&submit(1, spec("checkpoint: auto, on_time_limit: continue")), Outcome::TimedOut, &[2]);
    assert_eq!(next(&record), (JobState::Pending, 0, tree(2)));
    assert_eq!(attempt(&record, Outcome::TimedOut, &[]).state, JobState::Failed);
    assert_eq!(
        attempt(&submit(1, spec("checkpoint: auto")), Outcome::TimedOut, &[2]).state,
        JobState::Failed
    );
}

#[test]
fn a_job_outlasts_a_sites_limit_while_it_makes_progress_and_has_run_time_left() {
    let limited = |record: &JobRecord, snapshots: &[u8]| {
        attempt(record, Outcome::Stopped(StopCause::SiteLimit.sentence("of 1m")), snapshots)
    };
    let record = limited(&submit(1, spec("checkpoint: auto")), &[2]);
    assert_eq!(next(&record), (JobState::Pending, 0, tree(2)));
    assert_eq!(record.reason, "reached the time limit of 1m at a; continues from its checkpoint");
    assert_eq!(limited(&record, &[]).state, JobState::Failed);

    let record = limited(&submit(1, spec("checkpoint: auto, max_runtime: 100s")), &[2]);
    assert_eq!((record.state, record.runtime_left()), (JobState::Pending, Some(Span::secs(40))));
    assert_eq!(limited(&record, &[4]).reason, "reached max_runtime at a");
    let endless = submit(1, spec("checkpoint: auto, max_runtime: 100s, on_time_limit: continue"));
    let record = limited(&limited(&endless, &[2]), &[4]);
    assert_eq!((record.state, record.runtime_left()), (JobState::Pending, Some(Span::secs(100))));
}

#[test]
fn a_job_that_a_pause_kept_from_saving_before_a_sites_limit_runs_once_more() {
    let limit = Outcome::Stopped(StopCause::SiteLimit.sentence("of 1m"));
    let paused = |record: &JobRecord| {
        let epoch = record.epoch.next();
        let at = WallTime(9);
        let (contact, contact_homes) = Default::default();
        let placement =
            Placement { cluster: home().peer, contact, incarnation: 1, series: 1, contact_homes, at };
        let note = Some(Disturbance::Paused { total: Span::secs(20), resumed: 0 }.to_string());
        let close =
            Change::Close { epoch, outcome: limit.clone(), started_at: Some(at), at, note, nodes: None };
        let record = record.apply(&Change::Place { placement, epoch }).unwrap().apply(&close).unwrap();
        let record = record.apply(&CheckpointChange::Saved { epoch, note: None }.into()).unwrap();
        let outputs = Change::Files(FilesChange::AddOutputs { epoch, tree: None, note: None });
        if record.files.collecting.is_some() { record.apply(&outputs).unwrap() } else { record }
    };
    let record = paused(&attempt(&submit(1, spec("checkpoint: auto")), limit.clone(), &[2]));
    assert_eq!(next(&record), (JobState::Pending, 0, tree(2)));
    assert!(record.reason.ends_with("because a pause may have kept it from saving"), "{}", record.reason);
    assert_eq!(paused(&record).state, JobState::Failed);
    assert_eq!(paused(&attempt(&record, limit.clone(), &[4])).state, JobState::Pending);
}

#[test]
fn a_resumed_job_takes_over_the_outputs_and_a_checkpoint_to_fall_back_to() {
    let waiting = submit(1, spec("checkpoint: auto, outputs: out"));
    assert!(waiting.resumed_spec().unwrap_err().contains("has not ended"));
    assert!(attempt(&waiting, CRASH, &[]).resumed_spec().unwrap_err().contains("no checkpoint"));
    let old = attempt(&waiting, CRASH, &[2, 4]);
    let new = submit(2, old.resumed_spec().unwrap());
    assert!(matches!(new.dependency_status(&new.spec.after[0], None), DependencyStatus::Unmet(_)));
    let new = new.amend(&Amendment::Inherit { which: 0, from: Arc::new(old) }).unwrap();
    assert_eq!((next(&new).2, new.files.outputs().unwrap().tree), (tree(4), tree(99)));
    assert_eq!(next(&crashed_twice(&new, &[])), (JobState::Pending, 0, tree(2)));
}

#[test]
fn a_job_that_never_had_a_checkpoint_is_resumed_from_its_outputs() {
    use crate::record::resume::{is_from_outputs, spec_to_resume};
    let waiting = submit(1, spec("checkpoint: auto, outputs: out"));
    assert!(!is_from_outputs(&spec_to_resume(&attempt(&waiting, CRASH, &[2]), true).unwrap()));
    let mut old = attempt(&waiting, CRASH, &[]);
    let new = submit(2, spec_to_resume(&old, false).unwrap());
    assert!(new.spec.features().any(|feature| feature == Feature::ResumeOutputs));
    assert_eq!(new.dependency_status(&new.spec.after[0], Some(&old)), DependencyStatus::Met);
    old.files.trees.clear();
    assert!(spec_to_resume(&old, false).is_err() && spec_to_resume(&old, true).is_ok());
}

#[test]
fn a_job_reads_the_outputs_of_another_once_they_are_stored() {
    let source = attempt(&submit(1, spec("checkpoint: auto, outputs: out")), Outcome::Exited(0), &[2]);
    let after = After { birth: source.birth.clone(), on: On::Ok };
    let reader =
        submit(2, JobSpec { after: vec![after.clone()], ..spec(&format!("data: 'job:{}'", source.id())) });
    let mut storing = source.clone();
    storing.files.collecting = Some(Epoch(1));
    assert_eq!(reader.dependency_status(&after, Some(&storing)), DependencyStatus::Waiting);
    assert_eq!(reader.dependency_status(&after, Some(&source)), DependencyStatus::Met);
    let ready = reader.amend(&Amendment::Inherit { which: 0, from: Arc::new(source) }).unwrap();
    assert_eq!((ready.spec.datasets()[0].tree, ready.files.trees[0].tree), (tree(99), tree(99)));
    assert_eq!(ready.spec.as_submitted(), reader.spec.as_submitted(), "its idempotency key still finds it");
}

#[test]
fn the_options_of_a_job_file_are_checked_and_written_back() {
    let all = spec(
        "checkpoint: [./results/, ./auto], on_time_limit: continue, stall_timeout: 1m, stop_when_idle: 2h, warn: {to: all}, env: {LOCAL_RANK: ''}",
    );
    assert_eq!(all.options().checkpoint_paths, ["results", "auto"]);
    assert_eq!(parse_spec(render_spec(&all).as_bytes()).unwrap().spec, all);
    for (keys, stored) in [
        ("nodes: 2, ends_with: 1", r#"{"leader_rank":1}"#),
        ("groups: [{name: a}, {name: '0'}], ends_with: 0", r#"{"leader_group":"0"}"#),
    ] {
        let led = spec(keys);
        assert_eq!(led.env["STARLING_OPTIONS"], stored);
        assert!(led.features().any(|feature| feature == Feature::EndsWith));
        assert_eq!(parse_spec(render_spec(&led).as_bytes()).unwrap().spec, led);
    }
    for (value, stored) in
        [("true", r#"{"keep_queuing":true}"#), ("2h", r#"{"keep_queuing":true,"shortest_run":7200000000}"#)]
    {
        let queuing = spec(&format!("checkpoint: auto, keep_queuing: {value}"));
        assert_eq!(queuing.env["STARLING_OPTIONS"], stored);
        assert!(queuing.features().any(|feature| feature == Feature::KeepQueuing));
        assert_eq!(parse_spec(render_spec(&queuing).as_bytes()).unwrap().spec, queuing);
    }
    for (keys, cause) in [
        ("keep_queuing: true", "checkpoints"),
        ("checkpoint: auto, keep_queuing: 0s", "shortest run"),
        ("checkpoint: .", "whole working folder"),
        ("checkpoint: ../x", "must stay inside"),
        ("checkpoint: [a, a/b]", "overlaps"),
        ("checkpoint: [a, /b]", "in the working folder"),
        ("on_time_limit: continue", "checkpoint"),
        ("ends_with: 1", "must be 0, because the job has one node"),
        ("nodes: 3, ends_with: 3", "a rank from 0 to 2"),
        ("nodes: 3, ends_with: head", "no groups"),
        ("nodes: 3, ends_with: [0]", "a rank from 0 to 2"),
        ("groups: [{name: a}, {name: b}], ends_with: 0", "one of the groups: a, b"),
        ("env: {STARLING_OPTIONS: x}", "set by the peer"),
    ] {
        let said = parse_spec(format!("{{run: x, {keys}}}").as_bytes()).unwrap_err().to_string();
        assert!(said.contains(cause), "{keys}: {said}");
    }
}

#[test]
fn a_script_that_forbids_a_requeue_runs_once() {
    for (option, keys, wanted) in [
        ("--no-requeue", "", JobState::Failed),
        ("--no-requeue", "checkpoint: auto", JobState::Pending),
        ("--requeue", "", JobState::Pending),
    ] {
        let run = crate::spec::Run::Script(format!("#!/bin/sh\n#SBATCH {option}\ntrue"));
        let record = submit(1, JobSpec { run, ..spec(keys) });
        let epoch = record.epoch.next();
        let at = WallTime(9);
        let (contact, contact_homes) = Default::default();
        let placement =
            Placement { cluster: home().peer, contact, incarnation: 1, series: 1, contact_homes, at };
        let placed = record.apply(&Change::Place { placement, epoch }).unwrap();
        let states = [Some(at), None].map(|started_at| {
            let outcome = StopCause::Preempted.outcome();
            placed
                .apply(&Change::Close { epoch, outcome, started_at, at, note: None, nodes: None })
                .unwrap()
                .state
        });
        assert_eq!(states, [wanted, JobState::Pending], "{option} {keys}");
    }
}

#[test]
fn only_the_submitters_own_cancel_is_no_failure() {
    let job = submit(1, JobSpec { submitted_by: Some("ada".into()), ..spec("notify: fail") });
    for (by, is_told) in [("ada", false), ("bob", true), ("its stop_when_idle of 1h", true)] {
        let intent = crate::record::CancelIntent { by: by.into(), at: WallTime(2) };
        let cancelled = job.apply(&Change::Cancel { intent }).unwrap();
        assert_eq!(crate::record::notification::is_wanted(&cancelled, true), is_told, "{by}");
    }
}

#[test]
fn edits_and_sent_messages_are_stored_in_these_forms() {
    use crate::record::edit::{Edit, unedited};
    use crate::record::notification::due;

    let first = submit(1, spec("max_runtime: 1m, notify: [end, fail]"));
    assert_eq!(first.spec.env["STARLING_OPTIONS"], r#"{"notify":"end"}"#);
    let edit = Edit {
        priority: Some(7),
        max_runtime: Some(Span::secs(90)),
        held_by: Some("ada".into()),
        ..Edit::default()
    };
    let held = first.amend(&Amendment::Edit(edit.clone())).unwrap();
    let stored = serde_json::json!({ "submitted": [50, 60_000_000], "time_limits": 1, "outlived": null });
    assert_eq!((&held.ext["edits"], unedited(&held)), (&stored, JobSpec::clone(&first.spec)));
    assert_eq!(due(&held), None, "its user wanted the hold");

    let stuck = JobRecord { held: Some("8 clusters in a row were lost".into()), ..first.clone() };
    assert_eq!(due(&stuck).as_deref(), Some("held-0"));
    let failed = JobRecord { state: JobState::Failed, ..first };
    let ended = failed.amend(&Amendment::Notified("ended".into())).unwrap();
    assert_eq!((&ended.ext["notified"], due(&ended)), (&"ended".into(), None));
    assert!(ended.amend(&Amendment::Notified("held-0".into())).is_err());
    assert!(ended.amend(&Amendment::Edit(edit)).is_err());
}

#[test]
fn a_job_never_fails_for_a_time_limit_that_it_no_longer_has() {
    use crate::record::edit::{Edit, deadline, owed_limit};

    let epoch = Epoch(1);
    let at = WallTime(0);
    let hour = Span::secs(3_600);
    let (contact, contact_homes) = Default::default();
    let placement = Placement { cluster: home().peer, contact, incarnation: 1, series: 1, contact_homes, at };
    let placed = submit(1, spec("max_runtime: 1m")).apply(&Change::Place { placement, epoch }).unwrap();
    let running = placed.apply(&Change::Started { epoch, at, nodes: None }).unwrap();
    let edit = Edit { max_runtime: Some(hour), ..Edit::default() };
    let at_slurm = Edit { fixed_limits: vec![home().peer], ..edit.clone() };
    assert!(running.amend(&Amendment::Edit(at_slurm)).is_err(), "it has no checkpoint to continue from");

    let edited = running.amend(&Amendment::Edit(edit)).unwrap();
    assert_eq!((owed_limit(&edited), deadline(&edited)), (Some(hour), Some(WallTime(60_000))));
    let raised = edited.amend(&Amendment::LimitRaised(epoch, hour)).unwrap();
    assert_eq!((owed_limit(&raised), deadline(&raised)), (None, Some(WallTime(3_600_000))));
    assert_eq!(raised.ext["edits"]["attempt_limit"], 3_600_000_000u64);
    for (record, ended_at, state) in [
        (&edited, 60_000, JobState::Pending),
        // Its supervisor took the limit, and the peer then went away.
        (&edited, 3_600_000, JobState::Failed),
        // It ended on its early warning.
        (&raised, 3_500_000, JobState::Failed),
    ] {
        let outcome = Outcome::TimedOut;
        let started_at = Some(at);
        let at = WallTime(ended_at);
        let ended =
            record.apply(&Change::Close { epoch, outcome, started_at, at, note: None, nodes: None }).unwrap();
        assert_eq!((ended.state, deadline(&ended)), (state, None), "{}", ended.reason);
    }
}

#[test]
fn a_snapshot_tells_the_record_of_a_pause_that_no_other_peer_has_noticed() {
    let epoch = Epoch(1);
    let at = WallTime(9);
    let (contact, contact_homes) = Default::default();
    let placement = Placement { cluster: home().peer, contact, incarnation: 1, series: 1, contact_homes, at };
    let placed = submit(1, spec("checkpoint: auto")).apply(&Change::Place { placement, epoch }).unwrap();
    let running = placed.apply(&Change::Started { epoch, at, nodes: None }).unwrap();
    for follows_pause in [false, true] {
        let snapshot =
            Snapshot { sequence: 1, tree: tree(1), taken: Taken { at, committed: false, took_ms: 0 } };
        let plan = Plan { add: vec![home()], drop: Vec::new(), wanted: 1 };
        let assessment = Assessment { follows_pause, ..Assessment::whole(1) };
        let added = AssessedSnapshot { epoch, snapshot, plan, unsaved: None, assessment };
        let saved = running.amend(&Amendment::Snapshot(added.into())).unwrap();
        assert_eq!(running.differs_in_outputs_only(&saved), follows_pause);
        let lost = saved.apply(&Change::Free { epoch, contact, incarnation: 1, at }).unwrap();
        assert_eq!(lost.disturbance_remarks().concat().contains("was probably paused"), follows_pause);
    }
}

/// Its allocation is staged while its parent runs, and only an admission stages it again.
#[test]
fn a_job_that_reads_outputs_needs_an_admission_even_once_it_has_them() {
    let source = attempt(&submit(1, spec("checkpoint: auto, outputs: out")), Outcome::Exited(0), &[2]);
    let after = vec![After { birth: source.birth.clone(), on: On::Ok }];
    let keys = "placement: {clusters: [a]}, on_lost_contact: {grace: never}";
    let cluster = starling_base::PeerName::new("a").unwrap();
    let follower = submit(2, JobSpec { after: after.clone(), ..spec(keys) });
    assert!(follower.may_be_cleared(&cluster, WallTime(9)));
    let reader = submit(2, JobSpec { after, ..spec(&format!("{keys}, data: 'job:{}'", source.id())) });
    assert!(!reader.may_be_cleared(&cluster, WallTime(9)));
    let ready = reader.amend(&Amendment::Inherit { which: 0, from: Arc::new(source) }).unwrap();
    assert!(!ready.may_be_cleared(&cluster, WallTime(9)));
}

#[test]
fn the_stored_wait_of_a_next_attempt_is_read_and_the_run_time_outlasts_the_list_of_attempts() {
    use crate::record::attempts::queuing;

    let mut record = submit(1, spec("checkpoint: auto, keep_queuing: true"));
    for _ in 0..40 {
        record = attempt(&record, Outcome::Stopped(StopCause::SiteLimit.sentence("of 1m")), &[1]);
    }
    let each = super::run_time(&record.attempts[0]).unwrap().as_millis();
    let now = WallTime(record.submitted_at.0 + 80 * each);
    assert_eq!(queuing::running_percent(&record, now), Some(50));

    let stored = r#"{"epoch":40,"outlook":{"stage":"late","has_limit":true,"choice":1,"is_contended":true},"waits_at":["b"]}"#;
    record.ext.insert("queuing".into(), serde_json::from_str(stored).unwrap());
    let outlook =
        queuing::Outlook { stage: queuing::Stage::Late, has_limit: true, choice: 1, is_contended: true };
    assert_eq!(queuing::outlook(&record), Some(outlook));
}
