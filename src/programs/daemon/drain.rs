//! What a peer remembers of a drain across restarts.

use serde::{Deserialize, Serialize};

/// The operator's last `drain` or `undrain`. The drain of a shutdown is not recorded.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(super) struct Drain {
    pub draining: bool,
}
