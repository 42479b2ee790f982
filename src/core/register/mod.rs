//! The replicated register that holds each record. It follows CASPaxos: every record has its own small replica set
//! (its "homes") and changes only by compare-and-swap at a majority.

pub mod acceptor;
pub(crate) mod anti_entropy;
pub(crate) mod census;
pub(crate) mod deferred_replication;
pub(crate) mod incremental_decode;
pub(crate) mod index;
pub(crate) mod leaving;
pub(crate) mod proposer;
pub(crate) mod reconfigure;
pub(crate) mod recovery;
pub(crate) mod repair;
pub(crate) mod retention_clock;
pub(crate) mod rollback_detection;
pub(crate) mod rows;
