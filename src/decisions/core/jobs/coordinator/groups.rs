//! Gang placement of a job with groups, which are parts that run at the same time, possibly on different clusters.
//!
//! Each group has a record of its own. The job's coordinator gathers a capacity offer for each group, places all groups
//! with one compare-and-swap, and follows them until they end. `starling_model::record::groups` defines the changes.
//!
//! The coordinator plans a cluster for each group: from the free capacity, or else from what the job could preempt, or
//! else from the total capacity. `gather` then obtains the offers. If that takes too long, or a request is refused, the
//! coordinator releases all offers and starts over after a random backoff.
//!
//! It acts only on a value that a quorum was seen to hold, since one that only this disk accepted may not be chosen.

mod follow;
mod gather;
mod late_results;
mod plan;
mod state;
pub(crate) mod turns;

use std::sync::Arc;

use starling_base::{Epoch, JobId, PeerName, Span};
use starling_model::mesh::feature::Feature;
use starling_model::record::Change;
use starling_model::record::extension::Amendment;
use starling_model::record::groups::GroupsChange;
use starling_model::record::recovery::recoveries;
use starling_model::spec::group_program;
use starling_model::{JobRecord, JobState, Placement};
use starling_protocol::message::Message;
use starling_protocol::prefetch::Needs;

use self::follow::{ASK_EVERY, ASK_IDLE, GroupStep};
use self::gather::{Gather, GatherStep, GroupRequest, REQUEST_EVERY, TRIES_MAX};
use self::state::Gang;
pub(crate) use self::state::Gangs;
use super::{Context, Coordinator, Quota, RequestState, emit_placed, repair_copy};
use crate::completion::Purpose;
use crate::register::acceptor::Value;
use crate::register::proposer::{Fresh, OpResult, Task};

/// A cluster that refused a group is left out of the job's plans for so long.
const EXCLUDED_FOR: Span = Span::secs(10);
/// A waiting group's record is looked at this often.
const GROUP_IDLE: Span = Span::secs(60);

impl Coordinator {
    /// Takes the next step for a job with groups: reads its record, or gathers, follows or finishes its groups.
    pub fn drive_groups(&mut self, cx: &mut Context, quota: &Quota, job: JobId, record: &JobRecord) {
        let now = cx.now.mono;
        let gang = self.gangs.jobs.entry(job).or_default();
        if gang.busy {
            return self.drive_at(job, now + REQUEST_EVERY);
        }
        let chosen = gang.chosen.clone().filter(|c| c.version >= record.version);
        let Some(chosen) = chosen else {
            gang.busy = true;
            cx.propose_in_order(&record.birth, Task::Read, Purpose::GroupsJob(job));
            return self.drive_at(job, now + REQUEST_EVERY);
        };
        if chosen.state.is_final() || chosen.sealed.is_some() {
            // This disk's copy is about to catch up.
            self.release_offers(cx, job, "");
            return self.drive_at(job, now + REQUEST_EVERY);
        }
        let Some(state) = &chosen.groups else { return };
        if let Some(ending) = state.ending {
            self.release_offers(cx, job, "");
            self.finish_groups(cx, job, &chosen, ending);
        } else if state.under_way() {
            self.follow_groups(cx, job, &chosen);
        } else if !self.take_late_results(cx, job, &chosen) {
            self.gather_groups(cx, quota, job, &chosen);
        }
    }

    /// Looks at a waiting group. Its job's coordinator decides for it, so only this disk's copy may need a check.
    pub fn drive_group(&mut self, cx: &mut Context, job: JobId, record: &JobRecord) {
        let parent = record.group_of.as_ref().map(|of| of.parent);
        if parent.is_none_or(|parent| cx.acceptor.job(&parent).is_none()) {
            return self.idle(cx, job, record);
        }
        self.drive_at(job, cx.now.mono + GROUP_IDLE);
    }

    /// Wakes the job of a group whose record was accepted here.
    pub fn group_changed(&mut self, cx: &Context, record: &JobRecord) {
        let Some(of) = &record.group_of else { return };
        if self.gangs.jobs.contains_key(&of.parent) {
            self.drive_soon(cx, of.parent);
        }
    }

    pub fn drop_groups(&mut self, cx: &mut Context, job: &JobId) {
        if self.gangs.jobs.contains_key(job) {
            self.release_offers(cx, *job, "");
            self.gangs.jobs.remove(job);
        }
    }

    /// Describes to a user how far the gathering of offers has come.
    pub fn gathering(&self, record: &JobRecord) -> String {
        let Some(gang) = self.gangs.jobs.get(&record.id()) else {
            return "its coordinator is planning where its groups run".into();
        };
        match (&gang.gather, gang.why.as_str()) {
            (Some(gather), _) => gather.describe(&record.spec),
            (None, "") => "is about to request capacity for its groups".into(),
            (None, why) => format!("asks again in a moment: {why}"),
        }
    }

    // Gathering.

    fn gather_groups(&mut self, cx: &mut Context, quota: &Quota, job: JobId, record: &JobRecord) {
        let now = cx.now.mono;
        if !self.after_met(cx, job, record) {
            return;
        }
        if self.awaits_start_time(cx, job, record) {
            return self.release_offers(cx, job, "");
        }
        let from = self.waits_since(&job, record, now);
        let checkpoint = || crate::files::checkpoints::waits(cx.view, cx.acceptor, record);
        if record.held.is_some() || crate::files::waits(cx.view, record).or_else(checkpoint).is_some() {
            self.release_offers(cx, job, "");
            return self.drive_at(job, now + cx.cfg.pace.idle(now.since(from)));
        }
        if let Some(why) = quota.never_fits(&record.spec) {
            if self.gangs.jobs.get(&job).is_some_and(|gang| gang.gather.is_some()) {
                self.release_offers(cx, job, "");
            }
            self.gangs.jobs.entry(job).or_default().why = why;
            return self.drive_at(job, now + cx.cfg.pace.idle(now.since(from)));
        }
        if self.has_hopeless_group(cx, job, record) {
            self.gangs.jobs.entry(job).or_default().busy = true;
            let give_up = Amendment::GiveUp(record.epoch, cx.now.wall);
            cx.propose_in_order(&record.birth, Task::Amend(give_up), Purpose::GroupsJob(job));
            return self.drive_at(job, now + REQUEST_EVERY);
        }
        if now.since(from) < record.hold {
            return self.drive_at(job, from + record.hold);
        }
        let gather = self.gangs.jobs.get(&job).and_then(|gang| gang.gather.as_ref());
        let gives_way = gather.is_none_or(Gather::may_give_way);
        if let Some(first) = self.turns.ahead_of(record, now)
            && gives_way
        {
            self.release_offers(
                cx,
                job,
                &format!("job {} is first in line for the tenant's quota", first.short()),
            );
            return self.drive_at(job, now + REQUEST_EVERY);
        }
        if gather.is_some_and(|gather| gather.short_of_quota) {
            self.turns.take(cx, quota, record);
        }
        let epoch = record.epoch.next();
        let children: Vec<JobId> =
            (0..record.children()).filter_map(|i| Some(record.child_birth(i)?.id())).collect();
        // The groups' ids change if the job's record is reconfigured before its first placement.
        let same = children.iter().all(|child| self.gangs.requests(child));
        let gang = self.gangs.jobs.entry(job).or_default();
        if gang.gather.as_ref().is_some_and(|g| g.epoch != epoch || !same) {
            self.release_offers(cx, job, "");
        }
        let gang = self.gangs.jobs.entry(job).or_default();
        if now < gang.backoff_until {
            let at = gang.backoff_until;
            return self.drive_at(job, at);
        }
        if gang.gather.is_none() {
            let Some(order) = self.plan_gathering(cx, job, record) else {
                let every = self.gangs.jobs.entry(job).or_default().no_plan();
                return self.drive_at(job, now + every);
            };
            for (index, child) in (0u32..).zip(children) {
                self.gangs.requested.insert(child, (job, index));
            }
            let upgraded =
                |(at, _): &(PeerName, u32)| cx.view.members.get(at).is_some_and(|m| m.serves_data());
            let groups = group_program::specs(&record.spec);
            let staging = groups.iter().any(|group| Needs::of(group).is_some()) && order.iter().all(upgraded);
            let earmarks = order.iter().all(|(at, _)| cx.members().has(at, Feature::Earmarks));
            let gather = Gather::new(epoch, order, staging, earmarks, now);
            let gang = self.gangs.jobs.entry(job).or_default();
            gang.gather = Some(gather);
            gang.failed_plans = 0;
        }
        self.advance_gathering(cx, quota, job, record);
    }

    fn advance_gathering(&mut self, cx: &mut Context, quota: &Quota, job: JobId, record: &JobRecord) {
        let now = cx.now.mono;
        let Some(Gang { gather: Some(gather), stalled, .. }) = self.gangs.jobs.get_mut(&job) else { return };
        match gather.next(now) {
            next @ (GatherStep::Place | GatherStep::Preempt) => {
                self.placer.update(cx.view);
                // A cluster may have changed since it was asked, and does not check the job's requirements itself.
                let unfit = gather.order.iter().find(|(cluster, group)| {
                    record.group(*group).is_some_and(|child| self.placer.never(&child.spec, cluster))
                });
                if let Some((cluster, _)) = unfit {
                    let why = format!(
                        "{cluster} now reports that it cannot run its group, so all offers were released"
                    );
                    self.release_and_back_off(cx, job, &why);
                } else if matches!(next, GatherStep::Place) {
                    self.place_groups(cx, job, record);
                } else {
                    gather.preempt(now);
                    self.advance_gathering(cx, quota, job, record);
                }
            }
            GatherStep::TimedOut { cluster, held } => {
                stalled.insert(cluster);
                if held {
                    cx.count("gatherings_given_up");
                    let why = "not all of the capacity became free in time, so the offers were released";
                    return self.release_and_back_off(cx, job, why);
                }
                // By now another plan may be better.
                self.release_offers(cx, job, "");
                self.drive_at(job, now);
            }
            GatherStep::Silent(cluster) => {
                let why = format!("no answer to {TRIES_MAX} placement requests");
                self.group_refused(cx, job, &cluster, &why);
            }
            GatherStep::Request(groups, due) => {
                let claim = |(cluster, group)| Some((cluster, gather.claim(record, group)?));
                for (cluster, (claim, mut terms)) in groups.into_iter().filter_map(claim).collect::<Vec<_>>()
                {
                    terms.waited = Span::millis(cx.now.wall.0.saturating_sub(record.submitted_at.0));
                    terms.card = quota.card_of(&record.spec.tenant);
                    let terms = quota.with_submitter(&record.spec, terms);
                    let terms = super::renter::with_preferences(cx, &cluster, &record.spec, terms);
                    cx.send(cluster, Message::ClaimWith { claim: Box::new(claim), terms }, false);
                }
                self.drive_at(job, due);
            }
        }
    }

    /// Handles a cluster's offer of capacity for a group, and withdraws the request if the offer is not wanted.
    pub fn on_group_offer(
        &mut self,
        cx: &mut Context,
        from: PeerName,
        child: JobId,
        epoch: Epoch,
        held: Span,
        placement: Option<Placement>,
    ) {
        let now = cx.now.mono;
        let wanted = self.gangs.request_at(&child, epoch, &from);
        let (Some((job, asked)), Some(placement)) = (wanted, placement) else {
            if self.gangs.is_placed(&child, epoch, &from) {
                // This offer answers a request that was repeated just before the group was placed there.
                return;
            }
            return cx.send(from, Message::Withdraw { job: child, epoch }, false);
        };
        asked.offer(placement, held, now);
        self.drive_soon(cx, job);
    }

    /// Handles a cluster's report that it has queued or refused a group's request.
    pub fn group_waits(&mut self, cx: &mut Context, from: &PeerName, state: RequestState) {
        let Some((job, asked)) = self.gangs.request_at(&state.job, state.epoch, from) else { return };
        if let Some(why) = state.refused {
            self.group_refused(cx, job, from, &why);
        } else if asked.wait(state.ahead, &state.prospects, cx.now.mono) {
            self.drive_soon(cx, job);
        }
    }

    fn group_refused(&mut self, cx: &mut Context, job: JobId, cluster: &PeerName, why: &str) {
        let until = cx.now.mono + EXCLUDED_FOR;
        if let Some(gang) = self.gangs.jobs.get_mut(&job) {
            gang.excluded.insert(cluster.clone(), until);
        }
        self.strike_for_refusal(cx, cluster, why);
        self.release_and_back_off(cx, job, &format!("{cluster} refused: {why}"));
    }

    /// Releases all offers, and starts over after a random backoff.
    fn release_and_back_off(&mut self, cx: &mut Context, job: JobId, why: &str) {
        self.release_offers(cx, job, why);
        let Some(gang) = self.gangs.jobs.get_mut(&job) else { return };
        let until = gang.back_off(cx.rng, cx.now.mono);
        self.drive_at(job, until);
    }

    fn release_offers(&mut self, cx: &mut Context, job: JobId, why: &str) {
        for (cluster, message) in self.gangs.release_offers(job, why) {
            cx.send(cluster, message, false);
        }
    }

    /// Places all groups with one compare-and-swap, once each has an offer.
    fn place_groups(&mut self, cx: &mut Context, job: JobId, record: &JobRecord) {
        let at = cx.now.wall;
        let Some(gang) = self.gangs.jobs.get_mut(&job) else { return };
        let Some(gather) = &gang.gather else { return };
        let offered = |asked: &GroupRequest| Some(Placement { at, ..asked.offered.clone()?.1 });
        let Some(placements) = gather.asked.values().map(offered).collect::<Option<Vec<_>>>() else { return };
        if placements.iter().any(|offered| super::offers::would_strand(cx, offered)) {
            self.release_offers(cx, job, "a cluster is being removed from the mesh");
            return self.drive_soon(cx, job);
        }
        let epoch = gather.epoch;
        gang.busy = true;
        gang.backoffs = 0;
        // The ids in the groups' placement requests were derived from these replicas.
        let homes = record.group_homes();
        let change = Change::Groups(GroupsChange::Place { epoch, placements, homes });
        cx.propose_in_order(&record.birth, Task::Job(change), Purpose::GroupsPlace(job));
    }

    pub fn groups_placed(&mut self, cx: &mut Context, job: JobId, result: OpResult) {
        if matches!(&result, OpResult::Value { refused: None, .. }) {
            // The offers now belong to the attempts. The groups stay known, so that a repeated offer is not withdrawn.
            let gather = self.gangs.jobs.get_mut(&job).and_then(|gang| gang.gather.take());
            if let Some(gather) = gather
                && let OpResult::Value { value: Value::Job(record), .. } = &result
            {
                for (cluster, group) in &gather.order {
                    let gpus = record.spec.groups.list.get(*group as usize);
                    let gpus = gpus.map_or(0, |g| u64::from(g.resources.gpus) * u64::from(g.nodes));
                    self.placer.give(cluster, gpus, cx.now.mono);
                }
                let text = format!("{} as attempt {}", record.reason, record.epoch);
                emit_placed(cx, job, text, Vec::new());
            }
        } else {
            cx.count("placements_refused");
            self.release_offers(cx, job, "the placement was refused");
        }
        self.groups_read(cx, job, result);
    }

    // Following.

    /// Takes the result of an operation on the job's record, and remembers the chosen value.
    pub fn groups_read(&mut self, cx: &mut Context, job: JobId, result: OpResult) {
        let Some(gang) = self.gangs.jobs.get_mut(&job) else { return };
        gang.busy = false;
        if let OpResult::Value { value: Value::Job(record), .. } = result {
            let closed = record.state.is_final() && gang.chosen.as_ref().is_some_and(|c| !c.state.is_final());
            let text = record.reason.clone();
            if gang.chosen.as_ref().is_none_or(|c| c.version <= record.version) {
                gang.chosen = Some(record.clone());
            }
            repair_copy(cx, &record);
            if closed {
                cx.event("job.closed", Some(job), text);
            }
            return self.drive_soon(cx, job);
        }
        self.drive_at(job, cx.now.mono + Span::secs(1));
    }

    fn propose_on_group(
        &mut self,
        cx: &mut Context,
        job: JobId,
        record: &JobRecord,
        index: u32,
        change: Option<GroupsChange>,
    ) {
        let now = cx.now.mono;
        let Some(gang) = self.gangs.jobs.get_mut(&job) else { return };
        let Some(child) = gang.children.get_mut(index as usize) else { return };
        child.busy = true;
        child.asked = Some(now);
        let Some(first) = record.group(index) else { return };
        let birth = first.birth.clone();
        let task = match (change, &child.seen) {
            // The record may not exist yet. If it does, this reads it.
            (_, None) => Task::Create(Box::new(Value::job(first)), Fresh::No),
            (Some(change), _) => Task::Job(Change::Groups(change)),
            (None, _) => Task::Read,
        };
        cx.propose_in_order(&birth, task, Purpose::Group { job, index });
    }

    fn follow_groups(&mut self, cx: &mut Context, job: JobId, record: &JobRecord) {
        let now = cx.now.mono;
        let Some(state) = &record.groups else { return };
        let epoch = record.epoch;
        let mut started = Vec::new();
        let mut ended = Vec::new();
        let mut next = now + ASK_IDLE;
        let children = self.gangs.jobs.entry(job).or_default().children(record);
        let over = children.iter().filter_map(|child| child.seen.as_ref()).find(|seen| seen.state.is_final());
        if let Some(group) = over
            && recoveries(record.generation) > 0
        {
            self.gangs.jobs.entry(job).or_default().busy = true;
            let reason = "its groups had ended before its record was recovered".into();
            let change = GroupsChange::Finish { state: group.state, reason, at: cx.now.wall };
            return cx.propose_in_order(
                &record.birth,
                Task::Job(Change::Groups(change)),
                Purpose::GroupsJob(job),
            );
        }
        for ((index, child), placed) in (0u32..).zip(&children).zip(&state.placed) {
            if placed.outcome.is_some() {
                continue;
            }
            if !placed.started && child.runs(record) {
                started.push(index);
            }
            let (change, every) = match child.step(record, placed, cx.now.wall) {
                GroupStep::Ask(change, every) => (change, every),
                GroupStep::Ended(outcome) => {
                    let attempt_of = |group: usize| children.get(group)?.attempt(epoch);
                    ended.push((index, record.end_in_order(index as usize, outcome, attempt_of)));
                    continue;
                }
            };
            match child.due(cx.acceptor, every, now) {
                Some(at) => next = next.min(at),
                None => {
                    self.propose_on_group(cx, job, record, index, change);
                    next = next.min(now + REQUEST_EVERY);
                }
            }
        }
        if !started.is_empty() || !ended.is_empty() {
            self.gangs.jobs.entry(job).or_default().busy = true;
            let change = GroupsChange::Seen { epoch, started, ended, at: cx.now.wall };
            cx.propose_in_order(&record.birth, Task::Job(Change::Groups(change)), Purpose::GroupsJob(job));
        }
        self.drive_at(job, next.max(now + Span::millis(20)));
    }

    /// Ends a job whose groups have all stopped: first the groups' records, and then its own.
    fn finish_groups(&mut self, cx: &mut Context, job: JobId, record: &JobRecord, ending: JobState) {
        let now = cx.now.mono;
        let mut open = false;
        let mut next = now + ASK_EVERY;
        let children = self.gangs.jobs.entry(job).or_default().children(record);
        for (index, child) in (0u32..).zip(&children) {
            if child.seen.as_ref().is_some_and(|seen| seen.state.is_final()) {
                continue;
            }
            open = true;
            let reason = format!("its job ended as {}: {}", ending.as_str(), record.reason);
            let change = GroupsChange::Finish { state: ending, reason, at: cx.now.wall };
            match child.due(cx.acceptor, ASK_EVERY.scale(1, 2), now) {
                Some(at) => next = next.min(at),
                None => self.propose_on_group(cx, job, record, index, Some(change)),
            }
        }
        if !open {
            self.gangs.jobs.entry(job).or_default().busy = true;
            let change = Change::Groups(GroupsChange::Over { at: cx.now.wall });
            cx.propose_in_order(&record.birth, Task::Job(change), Purpose::GroupsJob(job));
        }
        self.drive_at(job, next.max(now + Span::millis(20)));
    }

    pub fn group_asked(&mut self, cx: &mut Context, job: JobId, index: u32, result: OpResult) {
        let Some(gang) = self.gangs.jobs.get_mut(&job) else { return };
        let Some(child) = gang.children.get_mut(index as usize) else { return };
        child.busy = false;
        let fresh = child.seen.is_none();
        match result {
            OpResult::Value { value: Value::Job(seen), .. } => {
                let before = child.seen.as_ref().map(|s| s.version);
                if before.is_none_or(|version| version <= seen.version) {
                    child.seen = Some(seen.clone());
                }
                if fresh || before != Some(seen.version) {
                    // The record has changed, so the next operation need not wait for the polling interval.
                    child.asked = None;
                }
                if let Some(placement) = seen.placement.clone()
                    && before != Some(seen.version)
                {
                    cx.prompt(placement.cluster, &seen);
                }
            }
            // Only the record of an ended group expires.
            OpResult::Forgotten => {
                let ended = gang.chosen.as_ref().and_then(|record| record.group(index));
                child.seen = ended.map(|first| Arc::new(JobRecord { state: JobState::Cancelled, ..first }));
            }
            _ => {}
        }
        self.drive_soon(cx, job);
    }
}
