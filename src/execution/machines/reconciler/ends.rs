//! Gives up the ranks whose leases have expired, closes the attempts whose ranks have all ended, and drains machines
//! that are leaving.

use starling_backend::remote::RemoteAttempts;
use starling_base::{CompactCollect, Instant, Span, WallTime, lock};
use starling_local::is_inferred;
use starling_model::Outcome;
use starling_model::record::leases::pause;
use starling_os::clock;
use starling_protocol::BackendEvent;
use starling_protocol::api::{AttemptKey, StopReason};
use starling_supervisor::attempts::folder::Ended;
use starling_supervisor::files::workspace::new_files;
use starling_supervisor::guard::logs;
use starling_supervisor::leases::extension;

use super::{AttemptReconciler, ReconcilerState, log_failure};
use crate::attempt::{RankEnd, RankPlace, TrackedAttempt};
use crate::nodes::Nodes;
use crate::rentals::RentalStage;

/// How long an attempt's end waits for an agent to send the rest of a log.
const LOGS_WITHIN: Span = Span::secs(60);
/// How long an attempt's end waits for the logs instead, if it has succeeded while all its agents are away. The long
/// wait is harmless: no further attempt waits for the end, and no job waits for its GPUs.
const RESULT_WITHIN: Span = Span::secs(6 * 3_600);
/// How often the core (the peer's scheduling logic) is told again that an attempt is unreachable.
const REPEAT_EVERY: Span = Span::secs(10);

impl AttemptReconciler {
    /// Reconciles every attempt and machine, which includes everything that depends on a timeout.
    pub fn reconcile(&self) {
        let state = &mut *lock(&self.state);
        state.allow_for_pause();
        // Jobs that leave a machine must not be sent back to it.
        state.nodes.remember_down();
        state.nodes.publish(&self.out);
        for key in Vec::from_iter(state.attempts.keys().copied()) {
            self.reconcile_attempt(state, key, false);
        }
        self.drain(state);
    }

    /// Whether silent machines may still bring back the attempt, its result or its last checkpoint.
    fn is_worth_keeping(&self, key: AttemptKey, attempt: &TrackedAttempt) -> bool {
        // The core grants an unlimited grace period when no other cluster could run the job.
        let is_confined = || extension::read(&self.dir(key)).is_ok_and(|g| g == Some(Span::FOREVER));
        attempt.may_go_on() && (pause::limit(&attempt.stored.work.spec).is_some() || is_confined())
    }

    /// Gives up the ranks whose leases have expired, reports whether the attempt is unreachable, and closes it if it is
    /// over. `is_confirmed` says that an operator has confirmed the attempt's end.
    pub fn reconcile_attempt(&self, state: &mut ReconcilerState, key: AttemptKey, is_confirmed: bool) {
        state.allow_for_pause();
        let ReconcilerState { nodes, attempts, .. } = &mut *state;
        let now = clock::now();
        let Some(attempt) = attempts.get_mut(&key).filter(|attempt| !attempt.is_closed) else { return };
        let machines = attempt.stored.places.iter().map(|place| &place.machine);
        attempt.hung = machines.filter(|id| nodes.disk_hangs(id)).cloned().compact_collect();
        if attempt.begun.is_none() {
            let down = attempt.places().find(|(_, place)| nodes.is_down(&place.machine));
            if let Some(why) = down.map(|(rank, _)| attempt.why_lost(rank)) {
                self.close_unstarted(state, key, Outcome::Refused(why));
            }
            return;
        }
        let is_kept = attempt.unreachable(now).is_some() && self.is_worth_keeping(key, attempt);
        let waits = is_kept && (now >= attempt.replaceable_until || nodes.may_be_booting(attempt));
        let is_cancelled = attempt.lease.stop.is_some_and(|(stop, _)| stop.reason == StopReason::Cancel);
        let lost = if waits {
            Vec::new()
        } else {
            attempt.lost(self.config.leeway, is_confirmed || is_cancelled, now)
        };
        for rank in lost {
            let why = attempt.why_lost(rank);
            let silence = now.since(attempt.answered[rank as usize]);
            if attempt.stored.work.spec.on_lost_contact.grace.is_none() {
                self.note(key, attempt, Some(&format!("it may still be running: {why}")));
            }
            // The rank's end is dated at the last sign of life, so that the wait is not billed.
            let started_at = self.dir(key).started().ok().flatten().map(|started| started.at);
            let at = WallTime(clock::wall().0.saturating_sub(silence.as_millis()))
                .max(started_at.unwrap_or_default());
            let ended = Ended { outcome: Outcome::Stopped(why), started_at, at, output_lost: 0 };
            nodes.note_lost_rank(&attempt.stored.places[rank as usize].node, now);
            self.rank_ended(nodes, key, attempt, RankEnd { rank, ended, is_lost: true, stop: None });
        }
        let mut unreachable = attempt.unreachable(now);
        if is_kept && let Some(state) = &mut unreachable {
            state.why += pause::AWAITS_NODE;
        }
        let is_news = match attempt.unreachable_at {
            None => unreachable.is_some(),
            Some(reported_at) => unreachable.is_none() || now >= reported_at + REPEAT_EVERY,
        };
        if is_news {
            attempt.unreachable_at = unreachable.as_ref().map(|_| now);
            self.out.say(BackendEvent::Unreachable { key, state: unreachable });
        }
        self.close(nodes, key, attempt, now);
    }

    /// Records and reports an attempt's end, once all its ranks have ended and their logs have arrived.
    fn close(&self, nodes: &Nodes, key: AttemptKey, attempt: &mut TrackedAttempt, now: Instant) {
        let Some(ended) = attempt.result() else { return };
        let is_away = attempt.places().all(|(_, place)| !nodes.is_answering(&place.machine));
        if is_away && ended.outcome == Outcome::Exited(0) && attempt.lease.stop.is_none() {
            let ended_at = attempt.answered.iter().max().map_or(now, |at| *at);
            attempt.closing_since = Some(now.min(ended_at + RESULT_WITHIN));
            self.note(
                key,
                attempt,
                Some(&"its program has succeeded, but the peer had no contact with its node's agent at that time".into()),
            );
        }
        let is_late = now.since(*attempt.closing_since.get_or_insert(now)) >= LOGS_WITHIN;
        let unsent: Vec<_> =
            attempt.places().filter(|(rank, _)| !attempt.reports[*rank as usize].has_sent_logs).collect();
        if !is_late && unsent.iter().any(|(rank, _)| nodes.may_send(attempt, *rank)) {
            return;
        }
        if let Some(verdict) = attempt.verdict_on_leader() {
            verdict.keep_doubt(&self.dir(key));
        }
        if attempt.stored.work.transfers.as_ref().is_some_and(|files| files.keeps_new_files) {
            for (rank, _) in
                attempt.places().filter(|(rank, _)| attempt.reports[*rank as usize].has_new_files)
            {
                log_failure(key, "note a rank's new files", new_files::note_announced(&self.dir(key), rank));
            }
        }
        // After a failure, the next round of reconciliation tries again.
        if log_failure(key, "record how an attempt ended", self.dir(key).write_ended(&ended)) {
            for (rank, RankPlace { node, .. }) in unsent {
                let marker = format!(
                    "\n[starling: this log may lack its end, because node {node} did not send it in time]\n"
                );
                self.log_file(key, rank, "err").write(marker.as_bytes());
            }
            // An agent sends what its disk has, which after a power cut is less than the job wrote.
            let folder = self.dir(key).logs();
            for RankEnd { rank, ended, is_lost, .. } in &attempt.stored.ends {
                if attempt.reports[*rank as usize].has_sent_logs && (*is_lost || is_inferred(&ended.outcome))
                {
                    logs::mark_incomplete(&folder, *rank, "its node or its supervisor went down");
                }
            }
            logs::sync(&folder);
            attempt.is_closed = true;
            self.report_end(key, ended);
        }
    }

    /// Moves the jobs of the machines that are leaving, and removes each machine once it has handed everything over.
    fn drain(&self, ReconcilerState { nodes, attempts, by_machine, .. }: &mut ReconcilerState) {
        let mut empty = Vec::new();
        for (id, machine) in nodes.fleet.machines.iter().filter(|(_, machine)| machine.is_leaving) {
            // Stopping a rented machine deletes its disk, so it keeps running while it has files that the peer lacks.
            let mut is_needed = nodes.files_on(id) != (false, false);
            let has_vanished =
                nodes.fleet.rentals.get(&machine.name).is_some_and(|own| own.stage == RentalStage::Vanished);
            for key in by_machine.get(id).into_iter().flatten() {
                let Some(attempt) = attempts.get_mut(key) else { continue };
                if has_vanished {
                    attempt.vanished.insert(id.clone());
                }
                if !attempt.is_closed
                    && attempt.lease.stop.is_none()
                    && attempt.ranks_on(id).any(|rank| attempt.end(rank).is_none())
                {
                    let why = if has_vanished {
                        format!("its node {} no longer exists", machine.name)
                    } else if machine.is_revoked {
                        format!("its node {} was removed by force", machine.name)
                    } else {
                        format!("drain of node {}, which is leaving", machine.name)
                    };
                    self.out.say(BackendEvent::Evict { key: *key, why });
                }
                is_needed |= !attempt.is_closed
                    || attempt.ranks_on(id).any(|rank| nodes.may_send_files(attempt, rank));
            }
            if !is_needed {
                empty.push(id.clone());
            }
        }
        for id in &empty {
            nodes.remove(id);
        }
    }
}
