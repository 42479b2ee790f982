//! Reads the remarks that released versions store inside a reason or a note, so that they can be shown in context.

use super::sentences::without_place;

pub(crate) const MAY_STILL_RUN: &str = "it may still be running until its peer is back";
const FRESH_START: &str = "this attempt starts from the beginning";

/// The user who cancelled the job, with the remarks that follow, if its reason names somebody.
pub fn canceller(reason: &str) -> Option<&str> {
    reason.strip_prefix("cancelled by ")
}

/// The reason or note of an attempt that was cancelled while its peer was absent, once that peer is back.
pub fn after_return(text: &str) -> String {
    text.replace(MAY_STILL_RUN, "it may have run on until its peer came back")
}

/// A note on how an attempt began, as it reads beside the attempt's outcome.
pub fn beside_outcome(note: &str) -> String {
    if note.contains(FRESH_START) {
        format!("at this attempt's start: {}", note.replace(FRESH_START, "it began afresh"))
    } else {
        note.to_owned()
    }
}

/// Whether a backend's explanation says that it keeps an unreachable attempt for its node.
pub fn awaits_node(why: &str) -> bool {
    Remark::AwaitsNode.is_in(why)
}

/// Why a start failed, without the node and the rank, which are details.
pub fn start_error(why: &str) -> &str {
    without_place(why)
}

/// Whether a cluster says that the tenant's whole quota is short, and not only its own allotment or buffer.
pub fn is_about_tenant(waits: &str, tenant: &str) -> bool {
    waits.starts_with(&format!("tenant {tenant}: "))
}

/// A fact that released peers and supervisors state only in words, which therefore never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remark {
    /// A backend's whole note, when it cannot pause an attempt and asks for the longer grace period.
    Unpausable,
    /// Ends a backend's explanation while it keeps an unreachable attempt.
    AwaitsNode,
    /// Follows a node's name when that node has itself said that its rank is gone.
    NodeReportsGone,
    /// Opens the note on an attempt that ended before a dataset had been streamed to it.
    StreamUnfinished,
    /// Stands for the person in a move that Starling has made itself.
    MovedForSilentNode,
    /// Stands for the person in the move of a job with `keep_queuing`.
    MovedToKeepQueuing,
    /// Ends a part of the note on an attempt whose container may have got a signal from outside.
    MaybeUnfinished,
}

impl Remark {
    /// The words that state it.
    pub const fn words(self) -> &'static str {
        match self {
            Self::Unpausable => "it cannot be paused",
            Self::AwaitsNode => ", and the job waits for it or for another machine",
            Self::NodeReportsGone => " reports that ",
            Self::StreamUnfinished => "it ended before the stream of dataset",
            Self::MovedForSilentNode => "Starling, because a node does not answer",
            Self::MovedToKeepQueuing => "Starling, because the job keeps queuing",
            Self::MaybeUnfinished => "it may have exited with 0 before it had finished",
        }
    }

    /// Whether a supervisor's note has a remark that it adds only when the attempt ends.
    pub fn is_about_end(note: &str) -> bool {
        Self::StreamUnfinished.is_in(note) || Self::MaybeUnfinished.is_in(note)
    }

    /// Whether the text states it.
    pub fn is_in(self, text: &str) -> bool {
        match self {
            Self::Unpausable | Self::MovedForSilentNode | Self::MovedToKeepQueuing => text == self.words(),
            Self::AwaitsNode => text.ends_with(self.words()),
            Self::NodeReportsGone | Self::MaybeUnfinished => text.contains(self.words()),
            Self::StreamUnfinished => text.starts_with(self.words()),
        }
    }
}
