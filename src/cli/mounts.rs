//! Gets the sources of a job's `mounts` into the mesh: local files join its upload, and buckets become datasets.

use std::path::PathBuf;

use serde_json::json;
use starling_client::documents::{PutRequest, WhoAmI};
use starling_host::say;
use starling_model::mounts::Mount;
use starling_model::spec_input::{parse_before_upload, with_keys};

use super::upload::{self, Draft, Reason};
use super::{Asking, Failure, data, plain};

/// Whether a job file has mounts with local sources.
pub fn has_uploads(document: &[u8]) -> bool {
    parse_before_upload(document)
        .is_ok_and(|job| job.spec.requirements.mounts.iter().any(|m| m.upload.is_some()))
}

/// The job with its buckets imported, and with the parts of its upload listed. A dry run only asks whether it could import.
pub async fn resolve(asking: &Asking, mut draft: Draft, dry_run: bool) -> Result<Draft, Failure> {
    // The peer reports the mistakes of a file that does not parse.
    let Ok(job) = parse_before_upload(&draft.document) else { return Ok(draft) };
    let mut mounts = job.spec.requirements.mounts.clone();
    for (index, mount) in mounts.iter().enumerate() {
        let Some(path) = &mount.upload else { continue };
        let source = expand_home(path);
        // Before an import, which can take hours.
        if !source.exists() {
            let text =
                format!("there is no file or folder {source:?}, which the job wants at {}", plain(&mount.at));
            return Err(Failure::usage(
                text,
                "a relative path starts at the folder in which you run this command",
            ));
        }
        draft.parts.push((mount.path_in_code(index).into(), source));
    }
    if let Some((_, first)) = draft.parts.first().cloned() {
        if let Some((folder, _)) = &draft.folder {
            draft.parts.insert(0, (PathBuf::new(), folder.clone()));
        }
        draft.folder = Some((draft.folder.take().map_or(first, |(folder, _)| folder), Reason::Named));
    }
    for mount in &mut mounts {
        match mount.data.clone() {
            Some(address) if address.starts_with("s3://") => {
                import(asking, mount, &address, &job.spec.tenant, dry_run).await?;
            }
            Some(name) if mount.folder.is_some() && !data::may_exist(asking, &name).await? => {
                say!("no dataset {name} is stored, so {} starts empty", plain(&mount.at));
                mount.data = None;
            }
            _ => {}
        }
    }
    if mounts != job.spec.requirements.mounts {
        let changed = with_keys(&draft.document, &json!({ "mounts": mounts }));
        draft.document = changed.map_err(upload::invalid)?.into_bytes();
    }
    Ok(draft)
}

fn expand_home(path: &str) -> PathBuf {
    let below = if path == "~" { Some("") } else { path.strip_prefix("~/") };
    below.zip(std::env::home_dir()).map_or_else(|| path.into(), |(below, home)| home.join(below))
}

async fn import(
    asking: &Asking,
    mount: &mut Mount,
    address: &str,
    tenant: &str,
    dry_run: bool,
) -> Result<(), Failure> {
    let named = Some(tenant.to_owned()).filter(|tenant| tenant != "default");
    let me: WhoAmI = asking.client.get("/v1/whoami").await?;
    let owner = match (&named, &me.tenants[..]) {
        (None, [only]) if only != "*" => only.as_str(),
        _ => tenant,
    };
    let name = dataset_name(address, owner);
    say!("{} {} as the dataset {name}", if dry_run { "would import" } else { "importing" }, plain(address));
    let request = PutRequest { s3: Some(address.into()), tenant: named, ..PutRequest::default() };
    data::import(asking, &name, &request, dry_run).await?;
    if !dry_run {
        // The address may name one object.
        let object = address["s3://".len()..].rsplit_once('/').map(|(_, last)| last.to_owned());
        mount.file = object.filter(|last| !last.is_empty() && mount.folder.is_none());
        mount.data = Some(name);
    }
    Ok(())
}

/// The same for every submit of a tenant, so that only changed objects are downloaded again.
fn dataset_name(address: &str, tenant: &str) -> String {
    // FNV-1a, because the name must not change with the Rust version.
    let bytes = tenant.bytes().chain([0]).chain(address.bytes());
    let hash = bytes
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    let bucket =
        address["s3://".len()..].chars().take_while(|c| c.is_ascii_alphanumeric() || "._-".contains(*c));
    format!("s3-{}-{hash:016x}", bucket.take(63).collect::<String>())
}
