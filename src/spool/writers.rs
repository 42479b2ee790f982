//! Finds the files that this node's processes have open for writing. A job sees its files under other paths than its
//! supervisor, so they are recognised by device and inode.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;
use starling_host::processes;

use crate::formats;
use crate::names::Kind;
use crate::source::Source;
use crate::survey::{Item, Survey};

/// The processes that may belong to the attempt. Those of a container daemon do not descend from its supervisor.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Writers {
    /// When the supervisor started, in ticks since boot.
    pub since: u64,
    /// Whether a shared, writable mapping counts as an open file.
    pub with_mappings: bool,
}

impl Writers {
    /// Marks the changed files that are open, and corrects their kind by how they are written.
    pub fn mark(self, source: &Source, survey: &mut Survey) {
        let matters = |item: &Item| item.is_changed() && matches!(item.kind, Kind::Save | Kind::Rows);
        let wanted = survey.0.iter().filter(|(_, item)| matters(item));
        let names: HashSet<&OsStr> = wanted.filter_map(|(path, _)| path.file_name()).collect();
        if names.is_empty() {
            return;
        }
        let (mut open, mut mapped) = (HashMap::new(), HashSet::new());
        for process in processes::all().iter().filter(|process| process.id.start >= self.since) {
            let process = PathBuf::from(format!("/proc/{}", process.id.pid));
            add_descriptors(&process, &names, &mut open);
            if self.with_mappings {
                add_mappings(&process, &names, &mut mapped);
            }
        }
        for (path, item) in survey.0.iter_mut().filter(|(_, item)| matters(item)) {
            let (appends, size) = (open.get(&(item.meta.dev(), item.meta.ino())), item.meta.len());
            item.is_open = appends.is_some() || mapped.contains(&item.meta.ino());
            let Some(file) = item.is_open.then(|| source.read(path).ok()).flatten() else { continue };
            if !formats::is_text(&file, size) {
                item.kind = Kind::Save;
            } else if appends == Some(&true)
                && path.extension().is_none_or(|extension| extension == "txt")
                && source.save_folder(path).is_none()
                && formats::ends_a_line(&file, size)
                || source.save_folder(path).is_none() && formats::is_json_lines(&file, size)
            {
                item.kind = Kind::Rows;
            }
        }
    }
}

/// Notes for each file whether all its writers only append.
fn add_descriptors(process: &Path, names: &HashSet<&OsStr>, open: &mut HashMap<(u64, u64), bool>) {
    for entry in fs::read_dir(process.join("fd")).into_iter().flatten().flatten() {
        let link = entry.path();
        // The name comes first, because a look at an unrelated file may hang. The link's mode says how it was opened.
        if fs::read_link(&link).is_ok_and(|file| file.file_name().is_some_and(|name| names.contains(name)))
            && link.symlink_metadata().is_ok_and(|meta| meta.mode() & 0o200 != 0)
            && let Ok(file) = link.metadata()
        {
            let info = fs::read_to_string(process.join("fdinfo").join(entry.file_name())).unwrap_or_default();
            let flags = info
                .lines()
                .find_map(|line| u32::from_str_radix(line.strip_prefix("flags:")?.trim(), 8).ok());
            *open.entry((file.dev(), file.ino())).or_insert(true) &=
                flags.unwrap_or(0) & OFlags::APPEND.bits() != 0;
        }
    }
}

/// On btrfs and overlayfs, a mapping shows another device than its file, so the name stands in for that.
fn add_mappings(process: &Path, names: &HashSet<&OsStr>, inodes: &mut HashSet<u64>) {
    let maps = fs::read(process.join("maps")).unwrap_or_default();
    for line in String::from_utf8_lossy(&maps).lines().filter(|line| line.contains(" rw-s ")) {
        if line.rsplit_once('/').is_some_and(|(_, name)| names.contains(OsStr::new(name))) {
            inodes.extend(line.split_ascii_whitespace().nth(4).and_then(|inode| inode.parse::<u64>().ok()));
        }
    }
}
