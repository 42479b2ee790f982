//! What the scenarios of all backends need for jobs that outlast their peer.

use std::fs;
use std::path::Path;

use crate::until;

/// Waits until so many attempts below a peer's state folder have an extended grace period.
pub fn extended(state: &Path, attempts: usize) {
    fn count(folder: &Path) -> usize {
        let inside = fs::read_dir(folder)
            .into_iter()
            .flatten()
            .flatten()
            .filter(|e| e.file_type().is_ok_and(|kind| kind.is_dir()));
        if folder.join("grace").exists() { 1 } else { inside.map(|entry| count(&entry.path())).sum() }
    }
    until("the grace periods are extended", || match count(state) {
        found if found == attempts => Ok(()),
        found => Err(found.to_string()),
    });
}

/// A job that adds its epoch to a file twice a second. Its first attempt does so for ten minutes, and any other four times.
pub fn beating(file: &Path, keys: &str) -> String {
    format!(
        "resources: {{cpus: 0.1}}\n{keys}\nrun: |\n  for _ in $(seq $((STARLING_EPOCH == 1 ? 1200 : 4))); do \
         echo $STARLING_EPOCH >>{}; sleep 0.5; done\n",
        file.display()
    )
}

/// The lines of such a file.
pub fn beats(file: &Path) -> Vec<String> {
    fs::read_to_string(file).unwrap_or_default().lines().map(str::to_owned).collect()
}

/// Waits until the file has so many more lines.
pub fn goes_on(file: &Path, more: usize) {
    let before = beats(file).len();
    for done in 0..more {
        until("the job goes on", || {
            (beats(file).len() > before + done).then_some(()).ok_or(format!("{done} more lines"))
        });
    }
}
