//! The judge: what the ledger, the users' histories and production's own counters must never show.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{JobId, Span};
use starling_core::STEP_WORK_MAX;
use starling_model::consistency::linear::Verdict;
use starling_model::consistency::linear::job::JobHistory;
use starling_model::files::StoredTree;
use starling_model::record::recovery::recoveries;
use starling_model::{JobRecord, JobState};
use starling_protocol::api::AttemptKey;
use starling_protocol::{Table, Write};

use super::guards::Execution;
use super::membership::was_recovered;
use super::users::Act;
use super::{Event, Form, Mix, World, shapes};

/// What a run showed.
#[derive(Debug, Clone, Default)]
pub struct Outcomes {
    pub seed: u64,
    /// The features that were drawn or forced, and those of them that had an effect.
    pub mix: Mix,
    pub used: Mix,
    /// The releases from which a running peer was upgraded.
    pub upgraded_from: BTreeSet<&'static str>,
    pub peers: usize,
    pub submitted: usize,
    pub succeeded: usize,
    /// Jobs that were cancelled, or rightly ended by a dependency or a time limit.
    pub cancelled: usize,
    /// Jobs that ran more than once.
    pub moved: usize,
    pub executions: usize,
    /// Jobs with groups that ran, and those of which groups ran in several clusters.
    pub grouped: usize,
    pub spread: usize,
    /// Attempts that were preempted for jobs with groups.
    pub preempted_for_groups: usize,
    /// Queued allocations that started without an admission.
    pub unadmitted: usize,
    /// Jobs whose record had five homes in the end.
    pub at_five_homes: usize,
    /// Reservations that some cluster kept, and how often a look at one found an attempt of its tenant inside.
    pub reserved: usize,
    pub inside: usize,
    /// Copies of trees that were made, and that were deleted again.
    pub copies_made: usize,
    pub datasets_fetched: usize,
    pub copies_deleted: usize,
    /// Attempts that started from a checkpoint,
    pub resumed: usize,
    /// and checkpoints that they found corrupt.
    pub fell_back: usize,
    /// Writes to objects that were acknowledged, and that lost to another.
    pub object_writes: usize,
    pub object_conflicts: usize,
    /// The registers that names got after they were reclaimed.
    pub names_reused: usize,
    /// Keys under which a second job ran, where that is a stated limit: the first one was forgotten.
    pub twice_forgotten: usize,
    /// The same where the two were given different replicas.
    pub twice_apart: usize,
    /// Faults injected, by kind; lost and repeated messages are counted apart.
    pub faults: BTreeMap<&'static str, u64>,
    pub messages: u64,
    pub lost: u64,
    pub repeated: u64,
    /// Operations of users that were checked for linearizability, and histories too long to decide.
    pub linear_ops: usize,
    pub undecided: usize,
    pub violations: Vec<String>,
    /// The most work that one step of a core did.
    pub step_work: u64,
    pub trace_hash: u64,
    pub simulated: Span,
    /// From the healing until all jobs were final, and the bound that was stated for it.
    pub settled: Option<Span>,
    pub settle_bound: Span,
}

/// A record in one line of the trace.
fn summary(record: &JobRecord) -> String {
    let JobRecord { generation, version, state, epoch, reason, .. } = record;
    let homes: Vec<_> = record.homes().iter().map(|home| &home.peer).collect();
    let next: Vec<_> = record.sealed.iter().flat_map(|next| next.iter()).map(|home| &home.peer).collect();
    let copies: Vec<_> =
        record.files.copies().map(|(tree, copy)| (tree.role, &copy.holder.peer, copy.confirmed)).collect();
    format!("g{generation} v{version} {homes:?} to {next:?} {state:?} epoch {epoch} {reason:?} {copies:?}")
}

impl World {
    pub(super) fn violation(&mut self, what: String) {
        self.note(|w| {
            format!("VIOLATION {what}\n{}", w.machines.iter().map(|m| m.name.to_string()).collect::<String>())
        });
        if self.violations.len() < 50 {
            self.violations.push(what);
        }
    }

    /// Learns of jobs, and of their tombstones, from what a peer writes.
    pub(super) fn note_write(&mut self, i: usize, write: &Write) {
        let (Table::Acceptors, [kind, id @ ..], Some(_)) = (write.table, &*write.key, &write.value) else {
            return;
        };
        let Ok(job) = id.try_into().map(JobId) else { return };
        if *kind == b't' {
            self.users.buried.insert(job);
        } else if let Some(record) = self.machines[i].core.as_ref().and_then(|core| core.hint(&job)) {
            self.note(|w| format!("{} STORES {job} {}", w.machines[i].name, summary(record)));
            self.births.entry(job).or_insert_with(|| record.birth.clone());
            if recoveries(record.generation) > 0 && self.membership.rebuilt.insert(job) {
                self.checkpoints.rebuilt(record);
            }
            for stored in &record.files.trees {
                self.membership.listed.entry((stored.tree.id, job)).or_insert(recoveries(record.generation));
            }
            // A peer may adopt a copy later, but an array or a dependent job may have counted the loss by then.
            if record.files.outputs().is_some_and(|outputs| self.has_lost_its_source(outputs)) {
                self.files.lacking.insert(job);
            }
            let listed: Vec<_> = record.files.checkpoints().map(|(id, _)| id).collect();
            self.note_use(Form::Pause, starling_model::record::leases::pause::is_reason(&record.reason));
            listed.into_iter().for_each(|id| self.note_late_replacement(job, id));
            self.note_small_logs(job);
            self.check_version(i, job);
        }
    }

    /// Whether the disk that first had this tree is gone for good, and no other has confirmed a copy.
    fn has_lost_its_source(&self, stored: &StoredTree) -> bool {
        let exists = |store| self.machines.iter().any(|machine| machine.has_disk(store));
        stored.copies.first().is_some_and(|source| !exists(source.holder.store))
            && !stored.copies.iter().any(|copy| copy.confirmed && exists(copy.holder.store))
    }

    fn note_uses(&mut self, seen: &Outcomes) {
        let happened = |kind| seen.faults.contains_key(kind);
        for (form, used) in [
            (Form::Files, !self.files.contents.is_empty()),
            (Form::Checkpoints, seen.resumed > 0),
            (Form::Datasets, seen.datasets_fetched > 0),
            (Form::Objects, seen.object_writes > 0),
            (Form::Groups, self.ledger.iter().any(|run| run.parent.is_some())),
            (Form::Limited, self.ledger.iter().any(|run| run.limited)),
            (Form::Reserved, seen.reserved > 0),
            (Form::Arrays, self.ledger.iter().any(|run| run.array.is_some())),
            (Form::Keys, self.users.jobs.iter().any(|job| job.answered && job.key.is_some())),
            (Form::Five, self.births.values().any(|birth| birth.homes.len() == 5)),
            (Form::Members, happened("remove-live") || happened("remove-dead")),
            (Form::Recover, happened("remove-lost")),
            (Form::Upgrade, happened("upgrade")),
        ] {
            self.note_use(form, used);
        }
    }

    /// No step may take longer for there being more jobs.
    pub(super) fn check_work(&mut self, i: usize, work: u64) {
        if work > STEP_WORK_MAX.max(self.step_work) {
            self.violation(format!("W: a step of peer {i} visits {work} jobs; the limit is {STEP_WORK_MAX}"));
        }
        self.step_work = self.step_work.max(work);
    }

    /// What production itself counted; read before a process is gone.
    pub(super) fn count_violations(&mut self, i: usize) {
        let Some(core) = self.machines[i].core.as_ref() else { return };
        let broken: Vec<(&str, u64)> = core
            .counters()
            .iter()
            .filter(|(n, _)| n.starts_with("invariant_"))
            .map(|(n, c)| (*n, *c))
            .collect();
        let name = self.machines[i].name.clone();
        for (counter, n) in broken {
            self.violation(format!("{name} counted {counter} {n} times"));
        }
    }

    /// I2, I3 and I6 at the moment of a start: nothing newer ever ran, nothing else runs, and it fits.
    pub(super) fn check_start(&mut self, i: usize, key: AttemptKey, milli: u32) {
        let mut wrong = Vec::new();
        for other in self.ledger.iter().filter(|e| e.job == key.job) {
            if other.until.is_none() && !self.sleeps_past_its_end(other) {
                wrong.push(format!(
                    "I3: {} epoch {} starts at peer {i} while epoch {} runs at peer {}",
                    key.job, key.epoch, other.epoch, other.peer
                ));
            }
            if other.epoch >= key.epoch.0 {
                wrong.push(format!(
                    "I2: {} epoch {} starts at peer {i} after epoch {} did",
                    key.job, key.epoch, other.epoch
                ));
            }
        }
        let used = (self.machines[i].attempts.values().map(|r| r.milli).sum::<u32>() + milli).div_ceil(1_000);
        if used > shapes::GPUS {
            wrong.push(format!("I6: peer {i} runs {used} GPUs of {}", shapes::GPUS));
        }
        wrong.into_iter().for_each(|w| self.violation(w));
    }

    /// A group that starts: of its job no other one runs under another epoch, and none ever ran under a later one.
    pub(super) fn check_groups(&mut self, i: usize, key: AttemptKey, parent: Option<JobId>) {
        let Some(parent) = parent else { return };
        let mut wrong = Vec::new();
        for other in self.ledger.iter().filter(|e| e.parent == Some(parent) && e.job != key.job) {
            let runs = other.until.is_none() && !self.sleeps_past_its_end(other);
            if (runs && other.epoch != key.epoch.0) || other.epoch > key.epoch.0 {
                wrong.push(format!(
                    "G: a group of {parent} starts at peer {i} under epoch {}, another at peer {} under {}",
                    key.epoch, other.peer, other.epoch
                ));
            }
        }
        wrong.into_iter().for_each(|w| self.violation(w));
    }

    /// Some epoch of which every group finished.
    fn groups_finished(&self, record: &JobRecord) -> bool {
        let groups: Vec<JobId> =
            (0..record.children()).filter_map(|g| Some(record.child_birth(g)?.id())).collect();
        self.ledger.iter().map(|e| e.epoch).filter(|epoch| *epoch <= record.epoch.0).any(|epoch| {
            let done = |g: &JobId| self.ledger.iter().any(|e| e.job == *g && e.epoch == epoch && e.finished);
            groups.iter().all(done)
        })
    }

    /// I5 at the moment of a start: GPUs of the tenant that run anywhere, by those who know that it is limited. Once
    /// all have known, no peer starts anything without knowing, a new disk or not.
    pub(super) fn check_limit(&mut self, i: usize, key: AttemptKey) {
        let Some(limit) = self.scenario.limit else { return };
        let counts = |e: &&Execution| e.limited && e.until.is_none() && !self.sleeps_past_its_end(e);
        let used: u32 = self.ledger.iter().filter(counts).map(|e| e.milli).sum::<u32>().div_ceil(1_000);
        if used > limit {
            self.violation(format!("I5: with {key} at peer {i} the tenant runs {used} GPUs of {limit}"));
        }
        if self.users.limit_known && !self.knows_the_limit(i) {
            self.violation(format!("I5: peer {i} starts {key} and knows of no limit"));
        }
    }

    pub(super) fn knows_the_limit(&self, i: usize) -> bool {
        self.machines[i].core.as_ref().is_some_and(|core| core.knows_tenant(shapes::TENANT))
    }

    /// One key is one job, also where nobody was told of the first. The documented limits are only counted.
    pub(super) fn check_one_job(&mut self, name: &str, job: JobId) {
        let ran = self.users.ran_as.entry(name.to_owned()).or_default();
        if ran.contains(&job) {
            return;
        }
        ran.push(job);
        let first = ran[0];
        if first == job {
            return;
        }
        if self.scenario.retain.is_some() && self.is_over(&first) && self.users.buried.contains(&first) {
            self.note(|_| format!("LIMIT {name} ran as {first}, was forgotten, and runs as {job}"));
            self.users.twice_forgotten += 1;
        } else if self.born_apart(&first, &job) {
            self.users.twice_apart += 1;
        } else {
            self.violation(format!("S2: {name} ran as {first}, and runs as {job}"));
        }
    }

    /// Whether the ring gave two jobs different replicas, because members changed or `replicas` was being raised.
    fn born_apart(&self, a: &JobId, b: &JobId) -> bool {
        let peers =
            |job| Some(self.births.get(job)?.homes.iter().map(|home| &home.peer).collect::<BTreeSet<_>>());
        let (Some(a), Some(b)) = (peers(a), peers(b)) else { return false };
        (self.scenario.plan.is_some() && a != b) || (self.has(Form::Five) && a.len() != b.len())
    }

    pub(super) fn newest(&self, job: &JobId) -> Option<&JobRecord> {
        let hints = self.machines.iter().filter_map(|m| m.core.as_ref()?.hint(job));
        hints.max_by_key(|r| (r.version, r.state.is_final()))
    }

    fn all_final(&self) -> bool {
        self.reservations_over()
            && self.membership_settled()
            && self.unsettled_service().is_none()
            && self.machines.iter().all(|m| m.attempts.is_empty())
            && self.users.jobs.iter().filter(|j| j.answered).all(|j| j.id.is_some_and(|id| self.is_over(&id)))
    }

    /// As far as the homes' last accepted values show; or nobody knows it any more.
    fn is_over(&self, job: &JobId) -> bool {
        self.newest(job).map_or(self.scenario.retain.is_some(), |r| r.state.is_final())
    }

    /// After the healing: waits for all jobs to end, then has all of them read again. False when the run is
    /// over.
    pub(super) fn look_over(&mut self) -> bool {
        let since = self.t.since(self.healed_at);
        self.check_kept();
        let files_settled = self.reading_since.is_some() && self.users.last_open == 0 && self.files_settled();
        match self.reading_since {
            None if self.all_final() && !self.submits_wait() && !self.gangs_due(40) => {
                // As far as the homes' last accepted values show; only reads through the register count.
                self.reading_since = Some(self.t);
                let answered = (0..self.users.jobs.len()).filter(|n| self.users.jobs[*n].answered);
                let answered: Vec<usize> = answered.collect();
                self.users.last_open = 2 * answered.len();
                for n in answered.into_iter().flat_map(|n| [n, n]) {
                    self.user(Act::LastRead(n));
                }
            }
            Some(_)
                if files_settled
                    && self.sites_settled()
                    && self.pools_settled()
                    && self.unsettled_objects().is_none() =>
            {
                self.settled = Some(since);
                return false;
            }
            _ => {}
        }
        if since > self.scenario.settle_bound() {
            return false;
        }
        self.at(Span::millis(200), Event::Check);
        true
    }

    pub(super) fn judge(mut self) -> Outcomes {
        let mut seen = Outcomes {
            seed: self.scenario.seed,
            peers: self.machines.len(),
            executions: self.ledger.len(),
            faults: std::mem::take(&mut self.faults),
            messages: self.net.messages,
            lost: self.net.lost,
            repeated: self.net.repeated,
            step_work: self.step_work,
            trace_hash: self.hash,
            simulated: self.t.since(starling_base::Instant(0)),
            settled: self.settled,
            settle_bound: self.scenario.settle_bound(),
            reserved: self.reserved.kept.len(),
            inside: self.reserved.inside,
            resumed: self.checkpoints.resumed,
            fell_back: self.checkpoints.fell_back,
            copies_made: self.files.fetched,
            datasets_fetched: self.caches.fetched,
            copies_deleted: self.files.deleted,
            object_writes: self.objects.writes,
            object_conflicts: self.objects.conflicts,
            names_reused: self.objects.reused(),
            preempted_for_groups: self.preemptions.len(),
            unadmitted: self.unadmitted(),
            twice_forgotten: self.users.twice_forgotten,
            twice_apart: self.users.twice_apart,
            mix: self.scenario.mix,
            upgraded_from: std::mem::take(&mut self.upgraded_from),
            ..Outcomes::default()
        };
        (0..self.machines.len()).for_each(|i| self.count_violations(i));
        self.note_uses(&seen);
        seen.used = self.used;
        self.judge_files();
        self.judge_small_logs();
        self.judge_membership();
        self.judge_preemptions();
        self.unsettled_service().into_iter().for_each(|wrong| self.violation(wrong.into()));
        self.unsettled_objects().into_iter().for_each(|wrong| self.violation(wrong));
        let jobs = std::mem::take(&mut self.users.jobs);
        for (n, job) in jobs.into_iter().enumerate() {
            let Some(id) = job.id else { continue };
            let of = |e: &&Execution| e.submitted() == id;
            let runs: Vec<&Execution> = self.ledger.iter().filter(of).collect();
            seen.moved += usize::from(runs.iter().any(|e| e.epoch > 1));
            let finished = match job.last.first().filter(|record| record.groups.is_some()) {
                Some(record) => self.groups_finished(record),
                None if runs.iter().any(|e| e.array.is_some()) => self.array_finished(id),
                None => runs.iter().any(|e| e.finished),
            };
            seen.grouped += usize::from(runs.iter().any(|e| e.parent.is_some()));
            let apart: BTreeSet<usize> = runs.iter().filter(|e| e.parent.is_some()).map(|e| e.peer).collect();
            seen.spread += usize::from(apart.len() > 1);
            seen.at_five_homes += usize::from(job.last.first().is_some_and(|r| r.homes().len() == 5));
            if job.answered {
                seen.submitted += 1;
                self.judge_end(n, &job, finished, &mut seen);
            }
            // A recovery may take a record back to an older value.
            if self.recovers() && job.last.first().is_none_or(was_recovered) {
                continue;
            }
            seen.linear_ops += job.ops.len();
            let history = JobHistory::new(job.ops);
            let history = if self.scenario.retain.is_some() { history.that_is_forgotten() } else { history };
            match history.check() {
                Verdict::Linearizable { .. } => {}
                Verdict::GaveUp { .. } => seen.undecided += 1,
                Verdict::Not { stuck, placed } => {
                    let what = history.describe(&stuck);
                    self.violation(format!(
                        "L: job {n} ({id}) is not linearizable after {placed} answers: {what}"
                    ));
                }
            }
        }
        if self.settled.is_none() && self.violations.is_empty() {
            self.violation("S4: the run never settles".into());
        }
        seen.violations = self.violations;
        seen
    }

    fn judge_end(&mut self, n: usize, job: &super::users::UserJob, finished: bool, seen: &mut Outcomes) {
        let (id, spec) = job.id.zip(job.spec.as_ref()).expect("an answered job was submitted");
        if job.gone {
            // Whatever was read of it before, it is gone for good, and only what had ended may go.
            match (finished, job.cancelled) {
                (true, _) => seen.succeeded += 1,
                (false, true) => seen.cancelled += 1,
                (false, false) if self.may_end_early(spec, id, None) => seen.cancelled += 1,
                (false, false) => {
                    self.violation(format!("S1: job {n} ({id}) is forgotten and had never finished"));
                }
            }
            return;
        }
        let Some(first) = job.last.first() else {
            let newest = self.newest(&id).map(|r| (r.version, r.state, r.reason.clone()));
            let ended =
                newest.as_ref().map_or(self.users.buried.contains(&id), |(_, state, _)| state.is_final());
            // Where nothing was read since another job never ended, the hint must do.
            if !ended || self.reading_since.is_some() {
                let bound = self.scenario.settle_bound();
                self.dump(&id);
                let what = format!(
                    "job {n} ({id}) could not be read as ended within {bound} of healing: {newest:?}"
                );
                self.violation(format!("{}: {what}", if newest.is_some() { "S4" } else { "S1" }));
            }
            return;
        };
        // The record may move to other homes between the two reads.
        let end = |r: &JobRecord| (r.state, r.epoch, r.reason.clone(), r.checkpoint.clone(), r.finished_at);
        if let Some(other) = job.last.iter().find(|r| end(r) != end(first)) {
            self.violation(format!("I8: job {n} ({id}) was read as {first:?} and as {other:?}"));
        }
        match first.state {
            JobState::Succeeded if finished => seen.succeeded += 1,
            JobState::Cancelled if job.cancelled => seen.cancelled += 1,
            // The surviving copy of an array may lack the cancel that has reached some of its jobs.
            JobState::Failed
                if job.cancelled
                    && spec.array.is_some()
                    && first.cancel.is_none()
                    && self.membership.rebuilt.contains(&id) =>
            {
                seen.cancelled += 1
            }
            JobState::Failed | JobState::Cancelled if self.may_end_early(spec, id, Some(first)) => {
                seen.cancelled += 1
            }
            state => {
                let why = &first.reason;
                self.violation(format!("job {n} ({id}) ended as {state:?} ({why}); finished: {finished}"));
            }
        }
    }

    /// Everything known of one job, for a person who looks for the cause.
    pub(super) fn dump(&self, job: &JobId) {
        if !self.scenario.trace {
            return;
        }
        for (i, m) in self.machines.iter().enumerate() {
            let Some(core) = m.core.as_ref() else { continue };
            if let Some(r) = core.hint(job) {
                eprintln!(
                    "{} v{} {:?} epoch {} {:?} placement {:?} homes {:?}",
                    m.name, r.version, r.state, r.epoch, r.reason, r.placement, r.birth.homes
                );
            }
            let here: Vec<_> = m.attempts.keys().chain(m.ended.keys()).filter(|k| k.job == *job).collect();
            eprintln!("  peer {i}: attempts {here:?} {}", core.explain(job));
        }
        let record = self.newest(job);
        let parts = record.into_iter().flat_map(|r| {
            (0..r.children())
                .filter_map(|n| r.child_birth(n))
                .chain(r.waits_for().map(|(_, after)| after.birth.clone()))
        });
        for r in parts.filter_map(|birth| self.newest(&birth.id())).chain(record) {
            eprintln!(
                "  record {} {:?} epoch {} {:?} {:?} {:?}",
                r.id(),
                r.state,
                r.epoch,
                r.reason,
                r.ext,
                r.files
            );
        }
        eprintln!("  ledger {:?}", self.ledger.iter().filter(|e| e.job == *job).collect::<Vec<_>>());
    }
}
