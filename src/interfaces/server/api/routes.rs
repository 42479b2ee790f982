//! The table of all routes, and the router that is built from it.
//!
//! [`ROUTES`] is the only list of routes. The router, the OpenAPI document, the audit log's action names and the list
//! of routes that other peers may call are all derived from it, so they cannot disagree. Every [`Route`] must name a
//! [`Permission`], which `enforcement.rs` checks before the handler runs. A new route also joins the policy in
//! `access_tests.rs`.
//!
//! Routes under `/v1/local/` answer from one peer's own state. A peer calls them at the others to answer for the mesh.

// tidy: long because it is the one table of all routes

#[cfg(test)]
mod access_tests;
mod admission;
pub(super) mod audit;
mod batch;
pub(super) mod enforcement;
pub(super) mod openapi;
#[cfg(test)]
pub(super) mod openapi_tests;
mod parameters;
pub(super) mod proxy;
mod shapes;

use std::sync::Arc;

use axum::Router;
use axum::routing::{MethodRouter, delete, get, patch, post, put};
use starling_base::CompactSort;
use starling_client::documents::*;
use starling_model::JobRecord;
use starling_model::report::report_json::StatusReport;
use starling_model::spec::files::Tree;
use starling_peering::PeerHandle;
use starling_protocol::census::{Census, CensusRequest};

use self::enforcement::{ForCaller, Routes};
use self::parameters::*;
use self::shapes::{MakeSchema, binary, either, event_stream, object, of, submission, submissions, text};
use super::backup::{self, bucket, exposure, restore, save};
use super::files::{download, live, storage, transfers, unsynced, upload};
use super::jobs::{self, edit, fork, list, operator, repair, rerun, resume, retention, wait, why};
use super::mesh::{self, endpoints, join, membership, trust};
use super::monitoring::{doctor, events, history, incidents, metrics, samples, trace};
use super::peers::inspect;
use super::quotas::{tenant_files, tenants, usage};
use super::record::resolve;
use super::request::permission::Permission;
use super::services::{self, files as service_files, keys as service_keys};
use super::spec::input_trees;
use super::users::{self, sso};
use super::{Api, Watched, apply_lock, datasets, images, logs, nodes, reservations, secrets, streams};

/// One route: how it is served, what the OpenAPI document says of it, and what the audit log records.
pub(crate) struct Route {
    pub method: &'static str,
    pub path: &'static str,
    pub permission: Permission,
    pub handler: fn() -> MethodRouter<Api>,
    /// Whether other peers may call the route.
    pub for_peers: bool,

    // For the OpenAPI document.
    pub summary: &'static str,
    pub query: &'static [Parameter],
    /// The media type of the response.
    pub answers: &'static str,
    /// The schema of the request's body, if the route reads one.
    pub body: Option<MakeSchema>,
    /// The schemas of the responses, by status.
    pub gives: &'static [(u16, MakeSchema)],
    /// The error statuses beyond those that every route of this kind has.
    fails: &'static [u16],

    // For the audit log.
    /// The action under which calls are recorded.
    pub action: Option<&'static str>,
    /// Whether calls go unrecorded although the method is not GET.
    pub unaudited: bool,
}

impl Route {
    /// Names the route's audit action. People's searches depend on these names, so they never change.
    const fn audited(self, action: &'static str) -> Self {
        Self { action: Some(action), ..self }
    }

    /// Exempts a route from the audit log, because it changes nothing or is a step of a call that is recorded itself.
    const fn unaudited(self) -> Self {
        Self { unaudited: true, ..self }
    }

    /// Lets other peers call the route. Its handler must not ask a third peer, so that requests cannot loop.
    const fn for_peers(self) -> Self {
        Self { for_peers: true, ..self }
    }

    /// The error statuses that the route can give, sorted.
    pub fn errors(&self) -> Vec<u16> {
        // Any call may be malformed, lack credentials or rights, or meet a peer that is overloaded or slow.
        let mut out = vec![400, 401, 403, 500, 503, 504];
        if self.method != "GET" {
            out.extend([409, 413]);
        }
        if self.path.contains('{') {
            out.extend([404, 409]);
        }
        out.extend(self.fails);
        out.compact_sort();
        out.dedup();
        out
    }
}

const JSON: &str = "application/json";
const BYTES: &str = "application/octet-stream";

/// Writes a [`Route`]. The arguments are the method, path, permission, summary, query parameters, response's media type
/// and handler. `takes` gives the request's schema, `gives` the responses' by status, and `fails` further error
/// statuses.
macro_rules! route {
    ($method:literal $path:literal $permission:ident $summary:literal $query:expr, $answers:expr, $via:ident($handler:path),
     $(takes $body:expr,)? gives $($status:literal $schema:expr),+ $(; fails $($error:literal)+)?) => {
        Route {
            method: $method,
            path: $path,
            permission: Permission::$permission,
            summary: $summary,
            query: $query,
            answers: $answers,
            handler: || $via(ForCaller::new($handler)),
            body: route!(@ $($body)?),
            gives: &[$(($status, $schema)),+],
            fails: &[$($($error),+)?],
            action: None,
            unaudited: false,
            for_peers: false,
        }
    };
    (@) => { None };
    (@ $body:expr) => { Some($body) };
}

/// Every route of the API.
#[rustfmt::skip]
pub(crate) static ROUTES: &[Route] = &[
    route!("POST" "/v1/jobs" Use "Submit a job, or explain where it could run (dry_run)" SUBMIT, JSON, post(jobs::submit),
        takes submission, gives 201 of::<SubmitDocument>, 200 of::<WhyDetails>; fails 404 422).audited("job.submit"),
    route!("POST" "/v1/submissions" Use "Submit up to 64 jobs, with a separate result for each" &[], JSON, post(batch::submit),
        takes submissions, gives 200 of::<BatchDocument>).audited("batch.submit"),
    route!("GET" "/v1/jobs" View "List the jobs of the whole mesh, newest first" JOBS, JSON, get(list::list),
        gives 200 of::<JobDetailsList>; fails 404 409),
    route!("GET" "/v1/jobs/{id}" View "Get a job" GET_JOB, JSON, get(jobs::get),
        gives 200 of::<JobDetails>),
    route!("GET" "/v1/jobs/{id}/trace" View "Get a job's trace as a tree of spans" &[], JSON, get(trace::get),
        gives 200 of::<TraceDocument>),
    route!("GET" "/v1/jobs/{id}/resolve" View "Look up the full id for the start of an id or a job name" RESOLVE, JSON, get(resolve::lookup),
        gives 200 of::<ResolvedDetails>),
    route!("GET" "/v1/jobs/{id}/why" View "Explain a job's placement, cluster by cluster" &[], JSON, get(jobs::why),
        gives 200 of::<WhyDetails>),
    route!("GET" "/v1/jobs/{id}/record" View "Get a job's full record from a majority of its holders" &[], JSON, get(jobs::record),
        gives 200 of::<JobRecord>),
    route!("GET" "/v1/jobs/{id}/logs" View "Read an attempt's logs, from its cluster or from the stored copy" LOGS, "text/plain", get(logs::logs),
        gives 200 text).audited("logs.read"),
    route!("GET" "/v1/jobs/{id}/samples" View "Get what an attempt has used, and the metrics that it has reported" SAMPLES, JSON, get(samples::get),
        gives 200 of::<SamplesWithNotices>),
    route!("GET" "/v1/jobs/{id}/wait" View "Wait until a job has ended and its outputs are durable, or until the timeout" WAIT, JSON, get(wait::wait),
        gives 200 of::<WaitDetails>),
    route!("GET" "/v1/jobs/{id}/outputs" View "List the files among a job's outputs" OUTPUTS, JSON, get(download::list),
        gives 200 of::<OutputList>).audited("outputs.list"),
    route!("GET" "/v1/jobs/{id}/output" View "Download one output file" OUTPUT, BYTES, get(download::file),
        gives 200 binary).audited("outputs.read"),
    route!("GET" "/v1/jobs/{id}/result" View "List the trees that hold what a job has produced so far" &[], JSON, get(download::result),
        gives 200 of::<ResultDocument>).audited("outputs.list"),
    route!("GET" "/v1/jobs/{id}/stream" Use "Open a WebSocket to a running job's SSH server, or to one of its ports" STREAM, BYTES, get(streams::open),
        gives 101 binary).audited("job.enter").for_peers(),
    route!("POST" "/v1/jobs/{id}/live-files" Use "Copy files from a running job's folder into a tree for download" &[], JSON, post(live::copy),
        takes of::<LiveFilesRequest>, gives 200 of::<Tree>).audited("files.read"),
    route!("POST" "/v1/local/jobs/{id}/live-files" Use "Copy files from a job that runs at this peer's cluster" &[], JSON, post(live::local),
        takes of::<LiveFilesRequest>, gives 200 of::<Tree>).audited("files.read").for_peers(),
    route!("POST" "/v1/jobs/{id}/unsynced-files" Use "Offer for download the files that an attempt had not synced when its machine failed" &[], JSON, post(unsynced::offer),
        takes of::<UnsyncedRequest>, gives 200 of::<UnsyncedFiles>).audited("files.read"),
    route!("POST" "/v1/local/jobs/{id}/unsynced-files" Use "Offer the unsynced files of an attempt that ran at this peer's cluster" &[], JSON, post(unsynced::local),
        takes of::<UnsyncedRequest>, gives 200 of::<UnsyncedFiles>).audited("files.read").for_peers(),
    route!("POST" "/v1/jobs/{id}/trees/{tree}/{action}" View "Download part of a job's file tree with the tree protocol" &[], BYTES, post(download::read),
        takes binary, gives 200 binary).audited("files.read"),
    route!("GET" "/v1/uploads" View "Get the upload limits, and check that a cluster can store an upload" &[], JSON, get(upload::limits),
        gives 200 of::<CodeUploadDocument>),
    route!("POST" "/v1/uploads/{tree}/{action}" Use "Upload a folder with the tree protocol" &[], BYTES, post(upload::write),
        takes binary, gives 200 binary).audited("code.upload"),
    route!("POST" "/v1/jobs/{id}/cancel" Use "Cancel a job" &[], JSON, post(jobs::cancel),
        gives 200 of::<CancelDocument>).audited("job.cancel"),
    route!("DELETE" "/v1/jobs/{id}" Use "Delete an ended job with its files" REMOVE_JOB, JSON, delete(retention::remove),
        gives 200 of::<JobRemoval>).audited("job.remove"),
    route!("PATCH" "/v1/jobs/{id}" Use "Change a job's priority or time limit, or hold it" &[], JSON, patch(edit::edit),
        takes of::<EditRequest>, gives 200 of::<EditedJob>; fails 422).audited("job.set"),
    route!("POST" "/v1/local/notifications/{id}" View "Send a job's pending message to its submitter through this peer's notifier" &[], JSON, post(crate::incidents::submitters::here),
        gives 200 object).unaudited().for_peers(),
    route!("PUT" "/v1/jobs/{id}/keep" Use "Exempt a job and its files from expiry" &[], JSON, put(retention::keep),
        gives 200 of::<JobDetails>).audited("job.keep"),
    route!("DELETE" "/v1/jobs/{id}/keep" Use "Let a kept job expire again" &[], JSON, delete(retention::unkeep),
        gives 200 of::<JobDetails>).audited("job.unkeep"),
    route!("POST" "/v1/jobs/{id}/resume" Use "Continue an ended job from its checkpoint or outputs, as a new job" &[], JSON, post(resume::resume),
        takes of::<ResumeRequest>, gives 201 of::<SubmitDocument>; fails 422).audited("job.resume"),
    route!("POST" "/v1/jobs/{id}/fork" Use "Start a new job from a checkpoint of a running or ended one" FORK, JSON, post(fork::fork),
        takes of::<ResumeRequest>, gives 201 of::<SubmitDocument>; fails 422).audited("job.fork"),
    route!("POST" "/v1/jobs/{id}/rerun" Use "Run a job again from the beginning, with the same code and inputs" &[], JSON, post(rerun::rerun),
        takes of::<ResumeRequest>, gives 201 of::<SubmitDocument>; fails 422).audited("job.rerun"),
    route!("POST" "/v1/jobs/{id}/repair" Use "Resume or rerun the failed jobs of an array" REPAIR, JSON, post(repair::repair),
        takes of::<ResumeRequest>, gives 200 of::<RepairDocument>; fails 422).audited("job.repair"),
    route!("POST" "/v1/jobs/{id}/move" Use "Stop a job gracefully and restart it on another cluster" &[], JSON, post(operator::move_job),
        takes of::<operator::MoveBody>, gives 200 of::<JobDetails>).audited("job.move"),
    route!("POST" "/v1/jobs/{id}/confirm-lost" Administer "Confirm that an attempt on an unreachable cluster has stopped" &[], JSON, post(operator::confirm_lost),
        takes of::<operator::ConfirmBody>, gives 200 of::<JobDetails>).audited("job.confirm_lost"),
    route!("POST" "/v1/images/prefetch" Use "Have clusters pull a container image, or ask how far they are" &[], JSON, post(images::prefetch),
        takes of::<ImagePrefetchBody>, gives 200 of::<ImagePrefetchDocument>).audited("image.prefetch"),
    route!("POST" "/v1/local/images/prefetch" Use "Have this peer's cluster pull a container image" &[], JSON, post(images::prefetch_here),
        takes of::<ImagePrefetchBody>, gives 200 of::<ImagePullDocument>).audited("image.prefetch").for_peers(),
    route!("POST" "/v1/jobs/{id}/release" Use "Release a held job" &[], JSON, post(operator::release),
        gives 200 of::<JobDetails>).audited("job.release"),
    route!("POST" "/v1/jobs/{id}/checkpoints/reject" Use "Give up a stored checkpoint, so that the job resumes from the one before it" &[], JSON, post(operator::reject_checkpoint),
        takes of::<operator::RejectBody>, gives 200 of::<JobDetails>).audited("checkpoint.reject"),
    route!("POST" "/v1/jobs/{id}/checkpoint" Use "Publish a checkpoint; an attempt that has been replaced is refused" &[], JSON, post(jobs::checkpoint),
        takes of::<jobs::CheckpointBody>, gives 200 of::<PublishedDocument>).audited("checkpoint.publish"),
    route!("GET" "/v1/datasets" View "List the stored datasets" &[], JSON, get(datasets::list),
        gives 200 of::<DatasetList>),
    route!("GET" "/v1/datasets/{name}" View "Get a dataset, with its versions and their copies" &[], JSON, get(datasets::show),
        gives 200 of::<DatasetDocument>),
    route!("DELETE" "/v1/datasets/{name}" Use "Remove a dataset, or one version of it" REMOVE_DATASET, JSON, delete(datasets::remove),
        gives 200 of::<DatasetRemoval>).audited("dataset.remove"),
    route!("POST" "/v1/datasets/{name}/check" Use "Check that a put would be accepted, and get its limits" &[], JSON, post(datasets::check),
        takes of::<PutRequest>, gives 200 of::<UploadLimitsDocument>; fails 422).unaudited(),
    route!("POST" "/v1/datasets/{name}/trees/{tree}/{action}" View "Upload or download a dataset's files with the tree protocol" &[], BYTES, post(datasets::transfer),
        takes binary, gives 200 binary).audited("dataset.read"),
    route!("POST" "/v1/datasets/{name}/versions" Use "Start a put, which adds a version; poll it until it is durable" &[], JSON, post(datasets::start),
        takes of::<PutRequest>, gives 200 of::<PutDocument>; fails 422).audited("dataset.put"),
    route!("GET" "/v1/puts/{id}" View "Get the progress of a put at this peer" &[], JSON, get(datasets::progress),
        gives 200 of::<PutDocument>; fails 413 422),
    route!("POST" "/v1/datasets/{name}/prefetch" Use "Start copying a version into the caches of clusters" &[], JSON, post(datasets::prefetch),
        takes of::<CopiesRequest>, gives 200 of::<PrefetchDocument>).audited("dataset.prefetch"),
    route!("POST" "/v1/datasets/{name}/pin" Use "Keep a copy of a version at clusters" &[], JSON, post(datasets::pin),
        takes of::<CopiesRequest>, gives 200 of::<DatasetDocument>; fails 422).audited("dataset.pin"),
    route!("POST" "/v1/datasets/{name}/unpin" Use "Let clusters evict a pinned copy again" &[], JSON, post(datasets::unpin),
        takes of::<CopiesRequest>, gives 200 of::<DatasetDocument>).audited("dataset.unpin"),
    route!("GET" "/v1/clusters/{name}/trees/{tree}" View "Get how much of a tree has arrived at a cluster" &[], JSON, get(datasets::arrival),
        gives 200 of::<ArrivalDocument>),
    route!("GET" "/v1/local/trees/{tree}" View "Get how much of a tree has arrived at this cluster" &[], JSON, get(datasets::local_arrival),
        gives 200 of::<ArrivalDocument>).for_peers(),
    route!("POST" "/v1/local/prefetch" Use "Start copying a version of a dataset into this cluster's cache" &[], JSON, post(datasets::local_prefetch),
        takes of::<datasets::LocalPrefetch>, gives 200 of::<ArrivalDocument>; fails 404).audited("dataset.prefetch").for_peers(),
    route!("POST" "/v1/local/inputs" View "Build at this cluster the tree that a job reads from a checkpoint or an array" &[], JSON, post(input_trees::local),
        takes of::<input_trees::LocalInput>, gives 200 object; fails 404 409).unaudited().for_peers(),
    route!("GET" "/v1/secrets" Use "List the secrets of the caller's tenants, without their values" SECRETS, JSON, get(secrets::list),
        gives 200 of::<SecretList>).audited("secret.list"),
    route!("PUT" "/v1/secrets/{name}" Use "Store a secret, or replace its value" SECRET, JSON, put(secrets::set),
        takes of::<SecretBody>, gives 200 of::<SecretDocument>).audited("secret.set"),
    route!("DELETE" "/v1/secrets/{name}" Use "Remove a secret" SECRET_REMOVAL, JSON, delete(secrets::remove),
        gives 200 of::<SecretRemoval>).audited("secret.remove"),
    route!("POST" "/v1/secret-key" Administer "Encrypt all secrets under a new key" &[], JSON, post(secrets::rotate_key),
        gives 200 of::<SecretKeyDocument>).audited("secret.rotate_key"),
    route!("GET" "/v1/services" View "List the inference services" &[], JSON, get(services::list),
        gives 200 of::<ServiceList>),
    route!("POST" "/v1/services" Use "Create a service from its file, or update it" &[], JSON, post(services::apply),
        takes object, gives 200 of::<ServiceApplied>; fails 404 422).audited("service.apply"),
    route!("GET" "/v1/services/{name}" View "Get a service, with its replicas and its traffic" &[], JSON, get(services::show),
        gives 200 of::<ServiceDetails>),
    route!("DELETE" "/v1/services/{name}" Use "Stop a service's replicas, and then remove it" &[], JSON, delete(services::delete),
        gives 200 of::<ServiceDocument>).audited("service.delete"),
    route!("POST" "/v1/services/{name}/rollback" Use "Go back to an earlier revision of a service" &[], JSON, post(services::rollback),
        takes of::<RollbackBody>, gives 200 of::<ServiceDocument>).audited("service.rollback"),
    route!("POST" "/v1/services/{name}/restart" Use "Replace a service's replicas, one at a time" &[], JSON, post(services::restart),
        gives 200 of::<ServiceDocument>).audited("service.restart"),
    route!("POST" "/v1/services/{name}/keys" Use "Create a key for the callers of a service" &[], JSON, post(service_keys::add),
        takes of::<ServiceKeyRequest>, gives 200 of::<ServiceKeyDocument>).audited("service.add_key"),
    route!("DELETE" "/v1/services/{name}/keys/{key}" Use "Revoke a key of a service" &[], JSON, delete(service_keys::revoke),
        gives 200 of::<ServiceDocument>).audited("service.revoke_key"),
    route!("GET" "/v1/services/{name}/file" View "Get a service's current revision as a file, without credentials" &[], JSON, get(service_files::show),
        gives 200 of::<ServiceFileDocument>),
    route!("POST" "/v1/services/{name}/check" Use "Check a service file and compare it with the service, without applying it" &[], JSON, post(service_files::check),
        takes of::<ServiceCheckBody>, gives 200 of::<ServiceComparison>; fails 422).unaudited(),
    route!("GET" "/v1/local/services/{name}" View "Get the plan of a service that this peer controls" &[], JSON, get(services::plan),
        gives 200 of::<ServicePlanDocument>).for_peers(),
    route!("GET" "/v1/clusters" View "List the clusters as this peer sees them" &[], JSON, get(mesh::clusters),
        gives 200 of::<ClusterList>),
    route!("GET" "/v1/clusters/{name}" View "Get a cluster" REPORT, JSON, get(mesh::cluster),
        gives 200 either::<ClusterDocument, StatusReport>),
    route!("GET" "/v1/clusters/{name}/queue" View "List a cluster's queue in order, with the reason why each job waits" QUEUE, JSON, get(mesh::queue),
        gives 200 of::<QueueDocument>),
    route!("GET" "/v1/links" View "List the round-trip time, loss and bandwidth between clusters" &[], JSON, get(mesh::link_details),
        gives 200 of::<LinkDetailsList>),
    route!("GET" "/v1/storage" View "Get the use of each peer's disk, and the files that lack copies" STORAGE, JSON, get(storage::list),
        gives 200 of::<StorageReport>),
    route!("GET" "/v1/local/storage" View "Get the use of this peer's disk" STORAGE, JSON, get(storage::local),
        gives 200 of::<StorageReport>).for_peers(),
    route!("POST" "/v1/storage/verify" Administer "Have every peer start to read back and repair its copies" &[], JSON, post(storage::verify),
        gives 200 of::<StorageReport>).audited("storage.verify"),
    route!("POST" "/v1/local/storage/verify" Administer "Have this peer start to read back and repair its copies" &[], JSON, post(storage::verify_local),
        gives 200 of::<StorageReport>).audited("storage.verify").for_peers(),
    route!("POST" "/v1/storage/clean" AdministerCluster "Empty a tenant's home and download cache on a cluster's machines" CLUSTER, JSON, post(storage::clean),
        takes of::<StorageCleanBody>, gives 200 of::<StorageCleaned>; fails 404 409).audited("storage.clean").for_peers(),
    route!("GET" "/v1/transfers" View "List the running transfers of files in the whole mesh" &[], JSON, get(transfers::list),
        gives 200 of::<TransferList>),
    route!("GET" "/v1/view" View "Get the capacity as a tree of pools, regions and clusters" &[], JSON, get(mesh::view),
        gives 200 of::<ViewDocument>),
    route!("GET" "/v1/peer" View "Describe this peer" &[], JSON, get(mesh::peer),
        gives 200 of::<PeerDocument>).for_peers(),
    route!("GET" "/v1/members" View "List the peers of the mesh" &[], JSON, get(mesh::members),
        gives 200 of::<MemberList>),
    route!("DELETE" "/v1/members/{name}" Administer "Move everything off a peer, and remove it permanently" REMOVE, JSON, delete(membership::remove),
        gives 200 of::<RemovedDocument>).audited("member.remove"),
    route!("GET" "/v1/members/{name}/removal" Administer "Count the records that a forced removal of a peer would leave without a majority" &[], JSON, get(membership::dry_run),
        gives 200 of::<RemovalDocument>),
    route!("GET" "/v1/recovery" Administer "List the unreachable peers, and the records that have no majority without them" &[], JSON, get(membership::plan),
        gives 200 of::<RecoveryPlan>; fails 409),
    route!("POST" "/v1/recovery" Administer "Remove the lost peers permanently, and rebuild the records that have no majority" RECOVER, JSON, post(membership::recover),
        takes of::<membership::RecoverBody>, gives 200 of::<RecoveryDocument>).audited("mesh.recover"),
    route!("GET" "/v1/tenants" View "List the tenants that have quotas, as this peer last saw them, and the size of each tenant's files" &[], JSON, get(tenant_files::list),
        gives 200 of::<WithFiles<TenantList>>),
    route!("GET" "/v1/tenants/{name}" View "Get a tenant's quota, with each cluster's allotment and usage" &[], JSON, get(tenant_files::show),
        gives 200 of::<WithFiles<TenantDocument>>),
    route!("PUT" "/v1/tenants/{name}" Administer "Change a tenant's quota; omitted limits stay, and null removes a limit" &[], JSON, put(tenants::set),
        takes of::<tenants::LimitsPatchBody>, gives 200 of::<TenantDocument>; fails 422).audited("quota.set"),
    route!("DELETE" "/v1/tenants/{name}" Administer "Remove a tenant's quota" &[], JSON, delete(tenants::remove),
        gives 200 of::<TenantDocument>).audited("quota.remove"),
    route!("POST" "/v1/tenants/{name}/reclaim" Administer "Confirm that a lost cluster runs nothing, and free its allotment of the quota" &[], JSON, post(tenants::reclaim),
        takes of::<tenants::ReclaimBody>, gives 200 of::<TenantDocument>).audited("quota.reclaim"),
    route!("GET" "/v1/pool" View "Get the resource pool and its size" &[], JSON, get(tenants::show_pool),
        gives 200 of::<PoolDocument>; fails 422),
    route!("PUT" "/v1/pool" Administer "Give teams percentages of the mesh, which their quotas then follow" &[], JSON, put(tenants::set_pool),
        takes of::<ResourcePool>, gives 200 of::<PoolDocument>; fails 422).audited("pool.set"),
    route!("PUT" "/v1/apply-locks/{id}" Use "Take or renew the lock that keeps two runs of apply apart" &[], JSON, put(apply_lock::take),
        takes of::<ApplyLockBody>, gives 200 of::<ApplyLockDocument>; fails 422).unaudited(),
    route!("DELETE" "/v1/apply-locks/{id}" Use "Release the lock of an apply" &[], JSON, delete(apply_lock::release),
        gives 200 of::<ApplyLockDocument>).unaudited(),
    route!("POST" "/v1/backup/list" Administer "List the items of one kind for a backup" &[], JSON, post(save::list),
        takes of::<BackupListRequest>, gives 200 of::<BackupList>).audited("backup.list"),
    route!("POST" "/v1/backup/read" Administer "Get one item for a backup; a secret is encrypted under the given key" &[], JSON, post(save::read),
        takes of::<BackupReadRequest>, gives 200 of::<BackupRead>).unaudited(),
    route!("POST" "/v1/backup/{kind}/{name}/trees/{tree}/{action}" Administer "Download an item's files with the tree protocol" &[], BYTES, post(save::tree),
        takes binary, gives 200 binary).audited("backup.read"),
    route!("GET" "/v1/local/backup/usage" Administer "List the pieces of this peer's usage history, or get one" USAGE_PIECE, JSON, get(backup::usage::local),
        gives 200 object; fails 409).for_peers(),
    route!("GET" "/v1/backup/exposure" Administer "Get whether this cluster's jobs can read a backup's folder" BACKUP_PLACE, JSON, get(exposure::get),
        gives 200 of::<BackupExposure>),
    route!("GET" "/v1/backup/objects" Administer "List a folder of a backup in object storage" BACKUP_FOLDER, JSON, get(bucket::list),
        gives 200 of::<BackupList>; fails 404 409),
    route!("GET" "/v1/backup/object" Administer "Read an object of a backup from object storage" BACKUP_OBJECT, BYTES, get(bucket::get),
        gives 200 binary; fails 404 409).audited("backup.read"),
    route!("PUT" "/v1/backup/object" Administer "Write an object of a backup to object storage" BACKUP_OBJECT, BYTES, put(bucket::put),
        takes binary, gives 200 binary; fails 404).unaudited(),
    route!("POST" "/v1/restore/check" Administer "Get how far an item of a backup is restored" &[], JSON, post(restore::check),
        takes of::<BackupItem>, gives 200 of::<RestoreStatus>).unaudited(),
    route!("POST" "/v1/restore/trees/{tree}/{action}" Administer "Upload an item's files with the tree protocol" &[], BYTES, post(restore::upload),
        takes binary, gives 200 binary).audited("restore.upload"),
    route!("POST" "/v1/restore/items" Administer "Create an item of a backup, unless it exists or its files are missing" &[], JSON, post(restore::create),
        takes of::<BackupItem>, gives 200 of::<RestoreStatus>).audited("restore.create"),
    route!("GET" "/v1/reservations" View "List the reservations of the whole mesh, newest first" LIST, JSON, get(reservations::list),
        gives 200 of::<ReservationList>),
    route!("POST" "/v1/reservations" Use "Request a reservation of GPUs; poll it until it is no longer pending" &[], JSON, post(reservations::reserve),
        takes of::<reservations::Body>, gives 201 of::<SubmitDocument>; fails 404 422).audited("reservation.create"),
    route!("GET" "/v1/reservations/{id}" View "Get a reservation" &[], JSON, get(reservations::show),
        gives 200 of::<ReservationDocument>),
    route!("DELETE" "/v1/reservations/{id}" Use "Cancel a reservation" &[], JSON, delete(reservations::end),
        gives 200 of::<ReservationDocument>).audited("reservation.cancel"),
    route!("GET" "/v1/trust" AdministerCluster "Get the trust root, and which root each peer uses" &[], JSON, get(trust::show),
        gives 200 of::<TrustDocument>; fails 409),
    route!("POST" "/v1/trust/rotate" Administer "Replace the trust root and the CA key" &[], JSON, post(trust::rotate),
        takes of::<trust::RotateBody>, gives 200 of::<TrustDocument>; fails 409).audited("trust.rotate"),
    route!("POST" "/v1/trust/accept" AdministerCluster "Make this peer follow a rotation that it cannot verify by itself" &[], JSON, post(trust::accept),
        takes of::<trust::AcceptBody>, gives 200 of::<TrustDocument>; fails 409).audited("trust.accept"),
    route!("POST" "/v1/tokens" Administer "Create a single-use join token" &[], JSON, post(mesh::token),
        takes of::<mesh::TokenBody>, gives 201 of::<TokenDocument>; fails 409).audited("member.invite"),
    route!("GET" "/v1/tokens" Administer "List the unused join tokens that this peer has made" &[], JSON, get(join::list_tokens),
        gives 200 of::<PeerTokenList>),
    route!("DELETE" "/v1/tokens/{id}" Administer "Revoke an unused join token by its id" &[], JSON, delete(join::revoke_token),
        gives 200 of::<PeerTokenList>).audited("member.revoke_token"),
    route!("POST" "/v1/join/{address}" AdministerCluster "Connect to the peer at HOST or HOST:PORT, and remember the address" &[], JSON, post(join::join),
        gives 200 of::<JoinDocument>; fails 409).audited("member.connect"),
    route!("GET" "/v1/whoami" View "Get the caller's name, role and tenants" &[], JSON, get(users::whoami),
        gives 200 of::<WhoAmI>),
    route!("POST" "/v1/whoami/renew" View "Replace the caller's own token; the old one stops working at once" &[], JSON, post(users::renew),
        gives 201 of::<IssuedTokenDocument>).audited("token.renew"),
    route!("GET" "/v1/users" Administer "List the users" &[], JSON, get(users::list),
        gives 200 of::<UserList>),
    route!("POST" "/v1/users" Administer "Add a user" &[], JSON, post(users::add),
        takes of::<users::NewUserBody>, gives 201 of::<AddedUserDocument>).audited("user.add"),
    route!("GET" "/v1/users/{name}" Administer "Get a user" &[], JSON, get(users::show),
        gives 200 of::<UserDocument>),
    route!("PATCH" "/v1/users/{name}" Administer "Change a user's role, tenants or priority ceiling" &[], JSON, patch(users::set),
        takes of::<users::UserPatchBody>, gives 200 of::<UserDocument>).audited("user.set"),
    route!("DELETE" "/v1/users/{name}" Administer "Remove a user, which ends all of its tokens" &[], JSON, delete(users::remove),
        gives 200 of::<UserDocument>).audited("user.remove"),
    route!("GET" "/v1/users/{name}/tokens" View "List a user's valid tokens" &[], JSON, get(users::tokens),
        gives 200 of::<UserTokenList>),
    route!("POST" "/v1/users/{name}/tokens" Administer "Create a token for a user" &[], JSON, post(users::issue),
        takes of::<users::UserTokenBody>, gives 201 of::<IssuedTokenDocument>).audited("token.create"),
    route!("DELETE" "/v1/users/{name}/tokens" View "Revoke all of a user's tokens" &[], JSON, delete(users::revoke_all),
        gives 200 of::<UserTokenList>).audited("token.revoke"),
    route!("DELETE" "/v1/users/{name}/tokens/{id}" View "Revoke one of a user's tokens" &[], JSON, delete(users::revoke),
        gives 200 of::<UserTokenList>).audited("token.revoke"),
    route!("POST" "/v1/api-token/rotate" AdministerCluster "Replace this peer's api.token; the old one stops working at once" &[], JSON, post(users::rotate_api_token),
        gives 200 of::<ApiTokenDocument>).audited("token.rotate"),
    route!("GET" "/v1/ca" Public "Get the mesh's root certificate and its fingerprint" &[], JSON, get(endpoints::ca),
        gives 200 of::<CaDocument>),
    route!("GET" "/v1/endpoints" View "List the TLS addresses to which a client can fail over" &[], JSON, get(endpoints::list),
        gives 200 of::<EndpointDetails>),
    route!("GET" "/v1/sso" Public "Get what a client needs for single sign-on" &[], JSON, get(sso::offer),
        gives 200 of::<SsoOfferDetails>),
    route!("POST" "/v1/sso/start" Public "Begin a browser's sign-in at the identity provider" &[], JSON, post(sso::start),
        takes of::<SsoStartRequest>, gives 200 of::<SsoStart>).unaudited(),
    route!("POST" "/v1/sso/token" Public "Exchange a browser's code or refresh token for a bearer token" &[], JSON, post(sso::token),
        takes of::<SsoTokenRequest>, gives 200 of::<SsoToken>).audited("sso.sign_in"),
    route!("GET" "/v1/sso/settings" Administer "Get the settings of single sign-on, and the suspended users" &[], JSON, get(sso::show),
        gives 200 of::<SsoDetails>),
    route!("PUT" "/v1/sso/settings" Administer "Set up single sign-on, or replace its settings" &[], JSON, put(sso::set),
        takes of::<SsoSetup>, gives 200 of::<SsoDetails>).audited("sso.set"),
    route!("DELETE" "/v1/sso/settings" Administer "Turn single sign-on off, which ends all of its tokens" &[], JSON, delete(sso::remove),
        gives 200 of::<SsoDetails>).audited("sso.remove"),
    route!("PUT" "/v1/sso/suspended/{name}" Administer "Refuse the tokens of one of the provider's users" &[], JSON, put(sso::suspend),
        gives 200 of::<SsoDetails>).audited("sso.suspend"),
    route!("DELETE" "/v1/sso/suspended/{name}" Administer "Lift a user's suspension" &[], JSON, delete(sso::resume),
        gives 200 of::<SsoDetails>).audited("sso.resume"),
    route!("POST" "/v1/sso/names" Use "Bind the name in a token to its account, for a peer without the CA key" &[], JSON, post(sso::bind),
        takes of::<SsoNameRequest>, gives 200 of::<SsoName>).unaudited().for_peers(),
    route!("DELETE" "/v1/sso/names/{name}" Administer "Let another account of the provider take a user's name" &[], JSON, delete(sso::release),
        gives 200 of::<SsoName>).audited("sso.release"),
    route!("POST" "/v1/drain" AdministerCluster "Drain a cluster: accept no new attempts, and reschedule the running ones" CLUSTER, JSON, post(mesh::drain),
        gives 200 of::<DrainDocument>; fails 404).audited("cluster.drain").for_peers(),
    route!("POST" "/v1/undrain" AdministerCluster "Let a drained cluster accept attempts again" CLUSTER, JSON, post(mesh::undrain),
        gives 200 of::<DrainDocument>; fails 404).audited("cluster.undrain").for_peers(),
    route!("GET" "/v1/nodes" View "List the nodes of all clusters, with their health" NODES, JSON, get(nodes::list),
        gives 200 of::<NodeListWithRacks>; fails 404),
    route!("GET" "/v1/local/nodes" View "List the nodes of this peer's cluster, with their health" &[], JSON, get(nodes::local),
        gives 200 of::<NodeListWithRacks>).for_peers(),
    route!("POST" "/v1/cordon" AdministerCluster "Take a node out of the pool and move its jobs, or mark its network as degraded" CLUSTER, JSON, post(nodes::cordon),
        takes of::<CordonBody>, gives 200 of::<NodeDocument>; fails 404 409).audited("node.cordon").for_peers(),
    route!("POST" "/v1/uncordon" AdministerCluster "Let a node take all jobs again" CLUSTER, JSON, post(nodes::uncordon),
        takes of::<UncordonBody>, gives 200 of::<NodeDocument>; fails 404 409).audited("node.uncordon").for_peers(),
    route!("POST" "/v1/nodes/tokens" AdministerCluster "Make a token with which agents join a cluster of plain servers" CLUSTER, JSON, post(nodes::token),
        takes of::<NodeTokenBody>, gives 200 of::<NodeToken>; fails 404 409).audited("node.token").for_peers(),
    route!("GET" "/v1/nodes/tokens" AdministerCluster "List the tokens with which agents can still join" CLUSTER, JSON, get(nodes::list_tokens),
        gives 200 of::<NodeTokenList>; fails 404 409).for_peers(),
    route!("POST" "/v1/nodes/tokens/remove" AdministerCluster "Revoke a token for agents; the machines that it has admitted stay" CLUSTER, JSON, post(nodes::revoke_token),
        takes of::<NodeTokenRemovalBody>, gives 200 of::<NodeTokenList>; fails 404 409).audited("node.revoke_token").for_peers(),
    route!("POST" "/v1/nodes/remove" AdministerCluster "Drain a machine and revoke its agent" CLUSTER, JSON, post(nodes::remove),
        takes of::<NodeRemovalBody>, gives 200 of::<NodeRemoval>; fails 404 409).audited("node.remove").for_peers(),
    route!("GET" "/v1/events" View "Stream this peer's events as server-sent events" EVENTS, "text/event-stream", get(events::events),
        gives 200 event_stream; fails 404 409),
    route!("GET" "/v1/history" View "List the recorded events of all reachable peers, newest first" HISTORY, JSON, get(history::history),
        gives 200 of::<HistoryList>; fails 404 409),
    route!("GET" "/v1/local/history" View "List the events that this peer recorded" LOCAL_HISTORY, JSON, get(history::local_history),
        gives 200 of::<HistoryList>; fails 404 409).for_peers(),
    route!("GET" "/v1/usage" View "Sum up the usage and cost of the whole mesh in a period" USAGE, JSON, get(usage::get),
        gives 200 of::<UsageDocument>),
    route!("GET" "/v1/local/usage" View "Get this cluster's usage in the form that other peers add up" USAGE, JSON, get(usage::local),
        gives 200 object; fails 404 409).for_peers(),
    route!("GET" "/v1/audit" AdministerCluster "List this peer's audit log, newest first" AUDIT, JSON, get(audit::search::list),
        gives 200 of::<AuditList>; fails 404 409),
    route!("GET" "/v1/audit/search" Use "Search the audit logs of the whole mesh, newest first" AUDIT_SEARCH, JSON, get(audit::search::search),
        gives 200 of::<AuditPage>; fails 404 409),
    route!("GET" "/v1/local/audit" Use "Search this peer's audit log" AUDIT_SEARCH, JSON, get(audit::search::local),
        gives 200 of::<AuditPage>; fails 404 409).for_peers(),
    route!("GET" "/v1/audit/verify" AdministerCluster "Verify the hash chain of this peer's audit log" &[], JSON, get(audit::search::verify),
        gives 200 of::<AuditVerdict>; fails 404 409),
    route!("GET" "/v1/incidents" View "List the open and past incidents, with the jobs that they affect" &[], JSON, get(incidents::list),
        gives 200 of::<IncidentList>),
    route!("GET" "/v1/incidents/{id}" View "Get an incident" &[], JSON, get(incidents::get),
        gives 200 of::<IncidentDocument>),
    route!("GET" "/v1/silences" View "List the active silences" &[], JSON, get(incidents::silences),
        gives 200 of::<SilenceList>),
    route!("POST" "/v1/silences" Administer "Silence the notifications for an incident or a kind of incident" &[], JSON, post(incidents::silence),
        takes of::<incidents::SilenceBody>, gives 200 of::<SilencedDocument>; fails 404).audited("incident.silence"),
    route!("GET" "/v1/local/touched" View "List the jobs on this peer that the loss of a cluster affects" TOUCHED, JSON, get(incidents::touched),
        gives 200 of::<TouchedList>).for_peers(),
    route!("GET" "/v1/local/config" AdministerCluster "Get this peer's configuration, without secrets" &[], JSON, get(incidents::config),
        gives 200 of::<ConfigDocument>),
    route!("GET" "/v1/local/jobs" View "List the jobs whose records this peer stores" LIST, JSON, get(list::local),
        gives 200 of::<JobDetailsList>).for_peers(),
    route!("GET" "/v1/local/jobs/{id}/why" View "Explain a job's placement as this peer sees it" &[], JSON, get(why::local),
        gives 200 of::<WhyDetails>).for_peers(),
    route!("GET" "/v1/local/jobs/{id}/logs" View "Read the logs of an attempt on this peer's cluster" LOCAL_LOGS, "text/plain", get(logs::local_logs),
        gives 200 text).audited("logs.read").for_peers(),
    route!("GET" "/v1/local/jobs/{id}/samples" View "Get the samples of an attempt on this peer's cluster" LOCAL_SAMPLES, JSON, get(samples::local),
        gives 200 of::<SamplesWithNotices>).for_peers(),
    route!("GET" "/v1/local/tenants" View "Get this cluster's allotment and usage of each quota" &[], JSON, get(tenants::local),
        gives 200 of::<tenants::LocalTenants>).for_peers(),
    route!("GET" "/v1/local/transfers" View "List the running transfers that this peer started" &[], JSON, get(transfers::local),
        gives 200 of::<TransferList>).for_peers(),
    route!("GET" "/v1/local/inspect" View "Get this peer's internal state, for debugging" INSPECT, JSON, get(inspect::inspect),
        gives 200 of::<InspectDocument>).for_peers(),
    route!("POST" "/v1/local/census" Administer "Count, move or rebuild this peer's data that depends on the given peers" &[], JSON, post(membership::census),
        takes of::<CensusRequest>, gives 200 of::<Census>).unaudited().for_peers(),
    route!("GET" "/v1/openapi.json" View "Get this OpenAPI 3.1 document" &[], JSON, get(openapi::document),
        gives 200 object),
    route!("GET" "/v1/doctor" AdministerCluster "Check the health of this peer and the mesh, and suggest fixes" &[], JSON, get(doctor::doctor),
        gives 200 of::<DoctorDocument>),
    route!("GET" "/metrics" View "Get the metrics in the OpenMetrics text format" &[], "application/openmetrics-text", get(metrics::metrics),
        gives 200 text),
    route!("GET" "/healthz" Public "Check that this peer is alive" &[], JSON, get(metrics::healthz),
        gives 200 of::<HealthDocument>, 503 of::<HealthDocument>).for_peers(),
];

/// The API of one peer, without the web UI.
pub fn router(handle: Arc<dyn PeerHandle>) -> Router {
    router_with(handle, Watched::default())
}

/// As [`router`], with the state that the peer's background tasks collect.
pub fn router_with(handle: Arc<dyn PeerHandle>, watched: Watched) -> Router {
    build(Api::new(handle, watched))
}

pub(crate) fn build(api: Api) -> Router {
    Routes::default().with_api().guarded(&api)
}

impl Routes {
    /// Adds the routes of the API.
    pub fn with_api(mut self) -> Self {
        for route in ROUTES {
            self = self.add(route.method, route.path, route.permission, (route.handler)());
        }
        self
    }
}
