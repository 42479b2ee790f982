//! Turns the outputs and logs of an ended attempt into trees, and lists them in the job's record. Before that, it
//! waits for the attempt's last snapshots and tells the record that no more will come.
//!
//! This begins only after the record has the attempt's exit, so copying holds no GPUs and can never make a job run
//! again. A row on disk remembers the work until the record lists the trees, so it survives a restart.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, Instant, Span};
use starling_model::files::{CheckpointChange, FilesChange, Tree, holders};
use starling_model::record::{Birth, Change};
use starling_model::report::MemberView;
use starling_model::spec::PlacementSpec;
use starling_model::{JobRecord, JobSpec};
use starling_protocol::api::{AttemptKey, BackendCommand, Output};
use starling_protocol::data::DataCommand;
use starling_protocol::value::ValueError;

use super::checkpoints::Reporter;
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

/// A collection on disk.
#[derive(Debug, Serialize, Deserialize)]
struct Row {
    birth: Birth,
    epoch: Epoch,
    placement: PlacementSpec,
    /// The job's spec, if its outputs are wanted.
    outputs: Option<Box<JobSpec>>,
    logs: bool,
    /// How many copies its checkpoints have, if the record waits for its last snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checkpoint_copies: Option<u8>,
}

impl Row {
    fn needs_folder(&self) -> bool {
        self.outputs.is_some() || self.checkpoint_copies.is_some()
    }
}

/// The outputs of an attempt, and a note on what is missing from them.
type Outputs = (Option<Tree>, Option<String>);

#[derive(Debug)]
enum Phase {
    /// The data service has not been asked in this run of the peer.
    New,
    /// The data service is reporting the last snapshots.
    Saving,
    /// The record does not know yet that there are no more. `retry` is none while that change is under way.
    Saved { note: Option<String>, retry: Option<Instant> },
    /// Outputs and logs are next.
    Ready,
    /// The data service is storing the trees.
    Storing,
    /// These are pinned, and the record does not list them yet. `retry` is none while a change is under way.
    Listing { outputs: Option<Outputs>, logs: Option<Tree>, retry: Option<Instant> },
}

/// The ended attempts whose results the records do not list yet.
#[derive(Debug, Default)]
pub(super) struct Collector(BTreeMap<AttemptKey, (Row, Phase)>);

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

impl Collector {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Self, ValueError> {
        let entry = |row: Row| (AttemptKey { job: row.birth.id(), epoch: row.epoch }, (row, Phase::New));
        rows(meta, ROW_PREFIX).map(|row| row.map(entry)).collect::<Result<_, _>>().map(Self)
    }

    pub fn needs_folder(&self, key: &AttemptKey) -> bool {
        self.0.get(key).is_some_and(|(row, _)| row.needs_folder())
    }

    pub fn reporter(&self, key: &AttemptKey) -> Option<Reporter> {
        let (row, _) = self.0.get(key)?;
        Some(Reporter {
            birth: row.birth.clone(),
            placement: row.placement.clone(),
            copies: row.checkpoint_copies?,
        })
    }

    pub fn snapshots_finished(&mut self, cx: &mut Context, key: AttemptKey, problem: Option<String>) {
        if let Some((_, phase @ Phase::Saving)) = self.0.get_mut(&key) {
            let note = problem
                .map(|why| format!("the last snapshot of attempt {} was not stored: {why}", key.epoch));
            *phase = Phase::Saved { note, retry: Some(cx.now.mono) };
            self.advance(cx, key);
        }
    }

    pub fn pending(&self) -> usize {
        self.0.len()
    }

    pub fn outputs_pending(&self) -> usize {
        self.0.values().filter(|(row, _)| row.needs_folder()).count()
    }

    /// Begins to collect what is wanted of an attempt.
    pub fn begin(&mut self, cx: &mut Context, key: AttemptKey, record: &JobRecord) {
        let outputs = record.files.collecting == Some(key.epoch);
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
                checkpoint_copies: record.spec.checkpointing().filter(|_| saving).map(|wanted| wanted.copies),
            };
            cx.write_meta(
                row_key(&key),
                Some(serde_json::to_vec(&row).expect("a row has only plain fields")),
            );
            self.0.insert(key, (row, Phase::New));
            self.advance(cx, key);
        }
    }

    pub fn tick(&mut self, cx: &mut Context) {
        let keys: Vec<AttemptKey> = self.0.keys().copied().collect();
        for key in keys {
            self.advance(cx, key);
        }
    }

    pub fn collected(
        &mut self,
        cx: &mut Context,
        pins: &mut Pins,
        key: AttemptKey,
        outputs: Outputs,
        logs: Option<Tree>,
    ) {
        let Some((row, phase @ Phase::Storing)) = self.0.get_mut(&key) else { return };
        let (outputs, logs) = (row.outputs.is_some().then_some(outputs), logs.filter(|_| row.logs));
        for tree in outputs.iter().filter_map(|(tree, _)| *tree).chain(logs) {
            pins.acquire(cx, tree.id, key.job);
        }
        *phase = Phase::Listing { outputs, logs, retry: Some(cx.now.mono) };
        self.advance(cx, key);
    }

    pub fn on_result(&mut self, cx: &mut Context, pins: &mut Pins, key: AttemptKey, result: &OpResult) {
        if let Some((_, phase @ Phase::Saved { .. })) = self.0.get_mut(&key) {
            let retry = Some(cx.now.mono + RETRY_AFTER);
            *phase = match (result, &*phase) {
                (OpResult::Timeout { .. }, Phase::Saved { note, .. }) => {
                    Phase::Saved { note: note.clone(), retry }
                }
                // The record may have no room for the note, and the next attempt must not wait for that.
                (OpResult::Rejected(_), _) => Phase::Saved { note: None, retry },
                _ => Phase::Ready,
            };
            return self.advance(cx, key);
        }
        let Some((_, Phase::Listing { outputs, logs, retry })) = self.0.get_mut(&key) else { return };
        let over = match result {
            OpResult::Value { .. } | OpResult::Forgotten | OpResult::Missing => true,
            // The record may have no room left. Logs are not worth insisting on.
            OpResult::Rejected(_) => outputs.is_none(),
            OpResult::Timeout { .. } => false,
        };
        *retry = Some(if over { cx.now.mono } else { cx.now.mono + RETRY_AFTER });
        if over && let Some(tree) = outputs.take().map_or_else(|| logs.take(), |(tree, _)| tree) {
            pins.release(cx, tree.id, key.job);
        }
        self.advance(cx, key);
    }

    /// Takes the next step of one collection, if it is due: outputs are listed before logs.
    fn advance(&mut self, cx: &mut Context, key: AttemptKey) {
        let Some((row, phase)) = self.0.get_mut(&key) else { return };
        let (outputs, logs, retry) = match phase {
            Phase::New if row.checkpoint_copies.is_some() => {
                *phase = Phase::Saving;
                return cx.out.push(Output::Data(DataCommand::FinishCheckpoints(key)));
            }
            Phase::Saved { note, retry } if retry.is_some_and(|at| at <= cx.now.mono) => {
                *retry = None;
                let change = CheckpointChange::Saved { epoch: key.epoch, note: note.clone() };
                return cx.propose(
                    &row.birth,
                    Task::Job(change.into()),
                    Purpose::Files(FilesPurpose::Add(key)),
                );
            }
            Phase::New | Phase::Ready => {
                *phase = Phase::Storing;
                let command = DataCommand::Collect { key, outputs: row.outputs.clone(), logs: row.logs };
                return cx.out.push(Output::Data(command));
            }
            Phase::Listing { outputs, logs, retry } if retry.is_some_and(|at| at <= cx.now.mono) => {
                (outputs, logs, retry)
            }
            _ => return,
        };
        let plan = |tree: &Tree| {
            let plan = holders::first_plan(cx.view, &row.placement, &tree.id, &cx.cfg.name);
            (!plan.add.is_empty()).then_some(plan)
        };
        let epoch = key.epoch;
        let change = match (&*outputs, *logs) {
            (Some((None, note)), _) => {
                Some(FilesChange::AddOutputs { epoch, tree: None, note: note.clone() })
            }
            (Some((Some(tree), note)), _) => plan(tree).map(|plan| FilesChange::AddOutputs {
                epoch,
                tree: Some((*tree, plan)),
                note: note.clone(),
            }),
            (None, Some(tree)) => plan(&tree).map(|plan| FilesChange::AddLogs { epoch, tree, plan }),
            (None, None) => {
                cx.write_meta(row_key(&key), None);
                if row.needs_folder() {
                    cx.out.push(Output::Backend(BackendCommand::Forget { key }));
                }
                self.0.remove(&key);
                return;
            }
        };
        // Without a holder, as just after a start, the next tick tries again.
        if let Some(change) = change {
            *retry = None;
            cx.propose(&row.birth, Task::Job(Change::Files(change)), Purpose::Files(FilesPurpose::Add(key)));
        }
    }
}
