//! Measures what takes the space in a state folder, apart from the trees that records list.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use starling_protocol::storage::SpaceUse;

use super::{DataService, FOLDER};

/// The most files and folders that one measurement looks at.
const ENTRIES_MAX: usize = 200_000;

/// A state folder's disk.
#[derive(Debug, Default)]
pub struct DiskSpace {
    /// Its size.
    pub total_bytes: u64,
    /// What is free of that.
    pub free_bytes: u64,
    /// The cache, and the folders beside the store of trees.
    pub uses: Vec<SpaceUse>,
    /// There were too many files to count them all.
    pub is_partial: bool,
}

/// The allocated size of a file or folder. Links and other file systems are not followed.
fn size(top: &Path, device: u64, budget: &mut usize) -> u64 {
    let (mut bytes, mut left) = (0u64, vec![top.to_owned()]);
    while *budget > 0
        && let Some(path) = left.pop()
    {
        *budget -= 1;
        let Some(meta) = fs::symlink_metadata(&path).ok().filter(|meta| meta.dev() == device) else {
            continue;
        };
        bytes = bytes.saturating_add(meta.blocks().saturating_mul(512));
        if meta.is_dir() {
            left.extend(entries(&path).take(*budget).map(|entry| entry.path()));
        }
    }
    bytes
}

fn entries(folder: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten()
}

/// Measures the disk of a peer's data service. Blocks.
pub fn measure_disk(data: &DataService) -> DiskSpace {
    let (state, mut budget) = (&data.0.state, ENTRIES_MAX);
    let device = fs::metadata(state).map_or(0, |meta| meta.dev());
    let cached = data.store().list().into_iter().filter(|tree| !tree.pinned && !tree.in_place);
    let mut sums = BTreeMap::from([((None, "cache"), cached.map(|tree| tree.bytes).sum::<u64>())]);
    let mut add = |tenant: Option<String>, kind: &'static str, path: &Path| {
        *sums.entry((tenant, kind)).or_default() += size(path, device, &mut budget);
    };
    for entry in entries(state) {
        let path = entry.path();
        match entry.file_name().to_str().unwrap_or_default() {
            FOLDER => {
                ["incoming", "scratch", "trash"].iter().for_each(|part| add(None, "other", &path.join(part)))
            }
            "job-cache" => entries(&path)
                .for_each(|own| add(own.file_name().into_string().ok(), "downloads", &own.path())),
            "attempts" | "work" | "checkpoints" => add(None, "working folders", &path),
            name if name.starts_with("store.") => add(None, "records", &path),
            _ => add(None, "other", &path),
        }
    }
    let uses = sums.into_iter().filter(|(_, bytes)| *bytes > 0);
    let disk = rustix::fs::statvfs(state).ok();
    DiskSpace {
        total_bytes: disk.as_ref().map_or(0, |disk| disk.f_blocks.saturating_mul(disk.f_frsize)),
        free_bytes: disk.as_ref().map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
        uses: uses.map(|((tenant, kind), bytes)| SpaceUse { tenant, kind: kind.into(), bytes }).collect(),
        is_partial: budget == 0,
    }
}
