//! Hands the commands of the core (the scheduling state machine) to the backend in order. It holds starts and stops
//! back until the backend has adopted the attempts that survived a restart.
//!
//! Only renewals of the lease overtake other work, because a burst of starts must not cost running jobs their lease.

use std::collections::VecDeque;

use starling_event_loop::BackendWork;
use starling_model::record::leases::pause;
use starling_protocol::BackendCommand;
use starling_protocol::api::StopReason;
use tokio::sync::{mpsc, oneshot};

/// The most commands that wait here. Beyond that, the core waits for the backend.
const QUEUED_MAX: usize = 65_536;

/// Whether this work must be done before a later renewal. That renewal would otherwise be undone, or keep an attempt
/// alive that no longer depends on this lease alone.
fn precedes_renewals(work: &BackendWork) -> bool {
    matches!(
        work,
        BackendWork::Renewed(..)
            | BackendWork::Command(
                BackendCommand::Rebind { .. } | BackendCommand::Stop { reason: StopReason::Superseded, .. }
            )
    )
}

fn enqueue(queue: &mut VecDeque<BackendWork>, work: BackendWork) {
    if matches!(work, BackendWork::Renewed(..)) {
        let place = queue.iter().rposition(precedes_renewals).map_or(0, |last| last + 1);
        queue.insert(place, work);
    } else {
        queue.push_back(work);
    }
}

/// Carries out the core's commands, until the core is gone. The first start or stop, and everything behind it,
/// waits for `adopted`, because until then the backend does not know which attempts still run.
pub async fn backend_work<F: Future<Output = ()>>(
    carry_out: impl Fn(BackendWork) -> F,
    mut work: mpsc::Receiver<BackendWork>,
    adopted: oneshot::Receiver<()>,
) {
    let mut adopted = Some(adopted);
    let mut queue = VecDeque::new();
    loop {
        if queue.is_empty() {
            queue.extend(work.recv().await);
        }
        while queue.len() < QUEUED_MAX
            && let Ok(next) = work.try_recv()
        {
            enqueue(&mut queue, next);
        }
        let Some(work) = queue.pop_front() else { return };
        let may_end =
            matches!(work, BackendWork::Command(BackendCommand::Start(_) | BackendCommand::Stop { .. }));
        if may_end
            && let Some(adopted) = adopted.take()
            && adopted.await.is_err()
        {
            return;
        }
        carry_out(work).await;
    }
}

/// Gives a starting attempt this cluster's limit on how long it may stay paused, since it holds this cluster's GPUs.
pub fn limit_pause(work: &mut BackendWork, limit: starling_base::Span) {
    if let BackendWork::Command(BackendCommand::Start(start)) = work
        && pause::limit(&start.spec).is_some()
    {
        pause::set_limit(&mut start.spec, limit);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use starling_backend::Backend;
    use starling_backend::conformance::{key, stop};
    use starling_backend::fake::FakeBackend;
    use starling_base::Span;
    use starling_protocol::BackendEvent;

    use super::*;

    #[test]
    fn a_renewal_overtakes_all_but_what_could_fence_an_attempt() {
        let lease = starling_base::ContactId([0; 20]);
        let renewal = |at| BackendWork::Renewed(lease, 1, starling_base::Instant(at));
        let forget = || BackendWork::Command(BackendCommand::Forget { key: key(1) });
        let stop = |reason| BackendWork::Command(stop(key(1), Span::ZERO, reason));
        let rebind = BackendWork::Command(BackendCommand::Rebind { key: key(1), to: (lease, 2), and: None });
        let mut queue = VecDeque::new();
        let all = [forget(), stop(StopReason::Cancel), renewal(1), renewal(2), rebind, forget(), renewal(3)];
        for work in all.into_iter().chain([stop(StopReason::Superseded), forget(), renewal(4)]) {
            enqueue(&mut queue, work);
        }
        let time = |work: &BackendWork| if let BackendWork::Renewed(_, _, at) = work { at.0 } else { 0 };
        assert_eq!(Vec::from_iter(queue.iter().map(time)), [1, 2, 0, 0, 0, 3, 0, 0, 4, 0]);
    }

    #[tokio::test]
    async fn nothing_is_ended_before_the_adoption_is_over() {
        for over in [false, true] {
            let backend = Arc::new(FakeBackend::new(Vec::new()));
            let (events, mut heard) = mpsc::channel(8);
            let (core, work) = mpsc::channel(1);
            backend.adopt(events).await.expect("adopts");
            core.send(BackendWork::Command(stop(key(1), Span::ZERO, StopReason::Drain))).await.expect("room");
            drop(core);
            let (adopted, adoption) = oneshot::channel();
            if over {
                adopted.send(()).expect("it waits")
            } else {
                drop(adopted)
            }
            let carry_out = |work| async {
                if let BackendWork::Command(command) = work {
                    backend.command(command).await;
                }
            };
            backend_work(carry_out, work, adoption).await;
            let mut said = std::iter::from_fn(|| heard.try_recv().ok());
            assert_eq!(said.any(|event| matches!(event, BackendEvent::Ended { .. })), over);
        }
    }
}
