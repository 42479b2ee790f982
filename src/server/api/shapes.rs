//! Describes each operation's request and response for the OpenAPI document. The schemas are generated from the types
//! that are actually read and written, and a test validates responses from the router and from real peers against them.

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::Value;
use starling_client::documents::*;
use starling_model::JobRecord;
use starling_model::files::Tree;
use starling_model::report_json::StatusReport;
use starling_protocol::census::{Census, CensusRequest};

use super::{incidents, jobs, membership, mesh, operator, reservations, tenants, users};

/// Makes the schema of a type; what it refers to goes into the components.
pub(super) type Make = fn(&mut SchemaGenerator) -> Schema;

/// One operation.
pub(super) struct Shape {
    pub method: &'static str,
    pub path: &'static str,
    /// What it reads, where it reads something.
    pub body: Option<Make>,
    /// What it gives, by status.
    pub gives: &'static [(u16, Make)],
    /// Statuses of errors beside those that any of its kind has: see `errors`.
    pub errors: &'static [u16],
}

/// Errors by status: name in the document, and the codes.
pub(super) const ERRORS: &[(u16, &str, &[&str])] = &[
    (400, "BadRequest", &["bad_request"]),
    (401, "Unauthorized", &["unauthorized"]),
    (403, "Forbidden", &["forbidden"]),
    (
        404,
        "NotFound",
        &[
            "no_such_job",
            "no_such_tenant",
            "no_such_reservation",
            "no_such_incident",
            "no_share",
            "no_such_dataset",
            "no_such_tree",
            "no_outputs",
            "not_found",
            "no_such_peer",
            "no_route",
        ],
    ),
    (405, "NoSuchMethod", &["method_not_allowed"]),
    (
        409,
        "Conflict",
        &[
            "ambiguous",
            "refused",
            "conflict",
            "key_reused",
            "still_home",
            "not_made_yet",
            "outputs_not_ready",
            "restricted",
        ],
    ),
    (413, "TooLarge", &["too_large"]),
    (
        422,
        "Unprocessable",
        &[
            "invalid_spec",
            "invalid_object",
            "fits_nowhere",
            "groups_fit_nowhere",
            "over_quota",
            "no_reservation",
        ],
    ),
    (500, "Internal", &["internal"]),
    (
        503,
        "Unavailable",
        &[
            "overloaded",
            "disk_full",
            "too_many_jobs",
            "no_homes",
            "key_undecided",
            "unreachable",
            "stopping",
            "no_storage",
            "code_not_stored",
            "not_durable",
        ],
    ),
    (504, "Unknown", &["outcome_unknown", "timeout"]),
];

impl Shape {
    /// The statuses of its errors. Any call may meet a wrong token, a full peer, or one that does not answer in time.
    pub fn errors(&self) -> Vec<u16> {
        let (changes, named) = (self.method != "GET", self.path.contains('{'));
        let mut out = vec![400, 401, 403, 500, 503, 504];
        out.extend(changes.then_some([409, 413]).into_iter().flatten());
        out.extend(named.then_some([404, 409]).into_iter().flatten());
        out.extend(self.errors);
        out.sort_unstable();
        out.dedup();
        out
    }
}

fn of<T: JsonSchema>(schemas: &mut SchemaGenerator) -> Schema {
    schemas.subschema_for::<T>()
}

fn either<A: JsonSchema, B: JsonSchema>(schemas: &mut SchemaGenerator) -> Schema {
    json_schema!({ "anyOf": [schemas.subschema_for::<A>(), schemas.subschema_for::<B>()] })
}

fn text(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string" })
}

fn binary(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "string", "contentMediaType": "application/octet-stream" })
}

fn object(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "object", "additionalProperties": true })
}

/// Server-sent events; the data of each is a document.
fn events(schemas: &mut SchemaGenerator) -> Schema {
    json_schema!({
        "type": "string",
        "description": "Server-sent events. Each carries one JSON document; a `lagged` event says how many events were missed.",
        "contentMediaType": "application/json",
        "contentSchema": schemas.subschema_for::<EventDocument>(),
    })
}

/// A job file, which `model::spec_input` reads.
struct JobFile;

impl JsonSchema for JobFile {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "JobFile".into()
    }
    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        match starling_model::spec_input::schema() {
            Value::Object(map) => map.into(),
            _ => Schema::default(),
        }
    }
}

/// The file, or an envelope around it.
fn submission(schemas: &mut SchemaGenerator) -> Schema {
    let file = schemas.subschema_for::<JobFile>();
    let envelope = json_schema!({
        "type": "object",
        "required": ["spec"],
        "additionalProperties": false,
        "properties": {
            "spec": { "anyOf": [file, { "type": "string", "description": "The text of a job file." }] },
            "key": { "type": ["string", "null"], "pattern": "^[!-~]{1,128}$", "description": "The idempotency key." },
        },
    });
    json_schema!({ "anyOf": [file, envelope] })
}

fn batch(schemas: &mut SchemaGenerator) -> Schema {
    let jobs = json_schema!({ "type": "array", "minItems": 1, "maxItems": BATCH_JOBS_MAX, "items": submission(schemas) });
    json_schema!({ "type": "object", "required": ["jobs"], "additionalProperties": false, "properties": { "jobs": jobs } })
}

macro_rules! shapes {
    ($($method:literal $path:literal $(takes $body:expr,)? gives $($status:literal $what:expr),+ $(; fails $($error:literal)+)? ;)*) => {
        &[$(Shape {
            method: $method,
            path: $path,
            body: shapes!(@ $($body)?),
            gives: &[$(($status, $what)),+],
            errors: &[$($($error),+)?],
        }),*]
    };
    (@) => { None };
    (@ $body:expr) => { Some($body) };
}

/// Every operation, in the order of the routes.
#[rustfmt::skip]
pub(super) const SHAPES: &[Shape] = shapes! {
    "POST" "/v1/jobs" takes submission, gives 201 of::<SubmitDocument>, 200 of::<WhyDocument>; fails 404 422;
    "POST" "/v1/submissions" takes batch, gives 200 of::<BatchDocument>;
    "GET" "/v1/jobs" gives 200 of::<JobDetailsList>; fails 404 409;
    "GET" "/v1/jobs/{id}" gives 200 of::<JobDetails>;
    "GET" "/v1/jobs/{id}/trace" gives 200 of::<TraceDocument>;
    "GET" "/v1/jobs/{id}/resolve" gives 200 of::<ResolvedDocument>;
    "GET" "/v1/jobs/{id}/why" gives 200 of::<WhyDocument>;
    "GET" "/v1/jobs/{id}/record" gives 200 of::<JobRecord>;
    "GET" "/v1/jobs/{id}/logs" gives 200 text;
    "GET" "/v1/jobs/{id}/samples" gives 200 of::<SamplesWithNotices>;
    "GET" "/v1/jobs/{id}/wait" gives 200 of::<WaitDetails>;
    "GET" "/v1/jobs/{id}/outputs" gives 200 of::<OutputList>;
    "GET" "/v1/jobs/{id}/output" gives 200 binary;
    "GET" "/v1/jobs/{id}/result" gives 200 of::<ResultDocument>;
    "POST" "/v1/jobs/{id}/live-files" takes of::<LiveFilesRequest>, gives 200 of::<Tree>;
    "POST" "/v1/local/jobs/{id}/live-files" takes of::<LiveFilesRequest>, gives 200 of::<Tree>;
    "POST" "/v1/jobs/{id}/trees/{tree}/{action}" takes binary, gives 200 binary;
    "GET" "/v1/uploads" gives 200 of::<UploadLimitsDocument>;
    "POST" "/v1/uploads/{tree}/{action}" takes binary, gives 200 binary;
    "POST" "/v1/jobs/{id}/cancel" gives 200 of::<CancelDocument>;
    "POST" "/v1/jobs/{id}/resume" takes of::<ResumeRequest>, gives 201 of::<SubmitDocument>; fails 422;
    "POST" "/v1/jobs/{id}/move" takes of::<operator::MoveBody>, gives 200 of::<JobDetails>;
    "POST" "/v1/jobs/{id}/confirm-lost" takes of::<operator::ConfirmBody>, gives 200 of::<JobDetails>;
    "POST" "/v1/images/prefetch" takes of::<ImagePrefetchBody>, gives 200 of::<ImagePrefetchDocument>;
    "POST" "/v1/local/images/prefetch" takes of::<ImagePrefetchBody>, gives 200 of::<ImagePullDocument>;
    "POST" "/v1/jobs/{id}/release" gives 200 of::<JobDetails>;
    "POST" "/v1/jobs/{id}/checkpoints/reject" takes of::<operator::RejectBody>, gives 200 of::<JobDetails>;
    "POST" "/v1/jobs/{id}/checkpoint" takes of::<jobs::CheckpointBody>, gives 200 of::<PublishedDocument>;
    "GET" "/v1/datasets" gives 200 of::<DatasetList>;
    "GET" "/v1/datasets/{name}" gives 200 of::<DatasetDocument>;
    "DELETE" "/v1/datasets/{name}" gives 200 of::<DatasetRemoval>;
    "POST" "/v1/datasets/{name}/check" takes of::<PutRequest>, gives 200 of::<UploadLimitsDocument>; fails 422;
    "POST" "/v1/datasets/{name}/trees/{tree}/{action}" takes binary, gives 200 binary;
    "POST" "/v1/datasets/{name}/versions" takes of::<PutRequest>, gives 200 of::<PutDocument>; fails 422;
    "GET" "/v1/puts/{id}" gives 200 of::<PutDocument>; fails 413 422;
    "POST" "/v1/datasets/{name}/prefetch" takes of::<CopiesRequest>, gives 200 of::<PrefetchDocument>;
    "POST" "/v1/datasets/{name}/pin" takes of::<CopiesRequest>, gives 200 of::<DatasetDocument>; fails 422;
    "POST" "/v1/datasets/{name}/unpin" takes of::<CopiesRequest>, gives 200 of::<DatasetDocument>;
    "GET" "/v1/clusters/{name}/trees/{tree}" gives 200 of::<ArrivalDocument>;
    "GET" "/v1/local/trees/{tree}" gives 200 of::<ArrivalDocument>;
    "POST" "/v1/local/prefetch" takes of::<super::datasets::LocalPrefetch>, gives 200 of::<ArrivalDocument>; fails 404;
    "GET" "/v1/secrets" gives 200 of::<SecretList>;
    "PUT" "/v1/secrets/{name}" takes of::<SecretBody>, gives 200 of::<SecretDocument>;
    "DELETE" "/v1/secrets/{name}" gives 200 of::<SecretDocument>;
    "POST" "/v1/secret-key" gives 200 of::<SecretKeyDocument>;
    "GET" "/v1/services" gives 200 of::<ServiceList>;
    "POST" "/v1/services" takes object, gives 200 of::<ServiceApplied>; fails 404 422;
    "GET" "/v1/services/{name}" gives 200 of::<ServiceDocument>;
    "DELETE" "/v1/services/{name}" gives 200 of::<ServiceDocument>;
    "POST" "/v1/services/{name}/rollback" takes of::<RollbackBody>, gives 200 of::<ServiceDocument>;
    "POST" "/v1/services/{name}/keys" takes of::<ServiceKeyBody>, gives 200 of::<ServiceKeyDocument>;
    "DELETE" "/v1/services/{name}/keys/{key}" gives 200 of::<ServiceDocument>;
    "GET" "/v1/services/{name}/file" gives 200 of::<ServiceFileDocument>;
    "POST" "/v1/services/{name}/check" takes of::<ServiceCheckBody>, gives 200 of::<ServiceComparison>; fails 422;
    "GET" "/v1/local/services/{name}" gives 200 of::<ServicePlanDocument>;
    "GET" "/v1/clusters" gives 200 of::<ClusterList>;
    "GET" "/v1/clusters/{name}" gives 200 either::<ClusterDocument, StatusReport>;
    "GET" "/v1/clusters/{name}/queue" gives 200 of::<QueueDocument>;
    "GET" "/v1/links" gives 200 of::<LinkList>;
    "GET" "/v1/transfers" gives 200 of::<TransferList>;
    "GET" "/v1/view" gives 200 of::<ViewDocument>;
    "GET" "/v1/peer" gives 200 of::<PeerDocument>;
    "GET" "/v1/members" gives 200 of::<MemberList>;
    "DELETE" "/v1/members/{name}" gives 200 of::<RemovedDocument>;
    "GET" "/v1/members/{name}/removal" gives 200 of::<RemovalDocument>;
    "GET" "/v1/recovery" gives 200 of::<RecoveryPlan>; fails 409;
    "POST" "/v1/recovery" takes of::<membership::RecoverBody>, gives 200 of::<RecoveryDocument>;
    "GET" "/v1/tenants" gives 200 of::<TenantList>;
    "GET" "/v1/tenants/{name}" gives 200 of::<TenantDocument>;
    "PUT" "/v1/tenants/{name}" takes of::<tenants::LimitsPatchBody>, gives 200 of::<TenantDocument>; fails 422;
    "DELETE" "/v1/tenants/{name}" gives 200 of::<TenantDocument>;
    "POST" "/v1/tenants/{name}/reclaim" takes of::<tenants::ReclaimBody>, gives 200 of::<TenantDocument>;
    "GET" "/v1/pool" gives 200 of::<PoolDocument>; fails 422;
    "PUT" "/v1/pool" takes of::<ResourcePool>, gives 200 of::<PoolDocument>; fails 422;
    "PUT" "/v1/apply-locks/{id}" takes of::<ApplyLockBody>, gives 200 of::<ApplyLockDocument>; fails 422;
    "DELETE" "/v1/apply-locks/{id}" gives 200 of::<ApplyLockDocument>;
    "GET" "/v1/reservations" gives 200 of::<ReservationList>;
    "POST" "/v1/reservations" takes of::<reservations::Body>, gives 201 of::<SubmitDocument>; fails 404 422;
    "GET" "/v1/reservations/{id}" gives 200 of::<ReservationDocument>;
    "DELETE" "/v1/reservations/{id}" gives 200 of::<ReservationDocument>;
    "GET" "/v1/trust" gives 200 of::<TrustDocument>; fails 409;
    "POST" "/v1/trust/rotate" takes of::<super::trust::RotateBody>, gives 200 of::<TrustDocument>; fails 409;
    "POST" "/v1/trust/accept" takes of::<super::trust::AcceptBody>, gives 200 of::<TrustDocument>; fails 409;
    "POST" "/v1/tokens" takes of::<mesh::TokenBody>, gives 201 of::<TokenDocument>; fails 409;
    "POST" "/v1/join/{address}" gives 200 of::<JoinDocument>; fails 409;
    "GET" "/v1/whoami" gives 200 of::<WhoAmI>;
    "GET" "/v1/users" gives 200 of::<UserList>;
    "POST" "/v1/users" takes of::<users::NewUserBody>, gives 201 of::<UserDocument>;
    "GET" "/v1/users/{name}" gives 200 of::<UserDocument>;
    "PATCH" "/v1/users/{name}" takes of::<users::UserPatchBody>, gives 200 of::<UserDocument>;
    "DELETE" "/v1/users/{name}" gives 200 of::<UserDocument>;
    "GET" "/v1/users/{name}/tokens" gives 200 of::<UserTokenList>;
    "POST" "/v1/users/{name}/tokens" takes of::<users::UserTokenBody>, gives 201 of::<IssuedTokenDocument>;
    "DELETE" "/v1/users/{name}/tokens" gives 200 of::<UserTokenList>;
    "DELETE" "/v1/users/{name}/tokens/{id}" gives 200 of::<UserTokenList>;
    "POST" "/v1/api-token/rotate" gives 200 of::<ApiTokenDocument>;
    "GET" "/v1/ca" gives 200 of::<CaDocument>;
    "GET" "/v1/endpoints" gives 200 of::<EndpointList>;
    "GET" "/v1/sso" gives 200 of::<SsoOffer>;
    "POST" "/v1/sso/start" takes of::<SsoStartRequest>, gives 200 of::<SsoStart>;
    "POST" "/v1/sso/token" takes of::<SsoTokenRequest>, gives 200 of::<SsoToken>;
    "GET" "/v1/sso/settings" gives 200 of::<SsoDocument>;
    "PUT" "/v1/sso/settings" takes of::<SsoSettings>, gives 200 of::<SsoDocument>;
    "DELETE" "/v1/sso/settings" gives 200 of::<SsoDocument>;
    "PUT" "/v1/sso/suspended/{name}" gives 200 of::<SsoDocument>;
    "DELETE" "/v1/sso/suspended/{name}" gives 200 of::<SsoDocument>;
    "POST" "/v1/drain" gives 200 of::<DrainDocument>; fails 404;
    "POST" "/v1/undrain" gives 200 of::<DrainDocument>; fails 404;
    "GET" "/v1/nodes" gives 200 of::<NodeList>; fails 404;
    "GET" "/v1/local/nodes" gives 200 of::<NodeList>;
    "POST" "/v1/cordon" takes of::<CordonBody>, gives 200 of::<NodeDocument>; fails 404 409;
    "POST" "/v1/uncordon" takes of::<UncordonBody>, gives 200 of::<NodeDocument>; fails 404 409;
    "GET" "/v1/events" gives 200 events; fails 404 409;
    "GET" "/v1/history" gives 200 of::<HistoryList>; fails 404 409;
    "GET" "/v1/local/history" gives 200 of::<HistoryList>; fails 404 409;
    "GET" "/v1/usage" gives 200 of::<UsageDocument>;
    "GET" "/v1/local/usage" gives 200 object; fails 404 409;
    "GET" "/v1/audit" gives 200 of::<AuditList>; fails 404 409;
    "GET" "/v1/audit/search" gives 200 of::<AuditPage>; fails 404 409;
    "GET" "/v1/local/audit" gives 200 of::<AuditPage>; fails 404 409;
    "GET" "/v1/audit/verify" gives 200 of::<AuditVerdict>; fails 404 409;
    "GET" "/v1/incidents" gives 200 of::<IncidentList>;
    "GET" "/v1/incidents/{id}" gives 200 of::<IncidentDocument>;
    "GET" "/v1/silences" gives 200 of::<SilenceList>;
    "POST" "/v1/silences" takes of::<incidents::SilenceBody>, gives 200 of::<SilencedDocument>; fails 404;
    "GET" "/v1/local/touched" gives 200 of::<TouchedList>;
    "GET" "/v1/local/config" gives 200 of::<ConfigDocument>;
    "GET" "/v1/local/jobs" gives 200 of::<JobDetailsList>;
    "GET" "/v1/local/jobs/{id}/why" gives 200 of::<WhyDocument>;
    "GET" "/v1/local/jobs/{id}/logs" gives 200 text;
    "GET" "/v1/local/jobs/{id}/samples" gives 200 of::<SamplesWithNotices>;
    "GET" "/v1/local/tenants" gives 200 of::<tenants::LocalTenants>;
    "GET" "/v1/local/transfers" gives 200 of::<TransferList>;
    "GET" "/v1/local/inspect" gives 200 of::<InspectDocument>;
    "POST" "/v1/local/census" takes of::<CensusRequest>, gives 200 of::<Census>;
    "GET" "/v1/openapi.json" gives 200 object;
    "GET" "/v1/doctor" gives 200 of::<DoctorDocument>;
    "GET" "/metrics" gives 200 text;
    "GET" "/healthz" gives 200 of::<HealthDocument>, 503 of::<HealthDocument>;
};
