//! Each machine's data service, and what the judge requires of jobs' code, outputs and logs.
//!
//! Garbage collection is as harsh as the protocol allows: a tree is deleted the moment nothing pins it.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Bytes, Instant, JobId, PeerName, Rng, Span, TreeId};
use starling_model::files::{Role, StoredTree, holders};
use starling_model::mesh::feature::Feature;
use starling_model::spec::files::{FilesSpec, Tree};
use starling_model::{JobRecord, JobSpec};
use starling_protocol::Input;
use starling_protocol::api::{AttemptKey, StartCommand};
use starling_protocol::data::{CollectedLogs, DataCommand, DataEvent, EarlierOutputs};

use super::checkpoints::Spool;
use super::scenario::Bug;
use super::users::Act;
use super::{Event, Form, World};

/// The trees on one machine.
#[derive(Debug, Default)]
pub struct Trees {
    /// Pinned trees that have been fetched. Only these count as copies.
    pub kept: BTreeSet<TreeId>,
    /// Trees that were uploaded or collected here. Others can fetch them.
    pub made: BTreeSet<TreeId>,
    pub pinned: BTreeSet<TreeId>,
    /// Kept trees with flipped bits. Nobody can read them.
    pub rotten: BTreeSet<TreeId>,
    /// Those of them that a verification has found.
    pub found_rotten: BTreeSet<TreeId>,
    /// Their jobs have expired or were deleted, so a copy in the cache need not be saved.
    pub discarded: BTreeSet<TreeId>,
    pub spools: BTreeMap<AttemptKey, Spool>,
}

/// Work of a data service that ends later.
#[derive(Debug, Clone)]
pub enum DataWork {
    Fetch(TreeId, Vec<PeerName>),
    Verify(TreeId),
    Collect { key: AttemptKey, earlier: Option<Vec<EarlierOutputs>>, logs: bool, small_logs: bool },
    Tell(DataEvent),
    Prefetch(u64),
}

/// What the judge remembers.
#[derive(Debug, Default)]
pub struct FilesSeen {
    /// Jobs whose code was seen confirmed on two disks: no single fault may lose it.
    safe: BTreeSet<JobId>,
    /// When every peer was last restarted after the jobs had ended, which makes it check all of its pins.
    audited: Option<Instant>,
    /// The attempts whose outputs each tree has.
    pub(super) contents: BTreeMap<TreeId, BTreeSet<AttemptKey>>,
    /// The jobs of which some outputs could not be stored at first, or were lost for a while.
    pub(super) lacking: BTreeSet<JobId>,
    /// The attempts whose logs were in their records, each with the first version that was seen to have them.
    pub(super) small_logs: BTreeMap<AttemptKey, u64>,
    pub fetched: usize,
    pub deleted: usize,
}

pub(super) fn tree(kind: u8, name: &[u8], epoch: u64) -> Tree {
    let mut bytes = [kind; 32];
    bytes[1..=name.len()].copy_from_slice(name);
    bytes[24..].copy_from_slice(&epoch.to_be_bytes());
    Tree { id: TreeId::from_bytes(bytes), files: 1, bytes: Bytes(1) }
}

impl World {
    /// Gives most jobs code, which several of them share, and uploads it as the API of peer `i` would.
    pub(super) fn upload(&mut self, i: usize, spec: &mut JobSpec, shape: &mut Rng) -> bool {
        if !self.has(Form::Files) || shape.chance(0.25) {
            return true;
        }
        let code = tree(1, &[], shape.below(4));
        spec.files = Some(FilesSpec { code: Some(code), ..FilesSpec::default() });
        if self.has(Form::Checkpoints) {
            super::checkpoints::keep_checkpoints(spec, shape);
        }
        if shape.chance(0.3) && spec.groups.list.is_empty() {
            spec.placement.regions = vec![format!("r{}", self.net.region[0])];
        }
        self.continue_others(spec, shape);
        self.keep_queuing(spec, shape);
        let m = &self.machines[i];
        let first = holders::candidates(&m.views[1], &spec.placement, &code.id, &m.name);
        let Some(at) = first.first().map(|member| self.index[&member.peer]) else { return false };
        if !self.runs(at) || !self.supports(i, Feature::Files) {
            return false;
        }
        self.machines[at].trees.made.insert(code.id);
        true
    }

    /// The data service starts with the core's pins, and deletes everything else.
    pub(super) fn boot_trees(&mut self, i: usize) {
        let m = &mut self.machines[i];
        let pinned = m.core.as_ref().map(|core| core.pinned_trees()).unwrap_or_default();
        if self.scenario.bug == Some(Bug::PinsForgotten) {
            m.trees.kept.clear();
        }
        if self.scenario.bug != Some(Bug::NeverUnpins) {
            m.trees.kept.retain(|tree| pinned.contains(tree));
        }
        m.trees.pinned = pinned;
        self.check_confirmed();
    }

    pub(super) fn data_command(&mut self, i: usize, command: DataCommand) {
        self.note(|w| format!("{} {command:?}", w.machines[i].name).chars().take(200).collect());
        let work = match command {
            DataCommand::Prefetch { ticket, what } => return self.prefetch(i, ticket, *what),
            DataCommand::Release { ticket } => return self.release_prefetch(i, ticket),
            DataCommand::Pin(tree) => {
                if !self.supports(i, Feature::Files) {
                    self.violation(format!("U1: the older peer {i} is to keep {tree}"));
                }
                self.machines[i].trees.pinned.insert(tree);
                return;
            }
            DataCommand::Unpin(tree) => {
                self.check_survives_recovery(i, tree);
                let trees = &mut self.machines[i].trees;
                trees.pinned.remove(&tree);
                trees.heal(&tree);
                if self.scenario.bug != Some(Bug::NeverUnpins) {
                    self.files.deleted += usize::from(trees.kept.remove(&tree));
                }
                return;
            }
            DataCommand::CheckpointProgress { key, listed, durable, fenced, .. } => {
                return self.checkpoint_progress(i, key, listed, durable, fenced);
            }
            DataCommand::FinishCheckpoints(key) => return self.finish_checkpoints(i, key),
            // Unpinned trees and forgotten attempts are gone already.
            DataCommand::Discard(tree) => return self.machines[i].trees.discarded.extend([tree]),
            DataCommand::Erase(_) => return,
            DataCommand::EraseAllocation(key) => return self.erase_allocation(i, key),
            DataCommand::ExtendGrace { key, grace } => return self.extend_grace(i, key, grace),
            // Simulated jobs end before their limits, so no guard needs to know.
            DataCommand::RaiseLimit { key, limit, .. } => {
                return self.input(i, Input::Data(DataEvent::LimitRaised(key, limit)));
            }
            DataCommand::Rent(demand) => return self.rent(i, demand),
            DataCommand::Replaceable(key) => return self.give_up_on_silent(i, key),
            DataCommand::DiskUse(_) | DataCommand::SendAhead { .. } => return,
            DataCommand::Export(_) => unreachable!("no simulated job exports"),
            DataCommand::Fetch { tree, from, .. } => DataWork::Fetch(tree, from),
            DataCommand::Verify(tree) => DataWork::Verify(tree),
            DataCommand::Collect { key, outputs, earlier, logs, small_logs, .. } => {
                DataWork::Collect { key, earlier: outputs.map(|_| earlier), logs, small_logs }
            }
        };
        let slow = !self.healed && self.rng.chance(0.1);
        let takes = Span(1_000 + self.rng.below(if slow { 8_000_000 } else { 200_000 }));
        self.at(takes, Event::Data(i, self.machines[i].life, Box::new(work)));
    }

    pub(super) fn data_done(&mut self, i: usize, work: DataWork) {
        let event = match work {
            DataWork::Prefetch(ticket) => return self.prefetch_done(i, ticket),
            DataWork::Verify(tree) => self.verify(i, tree),
            // Like a real store, it trusts a tree until a read has found it corrupt.
            DataWork::Fetch(tree, _) if self.machines[i].trees.hides_rot(&tree) => {
                DataEvent::Fetched { tree, problem: None }
            }
            DataWork::Fetch(tree, from) => {
                let stored = self.can_fetch(i, tree, &from) && !self.machines[i].full;
                let trees = &mut self.machines[i].trees;
                if stored && trees.pinned.contains(&tree) {
                    self.files.fetched += usize::from(trees.kept.insert(tree));
                    trees.heal(&tree);
                }
                let confirms = stored || self.scenario.bug == Some(Bug::ConfirmsUnfetched);
                DataEvent::Fetched { tree, problem: (!confirms).then(|| "no source, or no room".into()) }
            }
            DataWork::Tell(event) => event,
            DataWork::Collect { key, earlier, logs, small_logs } => {
                let outputs =
                    earlier.map(|earlier| self.collect_outputs(i, key, &earlier)).unwrap_or_default();
                let small = if logs && small_logs { self.small_logs(key) } else { None };
                let logs = logs && small.is_none();
                let logs_left = logs && self.machines[i].full;
                let logs = (logs && !logs_left).then(|| tree(3, &key.job.0, key.epoch.0));
                self.machines[i].trees.made.extend(outputs.tree.iter().chain(&logs).map(|tree| tree.id));
                let logs = small.map(Box::new).map(CollectedLogs::Small).or(logs.map(CollectedLogs::Tree));
                DataEvent::Collected { key, outputs: Box::new(outputs), logs, logs_left }
            }
        };
        self.input(i, Input::Data(event));
    }

    pub(super) fn can_fetch(&self, i: usize, tree: TreeId, from: &[PeerName]) -> bool {
        let has = |at: usize| self.machines[at].trees.has(&tree);
        has(i)
            || from.iter().map(|peer| self.index[peer]).any(|at| has(at) && self.runs(at) && !self.cut(at, i))
    }

    /// The planted bug: a peer that hears nobody takes that for proof that its copies are not needed.
    pub(super) fn unpin_on_silence(&mut self, i: usize) {
        let m = &mut self.machines[i];
        if self.scenario.bug == Some(Bug::UnpinsOnSilence) && m.views[1].isolated {
            m.trees.kept.clear();
        }
    }

    /// An attempt with files is told where its code is.
    pub(super) fn check_code(&mut self, start: &StartCommand) {
        let Some(code) = start.spec.code() else { return };
        let named = start.code_from.iter().any(|peer| self.machines[self.index[peer]].trees.has(&code.id));
        // A job of a group lists no holders, and its cluster's view may be cut off from them.
        let exact = !start.spec.env.contains_key("STARLING_GROUP_JOB_ID");
        if exact && !named && self.files.safe.contains(&start.key.job) {
            self.violation(format!(
                "F2: {} starts, and none of {:?} has its code",
                start.key, start.code_from
            ));
        }
    }

    /// Watches jobs' code. Where its only disk is lost, as it may be, the user gives the job up.
    pub(super) fn tend_files(&mut self) {
        self.at(Span::secs(2), Event::User(Act::TendFiles));
        self.check_confirmed();
        for n in 0..self.users.jobs.len() {
            let Some(record) = self.users.jobs[n].id.and_then(|id| self.newest(&id)) else { continue };
            let Some(code) = record.files.tree(Role::Code).filter(|_| !record.state.is_final()) else {
                continue;
            };
            let (job, twice, lost) = (record.id(), code.holders().count() >= 2, self.is_lost(code));
            // A holder whose copy was dropped keeps it while no listed one can be reached, and lists it again.
            let is_kept = self.machines.iter().any(|m| m.trees.kept.contains(&code.tree.id));
            let is_input = |stored: &&StoredTree| matches!(stored.role, Role::Version { .. });
            if record
                .files
                .trees
                .iter()
                .filter(is_input)
                .any(|input| self.is_lost(input) && (self.recovers() || input.holders().count() < 2))
            {
                self.user(Act::Cancel(n));
                continue;
            }
            // The loss of a majority may take both copies.
            let twice = twice && !self.recovers();
            self.files.safe.extend(twice.then_some(job));
            match (lost, self.files.safe.contains(&job)) {
                (true, false) => self.user(Act::Cancel(n)),
                (true, true) if self.healed && !is_kept => {
                    self.violation(format!("F2: the code of job {n} is lost"))
                }
                _ => {}
            }
        }
    }

    /// F1 at any moment. A disk that was put back keeps its id until it is found out, so such seeds are judged at the end.
    fn check_confirmed(&mut self) {
        if !self.has(Form::Files) || self.scenario.faults.roll_back > Span::ZERO {
            return;
        }
        let records = self.users.jobs.iter().filter_map(|job| self.chosen(&job.id?));
        let records = records.filter(|record| !self.is_being_forgotten(record));
        // Most of the former replicas may still hold the sealed value, long after the new ones have changed it.
        let records = records.filter(|record| record.sealed.is_none());
        // A recovered record lists deleted copies until their holders have read it, so the copies from before a recovery
        // are judged at the end. The upper half of a copy's number counts the recoveries.
        let missing = records
            .flat_map(|record| {
                record.files.copies().filter(|(_, copy)| copy.number >> 32 == record.files.next >> 32)
            })
            .find(|(stored, copy)| {
                let m = &self.machines[self.index[&copy.holder.peer]];
                copy.confirmed && m.has_disk(copy.holder.store) && !m.trees.kept.contains(&stored.tree.id)
            });
        if let Some((stored, copy)) = missing {
            self.violation(format!(
                "F1: {} has confirmed {} and does not have it",
                copy.holder.peer, stored.tree.id
            ));
        }
    }

    /// One replica's tombstone lets holders unpin, while the other replicas may still have the expired record.
    fn is_being_forgotten(&self, record: &JobRecord) -> bool {
        let lacks = |peer: &PeerName| {
            self.machines[self.index[peer]].core.as_ref().is_none_or(|core| core.hint(&record.id()).is_none())
        };
        // The record may have moved away from the one replica that has its tombstone.
        let was_discarded = record.files.copies().any(|(stored, copy)| {
            self.machines[self.index[&copy.holder.peer]].trees.discarded.contains(&stored.tree.id)
        });
        let expired_here =
            record.state.is_final() && (was_discarded || record.homes().iter().any(|home| lacks(&home.peer)));
        let expired_after_moving = record.sealed.is_some() && self.users.buried.contains(&record.id());
        self.scenario.retain.is_some() && (expired_here || expired_after_moving || record.is_removed())
    }

    /// No listed disk has the tree.
    pub(super) fn is_lost(&self, stored: &StoredTree) -> bool {
        !stored.copies.iter().any(|copy| {
            let m = &self.machines[self.index[&copy.holder.peer]];
            m.has_disk(copy.holder.store) && m.trees.has(&stored.tree.id)
        })
    }

    /// The newest value of a record that most of its replicas hold.
    pub(super) fn chosen(&self, job: &JobId) -> Option<&JobRecord> {
        let hints: Vec<&JobRecord> =
            self.machines.iter().filter_map(|m| m.core.as_ref()?.hint(job)).collect();
        let held_by_most =
            |r: &&&JobRecord| 2 * hints.iter().filter(|other| other == r).count() > r.homes().len();
        hints.iter().filter(held_by_most).max_by_key(|r| r.version).copied()
    }

    /// Whether the files have settled after the jobs' end. The first time they have, all peers restart.
    pub(super) fn files_settled(&mut self) -> bool {
        if !self.has(Form::Files) {
            return !self.has(Form::Objects) || self.leaked_tree().is_none();
        }
        if self.unsettled_copies().is_some() {
            return false;
        }
        // A record may drop a copy just after the restart, and its holder would check again only in half an hour.
        if self.files.audited.is_none_or(|at| self.t.since(at) > Span::secs(300)) {
            self.files.audited = Some(self.t);
            for i in 0..self.machines.len() {
                self.stop_process(i);
                self.boot(i);
            }
            return false;
        }
        self.leaked_tree().is_none()
    }

    /// What is wrong with the files at the end of a run in which the jobs themselves have ended.
    pub(super) fn judge_files(&mut self) {
        if self.reading_since.is_some() && self.settled.is_none() {
            let wrong = self.unsettled_copies().or_else(|| self.leaked_tree());
            wrong.into_iter().for_each(|wrong| self.violation(wrong));
        }
    }

    fn unsettled_copies(&self) -> Option<String> {
        self.births.keys().filter_map(|job| self.chosen(job)).find_map(|record| {
            let job = record.id();
            let collector = record.files.collecting.and_then(|epoch| record.cluster_of(epoch));
            if let Some(at) = collector {
                return Some(format!("F4: {at} never lists the outputs of {job}"));
            }
            let wrong = record.files.trees.iter().find_map(|stored| self.unsettled_tree(record, stored));
            let wrong = wrong.or_else(|| self.wrong_result(record));
            wrong.map(|what| format!("{what}: job {job}, {:?}, {:?}", record.files, record.ext))
        })
    }

    fn unsettled_tree(&self, record: &JobRecord, stored: &StoredTree) -> Option<&'static str> {
        let regions = &record.spec.placement.regions;
        let eligible = |i: usize| regions.is_empty() || regions.contains(&format!("r{}", self.net.region[i]));
        let mut good = 0;
        for copy in &stored.copies {
            let i = self.index[&copy.holder.peer];
            if !eligible(i) {
                return Some("F5: a copy is outside the job's regions");
            }
            if copy.confirmed && self.machines[i].has_disk(copy.holder.store) {
                if !self.machines[i].trees.kept.contains(&stored.tree.id) {
                    return Some("F1: a confirmed copy is not on its disk");
                }
                good += 1;
            }
        }
        let wanted = (0..self.machines.len())
            .filter(|i| eligible(*i) && !self.machines[*i].absent)
            .count()
            .min(stored.target.into());
        let short = good < wanted || !stored.durable;
        let has_it = |i: usize| eligible(i) && self.machines[i].trees.has(&stored.tree.id);
        let is_spent = stored.role == Role::Code && record.state.is_final();
        if self.is_lost(stored)
            && !is_spent
            && !stored.copies.is_empty()
            && (0..self.machines.len()).any(has_it)
        {
            return Some("F8: a member has a tree that its record has lost");
        }
        // A job that was cancelled before its code was durable needs no copies.
        let needed = stored.durable || stored.role != Role::Code;
        (short && needed && !self.is_lost(stored)).then_some("F2: a tree has too few copies")
    }
}

impl Trees {
    pub(super) fn has(&self, tree: &TreeId) -> bool {
        (self.kept.contains(tree) || self.made.contains(tree)) && !self.rotten.contains(tree)
    }
}
