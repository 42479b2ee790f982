//! Adds up what each tenant's files take on this disk, and tells the members which tenants are over their share of it.
//!
//! The sums are kept in memory only. After a start they grow as `holder` rereads the records for which this disk keeps
//! file trees.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Bytes, Instant, TreeId};
use starling_model::files::disk_share::{DiskUse, REMEDY, TenantBytes};
use starling_model::record::files::{AttemptOutputs, new_files};
use starling_model::spec::files::COPIES;
use starling_protocol::api::{AttemptKey, Output};
use starling_protocol::data::DataCommand;
use starling_protocol::disks::{FolderSizes, HomeSize, Overrun};
use starling_protocol::message::RecordKey;
use starling_protocol::overrun::{Overruns, WritingAttempt, home_remedy};
use starling_protocol::storage::SpaceUse;

use super::subject::Account;
use super::{RecordWithTrees, crowding};
use crate::context::Context;

/// The size that outputs are taken to have until some of that tenant's have been stored here.
const UNKNOWN_OUTPUTS: Bytes = Bytes::mib(64);
/// The most tenants whose size of outputs is remembered.
const SIZES_MAX: usize = 4_096;

/// A tree that a record has on this disk or is bringing here.
#[derive(Debug, PartialEq)]
struct CountedTree {
    account: Account,
    tree: TreeId,
    bytes: u64,
}

/// What the tenants hold on this disk.
#[derive(Debug, Default)]
pub(super) struct TenantDiskUse {
    records: BTreeMap<RecordKey, Vec<CountedTree>>,
    /// How often each tenant lists each tree. The tree counts once, with the kind and size of its first listing.
    trees: BTreeMap<(String, TreeId), (usize, &'static str, u64)>,
    /// The size of each tenant's trees, by kind.
    stored: BTreeMap<Account, u64>,
    /// The size of the folders of each tenant's attempts.
    folders: BTreeMap<String, BTreeMap<AttemptKey, u64>>,
    /// The size of each tenant's home directory.
    homes: BTreeMap<String, HomeSize>,
    overruns: Overruns,
    /// The totals of `stored`, `folders` and `homes`.
    disk: DiskUse,
    /// The size of each tenant's recent outputs.
    sizes: BTreeMap<String, u64>,
    /// Whether `disk` has changed since the data service heard of it.
    changed: bool,
    /// The tenants that were last announced to be over their share, and when.
    over: (BTreeSet<String>, Instant),
}

impl TenantDiskUse {
    /// Takes a record as it was read, or none if it was garbage-collected.
    pub fn note(&mut self, cx: &Context, key: RecordKey, record: Option<RecordWithTrees>) {
        let listed = record.map(|record| listed_here(cx, record)).unwrap_or_default();
        let before = self.records.remove(&key).unwrap_or_default();
        if listed != before {
            for tree in &listed {
                self.count(tree, true);
            }
            for tree in &before {
                self.count(tree, false);
            }
        }
        if !listed.is_empty() {
            self.records.insert(key, listed);
        }
    }

    fn count(&mut self, listed: &CountedTree, add: bool) {
        let (tenant, kind) = &listed.account;
        let key = (tenant.clone(), listed.tree);
        let (users, kind, bytes) = self.trees.remove(&key).unwrap_or((0, *kind, listed.bytes));
        let users = if add { users + 1 } else { users.saturating_sub(1) };
        self.trees.extend((users > 0).then_some((key, (users, kind, bytes))));
        if users == usize::from(add) {
            let account = (tenant.clone(), kind);
            let sum = self.stored.remove(&account).unwrap_or(0);
            let sum = if add { sum.saturating_add(bytes) } else { sum.saturating_sub(bytes) };
            self.stored.extend((sum > 0).then_some((account, sum)));
            self.add_up(tenant);
        }
    }

    fn add_up(&mut self, tenant: &str) {
        let folders = self.folders.get(tenant).into_iter().flat_map(|sizes| sizes.values().copied());
        let home = self.homes.get(tenant).map_or(0, |size| size.held());
        let mut held = TenantBytes { jobs: folders.fold(home, u64::saturating_add), datasets: 0 };
        let kinds = self.stored.range((tenant.to_owned(), "")..);
        for ((_, kind), bytes) in kinds.take_while(|((name, _), _)| name == tenant) {
            let sum = if *kind == "datasets" { &mut held.datasets } else { &mut held.jobs };
            *sum = sum.saturating_add(*bytes);
        }
        self.changed |= self.disk.tenants.remove(tenant).unwrap_or_default() != held;
        self.disk.tenants.extend((held.total() > 0).then(|| (tenant.to_owned(), held)));
    }

    /// The size of the trees, by tenant and kind.
    pub fn space(&self) -> Vec<SpaceUse> {
        let used = |((tenant, kind), bytes): (&Account, &u64)| SpaceUse {
            tenant: Some(tenant.clone()),
            kind: (*kind).into(),
            bytes: *bytes,
        };
        self.stored.iter().map(used).collect()
    }

    /// Counts the folders of the attempts that are `running` or have `left` files behind, each given with its tenant.
    /// Returns those that must stop.
    pub fn folders_measured(
        &mut self,
        cx: &mut Context,
        FolderSizes { attempts: sizes, homes, added }: &FolderSizes,
        running: &[(AttemptKey, &str)],
        left: &[(AttemptKey, &str)],
    ) -> Vec<Overrun> {
        let mut tenants: BTreeSet<String> = std::mem::take(&mut self.folders).into_keys().collect();
        for (key, tenant) in running.iter().chain(left) {
            if let Some(bytes) = sizes.get(key) {
                self.folders.entry((*tenant).to_owned()).or_default().insert(*key, *bytes);
            }
        }
        tenants.extend(self.folders.keys().chain(self.homes.keys()).chain(homes.keys()).cloned());
        self.homes.clone_from(homes);
        for tenant in &tenants {
            self.add_up(tenant);
        }
        self.tick(cx);
        let mut writers = Vec::new();
        for &(key, tenant) in running {
            let trees = self.records.get(&RecordKey::from(key.job)).into_iter().flatten();
            let saved = trees.filter(|tree| tree.account.1 == "checkpoints").map(|tree| tree.bytes);
            let bytes = saved
                .chain(sizes.get(&key).copied())
                .chain(added.get(&key).copied())
                .fold(0, u64::saturating_add);
            writers.push(WritingAttempt { key, tenant, bytes });
        }
        let remedy = |tenant: &str| {
            home_remedy(&self.disk, homes, tenant, cx.cfg.name.as_str()).unwrap_or_else(|| REMEDY.into())
        };
        self.overruns.judge(&self.disk, homes, &writers, &remedy)
    }

    /// Stops counting the folder of an ended attempt. Its outputs are about to count as a tree, and must not count
    /// twice.
    pub fn closed(&mut self, key: &AttemptKey, tenant: &str) {
        if self.folders.get_mut(tenant).and_then(|sizes| sizes.remove(key)).is_some() {
            self.add_up(tenant);
        }
    }

    /// Notes the size of outputs that were stored. One small result only halves what is expected of the next.
    pub fn collected(&mut self, tenant: &str, bytes: u64) {
        if self.sizes.len() >= SIZES_MAX {
            self.sizes.pop_first();
        }
        let size = self.sizes.entry(tenant.into()).or_default();
        *size = bytes.max(*size / 2);
    }

    /// The tenants that would be over their share with the outputs that are being stored, which `storing` names by
    /// tenant. Short jobs can end faster than their outputs are stored, so waiting for the sums would be too late.
    pub fn outgrowing<'a>(&self, storing: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
        let mut coming = BTreeMap::<&str, u64>::new();
        if self.disk.room.is_none() {
            return BTreeSet::new();
        }
        for tenant in storing {
            let size = self.sizes.get(tenant).copied().unwrap_or(UNKNOWN_OUTPUTS.0);
            let sum = coming.entry(tenant).or_default();
            // Other clusters are sending as many copies here.
            *sum = sum.saturating_add(size.saturating_mul(COPIES.into()));
        }
        coming.retain(|tenant, more| self.disk.is_over_share(tenant, *more));
        coming.into_keys().map(str::to_owned).collect()
    }

    /// Gives up new files that nobody asked to keep, unless their tenant stays well within its share with them. A tenant
    /// that is over its share gets no starts.
    pub fn refuse_if_short_of_room(&self, cx: &Context, tenant: &str, outputs: &mut AttemptOutputs) {
        let Some(tree) = outputs.tree else { return };
        let mut tighter = self.disk.clone();
        tighter.room = tighter.room.map(|room| room / 2);
        if tighter.is_over_share(tenant, tree.bytes.0) || cx.crowding.tenants().contains(tenant) {
            *outputs = new_files::not_stored("its tenant is short of disk space");
        }
    }

    /// Takes the data service's measurement of the free space.
    pub fn measured(&mut self, cx: &mut Context, room: u64) {
        self.changed |= self.disk.room.replace(room) != Some(room);
        self.tick(cx);
    }

    /// Announces the tenants that are over their share, and tells the data service the totals. It does nothing until
    /// the disk has been measured.
    pub fn tick(&mut self, cx: &mut Context) {
        let Some(room) = self.disk.room else { return };
        let now = cx.now.mono;
        // A full disk is closed to all tenants, and says so in its report.
        let mut over: Vec<_> = self
            .disk
            .tenants
            .iter()
            .filter(|(name, _)| room > 0 && self.disk.is_over_share(name, 0))
            .collect();
        over.sort_by_key(|(_, held)| std::cmp::Reverse(held.total()));
        let over: BTreeSet<String> =
            over.iter().take(crowding::TENANTS_MAX).map(|(name, _)| (*name).clone()).collect();
        if over != self.over.0 || (!over.is_empty() && now.since(self.over.1) >= crowding::REPEAT_EVERY) {
            crowding::announce(cx, &over);
            self.over = (over, now);
        }
        if std::mem::take(&mut self.changed) {
            cx.out.push(Output::Data(DataCommand::DiskUse(self.disk.clone())));
        }
    }
}

fn listed_here(cx: &Context, record: RecordWithTrees) -> Vec<CountedTree> {
    let copies = record.files().copies();
    copies
        .filter(|(_, copy)| cx.is_me(&copy.holder) && (copy.confirmed || copy.problem.is_none()))
        .map(|(stored, _)| CountedTree {
            account: record.account(stored),
            tree: stored.tree.id,
            bytes: record.bytes_here(cx, stored),
        })
        .filter(|listed| listed.bytes > 0 && !listed.account.0.is_empty())
        .collect()
}
