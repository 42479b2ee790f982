//! Anti-entropy for jobs that are not changing. Replicas send the job's coordinator digests of what they hold, many
//! jobs per message. Equal digests need no answer; if they differ, both sides read the record through the register.
//!
//! Digests are only hints, like everything else that prompts a replica to read. A lost or wrong digest costs time but
//! never a record. See docs/development/decisions/10-deferred-replication.md for the reasons.

use starling_base::{BoundedVec, Instant, JobId, PeerName};
use starling_model::JobRecord;
use starling_model::mesh::feature::Feature;
use starling_protocol::message::{HOLDS_JOBS_MAX, HomesWord, Message, RecordKey};

use super::{AwakeJob, Context, Coordinator, read_with};
use crate::register::acceptor::index::value_digest;

/// Each time that a majority has agreed this many times, the replicas that have sent no digest are prompted, as they
/// may lack the record.
const PROMPT_SILENT_AFTER: u8 = 3;

/// The replicas that have confirmed this disk's current value.
#[derive(Debug, Clone, Default)]
pub(crate) struct DigestAgreement {
    digest: u64,
    /// One bit for each replica that has agreed since the last majority.
    replicas: u8,
    /// One bit for each replica that has agreed since the value last changed.
    ever: u8,
    /// The majorities since the silent replicas were last prompted.
    majorities: u8,
}

impl AwakeJob {
    /// Notes that the replica at this position agrees. Returns whether that completes a majority.
    fn agrees(&mut self, digest: u64, place: usize, replicas: usize) -> bool {
        if self.agreed.digest != digest {
            self.agreed = DigestAgreement { digest, ..DigestAgreement::default() };
        }
        self.agreed.replicas |=
            1_u8.checked_shl(u32::try_from(place).unwrap_or(u32::MAX)).unwrap_or_default();
        self.agreed.ever |= self.agreed.replicas;
        let all = self.agreed.replicas.count_ones() as usize + 1 > replicas / 2;
        if all {
            self.agreed.replicas = 0;
        }
        all
    }
}

impl Coordinator {
    /// Queues a digest for the coordinator. Returns false if a read is needed instead, because the coordinator does not
    /// know digests, or because its agreement would not prove that a majority has the record.
    pub fn queue_digest(
        &mut self,
        cx: &Context,
        record: &JobRecord,
        coordinator: &PeerName,
        is_created_at_majority: bool,
    ) -> bool {
        let few = record.homes().len() <= 3;
        if *coordinator == cx.cfg.name
            || !(is_created_at_majority || few)
            || !cx.view.supports(coordinator, Feature::AntiEntropy).is_yes()
        {
            return false;
        }
        let job = record.id();
        let Some(digest) = digest_of(cx, &job) else { return false };
        self.digests.entry(coordinator.clone()).or_default().push((job, digest));
        true
    }

    /// Sends the queued digests at the end of a step.
    pub fn flush_digests(&mut self, cx: &mut Context) {
        for (coordinator, asked) in std::mem::take(&mut self.digests) {
            for part in asked.chunks(HOLDS_JOBS_MAX) {
                cx.count("homes_asked");
                let Ok(jobs) = BoundedVec::try_from(part.to_vec()) else { continue };
                cx.send(coordinator.clone(), Message::Homes(HomesWord::Holds { jobs }), false);
            }
        }
    }

    pub fn on_holds(&mut self, cx: &mut Context, from: &PeerName, jobs: &[(JobId, u64)]) {
        let now = cx.now.mono;
        let mut differ = Vec::new();
        for (job, digest) in jobs {
            if digest_of(cx, job) != Some(*digest) {
                differ.push(*job);
                continue;
            }
            let indexed = cx.acceptor.index().waiting.get(job).map(|waiting| &*waiting.homes);
            let Some(replicas) = indexed.or_else(|| cx.acceptor.job(job).map(JobRecord::homes)) else {
                continue;
            };
            if let Some(place) = replicas.iter().position(|replica| replica.peer == *from)
                && let Some(awake) = self.jobs.get_mut(job)
                && awake.agrees(*digest, place, replicas.len())
            {
                // An agreeing majority is as good as a read.
                awake.read_at = Some(now);
                self.prompt_silent_replicas(cx, job);
            }
        }
        if let Ok(jobs) = BoundedVec::try_from(differ)
            && !jobs.is_empty()
        {
            cx.count("homes_differed");
            cx.send(from.clone(), Message::Homes(HomesWord::Differs { jobs }), false);
        }
    }

    /// Prompts replicas that send no digests. One that missed the job's creation would otherwise never learn of it.
    fn prompt_silent_replicas(&mut self, cx: &mut Context, job: &JobId) {
        let Some(agreed) = self.jobs.get_mut(job).map(|awake| &mut awake.agreed) else { return };
        agreed.majorities = (agreed.majorities + 1) % PROMPT_SILENT_AFTER;
        let (0, spoke, Some(record)) = (agreed.majorities, agreed.ever, cx.acceptor.job_shared(job)) else {
            return;
        };
        for (place, replica) in record.homes().iter().enumerate() {
            let silent = spoke & (1 << place) == 0 && replica.peer != cx.cfg.name;
            if silent && cx.members().home_alive(replica) && !cx.members().home_full(replica) {
                cx.prompt(replica.peer.clone(), &record);
            }
        }
    }

    /// Handles the coordinator's answer that its copy differs: both sides read the record. Only one answer to a digest
    /// counts.
    pub fn on_differs(&mut self, cx: &mut Context, from: &PeerName, job: JobId) {
        let idle = self.jobs.get_mut(&job).and_then(|awake| awake.idle.as_mut());
        let Some(idle) = idle.filter(|idle| idle.coordinator.as_ref() == Some(from)) else { return };
        if !std::mem::take(&mut idle.asked) {
            return;
        }
        if let Some(record) = cx.acceptor.job_shared(&job) {
            read_with(cx, &record, Some(from.clone()));
        }
    }
}

/// The digest of this disk's copy of a job's record.
fn digest_of(cx: &Context, job: &JobId) -> Option<u64> {
    if let Some(waiting) = cx.acceptor.index().waiting.get(job) {
        return Some(waiting.digest);
    }
    let (_, value) = cx.acceptor.slot(&RecordKey::Job(*job))?.accepted.as_ref()?;
    Some(value_digest(value))
}

/// Rounds a time up to a fixed grid, so that the digests of many jobs share a message.
pub(super) fn round_up_for_batching(cx: &Context, at: Instant) -> Instant {
    let grid = cx.cfg.pace.idle_every.scale(1, 8).0.max(1);
    Instant(at.0.div_ceil(grid).saturating_mul(grid))
}
