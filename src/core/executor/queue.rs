//! A cluster's queue. It receives placement requests ("claims"), answers with capacity offers ("grants") or queue
//! positions, and reports its state to the other peers.
// tidy: long because claims, grants and the report of them change in one step

mod rounding;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use starling_base::{Epoch, PeerName, work};
use starling_model::feature::Feature;
use starling_model::gpu_share;
use starling_model::report::{CapacityReport, Liveness, QueueReport};
use starling_model::staging::Part;
use starling_model::stop_cause::{ClosureCause, StopCause};
use starling_protocol::message::{Claim, Prospects, Terms};
use starling_scheduler::schedule::outlook::FRONT;
use starling_scheduler::schedule::{Decision, Request};

use self::rounding::{coarse, count32};
use super::claims::{Granted, Waiting};
use super::prefetch::News;
use super::quota::Promises;
use super::state::USAGE_KEY;
use super::*;
use crate::step_cost::CLAIM;

/// What this cluster says of itself changes at most this often.
const REPORT_EVERY: Span = Span::millis(50);
/// A place in the queue is counted no further than this,
const PLACE_MAX: usize = 1_000;
/// and, where the queue has not changed, made anew after this, as usage decays;
const PLACES_FOR: Span = Span::secs(30);
/// A new claim's price is found at most this often;
const PRICED_EVERY: Span = Span::millis(20);
/// of the first so many it is found how many attempts would have to go for them.
const PRICED_MAX: usize = 8;
/// Claims held.
const CLAIMS_MAX: usize = 200_000;
/// A grant for one of several groups is kept no longer than this while the others are gathered.
const GATHERED_MAX: Span = Span::secs(40);
/// The same while other groups preempt. It covers the longest notice that a cluster may configure.
const PREEMPTING_MAX: Span = Span::secs(70 * 60);
/// Of the jobs that wait for one transfer, so many hear each report of its progress. Others hear it when they ask.
const PROGRESS_TOLD_MAX: usize = 16;
/// A step drops or unblocks at most this many claims. The next slice follows after `SLICE_EVERY`.
const SLICE: usize = 256;
const SLICE_EVERY: Span = Span::millis(1);
/// No age beyond this is believed.
const WAITED_MAX: Span = Span::secs(30 * 86_400);

impl Peer {
    pub(crate) fn on_claim(&mut self, from: PeerName, mut claim: Claim, mut terms: Terms) {
        claim.gpu_share = terms.gpu_share;
        if let Some(card) = terms.card.take() {
            self.with(|parts, cx| parts.quota.learn_card(cx, &card));
        }
        let job = claim.birth.id();
        let key = AttemptKey { job, epoch: claim.epoch };
        // It has ended here, and the record does not say so yet: that comes first, or a job that is done would
        // run again because its cluster was out of reach when it finished.
        let ended: Vec<AttemptKey> =
            self.exec.of_job(&job).filter(|(_, a)| a.phase == Phase::Closed).map(|(k, _)| *k).collect();
        for key in &ended {
            self.attempt_again(*key);
        }
        // A late message of an owner that knows less than this cluster.
        if self.exec.claims.get(&job).is_some_and(|w| w.claim.epoch > claim.epoch) {
            return;
        }
        let unsaid = (!ended.is_empty()).then(|| crate::jobs::owner::STILL_RECORDING.to_owned());
        let refused = unsaid
            .or_else(|| self.refuses(&claim))
            .or_else(|| self.exec.too_few_nodes(&self.cfg.nodes, &claim, &terms));
        if let Some(why) = refused {
            self.exec.drop_claim(&job);
            let state = Message::ClaimState { job, epoch: claim.epoch, ahead: 0, refused: Some(why) };
            return self.send(from, state, false);
        }
        if self.exec.attempts.contains_key(&key) || self.exec.done.contains(&key) {
            return;
        }
        let now = self.now.mono;
        if self.exec.grants.get(&job).is_some_and(|g| g.epoch != key.epoch) {
            self.exec.drop_claim(&job);
            self.exec.release_grant(&job, now);
        }
        let request = self.request_of_claim(&claim, &terms);
        let turned = self.exec.claims.get(&job).is_some_and(|w| w.terms.lean != terms.lean);
        let in_front = self.exec.sched.in_front(&key);
        let firm = !terms.lean;
        self.exec.prefetches.want(job, &claim.birth.tenant, &terms, now, &mut self.out);
        let blocked = !self.exec.grants.contains_key(&job) && self.exec.is_blocked(&job, &terms);
        let differs = |w: &Waiting| w.claim != claim || w.terms.token != terms.token || w.blocked != blocked;
        let changed = self.exec.claims.get(&job).is_none_or(differs);
        let old = self.exec.take_claim(&job);
        if let Some(old) = &old {
            if old.claim.epoch != claim.epoch {
                self.exec.sched.leave(&old.key(job));
            }
            let stays = |line: &lines::LineKey| line.0 == from && terms.line.is_some_and(|l| l.id == line.1);
            if let Some(line) = old.line().filter(|line| !stays(line)) {
                self.exec.lines.leave(&line, &job);
            }
        }
        // A job that joins a line with dormant jobs was one of them, and has been in this queue since it began to wait.
        let woke = terms.line.is_some_and(|line| self.exec.lines.head(&(from.clone(), line.id)).is_some());
        let arrived = if woke { now - terms.waited.min(WAITED_MAX) } else { now };
        if let Some(line) = &terms.line {
            self.exec.report_dirty |= self.exec.lines.join(&from, job, line, &request, now);
        }
        let (arrived, prospects, place, own_victims) = match old {
            Some(old) => (old.arrived, old.prospects, old.place, old.own_victims),
            None => (arrived, Prospects::default(), None, 0),
        };
        let gathers = terms.gathers.then_some(if terms.token { PREEMPTING_MAX } else { GATHERED_MAX });
        let (owner, heard) = (from.clone(), now);
        let waiting = Waiting { claim, terms, owner, arrived, heard, prospects, place, own_victims, blocked };
        self.exec.put_claim(job, waiting);
        if let Some(grant) = self.exec.grants.get_mut(&job) {
            if let Some(most) = gathers {
                grant.until = grant.until.max((now + self.cfg.grant_for).min(grant.since + most));
                self.timers.insert((grant.until, Timer::Grants));
            }
            return self.send_grant(&job);
        }
        if blocked {
            self.exec.report_dirty |= changed;
            self.exec.unplace(&job);
            if self.exec.sched.leave(&key) && in_front {
                self.queue_changed();
            }
            return self.tell_place(job, false);
        }
        self.exec.sched.join(key, request, now);
        if key.epoch.0 > 1 {
            self.exec.sched.returns(key);
        }
        if changed {
            self.exec.report_dirty = true;
            self.queue_joined(key);
        }
        if turned && (in_front || firm && self.exec.sched.may_be_kept_for(&key)) {
            // What is kept free is so for another now, or something may be kept for it.
            self.queue_changed();
        }
        if !self.exec.grants.contains_key(&job) {
            self.tell_place(job, changed);
        }
    }

    /// The data service says how far something that claims wait for has come.
    pub(crate) fn on_prefetched(&mut self, ticket: u64, part: Part) {
        let Some((news, jobs)) = self.exec.prefetches.heard(ticket, part, &mut self.out) else { return };
        let failure = match news {
            News::Progress => {
                let blocked = jobs.into_iter().filter(|job| self.exec.blocked.contains(job));
                let told: Vec<JobId> = blocked.take(PROGRESS_TOLD_MAX).collect();
                return told.into_iter().for_each(|job| self.tell_place(job, false));
            }
            News::Done => None,
            News::Failed(why) => Some(Arc::from(why)),
        };
        self.exec.fetched.extend(jobs.into_iter().map(|job| (job, failure.clone())));
        self.work_off_claims();
    }

    /// Handles one slice of the claims that a drain or the end of a transfer concerns.
    pub(super) fn work_off_claims(&mut self) {
        let draining = self.exec.claims.keys().take(if self.draining { SLICE } else { 0 });
        for job in draining.copied().collect::<Vec<_>>() {
            self.refuse_claim(job, &ClosureCause::Draining.sentence());
            self.exec.release_grant(&job, self.now.mono);
        }
        let mut ready = Vec::new();
        for (job, failure) in
            self.exec.fetched.drain(..self.exec.fetched.len().min(SLICE)).collect::<Vec<_>>()
        {
            match failure {
                _ if !self.exec.blocked.contains(&job) => {}
                Some(why) => self.refuse_claim(job, &why),
                None => ready.push(job),
            }
        }
        self.unblock(&ready);
        if !self.exec.fetched.is_empty() || (self.draining && !self.exec.claims.is_empty()) {
            self.timer_in(SLICE_EVERY, Timer::Grants);
        }
    }

    fn refuse_claim(&mut self, job: JobId, why: &str) {
        let Some(Waiting { owner, claim, .. }) = self.exec.drop_claim(&job) else { return };
        let refused = Some(why.to_owned());
        self.send(owner, Message::ClaimState { job, epoch: claim.epoch, ahead: 0, refused }, false);
    }

    /// Hands those of these claims that have all they need to the scheduler. They keep their age.
    fn unblock(&mut self, jobs: &[JobId]) {
        let (now, mut joined) = (self.now.mono, false);
        for job in jobs {
            let ready = |w: &&Waiting| w.blocked && !self.exec.is_blocked(job, &w.terms);
            let Some(waiting) = self.exec.claims.get(job).filter(ready) else { continue };
            let terms = Terms {
                waited: waiting.terms.waited.min(WAITED_MAX) + now.since(waiting.heard),
                ..waiting.terms.clone()
            };
            let (key, request) = (waiting.key(*job), self.request_of_claim(&waiting.claim, &terms));
            self.exec.claims.entry(*job).and_modify(|waiting| waiting.blocked = false);
            self.exec.blocked.remove(job);
            self.exec.sched.join(key, request, now);
            if key.epoch.0 > 1 {
                self.exec.sched.returns(key);
            }
            joined = true;
        }
        if joined {
            self.queue_changed();
        }
        for job in jobs {
            if !self.exec.grants.contains_key(job) {
                self.tell_place(*job, true);
            }
        }
    }

    pub(super) fn request_of_claim(&self, claim: &Claim, terms: &Terms) -> Request {
        // To the second: a claim that is repeated has not moved.
        let since =
            lines::since(self.now.mono, terms.waited.min(WAITED_MAX)).div_euclid(1_000_000) * 1_000_000;
        Request {
            // Its birth certifies it.
            tenant: claim.birth.tenant.clone(),
            priority: claim.priority.min(100),
            ranks: claim.nodes,
            need: self.exec.need_of(&claim.resources, claim.gpu_share, claim.nodes > 1 && !terms.loose),
            max_runtime: claim.max_runtime,
            preemptible: terms.preemptible,
            token: terms.token,
            earmark: terms.earmark,
            lean: terms.lean,
            since,
        }
    }

    /// Tells an owner where its claim stands.
    pub(super) fn tell_place(&mut self, job: JobId, fresh: bool) {
        work::count(CLAIM);
        self.make_places();
        self.price(job, fresh);
        let Some(waiting) = self.exec.claims.get(&job) else { return };
        let (to, epoch) = (waiting.owner.clone(), waiting.claim.epoch);
        let bound = self.exec.sched.place_at_most(waiting.claim.priority);
        let (line, of) = (waiting.line(), (waiting.claim.birth.tenant.as_str(), waiting.claim.priority));
        let since = lines::since(waiting.heard, waiting.terms.waited);
        // Whoever is first is in front of all dormant jobs too, since each of those is behind a claim.
        let dormant = match waiting.place {
            Some(0) => 0,
            _ => self.exec.lines.ahead(line.as_ref(), of, since, 0),
        };
        let ahead = waiting.place.unwrap_or_else(|| count32(bound)).saturating_add(count32(dormant));
        let mut prospects = waiting.prospects.clone();
        let made = self.exec.places_of.map_or(self.now.mono, |(at, _)| at);
        // The estimate does not know of dormant jobs.
        let starts_in = prospects.starts_in.filter(|_| dormant == 0);
        prospects.starts_in = starts_in.map(|wait| wait - self.now.mono.since(made));
        let last = line.and_then(|line| self.exec.lines.ahead_of_last(&line));
        prospects.line_end = last.map(|dormant| count32(dormant + bound as u64 + 1));
        if waiting.own_victims > 0 {
            prospects.victims = Some(waiting.own_victims);
        }
        if prospects.waits.is_empty() && self.exec.sched.buffered(&AttemptKey { job, epoch }) {
            prospects.waits = self.buffer_words();
        }
        prospects.staging = self.exec.prefetches.missing(&job);
        prospects.yields = self.exec.sched.yields(&AttemptKey { job, epoch });
        prospects.earmarked = self.exec.sched.is_earmarked(&AttemptKey { job, epoch }, self.now.mono);
        prospects.drain_cost = self.exec.sched.drain_cost(&AttemptKey { job, epoch }, self.now.mono);
        prospects.reserved =
            self.parts.keeping.reserved_against(self.now.mono, &self.exec.sched, &AttemptKey { job, epoch });
        let message = match self.members().has(&to, Feature::Terms) {
            true => Message::ClaimStateWith { job, epoch, ahead, refused: None, prospects },
            false => Message::ClaimState { job, epoch, ahead, refused: None },
        };
        self.send(to, message, false);
    }

    /// An urgent job's owner must not wait for the next round of places to hear what it would cost.
    fn price(&mut self, job: JobId, fresh: bool) {
        let now = self.now.mono;
        let due = self.exec.priced_at.is_none_or(|at| now.since(at) >= PRICED_EVERY);
        let Some(waiting) = self.exec.claims.get_mut(&job).filter(|_| fresh && due) else { return };
        self.exec.priced_at = Some(now);
        waiting.prospects.victims = self.exec.sched.victims_of(&waiting.key(job), now).map(count32);
    }

    /// Places and start estimates of the first in line, where they are older than a second and may be others. That is a look at
    /// the whole queue, and claims are repeated all the time: a long queue in which nothing happens must cost nothing.
    fn make_places(&mut self) {
        let (now, changes) = (self.now.mono, self.exec.sched.changes());
        let every = self.cfg.pace.places_every;
        let hold = |(at, of)| now.since(at) < if of == changes { PLACES_FOR.max(every) } else { every };
        if self.exec.places_of.is_some_and(hold) {
            return;
        }
        self.exec.places_of = Some((now, changes));
        self.count("places_made");
        let found = self.exec.sched.prospects(now, PLACE_MAX);
        // Who is not found this time has what was found another time.
        for job in std::mem::replace(&mut self.exec.placed, found.iter().map(|p| p.key.job).collect()) {
            self.exec.unplace(&job);
        }
        let front: Vec<JobId> = found.iter().take(FRONT).map(|p| p.key.job).collect();
        for (n, prospect) in found.into_iter().enumerate() {
            let victims = match n < PRICED_MAX {
                true => self.exec.sched.victims_of(&prospect.key, now).map(count32),
                false => None,
            };
            let Some(waiting) = self.exec.claims.get_mut(&prospect.key.job) else { continue };
            waiting.place = Some(prospect.ahead);
            let said = &mut waiting.prospects;
            (said.starts_in, said.victims) = (prospect.starts_in, victims);
            said.reserved.clear();
            let before = &front[..n.min(front.len())];
            if said.front != before {
                said.front = before.to_vec();
            }
        }
    }

    pub(super) fn refuses(&self, claim: &Claim) -> Option<String> {
        if let Some(why) = self.closed_to(&claim.birth.tenant) {
            return Some(why);
        }
        if claim.image && !self.cfg.runs_images {
            return Some("runs no images".into());
        }
        let mut resources = std::borrow::Cow::Borrowed(&claim.resources);
        if let Some(share) = claim.gpu_share {
            let books = self.exec.sched.books();
            let pools = books.need_of(&resources, claim.gpu_share).pools;
            if pools.is_empty() {
                return Some(format!("offers no share of {share} of an acceptable GPU"));
            }
            // A slice has another name than the GPU that the job asks for.
            resources.to_mut().gpu =
                pools.iter().filter_map(|at| books.pools().get(*at as usize)?.clone()).collect();
        }
        if !starling_scheduler::books::fits_empty(&self.cfg.nodes, claim.nodes, &resources) {
            return Some("does not fit this cluster even when it is empty".into());
        }
        if self.exec.sched.beyond_buffer(&self.request_of_claim(claim, &Terms::default()), claim.epoch.0 > 1)
        {
            let (kept, priority) = self.exec.sched.buffer();
            return Some(format!(
                "keeps {kept} GPUs free for restarted jobs and priority {priority} or higher, and the \
                 job does not fit in the rest"
            ));
        }
        (self.exec.claims.len() >= CLAIMS_MAX).then(|| "the queue is full".into())
    }

    /// Why nothing new of this tenant is taken. Placement checks the list too, but an older coordinator does not know it.
    pub(crate) fn closed_to(&self, tenant: &str) -> Option<String> {
        self.cfg.allowed_tenants.refusal(tenant).or_else(|| self.closed_for())
    }

    pub(crate) fn closed_for(&self) -> Option<String> {
        match (self.draining, self.disk_full, self.exec.strays.is_empty()) {
            // Other peers learn of a drain from this text, so no other reason may hide it.
            (true, ..) => Some(ClosureCause::Draining.sentence()),
            _ if self.exec.closed_below.is_some() => self.exec.closed_below.clone(),
            _ if self.exec.sched.books().is_all_cordoned() => Some("all of its nodes are cordoned".into()),
            (_, true, _) => Some("disk nearly full".into()),
            (.., false) => Some("is stopping attempts that were started before its disk was replaced".into()),
            _ => self.parts.quota.unloaded(),
        }
    }

    pub(crate) fn on_withdraw(&mut self, from: &PeerName, job: JobId, epoch: Epoch) {
        let theirs = |w: &Waiting| w.owner == *from && w.claim.epoch <= epoch;
        let Some(key) = self.exec.claims.get(&job).filter(|w| theirs(w)).map(|w| w.key(job)) else { return };
        // Each job that starts is withdrawn everywhere else, where mostly nobody waited for its sake.
        let mut matters = self.exec.sched.in_front(&key);
        self.exec.drop_claim(&job);
        if self.exec.grants.get(&job).is_some_and(|g| g.epoch <= epoch) {
            self.exec.release_grant(&job, self.now.mono);
            matters = true;
        }
        if matters {
            self.queue_changed();
        }
    }

    pub(crate) fn on_queue_timer(&mut self) {
        self.timer_in(self.cfg.pace.queue_every, Timer::Queue);
        self.parts.quota.tend_shares();
        self.tend_reservations();
        if let Some(row) = self.exec.usage_row(self.now.mono, self.now.wall) {
            self.write(Write { table: Table::Meta, key: USAGE_KEY.to_vec(), value: Some(row) });
        }
        self.drop_old_claims();
        let overdue = self.exec.prefetches.expire(self.now.mono);
        self.exec.fetched.extend(overdue.into_iter().map(|job| (job, None)));
        self.work_off_claims();
        self.queue_changed();
        self.tell_first();
    }

    /// Whoever has become first in line hears so without asking: its owner may want nodes held here, and as long as it does
    /// not say so they are held for nobody.
    fn tell_first(&mut self) {
        let first = self.exec.sched.in_order(self.now.mono).next();
        if std::mem::replace(&mut self.exec.told_first, first) != first
            && let Some(key) = first
            && let Some(waiting) = self.exec.claims.get_mut(&key.job)
        {
            waiting.place = Some(0);
            waiting.prospects.front.clear();
            self.exec.placed.push(key.job);
            self.tell_place(key.job, false);
        }
    }

    /// Grants are over, or something else comes of its own.
    pub(crate) fn on_grants_timer(&mut self) {
        self.work_off_claims();
        let released = std::mem::take(&mut self.exec.released);
        if self.drop_old_claims() || released {
            self.queue_changed();
        }
    }

    /// Drops claims that nobody repeats and grants that nobody took. True if there were some: others may start then.
    fn drop_old_claims(&mut self) -> bool {
        let (now, claim_for) = (self.now.mono, self.cfg.pace.claim_for);
        let silent = self.exec.heard.iter().take_while(|(heard, _)| now.since(*heard) > claim_for);
        let silent: Vec<JobId> = silent.map(|(_, job)| *job).take(SLICE).collect();
        if silent.len() == SLICE {
            self.timer_in(SLICE_EVERY, Timer::Grants);
        }
        let mut dropped = !silent.is_empty();
        for job in silent {
            self.exec.drop_claim(&job);
        }
        let over: Vec<JobId> =
            self.exec.grants.iter().filter(|(_, g)| g.until <= now).map(|(j, _)| *j).collect();
        for job in over {
            self.exec.release_grant(&job, now);
            self.count("grants_expired");
            dropped = true;
        }
        dropped
    }

    /// Grants what may start now, in order.
    pub(crate) fn queue_changed(&mut self) {
        self.decide(None);
    }

    /// One claim more, and nothing freed.
    pub(super) fn queue_joined(&mut self, key: AttemptKey) {
        self.decide(Some(key));
    }

    /// Goes on granting once the rest of a line has come, or is no longer waited for.
    pub(crate) fn resume_queue(&mut self) {
        if self.exec.lines.resume(self.now.mono) {
            self.queue_changed();
        }
    }

    fn decide(&mut self, one: Option<AttemptKey>) {
        if self.exec.lines.is_paused() || self.closed_for().is_some() || self.contact_fresh().is_none() {
            return;
        }
        let now = self.now.mono;
        self.note_standings();
        self.note_elsewhere();
        self.with_keeping(crate::reservations::Keeping::ready_promises);
        let limits = self.quota_room();
        let held = RefCell::new(Vec::new());
        let (sched, claims) = (&mut self.exec.sched, &self.exec.claims);
        let (view, me) = (&self.view, &self.cfg.name);
        // What a grant to an owner out of reach would hold is better given to others.
        let reached = |owner: &PeerName| {
            owner == me || view.members.get(owner).is_none_or(|m| m.liveness != Liveness::Lost)
        };
        // For these others are sent away, or may be in this pass: not more of them than their tenant has a share for.
        let promises = RefCell::new(Promises::of_pinned(&limits, sched, claims));
        let may = |key: &AttemptKey| {
            let Some(waiting) = claims.get(&key.job).filter(|w| reached(&w.owner)) else { return false };
            let mut promises = promises.borrow_mut();
            let lets = promises.lets(&limits, key, &waiting.claim);
            if !lets {
                held.borrow_mut().push(*key);
            } else if waiting.terms.token {
                promises.add(&limits, *key, &waiting.claim);
            }
            lets
        };
        // A pass ends with the last claim of a line whose dormant jobs are next.
        let (lines, grants) = (&self.exec.lines, &self.exec.grants);
        let (left, exhausted) = (RefCell::new(BTreeMap::new()), RefCell::new(None));
        let last = |key: &AttemptKey| {
            let answers = |(owner, _): &lines::LineKey| {
                owner == me || view.members.get(owner).is_some_and(|m| m.liveness == Liveness::Alive)
            };
            let Some(line) = claims.get(&key.job).and_then(Waiting::line).filter(answers) else {
                return false;
            };
            let Some(head) = lines.head(&line) else { return false };
            let mut left = left.borrow_mut();
            let waiting = || head.iter().filter(|job| !grants.contains_key(*job)).count();
            let left: &mut usize = left.entry(line.clone()).or_insert_with(waiting);
            *left = left.saturating_sub(1);
            exhausted.replace((*left == 0).then_some(line));
            *left == 0
        };
        let decisions = match one {
            Some(key) => sched.decide_one_until(key, now, &may, &last),
            None => sched.decide_until(now, &may, &last),
        };
        if let Some(line) = exhausted.into_inner() {
            self.count("queue_pauses");
            let until = self.exec.lines.pause(line, now);
            self.timers.insert((until, Timer::Grants));
        }
        let held = held.into_inner();
        self.note_keeps();
        self.quota_holds(&limits, &held, one.is_none());
        let mut decisions = if limits.0.is_empty() { decisions } else { self.quota_trim(&limits, decisions) };
        let (revoked, again) = self.exec.trim_bundles(&mut decisions, now);
        revoked.into_iter().for_each(|job| self.tell_place(job, false));
        if again {
            self.exec.released = true;
            self.timer_in(Span::ZERO, Timer::Grants);
        }
        for decision in decisions {
            match decision {
                Decision::Grant { key, .. } => {
                    let until = now + self.cfg.grant_for;
                    self.timers.insert((until, Timer::Grants));
                    self.exec.grants.insert(key.job, Granted { epoch: key.epoch, since: now, until });
                    self.exec.report_dirty = true;
                    // It waits no longer: if nobody takes the grant, all is found anew.
                    self.exec.unplace(&key.job);
                    self.send_grant(&key.job);
                }
                Decision::Preempt { key, victims } => self.preempt(key, victims),
            }
        }
    }

    /// Sends attempts away for a more urgent job: notice, checkpoint, stop; their jobs wait again.
    pub(super) fn preempt(&mut self, key: AttemptKey, victims: Vec<AttemptKey>) {
        let priority = self.exec.claims.get(&key.job).map_or(0, |w| w.claim.priority);
        self.send_away(
            victims,
            &StopCause::Preempted.sentence(format_args!("for {} of priority {priority}", key.job)),
        );
    }

    pub(crate) fn send_away(&mut self, victims: Vec<AttemptKey>, why: &str) {
        let mut granted = false;
        for victim in victims {
            self.count("preemptions");
            self.event("attempt.preempted", Some(victim.job), format!("epoch {} is {why}", victim.epoch));
            let Some(attempt) = self.exec.attempts.get_mut(&victim) else {
                // A grant that nobody took yet: its owner hears nothing and is not told yes when it comes.
                self.exec.release_grant(&victim.job, self.now.mono);
                granted = true;
                continue;
            };
            attempt.row.preempted = Some(why.to_owned());
            self.save(victim);
            self.stop_within(victim, StopReason::Drain, self.exec.sched.config().notice);
        }
        if granted {
            self.exec.released = true;
            self.timer_in(Span::ZERO, Timer::Grants);
        }
    }

    pub(super) fn send_grant(&mut self, job: &JobId) {
        let now = self.now.mono;
        let (Some(grant), Some(waiting)) = (self.exec.grants.get(job), self.exec.claims.get(job)) else {
            return;
        };
        // An owner may take it at its last moment, and the swap takes its time.
        let Some(contact) = self.contacts.offer(grant.until + PATIENCE) else { return };
        let message = Message::Grant {
            job: *job,
            epoch: grant.epoch,
            held: grant.until.since(now),
            contact: contact.id,
            series: contact.series,
            homes: contact.homes.clone(),
            incarnation: contact.incarnation,
        };
        let to = waiting.owner.clone();
        self.send(to, message, false);
    }

    /// Says what is free when it changed: to gossip always, by flash when the GPUs did and not too often.
    pub(crate) fn flush_report(&mut self) {
        // A scheduler that has not answered yet has told of no nodes: that it does not is said all the same.
        // So is the drain of a witness, whose urgent broadcast reaches nobody right after a restart.
        let silent = self.exec.closed_below.is_none() && self.exec.reported.is_none() && !self.draining;
        if !self.exec.report_dirty || (self.cfg.nodes.is_empty() && silent) {
            return;
        }
        let now = self.now.mono;
        if let Some(at) = self.exec.reported.map(|at| at + REPORT_EVERY).filter(|at| *at > now) {
            self.timers.insert((at, Timer::Grants));
            return;
        }
        self.exec.report_dirty = false;
        self.exec.reported = Some(now);
        let (dormant, dormant_milli) = self.exec.lines.totals();
        let milli = self.exec.queued_gpus.saturating_add(dormant_milli);
        let mut queue = QueueReport {
            running: count32(self.exec.attempts.values().filter(|a| a.phase != Phase::Closed).count()),
            queued: count32(self.exec.claims.len() - self.exec.grants.len().min(self.exec.claims.len()))
                .saturating_add(count32(dormant))
                .saturating_add(self.exec.waiting_below.jobs),
            closed: self.closed_for(),
            queued_gpus: milli.div_ceil(1_000).saturating_add(self.exec.waiting_below.gpus),
            ..QueueReport::default()
        };
        // Other peers refuse a report with larger numbers.
        queue.queued = queue.queued.min(count32(CapacityReport::COUNT_MAX));
        queue.queued_gpus = queue.queued_gpus.min(1_000 * CapacityReport::COUNT_MAX);
        let sched = &self.exec.sched;
        sched.books().report(&mut queue);
        for (job, grant) in &self.exec.grants {
            let held = sched.running().get(&AttemptKey { job: *job, epoch: grant.epoch });
            // A GPU that is held in part counts as used.
            let held = held.filter(|r| r.request.need.milli == gpu_share::WHOLE);
            sched.books().by_model(held.map_or(&[], |r| &r.shares), &mut queue.gpus_reserved);
        }
        queue.waits = sched
            .waits_with(now, self.exec.waiting_below.gpus, self.exec.lines.needs())
            .into_iter()
            .map(|(model, wait)| (model, coarse(wait)))
            .collect();
        let mut reclaimable: BTreeMap<u8, u64> = BTreeMap::new();
        for r in sched.running().values().filter(|r| r.request.preemptible && !r.stopping) {
            *reclaimable.entry(r.request.priority).or_default() +=
                r.request.gpus() * u64::from(r.request.need.milli);
        }
        let whole =
            reclaimable.into_iter().map(|(priority, milli)| (priority, count32((milli / 1_000) as usize)));
        queue.gpus_reclaimable = whole.filter(|(_, gpus)| *gpus > 0).collect();
        let (kept, priority) = sched.buffer();
        (queue.gpus_buffer, queue.buffer_priority) = (kept, if kept > 0 { priority } else { 0 });
        self.parts.keeping.report(self.now.mono, &self.exec.sched, &mut queue);
        self.report_keeps(&mut queue);
        let contact = self.contact_report();
        let due = self
            .exec
            .flashed
            .as_ref()
            .is_none_or(|(at, free)| *free != queue.gpus_free && now.since(*at) >= Span::millis(100));
        if due {
            self.exec.flashed = Some((now, queue.gpus_free.clone()));
            self.out.push(Output::Flash(Flash::Capacity {
                cluster: self.cfg.name.clone(),
                queue: queue.clone(),
            }));
        }
        self.out.push(Output::Report { queue, contact });
    }
}
