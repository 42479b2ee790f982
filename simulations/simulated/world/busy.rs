//! Clusters with a scheduler of their own, which other users keep full, and the checks on queued allocations.
//!
//! Until the faults heal, such a site also refuses jobs, limits Starling's user, and drains its node. Users cancel some of
//! their batch jobs there.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Instant, JobId, Span, WallTime};
use starling_model::Outcome;
use starling_model::config::NativeQueueConfig;
use starling_model::consistency::linear::Interval;
use starling_model::consistency::linear::job::{Ask, Op};
use starling_model::mesh::feature::Feature;
use starling_protocol::allocation::{NativeQueue, begin, is_queued, parents};
use starling_protocol::api::{AttemptKey, ClusterState, StartCommand};
use starling_protocol::clearance::{self, Condition, PASS_AFTER};
use starling_protocol::data::DataEvent;
use starling_protocol::objects::ObjectMessage;
use starling_protocol::{BackendEvent, Input, Message, Table};

use super::{Bug, Event, Form, World, shapes};
use crate::native::{NativeJob, NativeScheduler};

const LOOK_EVERY: Span = Span::millis(500);
/// A guard gives up its nodes after this long without an admission.
const GATE_PATIENCE: Span = Span::secs(60);
/// Other users go on submitting for this long after the faults.
const BUSY_AFTER_HEALING: Span = Span::secs(20);
const ALLOCATIONS_MAX: u32 = 4;
/// A user who cancels a batch job does so after this long in the queue.
const CANCELLED_AFTER: Span = Span::secs(3);

/// A batch job of Starling's whose program has not started.
struct Batch {
    start: StartCommand,
    submitted: WallTime,
    has_nodes_since: Option<Instant>,
}

#[derive(Default)]
pub struct Site {
    scheduler: NativeScheduler,
    batches: BTreeMap<AttemptKey, Batch>,
    /// Batch jobs that ended before their programs started. Their keys cannot be used until they are erased.
    closed: BTreeMap<AttemptKey, Outcome>,
    erasing: Vec<AttemptKey>,
    /// The allocations that have started without an admission.
    passed: BTreeSet<AttemptKey>,
    /// The cleared allocations that their users have cancelled here.
    cancelled: BTreeSet<AttemptKey>,
    /// The jobs that an operator has asked to move.
    moved: BTreeSet<JobId>,
    foreign_jobs: usize,
    foreign_ends: Vec<(Instant, NativeJob)>,
    reported: Option<ClusterState>,
    booted_at: Instant,
}

impl World {
    /// Makes two of every three clusters a site, once their peers are new enough.
    pub(super) fn boot_site(&mut self, i: usize) {
        if !self.has(Form::Busy) || i % 3 == 2 || !self.supports(i, Feature::NativeQueues) {
            return;
        }
        if !self.sites.contains_key(&i) {
            self.at(LOOK_EVERY, Event::Site(i));
        }
        let site = self.sites.entry(i).or_default();
        (site.reported, site.erasing, site.booted_at) = (None, Vec::new(), self.t);
        site.batches.keys().copied().collect::<Vec<_>>().into_iter().for_each(|key| self.tell_batch(i, key));
        let mut limits = NativeQueueConfig::default();
        limits.allocations = ALLOCATIONS_MAX;
        self.input(
            i,
            Input::Data(DataEvent::NativeQueue(NativeQueue { limits, pending_max: Span::secs(30) })),
        );
    }

    /// In half of the seeds, one site has no other users, and does not know the accounts of a third of the jobs.
    fn is_idle_site(&self, i: usize) -> bool {
        i == 1 && self.scenario.seed.is_multiple_of(2)
    }

    /// Takes a start command into the site's queue. Returns whether the program may start now.
    pub(super) fn passes_queue(&mut self, i: usize, start: &StartCommand) -> bool {
        let (key, wall) = (start.key, WallTime(self.t.0 / 1000));
        let is_idle = self.is_idle_site(i);
        let Some(site) = self.sites.get_mut(&i) else { return true };
        if let Some(outcome) = site.closed.get(&key).cloned() {
            self.close_batch(i, key, outcome);
            return false;
        }
        if self.machines[i].ever_started.contains(&key) {
            if let Some(running) = self.machines[i].attempts.get(&key).filter(|running| !running.unseen) {
                let at = Self::reported_start(&start.spec, running.started_at);
                self.at(Span(1), Event::Backend(i, Box::new(BackendEvent::Started { key, at })));
            }
            self.report_end(i, key);
            return false;
        }
        let lacks_account = is_idle && key.job.ring_key().is_multiple_of(3);
        if is_queued(start)
            && !self.healed
            && !site.batches.contains_key(&key)
            && (lacks_account || self.more.chance(0.05))
        {
            self.close_batch(i, key, Outcome::NotStarted("the site refuses it".into()));
            return false;
        }
        let batch = site.batches.entry(key).or_insert_with(|| {
            site.scheduler.queue.push_back((NativeJob::Own(key), start.spec.gpus_milli() as u32));
            Batch { start: start.clone(), submitted: wall, has_nodes_since: None }
        });
        let is_admission = is_queued(&batch.start) && !is_queued(start);
        if is_queued(&batch.start) {
            batch.start = start.clone();
        }
        let gated = self.sites[&i].batches.values().filter(|batch| is_queued(&batch.start));
        let queued = gated.filter(|batch| !self.is_admitted(i, batch.start.key)).count();
        if queued > ALLOCATIONS_MAX as usize && self.has_first_disk(i) {
            self.violation(format!("N1: peer {i} has {queued} queued allocations"));
        }
        self.note_use(Form::Busy, is_admission);
        self.schedule_site(i);
        self.tell_batch(i, key);
        !is_queued(start) && self.sites[&i].batches.get(&key).is_some_and(|b| b.has_nodes_since.is_some())
    }

    pub(super) fn has_passed_gate(&self, i: usize, key: AttemptKey) -> bool {
        self.sites.get(&i).is_some_and(|site| site.passed.contains(&key))
    }

    pub(super) fn unadmitted(&self) -> usize {
        self.sites.values().map(|site| site.passed.len()).sum()
    }

    /// Starts the batch jobs that need no word from their peer.
    fn pass_gates(&mut self, i: usize) {
        let is_met = |condition: &Condition| match self.machines[i].ended.get(&condition.parent) {
            Some((outcome, Some(_), _)) => condition.is_met_by(outcome) == Some(true),
            _ => false,
        };
        let may_start = |batch: &&Batch| {
            let is_free = if is_queued(&batch.start) {
                clearance::conditions(&batch.start).is_some_and(|all| all.iter().all(is_met))
            } else {
                starling_model::spec::grace::is_unlimited(&batch.start.spec)
            };
            is_free && batch.has_nodes_since.is_some_and(|at| self.t.since(at) >= PASS_AFTER)
        };
        let starts =
            Vec::from_iter(self.sites[&i].batches.values().filter(may_start).map(|b| b.start.clone()));
        for start in starts {
            self.note(|w| format!("{} LETS {} START by itself", w.machines[i].name, start.key));
            if is_queued(&start) {
                self.sites.entry(i).or_default().passed.insert(start.key);
            }
            self.start_attempt(i, start);
            self.schedule_site(i);
        }
    }

    /// Cancels the cleared allocations of every fifth job with the site's own command, whether or not the peer runs.
    fn cancel_at_site(&mut self, i: usize) {
        let is_due = |batch: &&Batch| {
            batch.start.key.job.ring_key() % 5 == 1
                && clearance::conditions(&batch.start).is_some()
                && batch.has_nodes_since.is_none()
                && batch.submitted.0 + CANCELLED_AFTER.as_millis() <= self.t.0 / 1_000
        };
        for key in Vec::from_iter(self.sites[&i].batches.values().filter(is_due).map(|batch| batch.start.key))
        {
            // The jobs of an array have no history of their own.
            let Some(&n) = self.users.by_id.get(&key.job) else { continue };
            let job = &mut self.users.jobs[n];
            job.cancelled = true;
            // Its user is never told when the mesh has recorded that.
            job.ops.push(Op {
                interval: Interval { call: self.t.0, ret: None },
                ask: Ask::Cancel,
                told: None,
            });
            self.sites.entry(i).or_default().cancelled.insert(key);
            self.close_batch(i, key, Outcome::Cancelled);
        }
    }

    pub(super) fn note_move(&mut self, job: JobId) {
        for site in self.sites.values_mut() {
            site.moved.insert(job);
        }
    }

    /// N3. A move frees a job from its only cluster, and a lost disk or record may take the cancel with it.
    pub(super) fn check_not_cancelled_at_site(&mut self, i: usize, key: AttemptKey) {
        let Some(site) = self.sites.get(&i) else { return };
        let is_cancelled = site.cancelled.contains(&key) && !site.moved.contains(&key.job);
        if is_cancelled && self.has_first_disk(i) && !self.recovers() {
            self.violation(format!("N3: {key} was cancelled at the site of peer {i}, and runs"));
        }
    }

    /// Nodes that a running peer is asked to hold for a move are not left behind, and their guard goes on waiting.
    pub(super) fn note_awaited_move(&mut self, to: usize, message: &Message) {
        if let Message::Object(inner) = message
            && let ObjectMessage::Named { name, body } = &**inner
            && name == "move"
            && self.runs(to)
            && let Ok(key) = serde_json::from_value::<AttemptKey>(body["Expect"].clone())
            && let Some(batch) = self.sites.get_mut(&to).and_then(|site| site.batches.get_mut(&key))
        {
            batch.has_nodes_since = batch.has_nodes_since.and(Some(self.t));
        }
    }

    /// An allocation is an attempt once the disk says so. A crash or an old lease can delay the command that opens its gate.
    fn is_admitted(&self, i: usize, key: AttemptKey) -> bool {
        let row_key = [&key.job.0[..], &key.epoch.0.to_be_bytes()].concat();
        let row = self.machines[i].disk.tables.get(&Table::Attempts).and_then(|rows| rows.get(&row_key));
        row.and_then(|row| serde_json::from_slice::<serde_json::Value>(row).ok())
            .is_some_and(|row| row["closed"].is_null())
    }

    /// A peer with another disk knows nothing of earlier allocations, which then end by themselves.
    pub(super) fn has_first_disk(&self, i: usize) -> bool {
        self.machines[i].replaced_at.is_none() && !self.faults.contains_key("roll-back")
    }

    fn tell_batch(&mut self, i: usize, key: AttemptKey) {
        let site = &self.sites[&i];
        let Some(batch) = site.batches.get(&key) else { return };
        let news = site.scheduler.news(key, batch.submitted);
        self.at(Span(1), Event::Backend(i, Box::new(news)));
    }

    /// Returns whether this ended an attempt whose program had not started.
    pub(super) fn cancel_batch(&mut self, i: usize, key: AttemptKey, outcome: Outcome) -> bool {
        let is_unstarted = self.sites.contains_key(&i) && !self.machines[i].ever_started.contains(&key);
        if is_unstarted {
            self.close_batch(i, key, outcome);
        }
        is_unstarted
    }

    fn close_batch(&mut self, i: usize, key: AttemptKey, outcome: Outcome) {
        let Some(site) = self.sites.get_mut(&i) else { return };
        site.batches.remove(&key);
        site.scheduler.remove(NativeJob::Own(key));
        let outcome = site.closed.entry(key).or_insert(outcome).clone();
        self.note(|w| format!("{} CLOSES the batch job of {key}: {outcome:?}", w.machines[i].name));
        self.machines[i].ended.insert(key, (outcome, None, WallTime(self.t.0 / 1000)));
        self.report_end(i, key);
    }

    pub(super) fn erase_allocation(&mut self, i: usize, key: AttemptKey) {
        self.sites.entry(i).or_default().erasing.push(key);
    }

    fn schedule_site(&mut self, i: usize) {
        let (Some(site), machine) = (self.sites.get_mut(&i), &self.machines[i]) else { return };
        // Programs that have started are the machine's business.
        for key in site.batches.keys().filter(|key| machine.ever_started.contains(key)) {
            site.scheduler.remove(NativeJob::Own(*key));
        }
        site.batches.retain(|key, _| !machine.ever_started.contains(key));
        let used: u32 = machine.attempts.values().map(|running| running.milli).sum();
        let endless =
            machine.attempts.values().filter(|running| running.replica.is_some()).map(|r| r.milli).sum();
        let [capacity, ever_free] = [used, endless].map(|held| (shapes::GPUS * 1_000).saturating_sub(held));
        let lives = |key: &AttemptKey| site.batches.contains_key(key) || machine.attempts.contains_key(key);
        let wall = WallTime(self.t.0 / 1_000);
        let dependent = site.batches.iter().filter(|(_, batch)| {
            parents(&batch.start).iter().any(lives) || begin(&batch.start).is_some_and(|at| wall < at)
        });
        site.scheduler.dependent = dependent.map(|(key, _)| NativeJob::Own(*key)).collect();
        let mut started = Vec::new();
        for job in site.scheduler.schedule(capacity, ever_free) {
            match job {
                NativeJob::Own(key) => started.extend(site.batches.get_mut(&key).map(|batch| {
                    batch.has_nodes_since = Some(self.t);
                    batch.start.clone()
                })),
                foreign => {
                    site.foreign_ends.push((self.t + Span::millis(1_000 + self.more.below(6_000)), foreign))
                }
            }
        }
        for start in started {
            self.note(|w| format!("{} GIVES NODES to {}", w.machines[i].name, start.key));
            self.tell_batch(i, start.key);
            if self.scenario.bug == Some(Bug::OpenGate) {
                self.start_attempt(i, start);
            }
        }
    }

    /// One round of the site's scheduler, and of the backend that watches it.
    pub(super) fn tend_site(&mut self, i: usize) {
        self.at(LOOK_EVERY, Event::Site(i));
        let (now, calm_for) = (self.t, if self.healed { self.t.since(self.healed_at) } else { Span::ZERO });
        let is_idle = self.is_idle_site(i);
        let Some(site) = self.sites.get_mut(&i) else { return };
        for is_on in [&mut site.scheduler.is_drained, &mut site.scheduler.is_user_limited] {
            *is_on = !self.healed && self.more.chance(if *is_on { 0.97 } else { 0.005 });
        }
        site.foreign_ends
            .extract_if(.., |(at, _)| *at <= now)
            .for_each(|(_, job)| site.scheduler.remove(job));
        let waiting =
            site.scheduler.queue.iter().filter(|(job, _)| matches!(job, NativeJob::Foreign(_))).count();
        if !is_idle && waiting < 2 && calm_for < BUSY_AFTER_HEALING {
            site.foreign_jobs += 1;
            site.scheduler
                .queue
                .push_back((NativeJob::Foreign(site.foreign_jobs), 2_000 << self.more.below(2)));
        }
        self.schedule_site(i);
        self.pass_gates(i);
        if !self.healed {
            self.cancel_at_site(i);
        }
        let is_late = |batch: &Batch| batch.has_nodes_since.is_some_and(|at| now.since(at) > GATE_PATIENCE);
        let late = self.sites[&i].batches.iter().filter(|(_, batch)| is_late(batch));
        for (key, is_gated) in late.map(|(key, batch)| (*key, is_queued(&batch.start))).collect::<Vec<_>>() {
            let undisturbed = calm_for.min(now.since(self.sites[&i].booted_at));
            if is_gated && undisturbed > GATE_PATIENCE && self.has_first_disk(i) && self.runs(i) {
                self.violation(format!("N2: peer {i} has left the allocation {key} behind"));
            }
            self.close_batch(i, key, Outcome::Refused("its peer did not answer".into()));
        }
        if self.runs(i) {
            self.report_site(i);
        }
    }

    fn report_site(&mut self, i: usize) {
        let Some(site) = self.sites.get_mut(&i) else { return };
        let erased = std::mem::take(&mut site.erasing);
        for key in erased.iter().filter(|key| site.closed.remove(key).is_some()) {
            self.machines[i].ended.remove(key);
        }
        let state = site.scheduler.report(shapes::nodes());
        if site.reported.replace(state.clone()).as_ref() != Some(&state) {
            self.input(i, Input::Backend(BackendEvent::Cluster(Box::new(state))));
        }
        erased.into_iter().for_each(|key| self.input(i, Input::Data(DataEvent::AllocationErased(key))));
    }

    /// Whether no batch job is left.
    pub(super) fn sites_settled(&self) -> bool {
        self.sites.values().all(|site| site.batches.is_empty())
    }
}
