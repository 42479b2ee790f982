//! Tests how a record gathers the outputs of its attempts, and when its result is complete.

use std::sync::Arc;

use starling_base::{TreeId, WallTime};

use super::tests::{TREE, confirm, durable, home, place, plan};
use super::*;
use crate::Outcome;
use crate::files::Taken;
use crate::record::extension::Amendment;
use crate::record::{Change, recovery};
use crate::spec::files::Tree;
use crate::spec::options::Resumed;

const AT: WallTime = WallTime(3);

struct Job(JobRecord);

fn tree(epoch: u8) -> Tree {
    Tree { id: TreeId::from_bytes([epoch; 32]), ..TREE }
}

impl Job {
    fn new(keys: &str) -> Self {
        let text = format!("{{run: x, retries: 9, outputs: [out, saves], {keys}}}");
        let mut spec = crate::spec_input::parse_spec(text.as_bytes()).unwrap().spec;
        spec.files.get_or_insert_default().outputs_to = Some("s3://bucket".into());
        Self(JobRecord { spec: Arc::new(spec), ..durable() })
    }

    fn apply(&mut self, change: Change) -> &mut Self {
        self.0 = self.0.apply(&change).unwrap();
        self
    }

    fn amend(&mut self, change: OutputsChange) -> &mut Self {
        let change = Amendment::Outputs(change);
        let next = self.0.amend(&change).unwrap();
        assert!(!self.0.is_amended(&change) && next.is_amended(&change), "{change:?}");
        self.0 = next;
        self
    }

    fn start(&mut self) -> &mut Self {
        let epoch = self.0.epoch.next();
        self.apply(place(epoch.0)).apply(Change::Started { epoch, at: AT, nodes: None })
    }

    fn snapshot(&mut self, sequence: u64, unsaved: impl Into<UnsavedOutputs>) -> &mut Self {
        let snapshot =
            Snapshot { sequence, tree: TREE, taken: Taken { at: AT, committed: true, took_ms: 0 } };
        self.amend(OutputsChange::Snapshot {
            epoch: self.0.epoch,
            snapshot,
            plan: plan(&["c", "a"]),
            unsaved: unsaved.into(),
        })
        .copy()
    }

    fn close(&mut self, code: i32) -> &mut Self {
        let epoch = self.0.epoch;
        let outcome = Outcome::Exited(code);
        self.apply(Change::Close { epoch, outcome, started_at: None, at: AT, note: None, nodes: None })
    }

    fn exit(&mut self, code: i32) -> &mut Self {
        match self.close(code).0.files.checkpointing.saving {
            Some(epoch) => self.apply(CheckpointChange::Saved { epoch, note: None }.into()),
            None => self,
        }
    }

    fn lose(&mut self) -> &mut Self {
        self.apply(Change::ConfirmLost { epoch: self.0.epoch, cluster: None, by: "me".into(), at: AT })
    }

    fn report(&mut self, epoch: u8, outputs: AttemptOutputs) -> &mut Self {
        let epoch = Epoch(epoch.into());
        let outputs = Box::new(outputs);
        self.amend(OutputsChange::HandOver { epoch, outputs, from: home("c"), plan: plan(&["c", "a"]) })
    }

    fn hand_over(&mut self, epoch: u8, includes: &[u8]) -> &mut Self {
        let includes = includes.iter().map(|epoch| tree(*epoch).id).collect();
        self.report(epoch, AttemptOutputs { includes, ..AttemptOutputs::whole(Some(tree(epoch))) })
    }

    fn copy(&mut self) -> &mut Self {
        let next =
            |job: &Self| job.0.files.copies().find(|(_, copy)| !copy.confirmed).map(|(_, copy)| copy.number);
        while let Some(number) = next(self) {
            self.apply(Change::Files(confirm(number)));
        }
        self
    }

    fn listed(&self) -> Vec<u64> {
        self.0.files.all_outputs().iter().map(|(epoch, _)| epoch.0).collect()
    }

    fn is_complete(&mut self) -> bool {
        assert_ne!(self.copy().0.result_status(), ResultStatus::Pending);
        self.0.result_status() == ResultStatus::Complete
    }
}

#[test]
fn a_job_that_continues_from_outputs_gets_its_kept_folders_or_waits_for_them() {
    use crate::report::Liveness::{Alive, Lost};
    let view = |liveness| super::tests::view(&[("a", "eu", liveness, 0), ("c", "eu", liveness, 0)]);
    let mut job = Job::new("checkpoint: ./saves");
    let only_kept = AttemptOutputs { only_kept: true, ..AttemptOutputs::whole(Some(tree(1))) };
    job.start().exit(1).report(1, only_kept).copy();
    let next = |job: &Job| {
        (job.0.earlier_outputs(Epoch(2), &view(Alive)).len(), job.0.checkpoint_wait(&view(Lost)).is_some())
    };
    assert_eq!(next(&job), (0, false));

    let mut options = job.0.spec.options();
    let birth = job.0.birth.clone();
    options.resumes =
        Some(Resumed { birth, source_tenants: Default::default(), from_outputs: true, fork: None });
    Arc::make_mut(&mut job.0.spec).set_options(&options);
    assert_eq!((next(&job), job.0.checkpoint_wait(&view(Alive))), ((1, true), None));
}

#[test]
fn an_earlier_tree_stays_until_the_later_one_is_durable_and_only_the_result_is_exported() {
    let mut job = Job::new("");
    job.start().exit(1).hand_over(1, &[]).copy();
    for epoch in 2..=6 {
        assert!(job.0.next_export().is_none());
        job.start().exit((epoch < 6).into()).hand_over(epoch, &[epoch - 1]);
    }
    assert_eq!((job.listed(), job.0.result_status()), (vec![1, 5, 6], ResultStatus::Pending));
    assert!(job.is_complete() && job.0.result_remarks().is_empty());
    assert_eq!((job.listed(), job.0.next_export().unwrap().0.tree), (vec![6], tree(6)));
}

#[test]
fn a_failover_loses_outputs_only_if_the_restored_checkpoint_lacks_some() {
    assert!(Job::new("").start().lose().start().exit(0).hand_over(2, &[]).is_complete());
    for (unsaved, rejected) in
        [(Unsaved::Nothing, false), (Unsaved::Logs, false), (Unsaved::Files, false), (Unsaved::Files, true)]
    {
        let mut job = Job::new("checkpoint: auto");
        job.start().snapshot(1, Unsaved::Nothing).snapshot(2, unsaved).lose();
        if rejected {
            job.apply(CheckpointChange::rejection(job.0.files.checkpointing.newest, "me").into());
        }
        job.start().snapshot(1, Unsaved::Files).exit(0).hand_over(2, &[]);
        assert_eq!(job.is_complete(), unsaved != Unsaved::Files || rejected);
        assert_eq!(job.0.result_remarks().len(), usize::from(unsaved == Unsaved::Logs));
    }
}

#[test]
fn lost_files_are_named_and_count_only_until_they_are_written_again() {
    let files =
        [("best.pt", 1), ("plot.png", 2)].map(|(name, key)| UnsavedFile::other(name.into(), Some(key)));
    let unsaved = UnsavedOutputs { kind: Unsaved::Files, files: files.into() };
    let after = |written: &[u32]| {
        let mut job = Job::new("checkpoint: auto");
        job.start().snapshot(1, unsaved.clone()).lose().start().snapshot(1, Unsaved::Nothing).exit(0);
        job.report(2, AttemptOutputs { written: written.into(), ..AttemptOutputs::whole(Some(tree(2))) });
        (job.0.result_problem(), job.0.result_remarks().concat())
    };
    assert!(after(&[3]).0.unwrap().contains(": best.pt, plot.png; name their folder"));
    assert!(after(&[1]).0.unwrap().contains(": plot.png; name their folder"));
    assert!(
        matches!(after(&[1, 2]), (None, remark) if remark.contains("plot.png; a later attempt redid them"))
    );

    let mut job = Job::new("checkpoint: auto");
    job.start().snapshot(1, unsaved).snapshot(2, Unsaved::Nothing).lose();
    assert!(job.start().exit(0).hand_over(2, &[]).is_complete(), "the job had deleted them itself");
}

/// One unsaved file, whose path has the key 1.
fn status(key: Option<u32>) -> UnsavedOutputs {
    let file = UnsavedFile { name: "status".into(), key, path: Some(1) };
    UnsavedOutputs { kind: Unsaved::Files, files: vec![file] }
}

#[test]
fn what_a_later_attempt_shows_of_a_file_counts_for_its_lost_version() {
    let is_complete = |later: Option<u32>, written: &[u32]| {
        let mut job = Job::new("checkpoint: auto");
        job.start().snapshot(1, status(Some(5))).lose().start().snapshot(1, status(later)).exit(0);
        job.report(2, AttemptOutputs { written: written.into(), ..AttemptOutputs::whole(Some(tree(2))) });
        job.is_complete()
    };
    assert!(is_complete(Some(6), &[1, 5]) && !is_complete(Some(6), &[1, 6]));
    assert!(is_complete(Some(1), &[1, 6]), "it was seen to replace the file");
    assert!(!is_complete(None, &[1, 5]), "it was seen to add to the file");
}

#[test]
fn a_file_that_was_begun_again_spoils_the_result_only_if_it_may_accumulate() {
    for (first, second, is_log, is_complete) in [
        (Some(1), Some(6), false, true),
        (Some(6), Some(1), false, true),
        (Some(6), Some(5), false, true),
        (Some(6), Some(6), false, false),
        (Some(1), None, false, false),
        (None, None, true, true),
    ] {
        let mut job = Job::new("checkpoint: auto");
        job.start().snapshot(1, status(first)).exit(1).hand_over(1, &[]);
        job.start().snapshot(1, status(second)).exit(0);
        let mut outputs = AttemptOutputs::whole(Some(tree(2)));
        outputs.includes.push(tree(1).id);
        outputs.hidden.push(HiddenFile { name: "status".into(), path: 1, keys: vec![1, 5], is_log });
        assert_eq!(job.report(2, outputs).is_complete(), is_complete, "{first:?} {second:?}");
        assert!(job.0.files.outputs_note.is_some_and(|note| note.contains("status")));
    }
}

#[test]
fn a_machine_that_went_down_is_remarked_on_if_the_job_writes_to_storage_of_its_own() {
    let remarks = |keys: &str, why: &str| {
        let mut job = Job::new(keys);
        let outcome = Outcome::Stopped(why.into());
        job.start();
        job.apply(Change::Close {
            epoch: Epoch(1),
            outcome,
            started_at: None,
            at: AT,
            note: None,
            nodes: None,
        });
        assert!(job.hand_over(1, &[]).start().exit(0).hand_over(2, &[1]).is_complete());
        job.0.result_remarks().concat()
    };
    let rebooted = "the machine was restarted";
    assert!(remarks("workdir: /home/a", rebooted).contains("went down while it ran, so the last files"));
    assert!(remarks("volumes: [scratch]", rebooted).contains("in the volume scratch may be empty"));
    assert!(remarks("volumes: [scratch]", "node failure").starts_with("if the machine of attempt 1"));
    assert_eq!(remarks("volumes: [scratch]", "preempted") + &remarks("", rebooted), "");
}

#[test]
fn outputs_that_come_late_close_their_gap() {
    let mut job = Job::new("checkpoint: auto");
    job.start()
        .snapshot(1, Unsaved::Files)
        .exit(1)
        .amend(OutputsChange::GiveUp { epoch: Epoch(1), why: "late".into() });
    assert!(job.start().snapshot(1, Unsaved::Files).0.result_problem().is_some());
    job.hand_over(1, &[]).exit(0);
    assert!(!Job(job.0.clone()).hand_over(2, &[]).is_complete());
    assert!(job.hand_over(2, &[1]).is_complete());
}

#[test]
fn a_kept_folder_comes_from_the_checkpoint_if_the_last_attempt_was_lost() {
    let mut job = Job::new("checkpoint: saves, on_lost_contact: {then: fail}");
    assert!(
        !job.start().exit(1).hand_over(1, &[]).start().snapshot(1, Unsaved::Nothing).lose().is_complete()
    );
    let takes = |layer: &ResultLayer| {
        (layer.stored.tree, ["out/a", "saves/a"].map(|path| layer.includes(path.as_ref())))
    };
    let layers: Vec<_> = job.0.result_layers().iter().map(takes).collect();
    assert_eq!(layers, [(tree(1), [true, false]), (TREE, [false, true])]);
}

#[test]
fn outputs_that_were_left_behind_can_be_fetched_and_stored_later() {
    let mut job = Job::new("");
    let mut left = AttemptOutputs { left: Some(TREE), ..AttemptOutputs::default() };
    left.lacks(Shortfall::LeftBehind, "full");
    assert!(!job.start().exit(0).report(1, left).is_complete());
    assert!(job.0.result_may_complete());
    assert_eq!(job.0.result_layers()[0].stored.tree, TREE);
    assert!(job.hand_over(1, &[]).is_complete() && !job.0.takes_outputs(Epoch(1)));
}

#[test]
fn a_result_that_is_older_than_the_last_save_is_incomplete() {
    let failed = CheckpointChange::Saved { epoch: Epoch(1), note: Some("any words".into()) };
    assert!(
        !Job::new("checkpoint: auto").start().close(0).apply(failed.into()).hand_over(1, &[]).is_complete()
    );
}

#[test]
fn what_an_older_version_does_to_the_outputs_is_noticed() {
    let older = |epoch, note: Option<&str>| {
        Change::Files(FilesChange::AddOutputs { epoch: Epoch(epoch), tree: None, note: note.map(Into::into) })
    };
    for (note, complete) in [(None, true), (Some("it ran in place, so"), true), (Some("not kept: a"), false)]
    {
        assert_eq!(Job::new("").start().exit(0).apply(older(1, note)).is_complete(), complete);
    }
    let mut job = Job::new("checkpoint: auto");
    job.start().snapshot(1, Unsaved::Files).exit(1).hand_over(1, &[]);
    assert!(!job.start().exit(0).apply(older(2, None)).is_complete());
}

#[test]
fn the_stored_history_keeps_its_form() {
    let stored = serde_json::json!({
        "reported": 3, "judged": 3, "lost": 1, "unsaved_from": [3, 2], "unstored_snapshot": 1,
        "unsaved_logs": 3, "replaced": [7], "unsaved_files": [{"name": "a", "key": 8, "path": 7}],
        "has_new_code": true,
        "listed": [{"epoch": 2, "included_in": 3, "only_kept": true}, {"epoch": 3}],
        "gaps": [{"epoch": 3, "kind": "left_behind", "why": "full", "left": [home("c"), TREE]}],
    });
    let history: super::outputs::OutputsHistory = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(serde_json::to_value(history).unwrap(), stored);
}

/// Recovers a job from this copy, and lets a holder that last read `job` bring these trees back.
fn salvaged(stale: &JobRecord, job: &Job, stored: &[Tree]) -> Job {
    let backup = FilesBackup::of(&job.0).unwrap();
    let stored = stored.iter().map(|tree| tree.id).collect();
    let salvage = Amendment::Salvage(Box::new(Salvage { backup, stored, holder: home("a") }));
    assert!(stale.amend(&salvage).is_err(), "only a recovered record takes trees back");
    let record = stale.recovered(recovery::JUMP, &home("b"), AT).amend(&salvage).unwrap();
    assert!(record.is_amended(&salvage));
    Job(record)
}

#[test]
fn a_recovered_job_gets_back_the_result_that_its_copy_had_missed() {
    let mut job = Job::new("");
    let stale = job.start().exit(1).hand_over(1, &[]).copy().start().exit(0).0.clone();
    let mut job = salvaged(&stale, job.hand_over(2, &[1]), &[tree(2)]);
    assert_eq!((job.listed(), job.is_complete()), (vec![2], true));
}

#[test]
fn a_salvaged_checkpoint_brings_along_what_is_known_of_unsaved_outputs() {
    for (unsaved, complete) in [(Unsaved::Nothing, true), (Unsaved::Files, false)] {
        let mut job = Job::new("checkpoint: auto");
        let stale = job.start().snapshot(1, Unsaved::Nothing).0.clone();
        let mut job = salvaged(&stale, job.snapshot(2, unsaved), &[TREE]);
        assert_eq!(job.0.checkpoint_to_restore().unwrap().0.sequence, 2);
        assert_eq!(job.0.judged_before(job.0.epoch.next()).gaps.is_empty(), complete);
        assert!(job.copy().0.held_by_recovery());
    }
}

#[test]
fn an_attempt_that_survives_a_recovery_hands_over_its_work_once() {
    let mut job = Job::new("checkpoint: auto");
    let copies = [job.0.clone(), job.start().0.clone()];
    let report = Amendment::Survivor(Box::new(job.close(0).0.attempts[0].clone()));
    for stale in copies {
        assert!(stale.amend(&report).is_err());
        let record = stale.recovered(recovery::JUMP, &home("b"), AT).amend(&report).unwrap();
        assert!(record.takes_checkpoints(Epoch(1)) && record.takes_outputs(Epoch(1)));
        assert!(record.held_by_recovery() && record.amend(&report).is_err());
    }
}

#[test]
fn kept_folders_that_an_earlier_attempt_left_on_a_full_disk_are_not_missed() {
    for left_only_kept in [true, false] {
        let mut left = AttemptOutputs { left_only_kept, ..AttemptOutputs::default() };
        left.lacks(crate::record::files::Shortfall::LeftBehind, "the disk is full");
        let mut job = Job::new("checkpoint: ./saves");
        job.start().snapshot(1, Unsaved::Nothing).exit(1).report(1, left);
        job.start().exit(0).hand_over(2, &[]);
        assert_eq!(job.is_complete(), left_only_kept);
    }
}

#[test]
fn a_success_needs_no_last_snapshot_if_its_outputs_have_the_same_folder() {
    for (keys, is_complete) in [("checkpoint: ./saves", true), ("checkpoint: auto", false)] {
        let mut job = Job::new(keys);
        job.start().exit(0).0.note_unstored_snapshot(Epoch(1));
        assert_eq!(job.hand_over(1, &[]).is_complete(), is_complete, "{keys}");
    }
}

#[test]
fn an_unfinished_file_spoils_only_a_success_that_may_have_relied_on_it() {
    let stored =
        serde_json::json!([{"path": "out/7.tar", "bytes": 5, "modified": 9, "flaw": "cut", "mark": 3}]);
    let cut: Vec<UnfinishedFile> = serde_json::from_value(stored.clone()).unwrap();
    let verdict = |job: &mut Job| (job.is_complete(), job.0.result_remarks().len());
    let with = |unfinished: Vec<UnfinishedFile>| AttemptOutputs {
        unfinished,
        ..AttemptOutputs::whole(Some(tree(1)))
    };
    let open = vec![UnfinishedFile { flaw: Flaw::Open, ..cut[0].clone() }];
    let gone = vec![UnfinishedFile { is_gone: true, ..cut[0].clone() }];
    for (keys, files, expected) in [
        ("checkpoint: /own", &cut, (false, 0)),
        ("checkpoint: /own", &open, (true, 1)),
        ("checkpoint: /own", &gone, (true, 1)),
        ("", &cut, (true, 1)),
    ] {
        assert_eq!(
            verdict(Job::new(keys).start().exit(0).report(1, with(files.clone()))),
            expected,
            "{files:?}"
        );
    }

    let mut job = Job::new("checkpoint: /own");
    job.start().exit(1).report(1, with(cut.clone())).copy();
    assert_eq!((job.0.result_problem(), &job.0.ext["outputs"]["unfinished_outputs"]), (None, &stored));
    assert_eq!(verdict(job.start().exit(0).hand_over(2, &[1])), (true, 0));

    let mut job = Job::new("checkpoint: ./saves");
    job.start().exit(0).hand_over(1, &[]).0.note_untouched(Epoch(1), &cut);
    assert_eq!(job.0.ext["outputs"]["untouched"], serde_json::json!([1, stored]));
    assert!(job.0.result_problem().is_some_and(|why| why.contains("was writing out/7.tar")));
}
