//! A tenant's choice that its submitters take turns in the clusters' queues.

use serde::{Deserialize, Serialize};

use crate::object::Kind;

/// The body of an object that has its tenant's name. The choice is that the object exists, which every peer's catalog
/// shows, so no scheduling decision has to read it. A quota record would also make the tenant's jobs wait for shares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakesTurns {}

impl Kind for TakesTurns {
    const KIND: &'static str = "takes-turns";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_body_keeps_its_format() {
        let read: TakesTurns = serde_json::from_str("{}").expect("it is read");
        assert_eq!((TakesTurns::KIND, serde_json::json!(read).to_string()), ("takes-turns", "{}".into()));
    }
}
