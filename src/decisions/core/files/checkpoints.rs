//! Lists an attempt's snapshots in its job's record, and decides what the next attempt resumes from.
//!
//! Nothing here is stored on disk. The data service repeats its reports until they are answered, and every answer comes
//! from a value that a majority of the record's replicas holds.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Epoch, JobId, PeerName, Span, TreeId};
use starling_model::files::flow::{Class, Flow};
use starling_model::files::{CheckpointId, StoredTree, holders};
use starling_model::record::extension::Amendment;
use starling_model::record::files::{
    AssessedSnapshot, Assessment, CheckpointChange, DropCause, OutputsChange, Snapshot, UnsavedOutputs,
};
use starling_model::record::leases::pause;
use starling_model::record::measured::metrics::Reported;
use starling_model::record::measured::{Carrier, Measured};
use starling_model::record::trace::{self, SpanNote};
use starling_model::record::{Birth, resume};
use starling_model::report::{Liveness, View};
use starling_model::spec::{Group, PlacementSpec};
use starling_model::{JobRecord, JobState};
use starling_protocol::api::{AttemptKey, Event, Output};
use starling_protocol::data::{DataCommand, DataEvent, Restore};
use starling_protocol::message::Message;

use super::{FilesPurpose, hand_over, hint, hint_holders};
use crate::completion::Purpose;
use crate::context::Context;
use crate::register::acceptor::Acceptor;
use crate::register::proposer::Task;

/// What an operation for an attempt's checkpoints does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Lists the snapshot with this sequence number.
    Add(u64),
    /// Reads the record.
    Read,
    /// Drops a corrupt checkpoint.
    Drop,
    /// Reads the record, to say where a snapshot that is still being hashed will go.
    Plan,
}

/// An attempt that reports snapshots, as this cluster's rows describe it.
#[derive(Debug)]
pub(crate) struct SnapshotReporter {
    pub birth: Birth,
    pub placement: PlacementSpec,
    pub copies: u8,
    /// What the attempt has reported so far, for the record to keep with its next checkpoint.
    pub metrics: Option<Reported>,
}

#[derive(Debug, Default)]
struct AttemptCheckpoints {
    /// The operations under way, so that repeated reports do not queue up behind a slow one.
    under_way: BTreeSet<Step>,
    /// The holder of each copy of a checkpoint, as last read, so that it can be told when the copy is dropped.
    copies: BTreeMap<u64, PeerName>,
    /// The cluster to which the job is being moved.
    destination: Option<PeerName>,
}

/// The attempts here that report snapshots.
#[derive(Debug, Default)]
pub(super) struct Checkpoints(BTreeMap<AttemptKey, AttemptCheckpoints>);

fn copies_of(record: &JobRecord) -> BTreeMap<u64, PeerName> {
    let copies = record.files.checkpoints().flat_map(|(_, stored)| &stored.copies);
    copies.map(|copy| (copy.number, copy.holder.peer.clone())).collect()
}

/// All checkpoints of a job go to the same clusters, so that only the chunks that changed have to travel.
pub(super) fn rendezvous_key(job: JobId) -> TreeId {
    TreeId::from_bytes(std::array::from_fn(|i| job.0.get(i).copied().unwrap_or(0)))
}

fn event(cx: &mut Context, kind: &str, record: &JobRecord, text: String, spans: Vec<SpanNote>) {
    let tenant = Some(record.spec.tenant.clone());
    let trace = Some(record.trace);
    cx.out.push(Output::Event(Event { tenant, trace, spans, ..Event::new(kind, Some(record.id()), text) }));
}

/// The holders of a new checkpoint, unless no cluster is known to be able to store it.
fn plan(
    cx: &Context,
    job: JobId,
    reporter: &SnapshotReporter,
    destination: Option<&PeerName>,
) -> Option<holders::Plan> {
    let placement = &reporter.placement;
    let me = &cx.cfg.name;
    // Just after a start this peer may not have heard its own report, and would leave itself out.
    holders::may_store(cx.view.members.get(me)?, placement)?;
    let view = cx.crowding.view_for(cx.view, &reporter.birth.tenant, placement, reporter.copies);
    let key = rendezvous_key(job);
    let mut plan = holders::first_plan_with_target(&view, placement, &key, me, reporter.copies);
    // The destination needs the snapshot anyway, so one transfer serves both the move and the second copy.
    if let Some(to) = destination.filter(|to| plan.add.iter().all(|home| home.peer != **to))
        && let [_, .., last] = plan.add.as_mut_slice()
        && let Some(member) = holders::candidates(&view, placement, &key, to).first()
        && member.peer == *to
    {
        *last = member.home();
    }
    (!plan.add.is_empty()).then_some(plan)
}

/// Has a snapshot sent to its future holders while it is hashed. They get only what a copy would give them, and the
/// record lists nothing of it, so a wrong forecast merely wastes the transfer.
fn send_ahead(cx: &mut Context, key: AttemptKey, record: &JobRecord) -> Option<()> {
    let birth = record.birth.clone();
    let placement = record.spec.placement.clone();
    let copies = record.spec.checkpointing()?.copies;
    let reporter = SnapshotReporter { birth, placement, copies, metrics: None };
    let plan = plan(cx, key.job, &reporter, record.moving.as_ref().map(|intent| &intent.to))?;
    let to = plan.add.into_iter().map(|home| home.peer).filter(|peer| *peer != cx.cfg.name).collect();
    let flow = Box::new(Flow::of_job(Class::Checkpoint, &record.spec, "next checkpoint"));
    cx.out.push(Output::Data(DataCommand::SendAhead { key, to, flow }));
    Some(())
}

/// The change that lists a snapshot.
fn add(
    epoch: Epoch,
    snapshot: Snapshot,
    plan: holders::Plan,
    assessment: Option<Assessment>,
    unsaved: Option<UnsavedOutputs>,
    metrics: Option<Reported>,
) -> Task {
    let carrier = match (assessment, unsaved) {
        (Some(assessment), unsaved) => {
            let assessed = AssessedSnapshot { epoch, snapshot, plan, unsaved, assessment };
            Carrier::Amendment(Amendment::Snapshot(Box::new(assessed)))
        }
        (None, Some(unsaved)) => {
            Carrier::Amendment(Amendment::Outputs(OutputsChange::Snapshot { epoch, snapshot, plan, unsaved }))
        }
        (None, None) => Carrier::Change(CheckpointChange::Add { epoch, snapshot, plan }.into()),
    };
    Task::Amend(Amendment::Measured(Box::new(Measured { epoch, carrier, metrics, cost: None })))
}

impl Checkpoints {
    pub fn forget(&mut self, key: &AttemptKey) {
        self.0.remove(key);
    }

    /// Takes a report about an attempt. Without `reporter`, this cluster is done with the attempt.
    pub fn on_event(
        &mut self,
        cx: &mut Context,
        key: AttemptKey,
        reporter: Option<SnapshotReporter>,
        event: DataEvent,
    ) {
        let Some(reporter) = reporter else { return fence(cx, key) };
        let (step, task) = match event {
            DataEvent::Snapshot { snapshot, assessment, unsaved_outputs, .. } => {
                let to = self.0.get(&key).and_then(|attempt| attempt.destination.as_ref());
                let Some(plan) = plan(cx, key.job, &reporter, to) else { return };
                let task = add(key.epoch, snapshot, plan, assessment, unsaved_outputs, reporter.metrics);
                (Step::Add(snapshot.sequence), task)
            }
            DataEvent::HashingSnapshot(_) => (Step::Plan, Task::Read),
            DataEvent::CheckpointCorrupt { checkpoint, why, .. } => {
                let note = format!(
                    "checkpoint {checkpoint} was dropped, because no whole copy of it was found: {why}"
                );
                (
                    Step::Drop,
                    Task::Job(CheckpointChange::Drop { checkpoint, cause: DropCause::Corrupt, note }.into()),
                )
            }
            _ => (Step::Read, Task::Read),
        };
        if self.0.entry(key).or_default().under_way.insert(step) {
            cx.propose(&reporter.birth, task, Purpose::Files(FilesPurpose::Checkpoint(key, step)));
        }
    }

    /// Remembers the copies that an ended attempt finds, because its last change to the record may drop some.
    pub fn closing(&mut self, cx: &mut Context, key: AttemptKey, record: &JobRecord) {
        if record.files.checkpointing.saving == Some(key.epoch) {
            self.0.entry(key).or_default();
            self.hint_dropped(cx, key, record);
        }
    }

    /// Tells the data service how far an attempt's checkpoints have come, after an operation. `record` is there if that
    /// succeeded, and this disk's copies in it must be pinned already.
    pub fn on_result(&mut self, cx: &mut Context, key: AttemptKey, step: Step, record: Option<&JobRecord>) {
        if let Some(attempt) = self.0.get_mut(&key) {
            attempt.under_way.remove(&step);
        }
        // Fencing tells the data service to delete an attempt's snapshots, so it is skipped if the record is about to
        // take the attempt back.
        let Some(record) = record.filter(|record| !record.takes_survivor(key.epoch)) else { return };
        self.hint_dropped(cx, key, record);
        let mut own = record.files.checkpoints().rev().filter(|(id, _)| id.epoch == key.epoch);
        match step {
            Step::Add(sequence) => {
                if let Some((id, stored)) = record
                    .files
                    .checkpoints()
                    .find(|(id, _)| *id == CheckpointId { epoch: key.epoch, sequence })
                {
                    hint_holders(cx, record, false);
                    let from = stored.taken.map_or(cx.now.wall, |taken| taken.at.min(cx.now.wall));
                    let span =
                        SpanNote::new(trace::CHECKPOINT, key.epoch, from, cx.now.wall).note(id.to_string());
                    let text = format!(
                        "checkpoint {id} of {} is being stored at {}",
                        stored.tree.bytes,
                        stored.places()
                    );
                    event(cx, "job.checkpoint", record, text, vec![span]);
                }
            }
            Step::Drop => dropped(cx, record),
            Step::Plan if record.takes_checkpoints(key.epoch) => _ = send_ahead(cx, key, record),
            Step::Plan | Step::Read => {}
        }
        let fenced = !record.takes_checkpoints(key.epoch);
        let newest = record.files.checkpointing.newest.filter(|id| id.epoch == key.epoch);
        let listed = if fenced { u64::MAX } else { newest.map_or(0, |id| id.sequence) };
        let durable = own.find(|(_, stored)| stored.durable && stored.committed());
        cx.out.push(Output::Data(DataCommand::CheckpointProgress {
            key,
            listed,
            durable: durable.map_or(0, |(id, _)| id.sequence),
            fenced,
            problem: record.files.stuck_commits(key.epoch),
            sole_holder: durable.and_then(|(_, stored)| sole_holder(cx.view, &record.spec.placement, stored)),
        }));
    }

    /// Tells the holders of copies that the record has dropped, so that they free the space now and not at their next
    /// check.
    pub fn hint_dropped(&mut self, cx: &mut Context, key: AttemptKey, record: &JobRecord) {
        let Some(attempt) = self.0.get_mut(&key) else { return };
        attempt.destination = record.moving.as_ref().map(|intent| intent.to.clone());
        let before = std::mem::replace(&mut attempt.copies, copies_of(record));
        let gone = before.into_iter().filter(|(number, _)| record.files.dropped(*number));
        for peer in gone.map(|(_, peer)| peer).collect::<BTreeSet<_>>() {
            hint(cx, &peer, record, true);
        }
    }
}

/// The only holder of a tree, unless the job or the mesh allows no second one anyway.
fn sole_holder(view: &View, placement: &PlacementSpec, stored: &StoredTree) -> Option<PeerName> {
    let mut homes = stored.holders();
    let only = &homes.next()?.peer;
    if stored.target <= 1 || homes.next().is_some() {
        return None;
    }
    let mut others = view.members.values().filter(|member| member.peer != *only);
    others.any(|member| holders::may_store(member, placement) != Some(false)).then(|| only.clone())
}

/// Tells the data service that no snapshot of this attempt is wanted any more.
pub(super) fn fence(cx: &mut Context, key: AttemptKey) {
    cx.out.push(Output::Data(DataCommand::CheckpointProgress {
        key,
        listed: u64::MAX,
        durable: 0,
        fenced: true,
        problem: None,
        sole_holder: None,
    }));
}

/// Announces that the record has just given a checkpoint up.
pub(crate) fn dropped(cx: &mut Context, record: &JobRecord) {
    if let Some(note) = &record.files.checkpointing.note {
        event(cx, "job.checkpoint_dropped", record, note.clone(), Vec::new());
    }
}

/// What an attempt that starts now resumes from. None means that it must wait for the hand-over of the one before it.
pub(crate) fn restore(view: &View, record: &JobRecord) -> Option<Restore> {
    if hand_over::awaited(record).is_some() {
        return None;
    }
    let outputs = hand_over::earlier_outputs(view, record, record.epoch);
    let has_own_path = record.spec.checkpoint.is_some() && record.spec.checkpointing().is_none();
    let from_outputs = resume::relies_on_outputs(record);
    Some(match (record.checkpoint_to_restore(), record.checkpoint_wait(view)) {
        (_, Some(why)) => Restore::Lost(why),
        (Some((checkpoint, stored)), None) => {
            let job_commits = record.files.checkpoints().any(|(_, stored)| stored.committed());
            Restore::From {
                checkpoint,
                tree: stored.tree,
                from: stored.witnesses(view),
                job_commits,
                outputs,
            }
        }
        (None, None) if (has_own_path || from_outputs) && record.spec.files.is_some() => {
            Restore::Outputs(outputs)
        }
        (None, None) => Restore::Nothing,
    })
}

/// Why the job, or one of its groups, cannot get its checkpoint now. Groups have the replicas of their job.
pub(crate) fn waits(view: &View, acceptor: &Acceptor, record: &JobRecord) -> Option<String> {
    record.spec.files.as_ref()?;
    let of_group = |(index, group): (u32, &Group)| {
        let why = acceptor.job(&record.child_birth(index)?.id())?.checkpoint_wait(view)?;
        Some(format!("group {}: {why}", group.name))
    };
    record.checkpoint_wait(view).or_else(|| (0..).zip(&record.spec.groups.list).find_map(of_group))
}

/// The coordinator's part while a job waits for its checkpoint, `waited` after the record last changed. It gives up
/// snapshots that never became durable and cannot be reached.
pub(crate) fn chase(cx: &mut Context, record: &JobRecord, waited: Span) {
    // A view of the mesh that lacks this peer has not been loaded yet, and an isolated peer believes everybody else to
    // be lost.
    if cx.view.isolated || !cx.view.members.contains_key(&cx.cfg.name) {
        return;
    }
    // Files are given up only for the sake of a next attempt. A group that has ended gets one only if its job restarts,
    // and otherwise these files are a part of the job's result.
    let job = record.group_of.as_ref().and_then(|of| cx.acceptor.job(&of.parent));
    let may_give_up = record.placement.is_some()
        || job.is_none_or(|job| job.state == JobState::Pending || job.epoch != record.epoch);
    if let Some(epoch) = hand_over::awaited(record) {
        if waited > Span::ZERO && !(may_give_up && hand_over::expire(cx, record, epoch, waited)) {
            // This replica may have missed the last change, or the cluster may have lost its disk.
            cx.propose(&record.birth, Task::Read, Purpose::CheckCopy);
            let member = record.cluster_of(epoch).and_then(|cluster| cx.view.members.get(cluster));
            if let Some(member) = member.filter(|member| member.liveness != Liveness::Lost) {
                cx.send(member.peer.clone(), Message::Look { birth: record.birth.clone() }, false);
            }
        }
    } else if let Some((checkpoint, stored)) = record.checkpoint_to_restore()
        && may_give_up
        && !stored.durable
        && stored.out_of_reach(cx.view)
    {
        cx.propose(&record.birth, Task::Job(pause::drop_stranded(checkpoint)), Purpose::CheckCopy);
    }
}
