//! Keeps the folders of an attempt that may have the only copy of something.

use std::fs;
use std::path::{Path, PathBuf};

use starling_protocol::api::AttemptKey;

use super::{DISPOSABLE, KEEP, Workspace, keys_in};

impl Workspace {
    /// Keeps the folder for as long as the attempt's logs. It is a rename, so it works on a full disk. Blocks.
    pub fn keep(&self, key: AttemptKey) -> bool {
        keep(&self.home(key))
    }

    /// The same for the spool. Blocks.
    pub fn keep_spool(&self, key: AttemptKey) -> bool {
        keep(self.spool(key).root())
    }

    /// Whether any folder or spool is kept. Blocks.
    #[doc(hidden)]
    pub fn has_kept_folders(&self) -> bool {
        let has_one =
            |root: &PathBuf| keys_in(root).any(|key| root.join(key.to_string()).join(KEEP).exists());
        has_one(&self.root) || has_one(&self.spools())
    }
}

fn keep(home: &Path) -> bool {
    fs::rename(home.join(DISPOSABLE), home.join(KEEP)).is_ok() || home.join(KEEP).exists()
}
