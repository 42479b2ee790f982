//! Advises how to go on with `starling resume` after a job has ended without success.

use starling_client::documents::JobDetails;
use starling_model::{JobState, Outcome};

/// How to continue a job that has left a checkpoint.
fn checkpoint_hint(job: &JobDetails) -> String {
    let more = match job.attempts.last().and_then(|attempt| attempt.outcome.as_ref()) {
        Some(Outcome::TimedOut) if job.options.as_ref().is_some_and(|options| options.continue_at_limit) => {
            "--max-runtime gives it more time"
        }
        Some(Outcome::TimedOut) => {
            "--max-runtime gives it more time; a job that is run with --on-time-limit continue goes on by itself"
        }
        Some(Outcome::Signaled(9)) => "--memory gives it more memory; --workdir . brings changed code",
        _ => "--workdir . brings changed code, and the flags of `run` change the job",
    };
    format!("continue from its checkpoint with: starling resume {} ({more})", job.id.short())
}

/// How to go on after a job that has ended without success, if `starling resume` can.
pub fn hint(job: &JobDetails) -> Option<String> {
    if job.suggests_resume() {
        return Some(checkpoint_hint(job));
    }
    if job.done && job.resumed_as.is_none() && job.array.as_ref().is_some_and(|array| array.failed > 0) {
        let id = job.id.short();
        return Some(format!(
            "continue its failed jobs with: starling resume {id}, or start them afresh with: starling rerun {id} --failed"
        ));
    }
    if job.state != JobState::Failed || job.attempts.is_empty() {
        return None;
    }
    let spec = job.spec.as_ref()?;
    let is_single = job.array.is_none() && job.groups.is_empty() && job.group_of.is_none();
    if !is_single
        || job.resumed_as.is_some()
        || spec.checkpoint.is_some()
        || spec.requirements.replica.is_some()
    {
        return None;
    }
    let id = job.id.short();
    Some(if job.outputs_state() == starling_client::documents::OutputsState::Stored {
        format!("continue from its outputs with: starling resume {id} (the flags of `run` change the job)")
    } else {
        format!("to try other settings, add flags of `run` to: starling resume {id}")
    })
}
