//! Tests that drive whole cores, alone or in a small mesh.

pub(crate) mod anti_entropy;
mod at_rest;
pub(crate) mod deferred_replication;
mod events;
mod inquests;
mod leases;
pub(crate) mod members;
pub(crate) mod mesh;
pub(crate) mod queue;
pub(crate) mod register;
mod replicas;
mod retention;
pub(crate) mod retry;
pub(crate) mod value;
