//! The rules by which a record gathers the outputs of all attempts.
//!
//! Each attempt that ran hands over one tree (stored folder), which includes the earlier outputs that its cluster could
//! reach. An earlier tree stays listed until the one that includes it is durable. Whatever is missing is noted as a
//! [`OutputsGap`].

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use starling_base::text::words;
use starling_base::{CompactCollect, CompactSort, Epoch, Home};

use super::{
    AttemptOutputs, CheckpointChange, Files, FilesChange, NOTE_BYTES_MAX, Shortfall, Snapshot,
    UnfinishedFile, Unsaved, UnsavedFile, UnsavedOutputs,
};
use crate::files::holders::Plan;
use crate::files::{CheckpointId, Role, StoredTree};
use crate::record::extension::RecordPart;
use crate::record::{Refused, resume};
use crate::report::View;
use crate::spec::files::{FilesSpec, Tree};
use crate::{AttemptSummary, JobRecord, Outcome};

/// The most trees of outputs that a record lists.
const TREES_MAX: usize = 3;
/// The most gaps that a record remembers.
const GAPS_MAX: usize = 4;

/// A change to what a record knows of the job's outputs.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum OutputsChange {
    /// The cluster of an ended attempt reports its outputs. It may do so late, and again if some were left behind.
    HandOver {
        /// The attempt.
        epoch: Epoch,
        /// What was found.
        outputs: Box<AttemptOutputs>,
        /// The disk that reports.
        from: Home,
        /// The first holders of the tree.
        plan: Plan,
    },
    /// Nobody waits for this attempt's outputs any more.
    GiveUp {
        /// The attempt.
        epoch: Epoch,
        /// The reason, in words.
        why: String,
    },
    /// Lists a snapshot like [`CheckpointChange::Add`], and notes whether outputs would be lost with its cluster.
    Snapshot {
        /// The attempt.
        epoch: Epoch,
        /// The snapshot.
        snapshot: Snapshot,
        /// The tree's first holders.
        plan: Plan,
        /// The outputs that are not in the snapshot.
        unsaved: UnsavedOutputs,
    },
}

/// What is missing of one attempt's outputs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OutputsGap {
    pub epoch: Epoch,
    pub kind: Shortfall,
    pub why: String,
    /// The disk that serves the files that were left behind, and their tree.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left: Option<(Home, Tree)>,
    /// The lost files that no later attempt has written again, if they are known.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<UnsavedFile>,
    /// All that was left behind lies in the checkpoint's folders, which a later attempt has in a newer state.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_kept: bool,
}

/// What is known of a listed tree of outputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ListedOutputs {
    pub epoch: Epoch,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub included_in: Option<Epoch>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub only_kept: bool,
}

impl ListedOutputs {
    /// Whether it has files that neither a later tree nor a checkpoint has.
    pub fn is_needed(&self) -> bool {
        self.included_in.is_none() && !self.only_kept
    }
}

/// What a record remembers about outputs, besides their trees.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct OutputsHistory {
    /// The newest attempt whose cluster has reported.
    pub reported: Epoch,
    /// `gaps` has all that is missing of the attempts up to this one.
    pub judged: Epoch,
    /// The newest attempt that ended in order, and whose outputs were then lost or given up.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lost: Option<Epoch>,
    /// The newest attempt that listed snapshots, and the first of them at which it had unsaved outputs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsaved_from: Option<(Epoch, Option<u64>)>,
    /// The unsaved outputs at that attempt's newest snapshot.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unsaved_files: Vec<UnsavedFile>,
    /// The [outputs](UnsavedFile::path) that some attempt was seen to replace, the newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<u32>,
    /// The newest attempt that had unsaved logs at a snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unsaved_logs: Option<Epoch>,
    /// The newest attempt whose last snapshot was not stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unstored_snapshot: Option<Epoch>,
    /// The unfinished files of the newest outputs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unfinished_outputs: Vec<UnfinishedFile>,
    /// The unfinished files that this attempt found in its checkpoint, and did not write again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub untouched: Option<(Epoch, Vec<UnfinishedFile>)>,
    /// The job resumes one that had other code.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_new_code: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub listed: Vec<ListedOutputs>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<OutputsGap>,
}

impl RecordPart for OutputsHistory {
    const KEY: &'static str = "outputs";
}

impl OutputsHistory {
    /// A tree that was inherited, or listed by an older version, has no entry.
    pub fn of(&self, epoch: Epoch) -> ListedOutputs {
        let known = self.listed.iter().find(|listed| listed.epoch == epoch);
        known.copied().unwrap_or(ListedOutputs { epoch, ..ListedOutputs::default() })
    }

    fn gap(&self, epoch: Epoch) -> Option<&OutputsGap> {
        self.gaps.iter().find(|gap| gap.epoch == epoch)
    }

    pub fn add_gap(&mut self, epoch: Epoch, kind: Shortfall, why: &str) {
        if self.gaps.len() >= GAPS_MAX
            && let Some(least) = (0..self.gaps.len()).min_by_key(|at| self.gaps[*at].kind)
        {
            self.gaps.remove(least);
        }
        self.gaps.push(OutputsGap {
            epoch,
            kind,
            why: words(why, NOTE_BYTES_MAX),
            left: None,
            files: Vec::new(),
            only_kept: false,
        });
    }

    /// Adds a gap that a later attempt closes by writing these files again.
    pub fn add_lost_files(&mut self, epoch: Epoch, kind: Shortfall, why: &str, files: Vec<UnsavedFile>) {
        self.add_gap(epoch, kind, why);
        if let Some(gap) = self.gaps.last_mut()
            && !files.is_empty()
        {
            gap.name_files(files);
        }
    }
}

impl Files {
    /// The trees of outputs, from the oldest to the newest.
    pub(super) fn all_outputs(&self) -> Vec<(Epoch, &StoredTree)> {
        let outputs = self.trees.iter().filter_map(|stored| match stored.role {
            Role::Outputs(epoch) => Some((epoch, stored)),
            _ => None,
        });
        let mut all: Vec<_> = outputs.collect();
        all.compact_sort_by_key(|(epoch, _)| *epoch);
        all
    }

    fn drop_outputs(&mut self, epoch: Epoch) {
        self.trees.retain(|stored| stored.role != Role::Outputs(epoch));
    }
}

impl JobRecord {
    pub(crate) fn has_outputs(&self) -> bool {
        self.spec.files.as_ref().is_some_and(FilesSpec::has_outputs)
    }

    pub(super) fn runs_in_place(&self) -> bool {
        self.spec.code().is_none() && self.spec.workdir.is_some()
    }

    pub(super) fn started_attempts(&self) -> impl DoubleEndedIterator<Item = &AttemptSummary> {
        self.attempts.iter().filter(|attempt| attempt.started_at.is_some())
    }

    /// Notes, in the same change as an attempt's exit, that its outputs will follow.
    pub(crate) fn expect_outputs(&mut self, epoch: Epoch, outcome: &Outcome) {
        let ran = self.started_attempts().any(|attempt| attempt.epoch == epoch);
        if self.has_outputs() && ran && (*outcome != Outcome::Lost || self.state.is_final()) {
            self.files.collecting = Some(epoch);
        }
    }

    /// Whether the record says that outputs of this attempt are still at its cluster.
    pub fn outputs_left_behind(&self, epoch: Epoch) -> bool {
        self.part::<OutputsHistory>().gap(epoch).is_some_and(|gap| gap.kind == Shortfall::LeftBehind)
    }

    /// The attempts of an ended job whose outputs are still at their clusters.
    pub fn attempts_left_behind(&self) -> impl Iterator<Item = &AttemptSummary> {
        self.attempts
            .iter()
            .filter(|attempt| self.state.is_final() && self.outputs_left_behind(attempt.epoch))
    }

    /// Whether the record would list outputs of this attempt now.
    pub fn takes_outputs(&self, epoch: Epoch) -> bool {
        if self.files.collecting == Some(epoch) || self.outputs_left_behind(epoch) {
            return true;
        }
        let closed = |attempt: &AttemptSummary| {
            attempt.epoch == epoch && attempt.outcome.as_ref().is_some_and(|end| *end != Outcome::Lost)
        };
        let history: OutputsHistory = self.part();
        // The record has stopped waiting, or a peer of an older version went on without these outputs.
        let overdue = history.reported < epoch && (history.lost == Some(epoch) || epoch < self.epoch);
        let missed =
            history.gap(epoch).is_some_and(|gap| matches!(gap.kind, Shortfall::Lost | Shortfall::Unknown));
        self.has_outputs()
            && (overdue || missed)
            && self.started_attempts().any(closed)
            && self.files.tree(Role::Outputs(epoch)).is_none()
    }

    /// The trees from which this attempt can get the outputs of earlier ones now, from the oldest to the newest.
    pub fn earlier_outputs(&self, epoch: Epoch, view: &View) -> Vec<&StoredTree> {
        let history = self.part::<OutputsHistory>();
        let mut usable = self.files.all_outputs();
        usable.retain(|(of, stored)| *of < epoch && !stored.out_of_reach(view));
        let wanted = usable.iter().filter(|(of, _)| {
            let listed = history.of(*of);
            (!listed.only_kept || resume::relies_on_outputs(self))
                && usable.iter().all(|(later, _)| listed.included_in != Some(*later))
        });
        wanted.map(|(_, stored)| *stored).collect()
    }

    /// The history, with what the job has lost by going on to this attempt without the outputs of earlier ones.
    pub(super) fn judged_before(&self, epoch: Epoch) -> OutputsHistory {
        let mut history: OutputsHistory = self.part();
        // A job that has fallen back may still return to its newest snapshot.
        let restored = self.files.checkpoints().next_back().map(|(id, _)| id);
        let judged = history.judged;
        // The record may no longer list an attempt that listed snapshots, or never have heard of its start.
        let ran: BTreeSet<Epoch> = self
            .started_attempts()
            .map(|a| a.epoch)
            .chain(history.unsaved_from.map(|(of, _)| of))
            .compact_collect();
        for epoch in ran.iter().filter(|ran| judged < **ran && **ran < epoch) {
            let cluster = self.cluster_of(*epoch).map_or("its cluster", |cluster| cluster.as_str());
            history.judged = *epoch;
            // The work after the restored checkpoint is done again, and writes its outputs again.
            let builds_on_it = match self.spec.checkpointing() {
                Some(_) => restored.is_some_and(|id| id.epoch >= *epoch),
                None => self.spec.checkpoint.is_some() && !self.runs_in_place(),
            };
            match history.unsaved_from.filter(|(of, _)| of == epoch) {
                _ if !builds_on_it || !self.has_outputs() => {}
                Some((_, Some(sequence))) if restored >= Some(CheckpointId { epoch: *epoch, sequence }) => {
                    let why = format!(
                        "the outputs that attempt {epoch} wrote outside its checkpoint were lost at {cluster}; \
                         name their folder as a checkpoint to keep them"
                    );
                    history.add_lost_files(*epoch, Shortfall::Lost, &why, history.unsaved_files.clone());
                }
                Some(_) if history.unsaved_logs == Some(*epoch) => {
                    let mut why = format!(
                        "the log files that attempt {epoch} wrote outside its checkpoint were lost at {cluster}"
                    );
                    if matches!(history.unsaved_from, Some((_, None))) && !history.unsaved_files.is_empty() {
                        why += &format!(
                            ": {}",
                            super::unsaved::list(history.unsaved_files.iter().map(|log| &log.name))
                        );
                    }
                    history.add_gap(*epoch, Shortfall::Unknown, &why);
                }
                Some(_) => {}
                None => history.add_gap(*epoch, Shortfall::Unknown, &not_handed_over(*epoch, cluster)),
            }
        }
        // A peer of an older version replaces all outputs with those of the last attempt.
        let is_gone = |listed: &mut ListedOutputs| self.files.tree(Role::Outputs(listed.epoch)).is_none();
        let gone: Vec<ListedOutputs> =
            history.listed.extract_if(.., is_gone).filter(ListedOutputs::is_needed).collect();
        for ListedOutputs { epoch, .. } in gone {
            let why =
                format!("the outputs up to attempt {epoch} were not carried over to the later attempts");
            history.add_gap(epoch, Shortfall::Dropped, &why);
        }
        history
    }

    pub(crate) fn outputs_apply(&mut self, change: &OutputsChange) -> Result<(), Refused> {
        match change {
            OutputsChange::HandOver { epoch, .. } if self.outputs_reflects(change) => {
                return Err(Refused::Stale(*epoch));
            }
            OutputsChange::HandOver { epoch, outputs, from, plan } => {
                self.hand_over(*epoch, outputs, from, plan)
            }
            OutputsChange::GiveUp { epoch, why } => {
                self.files.collecting.take_if(|awaited| awaited == epoch).ok_or(Refused::Stale(*epoch))?;
                self.files.outputs_note = Some(words(why, NOTE_BYTES_MAX));
                self.set_part(&OutputsHistory { lost: Some(*epoch), ..self.part() });
            }
            OutputsChange::Snapshot { epoch, snapshot, plan, unsaved } => {
                let mut history = self.judged_before(*epoch);
                let known = history.unsaved_from.filter(|(of, _)| of == epoch).and_then(|(_, from)| from);
                history.unsaved_from = Some((
                    *epoch,
                    (unsaved.kind == Unsaved::Files).then(|| known.unwrap_or(snapshot.sequence)),
                ));
                history.unsaved_files = UnsavedFile::bounded(&unsaved.files);
                history.learn_from(&unsaved.files);
                history.unsaved_logs =
                    history.unsaved_logs.max((unsaved.kind == Unsaved::Logs).then_some(*epoch));
                self.set_part(&history);
                let add = CheckpointChange::Add { epoch: *epoch, snapshot: *snapshot, plan: plan.clone() };
                self.files_apply(&FilesChange::Checkpoint(add))?;
            }
        }
        Ok(())
    }

    pub(crate) fn outputs_reflects(&self, change: &OutputsChange) -> bool {
        match change {
            OutputsChange::HandOver { epoch, .. } if self.files.collecting == Some(*epoch) => false,
            OutputsChange::HandOver { epoch, outputs, .. } if self.outputs_left_behind(*epoch) => {
                self.part::<OutputsHistory>().gap(*epoch).is_some_and(|gap| {
                    (Some(gap.kind), Some(&gap.why)) == (outputs.shortfall, outputs.note.as_ref())
                        && gap.left.as_ref().map(|(_, tree)| *tree) == outputs.left
                })
            }
            OutputsChange::HandOver { epoch, outputs, .. } => {
                !self.takes_outputs(*epoch) || outputs.shortfall == Some(Shortfall::Lost)
            }
            OutputsChange::GiveUp { epoch, .. } => self.files.collecting != Some(*epoch),
            OutputsChange::Snapshot { epoch, snapshot, .. } => {
                self.files.checkpointing.newest
                    == Some(CheckpointId { epoch: *epoch, sequence: snapshot.sequence })
            }
        }
    }

    fn hand_over(&mut self, epoch: Epoch, outputs: &AttemptOutputs, from: &Home, plan: &Plan) {
        let mut history = self.judged_before(epoch);
        let outputs = &history.judge_hidden(epoch, outputs);
        let is_all = self.state.is_final() && epoch == self.epoch && self.files.outputs().is_none();
        if epoch >= history.reported && outputs.tree.is_some() {
            history.unfinished_outputs = UnfinishedFile::bounded(&outputs.unfinished);
        }
        let is_plain = is_all && history == OutputsHistory::default() && outputs.note.is_none();
        self.files.collecting.take_if(|awaited| *awaited == epoch);
        if epoch >= history.reported {
            history.reported = epoch;
            self.files.outputs_note = outputs.note.as_deref().map(|note| words(note, NOTE_BYTES_MAX));
        }
        history.gaps.retain(|gap| gap.epoch > epoch || (gap.epoch < epoch && gap.kind != Shortfall::Absent));
        if outputs.shortfall == Some(Shortfall::Lost) && history.judged < epoch {
            // Whether the loss matters depends on the checkpoint from which the job goes on.
            history.lost = Some(epoch);
        } else {
            history.judged = history.judged.max(epoch);
            if let Some(kind) = outputs.shortfall {
                history.add_gap(epoch, kind, outputs.note.as_deref().unwrap_or_default());
                if let Some(gap) = history.gaps.last_mut() {
                    gap.left = outputs.left.map(|tree| (from.clone(), tree));
                    gap.only_kept = outputs.left_only_kept;
                }
            }
        }
        history.listed = self.listed_after(&history, epoch, outputs);
        if let Some(tree) = outputs.tree {
            for gap in history.gaps.iter_mut().filter(|gap| gap.epoch < epoch) {
                if gap.make_up(&outputs.written, &history.replaced) && epoch == history.reported {
                    self.files.outputs_note.get_or_insert_with(|| gap.why.clone());
                }
            }
            self.files.drop_outputs(epoch);
            self.files.add(Role::Outputs(epoch), tree, plan);
            // Older versions take the first tree of outputs for the result.
            let is_older = |stored: &StoredTree| matches!(stored.role, Role::Outputs(of) if of < epoch);
            if let Some(first) = self.files.trees.iter().position(is_older) {
                self.files.trees[first..].rotate_right(1);
            }
        }
        // Most jobs run once and lose nothing, and their records stay small.
        if !is_plain {
            self.set_part(&history);
            self.prune_outputs();
        }
    }

    /// What is known of each tree once an attempt has handed over.
    fn listed_after(
        &self,
        history: &OutputsHistory,
        epoch: Epoch,
        outputs: &AttemptOutputs,
    ) -> Vec<ListedOutputs> {
        let all = self.files.all_outputs();
        let has_tree = outputs.tree.is_some();
        let is_included = |of: Epoch| {
            let named =
                all.iter().any(|(own, stored)| *own == of && outputs.includes.contains(&stored.tree.id));
            of < epoch && (named || (has_tree && history.of(of).only_kept))
        };
        let others = all.iter().filter(|(of, _)| *of != epoch || !has_tree).map(|(of, _)| {
            let listed = history.of(*of);
            let included = is_included(*of) || listed.included_in.is_some_and(is_included);
            let before = listed.included_in.filter(|later| *later != epoch || !has_tree);
            ListedOutputs { included_in: before.max(included.then_some(epoch)), ..listed }
        });
        others
            .chain(has_tree.then_some(ListedOutputs {
                epoch,
                included_in: None,
                only_kept: outputs.only_kept,
            }))
            .collect()
    }

    /// Drops the trees that a durable one includes, and those for which the record has no room.
    pub(super) fn prune_outputs(&mut self) {
        let mut history: OutputsHistory = self.part();
        // A tree is replaced when the files that it left behind are stored, so nothing relies on it before that.
        let is_safe = |later: Epoch| {
            self.files.tree(Role::Outputs(later)).is_none_or(|stored| stored.durable)
                && !self.outputs_left_behind(later)
        };
        let mut dropped: Vec<ListedOutputs> =
            history.listed.extract_if(.., |listed| listed.included_in.is_some_and(is_safe)).collect();
        if history.listed.len() > TREES_MAX {
            let worth = |listed: &&ListedOutputs| {
                let durable =
                    self.files.tree(Role::Outputs(listed.epoch)).is_some_and(|stored| stored.durable);
                (listed.included_in.is_none(), durable, listed.epoch)
            };
            let newest = history.listed.iter().map(|listed| listed.epoch).max();
            // The tree's entry stays, so that `judged_before` finds out whether dropping it is a loss.
            dropped.extend(
                history.listed.iter().filter(|listed| Some(listed.epoch) != newest).min_by_key(worth),
            );
        }
        if !dropped.is_empty() {
            for listed in &dropped {
                self.files.drop_outputs(listed.epoch);
            }
            self.set_part(&history);
            self.set_part(&self.judged_before(Epoch(0)));
        }
    }
}

pub(super) fn not_handed_over(epoch: Epoch, cluster: &str) -> String {
    format!(
        "any outputs that attempt {epoch} wrote at {cluster} are missing, because they were never handed over"
    )
}
