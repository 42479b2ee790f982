//! The replicas in this cluster: their registration, their probes, and the requests that are given their slots.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response};
use starling_base::Span;
use starling_protocol::api::AttemptKey;
use starling_serving::{Check, Miss, Probe, ReplicaState, Settings, Ticket};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::pool::{Pool, SendError};
use crate::problem::Problem;
use crate::reply::Reply;
use crate::request::Call;
use crate::service::{Member, Served};
use crate::{Connect, Replica, Shared, deadline, headers, now};

/// How many drained attempts are remembered, in case their start is reported afterwards.
const DRAINED_MAX: usize = 1_024;
/// Some servers that listen on loopback refuse any other name.
const LOCALHOST: HeaderValue = HeaderValue::from_static("localhost");

/// One running replica.
pub struct Local {
    pub replica: Replica,
    pub pool: Pool,
    pub ended: CancellationToken,
    /// Counts the requests that hold one of its slots.
    streams: TaskTracker,
}

struct Registered {
    local: Arc<Local>,
    /// None until this peer knows the service and the revision.
    served: Option<Arc<Served>>,
    draining: bool,
}

#[derive(Default)]
pub struct Registry {
    running: BTreeMap<AttemptKey, Registered>,
    drained_early: VecDeque<AttemptKey>,
}

impl Registry {
    pub fn serving(&self) -> Vec<Replica> {
        self.running.values().filter(|one| !one.draining).map(|one| one.local.replica.clone()).collect()
    }

    pub fn add(&mut self, replica: Replica, connect: Arc<dyn Connect>) {
        let draining = self.drained_early.contains(&replica.attempt);
        self.running.entry(replica.attempt).or_insert_with(|| {
            let (ended, streams) = (CancellationToken::new(), TaskTracker::new());
            let local = Arc::new(Local { replica, pool: Pool::new(connect), ended, streams });
            Registered { local, served: None, draining }
        });
    }

    /// Joins the replicas that wait for their service to it, and starts their probes on the current runtime.
    pub fn attach(&mut self, shared: &Arc<Shared>) {
        for waiting in self.running.values_mut().filter(|registered| registered.served.is_none()) {
            let (local, replica) = (&waiting.local, &waiting.local.replica);
            let Some(served) = shared.service(&replica.service) else { continue };
            let mut state = served.state();
            let service = &state.known.service;
            let Some(revision) = service.revision(replica.revision) else { continue };
            // It may be left over from an earlier service with the same name.
            let job = service.replica(replica.number).and_then(|listed| listed.job);
            if revision.job.tenant != replica.tenant || job.is_some_and(|job| job != replica.attempt.job) {
                continue;
            }
            let settings = Arc::new(revision.settings.clone());
            state.slots.add(replica.number, settings.slots);
            let member = Member {
                local: local.clone(),
                probe: Probe::new(now()),
                miss: None,
                settings,
                draining: waiting.draining,
            };
            state.replicas.insert(replica.number, member);
            state.replica_changed(replica.number);
            drop(state);
            let probes = probe(shared.clone(), served.clone(), local.clone());
            tokio::spawn(local.ended.clone().run_until_cancelled_owned(probes));
            waiting.served = Some(served);
            shared.changed.notify_one();
        }
    }

    /// Closes a replica. Returns its streams and how long they may take, if it can have any.
    pub fn drain(&mut self, attempt: AttemptKey) -> Option<(TaskTracker, Span)> {
        let Some(registered) = self.running.get_mut(&attempt) else {
            self.drained_early.truncate(DRAINED_MAX - 1);
            self.drained_early.push_front(attempt);
            return None;
        };
        registered.draining = true;
        let (local, mut state) = (&registered.local, registered.served.as_ref()?.state());
        let member = state.member(local)?;
        member.draining = true;
        // A failed replica would only keep its callers waiting.
        let limit = if member.probe.failure().is_some() { Span::ZERO } else { member.settings.drain };
        state.replica_changed(local.replica.number);
        local.streams.close();
        Some((local.streams.clone(), limit))
    }

    /// Returns whether the attempt was a replica.
    pub fn remove(&mut self, attempt: AttemptKey) -> bool {
        let Some(Registered { local, served, .. }) = self.running.remove(&attempt) else { return false };
        if let Some(served) = served {
            let mut state = served.state();
            if state.member(&local).is_some() {
                state.replicas.remove(&local.replica.number);
                state.replica_changed(local.replica.number);
            }
        }
        local.ended.cancel();
        true
    }
}

/// Applies a result to a replica's health, and passes on any change of its state.
fn judge(shared: &Shared, served: &Served, local: &Local, result: impl FnOnce(&mut Member) -> ReplicaState) {
    let mut state = served.state();
    let Some(member) = state.member(local) else { return };
    let (before, after) = (member.probe.state(), result(member));
    if before == after {
        return;
    }
    let (service, number) = (&served.name, local.replica.number);
    match member.probe.failure() {
        Some(why) => tracing::warn!("replica {number} of service {service} has failed: {why}"),
        None if after == ReplicaState::Ready => {
            tracing::info!("replica {number} of service {service} is ready")
        }
        None => tracing::warn!("replica {number} of service {service} takes no requests until it recovers"),
    }
    state.replica_changed(number);
    shared.changed.notify_one();
}

async fn probe(shared: Arc<Shared>, served: Arc<Served>, local: Arc<Local>) {
    loop {
        let next = served.state().member(&local).and_then(|m| Some((m.probe.next()?, m.settings.clone())));
        let Some(((at, check), settings)) = next else { return };
        sleep_until(deadline(at)).await;
        local.pool.close_expired();
        let path = settings.live.as_ref().filter(|_| check == Check::Live).unwrap_or(&settings.ready);
        let answer = timeout(settings.probe_timeout.to_std(), ask(&local.pool, path)).await;
        let miss = answer.unwrap_or(Err(Miss::NoAnswer)).err();
        judge(&shared, &served, &local, |member| {
            if check == Check::Ready {
                member.miss = miss;
            }
            member.probe.observe(now(), miss.is_none(), &settings)
        });
    }
}

/// Asks on a new connection, because a replica that accepts none is of no use. Only the status counts.
async fn ask(pool: &Pool, path: &str) -> Result<(), Miss> {
    let request = Request::get(path).header(HOST, LOCALHOST).body(Full::new(Bytes::new()));
    let mut connection = pool.open().await.map_err(|_| Miss::NoConnection)?;
    let response = connection.send(request.map_err(|_| Miss::NoAnswer)?).await.map_err(|_| Miss::NoAnswer)?;
    let status = response.status();
    connection.discard(response.into_body()).await;
    if status.is_success() { Ok(()) } else { Err(Miss::Status(status.as_u16())) }
}

/// One taken slot, which is released when this is dropped.
pub struct Slot {
    shared: Arc<Shared>,
    served: Arc<Served>,
    pub local: Arc<Local>,
    pub settings: Arc<Settings>,
    ticket: Option<Ticket>,
    _stream: TaskTrackerToken,
}

impl Slot {
    fn take(shared: &Arc<Shared>, served: &Arc<Served>, affinity: Option<u64>, skip: &[u64]) -> Option<Self> {
        let mut state = served.state();
        let ticket = state.slots.take(affinity, skip)?;
        state.slots_changed();
        let member = state
            .replicas
            .get(&ticket.replica)
            .expect("`replica_changed` removes the slots with their replica");
        Some(Self {
            shared: shared.clone(),
            served: served.clone(),
            local: member.local.clone(),
            settings: member.settings.clone(),
            ticket: Some(ticket),
            // Taken under the lock, so a drain either sees this request or has closed the replica before.
            _stream: member.local.streams.token(),
        })
    }

    /// Notes whether the replica did its part. A request that its caller has left says nothing about that.
    pub fn end(self, ok: bool) {
        judge(&self.shared, &self.served, &self.local, |member| member.probe.request_ended(now(), ok));
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            let mut state = self.served.state();
            state.slots.release(ticket);
            state.slots_changed();
        }
    }
}

/// Gives a request to a replica in this cluster. Returns none if no replica has seen it, so that it may go elsewhere.
pub async fn forward(
    shared: &Arc<Shared>,
    served: &Arc<Served>,
    call: &Call,
) -> Result<Option<Response<Reply>>, Problem> {
    let mut unreachable = Vec::new();
    while let Some(slot) = Slot::take(shared, served, call.affinity, &unreachable) {
        let (local, due) = (&slot.local, Instant::now() + slot.settings.first_byte_timeout.to_std());
        let exchange = async {
            let connected = local.ended.run_until_cancelled(local.pool.get()).await;
            let Some(Ok(mut connection)) = connected else { return Ok(Err(SendError::NotSent)) };
            let mut request = call.to(call.path.clone().into());
            request.headers_mut().insert(HOST, LOCALHOST);
            let sent = timeout_at(due, local.ended.run_until_cancelled(connection.send(request))).await;
            sent.map(|sent| sent.unwrap_or(Err(SendError::Broken)).map(|response| (connection, response)))
        };
        let problem = match exchange.await {
            Ok(Ok((connection, response))) if !response.status().is_informational() => {
                let (mut head, body) = response.into_parts();
                headers::strip(&mut head.headers);
                if head.status.is_redirection() {
                    headers::relocate(&mut head.headers, &served.name);
                }
                head.headers.insert(headers::REPLICA, local.replica.number.into());
                let reply = Reply::from_replica(body, head.status, due, connection, slot);
                return Ok(Some(Response::from_parts(head, reply)));
            }
            Ok(Err(SendError::NotSent)) => {
                unreachable.push(local.replica.number);
                slot.end(false);
                continue;
            }
            Ok(_) => Problem::ReplicaFailed,
            Err(_) => Problem::ReplicaTimeout,
        };
        slot.end(false);
        return Err(problem);
    }
    Ok(None)
}
