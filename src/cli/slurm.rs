//! `starling slurm …`: the familiar Slurm commands, applied to the whole mesh. A cluster takes the place of a partition,
//! and a tenant takes the place of a user.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use serde_json::json;
use starling_client::client::escape;
use starling_client::documents::*;
use starling_host::say;
use starling_model::sbatch::CommandLine;
use starling_model::{JobState, Outcome, timestamp};

use super::output::{Style, Table, fit, plain};
use super::squeue_format::Format;
use super::{Asking, CommandResult, Failure, Reply, exit, names, states, submit};

/// Slurm's verbs.
#[derive(Debug, Clone, Subcommand)]
pub enum SlurmCommand {
    /// List pending and running jobs
    Squeue(SqueueArgs),
    /// List clusters and their nodes
    Sinfo(SinfoArgs),
    /// Submit an sbatch script or a job file
    Sbatch(SbatchArgs),
    /// Cancel jobs
    Scancel(ScancelArgs),
    /// List jobs, including finished ones, with their exit codes
    Sacct(SacctArgs),
}

/// `squeue`.
#[derive(Debug, Clone, Args)]
#[command(disable_help_flag = true)]
pub struct SqueueArgs {
    /// Only jobs in these states, separated by commas, or `all`; `--state` works too
    #[arg(short = 't', long, value_parser = states::parse_slurm)]
    pub states: Option<String>,
    /// Only jobs of this tenant
    #[arg(short = 'u', long)]
    pub user: Option<String>,
    /// Only these jobs: ids or names, separated by commas
    #[arg(short = 'j', long)]
    pub jobs: Option<String>,
    /// Only this cluster
    #[arg(short = 'p', long)]
    pub partition: Option<String>,
    /// Only jobs with one of these names, separated by commas
    #[arg(short = 'n', long)]
    pub name: Option<String>,
    /// Only jobs of the tenant `default`, which sbatch uses unless an account is given
    #[arg(long, conflicts_with = "user")]
    pub me: bool,
    /// Output format as in Slurm, such as "%.10i %.9P %.20j %.2t %M %R"
    #[arg(short = 'o', long)]
    pub format: Option<String>,
    /// Do not print the header
    #[arg(short = 'h', long)]
    pub noheader: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// `sinfo`.
#[derive(Debug, Clone, Args)]
#[command(disable_help_flag = true)]
pub struct SinfoArgs {
    /// Only this cluster
    #[arg(short = 'p', long)]
    pub partition: Option<String>,
    /// Print one line for each group of identical nodes (the default)
    #[arg(short = 'N', long = "Node")]
    pub node: bool,
    /// Accepted for compatibility; the output is always complete
    #[arg(short = 'l', long)]
    pub long: bool,
    /// Do not print the header
    #[arg(short = 'h', long)]
    pub noheader: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// `sbatch`.
#[derive(Debug, Clone, Args)]
pub struct SbatchArgs {
    /// sbatch's own options (--parsable, -W/--wait, --wrap COMMAND, and those of #SBATCH lines), then the file (none, or
    /// -: standard input), then the script's arguments
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS FILE ARGUMENTS")]
    pub words: Vec<String>,
}

/// `scancel`.
#[derive(Debug, Clone, Args)]
pub struct ScancelArgs {
    /// Job ids or job names
    #[arg(required_unless_present_any = ["user", "me", "name", "only"])]
    pub ids: Vec<String>,
    /// All jobs of this tenant
    #[arg(short = 'u', long)]
    pub user: Option<String>,
    /// All jobs of the tenant `default`, which sbatch uses unless an account is given
    #[arg(long, conflicts_with = "user")]
    pub me: bool,
    /// All jobs with one of these names, separated by commas
    #[arg(short = 'n', long, alias = "jobname")]
    pub name: Option<String>,
    /// Only jobs in this state: PENDING or RUNNING; `--state` works too
    #[arg(short = 't', long = "states", value_name = "STATE")]
    pub only: Option<String>,
}

/// `sacct`.
#[derive(Debug, Clone, Args)]
pub struct SacctArgs {
    /// Only these jobs: ids or names, separated by commas
    #[arg(short = 'j', long)]
    pub jobs: Option<String>,
    /// Only jobs of this tenant
    #[arg(short = 'u', long)]
    pub user: Option<String>,
    /// Only jobs in these states, separated by commas; `--state` works too
    #[arg(short = 's', long, value_parser = states::parse_slurm)]
    pub states: Option<String>,
    /// Omit jobs that ended before this time: 2026-06-01, 2026-06-01T12:00:00 (UTC) or now-2days
    #[arg(short = 'S', long)]
    pub starttime: Option<String>,
    /// Accepted for compatibility; Starling has no job steps
    #[arg(short = 'X', long)]
    pub allocations: bool,
    /// Do not print the header
    #[arg(short = 'n', long)]
    pub noheader: bool,
}

/// The tenant of jobs that name none.
const OWN: &str = "default";

/// Carries one out.
pub async fn perform(asking: &Asking, command: SlurmCommand) -> CommandResult {
    match command {
        SlurmCommand::Squeue(args) => squeue(asking, args).await,
        SlurmCommand::Sinfo(args) => sinfo(asking, args).await,
        SlurmCommand::Sbatch(args) => sbatch(asking, args).await,
        SlurmCommand::Scancel(args) => scancel(asking, args).await,
        SlurmCommand::Sacct(args) => sacct(asking, args).await,
    }
}

/// Slurm's words for a state.
pub(super) fn word(job: &JobDocument) -> (&'static str, &'static str) {
    let timed_out = job.attempts.last().is_some_and(|a| a.outcome == Some(Outcome::TimedOut));
    match job.state {
        JobState::Succeeded => ("COMPLETED", "CD"),
        JobState::Cancelled => ("CANCELLED", "CA"),
        JobState::Failed if timed_out => ("TIMEOUT", "TO"),
        JobState::Failed => ("FAILED", "F"),
        JobState::Running => ("RUNNING", "R"),
        _ => ("PENDING", "PD"),
    }
}

/// Why the job is in its state.
pub(super) fn reason(job: &JobDocument) -> String {
    plain(&job.summary())
}

/// `h:mm:ss`, with days where there are some.
pub(super) fn elapsed(ms: u64) -> String {
    let seconds = ms / 1_000;
    let (days, rest) = (seconds / 86_400, seconds % 86_400);
    let clock = format!("{}:{:02}:{:02}", rest / 3_600, rest % 3_600 / 60, rest % 60);
    if days > 0 { format!("{days}-{clock}") } else { clock }
}

pub(super) fn ran(job: &JobDocument) -> u64 {
    let last = job.attempts.last();
    let from = last.and_then(|a| a.started_at_ms);
    let until = last.and_then(|a| a.ended_at_ms).unwrap_or_else(|| wall_now().0);
    from.map_or(0, |from| until.saturating_sub(from))
}

pub(super) fn cluster(job: &JobDocument) -> String {
    let last = job.attempts.last().map(|a| &a.cluster);
    job.cluster.as_ref().or(last).map_or_else(|| "(none)".into(), ToString::to_string)
}

/// The jobs with these ids, or else every job of the tenant in these states, of which those that `wanted` accepts are
/// returned. The flag says whether every member answered.
///
/// All pages are read, as Slurm's commands have no paging. Only parameters that every version of the API knows are sent.
async fn jobs(
    asking: &Asking,
    ids: Option<&str>,
    tenant: Option<&str>,
    states: &[JobState],
    wanted: impl Fn(&JobDocument) -> bool,
) -> Result<(Vec<JobDocument>, bool), Failure> {
    let wanted = |job: &JobDocument| tenant.is_none_or(|tenant| job.tenant == tenant) && wanted(job);
    let mut found = Vec::new();
    if let Some(ids) = ids {
        for id in ids.split(',').filter(|i| !i.is_empty()) {
            let id = names::resolve(asking, id).await?;
            found.push(asking.client.get(&format!("/v1/jobs/{}", escape(&id))).await?);
        }
        found.retain(wanted);
        return Ok((found, true));
    }
    let mut path = "/v1/jobs?limit=2000".to_owned();
    path.extend(tenant.map(|tenant| format!("&tenant={}", escape(tenant))));
    if !states.is_empty() {
        path.push_str(&format!("&state={}", states.iter().map(|s| s.as_str()).collect::<Vec<_>>().join(",")));
    }
    let (mut silent, mut before) = (BTreeSet::new(), String::new());
    loop {
        let list: JobList = asking.client.get(&format!("{path}{before}")).await?;
        found.extend(list.jobs.into_iter().filter(wanted));
        silent.extend(list.unanswered.iter().map(ToString::to_string));
        let Some(next) = list.next else { break };
        before = format!("&before={}", escape(&next));
    }
    let complete = silent.is_empty();
    if !complete {
        say!("starling: {}", super::output::incomplete(silent));
    }
    let unsure = found.iter().filter(|job| job.no_majority && !job.done).count();
    if unsure > 0 {
        say!(
            "starling: {unsure} job(s) have no majority of live replicas, so their state may be out of date"
        );
    }
    Ok((found, complete))
}

const UNFINISHED: [JobState; 3] = [JobState::Pending, JobState::Placed, JobState::Running];

/// The states in which a job can have one of these upper-case Slurm states. Empty means that any state can.
fn states_of(words: &[String]) -> Vec<JobState> {
    let of = |word: &String| match word.as_str() {
        "PENDING" | "PD" => Some(&[JobState::Pending, JobState::Placed][..]),
        "RUNNING" | "R" => Some(&[JobState::Running][..]),
        "COMPLETED" | "CD" => Some(&[JobState::Succeeded][..]),
        "CANCELLED" | "CA" => Some(&[JobState::Cancelled][..]),
        "FAILED" | "F" | "TIMEOUT" | "TO" => Some(&[JobState::Failed][..]),
        _ => None,
    };
    match words {
        [] => UNFINISHED.to_vec(),
        words => words.iter().map(of).collect::<Option<Vec<_>>>().unwrap_or_default().concat(),
    }
}

fn named(job: &JobDocument, names: Option<&str>) -> bool {
    names.is_none_or(|all| all.split(',').any(|n| n == job.name))
}

async fn squeue(asking: &Asking, args: SqueueArgs) -> CommandResult {
    let format = args.format.as_deref().map(Format::read).transpose();
    let format = format
        .map_err(|e| Failure::usage(format!("squeue: --format: {e}"), "see starling slurm squeue --help"))?;
    let tenant = args.user.as_deref().or(args.me.then_some(OWN));
    let states: Vec<String> =
        args.states.iter().flat_map(|s| s.split(',')).map(str::to_ascii_uppercase).collect();
    let wanted = |job: &JobDocument| {
        let in_state = match states.as_slice() {
            [] => args.jobs.is_some() || !job.done,
            some => some.iter().any(|s| s == "ALL" || *s == word(job).0 || *s == word(job).1),
        };
        in_state
            && named(job, args.name.as_deref())
            && args.partition.as_ref().is_none_or(|partition| cluster(job) == *partition)
    };
    let (all, _) = jobs(asking, args.jobs.as_deref(), tenant, &states_of(&states), wanted).await?;
    if let Some(format) = format {
        return Ok(Reply::new(&all, format.render(!args.noheader, &all)));
    }
    let headings: &[&str] = if args.noheader {
        &[]
    } else {
        &["JOBID", "PARTITION", "NAME", "USER", "STATE", "TIME", "NODES", "REASON"]
    };
    let mut table = Table::new(Style { colour: false }, headings);
    for job in &all {
        table.row([
            job.id.short(),
            cluster(job),
            fit(&job.name, 24),
            plain(&job.tenant),
            word(job).0.to_owned(),
            elapsed(ran(job)),
            job.nodes.to_string(),
            format!("({})", fit(&reason(job), 60)),
        ]);
    }
    Ok(Reply::new(&all, table.render()))
}

async fn sinfo(asking: &Asking, args: SinfoArgs) -> CommandResult {
    let mut list: ClusterList = asking.client.get("/v1/clusters").await?;
    if let Some(wanted) = &args.partition {
        list.clusters.retain(|c| c.name.as_str() == wanted);
    }
    if args.node {
        say!("starling: sinfo --Node: identical nodes share one line, under the name of the first");
    }
    let headings = ["PARTITION", "AVAIL", "NODES", "STATE", "CPUS", "GRES", "FREE", "NODELIST"];
    let headings: Vec<&str> = headings.into_iter().filter(|_| !args.noheader).collect();
    let mut table = Table::new(Style { colour: false }, &headings);
    for c in list.clusters.iter().filter(|c| !c.witness) {
        let avail = if c.liveness == "alive" && !c.draining && c.closed.is_none() { "up" } else { "down" };
        let state =
            c.closed.clone().unwrap_or_else(|| if c.draining { "drain".into() } else { c.liveness.clone() });
        for group in &c.nodes {
            let gres = group
                .gpu_model
                .as_ref()
                .map_or_else(|| "(null)".into(), |m| format!("gpu:{m}:{}", group.gpus));
            let free = group.gpu_model.as_ref().and_then(|m| c.gpus.get(m)).map_or(0, |g| g.free);
            table.row([
                c.name.to_string(),
                avail.to_owned(),
                group.count.to_string(),
                fit(&state, 60),
                (group.cpus.0 / 1_000).to_string(),
                gres,
                free.to_string(),
                plain(&group.name),
            ]);
        }
    }
    Ok(Reply::new(&list, table.render()))
}

async fn sbatch(asking: &Asking, args: SbatchArgs) -> CommandResult {
    let hint = "put the option in an #SBATCH line of the script, or see starling slurm sbatch --help";
    let mut line =
        CommandLine::read(&args.words).map_err(|e| Failure::usage(format!("sbatch: {e}"), hint))?;
    let parsable = line.take("parsable").is_some();
    let wait = line.take("wait").is_some();
    let label = if parsable { "" } else { "Submitted batch job " };
    let reply = submit::sbatch(asking, line, wait, label).await?;
    let text = match reply.document.get("id").and_then(serde_json::Value::as_str) {
        Some(id) => format!("{label}{id}\n"),
        // The id was printed before the wait.
        None if parsable => String::new(),
        None => reply.text.clone(),
    };
    Ok(Reply { text, ..reply })
}

/// `ID_7` is Slurm's way to write job 7 of an array. Other underscores belong to a job's name.
fn array_index(text: &str) -> String {
    let is_id = |id: &str| {
        id.len() >= 4 && id.bytes().all(|b| matches!(b.to_ascii_lowercase(), b'a'..=b'z' | b'2'..=b'7'))
    };
    match text.split_once('_') {
        Some((id, index)) if is_id(id) && index.parse::<u32>().is_ok() => format!("{id}.{index}"),
        _ => text.to_owned(),
    }
}

async fn scancel(asking: &Asking, args: ScancelArgs) -> CommandResult {
    let state = args.only.as_deref().map(str::to_ascii_uppercase);
    if let Some(state) = state.as_deref().filter(|s| !["PENDING", "PD", "RUNNING", "R"].contains(s)) {
        return Err(Failure::usage(
            format!("scancel: cannot select jobs in state {state}"),
            "use PENDING or RUNNING",
        ));
    }
    let ids = args.ids.iter().flat_map(|i| i.split(',')).filter(|i| !i.is_empty());
    let given: Vec<&str> = ids.collect();
    let mut ids = Vec::new();
    for text in given {
        // A job may be named `train_3`.
        let element = array_index(text);
        let is_name = element != text && super::names::resolve(asking, text).await.is_ok_and(|id| id != text);
        ids.push(if is_name { text.to_owned() } else { element });
    }
    let tenant = args.user.as_deref().or(args.me.then_some(OWN));
    let filters = tenant.is_some() || args.name.is_some() || state.is_some();
    let (mut done, mut code) = (Vec::new(), exit::OK);
    if filters {
        // All of them must hold, as in Slurm.
        let wanted = |job: &JobDocument| {
            let (long, short) = word(job);
            !job.done
                && named(job, args.name.as_deref())
                && state.as_deref().is_none_or(|s| s == long || s == short)
        };
        let given = (!ids.is_empty()).then(|| ids.join(","));
        let (all, complete) =
            jobs(asking, given.as_deref(), tenant, &states_of(state.as_slice()), wanted).await?;
        ids = all.iter().map(|job| job.id.to_string()).collect();
        if !complete {
            code = exit::PARTIAL;
        }
    }
    for (n, id) in ids.iter().enumerate() {
        match super::cancel::cancel_one(asking, id).await.map_err(Failure::from) {
            Ok(answer) => done.push(answer),
            Err(failure) if done.is_empty() && n + 1 == ids.len() => return Err(failure),
            // One that cannot be ended is no reason to leave the others running.
            Err(failure) => {
                say!("starling: {}: {}", plain(id), plain(&failure.to_string()));
                code = exit::PARTIAL;
            }
        }
    }
    Ok(Reply::new(&json!({ "cancelled": done }), String::new()).with_code(code))
}

/// Milliseconds since 1970 of what `sacct -S` takes.
fn since(text: &str, now: u64) -> Option<u64> {
    if let Some(ago) = text.strip_prefix("now") {
        let Some(ago) = ago.strip_prefix('-') else { return ago.is_empty().then_some(now) };
        let digits = ago.len() - ago.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let (number, unit) = ago.split_at_checked(digits)?;
        let seconds = match unit.trim_end_matches('s') {
            "" | "second" => 1,
            "minute" => 60,
            "hour" => 3_600,
            "day" => 86_400,
            "week" => 604_800,
            _ => return None,
        };
        return Some(
            now.saturating_sub(number.parse::<u64>().ok()?.checked_mul(seconds)?.checked_mul(1_000)?),
        );
    }
    let whole = match text.len() {
        10 => format!("{text}T00:00:00"),
        16 => format!("{text}:00"),
        _ => text.to_owned(),
    };
    timestamp::parse(&whole).map(|at| at.0)
}

async fn sacct(asking: &Asking, args: SacctArgs) -> CommandResult {
    let from = args.starttime.as_deref().map(|text| {
        let hint = "give a date such as 2026-06-01T12:00:00 (UTC), or now-2days";
        since(text, wall_now().0)
            .ok_or_else(|| Failure::usage(format!("sacct: --starttime={text}: not a time"), hint))
    });
    let from = from.transpose()?;
    let states: Vec<String> = args.states.iter().flat_map(|s| s.split(',')).map(str::to_owned).collect();
    let wanted = |job: &JobDocument| {
        let (long, short) = word(job);
        from.is_none_or(|from| job.finished_at_ms.is_none_or(|at| at >= from))
            && (states.is_empty() || states.iter().any(|s| [long, short, "ALL"].contains(&s.as_str())))
    };
    let (all, _) = jobs(asking, args.jobs.as_deref(), args.user.as_deref(), &[], wanted).await?;
    let headings = ["JobID", "JobName", "Partition", "Account", "AllocGPUs", "State", "ExitCode", "Elapsed"];
    let headings: Vec<&str> = headings.into_iter().filter(|_| !args.noheader).collect();
    let mut table = Table::new(Style { colour: false }, &headings);
    for job in &all {
        let code = match job.attempts.last().and_then(|a| a.outcome.as_ref()) {
            Some(Outcome::Exited(code)) => format!("{code}:0"),
            Some(Outcome::Signaled(signal)) => format!("0:{signal}"),
            _ => "0:0".into(),
        };
        table.row([
            job.id.short(),
            fit(&job.name, 24),
            cluster(job),
            plain(&job.tenant),
            job.gpus.to_string(),
            word(job).0.to_owned(),
            code,
            elapsed(ran(job)),
        ]);
    }
    Ok(Reply::new(&all, table.render()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_time_of_sacct() {
        let now = 1_748_779_200_000;
        assert_eq!(since("now-2hours", now), Some(now - 7_200_000));
        assert_eq!(since("now", now), Some(now));
        assert_eq!(since("2025-06-01", now), Some(1_748_736_000_000));
        assert_eq!(since("2025-06-01T12:00", now), Some(now));
        for bad in ["yesterday", "now-", "now-1fortnight", "now+1hour", "0601"] {
            assert_eq!(since(bad, now), None, "{bad}");
        }
    }

    #[test]
    fn times_look_as_slurm_writes_them() {
        assert_eq!(elapsed(0), "0:00:00");
        assert_eq!(elapsed(3_723_000), "1:02:03");
        assert_eq!(elapsed(90_061_000), "1-1:01:01");
    }
}
