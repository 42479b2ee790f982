//! Creates, reads and cancels the jobs of one service's replicas.

use std::collections::{BTreeMap, BTreeSet};

use futures::StreamExt;
use starling_base::{JobId, PeerName};
use starling_model::files::holders;
use starling_model::flow::{Class, Flow};
use starling_model::object::Object;
use starling_model::report::View;
use starling_model::spec::PlacementSpec;
use starling_model::spec::limits::LIST_MAX;
use starling_model::staging::{Part, PartState};
use starling_model::{JobRecord, JobSpec, JobState as Recorded, Outcome};
use starling_protocol::api::ClientError;
use starling_protocol::{ClientRequest, ClientResponse};
use starling_serving::planner::{Job, JobState};
use starling_serving::{Place, ReplicaState, Service};

use super::Reports;
use crate::{Context, Error, Result};

/// How many records are read or changed at once.
pub(super) const CALLS_MAX: usize = 16;

/// Brings the jobs up to date. A job that cannot be read keeps its last state.
pub(super) async fn refresh(
    cx: &dyn Context,
    service: &Service,
    reports: &Reports,
    jobs: &mut BTreeMap<u64, Job>,
) {
    jobs.retain(|number, _| service.replica(*number).is_some());
    let listed = reports.values().flat_map(|report| &report.replicas);
    let ready: BTreeSet<JobId> = listed.filter(|r| r.state == ReplicaState::Ready).map(|r| r.job).collect();
    let mut wanted: Vec<(u64, JobId)> = Vec::new();
    for replica in &service.replicas {
        let known = jobs.get(&replica.number);
        let Some(id) = replica.job.or(known.and_then(|job| job.id)) else { continue };
        // The record of a replica that serves has nothing new to say, so a steady service costs no reads of jobs.
        match known.filter(|job| job.id == Some(id)).map(|job| &job.state) {
            Some(JobState::Ended(_)) => {}
            Some(JobState::Running) if ready.contains(&id) && !replica.stopping => {}
            _ => wanted.push((replica.number, id)),
        }
    }
    let reads = futures::stream::iter(wanted).map(|(number, id)| async move { (number, read(cx, id).await) });
    let read: Vec<(u64, Option<Job>)> = reads.buffer_unordered(CALLS_MAX).collect().await;
    jobs.extend(read.into_iter().filter_map(|(number, job)| Some((number, job?))));
}

async fn read(cx: &dyn Context, id: JobId) -> Option<Job> {
    match cx.call(ClientRequest::Get { job: id }).await {
        Ok(ClientResponse::Job(record)) => {
            let mut job = of_record(&record);
            // Weights and images are fetched while a job queues, and the planner must not move it away from them.
            if matches!(job.state, JobState::Waiting(_)) && is_fetching(cx, &record).await {
                job.state = JobState::Preparing;
            }
            Some(job)
        }
        Err(Error::Core(ClientError::NoSuchJob(_))) => {
            Some(Job { id: Some(id), cluster: None, state: JobState::Ended("its record is gone".into()) })
        }
        _ => None,
    }
}

async fn is_fetching(cx: &dyn Context, record: &JobRecord) -> bool {
    let coming = |part: &Part| matches!(part.state, PartState::Waits | PartState::Comes);
    cx.staging(record).await.is_some_and(|staging| staging.parts.iter().any(coming))
}

fn of_record(record: &JobRecord) -> Job {
    let not_started = record.attempts.last().and_then(|attempt| match &attempt.outcome {
        Some(Outcome::NotStarted(why)) => Some(why),
        _ => None,
    });
    let state = match record.state {
        state if state.is_final() => JobState::Ended(record.reason.clone()),
        _ if record.cancel.is_some() => JobState::Cancelling,
        Recorded::Running => JobState::Running,
        _ if not_started.is_some() => JobState::NotStarted(not_started.cloned().unwrap_or_default()),
        Recorded::Pending if !record.files.awaits_code() => JobState::Waiting(record.reason.clone()),
        _ => JobState::Preparing,
    };
    let last = || record.attempts.last().map(|attempt| attempt.cluster.clone());
    let cluster = record.placement.as_ref().map(|placement| placement.cluster.clone()).or_else(last);
    Job { id: Some(record.id()), cluster, state }
}

/// Submits the job of a replica. None means that the outcome is unknown, so that it must be submitted again.
pub(super) async fn create(cx: &dyn Context, service: &Object<Service>, number: u64) -> Option<Job> {
    let replica = service.body.replica(number)?;
    let (mut spec, key) = service.body.job_of(replica)?;
    if let Place::Region(region) = &replica.place {
        name_clusters(&cx.peer().view(), region, &service.body.revision(replica.revision)?.job, &mut spec);
    }
    let submitted = async {
        let _kept = bring_code(cx, service, replica.revision, &spec).await?;
        cx.call(ClientRequest::Submit { spec: Box::new(spec), key: Some(key) }).await
    };
    match submitted.await {
        Ok(ClientResponse::Submitted { job, .. }) | Err(Error::Core(ClientError::KeyReused(job))) => {
            Some(Job { id: Some(job), cluster: None, state: JobState::Preparing })
        }
        Err(Error::Core(
            refusal @ (ClientError::FitsNowhere { .. }
            | ClientError::OverQuota(_)
            | ClientError::TooLarge(_)
            | ClientError::NoStorage(_)),
        )) => Some(Job { id: None, cluster: None, state: JobState::Ended(refusal.to_string()) }),
        Ok(_) => None,
        Err(cause) => {
            tracing::debug!("cannot submit replica {number} of service {} yet: {cause}", service.name);
            None
        }
    }
}

/// Keeps a job in a region by naming that region's clusters. `placement.regions` would also confine the job's code, whose
/// copies may all be elsewhere.
fn name_clusters(view: &View, region: &str, revision: &JobSpec, job: &mut JobSpec) {
    let allowed = &revision.placement.clusters;
    let inside = view.members.values().filter(|member| {
        let capacity = member.report.as_ref().and_then(|report| report.capacity.as_ref());
        capacity.is_some_and(|c| c.region == region) && (allowed.is_empty() || allowed.contains(&member.peer))
    });
    let clusters: Vec<PeerName> = inside.map(|member| member.peer.clone()).take(LIST_MAX).collect();
    if !clusters.is_empty() {
        job.placement = PlacementSpec { clusters, ..revision.placement.clone() };
    }
}

/// A job's code is first looked for at the peer that submits it, so the controller fetches it if it may store it.
async fn bring_code(
    cx: &dyn Context,
    service: &Object<Service>,
    revision: u32,
    spec: &JobSpec,
) -> Result<Option<starling_data::Hold>> {
    let view = cx.peer().view();
    let may_store =
        view.members.get(cx.name()).and_then(|member| holders::may_store(member, &spec.placement));
    let Some(stored) = service.tree(revision.into()).filter(|_| may_store == Some(true)) else {
        return Ok(None);
    };
    let from: Vec<PeerName> = stored.copies.iter().map(|copy| copy.holder.peer.clone()).collect();
    let fetched = cx.data()?.fetch(stored.tree.id, &from, &Flow::of_job(Class::Start, spec, "code")).await;
    let missing = |cause| ClientError::NoStorage(format!("the revision's code cannot be fetched: {cause}"));
    Ok(Some(fetched.map_err(missing)?))
}

/// Cancels a replica's job. A failure needs no handling, because the planner asks until the record shows the cancellation.
pub(super) async fn cancel(cx: &dyn Context, service: &str, job: JobId) {
    if let Err(cause) = cx.call(ClientRequest::Cancel { job, by: format!("service {service}") }).await {
        tracing::debug!("cannot cancel job {job} of service {service} yet: {cause}");
    }
}
