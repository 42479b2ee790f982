//! `starling get`: downloads a job's outputs or newest checkpoint through any peer.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use serde_json::json;
use starling_base::{JobId, TreeId};
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::{
    CheckpointsDocument, ErrorBody, JobDocument, JobList, KeptCheckpoint, OutputList, OutputsState,
    size_words,
};
use starling_data::{ErrorKind, Kind, Manifest, Transfer};
use starling_host::say;

use super::args::GetArgs;
use super::upload::older_peer;
use super::{Asking, CommandResult, Failure, Reply, exit, plain, progress};

/// The most jobs that an array has.
const ARRAY_JOBS_MAX: usize = 10_000;
/// How often, and at what interval, a download asks whether an ended attempt's last checkpoint has arrived.
const SAVING_ROUNDS: u32 = 2_400;
const SAVING_PAUSE: std::time::Duration = std::time::Duration::from_millis(250);
/// How many broken links a warning names.
const LINKS_SHOWN: usize = 10;

/// The outputs of one job, after their download.
#[derive(Serialize)]
struct Fetched {
    id: JobId,
    folder: String,
    tree: TreeId,
    files: u64,
    bytes: u64,
    /// File content that travelled. Files that the folder already had do not.
    received_bytes: u64,
    /// What is missing from the outputs, and why.
    note: Option<String>,
}

impl Fetched {
    fn text(&self) -> String {
        let note =
            self.note.iter().map(|note| format!("  incomplete: {}\n", plain(note))).collect::<String>();
        format!("{}: {}\n{note}", plain(&self.folder), size_words(self.files, self.bytes))
    }
}

/// `starling get ID [DIR]`
pub async fn get(asking: &Asking, args: GetArgs) -> CommandResult {
    let job: JobDocument = asking.client.get(&format!("/v1/jobs/{}", escape(&args.id))).await?;
    if args.checkpoint {
        return get_checkpoint(asking, job, args.dir).await;
    }
    let folder = args.dir.unwrap_or_else(|| PathBuf::from(format!("results-{}", job.id.short())));
    if job.outputs_state() == OutputsState::InParts {
        return get_parts(asking, &job, &folder).await;
    }
    let fetched = fetch(asking, &job, &folder).await?;
    let code = if fetched.note.is_some() { exit::PARTIAL } else { exit::OK };
    Ok(Reply::new(&fetched, fetched.text()).with_code(code))
}

/// `starling get ID --checkpoint`
async fn get_checkpoint(asking: &Asking, mut job: JobDocument, folder: Option<PathBuf>) -> CommandResult {
    let (id, checkpoints) = (job.id.short(), |job: &JobDocument| job.files.as_ref()?.checkpoints.clone());
    let copied = |kept: &KeptCheckpoint| {
        kept.stored.copies.iter().any(|copy| copy.confirmed || copy.problem.is_some())
    };
    let done = job.done;
    let coming = |all: CheckpointsDocument| all.saving || (done && !all.kept.first().is_none_or(copied));
    for round in 0..SAVING_ROUNDS {
        if !checkpoints(&job).is_some_and(coming) {
            break;
        }
        if round == 4 {
            say!("waiting for the last checkpoint of job {id}");
        }
        tokio::time::sleep(SAVING_PAUSE).await;
        job = asking.client.get(&format!("/v1/jobs/{}", job.id)).await?;
    }
    let Some(newest) = checkpoints(&job).and_then(|all| all.kept.into_iter().find(copied)) else {
        let hint = "a job needs `--checkpoint auto`, and must have written into $CHECKPOINT_PATH and then committed, succeeded or been warned; in an array or a job with groups, name one job, as ID.INDEX or ID.GROUP";
        let error = ErrorBody {
            code: "no_checkpoint".into(),
            message: format!("job {id} has no stored checkpoint"),
            hint: hint.into(),
            details: Vec::new(),
        };
        return Err(ClientFailure::Api(404, error).into());
    };
    let folder = folder.unwrap_or_else(|| PathBuf::from(format!("checkpoint-{id}")));
    warn_if_not_empty(&folder);
    let fetched = download(asking, job.id, newest.stored.tree, &folder).await?;
    let mut document = json!(fetched);
    document["checkpoint"] = json!(newest.name);
    Ok(Reply::new(&document, format!("checkpoint {} in {}", plain(&newest.name), fetched.text())))
}

async fn fetch(asking: &Asking, job: &JobDocument, folder: &Path) -> Result<Fetched, Failure> {
    // If there is nothing to download, this request says why.
    let listing = format!("/v1/jobs/{}/outputs?limit=1", job.id);
    let OutputList { tree, .. } = asking.client.get(&listing).await.map_err(older_peer)?;
    let note = job.files.as_ref().and_then(|files| files.outputs_note.clone());
    Ok(Fetched { note, ..download(asking, job.id, tree, folder).await? })
}

/// Downloads a tree from the routes under `prefix`, and shows the progress.
pub async fn download_tree(
    asking: &Asking,
    prefix: &str,
    tree: TreeId,
    folder: &Path,
    what: &str,
) -> Result<(Arc<Manifest>, Transfer), Failure> {
    if let Some(file) = folder.ancestors().find(|path| path.exists() && !path.is_dir()) {
        let text = format!("{} is not a folder", file.display());
        return Err(Failure::usage(text, "name a folder to download into; it is created if necessary"));
    }
    let fetch = async |one: &Asking| {
        let remote = one.client.trees(prefix)?;
        let download = || remote.download(tree, folder, progress::meter(format!("downloading {what}")));
        Ok(match download().await {
            // The holder now knows that its copy is damaged, so the second try reads another.
            Err(error) if error.kind == ErrorKind::Corrupt => download().await?,
            first => first?,
        })
    };
    Ok(asking.at_one_peer(fetch).await?.1)
}

/// Warns if the folder already has files, which a download would mix with those of a checkpoint or dataset.
pub(crate) fn warn_if_not_empty(folder: &Path) {
    if std::fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some()) {
        say!(
            "starling: warning: {folder:?} is not empty; files of the same name are replaced, and others stay"
        );
    }
}

async fn download(asking: &Asking, job: JobId, tree: TreeId, folder: &Path) -> Result<Fetched, Failure> {
    let prefix = format!("/v1/jobs/{job}/trees");
    let (manifest, received) = download_tree(asking, &prefix, tree, folder, &job.short()).await?;
    warn_of_broken_links(&manifest, folder);
    Ok(Fetched {
        id: job,
        folder: folder.display().to_string(),
        tree,
        files: manifest.files(),
        bytes: manifest.bytes(),
        received_bytes: received.content_bytes,
        note: None,
    })
}

/// Names the downloaded symbolic links that lead to nothing among the outputs.
fn warn_of_broken_links(outputs: &Manifest, folder: &Path) {
    let Ok(root) = folder.canonicalize() else { return };
    let is_kept = |link: &Path| {
        let Ok(end) = root.join(link).canonicalize() else { return false };
        end == root || end.strip_prefix(&root).is_ok_and(|path| outputs.entry(path).is_some())
    };
    let mut broken = outputs.entries().iter().filter_map(|entry| match entry.kind {
        Kind::Symlink { target } if !is_kept(&entry.path) => Some((folder.join(&entry.path), target)),
        _ => None,
    });
    for (link, target) in broken.by_ref().take(LINKS_SHOWN) {
        say!("starling: warning: {link:?} is a link to {target:?}, which is not among the outputs");
    }
    if let more @ 1.. = broken.count() {
        say!("starling: warning: {more} more links point to files that are not among the outputs");
    }
}

/// The jobs of an array by index, or the groups of a job by name, and how many of them could not be listed.
async fn parts(asking: &Asking, job: &JobDocument) -> Result<(Vec<(String, JobDocument)>, usize), Failure> {
    let mut parts = Vec::new();
    for group in &job.groups {
        match asking.client.get(&format!("/v1/jobs/{}", group.id)).await {
            Ok(part) => parts.push((group.name.clone(), part)),
            Err(ClientFailure::Api(404, _)) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    if job.array.is_some() {
        let list: JobList =
            asking.client.get(&format!("/v1/jobs?array={}&limit={ARRAY_JOBS_MAX}", job.id)).await?;
        let indexed = list.jobs.into_iter().filter_map(|part| Some((part.array_of.as_ref()?.index, part)));
        let by_index: std::collections::BTreeMap<u32, JobDocument> = indexed.collect();
        parts.extend(by_index.into_iter().map(|(index, part)| (index.to_string(), part)));
    }
    let all = job.array.as_ref().map_or(job.groups.len(), |array| array.size as usize);
    let unlisted = all.saturating_sub(parts.len());
    Ok((parts, unlisted))
}

/// Downloads the outputs of each job into a folder of its own, and goes on past jobs that have none.
async fn get_parts(asking: &Asking, job: &JobDocument, folder: &Path) -> CommandResult {
    let (parts, unlisted) = parts(asking, job).await?;
    let (mut entries, mut fetched, mut complete, mut worst) = (Vec::new(), 0, unlisted == 0, exit::NOT_FOUND);
    for (name, part) in &parts {
        // The name comes from the peer, and becomes a path here.
        if !starling_model::input::words::name(name) {
            let text = format!("{name:?} is not the name of a group");
            return Err(ClientFailure::Protocol(asking.client.target().clone(), text).into());
        }
        match fetch(asking, part, &folder.join(name)).await {
            Ok(done) => {
                say!("{}", done.text().trim_end());
                (fetched, complete) = (fetched + 1, complete && done.note.is_none());
                entries.push(json!(done));
            }
            Err(failure) if matches!(failure.code(), exit::NOT_FOUND | exit::REFUSED | exit::UNREACHABLE) => {
                let error: ErrorBody = failure.document().error;
                say!("{name}: {}", plain(&error.message));
                (complete, worst) = (false, worst.max(failure.code()));
                entries.push(json!({ "id": part.id, "error": error }));
            }
            Err(failure) => return Err(failure),
        }
    }
    let shown = folder.display().to_string();
    let mut text =
        format!("{}: the outputs of {fetched} of {} jobs\n", plain(&shown), parts.len() + unlisted);
    if unlisted > 0 {
        text += &format!("{unlisted} jobs have not been started, or their records cannot be reached\n");
    }
    let code = match (complete, fetched) {
        (true, _) => exit::OK,
        (false, 0) if job.done => worst,
        (false, 0) => exit::REFUSED,
        (false, _) => exit::PARTIAL,
    };
    let document = json!({ "id": job.id, "folder": shown, "jobs": entries, "unlisted": unlisted });
    Ok(Reply::new(&document, text).with_code(code))
}
