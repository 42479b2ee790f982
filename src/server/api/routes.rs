//! The table of routes, and the router built from it.

use std::sync::Arc;

use axum::Router;
use axum::routing::{MethodRouter, delete, get, patch, post, put};
use starling_runtime::PeerHandle;

use super::files::{download, live, upload};
use super::parameters::*;
use super::permission::{ForCaller, Permission, Routes};
use super::{
    Api, batch, datasets, doctor, events, history, incidents, jobs, local, logs, membership, mesh, metrics,
    openapi, operator, reservations, services, tenants, trace, users,
};
use crate::web::{self, Memory};

/// One route: what the router does and what the OpenAPI document says.
pub(crate) struct Route {
    pub method: &'static str,
    pub path: &'static str,
    pub permission: Permission,
    pub summary: &'static str,
    pub query: &'static [Parameter],
    /// Media type of the answer.
    pub answers: &'static str,
    pub handler: fn() -> MethodRouter<Api>,
}

const JSON: &str = "application/json";
const BYTES: &str = "application/octet-stream";

macro_rules! route {
    ($method:literal $path:literal $permission:ident $summary:literal $query:expr, $answers:expr, $via:ident($handler:path)) => {
        Route {
            method: $method,
            path: $path,
            permission: Permission::$permission,
            summary: $summary,
            query: $query,
            answers: $answers,
            handler: || $via(ForCaller($handler)),
        }
    };
}

/// Every route there is.
pub(crate) const ROUTES: &[Route] = &[
    route!("POST" "/v1/jobs" Use "Submit a job, or explain where it could run (dry_run)" SUBMIT, JSON, post(jobs::submit)),
    route!("POST" "/v1/submissions" Use "Submit up to 64 jobs, with a separate result for each" &[], JSON, post(batch::submit)),
    route!("GET" "/v1/jobs" View "List the jobs of the whole mesh, newest first" JOBS, JSON, get(jobs::list)),
    route!("GET" "/v1/jobs/{id}" View "Get a job" &[], JSON, get(jobs::get)),
    route!("GET" "/v1/jobs/{id}/trace" View "Get a job's trace as a tree of spans" &[], JSON, get(trace::get)),
    route!("GET" "/v1/jobs/{id}/resolve" View "Look up the full id for the start of an id or a job name" &[], JSON, get(super::resolve::lookup)),
    route!("GET" "/v1/jobs/{id}/why" View "Explain a job's placement, cluster by cluster" &[], JSON, get(jobs::why)),
    route!("GET" "/v1/jobs/{id}/record" View "Get a job's full record from a majority of its replicas" &[], JSON, get(jobs::record)),
    route!("GET" "/v1/jobs/{id}/logs" View "Read an attempt's logs, from its cluster or from the stored copy" LOGS, "text/plain", get(logs::logs)),
    route!("GET" "/v1/jobs/{id}/samples" View "Get what an attempt has used, and the metrics that it has reported" SAMPLES, JSON, get(super::samples::get)),
    route!("GET" "/v1/jobs/{id}/wait" View "Wait until a job has ended and its outputs are durable, or until the timeout" WAIT, JSON, get(jobs::wait)),
    route!("GET" "/v1/jobs/{id}/outputs" View "List the files among a job's outputs" OUTPUTS, JSON, get(download::list)),
    route!("GET" "/v1/jobs/{id}/output" View "Download one output file" OUTPUT, BYTES, get(download::file)),
    route!("GET" "/v1/jobs/{id}/result" View "List the trees that hold what a job has produced so far" &[], JSON, get(download::result)),
    route!("POST" "/v1/jobs/{id}/live-files" Use "Copy files from a running job's folder into a tree for download" &[], JSON, post(live::copy)),
    route!("POST" "/v1/local/jobs/{id}/live-files" Use "The same for a job on this peer's cluster" &[], JSON, post(live::local)),
    route!("POST" "/v1/jobs/{id}/trees/{tree}/{action}" View "Download part of a job's file tree with the tree protocol" &[], BYTES, post(download::read)),
    route!("GET" "/v1/uploads" View "Get the upload limits, and check that a cluster can store an upload" &[], JSON, get(upload::limits)),
    route!("POST" "/v1/uploads/{tree}/{action}" Use "Upload a folder with the tree protocol" &[], BYTES, post(upload::write)),
    route!("POST" "/v1/jobs/{id}/cancel" Use "Cancel a job" &[], JSON, post(jobs::cancel)),
    route!("POST" "/v1/jobs/{id}/resume" Use "Continue an ended job from its checkpoint, as a new job" &[], JSON, post(super::resume::resume)),
    route!("POST" "/v1/jobs/{id}/move" Use "Stop a job gracefully and restart it on another cluster" &[], JSON, post(operator::move_job)),
    route!("POST" "/v1/jobs/{id}/confirm-lost" Administer "Confirm that an attempt on an unreachable cluster has stopped" &[], JSON, post(operator::confirm_lost)),
    route!("POST" "/v1/images/prefetch" Use "Have clusters pull a container image, or ask how far they are" &[], JSON, post(super::images::prefetch)),
    route!("POST" "/v1/local/images/prefetch" Use "The same for this peer's cluster alone" &[], JSON, post(super::images::prefetch_here)),
    route!("POST" "/v1/jobs/{id}/release" Use "Release a held job" &[], JSON, post(operator::release)),
    route!("POST" "/v1/jobs/{id}/checkpoints/reject" Use "Give up a stored checkpoint, so that the job resumes from the one before it" &[], JSON, post(operator::reject_checkpoint)),
    route!("POST" "/v1/jobs/{id}/checkpoint" Use "Publish a checkpoint; an attempt that has been replaced is refused" &[], JSON, post(jobs::checkpoint)),
    route!("GET" "/v1/datasets" View "List the stored datasets" &[], JSON, get(datasets::list)),
    route!("GET" "/v1/datasets/{name}" View "Get a dataset, with its versions and their copies" &[], JSON, get(datasets::show)),
    route!("DELETE" "/v1/datasets/{name}" Use "Remove a dataset, or one version of it" REMOVE_DATASET, JSON, delete(datasets::remove)),
    route!("POST" "/v1/datasets/{name}/check" Use "Check that a put would be accepted, and get its limits" &[], JSON, post(datasets::check)),
    route!("POST" "/v1/datasets/{name}/trees/{tree}/{action}" View "Upload or download a dataset's files with the tree protocol" &[], BYTES, post(datasets::transfer)),
    route!("POST" "/v1/datasets/{name}/versions" Use "Start a put, which adds a version; poll it until it is durable" &[], JSON, post(datasets::start)),
    route!("GET" "/v1/puts/{id}" View "Get the progress of a put at this peer" &[], JSON, get(datasets::progress)),
    route!("POST" "/v1/datasets/{name}/prefetch" Use "Start copying a version into the caches of clusters" &[], JSON, post(datasets::prefetch)),
    route!("POST" "/v1/datasets/{name}/pin" Use "Keep a copy of a version at clusters" &[], JSON, post(datasets::pin)),
    route!("POST" "/v1/datasets/{name}/unpin" Use "Let clusters evict a pinned copy again" &[], JSON, post(datasets::unpin)),
    route!("GET" "/v1/clusters/{name}/trees/{tree}" View "Get how much of a tree has arrived at a cluster" &[], JSON, get(datasets::arrival)),
    route!("GET" "/v1/local/trees/{tree}" View "Get how much of a tree has arrived at this cluster" &[], JSON, get(datasets::local_arrival)),
    route!("POST" "/v1/local/prefetch" Use "Start copying a version of a dataset into this cluster's cache" &[], JSON, post(datasets::local_prefetch)),
    route!("GET" "/v1/secrets" Use "List the secrets of the caller's tenants, without their values" SECRETS, JSON, get(super::secrets::list)),
    route!("PUT" "/v1/secrets/{name}" Use "Store a secret, or replace its value" SECRET, JSON, put(super::secrets::set)),
    route!("DELETE" "/v1/secrets/{name}" Use "Remove a secret" SECRET, JSON, delete(super::secrets::remove)),
    route!("POST" "/v1/secret-key" Administer "Encrypt all secrets under a new key" &[], JSON, post(super::secrets::rotate_key)),
    route!("GET" "/v1/services" View "List the inference services" &[], JSON, get(services::list)),
    route!("POST" "/v1/services" Use "Create a service from its file, or update it" &[], JSON, post(services::apply)),
    route!("GET" "/v1/services/{name}" View "Get a service, with its replicas and its traffic" &[], JSON, get(services::show)),
    route!("DELETE" "/v1/services/{name}" Use "Stop a service's replicas, and then remove it" &[], JSON, delete(services::delete)),
    route!("POST" "/v1/services/{name}/rollback" Use "Go back to an earlier revision of a service" &[], JSON, post(services::rollback)),
    route!("POST" "/v1/services/{name}/keys" Use "Create a key for the callers of a service" &[], JSON, post(services::add_key)),
    route!("DELETE" "/v1/services/{name}/keys/{key}" Use "Revoke a key of a service" &[], JSON, delete(services::revoke_key)),
    route!("GET" "/v1/services/{name}/file" View "Get a service's current revision as a file, without credentials" &[], JSON, get(super::service_files::show)),
    route!("POST" "/v1/services/{name}/check" Use "Check a service file and compare it with the service, without applying it" &[], JSON, post(super::service_files::check)),
    route!("GET" "/v1/local/services/{name}" View "Get the plan of a service that this peer controls" &[], JSON, get(services::plan)),
    route!("GET" "/v1/clusters" View "List the clusters as this peer sees them" &[], JSON, get(mesh::clusters)),
    route!("GET" "/v1/clusters/{name}" View "Get a cluster" REPORT, JSON, get(mesh::cluster)),
    route!("GET" "/v1/clusters/{name}/queue" View "List a cluster's queue in order, with the reason why each job waits" QUEUE, JSON, get(mesh::queue)),
    route!("GET" "/v1/links" View "List the round-trip time, loss and bandwidth between clusters" &[], JSON, get(mesh::links)),
    route!("GET" "/v1/transfers" View "List the running transfers of files in the whole mesh" &[], JSON, get(super::transfers::list)),
    route!("GET" "/v1/view" View "Get the capacity as a tree of pools, regions and clusters" &[], JSON, get(mesh::view)),
    route!("GET" "/v1/peer" View "Describe this peer" &[], JSON, get(mesh::peer)),
    route!("GET" "/v1/members" View "List the members of the mesh" &[], JSON, get(mesh::members)),
    route!("DELETE" "/v1/members/{name}" Administer "Move everything off a member, and remove it permanently" REMOVE, JSON, delete(membership::remove)),
    route!("GET" "/v1/members/{name}/removal" Administer "Count what a forced removal of a member would strand" &[], JSON, get(membership::dry_run)),
    route!("GET" "/v1/recovery" Administer "List the unreachable members, and the records that have no majority without them" &[], JSON, get(membership::plan)),
    route!("POST" "/v1/recovery" Administer "Remove the lost members permanently, and rebuild the stranded records" RECOVER, JSON, post(membership::recover)),
    route!("GET" "/v1/tenants" View "List the tenants that have quotas, as this peer last saw them" &[], JSON, get(tenants::list)),
    route!("GET" "/v1/tenants/{name}" View "Get a tenant's quota, with each cluster's share and usage" &[], JSON, get(tenants::show)),
    route!("PUT" "/v1/tenants/{name}" Administer "Change a tenant's quota; omitted limits stay, and null removes a limit" &[], JSON, put(tenants::set)),
    route!("DELETE" "/v1/tenants/{name}" Administer "Remove a tenant's quota" &[], JSON, delete(tenants::remove)),
    route!("POST" "/v1/tenants/{name}/reclaim" Administer "Confirm that a lost cluster runs nothing, and free its share of the quota" &[], JSON, post(tenants::reclaim)),
    route!("GET" "/v1/pool" View "Get the resource pool and its size" &[], JSON, get(tenants::show_pool)),
    route!("PUT" "/v1/pool" Administer "Give teams percentages of the mesh, which their quotas then follow" &[], JSON, put(tenants::set_pool)),
    route!("PUT" "/v1/apply-locks/{id}" Use "Take or renew the lock that keeps two runs of apply apart" &[], JSON, put(super::apply_lock::take)),
    route!("DELETE" "/v1/apply-locks/{id}" Use "Release that lock" &[], JSON, delete(super::apply_lock::release)),
    route!("GET" "/v1/reservations" View "List the reservations of the whole mesh, newest first" LIST, JSON, get(reservations::list)),
    route!("POST" "/v1/reservations" Use "Request a reservation of GPUs; poll it until it is no longer pending" &[], JSON, post(reservations::reserve)),
    route!("GET" "/v1/reservations/{id}" View "Get a reservation" &[], JSON, get(reservations::show)),
    route!("DELETE" "/v1/reservations/{id}" Use "Cancel a reservation" &[], JSON, delete(reservations::end)),
    route!("GET" "/v1/trust" AdministerCluster "Get the trust root, and which root each member uses" &[], JSON, get(super::trust::show)),
    route!("POST" "/v1/trust/rotate" Administer "Replace the trust root and the CA key" &[], JSON, post(super::trust::rotate)),
    route!("POST" "/v1/trust/accept" AdministerCluster "Make this peer follow a rotation that it cannot verify by itself" &[], JSON, post(super::trust::accept)),
    route!("POST" "/v1/tokens" Administer "Create a single-use join token" &[], JSON, post(mesh::token)),
    route!("POST" "/v1/join/{address}" AdministerCluster "Connect to the member at HOST or HOST:PORT, and remember the address" &[], JSON, post(super::join::join)),
    route!("GET" "/v1/whoami" View "Get the caller's name, role and tenants" &[], JSON, get(users::whoami)),
    route!("GET" "/v1/users" Administer "List the users" &[], JSON, get(users::list)),
    route!("POST" "/v1/users" Administer "Add a user" &[], JSON, post(users::add)),
    route!("GET" "/v1/users/{name}" Administer "Get a user" &[], JSON, get(users::show)),
    route!("PATCH" "/v1/users/{name}" Administer "Change a user's role, tenants or priority ceiling" &[], JSON, patch(users::set)),
    route!("DELETE" "/v1/users/{name}" Administer "Remove a user, which ends all of its tokens" &[], JSON, delete(users::remove)),
    route!("GET" "/v1/users/{name}/tokens" Administer "List a user's valid tokens" &[], JSON, get(users::tokens)),
    route!("POST" "/v1/users/{name}/tokens" Administer "Create a token for a user" &[], JSON, post(users::issue)),
    route!("DELETE" "/v1/users/{name}/tokens" Administer "Revoke all of a user's tokens" &[], JSON, delete(users::revoke_all)),
    route!("DELETE" "/v1/users/{name}/tokens/{id}" Administer "Revoke one of a user's tokens" &[], JSON, delete(users::revoke)),
    route!("POST" "/v1/api-token/rotate" AdministerCluster "Replace this peer's api.token; the old one stops working at once" &[], JSON, post(users::rotate_api_token)),
    route!("GET" "/v1/ca" Public "Get the mesh's root certificate and its fingerprint" &[], JSON, get(super::endpoints::ca)),
    route!("GET" "/v1/endpoints" View "List the TLS addresses to which a client can fail over" &[], JSON, get(super::endpoints::list)),
    route!("GET" "/v1/sso" Public "Get what a client needs for single sign-on" &[], JSON, get(super::sso::offer)),
    route!("POST" "/v1/sso/start" Public "Begin a browser's sign-in at the identity provider" &[], JSON, post(super::sso::start)),
    route!("POST" "/v1/sso/token" Public "Exchange a browser's code or refresh token for a bearer token" &[], JSON, post(super::sso::token)),
    route!("GET" "/v1/sso/settings" Administer "Get the settings of single sign-on, and the suspended users" &[], JSON, get(super::sso::show)),
    route!("PUT" "/v1/sso/settings" Administer "Set up single sign-on, or replace its settings" &[], JSON, put(super::sso::set)),
    route!("DELETE" "/v1/sso/settings" Administer "Turn single sign-on off, which ends all of its tokens" &[], JSON, delete(super::sso::remove)),
    route!("PUT" "/v1/sso/suspended/{name}" Administer "Refuse the tokens of one of the provider's users" &[], JSON, put(super::sso::suspend)),
    route!("DELETE" "/v1/sso/suspended/{name}" Administer "Lift a user's suspension" &[], JSON, delete(super::sso::resume)),
    route!("POST" "/v1/drain" AdministerCluster "Drain a cluster: accept no new attempts, and reschedule the running ones" CLUSTER, JSON, post(mesh::drain)),
    route!("POST" "/v1/undrain" AdministerCluster "Let a drained cluster accept attempts again" CLUSTER, JSON, post(mesh::undrain)),
    route!("GET" "/v1/nodes" View "List the nodes of all clusters, with their health" NODES, JSON, get(super::nodes::list)),
    route!("GET" "/v1/local/nodes" View "List the nodes of this peer's cluster, with their health" &[], JSON, get(super::nodes::local)),
    route!("POST" "/v1/cordon" AdministerCluster "Take a node out of the pool and move its jobs, or mark its network as degraded" CLUSTER, JSON, post(super::nodes::cordon)),
    route!("POST" "/v1/uncordon" AdministerCluster "Let a node take all jobs again" CLUSTER, JSON, post(super::nodes::uncordon)),
    route!("GET" "/v1/events" View "Stream this peer's events as server-sent events" EVENTS, "text/event-stream", get(events::events)),
    route!("GET" "/v1/history" View "List the recorded events of all reachable peers, newest first" HISTORY, JSON, get(history::history)),
    route!("GET" "/v1/local/history" View "List the events that this peer recorded" LOCAL_HISTORY, JSON, get(history::local_history)),
    route!("GET" "/v1/usage" View "Sum up the usage and cost of the whole mesh in a period" USAGE, JSON, get(super::usage::get)),
    route!("GET" "/v1/local/usage" View "Get this cluster's usage in the form that other peers add up" USAGE, JSON, get(super::usage::local)),
    route!("GET" "/v1/audit" AdministerCluster "List this peer's audit log, newest first" AUDIT, JSON, get(super::audit::search::list)),
    route!("GET" "/v1/audit/search" Use "Search the audit logs of the whole mesh, newest first" AUDIT_SEARCH, JSON, get(super::audit::search::search)),
    route!("GET" "/v1/local/audit" Use "Search this peer's audit log" AUDIT_SEARCH, JSON, get(super::audit::search::local)),
    route!("GET" "/v1/audit/verify" AdministerCluster "Verify the hash chain of this peer's audit log" &[], JSON, get(super::audit::search::verify)),
    route!("GET" "/v1/incidents" View "List the open and past incidents, with the jobs that they affect" &[], JSON, get(incidents::list)),
    route!("GET" "/v1/incidents/{id}" View "Get an incident" &[], JSON, get(incidents::get)),
    route!("GET" "/v1/silences" View "List the active silences" &[], JSON, get(incidents::silences)),
    route!("POST" "/v1/silences" Administer "Silence the notifications for an incident or a kind of incident" &[], JSON, post(incidents::silence)),
    route!("GET" "/v1/local/touched" View "List the jobs on this peer that the loss of a cluster affects" TOUCHED, JSON, get(incidents::touched)),
    route!("GET" "/v1/local/config" AdministerCluster "Get this peer's configuration, without secrets" &[], JSON, get(incidents::config)),
    route!("GET" "/v1/local/jobs" View "List the jobs whose records this peer stores" LIST, JSON, get(local::jobs)),
    route!("GET" "/v1/local/jobs/{id}/why" View "Explain a job's placement as this peer sees it" &[], JSON, get(local::why)),
    route!("GET" "/v1/local/jobs/{id}/logs" View "Read the logs of an attempt on this peer's cluster" LOCAL_LOGS, "text/plain", get(logs::local_logs)),
    route!("GET" "/v1/local/jobs/{id}/samples" View "Get the samples of an attempt on this peer's cluster" LOCAL_SAMPLES, JSON, get(super::samples::local)),
    route!("GET" "/v1/local/tenants" View "Get this cluster's share and usage of each quota" &[], JSON, get(tenants::local)),
    route!("GET" "/v1/local/transfers" View "List the running transfers that this peer started" &[], JSON, get(super::transfers::local)),
    route!("GET" "/v1/local/inspect" View "Get this peer's internal state, for debugging" INSPECT, JSON, get(local::inspect)),
    route!("POST" "/v1/local/census" Administer "Count, move or rebuild what depends on certain members at this peer" &[], JSON, post(membership::census)),
    route!("GET" "/v1/openapi.json" View "Get this OpenAPI 3.1 document" &[], JSON, get(openapi::document)),
    route!("GET" "/v1/doctor" AdministerCluster "Check the health of this peer and the mesh, and suggest fixes" &[], JSON, get(doctor::doctor)),
    route!("GET" "/metrics" View "Get the metrics in the OpenMetrics text format" &[], "application/openmetrics-text", get(metrics::metrics)),
    route!("GET" "/healthz" Public "Check that this peer is alive" &[], JSON, get(metrics::healthz)),
];

/// The API of one peer.
pub fn router(handle: Arc<dyn PeerHandle>) -> Router {
    router_with(handle, Watched::default())
}

/// What is gathered beside the API, by `web::watch`, `measure::watch` and `incidents::watch`.
#[derive(Clone, Default)]
pub struct Watched {
    /// For the page.
    pub memory: Arc<Memory>,
    /// For the state of services.
    pub services: Arc<starling_control::services::Board>,
    /// For `/metrics`.
    pub measures: Arc<std::sync::Mutex<crate::measure::Measures>>,
    /// Incidents.
    pub desk: Arc<crate::incidents::Desk>,
    /// What became of the spans that a collector gets.
    pub exported: Arc<crate::otlp::Counters>,
}

/// The same with what is gathered beside it.
pub fn router_with(handle: Arc<dyn PeerHandle>, watched: Watched) -> Router {
    build(Api::new(handle, watched))
}

pub(crate) fn build(api: Api) -> Router {
    all().guarded(&api)
}

/// The routes of the API and of the web UI.
pub(super) fn all() -> Routes {
    let add =
        |all: Routes, route: &Route| all.add(route.method, route.path, route.permission, (route.handler)());
    ROUTES.iter().fold(Routes::default(), add).merge(web::routes())
}
