//! Lists and serves a job's outputs.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use axum::Json;
use axum::body::Body;
use axum::extract::{self, RawQuery, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use starling_base::JobId;
use starling_client::client::escape_bytes;
use starling_client::documents::{OutputDocument, OutputList, OutputsState, ResultDocument};
use starling_controllers::datasets::inside::require_inside_for;
use starling_data::{Entry, Kind, Route, path_text};
use starling_model::JobRecord;
use starling_model::files::Role;
use starling_model::record::files::{ResultLayer, SmallLogs};
use starling_os::task::SpawnBoxed;
use starling_peering::data::DataService;
use tokio_util::task::AbortOnDropHandle;

use super::{BulkConnection, Location, OpenTree, untimed};
use crate::api::error::explained;
use crate::api::record::resolve;
use crate::api::request::audit;
use crate::api::request::input::{PathSegment, Q};
use crate::api::spec::input_rights;
use crate::api::{Api, ApiError, ApiResult};

const LIST_DEFAULT: usize = 1_000;
const LIST_MAX: usize = 10_000;

/// The query of a list of outputs.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListQuery {
    #[serde(default)]
    offset: usize,
    limit: Option<usize>,
}

/// The record of a job whose files this peer may pass on.
pub(super) async fn record(api: &Api, id: &str) -> ApiResult<JobRecord> {
    let record = resolve::get(api, resolve::resolve(api, id).await?).await?;
    audit::concerns_job(&record);
    require_inside_for(api, &record).await?;
    Ok(record)
}

/// The trees of a job's outputs, or the reason why there are none to read.
fn outputs(api: &Api, record: &JobRecord) -> ApiResult<Vec<ResultLayer>> {
    let job = api.job_document(record, false);
    let id = record.id().short();
    let remarks = job.files.iter().flat_map(|files| files.outputs_problem.iter().chain(&files.outputs_note));
    let remarks: String = remarks.map(|remark| format!("; {remark}")).collect();
    let none = |message: String, hint: &str| {
        explained(StatusCode::NOT_FOUND, "no_outputs", message + &remarks, hint)
    };
    let not_yet = |message: String| {
        let hint = format!("wait for them with `starling wait {id}`");
        explained(StatusCode::CONFLICT, "outputs_not_ready", message + &remarks, &hint)
    };
    let layers = record.result_layers();
    Err(match job.outputs_state() {
        OutputsState::Lost => none(format!("the outputs of job {id} are lost"), "run the job again"),
        OutputsState::Copying | OutputsState::Stored
            if !layers.is_empty() && record.files.collecting.is_none() =>
        {
            return Ok(layers);
        }
        OutputsState::Copying => not_yet(format!("job {id} has ended and is still copying its outputs")),
        OutputsState::Pending => {
            let mut message =
                format!("job {id} is {}; its outputs are collected when it ends", job.state.as_str());
            if record.spec.checkpointing().is_some() {
                message += &format!(", and `starling get {id} --path .` downloads what it has stored so far");
            }
            not_yet(message)
        }
        OutputsState::InParts => {
            let hint = format!("name one of them, as {id}.INDEX or {id}.GROUP");
            none(format!("each job of {id} has its own outputs"), &hint)
        }
        OutputsState::NotKept
            if !job.done && starling_model::record::files::new_files::are_kept(&record.spec) =>
        {
            none(
                format!("job {id} has no outputs yet, because its new files are kept when it ends"),
                &format!("wait for that with `starling wait {id}`"),
            )
        }
        OutputsState::NotKept => none(
            format!(
                "job {id} keeps no outputs, because it names none and left no files in a working folder that Starling made"
            ),
            "submit it with --output PATH, or with outputs: in its job file",
        ),
        OutputsState::Empty | OutputsState::Stored => {
            // A job with a remark may well have written files; the remark says what became of them.
            let what =
                if remarks.is_empty() { "ended without outputs" } else { "has no outputs to download" };
            none(format!("job {id} {what}"), &format!("see `starling logs {id}` for what it did"))
        }
    })
}

/// `GET /v1/jobs/{id}/result`
pub async fn result(State(api): State<Api>, id: PathSegment) -> ApiResult<Json<ResultDocument>> {
    Ok(Json(ResultDocument::of(&record(&api, &id.0).await?)))
}

/// `GET /v1/jobs/{id}/outputs`
pub async fn list(
    State(api): State<Api>,
    id: PathSegment,
    Q(query): Q<ListQuery>,
    headers: HeaderMap,
) -> ApiResult<Json<OutputList>> {
    let limit = query.limit.unwrap_or(LIST_DEFAULT);
    if !(1..=LIST_MAX).contains(&limit) {
        return Err(ApiError::BadRequest(format!("limit: not 1 to {LIST_MAX}")));
    }
    let record = record(&api, &id.0).await?;
    let list = listing(&api, &record, query.offset, limit).await?;
    Ok(Json(OutputList { tree: untimed::tree_for(api, &headers, record).await.unwrap_or(list.tree), ..list }))
}

/// One page of a job's output files.
pub async fn listing(api: &Api, record: &JobRecord, offset: usize, limit: usize) -> ApiResult<OutputList> {
    // The web UI calls this with a record that it has read itself, so the audit entry and the check are repeated here.
    audit::action("outputs.list");
    audit::concerns_job(record);
    require_inside_for(api, record).await?;
    let layers = outputs(api, record)?;
    let main = record.files.outputs().or(layers.last().map(|layer| &layer.stored));
    let tree = main.ok_or(ApiError::Internal("outputs"))?.tree.id;
    // The manifest may have to come from another peer, which is bulk work.
    let data = api.data()?;
    let _permit = api.stream_permit()?;
    let runtime = data.runtime().clone();
    let api = api.clone();
    let job = record.id();
    let flow = super::download_of(record, "outputs");
    let page = runtime.spawn_boxed(async move {
        let mut files = Vec::new();
        let mut total = 0;
        let mut later: Vec<(&ResultLayer, OpenTree)> = Vec::new();
        for layer in layers.iter().rev() {
            let open = OpenTree::open(&api, &data, &layer.stored, &flow).await?;
            let is_replaced = |path: &Path| {
                later.iter().any(|(layer, open)| layer.includes(path) && open.manifest.entry(path).is_some())
            };
            let counts = |entry: &Entry| {
                entry.kind != Kind::Folder && layer.includes(&entry.path) && !is_replaced(&entry.path)
            };
            for entry in open.manifest.entries().filter(counts) {
                if total >= offset && files.len() < limit {
                    files.push(describe(job, &entry));
                }
                total += 1;
            }
            later.push((layer, open));
        }
        ApiResult::Ok(OutputList { tree, total: total as u64, files })
    });
    AbortOnDropHandle::new(page).await.map_err(|_| starling_peering::CallError::Stopping)?
}

fn describe(job: JobId, entry: &Entry) -> OutputDocument {
    let path = path_text(&entry.path);
    let mut file = OutputDocument { path, bytes: 0, link: None, url: None };
    match &entry.kind {
        Kind::File { size, .. } => {
            let path = escape_bytes(entry.path.as_os_str().as_bytes());
            file.bytes = *size;
            file.url = Some(format!("/v1/jobs/{job}/output?path={path}"));
        }
        Kind::Symlink { target } => file.link = Some(path_text(target)),
        Kind::Folder => {}
    }
    file
}

/// Reads `path=…` as bytes, because a file's name need not be UTF-8.
fn path_of(query: Option<&str>) -> Option<PathBuf> {
    let value = query?.strip_prefix("path=").filter(|value| !value.contains('&'))?;
    let mut rest = value.as_bytes();
    let mut path = Vec::new();
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        match byte {
            b'+' => path.push(b' '),
            b'%' => {
                path.extend(data_encoding::HEXLOWER_PERMISSIVE.decode(rest.get(..2)?).ok()?);
                rest = &rest[2..];
            }
            other => path.push(other),
        }
    }
    Some(OsString::from_vec(path).into())
}

/// Makes a browser save a file. The name is percent-encoded, so nothing in it can end the header.
fn attachment(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default().to_string_lossy().replace(char::is_control, "_");
    format!("attachment; filename*=UTF-8''{}", escape_bytes(name.as_bytes()))
}

/// `GET /v1/jobs/{id}/output`
pub async fn file(
    State(api): State<Api>,
    id: PathSegment,
    RawQuery(query): RawQuery,
    bulk: BulkConnection,
) -> ApiResult<Response> {
    let wanted = "query: give path=PATH, percent-encoded, and nothing else";
    let path = path_of(query.as_deref()).ok_or_else(|| ApiError::BadRequest(wanted.into()))?;
    audit::outcome(&format!("file {}", path.display()));
    let permit = api.stream_permit()?;
    let record = record(&api, &id.0).await?;
    let layers = outputs(&api, &record)?;
    let flow = super::download_of(&record, "outputs");
    let own = api.clone();
    let work = move |data: DataService| async move {
        let mut found = None;
        for layer in layers.iter().rev().filter(|layer| layer.includes(&path)) {
            let tree = OpenTree::open(&own, &data, &layer.stored, &flow).await?;
            if let Some(entry) = tree.manifest.entry(&path) {
                found = Some((tree, entry.kind));
                break;
            }
        }
        let Some((tree, Kind::File { size, .. })) = found else {
            let message = format!("the outputs have no file {path:?}");
            return Err(explained(
                StatusCode::NOT_FOUND,
                "not_found",
                message,
                "list them at /v1/jobs/{id}/outputs",
            ));
        };
        // A job may write HTML, which must never run with the rights of this peer's web UI.
        let fixed = [
            (header::CONTENT_TYPE, "application/octet-stream"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::CONTENT_SECURITY_POLICY, "default-src 'none'; sandbox"),
            (header::CACHE_CONTROL, "no-store"),
        ];
        let named =
            [(header::CONTENT_DISPOSITION, attachment(&path)), (header::CONTENT_LENGTH, size.to_string())];
        Ok((fixed, named, Body::from_stream(tree.read(&path, 0).await?)).into_response())
    };
    bulk.answer(&api, permit, work).await
}

/// `POST /v1/jobs/{id}/trees/{tree}/{action}`
pub async fn read(
    State(api): State<Api>,
    parts: Result<extract::Path<(String, String, String)>, extract::rejection::PathRejection>,
    bulk: BulkConnection,
    request: Request,
) -> ApiResult<Response> {
    let route = Route::parse(request.method(), request.uri().path()).ok().filter(|route| !route.writes());
    let (Ok(extract::Path((id, ..))), Some(route)) = (parts, route) else {
        let wanted = "path: give a job, a tree id of 64 hexadecimal digits, and then pages or chunks";
        return Err(ApiError::BadRequest(wanted.into()));
    };
    let permit = api.stream_permit()?;
    let record = record(&api, &id).await?;
    let layers = record.result_layers();
    let listed = record.files.trees.iter().chain(layers.iter().map(|layer| &layer.stored));
    // An input may belong to another tenant, unless the job has the same files in another role.
    let stored = listed
        .filter(|stored| stored.tree.id == route.tree)
        .min_by_key(|stored| matches!(stored.role, Role::Version { .. }))
        .cloned()
        .or_else(|| api.live_trees.find(record.id(), route.tree));
    let Some(stored) = stored else {
        if let Some(logs) = SmallLogs::all(&record).into_iter().find(|logs| logs.tree.id == route.tree) {
            audit::action("logs.read");
            let files = logs.files().ok_or(ApiError::Internal("logs"))?;
            return Ok(starling_data::handle_small_files(files, route, request.into_body())
                .await
                .map(Body::new));
        }
        audit::action("outputs.read");
        let work = |data| untimed::read(api.clone(), data, record, route, request.into_body());
        return bulk.answer(&api, permit, work).await;
    };
    match stored.role {
        Role::Code => audit::action("code.read"),
        Role::Outputs(_) => audit::action("outputs.read"),
        Role::Logs(_) => audit::action("logs.read"),
        Role::Checkpoint(_) => audit::action("checkpoint.read"),
        Role::Version { .. } => input_rights::require_of_job(&api, &record).await?,
    }
    let own = api.clone();
    let flow = super::download_of(&record, "files");
    let work = move |data: DataService| async move {
        Ok(Location::of(&own, &data, &stored, &flow).await?.answer(&data, route, request.into_body()).await)
    };
    bulk.answer(&api, permit, work).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_survives_the_query_and_cannot_end_a_header() {
        let name = b"out/a b+&%\"\r\n\xff<i>.html";
        let path = path_of(Some(&format!("path={}", escape_bytes(name)))).expect("a path");
        assert_eq!(path.as_os_str().as_bytes(), name);
        assert_eq!(
            attachment(&path),
            "attachment; filename*=UTF-8''a%20b%2B%26%25%22__%EF%BF%BD%3Ci%3E.html"
        );
        for bad in [None, Some("x=1"), Some("path=a&b=c"), Some("path=%f"), Some("path=%zz")] {
            assert_eq!(path_of(bad), None, "{bad:?}");
        }
    }
}
