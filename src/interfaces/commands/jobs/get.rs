//! `starling get`: downloads a job's outputs, a checkpoint, or single files of them through any peer.

mod layers;
mod running;
mod unsynced;

use std::path::{Path, PathBuf};

use axum::http::Method;
use serde::Serialize;
use serde_json::json;
use starling_base::{CompactCollect, JobId, TreeId};
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::{
    CheckpointsDocument, ErrorBody, JobDetails, JobDetailsList, KeptCheckpoint, LayerDocument, OutputList,
    OutputsState, ResultDocument, size_words, wall_now,
};
use starling_model::JobState;
use starling_model::input::words;
use starling_model::record::files::new_files;
use starling_model::spec::files::Tree;
use starling_os::say;

use self::layers::Download;
use super::submit;
use crate::args::GetArgs;
use crate::files::trees::warn_if_not_empty;
use crate::spec::upload::older_peer;
use crate::{CommandContext, CommandResult, Failure, Reply, brief, exit, names, plain};

/// The most jobs that an array has.
const ARRAY_JOBS_MAX: usize = 10_000;
/// How often, and at what interval, a download asks whether an ended attempt's last checkpoint has arrived.
const SAVING_ROUNDS: u32 = 2_400;
const SAVING_PAUSE: std::time::Duration = std::time::Duration::from_millis(250);

/// The outputs of one job, after their download.
#[derive(Serialize)]
struct Fetched {
    id: JobId,
    folder: String,
    /// None if every file came straight from the running job.
    tree: Option<TreeId>,
    files: u64,
    bytes: u64,
    /// File content that travelled. Files that the folder already had do not.
    received_bytes: u64,
    /// What is missing from the outputs, and why.
    note: Option<String>,
}

impl Fetched {
    fn code(&self) -> u8 {
        if self.note.is_some() { exit::PARTIAL } else { exit::OK }
    }

    fn text(&self) -> String {
        let note =
            self.note.iter().map(|note| format!("  incomplete: {}\n", plain(note))).collect::<String>();
        format!("{}: {}\n{note}", plain(&self.folder), size_words(self.files, self.bytes))
    }
}

/// `starling get ID [DIR]`
pub async fn get(ctx: &CommandContext, args: GetArgs) -> CommandResult {
    if args.unsynced {
        return Box::pin(unsynced::get(ctx, args)).await;
    }
    let job = match args.from_checkpoint {
        // A checkpoint's name holds only within one job.
        Some(_) => ctx.client.get(&format!("/v1/jobs/{}", escape(&args.id))).await?,
        None => names::latest(ctx, &args.id).await?,
    };
    if args.checkpoint || args.from_checkpoint.is_some() {
        return get_checkpoint(ctx, job, args).await;
    }
    let folder = args.dir.unwrap_or_else(|| PathBuf::from(format!("results-{}", job.id.short())));
    let has_parts = job.array.is_some() || !job.groups.is_empty();
    if job.outputs_state() == OutputsState::InParts
        || (has_parts && !job.kept_folders().is_empty())
        || has_new_files(ctx, &job).await?
    {
        return get_parts(ctx, &job, &folder, &args.path).await;
    }
    let fetched = fetch(ctx, job, &folder, &args.path).await?;
    Ok(Reply::new(&fetched, fetched.text()).with_code(fetched.code()))
}

/// Whether a job of an array that asks for no outputs has left files.
async fn has_new_files(ctx: &CommandContext, job: &JobDetails) -> Result<bool, Failure> {
    if job.array.is_none() {
        return Ok(false);
    }
    let (parts, _) = parts(ctx, job).await?;
    Ok(parts.iter().any(|(_, part)| part.outputs_state() != OutputsState::NotKept))
}

fn not_found(code: &str, message: String, hint: &str) -> Failure {
    ClientFailure::Api(404, ErrorBody { code: code.into(), message, hint: hint.into(), details: Vec::new() })
        .into()
}

fn checkpoints(job: &JobDetails) -> Option<&CheckpointsDocument> {
    job.files.as_ref()?.checkpoints.as_ref()
}

fn is_copied(kept: &KeptCheckpoint) -> bool {
    kept.stored.copies.iter().any(|copy| copy.confirmed || copy.problem.is_some())
}

/// The checkpoints that can be downloaded, newest first.
fn readable_checkpoints(job: &JobDetails) -> impl Iterator<Item = &KeptCheckpoint> {
    checkpoints(job).into_iter().flat_map(|all| &all.kept).filter(|kept| is_copied(kept))
}

/// Whether a checkpoint is about to arrive that is newer than those that can be downloaded.
fn is_saving(job: &JobDetails) -> bool {
    let may_arrive = job.done && !job.is_incomplete();
    checkpoints(job).is_some_and(|all| all.saving || (may_arrive && !all.kept.first().is_none_or(is_copied)))
}

/// Reads the job again for as long as something of it `is_coming`, within a bound.
async fn await_files(
    ctx: &CommandContext,
    mut job: JobDetails,
    is_coming: impl Fn(&JobDetails) -> bool,
) -> Result<JobDetails, Failure> {
    for round in 0..SAVING_ROUNDS {
        if !is_coming(&job) {
            break;
        }
        if round == 4 {
            say!("waiting for the last files of job {} to be stored", job.id.short());
        }
        tokio::time::sleep(SAVING_PAUSE).await;
        job = ctx.client.get(&format!("/v1/jobs/{}", job.id)).await?;
    }
    Ok(job)
}

/// `starling get ID --checkpoint`
async fn get_checkpoint(ctx: &CommandContext, job: JobDetails, args: GetArgs) -> CommandResult {
    let id = job.id.short();
    let job = await_files(ctx, job, is_saving).await?;
    let is_wanted =
        |kept: &&KeptCheckpoint| args.from_checkpoint.as_ref().is_none_or(|name| *name == kept.name);
    let Some(mut kept) = readable_checkpoints(&job).find(is_wanted) else {
        let names: Vec<&str> = readable_checkpoints(&job).map(|kept| kept.name.as_str()).collect();
        let (which, hint) = if !names.is_empty() {
            (" of that name", format!("it has {}", names.join(", ")))
        } else if checkpoints(&job).is_some() {
            (
                "",
                format!(
                    "no finished save was found in its checkpoint folder; see `starling job show {id}` and `starling logs {id}`"
                ),
            )
        } else {
            ("", "a job needs `--checkpoint FOLDER` or `--checkpoint auto`, and must have saved there; in an array or a job with groups, name one job, as ID.INDEX or ID.GROUP".into())
        };
        return Err(not_found("no_checkpoint", format!("job {id} has no stored checkpoint{which}"), &hint));
    };
    let folder = args.dir.unwrap_or_else(|| PathBuf::from(format!("checkpoint-{id}")));
    warn_if_not_empty(&folder);
    let mut download = Download::new(job.id, &folder, &args.path);
    if let Err(failure) = download.add(ctx, LayerDocument::whole(kept.stored.tree)).await {
        // A checkpoint that never became durable may have gone with its cluster. Parts of two checkpoints must not be
        // mixed.
        let is_gone = matches!(failure.code(), exit::NOT_FOUND | exit::UNREACHABLE) && !kept.stored.durable;
        let is_clean = std::fs::read_dir(&folder).map_or(true, |mut entries| entries.next().is_none());
        if !is_gone || !is_clean {
            return Err(failure);
        }
        let earlier = readable_checkpoints(&job).filter(is_wanted).find(|kept| kept.stored.durable);
        let Some(earlier) = earlier else { return Err(failure) };
        download.problems.push(format!("the newer checkpoint {} cannot be read", kept.name));
        kept = earlier;
        download.add(ctx, LayerDocument::whole(kept.stored.tree)).await?;
    }
    if args.from_checkpoint.is_none() {
        download.problems.extend(job.result_problem.clone());
        download.problems.extend(is_saving(&job).then(|| "a newer checkpoint is still being stored".into()));
    }
    let fetched = download.finish()?;
    let mut document = json!(fetched);
    document["checkpoint"] = json!(kept.name);
    Ok(Reply::new(&document, format!("checkpoint {} in {}", plain(&kept.name), fetched.text()))
        .with_code(fetched.code()))
}

/// Downloads the outputs of one job.
async fn fetch(
    ctx: &CommandContext,
    job: JobDetails,
    folder: &Path,
    paths: &[PathBuf],
) -> Result<Fetched, Failure> {
    // Whether a result is complete is known only when it is stored, so that is awaited unless something holds it up.
    let is_coming = |job: &JobDetails| {
        let Some(files) = job.files.as_ref().filter(|files| job.done && files.outputs_problem.is_none())
        else {
            // A job that is being cancelled, such as a shell that was just left, is about to have a result.
            return !job.done && job.cancelled_by.is_some() && paths.is_empty();
        };
        let last = job.attempts.last().map(|attempt| attempt.epoch);
        is_saving(job)
            || (files.outputs_state == OutputsState::Copying
                && files.outputs.as_ref().is_none_or(|stored| !stored.durable || stored.epoch < last))
    };
    let job = await_files(ctx, job, is_coming).await?;
    let mut download = Download::new(job.id, folder, paths);
    let result = match ctx.client.get(&format!("/v1/jobs/{}/result", job.id)).await {
        Err(ClientFailure::Api(_, error)) if error.code == "no_route" => ResultDocument::default(),
        answer => answer?,
    };
    let mut layers = result.layers;
    // Kept folders (those that the job names as its checkpoint) that are not among the outputs are read from the last
    // checkpoint, if nothing else is there to get.
    let has_ended_with_kept_folders = job.done && !job.kept_folders().is_empty();
    let saved = if has_ended_with_kept_folders { readable_checkpoints(&job).next() } else { None };
    if !job.done && !paths.is_empty() {
        add_unfinished(ctx, &job, paths, &mut download).await?;
    } else if layers.is_empty() || !job.done || !result.collected {
        // If there is nothing to download, this request says why. It is also all that an older peer knows.
        match ctx.client.get(&format!("/v1/jobs/{}/outputs?limit=1", job.id)).await.map_err(older_peer) {
            Ok(OutputList { tree, .. }) if layers.is_empty() => layers.push(LayerDocument::whole(tree)),
            Ok(_) => {}
            Err(ClientFailure::Api(404, _)) if job.is_incomplete() || saved.is_some() => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    let has_outputs = !layers.is_empty();
    let mut unreachable = None;
    for layer in layers.into_iter().rev() {
        match download.add(ctx, layer).await {
            Err(failure) if matches!(failure.code(), exit::NOT_FOUND | exit::UNREACHABLE) => {
                download.problems.push(format!("some files could not be read: {failure}"));
                unreachable = Some(failure);
            }
            added => added?,
        }
    }
    let mut rest = download.missing();
    rest.retain(|path| job.kept_folders().iter().any(|kept| Path::new(path).starts_with(kept)));
    if let Some(saved) = saved
        && (!has_outputs || !rest.is_empty())
    {
        say!(
            "starling: reading the kept folders of job {} from its checkpoint {}",
            job.id.short(),
            plain(&saved.name)
        );
        let mut layer = LayerDocument::whole(saved.stored.tree);
        layer.only = if has_outputs { rest } else { job.kept_folders().to_vec() };
        download.add(ctx, layer).await?;
    }
    let outputs_note = job.files.as_ref().and_then(|files| files.outputs_note.as_ref());
    let mut problem = job.result_problem.clone();
    if job.done {
        problem = problem.or(result.problem);
        if job.result.is_none() {
            problem = problem.or(outputs_note.cloned());
        }
    }
    match (download.is_empty(), unreachable, &problem) {
        (true, _, Some(why)) => {
            let message = format!("job {} has no outputs to download: {why}", job.id.short());
            return Err(not_found(
                exit::INCOMPLETE_RESULT,
                message,
                "`starling job` with its id shows what became of them",
            ));
        }
        (true, Some(failure), None) => return Err(failure),
        _ => download.problems.extend(problem),
    }
    // Beside new files, the kept folders come from the last checkpoint.
    let has_last_state = has_outputs && !job.spec.as_ref().is_some_and(new_files::are_kept);
    if has_last_state && job.done && job.state != JobState::Succeeded && !job.kept_folders().is_empty() {
        let id = job.id.short();
        let folders = plain(&job.kept_folders().join(", "));
        let other =
            saved.map(|_| format!("; `starling get {id} --checkpoint` downloads its last checkpoint"));
        say!(
            "starling: warning: job {id} did not succeed, so {folders} may hold an unfinished save{}",
            other.unwrap_or_default()
        );
    }
    if job.is_incomplete() && job.attempts.iter().any(unsynced::was_lost) {
        say!(
            "starling: if a lost attempt's machine has restarted, `starling get {} --unsynced` fetches what is left there",
            job.id.short()
        );
    }
    let mut remarks = result.remarks;
    // Beside complete outputs, their note is only a remark.
    let is_complete = job.done && has_outputs && download.problems.is_empty();
    if is_complete
        && let Some(note) = outputs_note
        && !remarks.contains(note)
    {
        remarks.push(note.clone());
    }
    for remark in &remarks {
        say!("starling: warning: {}", plain(remark));
    }
    download.finish()
}

/// Adds the paths as they are in the running attempt's folder or, failing that, in the job's newest checkpoint.
async fn add_unfinished(
    ctx: &CommandContext,
    job: &JobDetails,
    paths: &[PathBuf],
    download: &mut Download<'_>,
) -> Result<(), Failure> {
    let id = job.id.short();
    let names: Option<Vec<&str>> =
        paths.iter().map(|path| path.to_str().filter(|name| !name.is_empty())).collect();
    if let Some(names) = names
        && job.state == JobState::Running
    {
        // Both requests go to one peer, because only the peer that requested the copy of the files knows of it.
        let live = async {
            let one = CommandContext { client: ctx.client.pinned().await?, ..ctx.clone() };
            let body = submit::payload(json!({ "paths": names }).to_string().into_bytes());
            let tree: Tree =
                one.client.send(Method::POST, &format!("/v1/jobs/{}/live-files", job.id), body).await?;
            download.add(&one, LayerDocument::whole(tree.id)).await
        };
        let fetched = match live.await {
            // The peer cannot see the folder, or the files are too large to copy there first.
            Err(first) if matches!(first.code(), exit::REFUSED | exit::UNKNOWN) => {
                download.add_running(ctx, &names).await.map_err(|second| format!("{first}; {second}"))
            }
            copied => copied.map_err(|failure| failure.to_string()),
        };
        match fetched {
            Ok(()) => say!("starling: job {id} is running, so a file that it is writing may be unfinished"),
            Err(why) => say!("starling: warning: cannot read the folder of job {id}: {}", plain(&why)),
        }
    }
    let missing = download.missing();
    if missing.is_empty() {
        return Ok(());
    }
    let Some(kept) = readable_checkpoints(job).next() else {
        say!(
            "starling: job {id} has not ended and has no checkpoint; using the outputs of its earlier attempts"
        );
        return Ok(());
    };
    let age = brief(wall_now().0.saturating_sub(kept.taken_at_ms));
    say!("starling: job {id} has not ended; using its checkpoint {}, taken {age} ago", plain(&kept.name));
    let mut layer = LayerDocument::whole(kept.stored.tree);
    layer.only = missing;
    download.add(ctx, layer).await
}

/// The jobs of an array by index, or the groups of a job by name, and how many of them could not be listed.
async fn parts(
    ctx: &CommandContext,
    job: &JobDetails,
) -> Result<(Vec<(String, JobDetails)>, usize), Failure> {
    let mut parts = Vec::new();
    for group in &job.groups {
        match ctx.client.get(&format!("/v1/jobs/{}", group.id)).await {
            Ok(part) => parts.push((group.name.clone(), part)),
            Err(ClientFailure::Api(404, _)) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    if job.array.is_some() {
        let list: JobDetailsList =
            ctx.client.get(&format!("/v1/jobs?array={}&limit={ARRAY_JOBS_MAX}", job.id)).await?;
        let indexed = list.jobs.into_iter().filter_map(|part| Some((part.array_of.as_ref()?.index, part)));
        let by_index: std::collections::BTreeMap<u32, JobDetails> = indexed.compact_collect();
        parts.extend(by_index.into_iter().map(|(index, part)| (index.to_string(), part)));
    }
    let all = job.array.as_ref().map_or(job.groups.len(), |array| array.size as usize);
    let unlisted = all.saturating_sub(parts.len());
    Ok((parts, unlisted))
}

/// Downloads the outputs of each job into a folder of its own, and goes on past jobs that have none.
async fn get_parts(
    ctx: &CommandContext,
    job: &JobDetails,
    folder: &Path,
    paths: &[PathBuf],
) -> CommandResult {
    let (parts, unlisted) = parts(ctx, job).await?;
    let mut entries = Vec::new();
    let mut fetched = 0;
    let mut complete = unlisted == 0;
    let mut worst = exit::NOT_FOUND;
    for (name, part) in &parts {
        // The name comes from the peer, and becomes a path here.
        if !words::name(name) {
            let text = format!("{name:?} is not the name of a group");
            return Err(ClientFailure::Protocol(ctx.client.target().clone(), text).into());
        }
        let latest = async {
            fetch(ctx, names::latest(ctx, &part.id.to_string()).await?, &folder.join(name), paths).await
        };
        match latest.await {
            Ok(done) => {
                say!("{}", done.text().trim_end());
                fetched += 1;
                complete = complete && done.note.is_none();
                entries.push(json!(done));
            }
            Err(failure)
                if matches!(
                    failure.code(),
                    exit::NOT_FOUND | exit::REFUSED | exit::UNREACHABLE | exit::PARTIAL
                ) =>
            {
                let error: ErrorBody = failure.document().error;
                say!("{name}: {}", plain(&error.message));
                // Groups have different tasks, and some have nothing to write.
                let is_empty_group = !job.groups.is_empty()
                    && job.state == starling_model::JobState::Succeeded
                    && part.outputs_state() == OutputsState::Empty
                    && !part.is_incomplete();
                // A job that asks for no outputs need not write any.
                let wrote_nothing = part.done
                    && part.outputs_state() == OutputsState::NotKept
                    && job.kept_folders().is_empty();
                complete &= (is_empty_group || wrote_nothing) && failure.code() == exit::NOT_FOUND;
                worst = worst.max(failure.code());
                entries.push(json!({ "id": part.id, "error": error }));
            }
            Err(failure) => return Err(failure),
        }
    }
    let shown = folder.display().to_string();
    let mut text =
        format!("{}: the outputs of {fetched} of {} jobs\n", plain(&shown), parts.len() + unlisted);
    if unlisted > 0 {
        text += &format!(
            "{unlisted} jobs were not started or have been deleted, or their records cannot be reached\n"
        );
    }
    for remark in &job.result_remarks {
        say!("starling: warning: {}", plain(remark));
    }
    let code = match (complete, fetched) {
        (true, 0) if !parts.is_empty() => worst,
        (true, _) => exit::OK,
        (false, 0) if job.done => worst,
        (false, 0) => exit::REFUSED,
        (false, _) => exit::PARTIAL,
    };
    let document = json!({ "id": job.id, "folder": shown, "jobs": entries, "unlisted": unlisted });
    Ok(Reply::new(&document, text).with_code(code))
}
