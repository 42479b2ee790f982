//! The loop of one service's controller: it observes the mesh, asks the planner, and carries out the plan.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use starling_base::{PeerName, WallTime};
use starling_client::documents::{WhyDocument, boottime_now};
use starling_model::JobSpec;
use starling_model::object::{Draft, Edit, Kind, Object};
use starling_protocol::api::Event;
use starling_protocol::{ClientRequest, ClientResponse};
use starling_serving::planner::{Cluster, Job, JobState, covered};
use starling_serving::{Action, Observed, Planner, Revision, Service};
use tokio_util::task::AbortOnDropHandle;

use super::{STEP_EVERY, documents, jobs};
use crate::api::datasets::copies::prefetch_at;
use crate::api::{Api, ApiError, ApiResult, images};
use crate::objects;

/// The pause after a write, which keeps a planner that writes again and again from flooding the record's replicas.
const AFTER_WRITE: Duration = Duration::from_millis(20);
/// How long a failed prefetch waits before it is asked for again.
const PREFETCH_AGAIN: Duration = Duration::from_secs(60);

/// What a controller remembers between steps. None of it is needed by the controller that takes over.
#[derive(Default)]
struct Memory {
    /// When the service was created, which tells it from a later one of the same name.
    created: Option<WallTime>,
    planner: Planner,
    jobs: BTreeMap<u64, Job>,
    /// The prefetch of a revision at a cluster.
    prefetches: BTreeMap<(PeerName, u32), AbortOnDropHandle<()>>,
}

pub(super) async fn run(api: Api, name: String) {
    let mut memory = Memory::default();
    loop {
        let wrote = step(&api, &name, &mut memory).await.unwrap_or_else(|cause| {
            tracing::debug!("cannot control service {name} now: {cause}");
            // Without a majority, the last plan would grow stale unnoticed. A lost race is no such case.
            if cause.code() != "conflict" {
                api.services.plans().remove(&name);
            }
            false
        });
        tokio::time::sleep(if wrote { AFTER_WRITE } else { STEP_EVERY }).await;
    }
}

/// Returns whether the service was changed.
async fn step(api: &Api, name: &str, memory: &mut Memory) -> ApiResult<bool> {
    let Some(object) = objects::get::<Service>(&*api.handle, name).await? else { return Ok(false) };
    let service = &object.body;
    service.validate().map_err(ApiError::Conflict)?;
    if memory.created != Some(service.created) {
        *memory = Memory { created: Some(service.created), ..Memory::default() };
    }
    let observed = observe(api, name, service, &mut memory.jobs).await?;
    let plan = memory.planner.step(boottime_now(), service, &observed);
    api.services.plans().insert(name.to_owned(), documents::plan(&api.name, plan.status));
    memory.prefetch(api, service.target(), &plan.prefetch);

    let actions = futures::stream::iter(plan.actions).map(|action| carry_out(api, &object, action));
    let created: Vec<Option<(u64, Job)>> = actions.buffer_unordered(jobs::CALLS_MAX).collect().await;
    memory.jobs.extend(created.into_iter().flatten());

    let Some(body) = plan.write else { return Ok(false) };
    objects::replace(&*api.handle, &object, Draft { body, ..object.edit() }).await?;
    for text in plan.events {
        let event = Event::new("service.changed", None, format!("service {name}: {text}"));
        api.handle.note(Event { tenant: Some(object.tenant.clone()), ..event });
    }
    Ok(true)
}

async fn observe(
    api: &Api,
    name: &str,
    service: &Service,
    jobs: &mut BTreeMap<u64, Job>,
) -> ApiResult<Observed> {
    jobs::refresh(api, service, &super::reports(api, name), jobs).await;
    let job = &service.target().job;
    let ClientResponse::Why(why) = api.call(ClientRequest::WhySpec { spec: Box::new(job.clone()) }).await?
    else {
        return Err(ApiError::Internal("why"));
    };
    let able = WhyDocument::from(*why).clusters.into_iter().filter(|candidate| candidate.fits_ever);
    let candidates: Vec<(PeerName, bool)> = able.map(|c| (c.cluster, c.fits_now)).collect();
    let holding =
        jobs.values().filter(|job| job.cluster.is_some() && !matches!(job.state, JobState::Ended(_)));
    let own = job.gpus_milli().saturating_mul(holding.count() as u64).div_ceil(1_000);
    let guarantee = guarantee(api, job, own).await?;
    // The reports are read last, because the calls above may have waited for a peer that is down.
    let reports = super::reports(api, name);
    let clusters = Cluster::all(&api.handle.view(), reports, job, &candidates, guarantee.is_some());
    Ok(Observed { jobs: jobs.clone(), clusters, guarantee })
}

/// How many replicas the tenant's guaranteed GPUs cover, when the service's replicas hold `own` GPUs.
async fn guarantee(api: &Api, job: &JobSpec, own: u64) -> ApiResult<Option<u32>> {
    let Some(limits) = super::documents::limits(api, &job.tenant).await?.filter(|l| l.guaranteed > 0) else {
        return Ok(None);
    };
    // If the ledger cannot be read, the quota still bounds what starts.
    let held = match api.call(ClientRequest::TenantGet { tenant: job.tenant.clone() }).await {
        Ok(ClientResponse::Tenant(report)) => {
            report.ledger.iter().flat_map(|ledger| &ledger.shares).map(|share| share.held.gpus).sum()
        }
        _ => 0_u64,
    };
    let kept: u64 = limits.keep.values().sum();
    Ok(covered(limits.guaranteed, held.saturating_sub(own.max(kept)), job))
}

/// Returns the number and the job of a replica that was created.
async fn carry_out(api: &Api, object: &Object<Service>, action: Action) -> Option<(u64, Job)> {
    match action {
        Action::Create(number) => return Some((number, jobs::create(api, object, number).await?)),
        Action::Cancel(job) => jobs::cancel(api, &object.name, job).await,
        Action::Delete => {
            let unchanged = |current: Option<&Object<Service>>| match current {
                Some(current) if current.version == object.version => Ok(Edit::Delete),
                _ => Ok(Edit::Keep),
            };
            if let Err(cause) = objects::update(&*api.handle, &object.name, unchanged).await {
                tracing::debug!("cannot delete service {} yet: {cause}", object.name);
            }
        }
    }
    None
}

impl Memory {
    /// Has these clusters fetch the revision's datasets and image, once each.
    fn prefetch(&mut self, api: &Api, revision: &Revision, clusters: &[PeerName]) {
        self.prefetches
            .retain(|(cluster, number), _| *number == revision.number && clusters.contains(cluster));
        for cluster in clusters {
            let start = || tokio::spawn(prefetch(api.clone(), cluster.clone(), revision.job.clone()));
            let key = (cluster.clone(), revision.number);
            self.prefetches.entry(key).or_insert_with(|| AbortOnDropHandle::new(start()));
        }
    }
}

async fn prefetch(api: Api, cluster: PeerName, job: JobSpec) {
    if let Some(image) = job.pinned_image() {
        images::pull_at(&api, cluster.clone(), &image).await;
    }
    for dataset in job.datasets() {
        while let Err(cause) = prefetch_at(&api, &cluster, &dataset.name, dataset.version).await {
            tracing::debug!("{cluster} cannot prefetch dataset {}: {cause}", dataset.name);
            tokio::time::sleep(PREFETCH_AGAIN).await;
        }
    }
}
