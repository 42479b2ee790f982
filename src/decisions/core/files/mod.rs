//! Replicates the file trees of jobs and objects (code, checkpoints, outputs, logs, datasets) to the disks that their
//! records name. The data service, which is outside this crate, moves the bytes. See docs/development/files.md.
//!
//! [`Files`] joins these parts:
//!
//! - `holder` reconciles this disk with the records that list it: it pins, fetches and confirms copies, replaces lost
//!   ones, and unpins what a record has dropped. `pins` is the table of trees that must not be garbage-collected.
//! - `collector` turns the results of ended attempts into trees, and `checkpoints` lists the snapshots of running ones.
//! - `watch` lets a record's replicas notice a tree without a reachable holder, and `adoption` offers them a stray
//!   copy.
//! - `verification` reads copies back, `exporter` writes them to object storage, and `disk_use` counts them by tenant.
//!
//! The record is the only authority on where copies belong. A copy is pinned before it is confirmed, and is unpinned
//! only on the evidence of a chosen value or a tombstone.

mod adoption;
pub(crate) mod checkpoints;
mod collector;
pub(crate) mod crowding;
mod disk_use;
mod exporter;
mod followed;
mod hand_over;
mod hints;
mod holder;
mod last_copy;
mod pins;
mod replacement;
mod review;
mod salvage;
mod sources;
mod stragglers;
mod subject;
mod verification;
mod watch;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use adoption::WANTED;
use adoption::{Adoption, Wanted};
use checkpoints::{Checkpoints, SnapshotReporter, Step};
use collector::Collector;
use exporter::Exporter;
pub(crate) use hand_over::{chase_outputs, result_is_lost};
use holder::Holder;
use pins::Pins;
pub(crate) use sources::code_sources;
use sources::sources;
use starling_base::{Home, JobId, PeerName, Span, TreeId};
use starling_model::JobRecord;
use starling_model::files::flow::{Class, Flow};
use starling_model::files::{Role, holders};
use starling_model::object::ObjectOrigin;
use starling_model::record::files::{RECORD_ROOM_BYTES, SmallLogs};
use starling_model::report::{Liveness, MemberView, View};
use starling_model::spec::files::Checkpointing;
use starling_model::spec::job_input;
use starling_protocol::api::{AttemptKey, ClientError, Output};
use starling_protocol::census::{CensusAction, CensusRequest};
use starling_protocol::data::{DataCommand, DataEvent, FilesHint};
use starling_protocol::disks::FolderSizes;
use starling_protocol::disks::Overrun;
use starling_protocol::message::RecordKey;
use starling_protocol::storage::StorageDiagnosis;
use starling_protocol::value::{Value, ValueError};
use subject::RecordHeader;
pub(crate) use subject::RecordWithTrees;
use verification::Verification;
use watch::LostTreeSearch;

use crate::context::Context;
pub(crate) use crate::members::cannot_read;
use crate::members::{Members, older_majority};
use crate::register::acceptor::Acceptor;
use crate::register::proposer::OpResult;
use hints::hint;
pub(crate) use hints::{chase_code, hint_after_recovery, hint_holders};

/// What a register operation of this subsystem is for.
#[derive(Debug, Clone, Copy)]
pub enum FilesPurpose {
    /// A holder reads or changes a record's list of copies.
    Hold(RecordKey),
    /// An attempt's outputs or logs are added to the record.
    Add(AttemptKey),
    /// An attempt's checkpoints are read or changed.
    Checkpoint(AttemptKey, Step),
    /// The exporter reads a record or notes a result in it.
    Export(JobId),
}

/// The state of file replication at this peer.
pub(crate) struct Files {
    pins: Pins,
    holder: Holder,
    collector: Collector,
    checkpoints: Checkpoints,
    exporter: Exporter,
    watch: LostTreeSearch,
    adoption: Adoption,
    verification: Verification,
    accounts: disk_use::TenantDiskUse,
}

impl Files {
    pub fn recover(meta: &BTreeMap<Vec<u8>, Vec<u8>>) -> Result<Self, ValueError> {
        let mut pins = Pins::default();
        Ok(Self {
            holder: Holder::recover(meta, &mut pins)?,
            collector: Collector::recover(meta)?,
            checkpoints: Checkpoints::default(),
            exporter: Exporter::default(),
            watch: LostTreeSearch::default(),
            adoption: Adoption::default(),
            verification: Verification::default(),
            accounts: Default::default(),
            pins,
        })
    }

    /// Every tree that must not be garbage-collected.
    pub fn pinned(&self) -> BTreeSet<TreeId> {
        self.pins.trees().collect()
    }

    /// The number of jobs and objects whose copies are kept although their records cannot be found.
    pub fn orphans(&self) -> usize {
        self.holder.orphans.len()
    }

    /// The number of jobs and objects with files that would be lost with this disk.
    pub fn only_here(&self) -> usize {
        self.holder.only_here.len() + self.collector.outputs_pending()
    }

    /// The tenants that the outputs of their ended attempts are likely to take past their share of this disk.
    pub fn outgrowing(&self) -> BTreeSet<String> {
        self.accounts.outgrowing(self.collector.storing().map(|(_, tenant)| tenant))
    }

    /// Counts the attempts' folders for their tenants, and returns those of the `running` that must stop.
    pub fn folders_measured(
        &mut self,
        cx: &mut Context,
        sizes: &FolderSizes,
        running: &[(AttemptKey, &str)],
    ) -> Vec<Overrun> {
        self.accounts.folders_measured(cx, sizes, running, &self.collector.left_behind())
    }

    /// The number of ended attempts whose outputs or logs their records do not list yet.
    pub fn collecting(&self, except: &BTreeSet<JobId>) -> usize {
        self.collector.pending(except)
    }

    /// Whether this disk may still have pins for a record.
    pub fn follows(&self, key: &RecordKey) -> bool {
        self.holder.follows(key)
    }

    /// Notes that a recovery is about to rebuild this record, which may then need this disk's trees back.
    pub fn expect_rebuild(&mut self, cx: &mut Context, key: RecordKey) {
        self.holder.expect_rebuild(cx, key);
    }

    /// The number of records that are being rebuilt and may still get trees back from this disk.
    pub fn salvaging(&self) -> usize {
        self.holder.salvaging.len()
    }

    /// Does what is due. `leaving` names the members that have been lost or draining long enough to be replaced.
    pub fn tick(&mut self, cx: &mut Context, leaving: BTreeSet<PeerName>) {
        self.exporter.tick(cx, &leaving);
        self.holder.tick(cx, leaving);
        self.collector.tick(cx);
        self.accounts.tick(cx);
        self.watch.tick(cx);
    }

    /// What this disk keeps, and which of its records' trees lack copies.
    pub fn diagnose(&self, members: Members, acceptor: &Acceptor) -> StorageDiagnosis {
        let held = self.accounts.space();
        let faults = self.watch.faults(members, acceptor);
        StorageDiagnosis { held, unverified: self.unverified() as u64, faults }
    }

    fn unverified(&self) -> usize {
        self.verification.left() + self.holder.unsound.len()
    }

    /// Verifies the copies that a census (the check before a member's removal) asks about, and returns how many of them
    /// the removal must still wait for.
    pub fn verify_for(&mut self, cx: &mut Context, request: &CensusRequest) -> usize {
        match request.action {
            CensusAction::Verify => self.verification.add(cx, self.pins.trees()),
            CensusAction::Evacuate if !request.without.contains(&cx.cfg.name) => {
                self.verification.prepare_removal(cx, &mut self.holder, &request.without);
                return self.unverified();
            }
            _ => {}
        }
        0
    }

    pub fn on_wanted(&mut self, cx: &mut Context, wanted: Wanted) {
        self.adoption.on_wanted(cx, &mut self.pins, &self.holder, wanted);
    }

    pub fn on_hint(&mut self, cx: &mut Context, hint: FilesHint) {
        if hint.export {
            return self.exporter.hinted(cx, hint.birth);
        }
        self.holder.hinted(cx, RecordHeader::Job(hint.birth), hint.ending);
    }

    pub fn on_object_hint(&mut self, cx: &mut Context, origin: ObjectOrigin) {
        self.holder.hinted(cx, RecordHeader::Object(origin), false);
    }

    /// Rereads those of these changed records for which this disk holds copies.
    pub fn on_changed(&mut self, cx: &mut Context, records: Vec<RecordKey>) {
        if !records.is_empty() {
            self.watch.changed(cx, &records);
            self.holder.wake(cx, records);
        }
    }

    /// Begins to collect an attempt's results, once the record has its exit.
    pub fn attempt_closed(&mut self, cx: &mut Context, key: AttemptKey, record: &JobRecord) {
        self.accounts.closed(&key, &record.spec.tenant);
        self.checkpoints.closing(cx, key, record);
        self.collector.begin(cx, key, record);
    }

    /// Collects the outputs or snapshots that a record awaits from an attempt that ran here and has no row any more. A
    /// new disk knows nothing of them, and collects whatever is left.
    pub fn outputs_awaited(&mut self, cx: &mut Context, key: AttemptKey, record: &JobRecord) {
        if record.cluster_of(key.epoch) == Some(&cx.cfg.name) {
            self.collector.begin(cx, key, record);
        }
        // Task groups, and coordinators of an older version, place the next attempt without waiting for outputs.
        if let Some(placement) = record.placement.as_ref().filter(|placed| placed.cluster == cx.cfg.name) {
            let waited = Span::millis(cx.now.wall.0.saturating_sub(placement.at.0));
            hand_over::expire(cx, record, key.epoch, waited);
        }
    }

    /// Erases the attempts of a deleted job. Outputs that were left behind go once its record has confirmed the
    /// deletion.
    pub fn erase(&mut self, cx: &mut Context, attempts: Vec<AttemptKey>) {
        for key in attempts {
            self.collector.hurry(cx, key);
            cx.out.push(Output::Data(DataCommand::Erase(key)));
        }
    }

    /// Whether the backend must still keep this attempt's folder.
    pub fn needs_folder(&self, key: &AttemptKey) -> bool {
        self.collector.needs_folder(key)
    }

    /// Drops what is known of an attempt that the backend has been told to forget.
    pub fn attempt_forgotten(&mut self, key: &AttemptKey) {
        self.checkpoints.forget(key);
    }

    /// Handles an event of the data service. `running` describes the attempt whose checkpoints the event is about, if
    /// the executor still has it.
    pub fn on_event(&mut self, cx: &mut Context, event: DataEvent, running: Option<SnapshotReporter>) {
        let jobs = match event {
            DataEvent::Fetched { tree, problem } => self.pins.fetched(cx, tree, problem),
            // Other subsystems handle these events.
            DataEvent::Prefetched { .. }
            | DataEvent::Amend { .. }
            | DataEvent::Unnotified { .. }
            | DataEvent::AwaitingTrials { .. }
            | DataEvent::FolderSizes(_)
            | DataEvent::NodeDisks(_)
            | DataEvent::Racks(_)
            | DataEvent::Measured(..)
            | DataEvent::NativeQueue(_)
            | DataEvent::LimitStop(..)
            | DataEvent::TenantCaps(_)
            | DataEvent::UsageAtStart(_)
            | DataEvent::PoolTroubles(_)
            | DataEvent::LimitRaised(..)
            | DataEvent::RunsInPlace(_)
            | DataEvent::NewFiles(_)
            | DataEvent::WritesVolume(_)
            | DataEvent::AllocationErased(_) => return,
            DataEvent::Damaged(tree) => self.pins.damaged(tree),
            DataEvent::Repaired(tree) => self.pins.records(&tree),
            DataEvent::Verified { tree, intact } => {
                self.adoption.on_verified(cx, &mut self.pins, &mut self.holder, tree, intact);
                let was_asked = self.verification.done(cx, &tree);
                if intact {
                    return;
                }
                if was_asked {
                    self.holder.doubt(self.pins.records(&tree));
                    self.holder.wake(cx, self.pins.records(&tree));
                }
                self.pins.damaged(tree)
            }
            DataEvent::DiskRoom(room) => {
                self.holder.admission.measured(&self.pins, room);
                return self.accounts.measured(cx, room);
            }
            DataEvent::Snapshot { key, .. }
            | DataEvent::CheckpointProgress(key)
            | DataEvent::HashingSnapshot(key)
            | DataEvent::CheckpointCorrupt { key, .. } => {
                return self.checkpoints.on_event(
                    cx,
                    key,
                    running.or_else(|| self.collector.reporter(&key)),
                    event,
                );
            }
            DataEvent::CheckpointsFinished(key, problem) => {
                return self.collector.snapshots_finished(cx, key, problem);
            }
            DataEvent::Exported { job, role, problem } => {
                return self.exporter.exported(cx, job, role, problem);
            }
            DataEvent::Collected { key, mut outputs, logs, logs_left } => {
                if let Some(tenant) = self.collector.tenant_of_new_files(&key) {
                    self.accounts.refuse_if_short_of_room(cx, tenant, &mut outputs);
                }
                if let Some((_, tenant)) = self.collector.storing().find(|(other, _)| **other == key) {
                    self.accounts.collected(tenant, outputs.tree.map_or(0, |tree| tree.bytes.0));
                }
                return self.collector.collected(cx, &mut self.pins, key, outputs, logs, logs_left);
            }
        };
        self.holder.wake(cx, jobs);
    }

    /// Passes the result of a register operation to the part that began it.
    pub fn on_result(&mut self, cx: &mut Context, purpose: FilesPurpose, result: &OpResult) {
        if matches!(purpose, FilesPurpose::Hold(_))
            && let OpResult::Value { value: Value::Job(record), .. } = result
        {
            self.exporter.saw(cx, record);
        }
        match (purpose, result) {
            (FilesPurpose::Hold(key), OpResult::Value { value, .. }) => {
                self.accounts.note(cx, key, RecordWithTrees::of(value))
            }
            (FilesPurpose::Hold(key), OpResult::Forgotten) => self.accounts.note(cx, key, None),
            _ => {}
        }
        match purpose {
            FilesPurpose::Hold(key) => {
                self.verification.on_read(cx, &self.holder, key, result);
                let before = cx.out.len();
                self.holder.on_result(cx, &mut self.pins, &self.accounts, key, result);
                let deleted = cx.out[before..].iter().filter_map(|output| match output {
                    Output::Data(DataCommand::Unpin(tree)) if is_deleted(result, tree) => Some(*tree),
                    _ => None,
                });
                let discards: Vec<_> = deleted.map(|tree| Output::Data(DataCommand::Discard(tree))).collect();
                cx.out.extend(discards);
            }
            FilesPurpose::Export(job) => self.exporter.on_result(cx, job, result),
            FilesPurpose::Add(key) => {
                // The durable pin is written before the collector lets go of its own.
                if let OpResult::Value { value: Value::Job(record), .. } = result {
                    hint_holders(cx, record, false);
                    // A record that has nothing but small logs is not worth another read.
                    if !record.files.is_empty() || SmallLogs::of(record, key.epoch).is_none() {
                        self.holder.adopt(cx, &mut self.pins, record);
                    }
                    self.checkpoints.hint_dropped(cx, key, record);
                    self.checkpoints.forget(&key);
                }
                self.collector.on_result(cx, &mut self.pins, key, result);
                if matches!(result, OpResult::Forgotten) {
                    cx.out.push(Output::Data(DataCommand::Erase(key)));
                }
            }
            FilesPurpose::Checkpoint(key, step) => {
                let record = match result {
                    OpResult::Value { value: Value::Job(record), .. } => Some(&**record),
                    _ => None,
                };
                // The pin comes before the answer that lets the data service release the snapshot.
                let unconfirmed = |record: &&JobRecord| {
                    record.files.copies().any(|(_, copy)| !copy.confirmed && cx.is_me(&copy.holder))
                };
                if let Some(record) = record.filter(unconfirmed) {
                    self.holder.adopt(cx, &mut self.pins, record);
                }
                match result {
                    // Nobody is left to take the snapshots.
                    OpResult::Forgotten | OpResult::Missing => {
                        self.checkpoints.forget(&key);
                        checkpoints::fence(cx, key);
                    }
                    _ => self.checkpoints.on_result(cx, key, step, record),
                }
            }
        }
    }
}

/// Whether this result of a read says that a tree's job, or its version of an object, no longer exists.
fn is_deleted(result: &OpResult, tree: &TreeId) -> bool {
    match result {
        OpResult::Value { value: Value::Object(record), .. } => {
            record.files.trees.iter().all(|stored| stored.tree.id != *tree)
        }
        other => matches!(other, OpResult::Forgotten),
    }
}

/// Lists a new job's code and inputs in its record, and returns the room that the record must leave for later trees.
pub(crate) fn prepare(view: &View, record: &mut JobRecord) -> Result<usize, ClientError> {
    if let Some(older) = older_majority(view, record.homes(), &record.spec) {
        return Err(ClientError::NoStorage(format!(
            "{older} must be upgraded before the mesh can take this job"
        )));
    }
    if record.spec.files.is_none() {
        return Ok(0);
    }
    exporter::check_targets(view, &record.spec)?;
    if let Some(code) = record.spec.code().copied() {
        let plan = holders::first_plan(view, &record.spec.placement, &code.id, &record.birth.minter);
        if plan.add.is_empty() {
            let why =
                "no reachable cluster within the job's regions and compliance domains can store its files";
            return Err(ClientError::NoStorage(why.into()));
        }
        record.files.add(Role::Code, code, &plan);
    }
    starling_model::record::job_input::list_chosen(view, record).map_err(ClientError::NoStorage)?;
    let sources = record.spec.data.iter().filter_map(|entry| job_input::source_of(entry)).count();
    Ok(RECORD_ROOM_BYTES
        + sources * job_input::SOURCE_BYTES
        + record.spec.checkpointing().map_or(0, Checkpointing::room))
}

/// Whether a member is known to run a version without files.
pub(crate) fn predates(view: &View, peer: &PeerName) -> bool {
    view.members.get(peer).is_some_and(MemberView::predates_files)
}

/// Why the job cannot start for want of its code, if so.
pub(crate) fn waits(view: &View, record: &JobRecord) -> Option<String> {
    let code = record.files.tree(Role::Code)?;
    let reachable = |home: &Home| {
        view.members.get(&home.peer).is_some_and(|m| m.store == home.store && m.liveness != Liveness::Lost)
    };
    let names = || code.copies.iter().map(|copy| copy.holder.peer.as_str()).collect::<Vec<_>>().join(", ");
    match (code.durable, code.holders().any(reachable)) {
        (false, _) => Some(format!("its code is being copied to {}", names())),
        (true, false) => Some(match starling_model::files::loss(code, view) {
            Some(cause) => format!("its code is lost ({cause}); cancel the job, and submit it again"),
            None => format!("no cluster that has its code can be reached (it was stored at {})", names()),
        }),
        (true, true) => None,
    }
}

/// What a holder's fetch of one of a job's trees is for.
fn flow(record: &JobRecord, role: Role) -> Flow {
    let (class, part) = match role {
        Role::Code => (Class::Start, "code".to_owned()),
        Role::Checkpoint(id) => (Class::Checkpoint, format!("checkpoint {id}")),
        Role::Outputs(_) | Role::Version { .. } => (Class::Result, "outputs".to_owned()),
        Role::Logs(_) => (Class::Result, "logs".to_owned()),
    };
    Flow::of_job(class, &record.spec, &part)
}

/// The rows of the meta table under one key prefix.
pub(crate) fn rows<'m, T: serde::de::DeserializeOwned>(
    meta: &'m BTreeMap<Vec<u8>, Vec<u8>>,
    prefix: &'static [u8],
) -> impl Iterator<Item = Result<T, ValueError>> + 'm {
    let mine = meta.range(prefix.to_vec()..).take_while(move |(key, _)| key.starts_with(prefix));
    mine.map(|(_, row)| serde_json::from_slice(row).map_err(|e| ValueError::Malformed(e.to_string())))
}
