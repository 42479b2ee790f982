//! Decides when a machine of a pool is rented and stopped. `provider` runs the pool's `start`, `stop` and `list`
//! commands.
//!
//! A machine is recorded on disk before its start, and stays recorded until `list` no longer shows it. It is stopped
//! only after it has left the fleet, which waits for its jobs and their files. See
//! docs/development/decisions/30-machines-on-demand.md.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use starling_base::{CompactCollect, CompactSort, Instant, JobId, Span, WallTime};
use starling_protocol::api::{AttemptKey, Event};
use starling_protocol::on_demand::Demand;
use tokio_util::sync::CancellationToken;

use super::attempt::TrackedAttempt;
use super::fleet::{Fleet, KnownRoot, MACHINES_MAX};
use super::nodes::Nodes;
use super::pools::Pool;
use super::protocol::hash;
use super::unneeded::idle_problem;

/// A provider may take this long to list a new machine.
const LISTED_WITHIN: Span = Span::secs(120);
const LIST_EVERY: Span = Span::secs(60);
/// The time between two runs of `list` while a machine is silent or is being stopped.
const LIST_OFTEN: Span = Span::secs(5);
/// `stop` is repeated after this long if it has failed, and then after twice as long each time.
const STOP_AGAIN: Span = Span::secs(5);
const STOP_AGAIN_MAX: Span = Span::secs(300);
/// A machine that has joined may take this long to load its driver.
const GPUS_WITHIN: Span = Span::secs(120);
/// The most commands of one kind that run at once.
const COMMANDS_MAX: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RentalStage {
    Starting,
    /// The machine has taken jobs.
    Ready,
    /// The machine does not answer and is not listed. The leases of its jobs are running out.
    Vanished,
    Stopping,
    /// `stop` has succeeded, and `list` has yet to confirm that.
    Stopped,
}

/// What `fleet.json` has of a machine of a pool.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rental {
    pub pool: String,
    /// The hash of its token.
    pub token: String,
    pub stage: RentalStage,
    pub since: WallTime,
    /// Whether the machine's agent has files of jobs that the peer did not get.
    pub has_results: bool,
}

/// What this run of the peer knows of a rented machine. None of it is stored.
#[derive(Debug, Clone, Default)]
pub struct RentalProgress {
    requested_at: Instant,
    /// When it last had a job, and when a waiting job was last meant to get it.
    used_at: Instant,
    wanted_at: Instant,
    is_unused: bool,
    /// When a rank last ran on it, as far as its agent has answered.
    worked_at: Instant,
    pub lost_rank_at: Option<Instant>,
    /// The jobs of which it keeps files that nobody can ask for any more.
    pub deleted_jobs: BTreeSet<JobId>,
    /// Since when it has had other GPUs than its pool declares.
    unfit_since: Option<Instant>,
    /// The time after which a `list` must begin for its lack of the machine to prove that the machine is gone.
    listed_from: Option<Instant>,
    /// Ends its start command, while that runs.
    start: Option<CancellationToken>,
    is_stop_running: bool,
    stop_due: Instant,
    stops: u32,
    /// What is wrong with it, for an operator.
    pub problem: Option<String>,
}

/// A command to run, with the name of its pool.
#[derive(Debug, Clone)]
pub enum PoolCommand {
    Start { pool: String, name: String, token: String, cancel: CancellationToken },
    Stop { pool: String, name: String },
    List { pool: String },
}

impl Fleet {
    fn set_stage(&mut self, name: &str, stage: RentalStage) {
        if let Some(rental) = self.rentals.get_mut(name) {
            rental.stage = stage;
        }
    }
}

impl Nodes {
    /// Applies a change and writes it to disk. After a failure nothing has changed, and the next round tries again.
    fn store(&mut self, change: impl FnOnce(&mut Fleet)) -> bool {
        let stored = self.change(|fleet| {
            change(fleet);
            Ok(())
        });
        stored
            .inspect_err(|error| tracing::warn!(%error, "cannot record a change of rented machines"))
            .is_ok()
    }

    fn tell(&mut self, kind: &str, name: &str, what: &str) {
        self.events.push(Event::new(kind, None, format!("the machine {name} {what}")));
    }

    fn track(&mut self, name: &str, now: Instant) -> &mut RentalProgress {
        let is_starting =
            self.fleet.rentals.get(name).is_some_and(|rental| rental.stage == RentalStage::Starting);
        // An earlier run of the peer may have requested it just now.
        self.tracked.entry(name.into()).or_insert_with(|| RentalProgress {
            requested_at: now,
            used_at: now,
            worked_at: now,
            wanted_at: now,
            listed_from: is_starting.then_some(now + LISTED_WITHIN),
            ..RentalProgress::default()
        })
    }

    pub fn rentals_of<'a>(&'a self, pool: &'a str) -> impl Iterator<Item = (&'a String, &'a Rental)> {
        self.fleet.rentals.iter().filter(move |(_, rental)| rental.pool == pool)
    }

    /// How many machines a pool could add to those that placement knows.
    pub fn spare(&self, name: &str, pool: &Pool) -> u32 {
        let is_known = |(name, rental): &(&String, &Rental)| {
            rental.stage != RentalStage::Starting && self.named(name).is_some()
        };
        pool.declared.count.saturating_sub(self.rentals_of(name).filter(is_known).count() as u32)
    }

    /// Why a machine that is starting has not become ready, if it has joined.
    pub fn hindrance(&self, name: &str, pool: &Pool) -> Option<String> {
        let id = self.named(name)?;
        let machine = self.fleet.machines.get(&id)?;
        self.obstacle(&id, machine).or_else(|| pool.mismatch(&machine.hardware.as_ref()?.capacity))
    }

    /// Notes which machines have become ready, and what they are like. The scheduler hears of both at once.
    pub fn note_arrivals(&mut self) {
        for (name, rental) in self.fleet.rentals.clone() {
            let Some((id, pool)) = self.named(&name).zip(self.pools.get(&rental.pool)) else { continue };
            if !self.links.contains_key(&id) || self.hindrance(&name, pool).is_some() {
                continue;
            }
            let hardware = self.fleet.machines.get(&id).and_then(|machine| machine.hardware.clone());
            self.pools.entry(rental.pool).and_modify(|pool| pool.seen = hardware);
            if rental.stage == RentalStage::Starting {
                self.store(|fleet| fleet.set_stage(&name, RentalStage::Ready));
            }
        }
    }

    /// Notes that a job has got this machine. A short job may be over before the next round.
    pub fn note_use(&mut self, name: &str, now: Instant) {
        let Some((own, rental)) = self.tracked.get_mut(name).zip(self.fleet.rentals.get(name)) else {
            return;
        };
        own.used_at = now;
        own.worked_at = now;
        if std::mem::take(&mut own.is_unused) {
            self.pools.entry(rental.pool.clone()).and_modify(Pool::succeed);
        }
    }

    /// Has a machine drained and stopped. Its token admits nobody any more.
    pub fn give_up(&mut self, name: &str, stage: RentalStage) -> bool {
        let id = self.named(name);
        let is_stored = self.store(|fleet| {
            let token = fleet.rentals.get(name).map(|rental| rental.token.clone());
            fleet.revoke(|hash, _| Some(hash) == token.as_deref());
            fleet.set_stage(name, stage);
            if let Some(machine) = id.and_then(|id| fleet.machines.get_mut(&id)) {
                machine.is_leaving = true;
                machine.is_revoked = machine.is_revoked || stage == RentalStage::Vanished;
            }
        });
        if is_stored && let Some(own) = self.tracked.get_mut(name) {
            own.listed_from = None;
        }
        self.notify_all();
        is_stored
    }

    fn fail(&mut self, name: &str, why: &str, was_unneeded: bool, now: Instant) {
        let began = self.track(name, now).requested_at;
        let Some(pool) = self.fleet.rentals.get(name).map(|rental| rental.pool.clone()) else { return };
        if self.give_up(name, RentalStage::Stopping) {
            self.tell("node.failed", name, why);
            let why = format!("the last machine of pool {pool} {why}");
            self.pools.entry(pool).and_modify(|pool| pool.fail(began, why, was_unneeded, now));
        }
    }

    /// Takes the next step for every machine and pool. `token` makes a new one.
    pub fn tend_rentals(
        &mut self,
        attempts: &BTreeMap<AttemptKey, TrackedAttempt>,
        demand: &Demand,
        token: &dyn Fn() -> String,
        (root, now, wall): (KnownRoot, Instant, WallTime),
    ) -> Vec<PoolCommand> {
        let mut calls = Vec::new();
        // The machines that attempts need, each with whether a rank is still on it.
        let mut busy = BTreeMap::<&str, bool>::new();
        for attempt in attempts.values() {
            let needed = attempt
                .places()
                .filter(|(rank, _)| !attempt.is_closed || self.may_send_files(attempt, *rank));
            for (_, place) in needed {
                *busy.entry(&place.node).or_default() |= !attempt.is_closed;
            }
        }
        for (name, pool) in self.pools.clone() {
            let own: Vec<_> =
                self.rentals_of(&name).map(|(machine, own)| (machine.clone(), own.clone())).collect();
            let starting = own.iter().filter(|(_, rental)| rental.stage == RentalStage::Starting);
            let mut starting: Vec<_> =
                starting.map(|(machine, rental)| (rental.since, machine.clone())).collect();
            // A machine that has joined since the scheduler computed its demand is still counted in that demand.
            let wanted = demand.pools.get(&name).filter(|own| own.spare == self.spare(&name, &pool));
            let wanted = wanted.map_or(starting.len(), |own| own.wanted as usize);
            starting.compact_sort();
            for (_, machine) in starting.iter().take(wanted) {
                self.track(machine, now).wanted_at = now;
            }
            for (machine, rental) in &own {
                let has_rank = busy.get(machine.as_str()).copied();
                calls.extend(self.tend(machine, rental, &pool, has_rank, demand, now));
            }
            let running = starting
                .iter()
                .filter(|(_, own)| self.tracked.get(own).is_some_and(|own| own.start.is_some()));
            let more = (wanted.saturating_sub(starting.len()))
                .min((pool.declared.count as usize).saturating_sub(self.rentals_of(&name).count()))
                .min(COMMANDS_MAX.saturating_sub(running.count()));
            if self.pools.get(&name).is_some_and(|pool| pool.rests(now).is_none()) {
                calls.extend((0..more).map_while(|_| self.request(&name, &pool, token(), (root, now, wall))));
            }
            let is_watched = |(machine, rental): (&String, &Rental)| match self.named(machine) {
                Some(id) => !self.is_answering(&id),
                None => rental.stage != RentalStage::Starting,
            };
            let every = if self.rentals_of(&name).any(is_watched) { LIST_OFTEN } else { LIST_EVERY };
            if !pool.is_listing
                && pool.listed_at.is_none_or(|at| now >= at + every.min(pool.commands.idle_after))
            {
                self.pools.entry(name.clone()).and_modify(|pool| pool.is_listing = true);
                calls.push(PoolCommand::List { pool: name });
            }
        }
        calls
    }

    fn request(
        &mut self,
        name: &str,
        pool: &Pool,
        token: String,
        (root, now, wall): (KnownRoot, Instant, WallTime),
    ) -> Option<PoolCommand> {
        let machine = pool.new_name();
        let cancel = CancellationToken::new();
        let rental = Rental {
            pool: name.into(),
            token: hash(&token),
            stage: RentalStage::Starting,
            since: wall,
            has_results: false,
        };
        let stored = self.change(|fleet| {
            fleet.add_token(&token, pool.commands.join_within, 1, root, wall)?;
            fleet
                .rentals
                .insert(machine.clone(), rental)
                .map_or(Ok(()), |_| Err("a name came up twice".into()))
        });
        if let Err(why) =
            stored.unwrap_or_else(|error| Err(format!("the peer cannot write to its disk: {error}")))
        {
            self.pools.entry(name.into()).and_modify(|pool| pool.fail(now, why, false, now));
            return None;
        }
        self.tell("node.requested", &machine, "is being started");
        let own = self.track(&machine, now);
        own.is_unused = true;
        own.listed_from = None;
        own.start = Some(cancel.clone());
        Some(PoolCommand::Start { pool: name.into(), name: machine, token, cancel })
    }

    /// `has_rank` is none if no attempt needs the machine, and false if those that do have ended.
    fn tend(
        &mut self,
        name: &str,
        rental: &Rental,
        pool: &Pool,
        has_rank: Option<bool>,
        demand: &Demand,
        now: Instant,
    ) -> Option<PoolCommand> {
        let id = self.named(name);
        let idle_after = pool.commands.idle_after;
        let machine = id.as_ref().and_then(|id| self.fleet.machines.get(id));
        let is_kept = machine.is_some_and(|machine| demand.kept.contains(&machine.position));
        let is_leaving = machine.is_some_and(|machine| machine.is_leaving && !machine.is_revoked);
        let (is_sending, has_results) = id.as_ref().map_or((false, false), |id| self.files_on(id));
        let mismatch = machine.and_then(|machine| pool.mismatch(&machine.hardware.as_ref()?.capacity));
        let stops = self.tracked.values().filter(|own| own.is_stop_running).count();
        let has_job = has_rank.is_some();
        let is_silent = id.as_ref().is_some_and(|id| self.is_silent(id));
        let is_dead = id.as_ref().is_some_and(|id| self.is_dead(name, id));
        let own = self.track(name, now);
        if has_rank == Some(true) && !is_silent || rental.stage == RentalStage::Starting {
            own.worked_at = now;
        }
        if has_job || is_sending || rental.stage == RentalStage::Starting {
            own.used_at = now;
        }
        own.wanted_at = if is_kept { now } else { own.wanted_at };
        own.unfit_since = mismatch.as_ref().and(own.unfit_since.or(Some(now)));
        // A machine is not kept for a waiting gang while its pool is pausing, and so cannot start the gang's other
        // machines.
        let is_unwanted = now.since(own.wanted_at) >= idle_after;
        let is_idle = now.since(own.used_at) >= idle_after && (is_unwanted || pool.rests(now).is_some());
        if id.is_some() {
            let is_overdue = now.since(own.worked_at) >= idle_after;
            let is_held = has_results && is_leaving || is_overdue && (has_job || is_sending || has_results);
            own.problem =
                is_held.then(|| idle_problem(name, pool, is_silent, has_results)).or(mismatch.clone());
        }
        let own = own.clone();
        if has_results != rental.has_results {
            self.store(|fleet| {
                if let Some(own) = fleet.rentals.get_mut(name) {
                    own.has_results = has_results;
                }
            });
        }
        match rental.stage {
            RentalStage::Starting if has_job => {
                _ = self.store(|fleet| fleet.set_stage(name, RentalStage::Ready))
            }
            RentalStage::Starting if own.unfit_since.is_some_and(|at| now.since(at) >= GPUS_WITHIN) => {
                self.fail(name, &format!("was given up: {}", mismatch.unwrap_or_default()), false, now);
            }
            RentalStage::Starting if now.since(own.requested_at) >= pool.commands.join_within => {
                let cause = self.hindrance(name, pool).unwrap_or_else(|| match own.start {
                    Some(_) => "its start command has not ended".into(),
                    None => "its agent has not joined".into(),
                });
                self.fail(
                    name,
                    &format!("was not ready within {}: {cause}", pool.commands.join_within),
                    false,
                    now,
                );
            }
            RentalStage::Starting if is_unwanted => _ = self.give_up(name, RentalStage::Stopping),
            RentalStage::Starting => {}
            RentalStage::Ready | RentalStage::Vanished if id.is_none() => {
                _ = self.give_up(name, RentalStage::Stopping)
            }
            RentalStage::Ready if is_dead && !has_job && !has_results => {
                if self.give_up(name, RentalStage::Stopping) {
                    self.tell("node.failed", name, "does not answer, so it is stopped");
                }
            }
            RentalStage::Ready if !is_idle || has_results => {}
            RentalStage::Ready if own.is_unused && is_unwanted => {
                self.fail(name, "was stopped without having run a job", true, now)
            }
            RentalStage::Ready => _ = self.give_up(name, RentalStage::Stopping),
            RentalStage::Vanished => {}
            RentalStage::Stopping | RentalStage::Stopped if id.is_some() || own.is_stop_running => {}
            RentalStage::Stopping | RentalStage::Stopped => match own.start {
                Some(start) => start.cancel(),
                None if now >= own.stop_due && stops < COMMANDS_MAX => {
                    let own = self.track(name, now);
                    own.is_stop_running = true;
                    if own.stops == 0 {
                        own.problem = None;
                    }
                    return Some(PoolCommand::Stop { pool: rental.pool.clone(), name: name.into() });
                }
                None => {}
            },
        }
        None
    }

    /// A command that has failed may have made a machine all the same, so `stop` follows.
    pub fn start_ended(&mut self, name: &str, result: Result<(), String>, now: Instant) {
        let Some(own) = self.tracked.get_mut(name) else { return };
        own.start = None;
        if self.fleet.rentals.get(name).is_some_and(|rental| rental.stage == RentalStage::Starting) {
            own.listed_from.get_or_insert(now + LISTED_WITHIN);
            if let Err(why) = result
                && self.named(name).is_none()
            {
                self.fail(name, &format!("did not start: {why}"), false, now);
            }
        }
    }

    pub fn stop_ended(&mut self, pool: &str, name: &str, result: Result<(), String>, now: Instant) {
        if result.is_ok() {
            self.store(|fleet| fleet.set_stage(name, RentalStage::Stopped));
        }
        self.pools.entry(pool.into()).and_modify(|pool| pool.listed_at = None);
        let Some(own) = self.tracked.get_mut(name) else { return };
        let pause = if result.is_ok() { STOP_AGAIN_MAX } else { STOP_AGAIN.scale(1 << own.stops.min(8), 1) };
        let is_in_vain = result.is_ok() && own.stops > 0 && own.problem.is_none();
        own.problem = match result {
            Err(why) => Some(format!("it may still cost money, because {why}. That is tried again")),
            Ok(()) if is_in_vain => {
                Some("it may still cost money, because it is still listed long after its stop".into())
            }
            Ok(()) if own.stops > 0 => own.problem.take(),
            Ok(()) => None,
        };
        own.is_stop_running = false;
        own.stops += 1;
        own.stop_due = now + pause.min(STOP_AGAIN_MAX);
        own.listed_from = Some(now);
    }

    /// Compares the machines with the output of a `list` that has run since `began`.
    pub fn list_ended(
        &mut self,
        name: &str,
        result: Result<String, String>,
        began: Instant,
        (now, wall): (Instant, WallTime),
    ) {
        let Some(pool) = self.pools.get_mut(name) else { return };
        pool.is_listing = false;
        pool.listed_at = Some(now);
        pool.list_problem = result.clone().err();
        let Ok(text) = result else { return };
        pool.foreign = pool.foreign_name_in(&text).map(str::to_owned);
        let mut listed: BTreeSet<String> =
            pool.names_in(&text).take(4 * MACHINES_MAX).map(str::to_owned).compact_collect();
        for (machine, stage) in
            self.rentals_of(name).map(|(own, rental)| (own.clone(), rental.stage)).collect::<Vec<_>>()
        {
            let is_listed = listed.remove(&machine);
            let id = self.named(&machine);
            // An agent that answers outweighs any list.
            let is_silent = id.as_ref().is_none_or(|id| self.is_silent(id));
            let own = self.track(&machine, now);
            let is_gone = !is_listed
                && is_silent
                && (stage == RentalStage::Ready || own.listed_from.is_some_and(|at| at <= began));
            match stage {
                RentalStage::Starting if is_listed => own.listed_from = Some(now),
                RentalStage::Starting if is_gone => {
                    self.fail(&machine, "vanished before it was ready", false, now)
                }
                RentalStage::Ready if is_gone => {
                    self.tell("node.failed", &machine, "has vanished");
                    self.give_up(&machine, RentalStage::Vanished);
                }
                RentalStage::Stopping | RentalStage::Stopped if is_gone && !own.is_stop_running => {
                    self.tell("node.stopped", &machine, "no longer exists");
                    self.store(|fleet| drop(fleet.rentals.remove(&machine)));
                    self.tracked.remove(&machine);
                }
                _ => {}
            }
        }
        // The remaining listed machines are unknown: their starts have succeeded too late, or the peer has lost its
        // record of them.
        for machine in listed {
            let stage =
                if self.named(&machine).is_some() { RentalStage::Ready } else { RentalStage::Stopping };
            self.tell("node.found", &machine, "exists, although the peer had no record of it");
            let rental =
                Rental { pool: name.into(), token: String::new(), stage, since: wall, has_results: false };
            self.store(|fleet| drop(fleet.rentals.insert(machine, rental)));
        }
    }
}
