//! Defines the arguments of the commands that submit, inspect and control jobs, and fetch their data.

use std::path::{Component, Path, PathBuf};

use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use clap::{ArgMatches, Args, FromArgMatches};
use starling_base::{PeerName, Span};
use starling_import::Format;
use starling_model::resources::gpu_share::{self, GpuShare};
use starling_model::spec::files;
use starling_model::spec::files::S3Address;

use crate::args::states;

/// `starling submit`.
#[derive(Debug, Clone, Default, Args)]
pub struct SubmitArgs {
    /// Files to submit, one job each; - reads standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Set an environment variable, overriding the file; NAME alone passes on your current value (repeatable)
    #[arg(long = "env", short, value_name = "NAME[=VALUE]", value_parser = variable)]
    pub env: Vec<(String, String)>,
    /// Set the variables that this file lists as NAME=VALUE; --env overrides them (repeatable)
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) trials: super::job_flags::SweepFlag,
    /// The tenant that the job is charged to, overriding the file
    #[arg(long)]
    pub tenant: Option<String>,
    /// Idempotency key: submitting again with the same key returns the same job
    #[arg(long)]
    pub key: Option<String>,
    /// Print the job as a job file and show where it could run, without submitting it
    #[arg(long)]
    pub dry_run: bool,
    /// Print the job's id, then wait until the job has ended
    #[arg(long)]
    pub wait: bool,
    /// Print the job's id, then stream its logs until it has ended
    #[arg(long, short)]
    pub follow: bool,
    /// Do not upload the job's folder, but run in it; the cluster must see it at the same path
    #[arg(long)]
    pub no_upload: bool,
    /// Upload this folder without its credential files, as for an sbatch script; skip it if the mesh refuses it
    #[arg(long, value_name = "DIR", conflicts_with = "no_upload")]
    pub upload: Option<PathBuf>,
    /// Read the files in this format (default: decide by their content, and say so)
    #[arg(long, value_parser = PossibleValuesParser::new(["job", "sbatch", "kubernetes", "skypilot"]).try_map(|word| word.parse::<Format>()))]
    pub format: Option<Format>,
    #[command(flatten)]
    pub(crate) overrides: super::overrides::OverrideArgs,
}

/// Reads `NAME=VALUE`, or `NAME` with the value that it has in this process.
pub(crate) fn variable(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some(("", _)) => Err("expected NAME or NAME=VALUE".into()),
        Some((name, value)) => Ok((name.into(), value.into())),
        None => match std::env::var(text) {
            Ok(value) => Ok((text.into(), value)),
            Err(std::env::VarError::NotPresent) => {
                Err(format!("{text} is not set in your environment; export it, or write {text}=VALUE"))
            }
            Err(std::env::VarError::NotUnicode(_)) => Err(format!("the value of {text} is not UTF-8")),
        },
    }
}

/// `starling get`.
#[derive(Debug, Clone, Args)]
pub struct GetArgs {
    /// Job id (at least its first 4 characters) or job name
    pub id: String,
    /// Folder to write into (default: results-ID); files of the same name are replaced
    pub dir: Option<PathBuf>,
    /// Download the job's newest checkpoint instead of its outputs (default folder: checkpoint-ID)
    #[arg(long)]
    pub checkpoint: bool,
    /// Download the checkpoint with this name, such as 2.14; `starling job show ID` lists them
    #[arg(long, value_name = "NAME")]
    pub from_checkpoint: Option<String>,
    /// Download the possibly damaged files of attempts whose machines failed or whose disks filled up (default folder: unsynced-ID)
    #[arg(long, conflicts_with_all = ["checkpoint", "from_checkpoint"])]
    pub unsynced: bool,
    /// Download only this file or folder, also while the job runs; . stands for all (repeatable)
    #[arg(long, value_name = "PATH", value_parser = path_in_job)]
    pub path: Vec<PathBuf>,
}

/// Reads a path in a job's working folder. The folder itself is the empty path.
fn path_in_job(text: &str) -> Result<PathBuf, String> {
    let parts = Path::new(text).components().filter(|part| *part != Component::CurDir);
    if !text.is_empty() && parts.clone().all(|part| matches!(part, Component::Normal(_))) {
        Ok(parts.collect())
    } else {
        Err("must be a relative path within the job's folder, such as results/model.pt".into())
    }
}

/// The model, if any, and the count in `2`, `H100:2` or `H100`.
pub(crate) fn split_gpus(text: &str) -> (Option<&str>, &str) {
    match text.rsplit_once(':').filter(|(model, _)| model.contains(char::is_alphabetic)) {
        Some((model, count)) => (Some(model), count),
        // Docker's `all` is no model.
        None if text.starts_with(char::is_alphabetic) && text.contains(char::is_numeric) => (Some(text), "1"),
        None => (None, text),
    }
}

pub(crate) fn raw_gpus(matches: &ArgMatches) -> Option<(Option<&str>, &str)> {
    matches.get_raw("gpus")?.next_back()?.to_str().map(split_gpus)
}

/// Parses the count of `--gpus`. A fraction counts as one GPU.
fn gpu_count(text: &str) -> Result<u32, String> {
    let share = |_| text.parse::<GpuShare>().map(|_| 1);
    text.parse().or_else(share).map_err(|_| format!("must be a whole number, or {}", gpu_share::RULE))
}

/// Like `gpu_count`, but a model may come first. [`RunArgs`] alone would drop the model, so only the complete command
/// line, which reads the model separately, uses this parser.
pub(crate) fn gpu_count_with_model(text: &str) -> Result<u32, String> {
    gpu_count(split_gpus(text).1).map_err(|want| want + "; a model may come first, as in H100:2")
}

/// Refuses patterns in `--name`. No job has such a name, and an empty answer would look as if the pattern had been
/// tried.
pub(super) fn job_names(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.contains(['*', '?']) {
        Err("must be whole names with commas between them, such as a,b; patterns are not matched")
    } else {
        Ok(text.into())
    }
}

/// The value of `--gpus` if it is a share of a GPU. It adds no flag of its own.
#[derive(Debug, Clone, Default)]
pub struct GpuShareArg(pub Option<GpuShare>);

impl FromArgMatches for GpuShareArg {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(raw_gpus(matches).and_then(|(_, count)| count.parse().ok())))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|share| *self = share)
    }
}

impl Args for GpuShareArg {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

/// `starling run`.
#[derive(Debug, Clone, Default, Args)]
pub struct RunArgs {
    /// Job name (default: the name of the program)
    #[arg(long)]
    pub name: Option<String>,
    /// Tenant whose quota the job uses
    #[arg(long)]
    pub tenant: Option<String>,
    // This field must come before `gpus`, whose parsing consumes the value of `--gpus`.
    #[doc(hidden)]
    #[command(flatten)]
    pub gpu_share: GpuShareArg,
    /// GPUs per node, or a fraction of one GPU such as 0.25
    #[arg(long, value_name = "N", value_parser = gpu_count)]
    pub gpus: Option<u32>,
    /// Acceptable GPU model, such as H100, or 40G+ for any with that much memory (repeatable)
    #[arg(long, value_name = "MODEL")]
    pub gpu: Vec<String>,
    /// CPUs per node, such as 4 or 500m
    #[arg(long, value_name = "N")]
    pub cpus: Option<String>,
    /// Memory per node, such as 16G
    #[arg(long, value_name = "SIZE")]
    pub memory: Option<String>,
    /// Number of nodes
    #[arg(long, value_name = "N")]
    pub nodes: Option<u32>,
    /// Priority: low, normal, high or 0 to 100
    #[arg(long)]
    pub priority: Option<String>,
    /// Container image
    #[arg(long)]
    pub image: Option<String>,
    /// Set an environment variable; NAME alone passes on your current value (repeatable)
    #[arg(long = "env", short, value_name = "NAME[=VALUE]", value_parser = variable)]
    pub env: Vec<(String, String)>,
    /// Give the job one of its tenant's secrets as an environment variable (repeatable)
    #[arg(long, value_name = "NAME")]
    pub secret: Vec<String>,
    /// Folder that Starling keeps and restores in each attempt, such as ./results (repeatable); `auto` provides one in
    /// $CHECKPOINT_PATH, and an absolute path must be shared by all clusters
    #[arg(long, value_name = "PATH")]
    pub checkpoint: Option<String>,
    /// Also write the checkpoints to object storage, below s3://BUCKET/PREFIX (implies --checkpoint auto)
    #[arg(long, value_name = "URL")]
    pub checkpoint_to: Option<S3Address>,
    /// Dataset that the job reads, as NAME or NAME@VERSION; add :stream or :follow to change its stage.
    /// job:ID waits for that job or array and reads its outputs, job:ID@latest reads a checkpoint, and job:ID@min:loss
    /// the best job of an array. The job finds the folders in $STARLING_DATA, one on each line; --mount gives a fixed
    /// path (repeatable)
    #[arg(long, value_name = "NAME[@VERSION][:STAGE]")]
    pub data: Vec<String>,
    /// Time limit for each attempt, such as 2h
    #[arg(long, value_name = "TIME")]
    pub max_runtime: Option<String>,
    /// Let the job wait for cheaper or cleaner electricity, for a duration such as 12h or until a date or a time with its offset
    #[arg(long, value_name = "WHEN", value_parser = crate::args::times::with_midnight)]
    pub start_by: Option<String>,
    /// How often to retry the job if it fails
    #[arg(long, value_name = "N")]
    pub retries: Option<u32>,
    /// Run only in this region (repeatable)
    #[arg(long)]
    pub region: Vec<String>,
    /// Run only on this cluster (repeatable)
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub cluster: Vec<PeerName>,
    /// Submit a job array: a count (100) or indices (0-99, 1,5,10-20:2); add %N to run at most N at a time. With --sweep, give only %N.
    /// Each job finds its index in $STARLING_ARRAY_INDEX
    #[arg(long, value_name = "INDICES")]
    pub array: Option<String>,
    /// Upload this folder and run in a copy of it (default: the current folder, if the command names a file in it)
    #[arg(long, value_name = "DIR")]
    pub workdir: Option<PathBuf>,
    /// Do not upload that folder, but run in it; the cluster must see it at the same path
    #[arg(long)]
    pub no_upload: bool,
    /// File or folder to keep for `starling get` (repeatable; default: every new or changed file)
    #[arg(long, value_name = "PATH", value_parser = files::output_path)]
    pub output: Vec<String>,
    /// Also write the outputs to object storage, below s3://BUCKET/PREFIX
    #[arg(long, value_name = "URL")]
    pub output_to: Option<S3Address>,
    /// Hold the job until `starling job release ID`
    #[arg(long)]
    pub hold: bool,
    /// Idempotency key: submitting again with the same key returns the same job
    #[arg(long)]
    pub key: Option<String>,
    /// Print the job as a job file and show where it could run, without submitting it
    #[arg(long)]
    pub dry_run: bool,
    /// Print the job's id, then wait until the job has ended
    #[arg(long)]
    pub wait: bool,
    /// Print the job's id, then stream its logs until it has ended
    #[arg(long, short)]
    pub follow: bool,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "CMD")]
    pub command: Vec<String>,
}

/// `starling jobs`.
#[derive(Debug, Clone, Args)]
pub struct JobsArgs {
    /// Only jobs of this tenant
    #[arg(long)]
    pub tenant: Option<String>,
    /// Only jobs that this user submitted
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Only jobs that you submitted
    #[arg(long, conflicts_with = "user")]
    pub mine: bool,
    /// Only jobs in these states, such as pending,running
    #[arg(long, value_parser = states::parse)]
    pub states: Option<String>,
    /// Only jobs with one of these names, separated by commas
    #[arg(long, value_name = "NAMES", value_parser = |text: &str| if text.is_empty() { Ok(String::new()) } else { job_names(text) })]
    pub name: Option<String>,
    /// Only jobs that run, or last ran, on this cluster
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<PeerName>,
    /// Only jobs submitted since this time: an age (2h), a date (2026-06-01) or a full time
    #[arg(long, value_name = "WHEN")]
    pub since: Option<String>,
    /// Only jobs submitted before this time
    #[arg(long, value_name = "WHEN")]
    pub until: Option<String>,
    /// Show the next page, using the cursor printed below the previous one
    #[arg(long, value_name = "CURSOR")]
    pub before: Option<String>,
    /// Show at most N jobs, newest first
    #[arg(long, default_value_t = 100, value_name = "N")]
    pub limit: usize,
    /// Show this cluster's queue instead, in order, with the reason why each job waits
    #[arg(long, value_name = "CLUSTER", conflicts_with_all = ["tenant", "user", "mine", "states", "name", "cluster", "since", "until", "before", "array", "complete"])]
    pub at: Option<PeerName>,
    /// List the jobs of this array, with their parameters and the metrics that they report (otherwise an array is shown as one row)
    #[arg(long, value_name = "ID")]
    pub array: Option<String>,
    /// Sort all matching jobs by this metric or parameter, lowest first; -NAME puts the highest first
    #[arg(long, value_name = "NAME", allow_hyphen_values = true, conflicts_with_all = ["at", "before"])]
    pub sort: Option<String>,
    /// Exit with code 7 unless every peer answered
    #[arg(long)]
    pub complete: bool,
}

/// `starling cancel`.
#[derive(Debug, Clone, Args)]
#[command(group = clap::ArgGroup::new("which").required(true).multiple(true).args(["id", "tenant", "user", "mine", "states", "name", "cluster"]))]
pub struct CancelArgs {
    /// Job id (at least its first 4 characters) or the name of one unfinished job
    // The field stays a plain `String`, because its type is public API. The default is not "", which an unset shell
    // variable would give too.
    #[arg(default_value = CancelArgs::ANY, hide_default_value = true)]
    pub id: String,
    /// More job ids or names
    #[arg(value_name = "ID")]
    pub more: Vec<String>,
    /// All jobs of this tenant
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub tenant: Option<String>,
    /// All jobs that this user submitted, except services' replicas
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub user: Option<String>,
    /// All jobs that you submitted, except services' replicas
    #[arg(long, conflicts_with = "user")]
    pub mine: bool,
    /// All jobs in these states, such as pending,placed
    #[arg(long, value_parser = states::parse)]
    pub states: Option<String>,
    /// All your jobs with one of these names, separated by commas; if you have none, those of other people
    #[arg(long, value_name = "NAMES", value_parser = job_names)]
    pub name: Option<String>,
    /// All jobs that run, or last ran, on this cluster
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<PeerName>,
    /// Do not ask before cancelling other people's jobs or services' replicas
    #[arg(long, short)]
    pub yes: bool,
    /// List the jobs that would be cancelled, without cancelling them
    #[arg(long)]
    pub dry_run: bool,
}

impl CancelArgs {
    /// The `id` where only filters are given.
    pub const ANY: &str = "*";
}

/// One job.
#[derive(Debug, Clone, Args)]
pub struct IdArg {
    /// Job id (at least its first 4 characters) or job name
    pub id: String,
}

/// `starling watch`.
#[derive(Debug, Clone, Args)]
pub struct WatchArgs {
    /// Job id (at least its first 4 characters) or job name
    pub id: String,
    /// Number of log lines to show
    #[arg(long, default_value_t = 10, value_name = "N")]
    pub lines: usize,
    /// Stop watching after this long (exit code 6)
    #[arg(long, value_name = "TIME")]
    pub timeout: Option<Span>,
}

/// `starling job trace`.
#[derive(Debug, Clone, Args)]
pub struct TraceArgs {
    /// Job id (at least its first 4 characters) or job name
    pub id: String,
    /// Also list the job's events, oldest first
    #[arg(long)]
    pub events: bool,
}

/// `starling job`.
#[derive(Debug, Clone, Args)]
pub struct JobArgs {
    /// Job id (at least its first 4 characters) or job name
    pub id: String,
    /// Action to take; omit it to show the job
    #[arg(value_enum)]
    pub word: Option<JobWord>,
    /// The attempt's number, required for any attempt after the first
    #[arg(long = "attempt", alias = "epoch", value_name = "N")]
    pub epoch: Option<u64>,
    /// Accept the risk that the job runs twice
    #[arg(long)]
    pub yes: bool,
}

/// What an operator may say about a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum JobWord {
    /// Confirm that the attempt on an unreachable cluster has stopped, so that the job can run again
    ConfirmLost,
    /// Release a job that was submitted on hold, or was put on hold after many lost attempts
    Release,
}

/// `starling move`.
#[derive(Debug, Clone, Args)]
pub struct MoveArgs {
    /// Job id (at least its first 4 characters) or job name
    pub id: String,
    /// The cluster to move it to (default: the best other one)
    pub cluster: PeerName,
}

/// `starling logs`.
#[derive(Debug, Clone, Default, Args)]
pub struct LogsArgs {
    /// Job id (at least its first 4 characters) or job name
    pub id: String,
    /// Keep streaming until the job has ended, even if it moves to another cluster
    #[arg(long, short)]
    pub follow: bool,
    /// For an array: only the job with this index (the same as ID.INDEX)
    #[arg(long, value_name = "INDEX")]
    pub index: Option<u32>,
    /// Only the logs of the node with this rank
    #[arg(long)]
    pub rank: Option<u32>,
    /// Only this stream
    #[arg(long, value_parser = ["stdout", "stderr"])]
    pub stream: Option<String>,
    /// Only the last N lines of each stream
    #[arg(long, value_name = "N")]
    pub tail: Option<u64>,
    /// The flags that concern times.
    #[command(flatten)]
    pub times: LogTimeFlags,
    /// Only the attempt with this number
    #[arg(long = "attempt", alias = "epoch", value_name = "N")]
    pub epoch: Option<u64>,
}

/// The flags of `starling logs` and `starling service logs` that concern times.
#[derive(Debug, Clone, Copy, Default, Args)]
pub struct LogTimeFlags {
    /// Only the lines since this time: an age (10m), a date (2026-06-01) or a full time
    #[arg(long, alias = "since-time", value_name = "WHEN", value_parser = crate::args::times::log_start)]
    pub since: Option<Span>,
    /// Put the time at which it was written before each line
    #[arg(long, short)]
    pub timestamps: bool,
}

/// `starling wait`.
#[derive(Debug, Clone, Args)]
pub struct WaitArgs {
    /// Job ids (at least their first 4 characters) or job names
    #[arg(required = true)]
    pub ids: Vec<String>,
    /// Give up after this long, such as 10m (exit code 6)
    #[arg(long, value_name = "TIME")]
    pub timeout: Option<Span>,
}
