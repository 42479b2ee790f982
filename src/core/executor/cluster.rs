//! Keeps the allocation table ("books") up to date on a cluster that Starling shares with other users. The cluster's own
//! scheduler reports the capacity, and the table is rebuilt from that report.

use std::collections::BTreeMap;

use starling_protocol::api::ClusterState;

use super::*;

impl Peer {
    /// What kept this cluster closed is over.
    pub(crate) fn cluster_opened(&mut self) {
        self.exec.report_dirty = true;
        self.queue_changed();
    }

    /// Makes the books anew: the nodes as they are now, what others hold, then what attempts and grants of this
    /// peer hold, where they really are.
    pub(super) fn cluster_changed(&mut self, state: ClusterState) {
        let ClusterState { nodes, others, placed, closed, waiting, gpu_sharing, repeats, degraded } = state;
        // A report with longer words, or with control characters, is no report.
        let closed = closed.map(|why| words(&why, WORDS_MAX));
        self.exec.report_dirty = true;
        self.exec.waiting_below = waiting;
        if self.exec.closed_below != closed {
            let text = closed.clone().unwrap_or_else(|| "its scheduler answers again".into());
            self.event("cluster.scheduler", None, text);
            self.exec.closed_below = closed;
        }
        if !nodes.is_empty() {
            self.cfg.nodes = nodes;
            let placed: BTreeMap<AttemptKey, Vec<u32>> = placed.into_iter().collect();
            self.exec.sched.describe(gpu_sharing, &repeats);
            self.exec.sched.renew(&self.cfg.nodes, &others, &placed);
            if !degraded.is_empty() {
                self.restrict_nodes(&[], &degraded);
            }
            for (key, attempt) in self.exec.attempts.iter_mut().filter(|(_, a)| a.phase != Phase::Closed) {
                if let Some(held) = self.exec.sched.running().get(key) {
                    attempt.row.shares.clone_from(&held.shares);
                }
            }
            self.with_keeping(crate::reservations::Keeping::repin);
        }
        self.queue_changed();
    }

    /// Keeps new attempts off these nodes, including those of gangs that are waiting already.
    pub(super) fn restrict_nodes(&mut self, cordoned: &[u32], degraded: &[u32]) {
        self.exec.sched.restrict(cordoned, degraded);
        self.exec.report_dirty = true;
        let gangs = self.exec.claims.iter().filter(|(_, waiting)| waiting.claim.nodes > 1);
        let queued = gangs.filter(|(job, waiting)| self.exec.sched.waits_for(&waiting.key(**job)));
        let requests: Vec<_> =
            queued.map(|(job, w)| (w.key(*job), self.request_of_claim(&w.claim, &w.terms))).collect();
        for (key, request) in requests {
            self.exec.sched.join(key, request, self.now.mono);
        }
    }

    /// Stops an attempt as a preemption does, so that its job resumes from a checkpoint and spends no retry.
    pub(super) fn evict(&mut self, key: AttemptKey, why: &str) {
        let runs = |attempt: &&mut Attempt| matches!(attempt.phase, Phase::Starting | Phase::Running);
        let Some(attempt) = self.exec.attempts.get_mut(&key).filter(runs) else { return };
        let why = words(why, WORDS_MAX);
        let drain =
            attempt.row.spec.requirements.replica.as_ref().map_or(Span::ZERO, |replica| replica.drain);
        attempt.row.preempted = Some(why.clone());
        self.event("attempt.evicted", Some(key.job), format!("epoch {} is stopped: {why}", key.epoch));
        self.save(key);
        self.stop_within(key, StopReason::Drain, self.exec.sched.config().notice + drain);
    }
}
