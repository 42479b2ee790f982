//! Chooses a job's next cluster while its attempt is still ending, and has that cluster prefetch the job's files.
//!
//! A lease's grace period or a preemption notice must run out anyway, so transfers during it cost no GPU time. The next
//! attempt is placed like any other, except that clusters with its files are preferred.

use starling_model::files::flow::{Class, Flow};
use starling_model::mesh::feature::Feature;
use starling_model::report::Liveness;
use starling_model::spec::Then;
use starling_protocol::api::{AttemptKey, Candidate};
use starling_protocol::objects::ObjectMessage;
use starling_protocol::prefetch::{Needs, PRESTAGE, Prestage, TreeFetch};
use starling_scheduler::placement::Pick;
use starling_scheduler::placement::affinity::{TIE_BREAK, checkpoint_advantage};

use super::requests::TAKE_SLACK;
use super::*;

const REPEAT_EVERY: Span = Span::secs(5);

/// The cluster that is prefetching files for the attempt after `epoch`.
#[derive(Debug)]
pub(super) struct Successor {
    cluster: PeerName,
    epoch: Epoch,
    sent_at: Instant,
}

impl Coordinator {
    /// Records that an attempt has been told to stop, and that its job will run again.
    pub fn on_notice(&mut self, cx: &Context, key: AttemptKey) {
        if let Some(awake) = self.jobs.get_mut(&key.job) {
            awake.under_notice = awake.under_notice.max(Some(key.epoch));
            self.drive_soon(cx, key.job);
        }
    }

    /// Whether the job will need a cluster soon, but cannot ask for one yet.
    fn is_leaving(&self, cx: &Context, job: &JobId, record: &JobRecord) -> bool {
        let under_notice = self.jobs.get(job).is_some_and(|awake| awake.under_notice == Some(record.epoch));
        let is_stopped = under_notice || record.moving.is_some();
        let Some(placement) = &record.placement else {
            return is_stopped && record.files.checkpointing.saving.is_some();
        };
        let policy = &record.spec.on_lost_contact;
        // A peer that merely restarts is back before a quarter of the grace period has passed.
        let is_overdue = |grace: Span| self.lease_age(placement, cx.now.mono) >= grace.scale(1, 4);
        let is_absent = cx.view.members.get(&placement.cluster).is_none_or(|m| m.liveness != Liveness::Alive);
        is_stopped || is_absent && policy.then == Then::Restart && policy.grace.is_some_and(is_overdue)
    }

    /// Asks the likely next cluster of a job that is about to leave its own to prefetch the job's files.
    pub(super) fn prestage(&mut self, cx: &mut Context, job: JobId, record: &JobRecord) {
        // Groups are placed together, and a service starts a replica's successor itself.
        let is_placed_alone = record.group_of.is_none() && record.spec.requirements.replica.is_none();
        if !is_placed_alone || record.cancel.is_some() || !self.is_leaving(cx, &job, record) {
            return;
        }
        let now = cx.now.mono;
        let before =
            self.successor(&job, record).map(|next| (next.cluster.clone(), next.sent_at + REPEAT_EVERY));
        if let Some((_, due)) = before.as_ref().filter(|(_, due)| *due > now) {
            return self.drive_at(job, *due);
        }
        if self.restarts.behind(&job).is_some() || message_for(cx.view, record).is_none() {
            return;
        }
        self.drive_at(job, now + REPEAT_EVERY);
        let mut picks = self.picks(cx, job, record, 256);
        let destination = record.moving.as_ref().map(|intent| &intent.to).or(self.room_held_at(&job));
        picks.retain(|pick| match destination {
            Some(to) => *to == pick.cluster,
            // Where no cluster has room, the job could end up anywhere, and the transfer would be wasted.
            None => pick.fits_now && record.cluster_of(record.epoch) != Some(&pick.cluster),
        });
        let kept =
            picks.iter().find(|pick| before.as_ref().is_some_and(|(cluster, _)| *cluster == pick.cluster));
        let Some(Pick { cluster, .. }) = kept.or(picks.first()).cloned() else { return };
        if cx.view.supports(&cluster, Feature::Prestaging).is_yes()
            && let Some(awake) = self.jobs.get_mut(&job)
        {
            send_prestage(cx, record, &cluster);
            awake.successor = Some(Successor { cluster, epoch: record.epoch, sent_at: now });
        }
    }

    fn successor(&self, job: &JobId, record: &JobRecord) -> Option<&Successor> {
        self.jobs.get(job)?.successor.as_ref().filter(|next| next.epoch == record.epoch)
    }

    /// Returns the bonus that a cluster gets for having the job's files. It is subtracted, as lower scores are better.
    fn advantage(&self, job: &JobId, record: &JobRecord, cluster: &PeerName) -> f64 {
        // The cluster that the job is leaving, or has just failed at, gets no preference.
        if record.cluster_of(record.epoch) == Some(cluster) {
            return 0.0;
        }
        let is_successor = self.successor(job, record).is_some_and(|next| next.cluster == *cluster);
        checkpoint_advantage(record, cluster) + if is_successor { TIE_BREAK } else { 0.0 }
    }

    /// Applies the bonus for having the job's files to the rows of a `why` report, and keeps them sorted.
    pub(super) fn note_staged(&self, record: &JobRecord, rows: &mut [Candidate]) {
        let job = record.id();
        for at in 0..rows.len() {
            let row = &mut rows[at];
            let advantage = self.advantage(&job, record, &row.cluster);
            if row.fits_now && advantage > 0.0 {
                row.terms.insert("files".into(), -advantage);
                row.score = row.score.map(|score| score - advantage);
                let place = rows[..at].partition_point(|other| other.score <= rows[at].score);
                rows[place..=at].rotate_right(1);
            }
        }
    }

    /// Moves a cluster to the front if it has room and the job's files, and is otherwise nearly as good as the best.
    pub(super) fn prefer_staged(&self, job: &JobId, record: &JobRecord, picks: &mut [Pick]) {
        let advantage = |pick: &Pick| self.advantage(job, record, &pick.cluster);
        let Some(best) = picks.first().map(|pick| pick.score) else { return };
        let open = picks.iter().enumerate().filter(|(_, pick)| pick.fits_now);
        let ahead =
            open.map(|(at, pick)| (at, pick.score - advantage(pick))).filter(|(_, score)| *score < best);
        if let Some((at, _)) = ahead.min_by(|a, b| a.1.total_cmp(&b.1)) {
            // With this lead, an earlier offer from another cluster waits for this one's answer.
            let leading = best - 2.0 * TAKE_SLACK;
            picks[at].score = leading;
            picks[at].soonest = leading;
            picks[..=at].rotate_right(1);
        }
    }
}

/// Asks a cluster to fetch the files of the job's next attempt.
pub(super) fn send_prestage(cx: &mut Context, record: &JobRecord, cluster: &PeerName) {
    if let Some(message) = message_for(cx.view, record) {
        let body = serde_json::json!(message);
        crate::objects::send(cx, cluster, ObjectMessage::Named { name: PRESTAGE.into(), body });
    }
}

/// Builds the prefetch request for the job's next attempt, or returns `None` if there is nothing to fetch.
fn message_for(view: &View, record: &JobRecord) -> Option<Prestage> {
    let spec = &record.spec;
    let fetch =
        |tree, from, part: &str| TreeFetch { tree, from, flow: Flow::of_job(Class::Start, spec, part) };
    let code = spec.code().map(|code| fetch(code.id, files::code_sources(view, record), "code"));
    let newest = record.files.checkpoints().rfind(|(_, stored)| !stored.out_of_reach(view));
    let checkpoint =
        newest.map(|(id, stored)| fetch(stored.tree.id, stored.witnesses(view), &format!("checkpoint {id}")));
    let needs = Needs::of(spec);
    (code.is_some() || checkpoint.is_some() || needs.is_some()).then(|| Prestage {
        job: record.id(),
        tenant: spec.tenant.clone(),
        needs,
        code,
        checkpoint,
    })
}
