//! Every way to start, change or enter a job, and every kind of input. A new route or key of a job file must be added.

use std::collections::BTreeSet;

use serde_json::Value;

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Way {
    Submit,
    DryRun,
    Batch,
    RunAgain,
    Connect,
    Resume,
    ResumeWithCode,
    Rerun,
    Fork,
    Repair,
    Enter,
    LiveFiles,
    UnsyncedFiles,
    Download,
    Publish,
    Rollback,
    Restart,
    Compare,
    Apply,
    Restore,
}
use Way::*;

/// Imports, `sbatch` and the Python package submit job files, and a service is scaled by applying its file.
pub const WAYS: &[(Way, &str)] = &[
    (Submit, "POST /v1/jobs"),
    (DryRun, "POST /v1/jobs"),
    (Batch, "POST /v1/submissions"),
    (RunAgain, "POST /v1/jobs"),
    (Connect, "POST /v1/jobs"),
    (Resume, "POST /v1/jobs/{id}/resume"),
    (ResumeWithCode, "POST /v1/jobs/{id}/resume"),
    (Rerun, "POST /v1/jobs/{id}/rerun"),
    (Fork, "POST /v1/jobs/{id}/fork"),
    (Repair, "POST /v1/jobs/{id}/repair"),
    (Enter, "GET /v1/jobs/{id}/stream"),
    (LiveFiles, "POST /v1/jobs/{id}/live-files"),
    (LiveFiles, "POST /v1/local/jobs/{id}/live-files"),
    (UnsyncedFiles, "POST /v1/jobs/{id}/unsynced-files"),
    (UnsyncedFiles, "POST /v1/local/jobs/{id}/unsynced-files"),
    (Download, "POST /v1/jobs/{id}/trees/{tree}/{action}"),
    (Publish, "POST /v1/jobs/{id}/checkpoint"),
    (Rollback, "POST /v1/services/{name}/rollback"),
    (Restart, "POST /v1/services/{name}/restart"),
    (Compare, "POST /v1/services/{name}/check"),
    (Apply, "POST /v1/services"),
    (Restore, "POST /v1/restore/items"),
];

/// These change neither a job's code nor its submitter, and open none of its inputs. Routes for administrators need no
/// entry, and neither do those that only show something other than a job or a service.
const OTHER_ROUTES: &str = "
    GET /v1/jobs/{id} /v1/jobs/{id}/trace /v1/jobs/{id}/resolve /v1/jobs/{id}/why /v1/jobs/{id}/record /v1/jobs/{id}/logs
    /v1/jobs/{id}/samples /v1/jobs/{id}/wait /v1/jobs/{id}/outputs /v1/jobs/{id}/output /v1/jobs/{id}/result
    /v1/local/jobs/{id}/why /v1/local/jobs/{id}/logs /v1/local/jobs/{id}/samples
    /v1/services/{name} /v1/services/{name}/file /v1/local/services/{name} /v1/secrets /v1/audit/search /v1/local/audit
    POST /v1/jobs/{id}/cancel /v1/jobs/{id}/move /v1/jobs/{id}/release /v1/jobs/{id}/checkpoints/reject
    /v1/uploads/{tree}/{action} /v1/images/prefetch /v1/local/images/prefetch /v1/local/prefetch /v1/reservations
    /v1/datasets/{name}/check /v1/datasets/{name}/versions /v1/datasets/{name}/prefetch /v1/datasets/{name}/pin
    /v1/datasets/{name}/unpin /v1/datasets/{name}/trees/{tree}/{action} /v1/services/{name}/keys
    /v1/whoami/renew /v1/sso/start /v1/sso/token /v1/sso/names /v1/local/notifications/{id} /v1/local/inputs
    PATCH /v1/jobs/{id}
    PUT /v1/jobs/{id}/keep /v1/secrets/{name} /v1/apply-locks/{id}
    DELETE /v1/jobs/{id} /v1/jobs/{id}/keep /v1/datasets/{name} /v1/secrets/{name} /v1/services/{name}
    /v1/services/{name}/keys/{key} /v1/reservations/{id} /v1/apply-locks/{id} /v1/users/{name}/tokens
    /v1/users/{name}/tokens/{id}";

/// Something that a job of the tenant `speech` reads.
pub struct Input {
    pub name: &'static str,
    /// The keys of the job file that name it.
    pub keys: &'static str,
    /// The tenant whose members may read it.
    pub tenant: &'static str,
    /// The ways that take such an input from nobody.
    pub closed: &'static [Way],
}

const SERVICES: &[Way] = &[Rollback, Restart, Compare, Apply];

#[rustfmt::skip]
pub const INPUTS: &[Input] = &[
    Input { name: "dataset", keys: r#"{"data": "scans"}"#, tenant: "vision", closed: &[Download] },
    Input { name: "version", keys: r#"{"dataset": "scans@1"}"#, tenant: "vision", closed: &[Download] },
    Input { name: "mount", keys: r#"{"mounts": [{"at": "in", "data": "scans@1", "copy": true}]}"#, tenant: "vision", closed: &[Download] },
    Input { name: "outputs", keys: r#"{"data": "job:SOURCE"}"#, tenant: "vision", closed: &[] },
    Input { name: "trials", keys: r#"{"data": "job:SWEEP@ok"}"#, tenant: "vision", closed: &[Download] },
    Input { name: "array", keys: r#"{"data": "job:SOURCE", "array": 1}"#, tenant: "vision", closed: SERVICES },
    Input {
        name: "group", tenant: "vision",
        keys: r#"{"data": "scans@1", "resources": null, "groups": [{"name": "g", "resources": {"cpus": "1m"}}]}"#,
        closed: &[Download, Resume, ResumeWithCode, Rollback, Restart, Compare, Apply],
    },
    Input { name: "declared", keys: r#"{"data": "declared"}"#, tenant: "speech", closed: &[] },
    Input { name: "secret", keys: r#"{"secrets": ["KEY"]}"#, tenant: "speech", closed: &[] },
    Input { name: "code", keys: r#"{"code": "CODE"}"#, tenant: "speech", closed: &[] },
    Input { name: "checkpoint", keys: r#"{"checkpoint": "auto"}"#, tenant: "speech", closed: &[] },
];

/// A cluster opens what these name to the job's tenant, so the row `declared` stands for them.
const KEYS_OF_CLUSTERS: &str =
    "workdir image groups.image volumes kubernetes checkpoint_path checkpoint_path.path";
/// These name nothing to read, or only spell out an input above. `connect` is a way.
const OTHER_KEYS: &str = "
    kind name tenant priority resources nodes run env setup outputs communication max_runtime on_time_limit stall_timeout
    stop_when_idle retries on_lost_contact placement preemptible warn hold start_after start_by shm_size min_driver min_cuda
    entry_point job_id task_type communication_mode gpu max_runtime_seconds traffic after connect slurm ends_with notify
    sweep keep_queuing keep_home
    data.uri data.size data.stage dataset.uri dataset.size dataset.stage code.tree code.files code.bytes
    mounts.at mounts.upload mounts.data mounts.file mounts.folder mounts.copy
    groups.name groups.nodes groups.resources groups.run groups.env
    checkpoint.path checkpoint.every checkpoint.copies checkpoint.keep checkpoint.shards checkpoint.to
    checkpoint_path.every checkpoint_path.copies checkpoint_path.keep checkpoint_path.shards checkpoint_path.to";

pub fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// The routes of this OpenAPI document and the keys of a job file that the table lacks, or that only it has.
pub fn missing(openapi: &Value) -> Vec<String> {
    let mut known: BTreeSet<String> = WAYS.iter().map(|(_, route)| (*route).to_owned()).collect();
    let mut method = "";
    for word in OTHER_ROUTES.split_whitespace() {
        match word.starts_with('/') {
            true => drop(known.insert(format!("{method} {word}"))),
            false => method = word,
        }
    }
    known
        .extend([KEYS_OF_CLUSTERS, OTHER_KEYS].into_iter().flat_map(str::split_whitespace).map(String::from));
    for input in INPUTS {
        known.extend(fields(&serde_json::from_str(input.keys).expect("JSON")).map(|(key, _)| key.clone()));
    }

    let mut all = BTreeSet::new();
    for (path, methods) in fields(&openapi["paths"]) {
        for (method, route) in fields(methods) {
            let (name, needs) = (format!("{} {path}", method.to_uppercase()), &route["x-permission"]);
            let is_about_one = path.contains("/jobs/") || path.contains("/services/");
            let is_for_members = !needs.as_str().expect("a permission").starts_with("administer");
            let counts = is_for_members && (method != "get" || needs == "use" || is_about_one);
            all.extend((counts || known.contains(&name)).then_some(name));
        }
    }
    for (key, schema) in fields(&starling::model::spec_input::schema()["properties"]) {
        all.insert(key.clone());
        if !OTHER_KEYS.split_whitespace().any(|other| other == key) {
            let inner = fields(&schema["properties"]).chain(fields(&schema["items"]["properties"]));
            all.extend(inner.map(|(inner, _)| format!("{key}.{inner}")));
        }
    }
    all.symmetric_difference(&known).cloned().collect()
}
