//! Keeps requests out for the next attempt of a running job with `keep_queuing`, and turns the first room that is worth
//! it into a move.
//!
//! The requests preempt nothing, and no capacity is kept free or rented for them, because their room may be given back.

use std::collections::BTreeSet;

use starling_model::record::attempts::queuing::{self, PLACES_MAX, QueuingChange};
use starling_model::record::leases::pause;
use starling_model::report::Liveness;
use starling_protocol::api::AttemptKey;

use super::super::*;
use super::is_handing_over_files;

/// So many of the best clusters fetch each new checkpoint, once their room would be taken.
const PRESTAGED_MAX: usize = 2;
const PRESTAGE_EVERY: Span = Span::secs(5);

/// The wait for the attempt after `epoch`, until a cluster is chosen or the job can be placed like any other.
#[derive(Debug, Default)]
pub(in crate::jobs::coordinator) struct NextAttempt {
    epoch: Epoch,
    /// The clusters whose room came too early. They are asked again only when it would be taken.
    too_early: BTreeSet<PeerName>,
    prestage_at: Instant,
    /// When the record may next be told where the job waits.
    record_at: Instant,
}

/// Whether the next attempt at this cluster can only follow the present one.
fn follows_at(cx: &Context, record: &JobRecord, cluster: &PeerName) -> bool {
    record.cluster_of(record.epoch) == Some(cluster)
        && queuing::better_models(record, cx.view, cluster).is_none()
}

/// Whether the attempt should stop now for room at this cluster. One that is out of reach may have unsaved work.
fn is_worth_moving(cx: &Context, record: &JobRecord, to: &PeerName) -> bool {
    let source = record.placement.as_ref().and_then(|placement| cx.view.members.get(&placement.cluster));
    source.is_some_and(|member| member.liveness == Liveness::Alive)
        && !pause::is_paused(record)
        && queuing::is_worth_leaving(record, queuing::model_at(record, cx.view, to))
}

impl Coordinator {
    pub(in crate::jobs::coordinator) fn keep_queuing(
        &mut self,
        cx: &mut Context,
        quota: &Quota,
        job: JobId,
        record: &JobRecord,
    ) {
        let waits = queuing::outlook(record).is_some()
            && record.moving.is_none()
            && (record.placement.is_some() || is_handing_over_files(record))
            && self.superseded(cx, &job).is_none();
        let Some(awake) = self.jobs.get_mut(&job) else { return };
        let known = awake.next_attempt.take();
        if !waits {
            if known.is_some() {
                // The clusters that hold room then repeat their offers at once.
                for sent in awake.requests.values_mut() {
                    sent.every = Span::ZERO;
                }
            }
            return;
        }
        let epoch = record.epoch;
        let mut next = known.filter(|known| known.epoch == epoch).unwrap_or_default();
        next.epoch = epoch;
        if awake.requests.values().any(|sent| sent.epoch != epoch.next()) {
            self.withdraw_all(cx, job, record.cluster_of(epoch));
        }
        let wanted = if record.placement.is_some() {
            self.clusters_ahead(cx, record, &mut next)
        } else {
            // No allocation can be queued during the hand-over, so the job only keeps its places.
            self.places_of(&job)
        };
        self.send_requests(cx, quota, job, record, epoch.next(), &wanted);
        if record.placement.is_some() {
            self.give_permits(cx, job, record);
            self.record_places(cx, record, &mut next);
        }
        self.drive_at(job, self.requests_due(cx, &job).min(cx.now.mono + PRESTAGE_EVERY));
        self.jobs.entry(job).and_modify(|awake| awake.next_attempt = Some(next));
    }

    /// The clusters that have taken the job's request.
    fn places_of(&self, job: &JobId) -> Vec<PeerName> {
        let requests = self.requests(job).into_iter().flatten();
        let standing =
            requests.filter(|(_, sent)| sent.refused.is_none() && sent.ahead.is_some() && !sent.has_failed());
        standing.map(|(cluster, _)| cluster.clone()).collect()
    }

    /// Chooses the clusters to ask while the attempt runs, and has the likely ones fetch the job's files.
    fn clusters_ahead(
        &mut self,
        cx: &mut Context,
        record: &JobRecord,
        next: &mut NextAttempt,
    ) -> Vec<PeerName> {
        let job = record.id();
        let Some(outlook) = queuing::outlook(record) else { return Vec::new() };
        let own = record.cluster_of(record.epoch);
        let mut picks = self.picks(cx, job, record, 256);
        picks.sort_by_key(|pick| Some(&pick.cluster) != own);
        // Where nobody competes, the next attempt follows at once, and a move would only cost time.
        let may_wait_here = outlook.is_contended
            || own.is_none_or(|own| self.refused_lately(cx, &job, own))
            || picks.first().map(|pick| &pick.cluster) != own;
        let mut wanted = Vec::new();
        let mut likely = Vec::new();
        for pick in &picks {
            let cluster = &pick.cluster;
            if !queuing::is_allowed_at(cx.view, cluster) || self.refused_lately(cx, &job, cluster) {
                continue;
            }
            let is_better = queuing::model_at(record, cx.view, cluster).is_lt();
            let is_asked = self
                .requests(&job)
                .and_then(|all| all.get(cluster))
                .is_some_and(|sent| sent.refused.is_none());
            let is_wanted = if follows_at(cx, record, cluster) {
                outlook.has_limit
            } else if !(is_better || outlook.has_limit && may_wait_here) {
                false
            } else if is_worth_moving(cx, record, cluster) {
                likely.extend((Some(cluster) != own).then(|| cluster.clone()));
                true
            } else {
                // Room that comes at once would only be given back.
                is_asked || !pick.fits_now && !next.too_early.contains(cluster)
            };
            wanted.extend(is_wanted.then(|| cluster.clone()));
        }
        // A cluster whose scheduler is down for a while still has the job in its queue.
        for (cluster, sent) in self.requests(&job).into_iter().flatten() {
            if sent.is_queued() && !wanted.contains(cluster) {
                wanted.push(cluster.clone());
            }
        }
        wanted.truncate(PLACES_MAX);
        if next.prestage_at <= cx.now.mono && !likely.is_empty() {
            next.prestage_at = cx.now.mono + PRESTAGE_EVERY;
            for cluster in likely.iter().take(PRESTAGED_MAX) {
                prestaging::send_prestage(cx, record, cluster);
            }
        }
        wanted
    }

    /// Lets every peer say where the job waits.
    fn record_places(&self, cx: &mut Context, record: &JobRecord, next: &mut NextAttempt) {
        let places = self.places_of(&record.id());
        let is_answered = self
            .requests(&record.id())
            .into_iter()
            .flatten()
            .all(|(_, sent)| sent.ahead.is_some() || sent.refused.is_some());
        if is_answered && next.record_at <= cx.now.mono && places != queuing::waits_at(record) {
            next.record_at = cx.now.mono + REQUEST_EVERY;
            let change = Amendment::Queuing(record.epoch, QueuingChange::WaitsAt(places));
            cx.propose_in_order(&record.birth, Task::Amend(change), Purpose::CheckCopy);
        }
    }

    /// Moves the job to room that a cluster holds for its next attempt, or gives that room back. Returns false if the
    /// job does not keep queuing for this attempt.
    pub(super) fn on_room_ahead(&mut self, cx: &mut Context, from: &PeerName, key: AttemptKey) -> bool {
        let record = cx.acceptor.job_shared(&key.job).filter(|record| record.epoch.next() == key.epoch);
        let (Some(record), Some(awake)) = (record, self.jobs.get_mut(&key.job)) else { return false };
        let Some(next) = awake.next_attempt.as_mut().filter(|next| next.epoch == record.epoch) else {
            return false;
        };
        let Some(sent) = awake.requests.get_mut(from).filter(|sent| sent.refused.is_none()) else {
            return false;
        };
        sent.ahead = Some(0);
        sent.tries = 0;
        let is_running = record.placement.is_some();
        if record.moving.is_some() || is_running && follows_at(cx, &record, from) {
            // This copy of the record is about to be looked at, or to show the attempt's end.
            return true;
        }
        if !is_running && !is_handing_over_files(&record) {
            return false;
        }
        if !is_running || is_worth_moving(cx, &record, from) {
            let change =
                Amendment::Queuing(record.epoch, QueuingChange::ChangeOver(from.clone(), cx.now.wall));
            cx.propose_in_order(&record.birth, Task::Amend(change), Purpose::CheckCopy);
        } else {
            cx.count("rooms_too_early");
            next.too_early.insert(from.clone());
            awake.requests.remove(from);
            cx.send(from.clone(), Message::Withdraw { job: key.job, epoch: key.epoch }, false);
        }
        true
    }

    /// Says where the next attempt waits and how much the job has run, as a suffix for the summary of `why`.
    pub(super) fn why_queuing(&self, cx: &Context, record: &JobRecord) -> String {
        let job = record.id();
        let mut text = String::new();
        if queuing::is_ahead(record) && record.moving.is_none() {
            for cluster in self.places_of(&job) {
                let wait = self.requests(&job).and_then(|all| all.get(&cluster)?.allocation_text());
                let detail = wait.map(|wait| format!(" ({wait})")).unwrap_or_default();
                text += &format!("; its next attempt waits at {cluster}{detail}");
            }
        }
        if record.epoch.0 > 0
            && let Some(percent) = queuing::running_percent(record, cx.now.wall)
        {
            text += &format!("; it has run for {percent}% of its life");
        }
        text
    }
}
