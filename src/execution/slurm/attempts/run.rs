//! Runs the background loops that connect the attempt reconciler to Slurm. This file carries out the reconciler's
//! actions, and `poll.rs` brings it Slurm's lists.

use std::sync::Arc;

use starling_backend::wakes::Wakes;
use starling_os::supervisor::essential;
use starling_os::task::{self, SpawnBoxed};
use starling_protocol::BackendEvent;
use starling_protocol::api::AttemptKey;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::reconciler::{Action, AttemptReconciler};
use crate::client::driver::{Driver, Submission};
use crate::client::submit;
use crate::spec::prepare;

/// The most submissions at once, and also the most other calls beside the poll.
const CALLS_AT_ONCE: usize = 8;

/// What the background loops between the reconciler and Slurm share.
#[derive(Clone)]
pub(crate) struct BackgroundLoops {
    pub(crate) reconciler: Arc<AttemptReconciler>,
    pub(crate) driver: Arc<dyn Driver>,
    calls: Arc<Semaphore>,
    /// Limits submissions apart from the other calls, so that no new job waits while the many jobs of a parameter sweep
    /// are cancelled.
    submissions: Arc<Semaphore>,
    pub(crate) tasks: TaskTracker,
    pub(crate) stop: CancellationToken,
    wake: Wakes,
}

impl BackgroundLoops {
    pub(crate) fn new(
        reconciler: Arc<AttemptReconciler>,
        driver: Arc<dyn Driver>,
        tasks: TaskTracker,
        stop: CancellationToken,
        wake: Wakes,
    ) -> Self {
        let submissions = Arc::new(Semaphore::new(CALLS_AT_ONCE));
        let calls = Arc::new(Semaphore::new(CALLS_AT_ONCE));
        Self { reconciler, driver, calls, submissions, tasks, stop, wake }
    }

    /// Passes the reconciler's events on to the core (the peer's scheduling logic), and starts a task for each of its
    /// actions.
    pub(crate) async fn pass_on(self, events: mpsc::Sender<BackendEvent>) {
        let carry_out = |act: Action| {
            self.tasks.spawn_boxed(essential("Slurm command", self.clone().carry_out(act)));
        };
        while self.reconciler.out.pass_on(&self.wake, &carry_out, &events, &self.stop).await {}
    }

    /// Gives an attempt the requeued batch job of the attempt before it, if there is one.
    async fn reuse_requeued(&self, key: AttemptKey, submission: &Submission) -> Option<u64> {
        let (before, id) = self.reconciler.take_requeued(key, &submission.options)?;
        let reuse = async {
            let job =
                self.driver.job(id).await.ok()?.filter(|job| job.name == prepare::native_name(before))?;
            let reconciler = self.reconciler.clone();
            task::spawn_blocking(move || reconciler.inherit(key, &job)).await.ok()?.ok()?;
            let result = self.driver.reassign(id, submission).await;
            result.inspect_err(|error| tracing::info!(%key, id, %error, "cannot reuse a requeued job")).ok()
        };
        if reuse.await.is_some() {
            return Some(id);
        }
        let reconciler = self.reconciler.clone();
        let _ = task::spawn_blocking(move || reconciler.cancel(before, id)).await;
        None
    }

    /// Carries out one action. A shutdown does not interrupt it, so that whatever was begun at Slurm is recorded.
    async fn carry_out(self, act: Action) {
        let permits = if matches!(act, Action::Submit(..)) { &self.submissions } else { &self.calls };
        let Ok(_permit) = permits.acquire().await else { return };
        let reconciler = self.reconciler.clone();
        match act {
            Action::Submit(key, submission) => {
                let result = match self.reuse_requeued(key, &submission).await {
                    Some(id) => Ok(id),
                    None => {
                        submit::with_fallbacks(&*self.driver, submission, reconciler.fallbacks(key)).await
                    }
                };
                let _ = task::spawn_blocking(move || reconciler.submitted(key, result)).await;
            }
            Action::Ask(key, id) => reconciler.ask_about(&*self.driver, key, id).await,
            Action::Cancel(key, id) => {
                let name = prepare::native_name(key);
                let asked = reconciler.clone();
                let taken = match task::spawn_blocking(move || asked.user_name(key)).await {
                    Ok(Some(user)) => self.driver.cancel_as(id, &name, &user).await,
                    _ => self.driver.cancel(id, &name).await,
                };
                if let Err(error) = &taken {
                    tracing::warn!(%key, id, %error, "a batch job could not be cancelled, it is tried again");
                }
                let done = move || match taken {
                    Ok(()) => reconciler.cancelled(key, id),
                    Err(_) => reconciler.cancel_failed(key, id),
                };
                let _ = task::spawn_blocking(done).await;
            }
        }
    }
}
