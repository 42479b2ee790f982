//! Records that a script runs in the user's own folder, so that its later attempts find what it leaves there.

use starling_model::extension::Amendment;
use starling_protocol::api::AttemptKey;

use super::{Attempt, Context, Executor, OpResult, Purpose, Task};

impl Executor {
    pub fn on_in_place(&mut self, cx: &mut Context, key: AttemptKey) {
        if let Some(attempt) = self.attempts.get_mut(&key).filter(|attempt| !attempt.owes_tie) {
            (attempt.owes_tie, attempt.is_in_place) = (true, true);
            attempt.propose_tie(cx, key);
        }
    }

    pub fn on_tied(&mut self, key: AttemptKey, result: &OpResult) {
        if let (Some(attempt), OpResult::Value { .. }) = (self.attempts.get_mut(&key), result) {
            attempt.owes_tie = false;
        }
    }
}

impl Attempt {
    /// Until it succeeds, this precedes each write of the attempt's start or end.
    pub(super) fn propose_tie(&self, cx: &mut Context, key: AttemptKey) {
        if self.owes_tie {
            cx.propose_in_order(
                &self.row.birth,
                Task::Amend(Amendment::TieToFolder(key.epoch)),
                Purpose::Tie(key),
            );
        }
    }
}
