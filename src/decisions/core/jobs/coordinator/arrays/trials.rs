//! Hands the jobs that read the trials of an ended array to the server, which chooses and builds their inputs.

use starling_model::JobRecord;
use starling_protocol::api::ClientResponse;

use super::{Context, Coordinator, OpResult, Value};

/// The most jobs in one answer. The others stay for the next.
const LISTED_MAX: usize = 16;

impl Coordinator {
    /// Answers with jobs whose arrays have ended.
    pub fn list_awaiting_trials(&mut self, cx: &mut Context, token: u64) {
        let due = std::iter::from_fn(|| self.arrays.awaiting_trials.pop_first()).take(LISTED_MAX);
        let records: Vec<JobRecord> = due.filter_map(|job| cx.acceptor.job(&job).cloned()).collect();
        cx.reply(token, ClientResponse::Jobs(records));
    }

    /// After an amendment, tells the holders of a job's new input, and reads the job's dependencies at once.
    pub fn on_trials_taken(&mut self, cx: &mut Context, result: &OpResult) {
        let OpResult::Value { value: Value::Job(record), refused: None } = result else { return };
        if record.waits_for().next().is_some() && !record.spec.options().inputs.is_empty() {
            crate::files::hint_holders(cx, record, false);
            self.on_parents_ended(cx, record.id());
        }
    }
}
