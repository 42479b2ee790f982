//! Decides how an attempt ended, from its guards' reports and Slurm's reason for stopping them.

use starling_backend::files::Ended;
use starling_backend::guard::BY_SCHEDULER;
use starling_backend::hold::open;
use starling_base::Span;
use starling_host::clock;
use starling_model::Outcome;
use starling_protocol::api::AttemptKey;

use super::folders::{lives, may_run};
use super::{CANCEL_AFTER, Keeper, UNSEEN};
use crate::driver::{NativeJob, NativeState};

/// How long Slurm is waited for to say why it ended an attempt.
const WHY_PATIENCE: Span = Span::secs(60);

impl Keeper {
    /// A guard's word is final, unless Slurm made it end: then Slurm says why.
    pub(super) fn settle(&self, key: AttemptKey, ended: Ended) {
        if ended.outcome != Outcome::Stopped(BY_SCHEDULER.into()) {
            return self.close(key, ended);
        }
        let mut all = open(&self.live);
        let Some(live) = all.get_mut(&key) else { return };
        let since = live.asking_why.as_ref().map_or(clock::now(), |(at, _)| *at);
        live.asking_why = Some((since, ended.clone()));
        let late = clock::now().since(since) > WHY_PATIENCE;
        // Our own cancel is not somebody's wish.
        let tidied = live.tidied && live.hold.stop.is_none();
        // A list from before its end shows a queue that it has left since; that it is over stays so.
        let seen_at = live.seen_at;
        let native = live.seen.clone().filter(|n| n.state.is_over() || seen_at > since);
        // Whatever Slurm means to do with it under this number: its right to run is spent.
        let left =
            live.number().filter(|_| !native.as_ref().is_some_and(|n| n.state.is_over()) && !live.cancelled);
        let why = native.and_then(|n| why_ended(&n, tidied)).or(late.then_some(None));
        if why.is_some() && left.is_some() {
            live.cancel();
        }
        drop(all);
        let Some(why) = why else { return };
        if let Some(id) = left {
            self.cancel(key, id);
        }
        let outcome = why.unwrap_or(ended.outcome.clone());
        self.write_end(key, Ended { outcome, ..ended });
    }

    /// Looks into an attempt's folder.
    pub(crate) fn check(&self, key: AttemptKey) {
        let Some((parts, announced)) = open(&self.live).get(&key).map(|l| (l.kept.parts, l.announced)) else {
            return;
        };
        if !announced && let Ok(Some(started)) = self.started_file(key, parts) {
            self.started(key, if parts == 0 { "" } else { "node-0" }, started);
        }
        let whole = match self.dir(key).ended() {
            Ok(Some(ended)) => ended,
            Ok(None) => return,
            Err(error) => {
                return tracing::warn!(%key, trace = self.dir(key).trace(), %error, "cannot read an attempt's outcome");
            }
        };
        if parts == 0 {
            return self.settle(key, whole);
        }
        // The launcher is gone; every node's guard must be, too.
        let mut nodes: Vec<Ended> = Vec::new();
        for node in &self.node_dirs(key, parts) {
            match node.ended() {
                Ok(Some(ended)) => nodes.push(ended),
                _ if !may_run(node) => {}
                _ => {
                    // Slurm ends what is left, and its word that it did counts.
                    let mut all = open(&self.live);
                    let Some(live) = all.get_mut(&key) else { return };
                    let state = live.seen.as_ref().map(|n| n.state);
                    let lives = lives(node);
                    let failed = state == Some(NativeState::NodeFail);
                    if lives == Some(true) || failed || !state.is_some_and(NativeState::is_over) {
                        let late = clock::now().since(live.since) > CANCEL_AFTER;
                        let left = live.number().filter(|_| late && !live.cancelled);
                        if left.is_some() {
                            live.cancel();
                        }
                        drop(all);
                        if let Some(id) = left {
                            self.cancel(key, id);
                        }
                        if failed && lives != Some(true) {
                            self.fence(key, "its node failed");
                        }
                        return;
                    }
                    if lives.is_none() {
                        drop(all);
                        return self.fence(key, UNSEEN);
                    }
                }
            }
        }
        let ended = gang_outcome(whole, &nodes);
        self.settle(key, ended);
    }
}

/// Why Slurm told an attempt's guard to end, as the attempt's batch job shows it: none where it does not yet, an
/// inner none where it never will. A batch job that waits, or ended in its own way after it was started again, was
/// requeued: its second guard found the right to run taken.
pub(super) fn why_ended(job: &NativeJob, tidied: bool) -> Option<Option<Outcome>> {
    let requeued = Outcome::Stopped("requeued by Slurm".into());
    match job.state {
        NativeState::Pending => Some(Some(requeued)),
        NativeState::Active | NativeState::Other => None,
        NativeState::Cancelled if tidied => Some((job.restarts > 0).then_some(requeued)),
        _ => Some(slurm_outcome(job).or((job.restarts > 0).then_some(requeued))),
    }
}

/// How Slurm says that an attempt ended which its guard could not report. None where the guard must have died.
pub fn slurm_outcome(job: &NativeJob) -> Option<Outcome> {
    match job.state {
        NativeState::Timeout => Some(Outcome::TimedOut),
        NativeState::Cancelled => Some(Outcome::Cancelled),
        NativeState::Preempted => Some(Outcome::Stopped("preempted by Slurm".into())),
        NativeState::NodeFail => Some(Outcome::Stopped("its node failed".into())),
        NativeState::OutOfMemory => Some(Outcome::Signaled(9)),
        _ => None,
    }
}

/// The first node that failed decides for all; a stop of the whole counts as such.
pub(super) fn gang_outcome(whole: Ended, nodes: &[Ended]) -> Ended {
    let by_itself = |e: &&Ended| {
        matches!(&e.outcome, Outcome::Signaled(_) | Outcome::NotStarted(_))
            || matches!(&e.outcome, Outcome::Exited(code) if *code != 0)
    };
    let started_at = nodes.iter().filter_map(|e| e.started_at).min();
    let whole_stopped = matches!(whole.outcome, Outcome::Cancelled | Outcome::TimedOut | Outcome::Stopped(_));
    let told = nodes.iter().find(|e| {
        matches!(&e.outcome, Outcome::Cancelled | Outcome::TimedOut)
            || matches!(&e.outcome, Outcome::Stopped(why) if why != BY_SCHEDULER)
    });
    let outcome = match (whole_stopped, nodes.iter().filter(by_itself).min_by_key(|e| e.at), told) {
        (true, ..) => whole.outcome.clone(),
        (false, Some(first), _) => first.outcome.clone(),
        (false, None, Some(told)) => told.outcome.clone(),
        (false, None, None) => whole.outcome.clone(),
    };
    Ended { outcome, started_at: started_at.or(whole.started_at), ..whole }
}
