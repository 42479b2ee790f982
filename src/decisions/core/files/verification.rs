//! Reads this disk's copies back on request: all of them for an operator, or those that a leaving member also holds.

use std::collections::{BTreeMap, BTreeSet};

use starling_base::{Instant, PeerName, Span, TreeId};
use starling_protocol::api::Output;
use starling_protocol::data::DataCommand;

use crate::context::Context;

/// The most trees that the data service is asked about at once.
const IN_FLIGHT_MAX: usize = 8;
/// A removal that has been silent for this long was abandoned. The next one verifies the copies again.
const REMOVAL_EXPIRES: Span = Span::secs(60);

#[derive(Debug, Default)]
pub(super) struct Verification {
    waiting: BTreeSet<TreeId>,
    in_flight: BTreeSet<TreeId>,
    /// When each member's removal was last heard of.
    removals: BTreeMap<PeerName, Instant>,
}

impl Verification {
    /// The number of trees that have yet to be read.
    pub fn left(&self) -> usize {
        self.waiting.len() + self.in_flight.len()
    }

    /// Notes that these members are being removed, and returns whether that is news.
    pub fn is_new_removal(&mut self, now: Instant, leaving: &BTreeSet<PeerName>) -> bool {
        self.removals.retain(|_, heard| now.since(*heard) < REMOVAL_EXPIRES);
        leaving.iter().filter(|peer| self.removals.insert((*peer).clone(), now).is_none()).count() > 0
    }

    pub fn add(&mut self, cx: &mut Context, trees: impl Iterator<Item = TreeId>) {
        self.waiting.extend(trees.filter(|tree| !self.in_flight.contains(tree)));
        self.start(cx);
    }

    /// Notes that a tree has been read, and returns whether that was asked for here.
    pub fn done(&mut self, cx: &mut Context, tree: &TreeId) -> bool {
        let asked = self.in_flight.remove(tree);
        self.start(cx);
        asked
    }

    fn start(&mut self, cx: &mut Context) {
        while self.in_flight.len() < IN_FLIGHT_MAX
            && let Some(tree) = self.waiting.pop_first()
        {
            self.in_flight.insert(tree);
            cx.out.push(Output::Data(DataCommand::Verify(tree)));
        }
    }
}
