//! Checks that what the last release offered and stored still works: docs/reference/compatibility.md.
//! The rolling upgrade needs the release's binary, so it is in the system tests (`upgrade.rs`).
#![allow(clippy::disallowed_methods, reason = "bounds real time, outside the product")]

#[allow(dead_code, reason = "shared with the system tests, which use all of it")]
#[path = "../system/harness.rs"]
mod harness;
mod interface;
mod peer;
#[rustfmt::skip]
mod public_paths;
mod state_folders;
mod wire_texts;

use std::path::{Path, PathBuf};

/// A file that the release wrote.
fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("simulations/compatibility/f094a87").join(name)
}
