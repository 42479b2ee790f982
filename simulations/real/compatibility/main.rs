//! Checks that what the releases offered and stored still works: docs/reference/compatibility.md.
//! The rolling upgrade needs the release's binary, so it is in the system tests (`upgrade.rs`).
#![allow(clippy::disallowed_methods, reason = "bounds real time, outside the product")]

mod agents;
mod edits_and_volumes;
mod facade;
mod interface;
mod named_features;
mod paused;
mod peer;
#[rustfmt::skip]
#[path = "194f8097/mod.rs"]
mod release_194f8097;
#[rustfmt::skip]
#[path = "56d6686f/mod.rs"]
mod release_56d6686f;
#[rustfmt::skip]
#[path = "73c0dac1/mod.rs"]
mod release_73c0dac1;
#[rustfmt::skip]
#[path = "f094a87/public_paths.rs"]
mod release_f094a87;
mod state_folders;
mod stored_data;
mod wire_texts;

use starling_harness::{self as harness, service_calls};

use std::path::{Path, PathBuf};

const RELEASES: [&str; 4] = ["f094a87", "56d6686f", "194f8097", "73c0dac1"];

/// A file that a release wrote.
fn fixture(release: &str, name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("simulations/real/compatibility").join(release).join(name)
}
