//! Admits and starts attempts, by reading a job's chosen record and making this cluster agree with it.
//!
//! `on_look` begins a quorum read, `on_read` ends it, and `follow_record` acts on the result. A message from another
//! peer only prompts such a read.

use std::sync::Arc;

use starling_base::{Instant, JobId, Span};
use starling_model::cause::Cause;
use starling_model::record::attempts::queuing;
use starling_model::record::edit::Edits;
use starling_model::record::groups::HALTED;
use starling_model::record::{Birth, group_address};
use starling_model::spec::{JobSpec, origin, reserved};
use starling_model::{JobRecord, Outcome, Placement};
use starling_protocol::api::{AttemptKey, BackendCommand, StartCommand, StopReason};

use super::attempt::{Attempt, Phase, Row, Trail};
use crate::executor::{Context, Executor, Gates, Leases, Purpose, code_sources};
use crate::files::checkpoints;
use crate::quotas::Quota;
use crate::register::acceptor::Value;
use crate::register::proposer::{OpResult, Task};

impl Executor {
    /// Reads a record that may concern this cluster, unless a read is under way.
    pub fn on_look(&mut self, cx: &mut Context, birth: Birth) {
        let job = birth.id();
        if self.reading.insert(job) {
            cx.propose_in_order(&birth, Task::Read, Purpose::Look(job));
        }
    }

    /// Whether this cluster still waits for the answer to its offer for this attempt.
    pub fn holds_offer(&self, key: AttemptKey, now: Instant) -> bool {
        self.offers.get(&key.job).is_some_and(|offer| offer.epoch == key.epoch && now < offer.until)
    }

    pub fn look_again(&mut self, cx: &mut Context, job: JobId) {
        let queued = self.allocations.open_of(job).map(|(_, a)| &a.row.birth);
        let birth = self.of_job(&job).map(|(_, a)| &a.row.birth).chain(queued).next().cloned();
        if let Some(birth) = birth {
            self.on_look(cx, birth);
        }
    }

    /// Ends the read that `on_look` began, and returns the chosen record.
    pub fn on_read(&mut self, cx: &mut Context, job: JobId, result: OpResult) -> Option<Arc<JobRecord>> {
        self.reading.remove(&job);
        if matches!(result, OpResult::Forgotten) {
            // The job ended long ago, so any attempt here is obsolete.
            self.supersede(cx, job, None);
            self.stop_begun(cx, job);
            self.withdraw_allocations(cx, job);
            self.drop_site_cancels(cx, job);
        } else if matches!(result, OpResult::Missing) {
            self.skip_allocation(cx, job);
            self.drop_site_cancels(cx, job);
        }
        let OpResult::Value { value: Value::Job(record), .. } = result else { return None };
        Some(record)
    }

    /// Starts or stops the job's attempts here, so that they agree with its chosen record.
    pub fn follow_record(&mut self, cx: &mut Context, gates: &mut Gates, job: JobId, record: &JobRecord) {
        let mine = record.placement.clone().filter(|p| p.cluster == cx.cfg.name);
        let current = mine.as_ref().map(|_| AttemptKey { job, epoch: record.epoch });
        self.supersede(cx, job, current);
        if self.follow_begun(cx, gates, record) {
            return;
        }
        self.follow_site_cancels(cx, record);
        self.follow_parents(cx, gates.quota, record);
        self.follow_clearance(cx, gates.quota, record);
        self.follow_allocations(cx, gates.leases, gates.quota, record);
        self.ask_for_clearance(cx, gates.leases, record);
        self.queue_children(cx, job);
        let (Some(placement), Some(key)) = (mine, current) else { return };
        if self.strays.contains(&key) || self.allocations.stage(&key).is_some_and(|stage| stage.is_closing())
        {
            return;
        }
        if !self.attempts.contains_key(&key) {
            // An attempt that was admitted before this disk was replaced may still run unseen, and refusing it would
            // let the job restart at once. Only a lease revocation or an operator may allow that.
            let known = gates.leases.answers_for(&placement.contact)
                || self.ended_unknown.contains(&key)
                || self.is_cleared(&key);
            if known
                && !self.done.contains(&key)
                && may_begin_under(cx, gates.leases, &placement, &record.spec)
            {
                self.admit(cx, gates, key, record, &placement);
            }
            return;
        }
        if record.cancel.is_some() {
            return self.stop(cx, key, StopReason::Cancel);
        }
        if let Some(attempt) =
            self.attempts.get_mut(&key).filter(|a| a.row.spec.priority != record.spec.priority)
        {
            attempt.row.spec.priority = record.spec.priority;
            self.sched.reprioritise(&key, record.spec.priority, record.spec.may_be_preempted());
            self.save(cx, key);
            self.queue_changed(cx, gates);
        }
        self.follow_time_limit(cx, gates, key, record);
        let is_undisturbed =
            |attempt: &&mut Attempt| matches!(attempt.phase, Phase::Starting | Phase::Running);
        if record.halted()
            && (record.spec.options().leader_group.is_some()
                || Cause::of_stop(&record.reason) == Cause::GroupHalted)
            && let Some(attempt) = self.attempts.get_mut(&key).filter(is_undisturbed)
        {
            // Marking the attempt as preempted makes its outcome say why it was stopped. The success of a job's leader
            // group counts only if nothing else stopped that group.
            attempt.row.preempted.get_or_insert(HALTED.into());
            self.save(cx, key);
        }
        if record.halted() || self.follow_move(cx, key, record) {
            return self.stop(cx, key, StopReason::Drain);
        }
        self.review_unreachable(cx, key, record);
        self.record_outlook(cx, key, record);
        let unstarted = self.attempts.get(&key).is_some_and(|a| a.phase == Phase::Starting);
        if unstarted {
            self.start(cx, gates, key, record);
        }
    }

    /// Turns a placement into an attempt: books its capacity, saves its row and starts it. An attempt that cannot run
    /// here is closed as refused.
    pub(crate) fn admit(
        &mut self,
        cx: &mut Context,
        gates: &mut Gates,
        key: AttemptKey,
        record: &JobRecord,
        placement: &Placement,
    ) {
        let spec = &record.spec;
        let is_cleared = self.is_cleared(&key);
        let request = self.request_of(spec, &record.birth, cx.now.mono);
        let capped = self.within_caps(&key, &request);
        let is_allocated = self.forget_allocation(cx, key);
        if is_allocated && !self.sched.running().contains_key(&key) {
            self.book_allocation(
                cx,
                gates.reservations,
                key,
                capped.clone().unwrap_or_else(|| request.clone()),
            );
        }
        let held = self.offers.get(&key.job).is_some_and(|g| g.epoch == key.epoch);
        self.drop_request(&key.job);
        gates.reservations.note_promises(cx, &mut self.sched);
        let request = self.request_of(spec, &record.birth, cx.now.mono);
        let offered = self.sched.running().get(&key).map(|running| running.shares.clone());
        let shares = if !held {
            // The offer expired or this peer restarted, so the job must fit into what is free now.
            self.sched.fit_now(capped.as_ref().unwrap_or(&request), cx.now.mono)
        } else if is_allocated {
            offered
        } else {
            let better = self.spread(key, spec, cx.now.mono).or_else(|| self.off_idle_rentals(cx, key));
            better.filter(|shares| self.exceeds_cap(cx, &key, spec, &request, shares).is_none()).or(offered)
        };
        if held {
            // The offered capacity now belongs to the attempt.
            self.offers.remove(&key.job);
        } else {
            self.release_offer(&key.job, cx.now.mono);
        }
        let binding = (placement.contact, placement.incarnation);
        let current = gates.leases.renewed_at(binding).is_some();
        let refusal = if is_cleared {
            None
        } else if let Some(why) = self.closed_to(cx.members(), gates.quota, &record.birth.tenant) {
            Some(why)
        } else if record.cancel.is_some() {
            Some("cancelled before it started".into())
        } else if record.halted() {
            Some(starling_model::cause::OTHER_GROUP_ENDED.into())
        } else if !current {
            // An attempt is never started under a lease term that has ended.
            Some("the cluster's lease was revoked before the attempt could start".into())
        } else if shares.is_none() {
            Some("its capacity was given to other jobs".into())
        } else {
            let over_cap = self.exceeds_cap(cx, &key, spec, &request, shares.as_deref().unwrap_or_default());
            over_cap.or_else(|| gates.quota.refuses(self, &key, spec, binding))
        };
        let shares = if held || refusal.is_none() { shares.unwrap_or_default() } else { Vec::new() };
        let is_unlimited = starling_model::spec::grace::is_unlimited(spec)
            || super::grace::starts_unlimited(cx, gates.quota, spec);
        let row = Row {
            birth: record.birth.clone(),
            epoch: key.epoch,
            spec: (**spec).clone(),
            shares,
            node_names: Vec::new(),
            binding,
            moving_to: None,
            grace: if is_unlimited {
                Some(Span::FOREVER)
            } else {
                starling_model::spec::grace::imposed(spec)
            },
            preempted: None,
            closed: None,
            trail: Some(Trail::of(record, placement)),
        };
        if refusal.is_none() {
            self.book(key, request, &row, cx.now.mono);
        }
        self.attempts.insert(key, Attempt::new(row, cx.now));
        self.name_submitter(gates.quota, &key);
        self.report_dirty = true;
        if let Some(why) = refusal {
            if is_allocated {
                cx.backend(BackendCommand::Stop { key, notice: Span::ZERO, reason: StopReason::Superseded });
            }
            return self.ended(cx, gates, key, Outcome::Refused(why), None, cx.now.wall);
        }
        let shares = self.attempts.get(&key).map(|a| a.row.shares.clone()).unwrap_or_default();
        self.check_admission(cx, gates.quota, key, &shares);
        self.save(cx, key);
        if is_cleared {
            return self.start_cleared(cx, gates, key, record);
        }
        self.start(cx, gates, key, record);
    }

    /// Tells the backend to start an admitted attempt, if its lease term is current and was renewed recently.
    pub(crate) fn start(&mut self, cx: &mut Context, gates: &Gates, key: AttemptKey, record: &JobRecord) {
        if self.awaits_extension(cx, gates.quota, key, record) {
            return;
        }
        // While the attempt is moving to another lease, it is unknown which lease the record names.
        let Some(attempt) = self.attempts.get(&key).filter(|a| a.row.moving_to.is_none()) else {
            return;
        };
        let lacks_charge = |grace| !gates.quota.covers(&record.spec.tenant, &key, grace);
        if !attempt.was_cleared && attempt.row.grace.is_some_and(lacks_charge) {
            // The coordinator prompts again in a second.
            return;
        }
        let binding = attempt.row.binding;
        let renewed_at = gates.leases.renewed_at(binding);
        let Some(renewed_at) = renewed_at.filter(|at| is_recently_renewed(cx, *at, &record.spec)) else {
            return;
        };
        let spec = attempt.row.spec.clone();
        let shares = attempt.row.shares.clone();
        let Some(mut start) = start_command(cx, gates.quota, record, spec, shares, (binding, renewed_at))
        else {
            return;
        };
        if starling_model::spec::grace::is_unlimited(&record.spec) {
            starling_model::spec::grace::unlimit(&mut start.spec);
        }
        self.confine_to_caps(&mut start);
        let now = cx.now.wall;
        if let Some(attempt) = self.attempts.get_mut(&key) {
            attempt.start_sent_at.get_or_insert(now);
        }
        cx.backend(BackendCommand::Start(start));
    }
}

/// The command for the record's current attempt, or None while an earlier attempt still has files to hand over.
pub(crate) fn start_command(
    cx: &Context,
    quota: &Quota,
    record: &JobRecord,
    mut spec: JobSpec,
    shares: Vec<starling_protocol::api::NodeShare>,
    (binding, renewed_at): ((starling_base::ContactId, u64), Instant),
) -> Option<Box<StartCommand>> {
    let restore = checkpoints::restore(cx.view, record)?;
    spec.image = spec.pinned_image();
    spec.image_digest = None;
    if let Some(of) = &record.group_of {
        // The clusters of the job's other groups are known only after placement.
        let names = reserved::GROUPS.get(&spec.env).unwrap_or_default();
        let at = names.iter().zip(&of.clusters).map(|(name, cluster)| format!("{name}={cluster}"));
        spec.env.insert("STARLING_GROUP_CLUSTERS".into(), at.collect::<Vec<_>>().join(","));
        if of.expects_addresses(cx.view) || group_address::is_reached_by_node(&spec) {
            reserved::GROUP_ADDRESSES.set(&mut spec.env, &String::new());
        }
        spec.keep_shards_of(of.index as usize, &of.clusters);
    }
    spec.max_runtime = spec.max_runtime.map(|limit| limit.min(record.runtime_left().unwrap_or(limit)));
    let edits = record.part::<Edits>().time_limits;
    if edits > 0 {
        reserved::TIME_LIMIT_EDITS.set(&mut spec.env, &edits);
    }
    if let Some(shortest) = spec.options().shortest_run
        && queuing::is_allowed_at(cx.view, &cx.cfg.name)
    {
        reserved::SHORTEST_ALLOCATION.set(&mut spec.env, &shortest);
    }
    if record.follows_only_failed_starts() {
        reserved::FIRST_RUN.set(&mut spec.env, &());
    }
    if record.birth.minter == cx.cfg.name && origin::is_script_with_folder(&spec) {
        reserved::SUBMITTED_HERE.set(&mut spec.env, &());
    }
    if spec.code().is_some() {
        reserved::SUBMITTED_AT.set(&mut spec.env, &record.submitted_at.0);
    }
    if quota.limits_gpus(&spec.tenant) {
        reserved::HAS_GPU_QUOTA.set(&mut spec.env, &());
    }
    let mut start = StartCommand {
        key: AttemptKey { job: record.id(), epoch: record.epoch },
        data: Default::default(),
        secrets: Default::default(),
        shares,
        binding,
        renewed_at,
        checkpoint: record
            .checkpoint
            .as_ref()
            .map(|c| c.uri.clone())
            .or_else(|| spec.checkpoint.as_ref().map(|c| c.path.clone())),
        trace: record.trace,
        restore,
        code_from: code_sources(cx.view, record),
        spec,
    };
    starling_protocol::allocation::set_queued(&mut start, false);
    starling_protocol::allocation::set_begin(&mut start, None);
    starling_protocol::clearance::set_conditions(&mut start, None);
    Some(Box::new(start))
}

/// Whether the lease was renewed within half the job's grace period.
fn is_recently_renewed(cx: &Context, renewed: Instant, spec: &JobSpec) -> bool {
    spec.on_lost_contact.grace.is_none_or(|grace| cx.now.mono.since(renewed) < grace.scale(1, 2))
}

/// Whether the placement's lease is fresh enough to admit an attempt. After half the grace period without a renewal, as
/// after a suspend, the attempt might expire as it starts. The coordinator prompts again in a second.
fn may_begin_under(cx: &Context, leases: &Leases, placement: &Placement, spec: &JobSpec) -> bool {
    let renewed = leases.get(&placement.contact).and_then(|c| c.renewed);
    renewed.is_none_or(|at| is_recently_renewed(cx, at, spec))
}
