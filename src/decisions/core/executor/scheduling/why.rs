//! Explains to users, in words and figures, why each placement request in this cluster's queue is waiting.

use starling_base::JobId;
use starling_model::cause::Cause;
use starling_model::report::Liveness;
use starling_protocol::api::{ClaimView, Look};
use starling_scheduler::placement::Reason;
use starling_scheduler::schedule::stand::{Looked, Stand};

use crate::executor::requests::{QueuedRequest, gpus_of};
use crate::executor::{Executor, Leases, LocalReservations};
use crate::members::Members;
use crate::quotas::{Quota, Room};

/// At most this many waiting requests are explained.
const EXPLAINED_MAX: usize = 256;

/// What the explanations in one listing of the queue share.
struct Explanations<'a> {
    mesh: Members<'a>,
    quota: &'a Quota,
    reservations: &'a LocalReservations,
    /// How many more requests get an explanation.
    left: usize,
    /// The reason that applies to all requests, if nothing can start.
    common_reason: Option<String>,
    limits: Room,
    looked: Looked,
}

impl Executor {
    /// Lists the requests: those that hold an offer, then the others in order, then those that wait for data.
    pub fn queue_view(
        &self,
        mesh: Members,
        leases: &Leases,
        quota: &Quota,
        reservations: &LocalReservations,
        look: Look,
    ) -> Vec<ClaimView> {
        let now = mesh.now.mono;
        let made = self.positions_computed.map_or(now, |(at, _)| at);
        let closed =
            self.closed_for(mesh.disk_full, quota).map(|why| format!("nothing starts here now: {why}"));
        let stale = || "nothing starts here until the cluster renews its lease".to_owned();
        let common_reason = closed.or_else(|| leases.fresh(mesh.cfg, now).is_none().then(stale));
        let wanted = look.reasons && look.claims > 0;
        let looked = Looked::default();
        let limits = if wanted { self.quota_room(leases, quota) } else { Room::default() };
        let mut why =
            Explanations { mesh, quota, reservations, left: EXPLAINED_MAX, common_reason, limits, looked };
        let offered = self.offers.keys().copied();
        let blocked = self.blocked.iter().copied();
        let order = offered.chain(self.sched.in_order(now).map(|key| key.job)).chain(blocked);
        let known = order.filter_map(|job| Some((job, self.requests.get(&job)?)));
        known
            .take(look.claims)
            .map(|(job, w)| ClaimView {
                job,
                owner: w.coordinator.clone(),
                priority: w.claim.priority,
                gpus: gpus_of(&w.claim),
                gpu_share: w.claim.gpu_share,
                granted: self.offers.contains_key(&job) && !self.allocations.is_pending(&w.key(job)),
                age: now.since(w.arrived),
                why: if wanted { self.why_queued(&mut why, &job, w) } else { String::new() },
                starts_in: match w.prospects.starts_in {
                    Some(wait) if self.room.lacks(&w.claim).is_none() && !self.queues(&job) => {
                        Some(wait - now.since(made))
                    }
                    _ => None,
                },
                tenant: Some(w.claim.birth.tenant.clone()),
                place: None,
            })
            .collect()
    }

    /// Describes the buffer of GPUs that this cluster keeps free.
    pub(crate) fn buffer_words(&self) -> String {
        let (kept, priority) = self.sched.buffer();
        format!("{kept} GPUs are kept free for restarted jobs and priority {priority} or higher")
    }

    /// Why a request waits, or an empty text once enough have been explained.
    fn why_queued(&self, shared: &mut Explanations, job: &JobId, w: &QueuedRequest) -> String {
        let Explanations { mesh, quota, reservations, .. } = *shared;
        let sched = &self.sched;
        let now = mesh.now.mono;
        if let Some(part) = self.allocation_news(&w.key(*job), now)
            && self.allocations.is_pending(&w.key(*job))
        {
            return if part.note.is_empty() {
                format!("it is about to wait {}", part.name)
            } else {
                format!("it waits {}: {}", part.name, part.note)
            };
        }
        if let Some(offer) = self.offers.get(job) {
            let left = offer.until.since(now);
            return format!(
                "capacity is on offer for another {left}; the job's coordinator has not accepted it yet"
            );
        }
        let Some(left) = shared.left.checked_sub(1) else { return String::new() };
        shared.left = left;
        #[cfg(test)]
        starling_base::work::count("reasons of claims");
        if let Some(why) = &shared.common_reason {
            return why.clone();
        }
        let away = mesh.view.members.get(&w.coordinator).is_some_and(|m| m.liveness == Liveness::Lost);
        if away && w.coordinator != mesh.cfg.name {
            return format!("the job's coordinator, {}, is unreachable", w.coordinator);
        }
        if let Some(lack) = shared.limits.lacks(&w.claim) {
            return format!("it waits for the quota of tenant {}: {lack}", w.claim.birth.tenant);
        }
        if let Some(why) = self.cap_text(&w.key(*job)) {
            return why;
        }
        if self.turns.kept_from(&shared.limits, w).is_some() {
            return format!("{}: the quota is kept for the one who is next", Cause::Turn.words());
        }
        if w.blocked {
            let first = self.prefetches.missing(job).first().map(|part| part.words(mesh.now.wall));
            return first
                .unwrap_or_else(|| "it waits until the other groups of its job have their data".into());
        }
        if let Some(part) = self.rentals.part(job).filter(|part| !part.note.is_empty()) {
            return part.note.clone();
        }
        if !w.prospects.waits.is_empty() {
            return w.prospects.waits.clone();
        }
        let key = w.key(*job);
        let lets = shared.limits.lets(&w.claim);
        let Some(stand) = sched.stand(&key, now, &mut shared.looked) else {
            return if lets { String::new() } else { quota.why_waits(&w.claim.birth.tenant) };
        };
        match stand {
            Stand::Sends(1) => "1 attempt is being preempted for it".into(),
            Stand::Sends(n) => format!("{n} attempts are being preempted for it"),
            Stand::Earmarked(true) => "it waits for preempted attempts to stop".into(),
            Stand::Earmarked(false) => {
                "it will preempt once the other groups of its job have capacity".into()
            }
            Stand::Lacks(lack) if sched.yields(&key) => format!("{lack}; {}", Reason::OlderFirst),
            Stand::Lacks(lack) => lack.to_string(),
            Stand::Promised(id) => reservations.reserved_says(&id),
            // A pass requests more quota only for the first few that are held back, so the others have no stored
            // reason.
            _ if !lets => quota.why_waits(&w.claim.birth.tenant),
            Stand::Buffer => self.buffer_words(),
            Stand::BehindBuffer(first) => {
                format!("there is room, kept for {} ahead of it; {}", first.job.short(), self.buffer_words())
            }
            Stand::Behind(first, Some(wait)) => {
                format!("there is room, kept for {} ahead of it, which starts in {wait}", first.job.short())
            }
            Stand::Behind(first, None) => {
                format!("there is room, kept for {} ahead of it", first.job.short())
            }
            Stand::Fits => "there is room: it waits for the next scheduling pass".into(),
        }
    }
}
