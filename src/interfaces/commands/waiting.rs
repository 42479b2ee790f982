//! Tells a user who waits for a job why it does not run yet: once, and again when the reason changes.

use std::time::Duration;

use starling_client::documents::{JobDocument, WhyDocument, wall_now};
use starling_model::{JobState, Outcome};
use starling_os::say;
use tokio::time::Instant;

use super::jobs::staging_lines;
use super::{Asking, interrupt, plain, why};

/// Most jobs start within this, and need no explanation.
pub const FIRST_AFTER: Duration = Duration::from_secs(2);
/// The pause between two questions grows to this, because a workflow may wait for thousands of jobs.
const ASK_EVERY_MAX: Duration = Duration::from_secs(20);
/// A reason in which only figures have changed is repeated no more often.
const FIGURES_EVERY: Duration = Duration::from_secs(60);
/// How often a job that has not started is looked at beside its log.
const LOOK_EVERY_MAX: Duration = Duration::from_secs(5);

/// What has been said about one job.
pub struct Narrator {
    said: Option<(String, Instant)>,
    start_error: Option<String>,
    ask_at: Instant,
    pause: Duration,
}

impl Narrator {
    pub fn new() -> Self {
        Self { said: None, start_error: None, ask_at: Instant::now() + FIRST_AFTER, pause: FIRST_AFTER }
    }

    /// Says why the job does not run, or that it now does, if that is news.
    pub async fn tell(&mut self, asking: &Asking, job: &JobDocument) {
        // An array counts as running while all of its jobs wait.
        let runs = job.state == JobState::Running && job.array.is_none();
        if job.done || runs {
            let Self { said, start_error, .. } = std::mem::replace(self, Self::new());
            if (said.is_some() || start_error.is_some())
                && runs
                && !starling_model::pause::is_reason(&job.reason)
            {
                let place = job.cluster.as_ref().map_or_else(String::new, |name| format!(" at {name}"));
                say!("{} is running{place}", job.id.short());
            }
            return;
        }
        if let Some(text) = not_started_text(job).filter(|text| self.start_error.as_ref() != Some(text)) {
            say!("{text}");
            self.start_error = Some(text);
        }
        // The explanation of a placed job would only repeat that error.
        if Instant::now() < self.ask_at || (self.start_error.is_some() && job.state == JobState::Placed) {
            return;
        }
        self.pause = (self.pause * 2).min(ASK_EVERY_MAX);
        self.ask_at = Instant::now() + self.pause;
        let text = why::ask(asking, job).await.and_then(|why| reason(job, &why));
        if let Some(text) = text.filter(|text| self.is_news(text, Instant::now())) {
            say!("{text}");
            self.said = Some((text, Instant::now()));
        }
    }

    fn is_news(&self, text: &str, now: Instant) -> bool {
        let words = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
        self.said.as_ref().is_none_or(|(said, at)| {
            words(said) != words(text) || (said != text && now >= *at + FIGURES_EVERY)
        })
    }
}

/// The explanation as one line; none if the job runs.
fn reason(job: &JobDocument, why: &WhyDocument) -> Option<String> {
    let (id, summary) = (job.id.short(), plain(&why.summary.replacen(" (waits for a cluster)", "", 1)));
    if let Some(array) = &job.array {
        let waiting = summary.split_once("; its job ").filter(|_| array.succeeded + array.failed == 0);
        // While its jobs take turns, that the newest one waits is no news.
        return match waiting {
            Some((_, rest)) => Some(format!("{id}.{rest}")),
            None => summary.starts_with("pending (").then(|| format!("{id} is {summary}")),
        };
    }
    why.state.filter(|state| matches!(state, JobState::Pending | JobState::Placed))?;
    let staging = staging_lines(why.staging.as_ref(), wall_now().0).map(|line| format!("; {line}"));
    let verb = if summary.starts_with("pending") || summary.starts_with("placed") { " is" } else { ":" };
    Some(format!("{id}{verb} {summary}{}", String::from_iter(staging)))
}

/// Why a wait goes on although the job has been placed: its last attempt that ended could not be started.
fn not_started_text(job: &JobDocument) -> Option<String> {
    let last =
        job.attempts.iter().rfind(|attempt| attempt.outcome.is_some() || attempt.started_at_ms.is_some())?;
    let Some(Outcome::NotStarted(why)) = &last.outcome else { return None };
    Some(format!(
        "{} could not be started at {}, and will be retried: {}",
        job.id.short(),
        last.cluster,
        plain(why)
    ))
}

/// Runs `work`, and meanwhile says why the job does not run: until it does, it has no log that could say so.
pub async fn beside<T>(asking: &Asking, id: &str, work: impl Future<Output = T>) -> T {
    let tell = async {
        let (mut narrator, mut pause) = (Narrator::new(), Duration::from_millis(250));
        let path = super::logs::last_known(id);
        loop {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LOOK_EVERY_MAX);
            // `work` reports a peer that cannot be reached.
            let Ok(job) = asking.client.get::<JobDocument>(&path).await else { continue };
            narrator.tell(asking, &job).await;
            if job.done {
                interrupt::explain(format!("job {} has ended as {}", job.id.short(), job.state.as_str()));
                return std::future::pending::<T>().await;
            }
            interrupt::explain_job(&job.id.short());
            // It may be preempted, and then waits again.
            if job.state == JobState::Running {
                pause = ASK_EVERY_MAX;
            }
        }
    };
    tokio::select! { biased;
        done = work => done,
        never = tell => never,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_words_are_said_at_once_and_new_figures_after_a_while() {
        let now = Instant::now();
        let narrator = Narrator { said: Some(("behind 12 jobs".into(), now)), ..Narrator::new() };
        let news = |text| [now, now + FIGURES_EVERY].map(|at| narrator.is_news(text, at));
        assert_eq!(news("behind 12 jobs"), [false, false]);
        assert_eq!(news("behind 9 jobs"), [false, true]);
        assert_eq!(news("over its quota"), [true, true]);
    }
}
