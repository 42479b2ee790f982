//! Turns the outputs and logs of an ended attempt into trees (content-addressed folders), and lists them in the job's
//! record, which holds small logs itself. Before that, it waits for the attempt's last snapshots and tells the record
//! that no more will come.
//!
//! This begins only after the record has the attempt's exit, so copying holds no GPUs and can never make a job run
//! again. A row on disk remembers the work until the record lists the trees, so it survives a restart. While the
//! record says that outputs were left behind, the row and the attempt's folder stay, and the collection is repeated.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, Home, Instant, JobId, Span};
use starling_model::files::holders;
use starling_model::mesh::feature::Feature;
use starling_model::record::extension::Amendment;
use starling_model::record::files::{
    AttemptOutputs, CheckpointChange, FilesChange, FilesNote, OutputsChange, RECORD_ROOM_BYTES, SmallLogs,
    new_files,
};
use starling_model::record::{Birth, Change, RECORD_BYTES_MAX};
use starling_model::report::MemberView;
use starling_model::spec::PlacementSpec;
use starling_model::spec::files::{COPIES, Restriction};
use starling_model::{JobRecord, JobSpec};
use starling_protocol::api::{AttemptKey, BackendCommand, Output};
use starling_protocol::data::{CollectedLogs, DataCommand};
use starling_protocol::value::{Value, ValueError};

use super::checkpoints::{SnapshotReporter, rendezvous_key};
use super::hand_over::earlier_outputs;
use super::pins::Pins;
use super::{FilesPurpose, predates, rows};
use crate::completion::Purpose;
use crate::context::Context;
use crate::register::proposer::{OpResult, Task};

const ROW_PREFIX: &[u8] = b"collect/";
/// With this many collections pending, the logs of further attempts are not copied. Outputs always are.
const PENDING_MAX: usize = 4_096;
/// The pause after a change to the record that did not go through.
const RETRY_AFTER: Span = Span::secs(2);
/// The longest pause before outputs that were left behind are tried again.
const LEFT_PAUSE_MAX: Span = Span::secs(300);
/// The pause before logs that found no room are tried again.
const LOGS_PAUSE: Span = Span::secs(20);

/// A collection on disk.
#[derive(Debug, Serialize, Deserialize)]
struct Row {
    birth: Birth,
    epoch: Epoch,
    placement: PlacementSpec,
    /// The job's restrictions on where its files may be stored.
    /// The job's spec, if its outputs are wanted.
    outputs: Option<Box<JobSpec>>,
    /// Whether the logs are wanted.
    logs: bool,
    /// The number of copies of the job's checkpoints, if the record waits for the attempt's last snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checkpoint_copies: Option<u8>,
    /// Whether earlier attempts may have outputs. The record is then read first, to learn where those are now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    follows_others: bool,
    /// The pause before the next try, while the record says that outputs were left behind.
    #[serde(skip)]
    left_pause: Option<Span>,
    /// Whether the last try found no room for the logs.
    #[serde(skip)]
    logs_left: bool,
    /// Whether the record may hold the logs itself. After a restart they become a tree, which is always right.
    #[serde(skip)]
    small_logs: bool,
}

impl Row {
    fn save(&self, cx: &mut Context, key: &AttemptKey) {
        cx.write_meta(row_key(key), Some(serde_json::to_vec(self).expect("a row has only plain fields")));
    }

    fn needs_folder(&self) -> bool {
        self.outputs.is_some() || self.checkpoint_copies.is_some()
    }

    /// Whether the outputs are new files that nobody asked to keep.
    fn has_new_files(&self) -> bool {
        self.outputs.as_deref().is_some_and(new_files::are_kept)
    }

    fn collect(&self, cx: &mut Context, key: AttemptKey, record: Option<&JobRecord>) -> CollectionPhase {
        let earlier = record.map(|record| earlier_outputs(cx.view, record, key.epoch)).unwrap_or_default();
        cx.out.push(Output::Data(DataCommand::Collect {
            key,
            outputs: self.outputs.clone(),
            earlier,
            unfinished: record.map(JobRecord::unfinished_outputs).unwrap_or_default(),
            logs: self.logs,
            small_logs: self.small_logs,
        }));
        CollectionPhase::Storing
    }

    /// The change that lists the outputs and adds small logs, unless no cluster is known to be able to store the
    /// outputs.
    fn hand_over(
        &self,
        cx: &Context,
        outputs: &AttemptOutputs,
        logs: Option<&CollectedLogs>,
    ) -> Option<Task> {
        // At the holders of the checkpoints, a folder that is in both trees is neither sent nor stored again.
        let shares_files = self.outputs.as_ref().is_some_and(|spec| spec.checkpointing().is_some());
        let own = if shares_files { None } else { outputs.tree };
        let rendezvous = own.map_or_else(|| rendezvous_key(self.birth.id()), |tree| tree.id);
        let view = cx.crowding.view_for(cx.view, &self.birth.tenant, &self.placement, COPIES);
        let plan = holders::first_plan(&view, &self.placement, &rendezvous, &cx.cfg.name);
        let mut outputs = Box::new(outputs.clone());
        if outputs.tree.is_some() && plan.add.is_empty() {
            if !self.has_new_files() || !cx.view.members.contains_key(&cx.cfg.name) {
                return None;
            }
            *outputs = new_files::not_stored("no cluster could store them");
        }
        let from = Home { peer: cx.cfg.name.clone(), store: cx.cfg.store };
        let change = OutputsChange::HandOver { epoch: self.epoch, outputs, from, plan };
        Some(Task::Amend(match logs {
            Some(CollectedLogs::Small(logs)) => Amendment::SmallLogs(logs.clone(), Some(change)),
            _ => Amendment::Outputs(change),
        }))
    }
}

/// The step that a collection has reached, in the order of the steps.
#[derive(Debug)]
enum CollectionPhase {
    /// The data service has not been asked in this run of the peer.
    New,
    /// The data service is reporting the last snapshots.
    Saving,
    /// The record does not know yet that no more snapshots will come. `retry` is none while that change is under way.
    Saved { note: Option<String>, retry: Option<Instant> },
    /// Outputs and logs are next, from this time on.
    Ready(Instant),
    /// The record is being read.
    Reading,
    /// The data service is storing the trees.
    Storing,
    /// The trees are pinned, and the record does not list them yet. `retry` is none while a change is under way.
    Listing { outputs: Option<Box<AttemptOutputs>>, logs: Option<CollectedLogs>, retry: Option<Instant> },
}

/// The ended attempts whose results the records do not list yet.
#[derive(Debug, Default)]
pub(super) struct Collector(BTreeMap<AttemptKey, (Row, CollectionPhase)>);

fn row_key(key: &AttemptKey) -> Vec<u8> {
    [ROW_PREFIX, &key.job.0, &key.epoch.0.to_be_bytes()].concat()
}

/// Whether a second cluster could keep the logs. Replicas of an older version do not expect an ended record to change.
fn copies_logs(cx: &Context, record: &JobRecord) -> bool {
    let other =
        |m: &MemberView| m.peer != cx.cfg.name && holders::may_store(m, &record.spec.placement) == Some(true);
    cx.view.members.get(&cx.cfg.name).is_some_and(MemberView::serves_files)
        && cx.view.members.values().any(other)
        && (record.spec.files.is_some() || !record.homes().iter().any(|home| predates(cx.view, &home.peer)))
}

/// Whether the record may hold small logs. Its replicas can be anywhere, every peer must be able to serve them, and
/// they must not take the room that later changes need.
fn may_hold_logs(cx: &Context, record: &JobRecord) -> bool {
    Restriction::of(&record.spec.placement).is_none()
        && cx.view.members.values().all(|member| member.supports(Feature::SmallLogs).is_yes())
        && serde_json::to_vec(record).is_ok_and(|json| json.len() + RECORD_ROOM_BYTES <= RECORD_BYTES_MAX)
}

impl Collector {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Self, ValueError> {
        let entry =
            |row: Row| (AttemptKey { job: row.birth.id(), epoch: row.epoch }, (row, CollectionPhase::New));
        rows(meta, ROW_PREFIX).map(|row| row.map(entry)).collect::<Result<_, _>>().map(Self)
    }

    pub fn needs_folder(&self, key: &AttemptKey) -> bool {
        self.0.get(key).is_some_and(|(row, _)| row.needs_folder())
    }

    pub fn reporter(&self, key: &AttemptKey) -> Option<SnapshotReporter> {
        let (row, _) = self.0.get(key)?;
        Some(SnapshotReporter {
            birth: row.birth.clone(),
            placement: row.placement.clone(),
            copies: row.checkpoint_copies?,
            // The record got them with the attempt's end.
            metrics: None,
        })
    }

    pub fn snapshots_finished(&mut self, cx: &mut Context, key: AttemptKey, problem: Option<String>) {
        if let Some((_, phase @ CollectionPhase::Saving)) = self.0.get_mut(&key) {
            let note = problem.map(|why| FilesNote::SnapshotFailed(key.epoch, &why).sentence());
            *phase = CollectionPhase::Saved { note, retry: Some(cx.now.mono) };
            self.advance(cx, key);
        }
    }

    pub fn pending(&self, except: &BTreeSet<JobId>) -> usize {
        self.0.iter().filter(|(key, (row, _))| row.left_pause.is_none() && !except.contains(&key.job)).count()
    }

    /// The attempts whose outputs are being stored for the first time, each with its tenant. New files do not count,
    /// because they must delay no start.
    pub fn storing(&self) -> impl Iterator<Item = (&AttemptKey, &str)> {
        let storing = self.0.iter().filter(|(_, (row, _))| {
            row.outputs.is_some() && row.left_pause.is_none() && !row.has_new_files()
        });
        storing.map(|(key, (row, _))| (key, row.birth.tenant.as_str()))
    }

    /// The attempt's tenant, if its outputs are new files that nobody asked to keep.
    pub fn tenant_of_new_files(&self, key: &AttemptKey) -> Option<&str> {
        let (row, _) = self.0.get(key)?;
        row.has_new_files().then_some(row.birth.tenant.as_str())
    }

    /// The attempts whose folders hold their last snapshots, or outputs that could not be stored, each with its tenant.
    pub fn left_behind(&self) -> Vec<(AttemptKey, &str)> {
        let left = self
            .0
            .iter()
            .filter(|(_, (row, phase))| row.left_pause.is_some() || matches!(phase, CollectionPhase::Saving));
        left.map(|(key, (row, _))| (*key, row.birth.tenant.as_str())).collect()
    }

    pub fn outputs_pending(&self) -> usize {
        self.0.values().filter(|(row, _)| row.needs_folder()).count()
    }

    /// Begins to collect what is wanted of an attempt.
    pub fn begin(&mut self, cx: &mut Context, key: AttemptKey, record: &JobRecord) {
        let outputs = record.takes_outputs(key.epoch);
        let ran = record.attempts.iter().any(|a| a.epoch == key.epoch && a.started_at.is_some());
        let logs = ran && self.0.len() < PENDING_MAX && copies_logs(cx, record);
        let saving = record.files.checkpointing.saving == Some(key.epoch);
        if (outputs || logs || saving) && !self.0.contains_key(&key) {
            let row = Row {
                birth: record.birth.clone(),
                epoch: key.epoch,
                placement: record.spec.placement.clone(),
                outputs: outputs.then(|| Box::new(JobSpec::clone(&record.spec))),
                logs,
                checkpoint_copies: if saving {
                    record.spec.checkpointing().map(|wanted| wanted.copies)
                } else {
                    None
                },
                follows_others: outputs && (key.epoch > Epoch(1) || record.files.outputs().is_some()),
                left_pause: None,
                logs_left: false,
                small_logs: logs && may_hold_logs(cx, record),
            };
            row.save(cx, &key);
            self.0.insert(key, (row, CollectionPhase::New));
            self.advance(cx, key);
        }
    }

    /// Ends the pause before the next try.
    pub fn hurry(&mut self, cx: &mut Context, key: AttemptKey) {
        if let Some((_, CollectionPhase::Ready(at))) = self.0.get_mut(&key) {
            *at = cx.now.mono;
            self.advance(cx, key);
        }
    }

    pub fn tick(&mut self, cx: &mut Context) {
        let keys: Vec<AttemptKey> = self.0.keys().copied().collect();
        for key in keys {
            self.advance(cx, key);
        }
    }

    /// Pins the trees that the data service has stored, and begins to list them in the record.
    pub fn collected(
        &mut self,
        cx: &mut Context,
        pins: &mut Pins,
        key: AttemptKey,
        outputs: Box<AttemptOutputs>,
        logs: Option<CollectedLogs>,
        logs_left: bool,
    ) {
        let Some((row, phase @ CollectionPhase::Storing)) = self.0.get_mut(&key) else { return };
        row.logs_left = logs_left;
        let outputs = row.outputs.is_some().then_some(outputs);
        let logs = if row.logs { logs } else { None };
        let stored_logs = logs.as_ref().and_then(CollectedLogs::stored);
        for tree in outputs.iter().filter_map(|outputs| outputs.tree).chain(stored_logs) {
            pins.acquire(cx, tree.id, key.job);
        }
        *phase = CollectionPhase::Listing { outputs, logs, retry: Some(cx.now.mono) };
        self.advance(cx, key);
    }

    pub fn on_result(&mut self, cx: &mut Context, pins: &mut Pins, key: AttemptKey, result: &OpResult) {
        if let Some((_, phase @ CollectionPhase::Saved { .. })) = self.0.get_mut(&key) {
            let retry = Some(cx.now.mono + RETRY_AFTER);
            *phase = match (result, &*phase) {
                (OpResult::Timeout { .. }, CollectionPhase::Saved { note, .. }) => {
                    CollectionPhase::Saved { note: note.clone(), retry }
                }
                // The record may have no room for the note, and the next attempt must not wait for that.
                (OpResult::Rejected(_), _) => CollectionPhase::Saved { note: None, retry },
                _ => CollectionPhase::Ready(cx.now.mono),
            };
            return self.advance(cx, key);
        }
        let record = match result {
            OpResult::Value { value: Value::Job(record), .. } => Some(record),
            _ => None,
        };
        if let Some((row, phase @ CollectionPhase::Reading)) = self.0.get_mut(&key) {
            // Just after a start, every holder would seem to be out of reach.
            let is_blind = record.is_some() && !cx.view.members.contains_key(&cx.cfg.name);
            *phase = if is_blind || matches!(result, OpResult::Timeout { .. }) {
                CollectionPhase::Ready(cx.now.mono + RETRY_AFTER)
            } else {
                row.collect(cx, key, record.map(|record| &**record))
            };
            return;
        }
        let Some((row, CollectionPhase::Listing { outputs, logs, retry })) = self.0.get_mut(&key) else {
            return;
        };
        if outputs.is_some() && (record.is_some() || matches!(result, OpResult::Forgotten)) {
            let pause = row.left_pause.map_or(RETRY_AFTER, |last| last.scale(2, 1).min(LEFT_PAUSE_MAX));
            row.left_pause =
                record.is_some_and(|record| record.outputs_left_behind(key.epoch)).then_some(pause);
        }
        let over = match result {
            OpResult::Value { .. } | OpResult::Forgotten | OpResult::Missing => true,
            // The record may have no room left. Logs are not worth insisting on.
            OpResult::Rejected(_) => outputs.is_none(),
            OpResult::Timeout { .. } => false,
        };
        *retry = Some(if over { cx.now.mono } else { cx.now.mono + RETRY_AFTER });
        if over
            && let Some(tree) = outputs.take().map_or_else(|| logs.take()?.stored(), |outputs| outputs.tree)
        {
            pins.release(cx, tree.id, key.job);
        }
        if matches!(logs, Some(CollectedLogs::Small(_)))
            && record.is_some_and(|record| SmallLogs::of(record, key.epoch).is_some())
        {
            // The logs were listed together with the outputs.
            *logs = None;
        }
        self.advance(cx, key);
    }

    /// Takes the next step of one collection, if it is due: outputs are listed before logs.
    fn advance(&mut self, cx: &mut Context, key: AttemptKey) {
        let Some((row, phase)) = self.0.get_mut(&key) else { return };
        let (outputs, logs, retry) = match phase {
            CollectionPhase::New if row.checkpoint_copies.is_some() => {
                *phase = CollectionPhase::Saving;
                return cx.out.push(Output::Data(DataCommand::FinishCheckpoints(key)));
            }
            CollectionPhase::Saved { note, retry } if retry.is_some_and(|at| at <= cx.now.mono) => {
                *retry = None;
                let change = CheckpointChange::Saved { epoch: key.epoch, note: note.clone() };
                return cx.propose(
                    &row.birth,
                    Task::Job(change.into()),
                    Purpose::Files(FilesPurpose::Add(key)),
                );
            }
            CollectionPhase::Ready(at) if *at > cx.now.mono => return,
            CollectionPhase::New | CollectionPhase::Ready(_) if row.follows_others => {
                *phase = CollectionPhase::Reading;
                return cx.propose(&row.birth, Task::Read, Purpose::Files(FilesPurpose::Add(key)));
            }
            CollectionPhase::New | CollectionPhase::Ready(_) => {
                *phase = row.collect(cx, key, None);
                return;
            }
            CollectionPhase::Listing { outputs, logs, retry }
                if retry.is_some_and(|at| at <= cx.now.mono) =>
            {
                (outputs, logs, retry)
            }
            _ => return,
        };
        let task = match (&*outputs, logs.as_ref(), row.left_pause) {
            (Some(outputs), logs, _) => row.hand_over(cx, outputs, logs),
            (None, Some(CollectedLogs::Small(logs)), _) => {
                Some(Task::Amend(Amendment::SmallLogs(logs.clone(), None)))
            }
            (None, Some(&CollectedLogs::Tree(tree)), _) => {
                let view = cx.crowding.view_for(cx.view, &row.birth.tenant, &row.placement, COPIES);
                let plan = holders::first_plan(&view, &row.placement, &tree.id, &cx.cfg.name);
                let change =
                    (!plan.add.is_empty()).then_some(FilesChange::AddLogs { epoch: key.epoch, tree, plan });
                change.map(|change| Task::Job(Change::Files(change)))
            }
            (None, None, Some(pause)) => {
                row.logs = row.logs_left;
                *phase = CollectionPhase::Ready(cx.now.mono + pause);
                return;
            }
            (None, None, None) if row.logs_left => {
                // The folder may be what fills the disk, and the logs outlive it.
                if row.needs_folder() {
                    row.outputs = None;
                    row.checkpoint_copies = None;
                    row.follows_others = false;
                    row.save(cx, &key);
                    cx.out.push(Output::Backend(BackendCommand::Forget { key }));
                }
                *phase = CollectionPhase::Ready(cx.now.mono + LOGS_PAUSE);
                return;
            }
            (None, None, None) => {
                cx.write_meta(row_key(&key), None);
                if row.needs_folder() {
                    cx.out.push(Output::Backend(BackendCommand::Forget { key }));
                }
                self.0.remove(&key);
                return;
            }
        };
        // Without a holder, as just after a start, the next tick tries again.
        if let Some(task) = task {
            *retry = None;
            cx.propose(&row.birth, task, Purpose::Files(FilesPurpose::Add(key)));
        }
    }
}
