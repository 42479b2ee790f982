//! Rust code that was written against the release 56d6686f. It stands for users' programs, so it is never edited.
#![allow(deprecated, clippy::all, reason = "later advice does not apply to code that cannot change")]

mod programs {
    mod backend;
    mod client;
    mod core;
    mod job;
}
mod public_api;
