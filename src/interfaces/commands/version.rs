//! The version of this program. Only the binary knows its commit, so that a new commit rebuilds no library.

use std::sync::OnceLock;

const RELEASE: &str = env!("CARGO_PKG_VERSION");
static VERSION: OnceLock<String> = OnceLock::new();

/// Gives `--version` a description of the build, which it prints in parentheses.
pub fn describe_build(build: &str) {
    VERSION.get_or_init(|| format!("{RELEASE} ({build})"));
}

pub(crate) fn text() -> &'static str {
    VERSION.get().map_or(RELEASE, String::as_str)
}
