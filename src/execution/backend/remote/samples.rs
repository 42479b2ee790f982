//! Stores the resource samples that supervisors without a shared disk send to the peer.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Mutex;
use std::{fs, io};

use starling_base::{CompactCollect, lock};
use starling_model::monitoring::samples::Samples;
use starling_os::private;
use starling_supervisor::attempts::folder::AttemptDir;
use starling_supervisor::attempts::sampling;

/// The folder in an attempt's own that has one file for each rank.
const FOLDER: &str = "samples";

/// Keeps readers from a file that is being overwritten. Only this process uses these files.
static FILES: Mutex<()> = Mutex::new(());

/// Overwrites a file of JSON in place. Replacing it would cost a new inode and a write to the disk for every sample.
fn overwrite(path: &Path, mut text: Vec<u8>) -> io::Result<()> {
    let _held = lock(&FILES);
    let file = private::options().create(true).truncate(false).write(true).open(path)?;
    let length = file.metadata()?.len();
    // The file grows by spaces first, so that a full disk leaves the earlier samples whole.
    file.write_all_at(&vec![b' '; text.len().saturating_sub(length as usize)], length)?;
    text.resize(text.len().max(length as usize), b' ');
    file.write_all_at(&text, 0)
}

/// Stores what a rank on this node has sent, unless it breaks a limit. Blocks.
pub fn store(attempt: &AttemptDir, rank: u32, node: Option<String>, text: &str) {
    let Some(mut samples) = serde_json::from_str(text).ok().filter(Samples::is_sound) else { return };
    let text = match &mut samples.gpu_fault {
        Some(fault) => {
            fault.node = node;
            serde_json::to_vec(&samples).unwrap_or_default()
        }
        None => text.into(),
    };
    let folder = attempt.file(FOLDER);
    // The folder exists from the second call on.
    let _ = fs::create_dir(&folder);
    if let Err(error) = overwrite(&folder.join(format!("{rank:04}.json")), text) {
        tracing::debug!(%error, "an attempt's samples could not be stored in {}", folder.display());
    }
}

/// Combines the samples of all ranks. Blocks.
pub fn read(attempt: &AttemptDir) -> Option<Samples> {
    let files = fs::read_dir(attempt.file(FOLDER)).ok()?.flatten().map(|entry| entry.path());
    let finished = files.filter(|file| file.extension().is_some_and(|ending| ending == "json"));
    let mut parts = Vec::new();
    for file in finished.compact_collect::<BTreeSet<_>>() {
        let _held = lock(&FILES);
        parts.extend(sampling::read_part(&file));
    }
    Samples::combined(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_and_shorter_samples_replace_the_earlier_ones() {
        let folder = tempfile::tempdir().expect("a folder");
        let attempt = AttemptDir::new(folder.path().into());
        for joules in [1.0, 123_456_789.5, 2.0] {
            store(&attempt, 0, None, &format!(r#"{{"energy_joules":{joules}}}"#));
            assert_eq!(read(&attempt).and_then(|samples| samples.energy_joules), Some(joules));
        }
    }
}
