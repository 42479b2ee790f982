//! Rust code that was written against the release 73c0dac1. It stands for users' programs, so it is never edited.
#![allow(deprecated, clippy::all, reason = "later advice does not apply to code that cannot change")]

mod programs {
    mod options;
}
mod public_api;
