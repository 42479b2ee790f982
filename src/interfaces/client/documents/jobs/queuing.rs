//! Describes the wait of a running job that keeps queuing.

use super::details::JobDetails;

impl JobDetails {
    /// Where the next attempt of a job with `keep_queuing` waits and how much the job has run, for people.
    #[doc(hidden)]
    pub fn queuing_words(&self) -> Option<String> {
        let share = format!("it has run for {}% of its life", self.running_percent?);
        if self.next_attempt_waits_at.is_empty() {
            return Some(share);
        }
        let places = starling_base::text::names(&self.next_attempt_waits_at);
        Some(format!("its next attempt waits at {places}; {share}"))
    }
}
