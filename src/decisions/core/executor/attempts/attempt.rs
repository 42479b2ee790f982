//! What the executor knows of an attempt: its row on disk, its state in memory, and whether it closed recently.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use starling_base::{ContactId, Epoch, Home, Instant, PeerName, Span, TraceId, WallTime};
use starling_model::files::staging::Staging;
use starling_model::record::Birth;
use starling_model::record::leases::pause;
use starling_model::spec::JobSpec;
use starling_model::{JobRecord, Outcome, Placement};
use starling_protocol::api::{AttemptKey, NodeShare, Now, Unreachable};
use starling_protocol::data::Measurement;

use super::measured::Totals;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    Starting,
    Running,
    Stopping,
    Closed,
}

/// How an attempt ended.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Closed {
    pub(crate) outcome: Outcome,
    pub(crate) started_at: Option<WallTime>,
    pub(crate) at: WallTime,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) note: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) nodes: Option<String>,
    #[serde(default, skip_serializing_if = "Totals::is_empty")]
    pub(crate) totals: Totals,
    /// Whether the record is to expect the attempt's new files.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_new_files: bool,
}

/// An attempt's durable row.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) birth: Birth,
    pub(crate) epoch: Epoch,
    pub(crate) spec: JobSpec,
    pub(crate) shares: Vec<NodeShare>,
    /// The node's name for each of `shares`, because a node's position changes when `[[nodes]]` is edited.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) node_names: Vec<super::nodes::NodeName>,
    /// The lease and the lease term under which the attempt runs.
    pub(crate) binding: (ContactId, u64),
    /// A proposed move to another lease term, whose outcome is unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) moving_to: Option<NextBinding>,
    /// The extended grace period that the attempt has or is about to get. Its tenant's quota stays charged that long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) grace: Option<Span>,
    /// The reason why the attempt was preempted or evicted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) preempted: Option<String>,
    pub(crate) closed: Option<Closed>,
    /// The data for the attempt's trace spans.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) trail: Option<Trail>,
}

/// The parts of a job's record that an attempt's trace needs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Trail {
    pub(crate) trace: TraceId,
    pub(crate) placed_at: WallTime,
    /// The cluster of the job's previous run, and when that run ended.
    pub(crate) from: Option<(PeerName, WallTime)>,
    /// The submission time, for the usage history, which stores it once the attempt has started.
    #[serde(skip)]
    pub(crate) submitted_at: Option<WallTime>,
}

impl Trail {
    pub(crate) fn of(record: &JobRecord, placement: &Placement) -> Self {
        let before = record.attempts.iter().rev().find(|a| a.epoch < record.epoch && a.started_at.is_some());
        let from = before.and_then(|a| Some((a.cluster.clone(), a.ended_at?)));
        Self { trace: record.trace, placed_at: placement.at, from, submitted_at: Some(record.submitted_at) }
    }
}

/// The lease that an attempt moves to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NextBinding {
    pub(crate) to: (ContactId, u64),
    pub(crate) series: u64,
    pub(crate) homes: Vec<Home>,
}

/// An attempt in memory. Only `row` survives a restart.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub(crate) row: Row,
    pub(crate) phase: Phase,
    pub(crate) admitted: Instant,
    pub(crate) started_at: Option<WallTime>,
    /// Whether the job's record says that the attempt runs.
    pub(crate) recorded: bool,
    /// Whether the job must stay at this cluster for its folder or volume, and the record may not say so yet.
    pub(crate) owes_tie: bool,
    /// Whether the attempt runs in the user's own folder.
    pub is_in_place: bool,
    /// Whether the attempt can write to a volume that other clusters do not share.
    pub(crate) writes_volume: bool,
    /// Whether the attempt has left files that it did not name as outputs.
    pub(crate) has_new_files: bool,
    /// Whether the attempt's allocation in the site's own queue was allowed to start by itself, and so may have started
    /// before its admission.
    pub(crate) was_cleared: bool,
    /// Whether a move to another lease is being proposed.
    pub(crate) rebinding: bool,
    /// Whether the attempt's start or end is being written to the record.
    pub(crate) busy: bool,
    pub(crate) survivor: super::survivors::Survivor,
    pub(crate) extension: super::grace::Extension,
    pub(crate) movable: Option<Movable>,
    /// When the backend was told to start the attempt.
    pub(crate) start_sent_at: Option<WallTime>,
    /// When the attempt's end was last proposed.
    pub(crate) end_proposed_at: WallTime,
    /// The progress of staging its files and image.
    pub(crate) staging: Option<Staging>,
    /// The newest measurement of its metrics and cost.
    pub(crate) measurement: Option<Box<Measurement>>,
    /// The backend's remark on how the attempt ended.
    pub(crate) note: Option<String>,
    /// The attempt's nodes, as the cluster's own scheduler names them.
    pub(crate) nodes: Option<String>,
    /// Set while the backend cannot tell whether the attempt still runs.
    pub(crate) unreachable: Option<Unreachable>,
    pub(crate) silence: Option<super::silent_nodes::UnreachableWait>,
}

impl Attempt {
    /// Whether the attempt is open and pauses instead of stopping when its lease term ends.
    pub(crate) fn pauses(&self) -> bool {
        self.phase != Phase::Closed && pause::limit(&self.row.spec).is_some()
    }

    pub(crate) fn new(row: Row, now: Now) -> Self {
        Self {
            phase: if row.closed.is_some() { Phase::Closed } else { Phase::Starting },
            row,
            admitted: now.mono,
            started_at: None,
            recorded: false,
            owes_tie: false,
            is_in_place: false,
            writes_volume: false,
            has_new_files: false,
            was_cleared: false,
            rebinding: false,
            busy: false,
            survivor: Default::default(),
            extension: Default::default(),
            movable: None,
            start_sent_at: None,
            end_proposed_at: now.wall,
            staging: None,
            measurement: None,
            note: None,
            nodes: None,
            unreachable: None,
            silence: None,
        }
    }
}

/// What is known of an attempt that may be relocated to make room for a multi-node job, as of the last checkpoint that
/// its program committed.
#[derive(Debug, Clone)]
pub(crate) struct Movable {
    /// The commit's number, plus one for each automatic snapshot since.
    pub(crate) sequence: u64,
    /// When the commit was listed in the job's record.
    pub(crate) listed: Instant,
    /// For how long after `listed` the attempt waits for capacity at another cluster.
    pub(crate) patience: Span,
    /// The expected time for which a move would keep the job from working.
    pub(crate) downtime: Span,
    /// The coordinator that was asked for room.
    pub(crate) asked: Option<PeerName>,
}

/// How many closed attempts are remembered.
pub(crate) const DONE_MAX: usize = 4_096;

/// The most recently closed attempts, indexed because every placement request is checked against them.
#[derive(Debug, Default)]
pub(crate) struct ClosedAttempts {
    pub(crate) order: VecDeque<AttemptKey>,
    pub(crate) keys: BTreeSet<AttemptKey>,
}

impl ClosedAttempts {
    pub(crate) fn note(&mut self, key: AttemptKey) {
        if !self.keys.insert(key) {
            return;
        }
        self.order.push_back(key);
        if self.order.len() > DONE_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.keys.remove(&oldest);
        }
    }
    pub(crate) fn contains(&self, key: &AttemptKey) -> bool {
        self.keys.contains(key)
    }
}

pub(crate) fn row_key(key: &AttemptKey) -> Vec<u8> {
    let mut bytes = key.job.0.to_vec();
    bytes.extend_from_slice(&key.epoch.0.to_be_bytes());
    bytes
}
