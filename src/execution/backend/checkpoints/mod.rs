//! Reports the checkpoint snapshots of running attempts to the core (the peer's scheduling logic), and tells each job
//! which of its snapshots the job's record lists and which are durable.
//!
//! The core keeps no state for this, so events are repeated until they are answered. Nothing here needs to survive a
//! restart either: a snapshot stays in the attempt's spool (the folder where snapshots wait to be stored), or with the
//! backend, until the job's record lists it.

mod importer;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use starling_base::{Instant, PeerName, Span, lock};
use starling_data::Hold;
use starling_model::files::flow::Flow;
use starling_model::record::files::{Assessment, Snapshot, UnsavedOutputs};
use starling_model::record::measured::metrics::Reported;
use starling_os::clock;
use starling_os::task::{self, SpawnBoxed};
use starling_protocol::api::AttemptKey;
use starling_protocol::data::{DataEvent, Measurement};
use starling_spool::Problem;
pub use starling_spool::Progress;
use starling_supervisor::attempts::account;
use starling_supervisor::attempts::folder::AttemptDir;
use starling_supervisor::files::workspace::Workspace;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub(crate) use self::importer::Importer;
use self::importer::SnapshotImport;
use crate::Backend;
use crate::job_files::{CoreLink, Trees};

/// How often an attempt's spool is looked at, and the first pause before an event is repeated.
const POLL: Span = Span::millis(100);
/// With many attempts each spool is polled less often, which bounds the load on a shared file system.
const POLL_PER_ATTEMPT: Span = Span::millis(5);
const REPEAT_MAX: Span = Span::secs(1);
/// The longest pause between two new snapshots of this peer's running attempts.
const SPACING_MAX: Span = Span::secs(2);
/// How long a commit must be stuck before `--wait` fails. Until then, a peer that is to hold a copy tries again, and
/// another peer may take its place.
const STUCK_AFTER: Span = Span::secs(30);
/// A checkpoint is listed without the attempt's metrics if reading them takes longer.
const METRICS_WITHIN: Span = Span::secs(1);

/// A snapshot in the peer's store.
#[derive(Clone)]
pub struct StoredSnapshot {
    /// What the record will list.
    pub snapshot: Snapshot,
    /// Keeps the snapshot's files from being garbage-collected.
    pub hold: Hold,
    /// What was observed about an automatic snapshot when it was taken.
    pub assessment: Option<Assessment>,
    /// Whether the attempt had by then written outputs that are not in the snapshot, if that is known.
    pub unsaved_outputs: Option<UnsavedOutputs>,
}

/// Adds to a snapshot's assessment whether its attempt has been paused. Blocks.
pub(crate) fn with_pause(
    assessment: Option<Assessment>,
    sequence: u64,
    attempt: &AttemptDir,
) -> Option<Assessment> {
    if account::paused_time(attempt) == Span::ZERO {
        return assessment;
    }
    Some(Assessment { follows_pause: true, ..assessment.unwrap_or(Assessment::whole(sequence)) })
}

/// The snapshots of an attempt that are in the peer's store and not yet in the job's record.
#[derive(Default)]
pub struct Snapshots {
    /// The complete snapshots, oldest first. Each has the files of all ranks.
    pub ready: Vec<StoredSnapshot>,
    /// The number of the last committed snapshot, or 0 if nobody waits to hear that it is durable.
    pub last_commit: u64,
    /// The attempt has ended, and no further snapshot will come.
    pub finished: bool,
    /// The newest snapshot that was not stored. It matters once the attempt is `finished`, unless a later one is
    /// listed.
    pub problem: Option<Problem>,
}

/// Follows the attempts whose checkpoints the mesh keeps.
pub struct CheckpointReporter {
    backend: Arc<dyn Backend>,
    trees: Arc<dyn Trees>,
    core: Arc<dyn CoreLink>,
    workspace: Option<Workspace>,
    attempts: Mutex<BTreeMap<AttemptKey, Arc<Attempt>>>,
    pacer: Mutex<Pacer>,
    cancel: CancellationToken,
}

struct Attempt {
    answers: Mutex<CoreAnswers>,
    /// The snapshot that is being hashed, while the core is asked which peers to send it to.
    hashing: Mutex<Option<SnapshotImport>>,
    finishing: AtomicBool,
    news: Notify,
    cancel: CancellationToken,
}

/// What the core has said about an attempt.
#[derive(Default)]
struct CoreAnswers {
    /// None until the first answer in this run of the peer.
    progress: Option<Progress>,
    /// Why commits do not become durable, and since when.
    stuck: Option<(Problem, Instant)>,
}

impl CoreAnswers {
    fn take(&mut self, news: Progress, now: Instant) {
        let progress = self.progress.get_or_insert_default();
        // Answers may overtake each other.
        if news.listed >= progress.listed {
            let known = self.stuck.take().filter(|(known, _)| Some(known) == news.stuck.as_ref());
            self.stuck = known.or_else(|| news.stuck.map(|problem| (problem, now)));
            let lasting = self.stuck.as_ref().filter(|(_, since)| now.since(*since) >= STUCK_AFTER);
            progress.listed = news.listed;
            progress.stuck = lasting.map(|(problem, _)| problem.clone());
        }
        if news.durable >= progress.durable {
            progress.durable = news.durable;
            progress.sole_holder = news.sole_holder;
        }
        progress.fenced |= news.fenced;
    }
}

/// Spaces new snapshots by the time that the record took to list the last one. Jobs that commit very often then
/// skip snapshots, and do not crowd out the renewal of leases.
#[derive(Default)]
struct Pacer {
    last_turn: Option<Instant>,
    spacing: Span,
}

impl Pacer {
    /// When the caller may offer its snapshot.
    fn take_turn(&mut self, now: Instant) -> Instant {
        *self.last_turn.insert(self.last_turn.map_or(now, |last| now.max(last + self.spacing)))
    }

    fn listed_within(&mut self, time: Span) {
        self.spacing = time.clamp(POLL, SPACING_MAX);
    }
}

/// Repeats an event at intervals that grow slowly, so that asking adds little to the time that a job waits.
#[derive(Default)]
struct Repeater(Option<(u64, Instant, Span)>);

impl Repeater {
    /// Whether to send the event about this snapshot now.
    fn is_due(&mut self, sequence: u64) -> bool {
        let now = clock::now();
        let pause = match self.0.filter(|(last, ..)| *last == sequence) {
            Some((_, sent, pause)) if now < sent + pause => return false,
            Some((.., pause)) => pause.scale(9, 8).min(REPEAT_MAX),
            None => POLL,
        };
        self.0 = Some((sequence, now, pause));
        true
    }
}

impl CheckpointReporter {
    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        trees: Arc<dyn Trees>,
        core: Arc<dyn CoreLink>,
        cancel: CancellationToken,
    ) -> Arc<Self> {
        let workspace = backend.workspace();
        Arc::new(Self {
            backend,
            trees,
            core,
            workspace,
            attempts: Mutex::default(),
            pacer: Mutex::default(),
            cancel,
        })
    }

    /// Follows the attempts that an earlier run of the peer started. Call it after the backend's `adopt`.
    pub async fn resume(self: &Arc<Self>) {
        let Some(workspace) = &self.workspace else { return };
        for key in workspace.started_with_spools().await {
            self.follow(key, false);
        }
    }

    /// Takes the core's answer about an attempt's snapshots.
    pub fn answer(
        &self,
        key: AttemptKey,
        listed: u64,
        durable: u64,
        fenced: bool,
        problem: Option<(u64, String)>,
        sole_holder: Option<PeerName>,
    ) {
        let Some(attempt) = lock(&self.attempts).get(&key).cloned() else { return };
        let stuck = problem.map(|(sequence, why)| Problem { sequence, why });
        let news = Progress { listed, durable, fenced, problem: None, stuck, sole_holder };
        lock(&attempt.answers).take(news, clock::now());
        attempt.news.notify_one();
    }

    /// Takes the core's answer about where the snapshot that is being hashed will go.
    pub fn send_ahead(&self, key: AttemptKey, to: Vec<PeerName>, flow: &Flow) {
        let attempt = lock(&self.attempts).get(&key).cloned();
        let Some(hashing) = attempt.and_then(|attempt| lock(&attempt.hashing).take()) else { return };
        for peer in to {
            let trees = self.trees.clone();
            let SnapshotImport { files, ended } = hashing.clone();
            let flow = flow.clone();
            let send = async move { trees.send_ahead(&files, &peer, &flow).await };
            self.trees.runtime().spawn_boxed(ended.run_until_cancelled_owned(send));
        }
    }

    /// Reports what an ended attempt has left, and then `CheckpointsFinished`.
    pub fn finish(self: &Arc<Self>, key: AttemptKey) {
        self.follow(key, true);
    }

    pub(crate) fn forget(&self, key: AttemptKey) {
        if let Some(attempt) = lock(&self.attempts).remove(&key) {
            attempt.cancel.cancel();
        }
    }

    pub(crate) fn follow(self: &Arc<Self>, key: AttemptKey, finishing: bool) {
        let mut attempts = lock(&self.attempts);
        if let Some(attempt) = attempts.get(&key) {
            attempt.finishing.fetch_or(finishing, Ordering::SeqCst);
            return attempt.news.notify_one();
        }
        let this = self.clone();
        let cancel = self.cancel.child_token();
        let attempt = Arc::new(Attempt {
            answers: Mutex::default(),
            hashing: Mutex::default(),
            finishing: finishing.into(),
            news: Notify::new(),
            cancel: cancel.clone(),
        });
        attempts.insert(key, attempt.clone());
        self.trees.runtime().spawn_boxed(cancel.run_until_cancelled_owned(async move {
            let problem = match &this.workspace {
                Some(workspace) => this.report(workspace, key, &attempt).await,
                None => None,
            };
            lock(&this.attempts).remove(&key);
            this.core.tell(DataEvent::CheckpointsFinished(key, problem)).await;
        }));
    }

    /// Gives the core the metrics that the attempt has reported, which the record then keeps with its next checkpoint.
    async fn tell_metrics(&self, key: AttemptKey) {
        let backend = self.backend.clone();
        let is_encrypted = self.trees.is_encrypted();
        let read = task::spawn_blocking(move || Some(Reported::of(&backend.samples(key)?, is_encrypted)));
        if let Ok(Ok(Some(metrics))) = tokio::time::timeout(METRICS_WITHIN.to_std(), read).await
            && !metrics.is_empty()
        {
            let measurement = Measurement { metrics: Some(metrics), ..Measurement::default() };
            self.core.tell(DataEvent::Measured(key, Box::new(measurement))).await;
        }
    }

    /// Returns when the attempt has ended and all of its snapshots are listed, or with the reason why the last is not.
    async fn report(&self, workspace: &Workspace, key: AttemptKey, attempt: &Attempt) -> Option<String> {
        let mut importer =
            workspace.shared.then(|| Importer::new(key, workspace.clone(), self.trees.clone()));
        let mut offers = Repeater::default();
        let mut questions = Repeater::default();
        // The snapshot that is being offered, and from when on.
        let mut turn: Option<(u64, Instant)> = None;
        // The snapshot for which the metrics were last read.
        let mut measured = None;
        loop {
            let answer = lock(&attempt.answers).progress.clone();
            let answered = answer.is_some();
            let finishing = attempt.finishing.load(Ordering::SeqCst);
            let progress = answer.unwrap_or_default();
            if let Some((_, from)) = turn.take_if(|(sequence, _)| *sequence <= progress.listed) {
                lock(&self.pacer).listed_within(clock::now().since(from));
            }
            let found = match &mut importer {
                Some(importer) => importer.poll(&progress, finishing).await,
                None => self.backend.sent_snapshots(key, &progress, finishing).await,
            };
            if let Some(hashing) = importer.as_mut().and_then(Importer::take_hashing) {
                *lock(&attempt.hashing) = Some(hashing);
                self.core.tell(DataEvent::HashingSnapshot(key)).await;
            }
            // The record refuses a lower number after a higher one, so snapshots are offered one at a time.
            let next = found.ready.iter().find(|stored| stored.snapshot.sequence > progress.listed);
            if progress.fenced {
                if finishing {
                    return None;
                }
            } else if let Some(&StoredSnapshot { snapshot, ref assessment, ref unsaved_outputs, .. }) = next {
                let now = clock::now();
                // The job's next attempt waits for the snapshots of one that has ended.
                let take_turn = || (snapshot.sequence, lock(&self.pacer).take_turn(now));
                if (finishing || turn.get_or_insert_with(take_turn).1 <= now)
                    && offers.is_due(snapshot.sequence)
                {
                    if measured.replace(snapshot.sequence) != Some(snapshot.sequence) && !finishing {
                        self.tell_metrics(key).await;
                    }
                    let assessment = assessment.clone();
                    let unsaved_outputs = unsaved_outputs.clone();
                    self.core.tell(DataEvent::Snapshot { key, snapshot, assessment, unsaved_outputs }).await;
                }
            } else if finishing && found.finished {
                let problem = found.problem.as_ref().filter(|problem| problem.sequence > progress.listed)?;
                if answered {
                    return Some(problem.why.clone());
                }
                // After a restart, only the record knows whether a later snapshot is listed.
                if questions.is_due(problem.sequence) {
                    self.core.tell(DataEvent::CheckpointProgress(key)).await;
                }
            } else if progress.durable < found.last_commit && questions.is_due(found.last_commit) {
                self.core.tell(DataEvent::CheckpointProgress(key)).await;
            }
            let pause = POLL_PER_ATTEMPT.scale(lock(&self.attempts).len() as u64, 1).max(POLL);
            let _ = tokio::time::timeout(pause.to_std(), attempt.news.notified()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_take_turns_that_follow_the_speed_of_the_record() {
        let mut pacer = Pacer::default();
        let at = |millis| Instant(0) + Span::millis(millis);
        pacer.listed_within(Span::millis(5));
        assert_eq!([0, 0, 0, 900].map(|now| pacer.take_turn(at(now))), [0, 100, 200, 900].map(at));
        pacer.listed_within(Span::secs(60));
        assert_eq!(pacer.take_turn(at(900)), at(2_900));
    }

    #[test]
    fn the_job_hears_of_stuck_commits_only_while_that_lasts() {
        let mut answers = CoreAnswers::default();
        let problem = Problem { sequence: 0, why: "full".into() };
        let mut stuck = |listed, stuck: Option<&Problem>, after: Span| {
            answers
                .take(Progress { listed, stuck: stuck.cloned(), ..Progress::default() }, Instant(0) + after);
            answers.progress.as_ref().is_some_and(|progress| progress.stuck.is_some())
        };
        assert!(!stuck(1, Some(&problem), Span::ZERO));
        assert!(stuck(1, Some(&problem), STUCK_AFTER));
        assert!(!stuck(2, None, STUCK_AFTER));
        assert!(!stuck(1, Some(&problem), STUCK_AFTER.scale(3, 1)), "this answer was overtaken");
    }
}
