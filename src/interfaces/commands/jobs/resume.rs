//! `starling resume` and `starling rerun`: make a new job from an old one.
//!
//! The old id then stands for the new job, unless that is a fork, or the rerun of a job that has not failed.

mod array;
pub mod dependents;
mod flags;

use serde::de::DeserializeOwned;
use serde_json::json;
use starling_base::JobId;
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::{ErrorBody, JobDetails, ResumeRequest, SubmitDocument};
use starling_client::oidc::random_text;
use starling_model::JobState;
use starling_model::spec_input::with_changes;
use starling_os::say;

pub use self::flags::{Mode, Order, command, read, rerun_command};
use super::submit;
use crate::args::{RunArgs, RunFlags};
use crate::spec::upload::{Uploaded, Uploader};
use crate::{CommandContext, CommandResult, Failure, Reply, names, plain};

/// What one command changes in the jobs that it makes.
struct Changes<'a> {
    args: &'a RunArgs,
    request: ResumeRequest,
}

impl Changes<'_> {
    fn is_empty(&self) -> bool {
        self.request == ResumeRequest::default() && self.args.workdir.is_none()
    }
}

/// A request to the peer.
struct Call {
    /// What follows the job's id in the path.
    action: String,
    /// The job that an earlier run of the same command may have named. It is tried first, so that the peer can
    /// recognize a repeat.
    earlier: Option<JobId>,
    /// Whether the job itself is named after all, if that request asked for something else.
    falls_back: bool,
    key: Option<String>,
}

/// `starling resume ID` and `starling rerun ID`
pub async fn resume(ctx: &CommandContext, order: Order, args: RunArgs, flags: RunFlags) -> CommandResult {
    let job = find(ctx, &order).await?;
    let changes = Changes { args: &args, request: flags::request(&args, &flags, job.spec.as_ref())? };
    flags::check_command(ctx, &args, &flags, &job).await?;
    // They are sought first, because an array no longer lists its failed jobs once they are replaced.
    let cancelled = if order.dependents { dependents::await_cancelled(ctx, &job).await? } else { Vec::new() };
    let has_begun = job
        .array
        .as_ref()
        .is_some_and(|array| !job.done || array.succeeded + array.failed + array.cancelled > 0);
    let is_on_track = job.state == JobState::Succeeded || (!job.done && job.cancelled_by.is_none());
    let (id, mut reply) = if order.failed || (order.mode == Mode::Resume && has_begun) {
        (job.id, Box::pin(array::repair(ctx, &job, &order.mode, &changes)).await?)
    } else if order.dependents && is_on_track && changes.is_empty() {
        let text = format!("job {} ({}) is left as it is\n", job.id, job.state_word());
        (job.id, Reply::new(&json!({ "id": job.id, "existed": true }), text))
    } else {
        Box::pin(one(ctx, &job, &order.mode, &changes, is_on_track)).await?
    };
    if order.dependents {
        Box::pin(dependents::bring_back(ctx, cancelled, &mut reply)).await;
    } else if !matches!(order.mode, Mode::Fork(_))
        && let Some(hint) = Box::pin(dependents::hint(ctx, &job)).await
    {
        say!("starling: {hint}");
    }
    if !args.wait && !args.follow {
        return Ok(reply);
    }
    let mut ended = submit::print_id_and_wait(ctx, id, args.follow).await?;
    for key in ["resumes", "rerun_of", "forked_from", "upload", "refused", "dependents"] {
        if let Some(value) = reply.document.get(key) {
            ended.document[key] = value.clone();
        }
    }
    ended.code = ended.code.max(reply.code);
    Ok(ended)
}

/// The job from which the new one is made.
async fn find(ctx: &CommandContext, order: &Order) -> Result<JobDetails, ClientFailure> {
    let verb = match &order.mode {
        Mode::Resume => "Resume",
        Mode::Rerun => "Rerun",
        Mode::Fork(None) => return names::latest(ctx, &names::resolve(ctx, &order.id).await?).await,
        // Each job has its own names for its checkpoints.
        Mode::Fork(Some(_)) => {
            let id = names::resolve(ctx, &order.id).await?;
            return ctx.client.get(&format!("/v1/jobs/{}", escape(&id))).await;
        }
    };
    let job = names::latest_to_change(ctx, &order.id, verb).await?;
    // A name also finds a resumed job that ended before it took over any files.
    if let Some(old) = job.resumes
        && job.done
        && job.after.iter().any(|after| !after.met)
    {
        return names::latest(ctx, &old.to_string()).await;
    }
    Ok(job)
}

/// Makes one job, and returns its id. `job` is on track unless it has failed or been cancelled.
async fn one(
    ctx: &CommandContext,
    job: &JobDetails,
    mode: &Mode,
    changes: &Changes<'_>,
    is_on_track: bool,
) -> Result<(JobId, Reply), Failure> {
    // A failover must not make a second job.
    let key = if ctx.client.can_fail_over() { random_text() } else { None };
    let (call, field, relation) = match mode {
        Mode::Resume => {
            let earlier = if is_on_track { job.replaces.or(job.resumes) } else { None };
            (
                Call { action: "resume".into(), earlier, falls_back: job.done, key: None },
                "resumes",
                "continues",
            )
        }
        Mode::Rerun => {
            let earlier = if is_on_track && !job.done { job.replaces } else { None };
            (Call { action: "rerun".into(), earlier, falls_back: true, key }, "rerun_of", "reruns")
        }
        Mode::Fork(checkpoint) => {
            let action = format!("fork?checkpoint={}", escape(checkpoint.as_deref().unwrap_or("latest")));
            (Call { action, earlier: None, falls_back: false, key }, "forked_from", "is a fork of")
        }
    };
    let place = async |one: &CommandContext| place::<SubmitDocument>(one, job, changes, &call).await;
    let (_, (taken, upload)) = ctx.at_one_peer(place).await?;
    for warning in &taken.warnings {
        say!("starling: warning: {}", plain(warning));
    }
    let mut old = job.id;
    let mut text = format!("job {} was submitted; it {relation} job {}\n", taken.id, old.short());
    if let Some(earlier) = call.earlier
        && taken.id == job.id
    {
        old = earlier;
        let state = job.state_word();
        text = format!(
            "job {} ({state}) already {relation} job {}, so nothing was submitted\n",
            job.id,
            old.short()
        );
    }
    let mut reply = Reply::new(&taken, text + &submit::next_steps(ctx, &taken));
    reply.document[field] = json!(old);
    Ok((taken.id, submit::with_upload(reply, upload.as_ref())))
}

/// Uploads the new code and submits the new job, both at one peer.
async fn place<T: DeserializeOwned>(
    ctx: &CommandContext,
    job: &JobDetails,
    changes: &Changes<'_>,
    call: &Call,
) -> Result<(T, Option<Uploaded>), Failure> {
    let Changes { args, request } = changes;
    let upload_code = async || match args.workdir.as_ref().zip(job.spec.as_ref()) {
        Some((folder, spec)) => {
            // The peer names any mistake in the changes.
            let spec = with_changes(spec, &request.changes).unwrap_or_else(|_| spec.clone());
            let kept = match request.changes.get("checkpoint").and_then(|keys| keys.get("path")) {
                Some(_) => spec.options().checkpoint_paths,
                None => job.kept_folders().to_vec(),
            };
            Uploader::new(ctx, false).code_for(folder, &spec, &kept).await.map(Some)
        }
        None => Ok(None),
    };
    let mut upload = upload_code().await?;
    let mut has_waited = false;
    let mut target = call.earlier.unwrap_or(job.id);
    let mut takes_commit = true;
    loop {
        let mut changes = request.clone();
        changes.code = upload.as_ref().map(Uploaded::code);
        let git = if takes_commit { upload.as_ref().and_then(|upload| upload.git.clone()) } else { None };
        (changes.git_commit, changes.git_dirty) = git.map(|git| (git.commit, git.dirty)).unzip();
        let code = changes.code.or_else(|| job.spec.as_ref()?.code().copied());
        let path = format!("/v1/jobs/{target}/{}", call.action);
        let body = json!(changes).to_string();
        // The notice about copying code would be untrue while the peer waits for the old job.
        let (status, error) =
            match submit::post_quietly(ctx, &path, body.into_bytes(), call.key.clone(), code).await {
                Err(ClientFailure::Api(status, error)) => (status, error),
                taken => return Ok((taken?, upload)),
            };
        match error.code.as_str() {
            "conflict" | "no_such_job" if target != job.id && call.falls_back => target = job.id,
            // An older peer does not know these fields.
            "bad_request" if changes.git_commit.is_some() => takes_commit = false,
            // The loop needs no pause, because the peer delays each answer.
            "outputs_not_ready" if has_waited => {}
            "outputs_not_ready" => {
                say!("waiting, because {}", plain(&error.message));
                has_waited = true;
            }
            // An upload that no job uses is kept only for some minutes.
            "no_such_tree" if has_waited => {
                upload = upload_code().await?;
                has_waited = false;
            }
            code if code == "no_route" || error.message.contains("unknown field `changes`") => {
                let message = match code {
                    "no_route" => "this peer runs an older version, which cannot do this",
                    _ => {
                        "this peer runs an older version, whose resume changes only the code, --max-runtime, --memory and --retries"
                    }
                };
                let message = message.into();
                let hint = "upgrade it, or ask an upgraded peer with --peer".into();
                return Err(ClientFailure::Api(409, ErrorBody { message, hint, ..error }).into());
            }
            _ => return Err(ClientFailure::Api(status, error).into()),
        }
    }
}
