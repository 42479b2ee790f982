//! Gang placement of a job with groups. The job's coordinator ("owner") gathers a capacity offer ("grant") for each group,
//! places all groups with one compare-and-swap, and follows them until they end. `starling_model::groups` defines the
//! changes to the record.
//!
//! **Gathering.** The owner plans a cluster for each group: from the free capacity, or else from what the job could preempt,
//! or else from all that the clusters have. `gather` then obtains the grants. If that takes too long, or a claim is refused,
//! the owner returns all of them and starts over after a random delay.
//!
//! **Acting.** The owner acts only on a value that a quorum was seen to hold. A value that only this disk accepted may
//! never have been chosen, and its groups must not start.

mod follow;
mod gather;
mod state;
pub(crate) mod turns;

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_base::{BoundedVec, ContactId, Epoch, Home, JobId, PeerName, Span};
use starling_model::feature::Feature;
use starling_model::groups::GroupsChange;
use starling_model::record::{Change, contact_id};
use starling_model::{JobRecord, JobState, Placement};
use starling_protocol::message::{Message, Origin, Prospects};
use starling_protocol::prefetch::Needs;

use self::follow::{ASK_EVERY, ASK_IDLE, Step};
use self::gather::{CLAIM_EVERY, Gather, Next, TRIES_MAX};
use self::state::Gang;
pub(crate) use self::state::Gangs;
use crate::completion::Purpose;
use crate::peer::Peer;
use crate::register::acceptor::Value;
use crate::register::proposer::{Fresh, OpResult, PATIENCE, Task};

/// A cluster that refused a group is left out of the job's plans for so long.
const OUT_FOR: Span = Span::secs(10);
/// A home of a group alone looks this often whether its job's owner still knows of it.
const GROUP_IDLE: Span = Span::secs(60);

impl Peer {
    /// One look at a job with groups.
    pub(crate) fn drive_groups(&mut self, job: JobId, record: &JobRecord) {
        let now = self.now.mono;
        let gang = self.gangs.jobs.entry(job).or_default();
        if gang.busy {
            return self.drive_at(job, now + CLAIM_EVERY);
        }
        let chosen = gang.chosen.clone().filter(|c| c.version >= record.version);
        let Some(chosen) = chosen else {
            gang.busy = true;
            self.propose(Origin::Job(record.birth.clone()), Task::Read, Purpose::GroupsJob(job), PATIENCE);
            return self.drive_at(job, now + CLAIM_EVERY);
        };
        if chosen.state.is_final() || chosen.sealed.is_some() {
            // Its homes are about to learn it.
            self.give_back(job, "");
            return self.drive_at(job, now + CLAIM_EVERY);
        }
        let Some(state) = &chosen.groups else { return };
        if let Some(ending) = state.ending {
            self.give_back(job, "");
            self.finish_groups(job, &chosen, ending);
        } else if state.under_way() {
            self.follow_groups(job, &chosen);
        } else {
            self.gather_groups(job, &chosen);
        }
    }

    /// A group that waits: only its job's owner acts, unless that one does not know of the job at all.
    pub(crate) fn drive_group(&mut self, job: JobId, record: &JobRecord) {
        let parent = record.group_of.as_ref().map(|of| of.parent);
        if parent.is_none_or(|parent| self.acceptor.job(&parent).is_none()) {
            return self.idle(job, record);
        }
        self.drive_at(job, self.now.mono + GROUP_IDLE);
    }

    /// A group's record was accepted here: its job need not wait to find out.
    pub(crate) fn group_changed(&mut self, record: &JobRecord) {
        let Some(of) = &record.group_of else { return };
        if self.gangs.jobs.contains_key(&of.parent) {
            self.drive_soon(of.parent);
        }
    }

    pub(crate) fn drop_groups(&mut self, job: &JobId) {
        if self.gangs.jobs.contains_key(job) {
            self.give_back(*job, "");
            self.gangs.jobs.remove(job);
        }
    }

    /// Where the gathering stands, in words.
    pub(crate) fn gathering(&self, record: &JobRecord) -> String {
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

    fn gather_groups(&mut self, job: JobId, record: &JobRecord) {
        let now = self.now.mono;
        if !self.after_met(job, record) {
            return;
        }
        let from = self.owner.waits_since(&job, record, now);
        let checkpoint = || crate::files::checkpoints::waits(&self.view, &self.acceptor, record);
        if record.held.is_some() || crate::files::waits(&self.view, record).or_else(checkpoint).is_some() {
            self.give_back(job, "");
            return self.drive_at(job, now + self.cfg.pace.idle(now.since(from)));
        }
        if let Some(why) = self.parts.quota.never_fits(&record.spec) {
            if self.gangs.jobs.get(&job).is_some_and(|gang| gang.gather.is_some()) {
                self.give_back(job, "");
            }
            self.gangs.jobs.entry(job).or_default().why = why;
            return self.drive_at(job, now + self.cfg.pace.idle(now.since(from)));
        }
        if now.since(from) < record.hold {
            return self.drive_at(job, from + record.hold);
        }
        let gather = self.gangs.jobs.get(&job).and_then(|gang| gang.gather.as_ref());
        let gives_way = gather.is_none_or(Gather::may_give_way);
        if let Some(first) = self.parts.turns.ahead_of(record, now).filter(|_| gives_way) {
            self.give_back(job, &format!("job {} is first in line for the tenant's quota", first.short()));
            return self.drive_at(job, now + CLAIM_EVERY);
        }
        if gather.is_some_and(|gather| gather.short_of_quota) {
            self.with(|parts, cx| parts.turns.take(cx, &parts.quota, record));
        }
        let epoch = record.epoch.next();
        let children: Vec<JobId> =
            (0..record.children()).filter_map(|i| Some(record.child_birth(i)?.id())).collect();
        // Where the job's record has moved before it was ever placed, its groups have other ids.
        let same = children.iter().all(|child| self.gangs.claims(child));
        let gang = self.gangs.jobs.entry(job).or_default();
        if gang.gather.as_ref().is_some_and(|g| g.epoch != epoch || !same) {
            self.give_back(job, "");
        }
        let gang = self.gangs.jobs.entry(job).or_default();
        if now < gang.rests {
            let at = gang.rests;
            return self.drive_at(job, at);
        }
        if gang.gather.is_none() {
            let Some(order) = self.plan_gathering(job, record) else {
                let every = self.gangs.jobs.entry(job).or_default().no_plan();
                return self.drive_at(job, now + every);
            };
            for (index, child) in (0u32..).zip(children) {
                self.gangs.claimed.insert(child, (job, index));
            }
            let upgraded =
                |(at, _): &(PeerName, u32)| self.view.members.get(at).is_some_and(|m| m.serves_data());
            let staging = Needs::of(&record.spec).is_some() && order.iter().all(upgraded);
            let earmarks = order.iter().all(|(at, _)| self.members().has(at, Feature::Earmarks));
            let gather = Gather::new(epoch, order, staging, earmarks, now);
            let gang = self.gangs.jobs.entry(job).or_default();
            (gang.gather, gang.unplanned) = (Some(gather), 0);
        }
        self.gather_on(job, record);
    }

    /// Each group's cluster, in the order in which they are asked.
    fn plan_gathering(&mut self, job: JobId, record: &JobRecord) -> Option<Vec<(PeerName, u32)>> {
        self.placer.update(&self.view);
        let (now, gang) = (self.now.mono, self.gangs.jobs.get(&job)?);
        let out = |name: &PeerName| gang.out.get(name).is_some_and(|until| *until > now);
        let may = |name: &PeerName| self.members().has(name, Feature::Groups) && !out(name);
        let (mut plan, free) = self.placer.plan_groups_now(&record.spec, &may, now);
        if !free {
            let upgraded = |name: &PeerName| may(name) && self.members().has(name, Feature::Earmarks);
            match self.placer.plan_groups_preempting(&record.spec, &upgraded, &gang.stalled, now) {
                Some(preempting) => plan = preempting,
                None => self.gangs.jobs.get_mut(&job)?.stalled.clear(),
            }
        }
        let mut order: Vec<(PeerName, u32)> =
            plan.groups.into_iter().map(|(_, cluster)| cluster).zip(0u32..).collect();
        order.sort();
        plan.why_not.is_none().then_some(order)
    }

    fn gather_on(&mut self, job: JobId, record: &JobRecord) {
        let now = self.now.mono;
        let Some(Gang { gather: Some(gather), stalled, .. }) = self.gangs.jobs.get_mut(&job) else { return };
        match gather.next(now) {
            next @ (Next::Place | Next::Preempt) => {
                self.placer.update(&self.view);
                // They were asked when they still fitted, and grant without looking.
                let unfit = gather.order.iter().find(|(cluster, group)| {
                    record.group(*group).is_some_and(|child| self.placer.never(&child.spec, cluster))
                });
                if let Some((cluster, _)) = unfit {
                    let why = format!(
                        "{cluster} now reports that it cannot run its group, so all offers were released"
                    );
                    self.rest_groups(job, &why);
                } else if matches!(next, Next::Place) {
                    self.place_groups(job, record);
                } else {
                    gather.preempt(now);
                    self.gather_on(job, record);
                }
            }
            Next::TimedOut { cluster, held } => {
                stalled.insert(cluster);
                if held {
                    self.count("gatherings_given_up");
                    return self.rest_groups(
                        job,
                        "not all of the capacity became free in time, so the offers were released",
                    );
                }
                // By now another plan may be better.
                self.give_back(job, "");
                self.drive_at(job, now);
            }
            Next::Silent(cluster) => {
                self.group_refused(job, &cluster, &format!("no answer to {TRIES_MAX} placement requests"));
            }
            Next::Claim(groups, due) => {
                let claim = |(cluster, group)| Some((cluster, gather.claim(record, group)?));
                for (cluster, (claim, mut terms)) in groups.into_iter().filter_map(claim).collect::<Vec<_>>()
                {
                    terms.waited = Span::millis(self.now.wall.0.saturating_sub(record.submitted_at.0));
                    terms.card = self.parts.quota.card_of(&record.spec.tenant);
                    self.send(cluster, Message::ClaimWith { claim: Box::new(claim), terms }, false);
                }
                self.drive_at(job, due);
            }
        }
    }

    /// A cluster holds capacity for a group.
    pub(crate) fn group_granted(
        &mut self,
        from: PeerName,
        child: JobId,
        epoch: Epoch,
        held: Span,
        terms: (ContactId, u64, Vec<Home>, u64),
    ) {
        let now = self.now.mono;
        let (contact, series, homes, incarnation) = terms;
        let certified = contact_id(&from, series, &homes) == contact;
        let wanted = self.gangs.asked(&child, epoch, &from);
        let (Some((job, asked)), true, Ok(homes)) = (wanted, certified, BoundedVec::try_from(homes)) else {
            if self.gangs.is_placed(&child, epoch, &from) {
                // The answer to a claim that was repeated just before it was placed there.
                return;
            }
            return self.send(from, Message::Withdraw { job: child, epoch }, false);
        };
        asked.grant((contact, series, homes, incarnation), held, now);
        self.drive_soon(job);
    }

    /// A cluster says where a group's claim stands.
    pub(crate) fn group_waits(
        &mut self,
        from: &PeerName,
        child: JobId,
        epoch: Epoch,
        ahead: u32,
        refused: Option<String>,
        prospects: &Prospects,
    ) {
        let Some((job, asked)) = self.gangs.asked(&child, epoch, from) else { return };
        if let Some(why) = refused {
            self.group_refused(job, from, &why);
        } else if asked.wait(ahead, prospects, self.now.mono) {
            self.drive_soon(job);
        }
    }

    fn group_refused(&mut self, job: JobId, cluster: &PeerName, why: &str) {
        let until = self.now.mono + OUT_FOR;
        if let Some(gang) = self.gangs.jobs.get_mut(&job) {
            gang.out.insert(cluster.clone(), until);
        }
        self.strike_for_refusal(cluster, why);
        self.rest_groups(job, &format!("{cluster} refused: {why}"));
    }

    /// Everything is given back, and begins anew after a pause.
    fn rest_groups(&mut self, job: JobId, why: &str) {
        self.give_back(job, why);
        let Some(gang) = self.gangs.jobs.get_mut(&job) else { return };
        let until = gang.rest(&mut self.rng, self.now.mono);
        self.drive_at(job, until);
    }

    fn give_back(&mut self, job: JobId, why: &str) {
        for (cluster, message) in self.gangs.give_back(job, why) {
            self.send(cluster, message, false);
        }
    }

    /// Everything is held: one swap places all groups.
    fn place_groups(&mut self, job: JobId, record: &JobRecord) {
        let at = self.now.wall;
        let Some(gang) = self.gangs.jobs.get_mut(&job) else { return };
        let Some(gather) = &gang.gather else { return };
        let mut placements: BTreeMap<u32, Placement> = BTreeMap::new();
        for (group, asked) in &gather.asked {
            let Some((_, (contact, series, contact_homes, incarnation))) = asked.granted.clone() else {
                return;
            };
            let cluster = asked.cluster.clone();
            let placement = Placement { cluster, contact, incarnation, series, contact_homes, at };
            placements.insert(*group, placement);
        }
        let (epoch, placements) = (gather.epoch, placements.into_values().collect());
        (gang.busy, gang.given_back) = (true, 0);
        // As the claims were laid: by these the groups' ids were made.
        let homes = record.group_homes();
        let change = Change::Groups(GroupsChange::Place { epoch, placements, homes });
        let origin = Origin::Job(record.birth.clone());
        self.propose(origin, Task::Job(change), Purpose::GroupsPlace(job), PATIENCE);
    }

    pub(crate) fn groups_placed(&mut self, job: JobId, result: OpResult) {
        let placed = matches!(&result, OpResult::Value { refused: None, .. });
        match placed {
            true => {
                // The grants are the attempts' from here on; their groups stay known, for grants that are said once more.
                let gather = self.gangs.jobs.get_mut(&job).and_then(|gang| gang.gather.take());
                if let (Some(gather), OpResult::Value { value: Value::Job(record), .. }) = (gather, &result) {
                    for (cluster, group) in &gather.order {
                        let gpus = record.spec.groups.list.get(*group as usize);
                        let gpus = gpus.map_or(0, |g| u64::from(g.resources.gpus) * u64::from(g.nodes));
                        self.placer.give(cluster, gpus, self.now.mono);
                    }
                    let text = format!("{} as epoch {}", record.reason, record.epoch);
                    self.event("job.placed", Some(job), text);
                }
            }
            false => {
                self.count("placements_refused");
                self.give_back(job, "the placement was refused");
            }
        }
        self.groups_read(job, result);
    }

    // Following.

    /// The job's record as a quorum holds it.
    pub(crate) fn groups_read(&mut self, job: JobId, result: OpResult) {
        let Some(gang) = self.gangs.jobs.get_mut(&job) else { return };
        gang.busy = false;
        if let OpResult::Value { value: Value::Job(record), .. } = result {
            let closed = record.state.is_final() && gang.chosen.as_ref().is_some_and(|c| !c.state.is_final());
            let text = record.reason.clone();
            if gang.chosen.as_ref().is_none_or(|c| c.version <= record.version) {
                gang.chosen = Some(record.clone());
            }
            self.heal_hint(&record);
            if closed {
                self.event("job.closed", Some(job), text);
            }
            return self.drive_soon(job);
        }
        self.drive_at(job, self.now.mono + Span::secs(1));
    }

    fn ask_group(&mut self, job: JobId, record: &JobRecord, index: u32, change: Option<GroupsChange>) {
        let now = self.now.mono;
        let Some(gang) = self.gangs.jobs.get_mut(&job) else { return };
        let Some(child) = gang.children.get_mut(index as usize) else { return };
        (child.busy, child.asked) = (true, Some(now));
        let Some(first) = record.group(index) else { return };
        let origin = Origin::Job(first.birth.clone());
        let task = match (change, &child.seen) {
            // Whether it is there is not known: it is made, or read.
            (_, None) => Task::Create(Box::new(Value::job(first)), Fresh::No),
            (Some(change), _) => Task::Job(Change::Groups(change)),
            (None, _) => Task::Read,
        };
        self.propose(origin, task, Purpose::Group { job, index }, PATIENCE);
    }

    fn follow_groups(&mut self, job: JobId, record: &JobRecord) {
        let now = self.now.mono;
        let Some(state) = &record.groups else { return };
        let epoch = record.epoch;
        let (mut started, mut ended, mut next) = (Vec::new(), Vec::new(), now + ASK_IDLE);
        let children = self.gangs.jobs.entry(job).or_default().children(record);
        for ((index, child), placed) in (0u32..).zip(&children).zip(&state.placed) {
            if placed.outcome.is_some() {
                continue;
            }
            if !placed.started && child.runs(record) {
                started.push(index);
            }
            let (change, every) = match child.step(record, placed, self.now.wall) {
                Step::Ask(change, every) => (change, every),
                Step::Ended(outcome) => {
                    ended.push((index, outcome));
                    continue;
                }
            };
            match child.due(&self.acceptor, every, now) {
                Some(at) => next = next.min(at),
                None => {
                    self.ask_group(job, record, index, change);
                    next = next.min(now + CLAIM_EVERY);
                }
            }
        }
        if !started.is_empty() || !ended.is_empty() {
            if let Some(gang) = self.gangs.jobs.get_mut(&job) {
                gang.busy = true;
            }
            let change = GroupsChange::Seen { epoch, started, ended, at: self.now.wall };
            let origin = Origin::Job(record.birth.clone());
            self.propose(origin, Task::Job(Change::Groups(change)), Purpose::GroupsJob(job), PATIENCE);
        }
        self.drive_at(job, next.max(now + Span::millis(20)));
    }

    /// All groups are closed, and the job's end is decided: their records say it first.
    fn finish_groups(&mut self, job: JobId, record: &JobRecord, ending: JobState) {
        let now = self.now.mono;
        let (mut open, mut next) = (false, now + ASK_EVERY);
        let children = self.gangs.jobs.entry(job).or_default().children(record);
        for (index, child) in (0u32..).zip(&children) {
            if child.seen.as_ref().is_some_and(|seen| seen.state.is_final()) {
                continue;
            }
            open = true;
            let reason = format!("its job ended as {}: {}", ending.as_str(), record.reason);
            let change = GroupsChange::Finish { state: ending, reason, at: self.now.wall };
            match child.due(&self.acceptor, ASK_EVERY.scale(1, 2), now) {
                Some(at) => next = next.min(at),
                None => self.ask_group(job, record, index, Some(change)),
            }
        }
        if !open {
            if let Some(gang) = self.gangs.jobs.get_mut(&job) {
                gang.busy = true;
            }
            let change = Change::Groups(GroupsChange::Over { at: self.now.wall });
            let origin = Origin::Job(record.birth.clone());
            self.propose(origin, Task::Job(change), Purpose::GroupsJob(job), PATIENCE);
        }
        self.drive_at(job, next.max(now + Span::millis(20)));
    }

    pub(crate) fn group_asked(&mut self, job: JobId, index: u32, result: OpResult) {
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
                    // Something more may be done at once.
                    child.asked = None;
                }
                if let Some(placement) = seen.placement.clone().filter(|_| before != Some(seen.version)) {
                    let birth = seen.birth.clone();
                    self.send(placement.cluster, Message::Look { birth }, false);
                }
            }
            // Kept no longer than it had to be, so it had ended.
            OpResult::Forgotten => {
                let ended = gang.chosen.as_ref().and_then(|record| record.group(index));
                child.seen = ended.map(|first| Arc::new(JobRecord { state: JobState::Cancelled, ..first }));
            }
            _ => {}
        }
        self.drive_soon(job);
    }
}
