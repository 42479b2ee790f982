//! Logs are not synced while they grow. They are synced when their attempt ends, or else say that their end may be missing.

use std::path::Path;

use starling_os::log_files::{self, Position};
use starling_os::{clock, shared_folder};

use super::{RotatingFile, list};

/// Syncs the logs in a folder. Their times are left out, because readers say so if those are missing. Blocks.
pub fn sync(folder: &Path) {
    // A log that cannot be synced must not keep its attempt from ending.
    for log in list(folder).unwrap_or_default() {
        sync_unless_empty(&log);
        if log_files::age(&log) == 0 && Position::read(&log).is_some_and(|at| at != Position::default()) {
            let mut position = log.into_os_string();
            position.push(".position");
            sync_unless_empty(position.as_ref());
        }
    }
}

fn sync_unless_empty(path: &Path) {
    if let Ok(file) = shared_folder::open_file(path)
        && file.metadata().is_ok_and(|about| about.len() > 0)
    {
        let _ = file.sync_data();
    }
}

/// Says in a rank's standard error that the end of its log may be missing.
pub fn mark_incomplete(folder: &Path, rank: u32, why: &str) {
    let path = folder.join(format!("rank-{rank}.err"));
    let newline = if path.metadata().is_ok_and(|about| about.len() > 0) { "\n" } else { "" };
    let marker =
        format!("{newline}[starling: the end of this log may be missing, and its size is unknown: {why}]\n");
    RotatingFile::new(path, u64::MAX, 1).write_at(marker.as_bytes(), clock::wall());
}
