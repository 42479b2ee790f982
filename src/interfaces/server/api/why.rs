//! Explains why a job waits: it asks the job's coordinator, and adds what only other records and clusters can tell.

use std::time::Duration;

use starling_base::{JobId, PeerName, Span};
use starling_client::documents::{
    AheadDocument, AmountDocument, CandidateDocument, CauseDocument, WhyDocument, lost_outputs_remedy,
    unstored_outputs_remedy, wall_now,
};
use starling_controllers::objects;
use starling_model::dataset::Dataset;
use starling_model::files::{DatasetUse, StageMode, loss};
use starling_model::node_health::NodeHealth;
use starling_model::object::Object;
use starling_model::report::{Liveness, View};
use starling_model::secret::{Secret, SecretRef};
use starling_model::tenant::{Amount, shortfall};
use starling_model::{JobRecord, JobSpec, JobState, job_input, origin};
use starling_protocol::api::Look;
use starling_protocol::{ClientRequest, ClientResponse};

use super::local::{CLAIMS_DEFAULT, report_of};
use super::{Api, ApiError, ApiResult, nodes, resolve, tenants};

/// An explanation does without other records that cannot be read within this.
const READ_WITHIN: Duration = Duration::from_secs(2);
/// The acting owner is asked for `why` this long before this peer answers itself.
const OWNER_ANSWERS_WITHIN: Duration = Duration::from_secs(4);
/// Queues that are asked who is ahead, how long, and how many are named.
const QUEUES_ASKED_MAX: usize = 8;
pub(super) const QUEUE_ANSWERS_WITHIN: Span = Span::secs(1);
const AHEAD_MAX: usize = 5;

/// The explanation of a submitted job.
pub(super) async fn of_job(api: &Api, record: &JobRecord) -> ApiResult<WhyDocument> {
    let mut document = of_one(api, record).await?;
    // An array asks for no capacity itself, so its newest job says what the clusters can do for it.
    let waiting = async {
        let rank = record.array.as_ref().filter(|_| !record.state.is_final())?.living().last()?;
        let job = resolve::get(api, record.child_birth(rank)?.id()).await.ok()?;
        let index = job.array_of.filter(|_| job.state == JobState::Pending)?.index;
        Some((index, of_one(api, &job).await.ok()?))
    };
    if let Ok(Some((index, why))) = tokio::time::timeout(OWNER_ANSWERS_WITHIN, Box::pin(waiting)).await {
        document.summary += &format!("; its job {index} is {}", why.summary);
        document.clusters = why.clusters;
    }
    Ok(document)
}

async fn of_one(api: &Api, record: &JobRecord) -> ApiResult<WhyDocument> {
    let homes: Vec<PeerName> = record.homes().iter().map(|home| home.peer.clone()).collect();
    let (document, dataset, secret) = tokio::join!(
        why_at_owner(api, record.id(), &homes),
        missing_dataset(api, record),
        missing_secret(api, record)
    );
    let mut document = document?;
    if let Some(who) = document.summary.strip_prefix("cancelled: cancelled by ") {
        document.summary = format!("cancelled: requested by {who}");
    }
    name_the_tie(&record.spec, &mut document);
    if let Some(cause) = dataset.or(secret).filter(|_| document.state == Some(JobState::Pending)) {
        document.summary = format!("pending: {}", cause.text);
        // No transfer is worth waiting for.
        document.staging = None;
        for row in &mut document.clusters {
            row.causes.retain(|cause| cause.code != "staging");
            row.reasons = row.causes.iter().map(|cause| cause.text.clone()).collect();
        }
        bar(&mut document, &cause);
    } else if let Some(advice) = how_to_reopen(api, &document).await {
        document.summary += &format!("; {advice}");
    }
    if document.summary.contains("waits for the quota of")
        && let Ok(Some(advice)) =
            tokio::time::timeout(READ_WITHIN, Box::pin(lost_allotment(api, record))).await
    {
        document.summary += &format!("; {advice}");
    }
    if document.state == Some(record.state) {
        super::grace::update_remark(&api.handle.view(), record, &mut document.summary);
        if let Some(why) = successor_wait(record, &api.handle.view()) {
            document.summary += &format!("; it cannot restart now, because {why}");
            let text = "cannot get its checkpoint".into();
            bar(&mut document, &CauseDocument { code: "refused".into(), text, passing: true });
        }
        let silent_node = super::unreachable::explain(api, record).await;
        document.summary.extend(
            silent_cluster(record, &api.handle.view())
                .or(silent_node)
                .into_iter()
                .chain(result_problems(api, record))
                .map(|text| format!("; {text}")),
        );
    }
    Ok(document)
}

/// Says so if a lost cluster still has a part of the quota that the job waits for.
async fn lost_allotment(api: &Api, record: &JobRecord) -> Option<String> {
    let (view, tenant) = (api.handle.view(), &record.spec.tenant);
    let is_lost =
        |m: &starling_model::report::MemberView| m.liveness == starling_model::report::Liveness::Lost;
    view.members.values().any(is_lost).then_some(())?;
    let quota = tenants::with_clusters(api, tenant.clone()).await.ok()?;
    let share =
        quota.shares.iter().find(|s| s.held.gpus > 0 && view.members.get(&s.cluster).is_some_and(is_lost))?;
    let (cluster, gpus) = (&share.cluster, starling_base::text::count(share.held.gpus, "GPU"));
    Some(format!(
        "the lost cluster {cluster} keeps {gpus} of the quota, by default for about 10 minutes. If its jobs have \
         stopped, an administrator can run `starling tenant reclaim {tenant} {cluster}`"
    ))
}

/// A tie narrows the job's `placement.clusters`, but its submitter never wrote that.
fn name_the_tie(spec: &JobSpec, document: &mut WhyDocument) {
    let Some(cluster) = spec.placement.clusters.first().filter(|_| origin::is_tied(spec)) else { return };
    let what = if origin::is_tied_to_folder(spec) { "folder" } else { "volume" };
    for row in &mut document.clusters {
        for cause in row.causes.iter_mut().filter(|cause| cause.code == "not-chosen") {
            cause.text = format!("the job stays with its {what} at {cluster}");
        }
        if row.causes.iter().any(|cause| cause.code == "not-chosen") {
            row.reasons = row.causes.iter().map(|cause| cause.text.clone()).collect();
        }
    }
}

/// What to do if a full disk or a cordon keeps a waiting job from the cluster that is first in line.
async fn how_to_reopen(api: &Api, why: &WhyDocument) -> Option<String> {
    let first = why.clusters.first().filter(|_| why.state == Some(JobState::Pending))?;
    first.causes.iter().find(|cause| matches!(cause.code.as_str(), "closed" | "refused"))?;
    let cluster = &first.cluster;
    if api.handle.view().members.get(cluster)?.disk_full() {
        return Some(
            "`starling storage show` shows what takes the space, `starling job rm ID` deletes an ended job, and \
             an administrator can empty a tenant's home with `starling storage clean`. A disk without free inodes counts as full"
                .into(),
        );
    }
    let list = tokio::time::timeout(QUEUE_ANSWERS_WITHIN.to_std(), nodes::ask(api.clone(), cluster))
        .await
        .ok()??;
    let node = list.list.nodes.into_iter().find(|listed| listed.node.state == NodeHealth::Cordoned)?.node;
    let (name, reason) = (node.name, node.reason?);
    Some(format!(
        "its node {name} is cordoned ({reason}); once that is settled, an administrator can run `starling node uncordon {cluster}/{name}`"
    ))
}

/// Why the successor of a paused attempt could not get its checkpoint.
fn successor_wait(record: &JobRecord, view: &View) -> Option<String> {
    starling_model::pause::is_reason(&record.reason).then_some(())?;
    record.as_if_given_up(view, wall_now())?.checkpoint_wait(view)
}

/// The record calls an attempt running until its lease has expired, whatever has become of its cluster.
fn silent_cluster(record: &JobRecord, view: &View) -> Option<String> {
    let cluster =
        &record.placement.as_ref().filter(|_| !starling_model::pause::is_reason(&record.reason))?.cluster;
    if super::hung_disk::at(view, cluster) {
        return Some(format!(
            "the disk of {cluster} hangs, so the attempt may be paused or gone: repair that disk, or see in `starling incident list` what becomes of the job"
        ));
    }
    (view.members.get(cluster)?.liveness != Liveness::Alive).then(|| {
        format!("{cluster} is not responding, so the attempt may be paused or gone: start that peer, or see in `starling incident list` what becomes of the job")
    })
}

/// What is missing from an ended job's result, and what to do about it.
fn result_problems(api: &Api, record: &JobRecord) -> Vec<String> {
    let job = api.job_document(record, false);
    let Some(files) = job.files.as_ref().filter(|_| job.done) else { return Vec::new() };
    let result = job.result_problem.as_ref().map(|why| format!("its result is incomplete: {why}"));
    let outputs = files.outputs_problem.as_ref().map(|why| format!("outputs: {why}"));
    let checkpoint = files.checkpoints.as_ref().and_then(|all| all.problem.clone());
    [result, unstored_outputs_remedy(record), outputs, checkpoint, lost_outputs_remedy(&job)]
        .into_iter()
        .flatten()
        .collect()
}

/// A secret that was removed while the job waited.
async fn missing_secret(api: &Api, record: &JobRecord) -> Option<CauseDocument> {
    let tenant = &record.spec.tenant;
    let first = async {
        for name in &record.spec.secrets {
            let object = SecretRef::new(tenant, name).object_name();
            if objects::get::<Secret>(&*api.handle, &object).await.ok()?.is_none() {
                return Some(name);
            }
        }
        None
    };
    (record.state == JobState::Pending).then_some(())?;
    let name = tokio::time::timeout(READ_WITHIN, first).await.ok()??;
    let text = format!(
        "its secret {name} was removed; store it again with `starling secret set {name} --tenant {tenant}`"
    );
    Some(CauseDocument { code: "refused".into(), text, passing: false })
}

/// The answer to a dry run.
pub(super) async fn of_spec(api: &Api, spec: &JobSpec) -> ApiResult<WhyDocument> {
    let ClientResponse::Why(why) = api.call(ClientRequest::WhySpec { spec: Box::new(spec.clone()) }).await?
    else {
        return Err(ApiError::Internal("why"));
    };
    let mut document = WhyDocument { asked: Some(api.handle.about().name), ..WhyDocument::from(*why) };
    let could_run = document.refused.is_none() && document.clusters.iter().any(|row| row.fits_ever);
    if could_run && let Ok(Some(lack)) = tokio::time::timeout(READ_WITHIN, quota_lack(api, spec)).await {
        let text = format!("tenant {}: {lack}", spec.tenant);
        document.summary = format!("it would wait for the quota of {text}");
        bar(&mut document, &CauseDocument { code: "quota".into(), text, passing: true });
    }
    Ok(document)
}

/// Puts a cause that holds at every cluster first, and withdraws the predictions.
fn bar(document: &mut WhyDocument, cause: &CauseDocument) {
    for row in document.clusters.iter_mut().filter(|row| row.fits_ever) {
        (row.fits_ever, row.fits_now, row.estimate, row.score) = (cause.passing, false, None, None);
        row.terms.clear();
        row.reasons.insert(0, cause.text.clone());
        row.causes.insert(0, cause.clone());
    }
}

/// What a job would lack of its tenant's quota, by what the clusters use now.
async fn quota_lack(api: &Api, spec: &JobSpec) -> Option<String> {
    let ceiling = starling_controllers::quotas::limits(api).await.ok()?.remove(&spec.tenant)?.ceiling();
    ceiling.iter().any(Option::is_some).then_some(())?;
    let quota = tenants::with_clusters(api, spec.tenant.clone()).await.ok()?;
    let gpu_ms = |hours: f64| (hours * 3.6e6).round() as u64;
    let amount = |used: &AmountDocument| Amount {
        gpus: used.gpus,
        cpus: (used.cpus * 1e3).round() as u64,
        memory: used.memory_bytes,
        gpu_ms: gpu_ms(used.gpu_hours),
        ..Amount::ZERO
    };
    let spent = Amount { gpu_ms: gpu_ms(quota.spent_gpu_hours), ..Amount::ZERO };
    // A cluster that does not answer may be using all of its allotment.
    let silent = quota.shares.iter().filter(|share| quota.unanswered.contains(&share.cluster));
    let held = quota.clusters.iter().map(|cluster| &cluster.used).chain(silent.map(|share| &share.held));
    let used = held.fold(spent, |sum, held| sum.plus(amount(held)));
    let of = |nodes, resources| Amount::of(nodes, resources, spec.max_runtime);
    let wanted = match (spec.groups.list.as_slice(), spec.requirements.gpu_share) {
        ([], None) => of(spec.nodes, &spec.resources),
        // It may fit on a GPU that the tenant already uses in part.
        ([], share) => Amount { gpus: 0, ..of(spec.nodes, &spec.resources).shared(share).whole() },
        (groups, _) => {
            groups.iter().fold(Amount::ZERO, |sum, group| sum.plus(of(group.nodes, &group.resources)))
        }
    };
    shortfall(ceiling, used, wanted)
}

/// Why a waiting job cannot get one of its datasets. The job's record only knows where they were when it was submitted.
async fn missing_dataset(api: &Api, record: &JobRecord) -> Option<CauseDocument> {
    let view = &api.handle.view();
    let datasets = record.spec.datasets().iter().filter(|_| record.state == JobState::Pending);
    let causes = datasets.map(|used| async move {
        if job_input::source_of(&used.entry).is_some() {
            // The job's own record lists the outputs that it reads.
            let cause = loss(record.files.trees.iter().find(|stored| stored.tree.id == used.tree.id)?, view)?;
            let text = format!(
                "its input {} is lost ({cause}); cancel the job, and submit both jobs again",
                used.entry
            );
            return Some(CauseDocument { code: "data-unavailable".into(), text, passing: false });
        }
        let read = tokio::time::timeout(READ_WITHIN, objects::get::<Dataset>(&*api.handle, &used.name));
        let dataset = read.await.ok()?.ok()?;
        let has_newer = dataset.as_ref().and_then(Object::latest).is_some_and(|latest| latest > used.version);
        let follows = has_newer && record.spec.stage_of(used) == StageMode::Follow;
        unavailable(used, dataset.as_ref(), view).filter(|_| !follows)
    });
    futures::future::join_all(causes).await.into_iter().flatten().min_by_key(|cause| cause.passing)
}

fn unavailable(used: &DatasetUse, dataset: Option<&Object<Dataset>>, view: &View) -> Option<CauseDocument> {
    let mut cached = view.members.values().filter(|member| member.caches(&used.tree.id));
    if cached.any(|member| member.liveness != Liveness::Lost) {
        return None;
    }
    let (label, name) = (used.label(), &used.name);
    let remedy = format!(
        "store it again with `starling data put {name}`; if the job still waits then, cancel it and submit it again"
    );
    let stored = dataset.and_then(|dataset| dataset.tree(used.version));
    let (text, passing) = match stored.map(|stored| (stored, loss(stored, view))) {
        None => (format!("its dataset {label} was removed; {remedy}"), false),
        Some((_, Some(cause))) => (format!("its dataset {label} is lost ({cause}); {remedy}"), false),
        Some((stored, None)) if stored.out_of_reach(view) => (
            format!(
                "no cluster that has its dataset {label} can be reached (it was stored at {})",
                stored.places()
            ),
            true,
        ),
        Some(_) => return None,
    };
    Some(CauseDocument { code: "data-unavailable".into(), text, passing })
}

/// The explanation of the job's coordinator, or this peer's if that one does not answer.
pub(super) async fn why_at_owner(api: &Api, job: JobId, homes: &[PeerName]) -> ApiResult<WhyDocument> {
    let me = api.handle.about().name;
    if let Some(owner) = acting_owner(homes, &api.handle.view()).filter(|owner| *owner != me) {
        let uri = format!("/v1/local/jobs/{job}/why");
        let answer = tokio::time::timeout(OWNER_ANSWERS_WITHIN, resolve::ask(api, &owner, "GET", uri)).await;
        let read =
            answer.ok().and_then(Result::ok).and_then(|b| serde_json::from_slice::<WhyDocument>(&b).ok());
        if let Some(document) = read {
            return Ok(document);
        }
    }
    why_here(api, job).await
}

/// The first home that looks alive drives the job.
fn acting_owner(homes: &[PeerName], view: &View) -> Option<PeerName> {
    let alive = |peer: &PeerName| view.members.get(peer).is_some_and(|m| m.liveness == Liveness::Alive);
    homes.iter().find(|peer| alive(peer)).cloned()
}

/// The explanation as this peer sees it.
pub async fn why_here(api: &Api, job: JobId) -> ApiResult<WhyDocument> {
    match api.call(ClientRequest::Why { job }).await? {
        ClientResponse::Why(why) => {
            let mut document = WhyDocument::from(*why);
            document.asked = Some(api.handle.about().name);
            who_is_ahead(api, job, &mut document).await;
            Ok(document)
        }
        _ => Err(ApiError::Internal("why")),
    }
}

/// Asks the clusters where claims stand who is ahead there. Who does not answer in time is left out.
async fn who_is_ahead(api: &Api, job: JobId, why: &mut WhyDocument) {
    let waits = |row: &CandidateDocument| row.queue_place.is_some_and(|n| n > 0);
    let asked = why.clusters.iter_mut().filter(|row| waits(row)).take(QUEUES_ASKED_MAX);
    let answers = asked.map(|row| async {
        let look = Look { claims: CLAIMS_DEFAULT, reasons: false };
        let report = report_of(api, &row.cluster, look, QUEUE_ANSWERS_WITHIN).await;
        let queue = report.map(|r| r.queue).unwrap_or_default();
        row.ahead = queue
            .iter()
            .filter(|c| !c.granted)
            .take_while(|c| c.job != job)
            .take(AHEAD_MAX)
            .map(|c| AheadDocument {
                job: c.job,
                priority: c.priority,
                gpus: c.gpus,
                gpu_share: c.gpu_share,
                age_ms: c.age.as_millis(),
            })
            .collect();
    });
    futures::future::join_all(answers).await;
}
