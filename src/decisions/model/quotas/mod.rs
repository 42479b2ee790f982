//! Tenants' limits over the whole mesh, and the shares of them that each cluster may spend without asking.
//!
//! `tenant.rs` has the replicated quota record, and exports the types of `amount.rs` and `limits.rs`.

mod amount;
pub mod charges;
mod limits;
pub mod tenant;
pub mod turns;
