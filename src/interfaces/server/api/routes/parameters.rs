//! Describes the path, query and header parameters of each route, with the bounds that the handlers enforce.
//!
//! Whatever a schema here allows, the server accepts. The server may accept more, such as a sum of durations.

use serde_json::{Value, json};
use starling_client::limits::{CLAIMS_MAX, COMPLIANCE_HEADER, REGIONS_HEADER, TENANT_HEADER};

use self::Kind::{Flag, Integer, Pattern, Required, Text, Words};
use super::Route;
use crate::api::record::resolve::LIST_MAX;

/// The values that a parameter may have.
#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Flag,
    /// A number from the first bound to the second, inclusive.
    Integer(u64, u64),
    /// Printable ASCII of at most this length. Handlers limit bytes, which JSON Schema cannot count for other text.
    Text(usize),
    Words(&'static [&'static str]),
    /// A regular expression for the whole value, and an example.
    Pattern(&'static str, &'static str),
    Required(&'static Kind),
}

/// A parameter's name, values and description.
pub(crate) type Parameter = (&'static str, Kind, &'static str);

/// The largest integer that every JSON reader holds exactly.
const EXACT_MAX: u64 = (1 << 53) - 1;
const COUNT: Kind = Integer(0, EXACT_MAX);
const LIMIT: Kind = Integer(1, LIST_MAX as u64);
const PEER: Kind = Pattern("[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", "berlin");
const TENANT: Kind = Pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,127}", "vision");
const FULL_ID: Kind = Pattern("[A-Za-z2-7]{32}", "k3x7q2mak3x7q2mak3x7q2mak3x7q2ma");
const ID_PREFIX: Kind = Pattern("[A-Za-z2-7]{4,32}", "k3x7q2ma");
const JOB: Kind = Pattern("[A-Za-z0-9][A-Za-z0-9_-]{3,63}(\\.[A-Za-z0-9._-]{1,63})?", "k3x7q2ma.7");
const STATES: Kind = Pattern(
    "(pending|placed|running|succeeded|failed|cancelled)(,(pending|placed|running|succeeded|failed|cancelled))*",
    "pending,running",
);
/// Milliseconds since 1970, or an RFC 3339 time from 1971 on. The 29th of February needs a leap year.
const TIME: Kind = Pattern(
    "[0-9]{1,16}|((197[1-9]|19[89][0-9]|[2-8][0-9]{3})-((0[1-9]|1[0-2])-(0[1-9]|1[0-9]|2[0-8])|(0[13-9]|1[0-2])-(29|30)\
     |(0[13578]|1[02])-31)|20([02468][048]|[13579][26])-02-29)T([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](\\.[0-9]{1,9})?\
     (Z|[+-]([01][0-9]|2[0-3]):[0-5][0-9])",
    "2026-06-01T12:00:00Z",
);
const PLACES: Kind =
    Pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,62}(,[A-Za-z0-9][A-Za-z0-9._-]{0,62}){0,63}", "eu,us");

pub(crate) const SUBMIT: &[Parameter] =
    &[("dry_run", Flag, "Explain where the job could run, and store nothing.")];
pub(crate) const GET_JOB: &[Parameter] = &[(
    "last_known",
    Flag,
    "If most of the job's record holders are down, answer with this peer's own copy, and set `no_majority`.",
)];
pub(crate) const RESOLVE: &[Parameter] =
    &[("unfinished", Flag, "Let a name stand for its one unfinished job, as it does in a cancel.")];
pub(crate) const WAIT: &[Parameter] = &[(
    "timeout",
    Pattern("([1-5]?[0-9]{1,2}|600)s?|[0-9]{1,5}ms|([0-9]|10)m", "10m"),
    "How long to wait, such as `30s`. The default is `1m`, and the maximum is `10m`.",
)];
pub(crate) const OUTPUTS: &[Parameter] = &[
    ("offset", COUNT, "Skip this many files."),
    ("limit", LIMIT, "The most files to return. The default is 1000."),
];
pub(crate) const OUTPUT: &[Parameter] =
    &[("path", Required(&Pattern(".{1,4096}", "model.pt")), "The file's path among the outputs.")];

const S3_URL: Kind =
    Required(&Pattern("s3://[a-z0-9]{3,63}(/[A-Za-z0-9_-]{1,64}){1,8}", "s3://backups/mesh/trees"));
pub(crate) const BACKUP_OBJECT: &[Parameter] = &[("url", S3_URL, "The object's address.")];
pub(crate) const BACKUP_FOLDER: &[Parameter] =
    &[("url", S3_URL, "The folder's address."), ("next", Text(2_048), "The `next` of the page before.")];
pub(crate) const BACKUP_PLACE: &[Parameter] = &[
    ("path", Text(4_096), "The folder's absolute path."),
    ("inode", Text(20), "Its inode number, which tells it from another machine's folder."),
];
pub(crate) const USAGE_PIECE: &[Parameter] =
    &[("piece", Text(160), "The piece to get, in place of the list.")];

const fn list(array: Kind) -> [Parameter; 12] {
    [
        ("tenant", Text(128), "Only those of this tenant."),
        ("user", Text(512), "Only those that this user submitted."),
        ("state", STATES, "Only those in one of these states, separated by commas."),
        ("name", Text(512), "Only those with exactly one of these names, separated by commas."),
        ("cluster", Text(128), "Only jobs that run on this cluster, or last ran there."),
        (
            "q",
            Text(128),
            "Only jobs with this text in their id, name, tenant, state, cluster, reason or GPU model.",
        ),
        ("prefix", Text(128), "Only those whose id starts with this text."),
        ("since", TIME, "Only those submitted at or after this time: RFC 3339, or milliseconds since 1970."),
        ("until", TIME, "Only those submitted before this time."),
        (
            "before",
            Pattern("[0-9]{1,16}-[a-z2-7]{32}", "1780000000000-k3x7q2mak3x7q2mak3x7q2mak3x7q2ma"),
            "The `next` value of the previous page.",
        ),
        ("array", array, "Only the jobs of this array. Without it, the jobs of arrays are left out."),
        ("limit", LIMIT, "The most entries to return. The default is 100."),
    ]
}
pub(crate) const JOBS: &[Parameter] = &{
    let shared = list(ID_PREFIX);
    let own = ("own", Flag, "Only the caller's own jobs. In a mesh without users, those are all jobs.");
    let mut all = [own; LIST.len() + 1];
    all.split_at_mut(shared.len()).0.copy_from_slice(&shared);
    all
};
/// For the lists that do not look up the start of an array's id.
pub(crate) const LIST: &[Parameter] = &list(FULL_ID);

const fn logs(epoch: Kind) -> [Parameter; 9] {
    [
        ("follow", Flag, "Keep streaming until the attempt ends."),
        ("rank", Integer(0, u32::MAX as u64), "Only the output of this node of the job."),
        ("stream", Words(&["stdout", "stderr"]), "Only this stream. The default is both."),
        ("tail", Integer(0, 100_000), "Only this many lines from the end."),
        ("epoch", epoch, "The attempt number. Where it is optional, the default is the latest attempt."),
        (
            "format",
            Words(&["text", "frames"]),
            "`text` (the default), or `frames`, which carry offsets for readers that reconnect.",
        ),
        ("merge", Flag, "Merge the streams and ranks by time. `timestamps` and `since` do that too."),
        ("timestamps", Flag, "Give the time at which each line was written."),
        (
            "since",
            TIME,
            "Start at the lines written at or after this time: RFC 3339, milliseconds since 1970, or an age such as `10m`.",
        ),
    ]
}
pub(crate) const LOGS: &[Parameter] = &logs(COUNT);
pub(crate) const LOCAL_LOGS: &[Parameter] = &logs(Required(&COUNT));

const KIND: &str = "Only events whose kind starts with this text, such as `job.`.";
const fn history(job: Kind) -> [Parameter; 8] {
    [
        (
            "since",
            Pattern("[0-9]{1,8}(ms|s)?|[0-9]{1,6}m|[0-9]{1,4}h|[0-2]?[0-9]{1,3}d", "2999d"),
            "Only events that are at most this old, such as `2h`.",
        ),
        ("since_ms", COUNT, "Only events at or after this time, in milliseconds since 1970."),
        ("until_ms", COUNT, "Only events before this time, in milliseconds since 1970."),
        ("kind", Text(128), KIND),
        ("job", job, "Only events about this job."),
        ("tenant", Text(128), "Only events about this tenant's jobs."),
        ("limit", LIMIT, "The most events to return. The default is 200."),
        ("archives", Flag, "Also search the archives. This is the default if a period is given."),
    ]
}
pub(crate) const HISTORY: &[Parameter] = &history(JOB);
pub(crate) const LOCAL_HISTORY: &[Parameter] = &history(FULL_ID);
pub(crate) const EVENTS: &[Parameter] =
    &[("job", JOB, "Only events about this job."), ("kind", Text(128), KIND)];
pub(crate) const USAGE: &[Parameter] = &[
    ("since", TIME, "The start of the period. An age or a date is accepted too. The default is `30d`."),
    ("until", TIME, "The end of the period. The default is now."),
    (
        "by",
        Pattern(
            "(tenant|user|cluster|model|kind|priority)(,(tenant|user|cluster|model|kind|priority)){0,5}",
            "tenant,model",
        ),
        "What to group by, separated by commas. The default is `tenant`.",
    ),
    ("tenant", Text(128), "Only this tenant's usage."),
    ("step", Pattern("[1-9][0-9]{0,2}[hd]", "1d"), "Add series with a value for each step of this length."),
];
pub(crate) const AUDIT: &[Parameter] = &[("limit", LIMIT, "The most entries to return. The default is 200.")];
pub(crate) const AUDIT_SEARCH: &[Parameter] = &[
    ("user", Text(256), "Only this caller's entries."),
    ("tenant", Text(256), "Only entries about this tenant."),
    ("action", Text(256), "Only this action, such as `job.cancel`, or this group of actions, such as `job`."),
    ("object", Text(256), "Only entries whose object starts with this text."),
    ("since", TIME, "Only entries at or after this time."),
    ("until", TIME, "Only entries before this time."),
    (
        "before",
        Pattern("[a-z]{1,63}:[0-9]{1,15}(,[a-z]{1,63}:[0-9]{1,15}){0,99}", "berlin:120,paris:7"),
        "The `next` of the previous page.",
    ),
    ("limit", LIMIT, "The most entries to return. The default is 200."),
];

pub(crate) const REPORT: &[Parameter] = &[("report", Flag, "Return the peer's status report instead.")];
pub(crate) const QUEUE: &[Parameter] =
    &[("limit", Integer(1, CLAIMS_MAX as u64), "The most entries to return. The default is 1000.")];
pub(crate) const INSPECT: &[Parameter] = &[
    ("claims", Integer(0, CLAIMS_MAX as u64), "The most queue entries to return. The default is 1000."),
    ("reasons", Flag, "Say why each entry waits. The default is true."),
];
pub(crate) const TOUCHED: &[Parameter] = &[
    ("cluster", Required(&PEER), "The lost cluster."),
    ("since", COUNT, "Only jobs lost there at or after this time, in milliseconds since 1970."),
];
pub(crate) const STORAGE: &[Parameter] = &[("space", Flag, "With false, the disks are not measured")];
pub(crate) const NODES: &[Parameter] = &[("cluster", PEER, "Only this cluster's nodes.")];
pub(crate) const STREAM: &[Parameter] = &[
    ("rank", Integer(0, u32::MAX as u64), "The job's node. The default is 0."),
    (
        "port",
        Integer(0, 65_535),
        "The job's TCP port, or 0 to check access only. The default is its SSH server.",
    ),
];
pub(crate) const SAMPLES: &[Parameter] =
    &[("epoch", COUNT, "The attempt. The default is the newest that has run.")];
pub(crate) const LOCAL_SAMPLES: &[Parameter] = &[("epoch", Required(&COUNT), "The attempt.")];
pub(crate) const CLUSTER: &[Parameter] = &[("cluster", PEER, "The cluster. The default is this peer's.")];
const PATIENCE: Parameter = (
    "wait",
    Pattern("(1?[0-9]|2[0-5])s?|[0-9]{1,4}ms", "10s"),
    "How long to wait for the work to finish. The default is `20s`, and the maximum is `25s`.",
);
pub(crate) const REMOVE: &[Parameter] =
    &[("force", Flag, "Remove the peer at once, even if that leaves records without a majority."), PATIENCE];
pub(crate) const FORK: &[Parameter] =
    &[("checkpoint", Text(128), "The checkpoint's name, such as `1.3`. The default is `latest`.")];
pub(crate) const REPAIR: &[Parameter] = &[
    ("afresh", Flag, "Run the jobs again from the beginning, instead of resuming them."),
    ("from", Integer(0, u32::MAX as u64), "The `next` of the previous answer, to go on with a large array."),
];
pub(crate) const REMOVE_JOB: &[Parameter] = &[(
    "from",
    Integer(0, u32::MAX as u64),
    "The `next` of the previous answer, to go on with a large array.",
)];
pub(crate) const REMOVE_DATASET: &[Parameter] = &[
    ("version", Integer(1, EXACT_MAX), "Remove only this version."),
    ("force", Flag, "Remove it even if unfinished jobs use it."),
];
pub(crate) const SECRETS: &[Parameter] = &[("tenant", TENANT, "Only those of this tenant.")];
pub(crate) const SECRET: &[Parameter] =
    &[("tenant", TENANT, "The secret's tenant. The default is the caller's only tenant, or else `default`.")];
pub(crate) const SECRET_REMOVAL: &[Parameter] =
    &[SECRET[0], ("if_unused", Flag, "Refuse if a service or an unfinished job may use the secret.")];
pub(crate) const RECOVER: &[Parameter] = &[PATIENCE];

const KEY: &[Parameter] = &[(
    "Idempotency-Key",
    Pattern("[!-~]{1,128}", "train-42"),
    "A key that makes it safe to repeat the request: a repetition returns what the first request created.",
)];
const PLACEMENT: &[Parameter] = &[
    (REGIONS_HEADER, PLACES, "The regions that an upload must stay in, separated by commas."),
    (COMPLIANCE_HEADER, PLACES, "The compliance domains that an upload must stay in, separated by commas."),
    (
        TENANT_HEADER,
        TENANT,
        "The tenant that the upload is for. Its bandwidth quota applies if this peer passes the upload on.",
    ),
];

/// The variable `name` of a route's path.
fn variable(path: &str, name: &'static str) -> Parameter {
    let (kind, description) = match (path.split('/').nth(2).unwrap_or_default(), name) {
        ("jobs", "id") => (
            JOB,
            "A job's id, its first 4 or more characters, or a name, which means the caller's newest job of that name. If there is none, it means a colleague's, whom the header `starling-job-owner` names. `ID.7` is job 7 of an array, and `ID.NAME` is a task group.",
        ),
        ("local", "id") => (FULL_ID, "A job's full id."),
        ("incidents", "id") => {
            (Pattern("[A-Za-z2-7]{4,16}", "k3x7"), "An incident's id, or its first 4 or more characters.")
        }
        ("reservations", "id") => (ID_PREFIX, "A reservation's id, or its first 4 or more characters."),
        ("tenants", "name") => (TENANT, "A tenant's name."),
        ("secrets", "name") => (
            Pattern("[A-Za-z_][A-Za-z0-9_]{0,127}", "HF_TOKEN"),
            "A secret's name. Those of system variables, such as PATH, are refused.",
        ),
        ("datasets", "name") => (Pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,127}", "corpus"), "A dataset's name."),
        ("datasets", "action") => {
            (Words(&["offer", "upload", "pages", "chunks"]), "The step of the tree protocol.")
        }
        ("services" | "local", "name") => {
            (Pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,62}", "chat"), "A service's name.")
        }
        ("services", "key") => (Pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,31}", "key-1"), "A key's name."),
        ("apply-locks", "id") => {
            (Pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,62}", "run-7"), "Any id that no other run has.")
        }
        ("puts", "id") => (Pattern("[0-9]{1,20}-[0-9]{1,20}", "1-7"), "A put's id."),
        ("users", "name") => (Pattern("[a-z0-9][a-z0-9._-]{0,62}", "ada"), "A user's name."),
        ("users" | "tokens", "id") => (Pattern("[0-9a-f]{16}", "9f86d081884c7d65"), "A token's id."),
        ("backup", "kind") => (Words(&["dataset", "job", "service"]), "The item's kind."),
        ("backup", "name") => (Pattern("[A-Za-z0-9][A-Za-z0-9._-]{0,127}", "corpus"), "The item's name."),
        (_, "name") => (PEER, "The name of a peer and its cluster."),
        (_, "tree") => (
            Pattern("[0-9a-fA-F]{64}", "9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"),
            "A file tree's id.",
        ),
        ("uploads" | "restore", "action") => (Words(&["offer", "upload"]), "The step of the tree protocol."),
        (_, "action") => (Words(&["pages", "chunks"]), "The step of the tree protocol."),
        (_, "address") => (Pattern("[!-~]{1,128}", "berlin.example:7420"), "HOST or HOST:PORT."),
        _ => panic!("{path}: the variable {name} has no description"),
    };
    (name, kind, description)
}

impl Kind {
    fn schema(self) -> Value {
        match self {
            Flag => json!({ "type": "boolean" }),
            Integer(least, most) => json!({ "type": "integer", "minimum": least, "maximum": most }),
            Text(most) => json!({ "type": "string", "pattern": "^[ -~]*$", "maxLength": most }),
            Words(words) => json!({ "type": "string", "enum": words }),
            Pattern(pattern, example) => {
                json!({ "type": "string", "pattern": format!("^({pattern})$"), "examples": [example] })
            }
            Required(kind) => kind.schema(),
        }
    }
}

/// The OpenAPI parameter objects of a route.
pub(crate) fn of(route: &Route) -> Vec<Value> {
    let names = route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let variables: Vec<Parameter> = names.map(|name| variable(route.path, name)).collect();
    let headers = match (route.method, route.path) {
        ("POST", "/v1/jobs" | "/v1/reservations" | "/v1/jobs/{id}/fork" | "/v1/jobs/{id}/rerun") => KEY,
        (_, path) if path.starts_with("/v1/uploads") || path.starts_with("/v1/datasets/{name}/trees") => {
            PLACEMENT
        }
        _ => &[],
    };
    let mut objects = Vec::new();
    for (place, parameters) in [("path", &variables[..]), ("query", route.query), ("header", headers)] {
        objects.extend(parameters.iter().map(|(name, kind, description)| {
            let required = place == "path" || matches!(kind, Required(_));
            json!({ "name": name, "in": place, "required": required, "description": description, "schema": kind.schema() })
        }));
    }
    objects
}
