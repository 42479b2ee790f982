//! Explains to users, in words and figures, why each placement request ("claim") in this cluster's queue is waiting.

use starling_model::report::Liveness;
use starling_protocol::api::{ClaimView, Look};
use starling_scheduler::placement::Reason;
use starling_scheduler::schedule::stand::{Looked, Stand};

use super::claims::{Waiting, gpus_of};
use super::*;
use crate::quota::Room;

/// Of the first so many in line that hold no grant it is said.
const SAID_MAX: usize = 256;

impl Peer {
    /// The claims: those that hold a grant, then the others in order, then those that wait for data.
    pub(crate) fn queue_view(&self, look: Look) -> Vec<ClaimView> {
        let (exec, now) = (&self.exec, self.now.mono);
        let made = exec.places_of.map_or(now, |(at, _)| at);
        let mut why = Why::new(self, look);
        let granted = exec.grants.keys().copied();
        let blocked = exec.blocked.iter().copied();
        let order = granted.chain(exec.sched.in_order(now).map(|key| key.job)).chain(blocked);
        let known = order.filter_map(|job| Some((job, exec.claims.get(&job)?)));
        known
            .take(look.claims)
            .map(|(job, w)| ClaimView {
                job,
                owner: w.owner.clone(),
                priority: w.claim.priority,
                gpus: gpus_of(&w.claim),
                gpu_share: w.claim.gpu_share,
                granted: exec.grants.contains_key(&job),
                age: now.since(w.arrived),
                why: why.of(&job, w),
                starts_in: w.prospects.starts_in.map(|wait| wait - now.since(made)),
                tenant: Some(w.claim.birth.tenant.clone()),
                place: None,
            })
            .collect()
    }

    /// Why no claim at all is granted.
    fn why_nothing_starts(&self) -> Option<String> {
        let closed = self.closed_for().map(|why| format!("nothing starts here now: {why}"));
        let stale = || "nothing starts here until the cluster renews its lease".to_owned();
        closed.or_else(|| self.contact_fresh().is_none().then(stale))
    }

    /// What is kept free here, in words.
    pub(super) fn buffer_words(&self) -> String {
        let (kept, priority) = self.exec.sched.buffer();
        format!("{kept} GPUs are kept free for restarted jobs and priority {priority} or higher")
    }
}

/// One look at a queue: what holds for many is found once.
struct Why<'a> {
    peer: &'a Peer,
    /// Of so many more.
    left: usize,
    reasons: bool,
    of_all: Option<String>,
    limits: Room,
    looked: Looked,
}

impl<'a> Why<'a> {
    fn new(peer: &'a Peer, look: Look) -> Self {
        let (left, of_all, limits) = match look.reasons && look.claims > 0 {
            true => (SAID_MAX, peer.why_nothing_starts(), peer.quota_room()),
            false => (0, None, Room::default()),
        };
        Self { peer, left, reasons: look.reasons, of_all, limits, looked: Looked::default() }
    }

    /// Empty where it is not said.
    fn of(&mut self, job: &JobId, w: &Waiting) -> String {
        let peer = self.peer;
        let (sched, now) = (&peer.exec.sched, peer.now.mono);
        if let Some(grant) = peer.exec.grants.get(job) {
            return match self.reasons {
                true => format!(
                    "capacity is on offer for another {}; the job's coordinator has not accepted it yet",
                    grant.until.since(now)
                ),
                false => String::new(),
            };
        }
        let Some(left) = self.left.checked_sub(1) else { return String::new() };
        self.left = left;
        #[cfg(test)]
        starling_base::work::count("reasons of claims");
        if let Some(why) = &self.of_all {
            return why.clone();
        }
        let away = peer.view.members.get(&w.owner).is_some_and(|m| m.liveness == Liveness::Lost);
        if away && w.owner != peer.cfg.name {
            return format!("the job's coordinator, {}, is unreachable", w.owner);
        }
        if w.blocked {
            let first = peer.exec.prefetches.missing(job).first().map(|part| part.words(peer.now.wall));
            return first
                .unwrap_or_else(|| "it waits until the other groups of its job have their data".into());
        }
        if !w.prospects.waits.is_empty() {
            return w.prospects.waits.clone();
        }
        let key = w.key(*job);
        let lets = self.limits.lets(&w.claim);
        let Some(stand) = sched.stand(&key, now, &mut self.looked) else {
            return if lets { String::new() } else { peer.parts.quota.why_waits(&w.claim.birth.tenant) };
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
            Stand::Promised(id) => peer.parts.keeping.reserved_says(&id),
            // A pass asks for more only for the first that are held back.
            _ if !lets => peer.parts.quota.why_waits(&w.claim.birth.tenant),
            Stand::Buffer => peer.buffer_words(),
            Stand::BehindBuffer(first) => {
                format!("there is room, kept for {} ahead of it; {}", first.job.short(), peer.buffer_words())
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
