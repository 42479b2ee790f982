//! The rules by which a running job with `keep_queuing` waits for its next attempt, and changes over to it.
//!
//! The attempt's cluster writes an [`Outlook`] into the record, because only it knows the real time limit and the GPU
//! model, and only its clock can measure the run. The coordinator queues by that outlook. A changeover is an ordinary
//! move, which is written once its target holds room.

use std::cmp::Ordering;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_base::{Epoch, PeerName, Span, WallTime};

use super::continuation::run_time;
use crate::cause::Remark;
use crate::record::extension::{Amendment, RecordPart};
use crate::record::{ATTEMPTS_KEPT, MoveIntent, Refused};
use crate::report::{View, labels};
use crate::resources::gpu;
use crate::{JobRecord, JobSpec};

/// The least run before a move, for a job that states none.
pub const SHORTEST_RUN: Span = Span::secs(600);
/// The most clusters at which a next attempt waits.
pub const PLACES_MAX: usize = 16;

/// How far an attempt has come, which decides what is worth leaving it for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Stage {
    /// The attempt has not had its shortest run yet.
    Young,
    /// The attempt may leave for a better GPU model.
    Settled,
    /// Half of its time is over too, so an equal model will do.
    Late,
    /// The time limit is so close that any room will do.
    Closing,
}

impl Stage {
    /// The stage of an attempt that has run for `ran`, and is stopped after `limit`.
    pub fn after(ran: Span, limit: Option<Span>, shortest_run: Span) -> Self {
        let lead = |limit: Span| limit.scale(1, 10).clamp(Span::secs(10), Span::secs(300));
        if limit.is_some_and(|limit| ran >= limit.scale(1, 2).max(limit - lead(limit))) {
            Self::Closing
        } else if ran < shortest_run {
            Self::Young
        } else if limit.is_some_and(|limit| ran >= limit.scale(1, 2)) {
            Self::Late
        } else {
            Self::Settled
        }
    }
}

/// What an attempt's cluster says about the reasons to look for a next attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outlook {
    /// How far the attempt has come.
    pub stage: Stage,
    /// Whether a time limit will stop the attempt, after which the job goes on.
    pub has_limit: bool,
    /// The position of the attempt's GPU model in the job's list.
    pub choice: usize,
    /// Whether others compete for the cluster, so that the next attempt may have to wait there.
    pub is_contended: bool,
}

/// A change to what the record says about the next attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum QueuingChange {
    /// The attempt's cluster has a new outlook, or sees no reason to queue.
    Outlook(Option<Outlook>),
    /// The next attempt waits at these clusters.
    WaitsAt(Vec<PeerName>),
    /// The job moves to this cluster, which holds room for it.
    ChangeOver(PeerName, WallTime),
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Queuing {
    /// The attempt that `outlook` and `waits_at` are about.
    epoch: Epoch,
    #[serde(skip_serializing_if = "Option::is_none")]
    outlook: Option<Outlook>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    waits_at: Vec<PeerName>,
    /// The run time of the attempts that the record no longer lists.
    #[serde(skip_serializing_if = "crate::is_default")]
    unlisted_run: Span,
}

impl RecordPart for Queuing {
    const KEY: &'static str = "queuing";
}

fn current(record: &JobRecord) -> Queuing {
    let stored: Queuing = record.part();
    if stored.epoch == record.epoch {
        stored
    } else {
        Queuing { epoch: record.epoch, unlisted_run: stored.unlisted_run, ..Queuing::default() }
    }
}

/// The outlook of the newest attempt, unless the job has been cancelled, held or moved for another reason.
pub fn outlook(record: &JobRecord) -> Option<Outlook> {
    let goes_on = record.cancel.is_none() && record.held.is_none() && !record.state.is_final();
    if goes_on && (record.moving.is_none() || is_changing_over(record)) {
        current(record).outlook
    } else {
        None
    }
}

/// Whether the job's requests are for an attempt that must wait until the present one has ended.
pub fn is_ahead(record: &JobRecord) -> bool {
    record.placement.is_some() && outlook(record).is_some()
}

/// Whether the job's move is one that it has made by itself.
pub fn is_changing_over(record: &JobRecord) -> bool {
    record.moving.as_ref().is_some_and(|intent| Remark::MovedToKeepQueuing.is_in(&intent.by))
}

/// The clusters at which the next attempt of a running job waits.
pub fn waits_at(record: &JobRecord) -> Vec<PeerName> {
    if is_ahead(record) { current(record).waits_at } else { Vec::new() }
}

/// Whether a cluster's operator lets jobs keep queuing there.
pub fn is_allowed_at(view: &View, cluster: &PeerName) -> bool {
    let capacity = view.members.get(cluster).and_then(|member| member.report.as_ref()?.capacity.as_ref());
    capacity.is_some_and(labels::allows_keep_queuing)
}

/// The position of a GPU model in the job's list, if the job accepts it.
pub fn choice_of(spec: &JobSpec, model: &str) -> Option<usize> {
    spec.resources.gpu.iter().position(|wanted| gpu::matches(wanted, model))
}

/// The best and the worst choice among the models of which a cluster has enough for the job.
fn choices_at(spec: &JobSpec, view: &View, cluster: &PeerName) -> Option<(usize, usize)> {
    let queue = view.members.get(cluster)?.report.as_ref()?.queue.as_ref()?;
    let enough = queue.gpus_total.iter().filter(|(_, gpus)| u64::from(**gpus) >= spec.gpus_total());
    let choices = enough.filter_map(|(model, _)| choice_of(spec, model));
    choices.clone().min().zip(choices.max())
}

/// The models to ask for at a cluster that has better ones than the attempt's, and others too. Any will do once the
/// time limit comes near.
pub fn better_models<'a>(record: &'a JobRecord, view: &View, cluster: &PeerName) -> Option<&'a [String]> {
    let Outlook { stage, choice, .. } = outlook(record)?;
    let (best, worst) = choices_at(&record.spec, view, cluster)?;
    if record.placement.is_none() || stage >= Stage::Late || best >= choice || worst < choice {
        return None;
    }
    record.spec.resources.gpu.get(..choice)
}

/// Compares the model that the next attempt would get at a cluster with the present one. Less is better.
pub fn model_at(record: &JobRecord, view: &View, cluster: &PeerName) -> Ordering {
    let Some((outlook, (best, worst))) = outlook(record).zip(choices_at(&record.spec, view, cluster)) else {
        return Ordering::Equal;
    };
    if worst < outlook.choice || better_models(record, view, cluster).is_some() {
        Ordering::Less
    } else if best > outlook.choice {
        Ordering::Greater
    } else {
        Ordering::Equal
    }
}

/// Whether the attempt should stop now for room with such a model.
///
/// An attempt leaves early only after it has saved. Just before its limit it is enough that the one before it has, so
/// no two attempts in a row leave without progress. A job that has never saved stays, because it may not save at all.
pub fn is_worth_leaving(record: &JobRecord, model: Ordering) -> bool {
    let Some(saved) = record.last_to_save() else { return false };
    outlook(record).is_some_and(|outlook| match outlook.stage {
        Stage::Young => false,
        Stage::Settled => saved == record.epoch && model.is_lt(),
        Stage::Late => saved == record.epoch && model.is_le(),
        Stage::Closing => saved.next() >= record.epoch,
    })
}

/// The waiting job as which the next attempt queues at this cluster, while the present one runs.
pub fn as_if_waiting_at(record: &JobRecord, view: &View, cluster: &PeerName) -> Option<JobRecord> {
    if !is_ahead(record) {
        return None;
    }
    let mut waiting = record.as_if_stopped();
    if let Some(models) = better_models(record, view, cluster) {
        Arc::make_mut(&mut waiting.spec).resources.gpu = models.to_vec();
    }
    Some(waiting)
}

/// The percentage of its life for which a job with `keep_queuing` has been running.
pub fn running_percent(record: &JobRecord, now: WallTime) -> Option<u8> {
    if !record.spec.options().keep_queuing || record.array.is_some() {
        return None;
    }
    let mut ran = current(record).unlisted_run;
    for attempt in record.attempts.iter() {
        let so_far = attempt.started_at.map(|at| Span::millis(now.0.saturating_sub(at.0)));
        ran += run_time(attempt).or(so_far).unwrap_or_default();
    }
    let life = record.finished_at.unwrap_or(now).0.saturating_sub(record.submitted_at.0);
    // The clusters' clocks may differ.
    u8::try_from((ran.as_millis().saturating_mul(100) / life.max(1)).min(100)).ok()
}

/// The changes of which one may have led to this record.
fn changes_to(new: &JobRecord) -> Vec<QueuingChange> {
    let Queuing { outlook, waits_at, .. } = current(new);
    let mut changes = vec![QueuingChange::Outlook(outlook), QueuingChange::WaitsAt(waits_at)];
    changes.extend(new.moving.clone().map(|intent| QueuingChange::ChangeOver(intent.to, intent.at)));
    changes
}

/// Whether one [`QueuingChange`] leads from the old record to the new one.
pub(crate) fn follows(old: &JobRecord, new: &JobRecord) -> bool {
    changes_to(new)
        .into_iter()
        .any(|change| old.amend(&Amendment::Queuing(old.epoch, change)).as_ref() == Ok(new))
}

impl JobRecord {
    pub(crate) fn change_queuing(&mut self, epoch: Epoch, change: &QueuingChange) -> Result<(), Refused> {
        if self.epoch != epoch || self.state.is_final() || !self.spec.options().keep_queuing {
            return Err(Refused::Stale(epoch));
        }
        let mut queuing = current(self);
        match change {
            QueuingChange::Outlook(outlook) => queuing.outlook = *outlook,
            QueuingChange::WaitsAt(clusters) => {
                queuing.waits_at = clusters.iter().take(PLACES_MAX).cloned().collect();
            }
            QueuingChange::ChangeOver(to, at) => {
                // The job may have been tied to its cluster since it queued.
                let named = &self.spec.placement.clusters;
                let may_go = named.is_empty() || named.contains(to);
                if !may_go || self.moving.is_some() || outlook(self).is_none() {
                    return Err(Refused::Stale(epoch));
                }
                let by = Remark::MovedToKeepQueuing.words().into();
                self.moving = Some(MoveIntent { to: to.clone(), by, at: *at });
            }
        }
        self.set_part(&queuing);
        Ok(())
    }

    pub(crate) fn has_queuing_change(&self, epoch: Epoch, change: &QueuingChange) -> bool {
        self.epoch == epoch && changes_to(self).contains(change)
    }

    /// Keeps the run time of the attempt that the next placement drops from the list.
    pub(crate) fn keep_unlisted_run(&mut self) {
        if self.attempts.len() == ATTEMPTS_KEPT && self.spec.options().keep_queuing {
            let mut queuing: Queuing = self.part();
            queuing.unlisted_run += self.attempts.first().and_then(run_time).unwrap_or_default();
            self.set_part(&queuing);
        }
    }
}
