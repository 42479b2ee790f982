//! The loop of one service's controller: it observes the mesh, asks the planner, and carries out the plan.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use serde::Serialize;
use starling_base::{PeerName, WallTime};
use starling_client::documents::{
    FailedStartDocument, ReplicaDocument, ServicePlanDocument, WhyDocument, boottime_now,
};
use starling_model::JobSpec;
use starling_model::object::{Draft, Edit, Kind, Object};
use starling_model::spec::files::split_entry;
use starling_os::task;
use starling_protocol::api::Event;
use starling_protocol::{ClientRequest, ClientResponse};
use starling_serving::planner::{Cluster, FailedStart, Job, JobState, ReplicaStatus, Status, covered};
use starling_serving::{Action, Holdup, Observed, Planner, Revision, Service};
use tokio_util::task::AbortOnDropHandle;

use super::{Board, STEP_EVERY, jobs, plans};
use crate::{Context, Error, Result, objects};

/// The pause after a write, which keeps a planner that writes again and again from flooding the record's replicas.
const AFTER_WRITE: Duration = Duration::from_millis(20);
/// How long a failed prefetch waits before it is asked for again.
const PREFETCH_AGAIN: Duration = Duration::from_secs(60);

/// What a controller remembers between steps. None of it is needed by the controller that takes over.
#[derive(Default)]
struct ControllerState {
    /// When the service was created, which tells it from a later one of the same name.
    created: Option<WallTime>,
    planner: Planner,
    jobs: BTreeMap<u64, Job>,
    /// The prefetch of a revision at a cluster.
    prefetches: BTreeMap<(PeerName, u32), AbortOnDropHandle<()>>,
}

/// Withdraws the holdup (why the service has no ready replica) that a controller has published to the peers that take
/// the service's requests, when the controller's task ends or is aborted.
struct Retraction<'a>(&'a Board, &'a str);

impl Drop for Retraction<'_> {
    fn drop(&mut self) {
        set_holdup(self.0, self.1, None);
    }
}

fn set_holdup(board: &Board, name: &str, holdup: Option<Holdup>) {
    if let Some(here) = super::hosting(board).get() {
        (here.set_holdup)(name, holdup);
    }
}

pub(super) async fn run(cx: Arc<dyn Context>, board: Arc<Board>, name: String) {
    let mut memory = ControllerState::default();
    let _retraction = Retraction(&board, &name);
    loop {
        let wrote = step(&cx, &board, &name, &mut memory).await.unwrap_or_else(|cause| {
            tracing::debug!("cannot control service {name} now: {cause}");
            // Without a majority, the last plan would grow stale unnoticed. Losing a race to another write does not
            // mean that the majority is gone.
            if !cause.is_lost_race() {
                plans(&board).remove(&name);
                set_holdup(&board, &name, None);
            }
            false
        });
        tokio::time::sleep(if wrote { AFTER_WRITE } else { STEP_EVERY }).await;
    }
}

/// Returns whether the service was changed.
async fn step(
    shared: &Arc<dyn Context>,
    board: &Board,
    name: &str,
    memory: &mut ControllerState,
) -> Result<bool> {
    let cx = &**shared;
    let Some(mut object) = objects::get::<Service>(&**cx.peer(), name).await? else { return Ok(false) };
    starling_serving::jobs::skip_forgotten_numbers(&mut object.body, object.version);
    let service = &object.body;
    service.validate().map_err(Error::Conflict)?;
    if memory.created != Some(service.created) {
        *memory = ControllerState { created: Some(service.created), ..ControllerState::default() };
    }
    let observed = observe(cx, board, name, service, &mut memory.jobs).await?;
    let plan = memory.planner.step(boottime_now(), service, &observed);
    plans(board).insert(name.to_owned(), document(cx.name(), plan.status));
    set_holdup(board, name, plan.holdup);
    memory.prefetch(shared, service.target(), &plan.prefetch);

    let actions = futures::stream::iter(plan.actions).map(|action| carry_out(cx, &object, action));
    let created: Vec<Option<(u64, Job)>> = actions.buffer_unordered(jobs::CALLS_MAX).collect().await;
    memory.jobs.extend(created.into_iter().flatten());

    let Some(body) = plan.write else { return Ok(false) };
    objects::replace(&**cx.peer(), &object, Draft { body, ..object.edit() }).await?;
    for text in plan.events {
        let event = Event::new("service.changed", None, format!("service {name}: {text}"));
        cx.peer().note(Event { tenant: Some(object.tenant.clone()), ..event });
    }
    Ok(true)
}

async fn observe(
    cx: &dyn Context,
    board: &Board,
    name: &str,
    service: &Service,
    jobs: &mut BTreeMap<u64, Job>,
) -> Result<Observed> {
    jobs::refresh(cx, service, &super::reports(cx, board, name), jobs).await;
    let job = &service.target().job;
    let ClientResponse::Why(why) = cx.call(ClientRequest::WhySpec { spec: Box::new(job.clone()) }).await?
    else {
        return Err(Error::Internal("why"));
    };
    let able = WhyDocument::from(*why).clusters.into_iter().filter(|candidate| candidate.fits_ever);
    let candidates: Vec<(PeerName, bool)> = able.map(|c| (c.cluster, c.fits_now)).collect();
    let holding =
        jobs.values().filter(|job| job.cluster.is_some() && !matches!(job.state, JobState::Ended(_)));
    let own = job.gpus_milli().saturating_mul(holding.count() as u64).div_ceil(1_000);
    let guarantee = guarantee(cx, job, own).await?;
    // The reports are read last, because the calls above may have waited for a peer that is down.
    let reports = super::reports(cx, board, name);
    let clusters = Cluster::all(&cx.peer().view(), reports, job, &candidates, guarantee.is_some());
    Ok(Observed { jobs: jobs.clone(), clusters, guarantee })
}

/// How many replicas the tenant's guaranteed GPUs cover, when the service's replicas hold `own` GPUs.
async fn guarantee(cx: &dyn Context, job: &JobSpec, own: u64) -> Result<Option<u32>> {
    let Some(limits) = crate::quotas::limits(cx).await?.remove(&job.tenant).filter(|l| l.guaranteed > 0)
    else {
        return Ok(None);
    };
    // If the tenant's quota record cannot be read, its usage counts as zero here. The quota still bounds what starts.
    let held = match cx.call(ClientRequest::TenantGet { tenant: job.tenant.clone() }).await {
        Ok(ClientResponse::Tenant(report)) => {
            report.ledger.iter().flat_map(|ledger| &ledger.shares).map(|share| share.held.gpus).sum()
        }
        _ => 0_u64,
    };
    let kept: u64 = limits.keep.values().sum();
    Ok(covered(limits.guaranteed, held.saturating_sub(own.max(kept)), job))
}

/// Returns the number and the job of a replica that was created.
async fn carry_out(cx: &dyn Context, object: &Object<Service>, action: Action) -> Option<(u64, Job)> {
    match action {
        Action::Create(number) => return Some((number, jobs::create(cx, object, number).await?)),
        Action::Cancel(job) => jobs::cancel(cx, &object.name, job).await,
        Action::Delete => {
            let unchanged = |current: Option<&Object<Service>>| match current {
                Some(current) if current.version == object.version => Ok(Edit::Delete),
                _ => Ok(Edit::Keep),
            };
            if let Err(cause) = objects::update::<_, Error>(&**cx.peer(), &object.name, unchanged).await {
                tracing::debug!("cannot delete service {} yet: {cause}", object.name);
            }
        }
    }
    None
}

impl ControllerState {
    /// Has these clusters fetch the revision's datasets and image, once each.
    fn prefetch(&mut self, cx: &Arc<dyn Context>, revision: &Revision, clusters: &[PeerName]) {
        self.prefetches
            .retain(|(cluster, number), _| *number == revision.number && clusters.contains(cluster));
        for cluster in clusters {
            let start = || task::spawn(prefetch(cx.clone(), cluster.clone(), revision.job.clone()));
            let key = (cluster.clone(), revision.number);
            self.prefetches.entry(key).or_insert_with(|| AbortOnDropHandle::new(start()));
        }
    }
}

async fn prefetch(cx: Arc<dyn Context>, cluster: PeerName, job: JobSpec) {
    if let Some(image) = job.pinned_image() {
        cx.pull_image(&cluster, &image).await;
    }
    // The files of jobs are no datasets by name. A replica fetches them while it queues.
    for dataset in job.datasets().iter().filter(|dataset| split_entry(&dataset.entry).is_some()) {
        while let Err(cause) = cx.prefetch(&cluster, &dataset.name, dataset.version).await {
            tracing::debug!("{cluster} cannot prefetch dataset {}: {cause}", dataset.name);
            tokio::time::sleep(PREFETCH_AGAIN).await;
        }
    }
}

fn document(controller: &PeerName, status: Status) -> ServicePlanDocument {
    let replica = |replica: ReplicaStatus| ReplicaDocument {
        number: replica.number,
        revision: replica.revision,
        state: word(replica.phase),
        class: word(replica.class),
        job: replica.job,
        cluster: replica.cluster,
        note: replica.note,
    };
    let failure = |FailedStart { replica, revision, job, why }| FailedStartDocument {
        replica,
        revision,
        job,
        why,
        in_a_row: status.failures,
    };
    ServicePlanDocument {
        last_failure: status.last_failure.map(failure),
        controller: controller.clone(),
        wanted: status.wanted,
        reasons: status.reasons,
        replicas: status.replicas.into_iter().map(replica).collect(),
    }
}

/// A variant's name as in JSON.
fn word(variant: impl Serialize) -> String {
    serde_json::json!(variant).as_str().unwrap_or_default().to_owned()
}
