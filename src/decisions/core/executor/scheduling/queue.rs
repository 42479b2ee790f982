//! A cluster's queue of placement requests (`Claim` on the wire).
//!
//! A coordinator repeats its request for as long as the job waits, and a request that is no longer repeated expires.
//! The queue is therefore soft state, which the repetitions rebuild after a restart. Each request is refused, or
//! blocked until its datasets and image arrive, or handed to the scheduler. `offers` and `positions` send the answers.
//!
//! The queue holds at most one request for each job, and work on many requests is cut into slices to keep steps short.

use std::sync::Arc;

use starling_base::{Epoch, Instant, JobId, PeerName, Span, share};
use starling_model::files::staging::Part;
use starling_model::record::attempts::stop_cause::ClosureCause;
use starling_protocol::api::AttemptKey;
use starling_protocol::message::{Claim, Message, Prospects, Terms};
use starling_scheduler::schedule::Request;

use crate::executor::attempts::attempt::Phase;
use crate::executor::files::prefetch::PrefetchNews;
use crate::executor::queues::allocation::Stage;
use crate::executor::requests::{QueuedRequest, lines, submitter_in};
use crate::executor::resources::{racks, rentals};
use crate::executor::{Context, Executor, Gates, STILL_RECORDING, Timer, USAGE_KEY};
use crate::members::Members;
use crate::quotas::Quota;

/// The most placement requests that a cluster holds.
const REQUESTS_MAX: usize = 200_000;
/// How long an offer for one group of a multi-cluster job is kept while the other groups' offers are gathered.
const GATHERED_MAX: Span = Span::secs(40);
/// How long such an offer is kept while other groups preempt. This covers the longest notice that a cluster may
/// configure.
const PREEMPTING_MAX: Span = Span::secs(70 * 60);
/// How many of the jobs that wait for one transfer get each progress report. The others get it when they ask again.
const PROGRESS_RECIPIENTS_MAX: usize = 16;
/// A step drops or unblocks at most this many requests. The next slice follows after `SLICE_EVERY`.
const SLICE: usize = 256;
const SLICE_EVERY: Span = Span::millis(1);
/// Two reports of a request's waiting time that differ by less than this mean the same.
const JITTER: Span = Span::secs(1);
/// A request's reported waiting time is capped at this.
const WAITED_MAX: Span = Span::secs(30 * 86_400);

impl Executor {
    /// Queues a new or repeated placement request, and answers with a refusal, an offer or a queue position.
    pub fn on_request(
        &mut self,
        cx: &mut Context,
        gates: &mut Gates,
        from: PeerName,
        mut claim: Claim,
        terms: Terms,
    ) {
        claim.gpu_share = terms.gpu_share;
        let job = claim.birth.id();
        let key = AttemptKey { job, epoch: claim.epoch };
        // An unrecorded end is recorded first. Otherwise a job that finished while its cluster was unreachable would
        // run again.
        let ended: Vec<AttemptKey> =
            self.of_job(&job).filter(|(_, a)| a.phase == Phase::Closed).map(|(k, _)| *k).collect();
        for key in &ended {
            self.sync_record(cx, *key);
        }
        // The message is for an earlier epoch.
        if self.requests.get(&job).is_some_and(|w| w.claim.epoch > claim.epoch) {
            return;
        }
        self.note_ahead(cx, key, &terms);
        // A job that keeps queuing keeps its place, and only its offer waits.
        let is_recording = !self.moves.keeps_queuing(&key)
            && self.of_job(&job).any(|(_, a)| a.phase == Phase::Closed || a.precedes_offers(gates.leases));
        let still_recording = is_recording.then(|| STILL_RECORDING.to_owned());
        self.plan_rentals_soon(cx);
        let refused = still_recording
            .or_else(|| rentals::lacks_opt_in(cx, &terms))
            .or_else(|| self.refuses(cx, gates.quota, &claim))
            .or_else(|| self.lacks_allowed_nodes(cx, &claim, &terms))
            .or_else(|| self.too_few_nodes_suit(cx, &claim, &terms))
            .or_else(|| self.too_few_nodes(cx, &claim, &terms))
            .or_else(|| self.racks_too_small(cx, &claim, &terms));
        if let Some(why) = refused {
            self.drop_request(&job);
            let state = Message::ClaimState { job, epoch: claim.epoch, ahead: 0, refused: Some(why) };
            return cx.send(from, state, false);
        }
        if self.attempts.contains_key(&key) || self.done.contains(&key) {
            return;
        }
        let now = cx.now.mono;
        if self.offers.get(&job).is_some_and(|g| g.epoch != key.epoch) {
            self.drop_request(&job);
            self.release_offer(&job, now);
        }
        let request = self.queue_entry(cx, &claim, &terms);
        let primary_changed = self.requests.get(&job).is_some_and(|w| w.terms.lean != terms.lean);
        let in_front = self.sched.in_front(&key);
        let primary = !terms.lean;
        self.prefetches.want(cx, job, &claim, &terms);
        if !self.requests.contains_key(&job) && self.is_blocked(&job, &terms) {
            // Capacity that is held for a queued allocation outlasts its request, but the datasets do not. So the
            // capacity is released.
            self.release_held_room(cx, key);
        }
        let blocked = !self.offers.contains_key(&job) && self.is_blocked(&job, &terms);
        let differs = |w: &QueuedRequest| {
            w.claim != claim
                || w.terms.token != terms.token
                || w.blocked != blocked
                || w.submitter() != submitter_in(&terms)
        };
        let changed = self.requests.get(&job).is_none_or(differs);
        let old = self.take_request(&job);
        if let Some(old) = &old {
            if old.claim.max_runtime != claim.max_runtime || old.claim.resources != claim.resources {
                // A queued allocation must follow the new limit, or the new choice of GPU models.
                self.look_again(cx, job);
            }
            if old.claim.epoch != claim.epoch {
                self.sched.leave(&old.key(job));
            }
            let stays = |line: &lines::LineKey| line.0 == from && terms.line.is_some_and(|l| l.id == line.1);
            if let Some(line) = old.line().filter(|line| !stays(line)) {
                self.lines.leave(&line, &job);
            }
        }
        // Dormant jobs wait without a request in a coordinator's queue ("line") of equal jobs. A new request from such
        // a line is for one of them, so its arrival is backdated to when the job began to wait.
        let woke = terms.line.is_some_and(|line| self.lines.head(&(from.clone(), line.id)).is_some());
        let arrived = if woke { now - terms.waited.min(WAITED_MAX) } else { now };
        if let Some(line) = &terms.line {
            self.report_dirty |= self.lines.join(&from, job, line, &request, submitter_in(&terms), now);
        }
        let (arrived, prospects, place, own_victims) = match old {
            Some(old) => (old.arrived, old.prospects, old.place, old.own_victims),
            None => (arrived, Prospects::default(), None, 0),
        };
        if self.follows_own_attempt(&claim) {
            self.allocations.invited.insert(job);
        }
        let gathers = terms.gathers.then_some(if terms.token { PREEMPTING_MAX } else { GATHERED_MAX });
        let coordinator = from.clone();
        let heard = now;
        let waiting = QueuedRequest {
            claim,
            terms,
            coordinator,
            arrived,
            heard,
            prospects,
            place,
            own_victims,
            blocked,
        };
        self.put_request(job, waiting);
        if let Some(offer) = self.offers.get_mut(&job) {
            if let Some(most) = gathers {
                offer.until = offer.until.max((now + cx.cfg.grant_for).min(offer.since + most));
                cx.timers.insert((offer.until, Timer::Offers));
            }
            if self.moves.keeps_queuing(&key) {
                self.fund_arrivals(cx, gates);
            }
            return self.announce_room(cx, gates, key);
        }
        if blocked {
            self.report_dirty |= changed;
            self.unplace(&job);
            if self.sched.leave(&key) && in_front {
                self.queue_changed(cx, gates);
            }
            return self.tell_position(cx, gates.reservations, job, false);
        }
        self.enqueue(key, request, now);
        if changed {
            self.report_dirty = true;
            self.decide(cx, gates, Some(key));
            self.queue_at_once(cx, key);
        }
        if primary_changed && (in_front || primary && self.sched.may_be_kept_for(&key)) {
            // The job for which capacity is kept free may have changed.
            self.queue_changed(cx, gates);
        }
        if !self.offers.contains_key(&job) {
            self.tell_position(cx, gates.reservations, job, changed);
        }
    }

    fn enqueue(&mut self, key: AttemptKey, request: Request, now: Instant) {
        self.sched.join(key, request, now);
        self.sched.set_submitter(&key, self.requests.get(&key.job).and_then(QueuedRequest::submitter));
        if key.epoch.0 > 1 {
            self.sched.returns(key);
            self.sched.avoid(key, self.failures.nodes_of(&key.job));
        }
    }

    /// Handles the data service's progress report on a dataset or image that requests wait for.
    pub fn on_prefetched(&mut self, cx: &mut Context, gates: &mut Gates, ticket: u64, part: Part) {
        let Some((news, jobs)) = self.prefetches.heard(ticket, part, cx.out) else { return };
        let failure = match news {
            PrefetchNews::Progress => {
                let blocked = jobs.into_iter().filter(|job| self.blocked.contains(job));
                let told: Vec<JobId> = blocked.take(PROGRESS_RECIPIENTS_MAX).collect();
                for job in told {
                    self.tell_position(cx, gates.reservations, job, false);
                }
                return;
            }
            PrefetchNews::Done => None,
            PrefetchNews::Failed(why) => Some(Arc::from(why)),
        };
        self.fetched.extend(jobs.into_iter().map(|job| (job, failure.clone())));
        self.handle_request_slice(cx, gates);
    }

    /// Handles one slice of the requests that a drain must refuse, or whose transfer has ended.
    pub(crate) fn handle_request_slice(&mut self, cx: &mut Context, gates: &mut Gates) {
        let draining = self.requests.keys().take(if self.is_draining() { SLICE } else { 0 });
        for job in draining.copied().collect::<Vec<_>>() {
            self.refuse_request(cx, job, &ClosureCause::Draining.sentence());
            self.release_offer(&job, cx.now.mono);
        }
        let mut ready = Vec::new();
        for (job, failure) in self.fetched.drain(..self.fetched.len().min(SLICE)).collect::<Vec<_>>() {
            if !self.blocked.contains(&job) {
                continue;
            }
            match failure {
                Some(why) => self.refuse_request(cx, job, &why),
                None => ready.push(job),
            }
        }
        self.unblock(cx, gates, &ready);
        if !self.fetched.is_empty() || (self.is_draining() && !self.requests.is_empty()) {
            cx.timer_in(SLICE_EVERY, Timer::Offers);
        }
    }

    fn refuse_request(&mut self, cx: &mut Context, job: JobId, why: &str) {
        let Some(QueuedRequest { coordinator, claim, .. }) = self.drop_request(&job) else { return };
        let refused = Some(why.to_owned());
        cx.send(coordinator, Message::ClaimState { job, epoch: claim.epoch, ahead: 0, refused }, false);
    }

    /// Hands the jobs whose datasets and image have arrived to the scheduler. Their requests keep their age.
    fn unblock(&mut self, cx: &mut Context, gates: &mut Gates, jobs: &[JobId]) {
        let now = cx.now.mono;
        let mut joined = false;
        for job in jobs {
            let ready = |w: &&QueuedRequest| w.blocked && !self.is_blocked(job, &w.terms);
            let Some(waiting) = self.requests.get(job).filter(ready) else { continue };
            let terms = Terms {
                waited: waiting.terms.waited.min(WAITED_MAX) + now.since(waiting.heard),
                ..waiting.terms.clone()
            };
            let key = waiting.key(*job);
            let request = self.queue_entry(cx, &waiting.claim, &terms);
            self.requests.entry(*job).and_modify(|waiting| waiting.blocked = false);
            self.blocked.remove(job);
            self.enqueue(key, request, now);
            joined = true;
        }
        if joined {
            self.queue_changed(cx, gates);
        }
        for job in jobs {
            if !self.offers.contains_key(job) {
                self.tell_position(cx, gates.reservations, *job, true);
            }
        }
    }

    /// Converts a placement request into the scheduler's form.
    pub(crate) fn queue_entry(&self, cx: &Context, claim: &Claim, terms: &Terms) -> Request {
        let since = lines::since(cx.now.mono, terms.waited.min(WAITED_MAX));
        // A repeated request keeps its position, although its network delay varies.
        let known = self.sched.request(&AttemptKey { job: claim.birth.id(), epoch: claim.epoch });
        let since = known.map(|r| r.since).filter(|known| known.abs_diff(since) < JITTER.0).unwrap_or(since);
        let need = self.need_of(&claim.resources, claim.gpu_share, claim.nodes > 1 && !terms.loose);
        let need = starling_scheduler::books::in_blocks(need, racks::block_in(terms));
        Request {
            // The job's id is derived from its header, so this tenant cannot be forged.
            tenant: claim.birth.tenant.clone(),
            priority: claim.priority.min(100),
            ranks: claim.nodes,
            need: self.on_suitable_nodes(cx, need, claim, terms),
            max_runtime: claim.max_runtime,
            preemptible: terms.preemptible,
            token: terms.token,
            earmark: terms.earmark,
            lean: terms.lean,
            since,
        }
    }

    /// Why this cluster refuses a placement request, if it does.
    pub(crate) fn refuses(&self, cx: &Context, quota: &Quota, claim: &Claim) -> Option<String> {
        if let Some(why) = self.closed_to(cx.members(), quota, &claim.birth.tenant) {
            return Some(why);
        }
        if cx.crowding.delays(claim.birth.id(), claim.epoch)
            && let Some(why) = cx.crowding.refusal_at(cx.view, &cx.cfg.name, &claim.birth.tenant)
        {
            return Some(why);
        }
        if claim.image && !cx.cfg.runs_images {
            return Some("runs no images".into());
        }
        let mut resources = std::borrow::Cow::Borrowed(&claim.resources);
        if let Some(share) = claim.gpu_share {
            let books = self.sched.books();
            let pools = books.need_of(&resources, claim.gpu_share).pools;
            if pools.is_empty() {
                return Some(format!("offers no fraction of {share} of an acceptable GPU"));
            }
            // A GPU slice has a different model name than the GPU that the job asks for.
            resources.to_mut().gpu =
                pools.iter().filter_map(|at| books.pools().get(*at as usize)?.clone()).collect();
        }
        let fits = |nodes: &[_]| starling_scheduler::books::fits_empty(nodes, claim.nodes, &resources);
        if !fits(&cx.cfg.nodes) && !fits(&self.rentals.with_spare(cx.cfg.nodes.clone())) {
            return Some("does not fit this cluster even when it is empty".into());
        }
        if let Some(why) = self.cap_refuses(cx, claim, &resources) {
            return Some(why);
        }
        if !self.rentals.has_pools()
            && self.sched.beyond_buffer(&self.queue_entry(cx, claim, &Terms::default()), claim.epoch.0 > 1)
        {
            let (kept, priority) = self.sched.buffer();
            return Some(format!(
                "keeps {kept} GPUs free for restarted jobs and priority {priority} or higher, and the \
                 job does not fit in the rest"
            ));
        }
        let own = self.tenants.get(&claim.birth.tenant).copied().unwrap_or(0);
        let is_full = share::room_among(REQUESTS_MAX, self.requests.len(), own) == 0;
        (is_full && !self.requests.contains_key(&claim.birth.id()))
            .then(|| format!("tenant {} {} the queue", claim.birth.tenant, share::WHOLE_SHARE))
    }

    /// Why this cluster takes no new job of this tenant. Placement checks the list of allowed tenants too, but an older
    /// coordinator does not know the list.
    pub fn closed_to(&self, mesh: Members, quota: &Quota, tenant: &str) -> Option<String> {
        mesh.cfg.allowed_tenants.refusal(tenant).or_else(|| self.closed_for(mesh.disk_full, quota))
    }

    /// Why this cluster takes no new jobs at all.
    pub fn closed_for(&self, disk_full: bool, quota: &Quota) -> Option<String> {
        // Other peers learn of a drain from this text, so no other reason may hide it.
        if self.is_draining() {
            return Some(ClosureCause::Draining.sentence());
        }
        if self.closed_below.is_some() {
            return self.closed_below.clone();
        }
        if self.sched.books().is_all_cordoned() && !self.rentals.has_pools() {
            return Some("all of its nodes are cordoned".into());
        }
        if disk_full {
            return Some("disk nearly full".into());
        }
        if !self.strays.is_empty() {
            return Some("is stopping attempts that were started before its disk was replaced".into());
        }
        quota.unloaded()
    }

    /// Drops a request, and its offer, that its coordinator no longer needs.
    pub fn on_withdraw(
        &mut self,
        cx: &mut Context,
        gates: &mut Gates,
        from: &PeerName,
        job: JobId,
        epoch: Epoch,
    ) {
        let theirs = |w: &QueuedRequest| w.coordinator == *from && w.claim.epoch <= epoch;
        let Some(key) = self.requests.get(&job).filter(|w| theirs(w)).map(|w| w.key(job)) else { return };
        // A job that starts is withdrawn from all other clusters, so a pass runs only if the request blocked others.
        let mut matters = self.sched.in_front(&key);
        self.drop_request(&job);
        if self.moves.is_ahead(&key) && self.allocations.stage(&key) == Some(Stage::Started) {
            // The allocation has come too early to be worth a move.
            self.withdraw_allocations(cx, job);
        }
        if self.queues(&job) {
            self.look_again(cx, job);
        }
        if self.offers.get(&job).is_some_and(|g| g.epoch <= epoch) {
            self.release_offer(&job, cx.now.mono);
            matters = true;
        }
        if matters {
            self.queue_changed(cx, gates);
        }
    }

    /// Does the queue's periodic work: saves usage, expires what is overdue, and runs a scheduling pass.
    pub fn on_queue_timer(&mut self, cx: &mut Context, gates: &mut Gates) {
        if let Some(row) = self.usage_row(cx.now.mono, cx.now.wall) {
            cx.write_meta(USAGE_KEY.to_vec(), Some(row));
        }
        self.drop_expired(cx);
        self.expire_moves(cx.now.mono);
        self.tend_outlooks(cx);
        self.prestaged.release(cx, None);
        let overdue = self.prefetches.expire(cx.now.mono);
        self.fetched.extend(overdue.into_iter().map(|job| (job, None)));
        self.handle_request_slice(cx, gates);
        self.queue_changed(cx, gates);
        self.tell_first(cx, gates.reservations);
        self.announce_turns(cx, gates.quota);
        self.tend_dependents(cx);
        self.tend_allocations(cx, gates);
        self.plan_rentals_soon(cx);
    }

    /// Expires offers, and continues work that was put off.
    pub fn on_offers_timer(&mut self, cx: &mut Context, gates: &mut Gates) {
        self.handle_request_slice(cx, gates);
        let released = std::mem::take(&mut self.released);
        if self.drop_expired(cx) || released {
            self.queue_changed(cx, gates);
        }
        self.plan_rentals(cx, gates);
    }

    /// Drops requests that are no longer repeated and offers that were not taken. Returns whether there were any.
    fn drop_expired(&mut self, cx: &mut Context) -> bool {
        let now = cx.now.mono;
        let claim_for = cx.cfg.pace.claim_for;
        let silent = self.heard.iter().take_while(|(heard, _)| now.since(*heard) > claim_for);
        let silent: Vec<JobId> = silent.map(|(_, job)| *job).take(SLICE).collect();
        if silent.len() == SLICE {
            cx.timer_in(SLICE_EVERY, Timer::Offers);
        }
        for job in &silent {
            self.drop_request(job);
        }
        let over: Vec<JobId> = self.offers.iter().filter(|(_, g)| g.until <= now).map(|(j, _)| *j).collect();
        for job in &over {
            self.release_offer(job, now);
            cx.count("grants_expired");
        }
        !silent.is_empty() || !over.is_empty()
    }
}
