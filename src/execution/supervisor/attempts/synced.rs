//! Says whether the files that an attempt has left can be trusted.
//!
//! A power cut or a kernel panic leaves the last files that a job wrote with their names, but without their bytes. So
//! after the job's last process, its guard (supervisor) syncs them and then leaves the note `synced`. Without that
//! note, the files count only while the machine that wrote them has stayed up. Every function blocks.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use starling_os::{clock, nfs, shared_folder};

use crate::attempts::folder::{AttemptDir, private_file, read_json, sync, write_json_unsynced};

/// The guard's note. It is empty, so that it needs no sync of its own.
const SYNCED: &str = "synced";
/// Lies beside the note if the guard has left out the uploaded code. It lists what the job wrote, and is empty for none.
const WRITTEN: &str = "synced-files";
/// An empty file which says that writes may be lost although this machine has not restarted, because a Slurm node or a
/// sync has failed.
const DOUBTED: &str = "unsynced";

/// Leaves the guard's note. The end, which the guard writes next, makes its name durable.
pub(crate) fn note(dir: &AttemptDir) -> io::Result<()> {
    private_file(&dir.file(SYNCED)).map(drop)
}

/// Says that only these files of the working folder will be synced, because the rest is untouched code. Returns the
/// list if it must be synced with them.
pub(crate) fn list_written(dir: &AttemptDir, paths: &BTreeSet<PathBuf>) -> io::Result<Option<File>> {
    let list = dir.file(WRITTEN);
    if paths.is_empty() {
        return private_file(&list).map(|_| None);
    }
    write_json_unsynced(&list, paths)?;
    shared_folder::open_file(&list).map(Some)
}

/// The files that the job wrote, if its guard has synced only those.
pub(crate) fn written(dir: &AttemptDir) -> Option<Vec<PathBuf>> {
    let file = dir.file(WRITTEN);
    if file.symlink_metadata().ok()?.len() == 0 {
        return Some(Vec::new());
    }
    read_json(&file).ok()
}

/// Notes, durably, that writes of the attempt may have been lost although this machine has stayed up.
pub fn doubt(dir: &AttemptDir) -> io::Result<()> {
    private_file(&dir.file(DOUBTED))?;
    sync(dir.path())
}

/// Whether the attempt ran on this machine, in an earlier boot.
pub(crate) fn is_of_earlier_boot(dir: &AttemptDir) -> bool {
    let Ok(spec) = dir.spec() else { return false };
    !spec.is_scheduled() && clock::boot_id().is_ok_and(|boot| boot != spec.boot)
}

/// Whether files that the guard has not synced may be damaged.
pub(crate) fn may_have_lost_writes(dir: &AttemptDir) -> bool {
    is_of_earlier_boot(dir) || dir.with_nodes().iter().any(|guard| guard.file(DOUBTED).exists())
}

/// Whether the attempt's files may have lost writes. Nothing of them may then become a checkpoint or an output.
pub fn is_unsynced(dir: &AttemptDir) -> bool {
    let has = |dir: &AttemptDir, name: &str| dir.file(name).symlink_metadata().is_ok();
    nfs::refresh(dir.path());
    let all = dir.with_nodes();
    // The first guard of a gang on Slurm only starts those of the nodes.
    let mut writers = all.iter().filter(|guard| all.len() == 1 || *guard != dir);
    let lacks_note = writers.any(|guard| guard.token_taken() && !has(guard, SYNCED));
    lacks_note && (all.iter().any(|guard| has(guard, DOUBTED)) || is_of_earlier_boot(dir))
}
