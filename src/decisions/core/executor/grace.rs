//! Extends the grace periods of running attempts, so that this peer's absence does not destroy their work.
//!
//! An extension is on this disk first, then in the tenant's quota record, then in the job's record. Only then is the
//! supervisor told, so nobody ever waits for less time than the attempt may run.

use starling_base::{Instant, Span};
use starling_model::extension::Amendment;
use starling_model::feature::Feature;
use starling_model::{grace, pause};
use starling_protocol::api::{AttemptKey, Output};
use starling_protocol::data::DataCommand;
use starling_scheduler::placement::is_confined;

use super::{Attempt, Context, Executor, OpResult, Phase, Purpose, Quota, Task, Value};
use crate::quota::Lasting;

/// How many attempts one pass takes.
const PASS_MAX: usize = 64;
/// How soon an extension that the records do not hold yet is looked at again.
const AGAIN: Span = Span::millis(500);

/// What this run of the peer knows of an attempt's extension.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Extension {
    due: Instant,
    is_proposed: bool,
    /// What the job's record holds.
    pub(super) recorded: Option<Span>,
    /// The job has published a checkpoint that its spec does not mention.
    has_checkpoint: bool,
    cannot_pause: bool,
}

impl Extension {
    /// The attempt would be stopped at the end of a grace period that was chosen for a pause.
    pub(super) fn forgo_pause(&mut self) {
        if !std::mem::replace(&mut self.cannot_pause, true) {
            self.due = Instant::default();
        }
    }
}

impl Attempt {
    /// The grace period that the attempt should have by now.
    fn deserved_grace(&self, cx: &Context, default: Span) -> Span {
        let spec = &self.row.spec;
        if is_confined(spec, cx.view, &cx.cfg.name, cx.now.mono) {
            return Span::FOREVER;
        }
        let was_shortened = self.pauses() && default >= pause::GRACE_DEFAULT;
        let default = if was_shortened && self.extension.cannot_pause {
            default.max(pause::GRACE_WITHOUT_PAUSE)
        } else {
            default
        };
        let at_stake =
            self.started_at.filter(|_| spec.checkpoint.is_none() && !self.extension.has_checkpoint);
        at_stake.map_or(default, |since| {
            grace::earned(default, Span::millis(cx.now.wall.0.saturating_sub(since.0)))
        })
    }
}

impl Executor {
    /// Takes the next step for the attempts that are due. Called about once a second.
    pub fn extend_graces(&mut self, cx: &mut Context, quota: &Quota) {
        let is_due = |a: &Attempt| {
            a.phase == Phase::Running && !a.extension.is_proposed && a.extension.due <= cx.now.mono
        };
        let due = self.attempts.iter().filter(|(_, a)| is_due(a));
        let mut due: Vec<_> = due
            .filter_map(|(key, a)| Some((a.extension.due, *key, grace::default_of(&a.row.spec)?)))
            .collect();
        // A view without this peer is not loaded yet, and an older member could no longer read the record.
        if due.is_empty()
            || !cx.view.members.contains_key(&cx.cfg.name)
            || cx.view.members.values().any(|member| member.supports(Feature::Grace).is_no())
        {
            return;
        }
        due.sort_unstable();
        for (_, key, default) in due.into_iter().take(PASS_MAX) {
            self.extend_grace(cx, quota, key, default);
        }
    }

    fn extend_grace(&mut self, cx: &mut Context, quota: &Quota, key: AttemptKey, default: Span) {
        let Some(attempt) = self.attempts.get_mut(&key) else { return };
        let deserved = attempt.deserved_grace(cx, default).min(quota.extension_max(&attempt.row.spec.tenant));
        if deserved > attempt.row.grace.unwrap_or(default) {
            attempt.row.grace = Some(deserved);
            self.save(cx, key);
        }
        let Some(Attempt { row, extension, .. }) = self.attempts.get_mut(&key) else { return };
        extension.due = cx.now.mono + default.scale(1, 4);
        let Some(grace) = row.grace else { return };
        if extension.recorded == row.grace {
            // The backend may have failed to write it, or have withdrawn it while a node was unreachable.
            return cx.out.push(Output::Data(DataCommand::ExtendGrace { key, grace }));
        }
        extension.due = cx.now.mono + AGAIN;
        if quota.covers(&row.spec.tenant, &key, grace) {
            extension.is_proposed = true;
            let task = Task::Amend(Amendment::ExtendGrace { epoch: key.epoch, grace });
            cx.propose_in_order(&row.birth, task, Purpose::ExtendGrace(key, grace));
        }
    }

    pub fn on_grace_extended(&mut self, cx: &mut Context, key: AttemptKey, grace: Span, result: OpResult) {
        let Some(Attempt { extension, .. }) = self.attempts.get_mut(&key) else { return };
        (extension.is_proposed, extension.due) = (false, cx.now.mono + cx.cfg.renew_every);
        match result {
            OpResult::Value { value: Value::Job(record), refused: None } => {
                (extension.recorded, extension.has_checkpoint) = (Some(grace), record.checkpoint.is_some());
                cx.out.push(Output::Data(DataCommand::ExtendGrace { key, grace }));
            }
            OpResult::Value { .. } | OpResult::Forgotten => self.look_again(cx, key.job),
            _ => {}
        }
    }

    /// A tenant's attempts that may run for longer than anybody has asked.
    pub fn lasting(&self, tenant: &str) -> Lasting {
        let open =
            self.attempts.iter().filter(|(_, a)| a.phase != Phase::Closed && a.row.spec.tenant == tenant);
        open.filter_map(|(key, a)| {
            let amount = super::quota::amount_of(&self.sched.running().get(key)?.request, false);
            Some((*key, (a.row.grace?, amount)))
        })
        .collect()
    }
}
