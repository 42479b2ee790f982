//! Finds out whether one change explains how two versions of a job's record differ, by trying each that could.

use crate::JobRecord;
use crate::files::holders::Plan;
use crate::files::{COPIES_MAX, CheckpointId, Role, StoredTree};
use crate::record::array::{ArrayChange, End};
use crate::record::edit::Edit;
use crate::record::extension::Amendment;
use crate::record::files::{CheckpointChange, DropCause, FilesChange, SmallLogs, Snapshot};
use crate::record::groups::GroupsChange;
use crate::record::{CancelIntent, Change, Checkpoint, stand_in};
use crate::spec::{grace, origin};

/// Whether a single change, applied by the production code, turns `old` into `new`.
pub fn one_change(old: &JobRecord, new: &JobRecord) -> bool {
    let old = &crate::record::measured::as_in(old, new);
    let mut tries = Vec::new();
    let at = new.finished_at.unwrap_or_default();
    let newest = new.attempts.iter().rfind(|a| a.epoch == new.epoch);
    if let Some(placement) = &new.placement {
        tries.push(Change::Place { placement: placement.clone(), epoch: new.epoch });
        tries.push(Change::Rebind {
            epoch: new.epoch,
            from: old.placement.as_ref().map(|p| (p.contact, p.incarnation)).unwrap_or_default(),
            to: (placement.contact, placement.incarnation),
            series: placement.series,
            homes: placement.contact_homes.to_vec(),
        });
    }
    if let Some(attempt) = newest {
        let ended = attempt.ended_at.unwrap_or_default();
        if let Some(at) = attempt.started_at {
            tries.push(Change::Started { epoch: new.epoch, at, nodes: attempt.nodes.clone() });
        }
        if let Some((_, by)) = new.reason.strip_suffix(')').and_then(|r| r.rsplit_once(" (confirmed by ")) {
            tries.push(Change::ConfirmLost { epoch: new.epoch, cluster: None, by: by.to_owned(), at: ended });
        }
        if let Some(held) = &old.placement {
            let contact = held.contact;
            let incarnation = held.incarnation;
            tries.push(Change::Free { epoch: new.epoch, contact, incarnation, at: ended });
        }
    }
    for attempt in new.attempts.iter().cloned() {
        let crate::AttemptSummary { epoch, outcome, started_at, ended_at, note, nodes, .. } = attempt;
        let at = ended_at.unwrap_or_default();
        tries.extend(outcome.map(|outcome| Change::Close { epoch, outcome, started_at, at, note, nodes }));
    }
    if let Some(intent) = &new.cancel {
        tries.push(Change::Cancel { intent: intent.clone() });
        // A second cancel of a job whose attempt ends: its own words are not kept.
        tries.push(Change::Cancel { intent: CancelIntent { by: intent.by.clone(), at } });
    }
    if let Some(next) = &new.sealed {
        tries.push(Change::Seal { generation: old.generation, next: next.to_vec() });
    }
    tries.extend(new.moving.clone().map(|intent| Change::Move { intent }));
    if let Some(mut intent) = old.moving.clone()
        && let Some(held) = &old.placement
    {
        intent.to = held.cluster.clone();
        tries.push(Change::Move { intent });
    }
    tries.extend(old.moving.clone().map(|intent| Change::MoveOver { intent }));
    if old.held.is_some() || old.losses_in_a_row > 0 {
        let released = new.reason.strip_prefix("released by ").unwrap_or_default();
        let by = released.rsplit_once("; waits for ").map_or(released, |(by, _)| by);
        tries.push(Change::Release { by: by.to_owned() });
    }
    if let Some(at) = new.attempts.last().and_then(|attempt| attempt.ended_at) {
        tries.push(Change::Recover { epoch: old.epoch, at });
    }
    if let Some(checkpoint) = &new.checkpoint {
        let Checkpoint { epoch, uri } = checkpoint.clone();
        tries.push(Change::Publish { checkpoint: Checkpoint { epoch, uri } });
    }
    if let Some(groups) = &new.groups {
        let was = old.groups.as_ref().map_or(&[][..], |g| &g.placed);
        let placements = groups.placed.iter().map(|p| p.placement.clone()).collect();
        tries.push(Change::Groups(GroupsChange::Place {
            epoch: new.epoch,
            placements,
            homes: new.group_homes(),
        }));
        let fresh = |i: usize| {
            groups.placed[i]
                .outcome
                .clone()
                .filter(|end| was.get(i).is_none_or(|w| w.outcome.as_ref() != Some(end)))
        };
        let all = 0..groups.placed.len();
        let ended = all.clone().filter_map(|i| Some((i as u32, fresh(i)?))).collect();
        let started = all.filter(|i| groups.placed[*i].started).map(|i| i as u32).collect();
        let at = newest.and_then(|a| a.ended_at.or(a.started_at)).unwrap_or_default();
        tries.push(Change::Groups(GroupsChange::Seen { epoch: new.epoch, started, ended, at }));
        tries.push(Change::Groups(GroupsChange::Over { at: new.finished_at.unwrap_or_default() }));
    }
    if let Some(was) = &old.array
        && let Some(array) = &new.array
    {
        let ends = [
            (End::Ok, array.ok, was.ok),
            (End::Failed, array.failed, was.failed),
            (End::Cancelled, array.cancelled, was.cancelled),
        ];
        let ends = ends.into_iter().flat_map(|(end, now, before)| (before..now).map(move |_| end));
        let ranks = was.living().filter(|rank| array.has_ended(*rank)).zip(ends).collect();
        tries.extend(
            [ArrayChange::Open { to: array.opened }, ArrayChange::Ended { ranks, at }, ArrayChange::Rehome]
                .map(Change::Array),
        );
    }
    tries.extend(files_changes(old, new).map(Change::Files));
    for (which, _) in old.waits_for() {
        let unmet = ArrayChange::Unmet { why: new.reason.clone(), at };
        tries.extend([ArrayChange::Met { which }, unmet].map(Change::Array));
    }
    let installed = old.installed().is_some_and(|first| first == *new);
    let resumed = stand_in::links(new).any(|link| old.amend(&link).as_ref() == Ok(new));
    installed
        || resumed
        || (old.retention() != new.retention()
            && old.amend(&Amendment::Retain(new.retention())).as_ref() == Ok(new))
        || (old.spec != new.spec && {
            old.amend(&Amendment::Edit(Edit::leading_to(&new.spec))).as_ref() == Ok(new)
        })
        || (0..).zip(&new.spec.after).any(|(which, after)| {
            old.amend(&Amendment::Counterpart(which, Box::new(after.birth.clone()))).as_ref() == Ok(new)
        })
        || has_inherited(old, new)
        || crate::record::attempts::queuing::follows(old, new)
        || old
            .clearance_changes_to(new)
            .into_iter()
            .any(|change| old.amend(&Amendment::Clearance(Box::new(change))).as_ref() == Ok(new))
        || old.amend(&Amendment::GiveUp(old.epoch, at)).as_ref() == Ok(new)
        || (old.moving != new.moving
            && old
                .amend(&Amendment::QueueSuccessor(old.epoch, new.moving.clone().map(|m| (m.to, m.at))))
                .as_ref()
                == Ok(new))
        || (origin::is_tied(&new.spec)
            && [Amendment::TieToFolder, Amendment::TieToVolume]
                .iter()
                .any(|tie| old.amend(&tie(new.epoch)).as_ref() == Ok(new)))
        || (origin::is_tied(&new.spec)
            && new
                .spec
                .placement
                .clusters
                .iter()
                .any(|at| old.amend(&Amendment::FollowVolume(at.clone())).as_ref() == Ok(new)))
        || old.differs_in_outputs_only(new)
        || SmallLogs::all(new)
            .into_iter()
            .any(|logs| old.amend(&Amendment::SmallLogs(Box::new(logs), None)).as_ref() == Ok(new))
        || old.placement.as_ref().is_some_and(|p| {
            old.amend(&Amendment::NotePause(old.epoch, (p.contact, p.incarnation))).as_ref() == Ok(new)
        })
        || new
            .attempts
            .iter()
            .filter(|attempt| old.takes_survivor(attempt.epoch))
            .any(|attempt| old.amend(&Amendment::Survivor(Box::new(attempt.clone()))).as_ref() == Ok(new))
        || crate::record::edit::raised(new).is_some_and(|(epoch, limit)| {
            old.amend(&Amendment::LimitRaised(epoch, limit)).as_ref() == Ok(new)
        })
        || grace::extension(&new.spec).is_some_and(|grace| {
            old.amend(&Amendment::ExtendGrace { epoch: new.epoch, grace }).as_ref() == Ok(new)
        })
        || tries.iter().any(|change| old.apply(change).as_ref() == Ok(new))
        || tries.iter().any(|change| old.close_with_new_files(change).as_ref() == Ok(new))
        || tries.iter().filter(|change| matches!(change, Change::Free { .. })).any(|free| {
            grace::in_force(&old.spec).is_some_and(|waited| old.free_after(waited, free).as_ref() == Ok(new))
        })
}

/// Whether the job has taken files over from one that it waited for. Which files, only that job's record could tell.
fn has_inherited(old: &JobRecord, new: &JobRecord) -> bool {
    let JobRecord { spec, files, checkpoint, ext, .. } = new.clone();
    let given = JobRecord { spec, files, checkpoint, ext, ..old.clone() };
    let mut sources = old.waits_for().filter(|(_, after)| old.inherits_from(after));
    sources.any(|(which, _)| given.apply(&Change::Array(ArrayChange::Met { which })).as_ref() == Ok(new))
}

/// The changes that could explain how two records' lists of trees differ.
fn files_changes(old: &JobRecord, new: &JobRecord) -> impl Iterator<Item = FilesChange> {
    let note = new.files.outputs_note.clone();
    let mut tries = vec![FilesChange::Abandon { at: new.finished_at.unwrap_or_default() }];
    tries.extend(old.files.collecting.map(|epoch| FilesChange::AddOutputs {
        epoch,
        tree: None,
        note: note.clone(),
    }));
    for stored in &new.files.trees {
        let added = stored.copies.iter().filter(|copy| copy.number >= old.files.next);
        let before = old.files.tree(stored.role).into_iter().flat_map(|stored| &stored.copies);
        let plan = Plan {
            add: added.map(|copy| copy.holder.clone()).collect(),
            drop: before.map(|copy| copy.number).filter(|number| new.files.dropped(*number)).collect(),
            wanted: stored.wanted,
        };
        tries.push(FilesChange::Replan { role: stored.role, based_on: old.files.next, plan: plan.clone() });
        match stored.role {
            Role::Code | Role::Version { .. } => {}
            Role::Checkpoint(CheckpointId { epoch, sequence }) => {
                let snapshot = stored.taken.map(|taken| Snapshot { sequence, tree: stored.tree, taken });
                tries.extend(snapshot.map(|snapshot| {
                    FilesChange::Checkpoint(CheckpointChange::Add { epoch, snapshot, plan })
                }));
            }
            Role::Logs(epoch) => tries.push(FilesChange::AddLogs { epoch, tree: stored.tree, plan }),
            Role::Outputs(epoch) => {
                tries.push(FilesChange::AddOutputs {
                    epoch,
                    tree: Some((stored.tree, plan)),
                    note: note.clone(),
                });
            }
        }
        tries.extend(stored.export.clone().map(|export| FilesChange::Exported { role: stored.role, export }));
        let reports = stored.copies.iter().map(|copy| (copy.number, copy.problem.clone()));
        tries.extend(reports.map(|(number, problem)| FilesChange::Report { number, problem }));
    }
    for stored in old.files.trees.iter().filter(|stored| new.files.tree(stored.role).is_none()) {
        tries.extend(changes_to_pruned(old, new, stored));
    }
    tries.extend(checkpoint_changes(old, new).into_iter().map(FilesChange::Checkpoint));
    tries.into_iter()
}

/// The holders' changes to a tree that `new` no longer lists.
///
/// Every change of the files ends by pruning, which may remove the very tree that it changed. All that remains of the
/// change is how many copy numbers it took and whether it made the tree durable, so one change of each effect is enough.
fn changes_to_pruned(old: &JobRecord, new: &JobRecord, stored: &StoredTree) -> Vec<FilesChange> {
    let mut tries = Vec::new();
    for copy in &stored.copies {
        for problem in [None, Some(String::new())] {
            tries.push(FilesChange::Report { number: copy.number, problem });
        }
    }
    // A plan takes one number for each new copy, and one for itself.
    let added = new.files.next.saturating_sub(old.files.next).saturating_sub(1).min(COPIES_MAX as u64);
    let add: Vec<_> = old.homes().iter().cycle().take(added as usize).cloned().collect();
    // A record refuses to lose its last confirmed copy.
    let kept = stored.copies.iter().find(|copy| copy.confirmed).map(|copy| copy.number);
    let drop: Vec<_> = stored.copies.iter().map(|copy| copy.number).filter(|n| Some(*n) != kept).collect();
    for wanted in [1, u8::MAX] {
        let plan = Plan { add: add.clone(), drop: drop.clone(), wanted };
        tries.push(FilesChange::Replan { role: stored.role, based_on: old.files.next, plan });
    }
    tries
}

/// The checkpoint changes that add nothing, and that may have turned `old` into `new`.
fn checkpoint_changes(old: &JobRecord, new: &JobRecord) -> Vec<CheckpointChange> {
    let note = &new.files.checkpointing.note;
    // The note may be an earlier one, or that of a fallback.
    let saved = |epoch| [None, note.clone()].map(|note| CheckpointChange::Saved { epoch, note });
    let mut tries: Vec<_> = old.files.checkpointing.saving.into_iter().flat_map(saved).collect();
    let Some(note) = note else { return tries };
    tries.push(CheckpointChange::StartOver { note: note.clone() });
    for (checkpoint, _) in old.files.checkpoints() {
        let drop = |cause| CheckpointChange::Drop { checkpoint, cause, note: note.clone() };
        tries.extend([DropCause::Corrupt, DropCause::Rejected].map(drop));
    }
    tries
}
