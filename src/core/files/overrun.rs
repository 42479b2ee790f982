//! Decides which running attempts must stop, because they are filling the part of this disk that is left for other tenants.
//!
//! Being over its share only keeps a tenant from starting jobs. Its attempts are stopped when the disk is nearly full as
//! well, and only those that are the cause.

use std::collections::BTreeMap;

use starling_base::Bytes;
use starling_base::share::WHOLE_SHARE;
use starling_model::files::disk_share::{DiskUse, REMEDY};
use starling_protocol::api::AttemptKey;

/// No attempt is stopped while the disk has this much room.
pub const LOW_DISK_ROOM: Bytes = Bytes::gib(2);
/// Nor while it has one byte for this many that the tenant holds, which is half of what its share leaves.
const HELD_PER_FREE: u64 = 6;
/// Attempts that have together written less are not what fills a disk.
const GROWTH_MIN: Bytes = Bytes::mib(1);

/// A running attempt, and what its folders and its job's checkpoints take here.
pub(super) struct Writer<'a> {
    pub key: AttemptKey,
    pub tenant: &'a str,
    pub bytes: u64,
}

/// An attempt that must stop.
pub(crate) struct Overrun {
    pub key: AttemptKey,
    pub why: String,
    /// There is no room for what it would write during a notice.
    pub is_urgent: bool,
}

#[derive(Debug, Default)]
pub(super) struct Overruns {
    /// Each attempt's size when its tenant was last within its share, or else at the peer's first measurement.
    allowed: Option<BTreeMap<AttemptKey, u64>>,
}

impl Overruns {
    pub fn judge(&mut self, disk: &DiskUse, writers: &[Writer]) -> Vec<Overrun> {
        let before = self.allowed.take();
        let allowed = self.allowed.insert(BTreeMap::new());
        let mut growth = BTreeMap::<&str, Vec<(AttemptKey, u64)>>::new();
        for &Writer { key, tenant, bytes } in writers {
            let before = before.as_ref().filter(|_| disk.is_over_share(tenant, 0));
            let base = before.map_or(bytes, |sizes| sizes.get(&key).copied().unwrap_or(0));
            allowed.insert(key, base);
            if bytes > base {
                growth.entry(tenant).or_default().push((key, bytes - base));
            }
        }
        // Where nobody uses tenants, there is nobody to keep room for.
        if disk.tenants.keys().all(|tenant| tenant == "default") {
            return Vec::new();
        }
        growth.iter().flat_map(|(tenant, grown)| overruns_of(disk, tenant, grown)).collect()
    }
}

/// `grown` is what the tenant's attempts have written beyond its share.
fn overruns_of(disk: &DiskUse, tenant: &str, grown: &[(AttemptKey, u64)]) -> Vec<Overrun> {
    let (Some(room), Some(held)) = (disk.room, disk.tenants.get(tenant)) else { return Vec::new() };
    let all = disk.tenants.values().map(|held| held.total()).fold(0, u64::saturating_add);
    let written = grown.iter().map(|(_, bytes)| *bytes).fold(0, u64::saturating_add);
    let least_room = (held.total() / HELD_PER_FREE).min(LOW_DISK_ROOM.0);
    // On a full disk every tenant is over its share, however little it has.
    let is_modest = held.total() < all / disk.tenants.len() as u64;
    if room >= least_room || is_modest || written <= room.max(GROWTH_MIN.0) {
        return Vec::new();
    }
    let why =
        format!("tenant {tenant} {WHOLE_SHARE} the disk space, and this job was filling the rest: {REMEDY}");
    let causes = grown.iter().filter(|(_, bytes)| *bytes >= written / grown.len() as u64 / 2);
    causes.map(|(key, _)| Overrun { key: *key, why: why.clone(), is_urgent: room < least_room / 2 }).collect()
}
