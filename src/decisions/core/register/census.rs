//! Counts what on this disk depends on certain members, so that an operator can remove them safely. It also finds the
//! stranded records, whose majority was on disks that have left the mesh. A census changes nothing.
//!
//! Jobs are counted by the groups of the acceptor's index, and only those that are listed or changed are decoded.

mod objects;

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Home, JobId, PeerName};
use starling_model::files::TreeCustody;
use starling_model::record::Change;
use starling_model::report::{MemberView, View};
use starling_model::spec::PlacementSpec;
use starling_model::{JobRecord, Placement, files};
use starling_protocol::census::{Census, CensusAction, CensusRequest, LISTED_MAX, NAMED_MAX, StrandedRecord};
use starling_protocol::diagnosis::Diagnosis;
use starling_protocol::message::{Origin, RecordKey};
use starling_protocol::objects::ObjectCard;
use starling_protocol::tenants::Card;
use starling_protocol::value::Value;

use super::Register;
use super::acceptor::index::{JobDependencies, ReplicaSet};
use super::acceptor::{Acceptor, Slot};
use super::census_entries::{describe_job, describe_object, describe_quota, kind_of};
use super::leaving::without;
use super::proposer::{Proposer, Task};
use crate::members::Members;

/// The most candidates, and the most changes, that one request yields. The next request finds the rest.
const CANDIDATES_MAX: usize = 4_096;
const CHANGES_MAX: usize = 64;
const SUSPECTS_MAX: usize = 16;

/// Whether this disk belongs to a member.
pub(crate) fn on_member(view: &View, home: &Home) -> bool {
    view.members.get(&home.peer).is_some_and(|member| member.store == home.store)
}

/// Whether these replicas lack a majority among the members' disks, up or down.
pub(crate) fn stranded(view: &View, homes: &[Home]) -> bool {
    !view.members.is_empty() && 2 * homes.iter().filter(|home| on_member(view, home)).count() <= homes.len()
}

/// Whether the attempt's cluster is gone, and nobody can revoke its lease.
pub(crate) fn lease_stranded(view: &View, cluster: &PeerName, lease_homes: &[Home]) -> bool {
    let replaced = |home: &Home| home.peer == *cluster && !on_member(view, home);
    let gone = !view.members.contains_key(cluster) || lease_homes.iter().any(replaced);
    gone && stranded(view, lease_homes)
}

/// A record that looks stranded from here.
#[derive(Debug, Clone)]
pub(crate) struct Candidate {
    pub key: RecordKey,
    pub origin: Origin,
    pub generation: u32,
    /// The value to rebuild from if no member has a copy: the summary of a quota or object, or an array's description
    /// of its job.
    pub seed: Option<Value>,
}

impl Candidate {
    /// A record of which this disk has a copy.
    pub fn held(key: RecordKey, slot: &Slot) -> Self {
        Self { key, origin: slot.origin.clone(), generation: slot.generation, seed: None }
    }
}

/// The census, and the work that a recovery would do.
#[derive(Default)]
pub(crate) struct CensusFindings {
    pub census: Census,
    pub candidates: Vec<Candidate>,
    /// More candidates, which are decoded when their turn comes.
    pub stranded_jobs: Vec<JobId>,
    /// Ordinary changes to records that have their majority but rely on a stranded lease.
    pub changes: Vec<(Origin, Task)>,
    /// Some of the records that hold up a removal by their contents. This disk's copies of them may be out of date.
    pub suspects: Vec<Origin>,
    /// The distinct replica sets that include a named member, with the number of records of each.
    pub sets: BTreeMap<Vec<Home>, u64>,
}

/// The quotas and objects that this peer knows of, whether or not it is their replica.
pub(crate) struct KnownSummaries<'a> {
    pub quotas: Vec<&'a Card>,
    pub objects: Vec<&'a ObjectCard>,
    /// The first replicas of the objects that are being created.
    pub unborn: Vec<&'a [Home]>,
}

/// The inputs and the running totals of one census.
struct CensusCounter<'a, P> {
    members: Members<'a>,
    acceptor: &'a Acceptor,
    proposer: &'a Proposer<P>,
    request: &'a CensusRequest,
    /// The view without the named members.
    rest: View,
    found: CensusFindings,
}

impl<P> Register<P> {
    /// Takes the census of the records on this disk, of the known quotas and objects, and of the operations under way.
    pub fn census<'a>(
        &'a self,
        members: Members,
        acceptor: &Acceptor,
        request: &CensusRequest,
        known: KnownSummaries<'a>,
    ) -> CensusFindings {
        let rest = without(members.view, |peer| request.without.contains(peer));
        let mut counter = CensusCounter {
            members,
            acceptor,
            proposer: &self.proposer,
            request,
            rest,
            found: CensusFindings::default(),
        };
        let wanted = |tenant: &String| request.quota.as_ref().is_none_or(|only| only == tenant);
        if request.quota.is_none() {
            for (set, ties, group) in acceptor.index().all_groups() {
                counter.jobs(set, ties, &group.jobs);
            }
        }
        for (key, slot) in acceptor.other_slots() {
            match &slot.value {
                Some(Value::Ledger(ledger)) if wanted(&ledger.tenant) => counter.ledger(*key, slot, ledger),
                Some(Value::Object(record)) if request.quota.is_none() => counter.object(*key, slot, record),
                _ => {}
            }
        }
        for (key, (generation, homes)) in &self.proposer.moved {
            counter.outdated_copy(*key, *generation, homes);
        }
        if request.quota.is_none() {
            for card in known.objects {
                counter.object_card(card);
            }
        }
        for card in known.quotas.into_iter().filter(|card| wanted(&card.tenant)) {
            counter.card(card);
        }
        // A record that is being created or moved may not be on any disk yet.
        let targets = self.proposer.targets().chain(known.unborn);
        let under_way = targets.filter(|homes| counter.names(homes)).count() as u64;
        // A placement that is being written may not be on any disk either, and its lease must stay revocable.
        let needs_them = |homes: &&[Home]| counter.names(homes) && !counter.rest.has_majority(homes);
        let placing = self.proposer.leases_placed_under().filter(needs_them).count() as u64;
        let mut found = counter.found;
        found.census.records = found.sets.values().sum::<u64>().max(under_way + placing);
        found.census.members = members.view.members.keys().cloned().collect();
        // A member's lease shows how many replicas it gave to its records before it went down.
        let down = members.view.members.values().filter(|member| !members.home_alive(&member.home()));
        let leases = down.filter_map(|member| member.report.as_ref()?.contact.as_ref());
        found.census.replicas =
            leases.map(|lease| lease.homes.len().max(3)).fold(members.cfg.replicas, usize::min);
        let rest = without(members.staying, |peer| request.without.contains(peer));
        let movable = |homes: &[Home]| {
            members.view.has_majority(homes) && self.absences.next_homes(members, &rest, homes, 0).is_some()
        };
        let named = |homes: &[Home]| homes.iter().any(|home| request.without.contains(&home.peer));
        found.census.immovable =
            found.sets.iter().filter(|(homes, _)| named(homes) && !movable(homes)).map(|(_, n)| n).sum();
        found
    }
}

impl<P> CensusCounter<'_, P> {
    /// Whether these replicas include a member that the request names.
    fn names(&self, homes: &[Home]) -> bool {
        // A peer that has just started, or has not heard of a join, may hold replicas of a member that it does not
        // know.
        let current =
            |home: &Home| self.members.view.members.get(&home.peer).is_none_or(|m| m.store == home.store);
        homes.iter().any(|home| self.request.without.contains(&home.peer) && current(home))
    }

    /// Whether these replicas need a named member for their live majority.
    fn endangers(&mut self, homes: &[Home], records: u64) -> bool {
        let endangered = self.names(homes) && !self.rest.has_majority(homes);
        self.found.census.endangered += if endangered { records } else { 0 };
        endangered
    }

    fn list(&mut self, describe: impl FnOnce() -> StrandedRecord) {
        let census = &mut self.found.census;
        census.stranded += 1;
        if census.listed.len() < self.request.list.min(LISTED_MAX) {
            census.listed.push(describe());
        }
    }

    fn candidate(&mut self, make: impl FnOnce() -> Option<Candidate>) {
        self.found.census.rebuilding += 1;
        if self.found.candidates.len() < CANDIDATES_MAX {
            self.found.candidates.extend(make());
        }
    }

    fn change(&mut self, origin: &Origin, task: Task) {
        self.found.census.rebuilding += 1;
        if self.found.changes.len() < CHANGES_MAX {
            self.found.changes.push((origin.clone(), task));
        }
    }

    fn suspect(&mut self, keys: impl IntoIterator<Item = RecordKey>) {
        let keys = keys.into_iter().take(SUSPECTS_MAX - self.found.suspects.len());
        let slots = keys
            .filter(|key| !self.proposer.lines.contains_key(key))
            .filter_map(|key| self.acceptor.slot(&key));
        self.found.suspects.extend(slots.map(|slot| slot.origin.clone()));
    }

    /// How many of these jobs cannot change until a named member, which is down, has been removed. Only then does a
    /// replica accept a job that it has refused for its idempotency key (rule 9 in
    /// docs/development/decisions/09-idempotency-keys.md), so the removal must not wait for them.
    fn awaiting_removal(&self, homes: &[Home], jobs: &BTreeSet<JobId>) -> u64 {
        let is_down = |home: &Home| self.names(std::slice::from_ref(home)) && !self.members.home_alive(home);
        if !homes.iter().any(is_down) {
            return 0;
        }
        self.proposer.contested.intersection(jobs).count() as u64
    }

    /// Counts so many records by their replicas, of which a removal waits for the `movable` ones. Returns whether they
    /// are stranded.
    fn count_set(&mut self, homes: &[Home], sealed: Option<&[Home]>, records: u64, movable: u64) -> bool {
        if self.names(homes) || sealed.is_some_and(|next| self.names(next)) {
            *self.found.sets.entry(homes.to_vec()).or_default() += movable;
        }
        self.endangers(homes, records);
        // The next set of a single replica or a pair may have no member in common with it.
        let moves_nowhere = homes.len() <= 2 && sealed.is_some_and(|next| stranded(&self.rest, next));
        stranded(&self.rest, homes) || moves_nowhere
    }

    /// Counts a quota or an object by its replicas. Returns whether it is stranded.
    fn replicas(&mut self, key: RecordKey, slot: &Slot, sealed: Option<&[Home]>) -> bool {
        let stranded = self.count_set(slot.homes(), sealed, 1, 1);
        if stranded {
            self.candidate(|| Some(Candidate::held(key, slot)));
        }
        stranded
    }

    /// A copy whose own replicas have a majority may have missed a move to replicas that were lost afterwards.
    fn outdated_copy(&mut self, key: RecordKey, generation: u32, homes: &[Home]) {
        if !stranded(self.members.view, homes) {
            return;
        }
        let slot = self.acceptor.slot(&key);
        let is_uncounted = |slot: &&Slot| slot.generation < generation && !stranded(&self.rest, slot.homes());
        let Some(slot) = slot.filter(is_uncounted) else { return };
        match (&slot.value, &self.request.quota) {
            (Some(Value::Job(record)), None) => self.list(|| describe_job(kind_of(record), record)),
            (Some(Value::Object(record)), None) => {
                self.list(|| describe_object(&record.origin.object(), record.content.as_ref()));
            }
            (Some(Value::Ledger(ledger)), only)
                if only.as_ref().is_none_or(|only| *only == ledger.tenant) =>
            {
                self.list(|| describe_quota(&ledger.tenant));
            }
            _ => return,
        }
        self.candidate(|| Some(Candidate::held(key, slot)));
    }

    fn jobs(&mut self, set: &ReplicaSet, ties: &JobDependencies, jobs: &BTreeSet<JobId>) {
        let count = jobs.len() as u64;
        let acceptor = self.acceptor;
        let records = || jobs.iter().filter_map(|job| acceptor.job(job));
        let movable = count - self.awaiting_removal(&set.homes, jobs);
        if self.count_set(&set.homes, set.sealed.as_deref(), count, movable) {
            let CensusFindings { census, stranded_jobs, .. } = &mut self.found;
            census.stranded += count;
            census.rebuilding += count;
            stranded_jobs.extend(jobs.iter().take(CANDIDATES_MAX - stranded_jobs.len()));
            let room = self.request.list.min(LISTED_MAX).saturating_sub(census.listed.len());
            census.listed.extend(records().take(room).map(|record| describe_job(kind_of(record), record)));
        } else if ties
            .lease
            .as_ref()
            .is_some_and(|(cluster, homes)| lease_stranded(&self.rest, cluster, homes))
        {
            for record in records() {
                self.list(|| describe_job("lease", record));
                let change = Change::Recover { epoch: record.epoch, at: self.members.now.wall };
                self.change(&Origin::Job(record.birth.clone()), Task::Job(change));
            }
        }
        if ties.lease.as_ref().is_some_and(|(_, homes)| self.endangers(homes, count)) {
            self.found.census.leases += count;
            self.suspect(jobs.iter().copied().map(RecordKey::Job));
        }
        let collects = ties.collector.as_ref().is_some_and(|cluster| self.request.without.contains(cluster));
        let placement = ties.placement();
        if collects || ties.custody.iter().any(|tree| self.needs_their_copy(tree)) {
            self.files(&placement, jobs);
            self.suspect(jobs.iter().copied().map(RecordKey::Job));
        } else if ties.custody.iter().any(|tree| self.awaits_new_copy(tree, &placement)) {
            self.found.census.copies += movable;
            self.suspect(jobs.iter().copied().map(RecordKey::Job));
        }
        if ties.parent {
            for record in records() {
                self.children(record);
            }
        }
    }

    fn files(&mut self, placement: &PlacementSpec, jobs: &BTreeSet<JobId>) {
        let confined =
            self.rest.members.values().all(|m| files::holders::may_store(m, placement) == Some(false));
        let census = &mut self.found.census;
        if confined && census.files_confined == 0 {
            census.files_of.clear();
            census.objects_of.clear();
        }
        if confined || census.files_confined == 0 {
            census.files_of.extend(jobs.iter().take(NAMED_MAX.saturating_sub(census.files_of.len())));
        }
        census.files += jobs.len() as u64;
        census.files_confined += if confined { jobs.len() as u64 } else { 0 };
    }

    /// Whether a tree would be lost with the named members. While a live one is evacuated, a copy at a member that is
    /// down does not count, because it cannot be verified.
    fn needs_their_copy(&self, tree: &TreeCustody) -> bool {
        let serves = |home: &Home| self.request.without.contains(&home.peer) && self.members.home_alive(home);
        let must_be_live = self.request.action == CensusAction::Evacuate && tree.holders.iter().any(serves);
        let counts =
            |home: &Home| if must_be_live { self.rest.is_live(home) } else { on_member(&self.rest, home) };
        self.names(&tree.holders) && !tree.holders.iter().any(counts)
    }

    /// Whether the evacuation of a live member has yet to replace a named member's copy, and can.
    fn awaits_new_copy(&self, tree: &TreeCustody, placement: &PlacementSpec) -> bool {
        let holders = &tree.holders;
        let takes = |member: &MemberView| {
            self.rest.is_live(&member.home())
                && !(member.draining || member.disk_full() || holders.contains(&member.home()))
                && member.serves_data()
                && files::holders::may_store(member, placement) == Some(true)
        };
        self.request.action == CensusAction::Evacuate
            && self.names(holders)
            && holders.iter().filter(|home| on_member(&self.rest, home)).count() < usize::from(tree.target)
            && holders.iter().any(|home| self.members.home_alive(home))
            && self.members.staying.members.values().any(takes)
    }

    /// The jobs of an array and the groups of a job are created at replicas that their parent's record names.
    fn children(&mut self, parent: &JobRecord) {
        if let Some(homes) = parent.next_children_homes() {
            self.found.census.leases += u64::from(self.names(homes));
            self.endangers(homes, 1);
            self.found.census.rebuilding += u64::from(stranded(&self.rest, homes));
        }
        self.leases_of_groups(parent);
        // One replica of the parent is enough to look after them, and only one may rebuild them from nothing.
        let first = parent.homes().iter().find(|home| self.members.view.is_live(home));
        if first.is_none_or(|home| !self.members.is_me(home)) || stranded(&self.rest, parent.homes()) {
            return;
        }
        let ranks: Vec<u32> = match (&parent.array, &parent.groups) {
            (Some(array), _) => array.living().collect(),
            (_, Some(groups)) if !groups.placed.is_empty() => (0..parent.children()).collect(),
            _ => Vec::new(),
        };
        for (rank, birth) in ranks.into_iter().filter_map(|rank| Some((rank, parent.child_birth(rank)?))) {
            let id = birth.id();
            let origin = Origin::Job(birth);
            let key = RecordKey::Job(id);
            if self.acceptor.job(&id).is_some() || self.acceptor.forgotten(&id) {
                continue;
            }
            let (generation, homes) = self.proposer.place_of(self.acceptor, &key, &origin);
            if generation == 0 {
                self.found.census.leases += u64::from(self.names(&homes));
                self.endangers(&homes, 1);
            }
            // The child may have moved without this peer's knowledge.
            if self.request.action == CensusAction::Evacuate
                && self.names(&homes)
                && self.found.suspects.len() < SUSPECTS_MAX
                && !self.proposer.lines.contains_key(&key)
            {
                self.found.suspects.push(origin.clone());
            }
            if stranded(&self.rest, &homes) {
                let seed = || parent.child(rank).or_else(|| parent.group(rank)).map(Value::job);
                self.candidate(|| Some(Candidate { key, origin, generation, seed: Some(seed()?) }));
            }
        }
    }

    /// A group that is placed relies on its cluster's lease before its own record says so.
    fn leases_of_groups(&mut self, parent: &JobRecord) {
        if parent.groups_halt() || stranded(&self.rest, parent.homes()) {
            return;
        }
        let groups = parent.groups.iter().flat_map(|groups| &groups.placed);
        for placed in groups.filter(|placed| !placed.started && placed.outcome.is_none()) {
            let Placement { cluster, contact_homes, .. } = &placed.placement;
            self.found.census.leases += u64::from(self.endangers(contact_homes, 1));
            if lease_stranded(&self.rest, cluster, contact_homes) {
                self.found.census.rebuilding += 1;
                self.list(|| describe_job("lease", parent));
            }
        }
    }
}

/// Checks the jobs on this disk against the view.
pub(crate) fn diagnose_jobs(members: Members, acceptor: &Acceptor, found: &mut Diagnosis) {
    for (set, ties, group) in acceptor.index().all_groups() {
        found.add_jobs(members.view, &set.homes, ties.ended, group.jobs.iter().copied());
        if ties.fails_to_start
            && let Some(example) = group.jobs.first().and_then(|job| acceptor.job(job))
        {
            found.add_failing(&members.cfg.name, members.view, example, group.jobs.len() as u64);
        }
    }
}
