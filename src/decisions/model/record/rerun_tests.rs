//! Tests of forks, reruns and stand-ins.

use std::sync::Arc;

use starling_base::{Bytes, Epoch, Home, PeerName, StoreId, TraceId, TreeId, WallTime};

use super::*;
use crate::files::CheckpointId;
use crate::files::holders::Plan;
use crate::mesh::feature::Feature;
use crate::record::Change;
use crate::record::array::{ArrayChange, End};
use crate::record::dependency::{Counterpart, DependencyStatus};
use crate::record::extension::Amendment;
use crate::record::fork::{self, spec_to_fork};
use crate::record::stand_in::{self, Replacement, with_stand_ins};
use crate::spec::files::Tree;
use crate::spec::options::JobOptions;
use crate::spec_input::parse_spec;
use crate::{Birth, JobState};

fn home() -> Home {
    Home { peer: PeerName::new("a").unwrap(), store: StoreId(Default::default()) }
}

fn spec(keys: &str) -> JobSpec {
    parse_spec(format!("{{run: x, {keys}}}").as_bytes()).unwrap().spec
}

fn submit(sequence: u64, spec: JobSpec) -> JobRecord {
    let homes = vec![home()].try_into().unwrap();
    let birth = Birth { tenant: "default".into(), minter: home().peer, sequence, homes };
    JobRecord::new(birth, spec, TraceId([1; 16]), WallTime(1))
}

fn tree(number: u8) -> Tree {
    Tree { id: TreeId::from_bytes([number; 32]), files: 1, bytes: Bytes(1) }
}

fn checkpoint(epoch: u64, sequence: u64) -> Role {
    Role::Checkpoint(CheckpointId { epoch: Epoch(epoch), sequence })
}

fn store(record: &mut JobRecord, role: Role, number: u8, is_confirmed: bool) {
    record.files.add(role, tree(number), &Plan { add: vec![home()], drop: Vec::new(), wanted: 1 });
    let stored = record.files.trees.iter_mut().find(|stored| stored.role == role).unwrap();
    stored.copies[0].confirmed = is_confirmed;
}

fn trees(record: &JobRecord) -> Vec<(Role, Tree)> {
    record.files.trees.iter().map(|stored| (stored.role, stored.tree)).collect()
}

fn inherit(job: &JobRecord, which: u32, from: &JobRecord) -> JobRecord {
    assert_eq!(job.dependency_status(&job.spec.after[which as usize], Some(from)), DependencyStatus::Met);
    job.amend(&Amendment::Inherit { which, from: Arc::new(from.clone()) }).unwrap()
}

/// An array of three, of which the first job has succeeded and the others have failed.
fn failed_array() -> JobRecord {
    let ranks = vec![(0, End::Ok), (1, End::Failed), (2, End::Failed)];
    let opened = submit(1, spec("array: 3")).apply(&Change::Array(ArrayChange::Open { to: 3 })).unwrap();
    opened.apply(&Change::Array(ArrayChange::Ended { ranks, at: WallTime(5) })).unwrap()
}

#[test]
fn a_fork_takes_one_checkpoint_of_a_running_job_and_does_not_stand_for_it() {
    let mut parent = submit(1, spec("name: train, checkpoint: auto, outputs: out"));
    assert!(spec_to_fork(&parent, None).unwrap_err().contains("no stored checkpoint"));
    store(&mut parent, checkpoint(1, 2), 2, true);
    store(&mut parent, checkpoint(1, 3), 3, true);
    store(&mut parent, checkpoint(1, 4), 4, false);
    store(&mut parent, Role::Outputs(Epoch(1)), 9, true);
    for (name, number) in [(None, 3), (Some("1.2"), 2)] {
        let new = submit(2, spec_to_fork(&parent, name).unwrap());
        assert!(new.spec.features().any(|feature| feature == Feature::Forks));
        assert_eq!((new.spec.name.as_str(), stand_in::replaced_by(&new)), ("train-fork", None));
        assert_eq!(trees(&inherit(&new, 0, &parent)), [(checkpoint(0, 1), tree(number))]);
        let linked = parent.amend(&fork::link(&new)).unwrap();
        assert_eq!((fork::forks(&linked), linked.resumed_as()), (vec![new.id()], None));
        let pruned = submit(1, JobSpec::clone(&parent.spec));
        assert!(matches!(
            new.dependency_status(&new.spec.after[0], Some(&pruned)),
            DependencyStatus::Unmet(_)
        ));
    }
    assert!(spec_to_fork(&parent, Some("1.1")).unwrap_err().contains("it keeps 1.3, 1.2"));
}

#[test]
fn a_rerun_keeps_the_inputs_that_were_read_and_waits_for_the_others() {
    let mut read = submit(1, spec("outputs: out"));
    store(&mut read, Role::Outputs(Epoch(1)), 7, true);
    let broken = submit(2, spec("outputs: out"));
    let after = [&read, &broken].map(|job| After { birth: job.birth.clone(), on: On::Ok }).to_vec();
    let keys = format!("checkpoint: auto, data: ['job:{}', 'job:{}']", read.id(), broken.id());
    let old = submit(3, JobSpec { after, ..spec(&keys) });
    let mut old = old.amend(&Amendment::Inherit { which: 0, from: Arc::new(read.clone()) }).unwrap();
    store(&mut old, checkpoint(1, 1), 1, true);
    store(&mut old, Role::Outputs(Epoch(1)), 2, true);
    let mut again = spec_to_rerun(&old, None, true).unwrap();
    let repaired = submit(4, spec("outputs: out")).id();
    rename_source(&mut again, read.id(), repaired);
    rename_source(&mut again, broken.id(), repaired);
    assert_eq!(again.data, [read.id(), repaired].map(|id| format!("job:{id}")));
    let new = inherit(&submit(5, again), 1, &old);
    assert_eq!(trees(&new), [(Role::Version { version: 0 }, tree(7))]);
    assert_eq!(Vec::from_iter(new.waits_for().map(|(_, after)| after.birth.id())), [broken.id()]);
    assert_eq!(stand_in::replaced_by(&new), Some(old.id()));
}

#[test]
fn stand_ins_count_in_place_of_the_jobs_of_an_array() {
    let array = failed_array();
    for (states, wanted, reason) in [
        (
            [JobState::Running, JobState::Succeeded],
            JobState::Running,
            "2 of 3 jobs have ended, 1 are under way",
        ),
        ([JobState::Failed, JobState::Succeeded], JobState::Failed, "2 of 3 jobs succeeded, 1 failed"),
        ([JobState::Succeeded, JobState::Succeeded], JobState::Succeeded, "3 of 3 jobs succeeded"),
    ] {
        let all = (1..).zip(states).map(|(index, now)| Replacement { index, was: JobState::Failed, now });
        let shown = with_stand_ins(&array, &Vec::from_iter(all));
        assert_eq!((shown.state, shown.reason.as_str()), (wanted, reason));
    }
}

#[test]
fn an_array_satisfies_a_later_job_only_if_every_failed_job_has_a_stand_in() {
    let array = failed_array();
    let after = After { birth: array.birth.clone(), on: On::Ok };
    for (replaced, is_met) in [(1, false), (2, true)] {
        let mut later = JobSpec { after: vec![after.clone()], ..spec("name: later") };
        later.set_options(&JobOptions { replaced_jobs: [(array.id(), replaced)].into(), ..later.options() });
        let status = submit(2, later).dependency_status(&after, Some(&array));
        assert_eq!(status == DependencyStatus::Met, is_met, "{status:?}");
    }
}

#[test]
fn a_job_of_an_array_follows_its_counterpart_to_the_stand_in() {
    let first = failed_array();
    let mut second = spec("array: 3");
    second.set_options(&JobOptions { after_each: vec![first.birth.clone()], ..second.options() });
    let mut failed = first.child(1).unwrap();
    failed.state = JobState::Failed;
    let point_at = |birth: &Birth| Amendment::Counterpart(0, Box::new(birth.clone()));
    let job = submit(2, second).child(1).unwrap().amend(&point_at(&failed.birth)).unwrap();
    assert_eq!(job.counterpart(&job.spec.after[0], &failed), None);
    let next = submit(3, spec("name: next")).birth;
    let replaced = failed.amend(&Amendment::Successor(Box::new(next.clone()))).unwrap();
    assert_eq!(job.counterpart(&job.spec.after[0], &replaced), Some(Counterpart::Opened(next.clone())));
    assert_eq!(job.amend(&point_at(&next)).unwrap().spec.after[0].birth, next);
}

#[test]
fn the_stored_forms_stay_readable() {
    let mut record = submit(1, spec("name: old"));
    let id = record.id();
    let birth = serde_json::to_string(&record.birth).unwrap();
    let text = format!(
        r#"{{"resumes":{{"birth":{birth},"fork":{{"epoch":1,"sequence":3,"taken_at":9}}}},"reruns":{{"job":"{id}","replaces":true,"inputs_from":["{id}"],"source_tenants":{{"{id}":"a"}}}},"replaced_jobs":{{"{id}":2}},"after_fork":true}}"#
    );
    assert_eq!(serde_json::to_string(&JobOptions::decode(&text).unwrap()).unwrap(), text);
    let parts =
        format!(r#"{{"forks":["{id}"],"has_stand_ins":true,"resumed_as":"{id}","successor":{birth}}}"#);
    record.ext = serde_json::from_str(&parts).unwrap();
    assert!(stand_in::has_stand_ins(&record));
    assert_eq!((fork::forks(&record), stand_in::successor(&record)), (vec![id], Some(record.birth.clone())));
}
