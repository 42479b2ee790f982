//! Starling: a job scheduler over many GPU clusters with no hub.
//!
//! Every cluster runs one identical peer. The layers, lowest first, are `base`, `model`, `core`,
//! `transport`, `runtime`, `backends`, `data`, `surface`; a file imports only its own or lower
//! layers (`simulations/tidy.rs` enforces it) and `app` alone wires them together.
#![forbid(unsafe_code)]
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

/// A line on standard error, or none. `eprintln!` panics on a full disk or a closed pipe, and a guard must outlive both.
#[cfg(feature = "peer")]
macro_rules! say {
    ($($text:tt)+) => {{
        let _ = std::io::Write::write_fmt(&mut std::io::stderr(), format_args!("{}\n", format_args!($($text)+)));
    }};
}

#[cfg(feature = "peer")]
pub mod app;
#[cfg(feature = "peer")]
pub mod backends;
pub mod base;
pub mod core;
pub mod model;
pub mod runtime;
#[cfg(feature = "peer")]
pub mod surface;
pub mod transport;
