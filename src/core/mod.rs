//! The peer as one state machine: `step(now, input) -> outputs`. No I/O, no async, no clock.
//!
//! `api` is everything that goes in and comes out; the other files are its parts. Production
//! (`runtime::driver`) and the simulator (`simulations/`) drive this very code.

pub mod acceptor;
mod ageing;
mod agree;
pub mod alerts;
pub mod api;
mod arrays;
pub mod books;
mod brief;
pub mod client;
mod client_api;
mod contact;
mod durations;
mod executor;
mod groups;
mod key_ranks;
mod keys;
mod later;
pub mod message;
mod moving;
mod new_disks;
mod owner;
mod past;
pub mod peer;
pub mod placement;
mod propose;
mod purpose;
mod refused;
#[cfg(test)]
mod register_tests;
mod rehome;
mod reread;
pub mod reserve;
pub mod ring;
mod rows;
mod scan;
pub mod schedule;
pub mod tenants;
pub mod value;
mod watch;

pub use api::{
    BackendCommand, BackendEvent, ClientRequest, ClientResponse, CoreConfig, DiskImage, Input, Now, Output,
    Table, Write,
};
pub use message::Message;
pub use past::outlives_quarantine;
pub use peer::Peer;

#[cfg(test)]
mod agree_tests;
#[cfg(test)]
mod homes_tests;
#[cfg(test)]
mod later_tests;
#[cfg(test)]
mod queue_tests;
#[cfg(test)]
mod retry_tests;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod value_tests;
