//! Adds up what each tenant's files take on this disk, and tells the members which tenants are over their share of it.
//!
//! The sums are kept in memory only. After a start they grow as the holder reads the records of its pins again.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Bytes, Instant, TreeId};
use starling_model::files::disk_share::{DiskUse, TenantBytes};
use starling_model::files::{COPIES, StoredTree};
use starling_protocol::api::Output;
use starling_protocol::data::DataCommand;
use starling_protocol::message::RecordKey;

use super::{Subject, crowding};
use crate::context::Context;

/// The size that outputs are taken to have until some of that tenant's have been stored here.
const UNKNOWN_OUTPUTS: Bytes = Bytes::mib(64);
/// The most tenants whose size of outputs is remembered.
const SIZES_MAX: usize = 4_096;

/// A tenant, and whether the trees are those of its datasets.
type Account = (String, bool);

/// What the tenants hold on this disk.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    records: BTreeMap<RecordKey, (Account, Vec<(TreeId, u64)>)>,
    /// How often each account lists each tree. A tree that many jobs share counts once.
    trees: BTreeMap<Account, BTreeMap<TreeId, usize>>,
    disk: DiskUse,
    /// The size of each tenant's recent outputs.
    sizes: BTreeMap<String, u64>,
    /// Whether `disk` has changed since the data service heard of it.
    changed: bool,
    /// The tenants that were last announced to be over their share, and when.
    over: (BTreeSet<String>, Instant),
}

impl Accounts {
    /// Takes a record as it was read, or none if it was forgotten.
    pub fn note(&mut self, cx: &Context, key: RecordKey, record: Option<Subject>) {
        let listed = record.and_then(|record| listed_here(cx, record));
        if listed.as_ref() == self.records.get(&key) {
            return;
        }
        if let Some((account, trees)) = &listed {
            trees.iter().for_each(|tree| self.count(account, *tree, true));
        }
        let before = match listed {
            Some(listed) => self.records.insert(key, listed),
            None => self.records.remove(&key),
        };
        if let Some((account, trees)) = before {
            trees.into_iter().for_each(|tree| self.count(&account, tree, false));
        }
        self.changed = true;
    }

    fn count(&mut self, account: &Account, (tree, bytes): (TreeId, u64), add: bool) {
        let trees = self.trees.entry(account.clone()).or_default();
        let users = trees.entry(tree).or_default();
        *users = if add { *users + 1 } else { users.saturating_sub(1) };
        if *users != usize::from(add) {
            return;
        }
        let (tenant, is_dataset) = account;
        let held = self.disk.tenants.entry(tenant.clone()).or_default();
        let sum = if *is_dataset { &mut held.datasets } else { &mut held.jobs };
        if add {
            *sum = sum.saturating_add(bytes);
            return;
        }
        *sum = sum.saturating_sub(bytes);
        if *held == TenantBytes::default() {
            self.disk.tenants.remove(tenant);
        }
        trees.remove(&tree);
        if trees.is_empty() {
            self.trees.remove(account);
        }
    }

    /// Outputs of this size have been stored. One small result only halves what is expected of the next.
    pub fn collected(&mut self, tenant: &str, bytes: u64) {
        if self.sizes.len() >= SIZES_MAX {
            self.sizes.pop_first();
        }
        let size = self.sizes.entry(tenant.into()).or_default();
        *size = bytes.max(*size / 2);
    }

    /// The tenants that would be over their share with the outputs that are being stored, which `storing` names by tenant.
    /// Short jobs can end faster than their outputs are stored, so waiting for the sums would be too late.
    pub fn outgrowing<'a>(&self, storing: impl Iterator<Item = &'a str>) -> BTreeSet<String> {
        let mut coming = BTreeMap::<&str, u64>::new();
        for tenant in storing.take_while(|_| self.disk.room.is_some()) {
            let size = self.sizes.get(tenant).copied().unwrap_or(UNKNOWN_OUTPUTS.0);
            let sum = coming.entry(tenant).or_default();
            // Other clusters are sending as many copies here.
            *sum = sum.saturating_add(size.saturating_mul(COPIES.into()));
        }
        coming.retain(|tenant, more| self.disk.is_over_share(tenant, *more));
        coming.into_keys().map(str::to_owned).collect()
    }

    /// The data service has measured the disk.
    pub fn measured(&mut self, cx: &mut Context, room: u64) {
        self.changed |= self.disk.room.replace(room) != Some(room);
        self.tick(cx);
    }

    /// Passes changes on. It does nothing until the disk has been measured.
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

/// The trees that a record has on this disk or is bringing here, with their sizes.
fn listed_here(cx: &Context, record: Subject) -> Option<(Account, Vec<(TreeId, u64)>)> {
    let (tenant, object) = match record {
        Subject::Job(job) => (&job.spec.tenant, None),
        Subject::Object(object) => (&object.content.as_ref()?.tenant, Some(object)),
    };
    let lies_outside = |stored: &StoredTree| {
        object.and_then(|object| object.keeping_of(stored)).is_some_and(|keeping| keeping.in_place)
            && stored.copies.first().is_some_and(|copy| cx.is_me(&copy.holder))
    };
    let here = record.files().copies().filter(|(stored, copy)| {
        cx.is_me(&copy.holder) && (copy.confirmed || copy.problem.is_none()) && !lies_outside(stored)
    });
    let trees: Vec<_> = here.map(|(stored, _)| (stored.tree.id, stored.tree.bytes.0)).collect();
    (!trees.is_empty()).then(|| ((tenant.clone(), object.is_some()), trees))
}
