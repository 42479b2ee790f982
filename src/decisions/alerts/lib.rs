//! Alerts and incidents, as pure functions over a peer's view of the mesh. `observe` finds what is wrong, [`Book`] groups
//! the alerts into incidents and tracks when each began, and [`Line`] decides which member sends the notification.
//! docs/how-to/alerts.md states the guarantees.
//!
//! Every peer does this independently, from its own observations and from gossip. Nothing here makes decisions about jobs.
#![warn(missing_docs)]
#![cfg_attr(not(test), deny(clippy::print_stderr))]

mod alert;
mod book;
mod observe;
mod send;
#[cfg(test)]
mod send_tests;
mod services;
#[cfg(test)]
mod tests;

pub use book::{Book, Incident, Turn};
pub use observe::{
    Facts, Seen, TenantUse, Window, full_disk_text, of_links, of_members, of_self, renewal_overdue,
};
pub use send::{Due, Line, Look, Marks, Silences, order};
pub use services::{RecentRequests, ServiceHealth, is_about_service, of_services};
