//! Finds the outputs that would be lost with an attempt's cluster, and those that a later attempt has written again.
//!
//! A record has no room for long lists. It knows a file by a key, which is a hash of its path, and the files of a whole
//! folder by the sum of their keys.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use starling_base::CompactCollect;
use starling_data::{ListedOutput, OutputListing, path_text};
use starling_model::files::{Unsaved, UnsavedFile, UnsavedOutputs};
use starling_model::spec::Run;
use starling_model::spec_input::split_setup;
use starling_spool::{SPOOL_VARIABLE, Spool, is_diagnostic};

use crate::files::{read_json, write_json_unsynced};

/// Below a spool's root: its [`OutputBaseline`], the files as they were last [`Seen`], and the mark that `setup` has ended.
const BASELINE: &str = "outputs.json";
const SEEN: &str = "outputs-seen.json";
const SETUP_ENDED: &str = "job/spool/setup-ended";
/// How many files are watched for appends, and how much of their ends is compared.
const WATCHED_MAX: usize = 256;
const TAIL_BYTES: u64 = 4_096;
const SQLITE: &[u8; 16] = b"SQLite format 3\0";

/// Makes a job with a spool leave a mark between `setup` and `run`. The pause lets the kernel's clock tick.
pub fn mark_end_of_setup(run: &mut Run) {
    if split_setup(run).0.is_some()
        && let Run::Argv(argv) = run
        && let Some(wrapper) = argv.get_mut(2)
    {
        let mark =
            format!("{{ sleep 0.02; mkdir \"${SPOOL_VARIABLE}/{SETUP_ENDED}\"; }} 2>/dev/null; shift;");
        *wrapper = wrapper.replacen("shift;", &mark, 1);
    }
}

/// The outputs outside an attempt's checkpoint as they were at its start.
#[derive(Serialize, Deserialize)]
pub struct OutputBaseline {
    folder: PathBuf,
    paths: Vec<PathBuf>,
    kept: Vec<PathBuf>,
    /// The [`version`] of each file. An older build has noted none.
    versions: Option<BTreeSet<u64>>,
}

impl OutputBaseline {
    /// Call it just before the start. There is no `folder` if the outputs go to one that outlasts the attempt. Blocks.
    pub fn record(
        spool: &Spool,
        folder: Option<PathBuf>,
        paths: Vec<PathBuf>,
        kept: Vec<PathBuf>,
    ) -> io::Result<()> {
        let baseline = folder.map(|folder| {
            let listing = OutputListing::of(&folder, &paths, &kept).ok();
            let versions = listing.map(|(_, files)| files.iter().map(version).compact_collect());
            Self { folder, paths, kept, versions }
        });
        write_json_unsynced(&spool.root().join(BASELINE), &baseline)
    }

    /// Which outputs the program has written since. None means that nothing was recorded. Blocks.
    pub fn has_changed(spool: &Spool) -> Option<UnsavedOutputs> {
        let baseline: Option<Self> = read_json(&spool.root().join(BASELINE)).ok()?;
        let Some(old) = baseline else { return Some(Unsaved::Nothing.into()) };
        let Ok((mut listing, mut files)) = OutputListing::of(&old.folder, &old.paths, &old.kept) else {
            return Some(if old.versions.is_some() { Unsaved::Files } else { Unsaved::Nothing }.into());
        };
        let [began, set_up] = [BASELINE, SETUP_ENDED].map(|name| {
            let meta = spool.root().join(name).symlink_metadata();
            meta.map_or(i128::MIN, |meta| {
                i128::from(meta.mtime()) * 1_000_000_000 + i128::from(meta.mtime_nsec())
            })
        });
        files.retain(|file| {
            file.changed >= set_up
                && old.versions.as_ref().map_or(file.changed > began, |old| !old.contains(&version(file)))
        });
        let harmless = if files.is_empty() { Unsaved::Nothing } else { Unsaved::Logs };
        files.retain(|file| !is_log(&old.paths, &file.path));
        if files.is_empty() {
            return Some(harmless.into());
        }
        let growing = accumulating(spool, &mut listing, &files);
        Some(UnsavedOutputs { kind: Unsaved::Files, files: summary(&files, &growing) })
    }
}

/// A log that the job names as an output counts like any other file.
pub fn is_log(named: &[PathBuf], path: &Path) -> bool {
    named.is_empty() && (is_diagnostic(path) || path.starts_with("wandb"))
}

fn hash(bytes: &[u8]) -> u64 {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}

fn key(path: &Path) -> u32 {
    hash(path.as_os_str().as_encoded_bytes()) as u32
}

fn version(file: &ListedOutput) -> u64 {
    let path = file.path.as_os_str().as_encoded_bytes();
    hash(&[path, &file.size.to_be_bytes(), &file.modified.to_be_bytes()].concat())
}

/// The keys of these files, and of the folders that they are in.
pub fn keys(files: &[PathBuf]) -> Vec<u32> {
    let mut sums = BTreeMap::<&Path, u32>::new();
    for (file, key) in files.iter().map(|file| (file, key(file))) {
        for path in file.ancestors() {
            sums.entry(path).and_modify(|sum| *sum = sum.wrapping_add(key)).or_insert(key);
        }
    }
    sums.into_values().collect()
}

/// Names the files, or as many levels of their folders as a record has room for.
fn summary(files: &[ListedOutput], growing: &[u32]) -> Vec<UnsavedFile> {
    let mut groups = BTreeMap::<PathBuf, UnsavedFile>::new();
    for depth in [usize::MAX, 3, 2, 1] {
        groups.clear();
        for file in files {
            let path: PathBuf = file.path.iter().take(depth).collect();
            let name = path_text(&path) + if path == file.path { "" } else { "/" };
            let own = Some(key(&file.path)).filter(|key| !growing.contains(key));
            let group = groups.entry(path).or_insert(UnsavedFile { name, key: Some(0) });
            group.key = group.key.zip(own).map(|(sum, own)| sum.wrapping_add(own));
        }
        if groups.len() <= UnsavedFile::LISTED_MAX {
            return UnsavedFile::bounded(&Vec::from_iter(groups.into_values()));
        }
    }
    let key = groups.values().try_fold(0u32, |sum, group| Some(sum.wrapping_add(group.key?)));
    let first = files.first().map(|file| path_text(&file.path)).unwrap_or_default();
    UnsavedFile::bounded(&[UnsavedFile { name: format!("{} files such as {first}", files.len()), key }])
}

/// An unsaved file at the previous snapshot.
#[derive(Serialize, Deserialize)]
struct Seen {
    key: u32,
    size: u64,
    tail: Option<u64>,
    accumulates: bool,
}

/// The keys of the databases, and of the files that seem to be appended to. A later attempt that makes
/// a file of that name does not bring back what this one held.
fn accumulating(spool: &Spool, listing: &mut OutputListing, files: &[ListedOutput]) -> Vec<u32> {
    let path = spool.root().join(SEEN);
    let before: Vec<Seen> = read_json(&path).unwrap_or_default();
    let look = |ListedOutput { path, size, .. }: &ListedOutput| {
        let (file, key, mut head) = (listing.open(path).ok()?, key(path), [0; SQLITE.len()]);
        let old =
            before.iter().find(|old| old.key == key && old.size > 0 && tail(&file, old.size) == old.tail);
        let is_new = before.iter().all(|old| old.key != key || old.size == 0);
        let accumulates = old.is_some_and(|old| old.accumulates || old.size < *size)
            || (is_new && may_have_rows(&file, path, *size))
            || (file.read_exact_at(&mut head, 0).is_ok() && head == *SQLITE);
        Some(Seen { key, size: *size, tail: tail(&file, *size), accumulates })
    };
    let now: Vec<Seen> = files.iter().take(WATCHED_MAX).filter_map(look).collect();
    // If this fails, the next look compares with an earlier one.
    let _ = write_json_unsynced(&path, &now);
    now.iter().filter(|seen| seen.accumulates).map(|seen| seen.key).collect()
}

/// Whether a file that is seen for the first time is a table, or has lines that were not all written at once.
fn may_have_rows(file: &File, path: &Path, size: u64) -> bool {
    let (extension, mut last) = (path.extension().and_then(|name| name.to_str()).unwrap_or_default(), [0]);
    let age =
        file.metadata().ok().and_then(|meta| meta.modified().ok()?.duration_since(meta.created().ok()?).ok());
    let ends_a_line = file.read_exact_at(&mut last, size.saturating_sub(1)).is_ok() && last == *b"\n";
    matches!(extension, "csv" | "tsv" | "jsonl" | "ndjson")
        || (ends_a_line && age.is_some_and(|age| age.as_secs() > 1))
}

fn tail(file: &File, end: u64) -> Option<u64> {
    let mut bytes = vec![0; end.min(TAIL_BYTES) as usize];
    file.read_exact_at(&mut bytes, end.saturating_sub(TAIL_BYTES)).ok()?;
    Some(hash(&bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_can_be_written_again_only_once_it_was_seen_rewritten() {
        let [root, work] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let spool = Spool::at(root.path());
        OutputBaseline::record(&spool, Some(work.path().into()), Vec::new(), Vec::new()).unwrap();
        for (rows, is_replaceable) in [("1\n", false), ("1\n2\n", false), ("3\n", true)] {
            std::fs::write(work.path().join("preds.csv"), rows).unwrap();
            assert_eq!(
                OutputBaseline::has_changed(&spool).unwrap().files[0].key.is_some(),
                is_replaceable,
                "{rows}"
            );
        }
    }
}
