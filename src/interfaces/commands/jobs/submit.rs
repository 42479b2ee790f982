//! `starling submit` and `starling run`: submit a job from a file or from a command.
//!
//! Both build a [`Draft`], upload its folder, and post the job to the peer that took the upload. They then print the
//! job's id, or wait for its end.
//!
//! A failover must not create a second job. So a request that may have reached one peer is repeated at another only
//! under an idempotency key, and otherwise its outcome is reported as unknown.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use axum::http::Method;
use serde::de::DeserializeOwned;
use serde_json::json;
use starling_base::JobId;
use starling_client::client::{ClientFailure, Payload};
use starling_client::documents::{JobDocument, SubmitDocument};
use starling_client::limits::copy_allowance;
use starling_client::oidc::random_text;
use starling_model::spec::files::Tree;
use starling_model::spec_input::{parse_before_upload, with_code};
use starling_os::say;

use super::{batch, dry_run, interrupt, wait};
use crate::args::{LogsArgs, RunArgs, RunFlags, SubmitArgs, WaitArgs};
use crate::output::progress;
use crate::spec::draft::{Draft, UploadReason};
use crate::spec::run_document::document;
use crate::spec::upload::{self, PreparedJob, Uploaded, Uploader};
use crate::spec::{caller_environment, job_file, named_files, shell_script};
use crate::{CommandContext, CommandResult, Failure, Reply, exit, logs};

/// The time limit of a submission, which may wait for a majority of the job's replicas.
const SUBMIT_WITHIN: Duration = Duration::from_secs(40);

/// The hint after a submission that has no idempotency key, and whose outcome is unknown.
pub const MAY_BE_THERE: &str = "the job may have been accepted; check `starling jobs` first, because submitting again can create a duplicate unless the job has a `job_id`";

/// The notice during a slow submission with uploaded code. The client cannot tell how far the peer has come.
const COPYING: &str = "waiting for the peer to record the job and copy its code to a second cluster; the job may \
                       still run if you interrupt this, so look in `starling jobs` before you submit it again";

/// The note after a job of `run` has failed, if the user may have expected an upload.
const NO_FOLDER: &str = "starling: in case the job needs files from here: no folder was uploaded, because the command names no file in this one; `--workdir .` uploads it";

/// The flags that say how a job is submitted, and what happens afterwards.
struct SubmitOptions {
    /// The idempotency key from `--key`.
    key: Option<String>,
    dry_run: bool,
    wait: bool,
    follow: bool,
}

/// `starling submit FILE`
pub async fn submit(ctx: &CommandContext, args: SubmitArgs) -> CommandResult {
    let [file] = &args.files[..] else { return batch::submit(ctx, args).await };
    let draft = job_file::load(ctx, file, &args).await?;
    let options =
        SubmitOptions { key: args.key, dry_run: args.dry_run, wait: args.wait, follow: args.follow };
    send(ctx, draft, options).await
}

/// Submits a job, or shows what would be submitted, without waiting for it.
pub async fn submit_draft(ctx: &CommandContext, draft: Draft, dry_run: bool) -> CommandResult {
    send(ctx, draft, SubmitOptions { key: None, dry_run, wait: false, follow: false }).await
}

/// `starling run -- CMD…`
pub async fn run(ctx: &CommandContext, args: RunArgs, flags: RunFlags) -> CommandResult {
    let here = Path::new(".");
    // In an image, an absolute path is the image's own.
    let names = |command| named_files::names_a_file(command, here, args.image.is_none());
    let names_a_file = names(&args.command) || names(flags.setup.as_slice()) || names(&flags.sweep);
    run_in(ctx, args, flags, names_a_file).await
}

/// As [`run`], for a command that is known to need the current folder or not.
pub async fn run_in(
    ctx: &CommandContext,
    mut args: RunArgs,
    flags: RunFlags,
    needs_folder: bool,
) -> CommandResult {
    args.tenant = args.tenant.or(ctx.tenant.clone());
    if flags.checkpoint_every.is_some() && args.checkpoint.is_none() && args.checkpoint_to.is_none() {
        let hint = "name the folder that the program saves to, as in --checkpoint ./results";
        return Err(Failure::usage("--checkpoint-every needs --checkpoint", hint));
    }
    for note in caller_environment::notes(&args, &flags, |name| std::env::var(name).ok()) {
        say!("starling: note: {note}");
    }
    let mut document = document(&args, &flags);
    let here = Path::new(".");
    let mut folder = match args.workdir {
        Some(folder) => Some((folder, UploadReason::Named)),
        // A file that the command names is then the image's own.
        None if args.no_upload && args.image.is_some() => None,
        None => needs_folder.then(|| (here.to_owned(), UploadReason::Implicit)),
    };
    if args.no_upload
        && let Some((folder, _)) = folder.take()
    {
        document["workdir"] = json!(upload::in_place(&folder)?);
    }
    let document = crate::spec::sweep_flag::apply(document.to_string().into_bytes(), &flags.sweep)?;
    for warning in &shell_script::warnings(&document) {
        say!("starling: {warning}");
    }
    let options =
        SubmitOptions { key: args.key, dry_run: args.dry_run, wait: args.wait, follow: args.follow };
    let may_miss_folder = folder.is_none()
        && !(args.no_upload || args.image.is_some() || ctx.json)
        && here.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    let reply =
        send(ctx, Draft { folder, no_upload: args.no_upload, ..Draft::new(document) }, options).await?;
    let is_explained =
        reply.document["jobs"][0]["cause"]["code"] == starling_model::cause::Cause::ProgramHidden.code();
    if may_miss_folder && reply.code == exit::JOB_FAILED && !is_explained {
        say!("{NO_FOLDER}");
    }
    Ok(reply)
}

/// A job document as the body of a request.
pub fn payload(document: Vec<u8>) -> Payload {
    let kind = if document.first() == Some(&b'{') { "application/json" } else { "application/yaml" };
    Some((kind, document))
}

/// Posts a submission, and says so if it takes long. A job with `code` gets more time, because the peer first copies
/// that.
pub async fn post<T: DeserializeOwned>(
    ctx: &CommandContext,
    path: &str,
    body: Vec<u8>,
    key: Option<String>,
    code: Option<Tree>,
) -> Result<T, ClientFailure> {
    let request = post_quietly(ctx, path, body, key, code);
    if code.is_some() { progress::announced(COPYING, request).await } else { request.await }
}

/// As [`post`], without saying what takes long.
pub async fn post_quietly<T: DeserializeOwned>(
    ctx: &CommandContext,
    path: &str,
    body: Vec<u8>,
    key: Option<String>,
    code: Option<Tree>,
) -> Result<T, ClientFailure> {
    let mut headers: Vec<_> = key.into_iter().map(|key| ("idempotency-key", key)).collect();
    // A caller that is part of a trace, such as a pipeline or another job, gets its jobs in that trace.
    headers.extend(std::env::var("TRACEPARENT").ok().filter(|t| t.is_ascii()).map(|t| ("traceparent", t)));
    let within = code.map_or(SUBMIT_WITHIN, |code| 2 * SUBMIT_WITHIN + copy_allowance(&code));
    ctx.client.json(Method::POST, path, payload(body), &headers, within).await
}

/// Submits one job, with its upload if the mesh takes it.
pub async fn post_job(
    ctx: &CommandContext,
    job: &mut PreparedJob,
    key: Option<String>,
) -> Result<SubmitDocument, ClientFailure> {
    let code = job.upload.as_ref().map(Uploaded::code);
    match post(ctx, "/v1/jobs", job.document.clone(), key.clone(), code).await {
        Err(refusal) => post_fallback(ctx, job, key, refusal).await,
        accepted => accepted,
    }
}

/// Tries a refused job again without the optional parts that may have caused the refusal: first the variables that
/// describe its folder, and then the upload itself.
pub async fn post_fallback(
    ctx: &CommandContext,
    job: &mut PreparedJob,
    key: Option<String>,
    mut refusal: ClientFailure,
) -> Result<SubmitDocument, ClientFailure> {
    // An older peer refuses the variables that describe the folder, and a job at a size limit has no room for them.
    let may_be_origin = matches!(&refusal, ClientFailure::Api(status, error) if *status == 413 || error.code == "invalid_spec");
    if let Some(document) = job.without_origin.take()
        && may_be_origin
    {
        job.document.clone_from(&document);
        match post(ctx, "/v1/jobs", document, key.clone(), job.upload.as_ref().map(Uploaded::code)).await {
            Err(again) => refusal = again,
            accepted => return accepted,
        }
    }
    let Some(mut document) = job.fallback.take() else { return Err(refusal) };
    let ClientFailure::Api(_, error) = &refusal else { return Err(refusal) };
    let mut code = None;
    match error.code.as_str() {
        // The folder may have changed since the first try. If nothing else differs, the key still gives that job.
        "key_reused" => {
            let id = error.message.split(['(', ')']).find_map(|word| word.parse::<JobId>().ok());
            let Some(id) = id else { return Err(refusal) };
            let first: JobDocument = ctx.client.get(&format!("/v1/jobs/{id}")).await?;
            code = first.spec.and_then(|spec| spec.code().copied());
            if let Some(Ok(named)) = code.map(|code| with_code(&document, &code)) {
                document = named.into_bytes();
            }
        }
        // These refusals are tried again without the upload. A copy of the code that failed or went missing is not,
        // because the network may be the cause.
        "no_storage" | "fits_nowhere" | "too_large" => {
            if job.upload.is_some()
                && named_files::fails_without_folder(ctx, &document, Path::new(".")).await.is_some()
            {
                return Err(refusal);
            }
        }
        // An older peer does not know the key `outputs`.
        "invalid_spec" if job.upload.is_none() => {}
        _ => return Err(refusal),
    }
    let accepted: SubmitDocument = post(ctx, "/v1/jobs", document, key, code).await?;
    let had_upload = job.upload.take().is_some();
    if had_upload && accepted.existed {
        say!("starling: warning: the job with this key does not have the folder as it is now");
    } else if had_upload {
        upload::warn_not_uploaded(&error.message);
    } else if !accepted.existed {
        say!(
            "starling: warning: the script's output files stay at its cluster: {}",
            crate::plain(&error.message)
        );
    }
    Ok(accepted)
}

/// Adds what was uploaded to a reply's document.
pub fn with_upload(mut reply: Reply, upload: Option<&Uploaded>) -> Reply {
    if let Some(upload) = upload
        && let Some(document) = reply.document.as_object_mut()
    {
        document.insert("upload".into(), json!(upload));
    }
    reply
}

/// Uploads the job's folder and submits the job, both at one peer. If that peer dies, both are repeated at another, under
/// an idempotency key. A job that has no key is given one for that purpose.
async fn upload_and_post(
    ctx: &CommandContext,
    draft: Draft,
    key: Option<String>,
) -> Result<(PreparedJob, SubmitDocument), Failure> {
    let has_key = key.is_some();
    let parsed = if ctx.client.can_fail_over() { parse_before_upload(&draft.document).ok() } else { None };
    let has_job_id = parsed.as_ref().is_some_and(|parsed| parsed.key.is_some());
    let needs_generated_key = parsed.is_some() && !has_key && !has_job_id;
    let mut generated_key = if needs_generated_key { random_text() } else { None };
    // Whether a request may have reached the current peer.
    let mut sent = false;
    // Whether a request may have reached a peer that has failed since.
    let mut sent_before = false;
    let submission = ctx.at_one_peer(async |at_peer| {
        sent_before |= std::mem::take(&mut sent);
        if sent_before && !has_key && !has_job_id && generated_key.is_none() {
            return Err(Failure::Io("the job has no idempotency key, so it was not sent again".into()));
        }
        let mut job = Uploader::new(at_peer, false).keyed(has_key).ready(draft.clone()).await?;
        sent = true;
        let mut accepted = post_job(at_peer, &mut job, key.clone().or(generated_key.clone())).await;
        // An idempotency key cannot be checked on the minority side of a partition. That must not stop a job whose key
        // was only generated here, so the job is sent again without it.
        let undecided =
            matches!(&accepted, Err(ClientFailure::Api(_, error)) if error.code == "key_undecided");
        if undecided && !sent_before && generated_key.take().is_some() {
            accepted = post_job(at_peer, &mut job, None).await;
        }
        sent = !matches!(accepted, Err(ClientFailure::Unreachable(..) | ClientFailure::Untrusted(..)));
        Ok((job, accepted.map_err(upload::older_peer)?))
    });
    let failure = match submission.await {
        Ok((_, (job, accepted))) => {
            return Ok((
                job,
                SubmitDocument { existed: accepted.existed && generated_key.is_none(), ..accepted },
            ));
        }
        Err(failure) => failure,
    };
    let mut error = failure.document().error;
    if sent_before {
        error.message =
            format!("the first peer became unavailable, so the outcome is unknown: {}", error.message);
        error.code = "outcome_unknown".into();
        error.hint = "submit it again with the same key".into();
    } else if has_key || !sent || failure.code() != exit::UNKNOWN {
        return Err(failure);
    }
    if !has_key {
        error.hint = MAY_BE_THERE.into();
    }
    Err(ClientFailure::Api(504, error).into())
}

/// Submits a draft or shows it, and then waits as the options say.
async fn send(ctx: &CommandContext, draft: Draft, options: SubmitOptions) -> CommandResult {
    if options.dry_run {
        return dry_run::one(ctx, draft).await;
    }
    let (job, accepted) = upload_and_post(ctx, draft, options.key).await?;
    for warning in &accepted.warnings {
        say!("starling: warning: {}", crate::plain(warning));
    }
    let reply = if options.wait || options.follow {
        print_id_and_wait(ctx, accepted.id, options.follow).await?
    } else {
        Reply::new(&accepted, submitted_text(ctx, &accepted))
    };
    Ok(with_upload(reply, job.upload.as_ref()))
}

/// Prints the id of a job that was just submitted, and waits for it. With `follow`, it streams the logs meanwhile.
pub async fn print_id_and_wait(ctx: &CommandContext, job: JobId, follow: bool) -> CommandResult {
    let id = job.to_string();
    interrupt::explain_job(&job.short());
    // With --follow, standard output carries the job's own output.
    announce(&format!("job {id}"), (!follow && !ctx.json).then(|| format!("job {id}")));
    if follow && !ctx.json {
        let args = LogsArgs { id: id.clone(), follow: true, ..LogsArgs::default() };
        match super::waiting::beside(ctx, &id, logs::logs(ctx, args)).await {
            // An array or a job with groups has no log of its own, but can still be waited for.
            Err(failure) if failure.code() == crate::exit::NOT_FOUND => {
                say!("starling: {}", crate::plain(&failure.to_string()))
            }
            followed => drop(followed.map_err(|e| e.after(&id))?),
        }
    }
    let args = WaitArgs { ids: vec![id.clone()], timeout: None };
    let ended = wait::wait_after(ctx, args, follow && !ctx.json).await;
    ended.map_err(|e| e.after(&id))
}

/// Says what was submitted before a wait begins: on standard error, and to a script that reads standard output.
pub fn announce(text: &str, for_scripts: Option<String>) {
    say!("{text}");
    if let Some(line) = for_scripts
        && !crate::output::on_terminal()
    {
        let mut out = std::io::stdout();
        // The job exists whether or not anybody reads this.
        let _ = writeln!(out, "{line}").and_then(|()| out.flush());
    }
}

fn submitted_text(ctx: &CommandContext, accepted: &SubmitDocument) -> String {
    let head = if accepted.existed {
        format!("job {} already exists with this key\n", ctx.style.bold(&accepted.id.to_string()))
    } else {
        format!("job {} was submitted\n", ctx.style.bold(&accepted.id.to_string()))
    };
    head + &next_steps(ctx, accepted)
}

/// The commands that are useful after a submission.
pub fn next_steps(ctx: &CommandContext, accepted: &SubmitDocument) -> String {
    let hints: String = accepted.hints.iter().map(|hint| format!("  {hint}\n")).collect();
    ctx.style.dim("next:") + "\n" + &hints
}
