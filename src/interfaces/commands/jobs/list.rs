//! The commands that list and inspect jobs: `jobs` and `job`.

use std::io::Write;

use starling_base::{CompactSort, PeerName};
use starling_client::client::escape;
use starling_client::documents::*;
use starling_client::limits::CLAIMS_MAX;
use starling_model::cause::{Cause, remarks};
use starling_model::files::staging::Staging;
use starling_model::resources::gpu_share;
use starling_model::spec::Run;
use starling_model::spec::origin::GitState;
use starling_model::spec_input::split_setup;
use starling_model::{JobSpec, Outcome};

use super::sweep;
use crate::args::JobsArgs;
use crate::args::times::moment;
use crate::jobs::resume_hint;
use crate::output::{
    Table, after_state, brief, count, fit, hanging, incomplete, naming_people, plain, shell_word, shorten,
    terminal_width,
};
use crate::{CommandContext, CommandResult, Failure, Reply, exit};

/// How much of a command or script is shown. `--json` has all of it.
const COMMAND_WIDTH: usize = 300;
/// How many lines of a sweep are shown.
const SWEEP_LINES_MAX: usize = 32;

/// `starling jobs`
pub async fn list(ctx: &CommandContext, args: JobsArgs) -> CommandResult {
    if let Some(cluster) = &args.at {
        return queue(ctx, cluster, args.limit).await;
    }
    let mut path = format!("/v1/jobs?limit={}", if args.sort.is_some() { sweep::PAGE } else { args.limit });
    let since = moment(&args.since);
    let until = moment(&args.until);
    let cluster = args.cluster.as_ref().map(ToString::to_string);
    let user = if args.mine {
        Some(ctx.client.get::<starling_client::documents::WhoAmI>("/v1/whoami").await?.name)
    } else {
        args.user.as_deref().map(submitter)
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
    let mut list: JobDetailsList = ctx.client.get(&path).await?;
    let comparison = sweep::compare(ctx, &path, &mut list, &args).await?;
    let style = ctx.style;
    let now = wall_now().0;
    let mut jobs: Vec<_> = list.jobs.iter().collect();
    if args.array.is_some() {
        jobs.compact_sort_by_key(|job| job.array_of.as_ref().map(|of| of.index));
    }
    // Scripts rely on the columns that a pipe gets.
    let costs = if crate::output::on_terminal() { super::cost::columns(&jobs) } else { Vec::new() };
    let mut headings = vec![
        "ID", "NAME", "STATE", "TENANT", "USER", "CLUSTER", "GPUS", "MODEL", "ATTEMPT", "RUNTIME", "AGE",
    ];
    headings.extend(costs.iter().map(|(heading, _)| *heading).chain(["REASON"]));
    let mut table = Table::new(style, &headings)
        .optional(&["STORED", "USD", "MODEL", "TENANT", "ATTEMPT", "USER", "RUNTIME", "GPUS"])
        .one_line(&["NAME", "REASON"]);
    for (row, job) in jobs.iter().enumerate() {
        let cells = [
            job.id.short(),
            fit(&job.name, 32),
            style.state(job.state_word()) + if job.no_majority && !job.done { "?" } else { "" },
            fit(&job.tenant, 16),
            fit(&naming_people(ctx, job.submitted_by.as_deref().unwrap_or("-")), 16),
            last_cluster(job),
            job.gpu_amount().to_string(),
            fit(&gpu_model(job), 20),
            job.epoch.to_string(),
            run_time(job, now).map_or_else(|| "-".into(), brief),
            brief(now.saturating_sub(job.submitted_at_ms)),
        ];
        let costs = costs.iter().map(|(_, cells)| cells[row].clone());
        table.row(cells.into_iter().chain(costs).chain([naming_people(ctx, &job.summary())]));
    }
    crate::users::login::note_omitted_jobs(ctx).await;
    let mut text = if list.jobs.is_empty() { "no jobs\n".to_owned() } else { table.render() };
    text = comparison
        .table(ctx, |job| [last_cluster(job), run_time(job, now).map_or_else(|| "-".into(), brief)])
        .unwrap_or(text);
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
    let mut reply = Reply::new(&list, text).with_code(code);
    comparison.add_to(&mut reply.document);
    Ok(reply)
}

/// The submitter that `--user` names. A terminal shows "local user N" as "uid N", so that spelling counts too.
pub fn submitter(user: &str) -> String {
    user.strip_prefix("uid ").map_or_else(|| user.to_owned(), |uid| format!("local user {uid}"))
}

/// `starling jobs --at CLUSTER`
async fn queue(ctx: &CommandContext, cluster: &PeerName, limit: usize) -> CommandResult {
    let limit = limit.clamp(1, CLAIMS_MAX);
    let uri = format!("/v1/clusters/{cluster}/queue?limit={limit}");
    let queue: QueueDocument = ctx.client.get(&uri).await?;
    let mut table = Table::new(
        ctx.style,
        &["POSITION", "ID", "GPUS", "PRIORITY", "COORDINATOR", "WAITED", "STARTS IN", "REASON"],
    )
    .optional(&["COORDINATOR", "PRIORITY", "STARTS IN"]);
    for c in queue.claims.iter().take(limit) {
        table.row([
            c.place.to_string(),
            c.job.short(),
            gpu_share::amount(c.gpus, c.gpu_share).to_string(),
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
    job.attempts.iter().filter_map(|attempt| attempt.run_time(now)).reduce(u64::saturating_add)
}

fn last_cluster(job: &JobDocument) -> String {
    let last = job.attempts.last().map(|a| &a.cluster);
    job.cluster.as_ref().or(last).map_or_else(|| "-".into(), ToString::to_string)
}

/// `starling job show ID`
pub async fn show(ctx: &CommandContext, id: &str) -> CommandResult {
    let agreed = ctx.client.get(&format!("/v1/jobs/{}", escape(id))).await.map_err(Failure::from);
    // If no quorum answers, the last known state is printed. The failure is still returned, because it names the cause
    // and scripts rely on its exit code.
    if !ctx.json
        && agreed.as_ref().is_err_and(|failure| failure.code() == exit::UNKNOWN)
        && let Ok(job) = ctx.client.get::<JobDetails>(&crate::logs::last_known(id)).await
    {
        let _ = writeln!(std::io::stdout(), "{}", job_text(ctx, &job, None).trim_end());
    }
    let mut job: JobDetails = agreed?;
    super::cost::sum_array(ctx, &mut job).await;
    let (usage, usage_error) = match super::samples::fetch(ctx, &job).await {
        Ok(usage) => (usage, None),
        Err(error) => (None, Some(error)),
    };
    let mut more = usage.as_ref().map(|usage| super::samples::text(ctx.style, usage)).unwrap_or_default();
    if !ctx.json
        && let Some(hint) = Box::pin(super::resume::dependents::hint(ctx, &job)).await
    {
        more += &format!("\n{}", hanging("", &hint));
    }
    let why = if ctx.json { None } else { super::why::if_held_up(ctx, &job).await };
    Ok(Reply::new(
        &super::samples::SampledJob { job: &job, usage, usage_error },
        job_text(ctx, &job, why) + &more,
    ))
}

fn job_text(ctx: &CommandContext, job: &JobDetails, why: Option<WhyDetails>) -> String {
    let style = ctx.style;
    let now = wall_now().0;
    let age = |at: u64| format!("{} ago", brief(now.saturating_sub(at)));
    let homes: Vec<&str> = job.homes.iter().map(|h| h.as_str()).collect();
    let word = job.state_word();
    let summary = naming_people(ctx, &job.summary());
    let causes: Vec<_> = match &why {
        Some(why) => why.causes().collect(),
        None => job.cause.iter().collect(),
    };
    let is_brief = !causes.is_empty() && terminal_width().is_some();
    let state = if is_brief && !job.no_majority && (!job.done || job.summary() == job.reason) {
        word.to_owned()
    } else if job.is_paused() && job.summary() == job.reason {
        // The reason already begins with the state, "paused".
        summary
    } else {
        format!("{word}: {}", after_state(word, &summary))
    };
    let (nodes, gpus) = match &job.groups[..] {
        [] => (u64::from(job.nodes), job.gpu_amount()),
        groups => {
            (groups.iter().map(|g| u64::from(g.nodes)).sum(), groups.iter().map(|g| g.gpus as f64).sum())
        }
    };
    // The models are those of one group only.
    let models = if job.groups.is_empty() { plain(&job.gpu.join(" or ")) } else { "in all".into() };
    let mut rows = vec![
        ("id", job.id.to_string()),
        ("name", plain(&job.name)),
        ("tenant", plain(&job.tenant)),
        ("user", naming_people(ctx, job.submitted_by.as_deref().unwrap_or("-"))),
        ("state", state),
    ];
    rows.extend(super::why::cause_rows(ctx, causes));
    rows.extend([
        ("needs", format!("{}, {} {models}", count(nodes, "node"), count(gpus, "GPU"))),
        ("submitted", age(job.submitted_at_ms)),
        ("number", job.id.number().to_string()),
    ]);
    rows.extend(terminal_width().is_none().then(|| ("recorded at", homes.join(", "))));
    if let Some(why) = &why
        && !is_brief
    {
        rows.push((if why.cause.is_some() { "details" } else { "why" }, plain(&why.summary)));
    }
    let options = job.options.clone().unwrap_or_default();
    if !job.groups.is_empty() && options.groups.values().any(|own| own.run.is_some() || own.image.is_some()) {
        rows.push(("command", format!("differs by group; see `starling job show {}.GROUP`", job.id.short())));
    } else {
        rows.extend(job.spec.iter().flat_map(command_rows));
    }
    rows.extend(sweep_rows(job));
    rows.extend(
        job.spec
            .as_ref()
            .and_then(GitState::of)
            .map(|git| ("commit", git.commit + if git.dirty { ", with uncommitted changes" } else { "" })),
    );
    rows.extend(options.connect.iter().map(|(entry, to)| ("connect", plain(&format!("{entry} to {to}")))));
    rows.extend(job.resumes.map(|earlier| ("resumes", format!("job {}", earlier.short()))));
    rows.extend(job.resumed_as.map(|next| ("resumed as", format!("job {}", next.short()))));
    rows.extend(job.rerun_of.map(|earlier| ("rerun of", format!("job {}", earlier.short()))));
    rows.extend(job.forked_from.zip(job.forked_at.as_deref()).map(|(parent, checkpoint)| {
        ("forked from", format!("job {} at its checkpoint {}", parent.short(), plain(checkpoint)))
    }));
    let forks: Vec<String> = job.forks.iter().map(|fork| fork.short()).collect();
    rows.extend((!forks.is_empty()).then(|| ("forks", forks.join(", "))));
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
    // A fork takes its checkpoint through a dependency, which its user has not asked for.
    rows.extend(job.after.iter().filter(|a| Some(a.id) != job.forked_from).map(|a| {
        let met = if a.met { "met" } else { "not met yet" };
        ("after", format!("job {} (condition: {}), {met}", a.id.short(), a.on))
    }));
    if job.array.is_some()
        && let Some(options) = &job.options
    {
        let arrays = options.after_each.iter().map(|array| array.id().short());
        rows.extend(arrays.map(|id| ("after", format!("array {id}, index by index"))));
    }
    rows.extend(job.time_limit_words(now, brief).map(|limit| ("time limit", limit)));
    let start = job.start_after_ms.map(starling_base::WallTime);
    rows.extend(start.map(|at| ("start after", starling_model::timestamp::to_rfc3339(at))));
    rows.extend(job.finished_at_ms.map(|at| ("finished", age(at))));
    rows.extend(super::cost::rows(job));
    rows.extend(job.queuing_words().map(|words| ("queuing", words)));
    rows.extend(job.expiry_words().map(|expiry| ("expires", expiry)));
    if let Some(by) = &job.cancelled_by
        && remarks::canceller(&job.reason).is_none()
    {
        rows.push(("cancel", format!("requested by {}", naming_people(ctx, by))));
    }
    rows.extend(
        job.checkpoint.as_ref().map(|c| ("checkpoint", format!("{} (attempt {})", plain(&c.uri), c.epoch))),
    );
    if let Some(spec) = &job.spec {
        let start_by =
            spec.requirements.start_by.map(|by| by.time(starling_base::WallTime(job.submitted_at_ms)));
        rows.extend(start_by.map(|at| ("start by", starling_model::timestamp::to_rfc3339(at))));
        let kept = job.kept_folders();
        rows.extend((!kept.is_empty()).then(|| ("keeps", plain(&kept.join(", ")))));
        let how = if spec.requirements.checkpoint_auto { " (auto)" } else { "" };
        rows.extend(
            spec.snapshot_every()
                .map(|every| ("every", format!("{every} intended between checkpoints{how}"))),
        );
    }
    if let Some(checkpoints) = job.files.as_ref().and_then(|files| files.checkpoints.as_ref()) {
        let lines = checkpoints.lines(age).into_iter().chain(checkpoints.remarks().cloned());
        rows.extend(
            lines.enumerate().map(|(n, line)| (if n == 0 { "checkpoint" } else { "" }, plain(&line))),
        );
    }
    rows.extend(job.files.iter().flat_map(file_rows));
    let inputs = job.options.iter().flat_map(|options| &options.inputs);
    rows.extend(inputs.map(|(entry, input)| ("input", plain(&format!("{entry} is {input}")))));
    rows.extend(unsaid_problem(job).map(|why| ("incomplete", why)));
    rows.extend(unsaid_remarks(job).map(|remark| ("warning", remark)));
    rows.extend(lost_outputs_remedy(job).or_else(|| resume_hint::hint(job)).map(|hint| ("next", hint)));
    let mut text = String::new();
    for (key, value) in &rows {
        let line = hanging(&format!("{} ", style.dim(&format!("{key:<11}"))), value.trim_end());
        // The colour comes last, because a coloured text is not wrapped.
        text += &if *key == "state" { line.replacen(word, &style.state(word), 1) } else { line };
    }
    if !job.attempts.is_empty() {
        text.push('\n');
        text.push_str(&attempts_table(style, job, 0, now));
    }
    text
}

/// A sweep as its job file has it, or a trial's own parameters.
fn sweep_rows(job: &JobDetails) -> Vec<(&'static str, String)> {
    let sweep = job.options.as_ref().and_then(|options| options.sweep.as_ref());
    let mut lines = sweep.map(starling_model::spec_input::sweep_lines).unwrap_or_default();
    if lines.len() > SWEEP_LINES_MAX {
        let more = lines.len() - SWEEP_LINES_MAX;
        lines.truncate(SWEEP_LINES_MAX);
        lines.push(format!("and {more} more"));
    }
    lines.extend(job.parameters.iter().map(|(name, value)| format!("{name}={}", shell_word(value))));
    let mut title = if sweep.is_some() { "sweep" } else { "parameters" };
    lines.iter().map(|line| (std::mem::take(&mut title), shorten(line, Some(COMMAND_WIDTH)))).collect()
}

/// A job's setup script and its command, each on one line.
fn command_rows(spec: &JobSpec) -> Vec<(&'static str, String)> {
    let one_line = |script: &str| script.trim().replace('\n', "\\n").replace('\t', " ");
    let (setup, run) = split_setup(&spec.run);
    let command = match run {
        Run::Script(script) => one_line(&script),
        Run::Argv(words) => {
            words.iter().map(|word| shell_word(&one_line(word))).collect::<Vec<_>>().join(" ")
        }
        Run::Image => "the image's entry point".into(),
    };
    let rows = setup.map(|script| ("setup", one_line(script))).into_iter().chain([("command", command)]);
    rows.map(|(title, text)| (title, shorten(&text, Some(COMMAND_WIDTH)))).collect()
}

/// Why a job's result is incomplete, unless the note on its outputs says that already.
pub fn unsaid_problem(job: &JobDetails) -> Option<String> {
    let note = job.files.as_ref().and_then(|files| files.outputs_note.as_deref()).unwrap_or_default();
    job.result_problem.as_deref().filter(|why| !note.contains(why)).map(plain)
}

/// The warnings about a job's result that the note on its outputs does not have.
pub fn unsaid_remarks(job: &JobDetails) -> impl Iterator<Item = String> {
    let note = job.files.as_ref().and_then(|files| files.outputs_note.as_deref()).unwrap_or_default();
    job.result_remarks.iter().filter(move |remark| !note.contains(*remark)).map(|remark| plain(remark))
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

/// The progress of staging what a job's attempt needs, with one line for each part.
pub fn staging_lines(staging: Option<&Staging>, now: u64) -> impl Iterator<Item = String> {
    let parts = staging.into_iter().flat_map(|s| &s.parts);
    parts.map(move |part| plain(&part.words(starling_base::WallTime(now))))
}

/// A job's attempts from this position on, a line each.
pub fn attempts_table(style: crate::output::Style, job: &JobDetails, from: usize, now: u64) -> String {
    let attempts = &job.attempts[from..];
    let mut head = vec!["ATTEMPT", "CLUSTER", "STARTED", "RAN", "OUTCOME"];
    // Only some schedulers name the nodes.
    let named = attempts.iter().any(|a| a.nodes.is_some());
    head.extend(named.then_some("NODES"));
    let mut table = Table::new(style, &head).optional(&["STARTED"]);
    for attempt in attempts {
        let nodes = attempt.nodes.as_deref().map_or_else(|| "-".to_owned(), plain);
        table.row(attempt_row(attempt, job.is_paused(), now).into_iter().chain(named.then_some(nodes)));
    }
    table.render()
}

fn attempt_row(a: &AttemptDocument, is_paused: bool, now: u64) -> [String; 5] {
    let ran = a.run_time(now).map(brief);
    let started = a.started_at_ms.map(|at| format!("{} ago", brief(now.saturating_sub(at))));
    let dash = || "-".to_owned();
    let so_far = if is_paused {
        "paused or lost"
    } else if a.started_at_ms.is_some() {
        "running"
    } else {
        "starting"
    };
    let outcome = a.outcome.as_ref().map_or_else(|| so_far.into(), outcome_text);
    let mut remarks = a.remarks();
    // Beside an outcome, a note on how the attempt began would read as its consequence.
    let is_past = a.outcome.is_some() && terminal_width().is_some();
    if let Some(note) = a.note.as_deref()
        && is_past
    {
        remarks = remarks.replacen(note, &remarks::beside_outcome(note), 1);
    }
    [
        a.epoch.to_string(),
        a.cluster.to_string(),
        started.unwrap_or_else(dash),
        ran.unwrap_or_else(dash),
        outcome + &plain(&remarks),
    ]
}

fn outcome_text(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Exited(code) => format!("exit {code}"),
        Outcome::Signaled(signal) => format!("signal {signal}"),
        Outcome::TimedOut => "reached its time limit".into(),
        Outcome::Cancelled => "cancelled".into(),
        Outcome::Stopped(why) if Cause::of_stop(why) == Cause::Moved => plain(why),
        Outcome::Stopped(why) => format!("stopped: {}", plain(why)),
        Outcome::Lost => "contact lost".into(),
        Outcome::Refused(why) => format!("returned by the cluster: {}", plain(why)),
        Outcome::NotStarted(why) => format!("not started: {}", plain(why)),
    }
}
