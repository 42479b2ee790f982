//! Changes of the member list: a late join, removals down to a small mesh, and recovery after a majority is lost.
//!
//! The operator here takes the same steps as `starling member remove` and `starling recover`.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Instant, JobId, Rng, Span, TreeId};
use starling_model::JobRecord;
use starling_model::feature::Feature;
use starling_model::recovery::{JUMP, recoveries};
use starling_model::report::Liveness;
use starling_protocol::api::AttemptKey;
use starling_protocol::census::{Census, CensusAction, CensusRequest, Removal};
use starling_protocol::{ClientRequest, ClientResponse, Input};

use super::scenario::{Bug, Fixed};
use super::users::{Act, UserJob};
use super::{Event, Form, Mix, World};

/// How often the operator takes a step.
const STEP: Span = Span::millis(500);
/// How long the operator waits for the answers to a census.
const PATIENCE: Span = Span::secs(3);

/// What happens to the members of a mesh. The first machine always stays, because some jobs are bound to its region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Plan {
    /// The last machine joins late, and members are removed until `to` are left. The first of them may be dead.
    Shrink { to: usize, first_dies: bool },
    /// All machines but this many are lost for good, and the operator recovers the mesh. With `Form::Members`,
    /// the last machine then joins, and one member is removed.
    Recover { survivors: usize },
}

impl Plan {
    /// The plan of a seed, with its number of machines and its `replicas` setting.
    pub fn draw(seed: u64, fixed: &Fixed, mix: Mix) -> Option<(Plan, usize, usize)> {
        let mut rng = Rng::new(seed ^ 0x706c_616e);
        let mut between =
            |low: usize, high: usize| low + rng.below((high.max(low) - low + 1) as u64) as usize;
        // Some jobs with groups need two clusters.
        let least = 1 + usize::from(mix.has(Form::Groups));
        let five = if mix.has(Form::Five) { 5 } else { 0 };
        if mix.has(Form::Recover) {
            let late = usize::from(mix.has(Form::Members));
            let peers = fixed.peers.unwrap_or_else(|| between(five.max(2 * least + 1) + late, 7));
            return Some((
                Plan::Recover { survivors: between(least, peers.saturating_sub(1 + late) / 2) },
                peers,
                3,
            ));
        }
        let hasty = fixed.bug == Some(Bug::RemovesAtOnce);
        if !mix.has(Form::Members) {
            return None;
        }
        let peers = fixed.peers.unwrap_or_else(|| between(five.max(least + 1), 6));
        let to = if between(0, 1) == 0 { least } else { between(least, peers - 1) };
        let replicas = if (between(0, 3) == 0 && five == 0) || hasty { 1 } else { 3 };
        // Only a record with three replicas outlives one of them.
        let first_dies = between(0, 2) == 0 && replicas == 3 && peers > 3;
        Some((Plan::Shrink { to, first_dies }, peers, replicas))
    }
}

/// One peer's member list, as its differences from the list of all machines. It is durable.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberList {
    /// Machines of whose join it has not heard.
    unknown: BTreeSet<usize>,
    pub removed: BTreeSet<usize>,
}

impl MemberList {
    pub fn has(&self, i: usize) -> bool {
        !self.unknown.contains(&i) && !self.removed.contains(&i)
    }
}

/// An event of this module.
#[derive(Debug, Clone)]
pub enum Step {
    Join,
    /// The plan's machines die.
    Begin,
    Operate,
    /// A census request arrives at a peer.
    Ask(usize, u64, CensusRequest),
}

/// One census of the mesh, taken through the peer `via`.
struct Round {
    via: usize,
    life: u64,
    since: Instant,
    action: CensusAction,
    /// The peers that have not answered yet, by token.
    open: BTreeMap<u64, usize>,
    answers: BTreeMap<usize, Census>,
}

/// The operator's progress, and what the judge remembers of it.
#[derive(Default)]
pub struct Membership {
    /// The part of the plan that is being carried out.
    plan: Option<Plan>,
    joiner: Option<usize>,
    /// The member that is being removed.
    target: Option<usize>,
    /// The same member, once it is drained. The drain survives restarts.
    pub drained: Option<usize>,
    evacuating: bool,
    round: Option<Round>,
    /// The peer through which the last round found the target ready, if it did.
    ready_at: Option<usize>,
    /// The last result of a census, for the judge's message.
    last: String,
    /// The member list has its final form, and a recovery has nothing left to do.
    finished: bool,
    quota_asked: Option<Instant>,
    /// The epoch at which the operator last released a job.
    released: BTreeMap<JobId, u64>,
    /// The trees that the survivors had or were fetching when the recovery began.
    pub trees: Option<BTreeSet<TreeId>>,
}

/// Whether a recovery has rebuilt this record or given up its attempt.
pub fn was_recovered(record: &JobRecord) -> bool {
    recoveries(record.generation) > 0 || record.epoch.0 >= JUMP.into()
}

impl World {
    pub(super) fn recovers(&self) -> bool {
        self.has(Form::Recover)
    }

    /// The machines that have joined, and are neither removed nor dead.
    fn present(&self) -> Vec<usize> {
        (0..self.machines.len()).filter(|i| !self.machines[*i].absent).collect()
    }

    /// Must be called before the machines boot.
    pub(super) fn plan_membership(&mut self) {
        let Some(plan) = self.scenario.plan else { return };
        let (last, chaos) = (self.machines.len() - 1, self.scenario.chaos_for.0);
        self.membership.plan = Some(plan);
        if self.has(Form::Members) && last > 0 {
            self.membership.joiner = Some(last);
            self.machines[last].absent = true;
            self.machines[..last].iter_mut().for_each(|m| _ = m.list.unknown.insert(last));
            let joins = Span::secs(2) + Span(self.rng.below(chaos * 2 / 3));
            if !self.recovers() {
                self.at(joins, Event::Membership(Step::Join));
            }
        }
        let begins = Span::secs(8) + Span(self.rng.below(chaos / 2));
        self.at(begins, Event::Membership(Step::Begin));
    }

    /// Gossip carries joins and removals. Nobody listens to a member that it has removed.
    pub(super) fn merge_lists(&mut self, from: usize, to: usize) {
        if self.scenario.plan.is_some() && !self.machines[to].list.removed.contains(&from) {
            let theirs = self.machines[from].list.clone();
            let list = &mut self.machines[to].list;
            list.unknown.retain(|i| theirs.unknown.contains(i));
            list.removed.extend(theirs.removed);
        }
    }

    pub(super) fn membership_step(&mut self, step: Step) {
        match step {
            Step::Join => self.join(),
            Step::Begin => self.begin_plan(),
            Step::Ask(i, token, request) => {
                if self.runs(i) {
                    self.input(i, Input::Client { token, request: ClientRequest::Census(request) });
                }
            }
            Step::Operate => {
                self.at(STEP, Event::Membership(Step::Operate));
                match self.membership.plan {
                    _ if self.membership.finished => self.use_changed_mesh(),
                    _ if self.membership.round.is_some() => self.close_round(),
                    Some(Plan::Shrink { to, .. }) => self.shrink(to),
                    _ => self.recover(),
                }
            }
        }
    }

    fn join(&mut self) {
        let (Some(joiner), Some(sponsor)) = (self.membership.joiner, self.any_peer()) else {
            return self.at(STEP, Event::Membership(Step::Join));
        };
        self.fault("join");
        self.note(|w| format!("{} JOINS at {}", w.machines[joiner].name, w.machines[sponsor].name));
        self.machines[sponsor].list.unknown.remove(&joiner);
        self.machines[joiner].list = self.machines[sponsor].list.clone();
        (self.machines[joiner].absent, self.membership.joiner) = (false, None);
        self.boot(joiner);
    }

    fn begin_plan(&mut self) {
        let older = (0..self.machines.len()).any(|i| !self.supports(i, Feature::Operations));
        if older || (self.scenario.limit.is_some() && !self.users.limit_known) {
            return self.at(STEP, Event::Membership(Step::Begin));
        }
        let deaths = match self.scenario.plan {
            Some(Plan::Recover { survivors }) => self.present().len().saturating_sub(survivors),
            Some(Plan::Shrink { first_dies, to }) => usize::from(first_dies && self.present().len() > to),
            None => 0,
        };
        for _ in 0..deaths {
            let i = self.any_but_the_first();
            self.fault("death");
            self.stop_for_good(i);
            if self.scenario.bug == Some(Bug::LostKeepRunning) {
                self.machines[i].attempts.values_mut().for_each(|r| r.done_at = r.done_at + Span::secs(120));
            } else {
                self.stop_machine(i);
            }
        }
        if self.recovers() {
            self.write_off_lost_jobs();
        }
        let notices = Span(self.rng.below(15_000_000)).scale(u64::from(deaths > 0), 1);
        self.at(notices, Event::Membership(Step::Operate));
    }

    fn any_but_the_first(&mut self) -> usize {
        let present = self.present();
        present[1 + self.rng.below(present.len() as u64 - 1) as usize]
    }

    /// The peer never starts again, and its files are gone. Its attempts are left to their supervisors.
    fn stop_for_good(&mut self, i: usize) {
        self.note(|w| format!("{} STOPS FOR GOOD", w.machines[i].name));
        self.resume(i, None);
        self.stop_process(i);
        let m = &mut self.machines[i];
        (m.absent, m.draining, m.trees) = (true, false, Default::default());
    }

    /// Nothing is promised for a job that was submitted before the loss and is on no surviving disk.
    fn write_off_lost_jobs(&mut self) {
        let disks: Vec<_> = self.present().into_iter().filter_map(|i| self.read_disk(i, 0).ok()).collect();
        for job in self.users.jobs.iter_mut().filter(|job| !job.ops.is_empty()) {
            if !job.id.is_some_and(|id| disks.iter().any(|(core, _)| core.hint(&id).is_some())) {
                (job.written_off, job.answered) = (true, false);
            }
        }
    }

    /// A machine that has stopped for good, and that no remaining peer has removed.
    fn unremoved(&self) -> Option<usize> {
        let removed = |i: &usize| self.machines.iter().any(|m| !m.absent && m.list.removed.contains(i));
        let stopped = |i: &usize| self.machines[*i].absent && self.membership.joiner != Some(*i);
        (0..self.machines.len()).filter(stopped).find(|i| !removed(i))
    }

    fn lists_agree(&self) -> bool {
        let exact =
            |list: &MemberList| self.machines.iter().enumerate().all(|(i, m)| list.has(i) != m.absent);
        self.machines.iter().all(|m| m.absent || exact(&m.list))
    }

    fn shrink(&mut self, to: usize) {
        if self.membership.target.is_none() {
            self.membership.target = self.unremoved();
        }
        if self.membership.target.is_none() && self.present().len() > to {
            self.membership.target = Some(self.any_but_the_first());
        }
        let Some(target) = self.membership.target else {
            self.membership.finished = self.membership.joiner.is_none() && self.lists_agree();
            return;
        };
        let Some(via) = self.membership.ready_at.or_else(|| self.any_peer()) else { return };
        if via == target || !self.runs(via) || !self.machines[via].list.has(target) {
            self.membership.ready_at = None;
        } else if self.scenario.bug == Some(Bug::RemovesAtOnce) {
            self.remove(via, target, "remove-live");
        } else if self.membership.evacuating {
            if self.membership.drained.is_some() && self.runs(target) {
                self.set_drain(target, true);
            }
            self.open_round(via, CensusAction::Evacuate);
        } else {
            self.open_round(via, CensusAction::Count);
        }
    }

    fn remove(&mut self, via: usize, target: usize, kind: &'static str) {
        self.fault(kind);
        self.note(|w| format!("{} REMOVES {}: {kind}", w.machines[via].name, w.machines[target].name));
        self.machines[via].list.removed.insert(target);
        (self.membership.target, self.membership.drained, self.membership.ready_at) = (None, None, None);
        self.membership.evacuating = false;
        self.stop_for_good(target);
    }

    fn recover(&mut self) {
        let Some(via) = self.any_peer() else { return };
        while let Some(lost) = self.unremoved() {
            self.remove(via, lost, "remove-lost");
        }
        if self.lists_agree() {
            let kept = self.machines.iter().flat_map(|m| m.trees.pinned.union(&m.trees.made).copied());
            self.membership.trees.get_or_insert_with(|| kept.collect());
            self.open_round(via, CensusAction::Recover);
        }
    }

    fn open_round(&mut self, via: usize, action: CensusAction) {
        let without = self.membership.target.iter().map(|i| self.machines[*i].name.clone()).collect();
        let request = CensusRequest { without, action: action.clone(), ..CensusRequest::default() };
        let mut open = BTreeMap::new();
        for i in self.present() {
            let direct = !self.cut(via, i) && !self.cut(i, via);
            let relayed = self.net.relays && self.relay(via, i).is_some() && self.relay(i, via).is_some();
            if self.machines[via].list.has(i) && self.runs(i) && (direct || relayed) {
                let token = self.users.token();
                open.insert(token, i);
                let way = self.net.rtt.one_way(self.net.region[via], self.net.region[i]);
                self.at(way, Event::Membership(Step::Ask(i, token, request.clone())));
            }
        }
        let (life, since, answers) = (self.machines[via].life, self.t, BTreeMap::new());
        self.membership.round = Some(Round { via, life, since, action, open, answers });
    }

    /// Takes a peer's answer to the open round.
    pub(super) fn answered_census(&mut self, token: u64, response: &ClientResponse) {
        if let (Some(round), ClientResponse::Census(census)) = (&mut self.membership.round, response)
            && let Some(i) = round.open.remove(&token)
        {
            round.answers.insert(i, (**census).clone());
        }
    }

    fn close_round(&mut self) {
        let now = self.t;
        let over = |round: &mut Round| round.open.is_empty() || now.since(round.since) >= PATIENCE;
        let Some(Round { via, life, action, answers, .. }) = self.membership.round.take_if(over) else {
            return;
        };
        let was_ready = self.membership.ready_at.take().is_some();
        let m = &self.machines[via];
        let silent: Vec<usize> =
            (0..self.machines.len()).filter(|i| m.list.has(*i) && !answers.contains_key(i)).collect();
        let looks_alive = |i: &usize| {
            m.views[1].members.get(&self.machines[*i].name).is_some_and(|m| m.liveness == Liveness::Alive)
        };
        if m.life != life || !self.runs(via) || !answers.contains_key(&via) || silent.iter().any(looks_alive)
        {
            return;
        }
        let most = Census::most(answers.values());
        self.membership.last = format!("{most:?}");
        self.note(|w| {
            format!("CENSUS at {via}, {action:?} {:?}, silent {silent:?}: {answers:?}", w.membership.target)
        });
        let Some(target) = self.membership.target else {
            // A core learns the member list a moment after its peer does.
            let agreed = silent.is_empty() && answers.values().all(|one| one.members.len() == answers.len());
            self.membership.finished = agreed && most.stranded + most.rebuilding == 0;
            if self.membership.finished && self.membership.joiner.is_some() {
                self.membership.plan = Some(Plan::Shrink { to: answers.len(), first_dies: false });
                self.membership.finished = false;
                self.join();
            }
            return;
        };
        let alive = answers.contains_key(&target);
        // Files that died with the machine cannot be saved, so the operator accepts their loss.
        let most = if self.machines[target].absent { Census { files: 0, ..most } } else { most };
        match most.removal(alive, silent.len()) {
            _ if alive && self.membership.drained.is_none() => {
                (self.membership.drained, self.membership.evacuating) = (Some(target), true);
            }
            Removal::Moving => self.membership.evacuating = true,
            Removal::Ready if !alive && (was_ready || action == CensusAction::Count) => {
                self.remove(via, target, "remove-dead");
            }
            Removal::Ready if was_ready => self.remove(via, target, "remove-live"),
            Removal::Ready => self.membership.ready_at = Some(via),
            _ => {}
        }
    }

    /// Releases recovered jobs. After the healing, it also sets the quota again and submits one more job.
    fn use_changed_mesh(&mut self) {
        let records = self
            .births
            .keys()
            .filter_map(|job| self.newest(job))
            .filter(|r| r.group_of.is_none() && !r.state.is_final());
        let held: Vec<_> = records.filter(|r| r.held_by_recovery()).map(|r| (r.id(), r.epoch.0)).collect();
        for (job, epoch) in held {
            let Some(i) = self.any_peer() else { return };
            if self.membership.released.insert(job, epoch).is_none() {
                self.fault("release-recovered");
            }
            self.note(|_| format!("RELEASES {job}"));
            let token = self.users.token();
            self.input(i, Input::Client { token, request: ClientRequest::Release { job, by: "op".into() } });
        }
        if !self.healed || self.membership_settled() || self.submits_wait() {
            return;
        }
        self.users.limit_set &= self.membership.quota_asked.is_some();
        if self.scenario.limit.is_some() && !self.users.limit_set {
            if self.membership.quota_asked.is_none_or(|at| self.t.since(at) > Span::secs(11)) {
                self.membership.quota_asked = Some(self.t);
                self.set_limit();
            }
            return;
        }
        self.users.jobs.push(UserJob::default());
        self.user(Act::Submit(self.users.jobs.len() - 1));
    }

    /// The plan is carried out, and the mesh has accepted a job since.
    pub(super) fn membership_settled(&self) -> bool {
        self.scenario.plan.is_none()
            || self.users.jobs.iter().skip(self.scenario.jobs).any(|job| job.answered)
    }

    /// M1, at the end of a run.
    pub(super) fn judge_membership(&mut self) {
        if !self.membership.finished && self.scenario.plan.is_some() {
            let Membership { target, last, .. } = &self.membership;
            self.violation(format!(
                "M1: the operator never finishes; removing {target:?}, last census {last}"
            ));
        } else if !self.membership_settled() {
            self.violation("M1: the changed mesh accepts no new quota or no new job".into());
        }
    }

    /// M2, at the moment of a start: every recovery of a job needs a release of its own.
    pub(super) fn check_released(&mut self, key: AttemptKey, job: JobId) {
        let released = self.membership.released.get(&job).copied().unwrap_or(0);
        if key.epoch.0 / u64::from(JUMP) > released / u64::from(JUMP) {
            self.violation(format!("M2: {key} was recovered, and starts before its release"));
        }
    }
}
