//! Handles attempts that have not started yet: it shows users why they wait, and repeats the submissions that Slurm
//! has put off.

use starling_backend::hold::open;
use starling_base::Span;
use starling_host::clock;
use starling_model::Outcome;
use starling_model::staging::{Part, PartKind, Staging};
use starling_protocol::BackendEvent;
use starling_protocol::api::AttemptKey;

use super::{FRESH, Keeper, Phase};

/// An attempt that Slurm puts off for this long is given back, so that another cluster can take its job.
const DEFERRED_MAX: Span = Span::secs(60);
/// A queued allocation is never given back for that. One of them is submitted again this long after the last refusal.
const ALLOCATION_PAUSE: Span = Span::secs(20);

impl Keeper {
    /// Shows why an attempt waits, if that has changed.
    pub(super) fn show_wait(&self, key: AttemptKey, note: String) {
        let now = clock::wall();
        let mut all = open(&self.live);
        let Some(live) = all.get_mut(&key).filter(|live| !live.announced) else { return };
        let part = live
            .wait
            .get_or_insert_with(|| Part { from: Some(now), ..Part::needed(PartKind::Room, "in Slurm") });
        if part.note != note {
            part.note = note;
            let staging = Box::new(Staging { parts: vec![part.clone()], at: now });
            self.out.say(BackendEvent::Staging { key, staging });
        }
    }

    /// Slurm takes no job at present, for example because of a submit limit.
    pub(super) fn defer(&self, key: AttemptKey, why: &str) {
        if let Some(live) = open(&self.live).get_mut(&key) {
            (live.phase, live.submits) = (Phase::Deferred, live.submits.saturating_sub(1));
            live.deferred_since.get_or_insert(clock::now());
        }
        self.show_wait(key, format!("it will be submitted again: {why}"));
    }

    /// Submits one deferred attempt again, however many there are, and gives back those that have waited too long.
    pub(super) fn retry_deferred(&self) {
        let (now, patience) = (clock::now(), DEFERRED_MAX.min(self.config.pending_max));
        let (mut expired, mut due) = (Vec::new(), Vec::new());
        let mut gated = Vec::new();
        for (key, live) in open(&self.live).iter_mut().filter(|(_, live)| live.phase == Phase::Deferred) {
            if live.is_gated {
                gated.push((live.since, *key));
            } else if live.deferred_since.is_some_and(|since| now.since(since) >= patience) {
                // It stays in this phase if an earlier submission has started after all.
                live.phase = Phase::Submitted;
                expired.push((*key, live.submit_error.clone().unwrap_or_default()));
            } else if now.since(live.since) >= FRESH {
                due.push((live.since, *key));
            }
        }
        if due.is_empty() && gated.iter().all(|(refused, _)| now.since(*refused) >= ALLOCATION_PAUSE) {
            due = gated;
        }
        for (key, why) in expired {
            if self.dir(key).revoke_token().unwrap_or(false) {
                self.close_unstarted(key, Outcome::Refused(why));
            }
        }
        if let Some((_, key)) = due.into_iter().min() {
            self.submit(key);
        }
    }
}
