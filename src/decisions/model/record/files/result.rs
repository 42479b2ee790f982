//! What a job's result consists of, and whether it is complete.

use std::path::Path;

use starling_base::{CompactSort, Epoch};

use super::assessment::Assessments;
use super::logs::LogsInRecord;
use super::notes::{self, NoteKind};
use super::outputs::{OutputsGap, OutputsHistory, not_handed_over};
use super::{Shortfall, new_files};
use crate::cause::{Cause, Remark};
use crate::files::{Role, StoredTree, TreeCopy};
use crate::record::extension::RecordPart;
use crate::record::leases::pause::WentOn;
use crate::record::resume::InheritedRemarks;
use crate::{AttemptSummary, JobRecord, JobSpec, Outcome};

/// Whether an ended job's result can be relied on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResultStatus {
    /// The result is still being stored.
    Pending,
    /// The result is stored, and nothing is missing.
    Complete,
    /// Something is missing, for this reason.
    Incomplete(String),
}

/// A tree, or a part of one, that belongs to a job's result.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResultLayer {
    /// The tree, and who has it.
    pub stored: StoredTree,
    /// The paths to take. If there are none, all are taken.
    pub only: Vec<String>,
    /// The paths to leave out.
    pub except: Vec<String>,
}

impl ResultLayer {
    /// Whether this entry of the tree belongs to the result.
    pub fn includes(&self, path: &Path) -> bool {
        let lies_in = |folders: &[String]| folders.iter().any(|folder| path.starts_with(folder));
        (self.only.is_empty() || lies_in(&self.only)) && !lies_in(&self.except)
    }
}

impl JobSpec {
    /// The paths that are both kept as the checkpoint and outputs.
    fn kept_outputs(&self) -> Vec<String> {
        let Some(files) = self.files.as_ref().filter(|files| files.has_outputs()) else { return Vec::new() };
        let kept = self.options().checkpoint_paths;
        if files.outputs.is_empty() || files.outputs.iter().any(|path| path == ".") {
            return kept;
        }
        let pairs = kept.iter().flat_map(|kept| files.outputs.iter().map(move |output| (kept, output)));
        let inner = |(a, b): (&String, &String)| Path::new(a).starts_with(b).then(|| a.clone());
        pairs.filter_map(|(kept, output)| inner((kept, output)).or_else(|| inner((output, kept)))).collect()
    }
}

impl JobRecord {
    /// Whether the job's result can be relied on.
    pub fn result_status(&self) -> ResultStatus {
        if !self.has_run_its_course()
            || (self.files.copying_outputs() && !new_files::were_left(self))
            || self.files.checkpointing.saving.is_some()
        {
            return ResultStatus::Pending;
        }
        self.result_problem().map_or(ResultStatus::Complete, ResultStatus::Incomplete)
    }

    /// Why the result is incomplete, as far as is known while it is still being stored.
    pub fn result_problem(&self) -> Option<String> {
        let gaps = self.gaps().into_iter().filter(|gap| self.spoils_result(gap));
        let reasons: Vec<String> =
            gaps.map(|gap| gap.why).chain(self.unstored_snapshot()).chain(self.cut_files()).collect();
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// Whether nothing is missing but files that their cluster is still trying to store.
    pub(crate) fn result_may_complete(&self) -> bool {
        let is_curable = |gap: &OutputsGap| gap.kind == Shortfall::LeftBehind || !self.spoils_result(gap);
        self.unstored_snapshot().is_none()
            && self.cut_files().is_none()
            && new_files::loss(self).is_none()
            && self.gaps().iter().all(is_curable)
    }

    /// What earlier attempts may have lost without making the result incomplete.
    pub fn result_remarks(&self) -> Vec<String> {
        let harmless = |gap: &OutputsGap| !self.spoils_result(gap) && gap.kind != Shortfall::Absent;
        let losses = self.gaps().into_iter().filter(harmless).map(|gap| gap.why);
        losses
            .chain(new_files::loss(self))
            .chain(self.doubtful_files())
            .chain(self.part::<InheritedRemarks>().0)
            .chain(self.lasting_remarks())
            .collect()
    }

    /// The warnings that also concern a job which goes on from this one's work.
    pub(crate) fn lasting_remarks(&self) -> impl Iterator<Item = String> {
        self.damage_in_place().into_iter().chain(self.disturbance_remarks()).chain(self.doubt_about_exit())
    }

    fn doubt_about_exit(&self) -> Option<String> {
        let note = self.attempts.last()?.note.as_ref()?;
        let doubt = note.split("; ").find(|part| Remark::MaybeUnfinished.is_in(part))?;
        Some(format!("{doubt}; check its log"))
    }

    /// Starling neither syncs nor restores the user's own storage, so it can only warn of a machine that went down.
    fn damage_in_place(&self) -> Option<String> {
        let mut places = Vec::new();
        if self.spec.code().is_none() {
            places.extend(self.spec.workdir.clone());
        }
        if self.spec.checkpointing().is_none() {
            let own = self.spec.checkpoint.iter().filter(|own| !own.path.is_empty());
            places.extend(own.map(|own| own.path.clone()));
        }
        places.extend(self.spec.requirements.volumes.iter().map(|name| format!("the volume {name}")));
        if places.is_empty() {
            return None;
        }
        let ended = |how: fn(&Outcome) -> bool| {
            self.started_attempts().rfind(|attempt| attempt.outcome.as_ref().is_some_and(how))
        };
        let cause = match ended(|outcome| Cause::NodeRebooted.stopped(outcome)) {
            Some(attempt) => format!("the machine of attempt {} went down while it ran, so", attempt.epoch),
            None => {
                let failed =
                    ended(|outcome| *outcome == Outcome::Lost || Cause::NodeFailure.stopped(outcome))?;
                format!("if the machine of attempt {} lost power,", failed.epoch)
            }
        };
        Some(format!(
            "{cause} the last files that it wrote in {} may be empty or cut short; check them, because Starling \
             does not restore them",
            places.join(" and ")
        ))
    }

    /// The trees (stored folders) that make up the result. Where they have the same path, a later one wins. A complete
    /// result has a single tree.
    pub fn result_layers(&self) -> Vec<ResultLayer> {
        let history = self.part::<OutputsHistory>();
        let kept = self.spec.kept_outputs();
        let newest = self.files.outputs().map(|stored| stored.role);
        let mut trees: Vec<(Epoch, StoredTree)> = Vec::new();
        for (epoch, stored) in self.files.all_outputs() {
            if history.of(epoch).is_needed() || Some(stored.role) == newest {
                trees.push((epoch, stored.clone()));
            }
        }
        trees.extend(history.gaps.iter().filter_map(|gap| Some((gap.epoch, left_behind(gap)?))));
        trees.compact_sort_by_key(|(epoch, _)| *epoch);
        let last = trees.last().map(|(epoch, _)| *epoch);
        let checkpoint = self.trusted_checkpoints().next().filter(|(id, _)| {
            // An attempt that has handed everything over may have emptied its folder on purpose.
            let is_whole = id.epoch > Epoch(0) && id.epoch <= history.reported && self.gaps().is_empty();
            !kept.is_empty() && (Some(id.epoch) > last || last == Some(Epoch(0))) && !is_whole
        });
        let layer = |(epoch, stored)| {
            let has_kept = Some(epoch) == last && checkpoint.is_none();
            ResultLayer { stored, only: Vec::new(), except: if has_kept { Vec::new() } else { kept.clone() } }
        };
        let saved = checkpoint.map(|(_, stored)| ResultLayer {
            stored: stored.clone(),
            only: kept.clone(),
            except: Vec::new(),
        });
        trees.into_iter().map(layer).chain(saved).chain(self.kept_beside_new_files()).collect()
    }

    /// Whether replicas should remind clusters of work on the result: a hand-over, copies, or an export.
    pub fn result_is_unsettled(&self) -> bool {
        let exporting =
            || self.next_export().is_some_and(|(stored, _)| matches!(stored.role, Role::Outputs(_)));
        self.files.copying_outputs()
            || (self.state.is_final() && (self.files.checkpointing.saving.is_some() || exporting()))
            || self.attempts_left_behind().next().is_some()
    }

    /// Makes a resumed job's result incomplete if the outputs that it inherits are.
    pub(crate) fn inherit_outputs_history(&mut self, old: &JobRecord) {
        let mut history = old.judged_before(old.epoch.next());
        old.add_unmerged(&mut history);
        let mut own = OutputsHistory { has_new_code: self.spec.code() != old.spec.code(), ..self.part() };
        own.unfinished_outputs = old.unfinished_outputs();
        let lasting =
            |gap: &&OutputsGap| old.has_outputs() && gap.kind != Shortfall::Absent && old.spoils_result(gap);
        for gap in history.gaps.iter().filter(lasting) {
            let why = format!("in job {}, {}", old.id().short(), gap.why);
            own.add_lost_files(Epoch(0), Shortfall::Dropped, &why, gap.files.clone());
        }
        self.set_part(&own);
    }

    /// Whether these outputs were inherited from a job with other code, and so must not replace this job's uploaded files.
    pub fn outputs_predate_code(&self, stored: &StoredTree) -> bool {
        stored.role == Role::Outputs(Epoch(0)) && self.part::<OutputsHistory>().has_new_code
    }

    /// Whether this attempt came as far as a save, which it left torn and which was therefore not stored.
    pub(crate) fn ended_during_a_save(&self, epoch: Epoch) -> bool {
        self.part::<OutputsHistory>().unstored_snapshot == Some(epoch)
            && self.files.checkpointing.note.as_deref().is_some_and(notes::blames_a_torn_save)
    }

    /// Notes that the job's checkpoint is older than this attempt's last save.
    pub(crate) fn note_unstored_snapshot(&mut self, epoch: Epoch) {
        if self.spec.checkpointing().is_some() {
            self.set_part(&OutputsHistory { unstored_snapshot: Some(epoch), ..self.part() });
        }
    }

    /// Whether `new` differs from this record only as it may after one [`OutputsChange`](crate::record::files::OutputsChange) or snapshot.
    pub fn differs_in_outputs_only(&self, new: &JobRecord) -> bool {
        let reported = self.files.collecting.is_some() && new.files.collecting.is_none();
        let noted = [OutputsHistory::KEY, Assessments::KEY, WentOn::KEY]
            .iter()
            .any(|key| self.ext.get(*key) != new.ext.get(*key));
        let mut same = JobRecord { files: new.files.clone(), version: new.version, ..self.clone() };
        same.losses_in_a_row = new.losses_in_a_row;
        same.set_part(&new.part::<OutputsHistory>());
        same.set_part(&new.part::<Assessments>());
        same.set_part(&new.part::<WentOn>());
        same.set_part(&new.part::<LogsInRecord>());
        let before = &self.files.checkpointing;
        let after = &new.files.checkpointing;
        (reported || noted || before.note != after.note && before.newest < after.newest) && same == *new
    }

    /// Whether no attempt follows. A task group cannot know that, so its success counts.
    pub(super) fn has_run_its_course(&self) -> bool {
        let succeeded = self.attempts.last().is_some_and(|last| last.outcome == Some(Outcome::Exited(0)));
        self.state.is_final() || (self.group_of.is_some() && succeeded)
    }

    /// Whether the job has succeeded, and the outputs of its last attempt have all that its last snapshot would have.
    fn outputs_hold_last_save(&self, last: &AttemptSummary) -> bool {
        let saved = self.spec.options().checkpoint_paths;
        let kept = self.spec.kept_outputs();
        last.outcome == Some(Outcome::Exited(0))
            && !saved.is_empty()
            && saved.iter().all(|path| kept.contains(path))
            && self.files.tree(Role::Outputs(last.epoch)).is_some()
            && !self.outputs_left_behind(last.epoch)
            && !self.ended_during_a_save(last.epoch)
    }

    fn unstored_snapshot(&self) -> Option<String> {
        let last = self.started_attempts().next_back().filter(|last| !self.outputs_hold_last_save(last))?;
        let epoch = last.epoch;
        let note = self.files.checkpointing.note.clone();
        let noted = self.part::<OutputsHistory>().unstored_snapshot == Some(epoch);
        note.filter(|note| NoteKind::of(note, epoch) == NoteKind::UnstoredSnapshot)
            .or_else(|| noted.then(|| format!("the last snapshot of attempt {epoch} was not stored")))
    }

    /// All that is missing from the outputs if the job ends now.
    fn gaps(&self) -> Vec<OutputsGap> {
        if !self.has_outputs() || self.groups.is_some() {
            return Vec::new();
        }
        let last = self.started_attempts().next_back();
        let mut history = self.judged_before(last.map_or(Epoch(0), |last| last.epoch));
        self.add_unmerged(&mut history);
        if let Some(last) = last.filter(|last| last.epoch > history.judged && last.outcome.is_some()) {
            let AttemptSummary { epoch, cluster, outcome, .. } = last;
            let note = self.files.outputs_note.as_ref();
            let has_tree = self.files.tree(Role::Outputs(*epoch)).is_some();
            let lost =
                format!("attempt {epoch} was lost at {cluster}, with the outputs that no checkpoint has");
            match (outcome, note) {
                _ if self.files.collecting == Some(*epoch) => {}
                _ if history.lost == Some(*epoch) => {
                    history.add_gap(*epoch, Shortfall::Lost, note.unwrap_or(&lost))
                }
                (Some(Outcome::Lost), _) if !has_tree => history.add_gap(*epoch, Shortfall::Lost, &lost),
                (_, Some(note)) if NoteKind::of(note, *epoch) != NoteKind::RanInPlace => {
                    history.add_gap(*epoch, Shortfall::Dropped, note);
                }
                (Some(Outcome::Stopped(_)), None) if !has_tree => {
                    history.add_gap(*epoch, Shortfall::Unknown, &not_handed_over(*epoch, cluster.as_str()));
                }
                _ => {}
            }
        }
        history.gaps
    }

    fn add_unmerged(&self, history: &mut OutputsHistory) {
        for (epoch, stored) in self.files.all_outputs().into_iter().rev().skip(1) {
            if history.of(epoch).is_needed() {
                let why = format!(
                    "the outputs up to attempt {epoch}, which were stored at {}, did not reach the later attempts",
                    stored.places()
                );
                history.add_gap(epoch, Shortfall::Lost, &why);
            }
        }
    }

    pub(super) fn goes_on_from_checkpoint(&self) -> bool {
        match self.spec.checkpointing() {
            Some(_) => self.files.checkpointing.newest.is_some(),
            None => self.spec.checkpoint.is_some(),
        }
    }

    /// A job that starts from the beginning writes its outputs again, so only its last attempt counts.
    fn spoils_result(&self, gap: &OutputsGap) -> bool {
        let is_last = self.started_attempts().next_back().is_none_or(|last| last.epoch <= gap.epoch);
        match gap.kind {
            Shortfall::Absent => is_last,
            Shortfall::Unknown => {
                is_last && self.spec.files.as_ref().is_some_and(|files| !files.outputs.is_empty())
            }
            Shortfall::LeftBehind if gap.only_kept => is_last,
            Shortfall::Lost | Shortfall::Dropped | Shortfall::LeftBehind => {
                is_last || self.goes_on_from_checkpoint()
            }
        }
    }
}

/// The files that an attempt's cluster could not store, as a tree with that one copy.
fn left_behind(gap: &OutputsGap) -> Option<StoredTree> {
    let (holder, tree) = gap.left.clone()?;
    Some(StoredTree {
        role: Role::Outputs(gap.epoch),
        tree,
        wanted: 1,
        target: 1,
        taken: None,
        durable: false,
        copies: vec![TreeCopy { number: 0, holder, confirmed: true, problem: None }],
        export: None,
    })
}
