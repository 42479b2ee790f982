//! The question that a peer puts to the members when it searches for a job on behalf of a user.
//!
//! A job does not exist once all members have denied having it. A peer that has missed a join would ask too few, so the
//! question carries a digest of its member list, and a member with another list does not deny.

use serde::{Deserialize, Serialize};
use starling_base::JobId;
use starling_model::record::Birth;
use starling_model::report::View;
use starling_protocol::message::Message;
use starling_protocol::objects::ObjectMessage;

/// The name of the message.
pub(crate) const SEARCH: &str = "search";

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Search {
    pub job: JobId,
    members: u64,
}

impl Search {
    pub fn new(job: JobId, view: &View) -> Self {
        Self { job, members: view.members.keys().fold(0, |all, name| all ^ Birth::ring_key("", name, 0)) }
    }

    pub fn message(&self) -> Message {
        let body = serde_json::to_value(self).expect("a search has only plain fields");
        Message::Object(Box::new(ObjectMessage::Named { name: SEARCH.into(), body }))
    }

    /// Whether a member with this view may give this answer.
    pub fn allows(&self, answer: &Message, view: &View) -> bool {
        !matches!(answer, Message::Located { birth: None, .. }) || *self == Self::new(self.job, view)
    }
}
