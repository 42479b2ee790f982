//! Operations on stored datasets.
//!
//! `put` adds versions and `remove` takes them away, `copies` brings them to clusters, `quota` limits tenants, and `submit`
//! resolves a job's `data`. `as_code` keeps restricted datasets out of jobs' code.
//! Work that may outlast a request runs as one of the peer's `tasks`, which clients poll.

pub mod as_code;
pub mod compose;
pub mod copies;
mod in_place;
pub mod inside;
pub mod put;
pub mod quota;
pub mod remove;
pub mod submit;
mod tasks;

use starling_base::{JobId, TreeId};
use starling_client::documents::{PutDocument, PutRequest};
use starling_data::{ErrorKind, Limits};
use starling_model::datasets::{BYTES_MAX, Dataset, FILES_MAX};
use starling_model::input::words;
use starling_model::object::Object;
use starling_model::spec::files::{DatasetUse, Tree};
use starling_model::spec::job_input::{Chosen, Selection};

use self::tasks::Tasks;
use crate::error::error;
use crate::{Code, Context, Error, Result, objects};

/// The limits of one version.
pub const LIMITS: Limits = Limits { bytes: BYTES_MAX, files: FILES_MAX };

/// The work on datasets that this peer does in the background.
#[derive(Default)]
pub struct Work {
    puts: Tasks<(String, PutRequest), PutDocument>,
    prefetches: Tasks<TreeId, ()>,
    builds: Tasks<(JobId, Selection), Option<(Tree, Chosen)>>,
    /// The restrictions that submits are checked against.
    pub restrictions: as_code::Restrictions,
    /// The content that members have proved to possess by uploading it, as code or as data.
    pub proofs: starling_data::Proofs,
}

fn check_name(name: &str) -> Result<()> {
    if words::name(name) {
        return Ok(());
    }
    Err(Error::BadRequest(format!("a dataset's name {}", words::NAME)))
}

/// Reads a dataset. A dataset that the caller may not see is reported as absent.
async fn visible(cx: &dyn Context, name: &str) -> Result<Option<Object<Dataset>>> {
    let found = objects::get::<Dataset>(&**cx.peer(), name).await?.filter(|dataset| !dataset.body.removed);
    if let Some(dataset) = found.as_ref().filter(|dataset| !cx.sees_shared(&dataset.tenant)) {
        cx.audit_withheld(&dataset.tenant, name);
        return Ok(None);
    }
    Ok(found)
}

/// Reads a dataset that must exist.
pub async fn existing(cx: &dyn Context, name: &str) -> Result<Object<Dataset>> {
    check_name(name)?;
    let dataset = visible(cx, name).await?.ok_or_else(|| no_dataset(name))?;
    cx.audit_tenant(&dataset.tenant);
    Ok(dataset)
}

/// Fails unless the caller may change this dataset.
fn require_control(cx: &dyn Context, dataset: &Object<Dataset>) -> Result<()> {
    if !cx.sees_shared(&dataset.tenant) {
        cx.audit_withheld(&dataset.tenant, &dataset.name);
        return Err(no_dataset(&dataset.name));
    }
    cx.audit_tenant(&dataset.tenant);
    cx.require_control(&dataset.tenant)
}

fn no_dataset(name: &str) -> Error {
    let hint = "list the datasets with `starling data list`, or store one with `starling data put`";
    error(Code::NoSuchDataset, format!("no dataset {name} is stored"), hint)
}

fn no_version(dataset: &Object<Dataset>, version: Option<u64>) -> Error {
    let name = &dataset.name;
    let message = match version {
        None => format!("dataset {name} has no durable version"),
        Some(number) if dataset.tree(number).is_some() => format!("{name}@{number} is still being copied"),
        Some(number) if (1..=dataset.body.last).contains(&number) => format!("{name}@{number} was removed"),
        Some(number) => format!("dataset {name} has no version {number}"),
    };
    let hint = format!("list its versions with `starling data show {name}`");
    error(Code::NoSuchDataset, message, &hint)
}

/// This version, or the newest one. It must be durable.
fn usable(dataset: &Object<Dataset>, version: Option<u64>) -> Result<DatasetUse> {
    dataset.resolve(version).ok_or_else(|| no_version(dataset, version))
}

/// A failure to read or store files. Its message already says what to do next.
fn failed(cause: starling_data::Error) -> Error {
    let code = match cause.kind {
        ErrorKind::NotFound => Code::NotFound,
        ErrorKind::TooLarge => Code::TooLarge,
        ErrorKind::Invalid => Code::BadRequest,
        ErrorKind::DiskFull => Code::DiskFull,
        ErrorKind::Network | ErrorKind::Busy => Code::Unreachable,
        _ => Code::Refused,
    };
    error(code, cause.message, "")
}
