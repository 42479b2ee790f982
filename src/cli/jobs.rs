//! The commands that list, inspect and wait for jobs: `jobs`, `job` and `wait`.

use std::time::Duration;

use axum::http::Method;
use serde_json::json;
use starling_base::PeerName;
use starling_client::client::{ClientFailure, escape};
use starling_client::documents::*;
use starling_client::limits::CLAIMS_MAX;
use starling_host::say;
use starling_model::spec_input::split_setup;
use starling_model::staging::Staging;
use starling_model::{JobState, Outcome};
use tokio::time::Instant;

use super::args::{JobsArgs, WaitArgs};
use super::output::{Table, brief, count, fit, incomplete, plain};
use super::submit::code_of;
use super::{Asking, CommandResult, Failure, Reply, exit};

/// One long poll; the peer answers within it.
const POLL_SECS: u64 = 30;
/// The poll for a job that may yet fail to start or be slow to copy its outputs, so that this is reported soon.
const SHORT_POLL_SECS: u64 = 5;
/// The exit code of an attempt whose `setup` failed.
const SETUP_FAILED: i32 = 100;

/// `starling jobs`
pub async fn list(asking: &Asking, args: JobsArgs) -> CommandResult {
    if let Some(cluster) = &args.at {
        return queue(asking, cluster, args.limit).await;
    }
    let mut path = format!("/v1/jobs?limit={}", args.limit);
    let (since, until) = (moment(&args.since), moment(&args.until));
    let cluster = args.cluster.as_ref().map(ToString::to_string);
    let user = match args.mine {
        true => Some(asking.client.get::<starling_client::documents::WhoAmI>("/v1/whoami").await?.name),
        false => args.user.clone(),
    };
    let asked = [
        ("user", &user),
        ("name", &args.name),
        ("cluster", &cluster),
        ("tenant", &args.tenant),
        ("state", &args.states),
        ("since", &since),
        ("until", &until),
        ("before", &args.before),
        ("array", &args.array),
    ];
    for (name, value) in asked {
        if let Some(value) = value {
            path.push_str(&format!("&{name}={}", escape(value)));
        }
    }
    let list: JobList = asking.client.get(&path).await?;
    let style = asking.style;
    let headings =
        ["ID", "NAME", "STATE", "TENANT", "CLUSTER", "GPUS", "MODEL", "ATTEMPT", "RUNTIME", "AGE", "REASON"];
    let mut table = Table::new(style, &headings);
    let now = wall_now().0;
    for job in &list.jobs {
        table.row([
            job.id.short(),
            fit(&job.name, 32),
            style.state(job.state.as_str()) + if job.no_majority && !job.done { "?" } else { "" },
            fit(&job.tenant, 16),
            last_cluster(job),
            job.gpu_amount().to_string(),
            fit(&gpu_model(job), 20),
            job.epoch.to_string(),
            run_time(job, now).map_or_else(|| "-".into(), brief),
            brief(now.saturating_sub(job.submitted_at_ms)),
            fit(&job.summary(), 60),
        ]);
    }
    let mut text = if list.jobs.is_empty() { "no jobs\n".to_owned() } else { table.render() };
    if list.truncated {
        let next = list.next.as_deref().map_or_else(String::new, |next| {
            format!(", or show the next page with --before {}", plain(next))
        });
        text.push_str(&format!("there are more jobs: raise --limit{next}\n"));
    }
    if !list.unanswered.is_empty() {
        text.push_str(&format!("{}\n", incomplete(&list.unanswered)));
    }
    let code = if args.complete && !list.unanswered.is_empty() { exit::PARTIAL } else { exit::OK };
    Ok(Reply::new(&list, text).with_code(code))
}

/// `starling queue --at CLUSTER`
async fn queue(asking: &Asking, cluster: &PeerName, limit: usize) -> CommandResult {
    let limit = limit.clamp(1, CLAIMS_MAX);
    let uri = format!("/v1/clusters/{cluster}/queue?limit={limit}");
    let queue: QueueDocument = asking.client.get(&uri).await?;
    let mut table = Table::new(
        asking.style,
        &["POSITION", "ID", "GPUS", "PRIORITY", "COORDINATOR", "WAITED", "STARTS IN", "REASON"],
    );
    for c in queue.claims.iter().take(limit) {
        table.row([
            c.place.to_string(),
            c.job.short(),
            starling_model::gpu_share::amount(c.gpus, c.gpu_share).to_string(),
            c.priority.to_string(),
            plain(c.owner.as_str()),
            brief(c.waited_ms),
            c.starts_in_ms.map_or_else(|| "-".into(), brief),
            if c.why.is_empty() { "-".into() } else { plain(&c.why) },
        ]);
    }
    let shown = queue.claims.len().min(limit) as u64;
    let more = queue.total.unwrap_or(queue.claims.len() as u64).saturating_sub(shown);
    let mut text =
        if queue.claims.is_empty() { format!("no jobs are queued at {cluster}\n") } else { table.render() };
    if more > 0 {
        let raise = if limit < CLAIMS_MAX { ": raise --limit" } else { "" };
        text.push_str(&format!("and {more} more{raise}\n"));
    }
    Ok(Reply::new(&queue, text))
}

/// A length of time means so long ago; whether another text is a date, the peer says.
pub fn moment(text: &Option<String>) -> Option<String> {
    let text = text.as_ref()?;
    let ago = text.parse::<starling_base::Span>().ok();
    Some(ago.map_or_else(|| text.clone(), |ago| wall_now().0.saturating_sub(ago.as_millis()).to_string()))
}

/// The GPU models that the job accepts.
fn gpu_model(job: &JobDocument) -> String {
    match (job.gpus, job.gpu.is_empty()) {
        (0, _) => "-".into(),
        (_, true) => "any".into(),
        (_, false) => job.gpu.join(","),
    }
}

/// How long all of the job's attempts have run, in milliseconds; none if none has started.
fn run_time(job: &JobDocument, now: u64) -> Option<u64> {
    let ran = |a: &AttemptDocument| Some(a.ended_at_ms.unwrap_or(now).saturating_sub(a.started_at_ms?));
    job.attempts.iter().filter_map(ran).reduce(u64::saturating_add)
}

fn last_cluster(job: &JobDocument) -> String {
    let last = job.attempts.last().map(|a| &a.cluster);
    job.cluster.as_ref().or(last).map_or_else(|| "-".into(), ToString::to_string)
}

/// `starling job ID`
pub async fn show(asking: &Asking, id: &str) -> CommandResult {
    let job: JobDocument = asking.client.get(&format!("/v1/jobs/{}", escape(id))).await?;
    let usage = super::samples::fetch(asking, &job).await;
    let more = usage.as_ref().map(|usage| super::samples::text(asking.style, usage)).unwrap_or_default();
    Ok(Reply::new(&super::samples::SampledJob { job: &job, usage }, job_text(asking, &job) + &more))
}

fn job_text(asking: &Asking, job: &JobDocument) -> String {
    let style = asking.style;
    let now = wall_now().0;
    let age = |at: u64| format!("{} ago", brief(now.saturating_sub(at)));
    let homes: Vec<&str> = job.homes.iter().map(|h| h.as_str()).collect();
    let mut rows = vec![
        ("id", job.id.to_string()),
        ("name", plain(&job.name)),
        ("tenant", plain(&job.tenant)),
        ("user", job.submitted_by.as_deref().map_or_else(|| "-".into(), plain)),
        ("state", format!("{}: {}", style.state(job.state.as_str()), plain(&job.summary()))),
        (
            "needs",
            format!(
                "{}, {} {}",
                count(job.nodes, "node"),
                count(job.gpu_amount(), "GPU"),
                plain(&job.gpu.join(" or "))
            ),
        ),
        ("submitted", age(job.submitted_at_ms)),
        ("number", job.id.number().to_string()),
        ("replicas", homes.join(", ")),
    ];
    rows.extend(job.spec.as_ref().and_then(|spec| spec.pinned_image()).map(|image| ("image", plain(&image))));
    rows.extend(job.spec.as_ref().and_then(|spec| spec.requirements.replica.as_ref()).map(|of| {
        (
            "service",
            format!("{}, as its replica {} at revision {}", plain(&of.service), of.number, of.revision),
        )
    }));
    rows.extend(staging_lines(job.staging.as_ref(), now).map(|text| ("staging", text)));
    rows.extend(job.array.as_ref().map(|a| {
        let text = format!(
            "{} jobs ({}): {} in progress, {} succeeded, {} failed, {} cancelled",
            a.size, a.indices, a.under_way, a.succeeded, a.failed, a.cancelled
        );
        ("array", text)
    }));
    rows.extend(job.array_of.as_ref().map(|of| ("array", format!("job {} of {}", of.index, of.id.short()))));
    rows.extend(job.groups.iter().map(|g| {
        let at = g.cluster.as_ref().map_or("not placed yet".into(), |c| format!("at {c}"));
        let how = match (&g.outcome, g.started) {
            (Some(outcome), _) => format!(", {}", outcome_text(outcome)),
            (None, true) => ", running".into(),
            (None, false) => String::new(),
        };
        let needs = format!("{}, {}", count(g.nodes, "node"), count(g.gpus, "GPU"));
        ("group", format!("{} ({}): {needs} {at}{how}", plain(&g.name), g.id.short()))
    }));
    rows.extend(job.group_of.iter().map(|of| ("group of", of.short())));
    rows.extend(job.after.iter().map(|a| {
        let met = if a.met { "met" } else { "not met yet" };
        ("after", format!("job {} (condition: {}), {met}", a.id.short(), a.on))
    }));
    rows.extend(job.finished_at_ms.map(|at| ("finished", age(at))));
    rows.extend(job.cancelled_by.as_ref().map(|by| ("cancel", format!("requested by {}", plain(by)))));
    rows.extend(
        job.checkpoint.as_ref().map(|c| ("checkpoint", format!("{} (attempt {})", plain(&c.uri), c.epoch))),
    );
    if let Some(spec) = &job.spec {
        let start_by =
            spec.requirements.start_by.map(|by| by.time(starling_base::WallTime(job.submitted_at_ms)));
        rows.extend(start_by.map(|at| ("start by", starling_model::timestamp::to_rfc3339(at))));
        let every =
            spec.checkpoint.as_ref().and_then(|c| c.every).filter(|_| spec.requirements.checkpoint_auto);
        rows.extend(every.map(|every| ("every", format!("{every} between checkpoints (auto)"))));
    }
    if let Some(checkpoints) = job.files.as_ref().and_then(|files| files.checkpoints.as_ref()) {
        let lines = checkpoints.lines(age).into_iter().chain(checkpoints.remarks().cloned());
        rows.extend(
            lines.enumerate().map(|(n, line)| (if n == 0 { "checkpoint" } else { "" }, plain(&line))),
        );
    }
    rows.extend(job.files.iter().flat_map(file_rows));
    let mut text: String =
        rows.iter().map(|(k, v)| format!("{} {}\n", style.dim(&format!("{k:<11}")), v.trim_end())).collect();
    if !job.attempts.is_empty() {
        text.push('\n');
        text.push_str(&attempts_table(style, &job.attempts, now));
    }
    text
}

/// A job's code, outputs and stored logs, with their copies.
fn file_rows(files: &FilesDocument) -> Vec<(&'static str, String)> {
    let mut rows: Vec<_> = files.code.iter().map(|code| ("code", plain(&code.words()))).collect();
    rows.extend(files.datasets.iter().map(|used| ("data", plain(&used.words()))));
    if files.outputs_state != OutputsState::NotKept {
        rows.push(("outputs", plain(&files.outputs_words())));
    }
    rows.extend(files.outputs_problem.iter().chain(&files.outputs_note).map(|remark| ("", plain(remark))));
    rows.extend(files.notable_exports().iter().map(|export| ("export", plain(&export.words()))));
    let log =
        |log: &StoredDocument| format!("attempt {}: {}", log.epoch.unwrap_or_default(), plain(&log.words()));
    rows.extend(files.logs.iter().map(|stored| ("logs", log(stored))));
    rows
}

/// What `wait` says about the outputs of an ended job.
fn outputs_text(job: &JobDocument) -> String {
    let Some(files) = job.files.as_ref().filter(|files| files.outputs_state != OutputsState::NotKept) else {
        return String::new();
    };
    let mut text = format!("  outputs: {}\n", plain(&files.outputs_words()));
    let remarks = files.outputs_problem.iter().chain(&files.outputs_note);
    text.extend(remarks.map(|remark| format!("  {}\n", plain(remark))));
    text.extend(files.outputs_export().map(|export| format!("  {}\n", plain(&export.words()))));
    if matches!(files.outputs_state, OutputsState::Stored | OutputsState::InParts) {
        text.push_str(&format!("  download them with: starling get {}\n", job.id.short()));
    }
    text
}

/// Where to look after a job has failed; none if it has no logs.
fn failure_hint(job: &JobDocument) -> Option<String> {
    let (id, last) = (job.id.short(), job.attempts.last().and_then(|attempt| attempt.outcome.as_ref()));
    let part = match last {
        _ if job.array.is_some() => ".INDEX",
        _ if !job.groups.is_empty() => ".GROUP",
        None | Some(Outcome::NotStarted(_) | Outcome::Refused(_)) => return None,
        Some(_) => "",
    };
    let has_setup = job.spec.as_ref().is_some_and(|spec| split_setup(&spec.run).0.is_some());
    let in_setup = has_setup && last == Some(&Outcome::Exited(SETUP_FAILED));
    let how = if in_setup { " with the exit code of a failed setup" } else { "" };
    Some(format!("{id} failed{how}; see its output with: starling logs {id}{part}"))
}

/// Why a wait goes on although the job has been placed: its last attempt that ended could not be started.
fn not_started_text(job: &JobDocument) -> Option<String> {
    let last =
        job.attempts.iter().rfind(|attempt| attempt.outcome.is_some() || attempt.started_at_ms.is_some())?;
    let Some(Outcome::NotStarted(why)) = &last.outcome else { return None };
    Some(format!(
        "{} could not be started at {}, and will be retried: {}",
        job.id.short(),
        last.cluster,
        plain(why)
    ))
}

/// Runs `work`, and meanwhile prints why the job fails to start: an attempt that never started has no log that says so.
pub async fn telling_start_errors<T>(asking: &Asking, id: &str, work: impl Future<Output = T>) -> T {
    let tell = async {
        let (mut said, mut pause) = (None, Duration::from_millis(250));
        loop {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(Duration::from_secs(SHORT_POLL_SECS));
            // `work` reports a peer that cannot be reached.
            let Ok(job) = asking.client.get::<JobDocument>(&format!("/v1/jobs/{id}")).await else { continue };
            if job.done || job.state == JobState::Running {
                return std::future::pending::<T>().await;
            }
            if let Some(text) = not_started_text(&job).filter(|text| said.as_ref() != Some(text)) {
                say!("{text}");
                said = Some(text);
            }
        }
    };
    tokio::select! { biased;
        done = work => done,
        never = tell => never,
    }
}

/// Why a wait goes on although the job has ended.
fn copying_text(job: &JobDocument) -> Option<String> {
    let files = job.files.as_ref().filter(|_| job.done)?;
    let problem =
        files.outputs_problem.iter().map(|problem| format!(": {}", plain(problem))).collect::<String>();
    Some(format!("{} {} and is copying its outputs{problem}", job.id.short(), job.state.as_str()))
}

/// How far what its attempt needs has come, a line a part.
pub fn staging_lines(staging: Option<&Staging>, now: u64) -> impl Iterator<Item = String> {
    let parts = staging.into_iter().flat_map(|s| &s.parts);
    parts.map(move |part| plain(&part.words(starling_base::WallTime(now))))
}

/// Attempts, a line each.
pub fn attempts_table(style: super::output::Style, attempts: &[AttemptDocument], now: u64) -> String {
    let mut head = vec!["ATTEMPT", "CLUSTER", "STARTED", "RAN", "OUTCOME"];
    // Only some schedulers name the nodes.
    let named = attempts.iter().any(|a| a.nodes.is_some());
    head.extend(named.then_some("NODES"));
    let mut table = Table::new(style, &head);
    for attempt in attempts {
        let nodes = attempt.nodes.as_deref().map_or_else(|| "-".to_owned(), plain);
        table.row(attempt_row(attempt, now).into_iter().chain(named.then_some(nodes)));
    }
    table.render()
}

fn attempt_row(a: &AttemptDocument, now: u64) -> [String; 5] {
    let ran = a.started_at_ms.map(|from| brief(a.ended_at_ms.unwrap_or(now).saturating_sub(from)));
    let started = a.started_at_ms.map(|at| format!("{} ago", brief(now.saturating_sub(at))));
    let dash = || "-".to_owned();
    let so_far = if a.started_at_ms.is_some() { "running" } else { "starting" };
    let outcome = a.outcome.as_ref().map_or_else(|| so_far.into(), outcome_text);
    [
        a.epoch.to_string(),
        a.cluster.to_string(),
        started.unwrap_or_else(dash),
        ran.unwrap_or_else(dash),
        outcome + &plain(&a.remarks()),
    ]
}

fn outcome_text(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Exited(code) => format!("exit {code}"),
        Outcome::Signaled(signal) => format!("signal {signal}"),
        Outcome::TimedOut => "exceeded max_runtime".into(),
        Outcome::Cancelled => "cancelled".into(),
        Outcome::Stopped(why) => format!("stopped: {}", plain(why)),
        Outcome::Lost => "contact lost".into(),
        Outcome::Refused(why) => format!("returned by the cluster: {}", plain(why)),
        Outcome::NotStarted(why) => format!("not started: {}", plain(why)),
    }
}

/// `starling wait ID…`
pub async fn wait(asking: &Asking, args: WaitArgs) -> CommandResult {
    let deadline = args.timeout.map(|t| Instant::now() + t.to_std());
    let mut jobs = Vec::new();
    let mut text = String::new();
    let mut code = exit::OK;
    for id in &args.ids {
        let Some(job) = wait_one(asking, id, deadline).await? else {
            let left: Vec<&str> = args.ids.iter().skip(jobs.len()).map(String::as_str).collect();
            let waited = args.timeout.unwrap_or_default();
            text.push_str(&format!("timed out after {waited}; still waiting for {}\n", left.join(", ")));
            return Ok(Reply::new(&json!({ "jobs": jobs, "waiting": left }), text).with_code(exit::UNKNOWN));
        };
        text.push_str(&format!(
            "{} {}: {}\n",
            job.id.short(),
            asking.style.state(job.state.as_str()),
            plain(&job.reason)
        ));
        text.push_str(&outputs_text(&job));
        if let Some(hint) = failure_hint(&job).filter(|_| job.state == JobState::Failed) {
            say!("{hint}");
        }
        code = code.max(if job.outputs_state() == OutputsState::Lost || job.export_failed() {
            exit::PARTIAL
        } else {
            code_of(job.state)
        });
        jobs.push(job);
    }
    Ok(Reply::new(&json!({ "jobs": jobs, "waiting": [] }), text).with_code(code))
}

/// The job once it has ended and its outputs are durable; none when the deadline came first. A peer that goes away for a moment
/// (an upgrade) does not end the wait.
async fn wait_one(
    asking: &Asking,
    id: &str,
    deadline: Option<Instant>,
) -> Result<Option<JobDocument>, Failure> {
    let (mut id, mut misses) = (id.to_owned(), 0);
    let (mut poll_secs, mut said) = (SHORT_POLL_SECS, None);
    loop {
        let left = deadline.map(|d| d.saturating_duration_since(Instant::now()).as_millis().max(1));
        let poll_ms = left.unwrap_or(u128::MAX).min(u128::from(poll_secs) * 1_000);
        let path = format!("/v1/jobs/{}/wait?timeout={poll_ms}ms", escape(&id));
        let within = Duration::from_secs(POLL_SECS + 30);
        match asking.client.json::<WaitDocument>(Method::GET, &path, None, &[], within).await {
            Ok(answer) if answer.done => return Ok(Some(answer.job)),
            Ok(WaitDocument { job, .. }) => {
                // The whole id needs only the job's own homes.
                (id, misses) = (job.id.to_string(), 0);
                let quiet = job.state == JobState::Running && job.outputs_state() == OutputsState::NotKept;
                poll_secs = if quiet { POLL_SECS } else { SHORT_POLL_SECS };
                let news = copying_text(&job).or_else(|| not_started_text(&job));
                if let Some(text) = news.filter(|text| said.as_ref() != Some(text)) {
                    say!("{text}");
                    said = Some(text);
                }
            }
            Err(ClientFailure::Api(409, body)) if body.code == "not_made_yet" => {
                misses = 0;
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            // The start of an id that nobody has shown to be one may be a slip of the finger.
            Err(error @ ClientFailure::Api(504, _)) if misses >= 4 && id.len() < 32 => {
                return Err(error.into());
            }
            Err(error @ (ClientFailure::Unreachable(..) | ClientFailure::Broken(..))) if misses >= 20 => {
                return Err(error.into());
            }
            Err(ClientFailure::Broken(..) | ClientFailure::Api(503 | 504, _)) => {
                misses += 1;
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            Err(ClientFailure::Unreachable(..)) if misses > 0 => {
                misses += 1;
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            Err(error) => return Err(error.into()),
        }
        if deadline.is_some_and(|d| Instant::now() >= d) {
            return Ok(None);
        }
    }
}
