//! Tells the core and `doctor` of attempts that their supervisors could not pause.

use std::sync::Mutex;

use starling_base::text::words;
use starling_base::{Instant, Span, lock};
use starling_model::check::{Check, Verdict};
use starling_os::clock;
use starling_os::pause::Tracer;
use starling_protocol::BackendEvent;
use starling_protocol::api::AttemptKey;

use crate::cgroup::Cgroup;
use crate::files::{AttemptDir, read_json};

/// A guard that shares a folder with its peer writes the reason here.
pub(crate) const FILE: &str = "unpausable";
pub(crate) const NO_MEANS: &str = "the machine allows neither a cgroup v2 for the job nor ptrace";
const SHOWN_FOR: Span = Span::secs(24 * 3_600);

/// The reason that the guard of this folder has left. Blocks.
pub fn reason(dir: &AttemptDir) -> Option<String> {
    read_json(&dir.file(FILE)).ok()
}

/// A backend's latest such attempt.
#[derive(Debug, Default)]
pub struct Unpausable(Mutex<Option<(Instant, String)>>);

impl Unpausable {
    /// Remembers it, and returns the event for the core.
    pub fn note(&self, key: AttemptKey, why: &str) -> BackendEvent {
        let text = format!("job {} could not be paused if its lease ran out: {}", key.job, words(why, 200));
        *lock(&self.0) = Some((clock::now(), text));
        BackendEvent::Note { key, text: starling_model::pause::UNAVAILABLE.into() }
    }

    /// A warning, for a day.
    pub fn check(&self) -> Option<Check> {
        lock(&self.0).clone().filter(|(at, _)| clock::now() < *at + SHOWN_FOR).map(|(_, text)| warning(text))
    }
}

/// A warning if no job on this machine can be paused. Blocks.
pub fn check_machine(has_cgroups: bool) -> Option<Check> {
    let trial = || Cgroup::create(&format!("starling-trial-{:016x}", rand::random::<u64>()));
    let can_pause = Tracer::is_available() || has_cgroups && trial().inspect(Cgroup::remove).is_some();
    (!can_pause).then(|| warning(format!("jobs cannot be paused when their lease runs out: {NO_MEANS}")))
}

fn warning(text: String) -> Check {
    let advice = "Such a job is stopped instead, and loses its unsaved work. See \"Pauses\" in docs/reference/job-environment.md.";
    Check { verdict: Verdict::Warning, about: "pauses", text, advice: advice.into() }
}
