//! Starts a whole peer inside a program.

pub use starling_daemon::{
    DaemonHandle as Node, OnShutdown, OpenError, Opened, Running, Settings, UpError, Wish, begin_new_disk,
    now, up,
};

/// `starling up`: reads the settings from the configuration file and the flags, then runs a peer until it is told
/// to stop.
pub mod command {
    pub use starling_daemon::command::main;
}
