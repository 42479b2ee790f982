//! Starling: a job scheduler over many GPU clusters with no hub.
//!
//! This crate holds the binary and re-exports the workspace's crates under the paths that programs rely on.
//! `docs/development/architecture.md` says what each crate does.

pub use starling_base as base;
pub use starling_model as model;
#[cfg(feature = "peer")]
pub use starling_node as app;

/// The peer as a state machine without I/O, with the types of its inputs and outputs.
pub mod core {
    pub use starling_alerts as alerts;
    pub use starling_core::jobs::requests as client;
    pub use starling_core::register::acceptor;
    pub use starling_core::{Peer, outlives_quarantine, peer, quota as tenants, reservations as reserve};
    pub use starling_protocol::{
        BackendCommand, BackendEvent, ClientRequest, ClientResponse, CoreConfig, DiskImage, Input, Message,
        Now, Output, Table, Write, api, message, ring, value,
    };
    pub use starling_scheduler::{books, placement, schedule};
}

/// The wire format, identities, and QUIC links between peers.
pub mod transport {
    pub use starling_host::private;
    pub use starling_protocol::codec;
    pub use starling_transport::*;
}

/// What drives the core: the store, gossip, the member list and the event loop.
pub mod runtime {
    pub use starling_driver as driver;
    pub use starling_runtime::*;
    pub use starling_store as store;
}

/// What runs attempts: this machine, Slurm or Kubernetes.
#[cfg(feature = "peer")]
pub mod backends {
    pub use starling_backend::{Backend, Discovery, conformance, fake};
    pub use starling_kubernetes as kubernetes;
    pub use starling_slurm as slurm;

    /// This machine as a cluster, and the guard that supervises each attempt.
    pub mod local {
        pub use starling_backend::local::*;
        pub use starling_backend::{cgroup, files, guard};
        pub use starling_host::{clock, processes};
    }
}

/// The HTTP API, the web UI, the command line, and the demo.
#[cfg(feature = "peer")]
pub mod surface {
    pub use starling_client::{client, documents};
    pub use starling_lab::{fleet, ledger, work};
    pub use starling_server::*;

    /// The command line.
    pub mod cli {
        use std::ffi::OsString;
        use std::process::ExitCode;

        pub use starling_cli::*;

        /// Carries out this process's command line and returns its exit code.
        pub fn main(wiring: Wiring) -> ExitCode {
            run(std::env::args_os(), wiring)
        }

        /// Carries out the given command line and returns its exit code.
        pub fn run(line: impl IntoIterator<Item = OsString>, wiring: Wiring) -> ExitCode {
            starling_cli::run(line, wiring, starling_lab::work::main)
        }
    }
}
