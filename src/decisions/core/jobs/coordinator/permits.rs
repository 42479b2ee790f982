//! Chooses the clusters in whose own queues (such as Slurm's) a job waits, and leaves out those that have refused it.
//!
//! A cluster with a scheduler of its own answers a placement request by asking for a permit to submit an allocation. It
//! offers capacity only once its own scheduler has started that allocation.

use starling_model::JobSpec;
use starling_model::cause::Cause;
use starling_model::files::staging::{Part, PartState};
use starling_model::record::extension::Amendment;
use starling_model::spec::sbatch;
use starling_protocol::allocation::PERMIT;
use starling_protocol::api::AttemptKey;
use starling_protocol::objects::ObjectMessage;
use starling_scheduler::placement::{Ask, is_confined_to};

use super::offers::PATIENCE_FOR_BETTER;
use super::requests::SentRequest;
use super::*;

/// At first a job waits in this many queues. A further cluster gets a permit only when it seems to have room.
const QUEUES_AT_FIRST: usize = 3;
/// After this long, a job waits in every queue that asks for a permit.
const EVERYWHERE_AFTER: Span = Span::secs(120);

impl SentRequest {
    fn open_allocation(&self) -> Option<&Part> {
        self.allocation.as_ref().filter(|part| self.refused.is_none() && part.state != PartState::Fails)
    }

    pub fn wants_permit(&self) -> bool {
        self.open_allocation().is_some_and(|part| part.from.is_none())
    }

    /// Whether the job has a place in the cluster's own queue.
    pub fn is_queued(&self) -> bool {
        self.open_allocation().is_some_and(|part| part.from.is_some())
    }

    /// Whether the cluster's own scheduler has refused the job, or ended its allocation.
    pub fn has_failed(&self) -> bool {
        self.allocation.as_ref().is_some_and(|part| {
            part.state == PartState::Fails && Cause::of_start(&part.note) != Some(Cause::NeedsRoom)
        })
    }

    /// Whether the cluster seems to have room, so that its allocation should start within seconds.
    pub fn starts_promptly(&self) -> bool {
        self.open_allocation().is_some_and(|part| part.state == PartState::Comes)
    }

    /// Describes the allocation to a user.
    pub fn allocation_text(&self) -> Option<String> {
        let Part { name, state, note, .. } = self.allocation.as_ref()?;
        if self.wants_permit() {
            return None;
        }
        Some(if *state == PartState::Fails {
            format!("it could not wait {name}: {note}")
        } else if note.is_empty() {
            format!("it is about to wait {name}")
        } else {
            format!("it waits {name}: {note}")
        })
    }
}

fn send_permit(cx: &mut Context, cluster: &PeerName, key: AttemptKey) {
    crate::objects::send(
        cx,
        cluster,
        ObjectMessage::Named { name: PERMIT.into(), body: serde_json::json!(key) },
    );
}

/// Whether the job has failed to start, through its own fault, at every cluster that suits it.
pub(super) fn is_hopeless(cx: &Context, record: &JobRecord) -> bool {
    let tried: Vec<&PeerName> = record.hopeless_clusters().collect();
    !tried.is_empty()
        && record.moving.is_none()
        && !cx.view.members.is_empty()
        && is_confined_to(&record.spec, cx.view, &tried, cx.now.mono)
        && record.amend(&Amendment::GiveUp(record.epoch, cx.now.wall)).is_ok()
}

impl Coordinator {
    /// Lists the clusters that could not queue or start the job. The list is empty if no other cluster would be left.
    pub(super) fn ruled_out(&self, cx: &Context, job: JobId, record: &JobRecord) -> Vec<PeerName> {
        let unqueued = self.requests(&job).into_iter().flatten().filter(|(_, sent)| sent.has_failed());
        let unstarted = record.attempts.iter().map(|a| &a.cluster).filter(|at| record.rules_out(at));
        let out: Vec<&PeerName> = unqueued.map(|(cluster, _)| cluster).chain(unstarted).collect();
        if out.is_empty()
            || record.moving.is_some()
            || is_confined_to(&record.spec, cx.view, &out, cx.now.mono)
        {
            return Vec::new();
        }
        out.into_iter().cloned().collect()
    }

    /// Whether the job was submitted to a cluster's own queue. It is then tracked alone, and not in the coordinator's
    /// queue ("line") of equal jobs.
    pub(super) fn was_queued(&self, job: &JobId) -> bool {
        self.requests(job).is_some_and(|requests| requests.values().any(|sent| sent.was_queued))
            || self.jobs.get(job).is_some_and(|awake| !awake.early_places.is_empty())
    }

    /// Grants permits to the clusters that ask for one, the best first.
    pub(super) fn give_permits(&mut self, cx: &mut Context, job: JobId, record: &JobRecord) {
        let is_ahead = queuing::is_ahead(record);
        if record.moving.is_none() && !is_ahead && self.ruled_out(cx, job, record).is_empty() {
            for (cluster, sent) in
                self.requests(&job).into_iter().flatten().filter(|(_, sent)| sent.has_failed())
            {
                send_permit(cx, cluster, AttemptKey { job, epoch: sent.epoch });
            }
        }
        self.invite_script(cx, job, record);
        if !self.requests(&job).is_some_and(|requests| requests.values().any(SentRequest::wants_permit)) {
            return;
        }
        let now = cx.now.mono;
        let is_new = !is_ahead && now.since(self.waits_since(&job, record, now)) < EVERYWHERE_AFTER;
        for pick in self.picks(cx, job, record, 256) {
            let Some(AwakeJob { requests, .. }) = self.jobs.get_mut(&job).map(|awake| &mut **awake) else {
                return;
            };
            // Two clusters with room would both start the job, and one of them in vain.
            if requests.values().any(|sent| sent.is_queued() && sent.starts_promptly()) {
                return;
            }
            let has_enough =
                is_new && requests.values().filter(|sent| sent.is_queued()).count() >= QUEUES_AT_FIRST;
            let Some(sent) = requests.get_mut(&pick.cluster).filter(|sent| sent.refused.is_none()) else {
                continue;
            };
            let answer_due = sent.sent_at + PATIENCE_FOR_BETTER;
            if sent.ahead.is_none() && now < answer_due {
                return self.drive_at(job, answer_due);
            }
            if sent.wants_permit() && (sent.starts_promptly() || !has_enough) {
                if let Some(part) = &mut sent.allocation {
                    part.from = Some(cx.now.wall);
                }
                send_permit(cx, &pick.cluster, AttemptKey { job, epoch: sent.epoch });
                // The cluster may have slots for the equal jobs that wait behind this one without requests of their
                // own.
                self.offered(&job, now);
            }
        }
    }

    /// Lets a script that only one Slurm cluster may run queue there as under `sbatch`, without waiting for room.
    fn invite_script(&self, cx: &mut Context, job: JobId, record: &JobRecord) {
        let [cluster] = &record.spec.placement.clusters[..] else { return };
        let Some(sent) = self.requests(&job).and_then(|requests| requests.get(cluster)) else { return };
        let run = &record.spec.run;
        if sent.ahead.is_some()
            && sent.allocation.is_none()
            && sent.refused.is_none()
            && cx.view.members.get(cluster).is_some_and(super::dependents::takes_dependents)
            && (sbatch::batch_script(run).is_some() || sbatch::Script::of(run).is_some())
        {
            send_permit(cx, cluster, AttemptKey { job, epoch: sent.epoch });
        }
    }

    /// Another cluster that reports room for this job.
    pub fn room_elsewhere(&mut self, cx: &Context, spec: &JobSpec) -> Option<PeerName> {
        self.placer.update(cx.view);
        let ask = Ask { now: cx.now.mono, most: 16, salt: 1, waited: Span::ZERO, told: &[] };
        let free = self.placer.best(spec, &ask).into_iter().filter(|pick| pick.fits_now);
        free.map(|pick| pick.cluster).find(|cluster| *cluster != cx.cfg.name)
    }
}
